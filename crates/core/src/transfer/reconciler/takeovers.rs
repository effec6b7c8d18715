//! Invalidates stale entries after a takeover that reconciliation has missed (W5).
//!
//! A node that takes a slot from an unresponsive peer may serve it at the same time as that peer. When the peer
//! returns, it normally claims the slot back, and each side distrusts the other's entries. But that evidence is part of
//! the slot's state, so it can get lost if the slot moves again while the views still differ:
//!
//! 1. `a` replaces the cut-off `d` and acknowledges a write.
//! 2. The partition heals, and `d` drains before it lists `a`. It hands its old value to `c`.
//! 3. `a` sees the drain last. By then nobody has a reason to ask it.
//!
//! So the node that takes the slots also records them per peer, and this record survives later moves. Once the peer has
//! returned and all members share a view, the node tells all members to distrust the recorded slots that it has not
//! handed back.

use std::{future::ready, sync::Arc, time::Duration};

use futures_util::StreamExt;
use tokio::time::sleep;

use super::Reconciler;
use crate::{
    Error, ErrorKind, View,
    message::call,
    ownership::{CLAIM_WAIT, PurgeExemptions, Rival},
    placement::SlotSet,
};

/// How long a member has to reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// The delay before the members are asked again whether they share a view.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

impl Reconciler {
    /// Returns whether this node has taken slots from a member that has since been listed again.
    pub(crate) fn has_takeovers_to_announce(&self) -> bool {
        !self.cluster.known_members().due_takeovers().is_empty()
    }

    /// Makes one attempt to announce the takeovers from members that have returned.
    pub(crate) async fn announce_takeovers(self: Arc<Self>) {
        if !self.try_to_announce().await {
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns `false` if the members have not settled under this node's view.
    async fn try_to_announce(self: &Arc<Self>) -> bool {
        let view = self.cluster.view();
        let known = self.cluster.known_members();
        // Ask without slots first. Otherwise each retry would purge them again on the members that do agree.
        if !self.tell_members(&view, &SlotSet::default()).await {
            return false;
        }
        // Let the last confirmations arrive.
        sleep(CLAIM_WAIT).await;
        let taken = known.due_takeovers();
        let all = taken.iter().fold(SlotSet::default(), |all, (_, slots)| all.union(slots));
        if !all.is_empty() && !self.tell_members(&view, &all).await {
            return false;
        }
        for (member, slots) in taken {
            if view.lists(&member) {
                known.forget_takeover(&member, &slots);
            } else {
                // The node has missed the announcement, and may still be serving the slots.
                known.postpone_takeover(&member);
            }
        }
        true
    }

    /// Sends `slots` to all members, including this node. Returns whether all of them are settled under `view`.
    async fn tell_members(self: &Arc<Self>, view: &View, slots: &SlotSet) -> bool {
        let call = call::report_split(view.digest(), slots.clone());
        let replies = self.cluster.ask_all(view.peer_names(), call, REPLY_TIMEOUT);
        // This node goes last, so that it also notices a view change during the round.
        replies.all(|(_, reply)| ready(reply.is_ok())).await
            && self.cluster.check_quorum_of(view).is_ok()
            && self.handle_takeover_notice(self.cluster.name(), view.digest(), slots).is_ok()
    }

    /// Handles the news that two nodes may have served `slots` at once. Eventual groups with an origin reload them, and
    /// no locks are granted in them until those of both nodes have expired.
    ///
    /// # Errors
    ///
    /// Fails unless this node is settled under the view with this digest. Until then, the slots may still be moving.
    pub(crate) fn handle_takeover_notice(
        self: &Arc<Self>,
        from: &Arc<str>,
        view: u64,
        slots: &SlotSet,
    ) -> Result<(), Error> {
        // A running purge does not count as a move, or two announcements could make each other fail.
        let is_moving = self.cluster.is_changing_view()
            || !self.gate.is_settled()
            || self.ownership.slots().has_slots_to_claim_back();
        if self.cluster.peek_view().digest() != view || is_moving {
            return Err(Error::new(ErrorKind::OwnerUnreachable, "the members have not settled under one view yet"));
        }
        if !slots.is_empty() {
            tracing::info!(slots = slots.len(), "reloading slots that two nodes may have served at once");
            // The new term makes this node fetch the other side's write-behind records.
            let distrust =
                || self.ownership.claims().distrust_held(slots, self.cluster.next_version(), self.cluster.now());
            let (held, renewed) = self.write_behind.stop_flushing_renewed(distrust, |(_, renewed)| renewed);
            let this = self.clone();
            let slots = slots.clone();
            // Proofs protect strong groups, and groups without an origin can't load their values again.
            let kept = PurgeExemptions {
                proven: slots.clone(),
                intact: slots.clone(),
                rival: Some(Rival::Announced(from.clone())),
                ..PurgeExemptions::default()
            };
            // Reply at once. A large purge could outlast the call, and would then be repeated for ever.
            tokio::spawn(async move {
                this.groups.drop_slots_except(slots, kept).await;
                this.ownership.claims().mark_purged(&held);
                this.ownership.claims().publish(&renewed);
            });
        }
        Ok(())
    }
}
