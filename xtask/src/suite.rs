//! Runs the tests, including those that a plain `cargo test` ignores.
//!
//! A test's `#[ignore = "…"]` decides when it runs. The reason has one of two forms:
//!
//! - `needs A, B`, where each is a [prerequisite](crate::needs), [`IDLE`] or [`MINUTES`];
//! - `run by …`, for a test that another command or test starts.
//!
//! Any other reason is an error, so that no test drops out of all levels unnoticed.

use std::{fs, path::Path, process::Command, thread};

use crate::{
    TaskResult,
    command::{WORKSPACE, build_executables, cargo, run, run_checked, stdout_of, succeeds},
    needs::{self, SkipList},
    workspace,
};

/// For a test that asserts a duration, or that a starved process would fail.
const IDLE: &str = "an idle machine";

/// For a test that only [`Level::Full`] has time for.
const MINUTES: &str = "minutes";

/// The binary with the tests of clusters in one process.
const IN_PROCESS: &str = "in_process";

/// `.config/nextest.toml` says how many of these threads each kind of test takes.
const THREADS_PER_CPU: usize = 4;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Level {
    Ordinary,
    Full,
}

/// What a run does with an ignored test.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Treatment {
    Run,
    RunWhileIdle,
    Skip,
}

struct IgnoredTest {
    name: String,
    reason: String,
}

impl IgnoredTest {
    fn treatment(&self, level: Level, without: &SkipList) -> TaskResult<Treatment> {
        let Self { name, reason } = self;
        if reason.starts_with("run by ") {
            return Ok(Treatment::Skip);
        }
        let needs: Vec<&str> = reason.strip_prefix("needs ").unwrap_or_default().split(", ").collect();
        let known: Vec<&str> = needs::names().chain([IDLE, MINUTES]).collect();
        if !needs.iter().all(|need| known.contains(need)) {
            let forms = format!("`run by …`, or `needs` with some of: {}", known.join(", "));
            return Err(format!("{name} is ignored for the reason `{reason}`. Write {forms}.").into());
        }
        Ok(if needs.iter().any(|need| without.has_name(need) || *need == MINUTES && level != Level::Full) {
            Treatment::Skip
        } else if needs.contains(&IDLE) {
            Treatment::RunWhileIdle
        } else {
            Treatment::Run
        })
    }
}

/// The names of the ignored tests that don't run with all others.
#[derive(Default)]
struct SetApart {
    skipped: Vec<String>,
    while_idle: Vec<String>,
}

impl SetApart {
    /// Builds the tests that `targets` selects, and prints those that are skipped.
    fn find(targets: &[&str], level: Level, without: &SkipList) -> TaskResult<Self> {
        let (mut found, mut build) = (Self::default(), cargo(["test", "--no-run"]));
        for binary in build_executables(build.args(WORKSPACE).args(targets), |built| built.profile.test)? {
            for test in ignored_tests(&binary.executable)? {
                if binary.target.name == IN_PROCESS && !test.reason.starts_with("run by ") {
                    return Err(format!("{} can need nothing: its binary runs in the background.", test.name).into());
                }
                match test.treatment(level, without)? {
                    Treatment::Run => {}
                    Treatment::RunWhileIdle => found.while_idle.push(test.name),
                    Treatment::Skip => {
                        println!("skipped {}: {}", test.name, test.reason);
                        found.skipped.push(test.name);
                    }
                }
            }
        }
        Ok(found)
    }
}

fn skip_arguments(names: &[String]) -> Vec<String> {
    names.iter().flat_map(|name| ["--skip".into(), name.clone()]).collect()
}

/// Returns a command for the daemon's tests, except those that `without` rules out. Append filters to it.
pub(crate) fn daemon_tests(without: &SkipList) -> TaskResult<Command> {
    let (target, mut command) = (["--test", "daemon"], cargo(["test"]));
    let skipped = SetApart::find(&target, Level::Full, without)?.skipped;
    command.args(WORKSPACE).args(target).args(["--", "--include-ignored"]).args(skip_arguments(&skipped));
    Ok(command)
}

/// Returns a command that runs the ignored tests in one module of the daemon's tests, one at a time.
pub(crate) fn tests_in(module: &str, options: &[&str]) -> Command {
    let mut tests = cargo(["test", "--test", "daemon"]);
    tests.args(WORKSPACE).args(options).args(["--", module, "--ignored", "--nocapture", "--test-threads=1"]);
    tests
}

/// The built tests of one level, except the doc tests and [the clusters in one process](run_in_process).
pub(crate) struct TestPlan {
    set_apart: SetApart,
    /// The options that make nextest use the build as it is, or `None` without nextest.
    reuse_build: Option<Vec<String>>,
}

impl TestPlan {
    pub(crate) fn build(level: Level, without: &SkipList) -> TaskResult<Self> {
        let set_apart = SetApart::find(&[], level, without)?;
        assert!(!set_apart.while_idle.is_empty(), "an empty list of names would select every test");
        if !has_nextest() {
            println!("With cargo-nextest installed, more tests run at a time.");
            return Ok(Self { set_apart, reuse_build: None });
        }
        Ok(Self { set_apart, reuse_build: Some(describe_build()?) })
    }

