//! After a view change, an owner restores the second copies of its records (B1).

use super::*;

/// If a node leaves while a replica is in flight to it, the owner replicates again before it acknowledges the write
/// (B1).
#[tokio::test(start_paused = true)]
async fn write_is_replicated_in_the_final_view_after_two_view_changes() {
    let behind = start_nodes(disks(5), &FakeTable::new(), 5).await;
    let owner = behind.cluster.owner("k");
    let (mut remaining, mut replica_holders): (Vec<usize>, Vec<usize>) = ((0..5).collect(), Vec::new());
    // Looks up the stand-in in the owner's current view.
    let stand_in = || behind.cluster.index_of(&behind.cluster.nodes[owner].place("g", b"k").stand_in.unwrap());
    behind.disks[stand_in()].hold_appends(true);
    let put = behind.cluster.spawn_put(owner, "k", "new");
    for _ in 0..2 {
        let replica_holder = stand_in();
        behind.disks[replica_holder].wait_for_appends(1).await;
        // The node leaves the view before it has persisted the replica.
        remaining.retain(|index| *index != replica_holder);
        replica_holders.push(replica_holder);
        behind.shrink_view_to(&remaining);
        behind.disks[stand_in()].hold_appends(true);
        behind.disks[replica_holder].hold_appends(false);
        run_ready_tasks().await;
        assert!(!put.is_finished());
    }
    let last = stand_in();
    behind.disks[last].hold_appends(false);
    put.await.unwrap().unwrap();
    assert_eq!(behind.records(last, "k")[0].holder, behind.replica_for(owner));
    behind.wait_until_recovered(&remaining).await;
    for index in replica_holders.into_iter().chain([owner]) {
        behind.kill(index);
    }
    remaining.retain(|index| *index != owner);
    behind.shrink_view_to(&remaining);
    behind.wait_for_value(remaining[0], "k", Some("new")).await;
}

/// After a view change, the owner restores two copies of its existing records before it accepts new writes (B1).
#[tokio::test(start_paused = true)]
async fn writes_wait_until_lost_replicas_are_restored() {
    let behind = start_nodes(disks(4), &FakeTable::new(), 4).await;
    let (owner, departed) = (behind.cluster.owner("k"), behind.cluster.stand_in("k"));
    behind.put(owner, "k", "x").await.unwrap();
    let remaining: Vec<usize> = (0..4).filter(|index| *index != departed).collect();
    behind.kill(departed);
    behind.shrink_view_to(&remaining);
    let replica_holder = behind.cluster.nodes[owner].place("g", b"k").stand_in.unwrap();
    let replica_holder = behind.cluster.index_of(&replica_holder);
    behind.disks[replica_holder].hold_appends(true);
    // Find a key with the same owner whose replica goes to a different node.
    let place_of = |key: &str| behind.cluster.nodes[owner].place("g", key.as_bytes());
    let is_replicated_elsewhere = |key: &String| {
        let index = place_of(key);
        let is_owned = index.owner.as_ref() == Some(behind.cluster.nodes[owner].name());
        let was_owned = behind.cluster.owner(key) == owner;
        is_owned && was_owned && index.stand_in.as_ref() != Some(behind.cluster.nodes[replica_holder].name())
    };
    let other = (0..).map(|number| format!("o{number}")).find(is_replicated_elsewhere).unwrap();
    let put = behind.cluster.spawn_put(owner, &other, "x");
    behind.disks[replica_holder].wait_for_appends(1).await;
    run_ready_tasks().await;
    assert!(!put.is_finished());
    behind.disks[replica_holder].hold_appends(false);
    put.await.unwrap().unwrap();
    assert_eq!(behind.records(replica_holder, "k").len(), 1);
}

/// Every record must stay recoverable if the view changes again during re-replication (B1, B4).
#[tokio::test(start_paused = true)]
async fn view_change_during_re_replication_loses_no_records() {
    let behind = start_nodes(disks(5), &FakeTable::new(), 5).await;
    let keys: Vec<String> = (0..30).map(|number| format!("k{number}")).collect();
    let mut versions: Vec<Version> = Vec::new();
    for key in &keys {
        versions.push(behind.put(0, key, key).await.unwrap());
    }
    behind.kill(4);
    behind.disks[3].hold_appends(true);
    let appends = behind.disks[3].appends();
    behind.shrink_view_to(&[0, 1, 2, 3]);
    // Node 3 also leaves, while replicas are in flight to it.
    behind.disks[3].wait_for_appends(appends + 1).await;
    behind.shrink_view_to(&[0, 1, 2]);
    run_ready_tasks().await;
    behind.disks[3].hold_appends(false);
    for key in &keys {
        behind.wait_for_value(0, key, Some(key)).await;
        behind.put(0, &format!("{key} settles"), "x").await.unwrap();
    }
    behind.kill(3);
    behind.kill(2);
    behind.shrink_view_to(&[0, 1]);
    for key in &keys {
        behind.wait_for_value(1, key, Some(key)).await;
    }
    behind.flush_all(&[0, 1]).await;
    for (key, version) in keys.iter().zip(versions) {
        let owner = behind.cluster.owner(key);
        assert_eq!((behind.table.row(key), behind.disks[owner].flush_mark("g", key)), (some(key), Some(version)));
    }
}

/// Each message costs the receiver a disk sync, so records must share messages.
#[tokio::test(start_paused = true)]
async fn re_replication_is_batched() {
    let behind = three_nodes().await;
    let keys: Vec<String> = (0..60).map(|number| format!("k{number}")).collect();
    for key in &keys {
        behind.put(0, key, "x").await.unwrap();
    }
    let appends = || behind.disks[0].appends() + behind.disks[1].appends();
    let before = appends();
    behind.kill(2);
    behind.shrink_view_to(&[0, 1]);
    let is_on_both = |key: &String| !behind.records(0, key).is_empty() && !behind.records(1, key).is_empty();
    wait_until(Duration::from_secs(60), || keys.iter().all(is_on_both)).await;
    let messages = appends() - before;
    assert!(messages <= keys.len() / 2, "{messages} messages");
}

/// No member accepts the write's own replica, but a later owner would recover the transferred one.
#[tokio::test(start_paused = true)]
async fn write_that_a_transfer_has_copied_is_not_reported_as_rejected() {
    let behind = three_nodes().await;
    let [owner, stand_in, third] = behind.cluster.roles("k");
    behind.put(owner, "k", "old").await.unwrap();
    behind.cluster.hold(stand_in);
    let put = behind.cluster.spawn_put(owner, "k", "new");
    run_ready_tasks().await;
    behind.shrink_view_to(&[owner, third]);
    sleep(Duration::from_millis(100)).await;
    assert_eq!(behind.records(third, "k").last().unwrap().id, behind.records(owner, "k").last().unwrap().id);
    [stand_in, third].into_iter().for_each(|index| behind.kill(index));
    assert_eq!(put.await.unwrap().unwrap_err().kind(), ErrorKind::Indeterminate);
    assert_eq!(behind.get(owner, "k").await, some("new"));
}
