//! The part of [`ClaimTable`] that builds claims, answers them and applies the responses.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::{ClaimTable, HANDOFF_TIME, activation::Activation};
use crate::{
    Moment, Version,
    message::{ClaimResponse, SlotsClaim},
    ownership::{
        claim::{ClaimDecision, ClaimRequest, ClaimStep},
        entry::SlotEntry,
        node_names::NodeId,
        outcomes::{ClaimProgress, ReleaseOutcome},
        phases::SlotPhase,
        retention::{OfferStage, Retention},
        state::SlotRole,
    },
    placement::SlotSet,
    support::{Rule, is_enabled},
};

/// How long after gaining a slot a node refuses claims of it while its own is in flight. Two nodes may be claiming from
/// each other, so one must yield in the end.
const YIELD_DELAY_MAX: Duration = Duration::from_secs(1);

impl ClaimTable {
    /// Returns the claims to send and their recipients. Identical claims to one peer are merged.
    pub(crate) fn claims_to_send(&self) -> Vec<(Arc<str>, SlotsClaim)> {
        let mut requests: BTreeMap<(NodeId, ClaimRequest), SlotSet> = BTreeMap::new();
        for (claim, slots) in self.slots.claims.iter().filter(|(claim, _)| !claim.awaits_purge) {
            // The release would purge the entries that the peer has yet to fetch (H1).
            let slots =
                if claim.request.is_polite { slots.difference(&self.expected_later(slots)) } else { slots.clone() };
            if !slots.is_empty() {
                let merged = requests.entry((claim.from, claim.request)).or_default();
                merged.insert_all(&slots);
            }
        }
        let named = |((to, request), slots)| (self.nodes.name(to), self.to_claim_message(request, slots));
        requests.into_iter().map(named).collect()
    }

    /// Handles a peer's claim and returns the response for each slot.
    pub(in crate::ownership) fn handle_claim(
        &mut self,
        claimer: &Arc<str>,
        claim: &SlotsClaim,
        now: Moment,
    ) -> ReleaseOutcome {
        let claimer = self.nodes.id(claimer);
        let request = self.intern_claim(claim);
        let mut decisions: BTreeMap<ClaimDecision, SlotSet> = BTreeMap::new();
        let mut respond = |decision, slots: &SlotSet| {
            let merged = decisions.entry(decision).or_default();
            merged.insert_all(slots);
        };

        let reserved = claim.slots.intersection(&self.reserved);
        let postponed = reserved.union(&self.arriving(&claim.slots, now));
        for (entry, slots) in self.slots.entries(&postponed) {
            respond(refuse_for_now(entry), &slots);
        }

        let mut outcome = ReleaseOutcome::default();
        self.slots.change_all(&claim.slots.difference(&postponed), |slots, entry| {
            let decision = if entry.must_postpone_release() {
                refuse_for_now(entry)
            } else {
                decide_claim(entry, slots, claimer, request, now, &mut outcome)
            };
            respond(decision, slots);
        });
        for (decision, slots) in decisions {
            outcome.responses.push((slots, self.to_response_message(decision)));
        }
        outcome
    }

    /// Returns those of `slots` whose release may be on its way to this node. Yielding them now could strand them:
    ///
    /// 1. `a` releases a slot to this node. Before the response arrives, this node yields to `b`.
    /// 2. A view takes the slot from `b` before it has asked `a`.
    /// 3. The next owner's claim is redirected in a circle, and `a` keeps its entries for a node that does not want
    ///    them.
    fn arriving(&self, slots: &SlotSet, now: Moment) -> SlotSet {
        let in_flight = self.in_flight.iter().fold(SlotSet::default(), |all, (_, slots)| all.union(slots));
        self.slots.matching(&in_flight.intersection(slots), |entry| {
            matches!(entry.state.role(), SlotRole::Claiming(_) | SlotRole::Abandoned { .. })
                && now < entry.gained_at + YIELD_DELAY_MAX
        })
    }

    /// Handles the response of `from` to the claim with `term`. `fresh` must be greater than every known term,
    /// including those in the response. The caller must purge stale entries and then [publish](Self::publish) the newly
    /// active slots.
    pub(crate) fn handle_response(
        &mut self,
        from: &Arc<str>,
        term: Version,
        responses: Vec<(SlotSet, ClaimResponse)>,
        fresh: Version,
        now: Moment,
    ) -> ClaimProgress {
        let from = self.nodes.id(from);
        let mut progress = ClaimProgress::default();
        for (slots, response) in responses {
            let decision = self.intern_response(response);
            self.slots.change_all(&slots, |slots, entry| {
                let before = *entry;
                let step = entry.state.handle_response(self.me, from, term, decision, fresh);
                match step {
                    ClaimStep::Ignore | ClaimStep::FollowRedirect => {}
                    ClaimStep::Activate | ClaimStep::Resume | ClaimStep::Hold => {
                        let activation = Activation { before: &before, responder: from, term, decision, step };
                        activation.apply(entry, now);
                        activation.report(slots, &mut progress);
                    }
                    ClaimStep::RetryLater => {
                        progress.is_refused = true;
                        // The responder does not list this node as a member, and serves the slot while we retry.
                        let is_deferred = before.phase() != SlotPhase::Inactive && entry.phase() == SlotPhase::Inactive;
                        if is_deferred {
                            // The responder may stay listed after it has died, so time out as a starting node does.
                            entry.is_first_claim = true;
                            entry.is_intact = false;
                            progress.deferred.insert_all(slots);
                        }
                    }
                }
            });
        }
        progress
    }

