//! [`CircuitBreaker`]: backs off from failing keys and origins, so that failures reduce the load on the origin.
//!
//! - A key that fails repeatedly gets an exponential backoff.
//! - If nothing succeeds for long enough, the origin is considered unavailable for the keys that the [`FailureStreak`]
//!   covers. Of those, only occasional probes are let through until a load succeeds.
//! - If the origin asks for a [pause](OriginPause), no load, write or flush is sent until its end. Such a refusal
//!   counts neither against its key nor towards an outage, because the refused requests are repeated.
//!
//! A response about a single key, such as "not found" or an oversized value, shows that the origin is up.
//!
//! This differs from peer [health](crate::health) in two ways. An origin can fail for some keys only, so consecutive
//! failures prove little. And a probe can hang until the load timeout, so the next probe does not wait for it.

use std::{
    collections::HashMap,
    hash::BuildHasher,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    pause::{OriginPause, asks_for_pause},
    streak::FailureStreak,
};
use crate::{Error, ErrorKind, Excerpt, Key, support::RandomState};

/// Failures of a key within this time of the first count as one, so that a transient error does not trigger a backoff
/// for concurrent callers or an immediate retry.
const FAILURE_MERGE_WINDOW: Duration = Duration::from_millis(10);

/// The backoff after a key's second consecutive failure. It doubles with each further failure.
const KEY_BACKOFF_MIN: Duration = Duration::from_millis(100);

/// The maximum backoff for a key, which bounds how late its recovery is noticed.
const KEY_BACKOFF_MAX: Duration = Duration::from_secs(2);

/// How many of the most recently failed keys are remembered at least, and half of how many at most. A forgotten key is
/// retried early.
const KEYS_MAX: usize = 8_192;

/// The maximum interval between probes, which bounds how late recovery is noticed. At this interval the origin gets at
/// most two requests per second.
const PROBE_BACKOFF_MAX: Duration = Duration::from_secs(2);

/// An outage is forgotten if no load arrives for this long after a probe was due.
const OUTAGE_EXPIRY: Duration = Duration::from_secs(5);

pub(super) struct CircuitBreaker {
    /// True if nothing has failed recently, which lets most loads skip the lock.
    is_healthy: AtomicBool,
    /// How many requests the origin has answered.
    response_count: AtomicU64,
    hasher: RandomState,
    state: Mutex<BreakerState>,
}

/// How the circuit breaker admitted a load.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum BreakerVerdict {
    /// A normal load. It is still rejected if an outage starts while it waits for a permit.
    Load,
    /// A load that is sent despite an outage, to test whether the origin has recovered.
    Probe,
}

struct BreakerState {
    keys: FailedKeys,
    /// The current run of failures. It lasts as long as any outage that it has started.
    streak: Option<FailureStreak>,
    outage: Option<OriginOutage>,
    /// The latest pause, which may be over.
    pause: Option<OriginPause>,
    /// When this state can be cleared, unless another load fails.
    healthy_at: Instant,
    random: fastrand::Rng,
}

/// Recently failed keys by hash, in two generations. When the newer one is full, the older one is dropped.
#[derive(Default)]
struct FailedKeys {
    newer: HashMap<u64, FailedKey>,
    older: HashMap<u64, FailedKey>,
}

struct FailedKey {
    since: Instant,
    /// The number of failures after the first.
    repeats: u32,
    until: Instant,
    error: Error,
}

struct OriginOutage {
    /// When to test the origin with a key that has not failed recently. This schedule is separate, so that keys that
    /// always fail cannot hide the origin's recovery.
    fresh_keys: ProbeSchedule,
    /// Probes with keys that have failed recently.
    failed_keys: ProbeSchedule,
    error: Error,
}

/// Schedules probes with exponential backoff.
struct ProbeSchedule {
    count: u32,
    next: Instant,
}

impl CircuitBreaker {
    /// `seed` seeds the backoff jitter.
    pub(super) fn new(seed: u64) -> Self {
        let random = fastrand::Rng::with_seed(seed);
        let (keys, healthy_at) = (FailedKeys::default(), Instant::now());
        let state = BreakerState { keys, streak: None, outage: None, pause: None, healthy_at, random };
        Self {
            is_healthy: AtomicBool::new(true),
            response_count: AtomicU64::new(0),
            hasher: RandomState::default(),
            state: Mutex::new(state),
        }
    }

