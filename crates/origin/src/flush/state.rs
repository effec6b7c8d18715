//! [`Flusher`]: which keys are to be flushed next: a state machine without I/O.
//!
//! # A batch that fails as a whole
//!
//! If every change of a batch fails, either the origin is ill or one change makes the whole request fail. To find that one, the
//! batch is taken apart: halves, and halves of those that fail again, each tried by itself, so that it is found after as many more requests
//! as there are halvings, and delays the others no longer than these take. An origin that is down would be asked twice as often by
//! that, so that *while nothing succeeds* only one batch is taken apart at a time and all the others wait and come back whole.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use larder_core::{
    Key, Version,
    behind::{Settled, Settlement},
    placement::Slot,
};
use tokio::time::Instant;

/// The longest that the first retry waits.
pub const RETRY_MIN: Duration = Duration::from_millis(100);

/// The longest that any retry waits: an origin that is back has everything within this time, and one that is down is asked for a
/// key twice in it.
pub const RETRY_MAX: Duration = Duration::from_secs(30);

/// Keys whose time comes within one of so many parts of the delay go at its end, together: a batch of them costs the origin, and the
/// disks that take down what became of it, as little as one alone.
const WINDOWS_PER_DELAY: u32 = 8;

/// The longest such part: what is gathered for an hour need not wait for minutes more.
const BATCH_WINDOW_MAX: Duration = Duration::from_millis(100);

/// How long things wait for others that might go together with them, of keys that are gathered for `write_delay`.
pub(super) fn batch_window(write_delay: Duration) -> Duration {
    (write_delay / WINDOWS_PER_DELAY).min(BATCH_WINDOW_MAX)
}

/// What the origin said to one change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// It is made.
    Flushed,
    /// The origin has something newer.
    Conflict,
    /// It will never be made, for this reason.
    Refused(Arc<str>),
    /// It is not made, and may be later.
    Unreached,
    /// Nobody knows.
    Unknown,
    /// It was not asked for: the journal has no such record any more.
    Gone,
}

/// Changes to be flushed together.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Batch {
    /// Its number.
    pub id: u64,
    /// Each key once, and the version to flush.
    pub items: Vec<(Key, Version)>,
}

/// The pending changes of a group.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use larder_core::{Key, Version, placement::Slot, version::Reading};
/// use larder_origin::flush::{Flusher, Outcome};
/// use tokio::time::Instant;
///
/// let mut flusher = Flusher::new(Duration::from_secs(1), 100, 7);
/// let (now, key) = (Instant::now(), Key::new("42")?);
/// let version = |bits| Version::new(Reading::from_bits(bits), 1);
/// flusher.recorded(now, &key, Slot::of("users", b"42"), version(1));
/// flusher.recorded(now, &key, Slot::of("users", b"42"), version(2));
/// assert!(flusher.take(now).is_none(), "changes are gathered");
///
/// let later = flusher.wake_at().unwrap();
/// let batch = flusher.take(later).unwrap();
/// assert_eq!(batch.items, [(key.clone(), version(2))]);
/// let settlements = flusher.answered(later, batch.id, vec![Outcome::Flushed]);
/// assert_eq!(settlements[0].version, version(2));
/// flusher.settled(later, [&key]);
/// assert_eq!(flusher.len(), 0);
/// # Ok::<(), larder_core::Error>(())
/// ```
#[derive(Debug)]
pub struct Flusher {
    write_delay: Duration,
    batch_len_max: usize,
    rng: fastrand::Rng,
    /// When the first change came: the beginning of all parts of the delay.
    epoch: Option<Instant>,
    keys: HashMap<Key, PendingKey>,
    /// Keys that may go with any others, by when they are due.
    queued: BTreeMap<DueTime, Key>,
    /// Keys that go with each other and no others, by when they are due.
    retries: BTreeMap<DueTime, RetryBatch>,
    in_flight: HashMap<u64, InFlightBatch>,
    sequence: u64,
    /// How many batches had any success.
    successes: u64,
    /// The batch that is taken apart while nothing succeeds, and how many parts of it there are.
    bisection: Option<(u64, usize)>,
    /// How many callers wait for everything to be flushed.
    delay_suspensions: usize,
    draining_until: Option<Instant>,
    /// That is over.
    is_drain_expired: bool,
}

