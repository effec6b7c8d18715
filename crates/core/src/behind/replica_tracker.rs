//! [`ReplicaTracker`]: of which slots this node has all the records that there are, and where their second copies are (rules B1, B4 and B6).
//!
//! A slot whose records may be elsewhere is not answered for: what would be answered, or loaded, might be older than a write that was
//! acknowledged. That this node has them is known of each group under the term of its claim, so that nothing has to be said when it loses the
//! slot: the next time that it acts for it, it does so under another. Of which slots it has those of all groups is kept beside the claims
//! (`claim/slots.rs`).

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use super::{
    Records,
    coverage::{CoverageReports, ReplicaCoverage},
    pieces::ValueAssembler,
    recovery::Recovery,
};
use crate::{
    Group, Node, Version, View,
    claim::SlotOwnership,
    placement::{Slot, SlotSet},
    version::HybridTime,
};

/// How long a member is asked last to keep copies that could not, as long as it takes to find out again.
const SUSPECT_TIME: Duration = Duration::from_secs(1);

/// No view: they are numbered from 0.
const NO_VIEW: u64 = u64::MAX;

/// What a node knows of the records that there are.
pub(crate) struct ReplicaTracker {
    pub(super) records: Arc<dyn Records>,
    /// Nobody joins or leaves but by somebody's writing it into a list: who owns a slot has owned it all along (rule B6).
    pub(super) is_static: bool,
    /// The members that there were when the last run of this node ended (rule B6).
    pub(super) previous_members: Option<Vec<Arc<str>>>,
    /// How far the journal had come when this node started.
    pub(super) startup_floor: HybridTime,
    /// Those of them that have not been members since this node had all records for the first time: who was has handed on what it had when it
    /// left.
    unseen_members: Mutex<BTreeSet<Arc<str>>>,
    progress: Mutex<RecoveryProgress>,
    /// The number of the view whose members are remembered, and under which everything is on as many disks as it has to be.
    settled_view: AtomicU64,
    replicas: Mutex<ReplicaLocations>,
    suspects: Mutex<HashMap<Arc<str>, Instant>>,
    pub(super) coverage: ReplicaCoverage,
    pub(super) reports: CoverageReports,
    pub(super) partial: ValueAssembler,
    pub(super) recoveries: Mutex<Vec<Recovery>>,
    /// Members that have left and that the journal has forgotten, while a peer may still rely on their copies (`departed.rs`).
    pub(super) departed: Mutex<BTreeSet<Arc<str>>>,
    /// Held from the decision to stop flushers until they are stopped, so that a late stop does not undo a takeover.
    pub(super) flush_order: Mutex<()>,
    /// The next gathering's number. None is reused: the task of a gathering that was replaced may still be running.
    pub(super) next_recovery_id: AtomicU64,
    /// Members that told what they have of slots, which need not keep it once it is where it has to be.
    pub(super) pending_cleanup: Mutex<Vec<FinishedRecovery>>,
    pub(super) changed: watch::Sender<()>,
    /// There is something new to do for who keeps records.
    pub(super) work: Notify,
}

/// Who told what they have of slots, of which groups, and under which terms this node acts for those.
pub(super) struct FinishedRecovery {
    pub(super) sources: BTreeSet<Arc<str>>,
    pub(super) groups: Arc<[Arc<str>]>,
    pub(super) slots: SlotsByTerm,
}

/// Where the second copies of this node's records are.
#[derive(Default)]
struct ReplicaLocations {
    /// Members that have or may have some, by slot.
    holders: HashMap<Slot, SmallVec<[Arc<str>; 2]>>,
    /// Slots of which all records are on their way to a member. One that gets more from elsewhere meanwhile is none of them any more.
    in_transfer: SlotSet,
}

#[derive(Default)]
struct RecoveryProgress {
    /// Of which slots all records of a group are here, or were under an earlier term. Of a group that is not in it those are not here that could
    /// be had at the start of this run (rule B6).
    groups: HashMap<Arc<str>, SlotsByTerm>,
    /// How often it came to be that records are not on as many disks as they have to be.
    generation: u64,
    /// How often a group was opened.
    groups_opened: u64,
}

