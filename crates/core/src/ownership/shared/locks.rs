//! Quiet periods: after gaining a slot, a node grants no locks in it until earlier locks are known or have expired
//! (C4).

use super::SlotOwnership;
use crate::{
    Moment,
    placement::{Slot, SlotSet},
    types::QUIET_PERIOD,
};

impl SlotOwnership {
    /// Returns the time before which this node grants no locks in `slot`, because clients may still hold locks from an
    /// earlier owner (C4). `Moment::default()` means no wait.
    pub(crate) fn quiet_until(&self, slot: Slot) -> Moment {
        self.claims.lock().quiet_until(slot)
    }

    /// Returns the `slots` in which this node may not grant locks yet, and when the last of those waits ends.
    pub(crate) fn quiet_slots(&self, slots: &SlotSet, now: Moment) -> (SlotSet, Moment) {
        self.claims.lock().quiet_slots(slots, now)
    }

    /// Stops waiting for the previous owner's locks in `slots` to expire, because it has reported their holders.
    pub(crate) fn cancel_quiet(&self, slots: &SlotSet) {
        self.claims.lock().cancel_quiet(slots);
    }

    /// Ends the wait for an earlier owner's locks by `until`, in slots that no node handed over to this one. See
    /// [`ClaimTable::shorten_quiet`](super::ClaimTable::shorten_quiet).
    pub(crate) fn shorten_quiet(&self, until: Moment, now: Moment) {
        self.claims.lock().shorten_quiet(until, now);
    }

    /// Ends the quiet periods of `slots`, except those that began after `time`.
    pub(crate) fn end_quiet_begun_by(&self, slots: &SlotSet, time: Moment) {
        self.claims.lock().slots.change_all(slots, |_, entry| {
            if entry.quiet_until <= time + QUIET_PERIOD && entry.gained_at <= time {
                (entry.quiet_until, entry.quiet_before) = (Moment::default(), Moment::default());
            }
        });
    }

    /// Prevents locks in `slots` from being granted before `until`.
    pub(crate) fn extend_quiet(&self, slots: &SlotSet, until: Moment) {
        self.claims.lock().extend_quiet(slots, until);
    }

    /// Declares that no node has granted a lock so far, so this node need not wait for any to expire.
    pub(crate) fn assume_no_locks(&self) {
        self.claims.lock().assume_no_locks();
    }

    /// Makes this node wait for earlier locks again, even in slots that have no owner in its previous view.
    pub(crate) fn expect_earlier_locks(&self) {
        self.claims.lock().expect_earlier_locks();
    }
}
