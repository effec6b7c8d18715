//! [`StoreStats`]: a store's size and eviction counts.

use std::ops::{Add, AddAssign, Index, IndexMut};

use super::Tier;

/// A store's size and eviction counts, summed over its shards.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct StoreStats {
    /// The limit on [`bytes`](Self::bytes).
    pub capacity_bytes: u64,
    /// Statistics for entries that this node owns.
    pub main: TierStats,
    /// Statistics for entries whose keys another node owns.
    pub hot: TierStats,
    /// How many more bytes the values would take without compression.
    pub saved_bytes: u64,
    /// The largest number of entries touched so far while a shard was locked, or in one step of a lock-free walk.
    pub touched_max: u64,
}

impl StoreStats {
    /// Returns the bytes used by both tiers.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.main.bytes + self.hot.bytes
    }

    /// Returns the number of entries in both tiers.
    #[must_use]
    pub const fn items(&self) -> u64 {
        self.main.items + self.hot.items
    }
}

/// The size and eviction counts of one tier.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct TierStats {
    /// Bytes of keys, values and bookkeeping.
    pub bytes: u64,
    /// Number of entries.
    pub items: u64,
    /// Evicted entries, by reason.
    pub evictions: Evictions,
}

/// Why an entry was evicted. Overwriting a key does not count as an eviction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum EvictionReason {
    Capacity,
    Expired,
    Invalidated,
    Moved,
}

/// Eviction counts by reason.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Evictions {
    /// Entries evicted to make room.
    pub capacity: u64,
    /// Entries removed after their `keep_until` time.
    pub expired: u64,
    /// Entries invalidated by key, by a newer write or in bulk.
    pub invalidated: u64,
    /// Entries dropped because their slot moved to another node.
    pub moved: u64,
}

impl Evictions {
    pub(super) fn count(&mut self, reason: EvictionReason) {
        match reason {
            EvictionReason::Capacity => self.capacity += 1,
            EvictionReason::Expired => self.expired += 1,
            EvictionReason::Invalidated => self.invalidated += 1,
            EvictionReason::Moved => self.moved += 1,
        }
    }
}

impl Add for Evictions {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            capacity: self.capacity + other.capacity,
            expired: self.expired + other.expired,
            invalidated: self.invalidated + other.invalidated,
            moved: self.moved + other.moved,
        }
    }
}

impl AddAssign for TierStats {
    fn add_assign(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.items += other.items;
        self.evictions = self.evictions + other.evictions;
    }
}

impl AddAssign for StoreStats {
    fn add_assign(&mut self, other: Self) {
        self.capacity_bytes += other.capacity_bytes;
        self.main += other.main;
        self.hot += other.hot;
        self.saved_bytes += other.saved_bytes;
        self.touched_max = self.touched_max.max(other.touched_max);
    }
}

impl Index<Tier> for StoreStats {
    type Output = TierStats;

    fn index(&self, tier: Tier) -> &TierStats {
        match tier {
            Tier::Main => &self.main,
            Tier::Hot | Tier::StandIn => &self.hot,
        }
    }
}

impl IndexMut<Tier> for StoreStats {
    fn index_mut(&mut self, tier: Tier) -> &mut TierStats {
        match tier {
            Tier::Main => &mut self.main,
            Tier::Hot | Tier::StandIn => &mut self.hot,
        }
    }
}
