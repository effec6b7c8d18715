//! [`OriginQueue`]: decides which request gets the next free origin permit.
//!
//! Requests are served in FIFO order while the origin keeps up. Under overload, FIFO would make every request wait
//! until its caller has timed out. So the queue follows Facebook's "controlled delay" and "adaptive LIFO" (Maurer,
//! "Fail at Scale", ACM Queue 13(8), 2015):
//!
//! - If the queue has not emptied for [`BURST_DURATION_MAX`], it is overloaded. A new load is then rejected immediately
//!   unless it can be served soon. If the backlog is too long for that, new loads are served before the backlog.
//! - If new loads then take every permit for the same duration, the backlog is rejected to free its callers'
//!   connections. Its loads are rejected at the pace at which they arrived, because thousands of callers that retry at
//!   once would delay hits.
//! - If the origin becomes slower than estimated, the newest loads go first, since they can still meet their deadlines.
//!
//! Writes have their own FIFO queue and alternate with loads. A rejected write costs its caller more than a rejected
//! load, so it is only rejected if its deadline is at risk. Write-behind flushes use at most [three
//! quarters](FLUSH_QUARTERS_MAX) of the permits, so that hung flushes cannot block reads.
//!
//! This is a state machine without I/O: the caller passes in the time and delivers the decisions. Queued loads are
//! bounded by the [flight table](crate::flight::FLIGHTS_MAX), and queued writes by the number of waiting callers.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

/// How long the queue may stay non-empty before it counts as overloaded. This lets a burst of a thousand keys through.
const BURST_DURATION_MAX: Duration = Duration::from_secs(1);

/// Under overload, a load may wait for its remaining time divided by this. The queue then drains within two seconds
/// after the overload ends.
const OVERLOAD_WAIT_DIVISOR: u32 = 10;

/// Under overload, a load may still wait this many times the mean latency. Clients that wait for each response before
/// they send again keep the queue busy without growing it, and should not be rejected.
const OVERLOAD_WAIT_LATENCIES: u32 = 4;

/// The queue switches to LIFO when a load has waited this many times as long as allowed. A full queue is always close
/// to that limit, and its oldest loads should not be passed over for mere jitter.
const OVERDUE_FACTOR: u32 = 2;

/// The approximate number of requests in the moving average of the latency.
const LATENCY_SAMPLES: u32 = 8;

/// A latency sample is capped at this multiple of the mean, so that a hung request does not skew it.
const OUTLIER_FACTOR: u32 = 2;

/// How many quarters of the permits flushes may hold. Rounded up, so with three or fewer permits they may hold all.
const FLUSH_QUARTERS_MAX: usize = 3;

/// All writes together leave one permit in this many to loads, so that writes that wait for locked rows don't block
/// reads. A larger share would cost the origin's write capacity.
const PERMITS_PER_RESERVED: usize = 16;

/// The kind of request that needs an origin permit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PermitKind {
    /// A load, with its deadline.
    Load(Instant),
    /// A write, with its deadline. A write-behind flush has none.
    Write(Option<Instant>),
}

/// The permits and wait queues of one origin. `W` is the handle used to notify a queued request.
pub(super) struct OriginQueue<W> {
    size: usize,
    in_use: usize,
    /// The number of permits held by flushes.
    flushes: usize,
    /// The number of permits held by all writes.
    writing: usize,
    /// The moving average of how long a load holds its permit. Zero until the first load finishes.
    load_latency: Duration,
    /// The same for writes that have a deadline.
    write_latency: Duration,
    /// Loads queued before the overload was detected.
    burst: ArrivalQueue<W>,
    /// Loads queued during the overload.
    newcomers: ArrivalQueue<W>,
    writes: ArrivalQueue<W>,
    /// The time since which at least one load has always been queued.
    backlog_since: Option<Instant>,
    /// The time since which new loads have had all permits while the burst was waiting.
    starved_since: Option<Instant>,
    next_id: u64,
    last_was_write: bool,
}

/// Queued requests in arrival order.
type ArrivalQueue<W> = BTreeMap<u64, QueuedRequest<W>>;

struct QueuedRequest<W> {
    queued_at: Instant,
    deadline: Option<Instant>,
    /// If the oldest load is still queued at this time, the queue switches to LIFO.
    overdue_at: Option<Instant>,
    is_write: bool,
    waiter: W,
}

