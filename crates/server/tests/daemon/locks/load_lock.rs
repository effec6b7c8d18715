//! Load locks deduplicate loads even while nodes disagree about key ownership.

use larder_testkit::{
    daemon::Daemon,
    http::{
        client::{get_key, within},
        origin::Origin,
    },
    poll::poll_until,
    servers::{ConsulServer, EtcdServer, RedisServer},
};

use crate::{
    cluster::{Cluster, TransportKind},
    locks::services::{LOCK_TIMEOUT, LockServer, by_each_lock_server, wait_until_granting},
    support::concurrent_gets::ConcurrentGets,
};

by_each_lock_server!(
    load_lock_gives_one_load_when_views_differ,
    load_lock_is_bypassed_and_counted_when_the_service_is_down,
    strict_loads_nothing_without_a_lock,
);

/// Starts two nodes that don't know each other, so each owns all keys.
async fn start_isolated_pair(backend: &impl LockServer, origin: &Origin, load_lock: &str) -> Cluster {
    let group = origin.group(&format!("load_lock = \"{load_lock}\""));
    // This text is appended to the `[cluster]` section, so the lock settings must precede the groups.
    let cluster = Cluster::with_member_lists(
        TransportKind::Grpc,
        &["a", "b"],
        &format!("{}\n{group}", backend.cluster_settings()),
    )
    .await;
    wait_until_granting(&cluster[0]).await;
    cluster
}

/// Returns the node's count of load locks with the given result.
async fn load_lock_count(node: &Daemon, result: &str) -> u64 {
    let metrics = node.get_admin("/metrics").await;
    metrics.sample(&format!("larder_load_locks_total{{group=\"g\",result=\"{result}\"}}")).try_into().unwrap()
}

async fn get_cold_key_at_both_nodes(cluster: &Cluster, origin: &Origin) {
    origin.hold();
    let gets = ConcurrentGets::start(cluster, &[0, 1], vec!["cold".to_owned(); 200]).await;
    origin.wait_for_requests(1).await;
    origin.release();
    gets.assert_all_succeed(LOCK_TIMEOUT).await;
}

async fn load_lock_gives_one_load_when_views_differ(backend: impl LockServer) {
    let origin = Origin::start().await;
    let cluster = start_isolated_pair(&backend, &origin, "on").await;
    get_cold_key_at_both_nodes(&cluster, &origin).await;
    assert_eq!(origin.request_paths(), ["/cold"]);
    // One of the two nodes found the value that the other had loaded.
    assert_eq!(load_lock_count(&cluster[0], "found").await + load_lock_count(&cluster[1], "found").await, 1);
}

async fn load_lock_is_bypassed_and_counted_when_the_service_is_down(mut backend: impl LockServer) {
    let origin = Origin::start().await;
    let cluster = start_isolated_pair(&backend, &origin, "on").await;
    backend.kill();
    get_cold_key_at_both_nodes(&cluster, &origin).await;
    assert!(origin.loads("cold") <= 2, "{:?}", origin.request_paths());
    for node in &cluster.nodes {
        assert_eq!((load_lock_count(node, "bypassed").await, load_lock_count(node, "taken").await), (1, 0));
    }
}

async fn strict_loads_nothing_without_a_lock(mut backend: impl LockServer) {
    let origin = Origin::start().await;
    let cluster = start_isolated_pair(&backend, &origin, "strict").await;
    assert_eq!(cluster[0].send(get_key("warm")).await.status, 200);
    backend.kill();
    for node in &cluster.nodes {
        let refused = within(LOCK_TIMEOUT, "a refusal", node.send(get_key("cold"))).await;
        assert_eq!(refused.problem(), (503, "no-authority".to_owned()));
        assert!(!refused.header("retry-after").is_empty());
        assert_eq!((load_lock_count(node, "refused").await, load_lock_count(node, "bypassed").await), (1, 0));
    }
    assert_eq!((origin.loads("cold"), cluster[0].send(get_key("warm")).await.status), (0, 200));
    backend.restart();
    poll_until(LOCK_TIMEOUT, "the service", async || cluster[1].send(get_key("cold")).await.status == 200).await;
    assert_eq!(origin.loads("cold"), 1);
}
