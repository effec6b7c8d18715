//! The metrics, and the dashboard, the alerts and the example deployment that read them.

mod alerts;
mod commit;
mod dashboard;
mod files;
mod installation;
mod prometheus;
mod workload;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// Returns the path of a file in the repository.
pub(crate) fn repository_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

pub(crate) fn read_from_repository(path: &str) -> String {
    fs::read_to_string(repository_path(path)).unwrap()
}

/// Runs a command that must succeed, and returns its stdout.
#[track_caller]
pub(crate) fn run(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let stdout = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{command:?}: {stdout}{}", String::from_utf8_lossy(&output.stderr));
    stdout
}

/// Returns the names of the rules of one kind, `alert` or `record`, in the order of the file.
fn rule_names(kind: &str) -> Vec<String> {
    let (rules, prefix) = (read_from_repository("dashboards/alerts.yaml"), format!("- {kind}: "));
    rules.lines().filter_map(|line| line.trim().strip_prefix(&prefix)).map(str::to_owned).collect()
}

/// Returns every piece of `text` that lies between `open` and the next `close`.
pub(crate) fn between<'a>(text: &'a str, open: &'a str, close: &'a str) -> impl Iterator<Item = &'a str> {
    text.split(open).skip(1).filter_map(move |rest| Some(rest.split_once(close)?.0))
}
