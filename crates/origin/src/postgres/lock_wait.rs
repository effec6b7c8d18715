//! Keeps writes that wait for locked rows from taking the connections that loads and other writes need.
//!
//! Writes may use only a part of the pool. A few of them may wait up to a second for a lock. All others time out almost
//! at once, free their connection, and are retried later. A `CALL` gets no lock timeout, because the procedure may
//! already have committed part of its work when the timeout fires.

use std::time::Duration;

use futures_util::future::join3;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_postgres::{Client, Error, error::SqlState};

use super::{pool::PooledConnection, pooler::query_text, quota::write_share};

/// How long most writes wait for a lock. It outlasts an ordinary short transaction, and each locked row of a batch
/// delays the others by this much.
const LOCK_WAIT: Duration = Duration::from_millis(20);

/// How long a few single writes wait, so that they also get a row for which other transactions queue all the time.
pub(super) const PATIENT_LOCK_WAIT: Duration = Duration::from_secs(1);

/// The turns that writes take on a pool's connections.
pub(super) struct WriteTurns {
    all: Semaphore,
    patient: Semaphore,
}

/// The right to use one connection for writes.
pub(super) struct WriteTurn<'turns> {
    _permits: [Option<SemaphorePermit<'turns>>; 2],
    pub(super) lock_wait: Duration,
}

impl WriteTurns {
    pub(super) fn new(connections: usize) -> Self {
        let share = write_share(connections);
        Self { all: Semaphore::new(share), patient: Semaphore::new((share / 2).max(1)) }
    }

    /// Waits for a turn to write `len` updates.
    pub(super) async fn acquire(&self, len: usize) -> WriteTurn<'_> {
        // This comes first, so that only a few patient writes are ever ahead of another in the queue.
        let patient = if len == 1 { self.patient.try_acquire().ok() } else { None };
        // The semaphores are never closed.
        let turn = self.all.acquire().await.ok();
        let lock_wait = if patient.is_some() { PATIENT_LOCK_WAIT } else { LOCK_WAIT };
        WriteTurn { _permits: [turn, patient], lock_wait }
    }
}

/// Returns the session's own `lock_timeout`, or [`Duration::MAX`] if it has none.
pub(super) async fn configured_timeout(client: &Client) -> Result<Duration, Error> {
    let sql = "SELECT (extract(epoch FROM current_setting('lock_timeout')::interval) * 1000)::bigint";
    let ms = query_text(client, sql).await?.and_then(|ms| ms.parse().ok());
    Ok(ms.filter(|ms| *ms > 0).map_or(Duration::MAX, Duration::from_millis))
}

/// Tells a timeout from a `NOWAIT` that failed, which has the same SQLSTATE.
pub(super) fn is_lock_timeout(error: &Error) -> bool {
    error.as_db_error().is_some_and(|error| {
        *error.code() == SqlState::LOCK_NOT_AVAILABLE && error.routine() == Some("ProcessInterrupts")
    })
}

/// A connection on which statements wait only so long for a lock.
#[derive(Clone, Copy)]
pub(super) struct WriteSession<'connection> {
    pub(super) connection: &'connection PooledConnection,
    pub(super) lock_wait: Duration,
}

impl WriteSession<'_> {
    /// Returns the SQL that starts a transaction.
    pub(super) fn begin(self) -> String {
        // Zero would mean no limit.
        format!("BEGIN; SET LOCAL lock_timeout = {}", self.lock_wait.as_millis().max(1))
    }

    /// Runs a statement in a transaction of its own, and returns the number of changed rows.
    pub(super) async fn commit(self, statement: impl Future<Output = Result<u64, Error>>) -> Result<u64, Error> {
        self.transact(statement, "COMMIT").await
    }

    /// Returns the number of rows that a statement would change.
    pub(super) async fn rehearse(self, statement: impl Future<Output = Result<u64, Error>>) -> Result<u64, Error> {
        self.transact(statement, "ROLLBACK").await
    }

    /// Takes one round trip. Each of the three is sent when it is first polled, so no other statement that shares the
    /// connection gets between them.
    async fn transact(self, statement: impl Future<Output = Result<u64, Error>>, end: &str) -> Result<u64, Error> {
        let client = self.connection.client();
        match join3(client.batch_execute(&self.begin()), statement, client.batch_execute(end)).await {
            (Err(error), Err(_), _) | (_, Err(error), _) | (_, _, Err(error)) => Err(error),
            // A statement that has succeeded stands, even if its limit could not be set.
            (_, Ok(changed), Ok(())) => Ok(changed),
        }
    }
}
