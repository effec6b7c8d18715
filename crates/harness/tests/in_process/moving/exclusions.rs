//! A quorum replaces a listed member that it can't connect to, and nobody else (Q4).

use tokio::time::sleep;

use crate::*;

const FAILOVER_TIME: Duration = Duration::from_secs(10);

/// A membership that never notices a fault.
pub(crate) struct SteadyList {
    pub(crate) members: tokio::sync::watch::Sender<Members>,
    pub(crate) is_fixed: bool,
}

impl larder_core::Membership for SteadyList {
    fn members(&self) -> tokio::sync::watch::Receiver<Members> {
        self.members.subscribe()
    }

    fn is_fixed(&self) -> bool {
        self.is_fixed
    }
}

/// Also returns a key of node 0, whose value is `old`.
async fn start(count: usize, min_members: usize, is_fixed: bool) -> (Cluster, Mesh, String) {
    let (mut cluster, mut mesh) = (Cluster::of(0).start().await, Mesh::new(min_members));
    let listed = members(&names(count));
    let list = Arc::new(SteadyList { members: tokio::sync::watch::Sender::new(listed.clone()), is_fixed });
    for _ in 0..count {
        let node =
            mesh.add_node(&mut cluster, listed.clone(), |node| node.open_group("g", GroupConfig::default(), None));
        tokio::spawn(node.follow(list.clone()));
    }
    cluster.connect(&Vec::from_iter(0..count));
    sleep(FAILOVER_TIME / 2).await;
    let key = cluster.key_owned_by(0);
    cluster.put(0, &key, "old").await.unwrap();
    (cluster, mesh, key)
}

fn view_changes(cluster: &Cluster) -> u64 {
    cluster.nodes.iter().map(Node::view_changes).sum()
}

#[tokio::test(start_paused = true)]
async fn member_behind_a_firewall_is_replaced_and_returns_by_itself() {
    let inbound = [(1, "n0"), (2, "n0")];
    let outbound = [(0, "n1"), (0, "n2")];
    for blocked in [inbound, outbound] {
        let (cluster, mesh, key) = start(3, 2, false).await;
        for (from, to) in blocked {
            mesh.networks[from].remove(to);
        }
        sleep(FAILOVER_TIME).await;
        tokio::time::timeout(Duration::from_millis(100), cluster.put(1, &key, "new")).await.unwrap().unwrap();
        cluster.nodes[0].check_quorum().unwrap_err();
        assert!(matches!(&cluster.nodes[2].excluded_members()[..], [(name, _)] if &**name == "n0"));

        cluster.connect(&[0, 1, 2]);
        sleep(FAILOVER_TIME).await;
        assert!(cluster.nodes.iter().all(|node| node.view().members().len() == 3));
        cluster.assert_read(0..3, &key, "new").await;
    }
}

#[tokio::test(start_paused = true)]
async fn outage_of_all_links_moves_no_key_although_they_return_one_by_one() {
    let (cluster, mesh, key) = start(3, 2, false).await;
    (0..3).for_each(|index| cluster.cut_off(index));
    sleep(FAILOVER_TIME).await;
    cluster.connect(&[1, 2]);
    sleep(Duration::from_secs(1)).await;
    cluster.connect(&[0, 1, 2]);
    sleep(FAILOVER_TIME).await;
    assert_eq!(view_changes(&cluster), 0);
    cluster.assert_read(0..3, &key, "old").await;
}

#[tokio::test(start_paused = true)]
async fn member_that_accepts_connections_but_is_too_busy_to_answer_stays() {
    let (cluster, mesh, _) = start(3, 2, false).await;
    (1..3).for_each(|index| mesh.networks[index].hold("n0"));
    sleep(FAILOVER_TIME).await;
    assert_eq!(view_changes(&cluster), 0);
}

#[tokio::test(start_paused = true)]
async fn member_that_may_have_a_quorum_of_its_own_stays() {
    let (cluster, mesh, _) = start(4, 2, false).await;
    (2..4).for_each(|index| cluster.cut(0, index));
    sleep(FAILOVER_TIME).await;
    assert_eq!(view_changes(&cluster), 0);
}

#[tokio::test(start_paused = true)]
async fn static_member_stays_and_counts_as_reachable_again_without_any_request() {
    let (cluster, mesh, _) = start(3, 2, true).await;
    let peer = cluster.nodes[1].view().peer("n0").unwrap().clone();
    cluster.cut_off(0);
    peer.check_health().await;
    sleep(FAILOVER_TIME).await;
    assert!(peer.unreached_for().is_some());
    cluster.connect(&[0, 1, 2]);
    sleep(Duration::from_secs(1)).await;
    assert_eq!((view_changes(&cluster), peer.unreached_for()), (0, None));
}
