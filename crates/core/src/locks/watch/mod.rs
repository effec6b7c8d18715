//! [`LockWatch`] finds out how long the locks of a node that has stopped may still be held (X1, X2).
//!
//! Two *watchers* keep asking each node for a *promise*: a short-lived limit on the ttls and fences that it grants. The
//! node exceeds a limit only after the watchers have confirmed a higher one, or after the promises have expired. An
//! unresponsive watcher therefore delays a grant only briefly. If a watcher finds the process gone before the promise
//! expires, it knows that the node never exceeded the limit.
//!
//! `promises.rs` is the owner's side, and `ledger.rs` the watcher's. `owner/crashes.rs` shortens the quiet periods.

mod ledger;
mod promises;

use std::{collections::BTreeMap, future::ready, sync::Arc, time::Duration};

use futures_util::{
    StreamExt,
    future::{join, join_all},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep, timeout};

use self::{
    ledger::RunLedger,
    promises::{GivenPromise, GivenPromises},
};
use super::fence::fence_after;
use crate::{
    Error, ErrorKind, Moment, View,
    cluster::{CallFailure, CallResult, Cluster, NodeRun, Peer, QUORUM_TTL, fan_out, health::BACK_OFF_MAX},
    message::{LockPromise, LockReport, WatchCall, call},
    ownership::Authority,
    placement::SlotSet,
    support::{Rule, is_enabled},
    types::{QUIET_PERIOD, Refusal},
};

/// How many nodes watch each member. With two, a node and one of its watchers may fail together.
const WATCHERS_LEN: usize = 2;

/// How often a watcher asks for a promise, and how long any reply may take.
pub(super) const WATCH_INTERVAL: Duration = Duration::from_millis(500);

/// How long a promise lasts. A watcher may miss two rounds, and a request retries for as long as a silent one holds it.
const PROMISE_TIME: Duration = Duration::from_secs(2);

/// How long a promise binds a node that is cut off, on top of the registry's lease. Its removal must come in this time.
const CUT_OFF_TIME: Duration = Duration::from_secs(12);

/// How far the timestamps of fences may run ahead of a promise's clock, as after a message from a faster clock.
const CLOCK_SLACK: Duration = Duration::from_secs(1);

/// How long a grant waits for its watchers. The requester allows a second for the reply, and then retries.
const COVER_TIME_MAX: Duration = Duration::from_millis(800);

/// The delay before a watcher that has not confirmed a raise is asked again.
const RAISE_BACKOFF: Duration = Duration::from_millis(100);

/// How old a refusal may be when a call fails with it, because a link pauses between its attempts to connect. That
/// pause is at most half of a peer's backoff.
const REFUSAL_AGE_MAX: Duration = Duration::from_millis(BACK_OFF_MAX.as_millis() as u64 / 2 + 50);

/// A node's promises, and its knowledge of the other nodes' runs.
pub(crate) struct LockWatch {
    cluster: Arc<Cluster>,
    authority: Arc<Authority>,
    promises: Mutex<GivenPromises>,
    ledger: Mutex<RunLedger>,
    /// Held during a raise, which concurrent grants share.
    raising: tokio::sync::Mutex<()>,
}

/// What all members together know about the locks in slots that none of the others holds.
pub(super) struct LockSurvey {
    /// When those locks have expired.
    pub(super) until: Moment,
    /// None of them has a greater fence.
    pub(super) fence: u64,
    /// The slots that other members hold.
    pub(super) held_elsewhere: SlotSet,
}

impl LockWatch {
    pub(super) fn new(cluster: Arc<Cluster>, authority: Arc<Authority>) -> Self {
        let ledger =
            Mutex::new(RunLedger::new((cluster.name().clone(), cluster.identity().incarnation()), cluster.now()));
        let this =
            Self { cluster, authority, promises: Mutex::default(), ledger, raising: tokio::sync::Mutex::default() };
        this.note_view();
        this
    }

