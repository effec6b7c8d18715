//! [`OriginLimiter`]: a resizable semaphore that limits concurrent origin requests and queues or rejects the rest.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{
        Notify,
        oneshot::{self, Receiver, Sender},
    },
    time::{Instant, timeout_at},
};

use super::queue::{OriginQueue, PermitDecisions, PermitKind};
use crate::{Error, ErrorKind};

/// The retry hint for a rejected request, long enough for a brief overload to pass.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// With this many requests the origin is busy. One can then run while the response to the other is on its way.
const BUSY_REQUESTS_MIN: usize = 2;

#[derive(Clone)]
pub(super) struct OriginLimiter(Arc<LimiterState>);

struct LimiterState {
    queue: Mutex<OriginQueue<PermitWaiter>>,
    released: Notify,
}

/// The channel that delivers a queued request's permit, and the kind of request.
type PermitWaiter = (Sender<OriginPermit>, PermitKind);

/// A permit for one origin request, released on drop. Hold it until the origin responds or times out, because the
/// origin keeps working on a request even if the caller cancels.
pub(crate) struct OriginPermit {
    limiter: OriginLimiter,
    kind: PermitKind,
    acquired_at: Instant,
    /// Whether the time that this permit is held counts towards the origin's mean latency.
    is_used: bool,
}

/// A queued request for a permit. Dropping it leaves the queue.
struct PendingPermit<'limit> {
    limiter: &'limit OriginLimiter,
    id: u64,
    permit_rx: Receiver<OriginPermit>,
}

impl OriginLimiter {
    pub(super) fn new(size: usize) -> Self {
        Self(Arc::new(LimiterState { queue: Mutex::new(OriginQueue::new(size)), released: Notify::new() }))
    }

    pub(super) fn resize(&self, to: usize) {
        let now = Instant::now();
        let decisions = self.0.queue.lock().resize(to, now);
        self.notify(decisions, now);
    }

    pub(super) fn in_flight(&self) -> usize {
        self.0.queue.lock().in_use()
    }

    pub(super) fn is_busy(&self) -> bool {
        let queue = self.0.queue.lock();
        queue.in_use() >= BUSY_REQUESTS_MIN.min(queue.size()).max(1)
    }

    /// Only one task may wait at a time.
    pub(super) async fn wait_while_busy(&self) {
        while self.is_busy() {
            self.0.released.notified().await;
        }
    }

    pub(super) fn load_latency(&self) -> Duration {
        self.0.queue.lock().load_latency()
    }

    /// Waits for a permit.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Overloaded`] if no permit will be free before the deadline, usually without waiting.
    pub(super) async fn acquire(&self, kind: PermitKind) -> Result<OriginPermit, Error> {
        let now = Instant::now();
        let mut waiting = {
            let mut queue = self.0.queue.lock();
            if queue.try_acquire(kind) {
                return Ok(self.permit(kind, now));
            }
            let (permit_tx, grant) = oneshot::channel();
            let (id, decisions) = queue.enqueue(kind, now, (permit_tx, kind));
            drop(queue);
            self.notify(decisions, now);
            PendingPermit { limiter: self, id: id.ok_or_else(origin_busy_error)?, permit_rx: grant }
        };
        let grant = match kind {
            PermitKind::Load(deadline) | PermitKind::Write(Some(deadline)) => {
                timeout_at(deadline, &mut waiting.permit_rx).await
            }
            PermitKind::Write(None) => Ok((&mut waiting.permit_rx).await),
        };
        grant.map_or_else(|_| Err(origin_busy_error()), |grant| grant.map_err(|_| origin_busy_error()))
    }

    /// Waits for a permit, however long it takes. Such requests share the limit of write-behind flushes.
    pub(super) async fn acquire_without_deadline(self) -> OriginPermit {
        loop {
            // Only a request that has a deadline is refused.
            if let Ok(permit) = self.acquire(PermitKind::Write(None)).await {
                return permit;
            }
        }
    }

    fn permit(&self, kind: PermitKind, acquired_at: Instant) -> OriginPermit {
        OriginPermit { limiter: self.clone(), kind, acquired_at, is_used: false }
    }

    fn notify(&self, decisions: PermitDecisions<PermitWaiter>, now: Instant) {
        for (permit_tx, kind) in decisions.granted {
            // If the waiter has just cancelled, this drops the permit and so releases it.
            drop(permit_tx.send(self.permit(kind, now)));
        }
        // Dropping their senders notifies the rejected requests.
        drop(decisions.refused);
    }
}

impl OriginPermit {
    /// Marks the permit as used for a request, so that its latency is measured.
    pub(super) fn mark_as_used(&mut self) {
        self.is_used = true;
    }

    pub(super) fn limiter(&self) -> &OriginLimiter {
        &self.limiter
    }

    pub(super) fn acquired_at(&self) -> Instant {
        self.acquired_at
    }
}

impl Drop for OriginPermit {
    fn drop(&mut self) {
        let now = Instant::now();
        let latency = self.is_used.then(|| now - self.acquired_at);
        let decisions = self.limiter.0.queue.lock().release(self.kind, latency, now);
        self.limiter.notify(decisions, now);
        self.limiter.0.released.notify_one();
    }
}

impl Drop for PendingPermit<'_> {
    fn drop(&mut self) {
        self.limiter.0.queue.lock().cancel(self.id);
    }
}

fn origin_busy_error() -> Error {
    let message = "the origin is busy with other keys: raise origin_concurrency or send fewer concurrent requests";
    Error::new(ErrorKind::Overloaded, message).with_retry_after(RETRY_AFTER)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// Acquires a permit for a load with a generous deadline.
    async fn acquire(limiter: &OriginLimiter) -> OriginPermit {
        limiter.acquire(PermitKind::Load(Instant::now() + Duration::from_secs(10))).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn shrinking_takes_effect_as_permits_are_released() {
        let limiter = OriginLimiter::new(3);
        let (a, b) = (acquire(&limiter).await, acquire(&limiter).await);
        limiter.resize(1);
        assert_eq!(limiter.in_flight(), 2);
        drop(a);
        assert!(acquire(&limiter).now_or_never().is_none());
        drop(b);
        assert_eq!(limiter.in_flight(), 0);
        drop(acquire(&limiter).await);
    }

    #[tokio::test(start_paused = true)]
    async fn growing_admits_queued_requests() {
        let limiter = OriginLimiter::new(1);
        let held = acquire(&limiter).await;
        let mut waiting = Box::pin(acquire(&limiter));
        assert!((&mut waiting).now_or_never().is_none());
        limiter.resize(2);
        let both = (held, waiting.await);
        assert_eq!(limiter.in_flight(), 2);
        drop(both);
        assert_eq!(limiter.in_flight(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_request_passes_its_permit_to_the_next() {
        let limiter = OriginLimiter::new(1);
        let held = acquire(&limiter).await;
        let (mut first, mut second, mut third) =
            (Box::pin(acquire(&limiter)), Box::pin(acquire(&limiter)), Box::pin(acquire(&limiter)));
        for waiting in [&mut first, &mut second, &mut third] {
            assert!(waiting.now_or_never().is_none());
        }
        drop(first);
        drop(held);
        // The second request has been granted the permit, but has not been polled since.
        drop(second);
        drop(third.await);
        assert_eq!(limiter.in_flight(), 0);
    }
}
