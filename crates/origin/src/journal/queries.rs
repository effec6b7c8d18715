//! The read methods of [`Journal`]. Each reads one consistent snapshot.

use std::{fmt, sync::Arc, time::Duration};

use larder_core::placement::{Slot, SlotSet};
use redb::{ReadOnlyTable, ReadTransaction, ReadableDatabase, ReadableTable};
use tokio::time::{Instant, timeout_at};

use super::{
    DeadLetter, Journal, JournalError, Mark, Record, RecordId, RecordKey,
    database::JournalDatabase,
    record::{self, Corruption, table_keys},
    tables,
};

/// The maximum number of records, marks or dead letters returned by one call.
pub const PAGE_LEN_MAX: usize = 1024;

/// The byte limit of one page of results. The first record is returned regardless of its size.
const PAGE_BYTES_MAX: usize = 8 << 20;

/// How long a reader waits while the journal is compacted or reopened on a full disk. A large journal takes seconds.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(5);

impl Journal {
    /// Returns a page of dead letters with IDs above `after`, limited by `len_max` and [`PAGE_LEN_MAX`], and to a few
    /// megabytes.
    ///
    /// # Errors
    ///
    /// Returns [`JournalError::Damaged`] if the data is corrupt, or [`JournalError::Busy`] if recovery from a full disk
    /// takes more than a few seconds.
    pub async fn dead_letters(&self, after: u64, len_max: usize) -> Result<Vec<DeadLetter>, JournalError> {
        let Some(first) = after.checked_add(1) else { return Ok(Vec::new()) };
        self.read(move |snapshot| {
            let table = snapshot.table(tables::DEAD_LETTERS)?;
            let (mut found, mut bytes) = (Vec::new(), 0);
            for entry in table.range(first..).map_err(|error| snapshot.read_error(error))? {
                let (id, stored) = entry.map_err(|error| snapshot.read_error(error))?;
                let id = id.value();
                found.push(snapshot.check_decoded(
                    &format_args!("dead letter {id}"),
                    record::decode_dead_letter(id, stored.value()),
                )?);
                bytes += stored.value().len();
                if found.len() >= len_max.min(PAGE_LEN_MAX) || bytes >= PAGE_BYTES_MAX {
                    break;
                }
            }
            Ok(found)
        })
        .await
    }

    /// Returns the dead letter with the given ID.
    ///
    /// # Errors
    ///
    /// Same as [`dead_letters`](Self::dead_letters).
    pub async fn dead_letter(&self, id: u64) -> Result<Option<DeadLetter>, JournalError> {
        self.read(move |snapshot| {
            let letters = snapshot.table(tables::DEAD_LETTERS)?;
            let stored = letters.get(id).map_err(|error| snapshot.read_error(error))?;
            let decode = |stored: &[u8]| record::decode_dead_letter(id, stored);
            stored
                .map(|stored| snapshot.check_decoded(&format_args!("dead letter {id}"), decode(stored.value())))
                .transpose()
        })
        .await
    }
}

/// The queries of the write-behind machinery.
#[doc(hidden)]
impl Journal {
    /// Returns the record with the given ID.
    ///
    /// # Errors
    ///
    /// Returns [`JournalError::Damaged`] if the data is corrupt, or [`JournalError::Busy`] if recovery from a full disk
    /// takes more than a few seconds.
    pub async fn record(&self, id: RecordId) -> Result<Option<Record>, JournalError> {
        Ok(self.records_of(vec![id]).await?.pop().flatten())
    }

    /// Returns the records with the given IDs, in the same order.
    ///
    /// # Errors
    ///
    /// Same as [`record`](Self::record).
    pub async fn records_of(&self, ids: Vec<RecordId>) -> Result<Vec<Option<Record>>, JournalError> {
        self.read(move |snapshot| {
            let table = snapshot.table(tables::RECORDS)?;
            let find = |id: &RecordId| {
                let table_key = table_keys::record(id);
                let stored = table.get(&table_key[..]).map_err(|error| snapshot.read_error(error))?;
                stored.map(|stored| snapshot.check_decoded(id, record::decode(&table_key, stored.value()))).transpose()
            };
            ids.iter().map(find).collect()
        })
        .await
    }

    /// Returns the newest record of a key.
    ///
    /// # Errors
    ///
    /// Same as [`record`](Self::record).
    pub async fn newest(&self, place: RecordKey) -> Result<Option<Record>, JournalError> {
        self.read(move |snapshot| {
            let table = snapshot.table(tables::RECORDS)?;
            let prefix = table_keys::key(&place);
            let mut range = snapshot.range(&table, &prefix, None)?;
            let newest = range.next_back().transpose().map_err(|error| snapshot.read_error(error))?;
            newest
                .map(|(table_key, bytes)| {
                    snapshot.check_decoded(&place, record::decode(table_key.value(), bytes.value()))
                })
                .transpose()
        })
        .await
    }

