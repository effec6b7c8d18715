//! What is done about the claims of a node: they are sent, repeated and given up, and what was released is handed over.
//!
//! What a step means is `state.rs`; here are time and messages.

use std::{
    collections::HashMap,
    panic::AssertUnwindSafe,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::FutureExt;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{
    handoff,
    message::{ClaimResponse, ClaimWaiver, ReleasedState, SlotCall, SlotReply, SlotRequest, SlotsClaim},
    outcomes::{ClaimProgress, PurgeExemptions},
    ownership::ContactFailure,
    slots::SlotPhase,
};
use crate::{
    Group, Key, Moment, Node, Version,
    peer::PeerError,
    placement::{Slot, SlotSet},
    rules::{Rule, is_enabled},
};

/// How long the answer to a claim is waited for before it is repeated.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause before a claim that came to nothing is repeated; it doubles, and half of it is chance.
pub(super) const CLAIM_BACKOFF_MIN: Duration = Duration::from_millis(20);

/// The longest such pause: how late a node that comes back is claimed from.
const CLAIM_BACKOFF_MAX: Duration = Duration::from_secs(1);

/// How often the claims are looked at while some are under way.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The same while there are only such as are in no hurry, or members to be asked again.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How often slots are claimed back that others have of what is this node's own (rule C5). Until then nobody may answer for them: by their
/// own view the others don't own them.
const CLAIM_BACK_INTERVAL: Duration = Duration::from_millis(200);

/// The pause before members are asked again for what they acted for (rule W5): some may not be there for long.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);

/// How often it is looked at whether another member was heard of lately.
const CONTACT_INTERVAL: Duration = Duration::from_millis(50);

/// Of whom is claimed, and whether politely: such claims are in no hurry and must not hold up others.
type ClaimTarget = (Arc<str>, bool);

/// How it is with the claims of one addressee. One is under way at a time.
struct ClaimRetryState {
    /// How often it came to nothing.
    failures: u32,
    /// When it is repeated; `None`: it is under way.
    retry_at: Option<Instant>,
}

/// What sending a claim came to, from best to worst.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum ClaimAttempt {
    Answered,
    Refused,
    Unanswered,
}

