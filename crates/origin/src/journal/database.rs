//! [`JournalDatabase`]: the redb database in the journal's file, and what stands before it there.
//!
//! The file begins with a page of ours: what it is, its format, and two *seals*. A commit is done with one sync (redb's
//! default, one phase with checksums): after a crash redb takes the commit before if the last one did not reach the disk whole.
//! That is right for a commit that nobody was told of, and wrong for one that rotted since. The seals tell the two apart: after
//! each commit its number is written to one of them in turn, before anybody is told. An opened database of a lower number than a seal's
//! has lost what was acknowledged, and is refused. The next commit's sync takes the seal along, so that it costs no sync of its own.
//!
//! redb verifies all its pages' checksums when the file is opened, whether or not it was closed well.
//!
//! redb overwrites no page that a commit refers to, so that it needs room for removing records too. Where it is
//! [allowed](FileFaults::allow_reserve) and the disk is full, it gets that from the file's reserve, and does not notice.

use std::{
    fmt, io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use parking_lot::Mutex;
use redb::{Builder, ReadableDatabase, StorageBackend};

use super::{JournalError, reserve, tables};
use crate::storage::StorageFile;

/// The format of the file that this version writes and reads. It changes whenever an older version would misread the file.
pub(super) const FORMAT: u32 = 1;

/// Our page: as large as redb's, so that those stay aligned.
const HEADER_LEN: u64 = 4096;

const MAGIC: [u8; 8] = *b"LARDER\nJ";

/// Where the seals are: in sectors of their own, so that a torn write of one leaves the other.
const SEAL_OFFSETS: [u64; 2] = [1024, 2048];

/// What redb keeps of the file in memory. Records are read seldom, as what is unflushed is in the cache as well.
const CACHE_BYTES: usize = 16 << 20;

/// An open database.
pub(super) struct JournalDatabase {
    redb: redb::Database,
    backend: RedbBackend,
}

/// What went wrong at the file, which redb's errors don't always tell.
#[derive(Default, Debug)]
pub(super) struct FileFaults {
    /// A write found no room, and nothing else has failed since the database was opened.
    is_disk_full: AtomicBool,
    /// What failed beyond that, first.
    fatal_error: Mutex<Option<Arc<str>>>,
    /// Another instance has taken over.
    is_retired: AtomicBool,
    /// What finds the disk full may take room from the reserve.
    may_use_reserve: AtomicBool,
}

impl FileFaults {
    /// What can't be made good.
    pub(super) fn fatal_error(&self) -> Option<Arc<str>> {
        self.fatal_error.lock().clone()
    }

    pub(super) fn is_disk_full(&self) -> bool {
        self.is_disk_full.load(Ordering::Acquire)
    }

    /// Nothing is written to the file any more, not even while it is closed.
    pub(super) fn block_writes(&self, cause: &Arc<str>) {
        self.fatal_error.lock().get_or_insert_with(|| Arc::clone(cause));
    }

    /// Whether what follows may take room from the reserve: not what adds records, or there would soon be none for taking them off.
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

/// The part of the file that is redb's.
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
            return Err(io::Error::other("the file was opened anew"));
        }
        match self.faults.fatal_error() {
            Some(cause) => Err(io::Error::other(&*cause)),
            None => Ok(()),
        }
    }

    /// A full disk fails a write and no more: what was synced stands, as redb changes no page in place that a commit needs.
    fn track_write_result(&self, operation: &str, result: io::Result<()>) -> io::Result<()> {
        result.inspect_err(|error| {
            if is_full(error) {
                self.faults.is_disk_full.store(true, Ordering::Release);
            } else {
                self.faults.record_failure(operation, error);
            }
        })
    }

    /// Changes the file by `len` bytes, on a full disk with room from the reserve where that is [allowed](FileFaults::allow_reserve).
    fn write_with_reserve(&self, len: usize, change: impl Fn(&dyn StorageFile) -> io::Result<()>) -> io::Result<()> {
        let mut result = change(&*self.file);
        while result.as_ref().is_err_and(is_full) && self.use_reserve(len) {
            result = change(&*self.file);
        }
        result
    }

    /// Frees some of the reserve for a write of `len` bytes; false if there is nothing left of it, or it is not for this write.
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
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.len()?.saturating_sub(HEADER_LEN))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(HEADER_LEN + offset, out).inspect_err(|error| self.faults.record_failure("reading", error))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.check_writable()?;
        // Where the file system copies on write even this needs some room.
        self.track_write_result(
            "changing its length",
            self.write_with_reserve(0, |file| file.set_len(HEADER_LEN + len)),
        )
    }

    fn sync_data(&self) -> io::Result<()> {
        self.check_writable()?;
        // After this nobody knows what is on the disk; the system forgets what it could not write. Even if it was for want of room.
        self.file.sync().inspect_err(|error| self.faults.record_failure("syncing", error))
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.check_writable()?;
        self.track_write_result(
            "writing",
            self.write_with_reserve(data.len(), |file| file.write(HEADER_LEN + offset, data)),
        )
    }
}

