//! Nodes that DNS lists announce themselves over the link (W6).

use larder_core::{MemberState, Membership, NodeIdentity, roll_call::RollCall};
use tokio::{sync::watch, time::sleep};

use crate::*;

/// Four nodes that are not running yet, and a list with the first of them.
struct Zone {
    cluster: Cluster,
    listing: Arc<ManualMembership>,
}

impl Zone {
    fn new() -> Self {
        let cluster = Cluster::of(4).loading().start().await;
        (0..4).for_each(|index| cluster.block(index));
        Self { cluster, listing: Arc::new(ManualMembership(watch::Sender::new(listed(&[0])))) }
    }

    async fn list(&self, count: usize) {
        self.listing.0.send_replace(members(&names(count)));
        sleep(TIMEOUT).await;
    }

    async fn join(&self, index: usize) -> Arc<dyn Membership> {
        let (node, network) = (Cluster::of(4).loading().start().await.nodes.remove(index), &self.cluster.network);
        let identity = NodeIdentity::new(node.name().clone(), 1, Arc::new(TokioClock::new()));
        let membership: Arc<dyn Membership> =
            Arc::new(RollCall::new(self.listing.clone(), identity, network.for_new_node()));
        membership.announce(MemberState::Joining).await.unwrap();
        node.pass_rolls_to(&membership);
        network.add(node.name().clone(), node.service(Protocol::Grpc));
        membership
    }

    async fn start(&self, index: usize) -> Arc<dyn Membership> {
        let membership = self.join(index).await;
        membership.announce(MemberState::Serving).await.unwrap();
        run_ready_tasks().await;
        membership
    }
}

fn states(membership: &dyn Membership) -> Vec<String> {
    membership.members().borrow().iter().map(|member| format!("{} {}", member.name, member.state)).collect()
}

#[tokio::test(start_paused = true)]
async fn listed_node_is_a_member_from_its_start_until_it_leaves() {
    let zone = Zone::new();
    let first = zone.start(0).await;
    zone.list(4).await;
    assert_eq!(states(&first), ["n0 serving"]);
    let second = zone.start(1).await;
    second.announce(MemberState::Draining).await.unwrap();
    assert_eq!(states(&first), ["n0 serving", "n1 draining"]);
    second.leave().await;
    zone.cluster.block(1);
    drop(second);
    let third = zone.start(2).await;
    assert_eq!([states(&first), states(&third)], [["n0 serving", "n2 serving"]; 2]);
    let _returned = zone.start(1).await;
    assert_eq!(states(&third), ["n0 serving", "n1 serving", "n2 serving"]);
}

#[tokio::test(start_paused = true)]
async fn silent_node_stays_a_member_while_it_is_listed() {
    let zone = Zone::new();
    zone.list(3).await;
    let (first, second) = (zone.start(0).await, zone.start(1).await);
    assert_eq!([states(&first), states(&second)], [["n0 serving", "n1 serving", "n2 serving"]; 2]);
    zone.list(2).await;
    assert_eq!(states(&second), ["n0 serving", "n1 serving"]);
}

#[tokio::test(start_paused = true)]
async fn no_drain_is_announced_while_a_member_would_not_hear_it() {
    let zone = Zone::new();
    let first = zone.start(0).await;
    zone.cluster.reconnect(1);
    zone.list(2).await;
    first.announce(MemberState::Draining).await.unwrap();
    assert_eq!(states(&first), ["n0 serving", "n1 serving"]);
}

#[tokio::test(start_paused = true)]
async fn node_whose_first_lookup_failed_forms_no_cluster_of_its_own() {
    let zone = Zone::new();
    zone.list(0).await;
    let first = zone.start(0).await;
    zone.list(2).await;
    assert_eq!(states(&first), ["n0 serving", "n1 serving"]);
}

#[tokio::test(start_paused = true)]
async fn joining_node_is_no_member_for_its_peers() {
    let zone = Zone::new();
    let first = zone.start(0).await;
    zone.list(2).await;
    let _second = zone.join(1).await;
    zone.list(3).await;
    assert_eq!(states(&first), ["n0 serving"]);
}