/// Does what there is to do about the claims of `node`, for as long as it is polled.
pub(crate) async fn drive(node: Node) {
    let mut claims_in_flight: JoinSet<(ClaimTarget, ClaimAttempt)> = JoinSet::new();
    let (mut pushing, mut late, mut background, mut fetching_marks) =
        (JoinSet::new(), JoinSet::new(), JoinSet::new(), JoinSet::new());
    // Those that were there before this node are asked at once.
    let (mut reconciling, mut reconcile_at) = (JoinSet::new(), Instant::now());
    background.spawn(refresh_contact_loop(node.clone()));
    let mut retries: HashMap<ClaimTarget, ClaimRetryState> = HashMap::new();
    let (mut claims_back_at, mut giving_up) = (None, JoinSet::new());
    loop {
        let now = Instant::now();
        node.process_claim_timers();
        let overdue = node.overdue_claims();
        if giving_up.is_empty() && !overdue.is_empty() {
            giving_up.spawn(node.clone().take_over_overdue(overdue));
        }
        // Under the view before, who is new in this one can't be reached, and what it says is not judged rightly.
        let awaited = if node.is_changing_view() { Vec::new() } else { node.ownership().take_members_to_reconcile() };
        if !awaited.is_empty() {
            let node = node.clone();
            background.spawn(async move { node.reconcile_with_awaited(awaited).await });
        }
        let newcomers = node.take_newcomers();
        if !newcomers.is_empty() {
            let (marks_node, asks, members) = (node.clone(), node.clone(), newcomers.clone());
            background.spawn(async move { marks_node.sync_marks_with(members).await });
            background.spawn(async move {
                // Who says nothing is asked again.
                let _is_member = asks.reconcile_with_all(newcomers).await;
            });
            node.ownership().retry_claims_now();
        }
        if node.ownership().take_retry_request() {
            claims_back_at = claims_back_at.map(|_| now);
            let polite = retries.iter_mut().filter(|((_, is_polite), _)| *is_polite);
            polite.for_each(|(_, retry)| retry.retry_at = retry.retry_at.map(|_| now));
        }
        if reconciling.is_empty() && now >= reconcile_at {
            let late = node.take_unreconciled();
            if !late.is_empty() {
                let node = node.clone();
                reconciling.spawn(async move { node.reconcile_with_all(late).await });
            }
        }
        // Who does not know what is void must not act (rule T2).
        let lacks_marks = node.is_awaiting_marks();
        if fetching_marks.is_empty() && lacks_marks {
            fetching_marks.spawn(node.clone().fetch_initial_marks());
        }
        if !node.ownership().has_slots_to_claim_back() {
            claims_back_at = None;
        } else if *claims_back_at.get_or_insert(now + CLAIM_BACK_INTERVAL) <= now {
            claims_back_at = Some(now + CLAIM_BACK_INTERVAL);
            node.claim_back().await;
        }
        let asks = if lacks_marks { Vec::new() } else { node.ownership().claims_to_send() };
        retries.retain(|(to, is_polite), retry| {
            let is_pending = |(target, claim): &(Arc<str>, SlotsClaim)| target == to && claim.is_polite == *is_polite;
            // A refused claim begins anew at its first node, and is soon back here: the pause has to outlast that.
            retry.retry_at.is_none_or(|at| now < at && retry.failures == 0) || asks.iter().any(is_pending)
        });
        for (to, claim) in asks {
            let id = (to.clone(), claim.is_polite);
            let retry = retries.entry(id.clone()).or_insert(ClaimRetryState { failures: 0, retry_at: Some(now) });
            if retry.retry_at.is_some_and(|at| at <= now) {
                retry.retry_at = None;
                let node = node.clone();
                let sent = AssertUnwindSafe(claim_from(node, to, claim)).catch_unwind();
                claims_in_flight.spawn(async move { (id, sent.await.unwrap_or(ClaimAttempt::Unanswered)) });
            }
        }
        if pushing.is_empty() {
            let handoffs = node.ownership().take_handoffs(node.clock().now());
            if !handoffs.is_empty() {
                pushing.spawn(handoff::push(node.clone(), handoffs));
            }
        }
        let delay = node.claim_poll_delay();
        tokio::select! {
            () = sleep(delay.unwrap_or_default()), if delay.is_some() => {}
            () = node.ownership().work.notified() => {}
            Some(remainder) = pushing.join_next() => {
                remainder.into_iter().flatten().for_each(|remainder| drop(late.spawn(handoff::deliver_remainder(node.clone(), remainder))));
                if late.is_empty() {
                    node.ownership().finish_handoffs();
                }
            }
            Some(_) = late.join_next() => {
                if late.is_empty() && pushing.is_empty() {
                    node.ownership().finish_handoffs();
                }
            }
            Some(_) = background.join_next() => {}
            Some(_) = fetching_marks.join_next() => {}
            Some(_) = giving_up.join_next() => {}
            Some(_) = reconciling.join_next() => reconcile_at = Instant::now() + RECONCILE_INTERVAL,
            Some(sent) = claims_in_flight.join_next() => {
                let Ok((id, sent)) = sent else { continue };
                let Some(retry) = retries.get_mut(&id) else { continue };
                match sent {
                    ClaimAttempt::Answered => drop(retries.remove(&id)),
                    ClaimAttempt::Refused => {
                        let delay = if id.1 { CLAIM_BACK_INTERVAL } else { CLAIM_BACKOFF_MIN };
                        retry.retry_at = Some(Instant::now() + delay);
                    }
                    ClaimAttempt::Unanswered => {
                        let doubled = CLAIM_BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(retry.failures)).min(CLAIM_BACKOFF_MAX);
                        retry.failures = retry.failures.saturating_add(1);
                        let jitter = node.with_rng(|rng| 0.5 + rng.f64() / 2.0);
                        retry.retry_at = Some(Instant::now() + doubled.mul_f64(jitter));
                    }
                }
            }
        }
    }
}

async fn refresh_contact_loop(node: Node) {
    loop {
        let mut changed = node.ownership().changes();
        node.refresh_contact().await;
        if node.contact().is_alone() {
            // Until the view changes. The sender is the node's.
            drop(changed.changed().await);
        } else {
            sleep(CONTACT_INTERVAL).await;
        }
    }
}

