//! Measures how nodes joining and leaving under load affect the origin and the clients.

pub(crate) mod fleet;
mod paused_node;

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use http::Method;
use larder_testkit::http::{
    client::{GROUP, key_path, request, send_request, within},
    moves::{ExtraLoads, moved_keys, owners},
    origin::Origin,
    traffic::{Traffic, TrafficPlan, TrafficReport},
};
use rustix::process::Signal;

use self::fleet::Fleet;
use crate::process::Daemon;

/// The number of keys for which the guarantee is stated.
const KEYS_LEN: usize = 20_000;

/// Few enough keys that a restarted node's share is requested within seconds.
const ROLLING_RESTART_KEYS: usize = 2_000;

/// The batch size and the number of concurrent requests in a sweep.
const SWEEP_BATCH_LEN: usize = 100;
const SWEEP_CONCURRENCY: usize = 2;

/// The node's `drain_timeout`, plus slack for a busy machine.
const LEAVE_TIME_MAX: Duration = Duration::from_secs(15);

/// The default request timeout.
const DEADLINE: Duration = Duration::from_secs(10);

/// The lowest acceptable hit ratio in any one-second window.
const HIT_RATIO_MIN: f64 = 0.95;

fn keys(len: usize) -> Vec<String> {
    (0..len).map(|number| format!("key{number}")).collect()
}

/// Gets every key once, round-robin over the nodes, and asserts that all are found.
async fn sweep(fleet: &Fleet, keys: &[String]) {
    let addresses = fleet.iter().map(|node| node.client_address).cycle();
    let get_many = async |(address, keys): (_, &[String])| {
        let body = serde_json::json!({ "keys": keys }).to_string();
        let response = send_request(address, request(Method::POST, &format!("/v1/groups/{GROUP}/get-many"), &[], body))
            .await
            .unwrap();
        let response = response.json();
        assert_eq!(
            response["values"].as_object().map_or(0, |values| values.len()),
            keys.len(),
            "{}",
            response["errors"]
        );
    };
    stream::iter(addresses.zip(keys.chunks(SWEEP_BATCH_LEN))).for_each_concurrent(SWEEP_CONCURRENCY, get_many).await;
}

/// Starts background traffic to all nodes.
fn start_traffic(fleet: &Fleet, origin: &Arc<Origin>, keys: &[String]) -> Traffic {
    let plan = TrafficPlan {
        keys: keys.to_vec(),
        callers: 8,
        pause: Duration::from_millis(25),
        path: |key| key_path(key),
        window: Duration::from_secs(1),
    };
    Traffic::start(plan, fleet.iter().map(|node| node.client_address), origin)
}

/// Asserts that every get succeeded on its first attempt.
fn assert_undisturbed(report: &TrafficReport) {
    let TrafficReport { unreached, refused, .. } = report;
    assert!(*unreached == 0 && refused.is_empty(), "{unreached} unreached; {refused:?}");
}

async fn stop(node: &Daemon) {
    node.signal(Signal::TERM);
    assert_eq!(within(LEAVE_TIME_MAX, "shutdown", node.exit_code()).await, Some(0));
}

