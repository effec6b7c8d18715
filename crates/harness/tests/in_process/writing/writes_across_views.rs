//! Writes that are in flight when their slot moves to a new owner (W3, C2).

use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::future::BoxFuture;
use larder_core::{
    ErrorKind, Key, MemberState, Store, Update, UpdateError, Value, Version,
    behind::Holder,
    claim::ControlCall,
    group::WriteOptions,
    peer::{Condition, PeerWrite, WriteOp},
    testing::table::FakeWriteMode,
    version::HybridTime,
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

use crate::*;
use crate::{
    replicated::{disks, start_nodes},
    writing::write_through::was_stored,
};

const HARD_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns a write-through cluster of two serving nodes and one joining node, and a key that the joining node will own.
async fn cluster_before_join(table: &FakeTable) -> (Cluster, String) {
    cluster_with_lease_before_join(table, GroupConfig::default().hot_lease).await
}

/// Like [`cluster_before_join`], with a new table. Also returns the key's present owner.
async fn before_join() -> (Cluster, FakeTable, String, usize) {
    let table = FakeTable::new();
    let (cluster, key) = cluster_before_join(&table).await;
    let owner = cluster.owner(&key);
    (cluster, table, key, owner)
}

async fn cluster_with_lease_before_join(table: &FakeTable, hot_lease: Duration) -> (Cluster, String) {
    let config = GroupConfig { hard_timeout: HARD_TIMEOUT, hot_lease, ..GroupConfig::default() };
    let cluster = Cluster::of(3).joining(2).write_through().table(table).config(&config).start().await;
    sleep(config.hot_lease).await;
    let target = Cluster::of(3).write_through().table(table).config(&config).start().await;
    let key = target.key_owned_by(2);
    (cluster, key)
}

/// Returns two serving nodes and a joining one that has never claimed a slot.
pub(crate) fn write_through_with_new_joiner(config: &GroupConfig, table: &FakeTable) -> Cluster {
    let view = members_with_states(&Cluster::of(3).start().await, &[(2, MemberState::Joining)]);
    let table = Arc::new(table.clone());
    let open = |node: &Node| node.open_group_through("g", config.clone(), table.clone(), table.clone());
    Cluster::with_views(&FakeNetwork::with_claims(), &names(3), FakeOrigin::new(1), |_| view.clone(), open)
}

/// Makes the third node serve. Only its own view changes.
async fn join(cluster: &Cluster) {
    cluster.change_views(&[2], &cluster.members_with(&[]));
    cluster.wait_until_settled().await;
}

/// The previous owner invalidates the key at the new owner before it acknowledges the write (W3).
#[tokio::test(start_paused = true)]
async fn new_owner_does_not_cache_a_row_that_the_previous_owner_is_writing() {
    let (cluster, table, key, old_owner) = before_join().await;
    table.set(&key, "old");
    table.pause_writes();
    let write = cluster.spawn_put(old_owner, &key, "new");
    table.wait_for_writes(1).await;
    join(&cluster).await;
    cluster.set_states(&[]);
    // The new owner inherits the write guard, so it does not load the row that is about to change (C2).
    let get = cluster.spawn_get(2, &key);
    run_ready_tasks().await;
    assert_eq!(table.loads(), 0);
    table.allow_writes(1);
    write.await.unwrap().unwrap();
    // The new owner is notified when the write ends, so it does not wait for `hard_timeout` (W3).
    let acknowledged = Instant::now();
    cluster.assert_read(0..3, &key, "new").await;
    assert_eq!(text(&get.await.unwrap().unwrap()), "new");
    assert!(acknowledged.elapsed() < HARD_TIMEOUT / 2, "{:?}", acknowledged.elapsed());
}

/// The previous owner still caches the version that its write replaces.
#[tokio::test(start_paused = true)]
async fn conditional_write_sees_the_in_flight_write_of_the_previous_owner() {
    let (cluster, table, key, old_owner) = before_join().await;
    let before = cluster.spawn_put(old_owner, &key, "before").await.unwrap().unwrap().unwrap();
    table.pause_writes();
    let write = cluster.spawn_put(old_owner, &key, "new");
    table.wait_for_writes(2).await;
    join(&cluster).await;
    cluster.set_states(&[]);
    let conditional =
        cluster.groups[2].put(&key, Value::from("conditional"), None, Condition::IfVersion(before), TIMEOUT);
    let (conditional, _) = tokio::join!(conditional, async {
        run_ready_tasks().await;
        table.allow_writes(1_000);
    });
    assert_eq!(conditional.unwrap_err().kind(), ErrorKind::VersionMismatch);
    write.await.unwrap().unwrap();
    cluster.assert_read(0..3, &key, "new").await;
}

/// The previous owner dies before it can report the end of its write.
#[tokio::test(start_paused = true)]
async fn inherited_write_guard_expires_after_hard_timeout() {
    let (cluster, table, key, old_owner) = before_join().await;
    table.set(&key, "old");
    table.set_write_mode(FakeWriteMode::Hang);
    let _write = cluster.spawn_put(old_owner, &key, "new");
    table.wait_for_writes(1).await;
    join(&cluster).await;
    // The write goes on in its own task, so keep it from reporting to any node.
    (0..3).for_each(|index| cluster.block(index));
    let start = Instant::now();
    let get = cluster.groups[2].get(&key, Duration::from_secs(20)).await.unwrap();
    assert_eq!(text(&get), "old");
    let waited = start.elapsed();
    assert!(waited > HARD_TIMEOUT / 2 && waited < 2 * HARD_TIMEOUT, "{waited:?}");
    table.set(&key, "applied late");
    assert_eq!(text(&cluster.get(2, &key).await.unwrap()), "applied late");
}

#[tokio::test(start_paused = true)]
async fn queued_write_moves_to_the_new_owner() {
    let (cluster, table, key, old_owner) = before_join().await;
    table.pause_writes();
    let first = cluster.spawn_put(old_owner, &key, "first");
    table.wait_for_writes(1).await;
    let second = cluster.spawn_put(1 - old_owner, &key, "second");
    run_ready_tasks().await;
    join(&cluster).await;
    cluster.set_states(&[]);
    table.allow_writes(2);
    let first = first.await.unwrap().unwrap();
    let second = second.await.unwrap().unwrap();
    assert!(first < second);
    cluster.assert_read(0..3, &key, "second").await;
    assert_eq!(table.row(&key).as_deref(), Some("second"));
}

/// The results of idempotent writes are handed over with their slot (C2).
#[tokio::test(start_paused = true)]
async fn idempotent_retry_at_the_new_owner_returns_the_original_result() {
    let table = FakeTable::new();
    let (cluster, key) = cluster_before_join(&table).await;
    let write = |index: usize, value: &'static str, condition| {
        let options = WriteOptions { condition, idempotency_key: Some("once".into()), timeout: TIMEOUT };
        cluster.groups[index].write(&key, WriteOp::Put { value: Value::from(value), ttl: None }, options)
    };
    let first = write(0, "one", Condition::Always).await.unwrap();
    join(&cluster).await;
    cluster.set_states(&[]);
    assert_eq!(cluster.owner(&key), 2);
    cluster.put(2, &key, "two").await.unwrap();
    assert_eq!(write(2, "one", Condition::Always).await.unwrap(), first);
    assert_eq!(table.row(&key).as_deref(), Some("two"), "it was not done again");
    // The write's fingerprint was handed over too.
    let other = write(2, "three", Condition::Always).await.unwrap_err();
    assert_eq!(other.kind(), ErrorKind::IdempotencyKeyReused);
}