/// When something is due; the number keeps those of one moment in order.
type DueTime = (Instant, u64);

/// A key with changes that are not settled.
#[derive(Debug)]
struct PendingKey {
    slot: Slot,
    newest: Version,
    /// When the first change after the one under way came.
    newer_since: Option<Instant>,
    /// Failures in a row.
    attempts: u32,
    /// The count of successes at the first of these.
    successes_at_failure: u64,
    /// Another node is to flush it from now on.
    is_released: bool,
    phase: FlushPhase,
}

#[derive(Debug, PartialEq)]
enum FlushPhase {
    Queued(DueTime),
    InRetryBatch(DueTime),
    Flushing(Version),
    Settling(Version),
}

#[derive(Debug)]
struct RetryBatch {
    keys: Vec<Key>,
    lineage: BatchLineage,
}

/// What the parts of a batch have in common.
#[derive(Clone, Copy, Debug)]
struct BatchLineage {
    /// The number of the batch that they were.
    root_id: u64,
    /// The count of successes when that was taken.
    successes_at_start: u64,
}

#[derive(Debug)]
struct InFlightBatch {
    items: Vec<(Key, Version)>,
    lineage: BatchLineage,
}

impl Flusher {
    /// A flusher that gathers changes for `write_delay`, or an eighth more so that more go together, and puts up to `batch_len_max` keys in a batch; `seed` decides its jitter.
    #[must_use]
    pub fn new(write_delay: Duration, batch_len_max: usize, seed: u64) -> Self {
        Self {
            write_delay,
            batch_len_max: batch_len_max.max(1),
            rng: fastrand::Rng::with_seed(seed),
            epoch: None,
            keys: HashMap::new(),
            queued: BTreeMap::new(),
            retries: BTreeMap::new(),
            in_flight: HashMap::new(),
            sequence: 0,
            successes: 0,
            bisection: None,
            delay_suspensions: 0,
            draining_until: None,
            is_drain_expired: false,
        }
    }

    /// A change is in the journal.
    pub fn recorded(&mut self, now: Instant, key: &Key, slot: Slot, version: Version) {
        if let Some(pending) = self.keys.get_mut(key) {
            pending.is_released = false;
            if version > pending.newest {
                pending.newest = version;
                if matches!(pending.phase, FlushPhase::Flushing(_) | FlushPhase::Settling(_)) {
                    pending.newer_since.get_or_insert(now);
                }
            }
            return;
        }
        let at = self.due_at(now);
        let due_time = self.next_due_time(at);
        self.queued.insert(due_time, key.clone());
        let pending = PendingKey {
            slot,
            newest: version,
            newer_since: None,
            attempts: 0,
            successes_at_failure: 0,
            is_released: false,
            phase: FlushPhase::Queued(due_time),
        };
        self.keys.insert(key.clone(), pending);
    }

    /// The changes to flush now, if any are due.
    pub fn take(&mut self, now: Instant) -> Option<Batch> {
        if self.draining_until.is_some_and(|until| now >= until) {
            self.is_drain_expired = true;
            return None;
        }
        let id = self.next_sequence();
        let is_due = |(at, _): &DueTime| *at <= now;
        loop {
            let part = self.retries.keys().next().copied().filter(is_due);
            let queued = self.queued.keys().next().copied().filter(is_due);
            let (items, lineage) = match (part, queued) {
                (Some(part), queued) if queued.is_none_or(|queued| part < queued) => {
                    let Some(RetryBatch { keys, lineage: retry_lineage }) = self.retries.remove(&part) else {
                        continue;
                    };
                    let items: Vec<_> = keys
                        .into_iter()
                        .filter_map(|key| self.start_flush(key, &FlushPhase::InRetryBatch(part)))
                        .collect();
                    // All its keys were released meanwhile.
                    if items.is_empty() {
                        self.finish_part(retry_lineage);
                        continue;
                    }
                    (items, retry_lineage)
                }
                (_, Some(_)) => {
                    (self.take_queued(now), BatchLineage { root_id: id, successes_at_start: self.successes })
                }
                _ => return None,
            };
            self.in_flight.insert(id, InFlightBatch { items: items.clone(), lineage });
            return Some(Batch { id, items });
        }
    }

