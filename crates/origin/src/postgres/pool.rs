//! A bounded pool of PostgreSQL connections, each with its statements prepared.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use larder_core::{Error, Excerpt, UpdateError};
use larder_net::causes::certificate_advice;
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore},
    task::AbortHandle,
    time::{Instant, sleep, timeout},
};
use tokio_postgres::{Client, Config, Error as PostgresError, error::Severity};

use super::{
    cancel::cancel,
    key_type::KeyType,
    pooler::is_direct_connection,
    role::ServerRole,
    servers::{CLOSE_TIME_MAX, CONNECT_TIME_MAX, Opened, PostgresServers},
    sqlstate,
    statement::{PrepareError, PreparedStatements, SqlStatements, is_read_only, is_statement_name_error},
    tls::PostgresTls,
};
use crate::{ConfigError, renewal::RenewalTimer, root_cause};

/// The timeout of a liveness check: one round trip, plus slack for a busy server.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout of a cancel request. The connection counts against the pool limit until then.
const CANCEL_TIME_MAX: Duration = Duration::from_secs(1);

/// A connection idle for longer than this is pinged before use, because a write sent on a dead connection has an
/// unknown outcome.
const PING_AFTER_IDLE: Duration = Duration::from_millis(500);

/// How often a busy connection checks that its server is still the primary, if it was chosen as that.
const PRIMARY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long a request waits for the first connection, only to learn the type of the keys.
const LEARN_TIME_MAX: Duration = Duration::from_secs(2);

/// After such a wait has failed, requests skip it for this many times as long, so that a server that does not answer
/// barely slows write-behind. One that refuses connections is soon asked again.
const LEARN_PAUSE_FACTOR: u32 = 10;

/// A pool of connections to one database, opened on demand. Clones share the pool.
#[derive(Clone)]
pub(super) struct PostgresPool(Arc<PostgresPoolState>);

struct PostgresPoolState {
    servers: PostgresServers,
    sql: SqlStatements,
    /// Set when a connection that looked direct lost its named statements. Disables named statements from then on.
    are_names_unreliable: AtomicBool,
    idle: Mutex<IdleConnections>,
    renewal: RenewalTimer,
    permits: Arc<Semaphore>,
    /// The type that decides the spellings of keys, as of the latest prepared statements.
    key_type: Mutex<Option<KeyType>>,
    /// Held while a request connects to learn that type. It has the earliest time of the next attempt.
    learning: tokio::sync::Mutex<Option<Instant>>,
}

/// The connections that are not in use.
#[derive(Default)]
struct IdleConnections {
    /// Each with the time since which it has been idle. The most recently used one is last.
    stack: Vec<(PreparedConnection, Instant)>,
    /// When the connection of the latest renewal was opened. Older ones are not used again.
    renewed_at: Option<Instant>,
}

impl IdleConnections {
    fn add(&mut self, connection: PreparedConnection) {
        if self.renewed_at.is_some_and(|renewed_at| connection.raw.opened_at < renewed_at) {
            connection.retire();
        } else {
            self.stack.push((connection, Instant::now()));
        }
    }

    fn replace_with(&mut self, connection: PreparedConnection) {
        self.stack.drain(..).for_each(|(old, _)| old.retire());
        self.renewed_at = Some(connection.raw.opened_at);
        self.add(connection);
    }
}

/// A connection with its prepared statements. Clones share the connection.
#[derive(Clone)]
struct PreparedConnection {
    raw: Arc<RawConnection>,
    prepared: Arc<PreparedStatements>,
    /// Whether this connection uses named prepared statements.
    uses_names: bool,
}

impl PreparedConnection {
    /// Closes a connection that has no query in flight, and tells the server so.
    fn retire(self) {
        self.raw.is_retired.store(true, Ordering::Relaxed);
    }
}

/// A client, and the task that reads and writes its socket.
struct RawConnection {
    client: Client,
    /// The server's address, needed for cancel requests.
    address: Config,
    /// The role for which the server was chosen.
    role: ServerRole,
    driver: AbortHandle,
    opened_at: Instant,
    pinged_at: Mutex<Instant>,
    is_retired: AtomicBool,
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
    pub(super) fn new(servers: PostgresServers, sql: SqlStatements, connections_max: usize) -> Self {
        let permits = Arc::new(Semaphore::new(connections_max));
        Self(Arc::new(PostgresPoolState {
            servers,
            sql,
            are_names_unreliable: AtomicBool::new(false),
            idle: Mutex::default(),
            renewal: RenewalTimer::new(),
            key_type: Mutex::default(),
            learning: tokio::sync::Mutex::default(),
            permits,
        }))
    }

    /// Returns the type that decides the spellings of keys, unless the server has never been reached.
    pub(super) fn key_type(&self) -> Option<KeyType> {
        *self.0.key_type.lock()
    }

