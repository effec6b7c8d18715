//! Tests Redis Cluster, Sentinel and TLS.

use std::time::Duration;

use larder_core::{Loaded, Store, changes::Changed, testing::store::put};
use larder_origin::{RedisConfig, RedisOrigin};
use larder_testkit::{
    certificates::SelfSigned,
    loopback::ReservedPort,
    poll::poll_every,
    servers::{RedisServer, Server},
};
use tokio::time::timeout;

use super::{
    SECRET,
    changes::{listen, next},
    key, load,
};

/// A generous timeout for cluster changes that normally take a few seconds.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    poll_every(Duration::from_millis(20), TIMEOUT, description, async || condition()).await;
}

/// Starts a cluster with the given slot ranges and waits until all nodes know each other.
pub(super) async fn start_cluster<const N: usize>(slots: [Option<&str>; N]) -> [RedisServer; N] {
    let nodes = slots.map(|slots| {
        let bus_port = ReservedPort::reserve();
        let bus = bus_port.address().port();
        let mut node = RedisServer::with_password(&["--cluster-enabled", "yes", "--cluster-port", &bus.to_string()]);
        node.keep_port(bus_port);
        if let Some(slots) = slots {
            node.exec(&format!("CLUSTER ADDSLOTSRANGE {slots}"));
        }
        (node, bus)
    });
    // Assign distinct epochs. Otherwise nodes resolve the collision at an arbitrary time, which can undo a slot
    // migration.
    for (epoch, (node, _)) in (1..).zip(&nodes) {
        node.exec(&format!("CLUSTER SET-CONFIG-EPOCH {epoch}"));
    }
    for (node, _) in &nodes {
        for (other, bus) in &nodes {
            node.exec(&format!("CLUSTER MEET 127.0.0.1 {} {bus}", other.address().port()));
        }
    }
    let is_ready = |node: &RedisServer| {
        node.reply_contains("CLUSTER INFO", "cluster_state:ok")
            && node.reply_contains("CLUSTER INFO", &format!("cluster_known_nodes:{N}"))
            && !node.reply_contains("CLUSTER NODES", "handshake")
    };
    wait_until("the cluster", || nodes.iter().all(|(node, _)| is_ready(node))).await;
    nodes.map(|(node, _)| node)
}

