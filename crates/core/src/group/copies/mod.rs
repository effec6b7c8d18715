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
//! - The backup keeps its copies in a store of their own, which no request reads (`backup/`, `ledger.rs`).
//! - The owner reports which values are read, so that its successor does not evict those (`reads.rs`).
//! - The values of a released slot become one more copy (`parking.rs`).
//! - A new owner finds a copy for `moves/` to fetch, and goes on updating that copy (`refill.rs`). If the previous
//!   owner has failed, it asks all members for the highest label (`restore/`).

mod announcer;
mod backup;
mod confirmation;
mod history;
mod ledger;
mod members;
mod outbox;
mod parking;
mod planner;
mod reads;
mod refill;
mod removals;
mod restore;
mod routes;
mod saving;
mod sender;
mod stores;
mod stream;
mod streams;
mod tenures;

use std::sync::Arc;

use parking_lot::Mutex;

use self::{
    backup::LocalBackup,
    history::SlotHistory,
    ledger::{CopyStage, HeldCopy},
    outbox::{ChangedKey, CopyCause, CopyOutbox, CopyProgress},
    sender::CopySender,
    tenures::SlotTenures,
};
pub(super) use self::{
    confirmation::{CopyBatch, UnconfirmedWrite},
    saving::FrozenCopies,
};
use super::{
    cache::LocalCache,
    host::GroupHost,
    moves::{
        GroupMoves, LocalCopies,
        contents::{EndedSlots, StoreContents},
        page::is_large,
    },
};
use crate::{
    Error, Key, Moment,
    cluster::{CallFailure, CallFailure::Refused, Cluster, NodeRun},
    message::{BackupOp, BackupReply, CopyLabel, EntryPage, FoundCopies, PageRequest, PeerEntry},
    ownership::{SlotGate, SlotOwnership},
    placement::{Slot, SlotSet},
    stats::Counter,
    store::{EvictionReason, Hit, SweepTally},
    types::Refusal,
};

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

/// The second copies of a group with `copies = 2`.
pub struct GroupCopies(Arc<CopyParts>);

/// What a group's requests share with the tasks that send and fetch its copies.
struct CopyParts {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    gate: Arc<SlotGate>,
    cache: Arc<LocalCache>,
    moves: Arc<GroupMoves>,
    contents: Arc<StoreContents>,
    tenures: SlotTenures,
    /// Locked after the contents, and before the backup's ledger.
    history: Mutex<SlotHistory>,
    outbox: Arc<CopyOutbox>,
    backup: Arc<LocalBackup>,
    restored_slots: Counter,
    restored_values: Counter,
    lost_slots: Counter,
}

