//! [`Claimer`] asks previous owners for the slots that this node has gained, and applies their responses (C1, C5).

mod inherit;
mod recall;
mod search;

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::Semaphore,
    time::{Instant, timeout},
};

use self::{recall::LeaseRecall, search::SearchOutcome};
use super::{ClaimAnswers, NodeState, Quorum, reconciler::Reconciler, slots_answered};
use crate::{
    Excerpt, MemberState, Moment, Version, View,
    cluster::{
        CallFailure::{Gone, Refused, Unanswered},
        Cluster, ContactFailure,
    },
    group::GroupRegistry,
    locks::LockOwner,
    message::{ClaimResponse, ClaimWaiver, PeerError, ReleasedState, SlotsClaim, call},
    ownership::{Authority, CLAIM_WAIT, ClaimProgress, PurgeExemptions, SlotOwnership, SlotPhase},
    placement::{Slot, SlotSet},
    support::{Rule, is_enabled},
};

/// How long to wait for the response to a claim before retrying.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a confirmation is repeated. A node that misses it for so long has probably left.
const CONFIRM_TIME: Duration = Duration::from_secs(3);

/// How many claims that have come to a dead end are followed up at once. The others wait, or are sent again.
///
/// When a whole cluster starts, every claim ends that way, and asks all members twice. Without a limit, the calls grow
/// with the cube of the members, and a large cluster answers none of them in time.
const DEAD_END_SEARCHES_MAX: usize = 4;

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
    dead_end_searches: Semaphore,
}

impl Claimer {
    pub(crate) fn new(state: &NodeState, reconciler: Arc<Reconciler>, quorum: Arc<Quorum>) -> Self {
        let NodeState { cluster, ownership, authority, locks, groups, .. } = state.clone();
        let recall = Arc::new(LeaseRecall::new(cluster.clone(), groups.clone()));
        let dead_end_searches = Semaphore::new(DEAD_END_SEARCHES_MAX);
        Self { cluster, ownership, authority, locks, groups, reconciler, quorum, recall, dead_end_searches }
    }

    /// Sends a claim and applies the response.
    pub(super) async fn claim_from(self: Arc<Self>, to: Arc<str>, claim: SlotsClaim) -> ClaimAttempt {
        let term = claim.term;
        let count = claim.slots.len();
        let asked_at = self.cluster.now();
        // Read the proof first, so that it is not of a later view than `view`.
        let proof_expiry = self.authority.proof_expiry();
        let view = self.cluster.view();
        let reply = self.cluster.ask(&to, call::claim(claim), CLAIM_TIMEOUT).await;
        let (answers, carried) = match reply {
            Ok(reply) => reply,
            Err(error) => {
                let failure = match error {
                    Gone(PeerError::Unreachable { .. }) | Unanswered(PeerError::Unreachable { .. }) => {
                        ContactFailure::Unreachable
                    }
                    Refused(_) | Gone(_) | Unanswered(_) => ContactFailure::NoResponse,
                };
                self.cluster.known_members().set_claim_failure(&to, Some(failure));
                tracing::debug!(%to, slots = count, %error, "a claim was not answered");
                return ClaimAttempt::Unanswered;
            }
        };
        let was_paused = || self.cluster.now().since(asked_at) > 2 * CLAIM_TIMEOUT;
        if self.authority.uses_proofs() && was_paused() {
            // The release would pass for a fresh one (C6). A retry gets it again.
            return ClaimAttempt::Unanswered;
        }
        self.record_answer(&to);
        tracing::debug!(%to, slots = count, "slots were claimed");
        // This must precede any redirect, or the next node could hand off its stale entries first (H2).
        self.inherit_distrust(&carried.distrusted);

        let (dead_ends, answers) = self.split_off_dead_ends(answers);
        let attempt = self.handle_claim_response(&to, term, asked_at, answers, &carried).await;
        let proven = carried.proven.iter().filter(|slot| view.is_mine(*slot, &[])).collect();
        self.authority.save_proof_for_late_releases(&proven, asked_at, proof_expiry);
        if dead_ends.is_empty() {
            return attempt;
        }

        let undecided = self.search_beyond_dead_ends(&to, &dead_ends).await;
        let decided = dead_ends.into_iter().map(|(slots, answer)| (slots.difference(&undecided), answer));
        let decided = decided.filter(|(slots, _)| !slots.is_empty()).collect();
        let dead_end_attempt = self.handle_claim_response(&to, term, asked_at, decided, &carried).await;
        if undecided.is_empty() { attempt.max(dead_end_attempt) } else { ClaimAttempt::Unanswered }
    }

