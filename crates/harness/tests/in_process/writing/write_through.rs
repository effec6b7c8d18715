//! Write-through: the owner updates the origin, revokes hot copies and then acknowledges the write (P1 to P7).

use larder_core::{
    ErrorKind, Outcome, Value, Version,
    group::WriteOptions,
    peer::{Condition, WriteOp},
    testing::table::FakeWriteMode,
};
use tokio::time::{Instant, sleep};

use crate::*;

const HARD_TIMEOUT: Duration = Duration::from_secs(3);

/// Starts three nodes without claims, so that tests need not wait at startup.
fn three_nodes() -> (Cluster, FakeTable) {
    let table = FakeTable::new();
    let config = GroupConfig { hard_timeout: HARD_TIMEOUT, hot_lease: Duration::ZERO, ..GroupConfig::default() };
    (Cluster::of(3).write_through().table(&table).config(&config).start().await, table)
}

/// Returns whether the node cached the value that it just loaded.
pub(super) fn was_stored(answer: &Answer) -> bool {
    matches!(answer.outcome, Outcome::Miss { stored: true, .. })
}

#[tokio::test(start_paused = true)]
async fn put_is_visible_at_the_origin_and_on_every_node() {
    let (cluster, table) = three_nodes();
    let mut last = None;
    for (index, value) in ["one", "two", "three"].into_iter().enumerate() {
        let version = cluster.put(index, "k", value).await.unwrap();
        assert!(version > last);
        last = version;
        assert_eq!(table.row("k").as_deref(), Some(value));
        for reader in 0..3 {
            let answer = cluster.get(reader, "k").await.unwrap();
            assert_eq!((text(&answer), answer.version), (value, version));
        }
    }
    assert_eq!(table.loads(), 0, "what was written need not be read");
    cluster.groups[1].delete("k", Condition::Always, TIMEOUT).await.unwrap();
    assert_eq!(table.row("k"), None);
    for reader in 0..3 {
        assert_eq!(cluster.get(reader, "k").await.unwrap().value, None);
    }
}

/// A write detaches the key's flight, and the result of a detached flight is not cached (P2, G6).
#[tokio::test(start_paused = true)]
async fn load_racing_with_a_write_is_neither_cached_nor_joined() {
    let (cluster, table) = three_nodes();
    table.set("k", "old");
    table.pause_loads();
    let owner = cluster.owner("k");
    let early = cluster.spawn_get(owner, "k");
    table.wait_for_loads(1).await;
    let written = cluster.put(0, "k", "new").await.unwrap();
    let late: Vec<_> = (0..3).map(|index| cluster.spawn_get(index, "k")).collect();
    assert_all_return(late, "new").await;
    table.allow_loads(1);
    let early = early.await.unwrap().unwrap();
    assert_eq!(text(&early), "old", "the get started before the write");
    assert!(early.version < written, "versions grow with the values");
    assert_eq!(text(&cluster.get(owner, "k").await.unwrap()), "new");
}

/// During a write, the cached value is still served, but a get that misses waits (P2).
#[tokio::test(start_paused = true)]
async fn no_load_starts_while_the_key_is_being_written() {
    let (cluster, table) = three_nodes();
    table.set("k", "old");
    table.pause_writes();
    let write = cluster.spawn_put(0, "k", "new");
    table.wait_for_writes(1).await;
    let gets: Vec<_> = (0..3).map(|index| cluster.spawn_get(index, "k")).collect();
    run_ready_tasks().await;
    assert_eq!(table.loads(), 0);
    table.allow_writes(1);
    write.await.unwrap().unwrap();
    assert_all_return(gets, "new").await;
    let write = cluster.spawn_put(0, "k", "newer");
    table.wait_for_writes(2).await;
    // The write is not acknowledged yet.
    cluster.assert_read(0..3, "k", "new").await;
    table.allow_writes(1);
    write.await.unwrap().unwrap();
}

