//! [`ProofFollower`] feeds the registry's proofs to [`Authority`], and drops the state that a gap between two proofs
//! has made stale (A2).

use std::{sync::Arc, time::Duration};

use futures_util::StreamExt;
use tokio::sync::watch;

use super::{Exclusions, NodeState, reconciler::Reconciler, view_change::ViewChanger};
use crate::{
    Member, MemberState, Membership, Proof,
    cluster::Cluster,
    group::GroupRegistry,
    message::{ServedSlots, call},
    ownership::{AcceptedProof, Authority},
    placement::{Slot, SlotSet},
    support::spawn_blocking,
};

/// How long a member may take to report which slots it served. On timeout it is asked again after the next proof.
const RECONCILE_TIMEOUT: Duration = Duration::from_millis(500);

/// How long this node waits for peers to confirm that they did not serve its slots while it had no proof. It then drops
/// the entries of groups without an origin. Otherwise one unreachable member would block their keys forever.
const DOUBT_TIME_MAX: Duration = Duration::from_secs(60);

/// Whether peers have served this node's slots while it had no proof.
enum GapFinding {
    NotReplaced,
    PossiblyReplaced,
    /// A member has not replied, or must be reconciled with first.
    Unknown,
}

/// Follows the proofs of a registry.
pub(crate) struct ProofFollower {
    cluster: Arc<Cluster>,
    authority: Arc<Authority>,
    groups: Arc<GroupRegistry>,
    reconciler: Arc<Reconciler>,
    views: Arc<ViewChanger>,
    exclusions: Arc<Exclusions>,
}

impl ProofFollower {
    pub(crate) fn new(
        state: &NodeState,
        reconciler: Arc<Reconciler>,
        views: Arc<ViewChanger>,
        exclusions: Arc<Exclusions>,
    ) -> Self {
        let NodeState { cluster, authority, groups, .. } = state.clone();
        Self { cluster, authority, groups, reconciler, views, exclusions }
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
        let listed = proof.members.clone();
        let proof = Proof { members: self.exclusions.apply(&listed), ..proof };
        // If the proof shows a newer view, adopt that view first.
        if *self.cluster.view().members() != proof.members {
            let views = self.views.clone();
            let exclusions = self.exclusions.clone();
            let adopt =
                move || views.change_view_with(|old| (listed.rank() >= old.rank()).then(|| exclusions.apply(&listed)));
            let Ok(Ok(())) = spawn_blocking(adopt).await else { return };
        }
        // A proof is valid only for the view that it shows.
        if *self.cluster.view().members() != proof.members {
            return;
        }
        self.authority.accept(proof, |is_first| self.handle_proof_gap(is_first));
    }

    /// Handles a period in which this node had no valid proof. A peer may have accepted writes for its slots then, so
    /// the entries of strongly consistent groups may be stale. Returns whether any are kept in doubt.
    fn handle_proof_gap(&self, is_first: bool) -> bool {
        let mut is_in_doubt = false;
        for group in self.groups.all().iter().filter(|group| group.cache().is_strong()) {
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
    async fn resolve_proof_gaps(&self) -> ! {
        let mut proofs = self.authority.proofs();
        loop {
            // Cannot fail, because the node owns the sender.
            drop(proofs.changed().await);
            let Some((before, current)) = self.authority.unresolved_gap() else { continue };
            let requested_at = self.cluster.now();
            let finding = self.investigate_gap(&before, &current).await;

            if !self.authority.is_unbroken_since(&current) {
                continue;
            }
            let was_replaced = match finding {
                // Too early to tell: a peer could still take over using an older proof.
                GapFinding::NotReplaced if requested_at < current.settled_at => continue,
                GapFinding::NotReplaced => false,
                GapFinding::Unknown if requested_at < current.settled_at + DOUBT_TIME_MAX => continue,
                GapFinding::Unknown | GapFinding::PossiblyReplaced => true,
            };
            if was_replaced {
                tracing::warn!(
                    "peers may have taken over while this node had no proof: dropping entries of groups without an origin"
                );
                self.authority.note_replacement(current.clone());
                // Keep slots that an owner with a valid proof handed over after this node's own proofs resumed.
                let is_old = |slot: &Slot| !self.authority.has_current_release(*slot, false);
                let old: SlotSet = Slot::all().filter(is_old).collect();
                let mut groups = self.groups.all();
                groups.retain(|group| group.cache().is_strong() && !group.has_origin());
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

    /// Finds out whether peers may have served this node's slots between two proofs.
    ///
    /// A node that took over either still holds the slots or has left. A takeover also requires this node to have been
    /// off the member list, which members that stayed throughout would have seen. Without such a member, any change
    /// in the registry may have been a node that joined and left.
    async fn investigate_gap(&self, before: &AcceptedProof, current: &AcceptedProof) -> GapFinding {
        let view = self.cluster.view();
        let requested_at = self.cluster.now();
        // A draining member owned no slots, so its departure does not matter.
        let may_have_left_with_slots =
            |member: &Member| member.state != MemberState::Draining && !view.lists_same_run(member);
        if before.members.iter().any(may_have_left_with_slots) {
            return GapFinding::PossiblyReplaced;
        }
        let has_stayed = |member: &Member| member.name != *self.cluster.name() && view.lists_same_run(member);
        let has_any_stayed = before.members.iter().any(has_stayed);
        if !has_any_stayed && before.members.rank() != current.members.rank() {
            return GapFinding::PossiblyReplaced;
        }
        // This node neither reports an overlap nor is starting.
        let call = call::reconcile(false, false);
        let mut replies = self.cluster.ask_all(view.peer_names(), call, RECONCILE_TIMEOUT);
        let mut finding = GapFinding::NotReplaced;
        while let Some((name, reply)) = replies.next().await {
            let Ok(ServedSlots { member_for, slots, .. }) = reply else {
                finding = GapFinding::Unknown;
                continue;
            };
            let was_member = before.members.position(&name).is_some();
            let was_listed_throughout = member_for.is_some_and(|time| time >= requested_at.since(before.sent));
            if was_member && !was_listed_throughout {
                return GapFinding::PossiblyReplaced;
            }
            if slots.iter().any(|slot| view.is_mine(slot, &[])) {
                // Reconciliation claims the slots from that peer and drops the local entries (W5).
                self.reconciler.reconcile_later(name);
                finding = GapFinding::Unknown;
            }
        }
        finding
    }
}
