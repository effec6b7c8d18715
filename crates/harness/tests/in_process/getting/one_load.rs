//! Concurrent misses for a key cause a single origin load, regardless of the number of callers and nodes.

use larder_core::stats::Source;

use super::batches::{assert_loaded, requests_at_owner};
use crate::*;

#[tokio::test(start_paused = true)]
async fn three_hundred_callers_on_three_nodes_cost_one_load() {
    let cluster = Cluster::of(3).loading().start().await;
    let gets = crowd_at_gate(&cluster, &[0, 1, 2], 300, "cold").await;
    cluster.origin.let_through(1);
    assert_all_return(gets, "cold=0").await;
    assert_eq!(cluster.origin.loads("cold"), 1);
}

#[tokio::test(start_paused = true)]
async fn concurrent_callers_cause_one_load_per_key() {
    let cluster = Cluster::of(3).loading().start().await;
    let keys = numbered_keys(32);
    let spawn_gets = |key| Vec::from_iter((0..100).map(|caller| cluster.spawn_get(caller % 3, key)));
    let crowds = Vec::from_iter(keys.iter().map(String::as_str).map(spawn_gets));
    for (key, gets) in keys.iter().zip(crowds) {
        assert_all_return(gets, &format!("{key}=0")).await;
    }
    assert_eq!(cluster.origin.requests(), 32);
}

#[tokio::test(start_paused = true)]
async fn only_the_owner_caches_a_key() {
    let cluster = Cluster::of(3).loading().start().await;
    let [owner, _, third] = cluster.roles("k");
    let miss = Outcome::Miss { source: Source::Peer, collapsed: false, stored: false };
    assert_eq!(cluster.get(third, "k").await.unwrap().outcome, miss);
    assert_eq!(cluster.get(third, "k").await.unwrap().outcome, miss);
    assert!(matches!(cluster.get(owner, "k").await.unwrap().outcome, Outcome::Hit(_)));
    assert_eq!(cluster.groups[third].store_stats().items(), 0);
    assert_eq!(cluster.origin.loads("k"), 1);
    let stats = cluster.groups[owner].stats();
    let counts = (stats.gets(), stats.misses.sum(), stats.hits_main.sum());
    assert_eq!(counts, (1, 0, 1), "peer requests must not count as gets");
}

#[tokio::test(start_paused = true)]
async fn hit_at_the_owner_counts_as_a_hit_unlike_a_shared_load() {
    let cluster = Cluster::of(3).loading().start().await;
    let [owner, _, third] = cluster.roles("k");
    let first = get_at_gate(&cluster, owner, "k").await;
    let second = cluster.spawn_get(third, "k");
    run_ready_tasks().await;
    cluster.origin.let_through(1);
    assert!(!first.await.unwrap().unwrap().is_cluster_hit());
    assert_eq!(second.await.unwrap().unwrap().cache_status(), "larder; fwd=uri-miss");

    assert_eq!(cluster.get(third, "k").await.unwrap().cache_status(), "larder-owner; hit, larder; fwd=uri-miss");
    // Enough gets for a lease, and then for hits of the copy.
    for _ in 0..100 {
        assert!(cluster.get(third, "k").await.unwrap().is_cluster_hit());
    }
    let group = &cluster.groups[third];
    assert!(group.stats().hits_hot.sum() > 0);
    assert_eq!((group.stats().gets(), group.cluster_hits()), (102, 101));
}

/// A caller must not join a request that was already sent: the response could predate a write that the caller knows
/// about (G2).
#[tokio::test(start_paused = true)]
async fn sent_request_is_not_joined_and_at_most_two_are_in_flight() {
    let cluster = Cluster::of(3).loading().start().await;
    let third = cluster.third_node("k");
    let first = get_at_gate(&cluster, third, "k").await;
    let others: Vec<_> = (0..10).map(|_| cluster.spawn_get(third, "k")).collect();
    run_ready_tasks().await;
    assert_eq!(requests_at_owner(&cluster, "k"), 2, "two requests are in flight and the third is queued");
    cluster.origin.let_through(1);
    assert_all_return(others.into_iter().chain([first]), "k=0").await;
    assert!((2..=3).contains(&requests_at_owner(&cluster, "k")));
    assert_eq!(cluster.origin.loads("k"), 1);
}

#[tokio::test(start_paused = true)]
async fn callers_share_an_unsent_request() {
    let cluster = Cluster::of(2).loading().start().await;
    let other = cluster.stand_in("k");
    // All of these run before the link's task.
    let gets: Vec<_> = (0..100).map(|_| cluster.spawn_get(other, "k")).collect();
    assert_all_return(gets, "k=0").await;
    assert_eq!(requests_at_owner(&cluster, "k"), 1);
    assert_eq!(cluster.groups[other].stats().loads_deduped.sum(), 99);
}

#[tokio::test(start_paused = true)]
async fn get_many_batches_local_keys_and_preserves_order() {
    let cluster = Cluster::of(1).origin(FakeOrigin::new(100)).start().await;
    let keys: Vec<String> =
        (0..50).map(|n| if n % 10 == 7 { format!("missing{n}") } else { format!("k{n}") }).collect();
    let answers = cluster.groups[0].get_many(&keys, TIMEOUT).await.unwrap();
    assert_loaded(&keys, answers);
    assert_eq!(cluster.origin.requests(), 1);
    cluster.groups[0].get_many(&keys, TIMEOUT).await.unwrap();
    assert_eq!(cluster.origin.requests(), 1, "all keys are cached, including missing ones");
}

#[tokio::test(start_paused = true)]
async fn get_many_reaches_every_owner_and_splits_batches_that_are_too_long() {
    let cluster = Cluster::of(3).origin(FakeOrigin::new(10)).start().await;
    let keys = numbered_keys(100);
    assert_loaded(&keys, cluster.groups[0].get_many(&keys, TIMEOUT).await.unwrap());
    assert!(keys.iter().all(|key| cluster.origin.loads(key) == 1));
    assert!(cluster.origin.requests() < 100);
}

#[tokio::test(start_paused = true)]
async fn get_many_joins_in_flight_loads_and_reports_invalid_keys() {
    let cluster = Cluster::of(1).origin(FakeOrigin::new(100)).start().await;
    let single = get_at_gate(&cluster, 0, "a").await;
    let group = cluster.groups[0].clone();
    let many = tokio::spawn(async move { group.get_many(&["a", "b", "b", ""], TIMEOUT).await.unwrap() });
    cluster.origin.wait_for_requests(2).await;
    cluster.origin.let_through(2);
    single.await.unwrap().unwrap();
    let answers = many.await.unwrap();
    assert_eq!([0, 1, 2].map(|index: usize| text(answers[index].as_ref().unwrap())), ["a=0", "b=0", "b=0"]);
    assert_eq!(answers[3].as_ref().unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!((cluster.origin.loads("a"), cluster.origin.loads("b")), (1, 1));
}

/// Simulates callers whose timeouts are shorter than the origin's latency.
#[tokio::test(start_paused = true)]
async fn abandoned_load_is_joined_by_the_next_caller_and_cached() {
    let cluster = Cluster::of(1).loading().start().await;
    cluster.origin.close_gate();
    for _ in 0..3 {
        let get = cluster.spawn_get(0, "k");
        cluster.origin.wait_for_requests(1).await;
        run_ready_tasks().await;
        get.abort();
        run_ready_tasks().await;
    }
    cluster.origin.let_through(1);
    run_ready_tasks().await;
    assert_eq!(text(&cluster.get(0, "k").await.unwrap()), "k=0");
    assert_eq!(cluster.origin.requests(), 1);
}
