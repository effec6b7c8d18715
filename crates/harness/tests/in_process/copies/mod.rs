//! Groups with a second copy of each value, through crashes, pauses, joins and drains (K1 to K5, H1, H3).

mod batches;
mod expiry;
mod full;
mod moves;
mod splits;
mod static_list;
mod witnesses;

use futures_util::future::join_all;
use larder_core::{
    Key,
    claim::{ControlMessage, ControlReply},
    internal::{BackupOp, BackupReply, CopyStats, MoveOp, PageRequest},
    store::{Tag, Tags},
};

use crate::*;

/// The time until a quorum has taken over the slots of a node that it has just removed.
const TAKEOVER_TIME: Duration = Duration::from_secs(5);

/// How long a quorum waits for the nodes that have a slot's values.
const RETURN_WAIT: Duration = Duration::from_secs(30);

fn copied() -> GroupConfig {
    GroupConfig { keeps_copies: true, ..GroupConfig::default() }
}

fn copied_within(capacity_bytes: u64) -> GroupConfig {
    GroupConfig { capacity_bytes, ..copied() }
}

fn with_copies(count: usize) -> ClusterBuilder {
    Cluster::of(count).config(&copied()).latency(Duration::from_millis(1))
}

fn with_copies_except_on(count: usize, name: &'static str) -> ClusterBuilder {
    let config = move |node: &Node| GroupConfig { keeps_copies: **node.name() != *name, ..GroupConfig::default() };
    with_copies(count).groups(move |node| node.open_group("g", config(node), None))
}

fn in_zones(zones: &[&str]) -> ClusterBuilder {
    with_copies(zones.len()).zones(zones)
}

/// Returns the smallest clusters that go on without two of their nodes: one without a quorum, and one with a majority.
fn surviving_two_crashes() -> [ClusterBuilder; 2] {
    [with_copies(3).without_quorum(), with_copies(5)]
}

/// Starts the nodes, and waits until they accept writes.
async fn start(nodes: ClusterBuilder) -> Cluster {
    let cluster = nodes.start().await;
    sleep(GroupConfig::default().hot_lease).await;
    cluster
}

/// Starts the nodes, and gives each of the [`keys`] the value `old`.
async fn start_filled(nodes: ClusterBuilder) -> Cluster {
    let cluster = start(nodes).await;
    put_all(&cluster, 0, "old").await;
    cluster
}

fn is_fetch(call: &ControlCall) -> bool {
    matches!(call, ControlCall::Move { op: MoveOp::Fetch(_, PageRequest::Next { .. }), .. })
}

pub(crate) fn is_search(call: &ControlCall) -> bool {
    matches!(call, ControlCall::Backup { op: BackupOp::Find { .. }, .. })
}

fn is_about_copies(call: &ControlCall) -> bool {
    matches!(call, ControlCall::Backup { .. } | ControlCall::Move { .. })
}

fn copies_values(call: &ControlCall) -> bool {
    matches!(call, ControlCall::Backup { op: BackupOp::Update(update), .. } if !update.page.entries.is_empty())
}

fn keys() -> impl Iterator<Item = String> {
    (0..200).map(|number| format!("k{number}"))
}

fn copy_stats(cluster: &Cluster, index: usize) -> CopyStats {
    cluster.groups[index].copies().unwrap().stats()
}

fn owned_values(cluster: &Cluster, indexes: impl IntoIterator<Item = usize>) -> u64 {
    indexes.into_iter().map(|index| cluster.groups[index].store_stats().main.items).sum()
}

fn held_values(cluster: &Cluster, indexes: impl IntoIterator<Item = usize>) -> u64 {
    indexes.into_iter().map(|index| copy_stats(cluster, index).held_values).sum()
}

fn lost_slots(cluster: &Cluster, indexes: impl IntoIterator<Item = usize>) -> u64 {
    indexes.into_iter().map(|index| copy_stats(cluster, index).lost_slots).sum()
}

