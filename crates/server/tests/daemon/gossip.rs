//! Member discovery by gossip from a single seed address, and by DNS.

use std::{net::SocketAddr, time::Duration};

use futures_util::future::join_all;
use larder_testkit::{
    daemon::{Daemon, larder},
    http::{
        client::{get, get_key, origin_value, put_key, within},
        origin::Origin,
        traffic::Traffic,
    },
    loopback::ReservedPort,
    poll::{POLL_INTERVAL, poll_until},
};
use rustix::process::Signal;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::support::gossip_relays::GossipRelays;

/// How long a membership change may take to spread on a busy machine.
pub(crate) const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(20);

/// How long it may take all nodes to detect a crash.
const CRASH_TIME_MAX: Duration = Duration::from_secs(1);

pub(crate) const NAMES: [&str; 3] = ["a", "b", "c"];

const KEYS_LEN: usize = 60;

/// How long the views may take to converge after a partition heals.
const HEAL_TIME_MAX: Duration = Duration::from_secs(10);

/// Starts a node that uses `others` as seeds and loads from `origin`.
async fn join(name: &str, others: &[&Daemon], origin: &Origin) -> Daemon {
    join_with(name, others, &origin.group("")).await
}

/// Starts a node with the given groups that uses `others` as seeds.
pub(crate) async fn join_with(name: &str, others: &[&Daemon], groups: &str) -> Daemon {
    let seeds: Vec<SocketAddr> = others.iter().map(|other| other.gossip_address.unwrap()).collect();
    Daemon::start(&gossip_config(name, EPHEMERAL_LISTENERS, "127.0.0.1:0", &seeds, groups)).await
}

/// Starts the nodes `a`, `b` and `c` in turn, and waits until their views agree and their slots are claimed.
pub(crate) async fn start_three_nodes(groups: &str) -> [Daemon; 3] {
    let a = join_with("a", &[], groups).await;
    let b = join_with("b", &[&a], groups).await;
    let c = join_with("c", &[&a], groups).await;
    wait_for_members(&[&a, &b, &c], &NAMES).await;
    wait_until_settled(&[&a, &b, &c]).await;
    [a, b, c]
}

/// Starts the first node of a new cluster.
pub(crate) async fn start_first_node(name: &str) -> Daemon {
    Daemon::start_with_flags(&gossip_config(name, EPHEMERAL_LISTENERS, "127.0.0.1:0", &[], ""), &["--first-start"])
        .await
}

/// Listener settings that pick free loopback ports.
const EPHEMERAL_LISTENERS: &str = "listen = \"127.0.0.1:0\"\npeer = \"127.0.0.1:0\"";

/// The line that a cluster with a gossip key needs.
pub(crate) const CLUSTER_NAME: &str = "name = 'shop'\n";

/// The line with which any number of nodes serve.
pub(crate) const NO_QUORUM: &str = "min_members = 1\n";

/// Starts a node that gossips at `gossip`. `node` holds extra lines for the `[node]` section.
pub(crate) async fn start(name: &str, node: &str, gossip: &str, seeds: &[SocketAddr], groups: &str) -> Daemon {
    Daemon::start(&gossip_config(name, node, gossip, seeds, groups)).await
}

/// Returns the configuration of a gossip node. It has no quorum, unless `groups` begins with one.
pub(crate) fn gossip_config(name: &str, node: &str, gossip: &str, seeds: &[SocketAddr], groups: &str) -> String {
    let seeds: Vec<String> = seeds.iter().map(SocketAddr::to_string).collect();
    let key = gossip_key();
    let quorum = if groups.starts_with("min_members") { "" } else { NO_QUORUM };
    format!(
        "[node]\nname = \"{name}\"\nadmin = \"127.0.0.1:0\"\n{node}\n\
         [cluster]\ndiscovery = \"gossip\"\ngossip = \"{gossip}\"\nseeds = {seeds:?}\n\
         gossip_key = \"{key}\"\n{CLUSTER_NAME}{quorum}{groups}"
    )
}

/// Returns a key that no other test process has. Another test may get the port of a stopped node, and with the same key
/// the two clusters would merge.
fn gossip_key() -> String {
    format!("{:08}BgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=", std::process::id())
}