/// Concurrent writes to one key are queued, never merged (P1).
#[tokio::test(start_paused = true)]
async fn writes_to_one_key_are_serialized_without_blocking_other_keys() {
    let (cluster, table) = three_nodes();
    table.pause_writes();
    let writes: Vec<_> = ["a", "b", "c", "d"].into_iter().map(|value| cluster.spawn_put(0, "k", value)).collect();
    table.wait_for_writes(1).await;
    run_ready_tasks().await;
    let other = cluster.spawn_put(0, "other", "x");
    table.wait_for_writes(2).await;
    table.allow_writes(5);
    other.await.unwrap().unwrap();
    let mut versions = Vec::new();
    for write in writes {
        versions.push(write.await.unwrap().unwrap().unwrap());
    }
    let mut distinct = versions.clone();
    distinct.sort();
    distinct.dedup();
    assert_eq!(distinct.len(), 4, "{versions:?}");
    let last = ["a", "b", "c", "d"][versions.iter().position(|version| version == distinct.last().unwrap()).unwrap()];
    assert_eq!(table.row("k").as_deref(), Some(last));
    cluster.assert_read(0..3, "k", last).await;
}

/// A definite rejection proves that the origin is unchanged, so the cached value stays (P3).
#[tokio::test(start_paused = true)]
async fn rejected_write_keeps_the_cached_value() {
    let (cluster, table) = three_nodes();
    cluster.put(0, "k", "old").await.unwrap();
    table.set_write_mode(FakeWriteMode::Reject);
    let error = cluster.put(1, "k", "new").await.unwrap_err();
    assert_eq!((error.kind(), error.message()), (ErrorKind::Origin, "the table takes no such value"));
    cluster.assert_read(0..3, "k", "old").await;
    assert_eq!(table.loads(), 0, "the copy stays");
}

/// The origin may already have applied an indeterminate write, or may apply it later (P3).
#[tokio::test(start_paused = true)]
async fn key_is_served_uncached_for_a_while_after_an_indeterminate_write() {
    for (writing, seen) in [(FakeWriteMode::LoseResponse, "new"), (FakeWriteMode::Defer, "old")] {
        let (cluster, table) = three_nodes();
        cluster.put(0, "k", "old").await.unwrap();
        table.set_write_mode(writing);
        let start = Instant::now();
        assert_eq!(cluster.put(1, "k", "new").await.unwrap_err().kind(), ErrorKind::Indeterminate);
        let owner = cluster.owner("k");
        let answer = cluster.get(owner, "k").await.unwrap();
        assert_eq!((text(&answer), was_stored(&answer)), (seen, false), "{writing:?}");
        table.apply_deferred();
        assert_eq!(text(&cluster.get(owner, "k").await.unwrap()), "new", "{writing:?}: nothing old was kept");
        sleep(HARD_TIMEOUT - start.elapsed()).await;
        assert!(was_stored(&cluster.get(owner, "k").await.unwrap()), "{writing:?}: it is settled by now");
    }
}

#[tokio::test(start_paused = true)]
async fn write_to_a_hanging_origin_times_out_and_drops_the_cached_value() {
    let (cluster, table) = three_nodes();
    cluster.put(0, "k", "old").await.unwrap();
    table.set_write_mode(FakeWriteMode::Hang);
    let owner = cluster.owner("k");
    let start = Instant::now();
    let short_timeout = Duration::from_secs(1);
    let write = cluster.groups[owner].put("k", Value::from("new"), None, Condition::Always, short_timeout).await;
    assert_eq!(write.unwrap_err().kind(), ErrorKind::Indeterminate);
    assert!(start.elapsed() >= short_timeout && start.elapsed() < short_timeout * 2);
    table.set_write_mode(FakeWriteMode::Apply);
    table.set("k", "newer");
    sleep(HARD_TIMEOUT).await;
    assert_eq!(text(&cluster.get(owner, "k").await.unwrap()), "newer", "the copy is gone");
}

/// A newer write reached the origin by another path. The origin rejects this node's write, which shows that the cached
/// value is stale.
#[tokio::test(start_paused = true)]
async fn fencing_conflict_drops_the_cached_value() {
    let (cluster, table) = three_nodes();
    table.enable_fencing();
    cluster.put(0, "k", "old").await.unwrap();
    let later = larder_core::version::HybridTime::from_bits(u64::MAX >> 1);
    let update = larder_core::Update {
        key: larder_core::Key::new("k").unwrap(),
        change: larder_core::Change::Put(Value::from("from elsewhere")),
        version: Version::new(later, 9),
        idempotency_key: None,
        deadline: Instant::now() + TIMEOUT,
    };
    larder_core::Store::update(&table, update).await.unwrap();
    assert_eq!(cluster.put(0, "k", "new").await.unwrap_err().kind(), ErrorKind::Indeterminate);
    assert_eq!(text(&cluster.get(1, "k").await.unwrap()), "from elsewhere");
}

