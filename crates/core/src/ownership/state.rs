//! [`SlotState`]: the state machine that moves one slot between nodes (C1 to C5).
//!
//! Its inputs are view changes, peer messages and timeouts. Its outputs are the claims and responses to send. It does
//! no I/O, reads no clock and knows nothing about the slot's contents.

use crate::{Version, message::ClaimWaiver};

/// An interned node name.
pub(crate) type NodeId = u32;

/// How many redirects a claim follows before it counts as a dead end. A chain has one hop per view that the claimer
/// missed, but nodes that never held the slot can also point to each other in a circle.
const HOPS_MAX: u8 = 8;

/// How many times a claim is sent on to a member that says it has just released the slot. If the slot went to a node
/// that has died, the claimer would otherwise keep asking forever.
const RELEASER_REDIRECTS_MAX: u8 = 3;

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
    fn recipient_may_have_served(
        &self,
        ClaimWaiver { until, last_active_term }: ClaimWaiver,
        incarnation: u32,
    ) -> bool {
        let has_restarted = ![0, self.term.incarnation()].contains(&incarnation) && self.term < until;
        self.term <= last_active_term || has_restarted
    }
}

/// A node's role for one slot.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum SlotRole {
    /// The node has neither held nor claimed the slot since it started.
    Idle,
    /// The node serves the slot as its owner.
    Active {
        /// Whether it took over without a release from the last holder, which had departed or lost its state.
        unilateral: bool,
    },
    /// A view change moved the slot away. The node retains its state for the claimer.
    Lost,
    /// The node is waiting for the response to its claim.
    Claiming(OutgoingClaim),
    /// The node abandoned its claim, because its view changed or another node claimed the slot.
    GaveUp {
        /// The target of the abandoned claim.
        from: NodeId,
        /// The competing claimer, if any.
        to: Option<NodeId>,
    },
    /// The node released the slot.
    Released {
        /// The claimer, which may have passed the slot on since.
        to: NodeId,
    },
}

/// A claim that this node is pursuing.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct OutgoingClaim {
    /// The previous owner as far as this node knows, which receives the claim first (C1).
    pub(crate) first: NodeId,
    /// The current target, after any redirects.
    pub(crate) from: NodeId,
    /// Another node that may hold the slot, to try if the redirects lead nowhere.
    fallback: Option<NodeId>,
    /// The node that redirected the claim to its current target, with that node's promise to drop its own claims.
    redirected_by: Option<(NodeId, ClaimWaiver)>,
    hops: u8,
    trails: u8,
    /// Whether the node to which this one last released the slot has reported that it never served it.
    is_returned: bool,
    /// Whether the response is so late that reads proceed without it (C4).
    pub(crate) is_late: bool,
    /// If set, the current holder keeps the slot for as long as its own member list makes it the owner (C5).
    pub(crate) is_polite: bool,
}

impl OutgoingClaim {
    /// Default values. The caller must fill in the target.
    const NEW: Self = Self {
        first: 0,
        from: 0,
        fallback: None,
        redirected_by: None,
        hops: 0,
        trails: 0,
        is_returned: false,
        is_late: false,
        is_polite: false,
    };
}

/// A claim for a single slot, as its receiver sees it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub(crate) struct ClaimRequest {
    pub(crate) term: Version,
    /// The last term in which this incarnation of the claimer served the slot.
    pub(crate) last_active_term: Version,
    /// The node that redirected the claimer here, with that node's promise to drop its own claims.
    pub(crate) redirected_by: Option<(NodeId, ClaimWaiver)>,
    /// If set, the receiver keeps the slot as long as its own view makes it the owner.
    pub(crate) is_polite: bool,
}

/// The response to a claim for a single slot.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub(crate) enum ClaimDecision {
    /// The node no longer serves the slot. The flag says whether this incarnation had served it.
    Released { was_active: bool },
    /// Either the node knows a later term, `known`, or the claimer is not in its view, which assigns the slot to
    /// `owner`.
    Refused { known: Version, owner: Option<NodeId> },
    /// The node does not hold the slot. It promises to drop its own claims and tells the claimer to ask `at`.
    Redirect { at: NodeId, waiver: ClaimWaiver },
}

