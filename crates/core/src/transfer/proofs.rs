//! [`ProofFollower`] feeds the registry's proofs to [`Authority`], and drops the state that a gap between two proofs
//! has made stale (A2).

use std::{convert::Infallible, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use tokio::{sync::watch, time::Instant};

use super::{NodeState, reconciler::Reconciler, view_change::ViewChanger};
use crate::{
    Member, MemberState, Membership, Proof,
    cluster::Cluster,
    group::GroupRegistry,
    message::{ControlCall, ControlReply},
    ownership::{AcceptedProof, Authority},
    placement::{Slot, SlotSet},
    support::spawn_blocking,
    types::CONCURRENT_CALLS_MAX,
};

/// How long a member may take to report which slots it served. On timeout it is asked again after the next proof.
const RECONCILE_TIMEOUT: Duration = Duration::from_millis(500);

/// How long this node waits for peers to confirm that they did not serve its slots while it had no proof. It then drops
/// the entries of groups without an origin. Otherwise one unreachable member would block their keys forever.
const DOUBT_TIME_MAX: Duration = Duration::from_secs(60);

/// Follows the proofs of a registry.
pub(crate) struct ProofFollower {
    cluster: Arc<Cluster>,
    authority: Arc<Authority>,
    groups: Arc<GroupRegistry>,
    reconciler: Arc<Reconciler>,
    views: Arc<ViewChanger>,
}

impl ProofFollower {
    pub(crate) fn new(state: &NodeState, reconciler: Arc<Reconciler>, views: Arc<ViewChanger>) -> Self {
        let NodeState { cluster, authority, groups, .. } = state.clone();
        Self { cluster, authority, groups, reconciler, views }
    }

    /// Processes incoming proofs until the membership closes.
    pub(crate) async fn follow(&self, proofs: watch::Receiver<Option<Proof>>, membership: Arc<dyn Membership>) {
        self.authority.enable();
        tokio::select! {
            () = self.receive_proofs(proofs) => {}
            never = self.authority.refresh_proofs_on_demand(&*membership) => match never {},
            never = self.resolve_proof_gaps() => match never {},
        }
    }

    async fn receive_proofs(&self, mut proofs: watch::Receiver<Option<Proof>>) {
        loop {
            let proof = proofs.borrow_and_update().clone();
            if let Some(proof) = proof {
                self.accept_proof(proof).await;
            }
            if proofs.changed().await.is_err() {
                return;
            }
        }
    }

    async fn accept_proof(&self, proof: Proof) {
        // If the proof shows a newer view, adopt that view first.
        let (views, members) = (self.views.clone(), proof.members.clone());
        let is_adopted = *self.cluster.view().members() == members || {
            let adopt = move || views.change_view_with(|old| (members.rank() >= old.rank()).then_some(members));
            spawn_blocking(adopt).await.is_ok_and(|changed| changed.is_ok())
        };
        if !is_adopted || *self.cluster.view().members() != proof.members {
            return;
        }
        self.authority.accept(proof, |is_first| self.handle_proof_gap(is_first));
    }

    /// Handles a period in which this node had no valid proof. A peer may have accepted writes for its slots then, so
    /// the entries of strongly consistent groups may be stale. Returns whether any are kept in doubt.
    fn handle_proof_gap(&self, is_first: bool) -> bool {
        let mut is_in_doubt = false;
        for group in self.groups.all().iter().filter(|group| group.is_strong()) {
            group.cache().detach_all_flights();
            if group.has_origin() || is_first {
                group.cache().clear_store();
            } else {
                is_in_doubt = true;
            }
        }
        is_in_doubt
    }

    /// After each proof, tries to find out whether a peer served this node's slots during the last gap. Drops stale
    /// entries if so.
    async fn resolve_proof_gaps(&self) -> Infallible {
        let mut proofs = self.authority.proofs();
        loop {
            // Cannot fail, because the node owns the sender.
            drop(proofs.changed().await);
            let Some((before, current)) = self.authority.unresolved_gap() else { continue };
            let requested_at = self.cluster.now();
            let found = self.was_replaced_between(&before, &current).await;

            if !self.authority.is_unbroken_since(&current) {
                continue;
            }
            let was_replaced = match found {
                // Too early to tell: a peer could still take over using an older proof.
                Some(false) if requested_at < current.settled_at => continue,
                None if requested_at < current.settled_at + DOUBT_TIME_MAX => continue,
                found => found.unwrap_or(true),
            };
            if was_replaced {
                tracing::warn!(
                    "peers may have taken over while this node had no proof: dropping entries of groups without an origin"
                );
                self.authority.note_replacement(current.clone());
                // Keep slots that an owner with a valid proof handed over after this node's own proofs resumed.
                let is_old = |slot: &Slot| !self.authority.has_current_release(*slot, false);
                let (old, mut groups): (SlotSet, _) = (Slot::all().filter(is_old).collect(), self.groups.all());
                groups.retain(|group| group.is_strong() && !group.has_origin());
                let dropped = spawn_blocking(move || {
                    for group in groups {
                        group.cache().detach(&old);
                        group.cache().drop_slots(&old);
                    }
                });
                if dropped.await.is_err() || !self.authority.is_unbroken_since(&current) {
                    continue;
                }
            }
            self.authority.end_doubt();
        }
    }

    /// Returns whether peers may have served this node's slots between two proofs, or `None` if that is not known
    /// yet.
    ///
    /// A node that took over either still holds the slots or has left. A takeover also requires this node to have been
    /// off the member list, which members that stayed throughout would have seen. Without such a witness, any change
    /// in the registry may have been a node that joined and left.
    async fn was_replaced_between(&self, before: &AcceptedProof, current: &AcceptedProof) -> Option<bool> {
        let (view, requested_at) = (self.cluster.view(), self.cluster.now());
        let is_member = |member: &Member| {
            let index = view.members().position(&member.name);
            index.is_some_and(|index| view.members()[index].incarnation == member.incarnation)
        };
        // A draining member owned no slots, so its departure does not matter.
        if before.members.iter().any(|member| member.state != MemberState::Draining && !is_member(member)) {
            return Some(true);
        }
        let has_witness = before.members.iter().any(|member| member.name != *self.cluster.name() && is_member(member));
        if !has_witness && before.members.rank() != current.members.rank() {
            return Some(true);
        }
        let query = async |name: Arc<str>| {
            let reply = self
                .cluster
                .call_peer(
                    &name,
                    ControlCall::Reconcile { served_your_slots: false, is_starting: false },
                    Instant::now() + RECONCILE_TIMEOUT,
                )
                .await;
            (name, reply)
        };
        let peers = view.peer_names();
        let mut replies = stream::iter(peers).map(query).buffer_unordered(CONCURRENT_CALLS_MAX);
        let mut is_known = true;
        while let Some((name, reply)) = replies.next().await {
            let Ok(ControlReply::Reconciled { member_for, slots, .. }) = reply else {
                is_known = false;
                continue;
            };
            let was_member = before.members.position(&name).is_some();
            if was_member && member_for.is_none_or(|member_for| member_for < requested_at.since(before.sent)) {
                return Some(true);
            }
            if slots.iter().any(|slot| view.is_mine(slot, &[])) {
                // Reconciliation claims the slots from that peer and drops the local entries (W5).
                self.reconciler.reconcile_later(name);
                is_known = false;
            }
        }
        is_known.then_some(false)
    }
}
