//! [`CopyBatch`]: committed writes that wait together for their copies (K1).

use std::{sync::Arc, time::Duration};

use smallvec::SmallVec;
use tokio::time::{Instant, sleep, timeout_at};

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
pub(super) const REFUSAL_BACKOFF: Duration = Duration::from_millis(10);

/// A write that may commit, or has committed and is not confirmed yet. Its slot is not sealed meanwhile.
pub(in crate::group) struct UnconfirmedWrite<'a> {
    pub(super) copies: &'a GroupCopies,
    pub(super) slot: Slot,
    pub(super) tenure: u32,
}

impl GroupCopies {
    /// Call this before a write commits.
    pub(in crate::group) fn begin_write(&self, slot: Slot) -> UnconfirmedWrite<'_> {
        self.0.contents.begin_write(slot);
        UnconfirmedWrite { copies: self, slot, tenure: self.0.contents.tenure(slot) }
    }
}

impl UnconfirmedWrite<'_> {
    /// The holder gets the key's state at some time after the commit. That includes the write only if the store has
    /// kept the slot's values until then.
    fn has_kept_slot(&self) -> bool {
        self.copies.0.contents.tenure(self.slot) == self.tenure
    }
}

impl Drop for UnconfirmedWrite<'_> {
    fn drop(&mut self) {
        self.copies.0.contents.end_write(self.slot);
    }
}

/// Writes of one group, each with a note of type `T` for the batch's owner.
pub(in crate::group) struct CopyBatch<'a, T> {
    writes: SmallVec<[CommittedWrite<'a, T>; 1]>,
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
    /// The slot has left this node, so no holder can confirm the write any more.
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
        if timeout_at(deadline, self.wait_for_holders(&replies)).await.is_err() {
            // One silent holder must not fail the writes that the others have confirmed.
            self.take_replies(&replies);
        }
    }

    async fn wait_for_holders(&mut self, replies: &Arc<CopyReplies>) {
        self.queue(replies);
        while self.has_any(ConfirmationStage::Queued) {
            replies.wait_for_news().await;
            self.take_replies(replies);
            if self.has_any(ConfirmationStage::Unqueued) {
                sleep(REFUSAL_BACKOFF).await;
                self.queue(replies);
            }
        }
        for moved in self.writes.iter_mut().filter(|it| it.stage == ConfirmationStage::Moved) {
            if Box::pin(moved.write.is_pushed_to_next_owner()).await {
                moved.stage = ConfirmationStage::Confirmed;
            }
        }
    }

    fn has_any(&self, stage: ConfirmationStage) -> bool {
        self.writes.iter().any(|it| it.stage == stage)
    }

    /// Hands the unqueued writes to the sender, under one lock.
    fn queue(&mut self, replies: &Arc<CopyReplies>) {
        let Some(copies) = self.writes.first().map(|it| it.write.copies) else { return };
        replies.await_more(self.writes.iter().filter(|it| it.stage == ConfirmationStage::Unqueued).count());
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
