//! Strongly consistent groups: a node serves requests only while it holds a proof of authority (A2, C6).

mod handoffs;
mod writes;

use larder_core::{
    LockService,
    group::Consistency,
    lock::{Acquired, ClusterLocks, LockName, LockRequest},
};

use crate::*;

/// The registry's lease.
const LEASE_TTL: Duration = Duration::from_secs(5);

const ALL: &[usize] = &[0, 1, 2];
const DRAINING: (usize, MemberState) = (0, MemberState::Draining);
const JOINING: (usize, MemberState) = (2, MemberState::Joining);

/// A node that is cut off loses its quorum before its proof, so only a cluster without one shows that proofs suffice.
const QUORUMS: [usize; 2] = [1, 2];

fn config() -> GroupConfig {
    GroupConfig { consistency: Consistency::Strong, ..GroupConfig::default() }
}

/// Gives the nodes a strong group and a registry, which issues proofs only when the test says so.
fn strong(nodes: ClusterBuilder) -> ClusterBuilder {
    nodes.config(&config()).discovery(Discovery::Registry)
}

/// Starts two serving nodes with valid proofs, and a joining one. Also returns a key that it will gain from node 0.
async fn start(nodes: ClusterBuilder) -> (Cluster, String) {
    start_as_is(strong(nodes)).await
}

async fn start_as_is(nodes: ClusterBuilder) -> (Cluster, String) {
    let cluster = nodes.joining(2).start().await;
    prove_for(&cluster, LEASE_TTL + SECOND, &[0, 1]).await;
    (cluster, placement_among(3).key_on(2, 0))
}

async fn with_table() -> (Cluster, String) {
    start(Cluster::of(3).write_through()).await
}

/// Starts a cluster without an origin, whose key has this value.
async fn with_moving_value(value: &str) -> (Cluster, String) {
    with_value_in(Cluster::of(3), value).await
}

async fn with_value_in(nodes: ClusterBuilder, value: &str) -> (Cluster, String) {
    let (cluster, key) = start(nodes).await;
    cluster.put(0, &key, value).await.unwrap();
    (cluster, key)
}

/// Issues a proof to these nodes once per second until `time` has passed.
async fn prove_for(cluster: &Cluster, time: Duration, indexes: &[usize]) {
    let end = Instant::now() + time;
    loop {
        indexes.iter().for_each(|index| cluster.membership(*index).prove());
        run_ready_tasks().await;
        if Instant::now() >= end {
            return;
        }
        sleep(SECOND).await;
    }
}

/// From now on, issues a proof whenever a node refreshes its list.
fn prove_on_refresh(cluster: &Cluster) {
    ALL.iter().for_each(|index| cluster.membership(*index).prove_on_refresh());
}

/// Like [`prove_on_refresh`], and issues the first proofs at once.
async fn prove_from_now_on(cluster: &Cluster) {
    prove_on_refresh(cluster);
    prove_for(cluster, Duration::ZERO, ALL).await;
}

/// Gives these nodes a new list, and some time to act on it.
async fn publish(cluster: &Cluster, list: &Members, indexes: &[usize]) {
    cluster.change_views(indexes, list);
    sleep(SECOND / 10).await;
}

fn everyone() -> Members {
    listed(ALL)
}

/// Tells all nodes that the joining one serves.
async fn join(cluster: &Cluster) {
    publish(cluster, &everyone(), ALL).await;
}

fn error_kind<T: std::fmt::Debug>(result: Result<T, Error>) -> ErrorKind {
    result.unwrap_err().kind()
}

/// Returns a request for a lock that has the given owner in each of these clusters.
fn lock_of(owners: &[(&Cluster, usize)], ttl: Duration) -> LockRequest {
    let has_owner = |name: &LockName, (cluster, owner): &(&Cluster, usize)| {
        cluster.nodes[0].lock_owner(name).as_ref() == Some(cluster.nodes[*owner].name())
    };
    let mut names = (0..).map(|number| LockName::new(format!("lock {number}")).unwrap());
    let name = names.find(|name| owners.iter().all(|owner| has_owner(name, owner))).unwrap();
    LockRequest::new(name, ttl, Duration::ZERO).unwrap()
}

/// Returns whether the holder `token` gets the lock through a node.
async fn acquire(cluster: &Cluster, index: usize, token: u128, request: &LockRequest) -> Result<bool, Error> {
    let locks = ClusterLocks::new(cluster.nodes[index].clone(), move || Ok(token));
    Ok(matches!(locks.acquire(request.clone()).await?, Acquired::Granted(_)))
}

