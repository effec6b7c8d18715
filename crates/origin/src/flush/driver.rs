//! Drives a [`Flusher`]: sends its batches to the origin and persists the results in the ledger.

use std::{
    any::Any,
    panic::AssertUnwindSafe,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use larder_core::{Change, Error, Key, LogLimit, Store, Update, UpdateError, Version, placement::SlotSet};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore, watch},
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};

use super::{
    Settled, Settlement,
    outage::Outage,
    state::{Batch, Flusher, Outcome, RETRY_MAX, RETRY_MIN, batch_window},
};
use crate::journal::{Journal, JournalError, Mark, Record, RecordId, RecordKey};

/// The maximum number of batches in flight, regardless of the origin's limit. Batches that are only waiting for their
/// results to be persisted do not count.
pub const BATCHES_UNDER_WAY_MAX: usize = 256;

/// The minimum wait before persisting results, so that batches that finish together share a commit.
const PERSIST_RESULTS_DELAY_MIN: Duration = Duration::from_millis(5);

/// Results are persisted as soon as this many are waiting. Larger commits are barely cheaper per result and would fall
/// behind the origin.
const PERSIST_RESULTS_THRESHOLD: usize = 2_000;

/// How long a [premature](UpdateError::premature) write is retried. The rows that it needs may wait for their own
/// `write_delay`, a migration and several backoffs.
const PREMATURE_TIME_MAX: Duration = Duration::from_secs(300);

/// Supplies the records to flush and persists the results.
///
/// [`Journal`] implements it for a single disk. A replicated ledger wraps a journal.
pub trait Ledger: Send + Sync + 'static {
    /// Returns the records with these IDs, in the same order, with `None` for any that no longer exist.
    fn records(&self, ids: Vec<RecordId>) -> BoxFuture<'_, Result<Vec<Option<Record>>, Error>>;

    /// Persists flush results for a group. A key's next flush waits for this call, which is retried on failure.
    fn settle(&self, group: Arc<str>, settlements: Vec<Settlement>) -> BoxFuture<'_, Result<(), Error>>;

    /// Returns the key's newest version before `id`, which is flushed instead when record `id` was discarded. Must not
    /// block. The default suits ledgers that never discard an unflushed record.
    fn older_version(&self, _id: &RecordId) -> Option<Version> {
        None
    }
}

impl Ledger for Journal {
    fn older_version(&self, id: &RecordId) -> Option<Version> {
        self.version_before(id)
    }

    fn records(&self, ids: Vec<RecordId>) -> BoxFuture<'_, Result<Vec<Option<Record>>, Error>> {
        Box::pin(async move { Ok(self.records_of(ids).await?) })
    }

    fn settle(&self, group: Arc<str>, settlements: Vec<Settlement>) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(
            async move {
                let (mut marks, mut dead_letters) = (Vec::new(), Vec::new());
                for Settlement { key, version, how } in settlements {
                    let location = RecordKey::new(Arc::clone(&group), key);
                    match how {
                        Settled::Flushed | Settled::Conflict => marks.push(Mark::new(location, version)),
                        Settled::Refused(reason) => dead_letters.push((location.at(version), reason)),
                    }
                }
                let marked = async { if marks.is_empty() { Ok(0) } else { Journal::settle(self, marks).await } };
                let dead_lettered =
                    async { if dead_letters.is_empty() { Ok(Vec::new()) } else { self.bury(dead_letters).await } };
                // Run both concurrently so that they can share a commit. Both are idempotent.
                let (marked, dead_lettered) = tokio::join!(marked, dead_lettered);
                marked?;
                dead_lettered?;
                Ok::<(), JournalError>(())
            }
            .map(|done| done.map_err(Error::from)),
        )
    }
}

/// Limits concurrent requests to the origin. Flushes share the limit with loads.
pub trait FlushLimit: Send + Sync + 'static {
    /// Waits for a permit, which is released when the returned value is dropped.
    fn turn(&self) -> BoxFuture<'_, Box<dyn Any + Send>>;
}

