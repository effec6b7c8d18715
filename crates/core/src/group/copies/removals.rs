//! [`DeferredRemovals`]: the keys that were evicted while their slots were arriving.
//!
//! Until a slot is complete, a missing key may have yet to arrive, so the backup can't be told to drop it. If it were
//! never told, the value would take its room for as long as the copy lasts.

use super::{
    CopyParts,
    outbox::{CHANGED_KEYS_MAX, ChangedKey, CopyCause},
};
use crate::{Key, placement::Slot};

/// How far removals in bulk may fill the queue for a backup. Writes need the rest, and a full queue ends the copy.
pub(super) const QUEUED_REMOVALS_MAX: usize = CHANGED_KEYS_MAX / 2;

/// This many short keys take about 60 MB, which is less than their values have freed. Further ones stay in the copy.
const DEFERRED_KEYS_MAX: usize = 1 << 20;

#[derive(Default)]
pub(super) struct DeferredRemovals(Vec<(Slot, Key)>);

impl DeferredRemovals {
    /// Remembers a removal if its slot is not complete.
    #[inline]
    pub(super) fn note(&mut self, parts: &CopyParts, slot: Slot, changed: &ChangedKey) {
        let is_early = matches!(changed.cause, CopyCause::Removal) && !parts.contents.is_complete(slot);
        if is_early && self.0.len() < DEFERRED_KEYS_MAX {
            self.0.push((slot, changed.key.clone()));
        }
    }

    /// Queues up to `count_max` removals again whose slots have arrived, and returns how many. Forgets those whose slots
    /// have left.
    pub(super) fn queue_arrived(&mut self, parts: &CopyParts, count_max: usize) -> usize {
        if self.0.is_empty() {
            return 0;
        }
        let arrived: Vec<_> =
            self.0.extract_if(.., |(slot, _)| parts.contents.is_complete(*slot)).take(count_max).collect();
        let count = arrived.len();
        parts.outbox.push_all(arrived.into_iter().map(|(_, key)| ChangedKey { key, cause: CopyCause::Removal }));
        let present = parts.contents.present();
        self.0.retain(|(slot, _)| present.contains(*slot));
        self.0.shrink_to_fit();
        count
    }
}
