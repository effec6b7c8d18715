//! Several nodes join or drain together, and the others learn of it in seeded random orders. Slots then move twice, or
//! return to a node that has not released them yet. No entry may get lost on the way, and no lock may be refused.
//!
//! The simulator does not replace these tests. It has a dozen keys, and tolerates loads and failed requests while two
//! nodes join or stop.
//!
//! Set `LARDER_ROLLS=500` to run more seeds, or `LARDER_ROLLS=41..42` to run a specific one.

use futures_util::future::join_all;
use larder_core::{
    LockService,
    lock::{Acquired, ClusterLocks, LOCK_TTL_MAX, LockName, LockRequest},
};

use crate::{
    gossip::{self, drain, join, random_node},
    *,
};

const NO_ORIGIN_GROUP: &str = "g";
const WRITE_THROUGH_GROUP: &str = "t";

const SEEDS: Range<u64> = 0..6;

/// Enough to notice the loss of one slot in a hundred.
const KEY_COUNT: usize = 400;

fn seeds() -> Range<u64> {
    let Ok(rolls) = std::env::var("LARDER_ROLLS") else { return SEEDS };
    let (start, end) = rolls.split_once("..").unwrap_or(("0", &rolls));
    start.parse().expect("a number")..end.parse().expect("a number")
}

/// Returns how many of the futures that `check` creates for the keys yield `false`.
async fn count_failures(check: impl AsyncFn(usize) -> bool) -> usize {
    join_all((0..KEY_COUNT).map(|key| check(key))).await.into_iter().filter(|passed| !passed).count()
}

/// Returns how many plain values, cached rows and locks `change` costs three serving nodes. Odd seeds have no quorum.
async fn count_losses(seed: u64, absent_count: usize, change: impl AsyncFn(&Cluster)) -> [usize; 3] {
    let table = FakeTable::new();
    let origin = Arc::new(table.clone());
    let nodes = Cluster::of(3).groups(move |node| {
        node.open_group(NO_ORIGIN_GROUP, GroupConfig::default(), None)?;
        node.open_group_through(WRITE_THROUGH_GROUP, GroupConfig::default(), origin.clone(), origin.clone())
    });
    let mut cluster = gossip::start(if seed.is_multiple_of(2) { nodes } else { nodes.without_quorum() }, seed).await;
    (0..absent_count).for_each(|_| gossip::add_absent_node(&mut cluster));
    let locks = || ClusterLocks::new(random_node(&cluster).clone(), || Ok(1));
    let acquire = async |name: String| {
        let request = LockRequest::new(LockName::new(name).unwrap(), LOCK_TTL_MAX, Duration::ZERO).unwrap();
        matches!(locks().acquire(request).await, Ok(Acquired::Granted(_)))
    };
    let get = async |group, key: usize| random_node(&cluster).group(group).unwrap().get(key.to_string(), TIMEOUT).await;
    for group in [NO_ORIGIN_GROUP, WRITE_THROUGH_GROUP] {
        let put = async |key: usize| {
            let group = random_node(&cluster).group(group).unwrap();
            group.put(key.to_string(), Value::from("v"), None, Condition::Always, TIMEOUT).await.is_ok()
        };
        assert_eq!(count_failures(put).await, 0);
    }
    change(&cluster).await;
    sleep(Duration::from_secs(5)).await;
    let lost = count_failures(async |key| get(NO_ORIGIN_GROUP, key).await.unwrap().value.is_some()).await;
    assert_eq!(count_failures(async |key| get(WRITE_THROUGH_GROUP, key).await.is_ok()).await, 0);
    [lost, table.loads(), count_failures(async |key| acquire(key.to_string()).await).await]
}

async fn assert_nothing_is_lost(absent_count: usize, change: impl AsyncFn(&Cluster)) {
    let mut failed = Vec::new();
    for seed in seeds() {
        let losses = count_losses(seed, absent_count, &change).await;
        failed.extend((losses != [0; 3]).then_some((seed, losses)));
    }
    assert!(failed.is_empty(), "seeds, with their lost values, reloads and refused locks: {failed:?}");
}

#[tokio::test(start_paused = true)]
async fn one_node_joins_while_another_drains() {
    assert_nothing_is_lost(1, async |cluster| {
        tokio::join!(join(cluster, 3), drain(cluster, 2));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn three_nodes_drain_just_after_two_have_joined() {
    assert_nothing_is_lost(2, async |cluster| {
        tokio::join!(join(cluster, 3), join(cluster, 4));
        sleep(gossip::random_delay(1_000)).await;
        tokio::join!(drain(cluster, 2), drain(cluster, 3), drain(cluster, 4));
    })
    .await;
}
