//! Tracks the open streams of a connection and decides when to close it.
//!
//! A connection closes gracefully if its first request is late, if it stays idle for too long, or when its exchange
//! ends. It is aborted if a call exceeds the time limit because the client is not reading the response.
//!
//! This module does no I/O.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use slab::Slab;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout_at},
};

use super::limits;

/// Tracks the open streams of one connection.
pub(super) struct StreamTracker {
    state: watch::Sender<OpenStreams>,
    has_exchange: AtomicBool,
}

struct OpenStreams {
    /// The time limit of each open call.
    calls: Slab<Instant>,
    /// The number of open streams without a time limit (exchanges and watches).
    long_lived: usize,
    /// When the connection last became idle.
    idle_since: Instant,
    was_used: bool,
    /// Whether the connection should stop accepting requests.
    is_closing: bool,
}

impl OpenStreams {
    fn is_idle(&self) -> bool {
        self.calls.is_empty() && self.long_lived == 0
    }
}

/// Counts a stream as open until dropped.
pub(super) struct StreamGuard {
    streams: Arc<StreamTracker>,
    kind: StreamKind,
}

enum StreamKind {
    /// A call with a time limit. Holds its index in `calls`.
    Call(usize),
    Watch,
    Exchange,
}

/// How to close a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CloseMode {
    /// Let the open streams finish first.
    Graceful,
    /// Close immediately.
    Abort,
}

impl StreamTracker {
    pub(super) fn new() -> Arc<Self> {
        let (calls, idle_since) = (Slab::new(), Instant::now());
        let state = OpenStreams { calls, long_lived: 0, idle_since, was_used: false, is_closing: false };
        Arc::new(Self { state: watch::Sender::new(state), has_exchange: AtomicBool::new(false) })
    }

    /// Registers the connection's exchange. Returns `None` if it has already had one.
    pub(super) fn open_exchange(self: &Arc<Self>) -> Option<StreamGuard> {
        let is_first = !self.has_exchange.swap(true, Ordering::Relaxed);
        is_first.then(|| self.open_long_lived(StreamKind::Exchange))
    }

    /// Registers a stream that the client may keep open indefinitely.
    pub(super) fn open_watch(self: &Arc<Self>) -> StreamGuard {
        self.open_long_lived(StreamKind::Watch)
    }

    fn open_long_lived(self: &Arc<Self>, kind: StreamKind) -> StreamGuard {
        self.state.send_modify(|state| {
            state.long_lived += 1;
            state.was_used = true;
        });
        StreamGuard { streams: self.clone(), kind }
    }

    /// Registers a call, which must finish within [`limits::CALL_TIME_MAX`].
    pub(super) fn open_call(self: &Arc<Self>) -> StreamGuard {
        let mut index = 0;
        self.state.send_if_modified(|state| {
            index = state.calls.insert(Instant::now() + limits::CALL_TIME_MAX);
            state.was_used = true;
            // Notify only for the first call. Later calls cannot have an earlier time limit.
            state.calls.len() == 1
        });
        StreamGuard { streams: self.clone(), kind: StreamKind::Call(index) }
    }

    /// Closes the connection once its open streams have finished.
    pub(super) fn request_close(&self) {
        self.state.send_modify(|state| state.is_closing = true);
    }

