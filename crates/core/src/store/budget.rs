//! Distributes the store's capacity among its shards.
//!
//! Large values fill the shards unevenly, so unused capacity is kept in a common pool. A shard takes from the pool before
//! it evicts, and returns what it no longer needs. For a value that would fill much of a shard, it next takes the little
//! room that other shards have kept, and then evicts a little from every shard.
//!
//! Invariant: shard limits + pool + bytes in transit between shards = capacity.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};

use super::{
    Entry, MemoryStore, Value,
    hash::KeyHash,
    shard::{BULKY_ENTRY_BYTES, LockedShard},
};

/// A value is large if it exceeds 1/N of the average shard capacity. All shards help to make room for a large value.
const LARGE_VALUE_DIVISOR: u64 = 8;

/// A shard takes 1/N of the average shard capacity from the pool at a time. It may also keep that much unused.
const SPARE_DIVISOR: u64 = 32;

pub(super) struct CapacityBudget {
    capacity: AtomicU64,
    /// The number of shards is two to this power.
    shard_bits: u32,
    /// Bytes not assigned to any shard.
    pool: AtomicU64,
    /// Serializes reservations across shards, so that two large inserts cannot each hold capacity that the other needs.
    reservation_lock: Mutex<()>,
}

impl CapacityBudget {
    pub(super) fn new(capacity: u64, shards: usize) -> Self {
        Self {
            capacity: AtomicU64::new(capacity),
            shard_bits: shards.ilog2(),
            pool: AtomicU64::new(capacity),
            reservation_lock: Mutex::new(()),
        }
    }

    pub(super) fn capacity(&self) -> u64 {
        self.capacity.load(Ordering::Relaxed)
    }

    /// Returns the average capacity of a shard.
    pub(super) fn share(&self) -> u64 {
        self.capacity() >> self.shard_bits
    }

    /// Moves a shard's spare capacity to the pool, where other shards can take it.
    #[inline]
    pub(super) fn rebalance(&self, shard: &mut LockedShard<'_>) {
        let spare = shard.unused().saturating_sub(self.share() / SPARE_DIVISOR);
        if spare > 0 {
            shard.set_limit(shard.limit() - spare);
            self.pool.fetch_add(spare, Ordering::Relaxed);
        }
    }

    fn begin_reservation(&self) -> CapacityReservation<'_> {
        CapacityReservation { budget: self, bytes: 0, _guard: self.reservation_lock.lock() }
    }

    /// Returns the bytes that are not assigned to any shard.
    pub(super) fn pool(&self) -> u64 {
        self.pool.load(Ordering::Relaxed)
    }

    /// Takes up to `bytes` from the pool and returns the amount taken.
    fn take_from_pool(&self, bytes: u64) -> u64 {
        let subtract = |pool: u64| (pool > 0).then(|| pool - pool.min(bytes));
        let pool = self.pool.try_update(Ordering::Relaxed, Ordering::Relaxed, subtract);
        pool.unwrap_or_else(|pool| pool).min(bytes)
    }
}

