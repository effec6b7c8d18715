//! Puts and deletes through the owner.

use std::time::Duration;

use std::sync::{
    Arc,
    atomic::{AtomicU32, AtomicU64, Ordering},
};

use larder_core::{
    Clock, ErrorKind, GroupConfig, Moment, Node, Value,
    peer::Condition,
    testing::{clock::TokioClock, fake_peer::FakeNetwork, origin::FakeOrigin},
};
use tokio::time::sleep;

use crate::{Cluster, TIMEOUT, assert_all_return, members, moving::handoff, names, text};

#[tokio::test(start_paused = true)]
async fn put_on_any_node_is_visible_on_every_node() {
    let cluster = Cluster::of(3).start().await;
    let mut last = None;
    for (index, value) in ["one", "two", "three"].into_iter().enumerate() {
        let version = cluster.put(index, "k", value).await.unwrap().unwrap();
        assert!(Some(version) > last);
        last = Some(version);
        for reader in 0..3 {
            let answer = cluster.get(reader, "k").await.unwrap();
            assert_eq!((text(&answer), answer.version), (value, Some(version)));
        }
    }
    cluster.groups[0].delete("k", Condition::Always, TIMEOUT).await.unwrap();
    for reader in 0..3 {
        assert_eq!(cluster.get(reader, "k").await.unwrap().value, None);
    }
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
    let cluster = Cluster::start(1, &config, FakeOrigin::new(1), None);
    let group = &cluster.groups[0];
    let put =
        async |key: &str, len, condition| group.put(key, Value::from(vec![7; len]), None, condition, TIMEOUT).await;
    let keys: Vec<String> = (0..7).map(|number| format!("k{number}")).collect();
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
    tokio::time::advance(Duration::from_secs(3)).await;
    assert_eq!(cluster.get(0, "k").await.unwrap().value, None);
    cluster.groups[0].put("k", Value::from("y"), None, Condition::IfAbsent, TIMEOUT).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn write_to_a_dead_owner_fails_as_unreachable() {
    let cluster = Cluster::of(2).start().await;
    let owner = cluster.owner("k");
    cluster.block(owner);
    let put = cluster.put(1 - owner, "k", "x").await;
    assert_eq!(put.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    assert_eq!(
        cluster.get(1 - owner, "k").await.unwrap_err().kind(),
        ErrorKind::OwnerUnreachable,
        "no origin, no stand-in"
    );
}

#[tokio::test(start_paused = true)]
async fn read_only_group_rejects_puts_and_delete_drops_cached_copies() {
    let cluster = Cluster::of(3).loading().start().await;
    let put = cluster.put(0, "k", "x").await;
    assert_eq!(put.unwrap_err().kind(), ErrorKind::ReadOnly);
    cluster.get(0, "k").await.unwrap();
    cluster.origin.change("k");
    cluster.groups[0].delete("k", Condition::Always, TIMEOUT).await.unwrap();
    cluster.assert_read(0..3, "k", "k=1").await;
}

/// A load that is in flight when its key is deleted must not cache the old value again.
#[tokio::test(start_paused = true)]
async fn load_racing_with_a_delete_is_neither_cached_nor_joined() {
    let cluster = Cluster::of(3).loading().start().await;
    let owner = cluster.owner("k");
    cluster.origin.close_gate();
    let early = cluster.spawn_get(owner, "k");
    cluster.origin.wait_for_requests(1).await;
    cluster.origin.change("k");
    cluster.groups[owner].delete("k", Condition::Always, TIMEOUT).await.unwrap();
    let late: Vec<_> = (0..3).map(|index| cluster.spawn_get(index, "k")).collect();
    cluster.origin.wait_for_requests(2).await;
    cluster.origin.let_through(1);
    assert_eq!(text(&early.await.unwrap().unwrap()), "k=0", "it asked before the delete");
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
        crate::run_ready_tasks().await;
        cluster.groups[0].delete("k", Condition::Always, TIMEOUT).await.unwrap();
    }
    assert_eq!(cluster.origin.requests(), 2);
    cluster.origin.let_through(10);
    for get in gets {
        get.await.unwrap().unwrap();
    }
    assert_eq!(cluster.origin.in_flight_max(), 2);
}

/// The first lookup misses because the owner is unsure whether it still owns the slot. Ownership is confirmed before
/// the load, so the owner must check the store again.
#[tokio::test(start_paused = true)]
async fn store_is_checked_again_after_ownership_is_confirmed() {
    let cluster = handoff::Cluster::of(4).joining(3).start().await;
    let owner = cluster.owner("k");
    cluster.put(0, "k", "v").await.unwrap();
    cluster.pause_tasks(owner);
    sleep(Duration::from_secs(1)).await;
    let group = &cluster.groups[owner];
    assert!(group.get_now(b"k").is_none(), "another node may have taken over");
    // A get of another key makes the node confirm its ownership.
    let other = cluster.key_owned_by(owner);
    assert_eq!(cluster.get(owner, &other).await.unwrap().value, None);
    assert_eq!(text(&group.fetch(b"k", TIMEOUT).await.unwrap()), "v");
}

/// A clock that jumps ahead after a set number of reads, to simulate a process pause.
struct JumpingClock {
    clock: TokioClock,
    ahead_ms: AtomicU64,
    reads_left: AtomicU32,
}

impl JumpingClock {
    /// Long enough that the node must assume another node may have taken over.
    const JUMP_MS: u64 = 1_000;

    fn jump(&self) {
        self.ahead_ms.fetch_add(Self::JUMP_MS, Ordering::Relaxed);
    }
}

impl Clock for JumpingClock {
    fn now(&self) -> Moment {
        if self.reads_left.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.jump();
        }
        self.clock.now() + Duration::from_millis(self.ahead_ms.load(Ordering::Relaxed))
    }

    fn wall_ms(&self) -> u64 {
        self.clock.wall_ms() + self.ahead_ms.load(Ordering::Relaxed)
    }
}

