//! The reasons for which the cluster may load a row more than once.

use std::time::Duration;

use super::{Exceptions, MISS_WAIT, RETRY_TIME, breaks_links};
use crate::{
    check::{OpKind, Operation, Period, overlap},
    plan::HOT_LEASE,
    workload::{INVALIDATION_TIME_MAX, KeyHistory, MarkScope},
    world::{Event, TICK},
};

impl Exceptions<'_> {
    /// Returns when a row may have to be loaded again: it is invalidated, a failure brings in stand-ins or loses it, or
    /// it moves.
    pub(in crate::verdict) fn reasons_to_load(&self, key: &KeyHistory) -> Vec<Period> {
        let loads = self.world.origin.loads(key.key.as_bytes());
        let during = |period: Period| loads.iter().filter(move |load| overlap(&period, &load.period()));
        // A load that an invalidation has detached may reach the origin only afterwards. During a move it first waits for
        // the claim and the recovery, as do the gets that have joined it.
        let moves = self.moves(key);
        let effect = |it: &Operation| {
            let end = it.ended + if it.is_acknowledged() { 2 * TICK } else { HOT_LEASE };
            let is_moving = moves.iter().any(|step| overlap(step, &it.period()));
            let gets = key.operations.iter().filter(|get| is_moving && get.op == OpKind::Get);
            it.began
                ..gets.filter(|get| overlap(&get.period(), &it.period())).map(|get| get.ended).fold(end, Duration::max)
        };
        let mut reasons: Vec<_> = key.operations.iter().filter(|it| it.op != OpKind::Get).skip(1).map(effect).collect();
        // An invalidation of unknown outcome is repeated.
        let repeats = |it: &Operation| it.began..self.world.plan.faults_end() + INVALIDATION_TIME_MAX;
        reasons.extend(key.open_invalidations.iter().map(|index| repeats(&key.operations[*index])));
        for other in self.history.iter().filter(|other| other.group.name == key.group.name) {
            for &(index, mark) in &other.marks {
                let invalidation = &other.operations[index];
                let period = if other.open_invalidations.contains(&index) {
                    repeats(invalidation)
                } else {
                    effect(invalidation)
                };
                // "Each member seals the group's running loads" (T1), including one that has not reached the origin yet.
                let gets = key.operations.iter().filter(|it| it.op == OpKind::Get);
                let waits = gets.map(Operation::period).filter(|get| overlap(get, &period));
                let end = waits.map(|get| get.end).fold(period.end, Duration::max);
                let first_later = during(period.end..end).min_by_key(|load| load.began);
                reasons.extend(first_later.map(Operation::period));
                match mark {
                    MarkScope::Group => reasons.push(period),
                    MarkScope::Tag => reasons.extend(during(period).map(Operation::period)),
                }
            }
        }
        // A load that spans a change of owner is not cached (W3). That explains the next load, and the load itself
        // is explained only if a miss's read from the previous owner can miss its timeout (H1).
        let read_may_be_late = 2 * self.healthy_latency() >= MISS_WAIT;
        let own_start = if read_may_be_late { Duration::ZERO } else { Duration::from_nanos(1) };
        reasons.extend(moves.iter().cloned().flat_map(during).map(|load| load.began + own_start..load.ended));
        reasons.extend(self.moves_during_several_changes(key));
        // A node that is cut off from any owner loads its keys itself.
        let failures = self.cluster_failures(key, |_| true, |fault, _| breaks_links(fault));
        // The takeover that a get has waited for detaches its flight, whose load is then not cached (W3).
        let has_waited = |get: &&Operation| get.op == OpKind::Get && failures.iter().any(|it| it.contains(&get.began));
        reasons.extend(key.operations.iter().filter(has_waited).map(Operation::period));
        let slow_takeovers = failures.iter().flat_map(|failure| self.slow_takeovers(key, failure));
        for (node, period) in slow_takeovers {
            // That explains the load after a dropped one, but not the dropped load itself.
            let dropped = during(period).filter(|load| load.node == format!("n{node}"));
            reasons.extend(dropped.map(|load| load.began + Duration::from_nanos(1)..load.ended));
        }
        reasons.extend(failures);
        reasons.push(self.formation());
        reasons.extend(self.distrusted_moves(key));
        reasons
    }

    /// A slow disk at any consenting node delays a takeover by a round (Q3), and the claimer "drops what it loaded while
    /// it waited" (Q2). Returns which node waited when, after it had gained the key during `failure`.
    fn slow_takeovers(&self, key: &KeyHistory, failure: &Period) -> Vec<(usize, Period)> {
        let mut waits = Vec::new();
        for (changed_at, claimer, has_gained) in self.owner_changes(key) {
            if !has_gained || !failure.contains(&changed_at) {
                continue;
            }
            for (at, event) in &self.timeline {
                if matches!(event, Event::SlowConsent { .. }) && (changed_at..failure.end).contains(at) {
                    waits.push((claimer, *at..*at + RETRY_TIME));
                }
            }
        }
        waits
    }
}
