//! Quiet periods: after gaining a slot, a node grants no locks in it until earlier locks are known or have expired
//! (C4).

use super::SlotOwnership;
use crate::{
    Moment,
    placement::{Slot, SlotSet},
};

impl SlotOwnership {
    /// Returns the end of the slot's quiet period, during which no locks are granted (C4). `Moment::default()` means
    /// that there is none.
    pub(crate) fn quiet_until(&self, slot: Slot) -> Moment {
        self.claims.lock().quiet_until(slot)
    }

    /// Returns the subset of `slots` that cannot grant locks yet, and when the last quiet period ends.
    pub(crate) fn quiet_slots(&self, slots: &SlotSet, now: Moment) -> (SlotSet, Moment) {
        self.claims.lock().quiet_slots(slots, now)
    }

    /// Cancels the quiet period that the claim started, because the previous owner has reported its locks.
    pub(crate) fn cancel_quiet(&self, slots: &SlotSet) {
        self.claims.lock().cancel_quiet(slots);
    }

    /// Caps the quiet period of slots taken without a release. See [`ClaimTable::shorten_quiet`].
    pub(crate) fn shorten_quiet(&self, until: Moment, now: Moment) {
        self.claims.lock().shorten_quiet(until, now);
    }

    /// Prevents locks in `slots` from being granted before `until`.
    pub(crate) fn extend_quiet(&self, slots: &SlotSet, until: Moment) {
        self.claims.lock().extend_quiet(slots, until);
    }

    /// Declares that no lock has been granted so far, which ends all quiet periods.
    pub(crate) fn assume_no_locks(&self) {
        self.claims.lock().assume_no_locks();
    }
}
