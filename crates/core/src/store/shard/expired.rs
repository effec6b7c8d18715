//! [`ExpiredVersions`]: lets a value that has expired keep its version if a reload finds the same bytes (V3).

use std::{collections::HashMap, mem};

use foldhash::fast::FixedState;

use crate::store::{
    Entry,
    hash::{KeyHash, KeyHasher},
};
use crate::{Version, placement::Slot};

/// A shard remembers one or two values for this many bytes of its capacity, which takes up to 4% on top of it.
const CAPACITY_PER_VALUE: u64 = 4 << 10;

/// The least that a small shard remembers.
const GENERATION_LEN_MIN: u64 = 224;

/// Bounds the time for which a purge or the table's growth holds the shard's lock.
const GENERATION_LEN_MAX: u64 = 14_336;

/// Longer values are not remembered, because they are hashed under the shard's lock.
const VALUE_LEN_MAX: usize = 1 << 20;

/// What remains of a value.
#[derive(Clone, Copy)]
pub(in crate::store) struct ExpiredValue {
    pub(in crate::store) version: Version,
    pub(in crate::store) digest: KeyHash,
    slot: Slot,
}

/// A shard's recently expired values, in two generations. When the newer one is full, the older one is dropped.
///
/// Whatever would have replaced or removed a value must make this table forget it, so that a key never returns to an
/// earlier version.
pub(in crate::store) struct ExpiredVersions {
    hasher: KeyHasher,
    generation_len: usize,
    newer: HashMap<KeyHash, ExpiredValue, FixedState>,
    older: HashMap<KeyHash, ExpiredValue, FixedState>,
}

impl ExpiredVersions {
    pub(in crate::store) fn new(hasher: KeyHasher, capacity: u64) -> Self {
        let generation_len = (capacity / CAPACITY_PER_VALUE).clamp(GENERATION_LEN_MIN, GENERATION_LEN_MAX) as usize;
        Self { hasher, generation_len, newer: HashMap::default(), older: HashMap::default() }
    }

    pub(in crate::store) fn remember(&mut self, entry: &Entry) {
        let plain = entry.clone().for_reader();
        if plain.value().len() > VALUE_LEN_MAX {
            return;
        }
        if self.newer.len() == self.generation_len {
            self.older = mem::take(&mut self.newer);
        }
        let value =
            ExpiredValue { version: entry.version(), digest: self.hasher.hash(plain.value()), slot: entry.slot() };
        self.newer.insert(self.hasher.hash(entry.key()), value);
    }

    pub(in crate::store) fn get(&self, key: KeyHash) -> Option<ExpiredValue> {
        self.newer.get(&key).or_else(|| self.older.get(&key)).copied()
    }

    pub(in crate::store) fn forget(&mut self, key: KeyHash) {
        self.newer.remove(&key);
        self.older.remove(&key);
    }

    pub(in crate::store) fn forget_slots(&mut self, is_dropped: impl Fn(Slot) -> bool) {
        self.newer.retain(|_, value| !is_dropped(value.slot));
        self.older.retain(|_, value| !is_dropped(value.slot));
    }
}
