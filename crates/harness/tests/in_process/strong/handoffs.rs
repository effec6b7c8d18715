//! Values that move to a new owner in a strong group (H1, C6).

use larder_core::{claim::ControlReply, store::Mark};

use super::*;
use crate::writing::marks::deliver;

/// Without an origin, a key must not be reported as missing while the previous owner may still hand it off. Once
/// reported as missing, it must stay missing.
#[tokio::test(start_paused = true)]
async fn key_not_handed_off_is_missing_only_after_the_previous_owner_departs() {
    for has_departed in [false, true] {
        let (cluster, key) = with_moving_value("v").await;
        prove_from_now_on(&cluster).await;
        cluster.filter(0).hold_pages();
        publish(&cluster, &everyone(), &[0, 2]).await;
        cluster.block(0);
        if has_departed {
            publish(&cluster, &without(&everyone(), 0), &[2]).await;
        }
        let result = cluster.get(2, &key).await;
        match has_departed {
            false => assert_eq!(error_kind(result), ErrorKind::OwnerUnreachable),
            true => assert_eq!(result.unwrap().value, None),
        }
        cluster.reconnect(0);
        cluster.filter(0).release_pages().await;
        prove_for(&cluster, 2 * SECOND, &[2]).await;
        let result = cluster.get(2, &key).await.unwrap();
        assert_eq!(result.value.is_none(), has_departed);
    }
}

/// Only one of two put-if-absent writes succeeds, even if the key moves to another node between them.
#[tokio::test(start_paused = true)]
async fn condition_at_the_new_owner_sees_values_of_the_previous_owner() {
    let (cluster, key) = start(Cluster::of(3)).await;
    prove_from_now_on(&cluster).await;
    let put = |index, value| cluster.spawn_put_if(index, &key, value, Condition::IfAbsent, TIMEOUT);
    put(0, "v").await.unwrap().unwrap();
    // Block the handoff.
    cluster.hold(2);
    join(&cluster).await;
    assert_eq!(error_kind(put(2, "w").await.unwrap()), ErrorKind::VersionMismatch);
    assert_eq!(text(&cluster.get(2, &key).await.unwrap()), "v");
}

/// After a live node releases a slot, even a newly joined node can serve it with the first proof requested after the
/// release. The slot can then move on again immediately.
#[tokio::test(start_paused = true)]
async fn slot_moved_to_a_new_node_is_served_immediately() {
    let (cluster, key) = with_moving_value("v").await;
    prove_from_now_on(&cluster).await;
    sleep(Duration::from_millis(10)).await;
    let drained = cluster.members_with(&[(2, MemberState::Draining)]);
    let start = Instant::now();
    join(&cluster).await;
    cluster.assert_read(0..3, &key, "v").await;
    assert!(start.elapsed() < Duration::from_millis(200), "{:?}", start.elapsed());
    assert!(cluster.nodes[2].has_established_authority());
    publish(&cluster, &drained, ALL).await;
    cluster.assert_read(0..3, &key, "v").await;
    assert!(start.elapsed() < Duration::from_millis(400), "{:?}", start.elapsed());
}

/// The intermediate owner passes the slot on before it has obtained a proof for it.
#[tokio::test(start_paused = true)]
async fn value_survives_two_moves_without_a_proof_in_between() {
    let (cluster, key) = with_moving_value("v").await;
    prove_for(&cluster, Duration::ZERO, ALL).await;
    sleep(Duration::from_millis(10)).await;
    let drained = cluster.members_with(&[(2, MemberState::Draining)]);
    join(&cluster).await;
    publish(&cluster, &drained, ALL).await;
    prove_for(&cluster, SECOND, ALL).await;
    assert_eq!(text(&cluster.get(1, &key).await.unwrap()), "v");
}

/// The intermediate owner has not seen the view that moves the slot on, so it asks for the slot back.
#[tokio::test(start_paused = true)]
async fn value_that_is_still_arriving_survives_a_claim_back() {
    let (cluster, key) = with_moving_value("v").await;
    prove_for(&cluster, Duration::ZERO, ALL).await;
    sleep(Duration::from_millis(10)).await;
    cluster.filter(0).hold_pages();
    let drained = cluster.members_with(&[DRAINING, (2, MemberState::Draining)]);
    join(&cluster).await;
    publish(&cluster, &drained, &[1]).await;
    sleep(Duration::from_millis(300)).await;
    cluster.filter(0).release_pages().await;
    publish(&cluster, &drained, ALL).await;
    prove_for(&cluster, SECOND, ALL).await;
    assert_eq!(text(&cluster.get(1, &key).await.unwrap()), "v");
}

