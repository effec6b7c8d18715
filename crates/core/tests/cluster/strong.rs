//! Strongly consistent groups: a node serves requests only while it holds a proof of authority (A2, C6).

use std::{
    future::ready,
    sync::atomic::{AtomicBool, Ordering},
};

use futures_util::future::BoxFuture;
use larder_core::{
    ErrorKind, Found, LoadError, LoadRequest, Loaded, LockService, MemberState, Membership, Outcome, PeerService,
    Proof, Value, Version,
    claim::{SlotCall, SlotReply, SlotRequest},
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
use crate::{
    handoff::members_with_states, message_filter::MessageFilter, writes_across_views::write_through_with_new_joiner,
};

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
        Self::from_cluster(Cluster::write_through(&FakeNetwork::with_claims(), 3, &config(), table)).await
    }

    /// Like [`Self::start`], but the group has no origin.
    async fn without_origin() -> Self {
        Self::from_cluster(Cluster::on_network(&FakeNetwork::with_claims(), 3, &config(), FakeOrigin::new(1), None))
            .await
    }

    async fn from_cluster(cluster: Cluster) -> Self {
        let list = members_with_states(&cluster, &[(2, MemberState::Joining)]);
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

    fn key_owned_by(&self, owner: usize) -> String {
        (0..1_000).map(|n| format!("k{n}")).find(|key| self.cluster.owner(key) == owner).unwrap()
    }

    async fn put(&self, index: usize, key: &str, value: &str) -> Result<(), Error> {
        let put = self.cluster.groups[index].put(key, Value::from(value.to_owned()), None, Condition::Always, TIMEOUT);
        put.await.map(drop)
    }
}

fn config() -> GroupConfig {
    GroupConfig { consistency: Consistency::Strong, ..GroupConfig::default() }
}

/// Returns a key that moves from node 0 to node 2 when node 2 starts serving.
fn moving_key(cluster: &Cluster) -> String {
    let all = Cluster::on_network(&FakeNetwork::default(), 3, &GroupConfig::default(), FakeOrigin::new(1), None);
    (0..1_000).map(|n| format!("k{n}")).find(|key| cluster.owner(key) == 0 && all.owner(key) == 2).unwrap()
}

fn error_kind<T: std::fmt::Debug>(result: Result<T, Error>) -> ErrorKind {
    result.unwrap_err().kind()
}

#[tokio::test(start_paused = true)]
async fn nodes_with_a_proof_serve_reads_but_grant_no_leases() {
    let table = FakeTable::new();
    let strong = StrongCluster::start(&table).await;
    let key = strong.key_owned_by(0);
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
    let table = FakeTable::new();
    let strong = StrongCluster::start(&table).await;
    let key = strong.key_owned_by(0);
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
async fn queued_write_does_not_reach_the_origin_after_the_proof_expires() {
    let table = FakeTable::new();
    let strong = StrongCluster::start(&table).await;
    let key = strong.key_owned_by(0);
    table.pause_writes();
    let put = |value: &'static str| {
        let (group, key) = (strong.cluster.groups[0].clone(), key.clone());
        tokio::spawn(async move { group.put(key, value.into(), None, Condition::Always, 2 * TIMEOUT).await })
    };
    let first = put("first");
    table.wait_for_writes(1).await;
    let second = put("second");
    sleep(LEASE_TTL).await;
    table.allow_writes(1_000);
    assert_eq!(error_kind(first.await.unwrap()), ErrorKind::Indeterminate);
    assert_eq!(error_kind(second.await.unwrap()), ErrorKind::NoAuthority);
    assert_eq!(table.row(&key).as_deref(), Some("first"));
}

