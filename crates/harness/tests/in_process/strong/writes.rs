//! Writes and invalidations that span a view change or the end of a proof (A2, W3).

use larder_core::testing::table::FakeWriteMode;

use super::*;
use crate::writing::{
    batches::{Replace, replace_here},
    corrected_clocks::SettableClock,
};

#[tokio::test(start_paused = true)]
async fn queued_write_does_not_reach_the_origin_after_the_proof_expires() {
    let (strong, table, key) = with_table().await;
    table.pause_writes();
    let put = |value| strong.cluster.spawn_put_if(0, &key, value, Condition::Always, 2 * TIMEOUT);
    let first = put("first");
    table.wait_for_writes(1).await;
    let second = put("second");
    sleep(LEASE_TTL).await;
    table.allow_writes(1_000);
    assert_eq!(error_kind(first.await.unwrap()), ErrorKind::Indeterminate);
    assert_eq!(error_kind(second.await.unwrap()), ErrorKind::NoAuthority);
    assert_eq!(table.row(&key).as_deref(), Some("first"));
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
        let cluster = Cluster::with_groups(&FakeNetwork::with_claims(), 3, FakeOrigin::new(1), |node| {
            node.open_group_through("g", config(), Arc::new(MetadataLoader(table.clone())), Arc::new(table.clone()))
        });
        let strong = StrongCluster::from_cluster(cluster).await;
        let key = strong.cluster.key_owned_by(0);
        table.set(&key, "v");
        table.pause_loads();
        table.pause_writes();
        let get = strong.cluster.spawn_get(0, &key);
        table.wait_for_loads(1).await;
        let put = |condition| strong.cluster.spawn_put_if(0, &key, "v", condition, TIMEOUT);
        let first = put(Condition::Always);
        table.wait_for_writes(1).await;
        if is_load_first {
            table.allow_loads(1);
            run_ready_tasks().await;
        }
        table.allow_writes(2);
        let written = first.await.unwrap().unwrap();
        table.allow_loads(1);
        let result = get.await.unwrap().unwrap();
        assert_eq!((text(&result), result.version), ("v", written), "{is_load_first}");
        put(Condition::IfVersion(result.version.unwrap())).await.unwrap().unwrap();
    }
}

/// A put that is in flight during a view change must either complete or have no effect.
#[tokio::test(start_paused = true)]
async fn put_spanning_a_view_change_completes_without_losing_the_value() {
    let (mut strong, key) = with_moving_value("old").await;
    strong.prove_on_refresh();
    strong.prove_for(Duration::from_secs(1), &[0, 1, 2]).await;
    let version = strong.cluster.get(0, &key).await.unwrap().version.unwrap();
    // Block the handoff, so that the new owner has to fetch the value.
    strong.cluster.hold(2);
    let all = strong.cluster.members_with(&[]);
    strong.publish_members(all.clone(), &[0, 1, 2]).await;
    strong.prove_for(LEASE_TTL + Duration::from_secs(1), &[0, 1, 2]).await;
    strong.cluster.network.hold_responses("n0");
    let put = strong.cluster.spawn_put_if(2, &key, "new", Condition::IfVersion(version), TIMEOUT);
    run_ready_tasks().await;
    // Publish a view that moves no slots and has no proof yet.
    let with_new_zone = |member: &Member| Member { zone: "west".into(), ..member.clone() };
    strong.publish_members(Members::new(all.iter().map(with_new_zone)).unwrap(), &[0, 1, 2]).await;
    strong.cluster.network.release_responses("n0");
    put.await.unwrap().unwrap();
    strong.cluster.release(2);
    strong.cluster.assert_read(0..3, &key, "new").await;
}

/// The registry may remove a partitioned owner before its proof has expired. The second issuer never saw it removed.
/// In the third case the owner was cut off before it saw its own drain.
#[tokio::test(start_paused = true)]
async fn group_invalidation_waits_for_the_proof_of_a_removed_owner_to_expire() {
    for (is_issuer_new, was_draining) in [(false, false), (true, false), (false, true)] {
        let (mut strong, table, key) = with_table().await;
        let rest = without(&strong.cluster.members_with(&[(2, MemberState::Joining)]), "n0");
        strong.publish_members(rest.clone(), &[2]).await;
        strong.prove_for(LEASE_TTL, &[0, 1, 2]).await;
        strong.put(0, &key, "old").await.unwrap();
        strong.cluster.block(0);
        if was_draining {
            let states = [(0, MemberState::Draining), (2, MemberState::Joining)];
            strong.publish_members(strong.cluster.members_with(&states), &[1]).await;
        }
        strong.publish_members(rest, &[1, 2]).await;
        table.set(&key, "new");
        let issuer = &strong.cluster.groups[if is_issuer_new { 2 } else { 1 }];
        tokio::select! {
            invalidated = issuer.invalidate_all(2 * LEASE_TTL) => invalidated.unwrap(),
            () = strong.prove_for(3 * LEASE_TTL, &[1, 2]) => panic!("the invalidation has no end"),
        }
        let answer = strong.cluster.groups[0].get(&key, Duration::from_millis(10)).await;
        assert!(answer.is_err(), "{answer:?}");
    }
}

