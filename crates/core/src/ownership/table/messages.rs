//! The part of [`ClaimTable`] that builds claims, answers them and applies the responses.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::{ClaimTable, HANDOFF_TIME, RESUME_TIME};
use crate::{
    Moment, Version,
    message::{ClaimResponse, SlotsClaim},
    ownership::{
        entry::{HandoffStage, HandoffWindow},
        outcomes::{ClaimProgress, ReleaseOutcome},
        phases::SlotPhase,
        state::{ClaimDecision, ClaimRequest, ClaimStep, NodeId, SlotRole},
    },
    placement::SlotSet,
    support::{Rule, is_enabled},
    types::QUIET_PERIOD,
};

/// How long after gaining a slot a node refuses claims of it while its own is in flight. Two nodes may be claiming from
/// each other, so one must yield in the end.
const YIELD_DELAY_MAX: Duration = Duration::from_secs(1);

impl ClaimTable {
    /// Returns the claims to send and their recipients. Identical claims to one peer are merged.
    pub(crate) fn claims_to_send(&self) -> Vec<(Arc<str>, SlotsClaim)> {
        let mut requests: BTreeMap<(NodeId, ClaimRequest), SlotSet> = BTreeMap::new();
        for (claim, slots) in self.slots.claims.iter().filter(|(claim, _)| !claim.is_dirty) {
            // The release would purge the entries that this node has yet to push (H1).
            let slots =
                if claim.request.is_polite { slots.difference(&self.expected_later(slots)) } else { slots.clone() };
            if !slots.is_empty() {
                let asked = requests.entry((claim.from, claim.request)).or_default();
                *asked = asked.union(&slots);
            }
        }
        let named = |((to, request), slots)| (self.nodes.name(to), self.to_claim_message(request, slots));
        requests.into_iter().map(named).collect()
    }

    /// Handles a peer's claim and returns the response for each slot.
    pub(in crate::ownership) fn handle_claim(
        &mut self,
        claimer: &Arc<str>,
        asked: &SlotsClaim,
        now: Moment,
    ) -> ReleaseOutcome {
        let claimer = self.nodes.id(claimer);
        let SlotsClaim { term, last_active_term, redirected_by, is_polite, slots } = asked;
        let redirected_by = redirected_by.as_ref().map(|(name, waiver)| (self.nodes.id(name), *waiver));
        let request =
            ClaimRequest { term: *term, last_active_term: *last_active_term, redirected_by, is_polite: *is_polite };
        let mut answers: BTreeMap<ClaimDecision, SlotSet> = BTreeMap::new();
        let mut claimed = ReleaseOutcome::default();
        let postponed = slots.intersection(&self.reserved).union(&self.arriving(slots, now));
        for (entry, slots) in self.slots.entries(&postponed) {
            let refused = ClaimDecision::Refused { known: entry.state.last_active_term(), owner: None };
            let refused = answers.entry(refused).or_default();
            *refused = refused.union(&slots);
        }
        self.slots.change_all(&slots.difference(&postponed), |slots, entry| {
            let is_unready =
                matches!(entry.state.role(), SlotRole::Active { .. }) && entry.published != SlotPhase::Active;
            if is_unready || (entry.held_term().is_some() && (entry.pending_purges > 0 || entry.is_pinned(now))) {
                // The stores still hold stale entries, or a handoff is still arriving. Refuse; the claimer will retry
                // shortly.
                let refused = answers
                    .entry(ClaimDecision::Refused { known: entry.state.last_active_term(), owner: None })
                    .or_default();
                *refused = refused.union(slots);
                return;
            }
            claimed.decided = claimed.decided.union(slots);
            let (before, was_held, answered) =
                (entry.state, entry.held_term().is_some(), entry.phase() != SlotPhase::Inactive);
            entry.is_unreleased &= !was_held;
            let answer = entry.state.handle_claim(claimer, request, entry.is_mine);
            if !is_enabled(Rule::C2) {
                entry.state = before;
            }
            // If the slot was already released to an earlier claim, send its entries again. That claimer may have given
            // up before it received any.
            let is_released_again = answer == ClaimDecision::Released { was_active: true }
                && entry.retained.is_some_and(|(term, _)| term != request.term);
            if (was_held && matches!(answer, ClaimDecision::Released { .. })) || is_released_again {
                (entry.retained, entry.is_pushing) = (Some((request.term, now + HANDOFF_TIME)), true);
                entry.delays_return = true;
                claimed.to_hand_off = claimed.to_hand_off.union(slots);
            }
            // The distrust applies to the node that this one was claiming from, not to a later holder.
            if let (SlotRole::GaveUp { from, .. }, ClaimDecision::Redirect { at, .. }) = (*entry.state.role(), answer)
                && from == at
                && (entry.is_split || entry.is_unreleased)
            {
                if std::mem::take(&mut entry.is_unreleased) {
                    entry.distrust_holder();
                }
                claimed.distrusted = claimed.distrusted.union(slots);
            }
            entry.grace_until = None;
            // The stores still have the entries, which a release must then purge.
            entry.is_intact &= matches!(answer, ClaimDecision::Refused { .. });
            if answered && entry.phase() == SlotPhase::Inactive {
                claimed.stopped = claimed.stopped.union(slots);
            }
            let merged = answers.entry(answer).or_default();
            *merged = merged.union(slots);
        });
        claimed.responses =
            answers.into_iter().map(|(answer, slots)| (slots, self.to_response_message(answer))).collect();
        claimed
    }

