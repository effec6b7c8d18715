//! Writes that are in flight when their slot moves to a new owner (W3, C2).

use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::future::BoxFuture;
use larder_core::{
    ErrorKind, MemberState, Outcome, Store, Update, UpdateError, Value, Version,
    behind::Holder,
    group::WriteOptions,
    peer::{Condition, WriteOp},
    testing::table::FakeWriteMode,
};
use tokio::{
    sync::Notify,
    task::JoinHandle,
    time::{Instant, sleep},
};

use super::*;
use crate::{
    handoff::{members_with_states, start_with_joiner, wait_until_settled},
    leases::make_hot,
    replicated::{disks, start_nodes},
};

const HARD_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns a write-through cluster of two serving nodes and one joining node, and a key that the joining node will own.
async fn cluster_before_join(table: &FakeTable) -> (Cluster, String) {
    let config = GroupConfig { hard_timeout: HARD_TIMEOUT, ..GroupConfig::default() };
    let cluster = start_with_joiner(Cluster::write_through(&FakeNetwork::with_claims(), 3, &config, table)).await;
    sleep(config.hot_lease).await;
    let target = Cluster::write_through(&FakeNetwork::default(), 3, &config, table);
    let key = (0..1_000).map(|n| format!("k{n}")).find(|key| target.owner(key) == 2).unwrap();
    (cluster, key)
}

/// Makes the third node serve. Only its own view changes.
async fn join(cluster: &Cluster) {
    cluster.nodes[2].change_view(members_with_states(cluster, &[])).unwrap();
    wait_until_settled(cluster).await;
}

fn spawn_put(group: &Group, key: &str, value: &'static str) -> JoinHandle<Result<Option<Version>, Error>> {
    let (group, key) = (group.clone(), key.to_owned());
    tokio::spawn(async move { group.put(key, Value::from(value), None, Condition::Always, TIMEOUT).await })
}

async fn assert_all_nodes_read(cluster: &Cluster, key: &str, value: &str) {
    for index in 0..3 {
        assert_eq!(text(&cluster.get(index, key).await.unwrap()), value, "at {index}");
    }
}

/// The previous owner invalidates the key at the new owner before it acknowledges the write (W3).
#[tokio::test(start_paused = true)]
async fn new_owner_does_not_cache_a_row_that_the_previous_owner_is_writing() {
    let table = FakeTable::new();
    let (cluster, key) = cluster_before_join(&table).await;
    let old_owner = cluster.owner(&key);
    table.set(&key, "old");
    table.pause_writes();
    let write = spawn_put(&cluster.groups[old_owner], &key, "new");
    table.wait_for_writes(1).await;
    join(&cluster).await;
    for node in &cluster.nodes {
        node.change_view(members_with_states(&cluster, &[])).unwrap();
    }
    // The new owner inherits the write guard, so it does not load the row that is about to change (C2).
    let get = cluster.spawn_get(2, &key);
    run_ready_tasks().await;
    assert_eq!(table.loads(), 0);
    table.allow_writes(1);
    write.await.unwrap().unwrap();
    // The new owner is notified when the write ends, so it does not wait for `hard_timeout` (W3).
    let acknowledged = Instant::now();
    assert_all_nodes_read(&cluster, &key, "new").await;
    assert_eq!(text(&get.await.unwrap().unwrap()), "new");
    assert!(acknowledged.elapsed() < HARD_TIMEOUT / 2, "{:?}", acknowledged.elapsed());
}

/// The previous owner still caches the version that its write replaces.
#[tokio::test(start_paused = true)]
async fn conditional_write_sees_the_in_flight_write_of_the_previous_owner() {
    let table = FakeTable::new();
    let (cluster, key) = cluster_before_join(&table).await;
    let old_owner = cluster.owner(&key);
    let before = spawn_put(&cluster.groups[old_owner], &key, "before").await.unwrap().unwrap().unwrap();
    table.pause_writes();
    let write = spawn_put(&cluster.groups[old_owner], &key, "new");
    table.wait_for_writes(2).await;
    join(&cluster).await;
    for node in &cluster.nodes {
        node.change_view(members_with_states(&cluster, &[])).unwrap();
    }
    let conditional =
        cluster.groups[2].put(&key, Value::from("conditional"), None, Condition::IfVersion(before), TIMEOUT);
    let (conditional, _) = tokio::join!(conditional, async {
        run_ready_tasks().await;
        table.allow_writes(1_000);
    });
    assert_eq!(conditional.unwrap_err().kind(), ErrorKind::VersionMismatch);
    write.await.unwrap().unwrap();
    assert_all_nodes_read(&cluster, &key, "new").await;
}

