//! [`ClusterClock`]: the time from which a node takes its timestamps, and by which it measures their age (V2).
//!
//! That is the wall clock, unless a clock was set back so far that the timestamps are more than a minute ahead of it.
//! They can't go back. Nor can they stand still for that long, because ages, the cutoffs of invalidations and the
//! fences after a crash rely on their advancing. So they run on from the monotonic clock, a little slower than real
//! time, until the wall clock has caught up.
//!
//! Timestamps that are less far ahead wait for the wall clock, and *creep* meanwhile. If they only counted events, a busy
//! node's earlier write would look newer than an idle node's later invalidation (T6).
//!
//! With a quorum, the clock also has a *limit*, which each request to vouch renews. A wall clock that jumps ahead would
//! otherwise issue versions that no peer has seen, and the next owner's would be lower. After a jump that peers would
//! not follow, the limit stays until a handshake shows that the new time is right.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;

use super::READING_AHEAD_MS_MAX;
use crate::{
    Clock, HybridClock, Moment, Version,
    types::{HybridTime, Now},
};

/// Timestamps that are ahead lose one part in this many of the time that passes. Ages are short by as much.
const CATCH_UP_PARTS: u32 = 16;

/// The steps of a timestamp's counter that make up one millisecond.
const TICKS_PER_MS: u64 = 1 << 16;

/// How fast timestamps creep. Few nodes issue more versions than that, and the wall clock needs 0.4% longer to catch up.
const CREEP_TICKS_PER_MS: u64 = 256;

pub(super) struct ClusterClock {
    pub(super) system: Arc<dyn Clock>,
    pub(super) versions: HybridClock,
    /// Whether there is a `lead`, so that requests need no lock otherwise.
    is_ahead: AtomicBool,
    lead: Mutex<Option<Lead>>,
    /// The bits that the creeping timestamps would have had at the time zero.
    creep_base: AtomicU64,
    limit_ms: AtomicU64,
    /// The readings of the system's clocks when the wall clock was last trusted.
    trusted_at: Mutex<Option<Now>>,
    awaits_handshake: AtomicBool,
}

/// The state of a clock that runs ahead of the wall clock.
struct Lead {
    began_at: Moment,
    /// The time since the Unix epoch that the clock showed at `read_at`.
    time: Duration,
    read_at: Moment,
}

impl ClusterClock {
    pub(super) fn new(system: Arc<dyn Clock>, incarnation: u32) -> Self {
        Self {
            system,
            versions: HybridClock::new(incarnation),
            is_ahead: AtomicBool::new(false),
            lead: Mutex::default(),
            creep_base: AtomicU64::new(0),
            limit_ms: AtomicU64::new(u64::MAX),
            trusted_at: Mutex::default(),
            awaits_handshake: AtomicBool::new(false),
        }
    }

    #[inline]
    pub(super) fn next_version(&self) -> Version {
        self.next_version_at(self.system.wall_ms())
    }

    #[inline]
    pub(super) fn next_version_at(&self, wall_ms: u64) -> Version {
        let time_ms = self.time_at(wall_ms);
        if self.versions.latest().wall_ms() > time_ms {
            self.creep(time_ms);
        }
        self.versions.next(time_ms)
    }

    /// Lets the timestamps creep on from `timestamp`, if that is ahead of the present `time_ms`.
    pub(super) fn creep_from(&self, timestamp: HybridTime, time_ms: u64) {
        if timestamp.wall_ms() > time_ms {
            self.creep_base.fetch_max(timestamp.to_bits() - time_ms * CREEP_TICKS_PER_MS, Ordering::Relaxed);
        }
    }

    #[cold]
    fn creep(&self, time_ms: u64) {
        let crept = self.creep_base.load(Ordering::Relaxed) + time_ms * CREEP_TICKS_PER_MS;
        let latest = self.versions.latest();
        if crept > latest.to_bits() {
            self.versions.observe(HybridTime::from_bits(crept));
        } else if latest.to_bits() - crept > TICKS_PER_MS {
            // No peer's timestamp explains the lead, so this node's own clock was set back.
            self.creep_from(latest, time_ms);
        }
    }

    /// Returns the time, given the wall clock's. Unlike [`Clock::wall_ms`], it does not look for a step back.
    #[inline]
    pub(super) fn time_at(&self, wall_ms: u64) -> u64 {
        self.limited(if self.is_ahead.load(Ordering::Relaxed) { self.advance() } else { wall_ms })
    }

    /// Returns the time without regard to the limit. Peers' timestamps are judged by it.
    #[inline]
    pub(super) fn unlimited_ms(&self) -> u64 {
        let wall_ms = self.system.wall_ms();
        if self.is_set_back(wall_ms) || self.is_ahead.load(Ordering::Relaxed) { self.advance() } else { wall_ms }
    }

    #[inline]
    fn limited(&self, time_ms: u64) -> u64 {
        time_ms.min(self.limit_ms.load(Ordering::Relaxed))
    }

