//! [`ReplicaTracker`] tracks the slots for which this node has every record, and where their replicas are (B1, B4, B6).
//!
//! A slot is not served while some of its records may be elsewhere, because a read could return a value older than an
//! acknowledged write. Recovery is tracked per group and claim term. Losing a slot therefore needs no cleanup: if it
//! comes back, it has a new term. The set of slots recovered in *all* groups is stored with the claims
//! (`claim/slots.rs`).

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    pin::pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::FutureExt;
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use super::{
    Records,
    coverage::{CoverageReports, ReplicaCoverage},
    journal_ids::KnownJournals,
    pieces::{OutgoingValues, SendTurns, ValueAssembler},
    recovery::Recovery,
    senders::ReplicaSenders,
};
use crate::{
    Error, Group, MemberState, Node, Version, View,
    claim::SlotOwnership,
    placement::{Slot, SlotSet},
    version::HybridTime,
};

/// How long a member is tried last after it failed to store a replica. Matches the time that another failed attempt
/// would cost.
const SUSPECT_TIME: Duration = Duration::from_secs(1);

/// Sentinel for "no view". Zero is a valid view number.
const NO_VIEW: u64 = u64::MAX;

/// Tracks the recovery and replication of a node's write-behind records.
pub(crate) struct ReplicaTracker {
    pub(super) records: Arc<dyn Records>,
    /// Whether membership is a static list, so that slots change owner only when the list is edited (B6).
    pub(super) is_static: bool,
    /// The members at the time the previous incarnation stopped (B6).
    pub(super) previous_members: Option<Vec<Arc<str>>>,
    /// Whether the journal had an ID at startup.
    pub(super) had_id: bool,
    pub(super) journals: KnownJournals,
    /// The greatest timestamp in the journal at startup.
    startup_floor: HybridTime,
    /// The groups whose records from earlier runs this run has yet to check, each with the timestamp at which they were
    /// last known to be pending (B5). `None` if the journal does not store that.
    unchecked: Option<Mutex<BTreeMap<Arc<str>, HybridTime>>>,
    /// Members from this node's previous run that may still hold its records. One is removed once it is in a view in
    /// which this node has all records. If it leaves after that, it hands its records over.
    unseen_members: Mutex<BTreeSet<Arc<str>>>,
    /// Those of them that a recovery did not need, because the cluster had gone on without them.
    pub(super) dismissed: Mutex<BTreeSet<Arc<str>>>,
    /// The first peer that was the only one in a view. Its records may have no second copy (B1).
    pub(super) lone_member: OnceLock<Arc<str>>,
    progress: Mutex<RecoveryProgress>,
    /// The number of the view in which writes may be accepted: its member list is on disk, and every record has its
    /// second copy.
    settled_view: AtomicU64,
    replicas: Mutex<ReplicaLocations>,
    suspects: Mutex<HashMap<Arc<str>, Instant>>,
    pub(super) coverage: ReplicaCoverage,
    pub(super) reports: CoverageReports,
    pub(super) partial: ValueAssembler,
    pub(super) outgoing: OutgoingValues,
    pub(super) turns: SendTurns,
    pub(super) senders: ReplicaSenders,
    pub(super) recoveries: Mutex<Vec<Recovery>>,
    /// Departed members that were removed from the journal's member list, but whose replicas a peer may still rely on
    /// (`departed.rs`).
    pub(super) departed: Mutex<BTreeSet<Arc<str>>>,
    /// Whether this incarnation has had all records of its slots at some time since the last group was opened.
    pub(super) has_recovered_once: AtomicBool,
    /// Serializes the opening of write-behind groups.
    pub(crate) opening: Mutex<()>,
    /// Held from checking which node has a slot until the journal is told to start or stop flushing it. Otherwise an
    /// outdated decision could reach the journal after a newer one. Taken before all other locks.
    pub(super) flush_order: Mutex<()>,
    /// The next recovery ID. IDs are never reused, because the task of a replaced recovery may still be running.
    pub(super) next_recovery_id: AtomicU64,
    /// Finished recoveries whose sources can drop their records once this node has replicated them.
    pub(super) pending_cleanup: Mutex<Vec<FinishedRecovery>>,
    pub(super) changed: watch::Sender<()>,
    /// Wakes the record maintenance task.
    pub(super) work: Notify,
}

