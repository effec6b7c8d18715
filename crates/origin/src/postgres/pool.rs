//! [`PostgresPool`]: a bounded number of connections to one database, each with the statements prepared.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use larder_core::{Error, UpdateError};
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore},
    task::AbortHandle,
    time::{Instant, timeout},
};
use tokio_postgres::{Client, Config, Error as PostgresError, error::Severity};

use super::{
    cancel::cancel,
    pooler::is_direct_connection,
    servers::{CONNECT_TIME_MAX, PostgresServers},
    statement::{PrepareError, PreparedStatements, SqlStatements, is_statement_name_error},
    tls::PostgresTls,
};
use crate::{ConfigError, root_cause};

/// How long a connection has to show that it is alive: a round trip, and time for a busy server.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the server is given to hear that a query is not wanted any more. Its connection counts until then.
const CANCEL_TIME_MAX: Duration = Duration::from_secs(1);

/// For how long an idle connection is taken for alive. After that it is asked first: a change that was sent over one that is gone
/// would be one of which nobody knows what became.
const PING_AFTER_IDLE: Duration = Duration::from_millis(500);

/// Connections to one database, made when they are first needed. Clones are the same pool.
#[derive(Clone)]
pub(super) struct PostgresPool(Arc<PostgresPoolState>);

struct PostgresPoolState {
    servers: PostgresServers,
    sql: SqlStatements,
    /// Whether a session was seen to lose the names of statements, though it looked like one of the server's own.
    are_names_unreliable: AtomicBool,
    idle: Mutex<Vec<(PreparedConnection, Instant)>>,
    permits: Arc<Semaphore>,
}

/// A connection with the statements prepared. Clones are the same one.
#[derive(Clone)]
struct PreparedConnection {
    raw: Arc<RawConnection>,
    prepared: Arc<PreparedStatements>,
    /// Whether the server knows the statements by name.
    uses_names: bool,
}

/// A client, and the task that reads and writes its socket.
struct RawConnection {
    client: Client,
    /// Where it is connected to.
    address: Config,
    driver: AbortHandle,
}

/// Why there is no connection. Nothing was asked of the database.
pub(super) enum ConnectError {
    /// The server is away, or not ready.
    Unavailable(String),
    /// It doesn't let us in, or a statement is mistaken.
    Misconfigured(ConfigError),
}

impl PostgresPool {
    pub(super) fn new(servers: PostgresServers, sql: SqlStatements, connections_max: usize) -> Self {
        let connections = Arc::new(Semaphore::new(connections_max));
        Self(Arc::new(PostgresPoolState {
            servers,
            sql,
            are_names_unreliable: AtomicBool::new(false),
            idle: Mutex::default(),
            permits: connections,
        }))
    }

    /// A connection that nobody else uses, as soon as there is one.
    pub(super) async fn acquire(&self) -> Result<PooledConnection, ConnectError> {
        self.acquire_with_ping_after(PING_AFTER_IDLE).await
    }

    /// The same, with one that has just been seen to be alive.
    pub(super) async fn acquire_verified(&self) -> Result<PooledConnection, ConnectError> {
        self.acquire_with_ping_after(Duration::ZERO).await
    }

    async fn acquire_with_ping_after(&self, ping_after: Duration) -> Result<PooledConnection, ConnectError> {
        let permit = Arc::clone(&self.0.permits).acquire_owned().await;
        let permit = permit.map_err(|error| ConnectError::Unavailable(error.to_string()))?;
        let connection = self.take_idle(ping_after).await;
        let connection = match connection {
            Some(connection) => connection,
            None => self.0.connect().await?,
        };
        Ok(PooledConnection { pool: self.clone(), connection, is_poisoned: false, permit: Some(permit) })
    }

    /// An idle connection that is alive.
    async fn take_idle(&self, ping_after: Duration) -> Option<PreparedConnection> {
        loop {
            // The one that was used last is the least likely to be closed by the server.
            let (connection, since) = self.0.idle.lock().pop()?;
            if connection.raw.client.is_closed() {
                continue;
            }
            if since.elapsed() < ping_after {
                return Some(connection);
            }
            if let Ok(Ok(())) = timeout(PING_TIMEOUT, connection.raw.client.check_connection()).await {
                return Some(connection);
            }
        }
    }
}

