//! [`LockGuard`]: holds a lock, renews it in the background and releases it on drop. Works with any [`LockService`].
//!
//! A guard is valid until an expiry time, measured on a clock that keeps running during system suspend. Only a
//! successful renewal extends it. A guard that has lost its lock never regains it.

use std::{fmt, future::Future, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::{
    sync::{oneshot, watch},
    task::JoinHandle,
    time::{sleep, timeout},
};

use super::{
    Acquired, Grant, HeldLock, LockRequest, LockService,
    metered::{LockStats, MeteredLockService},
};
use crate::{
    Clock, Error, ErrorKind, Moment,
    support::NodeRuntime,
    types::{LockName, LockToken},
};

/// Default time after which a lock expires unless renewed.
pub const DEFAULT_TTL: Duration = Duration::from_secs(10);

/// Default time to wait for a lock.
pub const DEFAULT_WAIT: Duration = Duration::from_secs(5);

/// Number of renewals per TTL, chosen so that the lock survives one lost renewal.
const RENEWALS_PER_TTL: u32 = 3;

/// Maximum number of retries of a failed renewal per TTL: enough to notice a recovered service in time without flooding
/// one that is down.
const RETRIES_PER_TTL: u32 = 30;

/// Maximum sleep between clock checks. Timers stop during system suspend, so this bounds how late an expiry is reported
/// after resume. [`LockGuard::is_held`] detects it immediately.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Timeout for a release. If the service is unreachable, the lock expires after its TTL instead.
const RELEASE_TIME_MAX: Duration = Duration::from_secs(5);

/// A handle for acquiring locks from a [`LockService`]. Cheap to clone.
///
/// ```
/// use std::time::Duration;
/// use larder_core::{lock::Locks, testing::{clock::TokioClock, fake_locks::FakeLocks}};
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder_core::Error> {
/// let clock = TokioClock::new();
/// let locks = Locks::new(FakeLocks::new(clock), clock);
/// let guard = locks.lock("nightly-job").ttl(Duration::from_secs(10)).acquire().await?;
/// assert!(guard.is_held() && guard.fence() > 0);
/// assert!(locks.lock("nightly-job").wait(Duration::ZERO).try_acquire().await?.is_none(), "it is held");
/// guard.release().await?;
/// assert!(locks.lock("nightly-job").wait(Duration::ZERO).try_acquire().await?.is_some());
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Locks {
    metered: Arc<MeteredLockService>,
    /// The metered service as a trait object.
    service: Arc<dyn LockService>,
    clock: Arc<dyn Clock>,
    runtime: NodeRuntime,
}

impl Locks {
    /// Creates a handle for `service`. `clock` must be the clock that the service uses. Its guards can be used under any
    /// executor, and are renewed on the runtime on which this is called.
    pub fn new(service: impl LockService, clock: impl Clock) -> Self {
        Self::at("", service, clock)
    }

    /// Like [`new`](Self::new), but sets the node name that [`held`](Self::held) reports as the holder.
    pub fn at(node: impl Into<Arc<str>>, service: impl LockService, clock: impl Clock) -> Self {
        let clock: Arc<dyn Clock> = Arc::new(clock);
        let metered = Arc::new(MeteredLockService::new(Arc::new(service), clock.clone(), node.into()));
        Self { service: metered.clone(), metered, clock, runtime: NodeRuntime::current() }
    }

    /// Starts a request for the named lock. Call [`Acquire::acquire`] to send it.
    pub fn lock(&self, name: impl Into<Bytes>) -> Acquire<'_> {
        Acquire { locks: self, name: name.into(), ttl: DEFAULT_TTL, wait: DEFAULT_WAIT, note: Bytes::new() }
    }

    /// Returns the service, for managing locks by token without a guard. These calls are included in the statistics.
    #[must_use]
    pub fn service(&self) -> &Arc<dyn LockService> {
        &self.service
    }

    pub(super) fn clock(&self) -> &dyn Clock {
        &*self.clock
    }

    /// Returns statistics on the locks acquired through this handle.
    #[must_use]
    pub fn stats(&self) -> &LockStats {
        self.metered.stats()
    }

    /// Lists the locks currently held through this handle, sorted by name.
    ///
    /// This is best effort: a lock renewed or released through another node stays listed until its first TTL expires.
    #[must_use]
    pub fn held(&self) -> Vec<HeldLock> {
        self.metered.held()
    }

    async fn acquire_guard(&self, request: LockRequest) -> Result<Option<LockGuard>, Error> {
        let name = request.name().clone();
        let Acquired::Granted(grant) = self.service.acquire(request).await? else { return Ok(None) };
        let guard = LockGuard::new(self, name, grant);
        if guard.is_held() {
            return Ok(Some(guard));
        }
        // The reply took longer than the TTL to arrive.
        Err(Error::new(ErrorKind::TimedOut, "the lock expired before the grant arrived: use a longer ttl"))
    }
}

impl fmt::Debug for Locks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Locks").finish_non_exhaustive()
    }
}

