//! [`SlotState`]: whether this node acts for a slot, and how that passes from node to node: a state machine without I/O.
//!
//! It is told what the view says, what came from other nodes and which waits are over, and says what the node is to answer
//! or ask. The rules that it keeps are C1 to C5 of the protocol; what they are for stands beside each step. It knows neither
//! time nor messages nor what a slot holds: those are the affair of the code around it.

use super::message::ClaimWaiver;
use crate::Version;

/// A node, as the table around these states numbers them.
pub(crate) type NodeId = u32;

/// How many nodes a claim is sent on to before it begins anew with the first: chains are as long as there were views that a
/// claimer did not hear of.
const HOPS_MAX: u8 = 8;

/// How often a claim follows a slot in transit that a search has found. A trail that ends at a dead node is found again and again.
const TRAILS_MAX: u8 = 3;

/// A slot, as one node sees it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct SlotState {
    /// The greatest term that this node took or released under.
    term: Version,
    /// The term that it acted under last.
    last_active_term: Version,
    role: SlotRole,
    /// What it released and nobody has confirmed (rule C2). It outlives a claim of its own.
    unconfirmed: Option<UnconfirmedRelease>,
}

/// A release that was not confirmed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct UnconfirmedRelease {
    to: NodeId,
    term: Version,
    /// The node had acted for the slot.
    was_active: bool,
}

impl UnconfirmedRelease {
    /// Whether the claimer may have acted under this release, by what it says. A later run of it can't know.
    fn may_be_used(&self, ClaimWaiver { until, last_active_term: acted }: ClaimWaiver, incarnation: u32) -> bool {
        let has_restarted = ![0, self.term.incarnation()].contains(&incarnation) && self.term < until;
        self.term <= acted || has_restarted
    }
}

/// What a node is to a slot.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum SlotRole {
    /// Nothing, since it started.
    Idle,
    /// It acts as the owner.
    Active {
        /// Nobody told it that the one before had stopped: that one is gone, or had forgotten.
        unilateral: bool,
    },
    /// It acted until its view gave the slot to another, and keeps what it knows for whoever claims it.
    Lost,
    /// It claims the slot.
    Claiming(OutgoingClaim),
    /// It did not get what it claimed, as its view changed or another claimed the slot.
    GaveUp {
        /// Whom it was claiming from.
        from: NodeId,
        /// Who claimed it then.
        to: Option<NodeId>,
    },
    /// It released the slot.
    Released {
        /// To this node, which may know more by now.
        to: NodeId,
    },
}

/// A claim under way.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct OutgoingClaim {
    /// The owner before, as far as this node knows (rule C1).
    pub(crate) first: NodeId,
    /// Who is asked now.
    pub(crate) from: NodeId,
    /// Whom else this node knows of that may have the slot.
    fallback: Option<NodeId>,
    /// Who sent it there.
    redirected_by: Option<(NodeId, ClaimWaiver)>,
    hops: u8,
    trails: u8,
    /// The node to which this one released the slot last has said that it never took it.
    is_returned: bool,
    /// Who is asked took so long that reads begin (rule C4).
    pub(crate) is_late: bool,
    /// Gets the slot only from one that does not own it by its own view (rule C5).
    pub(crate) is_polite: bool,
}

impl OutgoingClaim {
    /// From nobody yet.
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

/// What is asked of the node that is claimed from.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub(crate) struct ClaimRequest {
    pub(crate) term: Version,
    /// The term that the claimer acted under last, since it started.
    pub(crate) last_active_term: Version,
    /// Who sent the claimer here.
    pub(crate) redirected_by: Option<(NodeId, ClaimWaiver)>,
    /// Only if this node does not own the slot by its own view.
    pub(crate) is_polite: bool,
}

/// What a node says to a claim.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub(crate) enum ClaimDecision {
    /// It does not act for the slot any more. `was_active`: it did, since it started.
    Released { was_active: bool },
    /// It knows a later term, the greatest that it knows; or the claimer is no member of its view, by which `owner` has the slot.
    Refused { known: Version, owner: Option<NodeId> },
    /// It does not act for the slot, and gives up what claim it has to it: ask there.
    Redirect { at: NodeId, waiver: ClaimWaiver },
}

