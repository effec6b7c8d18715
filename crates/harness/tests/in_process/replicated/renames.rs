//! Journals that return under other node names, and members that do not return (B6).

use super::*;

async fn with_unflushed_writes(count: usize) -> Cluster {
    let cluster = Cluster::of(count).write_behind().start().await;
    put_all(&cluster, &numbered_keys(20), "unflushed").await;
    cluster
}

async fn assert_serves_them(cluster: &Cluster, index: usize) {
    sleep(TIMEOUT).await;
    for key in numbered_keys(20) {
        assert_eq!(text(&cluster.get(index, &key).await.unwrap()), "unflushed");
    }
}

async fn lose_one_by_one(cluster: &Cluster, indexes: Range<usize>) {
    for index in indexes {
        lose(cluster, &[index]);
        sleep(TIMEOUT).await;
    }
}

#[tokio::test(start_paused = true)]
async fn renamed_nodes_serve_once_all_journals_are_back() {
    let mut cluster = with_unflushed_writes(3).await;
    lose(&cluster, &[0, 1, 2]);
    let disks = cluster.restarted_disks();
    let x = join_as(&mut cluster, "x", disks[0].clone(), &[]);
    let y = join_as(&mut cluster, "y", disks[1].clone(), &[x]);
    sleep(TIMEOUT).await;
    assert_unavailable(&cluster, x, "k0").await;
    join_as(&mut cluster, "z", disks[2].clone(), &[x, y]);
    assert_serves_them(&cluster, x).await;
}

#[tokio::test(start_paused = true)]
async fn returning_node_does_not_wait_for_members_that_the_cluster_has_outlived() {
    let mut cluster = with_unflushed_writes(7).await;
    lose_one_by_one(&cluster, 4..7).await;
    let disk = cluster.disks[4].restarted();
    let back = join_as(&mut cluster, "z", disk, &[0, 1, 2, 3]);
    assert_serves_them(&cluster, back).await;
}

/// The newcomer never knew the member that left, and its release starts a recovery of its own.
#[tokio::test(start_paused = true)]
async fn returning_node_does_not_wait_for_them_in_the_slots_of_a_newcomer() {
    let mut cluster = with_unflushed_writes(5).await;
    lose_one_by_one(&cluster, 3..5).await;
    let newcomer = join_as(&mut cluster, "n5", FakeRecords::new(), &[0, 1, 2]);
    sleep(TIMEOUT).await;
    let view = listed(&[0, 1, 2, 3, newcomer]);
    cluster.reconnect(3);
    cluster.restart(3, &view);
    // The newcomer and one more peer give it a quorum, but the others release their slots later.
    cluster.change_views(&[0, newcomer], &view);
    cluster.withhold_from(3, 0, |call| matches!(call, ControlCall::Claim(_)));
    sleep(Duration::from_millis(700)).await;
    cluster.filter(0).disable();
    cluster.change_views(&[1, 2], &view);
    assert_serves_them(&cluster, 3).await;
    for key in numbered_keys(200) {
        cluster.get(3, &key).await.unwrap();
    }
}
