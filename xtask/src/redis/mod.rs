//! Commands that point other people's programs at the Redis port of real daemons.

pub(crate) mod benchmark;
mod servers;
pub(crate) mod suites;

use std::{fs, path::PathBuf};

use crate::{TaskResult, command::cargo, dist::build_daemon};

/// Returns the daemon that `[--binary FILE]` names, or else builds one with `profile`.
fn daemon(arguments: &[&str], profile: &str) -> TaskResult<PathBuf> {
    match arguments {
        [] => build_daemon(&mut cargo(["build", "--locked", "--package", "larder-server", "--profile", profile])),
        ["--binary", file] => Ok(fs::canonicalize(file).map_err(|error| format!("{file} can't be run: {error}."))?),
        _ => Err(format!("`{}`: give --binary and a file, or nothing.", arguments.join(" ")).into()),
    }
}