/// The claimer may be paused during the handoff.
#[tokio::test(start_paused = true)]
async fn draining_node_retries_the_handoff_until_it_succeeds() {
    let (cluster, key) = with_moving_value("v").await;
    prove_on_refresh(&cluster);
    prove_for(&cluster, Duration::ZERO, &[0, 1]).await;
    cluster.hold(1);
    let leaving = cluster.members_with(&[DRAINING, JOINING]);
    publish(&cluster, &leaving, &[0, 1]).await;
    prove_for(&cluster, 4 * SECOND, &[0, 1]).await;
    cluster.release(1);
    cluster.nodes[0].handed_over().await;
    cluster.crash(0);
    publish(&cluster, &without(&leaving, 0), &[1, 2]).await;
    assert_eq!(text(&cluster.get(1, &key).await.unwrap()), "v");
}

/// A repeated claim gets the same reply, including the previous owner's proof (C3).
#[tokio::test(start_paused = true)]
async fn release_counts_even_if_the_first_reply_is_lost() {
    let (cluster, key) = with_moving_value("v").await;
    prove_from_now_on(&cluster).await;
    let lost_reply = cluster.filter(0).hold_next_reply(|reply| matches!(reply, ControlReply::Claimed(..)));
    lost_reply.send(Error::new(ErrorKind::TimedOut, "lost")).unwrap();
    // The previous owner receives the claim before the new view.
    publish(&cluster, &everyone(), &[2]).await;
    assert_eq!(text(&cluster.get(2, &key).await.unwrap()), "v");
}

/// A draining node was paused, and the others took over after its proof expired. Its entries are stale when it resumes.
#[tokio::test(start_paused = true)]
async fn late_handoff_from_a_draining_node_does_not_overwrite_newer_writes() {
    for min_members in QUORUMS {
        let (cluster, key) = with_value_in(Cluster::of(3).min_members(min_members), "old").await;
        let leaving = cluster.members_with(&[DRAINING, JOINING]);
        cluster.block(0);
        publish(&cluster, &leaving, &[0, 1]).await;
        publish(&cluster, &without(&leaving, 0), &[1, 2]).await;
        prove_for(&cluster, LEASE_TTL * 2, &[1]).await;
        cluster.put(1, &key, "new").await.unwrap();
        cluster.reconnect(0);
        publish(&cluster, &leaving, &[1, 2]).await;
        prove_for(&cluster, LEASE_TTL * 2, &[0, 1]).await;
        assert_eq!(text(&cluster.get(1, &key).await.unwrap()), "new");
    }
}

/// Node 0 resumes from a pause, and answers a claim that node 1 has given up. So node 1 never fetches its values.
#[tokio::test(start_paused = true)]
async fn release_that_came_after_the_takeover_does_not_delay_the_slots_return() {
    let (cluster, key) = with_moving_value("old").await;
    let listed = cluster.members_with(&[JOINING]);
    let claims = cluster.withhold(0, |call| matches!(call, ControlCall::Claim(_)));
    publish(&cluster, &without(&listed, 0), ALL).await;
    prove_for(&cluster, LEASE_TTL * 2, &[1, 2]).await;
    cluster.put(1, &key, "new").await.unwrap();

    claims.deliver().await;
    claims.disable();
    publish(&cluster, &listed, ALL).await;
    prove_for(&cluster, SECOND, ALL).await;
    assert!(cluster.nodes[0].has_all_its_slots());
    prove_for(&cluster, LEASE_TTL, ALL).await;
    cluster.assert_read(0..2, &key, "new").await;
}

#[tokio::test(start_paused = true)]
async fn joiner_that_was_refused_once_still_waits_for_a_cut_off_holder() {
    let (cluster, key) = with_moving_value("old").await;
    publish(&cluster, &without(&everyone(), 2), &[0]).await;
    publish(&cluster, &everyone(), &[1, 2]).await;
    prove_for(&cluster, SECOND, ALL).await;
    cluster.block(0);
    join(&cluster).await;
    prove_for(&cluster, LEASE_TTL * 3, ALL).await;
    prove_on_refresh(&cluster);
    assert!(cluster.put(2, &key, "new").await.is_err(), "the holder is still a member, and has the old value");

    cluster.reconnect(0);
    prove_for(&cluster, LEASE_TTL * 2, ALL).await;
    cluster.put(2, &key, "new").await.unwrap();
}

