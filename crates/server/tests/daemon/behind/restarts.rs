//! Write-behind recovery when all nodes are killed and restart one by one, or never restart.
//!
//! Set `LARDER_TORTURE_ROUNDS` to test every restart order of three nodes.

use std::{collections::HashMap, sync::Arc};

use futures_util::future::join_all;
use larder_testkit::{
    daemon::Daemon,
    http::client::{get_key, put_key, within},
    poll::POLL_INTERVAL,
};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::{
    behind::three_nodes::{get_with_retry, has_all, put_with_retry, run_takeover},
    cluster::{Cluster, TransportKind},
    gossip::CONVERGENCE_TIMEOUT,
    support::sink::{Sink, SinkMode},
};

const KEYS: usize = 24;

/// How the nodes discover each other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DiscoveryMode {
    Static,
    Gossip,
}

fn keys() -> Vec<String> {
    (0..KEYS).map(|number| format!("k{number}")).collect()
}

/// Starts a write-behind cluster whose origin is failing.
pub(super) async fn start_with_failing_origin(discovery: DiscoveryMode, len: usize) -> (Cluster, Arc<Sink>, TempDir) {
    let (dir, sink) = (tempfile::tempdir().unwrap(), Sink::start().await);
    sink.set_mode(SinkMode::Failing);
    let groups = sink.group("write_delay = '10ms'");
    let cluster = match discovery {
        DiscoveryMode::Static => Cluster::with_data(TransportKind::Grpc, len, &groups, dir.path()).await,
        DiscoveryMode::Gossip => Cluster::with_gossip(len, &groups, dir.path()).await,
    };
    (cluster, sink, dir)
}

async fn put_all(nodes: &[&Daemon], keys: &[String], value: &str) {
    join_all(keys.iter().zip(nodes.iter().cycle()).map(|(key, node)| put_with_retry(node, key, value))).await;
}

/// Gets all `keys` from a node. Keys that return 503 are omitted.
async fn get_available(node: &Daemon, keys: &[String]) -> HashMap<String, Option<String>> {
    let responses = join_all(keys.iter().map(|key| node.send(get_key(key)))).await;
    let served = keys.iter().zip(responses).filter_map(|(key, response)| match response.status {
        200 => Some((key.clone(), Some(response.text().to_owned()))),
        404 => Some((key.clone(), None)),
        503 => None,
        _ => panic!("{key}: {response:?}"),
    });
    served.collect()
}

/// Asserts that every key the node serves has `value`. Returns the number of keys served.
async fn assert_serves_only(node: &Daemon, keys: &[String], value: &str) -> usize {
    let served = get_available(node, keys).await;
    for (key, response) in &served {
        assert_eq!(response.as_deref(), Some(value), "{key}");
    }
    served.len()
}

/// Writes `old` to each key and waits for the flush, then writes `new`, which stays in the journals.
async fn write_flushed_then_unflushed(nodes: &[&Daemon], sink: &Sink, keys: &[String], old: &str, new: &str) {
    sink.set_mode(SinkMode::Healthy);
    put_all(nodes, keys, old).await;
    sink.wait_for_rows("the older values", has_all(keys, old)).await;
    sink.set_mode(SinkMode::Failing);
    put_all(nodes, keys, new).await;
}

