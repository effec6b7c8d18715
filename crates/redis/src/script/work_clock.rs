//! A clock that runs only while this thread does, so that a busy machine does not use up a script's time.

use std::{cell::Cell, time::Duration};

use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

/// Asking the kernel costs as much as a short script, so for this long after a reading the thread is taken to have run.
const READING_AGE_MAX: Duration = Duration::from_millis(1);

thread_local! {
    static LAST_READING: Cell<Option<(Instant, Duration)>> = const { Cell::new(None) };
}

/// Returns the thread's CPU time. It may go back by [`READING_AGE_MAX`].
pub(super) fn thread_time() -> Duration {
    let now = Instant::now();
    match LAST_READING.get() {
        Some((read_at, time)) if (read_at..read_at + READING_AGE_MAX).contains(&now) => time + (now - read_at),
        _ => {
            let time = clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default();
            LAST_READING.set(Some((now, time)));
            time
        }
    }
}
