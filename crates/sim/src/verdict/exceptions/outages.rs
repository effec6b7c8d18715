//! The periods in which a request may fail.

use std::time::Duration;

use super::{
    Exceptions, GUARD_TIME, HANDOFF_WINDOW, MERGE_TIME, QUORUM_TTL, RECONNECT_TIME, RETRY_TIME, breaks_links,
    copies::RETURN_WAIT, cuts_registry, fails_node, silences, until_recovered,
};
use crate::{
    check::{OpKind, Operation, Outcome, Period, overlap},
    plan::{Backing, Discovery, Fault, HARD_TIMEOUT, HOT_LEASE, LEASE_TTL, NODES_MAX},
    workload::{KeyHistory, Usage},
    world::TICK,
};

impl Exceptions<'_> {
    /// Returns when a request may fail: during the failures that "Behaviour under failures" in
    /// `docs/reference/failures.md` lists for its kind. Joins, drains and jumps of a clock are none.
    pub(in crate::verdict) fn outages(&self, key: &KeyHistory, index: usize) -> Vec<Period> {
        let request = &key.operations[index];
        let has_origin = key.group.backing != Backing::None && key.usage != Usage::Lock;
        // If "the owner is killed" or out of reach, a get that can go to a stand-in still succeeds (S1).
        let has_stand_in = request.op == OpKind::Get
            && key.group.backing == Backing::Through
            && !key.group.is_strong
            && self.world.plan.min_members == 1;
        let is_slow = |fault| matches!(fault, Fault::Delay { .. } | Fault::Loss { .. } | Fault::Pause { .. });
        // A tag or group invalidation waits for every member, and any member may hold a write-behind key's replica.
        let needs_all = key.marks.iter().any(|(at, _)| *at == index) || key.group.backing == Backing::Behind;
        let is_needed = |_, node| needs_all || request.node == format!("n{node}");
        let mut outages = self.cluster_failures(key, |fault| !has_stand_in || is_slow(fault), is_needed);
        if !needs_all && key.usage != Usage::Lock {
            self.shorten_to_failover(key, &request.node, &mut outages);
        }
        self.shorten_to_replacement(key, &request.node, &mut outages);
        if has_origin {
            let is_at_origin = key.usage == Usage::Register && key.group.backing == Backing::Through;
            let fails = |fault| fault == Fault::OriginDown || (fault == Fault::OriginLate && is_at_origin);
            outages.extend(self.periods_of(fails).map(|it| it.start..it.end + HARD_TIMEOUT));
        }
        let delay = GUARD_TIME + if self.needs_proof(key) { LEASE_TTL } else { Duration::ZERO };
        outages.extend(self.moves_during_several_changes(key).into_iter().map(|it| it.start..it.end + delay));
        outages.extend(self.inherited_guards(key, request));
        // "A transfer of the slot that may have copied its record" makes a write `indeterminate` (B1).
        if key.group.backing == Backing::Behind && matches!(request.op, OpKind::PutIf(..) | OpKind::PutIfAbsent(_)) {
            outages.extend(self.moves(key).into_iter().filter(|_| matches!(request.outcome, Outcome::Unknown(_))));
        }
        if key.usage == Usage::Lock {
            outages = self.lock_outages(key, outages);
        }
        outages.extend(self.waits_for_backups(key, request));
        outages.extend(self.waits_for_returns(key));
        outages.extend(self.moves_during_transfers(key));
        outages.push(self.formation());
        // "A jump resets each connection once" (V2).
        outages.extend(self.leaps_without_quorum().map(|leap| leap.end..leap.end + RETRY_TIME));
        // A new cluster's "first lock still waits for `lease_ttl`", and a slot that moves before then waits again (C6).
        if self.needs_proof(key) {
            let early_moves = self.moves(key).into_iter().filter(|it| it.start < LEASE_TTL + RETRY_TIME);
            outages.extend(early_moves.map(|it| it.start..it.end + LEASE_TTL));
        }
        outages.extend(self.takeover_wait(key).map(|since| since..Duration::MAX));
        outages
    }

    /// Returns the failures of nodes, links and the registry, each until the cluster has got over it.
    ///
    /// The failure of one node or its links counts only if the key moves meanwhile, or if that node owns the key or
    /// `is_needed` for another reason.
    pub(super) fn cluster_failures(
        &self,
        key: &KeyHistory,
        matters: impl Fn(Fault) -> bool,
        is_needed: impl Fn(Fault, usize) -> bool,
    ) -> Vec<Period> {
        let plan = &self.world.plan;
        let failures = self.faults.iter().filter(|(fault, period)| match *fault {
            _ if !matters(*fault) => false,
            Fault::Crash { .. } => true,
            // A node without a quorum stops without a handoff.
            Fault::Drain { .. } => {
                plan.discovery == Discovery::Static || period.start < self.formation().end && plan.min_members > 1
            }
            // Eventual groups "keep their last view while etcd or Consul is down", until the members change.
            fault if cuts_registry(fault) && !breaks_links(fault) && !self.needs_proof(key) => {
                let drains = self.periods_of(|fault| matches!(fault, Fault::Drain { .. }));
                let period = period.start..period.end + LEASE_TTL;
                drains.chain(self.disagreements.iter().cloned()).any(|change| overlap(&change, &period))
            }
            fault => breaks_links(fault) || cuts_registry(fault),
        });
        // A strong group waits for a proof to expire (C6), and a takeover for a quorum to lapse (Q2).
        let proof = if self.needs_proof(key) { LEASE_TTL } else { Duration::ZERO };
        let lapse = if plan.min_members > 1 { QUORUM_TTL } else { Duration::ZERO };
        let until_merged = |mut end: Duration| {
            for disagreement in &self.disagreements {
                end = if disagreement.start <= end { end.max(disagreement.end + MERGE_TIME) } else { end };
            }
            end
        };
        let until_over = |failure: Period| {
            let over_at = |end| until_merged(end + RECONNECT_TIME) + proof + lapse + HOT_LEASE;
            // A drain that meets a failure may run out of time, and "can cost as much as a crash".
            self.drains().fold(failure.start..over_at(failure.end), |outage, (_, drain)| {
                if overlap(&drain, &outage) { outage.start..outage.end.max(over_at(drain.end)) } else { outage }
            })
        };
        let failures: Vec<_> = failures.map(|(fault, period)| (*fault, until_over(period.clone()))).collect();
        let (moves, changes) = (self.moves(key), self.owner_changes(key));
        // A miss also needs the previous owner, for as long as their handoff lasts (H1).
        let owns_at = |node, time| {
            let is_recent = |lost_at| lost_at >= plan.faults[0].start && time <= lost_at + HANDOFF_WINDOW;
            changes.iter().rfind(|it| it.1 == node && it.0 <= time).is_some_and(|it| it.2 || is_recent(it.0))
        };
        let had_no_spare_member = |at| self.fewer_members_than(plan.min_members + 1).iter().any(|it| it.contains(&at));
        let concerns_key = |(fault, outage): &&(Fault, Period)| {
            let failed: Vec<_> = (0..NODES_MAX).filter(|node| fails_node(*fault, *node)).collect();
            let all = failures.iter().map(|it| it.1.clone()).chain(self.drains().map(|it| it.1));
            let is_alone = all.filter(|it| overlap(it, outage)).count() == 1 && outage.start >= self.formation().end;
            let is_wide_split = matches!(fault, Fault::Split { .. }) && failed.len() > 1;
            let needs = |node: &usize| owns_at(*node, outage.start) || is_needed(*fault, *node);
            // A broken link is no failure of its ends, so it matters only if both are needed.
            let is_link = is_alone && matches!(fault, Fault::Cut { .. });
            let is_hit = if is_link { failed.iter().all(needs) } else { failed.iter().any(needs) };
            failed.is_empty()
                || is_hit
                || moves.iter().any(|it| overlap(it, outage))
                // Together with a second failure, it can cost any node its quorum (Q1) or its proof (A1).
                || (plan.min_members > 1 || self.needs_proof(key)) && (!is_alone || is_wide_split)
                || plan.min_members > 1 && had_no_spare_member(outage.start.saturating_sub(3 * TICK))
        };
        let failures = failures.iter().filter(concerns_key).map(|(_, outage)| outage.clone());
        let lapses = self.downtimes().into_iter().chain(self.waits_for_witnesses(key));
        failures.chain(lapses.map(until_over)).collect()
    }

    /// Saved values have to be confirmed. "Requests for the keys wait for those members", and "the cluster waits for a
    /// member of a static list until it returns, and for any other for two minutes." Returns those waits, which follow
    /// a stop of the cluster, or of the key's owner in a static list.
    pub(in crate::verdict) fn waits_for_witnesses(&self, key: &KeyHistory) -> Vec<Period> {
        if !self.is_saved(key) {
            return Vec::new();
        }
        if self.world.plan.discovery == Discovery::Static {
            let is_owners = |(fault, drain): &(Fault, Period)| {
                fault.restarted_node().is_some_and(|node| self.owners_during(key, drain).contains(&node))
            };
            return self.drains().filter(is_owners).map(|(_, drain)| self.until_all_answer(drain)).collect();
        }
        let until_given_up =
            |lapse: Period| lapse.start..self.until_all_answer(lapse.clone()).end.min(self.end_of_patience(lapse.end));
        self.downtimes().into_iter().map(until_given_up).collect()
    }

    /// After a double failure, a write-behind group fails "for as long as two members are missing, or one that may not be
    /// skipped. `larder takeover` ends the wait." No operator runs that here, so it lasts if a member is gone for good.
    ///
    /// Returns when that wait began. The key's owner must have had to recover its records, and have missed the member's drain because one of the
    /// two failed meanwhile, or because another node was missing too.
    pub(in crate::verdict) fn takeover_wait(&self, key: &KeyHistory) -> Option<Duration> {
        let mut probes = key.operations.iter().filter(|it| it.began > self.world.plan.faults_end());
        if key.has_recovered || !probes.any(|it| it.summary.contains("take over without them")) {
            return None;
        }
        let (gained_at, owner, _) = self.owner_changes(key).into_iter().rfind(|(.., has_gained)| *has_gained)?;
        let departures = self.drains().filter(|(fault, _)| matches!(fault, Fault::Drain { returns: false, .. }));
        let waits = departures.filter_map(|(fault, drain)| {
            // "A starting node contacts every node that was a member when it stopped". A view takes two ticks to store.
            let drain = drain.start..self.last_listed_at(fault.restarted_node()?) + 2 * TICK;
            let failures = self.faults.iter().filter(|(second, period)| {
                let has_to_recover = gained_at >= drain.start.min(period.start) || fails_node(*second, owner);
                has_to_recover && (0..NODES_MAX).any(|node| fails_node(*second, node))
            });
            let mut failures = failures.map(|(_, period)| until_recovered(period)).chain(self.lacks_quorum());
            failures.any(|failure| overlap(&failure, &drain)).then_some(drain.start)
        });
        waits.min()
    }

    /// If a key's owner and its copy are both gone, "a quorum waits for them for up to 30 s after it has taken the key
    /// over". If one of them returns, the wait ends with the outage that it has caused. It also ends once "all nodes are
    /// back without the values".
    fn waits_for_returns(&self, key: &KeyHistory) -> Vec<Period> {
        if !key.group.has_copies || key.usage == Usage::Lock || self.world.plan.min_members == 1 {
            return Vec::new();
        }
        let moves = self.moves(key);
        let until_given_up = |loss: Period| {
            let mut taken_at = loss.end;
            for step in &moves {
                if step.start <= taken_at + RETURN_WAIT {
                    taken_at = taken_at.max(step.end);
                }
            }
            let all_back_at = taken_at.max(self.world.plan.faults_end()) + RETRY_TIME;
            let only_crashes = self.world.plan.faults.iter().all(|it| matches!(it.fault, Fault::Crash { .. }));
            let given_up_at =
                if only_crashes { all_back_at.min(taken_at + RETURN_WAIT) } else { taken_at + RETURN_WAIT };
            loss.start..given_up_at + QUORUM_TTL + HOT_LEASE
        };
        self.reported_losses(key).into_iter().map(until_given_up).collect()
    }

    /// "If a slot moves again while its values are still arriving, its requests fail until that transfer has ended."
    fn moves_during_transfers(&self, key: &KeyHistory) -> Vec<Period> {
        let plan = &self.world.plan;
        let mut waits = Vec::new();
        let mut arrived_at = Duration::ZERO;
        let gains = self.owner_changes(key).into_iter().filter(|it| it.2 && it.0 >= plan.faults[0].start);
        // The first new owner holds the copy, so its values cross no link.
        for (gained_at, ..) in gains.skip(1).filter(|_| key.group.has_copies && key.usage != Usage::Lock) {
            if gained_at < arrived_at {
                waits.push(gained_at..arrived_at);
            }
            arrived_at = arrived_at.max(gained_at) + plan.transfer_time();
        }
        waits
    }

    /// "An inherited guard lasts until its write is reported as finished, or for `hard_timeout` plus 1 s", and starts
    /// again "if the slot moves again meanwhile" (C2). Only a write of unknown outcome goes unreported.
    fn inherited_guards(&self, key: &KeyHistory, request: &Operation) -> Vec<Period> {
        let others = key.operations.iter().filter(|it| it.began != request.began);
        let writes = others.filter(|it| matches!(it.outcome, Outcome::Unknown(_)));
        let moves = self.moves(key);
        let guard = |write: &Operation| {
            let mut guard = None::<Period>;
            for step in &moves {
                if overlap(step, guard.as_ref().unwrap_or(&(write.began..write.ended))) {
                    guard = Some(guard.map_or(step.start, |it| it.start)..step.end + GUARD_TIME);
                }
            }
            guard
        };
        writes
            .filter(|_| key.usage == Usage::Register && key.group.backing != Backing::None)
            .filter_map(guard)
            .collect()
    }

    /// "If the backup falls silent, writes wait about 1.5 s and go to the next member. Without one, they are
    /// `indeterminate`" (K1). Returns when that may be so for a request.
    fn waits_for_backups(&self, key: &KeyHistory, request: &Operation) -> Vec<Period> {
        if !key.group.has_copies || key.usage == Usage::Lock || request.op == OpKind::Get {
            return Vec::new();
        }
        let faults = self.faults.iter().filter(|(fault, _)| silences(*fault));
        let has_no_next_member = |fault, silence: &Period| {
            let mut others = self.faults.iter().filter(|(other, _)| *other != fault && is_failure(*other));
            let is_pair = |pair: &Period| pair.start + 2 * TICK < silence.start && overlap(pair, silence);
            matches!(fault, Fault::Split { minority } if !minority.is_power_of_two())
                || self.fewer_members_than(3).iter().any(is_pair)
                || others.any(|(other, during)| overlap(&self.until_settled(*other, during), silence))
        };
        let silences = faults.map(|(fault, period)| (*fault, until_recovered(period)));
        silences.filter(|(fault, silence)| has_no_next_member(*fault, silence)).map(|(_, silence)| silence).collect()
    }
}

/// Returns whether a fault can make a member leave, or keep it from replying.
fn is_failure(fault: Fault) -> bool {
    matches!(fault, Fault::Drain { .. }) || cuts_registry(fault) || (0..NODES_MAX).any(|node| fails_node(fault, node))
}
