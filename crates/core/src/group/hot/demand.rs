//! [`HotKeySketch`]: finds the keys that peers request often enough to justify a hot copy.
//!
//! It runs the Misra-Gries algorithm ("Finding repeated elements", 1982) in small buckets. A key hashes to a bucket of
//! [`BUCKET_LEN`] counters. An untracked key decrements the smallest counter and takes it over once it is zero. So a
//! count never includes another key's requests, rare keys drop out quickly, and frequent keys stay.
//!
//! Each request touches one bucket, and there is no sweep: on access, a count is halved once per elapsed window. A
//! window lasts one lease, so a count covers about the last 1.5 leases.
//!
//! A hot copy costs the peer memory and the next write a message, and saves the peer's requests during the lease. A key
//! is therefore *hot* once the average peer requests it [`HOT_THRESHOLD`] times per lease. The threshold doubles while
//! hot copies exceed their share of the capacity, and halves again as they shrink.

use std::{
    hash::BuildHasher,
    sync::atomic::{AtomicU32, AtomicU64, Ordering},
    time::Duration,
};

use crate::{Moment, support::RandomState};

/// Buckets per group (64 KiB). They track 8,192 keys in total, half the capacity of the [lease table](super::leases).
const BUCKET_COUNT: usize = 2_048;

/// Counters per bucket. Three frequent keys can stay while rare keys compete for the fourth counter.
const BUCKET_LEN: usize = 4;

/// How many requests per lease a hot copy must save to be worthwhile.
const HOT_THRESHOLD: u32 = 4;

/// How many windows one thread's clock reading may lag behind another's. A counter that seems further in the future is
/// really very old, because the window number has wrapped around.
const WINDOW_LAG_MAX: u16 = 8;

/// How many times the threshold can double when hot copies use too much memory.
const THRESHOLD_SHIFT_MAX: u32 = 10;

pub(in crate::group) struct HotKeySketch {
    buckets: Box<[SketchBucket]>,
    hasher: RandomState,
    /// The number of the current window.
    window: AtomicU64,
    /// Bytes leased in the current window. A hot copy in use is leased again in every window.
    leased_bytes: AtomicU64,
    /// The threshold for a hot key is multiplied by two to this power.
    threshold_shift: AtomicU32,
}

/// A bucket fills half a CPU cache line and is aligned so that it never spans two.
#[derive(Default)]
#[repr(align(32))]
struct SketchBucket([AtomicU64; BUCKET_LEN]);

/// The wrapping sequence number of a time window that lasts one lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::group) struct SketchWindow(u16);

/// The request count of one key, packed into 64 bits for storage.
#[derive(Clone, Copy)]
struct KeyCounter {
    /// The upper half of the key's hash. The lower half selects the bucket.
    fingerprint: u32,
    /// The window in which the count was last updated.
    window: SketchWindow,
    count: u16,
}

impl KeyCounter {
    fn from_bits(bits: u64) -> Self {
        Self { fingerprint: (bits >> 32) as u32, window: SketchWindow((bits >> 16) as u16), count: bits as u16 }
    }

    fn to_bits(self) -> u64 {
        u64::from(self.fingerprint) << 32 | u64::from(self.window.0) << 16 | u64::from(self.count)
    }

    /// Halves the count once for each window that has elapsed.
    fn decay_to(self, window: SketchWindow) -> Self {
        let elapsed = window.0.wrapping_sub(self.window.0);
        // Another thread with a later timestamp may have updated the counter first.
        if elapsed > u16::MAX - WINDOW_LAG_MAX {
            return self;
        }
        Self { window, count: self.count.checked_shr(elapsed.into()).unwrap_or(0), ..self }
    }
}

impl Default for HotKeySketch {
    fn default() -> Self {
        Self {
            buckets: std::iter::repeat_with(SketchBucket::default).take(BUCKET_COUNT).collect(),
            hasher: RandomState::default(),
            window: AtomicU64::new(0),
            leased_bytes: AtomicU64::new(0),
            threshold_shift: AtomicU32::new(0),
        }
    }
}

impl HotKeySketch {
    /// Counts a peer's request for `key` and returns the key's recent request count.
    pub(in crate::group) fn record_request(&self, key: &[u8], window: SketchWindow) -> u32 {
        let hash = self.hasher.hash_one(key);
        let SketchBucket(counters) = &self.buckets[hash as usize % BUCKET_COUNT];
        let fingerprint = (hash >> 32) as u32;
        // Concurrent updates can lose an increment, which is fine for an estimate.
        let (mut smallest, mut victim) = (KeyCounter::from_bits(u64::MAX), &counters[0]);
        for at in counters {
            let counter = KeyCounter::from_bits(at.load(Ordering::Relaxed)).decay_to(window);
            if counter.fingerprint == fingerprint {
                let count = counter.count.saturating_add(1);
                at.store(KeyCounter { count, ..counter }.to_bits(), Ordering::Relaxed);
                return u32::from(count);
            }
            if counter.count < smallest.count {
                (smallest, victim) = (counter, at);
            }
        }
        let is_free = smallest.count == 0;
        let next = if is_free {
            KeyCounter { fingerprint, window, count: 1 }
        } else {
            KeyCounter { count: smallest.count - 1, ..smallest }
        };
        victim.store(next.to_bits(), Ordering::Relaxed);
        u32::from(is_free)
    }

