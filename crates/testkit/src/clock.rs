//! Clocks that don't follow tokio's time, and a way to skip that time beside real servers.

use std::time::Duration;

use larder_core::{Clock, Moment};
use rustix::time::{ClockId, clock_gettime};

/// The system's `CLOCK_BOOTTIME`, which keeps running during suspend. All nodes in a test see the same time.
#[derive(Clone, Copy, Debug)]
pub struct BootClock;

impl Clock for BootClock {
    fn now(&self) -> Moment {
        let time = clock_gettime(ClockId::Boottime);
        Moment::from_nanos(time.tv_sec.cast_unsigned() * 1_000_000_000 + time.tv_nsec.cast_unsigned())
    }

    fn wall_ms(&self) -> u64 {
        0
    }
}

/// A clock that stands still at the given wall time, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct FrozenClock(pub u64);

impl Clock for FrozenClock {
    fn now(&self) -> Moment {
        Moment::default()
    }

    fn wall_ms(&self) -> u64 {
        self.0
    }
}

/// Moves tokio's time ahead, and then lets it run again. The timeouts of requests in flight expire too.
pub async fn skip_time(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}
