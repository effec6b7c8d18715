//! The checks that only a group with two copies has.

use super::{Failure, exceptions::Exceptions};
use crate::{
    check::{Allowances, OpKind, Operation, Outcome, Violation, counters, freshness},
    plan::Scenario,
    workload::{History, KeyHistory, Usage},
    world::{Event, World},
};

/// "A full sharded group evicts old values until the remaining nodes can hold the rest twice". With a few hundred
/// values, neither its nodes nor their shards fill evenly, so it may keep this much less.
const UNEVEN_PERCENT: usize = 10;

/// An even eviction would leave each of three nodes' shares two thirds of its values.
const SHARE_KEPT_PERCENT: usize = 40;

/// "A full unsharded group keeps all its values", but the writes of the busy keys may evict one in each of its shards.
const DISPLACED_MAX: usize = 4;

/// Checks that a node has reported the key's slot whenever failures cost its value, and only if they may have.
pub(super) fn check_reporting(key: &KeyHistory, exceptions: &Exceptions<'_>) -> Result<(), Violation> {
    let mut allowances = exceptions.allowances(key);
    let reported = exceptions.reported_losses(key);
    if let Some(&at) = exceptions.reports_of(key.slot()).first() {
        // A side of a split can't tell that the other side still has the values.
        let crashes = exceptions.crowded_takeover(key).into_iter().chain(exceptions.crash_before_first_copy(key));
        let mut causes = reported.iter().chain(&allowances.absences).cloned().chain(crashes);
        let has_cause = causes.any(|cause| cause.start <= at);
        if !has_cause {
            let message = format!("its slot was reported as lost by {at:.3?}, although no failure can have lost it");
            return Err(Violation::new(key.operations.len() - 1, message));
        }
    }
    allowances.losses.retain(|loss| !reported.contains(loss));
    allowances.losses.extend(reported.iter().flat_map(|loss| exceptions.reported_parts(key, loss)));
    check_values(key, &allowances).map_err(|mut loss| {
        loss.message = format!("no node has reported the slot, although {}", loss.message);
        loss
    })
}

/// Checks that an unsharded group was not reported as lost if it has kept everything. Only there do the clients know
/// all values of a copy.
pub(super) fn check_unsharded_report(history: &History, exceptions: &Exceptions<'_>) -> Result<(), Failure> {
    let keys: Vec<_> = history.iter().filter(|key| key.group.is_unsharded && key.usage != Usage::Lock).collect();
    let reports = keys.first().map(|key| exceptions.reports_of(key.slot())).unwrap_or_default();
    let Some(at) = reports.first() else { return Ok(()) };
    let is_intact = |key: &&KeyHistory| {
        let allowances = Allowances { losses: Vec::new(), ..exceptions.allowances(key) };
        allowances.absences.is_empty() && check_values(key, &allowances).is_ok()
    };
    let mut residents = keys.iter().filter(|key| key.usage == Usage::Resident);
    if residents.all(|key| key.operations.iter().any(Operation::is_acknowledged)) && keys.iter().all(is_intact) {
        let message = format!("an unsharded group was reported as lost by {at:.3?}, although it has all its values");
        return Err(Failure { promise: "reporting", message, trace: Vec::new() });
    }
    Ok(())
}

fn check_values(key: &KeyHistory, allowances: &Allowances) -> Result<(), Violation> {
    freshness::check(&key.operations, allowances)?;
    counters::check(&key.operations, allowances)
}

/// Checks that a full group has evicted only the residents for which the remaining nodes had no room.
pub(super) fn check_retention(world: &World, history: &History, exceptions: &Exceptions<'_>) -> Result<(), Failure> {
    let plan = &world.plan;
    if plan.scenario != Scenario::FullGroup {
        return Ok(());
    }
    let is_hit = |read: Option<&Operation>| read.is_some_and(|it| matches!(it.outcome, Outcome::Found(..)));
    let residents = || history.iter().filter(|key| key.usage == Usage::Resident).map(|key| &key.operations);
    let was_cached = |operations: &[Operation]| is_hit(operations.iter().find(|it| it.op == OpKind::Get));
    let before = residents().filter(|it| was_cached(it)).count();
    let after = residents().filter(|it| is_hit(it.last())).count();
    let room = if plan.groups[0].is_unsharded { before } else { before * (plan.nodes - 1) / plan.nodes };
    let slack = if plan.groups[0].is_unsharded { DISPLACED_MAX } else { room * UNEVEN_PERCENT / 100 };
    // Two thirds of the residents would fit if an entry needed no memory beside its value.
    let was_full = before * 5 >= plan.residents.count * 2;
    let failure = |message| Err(Failure { promise: "retention", message, trace: Vec::new() });
    if !was_full || after + slack < room {
        return failure(format!("a full group has kept {after} of {before} values, although it had room for {room}"));
    }
    // The remaining nodes have room for all but one node's share, so the count alone would hide the loss of that share.
    let stopped = plan.faults[0].fault.restarted_node();
    let share = history.iter().filter(|key| key.usage == Usage::Resident && exceptions.first_owner(key) == stopped);
    let share_before = share.clone().filter(|key| was_cached(&key.operations)).count();
    let share_after = share.filter(|key| is_hit(key.operations.last())).count();
    if share_after * 100 < share_before * SHARE_KEPT_PERCENT {
        return failure(format!("a full group has kept {share_after} of the stopped node's {share_before} values"));
    }
    Ok(())
}

/// Checks that all slots have got a complete copy again after the last fault.
pub(super) fn check_protection(world: &World) -> Result<(), Failure> {
    match world.timeline().iter().find(|(_, event)| matches!(event, Event::StaysUnprotected { .. })) {
        Some((_, event)) => Err(Failure { promise: "protection", message: event.to_string(), trace: Vec::new() }),
        None => Ok(()),
    }
}
