//! Journals that return under other node names, and members that do not return (B6).

use super::*;

/// Starts a node on each disk, under the given name and with a view of `view`.
pub(crate) fn start_as(old: &WriteBehindCluster, nodes: &[(&str, usize)], view: &[&str]) -> Cluster {
    let (names, table) = (Vec::from_iter(nodes.iter().map(|(name, _)| name.to_string())), Arc::new(old.table.clone()));
    let view = members(&Vec::from_iter(view.iter().map(ToString::to_string)));
    Cluster::with_views(
        &old.cluster.network,
        &names,
        FakeOrigin::new(1),
        |_| view.clone(),
        |node| {
            let (_, disk) = nodes.iter().find(|(name, _)| **name == **node.name()).unwrap();
            node.set_records(Arc::new(old.disks[*disk].restarted()), false)?;
            tokio::spawn(node.clone().keep_records());
            tokio::spawn(node.clone().claim_slots());
            node.open_group_behind("g", GroupConfig::default(), table.clone(), table.clone(), Duration::from_secs(1))
        },
    )
}

async fn with_unflushed_writes(count: usize) -> WriteBehindCluster {
    let behind = start_nodes(disks(count), &FakeTable::new(), count).await;
    for key in names(20) {
        behind.put(0, &key, "unflushed").await.unwrap();
    }
    behind
}

async fn assert_serves_them(cluster: &Cluster) {
    sleep(TIMEOUT).await;
    for key in names(20) {
        assert_eq!(text(&cluster.get(0, &key).await.unwrap()), "unflushed");
    }
}

#[tokio::test(start_paused = true)]
async fn renamed_nodes_serve_once_all_journals_are_back() {
    let old = with_unflushed_writes(3).await;
    (0..3).for_each(|index| old.kill(index));
    let two = start_as(&old, &[("x", 0), ("y", 1)], &["x", "y"]);
    sleep(TIMEOUT).await;
    two.get(0, "n0").await.unwrap_err();
    let third = start_as(&old, &[("z", 2)], &["x", "y", "z"]);
    two.change_all_views(third.nodes[0].view().members());
    assert_serves_them(&two).await;
}

#[tokio::test(start_paused = true)]
async fn returning_node_does_not_wait_for_members_that_the_cluster_has_outlived() {
    let old = with_unflushed_writes(5).await;
    for (gone, remaining) in [(2, &[0, 1, 3, 4][..]), (3, &[0, 1, 4]), (4, &[0, 1])] {
        old.kill(gone);
        old.shrink_view_to(remaining);
        sleep(TIMEOUT).await;
    }
    let back = start_as(&old, &[("z", 2)], &["n0", "n1", "z"]);
    old.cluster.nodes[..2].iter().for_each(|node| node.change_view(back.nodes[0].view().members().clone()).unwrap());
    assert_serves_them(&back).await;
}

/// The newcomer never knew the member that left, and its release starts a recovery of its own.
#[tokio::test(start_paused = true)]
async fn returning_node_does_not_wait_for_them_in_the_slots_of_a_newcomer() {
    let mut old = with_unflushed_writes(4).await;
    for (gone, remaining) in [(2, &[0, 1, 3][..]), (3, &[0, 1])] {
        old.kill(gone);
        old.shrink_view_to(remaining);
        sleep(TIMEOUT).await;
    }
    old.disks[3] = FakeRecords::new();
    let newcomer = start_as(&old, &[("y", 3)], &["n0", "n1", "y"]);
    old.cluster.change_views(&[0, 1], newcomer.nodes[0].view().members());
    sleep(TIMEOUT).await;
    let back = start_as(&old, &[("n2", 2)], &["n0", "n1", "n2", "y"]);
    newcomer.change_all_views(back.nodes[0].view().members());
    sleep(Duration::from_millis(700)).await;
    old.cluster.change_views(&[0, 1], back.nodes[0].view().members());
    assert_serves_them(&back).await;
    for key in names(200) {
        back.get(0, &key).await.unwrap();
    }
}
