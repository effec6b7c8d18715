//! [`Claimer`] asks previous owners for the slots that this node has gained, and applies their responses (C1, C5).

mod holders;
mod inherit;
mod recall;

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep_until};

use self::{holders::HolderSearch, recall::LeaseRecall};
use super::{NodeState, Quorum, reconciler::Reconciler};
use crate::{
    Excerpt, MemberState, Moment, Version,
    cluster::{Cluster, ContactFailure},
    group::GroupRegistry,
    locks::LockOwner,
    message::{ClaimResponse, ClaimWaiver, ControlCall, ControlReply, PeerError, ReleasedState, SlotsClaim},
    ownership::{Authority, ClaimProgress, HANDOFF_HOLD_MAX, PurgeExemptions, SlotOwnership, SlotPhase},
    placement::{Slot, SlotSet},
    support::{Rule, is_enabled},
};

/// How long to wait for the response to a claim before retrying.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a confirmation is sent, once per [`CLAIM_TIMEOUT`]. A node that misses them all has probably left.
const CONFIRM_TRIES_MAX: u32 = 3;

/// The initial backoff after a failed claim. It doubles each time, with 50% jitter.
pub(super) const CLAIM_BACKOFF_MIN: Duration = Duration::from_millis(20);

/// The response to a claim, for each set of slots.
type ClaimAnswers = Vec<(SlotSet, ClaimResponse)>;

/// The result of sending a claim, ordered from best to worst.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ClaimAttempt {
    Answered,
    Refused,
    Unanswered,
}

/// The new owner's side of a claim.
pub(crate) struct Claimer {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    authority: Arc<Authority>,
    locks: Arc<LockOwner>,
    groups: Arc<GroupRegistry>,
    reconciler: Arc<Reconciler>,
    pub(super) quorum: Arc<Quorum>,
    pub(crate) recall: Arc<LeaseRecall>,
}

impl Claimer {
    pub(crate) fn new(state: &NodeState, reconciler: Arc<Reconciler>, quorum: Arc<Quorum>) -> Self {
        let NodeState { cluster, ownership, authority, locks, groups, .. } = state.clone();
        let recall = Arc::new(LeaseRecall::new(cluster.clone(), groups.clone()));
        Self { cluster, ownership, authority, locks, groups, reconciler, quorum, recall }
    }

    /// Sends a claim and applies the response.
    pub(super) async fn claim_from(self: Arc<Self>, to: Arc<str>, claim: SlotsClaim) -> ClaimAttempt {
        let (term, count, asked_at) = (claim.term, claim.slots.len(), self.cluster.now());
        // In this order, the proof is of no later view.
        let (proof_expiry, view) = (self.authority.proof_expiry(), self.cluster.view());
        match self.cluster.call_peer(&to, ControlCall::Claim(claim), Instant::now() + CLAIM_TIMEOUT).await {
            // After a pause, the release would pass for a fresh one (C6). A retry gets it again.
            Ok(_) if self.authority.uses_proofs() && self.cluster.now().since(asked_at) > 2 * CLAIM_TIMEOUT => {
                ClaimAttempt::Unanswered
            }
            Ok(ControlReply::Claimed(answers, carried)) => {
                self.cluster.known_members().set_claim_failure(&to, None);
                if self
                    .cluster
                    .view()
                    .members()
                    .iter()
                    .any(|member| member.name == to && member.state == MemberState::Draining)
                {
                    self.cluster.known_members().record_answer_in_drain(&to);
                }
                tracing::debug!(%to, slots = count, "slots were claimed");
                if !carried.distrusted.is_empty() {
                    // This must precede any redirect, or the holder could hand off its stale entries first (H2).
                    let distrusted = carried.distrusted.difference(&self.ownership.unclaimed());
                    let now = self.cluster.now();
                    self.ownership.slots().distrust(&distrusted, now);
                    // The responder may have served these slots until just now, and the holder does not know its
                    // leases.
                    self.ownership.inherit_leases(&distrusted, now + self.groups.hot_lease());
                }
                let (dead_ends, answers) = self.split_off_dead_ends(answers);
                let sent = self.handle_claim_response(&to, term, asked_at, answers, &carried).await;
                let proven = carried.proven.iter().filter(|slot| view.is_mine(*slot, &[])).collect();
                self.authority.save_proof_for_late_releases(&proven, asked_at, proof_expiry);
                if dead_ends.is_empty() {
                    return sent;
                }
                let slots = dead_ends.iter().fold(SlotSet::default(), |all, (slots, _)| all.union(slots));
                // Ask the other members whether they hold these slots. If one does, the claim moves to that member and
                // the response below is ignored.
                let HolderSearch { found, undecided } = self.find_holders(&slots, |member| member == &*to).await;
                let unheld = slots.difference(&found).difference(&undecided);
                let undecided = undecided.union(&unheld.difference(&self.quorum.ask_for_consent(&unheld).await));
                // The trail of a found slot may lead back to `to`, whose response would then count.
                let undecided = if self.cluster.needs_quorum() { undecided.union(&found) } else { undecided };
                let decided = dead_ends.into_iter().map(|(slots, answer)| (slots.difference(&undecided), answer));
                let decided = decided.filter(|(slots, _)| !slots.is_empty()).collect();
                let sent = sent.max(self.handle_claim_response(&to, term, asked_at, decided, &carried).await);
                if undecided.is_empty() { sent } else { ClaimAttempt::Unanswered }
            }
            Ok(_) => ClaimAttempt::Unanswered,
            Err(error) => {
                let is_unreachable = matches!(error, PeerError::Unreachable { .. });
                self.cluster.known_members().set_claim_failure(
                    &to,
                    Some(if is_unreachable { ContactFailure::Unreachable } else { ContactFailure::NoResponse }),
                );
                tracing::debug!(%to, slots = count, %error, "a claim was not answered");
                ClaimAttempt::Unanswered
            }
        }
    }

