//! Going through a store from its hottest entries to its coldest, as a handover of slots does.

use super::{Hit, MemoryStore, entry::HEAT_MAX, index::IndexCursor, shard::TOUCHED_MAX};
use crate::{Moment, placement::Slot};

/// Where [`MemoryStore::hottest`] goes on.
#[derive(Clone, Debug)]
pub struct Hottest {
    passes_done: u32,
    shard: usize,
    cursor: IndexCursor,
}

impl Hottest {
    /// From the hottest on.
    #[must_use]
    pub fn start() -> Self {
        Self { passes_done: 0, shard: 0, cursor: IndexCursor::default() }
    }
}

impl MemoryStore {
    /// Shows the next entries of the slots that `slot_filter` names, hottest first by their policy's four degrees, and what is
    /// kept beyond `now` only. Looks at up to `entries_max` entries, or some hundreds if those are fewer, without a lock
    /// between calls nor while it shows them; false when it is through. `slot_filter` must not call the store.
    ///
    /// It goes through the store once for each degree. An entry whose degree changes meanwhile may be shown twice or not
    /// at all; one that has to move as others come may be shown twice; all others are shown once.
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
                if shard.heat(&entry) == heat && slot_filter(entry.slot()) && self.removal_reason(&entry, now).is_none()
                {
                    found.push(entry.clone());
                }
            });
            self.count_walked(touched);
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
