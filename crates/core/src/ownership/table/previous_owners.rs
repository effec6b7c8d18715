//! The transitions for a claim whose target never held the slot, or does not answer (W5).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::ClaimTable;
use crate::{
    Moment, Version,
    ownership::state::SlotRole,
    placement::{Slot, SlotSet},
    types::QUIET_PERIOD,
};

impl ClaimTable {
    /// Returns the slots that this node holds, and the slots that may still be on their way from it to a new owner. The
    /// second set covers unconfirmed releases. It also covers very recent ones, because the new owner may have answered
    /// the same question just before it got the slots.
    ///
    /// A slot that this node is regaining without having released it counts as held. Otherwise two concurrent searches
    /// would find the slot nowhere, and both nodes would serve it.
    pub(crate) fn held_and_in_transit(&self, now: Moment) -> (SlotSet, SlotSet) {
        if self.reconciliation.is_starting() {
            // A starting node has served nothing yet, so it reports only slots that were released to it
            // (`reconciliation.rs`).
            return (self.slots.acquired_by_release(&self.slots.held), SlotSet::default());
        }
        let released = self.slots.retained.union_where(|_| true);
        let in_transit = self.slots.matching(&released, |entry| entry.state.is_in_transit());
        let claimed = self.slots.claims.union_where(|claim| !claim.request.is_polite);
        let regained = self.slots.matching(&claimed, |entry| entry.is_unreleased);
        // A slot that this node has given up regaining may still have a write at the origin.
        let in_transit = in_transit.union(&self.slots.abandoned());
        (self.slots.held.union(&regained), in_transit.union(&self.slots.just_released(now)))
    }

    /// Returns the slots that this node has released without a confirmation, except those that went to `member`.
    pub(crate) fn in_transit_to_others(&self, member: &str) -> SlotSet {
        let released = self.slots.retained.union_where(|_| true);
        self.slots.matching(&released, |entry| {
            entry.state.is_in_transit()
                && matches!(entry.state.role(), SlotRole::Released { to } if **self.nodes.name_ref(*to) != *member)
        })
    }

    /// Starts claiming `slots` from nodes that served them although this node's view named another owner. Flags those
    /// nodes' entries as possibly stale under the same lock, so that no claim is answered in between.
    pub(crate) fn gain_distrusted(
        &mut self,
        slots: &SlotSet,
        previous_owner: impl Fn(Slot) -> Option<Arc<str>>,
        term: Version,
        now: Moment,
    ) {
        self.gain_unpublished(slots, previous_owner, term, now, false);
        self.slots.distrust(slots, now);
        self.publish(slots);
    }

    /// Redirects the pending claims of `slots` to `previous_owner`, and returns the redirected slots.
    pub(crate) fn redirect(&mut self, slots: &SlotSet, previous_owner: &Arc<str>, now: Moment) -> SlotSet {
        let previous_owner = self.nodes.id(previous_owner);
        self.slots.change_some(slots, |entry| {
            let is_redirected = entry.state.redirect(previous_owner);
            if is_redirected {
                // The previous owner may have granted leases and locks until now.
                entry.gained_at = now;
                entry.quiet.extend_to(now + QUIET_PERIOD);
            }
            is_redirected
        })
    }

    /// Redirects the pending claims of `slots` to a member that released them and knows where they went. Returns the
    /// redirected slots.
    pub(crate) fn follow_trail(&mut self, slots: &SlotSet, releaser: &Arc<str>) -> SlotSet {
        let releaser = self.nodes.id(releaser);
        self.slots.change_some(slots, |entry| entry.state.follow_trail(releaser))
    }

    /// Returns those of `slots` for which a release by `from` under `term` would take effect.
    pub(crate) fn awaiting_response(&mut self, slots: &SlotSet, from: &Arc<str>, term: Version) -> SlotSet {
        let from = self.nodes.id(from);
        self.slots.matching(slots, |entry| match entry.state.pending_request() {
            Some((target, request)) => target == from && request.term == term,
            None => entry.state.has_abandoned(from, term),
        })
    }

    /// Returns the slots whose pending claim goes to a node that `is_chosen`.
    pub(crate) fn claimed_from(&self, is_chosen: impl Fn(&str) -> bool) -> SlotSet {
        self.slots_with_claim_where(|_, from| is_chosen(from))
    }

    /// Returns the slots with a pending claim that is not from this node's start, selected by when they were gained.
    pub(crate) fn claimed_after_start(&self, is_chosen: impl Fn(Moment) -> bool) -> SlotSet {
        self.slots_with_claim_where(|claim, _| !claim.is_first_claim && is_chosen(claim.gained_at))
    }

    /// Returns the slots whose claims have timed out. The first claim after a start waits for `lease`. Other claims
    /// wait as long as `wait` specifies for their target, or forever if it returns `None`.
    pub(crate) fn overdue(&self, wait: impl Fn(&str) -> Option<Duration>, lease: Duration, now: Moment) -> SlotSet {
        self.slots_with_claim_where(|claim, from| {
            let wait = if claim.is_first_claim { Some(lease) } else { wait(from) };
            wait.is_some_and(|wait| now >= claim.gained_at + wait)
        })
    }

    /// Keeps `slots` from moving on until they are [marked as purged](Self::mark_purged).
    pub(crate) fn hold(&mut self, slots: &SlotSet) {
        self.slots.change_all(slots, |_, entry| entry.pending_purges += 1);
    }

    /// Returns the slots that this node holds, and whose old entries have been purged.
    ///
    /// A starting node may still give up the slots that nobody has released to it, and then hands nothing over. Its
    /// copies of them would look like those of a failed owner, so it waits.
    pub(crate) fn ready_for_values(&self) -> SlotSet {
        let lost = self.slots.lost.difference(&self.reserved);
        let clean = self.slots.served.union(&self.slots.matching(&lost, |entry| entry.pending_purges == 0));
        if self.reconciliation.is_starting() { self.slots.acquired_by_release(&clean) } else { clean }
    }

    /// Groups held `slots` by the term in which they were acquired, and the node that has released them, if any.
    pub(crate) fn acquisitions(&self, slots: &SlotSet) -> BTreeMap<(Version, Option<Arc<str>>), SlotSet> {
        let mut acquisitions: BTreeMap<_, SlotSet> = BTreeMap::new();
        for (entry, slots) in self.slots.entries(slots) {
            let releaser = entry.handoff().map(|window| self.nodes.name(window.from));
            let same = acquisitions.entry((entry.acquired_term(), releaser)).or_default();
            same.insert_all(&slots);
        }
        acquisitions
    }

    /// Stops waiting for a response to the claims for `slots` and makes them active. The caller must
    /// [publish](Self::publish) them.
    ///
    /// Returns the activated slots, and the previous owners that may still be serving them, each with its slots. The
    /// targets of a node's first claims are left out, or every static cluster would distrust its slots after starting
    /// node by node.
    pub(crate) fn activate_unanswered_claims(&mut self, slots: &SlotSet) -> (SlotSet, Vec<(Arc<str>, SlotSet)>) {
        let activated = self.slots_with_claim_where(|_, _| true).intersection(slots);
        let mut previous_owners = Vec::new();
        for (claim, claimed) in self.slots.claims.iter().filter(|(claim, _)| !claim.is_first_claim) {
            let taken = claimed.intersection(&activated);
            if !taken.is_empty() {
                previous_owners.push((self.nodes.name(claim.from), taken));
            }
        }
        self.slots.change_all(&activated, |_, entry| entry.state.take_over());
        (activated, previous_owners)
    }
}
