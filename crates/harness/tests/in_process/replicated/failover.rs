//! A new owner recovers the records of its slots, or waits for the members that may have them (B4).

use larder_core::claim::ControlCall;

use super::*;

/// A new owner recovers unflushed records from the other members before it serves the slot (B4).
#[tokio::test(start_paused = true)]
async fn new_owner_serves_and_flushes_the_records_of_a_killed_owner() {
    let behind = three_nodes().await;
    behind.table.set("k", "old");
    let [owner, stand_in, third] = behind.cluster.roles("k");
    let write = async || {
        let op = WriteOp::Put { value: "new".into(), ttl: None };
        let options = WriteOptions { idempotency_key: Some("once".into()), ..WriteOptions::default() };
        behind.cluster.groups[third].write("k", op, options).await.unwrap().unwrap()
    };
    let version = write().await;
    behind.delete(third, "gone").await.unwrap();
    behind.kill(owner);
    behind.shrink_view_to(&[stand_in, third]);
    behind.wait_for_value(third, "k", Some("new")).await;
    assert_eq!(behind.table.loads(), 0);
    let copies = || behind.holders("k").into_iter().filter(|(index, _)| *index != owner).count();
    wait_until(TIMEOUT, || copies() >= 2).await;
    assert_eq!(write().await, version, "it was done already");
    behind.flush_all(&[stand_in, third]).await;
    assert_eq!((behind.table.row("k"), behind.disks[third].flush_mark("g", "k")), (some("new"), Some(version)));
}

#[tokio::test(start_paused = true)]
async fn error_that_names_no_refusal_does_not_end_a_fetch_of_records() {
    let behind = three_nodes().await;
    behind.table.set("k", "old");
    let [owner, stand_in, third] = behind.cluster.roles("k");
    // The replica goes to the third node, so the next owner has to fetch it.
    let is_about_records = |call: &ControlCall| matches!(call, ControlCall::Records(_));
    let without_replica = behind.cluster.withhold(stand_in, is_about_records);
    without_replica.reject();
    behind.put(owner, "k", "new").await.unwrap();
    behind.kill(owner);
    without_replica.disable();
    assert!(behind.records(stand_in, "k").is_empty());

    let holder = behind.cluster.withhold(third, is_about_records);
    holder.reject();
    behind.shrink_view_to(&[stand_in, third]);
    sleep(Duration::from_secs(5)).await;
    holder.disable();
    behind.wait_for_value(third, "k", Some("new")).await;
    assert_eq!(behind.table.loads(), 0);
}

