//! Writes and invalidations that span a view change or the end of a proof (A2, W3).

use larder_core::{Found, testing::table::FakeWriteMode};

use super::*;
use crate::{
    edit_batches::{Replace, replace_here},
    writing::{
        corrected_clocks::with_own_clock,
        read_back::writing_through,
        write_through::{get_at_table, hold_write},
        writes_across_views::spawn_put_once,
    },
};

#[tokio::test(start_paused = true)]
async fn queued_write_does_not_reach_the_origin_after_the_proof_expires() {
    let (cluster, key) = with_table().await;
    let put = |value| cluster.spawn_put_if(0, &key, value, Condition::Always, 2 * TIMEOUT);
    let first = put("first");
    hold_write(&cluster, 1).await;
    let second = put("second");
    sleep(LEASE_TTL).await;
    cluster.table.allow_writes(1_000);
    assert_eq!(error_kind(first.await.unwrap()), ErrorKind::Indeterminate);
    assert_eq!(error_kind(second.await.unwrap()), ErrorKind::NoAuthority);
    assert_eq!(cluster.table.row(&key).as_deref(), Some("first"));
}

/// A loader that adds a validator and a content type, so loaded values differ from written ones in their metadata.
struct MetadataLoader(FakeTable);

impl Loader for MetadataLoader {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move {
            let Loaded { found, ttl } = self.0.load(request).await?;
            let stamped = |value: Value| Found::Value(value.with_validator("row").with_content_type("text/plain"));
            Ok(Loaded { found: if let Found::Value(value) = found { stamped(value) } else { found }, ttl })
        })
    }
}

/// A load may read the row that an in-flight write has just stored. The get must return the write's version, whichever
/// finishes first.
#[tokio::test(start_paused = true)]
async fn get_concurrent_with_a_put_returns_the_version_of_the_put() {
    for is_load_first in [true, false] {
        let table = FakeTable::new();
        let loader = Arc::new(MetadataLoader(table.clone()));
        let nodes = Cluster::of(3).table(&table);
        let (cluster, key) = start(writing_through(nodes, config(), loader, Arc::new(table))).await;
        cluster.table.set(&key, "v");
        cluster.table.pause_writes();
        let get = get_at_table(&cluster, 0, &key).await;
        let put = |condition| cluster.spawn_put_if(0, &key, "v", condition, TIMEOUT);
        let first = put(Condition::Always);
        cluster.table.wait_for_writes(1).await;
        if is_load_first {
            cluster.table.allow_loads(1);
            run_ready_tasks().await;
        }
        cluster.table.allow_writes(2);
        let written = first.await.unwrap().unwrap();
        cluster.table.allow_loads(1);
        let result = get.await.unwrap().unwrap();
        assert_eq!((text(&result), result.version), ("v", written), "{is_load_first}");
        put(Condition::IfVersion(result.version.unwrap())).await.unwrap().unwrap();
    }
}

/// A put that is in flight during a view change must either complete or have no effect.
#[tokio::test(start_paused = true)]
async fn put_spanning_a_view_change_completes_without_losing_the_value() {
    let (cluster, key) = with_moving_value("old").await;
    prove_from_now_on(&cluster).await;
    let version = cluster.get(0, &key).await.unwrap().version.unwrap();
    // Block the handoff, so that the new owner has to fetch the value.
    cluster.hold(2);
    join(&cluster).await;
    prove_for(&cluster, LEASE_TTL + SECOND, ALL).await;
    cluster.filter(0).hold_responses();
    let put = cluster.spawn_put_if(2, &key, "new", Condition::IfVersion(version), TIMEOUT);
    run_ready_tasks().await;
    // Publish a view that moves no slots and has no proof yet.
    let with_joiner = with_state(&listed(&[0, 1, 2, 3]), 3, MemberState::Joining);
    publish(&cluster, &with_joiner, ALL).await;
    cluster.filter(0).release_responses();
    put.await.unwrap().unwrap();
    cluster.release(2);
    cluster.assert_read(0..3, &key, "new").await;
}

