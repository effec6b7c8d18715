//! Checks what a group promises that follows its query, besides the freshness of a value after a `sync`.

use super::Failure;
use crate::{
    check::{Allowances, OpKind, Outcome, freshness},
    plan::FOLLOW_LEASE,
    workload::History,
    world::{Event, TICK, World},
};

/// No get misses a commit for longer than a lease, whatever the faults, and the group caches again after them.
pub(super) fn check(world: &World, history: &History) -> Result<(), Failure> {
    for key in history.iter().filter(|key| key.group.is_followed()) {
        let mut operations = key.operations.clone();
        for operation in &mut operations {
            if let OpKind::Put(id) = operation.op {
                operation.ended = operation.began + FOLLOW_LEASE + TICK;
                operation.outcome = Outcome::Acknowledged(Some(id.into()));
            }
        }
        freshness::check(&operations, &Allowances { has_origin: true, ..Allowances::default() })
            .map_err(|violation| Failure::of_key("lease", key, &operations, &violation))?;
    }
    match world.timeline().iter().find(|(_, event)| matches!(event, Event::StaysUnfollowed)) {
        Some((_, event)) => Err(Failure { promise: "following", message: event.to_string(), trace: Vec::new() }),
        None => Ok(()),
    }
}
