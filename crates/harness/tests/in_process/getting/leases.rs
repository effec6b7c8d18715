//! Tests of hot copies: when leases are granted, and that a write is acknowledged only after every copy is revoked or
//! expired (L1, L2, P2, P4, G6).

use super::batches::{requests_at_owner, spawn_batch};
use crate::*;

const LEASE: Duration = SECOND;

fn leases_granted(cluster: &Cluster, index: usize) -> u64 {
    cluster.groups[index].stats().leases.sum()
}

/// Starts three nodes, and returns a key of node 0, whose value `old` the `holders` have hot copies of.
async fn start_with_copies(holders: &[usize]) -> (Cluster, String) {
    let cluster = Cluster::of(3).start().await;
    let key = cluster.key_owned_by(0);
    cluster.put(0, &key, "old").await.unwrap();
    make_hot(&cluster, &key, holders).await;
    (cluster, key)
}

#[tokio::test(start_paused = true)]
async fn hot_key_is_served_locally_until_its_lease_expires() {
    let (cluster, key) = start_with_copies(&[]).await;
    assert!(!is_hot(&cluster.get(1, &key).await.unwrap()), "one get does not make a key hot");
    make_hot(&cluster, &key, &[1]).await;
    let requests_before = requests_at_owner(&cluster, &key);
    for _ in 0..GETS_UNTIL_HOT {
        assert_eq!(text(&cluster.get(1, &key).await.unwrap()), "old");
    }
    assert_eq!(requests_at_owner(&cluster, &key), requests_before);
    sleep(LEASE).await;
    assert!(!is_hot(&cluster.get(1, &key).await.unwrap()));
    assert_eq!(requests_at_owner(&cluster, &key), requests_before + 1);
}

#[tokio::test(start_paused = true)]
async fn zero_hot_lease_disables_hot_copies() {
    let config = GroupConfig { hot_lease: Duration::ZERO, ..GroupConfig::default() };
    let cluster = Cluster::of(3).config(&config).start().await;
    let key = cluster.key_owned_by(0);
    cluster.put(0, &key, "v").await.unwrap();
    for _ in 0..10 * GETS_UNTIL_HOT {
        assert!(!is_hot(&cluster.get(1, &key).await.unwrap()));
    }
    assert_eq!(leases_granted(&cluster, 0), 0);
}

#[tokio::test(start_paused = true)]
async fn hot_copy_never_outlives_the_ttl() {
    let cluster = Cluster::of(3).start().await;
    let key = cluster.key_owned_by(0);
    let ttl = Some(LEASE / 4);
    cluster.groups[0].put(&key, Value::from("v"), ttl, Condition::Always, TIMEOUT).await.unwrap();
    make_hot(&cluster, &key, &[1]).await;
    sleep(LEASE / 4).await;
    assert_eq!(cluster.get(1, &key).await.unwrap().value, None);
}

/// Hot copies are revoked before a write is acknowledged, so even an immediate read sees it (P4).
#[tokio::test(start_paused = true)]
async fn acknowledged_write_is_visible_on_every_node() {
    let (cluster, key) = start_with_copies(&[]).await;
    for (writer, value) in [(0, "one"), (1, "two"), (2, "three")] {
        make_hot(&cluster, &key, &[1, 2]).await;
        let waited = time_to_succeed(cluster.put(writer, &key, value)).await;
        assert!(waited < LEASE / 2, "copies are revoked, not waited for");
        cluster.assert_read(0..3, &key, value).await;
    }
    make_hot(&cluster, &key, &[1, 2]).await;
    cluster.delete(1, &key).await.unwrap();
    for index in 0..3 {
        assert_eq!(cluster.read(index, &key).await, None);
    }
}

/// If a lease cannot be revoked, the owner waits until it expires (L2).
#[tokio::test(start_paused = true)]
async fn write_waits_out_the_lease_of_an_unreachable_holder() {
    let (cluster, key) = start_with_copies(&[1]).await;
    cluster.hold(1);
    let waited = time_to_succeed(cluster.put(2, &key, "new")).await;
    assert!(waited > LEASE / 2 && waited <= LEASE + Duration::from_millis(5), "{waited:?}");
    // The holder's copy has expired by now.
    cluster.release(1);
    assert_eq!(text(&cluster.get(1, &key).await.unwrap()), "new");
}

