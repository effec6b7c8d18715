//! [`ClaimDriver`]: the background task that sends, retries and abandons claims, and starts handoffs.

mod mark_sync;
mod retries;

use std::{panic::AssertUnwindSafe, sync::Arc, time::Duration};

use futures_util::{FutureExt, future::join_all};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use self::retries::ClaimRetries;
use super::{
    NodeState,
    claimer::{ClaimAttempt, Claimer},
    reconciler::Reconciler,
    releaser::Releaser,
};
use crate::{
    cluster::{Cluster, ContactFailure},
    group::GroupRegistry,
    locks::LockOwner,
    message::SlotsClaim,
    ownership::{Authority, PurgeExemptions, SlotOwnership},
};

/// The driver's polling interval while claims are pending.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The polling interval when nothing is urgent: this node is only asking for slots that peers may keep, or retrying
/// members that did not say which slots they served.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How often this node tries to claim back slots that it owns but has released (C5). Until then they may be unserved,
/// since the holder's view does not make it the owner.
pub(crate) const CLAIM_BACK_INTERVAL: Duration = Duration::from_millis(200);

/// The delay before asking a member again which slots it served (W5). It may stay unreachable for a long time.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);

/// How long a joiner's claims wait for its first proof, which is usually only milliseconds behind the member list. This
/// ends before reads stop waiting for the claims.
const FIRST_PROOF_WAIT_MAX: Duration = Duration::from_millis(400);

/// How many scans of the stores may push entries at once, so that a slow claimer does not hold up the next ones.
const PUSH_PASSES_MAX: usize = 4;

/// Records the slots of a claim as in flight until it is dropped.
struct ClaimInFlight(Arc<ClaimDriver>, usize);

impl Drop for ClaimInFlight {
    fn drop(&mut self) {
        self.0.ownership.claims().in_flight.remove(self.1);
        if !self.0.cluster.peek_view().is_serving() {
            // A drain may be waiting for this claim.
            self.0.ownership.signals.notify_all();
        }
    }
}

/// Decides when to claim, reconcile and hand off.
pub(crate) struct ClaimDriver {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    authority: Arc<Authority>,
    locks: Arc<LockOwner>,
    groups: Arc<GroupRegistry>,
    reconciler: Arc<Reconciler>,
    claimer: Arc<Claimer>,
    releaser: Arc<Releaser>,
}

impl ClaimDriver {
    pub(crate) fn new(
        state: &NodeState,
        reconciler: Arc<Reconciler>,
        claimer: Arc<Claimer>,
        releaser: Arc<Releaser>,
    ) -> Self {
        let NodeState { cluster, ownership, authority, locks, groups, .. } = state.clone();
        Self { cluster, ownership, authority, locks, groups, reconciler, claimer, releaser }
    }

    fn may_claim(&self) -> bool {
        self.cluster.has_quorum() && !self.cluster.has_stopped_claiming()
    }