/// Allows one request per semaphore permit.
impl FlushLimit for Arc<Semaphore> {
    fn turn(&self) -> BoxFuture<'_, Box<dyn Any + Send>> {
        // A closed semaphore imposes no limit.
        Box::pin(async move { Box::new(Arc::clone(self).acquire_owned().await.ok()) as Box<dyn Any + Send> })
    }
}

/// Configuration for a group's flusher.
#[derive(Clone, Copy, Debug)]
pub struct FlushConfig {
    /// How long writes to a key are coalesced before they are flushed.
    pub write_delay: Duration,
    /// The timeout for writing one batch to the origin.
    pub timeout: Duration,
    /// Seeds the retry jitter.
    pub seed: u64,
}

/// Cumulative counters of a group's flusher.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct FlushStats {
    /// Requests to the origin.
    pub batches: u64,
    /// Writes that the origin accepted.
    pub flushed: u64,
    /// Writes skipped because the origin had a newer version.
    pub conflicts: u64,
    /// Writes that the origin rejected permanently.
    pub refused: u64,
    /// Write attempts that failed and will be retried.
    pub failed: u64,
}

/// Flushes one group's records to its origin. Clones share the same state.
///
/// Report new records with [`recorded`](Self::recorded), and spawn [`run`](Self::run) to flush them.
///
/// # Examples
///
/// ```
/// use std::{sync::Arc, time::Duration};
///
/// use futures_util::future::BoxFuture;
/// use larder_core::{Change, Key, Store, Update, UpdateError, Version, testing::clock::TokioClock,
/// version::HybridTime}; use larder_origin::{
///     flush::{Flush, FlushConfig},
///     journal::{Journal, JournalConfig, Record, RecordKey},
///     storage::DiskStorage,
/// };
/// use tokio::{sync::Semaphore, time::Instant};
///
/// /// Accepts every write.
/// struct Open;
///
/// impl Store for Open {
///     fn update(&self, _: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
///         Box::pin(async { Ok(()) })
///     }
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let folder = tempfile::tempdir()?;
/// let storage = DiskStorage::new(folder.path().join("journal.larder"));
/// let journal = Journal::open(storage, JournalConfig::default(), TokioClock::new()).await?;
/// let config = FlushConfig { write_delay: Duration::from_secs(1), timeout: Duration::from_secs(10), seed: 7 };
/// let limit = Arc::new(Semaphore::new(64));
/// let flush = Flush::new("users", config, Arc::new(Open), Arc::new(journal.clone()), Arc::new(limit));
/// let running = tokio::spawn(flush.clone().run(std::future::pending()));
///
/// let id = RecordKey::new("users", Key::new("42")?).at(Version::new(HybridTime::from_bits(1), 1));
/// journal.append(Record::new(id.clone(), Change::Delete)).await?;
/// flush.recorded(&id);
/// let left = flush.drain(Instant::now() + Duration::from_secs(10)).await;
/// assert_eq!((left, flush.stats().flushed), (0, 1));
/// # running.abort();
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Flush(Arc<FlushDriver>);

struct FlushDriver {
    group: Arc<str>,
    timeout: Duration,
    /// How long to wait for other in-flight batches before persisting results. A commit of thousands costs half as much
    /// per result as a commit of hundreds.
    settle_delay: Duration,
    scheduler: Mutex<Flusher>,
    rng: Mutex<fastrand::Rng>,
    /// Wakes the run loop when the next due time may have changed.
    wakeup: Notify,
    /// Counts completed batches, so that callers can wait for progress.
    completions: watch::Sender<u64>,
    store: Arc<dyn Store>,
    ledger: Arc<dyn Ledger>,
    limit: Arc<dyn FlushLimit>,
    /// The number of batches waiting for the origin's response.
    in_flight: watch::Sender<usize>,
    /// Results that are not persisted yet. The task that holds `settling` persists all of them.
    to_settle: Mutex<Vec<Settlement>>,
    settling: tokio::sync::Mutex<()>,
    counters: FlushCounters,
    outage: Mutex<Outage>,
    log_limit: LogLimit,
}