    fn record_answer(&self, from: &Arc<str>) {
        let known = self.cluster.known_members();
        known.set_claim_failure(from, None);
        let is_draining = self.cluster.view().member(from).is_some_and(|member| member.state == MemberState::Draining);
        if is_draining {
            known.record_answer_in_drain(from);
        }
    }

    /// Distrusts the entries of the `slots` that a responder distrusts, unless this node has the slots already.
    fn inherit_distrust(&self, slots: &SlotSet) {
        if slots.is_empty() {
            return;
        }
        let distrusted = slots.difference(&self.ownership.unclaimed());
        let now = self.cluster.now();
        self.ownership.slots().distrust(&distrusted, now);
        // The responder may have served these slots until just now, and the node that has them does not know
        // the responder's leases.
        self.ownership.inherit_leases(&distrusted, now + self.groups.hot_lease());
    }

    /// Asks the other members for the slots that `responder` could not locate. If a member has a slot, the claim moves
    /// to that member, and the answer of `responder` has no effect.
    ///
    /// Returns the slots to which that answer must not be applied, because another node may be serving them.
    async fn search_beyond_dead_ends(&self, responder: &str, dead_ends: &ClaimAnswers) -> SlotSet {
        let slots = slots_answered(dead_ends, |_| true);
        let Ok(_search) = timeout(CLAIM_WAIT, self.dead_end_searches.acquire()).await else { return slots };
        let SearchOutcome { found, undecided } = self.find_previous_owners(&slots, |member| member == responder).await;
        let unheld = slots.difference(&found).difference(&undecided);
        let free = self.quorum.ask_for_consent(&unheld).await;
        let without_consent = unheld.difference(&free);
        let undecided = undecided.union(&without_consent);
        // The trail of a found slot may lead back to `responder`, whose answer would then count without a consent.
        if self.cluster.needs_quorum() { undecided.union(&found) } else { undecided }
    }

    /// Claims the slots that this node owns in its view, but has left to a peer (C5).
    pub(super) async fn claim_back(&self) {
        let view = self.cluster.view();
        let now = self.cluster.now();
        let is_unreachable =
            |name: &str| self.cluster.known_members().claim_failure(name) == Some(ContactFailure::Unreachable);
        let is_unavailable =
            |name: &str| view.peer(name).is_none_or(|peer| !peer.is_admitted()) || is_unreachable(name);
        // This starts polite claims for the slots of available peers. The other claims wait for the purge below.
        let to_purge = self.ownership.claims().claim_back(is_unavailable, self.cluster.next_version(), now);
        if !to_purge.is_empty() {
            tracing::info!(slots = to_purge.len(), "claiming slots back");
            if self.authority.uses_proofs() {
                // With a registry, a member that has refused this node either lists it soon or is removed.
                self.ownership.slots().wait_for_listed_previous_owners(&to_purge);
            }
            // Unreachable members may keep serving these slots, so reconcile once they are back.
            for name in view.peer_names() {
                if is_unavailable(&name) {
                    self.reconciler.reconcile_later(name);
                }
            }
            self.locks.forget_locks(&to_purge);
            self.groups.drop_slots(to_purge.clone()).await;
            self.ownership.claims().mark_purged(&to_purge);
        }
    }

