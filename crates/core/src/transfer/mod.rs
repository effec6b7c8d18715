//! Moves slots between nodes, with their entries, locks and unflushed writes (C1 to C6, H1, W5).
//!
//! `ownership` decides each transition. The parts here add the messages and timers, and apply the decisions to the
//! groups, the locks and the journal.
//!
//! - [`ViewChanger`] applies a new member list.
//! - [`Claimer`] asks for gained slots, and [`Releaser`] answers and offers their entries.
//! - [`Reconciler`] finds and repairs the slots that two nodes served during a pause or partition.
//! - [`ClaimDriver`] is the background task that runs those three.
//! - [`Quorum`] keeps two nodes from serving a slot in the first place, if `min_members` is set.
//! - [`Exclusions`] takes a member that a quorum can't connect to out of the view.
//! - [`WarmUp`] knows when a starting node has its entries.
//! - [`CopyWatch`] tells a starting or stopping node when the second copies are complete.
//! - [`ProofFollower`] receives the registry's proofs.

mod claimer;
pub(crate) mod copy_watch;
mod driver;
mod exclusion;
mod log_positions;
mod proofs;
mod quorum;
mod reconciler;
mod releaser;
mod view_change;
mod warm_up;

use std::sync::Arc;

#[cfg(test)]
pub(crate) use self::driver::CLAIM_BACK_INTERVAL;
pub(crate) use self::{
    claimer::Claimer, copy_watch::CopyWatch, driver::ClaimDriver, exclusion::Exclusions, proofs::ProofFollower,
    quorum::Quorum, reconciler::Reconciler, releaser::Releaser, view_change::ViewChanger, warm_up::WarmUp,
};
use crate::{
    cluster::Cluster,
    group::GroupRegistry,
    locks::LockOwner,
    message::ClaimResponse,
    ownership::{Authority, SlotGate, SlotOwnership},
    placement::SlotSet,
    replication::WriteBehind,
};

/// The state that a moving slot affects. Each part of this layer keeps only the handles that it needs.
#[derive(Clone)]
pub(crate) struct NodeState {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) ownership: Arc<SlotOwnership>,
    pub(crate) authority: Arc<Authority>,
    pub(crate) gate: Arc<SlotGate>,
    pub(crate) locks: Arc<LockOwner>,
    pub(crate) groups: Arc<GroupRegistry>,
    pub(crate) write_behind: Arc<WriteBehind>,
}

/// The response to a claim, for each set of slots.
type ClaimAnswers = Vec<(SlotSet, ClaimResponse)>;

/// Returns the slots of all `answers` whose response is chosen.
fn slots_answered(answers: &ClaimAnswers, is_chosen: impl Fn(&ClaimResponse) -> bool) -> SlotSet {
    let chosen = answers.iter().filter(|(_, response)| is_chosen(response));
    chosen.fold(SlotSet::default(), |all, (slots, _)| all.union(slots))
}