/// A write that was sent to the origin cannot be undone, so it must run to completion.
#[tokio::test(start_paused = true)]
async fn write_completes_after_its_caller_is_cancelled() {
    let (cluster, table) = three_nodes();
    cluster.put(0, "k", "old").await.unwrap();
    table.pause_writes();
    let owner = cluster.owner("k");
    let write = cluster.spawn_put(owner, "k", "new");
    table.wait_for_writes(2).await;
    write.abort();
    table.allow_writes(1);
    run_ready_tasks().await;
    assert_eq!(text(&cluster.get(owner, "k").await.unwrap()), "new");
}

#[tokio::test(start_paused = true)]
async fn write_that_times_out_in_the_queue_has_no_effect() {
    let (cluster, table) = three_nodes();
    table.pause_writes();
    let owner = cluster.owner("k");
    let first = cluster.spawn_put(owner, "k", "first");
    table.wait_for_writes(1).await;
    let short_timeout = Duration::from_millis(500);
    let second = cluster.groups[owner].put("k", Value::from("second"), None, Condition::Always, short_timeout).await;
    assert_eq!(second.unwrap_err().kind(), ErrorKind::TimedOut);
    table.allow_writes(2);
    first.await.unwrap().unwrap();
    assert_eq!(table.row("k").as_deref(), Some("first"));
}

/// Conditions are evaluated after the whole read path, including a load from the origin (P7).
#[tokio::test(start_paused = true)]
async fn conditions_see_the_same_value_as_a_get() {
    let (cluster, table) = three_nodes();
    table.set("k", "at the origin");
    let put_if = |condition| cluster.groups[0].put("k", Value::from("x"), None, condition, TIMEOUT);
    let absent = put_if(Condition::IfAbsent).await.unwrap_err();
    assert_eq!(absent.kind(), ErrorKind::VersionMismatch, "it is not cached, but it is there");
    let version = cluster.get(1, "k").await.unwrap().version.unwrap();
    let next = put_if(Condition::IfVersion(version)).await.unwrap().unwrap();
    assert_eq!(put_if(Condition::IfVersion(version)).await.unwrap_err().kind(), ErrorKind::VersionMismatch);
    assert!(next > version);
    cluster.groups[2].delete("k", Condition::Always, TIMEOUT).await.unwrap();
    put_if(Condition::IfAbsent).await.unwrap();
    assert_eq!(table.row("k").as_deref(), Some("x"));
}

/// An expired entry that is retained for `stale_if_error` must not make the key count as absent (P7).
#[tokio::test(start_paused = true)]
async fn put_if_absent_fails_for_an_expired_key_that_the_origin_has() {
    let (table, ttl) = (FakeTable::new(), Duration::from_secs(1));
    let config = GroupConfig { ttl: Some(ttl), stale_if_error: 60 * ttl, ..GroupConfig::default() };
    let cluster = Cluster::of(3).write_through().table(&table).config(&config).start().await;
    table.set("k", "here");
    assert_eq!(text(&cluster.get(0, "k").await.unwrap()), "here");
    sleep(2 * ttl).await;
    let once = cluster.groups[0].put("k", Value::from("once"), None, Condition::IfAbsent, TIMEOUT).await;
    assert_eq!(once.unwrap_err().kind(), ErrorKind::VersionMismatch);
    assert_eq!(table.row("k").as_deref(), Some("here"));
}

