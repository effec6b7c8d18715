//! Tests that a failing caller, loader or node does not affect other requests.

use std::time::Duration;

use larder_core::{
    ErrorKind, GroupConfig, Outcome,
    stats::Source,
    testing::origin::{FakeOrigin, FakeOriginMode},
};

use futures_util::{StreamExt, stream::FuturesUnordered};

use crate::{Cluster, TIMEOUT, assert_all_return, run_ready_tasks, text};

#[tokio::test(start_paused = true)]
async fn cancelled_caller_does_not_affect_other_waiters() {
    let cluster = Cluster::of(3).loading().start().await;
    for index in 0..3 {
        let key = format!("k{index}");
        cluster.origin.close_gate();
        let first = cluster.spawn_get(index, &key);
        cluster.origin.wait_for_requests(index + 1).await;
        let second = cluster.spawn_get(index, &key);
        run_ready_tasks().await;
        first.abort();
        run_ready_tasks().await;
        cluster.origin.let_through(1);
        assert_eq!(text(&second.await.unwrap().unwrap()), format!("{key}=0"));
        assert_eq!(cluster.origin.loads(&key), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn loader_panic_is_an_origin_error_and_the_key_recovers() {
    let cluster = Cluster::of(3).loading().start().await;
    cluster.origin.set_mode(FakeOriginMode::Panicking);
    let gets: Vec<_> = (0..30).map(|caller| cluster.spawn_get(caller % 3, "k")).collect();
    for get in gets {
        assert_eq!(get.await.unwrap().unwrap_err().kind(), ErrorKind::Origin);
    }
    cluster.origin.set_mode(FakeOriginMode::Healthy);
    assert_eq!(text(&cluster.get(cluster.third_node("k"), "k").await.unwrap()), "k=0");
}

/// An origin error is returned to the callers and never retried on another node (G4).
#[tokio::test(start_paused = true)]
async fn origin_error_costs_one_request_per_flight() {
    let cluster = Cluster::of(3).loading().start().await;
    cluster.origin.set_mode(FakeOriginMode::Failing);
    cluster.origin.close_gate();
    let gets: Vec<_> = (0..300).map(|caller| cluster.spawn_get(caller % 3, "k")).collect();
    cluster.origin.wait_for_requests(1).await;
    run_ready_tasks().await;
    // Requests queued behind each node's first two flights are sent after those fail.
    cluster.origin.let_through(100);
    for get in gets {
        let error = get.await.unwrap().unwrap_err();
        assert_eq!((error.kind(), error.message()), (ErrorKind::Origin, "injected origin failure"));
    }
    let owner = &cluster.groups[cluster.owner("k")];
    assert_eq!(
        cluster.origin.requests() as u64,
        owner.stats().load_errors.of(larder_core::stats::LoadErrorKind::Origin).sum()
    );
    assert!(cluster.origin.requests() <= 3, "{} requests", cluster.origin.requests());
}

#[tokio::test(start_paused = true)]
async fn not_found_is_cached_for_negative_ttl() {
    let cluster = Cluster::of(3).loading().start().await;
    let owner = cluster.owner("missing");
    assert_eq!(cluster.get(cluster.third_node("missing"), "missing").await.unwrap().value, None);
    assert!(matches!(cluster.get(owner, "missing").await.unwrap().outcome, Outcome::Hit(_)));
    tokio::time::advance(Duration::from_secs(6)).await;
    cluster.get(owner, "missing").await.unwrap();
    assert_eq!(cluster.origin.loads("missing"), 2);
}

/// The stand-in serves all callers, so the origin sees one load from the dead owner and one from the stand-in (S1).
#[tokio::test(start_paused = true)]
async fn owner_crash_during_a_load_costs_one_extra_load() {
    let cluster = Cluster::of(3).loading().start().await;
    let owner = cluster.owner("k");
    cluster.origin.close_gate();
    let others: Vec<usize> = (0..3).filter(|index| *index != owner).collect();
    let gets: Vec<_> = (0..200).map(|caller| cluster.spawn_get(others[caller % 2], "k")).collect();
    cluster.origin.wait_for_requests(1).await;
    run_ready_tasks().await;
    cluster.block(owner);
    cluster.origin.wait_for_requests(2).await;
    run_ready_tasks().await;
    cluster.origin.let_through(2);
    assert_all_return(gets, "k=0").await;
    assert_eq!(cluster.origin.loads("k"), 2);
}

#[tokio::test(start_paused = true)]
async fn stand_in_caches_for_hot_lease_and_only_for_stand_in_requests() {
    let cluster = Cluster::of(3).loading().start().await;
    let [owner, stand_in, third] = cluster.roles("k");
    cluster.block(owner);
    for _ in 0..5 {
        let answer = cluster.get(third, "k").await.unwrap();
        assert!(matches!(answer.outcome, Outcome::Miss { source: Source::StandIn, .. }), "{answer:?}");
        cluster.get(stand_in, "k").await.unwrap();
    }
    assert_eq!(cluster.origin.loads("k"), 1);
    tokio::time::advance(Duration::from_millis(1001)).await;
    cluster.get(third, "k").await.unwrap();
    assert_eq!(cluster.origin.loads("k"), 2);

    // Once the owner is back, it serves the key again.
    cluster.origin.change("k");
    cluster.reconnect(owner);
    tokio::time::advance(Duration::from_secs(10)).await;
    assert_eq!(text(&cluster.get(stand_in, "k").await.unwrap()), "k=1");
}

/// A stand-in is not notified of writes, so it must not serve a load that started more than `hot_lease` ago (S1).
#[tokio::test(start_paused = true)]
async fn stand_in_load_older_than_hot_lease_cannot_be_joined() {
    let cluster = Cluster::of(3).loading().start().await;
    let (stand_in, third) = (cluster.stand_in("k"), cluster.third_node("k"));
    cluster.block(cluster.owner("k"));
    // Compute the stand-in tables now. In the background they would not be ready in time.
    cluster.nodes.iter().for_each(|node| drop(node.place("g", b"k")));
    cluster.origin.close_gate();
    let first = cluster.spawn_get(third, "k");
    cluster.origin.wait_for_requests(1).await;
    let joined = cluster.spawn_get(stand_in, "k");
    run_ready_tasks().await;
    tokio::time::advance(Duration::from_millis(1001)).await;
    run_ready_tasks().await;
    assert_eq!(cluster.origin.requests(), 1, "a get within the lease joins the load");
    let later = cluster.spawn_get(stand_in, "k");
    tokio::time::timeout(TIMEOUT, cluster.origin.wait_for_requests(2)).await.unwrap();
    cluster.origin.let_through(2);
    assert_all_return([first, joined, later], "k=0").await;
}

#[tokio::test(start_paused = true)]
async fn node_loads_locally_if_owner_and_stand_in_are_unreachable() {
    let cluster = Cluster::of(3).loading().start().await;
    cluster.block(cluster.owner("k"));
    cluster.block(cluster.stand_in("k"));
    assert_eq!(text(&cluster.get(cluster.third_node("k"), "k").await.unwrap()), "k=0");
}

/// A stand-in that can reach the owner is the only node allowed to forward a peer's request (G3).
#[tokio::test(start_paused = true)]
async fn stand_in_forwards_the_request_if_it_can_reach_the_owner() {
    let cluster = Cluster::of(3).loading().start().await;
    let (owner, stand_in) = (cluster.owner("k"), cluster.stand_in("k"));
    let key = larder_core::Key::new("k").unwrap();
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    let service = cluster.nodes[stand_in].service(larder_core::stats::Protocol::Grpc);
    let request = larder_core::peer::ReceivedGet {
        asker: None,
        group: "g".into(),
        key,
        asked_as: larder_core::peer::ReceiverRole::StandIn,
        deadline,
    };
    service.serve_get(request).await.unwrap();
    assert_eq!(cluster.groups[owner].store_stats().main.items, 1);
    assert_eq!(cluster.groups[stand_in].store_stats().items(), 0);
}

#[tokio::test(start_paused = true)]
async fn unresponsive_owner_times_out_within_three_seconds_and_is_then_skipped() {
    let cluster = Cluster::of(3).loading().start().await;
    let (owner, third) = (cluster.owner("k"), cluster.third_node("k"));
    // The owner accepts requests and probes but never responds.
    cluster.hold(owner);
    for _ in 0..3 {
        let start = tokio::time::Instant::now();
        assert_eq!(text(&cluster.get(third, "k").await.unwrap()), "k=0");
        assert!(start.elapsed() <= Duration::from_secs(3), "{:?}", start.elapsed());
    }
    // From now on, only one caller at a time probes the owner.
    let keys: Vec<String> = (0..100).map(|n| format!("k{n}")).filter(|key| cluster.owner(key) == owner).collect();
    let start = tokio::time::Instant::now();
    let mut gets: FuturesUnordered<_> = keys.iter().map(|key| cluster.get(third, key)).collect();
    for _ in 0..keys.len() - 2 {
        gets.next().await.unwrap().unwrap();
    }
    assert_eq!(start.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn slow_load_does_not_fail_over_while_the_owner_is_alive() {
    let cluster = Cluster::of(3).loading().start().await;
    cluster.origin.close_gate();
    let get = cluster.spawn_get(cluster.third_node("k"), "k");
    cluster.origin.wait_for_requests(1).await;
    tokio::time::sleep(Duration::from_millis(4500)).await;
    cluster.origin.let_through(1);
    assert_eq!(text(&get.await.unwrap().unwrap()), "k=0");
    assert_eq!(cluster.origin.loads("k"), 1);
}

#[tokio::test(start_paused = true)]
async fn hung_load_times_out_at_the_callers_deadline_or_hard_timeout() {
    let config = GroupConfig { hard_timeout: Duration::from_secs(2), ..GroupConfig::default() };
    let cluster = Cluster::of(1).loading().config(&config).start().await;
    cluster.origin.close_gate();
    let start = tokio::time::Instant::now();
    let short_get = cluster.groups[0].get("k", Duration::from_millis(300));
    let long_get = cluster.groups[0].get("k", TIMEOUT);
    let (short_get, long_get) = tokio::join!(async { (short_get.await.unwrap_err().kind(), start.elapsed()) }, async {
        (long_get.await.unwrap_err().kind(), start.elapsed())
    },);
    assert_eq!(short_get, (ErrorKind::TimedOut, Duration::from_millis(300)));
    assert_eq!(long_get, (ErrorKind::TimedOut, Duration::from_secs(2)));
    assert_eq!(cluster.origin.loads("k"), 1);
}

#[tokio::test(start_paused = true)]
async fn loads_beyond_origin_concurrency_are_queued() {
    let config = GroupConfig { origin_concurrency: 2, ..GroupConfig::default() };
    let cluster = Cluster::of(1).loading().config(&config).start().await;
    cluster.origin.close_gate();
    let gets: Vec<_> = (0..5).map(|n| cluster.spawn_get(0, &format!("k{n}"))).collect();
    run_ready_tasks().await;
    assert_eq!((cluster.origin.requests(), cluster.groups[0].origin().in_flight()), (2, 2));
    cluster.origin.let_through(5);
    for get in gets {
        get.await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn value_over_max_value_is_an_error_and_is_not_cached() {
    let config = GroupConfig { value_len_max: 3, ..GroupConfig::default() };
    let cluster = Cluster::of(1).loading().config(&config).start().await;
    assert_eq!(text(&cluster.get(0, "k").await.unwrap()), "k=0");
    assert_eq!(cluster.get(0, "kk").await.unwrap_err().kind(), ErrorKind::TooLarge);
    assert_eq!(cluster.groups[0].store_stats().items(), 1);
}

#[tokio::test(start_paused = true)]
async fn get_does_not_join_a_load_from_before_the_stand_ins_pause() {
    let cluster = Cluster::of(3).loading().start().await;
    let stand_in = cluster.stand_in("k");
    cluster.block(cluster.owner("k"));
    cluster.nodes.iter().for_each(|node| drop(node.place("g", b"k")));
    cluster.origin.close_gate();
    let _early = cluster.spawn_get(stand_in, "k");
    cluster.origin.wait_for_requests(1).await;
    cluster.origin.change("k");
    // One poll moves the clock, and lets no timer fire.
    futures_util::FutureExt::now_or_never(tokio::time::advance(Duration::from_secs(3)));
    let (late, ()) = tokio::join!(cluster.get(stand_in, "k"), async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        cluster.origin.let_through(2);
    });
    assert_eq!(text(&late.unwrap()), "k=1");
}

#[tokio::test(start_paused = true)]
async fn slow_request_after_a_backoff_does_not_keep_the_others_from_the_owner() {
    let cluster = Cluster::of(3).loading().start().await;
    let [owner, _, third] = cluster.roles("slow");
    let key = cluster.key_owned_by(owner);
    cluster.block(owner);
    cluster.groups[third].invalidate(&key, TIMEOUT).await.unwrap_err();
    cluster.reconnect(owner);
    tokio::time::advance(larder_core::health::BACK_OFF_MAX).await;
    cluster.origin.close_gate();
    let slow = cluster.spawn_get(third, "slow");
    cluster.origin.wait_for_requests(1).await;
    cluster.groups[third].invalidate(&key, TIMEOUT).await.unwrap();
    assert!(!slow.is_finished());
}
