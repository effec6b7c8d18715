//! [`OriginQueue`]: the places at an origin, and which request gets the next one that is free.
//!
//! As long as the origin keeps up, requests have their turns in the order in which they came. If more come than it can serve, a queue that takes
//! them all only makes each wait until its caller has gone. So, as in Facebook's "controlled delay" and "adaptive LIFO" (Maurer, "Fail at
//! Scale", ACM Queue 13(8), 2015):
//!
//! - A queue that has stood for [`BURST_DURATION_MAX`] is no burst. Newcomers go before what waits since then, and only so many wait as have
//!   their turns shortly: the others are refused at once.
//! - If the origin becomes slower than was reckoned with, the newest go first: they still have time.
//!
//! Writes have a line of their own, in the order in which they came. While both wait, a write and a load have their turns alternately. Those
//! that were acknowledged before they go out take [three quarters](FLUSH_QUARTERS_MAX) of the places at most: if they hang, reads go on.
//!
//! A state machine without I/O: it is told of the time, and says whom to tell what. There are no more loads in it than flights in a
//! [table](crate::flight::FLIGHTS_MAX), and no more writes than callers who wait for them.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

/// For how long loads may always be waiting before that is taken for an overload: a client that asks for a thousand keys at once has them all.
const BURST_DURATION_MAX: Duration = Duration::from_secs(1);

/// Part of its caller's time that a load may wait during an overload. So the queue is gone within two seconds of its end.
const OVERLOAD_WAIT_DIVISOR: u32 = 10;

/// How many times what a request takes may be waited for in any case during an overload: callers that ask again once they are answered
/// make a queue that stands and does not grow.
const OVERLOAD_WAIT_LATENCIES: u32 = 4;

/// Of how many loads what one takes is the mean, roughly.
const LATENCY_SAMPLES: u32 = 8;

/// A load that hangs counts as this many times the mean.
const OUTLIER_FACTOR: u32 = 2;

/// How many quarters of the places writes may have that nobody waits for. Of up to three places they may have all.
const FLUSH_QUARTERS_MAX: usize = 3;

/// What asks for a place.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PermitKind {
    /// A load, whose callers have time until then.
    Load(Instant),
    /// A write, whose caller has time until then; `None`: nobody waits for it.
    Write(Option<Instant>),
}

/// `W` tells a request that waits.
pub(super) struct OriginQueue<W> {
    size: usize,
    in_use: usize,
    /// Those of them that writes have for which nobody waits.
    flushes: usize,
    /// How long a load keeps its place; zero until one has ended.
    mean_latency: Duration,
    /// Loads that came before the queue was taken for an overload.
    burst: ArrivalQueue<W>,
    /// Loads that came since.
    newcomers: ArrivalQueue<W>,
    writes: ArrivalQueue<W>,
    /// Since when there has always been a load that waits.
    backlog_since: Option<Instant>,
    /// Since when newcomers have been refused.
    shedding_since: Option<Instant>,
    next_id: u64,
    last_was_write: bool,
}

/// By the order in which they came.
type ArrivalQueue<W> = BTreeMap<u64, QueuedRequest<W>>;

struct QueuedRequest<W> {
    /// When the answer is of no more use.
    deadline: Option<Instant>,
    /// A load should have had its turn by then.
    overdue_at: Option<Instant>,
    waiter: W,
}

/// Which requests are to be told what. Not to be done under the queue's lock.
#[must_use]
pub(super) struct PermitDecisions<W> {
    /// They have a place each.
    pub(super) granted: Vec<W>,
    /// They won't have their turn in time.
    pub(super) refused: Vec<W>,
}

impl<W> OriginQueue<W> {
    pub(super) fn new(size: usize) -> Self {
        Self {
            size,
            in_use: 0,
            flushes: 0,
            mean_latency: Duration::ZERO,
            burst: ArrivalQueue::new(),
            newcomers: ArrivalQueue::new(),
            writes: ArrivalQueue::new(),
            backlog_since: None,
            shedding_since: None,
            next_id: 0,
            last_was_write: false,
        }
    }

    pub(super) fn in_use(&self) -> usize {
        self.in_use
    }

    /// Takes a place if one is free.
    pub(super) fn try_acquire(&mut self, kind: PermitKind) -> bool {
        let is_flush = kind == PermitKind::Write(None);
        let is_free = self.in_use < self.size && !(is_flush && self.is_at_flush_limit());
        if is_free {
            self.in_use += 1;
            self.flushes += usize::from(is_flush);
        }
        is_free
    }

    fn is_at_flush_limit(&self) -> bool {
        self.flushes >= (self.size * FLUSH_QUARTERS_MAX).div_ceil(4)
    }

