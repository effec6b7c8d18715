//! Eviction policies: the [`EvictionPolicy`] trait, and one file per implementation.

mod ghosts;
mod history;
mod lru;
mod miniature;
mod puts;
mod s3_fifo;

pub(super) use miniature::Miniature;
pub(super) use puts::{is_put, mark_as_put};

use super::{
    EvictionRank, Policy,
    entry::{Entry, EntryRef},
    hash::{KeyHasher, Locator},
    index::PinnedIndex,
};

/// Chooses which entries a shard evicts.
///
/// All methods run under the shard lock. A read without the lock only increments a counter in the entry (its *heat*).
///
/// A policy can look up entries in the index but never changes it. Methods that return a `usize` return the number of
/// other entries they moved in the queues.
pub(super) trait EvictionPolicy {
    /// Starts tracking a new entry. `fits` is true if it needed no eviction, and `limit` is the shard's capacity in
    /// bytes.
    fn admit(&mut self, locator: Locator, entry: &Entry, index: PinnedIndex<'_>, limit: u64, fits: bool) -> usize;

    /// Called just before `new` replaces `old`, an entry with the same key. `share` is the size in bytes to which
    /// the shard can expect to grow.
    fn replace(&mut self, locator: Locator, old: &Entry, new: &Entry, index: PinnedIndex<'_>, share: u64) -> usize;

    /// Records a read made under the shard lock.
    fn record_access(&mut self, locator: Locator, entry: &Entry, index: PinnedIndex<'_>) -> usize;

    /// Stops tracking an entry that is being removed.
    fn forget(&mut self, entry: &Entry, index: PinnedIndex<'_>) -> usize;

    /// Chooses a victim and stops tracking it, or returns `None` if the shard is empty.
    ///
    /// Adds the number of entries examined to `touched`, and must stop searching once that reaches [`CANDIDATES_MAX`].
    fn evict<'a>(&mut self, index: PinnedIndex<'a>, limit: u64, touched: &mut usize)
    -> Option<(Locator, EntryRef<'a>)>;

    /// Returns how popular the entry is, from 0 (least) to [`HEAT_MAX`](super::entry::HEAT_MAX).
    fn heat(&self, entry: &Entry) -> u32;

    /// Returns the entry's place in the order of eviction.
    fn rank(&self, entry: &Entry) -> EvictionRank;

    /// Moves an entry to the place that it had in another store. Does nothing if `rank` is that of another policy.
    fn restore(&mut self, locator: Locator, entry: &Entry, index: PinnedIndex<'_>, rank: EvictionRank) -> usize;
}

/// The state of a shard's configured eviction policy.
pub(super) enum ShardPolicy {
    Lru(lru::Lru),
    S3Fifo(s3_fifo::S3Fifo),
}

impl ShardPolicy {
    pub(super) fn new(policy: Policy, hasher: KeyHasher) -> Self {
        match policy {
            Policy::Lru => Self::Lru(lru::Lru::new(hasher)),
            Policy::S3Fifo => Self::S3Fifo(s3_fifo::S3Fifo::new()),
        }
    }

    pub(super) fn policy(&mut self) -> &mut dyn EvictionPolicy {
        match self {
            Self::Lru(lru) => lru,
            Self::S3Fifo(s3_fifo) => s3_fifo,
        }
    }

    pub(super) fn heat(&self, entry: &Entry) -> u32 {
        match self {
            Self::Lru(lru) => lru.heat(entry),
            Self::S3Fifo(s3_fifo) => s3_fifo.heat(entry),
        }
    }

    pub(super) fn rank(&self, entry: &Entry) -> EvictionRank {
        match self {
            Self::Lru(lru) => lru.rank(entry),
            Self::S3Fifo(s3_fifo) => s3_fifo.rank(entry),
        }
    }
}

/// Maximum number of eviction candidates examined per lock acquisition.
pub(super) const CANDIDATES_MAX: usize = super::shard::TOUCHED_MAX / 2;
