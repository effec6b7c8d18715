//! Restarts under a static list, after which a node may trust its own journal (B5, B6).

use super::*;

#[tokio::test(start_paused = true)]
async fn static_cluster_restart_keeps_pending_writes_older_than_the_horizon() {
    let (cluster, [owner, _, _]) = with_pending_write(Cluster::of(3)).await;
    advance_horizon(&cluster, &[0, 1, 2]).await;
    // This write substitutes for the clock reservation that a real node stores in its journal.
    cluster.put(owner, &cluster.key_owned_by(owner), "x").await.unwrap();
    let restarted = next_static_run(&cluster).start().await;
    sleep(FAILOVER_WAIT).await;
    assert_eq!(restarted.dead_letters(), []);
    assert_eq!(restarted.records(owner, "k")[0].holder, Holder::Owner);
    restarted.flush(&[owner]).await;
    assert_eq!(restarted.table.row("k"), some("old"));
}

#[tokio::test(start_paused = true)]
async fn static_node_distrusts_its_old_records_after_an_interrupted_start() {
    let (cluster, [owner, ..]) = with_replaced_owner(2).await;
    cluster.disks.iter().for_each(FakeRecords::forget_marks);
    // The first start stores the members' horizon, but never reaches the age check.
    interrupt_start(&cluster, owner).await;
    let second = next_static_run(&cluster).start().await;
    sleep(FAILOVER_WAIT).await;
    second.flush(&[owner]).await;
    assert_eq!((second.table.row("k"), second.dead_letters()), (some("new"), vec![(owner, "k".to_owned())]));
    assert_eq!(second.disks[owner].members().unwrap().len(), 3, "the next start trusts the journal again");
}

/// Advances a journal's timestamp past every version so far, as the clock reservation of a real node does.
async fn reserve_clock(cluster: &Cluster, disk: &FakeRecords) {
    sleep(HANDOFF_WAIT).await;
    disk.raise_horizon("unused".into(), cluster.nodes[0].identity().next_version()).await.unwrap();
}

/// Starts the nodes with a static list, and stops them before `owner` has checked the age of its records.
async fn interrupt_start(cluster: &Cluster, owner: usize) {
    // The group opens once all slots have arrived, so that one recovery covers them.
    let run = next_static_run(cluster).groups(open_plain_group).start().await;
    let _takeover = run.disks[owner].hold_next_discard();
    (0..3).for_each(|index| drop(open_group(&run, index, "g").unwrap()));
    sleep(HANDOFF_WAIT).await;
    assert_eq!(run.records(owner, "k").len(), 1);
    (0..3).for_each(|index| run.crash(index));
    run.disks.iter().for_each(|disk| disk.fail(disk_full_error()));
}

/// Starts the nodes with a static list and lets `owner` flush. Returns the origin's row and the number of dead letters.
async fn restart_and_flush(cluster: &Cluster, owner: usize) -> (Option<String>, usize) {
    let run = next_static_run(cluster).start().await;
    sleep(FAILOVER_WAIT).await;
    run.flush(&[owner]).await;
    (run.table.row("k"), run.dead_letters().len())
}

#[tokio::test(start_paused = true)]
async fn static_node_does_not_flush_a_stale_record_after_a_run_that_only_reserved_its_clock() {
    let (cluster, [owner, ..]) = with_replaced_owner(2).await;
    cluster.disks.iter().for_each(FakeRecords::forget_marks);
    reserve_clock(&cluster, &cluster.disks[owner].restarted()).await;
    assert_eq!(restart_and_flush(&cluster, owner).await, (some("new"), 1));
}

#[tokio::test(start_paused = true)]
async fn horizon_stored_by_an_interrupted_start_counts_without_its_sender() {
    let (cluster, [owner, stand_in, third]) = with_replaced_owner(2).await;
    cluster.disks.iter().for_each(FakeRecords::forget_marks);
    interrupt_start(&cluster, owner).await;
    let run = start_without(next_static_run(&cluster).without_quorum(), &[stand_in, third]);
    sleep(FAILOVER_WAIT).await;
    assert_eq!(run.dead_letters(), [(owner, "k".to_owned())]);
}

/// Earlier releases recorded an interrupted start only by leaving the node off the journal's member list.
#[tokio::test(start_paused = true)]
async fn static_node_that_is_off_its_own_list_stays_in_doubt_until_it_has_recovered() {
    let (cluster, [owner, ..]) = with_replaced_owner(2).await;
    cluster.disks.iter().for_each(FakeRecords::forget_marks);
    let disk = &cluster.disks[owner];
    let me = cluster.nodes[owner].name();
    reserve_clock(&cluster, disk).await;
    disk.remember_members(disk.members().unwrap().into_iter().filter(|name| name != me).collect()).await.unwrap();
    interrupt_start(&cluster, owner).await;
    assert_eq!(restart_and_flush(&cluster, owner).await, (some("new"), 1));
}

#[tokio::test(start_paused = true)]
async fn interrupted_start_of_a_static_node_keeps_pending_writes_older_than_the_horizon() {
    let (cluster, [owner, _, _]) = with_pending_write(Cluster::of(3)).await;
    cluster.disks[owner].clear_flush_queue();
    // The horizon passes the record in a later run than the one that wrote it.
    let cluster = next_static_run(&cluster).start().await;
    sleep(FAILOVER_WAIT).await;
    advance_horizon(&cluster, &[0, 1, 2]).await;
    reserve_clock(&cluster, &cluster.disks[owner]).await;
    interrupt_start(&cluster, owner).await;
    assert_eq!(restart_and_flush(&cluster, owner).await, (some("old"), 0));
}

/// A restarted node claims each slot from its stand-in, so it recovers those of a missing one later than the others.
#[tokio::test(start_paused = true)]
async fn static_restart_keeps_old_pending_writes_whose_stand_in_starts_late() {
    let (cluster, [owner, stand_in, _]) = with_pending_write(Cluster::of(3)).await;
    advance_horizon(&cluster, &[0, 1, 2]).await;
    reserve_clock(&cluster, &cluster.disks[owner]).await;
    let run = start_without(next_static_run(&cluster), &[stand_in]);
    sleep(FAILOVER_WAIT).await;
    assert_eq!((run.dead_letters(), run.read(owner, "k").await), (Vec::new(), some("old")));
}

#[tokio::test(start_paused = true)]
async fn new_static_member_still_waits_for_its_peers_after_a_restart() {
    let mut cluster = Cluster::of(4).write_behind().discovery(Discovery::Static).start().await;
    let key = placement_among(5).key_owned_by(4);
    cluster.put(0, &key, "new").await.unwrap();
    let holders = [cluster.owner(&key), cluster.stand_in(&key)];
    cluster.disks.push(FakeRecords::new());
    for _ in 0..2 {
        cluster = start_without(next_static_run(&cluster), &holders);
        sleep(FAILOVER_WAIT).await;
        assert_unavailable(&cluster, 4, &key).await;
    }
}
