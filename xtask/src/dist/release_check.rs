//! `release-check`: runs all long checks in turn.
//!
//! Together they take hours, so each check that passes is recorded, and a later run at the same commit skips it.

use std::{
    fs,
    io::{self, Write},
    path::Path,
    process::{Command, ExitCode},
    time::Duration,
};

use crate::{
    TaskResult,
    command::{cargo, run, stdout_of},
    steps::Steps,
    workspace,
};

/// The commands of xtask that a release must pass.
const CHECKS: [&str; 14] = [
    "test --full",
    "count",
    "features",
    "package",
    "deploy",
    "suites openapi",
    "suites redis",
    "suites http",
    "client-versions",
    "upgrade",
    "rollouts",
    "torture",
    "torture outages",
    "sim --seeds 2000",
];

/// Runs the checks whose first word is in `commands`, or all if it is empty.
pub(crate) fn release_check(commands: &[&str]) -> ExitCode {
    // Through cargo, because a check may rebuild xtask, which deletes the running executable.
    let run_check = |check: &str| run(cargo(["xtask"]).args(check.split(' ')));
    let steps = checked_commit().and_then(|commit| {
        let dir = workspace::root().join("target/release-check");
        fs::create_dir_all(&dir)?;
        resume(&dir.join(commit), &select(commands)?, run_check)
    });
    steps.unwrap_or_else(|error| Steps::new().step("release-check", || Err(error))).finish()
}

fn select(commands: &[&str]) -> TaskResult<Vec<&'static str>> {
    if commands.is_empty() {
        return Ok(CHECKS.to_vec());
    }
    let mut selected = Vec::new();
    for command in commands {
        let checks = Vec::from_iter(CHECKS.into_iter().filter(|check| check.split(' ').next() == Some(command)));
        if checks.is_empty() {
            return Err(format!("`{command}` is not the first word of a check: {}.", CHECKS.join(", ")).into());
        }
        selected.extend(checks);
    }
    Ok(selected)
}

fn checked_commit() -> TaskResult<String> {
    let git = |arguments: [&str; 2]| stdout_of(Command::new("git").args(arguments).current_dir(workspace::root()));
    if !git(["status", "--porcelain"])?.is_empty() {
        return Err("The results are recorded for a commit, so commit or stash your changes first.".into());
    }
    Ok(git(["rev-parse", "HEAD"])?.trim().to_owned())
}

/// Runs the checks that `record` does not list, and adds those that pass. A line has the seconds and the check.
fn resume(record: &Path, checks: &[&'static str], run: impl Fn(&str) -> TaskResult) -> TaskResult<Steps> {
    let mut file = fs::File::options().create(true).read(true).append(true).open(record)?;
    let (passed, mut steps) = (io::read_to_string(&file)?, Steps::new());
    for check in checks {
        let seconds = passed.lines().find_map(|line| line.strip_suffix(check)?.strip_suffix(' ')?.parse().ok());
        if let Some(seconds) = seconds {
            steps = steps.passed_earlier(check, Duration::from_secs(seconds));
            continue;
        }
        steps = steps.step(check, || run(check));
        if let Some(elapsed) = steps.last_pass() {
            writeln!(file, "{} {check}", elapsed.as_secs())?;
        }
    }
    Ok(steps)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn checks_are_selected_by_their_first_word() {
        assert_eq!(select(&[]).unwrap(), CHECKS);
        assert_eq!(select(&["torture", "test"]).unwrap(), ["torture", "torture outages", "test --full"]);
        assert!(select(&["tort"]).unwrap_err().to_string().contains("torture outages"));
    }

    #[test]
    fn next_run_repeats_only_the_checks_that_failed() {
        let dir = tempfile::tempdir().unwrap();
        let run_failing = |failing: &str| {
            let ran = RefCell::new(Vec::new());
            let run = |check: &str| {
                ran.borrow_mut().push(check.to_owned());
                if check == failing { Err("It failed.".into()) } else { Ok(()) }
            };
            let steps = resume(&dir.path().join("commit"), &["a b", "b", "c"], run).unwrap();
            (ran.into_inner().join(", "), steps.finish())
        };
        assert_eq!(run_failing("b"), ("a b, b, c".into(), ExitCode::FAILURE));
        assert_eq!(run_failing(""), ("b".into(), ExitCode::SUCCESS));
        assert_eq!(run_failing("b"), (String::new(), ExitCode::SUCCESS));
    }
}
