//! A node that returns, or opens a group late, never flushes a record over a newer one (B5, B6).

use super::*;

/// Starts three nodes and kills the owner of `k` while it holds an unflushed write. The other nodes then write and
/// flush a newer value. Returns the indexes of the owner, the stand-in and the third node.
async fn dead_owner_with_stale_record() -> (WriteBehindCluster, usize, usize, usize) {
    let behind = three_nodes().await;
    let [owner, stand_in, third] = behind.cluster.roles("k");
    behind.put(owner, "k", "old").await.unwrap();
    behind.kill(owner);
    behind.shrink_view_to(&[stand_in, third]);
    behind.wait_for_value(third, "k", Some("old")).await;
    behind.put(third, "k", "new").await.unwrap();
    behind.flush_all(&[stand_in, third]).await;
    (behind, owner, stand_in, third)
}

/// A returning node must not flush a record that a newer flush has superseded (B4, B5).
#[tokio::test(start_paused = true)]
async fn returning_node_does_not_overwrite_a_newer_flush() {
    let (behind, owner, ..) = dead_owner_with_stale_record().await;
    assert_eq!(behind.table.row("k"), some("new"));
    let restarted = start_nodes(behind.restarted_disks(), &behind.table, 3).await;
    restarted.wait_for_value(owner, "k", Some("new")).await;
    restarted.flush_all(&[0, 1, 2]).await;
    assert_eq!((restarted.table.row("k"), restarted.holders("k")), (some("new"), Vec::new()));
}

/// A static member list that looks unchanged after a restart may have omitted the node in the meantime (B6).
#[tokio::test(start_paused = true)]
async fn re_added_static_member_does_not_overwrite_a_newer_flush() {
    let (behind, owner, ..) = dead_owner_with_stale_record().await;
    let restarted = start_static_nodes(behind.restarted_disks(), &behind.table).await;
    restarted.wait_for_value(owner, "k", Some("new")).await;
    restarted.flush_all(&[0, 1, 2]).await;
    assert_eq!(restarted.table.row("k"), some("new"));
}

/// The node was absent for so long that the other nodes have discarded their flush marks.
#[tokio::test(start_paused = true)]
async fn long_absent_static_member_moves_old_records_to_dead_letters() {
    let (behind, owner, stand_in, third) = dead_owner_with_stale_record().await;
    for index in [stand_in, third] {
        behind.disks[index].forget_marks();
    }
    let restarted = start_static_nodes(behind.restarted_disks(), &behind.table).await;
    restarted.wait_for_value(owner, "k", Some("new")).await;
    restarted.flush_all(&[0, 1, 2]).await;
    assert_eq!((restarted.table.row("k"), restarted.disks[owner].dead_letters().len()), (some("new"), 1));
}

/// The owner persists the dead letter before the replica is deleted (B5).
#[tokio::test(start_paused = true)]
async fn rejected_write_becomes_a_dead_letter_before_its_replica_is_deleted() {
    let behind = three_nodes().await;
    let owner = behind.cluster.owner("k");
    behind.put(owner, "k", "v").await.unwrap();
    behind.table.set_write_mode(FakeWriteMode::Reject);
    // Block all messages to the other nodes.
    for index in (0..3).filter(|index| *index != owner) {
        behind.cluster.hold(index);
    }
    let disk = behind.disks[owner].clone();
    let flush = tokio::spawn(async move { disk.flush().await });
    run_ready_tasks().await;
    assert_eq!(behind.disks[owner].dead_letters().len(), 1);
    flush.abort();
}

