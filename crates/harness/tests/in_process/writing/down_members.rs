//! An invalidation waits for a member whose process is gone only if that member may be replaced (T5, W8).

use futures_util::FutureExt;

use super::{
    marks::{has_value, put},
    repeated_invalidations::{By, three_nodes_with, wait_for_delivery},
};
use crate::*;

const MOMENT: Duration = Duration::from_millis(50);

/// Also returns a key of node 1, whose port refuses connections. It keeps its values, which a crash would not.
async fn with_dead_member(discovery: Discovery) -> (Cluster, String) {
    let (cluster, key) = three_nodes_with(discovery, false).await;
    cluster.pause_tasks(1);
    drop(cluster.network.listen("n1:1".into()));
    cluster.network.break_connections(|client, server| client == 1 || server == 1);
    run_ready_tasks().await;
    (cluster, key)
}

/// Lets node 1 run again, and returns its port.
fn revive(cluster: &Cluster) -> impl Sized {
    let port = cluster.network.listen("n1:1".into());
    port.send_replace(Some(cluster.library_node(1).peer_service()));
    cluster.resume_tasks(1);
    port
}

#[tokio::test(start_paused = true)]
async fn invalidation_does_not_wait_for_a_static_member_that_is_down() {
    for by in [By::Key, By::Tag, By::Group] {
        let (cluster, key) = with_dead_member(Discovery::Static).await;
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

        let _port = revive(&cluster);
        wait_for_delivery(&cluster).await;
        assert!(!has_value(&cluster, 1, &key).await, "{by:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn invalidation_reaches_a_static_member_that_has_just_returned() {
    for by in [By::Key, By::Tag] {
        let (cluster, key) = with_dead_member(Discovery::Static).await;
        cluster.put(0, &key, "new").await.unwrap_err();
        let _port = revive(&cluster);
        // A link does not dial during its backoff.
        sleep(SECOND / 4).await;
        by.invalidate(&cluster.groups[0], &key, TIMEOUT).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn invalidation_waits_for_the_failover_of_a_member_that_can_be_replaced() {
    for by in [By::Key, By::Tag] {
        let (cluster, key) = with_dead_member(Discovery::Gossip).await;
        let failover = sleep(TIMEOUT).map(|()| cluster.unlist(1));
        tokio::join!(by.invalidate(&cluster.groups[0], &key, 2 * TIMEOUT), failover).0.unwrap();
    }
}
