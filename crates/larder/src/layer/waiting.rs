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

/// How long it waits for another request's response, if that may be of no use or never come.
pub(super) const BRIEF_WAIT_MAX: Duration = Duration::from_secs(10);

/// How long a request with credentials waits, because the other's response may well be personal. This is also all that
/// a client waits instead of getting a stale page, once the application is known to hang.
const SHORT_WAIT_MAX: Duration = Duration::from_millis(250);

/// How long an operation may take before the proxy checks that the owner answers at all.
const FIRST_PROBE_DELAY: Duration = Duration::from_millis(25);

/// The pause between later checks, and their time limit. An owner that has just answered is more likely busy than gone.
const PROBE_PAUSE: Duration = Duration::from_millis(250);
const PROBE_TIME_MAX: Duration = Duration::from_secs(1);

/// Whether a request that misses waits for another's response, or else may store its own.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FillWait {
    Never,
    /// In the proxy, for [`SHORT_WAIT_MAX`].
    Personal,
    /// In the proxy, for [`BRIEF_WAIT_MAX`].
    Brief,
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
            let (mut pause, mut time_max) = (FIRST_PROBE_DELAY, REACH_TIME_MAX - FIRST_PROBE_DELAY);
            let until = Instant::now() + if wait == FillWait::Personal { SHORT_WAIT_MAX } else { BRIEF_WAIT_MAX };
            while Instant::now() < until || wait == FillWait::Full {
                sleep(pause).await;
                // The probe is shared with others, and must not fail them at this request's deadline.
                let probe = timeout(time_max, probe_owner(&self.group, key.as_ref(), self.timeout)).await;
                probe.map_err(|_| silent_owner_error())??;
                (pause, time_max) = (PROBE_PAUSE, PROBE_TIME_MAX);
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
