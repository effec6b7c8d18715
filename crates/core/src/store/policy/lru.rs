//! [`Lru`]: evicts the least recently used entry. The order is exact within a shard.
//!
//! Every read moves its entry to the back of the queue, so reads must take the shard lock.
//!
//! An entry that arrives in a handoff belongs somewhere in the middle of the queue, but the queue cannot insert there.
//! Until they are used again, such *arrivals* are kept separately, sorted by the time of their last use. The queue
//! records that time too, so the policy evicts the oldest arrival or the oldest queued entry, whichever is older.

use std::{collections::BTreeSet, time::Duration};

use super::{EvictionPolicy, EvictionWork, puts::PUT_FLAG};
use crate::{
    Moment,
    store::{
        EvictionRank,
        entry::{Entry, EntryRef, HEAT_MAX},
        hash::{KeyHasher, Locator},
        index::PinnedIndex,
        queue::{ChunkPool, EvictionQueue, QueuePosition},
    },
};

/// Times are counted in ticks of 2^26 ns, or 67 ms. The 30 bits that an arrival has for its time then last two years.
/// After that, only the order among arrivals suffers.
const TICK_SHIFT: u32 = 26;
const TICK_MAX: u32 = PUT_FLAG - 1;

/// The tick of a shard's first use. An arrival may have been idle for up to 200 days by then.
const FIRST_TICK: u32 = 1 << 28;

pub(in crate::store) struct Lru {
    chunks: ChunkPool,
    queue: EvictionQueue,
    /// The tick of the last use and the locator of each arrival. Its policy bits repeat the tick.
    arrivals: BTreeSet<(u32, u32)>,
    hasher: KeyHasher,
    first_used: Option<Moment>,
    tick: u32,
}

/// Returns the tick of the entry's last use if it is an arrival.
fn arrival_tick(entry: &Entry) -> Option<u32> {
    (entry.policy_bits() & !PUT_FLAG).checked_sub(QueuePosition::UNQUEUED_FLAG)
}

fn ticks(time: Duration) -> u32 {
    u32::try_from(time.as_nanos() >> TICK_SHIFT).unwrap_or(u32::MAX)
}

impl Lru {
    pub(super) fn new(hasher: KeyHasher) -> Self {
        let (chunks, arrivals, first_used) = Default::default();
        Self { chunks, queue: EvictionQueue::EMPTY, arrivals, hasher, first_used, tick: FIRST_TICK }
    }

    #[inline]
    pub(in crate::store) fn advance_time(&mut self, now: Moment) {
        let elapsed = now.as_nanos().saturating_sub(self.first_used.get_or_insert(now).as_nanos());
        let tick = ((elapsed >> TICK_SHIFT) + u64::from(FIRST_TICK)).min(TICK_MAX.into());
        self.tick = self.tick.max(tick as u32);
    }

    fn push(&mut self, locator: Locator, entry: &Entry) {
        entry.set_policy_bits(entry.policy_bits() & PUT_FLAG);
        self.chunks.push(&mut self.queue, locator, entry);
        self.chunks.set_stamp(QueuePosition::from_entry(entry), self.tick);
    }

    fn locate(&self, entry: &Entry) -> Locator {
        self.hasher.hash(entry.key()).locator()
    }
}

impl EvictionPolicy for Lru {
    fn admit(&mut self, locator: Locator, entry: &Entry, _: PinnedIndex<'_>, _: u64, _: bool) -> usize {
        self.push(locator, entry);
        0
    }

    fn replace(&mut self, locator: Locator, old: &Entry, new: &Entry, index: PinnedIndex<'_>, _: u64) -> usize {
        let moved = self.forget(old, index);
        self.push(locator, new);
        moved
    }

    fn record_access(&mut self, locator: Locator, entry: &Entry, index: PinnedIndex<'_>) -> usize {
        let position = QueuePosition::from_entry(entry);
        if self.chunks.is_newest(&self.queue, position) {
            self.chunks.set_stamp(position, self.tick);
            return 0;
        }
        let moved = self.forget(entry, index);
        self.push(locator, entry);
        moved
    }

    fn forget(&mut self, entry: &Entry, index: PinnedIndex<'_>) -> usize {
        let Some(tick) = arrival_tick(entry) else { return self.chunks.remove(&mut self.queue, entry, index) };
        self.arrivals.remove(&(tick, self.locate(entry).0));
        0
    }

    fn evict<'a>(
        &mut self,
        index: PinnedIndex<'a>,
        _: u64,
        work: &mut EvictionWork,
    ) -> Option<(Locator, EntryRef<'a>)> {
        let queued = self.chunks.oldest(&self.queue);
        let (locator, entry) = match self.arrivals.first() {
            Some(&(tick, locator)) if queued.is_none_or(|(_, position)| tick <= self.chunks.stamp(position)) => {
                let locator = Locator(locator);
                // Many arrivals share a tick, and the index compares only a part of the locator.
                let is_match = |entry: &Entry| arrival_tick(entry) == Some(tick) && self.locate(entry) == locator;
                (locator, index.find_by(locator, is_match)?)
            }
            _ => {
                let (locator, position) = queued?;
                (locator, index.find_by(locator, |entry| QueuePosition::from_entry(entry) == position)?)
            }
        };
        work.touched += 1 + self.forget(&entry, index);
        Some((locator, entry))
    }

    fn heat(&self, entry: &Entry) -> u32 {
        if arrival_tick(entry).is_some() {
            return 0;
        }
        // Score the entry by its quarter of the queue, with the most recently used quarter highest. This is
        // approximate, because it counts chunks, and chunks may be partly empty.
        let (age, chunk_count) = self.chunks.age(entry);
        HEAT_MAX.saturating_sub((age * 4 / chunk_count.max(1)) as u32)
    }

    fn rank(&self, entry: &Entry) -> EvictionRank {
        let used = arrival_tick(entry).unwrap_or_else(|| self.chunks.stamp(QueuePosition::from_entry(entry)));
        EvictionRank::Lru { idle: Duration::from_nanos(u64::from(self.tick - used) << TICK_SHIFT) }
    }

    fn restore(&mut self, locator: Locator, entry: &Entry, index: PinnedIndex<'_>, rank: EvictionRank) -> usize {
        let EvictionRank::Lru { idle } = rank else { return 0 };
        let tick = self.tick.saturating_sub(ticks(idle));
        // If another key has the same tick and locator, this one stays where it is.
        if !self.arrivals.insert((tick, locator.0)) {
            return 0;
        }
        let moved = self.forget(entry, index);
        entry.set_policy_bits(entry.policy_bits() & PUT_FLAG | QueuePosition::UNQUEUED_FLAG | tick);
        moved
    }
}