impl<W> QueuedRequest<W> {
    fn has_outlasted_a_burst(&self, now: Instant) -> bool {
        now - self.queued_at >= BURST_DURATION_MAX
    }
}

/// The requests to notify, which the caller must do after releasing the queue's lock.
#[must_use]
pub(super) struct PermitDecisions<W> {
    /// Requests that were granted a permit.
    pub(super) granted: Vec<W>,
    /// Requests that would not get a permit in time.
    pub(super) refused: Vec<W>,
}

impl<W> OriginQueue<W> {
    pub(super) fn new(size: usize) -> Self {
        Self {
            size,
            in_use: 0,
            flushes: 0,
            writing: 0,
            load_latency: Duration::ZERO,
            write_latency: Duration::ZERO,
            burst: ArrivalQueue::new(),
            newcomers: ArrivalQueue::new(),
            writes: ArrivalQueue::new(),
            backlog_since: None,
            starved_since: None,
            next_id: 0,
            last_was_write: false,
        }
    }

    pub(super) fn in_use(&self) -> usize {
        self.in_use
    }

    /// Takes a permit if one is free, and returns whether it did.
    pub(super) fn try_acquire(&mut self, kind: PermitKind) -> bool {
        let (is_write, is_flush) = (matches!(kind, PermitKind::Write(_)), kind == PermitKind::Write(None));
        let is_free = self.in_use < self.size && (!is_write || self.may_write(is_flush));
        if is_free {
            self.in_use += 1;
            self.flushes += usize::from(is_flush);
            self.writing += usize::from(is_write);
        }
        is_free
    }

    fn may_write(&self, is_flush: bool) -> bool {
        let reserved = self.size / PERMITS_PER_RESERVED;
        (reserved == 0 || self.writing + reserved < self.size)
            && !(is_flush && self.flushes >= (self.size * FLUSH_QUARTERS_MAX).div_ceil(4))
    }

    /// Queues a request when no permit is free. Returns an ID for [`cancel`](Self::cancel), or `None` if the request
    /// would not get a permit in time.
    pub(super) fn enqueue(&mut self, kind: PermitKind, now: Instant, waiter: W) -> (Option<u64>, PermitDecisions<W>) {
        let mut decisions = PermitDecisions { granted: Vec::new(), refused: Vec::new() };
        self.shed_starved_burst(now, &mut decisions);
        let is_overloaded = self.is_overloaded(now);
        let (fifo, deadline, overdue_at) = match kind {
            PermitKind::Write(Some(deadline)) if self.would_write_be_late(deadline, now) => {
                decisions.refused.push(waiter);
                return (None, decisions);
            }
            PermitKind::Write(deadline) => (&mut self.writes, deadline, None),
            PermitKind::Load(deadline) => {
                let budget = wait_budget(deadline, self.load_latency, now);
                let overload_budget =
                    ((deadline - now) / OVERLOAD_WAIT_DIVISOR).max(self.load_latency * OVERLOAD_WAIT_LATENCIES);
                let wait_max = if is_overloaded { budget.min(overload_budget) } else { budget };
                let overdue_at = now.checked_add(budget.min(wait_max * OVERDUE_FACTOR));
                if is_overloaded && self.expected_wait(self.burst.len() + self.newcomers.len()) <= wait_max {
                    for (id, waiting) in std::mem::take(&mut self.burst) {
                        let overdue_at = waiting.overdue_at.min(overdue_at);
                        self.newcomers.insert(id, QueuedRequest { overdue_at, ..waiting });
                    }
                }
                if is_overloaded && self.expected_wait(self.newcomers.len()) > wait_max {
                    decisions.refused.push(waiter);
                    return (None, decisions);
                }
                let fifo = if is_overloaded { &mut self.newcomers } else { &mut self.burst };
                (fifo, Some(deadline), overdue_at)
            }
        };
        let id = self.next_id;
        self.next_id += 1;
        let is_write = matches!(kind, PermitKind::Write(_));
        fifo.insert(id, QueuedRequest { queued_at: now, deadline, overdue_at, is_write, waiter });
        if let PermitKind::Load(_) = kind {
            self.backlog_since.get_or_insert(now);
        }
        (Some(id), decisions)
    }

    /// Estimates how long a load waits behind `ahead` others, and the writes that alternate with them.
    fn expected_wait(&self, ahead: usize) -> Duration {
        let position = ahead + 1 + self.writes.len().min(ahead + 1);
        self.load_latency.mul_f64(position as f64 / self.size.max(1) as f64)
    }

