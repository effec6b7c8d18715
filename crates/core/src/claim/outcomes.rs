//! What steps of the claims of many slots come to.

use super::message::ClaimResponse;
use crate::placement::SlotSet;

/// What answers came to.
#[derive(Debug, Default)]
pub(crate) struct ClaimProgress {
    /// Slots that the node acts for from now on.
    pub(crate) activated: SlotSet,
    /// Some of them had been left to another: somebody else may have begun to act for them since the others were heard.
    pub(crate) needs_reconciliation: bool,
    /// Those of them that who answered had acted for itself.
    pub(crate) served_by_responder: SlotSet,
    /// Those of them whose last holder has not said which leases it granted.
    pub(crate) unaccounted: SlotSet,
    /// Those of them of which it loaded something meanwhile, which is not to be kept (rule C4).
    pub(crate) to_purge: SlotSet,
    /// Of the latter, slots of which this node held all that there was before, and nobody has had them since.
    pub(crate) intact: SlotSet,
    /// Slots of which this node held all that there was before, and another has had them since.
    pub(crate) superseded: SlotSet,
    /// Slots that are left to who has them by a view of which this node is no member.
    pub(crate) deferred: SlotSet,
    /// Claims were turned down, to be repeated a little later.
    pub(crate) is_refused: bool,
}

/// Slots of which some groups keep what they hold though it is dropped.
#[derive(Debug, Default)]
pub(crate) struct PurgeExemptions {
    /// Of these, groups with strong consistency: the node can prove that nobody else acted for them.
    pub(crate) proven: SlotSet,
    /// Of these, groups without an origin: there is nothing of them elsewhere.
    pub(crate) intact: SlotSet,
}

/// What came of slots that another acted for as well.
#[derive(Debug)]
pub(crate) struct ReconcileOutcome {
    /// Slots that are claimed from there.
    pub(crate) claimed: SlotSet,
    /// Slots for which a node may have acted that is dead by now.
    pub(crate) renewed: SlotSet,
    /// There are no others that somebody else has, or may have.
    pub(crate) is_complete: bool,
    /// There are others that this node is still claiming from somebody else, to be recalled once it has them.
    pub(crate) is_premature: bool,
}

/// What was released, and to whom: the answers to a claim.
#[derive(Debug, Default)]
pub(crate) struct ReleaseOutcome {
    pub(crate) responses: Vec<(SlotSet, ClaimResponse)>,
    /// All but those that the node has just got and is not ready to give away.
    pub(crate) decided: SlotSet,
    /// Slots that the node answered for until then.
    pub(crate) stopped: SlotSet,
    /// Slots of which it holds entries that the claimer may want.
    pub(crate) to_hand_off: SlotSet,
}
