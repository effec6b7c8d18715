//! Whether the operations of a key are linearizable: whether there is an order of them, each at some moment between its beginning and its
//! end, in which every answer is right.
//!
//! The search is Wing and Gong's ("Testing and Verifying Concurrent Objects", 1993) with Lowe's memory of what was tried ("Testing for
//! Linearizability", 2017): a set of operations that were done, together with the state that they came to, is looked at once. Sets are told apart by a hash of 128
//! bits. A write of unknown outcome may take effect at any time after it began, or never; a get without an answer says nothing.

use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

use fastrand::Rng;

use super::{
    freshness::format_context,
    record::{OpKind, Operation, Outcome, Version, WriteId},
};

/// A key's state: what was written last.
type RegisterState = Option<WriteId>;

/// What an operation does to a state; `None`: its answer would have been another.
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

/// One end of an operation's time.
#[derive(Clone, Copy)]
enum Event {
    Call(usize),
    /// It has to be done by now.
    Return(usize),
}

/// Before the first event and after the last.
const SENTINEL: usize = 0;

/// The events in their order, as a list from which those of operations that are done are taken out, and into which they can be put back.
struct EventList {
    events: Vec<Event>,
    next: Vec<usize>,
    prev: Vec<usize>,
    /// Where an operation begins, and where it ends, if it does.
    positions: Vec<(usize, Option<usize>)>,
    /// How many that end are not done.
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
        // What ends at the moment at which another begins may have overlapped it.
        moments.sort_by_key(|(moment, ends, _)| (*moment, *ends));
        let len = moments.len() + 1;
        let (mut positions, mut remaining) = (vec![(SENTINEL, None); operations.len()], 0);
        // The first is the edge, at which there is nothing.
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

    /// An operation is done.
    fn unlink(&mut self, index: usize) {
        let (begins, ends) = self.positions[index];
        self.remaining -= usize::from(ends.is_some());
        for at in [Some(begins), ends].into_iter().flatten() {
            let (prev, next) = (self.prev[at], self.next[at]);
            (self.next[prev], self.prev[next]) = (next, prev);
        }
    }

    /// The operation that was taken out last is not done after all.
    fn relink(&mut self, index: usize) {
        let (begins, ends) = self.positions[index];
        self.remaining += usize::from(ends.is_some());
        for at in [ends, Some(begins)].into_iter().flatten() {
            let (prev, next) = (self.prev[at], self.next[at]);
            (self.next[prev], self.prev[next]) = (at, at);
        }
    }
}

/// Whether there is such an order; else tells how far one came.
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
    // What was done, in its order, with the state before.
    let mut order: Vec<(usize, RegisterState)> = Vec::new();
    // The longest order so far, and what had to come next and could not.
    let mut furthest = (0, 0);
    let mut at = events.next[SENTINEL];
    // While some are left, their ends come before the edge.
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
            // It should have been done by now: what was done last was wrong.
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

/// What was written under which version, as far as it was told.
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
    format!("there is no order in which each answer is right; {count} of {len} have one, and not this:\n{around}")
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
            // Reads during a write see either, the later one not the older after the newer.
            &[put(0, 1, 1), put(2, 9, 2), get_found(3, 4, 1), get_found(5, 6, 2), get_found(7, 8, 2)],
            // Writes that overlap, in either order.
            &[put(0, 5, 1), put(0, 5, 2), get_found(6, 7, 1)],
            &[put(0, 5, 1), put(0, 5, 2), get_found(6, 7, 2)],
            // One that nobody knows of is never done, at once, or much later.
            &[put(0, 1, 1), op(2, 3, OpKind::Put(2), UNKNOWN), get_found(4, 5, 1)],
            &[put(0, 1, 1), op(2, 3, OpKind::Put(2), UNKNOWN), get_found(4, 5, 2)],
            &[put(0, 1, 1), op(2, 3, OpKind::Put(2), UNKNOWN), get_found(4, 5, 1), put(6, 7, 3), get_found(8, 9, 2)],
            &[put(0, 1, 1), op(2, 3, OpKind::Delete, UNKNOWN), get_found(4, 5, 1), get_not_found(6, 7)],
            // Conditions.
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
            // What was not done says nothing.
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
            // The older after the newer, though the write is not acknowledged.
            &[put(0, 1, 1), put(2, 9, 2), get_found(3, 4, 2), get_found(5, 6, 1)],
            // Two readers that see two writes in different orders.
            &[put(0, 20, 1), put(0, 20, 2), get_found(2, 3, 1), get_found(4, 5, 2), get_found(6, 7, 1)],
            // One that nobody knows of is done once.
            &[put(0, 1, 1), op(2, 3, OpKind::Put(2), UNKNOWN), get_found(4, 5, 2), get_found(6, 7, 1)],
            &[put(0, 1, 1), op(2, 3, OpKind::Put(2), UNKNOWN), get_found(4, 5, 2), put(6, 7, 3), get_found(8, 9, 2)],
            &[op(2, 3, OpKind::Put(2), UNKNOWN), get_found(0, 1, 2)],
            // Conditions that admit two, or the wrong one, or none that should be.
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

    /// Histories made from a register that is one, each operation done at a moment of its time; then the same with one answer changed.
    #[test]
    fn register_history_passes_and_a_single_stale_read_is_detected() {
        let mut rng = Rng::with_seed(7);
        for _ in 0..20 {
            let mut operations = Vec::new();
            let mut state = None;
            for moment in 1..200_u64 {
                // Done at its moment, with some time before and after in which others are done.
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
                    // Few, as each doubles what has to be looked at. Some of them are done.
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
            // A value that was read, and then overwritten, long ago.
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
