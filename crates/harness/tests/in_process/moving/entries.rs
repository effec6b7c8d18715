//! A handoff moves each entry as it was: with its expiry, its stale window, its size and its place in the order of
//! eviction.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::future::BoxFuture;
use larder_core::{
    Found, LoadError, LoadRequest, Loaded, internal::PAGE_LEN, store::Policy, testing::origin::FakeOriginMode,
};
use tokio::time::{Instant, sleep, timeout};

use super::handoff::{cluster_with_joiner, start_with_joiner};
use crate::*;

const LATENCY: Duration = Duration::from_millis(5);
const SECOND: Duration = Duration::from_secs(1);

/// Returns keys whose length does not depend on their number.
fn keys(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}{number:05}")).collect()
}

async fn put_all(cluster: &Cluster, keys: &[String], len: usize) {
    for key in keys {
        cluster.put(0, key, &"v".repeat(len)).await.unwrap();
    }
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
        let network = FakeNetwork::with_claims().with_latency(LATENCY);
        let cluster = Cluster::on_network(&network, 2, &GroupConfig::default(), FakeOrigin::new(1), None);
        let _filter = (!is_paged).then(|| HeldPages::of(&cluster, 0));
        let cluster = start_with_joiner(cluster).await;
        let mut expiries = Vec::new();
        for (key, ttl) in keys("k", 20).into_iter().zip([SECOND, 3 * SECOND].into_iter().cycle()) {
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
    let origin = FakeOrigin::new(1);
    let loader: Arc<dyn Loader> = Arc::new(origin.clone());
    let network = FakeNetwork::with_claims().with_latency(LATENCY);
    let cluster = start_with_joiner(Cluster::on_network(&network, 2, &config, origin, Some(&loader))).await;
    let (keys, start) = (keys("k", 20), Instant::now());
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
    let (window, base) = (60 * SECOND, GroupConfig { ttl: Some(SECOND), ttl_jitter: 0.0, ..GroupConfig::default() });
    let on_error = GroupConfig { stale_if_error: window, ..base.clone() };
    for config in [on_error, GroupConfig { stale_while_revalidate: window, ..base }] {
        for waits_for_the_handoff in [true, false] {
            let cluster = Cluster::of(2).joining(1).loading().config(&config).start().await;
            let (keys, start) = (keys("k", 20), Instant::now());
            assert_eq!(count_missing(&cluster, &keys).await, 0);
            cluster.origin.set_mode(FakeOriginMode::Failing);
            sleep(window / 2).await;
            if waits_for_the_handoff {
                cluster.settle_with_states(&[]).await;
                restart_in_turn(&cluster).await;
            } else {
                // Without its task, the previous owner lists no entries and only answers reads.
                cluster.pause_tasks(0);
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
    let cluster = cluster_with_joiner(1, true, &GroupConfig { ttl: Some(SECOND), ..GroupConfig::default() }).await;
    cluster.origin.set_mode(FakeOriginMode::Validating);
    let mut versions = Vec::new();
    for key in keys("k", 20) {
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
    let (network, loader) = (FakeNetwork::with_claims(), pages.clone() as Arc<dyn Loader>);
    let cluster = Cluster::on_network(&network, 2, &GroupConfig::default(), FakeOrigin::new(1), Some(&loader));
    let cluster = start_with_joiner(cluster).await;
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
        let cluster = Cluster::of(3).joining(2).config(&config).start().await;
        cluster.settle_with_states(&[]).await;
        let keys = keys("k", 2 * CAPACITY / 100 * 95 / (4_096 + 23));
        put_all(&cluster, &keys, 4_000).await;
        restart_in_turn(&cluster).await;
        assert_eq!(count_missing(&cluster, &keys).await, 0, "{policy:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn full_nodes_keep_the_values_in_use_through_a_rolling_restart() {
    for policy in [Policy::Lru, Policy::S3Fifo] {
        let config = GroupConfig { capacity_bytes: 1 << 20, policy, ..GroupConfig::default() };
        let cluster = Cluster::of(3).joining(2).config(&config).start().await;
        cluster.settle_with_states(&[]).await;
        // The values in use are the older ones, so only their reads set them apart.
        let (used, unused) = (keys("used", 300), keys("idle", 1_000));
        put_all(&cluster, &used, 1_900).await;
        put_all(&cluster, &unused, 1_900).await;
        sleep(SECOND).await;
        for _ in 0..3 {
            assert_eq!(count_missing(&cluster, &used).await, 0);
        }
        restart_in_turn(&cluster).await;
        // New values must go on evicting the unused ones.
        put_all(&cluster, &keys("next", 700), 1_900).await;
        assert_eq!(count_missing(&cluster, &used).await, 0, "{policy:?}");
        assert!(count_missing(&cluster, &unused).await > 0);
    }
}

/// The old values were read and the new ones were not, which is what makes a loaded value go first.
#[tokio::test(start_paused = true)]
async fn full_nodes_keep_new_puts_and_edits_also_after_a_handoff() {
    for moves in [false, true] {
        let config = GroupConfig { capacity_bytes: 1 << 20, ..GroupConfig::default() };
        let cluster = Cluster::of(3).joining(2).config(&config).start().await;
        cluster.settle_with_states(&[]).await;
        let fill_all = async |keys: &[String]| {
            for key in keys {
                cluster.groups[1].get_with(key, async || Ok(Some("v".repeat(1_900).into()))).await.unwrap();
            }
        };
        let (old, new, counters) = (keys("old", 1_600), keys("new", 150), keys("counter", 20));
        for old in old.chunks(1) {
            put_all(&cluster, old, 1_900).await;
            assert_eq!(count_missing(&cluster, old).await + count_missing(&cluster, old).await, 0);
        }
        put_all(&cluster, &new, 1_900).await;
        for key in &counters {
            cluster.groups[1].increment(&larder_core::Key::new(key.clone()).unwrap(), 1, None, TIMEOUT).await.unwrap();
        }
        if moves {
            drain(&cluster, 0).await;
        }
        put_all(&cluster, &keys("next", 150), 1_900).await;
        let filled = keys("filled", 200);
        fill_all(&filled).await;
        assert_eq!(count_missing(&cluster, &new).await + count_missing(&cluster, &counters).await, 0, "{moves}");
        assert!(count_missing(&cluster, &old).await >= 500);
    }
}

#[tokio::test(start_paused = true)]
async fn handoff_goes_on_after_a_page_has_stalled() {
    let origin = FakeOrigin::new(1);
    let (network, loader) = (FakeNetwork::with_claims(), Arc::new(origin.clone()) as Arc<dyn Loader>);
    let cluster = Cluster::on_network(&network, 2, &GroupConfig::default(), origin, Some(&loader));
    let pages = cluster.filter(0);
    pages.hold_pages();
    let (cluster, keys) = (start_with_joiner(cluster).await, keys("k", 20));
    assert_eq!(count_missing(&cluster, &keys).await, 0);
    cluster.settle_with_states(&[]).await;
    sleep(3 * SECOND).await;
    pages.release_pages().await;
    sleep(60 * SECOND).await;
    assert_eq!((count_missing(&cluster, &keys).await, cluster.origin.requests()), (0, keys.len()));
}

/// A node joins and drains again while its entries are held up.
#[tokio::test(start_paused = true)]
async fn slow_handoff_loses_nothing_if_the_new_owner_leaves() {
    // Without a third node the slots move back. With one, they also move on.
    for states in [&[(1, MemberState::Draining), (2, MemberState::Joining)][..], &[(1, MemberState::Draining)]] {
        let network = FakeNetwork::with_claims();
        let mut cluster = Cluster::on_network(&network, 3, &GroupConfig::default(), FakeOrigin::new(1), None);
        let pages = cluster.filter(0);
        pages.hold_pages();
        cluster.set_states(&[(1, MemberState::Joining), (2, MemberState::Joining)]);
        cluster.settle().await;
        let keys = keys("k", 100);
        put_all(&cluster, &keys, 1).await;
        cluster.settle_with_states(&[(2, MemberState::Joining)]).await;
        cluster.set_states(states);
        let arrive = async {
            sleep(4 * SECOND).await;
            pages.release_pages().await;
        };
        let leave = async {
            timeout(2 * TIMEOUT, cluster.nodes[1].handed_over()).await.unwrap();
            cluster.block(1);
        };
        tokio::join!(arrive, leave);
        cluster.set_views(&[0, 2], if states.len() == 1 { &[0, 2] } else { &[0] });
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
    assert_eq!(count_missing(&cluster, &keys("k", 20)).await, 20);
}

/// The previous owner retries such a group for longer than a drain may take.
#[tokio::test(start_paused = true)]
async fn slots_return_at_once_from_a_node_that_lacks_another_group() {
    let (cluster, keys) = (Cluster::of(2).joining(1).start().await, keys("k", 20));
    let extra = cluster.nodes[0].open_group("extra", GroupConfig::default(), None).unwrap();
    put_all(&cluster, &keys, 1).await;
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
    let (pages, keys) = (HeldPages::of(&cluster, 0), keys("k", 100));
    put_all(&cluster, &keys, 70_000).await;
    cluster.settle_with_states(&[(0, MemberState::Draining)]).await;
    assert!(timeout(15 * SECOND, cluster.nodes[0].handed_over()).await.is_err());
    pages.release_pages().await;
    cluster.nodes[0].handed_over().await;
    assert_eq!((cluster.groups[0].store_stats().main.items, count_missing(&cluster, &keys).await), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn hottest_entries_move_first() {
    let cluster = Cluster::of(2).joining(1).loading().start().await;
    let keys = keys("k", 200);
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
    let cluster = Cluster::of(2).joining(1).start().await;
    let keys = keys("k", 20);
    put_all(&cluster, &keys, 1).await;
    cluster.settle_with_states(&[(0, MemberState::Draining), (1, MemberState::Joining)]).await;
    assert!(timeout(SECOND, cluster.nodes[0].handed_over()).await.is_err(), "the joiner has nothing yet");
    drain(&cluster, 0).await;
    cluster.block(0);
    cluster.set_views(&[1], &[1]);
    assert_eq!(count_missing(&cluster, &keys).await, 0);
}
