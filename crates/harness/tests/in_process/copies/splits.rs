//! What a group without an origin keeps when two sides of a split meet again (M1).

use super::*;

const MERGE_TIME: Duration = Duration::from_secs(3);

type Open = fn(&Node) -> Result<Group, Error>;

fn open_without_copies(node: &Node) -> Result<Group, Error> {
    node.open_group("g", GroupConfig::default(), None)
}

struct Split {
    cluster: Cluster,
    mesh: Mesh,
}

impl Split {
    /// Starts three nodes on which every key has the value "old".
    async fn start(open: Open) -> Self {
        let (mut cluster, mut mesh) = (Cluster::of(0).start().await, Mesh::new(1));
        (0..3).for_each(|_| _ = mesh.add_node(&mut cluster, listed(&[0, 1, 2]), open));
        cluster.connect(&[0, 1, 2]);
        sleep(MERGE_TIME).await;
        let tags: Tags = [Tag::of(b"first")].into_iter().collect();
        cluster.put_all(0, "old").await;
        cluster.groups[0]
            .put("tagged", Value::from("old").with_tags(tags), None, Condition::Always, TIMEOUT)
            .await
            .unwrap();
        sleep(Duration::from_secs(1)).await;
        Self { cluster, mesh }
    }

    async fn cut_off_last_node(&self) {
        self.cluster.cut_off(2);
        // The members are removed one by one, as gossip does it.
        self.cluster.change_views(&[2], &listed(&[1, 2]));
        self.cluster.change_views(&[2], &listed(&[2]));
        self.cluster.change_views(&[0, 1], &listed(&[0, 1]));
        sleep(2 * MERGE_TIME).await;
    }

    /// Starts the last of these `members`, without copies.
    async fn join(&mut self, members: &[usize]) {
        self.mesh.add_node(&mut self.cluster, listed(members), open_without_copies);
        self.cluster.connect(members);
        self.cluster.change_views(members, &listed(members));
        sleep(MERGE_TIME).await;
    }

    async fn heal(&self) {
        let all = Vec::from_iter(0..self.cluster.nodes.len());
        self.cluster.connect(&all);
        self.cluster.change_views(&all, &listed(&all));
        sleep(MERGE_TIME).await;
    }

