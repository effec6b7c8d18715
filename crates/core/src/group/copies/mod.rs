//! Keeps a second copy of each value on another node, so that a crash loses none (K1 to K10).
//!
//! **A complete copy stays until its successor is complete**, also while slots and copies move.
//!
//! - The owner sends the state of each changed key to the slot's *backup*, and acknowledges a write once the backup has
//!   confirmed it (`confirmation.rs`, `sender.rs`, `stream/`).
//! - The keys of one edit take effect on the backup together (`stream/round.rs`), and a large collection travels as its
//!   changes (`stream/patches.rs`).
//! - Whenever a slot gets another owner or backup, its copy gets a higher *label*, which a quorum records before any
//!   write relies on it (`announcer.rs`). A better backup is filled while the old one stays current (`planner.rs`).
//! - The backup keeps its copies in a store of their own, which no request reads (`backup.rs`, `ledger.rs`).
//! - The values of a released slot become one more copy (`departure.rs`).
//! - A new owner fills its store from a copy, and goes on updating one (`arrival.rs`). If the previous owner has
//!   failed, it asks all members for the highest label (`restore/`).
//! - With a node that runs an older build or keeps no copies, the values are pushed instead (`pushes.rs`).

mod announcer;
mod arrival;
mod backup;
mod confirmation;
mod contents;
mod departure;
mod history;
mod ledger;
mod members;
mod outbox;
mod page;
mod planner;
mod previous_release;
mod pushes;
mod removals;
mod restore;
mod routes;
mod sender;
mod stores;
mod stream;
mod streams;

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

pub(crate) use self::pushes::MoveMethod;
use self::{
    backup::LocalBackup,
    contents::StoreContents,
    history::SlotHistory,
    ledger::{CopyStage, HeldCopy},
    outbox::{ChangedKey, CopyCause, CopyOutbox, CopyProgress},
    page::{PageWriter, fresh_value},
    sender::CopySender,
    stream::PinnedValues,
};
pub(super) use self::{
    confirmation::{CopyBatch, UnconfirmedWrite},
    page::{fetch_large, store_entry, store_hit},
};
use super::{cache::LocalCache, errors::unreachable_error, host::GroupHost};
use crate::{
    Error, ErrorKind, Key, Moment, Version,
    cluster::{Cluster, NodeRun},
    message::{BackupOp, BackupReply, ControlCall, ControlReply, CopyLabel, CopyReceipt, FoundCopies, PeerError},
    ownership::{SlotGate, SlotOwnership},
    placement::{Slot, SlotSet},
    stats::Counter,
    store::{EvictionReason, Hit},
};

/// How often a write that waits for its slot's copy checks whether the slot has moved on.
const OWNER_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// How well a group's values are protected on this node, and what its takeovers have found.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct CopyStats {
    /// The slots that this node owns and that have no complete copy.
    pub slots_without_copy: usize,
    /// How many of those can't get one, because no member can hold it or its backup has no room.
    pub slots_without_backup: usize,
    /// The slots whose requests this node refuses, because the nodes that have their values may still return.
    pub awaited_slots: usize,
    /// The number of values that this node holds for others.
    pub held_values: u64,
    /// The memory that those take.
    pub held_bytes: u64,
    /// The slots that this node has restored from a copy since it started.
    pub restored_slots: u64,
    /// The values in those slots.
    pub restored_values: u64,
    /// The slots in which this node has found values to be lost, because no complete and current copy was left.
    pub lost_slots: u64,
}

/// The slots behind some of the [`CopyStats`], for the simulator's checks.
#[derive(Clone, Default, Debug)]
#[non_exhaustive]
pub struct CopySlots {
    /// The slots that this node owns and that have no complete copy.
    pub lacking: SlotSet,
    /// The slots of which this node holds a complete copy.
    pub held: SlotSet,
}

pub(crate) struct GroupCopies(Arc<CopyParts>);

/// What a group's requests share with the tasks that send and fetch its copies.
struct CopyParts {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    gate: Arc<SlotGate>,
    cache: Arc<LocalCache>,
    contents: StoreContents,
    /// Locked after the contents, and before the backup's ledger.
    history: Mutex<SlotHistory>,
    outbox: Arc<CopyOutbox>,
    pinned: PinnedValues,
    backup: Arc<LocalBackup>,
    restored_slots: Counter,
    restored_values: Counter,
    lost_slots: Counter,
}

