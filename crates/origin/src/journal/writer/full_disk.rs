//! What the writer does on a full disk, so that a journal that has filled it empties itself.
//!
//! Only what adds no records is done, each operation in small commits that may use the [reserve](super::super::reserve): so what is flushed is
//! taken off, and makes room in the file. Once half of what was in it is gone, the file is compacted, which gives the disk its room back, and
//! the reserve what it lacks.
//!
//! A record that finds no room costs a look at the whole file, which is closed meanwhile. So none is tried before the file was
//! compacted, or others have made room: [`DISK_FULL_BACKOFF`] after the last one that was refused the reserve is made longer by as much as it may need, and
//! then as long as it was.

use std::{sync::Arc, time::Duration};

use larder_core::Moment;

use super::{
    super::{
        JournalError,
        database::JournalDatabase,
        ops::{JournalOp, OpOutcome},
        queries::JournalSnapshot,
        scan,
    },
    JournalWriter, QueuedOp,
};

/// How long nothing is appended after a disk was full, and how often a file that can't be opened for that is tried again: opening it
/// reads the whole of it.
const DISK_FULL_BACKOFF: Duration = Duration::from_secs(1);

/// A record that found no room on a disk that was full before is tried again after so many times as long as that took: readers wait for it.
const APPEND_BACKOFF_FACTOR: u32 = 16;

/// What a commit may need beside what it writes for each record.
const COMMIT_OVERHEAD_BYTES: u64 = 64 << 10;

/// After a full disk the file has its room in places that redb does not prefer, until it is compacted. That moves what is in it, and so is done
/// when only this part of it is left.
const COMPACT_SHRINK_FACTOR: u64 = 2;

/// How often it is seen to whether the reserve lacks anything. On some file systems that writes as much as it lacks.
pub(super) const RESERVE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

impl JournalWriter {
    /// There was no room for something.
    pub(super) fn mark_disk_full(&mut self) {
        if !self.is_disk_full {
            tracing::warn!(file = %self.shared.name, "the journal's disk is full: writes are refused until there is room");
            self.is_disk_full = true;
            self.compact_below = self.shared.index.lock().bytes / COMPACT_SHRINK_FACTOR;
        }
    }

    /// Refuses what adds records, and does the rest in small commits that may use the reserve.
    pub(super) fn process_batch_on_full_disk(&mut self, jobs: Vec<QueuedOp>) {
        let (appends, others): (Vec<_>, Vec<_>) = jobs.into_iter().partition(QueuedOp::adds_records);
        if !appends.is_empty() {
            *self.shared.full_until.lock() = Some(self.shared.clock.now() + DISK_FULL_BACKOFF);
            self.fail_jobs(appends, &self.failure_or_disk_full());
        }
        let mut others = others.into_iter();
        for job in others.by_ref() {
            let result = self.split_op(&job.op).iter().try_fold(OpOutcome::default(), |mut sum, part| {
                sum.merge(self.commit_part(part)?);
                Ok(sum)
            });
            let is_stuck = matches!(result, Err(JournalError::NoRoom { .. }));
            self.acknowledge(vec![job], vec![result]);
            if is_stuck {
                // The others would have no room either, and the file is read anew after each that fails.
                break;
            }
        }
        self.fail_jobs(others.collect(), &self.disk_full_error());
    }

    fn split_op(&mut self, op: &JournalOp) -> Vec<JournalOp> {
        let snapshot =
            self.database().and_then(|database| JournalSnapshot::new(&database, Arc::clone(&self.shared.name)).ok());
        // Where it can't be told the commit says why.
        op.split(|from, to| {
            snapshot.as_ref().and_then(|snapshot| snapshot.records_len(from, to).ok()).unwrap_or(u64::MAX)
        })
    }

    fn commit_part(&mut self, part: &JournalOp) -> Result<OpOutcome, JournalError> {
        self.refill_low_reserve();
        self.commit(&[part], 0, true)?.pop().unwrap_or_else(|| Err(self.disk_full_error()))
    }