/// The cluster's only node is cut off and removed before its successor starts, which never hears of it.
#[tokio::test(start_paused = true)]
async fn group_invalidation_on_a_new_node_waits_for_the_proof_of_an_unknown_predecessor() {
    let (table, names) = (FakeTable::new(), names(2));
    let origin = Arc::new(table.clone());
    let open = |node: &Node| node.open_group_through("g", config(), origin.clone(), origin.clone());
    let alone = |index| members(&names[index..=index]);
    let cluster = Cluster::with_views(&FakeNetwork::with_claims(), &names, FakeOrigin::new(1), alone, open);
    let strong = StrongCluster::follow(cluster, alone);
    strong.prove_for(LEASE_TTL + Duration::from_secs(1), &[0]).await;
    strong.put(0, "k", "old").await.unwrap();
    table.set("k", "new");
    tokio::select! {
        invalidated = strong.cluster.groups[1].invalidate_all(2 * LEASE_TTL) => invalidated.unwrap(),
        () = strong.prove_for(3 * LEASE_TTL, &[1]) => panic!("the invalidation has no end"),
    }
    assert_eq!(error_kind(strong.cluster.get(0, "k").await), ErrorKind::NoAuthority);
}

/// The node does not learn of members that join while it is cut off from the registry.
#[tokio::test(start_paused = true)]
async fn group_invalidation_is_acknowledged_only_after_a_new_proof() {
    let strong = StrongCluster::start(&FakeTable::new()).await;
    let invalidate = || strong.cluster.groups[0].invalidate_all(Duration::from_secs(1));
    sleep(Duration::from_millis(1)).await;
    assert_eq!(error_kind(invalidate().await), ErrorKind::Indeterminate);
    strong.prove_on_refresh();
    invalidate().await.unwrap();
}

/// A peer may have taken the slot during the owner's gap, written the key without knowing of this write, and died.
#[tokio::test(start_paused = true)]
async fn write_that_spans_a_gap_in_proofs_is_neither_acknowledged_nor_cached() {
    let (table, config) = (FakeTable::new(), GroupConfig { hard_timeout: 10 * LEASE_TTL, ..config() });
    let strong =
        StrongCluster::from_cluster(Cluster::of(3).write_through().table(&table).config(&config).start().await).await;
    let key = strong.cluster.key_owned_by(0);
    table.pause_writes();
    let put = strong.cluster.groups[0].put(&key, Value::from("old"), None, Condition::Always, config.hard_timeout);
    let (written, ()) = tokio::join!(put, async {
        strong.prove_for(LEASE_TTL, &[1]).await;
        strong.prove_for(LEASE_TTL + Duration::from_secs(1), &[0, 1]).await;
        table.allow_writes(1);
    });
    assert_eq!(error_kind(written), ErrorKind::Indeterminate);
    table.set(&key, "new");
    assert_eq!(text(&strong.cluster.get(0, &key).await.unwrap()), "new");
}

#[tokio::test(start_paused = true)]
async fn retry_of_a_write_that_outlasted_its_proof_does_not_undo_a_later_write() {
    let (strong, table, key) = with_table().await;
    let put_once = || {
        let options = WriteOptions { idempotency_key: Some("once".into()), ..WriteOptions::default() };
        strong.cluster.groups[0].write(&key, WriteOp::Put { value: Value::from("first"), ttl: None }, options)
    };
    table.pause_writes();
    let (first, ()) = tokio::join!(put_once(), async {
        strong.prove_for(LEASE_TTL, &[1]).await;
        table.allow_writes(1_000);
    });
    assert_eq!(error_kind(first), ErrorKind::Indeterminate);
    strong.prove_for(LEASE_TTL + Duration::from_secs(1), &[0, 1]).await;
    strong.put(0, &key, "later").await.unwrap();
    // Another node may have taken over meanwhile, and judged a condition without knowing of the write.
    assert_eq!(error_kind(put_once().await), ErrorKind::Indeterminate);
    assert_eq!(table.row(&key).as_deref(), Some("later"));
}

