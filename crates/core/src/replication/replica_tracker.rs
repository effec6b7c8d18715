//! [`ReplicaTracker`] tracks the slots for which this node has every record, and where their replicas are (B1, B4, B6).
//!
//! A slot is not served while some of its records may be elsewhere, because a read could return a value older than an
//! acknowledged write. Recovery is tracked per group and claim term. Losing a slot therefore needs no cleanup: if it
//! comes back, it has a new term. The set of slots recovered in *all* groups is stored with the claims
//! (`ownership/slots.rs`).

use std::{
    collections::{BTreeMap, HashMap},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use smallvec::SmallVec;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use super::{coverage::ReplicaCoverage, senders::ReplicaSenders};
use crate::{
    Group, MemberState, Version, View,
    group::GroupRegistry,
    message::RecordId,
    ownership::SlotOwnership,
    placement::{Slot, SlotSet},
    replication::Records,
};

/// The lease that sets the poll rate when no group uses stand-ins. Lost replicas are still restored within seconds.
const FALLBACK_LEASE: Duration = Duration::from_secs(20);

/// Sentinel for "no view". Zero is a valid view number.
const NO_VIEW: u64 = u64::MAX;

/// Tracks the recovery and replication of a node's write-behind records.
pub(super) struct ReplicaTracker {
    ownership: Arc<SlotOwnership>,
    pub(super) records: Arc<dyn Records>,
    progress: Mutex<RecoveryProgress>,
    /// The number of the view in which writes may be accepted: its member list is on disk, and every record has its
    /// second copy.
    settled_view: AtomicU64,
    replicas: Mutex<ReplicaLocations>,
    pub(super) coverage: ReplicaCoverage,
    pub(super) senders: ReplicaSenders,
    /// Held from checking which node has a slot until the journal is told to start or stop flushing it. Otherwise an
    /// outdated decision could reach the journal after a newer one. Taken before all other locks.
    flush_order: Mutex<()>,
    pub(super) changed: watch::Sender<()>,
    /// Wakes the record maintenance task.
    pub(super) work: Notify,
}

/// The locations of the replicas of this node's records.
#[derive(Default)]
struct ReplicaLocations {
    /// The members that have or may have replicas, by slot.
    replica_nodes: HashMap<Slot, SmallVec<Arc<str>, 2>>,
    /// The slots whose replica nodes have all records between them. The replica of a single write adds a node too.
    transferred: SlotSet,
    /// The slots being transferred to a member in full. A slot is removed if it recovers more records during the
    /// transfer.
    in_transfer: SlotSet,
}

#[derive(Default)]
struct RecoveryProgress {
    /// The recovered slots of each group, with their terms. A group is absent until its startup recovery has finished
    /// (B6).
    groups: HashMap<Arc<str>, TermSlots>,
    /// The slots that each group has recovered at any time in this run.
    ever_recovered: HashMap<Arc<str>, SlotSet>,
    /// Incremented whenever records become under-replicated.
    generation: u64,
    /// Incremented whenever a group is opened.
    groups_opened: u64,
}

/// A set of slots, grouped by the term under which this node is or was active for each.
#[derive(Clone, PartialEq, Eq, Default)]
pub(super) struct TermSlots(BTreeMap<Version, SlotSet>);

impl TermSlots {
    pub(super) fn from_pairs(pairs: Vec<(Slot, Version)>) -> Self {
        let mut terms = Self::default();
        pairs.into_iter().for_each(|(slot, term)| terms.0.entry(term).or_default().insert(slot));
        terms
    }

    pub(super) fn pairs(&self) -> Vec<(Slot, Version)> {
        self.0.iter().flat_map(|(term, slots)| slots.iter().map(|slot| (slot, *term))).collect()
    }

    pub(super) fn all(&self) -> SlotSet {
        self.0.values().fold(SlotSet::default(), |all, slots| all.union(slots))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn contains(&self, slot: Slot, term: Version) -> bool {
        self.0.get(&term).is_some_and(|slots| slots.contains(slot))
    }

    /// Returns the slots that `other` does not contain under the same term.
    pub(super) fn difference(&self, other: &Self) -> Self {
        self.map_slots(|term, slots| other.0.get(term).map_or_else(|| slots.clone(), |theirs| slots.difference(theirs)))
    }

    /// Returns the entries that are in `slots`.
    pub(super) fn intersection(&self, slots: &SlotSet) -> Self {
        self.map_slots(|_, term_slots| term_slots.intersection(slots))
    }

    fn map_slots(&self, change: impl Fn(&Version, &SlotSet) -> SlotSet) -> Self {
        let changed = self.0.iter().map(|(term, slots)| (*term, change(term, slots)));
        Self(changed.filter(|(_, slots)| !slots.is_empty()).collect())
    }

    /// Adds the slots of `other`, replacing their earlier terms.
    fn add(&mut self, other: &Self) {
        let all = other.all();
        *self = self.map_slots(|_, slots| slots.difference(&all));
        for (term, slots) in &other.0 {
            let term_slots = self.0.entry(*term).or_default();
            term_slots.insert_all(slots);
        }
    }
}

impl ReplicaTracker {
    pub(super) fn new(ownership: Arc<SlotOwnership>, records: Arc<dyn Records>) -> Self {
        Self {
            ownership,
            records,
            progress: Mutex::default(),
            settled_view: AtomicU64::new(NO_VIEW),
            replicas: Mutex::default(),
            coverage: ReplicaCoverage::default(),
            senders: ReplicaSenders::default(),
            flush_order: Mutex::default(),
            changed: watch::Sender::new(()),
            work: Notify::new(),
        }
    }

    /// Runs a journal `call`, holding `flush_order` during its first poll. The journal queues the operation in that
    /// poll, so operations are queued in the order in which they were decided.
    pub(super) async fn call_journal_in_order<T>(&self, call: impl Future<Output = T>) -> T {
        let mut call = pin!(call);
        let immediate = {
            let _order = self.flush_order.lock();
            call.as_mut().now_or_never()
        };
        match immediate {
            Some(result) => result,
            None => call.await,
        }
    }

    /// Notes that another node served `slots` under the claim version `term`. It may have flushed and overwritten
    /// records that this node recovered before then, so this node stops reporting those as unflushed (B5).
    pub(super) fn forget_recoveries_before(&self, term: Version, slots: &SlotSet) {
        for recovered in self.progress.lock().groups.values_mut() {
            *recovered = recovered.map_slots(|own, all| if *own < term { all.difference(slots) } else { all.clone() });
        }
    }

    /// Restarts recovery for a newly opened group. Peers may hold its records, and any recovered earlier were never
    /// scheduled for flushing.
    pub(crate) fn on_group_opened(&self, group: &str) {
        let mut progress = self.progress.lock();
        progress.groups.remove(group);
        progress.groups_opened += 1;
        drop(progress);
        self.ownership.slots().reset_recovered();
    }

    /// Marks `slots` as recovered in `groups`, for as long as this node holds each slot under the given term.
    ///
    /// In the same step they become under-replicated, because transfers have skipped their records so far. No write is
    /// accepted until those have replicas (B1).
    pub(super) fn mark_recovered(&self, groups: &[Group], slots: &TermSlots) {
        let mut progress = self.progress.lock();
        progress.generation += 1;
        self.settled_view.store(NO_VIEW, Ordering::Release);
        // Members that held replicas the last time this node owned the slots may have dropped them.
        self.forget_replicas(&slots.all());
        for group in groups {
            progress.groups.entry(group.name().clone()).or_default().add(slots);
            let ever = progress.ever_recovered.entry(group.name().clone()).or_default();
            ever.insert_all(&slots.all());
        }
        drop(progress);
        self.changed.send_replace(());
    }

    /// Returns how many times a group was opened. Compare it before and after iterating over the groups to detect a
    /// missed one.
    pub(super) fn groups_opened(&self) -> u64 {
        self.progress.lock().groups_opened
    }

    /// Returns whether the group's records in `slot` were recovered under `term`.
    pub(super) fn is_recovered(&self, group: &str, slot: Slot, term: Version) -> bool {
        self.progress.lock().groups.get(group).is_some_and(|recovered| recovered.contains(slot, term))
    }

    /// Returns whether the group's startup recovery has finished, and the subset of `slots` that still needs recovery.
    pub(super) fn unrecovered(&self, group: &str, slots: &TermSlots) -> (bool, TermSlots) {
        let progress = self.progress.lock();
        let recovered = progress.groups.get(group);
        (recovered.is_some(), recovered.map_or_else(|| slots.clone(), |recovered| slots.difference(recovered)))
    }

    /// Returns the slots that the group has recovered at any time in this run.
    pub(super) fn ever_recovered(&self, group: &str) -> SlotSet {
        self.progress.lock().ever_recovered.get(group).cloned().unwrap_or_default()
    }

    /// Returns whether all `groups` have finished their startup recovery (B6).
    pub(super) fn is_startup_recovery_done(&self, groups: &[Group]) -> bool {
        let progress = self.progress.lock();
        groups.iter().all(|group| progress.groups.contains_key(group.name()))
    }

    /// Returns the counter to pass to [`Self::mark_settled`]. It changes whenever records become under-replicated.
    pub(super) fn generation(&self) -> u64 {
        self.progress.lock().generation
    }

    /// Stops counting on any member to have the records and flush marks of `slots`.
    pub(super) fn forget_replicas(&self, slots: &SlotSet) {
        let mut replicas = self.replicas.lock();
        slots.iter().for_each(|slot| drop(replicas.replica_nodes.remove(&slot)));
        replicas.transferred.remove_all(slots);
        replicas.in_transfer.remove_all(slots);
        drop(replicas);
        self.coverage.invalidate(slots);
    }

    /// Marks replication as complete under `view`, unless [`Self::mark_recovered`] was called after `generation` was
    /// read.
    pub(super) fn mark_settled(&self, view: u64, generation: u64) {
        let progress = self.progress.lock();
        if progress.generation == generation {
            self.settled_view.store(view, Ordering::Release);
        }
        drop(progress);
        self.changed.send_replace(());
    }

    pub(super) fn is_settled(&self, view: u64) -> bool {
        self.settled_view.load(Ordering::Acquire) == view
    }

    /// Notes that member `name` has or may have replicas of `slot`.
    pub(super) fn add_replica_node(&self, slot: Slot, name: &Arc<str>) {
        let mut replicas = self.replicas.lock();
        let nodes = replicas.replica_nodes.entry(slot).or_default();
        if !nodes.contains(name) {
            nodes.push(name.clone());
        }
    }

    /// Returns the members that have or may have replicas of `slot`.
    pub(super) fn replica_nodes(&self, slot: Slot) -> SmallVec<Arc<str>, 2> {
        self.replicas.lock().replica_nodes.get(&slot).cloned().unwrap_or_default()
    }

    /// Notes that a transfer of all records in `slots` is starting.
    pub(super) fn start_transfer(&self, slots: &SlotSet) {
        self.replicas.lock().in_transfer = slots.clone();
    }

    /// Adds `name` as a replica node of the transferred slots, except those [recovered](Self::mark_recovered)
    /// during the transfer.
    pub(super) fn finish_transfer(&self, name: &Arc<str>, view: &View) {
        let ReplicaLocations { replica_nodes, transferred, in_transfer } = &mut *self.replicas.lock();
        transferred.insert_all(in_transfer);
        for slot in std::mem::take(in_transfer).iter() {
            let nodes = replica_nodes.entry(slot).or_default();
            nodes.retain(|name| is_staying(view, name));
            if !nodes.contains(name) {
                nodes.push(name.clone());
            }
        }
    }

    /// Returns whether `slot` was transferred in full, all its replica nodes stay in `view`, and `to` is one of them.
    pub(super) fn is_replicated_to(&self, slot: Slot, to: Option<&str>, view: &View) -> bool {
        let replicas = self.replicas.lock();
        let nodes = replicas.replica_nodes.get(&slot).map_or(&[][..], |nodes| nodes);
        let has_replicas = to.is_some_and(|to| nodes.iter().any(|name| **name == *to));
        let are_staying = nodes.iter().all(|name| is_staying(view, name));
        replicas.transferred.contains(slot) && has_replicas && are_staying
    }

    /// Returns whether this node holds `slot` and has recovered all of the group's records in it.
    pub(crate) fn has_recovered_slot(&self, group: &str, slot: Slot) -> bool {
        self.ownership.held_term(slot).is_some_and(|term| self.is_recovered(group, slot, term))
    }

    /// Waits until a condition on the record or claim state holds. The caller must apply its own timeout.
    pub(crate) async fn wait_for_records(&self, condition: impl Fn() -> bool) {
        loop {
            let (mut recovered, mut claims) = (self.changed.subscribe(), self.ownership.signals.changes());
            if condition() {
                return;
            }
            tokio::select! {
                // The senders live as long as the node.
                _ = recovered.changed() => {}
                _ = claims.changed() => {}
            }
        }
    }

    /// Returns whether this node is active for every slot that it owns in `view` and has recovered their records.
    pub(super) fn has_all_records(&self, view: &View) -> bool {
        let recovered = self.ownership.slots().recovered();
        // This full scan runs once per view, and again after more slots are recovered.
        recovered.len() >= view.owned_slot_count()
            && view.own_slots().iter().all(|slot| recovered.contains(slot))
            && self.ownership.slots().unrecovered().is_empty()
    }

    /// Returns whether this node has all records of its slots, each with a replica on a member of `view`.
    pub(super) fn is_replicated(&self, view: &View) -> bool {
        // Check recovery first: the step that marks slots as recovered also makes them under-replicated.
        self.has_all_records(view) && self.is_settled(view.number())
    }

    /// Schedules a journaled write to be sent to the origin. Does nothing if this node has lost the slot, or has
    /// regained it and is still fetching its records. The node that fetches them decides whether to send this one.
    pub(crate) fn schedule_flush(&self, id: &RecordId) {
        let (slot, ownership) = (id.place.slot, &self.ownership);
        let _order = self.flush_order.lock();
        let is_active = ownership.holds(slot) || self.active_slots().contains(slot);
        if is_active && self.has_recovered_slot(&id.place.group, slot) {
            self.records.recorded(id);
        }
    }

    /// Stops new flushes of `slots` (C2). Flushes in flight finish before this node reports the slots' records.
    pub(crate) fn stop_flushing(&self, slots: &SlotSet) {
        if !slots.is_empty() {
            let (records, slots) = (self.records.clone(), Arc::new(slots.clone()));
            let mut release = async move { records.release(slots, Instant::now()).await }.boxed();
            // Poll once inline, which stops the flushers. A spawned task might not run until after the next flush, or
            // after the slots have returned.
            if (&mut release).now_or_never().is_none() {
                tokio::spawn(release);
            }
        }
    }

    /// Stops flushing the `slots` that this node is not active for. If they return, recovery restarts their flushes.
    pub(crate) fn stop_flushing_inactive_slots(&self, slots: &SlotSet) {
        let _order = self.flush_order.lock();
        self.stop_flushing(&slots.difference(&self.active_slots()));
    }

    /// Returns the slots that this node holds and has not lost in a view change.
    pub(super) fn active_slots(&self) -> SlotSet {
        self.ownership.unclaimed().difference(&self.ownership.lost())
    }

    pub(super) fn lock_flush_order(&self) -> MutexGuard<'_, ()> {
        self.flush_order.lock()
    }

    /// Waits until a write-behind group is open and returns the shortest stand-in lease of such groups.
    ///
    /// If none uses stand-ins, returns a fallback, because polling also detects replicas lost with a disk.
    pub(super) async fn wait_for_stand_in_lease(&self, groups: &GroupRegistry) -> Duration {
        loop {
            let mut opened = self.changed.subscribe();
            if let Some(lease) = groups.write_behind_lease() {
                return lease;
            }
            if !groups.writing_behind().is_empty() {
                return FALLBACK_LEASE;
            }
            // Cannot fail, because the node owns the sender.
            drop(opened.changed().await);
        }
    }
}

/// Returns whether `name` is a member that does not drain. The replicas on one that does are replaced before it leaves.
pub(super) fn is_staying(view: &View, name: &str) -> bool {
    view.members().position(name).is_some_and(|index| view.members()[index].state != MemberState::Draining)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        NodeConfig,
        cluster::Cluster,
        testing::{
            fake_peer::FakeNetwork,
            fake_records::FakeRecords,
            node::{members, node_config},
        },
    };

    /// Otherwise the source would drop the records and leave them on a single disk.
    #[test]
    fn records_recovered_during_a_transfer_are_replicated_again() {
        let config = NodeConfig { seed: 1, ..node_config("a", FakeNetwork::with_claims().for_new_node()) };
        let cluster = Arc::new(Cluster::new(config, members(&["a", "b"]), 1).unwrap());
        let (ownership, view, b) = (Arc::new(SlotOwnership::new(cluster.name())), cluster.view(), Arc::from("b"));
        let tracker = ReplicaTracker::new(ownership, Arc::new(FakeRecords::new()));
        let slots: Vec<Slot> = Slot::all().take(2).collect();
        tracker.start_transfer(&slots.iter().copied().collect());
        tracker.mark_recovered(&[], &TermSlots::from_pairs(vec![(slots[0], Version::ZERO)]));
        tracker.finish_transfer(&b, &view);
        let is_copied = |slot: &Slot| tracker.is_replicated_to(*slot, Some("b"), &view);
        assert_eq!(slots.iter().map(is_copied).collect::<Vec<_>>(), [false, true]);
        tracker.add_replica_node(slots[0], &b);
        assert!(!is_copied(&slots[0]), "the replica of a write in flight is no transfer");
    }
}
