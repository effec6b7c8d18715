//! Complete copies: of which slots a member has copies of all records and marks that their owner has, so that it may answer for the owner
//! while that can't be reached (rule S1).
//!
//! The owner knows ([`ReplicaCoverage`]); who may have to stand in asks it, some times in a lease, and remembers what it heard ([`CoverageReports`]). What
//! the owner says is true of the moment at which it answers. The asker counts `hot_lease` from when it *asked*, which is earlier, as who
//! is lent a copy does (rule L1): every write that was acknowledged before it asked is among its records or at the origin. So nothing
//! that it answers with has been out of date for longer than `hot_lease`, whatever has become of the owner since.
//!
//! **What a member has dropped it tells with its next question**, and after a start that it may have dropped everything: the owner then
//! knows that its copies are not there any more, and brings them anew.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep, sleep_until},
};

use super::{Holder, Record, ReplicaTracker};
use crate::{
    Moment, Node, Version, View,
    claim::{SlotCall, SlotReply},
    placement::{Slot, SlotSet, SlotsBy},
};

/// How often a member asks within a lease: for three quarters of one at least it can stand in for an owner that dies.
const POLLS_PER_LEASE: u32 = 4;

/// What takes the place of a lease where stand-ins don't answer: lost copies are made anew within some seconds.
const FALLBACK_LEASE: Duration = Duration::from_secs(20);

/// The shortest time between two questions: of a shorter lease little is left once the answer is there.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// How often the owner looks whether copies are incomplete. Most are complete once the copies of a view are made; others are so when one
/// had to go elsewhere, or a member has started anew.
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);

/// At the owner: which member has copies of everything.
#[derive(Default)]
pub(super) struct ReplicaCoverage(Mutex<CoverageTable>);

#[derive(Default)]
struct CoverageTable {
    targets: HashMap<Slot, ReplicaTarget>,
    /// Those of which all is there, by the member that has it.
    complete: SlotsBy<Arc<str>>,
    /// How often some may have become incomplete.
    generation: u64,
}

#[derive(Clone)]
struct ReplicaTarget {
    name: Arc<str>,
    /// They are on their way until then. What is written meanwhile goes there too.
    is_complete: bool,
}

impl CoverageTable {
    /// Changes which member has the copies of slots, and nothing else does. Slots that change alike go from set to set together.
    fn set(&mut self, slots: &[Slot], target: Option<&ReplicaTarget>) {
        let covering_member = |target: &ReplicaTarget| target.is_complete.then(|| target.name.clone());
        let after = target.and_then(covering_member);
        let mut moved: HashMap<Option<Arc<str>>, SlotSet> = HashMap::new();
        for slot in slots {
            let before = match target {
                Some(target) => self.targets.insert(*slot, target.clone()),
                None => self.targets.remove(slot),
            };
            let before = before.as_ref().and_then(covering_member);
            if before != after {
                moved.entry(before).or_default().insert(*slot);
            }
        }
        for (before, slots) in moved {
            self.complete.move_slots(&slots, before, after.clone());
        }
    }

    fn retain(&mut self, slots: impl IntoIterator<Item = Slot>, keep: impl Fn(&ReplicaTarget) -> bool) {
        let leaves = |slot: &Slot| self.targets.get(slot).is_none_or(|target| !keep(target));
        let leaving: Vec<Slot> = slots.into_iter().filter(leaves).collect();
        self.generation += leaving.len() as u64;
        self.set(&leaving, None);
    }
}

impl ReplicaCoverage {
    /// All that there is of these slots is about to be brought to a member.
    pub(super) fn start_transfer(&self, slots: &SlotSet, name: &Arc<str>) {
        let mut complete = self.0.lock();
        let is_elsewhere = |slot: &Slot| complete.targets.get(slot).is_none_or(|target| target.name != *name);
        let started: Vec<Slot> = slots.iter().filter(is_elsewhere).collect();
        complete.set(&started, Some(&ReplicaTarget { name: name.clone(), is_complete: false }));
    }