    /// Splits a response into the parts that lead to no node that has the slots, and the others.
    fn split_off_dead_ends(&self, answers: ClaimAnswers) -> (ClaimAnswers, ClaimAnswers) {
        let mut dead_ends = Vec::new();
        let mut others = Vec::new();
        for (slots, answer) in answers {
            let ending = match &answer {
                ClaimResponse::Released { was_active: false } => slots.clone(),
                ClaimResponse::Redirect { at, .. } if at == self.cluster.name() => slots.clone(),
                ClaimResponse::Redirect { .. } => self.ownership.slots().out_of_hops(&slots),
                ClaimResponse::Released { was_active: true } | ClaimResponse::Refused { .. } => SlotSet::default(),
            };
            let rest = slots.difference(&ending);
            if !ending.is_empty() {
                dead_ends.push((ending, answer.clone()));
            }
            if !rest.is_empty() {
                others.push((rest, answer));
            }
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
            adapt_refusal(answer, from, &view);
        }
        let fresh_term = self.cluster.next_version();
        let now = self.cluster.now();
        let released = slots_answered(&answers, |answer| matches!(answer, ClaimResponse::Released { .. }));
        let answered = slots_answered(&answers, |_| true);
        // Import before the slots are activated. From then on another node may claim them, and it must receive this
        // state too.
        self.import_write_state(&answered, carried, now);
        // A late response to an earlier claim must not replace or cancel the guards that a later one has brought.
        let awaited = self.ownership.claims().awaiting_response(&answered, from, term);
        for (group, key) in self.keys_in_slots(&awaited, &carried.guards) {
            group.parts().write_state.inherit_guard(key);
        }

        let transfer = self.ownership.transfer.lock();
        let progress = {
            let mut claims = self.ownership.claims();
            let progress = claims.handle_response(from, term, answers, fresh_term, now);
            // The slots must not move on until their values are merged.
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
            deferred,
            is_refused,
        } = progress;
        let released_in_vain = awaited.intersection(&released).difference(&activated);
        self.cancel_inherited_guards(&released_in_vain, carried);
        if !deferred.is_empty() {
            tracing::info!(
                from = %Excerpt(&from),
                slots = deferred.len(),
                "the peer does not list this node as a member yet: leaving the slots with their previous owner"
            );
            self.ownership.claims().publish(&deferred);
        }
        if needs_reconciliation {
            self.reconciler.block_until_reconciled(view.peer_names(), false, now);
        }
        if !activated.is_empty() {
            self.import_locks_and_proofs(&activated, &served_by_responder, carried, asked_at, now);
            self.ownership.inherit_leases(&unaccounted, now + self.groups.hot_lease());
        }
        drop(transfer);

        if !activated.is_empty() {
            // Strong groups load nothing while a claim is pending, so they have nothing to drop.
            let is_reading =
                |slot: &Slot| self.ownership.phase(*slot) == SlotPhase::ReadOnly && !superseded.contains(*slot);
            let reads = to_purge.iter().filter(is_reading).collect();
            let kept = PurgeExemptions { proven: reads, intact, contested: superseded, ..Default::default() };
            self.groups.drop_slots_except(to_purge.clone(), kept).await;
            self.groups.restore_spared(from, term, &activated).await;
            self.groups.merge_sides(from, term, &served_by_responder, carried.has_changes).await;
            self.note_takeover(&activated.difference(&served_by_responder), Some(from));
            // No claim may take the slots before the groups know that their entries are on the way.
            let _transfer = self.ownership.transfer.lock();
            self.ownership.claims().mark_purged(&to_purge);
            self.ownership.claims().mark_purged(&activated);
            let released = self.ownership.slots().held_since(&served_by_responder, term);
            for group in &self.groups.all() {
                group.parts().moves.expect_release(from, term, &released);
            }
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
        if slots.is_empty() {
            return;
        }
        let after_start = slots.difference(&self.ownership.slots().held_since_start());
        let from = from.and_then(|name| {
            let link = self.cluster.link_to(name)?;
            Some((name.clone(), link.member().incarnation))
        });
        for group in &self.groups.all() {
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
        let confirm = call::confirm(term, slots);
        if let Err(error) = self.cluster.ask_until(&from, confirm, CLAIM_TIMEOUT, Instant::now() + CONFIRM_TIME).await {
            tracing::debug!(%from, %error, "failed to confirm a release");
        }
    }
}

/// Makes a refusal from `from` name only an owner that is a peer in `view`.
fn adapt_refusal(answer: &mut ClaimResponse, from: &Arc<str>, view: &View) {
    let ClaimResponse::Refused { owner, .. } = answer else { return };
    let Some(named) = owner else { return };
    if !is_enabled(Rule::C4Refused) {
        *answer = ClaimResponse::Released { was_active: false };
    } else if view.peer(named).is_none() {
        // Treat the responder itself as the owner. If this node does not know the responder either, both sides end up
        // serving the slot.
        *owner = view.peer(from).map(|_| from.clone());
    }
}
