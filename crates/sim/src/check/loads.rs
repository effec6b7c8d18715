//! Checks that the whole cluster loads a key once, and again only for a reason.

use super::operation::{OpKind, Operation, Period, Violation, overlap};

/// Returns the first load that follows another although none of the `reasons` applied from the one to the other.
pub fn check(operations: &[Operation], reasons: &[Period]) -> Result<(), Violation> {
    let loads: Vec<_> = operations.iter().enumerate().filter(|(_, it)| it.op == OpKind::Load).collect();
    for (&(_, earlier), &(index, load)) in loads.iter().zip(loads.iter().skip(1)) {
        if !reasons.iter().any(|reason| overlap(reason, &(earlier.began..load.began))) {
            return Err(Violation::new(index, format!("the key was loaded again without a reason: {earlier}")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{
        super::operation::{Outcome, fixtures::*},
        *,
    };

    #[test]
    fn each_further_load_needs_a_reason_since_the_last() {
        let loads = [10, 20, 30].map(|began| op(began, began + 1, OpKind::Load, Outcome::Acknowledged(None)));
        let passes = |reasons: [u64; 2]| check(&loads, &reasons.map(|at| ms(at)..ms(at))).is_ok();
        assert!(passes([15, 25]) && !passes([5, 25]) && !passes([15, 16]) && !passes([15, 35]));
    }
}
