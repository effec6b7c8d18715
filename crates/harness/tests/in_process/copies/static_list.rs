//! In a static list a slot always has the same owner, so fewer covering nodes prove that a copy is current (K3).

use super::*;

fn static_list(count: usize) -> ClusterBuilder {
    with_copies(count).discovery(Discovery::Static)
}

/// Stops the `victims` until the others have lost their quorum. They return with a list of `count` nodes.
async fn restart(cluster: &mut Cluster, victims: &[usize], count: usize) {
    victims.iter().for_each(|index| cluster.power_off(*index));
    sleep(FAILOVER_TIME).await;
    victims.iter().for_each(|index| cluster.restart(*index, &listed(&Vec::from_iter(0..count))));
    cluster.network.end_all(|_| true);
    sleep(RETURN_WAIT + FAILOVER_TIME).await;
}

#[tokio::test(start_paused = true)]
async fn static_owner_keeps_its_values_although_all_its_peers_have_restarted() {
    let mut cluster = start_filled(static_list(3)).await;
    restart(&mut cluster, &[1, 2], 3).await;
    assert_each(&cluster, 0, keys().filter(|key| cluster.owner(key) == 0), Some("old")).await;
    assert_eq!(copy_stats(&cluster, 0).lost_slots, 0);
}

#[tokio::test(start_paused = true)]
async fn two_witnesses_suffice_in_a_static_list_of_four() {
    let mut cluster = start_filled(static_list(4)).await;
    restart(&mut cluster, &[2, 3], 4).await;
    assert_each(
        &cluster,
        0,
        keys().filter(|key| cluster.roles(key)[..2].iter().any(|keeper| *keeper < 2)),
        Some("old"),
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn one_witness_does_not_restore_the_outdated_copy_of_another_static_owner() {
    let mut cluster = start_filled(static_list(3)).await;
    let key = cluster.key_on(2, 0);
    cluster.cut(2, 0);
    put_patiently(&cluster, 2, &key, "new").await.unwrap();
    restart(&mut cluster, &[1, 2], 3).await;
    assert_eq!(cluster.read(2, &key).await, None);
}

#[tokio::test(start_paused = true)]
async fn static_owner_is_no_proof_while_its_peers_list_a_further_member() {
    let mut cluster = start_filled(static_list(3)).await;
    restart(&mut cluster, &[1, 2], 4).await;
    assert!(copy_stats(&cluster, 0).lost_slots > 0);
}

#[tokio::test(start_paused = true)]
async fn static_owner_is_no_proof_if_a_consent_log_names_a_takeover() {
    let mut cluster = start_filled(static_list(3).consent_logs(2)).await;
    let key = cluster.key_on(2, 0);
    restart(&mut cluster, &[0, 1], 2).await;
    cluster.put(0, &key, "new").await.unwrap();
    restart(&mut cluster, &[0, 1], 3).await;
    assert_eq!(cluster.read(2, &key).await, None);
}

#[tokio::test(start_paused = true)]
async fn list_that_has_just_lost_a_member_needs_as_many_witnesses_as_before() {
    let mut cluster = start_filled(static_list(3)).await;
    let key = cluster.key_on(0, 1);
    cluster.cut(0, 1);
    put_patiently(&cluster, 0, &key, "new").await.unwrap();
    cluster.cut_off(0);
    cluster.crash(2);
    cluster.set_views(&[1], &[0, 1]);
    restart(&mut cluster, &[0], 2).await;
    assert_eq!(cluster.read(0, &key).await, None);
}
