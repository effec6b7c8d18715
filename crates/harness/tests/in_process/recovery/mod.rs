//! Tests of write-behind recovery when slots move, members leave or owners pause mid-step. No acknowledged record may
//! be lost or flushed over a newer one (B4, B5).

mod leavers;
mod members;
mod replaced_owners;
mod static_restarts;

use larder_core::{
    Change, ErrorKind, MemberState, Value, Version,
    behind::{FetchCursor, Holder, Record, Records, RecordsCall, RecordsOp, RecordsReply},
    claim::{ControlCall, ControlMessage, ControlReply},
    group::WriteOptions,
    peer::{Condition, WriteOp},
    testing::fake_records::FakeRecords,
    version::HybridTime,
};
use tokio::time::{Instant, sleep};

use super::{
    replicated::{disks, idle_nodes, start_nodes, start_static_nodes, three_nodes},
    *,
};

/// Enough simulated time for connected nodes to hand off slots and records.
const HANDOFF_WAIT: Duration = Duration::from_millis(300);

/// Enough simulated time for nodes to replace an unresponsive member.
pub(crate) const FAILOVER_WAIT: Duration = Duration::from_secs(10);

/// Starts three nodes with the unflushed write `k = old`. Also returns the indexes of the key's owner, its stand-in and
/// the third node.
async fn with_pending_write() -> (WriteBehindCluster, [usize; 3]) {
    let fixture = three_nodes().await;
    let roles = fixture.cluster.roles("k");
    fixture.put(roles[0], "k", "old").await.unwrap();
    sleep(HANDOFF_WAIT).await;
    (fixture, roles)
}

/// Gives every node a view in which the given node, if any, is draining.
async fn drain(fixture: &WriteBehindCluster, index: Option<usize>) {
    let draining = index.map(|index| (index, MemberState::Draining));
    fixture.cluster.settle_with_states(draining.as_slice()).await;
    sleep(HANDOFF_WAIT).await;
}

/// Gives the `present` nodes a view of themselves in which all but the `serving` ones are draining.
pub(crate) async fn serve_only(fixture: &WriteBehindCluster, present: &[usize], serving: &[usize]) {
    let nodes = &fixture.cluster.nodes;
    let draining = present.iter().filter(|index| !serving.contains(index));
    let states: Vec<_> = draining.map(|index| (*index, MemberState::Draining)).collect();
    let all = fixture.cluster.members_with(&states);
    let listed = all.iter().filter(|member| present.iter().any(|index| *nodes[*index].name() == member.name));
    let view = Members::new(listed.cloned()).unwrap();
    fixture.cluster.change_views(present, &view);
    sleep(HANDOFF_WAIT).await;
}

fn open_group(fixture: &WriteBehindCluster, index: usize, name: &str) -> Result<Group, Error> {
    let origin = Arc::new(fixture.table.clone());
    fixture.cluster.nodes[index].open_group_behind(name, GroupConfig::default(), origin.clone(), origin, Duration::ZERO)
}

pub(crate) fn disk_full_error() -> Error {
    Error::new(ErrorKind::Overloaded, "the disk is full")
}

