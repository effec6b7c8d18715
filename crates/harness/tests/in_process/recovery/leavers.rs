//! Tests of a node that joins when members have left or are about to leave. Those members do not wait for the new
//! node's recovery (B4, B6).

use tokio::time::timeout;

use super::*;
use crate::replicated::renames::start_as;

const KEYS_LEN: usize = 100;

/// Starts six nodes and writes without a flush. All but the first two then drain and stop, but are still listed.
async fn shrunk_cluster() -> WriteBehindCluster {
    let (fixture, all) = (start_nodes(disks(6), &FakeTable::new(), 6).await, Vec::from_iter(0..6));
    // As in a concurrent start, the first node holds all slots for a moment, and does not recover them.
    let slow = fixture.cluster.withhold(5, is_fetch);
    serve_only(&fixture, &all, &[0]).await;
    slow.disable();
    serve_only(&fixture, &all, &all).await;
    sleep(FAILOVER_WAIT).await;
    for key in names(KEYS_LEN) {
        fixture.put(0, &key, "unflushed").await.unwrap();
    }
    serve_only(&fixture, &all, &[0, 1]).await;
    sleep(FAILOVER_WAIT).await;
    (2..6).for_each(|index| fixture.kill(index));
    fixture
}

/// Starts a stopped node again, as joining. It lists the `present` nodes, of which only the first two serve.
fn rejoin(fixture: &mut WriteBehindCluster, index: usize, present: usize, keeps_disk: bool) {
    let mut states = vec![(index, MemberState::Joining)];
    states.extend((2..present).map(|other| (other, MemberState::Draining)));
    let view = Members::new(fixture.cluster.members_with(&states).iter().take(present).cloned()).unwrap();
    let node = fixture.cluster.restart(index, view);
    fixture.disks[index] = if keeps_disk { fixture.disks[index].restarted() } else { FakeRecords::new() };
    node.set_records(Arc::new(fixture.disks[index].clone()), false).unwrap();
    fixture.record_tasks[index] = tokio::spawn(node.clone().keep_records()).abort_handle();
    fixture.cluster.nodes[index] = node;
    fixture.cluster.groups[index] = open_group(fixture, index, "g").unwrap();
}

async fn assert_all_are_flushed(fixture: &WriteBehindCluster, owners: &[usize]) {
    // Long enough for a withheld fetch to time out.
    sleep(2 * FAILOVER_WAIT).await;
    fixture.flush_all(owners).await;
    assert_eq!(names(KEYS_LEN).iter().filter(|key| fixture.table.row(key).is_some()).count(), KEYS_LEN);
}

#[tokio::test(start_paused = true)]
async fn joiner_does_not_wait_for_draining_members_that_have_closed_their_ports() {
    for keeps_disk in [false, true] {
        let mut fixture = shrunk_cluster().await;
        rejoin(&mut fixture, 2, 6, keeps_disk);
        // One recovery then covers the slots of both previous owners.
        fixture.record_tasks[2].abort();
        serve_only(&fixture, &[0, 1, 2, 3, 4, 5], &[0, 1, 2]).await;
        sleep(FAILOVER_WAIT).await;
        tokio::spawn(fixture.cluster.nodes[2].clone().keep_records());
        assert_all_are_flushed(&fixture, &[0, 1, 2]).await;
    }
}

/// A cluster shrinks, and grows again by two nodes at once. Some slots pass through the first to the second.
#[tokio::test(start_paused = true)]
async fn slots_that_pass_through_a_returning_node_do_not_wait_for_its_former_members() {
    for keeps_disk in [false, true] {
        let mut fixture = shrunk_cluster().await;
        fixture.shrink_view_to(&[0, 1]);
        sleep(FAILOVER_WAIT).await;
        rejoin(&mut fixture, 2, 4, true);
        rejoin(&mut fixture, 3, 4, keeps_disk);
        let slow = fixture.cluster.withhold(0, is_fetch);
        serve_only(&fixture, &[0, 1, 2, 3], &[0, 1, 2]).await;
        slow.disable();
        fixture.shrink_view_to(&[0, 1, 2, 3]);
        assert_all_are_flushed(&fixture, &[0, 1, 2, 3]).await;
    }
}