    /// Waits until the connection should close, and returns how to close it.
    pub(super) async fn wait_for_close(&self) -> CloseMode {
        let mut state = self.state.subscribe();
        loop {
            let (until, mode) = {
                let state = state.borrow_and_update();
                if state.is_closing {
                    return CloseMode::Graceful;
                }
                if state.is_idle() {
                    let timeout = if state.was_used { limits::IDLE_TIMEOUT } else { limits::FIRST_STREAM_TIMEOUT };
                    (Some(state.idle_since + timeout), CloseMode::Graceful)
                } else {
                    (state.calls.iter().map(|(_, deadline)| *deadline).min(), CloseMode::Abort)
                }
            };
            let timer = async {
                match until {
                    Some(until) => sleep_until(until).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                // This cannot fail, because `self` owns the sender.
                _ = state.changed() => {}
                // Check again, because a call that ends while others are open sends no notification.
                () = timer => if self.is_due(mode) { return mode },
            }
        }
    }

    fn is_due(&self, mode: CloseMode) -> bool {
        let (state, now) = (self.state.borrow(), Instant::now());
        match mode {
            CloseMode::Graceful => state.is_idle(),
            CloseMode::Abort => state.calls.iter().any(|(_, deadline)| *deadline <= now),
        }
    }

    /// Returns the number of open streams without a time limit.
    pub(super) fn long_lived_count(&self) -> usize {
        self.state.borrow().long_lived
    }

    /// Waits until no stream is open.
    pub(super) async fn wait_until_idle(&self) {
        // This cannot fail, because `self` owns the sender.
        drop(self.state.subscribe().wait_for(OpenStreams::is_idle).await);
    }

    /// Waits until the open streams finish or time out, then gives the connection time to close.
    pub(super) async fn wait_until_drained(&self) {
        // Long-lived streams end on their own when the node shuts down.
        let deadline = Instant::now() + limits::CALL_TIME_MAX;
        let _in_time = timeout_at(deadline, self.wait_until_idle()).await;
        sleep(limits::CLOSE_TIMEOUT).await;
    }
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        self.streams.state.send_if_modified(|state| {
            match self.kind {
                StreamKind::Call(index) => {
                    state.calls.remove(index);
                }
                StreamKind::Watch => state.long_lived -= 1,
                StreamKind::Exchange => {
                    state.long_lived -= 1;
                    state.is_closing = true;
                }
            }
            if state.is_idle() {
                state.idle_since = Instant::now();
            }
            state.is_idle() || state.is_closing
        });
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    async fn closes_within(streams: &StreamTracker, time: std::time::Duration) -> Option<CloseMode> {
        tokio::time::timeout(time, streams.wait_for_close()).await.ok()
    }

    const MARGIN: std::time::Duration = std::time::Duration::from_millis(10);

    #[tokio::test(start_paused = true)]
    async fn unused_connection_closes_after_the_first_stream_timeout() {
        let streams = StreamTracker::new();
        assert_eq!(closes_within(&streams, limits::FIRST_STREAM_TIMEOUT - MARGIN).await, None);
        assert_eq!(closes_within(&streams, 2 * MARGIN).await, Some(CloseMode::Graceful));
    }

    #[tokio::test(start_paused = true)]
    async fn used_connection_closes_after_the_idle_timeout() {
        let streams = StreamTracker::new();
        drop(streams.open_call());
        advance(limits::IDLE_TIMEOUT - MARGIN).await;
        drop(streams.open_call());
        assert_eq!(closes_within(&streams, limits::IDLE_TIMEOUT - MARGIN).await, None);
        assert_eq!(closes_within(&streams, 2 * MARGIN).await, Some(CloseMode::Graceful));
    }

    #[tokio::test(start_paused = true)]
    async fn overdue_call_aborts_the_connection() {
        let streams = StreamTracker::new();
        let ended = streams.open_call();
        let _watch = streams.open_watch();
        advance(MARGIN).await;
        let _stuck = streams.open_call();
        drop(ended);
        assert_eq!(closes_within(&streams, limits::CALL_TIME_MAX - MARGIN).await, None);
        assert_eq!(closes_within(&streams, 2 * MARGIN).await, Some(CloseMode::Abort));
    }

    #[tokio::test(start_paused = true)]
    async fn rejected_connection_is_closed() {
        let streams = StreamTracker::new();
        let _watch = streams.open_watch();
        streams.request_close();
        assert_eq!(closes_within(&streams, MARGIN).await, Some(CloseMode::Graceful));
    }

    #[tokio::test(start_paused = true)]
    async fn long_lived_streams_have_no_time_limit() {
        let streams = StreamTracker::new();
        let _exchange = streams.open_exchange().unwrap();
        let _watch = streams.open_watch();
        assert_eq!(closes_within(&streams, 10 * limits::CALL_TIME_MAX + limits::IDLE_TIMEOUT).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn end_of_the_exchange_closes_the_connection_after_calls_finish() {
        let streams = StreamTracker::new();
        let exchange = streams.open_exchange().unwrap();
        assert!(streams.open_exchange().is_none(), "only one exchange is allowed");
        let call = streams.open_call();
        drop(exchange);
        assert_eq!(closes_within(&streams, MARGIN).await, Some(CloseMode::Graceful));
        let mut closed = std::pin::pin!(streams.wait_until_drained());
        assert!(tokio::time::timeout(10 * limits::CLOSE_TIMEOUT, &mut closed).await.is_err());
        drop(call);
        closed.await;
    }

    #[tokio::test(start_paused = true)]
    async fn graceful_close_has_a_time_limit() {
        let streams = StreamTracker::new();
        let _stuck = streams.open_watch();
        let start = Instant::now();
        streams.wait_until_drained().await;
        assert_eq!(start.elapsed(), limits::CALL_TIME_MAX + limits::CLOSE_TIMEOUT);
    }
}
