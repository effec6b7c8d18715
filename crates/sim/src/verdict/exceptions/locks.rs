//! The periods in which a lock may be refused, or have two holders.

use std::time::Duration;

use larder_core::lock::LOCK_TTL_MAX;

use super::{
    Exceptions, QUORUM_TTL, RETRY_TIME, breaks_links, fails_node,
    failures::{FailureKind, outlasts_lease},
};
use crate::{
    check::{Operation, Outcome, Period, overlap},
    plan::{Discovery, Fault, GOSSIP_DETECTION, LEASE_TTL},
    workload::{KeyHistory, LOCK_TTL_IN_USE},
    world::TICK,
};

/// How long a new member's watchers take to list it and to get its first promise (X1).
const FIRST_PROMISE_TIME: Duration = Duration::from_secs(1);

impl Exceptions<'_> {
    /// Adapts the `outages` that any key in the lock's slot would have.
    pub(super) fn lock_outages(&self, key: &KeyHistory, mut outages: Vec<Period>) -> Vec<Period> {
        for outage in &mut outages {
            outage.end += self.wait_for_earlier_locks(key, outage);
        }
        // After several changes at once, a slot's "locks are refused for a minute".
        let unknown = self.moves_during_several_changes(key).into_iter().chain(self.distrusted_moves(key));
        let unknown = unknown.map(|it| it.start..it.end + LEASE_TTL).chain(self.disturbed_starts(key));
        outages.extend(unknown.map(|it| it.start..it.end + LOCK_TTL_MAX));
        // With a registry, "an owner that reaches no other member refuses a longer TTL" (X1).
        if self.needs_proof(key) {
            let (pairs, failures) = (self.fewer_members_than(3), self.cluster_failures(key, |_| true, |_, _| true));
            let is_of_pair = |failure: &Period| {
                pairs.iter().any(|pair| {
                    // A failure that only makes the cluster a pair leaves each owner a member.
                    pair.contains(&failure.start) && pair.start + 2 * TICK < failure.start
                })
            };
            let limit = Duration::from_secs(13) + LEASE_TTL;
            outages.extend(failures.into_iter().filter(is_of_pair).map(|it| it.start..it.end.min(it.start + limit)));
        }
        outages
    }

    /// "If the previous owner crashed or is cut off, the new owner doesn't know which locks are held." Returns how long
    /// it refuses them after an outage, which already covers the removal and the few seconds that follow.
    fn wait_for_earlier_locks(&self, key: &KeyHistory, outage: &Period) -> Duration {
        let plan = &self.world.plan;
        let faults: Vec<_> = self.faults.iter().filter(|it| overlap(&it.1, outage)).map(|it| it.0).collect();
        let has_moved = self.owner_changes(key).iter().any(|(at, ..)| outage.contains(at));
        // A node that returns to its quorum "drops its locks" unless its peers can rule out a takeover.
        let has_forfeited = self.starts_during_lapses(key).iter().any(|it| overlap(it, outage));
        let owners = self.owners_during(key, outage);
        let silences_owner = |fault: &Fault| silences(*fault) && owners.iter().any(|owner| fails_node(*fault, *owner));
        let is_fenced = plan.min_members > 1 || plan.discovery == Discovery::Registry;
        // The wait is "60 s, the maximum TTL" if the owner "is only silent".
        let is_only_silent = !is_fenced && faults.iter().any(silences_owner);
        // It is as long if "a member does not answer", or if "another member has left in the last minute, and the table
        // gives 60 s for that member".
        let recent = self.failures().into_iter().filter(|it| {
            let was_only_silent = !is_fenced && silences(it.fault) && it.length() >= GOSSIP_DETECTION / 2;
            let end = it.settled_at + if was_only_silent { LOCK_TTL_MAX } else { Duration::ZERO };
            overlap(&(it.period.start..end), outage)
        });
        let failed_nodes = recent.map(|it| if it.kind == FailureKind::Link { 1 } else { it.nodes.len() });
        let has_second_failure = failed_nodes.sum::<usize>() > 1;
        // It is as long if "the slot moves just after an outage of etcd or Consul".
        let is_unproven = self.needs_proof(key)
            && self.registry_outages(key).iter().any(|(fault, period)| {
                let is_back = |at: &Duration| (period.end..period.end + RETRY_TIME + LEASE_TTL).contains(at);
                let moves_on = self.owner_changes(key).iter().any(|(at, _, has_gained)| *has_gained && is_back(at));
                outlasts_lease(*fault, period) && overlap(period, outage) && moves_on && *fault == Fault::RegistryDown
            });
        // It is as long if "the whole cluster is still in its wait after a start".
        let is_starting = outage.start < first_grant(key).min(self.formation().end.max(LEASE_TTL + RETRY_TIME));
        let is_unknown = is_only_silent || has_second_failure || is_unproven || self.has_unknown_ttl(outage);
        if is_starting || has_forfeited || has_moved && is_unknown {
            LOCK_TTL_MAX
        } else if has_moved {
            LOCK_TTL_IN_USE
        } else {
            Duration::ZERO
        }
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
            self.periods_of(|fault| silences(fault) && fails_node(fault, *node)).any(|it| it.contains(&run.end))
        });
        was_unwatched || was_silent && runs.len() >= self.world.plan.min_members.max(2)
    }

    /// Returns the changes of members that cost a starting cluster its right to grant locks at once.
    fn disturbed_starts(&self, key: &KeyHistory) -> Vec<Period> {
        let mut outages = Vec::new();
        // A new cluster skips the quiet period only "if all members were declared new" (C4), and no joiner is.
        let joins = self.periods_of(|fault| matches!(fault, Fault::Join { .. }));
        outages.extend(joins.filter(|it| it.start < self.formation().end).map(|it| it.start..self.formation().end));
        // It also needs that "none has left or restarted" before the lock's first request with a proof.
        let first_grant = first_grant(key);
        let drains = self.drains().map(|(_, drain)| drain).filter(|_| self.needs_proof(key));
        let early_drains = drains.filter(|it| it.start < first_grant.min(LEASE_TTL + RETRY_TIME));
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

fn silences(fault: Fault) -> bool {
    breaks_links(fault) || matches!(fault, Fault::Crash { moves: true, .. })
}
