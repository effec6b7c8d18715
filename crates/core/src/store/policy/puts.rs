//! [`PutQueues`]: the part of the default policy for values that clients put into a group without an origin.
//!
//! S3-FIFO assumes that most new entries are never read, and a wrong guess costs only a load. A value that was put
//! cannot be loaded again, so such values are evicted roughly in LRU order instead, as Redis does with `allkeys-lru`.
//!
//! Exact LRU would make readers take the lock. So there are two queues of equal size, like the active and inactive
//! lists of Linux's page cache. A new value passes through the active queue and then the inactive queue, and is then
//! evicted. If it was read while inactive, it returns to the active queue instead. A single queue with second chances
//! would not work: if all older values have been read at some time, it evicts the newest first.
//!
//! An overwritten value starts again like a new one. That move takes as long as the rest of the write, so a value that
//! is still far from its eviction keeps its place instead, and counts as read.

use super::EvictionWork;
use crate::store::{
    EvictionRank,
    entry::{Entry, EntryRef, HEAT_MAX},
    hash::Locator,
    index::PinnedIndex,
    queue::{ChunkPool, EvictionQueue, QueuePosition},
};

/// These share an entry's policy bits with those of S3-FIFO, which leaves [`PUT_FLAG`] alone.
const ACTIVE_FLAG: u32 = 1 << QueuePosition::BITS;
const REACTIVATED_FLAG: u32 = ACTIVE_FLAG << 1;
pub(super) const PUT_FLAG: u32 = 1 << 30;

/// How many entries become inactive for a put. With more than one, the inactive queue catches up when it is too short.
pub(super) const DEACTIVATIONS_MAX: usize = 2;

/// A value is *recent* while the newer ones take less than this part of the capacity.
const RECENT_PARTS: u64 = 4;

/// Marks a new entry as a put value. LRU keeps the mark, but evicts all entries alike.
pub(in crate::store) fn mark_as_put(entry: &Entry) {
    entry.set_policy_bits(PUT_FLAG);
}

/// Returns whether the entry is a put value.
#[inline]
pub(in crate::store) fn is_put(entry: &Entry) -> bool {
    entry.policy_bits() & PUT_FLAG != 0
}

fn is_active(entry: &Entry) -> bool {
    entry.policy_bits() & ACTIVE_FLAG != 0
}

/// Decides whether a put value or another entry makes room, by comparing the age of the put with the turnover of the
/// others. The real policy and its miniature both decide by it.
#[derive(Default)]
pub(super) struct Turnover {
    /// Counts the other entries as they enter their queues. A put value is stamped with it.
    pub(super) now: u32,
    /// How many of them have expired or were deleted, and are yet to be replaced. Their successors displace nothing.
    vacancies: usize,
}

impl Turnover {
    #[inline]
    pub(super) const fn count_admission(&mut self) {
        match self.vacancies.checked_sub(1) {
            Some(left) => self.vacancies = left,
            None => self.now = self.now.wrapping_add(1),
        }
    }

    /// Counts a put of a new key, which takes the room of a vacancy too.
    #[inline]
    pub(super) const fn count_put(&mut self) {
        self.vacancies = self.vacancies.saturating_sub(1);
    }

    #[inline]
    pub(super) const fn count_vacancy(&mut self) {
        self.vacancies += 1;
    }

    /// Counts another pass of an entry that was read, or a stream of puts would displace even popular entries. The
    /// reads may be long ago, so they do not count until the put values have half of the shard.
    #[inline]
    pub(super) const fn count_reinsertion(&mut self, put_bytes: u64, limit: u64) {
        if put_bytes > limit / 2 {
            self.now = self.now.wrapping_add(1);
        }
    }

    /// Returns whether a put value with this stamp is older than all the `others`.
    pub(super) const fn has_passed(&self, stamp: u32, others: usize) -> bool {
        self.now.wrapping_sub(stamp) as usize >= others
    }
}

/// The queues of a shard's put values. Their chunks are in the pool of the policy's other queues.
pub(super) struct PutQueues {
    /// The inactive and the active queue, and the bytes in each.
    queues: [EvictionQueue; 2],
    bytes: [u64; 2],
    pub(super) turnover: Turnover,
    /// Whether the latest entry came from another store.
    is_receiving: bool,
}

impl PutQueues {
    pub(super) fn new() -> Self {
        Self { queues: [EvictionQueue::EMPTY; 2], bytes: [0; 2], turnover: Turnover::default(), is_receiving: false }
    }

