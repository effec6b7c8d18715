//! Joins and drains of a group with copies, and crashes in the middle of them (K5, H1, H3).

use std::collections::BTreeMap;

use futures_util::future::join_all;
use larder_core::{
    claim::ControlMessage,
    internal::{CopyLabel, CopyStart, MoveOp, StoppingNode},
};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::*;

/// The states of the members before and after a change of `n0`.
type Change = [&'static [(usize, MemberState)]; 2];

const JOIN: Change = [&[(0, MemberState::Joining)], &[]];
const DRAIN: Change = [&[], &[(0, MemberState::Draining)]];

async fn start_before([before, _]: Change) -> Cluster {
    let state_of = |index| before.iter().find(|it| it.0 == index).map_or(MemberState::Serving, |it| it.1);
    let listed = names(3).into_iter().enumerate();
    let listed = listed.map(|(index, name)| Member { state: state_of(index), ..Member::new(&*name, &*name) });
    let cluster = start_with(Members::new(listed).unwrap(), open).await;
    cluster.put_all(1, "old").await;
    cluster.wait_for_copies(0..3).await;
    cluster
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
                _ => (cluster.groups[client].delete(&key, Condition::Always, TIMEOUT).await.is_ok(), None),
            };
            acknowledged.lock().insert(key, is_done.then_some(value));
        };
        let crash = async {
            cluster.set_states(change[1]);
            sleep(delay).await;
            cluster.crash(victim);
            cluster.remove(victim, &survivors);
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
        assert!(survivors.iter().all(|index| cluster.copies(*index).lost_slots == 0), "{delay:?}");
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
    cluster.set_states(DRAIN[1]);
    cluster.nodes[0].handed_over().await;
    timeout(Duration::from_secs(1), StoppingNode::new(&cluster.nodes[0]).wait_for_copies()).await.unwrap();
    filters.iter().for_each(|filter| filter.disable());
    cluster.crash(0);
    cluster.assert_all(1, "old").await;
}

#[tokio::test(start_paused = true)]
async fn joiner_serves_its_keys_before_their_values_have_arrived() {
    let cluster = start_before(JOIN).await;
    let pages = [1, 2].map(|index| HeldPages::of(&cluster, index));
    cluster.set_states(JOIN[1]);
    let moved: Vec<_> = keys().filter(|key| cluster.owner(key) == 0).collect();
    let started_at = Instant::now();
    assert_eq!(cluster.read(1, &moved[0]).await.as_deref(), Some("old"));
    let refused = cluster.groups[1].put(&moved[1], "new".into(), None, Condition::IfAbsent, TIMEOUT).await;
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::VersionMismatch);
    cluster.groups[1].delete(&moved[2], Condition::Always, TIMEOUT).await.unwrap();
    assert!(started_at.elapsed() < Duration::from_millis(100), "{:?}", started_at.elapsed());
    assert_eq!(cluster.groups[0].store_stats().main.items, 2);

    join_all(pages.iter().map(|pages| pages.release_pages())).await;
    cluster.wait_for_copies(0..3).await;
    assert_eq!(cluster.groups[0].store_stats().main.items, moved.len() as u64 - 1);
    assert_eq!(cluster.read(1, &moved[2]).await, None);
}

#[tokio::test(start_paused = true)]
async fn fill_does_not_give_up_on_running_backups_whose_pages_time_out() {
    let cluster = start_before(JOIN).await;
    let pages = [1, 2].map(|index| HeldPages::of(&cluster, index));
    cluster.set_states(JOIN[1]);
    sleep(Duration::from_secs(65)).await;
    join_all(pages.iter().map(|pages| pages.release_pages())).await;
    cluster.wait_for_copies(0..3).await;
    cluster.assert_all(1, "old").await;
}

#[tokio::test(start_paused = true)]
async fn only_owner_keeps_its_values_if_its_first_peer_crashes_while_it_joins() {
    let member = |name: &str, state| Member { state, ..Member::new(name, name) };
    let listed = [member("n0", MemberState::Joining), member("n1", MemberState::Serving)];
    let cluster = start_with(Members::new(listed).unwrap(), open).await;
    cluster.put_all(1, "v").await;
    cluster.withhold(1, |call| matches!(call, ControlCall::Move { op: MoveOp::Locate { .. }, .. }));
    cluster.set_states(&[]);
    sleep(Duration::from_millis(20)).await;
    cluster.crash(0);
    cluster.remove(0, &[1]);
    cluster.assert_all(1, "v").await;
}

