//! [`FrameWait`] decides how long a short frame waits for more requests.
//!
//! A frame costs both nodes far more than a request in it. While the runtime has other work, a wait wastes no time, and
//! that work adds requests. A *round* lasts until the runtime has polled its sockets and has run the tasks that were
//! ready.

use std::{ops::Range, time::Duration};

use tokio::time::Instant;

/// The longest time for which a frame begins another round.
const WAIT_MAX: Duration = Duration::from_millis(1);

/// A shorter round shows that the runtime has nothing else to do.
const BUSY_ROUND_MIN: Duration = Duration::from_micros(10);

/// With how many pending requests a lane waits. A lone caller gains nothing, and many callers fill frames anyway.
const WAITING_LOADS: Range<usize> = 2..32;

#[derive(Clone, Copy)]
pub(super) struct FrameWait {
    began_at: Instant,
    round_began_at: Instant,
}

impl FrameWait {
    pub(super) fn begin(now: Instant) -> Self {
        Self { began_at: now, round_began_at: now }
    }

    /// Returns the wait for another round, or `None` if the frame is to be sent.
    pub(super) fn after_round(self, lane_load: usize, now: Instant) -> Option<Self> {
        let was_busy = now - self.round_began_at >= BUSY_ROUND_MIN;
        let has_time = now - self.began_at < WAIT_MAX;
        (was_busy && has_time && WAITING_LOADS.contains(&lane_load)).then_some(Self { round_began_at: now, ..self })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns after how many of the rounds the frame is sent. Each has its microseconds, and the load at its end.
    fn rounds_until_sent(rounds: &[(u64, usize)]) -> Option<usize> {
        let mut now = Instant::now();
        let mut wait = FrameWait::begin(now);
        for (index, &(micros, load)) in rounds.iter().enumerate() {
            now += Duration::from_micros(micros);
            let Some(next) = wait.after_round(load, now) else { return Some(index + 1) };
            wait = next;
        }
        None
    }

    #[test]
    fn frame_waits_until_the_runtime_has_nothing_else_to_do() {
        assert_eq!(rounds_until_sent(&[(2, 5)]), Some(1));
        assert_eq!(rounds_until_sent(&[(100, 2), (50, 4), (2, 4)]), Some(3));
    }

    #[test]
    fn busy_runtime_sends_after_a_millisecond() {
        assert_eq!(rounds_until_sent(&[(250, 2); 100]), Some(4));
    }

    #[test]
    fn neither_a_lone_request_nor_a_long_frame_waits() {
        assert_eq!(rounds_until_sent(&[(100, 1)]), Some(1));
        assert_eq!(rounds_until_sent(&[(100, 31), (100, 32)]), Some(2));
    }
}
