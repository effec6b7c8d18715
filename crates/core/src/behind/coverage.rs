//! A member *covers* a slot if it has a copy of each of the owner's unflushed writes and knows which were flushed. Only
//! then may it serve the slot's reads as a stand-in while the owner is unreachable (S1).
//!
//! The owner tracks which member covers each slot in [`ReplicaCoverage`]. A stand-in asks the owner several times per
//! lease and keeps the reply in [`CoverageReports`]. It trusts a reply for `hot_lease`, counted from when it *sent* the
//! request (L1). Every write acknowledged before then is in its journal or at the origin. So its responses are at most
//! `hot_lease` stale, whatever happens to the owner.
//!
//! **A member reports dropped replicas in its next poll.** After a restart it reports that it may have dropped all of
//! them. The owner then sends them again.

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

/// How often a stand-in polls per lease. With four polls it can cover for a dead owner for at least three quarters of a
/// lease.
const POLLS_PER_LEASE: u32 = 4;

/// The lease that sets the poll rate when no group uses stand-ins. Lost replicas are still restored within seconds.
const FALLBACK_LEASE: Duration = Duration::from_secs(20);

/// The minimum interval between polls. A lease that needs faster polling would have almost expired when the reply
/// arrives.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// How often the owner looks for stand-ins that lack copies of its unflushed writes. That happens when a copy had to go
/// to another member, or when the stand-in restarted.
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);

/// The owner's record of which member has a complete set of replicas for each slot.
#[derive(Default)]
pub(super) struct ReplicaCoverage(Mutex<CoverageTable>);

#[derive(Default)]
struct CoverageTable {
    targets: HashMap<Slot, ReplicaTarget>,
    /// The fully replicated slots, by the member that stores the replicas.
    complete: SlotsBy<Arc<str>>,
    /// Incremented whenever a member's set of replicas for a slot may have become incomplete.
    generation: u64,
    /// The number of the last transfer that started.
    last_transfer: u64,
}

#[derive(Clone)]
struct ReplicaTarget {
    name: Arc<str>,
    /// `false` while the initial transfer is running. New writes go to the member during the transfer too.
    is_complete: bool,
    /// The first transfer that began after the member last missed a write.
    since: u64,
}

impl CoverageTable {
    /// Sets or clears the replica target of `slots`. All changes go through here, so that the per-member index stays in
    /// sync; it is updated in batches.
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
    /// Records that a full transfer of `slots` to member `name` is starting, and returns its number.
    pub(super) fn start_transfer(&self, slots: &SlotSet, name: &Arc<str>) -> u64 {
        let mut complete = self.0.lock();
        complete.last_transfer += 1;
        let since = complete.last_transfer;
        let is_elsewhere = |slot: &Slot| complete.targets.get(slot).is_none_or(|target| target.name != *name);
        let started: Vec<Slot> = slots.iter().filter(is_elsewhere).collect();
        complete.set(&started, Some(&ReplicaTarget { name: name.clone(), is_complete: false, since }));
        since
    }

    /// Records that member `name` now has all replicas of `slots`. Skips a slot if one of its writes was copied to
    /// another member during the transfer, even if a later transfer is making up for that.
    pub(super) fn finish_transfer(&self, slots: &SlotSet, name: &Arc<str>, transfer: u64) {
        let mut complete = self.0.lock();
        let is_here = |slot: &Slot| {
            complete.targets.get(slot).is_some_and(|target| target.name == *name && target.since <= transfer)
        };
        let ended: Vec<Slot> = slots.iter().filter(is_here).collect();
        complete.set(&ended, Some(&ReplicaTarget { name: name.clone(), is_complete: true, since: transfer }));
    }

    /// Notes that a write in `slot` was copied to `name`. Any other member lacks it, and so no longer has a complete
    /// set. Call this before acknowledging the write.
    pub(super) fn note_replica(&self, slot: Slot, name: &str) {
        self.0.lock().retain([slot], |target| *target.name == *name);
    }

    /// Stops counting on any member to have all replicas of `slot`, because it is unknown where one was stored.
    pub(super) fn note_unknown_replica(&self, slot: Slot) {
        self.0.lock().retain([slot], |_| false);
    }

