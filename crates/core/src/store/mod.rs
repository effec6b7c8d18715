//! The store: entries in memory, bounded in bytes.
//!
//! A [`MemoryStore`] maps keys to values with their [`Meta`]: slot, tier, version, when the load began, and until when the
//! value is fresh and kept. It is divided into shards, each with a lock of its own. It has no thread and no clock:
//! whoever calls hands in `now`, and calls [`MemoryStore::sweep`] from time to time, so that expired bytes come back without a
//! look-up.
//!
//! Its bound counts what an entry truly costs: key, value, the value's [overhead](crate::Value::overhead) and the store's
//! own bookkeeping.
//!
//! A look-up allocates nothing, hashes once, and hands out the value where it lies. Under the default policy it takes no
//! lock: readers wait neither for each other nor for writers.
//!
//! It does not load, does not know who owns a slot, and gives out no versions: it keeps what it is told to.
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
mod entry;
mod hash;
mod hottest;
mod index;
mod item;
mod marks;
mod policy;
mod prefetch;
mod queue;
mod readers;
mod shard;
mod stats;
mod sync;
mod table;
mod tag;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicUsize, Ordering};

use budget::CapacityBudget;
pub(crate) use entry::Entry;
use hash::{KeyHash, KeyHasher};
pub use hottest::Hottest;
use index::IndexCursor;
pub use item::{ConditionalInsert, Hit, Inserted, Meta, Tier};
pub use marks::Mark;
use marks::StoreMarks;
use parking_lot::Mutex;
use readers::Readers;
pub use shard::TOUCHED_BOUND;
use shard::{BULKY_COST, Garbage, LockedShard, StoreShard, TOUCHED_MAX};
use stats::EvictionReason;
pub use stats::{Evictions, StoreStats, TierStats};
pub use tag::{TAG_COUNT, TAGS_MAX, Tag, Tags};

use crate::{Moment, Value, Version, placement::Slot, version::HybridTime};

/// Shards a core: enough that two cores seldom want the same one.
const SHARDS_PER_CORE: usize = 16;

/// The fewest bytes of a shard, unless the number of shards was given: below some thousands of entries a policy sees too
/// little to choose well.
const SHARD_BYTES_MIN: u64 = 1 << 20;

/// Copies of what other nodes own get one part of so many of the capacity. Few keys are worth one, and those are asked for so often
/// that there is no doubt.
pub const HOT_SHARE: u64 = 8;

/// Which entries leave when room is needed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub enum Policy {
    /// The least recently used of the shard.
    Lru,
    /// An adaptive S3-FIFO: those read once leave soon, those read often stay. Mostly better, and its readers wait for
    /// nobody.
    #[default]
    S3Fifo,
}

/// How a [`MemoryStore`] is set up.
#[derive(Clone, Copy, Debug)]
pub struct StoreConfig {
    /// The bound on keys, values and bookkeeping together, in bytes.
    pub capacity_bytes: u64,
    /// Which entries leave when room is needed.
    pub policy: Policy,
    /// How many shards; rounded up to a power of two. `None`: from the cores and the capacity.
    pub shards: Option<usize>,
    /// Hashing depends on it. Where others choose the keys, take a random number, so that they can't fill one shard.
    pub hash_seed: u64,
}

impl Default for StoreConfig {
    /// 256 MiB under the default policy.
    fn default() -> Self {
        Self { capacity_bytes: 256 << 20, policy: Policy::default(), shards: None, hash_seed: 0 }
    }
}

/// A sharded map of keys to values, bounded in bytes; see the [module](self).
pub struct MemoryStore {
    shards: Box<[StoreShard]>,
    readers: Readers<Garbage>,
    hasher: KeyHasher,
    budget: CapacityBudget,
    marks: StoreMarks,
    /// The policy moves entries when they are read, so that readers need a shard's lock.
    reads_need_lock: bool,
    sweep_position: Mutex<SweepPosition>,
    /// The most entries that one step of a walk looked at.
    walked_max: AtomicUsize,
}

/// Where the next sweep goes on.
#[derive(Clone, Copy, Default)]
struct SweepPosition {
    shard: usize,
    cursor: IndexCursor,
}

/// What becomes of a key's present entry if the new one is too large.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnTooLarge {
    RemoveOld,
    KeepOld,
}

