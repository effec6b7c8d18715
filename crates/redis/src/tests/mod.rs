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

use larder_core::{
    Group, GroupConfig, Node,
    stats::Protocol,
    testing::{
        fake_peer::FakeNetwork,
        node::{members, node_config},
        table::FakeTable,
    },
};
use larder_peer::security::{RemoteEnd, Security};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream, duplex};

use crate::{RedisConfig, RedisServer, cluster::PortMode, connection::Connection, session::Login};

/// Has 16 databases in two groups, and the prefixes `users` (write-through) and `reports` (read-only) on one table.
struct Cluster {
    servers: [RedisServer; 3],
    network: FakeNetwork,
    table: Arc<FakeTable>,
    claims: Vec<tokio::task::JoinHandle<()>>,
}

impl Cluster {
    async fn new() -> Self {
        Self::with(Duration::from_millis(1), RedisConfig::default().buffered_bytes_max).await
    }

    /// Paused time stands still while a sweep has a thread, so a test of one needs a network without latency.
    async fn with(latency: Duration, buffered_bytes_max: usize) -> Self {
        Self::start(latency, buffered_bytes_max, &GroupConfig::default()).await
    }

    /// Database 0 has one owner and two copies.
    async fn unsharded() -> Self {
        let settings = GroupConfig { is_unsharded: true, keeps_copies: true, ..GroupConfig::default() };
        Self::start(Duration::from_millis(1), RedisConfig::default().buffered_bytes_max, &settings).await
    }

    async fn start(latency: Duration, buffered_bytes_max: usize, db0: &GroupConfig) -> Self {
        let (names, table) = (["n0", "n1", "n2"], Arc::new(FakeTable::new()));
        let network = FakeNetwork::with_claims();
        let network = if latency.is_zero() { network } else { network.with_latency(latency) };
        let mut claims = Vec::new();
        let servers = names.map(|name| {
            let node = Node::new(node_config(name, network.for_new_node()), members(&names)).unwrap();
            node.open_group("db0", db0.clone(), None).unwrap();
            node.open_group("db1", GroupConfig::default(), None).unwrap();
            node.open_group("reports", GroupConfig::default(), Some(table.clone())).unwrap();
            let lasting = GroupConfig { never_expires: true, ..GroupConfig::default() };
            node.open_group_through("users", lasting, table.clone(), table.clone()).unwrap();
            network.add(name, node.service(Protocol::Grpc));
            claims.push(tokio::spawn(node.clone().claim_slots()));
            let (groups, prefixes) = (vec!["db0".into(), "db1".into()], vec!["users".into(), "reports".into()]);
            RedisServer::new(
                node,
                RedisConfig { groups, prefixes, databases: 16, buffered_bytes_max, ..RedisConfig::default() },
            )
        });
        tokio::time::sleep(Duration::from_secs(10)).await;
        Self { servers, network, table, claims }
    }

    fn db0(&self, node: usize) -> Group {
        self.servers[node].0.node.group("db0").unwrap()
    }

    /// Returns the owner of an unsharded database 0, and another node.
    fn owner_and_other(&self) -> (usize, usize) {
        let owner = self.servers[0].0.node.place("db0", b"any").owner.unwrap()[1..].parse().unwrap();
        (owner, (owner + 1) % 3)
    }

    fn crash(&self, index: usize) {
        let node = &self.servers[index].0.node;
        self.network.kill(node.name());
        self.claims[index].abort();
        node.close_groups(&["db0".into()]).unwrap();
        let others = Vec::from_iter(self.servers.iter().map(|it| &it.0.node).filter(|it| it.name() != node.name()));
        let view = members(&Vec::from_iter(others.iter().map(|it| &**it.name())));
        others.iter().for_each(|other| other.change_view(view.clone()).unwrap());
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