#[derive(Default)]
struct FlushCounters {
    batches: AtomicU64,
    flushed: AtomicU64,
    conflicts: AtomicU64,
    refused: AtomicU64,
    failed: AtomicU64,
}

impl Flush {
    /// Creates a flusher that writes `group`'s records from `ledger` to `store`.
    pub fn new(
        group: impl Into<Arc<str>>,
        config: FlushConfig,
        store: Arc<dyn Store>,
        ledger: Arc<dyn Ledger>,
        limit: Arc<dyn FlushLimit>,
    ) -> Self {
        let FlushConfig { write_delay, timeout, seed } = config;
        Self(Arc::new(FlushDriver {
            group: group.into(),
            timeout,
            settle_delay: batch_window(write_delay),
            scheduler: Mutex::new(Flusher::new(write_delay, store.update_batch_len_max(), seed)),
            rng: Mutex::new(fastrand::Rng::with_seed(seed ^ 1)),
            wakeup: Notify::new(),
            completions: watch::Sender::new(0),
            store,
            ledger,
            limit,
            in_flight: watch::Sender::default(),
            outage: Mutex::default(),
            log_limit: LogLimit::default(),
            to_settle: Mutex::default(),
            settling: tokio::sync::Mutex::default(),
            counters: FlushCounters::default(),
        }))
    }

    /// Schedules a record in the ledger for flushing. It may be new, recovered, or taken over from another node.
    pub fn recorded(&self, id: &RecordId) {
        let mut scheduler = self.0.scheduler.lock();
        scheduler.recorded(Instant::now(), &id.place.key, id.place.slot, id.version);
        drop(scheduler);
        self.0.wakeup.notify_one();
    }

    /// Stops flushing slots that have moved to another node. Waits for their in-flight flushes, but not past `until`.
    pub async fn release(&self, slots: &SlotSet, until: Instant) {
        let mut completions = self.0.completions.subscribe();
        self.0.scheduler.lock().release(|slot| slots.contains(slot));
        let is_idle = |_: &u64| self.0.scheduler.lock().under_way(|slot| slots.contains(slot)) == 0;
        // The only possible error is the timeout, because `self` owns the sender.
        let _ = timeout_at(until, completions.wait_for(is_idle)).await;
    }

    /// Flushes all keys without the write delay, and starts no flush after `until`. Waits for completion or that
    /// deadline, then returns the number of keys still pending.
    pub async fn drain(&self, until: Instant) -> usize {
        self.0.scheduler.lock().drain(Instant::now(), until);
        self.wait_until_empty(until).await
    }

    /// Flushes all keys without the write delay, even if an earlier `drain` has timed out and stopped flushing. Waits
    /// for completion or `until`, then restores the delay. Returns the number of keys still pending.
    pub async fn flush_all(&self, until: Instant) -> usize {
        let _guard = NoDelayGuard::new(&self.0.scheduler);
        self.wait_until_empty(until).await
    }

    async fn wait_until_empty(&self, until: Instant) -> usize {
        let mut completions = self.0.completions.subscribe();
        self.0.outage.lock().suspend();
        self.0.wakeup.notify_one();
        let _ = timeout_at(until, completions.wait_for(|_| self.0.scheduler.lock().is_empty())).await;
        self.pending()
    }

    /// Returns the number of keys with unflushed writes.
    #[must_use]
    pub fn pending(&self) -> usize {
        self.0.scheduler.lock().len()
    }

    /// Returns a snapshot of the flusher's counters.
    #[must_use]
    pub fn stats(&self) -> FlushStats {
        let FlushCounters { batches, flushed, conflicts, refused, failed } = &self.0.counters;
        FlushStats {
            batches: batches.load(Relaxed),
            flushed: flushed.load(Relaxed),
            conflicts: conflicts.load(Relaxed),
            refused: refused.load(Relaxed),
            failed: failed.load(Relaxed),
        }
    }

