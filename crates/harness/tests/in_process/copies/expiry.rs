//! The sweep frees expired values and their copies as fast as they expire.

use super::*;

const SHORT_TTL: Duration = SECOND;

/// Long enough for a few rounds of the sweep, in which a fixed number of steps would reach a fraction of the entries.
const SWEEP_TIME: Duration = Duration::from_millis(600);

async fn put_many(cluster: &Cluster, prefix: &str, count: usize, len: usize, ttl: Option<Duration>) {
    let put = async |number: usize| {
        let key = format!("{prefix}{number}");
        cluster.groups[cluster.owner(&key)]
            .put(key, Value::new(vec![0; len]), ttl, Condition::Always, TIMEOUT)
            .await
            .unwrap();
    };
    for first in (0..count).step_by(500) {
        join_all((first..count.min(first + 500)).map(put)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn burst_of_expired_values_and_their_copies_is_freed_at_once() {
    let cluster = start(with_copies(2)).await;
    put_many(&cluster, "session", 100, 1, None).await;
    put_many(&cluster, "short", 40_000, 1, Some(SHORT_TTL)).await;
    sleep(SHORT_TTL + SWEEP_TIME).await;
    assert_eq!((owned_values(&cluster, 0..2), held_values(&cluster, 0..2)), (100, 100));
}

#[tokio::test(start_paused = true)]
async fn few_large_expired_values_are_found_among_many_small_ones() {
    let cluster = start(with_copies(1)).await;
    put_many(&cluster, "session", 40_000, 1, None).await;
    put_many(&cluster, "large", 200, 100_000, Some(SHORT_TTL)).await;
    sleep(SHORT_TTL + SWEEP_TIME).await;
    assert_eq!(owned_values(&cluster, [0]), 40_000);
}
