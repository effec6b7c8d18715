//! Methods for finding out which node really serves a slot (W5). Each locks the claim table and delegates to it.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use super::{BLOCKED, SlotOwnership};
use crate::{
    Moment, Version,
    ownership::{slots::SlotPhase, state::SlotRole, table::ClaimTable},
    placement::{Slot, SlotSet},
    types::QUIET_PERIOD,
};

impl SlotOwnership {
    /// Returns whether a claim has been sent whose response may still bring slots.
    pub(crate) fn has_claims_in_flight(&self) -> bool {
        self.claims.lock().has_claims_in_flight()
    }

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

    /// Stops trusting the previous owner's entries and locks in those of `slots` that this node holds or is claiming.
    /// Returns them, and the subset that is [renewed](ClaimTable::renew) under `term`. None is released until
    /// it is [purged](Self::mark_purged).
    pub(crate) fn distrust_held(&self, slots: &SlotSet, term: Version, now: Moment) -> (SlotSet, SlotSet) {
        let mut claims = self.claims.lock();
        let held = slots.intersection(&claims.held().union(&claims.slots.claims.union_where(|_| true)));
        claims.extend_quiet(&held, now + QUIET_PERIOD);
        claims.distrust_after_timeout(&held);
        let renewed = self.renew_locked(&mut claims, &held, term);
        claims.slots.change_all(&held.difference(&renewed), |_, entry| {
            entry.pending_purges = entry.pending_purges.saturating_add(1);
        });
        (held, renewed)
    }

    /// Calls [`ClaimTable::renew`], and makes requests for the renewed slots wait. They stay marked active, because
    /// this node must still be able to prove that it owns them when the next member replies.
    pub(super) fn renew_locked(&self, claims: &mut ClaimTable, slots: &SlotSet, term: Version) -> SlotSet {
        let renewed = claims.renew(slots, term);
        renewed.for_each(|slot| self.phase_byte(slot).store(SlotPhase::Active as u8 | BLOCKED, Ordering::Release));
        renewed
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
        self.claims.lock().slots.matching(slots, |entry| entry.state.is_out_of_hops())
    }

    /// Returns those of `slots` for which a release by `from` under `term` would take effect.
    pub(crate) fn awaiting_response(&self, slots: &SlotSet, from: &Arc<str>, term: Version) -> SlotSet {
        let mut table = self.claims.lock();
        let from = table.nodes.id(from);
        table.slots.matching(slots, |entry| {
            entry.state.pending_request().is_some_and(|(target, request)| (target, request.term) == (from, term))
                || entry.state.has_abandoned(from, term)
        })
    }

    /// Returns the slots whose pending claim goes to a node that `is_chosen`.
    pub(crate) fn claimed_from(&self, is_chosen: impl Fn(&str) -> bool) -> SlotSet {
        self.claims.lock().slots_with_claim_where(|_, from| is_chosen(from))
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
        claims.slots.matching(claims.held(), |entry| entry.is_first)
    }

    /// Stops waiting for a response to the claims for `slots` and makes them active.
    ///
    /// Returns the nodes that may still be serving them, each with its slots. A node's first claims are left out, or
    /// every static cluster would distrust its slots after starting node by node.
    pub(crate) fn activate_unanswered_claims(&self, slots: &SlotSet) -> Vec<(Arc<str>, SlotSet)> {
        let mut claims = self.claims.lock();
        let later = claims.slots.claims.iter().filter(|(claim, _)| !claim.is_first);
        let asked: Vec<_> = later.map(|(claim, slots)| (claims.nodes.name(claim.from), slots.clone())).collect();
        let activated = claims.give_up(slots);
        self.publish_locked(&mut claims, &activated);
        let taken = asked.into_iter().map(|(holder, slots)| (holder, slots.intersection(&activated)));
        taken.filter(|(_, slots)| !slots.is_empty()).collect()
    }
}
