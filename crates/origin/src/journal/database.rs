//! The layout of the journal file: a header page followed by a redb database.
//!
//! The header holds a magic number, the format version and two *seals*, which are checksummed commit numbers.
//!
//! Each commit syncs once (redb's default one-phase commit). If the last commit fails its checksums on open, redb rolls
//! back to the previous one. That is correct for a commit torn by a crash, but not for an acknowledged commit that was
//! corrupted later. To tell the cases apart, we write each commit's number to one of the seals, alternately, before
//! acknowledging it. A database that is behind a seal has lost acknowledged writes and is rejected. The next commit's
//! sync makes the seal durable, so seals need no extra sync.
//!
//! redb verifies all page checksums on open, even after a clean shutdown.
//!
//! redb is copy-on-write, so even removing records needs disk space. On a full disk, a write shrinks a preallocated
//! *reserve* file and tries again, if [allowed](FileFaults::allow_reserve). redb does not notice the retry.

use std::{
    fmt, io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
};

use parking_lot::Mutex;
use redb::{BackendError, Builder, CompactionMode, ReadableDatabase, StorageBackend};

use super::{JournalError, reserve, tables};
use crate::storage::StorageFile;

/// The format of a new file.
const FORMAT: u32 = 1;

/// The format of a file that may hold records with many tags.
pub(super) const FORMAT_MANY_TAGS: u32 = 2;

/// The size of the header. Equal to redb's page size, so that its pages stay aligned.
const HEADER_LEN: u64 = 4096;

const MAGIC: [u8; 8] = *b"LARDER\nJ";

/// Where the header stores the last two commit numbers. Each has its own sector, so a torn write can damage only one.
const SEAL_OFFSETS: [u64; 2] = [1024, 2048];

/// The size of redb's page cache. Records are rarely read, because unflushed values are also in the in-memory store.
const CACHE_BYTES: usize = 16 << 20;

/// The open redb database of a journal.
pub(super) struct JournalDatabase {
    redb: redb::Database,
    backend: RedbBackend,
    format: AtomicU32,
}

/// Tracks I/O failures on the file, since redb's errors don't always reveal the cause.
#[derive(Default, Debug)]
pub(super) struct FileFaults {
    /// Set when a write fails because the disk is full.
    is_disk_full: AtomicBool,
    /// The first failure other than a full disk.
    fatal_error: Mutex<Option<Arc<str>>>,
    /// Set when the file is reopened. This instance must not write afterwards.
    is_retired: AtomicBool,
    /// Whether a write that finds the disk full may shrink the reserve file to get space.
    may_use_reserve: AtomicBool,
}

impl FileFaults {
    /// Returns the first unrecoverable error, if any.
    pub(super) fn fatal_error(&self) -> Option<Arc<str>> {
        self.fatal_error.lock().clone()
    }

    pub(super) fn is_disk_full(&self) -> bool {
        self.is_disk_full.load(Ordering::Acquire)
    }

    /// Blocks all further writes, including those that redb makes on close.
    pub(super) fn block_writes(&self, cause: &Arc<str>) {
        self.fatal_error.lock().get_or_insert_with(|| Arc::clone(cause));
    }

    /// Sets whether a write may shrink the reserve file when the disk is full. Appends must not, or they would use up
    /// the space needed to remove records.
    pub(super) fn allow_reserve(&self, may_use: bool) {
        self.may_use_reserve.store(may_use, Ordering::Release);
    }

    pub(super) fn retire(&self) {
        self.is_retired.store(true, Ordering::Release);
    }

    fn record_failure(&self, operation: &str, error: &io::Error) {
        self.fatal_error.lock().get_or_insert_with(|| format!("{operation}: {error}").into());
    }
}

/// Exposes the file after the header as redb's storage backend.
#[derive(Clone)]
struct RedbBackend {
    file: Arc<dyn StorageFile>,
    faults: Arc<FileFaults>,
}

impl fmt::Debug for RedbBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.file.fmt(f)
    }
}

impl RedbBackend {
    fn check_writable(&self) -> io::Result<()> {
        if self.faults.is_retired.load(Ordering::Acquire) {
            return Err(io::Error::other("the file was reopened"));
        }
        match self.faults.fatal_error() {
            Some(cause) => Err(io::Error::other(&*cause)),
            None => Ok(()),
        }
    }

    fn sync(&self) -> io::Result<()> {
        self.check_writable()?;
        // A failed sync is fatal, even on a full disk: the kernel drops the unwritten pages, so the file's contents are
        // unknown.
        self.file.sync().inspect_err(|error| self.faults.record_failure("syncing", error))
    }