/// Simulates one pause before the get and a second pause at each clock read in turn.
#[tokio::test(start_paused = true)]
async fn get_finds_the_value_wherever_the_node_is_paused() {
    let clock = Arc::new(JumpingClock {
        clock: TokioClock::new(),
        ahead_ms: AtomicU64::new(0),
        reads_left: AtomicU32::new(u32::MAX),
    });
    let (names, open) = (names(2), |node: &Node| node.open_group("g", GroupConfig::default(), None));
    let (network, origin) = (FakeNetwork::with_claims(), FakeOrigin::new(1));
    let mut cluster = Cluster::with_clocks(&network, &names, origin, |_| members(&names), open, |_| clock.clone());
    cluster.resume_all_tasks();
    cluster.put(0, "k", "v").await.unwrap();
    for reads in 1..100 {
        for group in &cluster.groups {
            clock.jump();
            clock.reads_left.store(reads, Ordering::Relaxed);
            let answer = group.get("k", TIMEOUT).await.unwrap();
            assert!(answer.value.is_some(), "paused at clock read {reads}");
            clock.reads_left.store(u32::MAX, Ordering::Relaxed);
            sleep(Duration::from_millis(100)).await;
        }
    }
}

/// A clock that yields the thread on every read, to provoke more interleavings.
struct YieldingClock(TokioClock);

impl Clock for YieldingClock {
    fn now(&self) -> larder_core::Moment {
        std::thread::yield_now();
        self.0.now()
    }

    fn wall_ms(&self) -> u64 {
        self.0.wall_ms()
    }
}

/// A retry queues behind the original write and runs on another thread as soon as that write ends.
#[test]
fn idempotent_write_from_several_threads_is_applied_once() {
    let clock = Arc::new(YieldingClock(TokioClock::new()));
    let open = |node: &Node| node.open_group("g", GroupConfig::default(), None);
    let (network, names) = (FakeNetwork::default(), names(1));
    let cluster =
        Cluster::with_clocks(&network, &names, FakeOrigin::new(1), |_| members(&names), open, |_| clock.clone());
    let write_all = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let write = |number: u32| {
            let options = larder_core::group::WriteOptions {
                idempotency_key: Some(number.to_string().into()),
                ..Default::default()
            };
            runtime.block_on(cluster.groups[0].write("k", larder_core::peer::WriteOp::Delete, options)).unwrap()
        };
        (0..100).map(write).collect::<Vec<_>>()
    };
    let versions =
        std::thread::scope(|scope| [(); 4].map(|()| scope.spawn(write_all)).map(|thread| thread.join().unwrap()));
    assert!(versions.iter().all(|thread_versions| *thread_versions == versions[0]));
}

#[tokio::test(start_paused = true)]
async fn write_reaches_an_owner_that_has_just_come_back() {
    let cluster = Cluster::of(2).start().await;
    let (owner, other) = (cluster.owner("k"), cluster.stand_in("k"));
    for round in 0..100 {
        cluster.block(owner);
        // Each round ends at another point of the owner's backoff.
        for _ in 0..200 + round {
            cluster.get(other, "k").await.unwrap_err();
            sleep(Duration::from_millis(7)).await;
        }
        cluster.reconnect(owner);
        cluster.groups[other].delete("k", Condition::Always, TIMEOUT).await.unwrap();
    }
}