/// Moves a key that has a value from node 0 to node 2. Its page stays in transit.
async fn move_key_without_its_page() -> (Cluster, String) {
    let (cluster, key) = with_moving_value("v").await;
    prove_from_now_on(&cluster).await;
    cluster.filter(0).hold_pages();
    join(&cluster).await;
    (cluster, key)
}

/// The key moves from node 0 to node 2 and on to node 1, while node 0 pauses while the value is in transit.
#[tokio::test(start_paused = true)]
async fn key_stays_missing_if_its_page_arrives_after_the_original_owner_departed() {
    let (cluster, key) = move_key_without_its_page().await;
    cluster.block(0);
    let draining = cluster.members_with(&[DRAINING, (2, MemberState::Draining)]);
    publish(&cluster, &draining, &[1, 2]).await;
    prove_for(&cluster, 3 * SECOND, &[1, 2]).await;
    publish(&cluster, &without(&draining, 0), &[1, 2]).await;
    cluster.pause(0);
    assert_eq!(cluster.get(1, &key).await.unwrap().value, None);
    cluster.filter(0).release_pages().await;
    assert_eq!(cluster.get(1, &key).await.unwrap().value, None);
}

/// A peer may have taken the slot during the new owner's gap, written the key and died.
#[tokio::test(start_paused = true)]
async fn previous_owners_entries_are_not_used_after_a_gap_in_proofs() {
    let (cluster, key) = with_value_in(Cluster::of(3).write_through(), "old").await;
    prove_from_now_on(&cluster).await;
    join(&cluster).await;
    assert_eq!(text(&cluster.get(2, &key).await.unwrap()), "old");
    prove_for(&cluster, 2 * LEASE_TTL, &[0, 1]).await;
    cluster.table.set(&key, "new");
    prove_for(&cluster, LEASE_TTL + SECOND, ALL).await;
    assert_eq!(text(&cluster.get(2, &key).await.unwrap()), "new");
}

/// The previous owner loses the entry after it has sent it, here to an invalidation that reaches it first.
#[tokio::test(start_paused = true)]
async fn key_stays_missing_if_a_read_overtakes_its_page() {
    let (cluster, key) = move_key_without_its_page().await;
    let to = cluster.nodes[0].identity().next_version().reading();
    deliver(&cluster, 1, 0, ControlCall::Raise { group: "g".into(), marks: vec![Mark::All], to }).await;
    assert_eq!(cluster.get(2, &key).await.unwrap().value, None);
    cluster.filter(0).release_pages().await;
    assert_eq!(cluster.get(2, &key).await.unwrap().value, None);
}

#[tokio::test(start_paused = true)]
async fn key_stays_missing_at_a_new_owner_whose_own_handoffs_are_disabled() {
    let (cluster, key) = move_key_without_its_page().await;
    cluster.nodes[2].limit_handoffs(0);
    assert_eq!(cluster.get(2, &key).await.unwrap().value, None);
    cluster.filter(0).release_pages().await;
    assert_eq!(cluster.get(2, &key).await.unwrap().value, None);
}

/// A new owner that cannot reach this node may have taken over meanwhile, accepted a write and died.
#[tokio::test(start_paused = true)]
async fn slot_that_returns_after_a_long_time_without_a_claim_has_lost_its_values() {
    let (cluster, key) = with_moving_value("old").await;
    publish(&cluster, &everyone(), &[0]).await;
    prove_for(&cluster, 8 * LEASE_TTL, &[0, 1]).await;
    cluster.power_off(2);
    publish(&cluster, &listed(&[0, 1]), &[0, 1]).await;
    prove_for(&cluster, 2 * LEASE_TTL, &[0, 1]).await;
    assert_eq!(cluster.get(0, &key).await.unwrap().value, None);
}

