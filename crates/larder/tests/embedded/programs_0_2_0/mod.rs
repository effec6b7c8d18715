//! A frozen copy of the programs that the user docs of 0.2.0 show, which must keep working.
//!
//! The modules are that release's examples, with a visible `main`. They pass the same tests as today's examples.
//! `manual.md` has the `rust` blocks of its READMEs and its manual, which run as doc tests.
//!
//! Change a program only by an upgrade step from the changelog, and list that here:
//!
//! - The manual's node with a gossip key calls `cluster`.

mod axum_postgres;
mod axum_sqlite;
mod cluster;
mod embed;
mod lock;
mod typed;
mod write_through;

use std::{env, process};

use tokio::process::Command;

/// What the test harness prints before an example starts.
pub(super) const HARNESS_OUTPUT: &str = "\nrunning 1 test\n";

/// Returns a command that runs an example. It starts this binary again, which saves linking one for each example.
pub(super) fn example(name: &str) -> Command {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", "programs_0_2_0::run_example", "--ignored", "--nocapture", "--quiet"]);
    command.env("LARDER_TEST_EXAMPLE", name);
    command
}

#[test]
#[ignore = "run by the tests of the examples, as a child process"]
fn run_example() {
    match env::var("LARDER_TEST_EXAMPLE").unwrap().as_str() {
        "axum_postgres" => axum_postgres::main().unwrap(),
        "axum_sqlite" => axum_sqlite::main().unwrap(),
        "cluster" => cluster::main().unwrap(),
        "embed" => embed::main().unwrap(),
        "lock" => lock::main().unwrap(),
        "typed" => typed::main().unwrap(),
        "write_through" => write_through::main().unwrap(),
        name => panic!("0.2.0 has no example {name}"),
    }
    // Otherwise the harness would add its summary to the example's output.
    process::exit(0);
}