    /// Returns whether a key with this request count justifies a hot copy on every peer.
    pub(super) fn is_hot(&self, request_count: u32, peer_count: usize) -> bool {
        let peer_count = u32::try_from(peer_count.max(1)).unwrap_or(u32::MAX);
        // On average a count covers 1.5 windows.
        let threshold = HOT_THRESHOLD.saturating_mul(peer_count).saturating_mul(3) / 2;
        request_count >= threshold.saturating_mul(1 << self.threshold_shift.load(Ordering::Relaxed))
    }

    /// Records that `len` bytes were leased to a peer.
    pub(super) fn record_lease(&self, len: u64) {
        self.leased_bytes.fetch_add(len, Ordering::Relaxed);
    }

    /// Returns the window that contains `now`. When a new window starts, adjusts the threshold to keep the leased bytes
    /// below `copies_len_max`.
    pub(in crate::group) fn advance_window(&self, now: Moment, lease: Duration, copies_len_max: u64) -> SketchWindow {
        let window = now.as_nanos() / u64::try_from(lease.as_nanos()).unwrap_or(u64::MAX).max(1);
        let last = self.window.load(Ordering::Relaxed);
        if window > last && self.window.compare_exchange(last, window, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
            let leased_bytes = self.leased_bytes.swap(0, Ordering::Relaxed);
            let shift = self.threshold_shift.load(Ordering::Relaxed);
            let new_shift = if leased_bytes > copies_len_max {
                (shift + 1).min(THRESHOLD_SHIFT_MAX)
            } else if leased_bytes < copies_len_max / 2 {
                shift.saturating_sub(1)
            } else {
                shift
            };
            self.threshold_shift.store(new_shift, Ordering::Relaxed);
        }
        SketchWindow(window as u16)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_secs(1);

    /// The number of requests that a busy node sends during one lease.
    const REQUESTS: usize = 400_000;

    fn request_times(demand: &HotKeySketch, key: &str, window: SketchWindow, times: u32) -> u32 {
        (0..times).map(|_| demand.record_request(key.as_bytes(), window)).last().unwrap_or(0)
    }

    /// Simulates two windows of requests from one peer and returns the keys that were hot in the second. `draw` maps a
    /// random number from 0 to 1 to a key.
    fn hot_keys(draw: impl Fn(f64) -> u64) -> std::collections::BTreeSet<u64> {
        let (demand, mut rng) = (HotKeySketch::default(), fastrand::Rng::with_seed(7));
        let mut hot = std::collections::BTreeSet::new();
        for window in [SketchWindow(0), SketchWindow(1)] {
            hot.clear();
            for _ in 0..REQUESTS {
                let key = draw(rng.f64());
                if demand.is_hot(demand.record_request(&key.to_le_bytes(), window), 1) {
                    hot.insert(key);
                }
            }
        }
        hot
    }

    #[test]
    fn frequent_key_is_hot_and_rare_key_is_not() {
        let (demand, window) = (HotKeySketch::default(), SketchWindow(3));
        for number in 0..1_000 {
            request_times(&demand, &format!("cold{number}"), window, 1);
        }
        let request_count = request_times(&demand, "hot", window, 25);
        assert!(demand.is_hot(request_count, 4));
        assert!(!demand.is_hot(request_count, 9), "too few requests per peer in a cluster of ten");
        assert!(!demand.is_hot(request_times(&demand, "lukewarm", window, 5), 4));
    }

    #[test]
    fn uniform_traffic_makes_almost_no_key_hot() {
        let hot = hot_keys(|at| (at * 1e6) as u64);
        assert!(hot.len() < 10, "{} keys", hot.len());
    }

    /// Raising the key count to a random power gives a Zipf distribution with an exponent near one.
    #[test]
    fn the_hottest_hundred_of_a_million_keys_are_found_within_two_leases() {
        let hot = hot_keys(|at| 1e6_f64.powf(at) as u64);
        let found = (1..=100).filter(|rank| hot.contains(rank)).count();
        assert_eq!(found, 100);
        let frequent = (1..=1_000).filter(|rank| hot.contains(rank)).count();
        assert!(frequent > 900, "{frequent} of the hottest thousand");
    }

    #[test]
    fn counts_decay_over_time() {
        let demand = HotKeySketch::default();
        request_times(&demand, "k", SketchWindow(u16::MAX), 64);
        assert_eq!(
            demand.record_request(b"k", SketchWindow(1)),
            17,
            "halved twice, across the wraparound of the window number"
        );
        assert_eq!(demand.record_request(b"k", SketchWindow(0)), 18, "by a thread that read its clock earlier");
        assert_eq!(demand.record_request(b"k", SketchWindow(40)), 1);
        request_times(&demand, "k", SketchWindow(40), 64);
        assert_eq!(demand.record_request(b"k", SketchWindow(40_000)), 1, "after half the range of window numbers");
    }

    #[test]
    fn threshold_rises_when_hot_copies_exceed_their_budget() {
        let demand = HotKeySketch::default();
        let request_count = request_times(&demand, "k", SketchWindow(0), 12);
        assert!(demand.is_hot(request_count, 2));
        let mut now = Moment::default();
        for (leased_bytes, is_hot) in [(101, false), (80, false), (40, true)] {
            demand.record_lease(leased_bytes);
            now = now + LEASE;
            demand.advance_window(now, LEASE, 100);
            demand.advance_window(now + LEASE / 2, LEASE, 100);
            assert_eq!(demand.is_hot(request_count, 2), is_hot, "{leased_bytes}");
        }
    }
}
