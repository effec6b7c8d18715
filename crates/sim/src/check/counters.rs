//! Checks that each increment of a counter is atomic and counts at most once.
//!
//! The increments of a key add distinct powers of four, so a sum shows which of them it contains, and how often.

use super::operation::{Allowances, OpKind, Operation, Outcome, Violation};

/// Returns the first increment or get with a wrong sum.
pub fn check(operations: &[Operation], allowances: &Allowances) -> Result<(), Violation> {
    let amount = |operation: &Operation| if let OpKind::Increment(by) = operation.op { by } else { 0 };
    for (index, increment) in operations.iter().enumerate() {
        let Outcome::Sum(sum) = increment.outcome else { continue };
        let possible = operations.iter().filter(|it| it.began <= increment.ended && it.outcome != Outcome::Failed);
        if sum & !possible.map(amount).sum::<u64>() != 0 || sum & amount(increment) != amount(increment) {
            return Err(Violation::new(index, "an increment counts twice, or although it was rejected"));
        }
        let began = increment.began.saturating_sub(allowances.allowed_age(increment));
        // A get may be stale, so only increments bind later operations.
        for earlier in operations[..index].iter().filter(|it| it.op != OpKind::Get) {
            let Outcome::Sum(earlier_sum) = earlier.outcome else { continue };
            let shared = sum & earlier_sum;
            let is_ordered = shared == earlier_sum || (shared == sum && began <= earlier.ended);
            // A get can see the rest of a counter that has lost one of its keys, until an increment starts it over.
            let may_be_first = increment.op == OpKind::Get && sum > 0 && began <= earlier.ended;
            let counted = operations.iter().rfind(|it| amount(it) & sum != 0).filter(|_| may_be_first);
            let since = counted.map_or(earlier.began, |it| it.began.min(earlier.began));
            let started_over = shared == 0 && allowances.may_lose(&(since..increment.ended.max(earlier.ended)));
            let is_split = allowances.is_split(&earlier.period()) || allowances.is_split(&increment.period());
            if !is_ordered && !started_over && !is_split {
                return Err(Violation::new(index, format!("the sum misses an increment: {earlier}")));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{super::operation::fixtures::*, *};

    #[test]
    fn sum_has_each_earlier_increment_once_unless_all_were_lost() {
        let passes = |second, sum, loss| {
            let add = |at, by, outcome| op(at, at + 1, OpKind::Increment(by), outcome);
            let operations = [add(0, 1, Outcome::Sum(1)), add(2, 4, second), add(6, 16, Outcome::Sum(sum))];
            check(&operations, &Allowances { losses: Vec::from_iter(loss), ..Allowances::default() }).is_ok()
        };
        assert!(passes(UNKNOWN, 21, None) && passes(UNKNOWN, 17, None));
        assert!(!passes(UNKNOWN, 25, None) && !passes(Outcome::Failed, 21, None));
        assert!(passes(Outcome::Sum(5), 16, Some(ms(4)..ms(5))) && !passes(Outcome::Sum(5), 16, None));
        assert!(!passes(Outcome::Sum(5), 17, Some(ms(4)..ms(5))));
    }

    #[test]
    fn get_sees_every_earlier_increment() {
        let add = |at, by, sum| op(at, at + 1, OpKind::Increment(by), Outcome::Sum(sum));
        let history = |sum| [add(0, 1, 1), add(2, 4, 5), op(4, 5, OpKind::Get, Outcome::Sum(sum))];
        let passes = |sum| check(&history(sum), &Allowances::default()).is_ok();
        assert!(passes(5) && !passes(1) && !passes(0) && !passes(9));
    }
}
