//! [`SlotState`]: the state machine that moves one slot between nodes (C1 to C5).
//!
//! Its inputs are view changes, peer messages and timeouts. Its outputs are the claims and responses to send. It does
//! no I/O, reads no clock and knows nothing about the slot's contents.

use super::{
    claim::{ClaimDecision, ClaimMode, ClaimRequest, ClaimStep, OutgoingClaim},
    node_names::NodeId,
};
use crate::{Version, message::ClaimWaiver};

/// One node's claim state for one slot.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct SlotState {
    /// The highest term in which this node claimed or released the slot.
    term: Version,
    /// The last term in which this node served the slot.
    last_active_term: Version,
    role: SlotRole,
    /// The last release, retained until the claimer confirms it (C2). It survives a new claim by this node.
    unconfirmed: Option<UnconfirmedRelease>,
}

/// A release that the claimer has not confirmed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct UnconfirmedRelease {
    to: NodeId,
    term: Version,
    /// Whether this node had served the slot.
    was_active: bool,
}

impl UnconfirmedRelease {
    /// Returns whether the node that was sent this release may have gone on to serve the slot. That is so if it reports
    /// serving in this term or a later one, or if it has restarted and cannot remember.
    ///
    /// `incarnation` is the recipient's current one, if it has reported it.
    fn recipient_may_have_served(&self, waiver: ClaimWaiver, incarnation: Option<u32>) -> bool {
        let reports_serving = self.term <= waiver.last_active_term;
        let is_other_incarnation = incarnation.is_some_and(|current| current != self.term.incarnation());
        let has_restarted = is_other_incarnation && self.term < waiver.until;
        reports_serving || has_restarted
    }

    /// Returns whether `request` shows that the recipient has dropped the claim that this release answered.
    fn is_waived(&self, claimer: NodeId, request: ClaimRequest) -> bool {
        let recipient_claims_again = claimer == self.to && self.term < request.term;
        recipient_claims_again || request.carries_waiver(self.to, self.term)
    }

    /// Returns whether the `waiver` of `responder` shows that it never served the slot that this node handed to it.
    fn went_unused(&self, responder: NodeId, waiver: ClaimWaiver) -> bool {
        if responder != self.to || !self.was_active {
            return false;
        }
        if waiver.last_active_term == Version::ZERO {
            // Older Larder versions do not report their incarnation, so the responder may have restarted.
            return false;
        }
        !self.recipient_may_have_served(waiver, reported_incarnation(waiver.last_active_term))
    }
}

/// Returns the incarnation in a peer's term. A peer that does not report its incarnation sends zero.
fn reported_incarnation(term: Version) -> Option<u32> {
    match term.incarnation() {
        0 => None,
        incarnation => Some(incarnation),
    }
}

/// A node's role for one slot.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum SlotRole {
    /// The node has neither held nor claimed the slot since it started.
    Idle,
    /// The node serves the slot as its owner.
    Active {
        /// Whether it took over without a release from the previous owner, which had departed or lost its state.
        unilateral: bool,
    },
    /// A view change moved the slot away. The node retains its state for the claimer.
    Lost,
    /// The node is waiting for the response to its claim.
    Claiming(OutgoingClaim),
    /// The node dropped its claim, because a view change moved the slot away.
    Abandoned {
        /// The target of the dropped claim.
        from: NodeId,
    },
    /// The node dropped its claim, and redirected a competing claimer to the claim's target.
    Yielded {
        /// The target of the dropped claim.
        from: NodeId,
        /// The competing claimer.
        to: NodeId,
    },
    /// The node released the slot.
    Released {
        /// The claimer, which may have passed the slot on since.
        to: NodeId,
    },
}

impl SlotRole {
    /// Returns the claimer that this node released the slot to, or yielded to.
    pub(super) fn successor(self) -> Option<NodeId> {
        match self {
            Self::Released { to } | Self::Yielded { to, .. } => Some(to),
            _ => None,
        }
    }
}

impl SlotState {
    /// The state of every slot when a node starts.
    pub(crate) const NEW: Self =
        Self { term: Version::ZERO, last_active_term: Version::ZERO, role: SlotRole::Idle, unconfirmed: None };

    #[cfg(test)]
    pub(crate) fn term(&self) -> Version {
        self.term
    }

    /// Returns the last term in which this node served the slot.
    pub(crate) fn last_active_term(&self) -> Version {
        self.last_active_term
    }

