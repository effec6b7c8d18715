//! [`ClaimDriver`]: the background task that sends, retries and abandons claims, and starts handoffs.

mod mark_sync;
mod retries;

use std::{panic::AssertUnwindSafe, sync::Arc, time::Duration};

use futures_util::{FutureExt, future::join_all};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use self::retries::{ClaimRetries, ClaimTarget};
use super::{
    NodeState, WarmUp,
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
/// since the node that has them is not their owner in its own view.
pub(crate) const CLAIM_BACK_INTERVAL: Duration = Duration::from_millis(200);

/// The delay before asking a member again which slots it served (W5). It may stay unreachable for a long time.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);

/// How long a joiner's claims wait for its first proof, which is usually only milliseconds behind the member list. This
/// ends before reads stop waiting for the claims.
const FIRST_PROOF_WAIT_MAX: Duration = Duration::from_millis(400);

/// Records the slots of a claim as in flight until it is dropped.
struct ClaimInFlight {
    driver: Arc<ClaimDriver>,
    /// The claim's key among the claims in flight.
    key: usize,
}

impl Drop for ClaimInFlight {
    fn drop(&mut self) {
        self.driver.ownership.claims().in_flight.remove(self.key);
        if !self.driver.cluster.peek_view().is_serving() {
            // A drain may be waiting for this claim.
            self.driver.ownership.signals.notify_all();
        }
    }
}

/// The tasks that the driver has started. They are aborted when the driver stops.
#[derive(Default)]
struct DriverTasks {
    // Each of these five sets has at most one task.
    recall: JoinSet<()>,
    announcement: JoinSet<()>,
    takeover: JoinSet<()>,
    reconciliation_retry: JoinSet<()>,
    initial_marks: JoinSet<()>,

    /// Tasks whose end needs no action.
    background: JoinSet<()>,
    /// One round of claims for each target.
    claims: JoinSet<(ClaimTarget, ClaimAttempt)>,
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
    warm_up: Arc<WarmUp>,
}

impl ClaimDriver {
    pub(crate) fn new(
        state: &NodeState,
        reconciler: Arc<Reconciler>,
        claimer: Arc<Claimer>,
        releaser: Arc<Releaser>,
        warm_up: Arc<WarmUp>,
    ) -> Self {
        let NodeState { cluster, ownership, authority, locks, groups, .. } = state.clone();
        Self { cluster, ownership, authority, locks, groups, reconciler, claimer, releaser, warm_up }
    }

    fn may_claim(&self) -> bool {
        self.cluster.has_quorum() && !self.cluster.has_stopped_claiming()
    }

    /// Runs the claim driver until the future is dropped.
    pub(crate) async fn run(self: &Arc<Self>) {
        let mut tasks = DriverTasks::default();
        let mut retries = ClaimRetries::default();
        // Reconcile immediately with the members that were running before this node started.
        let mut reconcile_at = Instant::now();
        // `None` while there are no slots to claim back.
        let mut claim_back_at = None;
        self.start_watchers(&mut tasks);
        loop {
            let now = Instant::now();
            let may_claim = self.may_claim();
            self.process_claim_timers();
            self.advance_takeovers(&mut tasks, may_claim);
            self.ask_awaited_members(&mut tasks);
            self.ask_newcomers(&mut tasks);
            if self.ownership.signals.take_retry_request() {
                if claim_back_at.is_some() {
                    claim_back_at = Some(now);
                }
                retries.hurry_polite(now);
            }
            if tasks.reconciliation_retry.is_empty() && now >= reconcile_at {
                self.ask_unreconciled_members(&mut tasks);
            }

            // Before it claims any slot, a node must learn which tags and groups its peers have invalidated (T2).
            let lacks_marks = self.groups.is_awaiting_marks();
            if tasks.initial_marks.is_empty() && lacks_marks {
                tasks.initial_marks.spawn(self.clone().fetch_initial_marks());
            }
            claim_back_at = self.claim_back_if_due(claim_back_at, now).await;
            let pending = if may_claim && !lacks_marks { self.claims_to_send() } else { Vec::new() };
            let is_claimed_from = |name: &str| pending.iter().any(|(to, _)| **to == *name);
            self.cluster.known_members().retain_claim_failures(is_claimed_from);
            for (target, claims) in retries.take_due(pending, now) {
                self.start_claim_round(&mut tasks, target, claims);
            }
            for handoff in self.releaser.take_handoffs() {
                tasks.background.spawn(self.releaser.clone().hand_off(handoff));
            }

            let delay = self.claim_poll_delay();
            tokio::select! {
                () = sleep(delay.unwrap_or_default()), if delay.is_some() => {}
                () = self.ownership.signals.work.notified() => {}
                Some(_) = tasks.background.join_next() => {}
                Some(_) = tasks.initial_marks.join_next() => {}
                Some(_) = tasks.takeover.join_next() => {}
                Some(_) = tasks.recall.join_next() => {}
                Some(_) = tasks.announcement.join_next() => {}
                Some(_) = tasks.reconciliation_retry.join_next() => reconcile_at = Instant::now() + RECONCILE_INTERVAL,
                Some(sent) = tasks.claims.join_next() => {
                    if let Ok((target, attempt)) = sent {
                        retries.end(&target, &attempt, &self.cluster);
                    }
                }
            }
        }
    }

    /// Starts the tasks that follow this node's membership, its start and its peers' crashes.
    fn start_watchers(self: &Arc<Self>, tasks: &mut DriverTasks) {
        if self.cluster.needs_quorum() {
            tasks.background.spawn(self.claimer.quorum.clone().keep());
        } else {
            tasks.background.spawn(self.reconciler.clone().keep_contact());
        }
        tasks.background.spawn(self.warm_up.clone().follow_start());
        tasks.background.spawn(self.locks.clone().watch_for_crashes());
        tasks.background.spawn(self.clone().restore_saved_values());
    }

    /// Looks for the saved values of each group that opens (N4).
    async fn restore_saved_values(self: Arc<Self>) {
        let (mut openings, mut restores) = (self.groups.openings(), JoinSet::new());
        let mut opened = openings.take();
        loop {
            for group in opened.into_iter().filter(|group| group.parts().moves.withholds_slots()) {
                restores.spawn(async move { group.saving().restore(|| group.courier().repeated()).await });
            }
            opened = openings.next().await;
        }
    }

    /// Starts the steps that are due for slots that their previous owner does not release.
    fn advance_takeovers(&self, tasks: &mut DriverTasks, may_claim: bool) {
        let overdue = self.claimer.overdue_claims();
        let misdirected = self.claimer.claims_on_drained_members();
        let has_stuck_claims = !overdue.is_empty() || !misdirected.is_empty();
        if may_claim && tasks.takeover.is_empty() && has_stuck_claims {
            tasks.takeover.spawn(self.claimer.clone().take_over_overdue_slots(overdue, misdirected));
        }
        if tasks.recall.is_empty() && self.ownership.claims().is_claiming() && self.claimer.recall.is_due() {
            tasks.recall.spawn(self.claimer.recall.clone().run());
        }
        if tasks.announcement.is_empty() && self.reconciler.has_takeovers_to_announce() {
            tasks.announcement.spawn(self.reconciler.clone().announce_takeovers());
        }
    }

    /// Reconciles with the members for whose replies requests are waiting.
    fn ask_awaited_members(&self, tasks: &mut DriverTasks) {
        if self.cluster.is_changing_view() {
            // Under the old view, new members are unreachable and their replies would be misread.
            return;
        }
        let awaited = self.ownership.claims().reconciliation.take_unsent();
        if !awaited.is_empty() {
            let reconciler = self.reconciler.clone();
            tasks.background.spawn(async move { reconciler.reconcile_with_awaited(awaited).await });
        }
    }

    /// Exchanges marks and reconciles with the members that have just joined or started to serve.
    fn ask_newcomers(self: &Arc<Self>, tasks: &mut DriverTasks) {
        let newcomers = self.cluster.known_members().take_newcomers();
        if newcomers.is_empty() {
            return;
        }
        let driver = self.clone();
        let members = newcomers.clone();
        tasks.background.spawn(async move { driver.sync_marks_with(members).await });
        self.spawn_reconciliation(&mut tasks.background, newcomers);
        self.ownership.signals.retry_claims_now();
    }

    fn ask_unreconciled_members(&self, tasks: &mut DriverTasks) {
        let members = self.cluster.take_unreconciled();
        if !members.is_empty() {
            self.spawn_reconciliation(&mut tasks.reconciliation_retry, members);
        }
    }

    fn spawn_reconciliation(&self, tasks: &mut JoinSet<()>, members: Vec<Arc<str>>) {
        let reconciler = self.reconciler.clone();
        tasks.spawn(async move {
            // Members that do not reply are queued for a retry.
            reconciler.reconcile_with_all(members).await;
        });
    }

    /// Claims slots back if `due_at` has come. Returns when to try next, or `None` if there are no such slots.
    async fn claim_back_if_due(&self, due_at: Option<Instant>, now: Instant) -> Option<Instant> {
        if !self.ownership.slots().has_slots_to_claim_back() || self.cluster.has_announced_drain() {
            return None;
        }
        let due_at = due_at.unwrap_or(now + CLAIM_BACK_INTERVAL);
        if now < due_at {
            return Some(due_at);
        }
        self.claimer.claim_back().await;
        Some(now + CLAIM_BACK_INTERVAL)
    }

    fn start_claim_round(self: &Arc<Self>, tasks: &mut DriverTasks, target: ClaimTarget, claims: Vec<SlotsClaim>) {
        let attempts = join_all(claims.into_iter().map(|claim| self.send_claim(target.node.clone(), claim)));
        tasks.claims.spawn(async move {
            let worst = attempts.await.into_iter().max().unwrap_or(ClaimAttempt::Answered);
            (target, worst)
        });
    }

    /// Returns the pending claims, except those that wait for this node's first proof. That proof drops the entries of
    /// strong groups, and slots that arrived before it would have no authority for a lease (C6).
    fn claims_to_send(&self) -> Vec<(Arc<str>, SlotsClaim)> {
        let now = self.cluster.now();
        let table = self.ownership.claims();
        let mut claims = table.claims_to_send();
        if self.authority.lacks_first_proof() {
            let waiting = table.claimed_after_start(|gained_at| now < gained_at + FIRST_PROOF_WAIT_MAX);
            claims.retain(|(_, claim)| claim.slots.intersection(&waiting).is_empty());
        }
        claims
    }

    /// Sends a claim, which counts as in flight from this call until the future is dropped.
    fn send_claim(self: &Arc<Self>, to: Arc<str>, claim: SlotsClaim) -> impl Future<Output = ClaimAttempt> + use<> {
        let key = self.ownership.claims().in_flight.insert(claim.slots.clone());
        let in_flight = ClaimInFlight { driver: self.clone(), key };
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
        } else if ownership.claims().is_claiming() || ownership.claims().reconciliation.is_pending() {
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
        self.ownership.slots().note_given_up(|| self.cluster.serving_until());
        self.locks.shorten_startup_quiet_period();
        self.ownership.claims().expire_reconciliation(now);
        let unreconciled_members = self.ownership.claims().reconciliation.take_late();
        for member in unreconciled_members {
            self.reconciler.reconcile_later(member);
        }
        // A removed member may still be running, so it gets the full timeout unless it is known to be unreachable.
        let is_unreachable = |name: &str| {
            self.cluster.link_to(name).is_none()
                || self.cluster.known_members().claim_failure(name) == Some(ContactFailure::Unreachable)
        };
        self.ownership.claims().mark_late_claims(is_unreachable, now);
        let stopped = self.ownership.claims().expire_grace_periods(now);
        if !stopped.is_empty() {
            for group in &self.groups.all() {
                group.cache().detach(&stopped);
            }
        }
        self.ownership.claims().close_expired_windows(now);
        self.purge_expired_retentions(now);
    }

    /// Drops the entries that were kept for their slots' next owners. Values without an origin stay if no node has
    /// claimed their slot, because they may be the only copy.
    fn purge_expired_retentions(self: &Arc<Self>, now: crate::Moment) {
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
