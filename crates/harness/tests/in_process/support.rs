//! The imports and helpers that most tests need.

pub(crate) use std::{ops::Range, sync::Arc, time::Duration};

pub(crate) use larder_core::{
    Answer, Clock, Error, ErrorKind, Group, GroupConfig, Loader, Member, MemberState, Members, Node, Outcome, Value,
    Version,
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
