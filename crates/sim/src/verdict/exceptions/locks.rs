//! The periods in which a lock may be refused, or have two holders.

use std::{collections::BTreeSet, time::Duration};

use larder_core::lock::LOCK_TTL_MAX;

use super::{
    DISTRUST_TIME, Exceptions, QUORUM_TTL, RECONNECT_TIME, RETRY_TIME, fails_node,
    failures::{FailureKind, NodeFailure, comes_between},
    silences,
};
use crate::{
    check::{Operation, Outcome, Period, overlap},
    plan::{Discovery, Fault, LEASE_TTL},
    workload::{KeyHistory, LOCK_TTL_IN_USE},
    world::{Event, TICK},
};

/// How long a new member's watchers take to list it and to get its first promise (X1).
const FIRST_PROMISE_TIME: Duration = Duration::from_secs(1);

/// The longest pause between two attempts to ask all members about earlier locks (X2).
const SURVEY_BACKOFF_MAX: Duration = Duration::from_secs(2);

impl Exceptions<'_> {
    /// Adapts the `outages` that any key in the lock's slot would have.
    pub(super) fn lock_outages(&self, key: &KeyHistory, mut outages: Vec<Period>) -> Vec<Period> {
        for outage in &mut outages {
            outage.end += self.wait_for_earlier_locks(key, outage);
        }
        // After several changes at once, a slot's "locks are refused for a minute".
        let unknown = self.moves_during_several_changes(key).into_iter().chain(self.moves_after_splits(key));
        let unknown = unknown.map(|it| it.start..it.end + LEASE_TTL).chain(self.disturbed_starts(key));
        outages.extend(unknown.map(|it| it.start..it.end + LOCK_TTL_MAX));
        // With a registry, "an owner that reaches no other member refuses a longer TTL" (X1).
        if self.needs_proof(key) {
            let (pairs, failures) = (self.fewer_members_than(3), self.cluster_failures(key, |_| true, |_, _| true));
            // A failure that only makes the cluster a pair leaves each owner a member.
            let is_of_pair =
                |it: &Period| pairs.iter().any(|pair| pair.start + 2 * TICK < it.start && it.start < pair.end);
            let limit = Duration::from_secs(13) + LEASE_TTL;
            outages.extend(failures.into_iter().filter(is_of_pair).map(|it| it.start..it.end.min(it.start + limit)));
        }
        outages
    }

    /// "If the previous owner crashed or is cut off, the new owner doesn't know which locks are held." Returns how long
    /// it refuses them after an outage, which already covers the removal and the few seconds that follow.
    fn wait_for_earlier_locks(&self, key: &KeyHistory, outage: &Period) -> Duration {
        let takeover = self.owner_changes(key).into_iter().find(|(at, _, gains)| *gains && outage.contains(at));
        // A node that returns to its quorum "drops its locks" unless its peers can rule out a takeover.
        let has_forfeited = self.starts_during_lapses(key).iter().any(|it| overlap(it, outage));
        // It is as long if "the whole cluster is still in its wait after a start".
        let is_starting = outage.start < first_grant(key).min(self.formation().end.max(LEASE_TTL + RETRY_TIME));
        let is_unknown = self.follows_silent_departure(outage)
            || self.has_unknown_ttl(outage)
            || self.has_failed_with_watchers(outage);
        if is_starting || has_forfeited || takeover.is_some() && is_unknown {
            LOCK_TTL_MAX
        } else if let Some((removed_at, ..)) = takeover {
            // "That TTL counts from the node's removal, and the new owner waits for `lease_ttl` and up to 4 s more."
            let delay = if self.needs_proof(key) { LEASE_TTL + Duration::from_secs(4) } else { Duration::ZERO };
            let late_removal = (removed_at + delay).saturating_sub(outage.end);
            self.wait_for_members(outage).max(late_removal + LOCK_TTL_IN_USE).min(LOCK_TTL_MAX)
        } else {
            Duration::ZERO
        }
    }

    /// Without a quorum or a registry, the wait is "60 s, the maximum TTL" if the previous owner "is only silent". It is
    /// as long if "another member has left in the last minute, and the table gives 60 s for that member".
    fn follows_silent_departure(&self, outage: &Period) -> bool {
        let plan = &self.world.plan;
        if plan.min_members > 1 || plan.discovery == Discovery::Registry {
            return false;
        }
        self.failures().iter().any(|it| {
            let has_left = it.kind == FailureKind::Stop || self.causes_removal(it);
            silences(it.fault) && has_left && overlap(&(it.period.start..it.settled_at + LOCK_TTL_MAX), outage)
        })
    }

    /// Returns when the lock's slot moved "within 30 s after a partition has healed". With a quorum, only one side has
    /// served it.
    fn moves_after_splits(&self, key: &KeyHistory) -> Vec<Period> {
        let mut splits = self.failures();
        // The removals of overlapping failures count as one, which begins with the first of them.
        let prolongs_removal = |failure: &NodeFailure| self.removals.iter().any(|it| it.contains(&failure.period.end));
        splits.retain(|it| self.world.plan.min_members == 1 && (self.causes_removal(it) || prolongs_removal(it)));
        let is_after_split = |at: &Duration| {
            splits.iter().any(|split| (split.period.end - 2 * TICK..split.settled_at + DISTRUST_TIME).contains(at))
        };
        self.moves(key).into_iter().filter(|step| is_after_split(&step.start)).collect()
    }

    /// The wait goes on "for as long as a member does not answer". Returns how long after `outage` that may be.
    fn wait_for_members(&self, outage: &Period) -> Duration {
        let mut answered_at = outage.end;
        for failure in self.failures() {
            if failure.period.start <= answered_at {
                answered_at = answered_at.max(failure.settled_at + RECONNECT_TIME + SURVEY_BACKOFF_MAX);
            }
        }
        answered_at - outage.end
    }

    /// Returns whether, in `outage` or the minute before, "a member has failed together with the next two members in
    /// the order of names, or with all other members".
    fn has_failed_with_watchers(&self, outage: &Period) -> bool {
        let failures = self.failures();
        let recently = outage.start.saturating_sub(LOCK_TTL_MAX + LEASE_TTL + QUORUM_TTL)..outage.end;
        let loses_watchers = |failure: &NodeFailure, node: usize| {
            let unwatched = failure.period.start.saturating_sub(FIRST_PROMISE_TIME)..failure.settled_at;
            let has_failed = |watcher: &usize| {
                let pair = BTreeSet::from([node, *watcher]);
                let mut others = failures.iter().filter(|other| {
                    other.removes(*watcher) || other.kind == FailureKind::Link && comes_between(other.fault, &pair)
                });
                others.any(|other| overlap(&(other.period.start..other.settled_at), &unwatched))
            };
            self.watchers_at(node, failure.period.start).iter().all(has_failed)
        };
        let mut recent = failures.iter().filter(|failure| overlap(&failure.period, &recently));
        recent.any(|failure| failure.nodes.iter().any(|node| failure.removes(*node) && loses_watchers(failure, *node)))
    }

    /// Returns the two members that followed `node` in its last view before `time`.
    fn watchers_at(&self, node: usize, time: Duration) -> Vec<usize> {
        let mut members = Vec::new();
        for (_, event) in self.timeline.iter().take_while(|(at, _)| *at < time) {
            if let Event::View { node: viewer, members: listed, .. } = event
                && *viewer == node
            {
                members = listed.iter().map(|member| member.0).filter(|member| *member != node).collect();
            }
        }
        members.sort_by_key(|member| (*member < node, *member));
        members.truncate(2);
        members
    }

    /// "A quiet period ends early only if every recent run answers or has stopped" (X2). Returns whether the members
    /// can't know the longest TTL of a run that has stopped in `outage`, or in the minute before.
    fn has_unknown_ttl(&self, outage: &Period) -> bool {
        let recently = outage.start.saturating_sub(LOCK_TTL_MAX + LEASE_TTL + QUORUM_TTL)..outage.end;
        let mut runs = self.stopped_runs();
        runs.retain(|(_, run)| recently.contains(&run.end));
        // It has "stopped within a second of joining, before it had reported its TTL".
        let was_unwatched = runs.iter().any(|(_, run)| run.end < run.start + FIRST_PROMISE_TIME);
        // A silent run counts as stopped if "fewer than `min_members` runs are absent, or only this one".
        let was_silent = runs.iter().any(|(node, run)| {
            let mut silences = self.periods_of(|fault| silences(fault) && fails_node(fault, *node));
            silences.any(|it| (it.start..it.end + RECONNECT_TIME).contains(&run.end))
        });
        was_unwatched || was_silent && runs.len() >= self.world.plan.min_members.max(2)
    }

    /// Returns the changes of members that cost a starting cluster its right to grant locks at once.
    fn disturbed_starts(&self, key: &KeyHistory) -> Vec<Period> {
        let mut outages = Vec::new();
        // A new cluster skips the quiet period only "if all members were declared new" (C4), and no joiner is.
        let joins = self.periods_of(|fault| matches!(fault, Fault::Join { .. }));
        outages.extend(joins.filter(|it| it.start < self.formation().end).map(|it| it.start..self.formation().end));
        // It also needs that "none has left or restarted" before the lock's owner has its first proof.
        let drains = self.drains().map(|(_, drain)| drain).filter(|_| self.needs_proof(key));
        let early_drains = drains.filter(|it| it.start < first_grant(key).min(LEASE_TTL + RETRY_TIME));
        // An owner that is still waiting has no locks to hand over, so each later move starts the wait again.
        let last_move = self.moves(key).last().map_or(Duration::ZERO, |it| it.end);
        outages.extend(early_drains.map(|it| it.start..it.end.max(last_move) + LEASE_TTL));
        // Once no member is left, "starting all nodes together causes the full 60 s delay".
        let restarts = self.fewer_members_than(1).into_iter().skip(1);
        outages.extend(restarts.map(|it| it.start..it.end.max(last_move) + LEASE_TTL));
        outages
    }
}

fn first_grant(key: &KeyHistory) -> Duration {
    let is_granted = |it: &&Operation| matches!(it.outcome, Outcome::Granted(_));
    key.operations.iter().find(is_granted).map_or(Duration::MAX, |it| it.ended)
}
