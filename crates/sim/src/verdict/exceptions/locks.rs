//! The periods in which a lock may be refused, or have two holders.

use std::time::Duration;

use larder_core::lock::LOCK_TTL_MAX;

use super::{Exceptions, RETRY_TIME, breaks_links, fails_node};
use crate::{
    check::{Operation, Outcome, Period, overlap},
    plan::{Discovery, Fault, LEASE_TTL},
    workload::{KeyHistory, LOCK_TTL_IN_USE},
    world::TICK,
};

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
        // It is as long if "a member does not answer", or "another member has left in the last minute".
        let recent = self.failures().into_iter().filter(|it| it.period.start <= outage.end);
        let has_second_failure = recent.map(|it| it.nodes.len()).sum::<usize>() > 1;
        // It is as long if "the whole cluster is still in its wait after a start".
        let is_starting = outage.start < first_grant(key).min(self.formation().end.max(LEASE_TTL + RETRY_TIME));
        if is_starting || has_forfeited || has_moved && (is_only_silent || has_second_failure) {
            LOCK_TTL_MAX
        } else if has_moved {
            LOCK_TTL_IN_USE
        } else {
            Duration::ZERO
        }
    }

    /// Returns the changes of members that cost a new cluster its right to grant locks at once.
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
        outages
    }

    /// With gossip, "the side with the lock's owner continues, and after 60 s the other side grants the same lock."
    pub(super) fn locks_on_two_sides(&self) -> Vec<Period> {
        let late_parts = self.two_sides().into_iter().map(|split| split.start + LOCK_TTL_MAX..split.end);
        late_parts.filter(|part| self.world.plan.discovery == Discovery::Gossip && !part.is_empty()).collect()
    }
}

fn first_grant(key: &KeyHistory) -> Duration {
    let is_granted = |it: &&Operation| matches!(it.outcome, Outcome::Granted(_));
    key.operations.iter().find(is_granted).map_or(Duration::MAX, |it| it.ended)
}

fn silences(fault: Fault) -> bool {
    breaks_links(fault) || matches!(fault, Fault::Crash { moves: true, .. })
}