/// Sends a claim, and does what the answer says.
async fn claim_from(node: Node, to: Arc<str>, claim: SlotsClaim) -> ClaimAttempt {
    let (term, count) = (claim.term, claim.slots.len());
    match node.call_peer(&to, SlotCall::Claim(claim), Instant::now() + CLAIM_TIMEOUT).await {
        Ok(SlotReply::Claimed(answers, carried)) => {
            node.ownership().set_last_failure(&to, None);
            tracing::debug!(%to, slots = count, "slots were claimed");
            let is_dead_end = |(_, answer): &(SlotSet, ClaimResponse)| match answer {
                ClaimResponse::Released { was_active: had } => !had,
                ClaimResponse::Redirect { at, .. } => at == node.name(),
                ClaimResponse::Refused { .. } => false,
            };
            let (dead_ends, answers): (Vec<_>, Vec<_>) = answers.into_iter().partition(is_dead_end);
            let sent = node.handle_claim_response(&to, term, answers, &carried).await;
            if dead_ends.is_empty() {
                return sent;
            }
            let slots = dead_ends.iter().fold(SlotSet::default(), |all, (slots, _)| all.union(slots));
            // The answer no longer counts for the claims that this sends on.
            node.find_holders(&slots, |member| member == &*to).await;
            sent.max(node.handle_claim_response(&to, term, dead_ends, &carried).await)
        }
        Ok(_) => ClaimAttempt::Unanswered,
        Err(error) => {
            let is_unreachable = matches!(error, PeerError::Unreachable { .. });
            node.ownership().set_last_failure(
                &to,
                Some(if is_unreachable { ContactFailure::Unreachable } else { ContactFailure::NoResponse }),
            );
            tracing::debug!(%to, slots = count, %error, "a claim was not answered");
            ClaimAttempt::Unanswered
        }
    }
}

impl Node {
    /// Says something about slots to a member, or to one that was until lately.
    pub(crate) async fn call_peer(&self, to: &str, call: SlotCall, deadline: Instant) -> Result<SlotReply, PeerError> {
        let Some(peer) = self.link_to(to) else {
            return Err(PeerError::not_sent(format!("node {to:?} is no member")));
        };
        let request = SlotRequest { from: self.name().clone(), incarnation: self.identity().incarnation(), call };
        peer.send_slot_request(request, deadline).await
    }

    /// How long nothing has to be done about the claims unless something happens, of which the node is told; `None`: for ever.
    fn claim_poll_delay(&self) -> Option<Duration> {
        let ownership = self.ownership();
        if ownership.is_claiming() || ownership.has_handoffs() || ownership.is_reconciling() {
            Some(POLL_INTERVAL)
        } else if ownership.has_slots_to_claim_back() || self.has_unreconciled() {
            Some(IDLE_POLL_INTERVAL)
        } else {
            ownership.next_deadline().map(|end| end.since(self.clock().now()))
        }
    }

    /// What time brings about.
    fn process_claim_timers(&self) {
        let now = self.clock().now();
        // Who was sent away may be there all the same: it is asked, and has its time to answer.
        let lost = |name: &str| {
            self.link_to(name).is_none() || self.ownership().last_failure(name) == Some(ContactFailure::Unreachable)
        };
        self.shorten_startup_quiet_period();
        self.ownership().expire_reconciliation(now);
        self.ownership().take_late_members().into_iter().for_each(|member| self.reconcile_later(member));
        self.ownership().mark_late_claims(lost, now);
        let stopped = self.ownership().expire_grace_periods(now);
        if !stopped.is_empty() {
            self.groups().iter().for_each(|group| group.detach(&stopped));
        }
        self.ownership().close_expired_windows(now, || self.groups().iter().for_each(Group::clear_tombstones));
        let (forgotten, unclaimed) = self.ownership().expire_retained(now);
        if !forgotten.is_empty() {
            let node = self.clone();
            tokio::spawn(async move {
                node.drop_slots_except(
                    forgotten.clone(),
                    PurgeExemptions { intact: unclaimed, ..PurgeExemptions::default() },
                )
                .await;
                node.ownership().mark_purged(&forgotten);
            });
        }
    }

    async fn claim_back(&self) {
        let (view, now) = (self.view(), self.clock().now());
        let is_unreachable = |name: &str| self.ownership().last_failure(name) == Some(ContactFailure::Unreachable);
        let is_unavailable =
            |name: &str| view.peer(name).is_none_or(|peer| !peer.is_admitted()) || is_unreachable(name);
        let claimed = self.ownership().claim_back(is_unavailable, self.next_version(), now);
        if !claimed.is_empty() {
            tracing::info!(slots = claimed.len(), "slots are claimed back");
            // What they do while they can't be reached is to be heard once they can.
            let unavailable = view.peers().map(|peer| &peer.member().name).filter(|name| is_unavailable(name));
            unavailable.for_each(|name| self.reconcile_later(name.clone()));
            self.forget_locks(|slot| claimed.contains(slot));
            self.drop_slots(claimed.clone()).await;
            self.ownership().mark_purged(&claimed);
        }
    }