/// Messages carry the sender's clock, so the new owner assigns greater versions than the previous owner did (V1).
#[tokio::test(start_paused = true)]
async fn versions_keep_increasing_at_a_new_owner() {
    let table = FakeTable::new();
    table.enable_fencing();
    let (cluster, key) = cluster_before_join(&table).await;
    let before = cluster.put(0, &key, "a").await.unwrap();
    join(&cluster).await;
    cluster.set_states(&[]);
    let after = cluster.put(0, &key, "b").await.unwrap();
    assert!(after > before);
    let stale = cluster.groups[0].put(&key, Value::from("c"), None, Condition::IfVersion(before.unwrap()), TIMEOUT);
    assert_eq!(stale.await.unwrap_err().kind(), ErrorKind::VersionMismatch);
}

/// The record is persisted too late for the new owner's recovery, so the write must be repeated there (W3).
#[tokio::test(start_paused = true)]
async fn write_whose_slot_moves_during_the_append_is_redone_at_the_new_owner() {
    let behind = start_nodes(disks(4), &FakeTable::new(), 4).await;
    let key = behind.cluster.key_owned_by(3);
    behind.cluster.settle_with_states(&[(3, MemberState::Joining)]).await;
    let old_owner = behind.cluster.owner(&key);
    behind.put(old_owner, &key, "old").await.unwrap();
    let disk = &behind.disks[old_owner];
    disk.hold_appends(true);
    let appends_before = disk.appends();
    let put = behind.cluster.spawn_put(old_owner, &key, "new");
    disk.wait_for_appends(appends_before + 1).await;
    behind.cluster.settle_with_states(&[]).await;
    run_ready_tasks().await;
    assert!(!put.is_finished());
    disk.hold_appends(false);
    put.await.unwrap().unwrap();
    for index in 0..4 {
        behind.wait_for_value(index, &key, Some("new")).await;
    }
    assert!(behind.records(old_owner, &key).iter().all(|record| record.holder != Holder::Owner));
}

