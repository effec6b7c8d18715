//! [`WriteBatch`]: what every write goes through on its key's owner. A single write is a batch of one.
//!
//! The writes of a batch commit one after another without waiting, and then wait once for their copies (K1). A write
//! that has to wait before its commit takes its turn in the key's queue, and afterwards joins a batch of its own.

use tokio::time::Instant;

use super::WritePath;
use crate::{
    Error, ErrorKind, Key, Version,
    group::{
        admission::Acknowledgement,
        copies::{CopyBatch, UnconfirmedWrite},
    },
    placement::Slot,
    stats::WriteResult,
};

pub(in crate::group) struct WriteBatch<'a> {
    path: &'a WritePath,
    /// Always empty in a group without copies.
    waiting: CopyBatch<'a, BatchMember>,
}

/// Shows that a write was announced before its commit. In a group with copies, that keeps its slot from being parked.
pub(in crate::group) struct BegunWrite<'a>(Option<UnconfirmedWrite<'a>>);

struct BatchMember {
    /// The caller's number for the write.
    number: usize,
    /// False for an edit that has changed nothing, which does not count as a write.
    is_change: bool,
}

impl WritePath {
    #[inline]
    pub(in crate::group) fn new_batch(&self) -> WriteBatch<'_> {
        WriteBatch { path: self, waiting: CopyBatch::default() }
    }

    #[inline]
    pub(in crate::group) fn begin_write(&self, slot: Slot) -> BegunWrite<'_> {
        BegunWrite(self.copies.as_ref().map(|copies| copies.begin_write(slot)))
    }
}

impl<'a> WriteBatch<'a> {
    /// Adds a write with the result of its commit. A success is final only after [`finish`](Self::finish).
    #[inline]
    pub(in crate::group) fn add(
        &mut self,
        (number, key): (usize, &Key),
        BegunWrite(begun): BegunWrite<'a>,
        committed: Result<Acknowledgement, Error>,
    ) -> Result<Version, Error> {
        match (committed, begun) {
            (Ok(ack), Some(begun)) => {
                self.waiting.add(begun, key.clone(), BatchMember { number, is_change: true });
                Ok(ack.version())
            }
            (Err(error), Some(_begun)) if error.kind() == ErrorKind::Indeterminate => {
                self.path.copies.iter().for_each(|copies| copies.note_change(key));
                self.path.count_write(Err(error))
            }
            (committed, _) => self.path.count_write(committed),
        }
    }

    /// Like [`add`](Self::add), for a put or a delete. It counts as a client's write even if its condition has failed.
    #[inline]
    pub(super) fn add_only(
        &mut self,
        key: &Key,
        begun: BegunWrite<'a>,
        committed: Result<Acknowledgement, Error>,
    ) -> Result<Version, Error> {
        if committed.as_ref().err().is_none_or(|error| error.kind() == ErrorKind::VersionMismatch) {
            self.path.counters.count_write(key.as_bytes());
        }
        self.add((0, key), begun, committed)
    }

    /// Adds an edit that has changed nothing. It waits for the key's copy too, because it may be the retry of a removal,
    /// which must not succeed while the backup still has the value.
    #[inline]
    pub(in crate::group) fn add_unchanged(&mut self, (number, key): (usize, &Key), BegunWrite(begun): BegunWrite<'a>) {
        if let Some(begun) = begun {
            self.waiting.add(begun, key.clone(), BatchMember { number, is_change: false });
        }
    }

    /// Waits for the copies. Returns the numbers of the writes that have ended with [`unconfirmed_error`].
    #[inline]
    pub(in crate::group) async fn finish(&mut self, deadline: Instant) -> Vec<usize> {
        if self.waiting.is_empty() {
            return Vec::new();
        }
        // Boxed, so that the timers don't enlarge the writes of a group without copies.
        Box::pin(self.wait_for_copies(deadline)).await
    }

    /// Like [`finish`](Self::finish), for writes that share one result.
    #[inline]
    pub(in crate::group) async fn finish_all(&mut self, deadline: Instant) -> Result<(), Error> {
        if self.finish(deadline).await.is_empty() { Ok(()) } else { Err(unconfirmed_error()) }
    }

    async fn wait_for_copies(&mut self, deadline: Instant) -> Vec<usize> {
        let mut waiting = std::mem::take(&mut self.waiting);
        self.path.cluster.runtime().run(|| waiting.confirm(deadline)).await;
        let mut unconfirmed = Vec::new();
        for (member, is_confirmed) in waiting.results() {
            if member.is_change {
                let result = if is_confirmed { WriteResult::Ok } else { WriteResult::Indeterminate };
                self.path.cache.stats().writes.of(result).add(1);
            }
            if !is_confirmed {
                unconfirmed.push(member.number);
            }
        }
        unconfirmed
    }
}

pub(in crate::group) fn unconfirmed_error() -> Error {
    let message = "no member confirmed the second copy of the write: read the key to see whether it was applied";
    Error::new(ErrorKind::Indeterminate, message)
}