/// The load finds no row, as it would after the delete. Other gets may still be served from the cache.
#[tokio::test(start_paused = true)]
async fn get_does_not_report_a_missing_row_while_its_delete_is_in_flight() {
    let (strong, table, key) = with_table().await;
    table.pause_loads();
    table.pause_writes();
    let get = strong.cluster.spawn_get(0, &key);
    table.wait_for_loads(1).await;
    let (deleted, ()) = tokio::join!(strong.cluster.groups[0].delete(&key, Condition::Always, TIMEOUT), async {
        table.wait_for_writes(1).await;
        table.allow_loads(2);
        run_ready_tasks().await;
        assert!(!get.is_finished());
        table.allow_writes(1);
    });
    deleted.unwrap();
    assert_eq!(get.await.unwrap().unwrap().value, None);
}

/// The new owner inherits the write's guard, and neither node is ever without a proof.
#[tokio::test(start_paused = true)]
async fn slow_write_that_spans_a_join_succeeds() {
    let table = FakeTable::new();
    let mut strong = StrongCluster::start(&table).await;
    let (key, group) = (moving_key(&strong.cluster), strong.cluster.groups[0].clone());
    table.pause_writes();
    let put = group.put(&key, Value::from("new"), None, Condition::Always, 2 * LEASE_TTL);
    let (written, ()) = tokio::join!(put, async {
        strong.prove_for(Duration::from_secs(1), &[0, 1, 2]).await;
        strong.publish_members(strong.cluster.members_with(&[]), &[0, 1, 2]).await;
        strong.prove_for(LEASE_TTL, &[0, 1, 2]).await;
        table.allow_writes(1);
    });
    written.unwrap();
}

/// A guard whose write is never reported lasts longer than that write may take to show.
#[tokio::test(start_paused = true)]
async fn new_owner_does_not_serve_the_value_that_a_running_write_replaces() {
    let table = FakeTable::new();
    let mut strong = StrongCluster::start(&table).await;
    let key = moving_key(&strong.cluster);
    table.set(&key, "old");
    assert_eq!(text(&strong.cluster.get(0, &key).await.unwrap()), "old");
    table.pause_writes();
    let _put = strong.cluster.spawn_put(0, &key, "new");
    table.wait_for_writes(1).await;
    strong.publish_members(strong.cluster.members_with(&[]), &[0, 1, 2]).await;
    strong.prove_for(Duration::from_secs(1), &[0, 1, 2]).await;
    // The report can't reach the new owner.
    strong.cluster.block(2);
    table.allow_writes(1);
    run_ready_tasks().await;
    assert_eq!(table.row(&key).as_deref(), Some("new"));
    let group = strong.cluster.groups[2].clone();
    let (got, ()) = tokio::join!(group.get(&key, 3 * TIMEOUT), strong.prove_for(3 * TIMEOUT, &[0, 1, 2]));
    assert_eq!(text(&got.unwrap()), "new");
}

/// The next owner has no guard, and may have judged conditions without knowing of the write.
#[tokio::test(start_paused = true)]
async fn slow_write_is_indeterminate_if_the_node_that_inherited_its_guard_dies() {
    let table = FakeTable::new();
    let mut strong = StrongCluster::start(&table).await;
    let (key, group) = (strong.cluster.key_owned_by(0), strong.cluster.groups[0].clone());
    let (draining, joining) = ((0, MemberState::Draining), (2, MemberState::Joining));
    table.pause_writes();
    let put = group.put(&key, Value::from("new"), None, Condition::IfAbsent, 2 * LEASE_TTL);
    let (written, ()) = tokio::join!(put, async {
        table.wait_for_writes(1).await;
        strong.publish_members(strong.cluster.members_with(&[draining, joining]), &[0, 1, 2]).await;
        strong.prove_for(Duration::from_secs(1), &[0, 1, 2]).await;
        strong.cluster.block(1);
        strong.publish_members(without(&strong.cluster.members_with(&[draining]), "n1"), &[0, 2]).await;
        strong.prove_for(LEASE_TTL + Duration::from_secs(1), &[0, 2]).await;
        assert_eq!(strong.cluster.get(2, &key).await.unwrap().value, None);
        table.allow_writes(1);
    });
    assert_eq!(error_kind(written), ErrorKind::Indeterminate);
}

