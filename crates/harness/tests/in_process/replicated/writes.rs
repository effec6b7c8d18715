//! A write is on two disks before it is acknowledged, and so is its flush mark (B1, B5).

use super::*;

/// Both the owner and the stand-in persist a record before the write is acknowledged (B1).
#[tokio::test(start_paused = true)]
async fn a_write_is_on_two_disks_before_it_is_acknowledged() {
    let (cluster, [owner, stand_in, third]) = start(Cluster::of(3)).await;
    cluster.disks[stand_in].hold_appends(true);
    let put = cluster.spawn_put(third, "k", "new");
    cluster.disks[stand_in].wait_for_appends(1).await;
    assert_eq!(cluster.holders("k"), [(owner, Holder::Owner)]);
    run_ready_tasks().await;
    assert!(!put.is_finished());
    cluster.disks[stand_in].hold_appends(false);
    put.await.unwrap().unwrap();
    let mut holders = cluster.holders("k");
    holders.sort_by_key(|(index, _)| *index != owner);
    assert_eq!(holders, [(owner, Holder::Owner), (stand_in, cluster.replica_for(owner))]);
    cluster.assert_read(0..3, "k", "new").await;
}

/// Starts a put of `k` and returns once its replica is persisted. The owner's disk stays blocked.
async fn put_blocked_at_owner(cluster: &Cluster) -> PutTask {
    let [owner, stand_in, _] = cluster.roles("k");
    cluster.disks[owner].hold_appends(true);
    let put = cluster.spawn_put(owner, "k", "new");
    cluster.disks[stand_in].wait_for_appends(1).await;
    run_ready_tasks().await;
    assert_eq!(cluster.holders("k"), [(stand_in, cluster.replica_for(owner))]);
    assert!(!put.is_finished());
    put
}

/// The replica is written without waiting for the owner's disk (B1).
#[tokio::test(start_paused = true)]
async fn a_write_goes_to_both_disks_at_the_same_time() {
    let (cluster, [owner, _, _]) = start(Cluster::of(3)).await;
    let put = put_blocked_at_owner(&cluster).await;
    cluster.disks[owner].hold_appends(false);
    put.await.unwrap().unwrap();
    assert_eq!(cluster.holders("k").len(), 2);
}

#[tokio::test(start_paused = true)]
async fn replica_is_rolled_back_if_the_owner_disk_is_full() {
    let (cluster, [owner, _, _]) = start(Cluster::of(3)).await;
    let put = put_blocked_at_owner(&cluster).await;
    cluster.disks[owner].reject_appends(Some(disk_full_error()));
    cluster.disks[owner].hold_appends(false);
    assert_eq!(put.await.unwrap().unwrap_err().kind(), ErrorKind::Overloaded);
    assert_eq!(cluster.holders("k"), []);
}

#[tokio::test(start_paused = true)]
async fn write_is_indeterminate_if_its_replica_cannot_be_rolled_back() {
    let (cluster, [owner, stand_in, _]) = start(Cluster::of(3)).await;
    let put = put_blocked_at_owner(&cluster).await;
    cluster.disks[owner].reject_appends(Some(disk_full_error()));
    cluster.power_off(stand_in);
    cluster.disks[owner].hold_appends(false);
    assert_eq!(put.await.unwrap().unwrap_err().kind(), ErrorKind::Indeterminate);
}

/// The previous owner does not know that the replica was flushed, so the handoff must reject its older entry (H2).
#[tokio::test(start_paused = true)]
async fn handoff_does_not_hide_a_record_that_the_new_owner_flushed() {
    let (cluster, [owner, stand_in, _]) = with_pending_write(Cluster::of(3)).await;
    cluster.flush(&[owner]).await;
    let put = put_blocked_at_owner(&cluster).await;
    cluster.settle_with_states(&[(owner, MemberState::Draining)]).await;
    let flushed = async {
        while cluster.table.row("k") != some("new") {
            cluster.disks[stand_in].flush().await.unwrap();
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, flushed).await.unwrap();
    // The new owner guards the key for as long as the write may take.
    sleep(cluster.groups[0].config().hard_timeout + 2 * SECOND).await;
    assert_eq!(cluster.read(stand_in, "k").await, some("new"));
    put.abort();
}

#[tokio::test(start_paused = true)]
async fn entry_that_arrives_after_its_record_stays_cached() {
    let (cluster, [owner, stand_in, _]) = start(Cluster::of(3)).await;
    cluster.put(owner, "k", "v").await.unwrap();
    cluster.filter(owner).hold_pages();
    cluster.settle_with_states(&[(owner, MemberState::Draining)]).await;
    sleep(SECOND).await;
    cluster.flush(&[stand_in]).await;
    assert_eq!(cluster.table.row("k"), some("v"));
    cluster.filter(owner).release_pages().await;
    assert!(cluster.groups[stand_in].get_now(b"k").is_some());
}

/// If the stand-in is unreachable, the next member stores the replica. If no member can, the write fails (B1).
#[tokio::test(start_paused = true)]
async fn replication_falls_back_to_the_next_member_or_fails_the_write() {
    let (cluster, [owner, stand_in, third]) = start(Cluster::of(3)).await;
    cluster.power_off(stand_in);
    cluster.put(owner, "k", "old").await.unwrap();
    assert_eq!(cluster.records(third, "k")[0].holder, cluster.replica_for(owner));
    cluster.power_off(third);
    // The owner notices the broken connection, and keeps its quorum for a moment.
    run_ready_tasks().await;
    let refused = cluster.put(owner, "k", "new").await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::OwnerUnreachable);
    assert!(refused.message().contains("second copy"), "{refused}");
    assert_eq!((cluster.records(owner, "k").len(), cluster.read(owner, "k").await), (1, some("old")));
}

