//! Rolling upgrades: old nodes restart one by one as current ones while clients use the cluster.
//!
//! A restart may lose data by design. With a static member list, for example, no other node takes over the stopped
//! node's entries and locks. Each test therefore also restarts old nodes as old ones, and compares the losses.

mod followed;
mod import;
mod required_keys;

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use http::Method;
use larder_testkit::{
    daemon::binary,
    http::client::{HttpResponse, request, send_request, within},
    poll::{POLL_INTERVAL, poll_until},
    pool::ClientControl,
};
use rustix::process::Signal;
use serde_json::json;
use tempfile::TempDir;
use tokio::{
    task::JoinSet,
    time::{Instant, interval},
};

use crate::{
    cluster::{Cluster, TransportKind},
    copies::{GROUP_WITH_COPIES, RedisWriters, assert_values},
    gossip::{NAMES, wait_until_settled},
    locks::services::{acquire_request, parse_grant, renew_request},
    support::{
        checker::Checker,
        redis_client::{REDIS_PORT, RedisClient, SHARDED_DATABASES},
        sink::{Sink, SinkMode},
    },
};

const GROUPS: [&str; 3] = ["plain", "through", "behind"];

/// The size of each batch of keys or locks: enough that each node owns some.
const BATCH_LEN: usize = 24;

/// Large enough to travel in chunks.
const LARGE_VALUE_LEN: usize = 300_000;

/// The longest that the API allows.
const LOCK_TTL: Duration = Duration::from_secs(60);

const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);

/// How long a node may take to exit, or a key may stay unavailable after a restart.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a starting node waits for silent peers and then for copies.
const READY_TIME_MAX: Duration = Duration::from_secs(10 + 30);

#[tokio::test]
#[ignore = "run by `cargo xtask upgrade`, with an old binary"]
async fn gossip_cluster_loses_no_more_in_an_upgrade_than_in_a_restart() {
    compare_with_control(Discovery::Gossip, Signal::TERM).await;
}

#[tokio::test]
#[ignore = "run by `cargo xtask upgrade`, with an old binary"]
async fn static_cluster_loses_no_more_in_an_upgrade_than_in_a_restart() {
    compare_with_control(Discovery::Static, Signal::TERM).await;
}

#[tokio::test]
#[ignore = "run by `cargo xtask upgrade`, with an old binary"]
async fn killed_nodes_lose_no_more_in_an_upgrade_than_in_a_restart() {
    compare_with_control(Discovery::Static, Signal::KILL).await;
}

#[tokio::test]
#[ignore = "run by `cargo xtask upgrade`, with an old binary"]
async fn hashes_stay_readable_and_writable_on_both_builds() {
    let (old, data) = (old_binary(), tempfile::tempdir().unwrap());
    let mut cluster = Cluster::configure_gossip(3, &format!("{REDIS_PORT}{SHARDED_DATABASES}"), data.path()).await;
    start_in_turn(&mut cluster, &old).await;
    // Every other hash is large enough to be sorted and indexed.
    let (mut counts, len_of) = ([0; BATCH_LEN], |hash: usize| [3, 600][hash % 2]);
    let mut client = RedisClient::connect(&cluster[0]).await;
    for hash in 0..BATCH_LEN {
        let fields = String::from_iter((0..len_of(hash)).map(|field| format!(" {field} 0")));
        assert_eq!(client.call(&format!("HSET h{hash}{fields}")).await, format!(":{}", len_of(hash)));
    }
    let mut use_all = async |client: &mut RedisClient| {
        for (hash, count) in counts.iter_mut().enumerate() {
            assert_eq!(client.call(&format!("HGET h{hash} 2")).await, count.to_string());
            *count += 1;
            assert_eq!(client.call(&format!("HINCRBY h{hash} 2 1")).await, format!(":{count}"));
            assert_eq!(client.call(&format!("HLEN h{hash}")).await, format!(":{}", len_of(hash)));
        }
    };
    cluster.binary = Some(binary());
    for index in 0..3 {
        let mut client = RedisClient::connect(&cluster[(index + 1) % 3]).await;
        let control = ClientControl::default();
        let load = async {
            while control.is_running() {
                use_all(&mut client).await;
            }
        };
        let restart = async {
            cluster.stop(index, RECOVERY_TIMEOUT).await;
            cluster.restart(index).await;
            cluster.settle().await;
        };
        control.run_during(load, restart).await;
        for node in cluster.iter() {
            use_all(&mut RedisClient::connect(node).await).await;
        }
    }
}

