//! Owners that were paused or cut off and replaced, and return with stale records (B5, H2).

use larder_core::{behind::FetchCursor, internal::RecordsPage};

use super::*;

/// Lets a suspended owner flush as soon as it may. Without a quorum, the flusher's timer is the first to fire. With
/// one, it gets no turn.
async fn wake_flusher(cluster: &Cluster, owner: usize) {
    let needs_quorum = cluster.nodes[owner].min_members() > 1;
    let turn = timeout(FAILOVER_WAIT, cluster.groups[owner].flushes().origin_turn());
    if needs_quorum {
        cluster.resume_tasks(owner);
        return assert!(turn.await.is_err());
    }
    drop(turn.await.unwrap());
    cluster.flush(&[owner]).await;
}

fn is_claim(call: &ControlCall) -> bool {
    matches!(call, ControlCall::Claim(_))
}

fn is_direct_claim(call: &ControlCall) -> bool {
    matches!(call, ControlCall::Claim(claim) if claim.redirected_by.is_none())
}

#[tokio::test(start_paused = true)]
async fn paused_owner_does_not_flush_over_its_successors_writes() {
    for (min_members, saw_removal) in [(1, false), (1, true), (2, false), (2, true)] {
        let (cluster, [owner, stand_in, third]) = with_replaced_owner(min_members).await;
        if saw_removal {
            cluster.set_views(&[owner], &[stand_in, third]);
        }
        wake_flusher(&cluster, owner).await;
        assert_eq!(cluster.table.row("k"), some("new"), "owner saw its removal: {saw_removal}");
    }
}

#[tokio::test(start_paused = true)]
async fn replaced_owner_does_not_confirm_its_old_records_as_pending() {
    // With a quorum the owner forfeits the slot, so its successor has no reason to recover the record.
    for (min_members, is_buried) in [(1, true), (2, false)] {
        let (cluster, [owner, stand_in, third]) = with_replaced_owner(min_members).await;
        cluster.disks.iter().for_each(FakeRecords::forget_marks);
        resume(&cluster, owner);
        drain(&cluster, Some(owner)).await;
        sleep(FAILOVER_WAIT).await;
        cluster.flush(&[owner, stand_in, third]).await;
        assert_eq!(cluster.table.row("k"), some("new"));
        assert_eq!(cluster.dead_letters(), Vec::from_iter(is_buried.then(|| (stand_in, "k".to_owned()))));
    }
}

#[tokio::test(start_paused = true)]
async fn paused_owner_recovers_writes_acknowledged_by_its_dead_successor() {
    for min_members in [1, 2] {
        let (cluster, [owner, stand_in, third]) = with_pending_write(Cluster::of(3).min_members(min_members)).await;
        suspend(&cluster, owner);
        cluster.unlist(owner);
        sleep(FAILOVER_WAIT).await;
        cluster.put(stand_in, "k", "new").await.unwrap();
        cluster.power_off(stand_in);
        resume(&cluster, owner);
        cluster.set_views(&[owner, third], &[owner, third]);
        sleep(FAILOVER_WAIT).await;
        assert_eq!(text(&cluster.get(owner, "k").await.unwrap()), "new");
    }
}

#[tokio::test(start_paused = true)]
async fn paused_owner_does_not_flush_over_its_dead_successors_writes() {
    for min_members in [1, 2] {
        let (cluster, [owner, stand_in, third]) = with_replaced_owner(min_members).await;
        cluster.power_off(stand_in);
        // Delay the flush mark of the newer write.
        cluster.withhold(third, is_records);
        wake_flusher(&cluster, owner).await;
        assert_eq!(cluster.table.row("k"), some("new"));
    }
}

#[tokio::test(start_paused = true)]
async fn replaced_owners_entries_stay_distrusted_when_the_claimers_view_flaps() {
    for (min_members, is_redirected) in [(1, false), (1, true), (2, false), (2, true)] {
        let (cluster, all @ [owner, stand_in, third]) = with_replaced_owner(min_members).await;
        resume(&cluster, owner);
        let claims = cluster.withhold(owner, is_claim);
        serve_only(&cluster, &all, &[stand_in, third]).await;
        // The successor found the replaced owner itself. The third node learns of it from the successor.
        let (claimer, interim) = if is_redirected { (third, owner) } else { (stand_in, third) };
        serve_only(&cluster, &all, &[claimer]).await;
        for serving in [interim, claimer] {
            cluster.change_views(&[claimer], &serving_only(&all, &[serving]));
        }
        claims.disable();
        sleep(FAILOVER_WAIT).await;
        assert_eq!(cluster.read(claimer, "k").await, some("new"), "redirected: {is_redirected}");
    }
}

