//! Stand-ins in write-behind groups. When the owner dies, the stand-in serves reads only if it knows that its replicas
//! are complete (S1).

use larder_core::{behind::RecordsOp, testing::fake_records::FakeRecords};
use tokio::time::sleep_until;

use crate::{
    replicated::{assert_unavailable, send, start},
    *,
};

/// The default `hot_lease`.
const HOT_LEASE: Duration = Duration::from_secs(1);

/// Long enough for stand-ins to receive all replicas and confirm that they are complete.
const SYNC_WAIT: Duration = Duration::from_secs(3);

/// Longer than the interval at which a stand-in polls the owner.
const POLL_WAIT: Duration = Duration::from_millis(300);

/// Makes a node drop its replicas for the slot of `key`, as if the sender had taken the slot over from an unreachable
/// owner.
async fn drop_replicas(cluster: &Cluster, index: usize, sender: usize, key: &str) {
    send(cluster, sender, index, RecordsOp::Forget { slots: std::iter::once(slot(key)).collect() }).await;
}

async fn power_off_after_poll(cluster: &Cluster, owner: usize) {
    sleep(POLL_WAIT).await;
    cluster.power_off(owner);
}

/// Starts three nodes and waits until the stand-ins are in sync. The origin holds "old" for `k`, whose
/// [roles](Cluster::roles) are also returned.
async fn synced_cluster() -> (Cluster, [usize; 3]) {
    let (cluster, roles) = start(Cluster::of(3)).await;
    // A request that a stand-in refuses would otherwise wait until the quorum has excluded the owner (W8, Q4).
    cluster.nodes.iter().for_each(|node| node.set_failover_wait(Duration::ZERO));
    cluster.table.set("k", "old");
    sleep(SYNC_WAIT).await;
    (cluster, roles)
}