/// What a step through a shard came to.
struct RemovalStep {
    touched: usize,
    removed: usize,
    /// Where to go on, if it isn't through.
    next: Option<IndexCursor>,
}

impl MemoryStore {
    /// An empty store.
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
            reads_need_lock: policy == Policy::Lru,
            sweep_position: Mutex::default(),
            walked_max: AtomicUsize::new(0),
        }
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
        self.shards[shard_index].lock(shard_index, &self.readers)
    }

    #[inline]
    fn lock_for(&self, hash: KeyHash) -> LockedShard<'_> {
        self.lock(self.shard_index(hash))
    }

    /// What is kept for `key` beyond `now`. Counts as a use; an entry that is past its `keep_until`, or void by a mark,
    /// is reclaimed.
    #[inline]
    #[must_use]
    pub fn get(&self, key: &[u8], now: Moment) -> Option<Hit> {
        self.get_when(key, || now)
    }

    /// As [`get`](Self::get), for a caller that has to read a clock first: it is read only for an entry that has an end.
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
                return Some(Hit::new(entry.clone_and_touch()));
            }
            now
        };
        self.reclaim(hash, key, now);
        None
    }

    fn get_locked(&self, hash: KeyHash, key: &[u8], now: Moment) -> Option<Hit> {
        let mut shard = self.lock_for(hash);
        let entry = shard.pinned_index().find(hash.locator(), key)?.clone();
        if let Some(reason) = self.removal_reason(&entry, now) {
            shard.remove_entry(hash.locator(), &entry, Some(reason));
            return None;
        }
        shard.record_access(hash.locator(), &entry);
        Some(Hit::new(entry))
    }

    /// As [`get`](Self::get), but does not count as a use.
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

    /// Why the entry may not be handed out any more, if so.
    #[inline]
    fn removal_reason(&self, entry: &Entry, now: Moment) -> Option<EvictionReason> {
        if entry.keep_until() <= now {
            Some(EvictionReason::Expired)
        } else if self.marks.is_invalidated(entry) {
            Some(EvictionReason::Invalidated)
        } else {
            None
        }
    }

    /// Removes the key's entry, unless another took its place since.
    #[cold]
    fn reclaim(&self, hash: KeyHash, key: &[u8], now: Moment) {
        let mut shard = self.lock_for(hash);
        let Some(entry) = shard.pinned_index().find(hash.locator(), key).map(|entry| entry.clone()) else { return };
        if let Some(reason) = self.removal_reason(&entry, now) {
            shard.remove_entry(hash.locator(), &entry, Some(reason));
        }
    }

    /// Stores a value, or that there is none (`None`), in place of whatever is there for the key. Once the
    /// [mark](Self::raise_mark) of one of the value's tags is raised, the entry is void if its load began at or before it. A copy of what another node owns
    /// ([`Tier::Hot`]) only where copies leave room: they take an eighth of the capacity at most.
    #[expect(clippy::needless_pass_by_value, reason = "a caller hands its value over, whatever the store makes of it")]
    pub fn insert(&self, key: &[u8], value: Option<Value>, meta: Meta) -> Inserted {
        match self.insert_checked(key, value.as_ref(), &meta, None, |_| true, OnTooLarge::RemoveOld) {
            ConditionalInsert::TooLarge => Inserted::TooLarge,
            ConditionalInsert::Stored | ConditionalInsert::Refused(_) => Inserted::Stored,
        }
    }

    /// Stores as [`insert`](Self::insert) does if `predicate` agrees, who is shown what is kept for the key beyond `now`.
    /// Nothing can come in between: the judge is called under the lock of the key's shard, and must not call the store.
    #[expect(clippy::needless_pass_by_value, reason = "a caller hands its value over, whatever the store makes of it")]
    pub fn insert_if(
        &self,
        key: &[u8],
        value: Option<Value>,
        meta: Meta,
        now: Moment,
        predicate: impl FnOnce(Option<&Hit>) -> bool,
    ) -> ConditionalInsert {
        self.insert_checked(key, value.as_ref(), &meta, Some(now), predicate, OnTooLarge::KeepOld)
    }

    /// Stores unless a version as late or later is kept for the key beyond `now`. An earlier one is gone even if the value is
    /// too large.
    #[expect(clippy::needless_pass_by_value, reason = "a caller hands its value over, whatever the store makes of it")]
    pub fn insert_newer(&self, key: &[u8], value: Option<Value>, meta: Meta, now: Moment) -> ConditionalInsert {
        let is_newer = |current: Option<&Hit>| current.is_none_or(|hit| hit.meta().version < meta.version);
        // Nothing is to be evicted for a value that is refused then.
        if value.as_ref().is_some_and(|value| value.len() as u64 >= BULKY_COST / 2) {
            let current = self.peek(key, now);
            if !is_newer(current.as_ref()) {
                return ConditionalInsert::Refused(current);
            }
        }
        self.insert_checked(key, value.as_ref(), &meta, Some(now), is_newer, OnTooLarge::RemoveOld)
    }

    fn insert_checked(
        &self,
        key: &[u8],
        value: Option<&Value>,
        meta: &Meta,
        now: Option<Moment>,
        predicate: impl FnOnce(Option<&Hit>) -> bool,
        on_too_large: OnTooLarge,
    ) -> ConditionalInsert {
        let hash = self.hasher.hash(key);
        let locator = hash.locator();
        self.shard(hash).prefetch_bucket(locator);
        // The key's old entry, if there is one, is fetched while the new one is made.
        self.shard(hash).pin(&self.readers.enter(self.shard_index(hash))).prefetch_entries(locator);
        // Allocated and copied before the lock is taken.
        let entry = Entry::new(key, value, meta).map(|entry| (entry.cost(), entry));
        let entry = entry.filter(|&(cost, _)| cost <= self.budget.capacity());
        let cost = entry.as_ref().map_or(0, |&(cost, _)| cost);
        let mut shard = self.lock_for(hash);
        let too_large = |mut shard: LockedShard<'_>| {
            if on_too_large == OnTooLarge::RemoveOld {
                shard.remove(locator, key, None);
            }
            ConditionalInsert::TooLarge
        };
        let exceeds_hot_share = |shard: &LockedShard<'_>| {
            meta.tier == Tier::Hot && shard.stats().hot.bytes + cost > self.budget.share(self.shards.len()) / HOT_SHARE
        };
        let had_room = shard.fits(cost);
        // Before anything is evicted for it, and again as others came in between.
        let mut is_rejected = exceeds_hot_share(&shard);
        if !is_rejected && !had_room {
            shard = self.find_room(shard, hash, key, cost);
            is_rejected = exceeds_hot_share(&shard);
        }
        if is_rejected {
            return too_large(shard);
        }
        if let Some(now) = now {
            let current =
                shard.pinned_index().find(locator, key).filter(|entry| self.removal_reason(entry, now).is_none());
            let current = current.map(|entry| Hit::new(entry.clone()));
            if !predicate(current.as_ref()) {
                self.budget.rebalance(&mut shard, self.shards.len(), had_room);
                return ConditionalInsert::Refused(current);
            }
        }
        let stored = entry.is_some_and(|(cost, entry)| shard.insert(locator, entry, cost));
        self.budget.rebalance(&mut shard, self.shards.len(), had_room);
        if stored { ConditionalInsert::Stored } else { too_large(shard) }
    }

    /// Removes what is there for the key, and returns it.
    pub fn remove(&self, key: &[u8]) -> Option<Hit> {
        let hash = self.hasher.hash(key);
        let entry = self.lock_for(hash).remove(hash.locator(), key, Some(EvictionReason::Invalidated))?;
        Some(Hit::new(entry))
    }

    /// Removes what is there for the key if `predicate` agrees, and says whether it did. The judge is called under the lock
    /// of the key's shard, and must not call the store.
    pub fn remove_if(&self, key: &[u8], predicate: impl FnOnce(&Hit) -> bool) -> bool {
        let hash = self.hasher.hash(key);
        let mut shard = self.lock_for(hash);
        let is_match =
            shard.pinned_index().find(hash.locator(), key).is_some_and(|entry| predicate(&Hit::new(entry.clone())));
        is_match && shard.remove(hash.locator(), key, Some(EvictionReason::Invalidated)).is_some()
    }

    /// Removes what is there for the key if its version is at most this one, and says whether it did.
    pub fn remove_up_to(&self, key: &[u8], version: Version) -> bool {
        self.remove_if(key, |hit| hit.meta().version <= version)
    }

    /// Makes all entries void that the mark is for and whose load began at or before `to`, those still to be inserted
    /// too. Takes one step; the bytes come back when a look-up or a [sweep](Self::sweep) meets them.
    ///
    /// # Errors
    ///
    /// The present reading of the mark, if it is as high already.
    pub fn raise_mark(&self, mark: Mark, to: HybridTime) -> Result<(), HybridTime> {
        self.marks.raise(mark, to)
    }

    /// To what the mark was raised; zero if it never was.
    #[must_use]
    pub fn mark(&self, mark: Mark) -> HybridTime {
        self.marks.get(mark)
    }

    /// Removes all entries of the slots that `to_remove` names, and returns how many. Works in bounded steps and lets others
    /// in between; what is inserted meanwhile may stay.
    pub fn drop_slots(&self, to_remove: impl Fn(Slot) -> bool) -> usize {
        self.remove_matching(|entry| to_remove(entry.slot()).then_some(EvictionReason::Moved))
    }

    /// Removes all entries, in steps as [`drop_slots`](Self::drop_slots) does.
    pub fn clear(&self) {
        self.remove_matching(|_| Some(EvictionReason::Invalidated));
    }

    fn remove_matching(&self, reason: impl Fn(&Entry) -> Option<EvictionReason>) -> usize {
        let mut total_removed = 0;
        for shard_index in 0..self.shards.len() {
            let mut next = Some(IndexCursor::default());
            while let Some(from) = next {
                let step = self.remove_matching_step(shard_index, from, TOUCHED_MAX, &reason);
                total_removed += step.removed;
                next = step.next;
            }
        }
        total_removed
    }

    /// Looks at some entries of a shard and removes those for which there is a reason. It looks without the lock, and takes
    /// it for a few entries at a time.
    fn remove_matching_step(
        &self,
        shard_index: usize,
        from: IndexCursor,
        touched_max: usize,
        reason: impl Fn(&Entry) -> Option<EvictionReason>,
    ) -> RemovalStep {
        let mut to_remove = Vec::new();
        let (touched, next) = {
            let guard = self.readers.enter(shard_index);
            self.shards[shard_index].pin(&guard).walk(from, touched_max.min(TOUCHED_MAX), |entry| {
                if let Some(reason) = reason(&entry) {
                    to_remove.push((entry.clone(), reason));
                }
            })
        };
        self.count_walked(touched);
        let mut to_remove = &to_remove[..];
        let mut total_removed = 0;
        while !to_remove.is_empty() {
            let mut shard = self.lock(shard_index);
            let (processed, removed) = shard.remove_batch(to_remove);
            to_remove = &to_remove[processed..];
            total_removed += removed;
            self.budget.rebalance(&mut shard, self.shards.len(), true);
            // Whoever waits comes first, however fast the next few follow.
            shard.unlock_fair();
        }
        self.readers.reclaim();
        RemovalStep { touched, removed: total_removed, next }
    }

    fn count_walked(&self, touched: usize) {
        self.walked_max.fetch_max(touched, Ordering::Relaxed);
    }

    /// Looks at up to about `entries_max` entries, at least some hundreds, going on where the last call stopped, and
    /// removes those that are past their `keep_until` or void by a mark. Returns how many it removed. Others get in
    /// between; of two sweeps at once the second waits.
    pub fn sweep(&self, now: Moment, entries_max: usize) -> usize {
        let mut position = self.sweep_position.lock();
        let mut total_removed = 0;
        let mut remaining = entries_max;
        // Back to where it began, if that isn't a shard's beginning.
        let shards_max = self.shards.len() + usize::from(position.cursor != IndexCursor::default());
        let mut shards_done = 0;
        while remaining > 0 && shards_done < shards_max {
            let SweepPosition { shard, cursor } = *position;
            let step = self.remove_matching_step(shard, cursor, remaining, |entry| self.removal_reason(entry, now));
            total_removed += step.removed;
            remaining = remaining.saturating_sub(step.touched.max(1));
            *position = match step.next {
                Some(cursor) => SweepPosition { shard, cursor },
                None => {
                    shards_done += 1;
                    SweepPosition { shard: (shard + 1) % self.shards.len(), cursor: IndexCursor::default() }
                }
            };
        }
        total_removed
    }

    /// What the store holds and what left it.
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
    // Rounded down, so that no shard is smaller than the least.
    let fit = if shards_max == 0 { 1 } else { 1 << shards_max.ilog2() };
    fit.min((cores * SHARDS_PER_CORE).next_power_of_two())
}
