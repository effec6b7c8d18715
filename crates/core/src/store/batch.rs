//! Batched lookups.
//!
//! A lookup spends most of its time on two CPU cache misses, one for the bucket and one for the entry. A batch overlaps
//! these by prefetching all buckets, then all entries, before it compares any key.

use super::{Entry, Hit, MemoryStore, hash::KeyHash, readers::ShardReadGuard};
use crate::Moment;

/// Keys per prefetch batch: enough to saturate a core's outstanding memory requests, and few enough to keep the results
/// on the stack.
const BATCH_LEN: usize = 16;

/// The result for one key of a batch.
enum BatchLookup {
    Miss,
    Hit(Entry),
    /// The key needs an individual lookup, because it must be removed or simulated, or reads need the lock.
    Deferred,
}

impl MemoryStore {
    /// Looks up several keys and calls `visit` with each index and result, in order. `visit` may call the store.
    ///
    /// Equivalent to calling [`get`](Self::get) for each key, but takes one to two thirds of the time. The gain is
    /// greatest when the store is much larger than the CPU caches.
    pub fn get_many(&self, keys: &[&[u8]], now: Moment, mut visit: impl FnMut(usize, Option<Hit>)) {
        for (batch, keys) in keys.chunks(BATCH_LEN).enumerate() {
            let mut found = [const { BatchLookup::Deferred }; BATCH_LEN];
            if self.reads_need_lock {
                self.prefetch(keys);
            } else if keys.len() > 1 {
                self.look_up_batch(keys, now, &mut found);
            }
            for (offset, (key, found)) in keys.iter().zip(found).enumerate() {
                let index = batch * BATCH_LEN + offset;
                match found {
                    BatchLookup::Miss => visit(index, None),
                    BatchLookup::Hit(entry) => visit(index, Some(Hit::new(entry))),
                    BatchLookup::Deferred => visit(index, self.get(key, now)),
                }
            }
        }
    }

    /// Starts to move the entries of `keys` into the CPU's cache, for a caller that will use them one by one.
    pub(crate) fn prefetch(&self, keys: &[&[u8]]) {
        for keys in keys.chunks(BATCH_LEN).filter(|keys| keys.len() > 1) {
            self.prefetch_batch(keys, &self.readers.enter_all());
        }
    }

    #[inline(always)]
    fn prefetch_batch(&self, keys: &[&[u8]], guard: &ShardReadGuard<'_>) -> [KeyHash; BATCH_LEN] {
        let mut hashes = [KeyHash::default(); BATCH_LEN];
        for (key, hash) in keys.iter().zip(&mut hashes) {
            *hash = self.hasher.hash(key);
            self.shard(*hash).prefetch_bucket(hash.locator());
        }
        for hash in &hashes[..keys.len()] {
            self.shard(*hash).pin(guard).prefetch_entries(hash.locator());
        }
        hashes
    }

    fn look_up_batch(&self, keys: &[&[u8]], now: Moment, found: &mut [BatchLookup; BATCH_LEN]) {
        let guard = self.readers.enter_all();
        let hashes = self.prefetch_batch(keys, &guard);
        for ((key, hash), found) in keys.iter().zip(hashes).zip(found) {
            *found = match self.shard(hash).pin(&guard).find(hash.locator(), key) {
                None => BatchLookup::Miss,
                Some(entry) if self.removal_reason(&entry, now).is_some() => BatchLookup::Deferred,
                Some(_) if self.simulation.samples(hash) => BatchLookup::Deferred,
                Some(entry) => BatchLookup::Hit(entry.clone_and_count_read()),
            };
        }
    }
}
