//! Write-behind records that a new owner does not find.

use larder_core::behind::{RecordsCall, RecordsOp};

use super::*;

/// Starts four nodes. The origin has `k = old`. Also returns the nodes in the order in which they would own the key.
async fn four_nodes() -> (WriteBehindCluster, [usize; 4]) {
    let (probe, mut rest) = (Cluster::of(4).start().await, vec![0, 1, 2, 3]);
    let order = [(); 4].map(|()| {
        probe.set_views(&[0], &rest);
        let owner = probe.owner("k");
        rest.retain(|index| *index != owner);
        owner
    });
    let fixture = start_nodes(disks(4), &FakeTable::new(), 4).await;
    fixture.table.set("k", "old");
    (fixture, order)
}

#[tokio::test(start_paused = true)]
async fn late_cleanup_drops_the_next_owners_replica() {
    let (fixture, all @ [a, b, c, d]) = four_nodes().await;
    fixture.put(a, "k", "new").await.unwrap();
    let cleanup = fixture.cluster.withhold(d, is_forget);
    serve_only(&fixture, &all, &[b]).await;
    cleanup.disable();
    [a, b].into_iter().for_each(|index| fixture.disks[index].reject_appends(Some(disk_full_error())));
    serve_only(&fixture, &all, &[c]).await;
    assert_eq!(fixture.holders("k").len(), 2);
    cleanup.deliver().await;
    fixture.kill(c);
    serve_only(&fixture, &[a, b, d], &[d]).await;
    sleep(FAILOVER_WAIT).await;
    assert_eq!(fixture.get(d, "k").await, some("old"));
}

#[tokio::test(start_paused = true)]
async fn second_death_goes_unnoticed_if_the_slot_moves_during_a_recovery() {
    let (fixture, [owner, holder, heir, successor]) = four_nodes().await;
    let (cluster, alive) = (&fixture.cluster, [holder, heir, successor]);
    serve_only(&fixture, &[0, 1, 2, 3], &[owner, holder]).await;
    fixture.put(owner, "k", "new").await.unwrap();
    fixture.kill(owner);
    let asks_for_key = |call: &ControlCall| matches!(call, ControlCall::Records(RecordsCall { op: RecordsOp::Fetch { slots, .. }, .. }) if slots.contains(slot("k")));
    let filters = [holder, successor].map(|index| cluster.withhold(index, asks_for_key));
    let view = cluster.members_with(&[(holder, MemberState::Joining), (heir, MemberState::Joining)]);
    cluster.change_views(&alive, &Members::new(alive.map(|index| view[index].clone())).unwrap());
    sleep(FAILOVER_WAIT).await;
    // The successor recovers its remaining slots before the heir hears from it.
    serve_only(&fixture, &alive, &[heir, successor]).await;
    sleep(FAILOVER_WAIT).await;
    filters[1].disable();
    fixture.kill(holder);
    fixture.shrink_view_to(&[heir, successor]);
    sleep(2 * FAILOVER_WAIT).await;
    assert_eq!(fixture.get(heir, "k").await, some("old"));
}
