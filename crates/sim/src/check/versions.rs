//! Checks that a key's versions never go back: a write that begins after another was acknowledged gets a greater one.

use super::operation::{Operation, Violation};

/// Returns the first write whose version is too low.
pub fn check(operations: &[Operation]) -> Result<(), Violation> {
    for (index, write) in operations.iter().enumerate() {
        let Some(version) = write.version() else { continue };
        let outranks = |earlier: &&Operation| earlier.ended < write.began && earlier.version() >= Some(version);
        if let Some(earlier) = operations[..index].iter().find(outranks) {
            return Err(Violation::new(index, format!("the version is no greater than an earlier one: {earlier}")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{super::operation::fixtures::*, *};

    #[test]
    fn later_write_has_a_greater_version_unless_the_two_overlap() {
        let passes = |next| check(&[put(0, 2, 5), next]).is_ok();
        assert!(passes(put(3, 4, 6)) && passes(put(1, 4, 4)) && !passes(put(3, 4, 4)));
    }
}
