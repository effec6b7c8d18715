//! Configuration reloads in running daemons.

use http::Method;
use larder_testkit::{
    daemon::{Daemon, FREE_PORTS},
    http::{
        client::{GROUP, get, get_key, origin_value, put_key, request, within},
        origin::Origin,
    },
    poll::poll_until,
};
use rustix::process::Signal;
use serde_json::json;

use crate::{
    cluster::{Cluster, TransportKind, over_each_transport},
    gossip::{CONVERGENCE_TIMEOUT, get_all_keys, keys, wait_for_members},
    operating::lifecycle::SHUTDOWN_TIMEOUT,
    support::sink::{Sink, SinkMode, wait_for_metric},
};

/// Waits until `text` appears `times` times in the daemon's log.
pub(crate) async fn wait_for_log(node: &Daemon, text: &str, times: usize) {
    poll_until(SHUTDOWN_TIMEOUT, text, async || node.stderr().matches(text).count() >= times).await;
}

over_each_transport!(a_node_that_is_added_to_every_list_gets_its_share);

async fn a_node_that_is_added_to_every_list_gets_its_share(transport: TransportKind) {
    let origin = Origin::start().await;
    let mut cluster = Cluster::with_member_lists(transport, &["abc", "abc", "abc", "abcd"], &origin.group("")).await;
    assert_eq!(get_all_keys(&[&cluster[0], &cluster[1], &cluster[2]]).await, 0);
    for index in 0..3 {
        cluster.set_member_list(index, "abcd");
    }
    let response = cluster[0].post_admin("/v1/reload").await;
    assert_eq!((response.status, response.json()), (200, json!({"changed": ["cluster.members"], "needs_restart": []})));
    cluster[1].signal(Signal::HUP);
    cluster[2].signal(Signal::HUP);
    let nodes: Vec<&Daemon> = cluster.nodes.iter().collect();
    wait_for_members(&nodes, &["a", "b", "c", "d"]).await;
    wait_for_log(nodes[1], "the configuration was reloaded", 1).await;
    assert_eq!(get_all_keys(&nodes).await, 0);
    assert!(nodes[3].metric("larder_owned_slots").await > 3_000);
    let moved = keys().filter(|key| origin.loads(key) > 1).count();
    assert!(moved < keys().count() / 2, "{moved} of the keys were loaded again");
    // The new node drops any entries that it loaded before the handoff, so retry until each key is loaded once.
    let handed_over = async {
        for round in 0.. {
            let mut keys = Vec::new();
            for number in 0..20 {
                let key = format!("new{round}-{number}");
                for node in &nodes {
                    assert_eq!(node.send(get_key(&key)).await.text(), origin_value(&key));
                }
                keys.push(key);
            }
            if keys.iter().all(|key| origin.loads(key) == 1) {
                return;
            }
        }
    };
    within(CONVERGENCE_TIMEOUT, "one owner for each key", handed_over).await;
}

#[tokio::test]
async fn reload_applies_dynamic_settings_and_lists_those_needing_a_restart() {
    let origin = Origin::start().await;
    let config = |listen: &str, group: &str| {
        let rest = origin.group(group);
        format!("[node]\nlisten = '127.0.0.1:{listen}'\nadmin = '127.0.0.1:0'\npeer = '127.0.0.1:0'\n{rest}")
    };
    let node = Daemon::start(&config("0", "ttl = 'never'")).await;
    let response = node.send(get_key("before")).await;
    assert_eq!((response.header("larder-ttl-ms"), response.header("cache-control")), ("", "no-cache"));
    let group = "ttl = '1h'\nttl_jitter = 0.0\ndownstream_max_age = '5s'\ncapacity = '1MiB'";
    node.rewrite_config(&config("1", group));
    let changed = json!(["groups.g.capacity", "groups.g.ttl", "groups.g.ttl_jitter", "groups.g.downstream_max_age"]);
    let needs_restart = json!(["node.listen"]);
    for changed in [changed, json!([])] {
        let response = node.post_admin("/v1/reload").await;
        assert_eq!(response.json(), json!({"changed": changed, "needs_restart": needs_restart}));
    }
    let response = node.send(get_key("after")).await;
    let ttl_left_ms: u64 = response.header("larder-ttl-ms").parse().unwrap();
    assert!((3_500_000..=3_600_000).contains(&ttl_left_ms), "{ttl_left_ms}");
    assert_eq!(response.header("cache-control"), "max-age=5");
    let settings = &node.send(get("/v1/groups")).await.json()["groups"][0]["settings"];
    assert_eq!((&settings["ttl_ms"], &settings["capacity_bytes"]), (&json!(3_600_000), &json!(1 << 20)));
}

