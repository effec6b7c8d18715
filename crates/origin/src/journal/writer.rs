//! The writer: one thread that makes one commit of all that waits.
//!
//! While a commit is on its way to the disk the next one's writes gather in the queue. A lone writer waits for its own sync
//! alone. Where several write at the same time, but too few are there to make much of a sync, it is waited for more of them, for as long as commits
//! take and no longer (what PostgreSQL calls `commit_delay` and `commit_siblings`). It is a thread and no task, because all that
//! it does blocks.
//!
//! # When the disk fails
//!
//! *A sync that failed* ends it. The system forgets what it could not write, so that the next sync would succeed over a hole
//! ("fsyncgate"; Rebello and others, "Can Applications Recover from fsync Failures?", USENIX ATC 2020). The same goes for every
//! other failure but one.
//!
//! *A full disk* fails a write before the sync. redb then refuses everything until it is opened anew, so it is, over the same open
//! file. That is safe, as the file is one that a power failure at this point might have left, from which redb recovers: a commit
//! writes pages that nothing refers to yet and then the head, whose two halves are checked. Nothing that was synced before
//! was touched, and no sync has failed, so that nothing was forgotten. After that the number of the last commit tells whether
//! this one is in all the same. If the system runs out of room only while it syncs (some file systems over a network do), that is
//! a failed sync. What is done on a full disk from then on is told in `full`.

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
    database::{JournalDatabase, is_full},
    index::{IndexDelta, JournalIndex},
    ops::{EncodedRecord, JournalOp, OpOutcome},
    reserve::DiskReserve,
    tables::{ApplyContext, ApplyError, Tables},
};
use crate::storage::StorageFile;

/// Operations of one commit: more gain nothing, as the sync is divided by thousands then, and all of them wait for it.
const COMMIT_LEN_MAX: usize = 4096;

/// Bytes of one commit. What redb holds in memory for one is some times as much.
const COMMIT_BYTES_MAX: u64 = 16 << 20;

/// Operations that are enough for a commit. It is waited for more only if there are fewer.
const BATCH_LEN_TARGET: usize = 32;

/// And only if there are as many: others write at the same time, and some of them are on their way.
const COMMIT_SIBLINGS_MIN: usize = 4;

/// The longest that is waited for more, however long commits take.
const COMMIT_DELAY_MAX: Duration = Duration::from_millis(2);

/// How often it is looked meanwhile.
const COMMIT_DELAY_POLLS: u32 = 8;

/// The weight of the last commit in what commits are taken to take.
const COMMIT_TIME_SMOOTHING: u32 = 4;

/// An operation, and who waits for it.
pub(super) struct QueuedOp {
    pub(super) op: JournalOp,
    /// Bytes of the records that it brings.
    pub(super) len: u64,
    /// What it may add to the journal.
    pub(super) cost: u64,
    pub(super) done: oneshot::Sender<Result<OpOutcome, JournalError>>,
}

impl QueuedOp {
    /// Whether it adds records.
    const fn adds_records(&self) -> bool {
        self.cost > 0
    }
}

pub(super) enum WriterMessage {
    Job(QueuedOp),
    Close(oneshot::Sender<()>),
}

/// What the writer shares with those who ask.
pub(super) struct JournalState {
    pub(super) name: Arc<str>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) marks_max: u64,
    pub(super) mark_age_max: Duration,
    /// None while it is opened anew, and after the end.
    pub(super) database: RwLock<Option<Arc<JournalDatabase>>>,
    pub(super) index: Mutex<JournalIndex>,
    /// Why nothing is written any more.
    pub(super) failure: Mutex<Option<JournalError>>,
    /// The disk was full a little ago: what needs room is not tried.
    pub(super) full_until: Mutex<Option<Moment>>,
    /// The database is there again.
    pub(super) reopened: watch::Sender<()>,
    pub(super) waiting: AtomicU64,
    pub(super) waiting_bytes: AtomicU64,
    pub(super) commits: AtomicU64,
    pub(super) operations: AtomicU64,
    pub(super) records: AtomicU64,
    pub(super) bytes: AtomicU64,
}

