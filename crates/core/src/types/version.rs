//! [`Version`] orders the values of a key, and [`HybridClock`] issues versions.
//!
//! A hybrid logical clock (Kulkarni et al., "Logical Physical Clocks", OPODIS 2014) follows the wall clock but never
//! goes backwards. If the wall clock stalls or is set back, it increments a counter instead.

use std::{
    fmt,
    str::FromStr,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

/// A timestamp of a hybrid clock: 48 bits of milliseconds since the Unix epoch and a 16-bit counter.
///
/// ```
/// use larder_core::version::HybridTime;
///
/// assert_eq!(HybridTime::from_bits(5 << 16 | 1).wall_ms(), 5);
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct HybridTime(u64);

impl HybridTime {
    /// Creates a timestamp from its wire representation.
    #[must_use]
    pub const fn from_bits(bits: u64) -> Self {
        Self(bits)
    }

    /// Returns the timestamp that lies `age` before `wall_ms`.
    pub(crate) fn before(wall_ms: u64, age: Duration) -> Self {
        let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        Self(wall_ms.saturating_sub(age_ms) << 16)
    }

    /// Returns the wire representation.
    #[must_use]
    pub const fn to_bits(self) -> u64 {
        self.0
    }

    /// Returns the wall clock part, in milliseconds since the Unix epoch.
    #[must_use]
    pub const fn wall_ms(self) -> u64 {
        self.0 >> 16
    }
}

/// A unique, ordered version of a key's value: a hybrid timestamp plus the issuing node's incarnation (V1). It is
/// formatted as 24 hexadecimal digits that sort in version order.
///
/// # Examples
///
/// ```
/// use larder_core::Version;
///
/// let version: Version = "0193a5c8e00000010000002a".parse()?;
/// assert_eq!(version.to_string(), "0193a5c8e00000010000002a");
/// assert!(version > Version::ZERO);
/// # Ok::<(), larder_core::version::ParseVersionError>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Version {
    time: HybridTime,
    incarnation: u32,
}

impl Version {
    /// A version lower than any that a clock issues.
    pub const ZERO: Self = Self { time: HybridTime(0), incarnation: 0 };

    /// Creates a version from a timestamp and the issuing node's incarnation.
    #[must_use]
    pub const fn new(time: HybridTime, incarnation: u32) -> Self {
        Self { time, incarnation }
    }

    /// Returns the timestamp.
    #[must_use]
    pub const fn reading(self) -> HybridTime {
        self.time
    }

    /// Returns the incarnation of the node that issued the version.
    #[must_use]
    pub const fn incarnation(self) -> u32 {
        self.incarnation
    }

    /// Returns the version of the bytes that an origin has stored in the place of those put under this one (V3). It has
    /// the same timestamp, which no other write of the key has.
    pub(crate) const fn revised(self) -> Self {
        Self { time: self.time, incarnation: self.incarnation.wrapping_add(1) }
    }

    /// Returns the version of the same value with another ttl (V3). Its timestamp still says when the content was
    /// written, which is what the repeat of an invalidation judges by (T6).
    ///
    /// It skips the [revised](Self::revised) version, because a condition on this version holds for that one too.
    pub(crate) const fn renewed(self) -> Self {
        let (incarnation, has_carry) = self.incarnation.overflowing_add(2);
        Self { time: HybridTime(self.time.0 + has_carry as u64), incarnation }
    }
}

#[doc(hidden)]
impl Version {
    /// Returns the version of the put from which this one comes, if an origin has revised that put's bytes. Otherwise no
    /// value of the key has had the result.
    #[must_use]
    pub const fn unrevised(self) -> Version {
        Version { time: self.time, incarnation: self.incarnation.wrapping_sub(1) }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}{:08x}", self.time.0, self.incarnation)
    }
}

impl fmt::Debug for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Version({self})")
    }
}

/// The error returned when a version string is not 24 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ParseVersionError;

impl fmt::Display for ParseVersionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a version is 24 hexadecimal digits")
    }
}

impl std::error::Error for ParseVersionError {}

impl FromStr for Version {
    type Err = ParseVersionError;

    fn from_str(text: &str) -> Result<Self, ParseVersionError> {
        if text.len() != 24 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(ParseVersionError);
        }
        let time = u64::from_str_radix(&text[..16], 16).map_err(|_| ParseVersionError)?;
        let incarnation = u32::from_str_radix(&text[16..], 16).map_err(|_| ParseVersionError)?;
        Ok(Self::new(HybridTime(time), incarnation))
    }
}

/// A clock that follows the wall clock, but never goes backwards or repeats a timestamp.
///
/// ```
/// use larder_core::HybridClock;
///
/// let clock = HybridClock::new(7);
/// let first = clock.next(1_750_000_000_000);
/// let second = clock.next(1_749_999_999_000); // The wall clock was turned back.
/// assert!(second > first);
/// ```
#[derive(Debug)]
pub struct HybridClock {
    last: AtomicU64,
    incarnation: u32,
}

impl HybridClock {
    /// Creates a clock. `incarnation` must be unique in the cluster.
    #[must_use]
    pub const fn new(incarnation: u32) -> Self {
        Self { last: AtomicU64::new(0), incarnation }
    }

    /// Issues the next version, given the wall clock time in milliseconds since the Unix epoch.
    pub fn next(&self, wall_ms: u64) -> Version {
        let wall = wall_ms << 16;
        let step = |last: u64| Some(wall.max(last + 1));
        let last = match self.last.try_update(Ordering::AcqRel, Ordering::Acquire, step) {
            Ok(last) | Err(last) => last,
        };
        Version::new(HybridTime(wall.max(last + 1)), self.incarnation)
    }

    /// Advances the clock past a peer's timestamp, so that later local events are ordered after it.
    pub fn observe(&self, time: HybridTime) {
        self.last.fetch_max(time.0, Ordering::AcqRel);
    }

    /// Returns the latest timestamp issued or observed.
    #[must_use]
    pub fn latest(&self) -> HybridTime {
        HybridTime(self.last.load(Ordering::Acquire))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_increase_when_the_wall_clock_stalls_or_goes_back() {
        let clock = HybridClock::new(7);
        let first = clock.next(1_000);
        let second = clock.next(1_000);
        let third = clock.next(400);
        let fourth = clock.next(2_000);
        assert!(first < second && second < third && third < fourth);
        assert_eq!(fourth.reading().wall_ms(), 2_000);
    }

    #[test]
    fn next_version_exceeds_an_observed_timestamp() {
        let clock = HybridClock::new(1);
        let other = HybridClock::new(2).next(9_000);
        clock.observe(other.reading());
        assert!(clock.next(1) > other);
    }

    #[test]
    fn version_string_preserves_order_and_round_trips() {
        let early = Version::new(HybridTime(5 << 16), u32::MAX);
        let late = Version::new(HybridTime((5 << 16) + 1), 0);
        assert!(early < late && early.to_string() < late.to_string());
        assert_eq!(late.to_string().parse(), Ok(late));
        for bad in ["", "12", "+193a5c8e00000010000002a", "0193a5c8e0000001000002ag", "é193a5c8e0000001000000aa"] {
            assert_eq!(bad.parse::<Version>(), Err(ParseVersionError), "{bad}");
        }
    }
}
