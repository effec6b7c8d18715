//! Tells a slow connection from a silent peer, by the bytes that arrive on it.
//!
//! A ping can wait for seconds behind large values. Bytes from the responder show the requester that it is alive. While
//! the bytes flow the other way, the responder acknowledges them with empty frames.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::Instant,
};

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

/// Counts the bytes read from a socket. HTTP/2 would report them only at the end of each of its frames.
pub(super) struct CountedSocket<S> {
    pub(super) socket: S,
    pub(super) received: ReceivedBytes,
}

impl<S: AsyncRead + Unpin> AsyncRead for CountedSocket<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let len_before = buffer.filled().len();
        let read = Pin::new(&mut self.socket).poll_read(cx, buffer);
        self.received.add(buffer.filled().len() - len_before);
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CountedSocket<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