/// What an answer came to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ClaimStep {
    /// It answers no claim that is under way.
    Ignore,
    /// The node acts from now on. It is to tell who answered that it has what was told.
    Activate,
    /// The same, and no other node has acted since this one released the slot.
    Resume,
    /// It is to ask another node.
    FollowRedirect,
    /// It is to ask again a little later, and to look whether its view still stands.
    RetryLater,
}

impl SlotState {
    /// A slot that the node knows nothing of.
    pub(crate) const NEW: Self =
        Self { term: Version::ZERO, last_active_term: Version::ZERO, role: SlotRole::Idle, unconfirmed: None };

    #[cfg(test)]
    pub(crate) fn term(&self) -> Version {
        self.term
    }

    /// The term that this node acted under last.
    pub(crate) fn last_active_term(&self) -> Version {
        self.last_active_term
    }

    pub(crate) fn role(&self) -> &SlotRole {
        &self.role
    }

    /// The node's view names it the owner from now on. `previous`: the owner before, if there was one other than this node;
    /// `term` is fresh. Whether it has to claim: else it acts.
    pub(crate) fn on_gained(&mut self, previous: Option<NodeId>, term: Version) -> bool {
        match self.role {
            SlotRole::Active { .. } => return false,
            // The claim goes on.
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
                let other = known.filter(|known| *known != from);
                self.claim(OutgoingClaim { first: from, from, fallback: other, ..OutgoingClaim::NEW }, term);
                true
            }
            None => {
                self.activate(term, true);
                false
            }
        }
    }

    /// `from` may have acted for the slot as well, unknown to this node: it claims it from there (rule W5). `is_polite`: it leaves the slot
    /// to that one for as long as it is its own by its view; also if it `is_deferred` it to another. Whether it does.
    pub(crate) fn on_contested(&mut self, from: NodeId, is_polite: bool, is_deferred: bool, term: Version) -> bool {
        let claims = is_deferred || matches!(self.role, SlotRole::Active { .. });
        if claims {
            self.claim(OutgoingClaim { first: from, from, is_polite, ..OutgoingClaim::NEW }, term);
        }
        claims
    }

    /// To whom this node leaves the slot for as long as it is that one's own by its view.
    pub(crate) fn deferred_to(&self) -> Option<NodeId> {
        match self.role {
            SlotRole::Claiming(claim) if claim.is_polite => Some(claim.from),
            _ => None,
        }
    }

    /// Whether this node claims the slot in earnest.
    pub(crate) fn is_claiming(&self) -> bool {
        matches!(self.role, SlotRole::Claiming(claim) if !claim.is_polite)
    }

    /// Whether this node claims the slot from `at`, or knows that it would have to.
    pub(crate) fn is_known_at(&self, at: NodeId) -> bool {
        match self.role {
            SlotRole::Claiming(OutgoingClaim { first, from, .. }) => first == at || from == at,
            SlotRole::Released { to } | SlotRole::GaveUp { to: Some(to), .. } => to == at,
            _ => false,
        }
    }

    /// The node's view names another owner from now on. `is_starting`: it has answered for nothing yet. What nobody gave it then, nobody has to claim from
    /// it.
    pub(crate) fn on_lost(&mut self, is_starting: bool) {
        self.role = match self.role {
            SlotRole::Active { unilateral: true } if is_starting => SlotRole::Idle,
            SlotRole::Active { .. } => SlotRole::Lost,
            SlotRole::Claiming(claim) => SlotRole::GaveUp { from: claim.from, to: None },
            role => role,
        };
    }

    /// This node's answer to a claim. `is_mine`: its own view names it the owner.
    pub(crate) fn handle_claim(&mut self, claimer: NodeId, request: ClaimRequest, is_mine: bool) -> ClaimDecision {
        let claimer_waiver = ClaimWaiver { until: request.term, last_active_term: request.last_active_term };
        let redirector =
            request.redirected_by.map(|(node, waiver)| (node, waiver, waiver.last_active_term.incarnation()));
        for (node, waiver, incarnation) in
            redirector.into_iter().chain([(claimer, claimer_waiver, request.term.incarnation())])
        {
            // Its confirmation got lost. What this node still has of the slot may be out of date.
            self.unconfirmed
                .take_if(|unconfirmed| unconfirmed.to == node && unconfirmed.may_be_used(waiver, incarnation));
        }
        // Who it was released to has given up every claim until then and will act under none: nobody has the slot.
        let is_waived = |release: &UnconfirmedRelease| {
            let waiver = |(by, waiver): (NodeId, ClaimWaiver)| by == release.to && release.term <= waiver.until;
            request.redirected_by.is_some_and(waiver) || (claimer == release.to && release.term < request.term)
        };
        if let Some(release) = self.last_release().filter(is_waived)
            && request.term >= self.term
        {
            return self.release(claimer, request.term, release.was_active);
        }
        // Two that asked each other have both given up: nobody has the slot.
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
        // A claim that was overtaken on its way must not take the slot from who got it since (rule C3).
        let is_refused = request.term <= self.term || (request.is_polite && is_mine && self.is_active_or_claiming());
        if is_refused {
            return ClaimDecision::Refused { known: self.term, owner: None };
        }
        match self.role {
            // It stops, even if it hasn't heard of the claimer's view (rule C2).
            SlotRole::Active { .. } | SlotRole::Lost => self.release(claimer, request.term, true),
            SlotRole::Idle => self.release(claimer, request.term, false),
            SlotRole::Claiming(OutgoingClaim { from, .. }) | SlotRole::GaveUp { from, to: None } => {
                self.yield_to(claimer, request.term, from)
            }
            // The last claimer has given up as well, or asks again: the slot is still to be had where this node wanted it from.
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

    /// A claim that comes twice gets the same answer again (rule C3).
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

    /// The claimer has what it was told when the slot was released. Whether that was news.
    pub(crate) fn handle_confirm(&mut self, claimer: NodeId, term: Version) -> bool {
        self.unconfirmed.take_if(|unconfirmed| unconfirmed.to == claimer && unconfirmed.term == term).is_some()
    }

    /// What the node asks of the one that it claims from now.
    pub(crate) fn pending_request(&self) -> Option<(NodeId, ClaimRequest)> {
        let SlotRole::Claiming(OutgoingClaim { from, redirected_by: gave_up, is_polite, .. }) = self.role else {
            return None;
        };
        Some((
            from,
            ClaimRequest {
                term: self.term,
                last_active_term: self.last_active_term,
                redirected_by: gave_up,
                is_polite,
            },
        ))
    }

    /// `from` answered the claim of `term`. `me` is this node, and `fresh` a term above all that it knows, the answer's included.
    pub(crate) fn handle_response(
        &mut self,
        me: NodeId,
        from: NodeId,
        term: Version,
        response: ClaimDecision,
        fresh: Version,
    ) -> ClaimStep {
        let SlotRole::Claiming(claim) = &mut self.role else { return ClaimStep::Ignore };
        if term != self.term || from != claim.from {
            return ClaimStep::Ignore;
        }
        if let (ClaimDecision::Redirect { waiver, .. }, Some(unconfirmed)) = (response, self.unconfirmed) {
            // Nodes of earlier versions don't say which run they are.
            let is_unused = waiver.last_active_term != Version::ZERO
                && !unconfirmed.may_be_used(waiver, waiver.last_active_term.incarnation());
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
                    // It has the slot until its view changes as well, and answers for this node (rule C4).
                    (claim.first, claim.is_polite, claim.is_late) = (owner, true, false);
                }
                claim.from = claim.first;
                ClaimStep::RetryLater
            }
            // Whoever was asked knows of nobody else that could have it.
            ClaimDecision::Redirect { at, .. } if at == me => match claim.fallback.take() {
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
            ClaimDecision::Redirect { at, waiver } if claim.hops < HOPS_MAX => {
                claim.hops += 1;
                claim.from = at;
                claim.redirected_by = Some((from, waiver));
                ClaimStep::FollowRedirect
            }
            ClaimDecision::Redirect { .. } => {
                claim.hops = 0;
                claim.redirected_by = None;
                claim.from = claim.first;
                ClaimStep::RetryLater
            }
        }
    }

    /// If the node acts, it does so under this fresh term from now on.
    pub(crate) fn renew(&mut self, term: Version) {
        if let SlotRole::Active { unilateral } = self.role {
            self.activate(term, unilateral);
        }
    }

    /// `holder` says that it holds the slot. Whether the claim goes to it from now on.
    pub(crate) fn redirect(&mut self, holder: NodeId) -> bool {
        let SlotRole::Claiming(claim) = &mut self.role else { return false };
        (claim.first, claim.from, claim.redirected_by, claim.hops) = (holder, holder, None, 0);
        true
    }

    /// `releaser` says that the slot is on its way from there to another node. Whether the claim goes to it from now on.
    pub(crate) fn follow_trail(&mut self, releaser: NodeId) -> bool {
        if self.is_in_transit() {
            // This node's own release is the end of the trail.
            return false;
        }
        let SlotRole::Claiming(claim) = &mut self.role else { return false };
        claim.trails = claim.trails.saturating_add(1);
        claim.trails <= TRAILS_MAX && self.redirect(releaser)
    }

    /// Whether this node has acted for the slot and released it, and the claimer has not confirmed that.
    pub(crate) fn is_in_transit(&self) -> bool {
        self.unconfirmed.is_some_and(|unconfirmed| unconfirmed.was_active)
    }

    /// Who is asked has had its time: reads begin (rule C4). Whether that is news.
    pub(crate) fn mark_late(&mut self) -> bool {
        match &mut self.role {
            // Who has it answers for it.
            SlotRole::Claiming(claim) if claim.is_polite => false,
            SlotRole::Claiming(claim) => !std::mem::replace(&mut claim.is_late, true),
            _ => false,
        }
    }

    /// Who is asked is no member any more, and all that it may have granted has run out: nobody will answer. Whether the node acts. One that
    /// was asked politely acts for the slot: it is to be [claimed back](Self::claim_back) first.
    pub(crate) fn take_over(&mut self) -> bool {
        let gives_up = matches!(self.role, SlotRole::Claiming(claim) if !claim.is_polite);
        if gives_up {
            self.activate(self.term, true);
        }
        gives_up
    }

    /// The node's view names it the owner, and it released the slot to another or let it claim it: it claims it back (rule C5).
    /// From one that can't be reached at any rate, else only if that one has learnt that it doesn't own it. Whether it does.
    pub(crate) fn claim_back(&mut self, is_unreachable: bool, term: Version) -> bool {
        let to = match self.role {
            SlotRole::Released { to } | SlotRole::GaveUp { to: Some(to), .. } => to,
            SlotRole::Claiming(claim) if claim.is_polite && is_unreachable => claim.from,
            _ => return false,
        };
        self.claim(OutgoingClaim { first: to, from: to, is_polite: !is_unreachable, ..OutgoingClaim::NEW }, term);
        true
    }

    /// What it released last. After it was confirmed there is nothing more to tell.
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

    /// Gives up what claim it has, for that of another.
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

    /// Whether this confirmation would be news.
    #[cfg(test)]
    pub(super) fn waits_for_confirmation(&self, claimer: NodeId, term: Version) -> bool {
        self.unconfirmed.is_some_and(|unconfirmed| unconfirmed.to == claimer && unconfirmed.term == term)
    }

    /// As if no term had been seen.
    #[cfg(test)]
    pub(super) fn forget_term(&mut self) {
        self.term = Version::ZERO;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::version::HybridTime;

    fn term(number: u64) -> Version {
        Version::new(HybridTime::from_bits(number), 1)
    }

    /// Each of two has claimed a slot from the other, unknown to a view that gave it to both, when a third comes to own it.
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
