//! Concurrent misses for a key cause a single origin load, regardless of the number of callers and nodes.

use larder_core::{ErrorKind, GroupConfig, Outcome, stats::Source, testing::origin::FakeOrigin};
use tokio::task::JoinSet;

use crate::{Cluster, TIMEOUT, assert_all_return, run_ready_tasks, text};

#[tokio::test(start_paused = true)]
async fn three_hundred_callers_on_three_nodes_cost_one_load() {
    let cluster = Cluster::of(3).loading().start().await;
    cluster.origin.close_gate();
    let gets: Vec<_> = (0..300).map(|caller| cluster.spawn_get(caller % 3, "cold")).collect();
    cluster.origin.wait_for_requests(1).await;
    run_ready_tasks().await;
    cluster.origin.let_through(1);
    assert_all_return(gets, "cold=0").await;
    assert_eq!(cluster.origin.loads("cold"), 1);
}

#[tokio::test(start_paused = true)]
async fn concurrent_callers_cause_one_load_per_key() {
    let cluster = Cluster::of(3).loading().start().await;
    let mut gets = JoinSet::new();
    for caller in 0..3200 {
        let group = cluster.groups[caller % 3].clone();
        gets.spawn(async move {
            let key = format!("k{}", caller / 3 % 32);
            assert_eq!(text(&group.get(&key, TIMEOUT).await.unwrap()), format!("{key}=0"));
        });
    }
    gets.join_all().await;
    assert_eq!(cluster.origin.requests(), 32);
}

#[tokio::test(start_paused = true)]
async fn only_the_owner_caches_a_key() {
    let cluster = Cluster::of(3).loading().start().await;
    let (owner, third) = (cluster.owner("k"), cluster.third_node("k"));
    let miss = Outcome::Miss { source: Source::Peer, collapsed: false, stored: false };
    assert_eq!(cluster.get(third, "k").await.unwrap().outcome, miss);
    assert_eq!(cluster.get(third, "k").await.unwrap().outcome, miss);
    assert!(matches!(cluster.get(owner, "k").await.unwrap().outcome, Outcome::Hit(_)));
    assert_eq!(cluster.groups[third].store_stats().items(), 0);
    assert_eq!(cluster.origin.loads("k"), 1);
    let stats = cluster.groups[owner].stats();
    assert_eq!(
        (stats.gets(), stats.misses.sum(), stats.hits_main.sum()),
        (1, 0, 1),
        "peer requests must not count as gets"
    );
}

#[tokio::test(start_paused = true)]
async fn hit_at_the_owner_counts_as_a_hit_unlike_a_shared_load() {
    let cluster = Cluster::of(3).loading().start().await;
    let (owner, third) = (cluster.owner("k"), cluster.third_node("k"));
    cluster.origin.close_gate();
    let first = cluster.spawn_get(owner, "k");
    cluster.origin.wait_for_requests(1).await;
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
    cluster.origin.close_gate();
    let first = cluster.spawn_get(third, "k");
    cluster.origin.wait_for_requests(1).await;
    let others: Vec<_> = (0..10).map(|_| cluster.spawn_get(third, "k")).collect();
    run_ready_tasks().await;
    let owner = &cluster.groups[cluster.owner("k")];
    let peer_requests = || owner.stats().server_requests.of(larder_core::stats::Protocol::Grpc).sum();
    assert_eq!(peer_requests(), 2, "two requests are in flight and the third is queued");
    cluster.origin.let_through(1);
    assert_eq!(text(&first.await.unwrap().unwrap()), "k=0");
    for get in others {
        get.await.unwrap().unwrap();
    }
    assert!((2..=3).contains(&peer_requests()));
    assert_eq!(cluster.origin.loads("k"), 1);
}

#[tokio::test(start_paused = true)]
async fn callers_share_an_unsent_request() {
    let cluster = Cluster::of(2).loading().start().await;
    let owner = cluster.owner("k");
    cluster.hold(owner);
    let gets: Vec<_> = (0..100).map(|_| cluster.spawn_get(1 - owner, "k")).collect();
    run_ready_tasks().await;
    cluster.release(owner);
    for get in gets {
        get.await.unwrap().unwrap();
    }
    assert_eq!(cluster.groups[owner].stats().server_requests.of(larder_core::stats::Protocol::Grpc).sum(), 1);
    assert_eq!(cluster.groups[1 - owner].stats().loads_deduped.sum(), 99);
}

#[tokio::test(start_paused = true)]
async fn get_many_batches_local_keys_and_preserves_order() {
    let cluster = Cluster::of(1).origin(FakeOrigin::new(100)).start().await;
    let keys: Vec<String> =
        (0..50).map(|n| if n % 10 == 7 { format!("missing{n}") } else { format!("k{n}") }).collect();
    let answers = cluster.groups[0].get_many(&keys, TIMEOUT).await.unwrap();
    for (key, answer) in keys.iter().zip(&answers) {
        let answer = answer.as_ref().unwrap();
        match key.starts_with("missing") {
            true => assert_eq!(answer.value, None),
            false => assert_eq!(text(answer), format!("{key}=0")),
        }
    }
    assert_eq!(cluster.origin.requests(), 1);
    cluster.groups[0].get_many(&keys, TIMEOUT).await.unwrap();
    assert_eq!(cluster.origin.requests(), 1, "all keys are cached, including missing ones");
}

#[tokio::test(start_paused = true)]
async fn get_many_reaches_every_owner_and_splits_batches_that_are_too_long() {
    let cluster = Cluster::of(3).origin(FakeOrigin::new(10)).start().await;
    let keys: Vec<String> = (0..100).map(|n| format!("k{n}")).collect();
    for answer in cluster.groups[0].get_many(&keys, TIMEOUT).await.unwrap() {
        answer.unwrap();
    }
    assert!(keys.iter().all(|key| cluster.origin.loads(key) == 1));
    assert!(cluster.origin.requests() < 100);
}

#[tokio::test(start_paused = true)]
async fn get_many_joins_in_flight_loads_and_reports_invalid_keys() {
    let cluster = Cluster::of(1).origin(FakeOrigin::new(100)).start().await;
    cluster.origin.close_gate();
    let single = cluster.spawn_get(0, "a");
    cluster.origin.wait_for_requests(1).await;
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
