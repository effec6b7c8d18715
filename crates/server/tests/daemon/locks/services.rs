//! The daemon's lock API, backed by real etcd, Consul and Redis servers.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use http::{Method, Request};
use http_body_util::Full;
use larder::peer::grpc::api::{AcquireRequest, ReleaseRequest, RenewRequest, lock_client::LockClient};
use larder_testkit::{
    daemon::{Daemon, FREE_PORTS},
    http::{
        channel::Channel,
        client::{Connection, HttpResponse, RequestError, request, within},
    },
    poll::{POLL_INTERVAL, poll_every},
    servers::{ConsulServer, EtcdServer, RedisServer, Server},
};
use parking_lot::Mutex;
use serde_json::json;

use crate::locks::owners::{acquire, acquire_with_retry};

/// Longer than any lock operation, even on a busy machine.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// An external server that stores locks.
pub(crate) trait LockServer: Server + Sized {
    /// Whether waiters are served in order of arrival.
    const IS_FIFO: bool;

    fn start() -> Self;

    /// Returns the `[cluster]` settings that select this server.
    fn cluster_settings(&self) -> String;
}

impl LockServer for EtcdServer {
    const IS_FIFO: bool = true;

    fn start() -> Self {
        Self::start()
    }

    fn cluster_settings(&self) -> String {
        format!("locks = \"etcd\"\netcd = [{:?}]", self.url())
    }
}

impl LockServer for ConsulServer {
    const IS_FIFO: bool = false;

    fn start() -> Self {
        Self::start()
    }

    fn cluster_settings(&self) -> String {
        format!("locks = \"consul\"\nconsul = {:?}\nconsul_session_ttl_min = \"1s\"", self.url())
    }
}

impl LockServer for RedisServer {
    const IS_FIFO: bool = true;

    fn start() -> Self {
        Self::start()
    }

    fn cluster_settings(&self) -> String {
        format!("locks = \"redis\"\nredis = {:?}", self.url())
    }
}

/// Starts `N` independent nodes that share a lock server, and waits until locks are available.
pub(crate) async fn start_nodes<const N: usize>(backend: &impl LockServer) -> [Daemon; N] {
    let config = format!("{FREE_PORTS}[cluster]\n{}", backend.cluster_settings());
    let nodes: Vec<Daemon> = join_all([(); N].map(|()| Daemon::start(&config))).await;
    wait_until_granting(&nodes[0]).await;
    nodes.try_into().unwrap_or_else(|_| panic!("as many as were started"))
}