#[tokio::test(start_paused = true)]
async fn draining_node_stays_until_the_copies_of_a_crashed_peer_have_been_restored() {
    // As in a real cluster, the survivor was still joining when the draining node first saw it.
    let cluster = start_before([&[(2, MemberState::Joining)], &[]]).await;
    cluster.set_states(&[]);
    sleep(FAILOVER_TIME).await;
    cluster.wait_for_copies(0..3).await;
    cluster.crash(1);
    cluster.set_states(DRAIN[1]);
    let stopping = StoppingNode::new(&cluster.nodes[0]);
    assert!(timeout(Duration::from_secs(5), stopping.wait_for_copies()).await.is_err());
    cluster.remove(1, &[0, 2]);
    timeout(FAILOVER_TIME, stopping.wait_for_copies()).await.unwrap();
    cluster.crash(0);
    cluster.remove(0, &[2]);
    cluster.assert_all(2, "old").await;
}

#[tokio::test(start_paused = true)]
async fn crash_at_the_moment_that_a_drained_node_leaves_loses_nothing() {
    let cluster = start_before(DRAIN).await;
    cluster.set_states(DRAIN[1]);
    cluster.nodes[0].handed_over().await;
    let stopping = StoppingNode::new(&cluster.nodes[0]);
    stopping.wait_for_copies().await;
    stopping.retire_as_backup().await;
    for index in 0..2 {
        cluster.crash(index);
        cluster.remove(index, &[2]);
    }
    cluster.assert_all(2, "old").await;
}

#[tokio::test(start_paused = true)]
async fn stopping_owner_does_not_give_up_a_complete_copy_for_one_that_it_cannot_fill() {
    let cluster = start(3).await;
    cluster.put_all(0, "kept").await;
    let is_page = |call: &ControlCall| matches!(call, ControlCall::Backup { op: BackupOp::Update(update), .. } if !update.page.entries.is_empty());
    let filters = [1, 2].map(|index| cluster.withhold(index, is_page));
    cluster.nodes[0].stop_claiming();
    let last =
        cluster.groups[0].put(cluster.key_owned_by(0), "kept".into(), None, Condition::Always, FAILOVER_TIME).await;
    assert_eq!(last.unwrap_err().kind(), ErrorKind::Indeterminate);
    cluster.crash(0);
    filters.iter().for_each(|filter| filter.disable());
    cluster.remove(0, &[1, 2]);
    cluster.assert_all(1, "kept").await;
}

#[tokio::test(start_paused = true)]
async fn node_that_gives_slots_up_before_it_has_served_them_leaves_no_copies_of_them() {
    let with_serving = |count: usize| {
        let state = |index| if index < count { MemberState::Serving } else { MemberState::Joining };
        let member = |(index, name): (usize, String)| Member { state: state(index), ..Member::new(&*name, &*name) };
        Members::new(names(3).into_iter().enumerate().map(member)).unwrap()
    };
    let network = FakeNetwork::with_claims().with_latency(Duration::from_millis(1));
    let cluster = Cluster::with_views(&network, &names(3), FakeOrigin::new(1), |_| with_serving(0), open);
    let _claims = Vec::from_iter((0..3).map(|index| cluster.resume_tasks(index)));
    // The first node takes all slots, and may not serve them before the last has said that it has none.
    let slow = cluster.withhold(2, |call| matches!(call, ControlCall::Reconcile { .. }));
    cluster.change_views(&[0, 1, 2], &with_serving(1));
    sleep(Duration::from_millis(100)).await;
    slow.disable();
    cluster.change_views(&[0, 1, 2], &with_serving(3));

    cluster.wait_for_copies(0..3).await;
    for stats in (0..3).map(|index| cluster.copies(index)) {
        assert_eq!((stats.restored_slots, stats.lost_slots), (0, 0));
    }
}