    /// Runs the claim driver until the future is dropped.
    pub(crate) async fn run(self: &Arc<Self>) {
        let (mut claims_in_flight, mut retries) = (JoinSet::new(), ClaimRetries::default());
        let (mut pushing, mut late, mut background, mut fetching_marks) =
            (JoinSet::new(), JoinSet::new(), JoinSet::new(), JoinSet::new());
        // Reconcile immediately with the members that were running before this node started.
        let (mut reconciling, mut reconcile_at) = (JoinSet::new(), Instant::now());
        match self.cluster.needs_quorum() {
            true => background.spawn(self.claimer.quorum.clone().keep()),
            false => background.spawn(self.reconciler.clone().keep_contact()),
        };
        background.spawn(self.releaser.receiver.clone().follow_start());
        background.spawn(self.locks.clone().watch_for_crashes());
        let (mut claims_back_at, mut giving_up, mut announcing) = (None, JoinSet::new(), JoinSet::new());
        let mut recalling = JoinSet::new();
        loop {
            let (now, may_claim) = (Instant::now(), self.may_claim());
            self.process_claim_timers();
            let (overdue, misdirected) = (self.claimer.overdue_claims(), self.claimer.claims_on_drained_members());
            if may_claim && giving_up.is_empty() && !(overdue.is_empty() && misdirected.is_empty()) {
                giving_up.spawn(self.claimer.clone().take_over_overdue_slots(overdue, misdirected));
            }
            if recalling.is_empty() && self.ownership.claims().is_claiming() && self.claimer.recall.is_due() {
                recalling.spawn(self.claimer.recall.clone().run());
            }
            if announcing.is_empty() && self.reconciler.has_takeovers_to_announce() {
                announcing.spawn(self.reconciler.clone().announce_takeovers());
            }
            // Wait for the view change to finish. Under the old view, new members are unreachable and their replies
            // would be misread.
            let awaited = if self.cluster.is_changing_view() {
                Vec::new()
            } else {
                self.ownership.claims().reconciliation.take_unsent()
            };
            if !awaited.is_empty() {
                let reconciler = self.reconciler.clone();
                background.spawn(async move { reconciler.reconcile_with_awaited(awaited).await });
            }
            let newcomers = self.cluster.known_members().take_newcomers();
            if !newcomers.is_empty() {
                let (driver, reconciler, members) = (self.clone(), self.reconciler.clone(), newcomers.clone());
                background.spawn(async move { driver.sync_marks_with(members).await });
                background.spawn(async move {
                    // Members that do not reply are queued for a retry.
                    reconciler.reconcile_with_all(newcomers).await;
                });
                self.ownership.signals.retry_claims_now();
            }
            if self.ownership.signals.take_retry_request() {
                claims_back_at = claims_back_at.map(|_| now);
                retries.hurry_polite(now);
            }
            if reconciling.is_empty() && now >= reconcile_at {
                let late = self.cluster.take_unreconciled();
                if !late.is_empty() {
                    let reconciler = self.reconciler.clone();
                    reconciling.spawn(async move { reconciler.reconcile_with_all(late).await });
                }
            }
            // Before it claims any slot, a node must learn which tags and groups its peers have invalidated (T2).
            let lacks_marks = self.groups.is_awaiting_marks();
            if fetching_marks.is_empty() && lacks_marks {
                fetching_marks.spawn(self.clone().fetch_initial_marks());
            }
            if !self.ownership.slots().has_slots_to_claim_back() {
                claims_back_at = None;
            } else if *claims_back_at.get_or_insert(now + CLAIM_BACK_INTERVAL) <= now {
                claims_back_at = Some(now + CLAIM_BACK_INTERVAL);
                self.claimer.claim_back().await;
            }
            let asks = if lacks_marks || !may_claim { Vec::new() } else { self.claims_to_send() };
            self.cluster.known_members().retain_claim_failures(|name| asks.iter().any(|(to, _)| **to == *name));
            for (target, claims) in retries.take_due(asks, now) {
                let attempts = join_all(claims.into_iter().map(|claim| self.send_claim(target.0.clone(), claim)));
                let worst = attempts.map(|attempts| attempts.into_iter().fold(ClaimAttempt::Answered, Ord::max));
                claims_in_flight.spawn(async move { (target, worst.await) });
            }
            if pushing.len() < PUSH_PASSES_MAX {
                let handoffs = self.ownership.handoffs.lock().take_due(self.cluster.now());
                if !handoffs.is_empty() {
                    pushing.spawn(self.releaser.clone().push(handoffs));
                }
            }
            let delay = self.claim_poll_delay();
            tokio::select! {
                () = sleep(delay.unwrap_or_default()), if delay.is_some() => {}
                () = self.ownership.signals.work.notified() => {}
                Some(handoffs) = pushing.join_next() => {
                    for handoff in handoffs.into_iter().flatten() {
                        late.spawn(self.releaser.clone().finish(handoff));
                    }
                    if late.is_empty() && pushing.is_empty() {
                        self.ownership.finish_handoffs();
                    }
                }
                Some(_) = late.join_next() => {
                    if late.is_empty() && pushing.is_empty() {
                        self.ownership.finish_handoffs();
                    }
                }
                Some(_) = background.join_next() => {}
                Some(_) = fetching_marks.join_next() => {}
                Some(_) = giving_up.join_next() => {}
                Some(_) = recalling.join_next() => {}
                Some(_) = announcing.join_next() => {}
                Some(_) = reconciling.join_next() => reconcile_at = Instant::now() + RECONCILE_INTERVAL,
                Some(sent) = claims_in_flight.join_next() => {
                    if let Ok((target, attempt)) = sent {
                        retries.end(&target, &attempt, &self.cluster);
                    }
                }
            }
        }
    }