#[tokio::test(start_paused = true)]
async fn load_spanning_a_gap_in_proofs_is_not_returned_to_waiters() {
    let table = FakeTable::new();
    let strong = StrongCluster::start(&table).await;
    let key = strong.key_owned_by(0);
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
    let table = FakeTable::new();
    let strong = StrongCluster::start(&table).await;
    let key = strong.key_owned_by(0);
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
    let all = members_with_states(&strong.cluster, &[]);
    let target = Cluster::write_through(&FakeNetwork::default(), 3, &GroupConfig::default(), &table);
    let key = (0..1_000).map(|n| format!("k{n}")).find(|key| target.owner(key) == 2).unwrap();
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

/// A node that releases a slot has usually received the new view, but no proof of it yet. Its last proof of the old
/// view counts until it expires. Proofs of a view in which another node owns the slot do not count (C6).
#[tokio::test(start_paused = true)]
async fn last_proof_of_the_previous_owner_counts_until_it_expires() {
    let table = FakeTable::new();
    let target = Cluster::write_through(&FakeNetwork::default(), 3, &GroupConfig::default(), &table);
    let key = (0..1_000).map(|n| format!("k{n}")).find(|key| target.owner(key) == 2).unwrap();
    for (head_start, is_waited_for) in [(Duration::ZERO, false), (LEASE_TTL, true)] {
        let mut strong = StrongCluster::start(&table).await;
        let all = members_with_states(&strong.cluster, &[]);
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
    let (key, start) = (strong.key_owned_by(0), Instant::now());
    strong.put(0, &key, "old").await.unwrap();
    strong.prove_for(Duration::ZERO, &[0, 1]).await;
    strong.cluster.network.hold("n0");
    let with_joiner = members_with_states(&strong.cluster, &[(2, MemberState::Joining)]);
    let rest = with_joiner.iter().filter(|member| *member.name != *"n0").cloned();
    strong.publish_members(Members::new(rest).unwrap(), &[1, 2]).await;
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
    for (gap_secs, is_refused) in [(40, false), (61, true)] {
        let strong = StrongCluster::start(&table).await;
        let node = &strong.cluster.nodes[0];
        node.vouch_for_locks();
        let locks = ClusterLocks::new(node.clone(), || Ok(1));
        let names = (0..).map(|number| LockName::new(format!("lock {number}")).unwrap());
        let name = names.into_iter().find(|name| node.lock_owner(name).as_ref() == Some(node.name())).unwrap();
        let request = LockRequest::new(name, Duration::from_secs(1), Duration::ZERO).unwrap();
        assert!(matches!(locks.acquire(request.clone()).await.unwrap(), Acquired::Granted(_)));
        sleep(Duration::from_secs(gap_secs)).await;
        strong.prove_for(LEASE_TTL * 2, &[0, 1]).await;
        let acquired = locks.acquire(request.clone()).await;
        assert_eq!(acquired.is_err_and(|error| error.kind() == ErrorKind::NoAuthority), is_refused, "{gap_secs}");
        strong.prove_for(Duration::from_secs(60), &[0, 1]).await;
        assert!(matches!(locks.acquire(request).await.unwrap(), Acquired::Granted(_)));
    }
}

#[tokio::test(start_paused = true)]
async fn strong_group_does_not_fall_back_to_a_stand_in() {
    let table = FakeTable::new();
    let strong = StrongCluster::start(&table).await;
    let key = strong.key_owned_by(0);
    table.set(&key, "v");
    strong.cluster.kill(0);
    assert_eq!(error_kind(strong.cluster.get(1, &key).await), ErrorKind::OwnerUnreachable);
    assert_eq!(table.loads(), 0);
}

/// Without an origin, a key must not be reported as missing while the previous owner may still hand it off. Once
/// reported as missing, it must stay missing.
#[tokio::test(start_paused = true)]
async fn key_not_handed_off_is_missing_only_after_the_previous_owner_departs() {
    for has_departed in [false, true] {
        let mut strong = StrongCluster::without_origin().await;
        let key = moving_key(&strong.cluster);
        strong.put(0, &key, "v").await.unwrap();
        strong.prove_on_refresh();
        strong.prove_for(Duration::from_secs(1), &[0, 1, 2]).await;
        // Block the handoff to the new owner.
        strong.cluster.network.hold("n2");
        let all = members_with_states(&strong.cluster, &[]);
        strong.publish_members(all.clone(), &[0, 2]).await;
        strong.cluster.network.remove("n0");
        if has_departed {
            let rest = all.iter().filter(|member| *member.name != *"n0").cloned();
            strong.publish_members(Members::new(rest).unwrap(), &[2]).await;
        }
        let result = strong.cluster.get(2, &key).await;
        match has_departed {
            false => assert_eq!(error_kind(result), ErrorKind::OwnerUnreachable),
            true => assert_eq!(result.unwrap().value, None),
        }
        strong.cluster.network.add("n0", strong.cluster.nodes[0].service(Protocol::Grpc));
        strong.cluster.network.release("n2");
        strong.prove_for(Duration::from_secs(2), &[2]).await;
        let result = strong.cluster.get(2, &key).await.unwrap();
        assert_eq!(result.value.is_none(), has_departed);
    }
}

/// A loader that adds a validator and a content type, so loaded values differ from written ones in their metadata.
struct MetadataLoader(FakeTable);

impl Loader for MetadataLoader {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move {
            let Loaded { found, ttl } = self.0.load(request).await?;
            let stamped = |value: Value| Found::Value(value.with_validator("row").with_content_type("text/plain"));
            Ok(Loaded { found: if let Found::Value(value) = found { stamped(value) } else { found }, ttl })
        })
    }
}

