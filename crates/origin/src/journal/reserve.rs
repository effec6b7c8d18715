//! [`DiskReserve`]: room on the disk that is kept for taking flushed writes off a journal that has filled it.
//!
//! redb writes changed pages to new places, so that a commit needs room even if it only removes. On a disk that records have filled there is
//! none, and the journal would stay full. Therefore a file beside it holds some room that no record may take, as CockroachDB's ballast
//! file does. What a commit takes of it goes to the journal's file; it comes back from the disk, or from that file once it is compacted.

use std::{io, sync::Arc};

use super::database::is_full;
use crate::storage::StorageFile;

/// How long it is on a large disk. Taking 2,000 flushed writes off a full journal was measured to need some 60 KiB in parts of 64 keys, and 7 MiB in
/// one commit. Most is needed for making a dead letter of the largest value, 8 MiB unless more is configured: 16 MiB, as redb's pages are powers of
/// two.
const LEN_MAX: u64 = 32 << 20;

/// The part of a smaller disk that it takes.
const DISK_DIVISOR: u64 = 16;

/// It is set aside and freed in steps of this part of it. Each is a call or two to the file system.
const STEPS: u64 = 16;

/// With fewer steps left it is low: no record is added, as there might soon be no room for taking it off. On a large disk a dead letter of the largest
/// value still has room.
const STEPS_MIN: u64 = 10;

/// The least that is freed at a time.
const FREED_MIN: u64 = 64 << 10;

/// The reserve of a journal's file. A journal that has none, as there never was room for it or the file system has no such thing, goes on without.
pub(super) struct DiskReserve {
    file: Arc<dyn StorageFile>,
    name: Arc<str>,
    step: u64,
    /// There never was room for it, and the log says so.
    is_missing: bool,
}

impl DiskReserve {
    /// The one that is beside the file, if it has one. It is [refilled](Self::refill) only when that is asked for.
    pub(super) fn new(file: Arc<dyn StorageFile>, name: Arc<str>) -> Self {
        let mut reserve = Self { file, name, step: 0, is_missing: false };
        reserve.step =
            reserve.ok_or_warn(reserve.file.disk_len()).map_or(0, |len| (len / DISK_DIVISOR).min(LEN_MAX) / STEPS);
        reserve
    }

    /// How long it is now; `None` if there is none.
    pub(super) fn len(&self) -> Option<u64> {
        self.ok_or_warn(self.file.reserve_len()).flatten()
    }

    /// Whether so much of it was used that it has to be refilled first.
    pub(super) fn is_low(&self) -> bool {
        self.len().is_some_and(|len| len < self.step * STEPS_MIN)
    }

    /// Whether the disk has room for so many more bytes. Without a reserve only a try can tell: then it is taken to have.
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

    /// Sets aside what it lacks, as far as there is room.
    pub(super) fn refill(&mut self) {
        self.ok_or_warn(self.try_refill());
        let (file, bytes) = (&self.name, self.step * STEPS);
        match (self.is_missing, bytes > 0 && self.len().is_none()) {
            (false, true) => tracing::warn!(
                %file, bytes, "the journal has no reserve for a full disk, as there is no room for one: make room, and it is made within a minute"
            ),
            (true, false) => {
                tracing::info!(%file, bytes, "there is room now, and the journal has its reserve for a full disk");
            }
            _ => return,
        }
        self.is_missing = !self.is_missing;
    }

    fn try_refill(&self) -> io::Result<()> {
        let old = self.file.reserve_len()?;
        // What there is no room for as a whole is not begun.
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

/// Frees enough of a file's reserve for a write of `len` bytes, as far as it goes; false if nothing is left.
pub(super) fn free(file: &dyn StorageFile, len: u64) -> io::Result<bool> {
    let remaining = file.reserve_len()?.unwrap_or(0);
    if remaining > 0 {
        file.set_reserve_len(remaining.saturating_sub(len.max(remaining / STEPS).max(FREED_MIN)))?;
    }
    Ok(remaining > 0)
}
