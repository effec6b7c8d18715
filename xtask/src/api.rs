//! Checks that the API that rustdoc shows stays compatible with the baseline in `xtask/api`.
//!
//! This module only produces rustdoc's JSON. The comparison is the test `public_api`, so that xtask itself
//! builds without its dependencies.

use std::process::Command;

use crate::{
    TaskResult,
    command::{WORKSPACE, cargo, run},
    workspace,
};

pub(crate) fn check() -> TaskResult {
    write_json()?;
    run(&mut comparison())
}

pub(crate) fn update() -> TaskResult {
    write_json()?;
    run(comparison().env("UPDATE_API", "1"))
}

/// This run of rustdoc also checks all links.
fn write_json() -> TaskResult {
    run(cargo(["doc", "--no-deps"])
        .args(WORKSPACE)
        .env("RUSTDOC", workspace::root().join("xtask/api/rustdoc"))
        .env("RUSTDOCFLAGS", "-Z unstable-options --output-format json -D warnings"))
}

fn comparison() -> Command {
    let mut command = cargo(["test", "--test", "generated", "public_api::"]);
    command.args(WORKSPACE).args(["--", "--ignored", "--nocapture"]);
    command
}