/// A load may read the row that an in-flight write has just stored. The get must return the write's version, whichever
/// finishes first.
#[tokio::test(start_paused = true)]
async fn get_concurrent_with_a_put_returns_the_version_of_the_put() {
    for is_load_first in [true, false] {
        let table = FakeTable::new();
        let cluster = Cluster::with_groups(&FakeNetwork::with_claims(), 3, FakeOrigin::new(1), |node| {
            node.open_group_through("g", config(), Arc::new(MetadataLoader(table.clone())), Arc::new(table.clone()))
        });
        let strong = StrongCluster::from_cluster(cluster).await;
        let key = strong.key_owned_by(0);
        table.set(&key, "v");
        table.pause_loads();
        table.pause_writes();
        let get = strong.cluster.spawn_get(0, &key);
        table.wait_for_loads(1).await;
        let group = strong.cluster.groups[0].clone();
        let put = |condition| {
            let (group, key) = (group.clone(), key.clone());
            tokio::spawn(async move { group.put(key, Value::from("v"), None, condition, TIMEOUT).await })
        };
        let first = put(Condition::Always);
        table.wait_for_writes(1).await;
        if is_load_first {
            table.allow_loads(1);
            run_ready_tasks().await;
        }
        table.allow_writes(2);
        let written = first.await.unwrap().unwrap();
        table.allow_loads(1);
        let result = get.await.unwrap().unwrap();
        assert_eq!((text(&result), result.version), ("v", written), "{is_load_first}");
        put(Condition::IfVersion(result.version.unwrap())).await.unwrap().unwrap();
    }
}

/// A put that is in flight during a view change must either complete or have no effect.
#[tokio::test(start_paused = true)]
async fn put_spanning_a_view_change_completes_without_losing_the_value() {
    let mut strong = StrongCluster::without_origin().await;
    let key = moving_key(&strong.cluster);
    strong.put(0, &key, "old").await.unwrap();
    strong.prove_on_refresh();
    strong.prove_for(Duration::from_secs(1), &[0, 1, 2]).await;
    let version = strong.cluster.get(0, &key).await.unwrap().version.unwrap();
    // Block the handoff, so that the new owner has to fetch the value.
    strong.cluster.network.hold("n2");
    let all = members_with_states(&strong.cluster, &[]);
    strong.publish_members(all.clone(), &[0, 1, 2]).await;
    strong.prove_for(LEASE_TTL + Duration::from_secs(1), &[0, 1, 2]).await;
    strong.cluster.network.hold_responses("n0");
    let group = strong.cluster.groups[2].clone();
    let put = {
        let key = key.clone();
        tokio::spawn(
            async move { group.put(key, Value::from("new"), None, Condition::IfVersion(version), TIMEOUT).await },
        )
    };
    run_ready_tasks().await;
    // Publish a view that moves no slots and has no proof yet.
    let with_new_zone = |member: &Member| Member { zone: "west".into(), ..member.clone() };
    strong.publish_members(Members::new(all.iter().map(with_new_zone)).unwrap(), &[0, 1, 2]).await;
    strong.cluster.network.release_responses("n0");
    put.await.unwrap().unwrap();
    strong.cluster.network.release("n2");
    for index in 0..3 {
        assert_eq!(text(&strong.cluster.get(index, &key).await.unwrap()), "new", "at {index}");
    }
}

/// Only one of two put-if-absent writes succeeds, even if the key moves to another node between them.
#[tokio::test(start_paused = true)]
async fn condition_at_the_new_owner_sees_values_of_the_previous_owner() {
    let mut strong = StrongCluster::without_origin().await;
    let key = moving_key(&strong.cluster);
    strong.prove_on_refresh();
    strong.prove_for(Duration::from_secs(1), &[0, 1, 2]).await;
    let put =
        |index: usize| strong.cluster.groups[index].put(&key, Value::from("v"), None, Condition::IfAbsent, TIMEOUT);
    put(0).await.unwrap();
    // Block the handoff.
    strong.cluster.network.hold("n2");
    let all = members_with_states(&strong.cluster, &[]);
    strong.publish_members(all, &[0, 1, 2]).await;
    let put = strong.cluster.groups[2].put(&key, Value::from("w"), None, Condition::IfAbsent, TIMEOUT);
    assert_eq!(error_kind(put.await), ErrorKind::VersionMismatch);
    assert_eq!(text(&strong.cluster.get(2, &key).await.unwrap()), "v");
}

/// After a live node releases a slot, even a newly joined node can serve it with the first proof requested after the
/// release. The slot can then move on again immediately.
#[tokio::test(start_paused = true)]
async fn slot_moved_to_a_new_node_is_served_immediately() {
    let mut strong = StrongCluster::without_origin().await;
    let key = moving_key(&strong.cluster);
    strong.put(0, &key, "v").await.unwrap();
    strong.prove_on_refresh();
    strong.prove_for(Duration::ZERO, &[0, 1, 2]).await;
    sleep(Duration::from_millis(10)).await;
    let (all, without) = (
        members_with_states(&strong.cluster, &[]),
        members_with_states(&strong.cluster, &[(2, MemberState::Draining)]),
    );
    let start = Instant::now();
    strong.publish_members(all, &[0, 1, 2]).await;
    for index in 0..3 {
        assert_eq!(text(&strong.cluster.get(index, &key).await.unwrap()), "v", "at {index}");
    }
    assert!(start.elapsed() < Duration::from_millis(200), "{:?}", start.elapsed());
    assert!(strong.cluster.nodes[2].has_established_authority());
    strong.publish_members(without, &[0, 1, 2]).await;
    for index in 0..3 {
        assert_eq!(text(&strong.cluster.get(index, &key).await.unwrap()), "v", "at {index}");
    }
    assert!(start.elapsed() < Duration::from_millis(400), "{:?}", start.elapsed());
}