    /// Records a failed write. A full disk is not fatal: redb never overwrites committed pages, so synced data is
    /// intact.
    fn track_write_result(&self, operation: &str, result: io::Result<()>) -> io::Result<()> {
        result.inspect_err(|error| {
            if is_full(error) {
                self.faults.is_disk_full.store(true, Ordering::Release);
            } else {
                self.faults.record_failure(operation, error);
            }
        })
    }

    /// Runs a write of `len` bytes. On a full disk, frees reserve space and retries, if
    /// [allowed](FileFaults::allow_reserve).
    fn write_with_reserve(&self, len: usize, change: impl Fn(&dyn StorageFile) -> io::Result<()>) -> io::Result<()> {
        let mut result = change(&*self.file);
        while result.as_ref().is_err_and(is_full) && self.use_reserve(len) {
            result = change(&*self.file);
        }
        result
    }

    /// Frees reserve space for a write of `len` bytes. Returns false if the reserve is empty or may not be used.
    fn use_reserve(&self, len: usize) -> bool {
        if !self.faults.may_use_reserve.load(Ordering::Acquire) {
            return false;
        }
        reserve::free(&*self.file, len as u64).unwrap_or_else(|error| {
            tracing::warn!(%error, "the journal's reserve can't be used");
            false
        })
    }
}

pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

impl StorageBackend for RedbBackend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.file.len()?.saturating_sub(HEADER_LEN))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let read = self.file.read(HEADER_LEN + offset, out);
        Ok(read.inspect_err(|error| self.faults.record_failure("reading", error))?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.check_writable()?;
        // On a copy-on-write file system, even resizing needs free space.
        let resized = self.write_with_reserve(0, |file| file.set_len(HEADER_LEN + len));
        Ok(self.track_write_result("changing its length", resized)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.sync()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.check_writable()?;
        let written = self.write_with_reserve(data.len(), |file| file.write(HEADER_LEN + offset, data));
        Ok(self.track_write_result("writing", written)?)
    }
}

impl JournalDatabase {
    /// Initializes a new file with the header and empty tables.
    pub(super) fn create(file: &Arc<dyn StorageFile>) -> io::Result<()> {
        file.set_len(HEADER_LEN)?;
        file.write(0, &encode_header(FORMAT))?;
        for offset in SEAL_OFFSETS {
            file.write(offset, &encode_seal(0))?;
        }
        let faults = Arc::new(FileFaults::default());
        let redb =
            builder().create_with_backend(RedbBackend { file: Arc::clone(file), faults }).map_err(io::Error::other)?;
        let txn = redb.begin_write().map_err(io::Error::other)?;
        tables::create(&txn).map_err(io::Error::other)?;
        txn.commit().map_err(io::Error::other)?;
        redb.close().map_err(io::Error::other)?;
        file.sync()
    }

    /// Opens an initialized file and returns the database with its last commit number. Uses the reserve if the disk is
    /// full.
    pub(super) fn open(file: Arc<dyn StorageFile>, name: &Arc<str>) -> Result<(Self, u64), JournalError> {
        let damaged = |what: String| JournalError::Damaged { file: Arc::clone(name), what: what.into() };
        let (format, sealed) = read_header(&*file, name)?;
        let faults = Arc::new(FileFaults::default());
        faults.allow_reserve(true);
        let backend = RedbBackend { file, faults: Arc::clone(&faults) };
        // redb should return errors for a damaged file, but its debug assertions can panic.
        let opened = catch_unwind(AssertUnwindSafe(|| {
            let redb = builder().create_with_backend(backend.clone())?;
            let number = tables::last_commit(&redb.begin_read()?)?;
            Ok((redb, number))
        }));
        let (redb, number) = match opened {
            Ok(Ok(opened)) => {
                faults.allow_reserve(false);
                opened
            }
            Ok(Err(error)) => return Err(open_error(&error, &faults, name)),
            Err(_) => return Err(damaged("its pages are inconsistent".to_owned())),
        };
        match number {
            Some(number) if number >= sealed => Ok((Self { redb, backend, format: format.into() }, number)),
            Some(number) => Err(damaged(format!("it ends with commit {number}, and commit {sealed} was acknowledged"))),
            None => Err(damaged("the number of its last commit is missing".to_owned())),
        }
    }

    pub(super) fn redb(&self) -> &redb::Database {
        &self.redb
    }

