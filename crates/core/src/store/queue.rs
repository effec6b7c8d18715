//! [`ChunkPool`]: a shard's eviction queues, using four bytes per entry.
//!
//! A queue is an unrolled linked list of chunks, each holding 124 *locators*: 32 bits of a key's hash, which find its
//! entry in the index. An entry stores its [`QueuePosition`], so it can be removed from the middle of a queue, leaving
//! a hole. Adjacent chunks with many holes are merged, preserving order.

use super::{
    entry::{Entry, EntryRef},
    hash::Locator,
    index::PinnedIndex,
};

/// Locators per chunk, chosen so that a chunk is 512 bytes.
const CHUNK_LEN: usize = 124;

/// Chunks are allocated a page at a time. They are never freed, so a single one would keep the allocator from returning
/// the page that it shares with entries of its size.
const CHUNKS_PER_PAGE: usize = 8;

/// Adjacent chunks are merged when together they hold at most this many entries. A merge must update every moved entry,
/// so the limit is below a full chunk to make merges rarer.
pub(super) const MERGED_LEN_MAX: usize = CHUNK_LEN * 3 / 4;

/// The null chunk ID.
const NIL: u32 = u32::MAX;

/// Marks a removed entry. Real locators are never zero.
const HOLE: u32 = 0;

/// An entry's position in its shard's queues: a chunk ID and an offset in that chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct QueuePosition(u32);

impl QueuePosition {
    /// Width of a position in bits, enough for 65 million entries per shard.
    pub(super) const BITS: u32 = 26;

    /// A sentinel for entries in no queue. Its offset is out of range.
    pub(super) const NONE: Self = Self(127);

    /// Set in the policy bits of an entry that is in no queue, so that its policy can use the other 31 bits. Such an
    /// entry's position is that of no other.
    pub(super) const UNQUEUED_FLAG: u32 = 1 << 31;

    const fn new(chunk: u32, offset: usize) -> Self {
        Self(chunk << 7 | offset as u32)
    }

    /// Reads the position from the low bits of [`Entry::policy_bits`].
    #[inline]
    pub(super) fn from_entry(entry: &Entry) -> Self {
        Self(entry.policy_bits() & (Self::UNQUEUED_FLAG | ((1 << Self::BITS) - 1)))
    }

    /// Stores this position in `entry`, preserving the policy's other bits.
    #[inline]
    pub(super) fn write_to(self, entry: &Entry) {
        entry.set_policy_bits(entry.policy_bits() >> Self::BITS << Self::BITS | self.0);
    }

    const fn chunk(self) -> u32 {
        self.0 >> 7
    }

    const fn offset(self) -> usize {
        (self.0 & 127) as usize
    }
}

struct QueueChunk {
    locators: [u32; CHUNK_LEN],
    newer: u32,
    older: u32,
    /// All offsets below this one are holes.
    first: u8,
    /// The offset for the next push.
    end: u8,
    live_count: u8,
    /// The order in which this chunk was opened, across all queues of the shard.
    sequence: u32,
}

const _: () = assert!(size_of::<QueueChunk>() == 512);

impl QueueChunk {
    const EMPTY: Self =
        Self { locators: [HOLE; CHUNK_LEN], newer: NIL, older: NIL, first: 0, end: 0, live_count: 0, sequence: 0 };
}

/// One item for each chunk ID. With inline items, growing the `Vec` would double memory use.
struct ChunkPages<T>(Vec<Box<[T; CHUNKS_PER_PAGE]>>);

impl<T> Default for ChunkPages<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> ChunkPages<T> {
    fn len(&self) -> usize {
        self.0.len() * CHUNKS_PER_PAGE
    }

    fn get(&self, id: u32) -> Option<&T> {
        Some(&self.0.get(id as usize / CHUNKS_PER_PAGE)?[id as usize % CHUNKS_PER_PAGE])
    }

    fn at_mut(&mut self, id: u32) -> &mut T {
        &mut self.0[id as usize / CHUNKS_PER_PAGE][id as usize % CHUNKS_PER_PAGE]
    }
}

