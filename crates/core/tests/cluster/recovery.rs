//! Tests of write-behind recovery when slots move, members leave or owners pause mid-step. No acknowledged record may
//! be lost or flushed over a newer one (B4, B5).

use larder_core::{
    Change, ErrorKind, MemberState, Value, Version,
    behind::{FetchCursor, Holder, Record, Records, RecordsCall, RecordsOp, RecordsReply, SentRecord},
    claim::{SlotCall, SlotReply, SlotRequest},
    group::WriteOptions,
    peer::{Condition, WriteOp},
    testing::fake_records::FakeRecords,
    version::HybridTime,
};
use tokio::time::{Instant, sleep};

use super::{
    behind::{WriteBehindCluster, some},
    handoff::{members_with_states, start_with_joiner, wait_until_settled},
    leases::make_hot,
    message_filter::MessageFilter,
    replicated::{disks, start_nodes, start_static_nodes, three_nodes},
    *,
};

/// Enough simulated time for connected nodes to hand off slots and records.
const HANDOFF_WAIT: Duration = Duration::from_millis(300);

/// Enough simulated time for nodes to replace an unresponsive member.
const FAILOVER_WAIT: Duration = Duration::from_secs(10);

/// Starts three nodes with the unflushed write `k = old`. Also returns the indexes of the key's owner, its stand-in and
/// the third node.
async fn with_pending_write() -> (WriteBehindCluster, [usize; 3]) {
    let fixture = three_nodes().await;
    let roles = [fixture.cluster.owner("k"), fixture.cluster.stand_in("k"), fixture.cluster.third_node("k")];
    fixture.put(roles[0], "k", "old").await.unwrap();
    sleep(HANDOFF_WAIT).await;
    (fixture, roles)
}

/// Gives every node a view in which the given node, if any, is draining.
async fn drain(fixture: &WriteBehindCluster, index: Option<usize>) {
    let draining = index.map(|index| (index, MemberState::Draining));
    for node in &fixture.cluster.nodes {
        node.change_view(members_with_states(&fixture.cluster, draining.as_slice())).unwrap();
    }
    wait_until_settled(&fixture.cluster).await;
    sleep(HANDOFF_WAIT).await;
}

/// Gives the `present` nodes a view of themselves in which all but the `serving` ones are draining.
async fn serve_only(fixture: &WriteBehindCluster, present: &[usize], serving: &[usize]) {
    let nodes = &fixture.cluster.nodes;
    let draining = present.iter().filter(|index| !serving.contains(index));
    let states: Vec<_> = draining.map(|index| (*index, MemberState::Draining)).collect();
    let all = members_with_states(&fixture.cluster, &states);
    let listed = all.iter().filter(|member| present.iter().any(|index| *nodes[*index].name() == member.name));
    let view = Members::new(listed.cloned()).unwrap();
    for index in present {
        nodes[*index].change_view(view.clone()).unwrap();
    }
    sleep(HANDOFF_WAIT).await;
}

fn open_group(fixture: &WriteBehindCluster, index: usize, name: &str) -> Result<Group, Error> {
    let origin = Arc::new(fixture.table.clone());
    fixture.cluster.nodes[index].open_group_behind(name, GroupConfig::default(), origin.clone(), origin, Duration::ZERO)
}

fn disk_full_error() -> Error {
    Error::new(ErrorKind::Overloaded, "the disk is full")
}

fn reconnect(fixture: &WriteBehindCluster, index: usize) {
    let node = &fixture.cluster.nodes[index];
    fixture.cluster.network.add(node.name().clone(), node.service(Protocol::Grpc));
}

fn resume(fixture: &mut WriteBehindCluster, index: usize) {
    reconnect(fixture, index);
    fixture.cluster.claim_tasks[index] =
        tokio::spawn(fixture.cluster.nodes[index].clone().claim_slots()).abort_handle();
}

/// Pauses the owner with `k = old` unflushed. The other nodes replace it and flush `k = new`.
async fn with_replaced_owner() -> (WriteBehindCluster, [usize; 3]) {
    let (fixture, [owner, stand_in, third]) = with_pending_write().await;
    fixture.kill(owner);
    fixture.shrink_view_to(&[stand_in, third]);
    sleep(FAILOVER_WAIT).await;
    fixture.put(stand_in, "k", "new").await.unwrap();
    fixture.flush_all(&[stand_in]).await;
    (fixture, [owner, stand_in, third])
}