    /// It was brought there. It is complete where nothing has gone elsewhere meanwhile.
    pub(super) fn finish_transfer(&self, slots: &SlotSet, name: &Arc<str>) {
        let mut complete = self.0.lock();
        let is_here = |slot: &Slot| complete.targets.get(slot).is_some_and(|target| target.name == *name);
        let ended: Vec<Slot> = slots.iter().filter(is_here).collect();
        complete.set(&ended, Some(&ReplicaTarget { name: name.clone(), is_complete: true }));
    }

    /// The copy of a record of the slot is at this member. Told before the write is acknowledged.
    pub(super) fn note_replica(&self, slot: Slot, name: &str) {
        self.0.lock().retain([slot], |target| *target.name == *name);
    }

    /// Where the copy of a record of the slot is, is not known.
    pub(super) fn note_unknown_replica(&self, slot: Slot) {
        self.0.lock().retain([slot], |_| false);
    }

    /// A mark of each of these slots was taken down by these members. Told before the owner goes by them.
    pub(super) fn note_marks<'a>(&self, stored_by: impl IntoIterator<Item = (Slot, &'a [Arc<str>])>) {
        let mut complete = self.0.lock();
        for (slot, names) in stored_by {
            complete.retain([slot], |target| names.contains(&target.name));
        }
    }

    /// What others have of these slots is not all that there is any more.
    pub(super) fn invalidate(&self, slots: &SlotSet) {
        self.0.lock().retain(slots.iter(), |_| false);
    }

    /// A member has dropped copies of these slots, or may have.
    fn note_dropped(&self, slots: &SlotSet, member: &str) {
        self.0.lock().retain(slots.iter(), |target| *target.name != *member);
    }

    fn generation(&self) -> u64 {
        self.0.lock().generation
    }

    /// Who has them, or is about to: marks go there too.
    pub(super) fn target(&self, slot: Slot) -> Option<Arc<str>> {
        self.0.lock().targets.get(&slot).map(|target| target.name.clone())
    }

    /// The slots of which a member has all that there is.
    fn covered_by(&self, name: &str) -> SlotSet {
        self.0.lock().complete.get(name).cloned().unwrap_or_default()
    }
}

/// At who may have to stand in: what owners have said.
#[derive(Default)]
pub(super) struct CoverageReports(Mutex<CoverageReportTable>);

#[derive(Default)]
struct CoverageReportTable {
    by_owner: HashMap<Arc<str>, CoverageReport>,
    /// How often something was dropped.
    drops: u64,
}

struct CoverageReport {
    /// The slots of which this node has all copies.
    slots: SlotSet,
    /// When that was asked.
    requested_at: Moment,
    /// Under which view.
    view: u64,
    /// The slots of which this node has dropped copies for the owner, or may have, and has not told it.
    dropped: SlotSet,
    /// Of them those since it was last asked.
    dropped_since_poll: SlotSet,
}

impl Default for CoverageReport {
    fn default() -> Self {
        Self {
            slots: SlotSet::default(),
            requested_at: Moment::default(),
            view: 0,
            // An earlier run may have kept them on another disk.
            dropped: Slot::all().collect(),
            dropped_since_poll: SlotSet::default(),
        }
    }
}

/// For how long a node may answer in the place of an owner.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct CoverageLease {
    /// Of whose records it has copies.
    owner: Arc<str>,
    /// Until then, if nothing comes in between.
    pub(crate) until: Moment,
    /// The group's horizon: a copy that old may have missed its mark, which the owner has forgotten since (rule B5).
    horizon: Version,
    view: u64,
    drops: u64,
}

impl CoverageLease {
    /// Whether a record is known to be a copy of a pending record of the owner.
    pub(crate) fn is_pending_replica(&self, record: &Record) -> bool {
        replica_owner(&record.holder).as_ref() == Some(&self.owner) && record.id.version > self.horizon
    }
}