    pub(super) async fn claim_back(&self) {
        let (view, now) = (self.cluster.view(), self.cluster.now());
        let is_unreachable =
            |name: &str| self.cluster.known_members().claim_failure(name) == Some(ContactFailure::Unreachable);
        let is_unavailable =
            |name: &str| view.peer(name).is_none_or(|peer| !peer.is_admitted()) || is_unreachable(name);
        let claimed = self.ownership.claims().claim_back(is_unavailable, self.cluster.next_version(), now);
        if !claimed.is_empty() {
            tracing::info!(slots = claimed.len(), "claiming slots back");
            if self.authority.uses_proofs() {
                // With a registry, a member that has refused this node either lists it soon or is removed.
                self.ownership.slots().wait_for_listed_holders(&claimed);
            }
            // Unreachable members may keep serving these slots, so reconcile once they are back.
            let unavailable = view.peers().map(|peer| &peer.member().name).filter(|name| is_unavailable(name));
            unavailable.for_each(|name| self.reconciler.reconcile_later(name.clone()));
            self.locks.forget_locks(&claimed);
            self.groups.drop_slots(claimed.clone()).await;
            self.ownership.claims().mark_purged(&claimed);
        }
    }

    /// Splits a response into the parts that lead to no holder, and the others.
    fn split_off_dead_ends(&self, answers: ClaimAnswers) -> (ClaimAnswers, ClaimAnswers) {
        let (mut dead_ends, mut others) = (Vec::new(), Vec::new());
        for (slots, answer) in answers {
            let ending = match &answer {
                ClaimResponse::Released { was_active: false } => slots.clone(),
                ClaimResponse::Redirect { at, .. } if at == self.cluster.name() => slots.clone(),
                ClaimResponse::Redirect { .. } => self.ownership.slots().out_of_hops(&slots),
                ClaimResponse::Released { was_active: true } | ClaimResponse::Refused { .. } => SlotSet::default(),
            };
            let rest = slots.difference(&ending);
            dead_ends.extend((!ending.is_empty()).then(|| (ending, answer.clone())));
            others.extend((!rest.is_empty()).then_some((rest, answer)));
        }
        (dead_ends, others)
    }

