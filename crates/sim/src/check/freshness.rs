//! Checks that no read is older than a write that was acknowledged before the read began.
//!
//! A write is newer than another if it began after the other had ended or, when they overlap, if it has the greater
//! version. A successful conditional write also counts as a read of the state that it required. In addition, a read
//! must return a value that was written and not rejected, each version must have one value, and at most one
//! compare-and-set may succeed per version.

use std::collections::{HashMap, HashSet};

use super::operation::{
    Allowances, OpKind, Operation, Outcome, Period, Version, Violation, WriteId, ids_by_version, overlap,
};

/// Checks the operations on one key, which must be sorted by start time. Returns the first violation.
pub fn check(operations: &[Operation], allowances: &Allowances) -> Result<(), Violation> {
    let (writes, ids) = (WriteIndex::new(operations, allowances), ids_by_version(operations));
    let mut replaced = HashSet::new();
    for (index, operation) in operations.iter().enumerate() {
        if operation.versioned_value().is_some_and(|(version, id)| ids[&version] != id) {
            return Err(Violation::new(index, "a version has two values"));
        }
        let result = match (operation.op, operation.outcome) {
            (_, Outcome::Found(id, version)) => writes.check_found(operation, id, version),
            (_, Outcome::NotFound) => writes.check_missing(operation),
            _ if !operation.is_acknowledged() || allowances.is_split(&operation.period()) => Ok(()),
            (OpKind::PutIf(version, _), _) if !replaced.insert(version) => {
                Err("two writes replaced one version".into())
            }
            (OpKind::PutIf(version, _), _) => writes.check_found(operation, ids[&version], version),
            (OpKind::PutIfAbsent(_), _) => writes.check_missing(operation),
            _ => Ok(()),
        };
        result.map_err(|message| Violation::new(index, message))?;
    }
    Ok(())
}

/// The writes to one key.
struct WriteIndex<'a> {
    allowances: &'a Allowances,
    puts: HashMap<WriteId, &'a Operation>,
    /// The deletes that may have been applied, by their starts.
    deletes: Vec<&'a Operation>,
    /// The writes that later reads must reflect, by their ends.
    binding: Vec<&'a Operation>,
    /// The other acknowledged writes, which a change on the other side of a split may replace.
    split_writes: Vec<&'a Operation>,
}

impl<'a> WriteIndex<'a> {
    fn new(operations: &'a [Operation], allowances: &'a Allowances) -> Self {
        let puts = operations.iter().filter_map(|it| Some((it.op.written_value()??, it))).collect();
        let deletes = operations.iter().filter(|it| it.op == OpKind::Delete && it.may_have_applied()).collect();
        let survives_merge = |write: &&Operation| allowances.has_origin || !allowances.is_split(&write.period());
        let acknowledged = operations.iter().filter(|it| it.is_acknowledged());
        let (mut binding, split_writes): (Vec<_>, Vec<_>) = acknowledged.partition(survives_merge);
        binding.sort_by_key(|write| write.ended);
        Self { allowances, puts, deletes, binding, split_writes }
    }

    fn check_found(&self, read: &Operation, id: WriteId, version: Version) -> Result<(), String> {
        let put = self.puts.get(&id).filter(|put| put.began <= read.ended).ok_or("nobody has written this value")?;
        if !put.may_have_applied() {
            return Err(format!("a rejected write was applied: {put}"));
        }
        let version = if self.allowances.has_origin { put.version() } else { Some(version) };
        if put.version().is_some() && put.version() != version {
            return Err(format!("the value was acknowledged with another version: {put}"));
        }
        match self.missed_write(read, &put.period(), version).or_else(|| self.write_undone_by_merge(read, put)) {
            Some(newer) => Err(format!("the value is older than an acknowledged write: {newer}")),
            None => Ok(()),
        }
    }

    /// A merge keeps one of the changes that its sides have made, unless it may lose the value. Returns such a change if
    /// `read` follows the merge and shows a `put` from before the split.
    fn write_undone_by_merge(&self, read: &Operation, put: &Operation) -> Option<&'a Operation> {
        let cutoff = read.began.saturating_sub(self.allowances.allowed_age(read));
        let is_undone = |write: &&Operation| {
            let mut splits = self.allowances.splits.iter().filter(|split| overlap(split, &write.period()));
            splits.all(|split| {
                let may_lose = self.allowances.losses.iter().any(|loss| overlap(loss, split));
                put.period().end < split.start.min(write.began) && split.end.max(write.ended) < cutoff && !may_lose
            })
        };
        self.split_writes.iter().copied().find(is_undone).filter(|_| !self.allowances.is_split(&read.period()))
    }

    /// A key is missing from the start, after a delete, after an allowed loss, or once its value has expired.
    fn check_missing(&self, read: &Operation) -> Result<(), String> {
        if self.allowances.absences.iter().any(|absence| overlap(absence, &read.period())) {
            return Ok(());
        }
        let deletes = &self.deletes[..self.deletes.partition_point(|delete| delete.began <= read.ended)];
        let losses = self.allowances.losses.iter().filter(|loss| loss.start <= read.ended).cloned();
        let has_expired =
            |put: &&Operation| put.may_have_applied() && self.allowances.may_expire(&(put.began..read.ended));
        let removals = deletes.iter().rev().copied().chain(self.puts.values().copied().filter(has_expired));
        let is_explained = (losses.chain([Period::default()]).map(|loss| (loss, None)))
            .chain(removals.map(|write| (write.period(), write.version())))
            .any(|(period, version)| self.missed_write(read, &period, version).is_none());
        if is_explained { Ok(()) } else { Err("a value was lost without a delete, or expired early".into()) }
    }

    /// Returns a write that `read` must reflect and that is newer than the one with this `period` and `version`.
    fn missed_write(&self, read: &Operation, period: &Period, version: Option<Version>) -> Option<&'a Operation> {
        let cutoff = read.began.saturating_sub(self.allowances.allowed_age(read));
        let later = &self.binding[self.binding.partition_point(|write| write.ended < period.start)..];
        let is_newer =
            |write: &&Operation| write.began > period.end || (version.is_some() && write.version() > version);
        later.iter().copied().take_while(|write| write.ended < cutoff).find(is_newer)
    }
}