    /// Returns the ledger, updated with the current view.
    fn ledger(&self) -> MutexGuard<'_, RunLedger> {
        let mut ledger = self.ledger.lock();
        let cluster = &self.cluster;
        // With a quorum, no run can grant locks unnoticed.
        if !cluster.needs_quorum()
            && let Some(gap_end) = self.authority.last_long_gap()
        {
            ledger.restart_watch(gap_end);
        }
        ledger.update(cluster.peek_view().members(), self.authority.lease(), cluster.has_quorum(), cluster.now());
        ledger
    }

    /// Records the runs of a view that has just been published.
    pub(crate) fn note_view(&self) {
        drop(self.ledger());
    }

    /// Records a run that has made itself known. Every run reconciles with all members when it starts (W5).
    pub(crate) fn note_run(&self, name: &Arc<str>, incarnation: u32) {
        self.ledger().hear(&(name.clone(), incarnation), self.cluster.now());
    }

    /// Declares that the locks of all runs before this node's start have expired at `time`.
    pub(super) fn limit_unknown_runs(&self, time: Moment) {
        self.ledger.lock().complete_by(time);
    }

    /// Returns whether a member has left or restarted recently. That counts only once this node knows all recent runs,
    /// which in a cluster that has just started takes a minute (X2).
    pub(super) fn has_recent_departures(&self) -> bool {
        self.knows_recent_runs() && self.ledger().has_departed_runs()
    }

    /// Returns whether a survey may end a quiet period. With a quorum or a registry, that needs no departure: slots
    /// are also taken from runs that return, and released by runs that have no proof.
    pub(super) fn may_survey(&self) -> bool {
        self.knows_recent_runs() && (self.needs_confirmations() || self.ledger().has_departed_runs())
    }

    fn knows_recent_runs(&self) -> bool {
        let is_complete = self.ledger().incomplete_for(self.cluster.now()).is_zero() || !is_enabled(Rule::X2Start);
        is_complete && self.cluster.uses_claims()
    }

    pub(super) fn note_use(&self, ttl: Duration, fence: u64) {
        self.promises.lock().note_use(ttl, fence, self.cluster.now());
    }

    /// Waits until a lock that has just been granted or renewed breaks no promise, so that its holder may be told (X1).
    pub(super) async fn cover(&self, ttl: Duration, fence: u64) -> Result<(), Error> {
        // In this order, each promise either covers the lock or is checked.
        self.note_use(ttl, fence);
        let broken = || self.binding_promises().broken_by(ttl, fence, self.cluster.now());
        if broken().is_empty() || !is_enabled(Rule::X1) {
            return Ok(());
        }
        let raise = async {
            let _raising = self.raising.lock().await;
            loop {
                self.get_out_of(broken()).await;
                if broken().is_empty() {
                    return;
                }
                sleep(RAISE_BACKOFF).await;
            }
        };
        if timeout(COVER_TIME_MAX, Box::pin(raise)).await.is_ok() || broken().is_empty() {
            return Ok(());
        }
        let message = "the lock's owner can't announce a longer ttl to a member that does not answer: try again";
        Err(Error::new(ErrorKind::OwnerUnreachable, message).with_retry_after(Duration::from_secs(1)))
    }

    /// Returns the promises without those that have ended. A node that is cut off stays bound, since it gets no new
    /// confirmation or proof.
    fn binding_promises(&self) -> MutexGuard<'_, GivenPromises> {
        let (cluster, now, mut promises) = (&self.cluster, self.cluster.now(), self.promises.lock());
        promises.end_where(|promise| match promise.ends_for_cut_off_at() {
            None => promise.ends_at() <= now,
            Some(end) if self.authority.uses_proofs() => self.authority.is_listed_since(end),
            Some(end) => end + QUORUM_TTL <= cluster.contact().expires_at(),
        });
        promises
    }

    /// Makes one attempt to end the `broken` promises.
    async fn get_out_of(&self, broken: Vec<GivenPromise>) {
        let mut watchers: Vec<&NodeRun> = broken.iter().map(|promise| &promise.to).collect();
        watchers.sort();
        watchers.dedup();
        let get_out = async |watcher: &NodeRun| {
            // A member that has drained and left takes part in no survey.
            if self.cluster.known_members().has_drained(&watcher.0) {
                return self.promises.lock().end_before(watcher, u64::MAX);
            }
            let own: Vec<_> = broken.iter().filter(|promise| promise.to == *watcher).cloned().collect();
            let ends_at = own.iter().map(GivenPromise::ends_at).max().unwrap_or_default();
            let time_left = || ends_at.since(self.cluster.now());
            if !time_left().is_zero() && timeout(time_left(), self.raise(watcher)).await.is_ok() {
                return;
            }
            // What is left of the promises applies only if this node is cut off, which its other peers can rule out.
            if self.needs_confirmations() && self.retract(&own).await {
                self.promises.lock().end(&own);
            } else if self.needs_confirmations() {
                self.raise(watcher).await;
            }
        };
        join_all(watchers.into_iter().map(get_out)).await;
    }

    async fn raise(&self, watcher: &NodeRun) {
        let Some(link) = self.cluster.link_to(&watcher.0) else { return };
        let Some(limits) = self.promises.lock().raise(watcher, self.clock_ms(), self.cluster.now()) else { return };
        let began = self.cluster.now();
        let is_confirmed = self.call(&link, WatchCall::Raise(limits)).await.is_ok();
        if is_confirmed {
            self.promises.lock().end_before(watcher, limits.number);
        } else if link.refuses_connections() && self.cluster.now().since(began) < REFUSAL_AGE_MAX {
            // The promises have gone with the watcher's process, unless it has started since the refusal. A call that
            // took longer may have been waiting for a new connection, and the refusal is then of any age.
            let refused_after = began.before(REFUSAL_AGE_MAX);
            self.promises.lock().end_where(|promise| promise.to == *watcher && promise.asked_at < refused_after);
        }
    }

    /// Tells so many peers that `promises` no longer hold that a survey which could apply them would reach one.
    async fn retract(&self, promises: &[GivenPromise]) -> bool {
        if !is_enabled(Rule::X1Retract) {
            return true;
        }
        let end = promises.iter().filter_map(GivenPromise::ends_for_cut_off_at).max().unwrap_or_default();
        let (view, call) = (self.cluster.view(), WatchCall::Retract(end.since(self.cluster.now())));
        let confirmations = fan_out(view.peers(), |peer| self.call(peer, call)).filter(|it| ready(it.is_ok()));
        confirmations.take(self.cut_off_max()).count().await == self.cut_off_max()
    }

    /// Returns how many runs may be absent from a survey that relies on a lost quorum or proof.
    fn cut_off_max(&self) -> usize {
        (self.cluster.min_members() - 1).max(1)
    }

    fn needs_confirmations(&self) -> bool {
        self.cluster.needs_quorum() || self.authority.uses_proofs()
    }

    fn clock_ms(&self) -> u64 {
        self.cluster.identity().reading().wall_ms().max(self.cluster.identity().time_ms())
    }

    async fn call(&self, link: &Peer, call: WatchCall) -> CallResult<LockReport> {
        self.cluster.ask_over(link, call::watch(call), WATCH_INTERVAL).await
    }

    /// Answers a call, apart from the fields about this node's own locks.
    pub(super) fn handle_call(&self, from: &NodeRun, call: WatchCall) -> Result<LockReport, Error> {
        let (mut ledger, now) = (self.ledger(), self.cluster.now());
        ledger.hear(from, now);
        let is_accepted = match call {
            WatchCall::Raise(limits) => ledger.raise(from, limits),
            WatchCall::Retract(time) => ledger.retract(from, now + time.min(QUIET_PERIOD * 2)),
            WatchCall::Promise | WatchCall::Survey => {
                drop(ledger);
                let promise = if call == WatchCall::Promise { self.promise_to(from) } else { None };
                return Ok(LockReport { promise, ..self.report() });
            }
        };
        let error = || Error::new(ErrorKind::NoAuthority, "the sender is not in this node's member list");
        is_accepted.then(LockReport::default).ok_or_else(error)
    }

    fn promise_to(&self, watcher: &NodeRun) -> Option<LockPromise> {
        self.cluster.peek_view().peer(&watcher.0).filter(|peer| peer.member().matches_incarnation(watcher.1))?;
        let cut_off_for =
            if self.needs_confirmations() { CUT_OFF_TIME + self.authority.lease() } else { Duration::ZERO };
        self.binding_promises().give(watcher.clone(), cut_off_for, self.clock_ms(), self.cluster.now())
    }

    fn report(&self) -> LockReport {
        // In this order, the ledger is of no earlier view.
        let (view, ledger, now) = (self.cluster.peek_view().digest(), self.ledger(), self.cluster.now());
        let incarnation = self.cluster.identity().incarnation();
        LockReport {
            incarnation,
            view,
            runs: ledger.report(now),
            incomplete_for: ledger.incomplete_for(now),
            ..LockReport::default()
        }
    }

    /// Asks the members that precede this node in the view for promises, and checks whether departed ones are gone.
    pub(super) async fn watch_once(&self) {
        let view = self.cluster.view();
        let (before, after): (Vec<_>, Vec<_>) =
            view.peers().partition(|peer| peer.member().name < *self.cluster.name());
        let watched: Vec<_> = after.into_iter().chain(before).rev().take(WATCHERS_LEN).collect();
        let ask = async |link: &Arc<Peer>| {
            let asked_at = self.cluster.now();
            let report = self.call(link, WatchCall::Promise).await;
            let (mut ledger, now) = (self.ledger(), self.cluster.now());
            // A connection outlasts the port while the node finishes slow requests.
            let has_closed_port = matches!(report, Err(CallFailure::Refused(Refusal::ShuttingDown)));
            if let Ok(report) = &report {
                ledger.hold(&(link.member().name.clone(), report.incarnation), link, report.promise, asked_at, now);
                ledger.merge(report, asked_at, now);
            } else if has_closed_port || link.refuses_connections() {
                ledger.note_refusal(link, |run| link.member().matches_incarnation(run.1), now);
            }
            report.is_ok()
        };
        let check = async |(run, link): (NodeRun, Arc<Peer>)| {
            if link.refuses_connections()
                || !link.probe(Instant::now() + WATCH_INTERVAL).await && link.refuses_connections()
            {
                self.ledger().note_refusal(&link, |other| *other == run, self.cluster.now());
            }
        };
        let departed = self.ledger().unconfirmed_departures(self.cluster.now());
        let (answers, _) =
            join(join_all(watched.into_iter().map(ask)), join_all(departed.into_iter().map(check))).await;
        if !answers.contains(&true) && self.ledger().awaits_member(self.cluster.now()) {
            self.merge_any_ledger(&view).await;
        }
    }

    /// Learns the runs of a static list from whichever member answers first. Without that, this node would have to
    /// assume for a minute that each silent member has had a run that nobody has seen.
    async fn merge_any_ledger(&self, view: &View) {
        let asked_at = self.cluster.now();
        let replies = fan_out(view.peers(), |peer| self.call(peer, WatchCall::Survey));
        if let Some(report) = replies.filter_map(|reply| ready(reply.ok())).next().await {
            self.ledger().merge(&report, asked_at, self.cluster.now());
        }
    }

    /// Asks all members of `view`. Returns `None` unless they share it, and every other recent run has ended (X2).
    /// Call this only if this node [may survey](Self::may_survey).
    pub(super) async fn survey(&self, view: &View) -> Option<LockSurvey> {
        let asked_at = self.cluster.now();
        let mut reports = BTreeMap::from([(self.cluster.name().clone(), self.report())]);
        let mut survey = LockSurvey { until: asked_at, fence: 0, held_elsewhere: SlotSet::default() };
        let ask = |peer: Arc<Peer>| async move { (self.call(&peer, WatchCall::Survey).await.ok(), peer) };
        let mut replies = fan_out(view.peers().cloned(), ask);
        while let Some((report, peer)) = replies.next().await {
            let (report, now) = (report.filter(|report| report.view == view.digest())?, self.cluster.now());
            self.ledger().merge(&report, asked_at, now);
            if is_enabled(Rule::X2Moved) {
                survey.until = survey.until.max(now + report.locks_left);
            }
            survey.fence = survey.fence.max(report.fence);
            survey.held_elsewhere.insert_all(&report.held);
            reports.insert(peer.member().name.clone(), report);
        }
        // The ages in the reports are only as exact as the survey is quick.
        let now = self.cluster.now();
        let cut_off_max =
            if self.needs_confirmations() && now.since(asked_at) <= WATCH_INTERVAL { self.cut_off_max() } else { 0 };
        let absent = self.ledger().limits_of_absent_runs(&reports, cut_off_max, asked_at, now)?;
        Some(LockSurvey {
            until: survey.until.max(absent.until),
            fence: survey.fence.max(fence_after(absent.clock_ms)),
            ..survey
        })
    }
}

/// Rounds up, because every duration here is an upper limit.
fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}
