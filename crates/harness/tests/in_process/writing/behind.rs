//! Write-behind on a single node: acknowledged writes are on disk, visible to reads, and flushed to the origin later
//! (B1 to B3).

use std::cell::RefCell;

use larder_core::{
    Change, Clock, ErrorKind, Key, Value, Version,
    behind::{Record, RecordKey, Records},
    group::WriteOptions,
    peer::{Condition, WriteOp},
    testing::{fake_records::FakeRecords, table::FakeWriteMode},
    version::HybridTime,
};
use tokio::{
    task::AbortHandle,
    time::{advance, sleep},
};

use crate::*;

const TTL: Duration = Duration::from_secs(1);

/// A cluster with a write-behind group and a fake disk per node.
pub(crate) struct WriteBehindCluster {
    pub(crate) cluster: Cluster,
    pub(crate) table: FakeTable,
    pub(crate) disks: Vec<FakeRecords>,
    /// The tasks that send replicas, of the nodes that the cluster started with.
    pub(crate) record_tasks: Vec<AbortHandle>,
}

impl WriteBehindCluster {
    /// Starts one node per disk on `network`.
    pub(crate) fn new(network: &FakeNetwork, disks: Vec<FakeRecords>, config: &GroupConfig, table: &FakeTable) -> Self {
        Self::with_membership(network, disks, config, table, false)
    }

    /// Starts one node per disk, with static membership if `is_fixed` is set.
    pub(crate) fn with_membership(
        network: &FakeNetwork,
        disks: Vec<FakeRecords>,
        config: &GroupConfig,
        table: &FakeTable,
        is_fixed: bool,
    ) -> Self {
        let origin = Arc::new(table.clone());
        let record_tasks = RefCell::new(Vec::new());
        let cluster = Cluster::with_groups(network, disks.len(), FakeOrigin::new(1), |node| {
            let disk = &disks[record_tasks.borrow().len()];
            node.set_records(Arc::new(disk.clone()), is_fixed)?;
            record_tasks.borrow_mut().push(tokio::spawn(node.clone().keep_records()).abort_handle());
            node.open_group_behind("g", config.clone(), origin.clone(), origin.clone(), Duration::from_secs(1))
        });
        Self { cluster, table: table.clone(), disks, record_tasks: record_tasks.into_inner() }
    }

    /// Starts a single node whose values expire after `TTL`.
    fn single_node() -> Self {
        let config = GroupConfig { ttl: Some(TTL), ttl_jitter: 0.0, ..GroupConfig::default() };
        Self::new(&FakeNetwork::default(), vec![FakeRecords::new()], &config, &FakeTable::new())
    }

    pub(crate) async fn put(&self, index: usize, key: &str, value: &str) -> Result<Version, Error> {
        Ok(self.cluster.put(index, key, value).await?.unwrap())
    }

    pub(crate) async fn delete(&self, index: usize, key: &str) -> Result<(), Error> {
        self.cluster.groups[index].delete(key, Condition::Always, TIMEOUT).await.map(drop)
    }

    pub(crate) async fn get(&self, index: usize, key: &str) -> Option<String> {
        let answer = self.cluster.get(index, key).await.unwrap();
        answer.value.map(|value| String::from_utf8_lossy(&value).into_owned())
    }

    fn restarted(&self) -> Self {
        let disks = self.restarted_disks();
        Self::new(&FakeNetwork::default(), disks, &GroupConfig::default(), &self.table)
    }
}

#[tokio::test(start_paused = true)]
async fn write_is_persisted_before_the_ack_and_flushed_later() {
    let fixture = WriteBehindCluster::single_node();
    fixture.table.set("k", "old");
    assert_eq!(fixture.get(0, "k").await, some("old"));
    let version = fixture.put(0, "k", "new").await.unwrap();
    let [record] = &fixture.disks[0].all_records()[..] else { panic!("one record") };
    assert_eq!(record.id.version, version);
    assert_eq!((fixture.table.row("k"), fixture.get(0, "k").await), (some("old"), some("new")));
    let newer = fixture.put(0, "k", "newer").await.unwrap();
    assert_eq!(fixture.disks[0].flush().await.unwrap(), 1, "only the newest record is flushed");
    assert_eq!((fixture.table.row("k"), fixture.disks[0].flush_mark("g", "k")), (some("newer"), Some(newer)));
    assert!(fixture.disks[0].all_records().is_empty());
    assert_eq!(fixture.cluster.groups[0].record_stats().unwrap().pending, 0);
}

#[tokio::test(start_paused = true)]
async fn write_rejected_by_the_disk_has_no_effect() {
    let fixture = WriteBehindCluster::single_node();
    fixture.put(0, "k", "old").await.unwrap();
    fixture.disks[0].reject_appends(Some(Error::new(ErrorKind::Overloaded, "the disk is full")));
    assert_eq!(fixture.put(0, "k", "new").await.unwrap_err().kind(), ErrorKind::Overloaded);
    assert_eq!(fixture.get(0, "k").await, some("old"));
    fixture.disks[0].reject_appends(None);
    fixture.put(0, "k", "new").await.unwrap();
    fixture.disks[0].fail(Error::new(ErrorKind::Overloaded, "the disk failed"));
    assert_eq!(fixture.put(0, "k", "newer").await.unwrap_err().kind(), ErrorKind::Overloaded);
    assert_eq!(fixture.get(0, "k").await, some("new"));
}

