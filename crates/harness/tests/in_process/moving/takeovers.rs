//! Tests of partitions that heal while slots move again, so that reconciliation misses the takeover (W5).

use larder_core::{MemberState::Draining, claim::ControlCall};
use tokio::time::sleep;

use crate::{
    replicated::{disks, start_nodes},
    *,
};

/// Enough simulated time to replace a member, or to merge after its return.
const SETTLE_WAIT: Duration = Duration::from_secs(5);

/// Starts a write-through cluster. Also returns a key with the value "old" that node 0 owns. Its next owner is
/// the last node.
async fn with_old_value(node_count: usize, table: &FakeTable) -> (Cluster, String) {
    let mut cluster = Cluster::of(node_count).write_through().table(table).start().await;
    cluster.settle().await;
    let mut keys = (0..).map(|number| format!("k{number}"));
    let key = keys.find(|key| (cluster.owner(key), cluster.stand_in(key)) == (0, node_count - 1)).unwrap();
    cluster.put(0, &key, "old").await.unwrap();
    (cluster, key)
}

/// Gives the nodes `at` a view of the `listed` nodes, of which `draining` is draining.
fn set_view(cluster: &Cluster, at: &[usize], listed: &[usize], draining: Option<usize>) {
    let all = cluster.members_with(draining.map(|index| (index, Draining)).as_slice());
    let view = Members::new(listed.iter().map(|index| all[*index].clone())).unwrap();
    cluster.change_views(at, &view);
}

async fn assert_new_everywhere(cluster: &Cluster, key: &str) {
    sleep(SETTLE_WAIT).await;
    cluster.assert_read(0..cluster.nodes.len(), key, "new").await;
}

/// Replaces node 0 without its knowledge. Its successor loads "old", and then node 0 acknowledges "new".
async fn with_write_on_a_replaced_owner(node_count: usize) -> (Cluster, String, Arc<MessageFilter>) {
    let (cluster, key) = with_old_value(node_count, &FakeTable::new()).await;
    let claims = cluster.withhold(0, |call| matches!(call, ControlCall::Claim(_)));
    let others: Vec<usize> = (1..node_count).collect();
    set_view(&cluster, &others, &others, None);
    sleep(SETTLE_WAIT).await;
    assert_eq!(text(&cluster.get(node_count - 1, &key).await.unwrap()), "old");
    cluster.put(0, &key, "new").await.unwrap();
    (cluster, key, claims)
}

#[tokio::test(start_paused = true)]
async fn successor_drops_its_value_if_the_owner_got_a_delayed_claim_and_drains() {
    let (cluster, key, claims) = with_write_on_a_replaced_owner(3).await;
    claims.deliver().await;
    claims.disable();
    set_view(&cluster, &[0, 1, 2], &[0, 1, 2], Some(0));
    assert_new_everywhere(&cluster, &key).await;
}

#[tokio::test(start_paused = true)]
async fn successor_drops_its_value_if_the_owner_gives_up_regaining_the_slot() {
    let (cluster, key, claims) = with_write_on_a_replaced_owner(3).await;
    claims.disable();
    set_view(&cluster, &[0], &[1, 2], None);
    set_view(&cluster, &[0], &[0, 1, 2], None);
    sleep(Duration::from_millis(100)).await;
    set_view(&cluster, &[0, 1, 2], &[0, 1, 2], Some(0));
    assert_new_everywhere(&cluster, &key).await;
}

#[tokio::test(start_paused = true)]
async fn successor_drops_its_value_if_the_owner_gives_up_contesting_the_slot() {
    let (cluster, key, claims) = with_write_on_a_replaced_owner(2).await;
    claims.disable();
    set_view(&cluster, &[0], &[0], None);
    set_view(&cluster, &[0], &[0, 1], None);
    sleep(Duration::from_secs(1)).await;
    set_view(&cluster, &[0, 1], &[0, 1], Some(0));
    assert_new_everywhere(&cluster, &key).await;
}

