//! Quiet periods: after gaining a slot, a node grants no locks in it until earlier locks are known or have expired
//! (C4).

use super::{
    entry::{EXPIRED, SlotEntry},
    slots::SlotStates,
    state::SlotRole,
};
use crate::{Moment, placement::SlotSet, types::QUIET_PERIOD};

/// One slot's wait for the locks that clients may still hold from a previous owner.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct QuietPeriod {
    /// This node grants no locks in the slot before this time.
    pub(super) until: Moment,
    /// The end of the wait if the previous owner lists its locks. It covers the locks that the list may lack.
    pub(super) floor: Moment,
}

impl QuietPeriod {
    pub(super) const NONE: Self = Self { until: EXPIRED, floor: EXPIRED };

    pub(super) fn extend_to(&mut self, until: Moment) {
        self.until = self.until.max(until);
    }

    /// Returns whether the slot has needed a wait, even if that wait is over.
    fn was_needed(self) -> bool {
        self.until != EXPIRED
    }
}

impl SlotStates {
    /// Returns those of `slots` in which this node may not grant locks yet, and when the longest wait ends.
    pub(crate) fn quiet_slots(&self, slots: &SlotSet, now: Moment) -> (SlotSet, Moment) {
        self.filter_unexpired(slots, now, |entry| entry.quiet.until)
    }

    /// Like [`quiet_slots`](Self::quiet_slots), for all slots that this node serves.
    pub(crate) fn served_quiet_slots(&self, now: Moment) -> (SlotSet, Moment) {
        self.quiet_slots(&self.served, now)
    }

    /// Prevents locks in `slots` from being granted before `until`.
    pub(crate) fn extend_quiet(&mut self, slots: &SlotSet, until: Moment) {
        self.change_all(slots, |_, entry| entry.quiet.extend_to(until));
    }

    /// Stops waiting for the previous owner's locks in `slots` to expire, because it has now listed them. A wait that
    /// began before the claim still applies.
    pub(crate) fn cancel_quiet(&mut self, slots: &SlotSet) {
        self.change_all(slots, |_, entry| entry.quiet.until = entry.quiet.floor);
    }

    /// Lets this node grant locks from `until` at the latest, in the slots that nobody released to it. The caller must
    /// know that all locks from earlier owners expire by then.
    pub(crate) fn shorten_quiet(&mut self, until: Moment, now: Moment) {
        let held = self.held.clone();
        let until = if until <= now { EXPIRED } else { until };
        self.change_all(&held, |_, entry| {
            if matches!(entry.state.role(), SlotRole::Active { unilateral: true }) {
                entry.quiet.until = entry.quiet.until.min(until);
            }
        });
    }

    /// Ends the quiet periods of `slots`, except those that began after `time`.
    pub(crate) fn end_quiet_begun_by(&mut self, slots: &SlotSet, time: Moment) {
        self.change_all(slots, |_, entry| {
            if quiet_began_by(entry, time) {
                entry.quiet = QuietPeriod::NONE;
            }
        });
    }

    /// Lets this node grant locks in `slots` from `until` at the latest (X2). Skips the slots whose wait began after
    /// `time`, and returns the others.
    pub(crate) fn limit_quiet_begun_by(&mut self, slots: &SlotSet, time: Moment, until: Moment) -> SlotSet {
        self.change_some(&slots.intersection(&self.served), |entry| {
            let is_covered = quiet_began_by(entry, time);
            if is_covered {
                entry.quiet.until = entry.quiet.until.min(until);
                entry.quiet.floor = entry.quiet.floor.min(until);
            }
            is_covered
        })
    }

    /// Starts the quiet periods of `slots` again, except where no lock has ever been granted.
    pub(crate) fn restart_quiet(&mut self, slots: &SlotSet, now: Moment) {
        let quiet = self.matching(slots, |entry| entry.quiet.was_needed());
        self.extend_quiet(&quiet, now + QUIET_PERIOD);
    }

    /// Records that the previous owner of `slots` may have served them on the other side of a network partition. Its
    /// cached entries may then be stale, and its list of locks may be incomplete (H2, C4).
    ///
    /// The other side may have granted locks until `now`, so the quiet period starts over. A claim-back has not even
    /// started one:
    ///
    /// 1. `b` replaces the paused `a`, and grants a lock. `a` returns, and `b` starts to claim the slot from it.
    /// 2. This node claims the slot back from `b`, which redirects it to `a`.
    /// 3. `a` releases the slot with a list that lacks the lock.
    pub(crate) fn distrust(&mut self, slots: &SlotSet, now: Moment) {
        self.extend_quiet(&slots.difference(&self.held), now + QUIET_PERIOD);
        self.distrust_after_timeout(slots);
    }

    /// Like [`distrust`](Self::distrust), for claims whose target did not respond. The quiet period that began with the
    /// claim covers that node's locks, so it is kept but not extended.
    pub(crate) fn distrust_after_timeout(&mut self, slots: &SlotSet) {
        self.change_all(slots, |_, entry| entry.distrust_previous_owner());
    }
}

/// Returns whether the slot was gained, and its quiet period last started, at `time` or earlier.
fn quiet_began_by(entry: &SlotEntry, time: Moment) -> bool {
    entry.gained_at <= time && entry.quiet.until <= time + QUIET_PERIOD
}
