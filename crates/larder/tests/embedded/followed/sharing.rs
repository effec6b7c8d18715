//! The groups of a node share their connections to a database and their stream, and two nodes share neither.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use larder::{
    LoadError, Node, TestCluster,
    core::{LoadRequest, Loaded, Loader, Store},
    origin::{Explanation, PostgresConfig, PostgresOrigin, behind::Behind, journal::JournalConfig},
    setup::SystemClock,
    untyped::{Group, store_fn},
};
use larder_testkit::{
    poll::poll_until,
    servers::postgres::{Admin, PostgresServer},
};

use crate::TEST_TIMEOUT;

/// Returns the process that serves the connection.
const BACKEND: &str = "SELECT pg_backend_pid() + $1";

/// A program's own loader, which passes nothing but loads on to its origin.
struct Wrapper(PostgresOrigin);

impl Loader for Wrapper {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        self.0.load(request)
    }
}

async fn lone_node() -> Node {
    TestCluster::new().start_node(Node::builder()).await.unwrap()
}

fn origin(server: &PostgresServer) -> PostgresOrigin {
    let upsert = "INSERT INTO writes VALUES ($1, $2, pg_backend_pid())";
    PostgresOrigin::new(PostgresConfig::new(server.url(), BACKEND).upsert(upsert)).unwrap()
}

fn start_server() -> (PostgresServer, Admin) {
    let server = PostgresServer::start();
    let admin = server.admin();
    admin.run("CREATE TABLE writes (id int, value text, backend int)");
    (server, admin)
}

async fn backend_of(group: &Group) -> String {
    let answer = group.core().get("0", TEST_TIMEOUT).await.unwrap();
    String::from_utf8(answer.value.unwrap().to_vec()).unwrap()
}

/// Returns how many rows a query finds.
fn count(admin: &Admin, from: &str) -> u64 {
    admin.run_with(&format!("SELECT $1::int FROM {from}"), vec![Box::new(1)])
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn each_node_has_one_stream_for_all_its_groups() {
    let server = PostgresServer::start_logical();
    let admin = server.admin();
    admin.run("CREATE TABLE users (id int PRIMARY KEY, name text)");
    let config = PostgresConfig::new(server.url(), "SELECT name FROM users WHERE id = $1").follow(true);
    let origin = || PostgresOrigin::new(config.clone()).unwrap();
    admin.run(&Explanation::setup_sql([&origin().explain().await.unwrap()]));

    let nodes = [lone_node().await, lone_node().await];
    for (node, streams) in nodes.iter().zip(1..) {
        for name in ["a", "b"] {
            let group = node.group(name, origin()).open().unwrap();
            poll_until(TEST_TIMEOUT, "a sync", async || group.sync().await.is_ok()).await;
        }
        assert_eq!(count(&admin, "pg_replication_slots"), streams);
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn each_node_has_one_pool_for_all_its_groups() {
    let (server, _admin) = start_server();
    let nodes = [lone_node().await, lone_node().await];
    let mut backends = Vec::new();
    for node in &nodes {
        let first = backend_of(&node.group("first", origin(&server)).open().unwrap()).await;
        assert_eq!(backend_of(&node.group("second", origin(&server)).open().unwrap()).await, first);
        assert_eq!(backend_of(&node.group("wrapped", Wrapper(origin(&server))).open().unwrap()).await, first);
        backends.push(first);
    }
    assert_ne!(backends[0], backends[1]);
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn stores_use_the_pool_of_their_node() {
    let (server, admin) = start_server();
    let dir = tempfile::tempdir().unwrap();
    let journal = Behind::open(dir.path(), JournalConfig::default(), SystemClock).await.unwrap();
    let node = Node::builder().name("a").journal(journal).start().await.unwrap();
    let group = |name| node.group(name, origin(&server));
    let wrapped = || {
        let store = Arc::new(origin(&server));
        store_fn(move |update| {
            let store = store.clone();
            async move { store.update(update).await }
        })
    };
    let groups = [
        group("direct").write_through(origin(&server)).open().unwrap(),
        group("through").write_through(wrapped()).open().unwrap(),
        group("behind").write_behind(wrapped(), Duration::ZERO).open().unwrap(),
    ];
    let own_writes = format!("writes WHERE backend = {}", backend_of(&groups[0]).await);
    for group in &groups {
        group.put("1", "v").await.unwrap();
    }
    poll_until(TEST_TIMEOUT, "the flush", async || count(&admin, "writes") == 3).await;
    assert_eq!(count(&admin, &own_writes), 3);
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn origins_that_are_checked_before_their_groups_open_keep_no_connection_each() {
    let (server, admin) = start_server();
    let origins = [(); 3].map(|()| origin(&server));
    for origin in &origins {
        assert!(origin.check().await.unwrap());
    }
    let sessions = "pg_stat_activity WHERE application_name = 'larder'";
    poll_until(TEST_TIMEOUT, "the end of the sessions", async || count(&admin, sessions) <= 1).await;
}
