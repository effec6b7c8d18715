//! [`S3Fifo`]: an adaptive S3-FIFO, the default.
//!
//! S3-FIFO (Yang and others, "FIFO queues are all you need for cache eviction", SOSP 2023) keeps newcomers in a small
//! queue, so that those read only once leave soon and push nothing out of the main queue, which gives whoever was read
//! another round. A hit raises two bits of the entry and moves nothing, so that readers share the shard's lock.
//!
//! As published it loses to LRU where recency rules, and finds nothing at all in a loop that is longer than the small
//! queue. What is different here:
//!
//! - The small queue's share adapts, as ARC's does (Megiddo and Modha, "ARC: a self-tuning, low overhead replacement
//!   cache", FAST 2003): whoever comes back soon after it left the small queue should have stayed longer, so that queue
//!   grows; whoever comes back after it left the main queue should have, so the small one shrinks. For that, ghosts
//!   remember which queue an entry left.
//! - While the shard isn't full, the small queue's overflow goes to the main queue and not out.
//! - An entry has to be read twice in the small queue to be promoted, but the queue is smaller.
//! - Ghosts remember how often an entry came back; it then starts as if read so often.
//! - Shares are of bytes, so that a large value takes its turn with the newcomers of its weight.

use super::{
    CANDIDATES_MAX, EvictionPolicy,
    ghosts::{EvictedFrom, Ghost, GhostTable},
};
use crate::store::{
    entry::{Entry, EntryRef, HEAT_MAX},
    hash::Locator,
    index::PinnedIndex,
    queue::{ChunkPool, EvictionQueue, QueuePosition},
};

/// Shares are counted in so many parts of the shard.
const SHARE_SCALE: u64 = 1 << 16;

/// The small queue's share at first, at least and at most.
const SMALL_INITIAL: u64 = SHARE_SCALE / 20;
const SMALL_MIN: u64 = SHARE_SCALE / 50;
const SMALL_MAX: u64 = SHARE_SCALE * 9 / 10;

/// By how many entries' shares a ghost of the small queue makes it grow, and one of the main queue shrink, in percent.
/// If both moved it as far, it would stay too large: ghosts of the small queue come back for the main queue's sake, too.
const GROW_STEP_PERCENT: u64 = 100;
const SHRINK_STEP_PERCENT: u64 = 150;

/// How many departures a ghost outlasts, in percent of the entries. Who comes back later than that to the small queue
/// would not have been met in any share of it; with longer windows loops and scans make it grow for nothing.
const SMALL_WINDOW: usize = 70;
const MAIN_WINDOW: usize = 100;

/// Hits in the small queue after which an entry is promoted.
const PROMOTED_HEAT: u32 = 2;

const READMISSIONS_SHIFT: u32 = QueuePosition::BITS;
const READMISSIONS_MAX: u32 = 3;
const IN_MAIN_FLAG: u32 = 1 << (READMISSIONS_SHIFT + 2);

pub(in crate::store) struct S3Fifo {
    chunks: ChunkPool,
    small: EvictionQueue,
    main: EvictionQueue,
    small_bytes: u64,
    main_bytes: u64,
    items: usize,
    /// The small queue's share.
    small_share: u64,
    ghosts: GhostTable,
}

fn readmissions(entry: &Entry) -> u32 {
    entry.policy_bits() >> READMISSIONS_SHIFT & READMISSIONS_MAX
}

fn is_in_main(entry: &Entry) -> bool {
    entry.policy_bits() & IN_MAIN_FLAG != 0
}

impl S3Fifo {
    pub(super) fn new() -> Self {
        Self {
            chunks: ChunkPool::default(),
            small: EvictionQueue::EMPTY,
            main: EvictionQueue::EMPTY,
            small_bytes: 0,
            main_bytes: 0,
            items: 0,
            small_share: SMALL_INITIAL,
            ghosts: GhostTable::default(),
        }
    }

    const fn small_target(&self, limit: u64) -> u64 {
        // Shares of limits beyond 2^48 don't overflow.
        (limit >> 16) * self.small_share + (((limit & 0xffff) * self.small_share) >> 16)
    }

    fn adapt(&mut self, evicted_from: EvictedFrom) {
        let step = |percent: u64| (percent * SHARE_SCALE / 100 / self.items.max(1) as u64).max(1);
        self.small_share = match evicted_from {
            EvictedFrom::Small => (self.small_share + step(GROW_STEP_PERCENT)).min(SMALL_MAX),
            EvictedFrom::Main => self.small_share.saturating_sub(step(SHRINK_STEP_PERCENT)).max(SMALL_MIN),
        };
    }

    fn push_small(&mut self, locator: Locator, entry: &Entry) {
        entry.set_policy_bits(0);
        self.chunks.push(&mut self.small, locator, entry);
        self.small_bytes += entry.cost();
    }

