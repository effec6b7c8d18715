//! Membership through a real etcd or Consul agent, including registry outages.

use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

use futures_util::future::join_all;
use larder::{
    cluster::{Consul, ConsulConfig, Etcd, EtcdConfig},
    core::Membership,
    setup::{Member, SystemClock},
};
use larder_testkit::{
    daemon::Daemon,
    env::env_number,
    http::{
        client::{GROUP, get, get_key, put_key, within},
        origin::Origin,
        traffic::{Traffic, TrafficReport},
    },
    poll::poll_every,
    proxy::Proxy,
    servers::{ConsulServer, EtcdServer, Server},
};
use rustix::process::Signal;
use tokio::time::sleep;

use crate::{
    gossip::{
        CONVERGENCE_TIMEOUT, NAMES, NO_QUORUM, get_all_keys, keys, wait_for_members, wait_for_members_within,
        wait_until_settled,
    },
    support::gossip_relays::GossipRelays,
};

/// Short, but longer than the stalls of a busy machine.
pub(crate) const LEASE_TTL: Duration = Duration::from_secs(2);

/// Longer than a graceful shutdown takes on a busy machine.
const LONG_LEASE_TTL: Duration = Duration::from_secs(10);

/// How long it may take all nodes to detect a crash, including a second of slack for a busy machine.
const CRASH_TIME_MAX: Duration = Duration::from_secs(LEASE_TTL.as_secs() + 1 + 1);

/// The length of a registry outage, unless `LARDER_OUTAGE_SECONDS` is set. It exceeds all related time limits in a
/// node: leases, proofs, requests and backoff.
const OUTAGE: Duration = Duration::from_secs(6);

/// The delay before retrying a write that was rejected for lack of a proof.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

/// How long a recovered registry may take to list all members. If a Consul agent fails to sync with its servers, for
/// example before they elect a leader, it retries after 15 s plus up to 15 s of jitter.
const RESYNC_TIME_MAX: Duration = Duration::from_secs(45);

/// How long stand-ins cache their loads. Covers most outages in these tests.
const STAND_IN_TTL: Duration = Duration::from_secs(60);

fn outage_duration() -> Duration {
    env_number("LARDER_OUTAGE_SECONDS").map_or(OUTAGE, Duration::from_secs)
}

/// A server that nodes use for member discovery.
pub(crate) trait Registry: Server + Sized {
    /// For how long after an outage the nodes may keep a dead member, beyond the usual time.
    const RECOVERY_TIME_MAX: Duration = Duration::ZERO;

    fn start() -> Self;

    /// Returns the `[cluster]` settings that select this registry.
    fn discovery_settings(&self) -> String {
        Self::discovery_settings_at(&self.url())
    }

    /// Returns the `[cluster]` settings for a registry at `url`.
    fn discovery_settings_at(url: &str) -> String;

    /// Watches the member list without registering.
    fn observe(&self) -> Box<dyn Membership>;
}

impl Registry for EtcdServer {
    fn start() -> Self {
        Self::start()
    }

    fn discovery_settings_at(url: &str) -> String {
        etcd_settings(&[url.to_owned()])
    }

    fn observe(&self) -> Box<dyn Membership> {
        Box::new(Etcd::new(EtcdConfig::new([self.url()]), Member::new("observer", ""), SystemClock, 1).unwrap())
    }
}

impl Registry for ConsulServer {
    const RECOVERY_TIME_MAX: Duration = RESYNC_TIME_MAX;

    fn start() -> Self {
        Self::start()
    }

    fn discovery_settings_at(url: &str) -> String {
        format!("name = \"test\"\n{NO_QUORUM}discovery = \"consul\"\nconsul = \"{url}\"")
    }

    fn observe(&self) -> Box<dyn Membership> {
        Box::new(Consul::new(ConsulConfig::new(self.url()), Member::new("observer", ""), SystemClock, 1).unwrap())
    }
}

fn etcd_settings(urls: &[String]) -> String {
    format!("name = \"test\"\n{NO_QUORUM}discovery = \"etcd\"\netcd = {urls:?}")
}

/// Starts a node with the given `[cluster]` settings and groups.
pub(crate) async fn start(name: &str, cluster: &str, groups: &str) -> Daemon {
    start_with_lease_ttl(name, LEASE_TTL, cluster, groups).await
}

