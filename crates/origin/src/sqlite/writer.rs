//! [`SqliteWriter`]: the one connection that writes, in transactions that are made as a whole or not at all.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use larder_core::UpdateError;
use parking_lot::Mutex;
use rusqlite::{Connection, ErrorCode, OpenFlags};
use tokio::time::{Instant, sleep};

use super::{
    connections::{INSTRUCTIONS_PER_CANCEL_CHECK, InterruptGuard, LOCK_TIME_MAX, error_message},
    file::{FileConnection, STALE_WAL_ERROR, SqliteFile},
};
use crate::blocking::BlockingPool;

/// Connections that write. SQLite has one writer at a time, so that more would only wait for each other.
const WRITERS_MAX: usize = 1;

/// How long one try waits for the lock of another process. Then whoever gave up is gone, and the next in the queue has its try;
/// all tries together wait as long as a read does.
const LOCK_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(100);

/// How long to wait between tries, for the locks that SQLite doesn't wait for itself.
const LOCK_BACKOFF: Duration = Duration::from_millis(5);

/// A connection that writes, opened when it is first needed.
pub(super) struct SqliteWriter {
    database: SqliteFile,
    idle: Arc<Mutex<Option<FileConnection>>>,
    threads: BlockingPool,
}

/// Why a transaction was not made, or may not have been.
#[derive(Clone, Debug)]
pub(super) enum TransactionError {
    /// Another process has the lock. Nothing changed.
    Locked(String),
    /// Nothing changed, and no change is to blame for it: there is no room or no memory, or the file may not be written.
    Unavailable(String),
    /// Nothing changed.
    Rejected(String),
    /// Nobody knows what changed.
    Unknown(String),
}

impl SqliteWriter {
    /// Opens the connection.
    pub(super) fn open(database: &str) -> rusqlite::Result<Self> {
        let (database, first) =
            SqliteFile::open_first(database, OpenFlags::SQLITE_OPEN_READ_WRITE, LOCK_ATTEMPT_TIMEOUT)?;
        Ok(Self { database, idle: Arc::new(Mutex::new(Some(first))), threads: BlockingPool::new(WRITERS_MAX) })
    }

    /// Runs `work` on this thread, on the connection that [`open`](Self::open) has opened.
    pub(super) fn run_blocking<T>(&self, work: impl FnOnce(&Connection) -> T) -> rusqlite::Result<T> {
        let opened = take_or_open(&self.database, &self.idle)?;
        let result = work(&opened.connection);
        self.database.record_wal_files(&opened);
        *self.idle.lock() = Some(opened);
        Ok(result)
    }

    /// Runs `work` in a transaction on a thread of its own, and again while another process has the lock. The transaction is made if
    /// `work` answers, and undone if it answers nothing or the future is dropped before it is made.
    pub(super) async fn transact<T: Send + 'static>(
        &self,
        work: impl Fn(&Connection) -> rusqlite::Result<Option<T>> + Send + Sync + 'static,
    ) -> Result<Option<T>, TransactionError> {
        let started = Instant::now();
        let cancelled = Arc::new(AtomicBool::new(false));
        let _guard = InterruptGuard(Arc::clone(&cancelled));
        let work = Arc::new(work);
        loop {
            let (idle, database) = (Arc::clone(&self.idle), self.database.clone());
            let (work, cancelled) = (Arc::clone(&work), Arc::clone(&cancelled));
            let attempt = self.threads.run(move || {
                let mut opened = take_or_open(&database, &idle).map_err(classify_error)?;
                let connection = &mut opened.connection;
                // See `SqliteReadPool::run`.
                let flag = Arc::clone(&cancelled);
                let is_cancelled = move || flag.load(Relaxed);
                connection
                    .progress_handler(INSTRUCTIONS_PER_CANCEL_CHECK, Some(is_cancelled))
                    .map_err(classify_error)?;
                let result = transact(connection, |connection| {
                    let output = work(connection)?;
                    // It may have waited for the lock for longer than anybody waited for it.
                    Ok(output.filter(|_| !cancelled.load(Relaxed)))
                });
                // What is wrong with it, if anything is, ends with it.
                if connection.is_autocommit() && !matches!(result, Err(TransactionError::Unknown(_))) {
                    database.record_wal_files(&opened);
                    *idle.lock() = Some(opened);
                }
                result
            });
            match attempt.await {
                Ok(Err(TransactionError::Locked(_))) if started.elapsed() < LOCK_TIME_MAX => sleep(LOCK_BACKOFF).await,
                Ok(result) => return result,
                Err(error) => return Err(TransactionError::Unknown(error.to_string())),
            }
        }
    }
}