fn owned_slots(cluster: &Cluster, index: usize) -> u64 {
    let view = cluster.nodes[index].view();
    Slot::all().filter(|slot| view.is_mine(*slot, &[])).count() as u64
}

async fn wait_for_copies(cluster: &Cluster, indexes: impl IntoIterator<Item = usize> + Clone) {
    let has_copies = |index| copy_stats(cluster, index).slots_without_copy == 0;
    wait_until(FAILOVER_TIME, || indexes.clone().into_iter().all(has_copies)).await;
}

pub(crate) fn crash_and_unlist(cluster: &Cluster, index: usize) {
    cluster.crash(index);
    cluster.unlist(index);
}

/// Changes the state of one member, and gives its list to all nodes.
fn announce_state(cluster: &Cluster, index: usize, state: MemberState) {
    cluster.change_all_views(&with_state(cluster.nodes[index].view().members(), index, state));
}

/// Puts a value with the time to replace a silent backup.
async fn put_patiently(cluster: &Cluster, index: usize, key: &str, value: &'static str) -> Result<(), ErrorKind> {
    let put = cluster.groups[index].put(key, value.into(), None, Condition::Always, FAILOVER_TIME);
    put.await.map(drop).map_err(|error| error.kind())
}

async fn put_all(cluster: &Cluster, index: usize, value: &str) {
    join_all(keys().map(async |key| cluster.put(index, &key, value).await.unwrap())).await;
}

/// Puts values in batches, which are much cheaper, but so slowly that the stores are resized on the way.
async fn put_steadily<'a>(cluster: &Cluster, index: usize, entries: impl Iterator<Item = (String, &'a str)>) {
    for batch in Vec::from_iter(entries).chunks(50) {
        join_all(batch.iter().map(async |(key, value)| cluster.put(index, key, value).await.unwrap())).await;
        sleep(Duration::from_millis(100)).await;
    }
}

async fn assert_each(cluster: &Cluster, index: usize, keys: impl IntoIterator<Item = String>, value: Option<&str>) {
    let check = async |key: String| assert_eq!(cluster.read(index, &key).await.as_deref(), value, "{key}");
    join_all(keys.into_iter().map(check)).await;
}

async fn assert_all(cluster: &Cluster, index: usize, value: &str) {
    assert_each(cluster, index, keys(), Some(value)).await;
}

