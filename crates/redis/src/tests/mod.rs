//! Tests of what a comparison with Redis (`tests/differential.rs`) can't show, on three nodes with paused time.

mod atomic;
mod cluster;
mod cluster_port;
mod collections;
mod connections;
mod cut_off;
mod databases;
mod fills;
mod full;
mod monitoring;
mod one_owner;
mod origins;
mod pubsub;
mod scripts;

use std::{future::pending, sync::Arc, time::Duration};

use larder_core::{Group, GroupConfig, MemberState, testing::table::FakeTable};
use larder_harness::{
    cluster::{Cluster, ClusterBuilder, key_where},
    network::number_of,
};
use larder_peer::security::{RemoteEnd, Security};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream, duplex};

use crate::{RedisConfig, RedisServer, cluster::PortMode, connection::Connection, session::Login};

const LATENCY: Duration = Duration::from_millis(1);

/// Long enough for the first writes not to wait for the leases of an earlier run (C4).
const WARM_UP_TIME: Duration = Duration::from_secs(3);

/// Returns the settings of a database with one owner and two copies.
fn unsharded() -> GroupConfig {
    GroupConfig { is_unsharded: true, keeps_copies: true, ..GroupConfig::default() }
}

/// The Redis port of each node. It has 16 databases in two groups, and the prefixes `users` (write-through) and
/// `reports` (read-only) on the cluster's table.
struct Ports {
    cluster: Cluster,
    servers: Vec<RedisServer>,
}

impl Ports {
    async fn new() -> Self {
        Self::with_db0(GroupConfig::default()).await
    }

    /// Paused time stands still while a sweep has a thread, so a test of one needs a network without latency.
    async fn with(latency: Duration, buffered_bytes_max: usize) -> Self {
        let config = RedisConfig { buffered_bytes_max, ..RedisConfig::default() };
        Self::on(Cluster::of(3).latency(latency), GroupConfig::default(), config).await
    }

    async fn unsharded() -> Self {
        Self::with_db0(unsharded()).await
    }

    async fn with_db0(db0: GroupConfig) -> Self {
        Self::on(Cluster::of(3).latency(LATENCY), db0, RedisConfig::default()).await
    }

    /// An owner that is down keeps its keys, which a quorum would take over.
    async fn without_quorum(db0: GroupConfig) -> Self {
        Self::on(Cluster::of(3).latency(LATENCY).without_quorum(), db0, RedisConfig::default()).await
    }

    async fn on(nodes: ClusterBuilder, db0: GroupConfig, config: RedisConfig) -> Self {
        let table = Arc::new(FakeTable::new());
        let nodes = nodes.table(&table).groups(move |node| {
            node.open_group("db1", GroupConfig::default(), None)?;
            node.open_group("reports", GroupConfig::default(), Some(table.clone()))?;
            let lasting = GroupConfig { never_expires: true, ..GroupConfig::default() };
            node.open_group_through("users", lasting, table.clone(), table.clone())?;
            node.open_group("db0", db0.clone(), None)
        });
        let cluster = nodes.start().await;
        let groups = vec!["db0".into(), "db1".into()];
        let prefixes = vec!["users".into(), "reports".into()];
        let config = RedisConfig { groups, prefixes, databases: 16, ..config };
        let servers = cluster.nodes.iter().map(|node| RedisServer::new(node.clone(), config.clone())).collect();
        tokio::time::sleep(WARM_UP_TIME).await;
        Self { cluster, servers }
    }

    fn db0(&self, node: usize) -> &Group {
        &self.cluster.groups[node]
    }

    /// Returns the owner of a key of database 0.
    fn owner(&self, key: &str) -> usize {
        number_of(&self.cluster.nodes[0].place("db0", key.as_bytes()).owner.unwrap())
    }

    fn key_owned_by(&self, owner: usize) -> String {
        key_where(|key| self.owner(key) == owner)
    }

    /// Returns the owner of an unsharded database 0, and another node.
    fn owner_and_other(&self) -> (usize, usize) {
        let owner = self.owner("any");
        (owner, (owner + 1) % 3)
    }

    fn crash_and_unlist(&self, node: usize) {
        self.cluster.crash(node);
        self.cluster.unlist(node);
    }

    fn connect(&self, node: usize) -> TestClient {
        self.connect_until(node, pending())
    }

    fn connect_until(&self, node: usize, draining: impl Future<Output = ()> + Send + 'static) -> TestClient {
        self.connect_to(node, PortMode::Standalone, draining)
    }

    fn connect_to(
        &self,
        node: usize,
        mode: PortMode,
        draining: impl Future<Output = ()> + Send + 'static,
    ) -> TestClient {
        let (server, (near, far)) = (self.servers[node].clone(), duplex(4_096));
        let login = Login::new(Security::default(), RemoteEnd::default());
        tokio::spawn(async move { Connection::new(&server.0, mode, far, login).serve(draining).await });
        TestClient(BufReader::new(near))
    }
}

struct TestClient(BufReader<DuplexStream>);

impl TestClient {
    /// Sends inline commands as one pipeline, and returns their replies. Both are separated by semicolons.
    async fn ask(&mut self, commands: &str) -> String {
        self.send(&(commands.replace("; ", "\n") + "\n")).await;
        let mut replies = Vec::new();
        for _ in commands.split("; ") {
            replies.push(self.reply().await);
        }
        replies.join("; ")
    }

    async fn assert_fails(&mut self, command: &str, reason: &str) {
        let reply = self.ask(command).await;
        assert!(reply.starts_with('-') && reply.contains(reason), "{command}: {reply}");
    }

    async fn send(&mut self, text: &str) {
        self.0.write_all(text.as_bytes()).await.unwrap();
    }

    async fn reply(&mut self) -> String {
        let mut line = String::new();
        let read = tokio::time::timeout(Duration::from_secs(3_600), self.0.read_line(&mut line));
        read.await.unwrap().unwrap();
        match line.trim_end().split_at_checked(1) {
            None => "closed".into(),
            Some(("$" | "*", "-1")) => "nil".into(),
            Some(("$", len)) => {
                let mut bytes = vec![0; len.parse::<usize>().unwrap() + 2];
                self.0.read_exact(&mut bytes).await.unwrap();
                String::from_utf8(bytes).unwrap().strip_suffix("\r\n").unwrap().into()
            }
            Some(("*", count)) => {
                let mut items = Vec::new();
                for _ in 0..count.parse().unwrap() {
                    items.push(Box::pin(self.reply()).await);
                }
                format!("[{}]", items.join(" "))
            }
            Some(("+" | ":", text)) => text.into(),
            Some(_) => line.trim_end().into(),
        }
    }
}

/// Repeats a text, with its number for each `#`.
fn numbered(text: &str, count: usize, separator: &str) -> String {
    Vec::from_iter((0..count).map(|number| text.replace('#', &number.to_string()))).join(separator)
}
