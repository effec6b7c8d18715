//! The periods in which a get may return an older value. Each function quotes a page for users.

use std::time::Duration;

use larder_core::{health::BACK_OFF_MAX, lock::LOCK_TTL_MAX};

use super::{Exceptions, PAGE_TRANSIT_MAX, QUORUM_TTL, breaks_links, failures::FailureKind, until_recovered};
use crate::{
    check::{OpKind, Operation, Outcome, Period, overlap},
    plan::{Backing, Discovery, Fault, HARD_TIMEOUT, HOT_LEASE},
    workload::{KeyHistory, Usage},
    world::{Event, TICK},
};

/// A link whose messages take this much longer can miss a ping, and then counts as down.
const LINK_DOWN_DELAY: Duration = Duration::from_secs(1);

impl Exceptions<'_> {
    /// If "a link is down, an owner has just died, or the nodes disagree about the members", then "a get is stale by at
    /// most `hot_lease`, plus the time until the nodes agree again." With `min_members`, "a get is stale by at most
    /// 2 s plus `hot_lease`". Only a tag or group invalidation needs the 2 s, because it does not wait for a removed node.
    pub(super) fn stale_gets(&self, key: &KeyHistory) -> Vec<(Period, Duration)> {
        let until_lapse = if key.usage == Usage::Row { QUORUM_TTL } else { Duration::ZERO };
        let outages =
            self.faults.iter().filter_map(|(fault, planned)| Some((*fault, self.outage_of(*fault, planned)?)));
        let outages = outages.filter(|(fault, period)| match *fault {
            Fault::Drain { .. } if self.world.plan.discovery != Discovery::Static => false,
            Fault::Crash { node, .. } | Fault::Drain { node, .. } => {
                self.recent_owners(key, &(period.start..period.end + BACK_OFF_MAX)).contains(&node)
            }
            Fault::Delay { max, .. } => max >= LINK_DOWN_DELAY,
            fault => breaks_links(fault),
        });
        // "Once the peer is back, it gets requests again within two seconds."
        let outages = outages.map(|(_, outage)| (outage.start..outage.end + BACK_OFF_MAX, Duration::ZERO));
        let disagreements = self.disagreements.iter().map(|period| {
            (period.clone(), if self.world.plan.min_members > 1 { until_lapse } else { period.end - period.start })
        });
        let with_lease = |(period, age): (Period, _)| (period.start..period.end + HOT_LEASE, age + HOT_LEASE + TICK);
        let failovers = self.prompt_failovers(key);
        let is_exempt = |period: &Period| failovers.iter().any(|(_, failover)| failover.contains(&period.start));
        outages.chain(disagreements).filter(|(period, _)| !is_exempt(period)).map(with_lease).collect()
    }

    /// Without a snapshot, "a graceful stop counts as a failure only in a static list", and only from when the node really
    /// stops. That may be later than planned, and its port closes one request earlier.
    fn outage_of(&self, fault: Fault, planned: &Period) -> Option<Period> {
        if !matches!(fault, Fault::Drain { .. }) {
            return Some(planned.clone());
        }
        let (_, drain) = self.drains().find(|(other, drain)| *other == fault && drain.start == planned.start)?;
        let closed_at = drain.start.max(drain.end.saturating_sub(HARD_TIMEOUT));
        Some(closed_at..drain.end.max(planned.end))
    }

    /// "Without a quorum, if a cluster splits into sides with different member lists, both sides accept writes."
    pub(super) fn two_sides(&self) -> Vec<Period> {
        if self.world.plan.min_members > 1 { Vec::new() } else { self.removals.clone() }
    }

    /// With gossip, "the side with the lock's owner continues, and after 60 s the other side grants the same lock."
    pub(super) fn locks_on_two_sides(&self) -> Vec<Period> {
        let late_parts = self.two_sides().into_iter().map(|split| split.start + LOCK_TTL_MAX..split.end);
        late_parts.filter(|part| self.world.plan.discovery == Discovery::Gossip && !part.is_empty()).collect()
    }

    /// A partition is dangerous "because a key then has an owner on both sides". A key that keeps its owner is safe,
    /// unless its row can change on the other side.
    pub(super) fn sides_of(&self, key: &KeyHistory) -> Vec<Period> {
        if key.usage == Usage::Row { self.two_sides() } else { self.splits_of(key) }
    }

    /// Returns whether a key's versions must rise. A version can fall "without a quorum, or if that node's clock steps
    /// ahead by a second or two at the same moment".
    pub(in crate::verdict) fn orders_versions(&self) -> bool {
        let steps_as_it_fails = |(fault, skew): &(Fault, Period)| {
            let Fault::Skew { node, ms } = *fault else { return false };
            // A clock that is behind steps ahead when it is corrected.
            let at = if ms > 0 { skew.start } else { skew.end };
            let near = at.saturating_sub(QUORUM_TTL)..at + QUORUM_TTL;
            let mut failures = self.failures().into_iter();
            (500..=2_000).contains(&ms.abs())
                && failures.any(|it| it.nodes.contains(&node) && overlap(&it.period, &near))
        };
        self.world.plan.min_members > 1 && !self.faults.iter().any(steps_as_it_fails)
    }

    /// "A repeat keeps the values that were put after the first attempt, as exactly as the nodes' clocks agree". Returns
    /// whether a row that was read before that attempt may have such a time.
    pub(in crate::verdict) fn looks_newer(&self, key: &KeyHistory, invalidation: &Operation) -> bool {
        let fills = key.operations.iter().filter(|it| it.op == OpKind::Hold && it.outcome != Outcome::ConditionFailed);
        fills.filter(|fill| fill.began <= invalidation.began).any(|fill| {
            let skews = self.faults.iter().filter_map(|(fault, period)| match *fault {
                Fault::Skew { ms, .. } if overlap(&fill.period(), period) => Some(ms.unsigned_abs()),
                _ => None,
            });
            let stamp = fill.ended + Duration::from_millis(skews.max().unwrap_or(0));
            key.group.backing == Backing::None && stamp > invalidation.began
        })
    }

    /// A value "never expires early, but each move lengthens its TTL by the time that it spends in transit."
    pub(super) fn transit_time(&self, during: &Period) -> Duration {
        let is_delayed = self.periods_of(breaks_links).any(|outage| overlap(&outage, during));
        if is_delayed { PAGE_TRANSIT_MAX } else { self.healthy_latency() }
    }

    /// The bound on a write does not cover "an origin that applies a request after Larder has given up on it." Nor
    /// is its condition checked again.
    pub(super) fn allow_late_origin(&self, write: &mut Operation) {
        if let Outcome::Unknown(bound) = write.outcome
            && self.periods_of(|fault| matches!(fault, Fault::OriginLate)).any(|late| overlap(&late, &write.period()))
        {
            write.outcome = Outcome::Unknown(bound + HARD_TIMEOUT);
            write.op = write.op.written_value().flatten().map_or(write.op, OpKind::Put);
        }
    }

    /// "A delayed write can overwrite a newer one at the origin", unless it fences. Returns when an owner's pause, a
    /// split or a late origin first made that happen to the key, which is checked only until then.
    pub(super) fn unfenced_overwrite(&self, key: &KeyHistory) -> Option<Duration> {
        let mut log = self.world.origin.log();
        log.retain(|applied| applied.key.as_bytes() == key.key.as_bytes());
        let at = log.windows(2).find(|pair| pair[1].version < pair[0].version)?[1].at;
        let delays = self.faults.iter().filter(|(fault, period)| match fault {
            Fault::Pause { node } => {
                self.recent_owners(key, &(period.start.saturating_sub(HARD_TIMEOUT)..at)).contains(node)
            }
            _ => *fault == Fault::OriginLate,
        });
        let mut delays = delays.map(|(_, period)| period.clone()).chain(self.splits_of(key));
        delays.any(|delay| (delay.start..delay.end + HARD_TIMEOUT).contains(&at)).then_some(at)
    }

    /// "Write-behind can lose writes if two nodes are lost together". Returns when one copy
    /// of the key was first lost with its disk while a node with another copy failed too. The key is checked only until
    /// then.
    pub(super) fn double_failure(&self, key: &KeyHistory) -> Option<Duration> {
        let second_failures = self.timeline.iter().filter_map(|(at, event)| {
            let Event::CopyLost { node, key: lost, holders } = event else { return None };
            let is_the_crash = |fault| matches!(fault, Fault::Crash { node: crashed, .. } if crashed == *node);
            let loss = self.until_copied_back(&self.periods_of(is_the_crash).find(|crash| crash.contains(at))?);
            let failures = self.failures().into_iter().filter(|it| holders.iter().any(|holder| it.removes(*holder)));
            let failures = failures.filter(|it| it.kind == FailureKind::Stop || self.causes_removal(it));
            let failures = failures.map(|it| it.period);
            // A node that stops without a quorum can neither flush its copy nor hand it over (Q1).
            let stops = self.drains().filter(|(fault, drain)| {
                fault.restarted_node().is_some_and(|node| holders.contains(&node))
                    && self.lacks_quorum().iter().any(|lapse| lapse.contains(&drain.end))
            });
            let failures = failures.chain(stops.map(|(_, drain)| drain.end..drain.end));
            let other = failures.map(|it| until_recovered(&it)).find(|other| overlap(other, &loss))?;
            (lost.as_bytes() == key.key.as_bytes()).then_some(other.start.max(loss.start))
        });
        second_failures.min()
    }

    /// "A member of a static list gets its writes back only once it has heard from the other members."
    fn until_copied_back(&self, crash: &Period) -> Period {
        let mut loss = until_recovered(crash);
        let delays = self.periods_of(breaks_links).filter(|_| self.world.plan.discovery == Discovery::Static);
        for delay in delays {
            if overlap(&delay, &loss) {
                loss.end = loss.end.max(until_recovered(&delay).end);
            }
        }
        loss
    }
}
