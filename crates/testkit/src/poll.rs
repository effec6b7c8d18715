//! Waits for conditions that have no notification.

use std::time::Duration;

use crate::http::client::within;

/// The usual pause between two checks of a condition.
pub const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Checks `condition` until it holds, and panics if that takes longer than `time`.
pub async fn poll_until(time: Duration, what: &str, condition: impl AsyncFnMut() -> bool) {
    poll_every(POLL_INTERVAL, time, what, condition).await;
}

/// Like [`poll_until`], with the given pause between checks.
pub async fn poll_every(interval: Duration, time: Duration, what: &str, mut condition: impl AsyncFnMut() -> bool) {
    within(time, what, async {
        while !condition().await {
            tokio::time::sleep(interval).await;
        }
    })
    .await;
}
