//! [`Timetable`]: decides when each get is due.
//!
//! All callers share one schedule, so a blocked caller never delays a get that another could start.

use std::time::Duration;

use tokio::{
    sync::Mutex,
    task,
    time::{Instant, sleep_until},
};

use crate::Pace;

/// How late a timer can fire. Timers round up to whole milliseconds twice.
const TIMER_LATENESS_MAX: Duration = Duration::from_millis(2);

pub(crate) enum Timetable {
    /// A get is due as soon as a caller is free.
    Closed { end: Instant },
    /// Get number n is due n / `per_second` after the start.
    Open {
        start: Instant,
        per_second: f64,
        /// How many gets are due before the end.
        total: u64,
        /// The number of gets handed out. The lock is held while waiting for the next one, so only one task watches the
        /// clock.
        issued: Mutex<u64>,
    },
}

impl Timetable {
    /// # Panics
    ///
    /// If an open pace is not a finite number above 0.
    pub(crate) fn new(pace: Pace, start: Instant, duration: Duration) -> Self {
        let Pace::Open { per_second, .. } = pace else { return Self::Closed { end: start + duration } };
        assert!(per_second > 0.0 && per_second.is_finite(), "the rate must be finite and positive");
        let total = (duration.as_secs_f64() * per_second).ceil() as u64;
        Self::Open { start, per_second, total, issued: Mutex::new(0) }
    }

    /// Waits until the next get is due and returns its scheduled time, or `None` if no gets remain.
    pub(crate) async fn next(&self) -> Option<Instant> {
        match self {
            Self::Closed { end } => {
                let now = Instant::now();
                (now < *end).then_some(now)
            }
            Self::Open { start, per_second, total, issued } => {
                let mut issued = issued.lock().await;
                if *issued >= *total {
                    return None;
                }
                let due = *start + Duration::from_secs_f64(*issued as f64 / per_second);
                *issued += 1;
                wait_until(due).await;
                Some(due)
            }
        }
    }

    /// Returns the total number of gets, or `None` for a closed loop.
    pub(crate) fn total(&self) -> Option<u64> {
        match self {
            Self::Closed { .. } => None,
            Self::Open { total, .. } => Some(*total),
        }
    }
}

/// Waits precisely until `due`. Timers are too coarse: at 100,000 gets per second, each tick would start a burst
/// of 100. So the last stretch is a yielding spin, which uses a core but lets other tasks run.
async fn wait_until(due: Instant) {
    let mut previous = None;
    loop {
        let now = Instant::now();
        if now >= due {
            return;
        }
        if due - now > TIMER_LATENESS_MAX {
            sleep_until(due - TIMER_LATENESS_MAX).await;
        } else if previous == Some(now) {
            // The clock didn't advance, so it is tokio's paused clock, which only moves when all tasks sleep.
            sleep_until(due).await;
        } else {
            task::yield_now().await;
        }
        previous = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(per_second: f64, duration: Duration) -> Timetable {
        Timetable::new(Pace::Open { callers: 1, per_second }, Instant::now(), duration)
    }

    #[tokio::test(start_paused = true)]
    async fn a_timetable_has_as_many_gets_as_fit_before_its_end() {
        for (per_second, millis, gets) in [(100.0, 1000, 100), (3.0, 1000, 3), (0.1, 1000, 1), (1e6, 20, 20_000)] {
            let start = Instant::now();
            let timetable = open(per_second, Duration::from_millis(millis));
            assert_eq!(timetable.total(), Some(gets));
            let mut issued = 0;
            while let Some(due) = timetable.next().await {
                assert_eq!(due - start, Duration::from_secs_f64(issued as f64 / per_second));
                assert!(Instant::now() >= due);
                issued += 1;
            }
            assert_eq!(issued, gets);
        }
    }

    /// Uses the real clock, and retries because a busy machine can delay a whole run. With plain timers, the median
    /// delay would be half a millisecond in every run.
    #[tokio::test]
    #[ignore = "needs an idle machine"]
    async fn gets_start_when_they_are_due_and_not_at_a_timers_next_tick() {
        const LOADS_MAX: usize = 100;
        let mut medians = Vec::new();
        for _ in 0..LOADS_MAX {
            let timetable = open(20_000.0, Duration::from_millis(10));
            let mut late = Vec::new();
            while let Some(due) = timetable.next().await {
                late.push(due.elapsed());
            }
            late.sort();
            let median = late[late.len() / 2];
            if median < Duration::from_micros(100) {
                return;
            }
            medians.push(median);
        }
        panic!("the median delay was too high in every run: {medians:?}");
    }
}
