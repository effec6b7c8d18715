//! Tells a slow connection from a silent peer, by the bytes that arrive on it.
//!
//! A ping can wait for seconds behind large values. Bytes from the responder show the requester that it is alive. While
//! the bytes flow the other way, the responder acknowledges them with empty frames.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::time::Instant;

/// The shortest time between two acknowledgements. It is half the silence after which a lane pings.
const ACK_INTERVAL: Duration = Duration::from_millis(250);

/// Fewer bytes delay no ping, and are not acknowledged.
const ACK_LEN_MIN: usize = 16 * 1024;

/// A count of received bytes that its clones share. It wraps around.
#[derive(Clone, Default)]
pub(crate) struct ReceivedBytes(Arc<AtomicUsize>);

impl ReceivedBytes {
    pub(crate) fn add(&self, len: usize) {
        self.0.fetch_add(len, Relaxed);
    }

    pub(super) fn total(&self) -> usize {
        self.0.load(Relaxed)
    }
}

/// Decides when a responder that has nothing else to send acknowledges the bytes of requests.
pub(super) struct UploadAcks {
    received: ReceivedBytes,
    /// The total when the clock was last read.
    checked_total: usize,
    sent_at: Instant,
}

impl UploadAcks {
    pub(super) fn new(received: ReceivedBytes) -> Self {
        Self { received, checked_total: 0, sent_at: Instant::now() }
    }

    /// Returns whether the caller has to send an acknowledgement now.
    pub(super) fn take_due(&mut self) -> bool {
        let total = self.received.total();
        if total.wrapping_sub(self.checked_total) < ACK_LEN_MIN {
            return false;
        }
        self.checked_total = total;
        let now = Instant::now();
        let is_due = now >= self.sent_at + ACK_INTERVAL;
        if is_due {
            self.sent_at = now;
        }
        is_due
    }
}
