//! Tests of load locks, which keep a key to one load even when nodes disagree about its owner.

use larder_core::{
    group::LoadLock,
    stats::LoadLockResult,
    testing::fake_locks::{FakeLocks, LockServiceFault},
};

use crate::*;

/// Starts two nodes that share a lock service but are not in each other's view, so both own every key.
async fn isolated_nodes(load_lock: LoadLock) -> (Cluster, FakeLocks) {
    let config = GroupConfig { load_lock, ..GroupConfig::default() };
    let locks = FakeLocks::new(TokioClock::new());
    let service = locks.clone();
    let nodes = Cluster::of(2).without_quorum().configure(move |_, node| node.locks(service.clone()));
    let cluster = nodes.first_views(|index| listed(&[index])).loading().config(&config).start().await;
    sleep(config.hot_lease).await;
    (cluster, locks)
}

fn count(cluster: &Cluster, result: LoadLockResult) -> u64 {
    cluster.groups.iter().map(|group| group.stats().load_locks.of(result).sum()).sum()
}

async fn get_concurrently(cluster: &Cluster, key: &str) {
    let gets = crowd_at_gate(cluster, &[0, 1], 200, key).await;
    cluster.origin.let_through(1_000);
    assert_all_return(gets, &format!("{key}=0")).await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_gets_on_isolated_nodes_cause_one_load() {
    let (cluster, locks) = isolated_nodes(LoadLock::On).await;
    get_concurrently(&cluster, "cold").await;
    assert_eq!(cluster.origin.loads("cold"), 1);
    let counts = [LoadLockResult::Taken, LoadLockResult::Found, LoadLockResult::Bypassed];
    assert_eq!(counts.map(|result| count(&cluster, result)), [2, 1, 0]);
    run_ready_tasks().await;
    assert_eq!(locks.in_use(), 0, "all locks are released");
    // Both nodes cached the value, so further gets take no lock.
    cluster.assert_read(0..2, "cold", "cold=0").await;
    assert_eq!(count(&cluster, LoadLockResult::Taken), 2);
}

#[tokio::test(start_paused = true)]
async fn without_a_lock_each_node_loads() {
    let (cluster, _) = isolated_nodes(LoadLock::Off).await;
    get_concurrently(&cluster, "cold").await;
    assert_eq!(cluster.origin.loads("cold"), 2);
}

#[tokio::test(start_paused = true)]
async fn unavailable_lock_service_is_bypassed_and_counted() {
    for fault in [LockServiceFault::Unavailable, LockServiceFault::Unresponsive] {
        let (cluster, locks) = isolated_nodes(LoadLock::On).await;
        locks.set_fault(fault);
        get_concurrently(&cluster, "cold").await;
        assert_eq!((cluster.origin.loads("cold"), count(&cluster, LoadLockResult::Bypassed)), (2, 2), "{fault:?}");
        locks.set_fault(LockServiceFault::None);
        sleep(2 * SECOND).await;
        get_concurrently(&cluster, "later").await;
        assert_eq!(cluster.origin.loads("later"), 1, "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_strict_group_loads_under_a_lock_or_not_at_all() {
    let (cluster, locks) = isolated_nodes(LoadLock::Strict).await;
    locks.set_fault(LockServiceFault::Unavailable);
    let error = cluster.get(0, "cold").await.unwrap_err();
    assert!(error.kind() == ErrorKind::NoAuthority && error.retry_after().is_some(), "{error}");
    assert_eq!((cluster.origin.loads("cold"), count(&cluster, LoadLockResult::Refused)), (0, 1));
    locks.set_fault(LockServiceFault::None);
    assert!(cluster.get(0, "cold").await.is_ok());
    // Cache hits do not need the lock service.
    locks.set_fault(LockServiceFault::Unavailable);
    assert!(cluster.get(0, "cold").await.is_ok());
}

/// A value loaded under another view may miss later writes, so it is reused only within `hot_lease`.
#[tokio::test(start_paused = true)]
async fn peers_load_older_than_hot_lease_is_not_reused() {
    let (cluster, _) = isolated_nodes(LoadLock::On).await;
    cluster.get(0, "k").await.unwrap();
    sleep(GroupConfig::default().hot_lease + Duration::from_millis(1)).await;
    cluster.get(1, "k").await.unwrap();
    assert_eq!((cluster.origin.loads("k"), count(&cluster, LoadLockResult::Found)), (2, 0));
    cluster.get(0, "fresh").await.unwrap();
    sleep(GroupConfig::default().hot_lease / 2).await;
    cluster.get(1, "fresh").await.unwrap();
    assert_eq!((cluster.origin.loads("fresh"), count(&cluster, LoadLockResult::Found)), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn cancelled_load_releases_its_lock() {
    let (cluster, locks) = isolated_nodes(LoadLock::On).await;
    let get = get_at_gate(&cluster, 0, "k").await;
    get.abort();
    run_ready_tasks().await;
    assert_eq!(locks.in_use(), 0);
    cluster.origin.let_through(1_000);
    assert!(cluster.get(1, "k").await.is_ok());
}

/// One of the known coincidences in `docs/internals/races.md`.
#[tokio::test(start_paused = true)]
async fn peers_load_hides_a_write_if_the_peer_dies() {
    let (cluster, _) = isolated_nodes(LoadLock::On).await;
    cluster.get(0, "k").await.unwrap();
    cluster.origin.change("k");
    cluster.groups[1].invalidate("k", TIMEOUT).await.unwrap();
    assert_eq!(text(&cluster.get(1, "k").await.unwrap()), "k=0");
    cluster.crash(0);
    sleep(10 * GroupConfig::default().hot_lease).await;
    assert_eq!(text(&cluster.get(1, "k").await.unwrap()), "k=0");
}
