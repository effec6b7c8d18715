//! Stand-ins in write-behind groups. When the owner dies, the stand-in serves reads only if it knows that its replicas
//! are complete (S1).

use larder_core::{
    ErrorKind, MemberState,
    behind::{RecordsCall, RecordsOp},
    claim::{ControlCall, ControlMessage},
    testing::fake_records::FakeRecords,
};
use tokio::time::{Instant, advance, sleep, sleep_until};

use crate::{
    replicated::{disks, start_nodes, three_nodes},
    *,
};

/// The default `hot_lease`.
const HOT_LEASE: Duration = Duration::from_secs(1);

/// Long enough for stand-ins to receive all replicas and confirm that they are complete.
const SYNC_WAIT: Duration = Duration::from_secs(3);

/// Longer than the interval at which a stand-in polls the owner.
const POLL_WAIT: Duration = Duration::from_millis(300);

impl WriteBehindCluster {
    /// Makes a node drop its replicas for the slot of `key`, as if the sender had taken the slot over from an
    /// unreachable owner.
    async fn drop_replicas(&self, index: usize, sender: usize, key: &str) {
        let op = RecordsOp::Forget { slots: std::iter::once(slot(key)).collect() };
        let call = ControlCall::Records(RecordsCall { group: "g".into(), op });
        let from = self.cluster.nodes[sender].name().clone();
        self.cluster.nodes[index].service(Protocol::Grpc).control(ControlMessage::new(from, 1, call)).await.unwrap();
    }

    /// Asserts that a get fails with a retryable error, because the stand-in cannot tell whether its replicas are
    /// complete.
    async fn assert_unavailable(&self, index: usize, key: &str) {
        let error = self.cluster.get(index, key).await.unwrap_err();
        assert_eq!((error.kind(), error.retry_after().is_some()), (ErrorKind::OwnerUnreachable, true));
    }
}

/// Starts three nodes and waits until the stand-ins are in sync. The origin holds "old" for `k`, whose
/// [roles](Cluster::roles) are also returned.
async fn synced_cluster() -> (WriteBehindCluster, [usize; 3]) {
    let behind = three_nodes().await;
    behind.table.set("k", "old");
    let roles = behind.cluster.roles("k");
    sleep(SYNC_WAIT).await;
    (behind, roles)
}

