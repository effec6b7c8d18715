//! [`FullGroupLog`] warns that a group evicts values that it was configured to keep, or rejects writes.

use std::{mem, time::Duration};

use tokio::time::Instant;

/// The shortest time between two lines about one group. A full group evicts with nearly every write.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The evictions or the rejections of one group that no line has reported yet.
#[derive(Default)]
pub(super) struct FullGroupLog {
    unreported: u64,
    logged_at: Option<Instant>,
}

impl FullGroupLog {
    /// Adds `new` evictions, which may be none, and logs a line if one is due.
    pub(super) fn add_evictions(&mut self, group: &str, new: u64) {
        if let Some(evicted) = self.take_due(new) {
            tracing::warn!(
                %group,
                evicted,
                "a full group evicted values that can't be loaded again: raise its capacity on every node, or add nodes"
            );
        }
    }

    /// Does the same for rejected writes.
    pub(super) fn add_rejections(&mut self, group: &str, new: u64) {
        if let Some(rejected) = self.take_due(new) {
            tracing::warn!(%group, rejected, "a full group rejected writes: raise its capacity on every node, or delete keys");
        }
    }

    fn take_due(&mut self, new: u64) -> Option<u64> {
        self.unreported += new;
        if self.unreported == 0 || self.logged_at.is_some_and(|at| at.elapsed() < LOG_INTERVAL) {
            return None;
        }
        self.logged_at = Some(Instant::now());
        Some(mem::take(&mut self.unreported))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_line_a_minute_reports_all_evictions() {
        let mut log = FullGroupLog::default();
        for (seconds, new, due) in [(1, 0, None), (1, 2, Some(2)), (1, 3, None), (58, 4, None), (1, 0, Some(7))] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            assert_eq!(log.take_due(new), due, "{new} after {seconds} s");
        }
    }
}
