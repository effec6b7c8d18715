//! Seeded random tests in which nodes restart, join and drain while clients read and write. With or without an origin,
//! a get must never return a value older than the last write acknowledged before it started.
//!
//! Set `LARDER_ROLLS=500` to run more seeds, or `LARDER_ROLLS=41..42` to run a specific one.

use std::{
    cell::{Cell, RefCell},
    ops::Range,
    rc::Rc,
};

use futures_util::future::join_all;
use larder_core::{
    MemberState::{self, Joining, Serving},
    Outcome, Value,
    peer::Condition,
    stats::Source,
};
use tokio::{
    task::{JoinSet, LocalSet},
    time::sleep,
};

use crate::{
    fleet::{Fleet, GOSSIP_DELAY_MS_MAX, NO_ORIGIN_GROUP, WRITE_THROUGH_GROUP},
    *,
};

const KEY_COUNT: usize = 240;

const READERS: usize = 8;

/// Writers use disjoint keys, so the values of each key are written in ascending order.
const WRITERS: usize = 3;

/// The default seeds. `LARDER_ROLLS` overrides them.
const SEEDS: Range<u64> = 0..3;

/// Clients that write ascending numbers, and check what they read.
struct Clients {
    fleet: Rc<Fleet>,
    last_sent: Cell<u64>,
    /// The latest acknowledged number of each key.
    acknowledged: RefCell<[u64; KEY_COUNT]>,
    violations: RefCell<Vec<String>>,
}

impl Clients {
    fn group_of(&self, key: usize) -> Group {
        self.fleet.group_on_random_node(if key < KEY_COUNT / 2 { NO_ORIGIN_GROUP } else { WRITE_THROUGH_GROUP })
    }

    async fn write(&self, key: usize) -> Result<(), Error> {
        self.last_sent.update(|number| number + 1);
        let (number, group) = (self.last_sent.get(), self.group_of(key));
        group.put(key.to_string(), Value::from(number.to_string()), None, Condition::Always, TIMEOUT).await?;
        self.acknowledged.borrow_mut()[key] = number;
        Ok(())
    }

    async fn read(&self, key: usize) -> Result<(), Error> {
        let (expected_min, group) = (self.acknowledged.borrow()[key], self.group_of(key));
        let answer = group.get(key.to_string(), TIMEOUT).await?;
        let found: Option<u64> = answer.value.is_some().then(|| text(&answer).parse().unwrap());
        // While views differ, a stand-in may answer with what it loaded within the last lease.
        let is_by_stand_in = matches!(answer.outcome, Outcome::Miss { source: Source::StandIn, .. });
        let is_lost_by_crash = found.is_none() && !group.has_origin() && self.fleet.has_crashed();
        if found < Some(expected_min) && !is_by_stand_in && !is_lost_by_crash {
            let (group, node) = (group.name(), group.node().name());
            self.violations.borrow_mut().push(format!("{group}/{key} at {node}: {found:?} after {expected_min}"));
        }
        Ok(())
    }

    /// Spawns readers and writers that run until the returned set is dropped. Errors are ignored, because a node may
    /// shut down during a request.
    fn spawn(self: &Rc<Self>) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        for clients in vec![self.clone(); READERS] {
            tasks.spawn_local(async move {
                loop {
                    let _answered = clients.read(clients.fleet.random_below(KEY_COUNT)).await;
                    sleep(clients.fleet.random_delay(8)).await;
                }
            });
        }
        for (writer, clients) in vec![self.clone(); WRITERS].into_iter().enumerate() {
            tasks.spawn_local(async move {
                loop {
                    let _done = clients.write(clients.fleet.random_below(KEY_COUNT / WRITERS) * WRITERS + writer).await;
                    sleep(clients.fleet.random_delay(20)).await;
                }
            });
        }
        tasks
    }
}

/// Returns the consistency violations that clients observe during and after `change`.
async fn find_violations(fleet: Rc<Fleet>, change: impl AsyncFn(&Fleet)) -> Vec<String> {
    let acknowledged = RefCell::new([0; KEY_COUNT]);
    let clients = Rc::new(Clients { fleet, last_sent: Cell::new(0), acknowledged, violations: RefCell::default() });
    join_all((0..KEY_COUNT).map(async |key| clients.write(key).await.unwrap())).await;
    let tasks = clients.spawn();
    change(&clients.fleet).await;
    sleep(Duration::from_secs(1)).await;
    drop(tasks);
    join_all((0..KEY_COUNT).map(async |key| clients.read(key).await.unwrap())).await;
    clients.violations.take()
}

pub(crate) fn seeds_or(default: Range<u64>) -> Range<u64> {
    let Ok(rolls) = std::env::var("LARDER_ROLLS") else { return default };
    let (start, end) = rolls.split_once("..").unwrap_or(("0", &rolls));
    start.parse().expect("a number")..end.parse().expect("a number")
}

async fn assert_no_stale_reads(states: &[MemberState], change: impl AsyncFn(&Fleet)) {
    let mut failed = Vec::new();
    for seed in seeds_or(SEEDS) {
        let seen =
            LocalSet::new().run_until(async { find_violations(Fleet::new(seed, states).await, &change).await }).await;
        failed.extend(seen.first().map(|first| format!("seed {seed}: {} gets, such as {first}", seen.len())));
    }
    assert!(failed.is_empty(), "{failed:#?}");
}

/// Drains the `draining` nodes and starts serving on the `joining` nodes, at nearly the same time.
async fn drain_and_join(fleet: &Fleet, draining: Range<usize>, joining: Range<usize>) {
    let change = async |index| {
        sleep(fleet.random_delay(GOSSIP_DELAY_MS_MAX)).await;
        if draining.contains(&index) { fleet.drain(index).await } else { fleet.announce(index, Some(Serving)) }
    };
    join_all(draining.clone().chain(joining).map(change)).await;
}

#[tokio::test(start_paused = true)]
async fn a_rolling_restart_loses_nothing() {
    assert_no_stale_reads(&[Serving; 3], async |fleet| {
        for index in 0..3 {
            fleet.drain(index).await;
            sleep(fleet.random_delay(2 * GOSSIP_DELAY_MS_MAX)).await;
            fleet.start(index);
            sleep(fleet.random_delay(50)).await;
            fleet.announce(index, Some(Serving));
            sleep(fleet.random_delay(4 * GOSSIP_DELAY_MS_MAX)).await;
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_drains_lose_no_writes() {
    assert_no_stale_reads(&[Serving; 5], async |fleet| drain_and_join(fleet, 0..3, 0..0).await).await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_joins_lose_no_writes() {
    assert_no_stale_reads(&[Serving, Serving, Joining, Joining, Joining], async |fleet| {
        drain_and_join(fleet, 0..0, 2..5).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn nodes_that_join_while_others_drain_lose_nothing() {
    assert_no_stale_reads(&[Serving, Serving, Serving, Joining, Joining], async |fleet| {
        drain_and_join(fleet, 0..2, 3..5).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_crash_while_nodes_join_and_drain_brings_no_old_value_back() {
    assert_no_stale_reads(&[Serving, Serving, Serving, Joining, Joining], async |fleet| {
        let crash = async {
            sleep(fleet.random_delay(2 * GOSSIP_DELAY_MS_MAX)).await;
            fleet.crash(1).await;
        };
        tokio::join!(crash, drain_and_join(fleet, 0..1, 3..5));
        sleep(Duration::from_secs(3)).await;
    })
    .await;
}
