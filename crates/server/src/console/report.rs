//! The requests and replies that the nodes' consoles exchange.
//!
//! They travel as JSON. Nodes of different versions meet during an upgrade, so a reply may lack fields or have unknown
//! ones.

use std::{array, collections::HashSet};

use bytes::Bytes;
use larder::internal::StartCondition;
use larder_core::{Error, ErrorKind, Excerpt, GROUPS_MAX, check_group_name, internal::Refusal};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

use super::{
    empty_groups::EmptyGroupsNotice,
    problems::{Finding, PROBLEMS_MAX},
};
use crate::proxy::traffic::{PagesReport, SlowRequest};

/// The most hot keys that a report has per group.
pub(super) const HOT_KEYS_MAX: usize = 100;

/// The most rows in a list of locks, dead letters, largest entries or slow requests.
pub(super) const LISTED_MAX: usize = 20;

/// The most points of a curve. It has four, and a later version may add some.
const CURVE_POINTS_MAX: usize = 16;

/// The most reasons for misses, which leaves room for those of a later version.
const REASONS_MAX: usize = 64;

#[derive(Serialize, Deserialize, Debug)]
#[serde(rename_all = "snake_case")]
pub(super) enum Question {
    /// Asks for a [`NodeReport`] with the history after the given step.
    State { history_after: u64 },
    /// Asks for a list that describes the node's entry for a key, and the second copy that it holds. The reply is null
    /// if the node lacks the group.
    Entry {
        group: String,
        key: Vec<u8>,
        /// Always true, because a node of 0.2.0 otherwise leaves out the second copy.
        #[serde(default)]
        with_backup: bool,
    },
    /// Asks for the node's `FoundPages` for a URL.
    Pages { group: String, url: String },
    /// Asks the node to retry or drop one of its dead letters. The reply is a `LetterOutcome`.
    DeadLetter { id: u64, is_retry: bool },
    /// Asks for a page of the node's dead letters, as the admin API lists them.
    DeadLetters { after: u64, len_max: usize },
    /// Says which groups have no values on the sender. The reply is null.
    EmptyGroups(EmptyGroupsNotice),
    /// Asks whether a group of the node has the SQL statements with this ID. The sender has not started yet.
    HasQuery { id: String },
}

/// Returns the condition that a running member has the SQL statements with this ID.
pub(crate) fn query_condition(id: &str, failure: String) -> Result<StartCondition, Error> {
    let question = encode(&Question::HasQuery { id: id.to_owned() })?;
    Ok(StartCondition { question, reply: encode(&true)?, failure })
}

/// A node's description of itself.
#[derive(Serialize, Deserialize, Default, Debug)]
#[serde(default)]
pub(super) struct NodeReport {
    pub(super) version: String,
    pub(super) uptime_s: u64,
    /// The digest of the node's view.
    pub(super) view: u64,
    /// Why the node is not ready, if it is not.
    pub(super) unready: Option<String>,
    pub(super) findings: Vec<Finding>,
    /// Whether the node's hot keys are masked.
    pub(super) is_masked: bool,
    pub(super) groups: Vec<GroupReport>,
    /// The last step that the groups' histories cover.
    pub(super) history_until: u64,
    /// The first locks, as the page shows them, and the number of all.
    pub(super) locks: Vec<Value>,
    pub(super) lock_count: u64,
    /// The oldest dead letters, as the page shows them.
    pub(super) dead_letters: Vec<Value>,
    pub(super) redis: Option<RedisReport>,
}

impl NodeReport {
    /// Rejects a report that no node would send. The cost of adding up and rendering reports relies on these limits.
    pub(super) fn checked(self) -> Result<Self, Error> {
        let mut names = HashSet::new();
        let is_plausible = |group: &GroupReport| {
            check_group_name(&group.name).is_ok()
                && group.curve.len() <= CURVE_POINTS_MAX
                && group.hot_keys.len() <= HOT_KEYS_MAX
                && group.largest.len() <= LISTED_MAX
                && group.pages.iter().all(|pages| pages.misses.len() <= REASONS_MAX && pages.slow.len() <= LISTED_MAX)
        };
        let is_flat_row = |row: &Value| {
            row.as_object().is_some_and(|fields| !fields.values().any(|field| field.is_object() || field.is_array()))
        };
        let is_valid = self.groups.len() <= GROUPS_MAX
            && self.findings.len() <= PROBLEMS_MAX
            && self.redis.iter().all(|redis| redis.slow.len() <= LISTED_MAX)
            && self.groups.iter().all(|group| is_plausible(group) && names.insert(&group.name))
            && [&self.locks, &self.dead_letters].iter().all(|it| it.len() <= LISTED_MAX && it.iter().all(is_flat_row));
        if is_valid { Ok(self) } else { Err(malformed("a report exceeds its limits")) }
    }
}

