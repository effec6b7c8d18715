//! `suites` and `compare redis`: start the daemon's tests that point other people's programs at its client ports.

use std::{fs, process::Command};

use crate::{
    TaskResult,
    command::{cargo, run},
    dist::build_daemon,
    needs,
    suite::tests_in,
    workspace,
};

/// Makes the test kit start this daemon instead of the one that cargo builds with the tests.
const BINARY_ENV: &str = "LARDER_TEST_BINARY";

/// Hypothesis is pinned too, because it turns the seed into requests.
const SCHEMATHESIS: [&str; 2] = ["schemathesis==4.32.5", "hypothesis==6.179.0"];

/// Lets schemathesis compare a daemon with its `/openapi.json`.
pub(crate) fn openapi() -> TaskResult {
    let venv = workspace::root().join("target/schemathesis");
    run(Command::new("python3").args(["-m", "venv"]).arg(&venv))
        .map_err(|error| format!("{error} Install Python with its venv module (python3-venv)."))?;
    run(Command::new(venv.join("bin/pip")).args(["install", "--quiet"]).args(SCHEMATHESIS))?;
    run(&mut tests_in("openapi::", &[]))
}

/// Accepts `[--binary FILE]`.
pub(crate) fn redis_suites(arguments: &[&str]) -> TaskResult {
    let mut tests = with_binary("redis_programs::suites::", arguments)?;
    needs::REDIS_TRIALS.iter().try_for_each(needs::Prerequisite::require)?;
    run(tests.arg("redis_programs::trials::"))
}

/// Accepts `[--binary FILE]`, and otherwise measures a release build.
pub(crate) fn redis_benchmark(arguments: &[&str]) -> TaskResult {
    let mut tests = with_binary("redis_programs::benchmark::", arguments)?;
    if arguments.is_empty() {
        let mut build = cargo(["build", "--locked", "--package", "larder-server", "--release"]);
        tests.env(BINARY_ENV, build_daemon(&mut build)?);
    }
    run(&mut tests)
}

fn with_binary(module: &str, arguments: &[&str]) -> TaskResult<Command> {
    let mut tests = tests_in(module, &[]);
    match arguments {
        [] => &mut tests,
        ["--binary", file] => {
            tests.env(BINARY_ENV, fs::canonicalize(file).map_err(|error| format!("{file} can't be run: {error}."))?)
        }
        _ => return Err(format!("`{}`: give --binary and a file, or nothing.", arguments.join(" ")).into()),
    };
    Ok(tests)
}
