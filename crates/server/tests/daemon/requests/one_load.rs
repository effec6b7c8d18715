//! Concurrent gets of a key cause one origin load, regardless of the number of callers and nodes.

use std::time::Duration;

use larder_testkit::http::{
    client::{Connection, get_key, origin_value, within},
    origin::Origin,
};

use crate::{
    cluster::{Cluster, TransportKind, over_each_transport},
    support::concurrent_gets::{ConcurrentGets, wait_for_earlier_requests},
};

/// Much longer than any of these tests needs.
const TIME_MAX: Duration = Duration::from_secs(9);

over_each_transport!(
    concurrent_gets_on_three_nodes_cause_one_origin_request,
    #[ignore = "needs an idle machine"]
    concurrent_gets_of_many_keys_cause_one_load_per_key,
    client_disconnect_does_not_affect_other_waiters,
    next_caller_succeeds_after_all_waiters_abandon_a_load,
    missing_key_is_loaded_once_and_not_found_on_every_node,
    origin_error_reaches_all_waiters_with_one_request_per_flight,
    oversized_origin_value_is_rejected_without_being_read,
);

async fn concurrent_gets_on_three_nodes_cause_one_origin_request(transport: TransportKind) {
    let origin = Origin::start().await;
    let cluster = Cluster::start(transport, 3, &origin.group("")).await;
    origin.hold();
    let gets = ConcurrentGets::start(&cluster, &[0, 1, 2], vec!["cold".to_owned(); 300]).await;
    origin.wait_for_requests(1).await;
    origin.release();
    let responses = within(TIME_MAX, "the crowd", gets.responses()).await;
    let mut waited = 0;
    for (key, response) in &responses {
        assert_eq!((response.status, response.text()), (200, origin_value(key).as_str()));
        waited += u64::from(response.header("cache-status").contains("collapsed"));
    }
    assert_eq!(origin.request_paths(), ["/cold"]);
    assert!(waited > 200, "only {waited} callers were there before the answer");
    // The metrics must agree with the origin's count and the responses. Peers that joined the flight also count as
    // deduplicated.
    assert_eq!(cluster.metric("larder_origin_requests_total").await, 1);
    assert_eq!(cluster.metric("larder_gets_total").await, 300);
    assert!(cluster.metric("larder_loads_deduped_total").await >= waited);
}

async fn concurrent_gets_of_many_keys_cause_one_load_per_key(transport: TransportKind) {
    let origin = Origin::start().await;
    let cluster = Cluster::start(transport, 3, &origin.group("")).await;
    origin.hold();
    // 32 is not a multiple of three, so every node receives gets for every key.
    let keys = (0..3_200).map(|caller| format!("key{}", caller % 32));
    let gets = ConcurrentGets::start(&cluster, &[0, 1, 2], keys).await;
    origin.wait_for_requests(32).await;
    origin.release();
    gets.assert_all_succeed(TIME_MAX).await;
    assert_eq!(origin.request_paths().len(), 32);
    assert_eq!(cluster.metric("larder_origin_requests_total").await, 32);
}

async fn client_disconnect_does_not_affect_other_waiters(transport: TransportKind) {
    let origin = Origin::start().await;
    let cluster = Cluster::start(transport, 3, &origin.group("")).await;
    origin.hold();
    let key = cluster.key_owned_by(0, "key").await;
    for (requested, leaves_from) in [(&key, 0), (&cluster.key_owned_by(0, "other").await, 1)] {
        let before = origin.request_paths().len();
        let mut first = Connection::open(cluster[leaves_from].client_address).await.unwrap();
        let leaving = tokio::spawn({
            let key = requested.clone();
            async move { first.send(get_key(key)).await.map(drop) }
        });
        origin.wait_for_requests(before + 1).await;
        let gets = ConcurrentGets::start(&cluster, &[0, 1, 2], vec![requested.clone(); 30]).await;
        leaving.abort();
        assert!(leaving.await.is_err(), "it has not been answered");
        wait_for_earlier_requests(&cluster, leaves_from).await;
        origin.release();
        gets.assert_all_succeed(TIME_MAX).await;
        assert_eq!(origin.loads(requested), 1);
        origin.hold();
    }
    origin.release();
    let again = cluster[2].send(get_key(&key)).await;
    assert_eq!((again.text(), origin.loads(&key)), (origin_value(&key).as_str(), 1));
}

