//! [`StoreShard`]: one partition of the store. Its index is read without locking. A mutex protects index updates, the
//! eviction policy and the byte limit.

pub(super) mod expired;

use std::{panic::AssertUnwindSafe, sync::Arc};

use parking_lot::{Mutex, MutexGuard};

use self::expired::ExpiredVersions;
use super::{
    EvictionRank, Policy, StoreStats, Tier,
    budget::CapacityBudget,
    entry::{self, Entry},
    hash::{KeyHash, KeyHasher, Locator},
    index::{self, IndexWriter, OwnedBuckets, PinnedIndex, ShardIndex, TableRebuild},
    policy::{CANDIDATES_MAX, EvictionWork, ShardPolicy},
    queue,
    readers::{Readers, ShardReadGuard},
    removal::SweepAlarm,
    stats::EvictionReason,
    table::{self, TablePosition},
};
use crate::Moment;

/// Number of entries a long operation examines before it yields the shard lock. This takes tens of microseconds.
pub(super) const TOUCHED_MAX: usize = 256;

/// Bytes of capacity per initial directory slot. With 100-byte entries this fills a table only partly, so few tables
/// need splitting and few are nearly empty.
const BYTES_PER_DIRECTORY_SLOT: u64 = 48 << 10;

/// The most directory slots that a shard starts with, enough for 3 GiB. The directory doubles as a larger shard fills,
/// so a generous capacity costs little memory until it is used.
const INITIAL_DIRECTORY_SLOTS_MAX: u64 = 1 << 16;

/// Maximum entries removed per lock acquisition in a bulk removal. Removing an entry is slower than examining it.
const REMOVALS_PER_LOCK_MAX: usize = 32;

/// An entry of at least this many bytes may evict many others. The store makes room for it before the insert, in steps
/// that let other threads take the shard lock.
pub(super) const BULKY_ENTRY_BYTES: u64 = 8 << 10;

/// Upper bound on the entries touched while a shard is locked, or in one step of a lock-free walk.
/// [`MemoryStore`](super::MemoryStore) operations that touch more release the lock in between.
///
/// The terms are, in order:
///
/// - the work allowed before an operation checks whether to yield,
/// - one more removal, which may merge two queue chunks and shrink a table, or the fewer moves of a readmission,
/// - the entries evicted by an insert that did not make room in advance,
/// - the eviction candidates examined and spared,
/// - the growth of one table.
pub const TOUCHED_BOUND: usize = TOUCHED_MAX
    + (queue::MERGED_LEN_MAX + table::ITEMS_MAX)
    + (BULKY_ENTRY_BYTES as usize).div_ceil(entry::COST_MIN)
    + CANDIDATES_MAX
    + table::ITEMS_MAX;

/// Receives the key of a removed value. It runs under the shard's lock, so it must be short and must not call the
/// store.
pub(super) type RemovalListener = Arc<dyn Fn(&[u8], EvictionReason) + Send + Sync>;

/// Aligns a value to two cache lines to avoid false sharing, because CPUs fetch lines in pairs.
#[repr(align(128))]
struct CachePadded<T>(T);

pub(super) struct StoreShard {
    /// Kept off the mutex's cache line, which is written far more often.
    index: CachePadded<ShardIndex>,
    state: CachePadded<Mutex<StoreShardState>>,
    /// Every insert reads this, and few change it.
    pub(super) sweep_alarm: SweepAlarm,
}

/// The part of a shard that its mutex protects.
struct StoreShardState {
    stats: StoreStats,
    /// The shard's current capacity in bytes.
    limit: u64,
    eviction: ShardPolicy,
    writer: IndexWriter,
    /// The listeners have no state that the store relies on, so they do not affect unwind safety.
    listeners: AssertUnwindSafe<Vec<RemovalListener>>,
    /// `None` unless the values can be loaded again.
    expired: Option<Box<ExpiredVersions>>,
}

/// An object removed from a shard, to be freed once no reader can see it.
pub(super) enum Garbage {
    #[expect(dead_code, reason = "held only to defer its drop")]
    Entry(Entry),
    #[expect(dead_code, reason = "held only to defer its drop")]
    Buckets(OwnedBuckets),
}

