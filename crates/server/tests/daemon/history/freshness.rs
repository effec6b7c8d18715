//! Checks that no read is older than a write that was acknowledged before the read began.
//!
//! A read is stale if either condition holds:
//!
//! - By time: the write it returns ended before another write began, and that other write was acknowledged before the
//!   read began.
//! - By version: its version is lower than that of a write acknowledged before the read began. This also covers
//!   overlapping writes, because versions give the order in which the owner applied them.
//!
//! In addition, a read must return a value that was written and not rejected, each version must have one value, and at
//! most one compare-and-set may succeed per version.
//!
//! "Not found" is valid if a delete may have been the last write. Otherwise a value was lost. A group without an origin
//! may lose values only through eviction or a node crash ([`LossPolicy::Allowed`]).

use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

use super::record::{OpKind, Operation, Outcome, Version, WriteId};

/// How many operations to print before and after a violation.
const CONTEXT_BEFORE: usize = 25;
const CONTEXT_AFTER: usize = 5;

/// Whether a value may disappear without being deleted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LossPolicy {
    Allowed,
    Forbidden,
}

/// A period in which reads may be stale by a bounded amount.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StalenessAllowance {
    /// A read may miss writes that were acknowledged less than this long before it.
    pub(crate) age: Duration,
    /// The allowance applies to reads that began in `from..until`.
    pub(crate) from: Duration,
    pub(crate) until: Duration,
}

impl StalenessAllowance {
    /// Allows no staleness.
    pub(crate) const NONE: Self = Self { age: Duration::ZERO, from: Duration::ZERO, until: Duration::ZERO };

    /// Returns the cutoff for a read that began at `read`: it must reflect all writes acknowledged before the cutoff.
    fn cutoff(&self, read: Duration) -> Duration {
        let is_within = self.from <= read && read < self.until;
        read.saturating_sub(if is_within { self.age } else { Duration::ZERO })
    }
}