    /// Connects if the [type of the keys](Self::key_type) is unknown.
    pub(super) async fn learn_key_type(&self) {
        let mut next_attempt = self.0.learning.lock().await;
        let started = Instant::now();
        if self.key_type().is_some() || next_attempt.is_some_and(|next| started < next) {
            return;
        }
        match timeout(LEARN_TIME_MAX, self.acquire()).await {
            Ok(Ok(connection)) => connection.release(),
            // The load or the flush that follows reports the error.
            Ok(Err(_)) | Err(_) => *next_attempt = Some(Instant::now() + started.elapsed() * LEARN_PAUSE_FACTOR),
        }
    }

    /// Waits for a connection and returns it for exclusive use.
    pub(super) async fn acquire(&self) -> Result<PooledConnection, ConnectError> {
        self.acquire_with_ping_after(PING_AFTER_IDLE).await
    }

    /// Like [`acquire`](Self::acquire), but always pings an idle connection first.
    pub(super) async fn acquire_verified(&self) -> Result<PooledConnection, ConnectError> {
        self.acquire_with_ping_after(Duration::ZERO).await
    }

    async fn acquire_with_ping_after(&self, ping_after: Duration) -> Result<PooledConnection, ConnectError> {
        self.0.renewal.renew_if_due(|| self.0.clone().renew()).await;
        let permit = Arc::clone(&self.0.permits).acquire_owned().await;
        let permit = permit.map_err(|error| ConnectError::Unavailable(error.to_string()))?;
        let connection = self.take_idle(ping_after).await;
        let connection = match connection {
            Some(connection) => connection,
            None => self.0.connect().await?,
        };
        Ok(PooledConnection { pool: self.clone(), connection, is_poisoned: false, permit: Some(permit) })
    }

    /// Takes a live idle connection, discarding dead ones.
    async fn take_idle(&self, ping_after: Duration) -> Option<PreparedConnection> {
        loop {
            // The most recently used connection is the least likely to have been closed by the server.
            let (connection, since) = self.0.idle.lock().stack.pop()?;
            if connection.raw.client.is_closed() {
                continue;
            }
            let RawConnection { client, role, pinged_at, .. } = &*connection.raw;
            let is_check_due = role.follows_primary() && pinged_at.lock().elapsed() >= PRIMARY_CHECK_INTERVAL;
            if since.elapsed() < ping_after && !is_check_due {
                return Some(connection);
            }
            if let Ok(Ok(true)) = timeout(PING_TIMEOUT, role.ping(client)).await {
                *pinged_at.lock() = Instant::now();
                return Some(connection);
            }
            // The others have been idle for longer, so a firewall or a switchover has hit them too.
            self.0.idle.lock().stack.clear();
        }
    }
}

impl PostgresPoolState {
    /// Replaces all connections, if a new one can be opened. That one briefly exceeds the pool's limit.
    async fn renew(self: Arc<Self>) {
        match self.connect().await {
            Ok(connection) => self.idle.lock().replace_with(connection),
            Err(error) => {
                let error = Error::from(error);
                tracing::warn!(%error, "the connections to an origin can't be renewed, so the old ones stay in use");
            }
        }
    }

    async fn connect(&self) -> Result<PreparedConnection, ConnectError> {
        let is_preparing = &AtomicBool::new(false);
        let connected =
            self.servers.connect_to_any(|address, role| Box::pin(self.open(address, role, is_preparing))).await;
        match connected {
            Err(ConnectError::Unavailable(_)) if is_preparing.load(Ordering::Relaxed) => {
                let message = "the PostgreSQL origin is up, but a table seems to be locked: see pg_locks";
                Err(ConnectError::NotReady(Error::origin(message)))
            }
            connected => connected,
        }
    }

    /// Disables named statements for new connections if `error` shows that the names are unreliable. Closes the idle
    /// connections if their server has become read-only.
    fn record_error(&self, error: Option<&PostgresError>) {
        if error.is_some_and(is_read_only) {
            self.idle.lock().stack.clear();
        }
        if error.is_some_and(is_statement_name_error) {
            self.are_names_unreliable.store(true, Ordering::Relaxed);
        }
    }

    /// Leaves `is_preparing` set if it is dropped while the server prepares the statements.
    async fn open(&self, address: Config, role: ServerRole, is_preparing: &AtomicBool) -> Opened<PreparedConnection> {
        let connected = address.connect(self.servers.tls()).await;
        let (client, driver) = connected.map_err(|error| connect_error(&error))?;
        // The driver's error can be ignored, because the client's queries fail too.
        let driver = tokio::spawn(async move { driver.await.is_ok() }).abort_handle();
        let opened_at = Instant::now();
        let raw = Arc::new(RawConnection {
            client,
            address,
            role,
            driver,
            opened_at,
            pinged_at: Mutex::new(opened_at),
            is_retired: AtomicBool::new(false),
        });
        if !role.is_held_by(&raw.client).await.map_err(|error| connect_error(&error))? {
            raw.is_retired.store(true, Ordering::Relaxed);
            return Ok(None);
        }
        // Preparing can block on a table lock, so cancel it on the server if this future is dropped.
        let mut guard = CancelGuard { target: Some((Arc::clone(&raw), self.servers.tls(), None)) };
        let is_session = is_direct_connection(&raw.client).await.map_err(|error| connect_error(&error));
        is_preparing.store(true, Ordering::Relaxed);
        let connection = match is_session {
            Ok(is_session) => self.prepare(raw, is_session).await,
            Err(error) => Err(error),
        };
        is_preparing.store(false, Ordering::Relaxed);
        guard.target = None;
        connection.map(Some)
    }