fn resume(fixture: &mut WriteBehindCluster, index: usize) {
    fixture.cluster.reconnect(index);
    fixture.cluster.resume_tasks(index);
    fixture.record_tasks[index].abort();
    fixture.record_tasks[index] = tokio::spawn(fixture.cluster.nodes[index].clone().keep_records()).abort_handle();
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
async fn previous_owner_dead_letters_records_older_than_its_own_horizon() {
    let (fixture, [owner, stand_in, third]) = with_replaced_owner().await;
    fixture.disks[stand_in].forget_marks();
    // The previous owner has received its successor's horizon, and the other two nodes never return.
    fixture.disks[owner].raise_horizon("g".into(), fixture.disks[stand_in].horizon("g")).await.unwrap();
    [stand_in, third].into_iter().for_each(|index| fixture.kill(index));
    let restarted = start_nodes(fixture.restarted_disks(), &fixture.table, 0).await;
    restarted.cluster.resume_tasks(owner);
    restarted.shrink_view_to(&[owner]);
    sleep(FAILOVER_WAIT).await;
    assert_eq!(restarted.cluster.nodes[owner].take_over_records().without.len(), 2);
    sleep(HANDOFF_WAIT).await;
    restarted.flush_all(&[owner]).await;
    assert_eq!((restarted.table.row("k"), restarted.dead_letters()), (some("new"), vec![(owner, "k".to_owned())]));
}

#[tokio::test(start_paused = true)]
async fn stand_in_does_not_serve_a_replica_whose_flush_mark_it_missed() {
    let (fixture, [owner, stand_in, _]) = with_pending_write().await;
    fixture.cluster.block(stand_in);
    fixture.put(owner, "k", "new").await.unwrap();
    fixture.flush_all(&[owner]).await;
    fixture.disks.iter().for_each(FakeRecords::forget_marks);
    fixture.cluster.reconnect(stand_in);
    sleep(FAILOVER_WAIT).await;
    fixture.kill(owner);
    assert_eq!(fixture.cluster.get(stand_in, "k").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
}

#[tokio::test(start_paused = true)]
async fn late_page_of_a_superseded_recovery_does_not_demote_records() {
    let (fixture, all @ [_, stand_in, third]) = with_pending_write().await;
    let page = fixture.cluster.withhold(stand_in, |_| false).hold_next_page();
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
    fixture.cluster.withhold(owner, is_records);
    let draining = fixture.cluster.members_with(&[(owner, MemberState::Draining)]);
    fixture.cluster.change_views(&[owner], &draining);
    sleep(2 * GroupConfig::default().hot_lease).await;
    serve_only(&fixture, &all, &[stand_in, third]).await;
    // The new owner gives up on the fetch once the previous one is removed.
    fixture.shrink_view_to(&[stand_in, third]);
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

/// The joiner's recovery starts while it still purges its stores, because its first claim was refused (B5).
#[tokio::test(start_paused = true)]
async fn pending_record_moves_to_a_joiner_that_was_refused_at_first() {
    let table = FakeTable::new();
    let fixture = idle_nodes(disks(2), &table, false);
    let (joiner, holder) = (fixture.cluster.owner("k"), fixture.cluster.stand_in("k"));
    let start = |index: usize| drop(fixture.cluster.resume_tasks(index));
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
    let confirmations = fixture.cluster.withhold(owner, |it| matches!(it, ControlCall::Confirm { .. }));
    drain(&fixture, Some(owner)).await;
    confirmations.disable();
    sleep(FAILOVER_WAIT).await;
    drain(&fixture, None).await;
    assert_eq!((fixture.get(owner, "k").await, fixture.dead_letters()), (some("old"), Vec::new()));
}

fn is_records(call: &ControlCall) -> bool {
    matches!(call, ControlCall::Records(_))
}

fn is_replica(call: &ControlCall) -> bool {
    matches!(call, ControlCall::Records(RecordsCall { op: RecordsOp::Replicate { .. }, .. }))
}

fn is_fetch(call: &ControlCall) -> bool {
    matches!(call, ControlCall::Records(RecordsCall { op: RecordsOp::Fetch { .. }, .. }))
}

pub(crate) fn is_forget(call: &ControlCall) -> bool {
    matches!(call, ControlCall::Records(RecordsCall { op: RecordsOp::Forget { .. }, .. }))
}

async fn send_replica(fixture: &WriteBehindCluster, from: usize, to: usize, record: Record) {
    let records = vec![record];
    send(fixture, from, to, RecordsOp::Replicate { records, marks: Vec::new(), horizon: Version::ZERO }).await;
}

async fn send(fixture: &WriteBehindCluster, from: usize, to: usize, op: RecordsOp) -> ControlReply {
    let call = ControlCall::Records(RecordsCall { group: "g".into(), op });
    let request = ControlMessage::new(fixture.cluster.nodes[from].name().clone(), 1, call);
    fixture.cluster.nodes[to].service(Protocol::Grpc).control(request).await.unwrap()
}

/// The draining owner's transfer to the next stand-in is slower than the new owner's recovery and replication.
#[tokio::test(start_paused = true)]
async fn late_replica_from_the_previous_owner_does_not_cost_the_new_owner_its_own() {
    let (fixture, [owner, stand_in, third]) = with_pending_write().await;
    let record = fixture.records(owner, "k").remove(0);
    let forgets = fixture.cluster.withhold(third, is_forget);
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
    let pages = [owner, stand_in].map(|index| fixture.cluster.withhold(index, |_| false));
    let [last_page, first_page] = pages.map(|filter| filter.hold_next_page());
    serve_only(&fixture, &all, &[third]).await;
    // The draining owner may have sent a replica ahead.
    fixture.disks[third].discard(vec![fixture.records(owner, "k").remove(0).id]).await.unwrap();
    // The key's slot moves on, and its new owner's replica waits for the disk.
    fixture.disks[third].hold_appends(true);
    let forgets = fixture.cluster.withhold(third, is_forget);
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

/// The first caller's deadline passes during the recovery (G5).
#[tokio::test(start_paused = true)]
async fn impatient_caller_does_not_fail_others_that_wait_for_a_recovery() {
    let (fixture, all @ [_, stand_in, third]) = with_pending_write().await;
    fixture.cluster.nodes.iter().for_each(|node| node.limit_handoffs(0));
    let page = fixture.cluster.withhold(stand_in, |_| false).hold_next_page();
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
    let draining = fixture.cluster.members_with(&[(owner, MemberState::Draining)]);
    fixture.cluster.change_views(&[owner, stand_in], &draining);
    while !fixture.records(owner, "k").is_empty() {
        sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(fixture.records(third, "k").len(), 1);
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
