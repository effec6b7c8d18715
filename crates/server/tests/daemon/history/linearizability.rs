//! Checks that the operations on a key are linearizable: each can be assigned an instant between its start and end such
//! that, in that order, every response is correct.
//!
//! The search is Wing and Gong's ("Testing and Verifying Concurrent Objects", 1993) with Lowe's memoization ("Testing
//! for Linearizability", 2017). Each pair of linearized operation set and resulting state is visited once. Sets are
//! identified by a 128-bit hash.
//!
//! A write with an unknown outcome may take effect at any time after its start, or never. A get without a response is
//! ignored.

use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

use fastrand::Rng;

use super::{
    freshness::format_context,
    record::{OpKind, Operation, Outcome, Version, WriteId},
};

/// The current value of a key.
type RegisterState = Option<WriteId>;

/// Applies an operation to `state`. Returns `None` if the recorded outcome is impossible in that state.
fn step(
    state: RegisterState,
    operation: &Operation,
    id_of: impl Fn(Version) -> Option<WriteId>,
) -> Option<RegisterState> {
    let is_met = match operation.op {
        OpKind::PutIf(version, _) => state.is_some() && state == id_of(version),
        OpKind::PutIfAbsent(_) => state.is_none(),
        OpKind::Get | OpKind::Put(_) | OpKind::Delete => true,
    };
    match (operation.op, operation.outcome) {
        (OpKind::Get, Outcome::Found(id, _)) => (state == Some(id)).then_some(state),
        (OpKind::Get, Outcome::NotFound) => state.is_none().then_some(state),
        (_, Outcome::ConditionFailed) => (!is_met).then_some(state),
        (op, Outcome::Acknowledged(_) | Outcome::Unknown) if is_met => op.written_value(),
        _ => None,
    }
}

/// The start or end of an operation.
#[derive(Clone, Copy)]
enum Event {
    Call(usize),
    /// The operation must be linearized before this point.
    Return(usize),
}

/// The index of the list's sentinel, which precedes the first event and follows the last.
const SENTINEL: usize = 0;

/// A doubly linked list of events in time order. The search unlinks an operation's events when it linearizes the
/// operation, and relinks them when it backtracks.
struct EventList {
    events: Vec<Event>,
    next: Vec<usize>,
    prev: Vec<usize>,
    /// The index of each operation's call event, and of its return event if it has one.
    positions: Vec<(usize, Option<usize>)>,
    /// The number of return events still in the list.
    remaining: usize,
}

impl EventList {
    fn new(operations: &[&Operation]) -> Self {
        let mut moments: Vec<(Duration, bool, Event)> = Vec::new();
        for (index, operation) in operations.iter().enumerate() {
            moments.push((operation.began, false, Event::Call(index)));
            if operation.outcome != Outcome::Unknown {
                moments.push((operation.ended, true, Event::Return(index)));
            }
        }
        // On a tie, calls sort before returns, because the operations may have overlapped.
        moments.sort_by_key(|(moment, ends, _)| (*moment, *ends));
        let len = moments.len() + 1;
        let (mut positions, mut remaining) = (vec![(SENTINEL, None); operations.len()], 0);
        // Index 0 is a placeholder for the sentinel.
        let mut events = vec![Event::Call(0)];
        for (_, _, event) in moments {
            match event {
                Event::Call(index) => positions[index].0 = events.len(),
                Event::Return(index) => {
                    positions[index].1 = Some(events.len());
                    remaining += 1;
                }
            }
            events.push(event);
        }
        let (next, prev) = ((1..=len).map(|at| at % len).collect(), (0..len).map(|at| (at + len - 1) % len).collect());
        Self { events, next, prev, positions, remaining }
    }

    /// Removes the events of a linearized operation.
    fn unlink(&mut self, index: usize) {
        let (begins, ends) = self.positions[index];
        self.remaining -= usize::from(ends.is_some());
        for at in [Some(begins), ends].into_iter().flatten() {
            let (prev, next) = (self.prev[at], self.next[at]);
            (self.next[prev], self.prev[next]) = (next, prev);
        }
    }

    /// Restores the events of the most recently unlinked operation.
    fn relink(&mut self, index: usize) {
        let (begins, ends) = self.positions[index];
        self.remaining += usize::from(ends.is_some());
        for at in [ends, Some(begins)].into_iter().flatten() {
            let (prev, next) = (self.prev[at], self.next[at]);
            (self.next[prev], self.prev[next]) = (at, at);
        }
    }
}

