//! [`CopyOutbox`]: the state that a group's requests share with the task that sends its copies.

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::{
    Key,
    placement::{Slot, SlotSet},
};

/// The most keys that wait to be copied, here and for each holder. That is some seconds of a busy node's writes, in
/// about 20 MB if the keys are short. Beyond it, the copies begin again.
pub(super) const CHANGED_KEYS_MAX: usize = 262_144;

/// A key whose current state its holder needs.
pub(super) struct ChangedKey {
    pub(super) key: Key,
    pub(super) cause: CopyCause,
}

pub(super) enum CopyCause {
    Write(WaitingWrite),
    /// The copy is incomplete without the key.
    Fill,
    /// The key was evicted or invalidated, and its copy only takes room.
    Removal,
}

/// A write that waits for the holder. Dropping this makes it try again.
pub(super) struct WaitingWrite {
    pub(super) slot: Slot,
    pub(super) done: oneshot::Sender<()>,
}

impl WaitingWrite {
    pub(super) fn confirm(self) {
        // The writer may have given up.
        let _unheard = self.done.send(());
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
    /// Whether some complete copies are about to be replaced by ones on better holders.
    pub(super) is_moving: bool,
}

#[derive(Default)]
pub(super) struct CopyOutbox {
    pending: Mutex<PendingKeys>,
    added: Notify,
    progress: Mutex<CopyProgress>,
}

#[derive(Default)]
pub(super) struct PendingKeys {
    pub(super) keys: Vec<ChangedKey>,
    pub(super) has_overflowed: bool,
    pub(super) is_closed: bool,
}

impl CopyOutbox {
    /// The store calls this under a shard's lock, so it must not call the store.
    pub(super) fn push(&self, changed: ChangedKey) {
        let mut pending = self.pending.lock();
        if pending.is_closed || pending.keys.len() == CHANGED_KEYS_MAX {
            pending.has_overflowed = true;
            return;
        }
        pending.keys.push(changed);
        if pending.keys.len() == 1 {
            drop(pending);
            self.added.notify_one();
        }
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

    pub(super) fn report(&self, progress: CopyProgress) {
        *self.progress.lock() = progress;
    }
}
