//! How the shards share the store's capacity.
//!
//! Each may hold the same share at first. A shard that has no room for a value takes some from the pool, which is what no
//! shard may hold; only then does it evict. For a value that would fill much of one shard, what other shards don't use comes
//! next, and then values are evicted, a little in every shard instead of much in one. Whole values leave, often more than is
//! needed: the rest goes to the pool.
//!
//! What all shards may hold, the pool, and room that is on its way from one to another come to the capacity, always.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};

use super::{
    MemoryStore,
    hash::KeyHash,
    shard::{BULKY_COST, LockedShard},
};

/// A value that takes more than this part of a shard's share is made room for in all shards.
const LARGE_VALUE_DIVISOR: u64 = 8;

/// The part of its share that a shard takes from the pool at a time, and may leave unused once there was no room in it.
const SPARE_DIVISOR: u64 = 32;

pub(super) struct CapacityBudget {
    capacity: AtomicU64,
    /// What no shard may hold at present.
    pool: AtomicU64,
    /// Held while room is gathered from several shards, so that two large values don't wait for each other's.
    reservation_lock: Mutex<()>,
}

impl CapacityBudget {
    pub(super) fn new(capacity: u64, shards: usize) -> Self {
        let pool = AtomicU64::new(capacity % shards as u64);
        Self { capacity: AtomicU64::new(capacity), pool, reservation_lock: Mutex::new(()) }
    }

    pub(super) fn capacity(&self) -> u64 {
        self.capacity.load(Ordering::Relaxed)
    }

    pub(super) fn share(&self, shards: usize) -> u64 {
        self.capacity() / shards as u64
    }

    /// Sees to it that a shard leaves little unused while others may have no room. One that has its share, and `had_room`, is
    /// left alone.
    #[inline]
    pub(super) fn rebalance(&self, shard: &mut LockedShard<'_>, shards: usize, had_room: bool) {
        let share = self.share(shards);
        if !had_room || shard.limit() != share {
            self.return_spare(shard, share);
        }
    }

    #[inline(never)]
    fn return_spare(&self, shard: &mut LockedShard<'_>, share: u64) {
        let spare = shard.unused().saturating_sub(share / SPARE_DIVISOR);
        if spare > 0 {
            shard.set_limit(shard.limit() - spare);
            self.pool.fetch_add(spare, Ordering::Relaxed);
        }
    }

    fn begin_reservation(&self) -> CapacityReservation<'_> {
        CapacityReservation { budget: self, bytes: 0, _guard: self.reservation_lock.lock() }
    }

    #[cfg(test)]
    pub(super) fn pool(&self) -> u64 {
        self.pool.load(Ordering::Relaxed)
    }

    /// Takes so many bytes out of the pool, or as many as there are.
    fn take_from_pool(&self, bytes: u64) -> u64 {
        let subtract = |pool: u64| (pool > 0).then(|| pool - pool.min(bytes));
        let pool = self.pool.fetch_update(Ordering::Relaxed, Ordering::Relaxed, subtract);
        pool.unwrap_or_else(|pool| pool).min(bytes)
    }
}

/// Room on its way to the shard that needs it. What is left of it goes to the pool.
struct CapacityReservation<'a> {
    budget: &'a CapacityBudget,
    bytes: u64,
    _guard: MutexGuard<'a, ()>,
}

impl Drop for CapacityReservation<'_> {
    fn drop(&mut self) {
        self.budget.pool.fetch_add(self.bytes, Ordering::Relaxed);
    }
}

