//! [`FakeLocks`]: an in-memory lock service with fault injection.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use crate::{
    Clock, Error, ErrorKind, LockService, Moment,
    locks::{Acquired, Grant, Hold, LockRequest},
    types::{LockName, LockToken},
};

/// A fault that [`FakeLocks`] can simulate.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LockServiceFault {
    /// The service works normally.
    #[default]
    None,
    /// Every request fails immediately.
    Unavailable,
    /// Every request hangs until the fault is cleared.
    Unresponsive,
}

/// An in-memory lock service that serves waiters in FIFO order. Clones share state.
///
/// ```
/// use larder_core::{lock::Locks, testing::{clock::TokioClock, fake_locks::FakeLocks}};
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() {
/// let clock = TokioClock::new();
/// let locks = Locks::new(FakeLocks::new(clock), clock);
/// let guard = locks.lock("a").acquire().await.unwrap();
/// assert_eq!(guard.fence(), 1);
/// # }
/// ```
#[derive(Clone)]
pub struct FakeLocks(Arc<FakeLockServer>);

struct FakeLockServer {
    clock: Arc<dyn Clock>,
    fault: watch::Sender<LockServiceFault>,
    /// Incremented on every change that may unblock a waiter.
    changes: watch::Sender<u64>,
    table: Mutex<FakeLockTable>,
}

#[derive(Default)]
struct FakeLockTable {
    fence: u64,
    last_ticket: u64,
    renewals: u64,
    locks: HashMap<LockName, FakeLock>,
}

#[derive(Default)]
struct FakeLock {
    holder: Option<FakeLockHolder>,
    /// The waiters' tickets, in arrival order.
    queue: VecDeque<u64>,
    note: Bytes,
}

struct FakeLockHolder {
    token: LockToken,
    ttl: Duration,
    until: Moment,
}

impl FakeLocks {
    /// Creates a service that measures TTLs with `clock`.
    pub fn new(clock: impl Clock) -> Self {
        Self(Arc::new(FakeLockServer {
            clock: Arc::new(clock),
            fault: watch::Sender::default(),
            changes: watch::Sender::default(),
            table: Mutex::default(),
        }))
    }

    /// Sets the fault to simulate from now on.
    pub fn set_fault(&self, fault: LockServiceFault) {
        self.0.fault.send_replace(fault);
    }

    /// Forcibly releases a lock, as an operator might.
    pub fn revoke(&self, name: &LockName) {
        if let Some(lock) = self.0.table.lock().locks.get_mut(name) {
            lock.holder = None;
        }
        self.0.notify_change();
    }

    /// Returns the number of renewal requests handled.
    #[must_use]
    pub fn renewals(&self) -> u64 {
        self.0.table.lock().renewals
    }

    /// Waits until at least `count` waiters are queued across all locks.
    pub async fn wait_for_waiters(&self, count: usize) {
        let mut changes = self.0.changes.subscribe();
        let waiting = || self.0.table.lock().locks.values().map(|lock| lock.queue.len()).sum::<usize>();
        while waiting() < count && changes.changed().await.is_ok() {}
    }

    /// Returns the number of locks that are held or have waiters.
    #[must_use]
    pub fn in_use(&self) -> usize {
        let now = self.0.clock.now();
        let table = self.0.table.lock();
        let is_used = |lock: &&FakeLock| lock.holder_at(now).is_some() || !lock.queue.is_empty();
        table.locks.values().filter(is_used).count()
    }
}

impl FakeLock {
    fn holder_at(&self, now: Moment) -> Option<&FakeLockHolder> {
        self.holder.as_ref().filter(|holder| now < holder.until)
    }

    fn is_held_with(&self, token: &LockToken, now: Moment) -> bool {
        self.holder_at(now).is_some_and(|holder| holder.token == *token)
    }
}

impl FakeLockServer {
    fn notify_change(&self) {
        self.changes.send_modify(|count| *count += 1);
    }

    async fn apply_fault(&self) -> Result<(), Error> {
        let mut fault = self.fault.subscribe();
        // Cannot fail, because `self` owns the sender.
        let _cleared = fault.wait_for(|fault| *fault != LockServiceFault::Unresponsive).await;
        match *self.fault.borrow() {
            LockServiceFault::Unavailable => {
                Err(Error::new(ErrorKind::OwnerUnreachable, "the lock service is unavailable: try again"))
            }
            _ => Ok(()),
        }
    }

    async fn acquire(&self, request: LockRequest) -> Result<Acquired, Error> {
        let deadline = Instant::now() + request.wait();
        self.apply_fault().await?;
        let queued = FakeQueueGuard::enqueue(self, request.name());
        let mut changes = self.changes.subscribe();
        loop {
            changes.mark_unchanged();
            let busy_for = match self.try_grant(&request, queued.ticket) {
                Ok(grant) => return Ok(Acquired::Granted(grant)),
                Err(busy_for) => busy_for,
            };
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Ok(Acquired::Held);
            }
            tokio::select! {
                _ = changes.changed() => {}
                () = sleep(busy_for.min(remaining)) => {}
            }
        }
    }

    /// Grants the lock if it is free and `ticket` is first in the queue. Otherwise returns how long to wait before
    /// retrying.
    fn try_grant(&self, request: &LockRequest, ticket: u64) -> Result<Grant, Duration> {
        let now = self.clock.now();
        let mut table = self.table.lock();
        let fence = table.fence + 1;
        let lock = table.locks.entry(request.name().clone()).or_default();
        if let Some(holder) = lock.holder_at(now) {
            return Err(holder.until.since(now));
        }
        if lock.queue.front() != Some(&ticket) {
            return Err(request.wait());
        }
        let token = LockToken::new(format!("fake-{fence}")).expect("valid token");
        let hold = Hold { sent: now, ttl: request.ttl() };
        lock.holder = Some(FakeLockHolder { token: token.clone(), ttl: hold.ttl, until: now + hold.ttl });
        let note_before = lock.note.clone();
        if !request.note().is_empty() {
            lock.note = request.note().clone();
        }
        table.fence = fence;
        Ok(Grant { token, fence, hold, note_before })
    }
}

