//! [`FeedBackoff`]: the pauses between a listener's attempts to subscribe.

use std::time::Duration;

use tokio::time::Instant;

/// The initial pause, which is doubled on each failure.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct FeedBackoff {
    /// The last pause, and the error that has caused it.
    last: Option<(Duration, String)>,
}

impl FeedBackoff {
    /// Returns the pause after an attempt from that time has failed. Logs the first error of a series, and any that
    /// differs from the last, as when a closed connection is followed by a missing permission.
    pub(super) fn after_failure(&mut self, group: &str, started: Instant, error: String) -> Duration {
        let last = self.last.take().filter(|_| started.elapsed() <= BACKOFF_MAX);
        if last.as_ref().is_none_or(|(_, logged)| *logged != error) {
            tracing::warn!(%group, %error, "the origin's change feed is unavailable");
        }
        let pause = last.map_or(BACKOFF_MIN, |(pause, _)| (pause * 2).min(BACKOFF_MAX));
        self.last = Some((pause, error));
        pause
    }
}
