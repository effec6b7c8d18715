//! Nodes that stop gracefully while they have unflushed writes.

use std::time::Duration;

use futures_util::future::join_all;
use larder_testkit::{daemon::Daemon, http::client::within};
use rustix::process::Signal;

use crate::{
    behind::{
        restarts::{DiscoveryMode, start_with_failing_origin},
        three_nodes::{has_all, put_with_retry},
    },
    cluster::Cluster,
    support::sink::{Sink, SinkMode},
};

/// Longer than the default drain timeout.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

const LEFT_BEHIND: &str = "neither flushed nor handed over";

async fn put_all(node: &Daemon, value: &str) -> Vec<String> {
    let keys: Vec<String> = (0..40).map(|number| format!("k{number}")).collect();
    join_all(keys.iter().map(|key| put_with_retry(node, key, value))).await;
    keys
}

async fn stop_together(nodes: &[Daemon]) {
    nodes.iter().for_each(|node| node.signal(Signal::TERM));
    for node in nodes {
        assert_eq!(within(EXIT_TIMEOUT, "shutdown", node.exit_code()).await, Some(0));
    }
}

#[tokio::test]
#[ignore = "needs an idle machine, minutes"]
async fn nodes_that_stop_together_strand_no_write_behind_a_flush_that_outlasts_the_drain() {
    // The origin fences, because the abandoned flushes reach it late.
    let (dir, sink) = (tempfile::tempdir().unwrap(), Sink::start_with_fencing().await);
    let cluster = Cluster::with_gossip(4, &sink.group("write_delay = '0s'\nhard_timeout = '1m'"), dir.path()).await;
    sink.set_mode(SinkMode::Hanging);
    let keys = put_all(&cluster[0], "old").await;
    stop_together(&cluster.nodes[2..]).await;
    sink.set_mode(SinkMode::Healthy);
    sink.wait_for_rows("the acknowledged writes", has_all(&keys, "old")).await;
    put_all(&cluster[0], "new").await;
    sink.wait_for_rows("the later writes", has_all(&keys, "new")).await;
}

#[tokio::test]
async fn drain_hands_writes_over_without_starting_their_flushes() {
    let (dir, sink) = (tempfile::tempdir().unwrap(), Sink::start().await);
    let cluster = Cluster::with_gossip(2, &sink.group("write_delay = '1h'"), dir.path()).await;
    sink.set_mode(SinkMode::Hanging);
    let keys = put_all(&cluster[0], "v").await;
    stop_together(&cluster.nodes[1..]).await;
    assert_eq!(sink.writes(), 0);
    assert!(!cluster[1].stderr().contains("ERROR"), "{}", cluster[1].stderr());
    sink.set_mode(SinkMode::Healthy);
    stop_together(&cluster.nodes[..1]).await;
    sink.wait_for_rows("the last node's flush", has_all(&keys, "v")).await;
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn whole_cluster_flushes_before_it_stops() {
    let (dir, sink) = (tempfile::tempdir().unwrap(), Sink::start().await);
    let cluster = Cluster::with_gossip(2, &sink.group("write_delay = '1h'"), dir.path()).await;
    let keys = put_all(&cluster[0], "v").await;
    stop_together(&cluster.nodes).await;
    sink.wait_for_rows("the flushes of the drains", has_all(&keys, "v")).await;
}

#[tokio::test]
async fn node_that_stops_with_unflushed_writes_logs_an_error() {
    let (cluster, _sink, _dir) = start_with_failing_origin(DiscoveryMode::Static, 1).await;
    put_all(&cluster[0], "v").await;
    stop_together(&cluster.nodes).await;
    let log = cluster[0].stderr();
    let is_report = |line: &str| line.contains("ERROR") && line.contains(LEFT_BEHIND) && line.contains("writes=40");
    assert!(log.lines().any(is_report), "{log}");
}