#[tokio::test]
#[ignore = "run by `cargo xtask upgrade`, with an old binary"]
async fn group_with_copies_loses_nothing_in_an_upgrade_and_a_rollback() {
    let (old, data) = (old_binary(), tempfile::tempdir().unwrap());
    let mut cluster = Cluster::configure_gossip(3, &format!("{REDIS_PORT}{GROUP_WITH_COPIES}"), data.path()).await;
    start_in_turn(&mut cluster, &old).await;
    let mut writers = RedisWriters::start(&cluster, fastrand::Rng::with_seed(1)).await;
    for to in [binary(), old] {
        cluster.binary = Some(to);
        for index in 0..3 {
            cluster.stop(index, RECOVERY_TIMEOUT).await;
            cluster.restart(index).await;
            writers.add(&cluster[index]).await;
        }
        for node in cluster.iter() {
            assert_eq!(node.metric("larder_lost_slots_total").await, 0, "{}", node.stderr());
        }
    }
    assert_values(&cluster[0], &writers.stop().await).await;
}

fn old_binary() -> PathBuf {
    env::var_os("LARDER_OLD_BINARY").expect("LARDER_OLD_BINARY names the old binary").into()
}

/// Starts the nodes of a new cluster as `build`, one after the other.
async fn start_in_turn(cluster: &mut Cluster, build: &Path) {
    cluster.binary = Some(build.to_owned());
    for index in 0..3 {
        cluster.start_nodes(&[index], &["--first-start"]).await;
    }
    cluster.settle().await;
}

async fn compare_with_control(discovery: Discovery, stop: Signal) {
    let old = old_binary();
    let control = restart_all(discovery, stop, &old, &old).await;
    let upgrade = restart_all(discovery, stop, &old, &binary()).await;
    for (what, control, upgrade) in
        [("entries without an origin", control.entries, upgrade.entries), ("locks", control.locks, upgrade.locks)]
    {
        eprintln!("lost {what}: {} in the restart, {} in the upgrade", control.len(), upgrade.len());
        assert!(upgrade.len() <= control.len(), "only the upgrade lost {:?}", upgrade.difference(&control));
    }
}

/// Starts a cluster of `from` and restarts each node as `to`.
async fn restart_all(discovery: Discovery, stop: Signal, from: &Path, to: &Path) -> Losses {
    let storage = Storage::start().await;
    let (groups, data) = (storage.groups(), storage.data.path());
    let mut cluster = match discovery {
        Discovery::Gossip => Cluster::configure_gossip(3, &groups, data).await,
        Discovery::Static => Cluster::configure_static(TransportKind::Grpc, &["abc"; 3], "", &groups, Some(data)),
    };
    cluster.binary = Some(from.to_owned());
    // Old builds may refuse locks for a minute if gossip merges three nodes at once.
    for together in [0, 1, 2].chunks(if matches!(discovery, Discovery::Gossip) { 1 } else { 3 }) {
        cluster.start_nodes(together, &["--first-start"]).await;
        wait_until_settled(&Vec::from_iter(cluster.iter())).await;
    }
    cluster.binary = Some(to.to_owned());
    let mut clients = Workload::default();
    let mut addresses = settle(&cluster).await;
    clients.acquire_locks(addresses[0]).await;
    for (index, name) in NAMES.into_iter().enumerate() {
        // This node stays up until the next round.
        let mut holder = JoinSet::new();
        holder.spawn(keep_renewing(addresses[(index + 1) % 3], clients.locks.clone()));
        clients.write_batch(&addresses, name).await;
        clients.invalidate_tags(&addresses, name, &storage).await;
        addresses.remove(index);
        let restart = async {
            cluster[index].signal(stop);
            within(RECOVERY_TIMEOUT, "the exit", cluster[index].exit_code()).await;
            // An upgraded node also turns copies on, among peers that keep none.
            let flags: &[&str] = if to == from { &[] } else { &["--set", "groups.plain.copies=2"] };
            let node = cluster.spawn(index, flags).listening().await;
            poll_until(READY_TIME_MAX, "becoming ready", async || node.readiness_status().await == 200).await;
            cluster.adopt(index, node);
            settle(&cluster).await
        };
        let control = ClientControl::default();
        ((), addresses) = control.run_during(clients.keep_writing(&control, &addresses, name), restart).await;
        clients.check_locks(&addresses).await;
        clients.check_keys(&addresses).await;
        assert!(holder.try_join_next().is_none(), "the renewals stopped");
    }
    clients.check_origins(&storage).await;
    let keys = clients.checkers.values().flat_map(Checker::keys).count();
    eprintln!("{keys} keys and {} locks checked with {}", clients.locks.len(), to.display());
    clients.losses
}

