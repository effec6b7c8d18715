//! Static member lists, including lists that differ between nodes.

use std::time::Duration;

use futures_util::future::join_all;
use larder_testkit::{
    daemon::Daemon,
    http::{
        client::{delete_key, get, get_key, origin_value, put_key, within},
        origin::Origin,
    },
};

use crate::{
    cluster::{Cluster, TransportKind, over_each_transport},
    support::concurrent_gets::ConcurrentGets,
};

/// Much shorter than the request timeout, to catch requests that stall.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(5);

over_each_transport!(
    every_node_reports_the_client_addresses_of_all_members,
    member_list_order_does_not_affect_ownership,
);

/// The addresses are known immediately, without prior traffic, even though gRPC member lists don't contain them.
async fn every_node_reports_the_client_addresses_of_all_members(transport: TransportKind) {
    let mut cluster = Cluster::start(transport, 3, "[groups.g]").await;
    let reported = async |node: &Daemon| {
        let reported = node.send(get("/v1/cluster")).await.json();
        let http = |member: &serde_json::Value| member["http"].as_str().unwrap().to_owned();
        (
            reported["members"].as_array().unwrap().iter().map(http).collect::<Vec<_>>(),
            reported["view"]["digest"].clone(),
        )
    };
    let addresses =
        |cluster: &Cluster| cluster.nodes.iter().map(|node| node.client_address.to_string()).collect::<Vec<_>>();
    let (_, digest) = reported(&cluster[0]).await;
    for node in &cluster.nodes {
        assert_eq!(reported(node).await, (addresses(&cluster), digest.clone()));
    }
    cluster[2].kill();
    cluster.restart(2).await;
    let back = within(RESPONSE_TIME_MAX, "learning the new address", async {
        while reported(&cluster[0]).await.0 != addresses(&cluster) {
            // Any request to or from the restarted node reveals its new address.
            cluster[0].send(get_key(cluster.key_owned_by(2, "key").await)).await;
        }
        reported(&cluster[0]).await
    });
    assert_eq!(back.await.1, digest, "the digest must not depend on client addresses");
}

async fn member_list_order_does_not_affect_ownership(transport: TransportKind) {
    let origin = Origin::start().await;
    let cluster = Cluster::with_member_lists(transport, &["abc", "cab", "bca"], &origin.group("")).await;
    let keys: Vec<String> = (0..30).map(|number| format!("key{number}")).collect();
    for key in &keys {
        for node in &cluster.nodes {
            assert_eq!(node.send(get_key(key)).await.text(), origin_value(key));
        }
        assert_eq!(origin.loads(key), 1, "all nodes have the same owner for {key}");
    }
    let mut digests = Vec::new();
    for node in &cluster.nodes {
        digests.push(node.send(get("/v1/cluster")).await.json()["view"]["digest"].clone());
    }
    assert!(digests.iter().all(|digest| *digest == digests[0]), "{digests:?}");
}

/// The first node that is asked serves the get. The clusters in one process test gRPC, over which it would redirect.
#[tokio::test]
async fn differing_member_lists_cause_no_loops_or_wrong_values_over_http() {
    // First a cycle: a knows b, b knows c, and c knows a. In the other cases one node knows all members and the rest
    // know fewer.
    for lists in [&["ab", "bc", "ca"][..], &["abc", "bc", "c"], &["abcd", "bad", "cd", "da"]] {
        let origin = Origin::start().await;
        let cluster = Cluster::with_member_lists(TransportKind::Http, lists, &origin.group("")).await;
        let nodes: Vec<usize> = (0..lists.len()).collect();
        let keys = (0..300).map(|caller| format!("key{}", caller % 20));
        let gets = ConcurrentGets::start(&cluster, &nodes, keys).await;
        for (key, response) in within(RESPONSE_TIME_MAX, "the crowd", gets.responses()).await {
            assert_eq!((response.status, response.text()), (200, origin_value(&key).as_str()), "{lists:?}");
        }
        let mut forwarded = cluster.metric("larder_server_requests_total").await;
        for number in 0..20 {
            for (index, node) in cluster.nodes.iter().enumerate() {
                let key = format!("hop{number}-{index}");
                assert_eq!(node.send(get_key(&key)).await.text(), origin_value(&key), "{lists:?}");
                let now = cluster.metric("larder_server_requests_total").await;
                assert!(now <= forwarded + 1, "{lists:?}: {} hops", now - forwarded);
                forwarded = now;
            }
        }
    }
}

#[tokio::test]
async fn write_that_reaches_no_owner_is_rejected_not_forwarded_over_http() {
    let cluster = Cluster::with_member_lists(TransportKind::Http, &["ab", "bc", "ca"], "[groups.g]").await;
    // Use enough keys that some reach no node that considers itself the owner. Each such write is retried for two
    // thirds of a second, so the keys are written concurrently.
    let count_refusals = async |number| {
        let mut refused = 0;
        let key = format!("key{number}");
        for node in &cluster.nodes {
            for request in [put_key(&key, "v"), delete_key(&key)] {
                let response = within(RESPONSE_TIME_MAX, "a write", node.send(request)).await;
                if response.status != 204 {
                    assert_eq!(response.problem(), (503, "owner-unreachable".to_owned()));
                    refused += 1;
                }
            }
        }
        refused
    };
    let refused: usize = join_all((0..8).map(count_refusals)).await.into_iter().sum();
    assert!(refused > 0, "some writes should find no owner");
    assert!(cluster.metric("larder_server_requests_total").await <= 8 * 3 * 2 * 6, "six tries each at most");
}
