//! Groups with a second copy of each value, through crashes, pauses, joins and drains (K1 to K5, H1, H3).

mod batches;
mod expiry;
mod full;
mod moves;
mod splits;
mod static_list;
mod witnesses;

use larder_core::{
    ErrorKind, Key,
    claim::{ControlCall, ControlReply},
    internal::{BackupOp, BackupReply, CopyStats, MoveOp, PageRequest},
    store::{Tag, Tags},
};
use tokio::time::{Instant, sleep};

use crate::*;

/// Long enough for a takeover, even one that waits for a silent member.
const FAILOVER_TIME: Duration = Duration::from_secs(15);

/// How long a quorum waits for the nodes that have a slot's values.
const RETURN_WAIT: Duration = Duration::from_secs(30);

fn open_with(node: &Node, mut config: GroupConfig) -> Result<Group, Error> {
    config.keeps_copies = true;
    node.open_group("g", config, None)
}

fn open(node: &Node) -> Result<Group, Error> {
    open_with(node, GroupConfig::default())
}

async fn start_with(view: Members, open: impl Fn(&Node) -> Result<Group, Error>) -> Cluster {
    let network = FakeNetwork::with_claims().with_latency(Duration::from_millis(1));
    let mut cluster = Cluster::with_views(&network, &names(view.len()), FakeOrigin::new(1), |_| view.clone(), open);
    cluster.settle().await;
    sleep(GroupConfig::default().hot_lease).await;
    cluster
}

async fn start(count: usize) -> Cluster {
    let cluster = start_with(members(&names(count)), open).await;
    cluster.wait_for_copies(0..count).await;
    cluster
}

fn is_fetch(call: &ControlCall) -> bool {
    matches!(call, ControlCall::Move { op: MoveOp::Fetch(_, PageRequest::Next { .. }), .. })
}

fn keys() -> impl Iterator<Item = String> {
    (0..200).map(|number| format!("k{number}"))
}

impl Cluster {
    fn copies(&self, index: usize) -> CopyStats {
        self.groups[index].copies().unwrap().stats()
    }

    async fn wait_for_copies(&self, indexes: impl IntoIterator<Item = usize> + Clone) {
        let has_copies = |index| self.copies(index).slots_without_copy == 0;
        wait_until(FAILOVER_TIME, || indexes.clone().into_iter().all(has_copies)).await;
    }

    fn crash(&self, index: usize) {
        self.network.kill(self.nodes[index].name());
        self.pause_tasks(index);
        self.nodes[index].close_groups(&["g".into()]).unwrap();
    }

    /// Removes a member from the views of the `others`.
    fn remove(&self, index: usize, others: &[usize]) {
        let view = without(self.nodes[others[0]].view().members(), self.nodes[index].name());
        self.change_views(others, &view);
    }

    async fn put_all(&self, index: usize, value: &str) {
        for key in keys() {
            self.put(index, &key, value).await.unwrap();
        }
    }

    async fn read(&self, index: usize, key: &str) -> Option<String> {
        let answer = self.groups[index].get(key, FAILOVER_TIME).await.unwrap();
        answer.value.is_some().then(|| text(&answer).to_owned())
    }

