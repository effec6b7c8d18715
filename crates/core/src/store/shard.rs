//! [`StoreShard`]: an index, which readers see without a lock, and under a lock what changes it: its tables, a policy, and how
//! much it may hold.

use parking_lot::{Mutex, MutexGuard};

use super::{
    Policy as Choice, StoreStats,
    entry::{self, Entry},
    hash::{KeyHasher, Locator},
    index::{self, IndexWriter, OwnedBuckets, PinnedIndex, ShardIndex, TableRebuild},
    policy::{CANDIDATES_MAX, ShardPolicy},
    queue,
    readers::{Readers, ShardReadGuard},
    stats::EvictionReason,
    table::{self, TablePosition},
};

/// The entries that one holding of a shard's lock looks at, before it lets others in: some tens of microseconds, so that
/// nobody waits noticeably longer for the lock.
pub(super) const TOUCHED_MAX: usize = 256;

/// How many bytes of capacity share a slot of the index's directory: an eighth to a third of what the largest table holds
/// of entries of 100 bytes, so that few tables have to be divided, and few are all but empty.
const SLOT_BYTES: u64 = 48 << 10;

/// The most entries that are removed in one holding of the lock, when many are: to remove takes longer than to look.
const REMOVED_MAX: usize = 32;

/// The cost of an entry for which room is made beforehand, in steps: one below displaces so few that one step does.
pub(super) const BULKY_COST: u64 = 8 << 10;

/// The most entries that one holding of a shard's lock touches, or one step of a walk without it. No operation of a
/// [`Store`](super::Store) keeps others from a shard for longer; those that have to touch more let others in between.
///
/// It is what such a holding may touch before it looks whether that is enough; then one more entry, which may make two
/// chunks of a queue one and a table smaller; the victims of an entry for which no room was made beforehand, and those
/// looked at that were better than they; and a table that grows.
pub const TOUCHED_BOUND: usize = TOUCHED_MAX
    + (queue::MERGED_LEN_MAX + table::ITEMS_MAX)
    + (BULKY_COST as usize).div_ceil(entry::COST_MIN)
    + CANDIDATES_MAX
    + table::ITEMS_MAX;

/// Lines of its own, in pairs, as processors fetch them.
#[repr(align(128))]
struct CachePadded<T>(T);

pub(super) struct StoreShard {
    /// Apart from the lock: it seldom changes, and the lock often.
    index: CachePadded<ShardIndex>,
    state: CachePadded<Mutex<StoreShardState>>,
}

/// What the lock is for.
struct StoreShardState {
    stats: StoreStats,
    /// How many bytes it may hold.
    limit: u64,
    eviction: ShardPolicy,
    writer: IndexWriter,
}

/// What was taken out and waits to be freed.
pub(super) enum Garbage {
    #[expect(dead_code, reason = "kept to be dropped")]
    Entry(Entry),
    #[expect(dead_code, reason = "kept to be dropped")]
    Buckets(OwnedBuckets),
}

/// A shard whose lock is held.
pub(super) struct LockedShard<'a> {
    shard_index: usize,
    readers: &'a Readers<Garbage>,
    index: &'a ShardIndex,
    state: MutexGuard<'a, StoreShardState>,
}

impl StoreShard {
    pub(super) fn new(policy: Choice, limit: u64, hasher: KeyHasher) -> Self {
        let (index, writer) = index::new_index(usize::try_from(limit / SLOT_BYTES).unwrap_or(usize::MAX), hasher);
        let state = StoreShardState { stats: StoreStats::default(), limit, eviction: ShardPolicy::new(policy), writer };
        Self { index: CachePadded(index), state: CachePadded(Mutex::new(state)) }
    }

    /// Has the processor fetch what a look-up needs first.
    #[inline]
    pub(super) fn prefetch_bucket(&self, locator: Locator) {
        self.index.0.prefetch_bucket(locator);
    }

    /// The index, for who sits down to read this shard or all.
    #[inline]
    pub(super) const fn pin<'a>(&'a self, guard: &'a ShardReadGuard<'_>) -> PinnedIndex<'a> {
        self.index.0.pin(guard)
    }

    /// Waits for the lock.
    #[inline]
    pub(super) fn lock<'a>(&'a self, shard_index: usize, readers: &'a Readers<Garbage>) -> LockedShard<'a> {
        LockedShard { shard_index, readers, index: &self.index.0, state: self.state.0.lock() }
    }
}

