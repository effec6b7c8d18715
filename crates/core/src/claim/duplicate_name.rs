//! Two live runs of one node: its name passes from one to the other, and the slots with it.
//!
//! Claims go by names, and the members know one address for a name. So the run that loses the name tells the other run where it is reached:
//!
//! 1. `n0` stands still and is taken off the lists. Its replacement, of the same name at another address, takes writes.
//! 2. The lists name the first run again. The first run never heard of the second, and holds the values from before.
//! 3. The second run hears that it is no member any more, and [gives its slots back](Node::give_back). The first run drops its old values and
//!    claims the slots from the second, as from any previous owner.
//!
//! A node never claims from itself, so in its claims its own name stands for the other run.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{message::SlotCall, ownership::ContactFailure};
use crate::{Error, ErrorKind, Node, Version, peer::PeerError, placement::SlotSet};

/// How long the other run may take to drop its old values, after which it claims.
const GIVE_BACK_TIMEOUT: Duration = Duration::from_secs(1);

impl Node {
    /// Tells the run that has this node's name now which slots this run acted for.
    pub(super) async fn give_back(&self) -> Result<(), ContactFailure> {
        let Some(address) = self.former_address().filter(|_| self.peek_view().has_duplicate_name()) else {
            return Ok(());
        };
        for (last_active_term, slots) in self.ownership().lost_by_term() {
            let call = SlotCall::GiveBack { address: address.clone(), last_active_term, slots };
            match self.call_peer(self.name(), call, Instant::now() + GIVE_BACK_TIMEOUT).await {
                Ok(_) => {}
                // An older version does not know such calls.
                Err(PeerError::Remote(error)) if error.is_invalid() => {
                    tracing::info!(%error, "the node that has this one's name now does not take its slots");
                }
                Err(error) => {
                    tracing::debug!(%error, "the node that has this one's name now was not told of its slots");
                    return Err(ContactFailure::NoResponse);
                }
            }
        }
        Ok(())
    }

    /// Another run of this node gives slots back. Claims those for which that run acted later than this one.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::OwnerUnreachable`] if this node can't claim them yet: it is to be told again.
    pub(crate) async fn handle_give_back(
        &self,
        from: &Arc<str>,
        address: &str,
        last_active_term: Version,
        slots: SlotSet,
    ) -> Result<(), Error> {
        if from != self.name() {
            return Err(Error::new(ErrorKind::Invalid, "slots are given back to a node of the same name"));
        }
        let not_yet = || Error::new(ErrorKind::OwnerUnreachable, "this node can't claim the slots yet: try again");
        let view = self.view();
        if !view.is_serving() || !self.link_other_incarnation(address) {
            return Err(not_yet());
        }
        // Terms grow from owner to owner: where this run has the later one, its values are the newer ones.
        let is_behind = |slot: &_| view.is_mine(*slot, &[]) && self.ownership().acquired_term(*slot) < last_active_term;
        let behind: SlotSet = slots.iter().filter(is_behind).collect();
        let (node, from, sent) = (self.clone(), from.clone(), self.clock().now());
        // In a task of its own: the request may be cancelled, and the claims are not to be left half made.
        let claimed = tokio::spawn(async move { node.claim_contested((&from, sent), &behind, false).await });
        match claimed.await {
            Ok(outcome) if outcome.is_complete => Ok(()),
            Ok(_) | Err(_) => Err(not_yet()),
        }
    }
}
