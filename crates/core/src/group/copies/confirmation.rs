//! [`CopyBatch`]: committed writes that wait together for their copies (K1).

use std::{sync::Arc, time::Duration};

use smallvec::SmallVec;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::{
    GroupCopies,
    outbox::{ChangedKey, CopyCause, CopyReplies, CopyReply, WaitingWrite},
};
use crate::{
    Key,
    placement::Slot,
    support::{Rule, is_enabled},
};

/// How long a write whose copy was refused waits before it tries again.
const REFUSAL_BACKOFF: Duration = Duration::from_millis(10);

/// How often a batch that still waits lets go of its confirmed writes, whose slots may be about to move. A silent
/// backup would otherwise hold up the slots of the other backups too.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A write that may commit, or has committed and is not confirmed yet. Its slot is not parked meanwhile.
pub(in crate::group) struct UnconfirmedWrite<'a> {
    copies: &'a GroupCopies,
    slot: Slot,
    tenure: u32,
    is_running: bool,
}

impl GroupCopies {
    /// Call this before a write commits.
    pub(in crate::group) fn begin_write(&self, slot: Slot) -> UnconfirmedWrite<'_> {
        self.0.tenures.begin_write(slot);
        UnconfirmedWrite { copies: self, slot, tenure: self.0.tenures.of(slot), is_running: true }
    }
}

impl UnconfirmedWrite<'_> {
    /// The backup gets the key's state at some time after the commit. That includes the write only if the store has
    /// kept the slot's values until then.
    fn has_kept_slot(&self) -> bool {
        self.copies.0.tenures.of(self.slot) == self.tenure
    }

    /// Lets the slot be parked.
    fn end(&mut self) {
        if self.is_running {
            self.is_running = false;
            self.copies.0.tenures.end_write(self.slot);
        }
    }
}

impl Drop for UnconfirmedWrite<'_> {
    fn drop(&mut self) {
        self.end();
    }
}

/// Writes of one group, each with a note of type `T` for the caller.
pub(in crate::group) struct CopyBatch<'a, T> {
    writes: SmallVec<CommittedWrite<'a, T>, 1>,
}

struct CommittedWrite<'a, T> {
    write: UnconfirmedWrite<'a>,
    key: Key,
    stage: ConfirmationStage,
    note: T,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ConfirmationStage {
    /// The sender does not know of the write, or has asked for another try.
    Unqueued,
    Queued,
    /// The slot has left this node, so no backup can confirm the write any more.
    Moved,
    /// The write would survive a crash of this node.
    Confirmed,
}

impl<T> Default for CopyBatch<'_, T> {
    fn default() -> Self {
        Self { writes: SmallVec::new() }
    }
}

impl<'a, T> CopyBatch<'a, T> {
    pub(in crate::group) fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    pub(in crate::group) fn add(&mut self, write: UnconfirmedWrite<'a>, key: Key, note: T) {
        self.writes.push(CommittedWrite { write, key, stage: ConfirmationStage::Unqueued, note });
    }

    /// Returns the note of each write, and whether the write is confirmed.
    pub(in crate::group) fn results(&self) -> impl Iterator<Item = (&T, bool)> {
        let is_confirmed = |stage| stage == ConfirmationStage::Confirmed || !is_enabled(Rule::K1);
        self.writes.iter().map(move |it| (&it.note, is_confirmed(it.stage)))
    }

    /// Waits until all writes would survive a crash of this node, or until `deadline`.
    pub(in crate::group) async fn confirm(&mut self, deadline: Instant) {
        if !is_enabled(Rule::K1) {
            return;
        }
        let replies = Arc::new(CopyReplies::default());
        self.queue(&replies);
        loop {
            let check_at = deadline.min(Instant::now() + CHECK_INTERVAL);
            // Some replies may have come even if there is no news.
            let _has_news = timeout_at(check_at, replies.wait_for_news()).await;
            self.take_replies(&replies);
            let must_retry = self.has_any(ConfirmationStage::Unqueued);
            let is_waiting = must_retry || self.has_any(ConfirmationStage::Queued);
            if !is_waiting || deadline <= Instant::now() {
                break;
            }
            if must_retry {
                sleep_until(deadline.min(Instant::now() + REFUSAL_BACKOFF)).await;
                self.queue(&replies);
            }
        }
    }

    fn has_any(&self, stage: ConfirmationStage) -> bool {
        self.writes.iter().any(|it| it.stage == stage)
    }

    /// Hands the unqueued writes to the sender, under one lock.
    fn queue(&mut self, replies: &Arc<CopyReplies>) {
        let Some(copies) = self.writes.first().map(|it| it.write.copies) else { return };
        let unqueued_count = self.writes.iter().filter(|it| it.stage == ConfirmationStage::Unqueued).count();
        replies.await_more(unqueued_count);
        let unqueued = self.writes.iter_mut().enumerate().filter(|(_, it)| it.stage == ConfirmationStage::Unqueued);
        copies.0.outbox.push_all(unqueued.map(|(index, committed)| {
            committed.stage = ConfirmationStage::Queued;
            let waiting = WaitingWrite::new(committed.write.slot, index, replies.clone());
            ChangedKey { key: committed.key.clone(), cause: CopyCause::Write(waiting) }
        }));
    }

    fn take_replies(&mut self, replies: &CopyReplies) {
        for (index, reply) in replies.take() {
            let committed = &mut self.writes[index];
            committed.stage = match reply {
                _ if !committed.write.has_kept_slot() => ConfirmationStage::Moved,
                CopyReply::Copied => ConfirmationStage::Confirmed,
                CopyReply::TryAgain => ConfirmationStage::Unqueued,
            };
            if committed.stage == ConfirmationStage::Confirmed {
                committed.write.end();
            }
        }
    }
}

/// A caller that is cancelled must not leave the copies of its writes outdated.
impl<T> Drop for CopyBatch<'_, T> {
    fn drop(&mut self) {
        for committed in self.writes.iter().filter(|it| it.stage == ConfirmationStage::Unqueued) {
            committed.write.copies.note_change(&committed.key);
        }
    }
}
