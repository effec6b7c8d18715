//! Rolling upgrades: old nodes restart one by one as current ones while clients use the cluster.
//!
//! A restart may lose data by design. With a static member list, for example, no other node takes over the stopped
//! node's entries and locks. Each test therefore also restarts old nodes as old ones, and compares the losses.

use std::{
    cell::Cell,
    collections::BTreeSet,
    env,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use http::Method;
use larder_testkit::{
    daemon::{Daemon, binary, command_for, write_config},
    http::client::{HttpResponse, request, send_request, within},
    poll::{POLL_INTERVAL, poll_until},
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
    gossip::{NAMES, wait_for_members, wait_until_settled},
    locks::services::{acquire_request, parse_grant, renew_request},
    support::{
        redis_client::{REDIS_PORT, RedisClient},
        sink::{Sink, SinkMode},
    },
};

/// The size of each batch of keys or locks: enough that each node owns some.
const BATCH_LEN: usize = 24;

/// Large enough to travel in chunks, and too large to be pushed in a handoff.
const LARGE_VALUE_LEN: usize = 300_000;

/// The longest that the API allows.
const LOCK_TTL: Duration = Duration::from_secs(60);

const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);

/// How long a node may take to exit, or a key may stay unavailable after a restart.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a node waits for silent peers and then for copies. It waits for both beside 02def45, which does not say
/// when a handoff has ended.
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
    let help = command_for(&old).args(["serve", "--help"]).output().unwrap();
    if !String::from_utf8_lossy(&help.stdout).contains("--redis") {
        return eprintln!("the old build has no Redis port");
    }
    let (Cluster { configs, .. }, mut nodes) =
        (&Cluster::configure_gossip(3, REDIS_PORT, data.path()).await, Vec::new());
    for config in configs {
        nodes.push(Daemon::serve(&mut command_for(&old), config, &["--first-start"]).ready().await);
    }
    settle(&nodes).await;
    // Every other hash is large enough to be sorted and indexed.
    let (mut counts, len_of) = ([0; BATCH_LEN], |hash: usize| [3, 600][hash % 2]);
    let mut client = RedisClient::connect(&nodes[0]).await;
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
    for index in 0..3 {
        let (mut client, has_restarted) = (RedisClient::connect(&nodes[(index + 1) % 3]).await, Cell::new(false));
        let load = async {
            while !has_restarted.get() {
                use_all(&mut client).await;
            }
        };
        let restart = async {
            nodes[index].stop_within(RECOVERY_TIMEOUT).await;
            nodes[index] = Daemon::start(&configs[index]).await;
            settle(&nodes).await;
            has_restarted.set(true);
        };
        tokio::join!(load, restart);
        for node in &nodes {
            use_all(&mut RedisClient::connect(node).await).await;
        }
    }
}

#[tokio::test]
#[ignore = "run by `cargo xtask upgrade`, with an old binary"]
async fn group_with_copies_loses_nothing_in_an_upgrade_and_a_rollback() {
    let (old, data) = (old_binary(), tempfile::tempdir().unwrap());
    let Cluster { configs, .. } =
        &Cluster::configure_gossip(3, &format!("{REDIS_PORT}{GROUP_WITH_COPIES}"), data.path()).await;
    let (_dir, config_file) = write_config(&configs[0]);
    if !command_for(&old).args(["check", "--config", &config_file]).output().unwrap().status.success() {
        return eprintln!("the old build keeps no copies");
    }
    let mut nodes = Vec::new();
    for config in configs {
        nodes.push(Daemon::serve(&mut command_for(&old), config, &["--first-start"]).ready().await);
    }
    settle(&nodes).await;
    let mut writers = RedisWriters::start(&nodes, fastrand::Rng::with_seed(1)).await;
    for to in [binary(), old] {
        for index in 0..3 {
            nodes[index].stop_within(RECOVERY_TIMEOUT).await;
            nodes[index] = Daemon::serve(&mut command_for(&to), &configs[index], &[]).ready().await;
            writers.add(&nodes[index]).await;
        }
        for node in &nodes {
            assert_eq!(node.metric("larder_lost_slots_total").await, 0, "{}", node.stderr());
        }
    }
    assert_values(&nodes[0], &writers.stop().await).await;
}

