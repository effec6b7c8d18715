//! Write-through: the owner updates the origin, revokes hot copies and then acknowledges the write (P1 to P7).

use std::collections::BTreeMap;

use larder_core::{group::WriteOptions, peer::WriteOp, testing::table::FakeWriteMode};

use super::writes::{assert_delete_is_visible, put_through_each_node};
use crate::*;

const HARD_TIMEOUT: Duration = Duration::from_secs(3);

/// Starts three nodes that grant no leases, and returns their table too.
async fn three_nodes() -> (Cluster, FakeTable) {
    let config = GroupConfig { hard_timeout: HARD_TIMEOUT, hot_lease: Duration::ZERO, ..GroupConfig::default() };
    let cluster = Cluster::of(3).write_through().config(&config).start().await;
    let table = cluster.table.clone();
    (cluster, table)
}

/// Keeps the writes at the table from now on, and waits until it has seen `count` in all.
pub(crate) async fn hold_write(cluster: &Cluster, count: usize) {
    cluster.table.pause_writes();
    timeout(TIMEOUT, cluster.table.wait_for_writes(count)).await.unwrap();
}

/// Keeps the loads at the table from now on, and returns a get whose load is the first there.
pub(crate) async fn get_at_table(cluster: &Cluster, index: usize, key: &str) -> GetTask {
    let get = cluster.spawn_get(index, key);
    cluster.table.pause_loads();
    cluster.table.wait_for_loads(1).await;
    get
}

/// Returns whether the node cached the value that it just loaded.
pub(super) fn was_stored(answer: &Answer) -> bool {
    matches!(answer.outcome, Outcome::Miss { stored: true, .. })
}

#[tokio::test(start_paused = true)]
async fn put_is_visible_at_the_origin_and_on_every_node() {
    let (cluster, table) = three_nodes().await;
    put_through_each_node(&cluster, |value| assert_eq!(table.row("k"), some(value))).await;
    assert_eq!(table.loads(), 0, "what was written need not be read");
    assert_delete_is_visible(&cluster).await;
    assert_eq!(table.row("k"), None);
}

/// A write detaches the key's flight, and the result of a detached flight is not cached (P2, G6).
#[tokio::test(start_paused = true)]
async fn load_racing_with_a_write_is_neither_cached_nor_joined() {
    let (cluster, table) = three_nodes().await;
    table.set("k", "old");
    let owner = cluster.owner("k");
    let early = get_at_table(&cluster, owner, "k").await;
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
    let (cluster, table) = three_nodes().await;
    table.set("k", "old");
    let write = cluster.spawn_put(0, "k", "new");
    hold_write(&cluster, 1).await;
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
    let (cluster, table) = three_nodes().await;
    let writes: Vec<_> = ["a", "b", "c", "d"].into_iter().map(|value| cluster.spawn_put(0, "k", value)).collect();
    hold_write(&cluster, 1).await;
    run_ready_tasks().await;
    let other = cluster.spawn_put(0, "other", "x");
    table.wait_for_writes(2).await;
    table.allow_writes(5);
    other.await.unwrap().unwrap();
    let mut by_version = BTreeMap::new();
    for (write, value) in writes.into_iter().zip(["a", "b", "c", "d"]) {
        by_version.insert(write.await.unwrap().unwrap().unwrap(), value);
    }
    assert_eq!(by_version.len(), 4, "{by_version:?}");
    let (_, last) = by_version.pop_last().unwrap();
    assert_eq!(table.row("k").as_deref(), Some(last));
    cluster.assert_read(0..3, "k", last).await;
}

/// A definite rejection proves that the origin is unchanged, so the cached value stays (P3).
#[tokio::test(start_paused = true)]
async fn rejected_write_keeps_the_cached_value() {
    let (cluster, table) = three_nodes().await;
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
        let (cluster, table) = three_nodes().await;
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
    let (cluster, table) = three_nodes().await;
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
    let (cluster, table) = three_nodes().await;
    table.enable_fencing();
    cluster.put(0, "k", "old").await.unwrap();
    table.set_newer("k", "from elsewhere");
    assert_eq!(cluster.put(0, "k", "new").await.unwrap_err().kind(), ErrorKind::Indeterminate);
    assert_eq!(text(&cluster.get(1, "k").await.unwrap()), "from elsewhere");
}

