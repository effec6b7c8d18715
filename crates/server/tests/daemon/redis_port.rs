//! Redis clients of real daemons. The commands themselves are tested in `larder-redis`.

use futures_util::future::join_all;
use larder_testkit::{
    daemon::{Daemon, FREE_PORTS},
    http::{
        client::{get, origin_value},
        origin::Origin,
    },
    poll::poll_until,
};
use rustix::process::Signal;
use serde_json::json;
use tokio::net::TcpStream;

use crate::{
    cluster::{Cluster, TransportKind},
    gossip::CONVERGENCE_TIMEOUT,
    support::{
        concurrent_gets::{ConcurrentGets, wait_for_earlier_requests},
        redis_client::{CLUSTER_PORT_FLAG, REDIS_PORT, RedisClient, SHARDED_DATABASES, UNSHARDED_DATABASES},
    },
};

const REDIS_FLAG: [&str; 2] = ["--redis", "127.0.0.1:0"];

/// Connects `len` clients to three nodes in turn.
async fn clients_of(cluster: &Cluster, len: usize) -> Vec<RedisClient> {
    join_all((0..len).map(|index| RedisClient::connect(&cluster[index % 3]))).await
}

#[tokio::test]
async fn flag_gives_a_cluster_sixteen_separate_databases() {
    let cluster = Cluster::with_flags(TransportKind::Grpc, &["abc"; 3], SHARDED_DATABASES, &REDIS_FLAG).await;
    let mut clients = clients_of(&cluster, 4).await;
    let writes = [
        ("SET k zero", "+OK"),
        ("SELECT 1", "+OK"),
        ("SET k one", "+OK"),
        ("SELECT 15", "+OK"),
        ("SET k last", "+OK"),
        ("SELECT 16", "-ERR"),
    ];
    clients[3].assert_replies(&writes).await;
    for client in &mut clients[..3] {
        client.assert_replies(&[("GET k", "zero"), ("TTL k", ":-1"), ("SELECT 1", "+OK"), ("GET k", "one")]).await;
    }
    clients[1].assert_replies(&[("FLUSHDB", "+OK"), ("GET k", "$-1"), ("SELECT 15", "+OK"), ("GET k", "last")]).await;
    assert_eq!(cluster[2].send(get("/v1/groups/default/keys/k")).await.text(), "zero");
}

#[tokio::test]
async fn flushdb_takes_one_invalidation_in_a_large_database_that_shares_its_group() {
    const BATCHES: u64 = 101;
    const BATCH_LEN: u64 = 1000;
    let node = Daemon::start_with_flags(FREE_PORTS, &REDIS_FLAG).await;
    let mut client = RedisClient::connect(&node).await;
    client.assert_replies(&[("SELECT 2", "+OK"), ("SET k v", "+OK"), ("SELECT 1", "+OK")]).await;
    for batch in 0..BATCHES {
        let pairs = Vec::from_iter((0..BATCH_LEN).map(|index| format!("{batch}:{index} v")));
        client.assert_replies(&[(&format!("MSET {}", pairs.join(" ")), "+OK")]).await;
    }
    client.assert_replies(&[("FLUSHDB", "+OK"), ("DBSIZE", ":0"), ("SELECT 2", "+OK"), ("GET k", "v")]).await;
    assert_eq!(node.metric("larder_invalidations_total").await, 1);
}

#[tokio::test]
async fn split_transaction_shows_in_the_metrics_and_the_problems() {
    let node = Daemon::start_with_flags(FREE_PORTS, &REDIS_FLAG).await;
    let mut client = RedisClient::connect(&node).await;
    for command in ["MULTI", "INCR a", "SELECT 1", "DECR a", "EXEC"] {
        client.call(command).await;
    }
    assert_eq!(node.metric("larder_redis_split_transactions_total").await, 1);
    let is_listed = async || {
        let overview = node.get_admin("/v1/overview").await.json();
        overview["problems"].as_array().unwrap().iter().any(|it| it["detail"] == "the latest was INCR, SELECT, DECR")
    };
    poll_until(CONVERGENCE_TIMEOUT, "the advice", is_listed).await;
}

