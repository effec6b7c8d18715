//! [`Compression`]: makes a store that is almost full compress its values before it evicts any.
//!
//! Reading a compressed value takes a microsecond or two, so a store with room to spare compresses nothing. The insert
//! that finds it almost full trains a dictionary on the stored values. From then on, new values are compressed, and
//! each insert also compresses a few of the older ones in their places for as long as room is short. So a store that is
//! filled at once, as in a restart, ends up with as many values as the one that they come from.
//!
//! Values leave the store as they were written, so nothing outside it knows of this.

#[cfg_attr(not(feature = "compress"), path = "no_codec.rs")]
mod codec;
mod trainer;

use std::{
    ops::RangeInclusive,
    sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed},
};

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;

pub(super) use self::trainer::Dictionary;
use self::trainer::{Compressor, Trainer, TrainingSample};
use super::{
    Entry, MemoryStore, Meta, Provenance, Tier, Value, entry::COST_MIN, index::IndexCursor, shard::TOUCHED_MAX,
};
use crate::types::HybridTime;

/// A shorter value can't save a size class, and a longer one would hold up its reader's thread.
const VALUE_LENS: RangeInclusive<usize> = 64..=64 << 10;

/// In a smaller store, the dictionary and zstd's tables would take more memory than they save.
const CAPACITY_MIN: u64 = 2 << 20;

/// A store is almost full once less than this part of its capacity is free.
const HEADROOM_PARTS: u64 = 16;

/// The dictionary is reviewed each time that this part of the capacity has been written.
const REVIEW_PARTS: u64 = 4;

/// A review samples up to this many values, or bytes of them, among at most [`EXAMINED_MAX`] entries.
const SAMPLES_MAX: usize = 1_400;
const SAMPLED_LEN_MAX: usize = 1 << 20;
const EXAMINED_MAX: usize = 32_768;

/// An insert works on older values of up to this many times its own size. Unless few of them compress, that frees more
/// room than it takes.
const CATCH_UP_FACTOR: u64 = 16;

pub(super) struct Compression {
    /// [`Provenance::Put`] if clients may edit the values in place.
    provenance: Provenance,
    /// Set from when the store is almost full until half of it is free.
    is_on: AtomicBool,
    /// `None` while the values don't compress.
    compressor: ArcSwapOption<Compressor>,
    bytes_until_review: AtomicI64,
    /// Whether the state has a pass.
    has_pass: AtomicBool,
    /// Locked before any shard.
    state: Mutex<CompressionState>,
}

#[derive(Default)]
struct CompressionState {
    trainer: Trainer,
    /// The next review samples the values whose loads have started since.
    reviewed_at: HybridTime,
    /// Finds the values that were stored while nothing was compressed.
    pass: Option<StoreWalk>,
    /// The keys that the pass has found, and that are yet to be compressed.
    found: Vec<Box<[u8]>>,
}

impl MemoryStore {
    /// Makes the store compress its values once it is almost full, if this build can.
    pub(crate) fn compressing(self, provenance: Provenance) -> Self {
        let compression = Compression {
            provenance,
            is_on: AtomicBool::new(false),
            compressor: ArcSwapOption::empty(),
            bytes_until_review: AtomicI64::new(0),
            has_pass: AtomicBool::new(false),
            state: Mutex::default(),
        };
        Self { compression: cfg!(feature = "compress").then(|| Box::new(compression)), ..self }
    }
}

impl Compression {
    /// Frees room for a value if that is short, and returns the value's entry if it is to be compressed. The caller
    /// must hold no shard's lock.
    #[inline]
    pub(super) fn prepare_insert(&self, store: &MemoryStore, key: &[u8], value: &Value, meta: &Meta) -> Option<Entry> {
        let len = value.plain_bytes().len();
        let is_needed = self.is_on.load(Relaxed) || lacks_room(store, len);
        if is_needed { self.prepare_insert_when_full(store, key, value, meta) } else { None }
    }

    #[inline(never)]
    fn prepare_insert_when_full(&self, store: &MemoryStore, key: &[u8], value: &Value, meta: &Meta) -> Option<Entry> {
        let (len, capacity) = (value.plain_bytes().len(), store.budget.capacity());
        if capacity < CAPACITY_MIN {
            return None;
        }
        if store.budget.pool() > capacity / 2 + len as u64 {
            self.is_on.store(false, Relaxed);
            return None;
        }
        let size = COST_MIN + key.len() + len;
        if !self.is_on.load(Relaxed) {
            self.turn_on(store, meta.load_start);
        } else if self.bytes_until_review.fetch_sub(size as i64, Relaxed) < 0
            && let Some(mut state) = self.state.try_lock()
        {
            self.review(store, &mut state, meta.load_start);
        }
        let compressor = self.compressor.load();
        let compressor = compressor.as_ref()?;
        if self.has_pass.load(Relaxed) && lacks_room(store, len) {
            self.catch_up(store, compressor, len, CATCH_UP_FACTOR * size as u64);
        }
        self.accepts(value, meta).then(|| compressor.entry_for(key, value, meta))?
    }

