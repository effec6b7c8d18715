//! Quiet periods: after gaining a slot, a node grants no locks in it until earlier locks are known or have expired
//! (C4).

use super::{slots::SlotStates, state::SlotRole};
use crate::{Moment, placement::SlotSet, types::QUIET_PERIOD};

impl SlotStates {
    /// Returns those of `slots` in which this node may not grant locks yet, and when the longest wait ends.
    pub(crate) fn quiet_slots(&self, slots: &SlotSet, now: Moment) -> (SlotSet, Moment) {
        self.filter_unexpired(slots, now, |entry| entry.quiet_until)
    }

    /// Like [`quiet_slots`](Self::quiet_slots), for all slots that this node serves.
    pub(crate) fn served_quiet_slots(&self, now: Moment) -> (SlotSet, Moment) {
        self.quiet_slots(&self.served, now)
    }

    /// Prevents locks in `slots` from being granted before `until`.
    pub(crate) fn extend_quiet(&mut self, slots: &SlotSet, until: Moment) {
        self.change_all(slots, |_, entry| entry.quiet_until = entry.quiet_until.max(until));
    }

    /// Stops waiting for the previous owner's locks in `slots` to expire, because it has now listed them. A wait that
    /// began before the claim still applies.
    pub(crate) fn cancel_quiet(&mut self, slots: &SlotSet) {
        self.change_all(slots, |_, entry| entry.quiet_until = entry.quiet_before);
    }

    /// Lets this node grant locks from `until` at the latest, in the slots that nobody released to it. The caller must
    /// know that all locks from earlier owners expire by then.
    pub(crate) fn shorten_quiet(&mut self, until: Moment, now: Moment) {
        let (held, until) = (self.held.clone(), if until <= now { Moment::default() } else { until });
        self.change_all(&held, |_, entry| {
            if matches!(entry.state.role(), SlotRole::Active { unilateral: true }) {
                entry.quiet_until = entry.quiet_until.min(until);
            }
        });
    }

    /// Ends the quiet periods of `slots`, except those that began after `time`.
    pub(crate) fn end_quiet_begun_by(&mut self, slots: &SlotSet, time: Moment) {
        self.change_all(slots, |_, entry| {
            if entry.quiet_until <= time + QUIET_PERIOD && entry.gained_at <= time {
                (entry.quiet_until, entry.quiet_before) = (Moment::default(), Moment::default());
            }
        });
    }

    /// Lets this node grant locks in `slots` from `until` at the latest (X2). Skips the slots whose wait began after
    /// `time`, and returns the others.
    pub(crate) fn limit_quiet_begun_by(&mut self, slots: &SlotSet, time: Moment, until: Moment) -> SlotSet {
        self.change_some(&slots.intersection(&self.served), |entry| {
            let is_covered = entry.quiet_until <= time + QUIET_PERIOD && entry.gained_at <= time;
            if is_covered {
                (entry.quiet_until, entry.quiet_before) = (entry.quiet_until.min(until), entry.quiet_before.min(until));
            }
            is_covered
        })
    }

    /// Starts the quiet periods of `slots` again, except where no lock has ever been granted.
    pub(crate) fn restart_quiet(&mut self, slots: &SlotSet, now: Moment) {
        let quiet = self.matching(slots, |entry| entry.quiet_until != Moment::default());
        self.extend_quiet(&quiet, now + QUIET_PERIOD);
    }

    /// Records that whichever node holds `slots` may have served them on the other side of a network partition. Its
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
        self.change_all(slots, |_, entry| entry.distrust_holder());
    }
}