#[tokio::test]
async fn unsupported_command_shows_in_the_log_the_metrics_and_the_problems() {
    let node = Daemon::start_with_flags(FREE_PORTS, &REDIS_FLAG).await;
    RedisClient::connect(&node).await.assert_replies(&[("LPUSH queue secret", "-ERR"); 2]).await;
    assert_eq!(node.metric("larder_redis_unsupported_total{command=\"lpush\"}").await, 2);
    let is_listed = async || {
        let overview = node.get_admin("/v1/overview").await.json();
        overview["problems"].as_array().unwrap().iter().any(|it| it["kind"] == "unsupported" && it["detail"] == "lpush")
    };
    poll_until(CONVERGENCE_TIMEOUT, "the problem", is_listed).await;
    let log = node.stderr();
    assert!(log.matches("lpush").count() == 1 && !log.contains("secret"), "{log}");
}

#[tokio::test]
async fn redis_and_http_clients_on_three_nodes_share_one_load() {
    let origin = Origin::start().await;
    let config = format!("{REDIS_PORT}prefixes = ['g']\n{SHARDED_DATABASES}{}", origin.group(""));
    let cluster = Cluster::start(TransportKind::Grpc, 3, &config).await;
    let mut clients = clients_of(&cluster, 150).await;
    origin.hold();
    let gets = ConcurrentGets::start(&cluster, &[0, 1, 2], vec!["cold".to_owned(); 150]).await;
    join_all(clients.iter_mut().map(|client| client.send(&["GET", "g:cold"]))).await;
    join_all([0, 1, 2].map(|node| wait_for_earlier_requests(&cluster, node))).await;
    origin.release();
    let mut values = join_all(clients.iter_mut().map(RedisClient::reply)).await;
    values.extend(gets.responses().await.iter().map(|(_, response)| Some(response.text().to_owned())));
    assert_eq!(values, vec![Some(origin_value("cold")); 300]);
    assert_eq!(origin.request_paths(), ["/cold"]);
}

#[tokio::test]
async fn contended_increments_and_scripts_return_each_number_once() {
    const SCRIPT: &str = "local n = redis.call('GET', KEYS[1]) + 1; redis.call('SET', KEYS[1], n); return n";
    let cluster = Cluster::start(TransportKind::Grpc, 3, &format!("{REDIS_PORT}{SHARDED_DATABASES}")).await;
    let count = async |mut client: RedisClient| {
        let mut numbers = Vec::new();
        for command in [&["INCR", "n"][..], &["EVAL", SCRIPT, "1", "n"]].repeat(20) {
            client.send(command).await;
            let reply = client.reply().await.unwrap();
            numbers.push(reply[1..].parse::<u32>().expect(&reply));
        }
        numbers
    };
    let mut numbers = join_all(clients_of(&cluster, 30).await.into_iter().map(count)).await.concat();
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(1..=1200));
    for mut client in clients_of(&cluster, 3).await {
        assert_eq!(client.call("GET n").await, "1200");
    }
}

#[tokio::test]
async fn full_database_keeps_an_unread_key_while_half_its_capacity_is_written() {
    let node = Daemon::start(&format!("{FREE_PORTS}{REDIS_PORT}[groups.default]\ncapacity = '1MiB'")).await;
    let (mut client, value) = (RedisClient::connect(&node).await, "x".repeat(900));
    for number in 0..2500 {
        assert_eq!(client.call(&format!("SET {number} {value}")).await, "+OK");
        // A policy that counts reads would prefer these older keys.
        if number < 2000 {
            assert_eq!(client.call(&format!("MGET {number} {number}")).await, format!("{value} {value}"));
        }
    }
    client.assert_replies(&[("EXISTS 2000", ":1"), ("EXISTS 0", ":0")]).await;
}

