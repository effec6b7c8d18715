//! [`GuardedSocket`] wraps a socket to add the validation and timeouts that hyper lacks.
//!
//! It passes a request's headers to hyper only when they are complete and validated (`framing.rs`). It enforces two
//! timeouts. The header timeout starts when the connection opens or the first byte of a later request arrives. The
//! longer idle timeout applies between requests, and while a client is not reading its response.
//!
//! The handler that reads a request's body is responsible for that body's deadline.

use std::{
    io,
    pin::Pin,
    sync::{
        OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::{Buf, BytesMut};
use hyper::upgrade::OnUpgrade;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf},
    sync::watch,
    time::{Instant, Sleep},
};

use super::{
    HttpLimits,
    framing::{self, Framing, HeaderScan},
    request_line, tunnel,
};

/// Invalid input that replaces a rejected request, so that hyper responds with 400 and closes the connection.
const INVALID_REQUEST: &[u8] = b"\0\r\n\r\n";

/// How long to keep discarding input after the last response. Closing with unread data makes the kernel send a reset,
/// which can stop the client from seeing the response (RFC 9112, section 9.6). Clients need only a round trip or two to
/// read it.
const LINGER_TIME_MAX: Duration = Duration::from_secs(1);

/// How long a request keeps running after the client half-closes the connection.
///
/// A half-close looks like a disconnect, so hyper would cancel the request immediately, which breaks clients that pipe
/// in a request. One second covers hits and most loads, and abandoned loads still end soon.
const HALF_CLOSED_TIME_MAX: Duration = Duration::from_secs(1);

/// The part of a request that the connection expects next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestStage {
    /// The request line and headers.
    Headers,
    /// This many more bytes of a body.
    Body(u64),
    /// All further input goes to hyper unchecked. Either this is the connection's last request, or hyper will reject
    /// its headers as too long.
    Passthrough,
    /// No more input, because a request was rejected or a timeout expired.
    Closed,
}

/// State shared between a connection's socket wrapper and its request handler.
#[derive(Default)]
pub(super) struct ConnectionProgress {
    /// Whether a request is being handled.
    is_busy: AtomicBool,
    /// The number of requests with a body that have been passed to the handler.
    bodies_started: AtomicU64,
    /// The number of bodies that have been received completely.
    bodies_received: AtomicU64,
    /// The other end of the tunnel, once the response has switched protocols.
    upgrade: OnceLock<OnUpgrade>,
}

impl ConnectionProgress {
    /// Keeps all further input from hyper, because it is no longer HTTP.
    pub(super) fn switch_protocols(&self, upstream: OnUpgrade) {
        self.upgrade.get_or_init(|| upstream);
    }

    /// Registers a request with a body and returns its sequence number. A number is needed because the next request's
    /// headers may be read before this one is answered.
    pub(super) fn begin_body(&self) -> u64 {
        self.bodies_started.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Returns whether the given body has not fully arrived. The next request cannot be read until it has been
    /// consumed.
    pub(super) fn is_body_incomplete(&self, number: u64) -> bool {
        self.bodies_received.load(Ordering::Relaxed) < number
    }
}

/// Marks the connection as handling a request until dropped.
pub(super) struct BusyGuard<'a>(&'a ConnectionProgress);

impl<'a> BusyGuard<'a> {
    pub(super) fn begin(progress: &'a ConnectionProgress) -> Self {
        progress.is_busy.store(true, Ordering::Relaxed);
        Self(progress)
    }
}

impl Drop for BusyGuard<'_> {
    fn drop(&mut self) {
        self.0.is_busy.store(false, Ordering::Relaxed);
    }
}

/// A socket wrapper that validates request headers and enforces timeouts.
pub(super) struct GuardedSocket<'a, Io> {
    io: Io,
    stage: RequestStage,
    pub(super) escapes_targets: bool,
    /// Bytes read from the socket but not yet passed to hyper.
    buffer: BytesMut,
    /// The number of buffered bytes that are ready to pass to hyper.
    ready_len: usize,
    /// The number of bytes of the incomplete headers that have been scanned.
    scanned: usize,
    head_len_max: usize,
    header_timeout: Duration,
    idle_timeout: Duration,
    /// Whether the connection is still waiting for its first request.
    is_new: bool,
    /// Whether the client has stopped sending.
    is_eof: bool,
    /// Notifies handlers when the client stops sending.
    eof_sender: watch::Sender<bool>,
    progress: &'a ConnectionProgress,
    /// The start of the current timeout: the last write, or the first byte of the headers.
    waiting_since: Instant,
    /// Fires at or before the timeout. It is rearmed when it fires, which is cheaper than resetting it on every
    /// request.
    timer: Pin<Box<Sleep>>,
}