impl CoverageReports {
    /// Gives back what an owner is to be told with a question.
    fn start_poll(&self, owner: &Arc<str>) -> SlotSet {
        let mut reports = self.0.lock();
        let report = reports.by_owner.entry(owner.clone()).or_default();
        report.dropped_since_poll = SlotSet::default();
        report.dropped.clone()
    }

    /// It answered.
    fn finish_poll(&self, owner: &Arc<str>, mut slots: SlotSet, requested_at: Moment, view: u64) {
        let mut reports = self.0.lock();
        let Some(report) = reports.by_owner.get_mut(owner) else { return };
        report.dropped = std::mem::take(&mut report.dropped_since_poll);
        report.dropped.iter().for_each(|slot| slots.remove(slot));
        (report.slots, report.requested_at, report.view) = (slots, requested_at, view);
    }

    /// Copies of these slots' records are about to be dropped that this node has kept for others.
    pub(super) fn note_dropped(&self, replicas: impl IntoIterator<Item = (Slot, Arc<str>)>) {
        let mut reports = self.0.lock();
        for (slot, owner) in replicas {
            reports.drops += 1;
            if let Some(report) = reports.by_owner.get_mut(&owner) {
                report.slots.remove(slot);
                report.dropped.insert(slot);
                report.dropped_since_poll.insert(slot);
            }
        }
    }

    /// Members that have left are asked anew if they come back.
    fn retain_members(&self, view: &View) {
        self.0.lock().by_owner.retain(|name, _| view.members().position(name).is_some());
    }
}

impl Node {
    /// For how long this node may answer for a slot's owner, by what that said.
    pub(crate) fn coverage_lease(&self, group: &str, slot: Slot, lease: Duration) -> Option<CoverageLease> {
        let tracker = self.replica_tracker()?;
        let view = self.peek_view();
        let owner = view.owner(slot, &[])?;
        let reports = tracker.reports.0.lock();
        let report = reports.by_owner.get(&owner.name).filter(|report| report.slots.contains(slot))?;
        let (view, drops) = (report.view, reports.drops);
        let until = report.requested_at + lease;
        drop(reports);
        let coverage =
            CoverageLease { owner: owner.name.clone(), until, horizon: tracker.records.horizon(group), view, drops };
        self.is_coverage_valid(&coverage).then_some(coverage)
    }

    /// Whether that still holds: what was looked up since then had everything to go by.
    pub(crate) fn is_coverage_valid(&self, coverage: &CoverageLease) -> bool {
        let drops = self.replica_tracker().map(|tracker| tracker.reports.0.lock().drops);
        drops == Some(coverage.drops)
            && self.peek_view().number() == coverage.view
            && self.clock().now() < coverage.until
    }

    /// Asks the others of which of their slots this node has copies of everything: each once in a part of a lease, and none where no
    /// group needs it.
    pub(super) async fn poll_coverage(&self, tracker: &ReplicaTracker) {
        loop {
            let lease = self.wait_for_stand_in_lease(tracker).await;
            let until = Instant::now() + (lease / POLLS_PER_LEASE).max(POLL_INTERVAL_MIN);
            let view = self.view();
            tracker.reports.retain_members(&view);
            let owners = view.peers().filter(|peer| peer.is_admitted()).map(|peer| peer.member().name.clone());
            join_all(owners.map(|owner| self.poll_owner_coverage(tracker, &view, owner, until))).await;
            sleep_until(until).await;
        }
    }

    /// Waits until there is a group whose writes are made behind. Gives back the shortest time for which stand-ins answer for any. Where they don't,
    /// the questions show all the same which copies were lost with a disk.
    async fn wait_for_stand_in_lease(&self, tracker: &ReplicaTracker) -> Duration {
        loop {
            let mut opened = tracker.changed.subscribe();
            if let Some(lease) = self.write_behind_lease() {
                return lease;
            }
            if !self.write_behind_groups().is_empty() {
                return FALLBACK_LEASE;
            }
            // The sender is the node's.
            drop(opened.changed().await);
        }
    }

