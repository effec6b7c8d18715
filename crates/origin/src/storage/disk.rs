//! [`DiskStorage`]: a file of the file system.

use std::{
    ffi::OsString,
    fs::{self, File, OpenOptions, TryLockError},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use rustix::{fs::FallocateFlags, io::Errno};

use super::{Fill, Storage, StorageFile};

/// A file at a path. Its folder is made if it isn't there.
///
/// A second file beside it, of the same name with `.lock` appended, is locked while it is open: the file itself is exchanged
/// when it is created, and a lock would stay with the one that went. The lock ends with the process, however that ends. The
/// [reserve](StorageFile::reserve_len) is a third one, with `.reserve` appended.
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
    /// The file at `path`.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    /// Its path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    fn create(&self, directory: &Path, fill: Fill<'_>) -> io::Result<()> {
        let new = with_suffix(&self.path, ".new");
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(&new)?;
        let file: Arc<dyn StorageFile> =
            Arc::new(DiskFile { file, reserve: with_suffix(&self.path, ".reserve"), _lock: None });
        fill(&file)?;
        file.sync()?;
        fs::rename(&new, &self.path)?;
        sync_directory(directory)
    }
}

impl Storage for DiskStorage {
    fn name(&self) -> String {
        self.path.display().to_string()
    }

    fn open(&self, fill: Fill<'_>) -> io::Result<Arc<dyn StorageFile>> {
        let directory = parent_directory(&self.path);
        create_directory(&directory)?;
        let lock = OpenOptions::new().write(true).create(true).truncate(false).open(lock_path(&self.path))?;
        try_lock(&lock)?;
        let open = || OpenOptions::new().read(true).write(true).open(&self.path);
        let file = match open() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.create(&directory, fill)?;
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
    /// Where its reserve is, if it has one.
    reserve: PathBuf,
    _lock: Option<File>,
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
            // A part may have been allotted, and is given back.
            self.file.set_len(old)?;
            // The file doubles when it grows. It is not full before the disk is: without room for all of that it takes what it is written to.
            if !matches!(error, Errno::NOSPC | Errno::DQUOT | Errno::OPNOTSUPP | Errno::NOSYS) {
                return Err(error.into());
            }
        }
        self.file.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        // The length counts as data: without it what was appended could not be read.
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
        let reserve = OpenOptions::new().write(true).create(true).truncate(false).open(&self.reserve)?;
        if old.is_some_and(|old| len < old) {
            reserve.set_len(len)?;
            // Some file systems free what was cut off only when the cut is on the disk.
            return reserve.sync_all();
        }
        // From the beginning, as a copy of a data folder may have holes there.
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

/// Has the file system set room aside, so that it is full when a file grows and not when it is written to. Not every one can.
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

/// A file that is looked at and never written to, while nobody else has it open.
#[derive(Debug)]
pub(crate) struct ReadOnlyFile {
    file: File,
    _lock: Option<File>,
}

impl ReadOnlyFile {
    /// Opens `path`. A folder without a lock file belongs to nobody, and none is made.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let lock = match File::open(lock_path(path)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            opened => Some(opened?),
        };
        lock.as_ref().map_or(Ok(()), try_lock)?;
        Ok(Self { file: File::open(path)?, _lock: lock })
    }

    pub(crate) fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    pub(crate) fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(into, at)
    }
}

fn try_lock(lock: &File) -> io::Result<()> {
    lock.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => io::Error::from(io::ErrorKind::WouldBlock),
        TryLockError::Error(error) => error,
    })
}

fn lock_path(path: &Path) -> PathBuf {
    with_suffix(path, ".lock")
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = OsString::from(path);
    name.push(suffix);
    name.into()
}

fn parent_directory(path: &Path) -> PathBuf {
    match path.parent() {
        Some(directory) if !directory.as_os_str().is_empty() => directory.to_owned(),
        _ => PathBuf::from("."),
    }
}

/// Makes `directory` and those above it, and has each new one's name outlast the machine.
fn create_directory(directory: &Path) -> io::Result<()> {
    if directory.is_dir() {
        return Ok(());
    }
    let parent = parent_directory(directory);
    create_directory(&parent)?;
    match fs::create_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        result => result?,
    }
    sync_directory(&parent)
}

fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}