/// Slots, each once, by the terms under which a node acts for them, or did.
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

    /// Those that the other does not have under the same term.
    pub(super) fn difference(&self, other: &Self) -> Self {
        self.map_slots(|term, slots| other.0.get(term).map_or_else(|| slots.clone(), |theirs| slots.difference(theirs)))
    }

    /// Those of these slots.
    pub(super) fn intersection(&self, slots: &SlotSet) -> Self {
        self.map_slots(|_, term_slots| term_slots.intersection(slots))
    }

    fn map_slots(&self, change: impl Fn(&Version, &SlotSet) -> SlotSet) -> Self {
        let changed = self.0.iter().map(|(term, slots)| (*term, change(term, slots)));
        Self(changed.filter(|(_, slots)| !slots.is_empty()).collect())
    }

    /// These slots are under these terms from now on.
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
            startup_floor: records.floor(),
            unseen_members: Mutex::new(records.members().into_iter().flatten().collect()),
            records,
            is_static,
            progress: Mutex::default(),
            settled_view: AtomicU64::new(NO_VIEW),
            replicas: Mutex::default(),
            suspects: Mutex::default(),
            coverage: ReplicaCoverage::default(),
            reports: CoverageReports::default(),
            partial: ValueAssembler::default(),
            recoveries: Mutex::default(),
            departed: Mutex::default(),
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

    /// Another group has opened, whose records may be elsewhere. What was gathered of it before then was taken up by nobody.
    pub(crate) fn on_group_opened(&self, group: &str, ownership: &SlotOwnership) {
        let mut progress = self.progress.lock();
        progress.groups.remove(group);
        progress.groups_opened += 1;
        drop(progress);
        ownership.reset_recovered();
        self.changed.send_replace(());
        self.work.notify_one();
    }

    /// All records that these groups have of these slots are here, each for as long as this node acts for the slot under this term.
    pub(super) fn mark_recovered(&self, groups: &[Group], slots: &SlotsByTerm) {
        let mut progress = self.progress.lock();
        for group in groups {
            progress.groups.entry(group.name().clone()).or_default().add(slots);
        }
        drop(progress);
        self.changed.send_replace(());
    }

    /// How often a group was opened: who has looked at all of them before may have missed one.
    pub(super) fn groups_opened(&self) -> u64 {
        self.progress.lock().groups_opened
    }

    /// Whether all records that a group has of a slot were here when this node acted for it under this term.
    pub(super) fn is_recovered(&self, group: &str, slot: Slot, term: Version) -> bool {
        self.progress.lock().groups.get(group).is_some_and(|recovered| recovered.contains(slot, term))
    }

    /// Those of some slots of which this node does not have all records of a group, and whether it had any of it in this run.
    pub(super) fn unrecovered(&self, group: &str, slots: &SlotsByTerm) -> (bool, SlotsByTerm) {
        let progress = self.progress.lock();
        let recovered = progress.groups.get(group);
        (recovered.is_some(), recovered.map_or_else(|| slots.clone(), |recovered| slots.difference(recovered)))
    }

    /// Whether what could be had at the start of this run was had of these groups (rule B6).
    pub(super) fn is_startup_recovery_done(&self, groups: &[Group]) -> bool {
        let progress = self.progress.lock();
        groups.iter().all(|group| progress.groups.contains_key(group.name()))
    }

    /// Members that there were when the last run ended, and of whom this one has not had everything.
    pub(super) fn unseen_members(&self) -> BTreeSet<Arc<str>> {
        self.unseen_members.lock().clone()
    }

    /// This node has all records of all groups under this view.
    pub(super) fn mark_members_seen(&self, view: &View) {
        self.unseen_members.lock().retain(|name| view.members().position(name).is_none());
    }

    /// How often it came to be that records are not where they have to be: for [`mark_settled`](Self::mark_settled).
    pub(super) fn generation(&self) -> u64 {
        self.progress.lock().generation
    }

    /// Records of slots that this node gained are not where they have to be. Nothing is taken down until they are (rule B1).
    pub(super) fn mark_unreplicated(&self, slots: &SlotSet) {
        let mut progress = self.progress.lock();
        progress.generation += 1;
        self.settled_view.store(NO_VIEW, Ordering::Release);
        // Who had them when this node acted for the slots before may have dropped them.
        let mut replicas = self.replicas.lock();
        slots.iter().for_each(|slot| drop(replicas.holders.remove(&slot)));
        replicas.in_transfer = replicas.in_transfer.difference(slots);
        drop(replicas);
        self.coverage.invalidate(slots);
    }

    /// Everything is as it has to be under the view of this number, unless something was [unsettled](Self::mark_unreplicated) since then.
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

    /// A member has copies of records of a slot, or may have.
    pub(super) fn add_holder(&self, slot: Slot, name: &Arc<str>) {
        let mut replicas = self.replicas.lock();
        let slot_holders = replicas.holders.entry(slot).or_default();
        if !slot_holders.contains(name) {
            slot_holders.push(name.clone());
        }
    }

    /// Members that have or may have copies of records of a slot.
    pub(super) fn holders(&self, slot: Slot) -> SmallVec<[Arc<str>; 2]> {
        self.replicas.lock().holders.get(&slot).cloned().unwrap_or_default()
    }

    /// All records that there are of these slots are about to be brought to a member.
    pub(super) fn start_transfer(&self, slots: &SlotSet) {
        self.replicas.lock().in_transfer = slots.clone();
    }

    /// The member has them. It does not have all of those slots that were [unsettled](Self::mark_unreplicated) meanwhile.
    pub(super) fn finish_transfer(&self, name: &Arc<str>, view: &View) {
        let ReplicaLocations { holders, in_transfer } = &mut *self.replicas.lock();
        for slot in std::mem::take(in_transfer).iter() {
            let slot_holders = holders.entry(slot).or_default();
            slot_holders.retain(|name| view.members().position(name).is_some());
            if !slot_holders.contains(name) {
                slot_holders.push(name.clone());
            }
        }
    }

    /// Whether all records of a slot have copies at members of the view, and this one is to have those that come.
    pub(super) fn is_replicated_to(&self, slot: Slot, to: Option<&str>, view: &View) -> bool {
        let replicas = self.replicas.lock();
        let slot_holders = replicas.holders.get(&slot).map_or(&[][..], |slot_holders| slot_holders);
        let is_holder = to.is_some_and(|to| slot_holders.iter().any(|name| **name == *to));
        is_holder && slot_holders.iter().all(|name| view.members().position(name).is_some())
    }

    /// A member could not keep a copy just now.
    pub(super) fn mark_suspect(&self, name: &Arc<str>) {
        let (mut suspects, now) = (self.suspects.lock(), Instant::now());
        suspects.retain(|_, until| now < *until);
        suspects.insert(name.clone(), now + SUSPECT_TIME);
    }

    pub(super) fn is_suspect(&self, name: &str) -> bool {
        self.suspects.lock().get(name).is_some_and(|until| Instant::now() < *until)
    }
}

