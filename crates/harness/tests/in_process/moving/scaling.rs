//! Several nodes join or drain together, and the others learn of it in seeded random orders. Slots then move twice, or
//! return to a node that has not released them yet. No entry may get lost on the way, and no lock may be refused.
//!
//! The simulator does not replace these tests. It has a dozen keys, and tolerates loads and failed requests while two
//! nodes join or stop.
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
use tokio::time::sleep;

use crate::{gossip::Gossip, *};

const NO_ORIGIN_GROUP: &str = "g";
const WRITE_THROUGH_GROUP: &str = "t";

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
async fn count_losses(seed: u64, states: &[Option<MemberState>], change: impl AsyncFn(&Gossip)) -> [usize; 3] {
    let table = Arc::new(FakeTable::new());
    let open = |node: &Node| {
        node.open_group(NO_ORIGIN_GROUP, GroupConfig::default(), None)?;
        node.open_group_through(WRITE_THROUGH_GROUP, GroupConfig::default(), table.clone(), table.clone())
    };
    let gossip = Gossip::start(seed, states, STALL_MS_MAX, open).await;
    let locks = || ClusterLocks::new(gossip.random_node().clone(), || Ok(1));
    let acquire = async |name: String| {
        let request = LockRequest::new(LockName::new(name).unwrap(), LOCK_TTL_MAX, Duration::ZERO).unwrap();
        matches!(locks().acquire(request).await, Ok(Acquired::Granted(_)))
    };
    let get = async |group, key: usize| gossip.random_node().group(group).unwrap().get(key.to_string(), TIMEOUT).await;
    for group in [NO_ORIGIN_GROUP, WRITE_THROUGH_GROUP] {
        let put = async |key: usize| {
            let group = gossip.random_node().group(group).unwrap();
            group.put(key.to_string(), Value::from("v"), None, Condition::Always, TIMEOUT).await.is_ok()
        };
        assert_eq!(count_failures(put).await, 0);
    }
    change(&gossip).await;
    sleep(Duration::from_secs(5)).await;
    let lost = count_failures(async |key| get(NO_ORIGIN_GROUP, key).await.unwrap().value.is_some()).await;
    assert_eq!(count_failures(async |key| get(WRITE_THROUGH_GROUP, key).await.is_ok()).await, 0);
    [lost, table.loads(), count_failures(async |key| acquire(key.to_string()).await).await]
}

async fn assert_nothing_is_lost(states: &[Option<MemberState>], change: impl AsyncFn(&Gossip)) {
    let mut failed = Vec::new();
    for seed in seeds() {
        let losses = count_losses(seed, states, &change).await;
        failed.extend((losses != [0; 3]).then_some((seed, losses)));
    }
    assert!(failed.is_empty(), "seeds, with their lost values, reloads and refused locks: {failed:?}");
}

#[tokio::test(start_paused = true)]
async fn one_node_joins_while_another_drains() {
    assert_nothing_is_lost(&[Some(Serving), Some(Serving), Some(Serving), None], async |gossip| {
        tokio::join!(gossip.join(3), gossip.drain(2));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn three_nodes_drain_just_after_two_have_joined() {
    assert_nothing_is_lost(&[Some(Serving), Some(Serving), Some(Serving), None, None], async |gossip| {
        tokio::join!(gossip.join(3), gossip.join(4));
        sleep(gossip.random_delay(1_000)).await;
        tokio::join!(gossip.drain(2), gossip.drain(3), gossip.drain(4));
    })
    .await;
}
