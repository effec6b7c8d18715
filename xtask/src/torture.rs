//! `torture` and `torture outages`: cluster tests that run longer than `test` allows.

use crate::{
    TaskResult,
    command::run,
    fuzz::parse_seconds_and_seed,
    needs::{self, SkipList},
    suite::{daemon_tests, tests_in},
};

const DEFAULT_TORTURE_SECONDS: u64 = 240;

/// The number of tests that share the time. Four use eventual groups: no faults, pauses, churn and link faults. Four
/// use strong groups: mixed faults and partitions, each with etcd and Consul.
const TIMED_TEST_COUNT: u64 = 8;

/// Faults per write-behind test, halved for gossip: about 200 in total. These tests mostly wait for view changes and
/// unreachable members, so they run concurrently.
const ROUNDS: u64 = 84;

/// The default length of a registry or origin outage.
const OUTAGE_SECONDS: u64 = 60;

/// The number of valid writes in the poison tests.
const POISON_WRITES: u64 = 10_000;

/// How many times each of the nine contenders acquires the lock.
const LOCK_TURNS: u64 = 56;

/// The number of nodes that are killed in a cluster with copies.
const KILLS: u64 = 50;

/// The number of rolling restarts of such a cluster, each with one kill.
const RESTARTS: u64 = 20;

/// Checks client histories against the consistency guarantees. Accepts `[--seconds N] [--seed S]`.
pub(crate) fn torture(arguments: &[&str]) -> TaskResult {
    let (seconds, seed) = parse_seconds_and_seed(arguments)?;
    let seconds = seconds.unwrap_or(DEFAULT_TORTURE_SECONDS);
    let without = install_servers()?;
    let torture = |arguments: &[&str]| {
        let mut command = daemon_tests(&without)?;
        command.arg("--nocapture").args(arguments);
        command.env("LARDER_TORTURE_SECONDS", seconds.div_ceil(TIMED_TEST_COUNT).to_string());
        command.env("LARDER_TORTURE_ROUNDS", (seconds * ROUNDS).div_ceil(DEFAULT_TORTURE_SECONDS).to_string());
        command.env("LARDER_LOCK_TURNS", LOCK_TURNS.to_string());
        command.env("LARDER_POISON_WRITES", POISON_WRITES.to_string());
        command.env("LARDER_KILLS", (seconds * KILLS).div_ceil(DEFAULT_TORTURE_SECONDS).to_string());
        command.env("LARDER_RESTARTS", (seconds * RESTARTS).div_ceil(DEFAULT_TORTURE_SECONDS).to_string());
        if let Some(seed) = seed {
            command.env("LARDER_TORTURE_SEED", seed.to_string());
        }
        run(&mut command)
    };
    // Run these sequentially, because each needs the whole machine.
    torture(&[
        "history::",
        "nine_contenders",
        "poison::",
        "copies::kills_",
        "copies::rolling_restarts_",
        "--test-threads=1",
    ])?;
    torture(&["behind::torture::", "behind::restarts::three_nodes", "--test-threads=3"])
}

/// Runs long outages of registries, origins and lock owners. Accepts `[--seconds N]`. The tests of lock owners
/// always wait a minute, until the locks are granted again.
pub(crate) fn outages(arguments: &[&str]) -> TaskResult {
    let (seconds, _) = parse_seconds_and_seed(arguments)?;
    let without = install_servers()?;
    let mut command = daemon_tests(&without)?;
    command.args(["registries::", "outage::", "--nocapture", "--test-threads=1"]);
    command.env("LARDER_OUTAGE_SECONDS", seconds.unwrap_or(OUTAGE_SECONDS).to_string());
    run(&mut command)?;
    let mut locks = tests_in("locks::owners::", &[]);
    for registry in ["etcd", "consul"].into_iter().filter(|name| without.has_name(name)) {
        locks.arg(format!("--skip=by_{registry}"));
    }
    run(&mut locks)
}

/// Installs what `test` would, which may not have run in this clone. Returns what the tests must do without.
fn install_servers() -> TaskResult<SkipList> {
    let mut without = SkipList::default();
    needs::install_for_tests(&mut without)?;
    Ok(without)
}