async fn next_caller_succeeds_after_all_waiters_abandon_a_load(transport: TransportKind) {
    let origin = Origin::start().await;
    let cluster = Cluster::start(transport, 3, &origin.group("")).await;
    origin.hold();
    let gets = ConcurrentGets::start(&cluster, &[0, 1, 2], vec!["key".to_owned(); 30]).await;
    origin.wait_for_requests(1).await;
    drop(gets);
    wait_for_earlier_requests(&cluster, 0).await;
    origin.release();
    for node in &cluster.nodes {
        let response = within(TIME_MAX, "the next caller", node.send(get_key("key"))).await;
        assert_eq!((response.status, response.text()), (200, origin_value("key").as_str()));
    }
    assert!(origin.loads("key") <= 2, "{:?}", origin.request_paths());
}

async fn missing_key_is_loaded_once_and_not_found_on_every_node(transport: TransportKind) {
    let origin = Origin::start().await;
    let cluster = Cluster::start(transport, 3, &origin.group("negative_ttl = '1m'")).await;
    for round in 0..2 {
        for node in &cluster.nodes {
            let response = node.send(get_key("missing")).await;
            assert_eq!(response.problem(), (404, "not-found".to_owned()), "round {round}");
        }
    }
    assert_eq!(origin.loads("missing"), 1);
    let owner = cluster.owner("missing").await;
    let response = cluster[owner].send(get_key("missing")).await;
    assert_eq!(response.header("cache-status"), "larder; hit; detail=negative");
}

async fn origin_error_reaches_all_waiters_with_one_request_per_flight(transport: TransportKind) {
    let origin = Origin::start().await;
    let cluster = Cluster::start(transport, 3, &origin.group("")).await;
    let owner = cluster.owner("broken").await;
    let others = [(owner + 1) % 3, (owner + 2) % 3];
    for flight in 1..=2 {
        let requested = cluster[owner].metric("larder_server_requests_total").await;
        origin.hold();
        let own = ConcurrentGets::start(&cluster, &[owner], vec!["broken".to_owned(); 20]).await;
        origin.wait_for_requests(flight).await;
        let others = ConcurrentGets::start(&cluster, &others, vec!["broken".to_owned(); 2]).await;
        // A single failure is not cached, so a late request would start its own flight. Wait until both have arrived.
        within(TIME_MAX, "both peer requests", async {
            while cluster[owner].metric("larder_server_requests_total").await < requested + 2 {
                tokio::task::yield_now().await;
            }
        })
        .await;
        origin.release();
        for gets in [own, others] {
            for (_, response) in within(TIME_MAX, "the crowd", gets.responses()).await {
                assert_eq!(response.problem(), (502, "origin-failed".to_owned()));
            }
        }
        assert_eq!(origin.loads("broken"), flight);
    }
}

async fn oversized_origin_value_is_rejected_without_being_read(transport: TransportKind) {
    let origin = Origin::start().await;
    let cluster = Cluster::start(transport, 2, &origin.group("max_value = '64KiB'")).await;
    let fits = format!("sized/{}/k", 64 << 10);
    for key in [format!("sized/{}/k", (64 << 10) + 1), format!("sized/{}/k", 64 << 20)] {
        for node in &cluster.nodes {
            let response = node.send(get_key(&key)).await;
            assert_eq!(response.problem(), (413, "too-large".to_owned()));
            assert!(response.text().contains("max_value"), "{response:?}");
            assert_eq!(node.send(get_key(&fits)).await.body.len(), 64 << 10);
        }
        assert_eq!(origin.loads(&fits), 1);
    }
    for node in &cluster.nodes {
        assert!(node.resident_bytes() < 60 << 20, "{} bytes", node.resident_bytes());
    }
}