impl<'a, Io: AsyncRead + AsyncWrite + Unpin> GuardedSocket<'a, Io> {
    pub(super) fn new(
        io: Io,
        limits: &HttpLimits,
        progress: &'a ConnectionProgress,
        eof_sender: watch::Sender<bool>,
    ) -> Self {
        let now = Instant::now();
        Self {
            io,
            stage: RequestStage::Headers,
            escapes_targets: false,
            buffer: BytesMut::new(),
            ready_len: 0,
            scanned: 0,
            head_len_max: limits.head_len_max,
            header_timeout: limits.head_time_max,
            idle_timeout: limits.idle_time_max,
            is_new: true,
            is_eof: false,
            eof_sender,
            progress,
            waiting_since: now,
            timer: Box::pin(tokio::time::sleep_until(now + limits.head_time_max)),
        }
    }

    /// Runs the tunnel, if the last response has opened one.
    pub(super) async fn run_tunnel(&mut self) -> io::Result<()> {
        let Some(upstream) = self.progress.upgrade.get() else { return Ok(()) };
        Box::pin(tunnel::run(&mut self.io, &self.buffer, upstream.clone())).await
    }

    /// Closes the connection, discarding unread input first so that the client can read the last response.
    pub(super) async fn close(mut self, failed: bool) {
        let has_unread = failed
            || matches!(self.stage, RequestStage::Body(_) | RequestStage::Passthrough)
            || !self.buffer.is_empty();
        let lingering = async {
            // An error means that the connection is already closed.
            if self.io.shutdown().await.is_err() || self.is_eof || !has_unread {
                return;
            }
            let mut sink = [0; 4096];
            while matches!(self.io.read(&mut sink).await, Ok(1..)) {}
        };
        let _ = tokio::time::timeout(LINGER_TIME_MAX, lingering).await;
    }

    /// Determines how many buffered bytes are ready for hyper. If none are, more must be read.
    fn scan_buffer(&mut self) {
        match self.stage {
            RequestStage::Headers => {
                // Ignore empty lines before a request (RFC 9112, section 2.2).
                while self.buffer.starts_with(b"\r\n") {
                    self.buffer.advance(2);
                }
                match framing::scan_headers(&self.buffer, self.scanned) {
                    HeaderScan::Complete { len, framing } => {
                        self.ready_len = len;
                        if self.escapes_targets && request_line::needs_escaping(&self.buffer) {
                            self.ready_len += request_line::escape(&mut self.buffer);
                        }
                        self.finish_headers(framing);
                    }
                    HeaderScan::Partial { .. } if self.buffer.len() >= self.head_len_max => {
                        self.stage = RequestStage::Passthrough;
                    }
                    HeaderScan::Partial { scanned } => self.scanned = scanned,
                    HeaderScan::Rejected(reason) => {
                        tracing::debug!(reason, "refused a request");
                        self.buffer = BytesMut::from(INVALID_REQUEST);
                        self.ready_len = INVALID_REQUEST.len();
                        self.stage = RequestStage::Closed;
                    }
                }
            }
            RequestStage::Body(remaining) => {
                self.ready_len = self.buffer.len().min(usize::try_from(remaining).unwrap_or(usize::MAX));
                self.advance_body(remaining, self.ready_len);
            }
            RequestStage::Passthrough => {}
            RequestStage::Closed => {}
        }
        if self.stage == RequestStage::Passthrough {
            self.ready_len = self.buffer.len();
        }
    }

    fn finish_headers(&mut self, framing: Framing) {
        self.is_new = false;
        self.scanned = 0;
        self.stage = match framing {
            Framing::Length(0) => RequestStage::Headers,
            Framing::Length(len) => RequestStage::Body(len),
            Framing::Chunked => RequestStage::Passthrough,
        };
    }