/// A waiter's position in a lock's queue. Leaves the queue on drop.
struct FakeQueueGuard<'a> {
    shared: &'a FakeLockServer,
    name: &'a LockName,
    ticket: u64,
}

impl<'a> FakeQueueGuard<'a> {
    fn enqueue(shared: &'a FakeLockServer, name: &'a LockName) -> Self {
        let mut table = shared.table.lock();
        table.last_ticket += 1;
        let ticket = table.last_ticket;
        table.locks.entry(name.clone()).or_default().queue.push_back(ticket);
        drop(table);
        shared.notify_change();
        Self { shared, name, ticket }
    }
}

impl Drop for FakeQueueGuard<'_> {
    fn drop(&mut self) {
        if let Some(lock) = self.shared.table.lock().locks.get_mut(self.name) {
            lock.queue.retain(|ticket| *ticket != self.ticket);
        }
        self.shared.notify_change();
    }
}

impl LockService for FakeLocks {
    fn acquire(&self, request: LockRequest) -> BoxFuture<'_, Result<Acquired, Error>> {
        let shared = self.0.clone();
        Box::pin(async move { shared.acquire(request).await })
    }

    fn renew<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, Result<Option<Hold>, Error>> {
        Box::pin(async move {
            let sent = self.0.clock.now();
            self.0.apply_fault().await?;
            let now = self.0.clock.now();
            let mut table = self.0.table.lock();
            table.renewals += 1;
            let lock = table.locks.get_mut(name).filter(|lock| lock.is_held_with(token, now));
            Ok(lock.and_then(|lock| lock.holder.as_mut()).map(|holder| {
                holder.until = now + holder.ttl;
                Hold { sent, ttl: holder.ttl }
            }))
        })
    }

    fn release<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(async move {
            self.0.apply_fault().await?;
            let now = self.0.clock.now();
            let mut table = self.0.table.lock();
            let Some(lock) = table.locks.get_mut(name).filter(|lock| lock.is_held_with(token, now)) else {
                return Ok(false);
            };
            lock.holder = None;
            drop(table);
            self.0.notify_change();
            Ok(true)
        })
    }

    fn gone<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let mut changes = self.0.changes.subscribe();
            let is_held = || {
                let now = self.0.clock.now();
                self.0.table.lock().locks.get(name).is_some_and(|lock| lock.is_held_with(token, now))
            };
            while is_held() {
                // Cannot fail, because `self` owns the sender.
                let _changed = changes.changed().await;
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        lock_contract,
        testing::{clock::TokioClock, lock::LockBackend},
    };

    struct FakeLockBackend {
        locks: FakeLocks,
        clock: TokioClock,
    }

    impl FakeLockBackend {
        fn start() -> Self {
            let clock = TokioClock::new();
            Self { locks: FakeLocks::new(clock), clock }
        }
    }

    impl LockBackend for FakeLockBackend {
        fn service(&self) -> Arc<dyn LockService> {
            Arc::new(self.locks.clone())
        }

        fn clock(&self) -> Arc<dyn Clock> {
            Arc::new(self.clock)
        }

        fn ttl(&self) -> Duration {
            Duration::from_millis(500)
        }

        fn expiry_time_max(&self) -> Duration {
            self.ttl() + Duration::from_secs(5)
        }
    }

    lock_contract!(contract, FakeLockBackend::start());
}
