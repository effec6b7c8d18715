//! [`FollowLease`]: until when a group that follows its query may serve from the cache (T8).

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

use crate::Moment;

/// How long after the time that a decoder confirms a node may serve from its cache. A value can be stale for this long if
/// the listeners fail.
pub(in crate::group) const FOLLOW_LEASE: Duration = Duration::from_secs(5);

pub(in crate::group) struct FollowLease {
    /// The end is a time and not a flag, so that it also passes while the process is paused.
    end: AtomicU64,
    /// When the running loads were last sealed for lack of a lease.
    sealed_at: AtomicU64,
    /// Whether most members don't answer, so that their `sync` does not wait at all.
    is_outnumbered: AtomicBool,
}

impl FollowLease {
    /// A group that follows no query needs no lease, and has one for ever.
    pub(super) fn new(is_needed: bool) -> Self {
        let end = if is_needed { 0 } else { Moment::NEVER.as_nanos() };
        Self { end: end.into(), sealed_at: AtomicU64::default(), is_outnumbered: AtomicBool::default() }
    }

    #[inline]
    pub(in crate::group) fn end(&self) -> Moment {
        Moment::from_nanos(self.end.load(Ordering::Acquire))
    }

    pub(in crate::group) fn extend_to(&self, end: Moment) {
        self.end.fetch_max(end.as_nanos(), Ordering::AcqRel);
    }

    pub(in crate::group) fn revoke(&self) {
        self.end.store(0, Ordering::Release);
    }

    pub(in crate::group) fn set_outnumbered(&self, is_outnumbered: bool) {
        self.is_outnumbered.store(is_outnumbered, Ordering::Relaxed);
    }

    /// Calls `seal` if a `sync` that this node has not heard of may have passed since the last time, because a get after it
    /// must share no load from before it. Such a `sync` takes the length of a lease, unless this node is outnumbered.
    pub(super) fn seal_if_due(&self, now: Moment, seal: impl FnOnce()) {
        let sealed_at = Moment::from_nanos(self.sealed_at.load(Ordering::Acquire));
        if now.since(sealed_at) >= FOLLOW_LEASE || self.is_outnumbered.load(Ordering::Relaxed) {
            seal();
            self.sealed_at.fetch_max(now.as_nanos(), Ordering::AcqRel);
        }
    }
}