impl StoreShardState {
    fn fits(&self, bytes: u64) -> bool {
        self.stats.bytes() + bytes <= self.limit
    }
}

impl LockedShard<'_> {
    /// What is in the shard.
    #[inline]
    pub(super) fn pinned_index(&self) -> PinnedIndex<'_> {
        self.index.pin_locked(&self.state.writer)
    }

    pub(super) fn stats(&self) -> StoreStats {
        self.state.stats
    }

    /// How many bytes it may hold.
    pub(super) fn limit(&self) -> u64 {
        self.state.limit
    }

    pub(super) fn set_limit(&mut self, limit: u64) {
        self.state.limit = limit;
    }

    /// How many bytes more it may hold than it does.
    pub(super) fn unused(&self) -> u64 {
        self.state.limit.saturating_sub(self.state.stats.bytes())
    }

    /// Whether so many bytes more fit.
    #[inline]
    pub(super) fn fits(&self, bytes: u64) -> bool {
        self.state.fits(bytes)
    }

    /// How many bytes are missing for an entry of this key and cost, in place of the present one if there is one.
    pub(super) fn shortfall(&self, locator: Locator, key: &[u8], cost: u64) -> u64 {
        let old_cost = self.position_and_cost(locator, key).map_or(0, |(_, cost)| cost);
        (self.state.stats.bytes() + cost).saturating_sub(self.state.limit + old_cost)
    }

    /// Lets those in who wait for the lock.
    pub(super) fn bump(&mut self) {
        MutexGuard::bump(&mut self.state);
    }

    /// Hands the lock to whoever waits for it, however fast the caller comes back.
    pub(super) fn unlock_fair(self) {
        MutexGuard::unlock_fair(self.state);
    }

    /// Notes a use of an entry that the lock's holder found.
    pub(super) fn record_access(&mut self, locator: Locator, entry: &Entry) {
        let StoreShardState { eviction, writer, .. } = &mut *self.state;
        let moved = eviction.policy().record_access(locator, entry, self.index.pin_locked(writer));
        self.count_touched(1 + moved);
    }

    /// How hot an entry is, up to [`HEAT_MAX`](super::entry::HEAT_MAX).
    pub(super) fn heat(&self, entry: &Entry) -> u32 {
        self.state.eviction.heat(entry)
    }

    /// Evicts until so many bytes more fit, or enough was done for one holding of the lock; says whether they fit, or
    /// nothing is left to evict.
    pub(super) fn make_room(&mut self, bytes: u64) -> bool {
        let mut touched = 0;
        let done = self.evict(bytes, &mut touched, TOUCHED_MAX);
        self.count_touched(touched);
        done
    }

    fn evict(&mut self, bytes: u64, touched: &mut usize, touched_max: usize) -> bool {
        while !self.state.fits(bytes) {
            if *touched >= touched_max {
                return false;
            }
            let StoreShardState { eviction, writer, limit, .. } = &mut *self.state;
            let victim = eviction.policy().evict(self.index.pin_locked(writer), *limit, touched);
            let Some((locator, victim)) = victim.map(|(locator, entry)| (locator, entry.id())) else { break };
            let may_rebuild = *touched < TOUCHED_MAX;
            let removed = writer.remove_by(self.index, locator, may_rebuild, |other| other.id() == victim);
            *touched += self.finish_removal(removed, Some(EvictionReason::Capacity));
        }
        true
    }

    /// Stores the entry in place of another of its key, evicting what it takes; false if it doesn't fit. For one of
    /// [`BULKY_COST`] or more, room should have been made.
    pub(super) fn insert(&mut self, locator: Locator, entry: Entry, cost: u64) -> bool {
        let tier = entry.tier();
        if cost > self.state.limit {
            return false;
        }
        let mut touched = 1;
        let mut position = None;
        if let Some((old_position, old_cost)) = self.position_and_cost(locator, entry.key()) {
            // Most replace one of the same size.
            let extra_bytes = cost.saturating_sub(old_cost);
            position = Some(old_position);
            if !self.state.fits(extra_bytes) {
                self.evict(extra_bytes, &mut touched, usize::MAX);
                // It may be among the evicted.
                position = self.position_and_cost(locator, entry.key()).map(|(position, _)| position);
            }
        }
        match position {
            Some(position) => touched += self.replace(locator, position, entry),
            None => {
                let fits = self.state.fits(cost);
                self.evict(cost, &mut touched, usize::MAX);
                let Some(moved) = self.add(locator, &entry, fits) else { return false };
                touched += moved;
            }
        }
        let tier = &mut self.state.stats[tier];
        tier.bytes += cost;
        tier.items += 1;
        self.count_touched(touched);
        true
    }

    /// Where the key's entry is, and what it costs.
    fn position_and_cost(&self, locator: Locator, key: &[u8]) -> Option<(TablePosition, u64)> {
        self.pinned_index()
            .find_at(locator, |entry| entry.has_key(key))
            .map(|(position, entry)| (position, entry.cost()))
    }

    /// Puts the entry where another of its key is; says how many entries had to be told a new place.
    fn replace(&mut self, locator: Locator, position: TablePosition, entry: Entry) -> usize {
        let StoreShardState { eviction, writer, .. } = &mut *self.state;
        let index = self.index.pin_locked(writer);
        let moved =
            index.entry_at(locator, position).map_or(0, |old| eviction.policy().replace(locator, &old, &entry, index));
        if let Some(old) = writer.swap(self.index, locator, position, entry) {
            self.retire_entry(old, None);
        }
        moved
    }

    /// Adds an entry of a new key; says how many others had to move, or `None` if it can't be added.
    fn add(&mut self, locator: Locator, entry: &Entry, fits: bool) -> Option<usize> {
        let StoreShardState { eviction, writer, limit, .. } = &mut *self.state;
        let rebuilt = writer.insert(self.index, locator, entry.clone()).ok()?;
        eviction.policy().admit(locator, entry, self.index.pin_locked(writer), *limit, fits);
        Some(self.retire_buckets(rebuilt))
    }

    /// Removes the key's entry, counting it as gone for this reason.
    pub(super) fn remove(&mut self, locator: Locator, key: &[u8], reason: Option<EvictionReason>) -> Option<Entry> {
        let entry = self.pinned_index().find(locator, key)?.clone();
        self.remove_entry(locator, &entry, reason);
        Some(entry)
    }

    /// Removes the entry, if it is still there.
    pub(super) fn remove_entry(&mut self, locator: Locator, entry: &Entry, reason: Option<EvictionReason>) {
        let touched = self.unlink(locator, entry, reason);
        self.count_touched(touched.unwrap_or(1));
    }

    /// Removes the entry; says how many entries that touched, or `None` if it isn't there.
    fn unlink(&mut self, locator: Locator, entry: &Entry, reason: Option<EvictionReason>) -> Option<usize> {
        let StoreShardState { eviction, writer, .. } = &mut *self.state;
        let removed = writer.remove_by(self.index, locator, true, |other| other.id() == entry.id())?;
        let moved = eviction.policy().forget(entry, self.index.pin_locked(writer));
        Some(1 + moved + self.finish_removal(Some(removed), reason))
    }

    /// Removes those of the entries that are still there, as many as one holding of the lock is for; how many of them it
    /// came to, and how many were there.
    pub(super) fn remove_batch(&mut self, entries: &[(Entry, EvictionReason)]) -> (usize, usize) {
        let (mut processed, mut removed, mut touched) = (0, 0, 0);
        for (entry, reason) in entries.iter().take(REMOVED_MAX) {
            if touched >= TOUCHED_MAX {
                break;
            }
            let locator = self.state.writer.locate(entry);
            let done = self.unlink(locator, entry, Some(*reason));
            processed += 1;
            removed += usize::from(done.is_some());
            touched += done.unwrap_or(1);
        }
        self.count_touched(touched);
        (processed, removed)
    }

    /// Sees to what the tables gave up; says how many entries moved.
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
        let tier = &mut self.state.stats[entry.tier()];
        tier.bytes -= cost;
        tier.items -= 1;
        if let Some(reason) = reason {
            tier.evictions.count(reason);
        }
        self.readers.retire(Garbage::Entry(entry), cost as usize, self.shard_index);
    }

    fn count_touched(&mut self, touched: usize) {
        let max = &mut self.state.stats.touched_max;
        *max = (*max).max(touched as u64);
    }
}