/// Hands a node a call in the name of another.
async fn call_as(cluster: &Cluster, from: usize, to: usize, call: ControlCall) -> ControlReply {
    let sender = &cluster.nodes[from];
    let message = ControlMessage::new(sender.name().clone(), sender.identity().incarnation(), call);
    cluster.nodes[to].service(Protocol::Grpc).control(message).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn crash_keeps_values_with_their_ttls_and_tags_and_brings_back_no_deleted_one() {
    // In the second cluster, the next owner of half of the slots is in the same zone, and fetches them.
    for zones in [["", "", "", ""], ["a", "a", "b", "b"]] {
        let cluster = start(in_zones(&zones)).await;
        let group = &cluster.groups[1];
        let ttl = 60 * SECOND;
        let value_of = |number: usize| {
            let tags: Tags = [Tag::of(&[(number % 2) as u8])].into_iter().collect();
            Value::new(vec![number as u8; if number.is_multiple_of(5) { 300_000 } else { 9 }]).with_tags(tags)
        };
        let write = async |(number, key): (usize, String)| {
            group.put(&key, value_of(number), Some(ttl), Condition::Always, TIMEOUT).await.unwrap();
            group.increment(&Key::new(format!("n{key}")).unwrap(), 2, None, TIMEOUT).await.unwrap();
            cluster.put(1, &format!("d{key}"), "gone").await.unwrap();
            cluster.delete(1, &format!("d{key}")).await.unwrap();
        };
        join_all(keys().enumerate().map(write)).await;
        wait_for_copies(&cluster, 0..4).await;
        assert_eq!(held_values(&cluster, 0..4), 400);
        if !zones[0].is_empty() {
            assert_eq!(held_values(&cluster, 2..4), owned_values(&cluster, 0..2), "each zone holds the other's copies");
        }
        sleep(ttl / 2).await;
        crash_and_unlist(&cluster, 0);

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
        assert!((1..4).all(|index| copy_stats(&cluster, index).restored_values > 0));
        assert_eq!(lost_slots(&cluster, 1..4), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn error_that_names_no_refusal_does_not_end_a_search_for_copies() {
    // Node 1 takes over slots whose copies are in the other zone.
    let cluster = start_filled(in_zones(&["a", "a", "b", "b"])).await;
    let backups = [2, 3].map(|index| cluster.withhold(index, is_search));
    backups.iter().for_each(|backup| backup.reject());
    crash_and_unlist(&cluster, 0);
    sleep(TAKEOVER_TIME + 2 * SECOND).await;
    backups.iter().for_each(|backup| backup.disable());
    // The slots refuse requests by now, until the next search (K10).
    wait_until(TAKEOVER_TIME, || (1..4).all(|index| copy_stats(&cluster, index).awaited_slots == 0)).await;
    assert_all(&cluster, 1, "old").await;
}

/// Node 0 crashes, and the `draining` nodes pass its slots on in turn while the `silent` ones hold up the search for
/// their copies. Returns the keys that node 1 took over first.
async fn drain_during_search(nodes: ClusterBuilder, draining: &[usize], silent: &[usize]) -> (Cluster, Vec<String>) {
    let cluster = start_filled(nodes.zones(&["a", "a", "a", "b", "b"])).await;
    let backups: Vec<_> = silent.iter().map(|index| cluster.withhold(*index, is_search)).collect();
    backups.iter().for_each(|backup| backup.reject());
    let taken = keys().filter(|key| cluster.owner(key) == 0 && cluster.stand_in(key) == 1).collect();
    crash_and_unlist(&cluster, 0);
    sleep(TAKEOVER_TIME - 2 * SECOND).await;
    for index in draining {
        sleep(2 * SECOND).await;
        announce_state(&cluster, *index, MemberState::Draining);
    }
    sleep(SECOND).await;
    backups.iter().for_each(|backup| backup.disable());
    (cluster, taken)
}

#[tokio::test(start_paused = true)]
async fn search_does_not_wait_for_a_later_owner_of_its_slots() {
    let (cluster, _) = drain_during_search(with_copies(5), &[1, 2], &[3, 4]).await;
    let answering_since = Instant::now();
    assert_all(&cluster, 4, "old").await;
    assert!(answering_since.elapsed() < Duration::from_secs(3), "{:?}", answering_since.elapsed());
}

#[tokio::test(start_paused = true)]
async fn search_goes_on_for_a_next_owner_that_keeps_no_copies() {
    for silent in [&[3, 4][..], &[2, 3, 4]] {
        let (cluster, taken) = drain_during_search(with_copies_except_on(5, "n2"), &[1], silent).await;
        assert!(!taken.is_empty());
        assert_each(&cluster, 4, taken, Some("old")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn values_survive_a_drain_a_join_and_one_crash_after_another() {
    for nodes in surviving_two_crashes() {
        let cluster = start_filled(nodes).await;
        let count = cluster.nodes.len();
        for states in [&[(0, MemberState::Draining)][..], &[]] {
            cluster.settle_with_states(states).await;
            wait_for_copies(&cluster, 0..count).await;
        }
        sleep(SECOND).await;
        assert_eq!(held_values(&cluster, 0..count), 200, "old copies are dropped");
        for index in 0..2 {
            wait_for_copies(&cluster, index..count).await;
            crash_and_unlist(&cluster, index);
            assert_all(&cluster, 2, "old").await;
        }
        put_all(&cluster, 2, "new").await;
        let unprotected = if count == 3 { Slot::all().count() } else { 0 };
        wait_until(TIMEOUT, || copy_stats(&cluster, 2).slots_without_backup == unprotected).await;
    }
}

#[tokio::test(start_paused = true)]
async fn member_of_a_static_list_gets_its_values_back_when_it_restarts() {
    for stop in [Cluster::crash, Cluster::power_off] {
        let mut cluster = start_filled(with_copies(3).discovery(Discovery::Static)).await;
        stop(&cluster, 0);
        // The copies on the dead node move to the other one. No request for its own keys shows that it is down.
        for key in keys().filter(|key| cluster.owner(key) != 0) {
            cluster.put(1, &key, "old").await.unwrap();
        }
        sleep(40 * SECOND).await;
        cluster.restart(0, &listed(&[0, 1, 2]));
        cluster.reconnect(0);
        assert_all(&cluster, 0, "old").await;
        wait_for_copies(&cluster, 0..3).await;
    }
}

/// Its peers reach the new run before it has told them that it is new.
#[tokio::test(start_paused = true)]
async fn member_of_a_static_list_gets_its_values_back_if_its_own_connections_return_last() {
    let mut cluster = start_filled(with_copies(3).discovery(Discovery::Static)).await;
    cluster.power_off(0);
    sleep(40 * SECOND).await;
    cluster.restart(0, &listed(&[0, 1, 2]));
    (1..3).for_each(|peer| cluster.network.end(peer, 0, LinkFault::NoRoute));
    sleep(2 * SECOND).await;
    cluster.reconnect(0);
    sleep(TIMEOUT).await;
    assert_all(&cluster, 0, "old").await;
}

/// Nodes 0 and 1 lose their values while node 2 is silent.
async fn restart_two_beside_a_silent_member() -> Cluster {
    let mut cluster = start_filled(with_copies(3)).await;
    wait_for_copies(&cluster, 0..3).await;
    cluster.pause(2);
    cluster.crash(1);
    (0..2).for_each(|index| cluster.restart(index, &listed(&[0, 1, 2])));
    cluster
}

#[tokio::test(start_paused = true)]
async fn loss_that_only_a_removed_member_knows_of_is_reported_when_it_returns() {
    let cluster = restart_two_beside_a_silent_member().await;
    cluster.unlist(2);
    sleep(FAILOVER_TIME).await;
    assert_eq!(lost_slots(&cluster, [0]), 0);
    cluster.resume(2);
    cluster.set_views(&[0, 1], &[0, 1, 2]);
    sleep(FAILOVER_TIME).await;
    assert!(lost_slots(&cluster, [0]) > 5_000, "{}", lost_slots(&cluster, [0]));
}

#[tokio::test(start_paused = true)]
async fn loss_that_only_a_silent_member_knows_of_is_reported_when_it_answers() {
    let cluster = restart_two_beside_a_silent_member().await;
    sleep(FAILOVER_TIME).await;
    cluster.resume(2);
    sleep(FAILOVER_TIME).await;
    assert_eq!(lost_slots(&cluster, [0]), owned_slots(&cluster, 0));
}

/// It has nobody to ask for copies, so it starts all slots empty. Only node 2 knows that they had values.
#[tokio::test(start_paused = true)]
async fn loss_is_reported_by_a_node_that_restarted_alone_and_by_the_next_owner_of_its_slots() {
    let mut cluster = start_filled(with_copies(3).without_quorum()).await;
    cluster.cut_off(0);
    cluster.crash(1);
    cluster.restart(0, &listed(&[0]));
    sleep(TAKEOVER_TIME).await;
    assert_eq!(lost_slots(&cluster, [0]), 0);

    // Node 1 takes its slots back before either of the two can ask node 2.
    cluster.restart(1, &listed(&[0, 1, 2]));
    cluster.cut_off(2);
    cluster.connect(&[0, 1]);
    cluster.set_views(&[0], &[0, 1, 2]);
    sleep(TAKEOVER_TIME).await;
    cluster.reconnect(2);
    sleep(TAKEOVER_TIME).await;
    for index in 0..2 {
        assert_eq!(lost_slots(&cluster, [index]), owned_slots(&cluster, index), "n{index}");
    }
}

#[tokio::test(start_paused = true)]
async fn write_is_indeterminate_while_the_only_other_member_is_silent() {
    let cluster = start(with_copies(2).without_quorum()).await;
    let key = cluster.key_owned_by(0);
    cluster.hold(1);
    assert_eq!(cluster.put(0, &key, "1").await.unwrap_err().kind(), ErrorKind::Indeterminate);
    let increment = cluster.groups[0].increment(&Key::new(key.clone()).unwrap(), 1, None, TIMEOUT).await;
    assert_eq!(increment.unwrap_err().kind(), ErrorKind::Indeterminate);
    assert_eq!(cluster.read(0, &key).await.as_deref(), Some("2"));
    assert!(copy_stats(&cluster, 0).slots_without_copy > 0);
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
    let cluster = start(with_copies(2)).await;
    let key = cluster.key_owned_by(0);
    cluster.put(0, &key, "old").await.unwrap();
    let backup = cluster.withhold(1, is_about_copies);
    cluster.groups[0].invalidate(&key, SECOND).await.unwrap_err();
    assert_eq!(cluster.put(0, &key, "new").await.unwrap_err().kind(), ErrorKind::Indeterminate);
    sleep(FAILOVER_TIME).await;
    assert_eq!(cluster.groups[0].courier().stats().pending, 1, "the backup still has the old value");

    backup.disable();
    sleep(FAILOVER_TIME).await;
    assert_eq!(cluster.groups[0].courier().stats().pending, 0);
    assert_eq!(cluster.read(0, &key).await.as_deref(), Some("new"));
}

#[tokio::test(start_paused = true)]
async fn writes_go_on_beside_a_member_that_keeps_no_copies() {
    let cluster = start(with_copies_except_on(2, "n1")).await;
    let started_at = Instant::now();
    for key in keys() {
        cluster.put(0, &key, "v").await.unwrap();
    }
    assert!(started_at.elapsed() < SECOND);
    let stats = copy_stats(&cluster, 0);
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
    put_patiently(cluster, owner, "k", "new").await.unwrap();
    roles
}

#[tokio::test(start_paused = true)]
async fn latest_copy_is_restored_although_the_new_owner_holds_an_earlier_one() {
    let cluster = start(with_copies(3)).await;
    let [owner, stand_in, _] = outdate_first_copy(&cluster).await;
    crash_and_unlist(&cluster, owner);
    assert_eq!(cluster.read(stand_in, "k").await.as_deref(), Some("new"));
}

#[tokio::test(start_paused = true)]
async fn earlier_copy_is_not_restored_if_the_latest_is_lost_with_its_owner() {
    for is_restarted in [false, true] {
        let mut cluster = start(with_copies(3).without_quorum()).await;
        let [owner, stand_in, third] = outdate_first_copy(&cluster).await;
        cluster.crash(third);
        crash_and_unlist(&cluster, owner);
        if is_restarted {
            cluster.restart(third, &listed(&[stand_in, third]));
        } else {
            cluster.unlist(third);
        }
        assert_eq!(cluster.read(stand_in, "k").await, None);
        assert!(copy_stats(&cluster, stand_in).lost_slots > 0);
    }
}

#[tokio::test(start_paused = true)]
async fn replaced_owner_gets_no_write_confirmed_that_its_successor_has_missed() {
    let cluster = start(in_zones(&["a", "a", "b"])).await;
    let key = cluster.key_on(0, 1);
    cluster.put(0, &key, "old").await.unwrap();
    wait_for_copies(&cluster, 0..3).await;
    // The first write has caused an announcement, which must not be among the withheld calls.
    sleep(Duration::from_millis(10)).await;
    // The owner stands still with a write on its way. The holder does not hear of the successor's own copy.
    let filter = cluster.withhold(2, |call| {
        copies_values(call)
            || matches!(call, ControlCall::Backup { op: BackupOp::Begin { .. } | BackupOp::Announce(_), .. })
    });
    let put = cluster.spawn_put(0, &key, "late");
    sleep(Duration::from_millis(10)).await;
    cluster.block(0);
    cluster.unlist(0);
    assert_eq!(cluster.read(1, &key).await.as_deref(), Some("old"));

    let receipt = filter.deliver_first().await;
    let ControlReply::Backup(BackupReply::Receipt(receipt)) = receipt else { panic!("{receipt:?}") };
    assert!(receipt.refused.contains(slot(&key)));
    assert_eq!(put.await.unwrap().unwrap_err().kind(), ErrorKind::Indeterminate);
}

#[tokio::test(start_paused = true)]
async fn owner_that_releases_its_slots_after_its_removal_hands_their_values_over() {
    let cluster = start(with_copies(3)).await;
    let [owner, stand_in, _] = cluster.roles("k");
    cluster.put(owner, "k", "1").await.unwrap();
    wait_for_copies(&cluster, 0..3).await;
    // The owner still answers, as after a pause.
    cluster.unlist(owner);
    assert_eq!(cluster.read(stand_in, "k").await.as_deref(), Some("1"));
}

#[tokio::test(start_paused = true)]
async fn loss_of_a_whole_zone_loses_no_value() {
    let zones = ["a", "a", "b", "b", "c", "c"];
    for nodes in [in_zones(&zones), in_zones(&zones).without_quorum()] {
        let cluster = start_filled(nodes).await;
        wait_for_copies(&cluster, 0..6).await;
        cluster.crash(1);
        crash_and_unlist(&cluster, 0);
        sleep(4 * SECOND).await;
        cluster.unlist(1);
        assert_all(&cluster, 2, "old").await;
        assert_eq!(lost_slots(&cluster, 2..6), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn restore_of_a_copy_that_had_not_filled_is_reported_as_a_loss() {
    for nodes in surviving_two_crashes() {
        let cluster = start_filled(nodes).await;
        let survivors = 2..cluster.nodes.len();
        survivors.clone().for_each(|index| drop(cluster.withhold(index, copies_values)));
        for index in 0..2 {
            crash_and_unlist(&cluster, index);
            sleep(TAKEOVER_TIME).await;
        }
        sleep(RETURN_WAIT).await;
        assert!(owned_values(&cluster, survivors.clone()) < 200);
        assert!(lost_slots(&cluster, survivors) > 0);
    }
}

#[tokio::test(start_paused = true)]
async fn full_group_evicts_its_oldest_values_after_a_crash() {
    // With zones, some values are fetched from another node.
    for zones in [&["", "", ""][..], &["a", "a", "b", "b"]] {
        check_eviction_after_a_crash(zones).await;
    }
}

async fn check_eviction_after_a_crash(zones: &[&str]) {
    let cluster = start(in_zones(zones).config(&copied_within(16 << 20))).await;
    let text = "x".repeat(600_000);
    let value = |number: usize| if number.is_multiple_of(200) { &text[..] } else { &text[..10_000] };
    put_steadily(&cluster, 1, (0..4_000).map(|number| (format!("old{number}"), value(number)))).await;
    let locks = || (0..600).map(|number| format!("lock{number}"));
    put_steadily(&cluster, 1, locks().map(|lock| (lock, "held"))).await;
    wait_for_copies(&cluster, 0..zones.len()).await;
    let before = cluster.groups[1].store_stats().main.evictions.capacity;
    crash_and_unlist(&cluster, 0);
    sleep(FAILOVER_TIME).await;
    assert!(cluster.groups[1].store_stats().main.evictions.capacity > before);
    assert_each(&cluster, 1, locks(), Some("held")).await;
}

#[tokio::test(start_paused = true)]
async fn full_group_keeps_the_copies_of_the_values_that_are_read_within_its_capacity() {
    const CAPACITY: u64 = 2 << 20;
    let cluster = start(with_copies(3).config(&copied_within(CAPACITY))).await;
    put_all(&cluster, 0, "read").await;
    let filler = "x".repeat(2_000);
    for round in 0..40 {
        put_steadily(&cluster, 0, (0..100).map(|number| (format!("f{round}-{number}"), &*filler))).await;
        for key in keys() {
            cluster.assert_read(cluster.owner(&key)..cluster.owner(&key) + 1, &key, "read").await;
        }
    }
    wait_for_copies(&cluster, 0..3).await;
    sleep(SECOND).await;
    for index in 0..3 {
        let (own, held) = (cluster.groups[index].store_stats(), copy_stats(&cluster, index).held_bytes);
        assert!(own.main.evictions.capacity > 0 && held > CAPACITY / 3, "{own:?}, {held}");
        assert!(own.bytes() + held <= CAPACITY + CAPACITY / 64, "{own:?}, {held}");
    }
    assert_eq!(owned_values(&cluster, 0..3), held_values(&cluster, 0..3));
}

#[tokio::test(start_paused = true)]
async fn copy_is_filled_again_soon_after_its_holder_has_room() {
    let config = |node: &Node| copied_within(if **node.name() == *"n1" { 1 << 20 } else { 64 << 20 });
    let cluster = start(with_copies(2).groups(move |node| node.open_group("g", config(node), None))).await;
    put_all(&cluster, 0, &"x".repeat(20_000)).await;
    sleep(SECOND).await;
    assert!(copy_stats(&cluster, 0).slots_without_backup > 0);
    cluster.groups[1].set_config(copied_within(64 << 20)).unwrap();
    wait_for_copies(&cluster, 0..2).await;
    assert_eq!(copy_stats(&cluster, 1).held_values, cluster.groups[0].store_stats().main.items);
}

#[tokio::test(start_paused = true)]
async fn last_node_keeps_all_values_that_fit_its_capacity() {
    let cluster = start(with_copies(2).config(&copied_within(2 << 20)).without_quorum()).await;
    let value = "x".repeat(8_000);
    put_all(&cluster, 0, &value).await;
    wait_for_copies(&cluster, 0..2).await;
    sleep(SECOND).await;
    crash_and_unlist(&cluster, 0);
    assert_all(&cluster, 1, &value).await;
}

#[tokio::test(start_paused = true)]
async fn copy_ends_when_its_slot_goes_to_a_member_that_keeps_none() {
    let cluster = start_filled(with_copies_except_on(3, "n2").state(2, MemberState::Draining)).await;
    cluster.settle_with_states(&[]).await;
    wait_for_copies(&cluster, 0..2).await;
    sleep(SECOND).await;
    assert_eq!(held_values(&cluster, 0..2), keys().filter(|key| cluster.owner(key) != 2).count() as u64);
}

#[tokio::test(start_paused = true)]
async fn owner_that_is_cut_off_from_its_quorum_acknowledges_no_write_without_a_copy() {
    let cluster = start(with_copies(3)).await;
    let key = cluster.key_owned_by(0);
    cluster.put(0, &key, "copied").await.unwrap();
    cluster.cut_off(0);
    let put = cluster.spawn_put(0, &key, "alone");
    sleep(Duration::from_millis(10)).await;
    cluster.set_views(&[0], &[0]);
    assert_eq!(put.await.unwrap().unwrap_err().kind(), ErrorKind::Indeterminate);
}

#[tokio::test(start_paused = true)]
async fn survivor_keeps_its_values_if_a_crash_costs_it_the_quorum_and_the_peer_returns_without_its_log() {
    let mut cluster = start_filled(with_copies(2).discovery(Discovery::Static)).await;
    cluster.power_off(1);
    sleep(FAILOVER_TIME).await;
    cluster.restart(1, &listed(&[0, 1]));
    cluster.reconnect(1);
    sleep(FAILOVER_TIME).await;
    assert_all(&cluster, 0, "old").await;
}

#[tokio::test(start_paused = true)]
async fn only_an_eventual_group_without_an_origin_can_have_copies() {
    let cluster = Cluster::of(1).start().await;
    let loader: Arc<dyn Loader> = Arc::new(FakeOrigin::new(1));
    let refused = cluster.nodes[0].open_group("h", copied(), Some(loader)).unwrap_err();
    assert!(refused.is_invalid() && refused.message().contains("without an origin"), "{refused}");
}