/// The registry may remove a partitioned owner before its proof has expired. The second issuer never saw it removed.
/// In the third case the owner was cut off before it saw its own drain.
#[tokio::test(start_paused = true)]
async fn group_invalidation_waits_for_the_proof_of_a_removed_owner_to_expire() {
    for min_members in QUORUMS {
        for (is_issuer_new, was_draining) in [(false, false), (true, false), (false, true)] {
            let (cluster, key) = start(Cluster::of(3).write_through().min_members(min_members)).await;
            let rest = without(&cluster.members_with(&[JOINING]), 0);
            publish(&cluster, &rest, &[2]).await;
            prove_for(&cluster, LEASE_TTL, ALL).await;
            cluster.put(0, &key, "old").await.unwrap();
            cluster.block(0);
            if was_draining {
                publish(&cluster, &cluster.members_with(&[DRAINING, JOINING]), &[1]).await;
            }
            publish(&cluster, &rest, &[1, 2]).await;
            cluster.table.set(&key, "new");
            let issuer = &cluster.groups[if is_issuer_new { 2 } else { 1 }];
            tokio::select! {
                invalidated = issuer.invalidate_all(2 * LEASE_TTL) => invalidated.unwrap(),
                () = prove_for(&cluster, 3 * LEASE_TTL, &[1, 2]) => panic!("the invalidation has no end"),
            }
            let answer = cluster.groups[0].get(&key, Duration::from_millis(10)).await;
            assert!(answer.is_err(), "{answer:?}");
        }
    }
}

/// The cluster's only node is cut off and removed before its successor starts, which never hears of it.
#[tokio::test(start_paused = true)]
async fn group_invalidation_on_a_new_node_waits_for_the_proof_of_an_unknown_predecessor() {
    let nodes = Cluster::of(2).without_quorum().first_views(|index| listed(&[index]));
    let cluster = strong(nodes).write_through().start().await;
    prove_for(&cluster, LEASE_TTL + SECOND, &[0]).await;
    cluster.put(0, "k", "old").await.unwrap();
    cluster.table.set("k", "new");
    tokio::select! {
        invalidated = cluster.groups[1].invalidate_all(2 * LEASE_TTL) => invalidated.unwrap(),
        () = prove_for(&cluster, 3 * LEASE_TTL, &[1]) => panic!("the invalidation has no end"),
    }
    assert_eq!(error_kind(cluster.get(0, "k").await), ErrorKind::NoAuthority);
}

/// The node does not learn of members that join while it is cut off from the registry.
#[tokio::test(start_paused = true)]
async fn group_invalidation_is_acknowledged_only_after_a_new_proof() {
    let (cluster, _) = with_table().await;
    let invalidate = || cluster.groups[0].invalidate_all(SECOND);
    sleep(Duration::from_millis(1)).await;
    assert_eq!(error_kind(invalidate().await), ErrorKind::Indeterminate);
    prove_on_refresh(&cluster);
    invalidate().await.unwrap();
}

/// A peer may have taken the slot during the owner's gap, written the key without knowing of this write, and died.
#[tokio::test(start_paused = true)]
async fn write_that_spans_a_gap_in_proofs_is_neither_acknowledged_nor_cached() {
    let config = GroupConfig { hard_timeout: 10 * LEASE_TTL, ..config() };
    let (cluster, key) = start_as_is(strong(Cluster::of(3)).write_through().config(&config)).await;
    cluster.table.pause_writes();
    let put = cluster.spawn_put_if(0, &key, "old", Condition::Always, config.hard_timeout);
    prove_for(&cluster, LEASE_TTL, &[1]).await;
    prove_for(&cluster, LEASE_TTL + SECOND, &[0, 1]).await;
    cluster.table.allow_writes(1);
    assert_eq!(error_kind(put.await.unwrap()), ErrorKind::Indeterminate);
    cluster.table.set(&key, "new");
    assert_eq!(text(&cluster.get(0, &key).await.unwrap()), "new");
}

