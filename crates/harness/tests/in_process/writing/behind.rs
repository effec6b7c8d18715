//! Write-behind on a single node: acknowledged writes are on disk, visible to reads, and flushed to the origin later
//! (B1 to B3).

use larder_core::{
    Change, Key,
    behind::{Record, RecordKey, Records},
    group::WriteOptions,
    peer::WriteOp,
    testing::{fake_records::FakeRecords, table::FakeWriteMode},
    version::HybridTime,
};

use crate::{
    replicated::{disk_full_error, next_run},
    *,
};

const TTL: Duration = Duration::from_secs(1);

/// Starts a single node whose values expire after `TTL`.
async fn single_node() -> Cluster {
    Cluster::of(1).write_behind().config(&with_exact_ttl(TTL)).start().await
}

#[tokio::test(start_paused = true)]
async fn write_is_persisted_before_the_ack_and_flushed_later() {
    let cluster = single_node().await;
    cluster.table.set("k", "old");
    assert_eq!(cluster.read(0, "k").await, some("old"));
    let version = cluster.put(0, "k", "new").await.unwrap().unwrap();
    let [record] = &cluster.disks[0].all_records()[..] else { panic!("one record") };
    assert_eq!(record.id.version, version);
    assert_eq!((cluster.table.row("k"), cluster.read(0, "k").await), (some("old"), some("new")));
    let newer = cluster.put(0, "k", "newer").await.unwrap().unwrap();
    assert_eq!(cluster.disks[0].flush().await.unwrap(), 1, "only the newest record is flushed");
    assert_eq!((cluster.table.row("k"), cluster.disks[0].flush_mark("g", "k")), (some("newer"), Some(newer)));
    assert!(cluster.disks[0].all_records().is_empty());
    assert_eq!(cluster.groups[0].record_stats().unwrap().pending, 0);
}

#[tokio::test(start_paused = true)]
async fn write_rejected_by_the_disk_has_no_effect() {
    let cluster = single_node().await;
    cluster.put(0, "k", "old").await.unwrap();
    cluster.disks[0].reject_appends(Some(disk_full_error()));
    assert_eq!(cluster.put(0, "k", "new").await.unwrap_err().kind(), ErrorKind::Overloaded);
    assert_eq!(cluster.read(0, "k").await, some("old"));
    cluster.disks[0].reject_appends(None);
    cluster.put(0, "k", "new").await.unwrap();
    cluster.disks[0].fail(Error::new(ErrorKind::Overloaded, "the disk failed"));
    assert_eq!(cluster.put(0, "k", "newer").await.unwrap_err().kind(), ErrorKind::Overloaded);
    assert_eq!(cluster.read(0, "k").await, some("new"));
}

/// An unflushed record is authoritative for its key, even after expiry or invalidation (B3).
#[tokio::test(start_paused = true)]
async fn reads_return_the_record_until_it_is_flushed() {
    let cluster = single_node().await;
    cluster.table.set("k", "old");
    let group = &cluster.groups[0];
    let version = cluster.put(0, "k", "new").await.unwrap().unwrap();
    advance(TTL * 2).await;
    let answer = cluster.get(0, "k").await.unwrap();
    assert_eq!((text(&answer), answer.version), ("new", Some(version)));
    group.invalidate("k", TIMEOUT).await.unwrap();
    assert_eq!(cluster.read(0, "k").await, some("new"));
    group.invalidate_all(TIMEOUT).await.unwrap();
    assert_eq!(cluster.read(0, "k").await, some("new"));
    let answers = group.get_many(&["k", "other"], TIMEOUT).await.unwrap();
    assert_eq!(text(answers[0].as_ref().unwrap()), "new");
    assert_eq!(cluster.table.loads(), 1, "only the other key is loaded");
    cluster.delete(0, "k").await.unwrap();
    assert_eq!(cluster.read(0, "k").await, None);
    group.invalidate("k", TIMEOUT).await.unwrap();
    assert_eq!(cluster.read(0, "k").await, None);
    cluster.disks[0].flush().await.unwrap();
    assert_eq!(cluster.table.row("k"), None);
    assert_eq!(cluster.table.loads(), 1);
}

