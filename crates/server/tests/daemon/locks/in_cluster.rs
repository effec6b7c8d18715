//! Locks managed by the cluster itself, and how a daemon tracks the locks it has granted.

use std::{fs, time::Duration};

use futures_util::future::join_all;
use larder_testkit::{
    daemon::{Daemon, FREE_PORTS},
    http::client::{HttpResponse, get},
    poll::poll_until,
};
use tokio::time::Instant;

use crate::{
    cluster::{Cluster, TransportKind},
    commands::real_nodes::run,
    gossip::{join_with, start_first_node, wait_for_members},
    locks::services::{
        LOCK_TIMEOUT, acquire_request, check_contention, check_tokens_at_every_node, parse_grant, release_request,
        renew_request, wait_until_granting,
    },
};

/// Longer than any of these tests takes.
const TTL: Duration = Duration::from_secs(60);

/// Enough locks that each of three nodes owns some.
const LOCKS_LEN: usize = 24;

/// Starts a new cluster of three static members.
async fn start_three_nodes() -> Cluster {
    let cluster = Cluster::with_flags(TransportKind::Grpc, &["abc"; 3], "", &["--first-start"]).await;
    for node in &cluster.nodes {
        wait_until_granting(node).await;
    }
    cluster
}

fn name(number: usize) -> String {
    format!("lock/{number}")
}

async fn request_all(node: &Daemon) -> Vec<HttpResponse> {
    join_all((0..LOCKS_LEN).map(|number| node.send(acquire_request(&name(number), TTL, Duration::ZERO)))).await
}

/// Acquires all test locks through `node` and returns their tokens and fences.
async fn acquire_all(node: &Daemon) -> Vec<(String, u64)> {
    request_all(node).await.iter().map(parse_grant).collect()
}

/// Asserts that none of the test locks can be acquired.
async fn assert_all_held(node: &Daemon) {
    for (number, response) in request_all(node).await.iter().enumerate() {
        assert!(matches!(response.status, 409 | 503), "a second holder of {}: {response:?}", name(number));
    }
}

#[tokio::test]
async fn cluster_lock_token_is_valid_at_every_member() {
    let nodes = start_three_nodes().await.nodes.try_into().unwrap_or_else(|_| panic!("three"));
    check_tokens_at_every_node(&nodes).await;
}

#[tokio::test]
async fn nine_contenders_on_three_members_take_turns() {
    let nodes = start_three_nodes().await.nodes.try_into().unwrap_or_else(|_| panic!("three"));
    check_contention(&nodes, true).await;
}

#[tokio::test]
async fn lock_has_no_second_holder_across_node_restarts() {
    let mut cluster = start_three_nodes().await;
    acquire_all(&cluster[0]).await;
    assert_all_held(&cluster[2]).await;
    cluster[1].kill();
    assert_all_held(&cluster[0]).await;
    assert_all_held(&cluster[2]).await;
    cluster.restart(1).await;
    for node in &cluster.nodes {
        assert_all_held(node).await;
    }
    cluster.kill_and_restart_all().await;
    for node in &cluster.nodes {
        assert_all_held(node).await;
    }
}

#[tokio::test]
async fn locks_move_with_their_slots_on_join_and_leave() {
    let a = start_first_node("a").await;
    let locks = acquire_all(&a).await;
    let b = join_with("b", &[&a], "").await;
    let c = join_with("c", &[&a], "").await;
    wait_for_members(&[&a, &b, &c], &["a", "b", "c"]).await;
    let renew_all = async |node: &Daemon| {
        for (number, (token, _)) in locks.iter().enumerate() {
            let renewed = node.send(renew_request(&name(number), token)).await;
            assert_eq!(renewed.status, 200, "{}: {renewed:?}", name(number));
        }
    };
    renew_all(&b).await;
    assert_all_held(&c).await;
    c.stop_within(LOCK_TIMEOUT).await;
    wait_for_members(&[&a, &b], &["a", "b"]).await;
    renew_all(&a).await;
    assert_all_held(&b).await;
    for (number, (token, fence)) in locks.iter().enumerate() {
        assert_eq!(b.send(release_request(&name(number), token)).await.status, 204);
        let next = parse_grant(&a.send(acquire_request(&name(number), TTL, Duration::from_secs(10))).await);
        assert!(next.1 > *fence, "{} after {fence}", next.1);
    }
}