    async fn prepare(&self, raw: Arc<RawConnection>, is_session: bool) -> Result<PreparedConnection, ConnectError> {
        if is_session && !self.are_names_unreliable.load(Ordering::Relaxed) {
            match PreparedStatements::in_session(&raw.client, &self.sql).await {
                Err(PrepareError::NameConflict) => self.are_names_unreliable.store(true, Ordering::Relaxed),
                prepared => return Ok(self.adopt(raw, prepared?, true)),
            }
        }
        let prepared = PreparedStatements::in_transaction(&raw.client, &self.sql).await?;
        Ok(self.adopt(raw, prepared, false))
    }

    fn adopt(&self, raw: Arc<RawConnection>, prepared: PreparedStatements, uses_names: bool) -> PreparedConnection {
        *self.key_type.lock() = Some(prepared.spelled_as);
        PreparedConnection { raw, prepared: Arc::new(prepared), uses_names }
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
    permit: Option<OwnedSemaphorePermit>,
}

impl PooledConnection {
    pub(super) fn client(&self) -> &Client {
        &self.connection.raw.client
    }

    pub(super) fn prepared(&self) -> &PreparedStatements {
        &self.connection.prepared
    }

    /// Prepares the statements again and returns true on success. Call this after a [stale statement
    /// error](super::statement::is_stale_statement), or when a key doesn't fit a column that may have been widened.
    pub(super) async fn reprepare(&mut self, error: Option<&PostgresError>) -> bool {
        let pool = &self.pool.0;
        pool.record_error(error);
        let PreparedConnection { raw, uses_names, .. } = &self.connection;
        let prepared = match error {
            // The URL may lead to another server by now.
            Some(error) if is_read_only(error) => None,
            _ => timeout(CONNECT_TIME_MAX, pool.prepare(Arc::clone(raw), *uses_names)).await.ok(),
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
        if let Some(permit) = self.permit.take() {
            if !self.client().is_closed() {
                self.pool.0.idle.lock().add(self.connection.clone());
            }
            drop(permit);
        }
    }

    /// Returns the connection to the pool if it is still usable after `error`, if any, and closes it otherwise.
    pub(super) fn release_after(mut self, error: Option<&PostgresError>) {
        let Some(error) = error else { return self.release() };
        // The connection survives only errors of severity ERROR.
        if error.as_db_error().is_some_and(|db_error| db_error.parsed_severity() == Some(Severity::Error)) {
            self.release();
        } else {
            self.permit = None;
        }
    }

    /// Closes the connection after an error that may have left a transaction open.
    pub(super) fn close_after_error(self, error: &PostgresError) {
        self.pool.0.record_error(Some(error));
    }
}

impl Drop for PooledConnection {
    fn drop(&mut self) {
        let Some(permit) = self.permit.take() else { return };
        let raw = Arc::clone(&self.connection.raw);
        drop(CancelGuard { target: Some((raw, self.pool.0.servers.tls(), Some(permit))) });
    }
}

/// On drop, cancels the running query on the server, then closes the connection and releases its permit.
struct CancelGuard {
    target: Option<(Arc<RawConnection>, PostgresTls, Option<OwnedSemaphorePermit>)>,
}

impl Drop for CancelGuard {
    fn drop(&mut self) {
        let (Some((raw, tls, permit)), Ok(runtime)) = (self.target.take(), Handle::try_current()) else { return };
        if raw.client.is_closed() {
            return;
        }
        runtime.spawn(async move {
            // The server keeps running a query after its client disconnects, so cancel it explicitly. Close the
            // connection even if that fails.
            let _result = timeout(CANCEL_TIME_MAX, cancel(&raw.client, &raw.address, tls)).await;
            drop((raw, permit));
        });
    }
}

impl Drop for RawConnection {
    fn drop(&mut self) {
        let Some(runtime) = Handle::try_current().ok().filter(|_| *self.is_retired.get_mut()) else {
            return self.driver.abort();
        };
        // Once the client is gone, the driver ends the session by itself, unless the server is silent.
        let driver = self.driver.clone();
        runtime.spawn(async move {
            sleep(CLOSE_TIME_MAX).await;
            driver.abort();
        });
    }
}