    fn push_main(&mut self, locator: Locator, entry: &Entry, heat: u32) {
        entry.set_policy_bits(IN_MAIN_FLAG | readmissions(entry) << READMISSIONS_SHIFT);
        entry.set_heat(heat);
        self.chunks.push(&mut self.main, locator, entry);
        self.main_bytes += entry.cost();
    }

    /// The small queue's oldest goes to the main queue. To leave a queue's oldest end tells nobody a new place.
    fn promote(&mut self, locator: Locator, entry: &Entry, index: PinnedIndex<'_>, heat: u32) {
        self.chunks.remove(&mut self.small, entry, index);
        self.small_bytes -= entry.cost();
        self.push_main(locator, entry, heat);
    }

    fn oldest<'a>(&mut self, main: bool, index: PinnedIndex<'a>) -> Option<(Locator, EntryRef<'a>)> {
        let queue = if main { &self.main } else { &self.small };
        let (locator, position) = self.chunks.oldest(queue)?;
        Some((locator, index.find_by(locator, |entry| QueuePosition::from_entry(entry) == position)?))
    }

    fn add_ghost(&mut self, locator: Locator, entry: &Entry) {
        let evicted_from = if is_in_main(entry) { EvictedFrom::Main } else { EvictedFrom::Small };
        self.ghosts.resize_if_needed(self.items);
        self.ghosts.remember(locator, Ghost { evicted_from, readmissions: readmissions(entry) });
    }
}

impl EvictionPolicy for S3Fifo {
    fn admit(&mut self, locator: Locator, entry: &Entry, index: PinnedIndex<'_>, limit: u64, fits: bool) {
        self.items += 1;
        let items = self.items;
        let window = |evicted_from| match evicted_from {
            EvictedFrom::Small => items * SMALL_WINDOW / 100,
            EvictedFrom::Main => items * MAIN_WINDOW / 100,
        };
        match self.ghosts.take(locator, window) {
            Some(ghost) => {
                self.adapt(ghost.evicted_from);
                entry.set_policy_bits((ghost.readmissions + 1).min(READMISSIONS_MAX) << READMISSIONS_SHIFT);
                self.push_main(locator, entry, ghost.readmissions.min(HEAT_MAX));
            }
            None => self.push_small(locator, entry),
        }
        if fits
            && self.small_bytes > self.small_target(limit)
            && let Some((locator, entry)) = self.oldest(false, index)
        {
            self.promote(locator, &entry, index, entry.heat().saturating_sub(PROMOTED_HEAT));
        }
    }

    fn replace(&mut self, _: Locator, old: &Entry, new: &Entry, _: PinnedIndex<'_>) -> usize {
        new.set_policy_bits(old.policy_bits());
        new.init_heat((old.heat() + 1).min(HEAT_MAX));
        let bytes = if is_in_main(old) { &mut self.main_bytes } else { &mut self.small_bytes };
        *bytes = *bytes + new.cost() - old.cost();
        0
    }

    fn record_access(&mut self, _: Locator, entry: &Entry, _: PinnedIndex<'_>) -> usize {
        entry.set_heat((entry.heat() + 1).min(HEAT_MAX));
        0
    }

    fn forget(&mut self, entry: &Entry, index: PinnedIndex<'_>) -> usize {
        let (queue, bytes) = match is_in_main(entry) {
            true => (&mut self.main, &mut self.main_bytes),
            false => (&mut self.small, &mut self.small_bytes),
        };
        *bytes -= entry.cost();
        self.items -= 1;
        self.chunks.remove(queue, entry, index)
    }

    fn evict<'a>(
        &mut self,
        index: PinnedIndex<'a>,
        limit: u64,
        touched: &mut usize,
    ) -> Option<(Locator, EntryRef<'a>)> {
        loop {
            let main = self.small_bytes <= self.small_target(limit);
            let (locator, entry) = self.oldest(main, index).or_else(|| self.oldest(!main, index))?;
            *touched += 1;
            let heat = entry.heat();
            let may_stay = *touched < CANDIDATES_MAX;
            if may_stay && !is_in_main(&entry) && heat >= PROMOTED_HEAT {
                self.promote(locator, &entry, index, 0);
            } else if may_stay && is_in_main(&entry) && heat > 0 {
                self.chunks.remove(&mut self.main, &entry, index);
                self.main_bytes -= entry.cost();
                self.push_main(locator, &entry, heat - 1);
            } else {
                self.add_ghost(locator, &entry);
                self.forget(&entry, index);
                return Some((locator, entry));
            }
        }
    }

    fn heat(&self, entry: &Entry) -> u32 {
        entry.heat()
    }
}
