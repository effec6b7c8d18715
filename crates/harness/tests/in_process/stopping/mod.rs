//! Tests of clusters that stop cleanly and start again (N4).

mod keeping;
mod outdated;

use crate::*;

/// Longer than a restarted cluster waits for absent members.
const ABSENT_MEMBER_WAIT: Duration = Duration::from_secs(130);

const KEY_COUNT: usize = 60;

/// Describes a cluster whose nodes have data directories.
fn saving(count: usize, discovery: Discovery, copies: usize) -> ClusterBuilder {
    let config = GroupConfig { keeps_copies: copies == 2, ..GroupConfig::default() };
    Cluster::of(count).discovery(discovery).config(&config).data_dirs()
}

/// Starts a cluster in which each key has its name as its value and as its tag.
async fn filled(builder: ClusterBuilder) -> Cluster {
    let cluster = builder.start().await;
    for key in numbered_keys(KEY_COUNT) {
        let value = Value::from(key.clone()).with_tag_list(TagList::from_names([&key]).unwrap());
        cluster.groups[0].put(key, value, None, Condition::Always, FAILOVER_TIME).await.unwrap();
    }
    sleep(3 * SECOND).await;
    cluster
}

async fn stop_together(cluster: &Cluster, indexes: &[usize]) {
    join_all(indexes.iter().map(|index| cluster.shut_down(*index))).await;
}

async fn stop_in_turn(cluster: &Cluster, indexes: &[usize]) {
    for index in indexes {
        cluster.shut_down(*index).await;
    }
}

/// Starts the `indexes` again, and gives a list of the `members` to all of those.
fn start_among(cluster: &mut Cluster, indexes: &[usize], members: &[usize]) {
    for index in indexes {
        cluster.restart(*index, &listed(members));
    }
    cluster.set_views(members, members);
}

fn start(cluster: &mut Cluster, indexes: &[usize]) {
    start_among(cluster, indexes, indexes);
}

/// Makes the next run of a node find nothing of the earlier ones, and returns what they have left.
fn replace_disk(cluster: &mut Cluster, index: usize) -> tempfile::TempDir {
    std::mem::replace(&mut cluster.data_dirs[index], tempfile::tempdir().unwrap())
}

/// Returns the keys that have no value, once the cluster has had the time to start.
async fn missing_keys(cluster: &Cluster, index: usize) -> Vec<String> {
    sleep(5 * SECOND).await;
    let mut missing = Vec::new();
    for key in numbered_keys(KEY_COUNT) {
        match cluster.read(index, &key).await {
            Some(value) => assert_eq!(value, key),
            None => missing.push(key),
        }
    }
    missing
}

/// Returns in how many slots the nodes have reported a loss.
fn reported_slots(cluster: &Cluster, indexes: &[usize]) -> u64 {
    indexes.iter().map(|index| cluster.groups[*index].saving().stats().lost_slots).sum()
}

async fn assert_nothing_is_lost(cluster: &Cluster, indexes: &[usize], case: &str) {
    assert_eq!(missing_keys(cluster, indexes[0]).await, [""; 0], "{case}");
    assert_eq!(reported_slots(cluster, indexes), 0, "{case}");
}