    /// Notes which members learned that writes in each slot reached the origin. Any other member's replicas are now out
    /// of date. Call this before the owner stores the flush marks itself.
    pub(super) fn note_flush_mark_holders<'a>(&self, stored_by: impl IntoIterator<Item = (Slot, &'a [Arc<str>])>) {
        let mut complete = self.0.lock();
        for (slot, names) in stored_by {
            complete.retain([slot], |target| names.contains(&target.name));
        }
    }

    /// Stops counting on any member to have all replicas of `slots`.
    pub(super) fn invalidate(&self, slots: &SlotSet) {
        self.0.lock().retain(slots.iter(), |_| false);
    }

    /// Stops counting on `member` to have all replicas of `slots`, because it may have dropped some.
    fn note_dropped(&self, slots: &SlotSet, member: &str) {
        self.0.lock().retain(slots.iter(), |target| *target.name != *member);
    }

    fn generation(&self) -> u64 {
        self.0.lock().generation
    }

    /// Returns the member that has or is receiving all replicas of `slot`. It must get the flush marks too.
    pub(super) fn target(&self, slot: Slot) -> Option<Arc<str>> {
        self.0.lock().targets.get(&slot).map(|target| target.name.clone())
    }

    /// Returns the slots for which member `name` has all replicas.
    fn covered_by(&self, name: &str) -> SlotSet {
        self.0.lock().complete.get(name).cloned().unwrap_or_default()
    }
}

/// Each owner's latest answer to the question "for which of your slots do I have every unflushed write?".
#[derive(Default)]
pub(super) struct CoverageReports(Mutex<CoverageReportTable>);

#[derive(Default)]
struct CoverageReportTable {
    by_owner: HashMap<Arc<str>, CoverageReport>,
    /// The number of replicas dropped so far.
    drops: u64,
}

struct CoverageReport {
    /// The slots for which this node has all replicas.
    slots: SlotSet,
    /// When the request for this report was sent.
    requested_at: Moment,
    /// The view number at the time of the request.
    view: u64,
    /// The slots whose replicas this node may have dropped without the owner knowing yet.
    dropped: SlotSet,
    /// The slots whose replicas were dropped after the last poll was sent.
    dropped_since_poll: SlotSet,
}

impl Default for CoverageReport {
    fn default() -> Self {
        Self {
            slots: SlotSet::default(),
            requested_at: Moment::default(),
            view: 0,
            // An earlier incarnation may have stored the replicas on a different disk.
            dropped: Slot::all().collect(),
            dropped_since_poll: SlotSet::default(),
        }
    }
}

/// Time-limited permission to serve reads from replicas on behalf of an owner.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct CoverageLease {
    /// The owner whose records this node replicates.
    owner: Arc<str>,
    /// The expiry. A view change or a dropped replica ends the lease earlier.
    pub(crate) until: Moment,
    /// The version up to which the owner may have forgotten which writes it flushed. A replica this old may already
    /// have been flushed and overwritten (B5).
    horizon: Version,
    view: u64,
    drops: u64,
}

impl CoverageLease {
    /// Returns whether `record` is known to be a replica of one of the owner's pending records.
    pub(crate) fn is_pending_replica(&self, record: &Record) -> bool {
        replica_owner(&record.holder).as_ref() == Some(&self.owner) && record.id.version > self.horizon
    }
}

impl CoverageReports {
    /// Starts a poll and returns the dropped slots to report to `owner`.
    fn start_poll(&self, owner: &Arc<str>) -> SlotSet {
        let mut reports = self.0.lock();
        let report = reports.by_owner.entry(owner.clone()).or_default();
        report.dropped_since_poll = SlotSet::default();
        report.dropped.clone()
    }

    /// Stores the owner's reply, minus the slots whose replicas were dropped during the poll.
    fn finish_poll(&self, owner: &Arc<str>, mut slots: SlotSet, requested_at: Moment, view: u64) {
        let mut reports = self.0.lock();
        let Some(report) = reports.by_owner.get_mut(owner) else { return };
        report.dropped = std::mem::take(&mut report.dropped_since_poll);
        report.dropped.iter().for_each(|slot| slots.remove(slot));
        (report.slots, report.requested_at, report.view) = (slots, requested_at, view);
    }

    /// Stops this node from serving these slots for their owners. Call this before dropping the slots' replicas.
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

    /// Removes the reports of departed members, so that polling starts from scratch if they return.
    fn retain_members(&self, view: &View) {
        self.0.lock().by_owner.retain(|name, _| view.members().position(name).is_some());
    }
}