    /// Returns the page of the group's records in `slots` that follows `after`, ordered by slot, key and version.
    ///
    /// A page is limited by [`PAGE_LEN_MAX`], and to about `bytes_max` bytes. An empty page means that no records are left.
    ///
    /// # Errors
    ///
    /// Same as [`record`](Self::record).
    pub async fn records_in(
        &self,
        group: Arc<str>,
        slots: Arc<SlotSet>,
        after: Option<RecordId>,
        bytes_max: usize,
    ) -> Result<Vec<Record>, JournalError> {
        let after = after.map(|id| table_keys::record(&id));
        self.read_page(tables::RECORDS, (group, slots), after, bytes_max, "a record", record::decode).await
    }

    /// Returns the page of the group's flush marks in `slots` that follows `after`.
    ///
    /// # Errors
    ///
    /// Same as [`record`](Self::record).
    pub async fn marks_in(
        &self,
        group: Arc<str>,
        slots: Arc<SlotSet>,
        after: Option<RecordKey>,
    ) -> Result<Vec<Mark>, JournalError> {
        let after = after.map(|place| table_keys::key(&place));
        self.read_page(tables::MARKS, (group, slots), after, PAGE_BYTES_MAX, "a mark", record::decode_mark).await
    }

    /// Returns the flush mark of a key.
    ///
    /// # Errors
    ///
    /// Same as [`record`](Self::record).
    pub async fn mark(&self, place: RecordKey) -> Result<Option<Mark>, JournalError> {
        self.read(move |snapshot| {
            let table = snapshot.table(tables::MARKS)?;
            let table_key = table_keys::key(&place);
            let stored = table.get(&table_key[..]).map_err(|error| snapshot.read_error(error))?;
            let label = EntryLabel { kind: "a mark", table_key: &table_key };
            stored
                .map(|stored| snapshot.check_decoded(&label, record::decode_mark(&table_key, stored.value())))
                .transpose()
        })
        .await
    }

    async fn read<T: Send + 'static>(
        &self,
        work: impl Fn(&JournalSnapshot) -> Result<T, JournalError> + Send + Sync + 'static,
    ) -> Result<T, JournalError> {
        let (work, mut deadline) = (Arc::new(work), None);
        loop {
            let mut reopened = self.shared.reopened.subscribe();
            let result = self.try_read(Arc::clone(&work)).await;
            if !matches!(result, Err(JournalError::Busy)) {
                return result;
            }
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + REOPEN_TIMEOUT);
            // The sender lives as long as the journal.
            if timeout_at(deadline, reopened.changed()).await.is_err() {
                return result;
            }
        }
    }

    async fn try_read<T: Send + 'static>(
        &self,
        work: Arc<impl Fn(&JournalSnapshot) -> Result<T, JournalError> + Send + Sync + 'static>,
    ) -> Result<T, JournalError> {
        let database = self.shared.database.read().clone();
        let Some(database) = database else {
            let busy = if self.queue.is_closed() { JournalError::Closed } else { JournalError::Busy };
            return Err(self.failure().unwrap_or(busy));
        };
        let file = Arc::clone(&self.shared.name);
        let done = self.readers.run(move || {
            let snapshot = JournalSnapshot::new(&database, file)?;
            work(&snapshot)
        });
        // Not `Invalid`, which tells a recovering peer that this node has no journal, and so no records.
        let file = Arc::clone(&self.shared.name);
        done.await.map_err(|error| JournalError::Damaged { file, what: format!("a read failed: {error}").into() })?
    }

    async fn read_page<T: Send + 'static>(
        &self,
        table: redb::TableDefinition<'static, &'static [u8], &'static [u8]>,
        (group, slots): (Arc<str>, Arc<SlotSet>),
        after: Option<Vec<u8>>,
        bytes_max: usize,
        kind: &'static str,
        decode: fn(&[u8], &[u8]) -> Result<T, Corruption>,
    ) -> Result<Vec<T>, JournalError> {
        self.read(move |snapshot| {
            let table = snapshot.table(table)?;
            let prefix = table_keys::group(&group);
            let slot_of = |table_key: &[u8]| {
                let number = table_key.get(prefix.len()..)?.first_chunk()?;
                Slot::new(u16::from_be_bytes(*number))
            };
            let (mut found, mut after, mut bytes) = (Vec::new(), after.clone(), 0);
            'from: loop {
                for entry in snapshot.range(&table, &prefix, after.as_deref())? {
                    let (table_key, stored) = entry.map_err(|error| snapshot.read_error(error))?;
                    let place = EntryLabel { kind, table_key: table_key.value() };
                    let slot = slot_of(table_key.value()).ok_or(Corruption::TableKey);
                    let slot = snapshot.check_decoded(&place, slot)?;
                    if !slots.contains(slot) {
                        // Jump to the next requested slot. The scan resumes after that slot's prefix, which skips
                        // nothing because every table key in the slot is longer than the prefix.
                        let Some(next) = slots.iter().find(|next| *next > slot) else { break 'from };
                        after = Some(table_keys::slot(&group, next));
                        continue 'from;
                    }
                    found.push(snapshot.check_decoded(&place, decode(table_key.value(), stored.value()))?);
                    bytes += stored.value().len();
                    if found.len() >= PAGE_LEN_MAX || bytes >= bytes_max {
                        break 'from;
                    }
                }
                break;
            }
            Ok(found)
        })
        .await
    }
}

