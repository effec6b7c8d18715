//! [`SharedConnections`]: the connections to one database, which a node's origins with the same URL use in turn.
//!
//! A server allows only so many connections, and the application needs most of them. A pool for each group would
//! multiply Larder's by the number of groups.

use std::{
    collections::HashMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use larder_core::LogLimit;
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    task::AbortHandle,
    time::{Instant, sleep, timeout},
};
use tokio_postgres::{Client, Config, Error as PostgresError};

use super::{
    cancel::cancel,
    pool::PostgresPoolState,
    quota::{Grant, Quota},
    role::ServerRole,
    servers::CLOSE_TIME_MAX,
    statement::{PreparedStatements, is_read_only, is_statement_name_error},
    tls::PostgresTls,
};
use crate::renewal::RenewalTimer;

/// The timeout of a liveness check: one round trip, plus slack for a busy server.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout of a cancel request. The connection counts against the pool limit until then.
const CANCEL_TIME_MAX: Duration = Duration::from_secs(1);

/// How often a busy connection checks that its server is still the primary, if it was chosen as that.
const PRIMARY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct SharedConnections {
    pub(super) quota: Arc<Quota>,
    pub(super) renewal: RenewalTimer,
    /// The origins, any of which can open a connection.
    pub(super) users: Mutex<Vec<Weak<PostgresPoolState>>>,
    /// Set when a connection that looked direct lost its named statements. Disables named statements from then on.
    pub(super) are_names_unreliable: AtomicBool,
    pub(super) catalog_warnings: LogLimit,
    idle: Mutex<IdleConnections>,
}

/// The connections that are not in use.
#[derive(Default)]
struct IdleConnections {
    /// Each with the time since which it has been idle. The most recently used one is last.
    stack: Vec<(Arc<RawConnection>, Instant)>,
    /// Connections that were opened before this time are not used again.
    renewed_at: Option<Instant>,
}

/// A client, and the task that reads and writes its socket.
pub(super) struct RawConnection {
    pub(super) client: Client,
    /// Whether it has one session of the server to itself, which it has not behind a transaction pooler.
    pub(super) is_session: AtomicBool,
    /// The statements of the origins that have used it, by the IDs of their shares.
    pub(super) prepared: Mutex<HashMap<u64, Arc<PreparedStatements>>>,
    pub(super) session_id: AtomicU64,
    /// None of the session's plans is older than this.
    pub(super) refreshed_at: Mutex<Instant>,
    /// The server's address, needed for cancel requests.
    address: Config,
    /// The role for which the server was chosen.
    role: ServerRole,
    driver: AbortHandle,
    pub(super) opened_at: Instant,
    pinged_at: Mutex<Instant>,
    is_retired: AtomicBool,
}

impl SharedConnections {
    pub(super) fn put_back(&self, connection: Arc<RawConnection>) {
        let mut idle = self.idle.lock();
        if idle.renewed_at.is_some_and(|renewed_at| connection.opened_at < renewed_at) {
            connection.retire();
        } else {
            idle.stack.push((connection, Instant::now()));
        }
    }

    /// Keeps `connection`, and closes all older ones as soon as they are idle.
    pub(super) fn replace_with(&self, connection: Arc<RawConnection>) {
        self.retire_from_before(connection.opened_at);
        self.put_back(connection);
    }

    /// Closes the connections that were opened before `time`, as soon as they are idle.
    pub(super) fn retire_from_before(&self, time: Instant) {
        let mut idle = self.idle.lock();
        idle.renewed_at = idle.renewed_at.max(Some(time));
        idle.stack.extract_if(.., |(connection, _)| connection.opened_at < time).for_each(|(old, _)| old.retire());
    }

    /// Takes a live idle connection, discarding dead ones.
    pub(super) async fn take_idle(&self, ping_after: Duration) -> Option<Arc<RawConnection>> {
        loop {
            // The most recently used connection is the least likely to have been closed by the server.
            let (connection, since) = self.idle.lock().stack.pop()?;
            if connection.client.is_closed() {
                continue;
            }
            let RawConnection { client, role, pinged_at, .. } = &*connection;
            let is_check_due = role.follows_primary() && pinged_at.lock().elapsed() >= PRIMARY_CHECK_INTERVAL;
            if since.elapsed() < ping_after && !is_check_due {
                return Some(connection);
            }
            if let Ok(Ok(true)) = timeout(PING_TIMEOUT, role.ping(client)).await {
                *pinged_at.lock() = Instant::now();
                return Some(connection);
            }
            // The others have been idle for longer, so a firewall or a switchover has hit them too.
            self.idle.lock().stack.clear();
        }
    }

    /// Disables named statements for new connections if `error` shows that the names are unreliable. Closes the idle
    /// connections if their server has become read-only.
    pub(super) fn record_error(&self, error: Option<&PostgresError>) {
        if error.is_some_and(is_read_only) {
            self.idle.lock().stack.clear();
        }
        if error.is_some_and(is_statement_name_error) {
            self.are_names_unreliable.store(true, Ordering::Relaxed);
        }
    }
}

impl RawConnection {
    pub(super) async fn open(address: Config, role: ServerRole, tls: PostgresTls) -> Result<Self, PostgresError> {
        let (client, driver) = address.connect(tls).await?;
        // The driver's error can be ignored, because the client's queries fail too.
        let driver = tokio::spawn(async move { driver.await.is_ok() }).abort_handle();
        let opened_at = Instant::now();
        Ok(Self {
            client,
            is_session: AtomicBool::new(false),
            prepared: Mutex::default(),
            session_id: AtomicU64::default(),
            refreshed_at: Mutex::new(opened_at),
            address,
            role,
            driver,
            opened_at,
            pinged_at: Mutex::new(opened_at),
            is_retired: AtomicBool::new(false),
        })
    }

    /// Tells the server when the connection is dropped. It must have no query in flight.
    pub(super) fn retire(&self) {
        self.is_retired.store(true, Ordering::Relaxed);
    }
}

/// On drop, cancels the running query on the server, then closes the connection and releases its grant.
pub(super) struct CancelGuard {
    pub(super) target: Option<(Arc<RawConnection>, PostgresTls, Option<Grant>)>,
}

impl Drop for CancelGuard {
    fn drop(&mut self) {
        let (Some((raw, tls, grant)), Ok(runtime)) = (self.target.take(), Handle::try_current()) else { return };
        if raw.client.is_closed() {
            return;
        }
        runtime.spawn(async move {
            // The server keeps running a query after its client disconnects, so cancel it explicitly. Close the
            // connection even if that fails.
            let _result = timeout(CANCEL_TIME_MAX, cancel(&raw.client, &raw.address, tls)).await;
            drop((raw, grant));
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
