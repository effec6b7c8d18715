//! A write is on two disks before it is acknowledged, and so is its flush mark (B1, B5).

use super::*;

/// Both the owner and the stand-in persist a record before the write is acknowledged (B1).
#[tokio::test(start_paused = true)]
async fn a_write_is_on_two_disks_before_it_is_acknowledged() {
    let behind = three_nodes().await;
    let [owner, stand_in, third] = behind.cluster.roles("k");
    behind.disks[stand_in].hold_appends(true);
    let put = behind.cluster.spawn_put(third, "k", "new");
    behind.disks[stand_in].wait_for_appends(1).await;
    assert_eq!(behind.holders("k"), [(owner, Holder::Owner)]);
    run_ready_tasks().await;
    assert!(!put.is_finished());
    behind.disks[stand_in].hold_appends(false);
    put.await.unwrap().unwrap();
    let mut holders = behind.holders("k");
    holders.sort_by_key(|(index, _)| *index != owner);
    assert_eq!(holders, [(owner, Holder::Owner), (stand_in, behind.replica_for(owner))]);
    for index in 0..3 {
        assert_eq!(behind.get(index, "k").await, some("new"));
    }
}

impl WriteBehindCluster {
    /// Starts a put and returns once its replica is persisted. The owner's disk stays blocked.
    async fn put_blocked_at_owner(&self, key: &'static str) -> PutTask {
        let (owner, stand_in) = (self.cluster.owner(key), self.cluster.stand_in(key));
        self.disks[owner].hold_appends(true);
        let put = self.cluster.spawn_put(owner, key, "new");
        self.disks[stand_in].wait_for_appends(1).await;
        run_ready_tasks().await;
        assert_eq!(self.holders(key), [(stand_in, self.replica_for(owner))]);
        assert!(!put.is_finished());
        put
    }
}

/// The replica is written without waiting for the owner's disk (B1).
#[tokio::test(start_paused = true)]
async fn a_write_goes_to_both_disks_at_the_same_time() {
    let behind = three_nodes().await;
    let put = behind.put_blocked_at_owner("k").await;
    behind.disks[behind.cluster.owner("k")].hold_appends(false);
    put.await.unwrap().unwrap();
    assert_eq!(behind.holders("k").len(), 2);
}

#[tokio::test(start_paused = true)]
async fn replica_is_rolled_back_if_the_owner_disk_is_full() {
    let behind = three_nodes().await;
    let (owner, put) = (behind.cluster.owner("k"), behind.put_blocked_at_owner("k").await);
    behind.disks[owner].reject_appends(Some(larder_core::Error::new(ErrorKind::Overloaded, "the disk is full")));
    behind.disks[owner].hold_appends(false);
    assert_eq!(put.await.unwrap().unwrap_err().kind(), ErrorKind::Overloaded);
    assert_eq!(behind.holders("k"), []);
}

#[tokio::test(start_paused = true)]
async fn write_is_indeterminate_if_its_replica_cannot_be_rolled_back() {
    let behind = three_nodes().await;
    let (owner, put) = (behind.cluster.owner("k"), behind.put_blocked_at_owner("k").await);
    behind.disks[owner].reject_appends(Some(larder_core::Error::new(ErrorKind::Overloaded, "the disk is full")));
    behind.kill(behind.cluster.stand_in("k"));
    behind.disks[owner].hold_appends(false);
    assert_eq!(put.await.unwrap().unwrap_err().kind(), ErrorKind::Indeterminate);
}

/// The previous owner does not know that the replica was flushed, so the handoff must reject its older entry (H2).
#[tokio::test(start_paused = true)]
async fn handoff_does_not_hide_a_record_that_the_new_owner_flushed() {
    let behind = three_nodes().await;
    let (owner, stand_in) = (behind.cluster.owner("k"), behind.cluster.stand_in("k"));
    behind.put(owner, "k", "old").await.unwrap();
    behind.flush_all(&[owner]).await;
    let put = behind.put_blocked_at_owner("k").await;
    behind.cluster.settle_with_states(&[(owner, MemberState::Draining)]).await;
    let flushed = async {
        while behind.table.row("k") != some("new") {
            behind.disks[stand_in].flush().await.unwrap();
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, flushed).await.unwrap();
    // The new owner guards the key for as long as the write may take.
    sleep(behind.cluster.groups[0].config().hard_timeout + Duration::from_secs(2)).await;
    assert_eq!(behind.get(stand_in, "k").await, some("new"));
    put.abort();
}

#[tokio::test(start_paused = true)]
async fn entry_that_arrives_after_its_record_stays_cached() {
    let behind = three_nodes().await;
    let (owner, stand_in) = (behind.cluster.owner("k"), behind.cluster.stand_in("k"));
    behind.put(owner, "k", "v").await.unwrap();
    let pages = behind.cluster.filter(owner);
    pages.hold_pages();
    behind.cluster.settle_with_states(&[(owner, MemberState::Draining)]).await;
    sleep(Duration::from_secs(1)).await;
    behind.flush_all(&[stand_in]).await;
    assert_eq!(behind.table.row("k"), some("v"));
    pages.release_pages().await;
    assert!(behind.cluster.groups[stand_in].get_now(b"k").is_some());
}

/// If the stand-in is unreachable, the next member stores the replica. If no member can, the write fails (B1).
#[tokio::test(start_paused = true)]
async fn replication_falls_back_to_the_next_member_or_fails_the_write() {
    let behind = three_nodes().await;
    let [owner, stand_in, third] = behind.cluster.roles("k");
    behind.kill(stand_in);
    behind.put(owner, "k", "old").await.unwrap();
    assert_eq!(behind.records(third, "k")[0].holder, behind.replica_for(owner));
    behind.kill(third);
    let refused = behind.put(owner, "k", "new").await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::OwnerUnreachable);
    assert!(refused.message().contains("second copy"), "{refused}");
    assert_eq!((behind.records(owner, "k").len(), behind.get(owner, "k").await), (1, some("old")));
}

