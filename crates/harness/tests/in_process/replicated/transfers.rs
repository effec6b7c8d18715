//! After a view change, an owner restores the second copies of its records (B1).

use super::*;

/// If a node leaves while a replica is in flight to it, the owner replicates again before it acknowledges the write
/// (B1).
#[tokio::test(start_paused = true)]
async fn write_is_replicated_in_the_final_view_after_two_view_changes() {
    let (cluster, all @ [owner, first, second, last, _, _, _]) = start(Cluster::of(7)).await;
    cluster.disks[first].hold_appends(true);
    let put = cluster.spawn_put(owner, "k", "new");
    for (replica_holder, next) in [(first, second), (second, last)] {
        cluster.disks[replica_holder].wait_for_appends(1).await;
        // The node leaves the view before it has persisted the replica.
        cluster.unlist(replica_holder);
        cluster.disks[next].hold_appends(true);
        cluster.disks[replica_holder].hold_appends(false);
        run_ready_tasks().await;
        assert!(!put.is_finished());
    }
    cluster.disks[last].hold_appends(false);
    put.await.unwrap().unwrap();
    assert_eq!(cluster.records(last, "k")[0].holder, cluster.replica_for(owner));
    wait_until_recovered(&cluster, &[&[owner], &all[3..]].concat()).await;
    lose(&cluster, &[first, second, owner]);
    assert_serves(&cluster, last, "k", "new").await;
}

/// After a view change, the owner restores two copies of its existing records before it accepts new writes (B1).
#[tokio::test(start_paused = true)]
async fn writes_wait_until_lost_replicas_are_restored() {
    let (cluster, [owner, departed, replica_holder, fourth]) = start(Cluster::of(4)).await;
    let other = cluster.key_on(owner, fourth);
    cluster.put(owner, "k", "x").await.unwrap();
    lose(&cluster, &[departed]);
    cluster.disks[replica_holder].hold_appends(true);
    // The replica of this write goes to a different node.
    let put = cluster.spawn_put(owner, &other, "x");
    cluster.disks[replica_holder].wait_for_appends(1).await;
    run_ready_tasks().await;
    assert!(!put.is_finished());
    cluster.disks[replica_holder].hold_appends(false);
    put.await.unwrap().unwrap();
    assert_eq!(cluster.records(replica_holder, "k").len(), 1);
}

/// Every record must stay recoverable if the view changes again during re-replication (B1, B4).
#[tokio::test(start_paused = true)]
async fn view_change_during_re_replication_loses_no_records() {
    let cluster = Cluster::of(7).write_behind().start().await;
    let keys = numbered_keys(30);
    let mut versions: Vec<Version> = Vec::new();
    for key in &keys {
        versions.push(cluster.put(0, key, key).await.unwrap().unwrap());
    }
    cluster.disks[5].hold_appends(true);
    let appends = cluster.disks[5].appends();
    lose(&cluster, &[6]);
    // Node 5 also leaves, while replicas are in flight to it.
    cluster.disks[5].wait_for_appends(appends + 1).await;
    cluster.unlist(5);
    run_ready_tasks().await;
    cluster.disks[5].hold_appends(false);
    for key in &keys {
        assert_serves(&cluster, 0, key, key).await;
        cluster.put(0, &format!("{key} settles"), "x").await.unwrap();
    }
    lose(&cluster, &[5, 4]);
    for key in &keys {
        assert_serves(&cluster, 1, key, key).await;
    }
    cluster.flush(&[0, 1, 2, 3]).await;
    for (key, version) in keys.iter().zip(versions) {
        let owner = cluster.owner(key);
        assert_eq!((cluster.table.row(key), cluster.disks[owner].flush_mark("g", key)), (some(key), Some(version)));
    }
}

/// Each message costs the receiver a disk sync, so records must share messages.
#[tokio::test(start_paused = true)]
async fn re_replication_is_batched() {
    let cluster = Cluster::of(3).write_behind().start().await;
    let keys = numbered_keys(60);
    put_all(&cluster, &keys, "x").await;
    let appends = || cluster.disks[0].appends() + cluster.disks[1].appends();
    let before = appends();
    lose(&cluster, &[2]);
    let is_on_both = |key: &String| !cluster.records(0, key).is_empty() && !cluster.records(1, key).is_empty();
    wait_until(60 * SECOND, || keys.iter().all(is_on_both)).await;
    let messages = appends() - before;
    assert!(messages <= keys.len() / 2, "{messages} messages");
}

/// No member accepts the write's own replica, but a later owner would recover the transferred one.
#[tokio::test(start_paused = true)]
async fn write_that_a_transfer_has_copied_is_not_reported_as_rejected() {
    let (cluster, [owner, stand_in, third]) = with_pending_write(Cluster::of(3)).await;
    cluster.disks[stand_in].hold_appends(true);
    let put = cluster.spawn_put(owner, "k", "new");
    run_ready_tasks().await;
    cluster.unlist(stand_in);
    sleep(Duration::from_millis(100)).await;
    assert_eq!(cluster.records(third, "k").last().unwrap().id, cluster.records(owner, "k").last().unwrap().id);
    for index in [stand_in, third] {
        cluster.disks[index].reject_appends(Some(disk_full_error()));
    }
    cluster.disks[stand_in].hold_appends(false);
    assert_eq!(put.await.unwrap().unwrap_err().kind(), ErrorKind::Indeterminate);
    assert_eq!(cluster.read(owner, "k").await, some("new"));
}
