//! Daemon startup and shutdown.

use std::{net::TcpStream, process::Output, time::Duration};

use http::Method;
use larder_core::peer::SILENCE_MAX;
use larder_testkit::{
    daemon::{Daemon, FREE_PORTS, binary, command_for, run_larder, write_config},
    http::{
        client::{Connection, get, get_key, origin_value, put_key, request, within},
        origin::Origin,
    },
    loopback::ReservedPort,
    poll::poll_until,
    servers::{EtcdServer, Server},
};
use rustix::process::Signal;
use tokio::{
    io::AsyncWriteExt,
    time::{Instant, timeout},
};

use crate::{
    cluster::{Cluster, TransportKind, over_each_transport},
    gossip::CONVERGENCE_TIMEOUT,
    registries::Registry,
};

/// Longer than any unblocked shutdown.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs `larder serve` with a configuration that must fail at startup.
pub(crate) async fn run_failing_serve(config: &str) -> Output {
    let (_dir, path) = write_config(config);
    let output = run_larder(&["serve", "--config", &path]).await;
    assert!(output.stdout.is_empty(), "the daemon started unexpectedly: {output:?}");
    output
}

#[tokio::test]
async fn unusable_origin_is_reported_at_startup() {
    for origin in
        ["kind = 'directory'\npath = '/nowhere'", "kind = 'sqlite'\nurl = '/nowhere/x.db'\nselect = 'SELECT $1'"]
    {
        let config = format!("{FREE_PORTS}[groups.g.origin]\n{origin}\n");
        let output = run_failing_serve(&config).await;
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        assert!(stderr.contains("groups.g.origin") && stderr.contains("/nowhere"), "{stderr}");
    }
}