    /// Other inserts wait for this, because they would otherwise evict.
    fn turn_on(&self, store: &MemoryStore, now: HybridTime) {
        let mut state = self.state.lock();
        if !self.is_on.load(Relaxed) {
            state.reviewed_at = HybridTime::default();
            self.compressor.store(None);
            self.review(store, &mut state, now);
            self.is_on.store(true, Relaxed);
        }
    }

    fn review(&self, store: &MemoryStore, state: &mut CompressionState, now: HybridTime) {
        self.bytes_until_review.store((store.budget.capacity() / REVIEW_PARTS).cast_signed(), Relaxed);
        let samples = self.sample(store, std::mem::replace(&mut state.reviewed_at, now));
        let compressor = state.trainer.review(&samples);
        if compressor.is_some() && self.compressor.load().is_none() {
            state.pass = Some(StoreWalk::default());
            self.has_pass.store(true, Relaxed);
        }
        self.compressor.store(compressor);
    }

    /// Returns some of the values whose loads have started at or after `since`. Their order is that of their hashes.
    fn sample(&self, store: &MemoryStore, since: HybridTime) -> Vec<TrainingSample> {
        let (mut walk, mut examined) = (StoreWalk::default(), 0);
        let (mut samples, mut sampled_len) = (Vec::new(), 0);
        while examined < EXAMINED_MAX
            && let Some(entries) = walk.next_entries(store)
        {
            examined += entries.len();
            for entry in entries.into_iter().filter(|entry| entry.load_start() >= since) {
                if samples.len() == SAMPLES_MAX || sampled_len >= SAMPLED_LEN_MAX {
                    return samples;
                }
                let (meta, value) = (entry.meta(), Value::from_entry(entry));
                if self.accepts(&value, &meta) {
                    let sample = TrainingSample::of(&value);
                    sampled_len += sample.start.len();
                    samples.push(sample);
                }
            }
        }
        samples
    }

    /// Compresses stored values until there is room for one of `len` bytes, or it has worked on `work_max` bytes.
    fn catch_up(&self, store: &MemoryStore, compressor: &Compressor, len: usize, work_max: u64) {
        let CompressionState { pass, found, .. } = &mut *self.state.lock();
        let mut work = 0;
        while work < work_max && lacks_room(store, len) {
            if let Some(key) = found.pop() {
                work += self.compress_stored(store, compressor, &key);
            } else if let Some(entries) = pass.as_mut().and_then(|pass| pass.next_entries(store)) {
                work += entries.len() as u64;
                let plain = entries.iter().filter(|entry| entry.saved_len() == 0);
                found.extend(plain.map(|entry| entry.key().into()));
            } else {
                *pass = None;
                return self.has_pass.store(false, Relaxed);
            }
        }
    }

    /// Returns about how many bytes it has worked on.
    fn compress_stored(&self, store: &MemoryStore, compressor: &Compressor, key: &[u8]) -> u64 {
        let hash = store.hasher.hash(key);
        let found = store.lock_for(hash).pinned_index().find(hash.locator(), key).map(|entry| entry.clone());
        let Some(plain) = found.filter(|entry| entry.saved_len() == 0) else { return 1 };
        let (meta, value) = (plain.meta(), Value::from_entry(plain.clone()));
        if !self.accepts(&value, &meta) {
            return 1;
        }
        if let Some(compressed) = compressor.entry_for(key, &value, &meta) {
            store.lock_for(hash).substitute(hash.locator(), &plain, compressed);
        }
        value.len() as u64
    }

    /// Hot copies are there to be read, and collections and edited values would be compressed anew for each change.
    fn accepts(&self, value: &Value, meta: &Meta) -> bool {
        // An edit keeps the time of the put, and takes a new version.
        let is_edited = self.provenance == Provenance::Put && meta.load_start < meta.version.reading();
        VALUE_LENS.contains(&value.plain_bytes().len())
            && meta.tier == Tier::Main
            && !is_edited
            && !value.metadata().is_some_and(|metadata| metadata.is_collection())
    }
}

/// Returns whether the store would be almost full with another value of `len` bytes.
#[inline]
fn lacks_room(store: &MemoryStore, len: usize) -> bool {
    store.budget.pool() < store.budget.capacity() / HEADROOM_PARTS + len as u64
}

/// A position among all entries of a store.
#[derive(Default)]
struct StoreWalk {
    shard: usize,
    cursor: IndexCursor,
}

impl StoreWalk {
    /// Returns the next few hundred entries, or `None` at the end.
    fn next_entries(&mut self, store: &MemoryStore) -> Option<Vec<Entry>> {
        let shard = store.shards.get(self.shard)?;
        let (guard, mut entries) = (store.readers.enter(self.shard), Vec::new());
        let (_, next) = shard.pin(&guard).walk(self.cursor, TOUCHED_MAX, |entry| entries.push(entry.clone()));
        self.cursor = next.unwrap_or_default();
        self.shard += usize::from(next.is_none());
        Some(entries)
    }
}
