//! Checks that the libraries' public API stays compatible with the baseline in `xtask/api`.
//!
//! This module only produces rustdoc's JSON. The comparison is the test `xtask/tests/public_api`, so that xtask itself
//! builds without its dependencies.

use std::process::Command;

use crate::{
    TaskResult,
    command::{cargo, run},
    workspace,
};

/// The same selection as in the other steps, so that their build artifacts are reused.
const ALL_CRATES: [&str; 3] = ["--workspace", "--all-features", "--locked"];

pub(crate) fn check() -> TaskResult {
    write_json()?;
    run(&mut comparison())
}

pub(crate) fn update() -> TaskResult {
    write_json()?;
    run(comparison().env("UPDATE_API", "1"))
}

/// Includes hidden items, because the former names of renamed items are hidden.
fn write_json() -> TaskResult {
    run(cargo(["doc", "--no-deps", "--lib"])
        .args(ALL_CRATES)
        .env("RUSTDOC", workspace::root().join("xtask/api/rustdoc"))
        .env("RUSTDOCFLAGS", "-Z unstable-options --output-format json --document-hidden-items"))
}

fn comparison() -> Command {
    let mut command = cargo(["test", "--test", "public_api"]);
    command.args(ALL_CRATES).args(["--", "--ignored", "--nocapture"]);
    command
}
