//! Tests of cluster formation and merging. A node must reconcile with every peer that may have served its slots before
//! it serves them (W5).

use super::{
    takeovers::{write_at_a_flapping_successor, write_on_a_replaced_owner},
    *,
};

const LATENCY: Duration = Duration::from_millis(1);

/// Returns a list of three nodes, of which all but the `serving` ones are joining.
fn view(serving: &[usize]) -> Members {
    let joining = (0..3).filter(|index| !serving.contains(index));
    joining.fold(listed(&[0, 1, 2]), |view, index| with_state(&view, index, MemberState::Joining))
}

/// Puts each key through another node, in turn.
async fn put_in_turn(cluster: &Cluster, indexes: &[usize], keys: &[String], value: &str) {
    for (key, index) in keys.iter().zip(indexes.iter().cycle()) {
        cluster.put(*index, key, value).await.unwrap();
    }
}

/// Each node initially sees itself as serving and the others as joining.
#[tokio::test(start_paused = true)]
async fn nodes_starting_together_agree_on_one_owner_until_views_converge() {
    for nodes in [Cluster::of(3).write_through(), Cluster::of(3)] {
        let cluster = nodes.without_quorum().latency(LATENCY).first_views(|_| view(&[])).start().await;
        sleep(SECOND).await;
        // The node whose name sorts first starts serving last.
        for index in [1, 2, 0] {
            cluster.change_views(&[index], &view(&[index]));
        }
        let keys = numbered_keys(30);
        for (number, key) in keys.iter().enumerate() {
            cluster.put(number % 3, key, "early").await.unwrap();
            cluster.assert_read(0..3, key, "early").await;
        }
        cluster.set_states(&[]);
        let last_value = |number: usize| if number.is_multiple_of(3) { "early" } else { "late" };
        for (number, key) in keys.iter().enumerate() {
            if last_value(number) == "late" {
                cluster.put(number % 3, key, "late").await.unwrap();
            }
            cluster.assert_read(0..3, key, last_value(number)).await;
            sleep(Duration::from_millis(20)).await;
        }
        sleep(40 * SECOND).await;
        for (number, key) in keys.iter().enumerate() {
            cluster.assert_read(0..3, key, last_value(number)).await;
        }
    }
}