/// The previous owner dies before it can report the end of its write.
#[tokio::test(start_paused = true)]
async fn inherited_write_guard_expires_after_hard_timeout() {
    let table = FakeTable::new();
    let (cluster, key) = cluster_before_join(&table).await;
    let old_owner = cluster.owner(&key);
    table.set(&key, "old");
    table.set_write_mode(FakeWriteMode::Hang);
    let _write = spawn_put(&cluster.groups[old_owner], &key, "new");
    table.wait_for_writes(1).await;
    join(&cluster).await;
    cluster.kill(old_owner);
    let start = Instant::now();
    let get = cluster.groups[2].get(&key, Duration::from_secs(20)).await.unwrap();
    assert_eq!(text(&get), "old");
    let waited = start.elapsed();
    assert!(waited > HARD_TIMEOUT / 2 && waited < 2 * HARD_TIMEOUT, "{waited:?}");
}

#[tokio::test(start_paused = true)]
async fn queued_write_moves_to_the_new_owner() {
    let table = FakeTable::new();
    let (cluster, key) = cluster_before_join(&table).await;
    let old_owner = cluster.owner(&key);
    table.pause_writes();
    let first = spawn_put(&cluster.groups[old_owner], &key, "first");
    table.wait_for_writes(1).await;
    let second = spawn_put(&cluster.groups[1 - old_owner], &key, "second");
    run_ready_tasks().await;
    join(&cluster).await;
    for node in &cluster.nodes {
        node.change_view(members_with_states(&cluster, &[])).unwrap();
    }
    table.allow_writes(2);
    let first = first.await.unwrap().unwrap();
    let second = second.await.unwrap().unwrap();
    assert!(first < second);
    assert_all_nodes_read(&cluster, &key, "second").await;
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
    for node in &cluster.nodes {
        node.change_view(members_with_states(&cluster, &[])).unwrap();
    }
    assert_eq!(cluster.owner(&key), 2);
    cluster.groups[2].put(&key, Value::from("two"), None, Condition::Always, TIMEOUT).await.unwrap();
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
    let before = cluster.groups[0].put(&key, Value::from("a"), None, Condition::Always, TIMEOUT).await.unwrap();
    join(&cluster).await;
    for node in &cluster.nodes {
        node.change_view(members_with_states(&cluster, &[])).unwrap();
    }
    let after = cluster.groups[0].put(&key, Value::from("b"), None, Condition::Always, TIMEOUT).await.unwrap();
    assert!(after > before);
    let stale = cluster.groups[0].put(&key, Value::from("c"), None, Condition::IfVersion(before.unwrap()), TIMEOUT);
    assert_eq!(stale.await.unwrap_err().kind(), ErrorKind::VersionMismatch);
}

