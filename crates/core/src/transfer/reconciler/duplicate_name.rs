//! Moves slots between two live incarnations that have the same node name.
//!
//! Claims are addressed by name, and members know only one address per name. So the incarnation that loses the name
//! sends its address to the other:
//!
//! 1. `n0` is paused and removed from the member list. A replacement with the same name and a new address accepts
//!    writes.
//! 2. The member list points to the first incarnation again. It knows nothing of the second and still caches old
//!    values.
//! 3. The second sees that it is no longer a member and [gives its slots back](Reconciler::give_back).
//! 4. The first drops its old values and claims the slots from the second, as from any previous owner.
//!
//! A node never claims from itself, so in a claim its own name refers to the other incarnation.

use std::{sync::Arc, time::Duration};

use super::Reconciler;
use crate::{
    Error, ErrorKind, Version,
    cluster::{
        CallFailure::{Gone, Refused, Unanswered},
        ContactFailure,
    },
    message::call,
    placement::SlotSet,
    types::Refusal,
};

/// How long the other incarnation may take to drop its old values and reply.
const GIVE_BACK_TIMEOUT: Duration = Duration::from_secs(1);

impl Reconciler {
    /// Tells the process that has taken over this node's name which slots this one served, so that it can claim them.
    pub(super) async fn give_back(&self) -> Result<(), ContactFailure> {
        let Some(address) = self.cluster.former_address() else { return Ok(()) };
        if !self.cluster.peek_view().has_duplicate_name() {
            return Ok(());
        }
        if self.cluster.needs_quorum() {
            // The other process takes them over once nobody vouches for this one (Q2).
            return Ok(());
        }
        let lost = self.ownership.slots().lost_by_term();
        for (last_active_term, slots) in lost {
            let call = call::give_back(address.clone(), last_active_term, slots);
            match self.cluster.ask(self.cluster.name(), call, GIVE_BACK_TIMEOUT).await {
                Ok(()) => {}
                Err(Refused(Refusal::Unsupported)) => {
                    tracing::info!("the node that took over this name rejected the returned slots");
                }
                Err(error @ (Refused(_) | Gone(_) | Unanswered(_))) => {
                    tracing::debug!(%error, "failed to return slots to the node that took over this name");
                    return Err(ContactFailure::NoResponse);
                }
            }
        }
        Ok(())
    }

    /// Handles slots returned by another incarnation of this node, and claims the ones that it served more recently.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::OwnerUnreachable`] if this node cannot claim them yet. The sender must retry.
    pub(crate) async fn handle_give_back(
        self: &Arc<Self>,
        from: &Arc<str>,
        address: &str,
        last_active_term: Version,
        slots: SlotSet,
    ) -> Result<(), Error> {
        if from != self.cluster.name() {
            return Err(Refusal::Unsupported
                .error(ErrorKind::Invalid, "slots can only be given back to a node of the same name"));
        }
        let not_yet = || Error::new(ErrorKind::OwnerUnreachable, "this node can't claim the slots yet: try again");
        let view = self.cluster.view();
        if !view.is_serving() || !self.cluster.link_other_incarnation(address) {
            return Err(not_yet());
        }
        // Terms increase with each owner, so the incarnation with the later term has the newer values.
        let is_behind = |slot: &_| view.is_mine(*slot, &[]) && self.ownership.acquired_term(*slot) < last_active_term;
        let behind: SlotSet = slots.iter().filter(is_behind).collect();
        let this = self.clone();
        let from = from.clone();
        let sent = self.cluster.now();
        let was_partitioned = false;
        // Use a separate task, so that cancelling the request cannot leave the claims half done.
        let claimed =
            tokio::spawn(async move { this.claim_contested_slots(&from, sent, &behind, was_partitioned).await });
        match claimed.await {
            Ok(outcome) if outcome.is_complete => Ok(()),
            Ok(_) | Err(_) => Err(not_yet()),
        }
    }
}