/// A shard whose lock is held.
pub(super) struct LockedShard<'a> {
    shard_index: usize,
    readers: &'a Readers<Garbage>,
    budget: &'a CapacityBudget,
    index: &'a ShardIndex,
    state: MutexGuard<'a, StoreShardState>,
}

impl StoreShard {
    /// Creates a shard that has no capacity yet, with an index that suits `expected_bytes`.
    pub(super) fn new(policy: Policy, expected_bytes: u64, hasher: KeyHasher) -> Self {
        let slots = (expected_bytes / BYTES_PER_DIRECTORY_SLOT).min(INITIAL_DIRECTORY_SLOTS_MAX);
        let (index, writer) = index::new_index(slots as usize, hasher.clone());
        let state = StoreShardState {
            stats: StoreStats::default(),
            limit: 0,
            eviction: ShardPolicy::new(policy, hasher),
            writer,
            listeners: AssertUnwindSafe(Vec::new()),
            expired: None,
        };
        Self { index: CachePadded(index), state: CachePadded(Mutex::new(state)), sweep_alarm: SweepAlarm::new() }
    }

    /// Prefetches the first bucket that a lookup of `locator` will read.
    #[inline]
    pub(super) fn prefetch_bucket(&self, locator: Locator) {
        self.index.0.prefetch_bucket(locator);
    }

    /// Gives read access to the index without locking. The guard keeps entries from being freed, and must be for this
    /// shard.
    #[inline]
    pub(super) const fn pin<'a>(&'a self, guard: &'a ShardReadGuard<'_>) -> PinnedIndex<'a> {
        self.index.0.pin(guard)
    }

    #[inline]
    pub(super) fn lock<'a>(
        &'a self,
        shard_index: usize,
        readers: &'a Readers<Garbage>,
        budget: &'a CapacityBudget,
    ) -> LockedShard<'a> {
        LockedShard { shard_index, readers, budget, index: &self.index.0, state: self.state.0.lock() }
    }
}

impl StoreShardState {
    fn fits(&self, bytes: u64) -> bool {
        self.stats.bytes() + bytes <= self.limit
    }
}

