//! Keeps a second copy of each value on another node, so that a crash loses none (K1 to K4).
//!
//! **A copy has to be current, but not complete.** A key that is missing from the copy only causes a miss, whereas an
//! outdated value would undo an acknowledged write.
//!
//! - The owner sends the state of each changed key to the slot's *holder* (`sender.rs`), and acknowledges a write once
//!   the holder has confirmed it.
//! - Whenever a slot gets another owner or holder, the owner begins a new copy under a higher *label* (`routes.rs`).
//! - The holder keeps its copies in a store of their own, which no request reads (`holder.rs`).
//! - A node that takes a slot over without a release asks all members for the highest label, and fetches that copy
//!   before it serves the slot (`restore.rs`).

mod holder;
mod outbox;
mod page;
mod restore;
mod routes;
mod sender;
mod stream;

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::oneshot,
    time::{Instant, sleep, timeout_at},
};

use self::{
    holder::CopyHolder,
    outbox::{ChangedKey, CopyCause, CopyOutbox, WaitingWrite},
    sender::CopySender,
};
use super::{cache::LocalCache, host::GroupHost};
use crate::{
    Error, ErrorKind, Key, Version,
    cluster::Cluster,
    message::{BackupOp, BackupReply, ControlCall, ControlReply, PeerError},
    ownership::SlotOwnership,
    placement::{Slot, SlotSet},
    stats::Counter,
    store::EvictionReason,
    support::{Rule, is_enabled},
};

/// How long a write whose copy was refused waits before it checks again who owns the slot.
const REFUSAL_BACKOFF: Duration = Duration::from_millis(10);

/// How well a group's values are protected on this node, and what its takeovers have found.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct CopyStats {
    /// The slots that this node owns and that have no complete copy.
    pub slots_without_copy: usize,
    /// How many of those can't get one, because no member can hold it or its holder has no room.
    pub slots_without_holder: usize,
    /// The number of values that this node holds for others.
    pub held_values: u64,
    /// The memory that those take.
    pub held_bytes: u64,
    /// The slots that this node has restored from a copy since it started.
    pub restored_slots: u64,
    /// The values in those slots.
    pub restored_values: u64,
    /// The slots that this node has taken over empty, because their copy was gone or could be outdated.
    pub lost_slots: u64,
}

pub(crate) struct GroupCopies {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    cache: Arc<LocalCache>,
    outbox: Arc<CopyOutbox>,
    holder: Arc<CopyHolder>,
    restored_slots: Counter,
    restored_values: Counter,
    lost_slots: Counter,
}

impl GroupCopies {
    /// Starts the task that sends the copies. It ends when this is dropped.
    pub(super) fn start(host: &GroupHost, cache: &Arc<LocalCache>) -> Self {
        let (outbox, holder) = (Arc::new(CopyOutbox::default()), Arc::new(CopyHolder::new(host, cache)));
        let listener = outbox.clone();
        // Nobody reads a copy, so its holder would otherwise evict the values that are read most.
        cache.store().listen(move |key, reason| {
            if matches!(reason, EvictionReason::Capacity | EvictionReason::Invalidated)
                && let Ok(key) = Key::copy_from(key)
            {
                listener.push(ChangedKey { key, cause: CopyCause::Removal });
            }
        });
        host.cluster.runtime().spawn(CopySender::new(host, cache, &outbox, &holder).run());
        Self {
            cluster: host.cluster.clone(),
            ownership: host.ownership.clone(),
            cache: cache.clone(),
            outbox,
            holder,
            restored_slots: Counter::default(),
            restored_values: Counter::default(),
            lost_slots: Counter::default(),
        }
    }

    pub(crate) fn holder(&self) -> &Arc<CopyHolder> {
        &self.holder
    }

    /// Returns what a write must know before it commits, in order to [confirm](Self::confirm) its copy afterwards.
    pub(super) fn term(&self, slot: Slot) -> Version {
        self.ownership.acquired_term(slot)
    }

    /// Copies a key that has changed, without waiting.
    pub(super) fn note_change(&self, key: &Key) {
        self.outbox.push(ChangedKey { key: key.clone().detached(), cause: CopyCause::Fill });
    }

    /// Waits until a write that has just committed would survive a crash of this node (K1).
    ///
    /// The holder gets the key's state at some later time. That includes the write only if this node has not acquired
    /// the slot again since `term`.
    pub(super) async fn confirm(&self, key: &Key, slot: Slot, term: Version, deadline: Instant) -> Result<(), Error> {
        if !is_enabled(Rule::K1) {
            self.note_change(key);
            return Ok(());
        }
        let is_safe = async {
            loop {
                let (done, is_done) = oneshot::channel();
                self.outbox
                    .push(ChangedKey { key: key.clone(), cause: CopyCause::Write(WaitingWrite { slot, term, done }) });
                let is_copied = is_done.await.is_ok();
                if self.term(slot) != term {
                    return false;
                }
                // The copy of a released slot gives way to the next owner's, and the write moves with the handoff.
                if is_copied || self.ownership.slots().has_passed_on(slot, term) {
                    return true;
                }
                sleep(REFUSAL_BACKOFF).await;
            }
        };
        if timeout_at(deadline, is_safe).await == Ok(true) {
            return Ok(());
        }
        let message = "no member confirmed the second copy of the write: read the key to see whether it was applied";
        Err(Error::new(ErrorKind::Indeterminate, message))
    }

    pub(crate) fn stats(&self) -> CopyStats {
        let (view, held) = (self.cluster.view(), self.holder.store_stats());
        let owned: SlotSet = Slot::all().filter(|slot| view.is_mine(*slot, &[])).collect();
        let progress = self.outbox.progress();
        // A view that the sender has not seen may have removed a holder.
        let lacking = if progress.view == view.number() { owned.difference(&progress.copied) } else { owned };
        CopyStats {
            slots_without_copy: lacking.len(),
            slots_without_holder: lacking.intersection(&progress.uncopyable).len(),
            held_values: held.items(),
            held_bytes: held.bytes(),
            restored_slots: self.restored_slots.sum(),
            restored_values: self.restored_values.sum(),
            lost_slots: self.lost_slots.sum(),
        }
    }

    /// Returns whether some slots lack a copy that they are going to get.
    pub(crate) fn is_copying(&self) -> bool {
        let stats = self.stats();
        stats.slots_without_copy > stats.slots_without_holder
    }

    /// Stops sending, and frees the copies that this node holds.
    pub(super) fn close(&self) {
        self.outbox.close();
        self.holder.clear();
    }
}

impl Drop for GroupCopies {
    fn drop(&mut self) {
        self.outbox.close();
    }
}

/// Sends a request about the copies of `cache`'s group.
async fn call_backup(
    cluster: &Cluster,
    cache: &LocalCache,
    to: &str,
    op: BackupOp,
    timeout: Duration,
) -> Result<BackupReply, PeerError> {
    let call = ControlCall::Backup { group: cache.name().clone(), op };
    match cluster.call_peer(to, call, Instant::now() + timeout).await? {
        ControlReply::Backup(reply) => Ok(reply),
        _ => Err(mismatch_error()),
    }
}

fn mismatch_error() -> PeerError {
    PeerError::interrupted("the response does not match the request")
}

/// Returns whether a peer has said that it keeps no copies of the group, as an older build or configuration does.
fn keeps_no_copies(error: &PeerError) -> bool {
    matches!(error, PeerError::Remote(error) if matches!(error.kind(), ErrorKind::UnknownGroup | ErrorKind::Invalid))
}