/// A builder for a lock request, created by [`Locks::lock`].
#[derive(Debug)]
#[must_use = "nothing is locked until it is acquired"]
pub struct Acquire<'a> {
    locks: &'a Locks,
    name: Bytes,
    ttl: Duration,
    wait: Duration,
    note: Bytes,
}

impl Acquire<'_> {
    /// Sets how long the lock lasts without renewal: 100 ms to 60 s, 10 s by default. Services with coarser timers
    /// round it up.
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl, ..self }
    }

    /// Sets how long to wait if the lock is held: up to 60 s, 5 s by default. Zero means do not wait.
    pub fn wait(self, wait: Duration) -> Self {
        Self { wait, ..self }
    }

    /// Attaches a note for the next holder, if the service supports notes.
    pub fn note(self, note: impl Into<Bytes>) -> Self {
        Self { note: note.into(), ..self }
    }

    /// Acquires the lock. Dropping the future cancels the acquisition.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::TimedOut`] if the lock stayed held for the whole wait. Use [`try_acquire`](Self::try_acquire) to
    ///   distinguish this from other timeouts.
    /// - [`ErrorKind::Invalid`] or [`ErrorKind::TooLarge`] if the name, TTL or wait is out of range.
    /// - Any error from [`LockService::acquire`].
    pub async fn acquire(self) -> Result<LockGuard, Error> {
        self.try_acquire()
            .await?
            .ok_or_else(|| Error::new(ErrorKind::TimedOut, "the lock is already held: wait longer, or try again later"))
    }

    /// Acquires the lock, or returns `None` if it stayed held for the whole wait.
    ///
    /// # Errors
    ///
    /// Otherwise fails like [`acquire`](Self::acquire).
    pub async fn try_acquire(self) -> Result<Option<LockGuard>, Error> {
        let request = LockRequest::new(LockName::new(self.name)?, self.ttl, self.wait)?.with_note(self.note);
        self.locks.runtime.run(|| self.locks.acquire_guard(request)).await
    }
}

/// An acquired lock, renewed in the background until it is [released](Self::release) or dropped.
///
/// Race the protected work against [`lost`](Self::lost), and pass the [`fence`](Self::fence) to
/// any resource it modifies:
///
/// ```
/// # use larder_core::{lock::Locks, testing::{clock::TokioClock, fake_locks::FakeLocks}};
/// # async fn work(fence: u64) {}
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder_core::Error> {
/// # let locks = Locks::new(FakeLocks::new(TokioClock::new()), TokioClock::new());
/// let guard = locks.lock("nightly-job").acquire().await?;
/// tokio::select! {
///     () = work(guard.fence()) => {}
///     () = guard.lost() => eprintln!("lost the lock"),
/// }
/// # Ok(()) }
/// ```
#[must_use = "dropping the guard releases the lock"]
pub struct LockGuard {
    shared: Arc<LockGuardState>,
    fence: u64,
    note_before: Bytes,
    /// Dropping this sender makes the renewal task release the lock.
    release_tx: oneshot::Sender<()>,
    renewal_task: JoinHandle<Result<bool, Error>>,
}

/// State shared between a guard and its renewal task.
struct LockGuardState {
    name: LockName,
    token: LockToken,
    service: Arc<dyn LockService>,
    expiry: Arc<LockExpiry>,
}

impl LockGuard {
    fn new(locks: &Locks, name: LockName, grant: Grant) -> Self {
        let Grant { token, fence, hold, note_before } = grant;
        let until = watch::Sender::new(Some(hold.until()));
        let expiry = Arc::new(LockExpiry { until, clock: locks.clock.clone(), runtime: locks.runtime.clone() });
        let shared = Arc::new(LockGuardState { name, token, service: locks.service.clone(), expiry });
        let (release_tx, release_rx) = oneshot::channel();
        let renewal_task = tokio::spawn(shared.clone().renew_then_release(hold.sent, hold.ttl, release_rx));
        Self { shared, fence, note_before, release_tx, renewal_task }
    }

    /// Returns the lock's name.
    #[must_use]
    pub fn name(&self) -> &LockName {
        &self.shared.name
    }

    /// Returns the fencing token, which is greater than that of every earlier holder. The protected resource should
    /// reject tokens lower than the highest it has seen.
    #[must_use]
    pub fn fence(&self) -> u64 {
        self.fence
    }

    /// Returns the previous holder's note. Empty if there was none or the service did not pass it on.
    #[must_use]
    pub fn note_before(&self) -> &Bytes {
        &self.note_before
    }

    /// Returns the token that other processes can use to renew or release the lock.
    #[must_use]
    pub fn token(&self) -> &LockToken {
        &self.shared.token
    }

    /// Returns true if the lock is still valid. Time spent in system suspend counts towards its expiry.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.shared.expiry.until().is_some()
    }

    /// Returns a future that completes when the lock is lost.
    ///
    /// It completes before another client can acquire the lock, even if the service is down. A paused or suspended
    /// process is notified when it resumes.
    pub fn lost(&self) -> impl Future<Output = ()> + Send + use<> {
        let expiry = self.shared.expiry.clone();
        async move {
            // The caller's own timers also work after the node's runtime has shut down.
            match tokio::runtime::Handle::try_current() {
                Ok(_) => expiry.wait_until_lost().await,
                Err(_) => expiry.runtime.run(|| expiry.wait_until_lost()).await,
            }
        }
    }

    /// Releases the lock and waits for confirmation. Returns false if the lock was already lost.
    ///
    /// # Errors
    ///
    /// See [`LockService::release`]. After an error, the lock expires at the end of its TTL.
    pub async fn release(self) -> Result<bool, Error> {
        drop(self.release_tx);
        match self.renewal_task.await {
            Ok(released) => released,
            Err(_) => {
                Err(Error::new(ErrorKind::Draining, "the runtime is shutting down: the lock will expire after its ttl"))
            }
        }
    }
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name();
        f.debug_struct("LockGuard").field("name", name).field("fence", &self.fence).finish_non_exhaustive()
    }
}

