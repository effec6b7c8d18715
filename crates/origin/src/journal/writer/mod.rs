//! The writer thread, which batches queued operations into one commit (group commit).
//!
//! Operations queue up while the previous commit syncs. A single caller waits only for its own sync. If there are
//! several concurrent callers but the batch is still small, the writer waits up to one commit's duration for more (like
//! PostgreSQL's `commit_delay` and `commit_siblings`). It is a thread because all of its work blocks.
//!
//! # Disk failures
//!
//! *A failed sync* is fatal. The kernel drops the pages it could not write, so the next sync would succeed with data
//! missing ("fsyncgate"; Rebello et al., "Can Applications Recover from fsync Failures?", USENIX ATC 2020). All other
//! failures are fatal too, except for a full disk.
//!
//! *A full disk* fails a write before the sync. redb then rejects all operations, so the writer reopens the database on
//! the same file handle. This is safe because a power failure could have left the file in the same state: a commit
//! writes unreferenced pages first, then the header, whose two halves are checksummed. Synced data is untouched and no
//! sync has failed. After reopening, the last commit number shows whether the commit succeeded anyway. See `full_disk`
//! for how the writer continues.
//!
//! Some network file systems report a full disk only during the sync. That counts as a failed sync.

mod full_disk;

use std::{
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use larder_core::{Clock, Moment, behind::Appended};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{mpsc, oneshot, watch};

use super::{
    JournalError,
    database::{FORMAT_MANY_TAGS, JournalDatabase, is_full},
    index::{IndexDelta, JournalIndex},
    ops::{EncodedRecord, JournalOp, OpOutcome},
    reserve::DiskReserve,
    tables::{ApplyContext, ApplyError, Tables, UncheckedGroups},
};
use crate::storage::StorageFile;

/// The maximum number of operations per commit. Larger batches would add latency without amortizing the sync much
/// further.
const COMMIT_LEN_MAX: usize = 4096;

/// The maximum bytes per commit. redb uses several times this much memory during the commit.
const COMMIT_BYTES_MAX: u64 = 16 << 20;

/// The writer stops waiting for more operations once a batch has this many.
const BATCH_LEN_TARGET: usize = 32;

/// The writer waits for more operations only if a batch has at least this many, which suggests that more are coming.
const COMMIT_SIBLINGS_MIN: usize = 4;

/// The longest wait for more operations, regardless of how slow commits are.
const COMMIT_DELAY_MAX: Duration = Duration::from_millis(2);

/// How many times the writer polls the queue while waiting for more operations.
const COMMIT_DELAY_POLLS: u32 = 8;

/// The latest commit contributes 1/N of the moving average of commit times.
const COMMIT_TIME_SMOOTHING: u32 = 4;

/// A queued operation and the channel for its result.
pub(super) struct QueuedOp {
    pub(super) op: JournalOp,
    /// The size of the operation's records, in bytes.
    pub(super) len: u64,
    /// The journal bytes reserved for the operation.
    pub(super) cost: u64,
    pub(super) done: oneshot::Sender<Result<OpOutcome, JournalError>>,
}

impl QueuedOp {
    const fn adds_records(&self) -> bool {
        self.cost > 0
    }
}

pub(super) enum WriterMessage {
    Job(QueuedOp),
    Close(oneshot::Sender<()>),
}

/// State shared between the writer thread and the journal handles.
pub(super) struct JournalState {
    pub(super) name: Arc<str>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) marks_max: u64,
    pub(super) mark_age_max: Duration,
    /// `None` while reopening and after closing.
    pub(super) database: RwLock<Option<Arc<JournalDatabase>>>,
    pub(super) index: Mutex<JournalIndex>,
    /// The fatal error that stopped all writes, if any.
    pub(super) failure: Mutex<Option<JournalError>>,
    /// Appends are rejected until this time, because the disk was recently full.
    pub(super) full_until: Mutex<Option<Moment>>,
    /// Notifies readers when the database has been reopened.
    pub(super) reopened: watch::Sender<()>,
    pub(super) waiting: AtomicU64,
    pub(super) waiting_bytes: AtomicU64,
    pub(super) commits: AtomicU64,
    pub(super) operations: AtomicU64,
    pub(super) records: AtomicU64,
    pub(super) bytes: AtomicU64,
}