    /// Returns whether a new write would miss its deadline behind the queued writes and the loads that alternate with
    /// them. Never true during a burst.
    fn would_write_be_late(&self, deadline: Instant, now: Instant) -> bool {
        let (writes, loads) = (self.writes.len() + 1, self.burst.len() + self.newcomers.len());
        // Loads get every other permit for as long as they keep coming.
        let loads = if self.is_overloaded(now) { writes } else { loads.min(writes) };
        let work = self.write_latency.mul_f64(writes as f64) + self.load_latency.mul_f64(loads as f64);
        self.writes.first_key_value().is_some_and(|(_, oldest)| oldest.has_outlasted_a_burst(now))
            && work.div_f64(self.size.max(1) as f64) > wait_budget(deadline, self.write_latency, now)
    }

    /// Removes a request from the queue.
    pub(super) fn cancel(&mut self, id: u64) {
        for fifo in [&mut self.burst, &mut self.newcomers, &mut self.writes] {
            fifo.remove(&id);
        }
        self.reset_if_drained();
    }

    pub(super) const fn size(&self) -> usize {
        self.size
    }

    pub(super) const fn load_latency(&self) -> Duration {
        self.load_latency
    }

    /// Releases a permit. `latency` is the duration of the request, if it was measured.
    pub(super) fn release(&mut self, kind: PermitKind, latency: Option<Duration>, now: Instant) -> PermitDecisions<W> {
        self.in_use -= 1;
        self.flushes -= usize::from(kind == PermitKind::Write(None));
        self.writing -= usize::from(matches!(kind, PermitKind::Write(_)));
        if let Some(latency) = latency {
            let (mean, first_guess) = match kind {
                PermitKind::Load(_) => (&mut self.load_latency, latency),
                // Start low, so that a slow first write does not get the queued ones rejected.
                PermitKind::Write(_) => (&mut self.write_latency, latency / LATENCY_SAMPLES),
            };
            let before = if mean.is_zero() { first_guess } else { *mean };
            *mean = (before * (LATENCY_SAMPLES - 1) + latency.min(before * OUTLIER_FACTOR)) / LATENCY_SAMPLES;
        }
        self.grant_free_permits(now)
    }

    /// Changes the number of permits. Excess permits in use are retired as they are released.
    pub(super) fn resize(&mut self, size: usize, now: Instant) -> PermitDecisions<W> {
        self.size = size;
        self.grant_free_permits(now)
    }

    /// Returns whether the backlog has lasted too long to be a burst.
    fn is_overloaded(&self, now: Instant) -> bool {
        self.backlog_since.is_some_and(|since| now - since >= BURST_DURATION_MAX)
    }

    /// Grants free permits to queued requests, and rejects requests that would miss their deadlines.
    fn grant_free_permits(&mut self, now: Instant) -> PermitDecisions<W> {
        let mut decisions = PermitDecisions { granted: Vec::new(), refused: Vec::new() };
        while self.in_use < self.size
            && let Some(next) = self.pop_next(now)
        {
            // Ignore the latency estimate during a burst: it may be based on one slow response.
            let latency = match self.last_was_write {
                true if next.has_outlasted_a_burst(now) => self.write_latency,
                false if self.is_overloaded(now) => self.load_latency,
                _ => Duration::ZERO,
            };
            let has_time = next.deadline.is_none_or(|deadline| now + latency < deadline);
            self.in_use += usize::from(has_time);
            self.flushes += usize::from(next.deadline.is_none());
            self.writing += usize::from(has_time && next.is_write);
            let list = if has_time { &mut decisions.granted } else { &mut decisions.refused };
            list.push(next.waiter);
        }
        self.shed_starved_burst(now, &mut decisions);
        decisions
    }

    /// Rejects the loads of a burst that has made no progress for too long, at the pace at which they arrived.
    fn shed_starved_burst(&mut self, now: Instant, decisions: &mut PermitDecisions<W>) {
        if let (Some(starved_since), Some(backlog_since)) = (self.starved_since, self.backlog_since) {
            let wait_max = (starved_since - backlog_since) + BURST_DURATION_MAX.max(self.load_latency);
            while let Some(oldest) = self.burst.first_entry().filter(|oldest| now - oldest.get().queued_at > wait_max) {
                decisions.refused.push(oldest.remove().waiter);
            }
        }
        self.reset_if_drained();
    }

