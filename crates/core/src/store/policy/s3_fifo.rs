//! [`S3Fifo`]: the default eviction policy, an adaptive S3-FIFO.
//!
//! S3-FIFO (Yang et al., "FIFO queues are all you need for cache eviction", SOSP 2023) puts new entries in a small
//! queue, so those read only once are evicted without disturbing the main queue. The main queue reinserts entries that
//! were read since their last pass. A hit only increments a two-bit counter, so readers need no lock.
//!
//! The published algorithm loses to LRU on workloads dominated by recency, and gets no hits on loops longer than the
//! small queue. This version differs as follows:
//!
//! - The small queue's size adapts, as in ARC (Megiddo and Modha, "ARC: a self-tuning, low overhead replacement cache",
//!   FAST 2003). It grows when a key returns soon after eviction from the small queue, and shrinks when one returns
//!   after eviction from the main queue.
//! - Until the store is full, the small queue overflows into the main queue.
//! - Promotion takes two reads, and the small queue starts smaller.
//! - A key that keeps coming back after eviction starts with a higher read count, so it stays longer.
//! - A key that comes back displaces only an entry that is not being read. Otherwise, in a loop a little longer than the
//!   cache, each key would evict one that is needed sooner.
//! - Queue sizes are measured in bytes, so large values count in proportion to their size.
//!
//! Values that can't be loaded again are kept apart, in [`PutQueues`]. S3-FIFO manages the room that they leave.

use super::{
    EvictionPolicy, EvictionWork,
    ghosts::{EvictedFrom, Ghost},
    history::EvictionHistory,
    puts::{PutQueues, is_put},
};
use crate::store::{
    EvictionRank,
    entry::{Entry, EntryRef, HEAT_MAX},
    hash::Locator,
    index::PinnedIndex,
    queue::{ChunkPool, EvictionQueue, QueuePosition},
};

/// Hits in the small queue after which an entry is promoted.
pub(super) const READS_TO_PROMOTE: u32 = 2;

const READMISSIONS_SHIFT: u32 = QueuePosition::BITS;
pub(super) const READMISSIONS_MAX: u32 = 3;
const IN_MAIN_FLAG: u32 = 1 << (READMISSIONS_SHIFT + 2);

pub(in crate::store) struct S3Fifo {
    chunks: ChunkPool,
    small: EvictionQueue,
    main: EvictionQueue,
    small_bytes: u64,
    main_bytes: u64,
    /// The number of entries in the small and the main queue.
    items: usize,
    history: EvictionHistory,
    puts: PutQueues,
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
            history: EvictionHistory::default(),
            puts: PutQueues::new(),
        }
    }

    pub(super) fn note_shrunk(&mut self, entry: &Entry, bytes: u64) {
        if is_put(entry) {
            self.puts.note_shrunk(entry, bytes);
        } else if is_in_main(entry) {
            self.main_bytes -= bytes;
        } else {
            self.small_bytes -= bytes;
        }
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

    /// Moves the small queue's oldest entry to the main queue. Removing from the head of a queue never moves other
    /// entries.
    fn promote(&mut self, locator: Locator, entry: &Entry, index: PinnedIndex<'_>, heat: u32) {
        self.chunks.remove(&mut self.small, entry, index);
        self.small_bytes -= entry.cost();
        self.push_main(locator, entry, heat);
    }

    fn oldest<'a>(&mut self, main: bool, index: PinnedIndex<'a>) -> Option<(Locator, EntryRef<'a>)> {
        self.chunks.oldest_entry(if main { &self.main } else { &self.small }, index)
    }

    fn is_small_queue_over_target(&self, limit: u64) -> bool {
        self.small_bytes > self.history.small_target_bytes(limit.saturating_sub(self.puts.bytes()))
    }

    /// Takes an entry out of its queue, and returns how many others moved.
    fn unlink(&mut self, entry: &Entry, index: PinnedIndex<'_>) -> usize {
        if is_put(entry) {
            return self.puts.forget(&mut self.chunks, entry, index);
        }
        let (queue, bytes) = match is_in_main(entry) {
            true => (&mut self.main, &mut self.main_bytes),
            false => (&mut self.small, &mut self.small_bytes),
        };
        *bytes -= entry.cost();
        self.items -= 1;
        self.chunks.remove(queue, entry, index)
    }

    fn add_ghost(&mut self, locator: Locator, entry: &Entry) {
        let evicted_from = if is_in_main(entry) { EvictedFrom::Main } else { EvictedFrom::Small };
        self.history.remember(locator, Ghost { evicted_from, readmissions: readmissions(entry) }, self.items);
    }

    /// Gives the main queue's oldest entry another pass, for one of its reads.
    fn reinsert(&mut self, locator: Locator, entry: &Entry, index: PinnedIndex<'_>, heat: u32) {
        self.chunks.remove(&mut self.main, entry, index);
        self.main_bytes -= entry.cost();
        self.push_main(locator, entry, heat - 1);
    }

    /// Advances the main queue to an entry that has not been read. Returns false if all seem to be in use.
    fn find_room_in_main(&mut self, index: PinnedIndex<'_>, moved: &mut usize) -> bool {
        while let Some((locator, entry)) = self.oldest(true, index) {
            let heat = entry.heat();
            self.history.note_oldest(heat > 0);
            if heat == 0 {
                break;
            }
            self.reinsert(locator, &entry, index, heat);
            *moved += 1;
            if self.history.is_main_in_use() {
                return false;
            }
        }
        true
    }
}

