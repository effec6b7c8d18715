//! [`JournalOp`]: what the journal can be told to do, and what it came to. How it is done is told in `tables`.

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

/// Keys that a [part](JournalOp::split) of an operation is about.
const PART_LEN: usize = 64;

/// Bytes of records that a part writes anew, unless it is about one: as many as nodes tell each other at once.
const PART_BYTES: u64 = 256 << 10;

/// What redb writes anew on the way to a record: a page of each table that changes.
const PAGE_BYTES_PER_RECORD: u64 = 4 * 4096;

/// A record, ready to be written.
#[derive(Clone, Debug)]
pub(super) struct EncodedRecord {
    pub(super) id: RecordId,
    pub(super) holder: Holder,
    pub(super) written_ms: u64,
    pub(super) table_key: Vec<u8>,
    pub(super) bytes: Vec<u8>,
}

impl EncodedRecord {
    pub(super) fn new(record: &Record) -> Self {
        let table_key = table_keys::record(&record.id);
        let bytes = record::encode(&table_key, record);
        Self { id: record.id.clone(), holder: record.holder.clone(), written_ms: record.written_ms, table_key, bytes }
    }

    /// What it counts against the journal's size.
    pub(super) fn cost(&self) -> u64 {
        cost(&self.table_key, &self.bytes)
    }
}

/// What a record at `table_key` counts against the journal's size.
pub(super) fn cost(table_key: &[u8], bytes: &[u8]) -> u64 {
    (table_key.len() + bytes.len()) as u64 + RECORD_OVERHEAD
}

/// What the journal can be told to do, each in one commit.
#[derive(Clone, Debug)]
pub(super) enum JournalOp {
    Append(Vec<EncodedRecord>, HorizonPolicy),
    MarkFlushed(Vec<Mark>),
    DeadLetter(Vec<(RecordId, Arc<str>)>),
    SetHolder(Vec<RecordId>, Holder),
    Drop(Vec<RecordId>),
    DropDeadLetter(u64),
    ReserveClock(HybridTime),
    SaveMembers(Vec<Arc<str>>),
    /// Marks that are too old or too many, up to so many.
    PruneMarks(usize),
    RaiseHorizon(Arc<str>, Version),
}

impl JournalOp {
    fn records(&self) -> &[EncodedRecord] {
        if let Self::Append(records, _) = self { records } else { &[] }
    }

    /// Bytes of the records that it brings.
    pub(super) fn len(&self) -> u64 {
        self.records().iter().map(EncodedRecord::cost).sum()
    }

    /// What it may add to the journal's size. A record that is there already is counted there: other nodes tell it again after a restart.
    pub(super) fn cost(&self, index: &JournalIndex) -> u64 {
        self.records().iter().filter(|record| !index.contains(&record.id)).map(EncodedRecord::cost).sum()
    }

    /// How much the file may grow for it. redb gives a long value a page whose length is a power of two.
    pub(super) fn disk_space_needed(&self) -> u64 {
        2 * self.len() + self.records().len() as u64 * PAGE_BYTES_PER_RECORD
    }

    /// The same in parts, each of which changes little in its commit. `stored_len` tells how long the records are that stand from one place to
    /// another.
    pub(super) fn split(&self, stored_len: impl Fn(&[u8], &[u8]) -> u64) -> Vec<Self> {
        fn split_by_count<T: Clone>(items: &[T], len: usize, part: impl Fn(Vec<T>) -> JournalOp) -> Vec<JournalOp> {
            items.chunks(len).map(|chunk| part(chunk.to_vec())).collect()
        }
        match self {
            Self::MarkFlushed(marks) => split_by_count(marks, PART_LEN, Self::MarkFlushed),
            Self::Drop(ids) => split_by_count(ids, PART_LEN, Self::Drop),
            // These write whole records anew, and the first one those before it of its key.
            Self::DeadLetter(letters) => {
                let len = |(id, _): &(RecordId, _)| stored_len(&table_keys::key(&id.place), &table_keys::record(id));
                split_by_size(letters, len).map(|chunk| Self::DeadLetter(chunk.to_vec())).collect()
            }
            Self::SetHolder(ids, holder) => {
                let len = |id: &RecordId| stored_len(&table_keys::record(id), &table_keys::record(id));
                split_by_size(ids, len).map(|chunk| Self::SetHolder(chunk.to_vec(), holder.clone())).collect()
            }
            // The others are forgotten another time.
            Self::PruneMarks(count) => vec![Self::PruneMarks(PART_LEN.min(*count))],
            whole => vec![whole.clone()],
        }
    }
}

/// Cuts `items` so that no piece is about more than [`PART_LEN`] keys, or [`PART_BYTES`] unless it is about one.
fn split_by_size<T>(items: &[T], len: impl Fn(&T) -> u64) -> impl Iterator<Item = &[T]> {
    let (mut count, mut bytes) = (1, items.first().map_or(0, &len));
    items.chunk_by(move |_, next| {
        let next = len(next);
        (count, bytes) = (count + 1, bytes.saturating_add(next));
        let fits = count <= PART_LEN && bytes <= PART_BYTES;
        if !fits {
            (count, bytes) = (1, next);
        }
        fits
    })
}

/// What becomes of records that are older than marks that were forgotten.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum HorizonPolicy {
    /// They are buried.
    Enforce,
    /// They are taken down as any: it is known that they wait, or will be.
    Ignore,
}

/// What an operation, or all its parts, came to.
#[derive(Debug, Default)]
pub(super) struct OpOutcome {
    pub(super) appended: Vec<Appended>,
    /// Records or dead letters that it changed or removed.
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