    async fn poll_owner_coverage(&self, tracker: &ReplicaTracker, view: &View, owner: Arc<str>, until: Instant) {
        let (requested_at, dropped) = (self.clock().now(), tracker.reports.start_poll(&owner));
        let call = SlotCall::Copies { view: view.digest(), dropped };
        match self.call_peer(&owner, call, until).await {
            Ok(SlotReply::Copies { slots }) => tracker.reports.finish_poll(&owner, slots, requested_at, view.number()),
            Ok(_) => {}
            Err(error) => tracing::trace!(%owner, %error, "a member does not say which copies are complete"),
        }
    }

    /// Answers a member that asks what [`poll_coverage`](Self::poll_coverage) does, under the view of this digest.
    pub(crate) fn handle_coverage_poll(&self, requester: &Arc<str>, view: u64, dropped: &SlotSet) -> SlotSet {
        let Some(tracker) = self.replica_tracker() else { return SlotSet::default() };
        tracker.coverage.note_dropped(dropped, requester);
        // As for an answer of its own (rule A1).
        let is_sure = self.contact().is_confirmed(|| self.clock().now()) && self.peek_view().digest() == view;
        if !is_sure {
            return SlotSet::default();
        }
        // In this order: what is gathered makes copies incomplete before it counts.
        let recovered = self.ownership().recovered();
        tracker.coverage.covered_by(requester).intersection(&recovered)
    }

    /// Brings copies to stand-ins that don't have all of them, from time to time.
    pub(super) async fn repair_coverage(&self, tracker: &ReplicaTracker) {
        let (mut seen_complete, mut stand_ins) = (None, (None, HashMap::new()));
        loop {
            self.wait_for_stand_in_lease(tracker).await;
            sleep(REPAIR_INTERVAL).await;
            let (view, generation) = (self.view(), tracker.coverage.generation());
            if !tracker.is_settled(view.number()) || seen_complete == Some((view.number(), generation)) {
                continue;
            }
            let recovered = self.ownership().recovered();
            if stand_ins.0 != Some(view.number()) {
                let owned = Slot::all().filter(|slot| view.is_mine(*slot, &[])).collect();
                let Some(computed) = slots_by_stand_in(&view, owned).await else { continue };
                stand_ins = (Some(view.number()), computed);
            }
            let mut is_complete = true;
            for (name, assigned) in &stand_ins.1 {
                let Some(name) = name else { continue };
                let slots = assigned.intersection(&recovered).difference(&tracker.coverage.covered_by(name));
                if slots.is_empty() {
                    continue;
                }
                is_complete = false;
                let is_reachable = view.peer(name).is_some_and(|peer| peer.is_admitted()) && !tracker.is_suspect(name);
                if is_reachable && let Err(error) = self.replicate_slots(tracker, name, &slots).await {
                    tracing::debug!(to = %name, %error, "a stand-in does not have all copies of writes");
                    tracker.mark_suspect(name);
                }
            }
            if is_complete {
                seen_complete = Some((view.number(), generation));
            }
        }
    }
}

/// The stand-ins of some slots by a view, each with those that it stands in for. What has to be worked out for that, once for each owner,
/// holds up nobody who is served.
pub(super) async fn slots_by_stand_in(view: &Arc<View>, slots: SlotSet) -> Option<HashMap<Option<Arc<str>>, SlotSet>> {
    let view = view.clone();
    let task = spawn_blocking(move || {
        let mut stand_ins: HashMap<Option<Arc<str>>, SlotSet> = HashMap::new();
        for slot in slots.iter() {
            let name = view.stand_in(slot, &[]).map(|member| member.name.clone());
            stand_ins.entry(name).or_default().insert(slot);
        }
        stand_ins
    });
    task.await.ok()
}

/// For whom a record is kept, if that is another.
pub(super) fn replica_owner(holder: &Holder) -> Option<Arc<str>> {
    match holder {
        Holder::Owner => None,
        Holder::CopyFor(owner) => Some(owner.clone()),
    }
}
