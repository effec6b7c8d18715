//! Methods for finding out which node really serves a slot (W5). Each locks the claim table and delegates to it.

use std::{sync::Arc, time::Duration};

use super::SlotOwnership;
use crate::{
    Moment, Version,
    claim::state::SlotRole,
    placement::{Slot, SlotSet},
};

impl SlotOwnership {
    pub(crate) fn held_and_in_transit(&self, now: Moment) -> (SlotSet, SlotSet) {
        self.claims.lock().held_and_in_transit(now)
    }

    /// Returns the term under which this incarnation last acquired `slot`.
    pub(crate) fn acquired_term(&self, slot: Slot) -> Version {
        self.claims.lock().slots.get(slot).acquired_term()
    }

    pub(crate) fn distrust(&self, slots: &SlotSet, now: Moment) {
        self.claims.lock().distrust(slots, now);
    }

    pub(crate) fn distrust_after_timeout(&self, slots: &SlotSet) {
        self.claims.lock().distrust_after_timeout(slots);
    }

    /// Starts claiming `slots` from nodes that served them although this node's view named another owner. Flags those
    /// nodes' entries as possibly stale under the same lock, so that no claim is answered in between.
    pub(crate) fn gain_distrusted(
        &self,
        slots: &SlotSet,
        holder: impl Fn(Slot) -> Option<Arc<str>>,
        term: Version,
        now: Moment,
    ) {
        let mut claims = self.claims.lock();
        claims.gain(slots, holder, term, now, false);
        claims.distrust(slots, now);
        self.publish_locked(&mut claims, slots);
    }

    pub(crate) fn redirect(&self, slots: &SlotSet, holder: &Arc<str>, now: Moment) -> SlotSet {
        self.claims.lock().redirect(slots, holder, now)
    }

    pub(crate) fn follow_trail(&self, slots: &SlotSet, releaser: &Arc<str>) -> SlotSet {
        self.claims.lock().follow_trail(slots, releaser)
    }

    /// Returns whether this node has released `slot` to a peer, and not claimed it since.
    pub(crate) fn is_released(&self, slot: Slot) -> bool {
        matches!(self.claims.lock().slots.get(slot).state.role(), SlotRole::Released { .. })
    }

    /// Returns those of `slots` whose claims may follow no further redirect.
    pub(crate) fn out_of_hops(&self, slots: &SlotSet) -> SlotSet {
        let claims = self.claims.lock();
        let ended = claims.slots.entries(slots).filter(|(entry, _)| entry.state.is_out_of_hops());
        ended.fold(SlotSet::default(), |all, (_, slots)| all.union(&slots))
    }

    /// Returns the slots that this node is claiming from `from` under `term`.
    pub(crate) fn awaiting_response(&self, from: &str, term: Version) -> SlotSet {
        let table = self.claims.lock();
        table
            .slots
            .claims
            .union_where(|claim| claim.request.term == term && **table.nodes.name_ref(claim.from) == *from)
    }

    pub(crate) fn overdue(&self, wait: impl Fn(&str) -> Option<Duration>, lease: Duration, now: Moment) -> SlotSet {
        self.claims.lock().overdue(wait, lease, now)
    }

    /// Returns the slots with a pending claim that is not from this node's start, selected by when they were gained.
    pub(crate) fn claimed_after_start(&self, is_chosen: impl Fn(Moment) -> bool) -> SlotSet {
        self.claims.lock().slots_with_claim_where(|claim, _| !claim.is_first && is_chosen(claim.gained_at))
    }

    /// Keeps the claims of `slots` from timing out while their target is a member, even if it has refused them before.
    pub(crate) fn wait_for_listed_holders(&self, slots: &SlotSet) {
        self.claims.lock().slots.change_all(slots, |_, entry| entry.is_first = false);
    }

    /// Returns the slots that this node holds by the claims that it made when it started.
    pub(crate) fn held_since_start(&self) -> SlotSet {
        let claims = self.claims.lock();
        let first = claims.slots.entries(claims.held()).filter(|(entry, _)| entry.is_first);
        first.fold(SlotSet::default(), |all, (_, slots)| all.union(&slots))
    }

    /// Stops waiting for a response to the claims for `slots` and makes them active.
    pub(crate) fn activate_unanswered_claims(&self, slots: &SlotSet) {
        let mut claims = self.claims.lock();
        let activated = claims.give_up(slots);
        self.publish_locked(&mut claims, &activated);
    }
}