#[tokio::test(start_paused = true)]
async fn stand_in_serves_an_unflushed_write_from_its_replica() {
    let (behind, [owner, stand_in, third]) = synced_cluster().await;
    let version = behind.put(owner, "k", "new").await.unwrap();
    sleep(POLL_WAIT).await;
    behind.kill(owner);
    for index in [third, stand_in, third] {
        let answer = behind.cluster.get(index, "k").await.unwrap();
        assert_eq!((text(&answer), answer.version), ("new", Some(version)));
    }
    assert_eq!(behind.table.loads(), 0);
    assert_eq!(behind.put(third, "k", "newer").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
}

#[tokio::test(start_paused = true)]
async fn deleted_key_stays_deleted_when_the_owner_dies() {
    let (behind, [owner, _, third]) = synced_cluster().await;
    behind.delete(owner, "k").await.unwrap();
    sleep(POLL_WAIT).await;
    behind.kill(owner);
    assert_eq!(behind.get(third, "k").await, None);
    assert_eq!(behind.table.loads(), 0);
}

#[tokio::test(start_paused = true)]
async fn stand_in_loads_a_flushed_key_once() {
    let (behind, [owner, stand_in, third]) = synced_cluster().await;
    behind.put(owner, "k", "new").await.unwrap();
    behind.flush_all(&[owner]).await;
    sleep(POLL_WAIT).await;
    behind.kill(owner);
    for index in [third, stand_in] {
        assert_eq!(behind.get(index, "k").await, some("new"));
    }
    assert_eq!(behind.table.loads(), 1);
}

#[tokio::test(start_paused = true)]
async fn stand_in_stops_serving_one_lease_after_the_last_owner_reply() {
    let (behind, [owner, stand_in, third]) = synced_cluster().await;
    behind.put(owner, "k", "new").await.unwrap();
    behind.get(third, "flushed").await;
    behind.kill(owner);
    assert_eq!(behind.get(third, "k").await, some("new"));
    advance(HOT_LEASE).await;
    for index in [stand_in, third] {
        behind.assert_unavailable(index, "k").await;
    }
}

/// A write acknowledged in the meantime may have been replicated to another node.
#[tokio::test(start_paused = true)]
async fn stand_in_serves_neither_cached_nor_loaded_values_after_the_lease() {
    let (behind, [owner, _, third]) = synced_cluster().await;
    behind.kill(owner);
    assert_eq!(behind.get(third, "k").await, some("old"));
    advance(HOT_LEASE).await;
    behind.assert_unavailable(third, "k").await;

    let (behind, [owner, stand_in, _]) = synced_cluster().await;
    behind.kill(owner);
    behind.table.pause_loads();
    let slow = behind.cluster.spawn_get(stand_in, "k");
    behind.table.wait_for_loads(1).await;
    advance(HOT_LEASE).await;
    behind.table.allow_loads(1);
    assert_eq!(slow.await.unwrap().unwrap_err().kind(), ErrorKind::OwnerUnreachable);
}

/// Like the holder of a hot copy, the stand-in counts the lease from when it sent the request (L1).
#[tokio::test(start_paused = true)]
async fn slow_reply_does_not_extend_the_stand_in_lease() {
    let start = Instant::now();
    let (behind, [owner, stand_in, _]) = synced_cluster().await;
    let (early, late) = (Duration::from_millis(10), Duration::from_millis(200));
    // Stand-ins poll every quarter of a lease, counted from the start.
    let poll_time = start + 4 * HOT_LEASE;
    sleep_until(poll_time - early).await;
    behind.cluster.hold(owner);
    sleep_until(poll_time + late).await;
    behind.cluster.release(owner);
    run_ready_tasks().await;
    behind.kill(owner);
    assert_eq!(behind.get(stand_in, "k").await, some("old"));
    sleep_until(poll_time + HOT_LEASE + early).await;
    behind.assert_unavailable(stand_in, "k").await;
}

#[tokio::test(start_paused = true)]
async fn stand_in_prefers_a_newer_replica_to_a_value_it_loaded() {
    let (behind, [owner, stand_in, _]) = synced_cluster().await;
    behind.cluster.block(owner);
    assert_eq!(behind.get(stand_in, "k").await, some("old"));
    behind.cluster.reconnect(owner);
    behind.put(owner, "k", "new").await.unwrap();
    sleep(POLL_WAIT).await;
    behind.kill(owner);
    assert_eq!(behind.get(stand_in, "k").await, some("new"));
    assert_eq!(behind.table.loads(), 1);
}

/// A different view may contain other nodes that have accepted writes.
#[tokio::test(start_paused = true)]
async fn replica_confirmation_is_valid_only_within_one_view() {
    let (behind, [owner, stand_in, _]) = synced_cluster().await;
    let with_one_more = || {
        let joiner = Member { state: MemberState::Joining, ..Member::new("n9", "n9") };
        Members::new(listed(&[0, 1, 2]).iter().cloned().chain([joiner])).unwrap()
    };
    behind.cluster.change_views(&[stand_in], &with_one_more());
    behind.cluster.block(owner);
    behind.assert_unavailable(stand_in, "k").await;
    behind.cluster.reconnect(owner);
    sleep(SYNC_WAIT).await;
    behind.cluster.block(owner);
    behind.assert_unavailable(stand_in, "k").await;
    behind.cluster.reconnect(owner);
    behind.cluster.change_views(&[owner], &with_one_more());
    sleep(SYNC_WAIT).await;
    behind.kill(owner);
    assert_eq!(behind.get(stand_in, "k").await, some("old"));
}

/// The dropped replicas may include a record of the key being loaded.
#[tokio::test(start_paused = true)]
async fn stand_in_load_fails_if_replicas_are_dropped_meanwhile() {
    let behind = three_nodes().await;
    sleep(SYNC_WAIT).await;
    // The hash tag puts both keys in the same slot.
    let (key, other) = ("{k}1", "{k}2");
    let [owner, stand_in, third] = behind.cluster.roles(key);
    behind.put(owner, other, "new").await.unwrap();
    sleep(POLL_WAIT).await;
    behind.kill(owner);
    behind.table.pause_loads();
    let slow = behind.cluster.spawn_get(stand_in, key);
    behind.table.wait_for_loads(1).await;
    behind.drop_replicas(stand_in, third, key).await;
    behind.table.allow_loads(1);
    assert_eq!(slow.await.unwrap().unwrap_err().kind(), ErrorKind::OwnerUnreachable);
}

#[tokio::test(start_paused = true)]
async fn stand_in_that_missed_a_replica_does_not_serve_until_resynced() {
    let (behind, [owner, stand_in, third]) = synced_cluster().await;
    behind.cluster.block(stand_in);
    behind.put(owner, "k", "new").await.unwrap();
    assert_eq!(behind.records(third, "k").len(), 1);
    sleep(POLL_WAIT).await;
    behind.cluster.block(owner);
    behind.assert_unavailable(stand_in, "k").await;

    behind.cluster.reconnect(stand_in);
    behind.cluster.reconnect(owner);
    sleep(SYNC_WAIT).await;
    assert_eq!(behind.records(stand_in, "k").len(), 1);
    behind.kill(owner);
    assert_eq!(behind.get(third, "k").await, some("new"));
    assert_eq!(behind.table.loads(), 0);
}

/// An indeterminate write was not acknowledged, but the owner may already have served its value.
#[tokio::test(start_paused = true)]
async fn stand_in_does_not_serve_while_a_replica_is_unconfirmed() {
    let (behind, [owner, stand_in, third]) = synced_cluster().await;
    behind.cluster.block(third);
    behind.disks[stand_in].hold_appends(true);
    assert_eq!(behind.put(owner, "k", "new").await.unwrap_err().kind(), ErrorKind::Indeterminate);
    sleep(POLL_WAIT).await;
    behind.kill(owner);
    behind.assert_unavailable(stand_in, "k").await;
}

/// After the flush, the key may have been changed at the origin and invalidated.
#[tokio::test(start_paused = true)]
async fn replica_that_missed_its_flush_mark_is_not_served() {
    let (behind, [owner, stand_in, _]) = synced_cluster().await;
    behind.put(owner, "k", "flushed").await.unwrap();
    behind.cluster.block(stand_in);
    behind.flush_all(&[owner]).await;
    behind.table.set("k", "changed there");
    behind.cluster.groups[owner].invalidate("k", TIMEOUT).await.unwrap();
    assert_eq!(behind.records(stand_in, "k").len(), 1);
    sleep(POLL_WAIT).await;
    behind.kill(owner);
    behind.assert_unavailable(stand_in, "k").await;
}

#[tokio::test(start_paused = true)]
async fn stand_in_that_dropped_replicas_does_not_serve_until_resynced() {
    let (behind, [owner, stand_in, third]) = synced_cluster().await;
    behind.put(owner, "k", "new").await.unwrap();
    sleep(POLL_WAIT).await;
    behind.drop_replicas(stand_in, third, "k").await;
    assert!(behind.records(stand_in, "k").is_empty());
    behind.cluster.block(owner);
    behind.assert_unavailable(stand_in, "k").await;

    behind.cluster.reconnect(owner);
    sleep(SYNC_WAIT).await;
    behind.kill(owner);
    assert_eq!(behind.get(stand_in, "k").await, some("new"));
    assert_eq!(behind.table.loads(), 0);
}

/// No view changes while the stand-in is down.
#[tokio::test(start_paused = true)]
async fn stand_in_restarted_with_an_empty_disk_receives_all_replicas() {
    let table = FakeTable::new();
    table.set("k", "old");
    let behind = start_nodes(disks(2), &table, 2).await;
    let (owner, stand_in) = (behind.cluster.owner("k"), behind.cluster.stand_in("k"));
    behind.put(owner, "k", "new").await.unwrap();
    sleep(SYNC_WAIT).await;
    behind.kill(stand_in);
    let config = NodeConfig {
        incarnation: 9,
        seed: 9,
        ..node_config(behind.cluster.nodes[stand_in].name().clone(), behind.cluster.network.for_new_node())
    };
    let node = Node::new(config, listed(&[0, 1])).unwrap();
    let disk = FakeRecords::new();
    node.set_records(Arc::new(disk.clone()), false).unwrap();
    let origin = Arc::new(table.clone());
    let group =
        node.open_group_behind("g", GroupConfig::default(), origin.clone(), origin, Duration::from_secs(1)).unwrap();
    tokio::spawn(node.clone().claim_slots());
    tokio::spawn(node.clone().keep_records());
    behind.cluster.network.add(node.name().clone(), node.service(Protocol::Grpc));
    assert!(disk.all_records().is_empty());
    sleep(SYNC_WAIT).await;
    assert_eq!(disk.all_records().len(), 1);
    behind.kill(owner);
    assert_eq!(text(&group.get("k", TIMEOUT).await.unwrap()), "new");
    assert_eq!(table.loads(), 0);
}

/// The new owner has not failed, so nobody may stand in for it (S1).
#[tokio::test(start_paused = true)]
async fn gets_that_a_departed_owner_drops_share_one_load_at_the_new_owner() {
    for is_batch in [false, true] {
        let cluster = Cluster::of(3).loading().start().await;
        let [owner, heir, third] = cluster.roles("k");
        cluster.origin.close_gate();
        let gets = [heir, third].map(|index| {
            if is_batch { super::batches::spawn_batch(&cluster, index, "k") } else { cluster.spawn_get(index, "k") }
        });
        run_ready_tasks().await;
        cluster.set_views(&[heir, third], &[heir, third]);
        cluster.network.remove(cluster.nodes[owner].name());
        run_ready_tasks().await;
        cluster.origin.let_through(3);
        assert_all_return(gets, "k=0").await;
        assert_eq!(cluster.origin.requests(), 2, "one load by each owner");
    }
}