#[tokio::test(start_paused = true)]
async fn slot_that_moves_during_takeover_is_flushed_by_only_one_node() {
    let (fixture, [owner, stand_in, _]) = with_pending_write().await;
    let takeover = fixture.disks[stand_in].hold_next_discard();
    drain(&fixture, Some(owner)).await;
    drain(&fixture, None).await;
    drop(takeover);
    sleep(HANDOFF_WAIT).await;
    assert_eq!(fixture.records(stand_in, "k")[0].holder, fixture.replica_for(owner));
    assert_eq!(fixture.disks[stand_in].flush().await.unwrap(), 0);
    assert_eq!(fixture.disks[owner].flush().await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn retried_takeover_does_not_complete_a_later_recovery() {
    let (fixture, [owner, stand_in, _]) = with_pending_write().await;
    let takeover = fixture.disks[stand_in].hold_next_discard();
    drain(&fixture, Some(owner)).await;
    drain(&fixture, None).await;
    fixture.disks[stand_in].reject_appends(Some(disk_full_error()));
    fixture.put(owner, "k", "new").await.unwrap();
    drain(&fixture, Some(owner)).await;
    takeover.send(disk_full_error()).unwrap();
    sleep(FAILOVER_WAIT).await;
    assert_eq!(fixture.disks[stand_in].flush().await.unwrap(), 0, "it lacks the newest record");
    fixture.disks[stand_in].reject_appends(None);
    sleep(FAILOVER_WAIT).await;
    fixture.flush_all(&[stand_in]).await;
    assert_eq!(fixture.table.row("k"), some("new"));
}

#[tokio::test(start_paused = true)]
async fn a_node_stops_dropping_records_when_their_slots_come_back() {
    let fixture = three_nodes().await;
    let is_on_first_node = |key: &String| fixture.cluster.owner(key) == 0;
    let keys: Vec<String> = (0..).map(|number| format!("k{number}")).filter(is_on_first_node).take(30).collect();
    for key in &keys {
        fixture.put(0, key, "x").await.unwrap();
    }
    let first_page = fixture.disks[0].hold_next_discard();
    drain(&fixture, Some(0)).await;
    drain(&fixture, None).await;
    drop(first_page);
    sleep(HANDOFF_WAIT).await;
    assert_eq!(fixture.disks[0].flush().await.unwrap(), keys.len());
}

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
    MessageFilter::install(&fixture.cluster, owner, |call| matches!(call, SlotCall::Records(_)));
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
async fn paused_owner_does_not_flush_over_its_successors_writes() {
    for saw_removal in [false, true] {
        let (fixture, [owner, stand_in, third]) = with_replaced_owner().await;
        if saw_removal {
            let others = [stand_in, third].map(|index| fixture.cluster.nodes[index].name().to_string());
            fixture.cluster.nodes[owner].change_view(members(&others)).unwrap();
        }
        // The flusher's timer is the first to fire.
        drop(fixture.cluster.groups[owner].origin_turn().await);
        fixture.flush_all(&[owner]).await;
        assert_eq!(fixture.table.row("k"), some("new"), "owner saw its removal: {saw_removal}");
    }
}

#[tokio::test(start_paused = true)]
async fn replaced_owner_does_not_confirm_its_old_records_as_pending() {
    let (mut fixture, [owner, stand_in, third]) = with_replaced_owner().await;
    fixture.disks.iter().for_each(FakeRecords::forget_marks);
    resume(&mut fixture, owner);
    drain(&fixture, Some(owner)).await;
    sleep(FAILOVER_WAIT).await;
    fixture.flush_all(&[stand_in, third]).await;
    assert_eq!((fixture.table.row("k"), fixture.dead_letters()), (some("new"), vec![(stand_in, "k".to_owned())]));
}

#[tokio::test(start_paused = true)]
async fn previous_owner_dead_letters_records_older_than_its_own_horizon() {
    let (fixture, [owner, stand_in, third]) = with_replaced_owner().await;
    fixture.disks[stand_in].forget_marks();
    // The previous owner has received its successor's horizon, and the other two nodes never return.
    fixture.disks[owner].raise_horizon("g".into(), fixture.disks[stand_in].horizon("g")).await.unwrap();
    [stand_in, third].into_iter().for_each(|index| fixture.kill(index));
    let restarted = start_nodes(fixture.disks.iter().map(FakeRecords::restarted).collect(), &fixture.table, 0).await;
    drop(tokio::spawn(restarted.cluster.nodes[owner].clone().claim_slots()));
    restarted.shrink_view_to(&[owner]);
    sleep(FAILOVER_WAIT).await;
    assert_eq!(restarted.cluster.nodes[owner].take_over_records().without.len(), 2);
    sleep(HANDOFF_WAIT).await;
    restarted.flush_all(&[owner]).await;
    assert_eq!((restarted.table.row("k"), restarted.dead_letters()), (some("new"), vec![(owner, "k".to_owned())]));
}

#[tokio::test(start_paused = true)]
async fn static_cluster_restart_keeps_pending_writes_older_than_the_horizon() {
    let (fixture, [owner, ..]) = with_pending_write().await;
    fixture.disks[owner].clear_flush_queue();
    fixture.advance_horizon(&[0, 1, 2]).await;
    // This write substitutes for the clock reservation that a real node stores in its journal.
    let is_on_owner = |key: &String| fixture.cluster.owner(key) == owner;
    let last = (0..).map(|number| format!("last{number}")).find(is_on_owner).unwrap();
    fixture.put(owner, &last, "x").await.unwrap();
    let restarted =
        start_static_nodes(fixture.disks.iter().map(FakeRecords::restarted).collect(), &fixture.table).await;
    sleep(FAILOVER_WAIT).await;
    assert_eq!(restarted.dead_letters(), []);
    assert_eq!(restarted.records(owner, "k")[0].holder, Holder::Owner);
    restarted.flush_all(&[owner]).await;
    assert_eq!(restarted.table.row("k"), some("old"));
}

#[tokio::test(start_paused = true)]
async fn stand_in_does_not_serve_a_replica_whose_flush_mark_it_missed() {
    let (fixture, [owner, stand_in, _]) = with_pending_write().await;
    fixture.cluster.kill(stand_in);
    fixture.put(owner, "k", "new").await.unwrap();
    fixture.flush_all(&[owner]).await;
    fixture.disks.iter().for_each(FakeRecords::forget_marks);
    reconnect(&fixture, stand_in);
    sleep(FAILOVER_WAIT).await;
    fixture.kill(owner);
    assert_eq!(fixture.cluster.get(stand_in, "k").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
}

#[tokio::test(start_paused = true)]
async fn paused_owner_recovers_writes_acknowledged_by_its_dead_successor() {
    let (mut fixture, [owner, stand_in, third]) = with_pending_write().await;
    fixture.kill(owner);
    fixture.shrink_view_to(&[stand_in, third]);
    sleep(FAILOVER_WAIT).await;
    fixture.put(stand_in, "k", "new").await.unwrap();
    fixture.kill(stand_in);
    resume(&mut fixture, owner);
    fixture.shrink_view_to(&[owner, third]);
    sleep(FAILOVER_WAIT).await;
    assert_eq!(text(&fixture.cluster.get(owner, "k").await.unwrap()), "new");
}

#[tokio::test(start_paused = true)]
async fn paused_owner_does_not_flush_over_its_dead_successors_writes() {
    let (fixture, [owner, stand_in, third]) = with_replaced_owner().await;
    fixture.kill(stand_in);
    // Delay the flush mark of the newer write.
    MessageFilter::install(&fixture.cluster, third, |call| matches!(call, SlotCall::Records(_)));
    drop(fixture.cluster.groups[owner].origin_turn().await);
    fixture.flush_all(&[owner]).await;
    assert_eq!(fixture.table.row("k"), some("new"));
}

#[tokio::test(start_paused = true)]
async fn late_page_of_a_superseded_recovery_does_not_demote_records() {
    let (fixture, all @ [_, stand_in, third]) = with_pending_write().await;
    let page = MessageFilter::install(&fixture.cluster, stand_in, |_| false).hold_next_page();
    serve_only(&fixture, &all, &[third]).await;
    // The key's slot leaves and returns, while other slots of the first recovery stay.
    serve_only(&fixture, &all, &[third, stand_in]).await;
    serve_only(&fixture, &all, &[third]).await;
    assert_eq!(fixture.records(third, "k")[0].holder, Holder::Owner);
    page.send(()).unwrap();
    sleep(HANDOFF_WAIT).await;
    assert_eq!(fixture.records(third, "k")[0].holder, Holder::Owner, "the late page demoted the record");
}

#[tokio::test(start_paused = true)]
async fn late_recovery_does_not_start_flushes_under_a_later_term() {
    let (fixture, all) = (start_nodes(disks(2), &FakeTable::new(), 2).await, [0, 1]);
    let second = all.map(|index| open_group(&fixture, index, "h").unwrap());
    // Once both groups are past their startup recovery, they share the later ones.
    sleep(HANDOFF_WAIT).await;
    serve_only(&fixture, &all, &[0]).await;
    second[0].put("k", Value::from("x"), None, Condition::Always, TIMEOUT).await.unwrap();
    let first_group = fixture.disks[1].hold_next_take_up();
    serve_only(&fixture, &all, &[1]).await;
    serve_only(&fixture, &all, &[0]).await;
    let later_recovery = fixture.disks[1].hold_next_discard();
    serve_only(&fixture, &all, &[1]).await;
    first_group.send(()).unwrap();
    sleep(HANDOFF_WAIT).await;
    assert_eq!(fixture.disks[1].flush().await.unwrap(), 0, "the record's age has not been checked");
    drop(later_recovery);
    sleep(HANDOFF_WAIT).await;
    assert_eq!(fixture.disks[1].flush().await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn slot_that_is_claimed_after_its_grace_period_is_no_longer_flushed() {
    let (fixture, all @ [owner, stand_in, third]) = with_pending_write().await;
    MessageFilter::install(&fixture.cluster, owner, |call| matches!(call, SlotCall::Records(_)));
    let draining = members_with_states(&fixture.cluster, &[(owner, MemberState::Draining)]);
    fixture.cluster.nodes[owner].change_view(draining).unwrap();
    sleep(2 * GroupConfig::default().hot_lease).await;
    serve_only(&fixture, &all, &[stand_in, third]).await;
    sleep(2 * FAILOVER_WAIT).await;
    fixture.put(stand_in, "k", "new").await.unwrap();
    fixture.flush_all(&[stand_in, owner]).await;
    assert_eq!(fixture.table.row("k"), some("new"));
}

#[tokio::test(start_paused = true)]
async fn opening_a_group_twice_does_not_restart_its_recovery() {
    let (fixture, [owner, ..]) = with_pending_write().await;
    fixture.disks[owner].clear_flush_queue();
    fixture.advance_horizon(&[0, 1, 2]).await;
    assert_eq!(open_group(&fixture, owner, "g").map(drop).unwrap_err().kind(), ErrorKind::Invalid);
    sleep(FAILOVER_WAIT).await;
    assert_eq!(fixture.dead_letters(), []);
}

#[tokio::test(start_paused = true)]
async fn static_node_distrusts_its_old_records_after_an_interrupted_start() {
    let (fixture, [owner, ..]) = with_replaced_owner().await;
    fixture.disks.iter().for_each(FakeRecords::forget_marks);
    // The first start stores the members' horizon, but never reaches the age check.
    interrupt_start(&fixture, owner).await;
    assert_eq!(fixture.records(owner, "k").len(), 1);
    let second = start_static_nodes(restarted_disks(&fixture), &fixture.table).await;
    sleep(FAILOVER_WAIT).await;
    second.flush_all(&[owner]).await;
    assert_eq!((second.table.row("k"), second.dead_letters()), (some("new"), vec![(owner, "k".to_owned())]));
    assert_eq!(second.disks[owner].members().unwrap().len(), 3, "the next start trusts the journal again");
}

fn restarted_disks(fixture: &WriteBehindCluster) -> Vec<FakeRecords> {
    fixture.disks.iter().map(FakeRecords::restarted).collect()
}

/// Advances a journal's timestamp past every version so far, as the clock reservation of a real node does.
async fn reserve_clock(fixture: &WriteBehindCluster, disk: &FakeRecords) {
    sleep(HANDOFF_WAIT).await;
    disk.raise_horizon("unused".into(), fixture.cluster.nodes[0].identity().next_version()).await.unwrap();
}

/// Starts the nodes with a static list, and stops them before `owner` has checked the age of its records.
async fn interrupt_start(fixture: &WriteBehindCluster, owner: usize) {
    let disks = restarted_disks(fixture);
    let _takeover = disks[owner].hold_next_discard();
    let run = start_static_nodes(disks, &fixture.table).await;
    sleep(HANDOFF_WAIT).await;
    (0..3).for_each(|index| run.kill(index));
    run.disks.iter().for_each(|disk| disk.fail(disk_full_error()));
}

/// Starts the nodes with a static list and lets `owner` flush. Returns the origin's row and the number of dead letters.
async fn restart_and_flush(fixture: &WriteBehindCluster, owner: usize) -> (Option<String>, usize) {
    let run = start_static_nodes(restarted_disks(fixture), &fixture.table).await;
    sleep(FAILOVER_WAIT).await;
    run.flush_all(&[owner]).await;
    (run.table.row("k"), run.dead_letters().len())
}

#[tokio::test(start_paused = true)]
async fn static_node_does_not_flush_a_stale_record_after_a_run_that_only_reserved_its_clock() {
    let (fixture, [owner, ..]) = with_replaced_owner().await;
    fixture.disks.iter().for_each(FakeRecords::forget_marks);
    reserve_clock(&fixture, &fixture.disks[owner].restarted()).await;
    assert_eq!(restart_and_flush(&fixture, owner).await, (some("new"), 1));
}

#[tokio::test(start_paused = true)]
async fn horizon_stored_by_an_interrupted_start_counts_without_its_sender() {
    let (fixture, [owner, stand_in, third]) = with_replaced_owner().await;
    fixture.disks.iter().for_each(FakeRecords::forget_marks);
    interrupt_start(&fixture, owner).await;
    let (network, config) = (FakeNetwork::with_claims(), GroupConfig::default());
    let run = WriteBehindCluster::with_membership(&network, restarted_disks(&fixture), &config, &fixture.table, true);
    [stand_in, third].into_iter().for_each(|index| run.kill(index));
    drop(tokio::spawn(run.cluster.nodes[owner].clone().claim_slots()));
    sleep(FAILOVER_WAIT).await;
    assert_eq!(run.dead_letters(), [(owner, "k".to_owned())]);
}

/// Earlier releases recorded an interrupted start only by leaving the node off the journal's member list.
#[tokio::test(start_paused = true)]
async fn static_node_that_is_off_its_own_list_stays_in_doubt_until_it_has_recovered() {
    let (fixture, [owner, ..]) = with_replaced_owner().await;
    fixture.disks.iter().for_each(FakeRecords::forget_marks);
    let (disk, me) = (&fixture.disks[owner], fixture.cluster.nodes[owner].name());
    reserve_clock(&fixture, disk).await;
    disk.remember_members(disk.members().unwrap().into_iter().filter(|name| name != me).collect()).await.unwrap();
    interrupt_start(&fixture, owner).await;
    assert_eq!(restart_and_flush(&fixture, owner).await, (some("new"), 1));
}

#[tokio::test(start_paused = true)]
async fn interrupted_start_of_a_static_node_keeps_pending_writes_older_than_the_horizon() {
    let (fixture, [owner, ..]) = with_pending_write().await;
    fixture.disks[owner].clear_flush_queue();
    // The horizon passes the record in a later run than the one that wrote it.
    let fixture = start_static_nodes(restarted_disks(&fixture), &fixture.table).await;
    sleep(FAILOVER_WAIT).await;
    fixture.disks[owner].clear_flush_queue();
    fixture.advance_horizon(&[0, 1, 2]).await;
    reserve_clock(&fixture, &fixture.disks[owner]).await;
    interrupt_start(&fixture, owner).await;
    assert_eq!(restart_and_flush(&fixture, owner).await, (some("old"), 0));
}

#[tokio::test(start_paused = true)]
async fn replaced_owners_entries_stay_distrusted_when_the_claimers_view_flaps() {
    for is_redirected in [false, true] {
        let (mut fixture, all @ [owner, stand_in, third]) = with_replaced_owner().await;
        resume(&mut fixture, owner);
        let claims = MessageFilter::install(&fixture.cluster, owner, |call| matches!(call, SlotCall::Claim(_)));
        serve_only(&fixture, &all, &[stand_in, third]).await;
        // The successor found the replaced owner itself. The third node learns of it from the successor.
        let (claimer, interim) = if is_redirected { (third, owner) } else { (stand_in, third) };
        serve_only(&fixture, &all, &[claimer]).await;
        for serving in [interim, claimer] {
            let draining = all.into_iter().filter(|index| *index != serving);
            let states: Vec<_> = draining.map(|index| (index, MemberState::Draining)).collect();
            fixture.cluster.nodes[claimer].change_view(members_with_states(&fixture.cluster, &states)).unwrap();
        }
        claims.disable();
        sleep(FAILOVER_WAIT).await;
        assert_eq!(fixture.get(claimer, "k").await, some("new"), "redirected: {is_redirected}");
    }
}

#[tokio::test(start_paused = true)]
async fn replaced_owner_does_not_confirm_old_records_to_a_redirected_claimer() {
    let (mut fixture, all @ [owner, stand_in, third]) = with_replaced_owner().await;
    fixture.disks.iter().for_each(FakeRecords::forget_marks);
    resume(&mut fixture, owner);
    // The successor's own claim is lost, so it redirects the third node to the replaced owner.
    let claims = MessageFilter::install(
        &fixture.cluster,
        owner,
        |call| matches!(call, SlotCall::Claim(claim) if claim.redirected_by.is_none()),
    );
    serve_only(&fixture, &all, &[stand_in, third]).await;
    serve_only(&fixture, &all, &[third]).await;
    claims.disable();
    sleep(FAILOVER_WAIT).await;
    fixture.flush_all(&[third]).await;
    assert_eq!((fixture.table.row("k"), fixture.dead_letters()), (some("new"), vec![(third, "k".to_owned())]));
    assert_eq!(fixture.get(third, "k").await, some("new"), "the replaced owner's cached entry is stale too");
}

#[tokio::test(start_paused = true)]
async fn distrust_of_a_replaced_owner_does_not_fall_on_the_node_that_took_over_from_it() {
    let (mut fixture, all @ [owner, stand_in, third]) = with_replaced_owner().await;
    resume(&mut fixture, owner);
    let claims = MessageFilter::install(&fixture.cluster, owner, |call| matches!(call, SlotCall::Claim(_)));
    serve_only(&fixture, &all, &[stand_in, third]).await;
    serve_only(&fixture, &all, &[third]).await;
    claims.disable();
    sleep(FAILOVER_WAIT).await;
    assert_eq!(fixture.get(third, "k").await, some("new"));
    let loads = || fixture.cluster.groups[stand_in].stats().loads.of(larder_core::stats::Source::Origin).sum();
    let before = loads();
    serve_only(&fixture, &all, &[stand_in]).await;
    assert_eq!((fixture.get(stand_in, "k").await, loads()), (some("new"), before), "the entry was handed over");
}

#[tokio::test(start_paused = true)]
async fn claimer_that_is_redirected_to_a_replaced_owner_waits_out_its_successors_leases() {
    let mut fixture = start_nodes(disks(4), &FakeTable::new(), 4).await;
    let (owner, successor) = (fixture.cluster.owner("k"), fixture.cluster.stand_in("k"));
    let others: Vec<usize> = (0..4).filter(|index| ![owner, successor].contains(index)).collect();
    let all @ [_, _, claimer, reader] = [owner, successor, others[0], others[1]];
    fixture.kill(owner);
    serve_only(&fixture, &all[1..], &[successor]).await;
    sleep(FAILOVER_WAIT).await;
    fixture.put(successor, "k", "old").await.unwrap();
    make_hot(&fixture.cluster, "k", &[reader]).await;
    resume(&mut fixture, owner);
    let is_direct = |call: &SlotCall| matches!(call, SlotCall::Claim(claim) if claim.redirected_by.is_none());
    MessageFilter::install(&fixture.cluster, owner, is_direct);
    serve_only(&fixture, &all, &[successor]).await;
    serve_only(&fixture, &all, &[claimer]).await;
    fixture.put(claimer, "k", "new").await.unwrap();
    assert_eq!(fixture.get(reader, "k").await, some("new"));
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
    MessageFilter::install(&fixture.cluster, owner, |call| matches!(call, SlotCall::Records(_)));
    serve_only(&fixture, &present, &[next]).await;
    serve_only(&fixture, &present, &[last]).await;
    fixture.kill(owner);
    sleep(4 * FAILOVER_WAIT).await;
    assert_eq!(fixture.cluster.get(last, "k").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
}

/// A node without peers acknowledges writes from one disk.
#[tokio::test(start_paused = true)]
async fn newcomer_waits_for_the_member_that_served_alone() {
    let alone = start_static_nodes(disks(1), &FakeTable::new()).await;
    let pair = Cluster::without_origin(2);
    let key = (0..).map(|number| format!("k{number}")).find(|key| pair.owner(key) == 1).unwrap();
    alone.table.set(&key, "old");
    alone.put(0, &key, "new").await.unwrap();
    let start_newcomer = async |disk| {
        let (network, disks) = (FakeNetwork::with_claims(), vec![alone.disks[0].restarted(), disk]);
        let run = WriteBehindCluster::with_membership(&network, disks, &GroupConfig::default(), &alone.table, true);
        run.kill(0);
        drop(tokio::spawn(run.cluster.nodes[1].clone().claim_slots()));
        sleep(FAILOVER_WAIT).await;
        assert_eq!(run.cluster.get(1, &key).await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
        run
    };
    // A restart does not end the wait.
    let first = start_newcomer(FakeRecords::new()).await;
    let run = start_newcomer(first.disks[1].restarted()).await;
    reconnect(&run, 0);
    drop(tokio::spawn(run.cluster.nodes[0].clone().claim_slots()));
    run.wait_for_value(1, &key, Some("new")).await;
    run.flush_all(&[1]).await;
    assert_eq!(run.table.row(&key), some("new"));
}

/// The only node is replaced, and has flushed its writes and left before its successor serves.
#[tokio::test(start_paused = true)]
async fn newcomer_does_not_wait_for_a_lone_member_that_left() {
    let fixture =
        WriteBehindCluster::new(&FakeNetwork::with_claims(), disks(2), &GroupConfig::default(), &FakeTable::new());
    let cluster = &fixture.cluster;
    fixture.table.set("k", "flushed");
    let view = members_with_states(cluster, &[(1, MemberState::Joining)]);
    cluster.nodes.iter().for_each(|node| node.change_view(view.clone()).unwrap());
    sleep(HANDOFF_WAIT).await;
    fixture.kill(0);
    drop(tokio::spawn(cluster.nodes[1].clone().claim_slots()));
    fixture.shrink_view_to(&[1]);
    sleep(FAILOVER_WAIT).await;
    assert_eq!(text(&cluster.get(1, "k").await.unwrap()), "flushed");
}

#[tokio::test(start_paused = true)]
async fn newcomer_asks_a_lone_member_again_after_a_failed_fetch() {
    for all in [&[0, 1][..], &[0, 1, 2]] {
        let (network, table) = (FakeNetwork::with_claims(), FakeTable::new());
        let fixture = WriteBehindCluster::new(&network, disks(all.len()), &GroupConfig::default(), &table);
        let cluster = &fixture.cluster;
        let key = (0..).map(|number| format!("k{number}")).find(|key| cluster.owner(key) == 1).unwrap();
        fixture.shrink_view_to(&[0]);
        drop(tokio::spawn(cluster.nodes[0].clone().claim_slots()));
        sleep(FAILOVER_WAIT).await;
        table.set(&key, "old");
        fixture.put(0, &key, "new").await.unwrap();
        let is_replica =
            |it: &SlotCall| matches!(it, SlotCall::Records(RecordsCall { op: RecordsOp::Replicate { .. }, .. }));
        let mut filters: Vec<_> =
            (1..all.len()).map(|index| MessageFilter::install(cluster, index, is_replica)).collect();
        filters.push(MessageFilter::install(cluster, 0, |it| matches!(it, SlotCall::Records(_))));
        fixture.shrink_view_to(all);
        cluster.nodes[1..].iter().for_each(|node| drop(tokio::spawn(node.clone().claim_slots())));
        sleep(2 * FAILOVER_WAIT).await;
        filters.iter().for_each(|filter| filter.disable());
        sleep(2 * FAILOVER_WAIT).await;
        fixture.flush_all(all).await;
        assert_eq!(table.row(&key), some("new"), "{all:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn joiner_waits_for_the_owners_if_all_of_them_have_died() {
    let (network, table) = (FakeNetwork::with_claims(), FakeTable::new());
    let mut fixture = WriteBehindCluster::new(&network, disks(3), &GroupConfig::default(), &table);
    fixture.cluster = start_with_joiner(fixture.cluster).await;
    fixture.put(0, "k", "new").await.unwrap();
    let view = members_with_states(&fixture.cluster, &[(2, MemberState::Joining)]);
    (0..2).for_each(|index| fixture.kill(index));
    for dead in 1..=2 {
        fixture.cluster.nodes[2].change_view(Members::new(view.iter().skip(dead).cloned()).unwrap()).unwrap();
        sleep(HANDOFF_WAIT).await;
    }
    fixture.shrink_view_to(&[2]);
    sleep(FAILOVER_WAIT).await;
    assert_eq!(fixture.cluster.get(2, "k").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
}

#[tokio::test(start_paused = true)]
async fn joiner_does_not_wait_for_members_that_drained_before_it_served() {
    let (network, table) = (FakeNetwork::with_claims(), FakeTable::new());
    let mut fixture = WriteBehindCluster::new(&network, disks(4), &GroupConfig::default(), &table);
    fixture.cluster = start_with_joiner(fixture.cluster).await;
    let states = [(0, MemberState::Draining), (1, MemberState::Draining), (3, MemberState::Joining)];
    let view = members_with_states(&fixture.cluster, &states);
    fixture.cluster.nodes.iter().for_each(|node| node.change_view(view.clone()).unwrap());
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

#[tokio::test(start_paused = true)]
async fn returning_node_does_not_replicate_a_record_before_it_has_checked_its_age() {
    let (mut fixture, all @ [owner, stand_in, third]) = with_replaced_owner().await;
    fixture.advance_horizon(&[stand_in, third]).await;
    let fetches = MessageFilter::install(&fixture.cluster, stand_in, is_fetch);
    let view = members_with_states(&fixture.cluster, &[]);
    fixture.cluster.nodes[owner] = fixture.cluster.restart(owner, view.clone());
    fixture.disks[owner] = fixture.disks[owner].restarted();
    fixture.cluster.nodes[owner].set_records(Arc::new(fixture.disks[owner].clone()), false).unwrap();
    drop(tokio::spawn(fixture.cluster.nodes[owner].clone().keep_records()));
    fixture.cluster.groups[owner] = open_group(&fixture, owner, "g").unwrap();
    serve_only(&fixture, &all, &all).await;
    // Any view change during the recovery restores replicas.
    serve_only(&fixture, &all, &[owner, stand_in]).await;
    assert_eq!(fixture.holders("k"), [(owner, Holder::Owner)]);
    fetches.disable();
    sleep(2 * FAILOVER_WAIT).await;
    fixture.flush_all(&all).await;
    assert_eq!((fixture.table.row("k"), fixture.dead_letters()), (some("new"), vec![(owner, "k".to_owned())]));
}

#[tokio::test(start_paused = true)]
async fn previous_owner_does_not_vouch_for_the_late_replica_of_a_replaced_node() {
    let (fixture, [owner, stand_in, third]) = with_replaced_owner().await;
    fixture.advance_horizon(&[stand_in, third]).await;
    serve_only(&fixture, &[stand_in, third], &[third]).await;
    send_replica(&fixture, owner, stand_in, fixture.records(owner, "k").remove(0)).await;
    let fetch = RecordsOp::Fetch { slots: std::iter::once(slot("k")).collect(), after: FetchCursor::Start };
    let reply = send(&fixture, third, stand_in, fetch).await;
    let SlotReply::Records(RecordsReply::Page { records, missing, .. }) = reply else { panic!("{reply:?}") };
    assert_eq!((records.len(), missing), (1, vec![fixture.cluster.nodes[stand_in].name().clone()]));
}

/// The joiner's recovery starts while it still purges its stores, because its first claim was refused (B5).
#[tokio::test(start_paused = true)]
async fn pending_record_moves_to_a_joiner_that_was_refused_at_first() {
    let (network, table) = (FakeNetwork::with_claims(), FakeTable::new());
    let fixture = WriteBehindCluster::new(&network, disks(2), &GroupConfig::default(), &table);
    let (joiner, holder) = (fixture.cluster.owner("k"), fixture.cluster.stand_in("k"));
    let start = |index: usize| drop(tokio::spawn(fixture.cluster.nodes[index].clone().claim_slots()));
    fixture.shrink_view_to(&[holder]);
    start(holder);
    sleep(FAILOVER_WAIT).await;
    fixture.put(holder, "k", "waits").await.unwrap();
    fixture.disks[holder].clear_flush_queue();
    fixture.advance_horizon(&[holder]).await;
    start(joiner);
    sleep(HANDOFF_WAIT).await;
    fixture.shrink_view_to(&[0, 1]);
    sleep(FAILOVER_WAIT).await;
    assert_eq!((fixture.get(joiner, "k").await, fixture.dead_letters()), (some("waits"), Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn pending_record_returns_to_an_owner_that_missed_a_confirmation() {
    let (fixture, all @ [owner, ..]) = with_pending_write().await;
    fixture.disks[owner].clear_flush_queue();
    fixture.advance_horizon(&all).await;
    let confirmations = MessageFilter::install(&fixture.cluster, owner, |it| matches!(it, SlotCall::Confirm { .. }));
    drain(&fixture, Some(owner)).await;
    confirmations.disable();
    sleep(FAILOVER_WAIT).await;
    drain(&fixture, None).await;
    assert_eq!((fixture.get(owner, "k").await, fixture.dead_letters()), (some("old"), Vec::new()));
}

fn is_fetch(call: &SlotCall) -> bool {
    matches!(call, SlotCall::Records(RecordsCall { op: RecordsOp::Fetch { .. }, .. }))
}

fn is_forget(call: &SlotCall) -> bool {
    matches!(call, SlotCall::Records(RecordsCall { op: RecordsOp::Forget { .. }, .. }))
}

async fn send_replica(fixture: &WriteBehindCluster, from: usize, to: usize, record: Record) {
    let records = vec![SentRecord { record, large_value_len: 0 }];
    send(fixture, from, to, RecordsOp::Replicate { records, marks: Vec::new(), horizon: Version::ZERO }).await;
}

async fn send(fixture: &WriteBehindCluster, from: usize, to: usize, op: RecordsOp) -> SlotReply {
    let call = SlotCall::Records(RecordsCall { group: "g".into(), op });
    let request = SlotRequest { from: fixture.cluster.nodes[from].name().clone(), incarnation: 1, call };
    fixture.cluster.nodes[to].service(Protocol::Grpc).slots(request).await.unwrap()
}

/// The draining owner's transfer to the next stand-in is slower than the new owner's recovery and replication.
#[tokio::test(start_paused = true)]
async fn late_replica_from_the_previous_owner_does_not_cost_the_new_owner_its_own() {
    let (fixture, [owner, stand_in, third]) = with_pending_write().await;
    let record = fixture.records(owner, "k").remove(0);
    let forgets = MessageFilter::install(&fixture.cluster, third, is_forget);
    drain(&fixture, Some(owner)).await;
    send_replica(&fixture, owner, third, record).await;
    forgets.deliver().await;
    assert_eq!((fixture.records(stand_in, "k").len(), fixture.records(third, "k").len()), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn forget_spares_a_replica_that_its_sender_has_sent_since_the_page_was_read() {
    let (fixture, [owner, stand_in, third]) = with_pending_write().await;
    let (record, page) = (fixture.records(owner, "k").remove(0), fixture.disks[stand_in].hold_next_page());
    let forget = RecordsOp::Forget { slots: std::iter::once(slot("k")).collect() };
    tokio::join!(biased; send(&fixture, third, stand_in, forget), async {
        send_replica(&fixture, third, stand_in, record).await;
        drop(page);
    });
    assert!(fixture.holders("k").contains(&(stand_in, fixture.replica_for(third))));
}

#[tokio::test(start_paused = true)]
async fn late_page_does_not_cost_the_next_owner_a_replica_that_is_still_queued() {
    let (fixture, all @ [owner, stand_in, third]) = with_pending_write().await;
    let pages = [owner, stand_in].map(|index| MessageFilter::install(&fixture.cluster, index, |_| false));
    let [last_page, first_page] = pages.map(|filter| filter.hold_next_page());
    serve_only(&fixture, &all, &[third]).await;
    // The draining owner may have sent a replica ahead.
    fixture.disks[third].discard(vec![fixture.records(owner, "k").remove(0).id]).await.unwrap();
    // The key's slot moves on, and its new owner's replica waits for the disk.
    fixture.disks[third].hold_appends(true);
    let forgets = MessageFilter::install(&fixture.cluster, third, is_forget);
    serve_only(&fixture, &all, &[third, stand_in]).await;
    for page in [first_page, last_page] {
        drop(page);
        run_ready_tasks().await;
    }
    fixture.disks[third].hold_appends(false);
    sleep(HANDOFF_WAIT).await;
    forgets.deliver().await;
    assert_eq!((fixture.records(stand_in, "k").len(), fixture.records(third, "k").len()), (1, 1));
}

/// A recovery can do without one member only, even if the others had nothing left to flush (H3).
#[tokio::test(start_paused = true)]
async fn nodes_that_drain_together_stay_until_their_successors_have_recovered() {
    let fixture = start_nodes(disks(5), &FakeTable::new(), 5).await;
    let leavers = [0, 1, 2];
    // The leavers first hear of their successors while those are joining.
    fixture.shrink_view_to(&leavers);
    let view = members_with_states(&fixture.cluster, &[(3, MemberState::Joining), (4, MemberState::Joining)]);
    fixture.cluster.nodes.iter().for_each(|node| node.change_view(view.clone()).unwrap());
    sleep(FAILOVER_WAIT).await;
    let filters = leavers.map(|index| MessageFilter::install(&fixture.cluster, index, is_fetch));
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

/// The first caller's deadline passes during the recovery (G5).
#[tokio::test(start_paused = true)]
async fn impatient_caller_does_not_fail_others_that_wait_for_a_recovery() {
    let (fixture, all @ [_, stand_in, third]) = with_pending_write().await;
    fixture.cluster.nodes.iter().for_each(|node| node.limit_handoffs(0));
    let page = MessageFilter::install(&fixture.cluster, stand_in, |_| false).hold_next_page();
    serve_only(&fixture, &all, &[third]).await;
    let impatient = async {
        fixture.cluster.groups[third].get("k", Duration::from_millis(10)).await.unwrap_err();
        sleep(HANDOFF_WAIT).await;
        drop(page);
    };
    let patient = async {
        sleep(Duration::from_millis(5)).await;
        fixture.get(third, "k").await
    };
    assert_eq!(tokio::join!(impatient, patient).1, some("old"));
}

/// The peer keeps its view and its replicas while it is paused, so it does not know that it has missed anything.
#[tokio::test(start_paused = true)]
async fn returning_peer_gets_the_flush_marks_from_the_time_when_the_owner_was_alone() {
    let mut fixture = start_nodes(disks(2), &FakeTable::new(), 2).await;
    let (owner, peer) = (fixture.cluster.owner("k"), fixture.cluster.stand_in("k"));
    fixture.put(owner, "k", "old").await.unwrap();
    sleep(FAILOVER_WAIT).await;
    fixture.kill(peer);
    fixture.shrink_view_to(&[owner]);
    sleep(FAILOVER_WAIT).await;
    let newer = fixture.put(owner, "k", "new").await.unwrap();
    fixture.flush_all(&[owner]).await;
    resume(&mut fixture, peer);
    fixture.shrink_view_to(&[0, 1]);
    sleep(FAILOVER_WAIT).await;
    assert_eq!((fixture.disks[peer].flush_mark("g", "k"), fixture.holders("k")), (Some(newer), Vec::new()));
}

/// The node that stores the replica has not seen the drain yet.
#[tokio::test(start_paused = true)]
async fn replica_of_the_new_owner_survives_on_a_node_with_an_outdated_view() {
    let (fixture, [owner, stand_in, third]) = with_pending_write().await;
    send_replica(&fixture, owner, third, fixture.records(owner, "k").remove(0)).await;
    let draining = members_with_states(&fixture.cluster, &[(owner, MemberState::Draining)]);
    [owner, stand_in].iter().for_each(|index| fixture.cluster.nodes[*index].change_view(draining.clone()).unwrap());
    while !fixture.records(owner, "k").is_empty() {
        sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(fixture.records(third, "k").len(), 1);
}

/// A restarted node claims each slot from its stand-in, so it recovers those of a missing one later than the others.
#[tokio::test(start_paused = true)]
async fn static_restart_keeps_old_pending_writes_whose_stand_in_starts_late() {
    let (fixture, [owner, stand_in, third]) = with_pending_write().await;
    fixture.disks[owner].clear_flush_queue();
    fixture.advance_horizon(&[0, 1, 2]).await;
    reserve_clock(&fixture, &fixture.disks[owner]).await;
    let (network, config) = (FakeNetwork::with_claims(), GroupConfig::default());
    let run = WriteBehindCluster::with_membership(&network, restarted_disks(&fixture), &config, &fixture.table, true);
    run.kill(stand_in);
    [owner, third].iter().for_each(|index| drop(tokio::spawn(run.cluster.nodes[*index].clone().claim_slots())));
    sleep(FAILOVER_WAIT).await;
    assert_eq!((run.dead_letters(), run.get(owner, "k").await), (Vec::new(), some("old")));
}

#[tokio::test(start_paused = true)]
async fn new_static_member_still_waits_for_its_peers_after_a_restart() {
    let (fixture, four) = (start_static_nodes(disks(3), &FakeTable::new()).await, Cluster::without_origin(4));
    let key = (0..).map(|number| format!("k{number}")).find(|key| four.owner(key) == 3).unwrap();
    fixture.put(0, &key, "new").await.unwrap();
    let mut disk = FakeRecords::new();
    for _ in 0..2 {
        let (network, disks) = (FakeNetwork::with_claims(), [restarted_disks(&fixture), vec![disk.clone()]].concat());
        let run = WriteBehindCluster::with_membership(&network, disks, &GroupConfig::default(), &fixture.table, true);
        (0..3).for_each(|index| run.kill(index));
        drop(tokio::spawn(run.cluster.nodes[3].clone().claim_slots()));
        sleep(FAILOVER_WAIT).await;
        assert_eq!(run.cluster.get(3, &key).await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
        disk = disk.restarted();
    }
}

#[tokio::test(start_paused = true)]
async fn write_that_starts_alone_is_replicated_if_a_peer_returns_before_its_append_ends() {
    let fixture = start_nodes(disks(2), &FakeTable::new(), 2).await;
    let (owner, peer) = (fixture.cluster.owner("k"), fixture.cluster.stand_in("k"));
    fixture.shrink_view_to(&[owner]);
    sleep(FAILOVER_WAIT).await;
    fixture.disks[owner].hold_appends(true);
    let (written, ()) = tokio::join!(fixture.put(owner, "k", "new"), async {
        run_ready_tasks().await;
        fixture.shrink_view_to(&[0, 1]);
        sleep(4 * HANDOFF_WAIT).await;
        fixture.disks[owner].hold_appends(false);
    });
    written.unwrap();
    assert_eq!(fixture.records(peer, "k").len(), 1);
}

/// The first attempt reached only its owner's disk, and a later write took its place.
#[tokio::test(start_paused = true)]
async fn superseded_record_does_not_make_the_retry_of_its_write_succeed() {
    let (fixture, [owner, stand_in, _]) = with_pending_write().await;
    let id = fixture.records(owner, "k").remove(0).id;
    let earlier = id.place.clone().at(Version::new(HybridTime::from_bits(id.version.reading().to_bits() - 1), 1));
    let orphan = Record::new(earlier, Change::Put(Value::from("first"))).with_idempotency_key("once");
    fixture.disks[owner].append(vec![orphan]).await.unwrap();
    drain(&fixture, Some(owner)).await;
    let options =
        WriteOptions { condition: Condition::IfAbsent, idempotency_key: Some("once".into()), timeout: TIMEOUT };
    let retry =
        fixture.cluster.groups[stand_in].write("k", WriteOp::Put { value: Value::from("first"), ttl: None }, options);
    assert_eq!(retry.await.unwrap_err().kind(), ErrorKind::VersionMismatch);
}