/// An interim owner accepts a later write. When the slot returns, the first write must be redone with a new version.
#[tokio::test(start_paused = true)]
async fn write_whose_slot_left_and_returned_gets_a_new_version() {
    let behind = start_nodes(disks(4), &FakeTable::new(), 4).await;
    let cluster = &behind.cluster;
    let key = cluster.key_owned_by(3);
    // The interim owner guards the key for as long as the first write may take.
    let put = |index, value| cluster.spawn_put_if(index, &key, value, Condition::Always, Duration::from_secs(30));
    let disk = &behind.disks[3];
    disk.hold_appends(true);
    let appends_before = disk.appends();
    let first = put(3, "first");
    disk.wait_for_appends(appends_before + 1).await;
    cluster.settle_with_states(&[(3, MemberState::Draining)]).await;
    let interim_owner = cluster.owner(&key);
    let second = put(interim_owner, "second").await.unwrap().unwrap();
    // Create a lease, so that the first write is still waiting for it to expire when the slot and its records return.
    make_hot(cluster, &key, &[(0..3).find(|index| *index != interim_owner).unwrap()]).await;
    cluster.settle_with_states(&[]).await;
    disk.hold_appends(false);
    let first = first.await.unwrap().unwrap();
    assert!(first > second);
    behind.flush_all(&[0, 1, 2, 3]).await;
    assert_eq!(behind.table.row(&key).as_deref(), Some("first"));
    for index in 0..4 {
        assert_eq!(behind.get(index, &key).await.as_deref(), Some("first"), "at {index}");
    }
}

/// A store that applies writes immediately, but delays the response to the first write until notified.
struct DelayedAckStore {
    table: FakeTable,
    writes: AtomicUsize,
    release_ack: Notify,
}

impl Store for DelayedAckStore {
    fn update(&self, update: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(async move {
            let is_first = self.writes.fetch_add(1, Ordering::Relaxed) == 0;
            self.table.update(update).await?;
            if is_first {
                self.release_ack.notified().await;
            }
            Ok(())
        })
    }
}

/// The nodes that take over from a paused node do not know about its in-flight writes.
#[tokio::test(start_paused = true)]
async fn write_confirmed_after_its_slot_returns_does_not_hide_newer_writes() {
    let (table, network) = (FakeTable::new(), FakeNetwork::with_claims());
    let store =
        Arc::new(DelayedAckStore { table: table.clone(), writes: AtomicUsize::new(0), release_ack: Notify::new() });
    let cluster = Cluster::with_groups(&network, 4, FakeOrigin::new(1), |node| {
        node.open_group_through("g", GroupConfig::default(), Arc::new(table.clone()), store.clone())
    });
    let cluster = start_with_joiner(cluster).await;
    let key = cluster.key_owned_by(0);
    let first = cluster.spawn_put(0, &key, "first");
    table.wait_for_writes(1).await;
    let names: Vec<_> = cluster.nodes.iter().map(|node| node.name().to_string()).collect();
    network.hold(&names[0]);
    cluster.pause_tasks(0);
    cluster.change_views(&[1, 2], &members(&names[1..3]));
    sleep(Duration::from_secs(3)).await;
    cluster.spawn_put(1, &key, "second").await.unwrap().unwrap();
    cluster.change_views(&[1, 2], &cluster.members_with(&[(3, MemberState::Joining)]));
    network.release(&names[0]);
    let _driver = cluster.resume_tasks(0);
    sleep(Duration::from_millis(500)).await;
    cluster.wait_until_settled().await;
    store.release_ack.notify_one();
    // The caller has given up by now.
    drop(first.await.unwrap());
    run_ready_tasks().await;
    assert_eq!(table.row(&key).as_deref(), Some("second"));
    cluster.assert_read(0..3, &key, "second").await;
}

