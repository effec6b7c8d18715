//! Opens SQLite connections, keeps the idle ones, and detects when the database file is replaced.

use std::{
    borrow::Cow,
    ffi::OsStr,
    fs,
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use percent_encoding::percent_decode_str;
use rusqlite::{Connection, OpenFlags, ffi};

use super::process::OPEN_FILES;

/// The file name suffixes of the write-ahead log and its index.
const WAL_SUFFIXES: [&str; 2] = ["-wal", "-shm"];

/// The error for a replaced database whose old write-ahead log still exists.
pub(super) const STALE_WAL_ERROR: &str = "the database file was replaced, but the old write-ahead log still exists: \
    if nothing has written to the new file, delete the database's -wal and -shm files, and otherwise restart the node";

/// The connections to one path. Any one that stays open keeps the WAL index of a replaced database in force, so the
/// readers and writers of all origins must close theirs together.
#[derive(Default)]
pub(super) struct PathUsers {
    /// The file that the connections have open. Each holds the read lock while it is in use.
    in_use: RwLock<Option<FileId>>,
    idle: Mutex<Vec<FileConnection>>,
    last: Mutex<Option<LastUsedFiles>>,
}

/// Keeps a replacement of the file from being opened. It must outlive the use of its connection.
pub(super) type InUse<'file> = RwLockReadGuard<'file, Option<FileId>>;

/// The location and open options of an SQLite database, and its idle connections. Clones share the connections.
#[derive(Clone)]
pub(super) struct SqliteFile {
    url: Arc<str>,
    flags: OpenFlags,
    lock_time_max: Duration,
    /// The path as configured, with symlinks unresolved. `None` for an in-memory database.
    file: Option<Arc<Path>>,
    users: Arc<PathUsers>,
}

/// Identifies the most recently used database file and its WAL files.
struct LastUsedFiles {
    file: FileId,
    logs: [Option<WalFileId>; WAL_SUFFIXES.len()],
}

/// A connection and the identity of the file it opened.
pub(super) struct FileConnection {
    pub(super) connection: Connection,
    /// The URL and the flags with which it was opened.
    options: (Arc<str>, OpenFlags),
    file: Option<FileId>,
    contents: Option<ContentsStamp>,
}

/// A file's length, and the seconds and nanoseconds of its last change.
type ContentsStamp = (u64, i64, i64);

/// A file's device and inode numbers.
type FileId = (u64, u64);

/// A [`FileId`] plus the creation time, because inode numbers are reused.
type WalFileId = (FileId, Option<SystemTime>);

impl SqliteFile {
    /// Opens the first connection. `lock_time_max` is the busy timeout for all connections.
    pub(super) fn open_first(url: &str, flags: OpenFlags, lock_time_max: Duration) -> rusqlite::Result<Self> {
        let flags = flags | OpenFlags::SQLITE_OPEN_NO_MUTEX | OpenFlags::SQLITE_OPEN_URI;
        let mut database = Self { url: url.into(), flags, lock_time_max, file: None, users: Arc::default() };
        // Open twice: only SQLite knows whether the URL refers to a file, and `open` needs the file's identity
        // beforehand.
        let found = database.open()?;
        database.file =
            found.connection.path().filter(|path| !path.is_empty()).map(|found| unresolved_path(url, found));
        drop(found);
        if let Some(file) = &database.file {
            database.users = OPEN_FILES.users.get(file.clone());
        }
        database.run_blocking(|_| ())?;
        Ok(database)
    }

    /// Takes an idle connection or opens a new one. Closes connections whose file has been replaced or has changed,
    /// because SQLite would keep its cached pages if a database with the same change counter was copied over the file.
    pub(super) fn take_or_open(&self) -> rusqlite::Result<(InUse<'_>, FileConnection)> {
        let in_use = self.outwait_replaced_file()?;
        let mut idle = self.users.idle.lock();
        let current = self.identify().unzip();
        idle.retain(|opened| (opened.file, opened.contents) == current);
        let own = idle.iter().rposition(|opened| opened.options.0 == self.url && opened.options.1 == self.flags);
        let own = own.map(|place| idle.remove(place));
        drop(idle);
        Ok((in_use, own.map_or_else(|| self.open(), Ok)?))
    }

    /// Waits until no connection to a replaced file is in use. Its commit would go to the new file's WAL.
    fn outwait_replaced_file(&self) -> rusqlite::Result<InUse<'_>> {
        let in_use = self.users.in_use.read();
        if *in_use == self.file_id() {
            return Ok(in_use);
        }
        drop(in_use);
        let busy = || rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_BUSY), None);
        let mut in_use = self.users.in_use.try_write_for(self.lock_time_max).ok_or_else(busy)?;
        *in_use = self.file_id();
        Ok(RwLockWriteGuard::downgrade(in_use))
    }

    /// Keeps a connection that has just been used for the next request.
    pub(super) fn put_back(&self, opened: FileConnection) {
        self.record_wal_files(&opened);
        self.users.idle.lock().push(opened);
    }

    /// Runs `work` on this thread.
    pub(super) fn run_blocking<T>(&self, work: impl FnOnce(&mut Connection) -> T) -> rusqlite::Result<T> {
        let (_in_use, mut opened) = self.take_or_open()?;
        let result = work(&mut opened.connection);
        self.put_back(opened);
        Ok(result)
    }

    fn open(&self) -> rusqlite::Result<FileConnection> {
        // Identify the file before opening it. If it is replaced in between, we merely reconnect once more. In the
        // opposite order, we would serve the old file forever.
        let (file, contents) = self.identify().unzip();
        let connection = Connection::open_with_flags(&*self.url, self.flags)?;
        connection.busy_timeout(self.lock_time_max)?;
        // Check before the first read. Otherwise SQLite would apply the old WAL to the new file and corrupt it.
        if self.has_stale_wal(&connection) {
            let error = ffi::Error::new(ffi::SQLITE_CANTOPEN);
            return Err(rusqlite::Error::SqliteFailure(error, Some(STALE_WAL_ERROR.to_owned())));
        }
        Ok(FileConnection { connection, options: (self.url.clone(), self.flags), file, contents })
    }

    /// Returns true if the connection's file has been replaced or deleted. SQLite itself would keep using the old file.
    fn is_replaced(&self, opened: &FileConnection) -> bool {
        opened.file.is_some() && opened.file != self.file_id()
    }

    /// Records which WAL files belong to the file that a connection has just used.
    fn record_wal_files(&self, opened: &FileConnection) {
        // Identify the WAL files first. They belong to this database only if it is still in place afterwards.
        let logs = wal_file_ids(&opened.connection);
        if let Some(file) = opened.file
            && !self.is_replaced(opened)
        {
            *self.users.last.lock() = Some(LastUsedFiles { file, logs });
        }
    }

    /// Returns true if the database was replaced, and the previous file's WAL has contents or has left its index behind.
    /// An empty WAL does no harm, because SQLite rebuilds the index once the old connections are closed.
    fn has_stale_wal(&self, connection: &Connection) -> bool {
        let last = self.users.last.lock();
        let Some(last) = last.as_ref().filter(|last| self.file_id() != Some(last.file)) else { return false };
        let now = wal_file_ids(connection);
        let [has_old_log, has_old_index] = [0, 1].map(|at| now[at].is_some() && now[at] == last.logs[at]);
        let is_empty =
            || fs::metadata(format!("{}-wal", connection.path().unwrap_or_default())).is_ok_and(|log| log.len() == 0);
        if has_old_log { !is_empty() } else { has_old_index }
    }

    fn identify(&self) -> Option<(FileId, ContentsStamp)> {
        let file = fs::metadata(self.file.as_deref()?).ok()?;
        Some(((file.dev(), file.ino()), (file.len(), file.ctime(), file.ctime_nsec())))
    }

    fn file_id(&self) -> Option<FileId> {
        file_id(self.file.as_deref()?)
    }
}

fn file_id(path: &Path) -> Option<FileId> {
    fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

/// Identifies the WAL files next to the connection's database, if they exist.
fn wal_file_ids(connection: &Connection) -> [Option<WalFileId>; WAL_SUFFIXES.len()] {
    WAL_SUFFIXES.map(|log| {
        let metadata = fs::metadata(format!("{}{log}", connection.path()?)).ok()?;
        Some(((metadata.dev(), metadata.ino()), metadata.created().ok()))
    })
}

/// Returns the path in `url`. SQLite's own path, `found`, has symlinks resolved, so it would miss a later symlink
/// change.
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
    // If SQLite interprets the URL differently, use its path.
    Arc::from(if file_id(path) == file_id(found) { path } else { found })
}
