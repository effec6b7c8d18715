//! Checks that long use leaves nothing behind, neither in a node nor in the services that it calls.
//!
//! Each test runs a daemon in the test's own process, so that it can count the daemon's tasks and skip its time. All
//! connections to the service pass a relay, which counts and cuts them.

use std::{
    collections::BTreeMap,
    fs,
    future::pending,
    net::SocketAddr,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use larder_net::CONNECTION_AGE_MAX;
use larder_testkit::{
    clock::skip_time,
    daemon::config_with_data,
    env::env_number,
    http::{
        client::{GROUP, get, get_key, send_request},
        origin::Origin,
    },
    isolation::passed_in_own_process,
    loopback::free_address,
    poll::{POLL_INTERVAL, poll_until},
    proxy::Proxy,
    servers::{ConsulServer, EtcdServer, RedisServer, Server, postgres::PostgresServer},
};
use tokio::{
    runtime::Handle,
    time::{Instant, sleep},
};

use crate::{
    locks::services::{LOCK_TIMEOUT, acquire_request, parse_grant, release_request, renew_request},
    support::in_process::daemon_from,
};

/// The number of rounds after the warm-up, unless `LARDER_AGEING_ROUNDS` is set.
const ROUNDS: u64 = 40;
const WARM_UP_ROUNDS: u64 = 2;

/// In each round, this many clients each use the service this often.
const CLIENTS: usize = 4;
const USES_PER_CLIENT: usize = 6;

/// By how much a count may exceed that after the warm-up, because pools fill by chance. Whatever stays behind once in
/// each round, or once for each use of the last round, is far more.
const SLACK: usize = 6;

/// How long the counts may take to fall. It covers the leases that a cut connection has left to expire.
const SETTLE_TIME_MAX: Duration = Duration::from_secs(30);

const LOCK_TTL: Duration = Duration::from_secs(10);

type Counts = BTreeMap<&'static str, usize>;

/// A daemon that runs in this process.
struct AgeingNode {
    clients: SocketAddr,
    uses: AtomicUsize,
}

impl AgeingNode {
    async fn start(settings: &str) -> (Self, tempfile::TempDir) {
        let dir = tempfile::tempdir().unwrap();
        let daemon = daemon_from(&config_with_data(dir.path(), settings)).await;
        let clients = daemon.addresses().clients;
        tokio::spawn(daemon.run(pending()));
        (Self { clients, uses: AtomicUsize::new(0) }, dir)
    }

    fn next_number(&self) -> usize {
        self.uses.fetch_add(1, Ordering::Relaxed)
    }

    /// Acquires, renews and releases a lock. Two clients in a row ask for the same one, so half of them have to wait.
    async fn lock(&self) -> bool {
        let name = format!("job-{}", self.next_number() / 2);
        let send = async |request| send_request(self.clients, request).await.unwrap();
        let acquired = send(acquire_request(&name, LOCK_TTL, LOCK_TIMEOUT)).await;
        if acquired.status != 200 {
            return false;
        }
        let (token, _) = parse_grant(&acquired);
        send(renew_request(&name, &token)).await.status == 200
            && send(release_request(&name, &token)).await.status == 204
    }

    /// Gets a key that is not cached.
    async fn load(&self) -> bool {
        let response = send_request(self.clients, get_key(self.next_number().to_string())).await.unwrap();
        matches!(response.status, 200 | 404)
    }
}

/// What ends the node's connections in the second half of a test. In the first half, the relay cuts them.
#[derive(Clone, Copy, PartialEq)]
enum LateRounds {
    /// Nothing, because closing a connection would also close the streams that have leaked on it.
    KeepConnections,
    /// Their age.
    RenewConnections,
}

/// Uses a service for many rounds, and asserts that no count has grown since the warm-up.
async fn assert_level(
    relay: &Proxy,
    late_rounds: LateRounds,
    use_once: impl AsyncFn() -> bool,
    count_at_service: impl AsyncFn() -> Counts,
) {
    let round = async |is_cut: bool| {
        if is_cut {
            relay.cut().await;
        } else if late_rounds == LateRounds::RenewConnections {
            skip_time(CONNECTION_AGE_MAX).await;
        }
        poll_until(LOCK_TIMEOUT, "the reconnection", async || use_once().await).await;
        let client = async || {
            for _ in 0..USES_PER_CLIENT {
                assert!(use_once().await, "a request failed");
            }
        };
        join_all([(); CLIENTS].map(|()| client())).await;
    };
    let count = async || {
        let mut counts = count_at_service().await;
        counts.insert("connections", relay.open_connections().await);
        counts.insert("tasks", Handle::current().metrics().num_alive_tasks());
        counts.insert("descriptors", fs::read_dir("/proc/self/fd").unwrap().count());
        counts
    };

    for _ in 0..WARM_UP_ROUNDS {
        round(false).await;
    }
    let before = count().await;
    let rounds = env_number("LARDER_AGEING_ROUNDS").unwrap_or(ROUNDS);
    for number in 0..rounds {
        round(number < rounds / 2).await;
    }
    let deadline = Instant::now() + SETTLE_TIME_MAX;
    loop {
        let after = count().await;
        if after.iter().all(|(name, count)| *count <= before[name] + SLACK) {
            return;
        }
        assert!(Instant::now() < deadline, "the counts have grown from {before:?} to {after:?}");
        sleep(10 * POLL_INTERVAL).await;
    }
}

/// Sums the samples of a Prometheus page whose lines contain all of `parts`.
fn sum_of(metrics: &str, parts: &[&str]) -> usize {
    let samples = metrics.lines().filter(|line| !line.starts_with('#') && parts.iter().all(|part| line.contains(part)));
    samples.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap() as usize).sum()
}

