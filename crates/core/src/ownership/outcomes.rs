//! The results of claim transitions that apply to many slots at once.

use std::sync::Arc;

use crate::{message::ClaimResponse, placement::SlotSet};

/// The effects of a peer's response to a claim.
#[derive(Debug, Default)]
pub(crate) struct ClaimProgress {
    /// Slots for which this node is now active.
    pub(crate) activated: SlotSet,
    /// Whether this node had been letting a peer keep any of the activated slots. A third node may have served them
    /// meanwhile, so this node must ask all members again which slots they served.
    pub(crate) needs_reconciliation: bool,
    /// Activated slots that the responder had served itself.
    pub(crate) served_by_responder: SlotSet,
    /// Activated slots whose previous owner has not said which values it let peers cache.
    pub(crate) unaccounted: SlotSet,
    /// Activated slots whose entries must be dropped, because they were loaded while the claim was pending (C4).
    pub(crate) to_purge: SlotSet,
    /// Among the slots to purge, those whose local data is still complete because no other node has served them.
    pub(crate) intact: SlotSet,
    /// Slots whose local data was complete, but that another node has served since.
    pub(crate) superseded: SlotSet,
    /// Slots that stay with their previous owner, because its view does not include this node.
    pub(crate) deferred: SlotSet,
    /// Whether any claim was refused and must be retried.
    pub(crate) is_refused: bool,
}

/// The slots that certain groups keep when cached entries are purged.
#[derive(Debug, Default)]
pub(crate) struct PurgeExemptions {
    /// Strong groups keep these slots, since this node can prove that no other node served them.
    pub(crate) proven: SlotSet,
    /// Groups without an origin keep these slots, since no other node has their data.
    pub(crate) intact: SlotSet,
    /// Whether all groups keep what this node loaded as a stand-in. Only valid for slots that it does not gain.
    pub(crate) keeps_stand_in_copies: bool,
    /// Whether the `intact` slots have been unclaimed for so long that a peer may take them over unnoticed. Strong
    /// groups do not keep them then.
    pub(crate) is_overdue: bool,
    /// This node has served these slots and has not released them. Groups without an origin keep their values aside, to
    /// merge them with those of the node that has served the slots too (M1).
    pub(crate) contested: SlotSet,
    /// Set if the reason for the purge is that a peer may have served the slots too (M2).
    pub(crate) rival: Option<Rival>,
}

/// A peer that has taken slots without a release.
#[derive(Clone, Debug)]
pub(crate) enum Rival {
    /// It has reported them in a reconciliation. The entries of the `outdated` slots are being purged anyway.
    Returned { peer: Arc<str>, outdated: Box<SlotSet> },
    /// It has announced them after the members have settled, in case a reconciliation has missed some.
    Announced(Arc<str>),
}

/// The effects of learning that a peer also served some of this node's slots.
#[derive(Debug)]
pub(crate) struct ReconcileOutcome {
    /// Slots that this node now claims from the peer.
    pub(crate) claimed: SlotSet,
    /// Slots that this node keeps but treats as newly acquired, because a node that has since died may have served
    /// them.
    pub(crate) renewed: SlotSet,
    /// Whether all reported slots were handled. False if a third node may hold some.
    pub(crate) is_complete: bool,
    /// Whether some slots are still being claimed from a third node, and must be reconciled afterwards.
    pub(crate) is_premature: bool,
}

/// The responses to an incoming claim, and its effects on this node.
#[derive(Debug, Default)]
pub(crate) struct ReleaseOutcome {
    pub(crate) responses: Vec<(SlotSet, ClaimResponse)>,
    /// The claimed slots, except those that this node just acquired and cannot release yet.
    pub(crate) decided: SlotSet,
    /// Slots that this node served until this claim.
    pub(crate) stopped: SlotSet,
    /// Slots whose cached entries should be handed off to the claimer.
    pub(crate) to_hand_off: SlotSet,
    /// Slots that this node was itself claiming from a distrusted previous owner.
    pub(crate) distrusted: SlotSet,
}
