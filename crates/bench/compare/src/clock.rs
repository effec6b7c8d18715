//! [`Stopwatch`] and [`wait_until`]: the only code in this crate that reads the system clock.

use std::{
    thread,
    time::{Duration, Instant},
};

use crate::process::BenchResult;

/// Generous, to allow for busy machines.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) struct Stopwatch(Instant);

impl Stopwatch {
    #[expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]
    pub(crate) fn start() -> Self {
        Self(Instant::now())
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.0.elapsed()
    }
}

/// Blocks this thread until `is_done` returns `true`.
pub(crate) fn wait_until(what: &str, mut is_done: impl FnMut() -> bool) -> BenchResult<()> {
    let watch = Stopwatch::start();
    while !is_done() {
        if watch.elapsed() > WAIT_MAX {
            return Err(format!("waited {WAIT_MAX:?} for {what}").into());
        }
        #[expect(clippy::disallowed_methods, reason = "nothing else is done on this thread")]
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
