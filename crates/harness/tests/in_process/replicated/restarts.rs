//! A node that returns, or opens a group late, never flushes a record over a newer one (B5, B6).

use super::*;

fn own_key(node: &Node, group: &str) -> String {
    key_where(|key| node.place(group, key.as_bytes()).owner.as_ref() == Some(node.name()))
}

/// A returning node must not flush a record that a newer flush has superseded (B4, B5).
#[tokio::test(start_paused = true)]
async fn returning_node_does_not_overwrite_a_newer_flush() {
    let (cluster, [owner, ..]) = with_replaced_owner(2).await;
    let restarted = next_run(&cluster).start().await;
    assert_serves(&restarted, owner, "k", "new").await;
    restarted.flush(&[0, 1, 2]).await;
    assert_eq!((restarted.table.row("k"), restarted.holders("k")), (some("new"), Vec::new()));
}

/// A static member list that looks unchanged after a restart may have omitted the node in the meantime (B6).
#[tokio::test(start_paused = true)]
async fn re_added_static_member_does_not_overwrite_a_newer_flush() {
    let (cluster, [owner, ..]) = with_replaced_owner(2).await;
    let restarted = next_static_run(&cluster).start().await;
    assert_serves(&restarted, owner, "k", "new").await;
    restarted.flush(&[0, 1, 2]).await;
    assert_eq!(restarted.table.row("k"), some("new"));
}

/// The node was absent for so long that the other nodes have discarded their flush marks.
#[tokio::test(start_paused = true)]
async fn long_absent_static_member_moves_old_records_to_dead_letters() {
    let (cluster, [owner, ..]) = with_replaced_owner(2).await;
    cluster.disks.iter().for_each(FakeRecords::forget_marks);
    let restarted = next_static_run(&cluster).start().await;
    assert_serves(&restarted, owner, "k", "new").await;
    restarted.flush(&[0, 1, 2]).await;
    assert_eq!((restarted.table.row("k"), restarted.disks[owner].dead_letters().len()), (some("new"), 1));
}

/// The owner persists the dead letter before the replica is deleted (B5).
#[tokio::test(start_paused = true)]
async fn rejected_write_becomes_a_dead_letter_before_its_replica_is_deleted() {
    let (cluster, [owner, stand_in, third]) = with_pending_write(Cluster::of(3)).await;
    cluster.table.set_write_mode(FakeWriteMode::Reject);
    cluster.hold(stand_in);
    cluster.hold(third);
    let disk = cluster.disks[owner].clone();
    let flush = tokio::spawn(async move { disk.flush().await });
    run_ready_tasks().await;
    assert_eq!(cluster.disks[owner].dead_letters().len(), 1);
    flush.abort();
}