#[tokio::test(start_paused = true)]
async fn successor_recovers_the_records_of_an_owner_that_gives_up_contesting_the_slot() {
    let fixture = start_nodes(disks(2), &FakeTable::new(), 2).await;
    let (cluster, owner, successor) = (&fixture.cluster, fixture.cluster.owner("k"), fixture.cluster.stand_in("k"));
    fixture.table.set("k", "old");
    let claims = cluster.withhold(owner, |call| matches!(call, ControlCall::Claim(_) | ControlCall::Records(_)));
    set_view(cluster, &[successor], &[successor], None);
    sleep(4 * SETTLE_WAIT).await;
    fixture.wait_for_value(successor, "k", Some("old")).await;
    claims.disable();
    set_view(cluster, &[owner], &[owner], None);
    fixture.put(owner, "k", "new").await.unwrap();
    set_view(cluster, &[owner], &[0, 1], None);
    sleep(Duration::from_secs(1)).await;
    set_view(cluster, &[0, 1], &[0, 1], Some(owner));
    assert_new_everywhere(cluster, "k").await;
    fixture.flush_all(&[successor]).await;
    assert_eq!(fixture.table.row("k"), some("new"));
}

#[tokio::test(start_paused = true)]
async fn owner_drops_its_value_if_the_view_of_its_successor_flaps_during_a_long_partition() {
    let (cluster, key) = with_old_value(2, &FakeTable::new()).await;
    cluster.block(0);
    set_view(&cluster, &[1], &[1], None);
    sleep(SETTLE_WAIT).await;
    cluster.put(1, &key, "new").await.unwrap();
    for listed in [&[0, 1][..], &[1], &[0, 1]] {
        set_view(&cluster, &[1], listed, None);
        sleep(Duration::from_millis(100)).await;
    }
    sleep(Duration::from_secs(31)).await;
    cluster.reconnect(0);
    assert_new_everywhere(&cluster, &key).await;
}

#[tokio::test(start_paused = true)]
async fn third_node_drops_a_value_that_it_got_from_an_owner_that_drained_while_a_partition_healed() {
    let (cluster, key) = with_old_value(3, &FakeTable::new()).await;
    let claims = cluster.withhold(0, |call| matches!(call, ControlCall::Claim(_)));
    set_view(&cluster, &[0, 2], &[0, 2], None);
    set_view(&cluster, &[1], &[1], None);
    sleep(SETTLE_WAIT).await;
    cluster.put(1, &key, "new").await.unwrap();
    claims.disable();
    set_view(&cluster, &[1, 2], &[0, 1, 2], None);
    sleep(Duration::from_secs(1)).await;
    set_view(&cluster, &[0], &[0, 2], Some(0));
    for index in [2, 0, 1] {
        sleep(Duration::from_secs(2)).await;
        set_view(&cluster, &[index], &[0, 1, 2], Some(0));
    }
    // The owner leaves before it can be told.
    sleep(Duration::from_millis(100)).await;
    cluster.block(0);
    set_view(&cluster, &[1, 2], &[1, 2], None);
    sleep(SETTLE_WAIT).await;
    assert_eq!(text(&cluster.get(2, &key).await.unwrap()), "new");
}

#[tokio::test(start_paused = true)]
async fn slots_that_went_back_to_their_owner_are_not_reloaded_again() {
    let table = FakeTable::new();
    let (cluster, key) = with_old_value(2, &table).await;
    cluster.block(0);
    set_view(&cluster, &[1], &[1], None);
    sleep(SETTLE_WAIT).await;
    cluster.put(1, &key, "new").await.unwrap();
    cluster.reconnect(0);
    set_view(&cluster, &[1], &[0, 1], None);
    sleep(Duration::from_millis(300)).await;
    assert_eq!(text(&cluster.get(0, &key).await.unwrap()), "new");
    table.set(&key, "reloaded");
    assert_new_everywhere(&cluster, &key).await;
}
