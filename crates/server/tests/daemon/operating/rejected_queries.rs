//! A migration breaks the query of one group, and a node restarts.

use std::time::Duration;

use larder_testkit::{
    daemon::{Daemon, FREE_PORTS, config_with_data},
    http::client::get,
    poll::poll_until,
    servers::postgres::PostgresServer,
};

use crate::{
    cluster::{Cluster, TransportKind},
    console::problems::{all_gone, assert_says, named},
};

const PATIENCE: Duration = Duration::from_secs(30);

const SCHEMA: &str = "CREATE TABLE users (id int PRIMARY KEY, name text); INSERT INTO users VALUES (1, 'Ada');
    CREATE TABLE posts (id int PRIMARY KEY, title text); INSERT INTO posts VALUES (1, 'Hello')";
const MIGRATION: &str = "ALTER TABLE posts RENAME title TO headline";
const REVERSAL: &str = "ALTER TABLE posts RENAME headline TO title";

/// `origin` has the settings that both groups share.
fn groups(origin: &str) -> String {
    format!(
        "[groups.posts.origin]\n{origin}\nselect = 'SELECT title FROM posts WHERE id = $1'\n\
         [groups.users.origin]\n{origin}\nselect = 'SELECT name FROM users WHERE id = $1'\n"
    )
}

fn postgres_groups(server: &PostgresServer, follows: bool) -> String {
    groups(&format!("kind = 'postgres'\nurl = '{}'\nfollow = {follows}", server.url()))
}

async fn status_of(node: &Daemon, group: &str) -> u16 {
    node.send(get(&format!("/v1/groups/{group}/keys/1"))).await.status
}

async fn assert_only_posts_are_rejected(node: &Daemon, cause: &str) {
    node.wait_until_ready().await;
    assert_eq!(status_of(node, "users").await, 200);
    let problem = named(node, "rejected_query").await;
    assert_eq!(problem["group"], "posts");
    assert_says(&problem, "detail", cause);
}

async fn assert_start_fails(config: &str, cause: &str) {
    let node = Daemon::start_without_waiting(config);
    assert_eq!(node.exit_code().await, Some(1));
    let log = node.stderr();
    assert!(log.contains("groups.posts.origin: ") && log.contains(cause), "{log}");
}

/// Restarts a single node without a data directory twice, between a migration and its reversal.
async fn assert_restart_costs_one_group(groups: &str, run: impl Fn(&str)) {
    let config = format!("{FREE_PORTS}name = 'a'\n{groups}");
    let node = Daemon::start(&config).await;
    run(MIGRATION);
    let node = node.kill_and_restart(&config).await;
    node.wait_until_ready().await;
    let node = node.kill_and_restart(&config).await;
    assert_only_posts_are_rejected(&node, "title").await;
    assert_eq!(status_of(&node, "posts").await, 502);
    run(REVERSAL);
    poll_until(PATIENCE, "a load", async || status_of(&node, "posts").await == 200).await;
    all_gone(&node, "the reversal").await;
}

#[tokio::test]
async fn broken_sqlite_query_of_the_last_run_costs_only_its_group() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("blog.db");
    let database = rusqlite::Connection::open(&file).unwrap();
    database.execute_batch(SCHEMA).unwrap();
    let groups = groups(&format!("kind = 'sqlite'\nurl = {file:?}"));
    assert_restart_costs_one_group(&groups, |sql| database.execute_batch(sql).unwrap()).await;
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn broken_postgres_query_of_the_last_run_costs_only_its_group() {
    let server = PostgresServer::start();
    let admin = server.admin();
    admin.run(SCHEMA);
    assert_restart_costs_one_group(&postgres_groups(&server, false), |sql| admin.run(sql)).await;
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn unfollowable_query_starts_only_if_it_is_unchanged() {
    let server = PostgresServer::start_logical();
    let admin = server.admin();
    admin.run(SCHEMA);
    let data = tempfile::tempdir().unwrap();
    let config = config_with_data(data.path(), &postgres_groups(&server, true));
    drop(Daemon::start(&config).await);
    let with_typo = config.replace("[groups.users", "delete = 'DELETE FROM psots WHERE id = $1'\n[groups.users");
    assert_start_fails(&with_typo, "psots").await;
    admin.run("ALTER TABLE posts SET UNLOGGED");
    // A start that has failed is no run.
    for _ in 0..2 {
        assert_start_fails(&config.replace("SELECT title", "SELECT upper(title)"), "can't be followed").await;
    }
    assert_only_posts_are_rejected(&Daemon::start(&config).await, "can't be followed").await;
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn node_without_files_starts_with_a_broken_query_only_if_a_peer_has_it() {
    let server = PostgresServer::start();
    let admin = server.admin();
    admin.run(SCHEMA);
    let groups = postgres_groups(&server, false);
    let listed = Cluster::start(TransportKind::Grpc, 3, &groups).await;
    let data = tempfile::tempdir().unwrap();
    let gossiping = Cluster::with_gossip(3, &groups, data.path()).await;
    admin.run(MIGRATION);
    for cluster in [gossiping, listed] {
        let config = cluster.nodes[0].config().replace(data.path().to_str().unwrap(), "new-disk");
        cluster.stop(0, PATIENCE).await;
        assert_start_fails(&config.replace("SELECT title", "SELECT titel"), "titel").await;
        assert_only_posts_are_rejected(&Daemon::start(&config).await, "title").await;
    }
}
