//! [`CapacitySimulation`]: counts the misses that the store would have at other capacities.
//!
//! The eviction policy is not LRU, so reuse distances would not predict it. Instead, a fixed share of the keys, chosen
//! by hash, goes through [miniature stores](Miniature) whose capacities are scaled down by the same share (Waldspurger
//! et al., "Cache modeling and optimization using miniature simulations", ATC 2017). The share halves whenever too many
//! keys are tracked, as in fixed-size SHARDS (Waldspurger et al., FAST 2015).
//!
//! The miniatures model writes, expiry and invalidation, but not hot copies or `refresh_ahead`. This module counts only
//! misses, because a count of hits would depend heavily on whether the most popular key is in the sample. The group
//! knows the exact number of gets.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use foldhash::fast::FixedState;
use hashbrown::HashMap;
use parking_lot::Mutex;
use slab::Slab;

use super::{
    Entry, Policy, Tier,
    hash::KeyHash,
    marks::{MarkReach, StoreMarks},
    policy::{Miniature, is_put},
    value::tag::Tag,
};
use crate::{Moment, placement::Slot, types::HybridTime};

/// The simulated capacities, in halves of the real one.
pub(crate) const CAPACITY_HALVES: [u64; 4] = [1, 2, 4, 8];

/// The index of the real capacity in [`CAPACITY_HALVES`].
pub(crate) const REAL_CAPACITY_INDEX: usize = 1;

const MINIATURE_COUNT: usize = CAPACITY_HALVES.len();

/// At first one key in `2^SHIFT_MIN` is sampled. A sampled hit costs about half as much again as a plain one, so this
/// keeps the average below 1%.
const SHIFT_MIN: u32 = 6;

/// The sample stops shrinking here, where the hash has no more bits that do not also select the shard. It then stands
/// for 16 billion keys.
const SHIFT_MAX: u32 = 20;

/// The most keys that are tracked, in about 4 MiB. The miniature of the real capacity then has over a thousand.
const TRACKED_KEYS_MAX: usize = 15_000;

/// How many tracked keys one sweep checks for expiry. That matches the store's pace at the initial share of keys.
const SWEPT_KEYS_MAX: usize = 256;

/// The size of [`CapacitySimulation::saturated`]: one cache line.
const SATURATED_LEN: usize = 16;

pub(super) struct CapacitySimulation {
    /// A key is sampled if its hash is below this. Zero turns the simulation off.
    threshold: AtomicU32,
    /// Keys that every miniature has seen often enough since the last insert. Their hits skip the lock, so that
    /// threads do not contend for it if a very popular key is in the sample.
    saturated: Box<[AtomicU32; SATURATED_LEN]>,
    state: Box<Mutex<SimulationState>>,
}

/// The misses since they were last taken. Each sampled miss is weighted with the number of keys that it stands for.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct SimulatedMisses {
    /// The misses of each miniature.
    pub(crate) simulated: [u64; MINIATURE_COUNT],
    /// The real store's misses among the sampled keys.
    pub(crate) real: u64,
    /// The current weight of a sampled key.
    pub(crate) weight: u64,
    /// The number of keys in the miniature of the real capacity.
    pub(crate) sampled_keys: usize,
}

struct SimulationState {
    capacity_bytes: u64,
    shift: u32,
    numbers: HashMap<KeyHash, u32, FixedState>,
    /// The keys that at least one miniature holds.
    keys: Slab<TrackedKey>,
    miniatures: [Miniature; MINIATURE_COUNT],
    misses: SimulatedMisses,
    /// How long an expired value still counts as a hit.
    stale_window: Duration,
    sweep_position: usize,
    /// No key that the sweep has passed, or that was inserted since, expires before this time.
    next_expiry: Moment,
    /// Scratch space for the keys that one insert evicts.
    evicted: Vec<u32>,
}

