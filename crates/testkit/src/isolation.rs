//! Keeps tests out of each other's way. `cargo test` runs all tests of a binary as threads of one process, so they share
//! its memory, its panic hook and its open files, which each new child process also holds for a moment.

use std::{env, process::Command, thread};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Set for a test that has its process to itself.
const ISOLATED_ENV: &str = "LARDER_TEST_ISOLATED";

/// Enough open files for several tests with thousands of connections each.
const FILES_MAX: u64 = 32_768;

/// Runs the calling test alone in a child process, and panics if it fails there.
///
/// Returns true in the parent, which has nothing left to do, and false in the child.
#[must_use]
pub fn passed_in_own_process() -> bool {
    if env::var_os(ISOLATED_ENV).is_some() {
        return false;
    }
    let thread = thread::current();
    let test = thread.name().expect("the harness names each thread after its test");
    let mut command = Command::new(env::current_exe().unwrap());
    command.args([test, "--exact", "--include-ignored", "--nocapture"]).env(ISOLATED_ENV, "1");
    let output = command.output().unwrap();
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success() && stdout.contains(" 1 passed;"), "{}: {stdout}{stderr}", output.status);
    true
}

/// Raises the open file limit of this process and its children to allow many connections.
pub fn raise_file_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.map_or(FILES_MAX, |maximum| maximum.min(FILES_MAX));
    if current.is_some_and(|current| current < wanted) {
        setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum }).unwrap();
    }
}