    pub(crate) fn role(&self) -> &SlotRole {
        &self.role
    }

    pub(super) fn is_active(&self) -> bool {
        matches!(self.role, SlotRole::Active { .. })
    }

    pub(super) fn is_released(&self) -> bool {
        matches!(self.role, SlotRole::Released { .. })
    }

    /// Handles a view that makes this node the owner. `previous` is the previous owner, if that was another node, and
    /// `term` must be new. Returns `true` if the slot must be claimed, and `false` if the node is active.
    pub(crate) fn on_gained(&mut self, previous: Option<NodeId>, term: Version) -> bool {
        let last_known_at = match self.role {
            SlotRole::Active { .. } => return false,
            // Continue with the pending claim.
            SlotRole::Claiming(_) => return true,
            SlotRole::Released { to } | SlotRole::Yielded { to, .. } => Some(to),
            SlotRole::Abandoned { from } => Some(from),
            SlotRole::Idle | SlotRole::Lost => None,
        };
        let Some(target) = previous.or(last_known_at) else {
            self.activate(term, true);
            return false;
        };
        let mut claim = OutgoingClaim::new(target, ClaimMode::Blocking);
        claim.fallback = last_known_at.filter(|node| *node != target);
        self.claim(claim, term);
        true
    }

    /// Starts claiming the slot from `from`, a peer that may also have served it (W5). Returns whether it did. This
    /// node must either be serving the slot or have left it to another node (`is_deferred`). With `is_polite`, the peer
    /// may keep the slot while its own member list makes it the owner.
    pub(crate) fn on_contested(&mut self, from: NodeId, is_polite: bool, is_deferred: bool, term: Version) -> bool {
        if !is_deferred && !self.is_active() {
            return false;
        }
        let mode = if is_polite { ClaimMode::Polite } else { ClaimMode::Blocking };
        self.claim(OutgoingClaim::new(from, mode), term);
        true
    }

    /// Returns the peer that this node has asked for the slot, if that peer may keep it while it sees itself as the
    /// owner.
    pub(crate) fn deferred_to(&self) -> Option<NodeId> {
        match self.role {
            SlotRole::Claiming(claim) if claim.is_polite() => Some(claim.from),
            _ => None,
        }
    }

    /// Returns whether this node is waiting for a peer to release the slot. A polite claim, which lets the peer keep
    /// the slot, does not count.
    pub(crate) fn is_claiming(&self) -> bool {
        matches!(self.role, SlotRole::Claiming(claim) if !claim.is_polite())
    }

    /// Returns whether this node is claiming the slot from `at`, or already knows that it went there.
    pub(crate) fn expects_slot_at(&self, at: NodeId) -> bool {
        match self.role {
            SlotRole::Claiming(OutgoingClaim { first, from, .. }) => first == at || from == at,
            SlotRole::Released { to } | SlotRole::Yielded { to, .. } => to == at,
            _ => false,
        }
    }

    /// Handles a view that moves the slot to another node. If this node is starting and took the slot without a
    /// release, it has served nothing, so there is nothing to claim from it.
    pub(crate) fn on_lost(&mut self, is_starting: bool) {
        self.role = match self.role {
            SlotRole::Active { unilateral: true } if is_starting => SlotRole::Idle,
            SlotRole::Active { .. } => SlotRole::Lost,
            SlotRole::Claiming(claim) => SlotRole::Abandoned { from: claim.from },
            role => role,
        };
    }