    /// Handles the claimer's confirmation that it stored the state sent with the release. Returns the newly confirmed
    /// slots.
    pub(crate) fn handle_confirm(&mut self, claimer: &Arc<str>, term: Version, slots: &SlotSet) -> SlotSet {
        let claimer = self.nodes.id(claimer);
        self.slots.change_some(slots, |entry| entry.state.handle_confirm(claimer, term))
    }

    fn intern_claim(&mut self, claim: &SlotsClaim) -> ClaimRequest {
        let SlotsClaim { term, last_active_term, is_polite, .. } = *claim;
        let redirected_by = claim.redirected_by.as_ref().map(|(name, waiver)| (self.nodes.id(name), *waiver));
        ClaimRequest { term, last_active_term, redirected_by, is_polite }
    }

    fn intern_response(&mut self, response: ClaimResponse) -> ClaimDecision {
        match response {
            ClaimResponse::Released { was_active } => ClaimDecision::Released { was_active },
            ClaimResponse::Refused { known, owner } => {
                ClaimDecision::Refused { known, owner: owner.map(|owner| self.nodes.id(&owner)) }
            }
            ClaimResponse::Redirect { at, waiver } => ClaimDecision::Redirect { at: self.nodes.id(&at), waiver },
        }
    }

    fn to_claim_message(&self, request: ClaimRequest, slots: SlotSet) -> SlotsClaim {
        let ClaimRequest { term, last_active_term, redirected_by, is_polite } = request;
        let redirected_by = redirected_by.map(|(node, waiver)| (self.nodes.name(node), waiver));
        SlotsClaim { term, last_active_term, redirected_by, is_polite, slots }
    }

    fn to_response_message(&self, decision: ClaimDecision) -> ClaimResponse {
        match decision {
            ClaimDecision::Released { was_active } => ClaimResponse::Released { was_active },
            ClaimDecision::Refused { known, owner } => {
                ClaimResponse::Refused { known, owner: owner.map(|owner| self.nodes.name(owner)) }
            }
            ClaimDecision::Redirect { at, waiver } => ClaimResponse::Redirect { at: self.nodes.name(at), waiver },
        }
    }
}

/// Returns a refusal that changes nothing on this node. The claimer will retry shortly.
fn refuse_for_now(entry: &SlotEntry) -> ClaimDecision {
    ClaimDecision::Refused { known: entry.state.last_active_term(), owner: None }
}

/// Applies a peer's claim to the `slots` that share `entry`, and adds the effects to `outcome`.
fn decide_claim(
    entry: &mut SlotEntry,
    slots: &SlotSet,
    claimer: NodeId,
    request: ClaimRequest,
    now: Moment,
    outcome: &mut ReleaseOutcome,
) -> ClaimDecision {
    let before = *entry;
    let was_held = before.held_term().is_some();
    if was_held {
        entry.is_unreleased = false;
    }
    let decision = entry.state.handle_claim(claimer, request, entry.is_mine);
    if !is_enabled(Rule::C2) {
        entry.state = before.state;
    }
    match decision {
        ClaimDecision::Released { was_active } => {
            entry.is_intact = false;
            // If the slot was already released to an earlier claim, offer its entries again. That claimer may have
            // given up before it received any.
            let is_retained_for_other_claim = entry.retained.is_some_and(|retention| retention.term() != request.term);
            if was_held || (was_active && is_retained_for_other_claim) {
                let until = now + HANDOFF_TIME;
                entry.retained =
                    Some(Retention::Released { term: request.term, offer: OfferStage::UniqueValues, until });
                outcome.to_hand_off.insert_all(slots);
            }
        }
        ClaimDecision::Redirect { at, .. } => {
            entry.is_intact = false;
            // Distrust applies to the node that this one was claiming from, not to a later owner.
            let is_own_target = match *entry.state.role() {
                SlotRole::Abandoned { from } | SlotRole::Yielded { from, .. } => from == at,
                _ => false,
            };
            if is_own_target && entry.is_unreleased {
                // The target never got this node's release, so it may lack this node's writes and locks (H2).
                entry.is_unreleased = false;
                entry.distrust_previous_owner();
            }
            if is_own_target && entry.is_distrusted() {
                outcome.distrusted.insert_all(slots);
            }
        }
        // An intact slot stays intact. The stores still have its entries, which a release to this node must purge.
        ClaimDecision::Refused { .. } => {}
    }
    entry.grace_until = None;
    outcome.decided.insert_all(slots);
    if before.phase() != SlotPhase::Inactive && entry.phase() == SlotPhase::Inactive {
        outcome.stopped.insert_all(slots);
    }
    decision
}