/// Storage for all eviction queues of a shard.
#[derive(Default)]
pub(super) struct ChunkPool {
    chunks: ChunkPages<QueueChunk>,
    /// A number for each position of each chunk, which moves with the entry. Allocated as the policy sets them.
    stamps: ChunkPages<[u32; CHUNK_LEN]>,
    free: Vec<u32>,
    last_sequence: u32,
}

/// The first and last chunk of one queue.
pub(super) struct EvictionQueue {
    oldest: u32,
    newest: u32,
}

impl EvictionQueue {
    pub(super) const EMPTY: Self = Self { oldest: NIL, newest: NIL };
}

impl ChunkPool {
    fn chunk(&mut self, id: u32) -> &mut QueueChunk {
        self.chunks.at_mut(id)
    }

    /// Appends an entry to `queue` and stores its position in the entry.
    pub(super) fn push(&mut self, queue: &mut EvictionQueue, locator: Locator, entry: &Entry) {
        if queue.newest == NIL || self.chunk(queue.newest).end as usize == CHUNK_LEN {
            self.append_chunk(queue);
        }
        let chunk = self.chunk(queue.newest);
        let offset = chunk.end as usize;
        chunk.locators[offset] = locator.0;
        chunk.end += 1;
        chunk.live_count += 1;
        QueuePosition::new(queue.newest, offset).write_to(entry);
    }

    /// Records a number for the entry at `position`. A policy does that for every entry of a queue or for none.
    #[inline]
    pub(super) fn set_stamp(&mut self, position: QueuePosition, stamp: u32) {
        while self.stamps.len() <= position.chunk() as usize {
            self.stamps.0.push(Box::new([[0; CHUNK_LEN]; CHUNKS_PER_PAGE]));
        }
        self.stamps.at_mut(position.chunk())[position.offset()] = stamp;
    }

    pub(super) fn stamp(&self, position: QueuePosition) -> u32 {
        self.stamps.get(position.chunk()).map_or(0, |stamps| stamps[position.offset()])
    }

    fn append_chunk(&mut self, queue: &mut EvictionQueue) {
        let id = self.free.pop().unwrap_or_else(|| {
            let first = self.chunks.len() as u32;
            self.chunks.0.push(Box::new([QueueChunk::EMPTY; CHUNKS_PER_PAGE]));
            self.free.extend((first + 1..self.chunks.len() as u32).rev());
            first
        });
        assert!(id < 1 << (QueuePosition::BITS - 7), "a shard holds at most 65 million entries");
        let older = queue.newest;
        self.last_sequence = self.last_sequence.wrapping_add(1);
        *self.chunk(id) = QueueChunk { older, sequence: self.last_sequence, ..QueueChunk::EMPTY };
        match older {
            NIL => queue.oldest = id,
            _ => self.chunk(older).newer = id,
        }
        queue.newest = id;
    }

    fn unlink_chunk(&mut self, queue: &mut EvictionQueue, id: u32) {
        let QueueChunk { newer, older, .. } = *self.chunk(id);
        match newer {
            NIL => queue.newest = older,
            _ => self.chunk(newer).older = older,
        }
        match older {
            NIL => queue.oldest = newer,
            _ => self.chunk(older).newer = newer,
        }
        self.free.push(id);
    }

    /// Returns the locator and position of the oldest entry in `queue`.
    pub(super) fn oldest(&mut self, queue: &EvictionQueue) -> Option<(Locator, QueuePosition)> {
        if queue.oldest == NIL {
            return None;
        }
        let chunk = self.chunk(queue.oldest);
        while chunk.first < chunk.end {
            let offset = chunk.first as usize;
            if chunk.locators[offset] != HOLE {
                return Some((Locator(chunk.locators[offset]), QueuePosition::new(queue.oldest, offset)));
            }
            chunk.first += 1;
        }
        None
    }

