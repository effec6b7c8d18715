//! Nodes that DNS lists announce themselves over the link (W6).

use larder_core::Membership;

use crate::*;

/// Returns four nodes that are not running yet. Their lists stand for DNS, which has the first of them.
fn stopped_nodes() -> Cluster {
    let cluster = Cluster::of(4).discovery(Discovery::Static).start_paused();
    (0..4).for_each(|index| cluster.block(index));
    cluster.change_all_views(&listed(&[0]));
    cluster
}

async fn list(cluster: &Cluster, count: usize) {
    cluster.change_all_views(&listed(&Vec::from_iter(0..count)));
    sleep(TIMEOUT).await;
}

fn open_port(cluster: &Cluster, index: usize) {
    cluster.network.end_all(|link| link.to == index);
}

async fn join(cluster: &Cluster, index: usize) -> Arc<dyn Membership> {
    let membership = cluster.begin_roll_call(index);
    membership.announce(MemberState::Joining).await.unwrap();
    open_port(cluster, index);
    membership
}

async fn start(cluster: &Cluster, index: usize) -> Arc<dyn Membership> {
    let membership = join(cluster, index).await;
    membership.announce(MemberState::Serving).await.unwrap();
    sleep(SECOND / 2).await;
    membership
}

fn states(membership: &dyn Membership) -> Vec<String> {
    membership.members().borrow().iter().map(|member| format!("{} {}", member.name, member.state)).collect()
}

#[tokio::test(start_paused = true)]
async fn listed_node_is_a_member_from_its_start_until_it_leaves() {
    let cluster = stopped_nodes();
    let first = start(&cluster, 0).await;
    list(&cluster, 4).await;
    assert_eq!(states(&first), ["n0 serving"]);
    let second = start(&cluster, 1).await;
    second.announce(MemberState::Draining).await.unwrap();
    assert_eq!(states(&first), ["n0 serving", "n1 draining"]);
    second.leave().await;
    cluster.block(1);
    drop(second);
    let third = start(&cluster, 2).await;
    assert_eq!([states(&first), states(&third)], [["n0 serving", "n2 serving"]; 2]);
    let _returned = start(&cluster, 1).await;
    assert_eq!(states(&third), ["n0 serving", "n1 serving", "n2 serving"]);
}

#[tokio::test(start_paused = true)]
async fn silent_node_stays_a_member_while_it_is_listed() {
    let cluster = stopped_nodes();
    list(&cluster, 3).await;
    let first = start(&cluster, 0).await;
    let second = start(&cluster, 1).await;
    assert_eq!([states(&first), states(&second)], [["n0 serving", "n1 serving", "n2 serving"]; 2]);
    list(&cluster, 2).await;
    assert_eq!(states(&second), ["n0 serving", "n1 serving"]);
}

#[tokio::test(start_paused = true)]
async fn no_drain_is_announced_while_a_member_would_not_hear_it() {
    let cluster = stopped_nodes();
    let first = start(&cluster, 0).await;
    open_port(&cluster, 1);
    list(&cluster, 2).await;
    first.announce(MemberState::Draining).await.unwrap();
    assert_eq!(states(&first), ["n0 serving", "n1 serving"]);
}

#[tokio::test(start_paused = true)]
async fn node_whose_first_lookup_failed_forms_no_cluster_of_its_own() {
    let cluster = stopped_nodes();
    list(&cluster, 0).await;
    let first = start(&cluster, 0).await;
    list(&cluster, 2).await;
    assert_eq!(states(&first), ["n0 serving", "n1 serving"]);
}

#[tokio::test(start_paused = true)]
async fn joining_node_is_no_member_for_its_peers() {
    let cluster = stopped_nodes();
    let first = start(&cluster, 0).await;
    list(&cluster, 2).await;
    let _second = join(&cluster, 1).await;
    list(&cluster, 3).await;
    assert_eq!(states(&first), ["n0 serving"]);
}
