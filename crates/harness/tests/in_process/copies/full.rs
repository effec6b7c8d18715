//! Groups with copies that have filled up and evict, through deploys and crashes (K1, H1).

use larder_core::{internal::StoppingNode, store::Policy};

use super::*;

const CAPACITY: u64 = 2 << 20;
const VALUE_LEN: usize = 4_000;

/// Long enough for the stores to be resized several times.
const RESIZE_TIME: Duration = Duration::from_secs(2);

/// Long enough for owners to give way to a full backup, and to fill their copies again.
const DRAIN_TIME: Duration = Duration::from_secs(40);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Layout {
    Sharded,
    Unsharded,
}

/// Starts a node in each of `zones`, and writes more than they can hold. The last writes are those of [`keys`].
async fn start_full(layout: Layout, zones: &[&str]) -> Cluster {
    let is_unsharded = layout == Layout::Unsharded;
    let cluster = start(in_zones(zones).config(&GroupConfig { is_unsharded, ..copied_within(CAPACITY) })).await;
    let value = "x".repeat(VALUE_LEN);
    let count = zones.len() * CAPACITY as usize / VALUE_LEN * 3 / 4;
    put_steadily(&cluster, 0, (0..count).map(|number| (format!("old{number}"), &*value))).await;
    put_all(&cluster, 0, "recent").await;
    sleep(RESIZE_TIME).await;
    cluster
}

fn used_bytes(cluster: &Cluster, index: usize) -> u64 {
    cluster.groups[index].store_stats().bytes() + copy_stats(cluster, index).held_bytes
}

/// Returns the node that has the values of an unsharded group, and the two others.
fn owner_and_others(cluster: &Cluster) -> (usize, [usize; 2]) {
    let owner = (0..3).max_by_key(|index| owned_values(cluster, [*index])).unwrap();
    (owner, [(owner + 1) % 3, (owner + 2) % 3])
}

async fn drain_fully(cluster: &Cluster, index: usize) {
    announce_state(cluster, index, MemberState::Draining);
    cluster.nodes[index].handed_over().await;
    timeout(DRAIN_TIME, StoppingNode::new(&cluster.nodes[index]).wait_for_copies()).await.unwrap();
}

/// Asserts that the nodes have the recent values and exactly one copy of each value, in about their capacity.
async fn assert_protected(cluster: &Cluster, indexes: &[usize]) {
    sleep(RESIZE_TIME).await;
    for &index in indexes {
        let stats = copy_stats(cluster, index);
        assert_eq!((stats.slots_without_copy, stats.lost_slots), (0, 0), "n{index}");
        assert!(used_bytes(cluster, index) <= CAPACITY + CAPACITY / 16, "n{index}: {}", used_bytes(cluster, index));
    }
    assert_eq!(held_values(cluster, indexes.to_vec()), owned_values(cluster, indexes.to_vec()));
    assert_all(cluster, indexes[0], "recent").await;
}

#[tokio::test(start_paused = true)]
async fn full_unsharded_group_keeps_every_value_through_a_deploy_and_a_crash() {
    let cluster = start_full(Layout::Unsharded, &["", "", ""]).await;
    let all = [0, 1, 2];
    let (owner, survivors) = owner_and_others(&cluster);
    assert!(cluster.groups[owner].store_stats().main.evictions.capacity > 0);
    assert_protected(&cluster, &all).await;
    let count = owned_values(&cluster, all);
    for index in all {
        drain_fully(&cluster, index).await;
        announce_state(&cluster, index, MemberState::Serving);
        assert_protected(&cluster, &all).await;
        assert_eq!(owned_values(&cluster, all), count, "after n{index}");
    }
    crash_and_unlist(&cluster, owner);
    sleep(TAKEOVER_TIME).await;
    wait_for_copies(&cluster, survivors).await;
    assert_protected(&cluster, &survivors).await;
    assert_eq!(owned_values(&cluster, survivors), count);
}

#[tokio::test(start_paused = true)]
async fn incomplete_copy_on_the_next_owner_takes_no_room_from_the_arriving_values() {
    let cluster = start_full(Layout::Unsharded, &["", "", ""]).await;
    let (owner, others) = owner_and_others(&cluster);
    let count = owned_values(&cluster, [owner]);
    let heir = (0..3).find(|index| copy_stats(&cluster, *index).held_values > 0).unwrap();
    for capacity_bytes in [CAPACITY * 3 / 4, CAPACITY] {
        cluster.groups[heir].set_config(GroupConfig { capacity_bytes, ..GroupConfig::default() }).unwrap();
        sleep(Duration::from_millis(600)).await;
    }
    assert!(copy_stats(&cluster, owner).slots_without_copy > 0);
    cluster.filter(owner).stall(200, fastrand::Rng::with_seed(1));
    drain_fully(&cluster, owner).await;
    assert_protected(&cluster, &others).await;
    assert_eq!(owned_values(&cluster, [heir]), count);
}

