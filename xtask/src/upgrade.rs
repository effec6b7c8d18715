//! `upgrade`: a rolling upgrade from the oldest supported version, with real binaries.

use std::{env, fs, path::PathBuf, process::Command};

use crate::{
    TaskResult,
    command::{cargo, run},
    workspace,
};

/// The oldest commit whose nodes can share a cluster with current ones.
const OLD_COMMIT: &str = "02def45";

/// Names a `larder` binary to upgrade from, instead of building [`OLD_COMMIT`].
const OLD_BINARY_ENV: &str = "LARDER_OLD_BINARY";

pub(crate) fn upgrade() -> TaskResult {
    let old = match env::var_os(OLD_BINARY_ENV) {
        Some(path) => {
            fs::canonicalize(&path).map_err(|error| format!("{OLD_BINARY_ENV} names {}: {error}.", path.display()))?
        }
        None => build_old_binary()?,
    };
    let mut tests = cargo(["test", "--workspace", "--all-features", "--locked", "--test", "daemon"]);
    run(tests.args(["--", "upgrade::", "--ignored", "--nocapture", "--test-threads=1"]).env(OLD_BINARY_ENV, old))
}

/// Builds [`OLD_COMMIT`] under `target/`. The extracted files have the commit's time, so later runs rebuild nothing.
fn build_old_binary() -> TaskResult<PathBuf> {
    let dir = workspace::root().join("target/upgrade").join(OLD_COMMIT);
    let archive = dir.with_extension("tar");
    fs::create_dir_all(&dir)?;
    run(Command::new("git").args(["archive", OLD_COMMIT, "--output"]).arg(&archive).current_dir(workspace::root()))
        .map_err(|error| format!("{error} Fetch the full history, or set {OLD_BINARY_ENV}."))?;
    run(Command::new("tar").arg("-xf").arg(&archive).current_dir(&dir))?;
    let mut build = cargo(["build", "--locked", "--package", "larder-server", "--target-dir", "target"]);
    run(build.current_dir(&dir))?;
    Ok(dir.join("target/debug/larder"))
}
