//! Slots of which there is nothing but what the store holds: those of groups without an origin, once all has come that others had.

use super::{Answer, Group};
use crate::{Key, placement::Slot, store::Tier};

impl Group {
    /// The answer for a key of a slot of which there is nothing but what the store holds. `None`: it may have to be fetched.
    ///
    /// Whoever looked before may have found the key while what is held did not count, as the slot was still being claimed or a proof was missing:
    /// so the store is asked again, and whether that is all both before and after.
    pub(super) fn authoritative_answer(&self, key: &Key, slot: Slot) -> Option<Answer> {
        if !self.is_store_authoritative(slot) {
            return None;
        }
        let now = self.now();
        let cached = self.0.store.peek(key.as_bytes(), now);
        let cached = cached.filter(|hit| hit.meta().tier == Tier::Main && now < hit.meta().fresh_until);
        self.is_store_authoritative(slot)
            .then(|| cached.map_or_else(|| self.not_found_answer(), |hit| Answer::from_store(hit, now)))
    }

    /// What a group without an origin says of a key that nobody put.
    pub(super) fn not_found_answer(&self) -> Answer {
        Answer::not_found(self.0.node.next_version().reading())
    }

    /// Whether there is nothing of a slot but what the store holds.
    fn is_store_authoritative(&self, slot: Slot) -> bool {
        let node = &self.0.node;
        self.0.origin.is_none()
            && node.is_settled_at(slot)
            && node.contact().is_confirmed(|| self.now())
            && self.is_proven(slot)
    }
}