/// Waits until all nodes serve their slots, and returns their client addresses.
async fn settle(cluster: &Cluster) -> Vec<SocketAddr> {
    cluster.settle().await;
    cluster.iter().map(|node| node.client_address).collect()
}

#[derive(Clone, Copy)]
enum Discovery {
    Gossip,
    Static,
}

/// The origins and data directories, which outlive the nodes.
struct Storage {
    through: Arc<Sink>,
    /// Fails until the last node has restarted, so that every record must survive in the journals.
    behind: Arc<Sink>,
    data: TempDir,
}

impl Storage {
    async fn start() -> Self {
        let (through, behind) = (Sink::start().await, Sink::start().await);
        behind.set_mode(SinkMode::Failing);
        Self { through, behind, data: tempfile::tempdir().unwrap() }
    }

    /// Returns each origin with the name of its group, which is also the group's write mode.
    fn origins(&self) -> [(&str, &Sink); 2] {
        [("through", &self.through), ("behind", &self.behind)]
    }

    fn groups(&self) -> String {
        let groups = self.origins().map(|(mode, sink)| {
            let url = format!("http://{}/{{key}}", sink.address);
            format!("[groups.{mode}]\nwrite = '{mode}'\norigin = {{ kind = 'http', url = '{url}' }}\n")
        });
        format!("[groups.plain]\n{}", groups.concat())
    }
}

/// The losses that a restart may cause. Any other loss fails the test immediately.
#[derive(Default)]
struct Losses {
    entries: BTreeSet<String>,
    locks: BTreeSet<String>,
}

/// Uses the cluster and remembers everything that it acknowledged.
#[derive(Default)]
struct Workload {
    /// The writes to each group.
    checkers: BTreeMap<&'static str, Checker>,
    /// The name and token of each lock.
    locks: Vec<(String, String)>,
    losses: Losses,
}

impl Workload {
    fn record(&mut self, group: &'static str, key: &str, value: Option<&str>) {
        self.checkers.entry(group).or_default().record(key, value.map(str::to_owned));
    }

    async fn acquire_locks(&mut self, node: SocketAddr) {
        for name in (0..BATCH_LEN).map(|number| format!("lock{number}")) {
            let response = send_request(node, acquire_request(&name, LOCK_TTL, RECOVERY_TIMEOUT)).await.unwrap();
            self.locks.push((name, parse_grant(&response).0));
        }
    }

    /// Writes new keys in each group, and overwrites each through another node.
    async fn write_batch(&mut self, nodes: &[SocketAddr], batch: &str) {
        for group in GROUPS {
            for number in 0..BATCH_LEN {
                let key = format!("{batch}-{number}");
                let value = key.clone() + &"x".repeat(if number % 5 == 0 { LARGE_VALUE_LEN } else { 0 });
                put(nodes[number % 3], group, &key, "overwritten", "kept").await;
                put(nodes[(number + 1) % 3], group, &key, &value, "kept").await;
                self.record(group, &key, Some(&value));
            }
        }
    }

    /// Has each node invalidate a tag whose entries are spread over the cluster.
    async fn invalidate_tags(&mut self, nodes: &[SocketAddr], batch: &str, storage: &Storage) {
        for (index, node) in nodes.iter().enumerate() {
            let tag = format!("{batch}-tag{index}");
            for (group, value) in [("plain", None), ("through", Some("reloaded"))] {
                for number in 0..BATCH_LEN {
                    let key = format!("{tag}-{number}");
                    put(nodes[number % 3], group, &key, "invalidated", &tag).await;
                    if let Some(value) = value {
                        storage.through.set(&key, value);
                    }
                    self.record(group, &key, value);
                }
                let (path, body) = (format!("/v1/groups/{group}/invalidate"), json!({ "tags": [tag] }).to_string());
                let response = send_when_available(*node, Method::POST, &path, &[], &body).await;
                assert_eq!(response.status, 204, "{response:?}");
            }
        }
    }