/// Checks the operations on one key, which must be sorted by start time. Returns the first violation.
pub(crate) fn check(
    operations: &[Operation],
    losses: LossPolicy,
    allowance: &StalenessAllowance,
) -> Result<(), String> {
    check_conditional_writes(operations)?;
    let writes = WriteIndex::build(operations)?;
    let mut versions: HashMap<Version, WriteId> = HashMap::new();
    for (index, read) in operations.iter().enumerate().filter(|(_, operation)| operation.op == OpKind::Get) {
        let violation = |message: String| Err(format!("{message}:\n{}", format_context(operations, index)));
        let acked = writes.acknowledged_before(allowance.cutoff(read.began));
        match read.outcome {
            Outcome::Found(id, version) => {
                let Some(write) = writes.by_id.get(&id) else {
                    return violation("a read returned a value that nobody wrote".into());
                };
                if !write.may_have_applied() {
                    return violation(format!("a read returned a write that was reported as not done, {write}"));
                }
                if write.began > read.ended {
                    return violation("a read returned a value that had not been written yet".into());
                }
                if *versions.entry(version).or_insert(id) != id
                    || matches!(write.outcome, Outcome::Acknowledged(Some(reported)) if reported != version)
                {
                    return violation(
                        "a version has two values, or a value was acknowledged with another version".into(),
                    );
                }
                if let Some(newer) =
                    acked.and_then(|acked| acked.last_begun.filter(|last| last.began > write.latest_effect_time()))
                {
                    return violation(format!("a read is older than what was acknowledged before it began, {newer}"));
                }
                if let Some((greatest, newer)) = acked.and_then(|acked| acked.greatest)
                    && version < greatest
                {
                    return violation(format!("a read has a smaller version than was acknowledged before, {newer}"));
                }
            }
            Outcome::NotFound if losses == LossPolicy::Forbidden => {
                // A put was acknowledged before the read, so only a later delete can explain the miss.
                if let Some(put) = acked.and_then(|acked| acked.last_put)
                    && !writes.deletes.iter().any(|delete| may_follow(delete, put, read))
                {
                    return violation(format!("a value was lost without a delete, {put}"));
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns whether `delete` could have taken effect after `put` and before `read` ended.
fn may_follow(delete: &Operation, put: &Operation, read: &Operation) -> bool {
    delete.latest_effect_time() >= put.began && delete.began <= read.ended
}

/// Checks that at most one compare-and-set succeeded per version.
fn check_conditional_writes(operations: &[Operation]) -> Result<(), String> {
    let mut admitted = HashSet::new();
    for (index, operation) in operations.iter().enumerate() {
        if let OpKind::PutIf(version, _) = operation.op
            && operation.is_acknowledged()
            && !admitted.insert(version)
        {
            return Err(format!("two writes were done on one version:\n{}", format_context(operations, index)));
        }
    }
    Ok(())
}

/// An index of the writes to one key.
struct WriteIndex<'a> {
    by_id: HashMap<WriteId, &'a Operation>,
    /// Deletes that may have been applied.
    deletes: Vec<&'a Operation>,
    /// A running summary after each acknowledgement, sorted by time.
    summaries: Vec<(Duration, AckedWrites<'a>)>,
}

/// A summary of all writes acknowledged up to some time.
#[derive(Clone, Copy, Default)]
struct AckedWrites<'a> {
    /// The write that began last.
    last_begun: Option<&'a Operation>,
    /// The put that began last.
    last_put: Option<&'a Operation>,
    /// The highest version and its write.
    greatest: Option<(Version, &'a Operation)>,
}

impl<'a> WriteIndex<'a> {
    fn build(operations: &'a [Operation]) -> Result<Self, String> {
        let mut writes = Self { by_id: HashMap::new(), deletes: Vec::new(), summaries: Vec::new() };
        let mut versions: HashMap<Version, &Operation> = HashMap::new();
        for write in operations {
            match write.op.written_value() {
                Some(Some(id)) => drop(writes.by_id.insert(id, write)),
                Some(None) if write.may_have_applied() => writes.deletes.push(write),
                _ => {}
            }
            if let Outcome::Acknowledged(Some(version)) = write.outcome
                && let Some(other) = versions.insert(version, write)
            {
                return Err(format!("two writes have one version:\n  {other}\n  {write}"));
            }
        }
        let mut done: Vec<&Operation> = operations.iter().filter(|operation| operation.is_acknowledged()).collect();
        done.sort_by_key(|write| write.ended);
        let mut acked = AckedWrites::default();
        for write in done {
            let later = |last: Option<&'a Operation>| last.filter(|last| last.began > write.began).or(Some(write));
            acked.last_begun = later(acked.last_begun);
            if write.op != OpKind::Delete {
                acked.last_put = later(acked.last_put);
            }
            if let Outcome::Acknowledged(Some(version)) = write.outcome
                && acked.greatest.is_none_or(|(greatest, _)| greatest < version)
            {
                acked.greatest = Some((version, write));
            }
            writes.summaries.push((write.ended, acked));
        }
        Ok(writes)
    }

    fn acknowledged_before(&self, moment: Duration) -> Option<AckedWrites<'a>> {
        let count = self.summaries.partition_point(|(ended, _)| *ended < moment);
        Some(self.summaries[count.checked_sub(1)?].1)
    }
}

/// Formats an operation with its neighbours and the writes that precede them.
pub(crate) fn format_context(operations: &[Operation], at: usize) -> String {
    let (from, to) = (at.saturating_sub(CONTEXT_BEFORE), (at + CONTEXT_AFTER + 1).min(operations.len()));
    let mut writes_before: Vec<String> = operations[..from]
        .iter()
        .rev()
        .filter(|operation| operation.op != OpKind::Get)
        .take(CONTEXT_AFTER)
        .map(|operation| format!("    {operation}\n"))
        .collect();
    writes_before.reverse();
    let lines = operations[from..to].iter().enumerate().map(|(index, operation)| {
        let mark = if from + index == at { "  ▶ " } else { "    " };
        format!("{mark}{operation}\n")
    });
    writes_before.into_iter().chain(lines).collect()
}

#[cfg(test)]
mod tests {
    use super::{
        super::record::fixtures::{deleted, get_found, get_not_found, op, put},
        *,
    };

    fn sort_and_check(operations: &[Operation], losses: LossPolicy) -> Result<(), String> {
        let mut operations = operations.to_vec();
        operations.sort_by_key(|operation| operation.began);
        check(&operations, losses, &StalenessAllowance::NONE)
    }

    #[track_caller]
    fn assert_valid(operations: &[Operation]) {
        sort_and_check(operations, LossPolicy::Forbidden).unwrap();
    }

    #[track_caller]
    fn assert_violation(operations: &[Operation], message: &str) {
        let error = sort_and_check(operations, LossPolicy::Forbidden).unwrap_err();
        assert!(error.contains(message), "{error}");
    }

    #[test]
    fn read_must_reflect_earlier_acknowledged_writes() {
        assert_valid(&[
            put(0, 1, 1),
            put(2, 6, 2),
            get_found(3, 4, 1),
            get_found(3, 4, 2),
            get_found(5, 7, 1),
            get_found(7, 8, 2),
        ]);
        assert_violation(&[put(0, 1, 1), put(2, 3, 2), get_found(4, 5, 1)], "older");
    }

    #[test]
    fn overlapping_writes_are_ordered_by_version() {
        assert_valid(&[put(0, 4, 1), put(1, 3, 2), get_found(5, 6, 2)]);
        assert_violation(&[put(0, 4, 1), put(1, 3, 2), get_found(5, 6, 1)], "smaller version");
    }

    #[test]
    fn indeterminate_write_may_become_visible_at_any_time() {
        let open = op(2, 3, OpKind::Put(9), Outcome::Unknown);
        let read = |began| op(began, began + 1, OpKind::Get, Outcome::Found(9, 9));
        assert_valid(&[put(0, 1, 1), open.clone(), get_found(4, 5, 1), read(6)]);
        assert_valid(&[put(0, 1, 1), open, put(4, 5, 2), read(6)]);
        assert_violation(&[put(0, 1, 1), op(2, 3, OpKind::Put(9), Outcome::Failed), read(6)], "not done");
    }

    #[test]
    fn unwritten_values_and_inconsistent_versions_are_violations() {
        assert_violation(&[put(0, 1, 1), get_found(2, 3, 7)], "nobody wrote");
        assert_violation(&[get_found(0, 1, 1), put(2, 3, 1)], "not been written yet");
        assert_violation(&[put(0, 1, 1), op(2, 3, OpKind::Get, Outcome::Found(1, 5))], "another version");
        assert_violation(&[put(0, 1, 1), op(2, 3, OpKind::Put(2), Outcome::Acknowledged(Some(1)))], "one version");
    }

    #[test]
    fn not_found_needs_a_delete_that_may_be_the_last_write() {
        assert_valid(&[get_not_found(0, 1), put(2, 4, 1), get_not_found(3, 5)]);
        assert_valid(&[put(0, 1, 1), deleted(2, 3), get_not_found(4, 5)]);
        assert_valid(&[put(0, 2, 1), deleted(1, 3), get_not_found(4, 5)]);
        assert_violation(&[deleted(0, 1), put(2, 3, 1), get_not_found(4, 5)], "lost");
        assert_violation(&[put(0, 1, 1), deleted(2, 3), get_found(4, 5, 1)], "older");
        sort_and_check(&[deleted(0, 1), put(2, 3, 1), get_not_found(4, 5)], LossPolicy::Allowed).unwrap();
    }

    #[test]
    fn two_successful_conditional_puts_on_one_version_are_a_violation() {
        let put_if = |began, id| op(began, began + 1, OpKind::PutIf(1, id), Outcome::Acknowledged(Some(id.into())));
        assert_violation(&[put(0, 1, 1), put_if(2, 2), put_if(3, 3)], "on one version");
    }

    #[test]
    fn staleness_allowance_is_limited_by_period_and_age() {
        let ms = Duration::from_millis;
        let operations = [put(0, 1, 1), put(2, 100, 2), get_found(150, 151, 1)];
        let allowed = |age, until| {
            check(
                &operations,
                LossPolicy::Forbidden,
                &StalenessAllowance { age: ms(age), from: ms(120), until: ms(until) },
            )
            .is_ok()
        };
        assert!(allowed(60, 200) && !allowed(40, 200) && !allowed(60, 140));
    }
}