fn old_binary() -> PathBuf {
    env::var_os("LARDER_OLD_BINARY").expect("LARDER_OLD_BINARY names the old binary").into()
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
    let Cluster { configs, .. } = &match discovery {
        Discovery::Gossip => Cluster::configure_gossip(3, &groups, data).await,
        Discovery::Static => Cluster::configure_static(TransportKind::Grpc, &["abc"; 3], "", &groups, Some(data)),
    };
    let mut nodes = Vec::new();
    // Old builds may refuse locks for a minute if gossip merges three nodes at once.
    for together in configs.chunks(if matches!(discovery, Discovery::Gossip) { 1 } else { 3 }) {
        let start = |config: &String| Daemon::serve(&mut command_for(from), config, &["--first-start"]).ready();
        nodes.extend(join_all(together.iter().map(start)).await);
        wait_until_settled(&Vec::from_iter(&nodes)).await;
    }
    let mut clients = Workload::default();
    let mut addresses = settle(&nodes).await;
    clients.acquire_locks(addresses[0]).await;
    for (index, name) in NAMES.into_iter().enumerate() {
        // This node stays up until the next round.
        let mut holder = JoinSet::new();
        holder.spawn(keep_renewing(addresses[(index + 1) % 3], clients.locks.clone()));
        clients.write_batch(&addresses, name).await;
        clients.invalidate_tags(&addresses, name, &storage).await;
        addresses.remove(index);
        let restart = async {
            nodes[index].signal(stop);
            within(RECOVERY_TIMEOUT, "the exit", nodes[index].exit_code()).await;
            // An upgraded node also turns copies on, among peers that know nothing of them.
            let flags: &[&str] = if to == from { &[] } else { &["--set", "groups.plain.copies=2"] };
            nodes[index] = Daemon::serve(&mut command_for(to), &configs[index], flags).listening().await;
            poll_until(READY_TIME_MAX, "becoming ready", async || nodes[index].readiness_status().await == 200).await;
            settle(&nodes).await
        };
        addresses = clients.write_during(&addresses, name, restart).await;
        clients.check_locks(&addresses).await;
        clients.check_keys(&addresses).await;
        assert!(holder.try_join_next().is_none(), "the renewals stopped");
    }
    clients.check_origins(&storage).await;
    eprintln!("{} keys and {} locks checked with {}", clients.keys.len(), clients.locks.len(), to.display());
    clients.losses
}

/// Waits until all nodes serve their slots, and returns their client addresses.
async fn settle(nodes: &[Daemon]) -> Vec<SocketAddr> {
    let nodes: Vec<&Daemon> = nodes.iter().collect();
    wait_for_members(&nodes, &NAMES).await;
    wait_until_settled(&nodes).await;
    nodes.iter().map(|node| node.client_address).collect()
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

/// A key and the value that a get must return.
struct ExpectedKey {
    group: &'static str,
    key: String,
    value: Option<String>,
}

/// Uses the cluster and remembers everything that it acknowledged.
#[derive(Default)]
struct Workload {
    keys: Vec<ExpectedKey>,
    /// The name and token of each lock.
    locks: Vec<(String, String)>,
    losses: Losses,
}

impl Workload {
    async fn acquire_locks(&mut self, node: SocketAddr) {
        for name in (0..BATCH_LEN).map(|number| format!("lock{number}")) {
            let response = send_request(node, acquire_request(&name, LOCK_TTL, RECOVERY_TIMEOUT)).await.unwrap();
            self.locks.push((name, parse_grant(&response).0));
        }
    }

    /// Writes new keys in each group, and overwrites each through another node.
    async fn write_batch(&mut self, nodes: &[SocketAddr], batch: &str) {
        for group in ["plain", "through", "behind"] {
            for number in 0..BATCH_LEN {
                let key = format!("{batch}-{number}");
                let value = key.clone() + &"x".repeat(if number % 5 == 0 { LARGE_VALUE_LEN } else { 0 });
                put(nodes[number % 3], group, &key, "overwritten", "kept").await;
                put(nodes[(number + 1) % 3], group, &key, &value, "kept").await;
                self.keys.push(ExpectedKey { group, key, value: Some(value) });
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
                    self.keys.push(ExpectedKey { group, key, value: value.map(str::to_owned) });
                }
                let (path, body) = (format!("/v1/groups/{group}/invalidate"), json!({ "tags": [tag] }).to_string());
                let response = send_when_available(*node, Method::POST, &path, &[], &body).await;
                assert_eq!(response.status, 204, "{response:?}");
            }
        }
    }

    /// Writes to the groups with an origin until `restart` completes. A write may fail, but not be acknowledged and
    /// then lost.
    async fn write_during<T>(&mut self, nodes: &[SocketAddr], batch: &str, restart: impl Future<Output = T>) -> T {
        let is_done = Cell::new(false);
        let restart = async { (restart.await, is_done.set(true)).0 };
        let writes = async {
            let mut pace = interval(5 * POLL_INTERVAL);
            for (number, node) in nodes.iter().cycle().enumerate().take_while(|_| !is_done.get()) {
                pace.tick().await;
                for group in ["through", "behind"] {
                    let key = format!("{batch}-during{number}");
                    let put = request(Method::PUT, &path(group, &key), &[], key.clone());
                    let response = send_request(*node, put).await.unwrap();
                    assert!(matches!(response.status, 204 | 503 | 504), "{response:?}");
                    if response.status == 204 {
                        self.keys.push(ExpectedKey { group, value: Some(key.clone()), key });
                    }
                }
            }
        };
        tokio::join!(restart, writes).0
    }

    /// Reads every key through every node.
    async fn check_keys(&mut self, nodes: &[SocketAddr]) {
        for ExpectedKey { group, key, value } in &self.keys {
            for node in nodes {
                let response = send_when_available(*node, Method::GET, &path(group, key), &[], "").await;
                match (response.status, value) {
                    (200, Some(value)) if response.text() == value => {}
                    (404, None) => {}
                    (404, Some(_)) if *group == "plain" => drop(self.losses.entries.insert(key.clone())),
                    (status, _) => panic!("{group}/{key} through {node}: {status} {:.300}", response.text()),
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
            let keys = || self.keys.iter().filter(|expected| expected.group == group);
            sink.wait_for_rows(group, |rows| keys().all(|it| rows.get(&it.key) == it.value.as_ref())).await;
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