/// What requests need.
impl GroupCopies {
    /// Starts the task that sends the copies. It ends when this is dropped.
    pub(super) fn start(host: &GroupHost, cache: &Arc<LocalCache>) -> Self {
        let outbox = Arc::new(CopyOutbox::default());
        let listener = outbox.clone();
        // The backup follows the owner's evictions. It sees no reads, so on its own it could evict the hottest values.
        cache.store().listen(move |key, reason| {
            if matches!(reason, EvictionReason::Capacity | EvictionReason::Invalidated)
                && let Ok(key) = Key::copy_from(key)
            {
                listener.push(ChangedKey { key, cause: CopyCause::Removal });
            }
        });
        let parts = Arc::new(CopyParts {
            cluster: host.cluster.clone(),
            ownership: host.ownership.clone(),
            gate: host.gate.clone(),
            cache: cache.clone(),
            contents: StoreContents::default(),
            history: Mutex::default(),
            outbox,
            pinned: PinnedValues::default(),
            backup: Arc::new(LocalBackup::new(host, cache)),
            restored_slots: Counter::default(),
            restored_values: Counter::default(),
            lost_slots: Counter::default(),
        });
        host.cluster.runtime().spawn(CopySender::new(parts.clone()).run());
        Self(parts)
    }

    /// Returns whether the store has all values of `slot`.
    #[inline]
    pub(super) fn is_complete(&self, slot: Slot) -> bool {
        self.0.contents.is_complete(slot)
    }

    /// Returns those of `slots` of which the store may lack values.
    pub(super) fn lacking_values(&self, slots: &SlotSet) -> SlotSet {
        slots.difference(&self.0.contents.complete())
    }

    /// Returns those of `slots` whose missing values are on their way.
    pub(super) fn receiving_values(&self, slots: &SlotSet) -> SlotSet {
        self.lacking_values(slots).difference(&self.0.contents.awaited())
    }

    pub(super) fn is_arriving(&self, slot: Slot) -> bool {
        !self.is_complete(slot) && self.0.contents.present().contains(slot)
    }

    /// Returns whether the previous owner of `slot` pushes its values, so that a miss has to ask it (H1).
    pub(super) fn is_pushed(&self, slot: Slot) -> bool {
        self.0.history.lock().pushed.contains(slot)
    }

    /// Makes sure that the store has the current state of `key`, even if its slot is still arriving.
    pub(super) async fn pull(&self, key: &Key, slot: Slot) -> Result<(), Error> {
        if self.is_complete(slot) { Ok(()) } else { Box::pin(self.0.pull(key, slot)).await }
    }

    #[inline]
    pub(super) fn is_writable(&self, slot: Slot) -> bool {
        self.0.contents.is_writable(slot)
    }

    /// Waits until a write of `slot` could get its copy. Fails if the slot moves on, or at the deadline.
    pub(super) async fn wait_until_writable(&self, slot: Slot, deadline: Instant) -> Result<(), Error> {
        while Instant::now() < deadline {
            let is_writable = self.0.contents.wait_until(|contents| contents.is_writable(slot));
            if timeout(OWNER_CHECK_INTERVAL.min(deadline - Instant::now()), is_writable).await.is_ok() {
                return Ok(());
            }
            if !self.0.ownership.holds(slot) {
                return Err(Error::not_owner());
            }
            self.0.check_not_awaited(slot)?;
        }
        Err(unreachable_error("the key's owner is still restoring its values: nothing was written, try again"))
    }

    /// Keeps an arriving value from replacing the key's new state. Called under the key's lock in the flight table.
    #[inline]
    pub(super) fn note_write(&self, key: &Key, slot: Slot) {
        self.0.contents.note_write(key, slot);
    }

    /// Makes the backup get `key` together with the other keys of the joint commit that is running (K8).
    pub(super) fn note_joint_write(&self, key: &Key) {
        self.0.outbox.push_joint(key.clone().detached());
    }

