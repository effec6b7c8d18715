//! [`Jitter`]: a lock-free random number generator for per-value ttl jitter.

use std::sync::atomic::{AtomicU64, Ordering};

/// The SplitMix64 increment. It visits every `u64` once per cycle and keeps consecutive states far apart.
const STEP: u64 = 0x9e37_79b9_7f4a_7c15;

pub(super) struct Jitter(AtomicU64);

impl Jitter {
    pub(super) const fn new(seed: u64) -> Self {
        Self(AtomicU64::new(seed))
    }

    /// Returns a random number from 0 to 1.
    pub(super) fn next_fraction(&self) -> f64 {
        let mut bits = self.0.fetch_add(STEP, Ordering::Relaxed);
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        f64::from((bits >> 32) as u32) / f64::from(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_spread_evenly() {
        let jitter = Jitter::new(7);
        let mut tenths = [0; 10];
        for _ in 0..10_000 {
            let drawn = jitter.next_fraction();
            assert!((0.0..=1.0).contains(&drawn));
            tenths[((drawn * 10.0) as usize).min(9)] += 1;
        }
        assert!(tenths.iter().all(|tenth| (850..1_150).contains(tenth)), "{tenths:?}");
    }
}
