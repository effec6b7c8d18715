//! Nodes that shut down, and what they hand over first (H3).

mod copies;
mod invalidations;
mod joiners;

use futures_util::future::{join_all, select_all};
use larder_core::group::Consistency;
use larder_testkit::log::LogCapture;
use tokio::task::JoinHandle;

use crate::*;

const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
const KEYS: usize = 60;

fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(|key| key.to_string())
}

/// Starts the nodes, and stores values without an origin.
async fn filled(nodes: ClusterBuilder) -> Cluster {
    let cluster = nodes.configure(|_, builder| builder.drain_timeout(DRAIN_TIMEOUT)).start().await;
    sleep(10 * SECOND).await;
    for key in keys() {
        cluster.put(0, &key, "v").await.unwrap();
    }
    cluster
}

/// Returns three nodes, of which node 0 has stopped a while ago.
async fn with_one_away() -> Cluster {
    let cluster = filled(Cluster::of(3)).await;
    assert!(stop(&cluster, 0).await < 2 * SECOND, "the quorum can spare the first node");
    sleep(DRAIN_TIMEOUT).await;
    cluster
}

/// Shuts a node down, and returns how long that took.
async fn stop(cluster: &Cluster, index: usize) -> Duration {
    let start = Instant::now();
    cluster.shut_down(index).await;
    start.elapsed()
}

/// Like [`stop`], in a separate task, so that the test can restart another node meanwhile.
fn spawn_stop(cluster: &Cluster, index: usize) -> JoinHandle<Duration> {
    let node = cluster.library_node(index);
    let start = Instant::now();
    tokio::spawn(async move {
        node.shutdown().await;
        start.elapsed()
    })
}

/// Restarts a node that has left, and adds it to the members that `seed` lists.
fn rejoin(cluster: &mut Cluster, index: usize, seed: usize) {
    let members = cluster.nodes[seed].view().members().clone();
    let view = Members::new(members.iter().chain(listed(&[index]).iter()).cloned()).unwrap();
    cluster.restart(index, &view);
    cluster.change_all_views(&view);
}

fn listed_states(node: &Node) -> Vec<MemberState> {
    node.view().members().iter().map(|member| member.state).collect()
}

async fn assert_reads_all(cluster: &Cluster, index: usize) {
    for key in keys() {
        assert!(cluster.read(index, &key).await.is_some(), "{key} is lost");
    }
}

#[tokio::test(start_paused = true)]
async fn drain_that_would_break_the_quorum_serves_until_the_missing_member_is_back() {
    let mut cluster = with_one_away().await;
    let stopped = spawn_stop(&cluster, 2);
    sleep(10 * SECOND).await;
    assert_reads_all(&cluster, 1).await;
    assert_eq!(listed_states(&cluster.nodes[1]), [MemberState::Serving; 2]);
    // Its first entries are delayed, and so is the drain.
    rejoin(&mut cluster, 0, 1);
    cluster.hold(0);
    sleep(SECOND / 2).await;
    cluster.release(0);
    wait_until(DRAIN_TIMEOUT, || listed_states(&cluster.nodes[1]) != [MemberState::Serving; 3]).await;
    assert!(!cluster.nodes[0].is_receiving_first_entries());
    let took = stopped.await.unwrap();
    assert!((10..14).contains(&took.as_secs()), "{took:?}");
    assert_reads_all(&cluster, 0).await;
}

#[tokio::test(start_paused = true)]
async fn drain_hands_over_to_the_remaining_node_if_the_missing_member_stays_away() {
    let cluster = with_one_away().await;
    let stopped = spawn_stop(&cluster, 2);
    sleep(DRAIN_TIMEOUT - 5 * SECOND).await;
    assert_reads_all(&cluster, 1).await;
    assert_eq!(cluster.groups[1].store_stats().main.items, KEYS as u64);
    let took = stopped.await.unwrap();
    assert!(took < DRAIN_TIMEOUT, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn two_of_three_that_stop_together_take_turns() {
    let mut cluster = filled(Cluster::of(3)).await;
    let mut indexes = vec![1, 2];
    let mut stops = vec![spawn_stop(&cluster, 1), spawn_stop(&cluster, 2)];
    while !stops.is_empty() {
        let (took, position, others) = select_all(stops).await;
        stops = others;
        let index = indexes.remove(position);
        let took = took.unwrap();
        assert!(took < DRAIN_TIMEOUT / 2, "node {index} took {took:?}");
        cluster.crash(index);
        for _ in 0..5 {
            assert_reads_all(&cluster, 0).await;
            sleep(SECOND).await;
        }
        rejoin(&mut cluster, index, 0);
    }
    assert_reads_all(&cluster, 1).await;
}

/// Stops all of three nodes, each `gap` after the last. Returns how long each took.
async fn stop_all(cluster: &Cluster, indexes: [usize; 3], gap: Duration) -> Vec<Duration> {
    let stop_in_turn = async |(index, turn): (usize, u32)| {
        sleep(gap * turn).await;
        stop(cluster, index).await
    };
    join_all(indexes.into_iter().zip(0..).map(stop_in_turn)).await
}

#[tokio::test(start_paused = true)]
async fn whole_cluster_stops_without_waiting_and_reports_its_values() {
    for gap_ms in [0, 1, 30, 500] {
        let log = LogCapture::start();
        let cluster = filled(Cluster::of(3)).await;
        let took = stop_all(&cluster, [0, 1, 2], Duration::from_millis(gap_ms)).await;
        assert!(took.iter().all(|took| *took < 3 * SECOND), "{took:?} with gaps of {gap_ms} ms");
        assert!(log.count("values that have no origin") > 0);
    }
}

#[tokio::test(start_paused = true)]
async fn drain_hands_over_if_its_quorum_returns_in_time() {
    // The quorum lapses before the drain, or after it has begun.
    for lead in [5 * SECOND, Duration::ZERO] {
        let cluster = filled(Cluster::of(3)).await;
        // Peers that are held answer nobody, so no node has a quorum.
        (0..3).for_each(|index| cluster.hold(index));
        sleep(lead).await;
        let healed = async {
            sleep(20 * SECOND).await;
            (0..3).for_each(|index| cluster.release(index));
        };
        let log = LogCapture::start();
        tokio::join!(cluster.shut_down(2), healed);
        assert_reads_all(&cluster, 0).await;
        assert_eq!(log.count("this node stops with"), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn drain_without_a_quorum_reports_what_it_leaves_behind() {
    let cluster = filled(Cluster::of(3)).await;
    cluster.power_off(0);
    cluster.power_off(1);
    let log = LogCapture::start();
    assert!(stop(&cluster, 2).await < DRAIN_TIMEOUT);
    assert_eq!((log.count("stops with slots"), log.count("values that have no origin")), (1, 1));
}

/// Slots that went to the crashed member would reach their next owner too late for it to trust their values (H3).
#[tokio::test(start_paused = true)]
async fn drain_with_strong_values_is_announced_once_a_crashed_member_is_removed() {
    let cluster = filled(Cluster::of(3)).await;
    let config = GroupConfig { consistency: Consistency::Strong, ..GroupConfig::default() };
    cluster.nodes[2].open_group("strong", config, None).unwrap();
    cluster.power_off(0);
    let removal = async {
        sleep(4 * SECOND).await;
        assert!(listed_states(&cluster.nodes[1]).iter().all(|state| *state == MemberState::Serving));
        cluster.unlist(0);
    };
    tokio::join!(cluster.shut_down(2), removal);
}