    async fn assert_all(&self, index: usize, value: &str) {
        for key in keys() {
            assert_eq!(self.read(index, &key).await.as_deref(), Some(value), "{key}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn crash_keeps_values_with_their_ttls_and_tags_and_brings_back_no_deleted_one() {
    // In the second cluster, the next owner of half of the slots is in the same zone, and fetches them.
    for zones in [["", "", "", ""], ["a", "a", "b", "b"]] {
        let listed = names(4).into_iter().zip(zones);
        let listed =
            listed.map(|(name, zone)| Member { zone: zone.into(), ..Member::new(name.as_str(), name.as_str()) });
        let cluster = start_with(Members::new(listed).unwrap(), open).await;
        let (group, ttl) = (&cluster.groups[1], Duration::from_secs(60));
        let value_of = |number: usize| {
            let tags: Tags = [Tag::of(&[(number % 2) as u8])].into_iter().collect();
            Value::new(vec![number as u8; if number.is_multiple_of(5) { 300_000 } else { 9 }]).with_tags(tags)
        };
        for (number, key) in keys().enumerate() {
            group.put(&key, value_of(number), Some(ttl), Condition::Always, TIMEOUT).await.unwrap();
            group.increment(&Key::new(format!("n{key}")).unwrap(), 2, None, TIMEOUT).await.unwrap();
            cluster.put(1, &format!("d{key}"), "gone").await.unwrap();
            group.delete(format!("d{key}"), Condition::Always, TIMEOUT).await.unwrap();
        }
        cluster.wait_for_copies(0..4).await;
        let held = |index| cluster.copies(index).held_values;
        assert_eq!((0..4).map(held).sum::<u64>(), 400);
        if !zones[0].is_empty() {
            let owned = |index: usize| cluster.groups[index].store_stats().main.items;
            assert_eq!(held(2) + held(3), owned(0) + owned(1), "each zone holds the other's copies");
        }
        sleep(ttl / 2).await;
        cluster.crash(0);
        cluster.remove(0, &[1, 2, 3]);

        for (number, key) in keys().enumerate() {
            let answer = group.get(&key, TIMEOUT).await.unwrap();
            assert_eq!(answer.value, Some(value_of(number)), "{key}");
            assert!((20..30).contains(&answer.ttl_left.unwrap().as_secs()), "{key}: {:?}", answer.ttl_left);
            assert_eq!(cluster.read(1, &format!("n{key}")).await.as_deref(), Some("2"));
            assert_eq!(cluster.read(1, &format!("d{key}")).await, None);
        }
        group.invalidate_tags(&[[1_u8]], TIMEOUT).await.unwrap();
        for (number, key) in keys().enumerate() {
            assert_eq!(group.get(&key, TIMEOUT).await.unwrap().value.is_some(), number % 2 == 0, "{key}");
        }
        assert!((1..4).all(|index| cluster.copies(index).restored_values > 0 && cluster.copies(index).lost_slots == 0));
    }
}

#[tokio::test(start_paused = true)]
async fn error_that_names_no_refusal_does_not_end_a_search_for_copies() {
    // Node 1 takes over slots whose copies are in the other zone.
    let listed = names(4).into_iter().zip(["a", "a", "b", "b"]);
    let listed = listed.map(|(name, zone)| Member { zone: zone.into(), ..Member::new(name.as_str(), name.as_str()) });
    let cluster = start_with(Members::new(listed).unwrap(), open).await;
    cluster.put_all(1, "v").await;
    cluster.wait_for_copies(0..4).await;
    let is_search = |call: &ControlCall| matches!(call, ControlCall::Backup { op: BackupOp::Find { .. }, .. });
    let backups = [2, 3].map(|index| cluster.withhold(index, is_search));
    backups.iter().for_each(|backup| backup.reject());
    cluster.crash(0);
    cluster.remove(0, &[1, 2, 3]);
    sleep(Duration::from_secs(5)).await;
    backups.iter().for_each(|backup| backup.disable());
    cluster.assert_all(1, "v").await;
}

/// Node 0 crashes, and the `draining` nodes pass its slots on in turn while the `silent` ones hold up the search for
/// their copies. Returns the keys that node 1 took over first.
async fn drain_during_search(
    open: impl Fn(&Node) -> Result<Group, Error>,
    draining: &[usize],
    silent: &[usize],
) -> (Cluster, Vec<String>) {
    let listed = names(5).into_iter().zip(["a", "a", "a", "b", "b"]);
    let listed = listed.map(|(name, zone)| Member { zone: zone.into(), ..Member::new(name.as_str(), name.as_str()) });
    let mut listed: Vec<_> = listed.collect();
    let cluster = start_with(Members::new(listed.clone()).unwrap(), open).await;
    cluster.put_all(4, "v").await;
    cluster.wait_for_copies([0, 1]).await;
    let is_search = |call: &ControlCall| matches!(call, ControlCall::Backup { op: BackupOp::Find { .. }, .. });
    let backups: Vec<_> = silent.iter().map(|index| cluster.withhold(*index, is_search)).collect();
    backups.iter().for_each(|backup| backup.reject());
    let taken = keys().filter(|key| cluster.owner(key) == 0 && cluster.stand_in(key) == 1).collect();
    cluster.crash(0);
    cluster.remove(0, &[1, 2, 3, 4]);
    for index in draining {
        sleep(Duration::from_secs(2)).await;
        listed[*index].state = MemberState::Draining;
        cluster.change_views(&[1, 2, 3, 4], &Members::new(listed[1..].to_vec()).unwrap());
    }
    sleep(Duration::from_secs(1)).await;
    backups.iter().for_each(|backup| backup.disable());
    (cluster, taken)
}

#[tokio::test(start_paused = true)]
async fn search_does_not_wait_for_a_later_owner_of_its_slots() {
    let (cluster, _) = drain_during_search(open, &[1, 2], &[3, 4]).await;
    let answering_since = Instant::now();
    cluster.assert_all(4, "v").await;
    assert!(answering_since.elapsed() < Duration::from_secs(3), "{:?}", answering_since.elapsed());
}

#[tokio::test(start_paused = true)]
async fn search_goes_on_for_a_next_owner_that_keeps_no_copies() {
    let open = |node: &Node| match &**node.name() {
        "n2" => node.open_group("g", GroupConfig::default(), None),
        _ => open(node),
    };
    for silent in [&[3, 4][..], &[2, 3, 4]] {
        let (cluster, taken) = drain_during_search(open, &[1], silent).await;
        assert!(!taken.is_empty());
        for key in taken {
            assert_eq!(cluster.read(4, &key).await.as_deref(), Some("v"), "{key} with {silent:?} silent");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn values_survive_a_drain_a_join_and_one_crash_after_another() {
    let cluster = start(4).await;
    cluster.put_all(3, "v").await;
    for states in [&[(0, MemberState::Draining)][..], &[]] {
        cluster.settle_with_states(states).await;
        cluster.wait_for_copies(0..4).await;
    }
    sleep(Duration::from_secs(1)).await;
    assert_eq!((0..4).map(|index| cluster.copies(index).held_values).sum::<u64>(), 200, "old copies are dropped");
    for index in 0..3 {
        cluster.wait_for_copies(index..4).await;
        cluster.crash(index);
        cluster.remove(index, &Vec::from_iter(index + 1..4));
        cluster.assert_all(3, "v").await;
    }
    cluster.put_all(3, "alone").await;
    wait_until(TIMEOUT, || cluster.copies(3).slots_without_backup == Slot::all().count()).await;
}

#[tokio::test(start_paused = true)]
async fn member_of_a_static_list_gets_its_values_back_when_it_restarts() {
    let mut cluster = start(3).await;
    cluster.put_all(1, "v").await;
    cluster.crash(0);
    // The copies on the dead node move to the other one.
    for key in keys().filter(|key| cluster.owner(key) != 0) {
        cluster.put(1, &key, "v").await.unwrap();
    }
    sleep(Duration::from_secs(40)).await;
    let node = cluster.restart(0, listed(&[0, 1, 2]));
    (cluster.groups[0], cluster.nodes[0]) = (open(&node).unwrap(), node.clone());
    cluster.assert_all(0, "v").await;
    cluster.wait_for_copies(0..3).await;
}

/// Nodes 0 and 1 lose their values while node 2 is silent.
async fn restart_two_beside_a_silent_member() -> Cluster {
    let mut cluster = start(3).await;
    cluster.put_all(0, "v").await;
    cluster.wait_for_copies(0..3).await;
    cluster.hold(2);
    cluster.crash(0);
    cluster.crash(1);
    for index in 0..2 {
        let node = cluster.restart(index, listed(&[0, 1, 2]));
        (cluster.groups[index], cluster.nodes[index]) = (open(&node).unwrap(), node.clone());
    }
    cluster
}

#[tokio::test(start_paused = true)]
async fn loss_that_only_a_removed_member_knows_of_is_reported_when_it_returns() {
    let cluster = restart_two_beside_a_silent_member().await;
    // Without incarnations, a removal would pass for an operator's change of a static list.
    let run = |node: &Node| Member {
        incarnation: node.identity().incarnation(),
        ..Member::new(node.name().clone(), node.name().clone())
    };
    let list_first =
        |count| cluster.change_views(&[0, 1], &Members::new(cluster.nodes[..count].iter().map(run)).unwrap());
    list_first(3);
    list_first(2);
    sleep(FAILOVER_TIME).await;
    assert_eq!(cluster.copies(0).lost_slots, 0);
    cluster.release(2);
    list_first(3);
    sleep(FAILOVER_TIME).await;
    assert!(cluster.copies(0).lost_slots > 5_000, "{}", cluster.copies(0).lost_slots);
}

#[tokio::test(start_paused = true)]
async fn loss_that_only_a_silent_member_knows_of_is_reported_when_it_answers() {
    let cluster = restart_two_beside_a_silent_member().await;
    sleep(FAILOVER_TIME).await;
    cluster.release(2);
    sleep(FAILOVER_TIME).await;

    let view = cluster.nodes[0].view();
    let owned = Slot::all().filter(|slot| view.is_mine(*slot, &[]));
    assert_eq!(cluster.copies(0).lost_slots, owned.count() as u64);
}

#[tokio::test(start_paused = true)]
async fn write_is_indeterminate_while_the_only_other_member_is_silent() {
    let cluster = start(2).await;
    let key = cluster.key_owned_by(0);
    cluster.hold(1);
    assert_eq!(cluster.put(0, &key, "1").await.unwrap_err().kind(), ErrorKind::Indeterminate);
    let increment = cluster.groups[0].increment(&Key::new(key.clone()).unwrap(), 1, None, TIMEOUT).await;
    assert_eq!(increment.unwrap_err().kind(), ErrorKind::Indeterminate);
    assert_eq!(cluster.read(0, &key).await.as_deref(), Some("2"));
    assert!(cluster.copies(0).slots_without_copy > 0);
    // The second attempt finds nothing to remove.
    for _ in 0..2 {
        let removal = cluster.groups[0].set_ttl(&Key::new(key.clone()).unwrap(), Some(Duration::ZERO), TIMEOUT).await;
        assert_eq!(removal.unwrap_err().kind(), ErrorKind::Indeterminate);
    }

    cluster.crash(1);
    cluster.release(1);
    cluster.put(0, &key, "without a copy").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn repeated_invalidation_does_not_yield_to_a_value_that_the_backup_lacks() {
    let cluster = start(2).await;
    let key = cluster.key_owned_by(0);
    cluster.put(0, &key, "old").await.unwrap();
    cluster.hold(1);
    cluster.groups[0].invalidate(&key, Duration::from_secs(1)).await.unwrap_err();
    assert_eq!(cluster.put(0, &key, "new").await.unwrap_err().kind(), ErrorKind::Indeterminate);
    sleep(FAILOVER_TIME).await;
    assert_eq!(cluster.groups[0].courier().stats().pending, 1, "the backup still has the old value");

    cluster.release(1);
    sleep(FAILOVER_TIME).await;
    assert_eq!(cluster.groups[0].courier().stats().pending, 0);
    assert_eq!(cluster.read(0, &key).await.as_deref(), Some("new"));
}

#[tokio::test(start_paused = true)]
async fn writes_go_on_beside_a_member_that_keeps_no_copies() {
    let open = |node: &Node| match &**node.name() {
        "n0" => open(node),
        _ => node.open_group("g", GroupConfig::default(), None),
    };
    let cluster = start_with(listed(&[0, 1]), open).await;
    let started_at = Instant::now();
    cluster.put_all(0, "v").await;
    assert!(started_at.elapsed() < Duration::from_secs(1));
    let stats = cluster.copies(0);
    assert!(stats.slots_without_backup > 0 && stats.slots_without_backup == stats.slots_without_copy);
}

/// Leaves the key's stand-in with "old" in its copy, and the third node with "new" in a later one.
async fn outdate_first_copy(cluster: &Cluster) -> [usize; 3] {
    let roles @ [owner, stand_in, _] = cluster.roles("k");
    cluster.put(owner, "k", "old").await.unwrap();
    let is_from_owner = |call: &ControlCall| {
        matches!(
            call,
            ControlCall::Backup { op: BackupOp::Begin { .. } | BackupOp::Announce(_) | BackupOp::Update(_), .. }
        )
    };
    cluster.withhold(stand_in, is_from_owner);
    cluster.groups[owner].put("k", "new".into(), None, Condition::Always, FAILOVER_TIME).await.unwrap();
    roles
}

#[tokio::test(start_paused = true)]
async fn latest_copy_is_restored_although_the_new_owner_holds_an_earlier_one() {
    let cluster = start(3).await;
    let [owner, stand_in, third] = outdate_first_copy(&cluster).await;
    cluster.crash(owner);
    cluster.remove(owner, &[stand_in, third]);
    assert_eq!(cluster.read(stand_in, "k").await.as_deref(), Some("new"));
}

#[tokio::test(start_paused = true)]
async fn earlier_copy_is_not_restored_if_the_latest_is_lost_with_its_owner() {
    for is_restarted in [false, true] {
        let cluster = start(3).await;
        let [owner, stand_in, third] = outdate_first_copy(&cluster).await;
        cluster.crash(owner);
        cluster.crash(third);
        cluster.remove(owner, &[stand_in]);
        let restarted = is_restarted.then(|| cluster.restart(third, cluster.nodes[stand_in].view().members().clone()));
        let _group = restarted.as_ref().map(|node| open(node).unwrap());
        if !is_restarted {
            cluster.remove(third, &[stand_in]);
        }
        assert_eq!(cluster.read(stand_in, "k").await, None);
        assert!(cluster.copies(stand_in).lost_slots > 0);
    }
}

#[tokio::test(start_paused = true)]
async fn replaced_owner_gets_no_write_confirmed_that_its_successor_has_missed() {
    let listed = names(3).into_iter().zip(["a", "a", "b"]);
    let listed = listed.map(|(name, zone)| Member { zone: zone.into(), ..Member::new(name.as_str(), name.as_str()) });
    let cluster = start_with(Members::new(listed).unwrap(), open).await;
    let key = keys().find(|key| cluster.roles(key) == [0, 1, 2]).unwrap();
    cluster.put(0, &key, "old").await.unwrap();
    cluster.wait_for_copies(0..3).await;
    // The first write has caused an announcement, which must not be among the withheld calls.
    sleep(Duration::from_millis(10)).await;
    // The owner stands still with a write on its way. The holder does not hear of the successor's own copy.
    let is_withheld = |call: &ControlCall| match call {
        ControlCall::Backup { op: BackupOp::Update(update), .. } => !update.page.entries.is_empty(),
        call => matches!(call, ControlCall::Backup { op: BackupOp::Begin { .. } | BackupOp::Announce(_), .. }),
    };
    let filter = cluster.withhold(2, is_withheld);
    let put = cluster.spawn_put(0, &key, "late");
    sleep(Duration::from_millis(10)).await;
    cluster.block(0);
    cluster.remove(0, &[1, 2]);
    assert_eq!(cluster.read(1, &key).await.as_deref(), Some("old"));

    let receipt = filter.deliver_first().await;
    let ControlReply::Backup(BackupReply::Receipt(receipt)) = receipt else { panic!("{receipt:?}") };
    assert!(receipt.refused.contains(Slot::of("g", key.as_bytes())));
    assert_eq!(put.await.unwrap().unwrap_err().kind(), ErrorKind::Indeterminate);
}

#[tokio::test(start_paused = true)]
async fn owner_that_releases_its_slots_after_its_removal_hands_their_values_over() {
    let cluster = start(3).await;
    let [owner, stand_in, third] = cluster.roles("k");
    cluster.put(owner, "k", "1").await.unwrap();
    cluster.wait_for_copies(0..3).await;
    // The owner still answers, as after a pause.
    cluster.remove(owner, &[stand_in, third]);
    assert_eq!(cluster.read(stand_in, "k").await.as_deref(), Some("1"));
}

#[tokio::test(start_paused = true)]
async fn loss_of_a_whole_zone_loses_no_value() {
    let listed = names(6).into_iter().zip(["a", "a", "b", "b", "c", "c"]).zip(1..);
    let listed = listed.map(|((name, zone), incarnation)| Member {
        zone: zone.into(),
        incarnation,
        ..Member::new(name.as_str(), name.as_str())
    });
    let cluster = start_with(Members::new(listed).unwrap(), open).await;
    cluster.put_all(2, "v").await;
    cluster.wait_for_copies(0..6).await;
    cluster.crash(0);
    cluster.crash(1);
    cluster.remove(0, &[2, 3, 4, 5]);
    sleep(Duration::from_secs(4)).await;
    cluster.remove(1, &[2, 3, 4, 5]);
    cluster.assert_all(2, "v").await;
    assert!((2..6).all(|index| cluster.copies(index).lost_slots == 0));
}

#[tokio::test(start_paused = true)]
async fn restore_of_a_copy_that_had_not_filled_is_reported_as_a_loss() {
    let cluster = start(3).await;
    cluster.put_all(2, "v").await;
    let has_values = |call: &ControlCall| matches!(call, ControlCall::Backup { op: BackupOp::Update(update), .. } if !update.page.entries.is_empty());
    cluster.withhold(2, has_values);
    for index in 0..2 {
        cluster.crash(index);
        cluster.remove(index, &Vec::from_iter(index + 1..3));
        sleep(Duration::from_millis(1_500)).await;
    }
    let key = keys().next().unwrap();
    cluster.read(2, &key).await;
    assert!(cluster.groups[2].store_stats().main.items < 200);
    assert!(cluster.copies(2).lost_slots > 0);
}

#[tokio::test(start_paused = true)]
async fn full_group_evicts_its_oldest_values_after_a_crash() {
    // With zones, some values are fetched from another node.
    for zones in [&["", "", ""][..], &["a", "a", "b", "b"]] {
        check_eviction_after_a_crash(zones).await;
    }
}

async fn check_eviction_after_a_crash(zones: &[&str]) {
    let open = |node: &Node| open_with(node, GroupConfig { capacity_bytes: 16 << 20, ..GroupConfig::default() });
    let listed = names(zones.len()).into_iter().zip(zones);
    let listed =
        listed.map(|(name, zone)| Member { zone: (*zone).into(), ..Member::new(name.as_str(), name.as_str()) });
    let cluster = start_with(Members::new(listed).unwrap(), open).await;
    let (session, report) = ("x".repeat(10_000), "x".repeat(600_000));
    for number in 0..4_000 {
        cluster.put(1, &format!("old{number}"), if number % 200 == 0 { &report } else { &session }).await.unwrap();
    }
    let locks = || (0..600).map(|number| format!("lock{number}"));
    for lock in locks() {
        cluster.put(1, &lock, "held").await.unwrap();
    }
    cluster.wait_for_copies(0..zones.len()).await;
    let before = cluster.groups[1].store_stats().main.evictions.capacity;
    cluster.crash(0);
    cluster.remove(0, &Vec::from_iter(1..zones.len()));
    sleep(FAILOVER_TIME).await;
    assert!(cluster.groups[1].store_stats().main.evictions.capacity > before);
    let mut evicted = Vec::new();
    for lock in locks() {
        if cluster.read(1, &lock).await.is_none() {
            evicted.push(lock);
        }
    }
    assert_eq!(evicted.len(), 0, "{zones:?}");
}

#[tokio::test(start_paused = true)]
async fn full_group_keeps_the_copies_of_the_values_that_are_read_within_its_capacity() {
    const CAPACITY: u64 = 2 << 20;
    let open = |node: &Node| open_with(node, GroupConfig { capacity_bytes: CAPACITY, ..GroupConfig::default() });
    let cluster = start_with(listed(&[0, 1, 2]), open).await;
    cluster.put_all(0, "read").await;
    let filler = "x".repeat(2_000);
    for round in 0..40 {
        for number in 0..100 {
            cluster.put(0, &format!("f{round}-{number}"), &filler).await.unwrap();
        }
        for key in keys() {
            cluster.assert_read(cluster.owner(&key)..cluster.owner(&key) + 1, &key, "read").await;
        }
    }
    cluster.wait_for_copies(0..3).await;
    sleep(Duration::from_secs(1)).await;
    for index in 0..3 {
        let (own, held) = (cluster.groups[index].store_stats(), cluster.copies(index).held_bytes);
        assert!(own.main.evictions.capacity > 0 && held > CAPACITY / 3, "{own:?}, {held}");
        assert!(own.bytes() + held <= CAPACITY + CAPACITY / 64, "{own:?}, {held}");
    }
    let [owned, held] = [|it: &Group| it.store_stats().main.items, |it: &Group| it.copies().unwrap().stats().held_values]
        .map(|count| cluster.groups.iter().map(count).sum::<u64>());
    assert_eq!(owned, held);
}

#[tokio::test(start_paused = true)]
async fn copy_is_filled_again_soon_after_its_holder_has_room() {
    let with_mib = |mib: u64| GroupConfig { capacity_bytes: mib << 20, ..GroupConfig::default() };
    let open = |node: &Node| open_with(node, with_mib(if **node.name() == *"n1" { 1 } else { 64 }));
    let cluster = start_with(listed(&[0, 1]), open).await;
    cluster.put_all(0, &"x".repeat(20_000)).await;
    sleep(Duration::from_secs(1)).await;
    assert!(cluster.copies(0).slots_without_backup > 0);
    cluster.groups[1].set_config(with_mib(64)).unwrap();
    cluster.wait_for_copies(0..2).await;
    assert_eq!(cluster.copies(1).held_values, cluster.groups[0].store_stats().main.items);
}

#[tokio::test(start_paused = true)]
async fn last_node_keeps_all_values_that_fit_its_capacity() {
    let open = |node: &Node| open_with(node, GroupConfig { capacity_bytes: 2 << 20, ..GroupConfig::default() });
    let (cluster, value) = (start_with(listed(&[0, 1]), open).await, "x".repeat(8_000));
    cluster.put_all(0, &value).await;
    cluster.wait_for_copies(0..2).await;
    sleep(Duration::from_secs(1)).await;
    cluster.crash(0);
    cluster.remove(0, &[1]);
    cluster.assert_all(1, &value).await;
}

#[tokio::test(start_paused = true)]
async fn copy_ends_when_its_slot_goes_to_a_member_that_keeps_none() {
    let open = |node: &Node| match &**node.name() {
        "n2" => node.open_group("g", GroupConfig::default(), None),
        _ => open(node),
    };
    let state_of = |name: &str| if name == "n2" { MemberState::Draining } else { MemberState::Serving };
    let listed = names(3).into_iter().map(|name| Member { state: state_of(&name), ..Member::new(&*name, &*name) });
    let cluster = start_with(Members::new(listed).unwrap(), open).await;
    cluster.put_all(0, "v").await;
    cluster.settle_with_states(&[]).await;
    cluster.wait_for_copies(0..2).await;
    sleep(Duration::from_secs(1)).await;
    let held = cluster.copies(0).held_values + cluster.copies(1).held_values;
    assert_eq!(held, keys().filter(|key| cluster.owner(key) != 2).count() as u64);
}

#[tokio::test(start_paused = true)]
async fn owner_that_is_cut_off_from_its_quorum_acknowledges_no_write_without_a_copy() {
    let (mut cluster, mut mesh) = (Cluster::of(0).start().await, Mesh::new(2));
    (0..3).for_each(|_| _ = mesh.add_node(&mut cluster, listed(&[0, 1, 2]), open));
    cluster.connect(&[0, 1, 2]);
    let key = cluster.key_owned_by(0);
    sleep(FAILOVER_TIME).await;
    cluster.put(0, &key, "copied").await.unwrap();
    cluster.cut_off(0);
    let put = cluster.spawn_put(0, &key, "alone");
    sleep(Duration::from_millis(10)).await;
    cluster.set_views(&[0], &[0]);
    assert_eq!(put.await.unwrap().unwrap_err().kind(), ErrorKind::Indeterminate);
}

#[tokio::test(start_paused = true)]
async fn survivor_keeps_its_values_if_a_crash_costs_it_the_quorum_and_the_peer_returns_without_its_log() {
    let (mut cluster, mut mesh) = (Cluster::of(0).start().await, Mesh::new(2));
    (0..2).for_each(|_| _ = mesh.add_node(&mut cluster, listed(&[0, 1]), open));
    cluster.connect(&[0, 1]);
    sleep(FAILOVER_TIME).await;
    cluster.put_all(0, "v").await;
    cluster.cut_off(1);
    sleep(FAILOVER_TIME).await;
    mesh.restart(&mut cluster, 1, listed(&[0, 1]));
    cluster.nodes[1].close_groups(&["g".into()]).unwrap();
    cluster.groups[1] = open(&cluster.nodes[1]).unwrap();
    cluster.connect(&[0, 1]);
    sleep(FAILOVER_TIME).await;
    cluster.assert_all(0, "v").await;
}

#[tokio::test(start_paused = true)]
async fn only_an_eventual_group_without_an_origin_can_have_copies() {
    let cluster = Cluster::of(1).start().await;
    let settings = GroupConfig { keeps_copies: true, ..GroupConfig::default() };
    let loader: Arc<dyn Loader> = Arc::new(FakeOrigin::new(1));
    let refused = cluster.nodes[0].open_group("h", settings, Some(loader)).unwrap_err();
    assert!(refused.is_invalid() && refused.message().contains("without an origin"), "{refused}");
}
