//! The periods in which a key of a group with two copies may lose its value. Each function quotes a page for users.

use std::{collections::BTreeSet, time::Duration};

use super::{
    Exceptions, RECONNECT_TIME, breaks_links, cuts_registry, fails_node,
    failures::{FILL_TIME, FailureKind, NodeFailure, comes_between},
    until_recovered,
};
use crate::{
    check::{Allowances, OpKind, Outcome, Period, overlap},
    plan::{Discovery, Fault, Scenario},
    workload::{KeyHistory, Usage},
    world::{Event, TICK},
};

/// How long a majority waits for a slot's owner and its backup before it gives their values up.
pub(super) const RETURN_WAIT: Duration = Duration::from_secs(30);

/// A pause of this length, and the time since the last heartbeat, make up a stall of 2 s (K3).
const STALL_MIN: Duration = Duration::from_millis(1_700);

/// With a quorum, writes wait for a silent backup until it counts as unreachable, and then "for up to 3 s more".
const PROTECTED_STALL: Duration = Duration::from_secs(4);

impl Exceptions<'_> {
    /// Adapts the `allowances` that a key would have without copies. Of those, only one case remains: "The network
    /// splits a cluster without a majority quorum."
    pub(super) fn with_copies(&self, key: &KeyHistory, mut allowances: Allowances) -> Allowances {
        // Without `min_members`, the sides of a split stay apart even if all nodes of one side restart meanwhile.
        for (fault, period) in self.faults.iter().filter(|(fault, _)| matches!(fault, Fault::Split { .. })) {
            let sides = self.sides_of(key).into_iter().find(|sides| period.contains(&sides.start));
            allowances.splits.extend(sides.map(|sides| sides.start..self.until_settled(*fault, period).end));
        }
        let failures = self.failures();
        // A paused owner gets no write confirmed once it has been replaced, so it has no side of its own (K4).
        for (fault, period) in self.faults.iter().filter(|(fault, _)| matches!(fault, Fault::Pause { .. })) {
            let takeover = self.until_settled(*fault, period);
            if !failures.iter().any(|it| it.fault != *fault && overlap(&(it.period.start..it.settled_at), &takeover)) {
                allowances.splits.retain(|split| !takeover.contains(&split.start));
            }
        }
        // A node without the registry keeps its view, so it has no side of its own until it is listed again (K4). If it
        // gets a write confirmed then, the merge may prefer that to all that the other side has written.
        for (fault, period) in &self.faults {
            let Fault::RegistryCut { node: cut_off } = *fault else { continue };
            let changes_members = |other: Fault| cuts_registry(other) || other.restarted_node().is_some();
            let mut others = self.periods_of(|other| other != *fault && changes_members(other));
            if !others.any(|other| overlap(&until_recovered(&other), &until_recovered(period))) {
                let is_written = |late: Period| {
                    let mut writes = key.operations.iter().filter(|it| it.op != OpKind::Get);
                    writes.any(|it| it.outcome != Outcome::Failed && overlap(&it.period(), &late))
                };
                let hits_link = |other| breaks_links(other) && fails_node(other, cut_off);
                let has_missed_claim = self.periods_of(hits_link).any(|it| overlap(&it, period));
                let splits = allowances.splits.iter_mut().filter(|split| period.contains(&split.start));
                let splits = splits.filter(|split| !(has_missed_claim && is_written(period.end..split.end)));
                splits.for_each(|split| split.start = period.end.min(split.end));
            }
        }
        let key_splits = self.splits_of(key);
        let moves_key = |split: &&Period| key_splits.iter().any(|other| overlap(other, split));
        allowances.absences = allowances.splits.iter().filter(moves_key).cloned().collect();
        allowances.losses =
            allowances.absences.iter().filter(|split| self.may_lose_in_merge(key, split)).cloned().collect();
        allowances.losses.extend(self.reported_losses(key));
        allowances.losses.extend(self.evictions(key));
        allowances.losses.extend(self.repeats_with_wrong_clocks(key));
        // As in a handoff, the ttl of a copy counts from its arrival, so a restored value has had one more transit.
        let ttl = key.ttl.unwrap_or_default();
        let to_backup = |step: Period| (step.clone(), self.transit_time(&(step.start.saturating_sub(ttl)..step.end)));
        allowances.transits.extend(self.moves(key).into_iter().map(to_backup));
        allowances
    }

    /// A value is lost if it "is evicted". The check of retention limits how many residents that may cost. A value
    /// that is written later must "last until at least half of the capacity has been written or read again".
    fn evictions(&self, key: &KeyHistory) -> Option<Period> {
        let plan = &self.world.plan;
        // A value that a caller has loaded is evicted first.
        let end = if key.usage == Usage::Row { Duration::MAX } else { plan.faults[0].start };
        (plan.scenario == Scenario::FullGroup).then_some(Duration::ZERO..end)
    }

    /// In a full sharded group, "if a node has to evict from the copy of a crashed node before it can take over, it
    /// reports those slots as lost." Returns that crash, if the key was the crashed node's.
    pub(in crate::verdict) fn crowded_takeover(&self, key: &KeyHistory) -> Option<Period> {
        let is_crowded = self.world.plan.scenario == Scenario::FullGroup && !key.group.is_unsharded;
        let is_owners = |fault| matches!(fault, Fault::Crash { node, .. } if Some(node) == self.first_owner(key));
        self.periods_of(is_owners).next().filter(|_| is_crowded)
    }

    /// "A node that crashes in a new cluster, before its first copies are complete, also has those slots reported."
    /// Returns that crash, if the key was in such a slot. It excuses only the report, and no missing value.
    pub(in crate::verdict) fn crash_before_first_copy(&self, key: &KeyHistory) -> Option<Period> {
        let crashes = self.failures().into_iter().filter(|it| it.kind == FailureKind::Stop);
        let mut early = crashes.filter(|it| self.formation().contains(&it.period.start));
        let lacks_copy = |crash: &NodeFailure| {
            self.copies_at(key.slot(), crash.period.start).unprotected.iter().any(|node| crash.removes(*node))
        };
        early.find(lacks_copy).map(|crash| crash.period)
    }

    /// Returns when failures may cost the key its value. "The new owner reports a loss from the failure of one, two or
    /// most nodes".
    pub(in crate::verdict) fn reported_losses(&self, key: &KeyHistory) -> Vec<Period> {
        if self.world.plan.scenario == Scenario::CleanStop {
            return Vec::new();
        }
        [self.unprotected_failures(key), self.double_failures(key), self.lost_quorums(key), self.last_stops()].concat()
    }

    /// "If all nodes stop, no value survives without a usable snapshot."
    fn last_stops(&self) -> Vec<Period> {
        let stops = self.stopped_runs().into_iter().map(|(_, run)| run.end..run.end + TICK);
        let signal_of = |stop: &Period| self.drains().find(|(_, drain)| drain.end == stop.start).map(|it| it.1.start);
        let is_last = |stop: &Period| match self.world.plan.scenario {
            Scenario::DisturbedStop => self.do_all_stop(&(signal_of(stop).unwrap_or(stop.end)..stop.end)),
            _ => self.running_throughout(&(stop.end..stop.end)) == 0,
        };
        stops.filter(|stop| is_last(stop) && !self.has_usable_snapshot(stop.start)).collect()
    }

    /// "Without a snapshot, a graceful stop counts as a failure". Returns the failures that can cost values.
    fn failures_without_snapshots(&self) -> Vec<NodeFailure> {
        let mut failures = self.failures();
        failures.retain(|it| !matches!(it.fault, Fault::Drain { .. }) || !self.has_usable_snapshot(it.period.start));
        failures
    }

    /// Returns the parts of `loss` that a report accounts for. A report covers no value that was written after it. It
    /// may follow the first miss, because a node reports a loss "when it has restored what is left of the slot".
    pub(in crate::verdict) fn reported_parts(&self, key: &KeyHistory, loss: &Period) -> Vec<Period> {
        if self.leaves_no_reporter(key, loss) {
            return vec![loss.clone()];
        }
        let restore_time = FILL_TIME + self.world.plan.transfer_time();
        let reports = self.reports_of(key.slot()).into_iter().filter(|at| *at >= loss.start);
        let first_miss =
            |at: Duration| if self.delays_report(loss, at) { loss.start } else { at.saturating_sub(restore_time) };
        reports.map(|at| first_miss(at).max(loss.start)..at).collect()
    }

    /// "If the new owner can reach only nodes that have restarted, the report is delayed until another member answers."
    fn delays_report(&self, loss: &Period, reported_at: Duration) -> bool {
        let has_restart = self.timeline.iter().any(|(at, it)| matches!(it, Event::Started { .. }) && loss.contains(at));
        let mut silences = self.periods_of(breaks_links);
        has_restart && silences.any(|it| (it.start..it.end + RECONNECT_TIME + FILL_TIME).contains(&reported_at))
    }

    /// "If all nodes that the owner has ever reached have restarted, none is left to report the loss." Returns whether
    /// they were down at some time between `loss` and the takeover.
    fn leaves_no_reporter(&self, key: &KeyHistory, loss: &Period) -> bool {
        let period = loss.start.saturating_sub(FILL_TIME)..until_recovered(loss).end;
        let is_start = |event: &Event, node| matches!(event, Event::Started { node: it } if *it == node);
        let is_back = |node, time: Period| self.timeline.iter().any(|(at, it)| is_start(it, node) && time.contains(at));
        let is_down = |node, stopped_at| stopped_at < period.end && !is_back(node, stopped_at..period.start);
        let has_stopped = |node| self.stopped_runs().iter().any(|(it, run)| *it == node && is_down(node, run.end));
        let was_never_reached = |node| {
            let pair = BTreeSet::from_iter([node].into_iter().chain(self.first_owner(key)));
            let mut cuts = self.faults.iter().filter(|(fault, _)| breaks_links(*fault) && comes_between(*fault, &pair));
            cuts.any(|(_, cut)| cut.start < self.formation().end && loss.start < cut.end)
        };
        (0..self.world.plan.nodes).all(|node| has_stopped(node) || was_never_reached(node))
    }

    /// "Its owner fails while the value has no copy." The owner must have said so, and needs a reason: "a node has just
    /// failed, and the others are still rebuilding the copies", "all other members are gone", or "the owner has given
    /// up on a node with the copy that hangs or is cut off, and is still filling the next copy".
    fn unprotected_failures(&self, key: &KeyHistory) -> Vec<Period> {
        let failures = self.failures_without_snapshots();
        let is_unprotected = |failure: &&NodeFailure| {
            let at = failure.period.start;
            let is_reason = |other: &NodeFailure| {
                let mut keepers = self.recent_owners(key, &(other.period.start..at));
                let copies = self.copies_at(key.slot(), other.period.start);
                keepers.extend(copies.backups);
                let is_removed = |node: &usize| self.is_removed_by(&keepers, *node, &(other.period.start..at));
                let has_lost_keeper = keepers.iter().filter(|node| other.removes(**node)).any(is_removed);
                let hits_copy = comes_between(other.fault, &keepers) || !copies.unprotected.is_empty();
                let is_short_stall = self.world.plan.min_members > 1
                    && other.kind != FailureKind::Stop
                    && !has_lost_keeper
                    && other.length().min(at.saturating_sub(other.period.start)) < PROTECTED_STALL;
                other.period != failure.period
                    && hits_copy
                    && !is_short_stall
                    && (other.period.start..other.settled_at + FILL_TIME).contains(&at)
                    && !self.is_zone_loss(other, failure)
            };
            let is_alone = self.fewer_members_than(2).iter().any(|it| (it.start..it.end + FILL_TIME).contains(&at));
            let has_no_copy = self.copies_at(key.slot(), at).unprotected.iter().any(|node| failure.removes(*node));
            let loses_owner = has_no_copy && self.is_given_up(failure) && self.may_displace(key, failure);
            loses_owner && (is_alone || failures.iter().any(is_reason))
        };
        failures.iter().filter(is_unprotected).map(|it| it.period.start..it.settled_at).collect()
    }

    /// "Its owner and a second node fail before the copies have been rebuilt." "With a quorum, only the node with the
    /// copy counts". Without one, any node does, as does "a member that the new owner can't reach". "The same limits
    /// apply if fewer than `min_members` nodes have been running since the owner failed".
    fn double_failures(&self, key: &KeyHistory) -> Vec<Period> {
        let has_quorum = self.world.plan.min_members > 1;
        let mut failures = self.failures_without_snapshots();
        failures.retain(|it| self.is_given_up(it));
        let mut losses = Vec::new();
        for (index, first) in failures.iter().enumerate() {
            // One split can take both nodes. Without a quorum, it makes two clusters instead.
            for second in &failures[index + usize::from(!has_quorum)..] {
                let period = first.period.start..first.settled_at.max(second.settled_at);
                let starts = [first.period.start, second.period.start];
                let owners = self.recent_owners(key, &(starts[0]..if has_quorum { starts[1] } else { period.end }));
                let backups = starts.map(|at| self.copies_at(key.slot(), at).backups).concat();
                let is_removed = |node: &&usize| first.removes(**node) || second.removes(**node);
                let has_covering_quorum = has_quorum && self.running_throughout(&period) >= self.world.plan.min_members;
                let is_other = |node: &usize, owner| node != owner && (!has_covering_quorum || backups.contains(node));
                let is_new_owner = |node: &usize| owners.contains(node) && !is_removed(&node);
                let counts = |it: &&NodeFailure| {
                    it.kind != FailureKind::Link
                        || it.nodes.iter().any(is_new_owner) && !it.nodes.iter().any(|node| is_removed(&node))
                };
                let failed = || [first, second].into_iter().filter(counts).flat_map(|it| &it.nodes);
                let is_displaced =
                    |node: &&usize| [first, second].iter().any(|it| it.removes(**node) && self.may_displace(key, it));
                let takes_both = owners.iter().filter(is_displaced).any(|owner| failed().any(|it| is_other(it, owner)));
                // A merge can lose unchanged values if a side "loses a node".
                let splits = |it: &NodeFailure| matches!(it.fault, Fault::Split { .. } | Fault::RegistryCut { .. });
                let has_two_sides = !has_quorum
                    && (splits(first) || splits(second))
                    && [first, second].iter().all(|it| it.kind != FailureKind::Link)
                    && self.splits_of(key).iter().any(|it| overlap(it, &period));
                let is_in_time = !self.has_rebuilt_copies(key.slot(), first, starts[1]);
                let is_open = is_in_time || has_two_sides && starts[1] <= first.settled_at;
                if is_open && (takes_both || has_two_sides) && !self.is_zone_loss(first, second) {
                    losses.push(period);
                }
            }
        }
        losses
    }

    /// With a quorum, "a node that is cut off or paused counts as failed only after 30 s." Without one, "a pause of 2 s
    /// on the node with the copy" is enough.
    fn is_given_up(&self, failure: &NodeFailure) -> bool {
        let has_quorum = self.world.plan.min_members > 1;
        match failure.kind {
            FailureKind::Stop => true,
            FailureKind::Absence if has_quorum => failure.length() > RETURN_WAIT,
            FailureKind::Absence => failure.length() >= STALL_MIN || self.causes_removal(failure),
            FailureKind::Link => !has_quorum,
        }
    }

    /// "All nodes of one zone may then fail together, as long as two nodes and the quorum remain. That does not hold
    /// with a static list of members, and during a deploy it holds only with `min_members`." Returns whether two
    /// failures are part of such a loss.
    fn is_zone_loss(&self, first: &NodeFailure, second: &NodeFailure) -> bool {
        let plan = &self.world.plan;
        let both = first.period.start..first.settled_at.max(second.settled_at);
        let mut failures = self.failures();
        failures.retain(|it| overlap(&(it.period.start..it.settled_at + FILL_TIME), &both));
        let zones: BTreeSet<_> = failures.iter().flat_map(|it| &it.nodes).map(|node| plan.zone_of(*node)).collect();
        let has_left =
            |node| self.drains().any(|(it, drain)| it.restarted_node() == Some(node) && drain.start < both.end);
        let others = (0..plan.nodes).filter(|node| !zones.contains(&plan.zone_of(*node)) && !has_left(*node));
        let is_deploy =
            self.periods_of(|it| matches!(it, Fault::Join { .. } | Fault::Drain { .. })).any(|it| overlap(&it, &both));
        let is_promised = plan.min_members > 1 || first.period.start == second.period.start && !is_deploy;
        zones.len() == 1
            && is_promised
            && others.count() >= plan.min_members.max(2)
            && plan.discovery != Discovery::Static
    }

    /// "So many nodes stop or restart that no quorum keeps running, and their consent logs don't rule out a takeover."
    /// One alone never costs a value.
    fn lost_quorums(&self, key: &KeyHistory) -> Vec<Period> {
        let stops_several =
            |it: &Period| self.stops_in(&(it.start.saturating_sub(FILL_TIME)..until_recovered(it).end)) > 1;
        let starts = self.starts_during_lapses(key);
        let restarts =
            starts.iter().filter(|it| (1..self.world.plan.min_members).contains(&self.running_throughout(it)));
        let lapses: Vec<_> = self.lacks_quorum().into_iter().chain(restarts.cloned()).filter(stops_several).collect();
        let follows_lapse = |start: &Period| lapses.iter().any(|it| overlap(&until_recovered(it), start));
        starts.into_iter().filter(follows_lapse).collect()
    }
}
