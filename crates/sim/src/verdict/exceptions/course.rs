//! What happened in a run: who owned a key when, and how the members changed. Nothing here excuses anything.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{CONSENT_TIME, DISTRUST_TIME, Exceptions, HANDOFF_TIME, QUORUM_TTL, RETRY_TIME, breaks_links};
use crate::{
    check::{Period, overlap},
    plan::{Discovery, Fault, HOT_LEASE},
    workload::{KeyHistory, Usage},
    world::{Event, TICK},
};

/// A join and a drain count as simultaneous if "a node is stopped within a second of its start".
const EARLY_STOP_TIME: Duration = Duration::from_secs(1);

impl Exceptions<'_> {
    /// Returns the periods in which a key may move: from when a node gains or loses it in its own view, until the nodes
    /// agree and have handed it off.
    pub(super) fn moves(&self, key: &KeyHistory) -> Vec<Period> {
        let until_settled = |at| {
            let agreed_at = self.disagreements.iter().find(|it| it.contains(&at)).map_or(at, |it| it.end);
            let delays = self.periods_of(breaks_links).filter(|it| overlap(it, &(at..agreed_at + HANDOFF_TIME)));
            at..delays.map(|it| it.end + RETRY_TIME).fold(agreed_at, Duration::max) + HANDOFF_TIME
        };
        self.owner_changes(key).into_iter().map(|(at, ..)| until_settled(at)).collect()
    }

    /// Returns when which node gained the key in its own view, or lost it there.
    pub(super) fn owner_changes(&self, key: &KeyHistory) -> Vec<(Duration, usize, bool)> {
        let (slot, mut owners) = (key.slot(), BTreeSet::new());
        let changes = self.timeline.iter().filter_map(|(at, event)| match event {
            Event::View { node, slots, .. } if slots.contains(slot) => {
                owners.insert(node).then_some((*at, *node, true))
            }
            Event::View { node, .. } | Event::Stopped { node } => owners.remove(node).then_some((*at, *node, false)),
            _ => None,
        });
        changes.collect()
    }

    /// Returns the nodes that had the key in their own views at some time in `period`.
    pub(super) fn owners_during(&self, key: &KeyHistory, period: &Period) -> BTreeSet<usize> {
        let mut owners = BTreeSet::new();
        for (at, node, has_gained) in self.owner_changes(key).into_iter().take_while(|it| it.0 <= period.end) {
            if has_gained {
                owners.insert(node);
            } else if at < period.start {
                owners.remove(&node);
            }
        }
        owners
    }

    /// Returns the nodes that may have claimed the key in `period`. In a new cluster, those are all its owners.
    pub(super) fn claimers(&self, key: &KeyHistory, period: &Period) -> BTreeSet<usize> {
        if self.formation().contains(&period.start) {
            return self.owners_during(key, period);
        }
        let gains =
            self.owner_changes(key).into_iter().filter(|(at, _, has_gained)| *has_gained && period.contains(at));
        gains.map(|(_, node, _)| node).collect()
    }

    /// Returns the key's owner when the first fault began.
    pub(in crate::verdict) fn first_owner(&self, key: &KeyHistory) -> Option<usize> {
        let start = self.world.plan.faults[0].start;
        self.owners_during(key, &(start..start)).pop_first()
    }

    /// Returns the key's owners in `period`, and the earlier ones that may still have been handing it off.
    pub(super) fn recent_owners(&self, key: &KeyHistory, period: &Period) -> BTreeSet<usize> {
        let running = self.moves(key).into_iter().filter(|step| step.end + RETRY_TIME >= period.start);
        let since = running.map(|step| step.start).fold(period.start, Duration::min);
        self.owners_during(key, &(since..period.end))
    }

    /// Returns how many nodes ran during all of `period`.
    pub(super) fn running_throughout(&self, period: &Period) -> usize {
        self.nodes_running_throughout(period).len()
    }

    pub(super) fn nodes_running_throughout(&self, period: &Period) -> BTreeSet<usize> {
        let mut running = BTreeSet::new();
        for (at, event) in self.timeline.iter().take_while(|(at, _)| *at <= period.end) {
            match event {
                Event::View { node, .. } if *at < period.start => drop(running.insert(*node)),
                Event::Stopped { node } => drop(running.remove(node)),
                _ => {}
            }
        }
        running
    }

    pub(super) fn stops_in(&self, period: &Period) -> usize {
        self.stopped_runs().iter().filter(|(_, run)| period.contains(&run.end)).count()
    }

    /// Returns the key's moves "within 30 s after a partition has healed".
    pub(super) fn distrusted_moves(&self, key: &KeyHistory) -> Vec<Period> {
        let is_distrusted =
            |it: &Period| self.removals.iter().any(|split| overlap(it, &(split.start..split.end + DISTRUST_TIME)));
        self.moves(key).into_iter().filter(is_distrusted).collect()
    }

    /// "Several changes at once can cost a few slots their entries and locks." Returns the key's moves that began while
    /// two nodes were joining or stopping. A node has joined once all list it as serving, and stopped once none does.
    pub(super) fn moves_during_several_changes(&self, key: &KeyHistory) -> Vec<Period> {
        let first = |from: Duration, is_wanted: &dyn Fn(&Event) -> bool| {
            // A change that has not ended lasts for the rest of the run.
            let end = self.timeline.iter().find(|(at, event)| *at >= from && is_wanted(event));
            let at = end.map_or(self.world.now(), |it| it.0);
            self.disagreements.iter().find(|it| it.contains(&at)).map_or(at, |it| it.end)
        };
        let changes = self.timeline.iter().filter_map(|(at, event)| match *event {
            Event::Began(Fault::Drain { node, .. }) => {
                Some((node, *at..first(*at, &|it| matches!(it, Event::Stopped { node: other } if *other == node))))
            }
            Event::Started { node } => {
                let serves = |it: &Event| match it {
                    Event::View { node: other, slots, .. } => *other == node && !slots.is_empty(),
                    Event::Stopped { node: other } => *other == node,
                    _ => false,
                };
                Some((node, *at..first(*at, &serves)))
            }
            _ => None,
        });
        let changes: Vec<_> = changes.collect();
        // A node's restart follows its drain, but a drain can interrupt its join.
        let interrupts = |join: &Period, node| {
            let end = join.end.max(join.start + EARLY_STOP_TIME);
            self.drains().any(|(fault, drain)| {
                fault.restarted_node() == Some(node) && join.start < drain.start && drain.start <= end
            })
        };
        let is_concurrent = |(node, period): &&(usize, Period)| {
            interrupts(period, *node) || changes.iter().any(|(other, during)| other != node && overlap(period, during))
        };
        let mut moves = self.moves(key);
        moves.retain(|it| {
            let mut concurrent = changes.iter().filter(is_concurrent);
            it.start >= self.world.plan.faults[0].start
                && concurrent.any(|(_, period)| (period.start..=period.end).contains(&it.start))
        });
        moves
    }

    pub(super) fn healthy_latency(&self) -> Duration {
        self.world.plan.jitter + 2 * TICK + self.world.network.longest_transmission()
    }

    /// Returns the time in which a new cluster may not serve yet. With `min_members` it waits as for a takeover (Q2).
    pub(super) fn formation(&self) -> Period {
        let takeover = QUORUM_TTL + HOT_LEASE + RETRY_TIME + CONSENT_TIME;
        let takeover = if self.world.plan.min_members > 1 { takeover } else { Duration::ZERO };
        Duration::ZERO..self.world.plan.faults[0].start.max(takeover)
    }

    /// "If no side has N nodes, the whole cluster stops serving." Returns when too few nodes were running and not
    /// draining.
    pub(super) fn lacks_quorum(&self) -> Vec<Period> {
        // The first period is the cluster's start.
        self.fewer_members_than(self.world.plan.min_members).split_off(1)
    }

    pub(super) fn fewer_members_than(&self, count: usize) -> Vec<Period> {
        let (mut members, mut since, mut periods) = (BTreeSet::new(), Some(Duration::ZERO), Vec::new());
        for (at, event) in &self.timeline {
            match event {
                Event::View { node, slots, .. } if !slots.is_empty() => drop(members.insert(node)),
                Event::View { node, .. } | Event::Stopped { node } => drop(members.remove(node)),
                _ => continue,
            }
            if members.len() < count {
                // A view is recorded after the tick in which it has begun to fail requests.
                since.get_or_insert(at.saturating_sub(2 * TICK));
            } else {
                periods.extend(since.take().map(|since| since..*at));
            }
        }
        periods.extend(since.map(|since| since..Duration::MAX / 2));
        periods
    }

    /// Returns each drain, from its start until its node has stopped.
    pub(super) fn drains(&self) -> impl Iterator<Item = (Fault, Period)> {
        self.faults.iter().filter_map(|(fault, period)| {
            let Fault::Drain { node, .. } = *fault else { return None };
            let (_, run) = self.stopped_runs().into_iter().find(|(it, run)| *it == node && run.end >= period.start)?;
            Some((*fault, period.start..run.end))
        })
    }

    /// Returns when the last node that listed `member` removed it or stopped.
    pub(super) fn last_listed_at(&self, member: usize) -> Duration {
        let mut listing = BTreeSet::new();
        let mut listed_at = Duration::ZERO;
        for (at, event) in &self.timeline {
            if !listing.is_empty() {
                listed_at = *at;
            }
            match event {
                Event::View { node, members, .. } if members.iter().any(|it| it.0 == member) => {
                    listing.insert(node);
                }
                Event::View { node, .. } | Event::Stopped { node } => drop(listing.remove(node)),
                _ => {}
            }
        }
        listed_at
    }

    /// Returns the runs that have stopped, each with its node and the time from its first view to its stop.
    pub(super) fn stopped_runs(&self) -> Vec<(usize, Period)> {
        let mut joined_at = BTreeMap::new();
        let mut runs = Vec::new();
        for (at, event) in &self.timeline {
            match event {
                Event::View { node, .. } => {
                    joined_at.entry(node).or_insert(*at);
                }
                Event::Stopped { node } => runs.push((*node, joined_at.remove(node).unwrap_or(*at)..*at)),
                _ => {}
            }
        }
        runs
    }

    pub(super) fn needs_proof(&self, key: &KeyHistory) -> bool {
        self.world.plan.discovery == Discovery::Registry && (key.group.is_strong || key.usage == Usage::Lock)
    }

    pub(super) fn periods_of(&self, is_wanted: impl Fn(Fault) -> bool) -> impl Iterator<Item = Period> {
        self.faults.iter().filter(move |(fault, _)| is_wanted(*fault)).map(|(_, period)| period.clone())
    }

    /// Returns whether the two sides of a split can both serve the key, and merge their values afterwards.
    pub(super) fn merges_splits(&self, key: &KeyHistory) -> bool {
        self.world.plan.min_members == 1 && !key.group.is_strong
    }

    /// Returns the removals of running nodes during which the key got another owner in some node's view.
    pub(super) fn removals_of(&self, key: &KeyHistory) -> Vec<Period> {
        let changes = self.owner_changes(key);
        let moves_key = |removal: &&Period| changes.iter().any(|(at, ..)| (removal.start..=removal.end).contains(at));
        self.removals.iter().filter(moves_key).cloned().collect()
    }
}
