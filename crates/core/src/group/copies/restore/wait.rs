//! [`CopyWait`]: how long a new owner has waited for the nodes that may have its slots' values (K10).

use std::time::Duration;

use tokio::time::Instant;

use crate::{
    cluster::Backoff,
    group::{copies::CopyParts, moves::contents::ArrivalId},
};

/// How long a quorum waits for absent nodes before it gives their values up. That outlasts the restart of a switch or the
/// migration of a virtual machine, and is still a bearable outage of those slots if the nodes are gone for good.
pub(in crate::group::copies) const RETURN_WAIT: Duration = Duration::from_secs(30);

/// After this time, the slots' requests fail at once. On a Redis connection they would hold up all later commands.
const REQUEST_WAIT: Duration = Duration::from_secs(3);

/// The most that one attempt counts for. A longer one means that this node has stood still, and not its peers.
const ATTEMPT_TIME_MAX: Duration = Duration::from_millis(2_500);

pub(in crate::group::copies) struct CopyWait<'a> {
    parts: &'a CopyParts,
    arrival: ArrivalId,
    waited: Duration,
    counted_until: Instant,
    backoff: Backoff,
}

impl<'a> CopyWait<'a> {
    pub(in crate::group::copies) fn new(parts: &'a CopyParts, arrival: ArrivalId) -> Self {
        Self { parts, arrival, waited: Duration::ZERO, counted_until: Instant::now(), backoff: Backoff::default() }
    }

    pub(in crate::group::copies) fn has_lasted(&self, time: Duration) -> bool {
        self.waited + self.last_attempt() >= time
    }

    /// Time without a quorum does not count, because then this node is the absent one.
    fn last_attempt(&self) -> Duration {
        if self.parts.cluster.has_quorum() {
            self.counted_until.elapsed().min(ATTEMPT_TIME_MAX)
        } else {
            Duration::ZERO
        }
    }

    pub(in crate::group::copies) fn refuses_requests(&self) -> bool {
        self.parts.cluster.needs_quorum() && self.has_lasted(REQUEST_WAIT)
    }

    pub(in crate::group::copies) fn note_progress(&mut self) {
        self.parts.contents.set_awaited(self.arrival, false);
        *self = Self::new(self.parts, self.arrival);
    }

    /// Waits before the next attempt.
    pub(in crate::group::copies) async fn back_off(&mut self) {
        let CopyParts { cluster, contents, cache, .. } = self.parts;
        if self.refuses_requests() && contents.set_awaited(self.arrival, true) {
            tracing::warn!(
                group = %cache.name(),
                slots = cache.slots_in_use(&contents.arriving(self.arrival)).len(),
                "refusing requests for up to {RETURN_WAIT:?}, because the nodes that have their values may return"
            );
        }
        self.backoff.wait(cluster).await;
        self.waited += self.last_attempt();
        self.counted_until = Instant::now();
    }
}
