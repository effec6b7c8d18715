//! [`UrlProbe`]: notices that a URL has come to lead to another server, as after a switchover.
//!
//! An open connection stays where it is, and the former primary may go on answering it. Only a new connection shows
//! where the application's writes go.

use std::time::Duration;

use futures_util::FutureExt;
use tokio::{sync::Mutex, time::Instant};
use tokio_postgres::{Config, Error};

use super::{
    FollowError,
    server::{IS_READ_ONLY, SERVER_ID, read_only_error},
    stream::moved_error,
};
use crate::postgres::{
    pool::connect_error,
    role::ServerRole,
    servers::{Opened, PostgresServers},
    watch::FeedConnection,
};

/// A move is noticed, and the nodes have heard of it, within the 5 s of a lease.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);

/// All queries with one URL share a probe, and so one connection in each interval.
#[derive(Default)]
pub(super) struct UrlProbe(Mutex<Option<Visit>>);

#[derive(Clone, Copy)]
struct Visit {
    server: u64,
    next_at: Instant,
    has_failed: bool,
}

impl UrlProbe {
    /// Fails if the URL does not lead to `server`, or if that is read-only. Returns when to check again.
    pub(super) async fn check(&self, servers: &PostgresServers, server: u64) -> Result<Instant, FollowError> {
        let mut guard = self.0.lock().await;
        let last = guard.take_if(|last| last.server != server || last.next_at <= Instant::now());
        if let Some(recent) = *guard {
            return Ok(recent.next_at);
        }
        let next_at = Instant::now() + PROBE_INTERVAL;
        let visited = servers.connect_to_any(|address, role| visit(servers, address, role).boxed()).await;
        let has_failed = visited.is_err();
        match visited {
            Ok((id, _)) if id != server => return Err(moved_error()),
            Ok((_, true)) => return Err(read_only_error()),
            // That is no sign of a move, and a server without free connections needs its cache most.
            Err(error) if !last.is_some_and(|last| last.has_failed) => {
                let error = error.describe();
                tracing::warn!(error, "a feed can't check whether its database has moved, so it stays");
            }
            Ok(_) | Err(_) => {}
        }
        *guard = Some(Visit { server, next_at, has_failed });
        Ok(next_at)
    }
}

/// Returns the ID of the server at `address`, and whether it is read-only.
async fn visit(servers: &PostgresServers, address: Config, role: ServerRole) -> Opened<(u64, bool)> {
    let visit = async {
        let (connection, _notifications) = FeedConnection::open(&address, servers.tls()).await?;
        if !role.is_held_by(&connection.client).await? {
            return Ok(None);
        }
        let row = connection.client.query_typed_one(&format!("SELECT ({SERVER_ID}), {IS_READ_ONLY}"), &[]).await?;
        Ok(Some((row.try_get::<_, i64>(0)?.cast_unsigned(), row.try_get(1)?)))
    };
    visit.await.map_err(|error: Error| connect_error(&error))
}
