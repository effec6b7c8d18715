//! Puts and deletes through the owner.

use std::sync::atomic::{AtomicU32, AtomicU64};

use larder_core::{Moment, group::WriteOptions, peer::WriteOp};

use crate::*;

/// Asserts that every node sees each put with its version, and passes its value to `check`.
pub(super) async fn put_through_each_node(cluster: &Cluster, check: impl Fn(&str)) {
    let mut last = None;
    for (index, value) in ["one", "two", "three"].into_iter().enumerate() {
        let version = cluster.put(index, "k", value).await.unwrap().unwrap();
        assert!(Some(version) > last);
        last = Some(version);
        check(value);
        for reader in 0..3 {
            let answer = cluster.get(reader, "k").await.unwrap();
            assert_eq!((text(&answer), answer.version), (value, Some(version)));
        }
    }
}

pub(super) async fn assert_delete_is_visible(cluster: &Cluster) {
    cluster.delete(0, "k").await.unwrap();
    for reader in 0..3 {
        assert_eq!(cluster.read(reader, "k").await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn put_on_any_node_is_visible_on_every_node() {
    let cluster = Cluster::of(3).start().await;
    put_through_each_node(&cluster, |_| ()).await;
    assert_delete_is_visible(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn conditional_writes_succeed_only_if_the_condition_holds() {
    let cluster = Cluster::of(3).start().await;
    let group = &cluster.groups[0];
    let put_if = |condition| group.put("k", Value::from("x"), None, condition, TIMEOUT);
    let first = put_if(Condition::IfAbsent).await.unwrap().unwrap();
    assert_eq!(put_if(Condition::IfAbsent).await.unwrap_err().kind(), ErrorKind::VersionMismatch);
    let second = put_if(Condition::IfVersion(first)).await.unwrap().unwrap();
    assert_eq!(put_if(Condition::IfVersion(first)).await.unwrap_err().kind(), ErrorKind::VersionMismatch);
    let delete_if = |condition| group.delete("k", condition, TIMEOUT);
    assert_eq!(delete_if(Condition::IfVersion(first)).await.unwrap_err().kind(), ErrorKind::VersionMismatch);
    delete_if(Condition::IfVersion(second)).await.unwrap();
    assert_eq!(cluster.get(1, "k").await.unwrap().value, None);
}

#[tokio::test(start_paused = true)]
async fn rejected_put_evicts_nothing() {
    const CAPACITY: usize = 1 << 20;
    const LEN: usize = CAPACITY / 10;
    let config = GroupConfig { capacity_bytes: CAPACITY as u64, ..GroupConfig::default() };
    let cluster = Cluster::of(1).config(&config).start().await;
    let group = &cluster.groups[0];
    let put =
        async |key: &str, len, condition| group.put(key, Value::from(vec![7; len]), None, condition, TIMEOUT).await;
    let keys = numbered_keys(7);
    for key in &keys {
        put(key, LEN, Condition::Always).await.unwrap();
    }
    let too_large = put("k0", 2 * CAPACITY, Condition::Always).await.unwrap_err();
    assert_eq!(too_large.kind(), ErrorKind::TooLarge);
    let mismatch = put("k0", CAPACITY * 3 / 4, Condition::IfAbsent).await.unwrap_err();
    assert_eq!(mismatch.kind(), ErrorKind::VersionMismatch);
    for key in &keys {
        assert_eq!(cluster.get(0, key).await.unwrap().value.map(|value| value.len()), Some(LEN), "{key}");
    }
    // The condition is evaluated before entries are evicted to make room for the value.
    let version = cluster.get(0, "k0").await.unwrap().version.unwrap();
    put("k0", CAPACITY * 3 / 4, Condition::IfVersion(version)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn value_expires_after_the_ttl_of_its_put() {
    let cluster = Cluster::of(1).start().await;
    let ttl = Some(Duration::from_secs(3));
    cluster.groups[0].put("k", Value::from("x"), ttl, Condition::Always, TIMEOUT).await.unwrap();
    assert_eq!(cluster.get(0, "k").await.unwrap().ttl_left, ttl);
    advance(Duration::from_secs(3)).await;
    assert_eq!(cluster.get(0, "k").await.unwrap().value, None);
    cluster.groups[0].put("k", Value::from("y"), None, Condition::IfAbsent, TIMEOUT).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn write_to_a_dead_owner_fails_as_unreachable() {
    let cluster = Cluster::of(3).discovery(Discovery::Static).start().await;
    let [owner, other, _] = cluster.roles("k");
    cluster.crash(owner);
    assert_eq!(cluster.put(other, "k", "x").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    let get = cluster.get(other, "k").await;
    assert_eq!(get.unwrap_err().kind(), ErrorKind::OwnerUnreachable, "no origin, no stand-in");
}

#[tokio::test(start_paused = true)]
async fn read_only_group_rejects_puts_and_delete_drops_cached_copies() {
    let cluster = Cluster::of(3).loading().start().await;
    let put = cluster.put(0, "k", "x").await;
    assert_eq!(put.unwrap_err().kind(), ErrorKind::ReadOnly);
    cluster.get(0, "k").await.unwrap();
    cluster.origin.change("k");
    cluster.delete(0, "k").await.unwrap();
    cluster.assert_read(0..3, "k", "k=1").await;
}

/// A load that is in flight when its key is deleted must not cache the old value again.
#[tokio::test(start_paused = true)]
async fn load_racing_with_a_delete_is_neither_cached_nor_joined() {
    let cluster = Cluster::of(3).loading().start().await;
    let owner = cluster.owner("k");
    let early = get_at_gate(&cluster, owner, "k").await;
    cluster.origin.change("k");
    cluster.delete(owner, "k").await.unwrap();
    let late: Vec<_> = (0..3).map(|index| cluster.spawn_get(index, "k")).collect();
    cluster.origin.wait_for_requests(2).await;
    cluster.origin.let_through(1);
    assert_eq!(text(&early.await.unwrap().unwrap()), "k=0", "it asked before the delete");
    assert!(cluster.groups[owner].get_now(b"k").is_none());
    cluster.origin.let_through(1);
    assert_all_return(late, "k=1").await;
    assert_eq!((cluster.origin.loads("k"), cluster.origin.in_flight_max()), (2, 2));
}

/// Each delete detaches the key's load, but the owner never runs more than two loads of a key at a time (I1).
#[tokio::test(start_paused = true)]
async fn at_most_two_loads_per_key_are_in_flight() {
    let cluster = Cluster::of(1).loading().start().await;
    cluster.origin.close_gate();
    let mut gets = Vec::new();
    for _ in 0..10 {
        gets.push(cluster.spawn_get(0, "k"));
        run_ready_tasks().await;
        cluster.delete(0, "k").await.unwrap();
    }
    assert_eq!(cluster.origin.requests(), 2);
    cluster.origin.let_through(10);
    assert_all_succeed(gets).await;
    assert_eq!(cluster.origin.in_flight_max(), 2);
}

/// For each quorum, a pause after which a node must assume that another one has taken over (A1, Q1).
const PAUSES: [(usize, Duration); 2] = [(1, SECOND), (2, Duration::from_millis(2_500))];

/// The first lookup misses because the owner is unsure whether it still owns the slot. Ownership is confirmed before
/// the load, so the owner must check the store again.
#[tokio::test(start_paused = true)]
async fn store_is_checked_again_after_ownership_is_confirmed() {
    for (min_members, pause) in PAUSES {
        let (cluster, clock) = with_jumping_clock(min_members, pause).await;
        let owner = cluster.owner("k");
        clock.jump();
        let group = &cluster.groups[owner];
        assert!(group.get_now(b"k").is_none(), "another node may have taken over");
        // A get of another key makes the node confirm its ownership.
        let other = cluster.key_owned_by(owner);
        assert_eq!(cluster.get(owner, &other).await.unwrap().value, None);
        assert_eq!(text(&group.fetch(b"k", TIMEOUT).await.unwrap()), "v");
    }
}

/// A clock that jumps ahead after a set number of reads, to simulate a process pause.
#[derive(Default)]
struct JumpingClock {
    clock: TokioClock,
    jump_ms: u64,
    ahead_ms: AtomicU64,
    reads_left: AtomicU32,
}

impl JumpingClock {
    fn jump(&self) {
        self.ahead_ms.fetch_add(self.jump_ms, Relaxed);
    }
}

impl Clock for JumpingClock {
    fn now(&self) -> Moment {
        if self.reads_left.fetch_sub(1, Relaxed) == 1 {
            self.jump();
        }
        self.clock.now() + Duration::from_millis(self.ahead_ms.load(Relaxed))
    }

    fn wall_ms(&self) -> u64 {
        self.clock.wall_ms() + self.ahead_ms.load(Relaxed)
    }
}

/// Starts two nodes that share the returned clock, and puts `v` under `k`.
async fn with_jumping_clock(min_members: usize, pause: Duration) -> (Cluster, Arc<JumpingClock>) {
    let clock = Arc::new(JumpingClock { jump_ms: pause.as_millis() as u64, ..JumpingClock::default() });
    let cluster = Cluster::of(2).min_members(min_members).clock(clock.clone()).start().await;
    cluster.put(0, "k", "v").await.unwrap();
    (cluster, clock)
}

/// Simulates one pause before the get and a second pause at each clock read in turn.
#[tokio::test(start_paused = true)]
async fn get_finds_the_value_wherever_the_node_is_paused() {
    for (min_members, pause) in PAUSES {
        let (cluster, clock) = with_jumping_clock(min_members, pause).await;
        for reads in 1..100 {
            for group in &cluster.groups {
                clock.jump();
                clock.reads_left.store(reads, Relaxed);
                let answer = group.get("k", 2 * TIMEOUT).await.unwrap();
                assert!(answer.value.is_some(), "paused at clock read {reads} with {min_members}");
                clock.reads_left.store(u32::MAX, Relaxed);
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// A clock that yields the thread on every read, to provoke more interleavings.
struct YieldingClock(TokioClock);

impl Clock for YieldingClock {
    fn now(&self) -> Moment {
        std::thread::yield_now();
        self.0.now()
    }

    fn wall_ms(&self) -> u64 {
        self.0.wall_ms()
    }
}

/// A retry queues behind the original write and runs on another thread as soon as that write ends.
#[tokio::test]
async fn idempotent_write_from_several_threads_is_applied_once() {
    let config = GroupConfig { hot_lease: Duration::ZERO, ..GroupConfig::default() };
    let cluster = Cluster::of(1).config(&config).clock(Arc::new(YieldingClock(TokioClock::new()))).start().await;
    let write_all = |group: Group| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let write = |number: u32| {
            let options = WriteOptions { idempotency_key: Some(number.to_string().into()), ..WriteOptions::default() };
            runtime.block_on(group.write("k", WriteOp::Delete, options)).unwrap()
        };
        (0..100).map(write).collect::<Vec<_>>()
    };
    let mut threads = tokio::task::JoinSet::new();
    for group in vec![cluster.groups[0].clone(); 4] {
        threads.spawn_blocking(move || write_all(group));
    }
    let versions = threads.join_all().await;
    assert!(versions.iter().all(|thread_versions| *thread_versions == versions[0]));
}

#[tokio::test(start_paused = true)]
async fn write_reaches_an_owner_that_has_just_come_back() {
    let cluster = Cluster::of(3).discovery(Discovery::Static).start().await;
    let (owner, other) = (cluster.owner("k"), cluster.stand_in("k"));
    // Otherwise the write would outwait the backoff (W8).
    cluster.nodes[other].set_failover_wait(Duration::ZERO);
    for round in (0..100).step_by(5) {
        cluster.block(owner);
        // Each round ends at another point of the owner's backoff.
        for _ in 0..200 + round {
            cluster.get(other, "k").await.unwrap_err();
            sleep(Duration::from_millis(7)).await;
        }
        cluster.reconnect(owner);
        cluster.delete(other, "k").await.unwrap();
    }
}
