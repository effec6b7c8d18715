//! The in-memory cache, bounded in bytes.
//!
//! A [`MemoryStore`] maps keys to values and their [`Meta`]: slot, tier, version, load start and expiry times. It is
//! split into shards, each with its own lock. It has no background thread and no clock. Callers pass in `now`, and call
//! [`MemoryStore::sweep`] periodically to reclaim expired entries.
//!
//! The capacity covers the full cost of an entry: key, value, the value's [overhead](crate::Value::overhead) and the
//! store's bookkeeping.
//!
//! A lookup hashes the key once and neither allocates nor copies the value. With the default policy it takes no lock,
//! so readers wait neither for each other nor for writers. Only a tagged entry may need a read lock on its tags' marks.
//!
//! The store does not load values, track slot ownership or assign versions.
//!
//! # Examples
//!
//! ```
//! use larder_core::{
//!     Moment, Value, Version,
//!     placement::Slot,
//!     store::{Inserted, MemoryStore, Meta, StoreConfig, Tier},
//!     version::HybridTime,
//! };
//!
//! let store = MemoryStore::new(StoreConfig { capacity_bytes: 1 << 20, ..StoreConfig::default() });
//! let meta = Meta {
//!     slot: Slot::new(7).unwrap(),
//!     tier: Tier::Main,
//!     version: Version::ZERO,
//!     load_start: HybridTime::default(),
//!     fresh_until: Moment::from_nanos(1_000),
//!     keep_until: Moment::from_nanos(1_000),
//! };
//! assert_eq!(store.insert(b"user:42", Some(Value::from("Ada")), meta), Inserted::Stored);
//!
//! let hit = store.get(b"user:42", Moment::from_nanos(999)).unwrap();
//! assert_eq!(hit.bytes(), Some(&b"Ada"[..]));
//! assert!(store.get(b"user:42", Moment::from_nanos(1_000)).is_none());
//! ```

mod batch;
mod budget;
mod compression;
mod entry;
pub(crate) mod handoff;
mod hash;
mod index;
mod insert;
mod item;
pub(crate) mod items;
mod marks;
mod policy;
mod prefetch;
mod queue;
mod readers;
mod removal;
mod scan;
pub(crate) mod section;
mod shard;
mod simulation;
mod stats;
mod sync;
mod table;
#[cfg(test)]
mod tests;
pub(crate) mod value;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;

use self::value::Value;
pub use self::value::tag::{TAG_COUNT, TAGS_MAX, Tag, TagList, Tags};
use crate::{Moment, Version, types::HybridTime};
use budget::CapacityBudget;
use compression::Compression;
pub(crate) use entry::Entry;
pub(crate) use entry::HEAT_MAX;
pub(crate) use handoff::EvictionRank;
pub use handoff::Hottest;
use hash::{KeyHash, KeyHasher};
pub use item::{ConditionalInsert, Hit, Inserted, Meta, Tier};
pub(crate) use items::ItemTree;
use marks::StoreMarks;
pub(crate) use marks::{ImpliedTags, MarkReach, NAMES_PER_NUMBER_MAX};
pub use marks::{KeyTags, Mark};
use readers::Readers;
use removal::SweepPosition;
pub(crate) use removal::{PurgeCount, SweepTally};
pub(crate) use scan::SCAN_POSITION_BITS;
pub use shard::TOUCHED_BOUND;
use shard::{Garbage, LockedShard, RemovalListener, StoreShard};
use simulation::CapacitySimulation;
pub(crate) use simulation::{CAPACITY_HALVES, REAL_CAPACITY_INDEX, SimulatedMisses};
pub(crate) use stats::EvictionReason;
pub use stats::{Evictions, StoreStats, TierStats};

/// Enough shards per core that two cores rarely contend for the same one.
const SHARDS_PER_CORE: usize = 16;

/// Minimum shard size when the shard count is chosen automatically. An eviction policy needs a few thousand entries to
/// work well.
const SHARD_BYTES_MIN: u64 = 1 << 20;

/// Copies of popular keys that other nodes own may use at most `1 / HOT_SHARE` of the capacity. Few keys are worth
/// copying.
pub const HOT_SHARE: u64 = 8;

/// The eviction policy.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub enum Policy {
    /// Evicts the shard's least recently used entry.
    Lru,
    /// Adaptive S3-FIFO, which quickly evicts entries read only once. It usually has a better hit rate than LRU, and
    /// reads take no lock. Values that are put into a group without an origin can't be loaded again, so they are
    /// evicted in about the order of their last use.
    #[default]
    S3Fifo,
}

