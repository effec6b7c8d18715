//! Decides whether a run kept the promises: applies the checkers to each key, with the documented [`exceptions`].

mod copies;
mod cost;
mod exceptions;
mod following;

use std::time::Duration;

use self::exceptions::Exceptions;
use crate::{
    check::{
        OpKind, Operation, Outcome, Period, Version, Violation, counters, exclusion, expiry, freshness,
        linearizability, loads, overlap, versions,
    },
    plan::Backing,
    values::parse_id,
    workload::{History, INVALIDATION_TIME_MAX, KeyHistory, Usage},
    world::World,
};

/// A broken promise.
#[derive(Debug)]
pub(crate) struct Failure {
    /// The name of the check.
    pub(crate) promise: &'static str,
    pub(crate) message: String,
    /// The key's last operations, by their starts.
    pub(crate) trace: Vec<(Duration, String)>,
}

impl Failure {
    fn of_key(promise: &'static str, key: &KeyHistory, operations: &[Operation], violation: &Violation) -> Self {
        let message = format!("{}/{} ({:?}): {}", key.group.name, key.key, key.usage, violation.message);
        Self { promise, message, trace: violation.trace(operations) }
    }
}

pub(crate) fn check(world: &World, history: &History) -> Result<(), Failure> {
    let exceptions = Exceptions::new(world, history);
    history.iter().try_for_each(|key| check_key(world, key, &exceptions))?;
    cost::check(world, history)?;
    following::check(world, history)?;
    copies::check_retention(world, history, &exceptions)?;
    copies::check_protection(world)?;
    copies::check_unsharded_report(history, &exceptions)?;
    for key in history.iter().filter(|key| key.group.has_copies && key.usage != Usage::Lock) {
        copies::check_reporting(key, &exceptions)
            .map_err(|it| Failure::of_key("reporting", key, &key.operations, &it))?;
    }
    for key in history.iter().filter(|key| key.usage == Usage::Row) {
        let result = check_open_invalidations(world, key, &exceptions);
        result.map_err(|it| Failure::of_key("invalidation", key, &key.operations, &it))?;
    }
    Ok(())
}

fn check_key(world: &World, history: &KeyHistory, exceptions: &Exceptions<'_>) -> Result<(), Failure> {
    let KeyHistory { group, key, usage, .. } = history;
    let mut operations = history.operations.clone();
    if history.has_recovered && *usage == Usage::Register && group.backing != Backing::None {
        operations.push(read_origin(world, history));
    }
    exceptions.allow_late_writes(history, &mut operations);
    let allowances = exceptions.allowances(history);
    let keeps_in = |operations: &[Operation], promise, result: Result<(), Violation>| {
        result.map_err(|violation| Failure::of_key(promise, history, operations, &violation))
    };
    let keeps = |promise, result| keeps_in(&operations, promise, result);
    keeps("freshness", freshness::check(&operations, &allowances))?;
    keeps("expiry", expiry::check(&operations, &allowances))?;
    keeps("counters", counters::check(&operations, &allowances))?;
    keeps("exclusion", exclusion::check(&operations, &exceptions.allowances_without_copies(history)))?;
    if *usage == Usage::Register && exceptions.orders_versions() {
        keeps("versions", versions::check(&operations))?;
    }
    if group.is_strong && *usage == Usage::Register {
        keeps("linearizability", linearizability::check(&operations, &allowances))?;
    }
    // A followed group loads for every get while it has no lease.
    if matches!(usage, Usage::Row | Usage::Constant) && !group.is_followed() {
        let mut operations = [history.operations.clone(), world.origin.loads(key.as_bytes())].concat();
        operations.sort_by_key(|it| it.began);
        keeps_in(&operations, "loads", loads::check(&operations, &exceptions.reasons_to_load(history)))?;
    }
    keeps_in(&history.operations, "availability", check_availability(history, exceptions))?;
    if history.has_recovered || exceptions.takeover_wait(history).is_some() {
        return Ok(());
    }
    let failed = history.operations.iter().rposition(|it| matches!(it.outcome, Outcome::Failed | Outcome::Unknown(_)));
    let violation = Violation::new(failed.unwrap_or(0), "requests still fail long after the last fault");
    keeps_in(&history.operations, "recovery", Err(violation))
}

/// Returns the first read of a row that an invalidation of unknown outcome should have removed by then. The node that
/// accepted the invalidation repeats it, so it counts as acknowledged soon after the last fault unless that node fails.
fn check_open_invalidations(world: &World, history: &KeyHistory, exceptions: &Exceptions<'_>) -> Result<(), Violation> {
    let mut operations = history.operations.clone();
    for &index in &history.open_invalidations {
        let change = &mut operations[index];
        if let OpKind::Put(id) = change.op
            && !world.has_lost_backlog(&change.node, change.began)
            && !exceptions.looks_newer(history, change)
        {
            change.ended = change.ended.max(world.plan.transfers_end()) + INVALIDATION_TIME_MAX;
            change.outcome = Outcome::Acknowledged(Some(id.into()));
        }
    }
    freshness::check(&operations, &exceptions.allowances(history))
}

/// Returns the first request that failed outside an outage.
fn check_availability(history: &KeyHistory, exceptions: &Exceptions<'_>) -> Result<(), Violation> {
    // Thousands of requests can fail in these outages, and finding all outages for each would take minutes.
    let waits = exceptions.waits_for_witnesses(history);
    for &index in &history.refusals {
        let request = &history.operations[index];
        let is_in = |outages: &[Period]| outages.iter().any(|it| overlap(it, &(request.began..request.ended)));
        if !is_in(&waits) && !is_in(&exceptions.outages(history, index)) {
            return Err(Violation::new(index, format!("a request failed outside an outage: {request}")));
        }
    }
    Ok(())
}

/// Returns the origin's final row as one more get, so that a write that never arrived there counts as missed.
fn read_origin(world: &World, history: &KeyHistory) -> Operation {
    let row = world.origin.row(history.group.name, history.key.as_bytes());
    let outcome = row.map_or(Outcome::NotFound, |row| Outcome::Found(parse_id(&row), Version::MAX));
    let now = world.now();
    Operation { node: "origin".into(), op: OpKind::Get, began: now, ended: now, outcome, summary: String::new() }
}