/// The members that sent records in a finished recovery, with the groups and slots that it covered.
pub(super) struct FinishedRecovery {
    pub(super) sources: BTreeSet<Arc<str>>,
    pub(super) groups: Arc<[Arc<str>]>,
    pub(super) slots: SlotsByTerm,
}

/// The locations of the replicas of this node's records.
#[derive(Default)]
struct ReplicaLocations {
    /// The members that have or may have replicas, by slot.
    holders: HashMap<Slot, SmallVec<[Arc<str>; 2]>>,
    /// The slots whose holders have all records between them. The replica of a single write adds a holder too.
    transferred: SlotSet,
    /// The slots being transferred to a member in full. A slot is removed if it recovers more records during the
    /// transfer.
    in_transfer: SlotSet,
}

#[derive(Default)]
struct RecoveryProgress {
    /// The recovered slots of each group, with their terms. A group is absent until its startup recovery has finished
    /// (B6).
    groups: HashMap<Arc<str>, SlotsByTerm>,
    /// The slots that each group has recovered at any time in this run.
    ever_recovered: HashMap<Arc<str>, SlotSet>,
    /// Incremented whenever records become under-replicated.
    generation: u64,
    /// Incremented whenever a group is opened.
    groups_opened: u64,
}

/// A set of slots, grouped by the term under which this node is or was active for each.
#[derive(Clone, PartialEq, Eq, Default)]
pub(super) struct SlotsByTerm(BTreeMap<Version, SlotSet>);

impl SlotsByTerm {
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
            *term_slots = term_slots.union(slots);
        }
    }
}

impl ReplicaTracker {
    pub(crate) fn new(records: Arc<dyn Records>, is_static: bool) -> Self {
        Self {
            previous_members: records.members(),
            had_id: records.ids().is_some(),
            journals: KnownJournals::new(records.ids()),
            startup_floor: records.floor(),
            unchecked: records.unchecked_groups().map(Mutex::new),
            unseen_members: Mutex::new(records.members().into_iter().flatten().collect()),
            records,
            is_static,
            dismissed: Mutex::default(),
            lone_member: OnceLock::new(),
            progress: Mutex::default(),
            settled_view: AtomicU64::new(NO_VIEW),
            replicas: Mutex::default(),
            suspects: Mutex::default(),
            coverage: ReplicaCoverage::default(),
            reports: CoverageReports::default(),
            partial: ValueAssembler::default(),
            outgoing: OutgoingValues::default(),
            turns: SendTurns::default(),
            senders: ReplicaSenders::default(),
            recoveries: Mutex::default(),
            departed: Mutex::default(),
            has_recovered_once: AtomicBool::new(false),
            opening: Mutex::default(),
            flush_order: Mutex::default(),
            next_recovery_id: AtomicU64::new(0),
            pending_cleanup: Mutex::default(),
            changed: watch::Sender::new(()),
            work: Notify::new(),
        }
    }

    pub(crate) fn records(&self) -> &Arc<dyn Records> {
        &self.records
    }

    /// Returns whether the member list is static, and this node's peers in `view` are those that the journal lists.
    pub(super) fn has_same_static_peers(&self, me: &str, view: &View) -> bool {
        let present: BTreeSet<&str> = view.members().iter().map(|member| &*member.name).collect();
        let is_peer = |name: &&str| *name != me;
        let is_same = |names: &Vec<Arc<str>>| {
            names.iter().map(|name| &**name).filter(is_peer).eq(present.into_iter().filter(is_peer))
        };
        self.is_static && self.previous_members.as_ref().is_some_and(is_same)
    }

    /// Returns whether the journal's member list included this node at startup.
    pub(super) fn was_listed(&self, me: &Arc<str>) -> bool {
        self.previous_members.as_ref().is_some_and(|names| names.contains(me))
    }

    /// Returns whether the journal remembers when each group's records were last known to be pending.
    pub(super) fn tracks_checks(&self) -> bool {
        self.unchecked.is_some()
    }

    /// Returns when the group's records from earlier runs were last known to be pending.
    pub(super) fn pending_at(&self, group: &str) -> HybridTime {
        self.unchecked_since(group).unwrap_or(self.startup_floor)
    }

    /// Like [`Self::pending_at`], but `None` if the group had no records or this run has checked them.
    pub(super) fn unchecked_since(&self, group: &str) -> Option<HybridTime> {
        self.unchecked.as_ref()?.lock().get(group).copied()
    }