    /// What the reserve lacks is in the file, in pages that are free now: compacting it gives them back.
    fn refill_low_reserve(&mut self) {
        if !self.reserve.is_low() || self.reserve.len() == self.reserve_len_after_refill {
            return;
        }
        self.reserve.refill();
        if self.reserve.is_low() && self.compact() {
            self.reserve.refill();
        }
        self.reserve_len_after_refill = self.reserve.len();
    }

    /// Whether there is room for these, so that a record can be added again.
    pub(super) fn can_resume_appends(&mut self, jobs: &[QueuedOp]) -> bool {
        let now = self.shared.clock.now();
        let full_until = *self.shared.full_until.lock();
        if full_until.max(self.append_retry_at).is_some_and(|until| now < until) {
            return false;
        }
        let bytes = self.shared.index.lock().bytes;
        let is_compacted = bytes < self.compact_below && self.compact();
        if is_compacted {
            self.compact_below = bytes / COMPACT_SHRINK_FACTOR;
        }
        self.reserve.refill();
        let bytes_needed = jobs.iter().map(|job| job.op.disk_space_needed()).sum::<u64>() + COMMIT_OVERHEAD_BYTES;
        // What was cut off the file has room for some.
        !self.reserve.is_low() && (is_compacted || self.reserve.has_free_space(bytes_needed))
    }

    /// A record was tried on a full disk, and found no room all the same.
    pub(super) fn back_off_appends(&mut self, started: Moment) {
        let now = self.shared.clock.now();
        self.append_retry_at = Some(now + now.since(started) * APPEND_BACKOFF_FACTOR);
    }

    /// Has the reserve made, or refilled, once there is room for what it lacks.
    pub(super) fn maintain_reserve(&mut self, now: Moment) {
        if now >= self.next_reserve_check {
            self.reserve.refill();
            self.next_reserve_check = now + RESERVE_CHECK_INTERVAL;
        }
    }

    /// Cuts off what the file does not need; false if it is being read, or failed.
    fn compact(&mut self) -> bool {
        let Some(mut database) = self.shared.database.write().take() else { return false };
        let compacted = Arc::get_mut(&mut database).map(JournalDatabase::compact);
        let fatal = database.faults().fatal_error();
        if let (Some(Err(error)), None) = (&compacted, &fatal) {
            tracing::warn!(file = %self.shared.name, %error, "the journal's file can't be compacted");
            self.reopen_after_disk_full(database);
            return false;
        }
        *self.shared.database.write() = Some(database);
        self.shared.reopened.send_replace(());
        if let Some(cause) = &fatal {
            self.fail_permanently(cause);
        }
        compacted.is_some() && fatal.is_none()
    }

    /// Opens the file anew after the disk was full, which tells what became of the last commit.
    pub(super) fn reopen_after_disk_full(&mut self, database: Arc<JournalDatabase>) -> Option<Arc<JournalDatabase>> {
        database.faults().retire();
        *self.shared.database.write() = None;
        drop(database);
        self.reopen()
    }

    pub(super) fn reopen(&mut self) -> Option<Arc<JournalDatabase>> {
        match JournalDatabase::open(Arc::clone(&self.file), &self.shared.name) {
            Ok((database, number)) => {
                let database = Arc::new(database);
                match scan::rebuild_index(&database, &self.shared.name) {
                    Ok(contents) => self.shared.index.lock().replace(contents.index),
                    Err(error) => {
                        *self.shared.failure.lock() = Some(error);
                        return None;
                    }
                }
                self.last_commit = number;
                self.closed_until = None;
                *self.shared.database.write() = Some(Arc::clone(&database));
                self.shared.reopened.send_replace(());
                Some(database)
            }
            Err(JournalError::NoRoom { .. }) => {
                self.closed_until = Some(self.shared.clock.now() + DISK_FULL_BACKOFF);
                None
            }
            Err(error) => {
                tracing::error!(%error, "the journal can't be opened again: this node takes no writes");
                *self.shared.failure.lock() = Some(error);
                None
            }
        }
    }
}