    /// Copies a key that has changed, without waiting.
    pub(super) fn note_change(&self, key: &Key) {
        self.0.outbox.push(ChangedKey { key: key.clone().detached(), cause: CopyCause::Fill });
    }
}

/// What peers and the rest of the node need.
impl GroupCopies {
    /// Handles a request from the run `from` of a peer.
    pub(super) async fn handle(&self, from: NodeRun, op: BackupOp) -> Result<BackupReply, Error> {
        let CopyParts { cluster, cache, contents, backup, .. } = &*self.0;
        let (sender, incarnation) = &from;
        cluster.hear_run(sender, *incarnation);
        Ok(match op {
            BackupOp::Begin { label, slots, start } => {
                BackupReply::Receipt(backup.begin(from, label, slots, start).await?)
            }
            BackupOp::Announce(labels) => BackupReply::Receipt(backup.record_labels(&from, labels)?),
            BackupOp::Update(update) => BackupReply::Receipt(backup.update(sender, update).await?),
            BackupOp::Find { term, slots } => {
                cluster.identity().observe(term.reading())?;
                self.release_stranded(&slots);
                // In this order, a slot that is just being sealed is either pending or offered.
                let pending = contents.released().intersection(&slots);
                let complete = contents.complete().intersection(&slots);
                let found = backup.find(term, &slots);
                BackupReply::Found(FoundCopies { pending, unsealed: found.unsealed.union(&complete), ..found })
            }
            BackupOp::Fetch { label, slots, position } => {
                let (page, next) = backup.page(label, &slots, position)?;
                BackupReply::Page(page, next)
            }
            BackupOp::Read { label, key } => {
                let mut writer = PageWriter::new(cache);
                writer.add(&key, backup.value(label.id, &key)?, None);
                BackupReply::Page(writer.page, None)
            }
            BackupOp::Locate { term, slots } => BackupReply::Handed(self.hand_over(term, &slots).await?),
            BackupOp::Leave => {
                backup.note_retired(from);
                BackupReply::Receipt(backup.empty_receipt())
            }
            BackupOp::Changes { .. } => return Err(Error::new(ErrorKind::Invalid, "the request is not about copies")),
        })
    }

    /// Returns the value of `key` in the copy `id`, if this node holds that copy or is its owner.
    pub(super) fn peek(&self, id: Version, key: &Key) -> Option<Hit> {
        let CopyParts { cluster, cache, pinned, backup, .. } = &*self.0;
        if let Some(hit) = pinned.get(id, key) {
            return Some(hit);
        }
        if let Ok(held) = backup.value(id, key) {
            return held;
        }
        let is_own_copy = id.incarnation() == cluster.identity().incarnation();
        let own_value = fresh_value(cache.store(), key.as_bytes(), cache.now());
        if is_own_copy { own_value } else { None }
    }

    /// Declares that the store has all values of `slots`, which have just been acquired and are not served yet.
    pub(super) fn mark_complete(&self, slots: &SlotSet) {
        self.0.history.lock().forget_earlier_tenure(slots);
        let arrival = self.0.contents.begin_arrival(slots);
        self.0.end_arrival(arrival);
    }

    /// Returns the labels under which this node has last been able to acknowledge writes of `slots`.
    pub(super) fn own_labels(&self, slots: &SlotSet) -> Vec<(CopyLabel, SlotSet)> {
        self.0.history.lock().opened.within(slots)
    }

    /// Returns the complete copies from which this node has restored some of `slots`.
    pub(super) fn restored_from(&self, slots: &SlotSet) -> Vec<(CopyLabel, SlotSet)> {
        self.0.history.lock().restored.within(slots)
    }

    pub(super) fn count_lost(&self, slots: &SlotSet) {
        self.0.count_lost(slots);
        self.0.history.lock().take_dropped(slots);
    }

    pub(super) fn is_backup_full(&self, slot: Slot) -> bool {
        self.0.outbox.is_backup_full(slot)
    }

    pub(super) fn held_bytes(&self) -> u64 {
        self.0.backup.stores.copies.stats().bytes()
    }

