//! [`Health`] is a per-peer circuit breaker, so that requests to a dead peer fail fast instead of timing out.
//!
//! After [`FAILURES_MAX`] consecutive failures or one unanswered ping, the peer enters *backoff* and requests are
//! rejected immediately. When the backoff ends, one request is let through as a probe. If it succeeds the peer is up
//! again; if it fails, the backoff doubles. This is the half-open state in Nygard, "Release It!" (2007).
//!
//! The state machine does no I/O. The caller decides what counts as a failure, because only it can tell an unreachable
//! peer from one that returned an error.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Excerpt;

/// The number of consecutive failures that start a backoff. One or two may be just a broken connection.
pub const FAILURES_MAX: u32 = 3;

/// The shortest backoff, which is about the time a process needs to restart.
pub const BACK_OFF_MIN: Duration = Duration::from_millis(100);

/// The longest backoff, which bounds how late this node notices that a peer is back. While the peer stays down, one
/// request after each backoff tries to connect and may lose up to a second.
pub const BACK_OFF_MAX: Duration = Duration::from_millis(500);

/// Tracks one peer's health from the outcomes of ordinary requests.
///
/// # Examples
///
/// ```
/// use larder_core::health::{Admission, FAILURES_MAX, Health};
/// use tokio::time::Instant;
///
/// let health = Health::new("".into(), 7);
/// let now = Instant::now();
/// for _ in 0..FAILURES_MAX {
///     let Admission::Go(permit) = health.admit(|| now) else { unreachable!() };
///     permit.failed(now);
/// }
/// let Admission::BackOff { until } = health.admit(|| now) else { unreachable!() };
/// let Admission::Go(probe) = health.admit(|| until) else { unreachable!() };
/// assert!(matches!(health.admit(|| until), Admission::BackOff { .. }));
/// probe.succeeded();
/// assert!(health.is_admitting(until));
/// ```
#[derive(Clone, Debug)]
pub struct Health(Arc<HealthInner>);

#[derive(Debug)]
struct HealthInner {
    /// The peer's name, for logging.
    name: Arc<str>,
    /// Whether the peer is up and the last request did not fail. Lets most requests skip the lock.
    is_healthy: AtomicBool,
    /// A copy of the state machine's generation, for the lock-free path.
    generation: AtomicU64,
    machine: Mutex<HealthMachine>,
}

/// The decision whether a request may be sent.
#[derive(Debug)]
#[must_use]
pub enum Admission {
    /// Send the request and report its outcome through the permit.
    Go(Permit),
    /// Do not send the request, because the peer is in backoff.
    BackOff {
        /// The earliest useful time to retry.
        until: Instant,
    },
}

/// The state of a peer's circuit breaker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HealthState {
    /// Requests are allowed.
    Up,
    /// Requests are rejected. The first one after `until` becomes the probe.
    BackOff {
        /// The end of the backoff, which may be in the past.
        until: Instant,
    },
    /// A probe request is in flight.
    Probing,
}

#[derive(Debug)]
struct HealthMachine {
    state: HealthState,
    /// The number of consecutive failures while the peer is up.
    failures: u32,
    /// The number of consecutive backoffs.
    back_offs: u32,
    /// When the first of the consecutive backoffs began.
    unreachable_since: Option<Instant>,
    /// Whether the peer drains, so that its silence is no news.
    is_leaving: bool,
    /// Incremented on each backoff and recovery, so that late failures from older permits can be ignored.
    generation: u64,
    random: fastrand::Rng,
}

impl Health {
    /// Creates a tracker that considers the peer up. `name` is for log messages, and `seed` determines the backoff jitter.
    #[must_use]
    pub fn new(name: Arc<str>, seed: u64) -> Self {
        let random = fastrand::Rng::with_seed(seed);
        let machine = HealthMachine {
            state: HealthState::Up,
            failures: 0,
            back_offs: 0,
            unreachable_since: None,
            is_leaving: false,
            generation: 0,
            random,
        };
        let is_healthy = AtomicBool::new(true);
        let generation = AtomicU64::new(0);
        Self(Arc::new(HealthInner { name, is_healthy, generation, machine: Mutex::new(machine) }))
    }