    /// Returns how many requests the origin has answered. Read this before a load and pass it to
    /// [`record_failure`](Self::record_failure) if the load fails.
    pub(super) fn response_count(&self) -> u64 {
        self.response_count.load(Ordering::Relaxed)
    }

    /// Decides whether `key` may be loaded now.
    ///
    /// # Errors
    ///
    /// During a backoff, returns the last failure with a retry hint.
    pub(super) fn admit(&self, key: &Key) -> Result<BreakerVerdict, Error> {
        if self.is_healthy.load(Ordering::Acquire) {
            return Ok(BreakerVerdict::Load);
        }
        let (now, hash) = (Instant::now(), self.hash(key));
        let mut state = self.state.lock();
        if let Some(error) = state.pause_error(now) {
            return Err(error);
        }
        state.expire_outage(now);
        if state.outage_of(key).is_some() {
            // A key that has failed is told its own error.
            return state.try_probe(hash, now).map_err(|error| match (state.keys.get(hash), error.retry_after()) {
                (Some(own), Some(after)) => backoff_error("the origin is unavailable", &own.error, after),
                _ => error,
            });
        }
        if let Some(failed) = state.keys.get(hash)
            && now < failed.until
        {
            return Err(backoff_error("the key could not be loaded", &failed.error, failed.until - now));
        }
        if state.healthy_at <= now && state.outage.is_none() {
            state.reset();
            self.is_healthy.store(true, Ordering::Release);
        }
        Ok(BreakerVerdict::Load)
    }

    /// Returns whether [`admit`](Self::admit) would reject `key`, without using up a probe.
    pub(super) fn would_reject(&self, key: &Key) -> bool {
        if self.is_healthy.load(Ordering::Acquire) {
            return false;
        }
        let (now, hash, mut state) = (Instant::now(), self.hash(key), self.state.lock());
        if state.pause_error(now).is_some() {
            return true;
        }
        let failed = state.keys.get(hash).map(|failed| failed.until);
        match state.outage_of(key) {
            Some(outage) => now < outage.probes(failed.is_some()).next,
            None => failed.is_some_and(|until| now < until),
        }
    }

    /// Returns an error if the origin is unavailable for `key` or its retry hint has not expired.
    pub(super) fn outage_error(&self, key: &Key) -> Option<Error> {
        if self.is_healthy.load(Ordering::Acquire) {
            return None;
        }
        let (now, mut state) = (Instant::now(), self.state.lock());
        state.pause_error(now).or_else(|| Some(state.outage_of(key)?.to_error(true, now)))
    }

    /// Returns when the pause that the origin has asked for ends, if it has not yet.
    pub(super) fn pause_end(&self) -> Option<Instant> {
        if self.is_healthy.load(Ordering::Acquire) {
            return None;
        }
        self.state.lock().pause.as_ref().map(|pause| pause.until).filter(|until| Instant::now() < *until)
    }

    /// Fails during a pause that the origin has asked for.
    pub(super) fn check_not_paused(&self) -> Result<(), Error> {
        if self.is_healthy.load(Ordering::Acquire) {
            return Ok(());
        }
        self.state.lock().pause_error(Instant::now()).map_or(Ok(()), Err)
    }

    /// Like [`check_not_paused`](Self::check_not_paused), for a request that is then sent. It may become the probe that
    /// follows a pause.
    pub(super) fn begin_request(&self) -> Result<(), Error> {
        if self.is_healthy.load(Ordering::Acquire) {
            return Ok(());
        }
        let now = Instant::now();
        let mut state = self.state.lock();
        if let Some(error) = state.pause_error(now) {
            return Err(error);
        }
        if let Some(pause) = &mut state.pause {
            pause.note_request(now);
        }
        Ok(())
    }

    /// Begins the pause that the error of a write, or of the read after it, asks for.
    pub(super) fn record_write_failure(&self, error: &Error) {
        if asks_for_pause(error) {
            let mut state = self.state.lock();
            state.start_pause(error, Instant::now());
            self.is_healthy.store(false, Ordering::Release);
        }
    }

    pub(super) fn record_write_success(&self) {
        if !self.is_healthy.load(Ordering::Acquire) {
            self.state.lock().end_probe();
        }
    }

    /// Returns whether the origin is unavailable for some or all keys.
    pub(super) fn has_outage(&self) -> bool {
        !self.is_healthy.load(Ordering::Acquire) && self.state.lock().outage.is_some()
    }

