//! After a wall clock is set back, timestamps run on ahead of it, and peers follow them (V2).

use std::sync::atomic::AtomicI64;

use larder::NodeBuilder;
use larder_core::{Moment, NodeIdentity, version::HybridTime};

use super::{
    marks::{has_value, put},
    repeated_invalidations::{By, invalidate_during_pause, three_nodes, wait_for_delivery},
};
use crate::*;

#[derive(Default)]
pub(crate) struct SettableClock {
    right: TokioClock,
    error_seconds: AtomicI64,
}

impl SettableClock {
    pub(crate) fn set_error(&self, seconds: i64) {
        self.error_seconds.store(seconds, Relaxed);
    }
}

/// Gives one of the nodes a clock of its own, which is right at first.
pub(crate) fn with_own_clock(nodes: ClusterBuilder, owner: usize) -> (ClusterBuilder, Arc<SettableClock>) {
    let clock = Arc::new(SettableClock::default());
    let own = clock.clone();
    let configure = move |index, node: NodeBuilder| if index == owner { node.clock(own.clone()) } else { node };
    (nodes.configure(configure), clock)
}

impl Clock for SettableClock {
    fn now(&self) -> Moment {
        self.right.now()
    }

    fn wall_ms(&self) -> u64 {
        self.right.wall_ms().saturating_add_signed(self.error_seconds.load(Relaxed) * 1_000)
    }
}

/// Returns a node that has issued a version while its clock was fast. The clock is right again.
fn corrected(name: &str, error_seconds: i64) -> NodeIdentity {
    let clock = Arc::new(SettableClock::default());
    let identity = NodeIdentity::new(name, 1, clock.clone());
    clock.set_error(error_seconds);
    identity.next_version();
    clock.set_error(0);
    identity
}

fn greet(from: &NodeIdentity, to: &NodeIdentity) -> Result<(), Error> {
    to.check_peer_clock(from.name(), from.wall_ms(), from.reading())
}

