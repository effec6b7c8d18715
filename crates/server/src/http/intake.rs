//! [`GuardedSocket`]: a connection's socket, as the HTTP library gets to see it.
//!
//! It does what hyper leaves out. Requests are handed on one whole head at a time, each [vetted](super::framing) before.
//! And there are two waits where hyper knows one: a request's head must come soon once it has begun, and on a new
//! connection at once; between requests there is more patience. The same patience ends a connection whose client
//! doesn't read its answers.
//!
//! How long a request's body may take is not its affair: whoever reads the body has a deadline.

use std::{
    io,
    pin::Pin,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    task::{Context, Poll},
    time::Duration,
};

use bytes::{Buf, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf},
    sync::watch,
    time::{Instant, Sleep},
};

use super::{
    HttpLimits,
    framing::{self, Framing, HeaderScan},
};

/// What hyper is given in place of a head that is refused: nothing that could be a request, so that it answers 400 and
/// closes the connection.
const INVALID_REQUEST: &[u8] = b"\0\r\n\r\n";

/// How long to wait, after the last answer, for a client to stop sending what nobody will read. Without the wait the
/// kernel would answer those bytes with a reset, and the client might never see why it was refused (RFC 9112, section
/// 9.6). A client reads an answer within a round trip or two.
const LINGER_TIME_MAX: Duration = Duration::from_secs(1);

/// How long a client that closed its sending half may still wait for the answer to its last request. It looks the same
/// as one that has gone altogether, and hyper drops the request of that one at once: too hard on who sends a request by
/// a pipe. A second is enough for a hit and for most loads, and a load that nobody waits for ends soon all the same.
const HALF_CLOSED_TIME_MAX: Duration = Duration::from_secs(1);

/// What comes next on the connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadStage {
    /// A head.
    Headers,
    /// So many bytes of a body.
    Body(u64),
    /// Bytes of no concern: what follows is the connection's last request, or its head is too long and hyper says so.
    Passthrough,
    /// Nothing: a head was refused, or patience ended.
    Closed,
}

/// What a connection's socket and those who answer its requests tell each other.
#[derive(Default)]
pub(super) struct ConnectionProgress {
    /// A request is being worked on.
    is_busy: AtomicBool,
    /// How many requests with bodies were handed to those who answer.
    bodies_started: AtomicU64,
    /// How many of those bodies have come whole.
    bodies_received: AtomicU64,
}

impl ConnectionProgress {
    /// Notes that a request with a body is about to be answered, and numbers it. The next one's head may be read before this one is answered.
    pub(super) fn begin_body(&self) -> u64 {
        self.bodies_started.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Whether part of a body is still to come. Unless somebody reads it, no further request can be read.
    pub(super) fn is_body_incomplete(&self, number: u64) -> bool {
        self.bodies_received.load(Ordering::Relaxed) < number
    }
}

/// Says, while it lives, that a request is being worked on.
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

/// Says of a request whether its client will send no more: mostly it has gone. Requests that may be read about again have none; those that do
/// something (POST) have one among their extensions.
#[derive(Clone)]
pub(super) struct ClientEof(watch::Receiver<bool>);

impl ClientEof {
    /// What tells it.
    pub(super) fn new() -> (watch::Sender<bool>, Self) {
        let (sender, receiver) = watch::channel(false);
        (sender, Self(receiver))
    }

    /// Waits until the client will send no more.
    pub(super) async fn wait(mut self) {
        // Without its sender there is no connection any more.
        drop(self.0.wait_for(|ended| *ended).await);
    }
}

/// A connection's socket that hands on whole, vetted heads, and knows when to stop waiting.
pub(super) struct GuardedSocket<'a, Io> {
    io: Io,
    stage: ReadStage,
    /// Bytes that were read and not handed on.
    buffer: BytesMut,
    /// How many of them are for handing on.
    ready_len: usize,
    /// How many of them, in part of a head, were looked at.
    scanned: usize,
    head_len_max: usize,
    header_timeout: Duration,
    idle_timeout: Duration,
    /// Nothing has been handed on yet.
    is_new: bool,
    /// The client will send no more.
    is_eof: bool,
    /// Who else is told of that.
    eof_sender: watch::Sender<bool>,
    progress: &'a ConnectionProgress,
    /// From when waiting is counted: something was written, or a head began to arrive.
    waiting_since: Instant,
    /// Rings no later than patience ends. Moved when it rings and not at each request, because that is cheaper.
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
            stage: ReadStage::Headers,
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

    /// Closes the connection, so that the client gets to read the last answer.
    pub(super) async fn close(mut self, failed: bool) {
        let has_unread =
            failed || matches!(self.stage, ReadStage::Body(_) | ReadStage::Passthrough) || !self.buffer.is_empty();
        let lingering = async {
            // An error here says that the connection is gone already.
            if self.io.shutdown().await.is_err() || self.is_eof || !has_unread {
                return;
            }
            let mut sink = [0; 4096];
            while matches!(self.io.read(&mut sink).await, Ok(1..)) {}
        };
        let _ = tokio::time::timeout(LINGER_TIME_MAX, lingering).await;
    }

