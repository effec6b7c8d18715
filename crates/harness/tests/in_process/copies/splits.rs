//! What a group without an origin keeps when two sides of a split meet again (M1).

use super::*;

const MERGE_TIME: Duration = Duration::from_secs(3);

/// Returns three nodes whose sides both serve after a split.
fn splittable() -> ClusterBuilder {
    with_copies(3).without_quorum()
}

fn splittable_without_copies() -> ClusterBuilder {
    splittable().config(&GroupConfig::default())
}

/// Starts nodes on which every key has the value "old", and cuts the last one off.
async fn start_split(nodes: ClusterBuilder) -> Cluster {
    let cluster = start_filled(nodes).await;
    let tagged = Value::from("old").with_tags([Tag::of(b"first")].into_iter().collect::<Tags>());
    cluster.groups[0].put("tagged", tagged, None, Condition::Always, TIMEOUT).await.unwrap();
    sleep(SECOND).await;
    cluster.form_side(&[0, 1]);
    // The members are removed one by one, as gossip does it.
    cluster.set_views(&[2], &[1, 2]);
    cluster.set_views(&[2], &[2]);
    sleep(2 * MERGE_TIME).await;
    cluster
}

/// Starts the last node of `side`, which then reaches and lists only its own nodes.
fn join(cluster: &mut Cluster, side: &[usize]) {
    cluster.add_node(&listed(side));
    cluster.form_side(side);
}

async fn heal(cluster: &Cluster) {
    cluster.form_side(&Vec::from_iter(0..cluster.nodes.len()));
    sleep(MERGE_TIME).await;
}

#[tokio::test(start_paused = true)]
async fn merge_keeps_every_unchanged_value_and_applies_the_changes_of_both_sides() {
    for nodes in [splittable(), splittable_without_copies()] {
        let cluster = start_split(nodes).await;
        // Each side reads all keys, and writes and deletes some of every owner.
        let mut expected = Vec::new();
        for (number, key) in keys().enumerate() {
            let side = if number % 2 == 0 { 0 } else { 2 };
            cluster.read(side, &key).await;
            expected.push(match number % 10 {
                0 | 1 => cluster.put(side, &key, "new").await.map(|_| Some("new")).unwrap(),
                2 | 3 => cluster.delete(side, &key).await.map(|()| None).unwrap(),
                _ => Some("old"),
            });
        }
        cluster.groups[2].invalidate_tags(&[b"first"], TIMEOUT).await.unwrap();
        heal(&cluster).await;

        for (key, expected) in keys().zip(expected) {
            assert_eq!(cluster.read(1, &key).await.as_deref(), expected, "{key}");
        }
        assert_eq!(cluster.read(1, "tagged").await, None);
    }
}

/// A connection that dates from the cut can time out just after the others have begun to work.
#[tokio::test(start_paused = true)]
async fn merge_keeps_its_values_if_a_connection_breaks_while_it_fetches_the_changed_keys() {
    let cluster = start_split(splittable_without_copies()).await;
    let changed = placement_among(3).key_owned_by(0);
    cluster.put(2, &changed, "new").await.unwrap();
    let filter = cluster
        .withhold(2, |call| matches!(call, ControlCall::Move { op: MoveOp::Fetch(_, PageRequest::Keys(_)), .. }));
    cluster.form_side(&[0, 1, 2]);
    wait_until(MERGE_TIME, || filter.withheld_count() > 0).await;
    filter.disable();
    cluster.network.break_connections(|client, server| (client, server) == (0, 2));
    sleep(MERGE_TIME).await;
    assert_eq!(cluster.read(0, &changed).await, some("new"));
    assert_each(&cluster, 0, keys().filter(|key| *key != changed), Some("old")).await;
}

#[tokio::test(start_paused = true)]
async fn value_that_one_side_has_deleted_stays_deleted_although_the_other_has_extended_its_ttl() {
    let cluster = start_split(splittable()).await;
    let key = placement_among(3).key_owned_by(2);
    cluster.delete(2, &key).await.unwrap();
    let session = Key::new(key.clone()).unwrap();
    assert!(cluster.groups[0].set_ttl(&session, Some(Duration::from_secs(600)), TIMEOUT).await.unwrap());
    heal(&cluster).await;
    assert_eq!(cluster.read(0, &key).await, None);
}

