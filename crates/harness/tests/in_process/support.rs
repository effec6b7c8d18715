//! The imports and helpers that most tests need.

pub(crate) use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

pub(crate) use futures_util::future::{BoxFuture, join_all};
pub(crate) use larder_core::{
    Answer, Clock, Error, ErrorKind, Group, GroupConfig, LoadError, LoadRequest, Loaded, Loader, Member, MemberState,
    Members, Node, Outcome, Value, Version,
    claim::ControlCall,
    peer::Condition,
    placement::Slot,
    stats::Protocol,
    store::{TagList, Tier},
    testing::{clock::TokioClock, origin::FakeOrigin, table::FakeTable},
};
pub(crate) use larder_harness::{cluster::*, network::LinkFault};
pub(crate) use tokio::time::{Instant, advance, sleep, timeout};

pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// Enough gets to make any key hot.
pub(crate) const GETS_UNTIL_HOT: usize = 40;

pub(crate) fn is_hot(answer: &Answer) -> bool {
    answer.outcome == Outcome::Hit(Tier::Hot)
}

/// Gets `key` through each of the given nodes until it holds a hot copy.
pub(crate) async fn make_hot(cluster: &Cluster, key: &str, indexes: &[usize]) {
    for index in indexes {
        for _ in 0..GETS_UNTIL_HOT {
            cluster.get(*index, key).await.unwrap();
        }
        assert!(is_hot(&cluster.get(*index, key).await.unwrap()), "{key} should be hot on node {index}");
    }
}

/// Closes the origin's gate, and returns a get whose load waits there.
pub(crate) async fn get_at_gate(cluster: &Cluster, index: usize, key: &str) -> GetTask {
    crowd_at_gate(cluster, &[index], 1, key).await.remove(0)
}

/// Like [`get_at_gate`], for `count` gets that take turns among the given nodes.
pub(crate) async fn crowd_at_gate(cluster: &Cluster, indexes: &[usize], count: usize, key: &str) -> Vec<GetTask> {
    let requests = cluster.origin.requests();
    cluster.origin.close_gate();
    let gets = indexes.iter().cycle().take(count).map(|index| cluster.spawn_get(*index, key)).collect();
    cluster.origin.wait_for_requests(requests + 1).await;
    run_ready_tasks().await;
    gets
}

/// Returns the settings of a group whose values live for exactly `ttl`.
pub(crate) fn with_exact_ttl(ttl: Duration) -> GroupConfig {
    GroupConfig { ttl: Some(ttl), ttl_jitter: 0.0, ..GroupConfig::default() }
}

/// Asserts that each of the spawned gets returns `value`.
pub(crate) async fn assert_all_return(gets: impl IntoIterator<Item = GetTask>, value: &str) {
    for get in gets {
        assert_eq!(text(&get.await.unwrap().unwrap()), value);
    }
}

/// Asserts that each of the spawned requests succeeds.
pub(crate) async fn assert_all_succeed<T>(tasks: impl IntoIterator<Item = tokio::task::JoinHandle<Result<T, Error>>>) {
    for task in tasks {
        task.await.unwrap().unwrap();
    }
}

/// Returns how long a request takes, which must succeed.
pub(crate) async fn time_to_succeed<T>(request: impl Future<Output = Result<T, Error>>) -> Duration {
    let start = Instant::now();
    request.await.unwrap();
    start.elapsed()
}

/// Returns the keys `k0`, `k1` and so on.
pub(crate) fn numbered_keys(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("k{number}")).collect()
}

/// Returns as many tags as a value can have, of which `name` is the last.
pub(crate) fn many_tags_ending_in(name: &str) -> TagList {
    let fillers = (1..TagList::LEN_MAX).map(|number| format!("filler:{number}"));
    TagList::from_names(fillers.chain([name.to_owned()])).unwrap()
}

pub(crate) fn some(text: &str) -> Option<String> {
    Some(text.to_owned())
}

/// Returns a cluster that only says where keys lie among `count` serving nodes.
pub(crate) fn placement_among(count: usize) -> Cluster {
    Cluster::of(count).start_paused()
}
