//! A new owner recovers the records of its slots, or waits for the members that may have them (B4).

use larder_core::{group::WriteOptions, peer::WriteOp};

use super::*;

/// A new owner recovers unflushed records from the other members before it serves the slot (B4).
#[tokio::test(start_paused = true)]
async fn new_owner_serves_and_flushes_the_records_of_a_killed_owner() {
    let (cluster, [owner, stand_in, third]) = start(Cluster::of(3)).await;
    let write = async || {
        let op = WriteOp::Put { value: "new".into(), ttl: None };
        let options = WriteOptions { idempotency_key: Some("once".into()), ..WriteOptions::default() };
        cluster.groups[third].write("k", op, options).await.unwrap().unwrap()
    };
    let version = write().await;
    cluster.delete(third, "gone").await.unwrap();
    lose(&cluster, &[owner]);
    assert_serves(&cluster, third, "k", "new").await;
    assert_eq!(cluster.table.loads(), 0);
    let copies = || cluster.holders("k").into_iter().filter(|(index, _)| *index != owner).count();
    wait_until(TIMEOUT, || copies() >= 2).await;
    assert_eq!(write().await, version, "it was done already");
    cluster.flush(&[stand_in, third]).await;
    assert_eq!((cluster.table.row("k"), cluster.disks[third].flush_mark("g", "k")), (some("new"), Some(version)));
}

#[tokio::test(start_paused = true)]
async fn error_that_names_no_refusal_does_not_end_a_fetch_of_records() {
    let (cluster, [owner, stand_in, third]) = start(Cluster::of(3)).await;
    // The replica goes to the third node, so the next owner has to fetch it.
    let without_replica = cluster.withhold(stand_in, is_records);
    without_replica.reject();
    cluster.put(owner, "k", "new").await.unwrap();
    without_replica.disable();
    assert!(cluster.records(stand_in, "k").is_empty());

    let holder = cluster.withhold(third, is_records);
    holder.reject();
    lose(&cluster, &[owner]);
    sleep(FAILOVER_WAIT).await;
    holder.disable();
    assert_serves(&cluster, third, "k", "new").await;
    assert_eq!(cluster.table.loads(), 0);
}

/// Suspends two of five nodes and removes them, after which the next owner of `k` must refuse it.
async fn remove_two(cluster: &Cluster, missing: [usize; 2], heir: usize) {
    for index in missing {
        suspend(cluster, index);
        cluster.unlist(index);
    }
    sleep(FAILOVER_WAIT).await;
    assert_unavailable(cluster, heir, "k").await;
}

/// Loses both copies of the unflushed write `k = new`.
async fn lose_owner_and_stand_in() -> (Cluster, [usize; 5]) {
    let (cluster, all @ [owner, stand_in, third, _, _]) = start(Cluster::of(5)).await;
    cluster.table.set("k", "old");
    cluster.put(third, "k", "new").await.unwrap();
    remove_two(&cluster, [owner, stand_in], third).await;
    (cluster, all)
}

