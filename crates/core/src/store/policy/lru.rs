//! [`Lru`]: evicts the least recently used entry. The order is exact within a shard.
//!
//! Every read moves its entry to the back of the queue, so reads must take the shard lock.

use super::EvictionPolicy;
use crate::store::{
    entry::{Entry, EntryRef, HEAT_MAX},
    hash::Locator,
    index::PinnedIndex,
    queue::{ChunkPool, EvictionQueue, QueuePosition},
};

pub(in crate::store) struct Lru {
    chunks: ChunkPool,
    queue: EvictionQueue,
}

impl Lru {
    pub(super) fn new() -> Self {
        Self { chunks: ChunkPool::default(), queue: EvictionQueue::EMPTY }
    }
}

impl EvictionPolicy for Lru {
    fn admit(&mut self, locator: Locator, entry: &Entry, _: PinnedIndex<'_>, _: u64, _: bool) -> usize {
        self.chunks.push(&mut self.queue, locator, entry);
        0
    }

    fn replace(&mut self, locator: Locator, old: &Entry, new: &Entry, index: PinnedIndex<'_>) -> usize {
        let moved = self.forget(old, index);
        self.chunks.push(&mut self.queue, locator, new);
        moved
    }

    fn record_access(&mut self, locator: Locator, entry: &Entry, index: PinnedIndex<'_>) -> usize {
        if self.chunks.is_newest(&self.queue, QueuePosition::from_entry(entry)) {
            return 0;
        }
        let moved = self.chunks.remove(&mut self.queue, entry, index);
        self.chunks.push(&mut self.queue, locator, entry);
        moved
    }

    fn forget(&mut self, entry: &Entry, index: PinnedIndex<'_>) -> usize {
        self.chunks.remove(&mut self.queue, entry, index)
    }

    fn evict<'a>(&mut self, index: PinnedIndex<'a>, _: u64, touched: &mut usize) -> Option<(Locator, EntryRef<'a>)> {
        let (locator, position) = self.chunks.oldest(&self.queue)?;
        let entry = index.find_by(locator, |entry| QueuePosition::from_entry(entry) == position)?;
        *touched += 1 + self.forget(&entry, index);
        Some((locator, entry))
    }

    fn heat(&self, entry: &Entry) -> u32 {
        // Score the entry by its quarter of the queue, with the most recently used quarter highest. This is
        // approximate, because it counts chunks, and chunks may be partly empty.
        let (age, chunk_count) = self.chunks.age(entry);
        HEAT_MAX.saturating_sub((age * 4 / chunk_count.max(1)) as u32)
    }
}
