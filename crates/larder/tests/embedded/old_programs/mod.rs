//! Runs the examples of commit 02def45, the oldest version whose programs must keep working.
//!
//! Never adapt these programs to a change. They differ from the originals only in their first comment and in the
//! visibility of `main`. `cargo xtask package` also builds them outside the checkout, with default features.

#![allow(deprecated, reason = "old programs may get deprecation warnings")]

mod cluster;
mod embed;
mod typed;

#[test]
fn old_cluster_program_still_runs() {
    cluster::main().unwrap();
}

#[test]
fn old_embedding_program_still_runs() {
    embed::main().unwrap();
}

#[test]
fn old_typed_program_still_runs() {
    typed::main().unwrap();
}