    /// Flushes until `stop` completes, then waits for in-flight batches, which are bounded by the origin timeout.
    /// Pending records remain in the ledger.
    pub async fn run(self, stop: impl Future<Output = ()>) {
        let mut stop = std::pin::pin!(stop);
        let stopping = watch::Sender::new(false);
        let mut tasks = JoinSet::new();
        // Keep the permit future across iterations, so that it does not lose its position in the queue.
        let mut origin_permit = None;
        let mut in_flight = self.0.in_flight.subscribe();
        loop {
            let due = self.0.scheduler.lock().wake_at();
            let due = due.map(|due| self.0.outage.lock().start_of(due));
            let under_way = *in_flight.borrow_and_update();
            let has_room = under_way < self.0.outage.lock().batches_max();
            let is_due = due.is_some_and(|due| due <= Instant::now()) && has_room;
            if is_due {
                origin_permit.get_or_insert_with(|| self.0.limit.turn());
            }
            tokio::select! {
                biased;
                () = &mut stop => break,
                Some(_) = tasks.join_next() => {}
                // Build the batch only once the permit is granted, so it includes keys that became due while waiting.
                permit = wait_for_permit(&mut origin_permit) => {
                    origin_permit = None;
                    if let Some(batch) = self.0.next_batch() {
                        let inner = Arc::clone(&self.0);
                        inner.in_flight.send_modify(|count| *count += 1);
                        tasks.spawn(inner.flush(batch, permit, stopping.subscribe()));
                    }
                }
                () = self.0.wakeup.notified() => {}
                () = sleep_until_due(due), if !is_due && has_room => {}
                _ = in_flight.changed(), if !has_room => {}
            }
        }
        // Leave the permit queue, so that other waiters are not blocked during shutdown.
        drop(origin_permit);
        stopping.send_replace(true);
        while tasks.join_next().await.is_some() {}
    }
}

/// Suspends the write delay until dropped, so the delay is restored even if the caller is cancelled.
struct NoDelayGuard<'flush>(&'flush Mutex<Flusher>);

impl<'flush> NoDelayGuard<'flush> {
    fn new(scheduler: &'flush Mutex<Flusher>) -> Self {
        scheduler.lock().suspend_delay(Instant::now());
        Self(scheduler)
    }
}

impl Drop for NoDelayGuard<'_> {
    fn drop(&mut self) {
        self.0.lock().resume_delay();
    }
}

async fn wait_for_permit<T>(origin_permit: &mut Option<BoxFuture<'_, T>>) -> T {
    match origin_permit {
        Some(origin_permit) => origin_permit.await,
        None => std::future::pending().await,
    }
}

async fn sleep_until_due(until: Option<Instant>) {
    match until {
        Some(until) => sleep_until(until).await,
        None => std::future::pending().await,
    }
}

impl FlushDriver {
    /// Returns the batch to send with a permit. An outage may have begun during the wait for it.
    fn next_batch(&self) -> Option<Batch> {
        let (now, under_way) = (Instant::now(), *self.in_flight.borrow());
        let outage = self.outage.lock();
        if under_way >= outage.batches_max() || outage.start_of(now) > now {
            return None;
        }
        let mut scheduler = self.scheduler.lock();
        if outage.wants_least_tried_write() {
            scheduler.promote_least_tried(now);
        }
        scheduler.take(now)
    }

    /// Sends one batch to the origin and persists the results.
    async fn flush(self: Arc<Self>, batch: Batch, origin_permit: Box<dyn Any + Send>, stopping: watch::Receiver<bool>) {
        let outcomes = self.send_batch(&batch.items).await;
        drop(origin_permit);
        self.count_outcomes(&batch.items, &outcomes);
        let settlements = self.apply_outcomes(&batch, outcomes);
        let has_settlements = !settlements.is_empty();
        self.to_settle.lock().extend(settlements);
        // Decrement only after adding the settlements, because this wakes the task that persists them.
        self.in_flight.send_modify(|count| *count -= 1);
        if has_settlements {
            self.persist_pending_results(stopping).await;
        }
        self.completions.send_modify(|completions| *completions += 1);
        self.wakeup.notify_one();
    }

