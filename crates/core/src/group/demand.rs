//! [`HotKeySketch`]: which keys other nodes ask for so often that they are worth a copy there.
//!
//! It tracks frequent keys as Misra and Gries do ("Finding repeated elements", 1982), in small lines: a key's hash names one line of
//! [`BUCKET_LEN`] keys, and a key that is not among them takes one off the least frequent, whose place it gets once nothing is left. So a
//! count never includes another key's requests, however many keys are asked for at once. A rare key is not counted for long; a
//! frequent one stays. Each request touches one line, and nothing is ever swept: a count is halved for each window that has passed
//! when it is next looked at. A window is as long as a lease, so that a count tells the requests of about the last one and a half.
//!
//! A copy costs the other node memory and a later write a message; it saves the other node as many requests as it would have
//! made within the lease. So a key is *hot* once each other node, if all ask alike, asks for it [`HOT_THRESHOLD`] times a lease. Where copies
//! take more than their share of the capacity, that number is doubled, and halved again as they take less.

use std::{
    hash::BuildHasher,
    sync::atomic::{AtomicU32, AtomicU64, Ordering},
    time::Duration,
};

use foldhash::quality::RandomState;

use crate::Moment;

/// The lines of a group: 64 KiB. Together they track 8,192 keys, half of those that [leases](super::leases) have room for.
const BUCKET_COUNT: usize = 2_048;

/// The keys of a line. Three of four stay while rare keys contend for the last.
const BUCKET_LEN: usize = 4;

/// How many requests a copy has to save.
const HOT_THRESHOLD: u32 = 4;

/// How many windows late a thread's clock reading may be. A count that seems to be of a later window than that is as old as the numbers
/// of windows can tell.
const WINDOW_LAG_MAX: u16 = 8;

/// By how much more a key has to be asked for at most where copies take too much.
const THRESHOLD_SHIFT_MAX: u32 = 10;

pub(super) struct HotKeySketch {
    buckets: Box<[SketchBucket]>,
    hasher: RandomState,
    /// The window that began last.
    window: AtomicU64,
    /// What was lent since it began, in bytes. A copy is lent anew in each window in which it is used.
    leased_bytes: AtomicU64,
    /// A key must be asked for two to the power of this times as often.
    threshold_shift: AtomicU32,
}

/// Half a line of the processor's cache, so that no request touches two.
#[derive(Default)]
#[repr(align(32))]
struct SketchBucket([AtomicU64; BUCKET_LEN]);

/// A stretch of time as long as a lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SketchWindow(u16);

/// A key that is tracked.
#[derive(Clone, Copy)]
struct KeyCounter {
    /// The half of the key's hash that did not choose the line.
    fingerprint: u32,
    /// When it was last counted.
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

    /// The same key, its count as it is by now.
    fn decay_to(self, window: SketchWindow) -> Self {
        let elapsed = window.0.wrapping_sub(self.window.0);
        // A thread may have read its clock before another that has counted here since.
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
    /// Counts a request of another node for a key; returns how often the key was asked for lately.
    pub(super) fn record_request(&self, key: &[u8], window: SketchWindow) -> u32 {
        let hash = self.hasher.hash_one(key);
        let SketchBucket(counters) = &self.buckets[hash as usize % BUCKET_COUNT];
        let fingerprint = (hash >> 32) as u32;
        // Two threads that count at the same moment may count one request: an estimate bears that.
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

    /// Whether a key that was asked for so often is worth a copy at each of `peer_count`.
    pub(super) fn is_hot(&self, request_count: u32, peer_count: usize) -> bool {
        let peer_count = u32::try_from(peer_count.max(1)).unwrap_or(u32::MAX);
        // A count holds half a window too much, on the average.
        let threshold = HOT_THRESHOLD.saturating_mul(peer_count).saturating_mul(3) / 2;
        request_count >= threshold.saturating_mul(1 << self.threshold_shift.load(Ordering::Relaxed))
    }

    /// Copies of so many bytes were lent.
    pub(super) fn record_lease(&self, len: u64) {
        self.leased_bytes.fetch_add(len, Ordering::Relaxed);
    }

    /// The window that `now` is in. With each new one the demands on a hot key follow what copies took in the last, of which
    /// `copies_len_max` may be out at a time.
    pub(super) fn advance_window(&self, now: Moment, lease: Duration, copies_len_max: u64) -> SketchWindow {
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

    /// The requests of a busy node in a lease.
    const REQUESTS: usize = 400_000;

    fn request_times(demand: &HotKeySketch, key: &str, window: SketchWindow, times: u32) -> u32 {
        (0..times).map(|_| demand.record_request(key.as_bytes(), window)).last().unwrap_or(0)
    }

    /// Which keys were hot at one of so many requests by one other node, in the second of two windows. `draw` is handed a number from 0 to 1
    /// and chooses a key.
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
        assert!(!demand.is_hot(request_count, 9), "the same among ten nodes is too little for each");
        assert!(!demand.is_hot(request_times(&demand, "lukewarm", window, 5), 4));
    }

    #[test]
    fn uniform_traffic_makes_almost_no_key_hot() {
        let hot = hot_keys(|at| (at * 1e6) as u64);
        assert!(hot.len() < 10, "{} keys", hot.len());
    }

    /// Popularity by Zipf's law with an exponent near one: a key's rank is what the power of the number of keys is.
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
            "halved twice, also where the windows' numbers begin anew"
        );
        assert_eq!(demand.record_request(b"k", SketchWindow(0)), 18, "by a thread that read its clock earlier");
        assert_eq!(demand.record_request(b"k", SketchWindow(40)), 1);
        request_times(&demand, "k", SketchWindow(40), 64);
        assert_eq!(demand.record_request(b"k", SketchWindow(40_000)), 1, "half a round later");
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
