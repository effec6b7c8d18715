//! Tests of how long clients and intermediate HTTP caches may cache a value.

use larder_testkit::http::{
    client::{HttpResponse, get_key},
    origin::Origin,
};

use crate::{
    cluster::{Cluster, TransportKind, over_each_transport},
    support::concurrent_gets::ConcurrentGets,
};

over_each_transport!(
    downstream_caching_never_exceeds_the_origins_limit,
    max_age_and_age_both_count_from_the_load_start,
    each_get_of_a_private_response_asks_the_origin
);

/// Returns the remaining freshness lifetime of a response, in seconds (RFC 9111, section 4.2).
fn remaining_freshness_secs(response: &HttpResponse) -> u64 {
    let max_age = response.header("cache-control").strip_prefix("max-age=").unwrap_or_else(|| panic!("{response:?}"));
    let age: u64 = response.header("age").parse().unwrap();
    max_age.parse::<u64>().unwrap().checked_sub(age).unwrap()
}

async fn downstream_caching_never_exceeds_the_origins_limit(transport: TransportKind) {
    let origin = Origin::start().await;
    let group = "ttl = '1h'\nttl_jitter = 0.0\ndownstream_max_age = '60s'";
    for respects in [false, true] {
        let group = format!("{}respect_cache_control = {respects}\n", origin.group(group));
        let cluster = Cluster::start(transport, 2, &group).await;
        for owner in 0..2 {
            for (directive, expected) in [
                ("no-store", "no-store"),
                ("private,max-age=600", "no-store"),
                ("no-cache", "no-cache"),
                ("max-age=0", "no-cache"),
            ] {
                let key = cluster.key_owned_by(owner, &format!("says/{directive}/")).await;
                for node in cluster.nodes.iter().chain(&cluster.nodes) {
                    let response = node.send(get_key(&key)).await;
                    assert_eq!(response.header("cache-control"), expected, "{directive}, {respects}: {response:?}");
                }
            }
            // The second directive exceeds the group's limit, and the third has no `max-age`.
            for (directive, seconds) in [("max-age=40", 40), ("max-age=600", 60), ("public", 60)] {
                let key = cluster.key_owned_by(owner, &format!("says/{directive}/")).await;
                for node in cluster.nodes.iter().chain(&cluster.nodes) {
                    let response = node.send(get_key(&key)).await;
                    let fresh_for = remaining_freshness_secs(&response);
                    assert!((seconds - 30..=seconds).contains(&fresh_for), "{directive}, {respects}: {response:?}");
                }
            }
        }
    }
}

async fn max_age_and_age_both_count_from_the_load_start(transport: TransportKind) {
    let origin = Origin::start().await;
    let cluster = Cluster::start(transport, 2, &origin.group("downstream_max_age = '1s'")).await;
    // This key loads slowly, so its value is over a second old on arrival.
    let key = cluster.key_owned_by(0, "late").await;
    for node in &cluster.nodes {
        let response = node.send(get_key(&key)).await;
        assert!(response.header("age") != "0" && remaining_freshness_secs(&response) == 1, "{response:?}");
    }
}

async fn each_get_of_a_private_response_asks_the_origin(transport: TransportKind) {
    let (origin, key) = (Origin::start().await, "says/private/k");
    let cluster = Cluster::start(transport, 2, &format!("{}respect_cache_control = true", origin.group(""))).await;
    origin.hold();
    let gets = ConcurrentGets::start(&cluster, &[0, 1], vec![key.to_owned(); 30]).await;
    origin.release();
    assert!(gets.responses().await.iter().all(|(_, response)| response.status == 200));
    assert_eq!(origin.loads(key), 30);
}
