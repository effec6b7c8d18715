//! Reads while nodes crash, hang and recover.

use std::time::Duration;

use futures_util::future::join_all;
use larder_testkit::{
    http::{
        client::{get_key, origin_value, within},
        origin::Origin,
    },
    poll::POLL_INTERVAL,
};
use rustix::process::Signal;
use tokio::time::Instant;

use crate::{
    cluster::{Cluster, TransportKind, over_each_transport},
    support::concurrent_gets::{ConcurrentGets, wait_for_earlier_requests},
};

/// The request timeout, plus slack for a busy machine.
const DEADLINE: Duration = Duration::from_secs(12);

/// How long it may take to fail over from a hung owner.
const FAILOVER_TIME_MAX: Duration = Duration::from_secs(3);

/// Shorter than any liveness probe's timeout, but longer than a normal get on a busy machine.
const FAST_GET_TIME_MAX: Duration = Duration::from_millis(900);

/// The maximum backoff plus the time for one probe.
const RECONNECT_TIME_MAX: Duration = Duration::from_secs(20);

async fn get_all(cluster: &Cluster, node: usize, keys: &[String]) -> Duration {
    let start = Instant::now();
    let responses = join_all(keys.iter().map(|key| cluster[node].send(get_key(key)))).await;
    for (key, response) in keys.iter().zip(responses) {
        assert_eq!((response.status, response.text()), (200, origin_value(key).as_str()));
    }
    start.elapsed()
}

