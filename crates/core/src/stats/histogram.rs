//! [`Histogram`]: a Prometheus-style histogram of durations.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

/// Upper bounds of the buckets in seconds, from 10 µs to 10 s. Longer durations contribute only to the sum and the
/// count.
pub const BOUNDS_SECONDS: [f64; 19] = [
    0.000_01, 0.000_025, 0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25,
    0.5, 1.0, 2.5, 5.0, 10.0,
];

/// The bucket bounds in nanoseconds, for integer comparison.
const BOUNDS_NANOS: [u64; BOUNDS_SECONDS.len()] = {
    let (mut nanos, mut place) = ([0; BOUNDS_SECONDS.len()], 0);
    while place < nanos.len() {
        nanos[place] = (BOUNDS_SECONDS[place] * 1e9 + 0.5) as u64;
        place += 1;
    }
    nanos
};

/// A histogram of durations with fixed buckets.
///
/// ```
/// use std::time::Duration;
/// use larder_core::stats::Histogram;
///
/// let histogram = Histogram::default();
/// histogram.observe(Duration::from_millis(3));
/// assert_eq!(histogram.snapshot().count, 1);
/// ```
#[derive(Default, Debug)]
pub struct Histogram {
    buckets: [AtomicU64; BOUNDS_SECONDS.len() + 1],
    sum_nanos: AtomicU64,
}

/// A point-in-time copy of a [`Histogram`].
#[derive(Clone, PartialEq, Default, Debug)]
pub struct HistogramSnapshot {
    /// The number of observations at or below each bucket bound.
    pub cumulative: [u64; BOUNDS_SECONDS.len()],
    /// The total number of observations.
    pub count: u64,
    /// The sum of all observations, in seconds.
    pub sum_seconds: f64,
}

impl Histogram {
    /// Records a duration.
    pub fn observe(&self, duration: Duration) {
        self.observe_many(duration, 1);
    }

    /// Records the same duration `count` times.
    #[inline]
    pub fn observe_many(&self, duration: Duration, count: u64) {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let bucket = BOUNDS_NANOS.partition_point(|bound| *bound < nanos);
        self.buckets[bucket].fetch_add(count, Ordering::Relaxed);
        self.sum_nanos.fetch_add(nanos.saturating_mul(count), Ordering::Relaxed);
    }

    /// Returns a copy of the current counts.
    #[must_use]
    pub fn snapshot(&self) -> HistogramSnapshot {
        let mut count = 0;
        let mut cumulative = [0; BOUNDS_SECONDS.len()];
        for (sum, bucket) in cumulative.iter_mut().zip(&self.buckets) {
            count += bucket.load(Ordering::Relaxed);
            *sum = count;
        }
        count += self.buckets[BOUNDS_SECONDS.len()].load(Ordering::Relaxed);
        let sum_seconds = Duration::from_nanos(self.sum_nanos.load(Ordering::Relaxed)).as_secs_f64();
        HistogramSnapshot { cumulative, count, sum_seconds }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_inclusive_and_overflow_is_counted() {
        let histogram = Histogram::default();
        histogram.observe(Duration::from_millis(1));
        histogram.observe(Duration::from_micros(1_001));
        histogram.observe(Duration::from_secs(60));
        let snapshot = histogram.snapshot();
        let at = |bound: f64| snapshot.cumulative[BOUNDS_SECONDS.iter().position(|b| *b == bound).unwrap()];
        assert_eq!((at(0.000_5), at(0.001), at(0.002_5), at(10.0)), (0, 1, 2, 2));
        assert_eq!(snapshot.count, 3);
        assert!((snapshot.sum_seconds - 60.002_001).abs() < 1e-9);
    }
}
