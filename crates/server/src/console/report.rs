//! The questions that one node's console puts to another, and their replies.
//!
//! They travel as JSON. Nodes of different versions meet during an upgrade, so a reply may lack fields or have unknown
//! ones.

use bytes::Bytes;
use larder_core::{Error, ErrorKind, Excerpt};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

#[derive(Serialize, Deserialize, Debug)]
#[serde(rename_all = "snake_case")]
pub(super) enum Question {
    /// Asks for a [`NodeReport`] with the history after the given step.
    State { history_after: u64 },
    /// Asks for a description of the node's entry for a key, or null.
    Entry { group: String, key: Vec<u8> },
    /// Asks the node to retry or drop one of its dead letters. The reply is a `LetterOutcome`.
    DeadLetter { id: u64, is_retry: bool },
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
}

/// One group on one node.
#[derive(Serialize, Deserialize, Default, Debug)]
#[serde(default)]
pub(super) struct GroupReport {
    pub(super) name: String,
    /// Gets, hits and origin loads per second.
    pub(super) rates: [f64; 3],
    pub(super) items: u64,
    pub(super) bytes: u64,
    pub(super) capacity: u64,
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

pub(super) fn encode(message: &impl Serialize) -> Result<Bytes, Error> {
    serde_json::to_vec(message).map(Bytes::from).map_err(|error| malformed(&error))
}

pub(super) fn decode<T: DeserializeOwned>(message: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(message).map_err(|error| malformed(&error))
}

fn malformed(error: &serde_json::Error) -> Error {
    Error::new(ErrorKind::Invalid, format!("the nodes' consoles do not understand each other: {}", Excerpt(error)))
}
