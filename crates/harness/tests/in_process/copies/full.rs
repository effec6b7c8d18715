//! Groups with copies that have filled up and evict, through deploys and crashes (K1, H1).

use larder_core::{internal::StoppingNode, store::Policy};
use tokio::time::timeout;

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
    let open = |node: &Node| {
        let config = GroupConfig { capacity_bytes: CAPACITY, ..GroupConfig::default() };
        let settings = GroupConfig { keeps_copies: true, is_unsharded, ..config };
        node.open_group("g", settings, None)
    };
    let member = |(name, zone): (String, &&str)| Member { zone: (*zone).into(), ..Member::new(&*name, &*name) };
    let listed = names(zones.len()).into_iter().zip(zones).map(member);
    let cluster = start_with(Members::new(listed).unwrap(), open).await;
    let value = "x".repeat(VALUE_LEN);
    for number in 0..zones.len() * CAPACITY as usize / VALUE_LEN * 3 / 4 {
        cluster.put(0, &format!("old{number}"), &value).await.unwrap();
    }
    cluster.put_all(0, "recent").await;
    sleep(RESIZE_TIME).await;
    cluster
}

impl Cluster {
    fn owned_values(&self, indexes: &[usize]) -> u64 {
        indexes.iter().map(|index| self.groups[*index].store_stats().main.items).sum()
    }

    fn used_bytes(&self, index: usize) -> u64 {
        self.groups[index].store_stats().bytes() + self.copies(index).held_bytes
    }

    fn fullest_owner(&self) -> usize {
        (0..self.nodes.len()).max_by_key(|index| self.owned_values(&[*index])).unwrap()
    }

    fn all_but(&self, excluded: usize) -> Vec<usize> {
        (0..self.nodes.len()).filter(|index| *index != excluded).collect()
    }

    /// Changes one member's state, and keeps the zones.
    fn announce_state(&self, index: usize, state: MemberState) {
        let mut listed: Vec<_> = self.nodes[index].view().members().iter().cloned().collect();
        listed[index].state = state;
        self.change_all_views(&Members::new(listed).unwrap());
    }

    async fn drain_fully(&self, index: usize) {
        self.announce_state(index, MemberState::Draining);
        self.nodes[index].handed_over().await;
        timeout(DRAIN_TIME, StoppingNode::new(&self.nodes[index]).wait_for_copies()).await.unwrap();
    }

    /// Asserts that the nodes have the recent values and exactly one copy of each value, in about their capacity.
    async fn assert_protected(&self, indexes: &[usize]) {
        sleep(RESIZE_TIME).await;
        for &index in indexes {
            let stats = self.copies(index);
            assert_eq!((stats.slots_without_copy, stats.lost_slots), (0, 0), "n{index}");
            assert!(self.used_bytes(index) <= CAPACITY + CAPACITY / 16, "n{index}: {}", self.used_bytes(index));
        }
        let held: u64 = indexes.iter().map(|index| self.copies(*index).held_values).sum();
        assert_eq!(held, self.owned_values(indexes));
        self.assert_all(indexes[0], "recent").await;
    }
}

#[tokio::test(start_paused = true)]
async fn full_unsharded_group_keeps_every_value_through_a_deploy_and_a_crash() {
    let cluster = start_full(Layout::Unsharded, &["", "", ""]).await;
    let all = [0, 1, 2];
    let owner = cluster.fullest_owner();
    assert!(cluster.groups[owner].store_stats().main.evictions.capacity > 0);
    cluster.assert_protected(&all).await;
    let count = cluster.owned_values(&all);
    for index in all {
        cluster.drain_fully(index).await;
        cluster.announce_state(index, MemberState::Serving);
        cluster.assert_protected(&all).await;
        assert_eq!(cluster.owned_values(&all), count, "after n{index}");
    }
    let survivors = cluster.all_but(owner);
    cluster.crash(owner);
    cluster.remove(owner, &survivors);
    cluster.wait_for_copies(survivors.clone()).await;
    cluster.assert_protected(&survivors).await;
    assert_eq!(cluster.owned_values(&survivors), count);
}

#[tokio::test(start_paused = true)]
async fn incomplete_copy_on_the_next_owner_takes_no_room_from_the_arriving_values() {
    let cluster = start_full(Layout::Unsharded, &["", "", ""]).await;
    let owner = cluster.fullest_owner();
    let count = cluster.owned_values(&[owner]);
    let heir = (0..3).find(|index| cluster.copies(*index).held_values > 0).unwrap();
    for capacity_bytes in [CAPACITY * 3 / 4, CAPACITY] {
        cluster.groups[heir].set_config(GroupConfig { capacity_bytes, ..GroupConfig::default() }).unwrap();
        sleep(Duration::from_millis(600)).await;
    }
    assert!(cluster.copies(owner).slots_without_copy > 0);
    cluster.withhold(owner, |_| false).stall(200, fastrand::Rng::with_seed(1));
    cluster.drain_fully(owner).await;
    cluster.assert_protected(&cluster.all_but(owner)).await;
    assert_eq!(cluster.owned_values(&[heir]), count);
}