/// The intermediate owner passes the slot on before it has obtained a proof for it.
#[tokio::test(start_paused = true)]
async fn value_survives_two_moves_without_a_proof_in_between() {
    let mut strong = StrongCluster::without_origin().await;
    let key = moving_key(&strong.cluster);
    strong.put(0, &key, "v").await.unwrap();
    strong.prove_for(Duration::ZERO, &[0, 1, 2]).await;
    sleep(Duration::from_millis(10)).await;
    let (all, without) = (
        members_with_states(&strong.cluster, &[]),
        members_with_states(&strong.cluster, &[(2, MemberState::Draining)]),
    );
    strong.publish_members(all, &[0, 1, 2]).await;
    strong.publish_members(without, &[0, 1, 2]).await;
    strong.prove_for(Duration::from_secs(1), &[0, 1, 2]).await;
    assert_eq!(text(&strong.cluster.get(1, &key).await.unwrap()), "v");
}

/// A node is not ready until it has a proof for its slots. It stays ready during a later registry outage, so that it
/// can serve other groups.
#[tokio::test(start_paused = true)]
async fn node_is_ready_after_its_first_proof_for_all_its_slots() {
    let cluster = Cluster::on_network(&FakeNetwork::with_claims(), 3, &config(), FakeOrigin::new(1), None);
    assert!(!cluster.nodes[0].has_established_authority());
    let strong = StrongCluster::from_cluster(cluster).await;
    assert!(
        strong.cluster.nodes[0].has_established_authority() && !strong.cluster.nodes[2].has_established_authority()
    );
    sleep(LEASE_TTL * 2).await;
    assert!(strong.cluster.nodes[0].has_established_authority());
    let eventual =
        Cluster::on_network(&FakeNetwork::with_claims(), 1, &GroupConfig::default(), FakeOrigin::new(1), None);
    assert!(eventual.nodes[0].has_established_authority());
}

/// If no node can reach the registry, no node takes over any slot, so cached values stay valid.
#[tokio::test(start_paused = true)]
async fn values_without_an_origin_survive_a_registry_outage() {
    let strong = StrongCluster::without_origin().await;
    let keys = [strong.key_owned_by(0), strong.key_owned_by(1)];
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
        let key = strong.key_owned_by(0);
        strong.put(0, &key, "old").await.unwrap();
        let with_joiner = members_with_states(&strong.cluster, &[(2, MemberState::Joining)]);
        let without = |name: &'static str| {
            let rest = with_joiner.iter().filter(move |member| *member.name != *name).cloned();
            Members::new(rest).unwrap()
        };
        strong.cluster.network.remove("n0");
        strong.publish_members(without("n0"), &[1, 2]).await;
        strong.prove_for(LEASE_TTL * 2, &[1, 2]).await;
        strong.put(1, &key, "new").await.unwrap();
        strong.cluster.network.add("n0", strong.cluster.nodes[0].service(Protocol::Grpc));
        if dies {
            strong.cluster.kill(1);
            strong.publish_members(without("n1"), &[0, 2]).await;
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

/// The claimer may be paused during the handoff.
#[tokio::test(start_paused = true)]
async fn draining_node_retries_the_handoff_until_it_succeeds() {
    let mut strong = StrongCluster::without_origin().await;
    let key = strong.key_owned_by(0);
    strong.put(0, &key, "v").await.unwrap();
    strong.prove_on_refresh();
    strong.prove_for(Duration::ZERO, &[0, 1]).await;
    strong.cluster.network.hold("n1");
    let without = members_with_states(&strong.cluster, &[(0, MemberState::Draining), (2, MemberState::Joining)]);
    strong.publish_members(without.clone(), &[0, 1]).await;
    strong.prove_for(Duration::from_secs(4), &[0, 1]).await;
    strong.cluster.network.release("n1");
    strong.cluster.nodes[0].handed_over().await;
    strong.cluster.network.remove("n0");
    strong
        .publish_members(Members::new(without.iter().filter(|member| *member.name != *"n0").cloned()).unwrap(), &[1])
        .await;
    assert_eq!(text(&strong.cluster.get(1, &key).await.unwrap()), "v");
}

/// Wraps a node's service and drops its first reply to a claim.
struct DropFirstClaimReply {
    service: Arc<dyn PeerService>,
    has_dropped: AtomicBool,
}

impl PeerService for DropFirstClaimReply {
    fn serve_get(&self, question: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
        self.service.serve_get(question)
    }

    fn write(&self, request: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        self.service.write(request)
    }

    fn slots(&self, request: SlotRequest) -> BoxFuture<'_, Result<SlotReply, Error>> {
        let is_claim = matches!(request.call, SlotCall::Claim(_));
        Box::pin(async move {
            let reply = self.service.slots(request).await;
            let gets_lost = is_claim && !self.has_dropped.swap(true, Ordering::Relaxed);
            if gets_lost { Err(Error::new(ErrorKind::TimedOut, "lost")) } else { reply }
        })
    }
}

