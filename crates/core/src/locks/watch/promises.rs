//! [`GivenPromises`]: the limits that this node has promised its watchers, and the ttls that it has in use (X1).
//!
//! A reply may be lost, so the node cannot know which of its promises a watcher holds. It honours each promise until
//! that promise expires, or until the watcher confirms a later one.

use std::time::Duration;

use super::{CLOCK_SLACK, PROMISE_TIME, millis};
use crate::{Moment, cluster::NodeRun, locks::fence::wall_ms_of, message::LockPromise, types::LOCK_TTL_MAX};

/// How long a ttl stays in the promises after its last grant or renewal. Locks that are taken at least this often cost
/// no extra message.
const IN_USE_TIME: Duration = Duration::from_secs(30);

/// The least ttl that a node promises. It spares short locks a message, and a takeover takes about as long.
const TTL_MIN: Duration = Duration::from_secs(1);

/// The most promises that bind a node at once. Two watchers get four a second.
const PROMISES_MAX: usize = 1_024;

/// A promise that a watcher may hold.
#[derive(Clone)]
pub(super) struct GivenPromise {
    pub(super) to: NodeRun,
    limits: LockPromise,
    made_at: Moment,
    /// When the watcher last asked for a promise. A raise does not prolong that one.
    pub(super) asked_at: Moment,
}

impl GivenPromise {
    /// Returns the time from which the watcher would no longer apply this promise to a process that has just gone.
    pub(super) fn ends_at(&self) -> Moment {
        self.asked_at + PROMISE_TIME
    }

    /// Like [`ends_at`](Self::ends_at), for a node that is cut off. `None` if it needs no quorum or proof.
    pub(super) fn ends_for_cut_off_at(&self) -> Option<Moment> {
        (!self.limits.cut_off_for.is_zero()).then(|| self.asked_at + self.limits.cut_off_for)
    }

    fn covers(&self, ttl: Duration, fence: u64, now: Moment) -> bool {
        ttl <= self.limits.ttl
            && wall_ms_of(fence) <= self.limits.clock_ms + millis(now.since(self.made_at) + CLOCK_SLACK)
    }
}

#[derive(Default)]
pub(super) struct GivenPromises {
    /// The oldest first.
    given: Vec<GivenPromise>,
    last_number: u64,
    /// When a lock was last granted or renewed, by its ttl in seconds, rounded up.
    used_at: Vec<Option<Moment>>,
    highest_fence: u64,
}

impl GivenPromises {
    /// Makes all later promises cover a lock that is granted or renewed now.
    pub(super) fn note_use(&mut self, ttl: Duration, fence: u64, now: Moment) {
        let seconds = millis(ttl.min(LOCK_TTL_MAX)).div_ceil(1_000) as usize;
        self.used_at.resize(self.used_at.len().max(seconds + 1), None);
        self.used_at[seconds] = Some(now);
        self.highest_fence = self.highest_fence.max(fence);
    }

    /// Returns the promises that such a lock would break.
    pub(super) fn broken_by(&self, ttl: Duration, fence: u64, now: Moment) -> Vec<GivenPromise> {
        self.given.iter().filter(|promise| !promise.covers(ttl, fence, now)).cloned().collect()
    }

    /// Promises `to` the limits that are in use. Returns `None` if there are too many promises.
    pub(super) fn give(
        &mut self,
        to: NodeRun,
        cut_off_for: Duration,
        clock_ms: u64,
        now: Moment,
    ) -> Option<LockPromise> {
        (self.given.len() < PROMISES_MAX).then(|| self.add(to, (now, cut_off_for), clock_ms, now))
    }

    /// Returns limits that can replace those of all promises to `to`. `None` if it holds none.
    pub(super) fn raise(&mut self, to: &NodeRun, clock_ms: u64, now: Moment) -> Option<LockPromise> {
        let to_watcher = || self.given.iter().filter(|promise| promise.to == *to);
        let asked_at = to_watcher().map(|promise| promise.asked_at).max()?;
        let cut_off_for = to_watcher().map(|promise| promise.limits.cut_off_for).max()?;
        Some(self.add(to.clone(), (asked_at, cut_off_for), clock_ms, now))
    }

    fn add(
        &mut self,
        to: NodeRun,
        (asked_at, cut_off_for): (Moment, Duration),
        clock_ms: u64,
        now: Moment,
    ) -> LockPromise {
        self.last_number += 1;
        let clock_ms = clock_ms.max(wall_ms_of(self.highest_fence));
        let limits = LockPromise { number: self.last_number, ttl: self.ttl_in_use(now), clock_ms, cut_off_for };
        self.given.push(GivenPromise { to, limits, made_at: now, asked_at });
        limits
    }

    /// Returns the longest ttl in use, or what is left of an older lock if that is more.
    fn ttl_in_use(&self, now: Moment) -> Duration {
        let ttls = (0..).map(Duration::from_secs).zip(&self.used_at).filter_map(|(ttl, used_at)| {
            let unused_for = now.since((*used_at)?);
            Some(if unused_for < IN_USE_TIME { ttl } else { ttl.saturating_sub(unused_for) })
        });
        ttls.fold(TTL_MIN, Duration::max)
    }

    /// Ends the promises to `to` that are older than `number`.
    pub(super) fn end_before(&mut self, to: &NodeRun, number: u64) {
        self.given.retain(|promise| promise.to != *to || promise.limits.number >= number);
    }

    /// Ends `promises`, but not those that were made since.
    pub(super) fn end(&mut self, promises: &[GivenPromise]) {
        self.given.retain(|given| !promises.iter().any(|ended| ended.limits.number == given.limits.number));
    }

    pub(super) fn end_where(&mut self, has_ended: impl Fn(&GivenPromise) -> bool) {
        self.given.retain(|promise| !has_ended(promise));
    }
}
