//! Requests that wait for the word of members which may have acted unknown to this node (rule W5).

use std::sync::{Arc, atomic::Ordering};

use super::{super::reconciliation::Reconciliation, BLOCKED, SlotOwnership};
use crate::{
    Moment,
    placement::{Slot, SlotSet},
};

impl SlotOwnership {
    /// Changes for whose word requests wait.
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

    /// Requests wait until these members have said what they did, for a moment at most. `is_starting`: nobody gave this node its slots.
    pub(crate) fn start_reconciliation(
        &self,
        members: impl IntoIterator<Item = Arc<str>>,
        is_starting: bool,
        now: Moment,
    ) {
        self.update_reconciliation(|reconciliation| reconciliation.await_members(members, is_starting, now));
    }

    /// The members whom requests have come to wait for since this was last asked.
    pub(crate) fn take_members_to_reconcile(&self) -> Vec<Arc<str>> {
        self.claims.lock().reconciliation.take_unsent()
    }

    /// A member that was asked by this call has said what it did, or can't be asked.
    pub(crate) fn mark_reconciled(&self, member: &str, round: u32) {
        self.update_reconciliation(|reconciliation| reconciliation.record_reply(member, round));
    }

    /// Ends the wait for those who take too long.
    pub(crate) fn expire_reconciliation(&self, now: Moment) {
        self.update_reconciliation(|reconciliation| reconciliation.expire(now));
    }

    /// Those who took too long, and are to be asked all the same.
    pub(crate) fn take_late_members(&self) -> Vec<Arc<str>> {
        self.claims.lock().reconciliation.take_late()
    }

    /// By which call requests wait for a member's word; `None`: they don't.
    pub(crate) fn pending_round(&self, member: &str) -> Option<u32> {
        self.claims.lock().reconciliation.pending_round(member)
    }

    /// Whether requests wait for some member's word.
    pub(crate) fn is_reconciling(&self) -> bool {
        self.claims.lock().reconciliation.is_pending()
    }

    /// Whether nobody gave this node its slots, and it has answered for none yet.
    pub(crate) fn is_starting(&self) -> bool {
        self.claims.lock().reconciliation.is_starting()
    }

    /// What `from` is told that asks which slots this node acts for or acted for. One that begins is told of those, too, that this node is about
    /// to have: it asks no more. The second set has those alone.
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

    /// Those of some slots that this node holds because their former owner released them to it.
    pub(crate) fn acquired_by_release(&self, slots: &SlotSet) -> SlotSet {
        self.claims.lock().acquired_by_release(slots)
    }

    /// Whether what who had the slot before holds may be older than what was written here (rule H2).
    pub(crate) fn is_split(&self, slot: Slot) -> bool {
        self.claims.lock().is_split(slot)
    }

    /// The claims or what they go by changed: has those look again who wait for a change, and who sends claims.
    pub(crate) fn notify_all(&self) {
        self.changed.send_replace(());
        self.work.notify_one();
    }
}
