//! Daemons with a real Redis: change notifications from a Redis origin, and locks over TLS.

use std::time::Duration;

use http::Method;
use larder_testkit::{
    certificates::SelfSigned,
    daemon::{Daemon, FREE_PORTS},
    http::client::{get_key, put_key, request, within},
    poll::poll_until,
    servers::{RedisServer, Server},
};
use tokio::time::sleep;

use crate::{
    cluster::{Cluster, TransportKind},
    support::redis_client::{REDIS_PORT, RedisClient},
};

/// Far below the group's ttl, and enough for a busy machine.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the configuration of group `g`, which subscribes to changes from `server`, with extra `settings`.
pub(crate) fn listening_group(server: &RedisServer, settings: &str) -> String {
    let origin = format!("kind = 'redis'\nurl = '{}'\nprefix = 'p:'\nlisten = true", server.url());
    format!("[groups.g]\nttl = '1h'\n{settings}\n[groups.g.origin]\n{origin}")
}

/// Waits until a node has enabled client tracking.
pub(crate) async fn wait_for_tracking(server: &RedisServer) {
    poll_until(PROPAGATION_TIMEOUT, "a node listens", async || {
        !server.cli(&["INFO", "clients"]).contains("tracking_clients:0")
    })
    .await;
}

/// Waits until every node returns `value` for the key `k`, or 404 for `None`.
async fn wait_for_value(cluster: &Cluster, value: Option<&str>) {
    within(PROPAGATION_TIMEOUT, "the change shows", async {
        for node in &cluster.nodes {
            loop {
                let response = node.send(get_key("k")).await;
                if value.map_or(response.status == 404, |value| response.text() == value) {
                    break;
                }
                sleep(Duration::from_millis(10)).await;
            }
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs redis"]
async fn missed_changes_and_flushall_invalidate_but_keep_pending_writes() {
    let (server, data) = (RedisServer::start(), tempfile::tempdir().unwrap());
    let run = |args: &[&str]| assert_eq!(server.cli(args).trim(), "OK");
    run(&["SET", "p:k", "first"]);
    let group = listening_group(&server, "write = 'behind'\nwrite_delay = '1m'");
    let cluster = Cluster::with_data(TransportKind::Grpc, 2, &group, data.path()).await;
    wait_for_tracking(&server).await;
    assert_eq!(cluster[0].send(put_key("pending", "ours")).await.status, 204);
    wait_for_value(&cluster, Some("first")).await;

    run(&["ACL", "SETUSER", "default", "-client|tracking"]);
    assert_ne!(server.cli(&["CLIENT", "KILL", "TYPE", "normal"]).trim(), "0");
    run(&["SET", "p:k", "missed"]);
    poll_until(PROPAGATION_TIMEOUT, "the missing right is logged", async || {
        cluster.nodes.iter().any(|node| node.stderr().contains("+client|tracking"))
    })
    .await;
    run(&["ACL", "SETUSER", "default", "+@all"]);
    wait_for_value(&cluster, Some("missed")).await;

    run(&["SET", "p:pending", "theirs"]);
    run(&["FLUSHALL"]);
    wait_for_value(&cluster, None).await;
    assert_eq!(cluster[1].send(get_key("pending")).await.text(), "ours");
}

#[tokio::test]
#[ignore = "needs redis"]
async fn lock_of_a_redis_client_expires_and_is_released_at_the_origin() {
    let server = RedisServer::start();
    let node = Daemon::start(&format!(
        "{FREE_PORTS}{REDIS_PORT}prefixes = ['app']\n[groups.app]\nwrite = 'through'\nredis_del = 'delete'\n\
         origin = {{ kind = 'redis', url = '{}', write_ttl = true }}",
        server.url()
    ))
    .await;
    let mut client = RedisClient::connect(&node).await;
    client.assert_replies(&[("SET app:lock a NX EX 600", "+OK"), ("SET app:lock b NX EX 600", "$-1")]).await;
    let left: i64 = server.cli(&["TTL", "lock"]).trim().parse().unwrap();
    assert!((1..=600).contains(&left), "{left}");
    client.assert_replies(&[("GETDEL app:lock", "a"), ("GETDEL app:lock", "$-1"), ("DEL app:lock", ":0")]).await;
    assert_eq!(server.cli(&["EXISTS", "lock"]).trim(), "0");
}

#[tokio::test]
#[ignore = "needs redis"]
async fn locks_use_the_configured_certificates() {
    let server = RedisServer::start();
    let [servers, clients] = [(); 2].map(|()| SelfSigned::new(&["127.0.0.1"]));
    let url = server.serve_tls(&clients.cert_file, &servers.cert_file, &servers.key_file);
    let [ca, cert, key] = [&servers.cert_file, &clients.cert_file, &clients.key_file].map(|path| path.display());
    let node = Daemon::start(&format!(
        "{FREE_PORTS}[cluster]\nlocks = 'redis'\nredis = '{url}'\n\
         redis_ca = '{ca}'\nredis_cert = '{cert}'\nredis_key = '{key}'"
    ))
    .await;
    let granted = node.send(request(Method::POST, "/v1/locks/job", &[], "{}")).await;
    assert_eq!(granted.status, 200, "{}", granted.text());
    assert_eq!(granted.json()["token"], server.cli(&["GET", "larder:lock:job"]).trim());
}
