//! Read-only inspection of a journal that no node has open.
//!
//! A journal that was not closed cleanly needs recovery before it can be read. Recovery runs on an in-memory overlay,
//! so a damaged file is preserved for further analysis.

use std::{collections::BTreeMap, fmt, io, path::Path, sync::Arc};

use larder_core::version::HybridTime;
use parking_lot::Mutex;
use redb::{ReadOnlyTable, ReadableTable};

use super::{
    DeadLetter, JournalError, Mark, Record,
    database::JournalDatabase,
    queries::{EntryLabel, JournalSnapshot},
    record::{self, Corruption},
    tables,
};
use crate::storage::{ReadOnlyFile, StorageFile};

/// The maximum number of damaged items listed in a report. Further ones are only counted.
pub const DAMAGED_ITEMS_MAX: usize = 1000;

/// An undamaged item found by [`inspect`].
#[derive(Clone, Debug)]
pub enum JournalItem {
    /// An unflushed write.
    Record(Record),
    /// The version up to which a key is flushed.
    Mark(Mark),
    /// An abandoned write.
    DeadLetter(DeadLetter),
}

/// A corrupt item found by [`inspect`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DamagedItem {
    /// The item's kind and key, as far as they can be decoded.
    pub what: String,
    /// A description of the damage.
    pub why: String,
}

impl fmt::Display for DamagedItem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.what, self.why)
    }
}

/// A summary of a journal's contents, returned by [`inspect`].
#[derive(Clone, Default, Debug)]
pub struct Report {
    /// The number of the last commit.
    pub commit: u64,
    /// The number of undamaged records.
    pub records: u64,
    /// The number of undamaged flush marks.
    pub marks: u64,
    /// The number of undamaged dead letters.
    pub dead_letters: u64,
    /// The highest timestamp that the node reserved. Its clock resumes above this after a restart.
    pub clock: HybridTime,
    /// The members of the last view, if any were persisted.
    pub members: Option<Vec<Arc<str>>>,
    /// The total number of damaged items.
    pub bad_count: u64,
    /// The first [`DAMAGED_ITEMS_MAX`] damaged items.
    pub bad: Vec<DamagedItem>,
}

impl Report {
    fn add_damaged(&mut self, what: &impl fmt::Display, why: Corruption) {
        self.bad_count += 1;
        if self.bad.len() < DAMAGED_ITEMS_MAX {
            self.bad.push(DamagedItem { what: what.to_string(), why: why.to_string() });
        }
    }
}

/// Calls `visit` for each intact item in the journal at `path`, without modifying the file. Records and marks are
/// ordered by group, slot and key; dead letters by ID.
///
/// # Errors
///
/// Returns [`JournalError::Locked`] if a node has the journal open, [`JournalError::Damaged`] if it is entirely
/// unreadable, or another error of [`Journal::open`](super::Journal::open). Individual damaged records are listed in
/// the report instead.
///
/// # Examples
///
/// ```
/// use larder_origin::journal;
///
/// let folder = tempfile::tempdir()?;
/// let missing = journal::inspect(&journal::path_in(folder.path()), |_| {});
/// assert!(missing.unwrap_err().to_string().contains("journal.larder can't be opened"));
/// # Ok::<(), std::io::Error>(())
/// ```
pub fn inspect(path: &Path, mut visit: impl FnMut(JournalItem)) -> Result<Report, JournalError> {
    let name: Arc<str> = path.display().to_string().into();
    let file = ReadOnlyFile::open(path).and_then(Overlay::new).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => JournalError::Locked { file: Arc::clone(&name) },
        _ => JournalError::Open { file: Arc::clone(&name), cause: error.to_string().into() },
    })?;
    let (database, commit) = JournalDatabase::open(Arc::new(file), &name)?;
    let snapshot = JournalSnapshot::new(&database, name)?;
    let mut report = Report { commit, ..Report::default() };
    match tables::read_metadata(&snapshot.txn).map_err(|error| snapshot.read_error(error))? {
        Ok(metadata) => {
            report.clock = metadata.clock;
            report.members = metadata.members;
        }
        Err((what, damage)) => report.add_damaged(&what, damage),
    }
    let records = snapshot.table(tables::RECORDS)?;
    for_each_entry(&snapshot, &records, |table_key, bytes| match record::decode(table_key, bytes) {
        Ok(record) => {
            report.records += 1;
            visit(JournalItem::Record(record));
        }
        Err(damage) => report.add_damaged(&EntryLabel { kind: "a record", table_key }, damage),
    })?;
    let marks = snapshot.table(tables::MARKS)?;
    for_each_entry(&snapshot, &marks, |table_key, bytes| match record::decode_mark(table_key, bytes) {
        Ok(mark) => {
            report.marks += 1;
            visit(JournalItem::Mark(mark));
        }
        Err(damage) => report.add_damaged(&EntryLabel { kind: "a mark", table_key }, damage),
    })?;
    for entry in snapshot.table(tables::DEAD_LETTERS)?.iter().map_err(|error| snapshot.read_error(error))? {
        let (id, bytes) = entry.map_err(|error| snapshot.read_error(error))?;
        match record::decode_dead_letter(id.value(), bytes.value()) {
            Ok(letter) => {
                report.dead_letters += 1;
                visit(JournalItem::DeadLetter(letter));
            }
            Err(damage) => report.add_damaged(&format_args!("dead letter {}", id.value()), damage),
        }
    }
    Ok(report)
}

