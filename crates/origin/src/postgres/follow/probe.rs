//! [`MoveWatch`]: notices that a URL has come to lead to another server, as after a switchover.
//!
//! An open connection stays where it is, and the former primary may go on answering it. Only a new connection shows
//! where the application's writes go.

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt;
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, sleep_until},
};
use tokio_postgres::{Config, Error, error::SqlState};

use super::{
    FollowError,
    analysis::Analyser,
    server::{IS_READ_ONLY, SERVER_ID},
};
use crate::postgres::{
    pool::connect_error,
    role::ServerRole,
    servers::{Opened, PostgresServers},
    watch::FeedConnection,
};

/// A move is noticed, and the nodes have heard of it, within the 5 s of a lease.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);

/// How long a probe repeats a failed attempt to connect, which itself may take 5 s. A URL that leads nowhere for longer may
/// lead to a primary that only this node can't reach. A new subscription also picks up a rotated password.
const PATIENCE: Duration = Duration::from_millis(1_500);

const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Watches where a query's `url` and `listen_url` lead. If they are the same, so are their probes.
pub(super) struct MoveWatch {
    pub(super) analyser: Arc<Analyser>,
    pub(super) of_loads: Arc<UrlProbe>,
    pub(super) of_stream: Arc<UrlProbe>,
}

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

impl MoveWatch {
    /// Fails if the stream or the loads would not be on `server`.
    pub(super) async fn check(&self, server: u64) -> Result<(), FollowError> {
        tokio::try_join!(self.check_loads(server), self.check_stream(server)).map(drop)
    }

    /// Returns once that check fails, or the loads have another [session](super::server::session_id).
    pub(super) async fn wait_for_move(self: Arc<Self>, server: u64, session: u64) -> FollowError {
        tokio::select! {
            biased;
            Err(error) = keep_checking(|| self.check_loads(server)) => error,
            Err(error) = keep_checking(|| self.check_stream(server)) => error,
            () = self.analyser.wait_for_other_session(session) => FollowError::Moved,
        }
    }

    async fn check_stream(&self, server: u64) -> Result<Instant, FollowError> {
        self.of_stream.check(&self.analyser.servers, server).await
    }

    async fn check_loads(&self, server: u64) -> Result<Instant, FollowError> {
        let pool = &self.analyser.pool;
        let began = Instant::now();
        match self.of_loads.check(pool.servers(), server).await {
            Err(FollowError::Moved) => {
                // Otherwise the next analysis would find the former server through the pool's connections.
                pool.retire_connections_from_before(began);
                Err(FollowError::Moved)
            }
            // A busy pooler turns the probe away or keeps it waiting. The stream's probe sees the server itself.
            Err(_) => Ok(Instant::now() + PROBE_INTERVAL),
            Ok(next_at) => Ok(next_at),
        }
    }
}

async fn keep_checking<Check>(check: impl Fn() -> Check) -> Result<!, FollowError>
where
    Check: Future<Output = Result<Instant, FollowError>>,
{
    loop {
        sleep_until(check().await?).await;
    }
}

impl UrlProbe {
    /// Fails if the URL does not lead to `server`, or if that is read-only. Returns when to check again.
    async fn check(&self, servers: &PostgresServers, server: u64) -> Result<Instant, FollowError> {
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
            Destination::ReadOnly => Err(FollowError::ReadOnly),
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