    /// Writes to the groups with an origin until stopped. A write may fail, but not be acknowledged and then lost.
    async fn keep_writing(&mut self, control: &ClientControl, nodes: &[SocketAddr], batch: &str) {
        let mut pace = interval(5 * POLL_INTERVAL);
        for (number, node) in control.steps().zip(nodes.iter().cycle()) {
            pace.tick().await;
            for group in ["through", "behind"] {
                let key = format!("{batch}-during{number}");
                let put = request(Method::PUT, &path(group, &key), &[], key.clone());
                let response = send_request(*node, put).await.unwrap();
                assert!(matches!(response.status, 204 | 503 | 504), "{response:?}");
                if response.status == 204 {
                    self.record(group, &key, Some(&key));
                }
            }
        }
    }

    /// Reads every key through every node.
    async fn check_keys(&mut self, nodes: &[SocketAddr]) {
        for group in GROUPS {
            let checker = &self.checkers[group];
            for key in checker.keys() {
                for node in nodes {
                    let response = send_when_available(*node, Method::GET, &path(group, &key), &[], "").await;
                    assert!(matches!(response.status, 200 | 404), "{group}/{key} through {node}: {response:?}");
                    let found = (response.status == 200).then(|| response.text());
                    if let Err(fault) = checker.check(&key, found) {
                        let is_tolerated = group == "plain" && found.is_none();
                        assert!(is_tolerated, "in {group} through {node}: {fault}");
                        self.losses.entries.insert(key.clone());
                    }
                }
            }
        }
    }

    /// Renews every lock through every node, and checks that no other client can acquire it.
    async fn check_locks(&mut self, nodes: &[SocketAddr]) {
        for (name, token) in &self.locks {
            // A lock that was lost earlier may have expired by now.
            if self.losses.locks.contains(name) {
                continue;
            }
            for node in nodes {
                let rival = send_request(*node, acquire_request(name, LOCK_TTL, Duration::ZERO)).await.unwrap();
                assert!(matches!(rival.status, 409 | 503), "{name} has a second holder: {rival:?}");
                if send_request(*node, renew_request(name, token)).await.unwrap().status != 200 {
                    self.losses.locks.insert(name.clone());
                }
            }
        }
    }

    async fn check_origins(&self, storage: &Storage) {
        storage.behind.set_mode(SinkMode::Healthy);
        for (group, sink) in storage.origins() {
            let checker = &self.checkers[group];
            checker.wait_for_origin(sink, &checker.keys()).await;
            sink.assert_in_order();
        }
    }
}

/// Keeps the locks from expiring. [`Workload::check_locks`] decides whether one is lost.
async fn keep_renewing(node: SocketAddr, locks: Vec<(String, String)>) {
    let mut pace = interval(RENEWAL_INTERVAL);
    loop {
        pace.tick().await;
        for response in join_all(locks.iter().map(|(name, token)| send_request(node, renew_request(name, token)))).await
        {
            let response = response.unwrap();
            assert!(matches!(response.status, 200 | 409 | 503 | 504), "{response:?}");
        }
    }
}

fn path(group: &str, key: &str) -> String {
    format!("/v1/groups/{group}/keys/{key}")
}

async fn put(node: SocketAddr, group: &str, key: &str, value: &str, tag: &str) {
    let response = send_when_available(node, Method::PUT, &path(group, key), &[("larder-tags", tag)], value).await;
    assert_eq!(response.status, 204, "{group}/{key}: {response:?}");
}

/// Repeats a request while the node responds with 503, as it does until it has reconnected and recovered its records.
async fn send_when_available(
    node: SocketAddr,
    method: Method,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> HttpResponse {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    let mut pace = interval(POLL_INTERVAL);
    loop {
        let response = send_request(node, request(method.clone(), path, headers, body.to_owned())).await.unwrap();
        if response.status != 503 || pace.tick().await >= deadline {
            return response;
        }
    }
}