    /// Removes and returns the request to serve next.
    fn pop_next(&mut self, now: Instant) -> Option<QueuedRequest<W>> {
        let is_eligible = |first: &QueuedRequest<W>| self.may_write(first.deadline.is_none());
        let has_write = self.writes.first_key_value().is_some_and(|(_, first)| is_eligible(first));
        let passes_burst = !self.newcomers.is_empty() && !self.burst.is_empty();
        self.starved_since = passes_burst.then(|| self.starved_since.unwrap_or(now));
        let loads = if self.newcomers.is_empty() { &mut self.burst } else { &mut self.newcomers };
        if loads.is_empty() && !has_write {
            return None;
        }
        let is_write = has_write && (loads.is_empty() || !self.last_was_write);
        let fifo = if is_write { &mut self.writes } else { loads };
        let is_late = !is_write && fifo.first_key_value()?.1.overdue_at.is_some_and(|overdue_at| overdue_at < now);
        let (_, next) = if is_late { fifo.pop_last() } else { fifo.pop_first() }?;
        self.last_was_write = is_write;
        Some(next)
    }

    /// Clears the overload state as the load queues drain.
    fn reset_if_drained(&mut self) {
        if self.burst.is_empty() {
            self.starved_since = None;
            if self.newcomers.is_empty() {
                self.backlog_since = None;
            }
        }
    }
}