/// What the miniatures share about a key. It describes the real store's latest entry.
struct TrackedKey {
    hash: KeyHash,
    slot: Slot,
    load_start: HybridTime,
    tags: Option<Box<[Tag]>>,
    /// When the real store missed the key, if it has not stored the key since.
    missed_at: Option<Moment>,
    /// How long the last loaded value was fresh, if known.
    ttl: Option<Duration>,
}

impl CapacitySimulation {
    /// Creates a simulation that is turned off.
    pub(super) fn new(policy: Policy, capacity_bytes: u64) -> Self {
        let state = SimulationState {
            capacity_bytes,
            shift: SHIFT_MIN,
            numbers: HashMap::default(),
            keys: Slab::new(),
            miniatures: CAPACITY_HALVES.map(|halves| Miniature::new(policy, limit(capacity_bytes, halves, SHIFT_MIN))),
            misses: SimulatedMisses::default(),
            stale_window: Duration::ZERO,
            sweep_position: 0,
            next_expiry: Moment::NEVER,
            evicted: Vec::new(),
        };
        Self { threshold: AtomicU32::new(0), saturated: Box::default(), state: Box::new(Mutex::new(state)) }
    }

    pub(super) fn start(&self) {
        self.threshold.store(threshold(self.state.lock().shift), Ordering::Relaxed);
    }

    /// Returns whether the key is in the sample. The methods that take a hash must be called only for such keys.
    #[inline]
    pub(super) fn samples(&self, hash: KeyHash) -> bool {
        hash.is_below(self.threshold.load(Ordering::Relaxed))
    }

    /// Records a hit in the real store. Never waits: if another thread holds the lock, the hit is not simulated.
    #[cold]
    #[inline(never)]
    pub(super) fn record_hit(&self, hash: KeyHash, entry: &Entry, now: Moment) {
        let locator = hash.locator().0;
        let saturated = &self.saturated[locator as usize % SATURATED_LEN];
        // A stale entry is followed by a miss or a refresh, which are recorded instead.
        if saturated.load(Ordering::Relaxed) == locator || entry.tier() != Tier::Main || entry.fresh_until() <= now {
            return;
        }
        let Some(mut state) = self.state.try_lock() else { return };
        let number = match state.numbers.get(&hash) {
            Some(&number) => number,
            None => state.track(hash, entry),
        };
        let (mut is_saturated, mut has_inserted) = (true, false);
        let mut index = 0;
        while index < MINIATURE_COUNT {
            match state.miniatures[index].fresh_until(number) {
                Some(fresh_until) if now < fresh_until => is_saturated &= state.miniatures[index].read(number),
                fresh_until => {
                    state.reload(index, number, entry, fresh_until, now);
                    has_inserted = true;
                }
            }
            index += 1;
        }
        if has_inserted {
            self.finish_inserts(&mut state, number);
        } else if is_saturated {
            saturated.store(locator, Ordering::Relaxed);
        }
    }

    /// Records that the real store missed a key that this node owns.
    #[cold]
    pub(super) fn record_miss(&self, hash: KeyHash, now: Moment, stale_window: Duration, marks: &StoreMarks) {
        let state = &mut *self.state.lock();
        let weight = 1 << state.shift;
        state.misses.real += weight;
        state.stale_window = stale_window;
        let mut number = state.numbers.get(&hash).copied();
        if let Some(invalidated) = number.take_if(|number| {
            let key = &state.keys[*number as usize];
            marks.covers(key.tags.as_deref(), key.load_start, MarkReach::Kept)
        }) {
            state.forget(invalidated);
        }
        for (miniature, misses) in state.miniatures.iter_mut().zip(&mut state.misses.simulated) {
            match number.and_then(|number| Some((number, miniature.fresh_until(number)?))) {
                Some((number, fresh_until)) if now < fresh_until => drop(miniature.read(number)),
                // The insert that follows stands for the refresh.
                Some((_, fresh_until)) if now < fresh_until + stale_window => {}
                _ => *misses += weight,
            }
        }
        if let Some(number) = number {
            state.keys[number as usize].missed_at = Some(now);
        }
    }

