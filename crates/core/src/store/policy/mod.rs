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
    shard::TOUCHED_MAX,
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
    /// Counts the entries that it examines in `work`, and must stop searching once that may spare no more.
    fn evict<'a>(
        &mut self,
        index: PinnedIndex<'a>,
        limit: u64,
        work: &mut EvictionWork,
    ) -> Option<(Locator, EntryRef<'a>)>;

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

    /// Records that an entry now costs `bytes` less.
    pub(super) fn note_shrunk(&mut self, entry: &Entry, bytes: u64) {
        if let Self::S3Fifo(s3_fifo) = self {
            s3_fifo.note_shrunk(entry, bytes);
        }
    }

    pub(super) fn rank(&self, entry: &Entry) -> EvictionRank {
        match self {
            Self::Lru(lru) => lru.rank(entry),
            Self::S3Fifo(s3_fifo) => s3_fifo.rank(entry),
        }
    }
}

/// Maximum number of eviction candidates spared per lock acquisition.
pub(super) const CANDIDATES_MAX: usize = TOUCHED_MAX / 2;

/// What making room has taken so far, under one acquisition of the lock.
#[derive(Default)]
pub(super) struct EvictionWork {
    pub(super) touched: usize,
    /// Victims don't count here, or a large value would evict those in use once it has evicted enough idle ones.
    spared: usize,
}

impl EvictionWork {
    /// Counts a candidate that is in use, and returns whether it may stay.
    const fn try_spare(&mut self) -> bool {
        self.spared += 1;
        self.spared < CANDIDATES_MAX
    }

    /// Returns how many more entries may move between queues before the lock should be yielded.
    const fn moves_left(&self) -> usize {
        TOUCHED_MAX.saturating_sub(self.touched)
    }
}