    /// Applies the response from `from` to the claim with this `term`, which was sent at `asked_at`.
    pub(crate) async fn handle_claim_response(
        self: &Arc<Self>,
        from: &Arc<str>,
        term: Version,
        asked_at: Moment,
        mut answers: ClaimAnswers,
        carried: &ReleasedState,
    ) -> ClaimAttempt {
        let view = self.cluster.view();
        for (_, answer) in &mut answers {
            if let ClaimResponse::Refused { known, .. }
            | ClaimResponse::Redirect { waiver: ClaimWaiver { until: known, .. }, .. } = answer
                && self.cluster.identity().observe(known.reading()).is_err()
            {
                return ClaimAttempt::Unanswered;
            }
            if matches!(answer, ClaimResponse::Refused { owner: Some(_), .. }) && !is_enabled(Rule::C4Refused) {
                *answer = ClaimResponse::Released { was_active: false };
            }
            // The peer named an owner that this node does not know, so treat the peer itself as the owner. If this node
            // does not know the peer either, both sides end up serving the slot.
            if let ClaimResponse::Refused { owner, .. } = answer
                && owner.as_ref().is_some_and(|owner| view.peer(owner).is_none())
            {
                *owner = view.peer(from).map(|_| from.clone());
            }
        }
        let (fresh, now) = (self.cluster.next_version(), self.cluster.now());
        let is_released = |(_, answer): &&(SlotSet, ClaimResponse)| matches!(answer, ClaimResponse::Released { .. });
        let released = answers.iter().filter(is_released).fold(SlotSet::default(), |all, (slots, _)| all.union(slots));
        // Import before becoming the holder. From then on another node may claim the slots, and it must receive this
        // state too.
        let answered = answers.iter().fold(SlotSet::default(), |all, (slots, _)| all.union(slots));
        self.import_write_state(&answered, carried, now);
        // A late response to an earlier claim must not replace or cancel the guards that a later one has brought.
        let awaited = self.ownership.claims().awaiting_response(&answered, from, term);
        self.keys_in_slots(&awaited, &carried.guards).for_each(|(group, key)| group.write_state().inherit_guard(key));
        let transfer = self.ownership.transfer.lock();
        let progress = {
            let mut claims = self.ownership.claims();
            let progress = claims.handle_response(from, term, answers, fresh, now);
            // Until their values are merged.
            claims.hold(&progress.activated);
            progress
        };
        let ClaimProgress {
            activated,
            needs_reconciliation,
            served_by_responder,
            unaccounted,
            to_purge,
            intact,
            superseded,
            deferred: leaves,
            is_refused,
        } = progress;
        self.cancel_inherited_guards(&awaited.intersection(&released).difference(&activated), carried);
        if !leaves.is_empty() {
            tracing::info!(from = %Excerpt(&from), slots = leaves.len(), "the peer does not list this node as a member yet: leaving the slots with their current holder");
            self.ownership.claims().publish(&leaves);
        }
        if needs_reconciliation {
            self.reconciler.block_until_reconciled(view.peer_names(), false, now);
        }
        if !activated.is_empty() {
            self.import_locks_and_proofs(&activated, &served_by_responder, carried, asked_at, now);
            self.ownership.inherit_leases(&unaccounted, now + self.groups.hot_lease());
            if (self.groups.any_lacks_origin() || self.groups.is_expecting_groups()) && is_enabled(Rule::H1Pin) {
                self.ownership.claims().pin(&served_by_responder, term, now + HANDOFF_HOLD_MAX);
            }
        }
        drop(transfer);
        if !activated.is_empty() {
            // Strong groups load nothing while a claim is pending, so they have nothing to drop.
            let is_reading =
                |slot: &Slot| self.ownership.phase(*slot) == SlotPhase::ReadOnly && !superseded.contains(*slot);
            let reads = to_purge.iter().filter(is_reading).collect();
            let kept = PurgeExemptions { proven: reads, intact, contested: superseded, ..Default::default() };
            self.groups.drop_slots_except(to_purge.clone(), kept).await;
            self.groups.merge_sides(from, term, &served_by_responder, carried.has_changes).await;
            self.note_takeover(&activated.difference(&served_by_responder), Some(from));
            self.ownership.claims().mark_purged(&to_purge);
            self.ownership.claims().mark_purged(&activated);
            self.ownership.claims().publish(&activated);
            tokio::spawn(self.clone().confirm_release(from.clone(), term, activated));
        }
        if is_refused { ClaimAttempt::Refused } else { ClaimAttempt::Answered }
    }

    /// Makes the groups record what changes in `slots`, which this node is about to serve without a release (M1). `from`
    /// is the node that should have released them, if that is known.
    fn note_takeover(&self, slots: &SlotSet, from: Option<&Arc<str>>) {
        // A slot that has kept its entries goes on where it left off.
        let slots = slots.difference(&self.ownership.slots().intact(slots));
        let after_start = slots.difference(&self.ownership.slots().held_since_start());
        let from = from.and_then(|name| Some((name.clone(), self.cluster.link_to(name)?.member().incarnation)));
        for group in self.groups.all().iter().filter(|_| !slots.is_empty()) {
            let Some(merger) = group.merger() else { continue };
            merger.note_unknown_past(&slots);
            if from.is_some() {
                merger.note_takeover(&after_start, from.clone());
            }
        }
    }

    /// Tells `from` that its release has arrived. If it never hears that, it distrusts this node's entries when the
    /// slots return to it.
    async fn confirm_release(self: Arc<Self>, from: Arc<str>, term: Version, slots: SlotSet) {
        for _ in 0..CONFIRM_TRIES_MAX {
            let (confirm, deadline) =
                (ControlCall::Confirm { term, slots: slots.clone() }, Instant::now() + CLAIM_TIMEOUT);
            if self.cluster.call_peer(&from, confirm, deadline).await.is_ok() {
                return;
            }
            sleep_until(deadline).await;
        }
    }
}