#[tokio::test]
async fn invalid_reload_changes_nothing_and_reports_every_error() {
    let origin = Origin::start().await;
    let mut cluster = Cluster::start(TransportKind::Grpc, 2, &origin.group("")).await;
    cluster.set_member_list(0, "a");
    let node = &cluster[0];
    node.rewrite_config(&format!("node.workers = -1\n[groups.{GROUP}]\nttl = '1h'\ncapacity = 'lots'\n"));
    let response = node.post_admin("/v1/reload").await;
    assert_eq!(response.problem(), (400, "bad-configuration".to_owned()));
    let detail = response.json()["detail"].as_str().unwrap().to_owned();
    for expected in ["larder.toml, line 1: node.workers: expected", "line 4: groups.g.capacity: expected"] {
        assert!(detail.contains(expected), "{expected} is not in {detail}");
    }
    node.signal(Signal::HUP);
    wait_for_log(node, "line 4: groups.g.capacity", 2).await;
    assert_eq!(node.send(get("/v1/cluster")).await.json()["members"].as_array().unwrap().len(), 2);
    assert_eq!(node.send(get("/v1/groups")).await.json()["groups"][0]["settings"]["ttl_ms"], 300_000);
    assert_eq!(node.send(get_key("k")).await.text(), origin_value("k"));
}

#[tokio::test]
async fn reload_adds_and_removes_groups_but_none_with_unflushed_writes() {
    let sink = Sink::start().await;
    let dir = tempfile::tempdir().unwrap();
    let without = format!("{FREE_PORTS}data_dir = {:?}\n[groups.kept]\n", dir.path());
    let (node, kept) = (Daemon::start(&without).await, "/v1/groups/kept/keys/k");
    assert_eq!(node.send(request(Method::PUT, kept, &[], "v")).await.status, 204);
    let regrouped = json!({"changed": ["groups.g"], "needs_restart": []});
    for value in ["first", "second"] {
        sink.set_mode(SinkMode::Failing);
        node.rewrite_config(&format!("{without}{}", sink.group("write_delay = '0s'")));
        assert_eq!(node.post_admin("/v1/reload").await.json(), regrouped);
        assert_eq!(node.send(put_key("k", value)).await.status, 204);

        node.rewrite_config(&without);
        let refusal = node.post_admin("/v1/reload").await;
        assert!(refusal.status == 400 && refusal.text().contains("1 unflushed"), "{refusal:?}");
        sink.set_mode(SinkMode::Healthy);
        wait_for_metric(&node, "larder_write_behind_pending", 0).await;
        assert_eq!(node.post_admin("/v1/reload").await.json(), regrouped);
        assert_eq!(node.send(get_key("k")).await.problem(), (404, "unknown-group".to_owned()));
        assert_eq!(sink.row("k").unwrap(), value);
    }
    node.rewrite_config(FREE_PORTS);
    assert_eq!(node.post_admin("/v1/reload").await.json()["changed"], json!([]));
    assert_eq!(node.send(get(kept)).await.text(), "v");
}

#[tokio::test]
async fn tracing_table_needs_a_restart_even_with_only_its_defaults() {
    let node = Daemon::start(FREE_PORTS).await;
    node.rewrite_config(&format!("{FREE_PORTS}[tracing]"));
    assert_eq!(node.post_admin("/v1/reload").await.json(), json!({"changed": [], "needs_restart": ["tracing"]}));
}
