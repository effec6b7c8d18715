//! Several nodes join or drain together, and the others learn of it in seeded random orders. Slots then move twice, or
//! return to a node that has not released them yet. No entry may get lost on the way, and no lock be refused.
//!
//! Set `LARDER_ROLLS=500` to run more seeds, or `LARDER_ROLLS=41..42` to run a specific one.

use std::ops::Range;

use futures_util::future::join_all;
use larder_core::{
    LockService,
    MemberState::{self, Serving},
    Value,
    lock::{Acquired, ClusterLocks, LOCK_TTL_MAX, LockName, LockRequest},
    peer::Condition,
};
use tokio::{task::LocalSet, time::sleep};

use crate::{
    fleet::{Fleet, GOSSIP_DELAY_MS_MAX, NO_ORIGIN_GROUP, WRITE_THROUGH_GROUP},
    *,
};

const SEEDS: Range<u64> = 0..6;

/// Enough to notice the loss of one slot in a hundred.
const KEY_COUNT: usize = 400;

/// A busy node answers about as late as gossip arrives.
const STALL_MS_MAX: u64 = 150;

fn seeds() -> Range<u64> {
    let Ok(rolls) = std::env::var("LARDER_ROLLS") else { return SEEDS };
    let (start, end) = rolls.split_once("..").unwrap_or(("0", &rolls));
    start.parse().expect("a number")..end.parse().expect("a number")
}

/// Returns how many of the futures that `check` creates for the keys yield `false`.
async fn count_failures(check: impl AsyncFn(usize) -> bool) -> usize {
    join_all((0..KEY_COUNT).map(|key| check(key))).await.into_iter().filter(|passed| !passed).count()
}

/// Returns how many plain values, cached rows and locks `change` costs.
async fn count_losses(fleet: &Fleet, change: impl AsyncFn(&Fleet)) -> [usize; 3] {
    let locks = || ClusterLocks::new(fleet.group_on_random_node(NO_ORIGIN_GROUP).node().clone(), || Ok(1));
    let acquire = async |name: String| {
        let request = LockRequest::new(LockName::new(name).unwrap(), LOCK_TTL_MAX, Duration::ZERO).unwrap();
        matches!(locks().acquire(request).await, Ok(Acquired::Granted(_)))
    };
    let get = async |group, key: usize| fleet.group_on_random_node(group).get(key.to_string(), TIMEOUT).await;
    for group in [NO_ORIGIN_GROUP, WRITE_THROUGH_GROUP] {
        let put = async |key: usize| {
            let group = fleet.group_on_random_node(group);
            group.put(key.to_string(), Value::from("v"), None, Condition::Always, TIMEOUT).await.is_ok()
        };
        assert_eq!(count_failures(put).await, 0);
    }
    change(fleet).await;
    sleep(Duration::from_secs(5)).await;
    let lost = count_failures(async |key| get(NO_ORIGIN_GROUP, key).await.unwrap().value.is_some()).await;
    assert_eq!(count_failures(async |key| get(WRITE_THROUGH_GROUP, key).await.is_ok()).await, 0);
    [lost, fleet.loads(), count_failures(async |key| acquire(key.to_string()).await).await]
}

async fn assert_nothing_is_lost(states: &[Option<MemberState>], change: impl AsyncFn(&Fleet)) {
    let mut failed = Vec::new();
    for seed in seeds() {
        let run = async { count_losses(&*Fleet::busy(seed, states, STALL_MS_MAX).await, &change).await };
        let losses = LocalSet::new().run_until(run).await;
        failed.extend((losses != [0; 3]).then_some((seed, losses)));
    }
    assert!(failed.is_empty(), "seeds, with their lost values, reloads and refused locks: {failed:?}");
}

async fn join(fleet: &Fleet, index: usize) {
    sleep(fleet.random_delay(GOSSIP_DELAY_MS_MAX)).await;
    fleet.start(index);
    sleep(fleet.random_delay(2 * GOSSIP_DELAY_MS_MAX)).await;
    fleet.announce(index, Some(Serving));
}

async fn drain(fleet: &Fleet, index: usize) {
    sleep(fleet.random_delay(GOSSIP_DELAY_MS_MAX)).await;
    fleet.drain(index).await;
}

#[tokio::test(start_paused = true)]
async fn one_node_joins_while_another_drains() {
    assert_nothing_is_lost(&[Some(Serving), Some(Serving), Some(Serving), None], async |fleet| {
        tokio::join!(join(fleet, 3), drain(fleet, 2));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn three_nodes_drain_just_after_two_have_joined() {
    assert_nothing_is_lost(&[Some(Serving), Some(Serving), Some(Serving), None, None], async |fleet| {
        tokio::join!(join(fleet, 3), join(fleet, 4));
        sleep(fleet.random_delay(1_000)).await;
        tokio::join!(drain(fleet, 2), drain(fleet, 3), drain(fleet, 4));
    })
    .await;
}