fn for_each_entry(
    snapshot: &JournalSnapshot,
    table: &ReadOnlyTable<&'static [u8], &'static [u8]>,
    mut visit: impl FnMut(&[u8], &[u8]),
) -> Result<(), JournalError> {
    for entry in snapshot.range(table, &[], None)? {
        let (at, bytes) = entry.map_err(|error| snapshot.read_error(error))?;
        visit(at.value(), bytes.value());
    }
    Ok(())
}

/// The overlay's page size, in bytes.
const PAGE_LEN: u64 = 4096;

/// A read-only file with an in-memory layer for writes. Recovery writes only a few pages.
#[derive(Debug)]
struct Overlay {
    base: ReadOnlyFile,
    changes: Mutex<OverlayChanges>,
}

#[derive(Debug)]
struct OverlayChanges {
    len: u64,
    /// The visible length of the base file, reduced by truncation.
    base_len: u64,
    pages: BTreeMap<u64, Vec<u8>>,
}

impl Overlay {
    fn new(base: ReadOnlyFile) -> io::Result<Self> {
        let len = base.len()?;
        Ok(Self { base, changes: Mutex::new(OverlayChanges { len, base_len: len, pages: BTreeMap::new() }) })
    }

    /// Reads a page of the base file, padded with zeroes.
    fn read_base_page(&self, changes: &OverlayChanges, page: u64) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; usize::try_from(PAGE_LEN).unwrap_or_default()];
        let visible_len = changes.base_len.saturating_sub(page * PAGE_LEN).min(PAGE_LEN);
        self.base.read(page * PAGE_LEN, &mut bytes[..usize::try_from(visible_len).unwrap_or_default()])?;
        Ok(bytes)
    }
}

/// Splits a byte range at page boundaries. Yields `(page number, offset in page, length)`.
fn split_into_pages(at: u64, len: usize) -> impl Iterator<Item = (u64, usize, usize)> {
    let (mut at, mut left) = (at, len);
    std::iter::from_fn(move || {
        if left == 0 {
            return None;
        }
        let page_offset = at % PAGE_LEN;
        let chunk_len = left.min(usize::try_from(PAGE_LEN - page_offset).unwrap_or(left));
        let page = at / PAGE_LEN;
        at += chunk_len as u64;
        left -= chunk_len;
        Some((page, usize::try_from(page_offset).unwrap_or_default(), chunk_len))
    })
}