/// After a restart, a node neither serves nor flushes until every member of its last view has replied (B6).
#[tokio::test(start_paused = true)]
async fn restarted_node_waits_for_all_members_before_serving_or_flushing() {
    let (before, all @ [owner, stand_in, third, _, _]) = start(Cluster::of(5)).await;
    before.put(0, "k", "new").await.unwrap();
    let restarted = start_and_remove(next_run(&before), [stand_in, third]).await;
    assert_unavailable(&restarted, owner, "k").await;
    assert_eq!(restarted.put(owner, "k", "x").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    assert_eq!(restarted.disks[owner].flush().await.unwrap(), 0);
    // The other nodes return one by one. Either may have flushed this record, or a newer one.
    for index in [third, stand_in] {
        assert_unavailable(&restarted, owner, "k").await;
        resume(&restarted, index);
        restarted.set_states(&[]);
        sleep(5 * SECOND).await;
    }
    assert_serves(&restarted, owner, "k", "new").await;
    restarted.flush(&all).await;
    assert_eq!(restarted.table.row("k"), some("new"));
}

/// With static membership a node can rely on its own journal, unless that journal was just created (B6).
#[tokio::test(start_paused = true)]
async fn node_that_lost_its_disk_recovers_records_from_its_peers() {
    let (mut before, [owner, _, _]) = start(Cluster::of(3)).await;
    before.put(0, "k", "new").await.unwrap();
    before.disks[owner] = FakeRecords::new();
    let restarted = start_without(next_static_run(&before), &[]);
    assert_serves(&restarted, owner, "k", "new").await;
}

/// A record older than the horizon survives if the slot's active owner reports it as pending (B5).
#[tokio::test(start_paused = true)]
async fn pending_record_moves_to_the_next_owner_regardless_of_age() {
    let (cluster, [owner, stand_in, third]) = start(Cluster::of(3)).await;
    cluster.put(owner, "k", "waits").await.unwrap();
    advance_horizon(&cluster, &[owner, stand_in, third]).await;
    cluster.set_states(&[(owner, MemberState::Draining)]);
    assert_serves(&cluster, stand_in, "k", "waits").await;
    assert_eq!(cluster.dead_letters(), []);
    cluster.flush(&[stand_in, third]).await;
    assert_eq!(cluster.table.row("k"), some("waits"));
}

/// Once the flush marks are discarded, no node can tell whether an old record was superseded (B5).
#[tokio::test(start_paused = true)]
async fn returning_record_older_than_the_horizon_becomes_a_dead_letter() {
    let (cluster, [owner, stand_in, third]) = with_replaced_owner(2).await;
    advance_horizon(&cluster, &[stand_in, third]).await;
    assert_eq!(cluster.table.row("k"), some("new"));
    let restarted = next_run(&cluster).start().await;
    assert_serves(&restarted, owner, "k", "new").await;
    restarted.flush(&[0, 1, 2]).await;
    assert_eq!((restarted.table.row("k"), restarted.holders("k")), (some("new"), Vec::new()));
    assert_eq!(restarted.dead_letters(), [(owner, "k".to_owned())]);
}

/// The horizon also applies to a replica whose holder was unreachable during the flush (B5).
#[tokio::test(start_paused = true)]
async fn replica_that_missed_its_flush_mark_is_not_flushed_after_failover() {
    let (cluster, [owner, stand_in, third, _, _]) = with_pending_write(Cluster::of(5)).await;
    cluster.block(stand_in);
    cluster.put(owner, "k", "new").await.unwrap();
    cluster.disks[owner].flush().await.unwrap();
    assert_eq!((cluster.table.row("k"), cluster.records(stand_in, "k").len()), (some("new"), 1));
    cluster.disks.iter().for_each(FakeRecords::forget_marks);
    cluster.reconnect(stand_in);
    // The owner notices that the stand-in's replicas are incomplete and resynchronizes them.
    wait_until(60 * SECOND, || cluster.disks[stand_in].horizon("g") != Version::ZERO).await;
    lose(&cluster, &[owner, third]);
    sleep(FAILOVER_WAIT).await;
    assert!(cluster.nodes[stand_in].take_over_records().slots > 0);
    assert_serves(&cluster, stand_in, "k", "new").await;
    cluster.flush(&[stand_in]).await;
    assert_eq!(cluster.table.row("k"), some("new"));
    assert_eq!(cluster.dead_letters(), [(stand_in, "k".to_owned())]);
}

/// Recovery is per group: a node that already serves its slots must still recover a newly opened group (B6).
#[tokio::test(start_paused = true)]
async fn group_opened_on_an_active_node_waits_for_all_members() {
    let (before, [owner, stand_in, third, fourth, fifth]) = start(Cluster::of(5)).await;
    before.put(0, "k", "new").await.unwrap();
    let cluster = start_and_remove(next_run(&before).groups(open_plain_group), [stand_in, third]).await;
    cluster.put(owner, &own_key(&cluster.nodes[owner], "plain"), "x").await.unwrap();

    let [group, ..] = [owner, fourth, fifth].map(|index| open_group(&cluster, index, "g").unwrap());
    sleep(FAILOVER_WAIT).await;
    assert_eq!(group.get("k", TIMEOUT).await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    assert_eq!(cluster.disks[owner].flush().await.unwrap(), 0);
    assert_eq!(cluster.nodes[owner].take_over_records().without.len(), 2);
    sleep(SECOND).await;
    assert_eq!(text(&group.get("k", TIMEOUT).await.unwrap()), "new");
}

/// Each group recovers independently after a restart (B6).
#[tokio::test(start_paused = true)]
async fn recovery_of_a_new_group_does_not_block_other_groups() {
    let (before, [owner, _, third]) = start(Cluster::of(3)).await;
    let cluster = next_run(&before).start().await;
    cluster.put(owner, "k", "x").await.unwrap();
    suspend(&cluster, third);
    let later = open_group(&cluster, owner, "later").unwrap();
    let key = own_key(&cluster.nodes[owner], "later");
    sleep(FAILOVER_WAIT).await;
    assert_eq!(cluster.read(owner, "k").await, some("x"));
    cluster.put(owner, "k", "y").await.unwrap();
    assert_eq!(later.get(key.as_str(), TIMEOUT).await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    resume(&cluster, third);
    sleep(5 * SECOND).await;
    assert_eq!(later.get(key.as_str(), TIMEOUT).await.unwrap().value, None);
}
