//! Journal operations and their results. The `tables` module applies them.

use std::sync::Arc;

use larder_core::{
    Version,
    behind::{Appended, Holder, Mark, Record, RecordId},
    version::HybridTime,
};

use super::{
    index::JournalIndex,
    record::{self, RECORD_OVERHEAD, table_keys},
};

/// The maximum number of keys per commit when an operation is [split](JournalOp::split) because the disk is full.
const KEYS_PER_PART_MAX: usize = 64;

/// The maximum bytes of records that one commit rewrites on a full disk. A single key may exceed it. Nodes send each
/// other records in batches of the same size.
const BYTES_PER_PART_MAX: u64 = 256 << 10;

/// The bytes that redb copies to write one record: a page for each table that changes.
const PAGE_BYTES_PER_RECORD: u64 = 4 * 4096;

/// A record encoded for writing.
#[derive(Clone, Debug)]
pub(super) struct EncodedRecord {
    pub(super) id: RecordId,
    pub(super) holder: Holder,
    pub(super) written_ms: u64,
    has_many_tags: bool,
    pub(super) table_key: Vec<u8>,
    pub(super) bytes: Vec<u8>,
}

impl EncodedRecord {
    pub(super) fn new(record: &Record) -> Self {
        let table_key = table_keys::record(&record.id);
        let bytes = record::encode(&table_key, record);
        let (id, holder, has_many_tags) = (record.id.clone(), record.holder.clone(), record::has_many_tags(record));
        Self { id, holder, written_ms: record.written_ms, has_many_tags, table_key, bytes }
    }

    /// Returns the bytes counted against the journal's size limit.
    pub(super) fn cost(&self) -> u64 {
        cost(&self.table_key, &self.bytes)
    }
}

/// Returns the bytes that an entry counts against the journal's size limit.
pub(super) fn cost(table_key: &[u8], bytes: &[u8]) -> u64 {
    (table_key.len() + bytes.len()) as u64 + RECORD_OVERHEAD
}

/// A change to the journal, applied in one commit.
#[derive(Clone, Debug)]
pub(super) enum JournalOp {
    Append(Vec<EncodedRecord>, HorizonPolicy),
    MarkFlushed(Vec<Mark>),
    DeadLetter(Vec<(RecordId, Arc<str>)>),
    SetHolder(Vec<RecordId>, Holder),
    /// Removes records, each only if it has the given holder, if any.
    Drop(Vec<(RecordId, Option<Holder>)>),
    DropDeadLetter(u64),
    ReserveClock(HybridTime),
    SaveMembers(Vec<Arc<str>>),
    SaveIds(Vec<u8>),
    /// Removes a group from the unchecked groups.
    MarkChecked(Arc<str>),
    /// Removes up to this many expired or excess flush marks.
    PruneMarks(usize),
    RaiseHorizon(Arc<str>, Version),
}

impl JournalOp {
    fn records(&self) -> &[EncodedRecord] {
        if let Self::Append(records, _) = self { records } else { &[] }
    }

    pub(super) fn has_many_tags(&self) -> bool {
        self.records().iter().any(|record| record.has_many_tags)
    }

    /// Returns the size of the operation's records, in bytes.
    pub(super) fn len(&self) -> u64 {
        self.records().iter().map(EncodedRecord::cost).sum()
    }

    /// Returns how many bytes the operation may add to the journal. Excludes records that are already stored, which
    /// peers resend after a restart.
    pub(super) fn cost(&self, index: &JournalIndex) -> u64 {
        self.records().iter().filter(|record| !index.contains(&record.id)).map(EncodedRecord::cost).sum()
    }

    /// Estimates how much the file may grow. redb rounds large values up to a power of two.
    pub(super) fn disk_space_needed(&self) -> u64 {
        2 * self.len() + self.records().len() as u64 * PAGE_BYTES_PER_RECORD
    }

    /// Splits the operation into parts that each need little disk space to commit. `stored_len` returns the size of the
    /// records between two table keys.
    pub(super) fn split(&self, stored_len: impl Fn(&[u8], &[u8]) -> u64) -> Vec<Self> {
        fn split_by_count<T: Clone>(items: &[T], len: usize, part: impl Fn(Vec<T>) -> JournalOp) -> Vec<JournalOp> {
            items.chunks(len).map(|chunk| part(chunk.to_vec())).collect()
        }
        match self {
            Self::MarkFlushed(marks) => split_by_count(marks, KEYS_PER_PART_MAX, Self::MarkFlushed),
            Self::Drop(ids) => split_by_count(ids, KEYS_PER_PART_MAX, Self::Drop),
            // These two operations rewrite whole records. Dead-lettering also rewrites the key's older records.
            Self::DeadLetter(letters) => {
                let len = |(id, _): &(RecordId, _)| stored_len(&table_keys::key(&id.place), &table_keys::record(id));
                split_by_size(letters, len).map(|chunk| Self::DeadLetter(chunk.to_vec())).collect()
            }
            Self::SetHolder(ids, holder) => {
                let len = |id: &RecordId| stored_len(&table_keys::record(id), &table_keys::record(id));
                split_by_size(ids, len).map(|chunk| Self::SetHolder(chunk.to_vec(), holder.clone())).collect()
            }
            // The remaining marks are pruned later.
            Self::PruneMarks(count) => vec![Self::PruneMarks(KEYS_PER_PART_MAX.min(*count))],
            whole => vec![whole.clone()],
        }
    }
}

/// Splits a slice into chunks of at most [`KEYS_PER_PART_MAX`] keys and [`BYTES_PER_PART_MAX`] bytes. A larger item gets its own chunk.
fn split_by_size<T>(items: &[T], len: impl Fn(&T) -> u64) -> impl Iterator<Item = &[T]> {
    let (mut count, mut bytes) = (1, items.first().map_or(0, &len));
    items.chunk_by(move |_, next| {
        let next = len(next);
        (count, bytes) = (count + 1, bytes.saturating_add(next));
        let fits = count <= KEYS_PER_PART_MAX && bytes <= BYTES_PER_PART_MAX;
        if !fits {
            (count, bytes) = (1, next);
        }
        fits
    })
}

/// What an append does with records so old that the journal no longer knows whether they were flushed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum HorizonPolicy {
    /// Set them aside as dead letters, for an operator to retry or drop.
    Enforce,
    /// Store old records too. The caller knows that they are unflushed, or will check later.
    Ignore,
    /// Like `Ignore`, for the records of a recovery, which may also exceed the journal's size limit.
    Recover,
}

/// The result of an operation, or the merged results of its parts.
#[derive(Debug, Default)]
pub(super) struct OpOutcome {
    pub(super) appended: Vec<Appended>,
    /// The number of records or dead letters changed or removed.
    pub(super) affected: usize,
    pub(super) reserved: Option<HybridTime>,
    pub(super) dead_letter_ids: Vec<u64>,
}

impl OpOutcome {
    pub(super) fn merge(&mut self, part: Self) {
        self.appended.extend(part.appended);
        self.affected += part.affected;
        self.reserved = part.reserved.or(self.reserved);
        self.dead_letter_ids.extend(part.dead_letter_ids);
    }
}