/// A repeated claim gets the same reply, including the previous owner's proof (C3).
#[tokio::test(start_paused = true)]
async fn release_counts_even_if_the_first_reply_is_lost() {
    let mut strong = StrongCluster::without_origin().await;
    let key = moving_key(&strong.cluster);
    strong.put(0, &key, "v").await.unwrap();
    strong.prove_on_refresh();
    strong.prove_for(Duration::ZERO, &[0, 1, 2]).await;
    let service = strong.cluster.nodes[0].service(Protocol::Grpc);
    strong.cluster.network.add("n0", Arc::new(DropFirstClaimReply { service, has_dropped: AtomicBool::new(false) }));
    // The previous owner receives the claim before the new view.
    let all = members_with_states(&strong.cluster, &[]);
    strong.publish_members(all, &[2]).await;
    assert_eq!(text(&strong.cluster.get(2, &key).await.unwrap()), "v");
}

/// A draining node was paused, and the others took over after its proof expired. Its entries are stale when it resumes.
#[tokio::test(start_paused = true)]
async fn late_handoff_from_a_draining_node_does_not_overwrite_newer_writes() {
    let mut strong = StrongCluster::without_origin().await;
    let key = strong.key_owned_by(0);
    strong.put(0, &key, "old").await.unwrap();
    let leaving = members_with_states(&strong.cluster, &[(0, MemberState::Draining), (2, MemberState::Joining)]);
    strong.cluster.network.remove("n0");
    strong.publish_members(leaving.clone(), &[0, 1]).await;
    let without = leaving.iter().filter(|member| *member.name != *"n0").cloned();
    strong.publish_members(Members::new(without).unwrap(), &[1]).await;
    strong.prove_for(LEASE_TTL * 2, &[1]).await;
    strong.put(1, &key, "new").await.unwrap();
    strong.cluster.network.add("n0", strong.cluster.nodes[0].service(Protocol::Grpc));
    strong.publish_members(leaving, &[1]).await;
    strong.prove_for(LEASE_TTL * 2, &[0, 1]).await;
    assert_eq!(text(&strong.cluster.get(1, &key).await.unwrap()), "new");
}

#[tokio::test(start_paused = true)]
async fn joiner_that_was_refused_once_still_waits_for_a_cut_off_holder() {
    let mut strong = StrongCluster::without_origin().await;
    let key = moving_key(&strong.cluster);
    strong.put(0, &key, "old").await.unwrap();
    let all = members(&names(3));
    strong.publish_members(without(&all, "n2"), &[0]).await;
    strong.publish_members(all.clone(), &[1, 2]).await;
    strong.prove_for(Duration::from_secs(1), &[0, 1, 2]).await;
    strong.cluster.kill(0);
    strong.publish_members(all, &[0, 1, 2]).await;
    strong.prove_for(LEASE_TTL * 3, &[0, 1, 2]).await;
    strong.prove_on_refresh();
    assert!(strong.put(2, &key, "new").await.is_err(), "the holder is still a member, and has the old value");

    strong.cluster.network.add("n0", strong.cluster.nodes[0].service(Protocol::Grpc));
    strong.prove_for(LEASE_TTL * 2, &[0, 1, 2]).await;
    strong.put(2, &key, "new").await.unwrap();
}

fn without(members: &Members, name: &str) -> Members {
    Members::new(members.iter().filter(|member| *member.name != *name).cloned()).unwrap()
}