    /// Handles a claim and returns the response. `is_mine` says whether this node's view makes it the owner.
    pub(crate) fn handle_claim(&mut self, claimer: NodeId, request: ClaimRequest, is_mine: bool) -> ClaimDecision {
        self.infer_lost_confirmation(claimer, request);
        // The node that this one last released the slot to may have dropped its claim since. Then no node holds the
        // slot, and this node can release it to the new claimer.
        if let Some(release) = self.last_release()
            && release.is_waived(claimer, request)
            && request.term >= self.term
        {
            return self.release(claimer, request.term, release.was_active);
        }
        // Two nodes claimed the slot from each other and both yielded, so no node holds it.
        if let SlotRole::Yielded { from, to } = self.role
            && to == claimer
            && request.term == self.term
            && request.carries_waiver(from, request.term)
        {
            return self.release(claimer, request.term, false);
        }
        if let Some(response) = self.repeated_response(claimer, request.term) {
            return response;
        }
        // A delayed claim must not take the slot from a node that acquired it in a later term (C3).
        let is_outdated = request.term <= self.term;
        let may_keep_slot = request.is_polite && is_mine && self.is_active_or_claiming();
        if is_outdated || may_keep_slot {
            return ClaimDecision::Refused { known: self.term, owner: None };
        }
        match self.role {
            // Stop serving, even if this node has not seen the claimer's view yet (C2).
            SlotRole::Active { .. } | SlotRole::Lost => self.release(claimer, request.term, true),
            SlotRole::Idle => self.release(claimer, request.term, false),
            SlotRole::Claiming(OutgoingClaim { from, .. }) | SlotRole::Abandoned { from } => {
                self.yield_to(claimer, request.term, from)
            }
            // The last claimer is retrying or has also yielded, so the slot is still at this node's original target.
            SlotRole::Yielded { from, to } if to == claimer || request.was_redirected_by(to) => {
                self.yield_to(claimer, request.term, from)
            }
            SlotRole::Yielded { to, .. } | SlotRole::Released { to } => self.redirect_response(to, request.term),
        }
    }

    /// Treats the last release as confirmed if `request` shows that its recipient may have served the slot since. The
    /// confirmation was lost then, and the data kept here may be outdated.
    fn infer_lost_confirmation(&mut self, claimer: NodeId, request: ClaimRequest) {
        let Some(release) = self.unconfirmed else { return };
        if let Some((redirector, waiver)) = request.redirected_by
            && redirector == release.to
            && release.recipient_may_have_served(waiver, reported_incarnation(waiver.last_active_term))
        {
            self.unconfirmed = None;
        }
        // A claim waives the earlier claims of its sender.
        let waiver = ClaimWaiver { until: request.term, last_active_term: request.last_active_term };
        if claimer == release.to && release.recipient_may_have_served(waiver, reported_incarnation(request.term)) {
            self.unconfirmed = None;
        }
    }

    /// Returns the earlier response if this claim is a duplicate (C3).
    fn repeated_response(&self, claimer: NodeId, term: Version) -> Option<ClaimDecision> {
        if term != self.term {
            return None;
        }
        match self.role {
            SlotRole::Released { to } if to == claimer => Some(ClaimDecision::Released {
                was_active: self.unconfirmed.is_none_or(|unconfirmed| unconfirmed.was_active),
            }),
            SlotRole::Yielded { from, to } if to == claimer => Some(self.redirect_response(from, term)),
            _ => None,
        }
    }

    /// Handles the claimer's confirmation of a release. Returns whether that release was still unconfirmed.
    pub(crate) fn handle_confirm(&mut self, claimer: NodeId, term: Version) -> bool {
        self.unconfirmed.take_if(|unconfirmed| unconfirmed.to == claimer && unconfirmed.term == term).is_some()
    }

    /// Returns the target and request of the pending claim, if any.
    pub(crate) fn pending_request(&self) -> Option<(NodeId, ClaimRequest)> {
        let SlotRole::Claiming(claim) = self.role else { return None };
        let request = ClaimRequest {
            term: self.term,
            last_active_term: self.last_active_term,
            redirected_by: claim.redirected_by,
            is_polite: claim.is_polite(),
        };
        Some((claim.from, request))
    }

    /// Handles the response from `from` to the claim with this `term`. `fresh` is the term for a retry, and must exceed
    /// all known terms, including the one in the response.
    pub(crate) fn handle_response(
        &mut self,
        me: NodeId,
        from: NodeId,
        term: Version,
        response: ClaimDecision,
        fresh: Version,
    ) -> ClaimStep {
        if response.hands_over() && self.has_abandoned(from, term) {
            // The responder has stopped serving and sends its entries here. Hold them for the next owner.
            self.activate(term, false);
            self.role = SlotRole::Lost;
            return ClaimStep::Hold;
        }
        let SlotRole::Claiming(claim) = &mut self.role else { return ClaimStep::Ignore };
        if term != self.term || from != claim.from {
            return ClaimStep::Ignore;
        }
        if let ClaimDecision::Redirect { waiver, .. } = response
            && let Some(release) = self.unconfirmed
            && release.went_unused(from, waiver)
        {
            claim.is_returned = true;
        }
        match response {
            ClaimDecision::Released { was_active } => {
                let outcome = if claim.is_returned && !was_active { ClaimStep::Resume } else { ClaimStep::Activate };
                self.activate(term, !was_active);
                outcome
            }
            ClaimDecision::Refused { owner, .. } => {
                self.term = fresh;
                match owner {
                    Some(owner) => {
                        // That owner keeps the slot and serves this node's requests until its own view changes (C4).
                        claim.mode = ClaimMode::Polite;
                        claim.restart_at(owner);
                    }
                    None => claim.restart_at(claim.first),
                }
                ClaimStep::RetryLater
            }
            // Redirected back to this node or in a circle, so the responder knows no other node to ask.
            ClaimDecision::Redirect { at, .. } if at == me || claim.is_out_of_hops() => match claim.fallback.take() {
                Some(other) => {
                    claim.from = other;
                    claim.redirected_by = None;
                    ClaimStep::FollowRedirect
                }
                None => {
                    let outcome = if claim.is_returned { ClaimStep::Resume } else { ClaimStep::Activate };
                    self.activate(term, true);
                    outcome
                }
            },
            ClaimDecision::Redirect { at, waiver } => {
                claim.follow_redirect(at, waiver);
                ClaimStep::FollowRedirect
            }
        }
    }