#[tokio::test]
async fn drain_closes_idle_connections_and_answers_commands_in_flight() {
    let origin = Origin::start().await;
    let config = format!("{FREE_PORTS}drain_timeout = '1m'\n{REDIS_PORT}groups = ['g']\n{}", origin.group(""));
    let node = Daemon::start(&config).await;
    let (mut idle, mut busy) = (RedisClient::connect(&node).await, RedisClient::connect(&node).await);
    assert_eq!(idle.call("PING").await, "+PONG");
    origin.hold();
    busy.send(&["GET", "k"]).await;
    origin.wait_for_requests(1).await;
    node.signal(Signal::TERM);
    assert_eq!(idle.reply().await, None);
    origin.release();
    assert_eq!((busy.reply().await, busy.reply().await), (Some(origin_value("k")), None));
    assert_eq!(node.exit_code().await, Some(0));
    assert!(!node.stderr().contains("drain_timeout passed"), "{}", node.stderr());
}

#[tokio::test]
async fn reload_keeps_the_databases_of_the_redis_port_and_survives_a_wrong_file() {
    let config = format!("{FREE_PORTS}[redis]\nprefixes = ['a']\n[groups.a]\n[groups.b]\n[groups.c]");
    let node = Daemon::start_with_flags(&config, &REDIS_FLAG).await;
    let mut client = RedisClient::connect(&node).await;
    assert_eq!(client.call("SET a:k v").await, "+OK");
    let reload = async |groups: &str| {
        node.rewrite_config(&format!("{FREE_PORTS}{groups}"));
        node.post_admin("/v1/reload").await.json()
    };
    assert_eq!(reload("").await["changed"], json!([]));
    assert_eq!(reload("[groups.other]").await["changed"], json!([]));
    assert_eq!(
        reload("[redis]\ngroups = ['default']\nprefixes = ['a']\n[groups.a]\n[groups.b]\ncapacity = '1MiB'").await,
        json!({
            "changed": ["groups.b.capacity", "groups.c"],
            "needs_restart": ["groups.db1", "redis.groups", "redis.databases"],
        })
    );
    client.assert_replies(&[("GET a:k", "v"), ("SELECT 1", "+OK"), ("SET k v", "+OK")]).await;
}

#[tokio::test]
async fn reload_adds_and_removes_prefixes_for_open_connections_and_scripts() {
    let origin = Origin::start().await;
    let config = |rest: &str| format!("{FREE_PORTS}{REDIS_PORT}{rest}\n[groups.default]\n[groups.a]");
    let node = Daemon::start(&config("")).await;
    let mut client = RedisClient::connect(&node).await;
    let reload = async |config: String| {
        node.rewrite_config(&config);
        node.post_admin("/v1/reload").await.json()
    };
    let added = reload(config(&format!("prefixes = ['g', 'a']\n{}", origin.group("")))).await;
    assert_eq!(added, json!({ "changed": ["redis.prefixes", "groups.g"], "needs_restart": [] }));
    assert_eq!(client.call("GET g:k").await, origin_value("k"));
    assert_eq!(client.call("EVAL return(redis.call('SET',KEYS[1],'v')) 1 a:k").await, "+OK");
    client.assert_replies(&[("SELECT 1", "+OK"), ("GET a:k", "v")]).await;

    // The node has no journal, so this group and its prefix wait for a restart.
    let behind = origin.group("write = 'behind'").replace("groups.g", "groups.late");
    let deferred =
        reload(config(&format!("prefixes = ['a', 'late']\n{behind}")).replace("[node]", "[node]\ndata_dir = '/data'"))
            .await;
    assert_eq!(
        deferred,
        json!({ "changed": ["groups.g"], "needs_restart": ["node.data_dir", "groups.late", "redis.prefixes"] })
    );
    client.assert_replies(&[("SET g:k own", "+OK"), ("GET g:k", "own"), ("GET a:k", "v")]).await;

    let without_port = reload(format!("{FREE_PORTS}[groups.default]\n[groups.db1]\n[groups.a]")).await;
    assert!(without_port["needs_restart"].as_array().unwrap().contains(&json!("redis.prefixes")), "{without_port}");
    assert_eq!(client.call("GET a:k").await, "v");
}