/// The owner cannot tell whether the replica was persisted, so it can neither acknowledge nor reject the write (B1).
#[tokio::test(start_paused = true)]
async fn unconfirmed_replica_makes_the_write_indeterminate_but_readable() {
    let behind = three_nodes().await;
    let [owner, stand_in, third] = behind.cluster.roles("k");
    behind.kill(third);
    behind.disks[stand_in].hold_appends(true);
    let refused = behind.put(owner, "k", "new").await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Indeterminate);
    assert_eq!(behind.get(owner, "k").await, some("new"));
}

/// Without a replicated flush mark, a leftover replica could be flushed a second time (B5).
#[tokio::test(start_paused = true)]
async fn flush_mark_is_on_two_disks_before_the_next_flush_of_the_key() {
    let behind = three_nodes().await;
    let (owner, stand_in) = (behind.cluster.owner("k"), behind.cluster.stand_in("k"));
    let version = behind.put(owner, "k", "new").await.unwrap();
    behind.flush_all(&[owner]).await;
    assert_eq!(behind.table.row("k"), some("new"));
    assert_eq!(behind.holders("k"), []);
    for index in [owner, stand_in] {
        assert_eq!(behind.disks[index].flush_mark("g", "k"), Some(version));
    }
    behind.put(owner, "k", "newer").await.unwrap();
    for index in [stand_in, behind.cluster.third_node("k")] {
        behind.kill(index);
    }
    assert!(behind.disks[owner].flush().await.is_err(), "a late copy would be flushed again");
    assert_eq!(behind.records(owner, "k").len(), 1);
}

/// Leases are revoked before the acknowledgement in write-behind groups too (P4).
#[tokio::test(start_paused = true)]
async fn hot_copies_are_dropped_before_a_write_is_acknowledged() {
    let behind = three_nodes().await;
    let (owner, third) = (behind.cluster.owner("k"), behind.cluster.third_node("k"));
    behind.put(owner, "k", "old").await.unwrap();
    make_hot(&behind.cluster, "k", &[third]).await;
    behind.put(owner, "k", "new").await.unwrap();
    assert_eq!(behind.get(third, "k").await, some("new"));
}

/// Like records, flush marks are stored on two disks (B5).
#[tokio::test(start_paused = true)]
async fn flush_mark_is_re_replicated_after_a_view_change() {
    let behind = three_nodes().await;
    let [owner, stand_in, third] = behind.cluster.roles("k");
    let version = behind.put(owner, "k", "new").await.unwrap();
    behind.flush_all(&[owner]).await;
    assert_eq!(behind.disks[third].flush_mark("g", "k"), None);
    behind.kill(stand_in);
    behind.shrink_view_to(&[owner, third]);
    wait_until(TIMEOUT, || behind.disks[third].flush_mark("g", "k") == Some(version)).await;
}

#[tokio::test(start_paused = true)]
async fn write_that_can_be_neither_replicated_nor_discarded_is_served_and_flushed() {
    let behind = start_nodes(disks(2), &FakeTable::new(), 2).await;
    let (owner, stand_in) = (behind.cluster.owner("k"), behind.cluster.stand_in("k"));
    behind.put(owner, "k", "old").await.unwrap();
    behind.flush_all(&[owner]).await;
    let busy = || Error::new(ErrorKind::Overloaded, "the journal is busy");
    behind.disks[stand_in].reject_appends(Some(busy()));
    behind.disks[owner].hold_next_discard().send(busy()).unwrap();
    assert_eq!(behind.put(owner, "k", "new").await.unwrap_err().kind(), ErrorKind::Indeterminate);
    assert_eq!(behind.get(owner, "k").await, some("new"));
    behind.flush_all(&[owner]).await;
    assert_eq!(behind.table.row("k"), some("new"));
}
