//! Moves slots to and from a node that runs an older build or keeps no copies.
//!
//! Such a node neither fetches sealed values nor seals its own, so the values are pushed as in a group without copies
//! (H1). They have no second copy on the way.

use tokio::time::sleep;

use super::{CopyParts, GroupCopies, UnconfirmedWrite, confirmation::REFUSAL_BACKOFF, page::PAGE_TIMEOUT};
use crate::{
    Version,
    message::{BackupOp, CopyStart, PeerError},
    placement::SlotSet,
};

/// How often a member is told that the copies of some slots are void.
const VOID_TRIES_MAX: u32 = 10;

/// How the values of released slots get to their new owner.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MoveMethod {
    /// It fetches them from a copy.
    Fetched,
    /// It runs an older build or keeps no copies, so they have to be pushed (H1).
    Pushed,
    /// It has not answered, or has yet to open the group.
    Unknown,
}

impl GroupCopies {
    pub(crate) async fn move_method_for(&self, claimer: &str) -> MoveMethod {
        let probe = BackupOp::Locate { term: Version::ZERO, slots: SlotSet::default() };
        match self.0.call(claimer, probe, PAGE_TIMEOUT).await {
            Ok(_) => MoveMethod::Fetched,
            Err(PeerError::Remote(error)) if error.is_invalid() => MoveMethod::Pushed,
            // Waiting won't help. The values stay sealed, in case the claimer's setting is corrected (P12).
            Err(error) if error.is_unknown_group() && self.0.cache.is_sharding_disputed() => MoveMethod::Fetched,
            Err(_) => MoveMethod::Unknown,
        }
    }

    /// Ends the copies of released `slots`, and leaves their values in the store to be pushed. Their next owner may
    /// keep no copies, and no later label would then show that these are outdated.
    pub(crate) async fn void_copies(&self, slots: &SlotSet) {
        let parts = self.0.clone();
        // Only the values that have arrived here can be pushed.
        parts.contents.wait_until(|contents| contents.have_arrived(slots)).await;
        let released = slots.intersection(&parts.contents.released());
        parts.contents.end(&released, |key| parts.cache.slot_of(key), |_| {});
        let label = parts.label_above_own(slots);
        parts.backup.with_ledger(|ledger| ledger.supersede(label, slots));
        let void = BackupOp::Begin { label, slots: slots.clone(), start: CopyStart::Elsewhere };
        tokio::spawn(async move { parts.tell_all(&void, VOID_TRIES_MAX).await });
    }
}

impl UnconfirmedWrite<'_> {
    /// Returns whether the write has reached the slot's next owner with the handoff. An owner that runs an older build
    /// ends this node's copy at once, so no backup can confirm the write.
    pub(super) async fn is_pushed_to_next_owner(&self) -> bool {
        let CopyParts { ownership, contents, .. } = &*self.copies.0;
        let slot = self.slot;
        let Some(claimer) = ownership.likely_serving_peer(slot) else { return false };
        if self.copies.move_method_for(&claimer).await != MoveMethod::Pushed {
            return false;
        }
        // Voiding the copy has ended the write's tenure. After a further one, the store may have lost the write.
        let tenure_of_handoff = self.tenure.wrapping_add(1);
        while contents.tenure(slot) == tenure_of_handoff && ownership.is_released(slot) {
            if ownership.slots().has_passed_on(slot) {
                return true;
            }
            sleep(REFUSAL_BACKOFF).await;
        }
        false
    }
}

impl CopyParts {
    /// Returns the slots whose previous owner, of an older build, is still pushing their values.
    pub(super) fn being_pushed(&self) -> SlotSet {
        let pushed = self.history.lock().pushed.clone();
        let view = self.cluster.view();
        if pushed.is_empty() {
            return pushed;
        }
        self.ownership.claims().receiving_from(|name| view.peer(name).is_some()).intersection(&pushed)
    }
}
