//! [`UrlProbe`]: notices that a URL has come to lead to another server, as after a switchover.
//!
//! An open connection stays where it is, and the former primary may go on answering it. Only a new connection shows
//! where the application's writes go.

use std::time::Duration;

use futures_util::FutureExt;
use tokio::{
    sync::Mutex,
    time::{Instant, sleep},
};
use tokio_postgres::{Config, Error, error::SqlState};

use super::{
    FollowError,
    server::{IS_READ_ONLY, SERVER_ID, read_only_error},
};
use crate::postgres::{
    pool::connect_error,
    role::ServerRole,
    servers::{Opened, PostgresServers},
    watch::FeedConnection,
};

/// A move is noticed, and the nodes have heard of it, within the 5 s of a lease.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);

/// How long a probe tries to connect. A URL that leads nowhere for longer may lead to a primary that only this node can't
/// reach. A new subscription also picks up a rotated password.
const PATIENCE: Duration = Duration::from_millis(1_500);

const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// All queries with one URL share a probe, and so one connection in each interval.
#[derive(Default)]
pub(super) struct UrlProbe(Mutex<Option<Visit>>);

struct Visit {
    ended_at: Instant,
    found: Result<Destination, FollowError>,
}

#[derive(Clone, Copy)]
enum Destination {
    Server(u64),
    ReadOnly,
    /// The server has no connection left. That is no sign of a move, and it is when a database needs its cache most.
    Full,
}

impl UrlProbe {
    /// Fails if the URL does not lead to `server`, or if that is read-only. Returns when to check again.
    pub(super) async fn check(&self, servers: &PostgresServers, server: u64) -> Result<Instant, FollowError> {
        let asked_at = Instant::now();
        let mut last = self.0.lock().await;
        // An earlier visit that has found another server may be older than what the caller knows.
        let still_holds = |visit: &Visit| visit.verdict(server).is_ok_and(|next_at| asked_at < next_at);
        if let Some(visit) = last.as_ref().filter(|visit| visit.ended_at > asked_at || still_holds(visit)) {
            return visit.verdict(server);
        }
        let found = find_destination(servers).await;
        last.insert(Visit { ended_at: Instant::now(), found }).verdict(server)
    }
}

impl Visit {
    fn verdict(&self, server: u64) -> Result<Instant, FollowError> {
        match self.found.clone()? {
            Destination::Server(id) if id != server => Err(FollowError::Moved),
            Destination::ReadOnly => Err(read_only_error()),
            Destination::Server(_) | Destination::Full => Ok(self.ended_at + PROBE_INTERVAL),
        }
    }
}

async fn find_destination(servers: &PostgresServers) -> Result<Destination, FollowError> {
    let visit = async |address: Config, role: ServerRole| -> Opened<Destination> {
        match ask_server(servers, &address, role).await {
            Err(error) if error.code() == Some(&SqlState::TOO_MANY_CONNECTIONS) => Ok(Some(Destination::Full)),
            found => found.map_err(|error| connect_error(&error)),
        }
    };
    let deadline = Instant::now() + PATIENCE;
    loop {
        match servers.connect_to_any(|address, role| visit(address, role).boxed()).await {
            Err(_) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
            found => return Ok(found?),
        }
    }
}

/// Returns `None` if the server at `address` does not have the role.
async fn ask_server(
    servers: &PostgresServers,
    address: &Config,
    role: ServerRole,
) -> Result<Option<Destination>, Error> {
    let (connection, _notifications) = FeedConnection::open(address, servers.tls()).await?;
    if !role.is_held_by(&connection.client).await? {
        return Ok(None);
    }
    let row = connection.client.query_typed_one(&format!("SELECT ({SERVER_ID}), {IS_READ_ONLY}"), &[]).await?;
    let id: i64 = row.try_get(0)?;
    Ok(Some(if row.try_get(1)? { Destination::ReadOnly } else { Destination::Server(id.cast_unsigned()) }))
}
