//! Shortens and reports the *quiet periods* after a crash, in which a slot's new owner grants no locks (X2).
//!
//! The node that serves a slot asks the members itself how long earlier locks may last. So the same code works whether
//! that node took the slot over, took it back after a restart, or received it from a node that was still waiting.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::join;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, sleep_until},
};

use super::LockOwner;
use crate::{
    Error, Moment,
    cluster::NodeRun,
    locks::watch::WATCH_INTERVAL,
    message::{CarriedLocks, LockReport, WatchCall},
    placement::SlotSet,
    support::{Rule, is_enabled},
};

/// How often a node with peers looks for new quiet periods, and its first delay after a survey that ended none.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The longest delay between surveys. After a partition, they fail for a minute.
const SURVEY_BACKOFF_MAX: Duration = Duration::from_secs(2);

/// What decides whether a quiet period is worth a report.
#[derive(Default)]
pub(super) struct LockRefusals {
    /// Whether this node offers cluster locks, instead of those of another backend.
    is_in_service: AtomicBool,
    /// The end of the last wait for which a request was refused, in nanoseconds.
    refused_until: AtomicU64,
    refused: Notify,
}

impl LockRefusals {
    pub(super) fn record(&self, until: Moment) {
        self.refused_until.store(until.as_nanos(), Ordering::Relaxed);
        self.refused.notify_one();
    }
}

impl LockOwner {
    pub(crate) fn mark_in_service(&self) {
        self.refusals.is_in_service.store(true, Ordering::Relaxed);
    }

    /// Returns the time by which a quiet period must have ended for a grant now. The gate adds the registry's lease.
    pub(super) fn quiet_clock(&self) -> Moment {
        self.cluster.now().before(self.authority.lease())
    }

    /// Returns the slots in which this node waits for earlier locks to expire, and the longest wait.
    fn quiet_slots(&self) -> (SlotSet, Duration) {
        let since = self.quiet_clock();
        let (slots, until) = self.ownership.slots().served_quiet_slots(since);
        (slots, until.since(since))
    }

    /// Returns in how many slots this node refuses locks, and for how much longer. The wait of a cluster that has just
    /// started counts only once it has refused a request, because most clusters use no locks.
    pub(crate) fn refused_locks(&self) -> Option<(usize, Duration)> {
        let (slots, left) = self.quiet_slots();
        let has_refused = self.cluster.now().as_nanos() < self.refusals.refused_until.load(Ordering::Relaxed);
        let follows_departure =
            || self.refusals.is_in_service.load(Ordering::Relaxed) && self.watch.has_recent_departures();
        (!slots.is_empty() && (has_refused || follows_departure())).then(|| (slots.len(), left))
    }

    /// Answers [`ControlCall::Watch`](crate::message::ControlCall::Watch).
    pub(crate) fn handle_watch_call(&self, from: &NodeRun, call: WatchCall) -> Result<LockReport, Error> {
        let report = self.watch.handle_call(from, call)?;
        if call != WatchCall::Survey {
            return Ok(report);
        }
        // In this order, because a slot gets no more locks once it is released.
        let held = self.ownership.unclaimed();
        let mut state = self.state.lock();
        let locks_left = state.table.last_expiry(|slot| !held.contains(slot)).since(self.cluster.now());
        Ok(LockReport { held, locks_left, fence: state.table.fences().latest(), ..report })
    }

    /// Watches this node's neighbours and shortens its quiet periods, until the future is dropped.
    pub(crate) async fn watch_for_crashes(self: Arc<Self>) {
        let watch = async {
            loop {
                let mut changed = self.ownership.signals.changes();
                let next = Instant::now() + WATCH_INTERVAL;
                if self.cluster.uses_claims()
                    && (self.cluster.peek_view().has_peers() || self.watch.has_recent_departures())
                {
                    self.watch.watch_once().await;
                    sleep_until(next).await;
                } else {
                    // This cannot fail, because the node owns the sender.
                    drop(changed.changed().await);
                }
            }
        };
        join(watch, self.follow_quiet_periods()).await;
    }

    async fn follow_quiet_periods(&self) {
        // When the last survey's wait ends. Only a longer one needs another survey.
        let mut surveyed_until = Moment::default();
        let mut is_logged = false;
        let mut survey_at = Instant::now();
        let mut backoff = CHECK_INTERVAL;
        loop {
            let mut changed = self.ownership.signals.changes();
            let unsurveyed = || self.ownership.slots().served_quiet_slots(surveyed_until.max(self.cluster.now())).0;
            let slots = unsurveyed();
            if slots.is_empty() || !(self.watch.may_survey() || self.is_in_first_run()) {
                survey_at = Instant::now();
                backoff = CHECK_INTERVAL;
            } else if survey_at <= Instant::now() {
                // This can't wait for the first request, because a node that joins meanwhile is not declared new.
                self.end_needless_quiet_periods().await;
                if self.watch.may_survey() {
                    surveyed_until = self.shorten_quiet_periods(&unsurveyed()).await.unwrap_or(surveyed_until);
                }
                survey_at = Instant::now() + backoff;
                backoff = (backoff * 2).min(SURVEY_BACKOFF_MAX);
            }
            let refused = self.refused_locks();
            match refused {
                Some((slots, left)) if !is_logged => tracing::warn!(
                    slots,
                    seconds_max = left.as_secs() + 1,
                    "refusing locks until those of an earlier owner have expired"
                ),
                None if is_logged => tracing::info!("granting locks again"),
                _ => {}
            }
            is_logged = refused.is_some();
            if !is_logged && slots.is_empty() && !self.cluster.peek_view().has_peers() {
                tokio::select! {
                    biased;
                    _ = changed.changed() => {}
                    () = self.refusals.refused.notified() => {}
                }
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Ends the quiet periods of `slots` as soon as no earlier lock can be held, and returns that time if it is known.
    async fn shorten_quiet_periods(&self, slots: &SlotSet) -> Option<Moment> {
        let view = self.cluster.view();
        let doubts = self.authority.doubt_count();
        let asked_at = self.cluster.now();
        // Until this node has a proof for a slot, the previous owner may have one.
        let slots: SlotSet = slots.iter().filter(|slot| self.authority.lock_authority_lease(*slot).is_some()).collect();
        if slots.is_empty() {
            return None;
        }
        let survey = self.watch.survey(&view).await?;
        if self.cluster.peek_view().number() != view.number()
            || self.authority.doubt_count() != doubts
            || !self.has_plausible_fences(&CarriedLocks { floor: survey.fence, ..CarriedLocks::default() })
        {
            return None;
        }
        // Under the table's mutex, so that a grant or a handover sees the fence together with the shorter wait.
        let mut state = self.state.lock();
        let until =
            if is_enabled(Rule::X2Moved) { survey.until.max(state.table.last_expiry(|_| false)) } else { survey.until };
        if is_enabled(Rule::X2Fence) {
            state.table.fences().observe(survey.fence);
        }
        let slots =
            self.ownership.slots().limit_quiet_begun_by(&slots.difference(&survey.held_elsewhere), asked_at, until);
        drop(state);
        let wait = (until + self.authority.lease()).since(self.cluster.now());
        if !slots.is_empty() {
            tracing::info!(
                slots = slots.len(),
                wait_ms = wait.as_millis(),
                "earlier owners have stopped: waiting only for their locks"
            );
        }
        Some(until)
    }
}
