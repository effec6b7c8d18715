//! The transitions that only a node with `min_members` makes, or makes for such a peer (Q2, Q3).

use std::sync::Arc;

use super::SlotOwnership;
use crate::{
    Moment, Version,
    placement::{Slot, SlotSet},
    types::QUIET_PERIOD,
};

impl SlotOwnership {
    /// Makes this node claim even a slot that has had no owner in its views.
    pub(crate) fn require_consent(&self) {
        self.claims.lock().needs_consent = true;
    }

    /// Returns those of `slots` that this node holds, claims or has just released. It won't repeat a release of the
    /// others, which would give them a second owner.
    pub(crate) fn renounce_unless_in_use(&self, slots: &SlotSet, now: Moment) -> SlotSet {
        let mut claims = self.claims.lock();
        let known = claims.held().union(&claims.slots.claims.union_where(|_| true)).union(&claims.just_released(now));
        let in_use = claims.in_flight.iter().fold(known, |all, (_, slots)| all.union(slots)).intersection(slots);
        claims.slots.change_all(&slots.difference(&in_use), |_, entry| entry.state.forget_release());
        in_use
    }

    /// Forgets `slots`, and claims those that this node owns from `previous` once they are [purged](Self::mark_purged).
    pub(crate) fn forfeit(
        &self,
        slots: &SlotSet,
        previous: impl Fn(Slot) -> Option<Arc<str>>,
        term: Version,
        now: Moment,
    ) {
        let mut claims = self.claims.lock();
        let owned = claims.slots.matching(slots, |entry| entry.is_mine);
        claims.slots.change_all(slots, |_, entry| entry.forfeit());
        claims.expect_earlier_locks();
        claims.gain(&owned, previous, term, now, true);
        self.publish_locked(&mut claims, slots);
    }

    /// Starts the quiet periods of `slots` again, except where no lock has ever been granted.
    pub(crate) fn restart_quiet(&self, slots: &SlotSet, now: Moment) {
        let mut claims = self.claims.lock();
        let quiet = claims.slots.matching(slots, |entry| entry.quiet_until != Moment::default());
        claims.extend_quiet(&quiet, now + QUIET_PERIOD);
    }
}