/// Capacity collected for one shard. Any remainder returns to the pool on drop.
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
    /// Makes the store use up even the room that each shard keeps before it evicts, which is slower once it is full.
    pub(crate) fn evicting_last(self, evicts_last: bool) -> Self {
        Self { evicts_last, ..self }
    }

    /// Returns whether the entry would fit into the capacity.
    pub(crate) fn can_hold(&self, key: &[u8], value: &Value) -> bool {
        Entry::cost_max(key, value) <= self.budget.capacity()
    }

    /// Makes room for an entry that exceeds its shard's limit, possibly releasing the lock in between. For entries
    /// below [`BULKY_ENTRY_BYTES`], eviction may be left to the insert itself. Also returns whether it evicted in the
    /// insert's place. That excludes a large entry, which would overflow the policy's queue for newcomers.
    #[inline(never)]
    pub(super) fn find_room<'a>(
        &'a self,
        mut shard: LockedShard<'a>,
        hash: KeyHash,
        key: &[u8],
        cost: u64,
    ) -> (LockedShard<'a>, bool) {
        let share = self.budget.share();
        let is_large = cost > share / LARGE_VALUE_DIVISOR;
        if !is_large {
            let taken = self.budget.take_from_pool(cost.max(share / SPARE_DIVISOR));
            shard.set_limit(shard.limit() + taken);
        }
        if self.evicts_last && !shard.fits(cost) {
            drop(shard);
            return (self.reserve_across_shards(hash, key, cost), false);
        }
        if !is_large && cost < BULKY_ENTRY_BYTES && cost <= shard.limit() {
            return (shard, false);
        }
        let mut has_evicted = false;
        // Recompute each time: other threads may use the space, and the key's old entry may be evicted.
        loop {
            let shortfall = shard.shortfall(hash.locator(), key, cost);
            if shortfall == 0 {
                return (shard, has_evicted);
            }
            if is_large || cost > shard.limit() {
                drop(shard);
                return (self.reserve_across_shards(hash, key, cost), false);
            }
            has_evicted = true;
            let unused = shard.unused();
            if !shard.make_room(unused + shortfall) {
                shard.bump();
                // Another thread may have moved the room that was freed so far to the pool.
                let taken = self.budget.take_from_pool(cost);
                shard.set_limit(shard.limit() + taken);
            }
        }
    }

    /// Makes room for a large entry by taking capacity from all shards.
    #[cold]
    fn reserve_across_shards(&self, hash: KeyHash, key: &[u8], cost: u64) -> LockedShard<'_> {
        let mut reserved = self.budget.begin_reservation();
        loop {
            let mut shard = self.lock_for(hash);
            if cost > self.budget.capacity() {
                // The capacity was reduced after the caller checked it.
                return shard;
            }
            // While the shard was unlocked, other threads may have filled it or returned its spare capacity.
            let shortfall = shard.shortfall(hash.locator(), key, cost);
            if shortfall <= reserved.bytes {
                shard.set_limit(shard.limit() + shortfall);
                reserved.bytes -= shortfall;
                return shard;
            }
            drop(shard);
            self.reserve_capacity_up_to(shortfall, &mut reserved, self.shard_index(hash));
        }
    }

    fn reserve_capacity_up_to(&self, bytes: u64, reserved: &mut CapacityReservation<'_>, shard_index: usize) {
        // Take proportionally, so that no shard has to evict while others still have room.
        self.take_from_shards(bytes, reserved, shard_index, |shard| shard.unused(), take_unused);
        self.take_from_shards(bytes, reserved, shard_index, |shard| shard.limit(), take_by_evicting);
    }

    /// Takes capacity from the pool and then from each shard, visiting shard `shard_index` last, until `bytes` are
    /// reserved. Each shard is asked for an amount proportional to its `weight`, and `take` returns how much it gave up.
    fn take_from_shards(
        &self,
        bytes: u64,
        reserved: &mut CapacityReservation<'_>,
        shard_index: usize,
        weight: impl Fn(&LockedShard<'_>) -> u64,
        take: impl Fn(&mut LockedShard<'_>, u64) -> u64,
    ) {
        let count = self.shards.len();
        reserved.bytes += self.budget.take_from_pool(bytes.saturating_sub(reserved.bytes));
        let missing = bytes.saturating_sub(reserved.bytes);
        if missing == 0 {
            return;
        }
        let total_weight: u64 = (0..count).map(|shard_index| weight(&self.lock(shard_index))).sum();
        for shard_index in (1..=count).map(|next| (shard_index + next) % count) {
            let mut shard = self.lock(shard_index);
            let part = (u128::from(missing) * u128::from(weight(&shard))).div_ceil(u128::from(total_weight.max(1)));
            reserved.bytes += take(&mut shard, part as u64);
            if reserved.bytes >= bytes {
                break;
            }
        }
    }

    /// Changes the capacity. Entries that no longer fit are evicted in bounded steps, so other operations can continue.
    pub fn set_capacity(&self, capacity_bytes: u64) {
        let mut reserved = self.budget.begin_reservation();
        let before = self.budget.capacity();
        let surplus = before.saturating_sub(capacity_bytes);
        // A shard that has evicted a large value has only its newest entries left, and would lose one in every call.
        let spared_below = (capacity_bytes >> self.budget.shard_bits) / 2;
        let weight = |shard: &LockedShard<'_>| if shard.limit() < spared_below { 0 } else { shard.limit() };
        while reserved.bytes < surplus {
            self.take_from_shards(surplus, &mut reserved, 0, |shard| shard.unused(), take_unused);
            self.take_from_shards(surplus, &mut reserved, 0, weight, take_by_evicting);
        }
        self.budget.capacity.store(capacity_bytes, Ordering::Relaxed);
        self.simulation.set_capacity(capacity_bytes);
        reserved.bytes = reserved.bytes + capacity_bytes.saturating_sub(before) - surplus;
        // The room that a shard may keep depends on the capacity.
        for shard_index in 0..self.shards.len() {
            self.budget.rebalance(&mut self.lock(shard_index));
        }
    }
}

/// Lowers the shard's limit by up to `bytes` without evicting, and returns by how much.
fn take_unused(shard: &mut LockedShard<'_>, bytes: u64) -> u64 {
    let taken = bytes.min(shard.unused());
    shard.set_limit(shard.limit() - taken);
    taken
}

/// Evicts until the shard has given up `bytes` or is empty, and returns how much it gave up. That includes any excess,
/// which spares other shards and later inserts from evicting.
fn take_by_evicting(shard: &mut LockedShard<'_>, bytes: u64) -> u64 {
    let mut taken = 0;
    loop {
        let is_done = shard.make_room(bytes.saturating_sub(taken));
        // Take the room before yielding the lock, or another thread would move it to the pool.
        taken += take_unused(shard, u64::MAX);
        if is_done {
            return taken;
        }
        shard.bump();
    }
}
