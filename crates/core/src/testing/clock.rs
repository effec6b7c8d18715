//! [`TokioClock`]: a clock driven by tokio's time, which tests can pause and advance.

use std::time::Duration;

use tokio::time::Instant;

use crate::{Clock, Moment};

/// The initial wall time of a [`TokioClock`]. It is in 2025 so that versions have realistic values.
const WALL_START_MS: u64 = 1_750_000_000_000;

/// A [`Clock`] whose monotonic time and wall time both follow tokio's time.
#[derive(Clone, Copy, Debug)]
pub struct TokioClock {
    start: Instant,
}

impl TokioClock {
    /// Creates a clock that starts at tokio's current time.
    #[must_use]
    pub fn new() -> Self {
        Self { start: Instant::now() }
    }

    fn elapsed(&self) -> Duration {
        Instant::now() - self.start
    }
}

impl Default for TokioClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for TokioClock {
    fn now(&self) -> Moment {
        // Start at one hour so that tests can express times in the past.
        Moment::from_nanos(0) + Duration::from_secs(3600) + self.elapsed()
    }

    fn wall_ms(&self) -> u64 {
        WALL_START_MS + u64::try_from(self.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}
