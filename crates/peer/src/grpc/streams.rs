//! [`StreamTracker`]: what is under way on one connection, and when to close it.
//!
//! A connection may carry a node's exchange, a client's calls, or both. It is closed when nothing was asked on it in time,
//! when it has been idle for long, and when its exchange has ended; it is cut when a call lasts longer than any may,
//! because its client reads no answer.
//!
//! It knows no sockets: it is told what begins and ends.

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

/// What is under way on a connection.
pub(super) struct StreamTracker {
    state: watch::Sender<OpenStreams>,
    has_exchange: AtomicBool,
}

struct OpenStreams {
    /// When each of the open calls must have ended.
    calls: Slab<Instant>,
    /// How many streams are open that may last.
    long_lived: usize,
    /// Since when none is open, if none is.
    idle_since: Instant,
    was_used: bool,
    /// Nothing more is to be asked on it.
    is_closing: bool,
}

impl OpenStreams {
    fn is_idle(&self) -> bool {
        self.calls.is_empty() && self.long_lived == 0
    }
}

/// A stream that is open for as long as this lives.
pub(super) struct StreamGuard {
    streams: Arc<StreamTracker>,
    kind: StreamKind,
}

enum StreamKind {
    /// It ends soon. Its place among the calls.
    Call(usize),
    Watch,
    Exchange,
}

/// Why a connection is to end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CloseMode {
    /// In good order: what is open may be finished.
    Graceful,
    /// At once.
    Abort,
}

impl StreamTracker {
    pub(super) fn new() -> Arc<Self> {
        let (calls, idle_since) = (Slab::new(), Instant::now());
        let state = OpenStreams { calls, long_lived: 0, idle_since, was_used: false, is_closing: false };
        Arc::new(Self { state: watch::Sender::new(state), has_exchange: AtomicBool::new(false) })
    }

    /// The exchange begins. `None`: there has been one.
    pub(super) fn open_exchange(self: &Arc<Self>) -> Option<StreamGuard> {
        let is_first = !self.has_exchange.swap(true, Ordering::Relaxed);
        is_first.then(|| self.open_long_lived(StreamKind::Exchange))
    }

    /// A stream begins that lasts for as long as its client likes.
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

    /// A call begins, which must have ended in [`limits::CALL_TIME_MAX`].
    pub(super) fn open_call(self: &Arc<Self>) -> StreamGuard {
        let mut index = 0;
        self.state.send_if_modified(|state| {
            index = state.calls.insert(Instant::now() + limits::CALL_TIME_MAX);
            state.was_used = true;
            // Of one more among several nobody needs to know: it ends later.
            state.calls.len() == 1
        });
        StreamGuard { streams: self.clone(), kind: StreamKind::Call(index) }
    }

    /// Has the connection closed once what is open has ended.
    pub(super) fn request_close(&self) {
        self.state.send_modify(|state| state.is_closing = true);
    }

    /// Ready when the connection is to end.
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
                // The sender is this one's.
                _ = state.changed() => {}
                // The call in question may have ended without a word, as others go on.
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

    /// Ready when what is open has ended, or should have, and its connection has had the time to close.
    pub(super) async fn wait_until_drained(&self) {
        let mut state = self.state.subscribe();
        // Whatever is open and may last ends of itself when the node goes.
        let deadline = Instant::now() + limits::CALL_TIME_MAX;
        drop(timeout_at(deadline, state.wait_for(OpenStreams::is_idle)).await);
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
        assert!(streams.open_exchange().is_none(), "one is all");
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
