//! Runs write transactions on a single SQLite connection.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use larder_core::{Error, UpdateError};
use rusqlite::{Connection, ErrorCode, OpenFlags, ffi};
use tokio::time::{Instant, sleep};

use super::{
    file::{STALE_WAL_ERROR, SqliteFile},
    read_pool::{INSTRUCTIONS_PER_CANCEL_CHECK, InterruptGuard, LOCK_TIME_MAX, error_message},
};
use crate::blocking::BlockingPool;

/// The number of write connections. SQLite allows only one writer at a time.
const WRITERS_MAX: usize = 1;

/// How long one attempt waits for another process's lock. Short attempts let cancelled writes exit and queued writes
/// take a turn. The total wait is [`LOCK_TIME_MAX`], as for reads.
const LOCK_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(100);

/// The delay between attempts, needed for locks that SQLite's busy timeout doesn't cover.
const LOCK_BACKOFF: Duration = Duration::from_millis(5);

/// The constraints that a write may meet once other rows have changed.
const OTHER_ROWS_CODES: [i32; 3] =
    [ffi::SQLITE_CONSTRAINT_FOREIGNKEY, ffi::SQLITE_CONSTRAINT_PRIMARYKEY, ffi::SQLITE_CONSTRAINT_UNIQUE];

/// Owns the write connection and reopens it when needed.
pub(super) struct SqliteWriter {
    pub(super) database: SqliteFile,
    threads: BlockingPool,
}

/// Why a transaction failed or has an unknown outcome.
#[derive(Clone, Debug)]
pub(super) enum TransactionError {
    /// Another process has the lock. Nothing changed.
    Locked(String),
    /// The disk is full, memory is exhausted or the file is not writable. Nothing changed.
    Unavailable(String),
    /// A statement does not fit the schema. Nothing changed.
    Schema(String),
    /// The write was rejected and rolled back.
    Rejected { detail: String, reason: String, depends_on_other_rows: bool },
    /// The transaction may or may not have committed.
    Unknown(String),
}

impl SqliteWriter {
    /// Opens the connection.
    pub(super) fn open(database: &str) -> rusqlite::Result<Self> {
        let database = SqliteFile::open_first(database, OpenFlags::SQLITE_OPEN_READ_WRITE, LOCK_ATTEMPT_TIMEOUT)?;
        Ok(Self { database, threads: BlockingPool::new(WRITERS_MAX) })
    }

    /// Runs `work` in a transaction on a blocking thread, retrying while another process holds the lock. Commits if
    /// `work` returns `Some`. Rolls back otherwise, or if the future is dropped before the commit.
    pub(super) async fn transact<T: Send + 'static>(
        &self,
        work: impl Fn(&Connection) -> rusqlite::Result<Option<T>> + Send + Sync + 'static,
    ) -> Result<Option<T>, TransactionError> {
        let started = Instant::now();
        let cancelled = Arc::new(AtomicBool::new(false));
        let _guard = InterruptGuard(Arc::clone(&cancelled));
        let work = Arc::new(work);
        loop {
            let database = self.database.clone();
            let (work, cancelled) = (Arc::clone(&work), Arc::clone(&cancelled));
            let attempt = self.threads.run(move || {
                let (_in_use, mut opened) = database.take_or_open().map_err(classify_error)?;
                let connection = &mut opened.connection;
                // See `SqliteReadPool::run`.
                let flag = Arc::clone(&cancelled);
                let is_cancelled = move || flag.load(Relaxed);
                connection
                    .progress_handler(INSTRUCTIONS_PER_CANCEL_CHECK, Some(is_cancelled))
                    .map_err(classify_error)?;
                let result = transact(connection, |connection| {
                    let output = work(connection)?;
                    // Roll back if the caller gave up, for example while we waited for the lock.
                    Ok(output.filter(|_| !cancelled.load(Relaxed)))
                });
                // Reuse the connection only if it is in a known good state.
                if connection.is_autocommit() && !matches!(result, Err(TransactionError::Unknown(_))) {
                    database.put_back(opened);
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

fn transact<T>(
    connection: &Connection,
    work: impl FnOnce(&Connection) -> rusqlite::Result<Option<T>>,
) -> Result<Option<T>, TransactionError> {
    // Acquire the write lock up front, so that no work is wasted if it is unavailable.
    connection.execute_batch("BEGIN IMMEDIATE").map_err(classify_error)?;
    let output = match work(connection) {
        Ok(Some(output)) => output,
        other => {
            // Ignore errors: the transaction has either ended already or will end when the connection closes.
            let _ended = connection.execute_batch("ROLLBACK");
            return other.map_err(classify_error);
        }
    };
    match connection.execute_batch("COMMIT") {
        Ok(()) => Ok(Some(output)),
        // Blocked by readers or a deferred constraint. The transaction is still open and must be rolled back.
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

/// Classifies the error of an uncommitted transaction. I/O errors and corruption leave the outcome unknown.
#[expect(clippy::needless_pass_by_value, reason = "`map_err` passes the error by value")]
fn classify_error(error: rusqlite::Error) -> TransactionError {
    let detail = client_message(&error);
    match error.sqlite_error_code() {
        _ if is_locked(&error) => TransactionError::Locked(detail),
        Some(ErrorCode::SystemIoFailure | ErrorCode::DatabaseCorrupt | ErrorCode::FileLockingProtocolFailed) => {
            TransactionError::Unknown(detail)
        }
        Some(
            ErrorCode::DiskFull
            | ErrorCode::ReadOnly
            | ErrorCode::CannotOpen
            | ErrorCode::OutOfMemory
            | ErrorCode::NotADatabase
            | ErrorCode::PermissionDenied,
        ) => TransactionError::Unavailable(detail),
        Some(ErrorCode::SchemaChanged) => TransactionError::Schema(error_message(&error)),
        _ => {
            let depends_on_other_rows =
                error.sqlite_error().is_some_and(|error| OTHER_ROWS_CODES.contains(&error.extended_code.get()));
            TransactionError::Rejected { detail, reason: error_message(&error), depends_on_other_rows }
        }
    }
}

/// Returns SQLite's generic text for the error code. The actual message may come from a trigger and contain sensitive
/// data.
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
                "the SQLite origin was locked for {LOCK_TIME_MAX:?} ({detail}): keep other writers' transactions short, or set its \
                 journal_mode to WAL"
            )),
            TransactionError::Unavailable(detail) => Self::unreached(format!(
                "the SQLite origin did not accept the change ({detail}): see its file and its disk"
            )),
            TransactionError::Schema(detail) => Self::unreached(format!(
                "the SQLite origin's statements don't fit its schema ({detail}): correct either"
            )),
            TransactionError::Rejected { detail, reason, depends_on_other_rows } => {
                let message =
                    format!("the SQLite origin refused the change ({detail}): see its statements and constraints");
                let error = Error::origin(message).with_reason(reason);
                if depends_on_other_rows { Self::premature(error) } else { Self::Refused(error.into()) }
            }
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

    /// Otherwise a full disk would turn every write-behind record into a dead letter.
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
