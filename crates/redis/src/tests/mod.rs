//! Tests of what a comparison with Redis (`tests/differential.rs`) can't show, on three nodes with paused time.

mod atomic;
mod cluster;
mod connections;
mod databases;
mod origins;
mod scripts;

use std::{future::pending, sync::Arc, time::Duration};

use larder_core::{
    GroupConfig, Node,
    stats::Protocol,
    testing::{
        fake_peer::FakeNetwork,
        node::{members, node_config},
        table::FakeTable,
    },
};
use larder_peer::security::{RemoteEnd, Security};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream, duplex};

use crate::{RedisConfig, RedisServer, connection::Connection, session::Login};

/// Has 16 databases in two groups, and the prefixes `users` (write-through) and `reports` (read-only) on one table.
struct Cluster {
    servers: [RedisServer; 3],
    network: FakeNetwork,
    table: Arc<FakeTable>,
}

impl Cluster {
    async fn new() -> Self {
        Self::with(Duration::from_millis(1), RedisConfig::default().buffered_bytes_max).await
    }

    /// Paused time stands still while a sweep has a thread, so a test of one needs a network without latency.
    async fn with(latency: Duration, buffered_bytes_max: usize) -> Self {
        let (names, table) = (["n0", "n1", "n2"], Arc::new(FakeTable::new()));
        let network = FakeNetwork::with_claims();
        let network = if latency.is_zero() { network } else { network.with_latency(latency) };
        let servers = names.map(|name| {
            let node = Node::new(node_config(name, network.for_new_node()), members(&names)).unwrap();
            node.open_group("db0", GroupConfig::default(), None).unwrap();
            node.open_group("db1", GroupConfig::default(), None).unwrap();
            node.open_group("reports", GroupConfig::default(), Some(table.clone())).unwrap();
            node.open_group_through("users", GroupConfig::default(), table.clone(), table.clone()).unwrap();
            network.add(name, node.service(Protocol::Grpc));
            tokio::spawn(node.clone().claim_slots());
            let (groups, prefixes) = (vec!["db0".into(), "db1".into()], vec!["users".into(), "reports".into()]);
            RedisServer::new(
                node,
                RedisConfig { groups, prefixes, databases: 16, buffered_bytes_max, ..RedisConfig::default() },
            )
        });
        tokio::time::sleep(Duration::from_secs(10)).await;
        Self { servers, network, table }
    }

    fn connect(&self, node: usize) -> TestClient {
        self.connect_until(node, pending())
    }

    fn connect_until(&self, node: usize, draining: impl Future<Output = ()> + Send + 'static) -> TestClient {
        let (server, (near, far)) = (self.servers[node].clone(), duplex(4_096));
        let login = Login::new(Security::default(), RemoteEnd::default());
        tokio::spawn(async move { Connection::new(&server.0, far, login).serve(draining).await });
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