impl PostgresPoolState {
    async fn connect(&self) -> Result<PreparedConnection, ConnectError> {
        self.servers.connect_to_any(|address| Box::pin(async move { self.open(&address).await })).await
    }

    /// Stops naming statements on new connections if the error says that sessions lose the names.
    fn record_error(&self, error: Option<&PostgresError>) {
        if error.is_some_and(is_statement_name_error) {
            self.are_names_unreliable.store(true, Ordering::Relaxed);
        }
    }

    async fn open(&self, address: &Config) -> Result<PreparedConnection, ConnectError> {
        let connected = address.connect(self.servers.tls()).await;
        let (client, driver) = connected.map_err(|error| connect_error(&error))?;
        // What ends it, its client is told.
        let driver = tokio::spawn(async move { driver.await.is_ok() }).abort_handle();
        let raw = Arc::new(RawConnection { client, address: address.clone(), driver });
        // To prepare a statement the server may have to wait for a client that has locked its table.
        let mut guard = CancelGuard { target: Some((Arc::clone(&raw), self.servers.tls(), None)) };
        let is_session = is_direct_connection(&raw.client).await.map_err(|error| connect_error(&error));
        let connection = match is_session {
            Ok(is_session) => self.prepare(raw, is_session).await,
            Err(error) => Err(error),
        };
        guard.target = None;
        connection
    }

    async fn prepare(&self, raw: Arc<RawConnection>, is_session: bool) -> Result<PreparedConnection, ConnectError> {
        if is_session && !self.are_names_unreliable.load(Ordering::Relaxed) {
            match PreparedStatements::in_session(&raw.client, &self.sql).await {
                Err(PrepareError::NameConflict) => self.are_names_unreliable.store(true, Ordering::Relaxed),
                prepared => return Ok(PreparedConnection { raw, prepared: Arc::new(prepared?), uses_names: true }),
            }
        }
        let prepared = Arc::new(PreparedStatements::in_transaction(&raw.client, &self.sql).await?);
        Ok(PreparedConnection { raw, prepared, uses_names: false })
    }
}

impl From<PrepareError> for ConnectError {
    fn from(failure: PrepareError) -> Self {
        match failure {
            PrepareError::Invalid(error) => Self::Misconfigured(error),
            PrepareError::NameConflict => {
                Self::Unavailable("its pooler has statements of others under our names".to_owned())
            }
            PrepareError::Failed(error) => connect_error(&error),
        }
    }
}

pub(super) fn connect_error(error: &PostgresError) -> ConnectError {
    match error.as_db_error() {
        // 28: who we are; 3D: the database's name; 42: our rights.
        Some(db_error) if ["28", "3D", "42"].contains(&&db_error.code().code()[..2]) => {
            ConnectError::Misconfigured(ConfigError::new("url", format!("doesn't let us in: {}", db_error.message())))
        }
        // PgBouncer takes `options` only if it is told to, and has no transactions where it pools statements.
        Some(db_error)
            if ["startup parameter", "statement pooling"].iter().any(|phrase| db_error.message().contains(phrase)) =>
        {
            ConnectError::Misconfigured(ConfigError::new(
                "url",
                format!("names a pooler that refuses us: {}", db_error.message()),
            ))
        }
        Some(db_error) => ConnectError::Unavailable(format!("SQLSTATE {}", db_error.code().code())),
        None if error.to_string() == "invalid configuration" || error.to_string() == "authentication error" => {
            ConnectError::Misconfigured(ConfigError::new("url", format!("doesn't let us in: {}", root_cause(error))))
        }
        None if error.to_string() == "error performing TLS handshake" => ConnectError::Unavailable(format!(
            "{}; whom to trust is said by ca_file, or by sslrootcert and sslmode in url",
            root_cause(error)
        )),
        None => ConnectError::Unavailable(root_cause(error)),
    }
}

