//! Another member may have served this node's slots without its knowledge, for example during a partition. This module
//! blocks requests until such members have said which slots they served, which is called *reconciling* (W5).

use std::sync::{Arc, atomic::Ordering};

use super::{BLOCKED, SlotOwnership};
use crate::{
    Moment,
    ownership::reconciliation::Reconciliation,
    placement::{Slot, SlotSet},
};

impl SlotOwnership {
    /// Applies `change` to the reconciliation state, then blocks or unblocks the active slots to match.
    fn update_reconciliation<T>(&self, change: impl FnOnce(&mut Reconciliation) -> T) -> T {
        let mut claims = self.claims.lock();
        let was_blocking = claims.reconciliation.is_pending();
        let result = change(&mut claims.reconciliation);
        let is_blocking = claims.reconciliation.is_pending();
        if is_blocking != was_blocking {
            for slot in claims.served().iter() {
                if is_blocking {
                    self.phase_byte(slot).fetch_or(BLOCKED, Ordering::AcqRel);
                } else {
                    self.phase_byte(slot).fetch_and(!BLOCKED, Ordering::AcqRel);
                }
            }
        }
        if is_blocking != was_blocking || claims.reconciliation.has_unsent() {
            self.notify_all();
        }
        result
    }

    /// Blocks requests until `members` report which slots they served, or a short timeout passes. `is_starting` means
    /// that this node is about to serve slots that no previous owner handed over.
    pub(crate) fn start_reconciliation(
        &self,
        members: impl IntoIterator<Item = Arc<str>>,
        is_starting: bool,
        now: Moment,
    ) {
        self.update_reconciliation(|reconciliation| reconciliation.await_members(members, is_starting, now));
    }

    /// Returns the members added to the reconciliation since the last call.
    pub(crate) fn take_members_to_reconcile(&self) -> Vec<Arc<str>> {
        self.claims.lock().reconciliation.take_unsent()
    }

    /// Stops waiting for `member` in the given round, because it has responded or is unreachable.
    pub(crate) fn mark_reconciled(&self, member: &str, round: u32) {
        self.update_reconciliation(|reconciliation| reconciliation.record_reply(member, round));
    }

    /// Stops waiting for members whose deadline has passed.
    pub(crate) fn expire_reconciliation(&self, now: Moment) {
        self.update_reconciliation(|reconciliation| reconciliation.expire(now));
    }

    /// Removes and returns the members that missed the deadline. They must still be asked.
    pub(crate) fn take_late_members(&self) -> Vec<Arc<str>> {
        self.claims.lock().reconciliation.take_late()
    }

    /// Returns the round in which requests are waiting for `member`, if they are.
    pub(crate) fn pending_round(&self, member: &str) -> Option<u32> {
        self.claims.lock().reconciliation.pending_round(member)
    }

    /// Returns whether requests are waiting for any member to reconcile.
    pub(crate) fn is_reconciling(&self) -> bool {
        self.claims.lock().reconciliation.is_pending()
    }

    /// Returns whether this node is about to serve for the first time, with slots that no previous owner handed over.
    pub(crate) fn is_starting(&self) -> bool {
        self.claims.lock().reconciliation.is_starting()
    }

    /// Tells the peer `from` which slots this node serves or has served.
    ///
    /// A peer that is starting asks only once, so the answer also includes the slots that this node is still asking
    /// other nodes for. The second set contains only those.
    pub(crate) fn report_slots(
        &self,
        me: &str,
        (from, is_member): (&Arc<str>, bool),
        is_starting: bool,
        now: Moment,
    ) -> (SlotSet, SlotSet) {
        if !self.update_reconciliation(|reconciliation| {
            reconciliation.should_report_slots(me, (from, is_member), is_starting, now)
        }) {
            return (SlotSet::default(), SlotSet::default());
        }
        let claims = self.claims.lock();
        let claimed = if is_starting { claims.claimed_from_others(from) } else { SlotSet::default() };
        (claims.held().union(&claimed), claimed)
    }

    pub(crate) fn in_transit_to_others(&self, member: &str) -> SlotSet {
        self.claims.lock().in_transit_to_others(member)
    }

    /// Returns the slots that this node has served and never released, but has given up regaining.
    pub(crate) fn abandoned(&self) -> SlotSet {
        self.claims.lock().abandoned()
    }

    /// Returns the subset of `slots` that this node holds because their previous owner released them.
    pub(crate) fn acquired_by_release(&self, slots: &SlotSet) -> SlotSet {
        self.claims.lock().acquired_by_release(slots)
    }

    /// Returns whether the previous owner's entries for `slot` may be older than writes made on this node (H2).
    pub(crate) fn is_split(&self, slot: Slot) -> bool {
        self.claims.lock().is_split(slot)
    }

    /// Wakes all tasks waiting for a change of the claim state, and the task that sends claims.
    pub(crate) fn notify_all(&self) {
        self.changed.send_replace(());
        self.work.notify_one();
    }
}
