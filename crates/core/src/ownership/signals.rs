//! [`ClaimSignals`] wakes the tasks that wait for the claim state, and the driver that sends claims and handoffs.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::{Notify, watch};

#[derive(Default)]
pub(crate) struct ClaimSignals {
    changed: watch::Sender<()>,
    /// Wakes the driver.
    pub(crate) work: Notify,
    /// Set when a peer may now grant a claim that it refused earlier.
    retry_requested: AtomicBool,
}

impl ClaimSignals {
    /// Returns a receiver that is notified whenever the claim state changes.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Wakes all tasks waiting for a change of the claim state.
    pub(crate) fn notify_waiters(&self) {
        self.changed.send_replace(());
    }

    /// Wakes the waiting tasks and the driver.
    pub(crate) fn notify_all(&self) {
        self.notify_waiters();
        self.work.notify_one();
    }

    /// Retries refused claims without waiting for their backoff. Called when a peer learns that it holds this node's
    /// slots.
    pub(crate) fn retry_claims_now(&self) {
        self.retry_requested.store(true, Ordering::Release);
        self.work.notify_one();
    }

    /// Returns and clears the flag set by [`Self::retry_claims_now`].
    pub(crate) fn take_retry_request(&self) -> bool {
        self.retry_requested.swap(false, Ordering::AcqRel)
    }
}