#[tokio::test(start_paused = true)]
async fn stand_in_serves_an_unflushed_write_from_its_replica() {
    let (cluster, [owner, stand_in, third]) = synced_cluster().await;
    let version = cluster.put(owner, "k", "new").await.unwrap().unwrap();
    power_off_after_poll(&cluster, owner).await;
    for index in [third, stand_in, third] {
        let answer = cluster.get(index, "k").await.unwrap();
        assert_eq!((text(&answer), answer.version), ("new", Some(version)));
    }
    assert_eq!(cluster.table.loads(), 0);
    assert_eq!(cluster.put(third, "k", "newer").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
}

#[tokio::test(start_paused = true)]
async fn deleted_key_stays_deleted_when_the_owner_dies() {
    let (cluster, [owner, _, third]) = synced_cluster().await;
    cluster.delete(owner, "k").await.unwrap();
    power_off_after_poll(&cluster, owner).await;
    assert_eq!(cluster.read(third, "k").await, None);
    assert_eq!(cluster.table.loads(), 0);
}

#[tokio::test(start_paused = true)]
async fn stand_in_loads_a_flushed_key_once() {
    let (cluster, [owner, stand_in, third]) = synced_cluster().await;
    cluster.put(owner, "k", "new").await.unwrap();
    cluster.flush(&[owner]).await;
    power_off_after_poll(&cluster, owner).await;
    for index in [third, stand_in] {
        assert_eq!(cluster.read(index, "k").await, some("new"));
    }
    assert_eq!(cluster.table.loads(), 1);
}

#[tokio::test(start_paused = true)]
async fn stand_in_stops_serving_one_lease_after_the_last_owner_reply() {
    let (cluster, [owner, stand_in, third]) = synced_cluster().await;
    cluster.put(owner, "k", "new").await.unwrap();
    cluster.read(third, "flushed").await;
    cluster.power_off(owner);
    assert_eq!(cluster.read(third, "k").await, some("new"));
    advance(HOT_LEASE).await;
    for index in [stand_in, third] {
        assert_unavailable(&cluster, index, "k").await;
    }
}

/// A write acknowledged in the meantime may have been replicated to another node.
#[tokio::test(start_paused = true)]
async fn stand_in_serves_neither_cached_nor_loaded_values_after_the_lease() {
    let (cluster, [owner, _, third]) = synced_cluster().await;
    cluster.power_off(owner);
    assert_eq!(cluster.read(third, "k").await, some("old"));
    advance(HOT_LEASE).await;
    assert_unavailable(&cluster, third, "k").await;

    let (cluster, [owner, stand_in, _]) = synced_cluster().await;
    cluster.power_off(owner);
    cluster.table.pause_loads();
    let slow = cluster.spawn_get(stand_in, "k");
    cluster.table.wait_for_loads(1).await;
    advance(HOT_LEASE).await;
    cluster.table.allow_loads(1);
    assert_eq!(slow.await.unwrap().unwrap_err().kind(), ErrorKind::OwnerUnreachable);
}

/// Like the holder of a hot copy, the stand-in counts the lease from when it sent the request (L1).
#[tokio::test(start_paused = true)]
async fn slow_reply_does_not_extend_the_stand_in_lease() {
    let start = Instant::now();
    let (cluster, [owner, stand_in, _]) = synced_cluster().await;
    let early = Duration::from_millis(10);
    let late = Duration::from_millis(200);
    // Stand-ins poll every quarter of a lease, counted from the start.
    let poll_time = start + Duration::from_secs(start.elapsed().as_secs() + 2);
    sleep_until(poll_time - early).await;
    cluster.hold(owner);
    sleep_until(poll_time + late).await;
    cluster.release(owner);
    run_ready_tasks().await;
    cluster.power_off(owner);
    assert_eq!(cluster.read(stand_in, "k").await, some("old"));
    sleep_until(poll_time + HOT_LEASE + early).await;
    assert_unavailable(&cluster, stand_in, "k").await;
}

#[tokio::test(start_paused = true)]
async fn stand_in_prefers_a_newer_replica_to_a_value_it_loaded() {
    let (cluster, [owner, stand_in, _]) = synced_cluster().await;
    cluster.block(owner);
    assert_eq!(cluster.read(stand_in, "k").await, some("old"));
    cluster.reconnect(owner);
    cluster.put(owner, "k", "new").await.unwrap();
    power_off_after_poll(&cluster, owner).await;
    assert_eq!(cluster.read(stand_in, "k").await, some("new"));
    assert_eq!(cluster.table.loads(), 1);
}

/// A different view may contain other nodes that have accepted writes.
#[tokio::test(start_paused = true)]
async fn replica_confirmation_is_valid_only_within_one_view() {
    let (cluster, [owner, stand_in, _]) = synced_cluster().await;
    let with_one_more = with_state(&listed(&[0, 1, 2, 9]), 9, MemberState::Joining);
    cluster.change_views(&[stand_in], &with_one_more);
    cluster.block(owner);
    assert_unavailable(&cluster, stand_in, "k").await;
    cluster.reconnect(owner);
    sleep(SYNC_WAIT).await;
    cluster.block(owner);
    assert_unavailable(&cluster, stand_in, "k").await;
    cluster.reconnect(owner);
    cluster.change_views(&[owner], &with_one_more);
    sleep(SYNC_WAIT).await;
    cluster.power_off(owner);
    assert_eq!(cluster.read(stand_in, "k").await, some("old"));
}

/// The dropped replicas may include a record of the key being loaded.
#[tokio::test(start_paused = true)]
async fn stand_in_load_fails_if_replicas_are_dropped_meanwhile() {
    let (cluster, _) = synced_cluster().await;
    // The hash tag puts both keys in the same slot.
    let key = "{k}1";
    let other = "{k}2";
    let [owner, stand_in, third] = cluster.roles(key);
    cluster.put(owner, other, "new").await.unwrap();
    power_off_after_poll(&cluster, owner).await;
    cluster.table.pause_loads();
    let slow = cluster.spawn_get(stand_in, key);
    cluster.table.wait_for_loads(1).await;
    drop_replicas(&cluster, stand_in, third, key).await;
    cluster.table.allow_loads(1);
    assert_eq!(slow.await.unwrap().unwrap_err().kind(), ErrorKind::OwnerUnreachable);
}

#[tokio::test(start_paused = true)]
async fn stand_in_that_missed_a_replica_does_not_serve_until_resynced() {
    let (cluster, [owner, stand_in, third]) = synced_cluster().await;
    cluster.block(stand_in);
    cluster.put(owner, "k", "new").await.unwrap();
    assert_eq!(cluster.records(third, "k").len(), 1);
    sleep(POLL_WAIT).await;
    cluster.block(owner);
    assert_unavailable(&cluster, stand_in, "k").await;

    cluster.reconnect(stand_in);
    cluster.reconnect(owner);
    sleep(SYNC_WAIT).await;
    assert_eq!(cluster.records(stand_in, "k").len(), 1);
    cluster.power_off(owner);
    assert_eq!(cluster.read(third, "k").await, some("new"));
    assert_eq!(cluster.table.loads(), 0);
}

/// An indeterminate write was not acknowledged, but the owner may already have served its value.
#[tokio::test(start_paused = true)]
async fn stand_in_does_not_serve_while_a_replica_is_unconfirmed() {
    let (cluster, [owner, stand_in, third]) = synced_cluster().await;
    cluster.block(third);
    cluster.disks[stand_in].hold_appends(true);
    assert_eq!(cluster.put(owner, "k", "new").await.unwrap_err().kind(), ErrorKind::Indeterminate);
    power_off_after_poll(&cluster, owner).await;
    assert_unavailable(&cluster, stand_in, "k").await;
}

/// After the flush, the key may have been changed at the origin and invalidated.
#[tokio::test(start_paused = true)]
async fn replica_that_missed_its_flush_mark_is_not_served() {
    let (cluster, [owner, stand_in, _]) = synced_cluster().await;
    cluster.put(owner, "k", "flushed").await.unwrap();
    cluster.block(stand_in);
    cluster.flush(&[owner]).await;
    cluster.table.set("k", "changed there");
    cluster.groups[owner].invalidate("k", TIMEOUT).await.unwrap();
    assert_eq!(cluster.records(stand_in, "k").len(), 1);
    power_off_after_poll(&cluster, owner).await;
    assert_unavailable(&cluster, stand_in, "k").await;
}

#[tokio::test(start_paused = true)]
async fn stand_in_that_dropped_replicas_does_not_serve_until_resynced() {
    let (cluster, [owner, stand_in, third]) = synced_cluster().await;
    cluster.put(owner, "k", "new").await.unwrap();
    sleep(POLL_WAIT).await;
    drop_replicas(&cluster, stand_in, third, "k").await;
    assert!(cluster.records(stand_in, "k").is_empty());
    cluster.block(owner);
    assert_unavailable(&cluster, stand_in, "k").await;

    cluster.reconnect(owner);
    sleep(SYNC_WAIT).await;
    cluster.power_off(owner);
    assert_eq!(cluster.read(stand_in, "k").await, some("new"));
    assert_eq!(cluster.table.loads(), 0);
}

/// No view changes while the stand-in is down.
#[tokio::test(start_paused = true)]
async fn stand_in_restarted_with_an_empty_disk_receives_all_replicas() {
    let (mut cluster, [owner, stand_in, _]) = start(Cluster::of(3).discovery(Discovery::Static)).await;
    cluster.put(owner, "k", "new").await.unwrap();
    sleep(SYNC_WAIT).await;
    cluster.disks[stand_in] = FakeRecords::new();
    cluster.restart(stand_in, &listed(&[0, 1, 2]));
    sleep(SYNC_WAIT).await;
    assert_eq!(cluster.disks[stand_in].all_records().len(), 1);
    cluster.power_off(owner);
    assert_eq!(cluster.read(stand_in, "k").await, some("new"));
    assert_eq!(cluster.table.loads(), 0);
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
        cluster.unlist(owner);
        cluster.block(owner);
        run_ready_tasks().await;
        cluster.origin.let_through(3);
        assert_all_return(gets, "k=0").await;
        assert_eq!(cluster.origin.requests(), 2, "one load by each owner");
    }
}