async fn cluster_ahead(nodes: ClusterBuilder) -> Cluster {
    let cluster = nodes.start().await;
    let ahead = corrected("x", 600).reading();
    for node in &cluster.nodes {
        node.identity().check_peer_clock("x", node.clock().wall_ms(), ahead).unwrap();
    }
    sleep(SECOND).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn timestamps_are_followed_only_once_the_wall_clocks_agree() {
    let (right, fast) = (corrected("a", 0), corrected("c", 600));
    assert!(right.observe(fast.reading()).is_err());
    assert!(right.check_peer_clock("c", right.wall_ms() + 600_000, fast.reading()).is_err());
    let problem = right.clock_problem().unwrap();
    assert!(problem.contains("\"c\" is 600 s ahead") && problem.contains("NTP"), "{problem}");
    assert_eq!(right.next_version().reading().wall_ms(), right.wall_ms());

    let earlier = fast.next_version();
    greet(&fast, &right).unwrap();
    assert!(right.next_version() > earlier);
    sleep(20 * SECOND).await;
    assert!(right.clock_problem().unwrap().contains("set back"));
    sleep(600 * SECOND).await;
    assert_eq!(right.clock_problem(), None);
}

#[tokio::test(start_paused = true)]
async fn nodes_that_all_step_back_keep_accepting_each_other() {
    let (one, other) = (corrected("a", 120), corrected("b", 121));
    one.observe(other.next_version().reading()).unwrap();
    other.observe(one.next_version().reading()).unwrap();
}

#[tokio::test(start_paused = true)]
async fn timestamps_advance_from_a_reservation_until_the_wall_clock_catches_up() {
    let (restarted, reserved) = (corrected("a", 0), corrected("a", 600).reading());
    restarted.start_above(reserved);
    sleep(64 * SECOND).await;
    assert_eq!(restarted.next_version().reading().wall_ms(), reserved.wall_ms() + 60_000);
    sleep(16 * 600 * SECOND).await;
    assert_eq!(restarted.next_version().reading().wall_ms(), restarted.wall_ms());
}

#[tokio::test(start_paused = true)]
async fn timestamps_are_not_followed_beyond_a_week() {
    let right = corrected("a", 0);
    assert!(greet(&corrected("c", 8 * 86_400), &right).unwrap_err().message().contains("data_dir"));
    greet(&corrected("c", 600), &right).unwrap();
}

#[tokio::test(start_paused = true)]
async fn values_age_while_timestamps_are_ahead() {
    let cluster = cluster_ahead(Cluster::of(3)).await;
    let key = cluster.key_owned_by(0);
    put(&cluster, &key, &[]).await;
    sleep(16 * SECOND).await;
    for index in 0..2 {
        let answer = cluster.get(index, &key).await.unwrap();
        assert_eq!(answer.age(cluster.nodes[index].identity().cluster_clock()).as_secs(), 15, "at {index}");
    }
}

#[tokio::test(start_paused = true)]
async fn marks_remove_only_older_hot_copies_while_timestamps_are_ahead() {
    let cluster = cluster_ahead(Cluster::of(3)).await;
    let key = cluster.key_owned_by(0);
    cluster.groups[2].invalidate_tags(&["t"], TIMEOUT).await.unwrap();
    sleep(SECOND).await;
    put(&cluster, &key, &["t"]).await;
    make_hot(&cluster, &key, &[1]).await;
    cluster.groups[2].invalidate_tags(&["t"], TIMEOUT).await.unwrap();
    assert!(!has_value(&cluster, 1, &key).await);
}

#[tokio::test(start_paused = true)]
async fn handoff_keeps_values_loaded_after_a_mark_while_timestamps_are_ahead() {
    let cluster = cluster_ahead(Cluster::of(3).loading()).await;
    let key = cluster.key_owned_by(0);
    cluster.groups[2].invalidate_all(TIMEOUT).await.unwrap();
    sleep(SECOND).await;
    let loaded = cluster.get(0, &key).await.unwrap();
    cluster.settle_with_states(&[(0, MemberState::Draining)]).await;
    assert_eq!(cluster.get(1, &key).await.unwrap().version, loaded.version);
}

#[tokio::test(start_paused = true)]
async fn repeated_invalidation_arrives_while_timestamps_are_ahead() {
    for by in [By::Key, By::Group] {
        let cluster = cluster_ahead(Cluster::of(3)).await;
        cluster.nodes[1].identity().start_above(corrected("x", 630).reading());
        let key = cluster.key_owned_by(1);
        cluster.put(1, &key, "old").await.unwrap();
        invalidate_during_pause(&cluster, by, &key).await;
        assert!(!has_value(&cluster, 1, &key).await, "{by:?}");
    }
}

/// Also returns the clock of node 1, which is ten minutes fast, and a key that this node has stored under that clock.
/// A quorum would not let it issue such a version.
async fn value_from_the_future() -> (Cluster, Arc<SettableClock>, String) {
    let (nodes, clock) = with_own_clock(Cluster::of(3).without_quorum(), 1);
    let cluster = nodes.start().await;
    sleep(SECOND).await;
    let key = cluster.key_owned_by(1);
    clock.set_error(600);
    cluster.put(1, &key, "old").await.unwrap();
    (cluster, clock, key)
}

fn correct_and_greet(cluster: &Cluster, clock: &SettableClock) {
    clock.set_error(0);
    for node in &cluster.nodes {
        greet(cluster.nodes[1].identity(), node.identity()).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn repeated_invalidation_removes_the_value_of_a_corrected_node_whose_timestamps_have_stood_still() {
    for by in [By::Key, By::Group] {
        let (cluster, clock, key) = value_from_the_future().await;
        clock.set_error(599);
        let reconnect = async {
            sleep(SECOND).await;
            correct_and_greet(&cluster, &clock);
        };
        tokio::join!(invalidate_during_pause(&cluster, by, &key), reconnect);
        assert!(!has_value(&cluster, 1, &key).await, "{by:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn repeat_removes_the_value_of_a_node_that_is_corrected_after_the_caller_has_given_up() {
    for by in [By::Key, By::Group] {
        let (cluster, clock, key) = value_from_the_future().await;
        cluster.block(1);
        by.invalidate(&cluster.groups[0], &key, SECOND).await.unwrap_err();
        correct_and_greet(&cluster, &clock);
        cluster.reconnect(1);
        wait_for_delivery(&cluster).await;
        assert!(!has_value(&cluster, 1, &key).await, "{by:?}");
    }
}

/// Passes `timestamp` to all nodes at once.
fn spread(cluster: &Cluster, timestamp: HybridTime) {
    cluster.nodes.iter().for_each(|node| node.identity().observe(timestamp).unwrap());
}

pub(super) fn timestamp_ahead(cluster: &Cluster, ms: u64) -> HybridTime {
    HybridTime::from_bits((cluster.nodes[0].clock().wall_ms() + ms) << 16)
}

#[tokio::test(start_paused = true)]
async fn repeat_tells_older_from_newer_values_after_a_clock_was_set_back_by_seconds() {
    for (by, is_rewritten) in [(By::Key, false), (By::Key, true), (By::Group, false), (By::Group, true)] {
        let (cluster, key) = three_nodes(false).await;
        spread(&cluster, timestamp_ahead(&cluster, 8_000));
        cluster.block(1);
        for _ in 0..500 {
            cluster.put(1, &key, "old").await.unwrap();
        }
        sleep(SECOND / 100).await;
        by.invalidate(&cluster.groups[0], &key, SECOND / 4).await.unwrap_err();
        sleep(SECOND / 100).await;
        if is_rewritten {
            cluster.put(1, &key, "new").await.unwrap();
        }
        cluster.reconnect(1);
        wait_for_delivery(&cluster).await;
        assert_eq!(has_value(&cluster, 1, &key).await, is_rewritten, "{by:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn repeat_removes_a_value_with_the_last_timestamp_of_a_clock_that_was_set_back() {
    for by in [By::Key, By::Group] {
        let (cluster, key) = three_nodes(false).await;
        spread(&cluster, timestamp_ahead(&cluster, 4_000));
        sleep(SECOND / 4).await;
        cluster.nodes[1].identity().observe(timestamp_ahead(&cluster, 4_000)).unwrap();
        cluster.put(1, &key, "old").await.unwrap();
        invalidate_during_pause(&cluster, by, &key).await;
        assert!(!has_value(&cluster, 1, &key).await, "{by:?}");
    }
}

/// Lets the first node's clock leap ahead, and returns it too.
async fn cluster_with_fast_clock(error_seconds: i64) -> (Cluster, Arc<SettableClock>) {
    let (nodes, clock) = with_own_clock(Cluster::of(3), 0);
    let cluster = nodes.start().await;
    sleep(5 * SECOND).await;
    clock.set_error(error_seconds);
    (cluster, clock)
}

/// Cuts the first node off, and writes there until it refuses.
async fn assert_successor_has_higher_versions(cluster: &Cluster) {
    let key = cluster.key_owned_by(0);
    cluster.cut_off(0);
    let mut last = cluster.put(0, &key, "first").await.unwrap();
    while let Ok(version) = cluster.put(0, &key, "next").await {
        last = version;
        sleep(SECOND / 10).await;
    }
    cluster.set_views(&[1, 2], &[1, 2]);
    assert!(cluster.put(1, &key, "new").await.unwrap() > last);
}

#[tokio::test(start_paused = true)]
async fn owner_whose_clock_jumps_ahead_acknowledges_no_version_above_its_successors() {
    let (cluster, _) = cluster_with_fast_clock(600).await;
    assert_successor_has_higher_versions(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn clock_that_leaps_ahead_counts_only_if_a_peer_shows_the_same_time() {
    for is_corrected in [true, false] {
        let (cluster, clock) = cluster_with_fast_clock(600).await;
        cluster.cut_off(0);
        let (fast, right) = (cluster.nodes[0].identity(), cluster.nodes[1].identity());
        sleep(SECOND).await;
        assert!(fast.observe(right.reading()).is_err(), "its open connections must close");
        greet(right, fast).unwrap_err();
        if is_corrected {
            clock.set_error(0);
        }
        fast.check_peer_clock("n1", clock.wall_ms(), right.reading()).unwrap();
        sleep(2 * SECOND).await;
        fast.observe(right.reading()).unwrap();
        assert_eq!(fast.next_version().reading().wall_ms(), clock.wall_ms());
    }
}

#[tokio::test(start_paused = true)]
async fn successor_continues_above_the_versions_of_an_owner_that_was_half_a_minute_ahead() {
    let (cluster, _) = cluster_with_fast_clock(30).await;
    sleep(2 * SECOND).await;
    assert_successor_has_higher_versions(&cluster).await;
}