#[tokio::test(start_paused = true)]
async fn value_whose_ttl_both_sides_have_changed_keeps_the_later_expiry() {
    let cluster = start_split(splittable()).await;
    let key = placement_among(3).key_owned_by(2);
    let session = Key::new(key.clone()).unwrap();
    for (side, secs) in [(2, 10), (0, 600)] {
        assert!(cluster.groups[side].set_ttl(&session, Some(Duration::from_secs(secs)), TIMEOUT).await.unwrap());
    }
    heal(&cluster).await;
    sleep(10 * SECOND).await;
    assert_eq!(cluster.read(0, &key).await.as_deref(), Some("old"));
}

#[tokio::test(start_paused = true)]
async fn deleted_value_does_not_come_back_if_its_side_has_changed_too_many_keys_to_remember() {
    let cluster = start_split(splittable()).await;
    let whole = placement_among(3);
    let key = whole.key_owned_by(0);
    cluster.delete(2, &key).await.unwrap();
    let taken_over = (0..).map(|number| format!("absent{number}")).filter(|key| whole.owner(key) == 0);
    for key in taken_over.take(65_536) {
        cluster.delete(2, &key).await.unwrap();
    }
    heal(&cluster).await;
    assert_eq!(cluster.read(1, &key).await, None);
    assert!(copy_stats(&cluster, 0).lost_slots > 0);
}

#[tokio::test(start_paused = true)]
async fn deleted_value_does_not_come_back_if_its_slot_moves_on_after_its_side_has_stopped_recording() {
    // The first node has started alone, so it has a record of its own, with all keys in it.
    let mut cluster = start_filled(Cluster::of(1).without_quorum()).await;
    join(&mut cluster, &[0, 1]);
    sleep(MERGE_TIME).await;
    cluster.form_side(&[0]);
    cluster.form_side(&[1]);
    sleep(16 * 60 * SECOND).await;
    for key in keys() {
        cluster.delete(1, &key).await.unwrap();
    }
    join(&mut cluster, &[1, 2]);
    sleep(MERGE_TIME).await;
    heal(&cluster).await;
    assert_each(&cluster, 0, keys().filter(|key| cluster.owner(key) == 0), None).await;
}

#[tokio::test(start_paused = true)]
async fn node_that_starts_with_an_empty_member_list_wipes_nothing() {
    for nodes in [splittable(), splittable_without_copies()] {
        let mut cluster = start_filled(nodes).await;
        join(&mut cluster, &[3]);
        sleep(MERGE_TIME).await;
        let deleted: Vec<_> = keys().step_by(10).collect();
        for key in &deleted {
            cluster.delete(3, key).await.unwrap();
        }
        // The others register again one after the other, and all see each list.
        cluster.connect(&[0, 1, 2, 3]);
        for registered in [&[0, 3][..], &[0, 1, 3]] {
            cluster.set_views(registered, registered);
            sleep(Duration::from_millis(200)).await;
        }
        heal(&cluster).await;
        sleep(MERGE_TIME).await;
        assert_each(&cluster, 0, keys().filter(|key| !deleted.contains(key)), Some("old")).await;
        assert_each(&cluster, 0, deleted, None).await;
    }
}

#[tokio::test(start_paused = true)]
async fn owner_that_returns_without_a_quorum_does_not_replace_the_copy_of_its_successor() {
    let cluster = start_filled(with_copies(3)).await;
    cluster.form_side(&[0]);
    cluster.form_side(&[1, 2]);
    sleep(FAILOVER_TIME).await;
    put_all(&cluster, 1, "new").await;

    // Node 0 can send copies to node 2 for a while before it learns that it has been replaced.
    cluster.withhold_from(0, 2, |call| matches!(call, ControlCall::Vouch { .. }));
    cluster.form_side(&[0, 2]);
    sleep(MERGE_TIME).await;
    cluster.filter(2).disable();
    sleep(FAILOVER_TIME).await;
    assert_all(&cluster, 2, "new").await;
}