    /// Records an entry that the real store is about to insert.
    #[cold]
    pub(super) fn record_insert(&self, hash: KeyHash, entry: &Entry) {
        if entry.tier() != Tier::Main {
            return;
        }
        let state = &mut *self.state.lock();
        let number = state.track(hash, entry);
        let key = &mut state.keys[number as usize];
        let missed_at = key.missed_at.take();
        key.ttl = missed_at.map(|missed_at| entry.fresh_until().since(missed_at));
        for index in 0..MINIATURE_COUNT {
            // A miniature that had a hit would not have loaded the value. A write reaches all of them.
            let fresh_until = state.miniatures[index].fresh_until(number);
            if missed_at.zip(fresh_until).is_none_or(|(missed_at, fresh_until)| fresh_until <= missed_at) {
                state.insert(index, number, entry, entry.fresh_until());
            }
        }
        self.finish_inserts(state, number);
    }

    /// Records that a key was deleted or invalidated.
    #[cold]
    pub(super) fn record_removal(&self, hash: KeyHash) {
        let state = &mut *self.state.lock();
        if let Some(&number) = state.numbers.get(&hash) {
            state.forget(number);
        }
    }

    /// Records that all keys in the matching slots were removed.
    pub(super) fn record_slot_removal(&self, is_removed: impl Fn(Slot) -> bool) {
        self.state.lock().forget_matching(|key| is_removed(key.slot));
    }

    /// Frees the room of some expired and invalidated keys, as the store's sweep does.
    pub(super) fn sweep(&self, now: Moment, marks: &StoreMarks, has_new_marks: bool) {
        let state = &mut *self.state.lock();
        let start = state.sweep_position;
        if has_new_marks {
            state.next_expiry = Moment::default();
        }
        if start == 0 {
            if now < state.next_expiry {
                return;
            }
            state.next_expiry = Moment::NEVER;
        }
        let end = (start + SWEPT_KEYS_MAX).min(state.keys.capacity());
        state.sweep_position = if end == state.keys.capacity() { 0 } else { end };
        for number in start as u32..end as u32 {
            let Some(key) = state.keys.get(number as usize) else { continue };
            let is_invalidated = marks.covers(key.tags.as_deref(), key.load_start, MarkReach::Kept);
            for miniature in &mut state.miniatures {
                let Some(expiry) = miniature.fresh_until(number).map(|at| at + state.stale_window) else { continue };
                if is_invalidated || expiry <= now {
                    miniature.remove(number);
                } else {
                    state.next_expiry = state.next_expiry.min(expiry);
                }
            }
            state.forget_if_evicted(number);
        }
    }

    pub(super) fn take_misses(&self) -> SimulatedMisses {
        let state = &mut *self.state.lock();
        let sampled_keys = state.miniatures[REAL_CAPACITY_INDEX].items();
        SimulatedMisses { weight: 1 << state.shift, sampled_keys, ..std::mem::take(&mut state.misses) }
    }

    /// Stops tracking the keys that no miniature holds any longer, and halves the sample if it is too large.
    fn finish_inserts(&self, state: &mut SimulationState, inserted: u32) {
        self.saturated.iter().for_each(|locator| locator.store(0, Ordering::Relaxed));
        state.forget_if_evicted(inserted);
        while let Some(number) = state.evicted.pop() {
            state.forget_if_evicted(number);
        }
        if state.keys.len() <= TRACKED_KEYS_MAX {
            return;
        }
        if state.shift == SHIFT_MAX {
            if state.keys.contains(inserted as usize) {
                state.forget(inserted);
            }
            return;
        }
        state.shift += 1;
        let threshold = threshold(state.shift);
        self.threshold.store(threshold, Ordering::Relaxed);
        state.forget_matching(|key| !key.hash.is_below(threshold));
        state.resize_miniatures();
    }

    pub(super) fn set_capacity(&self, capacity_bytes: u64) {
        let mut state = self.state.lock();
        state.capacity_bytes = capacity_bytes;
        state.resize_miniatures();
    }
}

