//! The claim driver: a background task that sends, retries and abandons claims, and starts handoffs.
//!
//! The state transitions are in `state.rs`. This module adds the timers and messages.

use std::{
    collections::{BTreeMap, HashMap},
    panic::AssertUnwindSafe,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::{FutureExt, future::join_all};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{
    handoff,
    message::{ClaimResponse, ClaimWaiver, ReleasedState, SlotCall, SlotReply, SlotRequest, SlotsClaim},
    outcomes::{ClaimProgress, PurgeExemptions},
    ownership::{ContactFailure, SlotOwnership},
    slots::SlotPhase,
};
use crate::{
    Excerpt, Group, MemberState, Node, Version,
    peer::PeerError,
    placement::{Slot, SlotSet},
    rules::{Rule, is_enabled},
};

/// How long to wait for the response to a claim before retrying.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a confirmation is sent, once per [`CLAIM_TIMEOUT`]. A node that misses them all has probably left.
const CONFIRM_TRIES_MAX: u32 = 3;

/// The initial backoff after a failed claim. It doubles each time, with 50% jitter.
pub(super) const CLAIM_BACKOFF_MIN: Duration = Duration::from_millis(20);

/// The maximum backoff, which bounds how late a recovered node receives the claim.
const CLAIM_BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The driver's polling interval while claims are pending.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The polling interval when nothing is urgent: this node is only asking for slots that peers may keep, or retrying
/// members that did not say which slots they served.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How often this node tries to claim back slots that it owns but has released (C5). Until then they may be unserved,
/// since the holder's view does not make it the owner.
const CLAIM_BACK_INTERVAL: Duration = Duration::from_millis(200);

/// The delay before asking a member again which slots it served (W5). It may stay unreachable for a long time.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);

/// How often to check that a peer has responded recently.
const CONTACT_INTERVAL: Duration = Duration::from_millis(50);

/// How long a node that has passed its slots on waits for entries that are still on their way to it. The message that
/// ends a handoff can get lost.
const RELAY_WAIT: Duration = Duration::from_secs(1);

/// How many scans of the stores may push entries at once, so that a slow claimer does not hold up the next ones.
const PUSH_PASSES_MAX: usize = 4;

/// The node that a claim is sent to, and whether the claim is polite, meaning that the node may keep the slots. The two
/// kinds are retried separately, so that polite claims never delay those that requests are waiting for.
type ClaimTarget = (Arc<str>, bool);

/// The response to a claim, for each set of slots.
type ClaimAnswers = Vec<(SlotSet, ClaimResponse)>;

/// The retry state for one target, which has at most one round of claims in flight.
struct ClaimRetryState {
    /// The number of unanswered attempts.
    failures: u32,
    /// When to send the next attempt, or `None` while one is in flight.
    retry_at: Option<Instant>,
}

/// The result of sending a claim, ordered from best to worst.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum ClaimAttempt {
    Answered,
    Refused,
    Unanswered,
}

/// Records the slots of a claim as [in flight](super::table::ClaimTable::in_flight) until it is dropped.
struct ClaimInFlight(Node, usize);

impl ClaimInFlight {
    fn begin(node: &Node, claim: &SlotsClaim) -> Self {
        Self(node.clone(), node.ownership().begin_claim(claim.slots.clone()))
    }
}

impl Drop for ClaimInFlight {
    fn drop(&mut self) {
        self.0.ownership().end_claim(self.1);
        if !self.0.peek_view().is_serving() {
            // A drain may be waiting for this claim.
            self.0.ownership().notify_all();
        }
    }
}