/// The claimer's next step after a response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ClaimStep {
    /// The response matches no pending claim.
    Ignore,
    /// The node is now active and must confirm the release.
    Activate,
    /// The node is active again and must confirm the release. No other node has served the slot since this one released
    /// it.
    Resume,
    /// The release arrived after a view had moved the slot on. The node holds it until it is claimed, and must confirm
    /// the release.
    Hold,
    /// The node must send the claim to another peer.
    FollowRedirect,
    /// The node must check that its view is current and retry after a delay.
    RetryLater,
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

    /// Handles a view that makes this node the owner. `previous` is the previous owner, if that was another node, and
    /// `term` must be new. Returns `true` if the slot must be claimed, and `false` if the node is active.
    pub(crate) fn on_gained(&mut self, previous: Option<NodeId>, term: Version) -> bool {
        match self.role {
            SlotRole::Active { .. } => return false,
            // Continue with the pending claim.
            SlotRole::Claiming(_) => return true,
            _ => {}
        }
        let known = match self.role {
            SlotRole::Released { to } | SlotRole::GaveUp { to: Some(to), .. } => Some(to),
            SlotRole::GaveUp { from, to: None, .. } => Some(from),
            _ => None,
        };
        match previous.or(known) {
            Some(from) => {
                let fallback = known.filter(|known| *known != from);
                self.claim(OutgoingClaim { first: from, from, fallback, ..OutgoingClaim::NEW }, term);
                true
            }
            None => {
                self.activate(term, true);
                false
            }
        }
    }

    /// Starts claiming the slot from `from`, a peer that may also have served it (W5). Returns whether it did. This
    /// node must either be serving the slot or have left it to another node (`is_deferred`). With `is_polite`, the peer
    /// may keep the slot while its own member list makes it the owner.
    pub(crate) fn on_contested(&mut self, from: NodeId, is_polite: bool, is_deferred: bool, term: Version) -> bool {
        let claims = is_deferred || matches!(self.role, SlotRole::Active { .. });
        if claims {
            self.claim(OutgoingClaim { first: from, from, is_polite, ..OutgoingClaim::NEW }, term);
        }
        claims
    }

    /// Returns the peer that this node has asked for the slot, if that peer may keep it while it sees itself as the
    /// owner.
    pub(crate) fn deferred_to(&self) -> Option<NodeId> {
        match self.role {
            SlotRole::Claiming(claim) if claim.is_polite => Some(claim.from),
            _ => None,
        }
    }

    /// Returns whether this node is waiting for a peer to release the slot. A polite claim, which lets the peer keep
    /// the slot, does not count.
    pub(crate) fn is_claiming(&self) -> bool {
        matches!(self.role, SlotRole::Claiming(claim) if !claim.is_polite)
    }

    /// Returns whether this node is claiming the slot from `at`, or already knows that it went there.
    pub(crate) fn expects_slot_at(&self, at: NodeId) -> bool {
        match self.role {
            SlotRole::Claiming(OutgoingClaim { first, from, .. }) => first == at || from == at,
            SlotRole::Released { to } | SlotRole::GaveUp { to: Some(to), .. } => to == at,
            _ => false,
        }
    }

    /// Handles a view that moves the slot to another node. If this node is starting and took the slot without a
    /// release, it has served nothing, so there is nothing to claim from it.
    pub(crate) fn on_lost(&mut self, is_starting: bool) {
        self.role = match self.role {
            SlotRole::Active { unilateral: true } if is_starting => SlotRole::Idle,
            SlotRole::Active { .. } => SlotRole::Lost,
            SlotRole::Claiming(claim) => SlotRole::GaveUp { from: claim.from, to: None },
            role => role,
        };
    }

    /// Handles a claim and returns the response. `is_mine` says whether this node's view makes it the owner.
    pub(crate) fn handle_claim(&mut self, claimer: NodeId, request: ClaimRequest, is_mine: bool) -> ClaimDecision {
        let claimer_waiver = ClaimWaiver { until: request.term, last_active_term: request.last_active_term };
        let redirector =
            request.redirected_by.map(|(node, waiver)| (node, waiver, waiver.last_active_term.incarnation()));
        for (node, waiver, incarnation) in
            redirector.into_iter().chain([(claimer, claimer_waiver, request.term.incarnation())])
        {
            // If that node may have served the slot since this node released it, its confirmation was lost. Treat the
            // release as confirmed, because the data kept here may be outdated.
            self.unconfirmed.take_if(|unconfirmed| {
                unconfirmed.to == node && unconfirmed.recipient_may_have_served(waiver, incarnation)
            });
        }
        // The node that this one last released the slot to may have dropped its claim since. Then nobody holds the
        // slot, and this node can release it to the new claimer.
        let is_waived = |release: &UnconfirmedRelease| {
            let waiver = |(by, waiver): (NodeId, ClaimWaiver)| by == release.to && release.term <= waiver.until;
            request.redirected_by.is_some_and(waiver) || (claimer == release.to && release.term < request.term)
        };
        if let Some(release) = self.last_release().filter(is_waived)
            && request.term >= self.term
        {
            return self.release(claimer, request.term, release.was_active);
        }
        // Two nodes claimed the slot from each other and both gave up, so no node holds it.
        if let SlotRole::GaveUp { from, to: Some(to) } = self.role
            && to == claimer
            && request.term == self.term
            && request.redirected_by.is_some_and(|(by, waiver)| by == from && request.term <= waiver.until)
        {
            return self.release(claimer, request.term, false);
        }
        if let Some(response) = self.repeated_response(claimer, request.term) {
            return response;
        }
        // A delayed claim must not take the slot from a node that acquired it in a later term (C3).
        let is_refused = request.term <= self.term || (request.is_polite && is_mine && self.is_active_or_claiming());
        if is_refused {
            return ClaimDecision::Refused { known: self.term, owner: None };
        }
        match self.role {
            // Stop serving, even if this node has not seen the claimer's view yet (C2).
            SlotRole::Active { .. } | SlotRole::Lost => self.release(claimer, request.term, true),
            SlotRole::Idle => self.release(claimer, request.term, false),
            SlotRole::Claiming(OutgoingClaim { from, .. }) | SlotRole::GaveUp { from, to: None } => {
                self.yield_to(claimer, request.term, from)
            }
            // The last claimer has also given up or is retrying, so the slot is still at this node's original target.
            SlotRole::GaveUp { from, to: Some(to) }
                if to == claimer || request.redirected_by.is_some_and(|(by, _)| by == to) =>
            {
                self.yield_to(claimer, request.term, from)
            }
            SlotRole::GaveUp { to: Some(to), .. } | SlotRole::Released { to } => {
                self.redirect_response(to, request.term)
            }
        }
    }

    /// Returns the earlier response if this claim is a duplicate (C3).
    fn repeated_response(&self, claimer: NodeId, term: Version) -> Option<ClaimDecision> {
        match self.role {
            _ if term != self.term => None,
            SlotRole::Released { to } if to == claimer => Some(ClaimDecision::Released {
                was_active: self.unconfirmed.is_none_or(|unconfirmed| unconfirmed.was_active),
            }),
            SlotRole::GaveUp { from, to: Some(to) } if to == claimer => Some(self.redirect_response(from, term)),
            _ => None,
        }
    }

    /// Handles the claimer's confirmation of a release. Returns whether that release was still unconfirmed.
    pub(crate) fn handle_confirm(&mut self, claimer: NodeId, term: Version) -> bool {
        self.unconfirmed.take_if(|unconfirmed| unconfirmed.to == claimer && unconfirmed.term == term).is_some()
    }

    /// Returns the target and request of the pending claim, if any.
    pub(crate) fn pending_request(&self) -> Option<(NodeId, ClaimRequest)> {
        let SlotRole::Claiming(OutgoingClaim { from, redirected_by, is_polite, .. }) = self.role else {
            return None;
        };
        Some((
            from,
            ClaimRequest { term: self.term, last_active_term: self.last_active_term, redirected_by, is_polite },
        ))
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
        if response == (ClaimDecision::Released { was_active: true }) && self.has_abandoned(from, term) {
            // The responder has stopped serving and sends its entries here. Hold them for the next owner.
            self.activate(term, false);
            self.role = SlotRole::Lost;
            return ClaimStep::Hold;
        }
        let SlotRole::Claiming(claim) = &mut self.role else { return ClaimStep::Ignore };
        if term != self.term || from != claim.from {
            return ClaimStep::Ignore;
        }
        if let (ClaimDecision::Redirect { waiver, .. }, Some(unconfirmed)) = (response, self.unconfirmed) {
            // Older Larder versions do not report their incarnation.
            let is_unused = waiver.last_active_term != Version::ZERO
                && !unconfirmed.recipient_may_have_served(waiver, waiver.last_active_term.incarnation());
            claim.is_returned |= unconfirmed.to == from && unconfirmed.was_active && is_unused;
        }
        match response {
            ClaimDecision::Released { was_active } => {
                let outcome = if claim.is_returned && !was_active { ClaimStep::Resume } else { ClaimStep::Activate };
                self.activate(term, !was_active);
                outcome
            }
            ClaimDecision::Refused { owner, .. } => {
                self.term = fresh;
                claim.redirected_by = None;
                claim.hops = 0;
                if let Some(owner) = owner {
                    // That owner keeps the slot and serves this node's requests until its own view changes (C4).
                    (claim.first, claim.is_polite, claim.is_late) = (owner, true, false);
                }
                claim.from = claim.first;
                ClaimStep::RetryLater
            }
            // Redirected back to this node or in a circle, so the responder knows no other holder.
            ClaimDecision::Redirect { at, .. } if at == me || claim.hops >= HOPS_MAX => match claim.fallback.take() {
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
                claim.hops += 1;
                claim.from = at;
                claim.redirected_by = Some((from, waiver));
                ClaimStep::FollowRedirect
            }
        }
    }

    /// Returns whether a view change ended this node's claim on `from` under `term`, and no peer has claimed the slot
    /// from this node since.
    pub(crate) fn has_abandoned(&self, from: NodeId, term: Version) -> bool {
        self.role == (SlotRole::GaveUp { from, to: None }) && self.term == term
    }

    /// Asks politely for a slot again if a view change has ended the last claim.
    pub(crate) fn renew_abandoned_claim(&mut self, term: Version) {
        if let SlotRole::GaveUp { from, to: None } = self.role {
            self.claim(OutgoingClaim { first: from, from, is_polite: true, ..OutgoingClaim::NEW }, term);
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
        matches!(self.role, SlotRole::Claiming(claim) if claim.hops >= HOPS_MAX)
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
    pub(crate) fn redirect(&mut self, holder: NodeId) -> bool {
        let SlotRole::Claiming(claim) = &mut self.role else { return false };
        (claim.first, claim.from, claim.redirected_by, claim.hops) = (holder, holder, None, 0);
        true
    }

    /// Points the pending claim at `releaser`, which has just released the slot and knows the claimer. Returns whether
    /// the claim was redirected.
    pub(crate) fn follow_trail(&mut self, releaser: NodeId) -> bool {
        if self.is_in_transit() {
            // This node itself released the slot and got no confirmation, so `releaser` knows no later holder.
            return false;
        }
        let SlotRole::Claiming(claim) = &mut self.role else { return false };
        claim.trails = claim.trails.saturating_add(1);
        claim.trails <= RELEASER_REDIRECTS_MAX && self.redirect(releaser)
    }

    /// Returns whether this node served and released the slot, and the release is still unconfirmed.
    pub(crate) fn is_in_transit(&self) -> bool {
        self.unconfirmed.is_some_and(|unconfirmed| unconfirmed.was_active)
    }

    /// Records that the previous owner did not respond in time, which lets reads proceed (C4). Returns whether the
    /// state changed.
    pub(crate) fn mark_late(&mut self) -> bool {
        match &mut self.role {
            // The peer is allowed to keep serving the slot, so this node must not start serving reads.
            SlotRole::Claiming(claim) if claim.is_polite => false,
            SlotRole::Claiming(claim) => !std::mem::replace(&mut claim.is_late, true),
            _ => false,
        }
    }

    /// Starts serving the slot although the previous owner never answered the claim. Call this once that node has left
    /// and the copies it leased to peers have expired. Returns whether this node took the slot. A polite claim lets the
    /// peer keep serving, so [`claim_back`](Self::claim_back) must first replace it with an ordinary one.
    pub(crate) fn take_over(&mut self) -> bool {
        let gives_up = matches!(self.role, SlotRole::Claiming(claim) if !claim.is_polite);
        if gives_up {
            self.activate(self.term, true);
        }
        gives_up
    }

    /// Asks for a slot back that this node gave away although its member list still makes it the owner (C5). A
    /// reachable holder may keep the slot while it sees itself as the owner. Returns whether a claim was started.
    pub(crate) fn claim_back(&mut self, is_unreachable: bool, term: Version) -> bool {
        let to = match self.role {
            SlotRole::Released { to } | SlotRole::GaveUp { to: Some(to), .. } => to,
            SlotRole::Claiming(claim) if claim.is_polite && is_unreachable => claim.from,
            _ => return false,
        };
        self.claim(OutgoingClaim { first: to, from: to, is_polite: !is_unreachable, ..OutgoingClaim::NEW }, term);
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

    /// Abandons this node's claim in favour of `claimer`, and redirects it to `from`.
    fn yield_to(&mut self, claimer: NodeId, term: Version, from: NodeId) -> ClaimDecision {
        self.term = term;
        self.role = SlotRole::GaveUp { from, to: Some(claimer) };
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
        let (mut at_a, mut at_b, mut at_c) = (acting(b, 1), acting(a, 2), SlotState::NEW);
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
