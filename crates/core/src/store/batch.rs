//! Look-ups of many keys at once.
//!
//! A look-up waits for memory most of its time: for the bucket, then for the entry. For a batch, the buckets of all keys
//! are asked for first, then the entries that those name, and only then is each key looked up: the waits overlap.

use super::{Entry, Hit, MemoryStore, hash::KeyHash};
use crate::Moment;

/// Keys whose look-ups overlap: more than the memory requests that a core has under way at once, and few enough to keep
/// their entries on the stack.
const BATCH_LEN: usize = 16;

/// What one key of a batch came to.
enum BatchLookup {
    Miss,
    Hit(Entry),
    /// Its entry has to go, or readers need the lock: it is looked up alone.
    Deferred,
}

impl MemoryStore {
    /// What is kept for each of `keys` beyond `now`, shown with the key's index. Counts as a use of each, as
    /// [`get`](Self::get) does, but takes a third to two thirds of its time: the less of the store lies in the processor's
    /// caches, the less. `visit` is called in the order of the keys and may call the store.
    pub fn get_many(&self, keys: &[&[u8]], now: Moment, mut visit: impl FnMut(usize, Option<Hit>)) {
        for (batch, keys) in keys.chunks(BATCH_LEN).enumerate() {
            let mut found = [const { BatchLookup::Deferred }; BATCH_LEN];
            if !self.reads_need_lock && keys.len() > 1 {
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

    fn look_up_batch(&self, keys: &[&[u8]], now: Moment, found: &mut [BatchLookup; BATCH_LEN]) {
        let mut hashes = [KeyHash::default(); BATCH_LEN];
        for (key, hash) in keys.iter().zip(&mut hashes) {
            *hash = self.hasher.hash(key);
            self.shard(*hash).prefetch_bucket(hash.locator());
        }
        let guard = self.readers.enter_all();
        for hash in &hashes[..keys.len()] {
            self.shard(*hash).pin(&guard).prefetch_entries(hash.locator());
        }
        for ((key, hash), found) in keys.iter().zip(hashes).zip(found) {
            *found = match self.shard(hash).pin(&guard).find(hash.locator(), key) {
                None => BatchLookup::Miss,
                Some(entry) if self.removal_reason(&entry, now).is_some() => BatchLookup::Deferred,
                Some(entry) => BatchLookup::Hit(entry.clone_and_touch()),
            };
        }
    }
}