/// An unflushed record is authoritative for its key, even after expiry or invalidation (B3).
#[tokio::test(start_paused = true)]
async fn reads_return_the_record_until_it_is_flushed() {
    let fixture = WriteBehindCluster::single_node();
    fixture.table.set("k", "old");
    let group = &fixture.cluster.groups[0];
    let version = fixture.put(0, "k", "new").await.unwrap();
    advance(TTL * 2).await;
    let answer = fixture.cluster.get(0, "k").await.unwrap();
    assert_eq!((text(&answer), answer.version), ("new", Some(version)));
    group.invalidate("k", TIMEOUT).await.unwrap();
    assert_eq!(fixture.get(0, "k").await, some("new"));
    group.invalidate_all(TIMEOUT).await.unwrap();
    assert_eq!(fixture.get(0, "k").await, some("new"));
    let answers = group.get_many(&["k", "other"], TIMEOUT).await.unwrap();
    assert_eq!(text(answers[0].as_ref().unwrap()), "new");
    assert_eq!(fixture.table.loads(), 1, "only the other key is loaded");
    fixture.delete(0, "k").await.unwrap();
    assert_eq!(fixture.get(0, "k").await, None);
    group.invalidate("k", TIMEOUT).await.unwrap();
    assert_eq!(fixture.get(0, "k").await, None);
    fixture.disks[0].flush().await.unwrap();
    assert_eq!(fixture.table.row("k"), None);
    assert_eq!(fixture.table.loads(), 1);
}

/// An unflushed record takes precedence over the origin in batch loads too (B3).
#[tokio::test(start_paused = true)]
async fn batch_load_skips_keys_with_unflushed_records() {
    let (origin, table) = (FakeOrigin::new(10), FakeTable::new());
    let cluster = Cluster::with_groups(&FakeNetwork::default(), 1, origin.clone(), |node| {
        node.set_records(Arc::new(FakeRecords::new()), false)?;
        tokio::spawn(node.clone().keep_records());
        let (loader, store) = (Arc::new(origin.clone()), Arc::new(table.clone()));
        node.open_group_behind("g", GroupConfig::default(), loader, store, Duration::from_secs(1))
    });
    let group = &cluster.groups[0];
    group.put("k", Value::from("new"), None, Condition::Always, TIMEOUT).await.unwrap();
    group.invalidate("k", TIMEOUT).await.unwrap();
    let answers = group.get_many(&["a", "k", "b"], TIMEOUT).await.unwrap();
    assert_eq!(text(answers[1].as_ref().unwrap()), "new");
    assert_eq!((origin.loads("k"), origin.requests()), (0, 1));
}

/// An unflushed write stays readable after it is evicted from the store (B3).
#[tokio::test(start_paused = true)]
async fn evicted_value_is_served_from_its_record() {
    let config = GroupConfig { capacity_bytes: 64 << 10, ..GroupConfig::default() };
    let fixture =
        WriteBehindCluster::new(&FakeNetwork::default(), vec![FakeRecords::new()], &config, &FakeTable::new());
    let keys: Vec<String> = (0..60).map(|number| format!("k{number}")).collect();
    for key in &keys {
        fixture.put(0, key, key).await.unwrap();
    }
    for number in 0..2_000 {
        fixture.get(0, &format!("other{number}")).await;
    }
    let loads = fixture.table.loads();
    for key in &keys {
        assert_eq!(fixture.get(0, key).await.as_ref(), Some(key));
    }
    assert_eq!(fixture.table.loads(), loads);
}

/// A write detaches the load in flight, so the load's older result is not cached (B3, G6).
#[tokio::test(start_paused = true)]
async fn earlier_load_does_not_overwrite_a_record() {
    let fixture = WriteBehindCluster::single_node();
    fixture.table.set("k", "old");
    fixture.table.pause_loads();
    let early = fixture.cluster.spawn_get(0, "k");
    fixture.table.wait_for_loads(1).await;
    fixture.put(0, "k", "new").await.unwrap();
    fixture.table.allow_loads(1);
    assert_eq!(text(&early.await.unwrap().unwrap()), "old", "the get started before the write");
    assert_eq!(fixture.get(0, "k").await, some("new"));
    advance(TTL * 2).await;
    assert_eq!(fixture.get(0, "k").await, some("new"));
}