/// An indeterminate write may still reach the origin after the slot has moved, so the new owner must not cache the key
/// yet (P3).
#[tokio::test(start_paused = true)]
async fn new_owner_does_not_cache_a_key_after_an_indeterminate_write() {
    for is_in_flight in [false, true] {
        let (cluster, table, key, old_owner) = before_join().await;
        table.set(&key, "old");
        table.set_write_mode(FakeWriteMode::Defer);
        if is_in_flight {
            table.pause_writes();
        }
        let write = cluster.spawn_put(old_owner, &key, "new");
        table.wait_for_writes(1).await;
        run_ready_tasks().await;
        join(&cluster).await;
        cluster.set_states(&[]);
        let start = Instant::now();
        table.allow_writes(1);
        assert_eq!(write.await.unwrap().unwrap_err().kind(), ErrorKind::Indeterminate);
        let answer = cluster.get(2, &key).await.unwrap();
        assert_eq!((text(&answer), was_stored(&answer)), ("old", false), "{is_in_flight}");
        table.apply_deferred();
        cluster.assert_read(0..3, &key, "new").await;
        sleep(HARD_TIMEOUT - start.elapsed()).await;
        assert!(was_stored(&cluster.get(2, &key).await.unwrap()), "{is_in_flight}: it is settled by now");
    }
}

/// The previous owner reports the outcome of its write to the new owner (C2, W3).
#[tokio::test(start_paused = true)]
async fn write_completed_after_its_slot_moved_is_not_repeated() {
    let table = FakeTable::new();
    let (cluster, key) = cluster_before_join(&table).await;
    let write = |index: usize, value: &'static str| {
        let options =
            WriteOptions { idempotency_key: Some("once".into()), timeout: TIMEOUT, ..WriteOptions::default() };
        let (group, key) = (cluster.groups[index].clone(), key.clone());
        let op = WriteOp::Put { value: Value::from(value), ttl: None };
        tokio::spawn(async move { group.write(key, op, options).await })
    };
    table.pause_writes();
    let first = write(cluster.owner(&key), "first");
    table.wait_for_writes(1).await;
    join(&cluster).await;
    cluster.set_states(&[]);
    // One retry arrives during the write and one after it.
    let retry = write(2, "again");
    run_ready_tasks().await;
    table.allow_writes(3);
    first.await.unwrap().unwrap();
    retry.await.unwrap().unwrap();
    write(2, "and again").await.unwrap().unwrap();
    assert_eq!(table.row(&key).as_deref(), Some("first"));
    assert!(was_stored(&cluster.get(2, &key).await.unwrap()));
}

/// Ends a paused write after its owner has seen the join, but before the joiner has. Returns the key and its version
/// before the write.
async fn end_write_before_the_claim(table: &FakeTable, mode: FakeWriteMode) -> (Cluster, String, Version) {
    let (cluster, key) = cluster_before_join(table).await;
    let old_owner = cluster.owner(&key);
    let before = cluster.spawn_put(old_owner, &key, "before").await.unwrap().unwrap().unwrap();
    table.set_write_mode(mode);
    table.pause_writes();
    let _write = cluster.spawn_put(old_owner, &key, "new");
    table.wait_for_writes(2).await;
    cluster.change_views(&[old_owner], &cluster.members_with(&[]));
    table.allow_writes(1_000);
    run_ready_tasks().await;
    (cluster, key, before)
}

/// The claim finds no guard to inherit, and the previous owner's notification is still backing off.
#[tokio::test(start_paused = true)]
async fn write_that_ends_before_the_claim_does_not_hand_off_the_value_that_it_replaced() {
    let table = FakeTable::new();
    let (cluster, key, before) = end_write_before_the_claim(&table, FakeWriteMode::Apply).await;
    join(&cluster).await;
    let conditional = cluster.groups[2].put(&key, Value::from("other"), None, Condition::IfVersion(before), TIMEOUT);
    assert_eq!(conditional.await.unwrap_err().kind(), ErrorKind::VersionMismatch);
    assert_eq!(table.row(&key).as_deref(), Some("new"));
}

#[tokio::test(start_paused = true)]
async fn uncertain_write_disables_caching_at_a_new_owner_that_claims_too_late_to_be_notified() {
    let table = FakeTable::new();
    let (cluster, key, _) = end_write_before_the_claim(&table, FakeWriteMode::Defer).await;
    sleep(HARD_TIMEOUT / 4).await;
    join(&cluster).await;
    assert_eq!(text(&cluster.get(2, &key).await.unwrap()), "before");
    table.apply_deferred();
    assert_eq!(text(&cluster.get(2, &key).await.unwrap()), "new");
}

fn spawn_put_once(group: &Group, key: &str, condition: Condition) -> PutTask {
    let options = WriteOptions { condition, idempotency_key: Some("once".into()), timeout: TIMEOUT };
    let (group, key, op) = (group.clone(), key.to_owned(), WriteOp::Put { value: Value::from("new"), ttl: None });
    tokio::spawn(async move { group.write(key, op, options).await })
}

