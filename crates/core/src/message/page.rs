//! [`EntryPage`]: the form in which entries travel to a backup or to a new owner.

use std::{fmt, time::Duration};

use super::request::PeerMeta;
use crate::{Key, Value, store::EvictionRank};

/// The maximum number of entries in one page.
pub const PAGE_ENTRIES_MAX: usize = 512;

/// A page is full once it has this many bytes of keys and small values, about 2 ms on a gigabit link.
pub const PAGE_LEN: usize = 256 * 1024;

/// The size in bytes of the largest value that counts towards [`PAGE_LEN`]. Larger ones have a limit of their own.
pub const SMALL_VALUE_LEN_MAX: usize = 64 * 1024;

/// The current state of some keys, in one message.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct EntryPage {
    /// At most [`PAGE_ENTRIES_MAX`].
    pub entries: Vec<PeerEntry>,
    /// The keys that have no value.
    pub removed: Vec<Key>,
    /// The keys whose values do not fit into the page. The receiver asks for them separately.
    pub omitted: Vec<Key>,
    /// The changes to collections that the receiver has (K9).
    pub patches: Vec<PeerEntry>,
    /// Whether this is the last page of a release, and the sender has further entries that a miss can read.
    pub is_partial: bool,
    /// In a page of a release, a hash of the [definition](crate::Loader::definition) of the sender's loader.
    pub definition_id: Option<u64>,
    /// In a page of a release, the server and the secrets with which the sender's loader loads.
    pub source: Option<SaltedSource>,
}

/// A loader's [source](crate::Loader::source_id), with the salt that the sender has chosen for it.
#[derive(Clone, PartialEq, Eq)]
pub struct SaltedSource {
    /// Makes the hashes of equal secrets differ from message to message.
    pub salt: u64,
    /// Equal for two loaders and one salt if they have the same source.
    pub id: Vec<u8>,
}

/// Shows nothing, because a hash would let a reader of the log test guesses of a secret.
impl fmt::Debug for SaltedSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SaltedSource").finish_non_exhaustive()
    }
}

/// A cached entry on its way to another node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerEntry {
    /// The entry's key.
    pub key: Key,
    /// The value, or `None` for a cached "not found".
    pub value: Option<Value>,
    /// The entry's version, age and remaining ttl.
    pub meta: PeerMeta,
    /// The time since the ttl ended, or zero if the entry is fresh.
    pub stale_for: Duration,
    /// The entry's place in the sender's order of eviction, or `None` if the sender does not report it.
    pub rank: Option<EvictionRank>,
}

impl PeerEntry {
    /// Returns whether the entry's ttl has ended.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        self.meta.ttl_left == Some(Duration::ZERO)
    }
}