/// Unflushed records may use at most a quarter of the group's capacity (B3).
#[tokio::test(start_paused = true)]
async fn writes_are_rejected_when_the_backlog_is_full() {
    let config = GroupConfig { capacity_bytes: 400_000, ..GroupConfig::default() };
    let fixture =
        WriteBehindCluster::new(&FakeNetwork::default(), vec![FakeRecords::new()], &config, &FakeTable::new());
    let large = "x".repeat(30_000);
    for key in ["a", "b", "c"] {
        fixture.put(0, key, &large).await.unwrap();
    }
    let error = fixture.put(0, "d", &large).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Overloaded);
    assert!(error.retry_after().is_some());
    assert_eq!(fixture.get(0, "d").await, None);
    fixture.disks[0].flush().await.unwrap();
    fixture.put(0, "d", &large).await.unwrap();
}

/// If the origin permanently rejects a record, it becomes a dead letter and its cached value is dropped (B2).
#[tokio::test(start_paused = true)]
async fn permanently_rejected_write_becomes_a_dead_letter() {
    let fixture = WriteBehindCluster::single_node();
    fixture.table.set("k", "old");
    fixture.put(0, "k", "poison").await.unwrap();
    assert_eq!(fixture.get(0, "k").await, some("poison"));
    fixture.table.set_write_mode(FakeWriteMode::Reject);
    fixture.disks[0].flush().await.unwrap();
    let dead_letters = fixture.disks[0].dead_letters();
    assert_eq!((dead_letters.len(), fixture.disks[0].all_records().len()), (1, 0));
    assert_eq!(fixture.cluster.groups[0].stats().dead_letters.sum(), 1);
    assert_eq!(fixture.get(0, "k").await, some("old"));
}

/// If a fencing origin has a newer version, the record is dropped without a dead letter (B2).
#[tokio::test(start_paused = true)]
async fn key_is_reloaded_if_the_origin_has_a_newer_version() {
    let fixture = WriteBehindCluster::single_node();
    fixture.table.enable_fencing();
    fixture.put(0, "k", "late").await.unwrap();
    fixture.table.set_newer("k", "newer");
    fixture.disks[0].flush().await.unwrap();
    assert_eq!((fixture.table.row("k"), fixture.get(0, "k").await), (some("newer"), some("newer")));
    assert!(fixture.disks[0].dead_letters().is_empty());
}

/// A conditional write sees the same value as a get would, including unflushed records (P7, B3).
#[tokio::test(start_paused = true)]
async fn conditions_are_checked_against_the_unflushed_record() {
    let fixture = WriteBehindCluster::single_node();
    let group = &fixture.cluster.groups[0];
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
    fixture.table.set("k", "the origin has one still");
    fixture.delete(0, "k").await.unwrap();
    group.invalidate("k", TIMEOUT).await.unwrap();
    put(Condition::IfAbsent).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn idempotent_retry_appends_only_one_record() {
    let fixture = WriteBehindCluster::single_node();
    let write = async || {
        let op = WriteOp::Put { value: Value::from("x").with_content_type("text/plain"), ttl: Some(TTL * 3) };
        let options = WriteOptions { idempotency_key: Some("once".into()), ..WriteOptions::default() };
        fixture.cluster.groups[0].write("k", op, options).await.unwrap()
    };
    assert_eq!(write().await, write().await);
    let [record] = &fixture.disks[0].all_records()[..] else { panic!("one record") };
    assert_eq!((record.idempotency_key.as_deref(), record.ttl), (Some("once"), Some(TTL * 3)));
    fixture.cluster.groups[0].invalidate("k", TIMEOUT).await.unwrap();
    let answer = fixture.cluster.get(0, "k").await.unwrap();
    assert_eq!((answer.ttl_left, answer.value.unwrap().content_type()), (Some(TTL * 3), Some("text/plain")));
}

#[tokio::test(start_paused = true)]
async fn restarted_node_serves_and_flushes_its_records() {
    let fixture = WriteBehindCluster::single_node();
    fixture.table.set("k", "old");
    let version = fixture.put(0, "k", "new").await.unwrap();
    let restarted = fixture.restarted();
    assert_eq!(restarted.get(0, "k").await, some("new"));
    assert!(restarted.put(0, "other", "x").await.unwrap() > version);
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
    let fixture =
        WriteBehindCluster::new(&FakeNetwork::default(), vec![disk], &GroupConfig::default(), &FakeTable::new());
    assert!(fixture.put(0, "k", "new").await.unwrap() > id.version);
}

/// A write that is waiting for the disk blocks neither cache hits nor other keys.
#[tokio::test(start_paused = true)]
async fn slow_disk_does_not_block_reads() {
    let fixture = WriteBehindCluster::single_node();
    fixture.put(0, "k", "old").await.unwrap();
    fixture.disks[0].hold_appends(true);
    let put = fixture.cluster.spawn_put(0, "k", "new");
    fixture.disks[0].wait_for_appends(2).await;
    assert_eq!((fixture.get(0, "k").await, fixture.get(0, "other").await), (some("old"), None));
    sleep(TTL / 2).await;
    fixture.disks[0].hold_appends(false);
    put.await.unwrap().unwrap();
    assert_eq!(fixture.get(0, "k").await, some("new"));
}
