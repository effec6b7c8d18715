//! Checks that a lock or a fill ticket has one holder at a time, and that a later holder has a greater fence.

use super::operation::{Allowances, Operation, Outcome, Violation};

/// Returns the first wrong grant.
pub fn check(operations: &[Operation], allowances: &Allowances) -> Result<(), Violation> {
    for (index, tenure) in operations.iter().enumerate() {
        let Outcome::Granted(fence) = tenure.outcome else { continue };
        for earlier in &operations[..index] {
            let Outcome::Granted(earlier_fence) = earlier.outcome else { continue };
            if tenure.began < earlier.ended && !allowances.is_split(&(tenure.began..earlier.ended)) {
                return Err(Violation::new(index, format!("there is another holder: {earlier}")));
            }
            if fence.is_some() && fence <= earlier_fence {
                return Err(Violation::new(index, format!("the fence is no greater than an earlier one: {earlier}")));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{
        super::operation::{OpKind, fixtures::*},
        *,
    };

    #[test]
    fn next_holder_comes_later_and_has_a_greater_fence() {
        let held = |began, fence| op(began, began + 2, OpKind::Hold, Outcome::Granted(Some(fence)));
        let passes = |next| check(&[held(0, 1), next], &Allowances::default()).is_ok();
        assert!(passes(held(3, 2)) && !passes(held(1, 2)) && !passes(held(3, 1)));
    }
}