/// One group on one node.
#[derive(Serialize, Deserialize, Default, Debug)]
#[serde(default)]
pub(super) struct GroupReport {
    pub(super) name: String,
    /// Gets, hits and origin loads per second.
    pub(super) rates: [f64; 3],
    /// Failed gets per second. Not part of `rates`, whose length nodes of other versions rely on.
    pub(super) error_rate: f64,
    /// Successful writes, failed writes and evictions per second.
    pub(super) write_rate: f64,
    pub(super) write_error_rate: f64,
    pub(super) eviction_rate: f64,
    pub(super) items: u64,
    pub(super) bytes: u64,
    pub(super) capacity: u64,
    /// How many more bytes the values would take without compression.
    pub(super) saved_bytes: u64,
    /// If the group is not sharded, the number of members whose capacity it can use.
    pub(super) holders: Option<usize>,
    /// For hits, misses and origin loads, the last minute's count in each latency bucket, without trailing zeros.
    pub(super) latency: [Vec<u64>; 3],
    /// A step and its gets, hits and origin loads, for each step that had any.
    pub(super) history: Vec<[u64; 4]>,
    /// Keys, escaped or masked, with their gets per second. The hottest is first.
    pub(super) hot_keys: Vec<(String, f64)>,
    /// Capacities in bytes, each with the hit ratio that it would give.
    pub(super) curve: Vec<(u64, f64)>,
    /// The number of gets that `curve` stands for.
    pub(super) curve_gets: f64,
    pub(super) behind: Option<BehindReport>,
    pub(super) feed: Option<FeedReport>,
    /// Keys, escaped or masked, with the sizes of their values.
    pub(super) largest: Vec<(String, u64)>,
    /// Whether this node's Redis clients can reach the group.
    pub(super) serves_redis: bool,
    /// Only the proxy's group has this. Its keys are then the names of pages.
    pub(super) pages: Option<PagesReport>,
}

/// A node's Redis port, over all its groups.
#[derive(Serialize, Deserialize, Default, Debug)]
#[serde(default)]
pub(super) struct RedisReport {
    /// Commands and error replies per second.
    pub(super) command_rate: f64,
    pub(super) error_rate: f64,
    /// The last minute's count in each latency bucket.
    pub(super) latency: Vec<u64>,
    pub(super) connections: u64,
    pub(super) wrong_passwords: u64,
    pub(super) slow: Vec<SlowRequest>,
}

/// The state of a write-behind group.
#[derive(Serialize, Deserialize, Default, Clone, Copy, Debug)]
#[serde(default)]
pub(super) struct BehindReport {
    pub(super) pending: u64,
    pub(super) pending_bytes: u64,
    pub(super) oldest_ms: u64,
    pub(super) flushed: u64,
    pub(super) dead_letters: u64,
}

/// The state of a group that follows its query.
#[derive(Serialize, Deserialize, Default, Clone, Debug)]
#[serde(default)]
pub(super) struct FeedReport {
    pub(super) is_followed: bool,
    pub(super) listeners: u64,
    pub(super) lag_ms: Option<u64>,
    pub(super) changes: u64,
    /// The invalidations of keys, of parts and of the whole group.
    pub(super) invalidations: [u64; 3],
    /// The changes and those three kinds of invalidations per second.
    pub(super) rates: [f64; 4],
    /// The last table whose changes have invalidated the whole group.
    pub(super) table: Option<String>,
}

impl FeedReport {
    /// A change is counted by the node that has decoded it.
    pub(super) fn merge(self, other: Self) -> Self {
        Self {
            is_followed: self.is_followed && other.is_followed,
            listeners: self.listeners.saturating_add(other.listeners),
            lag_ms: self.lag_ms.max(other.lag_ms),
            changes: self.changes.saturating_add(other.changes),
            invalidations: array::from_fn(|index| self.invalidations[index].saturating_add(other.invalidations[index])),
            rates: array::from_fn(|index| self.rates[index] + other.rates[index]),
            table: self.table.or(other.table),
        }
    }
}

pub(super) fn encode(message: &impl Serialize) -> Result<Bytes, Error> {
    serde_json::to_vec(message).map(Bytes::from).map_err(malformed)
}

pub(super) fn decode<T: DeserializeOwned>(message: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(message).map_err(malformed)
}

fn malformed(error: impl std::fmt::Display) -> Error {
    Refusal::Unsupported.error(ErrorKind::Invalid, format!("invalid console message between nodes: {}", Excerpt(error)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn report_that_no_node_would_send_is_rejected() {
        let is_accepted = |report: Value| serde_json::from_value::<NodeReport>(report).unwrap().checked().is_ok();
        let groups = |count| (0..count).map(|n| json!({ "name": format!("g{n}") })).collect::<Value>();
        assert!(is_accepted(json!({ "groups": groups(GROUPS_MAX), "locks": [{ "name": "a", "waiters": 1 }] })));
        for report in [
            json!({ "groups": groups(GROUPS_MAX + 1) }),
            json!({ "groups": [{ "name": "g" }, { "name": "g" }] }),
            json!({ "groups": [{ "name": "g".repeat(10_000) }] }),
            json!({ "groups": [{ "name": "g", "curve": vec![(1, 0.5); CURVE_POINTS_MAX + 1] }] }),
            json!({ "groups": [{ "name": "g", "hot_keys": vec![("k", 1.0); HOT_KEYS_MAX + 1] }] }),
            json!({ "locks": vec![json!({}); LISTED_MAX + 1] }),
            json!({ "dead_letters": [{ "key": { "toString": 0 } }] }),
        ] {
            assert!(!is_accepted(report.clone()), "{report}");
        }
    }
}
