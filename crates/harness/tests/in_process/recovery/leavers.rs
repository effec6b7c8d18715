//! Tests of a node that joins when members have left or are about to leave. Those members do not wait for the new
//! node's recovery (B4, B6).

use super::*;

const KEYS_LEN: usize = 100;

/// Starts six nodes and writes without a flush. All but the first two then drain and stop, but are still listed.
/// The quorum can be a majority only of the nodes that stay.
async fn shrunk_cluster(min_members: usize) -> Cluster {
    let mut cluster = Cluster::of(6).write_behind().groups(open_plain_group).min_members(min_members).start().await;
    let all = Vec::from_iter(0..6);
    cluster.groups = all.iter().map(|index| open_group(&cluster, *index, "g").unwrap()).collect();
    sleep(HANDOFF_WAIT).await;
    // As in a concurrent start, the first node holds all slots for a moment, and does not recover them.
    let slow = cluster.withhold(5, is_fetch);
    serve_only(&cluster, &all, &[0]).await;
    slow.disable();
    serve_only(&cluster, &all, &all).await;
    sleep(FAILOVER_WAIT).await;
    put_all(&cluster, &numbered_keys(KEYS_LEN), "unflushed").await;
    serve_only(&cluster, &all, &[0, 1]).await;
    sleep(FAILOVER_WAIT).await;
    (2..6).for_each(|index| cluster.crash(index));
    cluster
}

/// Starts a stopped node again, as joining. It lists the `present` nodes, of which only the first two serve.
fn rejoin_without_group(cluster: &mut Cluster, index: usize, present: usize, keeps_disk: bool) {
    if !keeps_disk {
        cluster.disks[index] = FakeRecords::new();
    }
    let view = serving_only(&Vec::from_iter(0..present), &[0, 1]);
    cluster.restart(index, &with_state(&view, index, MemberState::Joining));
}

fn rejoin(cluster: &mut Cluster, index: usize, present: usize, keeps_disk: bool) {
    rejoin_without_group(cluster, index, present, keeps_disk);
    open_group(cluster, index, "g").unwrap();
}

async fn assert_all_are_flushed(cluster: &Cluster, owners: &[usize]) {
    // Long enough for a withheld fetch to time out.
    sleep(2 * FAILOVER_WAIT).await;
    cluster.flush(owners).await;
    assert_eq!(numbered_keys(KEYS_LEN).iter().filter(|key| cluster.table.row(key).is_some()).count(), KEYS_LEN);
}

#[tokio::test(start_paused = true)]
async fn joiner_does_not_wait_for_draining_members_that_have_closed_their_ports() {
    for keeps_disk in [false, true] {
        let mut cluster = shrunk_cluster(2).await;
        // No recovery starts without the group, so one then covers the slots of both previous owners.
        rejoin_without_group(&mut cluster, 2, 6, keeps_disk);
        serve_only(&cluster, &[0, 1, 2, 3, 4, 5], &[0, 1, 2]).await;
        open_group(&cluster, 2, "g").unwrap();
        assert_all_are_flushed(&cluster, &[0, 1, 2]).await;
    }
}

/// A cluster shrinks, and grows again by two nodes at once. Some slots pass through the first to the second.
#[tokio::test(start_paused = true)]
async fn slots_that_pass_through_a_returning_node_do_not_wait_for_its_former_members() {
    for keeps_disk in [false, true] {
        let mut cluster = shrunk_cluster(2).await;
        cluster.set_views(&[0, 1], &[0, 1]);
        sleep(FAILOVER_WAIT).await;
        rejoin(&mut cluster, 2, 4, true);
        rejoin(&mut cluster, 3, 4, keeps_disk);
        let slow = cluster.withhold(0, is_fetch);
        serve_only(&cluster, &[0, 1, 2, 3], &[0, 1, 2]).await;
        slow.disable();
        cluster.set_views(&[0, 1, 2, 3], &[0, 1, 2, 3]);
        assert_all_are_flushed(&cluster, &[0, 1, 2, 3]).await;
    }
}

