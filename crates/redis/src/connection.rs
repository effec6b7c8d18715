//! [`Connection`] moves bytes between a socket and its session, and limits how many bytes it buffers.

use std::{
    future::{pending, poll_fn},
    io,
    pin::{Pin, pin},
    sync::atomic::Ordering,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, BufMut, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::{Instant, sleep, timeout},
};

use crate::{
    cluster::PortMode,
    server::{FREE_LEN_MAX, Shared},
    session::{Login, Session},
    wire::{Parser, ProtocolError, Reply, ReplyError, Result},
};

/// How many commands of a pipeline run as one batch.
const BATCH_LEN_MAX: usize = 256;

/// The room for one read.
const READ_LEN_MIN: usize = 8 << 10;
const READ_LEN_MAX: usize = 256 << 10;

/// The room for a whole word is reserved once this part of it has arrived, so that a mere length reserves nothing.
const WORD_RESERVED_AFTER_PARTS: usize = 16;

/// With this part of the node's limit in unread replies, a connection's commands wait. It goes on reading them, because
/// many clients send a whole pipeline before they read.
const UNREAD_PARTS: usize = 4;

/// After resting for this long, a connection frees the buffers that large requests or replies have grown.
const SHRINK_DELAY: Duration = Duration::from_secs(2);

/// How long a client may stall within a request, with unread replies, or before it has authenticated. Otherwise it may
/// be idle for ever, as connection pools expect.
const STALL_TIME_MAX: Duration = Duration::from_secs(60);

/// A draining connection waits for a pause of this length, so that it doesn't cut a pipeline in two.
const DRAIN_PAUSE_MIN: Duration = Duration::from_millis(10);

/// How long it waits for that pause.
const DRAIN_READ_TIME_MAX: Duration = Duration::from_secs(1);

/// How long a closed connection still discards input. Unread input would reset it, and destroy the last replies.
const LINGER_TIME_MAX: Duration = Duration::from_millis(250);

pub(crate) struct Connection<'s, Io> {
    server: &'s Shared,
    io: Io,
    input: BytesMut,
    parser: Parser,
    session: Session<'s>,
    is_flushed: bool,
    has_input_ended: bool,
    /// Whether more input had arrived behind the last batch.
    is_in_pipeline: bool,
    /// Whether the input's buffer is larger than a new one.
    has_input_grown: bool,
    /// This connection's part of the node's buffered bytes.
    charged_len: usize,
}

impl<'s, Io: AsyncRead + AsyncWrite + Unpin> Connection<'s, Io> {
    pub(crate) fn new(server: &'s Shared, mode: PortMode, io: Io, login: Login) -> Self {
        server.counters.connections.fetch_add(1, Ordering::Relaxed);
        let session = Session::new(server, mode, login, server.counters.accepted.fetch_add(1, Ordering::Relaxed) + 1);
        Self {
            server,
            io,
            input: BytesMut::new(),
            parser: Parser::default(),
            session,
            is_flushed: true,
            has_input_ended: false,
            is_in_pipeline: false,
            has_input_grown: false,
            charged_len: 0,
        }
    }