    /// Returns whether a view change ended this node's claim on `from` under `term`, and no peer has claimed the slot
    /// from this node since.
    pub(crate) fn has_abandoned(&self, from: NodeId, term: Version) -> bool {
        self.role == (SlotRole::Abandoned { from }) && self.term == term
    }

    /// Asks politely for a slot again if a view change has ended the last claim.
    pub(crate) fn renew_abandoned_claim(&mut self, term: Version) {
        if let SlotRole::Abandoned { from } = self.role {
            self.claim(OutgoingClaim::new(from, ClaimMode::Polite), term);
        }
    }

    /// Serves a [lost](SlotRole::Lost) slot again, under a new term.
    pub(crate) fn resume(&mut self, term: Version) {
        if self.role == SlotRole::Lost {
            self.activate(term, false);
        }
    }

    /// Returns whether the pending claim would treat another redirect as a dead end.
    pub(crate) fn is_out_of_hops(&self) -> bool {
        matches!(self.role, SlotRole::Claiming(claim) if claim.is_out_of_hops())
    }

    /// Makes any repetition of the last release say that this node has nothing to hand over.
    pub(crate) fn forget_release(&mut self) {
        self.unconfirmed = self.last_release().map(|release| UnconfirmedRelease { was_active: false, ..release });
    }

    /// Keeps only the terms, because another node has taken the slot over.
    pub(crate) fn forfeited(self) -> Self {
        Self { role: SlotRole::Idle, unconfirmed: None, ..self }
    }

    /// Switches to a new term if this node is active.
    pub(crate) fn renew(&mut self, term: Version) {
        if let SlotRole::Active { unilateral } = self.role {
            self.activate(term, unilateral);
        }
    }

    /// Redirects the pending claim to a node that reported holding the slot. Returns `false` if no claim is pending.
    pub(crate) fn redirect(&mut self, target: NodeId) -> bool {
        let SlotRole::Claiming(claim) = &mut self.role else { return false };
        claim.restart_at(target);
        true
    }

    /// Points the pending claim at `releaser`, which has just released the slot and knows the claimer. Returns whether
    /// the claim was redirected.
    pub(crate) fn follow_trail(&mut self, releaser: NodeId) -> bool {
        if self.is_in_transit() {
            // This node itself released the slot and got no confirmation, so `releaser` knows no later owner.
            return false;
        }
        let SlotRole::Claiming(claim) = &mut self.role else { return false };
        claim.follow_trail(releaser)
    }

    /// Returns whether this node served and released the slot, and the release is still unconfirmed.
    pub(crate) fn is_in_transit(&self) -> bool {
        self.unconfirmed.is_some_and(|unconfirmed| unconfirmed.was_active)
    }

    /// Records that the previous owner did not respond in time, which lets reads proceed (C4). A polite claim is
    /// never late, because the peer may keep serving the slot.
    pub(crate) fn mark_late(&mut self) {
        if let SlotRole::Claiming(claim) = &mut self.role
            && claim.mode == ClaimMode::Blocking
        {
            claim.mode = ClaimMode::Late;
        }
    }

