//! Tests of write-behind recovery when slots move, members leave or owners pause mid-step. No acknowledged record may
//! be lost or flushed over a newer one (B4, B5).

mod leavers;
mod members;
mod replaced_owners;
mod static_restarts;

use larder_core::{
    Change,
    behind::{Holder, Record, Records, RecordsCall, RecordsOp, RecordsReply},
    claim::ControlReply,
    group::WriteOptions,
    peer::WriteOp,
    testing::fake_records::FakeRecords,
    version::HybridTime,
};

use crate::{replicated::*, *};

/// Gives every node a view in which the given node, if any, is draining.
async fn drain(cluster: &Cluster, index: Option<usize>) {
    let draining = index.map(|index| (index, MemberState::Draining));
    cluster.settle_with_states(draining.as_slice()).await;
    sleep(HANDOFF_WAIT).await;
}

/// Returns a list of the `present` nodes, in which all but the `serving` ones are draining.
pub(crate) fn serving_only(present: &[usize], serving: &[usize]) -> Members {
    let draining = present.iter().filter(|index| !serving.contains(index));
    draining.fold(listed(present), |view, index| with_state(&view, *index, MemberState::Draining))
}

/// Gives the `present` nodes that list, and lets them hand off their slots.
pub(crate) async fn serve_only(cluster: &Cluster, present: &[usize], serving: &[usize]) {
    cluster.change_views(present, &serving_only(present, serving));
    sleep(HANDOFF_WAIT).await;
}

