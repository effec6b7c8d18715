//! Saved values that must not return, and the reports of their loss.

use larder_core::internal::BackupOp;

use super::*;

const ALL: [usize; 3] = [0, 1, 2];

/// Stops a node that is cut off, so that it saves its values. The others take its slots over.
async fn stop_cut_off(cluster: &Cluster, index: usize) {
    cluster.cut_off(index);
    cluster.shut_down(index).await;
    cluster.reconnect(index);
    cluster.unlist(index);
}

#[tokio::test(start_paused = true)]
async fn value_does_not_return_if_a_member_has_served_its_key_since() {
    for quorum in [1, 2] {
        let mut cluster = filled(saving(3, Discovery::Gossip, 1).min_members(quorum)).await;
        let key = cluster.key_owned_by(2);
        stop_cut_off(&cluster, 2).await;
        sleep(5 * SECOND).await;
        cluster.delete(0, &key).await.unwrap();
        // This leaves the slot with no saved values but the outdated ones.
        cluster.add_node(&listed(&[0, 1, 3]));
        cluster.set_views(&[0, 1], &[0, 1, 3]);
        sleep(5 * SECOND).await;
        stop_together(&cluster, &[0, 1, 3]).await;
        start(&mut cluster, &[0, 1, 2, 3]);
        assert!(missing_keys(&cluster, 0).await.contains(&key));
        assert!(reported_slots(&cluster, &[2]) > 0);
    }
}

#[tokio::test(start_paused = true)]
async fn value_does_not_return_if_the_node_that_has_served_its_key_has_crashed() {
    let mut cluster = filled(saving(3, Discovery::Gossip, 1)).await;
    let key = cluster.key_on(2, 1);
    stop_cut_off(&cluster, 2).await;
    sleep(5 * SECOND).await;
    cluster.delete(0, &key).await.unwrap();
    cluster.crash(1);
    cluster.shut_down(0).await;
    start(&mut cluster, &ALL);
    assert!(missing_keys(&cluster, 0).await.contains(&key));
}

#[tokio::test(start_paused = true)]
async fn value_does_not_return_if_too_few_members_have_a_record() {
    let mut cluster = filled(saving(3, Discovery::Gossip, 1)).await;
    let key = cluster.key_owned_by(2);
    stop_cut_off(&cluster, 2).await;
    sleep(5 * SECOND).await;
    cluster.delete(0, &key).await.unwrap();
    cluster.crash(0);
    cluster.crash(1);
    start(&mut cluster, &ALL);
    assert_eq!(missing_keys(&cluster, 0).await.len(), KEY_COUNT);
    assert!(reported_slots(&cluster, &[2]) > 0);
}

#[tokio::test(start_paused = true)]
async fn one_member_without_a_record_costs_only_its_own_values_under_a_quorum() {
    for (quorum, keeps_others) in [(2, true), (1, false)] {
        let mut cluster = filled(saving(3, Discovery::Static, 1).min_members(quorum)).await;
        let mut lost = numbered_keys(KEY_COUNT);
        lost.retain(|key| !keeps_others || cluster.owner(key) == 2);
        stop_together(&cluster, &ALL).await;
        replace_disk(&mut cluster, 2);
        start(&mut cluster, &ALL);
        assert_eq!(missing_keys(&cluster, 0).await, lost);
    }
}

#[tokio::test(start_paused = true)]
async fn saved_copy_is_not_used_if_its_owner_has_gone_on_with_another_backup() {
    for [first_backup, next_backup] in [[0, 1], [1, 0]] {
        let mut cluster = filled(saving(3, Discovery::Static, 2)).await;
        let key = cluster.key_on(2, first_backup);
        cluster.shut_down(first_backup).await;
        sleep(5 * SECOND).await;
        cluster.delete(2, &key).await.unwrap();
        cluster.crash(2);
        cluster.shut_down(next_backup).await;
        start(&mut cluster, &ALL);
        assert_eq!(missing_keys(&cluster, 0).await, [key]);
    }
}

#[tokio::test(start_paused = true)]
async fn invalidations_that_only_a_stopped_member_knows_of_apply() {
    let mut cluster = filled(saving(3, Discovery::Static, 1)).await;
    let [by_key, by_tag] = <[String; 2]>::try_from(cluster.keys_owned_by(2, 2)).unwrap();
    cluster.shut_down(2).await;
    cluster.groups[0].invalidate(&by_key, SECOND).await.unwrap_err();
    cluster.groups[0].invalidate_tags(&[&by_tag], SECOND).await.unwrap_err();
    stop_together(&cluster, &[0, 1]).await;
    start(&mut cluster, &ALL);
    assert_eq!(missing_keys(&cluster, 0).await, [by_key, by_tag]);
}

#[tokio::test(start_paused = true)]
async fn tag_that_is_invalidated_while_the_values_wait_for_their_node_stays_invalid() {
    let mut cluster = filled(saving(3, Discovery::Gossip, 1)).await;
    stop_in_turn(&cluster, &ALL).await;
    start(&mut cluster, &[0, 1]);
    sleep(5 * SECOND).await;
    cluster.groups[0].invalidate_tags(&["k7"], TIMEOUT).await.unwrap();
    stop_together(&cluster, &[0, 1]).await;
    start(&mut cluster, &ALL);
    assert_eq!(missing_keys(&cluster, 0).await, ["k7"]);
}