    /// Decides whether a request may be sent. `now` is called only if the peer is not up.
    #[inline]
    pub fn admit(&self, now: impl FnOnce() -> Instant) -> Admission {
        let permit = |generation, probe_since| Admission::Go(Permit { health: self.clone(), generation, probe_since });
        if self.0.is_healthy.load(Ordering::Acquire) {
            return permit(self.0.generation.load(Ordering::Relaxed), None);
        }
        let mut machine = self.0.machine.lock();
        if machine.state == HealthState::Up {
            return permit(machine.generation, None);
        }
        let now = now();
        match machine.state {
            HealthState::BackOff { until } if until <= now => {
                machine.state = HealthState::Probing;
                permit(machine.generation, Some(now))
            }
            HealthState::BackOff { until } => Admission::BackOff { until },
            HealthState::Up | HealthState::Probing => Admission::BackOff { until: now + BACK_OFF_MIN },
        }
    }

    /// Reports an unanswered ping. This starts a backoff immediately, because waiting for [`FAILURES_MAX`] failures
    /// would cost as many timeouts.
    pub fn silent(&self, now: Instant) {
        self.update(|machine| {
            if !matches!(machine.state, HealthState::BackOff { .. }) {
                machine.back_off(now);
            }
        });
    }

    /// Marks the peer as up after any response from it.
    pub(crate) fn mark_up(&self) {
        if !self.0.is_healthy.load(Ordering::Acquire) {
            self.update(HealthMachine::on_success);
        }
    }

    pub(super) fn set_leaving(&self, is_leaving: bool) {
        self.0.machine.lock().is_leaving = is_leaving;
    }

    fn update(&self, change: impl FnOnce(&mut HealthMachine)) {
        let mut machine = self.0.machine.lock();
        let before = machine.unreachable_since;
        change(&mut machine);
        match (before, machine.unreachable_since) {
            (None, Some(_)) if !machine.is_leaving => {
                tracing::warn!(peer = %Excerpt(&self.0.name), "a member can't be reached");
            }
            (Some(since), None) => {
                tracing::info!(peer = %Excerpt(&self.0.name), after = ?since.elapsed(), "a member is reached again");
            }
            _ => {}
        }
        self.0.generation.store(machine.generation, Ordering::Relaxed);
        self.0.is_healthy.store(machine.state == HealthState::Up && machine.failures == 0, Ordering::Release);
    }

    /// Returns whether [`admit`](Self::admit) would allow a request at `now`.
    #[must_use]
    pub fn is_admitting(&self, now: Instant) -> bool {
        match self.state() {
            HealthState::Up => true,
            HealthState::BackOff { until } => until <= now,
            HealthState::Probing => false,
        }
    }

    /// Returns when the peer became unreachable, or `None` if it is up.
    #[must_use]
    pub fn away_since(&self) -> Option<Instant> {
        self.0.machine.lock().unreachable_since
    }

    /// Returns the current state, for display.
    #[must_use]
    pub fn state(&self) -> HealthState {
        self.0.machine.lock().state
    }
}

impl HealthMachine {
    fn on_success(&mut self) {
        self.failures = 0;
        if self.state != HealthState::Up {
            self.state = HealthState::Up;
            self.back_offs = 0;
            self.unreachable_since = None;
            self.generation += 1;
        }
    }

    fn on_failure(&mut self, now: Instant) {
        self.failures += 1;
        if self.state != HealthState::Up || self.failures >= FAILURES_MAX {
            self.back_off(now);
        }
    }

    fn back_off(&mut self, now: Instant) {
        // Exponential backoff with 50-100% jitter, so that nodes that lost a peer together do not retry together.
        let doubled = BACK_OFF_MIN.saturating_mul(2_u32.saturating_pow(self.back_offs.saturating_add(1)));
        let span = doubled.min(BACK_OFF_MAX);
        let until = now + span.mul_f64(0.5 + 0.5 * self.random.f64());
        self.state = HealthState::BackOff { until };
        self.unreachable_since.get_or_insert(now);
        self.failures = 0;
        self.back_offs = self.back_offs.saturating_add(1);
        self.generation += 1;
    }
}

/// Permission to send one request. Dropping it reports no outcome. If the request was to test whether a failed peer is
/// back, the next request does that instead.
#[derive(Debug)]
#[must_use]
pub struct Permit {
    health: Health,
    generation: u64,
    /// When the probe started, if this permit is for one.
    probe_since: Option<Instant>,
}