/// Runs the claim driver of `node` until the future is dropped.
pub(crate) async fn drive(node: Node) {
    let mut claims_in_flight: JoinSet<(ClaimTarget, ClaimAttempt)> = JoinSet::new();
    let (mut pushing, mut late, mut background, mut fetching_marks) =
        (JoinSet::new(), JoinSet::new(), JoinSet::new(), JoinSet::new());
    // Reconcile immediately with the members that were running before this node started.
    let (mut reconciling, mut reconcile_at) = (JoinSet::new(), Instant::now());
    background.spawn(refresh_contact_loop(node.clone()));
    let mut retries: HashMap<ClaimTarget, ClaimRetryState> = HashMap::new();
    let (mut claims_back_at, mut giving_up, mut announcing) = (None, JoinSet::new(), JoinSet::new());
    loop {
        let now = Instant::now();
        node.process_claim_timers();
        let (overdue, misdirected) = (node.overdue_claims(), node.claims_on_drained_members());
        if giving_up.is_empty() && !(overdue.is_empty() && misdirected.is_empty()) {
            giving_up.spawn(node.clone().take_over_overdue_slots(overdue, misdirected));
        }
        if announcing.is_empty() && node.has_takeovers_to_announce() {
            announcing.spawn(node.clone().announce_takeovers());
        }
        // Wait for the view change to finish. Under the old view, new members are unreachable and their replies would
        // be misread.
        let awaited = if node.is_changing_view() { Vec::new() } else { node.ownership().take_members_to_reconcile() };
        if !awaited.is_empty() {
            let node = node.clone();
            background.spawn(async move { node.reconcile_with_awaited(awaited).await });
        }
        let newcomers = node.known_members().take_newcomers();
        if !newcomers.is_empty() {
            let (marks_node, asks, members) = (node.clone(), node.clone(), newcomers.clone());
            background.spawn(async move { marks_node.sync_marks_with(members).await });
            background.spawn(async move {
                // Members that do not reply are queued for a retry.
                asks.reconcile_with_all(newcomers).await;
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
        // Before it claims any slot, a node must learn which tags and groups its peers have invalidated (T2).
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
        node.known_members().retain_claim_failures(|name| asks.iter().any(|(to, _)| **to == *name));
        retries.retain(|(to, is_polite), retry| {
            let is_pending = |(target, claim): &(Arc<str>, SlotsClaim)| target == to && claim.is_polite == *is_polite;
            // After a refusal, a claim starts over at the first node it was sent to, and is soon redirected to this
            // target again. Keep the target's backoff until then.
            retry.retry_at.is_none_or(|at| now < at && retry.failures == 0) || asks.iter().any(is_pending)
        });
        let mut by_target: BTreeMap<ClaimTarget, Vec<SlotsClaim>> = BTreeMap::new();
        asks.into_iter().for_each(|(to, claim)| by_target.entry((to, claim.is_polite)).or_default().push(claim));
        for (id, claims) in by_target {
            let retry = retries.entry(id.clone()).or_insert(ClaimRetryState { failures: 0, retry_at: Some(now) });
            if retry.retry_at.is_some_and(|at| at <= now) {
                retry.retry_at = None;
                let send = |claim| {
                    let in_flight = ClaimInFlight::begin(&node, &claim);
                    let sent = AssertUnwindSafe(claim_from(node.clone(), id.0.clone(), claim)).catch_unwind();
                    async move {
                        let _in_flight = in_flight;
                        sent.await.unwrap_or(ClaimAttempt::Unanswered)
                    }
                };
                let attempts = join_all(claims.into_iter().map(send));
                claims_in_flight
                    .spawn(async move { (id, attempts.await.into_iter().fold(ClaimAttempt::Answered, Ord::max)) });
            }
        }
        if pushing.len() < PUSH_PASSES_MAX {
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
                remainder.into_iter().flatten().for_each(|remainder| drop(late.spawn(handoff::deliver_remaining_entries(node.clone(), remainder))));
                if late.is_empty() && pushing.is_empty() {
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
            Some(_) = announcing.join_next() => {}
            Some(_) = reconciling.join_next() => reconcile_at = Instant::now() + RECONCILE_INTERVAL,
            Some(sent) = claims_in_flight.join_next() => {
                let Ok((id, sent)) = sent else { continue };
                let Some(retry) = retries.get_mut(&id) else { continue };
                match sent {
                    ClaimAttempt::Answered => drop(retries.remove(&id)),
                    ClaimAttempt::Refused => {
                        let delay = if id.1 { CLAIM_BACK_INTERVAL } else { CLAIM_BACKOFF_MIN };
                        (retry.retry_at, retry.failures) = (Some(Instant::now() + delay), 0);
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
            // Sleep until the view changes. This cannot fail, because the node owns the sender.
            drop(changed.changed().await);
        } else {
            sleep(CONTACT_INTERVAL).await;
        }
    }
}

/// Sends a claim and applies the response.
async fn claim_from(node: Node, to: Arc<str>, claim: SlotsClaim) -> ClaimAttempt {
    let (term, count) = (claim.term, claim.slots.len());
    match node.call_peer(&to, SlotCall::Claim(claim), Instant::now() + CLAIM_TIMEOUT).await {
        Ok(SlotReply::Claimed(answers, carried)) => {
            node.known_members().set_claim_failure(&to, None);
            if node.view().members().iter().any(|member| member.name == to && member.state == MemberState::Draining) {
                node.known_members().record_answer_in_drain(&to);
            }
            tracing::debug!(%to, slots = count, "slots were claimed");
            if !carried.distrusted.is_empty() {
                // This must precede any redirect, or the holder could hand off its stale entries first (H2).
                let distrusted = carried.distrusted.difference(&node.ownership().unclaimed());
                let now = node.clock().now();
                node.ownership().distrust(&distrusted, now);
                // The responder may have served these slots until just now, and the holder does not know its leases.
                node.ownership().inherit_leases(&distrusted, now + node.hot_lease());
            }
            let (dead_ends, answers) = node.split_off_dead_ends(answers);
            let sent = node.handle_claim_response(&to, term, answers, &carried).await;
            if dead_ends.is_empty() {
                return sent;
            }
            let slots = dead_ends.iter().fold(SlotSet::default(), |all, (slots, _)| all.union(slots));
            // Ask the other members whether they hold these slots. If one does, the claim moves to that member and the
            // response below is ignored.
            let undecided = node.find_holders(&slots, |member| member == &*to).await.undecided;
            let decided = dead_ends.into_iter().map(|(slots, answer)| (slots.difference(&undecided), answer));
            let decided = decided.filter(|(slots, _)| !slots.is_empty()).collect();
            let sent = sent.max(node.handle_claim_response(&to, term, decided, &carried).await);
            if undecided.is_empty() { sent } else { ClaimAttempt::Unanswered }
        }
        Ok(_) => ClaimAttempt::Unanswered,
        Err(error) => {
            let is_unreachable = matches!(error, PeerError::Unreachable { .. });
            node.known_members().set_claim_failure(
                &to,
                Some(if is_unreachable { ContactFailure::Unreachable } else { ContactFailure::NoResponse }),
            );
            tracing::debug!(%to, slots = count, %error, "a claim was not answered");
            ClaimAttempt::Unanswered
        }
    }
}

impl Node {
    /// Sends a control message to a current or recently departed member, and waits for the reply.
    pub(crate) async fn call_peer(&self, to: &str, call: SlotCall, deadline: Instant) -> Result<SlotReply, PeerError> {
        let Some(peer) = self.link_to(to) else {
            return Err(PeerError::not_sent(format!("node {to:?} is not a member")));
        };
        let request = SlotRequest { from: self.name().clone(), incarnation: self.identity().incarnation(), call };
        peer.send_slot_request(request, deadline).await
    }

    /// Returns how long the driver may sleep, or `None` to sleep until it is notified.
    fn claim_poll_delay(&self) -> Option<Duration> {
        let ownership = self.ownership();
        if ownership.is_claiming() || ownership.has_handoffs() || ownership.is_reconciling() {
            Some(POLL_INTERVAL)
        } else if ownership.has_slots_to_claim_back() || self.known_members().has_unreconciled() {
            Some(IDLE_POLL_INTERVAL)
        } else {
            ownership.next_deadline().map(|end| end.since(self.clock().now()))
        }
    }

    /// Processes expired timers: reconciliation waits, late claims, grace periods and handoff windows.
    fn process_claim_timers(&self) {
        let now = self.clock().now();
        // A removed member may still be running, so it gets the full timeout unless it is known to be unreachable.
        let lost = |name: &str| {
            self.link_to(name).is_none()
                || self.known_members().claim_failure(name) == Some(ContactFailure::Unreachable)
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
                let kept = PurgeExemptions {
                    intact: unclaimed,
                    keeps_stand_in_copies: true,
                    is_overdue: true,
                    ..Default::default()
                };
                node.drop_slots_except(forgotten.clone(), kept).await;
                node.ownership().mark_purged(&forgotten);
            });
        }
    }

    async fn claim_back(&self) {
        let (view, now) = (self.view(), self.clock().now());
        let is_unreachable = |name: &str| self.known_members().claim_failure(name) == Some(ContactFailure::Unreachable);
        let is_unavailable =
            |name: &str| view.peer(name).is_none_or(|peer| !peer.is_admitted()) || is_unreachable(name);
        let claimed = self.ownership().claim_back(is_unavailable, self.next_version(), now);
        if !claimed.is_empty() {
            tracing::info!(slots = claimed.len(), "claiming slots back");
            if self.uses_proofs() {
                // With a registry, a member that has refused this node either lists it soon or is removed.
                self.ownership().wait_for_listed_holders(&claimed);
            }
            // Unreachable members may keep serving these slots, so reconcile once they are back.
            let unavailable = view.peers().map(|peer| &peer.member().name).filter(|name| is_unavailable(name));
            unavailable.for_each(|name| self.reconcile_later(name.clone()));
            self.forget_locks(&claimed);
            self.drop_slots(claimed.clone()).await;
            self.ownership().mark_purged(&claimed);
        }
    }

    /// Splits a response into the parts that lead to no holder, and the others.
    fn split_off_dead_ends(&self, answers: ClaimAnswers) -> (ClaimAnswers, ClaimAnswers) {
        let (mut dead_ends, mut others) = (Vec::new(), Vec::new());
        for (slots, answer) in answers {
            let ending = match &answer {
                ClaimResponse::Released { was_active: false } => slots.clone(),
                ClaimResponse::Redirect { at, .. } if at == self.name() => slots.clone(),
                ClaimResponse::Redirect { .. } => self.ownership().out_of_hops(&slots),
                ClaimResponse::Released { was_active: true } | ClaimResponse::Refused { .. } => SlotSet::default(),
            };
            let rest = slots.difference(&ending);
            dead_ends.extend((!ending.is_empty()).then(|| (ending, answer.clone())));
            others.extend((!rest.is_empty()).then_some((rest, answer)));
        }
        (dead_ends, others)
    }

    /// Applies the response from `from` to the claim with this `term`.
    async fn handle_claim_response(
        &self,
        from: &Arc<str>,
        term: Version,
        mut answers: ClaimAnswers,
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
            // The peer named an owner that this node does not know, so treat the peer itself as the owner. If this node
            // does not know the peer either, both sides end up serving the slot.
            if let ClaimResponse::Refused { owner, .. } = answer
                && owner.as_ref().is_some_and(|owner| view.peer(owner).is_none())
            {
                *owner = view.peer(from).map(|_| from.clone());
            }
        }
        let (fresh, now) = (self.next_version(), self.clock().now());
        let is_released = |(_, answer): &&(SlotSet, ClaimResponse)| matches!(answer, ClaimResponse::Released { .. });
        let released = answers.iter().filter(is_released).fold(SlotSet::default(), |all, (slots, _)| all.union(slots));
        // Import before becoming the holder. From then on another node may claim the slots, and it must receive this
        // state too.
        let answered = answers.iter().fold(SlotSet::default(), |all, (slots, _)| all.union(slots));
        self.import_write_state(&answered, carried, now);
        // A late response to an earlier claim must not replace or cancel the guards that a later one has brought.
        let awaited = self.ownership().awaiting_response(&answered, from, term);
        self.keys_in_slots(&awaited, &carried.guards).for_each(|(group, key)| group.inherit_guard(key));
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
        } = self.ownership().handle_response(from, term, answers, fresh, now);
        self.cancel_inherited_guards(&awaited.intersection(&released).difference(&activated), carried);
        if !leaves.is_empty() {
            tracing::info!(from = %Excerpt(&from), slots = leaves.len(), "the peer does not list this node as a member yet: leaving the slots with their current holder");
            self.ownership().publish_phases(&leaves);
        }
        if needs_reconciliation {
            self.block_until_reconciled(view.peers().map(|peer| peer.member().name.clone()).collect(), false, now);
        }
        if !activated.is_empty() {
            self.import_locks_and_proofs(&activated, &served_by_responder, carried, now);
            self.ownership().inherit_leases(&unaccounted, now + self.hot_lease());
            if (self.has_group_without_origin() || self.is_expecting_groups()) && is_enabled(Rule::H1Pin) {
                self.ownership().pin(&served_by_responder, term, now + handoff::HANDOFF_HOLD_MAX);
            }
            // Strong groups load nothing while a claim is pending, so they have nothing to drop.
            let is_reading =
                |slot: &Slot| self.ownership().phase(*slot) == SlotPhase::ReadOnly && !superseded.contains(*slot);
            let reads = to_purge.iter().filter(is_reading).collect();
            let kept = PurgeExemptions { proven: reads, intact, ..Default::default() };
            self.drop_slots_except(to_purge.clone(), kept).await;
            self.ownership().mark_purged(&to_purge);
            self.ownership().publish_phases(&activated);
            tokio::spawn(self.clone().confirm_release(from.clone(), term, activated));
        }
        if is_refused { ClaimAttempt::Refused } else { ClaimAttempt::Answered }
    }

    /// Tells `from` that its release has arrived. If it never hears that, it distrusts this node's entries when the
    /// slots return to it.
    async fn confirm_release(self, from: Arc<str>, term: Version, slots: SlotSet) {
        for _ in 0..CONFIRM_TRIES_MAX {
            let (confirm, deadline) =
                (SlotCall::Confirm { term, slots: slots.clone() }, Instant::now() + CLAIM_TIMEOUT);
            if self.call_peer(&from, confirm, deadline).await.is_ok() {
                return;
            }
            sleep_until(deadline).await;
        }
    }

    /// Detaches the flights and drops the cached entries of `slots` in all groups.
    pub(super) async fn drop_slots(&self, slots: SlotSet) {
        self.drop_slots_except(slots, PurgeExemptions::default()).await;
    }

    /// Like [`drop_slots`](Self::drop_slots), but spares the entries that `kept` exempts.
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
            tracing::error!("failed to drop the outdated entries of moved slots");
        }
    }

    /// Runs the claim protocol: claims the slots that this node gains and hands off the ones it loses. If the transport
    /// [carries claims](crate::Transport::supports_claims), this must be polled for as long as the node is in the
    /// cluster.
    pub async fn claim_slots(self) {
        if self.uses_claims() {
            drive(self).await;
        }
    }

    /// Returns whether no reconciliation or claim is pending. Claims sent to departed members are ignored.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let view = self.view();
        !self.ownership().is_reconciling()
            && !self.ownership().is_claiming_from(|from| view.members().position(from).is_some())
    }

    /// Returns whether the node is [settled](Self::is_settled) and serves all its slots itself. Members that do not
    /// list this node yet keep serving its slots, and it forwards requests to them.
    #[must_use]
    pub fn has_all_its_slots(&self) -> bool {
        !self.is_changing_view()
            && !self.ownership().has_slots_to_claim_back()
            && !self.ownership().has_unready_slots()
            && self.is_settled()
    }

    /// Limits the bytes of keys and values that this node pushes in each handoff (H1). The default is 1 GiB.
    ///
    /// Zero disables both pushes and lookups at the previous owner. Moved slots then start empty, so a group without an
    /// origin loses their data.
    pub fn limit_handoffs(&self, bytes: usize) {
        self.ownership().handoff_len_max.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn handoff_len_max(&self) -> usize {
        self.ownership().handoff_len_max.load(Ordering::Relaxed)
    }

    /// Waits until peers have claimed all of this node's slots and received their entries, including those that
    /// it relays, or no peer is left to take them.
    pub async fn handed_over(&self) {
        let has_others = || {
            let view = self.view();
            view.members().iter().any(|member| member.takes_keys() && member.name != *self.name())
        };
        self.ownership().wait_until(|ownership| !has_others() || !ownership.has_slots_to_hand_over()).await;
        let is_relaying =
            |ownership: &SlotOwnership| ownership.is_receiving_from(|name| self.view().peer(name).is_some());
        if timeout(RELAY_WAIT, self.ownership().wait_until(|ownership| !is_relaying(ownership))).await.is_err() {
            tracing::warn!("a handoff to this node has not ended: groups without an origin may lose its last values");
        }
    }
}

#[cfg(test)]
mod tests;