#[tokio::test(start_paused = true)]
async fn retry_queued_at_the_previous_owner_does_not_fail_on_its_own_first_attempt() {
    for is_claimed in [true, false] {
        let (cluster, table, key, old_owner) = before_join().await;
        table.pause_writes();
        let attempts = [(); 2].map(|()| spawn_put_once(&cluster.groups[old_owner], &key, Condition::IfAbsent));
        table.wait_for_writes(1).await;
        run_ready_tasks().await;
        cluster.change_views(&[old_owner], &cluster.members_with(&[]));
        if is_claimed {
            join(&cluster).await;
        }
        table.allow_writes(1_000);
        run_ready_tasks().await;
        join(&cluster).await;
        for attempt in attempts {
            attempt.await.unwrap().unwrap();
        }
    }
}

/// The recovery adopts the record with its idempotency key, so the repeated write is answered with that record.
#[tokio::test(start_paused = true)]
async fn idempotent_write_whose_slot_left_and_returned_keeps_its_record() {
    let behind = start_nodes(disks(3), &FakeTable::new(), 3).await;
    let (cluster, owner) = (&behind.cluster, behind.cluster.owner("k"));
    sleep(HARD_TIMEOUT).await;
    behind.put(owner, "k", "old").await.unwrap();
    behind.flush_all(&[owner]).await;
    // The write waits for a lease whose holder does not confirm its end.
    let holder = cluster.third_node("k");
    make_hot(cluster, "k", &[holder]).await;
    let filter = cluster.withhold(holder, |call| matches!(call, ControlCall::Revoke { .. }));
    let put = spawn_put_once(&cluster.groups[owner], "k", Condition::Always);
    for states in [&[(owner, MemberState::Draining)][..], &[]] {
        run_ready_tasks().await;
        cluster.settle_with_states(states).await;
        sleep(Duration::from_millis(100)).await;
    }
    assert!(!put.is_finished());
    put.await.unwrap().unwrap();
    filter.disable();
    assert_eq!(behind.get(owner, "k").await.as_deref(), Some("new"));
    behind.flush_all(&[owner]).await;
    assert_eq!(behind.table.row("k").as_deref(), Some("new"));
}

/// The only other member refuses the replica, because it has claimed the slot and fetched the record itself.
#[tokio::test(start_paused = true)]
async fn write_that_the_new_owner_has_recovered_is_not_reported_as_rejected() {
    let behind = start_nodes(disks(2), &FakeTable::new(), 2).await;
    let (cluster, owner) = (&behind.cluster, behind.cluster.owner("k"));
    behind.put(owner, "k", "old").await.unwrap();
    let before = behind.put(owner, "k", "before").await.unwrap();
    cluster.hold(1 - owner);
    let put = cluster.spawn_put_if(owner, "k", "new", Condition::IfVersion(before), TIMEOUT);
    run_ready_tasks().await;
    cluster.set_states(&[(owner, MemberState::Draining)]);
    sleep(Duration::from_millis(100)).await;
    cluster.release(1 - owner);
    let result = put.await.unwrap().map_err(|error| error.kind());
    assert!(matches!(result, Ok(_) | Err(ErrorKind::Indeterminate)), "{result:?}");
    assert_eq!(behind.get(1 - owner, "k").await.as_deref(), Some("new"));
}

/// A new member blocks all slots until it has said which of them it served.
#[tokio::test(start_paused = true)]
async fn conditional_write_succeeds_if_it_ends_while_its_slot_is_blocked() {
    let behind = start_nodes(disks(4), &FakeTable::new(), 4).await;
    let (cluster, owner) = (&behind.cluster, behind.cluster.owner("k"));
    let before = behind.put(owner, "k", "old").await.unwrap();
    let disk = &behind.disks[owner];
    disk.hold_appends(true);
    let appends = disk.appends();
    let put = cluster.spawn_put_if(owner, "k", "new", Condition::IfVersion(before), TIMEOUT);
    disk.wait_for_appends(appends + 1).await;
    cluster.network.add("silent", cluster.nodes[(owner + 1) % 4].service(Protocol::Grpc));
    cluster.network.hold("silent");
    let with_silent = [names(4), vec!["silent".to_owned()]].concat();
    cluster.change_views(&[owner], &members(&with_silent));
    assert_eq!(cluster.nodes[owner].place("g", b"k").owner.as_ref(), Some(cluster.nodes[owner].name()));
    disk.hold_appends(false);
    put.await.unwrap().unwrap();
}