    /// Passes the outcomes to the scheduler. A record may be gone because its write was never acknowledged and was
    /// discarded. The key's previous write still has to reach the origin, so it is scheduled instead.
    fn apply_outcomes(&self, batch: &Batch, outcomes: Vec<Outcome>) -> Vec<Settlement> {
        let (mut scheduler, now) = (self.scheduler.lock(), Instant::now());
        for ((key, version), _) in batch.items.iter().zip(&outcomes).filter(|(_, outcome)| **outcome == Outcome::Gone) {
            let id = RecordKey::new(Arc::clone(&self.group), key.clone()).at(*version);
            if let Some(older) = self.ledger.older_version(&id) {
                scheduler.fall_back_to_version(now, key, older);
            }
        }
        scheduler.answered(now, batch.id, outcomes)
    }

    /// Reads the records from the ledger and writes them to the origin. Returns one outcome per item.
    async fn send_batch(&self, items: &[(Key, Version)]) -> Vec<Outcome> {
        let id = |(key, version): &(Key, Version)| RecordKey::new(Arc::clone(&self.group), key.clone()).at(*version);
        // The read counts too, because a slot's next owner waits only this long for the flush (C2).
        let deadline = Instant::now() + self.timeout;
        let records = match self.ledger.records(items.iter().map(id).collect()).await {
            // Unlike an unreached batch, this one is split, in case its size made the read slow.
            Ok(_) if Instant::now() >= deadline => return vec![Outcome::Unknown; items.len()],
            Ok(records) => records,
            Err(error) => {
                tracing::error!(group = %self.group, %error, "can't read the records to flush");
                return vec![Outcome::Unknown; items.len()];
            }
        };
        let exists: Vec<bool> = records.iter().map(Option::is_some).collect();
        let updates: Vec<Update> = records.into_iter().flatten().map(|record| to_update(record, deadline)).collect();
        let is_empty = updates.is_empty();
        let results = self.update(updates, deadline).await;
        if !is_empty {
            self.record_origin_state(&results);
        }
        let mut results = results.into_iter();
        let outcome = |(exists, item): (bool, _)| {
            if exists {
                self.to_outcome(item, results.next().unwrap_or_else(|| Err(UpdateError::unknown("no response"))))
            } else {
                Outcome::Gone
            }
        };
        exists.into_iter().zip(items).map(outcome).collect()
    }

    fn to_outcome(&self, (key, version): &(Key, Version), result: Result<(), UpdateError>) -> Outcome {
        let Err(error) = result else { return Outcome::Flushed };
        if !error.is_premature() {
            self.scheduler.lock().restart_premature(key);
        }
        let has_time = || self.scheduler.lock().premature_for(Instant::now(), key, *version) < PREMATURE_TIME_MAX;
        if matches!(error, UpdateError::Refused(_))
            && let Some(skipped) = self.log_limit.admit(format!("{error:#}"))
        {
            let (group, reason, may_pass) = (&self.group, error.reason(), error.is_premature());
            tracing::warn!(%group, error = %format_args!("{error:#}"), reason, may_pass, skipped, "the origin refused a flush");
        }
        match &error {
            UpdateError::Conflict => Outcome::Conflict,
            UpdateError::Refused(_) if error.is_premature() && has_time() => Outcome::Unreached,
            UpdateError::Refused(_) => Outcome::Refused(format!("{error:#}").into()),
            UpdateError::Unreached(_) => Outcome::Unreached,
            UpdateError::Unknown(_) => Outcome::Unknown,
        }
    }

    async fn update(&self, mut updates: Vec<Update>, deadline: Instant) -> Vec<Result<(), UpdateError>> {
        let request = async {
            match updates.len() {
                0 => Vec::new(),
                1 => match updates.pop() {
                    Some(update) => vec![self.store.update(update).await],
                    None => Vec::new(),
                },
                _ => self.store.update_many(updates).await,
            }
        };
        self.counters.batches.fetch_add(1, Relaxed);
        // After a panic or a timeout, the outcome of every write in the batch is unknown.
        match timeout_at(deadline, AssertUnwindSafe(request).catch_unwind()).await {
            Ok(Ok(results)) => results,
            Ok(Err(_)) | Err(_) => Vec::new(),
        }
    }

