//! [`PeerContact`] lets a node notice that it was paused, and may have been replaced (A1).

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

use crate::Moment;

/// The longest time for which a peer's response confirms this node's membership: half the default `hot_lease`.
const CONFIRMATION_TTL_MAX: Duration = Duration::from_millis(500);

/// The shortest time for which a response confirms membership, since busy peers respond slowly.
const CONFIRMATION_TTL_MIN: Duration = Duration::from_millis(250);

/// How long a quorum's replies confirm a node (Q1). A stall of most of this fails requests, and a takeover waits for it.
pub(crate) const QUORUM_TTL: Duration = Duration::from_secs(2);

/// Tracks when a peer last confirmed this node's membership by answering a request.
///
/// Only requests sent while the confirmation is valid extend it. Once it has expired, the node must check with its
/// peers.
pub(crate) struct PeerContact {
    /// When the last answered request was sent, or [`Moment::NEVER`] if there are no peers.
    last: AtomicU64,
    /// How long a confirmation is valid, in nanoseconds: half the shortest `hot_lease` of any group.
    validity: AtomicU64,
    /// How many times the confirmation has expired.
    doubt_count: AtomicU64,
    /// Whether the node has stopped, after which nothing confirms it.
    has_ended: AtomicBool,
    /// Whether only a quorum confirms the node. `last` is then the expiry itself, and the validity is zero.
    needs_quorum: bool,
}

impl PeerContact {
    pub(crate) fn new() -> Self {
        let validity = AtomicU64::new(nanos(CONFIRMATION_TTL_MAX));
        Self {
            last: AtomicU64::new(Moment::NEVER.as_nanos()),
            validity,
            doubt_count: AtomicU64::new(0),
            has_ended: AtomicBool::new(false),
            needs_quorum: false,
        }
    }

    /// Creates a contact that is not confirmed, and that no single response extends.
    pub(crate) fn by_quorum() -> Self {
        Self { last: AtomicU64::new(0), validity: AtomicU64::new(0), needs_quorum: true, ..Self::new() }
    }

    pub(crate) fn last(&self) -> Moment {
        Moment::from_nanos(self.last.load(Ordering::Relaxed))
    }

    pub(crate) fn validity(&self) -> Duration {
        Duration::from_nanos(self.validity.load(Ordering::Relaxed))
    }

    pub(crate) fn expires_at(&self) -> Moment {
        self.last() + self.validity()
    }

    /// Returns whether this node's membership was confirmed recently. Always true without peers, which avoids reading
    /// the clock.
    #[inline]
    pub(crate) fn is_confirmed(&self, now: impl FnOnce() -> Moment) -> bool {
        self.is_alone() || now() < self.expires_at()
    }

    /// Returns how many times the confirmation has expired. If this changes during an operation, its result may be
    /// outdated.
    pub(crate) fn doubt_count(&self) -> u64 {
        self.doubt_count.load(Ordering::Acquire)
    }

    /// Returns whether this node has no peers.
    #[inline]
    pub(crate) fn is_alone(&self) -> bool {
        self.last() == Moment::NEVER
    }

    /// Shortens the validity of a confirmation to suit a group with this `hot_lease`.
    pub(crate) fn limit_to_lease(&self, lease: Duration) {
        self.validity.fetch_min(nanos((lease / 2).max(CONFIRMATION_TTL_MIN)), Ordering::Relaxed);
    }

    /// Records that a peer answered a request that was sent at `sent`.
    #[inline]
    pub(crate) fn record_response(&self, sent: Moment) {
        let last = self.last();
        if last < sent && sent < self.expires_at() {
            self.last.fetch_max(sent.as_nanos(), Ordering::Relaxed);
        }
    }

    pub(crate) fn set(&self, to: Moment) {
        self.last.store(to.as_nanos(), Ordering::SeqCst);
        // Check afterwards: a concurrent `end` is either seen here or overwrites the value.
        if self.has_ended() {
            self.last.store(0, Ordering::SeqCst);
        }
    }

    /// Lets the confirmation expire for good.
    pub(crate) fn end(&self) {
        self.has_ended.store(true, Ordering::SeqCst);
        self.validity.store(0, Ordering::SeqCst);
        self.last.store(0, Ordering::SeqCst);
    }

    #[inline]
    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::SeqCst)
    }

    /// Records whether the new view has any peers.
    pub(crate) fn set_has_peers(&self, has_peers: bool, now: Moment) {
        match (has_peers, self.is_alone()) {
            _ if self.needs_quorum => {}
            (true, true) => self.set(now),
            // After a pause, the peers may only seem to be gone. Believe an empty member list only if a peer has
            // answered recently.
            (false, false) if self.is_confirmed(|| now) => self.set(Moment::NEVER),
            _ => {}
        }
    }

    pub(crate) fn count_doubt(&self) {
        self.doubt_count.fetch_add(1, Ordering::AcqRel);
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