/// Each node objects to the others' takeovers (Q2).
#[tokio::test(start_paused = true)]
async fn nodes_starting_together_with_a_quorum_write_once_their_views_agree() {
    let cluster = Cluster::of(3).first_views(|_| view(&[])).start().await;
    (0..3).for_each(|index| cluster.change_views(&[index], &view(&[index])));
    assert_eq!(cluster.put(0, "k", "early").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    cluster.set_states(&[]);
    put_in_turn(&cluster, &[0, 1, 2], &numbered_keys(30), "late").await;
    assert_all(&cluster, 0..3, &numbered_keys(30), "late").await;
}

/// After a partition, the origin holds the latest write from any side.
#[tokio::test(start_paused = true)]
async fn writes_during_a_partition_are_visible_as_soon_as_it_heals() {
    let cluster = Cluster::of(3).without_quorum().write_through().latency(LATENCY).start().await;
    let keys = numbered_keys(60);
    put_all(&cluster, 0, &keys, "old").await;
    assert_all(&cluster, 0..3, &keys, "old").await;
    (0..3).for_each(|index| cluster.set_views(&[index], &[index]));
    // As in a partition, no node learns that the others removed it from their views.
    sleep(5 * SECOND).await;
    assert_all(&cluster, 0..3, &keys, "old").await;
    put_in_turn(&cluster, &[0, 1, 2], &keys, "new").await;
    cluster.set_states(&[]);
    assert_all(&cluster, 0..3, &keys, "new").await;
    put_in_turn(&cluster, &[1, 2, 0], &keys, "newer").await;
    sleep(SECOND).await;
    assert_all(&cluster, 0..3, &keys, "newer").await;
}

/// Requests need not wait for reconciliation with a member that all nodes already know.
#[tokio::test(start_paused = true)]
async fn known_joiner_does_not_delay_requests() {
    let cluster = Cluster::of(3).joining(2).latency(LATENCY).start().await;
    put_all(&cluster, 0, &keys_of(&cluster, 0, 30), "v").await;
    cluster.set_states(&[]);
    let kept = keys_of(&cluster, 0, 30);
    assert!(!kept.is_empty() && kept.iter().all(|key| cluster.groups[0].get_now(key.as_bytes()).is_some()));
}

/// A static member list is updated one node at a time. A new node whose claims are rejected must forward requests to
/// the old owners (C4). If it needed a quorum, it would serve nothing until a peer lists it (Q1).
#[tokio::test(start_paused = true)]
async fn new_node_defers_to_old_owners_until_their_lists_include_it() {
    for (has_origin, order) in [(true, [0, 1]), (false, [0, 1]), (true, [1, 0]), (false, [1, 0])] {
        let nodes = Cluster::of(2).without_quorum().discovery(Discovery::Static).latency(LATENCY);
        let mut cluster = if has_origin { nodes.write_through() } else { nodes }.start().await;
        let keys = numbered_keys(60);
        put_in_turn(&cluster, &[0, 1], &keys, "old").await;
        cluster.add_node(&listed(&[0, 1, 2]));
        sleep(2 * SECOND).await;
        for key in &keys {
            cluster.put(2, key, "new").await.unwrap();
            cluster.assert_read(0..3, key, "new").await;
        }
        for index in order {
            cluster.set_views(&[index], &[0, 1, 2]);
            sleep(2 * SECOND).await;
            // The owner in this node's list may be forwarding the key to a node that still has the old list.
            put_all(&cluster, index, &keys, "newest").await;
        }
        assert_all(&cluster, 0..3, &keys, "newest").await;
        sleep(40 * SECOND).await;
        assert_all(&cluster, 0..3, &keys, "newest").await;
    }
}

/// Without an origin, the previous owner holds the only copy of each value.
#[tokio::test(start_paused = true)]
async fn values_survive_if_their_new_owner_dies_before_the_handoff() {
    for wait in [Duration::ZERO, 60 * SECOND] {
        for nodes in with_and_without_quorum(3) {
            let cluster = nodes.joining(2).latency(LATENCY).start().await;
            put_in_turn(&cluster, &[0, 1], &numbered_keys(60), "v").await;
            cluster.power_off(2);
            for members in [&[0, 1, 2][..], &[0, 1]] {
                cluster.set_views(&[0, 1], members);
                sleep(wait).await;
            }
            assert_all(&cluster, 0..2, &numbered_keys(60), "v").await;
        }
    }
}

/// Node 0 is cut off while node 1 takes its key and releases it to node 2, which has just given up its claim.
#[tokio::test(start_paused = true)]
async fn slot_in_transit_on_the_other_side_is_reclaimed_when_a_partition_heals() {
    for nodes in with_and_without_quorum(3) {
        let cluster = nodes.joining(2).latency(LATENCY).start().await;
        let key = placement_among(3).key_on(0, 2);
        cluster.put(0, &key, "old").await.unwrap();
        cluster.block(0);
        cluster.set_views(&[0], &[0]);
        cluster.unlist(0);
        sleep(5 * SECOND).await;
        cluster.put(1, &key, "new").await.unwrap();
        let claims = cluster.withhold(1, is_claim);
        cluster.set_views(&[1, 2], &[1, 2]);
        sleep(10 * LATENCY).await;
        claims.deliver().await;
        claims.disable();
        cluster.reconnect(0);
        cluster.set_views(&[2, 1, 0], &[0, 1, 2]);
        sleep(10 * SECOND).await;
        cluster.assert_read(0..3, &key, "new").await;
    }
}

/// Node 0 writes a key after its peers have removed it and cached the old value. Then it either sees its removal, or
/// releases the key to a claim that its successor has already given up.
#[tokio::test(start_paused = true)]
async fn removed_owner_does_not_take_back_a_value_that_is_older_than_its_write() {
    for sees_removal in [true, false] {
        let (cluster, key) = start_with_old_value(Cluster::of(3).without_quorum().write_through()).await;
        let claims = write_on_a_replaced_owner(&cluster, &key).await;
        if sees_removal {
            cluster.set_views(&[0], &[1, 2]);
        } else {
            claims.deliver().await;
        }
        claims.disable();
        cluster.set_states(&[]);
        sleep(5 * SECOND).await;
        cluster.assert_read(0..3, &key, "new").await;
    }
}

/// Node 0 is listed again, but a joiner takes the key before its successor has released it.
#[tokio::test(start_paused = true)]
async fn removed_owner_passes_its_distrust_on_with_a_redirect() {
    let cluster = Cluster::of(3).without_quorum().joining(2).write_through().start().await;
    let key = placement_among(3).key_on(2, 0);
    cluster.put(0, &key, "old").await.unwrap();
    let claims = cluster.withhold(0, is_claim);
    let others = without(&view(&[0, 1]), 0);
    cluster.change_views(&[1], &others);
    sleep(5 * SECOND).await;
    cluster.assert_read(1..2, &key, "old").await;
    cluster.put(0, &key, "new").await.unwrap();
    cluster.change_views(&[0], &others);
    cluster.change_views(&[0], &view(&[0, 1]));
    claims.disable();
    run_ready_tasks().await;
    cluster.set_states(&[]);
    sleep(5 * SECOND).await;
    cluster.assert_read(0..3, &key, "new").await;
}

#[tokio::test(start_paused = true)]
async fn successor_whose_view_flaps_during_a_partition_reports_the_slots_that_it_served() {
    // In the second case, node 0 still gets replies, and so has no reason to ask.
    for unreachable in [&[0, 1][..], &[0]] {
        let (cluster, key) = start_with_old_value(Cluster::of(2).without_quorum().write_through()).await;
        unreachable.iter().for_each(|index| cluster.block(*index));
        write_at_a_flapping_successor(&cluster, &key).await;
        cluster.connect(&[0, 1]);
        sleep(10 * SECOND).await;
        assert_eq!(cluster.read(0, &key).await, some("new"), "{unreachable:?}");
    }
}
