//! Strongly consistent groups: a node serves requests only while it holds a proof of authority (A2, C6).

mod handoffs;
mod writes;

use std::{
    future::ready,
    sync::atomic::{AtomicBool, Ordering},
};

use futures_util::future::BoxFuture;
use larder_core::{
    ErrorKind, Found, LoadError, LoadRequest, Loaded, LockService, MemberState, Membership, Outcome, PeerService,
    Proof, Value, Version,
    claim::{ControlCall, ControlMessage, ControlReply},
    group::{Consistency, WriteOptions},
    lock::{Acquired, ClusterLocks, LockName, LockRequest},
    peer::{Condition, PeerResponse, PeerWrite, ReceivedGet, WriteOp},
    store::{Mark, Tier},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::*;
use crate::writing::writes_across_views::write_through_with_new_joiner;

/// The registry's lease.
const LEASE_TTL: Duration = Duration::from_secs(5);

/// One node's connection to the registry, controlled by the test.
struct FakeRegistry {
    node: Node,
    members: watch::Sender<Members>,
    proofs: watch::Sender<Option<Proof>>,
    /// Whether a refresh by the node also produces a proof. Otherwise only the test issues proofs.
    proves_on_refresh: AtomicBool,
}

impl FakeRegistry {
    /// Issues a proof, as a successful read of all members would.
    fn prove(&self) {
        let (members, sent) = (self.members.borrow().clone(), self.node.clock().now());
        let until = sent + LEASE_TTL * 9 / 10;
        self.proofs.send_replace(Some(Proof { members, sent, until }));
    }
}

impl Membership for FakeRegistry {
    fn members(&self) -> watch::Receiver<Members> {
        self.members.subscribe()
    }

    fn authority(&self) -> Option<watch::Receiver<Option<Proof>>> {
        Some(self.proofs.subscribe())
    }

    fn look(&self) -> BoxFuture<'_, ()> {
        if self.proves_on_refresh.load(Ordering::Relaxed) {
            self.prove();
        }
        Box::pin(ready(()))
    }
}

struct StrongCluster {
    cluster: Cluster,
    memberships: Vec<Arc<FakeRegistry>>,
    rank: u64,
}

impl StrongCluster {
    /// Starts a write-through cluster of two serving nodes with valid proofs and one joining node.
    async fn start(table: &FakeTable) -> Self {
        Self::from_cluster(Cluster::of(3).write_through().table(table).config(&config()).start().await).await
    }

    /// Like [`Self::start`], but the group has no origin.
    async fn without_origin() -> Self {
        Self::from_cluster(Cluster::of(3).config(&config()).start().await).await
    }

    async fn from_cluster(cluster: Cluster) -> Self {
        let list = cluster.members_with(&[(2, MemberState::Joining)]);
        let strong = Self::follow(cluster, |_| list.clone());
        strong.prove_for(LEASE_TTL + Duration::from_secs(1), &[0, 1]).await;
        strong
    }

    /// Connects each node to a registry that starts with the given list, and has issued no proof.
    fn follow(mut cluster: Cluster, first_list: impl Fn(usize) -> Members) -> Self {
        let mut memberships = Vec::new();
        for (index, node) in cluster.nodes.iter().enumerate() {
            let (members, proofs) = (watch::Sender::new(first_list(index)), watch::Sender::new(None));
            let membership = Arc::new(FakeRegistry {
                node: node.clone(),
                members,
                proofs,
                proves_on_refresh: AtomicBool::new(false),
            });
            tokio::spawn(node.clone().follow(membership.clone()));
            cluster.claim_tasks.push(tokio::spawn(node.clone().claim_slots()).abort_handle());
            memberships.push(membership);
        }
        Self { cluster, memberships, rank: 0 }
    }

    fn prove(&self, index: usize) {
        self.memberships[index].prove();
    }

    /// From now on, issues a proof whenever a node refreshes its membership.
    fn prove_on_refresh(&self) {
        self.memberships.iter().for_each(|memberships| memberships.proves_on_refresh.store(true, Ordering::Relaxed));
    }