#[tokio::test(start_paused = true)]
async fn retry_of_a_write_that_outlasted_its_proof_does_not_undo_a_later_write() {
    let (cluster, key) = with_table().await;
    let put_once = || spawn_put_once(&cluster, 0, &key, "first", Condition::Always);
    cluster.table.pause_writes();
    let first = put_once();
    prove_for(&cluster, LEASE_TTL, &[1]).await;
    cluster.table.allow_writes(1_000);
    assert_eq!(error_kind(first.await.unwrap()), ErrorKind::Indeterminate);
    prove_for(&cluster, LEASE_TTL + SECOND, &[0, 1]).await;
    cluster.put(0, &key, "later").await.unwrap();
    // Another node may have taken over meanwhile, and judged a condition without knowing of the write.
    assert_eq!(error_kind(put_once().await.unwrap()), ErrorKind::Indeterminate);
    assert_eq!(cluster.table.row(&key).as_deref(), Some("later"));
}

/// The load finds no row, as it would after the delete. Other gets may still be served from the cache.
#[tokio::test(start_paused = true)]
async fn get_does_not_report_a_missing_row_while_its_delete_is_in_flight() {
    let (cluster, key) = with_table().await;
    let get = get_at_table(&cluster, 0, &key).await;
    let (deleted, ()) = tokio::join!(cluster.groups[0].delete(&key, Condition::Always, TIMEOUT), async {
        hold_write(&cluster, 1).await;
        cluster.table.allow_loads(2);
        run_ready_tasks().await;
        assert!(!get.is_finished());
        cluster.table.allow_writes(1);
    });
    deleted.unwrap();
    assert_eq!(get.await.unwrap().unwrap().value, None);
}

/// The new owner inherits the write's guard, and neither node is ever without a proof.
#[tokio::test(start_paused = true)]
async fn slow_write_that_spans_a_join_succeeds() {
    let (cluster, key) = with_table().await;
    cluster.table.pause_writes();
    let put = cluster.spawn_put_if(0, &key, "new", Condition::Always, 2 * LEASE_TTL);
    prove_for(&cluster, SECOND, ALL).await;
    join(&cluster).await;
    prove_for(&cluster, LEASE_TTL, ALL).await;
    cluster.table.allow_writes(1);
    put.await.unwrap().unwrap();
}

/// A guard whose write is never reported lasts longer than that write may take to show.
#[tokio::test(start_paused = true)]
async fn new_owner_does_not_serve_the_value_that_a_running_write_replaces() {
    let (cluster, key) = with_table().await;
    cluster.table.set(&key, "old");
    assert_eq!(text(&cluster.get(0, &key).await.unwrap()), "old");
    let _put = cluster.spawn_put(0, &key, "new");
    hold_write(&cluster, 1).await;
    join(&cluster).await;
    prove_for(&cluster, SECOND, ALL).await;
    // The report can't reach the new owner.
    cluster.block(2);
    cluster.table.allow_writes(1);
    run_ready_tasks().await;
    assert_eq!(cluster.table.row(&key).as_deref(), Some("new"));
    let (got, ()) = tokio::join!(cluster.groups[2].get(&key, 3 * TIMEOUT), prove_for(&cluster, 3 * TIMEOUT, ALL));
    assert_eq!(text(&got.unwrap()), "new");
}

/// The next owner has no guard, and may have judged conditions without knowing of the write.
#[tokio::test(start_paused = true)]
async fn slow_write_is_indeterminate_if_the_node_that_inherited_its_guard_dies() {
    let (cluster, _) = with_table().await;
    let key = placement_among(3).key_on(0, 1);
    let put = cluster.spawn_put_if(0, &key, "new", Condition::IfAbsent, 2 * LEASE_TTL);
    hold_write(&cluster, 1).await;
    publish(&cluster, &cluster.members_with(&[DRAINING, JOINING]), ALL).await;
    prove_for(&cluster, SECOND, ALL).await;
    cluster.power_off(1);
    publish(&cluster, &without(&cluster.members_with(&[DRAINING]), 1), &[0, 2]).await;
    prove_for(&cluster, LEASE_TTL + SECOND, &[0, 2]).await;
    assert_eq!(cluster.get(2, &key).await.unwrap().value, None);
    cluster.table.allow_writes(1);
    assert_eq!(error_kind(put.await.unwrap()), ErrorKind::Indeterminate);
}