/// The idle connection if it is to the file that is there, else a new one.
fn take_or_open(database: &SqliteFile, idle: &Mutex<Option<FileConnection>>) -> rusqlite::Result<FileConnection> {
    let idle = idle.lock().take();
    idle.filter(|opened| !database.is_replaced(opened)).map_or_else(|| database.open(), Ok)
}

fn transact<T>(
    connection: &Connection,
    work: impl FnOnce(&Connection) -> rusqlite::Result<Option<T>>,
) -> Result<Option<T>, TransactionError> {
    // The lock is taken first, so that nothing is done that it could still be missing for.
    connection.execute_batch("BEGIN IMMEDIATE").map_err(classify_error)?;
    let output = match work(connection) {
        Ok(Some(output)) => output,
        other => {
            // A statement may have ended the transaction by itself. One that does not end now ends with its connection.
            let _ended = connection.execute_batch("ROLLBACK");
            return other.map_err(classify_error);
        }
    };
    match connection.execute_batch("COMMIT") {
        Ok(()) => Ok(Some(output)),
        // Readers are in the way, or a constraint that is checked last: what was written is still to be undone.
        Err(error) if is_locked(&error) || error.sqlite_error_code() == Some(ErrorCode::ConstraintViolation) => {
            match connection.execute_batch("ROLLBACK") {
                Ok(()) => Err(classify_error(error)),
                Err(error) => Err(TransactionError::Unknown(client_message(&error))),
            }
        }
        Err(error) => Err(TransactionError::Unknown(client_message(&error))),
    }
}

fn is_locked(error: &rusqlite::Error) -> bool {
    matches!(error.sqlite_error_code(), Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked))
}

/// The outcome of a transaction that was given up before it was made. What failed below SQLite proves nothing.
#[expect(clippy::needless_pass_by_value, reason = "takes it as `map_err` gives it")]
fn classify_error(error: rusqlite::Error) -> TransactionError {
    let detail = client_message(&error);
    match error.sqlite_error_code() {
        _ if is_locked(&error) => TransactionError::Locked(detail),
        Some(ErrorCode::SystemIoFailure | ErrorCode::DatabaseCorrupt | ErrorCode::FileLockingProtocolFailed) => {
            TransactionError::Unknown(detail)
        }
        Some(ErrorCode::DiskFull | ErrorCode::ReadOnly | ErrorCode::CannotOpen | ErrorCode::OutOfMemory) => {
            TransactionError::Unavailable(detail)
        }
        _ => TransactionError::Rejected(detail),
    }
}

/// What SQLite has for the error's number: the text of an error may come from a trigger, and hold anything.
fn client_message(error: &rusqlite::Error) -> String {
    if error_message(error) == STALE_WAL_ERROR {
        return STALE_WAL_ERROR.to_owned();
    }
    error.sqlite_error().map_or_else(|| error_message(error), ToString::to_string)
}

impl From<TransactionError> for UpdateError {
    fn from(failed: TransactionError) -> Self {
        match failed {
            TransactionError::Locked(detail) => Self::unreached(format!(
                "the SQLite origin was locked for {LOCK_TIME_MAX:?} ({detail}): keep the writes of others to it short, or set its \
                 journal_mode to WAL"
            )),
            TransactionError::Unavailable(detail) => Self::unreached(format!(
                "the SQLite origin did not take the change ({detail}): see its file and its disk"
            )),
            TransactionError::Rejected(detail) => Self::refused(format!(
                "the SQLite origin refused the change ({detail}): see its statements and constraints"
            )),
            TransactionError::Unknown(detail) => Self::unknown(format!(
                "the SQLite origin failed in the middle of a change ({detail}): see its file and its disk"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::ffi;

    use super::*;

    /// Else a disk that is full would make a dead letter of every write behind.
    #[test]
    fn errors_not_caused_by_the_write_are_retryable() {
        for (code, is_retryable) in [
            (ffi::SQLITE_FULL, true),
            (ffi::SQLITE_READONLY, true),
            (ffi::SQLITE_CANTOPEN, true),
            (ffi::SQLITE_NOMEM, true),
            (ffi::SQLITE_BUSY, true),
            (ffi::SQLITE_CONSTRAINT, false),
            (ffi::SQLITE_TOOBIG, false),
            (ffi::SQLITE_ERROR, false),
        ] {
            let error = UpdateError::from(classify_error(rusqlite::Error::SqliteFailure(ffi::Error::new(code), None)));
            let expected = if is_retryable {
                matches!(error, UpdateError::Unreached(_))
            } else {
                matches!(error, UpdateError::Refused(_))
            };
            assert!(expected, "{code}: {error:?}");
        }
    }
}
