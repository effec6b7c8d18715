//! Tests of groups that follow their queries (T8, T9). The groups `g` and `h` follow one database.

use larder_core::Key;
use larder_harness::database::FakeDatabase;
use parking_lot::Mutex;

use super::corrected_clocks::with_own_clock;
use crate::*;

const LEASE: Duration = Duration::from_secs(5);

/// Long enough for the listeners to be chosen, and for every node to have a lease.
const SETTLE_TIME: Duration = Duration::from_secs(10);

const ROUND_TRIP: Duration = Duration::from_millis(1);

struct Followers {
    cluster: Cluster,
    database: FakeDatabase,
    /// The nodes that can't reach the database's log.
    disconnected: Arc<Mutex<Vec<usize>>>,
    /// The nodes that get no answers from it, and don't notice.
    stalled: Arc<Mutex<Vec<usize>>>,
    /// One for each node, which owns it.
    keys: Vec<String>,
}

impl Followers {
    /// Starts the nodes, which cache their keys with the value `old`.
    async fn start(nodes: ClusterBuilder) -> Self {
        let (database, table) = (FakeDatabase::default(), FakeTable::new());
        let [disconnected, stalled]: [Arc<Mutex<Vec<usize>>>; 2] = Default::default();
        let slow = stalled.clone();
        let (log, rows, broken) = (database.clone(), Arc::new(table.clone()), disconnected.clone());
        let nodes = nodes.table(&table).groups(move |node| {
            let (broken, index) = (broken.clone(), node.name()[1..].parse().unwrap());
            let slow = slow.clone();
            let latency = move || if slow.lock().contains(&index) { 10 * SETTLE_TIME } else { ROUND_TRIP };
            let client = log.connect(move || (!broken.lock().contains(&index)).then(&latency));
            let config = GroupConfig { never_expires: true, ..GroupConfig::default() };
            node.open_group("h", config.clone(), Some(client.follow("h", rows.clone())))?;
            node.open_group("g", config, Some(client.follow("g", rows.clone())))
        });
        let cluster = nodes.start().await;
        sleep(SETTLE_TIME).await;
        let keys = Vec::from_iter((0..cluster.nodes.len()).map(|index| cluster.key_owned_by(index)));
        for (index, key) in keys.iter().enumerate() {
            table.set(key, "old");
            cluster.assert_read(index..index + 1, key, "old").await;
        }
        Self { cluster, database, disconnected, stalled, keys }
    }

    /// Returns the decoder, the standby and a third node.
    fn roles(&self) -> [usize; 3] {
        let mut nodes = Vec::from_iter(0..self.cluster.nodes.len());
        let report = |index: &usize| self.cluster.groups[*index].feed().following().unwrap();
        nodes.sort_by_key(|index| (!report(index).is_decoder, !report(index).is_listener));
        let listeners = nodes.iter().map(report).filter(|it| it.is_listener);
        assert_eq!(Vec::from_iter(listeners.map(|it| it.is_decoder)), [true, false]);
        [nodes[0], nodes[1], nodes[2]]
    }

    fn commit(&self, key: &str, value: &str) {
        self.cluster.table.set(key, value);
        for group in ["g", "h"] {
            self.database.commit(group, Key::new(key.to_owned()).unwrap());
        }
    }

    async fn sync(&self, index: usize) {
        self.cluster.groups[index].sync(2 * LEASE).await.unwrap();
    }

    /// Returns the value of a node's own key, and whether that was cached.
    async fn own_value(&self, index: usize) -> (String, bool) {
        let loads = self.cluster.table.loads();
        let value = self.cluster.read(index, &self.keys[index]).await.unwrap();
        (value, self.cluster.table.loads() == loads)
    }

