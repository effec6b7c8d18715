//! [`KeyHasher`]: hashes a key once. Different bits of the hash select the shard, table and bucket.

use std::hash::{BuildHasher, Hasher};

use foldhash::fast::FixedState;

/// A seeded hasher for keys.
#[derive(Clone)]
pub(super) struct KeyHasher(FixedState);

impl KeyHasher {
    pub(super) fn new(seed: u64) -> Self {
        Self(FixedState::with_seed(seed))
    }

    #[inline]
    pub(super) fn hash(&self, key: &[u8]) -> KeyHash {
        let mut hasher = self.0.build_hasher();
        hasher.write(key);
        KeyHash(hasher.finish())
    }
}

/// A key's hash. The lower 32 bits select the shard, and the upper 32 are the [`Locator`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct KeyHash(u64);

impl KeyHash {
    /// Returns the shard index. `count` must be a power of two.
    #[inline]
    pub(super) const fn shard(self, count: usize) -> usize {
        self.0 as u32 as usize & (count - 1)
    }

    /// Selects a share of `threshold / 2^32` of the keys, by the bits above those that select the shard.
    #[inline]
    pub(super) const fn is_below(self, threshold: u32) -> bool {
        (self.0 as u32) < threshold
    }

    #[inline]
    pub(super) const fn locator(self) -> Locator {
        let upper = (self.0 >> 32) as u32;
        Locator(if upper == 0 { 1 } else { upper })
    }
}

/// The 32 hash bits that locate a key within its shard. Never zero.
///
/// The upper bits select the table and bucket. The low bits serve as a fingerprint of the key: a bucket stores 8 of
/// them, and the table of recently evicted keys stores 12.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Locator(pub(super) u32);

impl Locator {
    /// Returns the one-byte fingerprint stored in a bucket. Zero is reserved for empty cells.
    #[inline]
    pub(super) const fn tag(self) -> u8 {
        let tag = self.0 as u8;
        if tag == 0 { 1 } else { tag }
    }
}
