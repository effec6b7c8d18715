//! `package`: checks that the crates can be published, and that they work outside this checkout. It uploads nothing.

mod archive;
mod outside;

use std::{
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use archive::Archive;
use outside::{OutsideDir, Source};

use crate::{
    TaskResult,
    command::{cargo, run},
    steps::Steps,
    workspace::{DependencyGraph, recreate_dir},
};

/// Packages the working tree without compiling it, and checks the contents of the archives.
pub(crate) fn check_contents() -> TaskResult {
    let graph = DependencyGraph::read()?;
    // Reading the graph has fetched the index. Online, cargo would refresh it for each crate and take ten times as long.
    run(package(&target_dir(&graph)).args(["--no-verify", "--offline", "--quiet"]))?;
    let archives = unpack(&graph, &target_dir(&graph).join("unpacked"))?;
    let violations = archives.iter().map(Archive::violations).collect::<TaskResult<Vec<_>>>()?.concat();
    if violations.is_empty() {
        println!("{} packages can be published.", archives.len());
        return Ok(());
    }
    Err(format!("Violations: {}.\n{}", violations.len(), violations.join("\n")).into())
}

/// Builds programs and installs the daemon, from the archives and from git. Then cargo compiles each archive alone.
pub(crate) fn build_and_install() -> ExitCode {
    let (outside, packages) = match prepare() {
        Ok(prepared) => prepared,
        Err(error) => return Steps::new().step("packages", || Err(error)).finish(),
    };
    Steps::new()
        .step("own rusqlite", || outside.resolve_with_own_rusqlite(&packages))
        .step("crate programs", || outside.run_examples(&packages))
        .step("git programs", || outside.run_examples(&Source::Git))
        .step("crate install", || outside.install_and_run_demo(&packages))
        .step("git install", || outside.install_and_run_demo(&Source::Git))
        .step("cargo package", || run(&mut package(&outside.link_to_target_dir()?)))
        .finish()
}

fn prepare() -> TaskResult<(OutsideDir, Source)> {
    check_contents()?;
    let graph = DependencyGraph::read()?;
    let outside = OutsideDir::create(target_dir(&graph))?;
    let packages = Source::Packages(unpack(&graph, &outside.path().join("packages"))?);
    Ok((outside, packages))
}

/// The target directory of all builds in this module. They share their third-party dependencies.
fn target_dir(graph: &DependencyGraph) -> PathBuf {
    graph.target_directory.join("outside")
}

/// Returns a cargo command that builds in `target_dir`. Debug information is off, as it is for dependencies in the
/// workspace's profile, so that builds with and without that profile share their artifacts.
fn cargo_into(target_dir: &Path, arguments: &[&str]) -> Command {
    let mut command = cargo(arguments);
    command.env("CARGO_TARGET_DIR", target_dir).env("CARGO_PROFILE_DEV_DEBUG", "false").env("CARGO_INCREMENTAL", "0");
    command
}

fn package(target_dir: &Path) -> Command {
    // The simulator is not published, and depends on the harness, which has no version for that reason.
    cargo_into(target_dir, &["package", "--workspace", "--exclude=larder-sim", "--locked", "--allow-dirty"])
}

/// Replaces the directory `into` with the unpacked archives of the published crates.
fn unpack(graph: &DependencyGraph, into: &Path) -> TaskResult<Vec<Archive>> {
    recreate_dir(into)?;
    let archives = target_dir(graph).join("package");
    graph.published().map(|package| Archive::unpack(package, &archives, into)).collect()
}
