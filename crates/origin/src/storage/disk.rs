//! [`DiskStorage`]: storage backed by the real file system.

use std::{
    ffi::OsString,
    fs::{self, File, TryLockError},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use larder_net::private_files;
use rustix::{fs::FallocateFlags, io::Errno};

use super::{Fill, Storage, StorageFile};

/// Storage in a file on disk. Missing parent directories are created, and only this user may read the new files and
/// directories.
///
/// While the file is open, a sibling `.lock` file is locked. The data file can't hold the lock itself, because it is
/// created by a rename. The lock is released even if the process crashes. The [reserve](StorageFile::reserve_len) is a
/// sibling `.reserve` file.
///
/// # Examples
///
/// ```
/// use larder_origin::storage::{DiskStorage, Storage};
///
/// let folder = tempfile::tempdir()?;
/// let storage = DiskStorage::new(folder.path().join("data/file"));
/// let file = storage.open(&mut |new| {
///     new.write(0, b"hello")?;
///     new.sync()
/// })?;
/// assert_eq!(file.len()?, 5);
/// let second = DiskStorage::new(folder.path().join("data/file")).open(&mut |_| unreachable!());
/// assert_eq!(second.unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct DiskStorage {
    path: PathBuf,
}

impl DiskStorage {
    /// Creates storage for the file at `path`, without opening it.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    /// Returns the file's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    fn create(&self, directory: &Path, fill: Fill<'_>) -> io::Result<()> {
        let new = with_suffix(&self.path, ".new");
        let file = private_files::open(&new, File::options().read(true).write(true).create(true).truncate(true))?;
        let file: Arc<dyn StorageFile> =
            Arc::new(DiskFile { file, reserve: with_suffix(&self.path, ".reserve"), _lock: None });
        fill(&file)?;
        file.sync()?;
        fs::rename(&new, &self.path)?;
        private_files::sync_directory(directory)
    }
}

impl Storage for DiskStorage {
    fn name(&self) -> String {
        self.path.display().to_string()
    }

    fn open(&self, fill: Fill<'_>) -> io::Result<Arc<dyn StorageFile>> {
        let directory = private_files::parent_directory(&self.path);
        private_files::create_directory(directory)?;
        let lock =
            private_files::open(&lock_path(&self.path), File::options().write(true).create(true).truncate(false))?;
        let lock = FileLock::try_acquire(lock)?;
        let open = || private_files::open(&self.path, File::options().read(true).write(true));
        let file = match open() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.create(directory, fill)?;
                open()?
            }
            opened => opened?,
        };
        Ok(Arc::new(DiskFile { file, reserve: with_suffix(&self.path, ".reserve"), _lock: Some(lock) }))
    }
}

#[derive(Debug)]
struct DiskFile {
    file: File,
    /// The path of the reserve file, which may not exist.
    reserve: PathBuf,
    _lock: Option<FileLock>,
}

impl StorageFile for DiskFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(into, at)
    }

    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, at)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let old = self.len()?;
        if len > old
            && let Err(error) = preallocate(&self.file, old, len - old)
        {
            // Release any partial allocation.
            self.file.set_len(old)?;
            // The file grows by doubling. If that much can't be preallocated, extend it sparsely so that the remaining
            // disk space is still usable.
            if !matches!(error, Errno::NOSPC | Errno::DQUOT | Errno::OPNOTSUPP | Errno::NOSYS) {
                return Err(error.into());
            }
        }
        self.file.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        // `sync_data` also persists the length, since it is needed to read appended data.
        self.file.sync_data()
    }

    fn reserve_len(&self) -> io::Result<Option<u64>> {
        match fs::metadata(&self.reserve) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            found => Ok(Some(found?.len())),
        }
    }

    fn set_reserve_len(&self, len: u64) -> io::Result<()> {
        let old = self.reserve_len()?;
        let reserve = private_files::open(&self.reserve, File::options().write(true).create(true).truncate(false))?;
        if old.is_some_and(|old| len < old) {
            reserve.set_len(len)?;
            // Some file systems free the space only after the truncation is synced.
            return reserve.sync_all();
        }
        // Allocate from offset 0, because a copied data directory may contain sparse files.
        let grown = match preallocate(&reserve, 0, len) {
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => write_zeroes(&reserve, old.unwrap_or(0), len),
            result => result.map_err(io::Error::from),
        };
        if grown.is_err() {
            match old {
                Some(old) => reserve.set_len(old)?,
                None => fs::remove_file(&self.reserve)?,
            }
        }
        grown
    }

    fn disk_len(&self) -> io::Result<u64> {
        let disk = rustix::fs::fstatvfs(&self.file)?;
        Ok(disk.f_blocks.saturating_mul(disk.f_frsize))
    }
}

/// Preallocates space, so that a full disk is detected when a file grows instead of when it is written. Not all file
/// systems support this.
fn preallocate(file: &File, at: u64, len: u64) -> rustix::io::Result<()> {
    rustix::fs::fallocate(file, FallocateFlags::empty(), at, len)
}

fn write_zeroes(file: &File, from: u64, to: u64) -> io::Result<()> {
    static ZEROES: [u8; 1 << 16] = [0; 1 << 16];
    let mut at = from;
    while at < to {
        let len = usize::try_from(to - at).map_or(ZEROES.len(), |left| left.min(ZEROES.len()));
        file.write_all_at(&ZEROES[..len], at)?;
        at += len as u64;
    }
    Ok(())
}

/// A file opened read-only, with exclusive access.
#[derive(Debug)]
pub(crate) struct ReadOnlyFile {
    file: File,
    _lock: Option<FileLock>,
}

impl ReadOnlyFile {
    /// Opens and locks `path`. A missing lock file means that the file is not in use, and none is created.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let lock = match File::open(lock_path(path)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            opened => Some(FileLock::try_acquire(opened?)?),
        };
        Ok(Self { file: File::open(path)?, _lock: lock })
    }

    pub(crate) fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    pub(crate) fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(into, at)
    }
}

/// An exclusive lock on a file, released on drop.
#[derive(Debug)]
struct FileLock(File);

impl FileLock {
    fn try_acquire(file: File) -> io::Result<Self> {
        match file.try_lock() {
            Ok(()) => Ok(Self(file)),
            Err(TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }
}

impl Drop for FileLock {
    /// Closing the file is not enough: a child process that another thread is starting shares it until its `exec`.
    fn drop(&mut self) {
        if let Err(error) = self.0.unlock() {
            tracing::warn!(%error, "the journal's lock could not be released: it ends when its file is closed");
        }
    }
}

fn lock_path(path: &Path) -> PathBuf {
    with_suffix(path, ".lock")
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = OsString::from(path);
    name.push(suffix);
    name.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_is_released_although_a_child_process_shares_its_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let acquire = || FileLock::try_acquire(file.reopen().unwrap());
        let lock = acquire().unwrap();
        let _inherited = lock.0.try_clone().unwrap();
        assert_eq!(acquire().unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(lock);
        acquire().unwrap();
    }
}