#[tokio::test]
async fn single_node_grants_immediately_but_not_twice_after_a_crash() {
    let config = "[node]\nname = \"lone\"\nlisten = \"127.0.0.1:0\"\npeer = \"127.0.0.1:0\"\nadmin = \"127.0.0.1:0\"";
    let mut node = Daemon::start(config).await;
    let folder = node.file("state/larder").read_dir().unwrap().next().unwrap().unwrap().path();
    let marker_file = folder.join("node-lone/locks-lone");
    assert!(!marker_file.exists(), "nothing is written before there is a lock");
    let (_, fence) = parse_grant(&node.send(acquire_request("job", TTL, Duration::ZERO)).await);
    node = node.kill_and_restart(config).await;
    let refused = node.send(acquire_request("job", TTL, Duration::ZERO)).await;
    assert_eq!(refused.problem(), (503, "no-authority".to_owned()));
    assert!(!refused.header("retry-after").is_empty());
    // Simulate a downtime longer than any lock's ttl.
    fs::write(&marker_file, "1735689600000").unwrap();
    node = node.kill_and_restart(config).await;
    let (token, next) = parse_grant(&node.send(acquire_request("job", TTL, Duration::ZERO)).await);
    assert!(next > fence, "{next} after {fence}");
    assert_eq!(node.send(release_request("job", &token)).await.status, 204);
    node.stop_within(LOCK_TIMEOUT).await;
    assert!(!marker_file.exists(), "nobody holds a lock that it granted");
}

#[tokio::test]
async fn single_node_does_not_grant_twice_after_its_name_has_changed() {
    let node = Daemon::start(&format!("{FREE_PORTS}name = 'old'")).await;
    parse_grant(&node.send(acquire_request("job", TTL, Duration::ZERO)).await);
    let node = node.kill_and_restart(&format!("{FREE_PORTS}name = 'new'")).await;
    node.wait_until_ready().await;
    let refused = node.send(acquire_request("job", TTL, Duration::ZERO)).await;
    assert_eq!(refused.problem(), (503, "no-authority".to_owned()));
}

#[tokio::test]
async fn single_node_that_stops_gracefully_waits_only_for_its_held_locks() {
    const SHORT_TTL: Duration = Duration::from_secs(2);
    let data = tempfile::tempdir().unwrap();
    // With a data directory, the journal sets a limit of its own.
    for data_dir in [String::new(), format!("data_dir = {:?}", data.path())] {
        let config = format!("{FREE_PORTS}name = 'lone'\n{data_dir}");
        let node = Daemon::start(&config).await;
        let sent_at = Instant::now();
        parse_grant(&node.send(acquire_request("job", SHORT_TTL, Duration::ZERO)).await);
        node.stop_within(LOCK_TIMEOUT).await;
        let node = node.kill_and_restart(&config).await;
        let is_granted = async || node.send(acquire_request("job", TTL, Duration::ZERO)).await.status == 200;
        poll_until(TTL / 2, "a grant", is_granted).await;
        assert!(sent_at.elapsed() >= SHORT_TTL, "the lock had two holders");
    }
}

#[tokio::test]
async fn held_locks_appear_in_status_and_metrics() {
    let cluster = start_three_nodes().await;
    let before = cluster.metric("larder_lock_acquisitions_total").await;
    let (token, fence) = parse_grant(&cluster[0].send(acquire_request("a%20b", TTL, Duration::ZERO)).await);
    let (odd, _) = parse_grant(&cluster[0].send(acquire_request("%ff", TTL, Duration::ZERO)).await);
    assert_eq!(cluster[1].send(acquire_request("a%20b", TTL, Duration::ZERO)).await.status, 409);
    let listing = cluster[0].send(get("/v1/locks")).await;
    assert!(!listing.text().contains(&token), "a token is a secret: {}", listing.text());
    let listing = listing.json();
    let find_lock = |name: &str, value: &str| {
        listing["locks"].as_array().unwrap().iter().find(|lock| lock[name] == value).unwrap().clone()
    };
    let lock = find_lock("name", "a b");
    assert_eq!((lock["fence"].as_u64(), lock["node"].as_str()), (Some(fence), Some("a")));
    assert!((50_000..=60_000).contains(&lock["ttl_left_ms"].as_u64().unwrap()), "{lock}");
    assert_eq!(find_lock("name_b64", "/w==")["name"], serde_json::Value::Null);
    let status = String::from_utf8(run(&cluster[0], &["status"]).await.stdout).unwrap();
    assert!(status.contains(&fence.to_string()) && status.contains("/w== (Base64)"), "{status}");
    assert_eq!(cluster.metric("larder_locks_held").await, 2);
    assert_eq!(cluster.metric("larder_lock_acquisitions_total").await - before, 3);
    assert!(cluster.metric("larder_lock_wait_seconds_count").await >= 3);
    for (name, token) in [("a%20b", &token), ("%ff", &odd)] {
        assert_eq!(cluster[2].send(release_request(name, token)).await.status, 204);
    }
    assert_eq!(cluster.metric("larder_locks_lost_total").await, 0);
    assert!(cluster[1].send(get("/v1/locks")).await.json()["locks"].as_array().is_some());
}
