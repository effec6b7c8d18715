//! `suites openapi`: lets schemathesis compare a daemon with its `/openapi.json`.

use std::process::Command;

use crate::{TaskResult, command::run, suite::tests_in, workspace};

/// Hypothesis is pinned too, because it turns the seed into requests.
const PACKAGES: [&str; 2] = ["schemathesis==4.32.5", "hypothesis==6.179.0"];

pub(crate) fn check() -> TaskResult {
    let venv = workspace::root().join("target/schemathesis");
    run(Command::new("python3").args(["-m", "venv"]).arg(&venv))
        .map_err(|error| format!("{error} Install Python with its venv module (python3-venv)."))?;
    run(Command::new(venv.join("bin/pip")).args(["install", "--quiet"]).args(PACKAGES))?;
    run(&mut tests_in("openapi::", &[]))
}
