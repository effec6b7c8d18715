//! A handoff moves each entry as it was: with its expiry, its stale window, its size and its place in the order of
//! eviction.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::future::BoxFuture;
use larder_core::{
    Found, LoadError, LoadRequest, Loaded, internal::PAGE_LEN, store::Policy, testing::origin::FakeOriginMode,
};

use super::*;

const LATENCY: Duration = Duration::from_millis(5);

/// Returns keys whose length does not depend on their number.
fn padded_keys(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}{number:05}")).collect()
}

async fn fill(cluster: &Cluster, keys: &[String], len: usize) {
    put_all(cluster, 0, keys, &"v".repeat(len)).await;
}

async fn count_missing(cluster: &Cluster, keys: &[String]) -> usize {
    let mut missing = 0;
    for key in keys {
        missing += usize::from(cluster.get(cluster.owner(key), key).await.unwrap().value.is_none());
    }
    missing
}

/// Moves all slots of a node to the others.
async fn drain(cluster: &Cluster, index: usize) {
    cluster.settle_with_states(&[(index, MemberState::Draining)]).await;
    timeout(TIMEOUT, cluster.nodes[index].handed_over()).await.unwrap();
}

/// Drains each node and lets it join again, with no pause in between.
async fn restart_in_turn(cluster: &Cluster) {
    for index in 0..cluster.nodes.len() {
        drain(cluster, index).await;
        cluster.settle_with_states(&[]).await;
        // Paused time advances only when the handoff has nothing left to do.
        sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn key_without_an_origin_expires_no_earlier_and_at_most_a_transit_later() {
    for (is_paged, len) in [(true, 1), (true, 3 * PAGE_LEN), (false, 1)] {
        let cluster = Cluster::of(2).joining(1).latency(LATENCY).start().await;
        if !is_paged {
            cluster.filter(0).hold_pages();
        }
        let mut expiries = Vec::new();
        for (key, ttl) in numbered_keys(20).into_iter().zip([SECOND, 3 * SECOND].into_iter().cycle()) {
            cluster.groups[0].put(&key, Value::new(vec![0; len]), Some(ttl), Condition::Always, TIMEOUT).await.unwrap();
            expiries.push((key, Instant::now() + ttl));
        }
        cluster.settle_with_states(&[]).await;
        sleep(SECOND / 2).await;
        for (key, expiry) in expiries.into_iter().filter(|(key, _)| cluster.owner(key) == 1) {
            let left = cluster.get(1, &key).await.unwrap().ttl_left.expect("the key is there");
            let delay = (Instant::now() + left).checked_duration_since(expiry);
            assert!(delay.is_some_and(|delay| delay <= LATENCY), "{key} {is_paged} {len}: {delay:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn loaded_value_keeps_its_expiry() {
    let config = GroupConfig { ttl: Some(SECOND), ttl_jitter: 0.0, ..GroupConfig::default() };
    let cluster = Cluster::of(2).joining(1).loading().config(&config).latency(LATENCY).start().await;
    let keys = numbered_keys(20);
    let start = Instant::now();
    assert_eq!(count_missing(&cluster, &keys).await, 0);
    cluster.settle_with_states(&[]).await;
    drain(&cluster, 0).await;
    for key in &keys {
        let answer = cluster.groups[1].get_now(key.as_bytes()).expect("a hit");
        assert_eq!(answer.ttl_left, Some(SECOND - start.elapsed()));
    }
}

#[tokio::test(start_paused = true)]
async fn stale_value_is_served_until_its_window_ends_wherever_it_moves() {
    let window = 20 * SECOND;
    let base = GroupConfig { ttl: Some(SECOND), ttl_jitter: 0.0, ..GroupConfig::default() };
    let on_error = GroupConfig { stale_if_error: window, ..base.clone() };
    for config in [on_error, GroupConfig { stale_while_revalidate: window, ..base }] {
        for waits_for_the_handoff in [true, false] {
            let cluster = Cluster::of(2).joining(1).loading().config(&config).start().await;
            let keys = numbered_keys(20);
            let start = Instant::now();
            assert_eq!(count_missing(&cluster, &keys).await, 0);
            cluster.origin.set_mode(FakeOriginMode::Failing);
            sleep(window / 2).await;
            if waits_for_the_handoff {
                cluster.settle_with_states(&[]).await;
                restart_in_turn(&cluster).await;
            } else {
                cluster.filter(0).hold_pages();
                cluster.settle_with_states(&[]).await;
            }
            assert_eq!(count_missing(&cluster, &keys).await, 0);
            sleep(window + SECOND - start.elapsed() - LATENCY).await;
            assert_eq!(count_missing(&cluster, &keys).await, 0);
            sleep(LATENCY).await;
            for key in &keys {
                assert!(cluster.get(1, key).await.is_err(), "{key} is served beyond its window");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn expired_value_is_revalidated_by_its_new_owner() {
    let config = GroupConfig { ttl: Some(SECOND), ..GroupConfig::default() };
    let cluster = Cluster::of(2).joining(1).loading().config(&config).start().await;
    cluster.origin.set_mode(FakeOriginMode::Validating);
    let mut versions = Vec::new();
    for key in numbered_keys(20) {
        versions.push((cluster.get(0, &key).await.unwrap().version, key));
    }
    sleep(2 * SECOND).await;
    cluster.settle_with_states(&[]).await;
    drain(&cluster, 0).await;
    for (version, key) in versions {
        assert_eq!(cluster.get(1, &key).await.unwrap().version, version, "{key}");
    }
}

/// Returns a page whose length is its key, and counts the loads.
#[derive(Default)]
struct Pages(AtomicUsize);

fn page(len: usize) -> Value {
    Value::new((0..len).map(|index| (index % 251) as u8).collect::<Vec<u8>>()).with_validator("e")
}

impl Loader for Pages {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        self.0.fetch_add(1, Ordering::Relaxed);
        let len = str::from_utf8(request.key.as_bytes()).unwrap().parse().unwrap();
        Box::pin(async move { Ok(Loaded { found: Found::Value(page(len)), ttl: None }) })
    }
}

#[tokio::test(start_paused = true)]
async fn large_values_are_not_loaded_again() {
    let pages = Arc::new(Pages::default());
    let cluster = Cluster::of(2).joining(1).loader(pages.clone()).start().await;
    let lengths = [100_000, PAGE_LEN, PAGE_LEN + 1, 1 << 20];
    for len in lengths {
        cluster.get(0, &len.to_string()).await.unwrap();
    }
    cluster.settle_with_states(&[]).await;
    drain(&cluster, 0).await;
    cluster.block(0);
    for len in lengths {
        assert!(cluster.get(1, &len.to_string()).await.unwrap().value == Some(page(len)), "{len}");
    }
    assert_eq!(pages.0.load(Ordering::Relaxed), lengths.len());
}

/// The values fill 95% of two nodes, and each node has several shards.
#[tokio::test(start_paused = true)]
async fn cluster_with_room_for_one_nodes_values_keeps_all_through_a_rolling_restart() {
    const CAPACITY: usize = 16 << 20;
    for policy in [Policy::Lru, Policy::S3Fifo] {
        let config = GroupConfig { capacity_bytes: CAPACITY as u64, policy, ..GroupConfig::default() };
        let cluster = Cluster::of(3).config(&config).start().await;
        let keys = padded_keys("k", 2 * CAPACITY / 100 * 95 / (4_096 + 23));
        fill(&cluster, &keys, 4_000).await;
        restart_in_turn(&cluster).await;
        assert_eq!(count_missing(&cluster, &keys).await, 0, "{policy:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn full_nodes_keep_the_values_in_use_through_a_rolling_restart() {
    for policy in [Policy::Lru, Policy::S3Fifo] {
        let config = GroupConfig { capacity_bytes: 1 << 20, policy, ..GroupConfig::default() };
        let cluster = Cluster::of(3).config(&config).start().await;
        // The values in use are the older ones, so only their reads set them apart.
        let used = padded_keys("used", 300);
        let unused = padded_keys("idle", 1_000);
        fill(&cluster, &used, 1_900).await;
        fill(&cluster, &unused, 1_900).await;
        sleep(SECOND).await;
        for _ in 0..3 {
            assert_eq!(count_missing(&cluster, &used).await, 0);
        }
        restart_in_turn(&cluster).await;
        // New values must go on evicting the unused ones.
        fill(&cluster, &padded_keys("next", 700), 1_900).await;
        assert_eq!(count_missing(&cluster, &used).await, 0, "{policy:?}");
        assert!(count_missing(&cluster, &unused).await > 0);
    }
}

/// The old values were read and the new ones were not, which is what makes a loaded value go first.
#[tokio::test(start_paused = true)]
async fn full_nodes_keep_new_puts_and_edits_also_after_a_handoff() {
    for moves in [false, true] {
        let config = GroupConfig { capacity_bytes: 1 << 20, ..GroupConfig::default() };
        let cluster = Cluster::of(3).config(&config).start().await;
        let old = padded_keys("old", 1_600);
        let new = padded_keys("new", 150);
        let counters = padded_keys("counter", 20);
        for old in old.chunks(1) {
            fill(&cluster, old, 1_900).await;
            assert_eq!(count_missing(&cluster, old).await + count_missing(&cluster, old).await, 0);
        }
        fill(&cluster, &new, 1_900).await;
        for key in &counters {
            cluster.groups[1].increment(&larder_core::Key::new(key.clone()).unwrap(), 1, None, TIMEOUT).await.unwrap();
        }
        if moves {
            drain(&cluster, 0).await;
        }
        fill(&cluster, &padded_keys("next", 150), 1_900).await;
        for key in padded_keys("filled", 200) {
            cluster.groups[1].get_with(&key, async || Ok(Some("v".repeat(1_900).into()))).await.unwrap();
        }
        assert_eq!(count_missing(&cluster, &new).await + count_missing(&cluster, &counters).await, 0, "{moves}");
        assert!(count_missing(&cluster, &old).await >= 500);
    }
}

#[tokio::test(start_paused = true)]
async fn handoff_goes_on_after_a_page_has_stalled() {
    let cluster = Cluster::of(2).joining(1).loading().start().await;
    cluster.filter(0).hold_pages();
    let keys = numbered_keys(20);
    assert_eq!(count_missing(&cluster, &keys).await, 0);
    cluster.settle_with_states(&[]).await;
    sleep(3 * SECOND).await;
    cluster.filter(0).release_pages().await;
    sleep(60 * SECOND).await;
    assert_eq!((count_missing(&cluster, &keys).await, cluster.origin.requests()), (0, keys.len()));
}

/// A node joins and drains again while its entries are held up.
#[tokio::test(start_paused = true)]
async fn slow_handoff_loses_nothing_if_the_new_owner_leaves() {
    // Without a third node the slots move back. With one, they also move on.
    for states in [&[(1, MemberState::Draining), (2, MemberState::Joining)][..], &[(1, MemberState::Draining)]] {
        let cluster = Cluster::of(3).joining(1).joining(2).start().await;
        cluster.filter(0).hold_pages();
        let keys = numbered_keys(100);
        fill(&cluster, &keys, 1).await;
        cluster.settle_with_states(&[(2, MemberState::Joining)]).await;
        cluster.set_states(states);
        let arrive = async {
            sleep(4 * SECOND).await;
            cluster.filter(0).release_pages().await;
        };
        let leave = async {
            timeout(2 * TIMEOUT, cluster.nodes[1].handed_over()).await.unwrap();
            cluster.crash(1);
        };
        tokio::join!(arrive, leave);
        cluster.unlist(1);
        sleep(SECOND).await;
        assert_eq!(count_missing(&cluster, &keys).await, 0, "{states:?}");
    }
}

/// Otherwise each miss would cost a round trip, and each write some memory, for another 30 seconds.
#[tokio::test(start_paused = true)]
async fn new_owner_stops_asking_once_it_has_all_entries() {
    let cluster = Cluster::of(2).joining(1).start().await;
    cluster.settle_with_states(&[]).await;
    drain(&cluster, 0).await;
    cluster.block(0);
    assert_eq!(count_missing(&cluster, &numbered_keys(20)).await, 20);
}

/// The previous owner retries such a group for longer than a drain may take.
#[tokio::test(start_paused = true)]
async fn slots_return_at_once_from_a_node_that_lacks_another_group() {
    let cluster = Cluster::of(2).joining(1).start().await;
    let keys = numbered_keys(20);
    let extra = cluster.nodes[0].open_group("extra", GroupConfig::default(), None).unwrap();
    fill(&cluster, &keys, 1).await;
    for key in &keys {
        extra.put(key, "v".into(), None, Condition::Always, TIMEOUT).await.unwrap();
    }
    cluster.settle_with_states(&[]).await;
    sleep(3 * SECOND).await;
    drain(&cluster, 1).await;
    cluster.block(1);
    assert_eq!(count_missing(&cluster, &keys).await, 0);
}

/// The handoff takes longer than a silent node is waited for.
#[tokio::test(start_paused = true)]
async fn drain_waits_for_a_page_on_a_slow_link() {
    let cluster = Cluster::of(2).joining(1).start().await;
    cluster.filter(0).hold_pages();
    let keys = numbered_keys(100);
    fill(&cluster, &keys, 70_000).await;
    cluster.settle_with_states(&[(0, MemberState::Draining)]).await;
    assert!(timeout(15 * SECOND, cluster.nodes[0].handed_over()).await.is_err());
    cluster.filter(0).release_pages().await;
    cluster.nodes[0].handed_over().await;
    assert_eq!((cluster.groups[0].store_stats().main.items, count_missing(&cluster, &keys).await), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn hottest_entries_move_first() {
    let cluster = Cluster::of(2).joining(1).loading().start().await;
    let keys = padded_keys("k", 200);
    count_missing(&cluster, &keys).await;
    let hot = &keys[90..100];
    for _ in 0..3 {
        count_missing(&cluster, hot).await;
    }
    let entry_len = keys[0].len() + cluster.get(0, &hot[0]).await.unwrap().value.unwrap().len();
    cluster.nodes[0].limit_handoffs(hot.len() * entry_len);
    drain(&cluster, 0).await;
    let moved: Vec<_> = keys.iter().filter(|key| cluster.groups[1].get_now(key.as_bytes()).is_some()).collect();
    assert_eq!(moved, Vec::from_iter(hot));
}

#[tokio::test(start_paused = true)]
async fn last_serving_node_waits_for_a_joiner_to_take_its_values() {
    let cluster = Cluster::of(3).joining(1).joining(2).start().await;
    let keys = numbered_keys(20);
    fill(&cluster, &keys, 1).await;
    cluster
        .settle_with_states(&[(0, MemberState::Draining), (1, MemberState::Joining), (2, MemberState::Joining)])
        .await;
    assert!(timeout(SECOND, cluster.nodes[0].handed_over()).await.is_err(), "the joiner has nothing yet");
    drain(&cluster, 0).await;
    cluster.crash(0);
    cluster.unlist(0);
    assert_eq!(count_missing(&cluster, &keys).await, 0);
}
