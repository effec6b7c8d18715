//! Tests of slot handoff: which node serves a moving slot, which entries move with it, and that stale values never
//! reappear.

use larder_core::internal::StoppingNode;

use super::*;

const KEYS: usize = 300;

const LATENCY: Duration = Duration::from_millis(5);

/// How long a previous owner retains entries for the new owner, plus one second.
const PAST_HANDOFF_WINDOW: Duration = Duration::from_secs(31);

/// Puts every key through node 0, with the value that the origin would have.
async fn fill(cluster: &Cluster) {
    for key in numbered_keys(KEYS) {
        cluster.put(0, &key, &format!("{key}=0")).await.unwrap();
    }
}

/// Gets every key through each of the given nodes and checks its value.
async fn get_all(cluster: &Cluster, indexes: &[usize]) {
    for key in numbered_keys(KEYS) {
        for index in indexes {
            assert_eq!(text(&cluster.get(*index, &key).await.unwrap()), format!("{key}=0"));
        }
    }
}

/// A slot's previous owner is usually its stand-in.
#[tokio::test(start_paused = true)]
async fn end_of_the_handoff_window_spares_what_the_previous_owner_loaded_as_a_stand_in() {
    let config = GroupConfig { hot_lease: Duration::from_secs(60), ..GroupConfig::default() };
    // No member of a static list is excluded (Q4).
    let cluster = Cluster::of(3).joining(2).discovery(Discovery::Static).loading().config(&config).start_paused();
    cluster.resume_all_tasks();
    sleep(config.hot_lease + TIMEOUT).await;
    cluster.settle_with_states(&[]).await;
    cluster.block(2);
    get_all(&cluster, &[0, 1]).await;
    assert_eq!(cluster.origin.requests(), KEYS);
    sleep(PAST_HANDOFF_WINDOW).await;
    get_all(&cluster, &[0, 1]).await;
    assert_eq!(cluster.origin.requests(), KEYS);
}

#[tokio::test(start_paused = true)]
async fn joiner_takes_over_entries_without_origin_loads() {
    let cluster = Cluster::of(4).joining(3).loading().start().await;
    get_all(&cluster, &[0, 1, 2]).await;
    assert_eq!(cluster.origin.requests(), KEYS);
    // The joiner's view changes first. The other nodes learn of it from its claims.
    cluster.change_views(&[3], &cluster.members_with(&[]));
    get_all(&cluster, &[0, 1, 2, 3]).await;
    cluster.set_states(&[]);
    get_all(&cluster, &[0, 1, 2, 3]).await;
    assert_eq!(cluster.origin.requests(), KEYS, "nothing is loaded again");
    let moved = keys_of(&cluster, 3, KEYS).len();
    assert!(moved > KEYS / 8);
    assert_eq!(cluster.groups[3].store_stats().main.items, moved as u64);
}