/// Any former member may hold a record, so recovery needs replies from all but one of them (B4).
#[tokio::test(start_paused = true)]
async fn slot_is_unavailable_until_the_owner_or_the_stand_in_returns() {
    let (cluster, [_, stand_in, third, fourth, fifth]) = lose_owner_and_stand_in().await;
    assert_eq!(cluster.put(third, "k", "x").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    // The stand-in becomes reachable again but does not rejoin the view.
    cluster.set_views(&[stand_in], &[third, fourth, fifth]);
    cluster.network.end_all(|link| link.to == stand_in);
    assert_serves(&cluster, third, "k", "new").await;
}

/// The previous owner gives up its records with the slot, so no record is flushed by two nodes (B4, C2).
#[tokio::test(start_paused = true)]
async fn records_follow_their_slot_to_a_joiner() {
    let cluster = Cluster::of(4).write_behind().joining(3).start().await;
    let keys = numbered_keys(40);
    for key in &keys {
        cluster.put(0, key, key).await.unwrap();
    }
    cluster.settle_with_states(&[]).await;
    for key in &keys {
        assert_serves(&cluster, 1, key, key).await;
        cluster.put(2, key, "newer").await.unwrap();
    }
    sleep(SECOND).await;
    assert!(keys.iter().any(|key| cluster.owner(key) == 3));
    for key in &keys {
        let owner = cluster.owner(key);
        let holders = cluster.holders(key);
        let is_right = |(index, holder): &(usize, Holder)| match holder {
            Holder::Owner => *index == owner,
            copy => *copy == cluster.replica_for(owner),
        };
        assert!(holders.iter().all(is_right), "{key} of {owner}: {holders:?}");
    }
    cluster.flush(&[0, 1, 2, 3]).await;
    for key in &keys {
        assert_eq!((cluster.table.row(key), cluster.holders(key)), (some("newer"), Vec::new()));
    }
    assert_eq!(cluster.table.loads(), 0);
}

/// A takeover forces recovery to finish without the members that have not replied (B4, B6).
#[tokio::test(start_paused = true)]
async fn takeover_skips_missing_members_and_reports_them() {
    let (before, [owner, stand_in, third, _, _]) = start(Cluster::of(5)).await;
    before.put(0, "k", "new").await.unwrap();
    let restarted = start_and_remove(next_run(&before), [stand_in, third]).await;
    assert_unavailable(&restarted, owner, "k").await;
    let takeover = restarted.nodes[owner].take_over_records();
    assert_eq!(takeover.without.len(), 2);
    assert!(takeover.slots > 0 && takeover.to_string().contains(&**restarted.nodes[stand_in].name()));
    assert_serves(&restarted, owner, "k", "new").await;
    restarted.put(owner, "k", "newer").await.unwrap();
    assert_eq!(restarted.nodes[owner].take_over_records().slots, 0);
}

/// Both disks that hold the record are unavailable, so only a takeover can finish recovery (B4).
#[tokio::test(start_paused = true)]
async fn slot_is_unavailable_after_a_double_failure_until_takeover() {
    let (cluster, [owner, stand_in, third, ..]) = lose_owner_and_stand_in().await;
    assert_eq!(cluster.table.loads(), 0);
    let takeover = cluster.nodes[third].take_over_records();
    assert_eq!(takeover.without, names_of(&cluster, &[owner, stand_in]));
    // The takeover abandoned the unflushed write.
    assert_serves(&cluster, third, "k", "old").await;
    cluster.put(third, "k", "newer").await.unwrap();
}

/// Writes `k` just after its stand-in has become reachable again. The owner still avoids the stand-in, and stores the
/// replica on another node (B1). Returns the owner, the stand-in, that node, and the next owner after the first two.
async fn write_past_the_stand_in() -> (Cluster, [usize; 4]) {
    let (cluster, [owner, stand_in, third, _, _]) = start(Cluster::of(5)).await;
    cluster.table.set("k", "old");
    cluster.block(stand_in);
    run_ready_tasks().await;
    cluster.put(owner, "k", "during the outage").await.unwrap();
    cluster.reconnect(stand_in);
    cluster.put(owner, "k", "new").await.unwrap();
    let (holder, _) = cluster.holders("k").into_iter().find(|(index, _)| *index != owner).unwrap();
    assert_eq!([owner, stand_in, holder].map(|index| cluster.records(index, "k").len()), [2, 0, 2]);
    (cluster, [owner, stand_in, holder, third])
}

/// Forces a takeover without two nodes, and returns the value of `k` that `heir` then serves.
async fn take_over(cluster: &Cluster, missing: [usize; 2], heir: usize) -> Option<String> {
    remove_two(cluster, missing, heir).await;
    assert_eq!(cluster.nodes[heir].take_over_records().without.len(), 2);
    cluster.read(heir, "k").await
}

#[tokio::test(start_paused = true)]
async fn takeover_by_the_stand_in_gives_up_a_write_whose_replica_went_elsewhere() {
    let (cluster, [owner, stand_in, holder, _]) = write_past_the_stand_in().await;
    assert_eq!(take_over(&cluster, [owner, holder], stand_in).await, some("old"));
}

#[tokio::test(start_paused = true)]
async fn takeover_keeps_a_replica_that_was_stored_in_place_of_the_stand_in() {
    let (cluster, [owner, stand_in, _, third]) = write_past_the_stand_in().await;
    assert_eq!(take_over(&cluster, [owner, stand_in], third).await, some("new"));
    cluster.flush(&[third]).await;
    assert_eq!(cluster.table.row("k"), some("new"));
}

#[tokio::test(start_paused = true)]
async fn takeover_keeps_a_replica_that_reached_the_stand_in_late() {
    let (cluster, [owner, stand_in, holder, _]) = write_past_the_stand_in().await;
    // The owner avoids the stand-in for a second, and sends missing replicas once a second.
    sleep(Duration::from_millis(2_100)).await;
    assert_eq!(take_over(&cluster, [owner, holder], stand_in).await, some("new"));
    cluster.flush(&[stand_in]).await;
    assert_eq!(cluster.table.row("k"), some("new"));
}

/// Without a peer to store replicas, a takeover restores reads but writes still fail (B4).
#[tokio::test(start_paused = true)]
async fn takeover_restores_reads_even_if_no_peer_can_store_replicas() {
    let (cluster, [owner, stand_in, third]) = start(Cluster::of(3).without_quorum()).await;
    cluster.put(third, "k", "new").await.unwrap();
    cluster.put(third, &cluster.key_on(stand_in, owner), "own").await.unwrap();
    cluster.power_off(owner);
    cluster.power_off(third);
    // The only other member in the stand-in's view is dead, so the replicas that the owner held cannot be restored.
    cluster.set_views(&[stand_in], &[stand_in, third]);
    sleep(FAILOVER_WAIT).await;
    cluster.get(stand_in, "k").await.unwrap_err();
    let takeover = cluster.nodes[stand_in].take_over_records();
    assert!(takeover.slots > 0, "{takeover}");
    assert_serves(&cluster, stand_in, "k", "new").await;
    assert_eq!(cluster.put(stand_in, "k", "newer").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
}

/// With a fencing origin, the delayed flush of a paused owner cannot overwrite its successor's write.
#[tokio::test(start_paused = true)]
async fn fencing_origin_rejects_a_late_flush_from_the_previous_owner() {
    let (cluster, [owner, stand_in, third]) = with_pending_write(Cluster::of(3)).await;
    cluster.table.enable_fencing();
    // The owner is paused after it has sent its flush to the origin.
    cluster.table.pause_writes();
    let disk = cluster.disks[owner].clone();
    let late = tokio::spawn(async move { disk.flush().await });
    cluster.table.wait_for_writes(1).await;
    suspend(&cluster, owner);
    cluster.unlist(owner);
    assert_serves(&cluster, third, "k", "old").await;
    cluster.put(third, "k", "new").await.unwrap();
    let disk = cluster.disks[stand_in].clone();
    let flushed = tokio::spawn(async move { disk.flush().await });
    cluster.table.wait_for_writes(2).await;
    // The newer write reaches the origin first.
    cluster.table.set_newer("k", "new");
    cluster.table.allow_writes(2);
    flushed.await.unwrap().unwrap();
    // The rest of the late flush waits for a quorum.
    resume(&cluster, owner);
    cluster.set_states(&[]);
    drop(late.await.unwrap());
    assert_eq!((cluster.table.row("k"), cluster.read(third, "k").await), (some("new"), some("new")));
}

/// A draining node hands off the records that it could not flush (H3).
#[tokio::test(start_paused = true)]
async fn draining_node_hands_off_its_unflushed_records() {
    let cluster = Cluster::of(3).write_behind().start().await;
    put_all(&cluster, &numbered_keys(20), "x").await;
    cluster.disks[0].clear_flush_queue();
    cluster.set_states(&[(0, MemberState::Draining)]);
    let now = Instant::now();
    assert_eq!(cluster.nodes[0].drain_records(now, now + 30 * SECOND).await, 0);
    lose(&cluster, &[0]);
    for key in numbered_keys(20) {
        assert_serves(&cluster, 1, &key, "x").await;
    }
}