#[tokio::test]
#[ignore = "needs redis"]
async fn cluster_keys_are_routed_to_their_nodes() {
    let nodes = start_cluster(["0 5000", "5001 10000", "10001 16383"].map(Some)).await;

    // One reachable seed is enough.
    let dead_seed = ReservedPort::reserve();
    let url = format!("redis://:{SECRET}@{},{}", dead_seed.address(), nodes[0].address());
    let origin = RedisOrigin::new(RedisConfig::new(url).prefix("p:").cluster()).unwrap();
    let names: Vec<String> = (0..50).map(|number| format!("key-{number}")).collect();
    for name in &names {
        origin.update(put(&key(name), name.as_str(), 1)).await.unwrap();
    }
    for node in &nodes {
        assert!(node.run::<i64>(&[b"DBSIZE"]) > 0);
        node.run::<i64>(&[b"CLIENT", b"KILL", b"TYPE", b"normal", b"SKIPME", b"yes"]);
    }
    for name in &names {
        assert_eq!(load(&origin, name).await.unwrap(), Loaded::value(name.clone()));
    }
    crate::let_connections_idle().await;
    for name in &names {
        load(&origin, name).await.unwrap();
        origin.update(put(&key(name), "again", 2)).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs redis"]
async fn origin_follows_a_sentinel_failover() {
    let first = RedisServer::with_password(&["--repl-diskless-sync-delay", "0"]);
    let port = first.address().port().to_string();
    let second = RedisServer::with_password(&["--replicaof", "127.0.0.1", &port]);
    let sentinel = RedisServer::sentinel(&format!(
        "sentinel monitor main 127.0.0.1 {port} 1\nsentinel auth-pass main {SECRET}\nsentinel down-after-milliseconds main 60000\n"
    ));
    let dead_seed = ReservedPort::reserve();
    let url = format!("redis://:{SECRET}@{},{}/2", dead_seed.address(), sentinel.address());
    let config = RedisConfig::new(url).sentinel("main").sentinel_password(SECRET);
    let origin = RedisOrigin::new(config).unwrap();
    origin.update(put(&key("k"), "first", 1)).await.unwrap();
    let stored = |server: &RedisServer| -> Option<String> {
        let mut admin = server.admin();
        redis::cmd("SELECT").arg(2).exec(&mut admin).unwrap();
        redis::cmd("GET").arg("k").query(&mut admin).unwrap()
    };
    wait_until("the replica", || stored(&second).as_deref() == Some("first")).await;

    let run_on_sentinel = |args: &[&[u8]]| sentinel.try_run::<redis::Value>(args);
    wait_until("a failover", || run_on_sentinel(&[b"SENTINEL", b"FAILOVER", b"main"]).is_ok()).await;
    // A server closes all connections when its role changes, so tolerate errors.
    let has_role = |server: &RedisServer, role: &str| {
        server.try_run::<String>(&[b"INFO", b"replication"]).is_ok_and(|info| info.contains(role))
    };
    wait_until("another primary", || has_role(&second, "role:master") && has_role(&first, "role:slave")).await;
    // A write in flight when the connection closes has an unknown outcome, so retry it.
    put_with_retries(&origin, "second").await;
    assert_eq!(stored(&second).as_deref(), Some("second"));
    assert_eq!(load(&origin, "k").await.unwrap(), Loaded::value("second"));

    let other = RedisConfig::new(format!("redis://{}", sentinel.address())).sentinel("other").sentinel_password(SECRET);
    let error = load(&RedisOrigin::new(other).unwrap(), "k").await.unwrap_err().to_string();
    assert!(error.contains("can't be reached") && error.contains("not found"), "{error}");
}

async fn put_with_retries(origin: &RedisOrigin, value: &'static str) {
    let retry = async { while origin.update(put(&key("k"), value, 2)).await.is_err() {} };
    timeout(TIMEOUT, retry).await.expect("the put eventually succeeds");
}

#[tokio::test]
#[ignore = "needs redis"]
async fn tls_sends_the_client_certificate_and_trusts_only_the_given_ca() {
    let [server, client, other] = [(); 3].map(|()| SelfSigned::new(&["127.0.0.1"]));
    let redis = RedisServer::with_password(&[]);
    let url = redis.serve_tls(&client.cert_file, &server.cert_file, &server.key_file);
    let config = || RedisConfig::new(url.replace("//", &format!("//:{SECRET}@")));
    let with_identity =
        |config: RedisConfig, own: &SelfSigned| config.cert_file(&own.cert_file).key_file(&own.key_file);
    let trusting = || config().ca_file(&server.cert_file);
    let origin = RedisOrigin::new(with_identity(trusting(), &client)).unwrap();
    let mut changes = listen(&with_identity(trusting(), &client)).await;
    origin.update(put(&key("k"), "v", 1)).await.unwrap();
    assert_eq!(next(&mut changes).await, Ok(Changed::Key(key("k"))));
    assert_eq!(load(&origin, "k").await.unwrap(), Loaded::value("v"));
    for refused in
        [trusting(), with_identity(trusting(), &other), with_identity(config().ca_file(&other.cert_file), &client)]
    {
        let error = load(&RedisOrigin::new(refused).unwrap(), "k").await.unwrap_err().to_string();
        assert!(!error.contains(SECRET), "{error}");
    }

    let setting = |config| RedisOrigin::new(config).unwrap_err().setting();
    assert_eq!(setting(config().ca_file(server.cert_file.with_file_name("missing.pem"))), "ca_file");
    assert_eq!(setting(config().ca_file(&server.key_file)), "ca_file");
    assert_eq!(setting(config().cert_file(&client.cert_file)), "key_file");
    assert_eq!(setting(config().key_file(&client.key_file)), "cert_file");
    assert_eq!(setting(RedisConfig::new("redis://h").ca_file(&server.cert_file)), "ca_file");
}

#[tokio::test]
#[ignore = "needs redis"]
async fn cluster_serves_the_other_nodes_keys_while_its_only_seed_is_down() {
    let [seed, other] = start_cluster(["0 8000", "8001 16383"].map(Some)).await;
    other.exec("CONFIG SET cluster-require-full-coverage no");
    let permissions = "on >jam ~* +get +pttl +set +del +ping +asking +cluster|slots";
    [&seed, &other].iter().for_each(|node| node.exec(&format!("ACL SETUSER app {permissions}")));
    let origin = RedisOrigin::new(RedisConfig::new(format!("redis://app:jam@{}", seed.address())).cluster()).unwrap();
    // `a` is in slot 15495, and `b` in slot 3300.
    origin.update(put(&key("a"), "v", 1)).await.unwrap();
    drop(seed);
    load(&origin, "b").await.unwrap_err();
    origin.update(put(&key("a"), "w", 2)).await.unwrap();
    assert_eq!(load(&origin, "a").await.unwrap(), Loaded::value("w"));
}

#[tokio::test]
#[ignore = "needs redis"]
async fn write_follows_a_slot_during_and_after_its_migration() {
    let nodes = start_cluster([Some("0 16383"), None]).await;
    let [from, to] = &nodes;
    let origin = RedisOrigin::new(RedisConfig::new(format!("redis://:{SECRET}@{}", from.address())).cluster()).unwrap();
    let [from_id, to_id] = [from, to].map(|node| node.run::<String>(&[b"CLUSTER", b"MYID"]));
    to.exec(&format!("CLUSTER SETSLOT 3300 IMPORTING {from_id}"));
    from.exec(&format!("CLUSTER SETSLOT 3300 MIGRATING {to_id}"));
    origin.update(put(&key("b"), "asked", 1)).await.unwrap();
    assert_eq!(load(&origin, "b").await.unwrap(), Loaded::value("asked"));
    [to, from].iter().for_each(|node| node.exec(&format!("CLUSTER SETSLOT 3300 NODE {to_id}")));
    origin.update(put(&key("b"), "moved", 2)).await.unwrap();
    assert_eq!(to.run::<String>(&[b"GET", b"b"]), "moved");
}