    fn advance_body(&mut self, remaining: u64, by: usize) {
        let remaining = remaining.saturating_sub(by as u64);
        if remaining > 0 {
            self.stage = RequestStage::Body(remaining);
        } else {
            self.stage = RequestStage::Headers;
            self.progress.bodies_received.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Splits the new bytes in `read[before..]`. Those ready for hyper stay in place, and the rest are buffered.
    fn split_input(&mut self, read: &mut ReadBuf<'_>, before: usize) {
        let new = &read.filled()[before..];
        let keep = match self.stage {
            RequestStage::Headers if self.escapes_targets && request_line::needs_escaping(new) => 0,
            RequestStage::Headers => match framing::scan_headers(new, 0) {
                // Fast path: on a busy connection, nearly every read contains one request's complete headers.
                HeaderScan::Complete { len, framing } if self.buffer.is_empty() && !new.starts_with(b"\r\n") => {
                    self.finish_headers(framing);
                    len
                }
                _ => 0,
            },
            RequestStage::Body(remaining) => {
                let len = new.len().min(usize::try_from(remaining).unwrap_or(usize::MAX));
                self.advance_body(remaining, len);
                len
            }
            RequestStage::Passthrough => new.len(),
            RequestStage::Closed => 0,
        };
        if keep < new.len() {
            if self.buffer.is_empty() && !self.is_new {
                self.restart_timer(self.header_timeout);
            }
            self.buffer.extend_from_slice(&new[keep..]);
            read.set_filled(before + keep);
        }
    }

    /// Reports EOF to hyper, but delays it briefly while a request is being handled.
    fn poll_eof(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let has_request = self.progress.is_busy.load(Ordering::Relaxed) && !matches!(self.stage, RequestStage::Body(_));
        if has_request && !self.has_timed_out(cx) { Poll::Pending } else { Poll::Ready(Ok(())) }
    }

    fn restart_timer(&mut self, time: Duration) {
        self.waiting_since = Instant::now();
        self.timer.as_mut().reset(self.waiting_since + time);
    }

    /// Returns whether the current timeout has expired. If not, registers the task to be woken by the timer.
    fn has_timed_out(&mut self, cx: &mut Context<'_>) -> bool {
        while self.timer.as_mut().poll(cx).is_ready() {
            let now = Instant::now();
            if self.progress.is_busy.load(Ordering::Relaxed) && !self.is_eof {
                self.waiting_since = now;
            }
            let timeout = match () {
                () if self.is_eof => HALF_CLOSED_TIME_MAX,
                () if self.is_new || !self.buffer.is_empty() => self.header_timeout,
                () => self.idle_timeout,
            };
            let deadline = self.waiting_since + timeout;
            if deadline <= now {
                return true;
            }
            self.timer.as_mut().reset(deadline);
        }
        false
    }

    /// Fails a flush that has been blocked for too long. TLS buffers output, so a client that stops reading blocks there.
    #[inline]
    fn limit_wait(&mut self, cx: &mut Context<'_>, flushed: Poll<io::Result<()>>) -> Poll<io::Result<()>> {
        if flushed.is_pending() && self.has_timed_out(cx) {
            Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
        } else {
            flushed
        }
    }

    /// Restarts the timeout after a successful write, or fails a write that has been blocked for too long.
    fn track_write<T>(&mut self, cx: &mut Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        match written {
            Poll::Ready(Ok(_)) => {
                self.waiting_since = Instant::now();
                if self.is_eof {
                    // EOF was withheld while the request was being handled. Wake hyper so that it sees it now.
                    cx.waker().wake_by_ref();
                }
            }
            Poll::Pending if self.has_timed_out(cx) => return Poll::Ready(Err(io::ErrorKind::TimedOut.into())),
            _ => {}
        }
        written
    }
}

impl<Io: AsyncRead + AsyncWrite + Unpin> AsyncRead for GuardedSocket<'_, Io> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, read: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        // hyper ends the connection as soon as it has written the response.
        if this.progress.upgrade.get().is_some() {
            return Poll::Pending;
        }
        loop {
            if this.ready_len == 0 && !this.buffer.is_empty() {
                this.scan_buffer();
            }
            if this.ready_len > 0 {
                let len = this.ready_len.min(read.remaining());
                read.put_slice(&this.buffer[..len]);
                this.buffer.advance(len);
                this.ready_len -= len;
                return Poll::Ready(Ok(()));
            }
            if this.stage == RequestStage::Closed {
                return Poll::Ready(Ok(()));
            }
            if this.is_eof {
                return this.poll_eof(cx);
            }
            let before = read.filled().len();
            let Poll::Ready(result) = Pin::new(&mut this.io).poll_read(cx, read) else {
                if this.has_timed_out(cx) {
                    // hyper treats this as EOF and closes the connection.
                    this.stage = RequestStage::Closed;
                    this.is_eof = true;
                    return Poll::Ready(Ok(()));
                }
                return Poll::Pending;
            };
            result?;
            if read.filled().len() == before {
                this.is_eof = true;
                this.eof_sender.send_replace(true);
                this.restart_timer(HALF_CLOSED_TIME_MAX);
                continue;
            }
            this.split_input(read, before);
            if read.filled().len() > before {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl<Io: AsyncRead + AsyncWrite + Unpin> AsyncWrite for GuardedSocket<'_, Io> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.io).poll_write(cx, bytes);
        this.track_write(cx, written)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.io).poll_write_vectored(cx, slices);
        this.track_write(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let flushed = Pin::new(&mut this.io).poll_flush(cx);
        this.limit_wait(cx, flushed)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let closed = Pin::new(&mut this.io).poll_shutdown(cx);
        this.limit_wait(cx, closed)
    }
}