/// The new owner learns of the write from a notification that it refuses, and later gets the slot with the old value.
#[tokio::test(start_paused = true)]
async fn replay_drops_a_cached_value_that_the_write_may_not_have_replaced() {
    let table = FakeTable::new();
    let (cluster, key) = cluster_before_join(&table).await;
    cluster.spawn_put(0, &key, "old").await.unwrap().unwrap();
    table.set(&key, "new");
    let notification = PeerWrite {
        group: "g".into(),
        key: Key::new(key.clone()).unwrap(),
        op: WriteOp::Invalidate { ends_guard: true },
        condition: Condition::Always,
        idempotency_key: Some("once".into()),
        deadline: Instant::now() + TIMEOUT,
        trace: None,
    };
    cluster.groups[2].writes().serve_write(notification, Protocol::Grpc).await.unwrap_err();
    join(&cluster).await;
    spawn_put_once(&cluster.groups[2], &key, Condition::Always).await.unwrap().unwrap();
    assert_eq!(text(&cluster.get(2, &key).await.unwrap()), "new");
}

/// The first write ends after the slot has gone back, so nothing ends the guard that the joiner inherited for it.
#[tokio::test(start_paused = true)]
async fn inherited_guard_lasts_for_the_latest_write_that_a_claim_reported() {
    let (cluster, table, key, old_owner) = before_join().await;
    table.pause_writes();
    let first = cluster.spawn_put(old_owner, &key, "first");
    table.wait_for_writes(1).await;
    cluster.settle_with_states(&[]).await;
    cluster.settle_with_states(&[(2, MemberState::Draining)]).await;
    table.allow_writes(1);
    first.await.unwrap().unwrap();
    sleep(HARD_TIMEOUT).await;
    let _second = cluster.spawn_put(old_owner, &key, "second");
    table.wait_for_writes(2).await;
    cluster.settle_with_states(&[]).await;
    let get = cluster.spawn_get(2, &key);
    sleep(HARD_TIMEOUT * 2 / 3).await;
    table.allow_writes(1);
    assert_eq!(text(&get.await.unwrap().unwrap()), "second");
}

#[tokio::test(start_paused = true)]
async fn write_that_is_too_large_to_cache_is_not_undone_by_the_handoff() {
    let (table, config) = (FakeTable::new(), GroupConfig { capacity_bytes: 1 << 20, ..GroupConfig::default() });
    let cluster = Cluster::of(3).write_through().table(&table).config(&config).start().await;
    let key = cluster.key_owned_by(2);
    let cluster = start_with_joiner(cluster).await;
    cluster.spawn_put(0, &key, "old").await.unwrap().unwrap();
    join(&cluster).await;
    let large = Value::from(vec![b'x'; 2 << 20]);
    cluster.groups[2].put(&key, large.clone(), None, Condition::Always, TIMEOUT).await.unwrap();
    assert_eq!(cluster.get(2, &key).await.unwrap().value, Some(large));
}

/// A later recovery would apply the write long after its deadline.
#[tokio::test(start_paused = true)]
async fn record_that_the_new_owner_missed_is_dropped_if_the_repeated_write_fails() {
    let behind = start_nodes(disks(3), &FakeTable::new(), 3).await;
    let (cluster, owner) = (&behind.cluster, behind.cluster.owner("k"));
    behind.put(owner, "k", "old").await.unwrap();
    let disk = &behind.disks[owner];
    disk.hold_appends(true);
    let appends = disk.appends();
    let put = cluster.spawn_put(owner, "k", "new");
    disk.wait_for_appends(appends + 1).await;
    cluster.set_states(&[(owner, MemberState::Draining)]);
    sleep(Duration::from_millis(300)).await;
    cluster.block(cluster.owner("k"));
    disk.hold_appends(false);
    assert_eq!(put.await.unwrap().unwrap_err().kind(), ErrorKind::Indeterminate);
    assert!(behind.records(owner, "k").iter().all(|record| record.holder != Holder::Owner));
}