/// Starts three nodes, then kills the owner and the stand-in of `k`, which hold both copies of an unflushed write.
/// Returns the indexes of the owner, the stand-in and the survivor, which rejects gets for `k`.
async fn lose_owner_and_stand_in() -> (WriteBehindCluster, usize, usize, usize) {
    let behind = three_nodes().await;
    behind.table.set("k", "old");
    let [owner, stand_in, third] = behind.cluster.roles("k");
    behind.put(third, "k", "new").await.unwrap();
    behind.kill(owner);
    behind.kill(stand_in);
    behind.shrink_view_to(&[third]);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(behind.cluster.get(third, "k").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    (behind, owner, stand_in, third)
}

/// Any former member may hold a record, so recovery needs replies from all but one of them (B4).
#[tokio::test(start_paused = true)]
async fn slot_is_unavailable_until_the_owner_or_the_stand_in_returns() {
    let (behind, _, stand_in, third) = lose_owner_and_stand_in().await;
    assert_eq!(behind.put(third, "k", "x").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    // The stand-in becomes reachable again but does not rejoin the view.
    let node = &behind.cluster.nodes[stand_in];
    node.change_view(members(&[behind.cluster.nodes[third].name().to_string()])).unwrap();
    behind.cluster.network.add(node.name().clone(), node.service(Protocol::Grpc));
    behind.wait_for_value(third, "k", Some("new")).await;
}

/// The previous owner gives up its records with the slot, so no record is flushed by two nodes (B4, C2).
#[tokio::test(start_paused = true)]
async fn records_follow_their_slot_to_a_joiner() {
    let behind = start_nodes(disks(4), &FakeTable::new(), 4).await;
    behind.cluster.settle_with_states(&[(3, MemberState::Joining)]).await;
    let keys: Vec<String> = (0..40).map(|number| format!("k{number}")).collect();
    for key in &keys {
        behind.put(0, key, key).await.unwrap();
    }
    behind.cluster.settle_with_states(&[]).await;
    for key in &keys {
        behind.wait_for_value(1, key, Some(key)).await;
        behind.put(2, key, "newer").await.unwrap();
    }
    run_ready_tasks().await;
    sleep(Duration::from_secs(1)).await;
    let moved = keys.iter().filter(|key| behind.cluster.owner(key) == 3).count();
    assert!(moved > 0);
    for key in &keys {
        let owner = behind.cluster.owner(key);
        let holders = behind.holders(key);
        let is_right = |(index, holder): &(usize, Holder)| match holder {
            Holder::Owner => *index == owner,
            copy => *copy == behind.replica_for(owner),
        };
        assert!(holders.iter().all(is_right), "{key} of {owner}: {holders:?}");
    }
    behind.flush_all(&[0, 1, 2, 3]).await;
    for key in &keys {
        assert_eq!((behind.table.row(key), behind.holders(key)), (some("newer"), Vec::new()));
    }
    assert_eq!(behind.table.loads(), 0);
}

/// A takeover forces recovery to finish without the members that have not replied (B4, B6).
#[tokio::test(start_paused = true)]
async fn takeover_skips_missing_members_and_reports_them() {
    let before = three_nodes().await;
    before.put(0, "k", "new").await.unwrap();
    let disks: Vec<_> = before.restarted_disks();
    let (owner, stand_in) = (before.cluster.owner("k"), before.cluster.stand_in("k"));
    let restarted = idle_nodes(disks, &before.table, false);
    restarted.cluster.block(stand_in);
    restarted.cluster.block(restarted.cluster.third_node("k"));
    restarted.cluster.resume_tasks(owner);
    restarted.shrink_view_to(&[owner]);
    sleep(Duration::from_secs(10)).await;
    restarted.cluster.get(owner, "k").await.unwrap_err();
    let takeover = restarted.cluster.nodes[owner].take_over_records();
    assert_eq!(takeover.without.len(), 2);
    assert!(takeover.slots > 0 && takeover.to_string().contains(&**restarted.cluster.nodes[stand_in].name()));
    restarted.wait_for_value(owner, "k", Some("new")).await;
    restarted.put(owner, "k", "newer").await.unwrap();
    assert_eq!(restarted.cluster.nodes[owner].take_over_records().slots, 0);
}

/// Both disks that hold the record are unavailable, so only a takeover can finish recovery (B4).
#[tokio::test(start_paused = true)]
async fn slot_is_unavailable_after_a_double_failure_until_takeover() {
    let (behind, owner, stand_in, third) = lose_owner_and_stand_in().await;
    assert_eq!(behind.table.loads(), 0);
    let takeover = behind.cluster.nodes[third].take_over_records();
    let mut without: Vec<_> = [owner, stand_in].map(|index| behind.cluster.nodes[index].name().clone()).to_vec();
    without.sort();
    assert_eq!(takeover.without, without);
    // The takeover abandoned the unflushed write.
    behind.wait_for_value(third, "k", Some("old")).await;
    behind.put(third, "k", "newer").await.unwrap();
}

/// Writes `k` just after its stand-in has become reachable again. The owner still avoids the stand-in, and stores the
/// replica on the third node (B1). Returns the indexes of the stand-in and the third node.
async fn write_past_the_stand_in() -> (WriteBehindCluster, usize, usize) {
    let behind = three_nodes().await;
    behind.table.set("k", "old");
    let [owner, stand_in, third] = behind.cluster.roles("k");
    behind.cluster.block(stand_in);
    behind.put(owner, "k", "during the outage").await.unwrap();
    behind.cluster.reconnect(stand_in);
    behind.put(owner, "k", "new").await.unwrap();
    assert_eq!([owner, stand_in, third].map(|index| behind.records(index, "k").len()), [2, 0, 2]);
    (behind, stand_in, third)
}

/// Kills the other two nodes, forces a takeover on `survivor`, and returns the value of `k` that it then serves.
async fn take_over_alone(behind: &WriteBehindCluster, survivor: usize) -> Option<String> {
    (0..3).filter(|index| *index != survivor).for_each(|index| behind.kill(index));
    behind.shrink_view_to(&[survivor]);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(behind.cluster.get(survivor, "k").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    assert_eq!(behind.cluster.nodes[survivor].take_over_records().without.len(), 2);
    behind.get(survivor, "k").await
}

#[tokio::test(start_paused = true)]
async fn takeover_by_the_stand_in_gives_up_a_write_whose_replica_went_elsewhere() {
    let (behind, stand_in, _) = write_past_the_stand_in().await;
    assert_eq!(take_over_alone(&behind, stand_in).await, some("old"));
}

#[tokio::test(start_paused = true)]
async fn takeover_keeps_a_replica_that_was_stored_in_place_of_the_stand_in() {
    let (behind, _, third) = write_past_the_stand_in().await;
    assert_eq!(take_over_alone(&behind, third).await, some("new"));
    behind.flush_all(&[third]).await;
    assert_eq!(behind.table.row("k"), some("new"));
}

#[tokio::test(start_paused = true)]
async fn takeover_keeps_a_replica_that_reached_the_stand_in_late() {
    let (behind, stand_in, _) = write_past_the_stand_in().await;
    // The owner avoids the stand-in for a second, and sends missing replicas once a second.
    sleep(Duration::from_millis(2_100)).await;
    assert_eq!(take_over_alone(&behind, stand_in).await, some("new"));
    behind.flush_all(&[stand_in]).await;
    assert_eq!(behind.table.row("k"), some("new"));
}

/// Without a peer to store replicas, a takeover restores reads but writes still fail (B4).
#[tokio::test(start_paused = true)]
async fn takeover_restores_reads_even_if_no_peer_can_store_replicas() {
    let behind = three_nodes().await;
    let [owner, stand_in, third] = behind.cluster.roles("k");
    behind.put(third, "k", "new").await.unwrap();
    let is_replicated_to_owner =
        |key: &String| behind.cluster.owner(key) == stand_in && behind.cluster.stand_in(key) == owner;
    let own = (0..).map(|number| format!("own{number}")).find(is_replicated_to_owner).unwrap();
    behind.put(third, &own, "own").await.unwrap();
    behind.kill(owner);
    behind.kill(third);
    // The only other member in the stand-in's view is dead, so the replicas that the owner held cannot be restored.
    behind.cluster.set_views(&[stand_in], &[stand_in, third]);
    sleep(Duration::from_secs(10)).await;
    behind.cluster.get(stand_in, "k").await.unwrap_err();
    let takeover = behind.cluster.nodes[stand_in].take_over_records();
    assert!(takeover.slots > 0, "{takeover}");
    behind.wait_for_value(stand_in, "k", Some("new")).await;
    assert_eq!(behind.put(stand_in, "k", "newer").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
}

/// With a fencing origin, the delayed flush of a paused owner cannot overwrite its successor's write.
#[tokio::test(start_paused = true)]
async fn fencing_origin_rejects_a_late_flush_from_the_previous_owner() {
    let behind = three_nodes().await;
    behind.table.enable_fencing();
    let [owner, stand_in, third] = behind.cluster.roles("k");
    behind.put(owner, "k", "old").await.unwrap();
    // The owner is paused after it has sent its flush to the origin.
    behind.table.pause_writes();
    let disk = behind.disks[owner].clone();
    let late = tokio::spawn(async move { disk.flush().await });
    behind.table.wait_for_writes(1).await;
    behind.kill(owner);
    behind.shrink_view_to(&[stand_in, third]);
    behind.wait_for_value(third, "k", Some("old")).await;
    behind.put(third, "k", "new").await.unwrap();
    let flushers = [stand_in, third].map(|index| behind.disks[index].clone());
    let flushed = tokio::spawn(async move {
        for disk in flushers {
            disk.flush().await.unwrap();
        }
    });
    behind.table.wait_for_writes(2).await;
    // The newer write reaches the origin first.
    behind.table.set_newer("k", "new");
    behind.table.allow_writes(2);
    flushed.await.unwrap();
    drop(late.await.unwrap());
    assert_eq!((behind.table.row("k"), behind.get(third, "k").await), (some("new"), some("new")));
}

/// A draining node hands off the records that it could not flush (H3).
#[tokio::test(start_paused = true)]
async fn draining_node_hands_off_its_unflushed_records() {
    let behind = three_nodes().await;
    for number in 0..20 {
        behind.put(0, &format!("k{number}"), "x").await.unwrap();
    }
    behind.disks[0].clear_flush_queue();
    behind.cluster.set_states(&[(0, MemberState::Draining)]);
    let now = tokio::time::Instant::now();
    let remaining = behind.cluster.nodes[0].drain_records(now, now + Duration::from_secs(30)).await;
    assert_eq!(remaining, 0);
    behind.kill(0);
    behind.shrink_view_to(&[1, 2]);
    for number in 0..20 {
        behind.wait_for_value(1, &format!("k{number}"), Some("x")).await;
    }
}
