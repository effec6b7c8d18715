//! A quorum replaces a listed member that it can't connect to, and nobody else (Q4).

use super::*;

/// An exclusion and its failover end within this time.
const EXCLUSION_TIME: Duration = Duration::from_secs(10);

fn view_changes(cluster: &Cluster) -> u64 {
    cluster.nodes.iter().map(Node::view_changes).sum()
}

#[tokio::test(start_paused = true)]
async fn member_behind_a_firewall_is_replaced_and_returns_by_itself() {
    let inbound = [(1, 0), (2, 0)];
    let outbound = [(0, 1), (0, 2)];
    for blocked in [inbound, outbound] {
        let (cluster, key) = start_with_old_value(Cluster::of(3)).await;
        for (from, to) in blocked {
            cluster.network.begin(from, to, LinkFault::NoRoute);
        }
        sleep(EXCLUSION_TIME).await;
        timeout(Duration::from_millis(100), cluster.put(1, &key, "new")).await.unwrap().unwrap();
        cluster.nodes[0].check_quorum().unwrap_err();
        assert!(matches!(&cluster.nodes[2].excluded_members()[..], [(name, _)] if &**name == "n0"));

        cluster.connect(&[0, 1, 2]);
        sleep(EXCLUSION_TIME).await;
        assert!(cluster.nodes.iter().all(|node| node.view().members().len() == 3));
        cluster.assert_read(0..3, &key, "new").await;
    }
}

#[tokio::test(start_paused = true)]
async fn outage_of_all_links_moves_no_key_although_they_return_one_by_one() {
    let (cluster, key) = start_with_old_value(Cluster::of(3)).await;
    (0..3).for_each(|index| cluster.cut_off(index));
    sleep(EXCLUSION_TIME).await;
    cluster.connect(&[1, 2]);
    sleep(SECOND).await;
    cluster.connect(&[0, 1, 2]);
    sleep(EXCLUSION_TIME).await;
    assert_eq!(view_changes(&cluster), 0);
    cluster.assert_read(0..3, &key, "old").await;
}

/// Node 0 keeps its whole list, as a node does that is cut off from its registry too.
#[tokio::test(start_paused = true)]
async fn member_that_is_listed_again_is_not_excluded_for_the_reports_of_its_outage() {
    let (cluster, key) = start_with_old_value(Cluster::of(3)).await;
    cluster.cut_off(0);
    cluster.unlist(0);
    sleep(EXCLUSION_TIME).await;
    cluster.put(1, &key, "new").await.unwrap();

    // Its peers reach it before its own connections are back, so they are sure to hear its reports.
    (1..3).for_each(|peer| cluster.network.end(peer, 0, LinkFault::NoRoute));
    cluster.set_views(&[1, 2], &[0, 1, 2]);
    let changes = view_changes(&cluster);
    sleep(SECOND).await;
    cluster.reconnect(0);
    sleep(EXCLUSION_TIME).await;
    assert_eq!(view_changes(&cluster), changes);
    cluster.assert_read(0..3, &key, "new").await;
}

#[tokio::test(start_paused = true)]
async fn member_that_accepts_connections_but_is_too_busy_to_answer_stays() {
    let (cluster, _) = start_with_old_value(Cluster::of(3)).await;
    cluster.hold(0);
    sleep(EXCLUSION_TIME).await;
    assert_eq!(view_changes(&cluster), 0);
}

#[tokio::test(start_paused = true)]
async fn member_that_may_have_a_quorum_of_its_own_stays() {
    let (cluster, _) = start_with_old_value(Cluster::of(4).min_members(2)).await;
    (2..4).for_each(|index| cluster.cut(0, index));
    sleep(EXCLUSION_TIME).await;
    assert_eq!(view_changes(&cluster), 0);
}

#[tokio::test(start_paused = true)]
async fn static_member_stays_and_counts_as_reachable_again_without_any_request() {
    let (cluster, _) = start_with_old_value(Cluster::of(3).discovery(Discovery::Static)).await;
    let peer = cluster.nodes[1].view().peer("n0").unwrap().clone();
    cluster.cut_off(0);
    peer.check_health().await;
    sleep(EXCLUSION_TIME).await;
    assert!(peer.unreached_for().is_some());
    cluster.connect(&[0, 1, 2]);
    sleep(SECOND).await;
    assert_eq!((view_changes(&cluster), peer.unreached_for()), (0, None));
}