    fn take_queued(&mut self, now: Instant) -> Vec<(Key, Version)> {
        let mut items = Vec::new();
        while items.len() < self.batch_len_max
            && let Some(first) = self.queued.first_entry().filter(|first| first.key().0 <= now)
        {
            let (due_time, key) = first.remove_entry();
            items.extend(self.start_flush(key, &FlushPhase::Queued(due_time)));
        }
        items
    }

    /// Begins a key's flush, if it still waits where it was found.
    fn start_flush(&mut self, key: Key, expected_phase: &FlushPhase) -> Option<(Key, Version)> {
        let pending = self.keys.get_mut(&key).filter(|pending| pending.phase == *expected_phase)?;
        pending.phase = FlushPhase::Flushing(pending.newest);
        Some((key, pending.newest))
    }

    /// What became of a batch, each change in its place; one that is missing is [`Outcome::Unknown`]. Gives back what is to be
    /// taken down; [`settled`](Self::settled) wants to know when it is.
    pub fn answered(&mut self, now: Instant, batch: u64, outcomes: Vec<Outcome>) -> Vec<Settlement> {
        let Some(InFlightBatch { items, lineage }) = self.in_flight.remove(&batch) else { return Vec::new() };
        let outcomes = outcomes.into_iter().chain(std::iter::repeat(Outcome::Unknown));
        let results: Vec<((Key, Version), Outcome)> = items.into_iter().zip(outcomes).collect();
        let has_failed = |outcome: &Outcome| !matches!(outcome, Outcome::Flushed | Outcome::Conflict | Outcome::Gone);
        let has_success = results.iter().any(|(_, outcome)| matches!(outcome, Outcome::Flushed | Outcome::Conflict));
        self.successes += u64::from(has_success);
        if results.len() > 1 && results.iter().all(|(_, outcome)| has_failed(outcome)) {
            self.retry_or_bisect(now, results, lineage);
            return Vec::new();
        }
        self.finish_part(lineage);
        let is_alone = results.len() == 1;
        let mut settlements = Vec::new();
        for ((key, version), outcome) in results {
            let how = match outcome {
                Outcome::Flushed => Settled::Flushed,
                Outcome::Conflict => Settled::Conflict,
                Outcome::Refused(reason) => Settled::Refused(reason),
                Outcome::Unreached | Outcome::Unknown => {
                    self.retry_key(now, key, is_alone);
                    continue;
                }
                Outcome::Gone => {
                    self.finish_flush(now, &key);
                    continue;
                }
            };
            if let Some(pending) = self.keys.get_mut(&key) {
                pending.phase = FlushPhase::Settling(version);
            }
            settlements.push(Settlement { key, version, how });
        }
        settlements
    }

    /// The record in flight is about to be answered as [`Outcome::Gone`], and the key has an older record, which is flushed next, unless a
    /// newer one has come.
    pub(super) fn fall_back(&mut self, now: Instant, key: &Key, older: Version) {
        if let Some(pending) = self.keys.get_mut(key).filter(|pending| pending.newer_since.is_none()) {
            (pending.newest, pending.newer_since) = (older, Some(now));
        }
    }