#[tokio::test]
async fn metrics_count_connections_commands_and_errors() {
    let node = Daemon::start_with_flags(FREE_PORTS, &REDIS_FLAG).await;
    let mut client = RedisClient::connect(&node).await;
    client.assert_replies(&[("SET k v", "+OK"), ("GET k", "v"), ("get k", "v")]).await;
    client.assert_replies(&[("INCR k", "-ERR"), ("invented:42", "-ERR")]).await;
    let metrics = node.get_admin("/metrics").await;
    let names = ["connections", "connections_refused_total", "commands_total{command=\"get\"}", "errors_total"];
    assert_eq!(names.map(|name| metrics.sample(&format!("larder_redis_{name}"))), [1, 0, 2, 2]);
    assert!(!metrics.text().contains("invented"), "text that may be a client's data must not become a label");
}

#[tokio::test]
async fn each_pipelined_get_of_a_private_response_asks_the_origin() {
    let (origin, key) = (Origin::start().await, "says/private/k");
    let config =
        format!("{REDIS_PORT}prefixes = ['g']\n{SHARDED_DATABASES}{}respect_cache_control = true", origin.group(""));
    let cluster = Cluster::start(TransportKind::Grpc, 3, &config).await;
    let mut clients = clients_of(&cluster, 9).await;
    // One write makes the commands a single batch.
    let pipeline = format!("GET g:{key}\r\n").repeat(3);
    join_all(clients.iter_mut().map(|client| client.send_raw(&pipeline))).await;
    for index in (0..clients.len()).cycle().take(27) {
        assert_eq!(clients[index].reply().await, Some(origin_value(key)));
    }
    assert_eq!(origin.loads(key), 27);
}

#[tokio::test]
async fn script_over_any_keys_sends_and_returns_megabytes_through_every_node() {
    let config = format!("{REDIS_PORT}{UNSHARDED_DATABASES}copies = 2");
    let cluster = Cluster::start(TransportKind::Grpc, 3, &config).await;
    let page = String::from_iter((0..300_000).map(|number| number.to_string()));
    let script = "redis.call('hset', 'page', 'body', ARGV[1]) return {redis.call('incr', 'saves'), ARGV[1]}";
    for (number, client) in clients_of(&cluster, 3).await.iter_mut().enumerate() {
        client.send(&["EVAL", script, "0", &page]).await;
        let reply = client.reply().await.unwrap();
        assert!(reply == format!(":{} {page}", number + 1), "{reply:.200}");
        assert!(client.call("HGET page body").await == page);
    }
}

#[tokio::test]
async fn cluster_clients_are_sent_to_the_port_of_a_keys_owner() {
    const SLOT_OF_FOO: usize = 12_182;
    let cluster = Cluster::with_flags(TransportKind::Grpc, &["abc"; 3], "", &[CLUSTER_PORT_FLAG]).await;
    let addresses = [0, 1, 2].map(|node| cluster[node].redis_cluster_address.unwrap().to_string());
    for (node, address) in addresses.iter().enumerate() {
        let lists_all = async || {
            let table = RedisClient::slot_table(&cluster[node]).await;
            addresses.iter().all(|address| table.contains(address))
        };
        poll_until(CONVERGENCE_TIMEOUT, "a table with all nodes", lists_all).await;
        let owner = &RedisClient::slot_table(&cluster[node]).await[SLOT_OF_FOO];
        let reply = RedisClient::over(TcpStream::connect(address).await.unwrap()).call("INCR foo").await;
        assert_eq!(reply, if owner == address { ":1".into() } else { format!("-MOVED {SLOT_OF_FOO} {owner}") });
    }
    assert_eq!(cluster[2].send(get("/v1/groups/default/keys/foo")).await.text(), "1");
}

#[tokio::test]
async fn a_node_announces_the_address_that_it_is_given() {
    let flags = [CLUSTER_PORT_FLAG, "--set=redis.cluster_advertise=cache.example:7000"];
    let cluster = Cluster::with_flags(TransportKind::Grpc, &["a"], "", &flags).await;
    assert!(RedisClient::slot_table(&cluster[0]).await == ["cache.example:7000"; 16_384]);
}