#[tokio::test(start_paused = true)]
async fn full_sharded_group_evicts_only_what_the_remaining_nodes_cannot_hold() {
    for is_crash in [false, true] {
        let cluster = start_full(Layout::Sharded, &["", "", ""]).await;
        cluster.assert_protected(&[0, 1, 2]).await;
        if is_crash {
            cluster.crash(0);
            cluster.remove(0, &[1, 2]);
            cluster.wait_for_copies(1..3).await;
        } else {
            cluster.drain_fully(0).await;
        }
        cluster.assert_protected(&[1, 2]).await;
        assert!(cluster.used_bytes(1) > CAPACITY * 15 / 16, "{}, crash: {is_crash}", cluster.used_bytes(1));
        if !is_crash {
            let count = cluster.owned_values(&[1, 2]);
            cluster.announce_state(0, MemberState::Serving);
            cluster.assert_protected(&[0, 1, 2]).await;
            assert_eq!(cluster.owned_values(&[0, 1, 2]), count, "a join evicts nothing");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn owners_evict_until_a_backup_that_is_alone_in_its_zone_has_room() {
    let cluster = start_full(Layout::Sharded, &["a", "a", "b", "b"]).await;
    cluster.assert_protected(&[0, 1, 2, 3]).await;
    cluster.drain_fully(3).await;
    sleep(FAILOVER_TIME).await;
    cluster.assert_protected(&[0, 1, 2]).await;
    assert!(cluster.used_bytes(2) > CAPACITY * 15 / 16, "{}", cluster.used_bytes(2));
}

#[tokio::test(start_paused = true)]
async fn values_that_are_evicted_while_their_slot_arrives_leave_its_copy() {
    let cluster = start_full(Layout::Unsharded, &["", "", ""]).await;
    let owner = cluster.fullest_owner();
    cluster.drain_fully(owner).await;
    cluster.groups[owner]
        .set_config(GroupConfig { capacity_bytes: CAPACITY * 3 / 4, ..GroupConfig::default() })
        .unwrap();
    cluster.announce_state(owner, MemberState::Serving);
    cluster.assert_protected(&[0, 1, 2]).await;
}

const USES: [(Policy, Option<Duration>); 3] =
    [(Policy::S3Fifo, None), (Policy::S3Fifo, Some(Duration::from_secs(3_600))), (Policy::Lru, None)];

/// Fills three nodes with idle values, while the oldest values, those of [`keys`], are read again and again.
/// With `new_ttl`, each read is followed by a renewal, as for a session.
async fn start_full_with_read_values(policy: Policy, new_ttl: Option<Duration>) -> Cluster {
    let open =
        |node: &Node| open_with(node, GroupConfig { capacity_bytes: CAPACITY, policy, ..GroupConfig::default() });
    let cluster = start_with(listed(&[0, 1, 2]), open).await;
    cluster.put_all(0, "read").await;
    let value = "x".repeat(VALUE_LEN / 4);
    for round in 0..16 {
        for number in 0..250 {
            cluster.put(0, &format!("idle{round}-{number}"), &value).await.unwrap();
        }
        for key in keys() {
            let owner = cluster.owner(&key);
            assert!(cluster.read(owner, &key).await.is_some(), "{key}");
            if new_ttl.is_some() {
                cluster.groups[owner].set_ttl(&Key::new(key).unwrap(), new_ttl, TIMEOUT).await.unwrap();
            }
        }
    }
    sleep(RESIZE_TIME).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn full_sharded_group_keeps_the_read_values_of_a_crashed_node() {
    for (policy, new_ttl) in USES {
        let cluster = start_full_with_read_values(policy, new_ttl).await;
        cluster.crash(0);
        cluster.remove(0, &[1, 2]);
        sleep(FAILOVER_TIME).await;
        cluster.assert_all(1, "read").await;
    }
}

#[tokio::test(start_paused = true)]
async fn full_sharded_group_keeps_the_read_values_of_a_drained_node() {
    for (policy, new_ttl) in USES {
        let cluster = start_full_with_read_values(policy, new_ttl).await;
        cluster.drain_fully(0).await;
        sleep(FAILOVER_TIME).await;
        cluster.assert_all(1, "read").await;
    }
}