    /// Persists that this run has checked the group's records from earlier runs.
    pub(super) async fn mark_checked(&self, group: &Arc<str>) -> Result<(), Error> {
        self.records.mark_checked(group.clone()).await?;
        if let Some(unchecked) = &self.unchecked {
            unchecked.lock().remove(group);
        }
        Ok(())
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
    pub(crate) fn on_group_opened(&self, group: &str, ownership: &SlotOwnership) {
        let mut progress = self.progress.lock();
        progress.groups.remove(group);
        progress.groups_opened += 1;
        drop(progress);
        ownership.reset_recovered();
        self.has_recovered_once.store(false, Ordering::Relaxed);
        self.changed.send_replace(());
        self.work.notify_one();
    }

    /// Marks `slots` as recovered in `groups`, for as long as this node holds each slot under the given term.
    ///
    /// In the same step they become under-replicated, because transfers have skipped their records so far. No write is
    /// accepted until those have replicas (B1).
    pub(super) fn mark_recovered(&self, groups: &[Group], slots: &SlotsByTerm) {
        let mut progress = self.progress.lock();
        progress.generation += 1;
        self.settled_view.store(NO_VIEW, Ordering::Release);
        // Members that held replicas the last time this node owned the slots may have dropped them.
        self.forget_replicas(&slots.all());
        for group in groups {
            progress.groups.entry(group.name().clone()).or_default().add(slots);
            let ever = progress.ever_recovered.entry(group.name().clone()).or_default();
            *ever = ever.union(&slots.all());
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
    pub(super) fn unrecovered(&self, group: &str, slots: &SlotsByTerm) -> (bool, SlotsByTerm) {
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

    /// Returns the previous incarnation's members that may still hold unrecovered records.
    pub(super) fn unseen_members(&self) -> BTreeSet<Arc<str>> {
        self.unseen_members.lock().clone()
    }

    /// Stops treating the members that `is_seen` as possible holders of records from before the restart. Call this once
    /// every group has all its records.
    pub(super) fn mark_members_seen(&self, is_seen: impl Fn(&str) -> bool) {
        let dismissed = self.dismissed.lock().clone();
        self.unseen_members.lock().retain(|name| !is_seen(name) && !dismissed.contains(name));
    }

    /// Returns the counter to pass to [`Self::mark_settled`]. It changes whenever records become under-replicated.
    pub(super) fn generation(&self) -> u64 {
        self.progress.lock().generation
    }

    /// Stops counting on any member to have the records and flush marks of `slots`.
    pub(super) fn forget_replicas(&self, slots: &SlotSet) {
        let mut replicas = self.replicas.lock();
        slots.iter().for_each(|slot| drop(replicas.holders.remove(&slot)));
        replicas.transferred = replicas.transferred.difference(slots);
        replicas.in_transfer = replicas.in_transfer.difference(slots);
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
    pub(super) fn add_replica_holder(&self, slot: Slot, name: &Arc<str>) {
        let mut replicas = self.replicas.lock();
        let slot_holders = replicas.holders.entry(slot).or_default();
        if !slot_holders.contains(name) {
            slot_holders.push(name.clone());
        }
    }

    /// Returns the members that have or may have replicas of `slot`.
    pub(super) fn holders(&self, slot: Slot) -> SmallVec<[Arc<str>; 2]> {
        self.replicas.lock().holders.get(&slot).cloned().unwrap_or_default()
    }

    /// Notes that a transfer of all records in `slots` is starting.
    pub(super) fn start_transfer(&self, slots: &SlotSet) {
        self.replicas.lock().in_transfer = slots.clone();
    }

    /// Adds `name` as a holder of the transferred slots, except those [recovered](Self::mark_recovered)
    /// during the transfer.
    pub(super) fn finish_transfer(&self, name: &Arc<str>, view: &View) {
        let ReplicaLocations { holders, transferred, in_transfer } = &mut *self.replicas.lock();
        *transferred = transferred.union(in_transfer);
        for slot in std::mem::take(in_transfer).iter() {
            let slot_holders = holders.entry(slot).or_default();
            slot_holders.retain(|name| is_staying(view, name));
            if !slot_holders.contains(name) {
                slot_holders.push(name.clone());
            }
        }
    }

    /// Returns whether `slot` was transferred in full, all its holders stay in `view`, and `to` is one of them.
    pub(super) fn is_replicated_to(&self, slot: Slot, to: Option<&str>, view: &View) -> bool {
        let replicas = self.replicas.lock();
        let slot_holders = replicas.holders.get(&slot).map_or(&[][..], |slot_holders| slot_holders);
        let is_holder = to.is_some_and(|to| slot_holders.iter().any(|name| **name == *to));
        let are_staying = slot_holders.iter().all(|name| is_staying(view, name));
        replicas.transferred.contains(slot) && is_holder && are_staying
    }

    /// Lowers the priority of a member that just failed to store a replica.
    pub(super) fn mark_suspect(&self, name: &Arc<str>) {
        let (mut suspects, now) = (self.suspects.lock(), Instant::now());
        suspects.retain(|_, until| now < *until);
        suspects.insert(name.clone(), now + SUSPECT_TIME);
    }

    pub(super) fn is_suspect(&self, name: &str) -> bool {
        self.suspects.lock().get(name).is_some_and(|until| Instant::now() < *until)
    }
}

/// Returns whether `name` is a member that does not drain. The replicas on one that does are replaced before it leaves.
fn is_staying(view: &View, name: &str) -> bool {
    view.members().position(name).is_some_and(|index| view.members()[index].state != MemberState::Draining)
}

impl Node {
    /// Returns whether this node holds `slot` and has recovered all of the group's records in it.
    pub(crate) fn has_recovered_slot(&self, group: &str, slot: Slot) -> bool {
        let has_all = |tracker: &ReplicaTracker| {
            let term = self.ownership().held_term(slot);
            term.is_some_and(|term| tracker.is_recovered(group, slot, term))
        };
        self.replica_tracker().is_some_and(has_all)
    }

    /// Returns whether `slot` can accept writes, which requires its records to be recovered and replicated (B1).
    pub(crate) fn can_accept_records(&self, group: &str, slot: Slot) -> bool {
        let is_settled = || self.replica_tracker().is_some_and(|tracker| tracker.is_settled(self.peek_view().number()));
        is_settled() && self.has_recovered_slot(group, slot)
    }

    /// Waits until a condition on the record or claim state holds. The caller must apply its own timeout.
    pub(crate) async fn wait_for_records(&self, condition: impl Fn() -> bool) {
        let Some(tracker) = self.replica_tracker() else { return };
        loop {
            let (mut recovered, mut claims) = (tracker.changed.subscribe(), self.ownership().changes());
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
        let recovered = self.ownership().recovered();
        // This full scan runs once per view, and again after more slots are recovered.
        recovered.len() >= view.owned_slot_count()
            && Slot::all().all(|slot| recovered.contains(slot) || !view.is_mine(slot, &[]))
            && self.ownership().unrecovered().is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Member, Members, NodeConfig, Ring,
        testing::{clock::TokioClock, fake_peer::FakeNetwork, fake_records::FakeRecords},
    };

    /// Otherwise the source would drop the records and leave them on a single disk.
    #[test]
    fn records_recovered_during_a_transfer_are_replicated_again() {
        let config = NodeConfig {
            name: "a".into(),
            http: "".into(),
            ring: Ring::Slots,
            incarnation: 1,
            seed: 1,
            clock: Arc::new(TokioClock::new()),
            transport: Arc::new(FakeNetwork::with_claims().for_new_node()),
        };
        let members = ["a", "b"].map(|name| Member::new(name, name));
        let node = Node::new(config, Members::new(members).unwrap()).unwrap();
        let (tracker, view, b) =
            (ReplicaTracker::new(Arc::new(FakeRecords::new()), false), node.view(), Arc::from("b"));
        let slots: Vec<Slot> = Slot::all().take(2).collect();
        tracker.start_transfer(&slots.iter().copied().collect());
        tracker.mark_recovered(&[], &SlotsByTerm::from_pairs(vec![(slots[0], Version::ZERO)]));
        tracker.finish_transfer(&b, &view);
        let is_copied = |slot: &Slot| tracker.is_replicated_to(*slot, Some("b"), &view);
        assert_eq!(slots.iter().map(is_copied).collect::<Vec<_>>(), [false, true]);
        tracker.add_replica_holder(slots[0], &b);
        assert!(!is_copied(&slots[0]), "the replica of a write in flight is no transfer");
    }
}
