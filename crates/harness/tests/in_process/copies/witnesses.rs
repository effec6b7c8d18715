//! With a quorum, the members know which copy is the latest, and wait for the nodes that have it (K2, K3, K10).

use larder_core::internal::CopyStart;

use super::*;

/// Powers the `victims` off, and lets all other nodes reach and list each other.
fn crash(cluster: &Cluster, victims: &[usize]) {
    victims.iter().for_each(|index| cluster.power_off(*index));
    cluster.form_side(&Vec::from_iter((0..cluster.nodes.len()).filter(|index| !victims.contains(index))));
}

/// Starts the crashed `victims` again. They have only ever listed the nodes of `side`.
fn restart(cluster: &mut Cluster, victims: &[usize], side: &[usize]) {
    victims.iter().for_each(|index| cluster.restart(*index, &listed(side)));
    cluster.form_side(side);
}

#[tokio::test(start_paused = true)]
async fn short_cut_of_an_owner_with_its_backup_refuses_only_their_slots_and_loses_nothing() {
    let cluster = start_filled(with_copies(5)).await;
    let cut_off_key = cluster.key_on(3, 4);
    let restored_key = cluster.key_on(3, 1);
    cluster.form_side(&[3, 4]);
    cluster.form_side(&[0, 1, 2]);
    sleep(2 * TAKEOVER_TIME).await;

    let started_at = Instant::now();
    assert_eq!(cluster.read(0, &restored_key).await.as_deref(), Some("old"));
    assert_eq!(cluster.get(0, &cut_off_key).await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    assert_eq!(cluster.put(0, &cut_off_key, "refused").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    assert!(started_at.elapsed() < SECOND, "{:?}", started_at.elapsed());
    assert!(copy_stats(&cluster, 0).awaited_slots > 0);
    cluster.put(0, &restored_key, "new").await.unwrap();

    cluster.form_side(&[0, 1, 2, 3, 4]);
    sleep(TAKEOVER_TIME).await;
    for key in keys() {
        let expected = if key == restored_key { "new" } else { "old" };
        assert_eq!(cluster.read(0, &key).await.as_deref(), Some(expected), "{key}");
    }
    assert_eq!(lost_slots(&cluster, 0..5), 0);
}

#[tokio::test(start_paused = true)]
async fn values_survive_a_cut_from_which_only_the_owner_or_only_the_backup_returns() {
    let cluster = start_filled(with_copies(5)).await;
    cluster.form_side(&[3, 4]);
    cluster.form_side(&[0, 1, 2]);
    sleep(TAKEOVER_TIME).await;
    crash(&cluster, &[4]);
    sleep(TAKEOVER_TIME).await;
    assert_all(&cluster, 0, "old").await;
    assert_eq!(lost_slots(&cluster, 0..4), 0);
}

#[tokio::test(start_paused = true)]
async fn long_cut_reports_exactly_the_slots_that_it_loses_and_brings_no_old_value_back() {
    let cluster = start_filled(with_copies(5)).await;
    let key = cluster.key_on(3, 4);
    let view = cluster.nodes[0].view();
    let is_cut_off = |member: Option<&Member>| member.unwrap().incarnation > 3;
    let lost = Slot::all().filter(|slot| is_cut_off(view.owner(*slot, &[])) && is_cut_off(view.stand_in(*slot, &[])));
    cluster.form_side(&[3, 4]);
    cluster.form_side(&[0, 1, 2]);
    sleep(RETURN_WAIT).await;
    assert_eq!(lost_slots(&cluster, 0..5), 0);
    sleep(2 * TAKEOVER_TIME).await;
    assert_eq!(cluster.read(0, &key).await, None);

    cluster.form_side(&[0, 1, 2, 3, 4]);
    sleep(TAKEOVER_TIME).await;
    assert_eq!(cluster.read(0, &key).await, None);
    assert_eq!(lost_slots(&cluster, 0..5), lost.count() as u64);
}

#[tokio::test(start_paused = true)]
async fn double_crash_of_an_empty_group_causes_no_wait_and_no_report() {
    let cluster = start(with_copies(5)).await;
    crash(&cluster, &[3, 4]);
    sleep(TAKEOVER_TIME).await;
    put_all(&cluster, 0, "new").await;
    assert_eq!(lost_slots(&cluster, 0..3), 0);
}

#[tokio::test(start_paused = true)]
async fn double_crash_causes_no_wait_once_all_members_are_back() {
    let mut cluster = start_filled(with_copies(4)).await;
    crash(&cluster, &[2, 3]);
    sleep(SECOND).await;
    restart(&mut cluster, &[2, 3], &[0, 1, 2, 3]);
    sleep(2 * TAKEOVER_TIME).await;
    put_all(&cluster, 0, "new").await;
    assert!(lost_slots(&cluster, 0..4) > 0);
}

#[tokio::test(start_paused = true)]
async fn restarted_owner_waits_for_a_backup_that_only_its_peers_remember() {
    let mut cluster = start_filled(with_copies(4)).await;
    cluster.crash(2);
    cluster.form_side(&[3]);
    restart(&mut cluster, &[2], &[0, 1, 2]);
    sleep(3 * TAKEOVER_TIME).await;
    assert!(copy_stats(&cluster, 2).awaited_slots > 0);

    cluster.form_side(&[0, 1, 2, 3]);
    sleep(TAKEOVER_TIME).await;
    assert_all(&cluster, 0, "old").await;
}

#[tokio::test(start_paused = true)]
async fn member_that_crashed_long_ago_is_not_waited_for() {
    let mut cluster = start_filled(with_copies(5)).await;
    crash(&cluster, &[4]);
    sleep(5 * RETURN_WAIT).await;
    cluster.crash(2);
    cluster.crash(3);
    restart(&mut cluster, &[2, 3], &[0, 1, 2, 3]);
    sleep(2 * TAKEOVER_TIME).await;
    put_all(&cluster, 0, "new").await;
}

#[tokio::test(start_paused = true)]
async fn backup_that_stands_still_after_its_owners_crash_keeps_its_copy() {
    let cluster = start_filled(with_copies(3)).await;
    crash(&cluster, &[2]);
    advance(Duration::from_millis(2_500)).await;
    assert_all(&cluster, 0, "old").await;
}

#[tokio::test(start_paused = true)]
async fn backup_that_stands_still_before_its_owners_crash_is_not_given_up_for_an_empty_copy() {
    let cluster = start_filled(with_copies(3)).await;
    cluster.withhold_from(2, 0, is_about_copies);
    cluster.withhold_from(2, 1, copies_values);
    // Without pings, it takes two timeouts to find the backup silent.
    sleep(Duration::from_millis(4_600)).await;
    crash(&cluster, &[2]);
    assert_all(&cluster, 0, "old").await;
}

#[tokio::test(start_paused = true)]
async fn write_waits_until_a_quorum_has_recorded_its_new_backup() {
    let cluster = start_filled(with_copies(5)).await;
    let key = cluster.key_on(4, 0);
    // Only node 3 is left to hold the copy, and to know of it.
    (0..3).for_each(|index| cluster.withhold_from(4, index, is_about_copies));
    assert_eq!(put_patiently(&cluster, 4, &key, "new").await, Err(ErrorKind::Indeterminate));

    cluster.withhold_from(4, 2, |call| {
        is_about_copies(call) && !matches!(call, ControlCall::Backup { op: BackupOp::Announce(_), .. })
    });
    cluster.put(4, &key, "new").await.unwrap();
    // Node 0 still has the first copy, which only node 2 knows to be outdated.
    crash(&cluster, &[3, 4]);
    sleep(RETURN_WAIT + 2 * TAKEOVER_TIME).await;
    assert_eq!(cluster.read(0, &key).await, None);
}

#[tokio::test(start_paused = true)]
async fn restarted_node_is_no_witness_for_the_labels_that_it_has_forgotten() {
    let mut cluster = start_filled(with_copies(3)).await;
    let key = cluster.key_on(2, 0);
    cluster.withhold_from(2, 0, is_about_copies);
    put_patiently(&cluster, 2, &key, "new").await.unwrap();
    crash(&cluster, &[1, 2]);
    cluster.add_node(&listed(&[0, 3]));
    cluster.form_side(&[0, 3]);
    sleep(RETURN_WAIT + 2 * TAKEOVER_TIME).await;
    assert_eq!(cluster.read(0, &key).await, None);
}

#[tokio::test(start_paused = true)]
async fn zone_that_dies_while_one_of_its_nodes_joins_loses_nothing() {
    let is_continuation = |call: &ControlCall| {
        matches!(call, ControlCall::Backup { op: BackupOp::Begin { start: CopyStart::Continued(_), .. }, .. })
    };
    for (next_step, value) in [(is_continuation as fn(&ControlCall) -> bool, "old"), (is_fetch, "new")] {
        let cluster = start_filled(in_zones(&["a", "a", "b", "b", "c", "c"]).joining(5)).await;
        (0..5).for_each(|index| cluster.withhold_from(5, index, next_step));
        cluster.set_states(&[]);
        sleep(Duration::from_millis(100)).await;
        if value == "new" {
            put_all(&cluster, 0, "new").await;
        }
        crash(&cluster, &[4, 5]);
        assert_all(&cluster, 0, value).await;
        assert_eq!(lost_slots(&cluster, 0..4), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn joiner_that_is_replaced_while_its_values_arrive_reports_no_loss() {
    let cluster = start_filled(with_copies(3).joining(2)).await;
    (0..2).for_each(|index| cluster.withhold_from(2, index, is_fetch));
    cluster.set_states(&[]);
    sleep(Duration::from_millis(100)).await;
    cluster.form_side(&[0, 1]);
    sleep(TAKEOVER_TIME).await;
    // It reaches its peers a little before they list it again, as after a pause.
    (0..2).for_each(|index| cluster.filter(index).disable());
    cluster.connect(&[0, 1, 2]);
    sleep(2 * SECOND).await;
    cluster.form_side(&[0, 1, 2]);
    sleep(TAKEOVER_TIME).await;
    assert_all(&cluster, 0, "old").await;
    assert_eq!(lost_slots(&cluster, 0..3), 0);
}

#[tokio::test(start_paused = true)]
async fn fill_goes_on_from_the_returned_owner_if_its_backup_crashes() {
    let cluster = start_filled(in_zones(&["a", "b", "b", "a", "c"])).await;
    // Node 0 is in the zone of node 3, so it has to fetch the slots that it takes over.
    let fetched = Vec::from_iter(keys().filter(|key| cluster.roles(key)[..2] == [3, 0]));
    cluster.form_side(&[0, 1, 2, 4]);
    cluster.withhold_from(0, 4, is_fetch);
    sleep(TAKEOVER_TIME).await;
    cluster.put(0, &fetched[0], "new").await.unwrap();
    crash(&cluster, &[4]);
    sleep(2 * TAKEOVER_TIME).await;
    assert_eq!(cluster.read(0, &fetched[0]).await.as_deref(), Some("new"));
    assert_each(&cluster, 0, fetched[1..].to_vec(), Some("old")).await;
    assert_eq!(lost_slots(&cluster, 0..4), 0);
}

#[tokio::test(start_paused = true)]
async fn values_that_no_release_has_handed_over_are_found_on_their_last_owner() {
    let mut cluster = start_filled(with_copies(5).joining(4)).await;
    // Slots go to a joiner that never claims them, and their backup is lost.
    crash(&cluster, &[3, 4]);
    cluster.set_views(&[0, 1, 2], &[0, 1, 2, 3, 4]);
    sleep(3 * SECOND).await;
    // Their owners begin to claim them back, but the joiner's next run is quicker.
    cluster.set_views(&[0, 1, 2], &[0, 1, 2, 3]);
    cluster.add_node(&listed(&[0, 1, 2, 5]));
    cluster.form_side(&[0, 1, 2, 5]);
    sleep(2 * TAKEOVER_TIME).await;
    assert_all(&cluster, 0, "old").await;
}