/// The state of the writer thread.
pub(super) struct JournalWriter {
    shared: Arc<JournalState>,
    file: Arc<dyn StorageFile>,
    queue: mpsc::Receiver<WriterMessage>,
    /// The number of the last commit.
    last_commit: u64,
    /// The number of this run's first commit, and the unchecked groups that it stores.
    first_commit: (u64, UncheckedGroups),
    /// When to retry opening the database on a full disk.
    closed_until: Option<Moment>,
    /// An exponential moving average of commit times.
    average_commit_time: Duration,
    /// Whether the disk was too full for the last append, or for writing the commit number to the file header.
    is_disk_full: bool,
    /// Whether the last commit's number was written to the file header.
    is_sealed: bool,
    /// When to try appending again, after an append passed the free-space check but still hit a full disk.
    append_retry_at: Option<Moment>,
    /// Compact the file before an append if the journal holds fewer bytes than this.
    compact_below: u64,
    reserve: DiskReserve,
    /// The size that the reserve file reached the last time it ran low and was refilled. While it still has this size,
    /// another attempt is pointless.
    reserve_len_after_refill: Option<u64>,
    /// When to next check whether the reserve needs refilling.
    next_reserve_check: Moment,
}

/// The operations collected for one commit.
#[derive(Default)]
struct CommitBatch {
    jobs: Vec<QueuedOp>,
    bytes: u64,
    /// A request to close the journal after this commit.
    close: Option<oneshot::Sender<()>>,
}

impl CommitBatch {
    fn add(&mut self, message: WriterMessage) {
        match message {
            WriterMessage::Job(job) => {
                self.bytes += job.len;
                self.jobs.push(job);
            }
            WriterMessage::Close(done) => self.close = Some(done),
        }
    }

    fn is_full(&self) -> bool {
        self.close.is_some() || self.jobs.len() >= COMMIT_LEN_MAX || self.bytes >= COMMIT_BYTES_MAX
    }
}

type OpResults = Vec<Result<OpOutcome, JournalError>>;

/// Why an entire commit failed.
enum CommitError {
    DiskFull,
    Fatal(Arc<str>),
}

impl JournalWriter {
    /// Creates a writer that continues after commit `last_commit`.
    pub(super) fn new(
        shared: Arc<JournalState>,
        file: Arc<dyn StorageFile>,
        queue: mpsc::Receiver<WriterMessage>,
        number: u64,
        unchecked: UncheckedGroups,
    ) -> Self {
        let mut reserve = DiskReserve::new(Arc::clone(&file), Arc::clone(&shared.name));
        reserve.refill();
        let (is_disk_full, next_reserve_check) =
            (reserve.is_low(), shared.clock.now() + full_disk::RESERVE_CHECK_INTERVAL);
        Self {
            shared,
            file,
            queue,
            last_commit: number,
            first_commit: (number + 1, unchecked),
            closed_until: None,
            average_commit_time: Duration::ZERO,
            is_disk_full,
            is_sealed: true,
            append_retry_at: None,
            compact_below: u64::MAX,
            reserve,
            reserve_len_after_refill: None,
            next_reserve_check,
        }
    }

    /// Commits batches until the journal is closed or all handles are dropped.
    pub(super) fn run(mut self) {
        let mut close = None;
        while close.is_none() {
            let Some(first) = self.queue.blocking_recv() else { break };
            let mut batch = CommitBatch::default();
            batch.add(first);
            self.fill_batch(&mut batch);
            let started = self.shared.clock.now();
            self.process_batch(batch.jobs);
            let ended = self.shared.clock.now();
            self.average_commit_time =
                (self.average_commit_time * (COMMIT_TIME_SMOOTHING - 1) + ended.since(started)) / COMMIT_TIME_SMOOTHING;
            self.maintain_reserve(ended);
            close = batch.close;
        }
        self.queue.close();
        while let Ok(message) = self.queue.try_recv() {
            match message {
                WriterMessage::Job(job) => self.fail_jobs(vec![job], &JournalError::Closed),
                WriterMessage::Close(done) => drop(done.send(())),
            }
        }
        // The file closes when its last reference is dropped.
        let database = self.shared.database.write().take();
        drop((database, self.file, self.reserve));
        close.map(|done| done.send(()));
    }