impl SimulationState {
    fn resize_miniatures(&mut self) {
        for (miniature, halves) in self.miniatures.iter_mut().zip(CAPACITY_HALVES) {
            miniature.set_limit(limit(self.capacity_bytes, halves, self.shift));
        }
    }

    /// Records the real store's latest entry for a key, and returns the key's number.
    fn track(&mut self, hash: KeyHash, entry: &Entry) -> u32 {
        // The curve is an estimate, so a key's further tags are not worth their memory.
        let tags = entry.tags().map(|tags| tags.iter().copied().take(super::TAGS_MAX).collect());
        let (slot, load_start) = (entry.slot(), entry.load_start());
        if let Some(&number) = self.numbers.get(&hash) {
            let key = &mut self.keys[number as usize];
            (key.load_start, key.tags) = (load_start, tags);
            return number;
        }
        let number = self.keys.insert(TrackedKey { hash, slot, load_start, tags, missed_at: None, ttl: None }) as u32;
        self.numbers.insert(hash, number);
        number
    }

    /// Loads a key into a miniature that lacks a fresh value, although the real store has one.
    fn reload(&mut self, index: usize, number: u32, entry: &Entry, stale_since: Option<Moment>, now: Moment) {
        if stale_since.is_none_or(|stale_since| stale_since + self.stale_window <= now) {
            self.misses.simulated[index] += 1 << self.shift;
        }
        let fresh_until = match self.keys[number as usize].ttl {
            Some(ttl) if entry.fresh_until() != Moment::NEVER => now + ttl,
            _ => entry.fresh_until(),
        };
        self.insert(index, number, entry, fresh_until);
    }

    fn insert(&mut self, index: usize, number: u32, entry: &Entry, fresh_until: Moment) {
        let cost = u32::try_from(entry.cost()).unwrap_or(u32::MAX);
        let locator = self.keys[number as usize].hash.locator();
        self.next_expiry = self.next_expiry.min(fresh_until);
        self.miniatures[index]
            .insert(number, locator, (cost, fresh_until, is_put(entry)), |evicted| self.evicted.push(evicted));
    }

    fn forget(&mut self, number: u32) {
        self.miniatures.iter_mut().for_each(|miniature| miniature.remove(number));
        self.forget_if_evicted(number);
    }

    fn forget_if_evicted(&mut self, number: u32) {
        if self.miniatures.iter().all(|miniature| miniature.fresh_until(number).is_none())
            && let Some(key) = self.keys.try_remove(number as usize)
        {
            self.numbers.remove(&key.hash);
        }
    }

    fn forget_matching(&mut self, matches: impl Fn(&TrackedKey) -> bool) {
        let matching: Vec<usize> = self.keys.iter().filter(|(_, key)| matches(key)).map(|(at, _)| at).collect();
        matching.into_iter().for_each(|number| self.forget(number as u32));
    }
}

const fn threshold(shift: u32) -> u32 {
    1 << (32 - shift)
}

/// Returns the bytes of a miniature that stands for `halves` halves of the capacity.
const fn limit(capacity_bytes: u64, halves: u64, shift: u32) -> u64 {
    capacity_bytes.saturating_mul(halves) >> (shift + 1)
}

#[cfg(test)]
mod tests {
    use larder_bench::Zipf;

    use super::*;
    use crate::{
        Value,
        store::{MemoryStore, Provenance, StoreConfig, tests::meta_until},
    };

    fn store(policy: Policy, capacity_bytes: u64) -> MemoryStore {
        MemoryStore::new(StoreConfig { capacity_bytes, policy, shards: Some(1), hash_seed: 3 })
    }

    /// Reads `key` as a group would, and returns whether it was a miss.
    fn read_through(store: &MemoryStore, key: u64) -> bool {
        read_or_write(store, key, Provenance::Loaded)
    }