/// Identifies a table entry in error messages.
pub(super) struct EntryLabel<'a> {
    pub(super) kind: &'static str,
    pub(super) table_key: &'a [u8],
}

impl fmt::Display for EntryLabel<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (table_keys::read_record(self.table_key), table_keys::read_key(self.table_key)) {
            (Some(id), _) => write!(f, "{} of {id}", self.kind),
            (_, Some(place)) => write!(f, "{} of {place}", self.kind),
            _ => write!(f, "{} with an invalid key", self.kind),
        }
    }
}

type EntryRange<'a> = redb::Range<'a, &'static [u8], &'static [u8]>;

/// A consistent, read-only snapshot of the journal.
pub(super) struct JournalSnapshot {
    pub(super) txn: ReadTransaction,
    file: Arc<str>,
}

impl JournalSnapshot {
    pub(super) fn new(database: &JournalDatabase, file: Arc<str>) -> Result<Self, JournalError> {
        let txn = database.redb().begin_read().map_err(|error| read_error(&file, error))?;
        Ok(Self { txn, file })
    }

    pub(super) fn table<K: redb::Key + 'static, V: redb::Value + 'static>(
        &self,
        table: redb::TableDefinition<'static, K, V>,
    ) -> Result<ReadOnlyTable<K, V>, JournalError> {
        self.txn.open_table(table).map_err(|error| self.read_error(error))
    }

    /// Returns the entries whose keys start with `prefix` and sort after `after`.
    pub(super) fn range<'a>(
        &self,
        table: &'a ReadOnlyTable<&'static [u8], &'static [u8]>,
        prefix: &[u8],
        after: Option<&[u8]>,
    ) -> Result<EntryRange<'a>, JournalError> {
        use std::ops::Bound::{Excluded, Included, Unbounded};

        let end = table_keys::prefix_end(prefix);
        let start = after.filter(|after| *after >= prefix).map_or(Included(prefix), Excluded);
        let range = (start, end.as_deref().map_or(Unbounded, Excluded));
        table.range(range).map_err(|error| self.read_error(error))
    }

    /// Returns the total size of the records with table keys in `from..=to`.
    pub(super) fn records_len(&self, from: &[u8], to: &[u8]) -> Result<u64, JournalError> {
        let records = self.table(tables::RECORDS)?;
        let found = records.range(from..=to).map_err(|error| self.read_error(error))?;
        let len = |entry: Result<_, redb::StorageError>| {
            let (_, bytes): (_, redb::AccessGuard<'_, &[u8]>) = entry.map_err(|error| self.read_error(error))?;
            Ok(bytes.value().len() as u64)
        };
        found.map(len).sum()
    }

    pub(super) fn read_error(&self, error: impl Into<redb::Error>) -> JournalError {
        read_error(&self.file, error)
    }

    pub(super) fn check_decoded<T>(
        &self,
        kind: &impl fmt::Display,
        read: Result<T, Corruption>,
    ) -> Result<T, JournalError> {
        let damaged =
            |damage| JournalError::Damaged { file: Arc::clone(&self.file), what: format!("{kind}: {damage}").into() };
        read.map_err(damaged)
    }
}

fn read_error(file: &Arc<str>, error: impl Into<redb::Error>) -> JournalError {
    match error.into() {
        // The disk filled up, and the writer is reopening the database.
        redb::Error::PreviousIo => JournalError::Busy,
        error @ redb::Error::Corrupted(_) => {
            JournalError::Damaged { file: Arc::clone(file), what: error.to_string().into() }
        }
        error => JournalError::Open { file: Arc::clone(file), cause: error.to_string().into() },
    }
}