impl MemoryStore {
    /// Finds room in a full shard for an entry of this key and cost, letting others in between. For one that is smaller than
    /// [`BULKY_COST`], the shard may be left to evict some itself.
    #[inline(never)]
    pub(super) fn find_room<'a>(
        &'a self,
        mut shard: LockedShard<'a>,
        hash: KeyHash,
        key: &[u8],
        cost: u64,
    ) -> LockedShard<'a> {
        let share = self.budget.share(self.shards.len());
        let is_large = cost > share / LARGE_VALUE_DIVISOR;
        if !is_large {
            let taken = self.budget.take_from_pool(cost.max(share / SPARE_DIVISOR));
            shard.set_limit(shard.limit() + taken);
        }
        if !is_large && cost < BULKY_COST && cost <= shard.limit() {
            return shard;
        }
        // Others may come in between, and the present entry of the key may go.
        loop {
            let shortfall = shard.shortfall(hash.locator(), key, cost);
            if shortfall == 0 {
                return shard;
            }
            if is_large || cost > shard.limit() {
                drop(shard);
                return self.reserve_across_shards(hash, key, cost);
            }
            let unused = shard.unused();
            if !shard.make_room(unused + shortfall) {
                shard.bump();
            }
        }
    }

    /// Finds room for an entry that one shard has none for, or would have to evict much of what it holds.
    #[cold]
    fn reserve_across_shards(&self, hash: KeyHash, key: &[u8], cost: u64) -> LockedShard<'_> {
        let mut reserved = self.budget.begin_reservation();
        loop {
            let mut shard = self.lock_for(hash);
            if cost > self.budget.capacity() {
                // It was made smaller since the caller looked.
                return shard;
            }
            // While the shard was left to others, they may have filled it, or given back what it had too much.
            let shortfall = shard.shortfall(hash.locator(), key, cost);
            if shortfall <= reserved.bytes {
                shard.set_limit(shard.limit() + shortfall);
                reserved.bytes -= shortfall;
                return shard;
            }
            drop(shard);
            self.reserve_up_to(shortfall, &mut reserved, self.shard_index(hash));
        }
    }

    fn reserve_up_to(&self, bytes: u64, reserved: &mut CapacityReservation<'_>, shard_index: usize) {
        reserved.bytes += self.budget.take_from_pool(bytes - reserved.bytes);
        // All give in proportion, so that none has to evict soon while others have room.
        self.take_from_shards(
            bytes,
            reserved,
            shard_index,
            |shard| shard.unused(),
            |shard, part| part.min(shard.unused()),
        );
        self.take_from_shards(
            bytes,
            reserved,
            shard_index,
            |shard| shard.limit(),
            |shard, part| {
                make_room(shard, part);
                // Whole values went: what is too much is for the next value that needs room, and the other shards may keep theirs.
                shard.unused()
            },
        );
    }

    /// Goes through the shards, this one last, until so many bytes are gathered. Each shard's part is by its `weight`; `give`
    /// says what it can do without.
    fn take_from_shards(
        &self,
        bytes: u64,
        reserved: &mut CapacityReservation<'_>,
        shard_index: usize,
        weight: impl Fn(&LockedShard<'_>) -> u64,
        give: impl Fn(&mut LockedShard<'_>, u64) -> u64,
    ) {
        let count = self.shards.len();
        let missing = bytes.saturating_sub(reserved.bytes);
        if missing == 0 {
            return;
        }
        let total_weight: u64 = (0..count).map(|shard_index| weight(&self.lock(shard_index))).sum();
        for shard_index in (1..=count).map(|next| (shard_index + next) % count) {
            let mut shard = self.lock(shard_index);
            let part = (u128::from(missing) * u128::from(weight(&shard))).div_ceil(u128::from(total_weight.max(1)));
            let given = give(&mut shard, part as u64);
            shard.set_limit(shard.limit() - given);
            reserved.bytes += given;
            if reserved.bytes >= bytes {
                break;
            }
        }
    }

    /// Changes the bound on bytes. Evicts in bounded steps what no longer fits, and lets others in between.
    pub fn set_capacity(&self, capacity_bytes: u64) {
        let mut reserved = self.budget.begin_reservation();
        let before = self.budget.capacity();
        let surplus = before.saturating_sub(capacity_bytes);
        while reserved.bytes < surplus {
            self.reserve_up_to(surplus, &mut reserved, 0);
        }
        self.budget.capacity.store(capacity_bytes, Ordering::Relaxed);
        reserved.bytes = reserved.bytes + capacity_bytes.saturating_sub(before) - surplus;
    }
}

/// Evicts until so many bytes more fit, letting others in between.
fn make_room(shard: &mut LockedShard<'_>, bytes: u64) {
    while !shard.make_room(bytes) {
        shard.bump();
    }
}
