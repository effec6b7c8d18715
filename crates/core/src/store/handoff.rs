//! What a slot handoff needs of a store: a scan from the hottest entries to the coldest, and a way to move an entry
//! without changing when it is evicted.

use std::time::Duration;

use super::{EvictionReason, Hit, MemoryStore, entry::HEAT_MAX, index::IndexCursor, shard::TOUCHED_MAX};
use crate::{Moment, placement::Slot};

/// An entry's place in the order of eviction, in a form that another store with the same policy can restore.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EvictionRank {
    /// The rank under [`Policy::Lru`](super::Policy::Lru).
    Lru {
        /// The time since the entry was last read or written.
        idle: Duration,
    },
    /// The rank under [`Policy::S3Fifo`](super::Policy::S3Fifo).
    S3Fifo {
        /// Whether the entry has left the queue for newcomers.
        is_in_main: bool,
        /// The number of recent reads.
        heat: u32,
    },
    /// The rank under [`Policy::S3Fifo`](super::Policy::S3Fifo) of a value that was put into a group without an origin.
    Put {
        /// Whether the entry is in the more recently used half of such values.
        is_active: bool,
        /// The number of recent reads.
        heat: u32,
    },
}

/// A cursor for [`MemoryStore::hottest`].
#[derive(Clone, Debug)]
pub struct Hottest {
    /// Whether one pass visits the entries of every heat.
    ignores_heat: bool,
    passes_done: u32,
    shard: usize,
    cursor: IndexCursor,
}

impl Hottest {
    /// Returns a cursor positioned at the hottest entries.
    #[must_use]
    pub fn start() -> Self {
        Self { ignores_heat: false, passes_done: 0, shard: 0, cursor: IndexCursor::default() }
    }

    /// Returns a cursor that visits the entries in any order, and so misses none whose heat changes.
    pub(crate) fn in_any_order() -> Self {
        Self { ignores_heat: true, passes_done: HEAT_MAX, ..Self::start() }
    }

    pub(crate) fn is_at_end(&self) -> bool {
        self.passes_done > HEAT_MAX
    }
}

impl MemoryStore {
    /// Calls `visit` for the next batch of live entries in the slots selected by `slot_filter`, hottest first. Returns
    /// false when the iteration is complete.
    ///
    /// Each call examines up to `entries_max` entries, capped at a few hundred. No lock is held between calls or while
    /// `visit` runs. `slot_filter` must not call the store.
    ///
    /// The iteration makes one pass for each of the four heat levels. An entry whose heat changes meanwhile may be
    /// visited twice or missed, and one moved by concurrent inserts may be visited twice. All others are visited
    /// exactly once.
    pub fn hottest(
        &self,
        position: &mut Hottest,
        entries_max: usize,
        now: Moment,
        slot_filter: impl Fn(Slot) -> bool,
        mut visit: impl FnMut(&[u8], Hit),
    ) -> bool {
        for (hit, _) in self.next_ranked(position, entries_max, now, slot_filter) {
            visit(hit.clone().key(), hit);
        }
        !position.is_at_end()
    }

    /// Returns the next batch of [`hottest`](Self::hottest), with the rank of each entry.
    pub(crate) fn next_ranked(
        &self,
        position: &mut Hottest,
        entries_max: usize,
        now: Moment,
        slot_filter: impl Fn(Slot) -> bool,
    ) -> Vec<(Hit, EvictionRank)> {
        self.next_heated(position, entries_max, now, slot_filter)
            .into_iter()
            .map(|(hit, rank, _)| (hit, rank))
            .collect()
    }

    /// Like [`next_ranked`](Self::next_ranked), with each entry's heat from 0 to [`HEAT_MAX`].
    pub(crate) fn next_heated(
        &self,
        position: &mut Hottest,
        entries_max: usize,
        now: Moment,
        slot_filter: impl Fn(Slot) -> bool,
    ) -> Vec<(Hit, EvictionRank, u32)> {
        let Some(heat) = HEAT_MAX.checked_sub(position.passes_done) else { return Vec::new() };
        let mut found = Vec::new();
        {
            let mut shard = self.lock(position.shard);
            shard.advance_time(now);
            let (touched, next) = shard.pinned_index().walk(position.cursor, entries_max.min(TOUCHED_MAX), |entry| {
                if (position.ignores_heat || shard.heat(&entry) == heat)
                    && slot_filter(entry.slot())
                    && self.removal_reason(&entry, now).is_none()
                {
                    found.push((Hit::new(entry.clone()), shard.rank(&entry), shard.heat(&entry)));
                }
            });
            self.record_entries_scanned(touched);
            position.cursor = next.unwrap_or_default();
            if next.is_none() {
                position.shard += 1;
            }
        }
        if position.shard == self.shards.len() {
            position.shard = 0;
            position.passes_done += 1;
        }
        found
    }

    /// Returns the rank of the key's entry, if it has one.
    pub(crate) fn rank_of(&self, key: &[u8], now: Moment) -> Option<EvictionRank> {
        let hash = self.hasher.hash(key);
        let mut shard = self.lock_for(hash);
        shard.advance_time(now);
        shard.pinned_index().find(hash.locator(), key).map(|entry| shard.rank(&entry))
    }

    /// Gives the key's entry the rank that it had in another store. A rank of another policy is ignored.
    pub(crate) fn restore_rank(&self, key: &[u8], rank: EvictionRank, now: Moment) {
        let hash = self.hasher.hash(key);
        let mut shard = self.lock_for(hash);
        shard.advance_time(now);
        shard.restore_rank(hash.locator(), key, rank);
    }

    /// Puts the values that clients have put back into the order of their writes. Values from another store arrive in
    /// any order, and a rank says only in which half they belong. Those that were read keep their second chance.
    pub(crate) fn sort_puts_by_age(&self, now: Moment) {
        let mut position = Hottest::in_any_order();
        while !position.is_at_end() {
            let (shard, mut puts) = (position.shard, Vec::new());
            while position.shard == shard && !position.is_at_end() {
                for (hit, rank) in self.next_ranked(&mut position, TOUCHED_MAX, now, |_| true) {
                    if let EvictionRank::Put { heat, is_active } = rank {
                        puts.push((hit, is_active, heat));
                    }
                }
            }
            // The version of a value whose ttl is being renewed stays old, but its half shows that it is in use.
            puts.sort_by_cached_key(|(hit, was_active, _)| (*was_active, hit.meta().version));
            let inactive_bytes = puts.iter().map(|(hit, ..)| hit.entry().cost()).sum::<u64>() / 2;
            let mut older_bytes = 0;
            let mut ranked = Vec::with_capacity(puts.len());
            for (hit, _, heat) in puts {
                let is_active = older_bytes >= inactive_bytes;
                older_bytes += hit.entry().cost();
                ranked.push((hit, is_active, heat));
            }
            // The oldest values are often all in use, and an eviction spares only so many in a row. So the inactive
            // values that were read go behind the idle ones.
            ranked.sort_by_key(|&(_, is_active, heat)| is_active || heat > 0);
            for (hit, is_active, heat) in ranked {
                self.restore_rank(hit.key(), EvictionRank::Put { is_active, heat }, now);
            }
        }
    }

    /// Removes an entry that another node now has, unless it has been replaced.
    pub(crate) fn remove_moved(&self, hit: &Hit) {
        let hash = self.hasher.hash(hit.key());
        let mut shard = self.lock_for(hash);
        shard.remove_entry(hash.locator(), hit.entry(), Some(EvictionReason::Moved));
    }
}
