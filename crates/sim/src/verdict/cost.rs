//! Checks that the fault of one node costs the origin no more than that node's share of the rows.

use super::Failure;
use crate::{
    plan::{Fault, slot_table},
    workload::{History, IDLE_ROW_PREFIX},
    world::World,
};

/// A node's share is the rows that get another owner when it leaves.
pub(super) fn check(world: &World, history: &History) -> Result<(), Failure> {
    let plan = &world.plan;
    let [planned] = plan.faults[..] else { return Ok(()) };
    let is_healthy = |other: &usize| match planned.fault {
        Fault::Split { minority } => minority & (1 << other) == 0,
        Fault::Pause { node } | Fault::Crash { node, .. } => node != *other,
        _ => true,
    };
    let healthy: Vec<_> = (0..plan.nodes).filter(is_healthy).collect();
    let (before, during) = (slot_table(0..plan.nodes), slot_table(healthy.clone()));

    let rows: Vec<_> = history.iter().filter(|row| row.key.starts_with(IDLE_ROW_PREFIX)).collect();
    let has_moved = |slot| before.owner(slot) != during.owner(slot).map(|index| healthy[index]);
    let share = rows.iter().filter(|row| has_moved(row.slot())).count();
    let loads = rows.iter().flat_map(|row| world.origin.loads(row.key.as_bytes()));
    let cost = loads.filter(|load| load.began > planned.start).count();
    if cost <= share {
        return Ok(());
    }
    let message = format!("the fault of a node with {share} of {} rows has cost {cost} loads", rows.len());
    Err(Failure { promise: "cost", message, trace: Vec::new() })
}