/// The registry may remove a partitioned owner before its proof has expired. The second issuer never saw it removed.
/// In the third case the owner was cut off before it saw its own drain.
#[tokio::test(start_paused = true)]
async fn group_invalidation_waits_for_the_proof_of_a_removed_owner_to_expire() {
    for (is_issuer_new, was_draining) in [(false, false), (true, false), (false, true)] {
        let table = FakeTable::new();
        let mut strong = StrongCluster::start(&table).await;
        let key = strong.key_owned_by(0);
        let rest = without(&members_with_states(&strong.cluster, &[(2, MemberState::Joining)]), "n0");
        strong.publish_members(rest.clone(), &[2]).await;
        strong.prove_for(LEASE_TTL, &[0, 1, 2]).await;
        strong.put(0, &key, "old").await.unwrap();
        strong.cluster.kill(0);
        if was_draining {
            let states = [(0, MemberState::Draining), (2, MemberState::Joining)];
            strong.publish_members(members_with_states(&strong.cluster, &states), &[1]).await;
        }
        strong.publish_members(rest, &[1, 2]).await;
        table.set(&key, "new");
        let issuer = &strong.cluster.groups[if is_issuer_new { 2 } else { 1 }];
        tokio::select! {
            invalidated = issuer.invalidate_all(2 * LEASE_TTL) => invalidated.unwrap(),
            () = strong.prove_for(3 * LEASE_TTL, &[1, 2]) => panic!("the invalidation has no end"),
        }
        let answer = strong.cluster.groups[0].get(&key, Duration::from_millis(10)).await;
        assert!(answer.is_err(), "{answer:?}");
    }
}

/// The cluster's only node is cut off and removed before its successor starts, which never hears of it.
#[tokio::test(start_paused = true)]
async fn group_invalidation_on_a_new_node_waits_for_the_proof_of_an_unknown_predecessor() {
    let (table, names) = (FakeTable::new(), names(2));
    let origin = Arc::new(table.clone());
    let open = |node: &Node| node.open_group_through("g", config(), origin.clone(), origin.clone());
    let alone = |index| members(&names[index..=index]);
    let cluster = Cluster::with_views(&FakeNetwork::with_claims(), &names, FakeOrigin::new(1), alone, open);
    let strong = StrongCluster::follow(cluster, alone);
    strong.prove_for(LEASE_TTL + Duration::from_secs(1), &[0]).await;
    strong.put(0, "k", "old").await.unwrap();
    table.set("k", "new");
    tokio::select! {
        invalidated = strong.cluster.groups[1].invalidate_all(2 * LEASE_TTL) => invalidated.unwrap(),
        () = strong.prove_for(3 * LEASE_TTL, &[1]) => panic!("the invalidation has no end"),
    }
    assert_eq!(error_kind(strong.cluster.get(0, "k").await), ErrorKind::NoAuthority);
}

/// Moves a key that has a value from node 0 to node 2. Also returns the key, and the filter that withholds its push.
async fn move_key_without_its_push() -> (StrongCluster, String, Arc<MessageFilter>) {
    let mut strong = StrongCluster::without_origin().await;
    let key = moving_key(&strong.cluster);
    strong.put(0, &key, "v").await.unwrap();
    strong.prove_on_refresh();
    strong.prove_for(Duration::ZERO, &[0, 1, 2]).await;
    let pushes = MessageFilter::install(&strong.cluster, 2, |call| matches!(call, SlotCall::Push { .. }));
    strong.publish_members(members_with_states(&strong.cluster, &[]), &[0, 1, 2]).await;
    (strong, key, pushes)
}

/// The key moves from node 0 to node 2 and on to node 1, while node 0 pauses before it has pushed the value.
#[tokio::test(start_paused = true)]
async fn key_stays_missing_if_its_relayed_handoff_arrives_after_the_original_owner_departed() {
    let (mut strong, key, pushes) = move_key_without_its_push().await;
    strong.cluster.kill(0);
    let draining = members_with_states(&strong.cluster, &[(0, MemberState::Draining), (2, MemberState::Draining)]);
    strong.publish_members(draining.clone(), &[1, 2]).await;
    strong.prove_for(Duration::from_secs(3), &[1, 2]).await;
    strong.publish_members(without(&draining, "n0"), &[1, 2]).await;
    pushes.disable();
    strong.cluster.claim_tasks[0].abort();
    strong.cluster.network.hold("n0");
    assert_eq!(strong.cluster.get(1, &key).await.unwrap().value, None);
    pushes.deliver().await;
    assert_eq!(strong.cluster.get(1, &key).await.unwrap().value, None);
}

/// A peer may have taken the slot during the new owner's gap, written the key and died.
#[tokio::test(start_paused = true)]
async fn previous_owners_entries_are_not_used_after_a_gap_in_proofs() {
    let table = FakeTable::new();
    let mut strong = StrongCluster::start(&table).await;
    let key = moving_key(&strong.cluster);
    strong.put(0, &key, "old").await.unwrap();
    strong.prove_on_refresh();
    strong.prove_for(Duration::ZERO, &[0, 1, 2]).await;
    strong.publish_members(members_with_states(&strong.cluster, &[]), &[0, 1, 2]).await;
    assert_eq!(text(&strong.cluster.get(2, &key).await.unwrap()), "old");
    strong.prove_for(2 * LEASE_TTL, &[0, 1]).await;
    table.set(&key, "new");
    strong.prove_for(LEASE_TTL + Duration::from_secs(1), &[0, 1, 2]).await;
    assert_eq!(text(&strong.cluster.get(2, &key).await.unwrap()), "new");
}

