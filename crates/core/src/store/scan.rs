//! Lists a store's keys in the order of their hashes. A key keeps its place in that order while tables grow, split
//! and shrink, so a position stays valid without any state in the store.

use super::{
    Entry, MemoryStore, Tier,
    index::IndexCursor,
    shard::{LockedShard, TOUCHED_MAX},
};
use crate::{Moment, placement::Slot};

/// The low bits of a position are the top bits of a shard and a locator. A billion keys leave a thousand per position.
const OFFSET_BITS: u32 = 20;

/// The high bits identify the hash seed, because a node that has restarted has its keys in another order.
const SEED_BITS: u32 = 10;

/// The width of a position of [`MemoryStore::scan`].
pub(crate) const SCAN_POSITION_BITS: u32 = SEED_BITS + OFFSET_BITS;

impl MemoryStore {
    /// Examines up to a few hundred entries from `position` on, and calls `visit` for the fresh values of the main
    /// tier. Returns how many it examined, and the next position unless it has reached the end.
    ///
    /// Position 0 is the start, and so is a position of another store. `visit` must not call the store.
    pub(crate) fn scan(&self, position: u32, now: Moment, mut visit: impl FnMut(Slot, &[u8])) -> (u32, Option<u32>) {
        self.scan_entries(position, now, true, |_, entry| visit(entry.slot(), entry.key()))
    }

    /// Like [`scan`](Self::scan), for the keys that are cached as "not found".
    pub(crate) fn scan_not_found(&self, position: u32, now: Moment, mut visit: impl FnMut(&[u8])) -> Option<u32> {
        self.scan_entries(position, now, false, |_, entry| visit(entry.key())).1
    }

    /// Like [`scan`](Self::scan), for the values that the policy keeps longer because of a recent use.
    pub(crate) fn scan_read(
        &self,
        position: u32,
        now: Moment,
        mut visit: impl FnMut(Slot, &[u8]),
    ) -> (u32, Option<u32>) {
        self.scan_entries(position, now, true, |shard, entry| {
            if shard.was_read(entry) {
                visit(entry.slot(), entry.key());
            }
        })
    }

    fn scan_entries(
        &self,
        position: u32,
        now: Moment,
        has_value: bool,
        mut visit: impl FnMut(&LockedShard<'_>, &Entry),
    ) -> (u32, Option<u32>) {
        let seed = self.hasher.hash(b"seed").locator().0 % (1 << SEED_BITS);
        let offset = if position >> OFFSET_BITS == seed { position % (1 << OFFSET_BITS) } else { 0 };
        let end = (self.shards.len() as u64) << u32::BITS;
        let hashes_per_offset = end >> OFFSET_BITS;
        let (mut hash, mut examined, mut touched_max) = (u64::from(offset) * hashes_per_offset, 0, TOUCHED_MAX);
        loop {
            let shard_index = hash >> u32::BITS;
            // Without the lock, a table that splits could be visited twice.
            let shard = self.lock(shard_index as usize);
            let (touched, next) = shard.pinned_index().walk(IndexCursor(hash as u32), touched_max, |entry| {
                examined += 1;
                let is_fresh = now < entry.fresh_until() && self.removal_reason(&entry, now).is_none();
                if is_fresh && entry.has_value() == has_value && entry.tier() == Tier::Main {
                    visit(&shard, &entry);
                }
            });
            self.record_entries_scanned(touched);
            hash = (shard_index << u32::BITS) + next.map_or(1 << u32::BITS, |next| next.0.into());
            if hash & (hashes_per_offset - 1) == 0 {
                return (examined, (hash < end).then_some(seed << OFFSET_BITS | (hash / hashes_per_offset) as u32));
            }
            // A very large store has more tables than positions. Go on to the next position, one table at a time.
            touched_max = 0;
        }
    }
}