    fn lacking_copy(&self, progress: &CopyProgress) -> SlotSet {
        let view = self.0.cluster.view();
        let owned: SlotSet = Slot::all().filter(|slot| view.is_mine(*slot, &[])).collect();
        // A view that the sender has not seen may have removed a backup.
        if progress.view == view.number() { owned.difference(&progress.copied) } else { owned }
    }

    pub(crate) fn slots(&self) -> CopySlots {
        let is_complete = |copy: &HeldCopy| !copy.is_partial && copy.stage != CopyStage::Staged;
        let held = self.0.backup.with_ledger(|ledger| ledger.held_where(is_complete));
        let lacking = self.lacking_copy(&self.0.outbox.progress());
        CopySlots { lacking, held }
    }

    pub(crate) fn take_lost_slots(&self) -> SlotSet {
        std::mem::take(&mut self.0.history.lock().lost)
    }

    pub(crate) fn stats(&self) -> CopyStats {
        let held = self.0.backup.stores.copies.stats();
        let awaited = self.0.cache.slots_in_use(&self.0.contents.awaited());
        let progress = self.0.outbox.progress();
        let lacking = self.lacking_copy(&progress);
        CopyStats {
            slots_without_copy: lacking.len(),
            slots_without_backup: lacking.intersection(&progress.uncopyable).len(),
            awaited_slots: awaited.len(),
            held_values: held.items(),
            held_bytes: held.bytes(),
            restored_slots: self.0.restored_slots.sum(),
            restored_values: self.0.restored_values.sum(),
            lost_slots: self.0.lost_slots.sum(),
        }
    }

    /// Returns whether some slots are arriving, lack a copy that they are going to get, or are about to change their backup.
    pub(crate) fn is_copying(&self) -> bool {
        let stats = self.stats();
        let is_arriving = self.0.contents.present() != self.0.contents.complete();
        is_arriving || stats.slots_without_copy > stats.slots_without_backup || self.0.outbox.progress().is_moving
    }

    /// Frees up to `entries_max` expired entries of the copies that this node holds.
    pub(super) fn sweep(&self, now: Moment, entries_max: usize) {
        self.0.backup.stores.copies.sweep(now, entries_max);
    }

    /// Stops sending, and frees the copies that this node holds.
    pub(super) fn close(&self) {
        self.0.close();
        self.0.backup.clear();
    }
}

impl Drop for GroupCopies {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl CopyParts {
    /// Sends a request about this group's copies.
    async fn call(&self, to: &str, op: BackupOp, timeout: Duration) -> Result<BackupReply, PeerError> {
        call_backup(&self.cluster, &self.cache, to, op, timeout).await
    }

    async fn call_for_receipt(&self, to: &str, op: BackupOp, timeout: Duration) -> Result<CopyReceipt, PeerError> {
        match self.call(to, op, timeout).await? {
            BackupReply::Receipt(receipt) => Ok(receipt),
            _ => Err(mismatch_error()),
        }
    }

    fn check_not_awaited(&self, slot: Slot) -> Result<(), Error> {
        if self.contents.awaited().contains(slot) {
            return Err(unreachable_error("the nodes that have the key's value are away, and may return: try again"));
        }
        Ok(())
    }

    fn count_lost(&self, slots: &SlotSet) {
        self.lost_slots.add(slots.len() as u64);
        let mut history = self.history.lock();
        history.lost = history.lost.union(slots);
        history.forget_unanswered(slots);
    }

    fn report_loss(&self, slots: &SlotSet, reason: &str) {
        let slots = self.cache.slots_in_use(slots);
        if !slots.is_empty() {
            self.count_lost(&slots);
            tracing::error!(group = %self.cache.name(), slots = slots.len(), "values are lost, because {reason}");
        }
    }

    fn close(&self) {
        self.outbox.close();
        self.contents.close();
    }
}

/// Sends a request about the values of `cache`'s group.
pub(super) async fn call_backup(
    cluster: &Cluster,
    cache: &LocalCache,
    to: &str,
    op: BackupOp,
    timeout: Duration,
) -> Result<BackupReply, PeerError> {
    let call = ControlCall::Backup { group: cache.peer_name().clone(), op };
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
