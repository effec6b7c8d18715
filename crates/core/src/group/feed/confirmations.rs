//! [`Confirmations`]: what a listener to a query's feed can confirm to each member (T8).
//!
//! The feed says up to which time it has reported all commits. That holds for a member once the invalidations that were
//! queued by then have reached it. Each member is judged by itself, so one that is down stops no other's caching.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::group::invalidation::InvalidationCourier;

/// How long after the time that a listener confirms a node may serve from its cache. A value can be stale for this long
/// if the listeners fail.
pub(super) const FOLLOW_LEASE: Duration = Duration::from_secs(5);

pub(super) struct Confirmations {
    courier: Arc<InvalidationCourier>,
    /// Those of the last [`FOLLOW_LEASE`], the oldest first.
    checkpoints: Mutex<VecDeque<Checkpoint>>,
}

/// The invalidations up to `number` cover all commits before `as_of`.
#[derive(Clone, Copy)]
struct Checkpoint {
    as_of: Instant,
    number: u64,
}

impl Confirmations {
    pub(super) fn new(courier: Arc<InvalidationCourier>) -> Self {
        Self { courier, checkpoints: Mutex::default() }
    }

    /// Records that the invalidations of all commits before `as_of` are queued.
    pub(super) fn add(&self, as_of: Instant) {
        let mut checkpoints = self.checkpoints.lock();
        checkpoints.push_back(Checkpoint { as_of, number: self.courier.last_number() });
        let expired = checkpoints.partition_point(|it| it.as_of.elapsed() >= FOLLOW_LEASE);
        checkpoints.drain(..expired);
        self.courier.progress.notify_waiters();
    }

    pub(super) fn clear(&self) {
        self.checkpoints.lock().clear();
    }

    /// Returns the age beyond which all commits have been invalidated on `member`, or on all members for `None`.
    pub(super) fn age_for(&self, member: Option<&str>) -> Option<Duration> {
        // A checkpoint that was added after the look at the backlog could have invalidations that the look has missed.
        let checkpoints = self.checkpoints.lock();
        let missed = self.courier.first_missed_by(member);
        let latest = checkpoints.iter().rfind(|it| missed.is_none_or(|missed| it.number < missed.number))?;
        Some(latest.as_of.elapsed())
    }

    /// Returns whether `member` has the invalidations of all commits before `time`.
    pub(super) fn has_applied(&self, member: &str, time: Instant) -> bool {
        let checkpoint = self.checkpoints.lock().iter().copied().find(|it| it.as_of >= time);
        checkpoint
            .is_some_and(|it| self.courier.first_missed_by(Some(member)).is_none_or(|missed| it.number < missed.number))
    }

    /// Returns whether `member` has been out of reach for so long that this node's last confirmation to it has expired.
    pub(super) fn has_lapsed(&self, member: &str) -> bool {
        self.courier.first_missed_by(Some(member)).is_some_and(|missed| missed.accepted_at.elapsed() >= FOLLOW_LEASE)
    }
}
