//! Nodes that stop before their peers know that they have joined.

use larder_core::internal::StoppingNode;

use super::*;

const PEERS: [usize; 2] = [0, 1];
const JOINER: usize = 2;

fn with_joiner(state: MemberState) -> Members {
    with_state(&listed(&[0, 1, JOINER]), JOINER, state)
}

#[tokio::test(start_paused = true)]
async fn joiner_that_is_stopped_answers_the_peers_that_see_it_serving() {
    let cluster = with_new_joiner(Cluster::of(2)).await;
    assert_stopped_joiner_answers(&cluster).await;
}

/// Its peers can't just resume its slots then (W4). Without its tasks, it would not get a quorum either.
#[tokio::test(start_paused = true)]
async fn joiner_that_is_stopped_before_it_has_reconciled_answers_them_too() {
    let cluster = with_new_joiner(Cluster::of(2).without_quorum()).await;
    cluster.pause_tasks(JOINER);
    assert_stopped_joiner_answers(&cluster).await;
}

async fn with_new_joiner(peers: ClusterBuilder) -> Cluster {
    let mut cluster = filled(peers).await;
    // Values younger than a lease are served even while a claim is unanswered.
    sleep(DRAIN_TIMEOUT).await;
    cluster.add_node(&with_joiner(MemberState::Joining));
    cluster
}

async fn assert_stopped_joiner_answers(cluster: &Cluster) {
    cluster.membership(JOINER).delay_announcements(DRAIN_TIMEOUT);
    let announcements = async {
        for state in [MemberState::Serving, MemberState::Draining] {
            sleep(SECOND / 20).await;
            cluster.change_views(&PEERS, &with_joiner(state));
        }
    };
    let stopped = async {
        cluster.library_node(JOINER).shutdown().await;
        cluster.power_off(JOINER);
    };
    tokio::join!(stopped, announcements);
    // The peers have not heard that it has left.
    cluster.change_views(&PEERS, &with_joiner(MemberState::Draining));
    for key in keys() {
        assert!(cluster.groups[0].get(&key, SECOND).await.unwrap().value.is_some(), "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn joiner_that_is_stopped_before_its_peers_list_it_holds_up_no_invalidation() {
    let mut cluster = Cluster::of(2).start().await;
    sleep(DRAIN_TIMEOUT).await;
    cluster.add_node(&with_joiner(MemberState::Joining));
    sleep(SECOND / 20).await;
    cluster.change_views(&[JOINER], &with_joiner(MemberState::Serving));
    // Gossip spreads only a member's latest state, so a peer may never hear of one that has left by then.
    let stopped = spawn_stop(&cluster, JOINER);
    sleep(SECOND / 5).await;
    if !stopped.is_finished() {
        cluster.change_views(&PEERS, &with_joiner(MemberState::Draining));
    }
    stopped.await.unwrap();
    cluster.power_off(JOINER);
    cluster.groups[0].invalidate_all(SECOND).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn joiner_stops_waiting_for_a_silent_member_once_that_is_removed() {
    let mut cluster = Cluster::of(2).start().await;
    sleep(DRAIN_TIMEOUT).await;
    cluster.add_node(&listed(&[0, 1, JOINER, 3]));
    let silent = cluster.add_node(&listed(&[3]));
    cluster.hold(silent);
    sleep(SECOND / 2).await;
    cluster.set_views(&[0, 1, JOINER], &[0, 1, JOINER]);
    sleep(2 * SECOND).await;
    assert_ne!(StoppingNode::new(&cluster.nodes[JOINER]).slots_left(), 0, "the joiner has claimed no slot");
}