/// An unflushed record takes precedence over the origin in batch loads too (B3).
#[tokio::test(start_paused = true)]
async fn batch_load_skips_keys_with_unflushed_records() {
    let origin = Arc::new(FakeOrigin::new(10));
    let loader = origin.clone();
    let open = move |node: &Node| {
        node.open_group_behind("g", GroupConfig::default(), loader.clone(), Arc::new(FakeTable::new()), SECOND)
    };
    let cluster = Cluster::of(1).write_behind().groups(open).start().await;
    let group = &cluster.groups[0];
    cluster.put(0, "k", "new").await.unwrap();
    group.invalidate("k", TIMEOUT).await.unwrap();
    let answers = group.get_many(&["a", "k", "b"], TIMEOUT).await.unwrap();
    assert_eq!(text(answers[1].as_ref().unwrap()), "new");
    assert_eq!((origin.loads("k"), origin.requests()), (0, 1));
}

/// An unflushed write stays readable after it is evicted from the store (B3).
#[tokio::test(start_paused = true)]
async fn evicted_value_is_served_from_its_record() {
    let config = GroupConfig { capacity_bytes: 64 << 10, ..GroupConfig::default() };
    let cluster = Cluster::of(1).write_behind().config(&config).start().await;
    let keys = numbered_keys(60);
    for key in &keys {
        cluster.put(0, key, key).await.unwrap();
    }
    for number in 0..2_000 {
        cluster.read(0, &format!("other{number}")).await;
    }
    let loads = cluster.table.loads();
    for key in &keys {
        assert_eq!(cluster.read(0, key).await.as_ref(), Some(key));
    }
    assert_eq!(cluster.table.loads(), loads);
}

/// A write detaches the load in flight, so the load's older result is not cached (B3, G6).
#[tokio::test(start_paused = true)]
async fn earlier_load_does_not_overwrite_a_record() {
    let cluster = single_node().await;
    cluster.table.set("k", "old");
    cluster.table.pause_loads();
    let early = cluster.spawn_get(0, "k");
    cluster.table.wait_for_loads(1).await;
    cluster.put(0, "k", "new").await.unwrap();
    cluster.table.allow_loads(1);
    assert_eq!(text(&early.await.unwrap().unwrap()), "old", "the get started before the write");
    assert_eq!(cluster.read(0, "k").await, some("new"));
    advance(TTL * 2).await;
    assert_eq!(cluster.read(0, "k").await, some("new"));
}

/// Unflushed records may use at most a quarter of the group's capacity (B3).
#[tokio::test(start_paused = true)]
async fn writes_are_rejected_when_the_backlog_is_full() {
    let config = GroupConfig { capacity_bytes: 400_000, ..GroupConfig::default() };
    let cluster = Cluster::of(1).write_behind().config(&config).start().await;
    let large = "x".repeat(30_000);
    for key in ["a", "b", "c"] {
        cluster.put(0, key, &large).await.unwrap();
    }
    let error = cluster.put(0, "d", &large).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Overloaded);
    assert!(error.retry_after().is_some());
    assert_eq!(cluster.read(0, "d").await, None);
    cluster.disks[0].flush().await.unwrap();
    cluster.put(0, "d", &large).await.unwrap();
}

/// If the origin permanently rejects a record, it becomes a dead letter and its cached value is dropped (B2).
#[tokio::test(start_paused = true)]
async fn permanently_rejected_write_becomes_a_dead_letter() {
    let cluster = single_node().await;
    cluster.table.set("k", "old");
    cluster.put(0, "k", "poison").await.unwrap();
    assert_eq!(cluster.read(0, "k").await, some("poison"));
    cluster.table.set_write_mode(FakeWriteMode::Reject);
    cluster.disks[0].flush().await.unwrap();
    let dead_letters = cluster.disks[0].dead_letters();
    assert_eq!((dead_letters.len(), cluster.disks[0].all_records().len()), (1, 0));
    assert_eq!(cluster.groups[0].stats().dead_letters.sum(), 1);
    assert_eq!(cluster.read(0, "k").await, some("old"));
}

/// If a fencing origin has a newer version, the record is dropped without a dead letter (B2).
#[tokio::test(start_paused = true)]
async fn key_is_reloaded_if_the_origin_has_a_newer_version() {
    let cluster = single_node().await;
    cluster.table.enable_fencing();
    cluster.put(0, "k", "late").await.unwrap();
    cluster.table.set_newer("k", "newer");
    cluster.disks[0].flush().await.unwrap();
    assert_eq!((cluster.table.row("k"), cluster.read(0, "k").await), (some("newer"), some("newer")));
    assert!(cluster.disks[0].dead_letters().is_empty());
}

