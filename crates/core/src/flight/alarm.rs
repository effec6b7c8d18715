//! [`Alarm`]: a single timer for all deadlines in a flight table.
//!
//! Most flights complete long before their deadlines, so per-caller timers would be set and cancelled millions of times
//! per second for nothing. Instead, one timer is set to the earliest deadline, and a waiter resets it only if its own
//! is earlier. When it fires, a task wakes the expired waiters and sets it to the next deadline.
//!
//! Each shard records its earliest deadline in a [`ShardDeadline`]. When that deadline passes, the task scans the shard
//! and lists its waiters by deadline. The next scan is needed only when a waiter that joined after this scan expires.
//! So a shard is scanned about once per request timeout, even if all its waiters time out one after another.
//!
//! The alarm accesses the table only through the [`AlarmTarget`] trait.

use std::{
    cmp::Reverse,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    task::Waker,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

/// The minimum interval between two firings. Deadlines need no millisecond precision.
const INTERVAL_MIN: Duration = Duration::from_millis(2);

/// The sentinel for "no deadline".
const NEVER: u64 = u64::MAX;

/// A table of waiters whose deadlines an [`Alarm`] enforces.
pub(super) trait AlarmTarget: Send + Sync + 'static {
    fn alarm(&self) -> &Arc<Alarm>;

    /// Wakes the waiters whose deadlines have passed, and returns the earliest remaining deadline.
    fn wake_expired(&self, now: Instant) -> Option<Instant>;

    /// Clears every shard's deadline and wakes all waiters, so that they set the alarm again.
    fn wake_all(&self);
}

/// The deadlines of a shard's waiters.
pub(super) struct ShardDeadline {
    /// A lower bound for the waiters that came since the last scan, in nanoseconds since the alarm was created.
    unlisted: AtomicU64,
    /// The waiters that the last scan found, latest deadline first. Those that have left since are woken in vain.
    listed: Mutex<Vec<(Instant, Waker)>>,
}

impl Default for ShardDeadline {
    fn default() -> Self {
        Self { unlisted: AtomicU64::new(NEVER), listed: Mutex::default() }
    }
}

impl ShardDeadline {
    /// Forgets all deadlines, so that the next waiter to be polled sets the alarm again.
    pub(super) fn clear(&self) {
        self.unlisted.store(NEVER, Ordering::Relaxed);
        let _dropped_unlocked = std::mem::take(&mut *self.listed.lock());
    }
}

/// A timer that fires at the earliest deadline of any waiter.
pub(super) struct Alarm {
    start: Instant,
    /// When the alarm fires, in nanoseconds since `start`.
    fires_at: AtomicU64,
    /// Whether the timer task is running. This lock is also held to move the alarm earlier.
    has_task: Mutex<bool>,
    rescheduled: Notify,
}

impl Alarm {
    pub(super) fn new() -> Arc<Self> {
        let (fires_at, has_task) = (AtomicU64::new(NEVER), Mutex::default());
        Arc::new(Self { start: Instant::now(), fires_at, has_task, rescheduled: Notify::new() })
    }

    /// Returns whether the alarm will fire for this shard by `deadline`.
    ///
    /// Call this under the lock that protects the waiter's waker. [`take_expired`](Self::take_expired) clears `due`
    /// before scanning, so either the scan finds the waiter or the waiter sees `due` cleared.
    pub(super) fn is_set_for(&self, due: &ShardDeadline, deadline: Instant) -> bool {
        due.unlisted.load(Ordering::Relaxed) <= self.nanos(deadline)
    }

    /// Ensures that the alarm fires for this shard by `deadline`. The caller must not hold any of the table's locks.
    pub(super) fn set_for(&self, due: &ShardDeadline, deadline: Instant, target: &Arc<impl AlarmTarget>) {
        let at = self.nanos(deadline);
        due.unlisted.fetch_min(at, Ordering::Relaxed);
        let mut has_task = self.has_task.lock();
        let is_earlier = at < self.fires_at.fetch_min(at, Ordering::Relaxed);
        if !std::mem::replace(&mut *has_task, true) {
            drop(has_task);
            let task = AlarmTask { alarm: target.alarm().clone(), target: Arc::downgrade(target), has_ended: false };
            tokio::spawn(task.run());
        } else if is_earlier {
            self.rescheduled.notify_one();
        }
    }

