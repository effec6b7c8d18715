//! [`SeenEntries`] remembers entries that this node has stored or read, to tell later why one is gone.
//!
//! The store keeps no trace of a removed entry. This is a best effort: another key may take a slot, and another node may
//! have replaced the entry since.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use larder_core::{
    Group, Value,
    store::{Tag, TagList},
};
use parking_lot::Mutex;

use super::reasons::MissReason;
use crate::layer::entry::EntryKey;

/// The table takes 1 MiB, and up to 4 MiB more for tags.
const SLOTS: usize = 16_384;
const TAGS_MAX: usize = 32;

/// By default it has no slots, and remembers nothing.
#[derive(Default)]
pub(in crate::layer) struct SeenEntries {
    slots: Box<[Mutex<SeenEntry>]>,
    /// Remembered, because asking the store locks all its shards.
    has_evicted: AtomicBool,
}

#[derive(Default)]
struct SeenEntry {
    key: u64,
    /// The reading of the hybrid clock from which a purge covers the entry.
    since: u64,
    expires_ms: u64,
    tags: Vec<Tag>,
    /// Set if this node has itself removed the entry, or could not store it.
    fate: Option<MissReason>,
}

impl SeenEntries {
    pub(in crate::layer) fn with_slots() -> Self {
        Self { slots: (0..SLOTS).map(|_| Mutex::default()).collect(), ..Self::default() }
    }

    pub(in crate::layer) fn note(&self, key: EntryKey, value: &Value, since: u64, expires_ms: u64) {
        let key = key.prefix();
        // A hit never waits.
        let Some(mut seen) = self.slot(key).and_then(Mutex::try_lock) else { return };
        let is_known = seen.key == key && seen.since == since && seen.expires_ms == expires_ms;
        if is_known {
            return;
        }
        let tags = value.tag_list();
        let tags = tags[..tags.len().min(TAGS_MAX)].to_vec();
        *seen = SeenEntry { key, since, expires_ms, tags, fate: None };
    }

    pub(in crate::layer) fn note_refused(&self, key: EntryKey, reason: MissReason) {
        if let Some(slot) = self.slot(key.prefix()) {
            *slot.lock() = SeenEntry { key: key.prefix(), fate: Some(reason), ..SeenEntry::default() };
        }
    }

    pub(in crate::layer) fn note_purged(&self, key: EntryKey) {
        if let Some(mut seen) = self.find(key) {
            seen.fate = Some(MissReason::Purged);
        }
    }

    pub(in crate::layer) fn fate(&self, key: EntryKey) -> Option<MissReason> {
        self.find(key)?.fate
    }

    pub(super) fn why_gone(&self, group: &Group, key: EntryKey, now_ms: u64) -> Option<MissReason> {
        let seen = self.find(key)?;
        if seen.fate.is_some() {
            return seen.fate;
        }
        let tagged = Value::from("").with_tag_list(TagList::from_tags(seen.tags.iter().copied())?);
        if group.cache().is_invalidated_since(&tagged, seen.since) {
            return Some(MissReason::Purged);
        }
        if seen.expires_ms <= now_ms {
            return Some(MissReason::Expired);
        }
        // The nodes fill up alike, so this node's store stands for the owner's.
        let knows_all_tags = seen.tags.len() < TAGS_MAX;
        (knows_all_tags && self.has_evicted(group)).then_some(MissReason::Evicted)
    }

    fn has_evicted(&self, group: &Group) -> bool {
        if !self.has_evicted.load(Relaxed) && group.store_stats().main.evictions.capacity > 0 {
            self.has_evicted.store(true, Relaxed);
        }
        self.has_evicted.load(Relaxed)
    }

    fn find(&self, key: EntryKey) -> Option<parking_lot::MutexGuard<'_, SeenEntry>> {
        let seen = self.slot(key.prefix())?.lock();
        (seen.key == key.prefix()).then_some(seen)
    }

    fn slot(&self, key: u64) -> Option<&Mutex<SeenEntry>> {
        self.slots.get(key as usize % SLOTS)
    }
}

impl std::fmt::Debug for SeenEntries {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("SeenEntries").finish_non_exhaustive()
    }
}
