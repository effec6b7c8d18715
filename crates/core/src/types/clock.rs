//! The clock interface. The core gets its time from an injected [`Clock`] and never reads the system clock.

use std::{ops::Add, sync::Arc, time::Duration};

/// A point in monotonic time, in nanoseconds since an arbitrary start. The clock keeps running during suspend
/// (`CLOCK_BOOTTIME` on Linux). Leases, TTLs and proofs of authority are measured on it.
///
/// ```
/// use std::time::Duration;
/// use larder_core::Moment;
///
/// let start = Moment::from_nanos(0);
/// let end = start + Duration::from_secs(3);
/// assert_eq!(end.since(start), Duration::from_secs(3));
/// assert_eq!(start.since(end), Duration::ZERO);
/// assert!(end < Moment::NEVER);
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Moment(u64);

impl Moment {
    /// A moment later than any that a clock will reach.
    pub const NEVER: Self = Self(u64::MAX);

    /// Returns the moment `nanos` nanoseconds after the clock's start.
    #[must_use]
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Returns the nanoseconds since the clock's start.
    #[must_use]
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Returns the time elapsed since `earlier`, saturating at zero.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// Subtracts `by`, saturating at the clock's start.
    #[must_use]
    pub fn before(self, by: Duration) -> Self {
        Self(self.0.saturating_sub(nanos(by)))
    }
}

impl Add<Duration> for Moment {
    type Output = Self;

    fn add(self, after: Duration) -> Self {
        Self(self.0.saturating_add(nanos(after)))
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// A source of monotonic and wall clock time, for timestamps and comparisons. Timers use tokio's clock instead.
///
/// ```
/// use larder_core::{Clock, Moment};
///
/// /// A clock that never advances.
/// struct Stopped;
///
/// impl Clock for Stopped {
///     fn now(&self) -> Moment {
///         Moment::from_nanos(1)
///     }
///
///     fn wall_ms(&self) -> u64 {
///         1_750_000_000_000
///     }
/// }
/// assert_eq!(Stopped.now(), Stopped.now());
/// ```
pub trait Clock: Send + Sync + 'static {
    /// Returns the monotonic time, which keeps advancing while the machine is suspended.
    fn now(&self) -> Moment;

    /// Returns the wall clock time in milliseconds since the Unix epoch. It may jump.
    fn wall_ms(&self) -> u64;
}

/// A snapshot of both clocks, taken once for a batch of operations.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Now {
    /// The monotonic time, including time spent suspended.
    pub moment: Moment,
    /// The wall clock time, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
}

impl Now {
    /// Reads both clocks.
    pub fn read(clock: &(impl Clock + ?Sized)) -> Self {
        Self { moment: clock.now(), wall_ms: clock.wall_ms() }
    }
}

impl<C: Clock + ?Sized> Clock for Arc<C> {
    fn now(&self) -> Moment {
        (**self).now()
    }

    fn wall_ms(&self) -> u64 {
        (**self).wall_ms()
    }
}
