//! What has gone wrong in a group, for the metrics and the daemon's list of problems.

use std::sync::atomic::Ordering;

use crate::{Group, stats::Failures};

/// The requests of this node's callers that the cluster or the origin failed or refused.
#[derive(Default, Debug)]
#[non_exhaustive]
pub struct FailedRequests {
    /// Each key of a get-many is one get.
    pub gets: Failures,
    /// Puts, deletes and invalidations of keys.
    pub writes: Failures,
}

/// Makes the group name the key of a failed load in its log and its [`Failures`].
pub fn name_failed_keys(group: &Group) {
    if let Some(origin) = group.0.origin.get() {
        origin.log.names_keys.store(true, Ordering::Relaxed);
    }
}

#[doc(hidden)]
impl Group {
    #[must_use]
    pub fn failed_requests(&self) -> &FailedRequests {
        &self.0.failed
    }

    /// Returns the failed loads and writes that the origin did not blame on their key or value.
    #[must_use]
    pub fn origin_failures(&self) -> Option<&Failures> {
        self.0.origin.get().map(|origin| &origin.log.failures)
    }

    /// Returns why this node can't follow the origin's change feed although it should.
    #[must_use]
    pub fn feed_failure(&self) -> Option<String> {
        self.0.feed.failure()
    }
}
