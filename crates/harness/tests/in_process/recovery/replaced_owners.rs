//! Owners that were paused or cut off and replaced, and return with stale records (B5, H2).

use larder_core::internal::RecordsPage;

use super::*;

#[tokio::test(start_paused = true)]
async fn paused_owner_does_not_flush_over_its_successors_writes() {
    for saw_removal in [false, true] {
        let (fixture, [owner, stand_in, third]) = with_replaced_owner().await;
        if saw_removal {
            fixture.cluster.set_views(&[owner], &[stand_in, third]);
        }
        // The flusher's timer is the first to fire.
        drop(fixture.cluster.groups[owner].flushes().origin_turn().await);
        fixture.flush_all(&[owner]).await;
        assert_eq!(fixture.table.row("k"), some("new"), "owner saw its removal: {saw_removal}");
    }
}

#[tokio::test(start_paused = true)]
async fn replaced_owner_does_not_confirm_its_old_records_as_pending() {
    let (mut fixture, [owner, stand_in, third]) = with_replaced_owner().await;
    fixture.disks.iter().for_each(FakeRecords::forget_marks);
    resume(&mut fixture, owner);
    drain(&fixture, Some(owner)).await;
    sleep(FAILOVER_WAIT).await;
    fixture.flush_all(&[stand_in, third]).await;
    assert_eq!((fixture.table.row("k"), fixture.dead_letters()), (some("new"), vec![(stand_in, "k".to_owned())]));
}

#[tokio::test(start_paused = true)]
async fn paused_owner_recovers_writes_acknowledged_by_its_dead_successor() {
    let (mut fixture, [owner, stand_in, third]) = with_pending_write().await;
    fixture.kill(owner);
    fixture.shrink_view_to(&[stand_in, third]);
    sleep(FAILOVER_WAIT).await;
    fixture.put(stand_in, "k", "new").await.unwrap();
    fixture.kill(stand_in);
    resume(&mut fixture, owner);
    fixture.shrink_view_to(&[owner, third]);
    sleep(FAILOVER_WAIT).await;
    assert_eq!(text(&fixture.cluster.get(owner, "k").await.unwrap()), "new");
}

#[tokio::test(start_paused = true)]
async fn paused_owner_does_not_flush_over_its_dead_successors_writes() {
    let (fixture, [owner, stand_in, third]) = with_replaced_owner().await;
    fixture.kill(stand_in);
    // Delay the flush mark of the newer write.
    fixture.cluster.withhold(third, is_records);
    drop(fixture.cluster.groups[owner].flushes().origin_turn().await);
    fixture.flush_all(&[owner]).await;
    assert_eq!(fixture.table.row("k"), some("new"));
}

#[tokio::test(start_paused = true)]
async fn replaced_owners_entries_stay_distrusted_when_the_claimers_view_flaps() {
    for is_redirected in [false, true] {
        let (mut fixture, all @ [owner, stand_in, third]) = with_replaced_owner().await;
        resume(&mut fixture, owner);
        let claims = fixture.cluster.withhold(owner, |call| matches!(call, ControlCall::Claim(_)));
        serve_only(&fixture, &all, &[stand_in, third]).await;
        // The successor found the replaced owner itself. The third node learns of it from the successor.
        let (claimer, interim) = if is_redirected { (third, owner) } else { (stand_in, third) };
        serve_only(&fixture, &all, &[claimer]).await;
        for serving in [interim, claimer] {
            let draining = all.into_iter().filter(|index| *index != serving);
            let states: Vec<_> = draining.map(|index| (index, MemberState::Draining)).collect();
            fixture.cluster.change_views(&[claimer], &fixture.cluster.members_with(&states));
        }
        claims.disable();
        sleep(FAILOVER_WAIT).await;
        assert_eq!(fixture.get(claimer, "k").await, some("new"), "redirected: {is_redirected}");
    }
}

#[tokio::test(start_paused = true)]
async fn replaced_owner_does_not_confirm_old_records_to_a_redirected_claimer() {
    let (mut fixture, all @ [owner, stand_in, third]) = with_replaced_owner().await;
    fixture.disks.iter().for_each(FakeRecords::forget_marks);
    resume(&mut fixture, owner);
    // The successor's own claim is lost, so it redirects the third node to the replaced owner.
    let claims = MessageFilter::install(
        &fixture.cluster,
        owner,
        |call| matches!(call, ControlCall::Claim(claim) if claim.redirected_by.is_none()),
    );
    serve_only(&fixture, &all, &[stand_in, third]).await;
    serve_only(&fixture, &all, &[third]).await;
    claims.disable();
    sleep(FAILOVER_WAIT).await;
    fixture.flush_all(&[third]).await;
    assert_eq!((fixture.table.row("k"), fixture.dead_letters()), (some("new"), vec![(third, "k".to_owned())]));
    assert_eq!(fixture.get(third, "k").await, some("new"), "the replaced owner's cached entry is stale too");
}