    #[inline]
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes[0] + self.bytes[1]
    }

    /// Starts tracking a value that was just put, and returns how many others moved.
    pub(super) fn admit(
        &mut self,
        chunks: &mut ChunkPool,
        locator: Locator,
        entry: &Entry,
        index: PinnedIndex<'_>,
    ) -> usize {
        self.push(chunks, locator, entry, ACTIVE_FLAG, self.turnover.now);
        // A handoff may send all active entries first. If they became inactive, they would go before the older ones.
        if std::mem::take(&mut self.is_receiving) { 0 } else { self.balance(chunks, index, DEACTIVATIONS_MAX) }
    }

    #[inline]
    pub(super) fn is_recent(&self, chunks: &ChunkPool, entry: &Entry, capacity: u64) -> bool {
        if self.bytes() <= capacity / RECENT_PARTS {
            return true;
        }
        let (newer_chunks, all_chunks) = chunks.age(entry);
        is_active(entry) && (newer_chunks + 1).saturating_mul(RECENT_PARTS as usize) <= all_chunks
    }

    #[inline]
    pub(super) fn replace_in_place(&mut self, old: &Entry, new: &Entry) {
        new.set_policy_bits(old.policy_bits() & !REACTIVATED_FLAG);
        new.init_heat((old.heat() + 1).min(HEAT_MAX));
        let bytes = &mut self.bytes[usize::from(is_active(old))];
        *bytes = *bytes + new.cost() - old.cost();
    }

    pub(super) fn note_shrunk(&mut self, entry: &Entry, bytes: u64) {
        self.bytes[usize::from(is_active(entry))] -= bytes;
    }

    /// Stops tracking an entry, and returns how many others moved.
    pub(super) fn forget(&mut self, chunks: &mut ChunkPool, entry: &Entry, index: PinnedIndex<'_>) -> usize {
        let queue = usize::from(is_active(entry));
        self.bytes[queue] -= entry.cost();
        chunks.remove(&mut self.queues[queue], entry, index)
    }

    /// Makes the oldest active entries inactive if their queue is the larger one. Returns how many moved.
    fn balance(&mut self, chunks: &mut ChunkPool, index: PinnedIndex<'_>, moved_max: usize) -> usize {
        let mut moved = 0;
        while moved < moved_max
            && self.bytes[0] < self.bytes[1]
            && let Some((locator, entry)) = chunks.oldest_entry(&self.queues[1], index)
        {
            let stamp =
                if entry.heat() > 0 { self.turnover.now } else { chunks.stamp(QueuePosition::from_entry(&entry)) };
            self.forget(chunks, &entry, index);
            entry.set_heat(0);
            self.push(chunks, locator, &entry, 0, stamp);
            moved += 1;
        }
        if moved > 0 {
            chunks.prefetch_oldest(&self.queues[1], index);
        }
        moved
    }

    /// Returns the oldest put value, unless one of the shard's `others` should go first.
    pub(super) fn candidate<'a>(
        &self,
        chunks: &mut ChunkPool,
        index: PinnedIndex<'a>,
        others: usize,
    ) -> Option<(Locator, EntryRef<'a>)> {
        let (queue, (_, position)) = self.queues.iter().find_map(|queue| Some((queue, chunks.oldest(queue)?)))?;
        self.turnover.has_passed(chunks.stamp(position), others).then(|| chunks.oldest_entry(queue, index)).flatten()
    }

    /// Gives the [candidate](Self::candidate) another pass, or returns a victim and stops tracking it.
    pub(super) fn evict_or_reactivate<'a>(
        &mut self,
        chunks: &mut ChunkPool,
        mut oldest: (Locator, EntryRef<'a>),
        index: PinnedIndex<'a>,
        work: &mut EvictionWork,
    ) -> Option<(Locator, EntryRef<'a>)> {
        work.touched += 1;
        if oldest.1.heat() > 0 {
            if work.try_spare() {
                let (locator, entry) = oldest;
                self.forget(chunks, &entry, index);
                entry.set_heat(0);
                self.push(chunks, locator, &entry, ACTIVE_FLAG | REACTIVATED_FLAG, self.turnover.now);
                work.touched += self.balance(chunks, index, DEACTIVATIONS_MAX.min(work.moves_left()));
                return None;
            }
            // The search must end here. The oldest active entry is the better victim if it is not in use.
            let is_unused = |entry: &Entry| entry.heat() == 0 && entry.policy_bits() & REACTIVATED_FLAG == 0;
            oldest = chunks.oldest_entry(&self.queues[1], index).filter(|(_, it)| is_unused(it)).unwrap_or(oldest);
        }
        self.forget(chunks, &oldest.1, index);
        // A large value replaces many small ones. If the inactive queue drained, no value would be in it for long
        // enough to be read again.
        if !self.is_receiving {
            work.touched += self.balance(chunks, index, work.moves_left());
        }
        chunks.prefetch_oldest(&self.queues[0], index);
        Some(oldest)
    }

    pub(super) fn heat(entry: &Entry) -> u32 {
        if is_active(entry) { HEAT_MAX } else { entry.heat() }
    }

    /// A handoff does not keep the order within a queue. So a reactivated entry travels as it was before, or it could
    /// end up ahead of entries that nobody reads.
    pub(super) fn rank(entry: &Entry) -> EvictionRank {
        if entry.policy_bits() & REACTIVATED_FLAG != 0 {
            return EvictionRank::Put { is_active: false, heat: 1 };
        }
        EvictionRank::Put { is_active: is_active(entry), heat: entry.heat() }
    }

    /// Starts tracking an entry that comes from another store.
    pub(super) fn restore(&mut self, chunks: &mut ChunkPool, locator: Locator, entry: &Entry, is_active: bool) {
        self.is_receiving = true;
        self.push(chunks, locator, entry, if is_active { ACTIVE_FLAG } else { 0 }, self.turnover.now);
    }

    fn push(&mut self, chunks: &mut ChunkPool, locator: Locator, entry: &Entry, flags: u32, stamp: u32) {
        entry.set_policy_bits(PUT_FLAG | flags);
        let queue = usize::from(is_active(entry));
        chunks.push(&mut self.queues[queue], locator, entry);
        chunks.set_stamp(QueuePosition::from_entry(entry), stamp);
        self.bytes[queue] += entry.cost();
    }
}