/// The owner cannot tell whether the replica was persisted, so it can neither acknowledge nor reject the write (B1).
#[tokio::test(start_paused = true)]
async fn unconfirmed_replica_makes_the_write_indeterminate_but_readable() {
    let (cluster, [owner, stand_in, third]) = start(Cluster::of(3)).await;
    cluster.power_off(third);
    cluster.disks[stand_in].hold_appends(true);
    let refused = cluster.put(owner, "k", "new").await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Indeterminate);
    assert_eq!(cluster.read(owner, "k").await, some("new"));
}

/// Without a replicated flush mark, a leftover replica could be flushed a second time (B5).
#[tokio::test(start_paused = true)]
async fn flush_mark_is_on_two_disks_before_the_next_flush_of_the_key() {
    let (cluster, [owner, stand_in, third]) = start(Cluster::of(3)).await;
    let version = cluster.put(owner, "k", "new").await.unwrap().unwrap();
    cluster.flush(&[owner]).await;
    assert_eq!(cluster.table.row("k"), some("new"));
    assert_eq!(cluster.holders("k"), []);
    for index in [owner, stand_in] {
        assert_eq!(cluster.disks[index].flush_mark("g", "k"), Some(version));
    }
    cluster.put(owner, "k", "newer").await.unwrap();
    cluster.power_off(stand_in);
    cluster.power_off(third);
    assert!(cluster.disks[owner].flush().await.is_err(), "a late copy would be flushed again");
    assert_eq!(cluster.records(owner, "k").len(), 1);
}

/// Leases are revoked before the acknowledgement in write-behind groups too (P4).
#[tokio::test(start_paused = true)]
async fn hot_copies_are_dropped_before_a_write_is_acknowledged() {
    let (cluster, [owner, _, third]) = with_pending_write(Cluster::of(3)).await;
    make_hot(&cluster, "k", &[third]).await;
    cluster.put(owner, "k", "new").await.unwrap();
    assert_eq!(cluster.read(third, "k").await, some("new"));
}

/// Like records, flush marks are stored on two disks (B5).
#[tokio::test(start_paused = true)]
async fn flush_mark_is_re_replicated_after_a_view_change() {
    let (cluster, [owner, stand_in, third]) = start(Cluster::of(3)).await;
    let version = cluster.put(owner, "k", "new").await.unwrap().unwrap();
    cluster.flush(&[owner]).await;
    assert_eq!(cluster.disks[third].flush_mark("g", "k"), None);
    lose(&cluster, &[stand_in]);
    wait_until(TIMEOUT, || cluster.disks[third].flush_mark("g", "k") == Some(version)).await;
}

#[tokio::test(start_paused = true)]
async fn write_that_can_be_neither_replicated_nor_discarded_is_served_and_flushed() {
    let (cluster, [owner, stand_in]) = with_pending_write(Cluster::of(2)).await;
    cluster.flush(&[owner]).await;
    let busy = || Error::new(ErrorKind::Overloaded, "the journal is busy");
    cluster.disks[stand_in].reject_appends(Some(busy()));
    cluster.disks[owner].hold_next_discard().send(busy()).unwrap();
    assert_eq!(cluster.put(owner, "k", "new").await.unwrap_err().kind(), ErrorKind::Indeterminate);
    assert_eq!(cluster.read(owner, "k").await, some("new"));
    cluster.flush(&[owner]).await;
    assert_eq!(cluster.table.row("k"), some("new"));
}