    /// Decides what of the held bytes may be handed on. With nothing decided, more must be read.
    fn scan_buffer(&mut self) {
        match self.stage {
            ReadStage::Headers => {
                // Empty lines before a request are to be overlooked (RFC 9112, section 2.2).
                while self.buffer.starts_with(b"\r\n") {
                    self.buffer.advance(2);
                }
                match framing::scan_headers(&self.buffer, self.scanned) {
                    HeaderScan::Complete { len, framing } => {
                        self.ready_len = len;
                        self.finish_headers(framing);
                    }
                    HeaderScan::Partial { .. } if self.buffer.len() >= self.head_len_max => {
                        self.stage = ReadStage::Passthrough
                    }
                    HeaderScan::Partial { scanned } => self.scanned = scanned,
                    HeaderScan::Rejected(reason) => {
                        tracing::debug!(reason, "refused a request");
                        self.buffer = BytesMut::from(INVALID_REQUEST);
                        self.ready_len = INVALID_REQUEST.len();
                        self.stage = ReadStage::Closed;
                    }
                }
            }
            ReadStage::Body(remaining) => {
                self.ready_len = self.buffer.len().min(usize::try_from(remaining).unwrap_or(usize::MAX));
                self.advance_body(remaining, self.ready_len);
            }
            ReadStage::Passthrough => {}
            ReadStage::Closed => {}
        }
        if self.stage == ReadStage::Passthrough {
            self.ready_len = self.buffer.len();
        }
    }

    fn finish_headers(&mut self, framing: Framing) {
        self.is_new = false;
        self.scanned = 0;
        self.stage = match framing {
            Framing::Length(0) => ReadStage::Headers,
            Framing::Length(len) => ReadStage::Body(len),
            Framing::Chunked => ReadStage::Passthrough,
        };
    }

    fn advance_body(&mut self, remaining: u64, by: usize) {
        let remaining = remaining.saturating_sub(by as u64);
        if remaining > 0 {
            self.stage = ReadStage::Body(remaining);
        } else {
            self.stage = ReadStage::Headers;
            self.progress.bodies_received.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Sorts what was just read into `read[before..]`: what may be handed on stays there, the rest is held.
    fn split_input(&mut self, read: &mut ReadBuf<'_>, before: usize) {
        let new = &read.filled()[before..];
        let keep = match self.stage {
            ReadStage::Headers => match framing::scan_headers(new, 0) {
                // Nearly every read on a busy connection is one whole head.
                HeaderScan::Complete { len, framing } if self.buffer.is_empty() && !new.starts_with(b"\r\n") => {
                    self.finish_headers(framing);
                    len
                }
                _ => 0,
            },
            ReadStage::Body(remaining) => {
                let len = new.len().min(usize::try_from(remaining).unwrap_or(usize::MAX));
                self.advance_body(remaining, len);
                len
            }
            ReadStage::Passthrough => new.len(),
            ReadStage::Closed => 0,
        };
        if keep < new.len() {
            if self.buffer.is_empty() && !self.is_new {
                self.restart_timer(self.header_timeout);
            }
            self.buffer.extend_from_slice(&new[keep..]);
            read.set_filled(before + keep);
        }
    }

    /// The client's end: told at once, but to a request that is being worked on.
    fn poll_eof(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let has_request = self.progress.is_busy.load(Ordering::Relaxed) && !matches!(self.stage, ReadStage::Body(_));
        if has_request && !self.has_timed_out(cx) { Poll::Pending } else { Poll::Ready(Ok(())) }
    }

    fn restart_timer(&mut self, time: Duration) {
        self.waiting_since = Instant::now();
        self.timer.as_mut().reset(self.waiting_since + time);
    }

    /// Whether nothing has moved for too long. Has the task woken when that may be so.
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

    /// Notes that a write got somewhere, or says that it never will.
    fn track_write<T>(&mut self, cx: &mut Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        match written {
            Poll::Ready(Ok(_)) => {
                self.waiting_since = Instant::now();
                if self.is_eof {
                    // The end was kept from hyper while it had a request to answer. Now it should look again.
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
            if this.stage == ReadStage::Closed {
                return Poll::Ready(Ok(()));
            }
            if this.is_eof {
                return this.poll_eof(cx);
            }
            let before = read.filled().len();
            let Poll::Ready(result) = Pin::new(&mut this.io).poll_read(cx, read) else {
                if this.has_timed_out(cx) {
                    // hyper takes this for the client's own end and closes the connection.
                    this.stage = ReadStage::Closed;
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
        Pin::new(&mut self.get_mut().io).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_shutdown(cx)
    }
}