/// Starts three nodes and loads every key.
async fn start_three_nodes(origin: &Origin, keys: &[String]) -> Fleet {
    let fleet = Fleet::start(&["a", "b", "c"], &origin.group("")).await;
    sweep(&fleet, keys).await;
    assert_eq!(origin.request_count(), keys.len(), "each key is loaded once");
    fleet
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn joining_node_gets_its_keys_by_handoff_not_from_the_origin() {
    let (origin, keys) = (Arc::new(Origin::start().await), keys(KEYS_LEN));
    let mut fleet = start_three_nodes(&origin, &keys).await;
    let traffic = start_traffic(&fleet, &origin, &keys);
    let joined = fleet.add("d").await.client_address;
    traffic.add_node(joined);
    sweep(&fleet, &keys).await;
    assert_undisturbed(&traffic.stop().await);
    let moved = moved_keys(&keys, &owners(&keys, &["a", "b", "c"]), &owners(&keys, &["a", "b", "c", "d"]));
    let excess = ExtraLoads::count(&origin, &moved);
    assert!(excess.total() * 100 <= moved.len(), "{excess:?} of {} keys that moved", moved.len());
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn draining_node_hands_off_its_keys_without_origin_loads() {
    let (origin, keys) = (Arc::new(Origin::start().await), keys(KEYS_LEN));
    let mut fleet = start_three_nodes(&origin, &keys).await;
    let traffic = start_traffic(&fleet, &origin, &keys);
    let leaving = fleet.remove("c");
    stop(&leaving).await;
    traffic.remove_node(leaving.client_address);
    fleet.wait_for_view().await;
    sweep(&fleet, &keys).await;
    let TrafficReport { refused, failed, .. } = traffic.stop().await;
    assert!(refused.is_empty() && failed.is_empty(), "{refused:?}");
    let moved = moved_keys(&keys, &owners(&keys, &["a", "b", "c"]), &owners(&keys, &["a", "b"]));
    let excess = ExtraLoads::count(&origin, &moved);
    assert!(excess.total() * 100 <= moved.len(), "{excess:?} of {} keys that moved", moved.len());
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn crashed_nodes_keys_are_reloaded_once_and_no_get_fails() {
    let (origin, keys) = (Arc::new(Origin::start().await), keys(KEYS_LEN));
    let mut fleet = start_three_nodes(&origin, &keys).await;
    let traffic = start_traffic(&fleet, &origin, &keys);
    let mut dead = fleet.remove("c");
    dead.kill();
    traffic.remove_node(dead.client_address);
    fleet.wait_for_view().await;
    traffic.wait_for_in_flight().await;
    let by_stand_ins = origin.loads_by_key();
    sweep(&fleet, &keys).await;
    let TrafficReport { failed, slowest, .. } = traffic.stop().await;
    assert!(failed.is_empty(), "{failed:?}");
    assert!(slowest < DEADLINE, "a get took {slowest:?}");
    let moved = moved_keys(&keys, &owners(&keys, &["a", "b", "c"]), &owners(&keys, &["a", "b"]));
    let excess = ExtraLoads::count(&origin, &moved);
    assert!(excess.total() * 10 <= moved.len() * 11, "{excess:?} of {} keys that moved", moved.len());
    let reloaded = origin.loads_by_key().into_iter().filter(|(key, loads)| loads - by_stand_ins[key] > 1);
    let reloaded: Vec<_> = reloaded.collect();
    assert!(reloaded.is_empty(), "an owner loads each key once: {reloaded:?}");
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn a_rolling_restart_keeps_the_hit_ratio() {
    let (origin, keys) = (Arc::new(Origin::start().await), keys(ROLLING_RESTART_KEYS));
    let names = ["a", "b", "c", "d", "e"];
    let mut fleet = Fleet::start(&names, &origin.group("")).await;
    sweep(&fleet, &keys).await;
    let traffic = start_traffic(&fleet, &origin, &keys);
    for name in names {
        let leaving = fleet.remove(name);
        stop(&leaving).await;
        traffic.remove_node(leaving.client_address);
        let restarted = fleet.add(name).await.client_address;
        traffic.add_node(restarted);
    }
    traffic.wait_for_full_pass().await;
    let TrafficReport { refused, failed, windows, .. } = traffic.stop().await;
    assert!(refused.is_empty() && failed.is_empty(), "{refused:?}");
    let ratios: Vec<f64> = windows.iter().map(|window| window.hit_ratio()).collect();
    // All keys were preloaded, so without restarts every get would be a hit.
    assert!(ratios.iter().all(|ratio| *ratio >= HIT_RATIO_MIN), "{ratios:.3?}");
}
