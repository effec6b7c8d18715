//! The checks that only a group with two copies has.

use super::{Failure, exceptions::Exceptions};
use crate::{
    check::{Allowances, OpKind, Operation, Outcome, Period, Violation, counters, freshness},
    plan::Scenario,
    workload::{History, KeyHistory, Usage},
    world::{Event, World},
};

/// "A full sharded group evicts as many old values as the remaining nodes can't hold twice". With a few hundred values,
/// neither its nodes nor their shards fill evenly, so it may keep this much less.
const UNEVEN_PERCENT: usize = 10;

/// "A full unsharded group keeps all its values", but the writes of the busy keys may evict one in each of its shards.
const DISPLACED_MAX: usize = 4;

/// Checks that a node has reported the key's slot whenever failures cost its value, and only if they may have.
pub(super) fn check_reporting(key: &KeyHistory, exceptions: &Exceptions<'_>) -> Result<(), Violation> {
    let mut allowances = exceptions.allowances(key);
    let reported = exceptions.reported_losses(key);
    if let Some(at) = exceptions.first_report(key.slot()) {
        // A side of a split can't tell that the other side still has the values.
        let has_cause = reported.iter().chain(&allowances.absences).any(|cause| cause.start <= at);
        if !has_cause {
            let message = format!("its slot was reported as lost by {at:.3?}, although no failure can have lost it");
            return Err(Violation::new(key.operations.len() - 1, message));
        }
    }
    let needs_report = |loss: &Period| reported.contains(loss) && !exceptions.replaces_all_nodes(loss);
    allowances.losses.retain(|loss| !needs_report(loss) || exceptions.is_reported(key, loss));
    check_values(key, &allowances).map_err(|mut loss| {
        loss.message = format!("no node has reported the slot, although {}", loss.message);
        loss
    })
}

/// Checks that an unsharded group was not reported as lost if it has kept everything. Only there do the clients know
/// all values of a copy.
pub(super) fn check_unsharded_report(history: &History, exceptions: &Exceptions<'_>) -> Result<(), Failure> {
    let keys: Vec<_> = history.iter().filter(|key| key.group.is_unsharded && key.usage != Usage::Lock).collect();
    let Some(at) = keys.first().and_then(|key| exceptions.first_report(key.slot())) else { return Ok(()) };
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
pub(super) fn check_retention(world: &World, history: &History) -> Result<(), Failure> {
    let plan = &world.plan;
    if plan.scenario != Scenario::FullGroup {
        return Ok(());
    }
    let is_hit = |read: Option<&Operation>| read.is_some_and(|it| matches!(it.outcome, Outcome::Found(..)));
    let residents = || history.iter().filter(|key| key.usage == Usage::Resident).map(|key| &key.operations);
    let before = residents().filter(|it| is_hit(it.iter().find(|it| it.op == OpKind::Get))).count();
    let after = residents().filter(|it| is_hit(it.last())).count();
    let room = if plan.groups[0].is_unsharded { before } else { before * (plan.nodes - 1) / plan.nodes };
    let slack = if plan.groups[0].is_unsharded { DISPLACED_MAX } else { room * UNEVEN_PERCENT / 100 };
    // Two thirds of the residents would fit if an entry needed no memory beside its value.
    let was_full = before * 5 >= plan.residents.count * 2;
    if was_full && after + slack >= room {
        return Ok(());
    }
    let message = format!("a full group has kept {after} of {before} values, although it had room for {room}");
    Err(Failure { promise: "retention", message, trace: Vec::new() })
}

/// Checks that all slots have got a complete copy again after the last fault.
pub(super) fn check_protection(world: &World) -> Result<(), Failure> {
    match world.timeline().iter().find(|(_, event)| matches!(event, Event::StaysUnprotected { .. })) {
        Some((_, event)) => Err(Failure { promise: "protection", message: event.to_string(), trace: Vec::new() }),
        None => Ok(()),
    }
}