    /// Moves the live data to the start of the file and truncates the rest.
    pub(super) fn compact(&mut self) -> Result<(), redb::Error> {
        self.faults().allow_reserve(true);
        let compacted = catch_unwind(AssertUnwindSafe(|| self.redb.compact(CompactionMode::Balanced)));
        self.faults().allow_reserve(false);
        match compacted {
            Ok(compacted) => Ok(compacted.map(drop)?),
            Err(_) => Err(redb::Error::Corrupted("its pages are inconsistent".to_owned())),
        }
    }

    pub(super) fn faults(&self) -> &Arc<FileFaults> {
        &self.backend.faults
    }

    pub(super) fn file(&self) -> &Arc<dyn StorageFile> {
        &self.backend.file
    }

    /// Changes the header's format, durably. That rewrites 16 bytes of one sector.
    pub(super) fn set_format(&self, format: u32) -> io::Result<()> {
        if self.format.load(Ordering::Relaxed) != format {
            self.backend.check_writable()?;
            self.backend.track_write_result("writing", self.file().write(0, &encode_header(format)))?;
            self.backend.sync()?;
            self.format.store(format, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Records in the header that commit `number` is about to be acknowledged.
    ///
    /// On a full copy-on-write file system this fails once the reserve is exhausted. That failure does not harm the
    /// journal.
    pub(super) fn seal(&self, number: u64) -> io::Result<()> {
        let [even, odd] = SEAL_OFFSETS;
        let offset = if number.is_multiple_of(2) { even } else { odd };
        self.faults().allow_reserve(true);
        let bytes = encode_seal(number);
        let sealed = self.backend.write_with_reserve(bytes.len(), |file| file.write(offset, &bytes));
        self.faults().allow_reserve(false);
        sealed.inspect_err(|error| {
            if !is_full(error) {
                self.faults().record_failure("writing", error);
            }
        })
    }
}

fn builder() -> Builder {
    let mut builder = Builder::new();
    builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true);
    builder
}

fn encode_header(format: u32) -> Vec<u8> {
    let mut header = [MAGIC.as_slice(), &format.to_be_bytes()].concat();
    header.extend_from_slice(&crc32fast::hash(&header).to_be_bytes());
    header
}

fn encode_seal(number: u64) -> [u8; 12] {
    let mut bytes = [0; 12];
    bytes[..8].copy_from_slice(&number.to_be_bytes());
    let checksum = crc32fast::hash(&bytes[..8]);
    bytes[8..].copy_from_slice(&checksum.to_be_bytes());
    bytes
}

/// Validates the header and returns its format, and the highest commit number that it records as acknowledged.
fn read_header(file: &dyn StorageFile, name: &Arc<str>) -> Result<(u32, u64), JournalError> {
    let damaged = |what: &str| JournalError::Damaged { file: Arc::clone(name), what: what.into() };
    let unreadable = |error: io::Error| JournalError::Open { file: Arc::clone(name), cause: error.to_string().into() };
    if file.len().map_err(unreadable)? <= HEADER_LEN {
        return Err(damaged("it is truncated"));
    }
    let mut header = [0; 16];
    file.read(0, &mut header).map_err(unreadable)?;
    let [magic @ .., a, b, c, d] = header;
    if magic[..8] != MAGIC {
        return Err(damaged("it has no journal header"));
    }
    if crc32fast::hash(&magic) != u32::from_be_bytes([a, b, c, d]) {
        return Err(damaged("its header checksum is wrong"));
    }
    let [.., a, b, c, d] = magic;
    let found = u32::from_be_bytes([a, b, c, d]);
    if !matches!(found, FORMAT | FORMAT_MANY_TAGS) {
        return Err(JournalError::Format { file: Arc::clone(name), found, known: FORMAT_MANY_TAGS });
    }
    let mut sealed = None;
    for offset in SEAL_OFFSETS {
        let mut bytes = [0; 12];
        file.read(offset, &mut bytes).map_err(unreadable)?;
        let [number @ .., _, _, _, _] = bytes;
        let number = u64::from_be_bytes(number);
        if encode_seal(number) == bytes {
            sealed = sealed.max(Some(number));
        }
    }
    Ok((found, sealed.ok_or_else(|| damaged("both commit numbers in its header are corrupt"))?))
}

/// Converts redb's failure to open the database into a journal error.
fn open_error(error: &redb::Error, faults: &FileFaults, name: &Arc<str>) -> JournalError {
    let file = Arc::clone(name);
    let is_truncated =
        |error: &io::Error| matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData);
    match error {
        _ if faults.is_disk_full() => JournalError::NoRoom { file },
        redb::Error::Io(error) if !is_truncated(error) => JournalError::Open { file, cause: error.to_string().into() },
        error => JournalError::Damaged { file, what: error.to_string().into() },
    }
}