#[tokio::test(start_paused = true)]
async fn exactly_one_concurrent_conditional_write_succeeds() {
    let (cluster, _) = three_nodes();
    for condition in [Condition::IfAbsent, Condition::Always] {
        let condition = match condition {
            Condition::Always => Condition::IfVersion(cluster.get(0, "k").await.unwrap().version.unwrap()),
            other => other,
        };
        let writes: Vec<_> = (0..9)
            .map(|number| {
                let group = cluster.groups[number % 3].clone();
                let value = Value::from(number.to_string());
                tokio::spawn(async move { group.put("k", value, None, condition, TIMEOUT).await })
            })
            .collect();
        let mut done = 0;
        for write in writes {
            match write.await.unwrap() {
                Ok(_) => done += 1,
                Err(error) => assert_eq!(error.kind(), ErrorKind::VersionMismatch),
            }
        }
        assert_eq!(done, 1, "{condition:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn idempotent_retry_returns_the_original_result_and_is_applied_once() {
    let (cluster, table) = three_nodes();
    let write = |index: usize, value: &'static str, id: &str| {
        let options = WriteOptions { idempotency_key: Some(id.into()), timeout: TIMEOUT, ..WriteOptions::default() };
        cluster.groups[index].write("k", WriteOp::Put { value: Value::from(value), ttl: None }, options)
    };
    let first = write(0, "one", "a").await.unwrap();
    let second = write(1, "two", "b").await.unwrap();
    assert_eq!(write(2, "one", "a").await.unwrap(), first);
    assert_eq!(write(0, "two", "b").await.unwrap(), second);
    assert_eq!(table.row("k").as_deref(), Some("two"));
    table.set_write_mode(FakeWriteMode::Reject);
    assert!(write(0, "three", "c").await.is_err());
    table.set_write_mode(FakeWriteMode::Apply);
    write(0, "three", "c").await.unwrap();
    assert_eq!(table.row("k").as_deref(), Some("three"), "a rejected write can be retried");
    sleep(Duration::from_secs(600)).await;
    assert_ne!(write(0, "one", "a").await.unwrap(), first, "ten minutes are over");
}

#[tokio::test(start_paused = true)]
async fn invalidation_detaches_in_flight_loads_and_leaves_the_origin_unchanged() {
    let (cluster, table) = three_nodes();
    table.set("k", "old");
    let (owner, third) = (cluster.owner("k"), cluster.third_node("k"));
    table.pause_loads();
    for requester in [owner, third] {
        table.set("k", "old");
        let loads_before = table.loads();
        let early = cluster.spawn_get(requester, "k");
        table.wait_for_loads(loads_before + 1).await;
        table.set("k", "new");
        cluster.groups[requester].invalidate("k", TIMEOUT).await.unwrap();
        let late = cluster.spawn_get(requester, "k");
        table.wait_for_loads(loads_before + 2).await;
        table.allow_loads(2);
        assert_eq!(text(&early.await.unwrap().unwrap()), "old");
        assert_eq!(text(&late.await.unwrap().unwrap()), "new");
        cluster.assert_read(0..3, "k", "new").await;
        cluster.groups[requester].invalidate("k", TIMEOUT).await.unwrap();
    }
    assert_eq!(table.row("k").as_deref(), Some("new"));
}

/// Versions are reserved on disk before use, so that a restarted node continues above them (V2).
#[tokio::test(start_paused = true)]
async fn write_waits_until_its_version_is_reserved_on_disk() {
    let (cluster, table) = three_nodes();
    let owner = &cluster.nodes[cluster.owner("k")];
    let reserve = owner.identity().reserve();
    reserve.begin();
    let write = cluster.spawn_put(0, "k", "new");
    run_ready_tasks().await;
    reserve.extend(owner.identity().reading());
    let version = write.await.unwrap().unwrap().unwrap();
    assert_eq!(table.row("k").as_deref(), Some("new"));
    // The next version is beyond the reservation, and extending the reservation fails.
    reserve.delay(Error::new(ErrorKind::Overloaded, "the disk is full"));
    assert_eq!(cluster.put(0, "k", "newer").await.unwrap_err().kind(), ErrorKind::Overloaded);
    assert_eq!(table.row("k").as_deref(), Some("new"));
    assert_eq!(cluster.get(0, "k").await.unwrap().version, Some(version));
}

#[tokio::test(start_paused = true)]
async fn load_that_starts_while_a_write_is_uncertain_is_not_cached_after_that_period() {
    let (cluster, table) = three_nodes();
    cluster.put(0, "k", "old").await.unwrap();
    table.set_write_mode(FakeWriteMode::Defer);
    cluster.put(0, "k", "new").await.unwrap_err();
    sleep(HARD_TIMEOUT * 3 / 4).await;
    table.pause_loads();
    let get = cluster.spawn_get(cluster.owner("k"), "k");
    table.wait_for_loads(1).await;
    table.apply_deferred();
    sleep(HARD_TIMEOUT / 2).await;
    table.allow_loads(2);
    assert_eq!(text(&get.await.unwrap().unwrap()), "old");
    assert_eq!(text(&cluster.get(0, "k").await.unwrap()), "new");
}