/// After a restart, a node neither serves nor flushes until every member of its last view has replied (B6).
#[tokio::test(start_paused = true)]
async fn restarted_node_waits_for_all_members_before_serving_or_flushing() {
    let before = three_nodes().await;
    before.table.set("k", "old");
    before.put(0, "k", "new").await.unwrap();
    let disks: Vec<_> = before.restarted_disks();
    let owner = before.cluster.owner("k");
    (0..3).for_each(|index| before.kill(index));
    let restarted = idle_nodes(disks, &before.table, false);
    let (stand_in, third) = (restarted.cluster.stand_in("k"), restarted.cluster.third_node("k"));
    for index in [stand_in, third] {
        restarted.cluster.block(index);
    }
    let start = |index: usize| drop(restarted.cluster.resume_tasks(index));
    start(owner);
    restarted.shrink_view_to(&[owner]);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(restarted.cluster.get(owner, "k").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    assert_eq!(restarted.put(owner, "k", "x").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    assert_eq!(restarted.disks[owner].flush().await.unwrap(), 0);
    // The other nodes return one by one. Either may have flushed this record, or a newer one.
    let names = names(3);
    for index in [third, stand_in] {
        assert_eq!(restarted.cluster.get(owner, "k").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
        restarted.cluster.reconnect(index);
        start(index);
        restarted.cluster.change_all_views(&members(&names));
        sleep(Duration::from_secs(5)).await;
    }
    restarted.wait_for_value(owner, "k", Some("new")).await;
    restarted.flush_all(&[0, 1, 2]).await;
    assert_eq!(restarted.table.row("k"), some("new"));
}

/// With static membership a node can rely on its own journal, unless that journal was just created (B6).
#[tokio::test(start_paused = true)]
async fn node_that_lost_its_disk_recovers_records_from_its_peers() {
    let before = three_nodes().await;
    before.table.set("k", "old");
    before.put(0, "k", "new").await.unwrap();
    let owner = before.cluster.owner("k");
    let mut disks: Vec<_> = before.restarted_disks();
    disks[owner] = FakeRecords::new();
    (0..3).for_each(|index| before.kill(index));
    let mut restarted = idle_nodes(disks, &before.table, true);
    restarted.cluster.resume_all_tasks();
    let first = async {
        loop {
            if let Ok(answer) = restarted.cluster.get(owner, "k").await {
                return answer;
            }
            sleep(Duration::from_millis(10)).await;
        }
    };
    assert_eq!(text(&timeout(Duration::from_secs(60), first).await.unwrap()), "new");
}

/// A record older than the horizon survives if the slot's active owner reports it as pending (B5).
#[tokio::test(start_paused = true)]
async fn pending_record_moves_to_the_next_owner_regardless_of_age() {
    let behind = three_nodes().await;
    let [owner, stand_in, third] = behind.cluster.roles("k");
    behind.put(owner, "k", "waits").await.unwrap();
    behind.disks[owner].clear_flush_queue();
    behind.advance_horizon(&[owner, stand_in, third]).await;
    behind.cluster.set_states(&[(owner, MemberState::Draining)]);
    behind.wait_for_value(stand_in, "k", Some("waits")).await;
    assert_eq!(behind.dead_letters(), []);
    behind.flush_all(&[stand_in, third]).await;
    assert_eq!(behind.table.row("k"), some("waits"));
}

/// Once the flush marks are discarded, no node can tell whether an old record was superseded (B5).
#[tokio::test(start_paused = true)]
async fn returning_record_older_than_the_horizon_becomes_a_dead_letter() {
    let behind = three_nodes().await;
    let [owner, stand_in, third] = behind.cluster.roles("k");
    behind.put(owner, "k", "old").await.unwrap();
    behind.kill(owner);
    behind.shrink_view_to(&[stand_in, third]);
    behind.wait_for_value(third, "k", Some("old")).await;
    behind.put(third, "k", "new").await.unwrap();
    behind.advance_horizon(&[stand_in, third]).await;
    assert_eq!(behind.table.row("k"), some("new"));
    let restarted = start_nodes(behind.restarted_disks(), &behind.table, 3).await;
    restarted.wait_for_value(owner, "k", Some("new")).await;
    restarted.flush_all(&[0, 1, 2]).await;
    assert_eq!((restarted.table.row("k"), restarted.holders("k")), (some("new"), Vec::new()));
    assert_eq!(restarted.dead_letters(), [(owner, "k".to_owned())]);
}

/// The horizon also applies to a replica whose holder was unreachable during the flush (B5).
#[tokio::test(start_paused = true)]
async fn replica_that_missed_its_flush_mark_is_not_flushed_after_failover() {
    let behind = three_nodes().await;
    let [owner, stand_in, third] = behind.cluster.roles("k");
    behind.put(owner, "k", "old").await.unwrap();
    behind.cluster.block(stand_in);
    behind.put(owner, "k", "new").await.unwrap();
    behind.disks[owner].flush().await.unwrap();
    assert_eq!((behind.table.row("k"), behind.records(stand_in, "k").len()), (some("new"), 1));
    behind.disks.iter().for_each(FakeRecords::forget_marks);
    behind.cluster.reconnect(stand_in);
    // The owner notices that the stand-in's replicas are incomplete and resynchronizes them.
    wait_until(Duration::from_secs(60), || behind.disks[stand_in].horizon("g") != Version::ZERO).await;
    behind.kill(owner);
    behind.kill(third);
    behind.shrink_view_to(&[stand_in]);
    sleep(Duration::from_secs(10)).await;
    assert!(behind.cluster.nodes[stand_in].take_over_records().slots > 0);
    behind.wait_for_value(stand_in, "k", Some("new")).await;
    behind.flush_all(&[stand_in]).await;
    assert_eq!(behind.table.row("k"), some("new"));
    assert_eq!(behind.dead_letters(), [(stand_in, "k".to_owned())]);
}

/// Recovery is per group: a node that already serves its slots must still recover a newly opened group (B6).
#[tokio::test(start_paused = true)]
async fn group_opened_on_an_active_node_waits_for_all_members() {
    let before = three_nodes().await;
    before.put(0, "k", "new").await.unwrap();
    let (owner, names) = (before.cluster.owner("k"), names(3));
    (0..3).for_each(|index| before.kill(index));
    let disk = before.disks[owner].restarted();
    let network = FakeNetwork::with_claims();
    let cluster = Cluster::with_groups(&network, 3, FakeOrigin::new(1), |node| {
        if **node.name() == *names[owner] {
            node.set_records(Arc::new(disk.clone()), false)?;
            tokio::spawn(node.clone().keep_records());
        }
        node.open_group("plain", GroupConfig::default(), None)
    });
    (0..3).filter(|index| *index != owner).for_each(|index| cluster.block(index));
    let node = &cluster.nodes[owner];
    drop(tokio::spawn(node.clone().claim_slots()));
    node.change_view(members(&[names[owner].clone()])).unwrap();
    sleep(Duration::from_secs(10)).await;
    cluster.groups[owner].put("it acts", Value::from("x"), None, Condition::Always, TIMEOUT).await.unwrap();

    let (origin, delay) = (Arc::new(before.table.clone()), Duration::from_secs(1));
    let group = node.open_group_behind("g", GroupConfig::default(), origin.clone(), origin, delay).unwrap();
    sleep(Duration::from_secs(10)).await;
    assert_eq!(group.get("k", TIMEOUT).await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    assert_eq!(disk.flush().await.unwrap(), 0);
    assert_eq!(node.take_over_records().without.len(), 2);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(text(&group.get("k", TIMEOUT).await.unwrap()), "new");
}

/// Each group recovers independently after a restart (B6).
#[tokio::test(start_paused = true)]
async fn recovery_of_a_new_group_does_not_block_other_groups() {
    let before = three_nodes().await;
    (0..3).for_each(|index| before.kill(index));
    let behind = start_nodes(before.restarted_disks(), &before.table, 3).await;
    let (owner, third) = (behind.cluster.owner("k"), behind.cluster.third_node("k"));
    behind.put(owner, "k", "x").await.unwrap();
    behind.kill(third);
    let (node, origin) = (&behind.cluster.nodes[owner], Arc::new(behind.table.clone()));
    let delay = Duration::from_secs(1);
    let later = node.open_group_behind("later", GroupConfig::default(), origin.clone(), origin, delay).unwrap();
    let is_owned = |key: &String| node.place("later", key.as_bytes()).owner.as_ref() == Some(node.name());
    let key = (0..).map(|number| format!("k{number}")).find(is_owned).unwrap();
    sleep(Duration::from_secs(10)).await;
    assert_eq!(behind.get(owner, "k").await, some("x"));
    behind.put(owner, "k", "y").await.unwrap();
    assert_eq!(later.get(key.as_str(), TIMEOUT).await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    behind.cluster.reconnect(third);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(later.get(key.as_str(), TIMEOUT).await.unwrap().value, None);
}
