//! [`Sizes`]: a Prometheus-style histogram of batch sizes.

use std::sync::atomic::{AtomicU64, Ordering};

/// Upper bounds of the buckets. Larger sizes contribute only to the sum and the count.
pub const BOUNDS: [u64; 11] = [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024];

/// A histogram of sizes with power-of-two buckets.
///
/// ```
/// use larder_core::stats::Sizes;
///
/// let sizes = Sizes::default();
/// sizes.observe(3);
/// sizes.observe(5_000);
/// let snapshot = sizes.snapshot();
/// assert_eq!((snapshot.count, snapshot.sum), (2, 5_003));
/// assert_eq!(snapshot.cumulative[..4], [0, 0, 1, 1]);
/// ```
#[derive(Default, Debug)]
pub struct Sizes {
    buckets: [AtomicU64; BOUNDS.len() + 1],
    sum: AtomicU64,
}

/// A point-in-time copy of a [`Sizes`] histogram.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SizesSnapshot {
    /// The number of observations at or below each bucket bound.
    pub cumulative: [u64; BOUNDS.len()],
    /// The total number of observations.
    pub count: u64,
    /// The sum of all observations.
    pub sum: u64,
}

impl Sizes {
    /// Records a size.
    pub fn observe(&self, size: usize) {
        let size = size as u64;
        let bucket = BOUNDS.partition_point(|bound| *bound < size);
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum.fetch_add(size, Ordering::Relaxed);
    }

    /// Returns a copy of the current counts.
    #[must_use]
    pub fn snapshot(&self) -> SizesSnapshot {
        let mut count = 0;
        let cumulative = std::array::from_fn(|at| {
            count += self.buckets[at].load(Ordering::Relaxed);
            count
        });
        count += self.buckets[BOUNDS.len()].load(Ordering::Relaxed);
        SizesSnapshot { cumulative, count, sum: self.sum.load(Ordering::Relaxed) }
    }
}