/// Under static membership, a node never takes over another node's slots.
#[tokio::test]
async fn first_static_node_to_restart_serves_its_own_keys_but_rejects_writes() {
    let (mut cluster, sink, _dir) = start_with_failing_origin(DiscoveryMode::Static, 2).await;
    let (mine, theirs) = (cluster.keys_owned_by(0, "a", 6).await, cluster.keys_owned_by(1, "b", 6).await);
    let all = [mine.clone(), theirs.clone()].concat();
    write_flushed_then_unflushed(&[&cluster[0], &cluster[1]], &sink, &all, "old", "new").await;
    (0..2).for_each(|node| cluster[node].kill());
    sink.set_mode(SinkMode::Healthy);
    cluster.restart_unready(0).await;
    assert_serves_only(&cluster[0], &all, "new").await;
    for key in &mine {
        assert_eq!(get_with_retry(&cluster[0], key).await, "new");
    }
    assert_eq!(assert_serves_only(&cluster[0], &all, "new").await, mine.len());
    let refused = cluster[0].send(put_key(&mine[0], "alone")).await;
    assert_eq!(refused.problem(), (503, "owner-unreachable".to_owned()), "there is no second disk");
    cluster.restart_unready(1).await;
    for key in &all {
        assert_eq!(get_with_retry(&cluster[0], key).await, "new");
        assert_eq!(get_with_retry(&cluster[1], key).await, "new");
    }
    sink.wait_for_rows("all that was acknowledged", has_all(&all, "new")).await;
    sink.assert_in_order();
}

/// The other node accepted writes in the meantime, so a restarted node must wait for the members of its last view (B6).
#[tokio::test]
#[ignore = "needs an idle machine, minutes"]
async fn first_gossip_node_to_restart_waits_for_the_peer_with_newer_records() {
    let (mut cluster, sink, _dir) = start_with_failing_origin(DiscoveryMode::Gossip, 2).await;
    let keys = keys();
    put_all(&[&cluster[0], &cluster[1]], &keys, "old").await;
    cluster[0].kill();
    cluster.wait_for_view(&[1]).await;
    put_all(&[&cluster[1]], &keys, "new").await;
    cluster[1].kill();
    sink.wait_until_disconnected().await;
    sink.set_mode(SinkMode::Healthy);
    cluster.restart_unready(0).await;
    assert_eq!(assert_serves_only(&cluster[0], &keys, "new").await, 0);
    cluster.wait_for_view(&[0]).await;
    assert_eq!(assert_serves_only(&cluster[0], &keys, "new").await, 0);
    assert_eq!(cluster[0].send(put_key(&keys[0], "alone")).await.status, 503);
    assert!(sink.applied_writes().is_empty(), "{:?}", sink.applied_writes());
    cluster.restart_unready(1).await;
    for key in &keys {
        assert_eq!(get_with_retry(&cluster[0], key).await, "new");
    }
    sink.wait_for_rows("all that was acknowledged", has_all(&keys, "new")).await;
    sink.assert_in_order();
    assert!(
        sink.applied_writes().iter().all(|write| write.value.as_deref() == Some("new")),
        "a superseded write was flushed"
    );
}

const RESTART_ORDERS: [[usize; 3]; 6] = [[2, 0, 1], [1, 2, 0], [0, 1, 2], [0, 2, 1], [1, 0, 2], [2, 1, 0]];

/// Kills all three nodes and restarts them, once for each restart order.
async fn check_restart_orders(discovery: DiscoveryMode, default_count: usize) {
    let (mut cluster, sink, _dir) = start_with_failing_origin(discovery, 3).await;
    let keys = keys();
    let count = if std::env::var_os("LARDER_TORTURE_ROUNDS").is_some() { RESTART_ORDERS.len() } else { default_count };
    for order in &RESTART_ORDERS[..count] {
        let (old, new) = (format!("older than {order:?}"), format!("{order:?}"));
        write_flushed_then_unflushed(&[&cluster[0], &cluster[1], &cluster[2]], &sink, &keys, &old, &new).await;
        (0..3).for_each(|node| cluster[node].kill());
        sink.set_mode(SinkMode::Healthy);
        for (index, node) in order.iter().enumerate() {
            cluster.restart_unready(*node).await;
            // Read from the running nodes while the others are still down or starting.
            join_all(order[..=index].iter().map(|up| assert_serves_only(&cluster[*up], &keys, &new))).await;
        }
        for key in &keys {
            for node in 0..3 {
                assert_eq!(get_with_retry(&cluster[node], key).await, new);
            }
        }
        sink.wait_for_rows("all that was acknowledged", has_all(&keys, &new)).await;
        sink.assert_in_order();
    }
}

