//! A node that stops delivers its pending invalidations, or leaves them to a peer (T5).

use super::*;

fn keys_of(cluster: &Cluster, owner: usize) -> Vec<String> {
    keys().filter(|key| cluster.owner(key) == owner).collect()
}

#[tokio::test(start_paused = true)]
async fn node_without_values_stays_through_a_cut_for_its_pending_invalidation() {
    let cluster = filled(Cluster::of(3)).await;
    cluster.groups[2].invalidate_many(&keys_of(&cluster, 2), TIMEOUT).await.unwrap();
    let key = keys_of(&cluster, 0).remove(0);
    (0..2).for_each(|peer| cluster.hold(peer));
    cluster.groups[2].invalidate(&key, SECOND).await.unwrap_err();
    let healing = async {
        sleep(6 * SECOND).await;
        (0..2).for_each(|peer| cluster.release(peer));
    };
    let (took, ()) = tokio::join!(stop(&cluster, 2), healing);
    assert!(took >= 6 * SECOND, "{took:?}");
    assert_eq!(cluster.read(0, &key).await, None);
}

#[tokio::test(start_paused = true)]
async fn peer_repeats_the_invalidations_of_a_stopped_node_and_spares_later_puts() {
    for is_whole_group in [false, true] {
        let log = LogCapture::start();
        // A quorum would exclude the member that it can't call, and take over its keys.
        let cluster = filled(Cluster::of(3).without_quorum()).await;
        let keys = keys_of(&cluster, 0);
        let (invalidated, rewritten) = (&keys[0], &keys[1]);
        cluster.block(0);
        if is_whole_group {
            cluster.groups[2].invalidate_all(SECOND).await.unwrap_err();
        } else {
            cluster.groups[2].invalidate_many(&[invalidated, rewritten], SECOND).await.unwrap_err();
        }
        sleep(SECOND).await;
        cluster.put(0, rewritten, "later").await.unwrap();
        cluster.shut_down(2).await;
        cluster.reconnect(0);
        sleep(DRAIN_TIMEOUT).await;
        assert_eq!(cluster.read(0, invalidated).await, None, "{is_whole_group}");
        assert_eq!(cluster.read(0, rewritten).await, some("later"), "{is_whole_group}");
        assert_eq!(log.count("stops with invalidations"), 0);
    }
}
