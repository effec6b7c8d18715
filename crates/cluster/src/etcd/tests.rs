//! Tests etcd membership against real servers.

use std::{net::SocketAddr, time::Duration};

use futures_util::stream;
use http::{Request, Response};
use http_body_util::combinators::BoxBody;
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    client::legacy,
    rt::{TokioExecutor, TokioIo},
};
use larder_core::{MemberState, Membership, registered_membership_contract};
use larder_testkit::{
    certificates::Authority,
    log::LogCapture,
    poll::poll_until,
    proxy::{Mode, Proxy},
    servers::{EtcdServer, Server},
};
use tokio::{net::TcpListener, task::JoinSet, time::sleep};

use super::*;
use crate::registry::tests::{
    BootClock, ContractRegistry, RegistryServer, TEST_TIMEOUT, TestNode, each_scenario, expect_refusal, member,
    start_nodes, wait_for_lease_expiry, within,
};

/// Short, but longer than the scheduling pauses of a busy machine.
const TTL: Duration = Duration::from_secs(2);

impl RegistryServer for EtcdServer {
    const TTL: Duration = TTL;

    fn join(&self, me: Member, lease_ttl: Duration, via: Option<&str>) -> Arc<dyn Membership> {
        let config = EtcdConfig { lease_ttl, ..EtcdConfig::new([via.unwrap_or(&self.url())]) };
        let seed = u64::from(me.incarnation);
        Arc::new(Etcd::new(config, me, BootClock, seed).unwrap())
    }
}

fn etcd(urls: &[&str], me: Member) -> Etcd {
    let config = EtcdConfig { lease_ttl: TTL, ..EtcdConfig::new(urls.iter().copied()) };
    let seed = u64::from(me.incarnation);
    Etcd::new(config, me, BootClock, seed).unwrap()
}

async fn join_cluster(membership: Etcd, me: Member) -> TestNode {
    TestNode::announce(Arc::new(membership), me).await
}

registered_membership_contract!(
    #[ignore = "needs etcd"]
    contract,
    ContractRegistry(EtcdServer::start())
);

each_scenario!(EtcdServer, "needs etcd");

