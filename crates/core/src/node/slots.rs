//! The calls with which a program runs the claims, waits for slots to move, and stops serving them.

use std::sync::atomic::Ordering;

use super::Node;
use crate::Error;

#[doc(hidden)]
impl Node {
    /// Returns whether this node has just started, and its peers have yet to hand over all that they have for it. If one of them
    /// stopped now, the others would need room for its entries and for these as well.
    #[must_use]
    pub fn is_receiving_first_entries(&self) -> bool {
        self.0.warm_up.is_receiving_first_entries()
    }

    /// Returns whether a group of this node is still fetching its peers' invalidation marks. The node claims no slot meanwhile.
    #[must_use]
    pub fn is_awaiting_marks(&self) -> bool {
        self.0.cluster.uses_claims() && self.0.groups.is_awaiting_marks()
    }

    /// Returns whether no slot is moving to or from this node: it [has all its slots](Self::has_all_its_slots), and
    /// peers have claimed the slots that it lost.
    #[must_use]
    pub fn has_no_moving_slots(&self) -> bool {
        self.has_all_its_slots() && self.0.ownership.lost().is_empty()
    }

    /// Runs the claim protocol: claims the slots that this node gains and hands off the ones it loses. If the transport
    /// [carries claims](crate::Transport::supports_claims), this must be polled for as long as the node is in the
    /// cluster.
    pub async fn claim_slots(self) {
        if self.0.cluster.uses_claims() {
            self.0.driver.run().await;
        }
    }

    /// Returns how many members this node has to be in touch with, itself included.
    #[must_use]
    pub fn min_members(&self) -> usize {
        self.0.cluster.min_members()
    }

    /// Checks that this node is in touch with [enough members](Self::min_members) to serve.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::NoAuthority`](crate::ErrorKind::NoAuthority), with which its requests fail too.
    pub fn check_quorum(&self) -> Result<(), Error> {
        self.0.cluster.check_quorum()
    }

    /// Returns whether no reconciliation or claim is pending. Claims sent to departed members are ignored.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.0.gate.is_settled()
    }

    /// Returns whether the node is [settled](Self::is_settled) and serves all its slots itself. Members that do not
    /// list this node yet keep serving its slots, and it forwards requests to them.
    #[must_use]
    pub fn has_all_its_slots(&self) -> bool {
        !self.0.cluster.is_changing_view()
            && !self.0.ownership.slots().has_slots_to_claim_back()
            && !self.0.ownership.slots().has_unready_slots()
            && self.is_settled()
    }

    /// Limits the bytes of keys and values that this node offers in each handoff (H1). The default is 1 GiB.
    ///
    /// Zero turns the handoff off. Moved slots then start empty, so a group with neither an origin nor copies loses
    /// their data.
    pub fn limit_handoffs(&self, bytes: usize) {
        self.0.ownership.handoff_len_max.store(bytes, Ordering::Relaxed);
    }

    /// Closes all fill tickets and issues no more. Call this before the node stops reading its peers' requests: a
    /// holder's put could no longer arrive, so the waiters would hold up the shutdown until the ticket expires.
    ///
    /// A node that has peers also stops granting and renewing cluster locks, because its successor could not learn of
    /// them.
    pub fn stop_issuing_tickets(&self) {
        self.0.gate.stop_issuing_tickets();
        self.groups().iter().for_each(|group| group.cache().close_tickets(|_| true));
        self.0.locks.redirect_lock_waiters(|_| true);
    }

    /// Stops acting as an owner for good. Call this when the node no longer follows its cluster: other nodes take over
    /// its keys, so it could serve values that they have overwritten, and acknowledge writes that they never see.
    pub fn stop_serving(&self) {
        self.0.cluster.contact().end();
        self.0.ownership.signals.notify_all();
        self.stop_issuing_tickets();
    }

    /// Returns whether this node has had authority for all its slots at least once, or has no strong groups.
    ///
    /// The result stays `true` during a registry outage, because other groups still work and all nodes are affected
    /// equally.
    #[must_use]
    pub fn has_established_authority(&self) -> bool {
        self.0.authority.is_established(|| self.0.groups.all().iter().any(|group| group.cache().is_strong()))
    }

    /// Waits until peers have claimed all of this node's slots and received their entries, including those that
    /// it relays, or no peer is left to take them.
    pub async fn handed_over(&self) {
        self.0.releaser.handed_over().await;
    }

    /// Claims no more slots. Call this after the handoff: a view from before the drain may still arrive, and the slots
    /// that it assigns to this node would leave with it (H3).
    pub fn stop_claiming(&self) {
        self.0.cluster.stop_claiming();
    }
}
