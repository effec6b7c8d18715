//! The fast path for groups without an origin: once a slot's handoff is complete, a miss in the store means "not
//! found".

use super::{Answer, Group};
use crate::{Key, Moment, placement::Slot, store::Tier};

impl Group {
    /// Answers from the local store if it holds every value that exists in `slot`. Returns `None` if the key may have
    /// to be fetched.
    ///
    /// The caller's lookup may have ignored an entry because this node was not yet sure that it owned the slot. So this
    /// reads the store again, and checks ownership both before and after.
    pub(super) fn authoritative_answer(&self, key: &Key, slot: Slot) -> Option<Answer> {
        if !self.is_store_authoritative(slot) {
            return None;
        }
        let now = self.now();
        let cached = self.0.store.peek(key.as_bytes(), now);
        let cached = cached.filter(|hit| hit.meta().tier == Tier::Main && now < hit.meta().fresh_until);
        if !self.is_store_authoritative(slot) {
            return None;
        }
        if cached.is_none() {
            self.count_owner_miss(key);
        }
        Some(cached.map_or_else(|| self.not_found_answer(), |hit| Answer::from_store(hit, now)))
    }

    /// Returns until when a value that was put is kept. Without an origin, [`get_with`](Self::get_with) may fall back on
    /// it after it has expired.
    #[inline]
    pub(super) fn retained_until(&self, fresh_until: Moment) -> Moment {
        if fresh_until == Moment::NEVER || self.has_origin() {
            return fresh_until;
        }
        fresh_until + self.0.settings.get().stale_if_error
    }

    /// Returns the "not found" answer of a group without an origin.
    pub(super) fn not_found_answer(&self) -> Answer {
        Answer::not_found(self.0.cluster.next_version().reading())
    }
}
