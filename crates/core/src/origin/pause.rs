//! [`OriginPause`]: the time for which an origin has asked to be left alone, as with HTTP's `Retry-After`.
//!
//! Requests wait for the end of the pause, so they are all ready at once when it comes. An origin that limits its rate
//! accepts some of them, but one that is down would refuse them all, after every pause. So unless the origin has
//! answered a request since its last refusal, one request goes ahead as a probe.

use std::time::Duration;

use tokio::time::Instant;

use crate::Error;

/// How often a request is attempted while the origin asks for pauses. With pauses of a second, that takes over a
/// minute. A shorter deadline ends the attempts sooner.
pub(crate) const PAUSED_ATTEMPTS_MAX: usize = 200;

/// The shortest pause. Without it, `Retry-After: 0` would have requests repeated in a tight loop.
const PAUSE_MIN: Duration = Duration::from_millis(100);

/// The longest pause. Some origins request an hour for a one-minute restart, which would block all loads for that long.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// How far a probe goes ahead of the other requests. A refusal usually arrives within this time.
const PROBE_TIME: Duration = Duration::from_millis(250);

pub(super) struct OriginPause {
    pub(super) until: Instant,
    /// The error that asked for the pause.
    pub(super) error: Error,
    probe: ProbeState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ProbeState {
    /// The origin has answered nothing since its last refusal.
    Due,
    /// The pause is over, but other requests wait for the probe until `until`.
    Sent,
    Needless,
}

impl OriginPause {
    /// Returns the pause after a refusal with `error`. It ends no sooner than an `earlier` one.
    pub(super) fn after_refusal(earlier: Option<Self>, error: &Error, now: Instant) -> Self {
        let until = now + error.origin_backoff().unwrap_or_default().clamp(PAUSE_MIN, PAUSE_MAX);
        match earlier {
            Some(earlier) if earlier.until >= until => Self { probe: ProbeState::Due, ..earlier },
            _ => Self { until, error: error.clone(), probe: ProbeState::Due },
        }
    }

    /// Notes that a request is sent after the end of the pause.
    pub(super) fn note_request(&mut self, now: Instant) {
        if self.probe == ProbeState::Due {
            self.probe = ProbeState::Sent;
            self.until = now + PROBE_TIME;
        }
    }

    pub(super) fn note_success(&mut self, now: Instant) {
        if self.probe == ProbeState::Sent {
            self.until = self.until.min(now);
        }
        self.probe = ProbeState::Needless;
    }
}

/// Returns whether a request has failed only because of a pause, which it either began or ran into.
pub(crate) fn asks_for_pause(error: &Error) -> bool {
    error.origin_backoff().is_some() && !error.is_about_one_key() && !error.is_invalid()
}
