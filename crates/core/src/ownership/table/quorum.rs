//! The transitions that are needed only if this node or a peer has `min_members` set (Q2, Q3).

use std::sync::Arc;

use super::ClaimTable;
use crate::{
    Moment, Version,
    placement::{Slot, SlotSet},
};

impl ClaimTable {
    /// Makes this node claim even a slot that has had no owner in its views.
    pub(crate) fn require_consent(&mut self) {
        self.needs_consent = true;
    }

    /// Returns those of `slots` that this node holds, claims or has just released. It won't repeat a release of the
    /// others, which would give them a second owner.
    pub(crate) fn renounce_unless_in_use(&mut self, slots: &SlotSet, now: Moment) -> SlotSet {
        let mut in_use = self.slots.held_or_claimed().union(&self.slots.just_released(now));
        for (_, claimed) in &self.in_flight {
            in_use.insert_all(claimed);
        }
        let in_use = in_use.intersection(slots);
        self.slots.change_all(&slots.difference(&in_use), |_, entry| entry.state.forget_release());
        in_use
    }

    /// Forgets `slots`, and claims those that this node owns from `previous` once they are [purged](Self::mark_purged).
    pub(crate) fn forfeit(
        &mut self,
        slots: &SlotSet,
        previous: impl Fn(Slot) -> Option<Arc<str>>,
        term: Version,
        now: Moment,
    ) {
        let owned = self.slots.matching(slots, |entry| entry.is_mine);
        self.slots.change_all(slots, |_, entry| entry.forfeit());
        self.expect_earlier_locks();
        self.gain_unpublished(&owned, previous, term, now, true);
        self.publish(slots);
    }
}
