//! Restarts under a static list, after which a node may trust its own journal (B5, B6).

use super::*;

#[tokio::test(start_paused = true)]
async fn static_cluster_restart_keeps_pending_writes_older_than_the_horizon() {
    let (fixture, [owner, ..]) = with_pending_write().await;
    fixture.disks[owner].clear_flush_queue();
    fixture.advance_horizon(&[0, 1, 2]).await;
    // This write substitutes for the clock reservation that a real node stores in its journal.
    let is_on_owner = |key: &String| fixture.cluster.owner(key) == owner;
    let last = (0..).map(|number| format!("last{number}")).find(is_on_owner).unwrap();
    fixture.put(owner, &last, "x").await.unwrap();
    let restarted = start_static_nodes(fixture.restarted_disks(), &fixture.table).await;
    sleep(FAILOVER_WAIT).await;
    assert_eq!(restarted.dead_letters(), []);
    assert_eq!(restarted.records(owner, "k")[0].holder, Holder::Owner);
    restarted.flush_all(&[owner]).await;
    assert_eq!(restarted.table.row("k"), some("old"));
}

#[tokio::test(start_paused = true)]
async fn static_node_distrusts_its_old_records_after_an_interrupted_start() {
    let (fixture, [owner, ..]) = with_replaced_owner().await;
    fixture.disks.iter().for_each(FakeRecords::forget_marks);
    // The first start stores the members' horizon, but never reaches the age check.
    interrupt_start(&fixture, owner).await;
    assert_eq!(fixture.records(owner, "k").len(), 1);
    let second = start_static_nodes(fixture.restarted_disks(), &fixture.table).await;
    sleep(FAILOVER_WAIT).await;
    second.flush_all(&[owner]).await;
    assert_eq!((second.table.row("k"), second.dead_letters()), (some("new"), vec![(owner, "k".to_owned())]));
    assert_eq!(second.disks[owner].members().unwrap().len(), 3, "the next start trusts the journal again");
}

/// Advances a journal's timestamp past every version so far, as the clock reservation of a real node does.
async fn reserve_clock(fixture: &WriteBehindCluster, disk: &FakeRecords) {
    sleep(HANDOFF_WAIT).await;
    disk.raise_horizon("unused".into(), fixture.cluster.nodes[0].identity().next_version()).await.unwrap();
}

/// Starts the nodes with a static list, and stops them before `owner` has checked the age of its records.
async fn interrupt_start(fixture: &WriteBehindCluster, owner: usize) {
    let disks = fixture.restarted_disks();
    let _takeover = disks[owner].hold_next_discard();
    let run = start_static_nodes(disks, &fixture.table).await;
    sleep(HANDOFF_WAIT).await;
    (0..3).for_each(|index| run.kill(index));
    run.disks.iter().for_each(|disk| disk.fail(disk_full_error()));
}

/// Starts the nodes with a static list and lets `owner` flush. Returns the origin's row and the number of dead letters.
async fn restart_and_flush(fixture: &WriteBehindCluster, owner: usize) -> (Option<String>, usize) {
    let run = start_static_nodes(fixture.restarted_disks(), &fixture.table).await;
    sleep(FAILOVER_WAIT).await;
    run.flush_all(&[owner]).await;
    (run.table.row("k"), run.dead_letters().len())
}

#[tokio::test(start_paused = true)]
async fn static_node_does_not_flush_a_stale_record_after_a_run_that_only_reserved_its_clock() {
    let (fixture, [owner, ..]) = with_replaced_owner().await;
    fixture.disks.iter().for_each(FakeRecords::forget_marks);
    reserve_clock(&fixture, &fixture.disks[owner].restarted()).await;
    assert_eq!(restart_and_flush(&fixture, owner).await, (some("new"), 1));
}

#[tokio::test(start_paused = true)]
async fn horizon_stored_by_an_interrupted_start_counts_without_its_sender() {
    let (fixture, [owner, stand_in, third]) = with_replaced_owner().await;
    fixture.disks.iter().for_each(FakeRecords::forget_marks);
    interrupt_start(&fixture, owner).await;
    let run = idle_nodes(fixture.restarted_disks(), &fixture.table, true);
    [stand_in, third].into_iter().for_each(|index| run.kill(index));
    run.cluster.resume_tasks(owner);
    sleep(FAILOVER_WAIT).await;
    assert_eq!(run.dead_letters(), [(owner, "k".to_owned())]);
}

/// Earlier releases recorded an interrupted start only by leaving the node off the journal's member list.
#[tokio::test(start_paused = true)]
async fn static_node_that_is_off_its_own_list_stays_in_doubt_until_it_has_recovered() {
    let (fixture, [owner, ..]) = with_replaced_owner().await;
    fixture.disks.iter().for_each(FakeRecords::forget_marks);
    let (disk, me) = (&fixture.disks[owner], fixture.cluster.nodes[owner].name());
    reserve_clock(&fixture, disk).await;
    disk.remember_members(disk.members().unwrap().into_iter().filter(|name| name != me).collect()).await.unwrap();
    interrupt_start(&fixture, owner).await;
    assert_eq!(restart_and_flush(&fixture, owner).await, (some("new"), 1));
}

#[tokio::test(start_paused = true)]
async fn interrupted_start_of_a_static_node_keeps_pending_writes_older_than_the_horizon() {
    let (fixture, [owner, ..]) = with_pending_write().await;
    fixture.disks[owner].clear_flush_queue();
    // The horizon passes the record in a later run than the one that wrote it.
    let fixture = start_static_nodes(fixture.restarted_disks(), &fixture.table).await;
    sleep(FAILOVER_WAIT).await;
    fixture.disks[owner].clear_flush_queue();
    fixture.advance_horizon(&[0, 1, 2]).await;
    reserve_clock(&fixture, &fixture.disks[owner]).await;
    interrupt_start(&fixture, owner).await;
    assert_eq!(restart_and_flush(&fixture, owner).await, (some("old"), 0));
}

/// A restarted node claims each slot from its stand-in, so it recovers those of a missing one later than the others.
#[tokio::test(start_paused = true)]
async fn static_restart_keeps_old_pending_writes_whose_stand_in_starts_late() {
    let (fixture, [owner, stand_in, third]) = with_pending_write().await;
    fixture.disks[owner].clear_flush_queue();
    fixture.advance_horizon(&[0, 1, 2]).await;
    reserve_clock(&fixture, &fixture.disks[owner]).await;
    let run = idle_nodes(fixture.restarted_disks(), &fixture.table, true);
    run.kill(stand_in);
    [owner, third].iter().for_each(|index| drop(run.cluster.resume_tasks(*index)));
    sleep(FAILOVER_WAIT).await;
    assert_eq!((run.dead_letters(), run.get(owner, "k").await), (Vec::new(), some("old")));
}

#[tokio::test(start_paused = true)]
async fn new_static_member_still_waits_for_its_peers_after_a_restart() {
    let (fixture, four) = (start_static_nodes(disks(3), &FakeTable::new()).await, Cluster::of(4).start().await);
    let key = four.key_owned_by(3);
    fixture.put(0, &key, "new").await.unwrap();
    let mut disk = FakeRecords::new();
    for _ in 0..2 {
        let disks = [fixture.restarted_disks(), vec![disk.clone()]].concat();
        let run = idle_nodes(disks, &fixture.table, true);
        (0..3).for_each(|index| run.kill(index));
        run.cluster.resume_tasks(3);
        sleep(FAILOVER_WAIT).await;
        assert_eq!(run.cluster.get(3, &key).await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
        disk = disk.restarted();
    }
}