/// Returns the name, state and slot count of each member in a node's view.
async fn members(node: &Daemon) -> Vec<(String, String, u64)> {
    let cluster = node.send(get("/v1/cluster")).await.json();
    let read = |member: &Value| {
        let text = |key: &str| member[key].as_str().unwrap().to_owned();
        (text("name"), text("state"), member["slots"].as_u64().unwrap())
    };
    cluster["members"].as_array().unwrap().iter().map(read).collect()
}

/// Waits until each node's view contains exactly `names`, all serving. Returns the elapsed time.
pub(crate) async fn wait_for_members(nodes: &[&Daemon], names: &[&str]) -> Duration {
    wait_for_members_within(CONVERGENCE_TIMEOUT, nodes, names).await
}

pub(crate) async fn wait_for_members_within(timeout: Duration, nodes: &[&Daemon], names: &[&str]) -> Duration {
    let start = Instant::now();
    for node in nodes {
        let converged = async {
            loop {
                let members = members(node).await;
                let is_serving = members.iter().all(|(_, state, slots)| state == "serving" && *slots > 0);
                if is_serving && members.iter().map(|(name, ..)| name).eq(names) {
                    return;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        within(timeout, "view convergence", converged).await;
    }
    start.elapsed()
}

/// Waits until each node has claimed its slots. Until then, a key's previous owner may load it too.
pub(crate) async fn wait_until_settled(nodes: &[&Daemon]) {
    for node in nodes {
        poll_until(CONVERGENCE_TIMEOUT, "a settled view", async || {
            node.send(get("/v1/cluster")).await.json()["view"]["settled"] == true
        })
        .await;
    }
}

pub(crate) fn keys() -> impl Iterator<Item = String> {
    (0..KEYS_LEN).map(|number| format!("key{number}"))
}

/// Gets every key from every node, retrying each get once. Returns the number of retries.
pub(crate) async fn get_all_keys(nodes: &[&Daemon]) -> usize {
    let mut failed = 0;
    for key in keys() {
        for node in nodes {
            let mut response = node.send(get_key(&key)).await;
            if response.status != 200 {
                failed += 1;
                response = node.send(get_key(&key)).await;
            }
            assert_eq!((response.status, response.text()), (200, &*origin_value(&key)), "{key}");
        }
    }
    failed
}

#[tokio::test]
async fn gossip_nodes_share_the_keys_and_rebalance_on_join() {
    let origin = Origin::start().await;
    let [a, b, c] = start_three_nodes(&origin.group("")).await;
    assert_eq!(get_all_keys(&[&a, &b, &c]).await, 0);
    assert!(keys().all(|key| origin.loads(key) == 1), "each key has one owner");
    // Join through a different seed than the others did.
    let d = join("d", &[&c], &origin).await;
    wait_for_members(&[&a, &b, &c, &d], &["a", "b", "c", "d"]).await;
    assert_eq!(get_all_keys(&[&a, &b, &c, &d]).await, 0);
    assert!(d.metric("larder_owned_slots").await > 3_000);
    assert!(keys().map(|key| origin.loads(key)).sum::<usize>() < KEYS_LEN * 2);
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn killed_node_is_removed_from_all_views_and_no_get_fails() {
    let origin = Origin::start().await;
    let [a, b, mut c] = start_three_nodes(&origin.group("")).await;
    get_all_keys(&[&a, &b, &c]).await;
    c.kill();
    let nodes = [&a, &b];
    let (removal_time, _failed) = tokio::join!(wait_for_members(&nodes, &["a", "b"]), get_all_keys(&nodes));
    assert!(removal_time <= CRASH_TIME_MAX, "it took {removal_time:?}");
    assert_eq!(get_all_keys(&nodes).await, 0);
    // The killed node's name can be reused, even at another address.
    let c = join("c", &[&b], &origin).await;
    wait_for_members(&[&a, &b, &c], &["a", "b", "c"]).await;
}

/// Silence alone would take longer to remove the node than any request waits.
#[tokio::test]
async fn requests_for_a_killed_nodes_keys_wait_for_its_successor() {
    let [a, b, mut c] = start_three_nodes("gossip_timeout = '20s'\n[groups.g]").await;
    c.kill();
    let keys: Vec<_> = keys().collect();
    for response in join_all(keys.iter().map(|key| a.send(get_key(key)))).await {
        assert_eq!(response.status, 404, "{response:?}");
    }
    for key in &keys {
        assert_eq!(b.send(put_key(key, "v")).await.status, 204, "{key}");
    }
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn terminated_node_announces_its_departure() {
    let origin = Origin::start().await;
    let a = join("a", &[], &origin).await;
    let b = join("b", &[&a], &origin).await;
    wait_for_members(&[&a, &b], &["a", "b"]).await;
    b.signal(Signal::TERM);
    let removal_time = wait_for_members(&[&a], &["a"]).await;
    assert!(
        removal_time < Duration::from_millis(2_500),
        "removal should not need the failure detector: {removal_time:?}"
    );
    assert_eq!(b.exit_code().await, Some(0));
    assert_eq!(get_all_keys(&[&a]).await, 0);
}

#[tokio::test]
async fn node_with_a_duplicate_name_fails_to_start() {
    let origin = Origin::start().await;
    let a = join("a", &[], &origin).await;
    let b = join("b", &[&a], &origin).await;
    let seed = a.gossip_address.unwrap().to_string();
    let args = ["serve", "--listen", "127.0.0.1:0", "--peer", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--join", &seed];
    let key = format!("cluster.gossip_key={}", gossip_key());
    let mut duplicate = larder();
    duplicate.args(args).args(["--min-members=1", "--set=cluster.name=shop"]).args([
        "--set",
        "node.name=b",
        "--set",
        "cluster.gossip=127.0.0.1:0",
        "--set",
        &key,
    ]);
    let output = tokio::task::spawn_blocking(move || duplicate.output().unwrap());
    let output = within(CONVERGENCE_TIMEOUT, "the refusal", output).await.unwrap();
    assert_eq!(output.status.code(), Some(1));
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(stderr.contains("a live member is named \"b\" already: give this node another name"), "{stderr}");
    wait_for_members(&[&a, &b], &["a", "b"]).await;
}

/// The node recognizes its own DNS record by its address.
#[tokio::test]
#[ignore = "needs resolver"]
async fn a_node_finds_itself_under_a_dns_name() {
    let origin = Origin::start().await;
    let port = ReservedPort::reserve();
    let peer = port.address();
    let config = format!(
        "[node]\nlisten = \"127.0.0.1:0\"\npeer = \"{peer}\"\nadmin = \"127.0.0.1:0\"\n\
         [cluster]\n{NO_QUORUM}discovery = \"dns\"\ndns_name = \"localhost:{}\"\n{}",
        peer.port(),
        origin.group("")
    );
    let node = Daemon::start(&config).await;
    let peer = peer.to_string();
    wait_for_members(&[&node], &[&peer]).await;
    assert_eq!(get_all_keys(&[&node]).await, 0);
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn both_sides_of_a_partition_serve_and_converge_after_healing() {
    let origin = Origin::start().await;
    let relays = GossipRelays::start(4).await;
    let mut nodes = Vec::new();
    for (index, name) in ["a", "b", "c", "d"].into_iter().enumerate() {
        let seeds = [0, 2].map(|index| relays.advertised(index));
        let gossip = relays.bind_address(index).to_string();
        nodes.push(start(name, &relays.listeners(index), &gossip, &seeds, &origin.group("")).await);
    }
    let all: Vec<&Daemon> = nodes.iter().collect();
    wait_for_members(&all, &["a", "b", "c", "d"]).await;
    assert_eq!(get_all_keys(&all).await, 0);
    let load = Traffic::with_new_keys(&all, keys(), &origin);
    let (one, other) = all.split_at(2);
    relays.partition();
    tokio::join!(wait_for_members(one, &["a", "b"]), wait_for_members(other, &["c", "d"]));
    assert_eq!(get_all_keys(&all).await, 0);
    assert!(keys().map(|key| origin.loads(key)).sum::<usize>() < KEYS_LEN * 3, "each side should retain its entries");
    relays.heal();
    let healed = wait_for_members(&all, &["a", "b", "c", "d"]).await;
    assert!(healed <= HEAL_TIME_MAX, "it took {healed:?}");
    assert_eq!(get_all_keys(&all).await, 0);
    load.stop().await.assert_undisturbed();
    assert!(origin.loads_by_key().len() > 100, "too few keys were requested");
}