/// Configuration for a [`MemoryStore`].
#[derive(Clone, Copy, Debug)]
pub struct StoreConfig {
    /// Maximum total size of keys, values and bookkeeping, in bytes.
    pub capacity_bytes: u64,
    /// The eviction policy.
    pub policy: Policy,
    /// Number of shards, rounded up to a power of two. If `None`, it is derived from the core count and the capacity.
    pub shards: Option<usize>,
    /// Seed for key hashing. Use a random seed if keys are untrusted, so that an attacker cannot target one shard.
    pub hash_seed: u64,
}

impl Default for StoreConfig {
    /// Uses 256 MiB and the default policy.
    fn default() -> Self {
        Self { capacity_bytes: 256 << 20, policy: Policy::default(), shards: None, hash_seed: 0 }
    }
}

/// A sharded in-memory cache, bounded in bytes. See the [module documentation](self).
pub struct MemoryStore {
    shards: Box<[StoreShard]>,
    readers: Readers<Garbage>,
    hasher: KeyHasher,
    budget: CapacityBudget,
    marks: StoreMarks,
    simulation: CapacitySimulation,
    compression: Option<Box<Compression>>,
    /// True if the policy reorders entries on every read, so that readers must lock the shard.
    reads_need_lock: bool,
    /// Whether a shard takes even the little room that the others keep before it evicts.
    evicts_last: bool,
    sweep_position: Mutex<SweepPosition>,
    /// Whether a mark was raised since the last sweep began.
    has_new_marks: AtomicBool,
    /// The most entries that one step of a shard scan has visited. Reported in the statistics.
    walked_max: AtomicUsize,
    purges: AtomicUsize,
}

/// Whether a value can be loaded again, which decides how the default policy evicts it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Provenance {
    /// An origin has the value, or a caller has filled it in.
    Loaded,
    /// A client put the value into a group without an origin.
    Put,
}

impl MemoryStore {
    /// Creates an empty store.
    #[must_use]
    pub fn new(config: StoreConfig) -> Self {
        let StoreConfig { capacity_bytes, policy, shards, hash_seed } = config;
        let count = shards.unwrap_or_else(|| shard_count(capacity_bytes)).max(1).next_power_of_two();
        let hasher = KeyHasher::new(hash_seed);
        let shard = || StoreShard::new(policy, capacity_bytes / count as u64, hasher.clone());
        Self {
            shards: std::iter::repeat_with(shard).take(count).collect(),
            readers: Readers::default(),
            hasher,
            budget: CapacityBudget::new(capacity_bytes, count),
            marks: StoreMarks::default(),
            purges: AtomicUsize::new(0),
            simulation: CapacitySimulation::new(policy, capacity_bytes),
            compression: None,
            reads_need_lock: policy == Policy::Lru,
            evicts_last: false,
            sweep_position: Mutex::default(),
            has_new_marks: AtomicBool::new(false),
            walked_max: AtomicUsize::new(0),
        }
    }

    /// Makes the store simulate other capacities. The caller must report misses with
    /// [`simulate_miss`](Self::simulate_miss), because only it knows which keys belong here.
    pub(crate) fn simulating(self) -> Self {
        self.simulation.start();
        self
    }

    /// Makes the store remember expired values for [`last_version`](Self::last_version).
    pub(crate) fn remember_expired(&self) {
        (0..self.shards.len()).for_each(|shard_index| self.lock(shard_index).remember_expired(self.hasher.clone()));
    }

    /// Remembers a value that was removed as if it had expired, unless its key has another entry by now.
    pub(crate) fn remember_version(&self, hit: &Hit) {
        let hash = self.hasher.hash(hit.key());
        let mut shard = self.lock_for(hash);
        let is_replaced = shard.pinned_index().find(hash.locator(), hit.key()).is_some();
        if let Some(expired) = shard.expired().filter(|_| hit.has_value() && !is_replaced) {
            expired.remember(hit.entry());
        }
    }

    /// Returns the version of the key's main-tier entry, even if it has expired.
    pub(crate) fn last_version(&self, key: &[u8], now: Moment) -> Option<Version> {
        match self.peek(key, now) {
            Some(hit) => (hit.meta().tier == Tier::Main).then(|| hit.meta().version),
            None => self.expired_value(key).map(|expired| expired.version),
        }
    }

    /// Like [`last_version`](Self::last_version), but only if the entry had these bytes.
    pub(crate) fn version_of(&self, key: &[u8], bytes: Option<&[u8]>, now: Moment) -> Option<Version> {
        if let Some(hit) = self.peek(key, now) {
            let Meta { tier, version, .. } = hit.meta();
            return (tier == Tier::Main && hit.into_value().as_deref() == bytes).then_some(version);
        }
        let expired = self.expired_value(key)?;
        (expired.digest == self.hasher.hash(bytes?)).then_some(expired.version)
    }

