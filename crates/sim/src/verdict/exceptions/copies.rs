//! The exceptions for a group with two copies: one node's failure must not lose a value, and writes need a second node.

use std::{collections::BTreeMap, time::Duration};

use larder_core::MemberState;

use super::{Exceptions, MERGE_TIME, breaks_links, cuts_registry, fails_node, until_recovered};
use crate::{
    check::{Allowances, OpKind, Operation, Period, overlap},
    plan::{Fault, NODES_MAX},
    workload::{KeyHistory, Usage},
    world::{Event, TICK},
};

/// A crash loses values if another member "has left within the last half second" (K3).
const DOUBT_TIME: Duration = Duration::from_millis(500);

/// How long a member has to say which copies it knows.
const FIND_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the copies take to be complete again once the cluster has got over a fault. A member that did not answer is
/// tried again after a second.
const FILL_TIME: Duration = Duration::from_secs(2);

impl Exceptions<'_> {
    /// Adapts the `allowances` that a key would have without copies.
    pub(super) fn with_copies(&self, key: &KeyHistory, mut allowances: Allowances) -> Allowances {
        // Without `min_members`, the sides of a split stay apart even if all nodes of one side restart meanwhile.
        for (fault, period) in self.faults.iter().filter(|(fault, _)| matches!(fault, Fault::Split { .. })) {
            let sides = self.two_sides().into_iter().find(|sides| period.contains(&sides.start));
            let sides = sides.map(|sides| sides.start..self.until_settled(*fault, period).end);
            allowances.losses.extend(sides.clone());
            allowances.splits.extend(sides);
        }
        for (fault, period) in self.faults.iter().filter(|(fault, period)| self.is_survivable(*fault, period)) {
            let takeover = self.until_settled(*fault, period);
            allowances.losses.retain(|loss| !takeover.contains(&loss.start));
            // A replaced owner gets no write confirmed, unless it has a side of its own (K4).
            if !matches!(fault, Fault::Split { .. }) {
                allowances.splits.retain(|split| !takeover.contains(&split.start));
            }
        }
        // Copies change nothing about what a node forfeits after the cluster has been without a quorum (Q3).
        let follows_lapse = |start: &Period| self.lacks_quorum().iter().any(|it| overlap(&until_recovered(it), start));
        allowances.losses.extend(self.starts_during_lapses(key).into_iter().filter(follows_lapse));
        // A node without the registry keeps its view, so it has no side of its own until it is listed again (K4).
        let cuts_off = |fault| matches!(fault, Fault::RegistryCut { .. });
        for (fault, period) in self.faults.iter().filter(|(fault, _)| cuts_off(*fault)) {
            let changes_members = |other: Fault| cuts_registry(other) || other.restarted_node().is_some();
            let mut others = self.periods_of(|other| other != *fault && changes_members(other));
            if !others.any(|other| overlap(&until_recovered(&other), &until_recovered(period))) {
                let splits = allowances.splits.iter_mut().filter(|split| period.contains(&split.start));
                splits.for_each(|split| split.start = period.end.min(split.end));
            }
        }
        // As in a handoff, the ttl of a copy counts from its arrival, so a restored value has had one more transit.
        let ttl = key.ttl.unwrap_or_default();
        let to_holder = |step: Period| (step.clone(), self.transit_time(&(step.start.saturating_sub(ttl)..step.end)));
        allowances.transits.extend(self.moves(key).into_iter().map(to_holder));
        allowances
    }

    /// Returns whether a fault costs the cluster one node, whose values the copies must then bring back.
    fn is_survivable(&self, fault: Fault, period: &Period) -> bool {
        let Some(node) = self.lost_node(fault) else { return false };
        let takeover = self.until_settled(fault, period);
        let others = || self.faults.iter().filter(|other| (other.0, &other.1) != (fault, period));
        // "A copy is restored only if its owner alone has been lost", and "every member must reply" (K3).
        let failures = others().filter(|(other, _)| silences_other(*other, node));
        let mut failures =
            failures.map(|(other, during)| self.until_settled(*other, during)).chain(self.departures(node));
        // The node's own links matter once it is back, because it may then be the new owner.
        let is_cut_on_return = others().any(|(other, during)| {
            keeps_replies(*other) && fails_node(*other, node) && overlap(during, &(period.end..takeover.end))
        });
        // A node that restarts has no side of its own, unless it starts without a running member.
        let is_split_on_return = fault.restarted_node().is_some()
            && self.two_sides().iter().any(|sides| (period.end..takeover.end).contains(&sides.start));
        let has_second_failure = is_cut_on_return
            || is_split_on_return
            || failures.any(|it| overlap(&(it.start..it.end + DOUBT_TIME), &takeover));
        // "A slot is unprotected while its new copy fills" (K2). The metric must show that, and only after a change.
        let changes = others().map(|(other, during)| self.until_settled(*other, during));
        let has_changed =
            changes.chain([self.formation()]).any(|it| (it.start..=it.end + FILL_TIME).contains(&period.start));
        let is_filling = self.timeline.iter().any(|(at, event)| {
            let is_now = (period.start..period.start + 2 * TICK).contains(at);
            is_now && matches!(event, Event::LacksCopies { node: lacking, .. } if *lacking == node)
        });
        !(has_second_failure || has_changed && is_filling)
    }

    /// Returns when a member other than `lost` has left some node's view, until the nodes agreed again.
    fn departures(&self, lost: usize) -> impl Iterator<Item = Period> {
        let mut views = BTreeMap::new();
        self.timeline.iter().filter_map(move |(at, event)| {
            let Event::View { node, members, .. } = event else { return None };
            let mut left = views.insert((node, incarnation(members, *node)), members)?.iter().map(|member| member.0);
            let agreed_at = self.disagreements.iter().find(|it| it.contains(at)).map_or(*at, |it| it.end);
            left.any(|it| it != lost && incarnation(members, it).is_none()).then_some(*at..agreed_at + MERGE_TIME)
        })
    }

    /// Returns the one node that a fault takes from the cluster. Without `min_members`, a split makes two clusters.
    fn lost_node(&self, fault: Fault) -> Option<usize> {
        match fault {
            Fault::Crash { node, .. } | Fault::Pause { node } | Fault::Drain { node, .. } => Some(node),
            Fault::Split { minority } if self.world.plan.min_members > 1 && minority.is_power_of_two() => {
                Some(minority.trailing_zeros() as usize)
            }
            _ => None,
        }
    }

    /// Extends a fault until the nodes agree again and its slots have been taken over.
    fn until_settled(&self, fault: Fault, period: &Period) -> Period {
        let drains = self.drains().filter(|(other, drain)| *other == fault && drain.start == period.start);
        let end = drains.map(|(_, drain)| drain.end).fold(period.end, Duration::max);
        let disagreements = self.disagreements.iter().filter(|it| overlap(it, &(end..end + MERGE_TIME)));
        period.start..disagreements.map(|it| it.end).fold(end, Duration::max) + MERGE_TIME
    }

    /// "If the holder falls silent, writes wait about 1.5 s and go to the next member. Without one, they are
    /// `indeterminate`" (K1). Returns when that may be so for a request.
    pub(super) fn waits_for_holders(&self, key: &KeyHistory, request: &Operation) -> Vec<Period> {
        if !key.group.has_copies || key.usage == Usage::Lock || request.op == OpKind::Get {
            return Vec::new();
        }
        let is_silent = |fault| breaks_links(fault) || matches!(fault, Fault::Crash { moves: true, .. });
        let silences = self.faults.iter().filter(|(fault, _)| is_silent(*fault));
        let has_no_next_member = |fault, silence: &Period| {
            let mut others = self.faults.iter().filter(|(other, _)| *other != fault && is_failure(*other));
            let is_pair = |pair: &Period| pair.start + 2 * TICK < silence.start && overlap(pair, silence);
            matches!(fault, Fault::Split { minority } if !minority.is_power_of_two())
                || self.fewer_members_than(3).iter().any(is_pair)
                || others.any(|(other, during)| overlap(&self.until_settled(*other, during), silence))
        };
        let silences = silences.map(|(fault, period)| (*fault, until_recovered(period)));
        silences.filter(|(fault, silence)| has_no_next_member(*fault, silence)).map(|(_, silence)| silence).collect()
    }
}

fn incarnation(members: &[(usize, MemberState, u32)], node: usize) -> Option<u32> {
    members.iter().find(|member| member.0 == node).map(|member| member.2)
}

/// Returns whether a fault of the network can keep a member's reply from arriving in time.
fn keeps_replies(fault: Fault) -> bool {
    breaks_links(fault) && !matches!(fault, Fault::Delay { max, .. } if max < FIND_TIMEOUT)
}

/// Returns whether a fault stops a node other than `lost`, or keeps two such nodes from hearing each other in time.
fn silences_other(fault: Fault, lost: usize) -> bool {
    match fault {
        Fault::Delay { .. } | Fault::Cut { .. } => keeps_replies(fault) && !fails_node(fault, lost),
        Fault::Drain { node, .. } => node != lost,
        _ => (0..NODES_MAX).any(|node| node != lost && fails_node(fault, node)),
    }
}

/// Returns whether a fault can make a member leave, or keep it from replying.
fn is_failure(fault: Fault) -> bool {
    matches!(fault, Fault::Drain { .. }) || cuts_registry(fault) || (0..NODES_MAX).any(|node| fails_node(fault, node))
}
