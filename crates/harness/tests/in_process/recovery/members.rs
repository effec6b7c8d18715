//! Which members a recovery waits for, while nodes join and drain (B4, H3).

use super::*;

/// Writes `k` on five nodes and loses its stand-in. No other disk has room for a new replica.
async fn with_lost_replica() -> (Cluster, [usize; 5]) {
    let (cluster, all) = with_pending_write(Cluster::of(5)).await;
    all[2..].iter().for_each(|index| cluster.disks[*index].reject_appends(Some(disk_full_error())));
    lose(&cluster, &[all[1]]);
    sleep(FAILOVER_WAIT).await;
    (cluster, all)
}

/// Starts node 0 alone in its list, and so without a quorum. The others list all nodes, but their tasks are paused.
async fn with_lone_member(count: usize) -> Cluster {
    let cluster = Cluster::of(count).write_behind().without_quorum().start_paused();
    cluster.set_views(&[0], &[0]);
    cluster.resume_tasks(0);
    sleep(FAILOVER_WAIT).await;
    cluster
}

/// Ends all filters after the calls that they withhold have timed out, and waits for the repeats.
async fn end_filters_late(cluster: &Cluster) {
    sleep(2 * FAILOVER_WAIT).await;
    (0..cluster.nodes.len()).for_each(|index| cluster.filter(index).disable());
    sleep(2 * FAILOVER_WAIT).await;
}