impl Node {
    /// Whether this node has all records that a group has of a slot that it acts for.
    pub(crate) fn has_recovered_slot(&self, group: &str, slot: Slot) -> bool {
        let has_all = |tracker: &ReplicaTracker| {
            let term = self.ownership().held_term(slot);
            term.is_some_and(|term| tracker.is_recovered(group, slot, term))
        };
        self.replica_tracker().is_some_and(has_all)
    }

    /// Whether writes of a slot can be taken down: all its records are here, and on as many disks as they have to be (rule B1).
    pub(crate) fn can_accept_records(&self, group: &str, slot: Slot) -> bool {
        let is_settled = || self.replica_tracker().is_some_and(|tracker| tracker.is_settled(self.peek_view().number()));
        is_settled() && self.has_recovered_slot(group, slot)
    }

    /// Waits until it is so, of what is known of records. Who waits has a deadline of its own.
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

    /// Whether this node acts for all slots that a view says are its own, and has all their records.
    pub(super) fn has_all_records(&self, view: &View) -> bool {
        let recovered = self.ownership().recovered();
        // Looked through once for each view, and for slots that were gathered since.
        recovered.len() >= view.owned_slot_count()
            && Slot::all().all(|slot| recovered.contains(slot) || !view.is_mine(slot, &[]))
            && self.ownership().unrecovered().is_empty()
    }
}

#[cfg(all(test, feature = "testing"))]
mod tests {
    use super::*;
    use crate::{
        Member, Members, NodeConfig, Ring,
        testing::{clock::TokioClock, fake_peer::FakeNetwork, fake_records::FakeRecords},
    };

    /// Else the node that told of them would forget them, and they would be on one disk only.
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
        tracker.mark_unreplicated(&slots[..1].iter().copied().collect());
        tracker.finish_transfer(&b, &view);
        let is_copied = |slot: &Slot| tracker.is_replicated_to(*slot, Some("b"), &view);
        assert_eq!(slots.iter().map(is_copied).collect::<Vec<_>>(), [false, true]);
    }
}