/// Waits until the node can grant a lock.
pub(crate) async fn wait_until_granting(node: &Daemon) {
    within(LOCK_TIMEOUT, "a lock", async {
        loop {
            let acquired = node.send(acquire_request("up", TTL, Duration::ZERO)).await;
            if acquired.status == 200 {
                let released = node.send(release_request("up", &parse_grant(&acquired).0)).await;
                return assert_eq!(released.status, 204, "{released:?}");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    })
    .await;
}

pub(crate) fn acquire_request(name: &str, ttl: Duration, wait: Duration) -> Request<Full<bytes::Bytes>> {
    let body = json!({ "ttl_ms": ttl.as_millis(), "wait_ms": wait.as_millis() }).to_string();
    request(Method::POST, &format!("/v1/locks/{name}"), &[], body)
}

pub(crate) fn renew_request(name: &str, token: &str) -> Request<Full<bytes::Bytes>> {
    request(Method::PUT, &format!("/v1/locks/{name}"), &[], json!({ "token": token }).to_string())
}

pub(crate) fn release_request(name: &str, token: &str) -> Request<Full<bytes::Bytes>> {
    request(Method::DELETE, &format!("/v1/locks/{name}?token={token}"), &[], "")
}

/// Returns the token and fence from a successful acquire response.
#[track_caller]
pub(crate) fn parse_grant(response: &HttpResponse) -> (String, u64) {
    assert_eq!(response.status, 200, "{response:?}");
    let body = response.json();
    (body["token"].as_str().unwrap().to_owned(), body["fence"].as_u64().unwrap())
}

/// Generates one test per lock server from each listed function, which takes the server as its argument.
macro_rules! by_each_lock_server {
    ($($test:ident),+ $(,)?) => {
        $crate::support::tests_with_server!(by_etcd EtcdServer LockServer "needs etcd" $($test)+);
        $crate::support::tests_with_server!(by_consul ConsulServer LockServer "needs consul" $($test)+);
        $crate::support::tests_with_server!(by_redis RedisServer LockServer "needs redis" $($test)+);
    };
}
pub(crate) use by_each_lock_server;

by_each_lock_server!(
    lock_token_is_valid_at_every_node_over_http_and_grpc,
    nine_contenders_on_three_nodes_take_turns,
    disconnected_waiter_does_not_hold_the_lock,
    unavailable_lock_service_returns_503,
    lock_survives_a_service_restart_and_then_expires,
);

const TTL: Duration = Duration::from_secs(10);

async fn lock_token_is_valid_at_every_node_over_http_and_grpc(backend: impl LockServer) {
    check_tokens_at_every_node(&start_nodes(&backend).await).await;
}

pub(crate) async fn check_tokens_at_every_node([a, b, c]: &[Daemon; 3]) {
    let name = "%00/%ff";
    let (token, first) = parse_grant(&a.send(acquire_request(name, TTL, LOCK_TIMEOUT)).await);
    let held = b.send(acquire_request(name, TTL, Duration::ZERO)).await;
    assert_eq!(held.problem(), (409, "lock-held".to_owned()));
    let renewed = c.send(renew_request(name, &token)).await;
    assert!(renewed.status == 200 && renewed.json()["ttl_ms"].as_u64() >= Some(10_000), "{renewed:?}");
    let wrong = b.send(renew_request(name, "0-wrong")).await;
    assert_eq!(wrong.problem(), (409, "lock-lost".to_owned()));
    assert_eq!(b.send(release_request(name, "0-wrong")).await.problem(), (409, "lock-lost".to_owned()));
    assert_eq!(b.send(release_request(name, &token)).await.status, 204);
    assert_eq!(a.send(renew_request(name, &token)).await.problem(), (409, "lock-lost".to_owned()));
    assert_eq!(a.send(release_request(name, &token)).await.problem(), (409, "lock-lost".to_owned()));

    let peers = c.peer_address.unwrap();
    let uri = format!("http://{peers}").parse().unwrap();
    let mut grpc = LockClient::with_origin(Channel::connect(peers).await.0, uri);
    let name = bytes::Bytes::from_static(b"\0/\xff");
    let acquire = AcquireRequest { name: name.clone(), ttl_ms: None, wait_ms: None };
    let second = grpc.acquire(acquire).await.unwrap().into_inner();
    assert!((first + 1..1 << 53).contains(&second.fence), "{first}, then {}", second.fence);
    let (token, path) = (second.token, "%00/%ff");
    assert_eq!(a.send(renew_request(path, &token)).await.status, 200);
    grpc.renew(RenewRequest { name: name.clone(), token: token.clone() }).await.unwrap();
    grpc.release(ReleaseRequest { name, token }).await.unwrap();
    assert_eq!(a.send(acquire_request(path, TTL, Duration::ZERO)).await.status, 200);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn replaced_etcd_is_listed_as_a_problem() {
    let mut etcd = EtcdServer::start();
    let [node] = start_nodes(&etcd).await;
    etcd.kill();
    etcd.wipe_data();
    etcd.restart();
    let is_listed = async || node.get_admin("/v1/overview").await.json()["problems"][0]["kind"] == "fences";
    poll_every(POLL_INTERVAL, LOCK_TIMEOUT, "the problem", is_listed).await;
}

const CONTENDERS: usize = 9;

/// How many times each contender acquires the lock. `LARDER_LOCK_TURNS` overrides it.
const TURNS: usize = 6;

/// The time allowed for one round of all contenders, on top of the request timeout.
const TURN_TIME_MAX: Duration = Duration::from_secs(5);

fn turns_each() -> usize {
    std::env::var("LARDER_LOCK_TURNS").map_or(TURNS, |turns| turns.parse().expect("a number"))
}

async fn nine_contenders_on_three_nodes_take_turns<S: LockServer>(backend: S) {
    check_contention(&start_nodes(&backend).await, S::IS_FIFO).await;
}

pub(crate) async fn check_contention(nodes: &[Daemon; 3], is_fifo: bool) {
    let (holders, turns_each) = (Arc::new(AtomicUsize::new(0)), turns_each());
    let fences = Arc::new(Mutex::new(Vec::new()));
    let contend = async |contender: usize| {
        let mut node = Connection::open(nodes[contender % nodes.len()].client_address).await?;
        for _ in 0..turns_each {
            let before = fences.lock().len();
            let (token, fence) = parse_grant(&node.send(acquire_request("turns", TTL, LOCK_TIMEOUT)).await?);
            assert_eq!(holders.fetch_add(1, Ordering::SeqCst), 0, "two holders at the same time");
            let others = {
                let mut fences = fences.lock();
                assert!(fences.last().is_none_or(|(last, _)| *last < fence), "{fence} after {fences:?}");
                fences.push((fence, contender));
                fences.len() - before
            };
            // Each other contender may go first once, or twice if it requeued before this request arrived.
            assert!(!is_fifo || others <= 2 * CONTENDERS, "{others} went before");
            tokio::task::yield_now().await;
            assert_eq!(holders.fetch_sub(1, Ordering::SeqCst), 1);
            assert_eq!(node.send(release_request("turns", &token)).await?.status, 204);
        }
        Ok::<(), RequestError>(())
    };
    let timeout = LOCK_TIMEOUT + TURN_TIME_MAX * u32::try_from(turns_each).unwrap();
    for contended in within(timeout, "all turns", join_all((0..CONTENDERS).map(contend))).await {
        contended.unwrap();
    }
    let mut turns = HashMap::new();
    for (_, contender) in fences.lock().iter() {
        *turns.entry(*contender).or_insert(0) += 1;
    }
    assert!(turns.len() == CONTENDERS && turns.values().all(|turns| *turns == turns_each), "{turns:?}");
}

async fn disconnected_waiter_does_not_hold_the_lock(backend: impl LockServer) {
    let [a, b] = start_nodes(&backend).await;
    let (token, _) = parse_grant(&a.send(acquire_request("left", TTL, LOCK_TIMEOUT)).await);
    let mut leaving = Connection::open(b.client_address).await.unwrap();
    let waiter = tokio::spawn(async move {
        leaving.send(acquire_request("left", Duration::from_secs(60), LOCK_TIMEOUT)).await.map(drop)
    });
    // On a FIFO server this request queues behind the first waiter, which is therefore waiting by the time it expires.
    let mut behind = Connection::open(b.client_address).await.unwrap();
    let short = behind.send(acquire_request("left", TTL, Duration::from_millis(500))).await.unwrap();
    assert_eq!(short.problem(), (409, "lock-held".to_owned()));
    waiter.abort();
    assert!(waiter.await.is_err(), "it was not answered");
    assert_eq!(a.send(release_request("left", &token)).await.status, 204);
    let next =
        within(LOCK_TIMEOUT, "the next holder", a.send(acquire_request("left", TTL, Duration::from_secs(20)))).await;
    parse_grant(&next);
}

async fn unavailable_lock_service_returns_503(mut backend: impl LockServer) {
    let [a] = start_nodes(&backend).await;
    let (token, _) = parse_grant(&a.send(acquire_request("away", Duration::from_secs(60), LOCK_TIMEOUT)).await);
    backend.kill();
    for request in
        [acquire_request("away", TTL, Duration::ZERO), renew_request("away", &token), release_request("away", &token)]
    {
        let response = a.send(request).await;
        assert_eq!(response.problem(), (503, "owner-unreachable".to_owned()));
        assert!(!response.header("retry-after").is_empty());
    }
    assert_eq!(a.readiness_status().await, 200, "the node should stay ready");
    backend.restart();
    // The lock survives the server's restart.
    poll_every(Duration::from_millis(50), LOCK_TIMEOUT, "the service", async || {
        a.send(renew_request("away", &token)).await.status == 200
    })
    .await;
    assert_eq!(a.send(release_request("away", &token)).await.status, 204);
}

async fn lock_survives_a_service_restart_and_then_expires(mut backend: impl LockServer) {
    const SHORT_TTL: Duration = Duration::from_secs(2);
    let [a, b] = start_nodes(&backend).await;
    let mut first = acquire(&a, "kept", SHORT_TTL).await;
    backend.kill();
    backend.restart();
    let renewed = async {
        // If the server was down for longer than the ttl, the lock may have expired.
        while first.renew(&a).await == 503 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let ((next, at), ()) = tokio::join!(acquire_with_retry(&b, "kept", TTL), renewed);
    first.assert_followed_by(&next, SHORT_TTL, at);
    first.wait_until_lost(&[&a, &b]).await;
}
