//! What a stop of a node with a data directory depends on (N4).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use larder_core::MemberState;

use super::{Exceptions, breaks_links, cuts_registry, until_recovered};
use crate::{
    check::{Period, overlap},
    plan::{ABSENT_MEMBER_WAIT, Backing, Discovery, Fault, Scenario},
    workload::{KeyHistory, Usage},
    world::{Event, TICK},
};

impl Exceptions<'_> {
    /// Returns whether a clean stop saves the key's value.
    pub(super) fn is_saved(&self, key: &KeyHistory) -> bool {
        self.world.plan.has_data_dirs && key.group.backing == Backing::None && key.usage != Usage::Lock
    }

    /// Returns whether a node that stops cleanly at `time` must get back what it saves, because all can confirm it.
    pub(super) fn has_usable_snapshot(&self, time: Duration) -> bool {
        let is_static = self.world.plan.discovery == Discovery::Static;
        let absence = self.until_all_answer(time..time);
        let is_disturbing = |(fault, period): &&(Fault, Period)| match *fault {
            Fault::Crash { .. } => true,
            // A static list waits for its members, and no other node takes their keys.
            _ if is_static => false,
            Fault::Drain { returns, .. } => !returns || period.end - period.start >= ABSENT_MEMBER_WAIT,
            fault => matches!(fault, Fault::Join { .. }) || breaks_links(fault) || cuts_registry(fault),
        };
        let mut disturbances = self.faults.iter().filter(is_disturbing);
        self.world.plan.has_data_dirs
            && !disturbances.any(|(fault, period)| {
                overlap(&until_recovered(&self.until_settled(*fault, period)), &until_recovered(&absence))
            })
    }

    /// Returns whether `node` stops at `time` as the key's last owner in a disturbed stop of the cluster. Its view may
    /// have given the key to no member long before, or to a dead one.
    pub(super) fn stops_last(&self, key: &KeyHistory, node: usize, time: Duration) -> bool {
        let last_change = self.owner_changes(key).into_iter().rfind(|(at, ..)| *at <= time);
        self.world.plan.scenario == Scenario::DisturbedStop
            && last_change.is_some_and(|(_, owner, _)| owner == node)
            && self.downtimes().iter().any(|it| it.contains(&time))
    }

    /// Returns whether all nodes that ran at the start of `period` have stopped or are draining at its end.
    pub(super) fn do_all_stop(&self, period: &Period) -> bool {
        let drains = self.drains().filter(|(_, drain)| drain.start <= period.end && period.end <= drain.end);
        let draining: BTreeSet<_> = drains.filter_map(|(fault, _)| fault.restarted_node()).collect();
        self.nodes_running_throughout(period).is_subset(&draining)
    }

    /// Returns when the cluster was down: it had no quorum, its last node was stopping, or some node listed no member
    /// that serves.
    pub(super) fn downtimes(&self) -> Vec<Period> {
        let (mut downtimes, mut since) = (self.lacks_quorum(), BTreeMap::new());
        downtimes.extend(self.drains().map(|(_, drain)| drain).filter(|it| self.do_all_stop(&(it.start..it.start))));
        for (at, event) in self.timeline.iter().filter(|(at, _)| *at >= self.world.plan.faults[0].start) {
            match event {
                Event::View { node, members, .. } if members.iter().all(|it| it.1 != MemberState::Serving) => {
                    // A view is recorded after the tick in which it has begun to fail requests.
                    since.entry(node).or_insert(*at - 2 * TICK);
                }
                Event::View { node, .. } | Event::Stopped { node } => {
                    downtimes.extend(since.remove(node).map(|since| since..*at));
                }
                _ => {}
            }
        }
        downtimes
    }

    /// Returns when the last of the nodes that start after `time` gives up waiting for the others.
    pub(super) fn end_of_patience(&self, time: Duration) -> Duration {
        let starts = self.timeline.iter().filter(|(_, event)| matches!(event, Event::Started { .. }));
        let last_start =
            starts.fold(time, |last, (at, _)| if *at < last + ABSENT_MEMBER_WAIT { last.max(*at) } else { last });
        last_start + ABSENT_MEMBER_WAIT
    }

    /// Extends `period` until the members that are down or out of reach at its end are back.
    pub(super) fn until_all_answer(&self, mut period: Period) -> Period {
        let keeps_away = |fault: Fault| fault.restarted_node().is_some() || breaks_links(fault) || cuts_registry(fault);
        for (fault, planned) in self.faults.iter().filter(|(fault, _)| keeps_away(*fault)) {
            if planned.start <= until_recovered(&period).end {
                period.end = period.end.max(self.until_settled(*fault, planned).end);
            }
        }
        period
    }
}
