//! Iterates over a store from its hottest entries to its coldest, for slot handoff.

use super::{Hit, MemoryStore, entry::HEAT_MAX, index::IndexCursor, shard::TOUCHED_MAX};
use crate::{Moment, placement::Slot};

/// A cursor for [`MemoryStore::hottest`].
#[derive(Clone, Debug)]
pub struct Hottest {
    /// Whether one pass visits the entries of every heat.
    ignores_heat: bool,
    passes_done: u32,
    shard: usize,
    cursor: IndexCursor,
}

impl Hottest {
    /// Returns a cursor positioned at the hottest entries.
    #[must_use]
    pub fn start() -> Self {
        Self { ignores_heat: false, passes_done: 0, shard: 0, cursor: IndexCursor::default() }
    }

    /// Returns a cursor that visits the entries in any order, and so misses none whose heat changes.
    pub(crate) fn in_any_order() -> Self {
        Self { ignores_heat: true, passes_done: HEAT_MAX, ..Self::start() }
    }
}

impl MemoryStore {
    /// Calls `visit` for the next batch of live entries in the slots selected by `slot_filter`, hottest first. Returns
    /// false when the iteration is complete.
    ///
    /// Each call examines up to `entries_max` entries, capped at a few hundred. No lock is held between calls or while
    /// `visit` runs. `slot_filter` must not call the store.
    ///
    /// The iteration makes one pass for each of the four heat levels. An entry whose heat changes meanwhile may be
    /// visited twice or missed, and one moved by concurrent inserts may be visited twice. All others are visited
    /// exactly once.
    pub fn hottest(
        &self,
        position: &mut Hottest,
        entries_max: usize,
        now: Moment,
        slot_filter: impl Fn(Slot) -> bool,
        mut visit: impl FnMut(&[u8], Hit),
    ) -> bool {
        let Some(heat) = HEAT_MAX.checked_sub(position.passes_done) else { return false };
        let mut found = Vec::new();
        {
            let shard = self.lock(position.shard);
            let (touched, next) = shard.pinned_index().walk(position.cursor, entries_max.min(TOUCHED_MAX), |entry| {
                if (position.ignores_heat || shard.heat(&entry) == heat)
                    && slot_filter(entry.slot())
                    && self.removal_reason(&entry, now).is_none()
                {
                    found.push(entry.clone());
                }
            });
            self.record_entries_scanned(touched);
            position.cursor = next.unwrap_or_default();
            if next.is_none() {
                position.shard += 1;
            }
        }
        if position.shard == self.shards.len() {
            position.shard = 0;
            position.passes_done += 1;
        }
        for entry in found {
            let key = entry.clone();
            visit(key.key(), Hit::new(entry));
        }
        position.passes_done <= HEAT_MAX
    }
}
