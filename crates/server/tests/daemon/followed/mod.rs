//! Three daemons follow a query while a real PostgreSQL is written to.

mod explain;
mod faults;
pub(crate) mod writer;

use std::time::Duration;

use http::Method;
use larder_testkit::{
    daemon::{Daemon, FREE_PORTS, config_with_data, run_larder, write_config},
    http::client::{get_key, put_key, request},
    poll::poll_until,
    servers::postgres::{Admin, PostgresServer},
};

use crate::{
    cluster::{Cluster, TransportKind},
    console::problems::{all_gone, assert_says, named},
    support::redis_client::RedisClient,
};

const PATIENCE: Duration = Duration::from_secs(30);

/// The keys are 1 to this.
const KEYS: u32 = 60;

pub(crate) const SELECT: &str = "SELECT v FROM t WHERE id = $1";

pub(crate) fn group(url: &str, settings: &str, select: &str) -> String {
    format!(
        "[groups.g]\n{settings}\n[groups.g.origin]\nkind = 'postgres'\nurl = '{url}'\nfollow = true\nselect = '{select}'\n"
    )
}

pub(crate) fn create_table(admin: &Admin) {
    admin.run(&format!(
        "CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t SELECT generate_series(1, {KEYS}), 0"
    ));
}

/// Runs what `larder explain --sql` prints.
pub(crate) async fn set_up(admin: &Admin, config: &str) {
    let (_dir, path) = write_config(config);
    let output = run_larder(&["explain", "--config", &path, "--sql"]).await;
    assert!(output.status.success(), "{output:?}");
    admin.run(str::from_utf8(&output.stdout).unwrap());
}

async fn sync(node: &Daemon) -> u16 {
    node.send(request(Method::POST, "/v1/groups/g/sync", &[], "")).await.status
}

async fn sync_all(node: &Daemon) -> u16 {
    node.send(request(Method::POST, "/v1/sync", &[], "")).await.status
}

/// Reads every key through one of `nodes`, and returns how many loads that took.
async fn assert_all_are(nodes: &[&Daemon], expected: &str) -> u64 {
    let before = origin_loads(nodes).await;
    for (key, node) in (1..=KEYS).zip(nodes.iter().cycle()) {
        let response = node.send(get_key(key.to_string())).await;
        assert_eq!((response.status, response.text()), (200, expected), "key {key}");
    }
    origin_loads(nodes).await - before
}

