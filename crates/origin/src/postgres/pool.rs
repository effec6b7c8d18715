//! [`PostgresPool`]: gives an origin one of its database's connections, with the origin's statements prepared.

use std::{
    sync::{
        Arc, Once, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use larder_core::{Error, Excerpt, UpdateError};
use larder_net::causes::certificate_advice;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tokio_postgres::{Client, Config, Error as PostgresError, error::Severity};

use super::{
    connections::{CancelGuard, RawConnection, SharedConnections},
    pooler::is_direct_connection,
    quota::{Grant, Purpose, Share},
    role::ServerRole,
    servers::{CONNECT_TIME_MAX, Opened, PostgresServers},
    spelling::PartSpelling,
    sqlstate,
    statement::{PrepareError, PreparedStatements, SqlStatements, is_read_only},
};
use crate::{
    ConfigError, root_cause,
    sql::{KeyPattern, LEARN_PAUSE_FACTOR, LEARN_TIME_MAX, SPELLINGS_AGE_MAX, warn_of_unused_batch},
};

/// A connection idle for longer than this is pinged before use, because a write sent on a dead connection has an
/// unknown outcome.
const PING_AFTER_IDLE: Duration = Duration::from_millis(500);

/// One origin's access to the connections of its database, which are opened on demand.
#[derive(Clone)]
pub(super) struct PostgresPool(Arc<PostgresPoolState>);

pub(super) struct PostgresPoolState {
    shared: Arc<SharedConnections>,
    share: Arc<Share>,
    servers: PostgresServers,
    sql: SqlStatements,
    pattern: Arc<KeyPattern>,
    batch_warning: Once,
    /// How keys may be spelled, as of the latest prepared statements.
    spellings: Mutex<Option<Arc<[PartSpelling]>>>,
    /// Held while a request asks the server for those spellings. It has the earliest time of the next attempt.
    learning: tokio::sync::Mutex<Option<Instant>>,
}

/// A connection with the prepared statements of one origin.
struct PreparedConnection {
    raw: Arc<RawConnection>,
    prepared: Arc<PreparedStatements>,
}

/// A failure to obtain a connection. The caller's query was not sent.
pub(super) enum ConnectError {
    /// The server is unreachable.
    Unavailable(String),
    /// The server answers, but is starting, full or blocked by a lock, or TLS has failed.
    NotReady(Error),
    /// The server rejected the login, or a statement is invalid.
    Misconfigured(ConfigError),
}

impl PostgresPool {
    pub(super) fn new(
        shared: Arc<SharedConnections>,
        servers: PostgresServers,
        sql: SqlStatements,
        pattern: Arc<KeyPattern>,
        connections_max: usize,
    ) -> Self {
        let state = Arc::new(PostgresPoolState {
            share: shared.quota.join(connections_max),
            shared,
            servers,
            sql,
            pattern,
            batch_warning: Once::new(),
            spellings: Mutex::default(),
            learning: tokio::sync::Mutex::default(),
        });
        let mut users = state.shared.users.lock();
        users.retain(|user| user.strong_count() > 0);
        users.push(Arc::downgrade(&state));
        drop(users);
        Self(state)
    }

    /// Takes over what the same origin has learned through another pool, and closes that pool's connections.
    pub(super) fn succeed(&self, former: &Self) {
        *self.0.spellings.lock() = former.spellings();
        if former.0.batch_warning.is_completed() {
            self.0.batch_warning.call_once(|| ());
        }
        former.retire_connections_from_before(Instant::now());
    }

    /// Returns how each part of a key may be spelled, unless the server has never been reached.
    pub(super) fn spellings(&self) -> Option<Arc<[PartSpelling]>> {
        self.0.spellings.lock().clone()
    }

    pub(super) fn pattern(&self) -> &KeyPattern {
        &self.0.pattern
    }

    pub(super) fn servers(&self) -> &PostgresServers {
        &self.0.servers
    }

    /// Makes the next loads connect anew, unless they find a connection from `time` or later.
    pub(super) fn retire_connections_from_before(&self, time: Instant) {
        self.0.shared.retire_from_before(time);
    }

    /// Learns the [spellings of the keys](Self::spellings), unless it has lately. If that fails, the former ones stay.
    pub(super) async fn learn_key_type(&self) {
        let mut next_attempt = self.0.learning.lock().await;
        let started = Instant::now();
        if next_attempt.is_some_and(|next| started < next) {
            return;
        }
        let were_known = self.spellings().is_some();
        let learn = async {
            // The load or the flush that follows reports the error.
            let Ok(mut connection) = self.acquire(Purpose::Load).await else { return false };
            // A migration may have changed the types without making any prepared statement fail.
            let has_learned = !were_known || connection.reprepare(None).await;
            connection.release();
            has_learned
        };
        let pause = match timeout(LEARN_TIME_MAX, learn).await {
            Ok(true) => SPELLINGS_AGE_MAX,
            _ if were_known => SPELLINGS_AGE_MAX.max(started.elapsed() * LEARN_PAUSE_FACTOR),
            _ => started.elapsed() * LEARN_PAUSE_FACTOR,
        };
        *next_attempt = Some(Instant::now() + pause);
    }

    /// Waits for a connection and returns it for exclusive use.
    pub(super) async fn acquire(&self, purpose: Purpose) -> Result<PooledConnection, ConnectError> {
        self.acquire_with_ping_after(purpose, PING_AFTER_IDLE).await
    }

    /// Like [`acquire`](Self::acquire), but always pings an idle connection first.
    pub(super) async fn acquire_verified(&self) -> Result<PooledConnection, ConnectError> {
        self.acquire_with_ping_after(Purpose::Load, Duration::ZERO).await
    }

    async fn acquire_with_ping_after(
        &self,
        purpose: Purpose,
        ping_after: Duration,
    ) -> Result<PooledConnection, ConnectError> {
        let shared = &self.0.shared;
        shared.renewal.renew_if_due(|| renew(shared.clone())).await;
        let grant = self.0.share.acquire(purpose).await;
        let grant = grant.ok_or_else(|| ConnectError::Unavailable("its pool is closed".to_owned()))?;
        let connection = match shared.take_idle(ping_after).await {
            Some(raw) => self.0.take_over(raw).await?,
            None => self.0.connect().await?,
        };
        Ok(PooledConnection { pool: self.clone(), connection, is_poisoned: false, grant: Some(grant) })
    }
}

/// Replaces all connections, if any origin can prepare its statements on a new one. That one briefly exceeds the pool's
/// limit.
async fn renew(shared: Arc<SharedConnections>) {
    let users = Vec::from_iter(shared.users.lock().iter().filter_map(Weak::upgrade));
    let mut failure = None;
    for user in users {
        match user.connect().await {
            Ok(connection) => return shared.replace_with(connection.raw),
            Err(error) => failure = Some(error),
        }
        if matches!(failure, Some(ConnectError::Unavailable(_))) {
            break;
        }
    }
    if let Some(error) = failure.map(Error::from) {
        tracing::warn!(%error, "the connections to an origin can't be renewed, so the old ones stay in use");
    }
}

fn locked_table_error() -> ConnectError {
    ConnectError::NotReady(Error::origin("the PostgreSQL origin is up, but a table seems to be locked: see pg_locks"))
}

impl PostgresPoolState {
    /// Readies an idle connection, which may have served only other origins so far.
    async fn take_over(&self, raw: Arc<RawConnection>) -> Result<PreparedConnection, ConnectError> {
        let prepared = raw.prepared.lock().get(&self.share.id).cloned();
        if let Some(prepared) = prepared {
            return Ok(PreparedConnection { raw, prepared });
        }
        match timeout(CONNECT_TIME_MAX, self.prepare_or_cancel(Arc::clone(&raw))).await {
            Ok(Err(ConnectError::Unavailable(_))) => {
                drop(raw);
                self.connect().await
            }
            // The other origins still need the connection.
            Ok(Err(ConnectError::Misconfigured(error))) if error.is_about_statement() => {
                self.shared.put_back(raw);
                Err(ConnectError::Misconfigured(error))
            }
            Ok(prepared) => prepared,
            Err(_) => Err(locked_table_error()),
        }
    }

    async fn connect(&self) -> Result<PreparedConnection, ConnectError> {
        let is_preparing = &AtomicBool::new(false);
        let connected =
            self.servers.connect_to_any(|address, role| Box::pin(self.open(address, role, is_preparing))).await;
        match connected {
            Err(ConnectError::Unavailable(_)) if is_preparing.load(Ordering::Relaxed) => Err(locked_table_error()),
            connected => connected,
        }
    }

    /// Leaves `is_preparing` set if it is dropped while the server prepares the statements.
    async fn open(&self, address: Config, role: ServerRole, is_preparing: &AtomicBool) -> Opened<PreparedConnection> {
        let failed = |error| connect_error(&error);
        let raw = RawConnection::open(address, role, self.servers.tls()).await.map_err(failed)?;
        if !role.is_held_by(&raw.client).await.map_err(failed)? {
            raw.retire();
            return Ok(None);
        }
        raw.is_session.store(is_direct_connection(&raw.client).await.map_err(failed)?, Ordering::Relaxed);
        is_preparing.store(true, Ordering::Relaxed);
        let connection = self.prepare_or_cancel(Arc::new(raw)).await;
        is_preparing.store(false, Ordering::Relaxed);
        connection.map(Some)
    }

    /// Preparing can block on a table lock, so this cancels it on the server if it is dropped.
    async fn prepare_or_cancel(&self, raw: Arc<RawConnection>) -> Result<PreparedConnection, ConnectError> {
        let mut guard = CancelGuard { target: Some((Arc::clone(&raw), self.servers.tls(), None)) };
        let connection = self.prepare(raw).await;
        guard.target = None;
        connection
    }

    async fn prepare(&self, raw: Arc<RawConnection>) -> Result<PreparedConnection, ConnectError> {
        let SharedConnections { are_names_unreliable, catalog_warnings, .. } = &*self.shared;
        if raw.is_session.load(Ordering::Relaxed) && !are_names_unreliable.load(Ordering::Relaxed) {
            match PreparedStatements::in_session(&raw.client, &self.sql, &self.pattern, catalog_warnings).await {
                Err(PrepareError::NameConflict) => are_names_unreliable.store(true, Ordering::Relaxed),
                prepared => return Ok(self.adopt(raw, prepared?)),
            }
        }
        let prepared =
            PreparedStatements::in_transaction(&raw.client, &self.sql, &self.pattern, catalog_warnings).await?;
        Ok(self.adopt(raw, prepared))
    }

    fn adopt(&self, raw: Arc<RawConnection>, prepared: PreparedStatements) -> PreparedConnection {
        *self.spellings.lock() = Some(prepared.spellings.clone());
        if let (Some(select_many), Some(reason)) = (&self.sql.select_many, prepared.batch_flaw) {
            self.batch_warning.call_once(|| warn_of_unused_batch(select_many, reason));
        }
        let prepared = Arc::new(prepared);
        raw.prepared.lock().insert(self.share.id, Arc::clone(&prepared));
        PreparedConnection { raw, prepared }
    }
}

impl From<PrepareError> for ConnectError {
    fn from(failure: PrepareError) -> Self {
        match failure {
            PrepareError::Invalid(error) => Self::Misconfigured(error),
            PrepareError::NameConflict => Self::Unavailable(
                "prepared statement names collide with those of another client of the pooler".to_owned(),
            ),
            PrepareError::Failed(error) => connect_error(&error),
        }
    }
}

pub(super) fn connect_error(error: &PostgresError) -> ConnectError {
    let bad_url = |message: String| ConnectError::Misconfigured(ConfigError::new("url", message));
    match error.as_db_error() {
        // SQLSTATE classes: 28 is authentication, 3D is an unknown database, 42 is privileges.
        Some(db_error) if ["28", "3D", "42"].contains(&&sqlstate(db_error)[..2]) => {
            bad_url(format!("was rejected by the server: {}", Excerpt(db_error.message())))
        }
        // PgBouncer rejects `options` by default, and rejects transactions in statement pooling mode.
        Some(db_error)
            if ["startup parameter", "statement pooling"].iter().any(|phrase| db_error.message().contains(phrase)) =>
        {
            bad_url(format!("names a pooler that rejected the connection: {}", Excerpt(db_error.message())))
        }
        Some(db_error) => {
            let message = format!("the PostgreSQL origin is not ready (SQLSTATE {}): see its log", sqlstate(db_error));
            ConnectError::NotReady(Error::origin(message).with_reason(db_error.message()))
        }
        None if error.to_string() == "invalid configuration" || error.to_string() == "authentication error" => {
            bad_url(format!("was rejected by the server: {}", root_cause(error)))
        }
        None if error.to_string() == "error performing TLS handshake" => {
            let advice = certificate_advice(error, "ca_file, or in sslrootcert of url", "the server's pg_hba.conf");
            let advice = advice.unwrap_or_else(|| format!("TLS failed ({}): check sslmode in url", root_cause(error)));
            let message = format!("the PostgreSQL origin can't be reached: {}", Excerpt(advice));
            ConnectError::NotReady(Error::origin(message))
        }
        None => ConnectError::Unavailable(root_cause(error)),
    }
}

impl From<ConnectError> for Error {
    fn from(error: ConnectError) -> Self {
        match error {
            ConnectError::Unavailable(reason) => Self::origin(format_args!(
                "the PostgreSQL origin can't be reached ({reason}): check that it is running and that url is correct"
            )),
            ConnectError::NotReady(error) => error,
            ConnectError::Misconfigured(error) => {
                let message = match error.setting() {
                    "url" => {
                        "the PostgreSQL origin rejected the login: check its url, and see the node's log".to_owned()
                    }
                    statement => format!("the PostgreSQL origin rejected its {statement}: see the node's log"),
                };
                Self::origin(message).with_reason(error)
            }
        }
    }
}

impl ConnectError {
    /// Describes the error for an operator, who may also see what the server has said.
    pub(super) fn describe(self) -> String {
        if let Self::Misconfigured(error) = self {
            return error.to_string();
        }
        let error = Error::from(self);
        error.reason().map_or_else(|| error.to_string(), |reason| format!("{error} ({reason})"))
    }
}

impl From<ConnectError> for UpdateError {
    fn from(error: ConnectError) -> Self {
        Self::Unreached(Error::from(error).into())
    }
}

/// A connection checked out of the pool. Dropping it without calling [`release`](Self::release) cancels its query on
/// the server and closes it.
pub(super) struct PooledConnection {
    pool: PostgresPool,
    connection: PreparedConnection,
    /// Whether a failed prepare may have left a transaction open. Writes in that transaction would never commit.
    is_poisoned: bool,
    /// `None` once the connection has been released.
    grant: Option<Grant>,
}

impl PooledConnection {
    pub(super) fn client(&self) -> &Client {
        &self.connection.raw.client
    }

    pub(super) fn prepared(&self) -> &PreparedStatements {
        &self.connection.prepared
    }

    pub(super) fn pattern(&self) -> &KeyPattern {
        self.pool.pattern()
    }

    /// Holds the ID of the connection's server and settings once a load has asked for it, and zero before.
    pub(super) fn session_id(&self) -> &AtomicU64 {
        &self.connection.raw.session_id
    }

    pub(super) fn opened_at(&self) -> Instant {
        self.connection.raw.opened_at
    }

    /// Holds the time at which the session's plans were last discarded.
    pub(super) fn refreshed_at(&self) -> &Mutex<Instant> {
        &self.connection.raw.refreshed_at
    }

    /// Prepares the statements again and returns true on success. Call this after a [stale statement
    /// error](super::statement::is_stale_statement), or when a key doesn't fit a column that may have been widened.
    pub(super) async fn reprepare(&mut self, error: Option<&PostgresError>) -> bool {
        let pool = &self.pool.0;
        pool.shared.record_error(error);
        let prepared = match error {
            // The URL may lead to another server by now.
            Some(error) if is_read_only(error) => None,
            _ => timeout(CONNECT_TIME_MAX, pool.prepare(Arc::clone(&self.connection.raw))).await.ok(),
        };
        let result = match prepared {
            // tokio-postgres caches type information per connection. It may be stale too, so reconnect.
            Some(Err(ConnectError::Unavailable(_) | ConnectError::NotReady(_))) | None => {
                self.is_poisoned = true;
                let connected = pool.connect().await;
                self.is_poisoned = connected.is_err();
                connected
            }
            Some(prepared) => prepared,
        };
        result.map(|connection| self.connection = connection).is_ok()
    }

    /// Returns true if the connection is unsafe to write on, because both [preparing again](Self::reprepare) and
    /// reconnecting failed.
    pub(super) const fn is_poisoned(&self) -> bool {
        self.is_poisoned
    }

    /// Returns the connection to the pool. A [poisoned](Self::is_poisoned) one is closed instead, aborting its
    /// transaction and pending queries.
    pub(super) fn release(mut self) {
        if self.is_poisoned {
            return;
        }
        if let Some(grant) = self.grant.take() {
            if !self.client().is_closed() {
                self.pool.0.shared.put_back(Arc::clone(&self.connection.raw));
            }
            drop(grant);
        }
    }

    /// Returns the connection to the pool if it is still usable after `error`, if any, and closes it otherwise.
    pub(super) fn release_after(mut self, error: Option<&PostgresError>) {
        let Some(error) = error else { return self.release() };
        // The connection survives only errors of severity ERROR.
        if error.as_db_error().is_some_and(|db_error| db_error.parsed_severity() == Some(Severity::Error)) {
            self.release();
        } else {
            self.grant = None;
        }
    }

    /// Closes the connection after an error that may have left a transaction open.
    pub(super) fn close_after_error(self, error: &PostgresError) {
        self.pool.0.shared.record_error(Some(error));
    }
}

impl Drop for PooledConnection {
    fn drop(&mut self) {
        let Some(grant) = self.grant.take() else { return };
        let raw = Arc::clone(&self.connection.raw);
        drop(CancelGuard { target: Some((raw, self.pool.0.servers.tls(), Some(grant))) });
    }
}