/// The notification of the first write is still backing off when the slot returns with the guard of a second one.
#[tokio::test(start_paused = true)]
async fn late_notification_does_not_end_the_guard_of_another_write() {
    for hot_lease in [GroupConfig::default().hot_lease, Duration::ZERO] {
        let table = FakeTable::new();
        let (cluster, key) = cluster_with_lease_before_join(&table, hot_lease).await;
        let old_owner = cluster.owner(&key);
        table.pause_writes();
        let _first = cluster.spawn_put(old_owner, &key, "first");
        table.wait_for_writes(1).await;
        cluster.change_views(&[old_owner], &cluster.members_with(&[]));
        table.allow_writes(1);
        sleep(Duration::from_millis(150)).await;
        cluster.settle_with_states(&[]).await;
        let _second = cluster.spawn_put(2, &key, "second");
        table.wait_for_writes(2).await;
        cluster.settle_with_states(&[(2, MemberState::Draining)]).await;
        let get = cluster.spawn_get(old_owner, &key);
        sleep(Duration::from_secs(1)).await;
        table.allow_writes(1);
        assert_eq!(text(&get.await.unwrap().unwrap()), "second", "{hot_lease:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn idempotency_results_of_a_busy_group_crowd_out_neither_guards_nor_newer_results() {
    let table = FakeTable::new();
    let ((cluster, _), joined) = (cluster_before_join(&table).await, Cluster::of(3).start().await);
    // The key is too long for the room that the results leave.
    let key = (0..).map(|number| format!("{number:0500}")).find(|key| joined.owner(key) == 2).unwrap();
    let old_owner = cluster.owner(&key);
    let busy = cluster.nodes.iter().map(|node| node.open_group("a", GroupConfig::default(), None).unwrap());
    let busy = busy.collect::<Vec<_>>().remove(old_owner);
    for number in 0..12_000 {
        let options =
            WriteOptions { idempotency_key: Some(format!("{number:0250}").into()), ..WriteOptions::default() };
        busy.write((number % 100).to_string(), WriteOp::Delete, options).await.unwrap();
    }
    sleep(Duration::from_millis(1)).await;
    let before = spawn_put_once(&cluster.groups[old_owner], &key, Condition::IfAbsent).await.unwrap().unwrap();
    table.pause_writes();
    let write = cluster.spawn_put(old_owner, &key, "new");
    table.wait_for_writes(2).await;
    cluster.settle_with_states(&[]).await;
    let condition = Condition::IfVersion(before.unwrap());
    let (conditional, ()) =
        tokio::join!(cluster.groups[2].put(&key, "other".into(), None, condition, TIMEOUT), async {
            run_ready_tasks().await;
            table.allow_writes(1_000);
        });
    assert_eq!(conditional.unwrap_err().kind(), ErrorKind::VersionMismatch);
    write.await.unwrap().unwrap();
    assert_eq!(spawn_put_once(&cluster.groups[2], &key, Condition::IfAbsent).await.unwrap().unwrap(), before);
}

/// The slot leaves and returns unclaimed, and its owner then yields to a third node.
#[tokio::test(start_paused = true)]
async fn guard_moves_with_a_redirect() {
    let table = FakeTable::new();
    let cluster = start_with_joiner(write_through_with_new_joiner(&GroupConfig::default(), &table)).await;
    let joined = Cluster::of(3).start().await;
    let key = (0..).map(|n| format!("k{n}")).find(|key| cluster.owner(key) == 0 && joined.owner(key) == 2).unwrap();
    let (draining, joining) = ((0, MemberState::Draining), (2, MemberState::Joining));
    table.pause_writes();
    let first = spawn_put_once(&cluster.groups[0], &key, Condition::IfAbsent);
    table.wait_for_writes(1).await;
    let claims = cluster.withhold(2, |call| matches!(call, ControlCall::Claim(_)));
    for states in [&[][..], &[joining]] {
        cluster.change_views(&[0], &cluster.members_with(states));
    }
    run_ready_tasks().await;
    claims.disable();
    cluster.settle_with_states(&[draining, joining]).await;
    let second = cluster.groups[1].put(&key, Value::from("second"), None, Condition::IfAbsent, TIMEOUT);
    let (second, ()) = tokio::join!(second, async {
        sleep(Duration::from_secs(2)).await;
        table.allow_writes(2);
    });
    first.await.unwrap().unwrap();
    assert_eq!(second.unwrap_err().kind(), ErrorKind::VersionMismatch);
}

/// The second write is queued behind the inherited guard when a later claim replaces that guard.
#[tokio::test(start_paused = true)]
async fn queued_write_does_not_pass_the_previous_owners_write_when_its_slot_leaves_and_returns() {
    let table = FakeTable::new();
    let (cluster, key) = cluster_before_join(&table).await;
    table.pause_writes();
    let first = spawn_put_once(&cluster.groups[cluster.owner(&key)], &key, Condition::IfAbsent);
    table.wait_for_writes(1).await;
    cluster.settle_with_states(&[]).await;
    let second = cluster.groups[2].put(&key, Value::from("second"), None, Condition::IfAbsent, TIMEOUT);
    let (second, ()) = tokio::join!(second, async {
        run_ready_tasks().await;
        cluster.settle_with_states(&[(2, MemberState::Draining)]).await;
        cluster.settle_with_states(&[]).await;
        sleep(Duration::from_millis(100)).await;
        table.allow_writes(2);
    });
    first.await.unwrap().unwrap();
    assert_eq!(second.unwrap_err().kind(), ErrorKind::VersionMismatch);
}

/// A restarted node's clock runs ahead of the wall clock, which makes its entries seem to have no age.
#[tokio::test(start_paused = true)]
async fn value_loaded_during_a_late_claim_expires_after_a_lease_even_if_the_clock_is_ahead() {
    let table = FakeTable::new();
    let (cluster, key) = cluster_before_join(&table).await;
    let (old_owner, joiner) = (cluster.owner(&key), cluster.nodes[2].identity());
    table.set(&key, "old");
    joiner.observe(HybridTime::from_bits((joiner.wall_ms() + 8_000) << 16)).unwrap();
    let _claims = cluster.withhold(old_owner, |call| matches!(call, ControlCall::Claim(_)));
    cluster.change_views(&[2], &cluster.members_with(&[]));
    assert_eq!(text(&cluster.get(2, &key).await.unwrap()), "old");
    cluster.spawn_put(old_owner, &key, "new").await.unwrap().unwrap();
    sleep(GroupConfig::default().hot_lease).await;
    assert_eq!(text(&cluster.get(2, &key).await.unwrap()), "new");
}

#[tokio::test(start_paused = true)]
async fn put_cannot_reuse_the_idempotency_key_of_an_invalidation() {
    let (cluster, key) = cluster_before_join(&FakeTable::new()).await;
    let options = WriteOptions { idempotency_key: Some("once".into()), ..WriteOptions::default() };
    cluster.groups[0].write(&key, WriteOp::Invalidate { ends_guard: false }, options).await.unwrap();
    let put = spawn_put_once(&cluster.groups[0], &key, Condition::Always).await.unwrap();
    assert_eq!(put.unwrap_err().kind(), ErrorKind::IdempotencyKeyReused);
}

#[tokio::test(start_paused = true)]
async fn replay_leaves_the_version_of_a_later_put_valid() {
    let (cluster, key) = cluster_before_join(&FakeTable::new()).await;
    spawn_put_once(&cluster.groups[0], &key, Condition::Always).await.unwrap().unwrap();
    let later = cluster.spawn_put(0, &key, "later").await.unwrap().unwrap();
    spawn_put_once(&cluster.groups[0], &key, Condition::Always).await.unwrap().unwrap();
    assert_eq!(cluster.get(0, &key).await.unwrap().version, later);
}

/// The slot leaves, returns and leaves again. Its next owner claims it from a node that never had it.
#[tokio::test(start_paused = true)]
async fn guard_is_found_on_a_node_that_gave_up_regaining_its_slot() {
    let (table, config) = (FakeTable::new(), GroupConfig { hot_lease: Duration::ZERO, ..GroupConfig::default() });
    let cluster = start_with_joiner(write_through_with_new_joiner(&config, &table)).await;
    let joined = Cluster::of(3).start().await;
    let key = (0..).map(|n| format!("k{n}")).find(|key| cluster.owner(key) == 0 && joined.owner(key) == 2).unwrap();
    let (draining, joining) = ((0, MemberState::Draining), (2, MemberState::Joining));
    table.pause_writes();
    let first = spawn_put_once(&cluster.groups[0], &key, Condition::IfAbsent);
    table.wait_for_writes(1).await;
    cluster.change_views(&[0, 1], &cluster.members_with(&[]));
    cluster.change_views(&[0], &cluster.members_with(&[joining]));
    cluster.settle_with_states(&[draining, joining]).await;
    let second = cluster.groups[1].put(&key, Value::from("second"), None, Condition::IfAbsent, TIMEOUT);
    let (second, ()) = tokio::join!(second, async {
        sleep(Duration::from_secs(2)).await;
        table.allow_writes(2);
    });
    first.await.unwrap().unwrap();
    assert_eq!(second.unwrap_err().kind(), ErrorKind::VersionMismatch);
}

#[tokio::test(start_paused = true)]
async fn last_attempt_of_a_write_goes_to_the_owner() {
    let cluster = Cluster::of(3).start().await;
    let owner = cluster.owner("k");
    let others: Vec<usize> = (0..3).filter(|index| *index != owner).collect();
    cluster.set_views(&[owner], &others);
    let agree_after_five_attempts = async {
        tokio::time::sleep(Duration::from_millis(450)).await;
        cluster.set_views(&[owner], &[0, 1, 2]);
    };
    tokio::join!(cluster.put(others[0], "k", "v"), agree_after_five_attempts).0.unwrap();
}