impl JournalDatabase {
    /// Fills a new file.
    pub(super) fn create(file: &Arc<dyn StorageFile>) -> io::Result<()> {
        let mut header = [MAGIC.as_slice(), &FORMAT.to_be_bytes()].concat();
        header.extend_from_slice(&crc32fast::hash(&header).to_be_bytes());
        file.set_len(HEADER_LEN)?;
        file.write(0, &header)?;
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

    /// Opens what `create` made, and gives back the number of the last commit. On a full disk it takes the room that it needs from the
    /// reserve.
    pub(super) fn open(file: Arc<dyn StorageFile>, name: &Arc<str>) -> Result<(Self, u64), JournalError> {
        let damaged = |what: String| JournalError::Damaged { file: Arc::clone(name), what: what.into() };
        let sealed = read_header(&*file, name)?;
        let faults = Arc::new(FileFaults::default());
        faults.allow_reserve(true);
        let backend = RedbBackend { file, faults: Arc::clone(&faults) };
        // redb promises errors for a damaged file, but asserts much in debug builds.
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
            Err(_) => return Err(damaged("its pages contradict each other".to_owned())),
        };
        match number {
            Some(number) if number >= sealed => Ok((Self { redb, backend }, number)),
            Some(number) => Err(damaged(format!("it ends with commit {number}, and commit {sealed} was acknowledged"))),
            None => Err(damaged("the number of its last commit is gone".to_owned())),
        }
    }

    pub(super) fn redb(&self) -> &redb::Database {
        &self.redb
    }

    /// Moves what is in the file to its beginning, and cuts off the rest.
    pub(super) fn compact(&mut self) -> Result<(), redb::Error> {
        self.faults().allow_reserve(true);
        let compacted = catch_unwind(AssertUnwindSafe(|| self.redb.compact()));
        self.faults().allow_reserve(false);
        match compacted {
            Ok(compacted) => Ok(compacted.map(drop)?),
            Err(_) => Err(redb::Error::Corrupted("its pages contradict each other".to_owned())),
        }
    }

    pub(super) fn faults(&self) -> &Arc<FileFaults> {
        &self.backend.faults
    }

    pub(super) fn file(&self) -> &Arc<dyn StorageFile> {
        &self.backend.file
    }

    /// Takes down that the commit of this number is about to be acknowledged. Where the file system copies on write that needs room, and finds
    /// none on a full disk once the reserve is used up: then the journal is as well as before.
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

fn encode_seal(number: u64) -> [u8; 12] {
    let mut bytes = [0; 12];
    bytes[..8].copy_from_slice(&number.to_be_bytes());
    let checksum = crc32fast::hash(&bytes[..8]);
    bytes[8..].copy_from_slice(&checksum.to_be_bytes());
    bytes
}

/// Reads our page, and gives back the greatest number that was sealed.
fn read_header(file: &dyn StorageFile, name: &Arc<str>) -> Result<u64, JournalError> {
    let damaged = |what: &str| JournalError::Damaged { file: Arc::clone(name), what: what.into() };
    let unreadable = |error: io::Error| JournalError::Open { file: Arc::clone(name), cause: error.to_string().into() };
    if file.len().map_err(unreadable)? <= HEADER_LEN {
        return Err(damaged("it is cut short"));
    }
    let mut header = [0; 16];
    file.read(0, &mut header).map_err(unreadable)?;
    let [magic @ .., a, b, c, d] = header;
    if magic[..8] != MAGIC {
        return Err(damaged("it does not begin as a journal does"));
    }
    if crc32fast::hash(&magic) != u32::from_be_bytes([a, b, c, d]) {
        return Err(damaged("the checksum of its head is wrong"));
    }
    let [.., a, b, c, d] = magic;
    let found = u32::from_be_bytes([a, b, c, d]);
    if found != FORMAT {
        return Err(JournalError::Format { file: Arc::clone(name), found, known: FORMAT });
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
    sealed.ok_or_else(|| damaged("both its seals are broken"))
}

/// What it means that redb did not open.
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
