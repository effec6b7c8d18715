//! [`SqliteReadPool`]: read-only connections to one database, each on a thread of its own while it works.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use larder_core::Error;
use parking_lot::Mutex;
use rusqlite::{Connection, ErrorCode, OpenFlags, limits::Limit};

use super::file::{FileConnection, SqliteFile};
use crate::{blocking::BlockingPool, too_large};

/// Connections at once. Reads scale with cores, and each connection costs up to 2 MiB of page cache.
const CONNECTIONS_MAX: usize = 8;

/// How long a read or a write waits for a writer's lock. For a read it is not cut short when the load is given up: whoever takes the thread next would
/// wait for the same lock.
pub(super) const LOCK_TIME_MAX: Duration = Duration::from_secs(5);

/// After how many instructions of SQLite's virtual machine a query looks whether it is still wanted: well under a
/// millisecond of work.
pub(super) const INSTRUCTIONS_PER_CANCEL_CHECK: i32 = 10_000;

/// The longest string or blob that a statement may handle, in bytes, where the group's limit on values is lower. It bounds the memory
/// of a query that meets a huge value; the values that a statement only handles in passing, and the keys of a batch, must
/// have room in it.
const LENGTH_LIMIT_MIN: usize = 16 * 1024 * 1024;

/// A bounded number of connections, opened when they are first needed.
pub(super) struct SqliteReadPool {
    database: SqliteFile,
    idle: Arc<Mutex<Vec<FileConnection>>>,
    threads: BlockingPool,
}

impl SqliteReadPool {
    /// Opens a first connection.
    pub(super) fn open(database: &str) -> rusqlite::Result<Self> {
        let (database, first) = SqliteFile::open_first(database, OpenFlags::SQLITE_OPEN_READ_ONLY, LOCK_TIME_MAX)?;
        // Opening reads nothing yet; this reads the file's header.
        first.connection.pragma_query_value(None, "schema_version", |_| Ok(()))?;
        Ok(Self { database, idle: Arc::new(Mutex::new(vec![first])), threads: BlockingPool::new(CONNECTIONS_MAX) })
    }

    /// Runs `work` on this thread.
    pub(super) fn run_blocking<T>(&self, work: impl FnOnce(&mut Connection) -> T) -> rusqlite::Result<T> {
        let mut opened = take_or_open(&self.database, &self.idle)?;
        let result = work(&mut opened.connection);
        self.database.record_wal_files(&opened);
        self.idle.lock().push(opened);
        Ok(result)
    }

    /// Runs `work` on another thread. When the future is dropped its queries are interrupted.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        value_len_max: usize,
        work: impl FnOnce(&Connection) -> Result<T, QueryError> + Send + 'static,
    ) -> Result<T, Error> {
        let cancelled = Arc::new(AtomicBool::new(false));
        let _guard = InterruptGuard(Arc::clone(&cancelled));
        let idle = Arc::clone(&self.idle);
        let database = self.database.clone();
        let done = self.threads.run(move || {
            let mut opened = take_or_open(&database, &idle)?;
            let connection = &mut opened.connection;
            let length_max = value_len_max.max(LENGTH_LIMIT_MIN);
            connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, i32::try_from(length_max).unwrap_or(i32::MAX))?;
            // Not `sqlite3_interrupt`: that stops nothing which has not begun yet, and might stop the next load.
            connection.progress_handler(INSTRUCTIONS_PER_CANCEL_CHECK, Some(move || cancelled.load(Relaxed)))?;
            let result = work(connection);
            // One that failed is opened anew, whatever was wrong with it.
            if result.is_ok() {
                database.record_wal_files(&opened);
                idle.lock().push(opened);
            }
            result
        });
        done.await?.map_err(|failed: QueryError| failed.to_load_error(value_len_max))
    }
}

/// An idle connection to the file that is there, or a new one. Those to a file that was replaced end here.
fn take_or_open(database: &SqliteFile, idle: &Mutex<Vec<FileConnection>>) -> rusqlite::Result<FileConnection> {
    loop {
        let popped = idle.lock().pop();
        let Some(opened) = popped else { return database.open() };
        if !database.is_replaced(&opened) {
            return Ok(opened);
        }
    }
}

/// Tells the queries of what is dropped.
pub(super) struct InterruptGuard(pub(super) Arc<AtomicBool>);

impl Drop for InterruptGuard {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

/// What SQLite says, without the statement, which is none of a client's business.
pub(super) fn error_message(error: &rusqlite::Error) -> String {
    match error {
        rusqlite::Error::SqliteFailure(_, Some(message)) | rusqlite::Error::SqlInputError { msg: message, .. } => {
            message.clone()
        }
        error => error.to_string(),
    }
}

/// Why a query has no answer.
pub(super) struct QueryError {
    pub(super) error: rusqlite::Error,
    /// Whether it is for what one row has, and the statement works for others.
    is_row_specific: bool,
}

impl From<rusqlite::Error> for QueryError {
    fn from(error: rusqlite::Error) -> Self {
        Self { error, is_row_specific: false }
    }
}

impl QueryError {
    /// The failure of a statement that was already running.
    pub(super) fn while_running(connection: &Connection, sql: &str, error: rusqlite::Error) -> Self {
        // What functions say of their values, such as "malformed JSON". SQLite says the same of a table that has gone meanwhile; but then the
        // statement can't be prepared any more.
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