async fn start_with_lease_ttl(name: &str, lease_ttl: Duration, cluster: &str, groups: &str) -> Daemon {
    start_at("listen = \"127.0.0.1:0\"\npeer = \"127.0.0.1:0\"", name, lease_ttl, cluster, groups, &[]).await
}

/// Starts a node that can be cut off. Returns it with the proxies in front of its peer port and of the registry.
pub(crate) async fn start_proxied<R: Registry>(
    registry: &R,
    hosts: &GossipRelays,
    index: usize,
    groups: &str,
    flags: &[&str],
) -> (Daemon, [Proxy; 2]) {
    let (listeners, to_node) = hosts.proxied_listeners(index).await;
    let to_registry = Proxy::before(registry.address()).await;
    let cluster = R::discovery_settings_at(&format!("http://{}", to_registry.address));
    (start_at(&listeners, NAMES[index], LEASE_TTL, &cluster, groups, flags).await, [to_node, to_registry])
}

async fn start_at(
    listeners: &str,
    name: &str,
    lease_ttl: Duration,
    cluster: &str,
    groups: &str,
    flags: &[&str],
) -> Daemon {
    let config = format!(
        "[node]\nname = \"{name}\"\nadmin = \"127.0.0.1:0\"\n{listeners}\n\
         [cluster]\nlease_ttl = \"{}s\"\n{cluster}\n{groups}",
        lease_ttl.as_secs(),
    );
    Daemon::start_with_flags(&config, flags).await
}

async fn join(name: &str, cluster: &str, origin: &Origin) -> Daemon {
    start(name, cluster, &group(origin)).await
}

fn group(origin: &Origin) -> String {
    origin.group(&format!("hot_lease = \"{}s\"", STAND_IN_TTL.as_secs()))
}

/// Starts three nodes and loads all test keys.
async fn start_three_nodes(cluster: &str, origin: &Origin) -> [Daemon; 3] {
    let nodes = [join("a", cluster, origin).await, join("b", cluster, origin).await, join("c", cluster, origin).await];
    let all = nodes.each_ref();
    wait_for_members(&all, &["a", "b", "c"]).await;
    wait_until_settled(&all).await;
    assert_eq!(get_all_keys(&all).await, 0);
    nodes
}

/// Waits until a new observer of the registry sees exactly these nodes.
async fn wait_until_listed(registry: &impl Registry, names: &str) {
    let observer = registry.observe();
    let mut list = observer.members();
    let listed = list.wait_for(|list| list.iter().flat_map(|it| it.name.chars()).eq(names.chars()));
    within(RESYNC_TIME_MAX, "the entries", listed).await.unwrap();
}

/// Returns the load count of each key that was loaded more than once.
fn reloaded_keys(origin: &Origin) -> HashMap<String, usize> {
    origin.loads_by_key().into_iter().filter(|(_, loads)| *loads > 1).collect()
}

async fn owner(node: &Daemon, key: &str) -> String {
    let placement = node.send(get(&format!("/v1/cluster/owner/{GROUP}/{key}"))).await.json();
    placement["owner"].as_str().unwrap().to_owned()
}

async fn view_changes(nodes: &[&Daemon; 3]) -> [u64; 3] {
    let [a, b, c] = nodes.map(|node| node.metric("larder_view_changes_total"));
    tokio::join!(a, b, c).into()
}

/// Asserts that a registry fault caused no failed or slow gets, extra loads or view changes. `changes` holds each
/// node's view change count before the fault.
async fn assert_unaffected(nodes: &[&Daemon; 3], changes: [u64; 3], origin: &Origin, report: &TrafficReport) {
    report.assert_undisturbed();
    assert!(origin.loads_by_key().len() > 100, "too few keys were requested");
    assert!(report.slowest < Duration::from_secs(2), "a get took {:?}", report.slowest);
    let unexpected = reloaded_keys(origin);
    assert!(unexpected.is_empty(), "{unexpected:?}");
    assert_eq!(view_changes(nodes).await, changes, "no view changed");
}

/// Generates one test per registry from each listed function, which takes the registry as its argument.
/// The daemon treats both alike, and `larder-cluster` tests each by itself, so an ordinary run waits only for etcd.
macro_rules! by_each_registry {
    ($($test:ident),+ $(,)?) => {
        $crate::support::tests_with_server!(by_etcd EtcdServer Registry "needs etcd" $($test)+);
        $crate::support::tests_with_server!(by_consul ConsulServer Registry "needs consul, minutes" $($test)+);
    };
}
pub(crate) use by_each_registry;

