//! The exceptions for a group with two copies: one node's failure must not lose a value, and writes need a second node.

use std::{collections::BTreeMap, time::Duration};

use larder_core::MemberState;

use super::{
    Exceptions, MERGE_TIME, breaks_links, cuts_registry, fails_node, losses::is_changed_during, until_recovered,
};
use crate::{
    check::{Allowances, OpKind, Operation, Period, overlap},
    plan::{Discovery, Fault, NODES_MAX},
    workload::{KeyHistory, Usage},
    world::{Event, TICK},
};

/// How long a member has to say which copies it knows.
const FIND_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a previous owner may have the only other copy of a slot that it has released, over healthy links.
const HANDOVER_TIME: Duration = Duration::from_secs(1);

/// How long the copies take to be complete again once the cluster has got over a fault. A member that did not answer is
/// tried again after a second.
const FILL_TIME: Duration = Duration::from_secs(2);

impl Exceptions<'_> {
    /// Adapts the `allowances` that a key would have without copies.
    pub(super) fn with_copies(&self, key: &KeyHistory, mut allowances: Allowances) -> Allowances {
        // Without `min_members`, the sides of a split stay apart even if all nodes of one side restart meanwhile.
        for (fault, period) in self.faults.iter().filter(|(fault, _)| matches!(fault, Fault::Split { .. })) {
            let sides = self.two_sides().into_iter().find(|sides| period.contains(&sides.start));
            allowances.splits.extend(sides.map(|sides| sides.start..self.until_settled(*fault, period).end));
        }
        let double_failures = self.double_failures();
        // A paused owner gets no write confirmed once it has been replaced, so it has no side of its own (K4).
        for (fault, period) in self.faults.iter().filter(|(fault, _)| matches!(fault, Fault::Pause { .. })) {
            let takeover = self.until_settled(*fault, period);
            if !double_failures.iter().any(|(_, period)| overlap(period, &takeover)) {
                allowances.splits.retain(|split| !takeover.contains(&split.start));
            }
        }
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
        let key_splits = self.splits_of(key);
        let moves_key = |split: &&Period| key_splits.iter().any(|other| overlap(other, split));
        allowances.absences = allowances.splits.iter().filter(moves_key).cloned().collect();
        allowances.losses = allowances.absences.iter().filter(|split| is_changed_during(key, split)).cloned().collect();
        allowances.losses.extend(self.reported_losses(key));
        // As in a handoff, the ttl of a copy counts from its arrival, so a restored value has had one more transit.
        let ttl = key.ttl.unwrap_or_default();
        let to_backup = |step: Period| (step.clone(), self.transit_time(&(step.start.saturating_sub(ttl)..step.end)));
        allowances.transits.extend(self.moves(key).into_iter().map(to_backup));
        allowances
    }

    /// Returns when the key may lose its value although no client has changed it in a split. A node must report that.
    pub(in crate::verdict) fn reported_losses(&self, key: &KeyHistory) -> Vec<Period> {
        let changes = self.owner_changes(key);
        let has_owned = |node: usize, period: &Period| {
            let before = changes.iter().rfind(|it| it.1 == node && it.0 + HANDOVER_TIME < period.start);
            let mut during = changes
                .iter()
                .filter(|it| (period.start..period.end + HANDOVER_TIME).contains(&(it.0 + HANDOVER_TIME)));
            before.is_some_and(|(.., has_gained)| *has_gained) || during.any(|it| it.1 == node)
        };
        let hits_owner = |(nodes, period): &(Vec<usize>, Period)| nodes.iter().any(|node| has_owned(*node, period));
        let double_failures = self.double_failures().into_iter().filter(hits_owner).map(|(_, period)| period);
        // "So many nodes stop that the cluster loses its quorum" (Q3). One alone never costs a value.
        let stops_several = |lapse: &Period| {
            let is_stop = |event: &Event| matches!(event, Event::Stopped { .. });
            let period = lapse.start.saturating_sub(FILL_TIME)..until_recovered(lapse).end;
            self.timeline.iter().filter(|(at, event)| is_stop(event) && period.contains(at)).count() > 1
        };
        let lapses: Vec<_> = self.lacks_quorum().into_iter().filter(stops_several).collect();
        let follows_lapse = |start: &Period| lapses.iter().any(|it| overlap(&until_recovered(it), start));
        double_failures.chain(self.starts_during_lapses(key).into_iter().filter(follows_lapse)).collect()
    }

    /// Returns whether all nodes that were running before `period` have stopped by its end, so that none knows of a
    /// loss.
    pub(in crate::verdict) fn replaces_all_nodes(&self, period: &Period) -> bool {
        (0..self.world.plan.nodes).all(|node| {
            let is_stop = |event: &Event| matches!(event, Event::Stopped { node: stopped } if *stopped == node);
            self.timeline.iter().any(|(at, event)| is_stop(event) && *at <= period.end)
        })
    }

    /// "Its owner and another node fail before the copies have been rebuilt." Returns the nodes of each such pair of
    /// failures, and when they can cost values. A join or a drain is no failure.
    fn double_failures(&self) -> Vec<(Vec<usize>, Period)> {
        let failures: Vec<_> = self.faults.iter().filter(|(fault, _)| !self.failed_nodes(*fault).is_empty()).collect();
        let mut pairs = Vec::new();
        for (index, (first, period)) in failures.iter().enumerate() {
            let (nodes, takeover) = (self.failed_nodes(*first), self.until_settled(*first, period));
            // Without a quorum, such a split makes two clusters instead.
            if matches!(first, Fault::Split { .. }) && nodes.len() > 1 && self.world.plan.min_members > 1 {
                pairs.push((nodes.clone(), takeover.clone()));
            }
            for (second, later) in &failures[index + 1..] {
                let mut both = [nodes.clone(), self.failed_nodes(*second)].concat();
                both.sort_unstable();
                both.dedup();
                let is_in_time =
                    later.start <= takeover.end + FILL_TIME && !self.has_rebuilt_copies(*first, period, later.start);
                // The nodes on the far side of a split have lost all others.
                let is_split =
                    [first, second].iter().any(|it| matches!(it, Fault::Split { .. } | Fault::RegistryCut { .. }));
                let has_two_sides = is_split && self.world.plan.min_members == 1;
                if is_in_time && (both.len() > 1 || has_two_sides) && !self.is_zone_loss(&both) {
                    let end = takeover.end.max(self.until_settled(*second, later).end);
                    pairs.push((if has_two_sides { (0..NODES_MAX).collect() } else { both }, period.start..end));
                }
            }
        }
        pairs
    }

    /// Returns the nodes that a fault stops, or keeps from answering another node or the registry in time.
    fn failed_nodes(&self, fault: Fault) -> Vec<usize> {
        let is_failed = |node: &usize| match fault {
            Fault::Delay { .. } => keeps_replies(fault) && fails_node(fault, *node),
            Fault::RegistryCut { node: cut_off } => cut_off == *node,
            // "A node of a static list keeps its keys while it is stopped."
            Fault::Drain { node: stopped, .. } => stopped == *node && self.world.plan.discovery == Discovery::Static,
            _ => fails_node(fault, *node),
        };
        (0..NODES_MAX).filter(is_failed).collect()
    }

    /// Returns whether the cluster had got over a failure at `time`: the failure was over or its node removed, and no
    /// node's metric showed slots without a copy.
    fn has_rebuilt_copies(&self, fault: Fault, period: &Period, time: Duration) -> bool {
        let (mut views, mut lacks_copies) = (BTreeMap::new(), false);
        for (at, event) in self.timeline.iter().take_while(|(at, _)| *at < time + 2 * TICK) {
            match event {
                Event::View { node, members, .. } if *at < time => drop(views.insert(*node, members)),
                Event::Stopped { node } if *at < time => drop(views.remove(node)),
                Event::LacksCopies { .. } => lacks_copies |= time <= *at,
                _ => {}
            }
        }
        let is_removed = |node| views.values().all(|members| incarnation(members, node).is_none());
        let is_gone = matches!(fault, Fault::Crash { node, .. } if is_removed(node));
        (is_gone || self.until_settled(fault, period).end <= time) && !lacks_copies
    }

    /// Returns whether the run's only faults are the crashes of `nodes`, which make up a zone.
    fn is_zone_loss(&self, nodes: &[usize]) -> bool {
        let are_together = matches!(&self.faults[..], [(Fault::Crash { .. }, first), (Fault::Crash { .. }, second)] if first.start == second.start);
        self.world.plan.can_lose_zone() && are_together && matches!(nodes, [0, 2] | [1, 3])
    }

    /// Extends a fault until the nodes agree again and its slots have been taken over.
    fn until_settled(&self, fault: Fault, period: &Period) -> Period {
        let drains = self.drains().filter(|(other, drain)| *other == fault && drain.start == period.start);
        let end = drains.map(|(_, drain)| drain.end).fold(period.end, Duration::max);
        let disagreements = self.disagreements.iter().filter(|it| overlap(it, &(end..end + MERGE_TIME)));
        period.start..disagreements.map(|it| it.end).fold(end, Duration::max) + MERGE_TIME
    }

    /// "If the backup falls silent, writes wait about 1.5 s and go to the next member. Without one, they are
    /// `indeterminate`" (K1). Returns when that may be so for a request.
    pub(super) fn waits_for_backups(&self, key: &KeyHistory, request: &Operation) -> Vec<Period> {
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

/// Returns whether a fault can make a member leave, or keep it from replying.
fn is_failure(fault: Fault) -> bool {
    matches!(fault, Fault::Drain { .. }) || cuts_registry(fault) || (0..NODES_MAX).any(|node| fails_node(fault, node))
}
