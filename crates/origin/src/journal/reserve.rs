//! Disk space reserved so that flushed records can be removed even when the disk is full.
//!
//! redb is copy-on-write, so a commit needs free space even if it only deletes. Without a reserve, a journal that
//! filled its disk would stay full. Like CockroachDB's ballast file, the reserve is a separate file that holds space
//! which new records may not use. It shrinks when a commit needs the space, and grows back when the disk has space
//! again or the journal is compacted.

use std::{io, sync::Arc};

use super::database::is_full;
use crate::storage::StorageFile;

/// The size of the reserve on a large disk.
///
/// Removing 2,000 flushed records was measured to need about 60 KiB in batches of 64 keys, or 7 MiB in one commit. The
/// worst case is dead-lettering the largest value (8 MiB by default), which needs 16 MiB because redb rounds up to a
/// power of two.
const LEN_MAX: u64 = 32 << 20;

/// On a small disk, the reserve is the disk size divided by this.
const DISK_TO_RESERVE_RATIO: u64 = 16;

/// The number of steps in which the reserve is allocated and freed. Each step costs one or two system calls.
const STEPS: u64 = 16;

/// Appends are rejected while the reserve is below `STEPS_MIN / STEPS` of its full size, so that records can still be
/// removed. On a large disk this leaves enough to rewrite the largest value as a dead letter.
const STEPS_MIN: u64 = 10;

/// The minimum number of bytes freed at a time.
const FREED_BYTES_MIN: u64 = 64 << 10;

/// Manages a journal's reserve file. The journal runs without one if there is no space for it or the file system can't
/// preallocate.
pub(super) struct DiskReserve {
    file: Arc<dyn StorageFile>,
    name: Arc<str>,
    step: u64,
    /// Whether we have logged that there is no space to create the reserve.
    is_missing: bool,
}

impl DiskReserve {
    /// Uses the file's existing reserve, if any. Allocates nothing until [`refill`](Self::refill) is called.
    pub(super) fn new(file: Arc<dyn StorageFile>, name: Arc<str>) -> Self {
        let mut reserve = Self { file, name, step: 0, is_missing: false };
        reserve.step = reserve
            .ok_or_warn(reserve.file.disk_len())
            .map_or(0, |len| (len / DISK_TO_RESERVE_RATIO).min(LEN_MAX) / STEPS);
        reserve
    }

    /// Returns the current size, or `None` if there is no reserve.
    pub(super) fn len(&self) -> Option<u64> {
        self.ok_or_warn(self.file.reserve_len()).flatten()
    }

    /// Returns true if the reserve must be refilled before records are appended.
    pub(super) fn is_low(&self) -> bool {
        self.len().is_some_and(|len| len < self.step * STEPS_MIN)
    }

    /// Checks whether the disk has `len` free bytes by briefly growing the reserve. Assumes that it does if there is no
    /// reserve.
    pub(super) fn has_free_space(&self, len: u64) -> bool {
        let Some(current_len) = self.len() else { return true };
        match self.file.set_reserve_len(current_len + len) {
            Err(error) => !is_full(&error),
            Ok(()) => {
                self.ok_or_warn(self.file.set_reserve_len(current_len));
                true
            }
        }
    }

    /// Grows the reserve toward its full size, as far as free space allows.
    pub(super) fn refill(&mut self) {
        self.ok_or_warn(self.try_refill());
        let (file, bytes) = (&self.name, self.step * STEPS);
        match (self.is_missing, bytes > 0 && self.len().is_none()) {
            (false, true) => tracing::warn!(
                %file, bytes, "the journal has no reserve for a full disk, because space is too low: free some space and it will be created within a minute"
            ),
            (true, false) => {
                tracing::info!(%file, bytes, "space is available again, and the journal has its reserve for a full disk");
            }
            _ => return,
        }
        self.is_missing = !self.is_missing;
    }

    fn try_refill(&self) -> io::Result<()> {
        let old = self.file.reserve_len()?;
        // A new reserve is created at full size or not at all.
        let steps_min = old.map_or(STEPS, |old| old / self.step.max(1) + 1);
        for steps in (steps_min.min(STEPS)..=STEPS).rev().filter(|_| self.step > 0) {
            match self.file.set_reserve_len(self.step * steps) {
                Err(error) if is_full(&error) => {}
                done => return done,
            }
        }
        Ok(())
    }

    fn ok_or_warn<T>(&self, result: io::Result<T>) -> Option<T> {
        let warn = |error: &io::Error| {
            if error.kind() != io::ErrorKind::Unsupported {
                tracing::warn!(file = %self.name, %error, "the journal's reserve for a full disk can't be used");
            }
        };
        result.inspect_err(warn).ok()
    }
}

/// Shrinks the reserve to make space for a write of `len` bytes. Returns false if it was already empty.
pub(super) fn free(file: &dyn StorageFile, len: u64) -> io::Result<bool> {
    let remaining = file.reserve_len()?.unwrap_or(0);
    if remaining > 0 {
        file.set_reserve_len(remaining.saturating_sub(len.max(remaining / STEPS).max(FREED_BYTES_MIN)))?;
    }
    Ok(remaining > 0)
}
