//! Joins and drains of a group with copies, and crashes in the middle of them (K5, H1, H3).

use std::collections::BTreeMap;

use futures_util::FutureExt;
use larder_core::internal::{CopyLabel, CopyStart, LabelStage, StoppingNode};
use parking_lot::Mutex;

use super::*;

/// The state of `n0` before and after a change.
type Change = [MemberState; 2];

const JOIN: Change = [MemberState::Joining, MemberState::Serving];
const DRAIN: Change = [MemberState::Serving, MemberState::Draining];

async fn start_before([before, _]: Change) -> Cluster {
    let cluster = start_filled(with_copies(3).state(0, before)).await;
    wait_for_copies(&cluster, 0..3).await;
    cluster
}

fn begin(cluster: &Cluster, [_, after]: Change) {
    announce_state(cluster, 0, after);
}

fn is_locate(call: &ControlCall) -> bool {
    matches!(call, ControlCall::Move { op: MoveOp::Locate { .. }, .. })
}

/// Crashes `victim` at each step of a change, while a client writes and deletes every other key.
async fn crash_during(change: Change, victim: usize) {
    let survivors: Vec<_> = (0..3).filter(|index| *index != victim).collect();
    // A message takes a millisecond, and a move a few round trips.
    for delay in [0, 3, 6, 9, 12, 16, 24].map(Duration::from_millis) {
        let cluster = start_before(change).await;
        let (client, acknowledged) = (survivors[1], Mutex::new(BTreeMap::new()));
        let write = async |(number, key): (u64, String)| {
            sleep(Duration::from_millis(number / 4)).await;
            let (is_done, value) = match number % 2 {
                0 => (cluster.put(client, &key, "new").await.is_ok(), Some("new".to_owned())),
                _ => (cluster.delete(client, &key).await.is_ok(), None),
            };
            acknowledged.lock().insert(key, is_done.then_some(value));
        };
        let crash = async {
            begin(&cluster, change);
            sleep(delay).await;
            crash_and_unlist(&cluster, victim);
        };
        tokio::join!(join_all((0..).zip(keys().step_by(2)).map(write)), crash);

        let acknowledged = acknowledged.into_inner();
        for key in keys() {
            let found = cluster.read(client, &key).await;
            // A write that has failed may or may not have been applied.
            if let Some(expected) = acknowledged.get(&key).cloned().unwrap_or(Some(Some("old".to_owned()))) {
                assert_eq!(found, expected, "{key}, after a crash at {delay:?}");
            }
        }
        assert!(acknowledged.values().any(Option::is_some));
        assert_eq!(lost_slots(&cluster, survivors.clone()), 0, "{delay:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn crash_of_a_joining_node_loses_nothing() {
    crash_during(JOIN, 0).await;
}

#[tokio::test(start_paused = true)]
async fn crash_of_a_peer_during_a_join_loses_nothing() {
    crash_during(JOIN, 1).await;
}

#[tokio::test(start_paused = true)]
async fn crash_of_a_draining_node_loses_nothing() {
    crash_during(DRAIN, 0).await;
}

#[tokio::test(start_paused = true)]
async fn crash_of_a_peer_during_a_drain_loses_nothing() {
    crash_during(DRAIN, 1).await;
}

#[tokio::test(start_paused = true)]
async fn drain_promotes_the_copies_of_the_next_owners_whatever_the_limit_on_handoffs() {
    let cluster = start_before(DRAIN).await;
    cluster.nodes[0].limit_handoffs(1);
    let filters = [0, 1, 2].map(|index| cluster.withhold(index, is_fetch));
    begin(&cluster, DRAIN);
    cluster.nodes[0].handed_over().await;
    timeout(SECOND, StoppingNode::new(&cluster.nodes[0]).wait_for_copies()).await.unwrap();
    filters.iter().for_each(|filter| filter.disable());
    cluster.crash(0);
    assert_all(&cluster, 1, "old").await;
}

#[tokio::test(start_paused = true)]
async fn joiner_serves_its_keys_before_their_values_have_arrived() {
    let cluster = start_before(JOIN).await;
    let pages = [1, 2].map(|index| cluster.filter(index));
    pages.iter().for_each(|pages| pages.hold_pages());
    begin(&cluster, JOIN);
    let moved: Vec<_> = keys().filter(|key| cluster.owner(key) == 0).collect();
    let started_at = Instant::now();
    assert_eq!(cluster.read(1, &moved[0]).await.as_deref(), Some("old"));
    let refused = cluster.groups[1].put(&moved[1], "new".into(), None, Condition::IfAbsent, TIMEOUT).await;
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::VersionMismatch);
    cluster.delete(1, &moved[2]).await.unwrap();
    assert!(started_at.elapsed() < Duration::from_millis(100), "{:?}", started_at.elapsed());
    assert_eq!(owned_values(&cluster, [0]), 2);

    join_all(pages.iter().map(|pages| pages.release_pages())).await;
    wait_for_copies(&cluster, 0..3).await;
    assert_eq!(owned_values(&cluster, [0]), moved.len() as u64 - 1);
    assert_eq!(cluster.read(1, &moved[2]).await, None);
}

/// The owner counts itself among the nodes that have recorded the label, so its answer to a search must show it (K2).
#[tokio::test(start_paused = true)]
async fn owner_records_the_label_of_a_write_while_its_values_are_still_arriving() {
    let cluster = start_before(JOIN).await;
    (1..3).for_each(|index| cluster.filter(index).hold_pages());
    begin(&cluster, JOIN);
    let key = cluster.key_owned_by(0);
    cluster.put(0, &key, "new").await.unwrap();

    let op = BackupOp::Find { term: Version::ZERO, slots: [slot(&key)].into_iter().collect() };
    let reply = call_as(&cluster, 1, 0, ControlCall::Backup { group: "g".into(), op }).await;
    let ControlReply::Backup(BackupReply::Found(found)) = reply else { panic!("{reply:?}") };
    let recorded = Vec::from_iter(found.announced.iter().map(|known| (known.label.id.incarnation(), known.stage)));
    assert_eq!(recorded, [(cluster.nodes[0].identity().incarnation(), LabelStage::Arriving)]);
}

#[tokio::test(start_paused = true)]
async fn fill_does_not_give_up_on_running_backups_whose_pages_time_out() {
    let cluster = start_before(JOIN).await;
    let pages = [1, 2].map(|index| cluster.filter(index));
    pages.iter().for_each(|pages| pages.hold_pages());
    begin(&cluster, JOIN);
    sleep(65 * SECOND).await;
    join_all(pages.iter().map(|pages| pages.release_pages())).await;
    wait_for_copies(&cluster, 0..3).await;
    assert_all(&cluster, 1, "old").await;
}

#[tokio::test(start_paused = true)]
async fn only_owner_keeps_its_values_if_its_first_peer_crashes_while_it_joins() {
    for nodes in [with_copies(2).without_quorum(), with_copies(3).joining(2)] {
        let cluster = start_filled(nodes.joining(0)).await;
        cluster.withhold(1, is_locate);
        begin(&cluster, JOIN);
        sleep(Duration::from_millis(20)).await;
        crash_and_unlist(&cluster, 0);
        assert_all(&cluster, 1, "old").await;
    }
}

#[tokio::test(start_paused = true)]
async fn draining_node_stays_until_the_copies_of_a_crashed_peer_have_been_restored() {
    for nodes in surviving_two_crashes() {
        // As in a real cluster, the survivor was still joining when the draining node first saw it.
        let cluster = start_filled(nodes.joining(2)).await;
        cluster.set_states(&[]);
        sleep(TAKEOVER_TIME).await;
        wait_for_copies(&cluster, 0..cluster.nodes.len()).await;
        cluster.crash(1);
        begin(&cluster, DRAIN);
        let stopping = StoppingNode::new(&cluster.nodes[0]);
        assert!(timeout(5 * SECOND, stopping.wait_for_copies()).await.is_err());
        cluster.unlist(1);
        timeout(FAILOVER_TIME, stopping.wait_for_copies()).await.unwrap();
        crash_and_unlist(&cluster, 0);
        assert_all(&cluster, 2, "old").await;
    }
}

#[tokio::test(start_paused = true)]
async fn crash_at_the_moment_that_a_drained_node_leaves_loses_nothing() {
    for nodes in surviving_two_crashes() {
        let cluster = start_filled(nodes).await;
        begin(&cluster, DRAIN);
        cluster.nodes[0].handed_over().await;
        let stopping = StoppingNode::new(&cluster.nodes[0]);
        stopping.wait_for_copies().await;
        stopping.retire_as_backup().await;
        (0..2).for_each(|index| crash_and_unlist(&cluster, index));
        assert_all(&cluster, 2, "old").await;
    }
}

#[tokio::test(start_paused = true)]
async fn stopping_owner_does_not_give_up_a_complete_copy_for_one_that_it_cannot_fill() {
    let cluster = start_filled(with_copies(3)).await;
    let filters = [1, 2].map(|index| cluster.withhold(index, copies_values));
    cluster.nodes[0].stop_claiming();
    assert_eq!(put_patiently(&cluster, 0, &cluster.key_owned_by(0), "old").await, Err(ErrorKind::Indeterminate));
    cluster.crash(0);
    filters.iter().for_each(|filter| filter.disable());
    cluster.unlist(0);
    assert_all(&cluster, 1, "old").await;
}

#[tokio::test(start_paused = true)]
async fn node_that_gives_slots_up_before_it_has_served_them_leaves_no_copies_of_them() {
    for nodes in [with_copies(3), with_copies(3).without_quorum()] {
        let cluster = nodes.joining(0).joining(1).joining(2).start_paused();
        cluster.resume_all_tasks();
        // The first node takes all slots, and may not serve them before the last has said that it has none.
        let slow = cluster.withhold(2, |call| matches!(call, ControlCall::Reconcile { .. }));
        begin(&cluster, JOIN);
        sleep(Duration::from_millis(100)).await;
        slow.disable();
        cluster.settle_with_states(&[]).await;

        wait_for_copies(&cluster, 0..3).await;
        for stats in (0..3).map(|index| copy_stats(&cluster, index)) {
            assert_eq!((stats.restored_slots, stats.lost_slots), (0, 0));
        }
    }
}

/// Each stream sends heartbeats, so their number shows how many streams there are.
#[tokio::test(start_paused = true)]
async fn copies_cost_no_more_after_many_moves_than_at_the_start() {
    let cluster = start_filled(with_copies(4)).await;
    let take_count = || (0..4).map(|index| cluster.filter(index).take_call_count()).sum::<usize>();
    let idle_calls = async || {
        sleep(2 * SECOND).await;
        take_count();
        sleep(2 * SECOND).await;
        take_count()
    };
    let at_start = idle_calls().await;
    for index in 0..3 {
        for states in [&[(index, MemberState::Draining)][..], &[]] {
            cluster.settle_with_states(states).await;
            wait_for_copies(&cluster, 0..4).await;
            // Meanwhile the backups report the slots that have left their copies.
            let calls = idle_calls().await;
            // Three owners need six streams, and four need twelve.
            let expected = if states.is_empty() { at_start } else { at_start / 2 };
            assert!(calls <= expected + expected / 5, "{calls} calls instead of {expected}");
        }
    }
    crash_and_unlist(&cluster, 0);
    assert_all(&cluster, 3, "old").await;
}

#[tokio::test(start_paused = true)]
async fn values_move_between_nodes_with_and_without_copies() {
    let cluster = start_filled(with_copies_except_on(3, "n0")).await;
    for index in 0..2 {
        cluster.settle_with_states(&[(index, MemberState::Draining)]).await;
        timeout(2 * SECOND, cluster.nodes[index].handed_over()).await.unwrap();
        cluster.settle_with_states(&[]).await;
        assert_all(&cluster, 2, "old").await;
        put_all(&cluster, 2, "old").await;
    }
}

#[tokio::test(start_paused = true)]
async fn drained_node_is_empty_after_a_second() {
    let cluster = start_before(DRAIN).await;
    // The new owners' requests race with the task that moves the parked values.
    for number in 0..30 {
        cluster.put(1, &format!("large{number}"), &"x".repeat(600_000)).await.unwrap();
    }
    for index in (0..3).cycle().take(6) {
        cluster.settle_with_states(&[(index, MemberState::Draining)]).await;
        sleep(SECOND).await;
        assert_eq!(owned_values(&cluster, [index]), 0);
        assert_eq!(copy_stats(&cluster, index).held_values, 0);
        cluster.settle_with_states(&[]).await;
        assert_all(&cluster, 1, "old").await;
    }
}

#[tokio::test(start_paused = true)]
async fn drained_node_drops_parked_values_whose_copy_ends_before_they_have_moved() {
    let cluster = start_before(DRAIN).await;
    let filter = cluster.withhold(0, is_locate);
    begin(&cluster, DRAIN);
    sleep(Duration::from_millis(500)).await;

    // The moves that the new owners request can't begin until this task yields.
    filter.deliver().now_or_never().unwrap();
    let later = cluster.nodes[1].identity().next_version();
    let label = CopyLabel { term: later, id: later };
    let op = BackupOp::Begin { label, slots: Slot::all().collect(), start: CopyStart::Elsewhere };
    call_as(&cluster, 1, 0, ControlCall::Backup { group: "g".into(), op }).now_or_never().unwrap();

    sleep(SECOND).await;
    assert_eq!(owned_values(&cluster, [0]), 0);
    assert_eq!(held_values(&cluster, [0]), 0);
}
