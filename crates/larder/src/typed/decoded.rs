//! [`DecodedValues`]: the decoded values of hot keys, kept beside the cache.
//!
//! A value is found by its key and version. The version comes from the cache, which alone decides what may be served,
//! so nothing here needs to be invalidated. The table is set-associative, like a CPU cache: a key can be in one of
//! [`WAYS`] places, and a value that was used since the last miss gets a second chance.

use std::{
    hash::BuildHasher,
    sync::atomic::{AtomicBool, Ordering},
};

use foldhash::fast::RandomState;
use larder_core::{Error, Key, Version};
use parking_lot::RwLock;

/// The places per set. Eight make it rare that hot keys compete, and their hashes fill half a cache line.
const WAYS: usize = 8;

/// The maximum for [`keep_decoded`](crate::GroupOfBuilder::keep_decoded). The empty table then takes 128 MiB.
pub(super) const DECODED_MAX: usize = 1 << 22;

/// `V::clone`, so that groups without kept values need no `V: Clone`.
pub(super) type CloneFn<V> = fn(&V) -> V;

pub(super) struct DecodedValues<V> {
    sets: Box<[RwLock<DecodedSet<V>>]>,
    hasher: RandomState,
    clone: CloneFn<V>,
}

struct DecodedSet<V> {
    /// Part of each key's hash, so that a lookup reads only the value that it wants.
    hashes: [u32; WAYS],
    ways: [Option<Box<DecodedValue<V>>>; WAYS],
    /// The place that the next miss considers.
    hand: usize,
}

struct DecodedValue<V> {
    key: Key,
    version: Version,
    is_used: AtomicBool,
    value: V,
}

impl<V> DecodedValues<V> {
    /// Creates a table for `len` values, rounded up to whole sets.
    pub(super) fn new(len: usize, clone: CloneFn<V>) -> Self {
        let set = || RwLock::new(DecodedSet { hashes: [0; WAYS], ways: [const { None }; WAYS], hand: 0 });
        Self {
            sets: std::iter::repeat_with(set).take(len.div_ceil(WAYS)).collect(),
            hasher: RandomState::default(),
            clone,
        }
    }

    /// Returns a clone of the kept value, or else calls `decode` and may keep the result.
    #[inline]
    pub(super) fn get_or_insert(
        &self,
        key: &[u8],
        version: Version,
        decode: impl FnOnce() -> Result<V, Error>,
    ) -> Result<V, Error> {
        let hash = self.hasher.hash_one(key);
        // Scale the upper half of the hash to the number of sets, which avoids a division.
        let (set, hash) = (&self.sets[(((hash >> 32) * self.sets.len() as u64) >> 32) as usize], hash as u32);
        if let Some((_, kept)) = set.read().find(hash, key).filter(|(_, kept)| kept.version == version) {
            // Write only if needed, so that readers keep sharing the cache line.
            if !kept.is_used.load(Ordering::Relaxed) {
                kept.is_used.store(true, Ordering::Relaxed);
            }
            return Ok((self.clone)(&kept.value));
        }
        let value = decode()?;
        // Keeping the value is optional, so do not wait for a busy set.
        let Some(mut set) = set.try_write() else { return Ok(value) };
        let Some(way) = set.find(hash, key).map(|(way, _)| way).or_else(|| set.free_way()) else { return Ok(value) };
        let kept =
            DecodedValue { key: Key::copy_from(key)?, version, is_used: true.into(), value: (self.clone)(&value) };
        set.hashes[way] = hash;
        let replaced = set.ways[way].replace(Box::new(kept));
        // Run the old value's destructor outside the lock.
        drop((set, replaced));
        Ok(value)
    }
}

impl<V> DecodedSet<V> {
    #[inline]
    fn find(&self, hash: u32, key: &[u8]) -> Option<(usize, &DecodedValue<V>)> {
        let mut candidates = (0..WAYS).filter(|way| self.hashes[*way] == hash);
        candidates.find_map(|way| Some((way, self.ways[way].as_deref().filter(|kept| kept.key.as_bytes() == key)?)))
    }

    /// Returns the place under the hand, unless its value was used since the hand last passed it.
    fn free_way(&mut self) -> Option<usize> {
        let way = self.hand;
        self.hand = (way + 1) % WAYS;
        let is_used = self.ways[way].as_ref().is_some_and(|kept| kept.is_used.swap(false, Ordering::Relaxed));
        (!is_used).then_some(way)
    }
}

#[cfg(test)]
mod tests {
    use larder_core::version::HybridTime;

    use super::*;

    /// Returns whether the value had to be decoded.
    fn decodes(table: &DecodedValues<u64>, key: &str, version: u64) -> bool {
        let (time, mut is_decoded) = (HybridTime::from_bits(version), false);
        let decode = || {
            is_decoded = true;
            Ok(version)
        };
        assert_eq!(table.get_or_insert(key.as_bytes(), Version::new(time, 1), decode).unwrap(), version);
        is_decoded
    }

    #[test]
    fn value_is_decoded_once_per_key_and_version() {
        let table = DecodedValues::new(WAYS, u64::clone);
        let calls = [("a", 1), ("a", 1), ("b", 1), ("a", 2), ("a", 2), ("a", 1)];
        assert_eq!(calls.map(|(key, version)| decodes(&table, key, version)), [true, false, true, true, false, true]);
    }

    #[test]
    fn scan_of_cold_keys_does_not_displace_a_hot_one() {
        let table = DecodedValues::new(WAYS, u64::clone);
        assert!(decodes(&table, "hot", 1));
        for cold in 0..1_000 {
            assert!(decodes(&table, &cold.to_string(), 1) && !decodes(&table, "hot", 1));
        }
        assert!((0..2 * WAYS + 1).any(|_| !decodes(&table, "new", 1)), "a key that becomes hot gets a place");
    }
}
