//! [`HotKey`]: the keys that this node's callers request most, for operators. Hot copies are chosen in `hot/`.
//!
//! A quiet group records every get. A busy one records a sample of a few hundred a second, each weighted with the
//! number of gets that it stands for. The hit counters choose the sample, so a get that is not in it pays for one
//! multiplication and one comparison.
//!
//! Recorded gets go into a table of small buckets, where a new key replaces the key with the lowest count. Counts decay
//! exponentially. Instead of shrinking all counts, later gets weigh more (Cormode et al., "Forward decay", ICDE 2009).

use std::{
    hash::{BuildHasher, Hasher},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;

use crate::{Key, Moment, group::cache::LocalCache, support::FastRandomState};

/// The most keys that a group tracks on one node, and so the most that [`Group::hot_keys`](crate::Group::hot_keys)
/// returns.
pub const HOT_KEYS_MAX: usize = BUCKET_COUNT * BUCKET_LEN;

/// The table takes 28 KiB once it is used, plus the keys that are too long to be inline.
const BUCKET_COUNT: usize = 64;
const BUCKET_LEN: usize = 8;

/// The mean lifetime of a count. A rate covers about this much of the past.
const MEAN_LIFE: Duration = Duration::from_secs(10);

/// Counts are rescaled after this many lifetimes, long before the weights could overflow.
const LIFETIMES_MAX: f64 = 100.0;

/// Keys below this rate are not reported. One get falls below it after 23 seconds.
const GETS_PER_SECOND_MIN: f64 = 0.01;

/// The sampling rate is reconsidered after this many samples.
const SAMPLES_PER_STEP: u32 = 4;

/// The rate halves if a step takes less than this, and rises if it takes more than four times as long. That aims at 250
/// to 1,000 samples a second, so a key with 1% of the gets is measured to about 10%.
const STEP_TIME_MIN: Duration = Duration::from_millis(4);

/// At least one get in `2^SHIFT_MAX` is sampled, which is too rare to show in the cost of a get.
const SHIFT_MAX: u32 = 16;

/// 2³² divided by the golden ratio. Its multiples spread evenly, so the sample does not follow a periodic pattern of
/// keys as every n-th get would.
const GOLDEN_STEP: u32 = 0x9e37_79b9;

/// A key that is requested often.
///
/// ```
/// use larder_core::group::HotKey;
///
/// fn describe(hot: &HotKey) -> String {
///     format!("{}: {:.0}/s", hot.key.as_bytes().escape_ascii(), hot.gets_per_second)
/// }
/// ```
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct HotKey {
    /// The key. It is client data, so escape it before showing it.
    pub key: Key,
    /// The estimated rate of gets by this node's callers, averaged over about ten seconds. The rates of several nodes
    /// can be added, because requests between nodes are not counted.
    pub gets_per_second: f64,
}

#[derive(Default)]
struct HotKeyTable {
    /// Empty until the first get.
    buckets: Vec<HotKeyBucket>,
    /// The time at which a get weighs one.
    landmark: Moment,
    /// One get in `2^shift` is sampled.
    shift: u32,
    step_start: Moment,
    step_samples: u32,
}

#[derive(Default)]
struct HotKeyBucket {
    hashes: [u64; BUCKET_LEN],
    counts: [f64; BUCKET_LEN],
    keys: [Option<Key>; BUCKET_LEN],
}

pub(in crate::group) struct HotKeyTracker {
    cache: Arc<LocalCache>,
    /// A get is sampled if its scrambled count is at least this. Zero samples every get.
    threshold: AtomicU32,
    hasher: FastRandomState,
    table: Mutex<HotKeyTable>,
}

impl HotKeyTracker {
    pub(in crate::group) fn new(cache: &Arc<LocalCache>) -> Self {
        Self {
            cache: cache.clone(),
            threshold: AtomicU32::default(),
            hasher: FastRandomState::default(),
            table: Mutex::default(),
        }
    }

    /// Raises the sampling rate if the gets have become so rare that the current step would not end.
    pub(in crate::group) fn maintain(&self, now: Moment) {
        let mut table = self.table.lock();
        if now.since(table.step_start) > STEP_TIME_MIN * 4 {
            self.end_step(&mut table, now);
        }
    }

    fn end_step(&self, table: &mut HotKeyTable, now: Moment) {
        let steps = now.since(table.step_start).as_micros() / STEP_TIME_MIN.as_micros();
        table.shift = match steps.checked_ilog2() {
            None => (table.shift + 1).min(SHIFT_MAX),
            Some(doublings) => table.shift.saturating_sub(doublings.saturating_sub(1)),
        };
        (table.step_start, table.step_samples) = (now, 0);
        self.threshold.store(!(u32::MAX >> table.shift), Ordering::Relaxed);
    }

    fn rates(&self, now: Moment) -> Vec<HotKey> {
        self.maintain(now);
        let mut table = self.table.lock();
        let one_per_second = table.weight_at(now) * MEAN_LIFE.as_secs_f64();
        let counts = table.buckets.iter().flat_map(|bucket| bucket.keys.iter().zip(bucket.counts));
        let rates = counts.filter_map(|(key, count)| Some((key.as_ref()?, count / one_per_second)));
        let rates = rates.filter(|(_, rate)| *rate >= GETS_PER_SECOND_MIN);
        rates.map(|(key, gets_per_second)| HotKey { key: key.clone(), gets_per_second }).collect()
    }

    /// Offers a get to the sample. `count` is the value of the counter that has just counted it.
    #[inline(always)]
    pub(in crate::group) fn sample_get(&self, key: &[u8], count: u64) {
        if (count as u32).wrapping_mul(GOLDEN_STEP) >= self.threshold.load(Ordering::Relaxed) {
            self.record_sampled_get(key);
        }
    }

    #[cold]
    #[inline(never)]
    fn record_sampled_get(&self, key: &[u8]) {
        // A get never waits. Samples are rare, so few are lost.
        let Some(mut table) = self.table.try_lock() else { return };
        let (now, mut hasher) = (self.cache.now(), self.hasher.build_hasher());
        hasher.write(key);
        let weight = table.weight_at(now);
        table.add(key, hasher.finish(), weight);
        table.step_samples += 1;
        if table.step_samples == SAMPLES_PER_STEP {
            self.end_step(&mut table, now);
        }
    }

    pub(in crate::group) fn hottest(&self, count: usize) -> Vec<HotKey> {
        let mut keys = self.rates(self.cache.now());
        keys.sort_by(|a, b| b.gets_per_second.total_cmp(&a.gets_per_second).then_with(|| a.key.cmp(&b.key)));
        keys.truncate(count);
        keys
    }
}

impl HotKeyTable {
    /// Returns the weight of a get at `now`.
    fn weight_at(&mut self, now: Moment) -> f64 {
        let lifetimes = now.as_nanos().saturating_sub(self.landmark.as_nanos()) as f64 / MEAN_LIFE.as_nanos() as f64;
        if lifetimes < LIFETIMES_MAX {
            return lifetimes.exp();
        }
        let kept = (-lifetimes).exp();
        self.buckets.iter_mut().flat_map(|bucket| &mut bucket.counts).for_each(|count| *count *= kept);
        self.landmark = now;
        1.0
    }

    /// Adds a sample of gets that each have this `weight`. A key's first sample counts as one get, because it may be
    /// its only one.
    fn add(&mut self, key: &[u8], hash: u64, weight: f64) {
        if self.buckets.is_empty() {
            self.buckets.resize_with(BUCKET_COUNT, HotKeyBucket::default);
        }
        let HotKeyBucket { hashes, counts, keys } = &mut self.buckets[hash as usize % BUCKET_COUNT];
        let (mut at, mut lowest) = (0, 0);
        while at < BUCKET_LEN {
            if hashes[at] == hash {
                counts[at] += weight * f64::from(1_u32 << self.shift);
                return;
            }
            if counts[at] < counts[lowest] {
                lowest = at;
            }
            at += 1;
        }
        if let Ok(key) = Key::copy_from(key) {
            (hashes[lowest], counts[lowest], keys[lowest]) = (hash, weight, Some(key));
        }
    }
}