#[tokio::test(start_paused = true)]
async fn slot_that_moves_during_takeover_is_flushed_by_only_one_node() {
    let (cluster, [owner, stand_in, _]) = with_pending_write(Cluster::of(3)).await;
    let takeover = cluster.disks[stand_in].hold_next_discard();
    drain(&cluster, Some(owner)).await;
    drain(&cluster, None).await;
    drop(takeover);
    sleep(HANDOFF_WAIT).await;
    assert_eq!(cluster.records(stand_in, "k")[0].holder, cluster.replica_for(owner));
    assert_eq!(cluster.disks[stand_in].flush().await.unwrap(), 0);
    assert_eq!(cluster.disks[owner].flush().await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn retried_takeover_does_not_complete_a_later_recovery() {
    let (cluster, [owner, stand_in, _]) = with_pending_write(Cluster::of(3)).await;
    let takeover = cluster.disks[stand_in].hold_next_discard();
    drain(&cluster, Some(owner)).await;
    drain(&cluster, None).await;
    cluster.disks[stand_in].reject_appends(Some(disk_full_error()));
    cluster.put(owner, "k", "new").await.unwrap();
    drain(&cluster, Some(owner)).await;
    takeover.send(disk_full_error()).unwrap();
    sleep(FAILOVER_WAIT).await;
    assert_eq!(cluster.disks[stand_in].flush().await.unwrap(), 0, "it lacks the newest record");
    cluster.disks[stand_in].reject_appends(None);
    sleep(FAILOVER_WAIT).await;
    cluster.flush(&[stand_in]).await;
    assert_eq!(cluster.table.row("k"), some("new"));
}

#[tokio::test(start_paused = true)]
async fn a_node_stops_dropping_records_when_their_slots_come_back() {
    let cluster = Cluster::of(3).write_behind().start().await;
    let keys = cluster.keys_owned_by(0, 30);
    put_all(&cluster, &keys, "x").await;
    let first_page = cluster.disks[0].hold_next_discard();
    drain(&cluster, Some(0)).await;
    drain(&cluster, None).await;
    drop(first_page);
    sleep(HANDOFF_WAIT).await;
    assert_eq!(cluster.disks[0].flush().await.unwrap(), keys.len());
}

#[tokio::test(start_paused = true)]
async fn previous_owner_dead_letters_records_older_than_its_own_horizon() {
    let (cluster, [owner, stand_in, third]) = with_replaced_owner(2).await;
    cluster.disks[stand_in].forget_marks();
    // The previous owner has received its successor's horizon, and the other two nodes never return.
    cluster.disks[owner].raise_horizon("g".into(), cluster.disks[stand_in].horizon("g")).await.unwrap();
    let restarted = start_and_remove(next_run(&cluster).without_quorum(), [stand_in, third]).await;
    assert_eq!(restarted.nodes[owner].take_over_records().without.len(), 2);
    sleep(HANDOFF_WAIT).await;
    restarted.flush(&[owner]).await;
    assert_eq!((restarted.table.row("k"), restarted.dead_letters()), (some("new"), vec![(owner, "k".to_owned())]));
}

#[tokio::test(start_paused = true)]
async fn stand_in_does_not_serve_a_replica_whose_flush_mark_it_missed() {
    let (cluster, [owner, stand_in, _]) = with_pending_write(Cluster::of(3)).await;
    cluster.block(stand_in);
    cluster.put(owner, "k", "new").await.unwrap();
    cluster.flush(&[owner]).await;
    cluster.disks.iter().for_each(FakeRecords::forget_marks);
    cluster.reconnect(stand_in);
    sleep(FAILOVER_WAIT).await;
    cluster.power_off(owner);
    cluster.nodes[stand_in].set_failover_wait(Duration::ZERO);
    assert_unavailable(&cluster, stand_in, "k").await;
}

#[tokio::test(start_paused = true)]
async fn late_page_of_a_superseded_recovery_does_not_demote_records() {
    let (cluster, all @ [_, stand_in, third]) = with_pending_write(Cluster::of(3)).await;
    let page = cluster.filter(stand_in).hold_next_reply(has_records);
    serve_only(&cluster, &all, &[third]).await;
    // The key's slot leaves and returns, while other slots of the first recovery stay.
    serve_only(&cluster, &all, &[third, stand_in]).await;
    serve_only(&cluster, &all, &[third]).await;
    assert_eq!(cluster.records(third, "k")[0].holder, Holder::Owner);
    drop(page);
    sleep(HANDOFF_WAIT).await;
    assert_eq!(cluster.records(third, "k")[0].holder, Holder::Owner, "the late page demoted the record");
}

#[tokio::test(start_paused = true)]
async fn late_recovery_does_not_start_flushes_under_a_later_term() {
    let cluster = Cluster::of(2).write_behind().start().await;
    let all = [0, 1];
    let second = all.map(|index| open_group(&cluster, index, "h").unwrap());
    // Once both groups are past their startup recovery, they share the later ones.
    sleep(HANDOFF_WAIT).await;
    serve_only(&cluster, &all, &[0]).await;
    second[0].put("k", Value::from("x"), None, Condition::Always, TIMEOUT).await.unwrap();
    let first_group = cluster.disks[1].hold_next_take_up();
    serve_only(&cluster, &all, &[1]).await;
    serve_only(&cluster, &all, &[0]).await;
    let later_recovery = cluster.disks[1].hold_next_discard();
    serve_only(&cluster, &all, &[1]).await;
    first_group.send(()).unwrap();
    sleep(HANDOFF_WAIT).await;
    assert_eq!(cluster.disks[1].flush().await.unwrap(), 0, "the record's age has not been checked");
    drop(later_recovery);
    sleep(HANDOFF_WAIT).await;
    assert_eq!(cluster.disks[1].flush().await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn slot_that_is_claimed_after_its_grace_period_is_no_longer_flushed() {
    let (cluster, all @ [owner, stand_in, third]) = with_pending_write(Cluster::of(3)).await;
    cluster.withhold(owner, is_records);
    cluster.change_views(&[owner], &serving_only(&all, &[stand_in, third]));
    sleep(2 * GroupConfig::default().hot_lease).await;
    serve_only(&cluster, &all, &[stand_in, third]).await;
    // The new owner gives up on the fetch once the previous one is removed.
    cluster.unlist(owner);
    sleep(2 * FAILOVER_WAIT).await;
    cluster.put(stand_in, "k", "new").await.unwrap();
    cluster.flush(&[stand_in, owner]).await;
    assert_eq!(cluster.table.row("k"), some("new"));
}

#[tokio::test(start_paused = true)]
async fn opening_a_group_twice_does_not_restart_its_recovery() {
    let (cluster, [owner, _, _]) = with_pending_write(Cluster::of(3)).await;
    advance_horizon(&cluster, &[0, 1, 2]).await;
    assert_eq!(open_group(&cluster, owner, "g").map(drop).unwrap_err().kind(), ErrorKind::Invalid);
    sleep(FAILOVER_WAIT).await;
    assert_eq!(cluster.dead_letters(), []);
}

/// The joiner's recovery starts while it still purges its stores, because its first claim was refused (B5).
#[tokio::test(start_paused = true)]
async fn pending_record_moves_to_a_joiner_that_was_refused_at_first() {
    // With a quorum, a joiner claims nothing before its peers list it.
    let cluster = Cluster::of(2).write_behind().without_quorum().start_paused();
    let [joiner, holder] = succession();
    cluster.unlist(joiner);
    cluster.resume_tasks(holder);
    sleep(FAILOVER_WAIT).await;
    cluster.put(holder, "k", "waits").await.unwrap();
    advance_horizon(&cluster, &[holder]).await;
    cluster.resume_tasks(joiner);
    sleep(HANDOFF_WAIT).await;
    cluster.set_states(&[]);
    sleep(FAILOVER_WAIT).await;
    assert_eq!((cluster.read(joiner, "k").await, cluster.dead_letters()), (some("waits"), Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn pending_record_returns_to_an_owner_that_missed_a_confirmation() {
    let (cluster, all @ [owner, _, _]) = with_pending_write(Cluster::of(3)).await;
    advance_horizon(&cluster, &all).await;
    let confirmations = cluster.withhold(owner, |it| matches!(it, ControlCall::Confirm { .. }));
    drain(&cluster, Some(owner)).await;
    confirmations.disable();
    sleep(FAILOVER_WAIT).await;
    drain(&cluster, None).await;
    assert_eq!((cluster.read(owner, "k").await, cluster.dead_letters()), (some("old"), Vec::new()));
}

fn has_records(reply: &ControlReply) -> bool {
    matches!(reply, ControlReply::Records(RecordsReply::Page(page)) if !page.records.is_empty())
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

async fn send_replica(cluster: &Cluster, from: usize, to: usize, record: Record) {
    let records = vec![record];
    send(cluster, from, to, RecordsOp::Replicate { records, marks: Vec::new(), horizon: Version::ZERO }).await;
}

/// The draining owner's transfer to the next stand-in is slower than the new owner's recovery and replication.
#[tokio::test(start_paused = true)]
async fn late_replica_from_the_previous_owner_does_not_cost_the_new_owner_its_own() {
    let (cluster, [owner, stand_in, third]) = with_pending_write(Cluster::of(3)).await;
    let record = cluster.records(owner, "k").remove(0);
    let forgets = cluster.withhold(third, is_forget);
    drain(&cluster, Some(owner)).await;
    send_replica(&cluster, owner, third, record).await;
    forgets.deliver().await;
    assert_eq!((cluster.records(stand_in, "k").len(), cluster.records(third, "k").len()), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn forget_spares_a_replica_that_its_sender_has_sent_since_the_page_was_read() {
    let (cluster, [owner, stand_in, third]) = with_pending_write(Cluster::of(3)).await;
    let record = cluster.records(owner, "k").remove(0);
    let page = cluster.disks[stand_in].hold_next_page();
    let forget = RecordsOp::Forget { slots: std::iter::once(slot("k")).collect() };
    tokio::join!(biased; send(&cluster, third, stand_in, forget), async {
        send_replica(&cluster, third, stand_in, record).await;
        drop(page);
    });
    assert!(cluster.holders("k").contains(&(stand_in, cluster.replica_for(third))));
}

#[tokio::test(start_paused = true)]
async fn late_page_does_not_cost_the_next_owner_a_replica_that_is_still_queued() {
    let (cluster, all @ [owner, stand_in, third]) = with_pending_write(Cluster::of(3)).await;
    let [last_page, first_page] = [owner, stand_in].map(|index| cluster.filter(index).hold_next_reply(has_records));
    serve_only(&cluster, &all, &[third]).await;
    // The draining owner may have sent a replica ahead.
    cluster.disks[third].discard(vec![cluster.records(owner, "k").remove(0).id]).await.unwrap();
    // The key's slot moves on, and its new owner's replica waits for the disk.
    cluster.disks[third].hold_appends(true);
    let forgets = cluster.withhold(third, is_forget);
    serve_only(&cluster, &all, &[third, stand_in]).await;
    for page in [first_page, last_page] {
        drop(page);
        run_ready_tasks().await;
    }
    cluster.disks[third].hold_appends(false);
    sleep(HANDOFF_WAIT).await;
    forgets.deliver().await;
    assert_eq!((cluster.records(stand_in, "k").len(), cluster.records(third, "k").len()), (1, 1));
}

/// The first caller's deadline passes during the recovery (G5).
#[tokio::test(start_paused = true)]
async fn impatient_caller_does_not_fail_others_that_wait_for_a_recovery() {
    let (cluster, all @ [_, stand_in, third]) = with_pending_write(Cluster::of(3)).await;
    cluster.nodes.iter().for_each(|node| node.limit_handoffs(0));
    let page = cluster.filter(stand_in).hold_next_reply(has_records);
    serve_only(&cluster, &all, &[third]).await;
    let impatient = async {
        cluster.groups[third].get("k", Duration::from_millis(10)).await.unwrap_err();
        sleep(HANDOFF_WAIT).await;
        drop(page);
    };
    let patient = async {
        sleep(Duration::from_millis(5)).await;
        cluster.read(third, "k").await
    };
    assert_eq!(tokio::join!(impatient, patient).1, some("old"));
}

/// The peer keeps its view and its replicas while it is paused, so it does not know that it has missed anything.
#[tokio::test(start_paused = true)]
async fn returning_peer_gets_the_flush_marks_from_the_time_when_the_owner_was_alone() {
    let (cluster, [owner, peer]) = with_pending_write(Cluster::of(2).without_quorum()).await;
    sleep(FAILOVER_WAIT).await;
    suspend(&cluster, peer);
    cluster.unlist(peer);
    sleep(FAILOVER_WAIT).await;
    let newer = cluster.put(owner, "k", "new").await.unwrap().unwrap();
    cluster.flush(&[owner]).await;
    resume(&cluster, peer);
    cluster.set_states(&[]);
    sleep(FAILOVER_WAIT).await;
    assert_eq!((cluster.disks[peer].flush_mark("g", "k"), cluster.holders("k")), (Some(newer), Vec::new()));
}

/// The node that stores the replica has not seen the drain yet.
#[tokio::test(start_paused = true)]
async fn replica_of_the_new_owner_survives_on_a_node_with_an_outdated_view() {
    let (cluster, [owner, stand_in, third]) = with_pending_write(Cluster::of(3)).await;
    send_replica(&cluster, owner, third, cluster.records(owner, "k").remove(0)).await;
    let draining = cluster.members_with(&[(owner, MemberState::Draining)]);
    cluster.change_views(&[owner, stand_in], &draining);
    wait_until(FAILOVER_WAIT, || cluster.records(owner, "k").is_empty()).await;
    assert_eq!(cluster.records(third, "k").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn write_that_starts_alone_is_replicated_if_a_peer_returns_before_its_append_ends() {
    let (cluster, [owner, peer]) = start(Cluster::of(2).without_quorum()).await;
    cluster.set_views(&[owner], &[owner]);
    sleep(FAILOVER_WAIT).await;
    cluster.disks[owner].hold_appends(true);
    let put = cluster.spawn_put(owner, "k", "new");
    run_ready_tasks().await;
    cluster.set_states(&[]);
    sleep(4 * HANDOFF_WAIT).await;
    cluster.disks[owner].hold_appends(false);
    put.await.unwrap().unwrap();
    assert_eq!(cluster.records(peer, "k").len(), 1);
}

/// The first attempt reached only its owner's disk, and a later write took its place.
#[tokio::test(start_paused = true)]
async fn superseded_record_does_not_make_the_retry_of_its_write_succeed() {
    let (cluster, [owner, stand_in, _]) = with_pending_write(Cluster::of(3)).await;
    let id = cluster.records(owner, "k").remove(0).id;
    let earlier = id.place.clone().at(Version::new(HybridTime::from_bits(id.version.reading().to_bits() - 1), 1));
    let orphan = Record::new(earlier, Change::Put(Value::from("first"))).with_idempotency_key("once");
    cluster.disks[owner].append(vec![orphan]).await.unwrap();
    drain(&cluster, Some(owner)).await;
    let options =
        WriteOptions { condition: Condition::IfAbsent, idempotency_key: Some("once".into()), timeout: TIMEOUT };
    let retry = cluster.groups[stand_in].write("k", WriteOp::Put { value: Value::from("first"), ttl: None }, options);
    assert_eq!(retry.await.unwrap_err().kind(), ErrorKind::VersionMismatch);
}