/// The writer's thread.
pub(super) struct JournalWriter {
    shared: Arc<JournalState>,
    file: Arc<dyn StorageFile>,
    queue: mpsc::Receiver<WriterMessage>,
    /// The last commit.
    last_commit: u64,
    /// On a full disk: when to open the file again.
    closed_until: Option<Moment>,
    /// How long commits take, the last ones more than those before.
    average_commit_time: Duration,
    /// There was no room for the last record that was to be added, or for the last seal.
    is_disk_full: bool,
    /// The last commit has its seal.
    is_sealed: bool,
    /// When a record may be tried again, after one that seemed to have room on a full disk and had none.
    append_retry_at: Option<Moment>,
    /// The file is compacted before a record is added when fewer bytes are in the journal.
    compact_below: u64,
    reserve: DiskReserve,
    /// How long the reserve was when it was last refilled because it was low. There is nothing to gain before more of it is used.
    reserve_len_after_refill: Option<u64>,
    /// When it is next seen to whether the reserve lacks anything.
    next_reserve_check: Moment,
}

/// What goes into one commit.
#[derive(Default)]
struct CommitBatch {
    jobs: Vec<QueuedOp>,
    bytes: u64,
    /// Who wants the journal closed after it.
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

/// How a commit failed as a whole.
enum CommitError {
    DiskFull,
    Fatal(Arc<str>),
}

impl JournalWriter {
    /// `last_commit` is that of the last commit.
    pub(super) fn new(
        shared: Arc<JournalState>,
        file: Arc<dyn StorageFile>,
        queue: mpsc::Receiver<WriterMessage>,
        number: u64,
    ) -> Self {
        let mut reserve = DiskReserve::new(Arc::clone(&file), Arc::clone(&shared.name));
        reserve.refill();
        let (is_full, reserve_due) = (reserve.is_low(), shared.clock.now() + full_disk::RESERVE_CHECK_INTERVAL);
        Self {
            shared,
            file,
            queue,
            last_commit: number,
            closed_until: None,
            average_commit_time: Duration::ZERO,
            is_disk_full: is_full,
            is_sealed: true,
            append_retry_at: None,
            compact_below: u64::MAX,
            reserve,
            reserve_len_after_refill: None,
            next_reserve_check: reserve_due,
        }
    }

    /// Works until everybody who could ask is gone, or says so.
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
        // The last one to hold it closes the file.
        drop(self.shared.database.write().take());
        drop((self.file, self.reserve));
        close.map(|done| done.send(()));
    }

    /// Adds what waits, and what comes within the time of a commit if that is worth it.
    #[expect(
        clippy::disallowed_methods,
        reason = "this thread has nothing else to do, and is not woken for each that comes"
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

    /// One commit of everything, for which `cost` was reserved. An error is that of all operations: nothing became of them, or nobody knows.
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
                // Without room for its seal the commit is on the disk all the same, and the next one's seal says so of both.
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
                    // It was whole, as redb only tidied up after it; and opening it has synced it. What it changed is counted already.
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

    /// The database, opened anew if the disk was full and it is time to.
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

    /// An operation that fails alone has changed nothing.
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
            let txn = database.redb().begin_write()?;
            let mut tables = Tables::open(&txn)?;
            tables.begin(self.last_commit + 1, horizons.as_ref())?;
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

    /// Ends all writing. Gives back what those are told whose commit it was.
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

    /// Counts a commit and what it changed. What was reserved for it is so no more.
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

    /// Nothing became of these.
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
        // Who asked may have gone.
        let _ = job.done.send(result);
    }
}

/// Says of which groups records were buried as they came.
fn log_dead_letters(records: &[EncodedRecord], appended: &[Appended]) {
    let mut dead_letters: BTreeMap<&str, usize> = BTreeMap::new();
    for (record, _) in records.iter().zip(appended).filter(|(_, outcome)| **outcome == Appended::Buried) {
        *dead_letters.entry(&record.id.place.group).or_default() += 1;
    }
    for (group, count) in dead_letters {
        tracing::warn!(group, count, "writes that came late are dead letters: nobody knows whether they were flushed");
    }
}
