//! Writes that are in flight when their slot moves to a new owner (W3, C2).

use larder_core::{
    Key, Store, Update, UpdateError,
    behind::Holder,
    group::WriteOptions,
    peer::{PeerWrite, WriteOp},
    testing::{fake_records::FakeRecords, table::FakeWriteMode},
};
use tokio::sync::Notify;

use super::{
    corrected_clocks::timestamp_ahead,
    read_back::writing_through,
    write_through::{hold_write, was_stored},
};
use crate::*;

const HARD_TIMEOUT: Duration = Duration::from_secs(3);
const DRAINING: (usize, MemberState) = (0, MemberState::Draining);
const JOINING: (usize, MemberState) = (2, MemberState::Joining);

/// Returns a write-through cluster in which node 2 is joining, and a key that it will gain from node 0.
async fn before_join() -> (Cluster, String) {
    before_join_with(GroupConfig { hard_timeout: HARD_TIMEOUT, ..GroupConfig::default() }).await
}

async fn before_join_with(config: GroupConfig) -> (Cluster, String) {
    let cluster = Cluster::of(3).joining(2).write_through().config(&config).start().await;
    sleep(config.hot_lease).await;
    (cluster, placement_among(3).key_on(2, 0))
}

/// Makes node 2 serve. Only its own view changes.
async fn claim(cluster: &Cluster) {
    cluster.set_views(&[2], &[0, 1, 2]);
    cluster.wait_until_settled().await;
}

/// Like [`claim`], and the other views follow.
async fn join(cluster: &Cluster) {
    claim(cluster).await;
    cluster.set_states(&[]);
}

/// Keeps the appends to a journal from now on, and waits for the next one.
async fn hold_append(disk: &FakeRecords) {
    disk.hold_appends(true);
    disk.wait_for_appends(disk.appends() + 1).await;
}

/// Starts a put with the idempotency key `once`.
pub(crate) fn spawn_put_once(
    cluster: &Cluster,
    index: usize,
    key: &str,
    value: &'static str,
    condition: Condition,
) -> PutTask {
    let options = WriteOptions { condition, idempotency_key: Some("once".into()), timeout: TIMEOUT };
    let (group, key) = (cluster.groups[index].clone(), key.to_owned());
    tokio::spawn(async move { group.write(key, WriteOp::Put { value: value.into(), ttl: None }, options).await })
}

/// Lets the table finish its writes after `wait`, and asserts that the `conditional` put has seen `write`.
async fn assert_sees(cluster: &Cluster, conditional: PutTask, write: PutTask, wait: Duration) {
    sleep(wait).await;
    cluster.table.allow_writes(1_000);
    assert_eq!(conditional.await.unwrap().unwrap_err().kind(), ErrorKind::VersionMismatch);
    write.await.unwrap().unwrap();
}

/// The previous owner invalidates the key at the new owner before it acknowledges the write (W3).
#[tokio::test(start_paused = true)]
async fn new_owner_does_not_cache_a_row_that_the_previous_owner_is_writing() {
    let (cluster, key) = before_join().await;
    cluster.table.set(&key, "old");
    let write = cluster.spawn_put(0, &key, "new");
    hold_write(&cluster, 1).await;
    join(&cluster).await;
    // The new owner inherits the write guard, so it does not load the row that is about to change (C2).
    let get = cluster.spawn_get(2, &key);
    run_ready_tasks().await;
    assert_eq!(cluster.table.loads(), 0);
    cluster.table.allow_writes(1);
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
    let (cluster, key) = before_join().await;
    let before = cluster.put(0, &key, "before").await.unwrap().unwrap();
    let write = cluster.spawn_put(0, &key, "new");
    hold_write(&cluster, 2).await;
    join(&cluster).await;
    let conditional = cluster.spawn_put_if(2, &key, "conditional", Condition::IfVersion(before), TIMEOUT);
    assert_sees(&cluster, conditional, write, SECOND / 100).await;
    cluster.assert_read(0..3, &key, "new").await;
}

