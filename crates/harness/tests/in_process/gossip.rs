//! Joins and drains of which each node hears late, and in its own seeded order.

#![expect(clippy::disallowed_methods, reason = "`start` seeds the generator of the test's one thread")]

use crate::*;

/// The most that an announcement takes to reach an idle node, in milliseconds.
const GOSSIP_DELAY_MS_MAX: u64 = 150;

/// The most that a busy node adds to the delay of each announcement, control call and reply, in milliseconds.
const STALL_MS_MAX: u64 = 150;

/// Starts busy nodes, and seeds this thread's random numbers.
pub(crate) async fn start(nodes: ClusterBuilder, seed: u64) -> Cluster {
    fastrand::seed(seed);
    let cluster = nodes.latency(Duration::from_millis(fastrand::u64(1..=10))).start().await;
    (0..cluster.nodes.len()).for_each(|index| cluster.filter(index).stall(STALL_MS_MAX, fastrand::Rng::new()));
    cluster
}

/// Adds a node that stands still until it [joins](join).
pub(crate) fn add_absent_node(cluster: &mut Cluster) {
    let index = cluster.add_node(&Members::default());
    cluster.pause_tasks(index);
    cluster.filter(index).stall(STALL_MS_MAX, fastrand::Rng::new());
    cluster.change_views(&[index], cluster.nodes[0].view().members());
}

pub(crate) fn random_delay(ms_bound: u64) -> Duration {
    Duration::from_millis(fastrand::u64(..ms_bound))
}

/// Returns one of the nodes that node 0 lists.
pub(crate) fn random_node(cluster: &Cluster) -> &Node {
    let members = cluster.nodes[0].view().members().clone();
    &cluster.nodes[cluster.index_of(&members[fastrand::usize(..members.len())].name)]
}

/// Broadcasts a member's new state, or `None` if it has left.
pub(crate) fn announce(cluster: &Cluster, index: usize, state: Option<MemberState>) {
    cluster.announce_late(index, state, || random_delay(GOSSIP_DELAY_MS_MAX + STALL_MS_MAX));
}

/// Starts an absent node as joining, and lets it serve a moment later.
pub(crate) async fn join(cluster: &Cluster, index: usize) {
    sleep(random_delay(GOSSIP_DELAY_MS_MAX)).await;
    announce(cluster, index, Some(MemberState::Joining));
    cluster.resume_tasks(index);
    sleep(random_delay(2 * GOSSIP_DELAY_MS_MAX)).await;
    announce(cluster, index, Some(MemberState::Serving));
}

/// Lets a node hand off its slots, leave and stop.
pub(crate) async fn drain(cluster: &Cluster, index: usize) {
    sleep(random_delay(GOSSIP_DELAY_MS_MAX)).await;
    announce(cluster, index, Some(MemberState::Draining));
    timeout(TIMEOUT, cluster.nodes[index].handed_over()).await.expect("the node hands its slots over");
    announce(cluster, index, None);
    sleep(random_delay(GOSSIP_DELAY_MS_MAX)).await;
    cluster.crash(index);
}