#[tokio::test(start_paused = true)]
async fn replaced_owner_does_not_confirm_old_records_to_a_redirected_claimer() {
    for min_members in [1, 2] {
        let (cluster, all @ [owner, stand_in, third]) = with_replaced_owner(min_members).await;
        cluster.disks.iter().for_each(FakeRecords::forget_marks);
        resume(&cluster, owner);
        // The successor's own claim is lost, so it redirects the third node to the replaced owner.
        let claims = cluster.withhold(owner, is_direct_claim);
        serve_only(&cluster, &all, &[stand_in, third]).await;
        serve_only(&cluster, &all, &[third]).await;
        claims.disable();
        sleep(FAILOVER_WAIT).await;
        cluster.flush(&[third]).await;
        assert_eq!((cluster.table.row("k"), cluster.dead_letters()), (some("new"), vec![(third, "k".to_owned())]));
        assert_eq!(cluster.read(third, "k").await, some("new"), "the replaced owner's cached entry is stale too");
    }
}

#[tokio::test(start_paused = true)]
async fn distrust_of_a_replaced_owner_does_not_fall_on_the_node_that_took_over_from_it() {
    for min_members in [1, 2] {
        let (cluster, all @ [owner, stand_in, third]) = with_replaced_owner(min_members).await;
        resume(&cluster, owner);
        let claims = cluster.withhold(owner, is_claim);
        serve_only(&cluster, &all, &[stand_in, third]).await;
        serve_only(&cluster, &all, &[third]).await;
        claims.disable();
        sleep(FAILOVER_WAIT).await;
        assert_eq!(cluster.read(third, "k").await, some("new"));
        let loads = || cluster.groups[stand_in].stats().loads.of(larder_core::stats::Source::Origin).sum();
        let before = loads();
        serve_only(&cluster, &all, &[stand_in]).await;
        assert_eq!((cluster.read(stand_in, "k").await, loads()), (some("new"), before), "the entry was handed over");
    }
}

#[tokio::test(start_paused = true)]
async fn claimer_that_is_redirected_to_a_replaced_owner_waits_out_its_successors_leases() {
    for min_members in [1, 3] {
        let (cluster, all @ [owner, successor, claimer, reader]) = start(Cluster::of(4).min_members(min_members)).await;
        suspend(&cluster, owner);
        serve_only(&cluster, &all[1..], &[successor]).await;
        sleep(FAILOVER_WAIT).await;
        cluster.put(successor, "k", "old").await.unwrap();
        make_hot(&cluster, "k", &[reader]).await;
        resume(&cluster, owner);
        cluster.withhold(owner, is_direct_claim);
        serve_only(&cluster, &all, &[successor]).await;
        serve_only(&cluster, &all, &[claimer]).await;
        cluster.put(claimer, "k", "new").await.unwrap();
        assert_eq!(cluster.read(reader, "k").await, some("new"));
    }
}

#[tokio::test(start_paused = true)]
async fn returning_node_does_not_replicate_a_record_before_it_has_checked_its_age() {
    let (mut cluster, all @ [owner, stand_in, third]) = with_replaced_owner(2).await;
    advance_horizon(&cluster, &[stand_in, third]).await;
    let fetches = cluster.withhold(stand_in, is_fetch);
    cluster.reconnect(owner);
    cluster.restart(owner, &listed(&all));
    serve_only(&cluster, &all, &all).await;
    // Any view change during the recovery restores replicas.
    serve_only(&cluster, &all, &[owner, stand_in]).await;
    assert_eq!(cluster.holders("k"), [(owner, Holder::Owner)]);
    fetches.disable();
    sleep(2 * FAILOVER_WAIT).await;
    cluster.flush(&all).await;
    assert_eq!((cluster.table.row("k"), cluster.dead_letters()), (some("new"), vec![(owner, "k".to_owned())]));
}

#[tokio::test(start_paused = true)]
async fn previous_owner_does_not_vouch_for_the_late_replica_of_a_replaced_node() {
    let (cluster, [owner, stand_in, third]) = with_replaced_owner(2).await;
    advance_horizon(&cluster, &[stand_in, third]).await;
    serve_only(&cluster, &[stand_in, third], &[third]).await;
    send_replica(&cluster, owner, stand_in, cluster.records(owner, "k").remove(0)).await;
    let fetch = RecordsOp::Fetch { slots: std::iter::once(slot("k")).collect(), after: FetchCursor::Start };
    let reply = send(&cluster, third, stand_in, fetch).await;
    let ControlReply::Records(RecordsReply::Page(RecordsPage { records, missing, .. })) = reply else {
        panic!("{reply:?}")
    };
    assert_eq!((records.len(), missing), (1, vec![cluster.nodes[stand_in].name().clone()]));
}