/// Gets new keys of `owner` through `requester` until the owner loads one itself.
async fn wait_until_owner_is_used(cluster: &Cluster, requester: usize, owner: usize) {
    let before = cluster[owner].metric("larder_origin_requests_total").await;
    within(RECONNECT_TIME_MAX, "reconnecting to the owner", async {
        for number in 0.. {
            let key = format!("again{number}");
            if cluster.owner(&key).await != owner {
                continue;
            }
            assert_eq!(cluster[requester].send(get_key(&key)).await.text(), origin_value(&key));
            if cluster[owner].metric("larder_origin_requests_total").await > before {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    })
    .await;
}

over_each_transport!(
    #[ignore = "needs an idle machine"]
    all_waiters_get_the_value_if_the_owner_is_killed_mid_load,
    #[ignore = "needs an idle machine"]
    hung_owner_is_bypassed_until_it_resumes,
    #[ignore = "needs an idle machine"]
    owner_that_hangs_mid_load_is_bypassed,
    #[ignore = "needs an idle machine"]
    slow_origin_does_not_trigger_failover,
    #[ignore = "needs an idle machine"]
    get_times_out_on_schedule_while_the_origin_hangs,
);

async fn all_waiters_get_the_value_if_the_owner_is_killed_mid_load(transport: TransportKind) {
    let origin = Origin::start().await;
    let mut cluster = Cluster::start(transport, 3, &origin.group("")).await;
    let key = cluster.key_owned_by(2, "key").await;
    let later = cluster.keys_owned_by(2, "after", 30).await;
    origin.hold();
    let gets = ConcurrentGets::start(&cluster, &[0, 1], vec![key.clone(); 60]).await;
    origin.wait_for_requests(1).await;
    wait_for_earlier_requests(&cluster, 2).await;
    cluster[2].kill();
    origin.wait_for_requests(2).await;
    origin.release();
    gets.assert_all_succeed(DEADLINE).await;
    assert_eq!(origin.loads(&key), 2, "the owner's load and the stand-in's");

    // A dead owner causes one fast failure and is then skipped.
    for node in [0, 1] {
        let elapsed = get_all(&cluster, node, &later).await;
        assert!(elapsed < Duration::from_secs(1), "{elapsed:?}");
    }
    for key in &later {
        // A stand-in caches a value only for `hot_lease`, so a slow run may load it twice.
        assert!(origin.loads(key) <= 2, "{key}: {}", origin.loads(key));
    }

    cluster.restart(2).await;
    wait_until_owner_is_used(&cluster, 0, 2).await;
    wait_until_owner_is_used(&cluster, 1, 2).await;
}

async fn hung_owner_is_bypassed_until_it_resumes(transport: TransportKind) {
    let origin = Origin::start().await;
    let cluster = Cluster::start(transport, 3, &origin.group("")).await;
    let keys = cluster.keys_owned_by(2, "key", 12).await;
    let later = cluster.keys_owned_by(2, "after", 12).await;
    // Open the peer connections first, as in a running cluster.
    let warm = cluster.keys_owned_by(2, "warm", 4).await;
    get_all(&cluster, 0, &warm).await;
    get_all(&cluster, 1, &warm).await;

    cluster[2].signal(Signal::STOP);
    let (one, other) = tokio::join!(get_all(&cluster, 0, &keys), get_all(&cluster, 1, &keys));
    assert!(one.max(other) < FAILOVER_TIME_MAX, "{one:?} {other:?}");
    for key in &keys {
        assert!(origin.loads(key) <= 2, "{key}: {}", origin.loads(key));
    }
    for node in [0, 1] {
        let times = later.iter().map(|key| get_all(&cluster, node, std::slice::from_ref(key)));
        let mut times = join_all(times).await;
        times.sort();
        // This node and the stand-in may each use one request to probe the owner.
        assert!(times[later.len() - 3] < FAST_GET_TIME_MAX, "{times:?}");
        assert!(times[later.len() - 1] < FAILOVER_TIME_MAX, "{times:?}");
    }

    cluster[2].signal(Signal::CONT);
    wait_until_owner_is_used(&cluster, 0, 2).await;
    wait_until_owner_is_used(&cluster, 1, 2).await;
}

async fn owner_that_hangs_mid_load_is_bypassed(transport: TransportKind) {
    let origin = Origin::start().await;
    // A long lease keeps the value cached at the stand-in, so the nodes need not detect the hang simultaneously.
    let cluster = Cluster::start(transport, 3, &origin.group("hot_lease = '10s'")).await;
    let key = cluster.key_owned_by(2, "key").await;
    origin.hold();
    let gets = ConcurrentGets::start(&cluster, &[0, 1], vec![key.clone(); 40]).await;
    origin.wait_for_requests(1).await;
    wait_for_earlier_requests(&cluster, 2).await;
    let start = Instant::now();
    cluster[2].signal(Signal::STOP);
    origin.wait_for_requests(2).await;
    origin.release();
    gets.assert_all_succeed(DEADLINE).await;
    assert!(start.elapsed() < FAILOVER_TIME_MAX, "{:?}", start.elapsed());
    assert_eq!(origin.loads(&key), 2, "the owner's load and the stand-in's");
}

/// The owner is healthy, so a slow origin must not trigger a load on another node.
async fn slow_origin_does_not_trigger_failover(transport: TransportKind) {
    let origin = Origin::start().await;
    let cluster = Cluster::start(transport, 3, &origin.group("")).await;
    let key = cluster.key_owned_by(2, "late").await;
    origin.hold();
    let gets = ConcurrentGets::start(&cluster, &[0, 1], vec![key.clone(); 20]).await;
    origin.wait_for_requests(1).await;
    // Long enough for every liveness probe to run.
    tokio::time::sleep(Duration::from_secs(2)).await;
    origin.release();
    for (_, response) in within(DEADLINE, "the crowd", gets.responses()).await {
        assert_eq!(response.text(), origin_value(&key));
    }
    assert_eq!(origin.loads(&key), 1);
}

async fn get_times_out_on_schedule_while_the_origin_hangs(transport: TransportKind) {
    let origin = Origin::start().await;
    let cluster = Cluster::start(transport, 2, &origin.group("")).await;
    origin.hold();
    for (node, owner) in [(0, 0), (0, 1)] {
        let key = cluster.key_owned_by(owner, "key").await;
        let mut request = get_key(&key);
        request.headers_mut().insert("larder-timeout-ms", 300.into());
        let start = Instant::now();
        assert_eq!(cluster[node].send(request).await.problem(), (504, "timed-out".to_owned()));
        let elapsed = start.elapsed();
        assert!(elapsed > Duration::from_millis(290) && elapsed < Duration::from_millis(900), "{elapsed:?}");
    }
}
