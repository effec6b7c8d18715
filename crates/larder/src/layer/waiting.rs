//! How long the proxy waits for the cache.
//!
//! Waiting for another request to fetch a slow page is worthwhile, because otherwise every waiter would call the
//! application. But a hung node must not hang the site, so the proxy probes the page's owner while it waits. A large
//! page may take long to arrive, so neither the probes nor the limits of a wait depend on the page's size.

use std::{future::pending, sync::atomic::Ordering::Relaxed, time::Duration};

use larder_core::{Error, ErrorKind};
use tokio::time::{Instant, sleep, sleep_until};

use super::{CacheLayer, entry::EntryKey};

/// How long the proxy waits for a key's owner to answer, before it does without the cache.
pub(super) const REACH_TIME_MAX: Duration = Duration::from_millis(450);

/// How long the proxy waits for another request's response, if that response may be of no use or never come.
pub(super) const BRIEF_WAIT_MAX: Duration = Duration::from_secs(10);

/// How long a request with credentials waits for another request's response, which may be personal. Once the
/// application is known to hang, a client also gets its stale page after this time.
const SHORT_WAIT_MAX: Duration = Duration::from_millis(250);

/// How long an operation may take before the proxy checks that the owner answers at all.
const FIRST_PROBE_DELAY: Duration = Duration::from_millis(25);

/// The pause between later checks, and their time limit. An owner that has just answered is more likely busy than gone.
const PROBE_PAUSE: Duration = Duration::from_millis(250);
const PROBE_TIME_MAX: Duration = Duration::from_secs(1);

/// How long a request that misses waits for another request's response.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FillWait {
    /// The request neither waits nor stores its own response.
    Never,
    /// In the proxy, for [`SHORT_WAIT_MAX`].
    Personal,
    /// In the proxy, for [`BRIEF_WAIT_MAX`].
    Brief,
    /// Until the layer's timeout.
    Full,
}

impl CacheLayer {
    /// Waits for as long as a revalidation may take before the proxy serves the stale page, as it would after an error.
    pub(super) async fn wait_until_overdue(&self) {
        if self.shared.is_handler_hanging.load(Relaxed) {
            return sleep(SHORT_WAIT_MAX).await;
        }
        sleep(BRIEF_WAIT_MAX).await;
        self.shared.is_handler_hanging.store(true, Relaxed);
    }

    /// Runs an operation on `key` that may wait for another request. Returns `None` if that has taken too long.
    pub(super) async fn watched<T>(
        &self,
        key: EntryKey,
        wait: FillWait,
        operation: impl Future<Output = Result<T, Error>>,
    ) -> Result<Option<T>, Error> {
        if !self.policy.is_proxy {
            return operation.await.map(Some);
        }
        tokio::select! {
            biased;
            result = operation => result.map(Some),
            error = self.owner_failure(key) => Err(error),
            () = self.end_of_wait(key, wait) => Ok(None),
        }
    }

    /// Completes once `wait` is over, unless the entry exists. The request then waits only for the entry's transfer.
    async fn end_of_wait(&self, key: EntryKey, wait: FillWait) {
        let time_max = match wait {
            FillWait::Personal => SHORT_WAIT_MAX,
            FillWait::Brief => BRIEF_WAIT_MAX,
            FillWait::Never | FillWait::Full => return pending().await,
        };
        sleep(time_max).await;
        while Box::pin(self.is_stored_at_peer(key)).await {
            sleep(time_max).await;
        }
    }

    /// Probes the owner of `key` until it fails.
    async fn owner_failure(&self, key: EntryKey) -> Error {
        sleep(FIRST_PROBE_DELAY).await;
        let neighbor = key.empty_neighbor(self.group.name());
        let mut time_max = REACH_TIME_MAX - FIRST_PROBE_DELAY;
        loop {
            if let Err(error) = Box::pin(self.probe(neighbor, time_max)).await {
                return error;
            }
            sleep(PROBE_PAUSE).await;
            time_max = PROBE_TIME_MAX;
        }
    }

    /// Checks that the owner answers a get of `key` within `time_max`, or that other bytes from it delay the answer. A
    /// ping alone would not do, because an owner that waits for its slot or its quorum answers pings.
    async fn probe(&self, key: EntryKey, time_max: Duration) -> Result<(), Error> {
        let deadline = Instant::now() + time_max;
        let verdict = async {
            // Waiters share their gets but not their pings, so only a late answer causes a ping.
            sleep(time_max / 4).await;
            if self.group.reads().is_link_congested(key.as_ref(), deadline).await {
                return Ok(());
            }
            sleep_until(deadline).await;
            Err(Error::new(ErrorKind::OwnerUnreachable, "the page's owner does not answer"))
        };
        tokio::select! {
            biased;
            // The shared get must not fail others at this request's deadline.
            result = self.group.reads().probe_owner(key.as_ref(), self.timeout) => result,
            result = verdict => result,
        }
    }
}
