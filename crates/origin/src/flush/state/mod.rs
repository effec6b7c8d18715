//! Decides which keys to flush next. A state machine without I/O.
//!
//! # Bisecting failed batches
//!
//! If every write in a batch fails, either the origin is down or one bad write is failing the whole request. To find
//! that write, the batch is split in half, and any half that fails is split again. This takes a logarithmic number of
//! extra requests.
//!
//! Splitting would double the requests to an origin that is down. So *while no request succeeds*, only one batch is
//! bisected at a time, and the others are retried whole.

mod probe;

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

/// The upper bound of the first retry delay.
pub const RETRY_MIN: Duration = Duration::from_millis(100);

/// The maximum retry delay. Every key is retried within this time after the origin recovers.
pub const RETRY_MAX: Duration = Duration::from_secs(30);

/// The write delay is divided into this many windows. Keys that become due in one window are flushed together at its
/// end, because a batch costs about as much as a single write.
const WINDOWS_PER_DELAY: u32 = 8;

/// The maximum length of a batching window, so that a long write delay is not extended by minutes.
const BATCH_WINDOW_MAX: Duration = Duration::from_millis(100);

/// Returns how long a due key may wait to be batched with others.
pub(super) fn batch_window(write_delay: Duration) -> Duration {
    (write_delay / WINDOWS_PER_DELAY).min(BATCH_WINDOW_MAX)
}

/// The outcome of flushing one write to the origin.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The origin applied the write.
    Flushed,
    /// The origin already has a newer version.
    Conflict,
    /// The origin rejected the write permanently, for the given reason.
    Refused(Arc<str>),
    /// The write was not applied and can be retried.
    Unreached,
    /// The write may or may not have been applied.
    Unknown,
    /// The write was not sent, because its record is no longer in the journal.
    Gone,
}

/// Writes to flush in one request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Batch {
    /// Identifies the batch when its outcomes are reported.
    pub id: u64,
    /// The keys and versions to flush. Each key appears at most once.
    pub items: Vec<(Key, Version)>,
}

/// Tracks a group's unflushed keys and schedules them into batches.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use larder_core::{Key, Version, placement::Slot, version::HybridTime};
/// use larder_origin::flush::{Flusher, Outcome};
/// use tokio::time::Instant;
///
/// let mut flusher = Flusher::new(Duration::from_secs(1), 100, 7);
/// let (now, key) = (Instant::now(), Key::new("42")?);
/// let version = |bits| Version::new(HybridTime::from_bits(bits), 1);
/// flusher.recorded(now, &key, Slot::of("users", b"42"), version(1));
/// flusher.recorded(now, &key, Slot::of("users", b"42"), version(2));
/// assert!(flusher.take(now).is_none(), "the write delay has not passed");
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
    /// The time of the first write. Batching windows are aligned to it.
    epoch: Option<Instant>,
    keys: HashMap<Key, PendingKey>,
    /// Keys that can be batched with any others, ordered by due time.
    queued: BTreeMap<DueTime, Key>,
    /// Failed batches and their halves, ordered by due time. They are not mixed with other keys.
    retries: BTreeMap<DueTime, RetryBatch>,
    in_flight: HashMap<u64, InFlightBatch>,
    sequence: u64,
    /// The number of batches in which at least one write succeeded.
    successes: u64,
    /// The one failed batch that may be split while no request succeeds: its ID and its number of unfinished parts.
    bisection: Option<(u64, usize)>,
    /// The number of callers that have suspended the write delay.
    delay_suspensions: usize,
    draining_until: Option<Instant>,
    /// Whether the drain deadline has passed.
    is_drain_expired: bool,
}

/// A due time, with a sequence number to break ties.
type DueTime = (Instant, u64);

/// A key with a write that is not flushed yet, or whose flush result is not saved yet.
#[derive(Debug)]
struct PendingKey {
    slot: Slot,
    newest: Version,
    /// When the first write newer than the in-flight one arrived.
    newer_since: Option<Instant>,
    /// The version that the origin has found premature, and since when.
    premature: Option<(Version, Instant)>,
    /// The number of consecutive failures.
    attempts: u32,
    /// The flusher's success count when this key began to fail. Shows whether other keys have succeeded since.
    successes_at_failure: u64,
    /// Whether the key's slot has moved to another node.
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

/// Links the parts of a bisected batch to the original batch.
#[derive(Clone, Copy, Debug)]
struct BatchLineage {
    /// The ID of the original batch.
    root_id: u64,
    /// The flusher's success count when the original batch was created.
    successes_at_start: u64,
}

#[derive(Debug)]
struct InFlightBatch {
    items: Vec<(Key, Version)>,
    lineage: BatchLineage,
}

impl Flusher {
    /// Creates a flusher that coalesces writes for `write_delay`, plus up to an eighth of it to form batches. A batch
    /// holds at most `batch_len_max` keys, and `seed` seeds the retry jitter.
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

