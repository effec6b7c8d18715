//! Tests of `get_many` with keys of other nodes, whose requests have no flights.

use futures_util::{FutureExt, future::try_join_all};
use larder_core::{group::GET_MANY_VALUES_LEN_MAX, internal::Gathered};

use crate::*;

pub(super) fn spawn_batch(cluster: &Cluster, index: usize, key: &str) -> GetTask {
    let (group, keys) = (cluster.groups[index].clone(), [key.to_owned()]);
    tokio::spawn(async move { group.get_many(&keys, TIMEOUT).await?.remove(0) })
}

/// Asserts that each key has the first value of a [`FakeOrigin`], or none if it is missing there.
pub(super) fn assert_loaded(keys: &[String], answers: Vec<Result<Answer, Error>>) {
    let values = answers.into_iter().map(|answer| answer.unwrap().value.map(|value| value.to_vec()));
    let expected = keys.iter().map(|key| (!key.starts_with("missing")).then(|| format!("{key}=0").into_bytes()));
    assert_eq!(Vec::from_iter(values), Vec::from_iter(expected));
}

pub(super) fn requests_at_owner(cluster: &Cluster, key: &str) -> u64 {
    cluster.groups[cluster.owner(key)].stats().server_requests.of(Protocol::Grpc).sum()
}

#[tokio::test(start_paused = true)]
async fn crowd_of_batches_shares_its_requests() {
    let cluster = Cluster::of(3).loading().start().await;
    cluster.origin.close_gate();
    let batches: Vec<_> = (0..100).map(|_| spawn_batch(&cluster, cluster.third_node("k"), "k")).collect();
    run_ready_tasks().await;
    assert!((1..=3).contains(&requests_at_owner(&cluster, "k")));
    cluster.origin.let_through(1);
    assert_all_return(batches, "k=0").await;
}

#[tokio::test(start_paused = true)]
async fn batch_turns_to_stand_ins_and_keeps_the_order_of_its_keys() {
    let cluster = Cluster::of(3).loading().start().await;
    cluster.power_off(1);
    let keys: Vec<String> = (0..60).map(|number| format!("k{}", number % 50)).collect();
    let start = Instant::now();
    let answers = cluster.groups[0].get_many(&keys, TIMEOUT).await.unwrap();
    assert!(start.elapsed() < TIMEOUT);
    assert_loaded(&keys, answers);
}

#[tokio::test(start_paused = true)]
async fn cancelled_batch_sends_nothing() {
    let cluster = Cluster::of(2).loading().start().await;
    for is_cancelled in [true, false] {
        let mut batch = Box::pin(cluster.groups[cluster.stand_in("k")].get_many(&["k"], TIMEOUT));
        // One poll queues the request, which the link's task has yet to send.
        assert!(batch.as_mut().now_or_never().is_none());
        let _kept = (!is_cancelled).then_some(batch);
        run_ready_tasks().await;
        assert_eq!(requests_at_owner(&cluster, "k"), u64::from(!is_cancelled));
    }
}

#[tokio::test(start_paused = true)]
async fn local_and_remote_keys_share_one_soft_timeout() {
    let (ttl, soft_timeout) = (5 * SECOND, Duration::from_millis(200));
    let config = GroupConfig { ttl: Some(ttl), soft_timeout, stale_if_error: 10 * ttl, ..GroupConfig::default() };
    let cluster = Cluster::of(2).loading().config(&config).start().await;
    let keys = [cluster.key_owned_by(0), cluster.key_owned_by(1)];
    cluster.groups[0].get_many(&keys, TIMEOUT).await.unwrap();
    sleep(2 * ttl).await;
    cluster.origin.close_gate();
    let start = Instant::now();
    let answers = cluster.groups[0].get_many(&keys, TIMEOUT).await.unwrap();
    assert!(answers.iter().all(Result::is_ok));
    assert!(start.elapsed() < 2 * soft_timeout, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn gathered_values_ask_for_room_as_they_arrive_and_wait_for_no_slow_key_without_it() {
    const LEN: usize = 100_000;
    let cluster = Cluster::of(3).start().await;
    let keys = [0, 1, 2].map(|owner| cluster.key_owned_by(owner));
    for key in &keys {
        cluster.put(0, key, &"x".repeat(LEN)).await.unwrap();
    }
    cluster.filter(2).hold_responses();
    let (mut reservations, start) = (Vec::new(), Instant::now());
    let reserve = |len| {
        reservations.push(len);
        len <= LEN
    };
    let gathered = cluster.groups[0].reads().gather_answers(&keys, TIMEOUT, "full", reserve).await;
    assert_eq!(reservations, [LEN, 2 * LEN]);
    assert!(start.elapsed() < TIMEOUT / 2, "{:?}", start.elapsed());
    assert!(matches!(gathered, Ok(Gathered::NoRoom { values_len }) if values_len == 3 * LEN));
}

#[tokio::test(start_paused = true)]
async fn gathered_values_beyond_the_limit_of_a_response_become_errors() {
    let cluster = Cluster::of(1).start().await;
    let large = GET_MANY_VALUES_LEN_MAX / 9 + 1;
    cluster.put(0, "large", &"x".repeat(large)).await.unwrap();
    cluster.put(0, "small", "x").await.unwrap();
    let keys = [&["large"; 9][..], &["small"]].concat();
    let gathered = cluster.groups[0].reads().gather_answers(&keys, TIMEOUT, "full", |_| true).await;
    let Ok(Gathered::Answers(answers)) = gathered else { panic!("there is room") };
    let errors = answers.iter().enumerate().filter_map(|(at, answer)| Some((at, answer.as_ref().err()?.message())));
    assert_eq!(Vec::from_iter(errors), [(8, "full")]);
}

#[tokio::test(start_paused = true)]
async fn stand_in_loads_the_keys_of_a_silent_owner_in_batches() {
    let cluster = Cluster::of(3).joining(2).origin(FakeOrigin::new(500)).start().await;
    cluster.hold(1);
    let keys = numbered_keys(300);
    assert_loaded(&keys, cluster.groups[0].get_many(&keys, TIMEOUT).await.unwrap());
    // One is for the node's own keys. As the stand-in, it sends the first key ahead of the others.
    assert_eq!(cluster.origin.requests(), 3);
}

#[tokio::test(start_paused = true)]
async fn lone_load_of_a_stand_in_waits_for_no_others() {
    let elapsed = async |batch_len_max| {
        let cluster = Cluster::of(3).joining(2).origin(FakeOrigin::new(batch_len_max)).start().await;
        cluster.power_off(1);
        time_to_succeed(cluster.get(0, &cluster.key_owned_by(1))).await
    };
    assert_eq!(elapsed(500).await, elapsed(1).await);
}

#[tokio::test(start_paused = true)]
async fn misses_of_different_callers_share_a_request_while_the_origin_is_busy() {
    let cluster = Cluster::of(1).origin(FakeOrigin::new(100)).start().await;
    cluster.origin.close_gate();
    let start = Instant::now();
    let keys = numbered_keys(202);
    let gets = Vec::from_iter(keys.iter().map(|key| cluster.spawn_get(0, key)));
    cluster.origin.wait_for_requests(4).await;
    assert!(start.elapsed() <= Duration::from_millis(1), "{:?}", start.elapsed());
    cluster.origin.let_through(4);
    assert_loaded(&keys, try_join_all(gets).await.unwrap());
    assert_eq!(cluster.origin.requests(), 4);
}