    /// Starts serving the slot although the previous owner never answered the claim. Call this once that node has left
    /// and the copies it leased to peers have expired. A polite claim lets the peer keep serving, so
    /// [`claim_back`](Self::claim_back) must first replace it with an ordinary one.
    pub(crate) fn take_over(&mut self) {
        if self.is_claiming() {
            self.activate(self.term, true);
        }
    }

    /// Asks for a slot back that this node gave away although its member list still makes it the owner (C5). A
    /// reachable peer may keep the slot while it sees itself as the owner. Returns whether a claim was started.
    pub(crate) fn claim_back(&mut self, is_unreachable: bool, term: Version) -> bool {
        let to = match self.role {
            SlotRole::Released { to } | SlotRole::Yielded { to, .. } => to,
            SlotRole::Claiming(claim) if claim.is_polite() && is_unreachable => claim.from,
            _ => return false,
        };
        let mode = if is_unreachable { ClaimMode::Blocking } else { ClaimMode::Polite };
        self.claim(OutgoingClaim::new(to, mode), term);
        true
    }

    /// Returns the last release. Once it is confirmed, this node has no state left to hand over.
    fn last_release(&self) -> Option<UnconfirmedRelease> {
        match self.role {
            SlotRole::Released { to } => {
                self.unconfirmed.or(Some(UnconfirmedRelease { to, term: self.term, was_active: false }))
            }
            _ => self.unconfirmed,
        }
    }

    fn is_active_or_claiming(&self) -> bool {
        matches!(self.role, SlotRole::Active { .. } | SlotRole::Claiming(_))
    }

    fn claim(&mut self, claim: OutgoingClaim, term: Version) {
        self.term = term;
        self.role = SlotRole::Claiming(claim);
    }

    fn activate(&mut self, term: Version, unilateral: bool) {
        self.term = term;
        self.last_active_term = term;
        self.role = SlotRole::Active { unilateral };
        self.unconfirmed = None;
    }

    /// Drops this node's claim in favour of `claimer`, and redirects it to `from`.
    fn yield_to(&mut self, claimer: NodeId, term: Version, from: NodeId) -> ClaimDecision {
        self.term = term;
        self.role = SlotRole::Yielded { from, to: claimer };
        self.redirect_response(from, term)
    }

    fn redirect_response(&self, at: NodeId, until: Version) -> ClaimDecision {
        ClaimDecision::Redirect { at, waiver: ClaimWaiver { until, last_active_term: self.last_active_term } }
    }

    fn release(&mut self, to: NodeId, term: Version, was_active: bool) -> ClaimDecision {
        self.term = term;
        self.role = SlotRole::Released { to };
        self.unconfirmed = Some(UnconfirmedRelease { to, term, was_active });
        ClaimDecision::Released { was_active }
    }

    /// Returns whether the release to `claimer` under `term` is still unconfirmed.
    #[cfg(test)]
    pub(super) fn waits_for_confirmation(&self, claimer: NodeId, term: Version) -> bool {
        self.unconfirmed.is_some_and(|unconfirmed| unconfirmed.to == claimer && unconfirmed.term == term)
    }

    /// Resets the term, so that no claim is refused as outdated.
    #[cfg(test)]
    pub(super) fn forget_term(&mut self) {
        self.term = Version::ZERO;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::HybridTime;

    fn term(number: u64) -> Version {
        Version::new(HybridTime::from_bits(number), 1)
    }

    /// Two nodes both served a slot and are claiming it from each other when a third node becomes the owner.
    #[test]
    fn claimer_gets_the_slot_when_two_nodes_redirect_to_each_other() {
        let (a, b, c) = (1, 2, 3);
        let acting = |other, number| {
            let mut state = SlotState::NEW;
            state.on_gained(None, term(number));
            assert!(state.on_contested(other, false, false, term(number + 2)));
            state.on_lost(false);
            state
        };
        let mut at_a = acting(b, 1);
        let mut at_b = acting(a, 2);
        let mut at_c = SlotState::NEW;
        assert!(at_c.on_gained(Some(a), term(9)));
        let mut targets = Vec::new();
        while let Some((from, request)) = at_c.pending_request() {
            targets.push(from);
            assert!(targets.len() <= 3, "{targets:?}");
            let response =
                if from == a { at_a.handle_claim(c, request, false) } else { at_b.handle_claim(c, request, false) };
            at_c.handle_response(c, from, request.term, response, term(20));
        }
        assert_eq!(targets, [a, b, a]);
        assert!(matches!(at_c.role(), SlotRole::Active { unilateral: true }));
    }
}
