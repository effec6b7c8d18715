//! Tests that a failing caller, loader or node does not affect other requests.

use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use larder_core::{
    Key,
    peer::{ReceivedGet, ReceiverRole},
    stats::{LoadErrorKind, Source},
    testing::origin::FakeOriginMode,
};

use crate::*;

#[tokio::test(start_paused = true)]
async fn cancelled_caller_does_not_affect_other_waiters() {
    let cluster = Cluster::of(3).loading().start().await;
    for index in 0..3 {
        let key = format!("k{index}");
        let first = get_at_gate(&cluster, index, &key).await;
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
    let gets = crowd_at_gate(&cluster, &[0, 1, 2], 300, "k").await;
    // Requests queued behind each node's first two flights are sent after those fail.
    cluster.origin.let_through(100);
    for get in gets {
        let error = get.await.unwrap().unwrap_err();
        assert_eq!((error.kind(), error.message()), (ErrorKind::Origin, "injected origin failure"));
    }
    let owner = &cluster.groups[cluster.owner("k")];
    assert_eq!(cluster.origin.requests() as u64, owner.stats().load_errors.of(LoadErrorKind::Origin).sum());
    assert!(cluster.origin.requests() <= 3, "{} requests", cluster.origin.requests());
}

#[tokio::test(start_paused = true)]
async fn not_found_is_cached_for_negative_ttl() {
    let cluster = Cluster::of(3).loading().start().await;
    let owner = cluster.owner("missing");
    assert_eq!(cluster.get(cluster.third_node("missing"), "missing").await.unwrap().value, None);
    assert!(matches!(cluster.get(owner, "missing").await.unwrap().outcome, Outcome::Hit(_)));
    sleep(6 * SECOND).await;
    cluster.get(owner, "missing").await.unwrap();
    assert_eq!(cluster.origin.loads("missing"), 2);
}

/// The stand-in serves all callers, so the origin sees one load from the dead owner and one from the stand-in (S1).
#[tokio::test(start_paused = true)]
async fn owner_crash_during_a_load_costs_one_extra_load() {
    let cluster = Cluster::of(3).loading().start().await;
    let [owner, others @ ..] = cluster.roles("k");
    let gets = crowd_at_gate(&cluster, &others, 200, "k").await;
    cluster.crash(owner);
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
    sleep(Duration::from_millis(1001)).await;
    cluster.get(third, "k").await.unwrap();
    assert_eq!(cluster.origin.loads("k"), 2);

    // Once the owner is back, it serves the key again.
    cluster.origin.change("k");
    cluster.reconnect(owner);
    sleep(10 * SECOND).await;
    assert_eq!(text(&cluster.get(stand_in, "k").await.unwrap()), "k=1");
}

/// A stand-in is not notified of writes, so it must not serve a load that started more than `hot_lease` ago (S1).
#[tokio::test(start_paused = true)]
async fn stand_in_load_older_than_hot_lease_cannot_be_joined() {
    let cluster = Cluster::of(3).loading().start().await;
    let [owner, stand_in, third] = cluster.roles("k");
    cluster.block(owner);
    let first = get_at_gate(&cluster, third, "k").await;
    let joined = cluster.spawn_get(stand_in, "k");
    sleep(Duration::from_millis(1001)).await;
    assert_eq!(cluster.origin.requests(), 1, "a get within the lease joins the load");
    let later = cluster.spawn_get(stand_in, "k");
    timeout(TIMEOUT, cluster.origin.wait_for_requests(2)).await.unwrap();
    cluster.origin.let_through(2);
    assert_all_return([first, joined, later], "k=0").await;
}

#[tokio::test(start_paused = true)]
async fn node_loads_locally_if_owner_and_stand_in_are_unreachable() {
    for nodes in [Cluster::of(5), Cluster::of(3).without_quorum()] {
        let cluster = nodes.loading().start().await;
        let [owner, stand_in, third] = cluster.roles("k");
        cluster.power_off(owner);
        cluster.power_off(stand_in);
        assert_eq!(cluster.read(third, "k").await, some("k=0"));
    }
}

/// A stand-in that can reach the owner is the only node allowed to forward a peer's request (G3).
#[tokio::test(start_paused = true)]
async fn stand_in_forwards_the_request_if_it_can_reach_the_owner() {
    let cluster = Cluster::of(3).loading().start().await;
    let [owner, stand_in, _] = cluster.roles("k");
    let key = Key::new("k").unwrap();
    let deadline = Instant::now() + TIMEOUT;
    let request = ReceivedGet { asker: None, group: "g".into(), key, asked_as: ReceiverRole::StandIn, deadline };
    cluster.nodes[stand_in].service(Protocol::Grpc).serve_get(request).await.unwrap();
    assert_eq!(cluster.groups[owner].store_stats().main.items, 1);
    assert_eq!(cluster.groups[stand_in].store_stats().items(), 0);
}

#[tokio::test(start_paused = true)]
async fn unresponsive_owner_times_out_within_three_seconds_and_is_then_skipped() {
    let cluster = Cluster::of(3).loading().start().await;
    let [owner, _, third] = cluster.roles("k");
    // The owner accepts requests and probes but never responds.
    cluster.hold(owner);
    for _ in 0..3 {
        let start = Instant::now();
        assert_eq!(text(&cluster.get(third, "k").await.unwrap()), "k=0");
        assert!(start.elapsed() <= Duration::from_secs(3), "{:?}", start.elapsed());
    }
    // From now on, only one caller at a time probes the owner.
    let keys = cluster.keys_owned_by(owner, 30);
    let start = Instant::now();
    let mut gets: FuturesUnordered<_> = keys.iter().map(|key| cluster.get(third, key)).collect();
    for _ in 0..keys.len() - 2 {
        gets.next().await.unwrap().unwrap();
    }
    assert_eq!(start.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn slow_load_does_not_fail_over_while_the_owner_is_alive() {
    let cluster = Cluster::of(3).loading().start().await;
    let get = get_at_gate(&cluster, cluster.third_node("k"), "k").await;
    sleep(Duration::from_millis(4500)).await;
    cluster.origin.let_through(1);
    assert_eq!(text(&get.await.unwrap().unwrap()), "k=0");
    assert_eq!(cluster.origin.loads("k"), 1);
}

#[tokio::test(start_paused = true)]
async fn hung_load_times_out_at_the_callers_deadline_or_hard_timeout() {
    let config = GroupConfig { hard_timeout: 2 * SECOND, ..GroupConfig::default() };
    let cluster = Cluster::of(1).loading().config(&config).start().await;
    cluster.origin.close_gate();
    let start = Instant::now();
    let get = async |time| (cluster.groups[0].get("k", time).await.unwrap_err().kind(), start.elapsed());
    let (short_get, long_get) = tokio::join!(get(Duration::from_millis(300)), get(TIMEOUT));
    assert_eq!(short_get, (ErrorKind::TimedOut, Duration::from_millis(300)));
    assert_eq!(long_get, (ErrorKind::TimedOut, 2 * SECOND));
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
    assert_all_succeed(gets).await;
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
    let _early = get_at_gate(&cluster, stand_in, "k").await;
    cluster.origin.change("k");
    // One poll moves the clock, and lets no timer fire.
    advance(3 * SECOND).now_or_never();
    let (late, ()) = tokio::join!(cluster.get(stand_in, "k"), async {
        sleep(Duration::from_millis(100)).await;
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
    sleep(larder_core::health::BACK_OFF_MAX).await;
    let slow = get_at_gate(&cluster, third, "slow").await;
    cluster.groups[third].invalidate(&key, TIMEOUT).await.unwrap();
    assert!(!slow.is_finished());
}
