//! [`CopyOutbox`]: the state that a group's requests share with the task that sends its copies.

use std::sync::Arc;

use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::Notify;

use crate::{
    Key,
    message::PeerEntry,
    placement::{Slot, SlotSet},
};

/// The most keys that wait to be copied, here and for each backup. That is some seconds of a busy node's writes, in
/// about 20 MB if the keys are short. Beyond it, the copies begin again.
pub(super) const CHANGED_KEYS_MAX: usize = 262_144;

/// The most large values whose arrival the sender has yet to note, which is more than a fast link brings between two of
/// its rounds. The first change of any further one is sent whole instead of as a patch.
const ARRIVED_VALUES_MAX: usize = 16_384;

/// A key whose current state its backup needs.
pub(super) struct ChangedKey {
    pub(super) key: Key,
    pub(super) cause: CopyCause,
}

impl ChangedKey {
    #[inline]
    pub(super) fn is_fill(&self) -> bool {
        matches!(self.cause, CopyCause::Fill)
    }

    pub(super) fn is_write_in(&self, slots: &SlotSet) -> bool {
        matches!(&self.cause, CopyCause::Write(write) if slots.contains(write.slot))
    }
}

pub(super) enum CopyCause {
    Write(WaitingWrite),
    /// The copy is incomplete without the key.
    Fill,
    /// The key was evicted or invalidated, and its copy only takes room.
    Removal,
}

/// A write that waits for the backup. Dropping this makes it try again.
pub(super) struct WaitingWrite {
    pub(super) slot: Slot,
    /// The write's place in its batch.
    index: usize,
    replies: Arc<CopyReplies>,
    reply: CopyReply,
}

impl WaitingWrite {
    pub(super) fn new(slot: Slot, index: usize, replies: Arc<CopyReplies>) -> Self {
        Self { slot, index, replies, reply: CopyReply::TryAgain }
    }

    pub(super) fn confirm(mut self) {
        self.reply = CopyReply::Copied;
    }
}

impl Drop for WaitingWrite {
    fn drop(&mut self) {
        self.replies.add(self.index, self.reply);
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CopyReply {
    Copied,
    TryAgain,
}

/// Collects the replies to the writes of one batch. It wakes the batch once all are there, or if one has to try again.
#[derive(Default)]
pub(super) struct CopyReplies {
    collected: Mutex<CollectedReplies>,
    news: Notify,
}

#[derive(Default)]
struct CollectedReplies {
    /// Each with the index of its write.
    replies: SmallVec<(usize, CopyReply), 1>,
    awaited: usize,
}

impl CopyReplies {
    /// Call this before `count` writes are queued.
    pub(super) fn await_more(&self, count: usize) {
        let mut collected = self.collected.lock();
        collected.awaited += count;
        collected.replies.reserve(count);
    }

    fn add(&self, index: usize, reply: CopyReply) {
        let mut collected = self.collected.lock();
        collected.replies.push((index, reply));
        collected.awaited -= 1;
        let is_news = collected.awaited == 0 || reply == CopyReply::TryAgain;
        drop(collected);
        if is_news {
            self.news.notify_one();
        }
    }

    pub(super) async fn wait_for_news(&self) {
        self.news.notified().await;
    }

    pub(super) fn take(&self) -> impl Iterator<Item = (usize, CopyReply)> + use<> {
        std::mem::take(&mut self.collected.lock().replies).into_iter()
    }
}

/// What the sender has achieved.
#[derive(Clone, Default)]
pub(super) struct CopyProgress {
    /// The number of the view that it has planned for.
    pub(super) view: u64,
    /// The slots with a complete copy.
    pub(super) copied: SlotSet,
    /// The slots that can't get one.
    pub(super) uncopyable: SlotSet,
    /// The slots whose backup has no room for more.
    pub(super) without_room: SlotSet,
    /// Whether some complete copies are about to be replaced by ones on better backups.
    pub(super) is_moving: bool,
}

#[derive(Default)]
pub(super) struct CopyOutbox {
    pending: Mutex<PendingKeys>,
    /// The keys of joint commits. Their writes follow in `pending`, and wake the sender.
    joint: Mutex<Vec<Key>>,
    added: Notify,
    progress: Mutex<CopyProgress>,
}

#[derive(Default)]
pub(super) struct PendingKeys {
    pub(super) keys: Vec<ChangedKey>,
    /// The large values that this node has just fetched from a copy.
    pub(super) arrived: Vec<PeerEntry>,
    pub(super) has_overflowed: bool,
    pub(super) is_closed: bool,
}

impl CopyOutbox {
    /// The store calls this under a shard's lock, so it must not call the store.
    pub(super) fn push(&self, changed: ChangedKey) {
        self.push_all([changed]);
    }

    pub(super) fn push_all(&self, keys: impl IntoIterator<Item = ChangedKey>) {
        let mut pending = self.pending.lock();
        let was_empty = pending.keys.is_empty();
        for changed in keys {
            if pending.is_closed || pending.keys.len() == CHANGED_KEYS_MAX {
                pending.has_overflowed = true;
            } else {
                pending.keys.push(changed);
            }
        }
        drop(pending);
        if was_empty {
            self.added.notify_one();
        }
    }

    pub(super) fn push_arrived(&self, entry: PeerEntry) {
        let mut pending = self.pending.lock();
        if !pending.is_closed && pending.arrived.len() < ARRIVED_VALUES_MAX {
            pending.arrived.push(entry);
        }
    }

    pub(super) fn push_joint(&self, key: Key) {
        if !self.pending.lock().is_closed {
            self.joint.lock().push(key);
        }
    }

    pub(super) fn take_joint(&self) -> Vec<Key> {
        std::mem::take(&mut self.joint.lock())
    }

    pub(super) fn take(&self) -> PendingKeys {
        let mut pending = self.pending.lock();
        let is_closed = pending.is_closed;
        std::mem::replace(&mut pending, PendingKeys { is_closed, ..PendingKeys::default() })
    }

    pub(super) async fn added(&self) {
        self.added.notified().await;
    }

    pub(super) fn close(&self) {
        self.pending.lock().is_closed = true;
        self.added.notify_one();
    }

    pub(super) fn progress(&self) -> CopyProgress {
        self.progress.lock().clone()
    }

    pub(super) fn is_backup_full(&self, slot: Slot) -> bool {
        self.progress.lock().without_room.contains(slot)
    }

    pub(super) fn report(&self, progress: CopyProgress) {
        *self.progress.lock() = progress;
    }
}