#[tokio::test(start_paused = true)]
async fn write_waits_out_the_lease_of_a_departed_holder() {
    let (cluster, key) = start_with_copies(&[1]).await;
    cluster.unlist(1);
    assert_eq!(cluster.owner(&key), 0);
    let waited = time_to_succeed(cluster.put(0, &key, "new")).await;
    assert!(waited > LEASE / 2 && waited <= LEASE, "{waited:?}");
}

/// Revocation detaches the pending request, so a copy leased before a write is not cached after it (P4, G6).
#[tokio::test(start_paused = true)]
async fn hot_copy_revoked_in_transit_is_not_cached() {
    // Make the key hot through node 2, so that the first response to node 1 carries a lease.
    let (cluster, key) = start_with_copies(&[2]).await;
    let leases_before = leases_granted(&cluster, 0);
    cluster.filter(0).hold_responses();
    let early = cluster.spawn_get(1, &key);
    run_ready_tasks().await;
    assert_eq!(leases_granted(&cluster, 0), leases_before + 1, "the response carries a lease");
    cluster.spawn_put(0, &key, "new").await.unwrap().unwrap();
    cluster.filter(0).release_responses();
    assert_eq!(text(&early.await.unwrap().unwrap()), "old", "the get started before the write");
    assert_eq!(cluster.groups[1].store_stats().hot.items, 0);
    assert_eq!(text(&cluster.get(1, &key).await.unwrap()), "new");
}

#[tokio::test(start_paused = true)]
async fn batch_keeps_a_hot_copy_unless_it_was_revoked_in_transit() {
    let (cluster, key) = start_with_copies(&[2]).await;
    cluster.filter(0).hold_responses();
    let early = spawn_batch(&cluster, 1, &key);
    run_ready_tasks().await;
    cluster.put(0, &key, "new").await.unwrap();
    cluster.filter(0).release_responses();
    assert_eq!(text(&early.await.unwrap().unwrap()), "old", "the get started before the write");
    assert_eq!(text(&spawn_batch(&cluster, 1, &key).await.unwrap().unwrap()), "new");
    assert!(is_hot(&cluster.get(1, &key).await.unwrap()));
}

/// The holder counts a lease from its request and the owner from its response, so the copy always expires first (L1).
#[tokio::test(start_paused = true)]
async fn holder_counts_its_lease_from_when_it_sent_the_request() {
    let (cluster, key) = start_with_copies(&[2]).await;
    cluster.filter(0).hold_responses();
    let early = cluster.spawn_get(1, &key);
    run_ready_tasks().await;
    sleep(LEASE.mul_f64(0.9)).await;
    cluster.filter(0).release_responses();
    early.await.unwrap().unwrap();
    assert!(is_hot(&cluster.get(1, &key).await.unwrap()), "the lease is valid");
    sleep(LEASE.mul_f64(0.2)).await;
    assert!(!is_hot(&cluster.get(1, &key).await.unwrap()), "the owner may have written the key since");
}

/// The previous owner reports its outstanding leases with the release, and the new owner waits them out (C2).
#[tokio::test(start_paused = true)]
async fn new_owner_waits_out_the_previous_owners_leases() {
    let cluster = Cluster::of(3).joining(2).start().await;
    let key = placement_among(3).key_on(2, 0);
    cluster.put(0, &key, "old").await.unwrap();
    make_hot(&cluster, &key, &[1]).await;
    cluster.settle_with_states(&[]).await;
    assert_eq!(cluster.owner(&key), 2);
    // A fill in the same slot does not wait (F2).
    cluster.groups[2].get_with(format!("{{g:{key}}}"), async || Ok(Some("v".into()))).await.unwrap();
    assert!(is_hot(&cluster.get(1, &key).await.unwrap()), "the lease is still valid");
    cluster.put(2, &key, "new").await.unwrap();
    cluster.assert_read(0..3, &key, "new").await;
}