impl ConnectError {
    /// What those hear who asked for a key. The server's own words are for the operator.
    pub(super) fn client_message(&self) -> String {
        match self {
            Self::Unavailable(reason) => {
                format!("the PostgreSQL origin can't be reached ({reason}): see that it runs and that url names it")
            }
            Self::Misconfigured(error) => {
                format!("the PostgreSQL origin is set up wrongly: see its {} and the server's log", error.setting())
            }
        }
    }
}

impl From<ConnectError> for Error {
    fn from(error: ConnectError) -> Self {
        Self::origin(error.client_message())
    }
}

impl From<ConnectError> for UpdateError {
    fn from(error: ConnectError) -> Self {
        Self::unreached(error.client_message())
    }
}

/// A connection for one piece of work. Dropped before it is [given back](Self::release), what it does is cancelled at the
/// server and the connection ended.
pub(super) struct PooledConnection {
    pool: PostgresPool,
    connection: PreparedConnection,
    /// Whether a transaction may be open that was begun to prepare statements. What is written in it would never be committed.
    is_poisoned: bool,
    /// `None` once the work is done.
    permit: Option<OwnedSemaphorePermit>,
}

impl PooledConnection {
    pub(super) fn client(&self) -> &Client {
        &self.connection.raw.client
    }

    pub(super) fn prepared(&self) -> &PreparedStatements {
        &self.connection.prepared
    }

    /// Prepares the statements anew, as tables have changed or names are gone, and says whether it could: after an error that
    /// [is outdated](super::statement::is_stale_statement), or for a key that its column can't have, as it may have been widened.
    pub(super) async fn reprepare(&mut self, error: Option<&PostgresError>) -> bool {
        let pool = &self.pool.0;
        pool.record_error(error);
        let PreparedConnection { raw, uses_names: is_session, .. } = &self.connection;
        let result = match timeout(CONNECT_TIME_MAX, pool.prepare(Arc::clone(raw), *is_session)).await {
            // What tokio-postgres knows of types is kept with a connection, and may be outdated as well.
            Ok(Err(ConnectError::Unavailable(_))) | Err(_) => {
                self.is_poisoned = true;
                let connected = pool.connect().await;
                self.is_poisoned = connected.is_err();
                connected
            }
            Ok(prepared) => prepared,
        };
        result.map(|connection| self.connection = connection).is_ok()
    }

    /// Whether nothing may be written over it any more: it could not be [renewed](Self::reprepare), nor could another take its place.
    pub(super) const fn is_poisoned(&self) -> bool {
        self.is_poisoned
    }

    /// The work is done, and went well. A connection that is [spoilt](Self::is_poisoned) ends, with its transaction and what it still waits for.
    pub(super) fn release(mut self) {
        if self.is_poisoned {
            return;
        }
        if let Some(permit) = self.permit.take() {
            if !self.client().is_closed() {
                self.pool.0.idle.lock().push((self.connection.clone(), Instant::now()));
            }
            drop(permit);
        }
    }

    /// The work is done, and ended in this error.
    pub(super) fn release_after_error(mut self, error: &PostgresError) {
        // After any other the server ends the connection.
        if error.as_db_error().is_some_and(|db_error| db_error.parsed_severity() == Some(Severity::Error)) {
            self.release();
        } else {
            self.permit = None;
        }
    }

    /// The work ended in this error, in the middle of a transaction.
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

/// A connection over which the server does something that somebody waits for. Dropped before that has ended, it is cancelled at the server, and then
/// the connection ends. Its permit lasts as long.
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
            // The server goes on with a query whose connection is gone: it has to be told. If it can't be, the connection
            // ends all the same.
            let _result = timeout(CANCEL_TIME_MAX, cancel(&raw.client, &raw.address, tls)).await;
            drop((raw, permit));
        });
    }
}

impl Drop for RawConnection {
    fn drop(&mut self) {
        self.driver.abort();
    }
}
