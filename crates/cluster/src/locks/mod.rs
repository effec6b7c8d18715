//! Implementations of [`LockService`](larder_core::LockService) backed by etcd, Consul and Redis.
//!
//! - `EtcdLocks`: a queue of leased keys. Waiters are served in order of arrival.
//! - `ConsulLocks`: a key held by a session. All waiters wake up on release, and one wins.
//! - `RedisLocks`: a key with a TTL. Advisory: if Redis loses the key, another client can acquire the lock.
//!
//! These clients keep no state about granted locks; the token carries everything they need. See
//! `docs/reference/locks.md` for each backend's guarantees and [`larder_core::lock`] for how to hold a lock.

mod cleanups;
#[cfg(feature = "consul")]
mod consul;
#[cfg(feature = "etcd")]
mod etcd;
#[cfg(any(feature = "consul", feature = "etcd"))]
mod fences;
#[cfg(any(feature = "consul", feature = "etcd"))]
mod keep_alive;
#[cfg(feature = "redis")]
mod redis;
#[cfg(test)]
mod tests;

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::{BoxFuture, ready};
use larder_core::{
    Error, ErrorKind, Excerpt,
    lock::{Acquired, LockName, LockRequest, LockToken},
};
use tokio::{
    sync::{Semaphore, oneshot},
    time::{Instant, sleep_until},
};

use self::cleanups::Cleanups;
#[cfg(feature = "consul")]
pub use self::consul::{ConsulLocks, SESSION_TTL_MIN as CONSUL_SESSION_TTL_MIN};
#[cfg(feature = "etcd")]
pub use self::etcd::EtcdLocks;
#[cfg(any(feature = "consul", feature = "etcd"))]
pub use self::fences::FenceRollback;
#[cfg(feature = "redis")]
pub use self::redis::{RedisConfig, RedisLocks};
use crate::backoff::Backoff;

/// The timeout for one request to a backend. Backends respond in milliseconds, and a lost renewal must leave time to
/// retry within a typical lock TTL.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(1);

/// The maximum retry delay while waiting for a lock.
const BACKOFF_MAX: Duration = Duration::from_millis(250);

/// The backend operations that an acquisition task needs.
trait LockDriver: Send + Sync + 'static {
    /// Acquires the lock, or gives up when the wait limit is reached. The future always runs to completion, and must
    /// undo a failed attempt through `cleanups`.
    fn acquire(
        self: &Arc<Self>,
        request: &LockRequest,
        wait_limit: &mut WaitLimit<'_>,
        cleanups: &Cleanups,
    ) -> impl Future<Output = Result<Acquired, Error>> + Send;

    /// Releases a lock. Returns whether the token still held it.
    fn release(&self, name: &LockName, token: &LockToken) -> impl Future<Output = Result<bool, Error>> + Send;
}

/// Ends the wait for a lock when the deadline passes or the caller cancels.
struct WaitLimit<'a> {
    deadline: Instant,
    reply: &'a mut oneshot::Sender<Result<Acquired, Error>>,
}

impl WaitLimit<'_> {
    fn is_reached(&self) -> bool {
        self.reply.is_closed() || self.deadline <= Instant::now()
    }

    /// Waits until the deadline passes or the caller cancels.
    async fn reached(&mut self) {
        tokio::select! {
            () = self.reply.closed() => {}
            () = sleep_until(self.deadline) => {}
        }
    }
}

/// Creates a backoff with a different seed for each task.
struct Backoffs {
    seed: AtomicU64,
}

impl Backoffs {
    fn create(&self) -> Backoff {
        Backoff::new(BACKOFF_MAX, self.seed.fetch_add(1, Ordering::Relaxed))
    }
}

/// Runs a node's lock acquisitions and limits their concurrency.
struct Acquisitions {
    permits: Arc<Semaphore>,
    cleanups: Arc<Cleanups>,
}

impl Acquisitions {
    /// Allows up to `len_max` concurrent acquisitions.
    fn new(len_max: usize) -> Self {
        Self { permits: Arc::new(Semaphore::new(len_max)), cleanups: Arc::new(Cleanups::new()) }
    }

    /// Acquires a lock in a separate task, so that dropping the future cannot abandon an in-flight request that may be
    /// granted. If the caller cancels, the task releases any lock it acquired.
    fn acquire<K: LockDriver>(
        &self,
        driver: Arc<K>,
        request: LockRequest,
    ) -> BoxFuture<'static, Result<Acquired, Error>> {
        let Ok(permit) = self.permits.clone().try_acquire_owned() else {
            let message = "too many pending lock acquisitions on this node: try again later";
            return Box::pin(ready(Err(Error::new(ErrorKind::Overloaded, message))));
        };
        let (deadline, cleanups) = (Instant::now() + request.wait(), self.cleanups.clone());
        Box::pin(async move {
            let (mut reply, reply_rx) = oneshot::channel();
            tokio::spawn(async move {
                let _permit = permit;
                let mut wait_limit = WaitLimit { deadline, reply: &mut reply };
                let acquired = driver.acquire(&request, &mut wait_limit, &cleanups).await;
                if let Err(Ok(Acquired::Granted(grant))) = reply.send(acquired) {
                    let ttl = grant.hold.ttl;
                    let release = move || {
                        let (driver, name, token) = (driver.clone(), request.name().clone(), grant.token.clone());
                        async move { driver.release(&name, &token).await.map(drop) }
                    };
                    cleanups.run(ttl, release).await;
                }
            });
            let shutting_down =
                || Error::new(ErrorKind::Draining, "stopped waiting for the lock: the node is shutting down");
            reply_rx.await.unwrap_or_else(|_| Err(shutting_down()))
        })
    }
}

/// Builds the error for a transient backend failure.
fn unavailable_error(service: &str, cause: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::OwnerUnreachable, format!("{service} can't grant locks, try again later: {}", Excerpt(cause)))
}

/// Builds the error for a rejection that needs a configuration change.
fn refused_error(service: &str, cause: impl std::fmt::Display) -> Error {
    Error::new(
        ErrorKind::NoAuthority,
        format!("{service} refuses this node, check its credentials and permissions: {}", Excerpt(cause)),
    )
}