#[tokio::test(start_paused = true)]
async fn distrust_of_a_replaced_owner_does_not_fall_on_the_node_that_took_over_from_it() {
    let (mut fixture, all @ [owner, stand_in, third]) = with_replaced_owner().await;
    resume(&mut fixture, owner);
    let claims = fixture.cluster.withhold(owner, |call| matches!(call, ControlCall::Claim(_)));
    serve_only(&fixture, &all, &[stand_in, third]).await;
    serve_only(&fixture, &all, &[third]).await;
    claims.disable();
    sleep(FAILOVER_WAIT).await;
    assert_eq!(fixture.get(third, "k").await, some("new"));
    let loads = || fixture.cluster.groups[stand_in].stats().loads.of(larder_core::stats::Source::Origin).sum();
    let before = loads();
    serve_only(&fixture, &all, &[stand_in]).await;
    assert_eq!((fixture.get(stand_in, "k").await, loads()), (some("new"), before), "the entry was handed over");
}

#[tokio::test(start_paused = true)]
async fn claimer_that_is_redirected_to_a_replaced_owner_waits_out_its_successors_leases() {
    let mut fixture = start_nodes(disks(4), &FakeTable::new(), 4).await;
    let (owner, successor) = (fixture.cluster.owner("k"), fixture.cluster.stand_in("k"));
    let others: Vec<usize> = (0..4).filter(|index| ![owner, successor].contains(index)).collect();
    let all @ [_, _, claimer, reader] = [owner, successor, others[0], others[1]];
    fixture.kill(owner);
    serve_only(&fixture, &all[1..], &[successor]).await;
    sleep(FAILOVER_WAIT).await;
    fixture.put(successor, "k", "old").await.unwrap();
    make_hot(&fixture.cluster, "k", &[reader]).await;
    resume(&mut fixture, owner);
    let is_direct = |call: &ControlCall| matches!(call, ControlCall::Claim(claim) if claim.redirected_by.is_none());
    fixture.cluster.withhold(owner, is_direct);
    serve_only(&fixture, &all, &[successor]).await;
    serve_only(&fixture, &all, &[claimer]).await;
    fixture.put(claimer, "k", "new").await.unwrap();
    assert_eq!(fixture.get(reader, "k").await, some("new"));
}

#[tokio::test(start_paused = true)]
async fn returning_node_does_not_replicate_a_record_before_it_has_checked_its_age() {
    let (mut fixture, all @ [owner, stand_in, third]) = with_replaced_owner().await;
    fixture.advance_horizon(&[stand_in, third]).await;
    let fetches = fixture.cluster.withhold(stand_in, is_fetch);
    let view = fixture.cluster.members_with(&[]);
    fixture.cluster.nodes[owner] = fixture.cluster.restart(owner, view.clone());
    fixture.disks[owner] = fixture.disks[owner].restarted();
    fixture.cluster.nodes[owner].set_records(Arc::new(fixture.disks[owner].clone()), false).unwrap();
    drop(tokio::spawn(fixture.cluster.nodes[owner].clone().keep_records()));
    fixture.cluster.groups[owner] = open_group(&fixture, owner, "g").unwrap();
    serve_only(&fixture, &all, &all).await;
    // Any view change during the recovery restores replicas.
    serve_only(&fixture, &all, &[owner, stand_in]).await;
    assert_eq!(fixture.holders("k"), [(owner, Holder::Owner)]);
    fetches.disable();
    sleep(2 * FAILOVER_WAIT).await;
    fixture.flush_all(&all).await;
    assert_eq!((fixture.table.row("k"), fixture.dead_letters()), (some("new"), vec![(owner, "k".to_owned())]));
}

#[tokio::test(start_paused = true)]
async fn previous_owner_does_not_vouch_for_the_late_replica_of_a_replaced_node() {
    let (fixture, [owner, stand_in, third]) = with_replaced_owner().await;
    fixture.advance_horizon(&[stand_in, third]).await;
    serve_only(&fixture, &[stand_in, third], &[third]).await;
    send_replica(&fixture, owner, stand_in, fixture.records(owner, "k").remove(0)).await;
    let fetch = RecordsOp::Fetch { slots: std::iter::once(slot("k")).collect(), after: FetchCursor::Start };
    let reply = send(&fixture, third, stand_in, fetch).await;
    let ControlReply::Records(RecordsReply::Page(RecordsPage { records, missing, .. })) = reply else {
        panic!("{reply:?}")
    };
    assert_eq!((records.len(), missing), (1, vec![fixture.cluster.nodes[stand_in].name().clone()]));
}