/// Returns how long a request can wait and still meet its deadline if it takes twice the mean latency.
fn wait_budget(deadline: Instant, mean_latency: Duration, now: Instant) -> Duration {
    deadline.saturating_duration_since(now).saturating_sub(mean_latency * 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATENCY: Duration = Duration::from_millis(100);

    /// Returns a queue with a known mean latency whose only permit is in use.
    fn busy_queue(now: Instant) -> OriginQueue<u32> {
        let mut queue = OriginQueue::new(1);
        let load = PermitKind::Load(now + LATENCY);
        assert!(queue.try_acquire(load));
        assert!(queue.release(load, Some(LATENCY), now).granted.is_empty());
        assert!(queue.try_acquire(load) && !queue.try_acquire(load));
        queue
    }

    fn enqueue(queue: &mut OriginQueue<u32>, kind: PermitKind, now: Instant, name: u32) -> bool {
        queue.enqueue(kind, now, name).0.is_some()
    }

    /// Drains the queue at a fixed latency and returns the requests in the order they were served.
    fn drain(queue: &mut OriginQueue<u32>, latency: Duration, mut now: Instant) -> Vec<u32> {
        let mut decisions = Vec::new();
        loop {
            now += latency;
            let granted = queue.release(PermitKind::Load(now), Some(latency), now).granted;
            if granted.is_empty() {
                return decisions;
            }
            decisions.extend(granted);
        }
    }

    /// The latency estimate must not cause part of a burst to be rejected on arrival.
    #[test]
    fn burst_is_served_in_order_until_the_deadline() {
        let now = Instant::now();
        let (mut queue, load) = (busy_queue(now), PermitKind::Load(now + LATENCY * 10));
        assert!((0..20).all(|name| enqueue(&mut queue, load, now, name)));
        assert_eq!(drain(&mut queue, LATENCY, now)[..8], [0, 1, 2, 3, 4, 5, 6, 7]);
    }

    #[test]
    fn hung_writes_leave_permits_for_loads() {
        let now = Instant::now();
        let (write, load) = (PermitKind::Write(Some(now + LATENCY * 100)), PermitKind::Load(now + LATENCY));
        let mut queue = OriginQueue::new(32);
        assert_eq!((0..32).filter(|_| queue.try_acquire(write)).count(), 30);
        assert!(enqueue(&mut queue, write, now, 1) && queue.try_acquire(load) && queue.try_acquire(load));
        assert!(queue.release(load, None, now).granted.is_empty());
        assert_eq!(queue.release(write, None, now).granted, [1]);
        assert!(!queue.try_acquire(write) && queue.try_acquire(load));
    }

    #[test]
    fn flushes_leave_permits_for_loads() {
        let (now, flush) = (Instant::now(), PermitKind::Write(None));
        let mut queue = OriginQueue::new(8);
        assert_eq!((0..8).filter(|_| queue.try_acquire(flush)).count(), 6);
        assert!(queue.enqueue(flush, now, 1).0.is_some());
        let load = PermitKind::Load(now + LATENCY);
        assert!(queue.try_acquire(load) && queue.try_acquire(load) && !queue.try_acquire(load));
        assert!(queue.release(load, Some(LATENCY), now).granted.is_empty(), "the permit is reserved for loads");
        assert_eq!(queue.release(flush, None, now).granted, [1]);
    }

    #[test]
    fn overload_serves_new_loads_first_and_rejects_most() {
        let now = Instant::now();
        let mut queue = busy_queue(now);
        let load = |now| PermitKind::Load(now + LATENCY * 50);
        assert!((0..20).all(|name| enqueue(&mut queue, load(now), now, name)));
        let later = now + BURST_DURATION_MAX;
        let waits = (100..200).filter(|name| enqueue(&mut queue, load(later), later, *name)).count();
        assert_eq!(waits, 5, "a tenth of their time");
        assert_eq!(drain(&mut queue, LATENCY, later)[..7], [100, 101, 102, 103, 104, 0, 1]);
        assert!(queue.backlog_since.is_none() && queue.starved_since.is_none());
    }

    #[test]
    fn starved_burst_is_rejected_at_the_pace_of_its_arrival() {
        let start = Instant::now();
        let mut queue = busy_queue(start);
        let load = |now| PermitKind::Load(now + LATENCY * 50);
        let mut rejected = Vec::new();
        for step in 0..40 {
            let now = start + LATENCY * step;
            let mut refused: Vec<_> = (0..3).flat_map(|_| queue.enqueue(load(now), now, step).1.refused).collect();
            refused.extend(queue.release(load(now), Some(LATENCY), now).refused);
            // The burst is what arrived in the first second.
            refused.retain(|arrived| *arrived < 10);
            rejected.extend(refused.into_iter().map(|arrived| (arrived, step - arrived)));
        }
        assert_eq!(rejected.len(), 20);
        assert!(rejected.iter().all(|(_, waited)| *waited == 21), "{rejected:?}");
    }

    #[test]
    fn newest_load_goes_first_when_the_origin_slows_down() {
        let now = Instant::now();
        let mut queue = busy_queue(now);
        assert!((0..3).all(|name| enqueue(&mut queue, PermitKind::Load(now + LATENCY * 100), now, name)));
        let later = now + BURST_DURATION_MAX;
        assert!((10..14).all(|name| enqueue(&mut queue, PermitKind::Load(later + LATENCY * 100), later, name)));
        let now = later + LATENCY * 30;
        let granted = queue.release(PermitKind::Load(now), Some(LATENCY * 30), now).granted;
        assert_eq!(granted, [13]);
    }

    #[test]
    fn writes_stay_in_order_and_alternate_with_loads() {
        let now = Instant::now();
        let mut queue = busy_queue(now);
        let deadline = now + LATENCY * 100;
        assert!((0..4).all(|name| enqueue(&mut queue, PermitKind::Load(deadline), now, name)));
        assert!((10..12).all(|name| enqueue(&mut queue, PermitKind::Write(Some(deadline)), now, name)));
        assert!(enqueue(&mut queue, PermitKind::Write(None), now, 12));
        assert_eq!(drain(&mut queue, LATENCY, now), [10, 0, 11, 1, 12, 2, 3]);
    }

    #[test]
    fn slow_first_write_does_not_get_the_next_one_rejected() {
        let now = Instant::now();
        let (mut queue, write) = (OriginQueue::new(1), PermitKind::Write(Some(now + LATENCY * 100)));
        assert!(queue.try_acquire(write) && enqueue(&mut queue, write, now, 1));
        assert_eq!(queue.release(write, Some(LATENCY * 60), now + LATENCY * 60).granted, [1]);
    }

    #[test]
    fn request_that_would_miss_its_deadline_is_rejected() {
        let now = Instant::now();
        let mut queue = busy_queue(now);
        assert!(enqueue(&mut queue, PermitKind::Load(now + LATENCY * 4), now, 1));
        assert!(enqueue(&mut queue, PermitKind::Write(None), now, 2));
        let decisions = queue.release(PermitKind::Load(now), Some(LATENCY), now + LATENCY * 4);
        assert_eq!((decisions.granted, decisions.refused), (vec![2], vec![]));
        let decisions = queue.release(PermitKind::Write(None), None, now + LATENCY * 5);
        assert_eq!((decisions.granted, decisions.refused), (vec![], vec![1]));
    }
}