/// The record is persisted too late for the new owner's recovery, so the write must be repeated there (W3).
#[tokio::test(start_paused = true)]
async fn write_whose_slot_moves_during_the_append_is_redone_at_the_new_owner() {
    let behind = start_nodes(disks(4), &FakeTable::new(), 4).await;
    let key = (0..).map(|number| format!("k{number}")).find(|key| behind.cluster.owner(key) == 3).unwrap();
    let change = |to: &[(usize, MemberState)]| {
        for node in &behind.cluster.nodes {
            node.change_view(members_with_states(&behind.cluster, to)).unwrap();
        }
    };
    change(&[(3, MemberState::Joining)]);
    wait_until_settled(&behind.cluster).await;
    let old_owner = behind.cluster.owner(&key);
    behind.put(old_owner, &key, "old").await.unwrap();
    let disk = &behind.disks[old_owner];
    disk.hold_appends(true);
    let appends_before = disk.appends();
    let put = spawn_put(&behind.cluster.groups[old_owner], &key, "new");
    disk.wait_for_appends(appends_before + 1).await;
    change(&[]);
    wait_until_settled(&behind.cluster).await;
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
    let key = (0..).map(|number| format!("k{number}")).find(|key| cluster.owner(key) == 3).unwrap();
    let change = |to: &[(usize, MemberState)]| {
        for node in &cluster.nodes {
            node.change_view(members_with_states(cluster, to)).unwrap();
        }
    };
    let put = |index: usize, value: &'static str| {
        let (group, key) = (cluster.groups[index].clone(), key.clone());
        // The interim owner guards the key for as long as the first write may take.
        let long = Duration::from_secs(30);
        tokio::spawn(async move { group.put(key, Value::from(value), None, Condition::Always, long).await })
    };
    let disk = &behind.disks[3];
    disk.hold_appends(true);
    let appends_before = disk.appends();
    let first = put(3, "first");
    disk.wait_for_appends(appends_before + 1).await;
    change(&[(3, MemberState::Draining)]);
    wait_until_settled(cluster).await;
    let interim_owner = cluster.owner(&key);
    let second = put(interim_owner, "second").await.unwrap().unwrap();
    // Create a lease, so that the first write is still waiting for it to expire when the slot and its records return.
    make_hot(cluster, &key, &[(0..3).find(|index| *index != interim_owner).unwrap()]).await;
    change(&[]);
    wait_until_settled(cluster).await;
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
    let key = (0..).map(|number| format!("k{number}")).find(|key| cluster.owner(key) == 0).unwrap();
    let first = spawn_put(&cluster.groups[0], &key, "first");
    table.wait_for_writes(1).await;
    let names: Vec<_> = cluster.nodes.iter().map(|node| node.name().to_string()).collect();
    network.hold(&names[0]);
    cluster.claim_tasks[0].abort();
    for index in [1, 2] {
        cluster.nodes[index].change_view(members(&names[1..3])).unwrap();
    }
    sleep(Duration::from_secs(3)).await;
    spawn_put(&cluster.groups[1], &key, "second").await.unwrap().unwrap();
    for index in [1, 2] {
        cluster.nodes[index].change_view(members_with_states(&cluster, &[(3, MemberState::Joining)])).unwrap();
    }
    network.release(&names[0]);
    let _driver = tokio::spawn(cluster.nodes[0].clone().claim_slots());
    sleep(Duration::from_millis(500)).await;
    wait_until_settled(&cluster).await;
    store.release_ack.notify_one();
    // The caller has given up by now.
    drop(first.await.unwrap());
    run_ready_tasks().await;
    assert_eq!(table.row(&key).as_deref(), Some("second"));
    for index in 0..3 {
        assert_eq!(text(&cluster.get(index, &key).await.unwrap()), "second", "at {index}");
    }
}

/// Returns whether the node cached the value that it just loaded.
fn was_cached(answer: &Answer) -> bool {
    matches!(answer.outcome, Outcome::Miss { stored: true, .. })
}

/// An indeterminate write may still reach the origin after the slot has moved, so the new owner must not cache the key
/// yet (P3).
#[tokio::test(start_paused = true)]
async fn new_owner_does_not_cache_a_key_after_an_indeterminate_write() {
    for is_in_flight in [false, true] {
        let table = FakeTable::new();
        let (cluster, key) = cluster_before_join(&table).await;
        let old_owner = cluster.owner(&key);
        table.set(&key, "old");
        table.set_write_mode(FakeWriteMode::Defer);
        if is_in_flight {
            table.pause_writes();
        }
        let write = spawn_put(&cluster.groups[old_owner], &key, "new");
        table.wait_for_writes(1).await;
        run_ready_tasks().await;
        join(&cluster).await;
        cluster.nodes.iter().for_each(|node| node.change_view(members_with_states(&cluster, &[])).unwrap());
        let start = Instant::now();
        table.allow_writes(1);
        assert_eq!(write.await.unwrap().unwrap_err().kind(), ErrorKind::Indeterminate);
        let answer = cluster.get(2, &key).await.unwrap();
        assert_eq!((text(&answer), was_cached(&answer)), ("old", false), "{is_in_flight}");
        table.apply_deferred();
        assert_all_nodes_read(&cluster, &key, "new").await;
        sleep(HARD_TIMEOUT - start.elapsed()).await;
        assert!(was_cached(&cluster.get(2, &key).await.unwrap()), "{is_in_flight}: it is settled by now");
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
    cluster.nodes.iter().for_each(|node| node.change_view(members_with_states(&cluster, &[])).unwrap());
    // One retry arrives during the write and one after it.
    let retry = write(2, "again");
    run_ready_tasks().await;
    table.allow_writes(3);
    first.await.unwrap().unwrap();
    retry.await.unwrap().unwrap();
    write(2, "and again").await.unwrap().unwrap();
    assert_eq!(table.row(&key).as_deref(), Some("first"));
    assert!(was_cached(&cluster.get(2, &key).await.unwrap()));
}