impl Node {
    /// Returns permission to serve reads of `slot` for its owner, if the owner confirmed within `lease` that this node
    /// has all its unflushed writes there.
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

    /// Returns whether the lease is still valid, in which case all lookups made under it saw a complete set of
    /// replicas.
    pub(crate) fn is_coverage_valid(&self, coverage: &CoverageLease) -> bool {
        let drops = self.replica_tracker().map(|tracker| tracker.reports.0.lock().drops);
        drops == Some(coverage.drops)
            && self.peek_view().number() == coverage.view
            && self.clock().now() < coverage.until
    }

    /// Asks each peer, several times per lease, for which of its slots this node has every unflushed write. Idles while
    /// there is no write-behind group.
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

    /// Waits until a write-behind group is open and returns the shortest stand-in lease of such groups.
    ///
    /// If none uses stand-ins, returns a fallback, because polling also detects replicas lost with a disk.
    async fn wait_for_stand_in_lease(&self, tracker: &ReplicaTracker) -> Duration {
        loop {
            let mut opened = tracker.changed.subscribe();
            if let Some(lease) = self.write_behind_lease() {
                return lease;
            }
            if !self.write_behind_groups().is_empty() {
                return FALLBACK_LEASE;
            }
            // Cannot fail, because the node owns the sender.
            drop(opened.changed().await);
        }
    }

    async fn poll_owner_coverage(&self, tracker: &ReplicaTracker, view: &View, owner: Arc<str>, until: Instant) {
        let (requested_at, dropped) = (self.clock().now(), tracker.reports.start_poll(&owner));
        let call = SlotCall::Copies { view: view.digest(), dropped };
        match self.call_peer(&owner, call, until).await {
            Ok(SlotReply::Copies { slots }) => tracker.reports.finish_poll(&owner, slots, requested_at, view.number()),
            Ok(_) => {}
            Err(error) => tracing::trace!(%owner, %error, "replica coverage poll failed"),
        }
    }

    /// Answers a [poll](Self::poll_coverage) with the slots for which `requester` has all of this node's unflushed
    /// writes. `view` is the digest of the requester's view.
    pub(crate) fn handle_coverage_poll(&self, requester: &Arc<str>, view: u64, dropped: &SlotSet) -> SlotSet {
        let Some(tracker) = self.replica_tracker() else { return SlotSet::default() };
        tracker.coverage.note_dropped(dropped, requester);
        // As for any response as owner, first check that this node was not paused and replaced (A1).
        let is_sure = self.contact().is_confirmed(|| self.clock().now()) && self.peek_view().digest() == view;
        if !is_sure {
            return SlotSet::default();
        }
        // Read the recovered slots first. Recovery forgets which member has a slot's replicas before it marks the slot
        // as recovered, so this order never reports an outdated holder.
        let recovered = self.ownership().recovered();
        tracker.coverage.covered_by(requester).intersection(&recovered)
    }

    /// Periodically sends replicas to stand-ins whose set is incomplete.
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
                    tracing::debug!(to = %name, %error, "failed to send missing replicas to a stand-in");
                    tracker.mark_suspect(name);
                }
            }
            if is_complete {
                seen_complete = Some((view.number(), generation));
            }
        }
    }
}

/// Groups `slots` by their stand-in. Runs on a blocking thread, so that computing each owner's stand-in table does not
/// delay requests.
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

/// Returns the owner of a replica, or `None` if this node owns the record.
pub(super) fn replica_owner(holder: &Holder) -> Option<Arc<str>> {
    match holder {
        Holder::Owner => None,
        Holder::CopyFor(owner) => Some(owner.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfer_that_missed_a_write_does_not_complete_a_later_one() {
        let (coverage, stand_in, slots): (_, Arc<str>, SlotSet) =
            (ReplicaCoverage::default(), "b".into(), Slot::all().take(1).collect());
        let first = coverage.start_transfer(&slots, &stand_in);
        slots.for_each(|slot| coverage.note_replica(slot, "c"));
        let second = coverage.start_transfer(&slots, &stand_in);
        coverage.finish_transfer(&slots, &stand_in, first);
        assert!(coverage.covered_by("b").is_empty());
        coverage.finish_transfer(&slots, &stand_in, second);
        assert_eq!(coverage.covered_by("b"), slots);
    }
}