    fn expired_value(&self, key: &[u8]) -> Option<shard::expired::ExpiredValue> {
        let hash = self.hasher.hash(key);
        self.lock_for(hash).expired()?.get(hash)
    }

    /// Reports a miss to the simulation. `timing` returns the time, and for how long an expired value is served.
    pub(crate) fn simulate_miss(&self, key: &[u8], timing: impl FnOnce() -> (Moment, Duration)) {
        let hash = self.hasher.hash(key);
        if self.simulation.samples(hash) {
            let (now, stale_window) = timing();
            self.simulation.record_miss(hash, now, stale_window, &self.marks);
        }
    }

    pub(crate) fn take_simulated_misses(&self) -> SimulatedMisses {
        self.simulation.take_misses()
    }

    #[inline]
    fn shard_index(&self, hash: KeyHash) -> usize {
        hash.shard(self.shards.len())
    }

    #[inline]
    fn shard(&self, hash: KeyHash) -> &StoreShard {
        &self.shards[self.shard_index(hash)]
    }

    #[inline]
    fn lock(&self, shard_index: usize) -> LockedShard<'_> {
        self.shards[shard_index].lock(shard_index, &self.readers, &self.budget)
    }

    #[inline]
    fn lock_for(&self, hash: KeyHash) -> LockedShard<'_> {
        self.lock(self.shard_index(hash))
    }

    /// Looks up `key` and records the access for the eviction policy. An expired or invalidated entry is removed and
    /// reported as a miss.
    #[inline]
    #[must_use]
    pub fn get(&self, key: &[u8], now: Moment) -> Option<Hit> {
        self.get_when(key, || now)
    }

    /// Like [`get`](Self::get), but reads the clock lazily, which can save the call for entries that never expire.
    /// `now` must not call the store.
    #[inline]
    #[must_use]
    pub fn get_when(&self, key: &[u8], now: impl FnOnce() -> Moment) -> Option<Hit> {
        let hash = self.hasher.hash(key);
        if self.reads_need_lock {
            return self.get_locked(hash, key, now());
        }
        let shard = self.shard(hash);
        shard.prefetch_bucket(hash.locator());
        let now = {
            let guard = self.readers.enter(self.shard_index(hash));
            let entry = shard.pin(&guard).find(hash.locator(), key)?;
            let now = if entry.keep_until() == Moment::NEVER { Moment::default() } else { now() };
            if self.removal_reason(&entry, now).is_none() {
                if self.simulation.samples(hash) {
                    self.simulation.record_hit(hash, &entry, now);
                }
                return Some(Hit::new(entry.clone_and_count_read()));
            }
            now
        };
        self.reclaim(hash, key, now);
        None
    }

    fn get_locked(&self, hash: KeyHash, key: &[u8], now: Moment) -> Option<Hit> {
        let mut shard = self.lock_for(hash);
        shard.advance_time(now);
        let entry = shard.pinned_index().find(hash.locator(), key)?.clone();
        if let Some(reason) = self.removal_reason(&entry, now) {
            shard.remove_entry(hash.locator(), &entry, Some(reason));
            return None;
        }
        shard.record_access(hash.locator(), &entry);
        drop(shard);
        if self.simulation.samples(hash) {
            self.simulation.record_hit(hash, &entry, now);
        }
        Some(Hit::new(entry))
    }

    /// Like [`get`](Self::get), but does not affect the eviction order.
    #[must_use]
    pub fn peek(&self, key: &[u8], now: Moment) -> Option<Hit> {
        let hash = self.hasher.hash(key);
        {
            let guard = self.readers.enter(self.shard_index(hash));
            let entry = self.shard(hash).pin(&guard).find(hash.locator(), key)?;
            if self.removal_reason(&entry, now).is_none() {
                return Some(Hit::new(entry.clone()));
            }
        }
        self.reclaim(hash, key, now);
        None
    }

    /// Returns why `entry` must no longer be served, or `None` if it is still live.
    #[inline(always)]
    fn removal_reason(&self, entry: &Entry, now: Moment) -> Option<EvictionReason> {
        if entry.keep_until() <= now {
            Some(EvictionReason::Expired)
        } else if self.marks.is_invalidated(entry) {
            Some(EvictionReason::Invalidated)
        } else {
            None
        }
    }

    /// Removes the key's entry if it is expired or invalidated. Checks again under the lock, because it may have been
    /// replaced.
    #[cold]
    fn reclaim(&self, hash: KeyHash, key: &[u8], now: Moment) {
        let mut shard = self.lock_for(hash);
        let Some(entry) = shard.pinned_index().find(hash.locator(), key).map(|entry| entry.clone()) else { return };
        if let Some(reason) = self.removal_reason(&entry, now) {
            shard.remove_entry(hash.locator(), &entry, Some(reason));
        }
    }

    /// Removes and returns the key's entry.
    pub fn remove(&self, key: &[u8]) -> Option<Hit> {
        let hash = self.hasher.hash(key);
        if self.simulation.samples(hash) {
            self.simulation.record_removal(hash);
        }
        let mut shard = self.lock_for(hash);
        shard.forget_expired(hash);
        shard.remove(hash.locator(), key, Some(EvictionReason::Invalidated)).map(Hit::new)
    }

    /// Removes the key's entry if `predicate` returns true for it, and returns whether it was removed. `predicate` runs
    /// under the shard lock and must not call the store.
    pub fn remove_if(&self, key: &[u8], predicate: impl FnOnce(&Hit) -> bool) -> bool {
        let hash = self.hasher.hash(key);
        let mut shard = self.lock_for(hash);
        shard.forget_expired(hash);
        let is_match =
            shard.pinned_index().find(hash.locator(), key).is_some_and(|entry| predicate(&Hit::new(entry.clone())));
        is_match && shard.remove(hash.locator(), key, Some(EvictionReason::Invalidated)).is_some()
    }

    /// Removes the key's entry unless it is newer than `version`. Returns whether it was removed.
    pub fn remove_up_to(&self, key: &[u8], version: Version) -> bool {
        self.remove_if(key, |hit| hit.meta().version <= version)
    }

    /// Invalidates the entries whose load started at or before `to`, even if they are inserted later. `mark` selects
    /// either all entries or those with one tag.
    ///
    /// Runs in constant time. The memory is reclaimed by later lookups and [sweeps](Self::sweep).
    ///
    /// # Errors
    ///
    /// Returns the mark's current timestamp if it is already at or above `to`.
    pub fn raise_mark(&self, mark: Mark, to: HybridTime) -> Result<(), HybridTime> {
        self.marks.raise(mark, to).inspect(|()| self.has_new_marks.store(true, Ordering::Release))
    }

    /// Returns whether a mark invalidates a value that is not stored here, and whose load started at `load_start`.
    pub(crate) fn is_invalidated(&self, key: &[u8], value: Option<&Value>, load_start: HybridTime) -> bool {
        self.is_invalidated_by(MarkReach::AlsoForgotten, key, value, load_start)
    }

    /// Like [`is_invalidated`](Self::is_invalidated), for the marks within `reach`.
    pub(crate) fn is_invalidated_by(
        &self,
        reach: MarkReach,
        key: &[u8],
        value: Option<&Value>,
        load_start: HybridTime,
    ) -> bool {
        self.marks.covers(value.map(Value::tag_list), load_start, reach)
            || self.marks.has_invalidated_section(key, load_start)
            || self.marks.has_invalidated_implied_tag(key, value.is_some(), load_start, reach)
    }

    /// Returns the time up to which the entries selected by `mark` are invalidated, or zero if they never were.
    #[must_use]
    pub fn mark(&self, mark: Mark) -> HybridTime {
        self.marks.get(mark)
    }

    /// Returns whether raising `mark` to `to` would change nothing.
    pub(crate) fn has_mark(&self, mark: Mark, to: HybridTime) -> bool {
        self.marks.contains(mark, to)
    }

    /// Returns the raised marks of all names that `number`, a tag without a fingerprint, stands for.
    pub(crate) fn marks_under(&self, number: Tag) -> Vec<(Mark, HybridTime)> {
        self.marks.list(number)
    }

    /// Reports each value that leaves the main tier to `listener` from now on, unless it is overwritten.
    pub(crate) fn listen(&self, listener: impl Fn(&[u8], EvictionReason) + Send + Sync + 'static) {
        let listener: RemovalListener = Arc::new(listener);
        (0..self.shards.len()).for_each(|shard_index| self.lock(shard_index).add_listener(listener.clone()));
    }

    /// Returns the store's current size and eviction counts.
    #[must_use]
    pub fn stats(&self) -> StoreStats {
        let touched_max = self.walked_max.load(Ordering::Relaxed) as u64;
        let mut sum = StoreStats { capacity_bytes: self.budget.capacity(), touched_max, ..StoreStats::default() };
        for shard_index in 0..self.shards.len() {
            sum += self.lock(shard_index).stats();
        }
        sum
    }
}

impl std::fmt::Debug for MemoryStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").field("shards", &self.shards.len()).field("stats", &self.stats()).finish()
    }
}

fn shard_count(capacity_bytes: u64) -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let shards_max = usize::try_from(capacity_bytes / SHARD_BYTES_MIN).unwrap_or(usize::MAX);
    // Round down so that no shard is smaller than `SHARD_BYTES_MIN`.
    let fit = if shards_max == 0 { 1 } else { 1 << shards_max.ilog2() };
    fit.min((cores * SHARDS_PER_CORE).next_power_of_two())
}
