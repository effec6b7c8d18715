//! `clients`: lints, type-checks and tests the libraries in `clients/`, which it installs under `target/`.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use crate::{
    TaskResult,
    command::run,
    needs::{CLIENT_TOOLS, SkipList},
    suite::tests_in,
    workspace,
};

pub(crate) fn check(without: &SkipList) -> TaskResult {
    if without.contains(&CLIENT_TOOLS) {
        println!("Skipped.");
        return Ok(());
    }
    CLIENT_TOOLS.require()?;
    install_python()?;
    run(python_tool("ruff").arg("check"))?;
    run(python_tool("ruff").args(["format", "--check"]))?;
    run(&mut python_tool("mypy"))?;
    install_node()?;
    run(npm().args(["run", "--silent", "lint"]))?;
    run(&mut tests_in("client_libraries::", &[]))
}

/// Installs the library and the pinned versions of its tools in a virtual environment.
pub(super) fn install_python() -> TaskResult {
    run(Command::new("python3").args(["-m", "venv"]).arg(installed("python")))?;
    run(pip_install().arg(".[dev]"))
}

/// Works on a copy, because Node.js looks for packages beside a script.
pub(super) fn install_node() -> TaskResult {
    let copy = installed("node");
    fs::create_dir_all(&copy)?;
    // The copy of a test that has been renamed would still run.
    for file in files_in(&copy)? {
        fs::remove_file(file.path())?;
    }
    for file in files_in(&source("node"))? {
        fs::copy(file.path(), copy.join(file.file_name()))?;
    }
    run(&mut npm_install())
}

pub(super) fn pip_install() -> Command {
    let mut pip = python_tool("pip");
    pip.args(["install", "--quiet", "--disable-pip-version-check"]);
    pip
}

pub(super) fn npm_install() -> Command {
    let mut npm = npm();
    npm.args(["install", "--ignore-scripts", "--no-save", "--no-package-lock", "--no-audit", "--loglevel=error"]);
    npm
}

pub(super) fn python_tool(name: &str) -> Command {
    let venv = installed("python");
    let mut tool = Command::new(venv.join("bin").join(name));
    tool.env("RUFF_NO_CACHE", "true").env("MYPY_CACHE_DIR", venv.join("mypy")).current_dir(source("python"));
    tool
}

fn npm() -> Command {
    let mut npm = Command::new("npm");
    npm.current_dir(installed("node"));
    npm
}

pub(super) fn source(language: &str) -> PathBuf {
    workspace::root().join("clients").join(language)
}

pub(super) fn installed(language: &str) -> PathBuf {
    workspace::root().join("target/clients").join(language)
}

fn files_in(dir: &Path) -> TaskResult<Vec<fs::DirEntry>> {
    let mut entries = fs::read_dir(dir)?.collect::<Result<Vec<_>, _>>()?;
    entries.retain(|entry| entry.path().is_file());
    Ok(entries)
}