    /// Waits for a place, none being free. Answers with the number under which the request may [leave](Self::cancel); `None`: it would not
    /// have its turn in time.
    pub(super) fn enqueue(&mut self, kind: PermitKind, now: Instant, waiter: W) -> (Option<u64>, PermitDecisions<W>) {
        let mut decisions = PermitDecisions { granted: Vec::new(), refused: Vec::new() };
        let is_overloaded = self.is_overloaded(now);
        let (fifo, deadline, overdue_at) = match kind {
            PermitKind::Write(deadline) => (&mut self.writes, deadline, None),
            PermitKind::Load(deadline) => {
                let budget = self.wait_budget(deadline, now);
                let overload_budget =
                    ((deadline - now) / OVERLOAD_WAIT_DIVISOR).max(self.mean_latency * OVERLOAD_WAIT_LATENCIES);
                let wait_max = if is_overloaded { budget.min(overload_budget) } else { budget };
                // Writes and loads have their turns alternately.
                let position = self.newcomers.len() + 1 + self.writes.len().min(self.newcomers.len() + 1);
                let waits = self.mean_latency.mul_f64(position as f64 / self.size.max(1) as f64);
                if is_overloaded && waits > wait_max {
                    decisions.refused.push(waiter);
                    let since = *self.shedding_since.get_or_insert(now);
                    // It is no second burst either: what waits since the overload began will not have its turn.
                    if now - since >= BURST_DURATION_MAX {
                        decisions.refused.extend(self.burst.pop_first().map(|(_, waiting)| waiting.waiter));
                    }
                    return (None, decisions);
                }
                let fifo = if is_overloaded { &mut self.newcomers } else { &mut self.burst };
                (fifo, Some(deadline), now.checked_add(wait_max))
            }
        };
        let id = self.next_id;
        self.next_id += 1;
        fifo.insert(id, QueuedRequest { deadline, overdue_at, waiter });
        if let PermitKind::Load(_) = kind {
            self.backlog_since.get_or_insert(now);
        }
        (Some(id), decisions)
    }

    /// How long a request may wait so that its caller has time for the answer, also for one that takes twice as long as usual.
    fn wait_budget(&self, deadline: Instant, now: Instant) -> Duration {
        deadline.saturating_duration_since(now).saturating_sub(self.mean_latency * 2)
    }

    /// A request waits no longer.
    pub(super) fn cancel(&mut self, id: u64) {
        for fifo in [&mut self.burst, &mut self.newcomers, &mut self.writes] {
            fifo.remove(&id);
        }
        self.reset_if_drained();
    }

    /// A request gives its place back. `latency`: so long, if a load was made.
    pub(super) fn release(&mut self, kind: PermitKind, latency: Option<Duration>, now: Instant) -> PermitDecisions<W> {
        self.in_use -= 1;
        self.flushes -= usize::from(kind == PermitKind::Write(None));
        if let Some(latency) = latency {
            let before = if self.mean_latency.is_zero() { latency } else { self.mean_latency };
            self.mean_latency =
                (before * (LATENCY_SAMPLES - 1) + latency.min(before * OUTLIER_FACTOR)) / LATENCY_SAMPLES;
        }
        self.grant_free_permits(now)
    }

    /// Has another number of places. Those in use are withdrawn as they come back.
    pub(super) fn resize(&mut self, size: usize, now: Instant) -> PermitDecisions<W> {
        self.size = size;
        self.grant_free_permits(now)
    }

    /// Whether it is no burst that waits.
    fn is_overloaded(&self, now: Instant) -> bool {
        self.backlog_since.is_some_and(|since| now - since >= BURST_DURATION_MAX)
    }

    /// Gives free places to requests that wait.
    fn grant_free_permits(&mut self, now: Instant) -> PermitDecisions<W> {
        let mut decisions = PermitDecisions { granted: Vec::new(), refused: Vec::new() };
        while self.in_use < self.size
            && let Some(next) = self.pop_next(now)
        {
            // An estimate of one slow answer is no reason to turn away a burst.
            let latency = if self.is_overloaded(now) { self.mean_latency } else { Duration::ZERO };
            let has_time = next.deadline.is_none_or(|deadline| now + latency < deadline);
            self.in_use += usize::from(has_time);
            self.flushes += usize::from(next.deadline.is_none());
            let list = if has_time { &mut decisions.granted } else { &mut decisions.refused };
            list.push(next.waiter);
        }
        self.reset_if_drained();
        decisions
    }

    /// Whose turn it is.
    fn pop_next(&mut self, now: Instant) -> Option<QueuedRequest<W>> {
        let is_eligible = |first: &QueuedRequest<W>| first.deadline.is_some() || !self.is_at_flush_limit();
        let has_write = self.writes.first_key_value().is_some_and(|(_, first)| is_eligible(first));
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

    /// Whether the queue still stands.
    fn reset_if_drained(&mut self) {
        if self.newcomers.is_empty() {
            self.shedding_since = None;
            if self.burst.is_empty() {
                self.backlog_since = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATENCY: Duration = Duration::from_millis(100);

    /// One place that is taken, at an origin of which it is known what a request takes.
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

    /// The requests that have the next turns, each of which takes so long.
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

    /// However long the last answer took.
    #[test]
    fn burst_is_served_in_order_until_the_deadline() {
        let now = Instant::now();
        let (mut queue, load) = (busy_queue(now), PermitKind::Load(now + LATENCY * 10));
        assert!((0..20).all(|name| enqueue(&mut queue, load, now, name)));
        assert_eq!(drain(&mut queue, LATENCY, now)[..8], [0, 1, 2, 3, 4, 5, 6, 7]);
    }

    #[test]
    fn flushes_leave_permits_for_loads() {
        let (now, flush) = (Instant::now(), PermitKind::Write(None));
        let mut queue = OriginQueue::new(8);
        assert_eq!((0..8).filter(|_| queue.try_acquire(flush)).count(), 6);
        assert!(queue.enqueue(flush, now, 1).0.is_some());
        let load = PermitKind::Load(now + LATENCY);
        assert!(queue.try_acquire(load) && queue.try_acquire(load) && !queue.try_acquire(load));
        assert!(queue.release(load, Some(LATENCY), now).granted.is_empty(), "the place is for loads");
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
        assert!(queue.backlog_since.is_none() && queue.shedding_since.is_none());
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
