//! [`FollowLease`]: until when a group that follows its query may serve from the cache (T8).

use std::{
    sync::atomic::{AtomicU64, Ordering},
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
}

impl FollowLease {
    /// A group that follows no query needs no lease, and has one for ever.
    pub(super) fn new(is_needed: bool) -> Self {
        let end = if is_needed { 0 } else { Moment::NEVER.as_nanos() };
        Self { end: end.into(), sealed_at: AtomicU64::default() }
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

    /// Calls `seal` unless that has been done within the length of a lease. A `sync` that this node has not heard of takes
    /// that long, and a get after it must share no load from before it.
    pub(super) fn seal_if_due(&self, now: Moment, seal: impl FnOnce()) {
        if now.since(Moment::from_nanos(self.sealed_at.load(Ordering::Acquire))) >= FOLLOW_LEASE {
            seal();
            self.sealed_at.fetch_max(now.as_nanos(), Ordering::AcqRel);
        }
    }
}
