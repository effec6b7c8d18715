//! [`ClockReserve`]: how far a node's clock may go before its disk has to hear of it (rule V2).
//!
//! A version is worth something only if no later run of the node gives a lower one, whatever its wall clock says by then. So a node
//! with a disk reserves its clock ahead there and goes on above what it finds reserved after a restart. A version that goes out to an
//! origin or into a journal, and the fence of a lock, waits until the reserve covers it; as it is renewed in time, hardly one ever does.
//!
//! **It knows no disk.** Who keeps one says how far the clock is reserved, and waits here for what is to be reserved next. A node
//! that nobody keeps one for waits for nothing.

use tokio::sync::{Notify, watch};

use crate::{Error, version::HybridTime};

/// How far a clock is reserved, and for whom it is not far enough.
///
/// # Examples
///
/// ```
/// use larder_core::{reserve::ClockReserve, version::HybridTime};
///
/// # tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
/// let reserve = ClockReserve::default();
/// reserve.covers(Reading::from_bits(7)).await?; // Nobody keeps it on a disk.
/// reserve.begin();
/// reserve.extend(HybridTime::from_bits(7));
/// reserve.covers(HybridTime::from_bits(7)).await?;
/// # Ok::<(), larder_core::Error>(()) }).unwrap();
/// ```
pub struct ClockReserve {
    state: watch::Sender<ReserveState>,
    /// Somebody waits for more.
    extension_requested: Notify,
}

#[derive(Clone)]
struct ReserveState {
    until: HybridTime,
    /// Why it was not extended when that was tried last.
    error: Option<Error>,
}

impl Default for ClockReserve {
    fn default() -> Self {
        let unlimited = ReserveState { until: HybridTime::from_bits(u64::MAX), error: None };
        Self { state: watch::Sender::new(unlimited), extension_requested: Notify::new() }
    }
}

impl ClockReserve {
    /// From here on only what is [reserved](Self::extend) is covered: nothing yet.
    pub fn begin(&self) {
        self.state.send_replace(ReserveState { until: HybridTime::default(), error: None });
    }

    /// The clock is reserved up to `until`: a disk has it.
    pub fn extend(&self, until: HybridTime) {
        self.state.send_modify(|state| {
            state.until = state.until.max(until);
            state.error = None;
        });
    }

    /// It could not be extended, which may go better the next time: who waits for more is told why.
    pub fn delay(&self, error: Error) {
        self.state.send_modify(|state| state.error = Some(error));
    }

    /// It will never be extended again, and nothing is covered any more.
    pub fn end(&self, error: Error) {
        self.state.send_replace(ReserveState { until: HybridTime::default(), error: Some(error) });
    }

    /// Whether a reading is covered: the disk has it, or there is none.
    #[must_use]
    pub fn is_covered(&self, timestamp: HybridTime) -> bool {
        timestamp <= self.state.borrow().until
    }

    /// Waits until a reading is covered.
    ///
    /// # Errors
    ///
    /// Why it can't be, as whoever keeps the reserve has said.
    pub async fn covers(&self, timestamp: HybridTime) -> Result<(), Error> {
        if self.is_covered(timestamp) {
            return Ok(());
        }
        let mut state = self.state.subscribe();
        self.extension_requested.notify_one();
        let is_decided = |state: &ReserveState| timestamp <= state.until || state.error.is_some();
        // The sender lives as long as this does.
        match state.wait_for(is_decided).await.map(|state| state.clone()) {
            Ok(ReserveState { until, error: Some(error) }) if until < timestamp => Err(error),
            _ => Ok(()),
        }
    }

    /// Waits until somebody waits for more than is covered.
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

    /// What a reading comes to if nobody waits.
    fn poll_once(reserve: &ClockReserve, bits: u64) -> Option<Result<(), ErrorKind>> {
        reserve.covers(timestamp(bits)).now_or_never().map(|covered| covered.map_err(|error| error.kind()))
    }

    #[tokio::test]
    async fn timestamp_beyond_the_limit_waits_and_requests_an_extension() {
        let reserve = ClockReserve::default();
        assert_eq!(poll_once(&reserve, u64::MAX), Some(Ok(())), "nobody keeps it");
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
