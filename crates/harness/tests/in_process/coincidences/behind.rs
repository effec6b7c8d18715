//! Write-behind records that a new owner does not find.

use larder_core::behind::{RecordsCall, RecordsOp};

use super::*;
use crate::recovery::{is_forget, serve_only};

#[tokio::test(start_paused = true)]
async fn late_cleanup_drops_the_next_owners_replica() {
    let (cluster, all @ [a, b, c, d]) = start(Cluster::of(4)).await;
    cluster.table.set("k", "old");
    cluster.put(a, "k", "new").await.unwrap();
    let cleanup = cluster.withhold(d, is_forget);
    serve_only(&cluster, &all, &[b]).await;
    cleanup.disable();
    [a, b].into_iter().for_each(|index| cluster.disks[index].reject_appends(Some(disk_full_error())));
    serve_only(&cluster, &all, &[c]).await;
    assert_eq!(cluster.holders("k").len(), 2);
    cleanup.deliver().await;
    cluster.power_off(c);
    serve_only(&cluster, &[a, b, d], &[d]).await;
    sleep(FAILOVER_WAIT).await;
    assert_eq!(cluster.read(d, "k").await, some("old"));
}

#[tokio::test(start_paused = true)]
async fn second_death_goes_unnoticed_if_the_slot_moves_during_a_recovery() {
    let (cluster, all @ [owner, holder, heir, successor, fifth]) = start(Cluster::of(5)).await;
    let alive = &all[1..];
    cluster.table.set("k", "old");
    serve_only(&cluster, &all, &[owner, holder]).await;
    cluster.put(owner, "k", "new").await.unwrap();
    cluster.power_off(owner);
    cluster.withhold(holder, asks_for_key);
    cluster.withhold(successor, asks_for_key);
    let joining = [holder, heir, fifth].map(|index| (index, MemberState::Joining));
    cluster.change_views(alive, &without(&cluster.members_with(&joining), owner));
    sleep(FAILOVER_WAIT).await;
    // The successor recovers its remaining slots before the heir hears from it.
    serve_only(&cluster, alive, &[heir, successor]).await;
    sleep(FAILOVER_WAIT).await;
    cluster.filter(successor).disable();
    lose(&cluster, &[holder]);
    sleep(2 * FAILOVER_WAIT).await;
    assert_eq!(cluster.read(heir, "k").await, some("old"));
}

fn asks_for_key(call: &ControlCall) -> bool {
    let ControlCall::Records(RecordsCall { op: RecordsOp::Fetch { slots, .. }, .. }) = call else { return false };
    slots.contains(slot("k"))
}