impl LockedShard<'_> {
    /// Returns read access to the shard's index.
    #[inline]
    pub(super) fn pinned_index(&self) -> PinnedIndex<'_> {
        self.index.pin_locked(&self.state.writer)
    }

    pub(super) fn stats(&self) -> StoreStats {
        self.state.stats
    }

    /// Returns the shard's current capacity in bytes.
    pub(super) fn limit(&self) -> u64 {
        self.state.limit
    }

    pub(super) fn set_limit(&mut self, limit: u64) {
        self.state.limit = limit;
    }

    pub(super) fn add_listener(&mut self, listener: RemovalListener) {
        self.state.listeners.push(listener);
    }

    pub(super) fn remember_expired(&mut self, hasher: KeyHasher) {
        self.state.expired = Some(Box::new(ExpiredVersions::new(hasher, self.budget.share())));
    }

    pub(super) fn expired(&mut self) -> Option<&mut ExpiredVersions> {
        self.state.expired.as_deref_mut()
    }

    #[inline]
    pub(super) fn forget_expired(&mut self, key: KeyHash) {
        if let Some(expired) = self.expired() {
            expired.forget(key);
        }
    }

    /// Returns the shard's unused capacity in bytes.
    pub(super) fn unused(&self) -> u64 {
        self.state.limit.saturating_sub(self.state.stats.bytes())
    }

    /// Returns true if `bytes` more bytes fit without eviction.
    #[inline]
    pub(super) fn fits(&self, bytes: u64) -> bool {
        self.state.fits(bytes)
    }

    /// Returns how many more bytes are needed to store an entry of `cost`, allowing for the entry it would replace.
    pub(super) fn shortfall(&self, locator: Locator, key: &[u8], cost: u64) -> u64 {
        let old_cost = self.position_and_cost(locator, key).map_or(0, |(_, cost)| cost);
        (self.state.stats.bytes() + cost).saturating_sub(self.state.limit + old_cost)
    }

    /// Temporarily yields the lock to a waiting thread, if there is one.
    pub(super) fn bump(&mut self) {
        MutexGuard::bump(&mut self.state);
    }

    /// Hands the lock directly to a waiting thread, so that the caller cannot immediately retake it.
    pub(super) fn unlock_fair(self) {
        MutexGuard::unlock_fair(self.state);
    }

    /// Reports a read of `entry` to the eviction policy.
    pub(super) fn record_access(&mut self, locator: Locator, entry: &Entry) {
        let StoreShardState { eviction, writer, .. } = &mut *self.state;
        let moved = eviction.policy().record_access(locator, entry, self.index.pin_locked(writer));
        self.record_entries_touched(1 + moved);
    }

    /// Returns how popular the eviction policy considers the entry, from 0 to [`HEAT_MAX`](super::entry::HEAT_MAX).
    pub(super) fn heat(&self, entry: &Entry) -> u32 {
        self.state.eviction.heat(entry)
    }

    /// Tells the eviction policy the time of the reads and inserts that follow.
    #[inline]
    pub(super) fn advance_time(&mut self, now: Moment) {
        if let ShardPolicy::Lru(lru) = &mut self.state.eviction {
            lru.advance_time(now);
        }
    }

    pub(super) fn rank(&self, entry: &Entry) -> EvictionRank {
        self.state.eviction.rank(entry)
    }

    /// Returns whether the entry has been read recently. LRU can't tell a read from a write.
    pub(super) fn was_read(&self, entry: &Entry) -> bool {
        match self.rank(entry) {
            EvictionRank::Lru { .. } => self.heat(entry) == entry::HEAT_MAX,
            EvictionRank::S3Fifo { heat, .. } | EvictionRank::Put { heat, .. } => heat > 0,
        }
    }

    /// Moves the key's entry, if any, to the place in the order of eviction that `rank` describes.
    pub(super) fn restore_rank(&mut self, locator: Locator, key: &[u8], rank: EvictionRank) {
        let StoreShardState { eviction, writer, .. } = &mut *self.state;
        let index = self.index.pin_locked(writer);
        let moved = index.find(locator, key).map_or(0, |entry| eviction.policy().restore(locator, &entry, index, rank));
        self.record_entries_touched(1 + moved);
    }

    /// Evicts until `bytes` more bytes fit or the shard is empty. Returns false if it stopped early at the work limit.
    pub(super) fn make_room(&mut self, bytes: u64) -> bool {
        let mut work = EvictionWork::default();
        let done = self.evict(bytes, &mut work, TOUCHED_MAX);
        self.record_entries_touched(work.touched);
        done
    }

    fn evict(&mut self, bytes: u64, work: &mut EvictionWork, touched_max: usize) -> bool {
        while !self.state.fits(bytes) {
            if work.touched >= touched_max {
                return false;
            }
            let StoreShardState { eviction, writer, limit, .. } = &mut *self.state;
            let victim = eviction.policy().evict(self.index.pin_locked(writer), *limit, work);
            let Some((locator, victim)) = victim.map(|(locator, entry)| (locator, entry.id())) else { break };
            let may_rebuild = work.touched < TOUCHED_MAX;
            let removed = writer.remove_by(self.index, locator, may_rebuild, |other| other.id() == victim);
            work.touched += self.finish_removal(removed, Some(EvictionReason::Capacity));
        }
        true
    }

    /// Inserts or replaces an entry, evicting as needed. Returns false if it cannot fit.
    ///
    /// If `cost` is [`BULKY_ENTRY_BYTES`] or more, the caller should make room first, and say so in `has_evicted`.
    pub(super) fn insert(&mut self, locator: Locator, entry: Entry, cost: u64, has_evicted: bool) -> bool {
        let (tier, saved_len) = (entry.tier(), entry.saved_len());
        if cost > self.state.limit {
            return false;
        }
        let mut work = EvictionWork::default();
        let mut position = None;
        if let Some((old_position, old_cost)) = self.position_and_cost(locator, entry.key()) {
            // A replacement usually has the same size and needs no eviction.
            let extra_bytes = cost.saturating_sub(old_cost);
            position = Some(old_position);
            if !self.state.fits(extra_bytes) {
                self.evict(extra_bytes, &mut work, usize::MAX);
                // The old entry may have been evicted.
                position = self.position_and_cost(locator, entry.key()).map(|(position, _)| position);
            }
        }
        match position {
            Some(position) => work.touched += self.replace(locator, position, entry),
            None => {
                let fits = !has_evicted && self.state.fits(cost);
                self.evict(cost, &mut work, usize::MAX);
                let Some(moved) = self.add(locator, &entry, fits) else { return false };
                work.touched += moved;
            }
        }
        self.count_insert(tier, (cost, saved_len), 1 + work.touched);
        true
    }

    /// Replaces the entry that the caller has found at `position` under this lock. The new one must need no eviction.
    #[inline]
    pub(super) fn overwrite(&mut self, locator: Locator, position: TablePosition, entry: Entry, cost: u64) {
        let (tier, saved_len) = (entry.tier(), entry.saved_len());
        let moved = self.replace(locator, position, entry);
        self.count_insert(tier, (cost, saved_len), 1 + moved);
    }

    /// Puts `compressed` in the place of `plain`, if that is still there. This is neither a use nor a write.
    pub(super) fn substitute(&mut self, locator: Locator, plain: &Entry, compressed: Entry) {
        let (tier, cost, saved_len) = (compressed.tier(), compressed.cost(), compressed.saved_len());
        let found = self.pinned_index().find_at(locator, |entry| entry.id() == plain.id());
        let Some(position) = found.map(|(position, _)| position).filter(|_| cost < plain.cost()) else { return };
        compressed.set_policy_bits(plain.policy_bits());
        compressed.init_heat(plain.heat());
        self.state.eviction.note_shrunk(plain, plain.cost() - cost);
        if let Some(old) = self.state.writer.swap(self.index, locator, position, compressed) {
            self.retire_entry(old, None);
        }
        self.count_insert(tier, (cost, saved_len), 1);
        self.budget.rebalance(self);
    }

    #[inline]
    fn count_insert(&mut self, tier: Tier, (cost, saved_len): (u64, usize), touched: usize) {
        self.state.stats.saved_bytes += saved_len as u64;
        let tier = &mut self.state.stats[tier];
        tier.bytes += cost;
        tier.items += 1;
        self.record_entries_touched(touched);
    }

    /// Returns the table position and cost of the key's entry.
    fn position_and_cost(&self, locator: Locator, key: &[u8]) -> Option<(TablePosition, u64)> {
        self.pinned_index()
            .find_at(locator, |entry| entry.has_key(key))
            .map(|(position, entry)| (position, entry.cost()))
    }

    /// Replaces the key's existing entry. Returns how many other entries moved in the queues.
    fn replace(&mut self, locator: Locator, position: TablePosition, entry: Entry) -> usize {
        let StoreShardState { eviction, writer, .. } = &mut *self.state;
        let index = self.index.pin_locked(writer);
        let moved = index
            .entry_at(locator, position)
            .map_or(0, |old| eviction.policy().replace(locator, &old, &entry, index, self.budget.share()));
        if let Some(old) = writer.swap(self.index, locator, position, entry) {
            self.retire_entry(old, None);
        }
        moved
    }

    /// Adds an entry for a new key. Returns how many entries moved, or `None` if its table is full.
    fn add(&mut self, locator: Locator, entry: &Entry, fits: bool) -> Option<usize> {
        let StoreShardState { eviction, writer, limit, .. } = &mut *self.state;
        let rebuilt = writer.insert(self.index, locator, entry.clone()).ok()?;
        let moved = eviction.policy().admit(locator, entry, self.index.pin_locked(writer), *limit, fits);
        Some(moved + self.retire_buckets(rebuilt))
    }

    /// Removes the key's entry, and counts an eviction if `reason` is given.
    pub(super) fn remove(&mut self, locator: Locator, key: &[u8], reason: Option<EvictionReason>) -> Option<Entry> {
        let entry = self.pinned_index().find(locator, key)?.clone();
        self.remove_entry(locator, &entry, reason);
        Some(entry)
    }

    /// Removes the entry, if it is still there.
    pub(super) fn remove_entry(&mut self, locator: Locator, entry: &Entry, reason: Option<EvictionReason>) {
        let touched = self.unlink(locator, entry, reason);
        self.record_entries_touched(touched.unwrap_or(1));
    }

    /// Removes `entry` from the index and the policy, and offers its room to the other shards. Returns the number of
    /// entries touched, or `None` if it was not present.
    fn unlink(&mut self, locator: Locator, entry: &Entry, reason: Option<EvictionReason>) -> Option<usize> {
        let StoreShardState { eviction, writer, .. } = &mut *self.state;
        // The entry may have been compressed since the caller found it.
        let is_substitute =
            |other: &Entry| other.saved_len() > 0 && other.key() == entry.key() && other.meta() == entry.meta();
        let removed = writer.remove_by(self.index, locator, true, |it| it.id() == entry.id() || is_substitute(it))?;
        let moved = eviction.policy().forget(&removed.0, self.index.pin_locked(writer));
        let rebuilt = self.finish_removal(Some(removed), reason);
        self.budget.rebalance(self);
        Some(1 + moved + rebuilt)
    }

    /// Removes entries from the front of the list until the work limit is reached. Returns how many it processed and
    /// how many of those were still present.
    pub(super) fn remove_batch(&mut self, entries: &[(Entry, EvictionReason)]) -> (usize, usize) {
        let (mut processed, mut removed, mut touched) = (0, 0, 0);
        for (entry, reason) in entries.iter().take(REMOVALS_PER_LOCK_MAX) {
            if touched >= TOUCHED_MAX {
                break;
            }
            let locator = self.state.writer.locate(entry);
            let done = self.unlink(locator, entry, Some(*reason));
            processed += 1;
            removed += usize::from(done.is_some());
            touched += done.unwrap_or(1);
        }
        self.record_entries_touched(touched);
        (processed, removed)
    }

    /// Schedules a removed entry to be freed. If the removal shrank its table, does the same for the old buckets.
    /// Returns how many entries moved to the new table.
    fn finish_removal(&mut self, removed: Option<(Entry, TableRebuild)>, reason: Option<EvictionReason>) -> usize {
        let Some((entry, rebuilt)) = removed else { return 0 };
        self.retire_entry(entry, reason);
        self.retire_buckets(rebuilt)
    }

    fn retire_buckets(&mut self, TableRebuild { moved, old_buckets }: TableRebuild) -> usize {
        if let Some(buckets) = old_buckets {
            let bytes = buckets.bytes();
            self.readers.retire(Garbage::Buckets(buckets), bytes, self.shard_index);
        }
        moved
    }

    fn retire_entry(&mut self, entry: Entry, reason: Option<EvictionReason>) {
        let cost = entry.cost();
        self.state.stats.saved_bytes -= entry.saved_len() as u64;
        let tier = &mut self.state.stats[entry.tier()];
        tier.bytes -= cost;
        tier.items -= 1;
        if let Some(reason) = reason {
            tier.evictions.count(reason);
            let is_owned_value = || entry.tier() == Tier::Main && entry.has_value();
            if !self.state.listeners.is_empty() && is_owned_value() {
                self.state.listeners.iter().for_each(|listener| listener(entry.key(), reason));
            }
            if matches!(reason, EvictionReason::Expired)
                && is_owned_value()
                && let Some(expired) = self.expired()
            {
                expired.remember(&entry);
            }
        }
        self.readers.retire(Garbage::Entry(entry), cost as usize, self.shard_index);
    }

    fn record_entries_touched(&mut self, touched: usize) {
        let max = &mut self.state.stats.touched_max;
        *max = (*max).max(touched as u64);
    }
}
