//! [`SystemClock`], the clock used in production.

use larder_core::{Clock, Moment};
use rustix::time::{ClockId, clock_gettime};

/// The operating system's monotonic and wall clocks.
///
/// ```
/// use larder::setup::{Clock, SystemClock};
///
/// let before = SystemClock.now();
/// assert!(SystemClock.now() >= before);
/// assert!(SystemClock.wall_ms() > 1_700_000_000_000);
/// ```
#[derive(Clone, Copy, Default, Debug)]
pub struct SystemClock;

/// Leases must expire even while the machine is suspended, so use a clock that counts suspended time where one exists.
#[cfg(any(target_os = "linux", target_os = "android"))]
const CLOCK: ClockId = ClockId::Boottime;
#[cfg(not(any(target_os = "linux", target_os = "android")))]
const CLOCK: ClockId = ClockId::Monotonic;

/// The clock's reading at boot, about three years. A node on a machine that has just booted receives values that expired
/// earlier and may still be served stale, and a [`Moment`] can't be negative.
const BOOT_NANOS: u64 = 100_000_000 * 1_000_000_000;

impl Clock for SystemClock {
    #[inline]
    fn now(&self) -> Moment {
        let time = clock_gettime(CLOCK);
        // Neither field can be negative, because the clock starts at boot.
        Moment::from_nanos(BOOT_NANOS + time.tv_sec.cast_unsigned() * 1_000_000_000 + time.tv_nsec.cast_unsigned())
    }

    fn wall_ms(&self) -> u64 {
        let time = clock_gettime(ClockId::Realtime);
        // Clamp times before 1970 to zero. Versions are only compared with each other, and they still increase.
        u64::try_from(time.tv_sec).map_or(0, |secs| secs * 1_000 + time.tv_nsec.cast_unsigned() / 1_000_000)
    }
}

/// Returns the whole milliseconds of `time`, saturating at `u64::MAX`.
#[cfg(any(feature = "http-api", feature = "tower"))]
pub(crate) fn millis(time: std::time::Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