    /// Runs the tests that can share the machine.
    pub(crate) fn run_shared(&self) -> TaskResult {
        let set_apart = [&self.set_apart.skipped[..], &self.set_apart.while_idle].concat();
        let Some(reuse_build) = &self.reuse_build else {
            let selection = [skip_arguments(&set_apart), vec!["--exact".to_owned()]].concat();
            return run_selected(cargo(["test", "--tests"]).args(WORKSPACE), &selection);
        };
        let threads = THREADS_PER_CPU * thread::available_parallelism().map_or(1, usize::from);
        // Unless tests are also selected by name, nextest ignores `--skip` after `--exact`.
        let others = set_apart.iter().map(|name| format!(" and not test(={name})")).collect::<String>();
        let filter = format!("not binary({IN_PROCESS}){others}");
        let mut nextest = cargo(["nextest", "run", "--profile", "shared", "-j", &threads.to_string(), "-E", &filter]);
        run_selected(nextest.args(reuse_build), &[])
    }

    /// Runs the tests that need an idle machine.
    pub(crate) fn run_while_idle(&self) -> TaskResult {
        let mut selection = [&self.set_apart.while_idle[..], &["--exact".to_owned()]].concat();
        let Some(reuse_build) = &self.reuse_build else {
            selection.push("--test-threads=1".to_owned());
            return run_selected(cargo(["test", "--tests"]).args(WORKSPACE), &selection);
        };
        run_selected(cargo(["nextest", "run", "--profile", "idle"]).args(reuse_build), &selection)
    }
}

/// Runs the clusters in one process. Their time is paused, so they pass however little CPU time they get.
pub(crate) fn run_in_process() -> TaskResult {
    if !has_nextest() {
        println!("Without cargo-nextest, they run with the other tests.");
        return Ok(());
    }
    run(cargo(["nextest", "run", "--profile", "background", "--test", IN_PROCESS]).args(WORKSPACE))
}

fn has_nextest() -> bool {
    succeeds("cargo nextest --version")
}

/// Saves what nextest has to know of the build, and returns the options that pass it. Otherwise nextest would ask cargo,
/// and wait for the lock that clippy holds meanwhile.
fn describe_build() -> TaskResult<Vec<String>> {
    let dir = workspace::root().join("target/nextest");
    fs::create_dir_all(&dir)?;
    let mut binaries = cargo(["nextest", "list", "--list-type=binaries-only", "--message-format=json"]);
    binaries.args(WORKSPACE);
    let packages = cargo(["metadata", "--format-version=1", "--all-features", "--locked"]);
    let mut options = Vec::new();
    for (name, mut command) in [("binaries-metadata", binaries), ("cargo-metadata", packages)] {
        let file = dir.join(format!("{name}.json"));
        fs::write(&file, stdout_of(&mut command)?)?;
        options.push(format!("--{name}={}", file.display()));
    }
    Ok(options)
}

fn run_selected(runner: &mut Command, selection: &[String]) -> TaskResult {
    runner.args(["--no-fail-fast", "--", "--include-ignored"]).args(selection);
    // The command line is too long to repeat.
    run_checked(runner).map_err(|_| "Tests failed.".into())
}

/// A test binary prints the reason of an ignored test only when it is asked to run that test.
fn ignored_tests(binary: &Path) -> TaskResult<Vec<IgnoredTest>> {
    let list = stdout_of(Command::new(binary).args(["--list", "--ignored"]))?;
    let names: Vec<&str> = list.lines().filter_map(|line| line.strip_suffix(": test")).collect();
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let report = stdout_of(Command::new(binary).args(["--color=never", "--exact"]).args(&names))?;
    Ok(names.iter().map(|&name| IgnoredTest { name: name.into(), reason: reason_in(&report, name).into() }).collect())
}

fn reason_in<'a>(report: &'a str, name: &str) -> &'a str {
    let start = format!("test {name} ... ignored, ");
    report.lines().find_map(|line| line.strip_prefix(&start)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn treatment(reason: &str, level: Level) -> TaskResult<Treatment> {
        IgnoredTest { name: "a::b".into(), reason: reason.into() }.treatment(level, &SkipList::parse("go"))
    }

    #[test]
    fn ignored_test_runs_once_it_has_all_that_it_needs() {
        use Treatment::*;
        for (reason, expected) in [
            ("needs etcd", [Run, Run]),
            ("needs etcd, go", [Skip, Skip]),
            ("needs etcd, an idle machine", [RunWhileIdle, RunWhileIdle]),
            ("needs etcd, minutes", [Skip, Run]),
            ("run by `cargo xtask upgrade`", [Skip, Skip]),
        ] {
            let treatments = [Level::Ordinary, Level::Full].map(|level| treatment(reason, level).unwrap());
            assert_eq!(treatments, expected, "{reason}");
        }
    }

    #[test]
    fn unknown_reason_is_an_error_that_names_the_test() {
        for reason in ["", "flaky", "etcd", "needs ectd", "needs go and etcd"] {
            let message = treatment(reason, Level::Full).unwrap_err().to_string();
            assert!(message.starts_with("a::b ") && message.contains("consul"), "{message}");
        }
    }

    #[test]
    fn each_test_gets_its_own_reason() {
        let report = "running 2 tests\ntest a::bc ... ignored, needs go, etcd\ntest a::b ... ignored\n";
        assert_eq!(["a::bc", "a::b"].map(|name| reason_in(report, name)), ["needs go, etcd", ""]);
    }
}
