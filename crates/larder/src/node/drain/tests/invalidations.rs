//! A node that stops delivers its pending invalidations, or leaves them to a peer (T5).

use super::*;

#[tokio::test(start_paused = true)]
async fn node_without_values_stays_through_a_cut_for_its_pending_invalidation() {
    let (cluster, [a, _b, c]) = Cluster::of_three().await;
    c.group.invalidate_many(&a.keys_of("c"), TIMEOUT).await.unwrap();
    let key = a.keys_of("a").remove(0);
    for peer in ["a", "b"] {
        cluster.network.hold(peer);
    }
    c.group.invalidate(&key, SECOND).await.unwrap_err();
    let healing = async {
        sleep(6 * SECOND).await;
        for peer in ["a", "b"] {
            cluster.network.release(peer);
        }
    };
    let (took, ()) = tokio::join!(cluster.stop(c), healing);
    assert!(took >= 6 * SECOND, "{took:?}");
    assert!(a.group.get(&key, TIMEOUT).await.unwrap().value.is_none());
}

#[tokio::test(start_paused = true)]
async fn peer_repeats_the_invalidations_of_a_stopped_node_and_spares_later_puts() {
    for is_whole_group in [false, true] {
        // A quorum would exclude the member that it can't call, and take over its keys.
        let (log, (cluster, [a, _b, c])) = (LogCapture::start(), Cluster::with_min_members(1).await);
        let keys = a.keys_of("a");
        let (invalidated, rewritten) = (&keys[0], &keys[1]);
        cluster.network.remove("a");
        if is_whole_group {
            c.group.invalidate_all(SECOND).await.unwrap_err();
        } else {
            c.group.invalidate_many(&[invalidated, rewritten], SECOND).await.unwrap_err();
        }
        sleep(SECOND).await;
        a.group.put(rewritten, "later".into(), None, Condition::Always, TIMEOUT).await.unwrap();
        let stopped = c.group.clone();
        cluster.stop(c).await;
        // Its process ends here.
        stopped.node().stop_serving();
        cluster.network.add("a", a.node.service(Protocol::Grpc));
        sleep(TIMEOUT).await;
        assert_eq!(a.group.get(invalidated, TIMEOUT).await.unwrap().value, None, "{is_whole_group}");
        assert_eq!(a.group.get(rewritten, TIMEOUT).await.unwrap().value, Some("later".into()), "{is_whole_group}");
        assert_eq!(log.count("stops with invalidations"), 0);
    }
}