async fn origin_loads(nodes: &[&Daemon]) -> u64 {
    let mut loads = 0;
    for node in nodes {
        loads += node.metric(r#"larder_origin_requests_total{group="g",op="load",result="ok"}"#).await;
    }
    loads
}

/// Waits until all `nodes` serve from their caches, and every key is cached with the value `expected`.
pub(crate) async fn wait_until_cached(nodes: &[&Daemon], expected: &str) {
    for node in nodes {
        poll_until(PATIENCE, "sync", async || sync(node).await == 204).await;
    }
    poll_until(PATIENCE, "hits", async || assert_all_are(nodes, expected).await == 0).await;
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn group_serves_from_its_cache_only_while_it_is_followed() {
    let mut server = PostgresServer::start_logical();
    let admin = server.admin();
    create_table(&admin);
    let group = group(&server.url(), "stale_while_revalidate = '1h'\nstale_if_error = '1h'", SELECT);
    let config = format!(
        "[redis]\nlisten = '127.0.0.1:0'\ngroups = ['plain']\nprefixes = ['g']\n[groups.plain]\nsharded = true\n{group}"
    );
    let cluster = Cluster::start(TransportKind::Grpc, 3, &config).await;
    let nodes = Vec::from_iter(cluster.iter());

    assert_says(&named(nodes[0], "not_followed").await, "detail", "larder explain --sql");
    assert_eq!([sync(nodes[0]).await, sync_all(nodes[0]).await], [503, 204]);
    for value in ["1", "2"] {
        admin.run(&format!("UPDATE t SET v = {value}"));
        assert_eq!(assert_all_are(&nodes, value).await, u64::from(KEYS));
    }

    set_up(&admin, &group).await;
    wait_until_cached(&nodes, "2").await;
    all_gone(nodes[0], "the set-up").await;
    poll_until(PATIENCE, "two listeners", async || cluster.metric("larder_change_feed_connected").await == 2).await;
    admin.run("UPDATE t SET v = 3 WHERE id = 1");
    let replies = [("LARDER.SYNC g", "+OK"), ("LARDER.SYNC plain", "-ERR"), ("LARDER.SYNC other", "-ERR")];
    RedisClient::connect(nodes[1]).await.assert_replies(&replies).await;
    assert_eq!(nodes[2].send(get_key("1")).await.text(), "3");
    admin.run("UPDATE t SET v = 4 WHERE id = 1");
    RedisClient::connect(nodes[0]).await.assert_replies(&[("LARDER.SYNC", "+OK"), ("LARDER.SYNC g g", "-ERR")]).await;
    assert_eq!(nodes[2].send(get_key("1")).await.text(), "4");
    admin.run("UPDATE t SET v = 2");
    assert_eq!(sync_all(nodes[2]).await, 204);
    assert_eq!(assert_all_are(&nodes, "2").await, 1);

    server.stop();
    poll_until(PATIENCE, "the end of the leases", async || cluster.metric("larder_query_followed").await == 0).await;
    let during_outage = nodes[0].send(get_key("2")).await;
    assert_eq!(during_outage.text(), "2");
    assert!(during_outage.header("cache-status").contains("stale"), "{during_outage:?}");
    let inspection = nodes[0].get_admin("/v1/inspect?group=g&key=2").await.json();
    assert_eq!(inspection["copies"][0]["is_stale"], true, "{inspection}");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn table_that_keeps_emptying_a_group_is_named_whichever_node_has_the_gets() {
    let mut server = PostgresServer::start_logical();
    let admin = server.admin();
    create_table(&admin);
    let group = group(&server.url(), "", "SELECT count(*) FROM t WHERE v > $1");
    set_up(&admin, &group).await;
    let cluster = Cluster::start(TransportKind::Grpc, 3, &format!("[console]\nmask_keys = true\n{group}")).await;
    let (node, by_table) = (&cluster[0], r#"larder_query_group_invalidations_total{group="g",table="public.t"}"#);
    poll_until(PATIENCE, "the leases", async || cluster.metric("larder_query_followed").await == 3).await;
    poll_until(PATIENCE, "the problem", async || {
        admin.run("UPDATE t SET v = v + 1 WHERE id = 1");
        assert_eq!((sync(node).await, node.send(get_key("0")).await.text()), (204, "1"));
        node.metric(r#"larder_problems{kind="often_emptied"}"#).await == 1
    })
    .await;
    let problem = named(node, "often_emptied").await;
    assert_says(&problem, "detail", "the table public.t");
    assert_says(&problem, "action", "larder explain");
    let feed = node.get_admin("/v1/overview").await.json()["groups"][0]["feed"].take();
    assert!(feed["table"] == "public.t" && feed["rates"][3].as_f64() > Some(0.0), "{feed}");
    assert!(cluster.metric(by_table).await >= 3);

    assert_eq!(node.send(get_key("0")).await.text(), "1");
    server.stop();
    let inspect = async || node.get_admin("/v1/inspect?group=g&key=0").await.json();
    poll_until(PATIENCE, "the end of the lease", async || inspect().await["copies"][0]["is_served"] == false).await;
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn writes_through_a_followed_group_are_read_back_in_either_state() {
    let server = PostgresServer::start_logical();
    let admin = server.admin();
    create_table(&admin);
    for (mode, is_published) in [("through", false), ("behind", false), ("through", true), ("behind", true)] {
        let settings = format!("write = '{mode}'\n{}", if mode == "behind" { "write_delay = '1h'" } else { "" });
        let statements =
            "upsert = 'UPDATE t SET v = $2 WHERE id = $1'\nselect_many = 'SELECT * FROM t WHERE id = ANY($1)'";
        let group = format!("{}{statements}", group(&server.url(), &settings, SELECT));
        let data = tempfile::tempdir().unwrap();
        let config = config_with_data(data.path(), &group);
        if is_published {
            set_up(&admin, &config).await;
        }
        let node = Daemon::start(&config).await;
        poll_until(PATIENCE, "sync", async || !is_published || sync(&node).await == 204).await;
        assert_eq!(node.send(put_key("1", "7")).await.status, 204);
        assert_eq!(node.send(get_key("1")).await.text(), "7", "{mode}");
        admin.run("UPDATE t SET v = 8");
        assert_eq!(sync(&node).await, if is_published { 204 } else { 503 });
        // A write that has not been flushed will replace the row.
        assert_eq!(node.send(get_key("1")).await.text(), if mode == "behind" { "7" } else { "8" }, "{mode}");
        admin.run("UPDATE t SET v = 0");
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn memory_of_a_listener_does_not_depend_on_the_size_of_a_row() {
    const VALUE_LEN: usize = 32 << 20;
    let server = PostgresServer::start_logical();
    let admin = server.admin();
    create_table(&admin);
    admin.run("CREATE TABLE files (id int PRIMARY KEY, name text, file text); INSERT INTO files VALUES (1, $$1$$)");
    admin.run("ALTER TABLE files REPLICA IDENTITY FULL");
    let group = group(&server.url(), "", "SELECT v FROM t JOIN files USING (id) WHERE name = $1");
    set_up(&admin, &group).await;
    let node = Daemon::start(&format!("{FREE_PORTS}{group}")).await;
    poll_until(PATIENCE, "sync", async || sync(&node).await == 204).await;
    let before = node.peak_resident_bytes();
    // The query does not use the first value. It compares the second, which the last write makes a lookup find.
    admin.run(&format!("UPDATE files SET file = repeat('x', {VALUE_LEN})"));
    admin.run("UPDATE files SET name = file, file = NULL");
    poll_until(PATIENCE, "sync", async || sync(&node).await == 204).await;
    admin.run("UPDATE t SET v = 1");
    poll_until(PATIENCE, "sync", async || sync(&node).await == 204).await;
    let after = node.peak_resident_bytes();
    assert!(after < before + VALUE_LEN / 2, "{before} bytes before, and {after} after");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn refused_updates_and_hidden_rows_are_problems_until_they_are_cured() {
    let server = PostgresServer::start_logical();
    let admin = server.admin();
    create_table(&admin);
    admin.run("CREATE ROLE reader LOGIN REPLICATION; GRANT SELECT ON t TO reader");
    let group = group(&server.url().replace("user=larder", "user=reader"), "", SELECT);
    set_up(&admin, &group).await;
    // These causes have no key in them.
    let node = Daemon::start(&format!("{FREE_PORTS}[console]\nmask_keys = true\n{group}")).await;
    admin.run(
        "ALTER TABLE t REPLICA IDENTITY FULL, ENABLE ROW LEVEL SECURITY; CREATE PUBLICATION other FOR TABLE t (id)",
    );
    assert_says(&named(&node, "updates_refused").await, "detail", "ALTER TABLE public.t REPLICA IDENTITY DEFAULT");
    assert_says(&named(&node, "rows_hidden").await, "detail", "public.t");
    admin.run("ALTER TABLE t REPLICA IDENTITY DEFAULT; CREATE POLICY open ON t USING (true)");
    all_gone(&node, "the cure").await;
    admin.run("ALTER PUBLICATION larder DROP TABLE t");
    assert_says(&named(&node, "not_followed").await, "detail", "public.t is not published");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn problems_say_what_a_listener_lacks_for_its_slot() {
    let server = PostgresServer::start_logical();
    let (admin, writer) = (server.admin(), server.admin());
    create_table(&admin);
    let group = group(&server.url(), "", SELECT);
    set_up(&admin, &group).await;
    writer.run("BEGIN; DELETE FROM t");
    let node = Daemon::start(&format!("{FREE_PORTS}{group}")).await;
    assert_says(&named(&node, "not_followed").await, "detail", "the transaction in process");
    node.stop_within(PATIENCE).await;
    let slots = || admin.run_with("SELECT $1::int FROM pg_replication_slots", vec![Box::new(1)]);
    poll_until(PATIENCE, "the end of the waiting slot", async || slots() == 0).await;
    writer.run("ROLLBACK");

    admin.run(
        "SELECT pg_create_physical_replication_slot('standby' || number)
        FROM generate_series(2, current_setting('max_replication_slots')::int) number",
    );
    let cluster = Cluster::start(TransportKind::Grpc, 2, &group).await;
    let problem = named(cluster.iter().next().unwrap(), "listener").await;
    assert_says(&problem, "summary", "still followed");
    assert_says(&problem, "detail", "max_replication_slots");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn group_that_a_reload_adds_shares_the_stream_and_the_pool() {
    let server = PostgresServer::start_logical();
    let admin = server.admin();
    create_table(&admin);
    let url = server.url();
    let followed = |name| group(&url, "", SELECT).replace("groups.g", &format!("groups.{name}"));
    let backend = |name| {
        let select = "SELECT pg_backend_pid() + $1";
        format!("[groups.{name}.origin]\nkind = 'postgres'\nurl = '{url} options=-cjit=off'\nselect = '{select}'\n")
    };
    let config = format!("{FREE_PORTS}{}{}", followed("g"), backend("first"));
    set_up(&admin, &config).await;
    let node = Daemon::start(&config).await;
    node.rewrite_config(&format!("{}{}{}", node.config(), followed("added"), backend("second")));
    assert_eq!(node.post_admin("/v1/reload").await.status, 200);

    for name in ["g", "added"] {
        let sync = || request(Method::POST, &format!("/v1/groups/{name}/sync"), &[], "");
        poll_until(PATIENCE, "a sync", async || node.send(sync()).await.status < 300).await;
    }
    assert_eq!(admin.run_with("SELECT $1::int FROM pg_replication_slots", vec![Box::new(1)]), 1);
    let backend_of = async |name| {
        let response = node.send(request(Method::GET, &format!("/v1/groups/{name}/keys/0"), &[], "")).await;
        assert_eq!(response.status, 200);
        response.text().to_owned()
    };
    assert_eq!(backend_of("first").await, backend_of("second").await);
}