/// The previous owner dies before it can report the end of its write.
#[tokio::test(start_paused = true)]
async fn inherited_write_guard_expires_after_hard_timeout() {
    let (cluster, key) = before_join().await;
    cluster.table.set(&key, "old");
    cluster.table.set_write_mode(FakeWriteMode::Hang);
    let _write = cluster.spawn_put(0, &key, "new");
    cluster.table.wait_for_writes(1).await;
    claim(&cluster).await;
    cluster.power_off(0);
    let start = Instant::now();
    let get = cluster.groups[2].get(&key, Duration::from_secs(20)).await.unwrap();
    assert_eq!(text(&get), "old");
    let waited = start.elapsed();
    assert!(waited > HARD_TIMEOUT / 2 && waited < 2 * HARD_TIMEOUT, "{waited:?}");
    cluster.table.set(&key, "applied late");
    assert_eq!(text(&cluster.get(2, &key).await.unwrap()), "applied late");
}

#[tokio::test(start_paused = true)]
async fn queued_write_moves_to_the_new_owner() {
    let (cluster, key) = before_join().await;
    let first = cluster.spawn_put(0, &key, "first");
    hold_write(&cluster, 1).await;
    let second = cluster.spawn_put(1, &key, "second");
    run_ready_tasks().await;
    join(&cluster).await;
    cluster.table.allow_writes(2);
    let first = first.await.unwrap().unwrap();
    let second = second.await.unwrap().unwrap();
    assert!(first < second);
    cluster.assert_read(0..3, &key, "second").await;
    assert_eq!(cluster.table.row(&key).as_deref(), Some("second"));
}

/// The results of idempotent writes are handed over with their slot (C2).
#[tokio::test(start_paused = true)]
async fn idempotent_retry_at_the_new_owner_returns_the_original_result() {
    let (cluster, key) = before_join().await;
    let write = async |index, value| spawn_put_once(&cluster, index, &key, value, Condition::Always).await.unwrap();
    let first = write(0, "one").await.unwrap();
    join(&cluster).await;
    assert_eq!(cluster.owner(&key), 2);
    cluster.put(2, &key, "two").await.unwrap();
    assert_eq!(write(2, "one").await.unwrap(), first);
    assert_eq!(cluster.table.row(&key).as_deref(), Some("two"), "it was not done again");
    // The write's fingerprint was handed over too.
    let other = write(2, "three").await.unwrap_err();
    assert_eq!(other.kind(), ErrorKind::IdempotencyKeyReused);
}

/// Messages carry the sender's clock, so the new owner assigns greater versions than the previous owner did (V1).
#[tokio::test(start_paused = true)]
async fn versions_keep_increasing_at_a_new_owner() {
    let (cluster, key) = before_join().await;
    cluster.table.enable_fencing();
    let before = cluster.put(0, &key, "a").await.unwrap();
    join(&cluster).await;
    let after = cluster.put(0, &key, "b").await.unwrap();
    assert!(after > before);
    let stale = cluster.groups[0].put(&key, Value::from("c"), None, Condition::IfVersion(before.unwrap()), TIMEOUT);
    assert_eq!(stale.await.unwrap_err().kind(), ErrorKind::VersionMismatch);
}

/// The record is persisted too late for the new owner's recovery, so the write must be repeated there (W3).
#[tokio::test(start_paused = true)]
async fn write_whose_slot_moves_during_the_append_is_redone_at_the_new_owner() {
    let cluster = Cluster::of(4).joining(3).write_behind().start().await;
    let key = placement_among(4).key_on(3, 0);
    cluster.put(0, &key, "old").await.unwrap();
    let put = cluster.spawn_put(0, &key, "new");
    hold_append(&cluster.disks[0]).await;
    cluster.settle_with_states(&[]).await;
    run_ready_tasks().await;
    assert!(!put.is_finished());
    cluster.disks[0].hold_appends(false);
    put.await.unwrap().unwrap();
    cluster.assert_read(0..4, &key, "new").await;
    assert!(cluster.records(0, &key).iter().all(|record| record.holder != Holder::Owner));
}