/// A write that was sent to the origin cannot be undone, so it must run to completion.
#[tokio::test(start_paused = true)]
async fn write_completes_after_its_caller_is_cancelled() {
    let (cluster, table) = three_nodes().await;
    cluster.put(0, "k", "old").await.unwrap();
    let owner = cluster.owner("k");
    let write = cluster.spawn_put(owner, "k", "new");
    hold_write(&cluster, 2).await;
    write.abort();
    table.allow_writes(1);
    run_ready_tasks().await;
    assert_eq!(text(&cluster.get(owner, "k").await.unwrap()), "new");
}

#[tokio::test(start_paused = true)]
async fn write_that_times_out_in_the_queue_has_no_effect() {
    let (cluster, table) = three_nodes().await;
    let owner = cluster.owner("k");
    let first = cluster.spawn_put(owner, "k", "first");
    hold_write(&cluster, 1).await;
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
    let (cluster, table) = three_nodes().await;
    table.set("k", "at the origin");
    let put_if = |condition| cluster.groups[0].put("k", Value::from("x"), None, condition, TIMEOUT);
    let absent = put_if(Condition::IfAbsent).await.unwrap_err();
    assert_eq!(absent.kind(), ErrorKind::VersionMismatch, "it is not cached, but it is there");
    let version = cluster.get(1, "k").await.unwrap().version.unwrap();
    let next = put_if(Condition::IfVersion(version)).await.unwrap().unwrap();
    assert_eq!(put_if(Condition::IfVersion(version)).await.unwrap_err().kind(), ErrorKind::VersionMismatch);
    assert!(next > version);
    cluster.delete(2, "k").await.unwrap();
    put_if(Condition::IfAbsent).await.unwrap();
    assert_eq!(table.row("k").as_deref(), Some("x"));
}

/// An expired entry that is retained for `stale_if_error` must not make the key count as absent (P7).
#[tokio::test(start_paused = true)]
async fn put_if_absent_fails_for_an_expired_key_that_the_origin_has() {
    let config = GroupConfig { ttl: Some(SECOND), stale_if_error: 60 * SECOND, ..GroupConfig::default() };
    let cluster = Cluster::of(3).write_through().config(&config).start().await;
    cluster.table.set("k", "here");
    assert_eq!(text(&cluster.get(0, "k").await.unwrap()), "here");
    sleep(2 * SECOND).await;
    let once = cluster.groups[0].put("k", Value::from("once"), None, Condition::IfAbsent, TIMEOUT).await;
    assert_eq!(once.unwrap_err().kind(), ErrorKind::VersionMismatch);
    assert_eq!(cluster.table.row("k").as_deref(), Some("here"));
}

#[tokio::test(start_paused = true)]
async fn exactly_one_concurrent_conditional_write_succeeds() {
    let (cluster, _) = three_nodes().await;
    let race = async |condition| {
        let writes =
            Vec::from_iter((0..9).map(|number| cluster.spawn_put_if(number % 3, "k", "v", condition, TIMEOUT)));
        let results = join_all(writes).await.into_iter().map(Result::unwrap);
        let errors = Vec::from_iter(results.filter_map(Result::err).map(|error| error.kind()));
        assert_eq!(errors, [ErrorKind::VersionMismatch; 8], "{condition:?}");
    };
    race(Condition::IfAbsent).await;
    race(Condition::IfVersion(cluster.get(0, "k").await.unwrap().version.unwrap())).await;
}

#[tokio::test(start_paused = true)]
async fn idempotent_retry_returns_the_original_result_and_is_applied_once() {
    let (cluster, table) = three_nodes().await;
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
    advance(600 * SECOND).await;
    assert_ne!(write(0, "one", "a").await.unwrap(), first, "ten minutes are over");
}

#[tokio::test(start_paused = true)]
async fn invalidation_detaches_in_flight_loads_and_leaves_the_origin_unchanged() {
    let (cluster, table) = three_nodes().await;
    table.pause_loads();
    for requester in [cluster.owner("k"), cluster.third_node("k")] {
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
    let (cluster, table) = three_nodes().await;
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
    let (cluster, table) = three_nodes().await;
    cluster.put(0, "k", "old").await.unwrap();
    table.set_write_mode(FakeWriteMode::Defer);
    cluster.put(0, "k", "new").await.unwrap_err();
    sleep(HARD_TIMEOUT * 3 / 4).await;
    let get = get_at_table(&cluster, cluster.owner("k"), "k").await;
    table.apply_deferred();
    sleep(HARD_TIMEOUT / 2).await;
    table.allow_loads(2);
    assert_eq!(text(&get.await.unwrap().unwrap()), "old");
    assert_eq!(text(&cluster.get(0, "k").await.unwrap()), "new");
}
