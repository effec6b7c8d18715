//! Narrows the exceptions where a failover must end an outage before its fault ends.
//!
//! After a crash, gossip removes the dead process at once, and only the writes that were already sent to it may fail
//! (L3, W7, W8). A quorum replaces a node that is half alive (Q4), and a dead one even if a disk is read-only (Q3).

use std::time::Duration;

use super::{Exceptions, MERGE_TIME, RECONNECT_TIME, until_recovered};
use crate::{
    check::{Period, overlap},
    plan::{Backing, Discovery, Fault, LEASE_TTL, PlannedFault},
    workload::KeyHistory,
};

/// Under gossip, writes resume within this time after a process has died.
const FAILOVER_TIME: Duration = Duration::from_secs(1);

/// How long a quorum may take to replace a node that can't serve.
const REPLACEMENT_TIME: Duration = Duration::from_secs(10);

impl Exceptions<'_> {
    /// Returns each node that died on a running host while nothing else went wrong, with the time of its failover.
    ///
    /// A quorum and the recovery of a write-behind group have waits of their own, and so has a node that restarts
    /// before it is removed.
    pub(super) fn prompt_failovers(&self, key: &KeyHistory) -> Vec<(usize, Period)> {
        let plan = &self.world.plan;
        if plan.discovery != Discovery::Gossip || plan.min_members > 1 || key.group.backing == Backing::Behind {
            return Vec::new();
        }
        let aftermath = |it: &Period| until_recovered(&(it.start..it.end + RECONNECT_TIME + MERGE_TIME));
        let failovers = self.faults.iter().filter_map(|(fault, period)| {
            let Fault::Crash { node, moves: false, .. } = *fault else { return None };
            let changes = self.faults.iter().map(|it| it.1.clone()).chain(self.drains().map(|it| it.1));
            let is_alone = changes.filter(|it| overlap(&aftermath(it), &aftermath(period))).count() == 1;
            let failover = period.start..period.start + FAILOVER_TIME;
            (is_alone && failover.end < period.end).then_some((node, failover))
        });
        failovers.collect()
    }

    /// After such a crash, "writes wait for the failover", except "a write that had already been sent to the dead node".
    /// Shortens its outage to the time until the node that got the request sees its connection break.
    pub(super) fn shorten_to_failover(&self, key: &KeyHistory, requested_at: &str, outages: &mut [Period]) {
        for (_, failover) in self.prompt_failovers(key).iter().filter(|(node, _)| requested_at != format!("n{node}")) {
            for outage in outages.iter_mut().filter(|outage| outage.start == failover.start) {
                outage.end = outage.start + 2 * self.healthy_latency();
            }
        }
    }

    /// With a quorum, the other nodes take over the keys of a node that is half alive, and "that takes less than ten
    /// seconds". Ends its outage there for the requests that any of them gets.
    pub(super) fn shorten_to_replacement(&self, key: &KeyHistory, requested_at: &str, outages: &mut [Period]) {
        let Some((node, began)) = self.replaceable_node() else { return };
        if requested_at == format!("n{node}") {
            return;
        }
        // A lock also waits for the previous owner's proof to expire (C6).
        let proof = if self.needs_proof(key) { LEASE_TTL } else { Duration::ZERO };
        for outage in outages.iter_mut().filter(|outage| outage.start == began) {
            outage.end = outage.end.min(began + REPLACEMENT_TIME + proof);
        }
    }

    /// Returns the only node that fails in this run and when it does, if the others must replace it. "No node is
    /// excluded from a static list or from a cluster with strong groups".
    fn replaceable_node(&self) -> Option<(usize, Duration)> {
        let plan = &self.world.plan;
        if plan.min_members == 1 || plan.discovery == Discovery::Static {
            return None;
        }
        match plan.faults[..] {
            [PlannedFault { fault, start, .. }] if !plan.groups.iter().any(|group| group.is_strong) => {
                Some((fault.half_alive_node()?, start))
            }
            [
                PlannedFault { fault: Fault::ReadOnlyDisk { .. }, .. },
                PlannedFault { fault: Fault::Crash { node, moves: false, .. }, start, .. },
            ] => Some((node, start)),
            _ => None,
        }
    }
}
