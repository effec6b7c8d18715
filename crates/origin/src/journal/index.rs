//! An in-memory index of the journal, updated after each commit. Tracks sizes and orders unflushed records by age.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use larder_core::{
    Version,
    behind::{Holder, Record, RecordId, RecordKey},
    placement::SlotSet,
    version::HybridTime,
};

use super::{record::RecordHeader, tables::Horizons};

/// A change to apply to the index after a commit.
#[derive(Debug)]
pub(super) enum IndexDelta {
    Added { id: RecordId, is_owned: bool, written_ms: u64, cost: u64 },
    Removed { id: RecordId, is_owned: bool, written_ms: u64, cost: u64 },
    DeadLetterAdded { group: Arc<str>, cost: u64 },
    DeadLetterRemoved { group: Arc<str>, cost: u64 },
    Horizon(Arc<str>, Version),
}

impl IndexDelta {
    pub(super) fn added(record: &Record, cost: u64) -> Self {
        let (id, is_owned) = (record.id.clone(), record.holder == Holder::Owner);
        Self::Added { id, is_owned, written_ms: record.written_ms, cost }
    }

    pub(super) fn removed_from_header(id: RecordId, header: &RecordHeader, cost: u64) -> Self {
        Self::Removed { id, is_owned: header.is_owned, written_ms: header.written_ms, cost }
    }

    pub(super) fn removed(record: &Record, cost: u64) -> Self {
        let (id, is_owned) = (record.id.clone(), record.holder == Holder::Owner);
        Self::Removed { id, is_owned, written_ms: record.written_ms, cost }
    }
}

/// Journal statistics for one group.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct GroupStats {
    /// The number of records that this node must flush.
    pub records: u64,
    /// The number of replicas held for other nodes.
    pub copies: u64,
    /// The size of all records and replicas, including [`RECORD_OVERHEAD`](super::RECORD_OVERHEAD) for each.
    pub bytes: u64,
    /// The number of abandoned writes.
    pub dead_letters: u64,
    /// The size of the records that this node must flush.
    pub records_bytes: u64,
    /// The write time of the oldest record that this node must flush, in Unix milliseconds.
    pub oldest_ms: Option<u64>,
}

#[derive(Default)]
struct GroupIndex {
    /// All records and replicas, ordered by key, then version.
    ids: BTreeSet<RecordId>,
    /// The records that this node must flush, ordered by write time.
    owned_by_age: BTreeSet<(u64, RecordId)>,
    replicas: u64,
    bytes: u64,
    owned_bytes: u64,
    dead_letters: u64,
}

/// The IDs and sizes of the journal's records, by group.
#[derive(Default)]
pub(super) struct JournalIndex {
    groups: HashMap<Arc<str>, GroupIndex>,
    /// The total size of all records and dead letters.
    pub(super) bytes: u64,
    /// Bytes reserved for operations that have not committed yet.
    pub(super) reserved: u64,
    pub(super) horizons: Horizons,
}

impl JournalIndex {
    pub(super) fn apply(&mut self, delta: IndexDelta) {
        match delta {
            IndexDelta::Added { id, is_owned, written_ms, cost } => {
                let group = self.groups.entry(Arc::clone(&id.place.group)).or_default();
                group.bytes += cost;
                self.bytes += cost;
                group.ids.insert(id.clone());
                if is_owned {
                    group.owned_bytes += cost;
                    group.owned_by_age.insert((written_ms, id));
                } else {
                    group.replicas += 1;
                }
            }
            IndexDelta::Removed { id, is_owned, written_ms, cost } => {
                let group = self.groups.entry(Arc::clone(&id.place.group)).or_default();
                group.bytes = group.bytes.saturating_sub(cost);
                self.bytes = self.bytes.saturating_sub(cost);
                group.ids.remove(&id);
                if is_owned {
                    group.owned_bytes = group.owned_bytes.saturating_sub(cost);
                    group.owned_by_age.remove(&(written_ms, id));
                } else {
                    group.replicas = group.replicas.saturating_sub(1);
                }
            }
            IndexDelta::DeadLetterAdded { group, cost } => {
                self.groups.entry(group).or_default().dead_letters += 1;
                self.bytes += cost;
            }
            IndexDelta::DeadLetterRemoved { group, cost } => {
                let group = self.groups.entry(group).or_default();
                group.dead_letters = group.dead_letters.saturating_sub(1);
                self.bytes = self.bytes.saturating_sub(cost);
            }
            IndexDelta::Horizon(group, version) => self.horizons.raise(group, version),
        }
    }

    /// Replaces the contents with a rebuilt index. Keeps the bytes reserved for operations that have not committed yet.
    pub(super) fn replace(&mut self, rebuilt: Self) {
        *self = Self { reserved: self.reserved, ..rebuilt };
    }

    pub(super) fn group_stats(&self, group: &str) -> GroupStats {
        self.groups.get(group).map(GroupIndex::stats).unwrap_or_default()
    }

    pub(super) fn total_stats(&self) -> GroupStats {
        let mut sum = GroupStats::default();
        for stats in self.groups.values().map(GroupIndex::stats) {
            sum.records += stats.records;
            sum.copies += stats.copies;
            sum.bytes += stats.bytes;
            sum.records_bytes += stats.records_bytes;
            sum.dead_letters += stats.dead_letters;
            sum.oldest_ms = sum.oldest_ms.into_iter().chain(stats.oldest_ms).min();
        }
        sum
    }

    /// Returns the group's records in `slots` that this node must flush.
    pub(super) fn owned(&self, group: &str, slots: &SlotSet) -> Vec<RecordId> {
        let ages = self.groups.get(group).into_iter().flat_map(|group| &group.owned_by_age);
        ages.map(|(_, id)| id).filter(|id| slots.contains(id.place.slot)).cloned().collect()
    }

    pub(super) fn contains(&self, id: &RecordId) -> bool {
        self.groups.get(&id.place.group).is_some_and(|group| group.ids.contains(id))
    }

    pub(super) fn version_before(&self, id: &RecordId) -> Option<Version> {
        let before = self.groups.get(&id.place.group)?.ids.range(..id).next_back()?;
        (before.place == id.place).then_some(before.version)
    }

    pub(super) fn newest_version(&self, place: &RecordKey) -> Option<Version> {
        let last = Version::new(HybridTime::from_bits(u64::MAX), u32::MAX);
        let (first, last) = (place.clone().at(Version::ZERO), place.clone().at(last));
        let ids = &self.groups.get(&place.group)?.ids;
        ids.range(first..=last).next_back().map(|id| id.version)
    }
}

impl GroupIndex {
    fn stats(&self) -> GroupStats {
        GroupStats {
            records: self.owned_by_age.len() as u64,
            copies: self.replicas,
            bytes: self.bytes,
            records_bytes: self.owned_bytes,
            dead_letters: self.dead_letters,
            oldest_ms: self.owned_by_age.first().map(|(written_ms, _)| *written_ms),
        }
    }
}
