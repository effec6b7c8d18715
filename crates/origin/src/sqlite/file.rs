//! [`SqliteFile`]: opens connections to one database, and notices when another file has taken the place of the open one.

use std::{
    borrow::Cow,
    ffi::OsStr,
    fs,
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use rusqlite::{Connection, OpenFlags, ffi};

/// What the names of a log and of its index have behind that of the database.
const WAL_SUFFIXES: [&str; 2] = ["-wal", "-shm"];

/// Why a file is not opened.
pub(super) const STALE_WAL_ERROR: &str = "another file took the database's place, and the old one's log still lies beside it: \
    delete the files that have -wal and -shm behind the database's name";

/// What SQLite is to open, and how.
#[derive(Clone)]
pub(super) struct SqliteFile {
    url: Arc<str>,
    flags: OpenFlags,
    lock_time_max: Duration,
    /// The database's file, as it was named. There is none for one in memory.
    file: Option<Arc<Path>>,
    last: Arc<Mutex<Option<LastUsedFiles>>>,
}

/// The file that was used last, and its logs.
struct LastUsedFiles {
    file: FileId,
    logs: [Option<WalFileId>; WAL_SUFFIXES.len()],
}

/// A connection, and the file that it was made to.
pub(super) struct FileConnection {
    pub(super) connection: Connection,
    file: Option<FileId>,
}

/// The number of a device and of a file on it.
type FileId = (u64, u64);

/// The same, and when the file was made: the number of one that was deleted may be given to the next.
type WalFileId = (FileId, Option<SystemTime>);

impl SqliteFile {
    /// Opens a first connection. Each waits for another's lock for `lock_time_max`.
    pub(super) fn open_first(
        url: &str,
        flags: OpenFlags,
        lock_time_max: Duration,
    ) -> rusqlite::Result<(Self, FileConnection)> {
        let flags = flags | OpenFlags::SQLITE_OPEN_NO_MUTEX | OpenFlags::SQLITE_OPEN_URI;
        let mut database = Self { url: url.into(), flags, lock_time_max, file: None, last: Arc::default() };
        // Only SQLite knows whether there is a file, and the file has to be looked at before it is opened: see `open`.
        let found = database.open()?;
        database.file =
            found.connection.path().filter(|path| !path.is_empty()).map(|found| unresolved_path(url, found));
        let first = database.open()?;
        Ok((database, first))
    }

    pub(super) fn open(&self) -> rusqlite::Result<FileConnection> {
        // A file that comes in between is taken for a later one, and the connection is made once too often; the other way round the old
        // file would be served for ever.
        let file = self.file_id();
        let connection = Connection::open_with_flags(&*self.url, self.flags)?;
        connection.busy_timeout(self.lock_time_max)?;
        // Nothing is read yet. SQLite would take the log for the new file's, and make one broken database of both.
        if self.has_stale_wal(&connection) {
            let error = ffi::Error::new(ffi::SQLITE_CANTOPEN);
            return Err(rusqlite::Error::SqliteFailure(error, Some(STALE_WAL_ERROR.to_owned())));
        }
        Ok(FileConnection { connection, file })
    }

    /// Whether the path leads to another file than when the connection was made, or to none. SQLite itself goes on with a file that was
    /// deleted.
    pub(super) fn is_replaced(&self, opened: &FileConnection) -> bool {
        opened.file.is_some() && opened.file != self.file_id()
    }

    /// Remembers the logs of the file that a connection has just used.
    pub(super) fn record_wal_files(&self, opened: &FileConnection) {
        // Only if the file is still there after that, they are its own.
        let logs = wal_file_ids(&opened.connection);
        if let Some(file) = opened.file
            && !self.is_replaced(opened)
        {
            *self.last.lock() = Some(LastUsedFiles { file, logs });
        }
    }

    /// Whether a new connection is to another file than the last one, but finds the logs of that.
    fn has_stale_wal(&self, connection: &Connection) -> bool {
        self.last.lock().as_ref().is_some_and(|last| {
            let is_other = self.file_id() != Some(last.file);
            is_other && wal_file_ids(connection).iter().zip(&last.logs).any(|(log, old)| log.is_some() && log == old)
        })
    }

    fn file_id(&self) -> Option<FileId> {
        file_id(self.file.as_deref()?)
    }
}

fn file_id(path: &Path) -> Option<FileId> {
    fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

/// The logs that a connection finds, or would.
fn wal_file_ids(connection: &Connection) -> [Option<WalFileId>; WAL_SUFFIXES.len()] {
    WAL_SUFFIXES.map(|log| {
        let metadata = fs::metadata(format!("{}{log}", connection.path()?)).ok()?;
        Some(((metadata.dev(), metadata.ino()), metadata.created().ok()))
    })
}

/// The path that a URL names. What SQLite has `found` there is behind the symbolic links, which may lead elsewhere later.
fn unresolved_path(url: &str, found: &str) -> Arc<Path> {
    let path: Cow<'_, [u8]> = match url.strip_prefix("file:") {
        None => url.as_bytes().into(),
        Some(uri) => {
            let path = uri.split(['?', '#']).next().unwrap_or_default();
            let path = path.strip_prefix("//").map_or(path, |rest| rest.find('/').map_or("", |at| &rest[at..]));
            percent_decode_str(path).into()
        }
    };
    let (path, found) = (Path::new(OsStr::from_bytes(&path)), Path::new(found));
    // Should SQLite read the URL in another way, it is right.
    Arc::from(if file_id(path) == file_id(found) { path } else { found })
}
