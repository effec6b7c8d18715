//! Checks that the operations on a key are linearizable: each can be assigned an instant between its start and end such
//! that, in that order, every response is correct.
//!
//! The search is Lowe's just-in-time linearization ("Testing for Linearizability", 2017). It walks through the starts
//! and ends in time order, keeps every state that the key can be in, and applies writes only when an operation ends.
//! Two shortcuts limit the number of states. A read takes effect as soon as it can. A write of unknown outcome takes
//! effect only if another operation needs it, or at the latest time at which it could still apply.

use std::collections::{BTreeSet, HashMap};

use super::operation::{Allowances, OpKind, Operation, Outcome, Version, Violation, WriteId, ids_by_version};

/// Returns the first operation whose response fits no order.
pub fn check(operations: &[Operation], allowances: &Allowances) -> Result<(), Violation> {
    let search = OrderSearch { operations, allowances, ids: ids_by_version(operations) };
    let mut events = Vec::new();
    for (index, operation) in operations.iter().enumerate() {
        let is_relevant = match (operation.op, operation.outcome) {
            // A reloaded value may get a new version, so a compare-and-set can fail needlessly (V3).
            (OpKind::PutIf(..), Outcome::ConditionFailed) => !allowances.has_origin,
            (_, Outcome::Found(..) | Outcome::NotFound | Outcome::ConditionFailed) => true,
            _ => operation.may_have_applied(),
        };
        if is_relevant {
            events.extend([(operation.began, false, index), (operation.period().end, true, index)]);
        }
    }
    // On a tie, starts sort before ends, because the operations may have overlapped.
    events.sort_unstable();
    let mut states = BTreeSet::from([KeyState::default()]);
    for (_, is_end, index) in events {
        states = if is_end { search.end(states, index) } else { search.start(states, index) };
        if states.is_empty() {
            return Err(Violation::new(index, "no order of the operations explains this response"));
        }
    }
    Ok(())
}

/// A state that the key can be in. Operations are given by their indices.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
struct KeyState {
    /// The put whose value the key has.
    put: Option<usize>,
    /// The operations that have started and not yet taken effect.
    pending: Vec<usize>,
}

struct OrderSearch<'a> {
    operations: &'a [Operation],
    allowances: &'a Allowances,
    ids: HashMap<Version, WriteId>,
}

impl OrderSearch<'_> {
    fn start(&self, states: BTreeSet<KeyState>, index: usize) -> BTreeSet<KeyState> {
        states.into_iter().map(|state| self.after_reads(state.put, state.pending.into_iter().chain([index]))).collect()
    }

    /// Returns the states that can follow `states` and in which the operation `due` is over.
    fn end(&self, mut states: BTreeSet<KeyState>, due: usize) -> BTreeSet<KeyState> {
        let is_unknown = |index: usize| matches!(self.operations[index].outcome, Outcome::Unknown(_));
        let (mut visited, mut ended) = (states.clone(), BTreeSet::new());
        while let Some(state) = states.pop_first() {
            let others = |index: usize| state.pending.iter().copied().filter(move |other| *other != index);
            if !state.pending.contains(&due) {
                ended.insert(state);
                continue;
            }
            if is_unknown(due) {
                ended.insert(self.after_reads(state.put, others(due)));
            }
            let is_needed = |put| state.pending.iter().any(|&it| self.fits(it, put) && !self.fits(it, state.put));
            let written = state.pending.iter().filter(|&&index| self.fits(index, state.put)).filter_map(|&index| {
                let put = self.operations[index].op.written_value()?.map(|_| index);
                (index == due || !is_unknown(index) || is_needed(put)).then(|| self.after_reads(put, others(index)))
            });
            let lifetime = state.put.map(|put| self.operations[put].began..self.operations[due].period().end);
            let lost = lifetime
                .filter(|lifetime| self.allowances.may_lose(lifetime) && is_needed(None))
                .map(|_| self.after_reads(None, state.pending.iter().copied()));
            states.extend(written.chain(lost).filter(|next| visited.insert(next.clone())));
        }
        ended
    }

    /// Returns the state in which all pending reads that fit `put` have taken effect.
    fn after_reads(&self, put: Option<usize>, pending: impl Iterator<Item = usize>) -> KeyState {
        let pending = pending.filter(|&index| self.operations[index].may_have_applied() || !self.fits(index, put));
        KeyState { put, pending: pending.collect() }
    }

    /// Returns whether an operation can get its response while the key has the value of `put`.
    fn fits(&self, index: usize, put: Option<usize>) -> bool {
        let value = put.and_then(|put| self.operations[put].op.written_value()?);
        let Operation { op, outcome, .. } = self.operations[index];
        let is_met = match (op, outcome) {
            (_, Outcome::Found(id, _)) => value == Some(id),
            (_, Outcome::NotFound) | (OpKind::PutIfAbsent(_), _) => value.is_none(),
            (OpKind::PutIf(version, _), _) => value.is_some() && value.as_ref() == self.ids.get(&version),
            _ => true,
        };
        is_met != (outcome == Outcome::ConditionFailed)
    }
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;

    use super::{super::operation::fixtures::*, *};

    fn put_if(began: u64, ended: u64, version: Version, id: WriteId, outcome: Outcome) -> Operation {
        op(began, ended, OpKind::PutIf(version, id), outcome)
    }

    fn is_linearizable(operations: &[Operation]) -> bool {
        let mut operations = operations.to_vec();
        operations.sort_by_key(|operation| operation.began);
        check(&operations, &Allowances::default()).is_ok()
    }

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

    #[test]
    fn write_of_unknown_outcome_applies_within_its_bound_or_never() {
        let late = |bound| op(2, 3, OpKind::Put(2), Outcome::Unknown(ms(bound)));
        assert!(is_linearizable(&[late(7), get_not_found(6, 7), get_found(8, 9, 2)]));
        assert!(!is_linearizable(&[late(5), get_not_found(6, 7), get_found(8, 9, 2)]));
        assert!(is_linearizable(&[late(5), get_not_found(6, 7)]));
    }

    #[test]
    fn value_is_lost_only_when_allowed_and_then_for_good() {
        let operations = [put(2, 3, 1), get_not_found(6, 7), get_found(8, 9, 1)];
        let first_wrong = |loss| check(&operations, &Allowances { losses: vec![loss], ..Allowances::default() });
        assert_eq!(first_wrong(ms(0)..ms(1)).unwrap_err().at, 1);
        assert_eq!(first_wrong(ms(4)..ms(5)).unwrap_err().at, 2);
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
                    40..50 => {
                        let is_done = rng.bool();
                        state = if is_done { Some(moment) } else { state };
                        op(began, ended, OpKind::Put(moment), UNKNOWN)
                    }
                    _ => state.map_or_else(|| get_not_found(began, ended), |id| get_found(began, ended, id)),
                });
            }
            operations.sort_by_key(|operation| operation.began);
            check(&operations, &Allowances::default()).unwrap();
            // Make the last read return a value that was overwritten long before.
            let first = operations.iter().find_map(|it| match it.outcome {
                Outcome::Acknowledged(Some(version)) => Some((version as WriteId, version)),
                _ => None,
            });
            let (id, version) = first.unwrap();
            let last = operations.iter_mut().rev().find(|it| it.op == OpKind::Get).unwrap();
            last.outcome = Outcome::Found(id, version);
            assert!(check(&operations, &Allowances::default()).is_err());
        }
    }
}
