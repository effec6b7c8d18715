//! `upgrade`: a rolling upgrade from the previous release, with real binaries. `rollouts`: ordinary deploys.

use std::{env, fs, path::PathBuf, process::Command};

use crate::{
    TaskResult,
    command::{cargo, run},
    suite::tests_in,
    workspace,
};

/// The commit of 0.2.0.
const PREVIOUS_RELEASE: &str = "04d2954b";

/// Names a `larder` binary to upgrade from, instead of building [`PREVIOUS_RELEASE`].
const OLD_BINARY_ENV: &str = "LARDER_OLD_BINARY";

pub(crate) fn upgrade() -> TaskResult {
    let upgrade_from = |old: PathBuf| run(tests_in("upgrade::", &[]).env(OLD_BINARY_ENV, old));
    match env::var_os(OLD_BINARY_ENV) {
        Some(path) => upgrade_from(
            fs::canonicalize(&path).map_err(|error| format!("{OLD_BINARY_ENV} names {}: {error}.", path.display()))?,
        ),
        None => upgrade_from(build_old_binary(PREVIOUS_RELEASE)?),
    }
}

/// Optimizes the core. Five unoptimized daemons on two CPUs stall for a second at a time, and take that for a pause.
pub(crate) fn rollouts() -> TaskResult {
    run(&mut tests_in("rollouts::", &["--config=profile.dev.package.larder-core.opt-level=1"]))
}

/// Builds `commit` under `target/`. The extracted files have the commit's time, so later runs rebuild nothing.
fn build_old_binary(commit: &str) -> TaskResult<PathBuf> {
    let dir = workspace::root().join("target/upgrade").join(commit);
    let archive = dir.with_extension("tar");
    fs::create_dir_all(&dir)?;
    run(Command::new("git").args(["archive", commit, "--output"]).arg(&archive).current_dir(workspace::root()))
        .map_err(|error| format!("{error} Fetch the full history, or set {OLD_BINARY_ENV}."))?;
    run(Command::new("tar").arg("-xf").arg(&archive).current_dir(&dir))?;
    // Within `dir`, Cargo would merge that commit's configuration with ours, and fail where they differ.
    let mut build = cargo(["build", "--locked", "--package", "larder-server"]);
    run(build.arg("--manifest-path").arg(dir.join("Cargo.toml")).arg("--target-dir").arg(dir.join("target")))?;
    Ok(dir.join("target/debug/larder"))
}
