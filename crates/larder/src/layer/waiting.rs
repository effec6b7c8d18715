//! How long the proxy waits for the cache.
//!
//! Waiting for another request to fetch a slow page is worthwhile, because otherwise every waiter would call the
//! application. But a hung node must not hang the site, so the proxy probes the page's owner while it waits.

use std::{pin::pin, sync::atomic::Ordering::Relaxed, time::Duration};

use futures_util::future::{Either, select};
use larder_core::{Error, ErrorKind, internal::probe_owner};
use tokio::time::{Instant, sleep, timeout};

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
        let watch = async {
            let deadline = match wait {
                FillWait::Personal => Some(Instant::now() + SHORT_WAIT_MAX),
                FillWait::Never | FillWait::Brief => Some(Instant::now() + BRIEF_WAIT_MAX),
                FillWait::Full => None,
            };
            let mut pause = FIRST_PROBE_DELAY;
            let mut time_max = REACH_TIME_MAX - FIRST_PROBE_DELAY;
            while deadline.is_none_or(|deadline| Instant::now() < deadline) {
                sleep(pause).await;
                // The probe is shared with others, and must not fail them at this request's deadline.
                let probe = timeout(time_max, probe_owner(&self.group, key.as_ref(), self.timeout)).await;
                probe.map_err(|_| silent_owner_error())??;
                pause = PROBE_PAUSE;
                time_max = PROBE_TIME_MAX;
            }
            Ok(None)
        };
        match select(pin!(operation), pin!(watch)).await {
            Either::Left((result, _)) => result.map(Some),
            Either::Right((result, _)) => result,
        }
    }
}

pub(super) fn silent_owner_error() -> Error {
    Error::new(ErrorKind::OwnerUnreachable, "the page's owner does not answer")
}
