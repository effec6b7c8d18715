//! Counts a request's time in transit against its deadline (P8).
//!
//! The kernel keeps retransmitting a frame after its sender has given up. To let the receiver recognize such a late
//! frame, each frame carries its send time, expressed on the receiver's clock.

use std::{
    sync::atomic::{AtomicI64, Ordering::Relaxed},
    time::Duration,
};

use larder_core::Moment;
use tokio::time::Instant;

use crate::grpc::limits::DEADLINE_MAX;

/// The responder's clock may run slower than the requester's by one part in this many. NTP slews by half as much.
const DRIFT_DIVISOR: u64 = 1_000;

/// An idle connection is pinged at this interval, so that the allowance for drift shortens no deadline by over 10 ms.
pub(super) const READING_INTERVAL: Duration = Duration::from_secs(10);

const UNKNOWN: i64 = i64::MIN;

/// A lower bound on the responder's clock, as an offset from the requester's.
///
/// A response shows a time that had passed when it arrived. The quickest response gives the best bound.
pub(super) struct ResponderClock(AtomicI64);

impl Default for ResponderClock {
    fn default() -> Self {
        Self(AtomicI64::new(UNKNOWN))
    }
}

impl ResponderClock {
    /// Forgets all readings. A new connection may lead to another process.
    pub(super) fn reset(&self) {
        self.0.store(UNKNOWN, Relaxed);
    }

    pub(super) fn observe(&self, responder_time: u64, now: Moment) {
        if responder_time != 0 {
            self.0.fetch_max(responder_time.cast_signed().saturating_sub(slowed(now)), Relaxed);
        }
    }

    /// Returns a time that the responder's clock has passed at `now`, or 0 if the responder does not report its clock.
    pub(super) fn at(&self, now: Moment) -> u64 {
        self.0.load(Relaxed).saturating_add(slowed(now)).try_into().unwrap_or(0)
    }
}

fn slowed(now: Moment) -> i64 {
    (now.as_nanos() - now.as_nanos() / DRIFT_DIVISOR).cast_signed()
}

/// When a request frame arrived, and how long it may have travelled.
#[derive(Clone, Copy)]
pub(super) struct FrameArrival {
    at: Instant,
    transit_ms: u64,
}

impl FrameArrival {
    pub(super) fn new(responder_time: u64, now: Moment) -> Self {
        #[cfg(feature = "simulation")]
        let responder_time = if super::simulation::COUNTS_TRANSIT.get() { responder_time } else { 0 };
        let transit_ns = if responder_time == 0 { 0 } else { now.as_nanos().saturating_sub(responder_time) };
        Self { at: Instant::now(), transit_ms: transit_ns / 1_000_000 }
    }

    /// Returns the deadline of a request that had `left_ms` when it was sent, or `None` if it arrived too late.
    #[inline]
    pub(super) fn deadline(self, left_ms: u64) -> Option<Instant> {
        (left_ms > self.transit_ms)
            .then(|| self.at + Duration::from_millis(left_ms - self.transit_ms).min(DEADLINE_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn bound_follows_the_quickest_response_and_allows_for_drift() {
        let (clock, at) = (ResponderClock::default(), |seconds| Moment::from_nanos(seconds * SECOND));
        clock.observe(0, at(900));
        assert_eq!(clock.at(at(900)), 0, "the responder reports no time");
        clock.observe(5 * SECOND, at(1_000));
        clock.observe(6 * SECOND, at(1_004));
        assert_eq!(clock.at(at(1_010)), 15 * SECOND - SECOND / 100);
        clock.reset();
        clock.observe(SECOND, at(1_010));
        assert_eq!(clock.at(at(1_010)), SECOND);
    }
}