/// The second member loses the slots before the first has answered it. They go to a joiner, or back to the first.
#[tokio::test(start_paused = true)]
async fn slots_that_pass_through_a_member_do_not_wait_for_nodes_that_have_drained() {
    let all = Vec::from_iter(0..6);
    for last_owner in [2, 0] {
        let mut fixture = shrunk_cluster().await;
        let slow = fixture.cluster.withhold(0, is_fetch);
        serve_only(&fixture, &all, &[1]).await;
        slow.disable();
        let present: &[usize] = if last_owner == 2 { &[0, 1, 2] } else { &[0, 1] };
        if last_owner == 2 {
            rejoin(&mut fixture, 2, 3, false);
        }
        serve_only(&fixture, present, &[last_owner]).await;
        assert_all_are_flushed(&fixture, &[last_owner]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn joiner_waits_for_the_leavers_that_the_previous_owner_was_waiting_for() {
    let mut fixture = shrunk_cluster().await;
    fixture.shrink_view_to(&[0, 1]);
    rejoin(&mut fixture, 2, 4, false);
    sleep(FAILOVER_WAIT).await;
    (0..2).for_each(|index| fixture.kill(index));
    fixture.shrink_view_to(&[2]);
    sleep(FAILOVER_WAIT).await;
    rejoin(&mut fixture, 3, 4, false);
    serve_only(&fixture, &[2, 3], &[2]).await;
    serve_only(&fixture, &[2, 3], &[3]).await;
    sleep(FAILOVER_WAIT).await;
    assert_eq!(fixture.cluster.nodes[3].take_over_records().without, ["n0".into(), "n1".into()]);
}

#[tokio::test(start_paused = true)]
async fn returning_node_waits_for_its_former_members_if_the_cluster_never_knew_them() {
    let old = three_nodes().await;
    old.put(0, "k", "unflushed").await.unwrap();
    (0..3).for_each(|index| old.kill(index));
    let old = WriteBehindCluster { disks: vec![old.disks[0].clone(), FakeRecords::new()], ..old };
    let stranger = start_as(&old, &[("x", 1)], &["x"]);
    sleep(FAILOVER_WAIT).await;
    let back = start_as(&old, &[("n0", 0)], &["n0", "x"]);
    stranger.change_all_views(back.nodes[0].view().members());
    sleep(FAILOVER_WAIT).await;
    assert_eq!(back.nodes[0].take_over_records().without, ["n1".into(), "n2".into()]);
}

#[tokio::test(start_paused = true)]
async fn draining_node_stays_until_it_knows_all_that_serve() {
    let fixture = three_nodes().await;
    serve_only(&fixture, &[0, 1, 2], &[1]).await;
    let view = fixture.cluster.members_with(&[(0, MemberState::Draining)]);
    fixture.cluster.change_views(&[1, 2], &view);
    let now = Instant::now();
    let mut leave = Box::pin(fixture.cluster.nodes[0].drain_records(now, now + 2 * FAILOVER_WAIT));
    timeout(FAILOVER_WAIT, &mut leave).await.unwrap_err();
    fixture.cluster.change_all_views(&view);
    timeout(HANDOFF_WAIT, leave).await.unwrap();
}

/// Otherwise the node would name the members of that recovery to each later owner, long after they have left.
#[tokio::test(start_paused = true)]
async fn abandoned_recovery_ends_even_if_some_of_its_slots_return_before_the_cleanup() {
    let fixture = three_nodes().await;
    let slow = fixture.cluster.withhold(2, is_fetch);
    serve_only(&fixture, &[0, 1, 2], &[0]).await;
    slow.disable();
    let late = fixture.cluster.withhold(0, is_forget);
    serve_only(&fixture, &[0, 1, 2], &[1]).await;
    late.disable();
    serve_only(&fixture, &[0, 1, 2], &[0, 1]).await;
    late.try_to_deliver().await.unwrap_err();
    fixture.kill(2);
    fixture.shrink_view_to(&[0, 1]);
    fixture.wait_until_recovered(&[0, 1]).await;
}