/// What requests need.
impl GroupCopies {
    /// Starts the task that sends the copies. It ends when this is dropped.
    pub(super) fn start(host: &GroupHost, cache: &Arc<LocalCache>, moves: &Arc<GroupMoves>) -> Self {
        let outbox = Arc::new(CopyOutbox::default());
        let listener = outbox.clone();
        // The backup follows the owner's evictions. On its own it would choose other values, and leave gaps.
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
            moves: moves.clone(),
            contents: moves.contents.clone(),
            tenures: SlotTenures::default(),
            history: Mutex::default(),
            outbox,
            backup: Arc::new(LocalBackup::new(host, cache)),
            restored_slots: Counter::default(),
            restored_values: Counter::default(),
            lost_slots: Counter::default(),
        });
        moves.set_copies(&parts);
        host.cluster.runtime().spawn(CopySender::new(parts.clone()).run());
        Self(parts)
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
        let CopyParts { cluster, contents, backup, .. } = &*self.0;
        Ok(match op {
            BackupOp::Begin { label, slots, start } => {
                BackupReply::Receipt(backup.begin(from, label, slots, start).await?)
            }
            BackupOp::Announce(labels) => BackupReply::Receipt(backup.record_labels(&from, labels)?),
            BackupOp::Update(update) => BackupReply::Receipt(backup.update(&from.0, update)?),
            BackupOp::Find { term, slots } => {
                cluster.identity().observe(term.reading())?;
                self.release_stranded(&slots);
                // In this order, a slot that is just being parked is either pending or offered.
                let pending = contents.released().intersection(&slots);
                let complete = contents.complete().intersection(&slots);
                let found = backup.find(term, &slots);
                BackupReply::Found(FoundCopies { pending, in_own_store: found.in_own_store.union(&complete), ..found })
            }
            BackupOp::Leave => {
                backup.note_retired(from);
                BackupReply::Receipt(backup.empty_receipt())
            }
        })
    }

    pub(super) fn hear_run(&self, (name, incarnation): &NodeRun) {
        self.0.cluster.hear_run(name, *incarnation);
    }

    pub(super) fn page_of_copy(
        &self,
        label: CopyLabel,
        request: PageRequest,
    ) -> Result<(EntryPage, Option<u32>), Error> {
        self.0.page_of_copy(label, request)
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

    /// Like [`own_labels`](Self::own_labels) for released slots, but without those in which a write may yet be
    /// confirmed under a later label.
    pub(super) fn final_labels(&self, slots: &SlotSet) -> Vec<(CopyLabel, SlotSet)> {
        self.own_labels(&slots.difference(&self.0.tenures.being_written(slots)))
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

    /// Returns the entry that this node holds as the backup of the key's owner, and counts nothing.
    pub fn peek_held(&self, key: &[u8]) -> Option<Hit> {
        self.0.backup.stores.copies.peek(key, self.0.cache.now())
    }

    pub(super) fn held_bytes(&self) -> u64 {
        self.0.backup.stores.copies.stats().bytes()
    }

    fn lacking_copy(&self, progress: &CopyProgress) -> SlotSet {
        let view = self.0.cluster.view();
        let owned = view.own_slots();
        // A view that the sender has not seen may have removed a backup.
        if progress.view == view.number() { owned.difference(&progress.copied) } else { owned.clone() }
    }

    /// Like [`stats`](Self::stats), but names the slots.
    pub fn slots(&self) -> CopySlots {
        let is_complete = |copy: &HeldCopy| !copy.is_partial && copy.stage != CopyStage::Staged;
        let held = self.0.backup.with_ledger(|ledger| ledger.held_where(is_complete));
        let lacking = self.lacking_copy(&self.0.outbox.progress());
        CopySlots { lacking, held }
    }

    /// Returns the slots that were reported as lost since the last call.
    pub fn take_lost_slots(&self) -> SlotSet {
        std::mem::take(&mut self.0.history.lock().lost)
    }

    /// Returns the state of the copies.
    pub fn stats(&self) -> CopyStats {
        let held = self.0.backup.stores.copies.stats();
        let awaited = self.0.cache.slots_in_use(&self.0.contents.awaited());
        let progress = self.0.outbox.progress();
        // A slot that waits for saved values has none to copy.
        let lacking = self.lacking_copy(&progress).difference(&self.0.contents.withheld());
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
        let is_arriving = !self.0.contents.arriving_slots().difference(&self.0.contents.refused()).is_empty();
        is_arriving || stats.slots_without_copy > stats.slots_without_backup || self.0.outbox.progress().is_moving
    }

    /// Frees up to `entries_max` expired entries of the copies that this node holds.
    pub(super) fn sweep(&self, now: Moment, entries_max: usize) -> SweepTally {
        self.0.backup.stores.copies.sweep_and_tally(now, entries_max)
    }

    pub(super) fn store(&self) -> &crate::store::MemoryStore {
        &self.0.backup.stores.copies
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

impl LocalCopies for CopyParts {
    fn page_of_copy(&self, label: CopyLabel, request: PageRequest) -> Result<(EntryPage, Option<u32>), Error> {
        Ok(match request {
            PageRequest::Next { slots, position } => self.backup.page(label, &slots, position)?,
            PageRequest::Keys(keys) => (self.backup.page_of_keys(label, &keys)?, None),
            PageRequest::Miss(key) => {
                let mut page = self.backup.page_of_keys(label, &[key])?;
                page.omitted.extend(page.entries.pop_if(|entry| is_large(entry)).map(|entry| entry.key));
                (page, None)
            }
        })
    }

    fn note_arrived(&self, entry: &PeerEntry) {
        // The entry from the store takes no memory of its own.
        if is_large(entry)
            && let Some(hit) = self.cache.peek_main(&entry.key)
            && let Some(stored) = self.cache.describe(&hit, None, self.cache.now())
        {
            self.outbox.push_arrived(stored);
        }
    }
}

impl CopyParts {
    /// Marks `slots` as absent. `save` runs before anybody learns of that.
    fn end_tenure(&self, slots: &SlotSet, save: impl FnOnce(EndedSlots)) {
        let end = |ended: EndedSlots| {
            self.tenures.end(&ended.all);
            save(ended);
        };
        self.contents.end(slots, |key| self.cache.slot_of(key), end);
    }

    fn count_lost(&self, slots: &SlotSet) {
        self.lost_slots.add(slots.len() as u64);
        let mut history = self.history.lock();
        history.lost.insert_all(slots);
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

/// Returns whether a member has said that it accepts no copies of the group.
fn accepts_no_copies(failure: &CallFailure) -> bool {
    matches!(failure, Refused(Refusal::NoGroup | Refusal::NoCopies | Refusal::Leaving))
}
