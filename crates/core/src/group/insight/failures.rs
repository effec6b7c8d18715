//! What has gone wrong in a group, for the metrics and the daemon's list of problems.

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