/// A conditional write sees the same value as a get would, including unflushed records (P7, B3).
#[tokio::test(start_paused = true)]
async fn conditions_are_checked_against_the_unflushed_record() {
    let cluster = single_node().await;
    let group = &cluster.groups[0];
    let put = async |condition| {
        let version = group.put("k", Value::from("x"), None, condition, TIMEOUT).await?;
        Ok::<_, Error>(version.unwrap())
    };
    let first = put(Condition::IfAbsent).await.unwrap();
    group.invalidate("k", TIMEOUT).await.unwrap();
    assert_eq!(put(Condition::IfAbsent).await.unwrap_err().kind(), ErrorKind::VersionMismatch);
    let second = put(Condition::IfVersion(first)).await.unwrap();
    assert_eq!(put(Condition::IfVersion(first)).await.unwrap_err().kind(), ErrorKind::VersionMismatch);
    assert!(second > first);
    cluster.table.set("k", "the origin has one still");
    cluster.delete(0, "k").await.unwrap();
    group.invalidate("k", TIMEOUT).await.unwrap();
    put(Condition::IfAbsent).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn idempotent_retry_appends_only_one_record() {
    let cluster = single_node().await;
    let write = async || {
        let op = WriteOp::Put { value: Value::from("x").with_content_type("text/plain"), ttl: Some(TTL * 3) };
        let options = WriteOptions { idempotency_key: Some("once".into()), ..WriteOptions::default() };
        cluster.groups[0].write("k", op, options).await.unwrap()
    };
    assert_eq!(write().await, write().await);
    let [record] = &cluster.disks[0].all_records()[..] else { panic!("one record") };
    assert_eq!((record.idempotency_key.as_deref(), record.ttl), (Some("once"), Some(TTL * 3)));
    cluster.groups[0].invalidate("k", TIMEOUT).await.unwrap();
    let answer = cluster.get(0, "k").await.unwrap();
    assert_eq!((answer.ttl_left, answer.value.unwrap().content_type()), (Some(TTL * 3), Some("text/plain")));
}

#[tokio::test(start_paused = true)]
async fn restarted_node_serves_and_flushes_its_records() {
    let cluster = single_node().await;
    cluster.table.set("k", "old");
    let version = cluster.put(0, "k", "new").await.unwrap().unwrap();
    let restarted = next_run(&cluster).start().await;
    assert_eq!(restarted.read(0, "k").await, some("new"));
    assert!(restarted.put(0, "other", "x").await.unwrap() > Some(version));
    restarted.disks[0].flush().await.unwrap();
    assert_eq!(restarted.table.row("k"), some("new"));
    let index = RecordKey::new("g", Key::new("k").unwrap());
    assert_eq!(restarted.disks[0].newest_version(&index), None);
}

/// Versions must keep increasing after a restart, even if the clock is now behind the journal (V2).
#[tokio::test(start_paused = true)]
async fn new_versions_are_greater_than_those_on_disk() {
    let disk = FakeRecords::new();
    let ahead = HybridTime::from_bits((TokioClock::new().wall_ms() + 30_000) << 16);
    let id = RecordKey::new("g", Key::new("k").unwrap()).at(Version::new(ahead, 1));
    disk.append(vec![Record::new(id.clone(), Change::Delete)]).await.unwrap();
    let cluster = Cluster::of(1).write_behind_on(vec![disk]).start().await;
    assert!(cluster.put(0, "k", "new").await.unwrap() > Some(id.version));
}

/// A write that is waiting for the disk blocks neither cache hits nor other keys.
#[tokio::test(start_paused = true)]
async fn slow_disk_does_not_block_reads() {
    let cluster = single_node().await;
    cluster.put(0, "k", "old").await.unwrap();
    cluster.disks[0].hold_appends(true);
    let put = cluster.spawn_put(0, "k", "new");
    cluster.disks[0].wait_for_appends(2).await;
    assert_eq!((cluster.read(0, "k").await, cluster.read(0, "other").await), (some("old"), None));
    sleep(TTL / 2).await;
    cluster.disks[0].hold_appends(false);
    put.await.unwrap().unwrap();
    assert_eq!(cluster.read(0, "k").await, some("new"));
}
