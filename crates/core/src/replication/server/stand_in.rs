//! The stand-in's side of coverage: asks each owner for which slots this node has every unflushed write (S1).

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures_util::StreamExt;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use super::ReplicaServer;
use crate::{
    Moment, View,
    cluster::fan_out,
    group::CoverageLease,
    message::call,
    placement::{Slot, SlotSet},
};

/// How often a stand-in polls per lease. With four polls it can cover for a dead owner for at least three quarters of a
/// lease.
const POLLS_PER_LEASE: u32 = 4;

/// The minimum interval between polls. A lease that needs faster polling would have almost expired when the reply
/// arrives.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// Each owner's latest answer to the question "for which of your slots do I have every unflushed write?".
#[derive(Default)]
pub(super) struct CoverageReports(Mutex<CoverageReportTable>);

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
        self.0.lock().by_owner.retain(|name, _| view.lists(name));
    }
}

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

impl ReplicaServer {
    /// Returns permission to serve reads of `slot` for its owner, if the owner confirmed within `lease` that this node
    /// has all its unflushed writes there.
    pub(crate) fn coverage_lease(&self, group: &str, slot: Slot, lease: Duration) -> Option<CoverageLease> {
        let view = self.cluster.peek_view();
        let owner = view.owner(slot, &[])?;
        let reports = self.reports.0.lock();
        let report = reports.by_owner.get(&owner.name).filter(|report| report.slots.contains(slot))?;
        let (view, drops) = (report.view, reports.drops);
        let until = report.requested_at + lease;
        drop(reports);
        let coverage = CoverageLease {
            owner: owner.name.clone(),
            until,
            horizon: self.tracker.records.horizon(group),
            view,
            drops,
        };
        self.is_coverage_valid(&coverage).then_some(coverage)
    }

    /// Returns whether the lease is still valid, in which case all lookups made under it saw a complete set of
    /// replicas.
    pub(crate) fn is_coverage_valid(&self, coverage: &CoverageLease) -> bool {
        let drops = self.reports.0.lock().drops;
        drops == coverage.drops
            && self.cluster.peek_view().number() == coverage.view
            && self.cluster.now() < coverage.until
    }

    /// Asks each peer, several times per lease, for which of its slots this node has every unflushed write. Idles while
    /// there is no write-behind group.
    pub(crate) async fn poll_coverage(&self) {
        loop {
            let lease = self.tracker.wait_for_stand_in_lease(&self.groups).await;
            let until = Instant::now() + (lease / POLLS_PER_LEASE).max(POLL_INTERVAL_MIN);
            let view = self.cluster.view();
            self.reports.retain_members(&view);
            let owners = view.peers().filter(|peer| peer.is_admitted()).map(|peer| peer.member().name.clone());
            fan_out(owners, |owner| self.poll_owner_coverage(&view, owner, until)).collect::<()>().await;
            sleep_until(until).await;
        }
    }

    async fn poll_owner_coverage(&self, view: &View, owner: Arc<str>, until: Instant) {
        let (requested_at, dropped) = (self.cluster.now(), self.reports.start_poll(&owner));
        let call = call::replicas(view.digest(), dropped);
        match self.cluster.ask(&owner, call, until - Instant::now()).await {
            Ok(slots) => self.reports.finish_poll(&owner, slots, requested_at, view.number()),
            Err(error) => tracing::trace!(%owner, %error, "replica coverage poll failed"),
        }
    }
}