    /// Issues a proof to the listed nodes once per second until `time` has passed.
    async fn prove_for(&self, time: Duration, indexes: &[usize]) {
        let end = Instant::now() + time;
        loop {
            for index in indexes {
                self.prove(*index);
            }
            run_ready_tasks().await;
            if Instant::now() >= end {
                return;
            }
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Sends a new member list to the listed nodes.
    async fn publish_members(&mut self, list: Members, indexes: &[usize]) {
        self.rank += 1;
        for index in indexes {
            self.memberships[*index].members.send_replace(list.clone().ranked(self.rank));
        }
        sleep(Duration::from_millis(100)).await;
    }

    async fn put(&self, index: usize, key: &str, value: &str) -> Result<(), Error> {
        self.cluster.put(index, key, value).await.map(drop)
    }
}

/// Starts a write-through cluster. Also returns its table, and a key that node 0 owns.
async fn with_table() -> (StrongCluster, FakeTable, String) {
    let table = FakeTable::new();
    let strong = StrongCluster::start(&table).await;
    let key = strong.cluster.key_owned_by(0);
    (strong, table, key)
}

/// Starts a cluster without an origin, and puts `value` under a [moving key](moving_key), which it also returns.
async fn with_moving_value(value: &str) -> (StrongCluster, String) {
    let strong = StrongCluster::without_origin().await;
    let key = moving_key(&strong.cluster);
    strong.put(0, &key, value).await.unwrap();
    (strong, key)
}

fn config() -> GroupConfig {
    GroupConfig { consistency: Consistency::Strong, ..GroupConfig::default() }
}

/// Returns a key that moves from node 0 to node 2 when node 2 starts serving.
fn moving_key(cluster: &Cluster) -> String {
    let all = placement_among(3);
    (0..1_000).map(|n| format!("k{n}")).find(|key| cluster.owner(key) == 0 && all.owner(key) == 2).unwrap()
}

fn error_kind<T: std::fmt::Debug>(result: Result<T, Error>) -> ErrorKind {
    result.unwrap_err().kind()
}

#[tokio::test(start_paused = true)]
async fn nodes_with_a_proof_serve_reads_but_grant_no_leases() {
    let (strong, _, key) = with_table().await;
    strong.put(1, &key, "v").await.unwrap();
    for _ in 0..100 {
        let answer = strong.cluster.get(1, &key).await.unwrap();
        assert_eq!(text(&answer), "v");
        assert_ne!(answer.outcome, Outcome::Hit(Tier::Hot));
    }
    assert_eq!(strong.cluster.get(0, &key).await.unwrap().outcome, Outcome::Hit(Tier::Main));
}

/// A proof is valid for 0.9 times the registry's lease. After that, not even cached values are served (A2).
#[tokio::test(start_paused = true)]
async fn reads_and_writes_fail_without_a_proof() {
    let (strong, table, key) = with_table().await;
    strong.put(0, &key, "v").await.unwrap();
    sleep(LEASE_TTL * 9 / 10 - Duration::from_millis(1)).await;
    assert_eq!(text(&strong.cluster.get(0, &key).await.unwrap()), "v");
    sleep(Duration::from_millis(1)).await;
    for index in [0, 1] {
        assert_eq!(error_kind(strong.cluster.get(index, &key).await), ErrorKind::NoAuthority);
        assert_eq!(error_kind(strong.put(index, &key, "w").await), ErrorKind::NoAuthority);
    }
    assert_eq!(table.row(&key).as_deref(), Some("v"));
}

#[tokio::test(start_paused = true)]
async fn error_suspects_the_registry_only_while_there_is_no_valid_proof() {
    let (strong, _, key) = with_table().await;
    sleep(LEASE_TTL).await;
    let without_proof = strong.cluster.get(0, &key).await.unwrap_err();
    assert!(without_proof.message().contains("may be unavailable"), "{without_proof}");
    strong.prove(0);
    run_ready_tasks().await;
    let waiting = strong.cluster.get(0, &key).await.unwrap_err();
    assert!(waiting.message().contains("waits for up to lease_ttl") && !waiting.message().contains("unavailable"));
}

#[tokio::test(start_paused = true)]
async fn load_spanning_a_gap_in_proofs_is_not_returned_to_waiters() {
    let (strong, table, key) = with_table().await;
    table.set(&key, "old");
    table.pause_loads();
    let get = || {
        let (group, key) = (strong.cluster.groups[0].clone(), key.clone());
        tokio::spawn(async move { group.get(key, 4 * TIMEOUT).await })
    };
    let _early = get();
    table.wait_for_loads(1).await;
    sleep(LEASE_TTL * 91 / 100).await;
    // Simulate another node that takes over and acknowledges a write.
    table.set(&key, "new");
    let late = get();
    run_ready_tasks().await;
    // The node regains authority after one lease, while the load is still in flight.
    for wait in [LEASE_TTL / 2, LEASE_TTL / 2 + Duration::from_millis(50)] {
        strong.prove(0);
        sleep(wait).await;
    }
    strong.prove(0);
    run_ready_tasks().await;
    table.allow_loads(1_000);
    assert_eq!(text(&late.await.unwrap().unwrap()), "new");
}

/// Another node may have served the slot during the gap.
#[tokio::test(start_paused = true)]
async fn gap_in_proofs_drops_cached_values_and_blocks_reads_for_one_lease() {
    let (strong, table, key) = with_table().await;
    strong.put(0, &key, "old").await.unwrap();
    sleep(LEASE_TTL).await;
    table.set(&key, "new");
    strong.prove(0);
    run_ready_tasks().await;
    assert_eq!(error_kind(strong.cluster.get(0, &key).await), ErrorKind::NoAuthority, "too soon");
    strong.prove_for(LEASE_TTL + Duration::from_secs(1), &[0]).await;
    assert_eq!(text(&strong.cluster.get(0, &key).await.unwrap()), "new");
}

/// If the previous owner releases a slot with a valid proof, the claimer need not wait for a lease (C6).
#[tokio::test(start_paused = true)]
async fn slot_released_with_a_proof_is_served_after_the_next_proof() {
    let table = FakeTable::new();
    let mut strong = StrongCluster::start(&table).await;
    let all = strong.cluster.members_with(&[]);
    let target = Cluster::of(3).write_through().table(&table).start().await;
    let key = target.key_owned_by(2);
    strong.put(0, &key, "v").await.unwrap();
    strong.prove_for(Duration::ZERO, &[0, 1, 2]).await;
    strong.publish_members(all, &[0, 1, 2]).await;
    strong.prove_for(Duration::from_secs(1), &[0, 1]).await;
    assert_eq!(error_kind(strong.cluster.get(2, &key).await), ErrorKind::NoAuthority, "it has no proof of this view");
    let start = Instant::now();
    strong.prove_for(Duration::from_secs(1), &[0, 1, 2]).await;
    let since_start = start.elapsed();
    // This is the node's first proof of the view, and its earlier proof may have expired.
    strong.prove_for(LEASE_TTL, &[0, 1, 2]).await;
    for index in 0..3 {
        assert_eq!(text(&strong.cluster.get(index, &key).await.unwrap()), "v", "at {index} after {since_start:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn lock_request_fetches_the_proof_for_a_slot_that_has_just_moved() {
    let mut strong = StrongCluster::start(&FakeTable::new()).await;
    strong.cluster.nodes.iter().for_each(Node::vouch_for_locks);
    strong.prove_for(LEASE_TTL * 2, &[0, 1, 2]).await;
    strong.publish_members(strong.cluster.members_with(&[]), &[0, 1, 2]).await;
    strong.prove_on_refresh();
    let node = &strong.cluster.nodes[2];
    let mut names = (0..1_000).map(|number| LockName::new(format!("lock {number}")).unwrap());
    let name = names.find(|name| node.lock_owner(name).as_ref() == Some(node.name())).unwrap();
    let request = LockRequest::new(name, Duration::from_secs(1), Duration::ZERO).unwrap();
    assert!(matches!(ClusterLocks::new(node.clone(), || Ok(1)).acquire(request).await.unwrap(), Acquired::Granted(_)));
}

/// A node that releases a slot has usually received the new view, but no proof of it yet. Its last proof of the old
/// view counts until it expires. Proofs of a view in which another node owns the slot do not count (C6).
#[tokio::test(start_paused = true)]
async fn last_proof_of_the_previous_owner_counts_until_it_expires() {
    let table = FakeTable::new();
    let target = Cluster::of(3).write_through().table(&table).start().await;
    let key = target.key_owned_by(2);
    for (head_start, is_waited_for) in [(Duration::ZERO, false), (LEASE_TTL, true)] {
        let mut strong = StrongCluster::start(&table).await;
        let all = strong.cluster.members_with(&[]);
        strong.put(0, &key, "v").await.unwrap();
        strong.prove_for(LEASE_TTL, &[0, 1, 2]).await;
        strong.publish_members(all.clone(), &[0, 1]).await;
        strong.prove_for(head_start, &[0, 1, 2]).await;
        strong.publish_members(all, &[2]).await;
        strong.prove_for(Duration::from_secs(1), &[2]).await;
        let result = strong.cluster.get(2, &key).await;
        assert_eq!(result.is_err_and(|error| error.kind() == ErrorKind::NoAuthority), is_waited_for);
        strong.prove_for(LEASE_TTL, &[0, 1, 2]).await;
        assert_eq!(text(&strong.cluster.get(2, &key).await.unwrap()), "v");
    }
}

/// A partitioned owner may serve until its proof expires, so no other node may serve before then (C6).
#[tokio::test(start_paused = true)]
async fn new_owner_waits_for_the_proof_of_a_partitioned_owner_to_expire() {
    let table = FakeTable::new();
    let mut strong = StrongCluster::start(&table).await;
    let (key, start) = (strong.cluster.key_owned_by(0), Instant::now());
    strong.put(0, &key, "old").await.unwrap();
    strong.prove_for(Duration::ZERO, &[0, 1]).await;
    strong.cluster.hold(0);
    let with_joiner = strong.cluster.members_with(&[(2, MemberState::Joining)]);
    strong.publish_members(without(&with_joiner, "n0"), &[1, 2]).await;
    let (mut last_by_old, mut first_by_new) = (None, None);
    while start.elapsed() < 3 * LEASE_TTL {
        strong.prove_for(Duration::ZERO, &[1]).await;
        let short_timeout = Duration::from_millis(10);
        if strong.cluster.groups[0].get(&key, short_timeout).await.is_ok() {
            last_by_old = Some(Instant::now());
        }
        let put = strong.cluster.groups[1].put(&key, Value::from("new"), None, Condition::Always, short_timeout).await;
        if put.is_ok() {
            first_by_new.get_or_insert_with(Instant::now);
        }
        sleep(Duration::from_millis(250)).await;
    }
    let (last_by_old, first_by_new) = (last_by_old.unwrap(), first_by_new.unwrap());
    assert!(last_by_old < first_by_new, "{:?} {:?}", last_by_old - start, first_by_new - start);
    assert_eq!(table.row(&key).as_deref(), Some("new"));
}

/// A node that missed both its removal and the claim does not know which locks other nodes granted, so it must wait
/// (C4).
#[tokio::test(start_paused = true)]
async fn node_delays_granting_locks_after_a_long_gap_in_proofs() {
    let table = FakeTable::new();
    // A peer without a gap has seen every run, so its ledger lets a survey end the wait (X2).
    for (gap_secs, without_gap, is_refused) in [(40, &[][..], false), (61, &[], true), (61, &[1], false)] {
        let strong = StrongCluster::start(&table).await;
        let node = &strong.cluster.nodes[0];
        node.vouch_for_locks();
        let locks = ClusterLocks::new(node.clone(), || Ok(1));
        let names = (0..).map(|number| LockName::new(format!("lock {number}")).unwrap());
        let name = names.into_iter().find(|name| node.lock_owner(name).as_ref() == Some(node.name())).unwrap();
        let request = LockRequest::new(name, Duration::from_secs(1), Duration::ZERO).unwrap();
        assert!(matches!(locks.acquire(request.clone()).await.unwrap(), Acquired::Granted(_)));
        strong.prove_for(Duration::from_secs(gap_secs), without_gap).await;
        // Long enough for a survey.
        strong.prove_for(LEASE_TTL * 4, &[0, 1]).await;
        let acquired = locks.acquire(request.clone()).await;
        assert_eq!(acquired.is_err_and(|error| error.kind() == ErrorKind::NoAuthority), is_refused, "{gap_secs}");
        strong.prove_for(Duration::from_secs(60), &[0, 1]).await;
        assert!(matches!(locks.acquire(request).await.unwrap(), Acquired::Granted(_)));
    }
}

/// The owner is only silent, but the registry has removed it, so its proof ends (X2).
#[tokio::test(start_paused = true)]
async fn locks_of_an_owner_without_a_proof_return_early() {
    let cluster = Cluster::of(2).config(&config()).start().await;
    cluster.nodes.iter().for_each(Node::vouch_for_locks);
    let strong = StrongCluster::follow(cluster, |_| listed(&[0, 1]));
    strong.prove_for(Duration::from_secs(70), &[0, 1]).await;
    let nodes = &strong.cluster.nodes;
    let mut lock_names = (0..).map(|number| LockName::new(format!("lock {number}")).unwrap());
    let name = lock_names.find(|name| nodes[1].lock_owner(name).as_ref() == Some(nodes[1].name())).unwrap();
    let request = LockRequest::new(name, Duration::from_secs(8), Duration::ZERO).unwrap();
    let acquire = async |index: usize, token| {
        let locks = ClusterLocks::new(nodes[index].clone(), move || Ok(token));
        matches!(locks.acquire(request.clone()).await, Ok(Acquired::Granted(_)))
    };
    assert!(acquire(1, 1).await);
    strong.cluster.block(1);
    strong.memberships[0].members.send_replace(listed(&[0]));
    // The owner may renew the lock for as long as its proof lasts.
    strong.prove_for(LEASE_TTL + Duration::from_secs(7), &[0]).await;
    assert!(!acquire(0, 2).await);
    strong.prove_for(Duration::from_secs(6), &[0]).await;
    assert!(acquire(0, 3).await);
}

/// The joiner can't trust the list of locks in such a release, but every node that can have granted one answers (X2).
#[tokio::test(start_paused = true)]
async fn locks_of_a_slot_that_was_released_without_a_proof_return_after_their_ttl() {
    let mut strong = StrongCluster::without_origin().await;
    strong.prove_for(Duration::from_secs(70), &[0, 1, 2]).await;
    let (nodes, all) = (strong.cluster.nodes.clone(), Cluster::of(3).start().await);
    let moves_to_joiner = |name: &LockName| {
        nodes[0].lock_owner(name).as_deref() == Some("n0") && all.nodes[0].lock_owner(name).as_deref() == Some("n2")
    };
    let name = (0..).map(|number| LockName::new(format!("lock {number}")).unwrap()).find(moves_to_joiner).unwrap();
    let request = LockRequest::new(name, Duration::from_secs(30), Duration::ZERO).unwrap();
    let acquire = async |index: usize, token| {
        let locks = ClusterLocks::new(nodes[index].clone(), move || Ok(token));
        matches!(locks.acquire(request.clone()).await, Ok(Acquired::Granted(_)))
    };
    assert!(acquire(0, 1).await);
    strong.prove_for(LEASE_TTL, &[1, 2]).await;
    strong.publish_members(strong.cluster.members_with(&[]), &[0, 1, 2]).await;
    strong.prove_for(Duration::from_secs(24), &[0, 1, 2]).await;
    assert!(!acquire(2, 2).await, "the first holder has a second left");
    strong.prove_for(LEASE_TTL + Duration::from_secs(2), &[0, 1, 2]).await;
    assert!(acquire(2, 3).await);
}

#[tokio::test(start_paused = true)]
async fn strong_group_does_not_fall_back_to_a_stand_in() {
    let (strong, table, key) = with_table().await;
    table.set(&key, "v");
    strong.cluster.block(0);
    assert_eq!(error_kind(strong.cluster.get(1, &key).await), ErrorKind::OwnerUnreachable);
    assert_eq!(table.loads(), 0);
}

/// A node is not ready until it has a proof for its slots. It stays ready during a later registry outage, so that it
/// can serve other groups.
#[tokio::test(start_paused = true)]
async fn node_is_ready_after_its_first_proof_for_all_its_slots() {
    let cluster = Cluster::of(3).config(&config()).start().await;
    assert!(!cluster.nodes[0].has_established_authority());
    let strong = StrongCluster::from_cluster(cluster).await;
    assert!(
        strong.cluster.nodes[0].has_established_authority() && !strong.cluster.nodes[2].has_established_authority()
    );
    sleep(LEASE_TTL * 2).await;
    assert!(strong.cluster.nodes[0].has_established_authority());
    let eventual = Cluster::of(1).start().await;
    assert!(eventual.nodes[0].has_established_authority());
}

/// If no node can reach the registry, no node takes over any slot, so cached values stay valid.
#[tokio::test(start_paused = true)]
async fn values_without_an_origin_survive_a_registry_outage() {
    let strong = StrongCluster::without_origin().await;
    let keys = [strong.cluster.key_owned_by(0), strong.cluster.key_owned_by(1)];
    for (index, key) in keys.iter().enumerate() {
        strong.put(index, key, "v").await.unwrap();
    }
    sleep(LEASE_TTL * 3).await;
    strong.prove_for(LEASE_TTL / 2, &[0, 1, 2]).await;
    assert_eq!(error_kind(strong.cluster.get(0, &keys[0]).await), ErrorKind::NoAuthority, "too soon");
    strong.prove_for(LEASE_TTL, &[0, 1, 2]).await;
    for index in 0..3 {
        for key in &keys {
            assert_eq!(text(&strong.cluster.get(index, key).await.unwrap()), "v", "at {index}");
        }
    }
}

/// A partitioned node must not serve its old value, even if it never noticed that another node took over.
#[tokio::test(start_paused = true)]
async fn value_overwritten_during_a_gap_in_proofs_is_never_served() {
    for dies in [false, true] {
        let mut strong = StrongCluster::without_origin().await;
        let key = strong.cluster.key_owned_by(0);
        strong.put(0, &key, "old").await.unwrap();
        let with_joiner = strong.cluster.members_with(&[(2, MemberState::Joining)]);
        strong.cluster.block(0);
        strong.publish_members(without(&with_joiner, "n0"), &[1, 2]).await;
        strong.prove_for(LEASE_TTL * 2, &[1, 2]).await;
        strong.put(1, &key, "new").await.unwrap();
        strong.cluster.reconnect(0);
        if dies {
            strong.cluster.block(1);
            strong.publish_members(without(&with_joiner, "n1"), &[0, 2]).await;
        } else {
            strong.publish_members(with_joiner.clone(), &[1, 2]).await;
        }
        for _ in 0..30 {
            strong.prove_for(Duration::ZERO, if dies { &[0, 2] } else { &[0, 1, 2] }).await;
            if let Ok(answer) = strong.cluster.groups[0].get(&key, Duration::from_millis(900)).await {
                assert!(answer.value.is_none() || text(&answer) == "new", "{answer:?}");
            }
        }
        let answer = strong.cluster.get(0, &key).await.unwrap();
        assert_eq!(answer.value.is_none(), dies);
    }
}
