//! The sweep frees expired values and their copies as fast as they expire.

use larder_core::internal::sweep_expired;

use super::*;

const SHORT_TTL: Duration = Duration::from_secs(1);

/// Long enough for a few rounds of the sweep, in which a fixed number of steps would reach a fraction of the entries.
const SWEEP_TIME: Duration = Duration::from_millis(600);

async fn put_many(cluster: &Cluster, prefix: &str, count: usize, len: usize, ttl: Option<Duration>) {
    let put = async |number: usize| {
        let value = Value::new(vec![0; len]);
        cluster.groups[0].put(format!("{prefix}{number}"), value, ttl, Condition::Always, TIMEOUT).await.unwrap();
    };
    for first in (0..count).step_by(500) {
        futures_util::future::join_all((first..count.min(first + 500)).map(put)).await;
    }
}

/// Lets the short-lived values expire, and then sweeps for a moment.
async fn sweep_briefly(cluster: &Cluster) {
    sleep(2 * SHORT_TTL).await;
    for node in &cluster.nodes {
        tokio::spawn(sweep_expired(node.clone()));
    }
    sleep(SWEEP_TIME).await;
}

#[tokio::test(start_paused = true)]
async fn burst_of_expired_values_and_their_copies_is_freed_at_once() {
    let cluster = start(2).await;
    put_many(&cluster, "session", 100, 1, None).await;
    put_many(&cluster, "short", 40_000, 1, Some(SHORT_TTL)).await;
    sweep_briefly(&cluster).await;
    let owned: u64 = cluster.groups.iter().map(|group| group.store_stats().main.items).sum();
    let held: u64 = (0..2).map(|index| cluster.copies(index).held_values).sum();
    assert_eq!((owned, held), (100, 100));
}

#[tokio::test(start_paused = true)]
async fn few_large_expired_values_are_found_among_many_small_ones() {
    let cluster = start_with(listed(&[0]), open).await;
    put_many(&cluster, "session", 40_000, 1, None).await;
    put_many(&cluster, "large", 200, 100_000, Some(SHORT_TTL)).await;
    sweep_briefly(&cluster).await;
    assert_eq!(cluster.groups[0].store_stats().main.items, 40_000);
}
