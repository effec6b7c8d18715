//! [`Alarm`]: a single timer for all deadlines in a flight table.
//!
//! Most flights complete long before their deadlines, so per-caller timers would be set and cancelled millions of times
//! per second for nothing. Instead, one timer is set to the earliest deadline, and a waiter resets it only if its own
//! is earlier. When it fires, a task wakes the expired waiters and sets it to the next deadline.
//!
//! Each shard records its earliest deadline in a [`ShardDeadline`]. Only shards with an expired deadline are scanned,
//! so one timeout costs at most one shard scan.
//!
//! The alarm accesses the table only through the [`AlarmTarget`] trait.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

/// The minimum interval between scans. A scan may visit every flight, and deadlines need no millisecond precision.
const SCAN_INTERVAL_MIN: Duration = Duration::from_millis(2);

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

/// A lower bound on the deadlines of a shard's waiters, in nanoseconds since the alarm was created.
pub(super) struct ShardDeadline(AtomicU64);

impl Default for ShardDeadline {
    fn default() -> Self {
        Self(AtomicU64::new(NEVER))
    }
}

impl ShardDeadline {
    /// Clears the deadline, so that the next waiter to be polled sets the alarm again.
    pub(super) fn clear(&self) {
        self.0.store(NEVER, Ordering::Relaxed);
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
    /// Call this under the lock that protects the waiter's waker. [`scan_if_due`](Self::scan_if_due) clears `due`
    /// before scanning, so either the scan finds the waiter or the waiter sees `due` cleared.
    pub(super) fn is_set_for(&self, due: &ShardDeadline, deadline: Instant) -> bool {
        due.0.load(Ordering::Relaxed) <= self.nanos(deadline)
    }

    /// Ensures that the alarm fires for this shard by `deadline`. The caller must not hold any of the table's locks.
    pub(super) fn set_for(&self, due: &ShardDeadline, deadline: Instant, target: &Arc<impl AlarmTarget>) {
        let at = self.nanos(deadline);
        due.0.fetch_min(at, Ordering::Relaxed);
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

    /// Runs `scan` if the shard's deadline has passed, and returns the shard's next deadline. `scan` must return the
    /// earliest deadline that has not expired.
    pub(super) fn scan_if_due(
        &self,
        due: &ShardDeadline,
        now: Instant,
        scan: impl FnOnce() -> Option<Instant>,
    ) -> Option<Instant> {
        if due.0.load(Ordering::Relaxed) <= self.nanos(now) {
            due.clear();
            if let Some(next) = scan() {
                due.0.fetch_min(self.nanos(next), Ordering::Relaxed);
            }
        }
        match due.0.load(Ordering::Relaxed) {
            NEVER => None,
            next => Some(self.start + Duration::from_nanos(next)),
        }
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
            let next = target.wake_expired(now).map(|next| self.alarm.nanos(next.max(now + SCAN_INTERVAL_MIN)));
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
    async fn shard_is_scanned_only_after_its_deadline() {
        let alarm = Alarm::new();
        let in_ms = |ms| alarm.start + Duration::from_millis(ms);
        let due = ShardDeadline(AtomicU64::new(alarm.nanos(in_ms(100))));
        let next = alarm.scan_if_due(&due, in_ms(99), || unreachable!("no deadline has passed"));
        assert_eq!(next, Some(in_ms(100)));
        assert_eq!(alarm.scan_if_due(&due, in_ms(100), || Some(in_ms(300))), Some(in_ms(300)));
        assert!(alarm.is_set_for(&due, in_ms(300)) && !alarm.is_set_for(&due, in_ms(299)));
        assert_eq!(alarm.scan_if_due(&due, in_ms(300), || None), None);
        assert_eq!(alarm.scan_if_due(&due, in_ms(999), || unreachable!("there are no waiters")), None);
    }
}