#[tokio::test(start_paused = true)]
async fn cluster_gives_up_a_member_that_stays_away_and_does_not_take_its_values_later() {
    let mut cluster = filled(saving(3, Discovery::Gossip, 1)).await;
    stop_in_turn(&cluster, &ALL).await;
    start(&mut cluster, &[0, 1]);
    sleep(ABSENT_MEMBER_WAIT).await;
    assert!(reported_slots(&cluster, &[0, 1]) > 0);
    cluster.delete(0, "k1").await.unwrap();
    start_among(&mut cluster, &[2], &ALL);
    assert_eq!(missing_keys(&cluster, 2).await.len(), KEY_COUNT);
    assert!(reported_slots(&cluster, &[2]) > 0);
}

#[tokio::test(start_paused = true)]
async fn neither_side_of_a_split_restores_what_the_other_may_have_deleted() {
    let mut cluster = filled(saving(2, Discovery::Gossip, 1).without_quorum()).await;
    let key = cluster.key_owned_by(1);
    cluster.form_side(&[0]);
    cluster.form_side(&[1]);
    sleep(10 * SECOND).await;
    cluster.delete(0, &key).await.unwrap();
    stop_in_turn(&cluster, &[0, 1]).await;
    cluster.connect(&[0, 1]);
    start(&mut cluster, &[1]);
    sleep(10 * SECOND).await;
    // The side with the delete gives its values up before the other one hears from it.
    cluster.restart(0, &listed(&[0, 1]));
    let filter = cluster.withhold(0, |call| matches!(call, ControlCall::Absence { .. }));
    cluster.set_views(&[1], &[0, 1]);
    sleep(10 * SECOND).await;
    filter.disable();
    assert!(missing_keys(&cluster, 0).await.contains(&key));
}

#[tokio::test(start_paused = true)]
async fn values_that_a_snapshot_has_no_room_for_are_reported() {
    let mut cluster = filled(saving(3, Discovery::Static, 1)).await;
    stop_together(&cluster, &[0, 1, 2]).await;
    let snapshot = std::fs::File::options().write(true).open(cluster.data_dirs[0].path().join("snapshot")).unwrap();
    snapshot.set_len(snapshot.metadata().unwrap().len() - 100).unwrap();
    start(&mut cluster, &[0, 1, 2]);
    assert_ne!(missing_keys(&cluster, 1).await, [""; 0]);
    assert_eq!([0, 1, 2].map(|index| reported_slots(&cluster, &[index]) > 0), [true, false, false]);
}

#[tokio::test(start_paused = true)]
async fn owner_that_was_cut_off_begins_no_copy_on_a_member_that_has_restarted() {
    let mut cluster = filled(saving(4, Discovery::Gossip, 2)).await;
    let is_copied_to_first = |key: &String| cluster.owner(key) == 3 && cluster.stand_in(key) == 0;
    let key = numbered_keys(KEY_COUNT).into_iter().find(is_copied_to_first).unwrap();
    // The owner loses the key's backup, and is cut off before the next one has heard of its copy.
    let is_begin = |call: &ControlCall| matches!(call, ControlCall::Backup { op: BackupOp::Begin { .. }, .. });
    cluster.withhold_from(3, 1, is_begin);
    cluster.withhold_from(3, 2, is_begin);
    cluster.cut(3, 0);
    cluster.set_views(&[3], &[1, 2, 3]);
    sleep(SECOND / 2).await;
    cluster.cut_off(3);
    cluster.set_views(&ALL, &ALL);
    sleep(10 * SECOND).await;
    cluster.delete(0, &key).await.unwrap();
    stop_together(&cluster, &ALL).await;

    // Each of them meets the former owner while too few nodes run for a quorum.
    for (index, other) in [(1, 2), (2, 1)] {
        cluster.connect(&[index, 3]);
        cluster.cut(other, 3);
        start_among(&mut cluster, &[index], &[index, 3]);
        sleep(5 * SECOND).await;
        cluster.cut(index, 3);
    }
    cluster.crash(3);
    cluster.connect(&[0, 1, 2, 3]);
    cluster.set_views(&[1, 2], &[1, 2]);
    start_among(&mut cluster, &[3], &[1, 2, 3]);
    sleep(10 * SECOND).await;
    start_among(&mut cluster, &[0], &[0, 1, 2, 3]);
    assert_eq!(missing_keys(&cluster, 0).await, [key]);
}

#[tokio::test(start_paused = true)]
async fn side_of_a_split_that_stops_last_restores_nothing_although_it_does_not_list_the_other() {
    let mut cluster = filled(saving(2, Discovery::Gossip, 1).without_quorum()).await;
    let key = cluster.key_owned_by(1);
    cluster.form_side(&[0]);
    cluster.form_side(&[1]);
    sleep(700 * SECOND).await;
    cluster.delete(0, &key).await.unwrap();
    cluster.shut_down(0).await;
    sleep(SECOND).await;
    cluster.shut_down(1).await;
    cluster.connect(&[0, 1]);
    start(&mut cluster, &[0, 1]);
    assert!(missing_keys(&cluster, 0).await.contains(&key));
}
