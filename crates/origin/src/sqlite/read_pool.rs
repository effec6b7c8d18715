//! A pool of read-only SQLite connections. Each query runs on a blocking thread.
//!
//! Outside WAL mode, all readers of a process share one lock on the file. If their queries overlapped, they would never
//! release it, and no other process could commit. So they take turns, also across origins and nodes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use larder_core::{Error, Excerpt};
use rusqlite::{Connection, ErrorCode, OpenFlags, limits::Limit};
use tokio::sync::Mutex;

use super::{file::SqliteFile, process::OPEN_FILES};
use crate::{blocking::BlockingPool, too_large};

/// The maximum number of read connections. Reads scale with cores, and each connection uses up to 2 MiB of page cache.
const CONNECTIONS_MAX: usize = 8;

/// How long a read or write waits for another writer's lock. A cancelled load keeps waiting, since the next load on its
/// thread would block on the same lock anyway.
pub(super) const LOCK_TIME_MAX: Duration = Duration::from_secs(5);

/// How many SQLite VM instructions run between cancellation checks. They take well under a millisecond.
pub(super) const INSTRUCTIONS_PER_CANCEL_CHECK: i32 = 10_000;

/// The lower bound for SQLite's string and blob size limit, in bytes. The limit caps memory use on huge values, but
/// must fit intermediate values and a batch's keys even if the group's value limit is small.
const LENGTH_LIMIT_MIN: usize = 16 * 1024 * 1024;

/// A bounded pool of read-only connections, opened on demand.
pub(super) struct SqliteReadPool {
    pub(super) database: SqliteFile,
    threads: BlockingPool,
    /// The journal mode as of the latest query.
    is_wal: Arc<AtomicBool>,
    turn: Arc<Mutex<()>>,
}

impl SqliteReadPool {
    /// Creates the pool and opens its first connection.
    pub(super) fn open(database: &str) -> rusqlite::Result<Self> {
        let database = SqliteFile::open_first(database, OpenFlags::SQLITE_OPEN_READ_ONLY, LOCK_TIME_MAX)?;
        // SQLite opens files lazily. Read the header now to detect an invalid file.
        database.run_blocking(|connection| connection.pragma_query_value(None, "schema_version", |_| Ok(())))??;
        let is_wal = Arc::new(database.run_blocking(|connection| is_wal(connection))??.into());
        let path = database.run_blocking(|connection| connection.path().map(str::to_owned))?;
        let turn = OPEN_FILES.read_turns.get(path);
        Ok(Self { database, threads: BlockingPool::new(CONNECTIONS_MAX), is_wal, turn })
    }

    /// Runs `work` on another thread. When the future is dropped its queries are interrupted.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        value_len_max: usize,
        work: impl FnOnce(&mut Connection) -> Result<T, QueryError> + Send + 'static,
    ) -> Result<T, Error> {
        let cancelled = Arc::new(AtomicBool::new(false));
        let _guard = InterruptGuard(Arc::clone(&cancelled));
        let database = self.database.clone();
        let mode = Arc::clone(&self.is_wal);
        let turn = if mode.load(Relaxed) { None } else { Some(Arc::clone(&self.turn).lock_owned().await) };
        let done = self.threads.run(move || {
            let _turn = turn;
            let (_in_use, mut opened) = database.take_or_open()?;
            let connection = &mut opened.connection;
            let length_max = value_len_max.max(LENGTH_LIMIT_MIN);
            connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, i32::try_from(length_max).unwrap_or(i32::MAX))?;
            // Avoid `sqlite3_interrupt`: it misses queries that haven't started and could hit the next load instead.
            connection.progress_handler(INSTRUCTIONS_PER_CANCEL_CHECK, Some(move || cancelled.load(Relaxed)))?;
            let result = work(connection);
            // Discard the connection after any error.
            if result.is_ok() {
                mode.store(is_wal(connection)?, Relaxed);
                database.put_back(opened);
            }
            result
        });
        done.await?.map_err(|failed: QueryError| failed.to_load_error(value_len_max))
    }
}

fn is_wal(connection: &Connection) -> rusqlite::Result<bool> {
    connection.pragma_query_value(None, "journal_mode", |row| Ok(row.get_ref(0)? == "wal".into()))
}

/// Sets a cancellation flag when dropped, which interrupts the running query.
pub(super) struct InterruptGuard(pub(super) Arc<AtomicBool>);

impl Drop for InterruptGuard {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

/// Returns SQLite's error message without the SQL text, which clients should not see.
pub(super) fn error_message(error: &rusqlite::Error) -> String {
    match error {
        rusqlite::Error::SqliteFailure(_, Some(message)) | rusqlite::Error::SqlInputError { msg: message, .. } => {
            // The message may quote a key or a value.
            Excerpt(message).to_string()
        }
        error => error.to_string(),
    }
}

/// A failed read query.
pub(super) struct QueryError {
    pub(super) error: rusqlite::Error,
    /// Whether the data in one row caused the error, so that other keys are unaffected.
    is_row_specific: bool,
}

impl From<rusqlite::Error> for QueryError {
    fn from(error: rusqlite::Error) -> Self {
        Self { error, is_row_specific: false }
    }
}

impl QueryError {
    /// Classifies an error that occurred while reading rows.
    pub(super) fn while_running(connection: &Connection, sql: &str, error: rusqlite::Error) -> Self {
        // SQL functions use these codes for bad data, such as "malformed JSON". A dropped table gives the same code,
        // but then the statement also fails to prepare.
        let may_be_bad_data = matches!(error.sqlite_error_code(), Some(ErrorCode::Unknown | ErrorCode::TypeMismatch));
        Self { is_row_specific: may_be_bad_data && connection.prepare(sql).is_ok(), error }
    }

    fn to_load_error(&self, value_len_max: usize) -> Error {
        let message = error_message(&self.error);
        let error = match self.error.sqlite_error_code() {
            Some(ErrorCode::TooBig) => too_large(value_len_max),
            Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => Error::origin(format!(
                "the SQLite origin was locked for {LOCK_TIME_MAX:?} ({message}): keep writes to it short, or set its \
                 journal_mode to WAL"
            )),
            _ => {
                Error::origin(format!("the SQLite origin's query failed ({message}): see its statements and its file"))
            }
        };
        if self.is_row_specific { error.about_one_key() } else { error }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_that_sqlite_quotes_in_an_error_stays_on_one_line() {
        let connection = Connection::open_in_memory().unwrap();
        let failed = connection.query_row("SELECT json_extract('{}', ?1)", ["a\nb"], |_| Ok(())).unwrap_err();
        let message = QueryError::from(failed).to_load_error(1).to_string();
        assert!(message.contains(r"a\nb"), "{message}");
    }
}
