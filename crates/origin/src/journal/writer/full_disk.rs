//! Lets the journal keep removing flushed records after it has filled its disk.
//!
//! On a full disk the writer rejects appends. It runs other operations in small commits that may use the
//! [reserve](super::super::reserve), so flushed records can still be removed. Once half of the contents are gone, it
//! compacts the file, which frees disk space to refill the reserve.
//!
//! A failed append is expensive: the database must be closed and rescanned. So the writer retries only after a
//! compaction or when the disk has free space. [`DISK_FULL_BACKOFF`] after the last rejection, it probes for space by
//! briefly growing the reserve by the amount the append may need.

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

/// How long to wait before retrying an append or a reopen on a full disk. Reopening reads the whole file.
const DISK_FULL_BACKOFF: Duration = Duration::from_secs(1);

/// After a retried append fails again, back off for this multiple of the time it took, because each attempt blocks
/// readers.
const APPEND_BACKOFF_FACTOR: u32 = 16;

/// The disk space that a commit may need in addition to its records.
const COMMIT_OVERHEAD_BYTES: u64 = 64 << 10;

/// On a full disk, compact the file once its contents have shrunk by this factor. Removing records is not enough,
/// because redb prefers other pages to the freed ones. Waiting leaves less live data to move.
const COMPACT_SHRINK_FACTOR: u64 = 2;

/// How often to try refilling the reserve. On some file systems each attempt writes all the missing bytes.
pub(super) const RESERVE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

impl JournalWriter {
    /// Enters full-disk mode and sets the compaction threshold.
    pub(super) fn mark_disk_full(&mut self) {
        if !self.is_disk_full {
            tracing::warn!(file = %self.shared.name, "the journal's disk is full: writes are refused until there is room");
            self.is_disk_full = true;
            self.compact_below = self.shared.index.lock().bytes / COMPACT_SHRINK_FACTOR;
        }
    }

    /// Rejects appends, and runs the other operations in small commits that may use the reserve.
    pub(super) fn process_batch_on_full_disk(&mut self, jobs: Vec<QueuedOp>) {
        let (appends, others): (Vec<_>, Vec<_>) = jobs.into_iter().partition(QueuedOp::adds_records);
        if !appends.is_empty() {
            *self.shared.full_until.lock() = Some(self.shared.clock.now() + DISK_FULL_BACKOFF);
            self.fail_jobs(appends, &self.failure_or_disk_full());
        }
        let mut others = others.into_iter();
        for job in others.by_ref() {
            let result =
                self.split_into_small_commits(&job.op).iter().try_fold(OpOutcome::default(), |mut sum, part| {
                    sum.merge(self.commit_part(part)?);
                    Ok(sum)
                });
            let is_stuck = matches!(result, Err(JournalError::NoRoom { .. }));
            self.acknowledge(vec![job], vec![result]);
            if is_stuck {
                // The remaining jobs would fail too, and each failure rescans the file.
                break;
            }
        }
        self.fail_jobs(others.collect(), &self.disk_full_error());
    }

    fn split_into_small_commits(&mut self, op: &JournalOp) -> Vec<JournalOp> {
        let snapshot =
            self.database().and_then(|database| JournalSnapshot::new(&database, Arc::clone(&self.shared.name)).ok());
        // If the size can't be read, assume the worst. The commit will report the error.
        op.split(|from, to| {
            snapshot.as_ref().and_then(|snapshot| snapshot.records_len(from, to).ok()).unwrap_or(u64::MAX)
        })
    }

    fn commit_part(&mut self, part: &JournalOp) -> Result<OpOutcome, JournalError> {
        self.refill_low_reserve();
        self.commit(&[part], 0, true)?.pop().unwrap_or_else(|| Err(self.disk_full_error()))
    }

    /// Grows the reserve file if it has run low. If the disk has no space, compacts the journal and tries again.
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

    /// Returns true if there is enough disk space to resume appends with `jobs`. May compact the file.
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
        // Assume that compaction freed enough space for a few records.
        !self.reserve.is_low() && (is_compacted || self.reserve.has_free_space(bytes_needed))
    }

    /// Backs off after a retried append hit a full disk again.
    pub(super) fn back_off_appends(&mut self, started: Moment) {
        let now = self.shared.clock.now();
        self.append_retry_at = Some(now + now.since(started) * APPEND_BACKOFF_FACTOR);
    }

    /// Periodically creates or refills the reserve, as space allows.
    pub(super) fn maintain_reserve(&mut self, now: Moment) {
        if now >= self.next_reserve_check {
            self.reserve.refill();
            self.next_reserve_check = now + RESERVE_CHECK_INTERVAL;
        }
    }

    /// Shrinks the file. Returns false if readers are using it or compaction failed.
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

    /// Reopens the database after a full disk, which reveals whether the last commit succeeded.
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
                tracing::error!(%error, "the journal can't be reopened: this node rejects writes");
                *self.shared.failure.lock() = Some(error);
                None
            }
        }
    }
}