impl Permit {
    #[inline]
    pub(super) fn is_probe(&self) -> bool {
        self.probe_since.is_some()
    }

    /// Reports that the peer responded. This marks it as up even if other requests have failed in the meantime.
    pub fn succeeded(self) {
        self.health.mark_up();
    }

    /// Reports that the peer was unreachable or the connection broke.
    pub fn failed(self, now: Instant) {
        self.health.update(|machine| {
            // Concurrent requests tend to fail together. Ignore this failure if the peer has entered or left a backoff
            // since the request was allowed.
            if machine.generation == self.generation {
                machine.on_failure(now);
            }
        });
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let Some(since) = self.probe_since else { return };
        let mut machine = self.health.0.machine.lock();
        if machine.generation == self.generation && machine.state == HealthState::Probing {
            machine.state = HealthState::BackOff { until: since };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expect_permit(health: &Health, now: Instant) -> Permit {
        match health.admit(|| now) {
            Admission::Go(permit) => permit,
            Admission::BackOff { until } => panic!("refused until {until:?}"),
        }
    }

    fn expect_backoff(health: &Health, now: Instant) -> Instant {
        match health.admit(|| now) {
            Admission::Go(_) => panic!("let through"),
            Admission::BackOff { until } => until,
        }
    }

    /// Returns a peer in its first backoff, and when that backoff ends.
    fn peer_in_backoff(now: Instant) -> (Health, Instant) {
        let health = Health::new("".into(), 1);
        (0..FAILURES_MAX).for_each(|_| expect_permit(&health, now).failed(now));
        let until = expect_backoff(&health, now);
        (health, until)
    }

    #[test]
    fn three_consecutive_failures_start_a_backoff() {
        let (now, health) = (Instant::now(), Health::new("".into(), 1));
        for _ in 0..5 {
            expect_permit(&health, now).failed(now);
            expect_permit(&health, now).failed(now);
            expect_permit(&health, now).succeeded();
        }
        assert_eq!(health.state(), HealthState::Up);
        (0..FAILURES_MAX).for_each(|_| expect_permit(&health, now).failed(now));
        expect_backoff(&health, now);
        assert!(!health.is_admitting(now));
    }

    #[test]
    fn backoff_rejects_all_requests_then_admits_one_probe() {
        let now = Instant::now();
        let (health, until) = peer_in_backoff(now);
        assert_eq!(expect_backoff(&health, until - Duration::from_nanos(1)), until);
        assert!(health.is_admitting(until));
        let probe = expect_permit(&health, until);
        assert_eq!(health.state(), HealthState::Probing);
        assert!(!health.is_admitting(until) && expect_backoff(&health, until) > until);
        probe.succeeded();
        let both = (expect_permit(&health, until), expect_permit(&health, until));
        assert_eq!(health.state(), HealthState::Up);
        drop(both);
    }

    #[test]
    fn dropped_probe_lets_the_next_request_probe() {
        let (health, until) = peer_in_backoff(Instant::now());
        drop(expect_permit(&health, until));
        assert!(health.is_admitting(until));
        expect_permit(&health, until).failed(until);
        assert!(expect_backoff(&health, until) > until);
    }

    #[test]
    fn backoff_doubles_up_to_the_limit_and_resets_after_a_success() {
        for seed in 0..200 {
            let (health, mut now) = (Health::new("".into(), seed), Instant::now());
            let mut spans = Vec::new();
            while spans.len() < 40 {
                expect_permit(&health, now).failed(now);
                if let HealthState::BackOff { until } = health.state() {
                    spans.push(until - now);
                    now = until;
                }
            }
            for (i, span) in spans.iter().enumerate() {
                let upper_bound = (BACK_OFF_MIN * 2 * 2_u32.pow(i.min(10) as u32)).min(BACK_OFF_MAX);
                assert!((upper_bound / 2..=upper_bound).contains(span), "number {i}: {span:?}");
            }
            expect_permit(&health, now).succeeded();
            (0..FAILURES_MAX).for_each(|_| expect_permit(&health, now).failed(now));
            assert!(expect_backoff(&health, now) - now <= 2 * BACK_OFF_MIN);
        }
    }

    #[test]
    fn jitter_spreads_out_the_retries_of_different_nodes() {
        let now = Instant::now();
        let backoff_end = |seed| {
            let health = Health::new("".into(), seed);
            (0..FAILURES_MAX).for_each(|_| expect_permit(&health, now).failed(now));
            expect_backoff(&health, now)
        };
        let distinct: std::collections::HashSet<Instant> = (0..100).map(backoff_end).collect();
        assert!(distinct.len() > 90);
        assert_eq!(backoff_end(5), backoff_end(5));
    }

    #[test]
    fn one_unanswered_ping_starts_a_backoff() {
        let (now, health) = (Instant::now(), Health::new("".into(), 1));
        let waiting: Vec<_> = (0..FAILURES_MAX).map(|_| expect_permit(&health, now)).collect();
        health.silent(now);
        let until = expect_backoff(&health, now);
        assert!(until - now <= 2 * BACK_OFF_MIN);
        // Neither the requests already in flight nor another unanswered ping extend the backoff.
        waiting.into_iter().for_each(|permit| permit.failed(now));
        health.silent(now);
        assert_eq!(health.state(), HealthState::BackOff { until });
        let probe = expect_permit(&health, until);
        health.silent(until);
        probe.failed(until);
        let longer = expect_backoff(&health, until) - until;
        assert!((2 * BACK_OFF_MIN..=4 * BACK_OFF_MIN).contains(&longer), "the probe's failure counts once: {longer:?}");
    }

    #[test]
    fn concurrent_failures_cause_only_one_backoff() {
        let (now, health) = (Instant::now(), Health::new("".into(), 1));
        let many: Vec<_> = (0..100).map(|_| expect_permit(&health, now)).collect();
        many.into_iter().for_each(|permit| permit.failed(now));
        assert!(expect_backoff(&health, now) - now <= 2 * BACK_OFF_MIN);
    }

    #[test]
    fn failures_from_before_a_back_off_do_not_count_after_it() {
        let (now, health) = (Instant::now(), Health::new("".into(), 1));
        let old: Vec<_> = (0..2 * FAILURES_MAX).map(|_| expect_permit(&health, now)).collect();
        (0..FAILURES_MAX).for_each(|_| expect_permit(&health, now).failed(now));
        let until = expect_backoff(&health, now);
        expect_permit(&health, until).succeeded();
        old.into_iter().for_each(|permit| permit.failed(until));
        assert_eq!(health.state(), HealthState::Up);
        expect_permit(&health, until).succeeded();
    }

    #[test]
    fn late_response_ends_the_backoff_and_the_probe_is_ignored() {
        let (now, health) = (Instant::now(), Health::new("".into(), 1));
        let slow = expect_permit(&health, now);
        (0..FAILURES_MAX).for_each(|_| expect_permit(&health, now).failed(now));
        let until = expect_backoff(&health, now);
        let probe = expect_permit(&health, until);
        slow.succeeded();
        assert_eq!(health.state(), HealthState::Up);
        probe.failed(until);
        (1..FAILURES_MAX).for_each(|_| expect_permit(&health, until).failed(until));
        assert_eq!(health.state(), HealthState::Up);
    }

    #[test]
    fn an_old_probe_does_not_end_a_new_one() {
        let (health, until) = peer_in_backoff(Instant::now());
        let old = expect_permit(&health, until);
        // Another response marks the peer as up, and it fails again while the old probe is still in flight.
        health.update(HealthMachine::on_success);
        (0..FAILURES_MAX).for_each(|_| expect_permit(&health, until).failed(until));
        let later = expect_backoff(&health, until);
        let probe = expect_permit(&health, later);
        drop(old);
        assert_eq!(health.state(), HealthState::Probing);
        drop(probe);
        assert!(health.is_admitting(later));
    }

    #[test]
    fn only_one_of_many_threads_gets_the_probe() {
        let (health, until) = peer_in_backoff(Instant::now());
        let barrier = std::sync::Barrier::new(8);
        let probes: usize = std::thread::scope(|scope| {
            let try_probe = || {
                barrier.wait();
                let admission = health.admit(|| until);
                barrier.wait();
                usize::from(matches!(admission, Admission::Go(_)))
            };
            let threads: Vec<_> = (0..8).map(|_| scope.spawn(try_probe)).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).sum()
        });
        assert_eq!(probes, 1);
    }
}