    /// Records a successful load, which ends any outage and clears the key's backoff.
    pub(super) fn record_success(&self, key: &Key) {
        self.response_count.fetch_add(1, Ordering::Relaxed);
        if self.is_healthy.load(Ordering::Acquire) {
            return;
        }
        let hash = self.hash(key);
        let mut state = self.state.lock();
        state.end_outage();
        state.end_probe();
        state.keys.remove(hash);
    }

    /// Records a failed load, given the time and the origin's response count at its start.
    pub(super) fn record_failure(&self, key: &Key, error: &Error, since: Instant, response_count: u64) {
        self.record_batch_failure(&[key], error, since, response_count);
    }

    /// Records a failed batch load. Every key backs off, but one batch alone never starts an outage.
    pub(super) fn record_batch_failure(&self, keys: &[&Key], error: &Error, since: Instant, response_count: u64) {
        let Some(first) = keys.first() else { return };
        let (now, hash) = (Instant::now(), self.hash(first));
        let mut state = self.state.lock();
        let had_failed = state.has_failed(hash);
        self.is_healthy.store(false, Ordering::Release);
        if asks_for_pause(error) {
            state.start_pause(error, now);
            if state.outage.is_some() {
                state.record_origin_failure(had_failed, error, now);
            }
            return;
        }
        keys.iter().for_each(|key| state.record_key_failure(self.hash(key), error, now));
        if error.is_about_one_key() {
            self.response_count.fetch_add(1, Ordering::Relaxed);
            state.end_outage();
            state.end_probe();
        } else {
            // If no other request was answered meanwhile, the origin has been failing since this one started.
            let began = if response_count == self.response_count() { since } else { now };
            state.streak.get_or_insert_with(|| FailureStreak::new(began)).add(keys, error, since, now);
            state.record_origin_failure(had_failed, error, now);
        }
    }

    /// Puts the `places` of a failed batch into a random order.
    pub(super) fn shuffle(&self, places: &mut [usize]) {
        self.state.lock().random.shuffle(places);
    }

    fn hash(&self, key: &Key) -> u64 {
        self.hasher.hash_one(key.as_bytes())
    }
}

impl FailedKeys {
    fn get(&self, hash: u64) -> Option<&FailedKey> {
        self.newer.get(&hash).or_else(|| self.older.get(&hash))
    }

    fn remove(&mut self, hash: u64) -> Option<FailedKey> {
        self.newer.remove(&hash).or_else(|| self.older.remove(&hash))
    }

    /// Adds a key that is not in the table.
    fn insert(&mut self, hash: u64, failed: FailedKey) {
        if self.newer.len() == KEYS_MAX {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(hash, failed);
    }
}

impl BreakerState {
    fn has_failed(&self, hash: u64) -> bool {
        self.keys.get(hash).is_some()
    }

    /// Returns the current outage if it applies to `key`.
    fn outage_of(&mut self, key: &Key) -> Option<&mut OriginOutage> {
        self.outage.as_mut().filter(|_| self.streak.as_ref().is_some_and(|streak| streak.covers(key)))
    }

    fn expire_outage(&mut self, now: Instant) {
        let Some(outage) = &self.outage else { return };
        // No probe was due during a pause.
        let due = outage.fresh_keys.next.max(outage.failed_keys.next);
        if now >= self.pause.as_ref().map_or(due, |pause| due.max(pause.until)) + OUTAGE_EXPIRY {
            (self.outage, self.streak) = (None, None);
        }
    }

    /// Admits a load during an outage if a probe is due.
    fn try_probe(&mut self, hash: u64, now: Instant) -> Result<BreakerVerdict, Error> {
        let has_failed = self.has_failed(hash);
        let Some(outage) = &mut self.outage else { return Ok(BreakerVerdict::Load) };
        let probes = outage.probes(has_failed);
        if now < probes.next {
            return Err(outage.to_error(has_failed, now));
        }
        // While only known bad keys have failed, other keys are admitted without backoff.
        if has_failed || probes.count > 0 {
            probes.next = now + backoff(probes.count, PROBE_BACKOFF_MAX, &mut self.random);
            probes.count += 1;
        }
        Ok(BreakerVerdict::Probe)
    }