    /// Like [`oldest`](Self::oldest), but looks the entry up.
    #[inline]
    pub(super) fn oldest_entry<'a>(
        &mut self,
        queue: &EvictionQueue,
        index: PinnedIndex<'a>,
    ) -> Option<(Locator, EntryRef<'a>)> {
        let (locator, position) = self.oldest(queue)?;
        Some((locator, index.find_by(locator, |entry| QueuePosition::from_entry(entry) == position)?))
    }

    /// Prefetches what the next two calls of [`oldest_entry`](Self::oldest_entry) will read. Nobody has used those
    /// entries for long, so they are rarely in the CPU's cache.
    pub(super) fn prefetch_oldest(&self, queue: &EvictionQueue, index: PinnedIndex<'_>) {
        let Some(chunk) = self.chunks.get(queue.oldest) else { return };
        let mut live = chunk.locators[chunk.first.into()..].iter().filter(|locator| **locator != HOLE);
        live.next().into_iter().for_each(|locator| index.prefetch_entries(Locator(*locator)));
        live.next().into_iter().for_each(|locator| index.prefetch_bucket(Locator(*locator)));
    }

    /// Estimates the entry's age. Returns how many chunks were started after its chunk, and how many are in use.
    pub(super) fn age(&self, entry: &Entry) -> (usize, usize) {
        let sequence = self
            .chunks
            .get(QueuePosition::from_entry(entry).chunk())
            .map_or(self.last_sequence, |chunk| chunk.sequence);
        (self.last_sequence.wrapping_sub(sequence) as usize, self.chunks.len() - self.free.len())
    }

    /// Returns true if the given position holds the newest entry in `queue`.
    pub(super) fn is_newest(&mut self, queue: &EvictionQueue, position: QueuePosition) -> bool {
        position.chunk() == queue.newest && position.offset() + 1 == self.chunk(queue.newest).end as usize
    }

    /// Removes `entry` from `queue` and merges chunks that have become sparse. Returns how many entries the merge
    /// moved.
    pub(super) fn remove(&mut self, queue: &mut EvictionQueue, entry: &Entry, index: PinnedIndex<'_>) -> usize {
        let position = QueuePosition::from_entry(entry);
        // Clear the position so that this entry is not mistaken for one that moves there.
        QueuePosition::NONE.write_to(entry);
        let id = position.chunk();
        let chunk = self.chunk(id);
        chunk.locators[position.offset()] = HOLE;
        chunk.live_count -= 1;
        if chunk.live_count == 0 {
            self.unlink_chunk(queue, id);
            return 0;
        }
        let QueueChunk { newer, older, .. } = *chunk;
        // Do not merge at the ends: the newest chunk is still filling, and the oldest will drain anyway.
        if older == NIL || newer == NIL {
            return 0;
        }
        if newer != queue.newest && self.can_merge(id, newer) {
            return self.merge(queue, id, newer, index);
        }
        if self.can_merge(older, id) {
            return self.merge(queue, older, id, index);
        }
        0
    }

    fn can_merge(&mut self, one: u32, other: u32) -> bool {
        usize::from(self.chunk(one).live_count) + usize::from(self.chunk(other).live_count) <= MERGED_LEN_MAX
    }

    /// Merges the older chunk into the newer one, preserving order. Returns the number of entries moved.
    fn merge(&mut self, queue: &mut EvictionQueue, older: u32, newer: u32, index: PinnedIndex<'_>) -> usize {
        // These entries are rarely in the CPU's cache, so overlap their misses.
        for id in [newer, older] {
            let live = self.chunk(id).locators.iter().filter(|locator| **locator != HOLE);
            live.for_each(|locator| index.prefetch_entries(Locator(*locator)));
        }
        let mut to = CHUNK_LEN;
        for from in [newer, older] {
            for offset in (0..CHUNK_LEN).rev() {
                let locator = std::mem::replace(&mut self.chunk(from).locators[offset], HOLE);
                if locator == HOLE {
                    continue;
                }
                to -= 1;
                self.chunk(newer).locators[to] = locator;
                let (old_position, new_position) = (QueuePosition::new(from, offset), QueuePosition::new(newer, to));
                if (from as usize) < self.stamps.len() {
                    self.set_stamp(new_position, self.stamp(old_position));
                }
                if let Some(entry) =
                    index.find_by(Locator(locator), |entry| QueuePosition::from_entry(entry) == old_position)
                {
                    new_position.write_to(&entry);
                }
            }
        }
        let live_count = self.chunk(older).live_count;
        let chunk = self.chunk(newer);
        chunk.live_count += live_count;
        chunk.first = to as u8;
        chunk.end = CHUNK_LEN as u8;
        self.unlink_chunk(queue, older);
        CHUNK_LEN - to
    }
}