#[tokio::test(start_paused = true)]
async fn nodes_with_a_proof_serve_reads_but_grant_no_leases() {
    let (cluster, key) = with_table().await;
    cluster.put(1, &key, "v").await.unwrap();
    for _ in 0..100 {
        let answer = cluster.get(1, &key).await.unwrap();
        assert_eq!(text(&answer), "v");
        assert_ne!(answer.outcome, Outcome::Hit(Tier::Hot));
    }
    assert_eq!(cluster.get(0, &key).await.unwrap().outcome, Outcome::Hit(Tier::Main));
}

/// A proof is valid for 0.9 times the registry's lease. After that, not even cached values are served (A2).
#[tokio::test(start_paused = true)]
async fn reads_and_writes_fail_without_a_proof() {
    let (cluster, key) = with_value_in(Cluster::of(3).write_through(), "v").await;
    sleep(LEASE_TTL * 9 / 10 - Duration::from_millis(1)).await;
    assert_eq!(text(&cluster.get(0, &key).await.unwrap()), "v");
    sleep(Duration::from_millis(1)).await;
    for index in [0, 1] {
        assert_eq!(error_kind(cluster.get(index, &key).await), ErrorKind::NoAuthority);
        assert_eq!(error_kind(cluster.put(index, &key, "w").await), ErrorKind::NoAuthority);
    }
    assert_eq!(cluster.table.row(&key).as_deref(), Some("v"));
}

#[tokio::test(start_paused = true)]
async fn error_suspects_the_registry_only_while_there_is_no_valid_proof() {
    let (cluster, key) = with_table().await;
    sleep(LEASE_TTL).await;
    let without_proof = cluster.get(0, &key).await.unwrap_err();
    assert!(without_proof.message().contains("may be unavailable"), "{without_proof}");
    cluster.membership(0).prove();
    run_ready_tasks().await;
    let waiting = cluster.get(0, &key).await.unwrap_err();
    assert!(waiting.message().contains("waits for up to lease_ttl") && !waiting.message().contains("unavailable"));
}

#[tokio::test(start_paused = true)]
async fn load_spanning_a_gap_in_proofs_is_not_returned_to_waiters() {
    let (cluster, key) = with_table().await;
    cluster.table.set(&key, "old");
    cluster.table.pause_loads();
    let get = || {
        let (group, key) = (cluster.groups[0].clone(), key.clone());
        tokio::spawn(async move { group.get(key, 4 * TIMEOUT).await })
    };
    let _early = get();
    cluster.table.wait_for_loads(1).await;
    sleep(LEASE_TTL * 91 / 100).await;
    // Simulate another node that takes over and acknowledges a write.
    cluster.table.set(&key, "new");
    let late = get();
    run_ready_tasks().await;
    // The node regains authority after one lease, while the load is still in flight.
    for wait in [LEASE_TTL / 2, LEASE_TTL / 2 + Duration::from_millis(50)] {
        cluster.membership(0).prove();
        sleep(wait).await;
    }
    cluster.membership(0).prove();
    run_ready_tasks().await;
    cluster.table.allow_loads(1_000);
    assert_eq!(text(&late.await.unwrap().unwrap()), "new");
}

/// Another node may have served the slot during the gap.
#[tokio::test(start_paused = true)]
async fn gap_in_proofs_drops_cached_values_and_blocks_reads_for_one_lease() {
    let (cluster, key) = with_value_in(Cluster::of(3).write_through(), "old").await;
    sleep(LEASE_TTL).await;
    cluster.table.set(&key, "new");
    cluster.membership(0).prove();
    run_ready_tasks().await;
    assert_eq!(error_kind(cluster.get(0, &key).await), ErrorKind::NoAuthority, "too soon");
    prove_for(&cluster, LEASE_TTL + SECOND, &[0]).await;
    assert_eq!(text(&cluster.get(0, &key).await.unwrap()), "new");
}

/// If the previous owner releases a slot with a valid proof, the claimer need not wait for a lease (C6).
#[tokio::test(start_paused = true)]
async fn slot_released_with_a_proof_is_served_after_the_next_proof() {
    let (cluster, key) = with_value_in(Cluster::of(3).write_through(), "v").await;
    prove_for(&cluster, Duration::ZERO, ALL).await;
    join(&cluster).await;
    prove_for(&cluster, SECOND, &[0, 1]).await;
    assert_eq!(error_kind(cluster.get(2, &key).await), ErrorKind::NoAuthority, "it has no proof of this view");
    prove_for(&cluster, SECOND, ALL).await;
    // This is the node's first proof of the view, and its earlier proof may have expired.
    prove_for(&cluster, LEASE_TTL, ALL).await;
    cluster.assert_read(0..3, &key, "v").await;
}

#[tokio::test(start_paused = true)]
async fn lock_request_fetches_the_proof_for_a_slot_that_has_just_moved() {
    let (cluster, _) = with_table().await;
    prove_for(&cluster, LEASE_TTL * 2, ALL).await;
    join(&cluster).await;
    prove_on_refresh(&cluster);
    assert!(acquire(&cluster, 2, 1, &lock_of(&[(&cluster, 2)], SECOND)).await.unwrap());
}