/// The node does not learn of members that join while it is cut off from the registry.
#[tokio::test(start_paused = true)]
async fn group_invalidation_is_acknowledged_only_after_a_new_proof() {
    let strong = StrongCluster::start(&FakeTable::new()).await;
    let invalidate = || strong.cluster.groups[0].invalidate_all(Duration::from_secs(1));
    sleep(Duration::from_millis(1)).await;
    assert_eq!(error_kind(invalidate().await), ErrorKind::Indeterminate);
    strong.prove_on_refresh();
    invalidate().await.unwrap();
}

/// The previous owner loses the entry after it has sent it, here to an invalidation that reaches it first.
#[tokio::test(start_paused = true)]
async fn key_stays_missing_if_a_peek_overtakes_its_push() {
    let (strong, key, pushes) = move_key_without_its_push().await;
    let nodes = &strong.cluster.nodes;
    let to = nodes[0].identity().next_version().reading();
    let call = SlotCall::Raise { group: "g".into(), marks: vec![Mark::All], to };
    let raise = SlotRequest { from: nodes[1].name().clone(), incarnation: 2, call };
    nodes[0].service(Protocol::Grpc).slots(raise).await.unwrap();
    assert_eq!(strong.cluster.get(2, &key).await.unwrap().value, None);
    pushes.deliver().await;
    assert_eq!(strong.cluster.get(2, &key).await.unwrap().value, None);
}

/// A peer may have taken the slot during the owner's gap, written the key without knowing of this write, and died.
#[tokio::test(start_paused = true)]
async fn write_that_spans_a_gap_in_proofs_is_neither_acknowledged_nor_cached() {
    let (table, config) = (FakeTable::new(), GroupConfig { hard_timeout: 10 * LEASE_TTL, ..config() });
    let strong =
        StrongCluster::from_cluster(Cluster::write_through(&FakeNetwork::with_claims(), 3, &config, &table)).await;
    let key = strong.key_owned_by(0);
    table.pause_writes();
    let put = strong.cluster.groups[0].put(&key, Value::from("old"), None, Condition::Always, config.hard_timeout);
    let (written, ()) = tokio::join!(put, async {
        strong.prove_for(LEASE_TTL, &[1]).await;
        strong.prove_for(LEASE_TTL + Duration::from_secs(1), &[0, 1]).await;
        table.allow_writes(1);
    });
    assert_eq!(error_kind(written), ErrorKind::Indeterminate);
    table.set(&key, "new");
    assert_eq!(text(&strong.cluster.get(0, &key).await.unwrap()), "new");
}

#[tokio::test(start_paused = true)]
async fn retry_of_a_write_that_outlasted_its_proof_does_not_undo_a_later_write() {
    let table = FakeTable::new();
    let strong = StrongCluster::start(&table).await;
    let key = strong.key_owned_by(0);
    let put_once = || {
        let options = WriteOptions { idempotency_key: Some("once".into()), ..WriteOptions::default() };
        strong.cluster.groups[0].write(&key, WriteOp::Put { value: Value::from("first"), ttl: None }, options)
    };
    table.pause_writes();
    let (first, ()) = tokio::join!(put_once(), async {
        strong.prove_for(LEASE_TTL, &[1]).await;
        table.allow_writes(1_000);
    });
    assert_eq!(error_kind(first), ErrorKind::Indeterminate);
    strong.prove_for(LEASE_TTL + Duration::from_secs(1), &[0, 1]).await;
    strong.put(0, &key, "later").await.unwrap();
    // Another node may have taken over meanwhile, and judged a condition without knowing of the write.
    assert_eq!(error_kind(put_once().await), ErrorKind::Indeterminate);
    assert_eq!(table.row(&key).as_deref(), Some("later"));
}

/// The load finds no row, as it would after the delete. Other gets may still be served from the cache.
#[tokio::test(start_paused = true)]
async fn get_does_not_report_a_missing_row_while_its_delete_is_in_flight() {
    let table = FakeTable::new();
    let strong = StrongCluster::start(&table).await;
    let key = strong.key_owned_by(0);
    table.pause_loads();
    table.pause_writes();
    let get = strong.cluster.spawn_get(0, &key);
    table.wait_for_loads(1).await;
    let (deleted, ()) = tokio::join!(strong.cluster.groups[0].delete(&key, Condition::Always, TIMEOUT), async {
        table.wait_for_writes(1).await;
        table.allow_loads(2);
        run_ready_tasks().await;
        assert!(!get.is_finished());
        table.allow_writes(1);
    });
    deleted.unwrap();
    assert_eq!(get.await.unwrap().unwrap().value, None);
}

#[tokio::test(start_paused = true)]
async fn key_stays_missing_at_a_new_owner_whose_own_handoffs_are_disabled() {
    let (strong, key, pushes) = move_key_without_its_push().await;
    strong.cluster.nodes[2].limit_handoffs(0);
    assert_eq!(strong.cluster.get(2, &key).await.unwrap().value, None);
    pushes.deliver().await;
    assert_eq!(strong.cluster.get(2, &key).await.unwrap().value, None);
}

