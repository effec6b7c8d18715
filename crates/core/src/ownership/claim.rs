//! A claim for a single slot: the claimer's record of it, the request and the response.
//!
//! [`SlotState`](super::state::SlotState) decides when to send a claim and how to answer one.

use super::node_names::NodeId;
use crate::{Version, message::ClaimWaiver};

/// How many redirects a claim follows before it counts as a dead end. A chain has one hop per view that the claimer
/// missed, but nodes that never held the slot can also point to each other in a circle.
const HOPS_MAX: u8 = 8;

/// How many times a claim is sent on to a member that says it has just released the slot. If the slot went to a node
/// that has died, the claimer would otherwise keep asking forever.
const RELEASER_REDIRECTS_MAX: u8 = 3;

/// A claim that this node is pursuing.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct OutgoingClaim {
    /// The previous owner as far as this node knows, which receives the claim first (C1).
    pub(crate) first: NodeId,
    /// The current target, after any redirects.
    pub(crate) from: NodeId,
    /// Another node that may hold the slot, to try if the redirects lead nowhere.
    pub(super) fallback: Option<NodeId>,
    /// The node that redirected the claim to its current target, with that node's promise to drop its own claims.
    pub(super) redirected_by: Option<(NodeId, ClaimWaiver)>,
    /// The redirects followed since the claim was last sent to `first`.
    hops: u8,
    /// How many times a member has said that it just released the slot.
    releaser_redirects: u8,
    /// Whether the node to which this one last released the slot has reported that it never served it.
    pub(super) is_returned: bool,
    pub(super) mode: ClaimMode,
}

/// What happens to a slot's requests while its claim is pending.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum ClaimMode {
    /// Reads and writes wait for the response.
    Blocking,
    /// The response is so late that reads proceed without it (C4).
    Late,
    /// The target keeps the slot and serves its requests for as long as its own view makes it the owner (C5).
    Polite,
}

impl OutgoingClaim {
    pub(super) fn new(target: NodeId, mode: ClaimMode) -> Self {
        Self {
            first: target,
            from: target,
            fallback: None,
            redirected_by: None,
            hops: 0,
            releaser_redirects: 0,
            is_returned: false,
            mode,
        }
    }

    pub(super) fn is_polite(&self) -> bool {
        self.mode == ClaimMode::Polite
    }

    /// Returns whether another redirect would count as a dead end.
    pub(super) fn is_out_of_hops(&self) -> bool {
        self.hops >= HOPS_MAX
    }

    /// Forgets the redirects so far, and sends the claim to `target`.
    pub(super) fn restart_at(&mut self, target: NodeId) {
        self.first = target;
        self.from = target;
        self.redirected_by = None;
        self.hops = 0;
    }

    /// Sends the claim on to `target`, with the `waiver` of the current target.
    pub(super) fn follow_redirect(&mut self, target: NodeId, waiver: ClaimWaiver) {
        self.redirected_by = Some((self.from, waiver));
        self.from = target;
        self.hops += 1;
    }

    /// Restarts the claim at `releaser`. Returns `false` instead if the claim has followed too many releasers.
    pub(super) fn follow_trail(&mut self, releaser: NodeId) -> bool {
        self.releaser_redirects = self.releaser_redirects.saturating_add(1);
        if self.releaser_redirects > RELEASER_REDIRECTS_MAX {
            return false;
        }
        self.restart_at(releaser);
        true
    }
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

impl ClaimRequest {
    pub(super) fn was_redirected_by(&self, node: NodeId) -> bool {
        self.redirected_by.is_some_and(|(redirector, _)| redirector == node)
    }

    /// Returns whether `node` redirected this claim, and promised to drop its own claims up to `term`.
    pub(super) fn carries_waiver(&self, node: NodeId, term: Version) -> bool {
        self.redirected_by.is_some_and(|(redirector, waiver)| redirector == node && term <= waiver.until)
    }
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

impl ClaimDecision {
    /// Returns whether the responder served the slot and has released it, so that its entries and locks follow.
    pub(super) fn hands_over(self) -> bool {
        self == Self::Released { was_active: true }
    }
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
