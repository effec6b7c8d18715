//! [`NodeFailure`]: which nodes the faults of a run took out, and until when. Nothing here excuses anything.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use larder_core::{MemberState, placement::Slot};

use super::{Exceptions, MERGE_TIME, RETRY_TIME, cuts_registry, fails_node, until_recovered};
use crate::{
    check::{Period, overlap},
    plan::{Discovery, Fault, LEASE_TTL, NODES_MAX},
    workload::KeyHistory,
    world::{Event, TICK},
};

/// How long a member has to say which copies it knows. A shorter delay is no failure.
const FIND_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the copies take to be complete again once the cluster has got over a fault. A member that did not answer is
/// tried again after a second.
pub(super) const FILL_TIME: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(super) struct NodeFailure {
    pub(super) fault: Fault,
    pub(super) kind: FailureKind,
    pub(super) nodes: Vec<usize>,
    pub(super) period: Period,
    /// When the nodes agreed again, and the slots had been taken over.
    pub(super) settled_at: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FailureKind {
    /// The node's memory is gone.
    Stop,
    /// The nodes are paused or cut off, and return with their memory.
    Absence,
    /// Some messages of the nodes don't arrive in time, but they remain members.
    Link,
}

/// What the nodes said of one slot at one time.
#[derive(Default)]
pub(super) struct SlotCopies {
    /// The nodes that owned the slot and had no complete copy of it.
    pub(super) unprotected: Vec<usize>,
    /// The nodes that held a complete copy.
    pub(super) backups: Vec<usize>,
}

impl NodeFailure {
    pub(super) fn length(&self) -> Duration {
        self.period.end - self.period.start
    }

    /// Returns whether `node` itself has failed, and not just one of its links.
    pub(super) fn removes(&self, node: usize) -> bool {
        self.kind != FailureKind::Link && self.nodes.contains(&node)
    }
}

impl Exceptions<'_> {
    /// Returns the failures in the order of their starts. No snapshot has locks or replicas, so "a graceful stop counts
    /// as a failure only in a static list", or "if no other member is left when it begins."
    pub(super) fn failures(&self) -> Vec<NodeFailure> {
        let is_static = self.world.plan.discovery == Discovery::Static;
        let was_alone = |start| self.fewer_members_than(2).iter().any(|it| it.start < start && start < it.end);
        let failures = self.faults.iter().filter_map(|&(fault, ref period)| {
            let touched = (0..NODES_MAX).filter(|node| fails_node(fault, *node)).collect();
            let (kind, nodes) = match fault {
                Fault::Crash { .. } => (FailureKind::Stop, touched),
                Fault::Drain { node, .. } if is_static || was_alone(period.start) => (FailureKind::Stop, vec![node]),
                Fault::Pause { .. } | Fault::Split { .. } => (FailureKind::Absence, touched),
                Fault::RegistryCut { node } => (FailureKind::Absence, vec![node]),
                Fault::Cut { .. } | Fault::Loss { .. } => (FailureKind::Link, touched),
                Fault::Delay { max, .. } if max >= FIND_TIMEOUT => (FailureKind::Link, touched),
                _ => return None,
            };
            let settled_at = self.until_settled(fault, period).end;
            Some(NodeFailure { fault, kind, nodes, period: period.clone(), settled_at })
        });
        failures.collect()
    }

    /// Extends a fault until the nodes agree again and its slots have been taken over.
    pub(super) fn until_settled(&self, fault: Fault, period: &Period) -> Period {
        let drain = self.drains().find(|(other, drain)| *other == fault && drain.start == period.start);
        let stopped_at = drain.map_or(period.start + 2 * TICK, |(_, drain)| drain.end);
        // A process that has restarted is not back until it has joined, which it can't while the registry is down.
        let is_back =
            |event: &Event| matches!(event, Event::View { node, .. } if fault.restarted_node() == Some(*node));
        let back = self.timeline.iter().find(|(at, event)| *at > stopped_at && is_back(event));
        let end = period.end.max(back.map_or(stopped_at, |(at, _)| *at));
        let disagreements = self.disagreements.iter().filter(|it| overlap(it, &(end..end + MERGE_TIME)));
        period.start..disagreements.map(|it| it.end).fold(end, Duration::max) + MERGE_TIME
    }

    /// Returns what the nodes said of `slot` just before the fault that began at `time`.
    pub(super) fn copies_at(&self, slot: Slot, time: Duration) -> SlotCopies {
        let mut copies = SlotCopies::default();
        for (_, event) in self.timeline.iter().filter(|(at, _)| (time..time + TICK).contains(at)) {
            if let Event::Copies { node, lacking, held, .. } = event {
                copies.unprotected.extend(lacking.contains(slot).then_some(*node));
                copies.backups.extend(held.contains(slot).then_some(*node));
            }
        }
        copies
    }

    /// Returns when any node reported `slot` as lost.
    pub(in crate::verdict) fn reports_of(&self, slot: Slot) -> Vec<Duration> {
        let reports = |event: &Event| matches!(event, Event::ReportedLoss { slots, .. } if slots.contains(slot));
        self.timeline.iter().filter(|(_, event)| reports(event)).map(|(at, _)| *at).collect()
    }

    /// Returns whether a running node was removed during `failure`, or as a consequence of it.
    pub(super) fn causes_removal(&self, failure: &NodeFailure) -> bool {
        let felt = until_recovered(&failure.period);
        self.removals.iter().any(|removal| felt.contains(&removal.start))
    }

    /// Returns whether one of `viewers` adopted a view without `member` during `period`.
    pub(super) fn is_removed_by(&self, viewers: &BTreeSet<usize>, member: usize, period: &Period) -> bool {
        self.timeline.iter().any(|(at, event)| {
            let Event::View { node, members, .. } = event else { return false };
            period.contains(at) && viewers.contains(node) && members.iter().all(|it| it.0 != member)
        })
    }

    /// Returns whether `failure` can have taken the key from its owner. A node that is only paused or cut off keeps its
    /// keys until it is removed, and "a static list never removes a node".
    pub(super) fn may_displace(&self, key: &KeyHistory, failure: &NodeFailure) -> bool {
        let felt = failure.period.start..failure.settled_at;
        failure.kind == FailureKind::Stop || self.moves(key).iter().any(|step| overlap(step, &felt))
    }

    /// Returns whether the key's owner stayed with a quorum during `removal`, while nothing else disturbed the members.
    pub(super) fn spares_owner(&self, key: &KeyHistory, removal: &Period) -> bool {
        let is_felt = |fault, period: &Period| overlap(&until_recovered(&self.until_settled(fault, period)), removal);
        let mut faults = self.faults.clone();
        faults.retain(|(fault, _)| !matches!(fault, Fault::Skew { .. } | Fault::OriginDown | Fault::OriginLate));
        faults.retain(|(fault, period)| is_felt(*fault, period));
        let [(split @ Fault::Split { minority }, period)] = &faults[..] else { return false };
        let has_quorum =
            self.running_throughout(removal) >= self.world.plan.min_members + minority.count_ones() as usize;
        has_quorum && !comes_between(*split, &self.recent_owners(key, &(period.start..period.start)))
    }

    /// Returns whether the cluster had got over a failure when the next one began at `time`: the failure was over, its
    /// nodes were removed or its link was not in use, and the slot had a complete copy.
    pub(super) fn has_rebuilt_copies(&self, slot: Slot, failure: &NodeFailure, time: Duration) -> bool {
        let mut views = BTreeMap::new();
        for (_, event) in self.timeline.iter().take_while(|(at, _)| *at < time) {
            match event {
                Event::View { node, members, .. } if !failure.removes(*node) => drop(views.insert(*node, members)),
                Event::Stopped { node } => drop(views.remove(node)),
                _ => {}
            }
        }
        let is_failed = |member: &(usize, MemberState, u32)| failure.nodes.contains(&member.0);
        let is_removed = !views.is_empty() && !views.values().any(|members| members.iter().any(is_failed));
        let SlotCopies { mut unprotected, backups } = self.copies_at(slot, time);
        let is_bypassed = failure.kind == FailureKind::Link && backups.iter().any(|it| !failure.nodes.contains(it));
        unprotected.retain(|node| !(is_removed && failure.removes(*node)));
        (is_removed || is_bypassed || failure.settled_at <= time) && unprotected.is_empty()
    }

    /// Returns when a clock was far ahead in a cluster without a quorum. All nodes follow it once it is corrected (V2).
    pub(super) fn leaps_without_quorum(&self) -> impl Iterator<Item = Period> {
        let plan = &self.world.plan;
        let leaps = plan.faults.iter().filter(|it| matches!(it.fault, Fault::WrongClock { seconds: 1.., .. }));
        leaps.filter(|_| plan.min_members == 1).map(|it| it.start..it.end)
    }

    /// Returns when a node that had the key was paused, or did not reach the registry in time.
    pub(super) fn registry_outages(&self, key: &KeyHistory) -> Vec<(Fault, Period)> {
        let hits_owner = |&&(fault, ref outage): &&(Fault, Period)| {
            let owners = self.recent_owners(key, &(outage.start..outage.end + LEASE_TTL));
            match fault {
                Fault::RegistryDown => true,
                Fault::RegistryCut { node } | Fault::RegistryLag { node, .. } => owners.contains(&node),
                _ => cuts_registry(fault) && owners.iter().any(|owner| fails_node(fault, *owner)),
            }
        };
        self.faults.iter().filter(hits_owner).cloned().collect()
    }
}

/// Returns whether a fault hits one of `nodes`, or the link between two of them.
pub(super) fn comes_between(fault: Fault, nodes: &BTreeSet<usize>) -> bool {
    match fault {
        Fault::Cut { from, to } | Fault::Delay { from, to, .. } => nodes.contains(&from) && nodes.contains(&to),
        Fault::RegistryCut { node } | Fault::Drain { node, .. } => nodes.contains(&node),
        _ => nodes.iter().any(|node| fails_node(fault, *node)),
    }
}

/// Returns whether a fault can keep a node from the registry until its registration or its proof expires.
pub(super) fn outlasts_lease(fault: Fault, period: &Period) -> bool {
    let length = period.end - period.start;
    match fault {
        // A proof lasts for 0.9 leases, and is a third of a lease old when it is renewed.
        Fault::Pause { .. } => length >= LEASE_TTL / 2,
        // Such a response still arrives in time.
        Fault::RegistryLag { by, .. } if by < LEASE_TTL / 4 => false,
        // A lost request is repeated only after its timeout.
        _ => cuts_registry(fault) && length + RETRY_TIME >= LEASE_TTL * 2 / 3,
    }
}