by_each_registry!(
    clusters_with_different_names_stay_apart,
    crashed_node_is_removed_when_its_lease_expires,
    departing_node_is_removed_before_its_lease_expires,
    gets_continue_while_the_registry_is_down_or_paused,
    strong_group_is_served_only_with_a_proof_of_authority,
);

async fn clusters_with_different_names_stay_apart(registry: impl Registry) {
    let named = |name: &str| registry.discovery_settings().replace("name = \"test\"", &format!("name = {name:?}"));
    let a = start("a", &named("production"), "").await;
    let b = start("b", &named("staging"), "").await;
    let c = start("c", &named("production"), "").await;
    // The observer has no name, like the nodes of a cluster that is just getting one.
    wait_until_listed(&registry, "abc").await;
    wait_for_members(&[&a, &c], &["a", "c"]).await;
    wait_for_members(&[&b], &["b"]).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn node_that_crashes_during_an_etcd_outage_is_covered_then_removed() {
    check_crash_during_outage(EtcdServer::start()).await;
}

/// After an outage, nodes give Consul's agents a fixed 30 s to sync before they remove a member.
#[tokio::test]
#[ignore = "needs consul, minutes"]
async fn node_that_crashes_during_a_consul_outage_is_covered_then_removed() {
    check_crash_during_outage(ConsulServer::start()).await;
}

/// Uses three nodes with a strong group that writes through to a directory.
async fn strong_group_is_served_only_with_a_proof_of_authority(mut registry: impl Registry) {
    let dir = tempfile::tempdir().unwrap();
    let group = format!(
        "[groups.{GROUP}]\nconsistency = \"strong\"\nwrite = \"through\"\n[groups.{GROUP}.origin]\nkind = \"directory\"\npath = {:?}",
        dir.path()
    );
    let start = async |name| start(name, &registry.discovery_settings(), &group).await;
    let nodes = [start("a").await, start("b").await, start("c").await];
    let all = nodes.each_ref();
    wait_for_members(&all, &["a", "b", "c"]).await;
    let keys: Vec<String> = (0..12).map(|number| format!("key{number}")).collect();
    // Rejections are temporary: the owner has to obtain a proof and wait out other nodes' leases.
    let put_all = async |value: &'static str| {
        for (key, node) in keys.iter().zip(nodes.iter().cycle()) {
            poll_every(RETRY_BACKOFF, CONVERGENCE_TIMEOUT, "a put", async || {
                node.send(put_key(key, value)).await.status == 204
            })
            .await;
        }
    };
    let assert_all_have = async |value: &str| {
        for (node, key) in nodes.iter().flat_map(|node| keys.iter().map(move |key| (node, key))) {
            let response = node.send(get_key(key)).await;
            assert_eq!((response.status, response.text()), (200, value), "{key}");
            assert_eq!(std::fs::read_to_string(dir.path().join(key)).unwrap(), value);
        }
    };
    put_all("one").await;
    assert_all_have("one").await;
    registry.kill();
    // A proof expires sooner than a lease.
    sleep(LEASE_TTL).await;
    let pairs = nodes.iter().flat_map(|node| keys.iter().map(move |key| (node, key)));
    // Send the requests concurrently, because each waits a while for a proof.
    join_all(pairs.map(async |(node, key)| {
        assert_eq!(node.send(get_key(key)).await.problem(), (503, "no-authority".to_owned()), "{key}");
        assert_eq!(node.send(put_key(key, "lost")).await.problem(), (503, "no-authority".to_owned()), "{key}");
    }))
    .await;
    registry.restart();
    put_all("two").await;
    assert_all_have("two").await;
}

async fn crashed_node_is_removed_when_its_lease_expires(registry: impl Registry) {
    let origin = Origin::start().await;
    let [a, b, mut c] = start_three_nodes(&registry.discovery_settings(), &origin).await;
    let load = Traffic::with_new_keys(&[&a, &b], keys(), &origin);
    c.kill();
    let removal_time = wait_for_members(&[&a, &b], &["a", "b"]).await;
    assert!(removal_time <= CRASH_TIME_MAX, "it took {removal_time:?}");
    load.stop().await.assert_undisturbed();
}