    fn record_key_failure(&mut self, hash: u64, error: &Error, now: Instant) {
        // Reset the backoff of a key that has not failed for a while.
        let previous = self.keys.remove(hash).filter(|failed| now < failed.until + KEY_BACKOFF_MAX);
        let (since, repeats, until) = match previous {
            Some(FailedKey { since, repeats: 0, until, .. }) if now < since + FAILURE_MERGE_WINDOW => (since, 0, until),
            Some(FailedKey { since, repeats, .. }) => {
                (since, repeats.saturating_add(1), now + backoff(repeats, KEY_BACKOFF_MAX, &mut self.random))
            }
            None => (now, 0, now),
        };
        self.keys.insert(hash, FailedKey { since, repeats, until, error: error.clone() });
        self.healthy_at = self.healthy_at.max(until + KEY_BACKOFF_MAX);
    }

    fn record_origin_failure(&mut self, had_failed: bool, error: &Error, now: Instant) {
        if let Some(outage) = &mut self.outage {
            outage.error = error.clone();
            if !had_failed && outage.fresh_keys.count == 0 {
                outage.fresh_keys =
                    ProbeSchedule { count: 1, next: now + backoff(0, PROBE_BACKOFF_MAX, &mut self.random) };
            }
            return;
        }
        if self.streak.as_ref().is_some_and(|streak| streak.is_outage(now)) {
            let next = now + backoff(0, PROBE_BACKOFF_MAX, &mut self.random);
            tracing::warn!(
                error = %Excerpt(format_args!("{error:#}")),
                "the origin is unavailable for some or all keys: probing until it responds. If the error is about one \
                 key, a loader should wrap it with Error::for_one_key"
            );
            let (fresh_keys, failed_keys) = (ProbeSchedule { count: 0, next: now }, ProbeSchedule { count: 1, next });
            self.outage = Some(OriginOutage { fresh_keys, failed_keys, error: error.clone() });
        }
    }

    fn start_pause(&mut self, error: &Error, now: Instant) {
        let pause = OriginPause::after_refusal(self.pause.take(), error, now);
        // The state outlasts the pause, so that a probe can follow it.
        self.healthy_at = self.healthy_at.max(pause.until + PROBE_BACKOFF_MAX);
        self.pause = Some(pause);
    }

    fn pause_error(&self, now: Instant) -> Option<Error> {
        let pause = self.pause.as_ref().filter(|pause| now < pause.until)?;
        let left = pause.until - now;
        let error = backoff_error("the origin requested a backoff", &error_of_others(&pause.error), left);
        Some(error.leave_origin_alone(left))
    }

    fn end_probe(&mut self) {
        if let Some(pause) = &mut self.pause {
            pause.note_success(Instant::now());
        }
    }

    fn end_outage(&mut self) {
        self.streak = None;
        if self.outage.take().is_some() {
            tracing::info!("the origin is back");
            // These keys failed only because of the outage.
            self.keys = FailedKeys::default();
        }
    }

    fn reset(&mut self) {
        self.keys = FailedKeys::default();
        (self.streak, self.pause) = (None, None);
    }
}

impl OriginOutage {
    fn probes(&mut self, has_failed: bool) -> &mut ProbeSchedule {
        if has_failed { &mut self.failed_keys } else { &mut self.fresh_keys }
    }

    fn to_error(&self, has_failed: bool, now: Instant) -> Error {
        let next = if has_failed { self.failed_keys.next } else { self.fresh_keys.next };
        backoff_error("the origin is unavailable", &error_of_others(&self.error), next.saturating_duration_since(now))
    }
}

/// Returns an exponential backoff, jittered to 50-100% so that loads that failed together are not retried together.
fn backoff(previous: u32, max: Duration, random: &mut fastrand::Rng) -> Duration {
    let doubled = KEY_BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(previous));
    doubled.min(max).mul_f64(0.5 + 0.5 * random.f64())
}

fn backoff_error(what: &str, last: &Error, after: Duration) -> Error {
    let message = format!("{what} (next attempt in {} ms): {}", after.as_millis().max(1), last.message());
    // An earlier request timed out, not this one, so report an origin error.
    let kind = if last.is_timeout() { ErrorKind::Origin } else { last.kind() };
    let error = Error::new(kind, message).with_retry_after(after).with_source_of(last);
    last.reason().into_iter().fold(error, Error::with_reason)
}

