//! [`needs`]: skips tests that require a program this machine does not have.

/// The environment variable that lists missing programs, separated by commas. `cargo xtask test` sets it and reports
/// what was skipped.
pub const WITHOUT: &str = "LARDER_WITHOUT";

/// Returns true if a test that requires `program` should run, and otherwise prints a notice.
///
/// A test is skipped only if [`WITHOUT`] lists the program, and never when `CI=true`.
///
/// # Examples
///
/// ```
/// # use larder_core::testing::needs::needs;
/// if !needs("go") {
///     return;
/// }
/// ```
#[must_use]
#[expect(clippy::print_stdout, reason = "the test output should show that the test was skipped")]
pub fn needs(program: &str) -> bool {
    let run = should_run(
        program,
        std::env::var(WITHOUT).unwrap_or_default().as_str(),
        std::env::var("CI").is_ok_and(|value| value == "true"),
    );
    if !run {
        println!("left out: it needs {program}, which {WITHOUT} says is not here");
    }
    run
}

fn should_run(program: &str, without: &str, ci: bool) -> bool {
    ci || !without.split(',').any(|name| name.trim() == program)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_runs_unless_its_program_is_named_as_missing() {
        assert!(should_run("go", "", false));
        assert!(should_run("go", "etcd,consul", false));
        assert!(!should_run("go", "etcd, go", false));
        assert!(should_run("go", "gopher", false));
    }

    #[test]
    fn no_test_is_skipped_in_ci() {
        assert!(should_run("go", "go", true));
    }
}