    /// Moves the limit to `margin` from now, and issues a timestamp for the next frames to carry. If the clock has
    /// passed its old limit, `on_overrun` runs first.
    pub(super) fn renew_limit(&self, margin: Duration, on_overrun: impl FnOnce()) {
        let mut trusted_at = self.trusted_at.lock();
        let time_ms = self.advance();
        let overrun_ms = time_ms - self.limited(time_ms);
        if overrun_ms > 0 {
            on_overrun();
        }
        let now = Now::read(&*self.system);
        // A pause overruns the limit too, but there both clocks advance alike.
        let has_leapt = overrun_ms > READING_AHEAD_MS_MAX && trusted_at.is_some_and(|then| has_wall_leapt(then, now));
        self.awaits_handshake.store(has_leapt, Ordering::Relaxed);
        if !has_leapt {
            *trusted_at = Some(now);
            self.limit_ms.store(time_ms.saturating_add(margin.as_millis() as u64), Ordering::Relaxed);
            self.next_version();
        }
    }

    /// Returns whether the wall clock has leapt ahead, and no peer has agreed with it yet.
    #[inline]
    pub(super) fn awaits_handshake(&self) -> bool {
        self.awaits_handshake.load(Ordering::Relaxed)
    }

    /// Records that a peer's wall clock agrees with this one, so that the next renewal follows it.
    pub(super) fn trust_wall(&self) {
        let mut trusted_at = self.trusted_at.lock();
        *trusted_at = Some(Now::read(&*self.system));
        self.awaits_handshake.store(false, Ordering::Relaxed);
    }

    /// Moves the clock past `timestamp`, however far ahead that is.
    pub(super) fn jump_to(&self, timestamp: HybridTime) {
        self.versions.observe(timestamp);
        let time_ms = self.advance();
        self.creep_from(timestamp, time_ms);
    }

    /// Returns how far the clock moves in `elapsed` at its present rate.
    pub(super) fn progress_in(&self, elapsed: Duration) -> Duration {
        if !self.is_ahead.load(Ordering::Relaxed) {
            return elapsed;
        }
        elapsed.saturating_sub(elapsed / CATCH_UP_PARTS)
    }

    /// Returns how far the clock runs ahead of the wall clock, and since when.
    pub(super) fn lead(&self) -> Option<(Duration, Moment)> {
        let ahead = Duration::from_millis(self.advance().saturating_sub(self.system.wall_ms()));
        self.lead.lock().as_ref().map(|lead| (ahead, lead.began_at))
    }

    #[inline]
    fn is_set_back(&self, wall_ms: u64) -> bool {
        self.versions.latest().wall_ms() > wall_ms + READING_AHEAD_MS_MAX
    }

    /// Begins, continues or ends the lead, and returns the time.
    #[cold]
    fn advance(&self) -> u64 {
        let mut state = self.lead.lock();
        // Read before the wall clock, so that a pause between the two does not look like a step back.
        let latest_ms = self.versions.latest().wall_ms();
        let (wall_ms, now) = (self.system.wall_ms(), self.system.now());
        if state.is_none() {
            let ahead_ms = latest_ms.saturating_sub(wall_ms);
            if ahead_ms <= READING_AHEAD_MS_MAX {
                return wall_ms;
            }
            tracing::warn!(
                "versions are {} s ahead of the wall clock, because a node's clock was set back: check that NTP \
                 synchronizes all clocks. If they are right now, no action is needed",
                ahead_ms / 1_000
            );
            self.is_ahead.store(true, Ordering::Relaxed);
        }
        let lead = state.get_or_insert(Lead { began_at: now, time: Duration::ZERO, read_at: now });
        let continued = lead.time + self.progress_in(now.since(lead.read_at));
        lead.time = continued.max(Duration::from_millis(latest_ms));
        lead.read_at = now;
        let time_ms = lead.time.as_millis() as u64;
        if time_ms <= wall_ms {
            tracing::info!("the wall clock has caught up with the versions");
            *state = None;
            self.is_ahead.store(false, Ordering::Relaxed);
            return wall_ms;
        }
        // Peers can't take this time from their wall clocks, so frames must carry it even if no version is issued.
        self.versions.observe(HybridTime::before(time_ms, Duration::ZERO));
        time_ms
    }
}

/// Returns whether the wall clock has gained more on the monotonic clock than peers accept.
fn has_wall_leapt(then: Now, now: Now) -> bool {
    let expected_ms = then.wall_ms + now.moment.since(then.moment).as_millis() as u64;
    now.wall_ms > expected_ms + READING_AHEAD_MS_MAX
}

impl Clock for ClusterClock {
    fn now(&self) -> Moment {
        self.system.now()
    }

    #[inline]
    fn wall_ms(&self) -> u64 {
        self.limited(self.unlimited_ms())
    }
}