/// The second member loses the slots before the first has answered it. They go to a joiner, or back to the first.
#[tokio::test(start_paused = true)]
async fn slots_that_pass_through_a_member_do_not_wait_for_nodes_that_have_drained() {
    let all = Vec::from_iter(0..6);
    for last_owner in [2, 0] {
        let mut cluster = shrunk_cluster(2).await;
        let slow = cluster.withhold(0, is_fetch);
        serve_only(&cluster, &all, &[1]).await;
        slow.disable();
        let present: &[usize] = if last_owner == 2 { &[0, 1, 2] } else { &[0, 1] };
        if last_owner == 2 {
            rejoin(&mut cluster, 2, 3, false);
        }
        serve_only(&cluster, present, &[last_owner]).await;
        assert_all_are_flushed(&cluster, &[last_owner]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn joiner_waits_for_the_leavers_that_the_previous_owner_was_waiting_for() {
    let mut cluster = shrunk_cluster(1).await;
    cluster.set_views(&[0, 1], &[0, 1]);
    rejoin(&mut cluster, 2, 4, false);
    sleep(FAILOVER_WAIT).await;
    (0..2).for_each(|index| cluster.power_off(index));
    cluster.set_views(&[2], &[2]);
    sleep(FAILOVER_WAIT).await;
    rejoin(&mut cluster, 3, 4, false);
    serve_only(&cluster, &[2, 3], &[2]).await;
    serve_only(&cluster, &[2, 3], &[3]).await;
    sleep(FAILOVER_WAIT).await;
    assert_eq!(cluster.nodes[3].take_over_records().without, ["n0", "n1"].map(Arc::<str>::from));
}

#[tokio::test(start_paused = true)]
async fn returning_node_waits_for_its_former_members_if_the_cluster_never_knew_them() {
    let mut cluster = Cluster::of(3).write_behind().start().await;
    cluster.put(0, "k", "unflushed").await.unwrap();
    (0..3).for_each(|index| cluster.crash(index));
    let first = join_as(&mut cluster, "n3", FakeRecords::new(), &[]);
    let second = join_as(&mut cluster, "n4", FakeRecords::new(), &[first]);
    sleep(FAILOVER_WAIT).await;
    cluster.restart(0, &listed(&[0, first, second]));
    cluster.set_views(&[first, second], &[0, first, second]);
    sleep(FAILOVER_WAIT).await;
    assert_eq!(cluster.nodes[0].take_over_records().without, ["n1", "n2"].map(Arc::<str>::from));
}

#[tokio::test(start_paused = true)]
async fn draining_node_stays_until_it_knows_all_that_serve() {
    let cluster = Cluster::of(3).write_behind().start().await;
    serve_only(&cluster, &[0, 1, 2], &[1]).await;
    let view = cluster.members_with(&[(0, MemberState::Draining)]);
    cluster.change_views(&[1, 2], &view);
    let now = Instant::now();
    let mut leave = Box::pin(cluster.nodes[0].drain_records(now, now + 2 * FAILOVER_WAIT));
    timeout(FAILOVER_WAIT, &mut leave).await.unwrap_err();
    cluster.change_all_views(&view);
    timeout(HANDOFF_WAIT, leave).await.unwrap();
}

/// Otherwise the node would name the members of that recovery to each later owner, long after they have left.
#[tokio::test(start_paused = true)]
async fn abandoned_recovery_ends_even_if_some_of_its_slots_return_before_the_cleanup() {
    let cluster = Cluster::of(3).write_behind().start().await;
    let slow = cluster.withhold(2, is_fetch);
    serve_only(&cluster, &[0, 1, 2], &[0]).await;
    slow.disable();
    let late = cluster.withhold(0, is_forget);
    serve_only(&cluster, &[0, 1, 2], &[1]).await;
    late.disable();
    serve_only(&cluster, &[0, 1, 2], &[0, 1]).await;
    late.try_to_deliver().await.unwrap_err();
    lose(&cluster, &[2]);
    wait_until_recovered(&cluster, &[0, 1]).await;
}