    /// Notes when the origin starts to fail whole batches, and when it answers again. No results mean no response.
    fn record_origin_state(&self, results: &[Result<(), UpdateError>]) {
        let is_failing =
            results.iter().all(|it| matches!(it, Err(UpdateError::Unreached(_) | UpdateError::Unknown(_))));
        let was_failing = self.outage.lock().record(Instant::now(), is_failing);
        match (was_failing, is_failing) {
            (false, true) => {
                let error = results.iter().find_map(|result| result.as_ref().err());
                let reason = error.and_then(UpdateError::reason);
                let error = error.map_or_else(|| "no response".to_owned(), |error| format!("{error:#}"));
                tracing::warn!(group = %self.group, %error, reason, "can't flush to the origin: writes stay in the journal and are retried");
            }
            (true, false) => tracing::info!(group = %self.group, "flushes reach the origin again"),
            _ => {}
        }
    }

    fn count_outcomes(&self, items: &[(Key, Version)], outcomes: &[Outcome]) {
        let FlushCounters { flushed, conflicts, refused, failed, .. } = &self.counters;
        for ((key, version), outcome) in items.iter().zip(outcomes) {
            match outcome {
                Outcome::Flushed => flushed.fetch_add(1, Relaxed),
                Outcome::Conflict => {
                    tracing::info!(group = %self.group, ?key, %version, "the origin has a newer version than a journalled write");
                    conflicts.fetch_add(1, Relaxed)
                }
                // If the origin rejected the whole batch, this write is retried in smaller batches and may yet succeed.
                Outcome::Refused(_) => refused.fetch_add(1, Relaxed),
                Outcome::Unreached | Outcome::Unknown => failed.fetch_add(1, Relaxed),
                Outcome::Gone => continue,
            };
        }
    }

    /// Persists the pending results in one commit, after briefly waiting for other batches to finish.
    async fn persist_pending_results(&self, stopping: watch::Receiver<bool>) {
        let _guard = self.settling.lock().await;
        if self.to_settle.lock().is_empty() {
            return;
        }
        sleep(PERSIST_RESULTS_DELAY_MIN).await;
        let is_enough = |in_flight: &usize| *in_flight == 0 || self.to_settle.lock().len() >= PERSIST_RESULTS_THRESHOLD;
        // Batches that finish after the timeout go into the next commit.
        let _ = timeout(self.settle_delay, self.in_flight.subscribe().wait_for(is_enough)).await;
        let settlements = std::mem::take(&mut *self.to_settle.lock());
        let keys: Vec<Key> = settlements.iter().map(|settlement| settlement.key.clone()).collect();
        if self.settle(settlements, stopping).await {
            self.scheduler.lock().settled(Instant::now(), &keys);
        }
    }

    /// Saves the flush results, retrying with backoff. Returns `false` if the flusher is stopped first.
    async fn settle(&self, settlements: Vec<Settlement>, mut stopping: watch::Receiver<bool>) -> bool {
        for Settlement { key, version, how } in &settlements {
            if let Settled::Refused(reason) = how {
                tracing::warn!(group = %self.group, ?key, %version, %reason, "the origin rejected a write; it is now a dead letter");
            }
        }
        let mut bound = RETRY_MIN;
        loop {
            let Err(error) = self.ledger.settle(Arc::clone(&self.group), settlements.clone()).await else {
                return true;
            };
            tracing::warn!(group = %self.group, %error, "can't persist the flush results, retrying");
            let wait = bound.mul_f64(self.rng.lock().f64());
            bound = (bound * 2).min(RETRY_MAX);
            tokio::select! {
                _ = stopping.wait_for(|stopping| *stopping) => return false,
                () = sleep(wait) => {}
            }
        }
    }
}

fn to_update(record: Record, deadline: Instant) -> Update {
    let Record { id, change, idempotency_key, ttl, .. } = record;
    let change = match change {
        // A ttl of zero only keeps the value out of the cache.
        Change::Put(value) => Change::Put(value.with_expiry(ttl.filter(|ttl| !ttl.is_zero()))),
        Change::Delete => Change::Delete,
    };
    Update { key: id.place.key, change, version: id.version, idempotency_key, deadline }
}
