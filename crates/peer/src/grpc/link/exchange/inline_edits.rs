//! [`InlineEdits`] lets an exchange run edits and store pages of copies without a task, for as long as they are quick.
//!
//! Most edits finish in a few microseconds, and a task would cost more than that. But the peer's pings and gets wait
//! while the exchange runs one, so slow edits get tasks, which other workers can take.

use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::Instant;

/// How long the edits of one poll may take.
const POLL_TIME_MAX: Duration = Duration::from_millis(5);

/// For how long all edits get tasks after that. It is twice the time that a script may take.
const PAUSE: Duration = Duration::from_secs(1);

pub(super) struct InlineEdits {
    time_in_poll: Duration,
    paused_until: Instant,
}

impl InlineEdits {
    pub(super) fn new() -> Self {
        Self { time_in_poll: Duration::ZERO, paused_until: Instant::now() }
    }

    pub(super) fn begin_poll(&mut self) {
        self.time_in_poll = Duration::ZERO;
    }

    /// Polls `edit` at most once. After `None` it needs a task.
    pub(super) fn try_finish<T>(&mut self, edit: impl Future<Output = T> + Unpin) -> Option<T> {
        let start = Some(Instant::now()).filter(|now| *now >= self.paused_until)?;
        let (result, end) = (edit.now_or_never(), Instant::now());
        self.time_in_poll += end - start;
        if self.time_in_poll > POLL_TIME_MAX {
            self.paused_until = end + PAUSE;
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn edits_get_tasks_for_a_while_after_they_have_taken_long() {
        let mut edits = InlineEdits::new();
        for expected in [Some(()), Some(()), None] {
            // `advance` moves the clock in its first poll, and then yields.
            assert_eq!(edits.try_finish(ready(())), expected);
            edits.try_finish(Box::pin(advance(POLL_TIME_MAX)));
        }
        edits.begin_poll();
        assert_eq!(edits.try_finish(ready(())), None);
        advance(PAUSE).await;
        assert_eq!(edits.try_finish(ready(())), Some(()));
    }
}