    /// Adds queued operations to the batch. Under concurrent load, waits up to one commit's duration for more.
    #[expect(
        clippy::disallowed_methods,
        reason = "this is a dedicated thread, and sleeping avoids a wakeup per operation"
    )]
    fn fill_batch(&mut self, batch: &mut CommitBatch) {
        self.drain_queue(batch);
        if batch.jobs.len() < COMMIT_SIBLINGS_MIN {
            return;
        }
        let poll_interval = self.average_commit_time.min(COMMIT_DELAY_MAX) / COMMIT_DELAY_POLLS;
        for _ in 0..COMMIT_DELAY_POLLS {
            if batch.jobs.len() >= BATCH_LEN_TARGET || batch.is_full() {
                return;
            }
            thread::sleep(poll_interval);
            self.drain_queue(batch);
        }
    }

    fn drain_queue(&mut self, batch: &mut CommitBatch) {
        while !batch.is_full() {
            let Ok(message) = self.queue.try_recv() else { return };
            batch.add(message);
        }
    }

    fn process_batch(&mut self, jobs: Vec<QueuedOp>) {
        if jobs.is_empty() {
            return;
        }
        let (adds_records, started) = (jobs.iter().any(QueuedOp::adds_records), self.shared.clock.now());
        if self.is_disk_full && !(adds_records && self.can_resume_appends(&jobs)) {
            return self.process_batch_on_full_disk(jobs);
        }
        let ops: Vec<&JournalOp> = jobs.iter().map(|job| &job.op).collect();
        let cost = jobs.iter().map(|job| job.cost).sum();
        match self.commit(&ops, cost, !adds_records) {
            Ok(results) => {
                self.is_disk_full = false;
                if !self.is_sealed {
                    self.mark_disk_full();
                }
                self.acknowledge(jobs, results);
            }
            Err(JournalError::NoRoom { .. }) => {
                if self.is_disk_full {
                    self.back_off_appends(started);
                }
                self.mark_disk_full();
                self.process_batch_on_full_disk(jobs);
            }
            Err(error) => self.fail_jobs(jobs, &error),
        }
    }

    fn disk_full_error(&self) -> JournalError {
        JournalError::NoRoom { file: Arc::clone(&self.shared.name) }
    }

    /// Applies `ops` in one commit and returns a result for each. `cost` is the journal bytes reserved for them. An
    /// `Err` means that the whole commit failed or that its outcome is unknown.
    fn commit(&mut self, ops: &[&JournalOp], cost: u64, may_use_reserve: bool) -> Result<OpResults, JournalError> {
        let failure = self.shared.failure.lock().clone();
        if let Some(failure) = failure {
            return Err(failure);
        }
        let Some(database) = self.database() else { return Err(self.failure_or_disk_full()) };
        let (mut results, mut deltas) = (Vec::with_capacity(ops.len()), Vec::new());
        database.faults().allow_reserve(may_use_reserve);
        let attempt = catch_unwind(AssertUnwindSafe(|| self.try_commit(&database, ops, &mut results, &mut deltas)));
        database.faults().allow_reserve(false);
        match attempt.unwrap_or_else(|_| Err(CommitError::Fatal("redb panicked".into()))) {
            Ok(()) => {
                self.last_commit += 1;
                let sealed = database.seal(self.last_commit);
                self.record_commit(cost, deltas);
                // The commit is durable even if the disk was too full to write its number to the file header. The next
                // commit writes a higher number there, which covers both.
                self.is_sealed = !sealed.as_ref().is_err_and(is_full);
                if let (true, Err(error)) = (self.is_sealed, sealed) {
                    self.fail_permanently(&error.to_string().into());
                }
                Ok(results)
            }
            Err(CommitError::DiskFull) => {
                let before = self.last_commit;
                if self.reopen_after_disk_full(database).is_some()
                    && self.last_commit > before
                    && results.len() == ops.len()
                {
                    // The commit completed and only redb's cleanup failed. Reopening has synced it and rebuilt the
                    // index.
                    self.record_commit(cost, Vec::new());
                    return Ok(results);
                }
                Err(self.failure_or_disk_full())
            }
            Err(CommitError::Fatal(cause)) => Err(self.fail_permanently(&cause)),
        }
    }

    fn failure_or_disk_full(&self) -> JournalError {
        let failure = self.shared.failure.lock().clone();
        failure.unwrap_or_else(|| self.disk_full_error())
    }

    /// Returns the database. If a full disk closed it, reopens it once the backoff has passed.
    fn database(&mut self) -> Option<Arc<JournalDatabase>> {
        let database = self.shared.database.read().clone();
        if database.is_some() {
            return database;
        }
        if self.closed_until.is_some_and(|until| self.shared.clock.now() < until) {
            return None;
        }
        self.reopen()
    }

    /// Runs one redb transaction. An operation that fails individually changes nothing.
    fn try_commit(
        &self,
        database: &JournalDatabase,
        ops: &[&JournalOp],
        results: &mut OpResults,
        deltas: &mut Vec<IndexDelta>,
    ) -> Result<(), CommitError> {
        let shared = &*self.shared;
        let now_ms = shared.clock.wall_ms();
        let mark_age_ms = u64::try_from(shared.mark_age_max.as_millis()).unwrap_or(u64::MAX);
        let horizons = Some(&shared.index.lock().horizons).filter(|horizons| horizons.is_legacy).cloned();
        let mut attempt = || -> Result<(), redb::Error> {
            if ops.iter().any(|op| op.has_many_tags()) {
                database.set_format(FORMAT_MANY_TAGS)?;
            }
            let txn = database.redb().begin_write()?;
            let mut tables = Tables::open(&txn)?;
            tables.begin(self.last_commit + 1, horizons.as_ref())?;
            let (first_commit, unchecked) = &self.first_commit;
            if self.last_commit + 1 == *first_commit {
                tables.save_unchecked_groups(unchecked)?;
            }
            for op in ops {
                let mut context = ApplyContext {
                    file: &shared.name,
                    now_ms,
                    mark_cutoff_ms: now_ms.saturating_sub(mark_age_ms),
                    marks_max: shared.marks_max,
                    deltas,
                };
                match tables.apply(op, &mut context) {
                    Ok(receipt) => results.push(Ok(receipt)),
                    Err(ApplyError::Operation(error)) => results.push(Err(error)),
                    Err(ApplyError::Commit(error)) => return Err(error),
                }
            }
            drop(tables);
            Ok(txn.commit()?)
        };
        let done = attempt();
        match (done, database.faults().fatal_error()) {
            (Ok(()), None) => Ok(()),
            (_, Some(cause)) => Err(CommitError::Fatal(cause)),
            (Err(_), None) if database.faults().is_disk_full() => Err(CommitError::DiskFull),
            (Err(error), None) => Err(CommitError::Fatal(error.to_string().into())),
        }
    }

    /// Stops all further writes. Returns the error for the callers in the current commit.
    fn fail_permanently(&self, cause: &Arc<str>) -> JournalError {
        let file = Arc::clone(&self.shared.name);
        let failed = JournalError::Failed { file: Arc::clone(&file), cause: Arc::clone(cause) };
        tracing::error!(error = %failed, "the journal failed");
        *self.shared.failure.lock() = Some(failed);
        if let Some(database) = &*self.shared.database.read() {
            database.faults().block_writes(cause);
        }
        JournalError::Unknown { file, cause: Arc::clone(cause) }
    }

    /// Updates the index and statistics after a commit, and releases its reserved bytes.
    fn record_commit(&self, cost: u64, deltas: Vec<IndexDelta>) {
        let shared = &*self.shared;
        let mut index = shared.index.lock();
        for delta in deltas {
            if let IndexDelta::Added { cost, .. } = delta {
                shared.records.fetch_add(1, Relaxed);
                shared.bytes.fetch_add(cost, Relaxed);
            }
            index.apply(delta);
        }
        index.horizons.is_legacy = false;
        index.reserved = index.reserved.saturating_sub(cost);
        drop(index);
        shared.commits.fetch_add(1, Relaxed);
    }

    fn acknowledge(&self, jobs: Vec<QueuedOp>, results: OpResults) {
        self.shared.operations.fetch_add(jobs.len() as u64, Relaxed);
        for (job, result) in jobs.into_iter().zip(results) {
            if let (JournalOp::Append(records, _), Ok(receipt)) = (&job.op, &result) {
                log_dead_letters(records, &receipt.appended);
            }
            self.finish(job, result);
        }
    }

    /// Fails `jobs` with `error` and releases their reserved bytes.
    fn fail_jobs(&self, jobs: Vec<QueuedOp>, error: &JournalError) {
        let reserved = jobs.iter().map(|job| job.cost).sum();
        let mut index = self.shared.index.lock();
        index.reserved = index.reserved.saturating_sub(reserved);
        drop(index);
        for job in jobs {
            self.finish(job, Err(error.clone()));
        }
    }

    fn finish(&self, job: QueuedOp, result: Result<OpOutcome, JournalError>) {
        self.shared.waiting.fetch_sub(1, Relaxed);
        self.shared.waiting_bytes.fetch_sub(job.len, Relaxed);
        // The caller may have been cancelled.
        let _ = job.done.send(result);
    }
}

/// Logs how many records of each group became dead letters on arrival.
fn log_dead_letters(records: &[EncodedRecord], appended: &[Appended]) {
    let mut dead_letters: BTreeMap<&str, usize> = BTreeMap::new();
    for (record, _) in records.iter().zip(appended).filter(|(_, outcome)| **outcome == Appended::Buried) {
        *dead_letters.entry(&record.id.place.group).or_default() += 1;
    }
    for (group, count) in dead_letters {
        tracing::warn!(group, count, "late writes became dead letters because they may already have been flushed");
    }
}