    async fn delete(&self, index: usize, key: &str) {
        self.cluster.groups[index].delete(key, Condition::Always, TIMEOUT).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn merge_keeps_every_unchanged_value_and_applies_the_changes_of_both_sides() {
    for open in [open, open_without_copies] {
        let split = Split::start(open).await;
        split.cut_off_last_node().await;
        // Each side reads all keys, and writes and deletes some of every owner.
        let mut expected = Vec::new();
        for (number, key) in keys().enumerate() {
            let side = if number % 2 == 0 { 0 } else { 2 };
            split.cluster.read(side, &key).await;
            expected.push(match number % 10 {
                0 | 1 => split.cluster.put(side, &key, "new").await.map(|_| Some("new")).unwrap(),
                2 | 3 => {
                    split.delete(side, &key).await;
                    None
                }
                _ => Some("old"),
            });
        }
        split.cluster.groups[2].invalidate_tags(&[b"first"], TIMEOUT).await.unwrap();
        split.heal().await;

        for (key, expected) in keys().zip(expected) {
            assert_eq!(split.cluster.read(1, &key).await.as_deref(), expected, "{key}");
        }
        assert_eq!(split.cluster.read(1, "tagged").await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn value_that_one_side_has_deleted_stays_deleted_although_the_other_has_extended_its_ttl() {
    let split = Split::start(open).await;
    let key = keys().find(|key| split.cluster.owner(key) == 2).unwrap();
    split.cut_off_last_node().await;
    split.delete(2, &key).await;
    let session = Key::new(key.clone()).unwrap();
    assert!(split.cluster.groups[0].set_ttl(&session, Some(Duration::from_secs(600)), TIMEOUT).await.unwrap());
    split.heal().await;
    assert_eq!(split.cluster.read(0, &key).await, None);
}

#[tokio::test(start_paused = true)]
async fn value_whose_ttl_both_sides_have_changed_keeps_the_later_expiry() {
    let split = Split::start(open).await;
    let key = keys().find(|key| split.cluster.owner(key) == 2).unwrap();
    split.cut_off_last_node().await;
    let session = Key::new(key.clone()).unwrap();
    for (side, secs) in [(2, 10), (0, 600)] {
        assert!(split.cluster.groups[side].set_ttl(&session, Some(Duration::from_secs(secs)), TIMEOUT).await.unwrap());
    }
    split.heal().await;
    sleep(Duration::from_secs(10)).await;
    assert_eq!(split.cluster.read(0, &key).await.as_deref(), Some("old"));
}

#[tokio::test(start_paused = true)]
async fn deleted_value_does_not_come_back_if_its_side_has_changed_too_many_keys_to_remember() {
    let split = Split::start(open).await;
    let (key, view) = (keys().find(|key| split.cluster.owner(key) == 0).unwrap(), split.cluster.nodes[0].view());
    split.cut_off_last_node().await;
    split.delete(2, &key).await;
    let taken_over = (0..).map(|number| format!("absent{number}")).filter(|key| view.is_mine(slot(key), &[]));
    for key in taken_over.take(65_536) {
        split.delete(2, &key).await;
    }
    split.heal().await;
    assert_eq!(split.cluster.read(1, &key).await, None);
    assert!(split.cluster.copies(0).lost_slots > 0);
}

#[tokio::test(start_paused = true)]
async fn deleted_value_does_not_come_back_if_its_slot_moves_on_after_its_side_has_stopped_recording() {
    // The first node has started alone, so it has a record of its own, with all keys in it.
    let mut split = Split { cluster: Cluster::of(0).start().await, mesh: Mesh::new(1) };
    split.join(&[0]).await;
    split.cluster.put_all(0, "old").await;
    split.join(&[0, 1]).await;
    split.cluster.cut_off(0);
    split.cluster.change_views(&[0], &listed(&[0]));
    split.cluster.change_views(&[1], &listed(&[1]));
    sleep(Duration::from_secs(16 * 60)).await;
    for key in keys() {
        split.delete(1, &key).await;
    }
    split.join(&[1, 2]).await;
    split.heal().await;
    for key in keys().filter(|key| split.cluster.owner(key) == 0) {
        assert_eq!(split.cluster.read(0, &key).await, None, "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_starts_with_an_empty_member_list_wipes_nothing() {
    for open in [open, open_without_copies] {
        let mut split = Split::start(open).await;
        split.mesh.add_node(&mut split.cluster, listed(&[3]), open);
        sleep(MERGE_TIME).await;
        let deleted: Vec<_> = keys().step_by(10).collect();
        for key in &deleted {
            split.delete(3, key).await;
        }
        // The others register again one after the other, and all see each list.
        split.cluster.connect(&[0, 1, 2, 3]);
        for registered in [&[0, 3][..], &[0, 1, 3]] {
            split.cluster.change_views(registered, &listed(registered));
            sleep(Duration::from_millis(200)).await;
        }
        split.heal().await;
        sleep(MERGE_TIME).await;
        for key in keys() {
            let expected = (!deleted.contains(&key)).then_some("old");
            assert_eq!(split.cluster.read(0, &key).await.as_deref(), expected, "{key}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn owner_that_returns_without_a_quorum_does_not_replace_the_copy_of_its_successor() {
    let (mut cluster, mut mesh) = (Cluster::of(0).start().await, Mesh::new(2));
    (0..3).for_each(|_| _ = mesh.add_node(&mut cluster, listed(&[0, 1, 2]), open));
    cluster.connect(&[0, 1, 2]);
    sleep(FAILOVER_TIME).await;
    cluster.put_all(0, "old").await;
    cluster.cut_off(0);
    cluster.change_views(&[0], &listed(&[0]));
    cluster.change_views(&[1, 2], &listed(&[1, 2]));
    sleep(FAILOVER_TIME).await;
    cluster.put_all(1, "new").await;

    // Node 0 can send copies to node 2 for a while before it learns that it has been replaced.
    cluster.cut_off(1);
    cluster.connect(&[0, 2]);
    let filter = cluster.withhold(2, |call| matches!(call, ControlCall::Vouch { .. }));
    mesh.networks[0].add("n2", filter.clone());
    cluster.change_views(&[0, 2], &listed(&[0, 2]));
    sleep(MERGE_TIME).await;
    filter.disable();
    sleep(FAILOVER_TIME).await;
    cluster.assert_all(2, "new").await;
}

#[tokio::test(start_paused = true)]
async fn owner_that_loses_its_quorum_to_a_crash_and_a_pause_keeps_its_values() {
    let (mut cluster, mut mesh) = (Cluster::of(0).start().await, Mesh::new(3));
    (0..4).for_each(|_| _ = mesh.add_node(&mut cluster, listed(&[0, 1, 2, 3]), open));
    cluster.connect(&[0, 1, 2, 3]);
    sleep(FAILOVER_TIME).await;
    cluster.put_all(0, "old").await;
    let survivors_keys = Vec::from_iter(keys().filter(|key| cluster.owner(key) < 2));

    // The crashed node is removed at once, and the paused one only after the quorum has lapsed.
    cluster.cut_off(2);
    cluster.cut_off(3);
    sleep(Duration::from_millis(300)).await;
    cluster.change_views(&[0, 1], &listed(&[0, 1, 2]));
    sleep(MERGE_TIME).await;
    // A new node can't rule out a takeover, so the survivors forfeit their slots.
    mesh.add_node(&mut cluster, listed(&[0, 1, 4]), open);
    cluster.connect(&[0, 1, 4]);
    cluster.change_views(&[0, 1], &listed(&[0, 1, 4]));
    sleep(FAILOVER_TIME).await;
    for key in survivors_keys {
        assert_eq!(cluster.read(0, &key).await.as_deref(), Some("old"), "{key}");
    }
}

/// Cuts the first two of five nodes off, and overwrites all values on the others. Returns the minority's keys too.
async fn outdate_minority() -> (Split, Vec<String>) {
    let (mut cluster, mut mesh) = (Cluster::of(0).start().await, Mesh::new(3));
    (0..5).for_each(|_| _ = mesh.add_node(&mut cluster, listed(&[0, 1, 2, 3, 4]), open));
    cluster.connect(&[0, 1, 2, 3, 4]);
    sleep(FAILOVER_TIME).await;
    cluster.put_all(0, "old").await;
    let minoritys_keys = Vec::from_iter(keys().filter(|key| cluster.owner(key) < 2));

    // A firewall that rejects connections makes running members look gone.
    (0..2).for_each(|index| cluster.cut_off(index));
    cluster.connect(&[0, 1]);
    sleep(Duration::from_millis(300)).await;
    cluster.change_views(&[0, 1], &listed(&[0, 1]));
    cluster.change_views(&[2, 3, 4], &listed(&[2, 3, 4]));
    sleep(FAILOVER_TIME + RETURN_WAIT).await;
    cluster.put_all(2, "new").await;
    (Split { cluster, mesh }, minoritys_keys)
}

#[tokio::test(start_paused = true)]
async fn copy_whose_owner_was_cut_off_with_its_holder_is_not_restored() {
    let (Split { mut cluster, mut mesh }, minoritys_keys) = outdate_minority().await;
    cluster.cut_off(0);
    (0..2).for_each(|_| _ = mesh.add_node(&mut cluster, listed(&[1, 5, 6]), open));
    cluster.connect(&[1, 5, 6]);
    cluster.change_views(&[1], &listed(&[1, 5, 6]));
    sleep(FAILOVER_TIME + RETURN_WAIT).await;
    for key in minoritys_keys {
        assert_eq!(cluster.read(1, &key).await, None, "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn minority_that_has_removed_its_successors_early_does_not_restore_what_they_have_overwritten() {
    let (Split { mut cluster, mut mesh }, minoritys_keys) = outdate_minority().await;
    mesh.add_node(&mut cluster, listed(&[0, 1, 5]), open);
    cluster.connect(&[0, 1, 5]);
    cluster.change_views(&[0, 1], &listed(&[0, 1, 5]));
    sleep(FAILOVER_TIME + RETURN_WAIT).await;
    for key in minoritys_keys {
        assert_eq!(cluster.read(0, &key).await, None, "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn joiner_that_has_restored_the_slots_of_a_member_that_it_never_listed_keeps_its_writes() {
    let mut split = Split::start(open).await;
    let side = [0, 1, 3];
    split.cluster.cut_off(2);
    split.mesh.add_node(&mut split.cluster, listed(&side), open);
    split.cluster.connect(&side);
    // The others still list node 2, so none of them takes its slots over and passes a record on.
    split.cluster.change_views(&[0, 1], &listed(&[0, 1, 2, 3]));
    sleep(FAILOVER_TIME).await;
    split.cluster.change_views(&side, &listed(&side));
    sleep(MERGE_TIME).await;
    split.cluster.put_all(3, "new").await;

    split.heal().await;
    split.cluster.assert_all(0, "new").await;
}

#[tokio::test(start_paused = true)]
async fn joiner_that_is_replaced_before_its_values_arrive_gets_them_from_its_successors() {
    let mut split = Split::start(open).await;
    let all = [0, 1, 2, 3];
    split.mesh.add_node(&mut split.cluster, listed(&all), open);
    split.cluster.connect(&all);
    for index in 0..3 {
        split.mesh.networks[3].add(format!("n{index}"), split.cluster.withhold(index, is_fetch));
    }
    split.cluster.change_views(&all, &listed(&all));
    sleep(Duration::from_millis(500)).await;
    split.cluster.cut_off(3);
    split.cluster.change_views(&[0, 1, 2], &listed(&[0, 1, 2]));
    sleep(2 * MERGE_TIME).await;

    split.heal().await;
    split.cluster.assert_all(0, "old").await;
    assert_eq!(split.cluster.copies(3).lost_slots, 0);
}

#[tokio::test(start_paused = true)]
async fn node_that_crashes_again_before_it_has_restored_its_values_loses_nothing() {
    let Split { cluster, mesh } = Split::start(open).await;
    cluster.crash(2);
    cluster.cut_off(2);
    let second_run = Member { incarnation: 9, ..Member::new("n2", "n2") };
    cluster.change_views(&[0, 1], &Members::new(listed(&[0, 1]).iter().cloned().chain([second_run])).unwrap());
    sleep(Duration::from_secs(1)).await;
    cluster.change_views(&[0, 1], &listed(&[0, 1]));
    cluster.assert_all(0, "old").await;
}
