//! [`FollowLease`]: until when a group that follows its query may serve from the cache (T8).

use std::sync::atomic::{AtomicU64, Ordering};

use crate::Moment;

/// The end is a time and not a flag, so that it also passes while the process is paused.
pub(in crate::group) struct FollowLease(AtomicU64);

impl FollowLease {
    /// A group that follows no query needs no lease, and has one for ever.
    pub(super) fn new(is_needed: bool) -> Self {
        Self(AtomicU64::new(if is_needed { 0 } else { Moment::NEVER.as_nanos() }))
    }

    #[inline]
    pub(in crate::group) fn end(&self) -> Moment {
        Moment::from_nanos(self.0.load(Ordering::Acquire))
    }

    pub(in crate::group) fn extend_to(&self, end: Moment) {
        self.0.fetch_max(end.as_nanos(), Ordering::AcqRel);
    }

    pub(in crate::group) fn revoke(&self) {
        self.0.store(0, Ordering::Release);
    }
}
