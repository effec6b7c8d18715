//! The demo cluster: several daemons in one process that share an origin.

use std::{
    fmt::Write as _,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::{
    FutureExt,
    future::{BoxFuture, pending},
};
use larder::{
    LoadError,
    core::{self, stats::Source},
    untyped::{LoadRequest, Loaded, Loader},
};
use rusqlite::Connection;
use tempfile::TempDir;
use tokio::task::JoinSet;

use crate::{
    assemble::{Addresses, Listeners, build_daemon},
    commands::Failure,
    config::{DiscoveryKind, MemberConfig, Settings},
};

/// The artificial latency added to each origin request.
pub(super) const ORIGIN_DELAY: Duration = Duration::from_millis(20);

/// The group that serves the sample rows.
const GROUP: &str = "users";

/// A key that the load generator never requests, reserved for the stampede.
pub(super) const COLD_KEY: &str = "user:cold";

pub(super) fn key(index: u64) -> String {
    format!("user:{index}")
}

/// The running daemons and their origin.
pub(super) struct DemoCluster {
    groups: Vec<core::Group>,
    addresses: Vec<Addresses>,
    next_node: AtomicUsize,
    origin_requests: Arc<AtomicU64>,
    _daemons: JoinSet<usize>,
    /// Holds the database file. Deleted on drop.
    _dir: TempDir,
}

impl DemoCluster {
    /// Creates the origin and starts the nodes on free ports. With `is_tight`, keys are evicted and expire.
    pub(super) async fn start(nodes: u16, rows: u32, is_tight: bool) -> Result<Self, Failure> {
        let failed = |context: &str, error: &dyn std::fmt::Display| Failure::failed(format!("{context}: {error}"));
        let dir = tempfile::tempdir().map_err(|error| failed("can't create a temporary directory", &error))?;
        let file = dir.path().join("users.db");
        create_database(&file, rows).map_err(|error| failed("can't create the origin", &error))?;

        let mut config = Settings::parse(&configuration(&file, is_tight), &[])
            .map_err(|errors| failed("the demonstration's own configuration", &errors))?;
        // Bind all sockets before starting any node, because the member list needs their ports.
        let mut listeners = Vec::new();
        let (mut addresses, mut members) = (Vec::new(), Vec::new());
        for index in 0..nodes.into() {
            let bound = Listeners::open(&config).await?;
            let bound_to = bound.addresses().map_err(|error| failed("no address", &error))?;
            addresses.push(bound_to);
            let address = bound_to.peers.unwrap_or(bound_to.clients).to_string();
            members.push(MemberConfig { name: name(index), address });
            listeners.push(bound);
        }
        config.cluster.discovery = DiscoveryKind::Static;
        config.cluster.members = members;

        let origin_requests = Arc::new(AtomicU64::new(0));
        let add_latency =
            |origin| -> Arc<dyn Loader> { Arc::new(SlowOrigin { origin, requests: origin_requests.clone() }) };
        let mut groups = Vec::new();
        let mut daemons = JoinSet::new();
        for (index, listeners) in listeners.into_iter().enumerate() {
            config.node.name = Some(name(index));
            let daemon = build_daemon(&config, listeners, true, add_latency, pending()).await?;
            let daemon = daemon.ok_or_else(|| Failure::failed("startup was cancelled"))?;
            groups.push(daemon.node().core().group(GROUP).map_err(|error| failed("the group", &error))?);
            daemons.spawn(daemon.run(pending().boxed()));
        }
        Ok(Self { groups, addresses, next_node: AtomicUsize::new(0), origin_requests, _daemons: daemons, _dir: dir })
    }

    /// Returns the addresses of the first node.
    pub(super) fn first_addresses(&self) -> Addresses {
        self.addresses[0]
    }

    /// Returns the group on the next node in round-robin order, like a load balancer.
    pub(super) fn next_group(&self) -> core::Group {
        let index = self.next_node.fetch_add(1, Ordering::Relaxed);
        self.groups[index % self.groups.len()].clone()
    }

    /// Returns the number of requests that the origin has received.
    pub(super) fn origin_requests(&self) -> u64 {
        self.origin_requests.load(Ordering::Relaxed)
    }

    /// Returns a snapshot of all nodes' counters.
    pub(super) fn counts(&self) -> ClusterCounts {
        let nodes =
            self.groups.iter().enumerate().map(|(index, group)| NodeCounts::from_group(name(index), group)).collect();
        ClusterCounts { nodes, origin_requests: self.origin_requests() }
    }
}

fn name(index: usize) -> String {
    // Spreadsheet columns: a to z, aa to az, and so on.
    let mut name = String::new();
    let mut rest = index;
    loop {
        name.insert(0, char::from(b'a' + (rest % 26) as u8));
        if rest < 26 {
            return name;
        }
        rest = rest / 26 - 1;
    }
}

/// A snapshot of one node's counters.
#[derive(Clone, Debug)]
pub(super) struct NodeCounts {
    pub(super) name: String,
    pub(super) gets: u64,
    cluster_hits: u64,
    pub(super) hits_main: u64,
    pub(super) hits_hot: u64,
    pub(super) loads_origin: u64,
    pub(super) loads_peer: u64,
    pub(super) deduped: u64,
    pub(super) items: u64,
}

impl NodeCounts {
    fn from_group(name: String, group: &core::Group) -> Self {
        let stats = group.stats();
        Self {
            name,
            gets: stats.gets(),
            cluster_hits: group.cluster_hits(),
            hits_main: stats.hits_main.sum(),
            hits_hot: stats.hits_hot.sum(),
            loads_origin: stats.loads.of(Source::Origin).sum(),
            loads_peer: stats.loads.of(Source::Peer).sum(),
            deduped: stats.loads_deduped.sum(),
            items: group.store_stats().items(),
        }
    }
}

/// A snapshot of the whole cluster's counters.
#[derive(Clone, Debug)]
pub(super) struct ClusterCounts {
    pub(super) nodes: Vec<NodeCounts>,
    pub(super) origin_requests: u64,
}

impl ClusterCounts {
    /// Returns the percentage of gets served from any node's memory.
    pub(super) fn hit_percent(&self) -> f64 {
        let sum = |counter: fn(&NodeCounts) -> u64| self.nodes.iter().map(counter).sum::<u64>() as f64;
        100.0 * sum(|node| node.cluster_hits) / sum(|node| node.gets).max(1.0)
    }
}

/// Returns the configuration shared by all nodes. Members are added once their ports are known.
fn configuration(database: &Path, is_tight: bool) -> String {
    let limits = if is_tight { "capacity = '512KiB'\nttl = '2min'\n" } else { "" };
    let url = toml::Value::from(format!("sqlite:{}", database.display()));
    format!(
        "[node]\nlisten = '127.0.0.1:0'\npeer = '127.0.0.1:0'\nadmin = '127.0.0.1:0'\n\
         [groups.{GROUP}]\n{limits}[groups.{GROUP}.origin]\nkind = 'sqlite'\nurl = {url}\nselect = 'SELECT body FROM users WHERE id = $1'\n"
    )
}

/// Creates a database of sample users.
fn create_database(file: &Path, rows: u32) -> rusqlite::Result<()> {
    let mut database = Connection::open(file)?;
    database.execute("CREATE TABLE users (id TEXT PRIMARY KEY, body TEXT) WITHOUT ROWID", [])?;
    let insertion = database.transaction()?;
    {
        let mut insert = insertion.prepare("INSERT INTO users VALUES (?1, ?2)")?;
        let keys = (0..u64::from(rows)).map(key).chain([COLD_KEY.to_owned()]);
        let mut body = String::new();
        for (number, key) in keys.enumerate() {
            body.clear();
            // Writing to a String does not fail.
            let _ = write!(body, r#"{{"id":"{key}","name":"user number {number}","visits":{}}}"#, number * 7 % 1000);
            insert.execute([&key, &body])?;
        }
    }
    insertion.commit()
}

/// Wraps an origin to add latency and count requests.
struct SlowOrigin {
    origin: Arc<dyn Loader>,
    requests: Arc<AtomicU64>,
}

impl Loader for SlowOrigin {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move {
            self.requests.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(ORIGIN_DELAY).await;
            self.origin.load(request).await
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_named_like_columns() {
        assert_eq!([0, 25, 26, 27, 63].map(name), ["a", "z", "aa", "ab", "bl"]);
    }

    #[test]
    fn the_origin_has_a_row_for_every_key_and_a_cold_one() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("users.db");
        create_database(&file, 100).unwrap();
        let database = Connection::open(file).unwrap();
        let count: u32 = database.query_one("SELECT count(*) FROM users", [], |row| row.get(0)).unwrap();
        assert_eq!(count, 101);
    }
}