/// The expiry time of a held lock.
///
/// Both checks and renewals read the clock with `until` locked, so a lock once seen as lost is never seen as held
/// again.
struct LockExpiry {
    /// `None` once the lock is permanently lost.
    until: watch::Sender<Option<Moment>>,
    clock: Arc<dyn Clock>,
    runtime: NodeRuntime,
}

impl LockExpiry {
    /// Returns the expiry time, or `None` if the lock is no longer held.
    fn until(&self) -> Option<Moment> {
        let until = self.until.borrow();
        until.filter(|until| self.clock.now() < *until)
    }

    /// Extends the expiry to `later`, unless the lock is already lost.
    fn extend(&self, later: Moment) {
        self.until.send_modify(|until| {
            *until = until.filter(|until| self.clock.now() < *until).map(|until| until.max(later));
        });
    }

    fn mark_lost(&self) {
        self.until.send_replace(None);
    }

    async fn wait_until_lost(&self) {
        let mut changes = self.until.subscribe();
        while let Some(until) = self.until() {
            tokio::select! {
                // Cannot fail, because `self` owns the sender.
                _ = changes.changed() => {}
                () = self.sleep_until(until) => {}
            }
        }
    }

    /// Sleeps until the clock reaches `moment`, counting time spent in system suspend.
    async fn sleep_until(&self, moment: Moment) {
        loop {
            let remaining = moment.since(self.clock.now());
            if remaining.is_zero() {
                return;
            }
            sleep(remaining.min(CLOCK_CHECK_INTERVAL)).await;
        }
    }
}

impl LockGuardState {
    /// Renews the lock until the guard is dropped, then releases it.
    async fn renew_then_release(
        self: Arc<Self>,
        sent: Moment,
        ttl: Duration,
        mut release_rx: oneshot::Receiver<()>,
    ) -> Result<bool, Error> {
        tokio::select! {
            // Completes when the sender is dropped.
            _ = &mut release_rx => {}
            () = self.renew_until_lost(sent, ttl) => {
                tracing::warn!(name = ?self.name, "a lock was lost: its holder should stop working");
                // The service may still consider the lock held, so release it only after the holder has stopped.
                let _dropped = (&mut release_rx).await;
            }
        }
        let released = timeout(RELEASE_TIME_MAX, self.service.release(&self.name, &self.token)).await;
        let released = released.unwrap_or_else(|_| {
            let message = "the lock service did not respond: the lock will expire after its ttl";
            Err(Error::new(ErrorKind::TimedOut, message))
        });
        if let Err(error) = &released {
            tracing::debug!(name = ?self.name, "failed to release a lock, leaving it to expire: {error}");
        }
        released
    }

    async fn renew_until_lost(&self, mut sent: Moment, mut ttl: Duration) {
        let expiry = &self.expiry;
        let mut revoked = pin!(self.service.gone(&self.name, &self.token));
        let mut next = sent + ttl / RENEWALS_PER_TTL;
        loop {
            let renewal = async {
                expiry.sleep_until(next).await;
                self.service.renew(&self.name, &self.token).await
            };
            let renewed = tokio::select! {
                renewed = renewal => renewed,
                () = expiry.wait_until_lost() => return,
                () = &mut revoked => return expiry.mark_lost(),
            };
            match renewed {
                Ok(Some(hold)) => {
                    expiry.extend(hold.until());
                    (sent, ttl) = (sent.max(hold.sent), hold.ttl);
                    next = sent + ttl / RENEWALS_PER_TTL;
                }
                Ok(None) => return expiry.mark_lost(),
                Err(error) => {
                    tracing::debug!(name = ?self.name, "a lock could not be renewed: {error}");
                    next = expiry.clock.now() + ttl / RETRIES_PER_TTL;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