/// Searches for a linearization. The error shows how far the search got.
pub(crate) fn check(operations: &[Operation]) -> Result<(), String> {
    let is_relevant = |operation: &&Operation| match operation.outcome {
        Outcome::Failed => false,
        Outcome::Unknown => operation.op != OpKind::Get,
        _ => true,
    };
    let operations: Vec<&Operation> = operations.iter().filter(is_relevant).collect();
    let ids = ids_by_version(&operations);
    let mut events = EventList::new(&operations);
    let mut rng = Rng::with_seed(operations.len() as u64);
    let hashes: Vec<u128> = operations.iter().map(|_| rng.u128(..)).collect();
    let (mut done, mut state) = (0, None);
    let mut visited = HashSet::from([(done, state)]);
    // The stack of linearized operations, each with the state before it.
    let mut order: Vec<(usize, RegisterState)> = Vec::new();
    // The length of the longest order found, and the operation that blocked it.
    let mut furthest = (0, 0);
    let mut at = events.next[SENTINEL];
    // While return events remain, the scan hits one before it reaches the sentinel.
    while events.remaining > 0 {
        match events.events[at] {
            Event::Call(index) => {
                let next = step(state, operations[index], |version| ids.get(&version).copied());
                match next.filter(|next| visited.insert((done ^ hashes[index], *next))) {
                    Some(next) => {
                        order.push((index, state));
                        (done, state) = (done ^ hashes[index], next);
                        events.unlink(index);
                        at = events.next[SENTINEL];
                    }
                    None => at = events.next[at],
                }
            }
            // An operation returned without being linearized, so backtrack.
            Event::Return(due) => {
                if order.len() >= furthest.0 {
                    furthest = (order.len(), due);
                }
                let Some((index, prev)) = order.pop() else { return Err(format_failure(&operations, furthest)) };
                (done, state) = (done ^ hashes[index], prev);
                events.relink(index);
                at = events.next[events.positions[index].0];
            }
        }
    }
    Ok(())
}

/// Maps each version seen in a response to its value.
fn ids_by_version(operations: &[&Operation]) -> HashMap<Version, WriteId> {
    let pairs = operations.iter().filter_map(|operation| match (operation.op.written_value(), operation.outcome) {
        (Some(Some(id)), Outcome::Acknowledged(Some(version))) | (_, Outcome::Found(id, version)) => {
            Some((version, id))
        }
        _ => None,
    });
    pairs.collect()
}

fn format_failure(operations: &[&Operation], (count, due): (usize, usize)) -> String {
    let shown: Vec<Operation> = operations.iter().map(|operation| (*operation).clone()).collect();
    let around = format_context(&shown, due);
    let len = operations.len();
    format!("not linearizable; ordered {count} of {len} operations, then failed at:\n{around}")
}

#[cfg(test)]
mod tests {
    use super::{
        super::record::fixtures::{deleted, get_found, get_not_found, op, put},
        *,
    };

    fn put_if(began: u64, ended: u64, version: Version, id: WriteId, outcome: Outcome) -> Operation {
        op(began, ended, OpKind::PutIf(version, id), outcome)
    }

    fn is_linearizable(operations: &[Operation]) -> bool {
        let mut operations = operations.to_vec();
        operations.sort_by_key(|operation| operation.began);
        check(&operations).is_ok()
    }

    const UNKNOWN: Outcome = Outcome::Unknown;

    #[test]
    fn linearizable_histories_are_accepted() {
        let done = |id: WriteId| Outcome::Acknowledged(Some(id.into()));
        let right: &[&[Operation]] = &[
            &[],
            &[get_not_found(0, 1), put(2, 3, 1), get_found(4, 5, 1), deleted(6, 7), get_not_found(8, 9)],
            // Reads during a write may see either value, but never the old one after the new one.
            &[put(0, 1, 1), put(2, 9, 2), get_found(3, 4, 1), get_found(5, 6, 2), get_found(7, 8, 2)],
            // Writes that overlap, in either order.
            &[put(0, 5, 1), put(0, 5, 2), get_found(6, 7, 1)],
            &[put(0, 5, 1), put(0, 5, 2), get_found(6, 7, 2)],
            // A write with an unknown outcome may apply never, immediately, or much later.
            &[put(0, 1, 1), op(2, 3, OpKind::Put(2), UNKNOWN), get_found(4, 5, 1)],
            &[put(0, 1, 1), op(2, 3, OpKind::Put(2), UNKNOWN), get_found(4, 5, 2)],
            &[put(0, 1, 1), op(2, 3, OpKind::Put(2), UNKNOWN), get_found(4, 5, 1), put(6, 7, 3), get_found(8, 9, 2)],
            &[put(0, 1, 1), op(2, 3, OpKind::Delete, UNKNOWN), get_found(4, 5, 1), get_not_found(6, 7)],
            // Conditional writes.
            &[
                put(0, 1, 1),
                put_if(2, 3, 1, 2, done(2)),
                put_if(4, 5, 1, 3, Outcome::ConditionFailed),
                get_found(6, 7, 2),
            ],
            &[
                put(0, 1, 1),
                put_if(2, 5, 1, 2, done(2)),
                put_if(2, 5, 1, 3, Outcome::ConditionFailed),
                get_found(6, 7, 2),
            ],
            &[put(0, 1, 1), put_if(2, 3, 1, 2, UNKNOWN), put(4, 5, 3), get_found(6, 7, 3)],
            &[
                op(0, 1, OpKind::PutIfAbsent(1), done(1)),
                op(2, 3, OpKind::PutIfAbsent(2), Outcome::ConditionFailed),
                get_found(4, 5, 1),
            ],
            // Failed operations are ignored.
            &[
                put(0, 1, 1),
                op(2, 3, OpKind::Put(2), Outcome::Failed),
                op(2, 3, OpKind::Get, UNKNOWN),
                get_found(4, 5, 1),
            ],
        ];
        for (number, operations) in right.iter().enumerate() {
            assert!(is_linearizable(operations), "{number}");
        }
    }