/// An interim owner accepts a later write. When the slot returns, the first write must be redone with a new version.
#[tokio::test(start_paused = true)]
async fn write_whose_slot_left_and_returned_gets_a_new_version() {
    let cluster = Cluster::of(4).write_behind().start().await;
    let key = cluster.key_owned_by(3);
    // The interim owner guards the key for as long as the first write may take.
    let put = |index, value| cluster.spawn_put_if(index, &key, value, Condition::Always, Duration::from_secs(30));
    let first = put(3, "first");
    hold_append(&cluster.disks[3]).await;
    cluster.settle_with_states(&[(3, MemberState::Draining)]).await;
    let interim_owner = cluster.owner(&key);
    let second = put(interim_owner, "second").await.unwrap().unwrap();
    // Create a lease, so that the first write is still waiting for it to expire when the slot and its records return.
    make_hot(&cluster, &key, &[(0..3).find(|index| *index != interim_owner).unwrap()]).await;
    cluster.settle_with_states(&[]).await;
    cluster.disks[3].hold_appends(false);
    let first = first.await.unwrap().unwrap();
    assert!(first > second);
    cluster.flush(&[0, 1, 2, 3]).await;
    assert_eq!(cluster.table.row(&key).as_deref(), Some("first"));
    cluster.assert_read(0..4, &key, "first").await;
}

/// A store that applies writes immediately, but delays the response to the first write until notified.
#[derive(Default)]
struct DelayedAckStore {
    table: FakeTable,
    has_written: AtomicBool,
    release_ack: Notify,
}

