//! Three nodes with `min_members = 2`. The simulator covers more cases, while these tests check the exact errors and
//! timings.

use std::future::ready;

use super::*;

async fn heal(cluster: &Cluster) {
    cluster.form_side(&[0, 1, 2]);
    sleep(5 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn minority_refuses_although_its_view_is_whole_and_keeps_what_nobody_took() {
    let (cluster, key) = start_with_old_value(Cluster::of(3).discovery(Discovery::Static)).await;
    cluster.cut_off(0);
    sleep(2 * SECOND).await;
    assert_eq!(cluster.get(0, &key).await.unwrap_err().kind(), ErrorKind::NoAuthority);
    for key in [&key, &cluster.key_owned_by(1)] {
        for error in [cluster.get(0, key).await.unwrap_err(), cluster.put(0, key, "new").await.unwrap_err()] {
            assert!(error.kind() == ErrorKind::NoAuthority && error.message().contains("min_members = 2"), "{error}");
        }
    }
    let mut flush = cluster.groups[0].flushes().origin_turn();
    assert!(timeout(60 * SECOND, &mut flush).await.is_err());

    heal(&cluster).await;
    timeout(SECOND, flush).await.unwrap();
    cluster.assert_read(0..3, &key, "old").await;
}

/// The member never sees its removal, and returns before its keys have been taken over.
#[tokio::test(start_paused = true)]
async fn readmitted_member_serves_nothing_before_it_has_the_invalidations_that_it_missed() {
    let (cluster, key) = start_with_old_value(Cluster::of(3)).await;
    cluster.cut_off(0);
    sleep(2 * SECOND).await;
    cluster.set_views(&[1, 2], &[1, 2]);
    cluster.groups[1].invalidate_all(TIMEOUT).await.unwrap();
    cluster.set_views(&[1, 2], &[0, 1, 2]);
    // Its peers can't connect to it yet, so they can't bring it their marks.
    (1..3).for_each(|peer| cluster.network.end(0, peer, LinkFault::NoRoute));
    wait_until(SECOND, || cluster.nodes[0].check_quorum().is_ok()).await;
    assert!(cluster.get(0, &key).await.unwrap().value.is_none());
}

#[tokio::test(start_paused = true)]
async fn requests_of_peers_wait_for_the_quorum_of_a_member_that_they_have_just_readmitted() {
    let (cluster, key) = start_with_old_value(Cluster::of(3)).await;
    cluster.set_views(&[1, 2], &[1, 2]);
    sleep(10 * SECOND).await;
    cluster.put(1, &key, "new").await.unwrap();
    // Its requests to vouch are late, until the last owner has stopped answering for the key.
    (1..3).for_each(|peer| cluster.network.begin(0, peer, LinkFault::Hold));
    cluster.set_views(&[1, 2], &[0, 1, 2]);
    sleep(SECOND + SECOND / 10).await;
    let get = cluster.spawn_get(1, &key);
    let put = cluster.spawn_put(2, &format!("{{g:{key}}}"), "other");
    sleep(SECOND / 10).await;
    (1..3).for_each(|peer| cluster.release(peer));
    assert_eq!(text(&get.await.unwrap().unwrap()), "new");
    put.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn get_through_a_stand_in_waits_for_the_quorum_of_a_member_that_has_just_been_readmitted() {
    let (cluster, key) = start_with_old_value(Cluster::of(3).write_through()).await;
    let requester = cluster.third_node(&key);
    cluster.cut_off(0);
    cluster.set_views(&[1, 2], &[1, 2]);
    sleep(10 * SECOND).await;
    cluster.connect(&[0, 1, 2]);
    (1..3).for_each(|peer| cluster.network.begin(0, peer, LinkFault::Hold));
    cluster.network.begin(requester, 0, LinkFault::NoRoute);
    cluster.set_views(&[1, 2], &[0, 1, 2]);
    sleep(SECOND + SECOND / 10).await;
    let get = cluster.spawn_get(requester, &key);
    sleep(SECOND / 2).await;
    (1..3).for_each(|peer| cluster.release(peer));
    assert_eq!(text(&get.await.unwrap().unwrap()), "old");
}

#[tokio::test(start_paused = true)]
async fn new_node_does_not_give_up_after_one_round_that_a_silent_member_has_held_up() {
    let mut cluster = Cluster::of(3).start().await;
    cluster.restart(0, &listed(&[0, 1, 2]));
    (1..3).for_each(|peer| cluster.withhold_from(0, peer, |call| matches!(call, ControlCall::Vouch { .. })));
    sleep(SECOND + SECOND / 4).await;
    (1..3).for_each(|peer| cluster.filter(peer).disable());
    cluster.get(0, &cluster.key_owned_by(1)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn takeover_waits_until_the_previous_owner_has_lapsed() {
    let (cluster, key) = start_with_old_value(Cluster::of(3).write_through()).await;
    let start = Instant::now();
    let successor = cluster.stand_in(&key);
    cluster.cut_off(0);
    cluster.set_views(&[1, 2], &[1, 2]);
    assert_eq!(text(&cluster.get(successor, &key).await.unwrap()), "old");
    cluster.put(0, &key, "last").await.unwrap();

    // The hash tag puts this key into the same slot.
    cluster.put(successor, &format!("{{g:{key}}}"), "new").await.unwrap();
    assert!((2_500..4_000).contains(&start.elapsed().as_millis()), "{:?}", start.elapsed());
    assert_eq!(text(&cluster.get(successor, &key).await.unwrap()), "last");
}

#[tokio::test(start_paused = true)]
async fn replaced_node_forfeits_its_values_even_if_its_successor_has_died() {
    for restarts_claims in [false, true] {
        let (cluster, key) = start_with_old_value(Cluster::of(3)).await;
        let [_, successor, third] = cluster.roles(&key);
        cluster.cut_off(0);
        cluster.set_views(&[1, 2], &[1, 2]);
        cluster.put(successor, &key, "new").await.unwrap();
        if restarts_claims {
            cluster.pause(0);
            cluster.resume(0);
        }

        cluster.power_off(successor);
        cluster.form_side(&[0, third]);
        sleep(SECOND).await;
        assert_eq!(cluster.get(0, &key).await.unwrap().value, None, "{restarts_claims}");
    }
}

#[tokio::test(start_paused = true)]
async fn majoritys_values_survive_the_end_of_a_split() {
    let (cluster, key) = start_with_old_value(Cluster::of(3)).await;
    let keys = [cluster.key_owned_by(1), key, cluster.key_owned_by(2)];
    cluster.cut_off(0);
    cluster.set_views(&[1, 2], &[1, 2]);
    cluster.set_views(&[0], &[0]);
    for key in &keys {
        timeout(2 * SECOND, cluster.put(0, key, "lost")).await.unwrap().unwrap_err();
        cluster.put(1, key, "new").await.unwrap();
    }
    heal(&cluster).await;
    for key in &keys {
        cluster.assert_read(0..3, key, "new").await;
    }
}

#[tokio::test(start_paused = true)]
async fn slot_is_not_taken_from_a_node_that_a_third_vouches_for() {
    let (cluster, key) = start_with_old_value(Cluster::of(3)).await;
    let [_, successor, third] = cluster.roles(&key);
    cluster.cut(0, successor);
    cluster.set_views(&[successor], &[1, 2]);
    cluster.set_views(&[0], &[0, third]);
    sleep(60 * SECOND).await;
    cluster.put(successor, &key, "lost").await.unwrap_err();
    cluster.put(third, &key, "new").await.unwrap();
    heal(&cluster).await;
    cluster.assert_read(0..3, &key, "new").await;
}

#[tokio::test(start_paused = true)]
async fn requests_wait_out_a_short_lapse() {
    let (cluster, key) = start_with_old_value(Cluster::of(3)).await;
    cluster.cut_off(0);
    sleep(2 * SECOND).await;
    let get = cluster.spawn_get(0, &key);
    let put = cluster.spawn_put(0, &key, "old");
    let group = cluster.groups[0].clone();
    let invalidation = tokio::spawn(async move { group.invalidate_tags(&[b"other"], TIMEOUT).await });
    sleep(SECOND / 10).await;
    heal(&cluster).await;
    assert_eq!(text(&get.await.unwrap().unwrap()), "old");
    put.await.unwrap().unwrap();
    invalidation.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn second_process_with_a_name_waits_until_the_first_has_lapsed() {
    let (mut cluster, key) = start_with_old_value(Cluster::of(3).discovery(Discovery::Static)).await;
    let second = cluster.add_node_named("n0", &listed(&[0, 1, 2]));
    cluster.put(second, &key, "new").await.unwrap_err();
    cluster.pause(0);
    cluster.put(second, &key, "new").await.unwrap();
}

/// Restarts the `restarted` nodes, and lets the `members` find each other.
async fn restart(cluster: &mut Cluster, restarted: &[usize], members: &[usize]) {
    for index in restarted {
        cluster.restart(*index, &listed(members));
    }
    cluster.form_side(members);
    sleep(5 * SECOND).await;
}

async fn drain_last_node(cluster: &Cluster) {
    cluster.shut_down(2).await;
    sleep(5 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn survivor_keeps_its_values_only_if_the_restarted_peer_has_its_log() {
    for (returning, has_log) in [(1, true), (2, true), (1, false)] {
        let (mut cluster, key) = start_with_old_value(Cluster::of(3).consent_logs(3)).await;
        drain_last_node(&cluster).await;
        cluster.power_off(1);
        sleep(60 * SECOND).await;
        if !has_log {
            cluster.consent_logs[returning].send_replace(None);
        }
        restart(&mut cluster, &[returning], &[0, returning]).await;
        assert_eq!(cluster.read(0, &key).await, has_log.then(|| "old".into()), "{returning}, {has_log}");
    }
}

/// The survivor has not heard how far the peer's log has got since the takeover.
#[tokio::test(start_paused = true)]
async fn survivor_keeps_the_keys_that_it_took_over_just_before_a_second_crash() {
    let (mut cluster, _) = start_with_old_value(Cluster::of(3).consent_logs(3)).await;
    let key = cluster.key_owned_by(2);
    let [first, survivor, second] = cluster.roles(&key);
    cluster.power_off(first);
    cluster.set_views(&[0, 1], &[0, 1]);
    cluster.put(survivor, &key, "kept").await.unwrap();
    cluster.power_off(second);
    sleep(60 * SECOND).await;
    restart(&mut cluster, &[second], &[0, 1]).await;
    assert_eq!(cluster.read(0, &key).await, Some("kept".into()));
}

#[tokio::test(start_paused = true)]
async fn node_forfeits_what_two_restarted_peers_wrote_before_they_died_unseen() {
    for has_log in [true, false] {
        let (mut cluster, key) = start_with_old_value(Cluster::of(3).consent_logs(3)).await;
        cluster.cut_off(0);
        restart(&mut cluster, &[1, 2], &[1, 2]).await;
        cluster.put(1, &key, "new").await.unwrap();
        cluster.power_off(2);
        if !has_log {
            cluster.consent_logs[1].send_replace(None);
        }
        // The first restart must not make the log forget.
        restart(&mut cluster, &[1], &[1]).await;
        restart(&mut cluster, &[1], &[0, 1]).await;
        assert_eq!(cluster.read(0, &key).await, None, "{has_log}");
    }
}

#[tokio::test(start_paused = true)]
async fn log_of_a_node_that_left_before_the_survivor_started_is_proof_too() {
    let (mut cluster, key) = start_with_old_value(Cluster::of(3).consent_logs(3)).await;
    drain_last_node(&cluster).await;
    restart(&mut cluster, &[0], &[0, 1]).await;
    cluster.put(0, &key, "kept").await.unwrap();
    sleep(SECOND).await;
    cluster.power_off(1);
    sleep(5 * SECOND).await;
    restart(&mut cluster, &[2], &[0, 2]).await;
    assert_eq!(cluster.read(0, &key).await, Some("kept".into()));
}

#[tokio::test(start_paused = true)]
async fn log_of_a_replaced_node_is_no_proof() {
    let (mut cluster, _) = start_with_old_value(Cluster::of(3).consent_logs(3)).await;
    drain_last_node(&cluster).await;
    cluster.add_node(&listed(&[0, 1, 3]));
    restart(&mut cluster, &[], &[0, 1, 3]).await;
    let key = cluster.key_owned_by(0);
    cluster.put(0, &key, "old").await.unwrap();

    cluster.cut_off(0);
    restart(&mut cluster, &[], &[1, 3]).await;
    cluster.put(1, &key, "new").await.unwrap();
    cluster.power_off(1);
    cluster.power_off(3);
    restart(&mut cluster, &[2], &[0, 2]).await;
    assert_eq!(cluster.read(0, &key).await, None);
}

#[tokio::test(start_paused = true)]
async fn peer_that_ran_throughout_answers_for_one_that_restarted_without_a_log() {
    for restarted in [1, 2] {
        let (mut cluster, key) = start_with_old_value(Cluster::of(3).discovery(Discovery::Static)).await;
        cluster.cut_off(0);
        sleep(5 * SECOND).await;
        cluster.restart(restarted, &listed(&[0, 1, 2]));
        heal(&cluster).await;
        cluster.assert_read(0..3, &key, "old").await;
    }
}

#[tokio::test(start_paused = true)]
async fn consent_on_a_read_only_disk_counts_only_if_the_previous_owner_is_gone() {
    for is_gone in [true, false] {
        let (cluster, key) = start_with_old_value(Cluster::of(3)).await;
        let writes = std::sync::atomic::AtomicU32::new(0);
        tokio::spawn(cluster.nodes[1].log_consents(None, move |_| {
            let is_first = writes.fetch_add(1, std::sync::atomic::Ordering::Relaxed) == 0;
            ready(if is_first { Ok(()) } else { Err(std::io::ErrorKind::ReadOnlyFilesystem.into()) })
        }));
        match is_gone {
            true => cluster.crash(0),
            false => cluster.cut_off(0),
        }
        sleep(SECOND).await;
        cluster.set_views(&[1, 2], &[1, 2]);
        sleep(5 * SECOND).await;
        assert_eq!(cluster.put(2, &key, "new").await.is_ok(), is_gone);
        assert!(cluster.nodes[1].consent_log_failure().is_some());
    }
}