#[tokio::test]
#[ignore = "needs an idle machine, minutes"]
async fn three_nodes_killed_together_lose_nothing_in_any_restart_order() {
    // Both scenarios mostly wait, so run them concurrently.
    tokio::join!(check_restart_orders(DiscoveryMode::Static, 2), check_restart_orders(DiscoveryMode::Gossip, 1));
}

/// Repeats the takeover until the node serves all `keys`. Returns the messages that reported possible data loss.
async fn take_over_until_served(node: &Daemon, keys: &[String]) -> Vec<String> {
    let mut loss_reports = Vec::new();
    within(CONVERGENCE_TIMEOUT, "answers after a takeover", async {
        while get_available(node, keys).await.len() < keys.len() {
            let report = String::from_utf8(run_takeover(node).await.stdout).unwrap();
            if !report.contains("nothing is given up") {
                loss_reports.push(report);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    })
    .await;
    loss_reports
}

/// Under static membership, changes every node's member list and makes the first node reload it.
fn update_static_members(cluster: &mut Cluster, discovery: DiscoveryMode, list: &str) {
    if discovery == DiscoveryMode::Static {
        for index in 0..3 {
            cluster.set_member_list(index, list);
        }
        cluster[0].signal(Signal::HUP);
    }
}

/// Kills two nodes and restarts one. Nothing is lost, because each write is on two disks, but the survivors cannot know
/// that.
async fn check_loss_of_one_node(discovery: DiscoveryMode) {
    let (mut cluster, sink, _dir) = start_with_failing_origin(discovery, 3).await;
    let keys = keys();
    let owners = join_all(keys.iter().map(|key| cluster.owner(key))).await;
    let keys_where = |owner| {
        keys.iter().zip(&owners).filter(|(_, key_owner)| **key_owner == owner).map(|(key, _)| key.clone()).collect()
    };
    let (first_keys, second_keys): (Vec<String>, Vec<String>) = (keys_where(0), keys_where(1));
    put_all(&[&cluster[0], &cluster[1], &cluster[2]], &keys, "v").await;
    (1..3).for_each(|node| cluster[node].kill());
    update_static_members(&mut cluster, discovery, "ab");
    cluster.restart_unready(1).await;
    cluster.wait_for_view(&[0, 1]).await;
    // The node that stayed up keeps serving reads and writes for its own keys.
    for key in &first_keys {
        assert_eq!(get_with_retry(&cluster[0], key).await, "v");
        put_with_retry(&cluster[0], key, "w").await;
    }
    let value = |key: &String| if first_keys.contains(key) { "w" } else { "v" };
    assert_eq!(
        get_available(&cluster[1], &second_keys).await.len(),
        0,
        "the third node may have accepted newer writes alone"
    );
    let loss_reports = take_over_until_served(&cluster[1], &keys).await;
    assert!(
        !loss_reports.is_empty() && loss_reports.iter().all(|report| report.contains("stored only on c are")),
        "{loss_reports:?}"
    );
    for (key, response) in get_available(&cluster[0], &keys).await {
        assert_eq!(response.as_deref(), Some(value(&key)), "{key}: no record was only on the lost node");
    }
    put_all(&[&cluster[1]], &second_keys, "w").await;
    sink.set_mode(SinkMode::Healthy);
    sink.wait_for_rows("all that was acknowledged", has_all(&[first_keys, second_keys].concat(), "w")).await;
    sink.wait_for_rows("all keys", |rows| rows.len() == KEYS).await;
    sink.assert_in_order();
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn takeover_restores_service_after_a_node_is_lost_permanently() {
    tokio::join!(check_loss_of_one_node(DiscoveryMode::Static), check_loss_of_one_node(DiscoveryMode::Gossip));
}