    /// Schedules a write that has been appended to the journal.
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
            premature: None,
            attempts: 0,
            successes_at_failure: 0,
            is_released: false,
            phase: FlushPhase::Queued(due_time),
        };
        self.keys.insert(key.clone(), pending);
    }

    /// Returns the next batch that is due, if any, and marks it as in flight.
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
                    // The slots of all these keys moved to other nodes while the batch waited.
                    if items.is_empty() {
                        self.finish_batch_part(retry_lineage);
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

    /// Marks a key as in flight and returns its newest version, if the key is still in the expected phase.
    fn start_flush(&mut self, key: Key, expected_phase: &FlushPhase) -> Option<(Key, Version)> {
        let pending = self.keys.get_mut(&key).filter(|pending| pending.phase == *expected_phase)?;
        pending.phase = FlushPhase::Flushing(pending.newest);
        Some((key, pending.newest))
    }

    /// Records a batch's outcomes, given in item order. Missing outcomes count as [`Outcome::Unknown`].
    ///
    /// Returns the final results, which the caller must save. Call [`settled`](Self::settled) once they are durable.
    pub fn answered(&mut self, now: Instant, batch: u64, outcomes: Vec<Outcome>) -> Vec<Settlement> {
        let Some(InFlightBatch { items, lineage }) = self.in_flight.remove(&batch) else { return Vec::new() };
        let outcomes = outcomes.into_iter().chain(std::iter::repeat(Outcome::Unknown));
        let mut results: Vec<((Key, Version), Outcome)> = items.into_iter().zip(outcomes).collect();
        // These were not sent, so they say nothing about the request.
        for ((key, _), _) in results.extract_if(.., |(_, outcome)| *outcome == Outcome::Gone) {
            self.finish_flush(now, &key);
        }
        let has_success = results.iter().any(|(_, outcome)| matches!(outcome, Outcome::Flushed | Outcome::Conflict));
        self.successes += u64::from(has_success);
        if results.len() > 1 && !has_success {
            self.retry_or_bisect(now, results, lineage);
            return Vec::new();
        }
        self.finish_batch_part(lineage);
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
                Outcome::Gone => continue,
            };
            if let Some(pending) = self.keys.get_mut(&key) {
                pending.phase = FlushPhase::Settling(version);
            }
            settlements.push(Settlement { key, version, how });
        }
        settlements
    }

    /// Notes that the origin finds a write premature, and returns for how long it has.
    pub(super) fn premature_for(&mut self, now: Instant, key: &Key, version: Version) -> Duration {
        let Some(pending) = self.keys.get_mut(key) else { return Duration::ZERO };
        pending.premature.take_if(|(refused, _)| *refused != version);
        now - pending.premature.get_or_insert((version, now)).1
    }

    /// Notes another failure, during which the rows that a write waits for could not arrive either.
    pub(super) fn restart_premature(&mut self, key: &Key) {
        self.keys.entry(key.clone()).and_modify(|pending| pending.premature = None);
    }

    /// Makes `older` the key's next version to flush, unless a newer write has arrived. Call it before reporting the
    /// in-flight record as [`Outcome::Gone`].
    pub(super) fn fall_back_to_version(&mut self, now: Instant, key: &Key, older: Version) {
        if let Some(pending) = self.keys.get_mut(key).filter(|pending| pending.newer_since.is_none()) {
            (pending.newest, pending.newer_since) = (older, Some(now));
        }
    }

    /// Reports that these keys' flush results are on disk, so their newer writes may now be flushed.
    pub fn settled<'a>(&mut self, now: Instant, keys: impl IntoIterator<Item = &'a Key>) {
        for key in keys {
            if self.keys.get(key).is_some_and(|pending| matches!(pending.phase, FlushPhase::Settling(_))) {
                self.finish_flush(now, key);
            }
        }
    }

    /// Completes a key's flush. Requeues the key if a newer write is waiting, and removes it otherwise.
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

    /// Schedules a retry for a key that failed on its own or in a partly successful batch.
    fn retry_key(&mut self, now: Instant, key: Key, is_alone: bool) {
        let Some(attempts) = self.count_failure(&key) else { return };
        let at = now + self.retry_after(attempts);
        let due_time = self.next_due_time(at);
        let successes = self.successes;
        let Some(pending) = self.keys.get_mut(&key) else { return };
        // This key keeps failing while others succeed, so isolate it from them.
        if is_alone && attempts > 0 && successes > pending.successes_at_failure {
            pending.phase = FlushPhase::InRetryBatch(due_time);
            // A single key cannot be bisected, so give it an ID that matches no other batch.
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
        if !is_reached && self.bisection.is_some_and(|(root_id, _)| root_id == lineage.root_id) {
            // This part may never get through, so it must not keep other batches from being split.
            self.finish_batch_part(lineage);
            let at = now + self.retry_after(attempts);
            let root_id = self.next_due_time(at).1;
            return self.schedule_retry(at, keys, BatchLineage { root_id, ..lineage });
        }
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
            return self.finish_batch_part(retry_lineage);
        }
        let due_time = self.next_due_time(at);
        for key in &keys {
            if let Some(pending) = self.keys.get_mut(key) {
                pending.phase = FlushPhase::InRetryBatch(due_time);
            }
        }
        self.retries.insert(due_time, RetryBatch { keys, lineage: retry_lineage });
    }

    /// Counts one part of a split batch as done. After the last part, another failed batch may be split.
    fn finish_batch_part(&mut self, lineage: BatchLineage) {
        if let Some((root_id, parts)) = &mut self.bisection
            && *root_id == lineage.root_id
        {
            *parts -= 1;
            if *parts == 0 {
                self.bisection = None;
            }
        }
    }

    /// Records a failure and returns the number of earlier ones, or `None` if the key should not be retried.
    fn count_failure(&mut self, key: &Key) -> Option<u32> {
        let pending = self.keys.get_mut(key)?;
        if pending.is_released {
            self.keys.remove(key);
            return None;
        }
        if pending.attempts == 0 {
            pending.successes_at_failure = self.successes;
        }
        // The retry sends the newest version, so no follow-up flush is needed.
        pending.newer_since = None;
        pending.attempts += 1;
        Some(pending.attempts - 1)
    }

    /// Returns a random delay up to a bound that doubles with each attempt (full jitter; Brooker, "Exponential Backoff
    /// And Jitter", 2015).
    fn retry_after(&mut self, attempts: u32) -> Duration {
        let bound = RETRY_MIN.saturating_mul(1 << attempts.min(16)).min(RETRY_MAX);
        bound.mul_f64(self.rng.f64())
    }

    /// Returns when the next batch is due, if there is one.
    #[must_use]
    pub fn wake_at(&self) -> Option<Instant> {
        let part = self.retries.keys().next();
        let queued = self.queued.keys().next();
        let (at, _) = part.into_iter().chain(queued).min()?;
        (!self.is_drain_expired).then_some(*at)
    }

    /// Disables the write delay, and starts no flush after `until`. This replaces the deadline of an earlier call.
    pub fn drain(&mut self, now: Instant, until: Instant) {
        self.draining_until = Some(until);
        self.is_drain_expired &= until <= now;
        self.make_all_due(now);
    }

    /// Suspends the write delay until [`Self::resume_delay`] is called. Also resumes flushing after an expired drain.
    pub fn suspend_delay(&mut self, now: Instant) {
        self.delay_suspensions += 1;
        if self.draining_until.take_if(|until| *until <= now).is_some() {
            self.is_drain_expired = false;
        }
        self.make_all_due(now);
    }

    /// Undoes one call to [`Self::suspend_delay`]. The write delay applies again once all calls are undone.
    pub fn resume_delay(&mut self) {
        self.delay_suspensions = self.delay_suspensions.saturating_sub(1);
    }

    /// Makes all queued keys and retries due at `now`.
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

    /// Stops flushing the slots that match the predicate, which have moved to another node. Their queued keys are dropped,
    /// and their in-flight flushes finish without retries. Returns the number still in flight.
    pub fn release(&mut self, is_released: impl Fn(Slot) -> bool) -> usize {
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

    /// Returns the number of keys being flushed or settled in the slots that match the predicate.
    #[must_use]
    pub fn under_way(&self, is_included: impl Fn(Slot) -> bool) -> usize {
        let is_under_way = |phase: &FlushPhase| matches!(phase, FlushPhase::Flushing(_) | FlushPhase::Settling(_));
        self.keys.values().filter(|pending| is_included(pending.slot) && is_under_way(&pending.phase)).count()
    }

    /// Returns the number of keys that still have a write to flush or a flush result to save.
    #[must_use]
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Returns whether every write has been flushed and its result saved.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Returns when a write that arrived at `since` is due, rounded up to the end of a batching window.
    fn due_at(&mut self, since: Instant) -> Instant {
        if self.draining_until.is_some() || self.delay_suspensions > 0 {
            return since;
        }
        let epoch = *self.epoch.get_or_insert(since);
        let due = since + self.write_delay;
        let part = batch_window(self.write_delay).as_nanos();
        let remainder = due.saturating_duration_since(epoch).as_nanos().checked_rem(part).unwrap_or_default();
        // The padding is shorter than one window, so it fits in a `u64`.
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
