//! [`ClockReserve`] tracks how far a node's clock may advance before a new limit must be persisted (V2).
//!
//! Versions must keep increasing across restarts, even if the wall clock goes back. A node with a disk therefore
//! persists a limit ahead of its clock and restarts above that limit. A version sent to an origin or a journal, or a
//! lock's fence, waits until the limit covers it. The limit is renewed early, so waits are rare.
//!
//! **This module does no I/O.** An external task persists the limit and reports it here. Without such a task, nothing
//! waits.

use tokio::sync::{Notify, watch};

use crate::{Error, types::HybridTime};

/// The persisted upper limit of a node's clock, which callers can wait on.
pub struct ClockReserve {
    state: watch::Sender<ReserveState>,
    /// Notified when a caller needs a higher limit.
    extension_requested: Notify,
}

#[derive(Clone)]
struct ReserveState {
    until: HybridTime,
    /// The error of the last attempt to extend the limit, if it failed.
    error: Option<Error>,
}

impl Default for ClockReserve {
    fn default() -> Self {
        let unlimited = ReserveState { until: HybridTime::from_bits(u64::MAX), error: None };
        Self { state: watch::Sender::new(unlimited), extension_requested: Notify::new() }
    }
}

impl ClockReserve {
    /// Starts enforcing the limit. No timestamp is covered until [`extend`](Self::extend) is called.
    pub fn begin(&self) {
        self.state.send_replace(ReserveState { until: HybridTime::default(), error: None });
    }

    /// Raises the limit to `until`, which must already be on disk.
    pub fn extend(&self, until: HybridTime) {
        self.state.send_modify(|state| {
            state.until = state.until.max(until);
            state.error = None;
        });
    }

    /// Reports a temporary failure to extend the limit. Callers that need a higher limit get the error.
    pub fn delay(&self, error: Error) {
        self.state.send_modify(|state| state.error = Some(error));
    }

    /// Reports a permanent failure. No timestamp is covered from now on.
    pub fn end(&self, error: Error) {
        self.state.send_replace(ReserveState { until: HybridTime::default(), error: Some(error) });
    }

    /// Returns whether the timestamp is within the persisted limit, or no limit is enforced.
    #[must_use]
    pub fn is_covered(&self, timestamp: HybridTime) -> bool {
        timestamp <= self.state.borrow().until
    }

    /// Waits until the timestamp is within the persisted limit.
    ///
    /// # Errors
    ///
    /// The error passed to [`delay`](Self::delay) or [`end`](Self::end), if the limit cannot be extended.
    pub async fn covers(&self, timestamp: HybridTime) -> Result<(), Error> {
        if self.is_covered(timestamp) {
            return Ok(());
        }
        let mut state = self.state.subscribe();
        self.extension_requested.notify_one();
        let is_decided = |state: &ReserveState| timestamp <= state.until || state.error.is_some();
        // The channel cannot close, because `self` owns the sender.
        match state.wait_for(is_decided).await.map(|state| state.clone()) {
            Ok(ReserveState { until, error: Some(error) }) if until < timestamp => Err(error),
            _ => Ok(()),
        }
    }

    /// Waits until a caller needs the limit to be extended.
    pub async fn wanted(&self) {
        self.extension_requested.notified().await;
    }
}

impl std::fmt::Debug for ClockReserve {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClockReserve").field("until", &self.state.borrow().until).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::ErrorKind;

    fn timestamp(bits: u64) -> HybridTime {
        HybridTime::from_bits(bits)
    }

    fn disk_full() -> Error {
        Error::new(ErrorKind::Overloaded, "the disk is full")
    }

    /// Polls `covers` once. Returns `None` if it would wait.
    fn poll_once(reserve: &ClockReserve, bits: u64) -> Option<Result<(), ErrorKind>> {
        reserve.covers(timestamp(bits)).now_or_never().map(|covered| covered.map_err(|error| error.kind()))
    }

    #[tokio::test]
    async fn timestamp_beyond_the_limit_waits_and_requests_an_extension() {
        let reserve = ClockReserve::default();
        assert_eq!(poll_once(&reserve, u64::MAX), Some(Ok(())), "no limit is enforced yet");
        reserve.begin();
        let mut waiter = Box::pin(reserve.covers(timestamp(8)));
        assert!((&mut waiter).now_or_never().is_none());
        assert!(reserve.wanted().now_or_never().is_some());
        reserve.extend(timestamp(7));
        assert!((&mut waiter).now_or_never().is_none());
        reserve.extend(timestamp(9));
        waiter.await.unwrap();
        reserve.extend(timestamp(7));
        assert_eq!(poll_once(&reserve, 9), Some(Ok(())), "it never shrinks");
        assert_eq!(poll_once(&reserve, 10), None);
    }

    #[test]
    fn temporary_failure_rejects_new_timestamps_and_permanent_failure_all() {
        let (reserve, failure) = (ClockReserve::default(), Some(Err(ErrorKind::Overloaded)));
        reserve.begin();
        reserve.extend(timestamp(5));
        reserve.delay(disk_full());
        assert_eq!((poll_once(&reserve, 5), poll_once(&reserve, 6)), (Some(Ok(())), failure));
        reserve.extend(timestamp(6));
        assert_eq!((poll_once(&reserve, 6), poll_once(&reserve, 7)), (Some(Ok(())), None));
        reserve.end(disk_full());
        assert_eq!(poll_once(&reserve, 1), failure);
    }
}
