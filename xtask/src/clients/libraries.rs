//! `clients`: lints, type-checks and tests the libraries in `clients/`, which it installs under `target/`.

use std::{fs, path::Path, process::Command};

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
    let (sources, installed) = (workspace::root().join("clients"), workspace::root().join("target/clients"));
    check_python(&sources.join("python"), &installed.join("python"))?;
    check_node(&sources.join("node"), &installed.join("node"))?;
    run(&mut tests_in("client_libraries::", &[]))
}

fn check_python(source: &Path, venv: &Path) -> TaskResult {
    run(Command::new("python3").args(["-m", "venv"]).arg(venv))?;
    let tool = |name: &str, arguments: &[&str]| {
        let mut command = Command::new(venv.join("bin").join(name));
        command.env("RUFF_NO_CACHE", "true").env("MYPY_CACHE_DIR", venv.join("mypy"));
        run(command.args(arguments).current_dir(source))
    };
    tool("pip", &["install", "--quiet", "--disable-pip-version-check", ".[dev]"])?;
    tool("ruff", &["check"])?;
    tool("ruff", &["format", "--check"])?;
    tool("mypy", &[])
}

/// Works on a copy, because Node.js looks for packages beside a script.
fn check_node(source: &Path, copy: &Path) -> TaskResult {
    fs::create_dir_all(copy)?;
    for file in fs::read_dir(source)? {
        let file = file?;
        if file.file_type()?.is_file() {
            fs::copy(file.path(), copy.join(file.file_name()))?;
        }
    }
    let npm = |arguments: &[&str]| run(Command::new("npm").args(arguments).current_dir(copy));
    npm(&["install", "--ignore-scripts", "--no-package-lock", "--no-audit", "--loglevel=error"])?;
    npm(&["run", "--silent", "lint"])
}
