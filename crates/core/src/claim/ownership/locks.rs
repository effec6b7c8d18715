//! From when on this node grants locks of its slots (rule C4).

use super::SlotOwnership;
use crate::{
    Moment,
    placement::{Slot, SlotSet},
};

impl SlotOwnership {
    /// Until when no locks of a slot are granted; the clock's start: there is nothing to wait for (rule C4).
    pub(crate) fn quiet_until(&self, slot: Slot) -> Moment {
        self.claims.lock().quiet_until(slot)
    }

    /// Those of some slots of which no locks are granted yet, and until when of the last.
    pub(crate) fn quiet_slots(&self, slots: &SlotSet, now: Moment) -> (SlotSet, Moment) {
        self.claims.lock().quiet_slots(slots, now)
    }

    /// The node that had these slots before has said which locks there are.
    pub(crate) fn cancel_quiet(&self, slots: &SlotSet) {
        self.claims.lock().cancel_quiet(slots);
    }

    /// As [`ClaimTable::shorten_quiet`].
    pub(crate) fn shorten_quiet(&self, until: Moment, now: Moment) {
        self.claims.lock().shorten_quiet(until, now);
    }

    /// No locks of these slots are granted until then.
    pub(crate) fn extend_quiet(&self, slots: &SlotSet, until: Moment) {
        self.claims.lock().extend_quiet(slots, until);
    }

    /// Nobody has granted any locks until now.
    pub(crate) fn assume_no_locks(&self) {
        self.claims.lock().assume_no_locks();
    }
}
