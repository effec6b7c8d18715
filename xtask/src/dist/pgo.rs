//! `dist --pgo`: builds the daemon with profile-guided optimization.
//!
//! The first build counts which code runs under a training load, and the second is optimized with those counts. A
//! profile fits only the sources and the compiler that made it, so each run makes a new one.

use std::{
    env,
    path::{Path, PathBuf},
    process::Command,
};

use super::{BUILD_DAEMON, build_daemon};
use crate::{
    TaskResult,
    clients::BINARY_ENV,
    command::{cargo, run, stdout_of},
    needs::{self, Prerequisite},
    suite::tests_in,
    workspace::{self, recreate_dir},
};

pub(super) fn build() -> TaskResult<PathBuf> {
    if let Some(name) = ["RUSTFLAGS", "CARGO_ENCODED_RUSTFLAGS"].iter().find(|name| env::var_os(name).is_some()) {
        let fix = "Unset it, and put your flags into `target.<triple>.rustflags` in Cargo's configuration.";
        return Err(format!("{name} would replace the flags for the profile. {fix}").into());
    }
    needs::TRAINING.iter().try_for_each(Prerequisite::require)?;
    let merge_tool = llvm_profdata()?;
    let dir = workspace::root().join("target/pgo");
    let (counts, profile) = (dir.join("counts"), dir.join("larder.profdata"));

    let instrumented = build_with(&format!("-Cprofile-generate={}", counts.display()), &dir)?;
    recreate_dir(&counts)?;
    run(tests_in("deploy::training::", &[]).env(BINARY_ENV, instrumented))?;
    run(Command::new(merge_tool).args(["merge", "--output"]).args([&profile, &counts]))?;
    build_with(&format!("-Cprofile-use={}", profile.display()), &dir)
}

fn build_with(flag: &str, target_dir: &Path) -> TaskResult<PathBuf> {
    let (host, mut build) = (workspace::host()?, cargo(BUILD_DAEMON));
    // With an explicit target, the flag leaves build scripts and macros alone.
    build.arg(format!("--config=target.{host}.rustflags=[{flag:?}]")).args(["--target", &host]);
    build_daemon(build.arg("--target-dir").arg(target_dir))
}

/// Returns an `llvm-profdata` of the compiler's own LLVM version: rustup's, or else one from conda-forge.
fn llvm_profdata() -> TaskResult<PathBuf> {
    let rustc = |arguments: &[&str]| stdout_of(Command::new("rustc").args(arguments).current_dir(workspace::root()));
    let from_rustup = Path::new(rustc(&["--print", "target-libdir"])?.trim()).with_file_name("bin/llvm-profdata");
    if from_rustup.exists() {
        return Ok(from_rustup);
    }
    let version = rustc(&["-vV"])?;
    let major = llvm_major_version(&version).ok_or("`rustc -vV` names no LLVM version.")?;
    let prefix = workspace::root().join(format!("target/needs/llvm-{major}"));
    let from_conda = prefix.join("bin/llvm-profdata");
    if !from_conda.exists() {
        needs::install_from_conda_forge(&prefix, &[&format!("llvm-tools={major}")])
            .map_err(|error| format!("Run `rustup component add llvm-tools`, or install micromamba. {error}"))?;
    }
    Ok(from_conda)
}

fn llvm_major_version(rustc_version: &str) -> Option<&str> {
    rustc_version.lines().find_map(|line| line.strip_prefix("LLVM version: ")?.split('.').next())
}
