//! `suites` and `compare redis`: run third-party programs against the daemon's client ports.

pub(crate) mod libraries;
pub(crate) mod versions;

use std::{env, ffi::OsString, fs, path::PathBuf, process::Command};

use crate::{
    TaskResult,
    command::{cargo, run, succeeds},
    dist::{BUILD_DAEMON, build_daemon, build_test_daemon},
    needs,
    suite::tests_in,
    workspace,
};

/// Makes the test kit start this daemon instead of the one that cargo builds with the tests.
pub(crate) const BINARY_ENV: &str = "LARDER_TEST_BINARY";

/// Hypothesis is pinned too, because it turns the seed into requests.
const SCHEMATHESIS: [&str; 2] = ["schemathesis==4.32.5", "hypothesis==6.179.0"];

/// The driver uses the suite's own version of node-fetch too.
const HTTP_SUITE: [&str; 2] = ["http-cache-tests@0.4.5", "node-fetch@2.7.0"];

/// The suite's server listens on all addresses, so it gets a private network. The namespace of process IDs ends the
/// nodes with the driver, and that of users makes both possible without root.
const NAMESPACES: [&str; 5] = ["--map-root-user", "--net", "--pid", "--fork", "--kill-child"];

/// Succeeds if Python is new enough for Django, and Node.js is the version that the client requires.
const RUNTIMES_PROBE: &str = "python3 -c 'import sys; sys.exit(sys.version_info < (3, 12))' && node -e \
    'process.exit(+(parseInt(process.versions.node) < 26))'";

/// The packages in conda-forge that stand in for older runtimes.
const RUNTIMES: [&str; 2] = ["python=3.13", "nodejs=26"];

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
    run(tests.arg("redis_programs::trials::").env("PATH", path_with_current_runtimes()?))
}

/// Installs Python and Node.js under `target/` if the machine's own are too old for the Redis libraries.
fn path_with_current_runtimes() -> TaskResult<OsString> {
    let path = env::var_os("PATH").unwrap_or_default();
    if succeeds(RUNTIMES_PROBE) {
        return Ok(path);
    }
    let prefix = workspace::root().join("target/needs/runtimes");
    let bin = prefix.join("bin");
    if !["python3", "node"].iter().all(|program| bin.join(program).exists()) {
        needs::install_from_conda_forge(&prefix, &RUNTIMES).map_err(|error| {
            format!("Put at least Python 3.12 and Node.js 26 on PATH, or install micromamba. {error}")
        })?;
    }
    Ok(env::join_paths([bin].into_iter().chain(env::split_paths(&path)))?)
}

/// Runs the HTTP cache tests against the proxy. Accepts `[--binary FILE]`.
pub(crate) fn http_suite(arguments: &[&str]) -> TaskResult {
    let binary = given_binary(arguments)?.map_or_else(build_test_daemon, Ok)?;
    let dir = workspace::root().join("target/http-suite");
    let install = ["install", "--ignore-scripts", "--no-audit", "--loglevel=error", "--prefix"];
    run(Command::new("npm").args(install).arg(&dir).args(HTTP_SUITE))?;
    // Node.js looks for packages beside the script.
    fs::write(dir.join("driver.mjs"), include_str!("http_suite.mjs"))?;
    let script = r#"PATH="$PATH:/usr/sbin" ip link set lo up && exec node driver.mjs "$0""#;
    run(Command::new("unshare").args(NAMESPACES).args(["sh", "-c", script]).arg(binary).current_dir(dir))
}

/// Accepts `[--binary FILE]`, and otherwise measures a release build.
pub(crate) fn redis_benchmark(arguments: &[&str]) -> TaskResult {
    let mut tests = with_binary("redis_programs::benchmark::", arguments)?;
    if arguments.is_empty() {
        tests.env(BINARY_ENV, build_daemon(&mut cargo(BUILD_DAEMON))?);
    }
    run(&mut tests)
}

fn with_binary(module: &str, arguments: &[&str]) -> TaskResult<Command> {
    let mut tests = tests_in(module, &[]);
    tests.envs(given_binary(arguments)?.map(|file| (BINARY_ENV, file)));
    Ok(tests)
}

fn given_binary(arguments: &[&str]) -> TaskResult<Option<PathBuf>> {
    match arguments {
        [] => Ok(None),
        ["--binary", file] => {
            Ok(Some(fs::canonicalize(file).map_err(|error| format!("{file} can't be run: {error}."))?))
        }
        _ => Err(format!("`{}`: give --binary and a file, or nothing.", arguments.join(" ")).into()),
    }
}