#[tokio::test(start_paused = true)]
async fn a_departed_member_counts_until_all_members_have_replaced_their_copies() {
    let (cluster, [owner, _, third, ..]) = with_lost_replica().await;
    assert_eq!(cluster.disks[owner].members().unwrap().len(), 5);
    assert_eq!(cluster.disks[third].members().unwrap().len(), 4, "a restart would not wait for the departed member");
    lose(&cluster, &[owner]);
    sleep(FAILOVER_WAIT).await;
    assert_unavailable(&cluster, third, "k").await;
    assert_eq!(cluster.nodes[third].take_over_records().without.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn departed_member_still_counts_if_the_owner_dies_before_sending_records() {
    let (cluster, [owner, _, third, ..]) = with_lost_replica().await;
    cluster.nodes[owner].limit_handoffs(0);
    cluster.withhold(owner, is_records);
    cluster.unlist(owner);
    sleep(HANDOFF_WAIT).await;
    cluster.power_off(owner);
    sleep(FAILOVER_WAIT).await;
    assert_unavailable(&cluster, third, "k").await;
}

#[tokio::test(start_paused = true)]
async fn abandoned_recovery_does_not_retain_departed_members() {
    let (cluster, [owner, stand_in, third]) = with_pending_write(Cluster::of(3)).await;
    cluster.disks[stand_in].reject_appends(Some(disk_full_error()));
    drain(&cluster, Some(owner)).await;
    drain(&cluster, None).await;
    cluster.disks[stand_in].reject_appends(None);
    lose(&cluster, &[third]);
    wait_until_recovered(&cluster, &[owner, stand_in]).await;
}

#[tokio::test(start_paused = true)]
async fn departed_member_still_counts_if_the_slot_moves_on_during_recovery() {
    let (cluster, [owner, _, next, last, fifth]) = with_lost_replica().await;
    let present = [owner, next, last, fifth];
    cluster.nodes[owner].limit_handoffs(0);
    cluster.withhold(owner, is_records);
    serve_only(&cluster, &present, &[next]).await;
    serve_only(&cluster, &present, &[last]).await;
    cluster.power_off(owner);
    sleep(4 * FAILOVER_WAIT).await;
    assert_unavailable(&cluster, last, "k").await;
}

/// Gossip delivers two joins in different orders, so the new owner has not heard of the node with the replica.
#[tokio::test(start_paused = true)]
async fn member_that_is_listed_during_a_recovery_is_asked() {
    let cluster = Cluster::of(4).write_behind().start_paused();
    let all @ [joiner, owner, holder, other] = succession();
    cluster.unlist(joiner);
    all[1..].iter().for_each(|index| cluster.resume_tasks(*index));
    sleep(FAILOVER_WAIT).await;
    cluster.put(owner, "k", "new").await.unwrap();
    assert_eq!(cluster.records(holder, "k").len(), 1);

    // The joiner gets neither a handoff nor a replica in time.
    cluster.nodes[owner].limit_handoffs(0);
    let filters = [joiner, other].map(|index| cluster.withhold(index, is_replica));
    cluster.withhold(owner, is_fetch);
    cluster.set_views(&all[1..], &all);
    cluster.set_views(&[joiner], &[joiner, owner, other]);
    cluster.resume_tasks(joiner);
    sleep(FAILOVER_WAIT).await;
    cluster.power_off(owner);
    filters.iter().for_each(|filter| filter.disable());
    cluster.change_all_views(&listed(&[joiner, holder, other]));
    sleep(2 * FAILOVER_WAIT).await;
    cluster.flush(&[joiner]).await;
    assert_eq!(cluster.table.row("k"), some("new"));
}

#[tokio::test(start_paused = true)]
async fn group_opened_soon_after_a_handoff_does_not_wait_for_previous_owners_that_left() {
    let cluster = Cluster::of(5).write_behind().start().await;
    serve_only(&cluster, &[0, 1, 2, 3, 4], &[0, 1]).await;
    serve_only(&cluster, &[0, 1, 2, 3, 4], &[2, 3, 4]).await;
    lose(&cluster, &[0, 1]);
    wait_until_recovered(&cluster, &[2, 3, 4]).await;
    let [later, ..] = [2, 3, 4].map(|index| open_group(&cluster, index, "later").unwrap());
    later.get("k", TIMEOUT).await.unwrap();
}

/// A node without peers acknowledges writes from one disk.
#[tokio::test(start_paused = true)]
async fn newcomer_waits_for_the_member_that_served_alone() {
    let mut cluster = Cluster::of(1).write_behind().discovery(Discovery::Static).start().await;
    let key = placement_among(2).key_owned_by(1);
    cluster.put(0, &key, "new").await.unwrap();
    cluster.disks.push(FakeRecords::new());
    // A restart does not end the wait.
    for _ in 0..2 {
        cluster = start_without(next_static_run(&cluster).without_quorum(), &[0]);
        sleep(FAILOVER_WAIT).await;
        assert_unavailable(&cluster, 1, &key).await;
    }
    resume(&cluster, 0);
    assert_serves(&cluster, 1, &key, "new").await;
    cluster.flush(&[1]).await;
    assert_eq!(cluster.table.row(&key), some("new"));
}

/// The only node is replaced, and has flushed its writes and left before its successor serves.
#[tokio::test(start_paused = true)]
async fn newcomer_does_not_wait_for_a_lone_member_that_left() {
    let cluster = Cluster::of(2).write_behind().without_quorum().joining(1).start().await;
    cluster.table.set("k", "flushed");
    cluster.power_off(0);
    cluster.set_views(&[1], &[1]);
    sleep(FAILOVER_WAIT).await;
    assert_eq!(text(&cluster.get(1, "k").await.unwrap()), "flushed");
}

#[tokio::test(start_paused = true)]
async fn newcomer_asks_a_lone_member_again_after_a_failed_fetch() {
    for all in [&[0, 1][..], &[0, 1, 2]] {
        let cluster = with_lone_member(all.len()).await;
        let key = placement_among(all.len()).key_owned_by(1);
        cluster.put(0, &key, "new").await.unwrap();
        cluster.withhold(0, is_records);
        for index in 1..all.len() {
            cluster.withhold(index, is_replica);
        }
        cluster.set_states(&[]);
        cluster.resume_all_tasks();
        end_filters_late(&cluster).await;
        cluster.flush(all).await;
        assert_eq!(cluster.table.row(&key), some("new"), "{all:?}");
    }
}

/// Node 1 starts no recovery for the group, because it has not opened it.
#[tokio::test(start_paused = true)]
async fn lone_member_is_not_skipped_if_its_slots_move_on_before_their_recovery_starts() {
    let cluster = with_lone_member(3).await;
    let [lone, _last] = [0, 2].map(|index| open_group(&cluster, index, "late").unwrap());
    let keys = numbered_keys(20);
    for key in &keys {
        lone.put(key, Value::from("new"), None, Condition::Always, TIMEOUT).await.unwrap();
    }
    cluster.withhold(0, |call| matches!(call, ControlCall::Records(call) if &*call.group == "late"));
    cluster.withhold(1, is_replica);
    cluster.withhold(2, is_replica);
    serve_only(&cluster, &[0, 1], &[1]).await;
    cluster.resume_tasks(1);
    sleep(FAILOVER_WAIT).await;
    serve_only(&cluster, &[0, 1, 2], &[2]).await;
    cluster.resume_tasks(2);
    end_filters_late(&cluster).await;
    cluster.flush(&[2]).await;
    assert_eq!(keys.iter().filter(|key| cluster.table.row(key) != some("new")).count(), 0);
}

#[tokio::test(start_paused = true)]
async fn dead_listed_member_is_skipped_if_the_previous_owner_had_all_records() {
    let (cluster, [_, stand_in, third]) = with_pending_write(Cluster::of(3)).await;
    cluster.power_off(third);
    serve_only(&cluster, &[0, 1, 2], &[stand_in, third]).await;
    // The quorum has not excluded the dead member by then (Q4).
    sleep(3 * SECOND).await;
    cluster.flush(&[stand_in]).await;
    assert_eq!(cluster.table.row("k"), some("old"));
}

#[tokio::test(start_paused = true)]
async fn node_that_is_listed_again_does_not_skip_the_member_that_was_alone() {
    let (cluster, [returning, lone]) = start(Cluster::of(2).without_quorum()).await;
    sleep(FAILOVER_WAIT).await;
    serve_only(&cluster, &[0, 1], &[lone]).await;
    cluster.set_views(&[lone], &[lone]);
    sleep(FAILOVER_WAIT).await;
    cluster.put(lone, "k", "new").await.unwrap();
    cluster.withhold(returning, is_records);
    cluster.withhold(lone, is_records);
    cluster.set_views(&[0, 1], &[0, 1]);
    sleep(HANDOFF_WAIT).await;
    // The returning node's view flaps, which restarts its recovery.
    for states in [&[(returning, MemberState::Draining)][..], &[]] {
        cluster.change_views(&[returning], &cluster.members_with(states));
    }
    end_filters_late(&cluster).await;
    cluster.flush(&[0, 1]).await;
    assert_eq!(cluster.table.row("k"), some("new"));
}

#[tokio::test(start_paused = true)]
async fn joiner_waits_for_the_owners_if_all_of_them_have_died() {
    let cluster = Cluster::of(5).write_behind().joining(2).joining(3).joining(4).start().await;
    cluster.put(0, "k", "new").await.unwrap();
    (0..2).for_each(|index| cluster.power_off(index));
    for dead in 0..2 {
        cluster.unlist(dead);
        sleep(HANDOFF_WAIT).await;
    }
    cluster.set_views(&[2, 3, 4], &[2, 3, 4]);
    sleep(FAILOVER_WAIT).await;
    assert_unavailable(&cluster, 2, "k").await;
}

#[tokio::test(start_paused = true)]
async fn last_node_to_leave_a_cluster_that_stops_waits_for_the_others_after_a_restart() {
    let (cluster, all @ [owner, stand_in, third, _, _]) = with_pending_write(Cluster::of(5)).await;
    for index in &all[2..] {
        cluster.withhold(*index, is_replica);
    }
    serve_only(&cluster, &all, &[]).await;
    lose(&cluster, &[owner, stand_in]);
    sleep(FAILOVER_WAIT).await;

    let cluster = start_and_remove(next_run(&cluster), [owner, stand_in]).await;
    assert_unavailable(&cluster, third, "k").await;
}

#[tokio::test(start_paused = true)]
async fn joiner_does_not_wait_for_members_that_drained_before_it_served() {
    let cluster = Cluster::of(5).write_behind().joining(3).start().await;
    cluster.set_states(&[(0, MemberState::Draining), (1, MemberState::Draining), (3, MemberState::Joining)]);
    sleep(FAILOVER_WAIT).await;
    lose(&cluster, &[0, 1]);
    sleep(HANDOFF_WAIT).await;
    cluster.set_views(&[2, 3, 4], &[2, 3, 4]);
    for key in numbered_keys(20) {
        assert_eq!(cluster.get(3, &key).await.unwrap().value, None);
    }
}

#[tokio::test(start_paused = true)]
async fn replicas_on_a_draining_node_are_replaced_before_it_leaves() {
    let (cluster, [owner, stand_in, third]) = with_pending_write(Cluster::of(3)).await;
    cluster.disks[third].hold_appends(true);
    drain(&cluster, Some(stand_in)).await;
    let now = Instant::now();
    let leave = async {
        cluster.nodes[stand_in].drain_records(now, now + FAILOVER_WAIT).await;
        assert!(cluster.holders("k").contains(&(third, cluster.replica_for(owner))));
    };
    tokio::join!(leave, async {
        sleep(HANDOFF_WAIT).await;
        cluster.disks[third].hold_appends(false);
    });
    // Its departure needs no further transfer, which would keep it on the list of members that recoveries wait for.
    cluster.disks[third].hold_appends(true);
    lose(&cluster, &[stand_in]);
    wait_until_recovered(&cluster, &[owner, third]).await;
}

/// A recovery can do without one member only, even if the others had nothing left to flush (H3).
#[tokio::test(start_paused = true)]
async fn nodes_that_drain_together_stay_until_their_successors_have_recovered() {
    // The leavers first hear of their successors while those are joining.
    let cluster = (3..7).fold(Cluster::of(7), ClusterBuilder::joining).write_behind().start().await;
    let leavers = [0, 1, 2];
    let filters = leavers.map(|index| cluster.withhold(index, is_fetch));
    serve_only(&cluster, &[0, 1, 2, 3, 4, 5, 6], &[3, 4, 5, 6]).await;
    filters.iter().for_each(|filter| filter.disable());
    let now = Instant::now();
    let until = now + 6 * FAILOVER_WAIT;
    let leave = async |index: usize| {
        cluster.nodes[index].handed_over().await;
        assert_eq!(cluster.nodes[index].drain_records(now, until).await, 0);
        cluster.power_off(index);
    };
    join_all(leavers.map(leave)).await;
    assert!(Instant::now() < until);
    leavers.into_iter().for_each(|index| cluster.unlist(index));
    for key in numbered_keys(20) {
        assert_eq!(cluster.get(3, &key).await.unwrap().value, None);
    }
}

/// The successor has crashed, so the other draining nodes ran out of time and still have their records.
#[tokio::test(start_paused = true)]
async fn draining_node_waits_after_a_restart_for_those_that_stopped_before_it() {
    let cluster = Cluster::of(4).without_quorum().write_behind().start().await;
    serve_only(&cluster, &[0, 1, 2, 3], &[0, 1, 2]).await;
    let [owner, stand_in, last] = cluster.roles("k");
    let successor = 3;
    cluster.put(owner, "k", "new").await.unwrap();
    cluster.disks[last].reject_appends(Some(disk_full_error()));
    serve_only(&cluster, &[0, 1, 2, 3], &[owner, stand_in]).await;
    cluster.power_off(successor);
    serve_only(&cluster, &[0, 1, 2, 3], &[successor]).await;
    [owner, stand_in].into_iter().for_each(|index| cluster.power_off(index));
    serve_only(&cluster, &[last, successor], &[successor]).await;
    sleep(FAILOVER_WAIT).await;

    let cluster = start_without(next_run(&cluster).without_quorum(), &[owner, stand_in]);
    cluster.pause_tasks(successor);
    serve_only(&cluster, &[last, successor], &[last]).await;
    sleep(2 * FAILOVER_WAIT).await;
    assert_unavailable(&cluster, last, "k").await;
}
