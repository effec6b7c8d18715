//! An invalidation waits for a member whose process is gone only if that member may be replaced (T5, W8).

use larder_core::{ErrorKind, internal::FAILOVER_WAIT_DEFAULT};
use tokio::time::{Instant, sleep};

use super::{
    marks::{has_value, put},
    repeated_invalidations::{By, three_nodes, wait_for_delivery},
};
use crate::{moving::exclusions::SteadyList, *};

const MOMENT: Duration = Duration::from_millis(50);

/// Also returns a key of node 1, whose port refuses connections.
async fn with_dead_member(is_fixed: bool) -> (Cluster, String) {
    let (cluster, key) = three_nodes(false).await;
    let node = cluster.nodes[0].clone();
    node.set_failover_wait(FAILOVER_WAIT_DEFAULT);
    let members = watch::Sender::new(node.view().members().clone());
    tokio::spawn(node.follow(Arc::new(SteadyList { members, is_fixed })));
    sleep(MOMENT).await;
    cluster.network.kill("n1");
    (cluster, key)
}

#[tokio::test(start_paused = true)]
async fn invalidation_does_not_wait_for_a_static_member_that_is_down() {
    for by in [By::Key, By::Tag, By::Group] {
        let (cluster, key) = with_dead_member(true).await;
        let elsewhere = cluster.key_owned_by(2);
        put(&cluster, &elsewhere, &["t"]).await;
        let start = Instant::now();
        let error = by.invalidate(&cluster.groups[0], &key, TIMEOUT).await.unwrap_err();
        assert!(start.elapsed() < MOMENT, "{by:?} took {:?}", start.elapsed());
        assert_eq!(error.kind(), ErrorKind::Indeterminate);
        assert!(error.message().contains("\"n1\" is down, and has to be started"), "{error}");
        assert!(error.message().contains("send the invalidation again"), "{error}");
        assert_eq!(has_value(&cluster, 2, &elsewhere).await, matches!(by, By::Key));
        cluster.groups[0].invalidate(&elsewhere, TIMEOUT).await.unwrap();

        cluster.reconnect(1);
        wait_for_delivery(&cluster).await;
        assert!(!has_value(&cluster, 1, &key).await, "{by:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn invalidation_reaches_a_static_member_that_has_just_returned() {
    for by in [By::Key, By::Tag] {
        let (cluster, key) = with_dead_member(true).await;
        cluster.put(0, &key, "new").await.unwrap_err();
        cluster.reconnect(1);
        by.invalidate(&cluster.groups[0], &key, TIMEOUT).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn invalidation_waits_for_the_failover_of_a_member_that_can_be_replaced() {
    for by in [By::Key, By::Tag] {
        let (cluster, key) = with_dead_member(false).await;
        let failover = async {
            sleep(TIMEOUT).await;
            cluster.change_views(&[0, 2, 3], &without(cluster.nodes[0].view().members(), "n1"));
        };
        tokio::join!(by.invalidate(&cluster.groups[0], &key, 2 * TIMEOUT), failover).0.unwrap();
    }
}