#[tokio::test(start_paused = true)]
async fn full_sharded_group_evicts_only_what_the_remaining_nodes_cannot_hold() {
    for is_crash in [false, true] {
        let cluster = start_full(Layout::Sharded, &["", "", ""]).await;
        assert_protected(&cluster, &[0, 1, 2]).await;
        if is_crash {
            crash_and_unlist(&cluster, 0);
            sleep(TAKEOVER_TIME).await;
            wait_for_copies(&cluster, 1..3).await;
        } else {
            drain_fully(&cluster, 0).await;
        }
        assert_protected(&cluster, &[1, 2]).await;
        assert!(used_bytes(&cluster, 1) > CAPACITY * 15 / 16, "{}, crash: {is_crash}", used_bytes(&cluster, 1));
        if !is_crash {
            let count = owned_values(&cluster, [1, 2]);
            announce_state(&cluster, 0, MemberState::Serving);
            assert_protected(&cluster, &[0, 1, 2]).await;
            assert_eq!(owned_values(&cluster, [0, 1, 2]), count, "a join evicts nothing");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn owners_evict_until_a_backup_that_is_alone_in_its_zone_has_room() {
    let cluster = start_full(Layout::Sharded, &["a", "a", "b", "b"]).await;
    assert_protected(&cluster, &[0, 1, 2, 3]).await;
    drain_fully(&cluster, 3).await;
    sleep(FAILOVER_TIME).await;
    assert_protected(&cluster, &[0, 1, 2]).await;
    assert!(used_bytes(&cluster, 2) > CAPACITY * 15 / 16, "{}", used_bytes(&cluster, 2));
}

#[tokio::test(start_paused = true)]
async fn values_that_are_evicted_while_their_slot_arrives_leave_its_copy() {
    let cluster = start_full(Layout::Unsharded, &["", "", ""]).await;
    let (owner, _) = owner_and_others(&cluster);
    drain_fully(&cluster, owner).await;
    cluster.groups[owner]
        .set_config(GroupConfig { capacity_bytes: CAPACITY * 3 / 4, ..GroupConfig::default() })
        .unwrap();
    announce_state(&cluster, owner, MemberState::Serving);
    assert_protected(&cluster, &[0, 1, 2]).await;
}

const USES: [(Policy, Option<Duration>); 3] =
    [(Policy::S3Fifo, None), (Policy::S3Fifo, Some(Duration::from_secs(3_600))), (Policy::Lru, None)];

/// Fills three nodes with idle values, while the oldest values, those of [`keys`], are read again and again.
/// With `new_ttl`, each read is followed by a renewal, as for a session.
async fn start_full_with_read_values(policy: Policy, new_ttl: Option<Duration>) -> Cluster {
    let cluster = start(with_copies(3).config(&GroupConfig { policy, ..copied_within(CAPACITY) })).await;
    put_all(&cluster, 0, "read").await;
    let value = "x".repeat(VALUE_LEN / 4);
    for round in 0..16 {
        put_steadily(&cluster, 0, (0..250).map(|number| (format!("idle{round}-{number}"), &*value))).await;
        let read = async |key: String| {
            let owner = cluster.owner(&key);
            assert!(cluster.read(owner, &key).await.is_some(), "{key}");
            if new_ttl.is_some() {
                cluster.groups[owner].set_ttl(&Key::new(key).unwrap(), new_ttl, TIMEOUT).await.unwrap();
            }
        };
        join_all(keys().map(read)).await;
    }
    sleep(RESIZE_TIME).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn full_sharded_group_keeps_the_read_values_of_a_crashed_node() {
    for (policy, new_ttl) in USES {
        let cluster = start_full_with_read_values(policy, new_ttl).await;
        crash_and_unlist(&cluster, 0);
        sleep(FAILOVER_TIME).await;
        assert_all(&cluster, 1, "read").await;
    }
}

#[tokio::test(start_paused = true)]
async fn full_sharded_group_keeps_the_read_values_of_a_drained_node() {
    for (policy, new_ttl) in USES {
        let cluster = start_full_with_read_values(policy, new_ttl).await;
        drain_fully(&cluster, 0).await;
        sleep(FAILOVER_TIME).await;
        assert_all(&cluster, 1, "read").await;
    }
}