    /// Moves the shard's expired waiters to `expired`, and returns its next deadline. `scan` returns all its waiters,
    /// and runs only if one that is not listed yet may have expired.
    pub(super) fn take_expired(
        &self,
        due: &ShardDeadline,
        now: Instant,
        scan: impl FnOnce() -> Vec<(Instant, Waker)>,
        expired: &mut Vec<Waker>,
    ) -> Option<Instant> {
        if due.unlisted.load(Ordering::Relaxed) <= self.nanos(now) {
            due.clear();
            let mut waiters = scan();
            waiters.sort_by_key(|(deadline, _)| Reverse(*deadline));
            *due.listed.lock() = waiters;
        }
        let mut listed = due.listed.lock();
        let unexpired = listed.partition_point(|(deadline, _)| now < *deadline);
        expired.extend(listed.drain(unexpired..).rev().map(|(_, waker)| waker));
        let unlisted = Some(due.unlisted.load(Ordering::Relaxed)).filter(|at| *at != NEVER);
        let unlisted = unlisted.map(|at| self.start + Duration::from_nanos(at));
        unlisted.into_iter().chain(listed.last().map(|(deadline, _)| *deadline)).min()
    }

    /// Clears the alarm before a scan. The lock ensures that a concurrent waiter either sets the alarm afterwards, or
    /// has already published a deadline that the scan will see.
    fn clear(&self) {
        let _guard = self.has_task.lock();
        self.fires_at.store(NEVER, Ordering::Relaxed);
    }

    fn nanos(&self, moment: Instant) -> u64 {
        let since = moment.saturating_duration_since(self.start);
        u64::try_from(since.as_nanos()).unwrap_or(NEVER - 1)
    }
}

/// The timer task. It exits when no waiters are left or the table is dropped.
struct AlarmTask<W: AlarmTarget> {
    alarm: Arc<Alarm>,
    target: Weak<W>,
    has_ended: bool,
}

impl<W: AlarmTarget> AlarmTask<W> {
    async fn run(mut self) {
        loop {
            let at = self.alarm.start + Duration::from_nanos(self.alarm.fires_at.load(Ordering::Relaxed));
            tokio::select! {
                () = sleep_until(at) => {}
                () = self.alarm.rescheduled.notified() => continue,
            }
            let Some(target) = self.target.upgrade() else { break };
            self.alarm.clear();
            let now = Instant::now();
            let next = target.wake_expired(now).map(|next| self.alarm.nanos(next.max(now + INTERVAL_MIN)));
            let mut has_task = self.alarm.has_task.lock();
            let before = self.alarm.fires_at.fetch_min(next.unwrap_or(NEVER), Ordering::Relaxed);
            if next.is_none() && before == NEVER {
                *has_task = false;
                break;
            }
        }
        self.has_ended = true;
    }
}

impl<W: AlarmTarget> Drop for AlarmTask<W> {
    /// If the task's runtime shuts down, wakes the waiters on other runtimes so that they spawn a new task.
    fn drop(&mut self) {
        if self.has_ended {
            return;
        }
        let mut has_task = self.alarm.has_task.lock();
        self.alarm.fires_at.store(NEVER, Ordering::Relaxed);
        *has_task = false;
        drop(has_task);
        if let Some(target) = self.target.upgrade() {
            target.wake_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waiters_that_expire_one_after_another_cost_one_scan() {
        let (alarm, due, mut expired) = (Alarm::new(), ShardDeadline::default(), Vec::new());
        let in_ms = |ms| alarm.start + Duration::from_millis(ms);
        let no_scan = || unreachable!("all waiters that may have expired are listed");
        due.unlisted.store(alarm.nanos(in_ms(100)), Ordering::Relaxed);
        assert_eq!(alarm.take_expired(&due, in_ms(99), no_scan, &mut expired), Some(in_ms(100)));
        let scan = || (100..200).map(|ms| (in_ms(ms), Waker::noop().clone())).collect();
        assert_eq!(alarm.take_expired(&due, in_ms(100), scan, &mut expired), Some(in_ms(101)));
        for ms in 101..200 {
            let next = alarm.take_expired(&due, in_ms(ms), no_scan, &mut expired);
            assert_eq!((next, expired.len() as u64), ((ms < 199).then(|| in_ms(ms + 1)), ms - 99));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waiter_that_comes_after_a_scan_sets_the_alarm_even_if_an_earlier_one_is_listed() {
        let (alarm, due, mut expired) = (Alarm::new(), ShardDeadline::default(), Vec::new());
        let in_ms = |ms| alarm.start + Duration::from_millis(ms);
        let waiter = |ms| move || vec![(in_ms(ms), Waker::noop().clone())];
        due.unlisted.store(0, Ordering::Relaxed);
        assert_eq!(alarm.take_expired(&due, in_ms(0), waiter(100), &mut expired), Some(in_ms(100)));
        assert!(!alarm.is_set_for(&due, in_ms(300)));
        due.unlisted.store(alarm.nanos(in_ms(300)), Ordering::Relaxed);
        assert_eq!(alarm.take_expired(&due, in_ms(100), Vec::new, &mut expired), Some(in_ms(300)));
        assert_eq!((alarm.take_expired(&due, in_ms(300), waiter(300), &mut expired), expired.len()), (None, 2));
    }
}
