//! Members that join, drain, pause and die, and the slots that move with them.

mod changed_origins;
mod dead_owners;
mod duplicate_names;
mod entries;
mod exclusions;
mod forming;
mod group_rollouts;
mod handoff;
mod paused_nodes;
mod quorum;
mod reunions;
mod roll_call;
mod scaling;
mod scans;
mod takeovers;
mod views;
mod wrong_addresses;

use crate::*;

/// Describes `count` nodes twice, for a rule that has to hold with a majority and without a quorum.
fn with_and_without_quorum(count: usize) -> [ClusterBuilder; 2] {
    [Cluster::of(count), Cluster::of(count).without_quorum()]
}

/// Starts the nodes, and returns a key of node 0, whose value is "old". By then they have had their quorum for long
/// enough to exclude a member (Q4).
async fn start_with_old_value(nodes: ClusterBuilder) -> (Cluster, String) {
    let cluster = nodes.start().await;
    sleep(2 * SECOND).await;
    let key = cluster.key_owned_by(0);
    cluster.put(0, &key, "old").await.unwrap();
    (cluster, key)
}

/// Returns those of the first `count` keys that `owner` owns.
fn keys_of(cluster: &Cluster, owner: usize, count: usize) -> Vec<String> {
    numbered_keys(count).into_iter().filter(|key| cluster.owner(key) == owner).collect()
}

async fn put_all(cluster: &Cluster, index: usize, keys: &[String], value: &str) {
    for key in keys {
        cluster.put(index, key, value).await.unwrap();
    }
}

async fn assert_all(cluster: &Cluster, indexes: Range<usize>, keys: &[String], value: &str) {
    for key in keys {
        cluster.assert_read(indexes.clone(), key, value).await;
    }
}

fn is_claim(call: &ControlCall) -> bool {
    matches!(call, ControlCall::Claim(_))
}

/// Makes node 2 claim and overwrite a key that node 0 still owns in its own view. Returns the key.
async fn steal_key(cluster: &Cluster) -> String {
    let key = cluster.key_on(0, 2);
    cluster.put(0, &key, "old").await.unwrap();
    cluster.set_views(&[2], &[1, 2]);
    sleep(SECOND).await;
    cluster.put(2, &key, "new").await.unwrap();
    key
}