    /// Serves the client until it leaves. After `draining`, closes at the first pause outside a transaction.
    pub(crate) async fn serve(&mut self, draining: impl Future<Output = ()>) -> io::Result<()> {
        let (mut draining, mut read_until) = (pin!(draining), None);
        loop {
            // Requests may be left in the input if this batch runs, or has to wait for room.
            let may_have_more = !self.has_room() || self.run_batch().await;
            if self.session.subscriber.is_subscribed() {
                Box::pin(self.session.take_messages()).await;
                tokio::task::coop::consume_budget().await;
            }
            if self.session.subscriber.is_cut() {
                return self.close().await;
            }
            self.is_flushed = poll_fn(|context| Poll::Ready(self.poll_send(context))).await?.is_ready();
            if let Err(error) = self.charge().await {
                return self.refuse(error).await;
            }
            let is_between_requests = self.input.is_empty() && self.session.queued_len().is_none();
            let is_overdue = read_until.is_some_and(|until| Instant::now() >= until);
            let has_run_all = self.has_input_ended && !may_have_more;
            self.session.has_quit |= has_run_all || is_overdue && self.session.queued_len().is_none();
            if self.is_flushed && self.session.has_quit {
                return self.close().await;
            }
            if read_until.is_some() && self.is_flushed && is_between_requests {
                let next = timeout(DRAIN_PAUSE_MIN, poll_fn(|context| self.poll_progress(context)));
                if next.await.ok().transpose()?.is_none() {
                    return self.close().await;
                }
                continue;
            }
            if may_have_more && self.has_room() && (!self.input.is_empty() || self.has_input_ended) {
                tokio::task::coop::consume_budget().await;
                continue;
            }
            let is_idle = self.is_flushed && self.input.is_empty();
            let may_rest = is_idle && self.session.login.caller().is_ok();
            let may_shrink = may_rest && (self.has_input_grown || self.session.output.capacity() > READ_LEN_MIN / 2);
            let delay = if may_shrink { Some(SHRINK_DELAY) } else { (!may_rest).then_some(STALL_TIME_MAX) };
            let stalled = async move {
                match delay {
                    Some(delay) => sleep(delay).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                biased;
                () = &mut draining, if read_until.is_none() => read_until = Some(Instant::now() + DRAIN_READ_TIME_MAX),
                progress = poll_fn(|context| self.poll_progress(context)) => progress?,
                () = stalled => {
                    if may_shrink {
                        (self.input, self.parser, self.has_input_grown) = (BytesMut::new(), Parser::default(), false);
                        self.session.output.shrink();
                    } else if !is_idle || self.session.login.check().await.is_err() {
                        if !self.is_flushed {
                            let unread = self.session.output.remaining();
                            tracing::warn!(unread, "closing a Redis connection whose client has stopped reading");
                        }
                        return Err(io::ErrorKind::TimedOut.into());
                    }
                }
            }
        }
    }

    /// Sends a last error, if the client takes it at once, and closes.
    pub(crate) async fn refuse(&mut self, error: ReplyError) -> io::Result<()> {
        self.server.counters.errors.add(1);
        self.session.output.push(Reply::Error(error));
        self.close().await
    }

    fn has_room(&self) -> bool {
        let (unread, limit) = (self.session.output.remaining(), self.server.config.buffered_bytes_max);
        let has_node_room = || self.server.counters.buffered_len.load(Ordering::Relaxed) <= limit;
        !self.session.has_quit && (unread <= FREE_LEN_MAX || unread < limit / UNREAD_PARTS && has_node_room())
    }

    /// Runs the complete requests at the start of the input. Returns whether there were any.
    async fn run_batch(&mut self) -> bool {
        let parsed = self.parser.parse(&mut self.input, BATCH_LEN_MAX);
        let len = self.parser.complete_len();
        if len > 0 {
            let requests = self.parser.requests(&self.input);
            let was_in_pipeline = std::mem::replace(&mut self.is_in_pipeline, len < self.input.len());
            let is_alone = requests.iter().len() == 1 && !was_in_pipeline && !self.is_in_pipeline;
            self.session.run(&requests, is_alone).await;
            self.parser.reset();
            self.input.advance(len);
            if len > FREE_LEN_MAX.max(self.input.len()) {
                // Frees the buffer that a large request has grown.
                self.input = BytesMut::from(&self.input[..]);
            }
        }
        if let Err(error) = parsed {
            self.server.counters.errors.add(1);
            self.session.has_quit = true;
            if error != ProtocolError::Http {
                self.session.output.push(Reply::Error(error.into()));
            }
        }
        len > 0
    }

    /// Accounts for the bytes that the connection holds now.
    async fn charge(&mut self) -> Result<()> {
        let requests_len = self.input.len() + self.parser.held_len() + self.session.queued_len().unwrap_or(0);
        let held = requests_len + self.session.output.remaining() + self.session.subscriber.held_len();
        let (before, now) = (self.charged_len, held.saturating_sub(FREE_LEN_MAX));
        let total = &self.server.counters.buffered_len;
        self.charged_len = now;
        if now < before {
            total.fetch_sub(before - now, Ordering::Relaxed);
        } else if now > before {
            let node_held = total.fetch_add(now - before, Ordering::Relaxed) + (now - before);
            match self.server.check_buffers() {
                // The replies of writes can't be refused, so only closing at once limits those.
                Err(error) if node_held / 3 > self.server.config.buffered_bytes_max / 2 => return Err(error),
                // The replies that are ready still reach the client.
                Err(error) if requests_len > FREE_LEN_MAX && !self.session.has_quit => {
                    (self.input, self.parser) = (BytesMut::new(), Parser::default());
                    self.server.counters.errors.add(1);
                    self.session.output.push(Reply::Error(error));
                    (self.session.has_quit, self.is_flushed) = (true, false);
                }
                _ => {}
            }
            self.session.login.check().await?;
        }
        Ok(())
    }

    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let output = &mut self.session.output;
        while output.has_remaining() {
            // A plain write is cheaper than a vectored one.
            let sent = if output.chunk().len() == output.remaining() {
                ready!(Pin::new(&mut self.io).poll_write(context, output.chunk())).inspect(|len| output.advance(*len))
            } else {
                ready!(pin!(self.io.write_buf(output)).poll(context))
            };
            if sent? == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
        }
        Pin::new(&mut self.io).poll_flush(context)
    }

    /// Completes when some bytes were sent or received, the input has ended, or a message has come.
    fn poll_progress(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.poll_socket(context) {
            Poll::Pending => self.session.subscriber.poll_news(context).map(Ok),
            ready @ Poll::Ready(_) => ready,
        }
    }

    fn poll_socket(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let unsent = self.session.output.remaining();
        if !self.is_flushed && (self.poll_send(context)?.is_ready() || self.session.output.remaining() < unsent) {
            return Poll::Ready(Ok(()));
        }
        if self.has_input_ended {
            return Poll::Pending;
        }
        if self.session.has_quit {
            // A client may read its last replies only after it has sent its whole pipeline.
            self.input.clear();
        }
        // Doubling the buffer to the end of a long word would copy most of it, and keep the freed pages for a while.
        let missing = self.parser.awaited_len().saturating_sub(self.input.len());
        let is_under_way = missing / WORD_RESERVED_AFTER_PARTS <= self.input.len();
        self.input.reserve(READ_LEN_MIN + if is_under_way { missing } else { 0 });
        let mut room = (&mut self.input).limit(READ_LEN_MAX);
        self.has_input_ended = ready!(pin!(self.io.read_buf(&mut room)).poll(context))? == 0;
        self.has_input_grown |= self.input.len() >= READ_LEN_MIN;
        Poll::Ready(Ok(()))
    }

    async fn close(&mut self) -> io::Result<()> {
        let closing = async {
            poll_fn(|context| self.poll_send(context)).await?;
            self.io.shutdown().await?;
            tokio::io::copy(&mut self.io, &mut tokio::io::sink()).await.map(drop)
        };
        timeout(LINGER_TIME_MAX, closing).await?
    }
}

impl<Io> Drop for Connection<'_, Io> {
    fn drop(&mut self) {
        self.server.counters.connections.fetch_sub(1, Ordering::Relaxed);
        self.server.counters.buffered_len.fetch_sub(self.charged_len, Ordering::Relaxed);
    }
}