#[tokio::test(start_paused = true)]
async fn owner_that_loses_its_quorum_to_a_crash_and_a_pause_keeps_its_values() {
    let mut cluster = start_filled(with_copies(4)).await;
    let survivors_keys = Vec::from_iter(keys().filter(|key| cluster.owner(key) < 2));

    // The crashed node is removed at once, and the paused one only after the quorum has lapsed.
    cluster.cut_off(2);
    cluster.cut_off(3);
    sleep(Duration::from_millis(300)).await;
    cluster.set_views(&[0, 1], &[0, 1, 2]);
    sleep(MERGE_TIME).await;
    // A new node can't rule out a takeover, so the survivors forfeit their slots.
    join(&mut cluster, &[0, 1, 4]);
    sleep(FAILOVER_TIME).await;
    assert_each(&cluster, 0, survivors_keys, Some("old")).await;
}

/// Cuts the first two of five nodes off, and overwrites all values on the others. Returns the minority's keys too.
async fn outdate_minority() -> (Cluster, Vec<String>) {
    let cluster = start_filled(with_copies(5)).await;
    let minoritys_keys = Vec::from_iter(keys().filter(|key| cluster.owner(key) < 2));

    // A firewall that rejects connections makes running members look gone.
    (0..2).for_each(|index| cluster.cut_off(index));
    cluster.connect(&[0, 1]);
    sleep(Duration::from_millis(300)).await;
    cluster.set_views(&[0, 1], &[0, 1]);
    cluster.set_views(&[2, 3, 4], &[2, 3, 4]);
    sleep(FAILOVER_TIME + RETURN_WAIT).await;
    put_all(&cluster, 2, "new").await;
    (cluster, minoritys_keys)
}

#[tokio::test(start_paused = true)]
async fn copy_whose_owner_was_cut_off_with_its_holder_is_not_restored() {
    let (mut cluster, minoritys_keys) = outdate_minority().await;
    cluster.add_node(&listed(&[1, 5, 6]));
    join(&mut cluster, &[1, 5, 6]);
    sleep(FAILOVER_TIME + RETURN_WAIT).await;
    assert_each(&cluster, 1, minoritys_keys, None).await;
}

#[tokio::test(start_paused = true)]
async fn minority_that_has_removed_its_successors_early_does_not_restore_what_they_have_overwritten() {
    let (mut cluster, minoritys_keys) = outdate_minority().await;
    join(&mut cluster, &[0, 1, 5]);
    sleep(FAILOVER_TIME + RETURN_WAIT).await;
    assert_each(&cluster, 0, minoritys_keys, None).await;
}

#[tokio::test(start_paused = true)]
async fn joiner_that_has_restored_the_slots_of_a_member_that_it_never_listed_keeps_its_writes() {
    let mut cluster = start_filled(splittable()).await;
    let side = [0, 1, 3];
    cluster.add_node(&listed(&side));
    cluster.cut_off(2);
    // The others still list node 2, so none of them takes its slots over and passes a record on.
    cluster.set_views(&[0, 1], &[0, 1, 2, 3]);
    sleep(FAILOVER_TIME).await;
    cluster.set_views(&side, &side);
    sleep(MERGE_TIME).await;
    put_all(&cluster, 3, "new").await;

    heal(&cluster).await;
    assert_all(&cluster, 0, "new").await;
}

#[tokio::test(start_paused = true)]
async fn joiner_that_is_replaced_before_its_values_arrive_gets_them_from_its_successors() {
    let mut cluster = start_filled(splittable()).await;
    let filters = [0, 1, 2].map(|index| cluster.withhold(index, is_fetch));
    join(&mut cluster, &[0, 1, 2, 3]);
    sleep(Duration::from_millis(500)).await;
    cluster.form_side(&[0, 1, 2]);
    filters.iter().for_each(|filter| filter.disable());
    sleep(2 * MERGE_TIME).await;

    heal(&cluster).await;
    assert_all(&cluster, 0, "old").await;
    assert_eq!(copy_stats(&cluster, 3).lost_slots, 0);
}

#[tokio::test(start_paused = true)]
async fn node_that_crashes_again_before_it_has_restored_its_values_loses_nothing() {
    for nodes in [with_copies(3), splittable()] {
        let mut cluster = start_filled(nodes).await;
        cluster.power_off(2);
        cluster.restart(2, &listed(&[0, 1, 2]));
        sleep(SECOND).await;
        crash_and_unlist(&cluster, 2);
        assert_all(&cluster, 0, "old").await;
    }
}
