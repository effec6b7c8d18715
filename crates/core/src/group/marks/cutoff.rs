//! [`Cutoff`]: the time of an invalidation's first attempt, which keeps a repeat from removing newer values (T6).

use std::time::Duration;

use crate::{
    Moment,
    cluster::Cluster,
    identity::READING_AHEAD_MS_MAX,
    message::{InvalidationTarget, PendingInvalidation},
    types::HybridTime,
};

#[derive(Clone, Copy)]
pub(in crate::group) struct Cutoff {
    /// The invalidation applies to the values from this time and before.
    pub(in crate::group) time: HybridTime,
    /// The number of the last view in which all members have reported their clocks.
    pub(in crate::group) agreed_under: Option<u64>,
    /// Whether no clock may move the time any more, because a repeat must not remove a second value.
    pub(in crate::group) is_final: bool,
    began_at: Moment,
    /// The wall clock at that moment. Just after a pause, timestamps can lag far behind it (V2).
    began_wall_ms: u64,
    /// The timestamp of the first attempt, plus as much as that was ahead of this node's clock.
    with_lead: HybridTime,
    /// When the caller stopped waiting. What it has written since must stay, unless a clock has leapt.
    limit: Option<HybridTime>,
}

impl Cutoff {
    pub(in crate::group) fn now(cluster: &Cluster) -> Self {
        let time = cluster.next_version().reading();
        let lead_ms = time.wall_ms().saturating_sub(cluster.identity().time_ms());
        let with_lead = HybridTime::before(time.wall_ms() + lead_ms, Duration::ZERO);
        let began_wall_ms = cluster.clock().wall_ms();
        Self {
            time,
            agreed_under: None,
            is_final: false,
            began_at: cluster.now(),
            began_wall_ms,
            with_lead,
            limit: None,
        }
    }

    /// Describes an invalidation of `target` with this cutoff for another node.
    pub(in crate::group) fn describe(mut self, target: InvalidationTarget, cluster: &Cluster) -> PendingInvalidation {
        let limit = self.limit_to_now(cluster);
        let age = cluster.now().since(self.began_at);
        PendingInvalidation { target, cutoff: self.time, cutoff_max: limit.max(self.time), age }
    }

    /// Returns the cutoff that another node has [described](Self::describe).
    pub(in crate::group) fn resume(pending: &PendingInvalidation, cluster: &Cluster) -> Self {
        Self {
            time: pending.cutoff,
            agreed_under: None,
            is_final: false,
            began_at: cluster.now().before(pending.age),
            began_wall_ms: cluster.clock().wall_ms().saturating_sub(pending.age.as_millis() as u64),
            with_lead: pending.cutoff,
            limit: Some(pending.cutoff_max),
        }
    }

    /// Records that the caller no longer waits, and returns since when.
    pub(in crate::group) fn limit_to_now(&mut self, cluster: &Cluster) -> HybridTime {
        *self.limit.get_or_insert_with(|| cluster.next_version().reading())
    }

    /// Allows for a member whose clock now shows `reading`. If that clock is ahead, the values that the member
    /// stamped just before the first attempt look newer than they are.
    pub(in crate::group) fn allow_for_clock(&mut self, reading: HybridTime, cluster: &Cluster) {
        if self.is_final {
            return;
        }
        let elapsed = cluster.identity().progress_since(self.began_at);
        // Two clocks can't order the events within a millisecond, so all of those count as older.
        let estimate = HybridTime::before(reading.wall_ms() + 1, elapsed).min(reading);
        // A clock that is this far ahead has been corrected since, and its timestamps stood still until its node
        // noticed that. Both the estimate and the limit would then spare values from before the first attempt.
        if estimate.wall_ms() > self.time.wall_ms().max(self.began_wall_ms) + READING_AHEAD_MS_MAX {
            self.time = reading;
            return;
        }
        let at_first_attempt = if estimate <= self.time {
            // The estimate is too early by the reply's transit. And timestamps that were ahead have only crept since
            // (V2), while the member may have heard from the fast clock later than this node did.
            HybridTime::before(self.with_lead.wall_ms() + 1, Duration::ZERO).min(reading)
        } else {
            estimate
        };
        let limited = self.limit.map_or(at_first_attempt, |limit| limit.min(at_first_attempt));
        self.time = self.time.max(limited);
    }

    /// Returns a cutoff that covers both.
    pub(in crate::group) fn merge(self, other: Self) -> Self {
        Self {
            time: self.time.max(other.time),
            agreed_under: self.agreed_under.min(other.agreed_under),
            is_final: self.is_final || other.is_final,
            began_at: self.began_at.max(other.began_at),
            began_wall_ms: self.began_wall_ms.max(other.began_wall_ms),
            with_lead: self.with_lead.max(other.with_lead),
            limit: self.limit.max(other.limit),
        }
    }
}