/// Each stream sends heartbeats, so their number shows how many streams there are.
#[tokio::test(start_paused = true)]
async fn copies_cost_no_more_after_many_moves_than_at_the_start() {
    let cluster = start(4).await;
    cluster.put_all(3, "v").await;
    let filters = [0, 1, 2, 3].map(|index| cluster.withhold(index, |_| false));
    filters.iter().for_each(|filter| filter.disable());
    let idle_calls = async || {
        sleep(Duration::from_secs(2)).await;
        let count = || filters.iter().map(|filter| filter.take_call_count()).sum::<usize>();
        let before = count();
        sleep(Duration::from_secs(2)).await;
        count() - before
    };
    let at_start = idle_calls().await;
    for index in 0..3 {
        for states in [&[(index, MemberState::Draining)][..], &[]] {
            cluster.settle_with_states(states).await;
            cluster.wait_for_copies(0..4).await;
            // Meanwhile the backups report the slots that have left their copies.
            let calls = idle_calls().await;
            // Three owners need six streams, and four need twelve.
            let expected = if states.is_empty() { at_start } else { at_start / 2 };
            assert!(calls <= expected + expected / 5, "{calls} calls instead of {expected}");
        }
    }
    cluster.crash(0);
    cluster.remove(0, &[1, 2, 3]);
    cluster.assert_all(3, "v").await;
}

#[tokio::test(start_paused = true)]
async fn values_move_between_nodes_with_and_without_copies() {
    let open_unless_first = |node: &Node| {
        if **node.name() == *"n0" { node.open_group("g", GroupConfig::default(), None) } else { open(node) }
    };
    let cluster = start_with(listed(&[0, 1, 2]), open_unless_first).await;
    cluster.put_all(1, "v").await;
    for index in 0..2 {
        cluster.settle_with_states(&[(index, MemberState::Draining)]).await;
        timeout(Duration::from_secs(2), cluster.nodes[index].handed_over()).await.unwrap();
        cluster.settle_with_states(&[]).await;
        cluster.assert_all(2, "v").await;
        cluster.put_all(2, "v").await;
    }
}

#[tokio::test(start_paused = true)]
async fn drained_node_is_empty_after_a_second() {
    let cluster = start_before(DRAIN).await;
    // The new owners' requests race with the thread that moves the parked values, which large values slow down.
    for number in 0..30 {
        cluster.put(1, &format!("large{number}"), &"x".repeat(600_000)).await.unwrap();
    }
    for index in (0..3).cycle().take(6) {
        cluster.settle_with_states(&[(index, MemberState::Draining)]).await;
        sleep(Duration::from_secs(1)).await;
        assert_eq!(cluster.groups[index].store_stats().main.items, 0);
        assert_eq!(cluster.copies(index).held_values, 0);
        cluster.settle_with_states(&[]).await;
        cluster.assert_all(1, "old").await;
    }
}

#[test]
fn drained_node_drops_parked_values_whose_copy_ends_before_they_have_moved() {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_time().start_paused(true).max_blocking_threads(1);
    runtime.build().unwrap().block_on(async {
        let cluster = start_before(DRAIN).await;
        let is_locate = |call: &ControlCall| matches!(call, ControlCall::Move { op: MoveOp::Locate { .. }, .. });
        let filter = cluster.withhold(0, is_locate);
        cluster.set_states(DRAIN[1]);
        sleep(Duration::from_millis(500)).await;

        // The moves that the new owners request have to wait for the only thread.
        let (free_thread, freed) = tokio::sync::oneshot::channel();
        let blocker = tokio::task::spawn_blocking(|| freed.blocking_recv());
        filter.deliver().await;
        let later = cluster.nodes[1].identity().next_version();
        let label = CopyLabel { term: later, id: later };
        let op = BackupOp::Begin { label, slots: Slot::all().collect(), start: CopyStart::Elsewhere };
        let incarnation = cluster.nodes[1].identity().incarnation();
        let message = ControlMessage::new("n1".into(), incarnation, ControlCall::Backup { group: "g".into(), op });
        cluster.nodes[0].service(Protocol::Grpc).control(message).await.unwrap();
        free_thread.send(()).unwrap();
        blocker.await.unwrap().unwrap();

        sleep(Duration::from_secs(1)).await;
        assert_eq!(cluster.groups[0].store_stats().main.items, 0);
        assert_eq!(cluster.copies(0).held_values, 0);
    });
}