/// The slot leaves and returns unclaimed, and then goes to a node that never asks this one for it.
#[tokio::test(start_paused = true)]
async fn slow_write_is_indeterminate_if_its_slot_moves_on_without_a_release() {
    let (cluster, key) = with_table().await;
    let put = cluster.spawn_put_if(0, &key, "new", Condition::IfAbsent, 3 * LEASE_TTL);
    hold_write(&cluster, 1).await;
    let claims = cluster.withhold(2, |call| matches!(call, ControlCall::Claim(_)));
    publish(&cluster, &everyone(), &[0, 1]).await;
    // Too long for the node to resume the slot.
    sleep(2 * SECOND).await;
    publish(&cluster, &cluster.members_with(&[JOINING]), &[0]).await;
    claims.disable();
    publish(&cluster, &cluster.members_with(&[DRAINING, JOINING]), ALL).await;
    prove_for(&cluster, LEASE_TTL + 2 * SECOND, ALL).await;
    cluster.table.allow_writes(1);
    // The write's report waits until the new owner's guard has timed out.
    prove_for(&cluster, LEASE_TTL, ALL).await;
    let error = put.await.unwrap().unwrap_err();
    assert!(error.kind() == ErrorKind::Indeterminate && error.message().contains("proof"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn get_does_not_join_a_load_while_an_indeterminate_write_may_still_be_applied() {
    let (cluster, key) = with_table().await;
    cluster.table.set(&key, "old");
    cluster.table.set_write_mode(FakeWriteMode::Defer);
    assert_eq!(error_kind(cluster.put(0, &key, "new").await), ErrorKind::Indeterminate);
    let _early = get_at_table(&cluster, 0, &key).await;
    cluster.table.apply_deferred();
    let late = cluster.spawn_get(0, &key);
    run_ready_tasks().await;
    cluster.table.allow_loads(2);
    assert_eq!(text(&late.await.unwrap().unwrap()), "new");
}

fn create(cluster: &Cluster, index: usize, key: &str) -> PutTask {
    cluster.spawn_put_if(index, key, "new", Condition::IfAbsent, TIMEOUT)
}

/// Creates the key through node 0 while the table still holds the `first` write.
async fn assert_second_creation_fails(cluster: &Cluster, key: &str, first: PutTask) {
    let second = create(cluster, 0, key);
    sleep(SECOND).await;
    cluster.table.allow_writes(2);
    let second = second.await.unwrap();
    let first = first.await.unwrap();
    assert!(second.is_err(), "{first:?} {second:?}");
}

/// The report of a write with an unknown outcome is still backing off when the slot returns with another write's guard.
#[tokio::test(start_paused = true)]
async fn late_report_of_an_unknown_outcome_does_not_let_two_conditional_writes_succeed() {
    let (cluster, key) = with_table().await;
    prove_from_now_on(&cluster).await;
    cluster.table.set_write_mode(FakeWriteMode::Defer);
    let _unknown = cluster.spawn_put(0, &key, "lost");
    hold_write(&cluster, 1).await;
    publish(&cluster, &everyone(), &[0]).await;
    cluster.table.allow_writes(1);
    sleep(Duration::from_millis(80)).await;
    cluster.table.set_write_mode(FakeWriteMode::Apply);
    publish(&cluster, &everyone(), &[1, 2]).await;
    let first = create(&cluster, 2, &key);
    hold_write(&cluster, 2).await;
    publish(&cluster, &cluster.members_with(&[(2, MemberState::Draining)]), ALL).await;
    assert_second_creation_fails(&cluster, &key, first).await;
    assert_eq!(cluster.table.row(&key).as_deref(), Some("new"));
}

/// The delete's guard dies with node 1. Its report comes after the slot has returned with the guard of node 2's write.
#[tokio::test(start_paused = true)]
async fn late_report_of_a_write_whose_guard_was_lost_does_not_end_another_guard() {
    let (cluster, key) = with_table().await;
    let [to_1, to_2, to_0] = [[0, 2], [0, 1], [1, 2]]
        .map(|others| cluster.members_with(&others.map(|index| (index, MemberState::Draining))));
    prove_on_refresh(&cluster);
    cluster.table.pause_writes();
    let mut delete = Box::pin(cluster.groups[0].delete(&key, Condition::Always, 2 * LEASE_TTL));
    tokio::select! {
        deleted = &mut delete => panic!("{deleted:?}"),
        () = cluster.table.wait_for_writes(1) => {}
    }
    publish(&cluster, &to_1, ALL).await;
    cluster.power_off(1);
    publish(&cluster, &without(&to_2, 1), &[0, 2]).await;
    prove_for(&cluster, LEASE_TTL + 2 * SECOND, &[0, 2]).await;
    let first = create(&cluster, 2, &key);
    hold_write(&cluster, 2).await;
    publish(&cluster, &without(&to_0, 1), &[0, 2]).await;
    cluster.table.allow_writes(1);
    assert_second_creation_fails(&cluster, &key, first).await;
}

#[tokio::test(start_paused = true)]
async fn batch_runs_in_place_only_while_its_owner_has_a_proof() {
    let (cluster, key) = start(Cluster::of(3)).await;
    let group = &cluster.groups[0];
    assert_eq!(replace_here(group, &mut [Replace::new(&key, "proven")]).await, [Some(Ok(()))]);
    let mut outlasting = [Replace { run_time: LEASE_TTL, ..Replace::new(&key, "late") }];
    assert_eq!(replace_here(group, &mut outlasting).await, [None]);
    assert_eq!(replace_here(group, &mut [Replace::new(&key, "unproven")]).await, [None]);
}

#[tokio::test(start_paused = true)]
async fn invalidation_with_a_short_timeout_is_still_repeated() {
    let (cluster, key) = with_moving_value("old").await;
    cluster.filter(0).delay_next_write(Duration::ZERO);
    cluster.groups[1].invalidate(&key, SECOND).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn delayed_invalidation_and_its_repeat_remove_only_one_value() {
    let (cluster, key) = with_moving_value("old").await;
    cluster.filter(0).delay_next_write(SECOND);
    let other_client = async {
        sleep(Duration::from_millis(900)).await;
        let before = cluster.get(0, &key).await.unwrap();
        cluster.put(0, &key, "new").await.unwrap();
        sleep(Duration::from_millis(200)).await;
        [before, cluster.get(0, &key).await.unwrap()].map(|answer| answer.value.is_some())
    };
    let (invalidated, has_value) = tokio::join!(cluster.groups[1].invalidate(&key, TIMEOUT), other_client);
    invalidated.unwrap();
    assert_eq!(has_value, [true, false]);
}

/// The repeat asks the members for their clocks, and one that has jumped would move its cutoff past the later put.
#[tokio::test(start_paused = true)]
async fn repeat_of_an_invalidation_spares_a_later_put_although_a_clock_jumps() {
    let (nodes, clock) = with_own_clock(Cluster::of(3), 0);
    let (cluster, key) = with_value_in(nodes, "old").await;
    cluster.filter(0).delay_next_write(Duration::ZERO);
    let other_client = async {
        sleep(Duration::from_millis(100)).await;
        assert_eq!(cluster.get(0, &key).await.unwrap().value, None);
        cluster.put(0, &key, "new").await.unwrap();
        clock.set_error(1);
        prove_for(&cluster, TIMEOUT, &[0, 1]).await;
    };
    let (invalidated, ()) = tokio::join!(cluster.groups[1].invalidate(&key, TIMEOUT), other_client);
    assert_eq!(error_kind(invalidated), ErrorKind::Indeterminate);
    assert_eq!(text(&cluster.get(0, &key).await.unwrap()), "new");
}