    async fn assert_kept(&self, nodes: &[usize]) {
        for index in nodes {
            assert_eq!(self.own_value(*index).await, ("old".into(), true), "node {index}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn one_sync_covers_all_groups_and_keeps_the_other_keys() {
    let followers = Followers::start(Cluster::of(5).latency(10 * ROUND_TRIP)).await;
    for index in 0..5 {
        followers.commit("k", &index.to_string());
        followers.cluster.library_node(index).sync().await.unwrap();
        for node in &followers.cluster.nodes {
            for group in node.groups() {
                assert_eq!(text(&group.get("k", TIMEOUT).await.unwrap()), index.to_string());
            }
        }
    }
    followers.assert_kept(&[0, 1, 2, 3, 4]).await;
}

#[tokio::test(start_paused = true)]
async fn sync_waits_until_a_member_has_its_report() {
    let followers = Followers::start(Cluster::of(3)).await;
    let [decoder, standby, third] = followers.roles();
    followers.cluster.network.begin(decoder, third, LinkFault::Hold);
    followers.commit(&followers.keys[third], "new");
    followers.sync(standby).await;
    assert_eq!(followers.own_value(third).await, ("new".into(), false));
}

#[tokio::test(start_paused = true)]
async fn sync_without_a_group_succeeds_once_no_node_serves_from_its_cache() {
    let followers = Followers::start(Cluster::of(3)).await;
    followers.disconnected.lock().extend(0..3);
    followers.commit(&followers.keys[1], "new");
    followers.cluster.library_node(0).sync().await.unwrap();
    assert_eq!(followers.own_value(1).await, ("new".into(), false));
    assert_eq!(followers.cluster.groups[0].sync(TIMEOUT).await.unwrap_err().kind(), ErrorKind::NoAuthority);
    let began = Instant::now();
    followers.cluster.library_node(0).sync().await.unwrap();
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn get_after_a_sync_shares_no_earlier_load_of_a_group_that_is_not_followed() {
    for hears_of_sync in [true, false] {
        let (origin, client) = (FakeOrigin::new(1), FakeDatabase::default().connect(|| None));
        let cluster = Cluster::of(3).loader(client.follow("g", Arc::new(origin.clone()))).start().await;
        origin.close_gate();
        if !hears_of_sync {
            cluster.withhold_from(0, 1, |call| matches!(call, ControlCall::Following(_)));
        }
        let (key, mut gets) = (cluster.key_owned_by(1), Vec::new());
        for syncs in [false, false, true] {
            if syncs {
                cluster.library_node(0).sync().await.unwrap();
            }
            gets.push(cluster.spawn_get(1, &key));
            sleep(ROUND_TRIP).await;
        }
        origin.let_through(3);
        assert!(join_all(gets).await.pop().unwrap().unwrap().is_ok());
        assert_eq!(origin.loads(&key), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn node_for_which_no_sync_waits_shares_no_load() {
    let (origin, client) = (FakeOrigin::new(1), FakeDatabase::default().connect(|| None));
    let nodes = Cluster::of(3).without_quorum().discovery(Discovery::Static);
    let cluster = nodes.loader(client.follow("g", Arc::new(origin.clone()))).start().await;
    cluster.cut_off(1);
    sleep(SETTLE_TIME).await;
    origin.close_gate();
    let (key, mut gets) = (cluster.key_owned_by(1), Vec::new());
    for _ in 0..2 {
        gets.push(cluster.spawn_get(1, &key));
        sleep(ROUND_TRIP).await;
    }
    origin.let_through(2);
    assert!(join_all(gets).await.into_iter().all(|get| get.unwrap().is_ok()));
    assert_eq!(origin.loads(&key), 2);
}

#[tokio::test(start_paused = true)]
async fn listeners_on_the_smaller_side_of_a_split_give_no_lease() {
    let followers = Followers::start(Cluster::of(7).without_quorum().discovery(Discovery::Static)).await;
    let minority = followers.roles();
    for other in (0..7).filter(|index| !minority.contains(index)) {
        minority.iter().for_each(|index| followers.cluster.cut(*index, other));
    }
    sleep(SETTLE_TIME).await;
    assert!(!followers.cluster.groups[minority[2]].feed().following().unwrap().is_followed);
}

#[tokio::test(start_paused = true)]
async fn standby_reports_what_a_failed_decoder_has_not_and_empties_nothing() {
    let faults: [fn(&Followers, usize); 3] = [
        |followers, decoder| followers.cluster.crash(decoder),
        |followers, decoder| followers.cluster.power_off(decoder),
        |followers, decoder| followers.disconnected.lock().push(decoder),
    ];
    for fault in faults {
        let followers = Followers::start(Cluster::of(3)).await;
        let [decoder, standby, third] = followers.roles();
        fault(&followers, decoder);
        followers.commit(&followers.keys[third], "new");
        followers.sync(third).await;
        assert_eq!(followers.own_value(third).await, ("new".into(), false));
        sleep(SETTLE_TIME).await;
        followers.assert_kept(&[standby]).await;
        assert_eq!(followers.own_value(third).await, ("new".into(), true));
    }
}

#[tokio::test(start_paused = true)]
async fn frozen_member_delays_no_other_and_loses_only_the_keys_that_have_changed() {
    let followers = Followers::start(Cluster::of(3)).await;
    let [decoder, standby, third] = followers.roles();
    let cluster = &followers.cluster;
    let changed = &cluster.keys_owned_by(third, 2)[1];
    cluster.table.set(changed, "old");
    cluster.assert_read(0..3, changed, "old").await;
    cluster.hold(third);
    followers.commit(changed, "new");
    for round in 0..200 {
        (0..100).for_each(|number| followers.commit(&format!("uncached {round} {number}"), ""));
        followers.commit(&followers.keys[standby], &round.to_string());
        sleep(5 * ROUND_TRIP).await;
        assert_eq!(followers.own_value(standby).await.0, round.to_string());
        sleep(100 * ROUND_TRIP).await;
    }
    assert!(!cluster.groups[third].feed().following().unwrap().is_followed);
    cluster.release(third);
    sleep(SETTLE_TIME).await;
    cluster.assert_read(0..3, changed, "new").await;
    followers.assert_kept(&[decoder, third]).await;
}

#[tokio::test(start_paused = true)]
async fn member_that_was_behind_when_the_decoder_failed_drops_only_its_own_entries() {
    let followers = Followers::start(Cluster::of(4)).await;
    let [decoder, standby, third] = followers.roles();
    followers.cluster.block(third);
    followers.commit(&followers.keys[third], "new");
    sleep(3 * SECOND).await;
    followers.cluster.crash(decoder);
    followers.cluster.reconnect(third);
    sleep(SETTLE_TIME).await;
    assert_eq!(followers.own_value(third).await, ("new".into(), false));
    assert_eq!(followers.own_value(third).await, ("new".into(), true));
    followers.assert_kept(&[standby]).await;
}

#[tokio::test(start_paused = true)]
async fn without_a_quorum_sync_skips_a_node_that_is_cut_off_only_because_that_stops_caching() {
    for (nodes, role) in [3, 5].into_iter().flat_map(|nodes| (0..3).map(move |role| (nodes, role))) {
        let followers = Followers::start(Cluster::of(nodes).without_quorum().discovery(Discovery::Static)).await;
        let roles = followers.roles();
        let (lone, other) = (roles[role], roles[(role + 1) % 3]);
        followers.cluster.cut_off(lone);
        followers.commit("k", "the first change that it misses");
        sleep(SETTLE_TIME).await;
        followers.own_value(lone).await;
        assert_eq!(followers.own_value(lone).await, ("old".into(), false));
        let began = Instant::now();
        followers.sync(other).await;
        assert!(began.elapsed() < SECOND);
        followers.assert_kept(&[other]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn sync_waits_for_a_node_that_has_lost_only_the_listeners_and_decodes_for_itself() {
    let followers = Followers::start(Cluster::of(4).without_quorum().discovery(Discovery::Static)).await;
    let [decoder, standby, third] = followers.roles();
    followers.cluster.cut(third, decoder);
    followers.cluster.cut(third, standby);
    followers.commit("k", "the first change that it misses");
    sleep(2 * SETTLE_TIME).await;
    followers.own_value(third).await;
    followers.assert_kept(&[third]).await;
    followers.stalled.lock().push(third);
    followers.commit(&followers.keys[third], "new");
    followers.sync(decoder).await;
    assert_eq!(followers.own_value(third).await.0, "new");
}

#[tokio::test(start_paused = true)]
async fn commit_while_no_node_listens_empties_the_group() {
    let followers = Followers::start(Cluster::of(3)).await;
    followers.disconnected.lock().extend(0..3);
    sleep(2 * SECOND).await;
    followers.commit(&followers.keys[0], "new");
    followers.disconnected.lock().clear();
    sleep(SETTLE_TIME).await;
    assert_eq!(followers.own_value(0).await, ("new".into(), false));
    assert_eq!(followers.own_value(0).await, ("new".into(), true));
}

#[tokio::test(start_paused = true)]
async fn restart_of_each_node_in_turn_empties_no_group() {
    let mut followers = Followers::start(Cluster::of(3)).await;
    for _ in 0..3 {
        let [decoder, standby, third] = followers.roles();
        for index in [standby, third] {
            followers.own_value(index).await;
        }
        let groups = followers.cluster.nodes[decoder].groups();
        timeout(SECOND, join_all(groups.iter().map(|group| group.feed().hand_over()))).await.unwrap();
        followers.cluster.restart(decoder, &listed(&[0, 1, 2]));
        sleep(SETTLE_TIME).await;
        followers.assert_kept(&[standby, third]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn decoder_does_not_vouch_for_a_commit_that_it_has_not_reported() {
    let followers = Followers::start(Cluster::of(3)).await;
    let [decoder, standby, third] = followers.roles();
    followers.cluster.crash(standby);
    followers.sync(decoder).await;
    followers.stalled.lock().push(decoder);
    followers.commit(&followers.keys[third], "new");
    sleep(SETTLE_TIME).await;
    followers.sync(third).await;
    assert_eq!(followers.own_value(third).await, ("new".into(), false));
}

#[tokio::test(start_paused = true)]
async fn old_value_from_a_fast_clock_is_invalidated_although_it_has_moved_after_the_report() {
    let [decoder, standby, third] = Followers::start(Cluster::of(3)).await.roles();
    let (nodes, clock) = with_own_clock(Cluster::of(3), third);
    let followers = Followers::start(nodes).await;
    assert_eq!(followers.roles(), [decoder, standby, third]);
    let cluster = &followers.cluster;
    let key = key_where(|key| cluster.roles(key)[..2] == [third, standby] && key != followers.keys[third]);
    cluster.withhold_from(decoder, third, |call| matches!(call, ControlCall::ReportChanges(_)));
    clock.set_error(5);
    cluster.table.set(&key, "old");
    cluster.assert_read(third..third + 1, &key, "old").await;
    followers.commit(&key, "new");
    sleep(5 * ROUND_TRIP).await;
    cluster.settle_with_states(&[(third, MemberState::Draining)]).await;
    cluster.assert_read(standby..standby + 1, &key, "old").await;
    cluster.filter(third).disable();
    followers.sync(standby).await;
    cluster.assert_read(0..3, &key, "new").await;
}