/// The slot leaves and returns unclaimed, and then goes to a node that never asks this one for it.
#[tokio::test(start_paused = true)]
async fn slow_write_is_indeterminate_if_its_slot_moves_on_without_a_release() {
    let table = FakeTable::new();
    let mut strong = StrongCluster::from_cluster(write_through_with_new_joiner(&config(), &table)).await;
    let (key, group) = (moving_key(&strong.cluster), strong.cluster.groups[0].clone());
    let (draining, joining) = ((0, MemberState::Draining), (2, MemberState::Joining));
    table.pause_writes();
    let put = group.put(&key, Value::from("new"), None, Condition::IfAbsent, 3 * LEASE_TTL);
    let (written, ()) = tokio::join!(put, async {
        table.wait_for_writes(1).await;
        let claims = strong.cluster.withhold(2, |call| matches!(call, ControlCall::Claim(_)));
        strong.publish_members(strong.cluster.members_with(&[]), &[0, 1]).await;
        // Too long for the node to resume the slot.
        sleep(Duration::from_secs(2)).await;
        strong.publish_members(strong.cluster.members_with(&[joining]), &[0]).await;
        claims.disable();
        strong.publish_members(strong.cluster.members_with(&[draining, joining]), &[0, 1, 2]).await;
        strong.prove_for(LEASE_TTL + Duration::from_secs(2), &[0, 1, 2]).await;
        table.allow_writes(1);
        // The write's report waits until the new owner's guard has timed out.
        strong.prove_for(LEASE_TTL, &[0, 1, 2]).await;
    });
    let error = written.unwrap_err();
    assert!(error.kind() == ErrorKind::Indeterminate && error.message().contains("proof"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn get_does_not_join_a_load_while_an_indeterminate_write_may_still_be_applied() {
    let (strong, table, key) = with_table().await;
    table.set(&key, "old");
    table.set_write_mode(FakeWriteMode::Defer);
    assert_eq!(error_kind(strong.put(0, &key, "new").await), ErrorKind::Indeterminate);
    table.pause_loads();
    let _early = strong.cluster.spawn_get(0, &key);
    table.wait_for_loads(1).await;
    table.apply_deferred();
    let late = strong.cluster.spawn_get(0, &key);
    run_ready_tasks().await;
    table.allow_loads(2);
    assert_eq!(text(&late.await.unwrap().unwrap()), "new");
}

/// The report of a write with an unknown outcome is still backing off when the slot returns with another write's guard.
#[tokio::test(start_paused = true)]
async fn late_report_of_an_unknown_outcome_does_not_let_two_conditional_writes_succeed() {
    let table = FakeTable::new();
    let mut strong = StrongCluster::start(&table).await;
    let (key, groups) = (moving_key(&strong.cluster), strong.cluster.groups.clone());
    strong.prove_on_refresh();
    strong.prove_for(Duration::ZERO, &[0, 1, 2]).await;
    table.pause_writes();
    table.set_write_mode(FakeWriteMode::Defer);
    let _unknown = strong.cluster.spawn_put(0, &key, "lost");
    table.wait_for_writes(1).await;
    strong.publish_members(listed(&[0, 1, 2]), &[0]).await;
    table.allow_writes(1);
    sleep(Duration::from_millis(80)).await;
    table.set_write_mode(FakeWriteMode::Apply);
    let create = |index: usize| groups[index].put(&key, Value::from("new"), None, Condition::IfAbsent, TIMEOUT);
    strong.publish_members(listed(&[0, 1, 2]), &[1, 2]).await;
    let (first, (second, ())) = tokio::join!(create(2), async {
        table.wait_for_writes(2).await;
        strong.publish_members(strong.cluster.members_with(&[(2, MemberState::Draining)]), &[0, 1, 2]).await;
        tokio::join!(create(0), async {
            sleep(Duration::from_secs(1)).await;
            table.allow_writes(2);
        })
    });
    assert!(second.is_err(), "{first:?} {second:?}");
    assert_eq!(table.row(&key).as_deref(), Some("new"));
}

/// The delete's guard dies with node 1. Its report comes after the slot has returned with the guard of node 2's write.
#[tokio::test(start_paused = true)]
async fn late_report_of_a_write_whose_guard_was_lost_does_not_end_another_guard() {
    let table = FakeTable::new();
    let mut strong = StrongCluster::start(&table).await;
    let (key, groups) = (strong.cluster.key_owned_by(0), strong.cluster.groups.clone());
    let [to_1, to_2, to_0] = [[0, 2], [0, 1], [1, 2]]
        .map(|others| strong.cluster.members_with(&others.map(|index| (index, MemberState::Draining))));
    let create = |index: usize| groups[index].put(&key, Value::from("new"), None, Condition::IfAbsent, TIMEOUT);
    strong.prove_on_refresh();
    table.pause_writes();
    let mut delete = Box::pin(groups[0].delete(&key, Condition::Always, 2 * LEASE_TTL));
    tokio::select! {
        deleted = &mut delete => panic!("{deleted:?}"),
        () = table.wait_for_writes(1) => {}
    }
    strong.publish_members(to_1, &[0, 1, 2]).await;
    strong.cluster.block(1);
    strong.publish_members(without(&to_2, "n1"), &[0, 2]).await;
    strong.prove_for(LEASE_TTL + Duration::from_secs(2), &[0, 2]).await;
    let (first, (second, ())) = tokio::join!(create(2), async {
        tokio::time::timeout(TIMEOUT, table.wait_for_writes(2)).await.unwrap();
        strong.publish_members(without(&to_0, "n1"), &[0, 2]).await;
        table.allow_writes(1);
        tokio::join!(create(0), async {
            sleep(Duration::from_secs(1)).await;
            table.allow_writes(2);
        })
    });
    assert!(second.is_err(), "{first:?} {second:?}");
}

#[tokio::test(start_paused = true)]
async fn batch_runs_in_place_only_while_its_owner_has_a_proof() {
    let strong = StrongCluster::without_origin().await;
    let (group, key) = (&strong.cluster.groups[0], strong.cluster.key_owned_by(0));
    assert_eq!(replace_here(group, &mut [Replace::new(&key, "proven")]).await, [Some(Ok(()))]);
    let mut outlasting = [Replace { run_time: LEASE_TTL, ..Replace::new(&key, "late") }];
    assert_eq!(replace_here(group, &mut outlasting).await, [None]);
    assert_eq!(replace_here(group, &mut [Replace::new(&key, "unproven")]).await, [None]);
}

#[tokio::test(start_paused = true)]
async fn invalidation_with_a_short_timeout_is_still_repeated() {
    let strong = StrongCluster::without_origin().await;
    let key = strong.cluster.key_owned_by(1);
    strong.put(1, &key, "old").await.unwrap();
    strong.cluster.withhold(1, |_| false).delay_next_write(Duration::ZERO);
    strong.cluster.groups[0].invalidate(&key, Duration::from_secs(1)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn delayed_invalidation_and_its_repeat_remove_only_one_value() {
    let strong = StrongCluster::without_origin().await;
    let key = strong.cluster.key_owned_by(1);
    strong.put(1, &key, "old").await.unwrap();
    strong.cluster.withhold(1, |_| false).delay_next_write(Duration::from_secs(1));
    let other_client = async {
        sleep(Duration::from_millis(900)).await;
        let before = strong.cluster.get(1, &key).await.unwrap();
        strong.put(1, &key, "new").await.unwrap();
        sleep(Duration::from_millis(200)).await;
        [before, strong.cluster.get(1, &key).await.unwrap()].map(|answer| answer.value.is_some())
    };
    let (invalidated, has_value) = tokio::join!(strong.cluster.groups[0].invalidate(&key, TIMEOUT), other_client);
    invalidated.unwrap();
    assert_eq!(has_value, [true, false]);
}

/// The repeat asks the members for their clocks, and one that has jumped would move its cutoff past the later put.
#[tokio::test(start_paused = true)]
async fn repeat_of_an_invalidation_spares_a_later_put_although_a_clock_jumps() {
    let (names, clocks) = (names(3), [(); 3].map(|()| Arc::new(SettableClock::default())));
    let open = |node: &Node| node.open_group("g", config(), None);
    let clock = |index: usize| clocks[index].clone() as Arc<dyn Clock>;
    let network = FakeNetwork::with_claims();
    let cluster = Cluster::with_clocks(&network, &names, FakeOrigin::new(1), |_| members(&names), open, clock);
    let strong = StrongCluster::from_cluster(cluster).await;
    let key = strong.cluster.key_owned_by(1);
    strong.put(1, &key, "old").await.unwrap();
    strong.cluster.withhold(1, |_| false).delay_next_write(Duration::ZERO);
    let other_client = async {
        sleep(Duration::from_millis(100)).await;
        assert_eq!(strong.cluster.get(1, &key).await.unwrap().value, None);
        strong.put(1, &key, "new").await.unwrap();
        clocks[1].error_seconds.store(1, Ordering::Relaxed);
        strong.prove_for(TIMEOUT, &[0, 1]).await;
    };
    let (invalidated, ()) = tokio::join!(strong.cluster.groups[0].invalidate(&key, TIMEOUT), other_client);
    assert_eq!(error_kind(invalidated), ErrorKind::Indeterminate);
    assert_eq!(text(&strong.cluster.get(1, &key).await.unwrap()), "new");
}