impl Store for DelayedAckStore {
    fn update(&self, update: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(async move {
            let is_first = !self.has_written.swap(true, Relaxed);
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
    let store = Arc::new(DelayedAckStore::default());
    let nodes = writing_through(Cluster::of(3), GroupConfig::default(), Arc::new(store.table.clone()), store.clone());
    let cluster = nodes.table(&store.table).start().await;
    let key = cluster.key_owned_by(0);
    let first = cluster.spawn_put(0, &key, "first");
    cluster.table.wait_for_writes(1).await;
    cluster.pause(0);
    cluster.set_views(&[1, 2], &[1, 2]);
    sleep(3 * SECOND).await;
    cluster.put(1, &key, "second").await.unwrap();
    cluster.set_views(&[1, 2], &[0, 1, 2]);
    cluster.resume(0);
    sleep(Duration::from_millis(500)).await;
    cluster.wait_until_settled().await;
    store.release_ack.notify_one();
    // The caller has given up by now.
    drop(first.await.unwrap());
    run_ready_tasks().await;
    assert_eq!(cluster.table.row(&key).as_deref(), Some("second"));
    cluster.assert_read(0..3, &key, "second").await;
}

/// An indeterminate write may still reach the origin after the slot has moved, so the new owner must not cache the key
/// yet (P3).
#[tokio::test(start_paused = true)]
async fn new_owner_does_not_cache_a_key_after_an_indeterminate_write() {
    for is_in_flight in [false, true] {
        let (cluster, key) = before_join().await;
        cluster.table.set(&key, "old");
        cluster.table.set_write_mode(FakeWriteMode::Defer);
        if is_in_flight {
            cluster.table.pause_writes();
        }
        let write = cluster.spawn_put(0, &key, "new");
        cluster.table.wait_for_writes(1).await;
        run_ready_tasks().await;
        join(&cluster).await;
        let start = Instant::now();
        cluster.table.allow_writes(1);
        assert_eq!(write.await.unwrap().unwrap_err().kind(), ErrorKind::Indeterminate);
        let answer = cluster.get(2, &key).await.unwrap();
        assert_eq!((text(&answer), was_stored(&answer)), ("old", false), "{is_in_flight}");
        cluster.table.apply_deferred();
        cluster.assert_read(0..3, &key, "new").await;
        sleep(HARD_TIMEOUT - start.elapsed()).await;
        assert!(was_stored(&cluster.get(2, &key).await.unwrap()), "{is_in_flight}: it is settled by now");
    }
}

/// The previous owner reports the outcome of its write to the new owner (C2, W3).
#[tokio::test(start_paused = true)]
async fn write_completed_after_its_slot_moved_is_not_repeated() {
    let (cluster, key) = before_join().await;
    let write = |index, value| spawn_put_once(&cluster, index, &key, value, Condition::Always);
    let first = write(0, "first");
    hold_write(&cluster, 1).await;
    join(&cluster).await;
    // One retry arrives during the write and one after it.
    let retry = write(2, "again");
    run_ready_tasks().await;
    cluster.table.allow_writes(3);
    assert_all_succeed([first, retry]).await;
    write(2, "and again").await.unwrap().unwrap();
    assert_eq!(cluster.table.row(&key).as_deref(), Some("first"));
    assert!(was_stored(&cluster.get(2, &key).await.unwrap()));
}

/// Ends a paused write after its owner has seen the join, but before the joiner has. Returns the key and its version
/// before the write.
async fn end_write_before_the_claim(mode: FakeWriteMode) -> (Cluster, String, Version) {
    let (cluster, key) = before_join().await;
    let before = cluster.put(0, &key, "before").await.unwrap().unwrap();
    cluster.table.set_write_mode(mode);
    let _write = cluster.spawn_put(0, &key, "new");
    hold_write(&cluster, 2).await;
    cluster.set_views(&[0], &[0, 1, 2]);
    cluster.table.allow_writes(1_000);
    run_ready_tasks().await;
    (cluster, key, before)
}

/// The claim finds no guard to inherit, and the previous owner's notification is still backing off.
#[tokio::test(start_paused = true)]
async fn write_that_ends_before_the_claim_does_not_hand_off_the_value_that_it_replaced() {
    let (cluster, key, before) = end_write_before_the_claim(FakeWriteMode::Apply).await;
    claim(&cluster).await;
    let conditional = cluster.groups[2].put(&key, Value::from("other"), None, Condition::IfVersion(before), TIMEOUT);
    assert_eq!(conditional.await.unwrap_err().kind(), ErrorKind::VersionMismatch);
    assert_eq!(cluster.table.row(&key).as_deref(), Some("new"));
}

#[tokio::test(start_paused = true)]
async fn uncertain_write_disables_caching_at_a_new_owner_that_claims_too_late_to_be_notified() {
    let (cluster, key, _) = end_write_before_the_claim(FakeWriteMode::Defer).await;
    sleep(HARD_TIMEOUT / 4).await;
    claim(&cluster).await;
    assert_eq!(text(&cluster.get(2, &key).await.unwrap()), "before");
    cluster.table.apply_deferred();
    assert_eq!(text(&cluster.get(2, &key).await.unwrap()), "new");
}

#[tokio::test(start_paused = true)]
async fn retry_queued_at_the_previous_owner_does_not_fail_on_its_own_first_attempt() {
    for is_claimed in [true, false] {
        let (cluster, key) = before_join().await;
        let attempts = [(); 2].map(|()| spawn_put_once(&cluster, 0, &key, "new", Condition::IfAbsent));
        hold_write(&cluster, 1).await;
        run_ready_tasks().await;
        cluster.set_views(&[0], &[0, 1, 2]);
        if is_claimed {
            claim(&cluster).await;
        }
        cluster.table.allow_writes(1_000);
        run_ready_tasks().await;
        claim(&cluster).await;
        assert_all_succeed(attempts).await;
    }
}

/// The recovery adopts the record with its idempotency key, so the repeated write is answered with that record.
#[tokio::test(start_paused = true)]
async fn idempotent_write_whose_slot_left_and_returned_keeps_its_record() {
    let cluster = Cluster::of(3).write_behind().start().await;
    let owner = cluster.owner("k");
    sleep(HARD_TIMEOUT).await;
    cluster.put(owner, "k", "old").await.unwrap();
    cluster.flush(&[owner]).await;
    // The write waits for a lease whose holder does not confirm its end.
    let holder = cluster.third_node("k");
    make_hot(&cluster, "k", &[holder]).await;
    let filter = cluster.withhold(holder, |call| matches!(call, ControlCall::Revoke { .. }));
    let put = spawn_put_once(&cluster, owner, "k", "new", Condition::Always);
    for states in [&[(owner, MemberState::Draining)][..], &[]] {
        run_ready_tasks().await;
        cluster.settle_with_states(states).await;
        sleep(Duration::from_millis(100)).await;
    }
    assert!(!put.is_finished());
    put.await.unwrap().unwrap();
    filter.disable();
    assert_eq!(cluster.read(owner, "k").await.as_deref(), Some("new"));
    cluster.flush(&[owner]).await;
    assert_eq!(cluster.table.row("k").as_deref(), Some("new"));
}

/// The only other member refuses the replica, because it has claimed the slot and fetched the record itself.
#[tokio::test(start_paused = true)]
async fn write_that_the_new_owner_has_recovered_is_not_reported_as_rejected() {
    let cluster = Cluster::of(2).write_behind().start().await;
    let owner = cluster.owner("k");
    cluster.put(owner, "k", "old").await.unwrap();
    let before = cluster.put(owner, "k", "before").await.unwrap().unwrap();
    cluster.hold(1 - owner);
    let put = cluster.spawn_put_if(owner, "k", "new", Condition::IfVersion(before), TIMEOUT);
    run_ready_tasks().await;
    cluster.set_states(&[(owner, MemberState::Draining)]);
    sleep(Duration::from_millis(100)).await;
    cluster.release(1 - owner);
    let result = put.await.unwrap().map_err(|error| error.kind());
    assert!(matches!(result, Ok(_) | Err(ErrorKind::Indeterminate)), "{result:?}");
    assert_eq!(cluster.read(1 - owner, "k").await.as_deref(), Some("new"));
}

/// A new member blocks all slots until it has said which of them it served.
#[tokio::test(start_paused = true)]
async fn conditional_write_succeeds_if_it_ends_while_its_slot_is_blocked() {
    let cluster = Cluster::of(3).write_behind().start().await;
    let key = placement_among(4).key_on(0, 1);
    let before = cluster.put(0, &key, "old").await.unwrap().unwrap();
    let put = cluster.spawn_put_if(0, &key, "new", Condition::IfVersion(before), TIMEOUT);
    hold_append(&cluster.disks[0]).await;
    let _silent_port = cluster.network.listen("n3:1".into());
    cluster.set_views(&[0], &[0, 1, 2, 3]);
    assert_eq!(cluster.owner(&key), 0);
    cluster.disks[0].hold_appends(false);
    put.await.unwrap().unwrap();
}

/// The new owner learns of the write from a notification that it refuses, and later gets the slot with the old value.
#[tokio::test(start_paused = true)]
async fn replay_drops_a_cached_value_that_the_write_may_not_have_replaced() {
    let (cluster, key) = before_join().await;
    cluster.put(0, &key, "old").await.unwrap();
    cluster.table.set(&key, "new");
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
    claim(&cluster).await;
    spawn_put_once(&cluster, 2, &key, "new", Condition::Always).await.unwrap().unwrap();
    assert_eq!(text(&cluster.get(2, &key).await.unwrap()), "new");
}

/// The first write ends after the slot has gone back, so nothing ends the guard that the joiner inherited for it.
#[tokio::test(start_paused = true)]
async fn inherited_guard_lasts_for_the_latest_write_that_a_claim_reported() {
    let (cluster, key) = before_join().await;
    let first = cluster.spawn_put(0, &key, "first");
    hold_write(&cluster, 1).await;
    cluster.settle_with_states(&[]).await;
    cluster.settle_with_states(&[(2, MemberState::Draining)]).await;
    cluster.table.allow_writes(1);
    first.await.unwrap().unwrap();
    sleep(HARD_TIMEOUT).await;
    let _second = cluster.spawn_put(0, &key, "second");
    cluster.table.wait_for_writes(2).await;
    cluster.settle_with_states(&[]).await;
    let get = cluster.spawn_get(2, &key);
    sleep(HARD_TIMEOUT * 2 / 3).await;
    cluster.table.allow_writes(1);
    assert_eq!(text(&get.await.unwrap().unwrap()), "second");
}

#[tokio::test(start_paused = true)]
async fn write_that_is_too_large_to_cache_is_not_undone_by_the_handoff() {
    let (cluster, key) = before_join_with(GroupConfig { capacity_bytes: 1 << 20, ..GroupConfig::default() }).await;
    cluster.put(0, &key, "old").await.unwrap();
    claim(&cluster).await;
    let large = Value::from(vec![b'x'; 2 << 20]);
    cluster.groups[2].put(&key, large.clone(), None, Condition::Always, TIMEOUT).await.unwrap();
    assert_eq!(cluster.get(2, &key).await.unwrap().value, Some(large));
}

/// A later recovery would apply the write long after its deadline.
#[tokio::test(start_paused = true)]
async fn record_that_the_new_owner_missed_is_dropped_if_the_repeated_write_fails() {
    let cluster = Cluster::of(3).discovery(Discovery::Static).write_behind().start().await;
    let owner = cluster.owner("k");
    cluster.put(owner, "k", "old").await.unwrap();
    let put = cluster.spawn_put(owner, "k", "new");
    hold_append(&cluster.disks[owner]).await;
    cluster.set_states(&[(owner, MemberState::Draining)]);
    sleep(Duration::from_millis(300)).await;
    cluster.block(cluster.owner("k"));
    cluster.disks[owner].hold_appends(false);
    assert_eq!(put.await.unwrap().unwrap_err().kind(), ErrorKind::Indeterminate);
    // The repeat outlasts its caller, because it waits for a failover (W8).
    wait_until(2 * SECOND, || !cluster.holders("k").contains(&(owner, Holder::Owner))).await;
}

/// The notification of the first write is still backing off when the slot returns with the guard of a second one.
#[tokio::test(start_paused = true)]
async fn late_notification_does_not_end_the_guard_of_another_write() {
    for hot_lease in [GroupConfig::default().hot_lease, Duration::ZERO] {
        let config = GroupConfig { hard_timeout: HARD_TIMEOUT, hot_lease, ..GroupConfig::default() };
        let (cluster, key) = before_join_with(config).await;
        let _first = cluster.spawn_put(0, &key, "first");
        hold_write(&cluster, 1).await;
        cluster.set_views(&[0], &[0, 1, 2]);
        cluster.table.allow_writes(1);
        sleep(Duration::from_millis(150)).await;
        cluster.settle_with_states(&[]).await;
        let _second = cluster.spawn_put(2, &key, "second");
        cluster.table.wait_for_writes(2).await;
        cluster.settle_with_states(&[(2, MemberState::Draining)]).await;
        let get = cluster.spawn_get(0, &key);
        sleep(Duration::from_secs(1)).await;
        cluster.table.allow_writes(1);
        assert_eq!(text(&get.await.unwrap().unwrap()), "second", "{hot_lease:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn idempotency_results_of_a_busy_group_crowd_out_neither_guards_nor_newer_results() {
    let (cluster, _) = before_join().await;
    let joined = placement_among(3);
    // The key is too long for the room that the results leave.
    let key = (0..).map(|number| format!("{number:0500}")).find(|key| joined.roles(key) == [2, 0, 1]).unwrap();
    let busy = cluster.nodes.iter().map(|node| node.open_group("a", GroupConfig::default(), None).unwrap());
    let busy = busy.collect::<Vec<_>>().remove(0);
    for number in 0..12_000 {
        let idempotency_key = Some(format!("{number:0250}").into());
        let options = WriteOptions { idempotency_key, ..WriteOptions::default() };
        busy.write((number % 100).to_string(), WriteOp::Delete, options).await.unwrap();
    }
    sleep(Duration::from_millis(1)).await;
    let before = spawn_put_once(&cluster, 0, &key, "new", Condition::IfAbsent).await.unwrap().unwrap();
    let write = cluster.spawn_put(0, &key, "new");
    hold_write(&cluster, 2).await;
    cluster.settle_with_states(&[]).await;
    let conditional = cluster.spawn_put_if(2, &key, "other", Condition::IfVersion(before.unwrap()), TIMEOUT);
    assert_sees(&cluster, conditional, write, SECOND / 100).await;
    let retry = spawn_put_once(&cluster, 2, &key, "new", Condition::IfAbsent);
    assert_eq!(retry.await.unwrap().unwrap(), before);
}

/// The slot leaves and returns unclaimed, and its owner then yields to a third node.
#[tokio::test(start_paused = true)]
async fn guard_moves_with_a_redirect() {
    let (cluster, key) = before_join_with(GroupConfig::default()).await;
    let first = spawn_put_once(&cluster, 0, &key, "new", Condition::IfAbsent);
    hold_write(&cluster, 1).await;
    let claims = cluster.withhold(2, |call| matches!(call, ControlCall::Claim(_)));
    for states in [&[][..], &[JOINING]] {
        cluster.change_views(&[0], &cluster.members_with(states));
    }
    run_ready_tasks().await;
    claims.disable();
    cluster.settle_with_states(&[DRAINING, JOINING]).await;
    let second = cluster.spawn_put_if(1, &key, "second", Condition::IfAbsent, TIMEOUT);
    assert_sees(&cluster, second, first, 2 * SECOND).await;
}

/// The second write is queued behind the inherited guard when a later claim replaces that guard.
#[tokio::test(start_paused = true)]
async fn queued_write_does_not_pass_the_previous_owners_write_when_its_slot_leaves_and_returns() {
    let (cluster, key) = before_join().await;
    let first = spawn_put_once(&cluster, 0, &key, "new", Condition::IfAbsent);
    hold_write(&cluster, 1).await;
    cluster.settle_with_states(&[]).await;
    let second = cluster.spawn_put_if(2, &key, "second", Condition::IfAbsent, TIMEOUT);
    run_ready_tasks().await;
    cluster.settle_with_states(&[(2, MemberState::Draining)]).await;
    cluster.settle_with_states(&[]).await;
    assert_sees(&cluster, second, first, SECOND / 10).await;
}

/// A restarted node's clock runs ahead of the wall clock, which makes its entries seem to have no age.
#[tokio::test(start_paused = true)]
async fn value_loaded_during_a_late_claim_expires_after_a_lease_even_if_the_clock_is_ahead() {
    let (cluster, key) = before_join().await;
    cluster.table.set(&key, "old");
    cluster.nodes[2].identity().observe(timestamp_ahead(&cluster, 8_000)).unwrap();
    cluster.withhold(0, |call| matches!(call, ControlCall::Claim(_)));
    cluster.set_views(&[2], &[0, 1, 2]);
    assert_eq!(text(&cluster.get(2, &key).await.unwrap()), "old");
    cluster.put(0, &key, "new").await.unwrap();
    sleep(GroupConfig::default().hot_lease).await;
    assert_eq!(text(&cluster.get(2, &key).await.unwrap()), "new");
}

#[tokio::test(start_paused = true)]
async fn put_cannot_reuse_the_idempotency_key_of_an_invalidation() {
    let (cluster, key) = before_join().await;
    let options = WriteOptions { idempotency_key: Some("once".into()), ..WriteOptions::default() };
    cluster.groups[0].write(&key, WriteOp::Invalidate { ends_guard: false }, options).await.unwrap();
    let put = spawn_put_once(&cluster, 0, &key, "new", Condition::Always).await.unwrap();
    assert_eq!(put.unwrap_err().kind(), ErrorKind::IdempotencyKeyReused);
}

#[tokio::test(start_paused = true)]
async fn replay_leaves_the_version_of_a_later_put_valid() {
    let (cluster, key) = before_join().await;
    spawn_put_once(&cluster, 0, &key, "new", Condition::Always).await.unwrap().unwrap();
    let later = cluster.put(0, &key, "later").await.unwrap();
    spawn_put_once(&cluster, 0, &key, "new", Condition::Always).await.unwrap().unwrap();
    assert_eq!(cluster.get(0, &key).await.unwrap().version, later);
}

/// The slot leaves, returns and leaves again. Its next owner claims it from a node that never had it.
#[tokio::test(start_paused = true)]
async fn guard_is_found_on_a_node_that_gave_up_regaining_its_slot() {
    let (cluster, key) = before_join_with(GroupConfig { hot_lease: Duration::ZERO, ..GroupConfig::default() }).await;
    let first = spawn_put_once(&cluster, 0, &key, "new", Condition::IfAbsent);
    hold_write(&cluster, 1).await;
    cluster.set_views(&[0, 1], &[0, 1, 2]);
    cluster.change_views(&[0], &cluster.members_with(&[JOINING]));
    cluster.settle_with_states(&[DRAINING, JOINING]).await;
    let second = cluster.spawn_put_if(1, &key, "second", Condition::IfAbsent, TIMEOUT);
    assert_sees(&cluster, second, first, 2 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn last_attempt_of_a_write_goes_to_the_owner() {
    let cluster = Cluster::of(3).start().await;
    let owner = cluster.owner("k");
    let others: Vec<usize> = (0..3).filter(|index| *index != owner).collect();
    cluster.set_views(&[owner], &others);
    let agree_after_five_attempts = async {
        sleep(Duration::from_millis(450)).await;
        cluster.set_views(&[owner], &[0, 1, 2]);
    };
    tokio::join!(cluster.put(others[0], "k", "v"), agree_after_five_attempts).0.unwrap();
}