    /// `from` answered the claim of `term`.
    async fn handle_claim_response(
        &self,
        from: &Arc<str>,
        term: Version,
        mut answers: Vec<(SlotSet, ClaimResponse)>,
        carried: &ReleasedState,
    ) -> ClaimAttempt {
        let view = self.view();
        for (_, answer) in &mut answers {
            if let ClaimResponse::Refused { known, .. }
            | ClaimResponse::Redirect { waiver: ClaimWaiver { until: known, .. }, .. } = answer
                && self.identity().observe(known.reading()).is_err()
            {
                return ClaimAttempt::Unanswered;
            }
            if matches!(answer, ClaimResponse::Refused { owner: Some(_), .. }) && !is_enabled(Rule::C4Refused) {
                *answer = ClaimResponse::Released { was_active: false };
            }
            // One whom this node doesn't know is asked through who told of it. Where neither knows the other, each acts in the end.
            if let ClaimResponse::Refused { owner, .. } = answer
                && owner.as_ref().is_some_and(|owner| view.peer(owner).is_none())
            {
                *owner = view.peer(from).map(|_| from.clone());
            }
        }
        let (fresh, now) = (self.next_version(), self.clock().now());
        let is_released = |(_, answer): &&(SlotSet, ClaimResponse)| matches!(answer, ClaimResponse::Released { .. });
        let released = answers.iter().filter(is_released).fold(SlotSet::default(), |all, (slots, _)| all.union(slots));
        // Before this node has the slots: from then on another may claim them, and is to be told all that came along.
        self.import_write_state(&released, carried, now);
        let ClaimProgress {
            activated: acts,
            needs_reconciliation: were_left,
            served_by_responder: heard,
            unaccounted,
            to_purge: forgets,
            intact: whole,
            superseded: overtaken,
            deferred: leaves,
            is_refused: is_turned_down,
        } = self.ownership().handle_response(from, term, answers, fresh, now);
        self.cancel_inherited_guards(&released.difference(&acts), carried);
        if !leaves.is_empty() {
            tracing::info!(%from, slots = leaves.len(), "this node is no member there yet: slots of its own are left to who has them");
            self.ownership().publish_phases(&leaves);
        }
        if were_left {
            self.block_until_reconciled(view.peers().map(|peer| peer.member().name.clone()).collect(), false, now);
        }
        if !acts.is_empty() {
            self.import_locks_and_proofs(&acts, &heard, carried, now);
            self.ownership().inherit_leases(&unaccounted, now + self.hot_lease());
            if self.has_group_without_origin() && is_enabled(Rule::H1Pin) {
                self.ownership().pin(&heard, term, now + handoff::PINNED_FOR);
            }
            // Groups with strong consistency have loaded nothing before the answer came.
            let is_reading =
                |slot: &Slot| self.ownership().phase(*slot) == SlotPhase::ReadOnly && !overtaken.contains(*slot);
            let reads = forgets.iter().filter(is_reading).collect();
            self.drop_slots_except(forgets.clone(), PurgeExemptions { proven: reads, intact: whole }).await;
            self.ownership().mark_purged(&forgets);
            self.ownership().publish_phases(&acts);
            let (node, from) = (self.clone(), from.clone());
            tokio::spawn(async move {
                let confirm = SlotCall::Confirm { term, slots: acts };
                // If it gets lost, the next claim of the slots tells as much.
                drop(node.call_peer(&from, confirm, Instant::now() + CLAIM_TIMEOUT).await);
            });
        }
        if is_turned_down { ClaimAttempt::Refused } else { ClaimAttempt::Answered }
    }

    /// Takes what came with slots that this node has by now. Who claims them before that grants no locks for a while, and counts on no proof.
    fn import_locks_and_proofs(
        &self,
        slots: &SlotSet,
        heard: &SlotSet,
        ReleasedState { proven: vouched, locks, .. }: &ReleasedState,
        now: Moment,
    ) {
        if let Some(locks) = locks.as_ref().filter(|locks| self.has_plausible_fences(locks)) {
            // Where owners have to prove what they own, who couldn't may not have been the last to grant.
            let is_trusted = |slot: &Slot| !self.uses_proofs() || vouched.contains(*slot);
            self.import_locks(&heard.iter().filter(is_trusted).collect(), locks, now);
        }
        self.ownership().mark_release_proven(&vouched.intersection(slots), now);
    }

