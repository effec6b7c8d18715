//! [`Outage`]: slows the flushes down to single probes while the origin fails them all.

use std::time::Duration;

use tokio::time::Instant;

use super::{BATCHES_UNDER_WAY_MAX, RETRY_MIN};

/// The origin counts as down once this many batches in a row have failed as a whole.
const FAILURES_OF_OUTAGE: u32 = 3;

/// The longest pause between two probes, and so the longest that a recovery goes unnoticed.
const PROBE_PAUSE_MAX: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Outage {
    failures: u32,
    next_probe: Option<Instant>,
}

impl Outage {
    /// Records how a batch has ended, and returns whether the one before it had failed.
    pub(super) fn record(&mut self, now: Instant, has_failed: bool) -> bool {
        let had_failed = self.failures > 0;
        self.failures = if has_failed { self.failures.wrapping_add(1) } else { 0 };
        let pause = |probes| RETRY_MIN.saturating_mul(2_u32.saturating_pow(probes)).min(PROBE_PAUSE_MAX);
        self.next_probe = self.failures.checked_sub(FAILURES_OF_OUTAGE).map(|probes| now + pause(probes));
        had_failed
    }

    /// Lets the next batches start at once. The outage resumes when one of them fails.
    pub(super) const fn suspend(&mut self) {
        self.next_probe = None;
    }

    pub(super) const fn batches_max(&self) -> usize {
        if self.next_probe.is_some() { 1 } else { BATCHES_UNDER_WAY_MAX }
    }

    /// Returns when a batch that is `due` may start.
    pub(super) fn start_of(&self, due: Instant) -> Instant {
        self.next_probe.map_or(due, |probe| probe.max(due))
    }

    /// The origin may be up and fail only certain keys. So that those can't hold the others back, every second probe
    /// is the write that has failed least often.
    pub(super) const fn wants_least_tried_write(&self) -> bool {
        self.next_probe.is_some() && !self.failures.is_multiple_of(2)
    }
}