/// Previous owners drop the entries that were fetched. They retain those beyond the limit for the 30 s in which the
/// new owner may ask for them, and no longer.
#[tokio::test(start_paused = true)]
async fn entries_are_freed_once_they_are_fetched_or_the_handoff_window_ends() {
    for has_origin in [true, false] {
        let cluster = Cluster::of(4).joining(3);
        let cluster = if has_origin { cluster.loading() } else { cluster }.start().await;
        let items_at = |index: usize| cluster.groups[index].store_stats().main.items as usize;
        let surplus = || (0..3).map(items_at).sum::<usize>() - (KEYS - keys_of(&cluster, 3, KEYS).len());
        // The last node joins, leaves and joins again.
        for len_max in [usize::MAX, 100] {
            cluster.nodes[..3].iter().for_each(|node| node.limit_handoffs(len_max));
            match has_origin {
                true => get_all(&cluster, &[0]).await,
                false => fill(&cluster).await,
            }
            cluster.settle_with_states(&[]).await;
            sleep(Duration::from_millis(1)).await;
            assert_eq!(surplus() > 0, len_max == 100, "{has_origin}");
            assert!(items_at(3) > 0);
            get_all(&cluster, &[3]).await;
            sleep(PAST_HANDOFF_WINDOW).await;
            assert_eq!((surplus(), cluster.origin.requests()), (0, if has_origin { KEYS } else { 0 }));
            cluster.settle_with_states(&[(3, MemberState::Joining)]).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn moved_slots_start_empty_if_handoff_is_disabled() {
    let cluster = Cluster::of(4).joining(3).loading().start().await;
    cluster.nodes.iter().for_each(|node| node.limit_handoffs(0));
    get_all(&cluster, &[0, 1, 2]).await;
    cluster.settle_with_states(&[]).await;
    get_all(&cluster, &[0, 1, 2, 3]).await;
    let moved = keys_of(&cluster, 3, KEYS).len();
    assert_eq!(cluster.origin.requests(), KEYS + moved, "only the moved keys are reloaded");
}

#[tokio::test(start_paused = true)]
async fn join_seen_first_by_the_peers_causes_no_origin_loads() {
    let cluster = Cluster::of(4).joining(3).loading().start().await;
    get_all(&cluster, &[0, 1, 2]).await;
    for index in 0..3 {
        cluster.change_views(&[index], &cluster.members_with(&[]));
        run_ready_tasks().await;
        get_all(&cluster, &[0, 1, 2]).await;
    }
    cluster.change_views(&[3], &cluster.members_with(&[]));
    get_all(&cluster, &[0, 1, 2, 3]).await;
    assert_eq!(cluster.origin.requests(), KEYS);
}

#[tokio::test(start_paused = true)]
async fn draining_node_hands_off_all_its_entries() {
    let cluster = Cluster::of(3).loading().start().await;
    get_all(&cluster, &[0]).await;
    let draining = cluster.members_with(&[(0, MemberState::Draining)]);
    cluster.change_views(&[1, 2], &draining);
    get_all(&cluster, &[0, 1, 2]).await;
    timeout(TIMEOUT, cluster.nodes[0].handed_over()).await.unwrap();
    cluster.change_views(&[0], &draining);
    cluster.crash(0);
    cluster.unlist(0);
    get_all(&cluster, &[1, 2]).await;
    assert_eq!(cluster.origin.requests(), KEYS);
}

#[tokio::test(start_paused = true)]
async fn killed_nodes_keys_are_reloaded_once_and_writable_after_a_lease() {
    let lease = GroupConfig::default().hot_lease;
    // With a quorum, the owner has to lapse first, and what was loaded until then is dropped (Q2).
    let cases =
        [(Cluster::of(3).without_quorum(), lease..2 * lease, 1), (Cluster::of(3), 5 * SECOND / 2..4 * SECOND, 2)];
    for (nodes, wait, reloads) in cases {
        let cluster = nodes.loading().start().await;
        get_all(&cluster, &[1]).await;
        let lost = keys_of(&cluster, 0, KEYS);
        cluster.power_off(0);
        let start = Instant::now();
        cluster.unlist(0);
        get_all(&cluster, &[1, 2]).await;
        cluster.delete(1, &lost[0]).await.unwrap();
        assert!(wait.contains(&start.elapsed()), "the dead owner's leases must expire first: {:?}", start.elapsed());
        cluster.wait_until_settled().await;
        get_all(&cluster, &[1, 2]).await;
        let loads = KEYS + reloads * (lost.len() - 1) + 2;
        assert_eq!(cluster.origin.requests(), loads, "the deleted key is loaded twice in any case");
    }
}

#[tokio::test(start_paused = true)]
async fn values_without_an_origin_move_as_well() {
    let cluster = Cluster::of(4).joining(3).start().await;
    fill(&cluster).await;
    cluster.set_states(&[]);
    get_all(&cluster, &[0, 1, 2, 3]).await;
    // Conditional writes see the entries that were handed off.
    let moved = cluster.key_owned_by(3);
    let put = cluster.groups[3].put(&moved, Value::from("new"), None, Condition::IfAbsent, TIMEOUT).await;
    assert_eq!(put.unwrap_err().kind(), ErrorKind::VersionMismatch);
}

/// The new owner remembers a delete, so the handoff cannot restore the old value (H2).
#[tokio::test(start_paused = true)]
async fn handoff_does_not_undo_a_delete_at_the_new_owner() {
    let cluster = Cluster::of(4).joining(3).start().await;
    fill(&cluster).await;
    cluster.set_states(&[]);
    for key in numbered_keys(KEYS) {
        cluster.delete(0, &key).await.unwrap();
        assert_eq!(cluster.read(0, &key).await, None, "{key}");
    }
    assert!(!keys_of(&cluster, 3, KEYS).is_empty());
    sleep(SECOND).await;
    for key in numbered_keys(KEYS) {
        assert_eq!(cluster.read(0, &key).await, None, "{key}");
    }
}

/// A node that loses a slot to a claim detaches its flights, so their results are not cached (W3, C2).
#[tokio::test(start_paused = true)]
async fn load_interrupted_by_a_claim_is_returned_but_not_cached() {
    let cluster = Cluster::of(3).joining(2).loading().start().await;
    let key = placement_among(3).key_owned_by(2);
    let owner = cluster.owner(&key);
    cluster.origin.close_gate();
    let get = cluster.spawn_get(owner, &key);
    cluster.origin.wait_for_requests(1).await;
    cluster.change_views(&[2], &cluster.members_with(&[]));
    cluster.wait_until_settled().await;
    cluster.origin.let_through(1);
    assert_eq!(text(&get.await.unwrap().unwrap()), format!("{key}=0"));
    assert_eq!(cluster.groups[owner].store_stats().items(), 0);
}

/// Every view names an owner that has released the slot. Gets retry until it has claimed the slot back (C5, W2).
#[tokio::test(start_paused = true)]
async fn get_waits_until_the_owner_reclaims_its_slot() {
    let config = GroupConfig { hot_lease: Duration::from_millis(10), ..GroupConfig::default() };
    let cluster = Cluster::of(3).config(&config).start().await;
    // Vary the time since the owner's last rejected claim.
    for step in 0..8 {
        let key = steal_key(&cluster).await;
        sleep(step * Duration::from_millis(110)).await;
        cluster.set_views(&[2], &[0, 1, 2]);
        sleep(2 * config.hot_lease).await;
        cluster.assert_read(0..3, &key, "new").await;
    }
}

/// A node that claims a slot back must drop its old entries, because the dead claimer may have written newer values
/// (C5).
#[tokio::test(start_paused = true)]
async fn slot_reclaimed_from_a_dead_node_does_not_serve_old_entries() {
    for nodes in with_and_without_quorum(3) {
        let cluster = nodes.write_through().start().await;
        let key = steal_key(&cluster).await;
        cluster.power_off(2);
        cluster.set_views(&[0, 1], &[0, 1]);
        cluster.assert_read(0..2, &key, "new").await;
    }
}

/// The draining node's view shows neither its own announcement nor the joiner to which its slots have moved on (C5).
#[tokio::test(start_paused = true)]
async fn draining_node_with_an_old_view_does_not_serve_a_slot_that_it_has_released() {
    let cluster = Cluster::of(4).joining(3).discovery(Discovery::Static).start().await;
    cluster.set_views(&[0], &[0, 1, 2]);
    let own_keys = keys_of(&cluster, 0, KEYS);
    StoppingNode::new(&cluster.nodes[0]).prepare_to_announce();
    for joiner in [MemberState::Joining, MemberState::Serving] {
        cluster.change_views(&[1, 2, 3], &cluster.members_with(&[(0, MemberState::Draining), (3, joiner)]));
        sleep(SECOND).await;
    }
    cluster.block(3);
    sleep(Duration::from_secs(10)).await;
    let is_joiners = |key: &&String| cluster.nodes[3].place("g", key.as_bytes()).owner.as_deref() == Some("n3");
    let key = own_keys.iter().find(is_joiners).unwrap();
    cluster.put(3, key, "new").await.unwrap();
    assert_eq!(cluster.put(0, key, "rival").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
}

/// Reconciliation is retried until the peer reports which slots it served (W5).
#[tokio::test(start_paused = true)]
async fn writes_during_a_partition_are_recovered_from_a_slow_peer() {
    let cluster = Cluster::of(3).without_quorum().start().await;
    let key = cluster.key_owned_by(1);
    cluster.hold(0);
    cluster.set_views(&[0], &[0]);
    cluster.set_views(&[1, 2], &[1, 2]);
    sleep(Duration::from_millis(3_500)).await;
    cluster.put(0, &key, "new").await.unwrap();

    cluster.set_states(&[]);
    sleep(SECOND).await;
    cluster.release(0);
    // The link has given up meanwhile, and has to connect again.
    sleep(SECOND).await;
    cluster.assert_read(0..3, &key, "new").await;
}

/// Two nodes start together, each seeing the other as joining. Both serve all slots and must reconcile later (W5).
#[tokio::test(start_paused = true)]
async fn writes_on_two_nodes_that_started_together_are_merged() {
    let first_view = |index: usize| with_state(&listed(&[0, 1]), 1 - index, MemberState::Joining);
    let cluster = Cluster::of(2).without_quorum().first_views(first_view).start().await;
    for (number, key) in numbered_keys(20).iter().enumerate() {
        cluster.put(number % 2, key, key).await.unwrap();
    }
    cluster.set_states(&[]);
    sleep(Duration::from_millis(500)).await;
    for key in &numbered_keys(20) {
        cluster.assert_read(0..2, key, key).await;
    }
}

/// When a slot returns to a node, its newer values must be accepted even for keys that the node wrote earlier.
#[tokio::test(start_paused = true)]
async fn earlier_write_does_not_hide_newer_values_of_a_returning_slot() {
    let cluster = Cluster::of(4).joining(3).start().await;
    cluster.settle_with_states(&[]).await;
    let key = cluster.key_owned_by(3);
    // Write during the handoff window.
    cluster.put(0, &key, "old").await.unwrap();
    cluster.settle_with_states(&[(3, MemberState::Draining)]).await;
    cluster.put(0, &key, "new").await.unwrap();
    cluster.set_states(&[]);
    cluster.assert_read(0..4, &key, "new").await;
}

/// Without an origin, the draining node holds the only copy of each value.
#[tokio::test(start_paused = true)]
async fn drain_hands_off_large_values_even_if_peers_lack_another_group() {
    let cluster = Cluster::of(3).start().await;
    // This group sorts first by name and exists only on this node.
    let extra_group = cluster.nodes[0].open_group("a", GroupConfig::default(), None).unwrap();
    let large = Value::from("v".repeat(3 << 20));
    let keys = keys_of(&cluster, 0, 100);
    for (number, key) in keys.iter().enumerate() {
        let value = if number % 8 == 0 { large.clone() } else { Value::from("v") };
        cluster.groups[0].put(key, value, None, Condition::Always, TIMEOUT).await.unwrap();
    }
    for number in 0..100 {
        // Puts fail for keys whose owner does not have the group.
        let _put = extra_group.put(number.to_string(), Value::from("v"), None, Condition::Always, TIMEOUT).await;
    }
    cluster.set_states(&[(0, MemberState::Draining)]);
    // The drain times out waiting for peers to open the extra group. Like the daemon, leave anyway.
    assert!(timeout(TIMEOUT, cluster.nodes[0].handed_over()).await.is_err());
    cluster.crash(0);
    cluster.unlist(0);
    for (number, key) in keys.iter().enumerate() {
        let len = if number % 8 == 0 { large.len() } else { 1 };
        for index in 1..3 {
            let found = cluster.get(index, key).await.unwrap().value;
            assert_eq!(found.map(|value| value.len()), Some(len), "{key} at {index}");
        }
    }
}

/// Two nodes join in quick succession. The first must pass on the entries that arrive after their slots have moved on,
/// so that the second ends up with all of them.
#[tokio::test(start_paused = true)]
async fn entries_follow_a_slot_that_moves_again_during_handoff() {
    for (reads_immediately, value_len) in [(true, 20_000), (false, 20_000), (false, 70_000)] {
        let cluster = Cluster::of(3).joining(1).joining(2).latency(LATENCY).start().await;
        cluster.filter(0).hold_pages();
        let value = |key: &str| Value::from(key.repeat(value_len / key.len()).into_bytes());
        for key in numbered_keys(KEYS) {
            cluster.groups[0].put(&key, value(&key), None, Condition::Always, TIMEOUT).await.unwrap();
        }
        cluster.settle_with_states(&[(2, MemberState::Joining)]).await;
        cluster.settle_with_states(&[]).await;
        assert_eq!(cluster.groups[1].store_stats().main.items, 0, "the slots moved before any entry arrived");
        if !reads_immediately {
            cluster.filter(0).release_pages().await;
            // Wait until previous owners have dropped the entries they handed off.
            sleep(Duration::from_secs(60)).await;
        }
        for key in numbered_keys(KEYS) {
            let found = cluster.get(2, &key).await.unwrap().value;
            assert!(found == Some(value(&key)), "{key} {reads_immediately} {value_len}");
        }
    }
}

/// Two nodes join concurrently, and the original owner sees the second join before the first.
#[tokio::test(start_paused = true)]
async fn handoff_to_a_joiner_survives_an_out_of_order_view_change() {
    let cluster = Cluster::of(3).joining(1).joining(2).latency(LATENCY).start().await;
    fill(&cluster).await;
    cluster.change_views(&[1], &cluster.members_with(&[(2, MemberState::Joining)]));
    cluster.wait_until_settled().await;
    // Change the view before any entry is handed off.
    cluster.change_views(&[0], &cluster.members_with(&[(1, MemberState::Joining)]));
    sleep(Duration::from_millis(50)).await;
    cluster.settle_with_states(&[]).await;
    sleep(Duration::from_secs(60)).await;
    get_all(&cluster, &[0]).await;
}

/// The joiner learns of the old invalidation just before the handoff, and must not apply it to newer values.
#[tokio::test(start_paused = true)]
async fn values_put_after_an_invalidation_survive_a_handoff() {
    let cluster = Cluster::of(4).joining(3).start().await;
    cluster.groups[0].invalidate_all(TIMEOUT).await.unwrap();
    fill(&cluster).await;
    cluster.settle_with_states(&[]).await;
    sleep(Duration::from_secs(60)).await;
    get_all(&cluster, &[0]).await;
}

/// The new owner receives large values while an unrelated tag is repeatedly invalidated.
#[tokio::test(start_paused = true)]
async fn large_values_survive_unrelated_invalidations_during_handoff() {
    let cluster = Cluster::of(4).joining(3).latency(LATENCY).start().await;
    let value = |key: &str| Value::from(key.repeat(70_000 / key.len()).into_bytes());
    for key in numbered_keys(KEYS) {
        cluster.groups[0].put(key.clone(), value(&key), None, Condition::Always, TIMEOUT).await.unwrap();
    }
    cluster.set_states(&[]);
    let group = cluster.groups[1].clone();
    let invalidator = tokio::spawn(async move {
        loop {
            group.invalidate_tags(&["other"], TIMEOUT).await.unwrap();
        }
    });
    sleep(TIMEOUT).await;
    invalidator.abort();
    sleep(PAST_HANDOFF_WINDOW).await;
    for key in numbered_keys(KEYS) {
        assert_eq!(cluster.get(0, &key).await.unwrap().value, Some(value(&key)), "{key}");
    }
}

/// The next owner dies before claiming its slots, so the third node must find and claim them from the draining node
/// (W5).
#[tokio::test(start_paused = true)]
async fn drain_loses_nothing_if_the_next_owner_is_dead() {
    let cluster = Cluster::of(3).start().await;
    let keys = keys_of(&cluster, 0, KEYS);
    put_all(&cluster, 0, &keys, "v").await;
    cluster.power_off(1);
    cluster.set_states(&[(0, MemberState::Draining)]);
    sleep(SECOND).await;
    cluster.unlist(1);
    sleep(SECOND).await;
    timeout(TIMEOUT, cluster.nodes[0].handed_over()).await.unwrap();
    assert_all(&cluster, 2..3, &keys, "v").await;
}

/// A node joins and immediately drains, while its entries are delayed by a second.
#[tokio::test(start_paused = true)]
async fn slots_returned_during_handoff_lose_no_entries_and_accept_writes() {
    let cluster = Cluster::of(2).joining(1).start().await;
    fill(&cluster).await;
    cluster.filter(0).hold_pages();
    cluster.settle_with_states(&[]).await;
    let moved = cluster.key_owned_by(1);
    cluster.set_states(&[(1, MemberState::Draining)]);
    let arrive = async {
        sleep(SECOND).await;
        cluster.filter(0).release_pages().await;
    };
    let value = format!("{moved}=0");
    tokio::join!(cluster.put(0, &moved, &value), arrive).0.unwrap();
    get_all(&cluster, &[0]).await;
}

/// Returns the value that a key's stand-in serves after this sequence:
///
/// 1. Node 0 is partitioned, serves all slots and caches an old value.
/// 2. The owner on the other side writes a new value.
/// 3. The owner dies as the partition heals, and optionally rejoins.
///
/// A handoff must never restore a value older than an acknowledged write (H2).
async fn read_after_partition_and_crash(stand_in: usize, rejoins: bool) -> String {
    let side = |index| listed(if index == 0 { &[0] } else { &[1, 2] });
    let mut cluster = Cluster::of(3).write_through().without_quorum().first_views(side).start().await;
    let key = placement_among(3).key_on(1, stand_in);
    cluster.put(0, &key, "old").await.unwrap();
    cluster.put(1, &key, "new").await.unwrap();
    cluster.crash(1);
    let mut healed = listed(&[0, 2]);
    if rejoins {
        healed = cluster.members_with(&[(1, MemberState::Joining)]);
        cluster.restart(1, &healed);
    }
    cluster.change_views(&[0, 2], &healed);
    sleep(TIMEOUT).await;
    text(&cluster.get(stand_in, &key).await.unwrap()).to_owned()
}

#[tokio::test(start_paused = true)]
async fn value_cached_during_a_partition_does_not_hide_a_dead_owners_write() {
    for (stand_in, rejoins) in [(0, false), (2, false), (2, true)] {
        assert_eq!(read_after_partition_and_crash(stand_in, rejoins).await, "new", "{stand_in} {rejoins}");
    }
}

/// Two nodes join, but the original owner's member list includes only one of them.
#[tokio::test(start_paused = true)]
async fn claimer_unknown_to_the_owner_backs_off_and_loses_no_write() {
    let list = |index| listed(if index == 0 { &[0] } else { &[0, 1, 2] });
    let cluster = Cluster::of(3).without_quorum().first_views(list).start_paused();
    let keys = &numbered_keys(30);
    put_all(&cluster, 0, keys, "old").await;
    cluster.set_views(&[0], &[0, 1]);
    cluster.resume_all_tasks();
    sleep(TIMEOUT).await;
    let calls = cluster.filter(0).take_call_count();
    assert!(calls < 150, "{calls} calls: the claimer does not back off");
    let written = futures_util::future::join_all(keys.iter().map(|key| cluster.put(2, key, "new"))).await;
    assert!(written.iter().flatten().count() > keys.len() / 2, "only the keys in dispute are refused");
    cluster.set_views(&[0], &[0, 1, 2]);
    sleep(TIMEOUT).await;
    for (key, written) in keys.iter().zip(written) {
        assert_eq!(text(&cluster.get(2, key).await.unwrap()), written.map_or("old", |_| "new"), "{key}");
    }
}

/// A node is unreachable while another joins. The joiner sees it return before it has learned of the joiner.
#[tokio::test(start_paused = true)]
async fn returning_node_does_not_cost_a_joiner_values_in_unrelated_slots() {
    for nodes in with_and_without_quorum(3) {
        let cluster = nodes.joining(2).start().await;
        cluster.set_views(&[0], &[0, 1]);
        let keys = keys_of(&cluster, 1, KEYS);
        cluster.block(0);
        cluster.set_views(&[1, 2], &[1, 2]);
        sleep(PAST_HANDOFF_WINDOW).await;
        put_all(&cluster, 2, &keys, "v").await;
        cluster.reconnect(0);
        for index in [2, 1, 0] {
            cluster.set_views(&[index], &[0, 1, 2]);
            sleep(SECOND).await;
        }
        for key in keys.iter().filter(|key| cluster.owner(key) == 2) {
            assert_eq!(text(&cluster.get(2, key).await.unwrap()), "v");
        }
    }
}

/// After the end of the window, the new owner no longer remembers what it deletes.
#[tokio::test(start_paused = true)]
async fn late_page_does_not_undo_a_delete() {
    for delay in [Duration::from_millis(100), PAST_HANDOFF_WINDOW] {
        let cluster = Cluster::of(2).joining(1).start().await;
        cluster.filter(0).hold_pages();
        let key = placement_among(2).key_owned_by(1);
        cluster.put(0, &key, "old").await.unwrap();
        cluster.set_states(&[]);
        sleep(delay).await;
        cluster.delete(1, &key).await.unwrap();
        cluster.filter(0).release_pages().await;
        assert_eq!(cluster.get(1, &key).await.unwrap().value, None, "{delay:?}");
    }
}

/// The joiner is the owner only in its own view for a moment, and the previous owner asks for the slots back.
#[tokio::test(start_paused = true)]
async fn slots_are_not_given_back_before_their_values_have_arrived() {
    let cluster = Cluster::of(2).joining(1).start().await;
    cluster.filter(0).hold_pages();
    fill(&cluster).await;
    let before = cluster.nodes[0].view().members().clone();
    cluster.change_views(&[1], &listed(&[0, 1]));
    sleep(Duration::from_millis(100)).await;
    cluster.change_views(&[1], &before);
    sleep(SECOND).await;
    cluster.filter(0).release_pages().await;
    sleep(PAST_HANDOFF_WINDOW).await;
    get_all(&cluster, &[0]).await;
}

/// A new member makes the new owner detach its flights, including those that are fetching large values.
#[tokio::test(start_paused = true)]
async fn large_values_survive_a_further_join_during_handoff() {
    for offset_ms in [45, 50, 55, 60] {
        let cluster = Cluster::of(2).joining(1).latency(LATENCY).start().await;
        let value = Value::from(vec![0; 70_000]);
        let keys = &numbered_keys(60);
        for key in keys {
            cluster.groups[0].put(key, value.clone(), None, Condition::Always, TIMEOUT).await.unwrap();
        }
        cluster.change_all_views(&listed(&[0, 1]));
        sleep(Duration::from_millis(offset_ms)).await;
        cluster.change_views(&[1], &listed(&[0, 1, 2]));
        sleep(PAST_HANDOFF_WINDOW).await;
        let stays = |key: &&String| cluster.nodes[1].place("g", key.as_bytes()).owner.as_deref() == Some("n1");
        for key in keys.iter().filter(stays).filter(|key| cluster.owner(key) == 1) {
            assert!(cluster.get(1, key).await.unwrap().value.is_some(), "{key} after {offset_ms} ms");
        }
    }
}

/// Nodes 1 and 2 join together. Node 2 claims from node 1, which never had the slot, and cannot reach the real holder.
#[tokio::test(start_paused = true)]
async fn claimer_that_finds_no_holder_waits_for_a_silent_member() {
    for does_target_leave in [false, true] {
        let key = placement_among(3).key_on(2, 1);
        let cluster = Cluster::of(3).joining(1).joining(2).start().await;
        cluster.put(0, &key, "old").await.unwrap();
        cluster.change_views(&[2], &cluster.members_with(&[(2, MemberState::Joining)]));
        run_ready_tasks().await;
        cluster.block(0);
        cluster.change_all_views(&listed(&[0, 1, 2]));
        let insert = cluster.groups[2].put(&key, Value::from("new"), None, Condition::IfAbsent, TIMEOUT);
        let (inserted, ()) = tokio::join!(insert, async {
            sleep(Duration::from_millis(200)).await;
            if does_target_leave {
                cluster.block(1);
                cluster.set_views(&[0, 2], &[0, 2]);
            }
            sleep(Duration::from_secs(2)).await;
            cluster.reconnect(0);
        });
        assert_eq!(inserted.unwrap_err().kind(), ErrorKind::VersionMismatch);
    }
}

#[tokio::test(start_paused = true)]
async fn values_loaded_just_after_an_invalidation_survive_a_handoff() {
    let cluster = Cluster::of(3).joining(2).loading().start().await;
    cluster.groups[0].invalidate_all(TIMEOUT).await.unwrap();
    sleep(Duration::from_millis(100)).await;
    get_all(&cluster, &[0]).await;
    cluster.set_states(&[]);
    sleep(PAST_HANDOFF_WINDOW).await;
    get_all(&cluster, &[0]).await;
    assert_eq!(cluster.origin.requests(), KEYS);
}

/// As after a cut, the owner releases its slots to a peer that does not list it (H1).
#[tokio::test(start_paused = true)]
async fn miss_asks_a_previous_owner_that_is_not_listed_again_yet() {
    let cluster = Cluster::of(3).start().await;
    let key = cluster.key_on(0, 2);
    let unread = format!("{{g:{key}}}");
    put_all(&cluster, 0, &[key.clone(), unread.clone()], "old").await;
    cluster.filter(0).hold_pages();
    cluster.set_views(&[2], &[1, 2]);
    assert_eq!(cluster.read(2, &key).await, some("old"));
    cluster.block(0);
    assert_eq!(cluster.get(2, &unread).await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
}

/// The joiner's frames wait until the previous owner has refreshed its list, but the reads in them do not (W1).
#[tokio::test(start_paused = true)]
async fn read_from_a_previous_owner_does_not_wait_for_its_view() {
    let cluster = Cluster::of(2).joining(1).loading().start().await;
    get_all(&cluster, &[0]).await;
    let [staying_key, moving_key] = [0, 1].map(|owner| placement_among(2).key_owned_by(owner));
    cluster.filter(0).hold_pages();
    cluster.pause_tasks(0);
    cluster.set_views(&[1], &[0, 1]);
    let waiting = cluster.spawn_get(1, &staying_key);
    run_ready_tasks().await;
    timeout(SECOND / 10, cluster.get(1, &moving_key)).await.expect("the get waits for no refresh").unwrap();
    assert!(!waiting.is_finished());
    assert_eq!(cluster.origin.requests(), KEYS);
}