/// Returns the error for a key that is not loaded because others have failed with `error`. Its message may be about
/// their data, so it is only kept as the [reason](Error::reason).
fn error_of_others(error: &Error) -> Error {
    const MESSAGE: &str = "requests for other keys have failed: the node's log says why";
    if error.is_timeout() {
        return error.clone();
    }
    error.with_message(MESSAGE).with_reason(error.reason().unwrap_or(error.message()))
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;
    use crate::origin::streak::{OUTAGE_AFTER, OUTAGE_KEYS_MIN, PROMPT_FAILURES_MIN};

    const MS: Duration = Duration::from_millis(1);

    fn key(name: usize) -> Key {
        Key::new(name.to_string()).unwrap()
    }

    fn fail(breaker: &CircuitBreaker, name: usize) {
        breaker.record_failure(&key(name), &Error::origin("it is on fire"), Instant::now(), breaker.response_count());
    }

    /// Fails several keys until the origin is considered unavailable.
    async fn tripped_breaker() -> CircuitBreaker {
        let breaker = CircuitBreaker::new(1);
        for name in 0..PROMPT_FAILURES_MIN {
            fail(&breaker, name);
        }
        assert!(!breaker.has_outage(), "brief failures are not an outage");
        advance(OUTAGE_AFTER).await;
        fail(&breaker, 0);
        assert!(breaker.has_outage());
        breaker
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_failures_of_a_key_back_off_exponentially() {
        let breaker = CircuitBreaker::new(1);
        fail(&breaker, 1);
        fail(&breaker, 1);
        assert!(breaker.admit(&key(1)).is_ok(), "a transient failure causes no backoff");
        advance(FAILURE_MERGE_WINDOW).await;
        let mut backoffs = Vec::new();
        for _ in 0..8 {
            fail(&breaker, 1);
            let error = breaker.admit(&key(1)).unwrap_err();
            assert!(error.message().contains("it is on fire") && error.is_origin(), "{error}");
            assert!(breaker.admit(&key(2)).is_ok(), "others are loaded");
            backoffs.push(error.retry_after().unwrap());
            advance(error.retry_after().unwrap()).await;
            assert!(breaker.admit(&key(1)).is_ok());
        }
        for (previous, delay) in backoffs.iter().enumerate() {
            let whole = (KEY_BACKOFF_MIN * 2_u32.pow(previous as u32)).min(KEY_BACKOFF_MAX);
            assert!((whole / 2..=whole).contains(delay), "number {previous}: {delay:?}");
        }
        fail(&breaker, 1);
        breaker.record_success(&key(1));
        assert!(breaker.admit(&key(1)).is_ok());
    }

    /// An origin whose credentials have expired refuses each key separately.
    #[tokio::test(start_paused = true)]
    async fn thousands_of_failing_keys_all_back_off_within_a_bounded_table() {
        let breaker = CircuitBreaker::new(1);
        let refuse =
            |name| breaker.record_failure(&key(name), &Error::origin("403").about_one_key(), Instant::now(), 0);
        (KEYS_MAX..KEYS_MAX * 7 / 2).for_each(refuse);
        for _ in 0..2 {
            advance(FAILURE_MERGE_WINDOW).await;
            (0..KEYS_MAX).for_each(refuse);
        }
        assert!((0..KEYS_MAX).all(|name| breaker.would_reject(&key(name))));
        let FailedKeys { newer, older } = &breaker.state.lock().keys;
        assert!(newer.len() + older.len() <= 2 * KEYS_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn long_retry_hint_during_an_outage_is_followed_by_one_probe() {
        let (breaker, after) = (tripped_breaker().await, OUTAGE_EXPIRY * 4);
        let error = Error::origin("it restarts").leave_origin_alone(after);
        breaker.record_failure(&key(99), &error, Instant::now(), breaker.response_count());
        advance(after).await;
        assert_eq!((100..200).filter(|name| breaker.admit(&key(*name)).is_ok()).count(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn retry_hint_suspends_loads_for_at_most_a_minute() {
        let breaker = CircuitBreaker::new(1);
        let fail = |after| {
            let error = Error::origin("it restarts").leave_origin_alone(Duration::from_secs(after));
            breaker.record_failure(&key(1), &error, Instant::now(), breaker.response_count());
        };
        for (after, cooldown) in [(20, 20), (3_600, 60)] {
            fail(after);
            fail(1);
            breaker.record_success(&key(3));
            let error = breaker.admit(&key(2)).unwrap_err();
            assert!(error.reason() == Some("it restarts") && error.is_origin(), "{error}");
            assert_eq!(error.retry_after(), Some(Duration::from_secs(cooldown)), "a success does not end the cooldown");
            advance(Duration::from_secs(cooldown) - MS).await;
            assert!(breaker.would_reject(&key(2)));
            assert!(breaker.begin_request().is_err(), "queued loads are rejected too");
            advance(MS).await;
            assert_eq!(breaker.admit(&key(2)).unwrap(), BreakerVerdict::Load);
            assert!(!breaker.would_reject(&key(2)) && breaker.outage_error(&key(2)).is_none());
        }
        let key_error = Error::origin("403").leave_origin_alone(Duration::from_secs(9)).about_one_key();
        breaker.record_failure(&key(1), &key_error, Instant::now(), breaker.response_count());
        assert!(breaker.admit(&key(2)).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn outage_limits_probes_and_ends_on_first_success() {
        let breaker = tripped_breaker().await;
        advance(Duration::from_secs(5)).await;
        let mut probes = 0;
        for _ in 0..10_000 {
            if let Ok(admitted) = breaker.admit(&key(7)) {
                assert_eq!(admitted, BreakerVerdict::Probe);
                fail(&breaker, 7);
                probes += 1;
            }
            advance(MS).await;
        }
        assert!((6..=20).contains(&probes), "{probes} in ten seconds");
        breaker.record_success(&key(7));
        for name in 0..10 {
            assert_eq!(breaker.admit(&key(name)).ok(), Some(BreakerVerdict::Load));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn key_specific_errors_do_not_cause_an_outage() {
        let breaker = CircuitBreaker::new(1);
        for turn in 0..20 {
            for name in 0..PROMPT_FAILURES_MIN {
                let refused = Error::origin("not this one").about_one_key();
                breaker.record_failure(&key(name), &refused, Instant::now(), breaker.response_count());
            }
            assert!(!breaker.has_outage(), "turn {turn}");
            advance(OUTAGE_AFTER).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn success_between_failures_prevents_an_outage() {
        let breaker = CircuitBreaker::new(1);
        for _ in 0..20 {
            (0..PROMPT_FAILURES_MIN).for_each(|name| fail(&breaker, name));
            breaker.record_success(&key(99));
            advance(OUTAGE_AFTER).await;
        }
        assert!(!breaker.has_outage());
    }

    /// After one round of loads has hung until its timeout, later loads should fail fast.
    #[tokio::test(start_paused = true)]
    async fn concurrent_timeouts_start_an_outage() {
        let (breaker, since) = (CircuitBreaker::new(1), Instant::now());
        let response_count = breaker.response_count();
        advance(Duration::from_secs(10)).await;
        for name in 0..OUTAGE_KEYS_MIN {
            breaker.record_failure(&key(name), &Error::timed_out("the origin was asked"), since, response_count);
        }
        assert_eq!(breaker.outage_error(&key(99)).unwrap().kind(), ErrorKind::Origin);
    }

    /// A few broken keys get most of the requests, and healthy keys get very few.
    #[tokio::test(start_paused = true)]
    async fn failing_keys_do_not_block_other_keys() {
        let breaker = tripped_breaker().await;
        assert!(breaker.admit(&key(0)).is_err() && breaker.would_reject(&key(0)));
        assert!(!breaker.would_reject(&key(99)), "checking does not use up a probe");
        assert!((90..100).all(|name| breaker.admit(&key(name)).ok() == Some(BreakerVerdict::Probe)));
        fail(&breaker, 99);
        assert!(breaker.would_reject(&key(98)), "a new key failed too, so all keys back off");
    }

    #[tokio::test(start_paused = true)]
    async fn outage_is_forgotten_after_an_idle_period() {
        let breaker = tripped_breaker().await;
        advance(Duration::from_secs(60)).await;
        assert!((0..100).all(|name| breaker.admit(&key(name)).ok() == Some(BreakerVerdict::Load)));
    }

    #[tokio::test(start_paused = true)]
    async fn failed_batch_counts_as_one_failure() {
        let breaker = CircuitBreaker::new(1);
        let (keys, since): (Vec<Key>, _) = ((0..100).map(key).collect(), Instant::now());
        advance(Duration::from_secs(10)).await;
        let error = Error::timed_out("the origin was asked");
        breaker.record_batch_failure(&keys.iter().collect::<Vec<_>>(), &error, since, breaker.response_count());
        assert!(!breaker.has_outage());
    }

    #[tokio::test(start_paused = true)]
    async fn state_is_cleared_after_a_period_without_failures() {
        let breaker = CircuitBreaker::new(1);
        fail(&breaker, 1);
        advance(KEY_BACKOFF_MAX).await;
        assert!(breaker.admit(&key(2)).is_ok() && breaker.is_healthy.load(Ordering::Relaxed));
        assert!(breaker.state.lock().keys.newer.is_empty());
    }
}