/// A node that releases a slot has usually received the new view, but no proof of it yet. Its last proof of the old
/// view counts until it expires. Proofs of a view in which another node owns the slot do not count (C6).
#[tokio::test(start_paused = true)]
async fn last_proof_of_the_previous_owner_counts_until_it_expires() {
    for (head_start, is_waited_for) in [(Duration::ZERO, false), (LEASE_TTL, true)] {
        let (cluster, key) = with_value_in(Cluster::of(3).write_through(), "v").await;
        prove_for(&cluster, LEASE_TTL, ALL).await;
        publish(&cluster, &everyone(), &[0, 1]).await;
        prove_for(&cluster, head_start, ALL).await;
        publish(&cluster, &everyone(), &[2]).await;
        prove_for(&cluster, SECOND, &[2]).await;
        let result = cluster.get(2, &key).await;
        assert_eq!(result.is_err_and(|error| error.kind() == ErrorKind::NoAuthority), is_waited_for);
        prove_for(&cluster, LEASE_TTL, ALL).await;
        assert_eq!(text(&cluster.get(2, &key).await.unwrap()), "v");
    }
}

/// A partitioned owner may serve until its proof expires, so no other node may serve before then (C6).
#[tokio::test(start_paused = true)]
async fn new_owner_waits_for_the_proof_of_a_partitioned_owner_to_expire() {
    for min_members in QUORUMS {
        let (cluster, key) = with_value_in(Cluster::of(3).write_through().min_members(min_members), "old").await;
        let start = Instant::now();
        prove_for(&cluster, Duration::ZERO, &[0, 1]).await;
        cluster.hold(0);
        publish(&cluster, &without(&cluster.members_with(&[JOINING]), 0), &[1, 2]).await;
        let (mut last_by_old, mut first_by_new) = (None, None);
        while start.elapsed() < 3 * LEASE_TTL {
            prove_for(&cluster, Duration::ZERO, &[1]).await;
            let short_timeout = Duration::from_millis(10);
            if cluster.groups[0].get(&key, short_timeout).await.is_ok() {
                last_by_old = Some(Instant::now());
            }
            let put = cluster.groups[1].put(&key, Value::from("new"), None, Condition::Always, short_timeout).await;
            if put.is_ok() {
                first_by_new.get_or_insert_with(Instant::now);
            }
            sleep(Duration::from_millis(250)).await;
        }
        let (last_by_old, first_by_new) = (last_by_old.unwrap(), first_by_new.unwrap());
        assert!(last_by_old < first_by_new, "{:?} {:?}", last_by_old - start, first_by_new - start);
        assert_eq!(cluster.table.row(&key).as_deref(), Some("new"));
    }
}

/// A node that missed both its removal and the claim does not know which locks other nodes granted, so it must wait
/// (C4).
#[tokio::test(start_paused = true)]
async fn node_delays_granting_locks_after_a_long_gap_in_proofs() {
    // A peer without a gap has seen every run, and so has a quorum. Their ledgers let a survey end the wait (X2).
    let cases = [(1, 40, &[][..], false), (1, 61, &[], true), (1, 61, &[1], false), (2, 61, &[], false)];
    for (min_members, gap_secs, without_gap, is_refused) in cases {
        let (cluster, _) = start(Cluster::of(3).min_members(min_members)).await;
        let request = lock_of(&[(&cluster, 0)], SECOND);
        assert!(acquire(&cluster, 0, 1, &request).await.unwrap());
        prove_for(&cluster, gap_secs * SECOND, without_gap).await;
        // Long enough for a survey.
        prove_for(&cluster, LEASE_TTL * 4, &[0, 1]).await;
        let acquired = acquire(&cluster, 0, 1, &request).await;
        assert_eq!(acquired.is_err_and(|error| error.kind() == ErrorKind::NoAuthority), is_refused, "{gap_secs}");
        prove_for(&cluster, 60 * SECOND, &[0, 1]).await;
        assert!(acquire(&cluster, 0, 1, &request).await.unwrap());
    }
}

/// The owner is only silent, but the registry has removed it, so its proof ends (X2).
#[tokio::test(start_paused = true)]
async fn locks_of_an_owner_without_a_proof_return_early() {
    for min_members in QUORUMS {
        let (cluster, _) = start(Cluster::of(3).min_members(min_members)).await;
        prove_for(&cluster, 70 * SECOND, ALL).await;
        let request = lock_of(&[(&cluster, 1)], 8 * SECOND);
        assert!(acquire(&cluster, 1, 1, &request).await.unwrap());
        cluster.block(1);
        cluster.unlist(1);
        // The owner may renew the lock for as long as its proof lasts.
        prove_for(&cluster, LEASE_TTL + 7 * SECOND, &[0, 2]).await;
        assert!(!acquire(&cluster, 0, 2, &request).await.unwrap_or(false));
        prove_for(&cluster, 6 * SECOND, &[0, 2]).await;
        assert!(acquire(&cluster, 0, 3, &request).await.unwrap());
    }
}