/// Node 2 receives the key without a proof. Node 1 replaces it, writes the key and dies.
#[tokio::test(start_paused = true)]
async fn handoff_from_before_a_replacement_is_not_used_after_it() {
    for (had_proof, min_members) in [(true, 1), (false, 1), (true, 2), (false, 2)] {
        let (cluster, key) = with_value_in(Cluster::of(3).min_members(min_members), "old").await;
        if had_proof {
            cluster.membership(2).prove();
        }
        prove_for(&cluster, LEASE_TTL, &[0, 1]).await;
        let view = cluster.members_with(&[DRAINING]);
        publish(&cluster, &view, ALL).await;
        cluster.block(2);
        publish(&cluster, &without(&view, 2), &[0, 1]).await;
        prove_for(&cluster, 2 * LEASE_TTL, &[0, 1]).await;
        cluster.put(1, &key, "new").await.unwrap();
        cluster.reconnect(2);
        cluster.power_off(1);
        publish(&cluster, &without(&view, 1), &[0, 2]).await;
        prove_for(&cluster, 2 * LEASE_TTL, &[0, 2]).await;
        assert_eq!(cluster.get(2, &key).await.unwrap().value, None, "had a proof: {had_proof}");
    }
}

/// A node may have joined during the gap, written the key and died, and no peer would know.
#[tokio::test(start_paused = true)]
async fn lone_node_keeps_its_values_across_a_gap_only_if_the_registry_has_not_changed() {
    for has_changed in [false, true] {
        let cluster = strong(Cluster::of(1)).start().await;
        prove_for(&cluster, 2 * LEASE_TTL, &[0]).await;
        cluster.put(0, "k", "old").await.unwrap();
        sleep(3 * LEASE_TTL).await;
        if has_changed {
            publish(&cluster, &listed(&[0]), &[0]).await;
        }
        prove_for(&cluster, 2 * LEASE_TTL, &[0]).await;
        assert_eq!(cluster.get(0, "k").await.unwrap().value.is_none(), has_changed);
    }
}

/// The node in the middle is either a member with a proof, or a joiner that has had none yet.
#[tokio::test(start_paused = true)]
async fn value_survives_a_release_that_arrives_after_its_slot_has_moved_on() {
    for (middle, last, claim_delay) in [(1, 2, Duration::ZERO), (2, 1, Duration::from_millis(400))] {
        let (cluster, key) = with_moving_value("v").await;
        prove_for(&cluster, Duration::ZERO, &[0, 1]).await;
        cluster.hold(0);
        let list = |other| cluster.members_with(&[DRAINING, other]);
        let [first, second] = [(last, MemberState::Joining), (middle, MemberState::Draining)].map(list);
        publish(&cluster, &first, ALL).await;
        sleep(claim_delay).await;
        publish(&cluster, &second, &[0, middle]).await;
        cluster.release(0);
        run_ready_tasks().await;
        publish(&cluster, &second, ALL).await;
        prove_for(&cluster, LEASE_TTL * 2, &[0, last]).await;
        assert_eq!(text(&cluster.get(last, &key).await.unwrap()), "v", "through n{middle}");
    }
}

#[tokio::test(start_paused = true)]
async fn joiner_whose_first_proof_is_late_keeps_values_and_locks() {
    let (cluster, key) = with_moving_value("v").await;
    let request = lock_of(&[(&placement_among(3), 2)], 30 * SECOND);
    assert!(acquire(&cluster, 0, 1, &request).await.unwrap());
    join(&cluster).await;
    sleep(Duration::from_millis(200)).await;
    prove_from_now_on(&cluster).await;
    assert_eq!(text(&cluster.get(2, &key).await.unwrap()), "v");
    assert!(!acquire(&cluster, 0, 2, &request).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn joiner_without_a_proof_claims_its_slots_before_reads_give_up() {
    let (cluster, _) = start(Cluster::of(3)).await;
    join(&cluster).await;
    assert!(!cluster.nodes[2].has_all_its_slots());
    sleep(Duration::from_millis(350)).await;
    assert!(cluster.nodes[2].has_all_its_slots());
}

/// The previous owner has lost its authority with the slot, so it may not return what it has loaded.
#[tokio::test(start_paused = true)]
async fn get_whose_slot_moves_during_the_load_is_served_by_the_new_owner() {
    let (cluster, key) = start(Cluster::of(3).loading()).await;
    prove_from_now_on(&cluster).await;
    let gets = crowd_at_gate(&cluster, &[0, 1], 2, &key).await;
    join(&cluster).await;
    cluster.origin.let_through(2);
    assert_all_return(gets, &format!("{key}=0")).await;
}
