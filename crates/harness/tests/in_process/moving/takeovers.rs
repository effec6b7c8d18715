//! Tests of partitions that heal while slots move again, so that reconciliation misses the takeover (W5). Both
//! sides serve, so there is no quorum.

use larder_core::MemberState::Draining;

use super::*;

/// Enough simulated time to replace a member, or to merge after its return.
const SETTLE_WAIT: Duration = Duration::from_secs(5);

/// Starts a write-through cluster. Also returns a key with the value "old" that node 0 owns. Its next owner is
/// the last node.
async fn with_old_value(node_count: usize) -> (Cluster, String) {
    let cluster = Cluster::of(node_count).without_quorum().write_through().start().await;
    let key = cluster.key_on(0, node_count - 1);
    cluster.put(0, &key, "old").await.unwrap();
    (cluster, key)
}

async fn assert_new_everywhere(cluster: &Cluster, key: &str) {
    sleep(SETTLE_WAIT).await;
    cluster.assert_read(0..cluster.nodes.len(), key, "new").await;
}

/// Replaces node 0 without its knowledge. Its successor loads "old", and then node 0 acknowledges "new". Returns the
/// filter that withholds the successor's claims.
pub(super) async fn write_on_a_replaced_owner(cluster: &Cluster, key: &str) -> Arc<MessageFilter> {
    let claims = cluster.withhold(0, is_claim);
    cluster.unlist(0);
    sleep(SETTLE_WAIT).await;
    assert_eq!(cluster.read(cluster.stand_in(key), key).await, some("old"));
    cluster.put(0, key, "new").await.unwrap();
    claims
}

/// Lets node 1 replace node 0 and acknowledge "new". It then lists node 0, removes it and lists it again.
pub(super) async fn write_at_a_flapping_successor(cluster: &Cluster, key: &str) {
    cluster.unlist(0);
    sleep(SETTLE_WAIT).await;
    cluster.put(1, key, "new").await.unwrap();
    for members in [&[0, 1][..], &[1], &[0, 1]] {
        cluster.set_views(&[1], members);
        sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn successor_drops_its_value_if_the_owner_got_a_delayed_claim_and_drains() {
    let (cluster, key) = with_old_value(3).await;
    let claims = write_on_a_replaced_owner(&cluster, &key).await;
    claims.deliver().await;
    claims.disable();
    cluster.set_states(&[(0, Draining)]);
    assert_new_everywhere(&cluster, &key).await;
}

#[tokio::test(start_paused = true)]
async fn successor_drops_its_value_if_the_owner_gives_up_regaining_the_slot() {
    let (cluster, key) = with_old_value(3).await;
    let claims = write_on_a_replaced_owner(&cluster, &key).await;
    claims.disable();
    cluster.set_views(&[0], &[1, 2]);
    cluster.set_views(&[0], &[0, 1, 2]);
    sleep(Duration::from_millis(100)).await;
    cluster.set_states(&[(0, Draining)]);
    assert_new_everywhere(&cluster, &key).await;
}

#[tokio::test(start_paused = true)]
async fn successor_drops_its_value_if_the_owner_gives_up_contesting_the_slot() {
    let (cluster, key) = with_old_value(2).await;
    let claims = write_on_a_replaced_owner(&cluster, &key).await;
    claims.disable();
    cluster.set_views(&[0], &[0]);
    cluster.set_views(&[0], &[0, 1]);
    sleep(Duration::from_secs(1)).await;
    cluster.set_states(&[(0, Draining)]);
    assert_new_everywhere(&cluster, &key).await;
}

#[tokio::test(start_paused = true)]
async fn successor_recovers_the_records_of_an_owner_that_gives_up_contesting_the_slot() {
    let cluster = Cluster::of(2).without_quorum().write_behind().start().await;
    let owner = cluster.owner("k");
    let successor = cluster.stand_in("k");
    cluster.table.set("k", "old");
    let claims = cluster.withhold(owner, |call| matches!(call, ControlCall::Claim(_) | ControlCall::Records(_)));
    cluster.set_views(&[successor], &[successor]);
    sleep(4 * SETTLE_WAIT).await;
    assert_eq!(cluster.read(successor, "k").await, some("old"));
    claims.disable();
    cluster.set_views(&[owner], &[owner]);
    cluster.put(owner, "k", "new").await.unwrap();
    cluster.set_views(&[owner], &[0, 1]);
    sleep(Duration::from_secs(1)).await;
    cluster.set_states(&[(owner, Draining)]);
    assert_new_everywhere(&cluster, "k").await;
    cluster.flush(&[successor]).await;
    assert_eq!(cluster.table.row("k"), some("new"));
}

#[tokio::test(start_paused = true)]
async fn owner_drops_its_value_if_the_view_of_its_successor_flaps_during_a_long_partition() {
    let (cluster, key) = with_old_value(2).await;
    cluster.block(0);
    write_at_a_flapping_successor(&cluster, &key).await;
    sleep(Duration::from_secs(31)).await;
    cluster.reconnect(0);
    assert_new_everywhere(&cluster, &key).await;
}

#[tokio::test(start_paused = true)]
async fn third_node_drops_a_value_that_it_got_from_an_owner_that_drained_while_a_partition_healed() {
    let (cluster, key) = with_old_value(3).await;
    let claims = cluster.withhold(0, is_claim);
    cluster.set_views(&[0, 2], &[0, 2]);
    cluster.set_views(&[1], &[1]);
    sleep(SETTLE_WAIT).await;
    cluster.put(1, &key, "new").await.unwrap();
    claims.disable();
    cluster.set_views(&[1, 2], &[0, 1, 2]);
    sleep(Duration::from_secs(1)).await;
    cluster.change_views(&[0], &with_state(&listed(&[0, 2]), 0, Draining));
    for index in [2, 0, 1] {
        sleep(Duration::from_secs(2)).await;
        cluster.change_views(&[index], &with_state(&listed(&[0, 1, 2]), 0, Draining));
    }
    // The owner leaves before it can be told.
    sleep(Duration::from_millis(100)).await;
    cluster.block(0);
    cluster.set_views(&[1, 2], &[1, 2]);
    sleep(SETTLE_WAIT).await;
    assert_eq!(text(&cluster.get(2, &key).await.unwrap()), "new");
}

#[tokio::test(start_paused = true)]
async fn slots_that_went_back_to_their_owner_are_not_reloaded_again() {
    let (cluster, key) = with_old_value(2).await;
    cluster.block(0);
    cluster.set_views(&[1], &[1]);
    sleep(SETTLE_WAIT).await;
    cluster.put(1, &key, "new").await.unwrap();
    cluster.reconnect(0);
    cluster.set_views(&[1], &[0, 1]);
    sleep(Duration::from_millis(300)).await;
    assert_eq!(text(&cluster.get(0, &key).await.unwrap()), "new");
    cluster.table.set(&key, "reloaded");
    assert_new_everywhere(&cluster, &key).await;
}
