//! Which members a recovery waits for, while nodes join and drain (B4, H3).

use super::*;

#[tokio::test(start_paused = true)]
async fn a_departed_member_counts_until_all_members_have_replaced_their_copies() {
    let (fixture, [owner, stand_in, third]) = with_pending_write().await;
    fixture.disks[third].reject_appends(Some(disk_full_error()));
    fixture.kill(stand_in);
    fixture.shrink_view_to(&[owner, third]);
    sleep(FAILOVER_WAIT).await;
    assert_eq!(fixture.disks[owner].members().unwrap().len(), 3);
    assert_eq!(fixture.disks[third].members().unwrap().len(), 2, "a restart would not wait for the departed member");
    fixture.kill(owner);
    fixture.shrink_view_to(&[third]);
    sleep(FAILOVER_WAIT).await;
    assert_eq!(fixture.cluster.get(third, "k").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    assert_eq!(fixture.cluster.nodes[third].take_over_records().without.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn departed_member_still_counts_if_the_owner_dies_before_sending_records() {
    let (fixture, [owner, stand_in, third]) = with_pending_write().await;
    fixture.disks[third].reject_appends(Some(disk_full_error()));
    fixture.kill(stand_in);
    fixture.shrink_view_to(&[owner, third]);
    sleep(FAILOVER_WAIT).await;
    fixture.cluster.nodes[owner].limit_handoffs(0);
    fixture.cluster.withhold(owner, is_records);
    fixture.shrink_view_to(&[third]);
    sleep(HANDOFF_WAIT).await;
    fixture.kill(owner);
    sleep(FAILOVER_WAIT).await;
    assert_eq!(fixture.cluster.get(third, "k").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
}

#[tokio::test(start_paused = true)]
async fn abandoned_recovery_does_not_retain_departed_members() {
    let (fixture, [owner, stand_in, third]) = with_pending_write().await;
    fixture.disks[stand_in].reject_appends(Some(disk_full_error()));
    drain(&fixture, Some(owner)).await;
    drain(&fixture, None).await;
    fixture.disks[stand_in].reject_appends(None);
    fixture.kill(third);
    fixture.shrink_view_to(&[owner, stand_in]);
    fixture.wait_until_recovered(&[owner.min(stand_in), owner.max(stand_in)]).await;
}

#[tokio::test(start_paused = true)]
async fn departed_member_still_counts_if_the_slot_moves_on_during_recovery() {
    let fixture = start_nodes(disks(4), &FakeTable::new(), 4).await;
    let (owner, stand_in) = (fixture.cluster.owner("k"), fixture.cluster.stand_in("k"));
    let others: Vec<usize> = (0..4).filter(|index| ![owner, stand_in].contains(index)).collect();
    let present @ [_, next, last] = [owner, others[0], others[1]];
    fixture.put(owner, "k", "x").await.unwrap();
    others.iter().for_each(|index| fixture.disks[*index].reject_appends(Some(disk_full_error())));
    fixture.kill(stand_in);
    fixture.shrink_view_to(&present);
    sleep(FAILOVER_WAIT).await;
    fixture.cluster.nodes[owner].limit_handoffs(0);
    fixture.cluster.withhold(owner, is_records);
    serve_only(&fixture, &present, &[next]).await;
    serve_only(&fixture, &present, &[last]).await;
    fixture.kill(owner);
    sleep(4 * FAILOVER_WAIT).await;
    assert_eq!(fixture.cluster.get(last, "k").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
}

/// Gossip delivers two joins in different orders, so the new owner has not heard of the node with the replica.
#[tokio::test(start_paused = true)]
async fn member_that_is_listed_during_a_recovery_is_asked() {
    let fixture = idle_nodes(disks(4), &FakeTable::new(), false);
    let (nodes, joiner, owner) = (&fixture.cluster.nodes, fixture.cluster.owner("k"), fixture.cluster.stand_in("k"));
    let start = |index: usize| tokio::spawn(nodes[index].clone().claim_slots());
    let view_without = |index: usize| {
        members(&names(4).into_iter().filter(|name| **nodes[index].name() != **name).collect::<Vec<_>>())
    };
    let earlier: Vec<usize> = (0..4).filter(|index| *index != joiner).collect();
    nodes[joiner].change_view(members(&[nodes[joiner].name().to_string()])).unwrap();
    fixture.shrink_view_to(&earlier);
    let claims: Vec<_> = earlier.iter().map(|index| (*index, start(*index))).collect();
    sleep(FAILOVER_WAIT).await;
    fixture.put(owner, "k", "new").await.unwrap();
    let (holder, _) = fixture.holders("k").into_iter().find(|(index, _)| *index != owner).unwrap();

    // The joiner gets neither a handoff nor a replica in time.
    nodes[owner].limit_handoffs(0);
    let others = (0..4).filter(|index| ![owner, holder].contains(index));
    let filters: Vec<_> = others.map(|index| fixture.cluster.withhold(index, is_replica)).collect();
    fixture.cluster.withhold(owner, is_fetch);
    earlier.iter().for_each(|index| nodes[*index].change_view(listed(&[0, 1, 2, 3])).unwrap());
    nodes[joiner].change_view(view_without(holder)).unwrap();
    start(joiner);
    sleep(FAILOVER_WAIT).await;
    fixture.kill(owner);
    claims.iter().filter(|(index, _)| *index == owner).for_each(|(_, task)| task.abort());
    filters.iter().for_each(|filter| filter.disable());
    fixture.shrink_view_to(&(0..4).filter(|index| *index != owner).collect::<Vec<_>>());
    sleep(2 * FAILOVER_WAIT).await;
    fixture.flush_all(&[joiner]).await;
    assert_eq!(fixture.table.row("k"), some("new"));
}

#[tokio::test(start_paused = true)]
async fn group_opened_soon_after_a_handoff_does_not_wait_for_previous_owners_that_left() {
    let fixture = three_nodes().await;
    serve_only(&fixture, &[0, 1, 2], &[0, 1]).await;
    serve_only(&fixture, &[0, 1, 2], &[2]).await;
    (0..2).for_each(|index| fixture.kill(index));
    fixture.shrink_view_to(&[2]);
    fixture.wait_until_recovered(&[2]).await;
    let later = open_group(&fixture, 2, "later").unwrap();
    later.get("k", TIMEOUT).await.unwrap();
}

/// A node without peers acknowledges writes from one disk.
#[tokio::test(start_paused = true)]
async fn newcomer_waits_for_the_member_that_served_alone() {
    let alone = start_static_nodes(disks(1), &FakeTable::new()).await;
    let pair = placement_among(2);
    let key = pair.key_owned_by(1);
    alone.table.set(&key, "old");
    alone.put(0, &key, "new").await.unwrap();
    let start_newcomer = async |disk| {
        let disks = vec![alone.disks[0].restarted(), disk];
        let run = idle_nodes(disks, &alone.table, true);
        run.kill(0);
        run.cluster.resume_tasks(1);
        sleep(FAILOVER_WAIT).await;
        assert_eq!(run.cluster.get(1, &key).await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
        run
    };
    // A restart does not end the wait.
    let first = start_newcomer(FakeRecords::new()).await;
    let run = start_newcomer(first.disks[1].restarted()).await;
    run.cluster.reconnect(0);
    run.cluster.resume_tasks(0);
    run.wait_for_value(1, &key, Some("new")).await;
    run.flush_all(&[1]).await;
    assert_eq!(run.table.row(&key), some("new"));
}

/// The only node is replaced, and has flushed its writes and left before its successor serves.
#[tokio::test(start_paused = true)]
async fn newcomer_does_not_wait_for_a_lone_member_that_left() {
    let fixture = idle_nodes(disks(2), &FakeTable::new(), false);
    let cluster = &fixture.cluster;
    fixture.table.set("k", "flushed");
    let view = cluster.members_with(&[(1, MemberState::Joining)]);
    cluster.change_all_views(&view);
    sleep(HANDOFF_WAIT).await;
    fixture.kill(0);
    cluster.resume_tasks(1);
    fixture.shrink_view_to(&[1]);
    sleep(FAILOVER_WAIT).await;
    assert_eq!(text(&cluster.get(1, "k").await.unwrap()), "flushed");
}

#[tokio::test(start_paused = true)]
async fn newcomer_asks_a_lone_member_again_after_a_failed_fetch() {
    for all in [&[0, 1][..], &[0, 1, 2]] {
        let table = FakeTable::new();
        let fixture = idle_nodes(disks(all.len()), &table, false);
        let cluster = &fixture.cluster;
        let key = cluster.key_owned_by(1);
        fixture.shrink_view_to(&[0]);
        cluster.resume_tasks(0);
        sleep(FAILOVER_WAIT).await;
        table.set(&key, "old");
        fixture.put(0, &key, "new").await.unwrap();
        let mut filters: Vec<_> = (1..all.len()).map(|index| cluster.withhold(index, is_replica)).collect();
        filters.push(cluster.withhold(0, is_records));
        fixture.shrink_view_to(all);
        cluster.nodes[1..].iter().for_each(|node| drop(tokio::spawn(node.clone().claim_slots())));
        sleep(2 * FAILOVER_WAIT).await;
        filters.iter().for_each(|filter| filter.disable());
        sleep(2 * FAILOVER_WAIT).await;
        fixture.flush_all(all).await;
        assert_eq!(table.row(&key), some("new"), "{all:?}");
    }
}

/// Node 1 starts no recovery for the group, because it has not opened it.
#[tokio::test(start_paused = true)]
async fn lone_member_is_not_skipped_if_its_slots_move_on_before_their_recovery_starts() {
    let table = FakeTable::new();
    let fixture = idle_nodes(disks(3), &table, false);
    let [lone, _last] = [0, 2].map(|index| open_group(&fixture, index, "late").unwrap());
    let start = |index: usize| drop(fixture.cluster.resume_tasks(index));
    fixture.shrink_view_to(&[0]);
    start(0);
    sleep(FAILOVER_WAIT).await;
    let keys: Vec<String> = (0..20).map(|number| format!("k{number}")).collect();
    for key in &keys {
        lone.put(key, Value::from("new"), None, Condition::Always, TIMEOUT).await.unwrap();
    }
    let is_late = |it: &ControlCall| matches!(it, ControlCall::Records(call) if &*call.group == "late");
    let filters = [(0, is_late as fn(&ControlCall) -> bool), (1, is_replica), (2, is_replica)]
        .map(|(index, withholds)| fixture.cluster.withhold(index, withholds));
    serve_only(&fixture, &[0, 1], &[1]).await;
    start(1);
    sleep(FAILOVER_WAIT).await;
    serve_only(&fixture, &[0, 1, 2], &[2]).await;
    start(2);
    sleep(2 * FAILOVER_WAIT).await;
    filters.iter().for_each(|filter| filter.disable());
    sleep(2 * FAILOVER_WAIT).await;
    fixture.flush_all(&[2]).await;
    assert_eq!(keys.iter().filter(|key| table.row(key) != some("new")).count(), 0);
}

#[tokio::test(start_paused = true)]
async fn dead_listed_member_is_skipped_if_the_previous_owner_had_all_records() {
    let (fixture, [_, stand_in, third]) = with_pending_write().await;
    fixture.kill(third);
    serve_only(&fixture, &[0, 1, 2], &[stand_in, third]).await;
    sleep(FAILOVER_WAIT).await;
    fixture.flush_all(&[stand_in]).await;
    assert_eq!(fixture.table.row("k"), some("old"));
}

#[tokio::test(start_paused = true)]
async fn node_that_is_listed_again_does_not_skip_the_member_that_was_alone() {
    let fixture = start_nodes(disks(2), &FakeTable::new(), 2).await;
    let (returning, lone) = (fixture.cluster.owner("k"), fixture.cluster.stand_in("k"));
    sleep(FAILOVER_WAIT).await;
    serve_only(&fixture, &[0, 1], &[lone]).await;
    fixture.shrink_view_to(&[lone]);
    sleep(FAILOVER_WAIT).await;
    fixture.put(lone, "k", "new").await.unwrap();
    let filters = [returning, lone].map(|index| fixture.cluster.withhold(index, is_records));
    fixture.shrink_view_to(&[0, 1]);
    sleep(HANDOFF_WAIT).await;
    // The returning node's view flaps, which restarts its recovery.
    for states in [&[(returning, MemberState::Draining)][..], &[]] {
        fixture.cluster.change_views(&[returning], &fixture.cluster.members_with(states));
    }
    sleep(2 * FAILOVER_WAIT).await;
    filters.iter().for_each(|filter| filter.disable());
    sleep(2 * FAILOVER_WAIT).await;
    fixture.flush_all(&[0, 1]).await;
    assert_eq!(fixture.table.row("k"), some("new"));
}

#[tokio::test(start_paused = true)]
async fn joiner_waits_for_the_owners_if_all_of_them_have_died() {
    let table = FakeTable::new();
    let mut fixture = idle_nodes(disks(3), &table, false);
    fixture.cluster = start_with_joiner(fixture.cluster).await;
    fixture.put(0, "k", "new").await.unwrap();
    let view = fixture.cluster.members_with(&[(2, MemberState::Joining)]);
    (0..2).for_each(|index| fixture.kill(index));
    for dead in 1..=2 {
        fixture.cluster.change_views(&[2], &Members::new(view.iter().skip(dead).cloned()).unwrap());
        sleep(HANDOFF_WAIT).await;
    }
    fixture.shrink_view_to(&[2]);
    sleep(FAILOVER_WAIT).await;
    assert_eq!(fixture.cluster.get(2, "k").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
}

#[tokio::test(start_paused = true)]
async fn last_node_to_leave_a_cluster_that_stops_waits_for_the_others_after_a_restart() {
    let (mut fixture, [owner, stand_in, third]) = with_pending_write().await;
    fixture.cluster.withhold(third, is_replica);
    serve_only(&fixture, &[0, 1, 2], &[]).await;
    [owner, stand_in].into_iter().for_each(|index| fixture.kill(index));
    serve_only(&fixture, &[third], &[]).await;
    sleep(FAILOVER_WAIT).await;
    fixture.kill(third);

    fixture = idle_nodes(fixture.restarted_disks(), &fixture.table, false);
    [owner, stand_in].into_iter().for_each(|index| fixture.kill(index));
    fixture.shrink_view_to(&[third]);
    fixture.cluster.resume_tasks(third);
    sleep(FAILOVER_WAIT).await;
    assert_eq!(fixture.cluster.get(third, "k").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
}

#[tokio::test(start_paused = true)]
async fn joiner_does_not_wait_for_members_that_drained_before_it_served() {
    let table = FakeTable::new();
    let mut fixture = idle_nodes(disks(4), &table, false);
    fixture.cluster = start_with_joiner(fixture.cluster).await;
    let states = [(0, MemberState::Draining), (1, MemberState::Draining), (3, MemberState::Joining)];
    let view = fixture.cluster.members_with(&states);
    fixture.cluster.change_all_views(&view);
    sleep(FAILOVER_WAIT).await;
    (0..2).for_each(|index| fixture.kill(index));
    let rest = Members::new(view.iter().skip(2).cloned()).unwrap();
    fixture.cluster.nodes[2..].iter().for_each(|node| node.change_view(rest.clone()).unwrap());
    sleep(HANDOFF_WAIT).await;
    fixture.shrink_view_to(&[2, 3]);
    for number in 0..20 {
        assert_eq!(fixture.get(3, &format!("k{number}")).await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn replicas_on_a_draining_node_are_replaced_before_it_leaves() {
    let (fixture, [owner, stand_in, third]) = with_pending_write().await;
    fixture.disks[third].hold_appends(true);
    drain(&fixture, Some(stand_in)).await;
    let now = Instant::now();
    let leave = async {
        fixture.cluster.nodes[stand_in].drain_records(now, now + FAILOVER_WAIT).await;
        assert!(fixture.holders("k").contains(&(third, fixture.replica_for(owner))));
    };
    tokio::join!(leave, async {
        sleep(HANDOFF_WAIT).await;
        fixture.disks[third].hold_appends(false);
    });
    // Its departure needs no further transfer, which would keep it on the list of members that recoveries wait for.
    fixture.disks[third].hold_appends(true);
    fixture.kill(stand_in);
    fixture.shrink_view_to(&[owner, third]);
    fixture.wait_until_recovered(&[owner.min(third), owner.max(third)]).await;
}

/// A recovery can do without one member only, even if the others had nothing left to flush (H3).
#[tokio::test(start_paused = true)]
async fn nodes_that_drain_together_stay_until_their_successors_have_recovered() {
    let fixture = start_nodes(disks(5), &FakeTable::new(), 5).await;
    let leavers = [0, 1, 2];
    // The leavers first hear of their successors while those are joining.
    fixture.shrink_view_to(&leavers);
    let view = fixture.cluster.members_with(&[(3, MemberState::Joining), (4, MemberState::Joining)]);
    fixture.cluster.change_all_views(&view);
    sleep(FAILOVER_WAIT).await;
    let filters = leavers.map(|index| fixture.cluster.withhold(index, is_fetch));
    serve_only(&fixture, &[0, 1, 2, 3, 4], &[3, 4]).await;
    filters.iter().for_each(|filter| filter.disable());
    let (now, until) = (Instant::now(), Instant::now() + 6 * FAILOVER_WAIT);
    let leave = async |index: usize| {
        fixture.cluster.nodes[index].handed_over().await;
        assert_eq!(fixture.cluster.nodes[index].drain_records(now, until).await, 0);
        fixture.kill(index);
    };
    futures_util::future::join_all(leavers.map(leave)).await;
    assert!(Instant::now() < until);
    fixture.shrink_view_to(&[3, 4]);
    for number in 0..20 {
        assert_eq!(fixture.get(3, &format!("k{number}")).await, None);
    }
}

/// The successor has crashed, so the other draining nodes ran out of time and still have their records.
#[tokio::test(start_paused = true)]
async fn draining_node_waits_after_a_restart_for_those_that_stopped_before_it() {
    let fixture = start_nodes(disks(4), &FakeTable::new(), 4).await;
    serve_only(&fixture, &[0, 1, 2, 3], &[0, 1, 2]).await;
    let ([owner, stand_in, last], successor) = (fixture.cluster.roles("k"), 3);
    fixture.put(owner, "k", "new").await.unwrap();
    fixture.disks[last].reject_appends(Some(disk_full_error()));
    serve_only(&fixture, &[0, 1, 2, 3], &[owner, stand_in]).await;
    fixture.kill(successor);
    serve_only(&fixture, &[0, 1, 2, 3], &[successor]).await;
    [owner, stand_in].into_iter().for_each(|index| fixture.kill(index));
    serve_only(&fixture, &[last, successor], &[successor]).await;
    sleep(FAILOVER_WAIT).await;
    fixture.kill(last);

    let fixture = idle_nodes(fixture.restarted_disks(), &fixture.table, false);
    [owner, stand_in].into_iter().for_each(|index| fixture.kill(index));
    serve_only(&fixture, &[last, successor], &[last]).await;
    fixture.cluster.resume_tasks(last);
    sleep(2 * FAILOVER_WAIT).await;
    assert_eq!(fixture.cluster.get(last, "k").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
}