    /// Takes what came with slots that this node is about to have (rule C2).
    fn import_write_state(&self, slots: &SlotSet, carried: &ReleasedState, now: Moment) {
        let ReleasedState { leased, leases_left, guards, write_outcomes: remembered, .. } = carried;
        self.ownership().inherit_leases(&leased.intersection(slots), now + *leases_left);
        self.keys_in_slots(slots, guards).for_each(|(group, key)| group.inherit_guard(key));
        // The latest come first, and are to be forgotten last.
        for remembered in remembered.iter().rev() {
            if slots.contains(Slot::of(&remembered.group, remembered.key.as_bytes()))
                && let Ok(group) = self.group(&remembered.group)
            {
                group.import_write_outcome(remembered);
            }
        }
    }

    /// This node did not get these slots after all, as it gave up its claim: who writes their keys tells another of the end.
    fn cancel_inherited_guards(&self, slots: &SlotSet, carried: &ReleasedState) {
        if !slots.is_empty() {
            self.keys_in_slots(slots, &carried.guards).for_each(|(group, key)| group.cancel_inherited_guard(key));
        }
    }

    /// Those of some keys that are of these slots, with their groups.
    fn keys_in_slots<'a>(
        &self,
        slots: &SlotSet,
        keys: &'a [(Arc<str>, Key)],
    ) -> impl Iterator<Item = (Group, &'a Key)> {
        let keys = keys.iter().filter(|(group, key)| slots.contains(Slot::of(group, key.as_bytes())));
        keys.filter_map(|(group, key)| Some((self.group(group).ok()?, key)))
    }

    /// Rids the stores of what they hold of some slots, and detaches what is under way for them.
    pub(super) async fn drop_slots(&self, slots: SlotSet) {
        self.drop_slots_except(slots, PurgeExemptions::default()).await;
    }

    /// The same, but for what is `kept` of them.
    pub(super) async fn drop_slots_except(&self, slots: SlotSet, kept: PurgeExemptions) {
        if slots.is_empty() {
            return;
        }
        let groups = self.groups();
        let dropped = tokio::task::spawn_blocking(move || {
            for group in groups {
                group.detach(&slots);
                group.drop_slots_except(&slots, &kept);
            }
        });
        if dropped.await.is_err() {
            tracing::error!("entries that are not to be kept could not be dropped");
        }
    }

    /// Sends the claims of this node, and does what their answers say; hands over what is claimed from it. To be polled for
    /// as long as the node is to take part in a cluster whose transport [carries claims](crate::Transport::supports_claims).
    pub async fn claim_slots(self) {
        if self.uses_claims() {
            drive(self).await;
        }
    }

    /// Whether the node acts for all slots that are its own, but for those whose owner before is no member any more: of that
    /// one no answer is waited for.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let view = self.view();
        !self.ownership().is_reconciling()
            && !self.ownership().is_claiming_from(|from| view.members().position(from).is_some())
    }

    /// Whether the node is [settled](Self::is_settled), and no other node answers for any of its slots in its place. Members whose lists
    /// do not name this node yet do that, and it passes its clients' requests on to them.
    #[must_use]
    pub fn has_all_its_slots(&self) -> bool {
        !self.is_changing_view()
            && !self.ownership().has_slots_to_claim_back()
            && !self.ownership().has_unready_slots()
            && self.is_settled()
    }

    /// Bounds the bytes of keys and values that this node pushes to who claims slots from it (rule H1), each time that somebody does;
    /// 1 GiB unless it is told. With 0 nothing is pushed, nor does this node ask who had its slots before for what it misses: slots
    /// begin empty, and in groups without an origin what was in them is lost.
    pub fn limit_handoffs(&self, bytes: usize) {
        self.ownership().handoff_len_max.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn handoff_len_max(&self) -> usize {
        self.ownership().handoff_len_max.load(Ordering::Relaxed)
    }

    /// Waits until all slots of this node were claimed by others, and their entries handed over, or there is nobody who
    /// would claim any.
    pub async fn handed_over(&self) {
        let has_others = || {
            let view = self.view();
            view.members().iter().any(|member| member.takes_keys() && member.name != *self.name())
        };
        self.ownership().wait_until(|ownership| !has_others() || !ownership.has_to_hand_over()).await;
    }
}

#[cfg(all(test, feature = "testing"))]
#[expect(clippy::expect_used, reason = "a test that can't go on fails")]
mod tests;