    /// Returns those of `slots` whose release may be on its way to this node. Yielding them now could strand them:
    ///
    /// 1. `a` releases a slot to this node. Before the response arrives, this node yields to `b`.
    /// 2. A view takes the slot from `b` before it has asked `a`.
    /// 3. The next owner's claim is redirected in a circle, and `a` pushes its entries to a node that rejects them.
    fn arriving(&self, slots: &SlotSet, now: Moment) -> SlotSet {
        let in_flight = self.in_flight.iter().fold(SlotSet::default(), |all, (_, slots)| all.union(slots));
        self.slots.matching(&in_flight.intersection(slots), |entry| {
            matches!(entry.state.role(), SlotRole::Claiming(_) | SlotRole::GaveUp { to: None, .. })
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
        answers: Vec<(SlotSet, ClaimResponse)>,
        fresh: Version,
        now: Moment,
    ) -> ClaimProgress {
        let (from, me) = (self.nodes.id(from), self.me);
        let mut answered = ClaimProgress::default();
        for (slots, answer) in answers {
            let answer = match answer {
                ClaimResponse::Released { was_active: was_held } => ClaimDecision::Released { was_active: was_held },
                ClaimResponse::Refused { known, owner } => {
                    ClaimDecision::Refused { known, owner: owner.map(|owner| self.nodes.id(&owner)) }
                }
                ClaimResponse::Redirect { at, waiver } => ClaimDecision::Redirect { at: self.nodes.id(&at), waiver },
            };
            let hands_over = answer == ClaimDecision::Released { was_active: true };
            self.slots.change_all(&slots, |slots, entry| {
                let (before, was_left) = (entry.phase(), entry.state.deferred_to().is_some());
                // The local entries may be stale if this node served reads before it had the slot, or let a peer keep
                // serving it. The peer may have accepted writes meanwhile.
                let is_stale = before == SlotPhase::ReadOnly || was_left;
                let was_in_transit = entry.state.is_in_transit();
                match entry.state.handle_response(me, from, term, answer, fresh) {
                    ClaimStep::Ignore | ClaimStep::FollowRedirect => {}
                    outcome @ (ClaimStep::Activate | ClaimStep::Resume | ClaimStep::Hold) => {
                        // An abandoned claim may have been late or polite.
                        let is_held_over = outcome == ClaimStep::Hold;
                        answered.needs_reconciliation |= was_left;
                        entry.is_split &= entry.distrust_heir.take() != Some(from) || !hands_over;
                        // A peer that served the slot without this node's release may lack its writes and locks (H2).
                        // Without C2 every slot is unreleased, and the distrust would hide the fault.
                        if std::mem::take(&mut entry.is_unreleased) && hands_over && is_enabled(Rule::C2) {
                            entry.distrust_holder();
                        }
                        // A peer that never confirmed the release may have taken over just before it arrived.
                        entry.is_split |= was_in_transit && hands_over;
                        entry.is_intact |= outcome == ClaimStep::Resume && entry.retained.is_some();
                        // The responder may have restarted and forgotten leases and locks that it granted (C4).
                        let is_unaccounted = !hands_over && !entry.is_intact;
                        if is_unaccounted && (was_left || !entry.is_first) {
                            answered.unaccounted = answered.unaccounted.union(slots);
                        }
                        // The peer that kept serving the slot may have granted locks. Grant none here until those have
                        // expired or the peer has sent them.
                        if is_held_over || was_left && (hands_over || is_unaccounted) {
                            entry.quiet_until = entry.quiet_until.max(now + QUIET_PERIOD);
                        }
                        let (until, pinned_until, stage) =
                            (now + HANDOFF_TIME, Moment::default(), HandoffStage::Pushing);
                        entry.handoff_window =
                            hands_over.then_some(HandoffWindow { from, term, until, pinned_until, stage });
                        (entry.is_pushing, entry.delays_return, entry.grace_until) = (false, false, None);
                        entry.retained = is_held_over.then_some((Version::ZERO, now + HANDOFF_TIME));
                        entry.resumable_until =
                            if is_held_over && !entry.is_first { now + RESUME_TIME } else { Moment::default() };
                        answered.activated = answered.activated.union(slots);
                        if hands_over {
                            answered.served_by_responder = answered.served_by_responder.union(slots);
                        }
                        if entry.is_intact && hands_over {
                            answered.superseded = answered.superseded.union(slots);
                        }
                        if is_stale || is_held_over || (entry.is_intact && hands_over) {
                            entry.pending_purges += 1;
                            answered.to_purge = answered.to_purge.union(slots);
                            if entry.is_intact && !hands_over {
                                answered.intact = answered.intact.union(slots);
                            }
                        }
                    }
                    ClaimStep::RetryLater => {
                        answered.is_refused = true;
                        if before != SlotPhase::Inactive && entry.phase() == SlotPhase::Inactive {
                            (entry.is_first, entry.is_intact) = (true, false);
                            answered.deferred = answered.deferred.union(slots);
                        }
                    }
                }
            });
        }
        answered
    }

    /// Handles the claimer's confirmation that it stored the state sent with the release. Returns the newly confirmed
    /// slots.
    pub(in crate::ownership) fn handle_confirm(
        &mut self,
        claimer: &Arc<str>,
        term: Version,
        slots: &SlotSet,
    ) -> SlotSet {
        let claimer = self.nodes.id(claimer);
        self.slots.change_some(slots, |entry| entry.state.handle_confirm(claimer, term))
    }

    fn to_claim_message(&self, request: ClaimRequest, slots: SlotSet) -> SlotsClaim {
        let ClaimRequest { term, last_active_term, redirected_by, is_polite } = request;
        let redirected_by = redirected_by.map(|(node, waiver)| (self.nodes.name(node), waiver));
        SlotsClaim { term, last_active_term, redirected_by, is_polite, slots }
    }

    fn to_response_message(&self, answer: ClaimDecision) -> ClaimResponse {
        match answer {
            ClaimDecision::Released { was_active: was_held } => ClaimResponse::Released { was_active: was_held },
            ClaimDecision::Refused { known, owner } => {
                ClaimResponse::Refused { known, owner: owner.map(|owner| self.nodes.name(owner)) }
            }
            ClaimDecision::Redirect { at, waiver } => ClaimResponse::Redirect { at: self.nodes.name(at), waiver },
        }
    }
}
