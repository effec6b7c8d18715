//! [`FrameWait`] decides how long a frame waits for more requests.
//!
//! A frame costs both nodes far more than a request in it. While the worker has other tasks, a wait wastes no time, and
//! those tasks add requests. The lane waits in *rounds*: it yields until the worker has next polled its sockets.

use std::{ops::Range, time::Duration};

use tokio::time::Instant;

/// No round begins later than this.
const WAIT_MAX: Duration = Duration::from_millis(1);

/// In a shorter round, the worker has found nothing else to do.
const BUSY_ROUND_MIN: Duration = Duration::from_micros(10);

/// The numbers of pending requests at which a lane waits. A lone request gains nothing, and many fill frames anyway.
const WAITING_LOADS: Range<usize> = 2..32;

#[derive(Clone, Copy)]
pub(super) struct FrameWait {
    began_at: Instant,
    round_began_at: Instant,
    /// The lane's pending requests when the round began, including those that have been sent.
    load: usize,
    /// Whether the round before has raised the load.
    had_grown: bool,
}

impl FrameWait {
    pub(super) fn begin(load: usize, now: Instant) -> Self {
        Self { began_at: now, round_began_at: now, load, had_grown: true }
    }

    /// Returns the wait for another round, or `None` if the frame is to be sent.
    pub(super) fn after_round(self, load: usize, now: Instant) -> Option<Self> {
        let was_busy = now - self.round_began_at >= BUSY_ROUND_MIN;
        let has_time = now - self.began_at < WAIT_MAX;
        // Lanes that wait together keep the worker busy themselves, so two rounds without growth end the wait.
        let has_grown = load > self.load;
        let may_grow = (has_grown || self.had_grown) && WAITING_LOADS.contains(&load);
        (was_busy && has_time && may_grow).then_some(Self { round_began_at: now, load, had_grown: has_grown, ..self })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns after how many of the rounds the frame is sent. Each has its microseconds, and the load at its end.
    fn rounds_until_sent(rounds: &[(u64, usize)]) -> Option<usize> {
        let mut now = Instant::now();
        let mut wait = FrameWait::begin(1, now);
        for (index, &(micros, load)) in rounds.iter().enumerate() {
            now += Duration::from_micros(micros);
            let Some(next) = wait.after_round(load, now) else { return Some(index + 1) };
            wait = next;
        }
        None
    }

    #[test]
    fn frame_waits_until_the_worker_has_nothing_else_to_do() {
        assert_eq!(rounds_until_sent(&[(2, 5)]), Some(1));
        assert_eq!(rounds_until_sent(&[(100, 2), (50, 4), (2, 5)]), Some(3));
    }

    #[test]
    fn no_round_begins_after_a_millisecond() {
        assert_eq!(rounds_until_sent(&[(400, 2), (400, 3), (400, 4), (400, 5)]), Some(3));
    }

    #[test]
    fn two_rounds_in_a_row_without_growth_end_the_wait() {
        assert_eq!(rounds_until_sent(&[(20, 2), (20, 2), (20, 3), (20, 3), (20, 3), (20, 3)]), Some(5));
    }

    #[test]
    fn lane_with_one_request_or_with_many_does_not_wait() {
        assert_eq!(rounds_until_sent(&[(100, 1)]), Some(1));
        assert_eq!(rounds_until_sent(&[(100, 31), (100, 32)]), Some(2));
    }
}