#[tokio::test]
#[ignore = "needs etcd, minutes"]
async fn etcd_as_registry_and_lock_service() {
    if passed_in_own_process() {
        return;
    }
    let etcd = EtcdServer::start();
    let relay = Proxy::before(etcd.address()).await;
    let settings = format!(
        "[cluster]\ndiscovery = 'etcd'\nname = 'c'\nmin_members = 1\nlocks = 'etcd'\netcd = ['{}']",
        relay.url()
    );
    let (node, _dir) = AgeingNode::start(&settings).await;
    let count = async || {
        let page = send_request(etcd.address(), get("/metrics")).await.unwrap();
        let sum = |parts: &[&str]| sum_of(page.text(), parts);
        let ended_renewals = |code| sum(&["grpc_server_handled_total", "LeaseKeepAlive", code]);
        // The page is no snapshot, so a call may have ended without having started.
        let open_calls = sum(&["grpc_server_started_total"]).saturating_sub(sum(&["grpc_server_handled_total"]));
        Counts::from([
            ("open calls", open_calls),
            ("failed renewals", ended_renewals("grpc_code") - ended_renewals("grpc_code=\"OK\"")),
            ("watchers", sum(&["etcd_debugging_mvcc_watcher_total"])),
            ("leases", etcd.ctl(&["lease", "list"]).lines().count()),
            ("keys", etcd.ctl(&["get", "--prefix", "--keys-only", ""]).split_whitespace().count()),
        ])
    };
    assert_level(&relay, LateRounds::KeepConnections, async || node.lock().await, count).await;
}