    /// Returns the pending claims, except those that wait for this node's first proof. That proof drops the entries of
    /// strong groups, and slots that arrived before it would have no authority for a lease (C6).
    fn claims_to_send(&self) -> Vec<(Arc<str>, SlotsClaim)> {
        let (now, table) = (self.cluster.now(), self.ownership.claims());
        let mut claims = table.claims_to_send();
        if self.authority.lacks_first_proof() {
            let waiting = table.claimed_after_start(|gained_at| now < gained_at + FIRST_PROOF_WAIT_MAX);
            claims.retain(|(_, claim)| claim.slots.intersection(&waiting).is_empty());
        }
        claims
    }

    /// Sends a claim, which counts as in flight from this call until the future is dropped.
    fn send_claim(self: &Arc<Self>, to: Arc<str>, claim: SlotsClaim) -> impl Future<Output = ClaimAttempt> + use<> {
        let in_flight = ClaimInFlight(self.clone(), self.ownership.claims().in_flight.insert(claim.slots.clone()));
        let sent = AssertUnwindSafe(self.claimer.clone().claim_from(to, claim)).catch_unwind();
        async move {
            let _in_flight = in_flight;
            sent.await.unwrap_or(ClaimAttempt::Unanswered)
        }
    }

    /// Returns how long the driver may sleep, or `None` to sleep until it is notified.
    pub(crate) fn claim_poll_delay(&self) -> Option<Duration> {
        let ownership = &self.ownership;
        if !self.may_claim() {
            Some(IDLE_POLL_INTERVAL)
        } else if ownership.claims().is_claiming()
            || ownership.handoffs.lock().has_waiting()
            || ownership.claims().reconciliation.is_pending()
        {
            Some(POLL_INTERVAL)
        } else if ownership.slots().has_slots_to_claim_back() || self.cluster.known_members().has_unreconciled() {
            Some(IDLE_POLL_INTERVAL)
        } else {
            ownership.slots().next_deadline().map(|end| end.since(self.cluster.now()))
        }
    }

    /// Processes expired timers: reconciliation waits, late claims, grace periods and handoff windows.
    fn process_claim_timers(self: &Arc<Self>) {
        let now = self.cluster.now();
        // A removed member may still be running, so it gets the full timeout unless it is known to be unreachable.
        let lost = |name: &str| {
            self.cluster.link_to(name).is_none()
                || self.cluster.known_members().claim_failure(name) == Some(ContactFailure::Unreachable)
        };
        self.locks.shorten_startup_quiet_period();
        self.ownership.claims().expire_reconciliation(now);
        let late = self.ownership.claims().reconciliation.take_late();
        late.into_iter().for_each(|member| self.reconciler.reconcile_later(member));
        self.ownership.claims().mark_late_claims(lost, now);
        let stopped = self.ownership.claims().expire_grace_periods(now);
        if !stopped.is_empty() {
            self.groups.all().iter().for_each(|group| group.cache().detach(&stopped));
        }
        self.ownership.claims().close_expired_windows(now, || {
            self.groups.all().iter().for_each(|group| group.handoff().clear());
        });
        let (forgotten, unclaimed) = self.ownership.slots().expire_retained(now);
        if !forgotten.is_empty() {
            let this = self.clone();
            tokio::spawn(async move {
                let kept = PurgeExemptions {
                    intact: unclaimed,
                    keeps_stand_in_copies: true,
                    is_overdue: true,
                    ..Default::default()
                };
                this.groups.drop_slots_except(forgotten.clone(), kept).await;
                this.ownership.claims().mark_purged(&forgotten);
            });
        }
    }

    pub(crate) fn claimer(&self) -> &Arc<Claimer> {
        &self.claimer
    }
}