/// After a start, writes wait for one `hot_lease` because the previous incarnation may have granted leases (C4).
/// With a quorum, they also wait until it has lapsed (Q2).
#[tokio::test(start_paused = true)]
async fn first_write_after_startup_waits_for_one_lease() {
    for (nodes, wait) in [(Cluster::of(3).without_quorum(), 501..=1_000), (Cluster::of(3), 3_000..=3_500)] {
        let cluster = nodes.start_paused();
        cluster.resume_all_tasks();
        let key = cluster.key_owned_by(0);
        let waited = time_to_succeed(cluster.put(0, &key, "v")).await;
        assert!(wait.contains(&waited.as_millis()), "{waited:?}");
        let waited = time_to_succeed(cluster.put(0, &key, "w")).await;
        assert_eq!(waited, Duration::ZERO, "only the first write waits");
    }
}

/// The owner restarts and its slot then moves. Its old leases must be waited out whether or not it served the slot
/// after the restart (C4). A quorum's wait (Q2) is longer, so only a cluster without one depends on that.
#[tokio::test(start_paused = true)]
async fn new_owner_waits_out_leases_from_before_the_previous_owners_restart() {
    for (min_members, has_served) in [(1, true), (1, false), (2, true), (2, false)] {
        let mut cluster = Cluster::of(3).min_members(min_members).discovery(Discovery::Static).start().await;
        let key = cluster.key_owned_by(0);
        let requester = cluster.third_node(&key);
        cluster.put(0, &key, "old").await.unwrap();
        make_hot(&cluster, &key, &[requester]).await;
        let drained = cluster.members_with(&[(0, MemberState::Draining)]);
        cluster.restart(0, &if has_served { listed(&[0, 1, 2]) } else { drained.clone() });
        sleep(LEASE / 10).await;
        cluster.change_all_views(&drained);
        cluster.put(requester, &key, "new").await.unwrap();
        assert_eq!(text(&cluster.get(requester, &key).await.unwrap()), "new", "{min_members}, {has_served}");
    }
}

/// Hot copies use at most an eighth of the capacity.
#[tokio::test(start_paused = true)]
async fn hot_copies_leave_room_for_owned_entries() {
    let config = GroupConfig { capacity_bytes: 1 << 20, ..GroupConfig::default() };
    let cluster = Cluster::of(2).config(&config).start().await;
    let keys = cluster.keys_owned_by(0, 100);
    for key in &keys {
        cluster.put(0, key, &"v".repeat(4_000)).await.unwrap();
    }
    for _ in 0..GETS_UNTIL_HOT {
        for key in &keys {
            cluster.get(1, key).await.unwrap();
        }
    }
    let hot = cluster.groups[1].store_stats().hot;
    assert!(hot.items > 10 && hot.bytes <= config.capacity_bytes / 8, "{hot:?}");
}

/// The old value must be handed off even while a write is pending, because it is the only copy and the write may fail.
#[tokio::test(start_paused = true)]
async fn key_with_a_pending_write_stays_readable_while_its_owner_drains() {
    let cluster = Cluster::of(3).start().await;
    let keys = cluster.keys_owned_by(0, 20);
    for key in &keys {
        cluster.put(0, key, "old").await.unwrap();
        make_hot(&cluster, key, &[1, 2]).await;
    }
    cluster.set_states(&[(0, MemberState::Draining)]);
    let owner = |key: &str| cluster.owner(key);
    // These writes block until the previous owner's leases expire.
    let writes: Vec<_> = keys.iter().map(|key| cluster.spawn_put(owner(key), key, "new")).collect();
    cluster.nodes[0].handed_over().await;
    cluster.crash(0);
    cluster.unlist(0);
    assert!(writes.iter().all(|write| !write.is_finished()), "the writes are still blocked");
    for key in &keys {
        assert_eq!(text(&cluster.get(owner(key), key).await.unwrap()), "old", "{key}");
    }
    assert_all_succeed(writes).await;
    for key in &keys {
        assert_eq!(text(&cluster.get(owner(key), key).await.unwrap()), "new", "{key}");
    }
}