impl StorageFile for Overlay {
    fn len(&self) -> io::Result<u64> {
        Ok(self.changes.lock().len)
    }

    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        let changes = self.changes.lock();
        if at.saturating_add(into.len() as u64) > changes.len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut rest = into;
        for (page, page_offset, chunk_len) in split_into_pages(at, rest.len()) {
            let (part, after) = rest.split_at_mut(chunk_len);
            match changes.pages.get(&page) {
                Some(bytes) => part.copy_from_slice(&bytes[page_offset..page_offset + chunk_len]),
                None => {
                    part.copy_from_slice(&self.read_base_page(&changes, page)?[page_offset..page_offset + chunk_len]);
                }
            }
            rest = after;
        }
        Ok(())
    }

    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        let mut changes = self.changes.lock();
        changes.len = changes.len.max(at + bytes.len() as u64);
        let mut rest = bytes;
        for (page, page_offset, chunk_len) in split_into_pages(at, rest.len()) {
            let (part, after) = rest.split_at(chunk_len);
            let mut changed = match changes.pages.remove(&page) {
                Some(changed) => changed,
                None => self.read_base_page(&changes, page)?,
            };
            changed[page_offset..page_offset + chunk_len].copy_from_slice(part);
            changes.pages.insert(page, changed);
            rest = after;
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut changes = self.changes.lock();
        changes.len = len;
        changes.base_len = changes.base_len.min(len);
        let cut = changes.pages.split_off(&len.div_ceil(PAGE_LEN));
        drop(cut);
        let page_offset = usize::try_from(len % PAGE_LEN).unwrap_or_default();
        if page_offset > 0
            && let Some(last) = changes.pages.get_mut(&(len / PAGE_LEN))
        {
            last[page_offset..].fill(0);
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use larder_core::{Change, Key, Version};

    use super::*;
    use crate::{
        journal::{RecordKey, path_in, record::table_keys, scan},
        storage::{DiskStorage, Storage},
    };

    #[test]
    fn record_with_bad_checksum_is_reported_and_prevents_opening() {
        let dir = tempfile::tempdir().unwrap();
        let path = path_in(dir.path());
        let storage = DiskStorage::new(&path);
        let name: Arc<str> = storage.name().into();
        let (database, _) = JournalDatabase::open(storage.open(&mut JournalDatabase::create).unwrap(), &name).unwrap();
        let place = |key| RecordKey::new("users", Key::new(key).unwrap());
        let good = Record::new(place("good").at(Version::ZERO), Change::Put("x".into()));
        let bad = Record::new(place("bad").at(Version::ZERO), Change::Put("x".into()));
        let txn = database.redb().begin_write().unwrap();
        let mut records = txn.open_table(tables::RECORDS).unwrap();
        for (record, flip) in [(&good, 0), (&bad, 1)] {
            let at = table_keys::record(&record.id);
            let mut bytes = record::encode(&at, record);
            bytes[3] ^= flip;
            records.insert(&at[..], &bytes[..]).unwrap();
        }
        drop(records);
        txn.commit().unwrap();
        drop(database);

        let mut items = Vec::new();
        let report = inspect(&path, |record| items.push(record)).unwrap();
        assert_eq!((report.records, report.bad_count, items.len()), (1, 1, 1));
        let named = report.bad[0].to_string();
        assert!(named.starts_with("a record of users Key(bad, 3 bytes) of version 0"), "{named}");
        assert!(named.ends_with("its checksum is wrong"), "{named}");
        let Err(error) = scan::open(&storage, &name) else { panic!("it was opened") };
        assert!(error.to_string().contains(&format!("{} is damaged: {named}", path.display())), "{error}");
    }

    #[test]
    fn overlay_writes_are_readable_and_leave_the_file_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let mut expected: Vec<u8> = (0..20_000_u32).map(|at| at.to_le_bytes()[0]).collect();
        std::fs::write(&path, &expected).unwrap();
        let before = expected.clone();
        let overlay = Overlay::new(ReadOnlyFile::open(&path).unwrap()).unwrap();
        let mut random = fastrand::Rng::with_seed(7);
        for _ in 0..500 {
            let at = random.usize(..expected.len() + 100);
            match random.u8(..8) {
                0 => {
                    overlay.set_len(at as u64).unwrap();
                    expected.resize(at, 0);
                }
                _ => {
                    let bytes: Vec<u8> = (0..random.usize(..9000)).map(|_| random.u8(..)).collect();
                    overlay.write(at as u64, &bytes).unwrap();
                    expected.resize(expected.len().max(at + bytes.len()), 0);
                    expected[at..at + bytes.len()].copy_from_slice(&bytes);
                }
            }
            let mut read = vec![0; expected.len()];
            assert_eq!(overlay.len().unwrap(), expected.len() as u64);
            overlay.read(0, &mut read).unwrap();
            assert!(read == expected);
            assert!(overlay.read(expected.len() as u64, &mut [0]).is_err());
        }
        assert_eq!(std::fs::read(&path).unwrap(), before);
    }
}
