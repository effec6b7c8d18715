//! [`Alarm`]: one timer for all deadlines of a table of flights.
//!
//! Most flights land long before their callers' deadlines. A timer for each caller would be set and cleared for nothing,
//! millions of times a second. So there is one, set for the earliest deadline: whoever waits compares theirs with it, and
//! moves it only if theirs is earlier. When it goes off, a task wakes the waiters that are late, and sets it for the earliest of the others.
//!
//! A table is divided into shards, and each has its earliest deadline written down as [`ShardDeadline`]. So only the shards are looked through in
//! which a deadline has passed: what one late caller costs is bounded by the waiters of a shard.
//!
//! It knows no flights: what there is to look through is the [`AlarmTarget`] of it.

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

/// The least time between two looks, of which each may be at all flights if some of every shard are late. Nobody needs a deadline exact to the millisecond.
const SCAN_INTERVAL_MIN: Duration = Duration::from_millis(2);

/// No deadline is watched.
const NEVER: u64 = u64::MAX;

/// What has deadlines to watch.
pub(super) trait AlarmTarget: Send + Sync + 'static {
    /// Its alarm.
    fn alarm(&self) -> &Arc<Alarm>;

    /// Wakes all whose deadline is not after `now`, and says which is the earliest of the others.
    fn wake_expired(&self, now: Instant) -> Option<Instant>;

    /// Takes back what all shards have due, and wakes all waiters.
    fn wake_all(&self);
}

/// A deadline before which no waiter of a shard is late, in nanoseconds after the alarm's start.
pub(super) struct ShardDeadline(AtomicU64);

impl Default for ShardDeadline {
    fn default() -> Self {
        Self(AtomicU64::new(NEVER))
    }
}

impl ShardDeadline {
    /// No deadline is known any more: who waits sets the alarm anew.
    pub(super) fn clear(&self) {
        self.0.store(NEVER, Ordering::Relaxed);
    }
}

/// When the next look is due.
pub(super) struct Alarm {
    start: Instant,
    /// Nanoseconds after the start.
    fires_at: AtomicU64,
    /// Whether there is a task that watches. Held to move `fires_at` to an earlier time.
    has_task: Mutex<bool>,
    rescheduled: Notify,
}

impl Alarm {
    pub(super) fn new() -> Arc<Self> {
        let (at, has_task) = (AtomicU64::new(NEVER), Mutex::default());
        Arc::new(Self { start: Instant::now(), fires_at: at, has_task, rescheduled: Notify::new() })
    }

    /// Whether it goes off by `deadline` for the shard of `due`. A waiter asks under the lock under which it is woken:
    /// [`scan_if_due`](Self::scan_if_due) takes `due` back before it looks, so that it either finds the waiter, or the waiter finds it taken back.
    pub(super) fn is_set_for(&self, due: &ShardDeadline, deadline: Instant) -> bool {
        due.0.load(Ordering::Relaxed) <= self.nanos(deadline)
    }

    /// Has it go off by `deadline` for the shard of `due`. Not to be called under a lock that the watched takes.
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

    /// Looks through a shard if a waiter there may be late by `now`: `scan` returns the earliest deadline of those that are not.
    /// Returns the shard's next deadline.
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

    /// The watch is about to look. Under the lock, so that a waiter that sets the alarm either does so after this, or has written down before
    /// what the watch then finds due.
    fn clear(&self) {
        let _guard = self.has_task.lock();
        self.fires_at.store(NEVER, Ordering::Relaxed);
    }

    fn nanos(&self, moment: Instant) -> u64 {
        let since = moment.saturating_duration_since(self.start);
        u64::try_from(since.as_nanos()).unwrap_or(NEVER - 1)
    }
}

/// The task that watches. It ends when nobody waits, or what it watches is gone.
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
    /// The runtime that it ran on may end before those who wait: they set the alarm anew.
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
        let next = alarm.scan_if_due(&due, in_ms(99), || unreachable!("nobody is late"));
        assert_eq!(next, Some(in_ms(100)));
        assert_eq!(alarm.scan_if_due(&due, in_ms(100), || Some(in_ms(300))), Some(in_ms(300)));
        assert!(alarm.is_set_for(&due, in_ms(300)) && !alarm.is_set_for(&due, in_ms(299)));
        assert_eq!(alarm.scan_if_due(&due, in_ms(300), || None), None);
        assert_eq!(alarm.scan_if_due(&due, in_ms(999), || unreachable!("nobody waits")), None);
    }
}