    #[test]
    fn non_linearizable_histories_are_rejected() {
        let done = |id: WriteId| Outcome::Acknowledged(Some(id.into()));
        let wrong: &[&[Operation]] = &[
            &[put(0, 1, 1), put(2, 3, 2), get_found(4, 5, 1)],
            &[put(0, 1, 1), get_not_found(2, 3)],
            &[put(0, 1, 1), deleted(2, 3), get_found(4, 5, 1)],
            // The old value is read after the new one, while the write is still in flight.
            &[put(0, 1, 1), put(2, 9, 2), get_found(3, 4, 2), get_found(5, 6, 1)],
            // Two readers that see two writes in different orders.
            &[put(0, 20, 1), put(0, 20, 2), get_found(2, 3, 1), get_found(4, 5, 2), get_found(6, 7, 1)],
            // A write with an unknown outcome applies at most once.
            &[put(0, 1, 1), op(2, 3, OpKind::Put(2), UNKNOWN), get_found(4, 5, 2), get_found(6, 7, 1)],
            &[put(0, 1, 1), op(2, 3, OpKind::Put(2), UNKNOWN), get_found(4, 5, 2), put(6, 7, 3), get_found(8, 9, 2)],
            &[op(2, 3, OpKind::Put(2), UNKNOWN), get_found(0, 1, 2)],
            // Conditional writes: two succeed, the wrong one succeeds, or a valid one is rejected.
            &[put(0, 1, 1), put_if(2, 5, 1, 2, done(2)), put_if(2, 5, 1, 3, done(3))],
            &[put(0, 1, 1), put(2, 3, 2), put_if(4, 5, 1, 3, done(3))],
            &[put(0, 1, 1), put_if(2, 3, 1, 2, Outcome::ConditionFailed)],
            &[op(0, 1, OpKind::PutIfAbsent(1), done(1)), op(0, 2, OpKind::PutIfAbsent(2), done(2))],
            &[put(0, 1, 1), put_if(2, 3, 1, 2, UNKNOWN), put(4, 5, 3), get_found(6, 7, 3), get_found(8, 9, 2)],
        ];
        for (number, operations) in wrong.iter().enumerate() {
            assert!(!is_linearizable(operations), "{number}");
        }
    }

    /// Generates histories from an atomic register, then corrupts one read in each.
    #[test]
    fn register_history_passes_and_a_single_stale_read_is_detected() {
        let mut rng = Rng::with_seed(7);
        for _ in 0..20 {
            let mut operations = Vec::new();
            let mut state = None;
            for moment in 1..200_u64 {
                // The operation applies at `moment`, within an interval that overlaps other operations.
                let (began, ended) = (moment * 100 - rng.u64(..400).min(moment * 100), moment * 100 + rng.u64(..400));
                operations.push(match rng.u8(..100) {
                    0..10 => {
                        state = None;
                        deleted(began, ended)
                    }
                    10..40 => {
                        state = Some(moment);
                        put(began, ended, moment)
                    }
                    // Keep unknown outcomes rare, because each doubles the search space. Only some are applied.
                    40 => {
                        let is_done = rng.bool();
                        state = if is_done { Some(moment) } else { state };
                        op(began, ended, OpKind::Put(moment), UNKNOWN)
                    }
                    _ => state.map_or_else(|| get_not_found(began, ended), |id| get_found(began, ended, id)),
                });
            }
            operations.sort_by_key(|operation| operation.began);
            check(&operations).unwrap();
            // Make the last read return a value that was overwritten long before.
            let first = operations.iter().find_map(|it| match it.outcome {
                Outcome::Acknowledged(Some(version)) => Some((version as WriteId, version)),
                _ => None,
            });
            let (id, version) = first.unwrap();
            let last = operations.iter_mut().rev().find(|it| it.op == OpKind::Get).unwrap();
            last.outcome = Outcome::Found(id, version);
            assert!(check(&operations).is_err());
        }
    }
}