impl EvictionPolicy for S3Fifo {
    fn admit(&mut self, locator: Locator, entry: &Entry, index: PinnedIndex<'_>, limit: u64, fits: bool) -> usize {
        if is_put(entry) {
            self.puts.turnover.count_put();
            return self.puts.admit(&mut self.chunks, locator, entry, index);
        }
        self.items += 1;
        self.puts.turnover.count_admission();
        // The entry is in the index already, and must not pass for the one at a queue's first position.
        QueuePosition::NONE.write_to(entry);
        let (returned, mut moved) = (self.history.recognize(locator, self.items), 0);
        match returned.filter(|_| fits || self.find_room_in_main(index, &mut moved)) {
            Some(returned) => {
                let readmissions = self.history.readmit(returned, self.items);
                entry.set_policy_bits((readmissions + 1).min(READMISSIONS_MAX) << READMISSIONS_SHIFT);
                self.push_main(locator, entry, readmissions.min(HEAT_MAX));
            }
            None => self.push_small(locator, entry),
        }
        if fits
            && self.is_small_queue_over_target(limit)
            && let Some((locator, entry)) = self.oldest(false, index)
        {
            self.promote(locator, &entry, index, entry.heat().saturating_sub(READS_TO_PROMOTE));
        }
        moved
    }

    fn replace(&mut self, locator: Locator, old: &Entry, new: &Entry, index: PinnedIndex<'_>, share: u64) -> usize {
        // Loaded values age a put too, which only its move to the end of the queue undoes.
        let has_only_puts = self.items == 0;
        if has_only_puts && is_put(new) && self.puts.is_recent(&self.chunks, old, share) {
            self.puts.replace_in_place(old, new);
            return 0;
        }
        if is_put(new) {
            return self.unlink(old, index) + self.puts.admit(&mut self.chunks, locator, new, index);
        }
        if is_put(old) {
            let moved = self.unlink(old, index);
            self.items += 1;
            self.puts.turnover.count_admission();
            self.push_small(locator, new);
            return moved;
        }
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
        if !is_put(entry) {
            self.puts.turnover.count_vacancy();
        }
        self.unlink(entry, index)
    }

    fn evict<'a>(
        &mut self,
        index: PinnedIndex<'a>,
        limit: u64,
        work: &mut EvictionWork,
    ) -> Option<(Locator, EntryRef<'a>)> {
        loop {
            if self.puts.bytes() > 0
                && let Some(oldest) = self.puts.candidate(&mut self.chunks, index, self.items)
            {
                match self.puts.evict_or_reactivate(&mut self.chunks, oldest, index, work) {
                    None => continue,
                    victim => return victim,
                }
            }
            let main = !self.is_small_queue_over_target(limit);
            let (locator, entry) = self.oldest(main, index).or_else(|| self.oldest(!main, index))?;
            work.touched += 1;
            let heat = entry.heat();
            if is_in_main(&entry) {
                self.history.note_oldest(heat > 0);
            }
            if !is_in_main(&entry) && heat >= READS_TO_PROMOTE && work.try_spare() {
                self.promote(locator, &entry, index, 0);
            } else if is_in_main(&entry) && heat > 0 && work.try_spare() {
                self.reinsert(locator, &entry, index, heat);
                self.puts.turnover.count_reinsertion(self.puts.bytes(), limit);
            } else {
                self.add_ghost(locator, &entry);
                self.unlink(&entry, index);
                return Some((locator, entry));
            }
        }
    }

    fn heat(&self, entry: &Entry) -> u32 {
        if is_put(entry) { PutQueues::heat(entry) } else { entry.heat() }
    }

    fn rank(&self, entry: &Entry) -> EvictionRank {
        if is_put(entry) {
            return PutQueues::rank(entry);
        }
        EvictionRank::S3Fifo { is_in_main: is_in_main(entry), heat: entry.heat() }
    }

    fn restore(&mut self, locator: Locator, entry: &Entry, index: PinnedIndex<'_>, rank: EvictionRank) -> usize {
        if let EvictionRank::Put { is_active, heat } = rank {
            let moved = self.unlink(entry, index);
            entry.set_heat(heat.min(HEAT_MAX));
            self.puts.restore(&mut self.chunks, locator, entry, is_active);
            return moved;
        }
        let EvictionRank::S3Fifo { is_in_main, heat } = rank else { return 0 };
        let (moved, heat) = (self.unlink(entry, index), heat.min(HEAT_MAX));
        self.items += 1;
        if is_in_main {
            self.push_main(locator, entry, heat);
        } else {
            entry.set_heat(heat);
            self.push_small(locator, entry);
        }
        moved
    }
}