    /// These keys' settlements are taken down: what came meanwhile may follow.
    pub fn settled<'a>(&mut self, now: Instant, keys: impl IntoIterator<Item = &'a Key>) {
        for key in keys {
            if self.keys.get(key).is_some_and(|pending| matches!(pending.phase, FlushPhase::Settling(_))) {
                self.finish_flush(now, key);
            }
        }
    }

    /// A key's flush is over and has nothing more to come.
    fn finish_flush(&mut self, now: Instant, key: &Key) {
        let Some(pending) = self.keys.get(key) else { return };
        let Some(since) = pending.newer_since.filter(|_| !pending.is_released) else {
            self.keys.remove(key);
            return;
        };
        let at = self.due_at(since).max(now);
        let due_time = self.next_due_time(at);
        self.queued.insert(due_time, key.clone());
        if let Some(pending) = self.keys.get_mut(key) {
            pending.newer_since = None;
            pending.attempts = 0;
            pending.phase = FlushPhase::Queued(due_time);
        }
    }

    /// A key failed where others did not, or by itself.
    fn retry_key(&mut self, now: Instant, key: Key, is_alone: bool) {
        let Some(attempts) = self.count_failure(&key) else { return };
        let at = now + self.retry_after(attempts);
        let due_time = self.next_due_time(at);
        let successes = self.successes;
        let Some(pending) = self.keys.get_mut(&key) else { return };
        // The origin takes others, and not this one: others should not have to go with it.
        if is_alone && attempts > 0 && successes > pending.successes_at_failure {
            pending.phase = FlushPhase::InRetryBatch(due_time);
            // Alone it can't be taken apart, so that it is of no family.
            let retry_lineage = BatchLineage { root_id: due_time.1, successes_at_start: successes };
            self.retries.insert(due_time, RetryBatch { keys: vec![key], lineage: retry_lineage });
        } else {
            pending.phase = FlushPhase::Queued(due_time);
            self.queued.insert(due_time, key);
        }
    }

    fn retry_or_bisect(&mut self, now: Instant, results: Vec<((Key, Version), Outcome)>, lineage: BatchLineage) {
        let is_origin_healthy = self.successes > lineage.successes_at_start;
        let is_reached = results.iter().any(|(_, outcome)| *outcome != Outcome::Unreached);
        let keys: Vec<Key> = results.into_iter().map(|((key, _), _)| key).collect();
        let mut attempts = 0;
        let keys: Vec<Key> = keys
            .into_iter()
            .filter(|key| {
                let counted = self.count_failure(key);
                attempts = attempts.max(counted.unwrap_or(0));
                counted.is_some()
            })
            .collect();
        let can_split = is_origin_healthy || self.bisection.is_none_or(|(root_id, _)| root_id == lineage.root_id);
        if !is_reached || !can_split || keys.len() < 2 {
            let at = now + self.retry_after(attempts);
            return self.schedule_retry(at, keys, lineage);
        }
        let at = if is_origin_healthy { now } else { now + self.retry_after(attempts) };
        let (first, second) = keys.split_at(keys.len().div_ceil(2));
        match &mut self.bisection {
            Some((root_id, parts)) if *root_id == lineage.root_id => *parts += 1,
            None if !is_origin_healthy => self.bisection = Some((lineage.root_id, 2)),
            _ => {}
        }
        self.schedule_retry(at, first.to_vec(), lineage);
        self.schedule_retry(at, second.to_vec(), lineage);
    }

    fn schedule_retry(&mut self, at: Instant, keys: Vec<Key>, retry_lineage: BatchLineage) {
        if keys.is_empty() {
            return self.finish_part(retry_lineage);
        }
        let due_time = self.next_due_time(at);
        for key in &keys {
            if let Some(pending) = self.keys.get_mut(key) {
                pending.phase = FlushPhase::InRetryBatch(due_time);
            }
        }
        self.retries.insert(due_time, RetryBatch { keys, lineage: retry_lineage });
    }

    /// A part of a batch does not have to be taken apart any further.
    fn finish_part(&mut self, lineage: BatchLineage) {
        if let Some((root_id, parts)) = &mut self.bisection
            && *root_id == lineage.root_id
        {
            *parts -= 1;
            if *parts == 0 {
                self.bisection = None;
            }
        }
    }

    /// How often the key had failed before, if it is to be tried again.
    fn count_failure(&mut self, key: &Key) -> Option<u32> {
        let pending = self.keys.get_mut(key)?;
        if pending.is_released {
            self.keys.remove(key);
            return None;
        }
        if pending.attempts == 0 {
            pending.successes_at_failure = self.successes;
        }
        // The next try takes the newest.
        pending.newer_since = None;
        pending.attempts += 1;
        Some(pending.attempts - 1)
    }

    /// Full jitter (Brooker, "Exponential Backoff And Jitter", 2015): anything up to a bound that doubles.
    fn retry_after(&mut self, attempts: u32) -> Duration {
        let bound = RETRY_MIN.saturating_mul(1 << attempts.min(16)).min(RETRY_MAX);
        bound.mul_f64(self.rng.f64())
    }

    /// When something becomes due next.
    #[must_use]
    pub fn wake_at(&self) -> Option<Instant> {
        let part = self.retries.keys().next();
        let queued = self.queued.keys().next();
        let (at, _) = part.into_iter().chain(queued).min()?;
        (!self.is_drain_expired).then_some(*at)
    }

    /// Flushes everything without delay from now on, and begins nothing after `until`.
    pub fn drain(&mut self, now: Instant, until: Instant) {
        self.draining_until = Some(until);
        self.make_all_due(now);
    }

    /// Flushes everything without delay from now on until it is [calmed](Self::resume_delay), also after a drain that is over.
    pub fn suspend_delay(&mut self, now: Instant) {
        self.delay_suspensions += 1;
        if self.draining_until.take_if(|until| *until <= now).is_some() {
            self.is_drain_expired = false;
        }
        self.make_all_due(now);
    }

    /// A caller of [`suspend_delay`](Self::suspend_delay) has stopped waiting. When the last one has, the flusher gathers changes again.
    pub fn resume_delay(&mut self) {
        self.delay_suspensions = self.delay_suspensions.saturating_sub(1);
    }

    /// What waits goes on without delay.
    fn make_all_due(&mut self, now: Instant) {
        for (_, key) in std::mem::take(&mut self.queued) {
            let due_time = self.next_due_time(now);
            if let Some(pending) = self.keys.get_mut(&key) {
                pending.phase = FlushPhase::Queued(due_time);
                self.queued.insert(due_time, key);
            }
        }
        for (_, RetryBatch { keys, lineage: retry_lineage }) in std::mem::take(&mut self.retries) {
            let is_waiting = |key: &Key| {
                self.keys.get(key).is_some_and(|pending| matches!(pending.phase, FlushPhase::InRetryBatch(_)))
            };
            let keys = keys.into_iter().filter(is_waiting).collect();
            self.schedule_retry(now, keys, retry_lineage);
        }
    }

    /// Another node is to flush this slot from now on: what waits is forgotten, what is under way goes on to its end and no further.
    /// Gives back how many flushes that are.
    pub fn release(&mut self, slot: Slot) -> usize {
        self.release_all(|other| other == slot)
    }

    /// The same, of all slots that `is_released` says.
    pub fn release_all(&mut self, is_released: impl Fn(Slot) -> bool) -> usize {
        let mut in_flight = 0;
        let queued = &mut self.queued;
        self.keys.retain(|_, pending| {
            if !is_released(pending.slot) {
                return true;
            }
            match pending.phase {
                FlushPhase::Queued(due_time) => {
                    queued.remove(&due_time);
                    false
                }
                FlushPhase::InRetryBatch(_) => false,
                FlushPhase::Flushing(_) | FlushPhase::Settling(_) => {
                    pending.is_released = true;
                    in_flight += 1;
                    true
                }
            }
        });
        in_flight
    }

    /// Flushes of this slot that are not at their end.
    #[must_use]
    pub fn under_way(&self, slot: Slot) -> usize {
        self.under_way_of(|other| other == slot)
    }

    /// The same, of all slots that `is_included` says.
    #[must_use]
    pub fn under_way_of(&self, is_included: impl Fn(Slot) -> bool) -> usize {
        let is_under_way = |phase: &FlushPhase| matches!(phase, FlushPhase::Flushing(_) | FlushPhase::Settling(_));
        self.keys.values().filter(|pending| is_included(pending.slot) && is_under_way(&pending.phase)).count()
    }

    /// Keys that have anything to be flushed.
    #[must_use]
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Whether there is nothing to be flushed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// When a change that came at `successes_at_start` is due.
    fn due_at(&mut self, since: Instant) -> Instant {
        if self.draining_until.is_some() || self.delay_suspensions > 0 {
            return since;
        }
        let epoch = *self.epoch.get_or_insert(since);
        let due = since + self.write_delay;
        let part = batch_window(self.write_delay).as_nanos();
        let remainder = due.saturating_duration_since(epoch).as_nanos().checked_rem(part).unwrap_or_default();
        // Less than a part.
        if remainder == 0 {
            due
        } else {
            due + Duration::from_nanos(u64::try_from(part - remainder).unwrap_or_default())
        }
    }

    fn next_due_time(&mut self, at: Instant) -> DueTime {
        (at, self.next_sequence())
    }

    fn next_sequence(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }
}

#[cfg(test)]
mod tests;
