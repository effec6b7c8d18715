//! Exponential backoff for retries.

use std::time::Duration;

/// The upper bound of the first delay.
const INITIAL_CEILING: Duration = Duration::from_millis(50);

/// Exponential backoff with full jitter, so that nodes do not all reconnect at the same time after a registry outage.
#[derive(Debug)]
pub(crate) struct Backoff {
    ceiling: Duration,
    max: Duration,
    rng: fastrand::Rng,
}

impl Backoff {
    pub(crate) fn new(max: Duration, seed: u64) -> Self {
        Self { ceiling: INITIAL_CEILING, max, rng: fastrand::Rng::with_seed(seed) }
    }

    /// Returns the delay before the next retry. It is never zero, so immediate failures cannot cause a busy loop.
    pub(crate) fn next(&mut self) -> Duration {
        let delay = self.ceiling.mul_f64(self.rng.f64()).max(INITIAL_CEILING / 5);
        self.ceiling = (self.ceiling * 2).min(self.max);
        delay
    }

    /// Resets the delay after a success.
    pub(crate) fn reset(&mut self) {
        self.ceiling = INITIAL_CEILING;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_are_jittered_grow_to_the_limit_and_reset() {
        let max = Duration::from_secs(1);
        let (mut one, mut other) = (Backoff::new(max, 1), Backoff::new(max, 2));
        let waits: Vec<_> = (0..100).map(|_| (one.next(), other.next())).collect();
        assert!(waits.iter().all(|(wait, _)| (INITIAL_CEILING / 5..=max).contains(wait)));
        assert!(waits[0].0 <= INITIAL_CEILING && waits.iter().any(|(wait, _)| *wait > max / 2));
        assert!(waits.iter().filter(|(wait, other)| wait == other).count() < 10);
        one.reset();
        assert!(one.next() <= INITIAL_CEILING);
    }
}