#[cfg(test)]
mod tests {
    use super::{super::operation::fixtures::*, *};

    #[track_caller]
    fn assert_valid(operations: &[Operation]) {
        check(operations, &Allowances::default()).unwrap();
    }

    #[track_caller]
    fn assert_violation(operations: &[Operation], message: &str) {
        let report = check(operations, &Allowances::default()).unwrap_err().report(operations);
        assert!(report.contains(message), "{report}");
    }

    #[test]
    fn read_must_reflect_earlier_acknowledged_writes() {
        assert_valid(&[put(0, 1, 1), put(2, 6, 2), get_found(3, 4, 2), get_found(5, 7, 1), get_found(7, 8, 2)]);
        assert_violation(&[put(0, 1, 1), put(2, 3, 2), get_found(4, 5, 1)], "older");
        assert_violation(&[put(0, 1, 1), deleted(2, 3), get_found(4, 5, 1)], "older");
    }

    #[test]
    fn overlapping_writes_are_ordered_by_version() {
        assert_valid(&[put(0, 4, 1), put(1, 3, 2), get_found(5, 6, 2)]);
        assert_violation(&[put(0, 4, 1), put(1, 3, 2), get_found(5, 6, 1)], "older");
    }

    #[test]
    fn write_of_unknown_outcome_may_apply_until_its_bound() {
        let history = |outcome| [op(1, 2, OpKind::Put(9), outcome), put(4, 5, 2), get_found(6, 7, 9)];
        assert_valid(&history(Outcome::Unknown(ms(5))));
        assert_violation(&history(Outcome::Unknown(ms(3))), "older");
        assert_violation(&history(Outcome::Failed), "rejected");
    }

    #[test]
    fn unwritten_values_and_inconsistent_versions_are_violations() {
        assert_violation(&[get_found(0, 1, 1), put(2, 3, 1)], "nobody");
        assert_violation(&[put(0, 1, 1), op(2, 3, OpKind::Get, Outcome::Found(1, 5))], "another version");
        assert_violation(&[put(0, 1, 1), op(2, 3, OpKind::Put(2), Outcome::Acknowledged(Some(1)))], "two values");
    }

    #[test]
    fn not_found_needs_a_delete_or_a_loss_that_may_have_come_last() {
        assert_valid(&[get_not_found(0, 1), put(2, 4, 1), get_not_found(3, 5)]);
        assert_valid(&[put(1, 2, 1), deleted(1, 3), get_not_found(4, 5)]);
        let lost = [deleted(0, 1), put(2, 3, 1), get_not_found(6, 7)];
        let passes = |loss| check(&lost, &Allowances { losses: vec![loss], ..Allowances::default() }).is_ok();
        assert!(passes(ms(4)..ms(5)) && !passes(ms(0)..ms(1)) && !passes(ms(8)..ms(9)));
    }

    #[test]
    fn value_must_be_back_after_an_absence() {
        let passes = |read_at| {
            let operations = [put(1, 2, 1), get_not_found(read_at, read_at + 1)];
            check(&operations, &Allowances { absences: vec![ms(2)..ms(5)], ..Allowances::default() }).is_ok()
        };
        assert!(passes(3) && !passes(6));
    }

    #[test]
    fn condition_holds_only_for_the_current_value() {
        let done = |began, kind| op(began, began + 1, kind, Outcome::Acknowledged(None));
        assert_violation(&[put(0, 1, 1), done(2, OpKind::PutIf(1, 2)), done(2, OpKind::PutIf(1, 3))], "one version");
        assert_violation(&[put(0, 1, 1), put(2, 3, 2), done(4, OpKind::PutIf(1, 3))], "older");
        assert_violation(&[put(1, 2, 1), done(3, OpKind::PutIfAbsent(2))], "lost");
    }

    #[test]
    fn staleness_is_limited_by_period_and_age() {
        let operations = [put(0, 1, 1), put(2, 100, 2), get_found(150, 151, 1)];
        let passes = |age, until| {
            let staleness = vec![(ms(120)..ms(until), ms(age))];
            check(&operations, &Allowances { staleness, ..Allowances::default() }).is_ok()
        };
        assert!(passes(60, 200) && !passes(40, 200) && !passes(60, 140));
    }

    #[test]
    fn merge_keeps_one_of_the_writes_of_a_split_unless_an_origin_has_the_last() {
        let passes = |found, has_origin, losses| {
            let operations = [put(0, 1, 1), put(3, 4, 2), put(5, 6, 3), get_found(8, 9, found)];
            let allowances = Allowances { splits: vec![ms(2)..ms(7)], has_origin, losses, ..Allowances::default() };
            check(&operations, &allowances).is_ok()
        };
        assert!(passes(2, false, Vec::new()) && !passes(2, true, Vec::new()));
        assert!(!passes(1, false, Vec::new()) && passes(1, false, vec![ms(2)..ms(7)]));
    }
}