async fn departing_node_is_removed_before_its_lease_expires(registry: impl Registry) {
    let (origin, cluster) = (Origin::start().await, registry.discovery_settings());
    let start = async |name| start_with_lease_ttl(name, LONG_LEASE_TTL, &cluster, &group(&origin)).await;
    let (a, b) = (start("a").await, start("b").await);
    wait_for_members(&[&a, &b], &["a", "b"]).await;
    assert_eq!(get_all_keys(&[&a, &b]).await, 0);
    b.signal(Signal::TERM);
    let removal_time = wait_for_members(&[&a], &["a"]).await;
    assert!(removal_time < LONG_LEASE_TTL, "removal should not wait for the lease: {removal_time:?}");
    assert_eq!(b.exit_code().await, Some(0));
    assert_eq!(get_all_keys(&[&a]).await, 0);
}

async fn gets_continue_while_the_registry_is_down_or_paused(mut registry: impl Registry) {
    let origin = Origin::start().await;
    let cluster = registry.discovery_settings();
    let nodes = start_three_nodes(&cluster, &origin).await;
    let nodes = nodes.each_ref();
    let changes = view_changes(&nodes).await;
    let load = Traffic::with_new_keys(&nodes, keys(), &origin);
    registry.stop();
    sleep(outage_duration()).await;
    registry.restart();
    wait_until_listed(&registry, "abc").await;
    registry.pause();
    sleep(outage_duration()).await;
    registry.resume();
    wait_until_listed(&registry, "abc").await;
    assert_unaffected(&nodes, changes, &origin, &load.stop().await).await;
    let d = join("d", &cluster, &origin).await;
    // The agent may again have expired the other nodes' entries because of its pause.
    wait_for_members_within(RESYNC_TIME_MAX, &[nodes[0], nodes[1], nodes[2], &d], &["a", "b", "c", "d"]).await;
}

async fn check_crash_during_outage(mut registry: impl Registry) {
    let origin = Origin::start().await;
    let [a, b, mut c] = start_three_nodes(&registry.discovery_settings(), &origin).await;
    registry.kill();
    let load = Traffic::with_new_keys(&[&a, &b], keys(), &origin);
    c.kill();
    sleep(outage_duration()).await;
    // On a busy machine the background gets may not have come to every key yet.
    assert_eq!(get_all_keys(&[&a, &b]).await, 0);
    let mut dead = HashSet::new();
    for key in keys() {
        if owner(&a, &key).await == "c" {
            let expired = outage_duration().as_secs() / STAND_IN_TTL.as_secs();
            let loads = origin.loads(&key) as u64;
            assert!((2..=2 + expired).contains(&loads), "{key}: its stand-in loaded it {} times", loads - 1);
            dead.insert(key);
        }
    }
    assert!(!dead.is_empty());
    registry.restart();
    // No member is removed until the registry has resynced.
    wait_for_members_within(RESYNC_TIME_MAX, &[&a, &b], &["a", "b"]).await;
    load.stop().await.assert_undisturbed();
    for (key, loads) in reloaded_keys(&origin) {
        // A key is reloaded by its new owner, and by each node that saw the new view before that owner did.
        let is_new = key.starts_with("new");
        assert!(if is_new { loads <= 2 } else { dead.contains(&key) && loads <= 4 }, "{key} was loaded {loads} times");
    }
    let d = join("d", &registry.discovery_settings(), &origin).await;
    wait_for_members(&[&a, &b, &d], &["a", "b", "d"]).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_leader_loss_and_compaction_do_not_affect_the_cluster() {
    let mut servers = EtcdServer::start_cluster::<3>();
    let cluster = etcd_settings(&servers.each_ref().map(Server::url));
    let origin = Origin::start().await;
    let nodes = start_three_nodes(&cluster, &origin).await;
    let nodes = nodes.each_ref();
    let changes = view_changes(&nodes).await;
    let load = Traffic::with_new_keys(&nodes, keys(), &origin);
    let leader = servers.iter().position(EtcdServer::is_leader).unwrap();
    servers[leader].kill();
    sleep(outage_duration()).await;
    let other = &servers[(leader + 1) % servers.len()];
    let put = other.ctl(&["put", "elsewhere", "1", "-w", "json"]);
    let revision = serde_json::from_str::<serde_json::Value>(&put).unwrap()["header"]["revision"].to_string();
    let _compacted = other.ctl(&["compaction", &revision]);
    wait_until_listed(other, "abc").await;
    assert_unaffected(&nodes, changes, &origin, &load.stop().await).await;
    let d = join("d", &cluster, &origin).await;
    wait_for_members(&[nodes[0], nodes[1], nodes[2], &d], &["a", "b", "c", "d"]).await;
}