#[tokio::test]
#[ignore = "needs consul, minutes"]
async fn consul_as_registry_and_lock_service() {
    if passed_in_own_process() {
        return;
    }
    let consul = ConsulServer::start();
    let relay = Proxy::before(consul.address()).await;
    let settings = format!(
        "[cluster]\ndiscovery = 'consul'\nname = 'c'\nmin_members = 1\nlocks = 'consul'\nconsul = '{}'",
        relay.url()
    );
    let (node, _dir) = AgeingNode::start(&settings).await;
    let len_of = async |path| {
        let list = send_request(consul.address(), get(path)).await.unwrap();
        if list.status == 404 { 0 } else { list.json().as_array().unwrap().len() }
    };
    let count = async || {
        Counts::from([
            ("sessions", len_of("/v1/session/list").await),
            ("keys", len_of("/v1/kv/?keys").await),
            ("checks", len_of("/v1/health/state/any").await),
        ])
    };
    assert_level(&relay, LateRounds::KeepConnections, async || node.lock().await, count).await;
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn postgres_as_origin_with_a_feed() {
    if passed_in_own_process() {
        return;
    }
    // Checking passwords would take most of the test's time.
    let without_passwords = ("pg_hba.conf", "local all all trust\nhost all all 127.0.0.0/8 trust\n");
    let postgres = PostgresServer::start_with_tcp(&[], &[without_passwords]);
    let admin = postgres.admin();
    let relay = Proxy::before(postgres.address()).await;
    let settings = format!(
        "[groups.{GROUP}.origin]\nkind = 'postgres'\nurl = 'postgres://larder@{}/postgres'\n\
         select = 'SELECT $1::text'\nlisten = 'changed'",
        relay.address
    );
    let (node, _dir) = AgeingNode::start(&settings).await;
    let sessions = "SELECT FROM pg_stat_activity WHERE backend_type = $1";
    let count =
        async || Counts::from([("sessions", admin.run_with(sessions, vec![Box::new("client backend")]) as usize)]);
    assert_level(&relay, LateRounds::RenewConnections, async || node.load().await, count).await;
}

#[tokio::test]
#[ignore = "needs redis, minutes"]
async fn redis_as_origin_with_a_feed_and_as_lock_service() {
    if passed_in_own_process() {
        return;
    }
    let redis = RedisServer::without_persistence("redis-server", &[]);
    let relay = Proxy::before(redis.address()).await;
    let url = format!("redis://{}", relay.address);
    let settings = format!(
        "[cluster]\nlocks = 'redis'\nredis = '{url}'\n\
         [groups.{GROUP}.origin]\nkind = 'redis'\nurl = '{url}'\nprefix = 'users:'\nlisten = true"
    );
    let (node, _dir) = AgeingNode::start(&settings).await;
    let count = async || {
        Counts::from([
            ("clients", redis.run::<String>(&[b"CLIENT", b"LIST"]).lines().count()),
            ("channels", redis.run::<Vec<Vec<u8>>>(&[b"PUBSUB", b"CHANNELS"]).len()),
            ("keys", redis.run(&[b"DBSIZE"])),
        ])
    };
    assert_level(&relay, LateRounds::RenewConnections, async || node.lock().await && node.load().await, count).await;
}

#[tokio::test]
async fn http_server_as_origin_and_behind_the_proxy() {
    if passed_in_own_process() {
        return;
    }
    let relay = Proxy::before(Origin::start().await.address()).await;
    let (url, proxy) = (relay.url(), free_address());
    let settings = format!(
        "[proxy]\nlisten = '{proxy}'\nupstream = '{url}'\n[groups.{GROUP}.origin]\nkind = 'http'\nurl = '{url}/{{key}}'"
    );
    let (node, _dir) = AgeingNode::start(&settings).await;
    let visit = async || send_request(proxy, get(&format!("/{}", node.next_number()))).await.unwrap().status == 200;
    assert_level(
        &relay,
        LateRounds::RenewConnections,
        async || node.load().await && visit().await,
        async || Counts::new(),
    )
    .await;
}

#[tokio::test]
async fn busy_proxy_follows_its_application_to_a_new_address() {
    let (old, new) = (Origin::start().await, Origin::start().await);
    let (relay, proxy) = (Proxy::before(old.address()).await, free_address());
    let _node = AgeingNode::start(&format!("[proxy]\nlisten = '{proxy}'\nupstream = '{}'", relay.url())).await;
    let visit = async || assert_eq!(send_request(proxy, get("/")).await.unwrap().status, 200);
    visit().await;
    relay.redirect(new.address()).await;
    // The visits follow each other too closely for the connection to become idle.
    let visits_per_second = 5;
    for _ in 0..CONNECTION_AGE_MAX.as_secs() * visits_per_second {
        skip_time(Duration::from_millis(1_000 / visits_per_second)).await;
        visit().await;
    }
    let at_old = old.request_count();
    visit().await;
    assert_eq!(old.request_count(), at_old);
    assert_ne!(new.request_count(), 0);
}