#[tokio::test]
#[ignore = "needs etcd"]
async fn deleted_key_or_revoked_lease_is_recreated() {
    let server = EtcdServer::start();
    let mut nodes = start_nodes(&server, "ab").await;
    assert_eq!(server.ctl(&["del", "/larder/members/a"]).trim(), "1");
    while server.ctl(&["get", "/larder/members/a"]).is_empty() {
        // `ctl` blocks this thread, so yield to let the nodes' tasks run.
        sleep(Duration::from_millis(50)).await;
    }
    nodes[1].wait_for_members("ab").await;
    let leases = server.ctl(&["lease", "list"]);
    let lease = |leases: &str| leases.lines().skip(1).map(str::to_owned).collect::<Vec<_>>();
    for lease in lease(&leases) {
        let _revoked = server.ctl(&["lease", "revoke", &lease]);
    }
    for node in &mut nodes {
        node.wait_for_members("ab").await;
        node.wait_for_new_proof().await;
    }
    assert!(lease(&server.ctl(&["lease", "list"])).iter().all(|new| !leases.contains(new)));
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn foreign_keys_under_the_prefix_are_ignored() {
    let server = EtcdServer::start();
    let mut nodes = start_nodes(&server, "ab").await;
    for key in ["/larder/members/odd", "/larder/members/", "/larder/members0", "/larder/other"] {
        let _put = server.ctl(&["put", key, "{\"not\": \"a member\"}"]);
    }
    nodes[0].membership.announce(MemberState::Draining).await.unwrap();
    within("the change", nodes[1].list.wait_for(|list| list[0].state == MemberState::Draining)).await.unwrap();
    nodes[1].wait_for_members("ab").await;
    let squatted = etcd(&[&server.url()], Member { incarnation: 9, ..Member::new("odd", "x:1") });
    let message = expect_refusal(within("the refusal", squatted.announce(MemberState::Serving)).await);
    assert_eq!(message, "the key /larder/members/odd in etcd is not Larder's: delete it");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn leases_are_renewed_through_the_grpc_proxy() {
    let server = EtcdServer::start();
    let (url, _proxy) = server.start_grpc_proxy();
    let client = EtcdClient::new(EtcdConfig::new([url]), 0, TEST_TIMEOUT).unwrap();
    poll_until(TEST_TIMEOUT, "the proxy", async || client.grant(TTL).await.is_ok()).await;
    let lease = client.grant(TEST_TIMEOUT).await.unwrap().id;
    for _ in 0..20 {
        assert_eq!(client.keep_alive(lease).await.unwrap().unwrap().id, lease);
    }
}

/// A watch from a compacted revision must trigger a new read.
#[tokio::test]
#[ignore = "needs etcd"]
async fn compacted_history_counts_as_a_change() {
    let server = EtcdServer::start();
    let proxy = Proxy::before(server.address()).await;
    let mut partitioned = join_cluster(etcd(&[&proxy.url()], member("a")), member("a")).await;
    partitioned.wait_for_members("a").await;
    let start_rank = partitioned.list.borrow().rank();
    proxy.set(Mode::Stall);
    partitioned.wait_for_proof_expiry().await;
    let _others = start_nodes::<EtcdServer>(&server, "bc").await;
    let put = server.ctl(&["put", "elsewhere", "1", "-w", "json"]);
    let revision = serde_json::from_str::<serde_json::Value>(&put).unwrap()["header"]["revision"].to_string();
    let _compacted = server.ctl(&["compaction", &revision]);
    let registry = registry(&server, TlsFiles::default());
    within("the compaction notice", registry.wait_for_change(start_rank)).await.unwrap();
    proxy.set(Mode::Pass);
    partitioned.wait_for_members("abc").await;
    partitioned.wait_for_new_proof().await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn killing_the_etcd_leader_does_not_change_the_members() {
    let mut servers = EtcdServer::start_cluster::<3>();
    let urls: Vec<String> = servers.iter().map(EtcdServer::url).collect();
    // Use a longer lease to leave time for the election.
    let connect = |name: &str| {
        let config = EtcdConfig { lease_ttl: 3 * TTL, ..EtcdConfig::new(&urls) };
        Etcd::new(config, member(name), BootClock, u64::from(name.as_bytes()[0])).unwrap()
    };
    let mut nodes = Vec::new();
    for name in ["a", "b", "c"] {
        nodes.push(join_cluster(connect(name), member(name)).await);
    }
    for node in &mut nodes {
        node.wait_for_members("abc").await;
    }
    let records: Vec<_> = nodes.iter().map(TestNode::record_lists).collect();
    servers.iter_mut().find(|server| server.is_leader()).unwrap().kill();
    for node in &nodes {
        node.wait_for_new_proof().await;
    }
    nodes.push(join_cluster(connect("d"), member("d")).await);
    for node in &mut nodes {
        node.wait_for_members("abcd").await;
    }
    drop(nodes);
    for record in records {
        assert_eq!(within("the end of a record", record).await.unwrap().len(), 2, "abc and abcd");
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn client_skips_unavailable_endpoints() {
    let server = EtcdServer::start();
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let silent = format!("http://{}", silent.local_addr().unwrap());
    for first in 0..3 {
        let mut urls = ["http://127.0.0.1:9", &silent, &server.url()];
        urls.rotate_left(first);
        let _node = join_cluster(etcd(&urls, member("a")), member("a")).await;
    }
}

/// Without watch events, polling still detects changes within a second.
#[tokio::test]
#[ignore = "needs etcd"]
async fn changes_are_detected_when_the_watch_is_silent() {
    let server = EtcdServer::start();
    let proxy = WatchDroppingProxy::start(server.address()).await;
    let mut nodes = vec![join_cluster(etcd(&[&proxy.url], member("a")), member("a")).await];
    nodes.push(TestNode::join(&server, member("b"), None).await);
    nodes[0].wait_for_members("ab").await;
    let record = nodes[0].record_lists();
    for state in [MemberState::Draining, MemberState::Serving, MemberState::Draining] {
        let start = BootClock.now();
        nodes[1].membership.announce(state).await.unwrap();
        within("the change", nodes[0].list.wait_for(|list| list[1].state == state)).await.unwrap();
        assert!(BootClock.now().since(start) < Duration::from_secs(5));
        nodes[0].wait_for_new_proof().await;
    }
    drop(nodes);
    assert_eq!(within("the record", record).await.unwrap().len(), 4);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn client_authenticates_and_refreshes_its_token() {
    let mut server = EtcdServer::start();
    for command in ["user add root:secret", "role add root", "user grant-role root root", "user add larder:pantry"] {
        let _done = server.ctl(&command.split(' ').collect::<Vec<_>>());
    }
    for command in [
        "role add members",
        "role grant-permission members --prefix=true readwrite /larder/",
        "user grant-role larder members",
        "auth enable",
    ] {
        let _done = server.ctl(&command.split(' ').collect::<Vec<_>>());
    }
    let via = |name: &str, password: &str, prefix: &str| {
        let user = Some((name.to_owned(), password.to_owned()));
        let config = EtcdConfig { user, lease_ttl: TTL, prefix: prefix.into(), ..EtcdConfig::new([server.url()]) };
        Etcd::new(config, member("a"), BootClock, 1).unwrap()
    };
    for (wrong, expected) in [
        (via("larder", "larder", "/larder/"), "etcd rejected the user \"larder\" or its password"),
        (via("nobody", "x", "/larder/"), "etcd rejected the user \"nobody\""),
        (via("larder", "pantry", "/elsewhere/"), "permission denied"),
        (etcd(&[&server.url()], member("a")), "user name is empty"),
    ] {
        let message = expect_refusal(within("the refusal", wrong.announce(MemberState::Serving)).await);
        assert!(message.contains(expected), "{message}");
    }
    let mut node = join_cluster(via("larder", "pantry", "/larder/"), member("a")).await;
    node.wait_for_members("a").await;
    // A server restart invalidates all tokens.
    server.stop();
    wait_for_lease_expiry::<EtcdServer>(std::slice::from_ref(&node)).await;
    server.restart();
    node.wait_for_new_proof().await;
}

/// This matches the behaviour of the official etcd client.
#[tokio::test]
#[ignore = "needs etcd"]
async fn credentials_work_before_and_after_authentication_is_enabled() {
    let server = EtcdServer::start();
    let user = Some(("root".to_owned(), "secret".to_owned()));
    let config = EtcdConfig { user, lease_ttl: TTL, ..EtcdConfig::new([server.url()]) };
    let mut node = join_cluster(Etcd::new(config, member("a"), BootClock, 1).unwrap(), member("a")).await;
    node.wait_for_members("a").await;
    for command in ["user add root:secret", "role add root", "user grant-role root root", "auth enable"] {
        let _done = server.ctl(&command.split(' ').collect::<Vec<_>>());
    }
    node.wait_for_new_proof().await;
    node.membership.announce(MemberState::Draining).await.unwrap();
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn repeated_registration_failure_is_logged_once() {
    let log = LogCapture::start();
    let server = EtcdServer::start_with_quota(1);
    let full = etcd(&[&server.url()], member("a"));
    let announced = full.announce(MemberState::Serving);
    tokio::select! {
        _ = announced => panic!("registration must fail while etcd is full"),
        () = within("the reason", log.wait_for("--auto-compaction-retention")) => {}
    }
    sleep(TTL).await;
    assert_eq!(log.count("database space exceeded"), 1);
}

/// etcd closes connections that send keep-alive pings too often.
#[tokio::test]
#[ignore = "needs etcd"]
async fn idle_connection_stays_open() {
    let server = EtcdServer::start();
    let _is_there = server.ctl(&["endpoint", "status"]);
    let registry = registry(&server, TlsFiles::default());
    let rank = within("a read", registry.read()).await.unwrap().rank();
    let changed = tokio::time::timeout(Duration::from_secs(16), registry.wait_for_change(rank)).await;
    assert!(changed.is_err(), "{changed:?}");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn mutual_tls_authenticates_both_ends() {
    let authority = Authority::new();
    let server = EtcdServer::start_secured(|address| {
        let [cert, key] = authority.issue_for(&address.ip().to_string());
        [cert, key, authority.ca()]
    });
    let [cert, key] = authority.issue_for("client");
    let (ca, stranger) = (authority.ca(), Authority::new());
    let tls = TlsFiles { ca: Some(ca), cert: Some(cert), key: Some(key) };
    let config = EtcdConfig { tls: tls.clone(), lease_ttl: TTL, ..EtcdConfig::new([server.url()]) };
    let mut node = join_cluster(Etcd::new(config, member("a"), BootClock, 1).unwrap(), member("a")).await;
    node.wait_for_members("a").await;
    node.wait_for_new_proof().await;
    for wrong in [TlsFiles { ca: Some(stranger.ca()), ..tls.clone() }, TlsFiles { cert: None, key: None, ..tls }] {
        let failure = registry(&server, wrong).read().await.unwrap_err();
        assert!(matches!(failure, RegistryError::Unavailable(_)), "{failure}");
    }
}

/// Creates a bare registry client with no background tasks.
fn registry(server: &EtcdServer, tls: TlsFiles) -> EtcdRegistry {
    EtcdRegistry::new(EtcdConfig { tls, lease_ttl: TTL, ..EtcdConfig::new([server.url()]) }, "", 0, TEST_TIMEOUT)
        .unwrap()
}

/// A proxy to etcd that forwards everything except watch events.
struct WatchDroppingProxy {
    url: String,
    _task: JoinSet<()>,
}

impl WatchDroppingProxy {
    async fn start(server: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let client: legacy::Client<_, Incoming> =
            legacy::Client::builder(TokioExecutor::new()).http2_only(true).build_http();
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let client = client.clone();
                let forward = service_fn(move |mut request: Request<Incoming>| {
                    let client = client.clone();
                    let path = request.uri().path().to_owned();
                    *request.uri_mut() = format!("http://{server}{path}").parse().unwrap();
                    async move {
                        let response = client.request(request).await?;
                        if path.contains("Watch") {
                            let (parts, _silent) = response.into_parts();
                            let silence = http_body_util::StreamBody::new(stream::pending());
                            return Ok(Response::from_parts(parts, BoxBody::new(silence)));
                        }
                        Ok::<_, legacy::Error>(response.map(BoxBody::new))
                    }
                });
                connections.spawn(async move {
                    let serve = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                    let _ended = serve.serve_connection(TokioIo::new(stream), forward).await;
                });
            }
        });
        Self { url, _task: task }
    }
}

#[test]
fn debug_output_omits_the_password() {
    let config = EtcdConfig::new(["http://me:hunter2@etcd:2379"]);
    let config = EtcdConfig { user: Some(("alice".into(), "hunter2".into())), ..config };
    let output = format!("{config:?}");
    assert!(output.contains("alice") && !output.contains("hunter2"), "{output}");
}