/// Returns the configuration of a node on free ports, with the given `[cluster]` section.
fn node_config(cluster: &str) -> String {
    format!("{FREE_PORTS}name = 'a'\ndrain_timeout = '2s'\n[cluster]\n{cluster}\n")
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_node_that_cannot_open_an_origin_never_joins_its_cluster() {
    let etcd = EtcdServer::start();
    let config = node_config(&etcd.discovery_settings()) + "[groups.g.origin]\nkind = 'directory'\npath = '/nowhere'\n";
    let output = run_failing_serve(&config).await;
    assert_eq!(output.status.code(), Some(1));
    let entries = etcd.ctl(&["get", "--prefix", "/larder/members/", "--keys-only"]);
    assert_eq!(entries.trim(), "", "the failed node left a registration behind");
}

#[tokio::test]
async fn node_waiting_for_its_registry_exits_on_signal() {
    let closed_port = ReservedPort::reserve();
    let url = format!("http://{}", closed_port.address());
    let registries = [
        format!("discovery = 'etcd'\nname = 'c'\nmin_members = 1\netcd = ['{url}']"),
        format!("discovery = 'consul'\nname = 'c'\nmin_members = 1\nconsul = '{url}'"),
    ];
    for (registry, signal) in registries.into_iter().zip([Signal::TERM, Signal::INT]) {
        let node = Daemon::start_without_waiting(&node_config(&registry));
        poll_until(CONVERGENCE_TIMEOUT, "logging the registry error", async || node.stderr().contains("can't be read"))
            .await;
        node.signal(signal);
        assert_eq!(within(SHUTDOWN_TIMEOUT, "shutdown", node.exit_code()).await, Some(0), "{registry}");
    }
}

#[tokio::test]
#[ignore = "needs etcd, an idle machine"]
async fn stopping_takes_no_longer_than_drain_timeout() {
    let (mut etcd, origin) = (EtcdServer::start(), Origin::start().await);
    let node = Daemon::start(&(node_config(&etcd.discovery_settings()) + &origin.group(""))).await;
    origin.hold();
    let mut connection = Connection::open(node.client_address).await.unwrap();
    let running = tokio::spawn(async move { connection.send(get_key("key")).await });
    origin.wait_for_requests(1).await;
    let mut operator = tokio::net::TcpStream::connect(node.admin_address).await.unwrap();
    operator.write_all(b"GET /metr").await.unwrap();
    // With etcd down, the node cannot deregister.
    etcd.kill();
    let start = Instant::now();
    node.signal(Signal::TERM);
    assert_eq!(within(2 * SHUTDOWN_TIMEOUT, "shutdown", node.exit_code()).await, Some(0));
    let elapsed = start.elapsed();
    assert!(elapsed < Duration::from_millis(3_500), "{elapsed:?} instead of 2 s");
    assert!(running.await.unwrap().is_err());
}

#[tokio::test]
async fn port_in_use_is_reported_with_its_config_key() {
    let daemon = Daemon::start_default().await;
    for (key, address) in
        [("listen", daemon.client_address), ("admin", daemon.admin_address), ("peer", daemon.peer_address.unwrap())]
    {
        let others = ["listen", "admin", "peer"].into_iter().filter(|other| *other != key);
        let others = others.map(|other| format!("{other} = '127.0.0.1:0'\n")).collect::<String>();
        let config = format!("[node]\n{key} = '{address}'\n{others}");
        let output = run_failing_serve(&config).await;
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        assert!(stderr.contains(&address.to_string()) && stderr.contains(&format!("node.{key}")), "{stderr}");
    }
}

#[tokio::test]
async fn default_configuration_serves_one_group_without_an_origin() {
    let daemon = Daemon::start_default().await;
    let path = "/v1/groups/default/keys/a";
    let in_default_group = |mut request: http::Request<_>| {
        *request.uri_mut() = path.parse().unwrap();
        request
    };
    assert_eq!(daemon.send(get(path)).await.problem(), (404, "not-found".to_owned()));
    assert_eq!(daemon.send(in_default_group(put_key("a", "v"))).await.status, 204);
    assert_eq!(daemon.send(get(path)).await.text(), "v");
    assert_eq!(daemon.get_admin("/healthz").await.status, 200);
    let cluster = daemon.send(get("/v1/cluster")).await.json();
    assert_eq!(cluster["members"].as_array().unwrap().len(), 1);
    assert_eq!(cluster["members"][0]["slots"], 16384);
    daemon.signal(Signal::INT);
    assert_eq!(within(SHUTDOWN_TIMEOUT, "shutdown", daemon.exit_code()).await, Some(0));
}

#[tokio::test]
async fn origin_flag_works_without_a_configuration_file() {
    let origin = Origin::start().await;
    let url = format!("{}{{key}}", origin.url());
    let args = ["--origin", &url, "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--peer", "127.0.0.1:0"];
    let daemon = Daemon::start_with_args(&args).await;
    assert_eq!(daemon.send(get("/v1/groups/default/keys/a%2Fb")).await.text(), origin_value("a/b"));
    assert_eq!(origin.loads("a/b"), 1);
}

over_each_transport!(
    sigterm_fails_readiness_and_finishes_in_flight_requests,
    drain_endpoint_behaves_like_sigterm,
    stopping_owner_finishes_a_peers_slow_load
);

async fn sigterm_fails_readiness_and_finishes_in_flight_requests(transport: TransportKind) {
    check_graceful_shutdown(transport, async |node: &Daemon| {
        node.signal(Signal::TERM);
        within(SHUTDOWN_TIMEOUT, "failing readiness", async {
            while node.readiness_status().await != 503 {
                tokio::task::yield_now().await;
            }
        })
        .await;
    })
    .await;
}

async fn drain_endpoint_behaves_like_sigterm(transport: TransportKind) {
    check_graceful_shutdown(transport, async |node: &Daemon| {
        assert_eq!(node.post_admin("/v1/drain").await.status, 202);
        assert_eq!(node.readiness_status().await, 503, "readiness should fail immediately");
    })
    .await;
}

async fn stopping_owner_finishes_a_peers_slow_load(transport: TransportKind) {
    let origin = Origin::start().await;
    let cluster = Cluster::start(transport, 2, &origin.group("")).await;
    check_slow_load_survives_the_drain(&cluster, &origin).await;
}

#[tokio::test]
async fn draining_owner_finishes_a_peers_slow_load_after_the_handoff() {
    let (origin, data) = (Origin::start().await, tempfile::tempdir().unwrap());
    let cluster = Cluster::with_gossip(2, &origin.group(""), data.path()).await;
    check_slow_load_survives_the_drain(&cluster, &origin).await;
}

#[tokio::test]
async fn group_is_invalidated_while_a_draining_node_finishes_slow_requests() {
    // The stopping node 0 is first the owner that a peer waits for, and then the node that a client waits for.
    for (owner, asked) in [(0, 1), (1, 0)] {
        let (origin, data) = (Origin::start().await, tempfile::tempdir().unwrap());
        let cluster = Cluster::with_gossip(3, &origin.group(""), data.path()).await;
        let key = cluster.keys_owned_by(owner, "key", 1).await.remove(0);
        let invalidate_all = || request(Method::POST, "/v1/groups/g/invalidate", &[], r#"{"all":true}"#.to_owned());
        origin.hold();
        let invalidation = async {
            origin.wait_for_requests(1).await;
            cluster[0].signal(Signal::TERM);
            let is_closed = async || TcpStream::connect(cluster[0].client_address).is_err();
            poll_until(SHUTDOWN_TIMEOUT, "closing the listener", is_closed).await;
            let response = cluster[2].send(invalidate_all()).await;
            assert_eq!(response.status, 204, "{}", response.text());
            origin.release();
        };
        let (slow, ()) = tokio::join!(cluster[asked].send(get_key(&key)), invalidation);
        assert_eq!(slow.text(), origin_value(&key));
        assert_eq!(within(SHUTDOWN_TIMEOUT, "shutdown", cluster[0].exit_code()).await, Some(0));
    }
}

async fn check_slow_load_survives_the_drain(cluster: &Cluster, origin: &Origin) {
    let keys = cluster.keys_owned_by(0, "key", 2).await;
    origin.hold();
    let mut connection = Connection::open(cluster[1].client_address).await.unwrap();
    let slow = connection.send(get_key(&keys[0]));
    let stopped = async {
        origin.wait_for_requests(1).await;
        cluster[0].signal(Signal::TERM);
        let is_closed = async || TcpStream::connect(cluster[0].client_address).is_err();
        poll_until(SHUTDOWN_TIMEOUT, "closing the listener", is_closed).await;
        // A new request must not wait for the stopping node.
        let outlast = async {
            origin.wait_for_requests(2).await;
            let repeated = timeout(SILENCE_MAX + SILENCE_MAX / 2, origin.wait_for_requests(3)).await;
            assert!(repeated.is_err(), "{:?}", origin.request_paths());
            origin.release();
        };
        tokio::join!(cluster[1].send(get_key(&keys[1])), outlast).0
    };
    let (slow, late) = tokio::join!(slow, stopped);
    assert_eq!(slow.unwrap().text(), origin_value(&keys[0]));
    assert_eq!(late.text(), origin_value(&keys[1]));
    assert_eq!((origin.loads(&keys[0]), origin.loads(&keys[1])), (1, 1));
    assert_eq!(within(SHUTDOWN_TIMEOUT, "shutdown", cluster[0].exit_code()).await, Some(0));
}

async fn check_graceful_shutdown(transport: TransportKind, trigger: impl AsyncFnOnce(&Daemon)) {
    let origin = Origin::start().await;
    let cluster = Cluster::start(transport, 2, &origin.group("")).await;
    let mut running = Vec::new();
    origin.hold();
    for owner in [0, 1] {
        let key = cluster.key_owned_by(owner, "key").await;
        let mut connection = Connection::open(cluster[0].client_address).await.unwrap();
        running.push(tokio::spawn(async move { (connection.send(get_key(&key)).await, key) }));
        origin.wait_for_requests(running.len()).await;
    }
    trigger(&cluster[0]).await;
    within(SHUTDOWN_TIMEOUT, "closing the listener", async {
        while TcpStream::connect(cluster[0].client_address).is_ok() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    origin.release();
    for request in running {
        let (response, key) = request.await.unwrap();
        assert_eq!(response.unwrap().text(), origin_value(&key));
    }
    assert_eq!(within(SHUTDOWN_TIMEOUT, "shutdown", cluster[0].exit_code()).await, Some(0));
    assert_eq!(cluster[1].send(get_key("other")).await.text(), origin_value("other"));
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn requests_exceeding_drain_timeout_are_aborted() {
    let origin = Origin::start().await;
    let daemon = Daemon::start(&format!("{FREE_PORTS}drain_timeout = '700ms'\n{}", origin.group(""))).await;
    origin.hold();
    let mut connection = Connection::open(daemon.client_address).await.unwrap();
    let running = tokio::spawn(async move { connection.send(get_key("key")).await });
    origin.wait_for_requests(1).await;
    let start = Instant::now();
    daemon.stop_within(SHUTDOWN_TIMEOUT).await;
    let elapsed = start.elapsed();
    assert!(elapsed > Duration::from_millis(650) && elapsed < Duration::from_secs(3), "{elapsed:?}");
    assert!(running.await.unwrap().is_err());
    assert!(daemon.stderr().contains("drain_timeout"), "{}", daemon.stderr());
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn second_signal_exits_immediately() {
    let origin = Origin::start().await;
    let cluster = Cluster::start(TransportKind::Grpc, 1, &origin.group("")).await;
    origin.hold();
    let mut connection = Connection::open(cluster[0].client_address).await.unwrap();
    let running = tokio::spawn(async move { connection.send(get_key("key")).await });
    origin.wait_for_requests(1).await;
    cluster[0].signal(Signal::TERM);
    within(SHUTDOWN_TIMEOUT, "the first signal", async {
        while !cluster[0].stderr().contains("second signal") {
            tokio::task::yield_now().await;
        }
    })
    .await;
    let start = Instant::now();
    cluster[0].signal(Signal::TERM);
    let code = within(SHUTDOWN_TIMEOUT, "shutdown", cluster[0].exit_code()).await;
    assert!(code.is_none_or(|code| code != 0), "{code:?}");
    assert!(start.elapsed() < Duration::from_secs(2), "{:?}", start.elapsed());
    assert!(running.await.unwrap().is_err());
}

/// Other systems cap the queue of a listener at 128 connections.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn crowd_that_connects_to_a_stalled_node_with_few_descriptors_is_served() {
    let mut limited = command_for("sh".as_ref());
    limited.args(["-c", "ulimit -Sn 128 && exec \"$@\"", "sh"]).arg(binary());
    let daemon = Daemon::serve(&mut limited, &format!("{FREE_PORTS}[groups.g]"), &[]).ready().await;
    daemon.signal(Signal::STOP);
    let mut connections = Vec::new();
    for _ in 0..400 {
        let connecting = Connection::open(daemon.client_address);
        connections.push(within(CONVERGENCE_TIMEOUT, "room in the listener's queue", connecting).await.unwrap());
    }
    daemon.signal(Signal::CONT);
    for connection in &mut connections {
        let response = within(CONVERGENCE_TIMEOUT, "a descriptor", connection.send(get_key("k"))).await;
        assert_eq!(response.unwrap().status, 404);
    }
}

#[tokio::test]
async fn idle_clients_leave_descriptors_to_the_node_and_further_ones_are_refused() {
    let mut limited = command_for("sh".as_ref());
    limited.args(["-c", "ulimit -n 128 && exec \"$@\"", "sh"]).arg(binary());
    let daemon = Daemon::serve(&mut limited, &format!("{FREE_PORTS}[groups.g]"), &[]).ready().await;
    let mut connections = Vec::new();
    for _ in 0..128 {
        connections.push(tokio::net::TcpStream::connect(daemon.client_address).await.unwrap());
    }
    // Any one client may get the descriptor of a readiness probe that closes late.
    let replies = connections[120..].iter_mut().map(|connection| {
        Box::pin(async {
            let mut reply = String::new();
            tokio::io::AsyncReadExt::read_to_string(connection, &mut reply).await.unwrap();
            reply
        })
    });
    let (reply, ..) = within(Duration::from_secs(5), "the refusal", futures_util::future::select_all(replies)).await;
    assert!(reply.starts_with("HTTP/1.1 503"), "{reply}");
    assert_eq!(daemon.get_admin("/healthz").await.status, 200);
}
