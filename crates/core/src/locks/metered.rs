//! [`MeteredLockService`]: wraps any lock service to collect statistics and list the locks acquired through this node.
//!
//! It sees only the calls that pass through it. A lock revoked elsewhere stays listed until its TTL expires or a
//! renewal is rejected.

use std::{collections::HashMap, sync::Arc};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use super::{Acquired, Grant, HeldLock, Hold, LockRequest, LockService};
use crate::{
    Clock, Error, Moment,
    stats::{Counter, Histogram, LockAcquisitions, LockResult},
    types::{LockName, LockToken},
};

/// Maximum number of tracked locks. Further locks work normally but are not listed.
const TRACKED_LOCKS_MAX: usize = 65_536;

/// Statistics on the locks acquired through one node.
#[derive(Default, Debug)]
pub struct LockStats {
    /// Acquisition attempts, by result.
    pub acquisitions: LockAcquisitions,
    /// Duration of acquisition attempts, successful or not.
    pub waits: Histogram,
    /// Locks lost before release, because the TTL expired or the service reported them as no longer held.
    pub lost: Counter,
}

pub(super) struct MeteredLockService {
    service: Arc<dyn LockService>,
    clock: Arc<dyn Clock>,
    node_name: Arc<str>,
    stats: LockStats,
    tracked: Mutex<HashMap<LockToken, TrackedLock>>,
}

struct TrackedLock {
    name: LockName,
    fence: u64,
    expires_at: Moment,
}

impl MeteredLockService {
    pub(super) fn new(service: Arc<dyn LockService>, clock: Arc<dyn Clock>, node_name: Arc<str>) -> Self {
        Self { service, clock, node_name, stats: LockStats::default(), tracked: Mutex::default() }
    }

    pub(super) fn stats(&self) -> &LockStats {
        // Count locks that expired silently as lost.
        self.remove_expired(&mut self.tracked.lock());
        &self.stats
    }

    pub(super) fn held(&self) -> Vec<HeldLock> {
        let (now, mut tracked) = (self.clock.now(), self.tracked.lock());
        self.remove_expired(&mut tracked);
        let held = tracked.values().map(|TrackedLock { name, fence, expires_at }| HeldLock {
            name: name.clone(),
            holder: self.node_name.clone(),
            fence: *fence,
            ttl_left: expires_at.since(now),
            waiters: 0,
        });
        let mut held: Vec<HeldLock> = held.collect();
        held.sort_by(|a, b| (&a.name, a.fence).cmp(&(&b.name, b.fence)));
        held
    }

    fn remove_expired(&self, tracked: &mut HashMap<LockToken, TrackedLock>) {
        let (now, before) = (self.clock.now(), tracked.len());
        tracked.retain(|_, tracked| now < tracked.expires_at);
        self.stats.lost.add((before - tracked.len()) as u64);
    }

    fn record_grant(&self, name: LockName, grant: &Grant) {
        let mut tracked = self.tracked.lock();
        if tracked.len() >= TRACKED_LOCKS_MAX {
            self.remove_expired(&mut tracked);
        }
        if tracked.len() < TRACKED_LOCKS_MAX {
            let expires_at = grant.hold.sent + grant.hold.ttl;
            tracked.insert(grant.token.clone(), TrackedLock { name, fence: grant.fence, expires_at });
        }
    }

    /// Extends a tracked lock, or counts it as lost if `hold` is `None`.
    fn record_renewal(&self, token: &LockToken, hold: Option<&Hold>) {
        let mut tracked = self.tracked.lock();
        match (tracked.get_mut(token), hold) {
            (Some(tracked), Some(hold)) => tracked.expires_at = tracked.expires_at.max(hold.sent + hold.ttl),
            (Some(_), None) => {
                tracked.remove(token);
                self.stats.lost.add(1);
            }
            // Not tracked: the lock was acquired through another node, or the table was full.
            (None, _) => {}
        }
    }

    fn record_release(&self, token: &LockToken, was_held: bool) {
        if self.tracked.lock().remove(token).is_some() && !was_held {
            self.stats.lost.add(1);
        }
    }
}

impl LockService for MeteredLockService {
    fn acquire(&self, request: LockRequest) -> BoxFuture<'_, Result<Acquired, Error>> {
        Box::pin(async move {
            let (name, start) = (request.name().clone(), self.clock.now());
            let acquired = self.service.acquire(request).await;
            let result = match &acquired {
                Ok(Acquired::Granted(grant)) => {
                    self.record_grant(name, grant);
                    LockResult::Granted
                }
                Ok(Acquired::Held) => LockResult::Held,
                Err(_) => LockResult::Error,
            };
            self.stats.acquisitions.of(result).add(1);
            self.stats.waits.observe(self.clock.now().since(start));
            acquired
        })
    }

    fn renew<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, Result<Option<Hold>, Error>> {
        Box::pin(async move {
            let renewed = self.service.renew(name, token).await;
            if let Ok(hold) = &renewed {
                self.record_renewal(token, hold.as_ref());
            }
            renewed
        })
    }

    fn release<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(async move {
            let released = self.service.release(name, token).await;
            if let Ok(was_held) = released {
                self.record_release(token, was_held);
            }
            released
        })
    }

    fn gone<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, ()> {
        self.service.gone(name, token)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{
        locks::guard::Locks,
        testing::{
            clock::TokioClock,
            fake_locks::{FakeLocks, LockServiceFault},
        },
    };

    #[tokio::test(start_paused = true)]
    async fn acquisitions_are_counted_and_held_locks_are_listed() {
        let clock = TokioClock::new();
        let service = FakeLocks::new(clock);
        let locks = Locks::new(service.clone(), clock);
        let guard = locks.lock("a").acquire().await.unwrap();
        assert!(locks.lock("a").wait(Duration::from_secs(1)).try_acquire().await.unwrap().is_none());
        service.set_fault(LockServiceFault::Unavailable);
        assert!(locks.lock("a").acquire().await.is_err());
        service.set_fault(LockServiceFault::None);
        let count = |result| locks.stats().acquisitions.of(result).sum();
        assert_eq!([LockResult::Granted, LockResult::Held, LockResult::Error].map(count), [1, 1, 1]);
        let waits = locks.stats().waits.snapshot();
        assert!(waits.count == 3 && waits.sum_seconds >= 1.0);
        let [held] = &locks.held()[..] else { panic!("expected exactly one held lock") };
        assert_eq!((held.name.as_bytes(), held.fence), (&b"a"[..], guard.fence()));
        assert!(guard.release().await.unwrap());
        assert!(locks.held().is_empty() && locks.stats().lost.sum() == 0);
    }

    #[tokio::test(start_paused = true)]
    async fn unreleased_lock_is_counted_as_lost_once() {
        let clock = TokioClock::new();
        let service = FakeLocks::new(clock);
        let locks = Locks::new(service.clone(), clock);
        let lost = || locks.stats().lost.sum();
        let guard = locks.lock("taken away").acquire().await.unwrap();
        service.revoke(guard.name());
        guard.lost().await;
        assert!(!guard.release().await.unwrap());
        assert_eq!(lost(), 1);
        let request = LockRequest::new(LockName::new("left").unwrap(), Duration::from_secs(1), Duration::ZERO);
        assert!(matches!(locks.service().acquire(request.unwrap()).await, Ok(Acquired::Granted(_))));
        assert_eq!((locks.held().len(), lost()), (1, 1));
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!((locks.held().len(), lost()), (0, 2));
        assert_eq!(lost(), 2);
    }
}