    fn read_or_write(store: &MemoryStore, key: u64, provenance: Provenance) -> bool {
        let (now, bytes) = (Moment::default(), key.to_le_bytes());
        let is_miss = store.get(&bytes, now).is_none();
        if is_miss {
            store.simulate_miss(&bytes, || (now, Duration::ZERO));
            let _stored =
                store.write(&bytes, &Value::from(vec![0; key as usize % 300]), provenance, &meta_until(u64::MAX), now);
        }
        is_miss
    }

    /// Returns the first `count` keys that `store` samples at the start.
    fn sampled_keys(store: &MemoryStore, count: usize) -> Vec<u64> {
        let is_sampled = |key: &u64| store.simulation.samples(store.hasher.hash(&key.to_le_bytes()));
        (0..).filter(is_sampled).take(count).collect()
    }

    #[test]
    #[cfg_attr(miri, ignore = "too slow")]
    fn miniatures_miss_as_often_as_real_stores_of_their_size() {
        const CAPACITY: u64 = 100_000;
        for (policy, put_thirds) in [(Policy::S3Fifo, 0), (Policy::S3Fifo, 1), (Policy::S3Fifo, 3), (Policy::Lru, 1)] {
            let simulating = store(policy, CAPACITY << SHIFT_MIN).simulating();
            let stores = CAPACITY_HALVES.map(|halves| store(policy, CAPACITY * halves / 2));
            let keys = sampled_keys(&simulating, 4_000);
            let (zipf, mut rng) = (Zipf::new(keys.len() as u64, 0.9), fastrand::Rng::with_seed(1));
            let mut misses = [0; MINIATURE_COUNT];
            for _ in 0..15_000 {
                let key = keys[zipf.rank(&mut rng) as usize % keys.len()];
                let provenance = if key % 3 < put_thirds { Provenance::Put } else { Provenance::Loaded };
                read_or_write(&simulating, key, provenance);
                misses
                    .iter_mut()
                    .zip(&stores)
                    .for_each(|(sum, store)| *sum += u64::from(read_or_write(store, key, provenance)));
            }
            let simulated = simulating.take_simulated_misses().simulated.map(|misses| misses >> SHIFT_MIN);
            let agree = simulated.iter().zip(misses).all(|(simulated, real)| simulated.abs_diff(real) * 100 <= real);
            assert!(agree, "{policy:?}, {put_thirds}: {simulated:?} against {misses:?}");
        }
    }

    #[test]
    fn sweep_frees_the_sampled_keys_that_expire_or_are_invalidated() {
        let (store, at) = (store(Policy::S3Fifo, 1 << 30).simulating(), Moment::from_nanos);
        for (key, until) in sampled_keys(&store, 3).into_iter().zip([10, 20, u64::MAX]) {
            let _stored = store.insert(&key.to_le_bytes(), Some(Value::from("v")), meta_until(until));
        }
        let left_at = |now| {
            store.sweep(at(now), usize::MAX);
            store.take_simulated_misses().sampled_keys
        };
        assert_eq!([9, 10, 19, 20].map(left_at), [3, 2, 2, 1]);
        store.raise_mark(crate::store::Mark::All, meta_until(0).load_start).unwrap();
        assert_eq!(left_at(20), 0);
    }

    #[test]
    #[cfg_attr(miri, ignore = "too slow")]
    fn sample_halves_instead_of_outgrowing_its_limit() {
        let simulating = store(Policy::S3Fifo, 1 << 30).simulating();
        let keys = sampled_keys(&simulating, TRACKED_KEYS_MAX + 1_000);
        assert!(keys.iter().all(|&key| read_through(&simulating, key)));
        let misses = simulating.take_simulated_misses();
        assert_eq!(misses.weight, 2 << SHIFT_MIN);
        assert!(misses.sampled_keys.abs_diff(keys.len() / 2) < 400, "{misses:?}");
        assert!(misses.real.abs_diff((keys.len() as u64) << SHIFT_MIN) < 200 << SHIFT_MIN, "{misses:?}");
    }
}