/// The joiner can't trust the list of locks in such a release, but every node that can have granted one answers (X2).
#[tokio::test(start_paused = true)]
async fn locks_of_a_slot_that_was_released_without_a_proof_return_after_their_ttl() {
    let (cluster, _) = start(Cluster::of(3)).await;
    prove_for(&cluster, 70 * SECOND, ALL).await;
    let request = lock_of(&[(&cluster, 0), (&placement_among(3), 2)], 30 * SECOND);
    assert!(acquire(&cluster, 0, 1, &request).await.unwrap());
    prove_for(&cluster, LEASE_TTL, &[1, 2]).await;
    join(&cluster).await;
    prove_for(&cluster, 24 * SECOND, ALL).await;
    assert!(!acquire(&cluster, 2, 2, &request).await.unwrap_or(false), "the first holder has a second left");
    prove_for(&cluster, LEASE_TTL + 2 * SECOND, ALL).await;
    assert!(acquire(&cluster, 2, 3, &request).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn strong_group_does_not_fall_back_to_a_stand_in() {
    let (cluster, key) = with_table().await;
    cluster.table.set(&key, "v");
    cluster.crash(0);
    assert_eq!(error_kind(cluster.get(1, &key).await), ErrorKind::OwnerUnreachable);
    assert_eq!(cluster.table.loads(), 0);
}

/// A node is not ready until it has a proof for its slots. It stays ready during a later registry outage, so that it
/// can serve other groups.
#[tokio::test(start_paused = true)]
async fn node_is_ready_after_its_first_proof_for_all_its_slots() {
    let cluster = strong(Cluster::of(3)).joining(2).start().await;
    assert!(!cluster.nodes[0].has_established_authority());
    prove_for(&cluster, LEASE_TTL + SECOND, &[0, 1]).await;
    assert!(cluster.nodes[0].has_established_authority() && !cluster.nodes[2].has_established_authority());
    sleep(LEASE_TTL * 2).await;
    assert!(cluster.nodes[0].has_established_authority());
    let eventual = Cluster::of(1).start().await;
    assert!(eventual.nodes[0].has_established_authority());
}

/// If no node can reach the registry, no node takes over any slot, so cached values stay valid.
#[tokio::test(start_paused = true)]
async fn values_without_an_origin_survive_a_registry_outage() {
    let (cluster, _) = start(Cluster::of(3)).await;
    let keys = [cluster.key_owned_by(0), cluster.key_owned_by(1)];
    for (index, key) in keys.iter().enumerate() {
        cluster.put(index, key, "v").await.unwrap();
    }
    sleep(LEASE_TTL * 3).await;
    prove_for(&cluster, LEASE_TTL / 2, ALL).await;
    assert_eq!(error_kind(cluster.get(0, &keys[0]).await), ErrorKind::NoAuthority, "too soon");
    prove_for(&cluster, LEASE_TTL, ALL).await;
    for key in &keys {
        cluster.assert_read(0..3, key, "v").await;
    }
}

/// A partitioned node must not serve its old value, even if it never noticed that another node took over.
#[tokio::test(start_paused = true)]
async fn value_overwritten_during_a_gap_in_proofs_is_never_served() {
    for (dies, min_members) in [(false, 1), (true, 1), (false, 2), (true, 2)] {
        let (cluster, key) = with_value_in(Cluster::of(3).min_members(min_members), "old").await;
        let with_joiner = cluster.members_with(&[JOINING]);
        cluster.block(0);
        publish(&cluster, &without(&with_joiner, 0), &[1, 2]).await;
        prove_for(&cluster, LEASE_TTL * 2, &[1, 2]).await;
        cluster.put(1, &key, "new").await.unwrap();
        cluster.reconnect(0);
        if dies {
            cluster.power_off(1);
            publish(&cluster, &without(&with_joiner, 1), &[0, 2]).await;
        } else {
            publish(&cluster, &with_joiner, &[1, 2]).await;
        }
        for _ in 0..30 {
            prove_for(&cluster, Duration::ZERO, if dies { &[0, 2] } else { ALL }).await;
            if let Ok(answer) = cluster.groups[0].get(&key, Duration::from_millis(900)).await {
                assert!(answer.value.is_none() || text(&answer) == "new", "{answer:?}");
            }
        }
        let answer = cluster.get(0, &key).await.unwrap();
        assert_eq!(answer.value.is_none(), dies);
    }
}