/// The new owner inherits the write's guard, and neither node is ever without a proof.
#[tokio::test(start_paused = true)]
async fn slow_write_that_spans_a_join_succeeds() {
    let table = FakeTable::new();
    let mut strong = StrongCluster::start(&table).await;
    let (key, group) = (moving_key(&strong.cluster), strong.cluster.groups[0].clone());
    table.pause_writes();
    let put = group.put(&key, Value::from("new"), None, Condition::Always, 2 * LEASE_TTL);
    let (written, ()) = tokio::join!(put, async {
        strong.prove_for(Duration::from_secs(1), &[0, 1, 2]).await;
        strong.publish_members(members_with_states(&strong.cluster, &[]), &[0, 1, 2]).await;
        strong.prove_for(LEASE_TTL, &[0, 1, 2]).await;
        table.allow_writes(1);
    });
    written.unwrap();
}

/// The next owner has no guard, and may have judged conditions without knowing of the write.
#[tokio::test(start_paused = true)]
async fn slow_write_is_indeterminate_if_the_node_that_inherited_its_guard_dies() {
    let table = FakeTable::new();
    let mut strong = StrongCluster::start(&table).await;
    let (key, group) = (strong.key_owned_by(0), strong.cluster.groups[0].clone());
    let (draining, joining) = ((0, MemberState::Draining), (2, MemberState::Joining));
    table.pause_writes();
    let put = group.put(&key, Value::from("new"), None, Condition::IfAbsent, 2 * LEASE_TTL);
    let (written, ()) = tokio::join!(put, async {
        table.wait_for_writes(1).await;
        strong.publish_members(members_with_states(&strong.cluster, &[draining, joining]), &[0, 1, 2]).await;
        strong.prove_for(Duration::from_secs(1), &[0, 1, 2]).await;
        strong.cluster.kill(1);
        strong.publish_members(without(&members_with_states(&strong.cluster, &[draining]), "n1"), &[0, 2]).await;
        strong.prove_for(LEASE_TTL + Duration::from_secs(1), &[0, 2]).await;
        assert_eq!(strong.cluster.get(2, &key).await.unwrap().value, None);
        table.allow_writes(1);
    });
    assert_eq!(error_kind(written), ErrorKind::Indeterminate);
}

/// The slot leaves and returns unclaimed, and then goes to a node that never asks this one for it.
#[tokio::test(start_paused = true)]
async fn slow_write_is_indeterminate_if_its_slot_moves_on_without_a_release() {
    let table = FakeTable::new();
    let mut strong = StrongCluster::from_cluster(write_through_with_new_joiner(&config(), &table)).await;
    let (key, group) = (moving_key(&strong.cluster), strong.cluster.groups[0].clone());
    let (draining, joining) = ((0, MemberState::Draining), (2, MemberState::Joining));
    table.pause_writes();
    let put = group.put(&key, Value::from("new"), None, Condition::IfAbsent, 2 * LEASE_TTL);
    let (written, ()) = tokio::join!(put, async {
        table.wait_for_writes(1).await;
        let claims = MessageFilter::install(&strong.cluster, 2, |call| matches!(call, SlotCall::Claim(_)));
        strong.publish_members(members_with_states(&strong.cluster, &[]), &[0, 1]).await;
        strong.publish_members(members_with_states(&strong.cluster, &[joining]), &[0]).await;
        claims.disable();
        strong.publish_members(members_with_states(&strong.cluster, &[draining, joining]), &[0, 1, 2]).await;
        strong.prove_for(LEASE_TTL + Duration::from_secs(2), &[0, 1, 2]).await;
        table.allow_writes(1);
    });
    let error = written.unwrap_err();
    assert!(error.kind() == ErrorKind::Indeterminate && error.message().contains("proof"), "{error}");
}

/// A new owner that cannot reach this node may have taken over meanwhile, accepted a write and died.
#[tokio::test(start_paused = true)]
async fn slot_that_returns_after_a_long_time_without_a_claim_has_lost_its_values() {
    let mut strong = StrongCluster::without_origin().await;
    let key = moving_key(&strong.cluster);
    strong.put(0, &key, "old").await.unwrap();
    strong.publish_members(members_with_states(&strong.cluster, &[]), &[0]).await;
    strong.prove_for(8 * LEASE_TTL, &[0, 1]).await;
    strong.cluster.kill(2);
    strong.publish_members(without(&members_with_states(&strong.cluster, &[]), "n2"), &[0, 1]).await;
    strong.prove_for(2 * LEASE_TTL, &[0, 1]).await;
    assert_eq!(strong.cluster.get(0, &key).await.unwrap().value, None);
}
