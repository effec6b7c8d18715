//! Narrows the exceptions for a crash after which gossip removes the dead process at once. Only the writes that were
//! already sent to that process may fail (L3, W7, W8).

use std::time::Duration;

use super::{Exceptions, MERGE_TIME, RECONNECT_TIME, until_recovered};
use crate::{
    check::{Period, overlap},
    plan::{Backing, Discovery, Fault},
    workload::KeyHistory,
};

/// Under gossip, writes resume within this time after a process has died.
const FAILOVER_TIME: Duration = Duration::from_secs(1);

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
}
