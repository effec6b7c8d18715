//! Serves a client that has chosen HTTP/2.
//!
//! HTTP/2 frames its own messages, so the checks of `framing.rs` don't apply. The timeouts mirror those of
//! `guarded_socket.rs`.

use std::{
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use http::{Method, header};
use hyper::{
    body::{Body, Frame, SizeHint},
    server::conn::http2,
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::watch,
    time::{sleep, timeout},
};

use super::{HttpLimits, Request, Responder, counted::count_writes};

/// The most concurrent requests of a connection. RFC 9113 recommends at least 100.
const STREAMS_MAX: u32 = 256;

/// How many bytes of a request's body may arrive before the handler reads them.
const STREAM_WINDOW: u32 = 256 * 1024;

/// The same for all requests of a connection. Uploads that wait for memory stop reading, and would block the other
/// streams if they could fill this window.
const CONNECTION_WINDOW: u32 = STREAMS_MAX * STREAM_WINDOW;

/// How long a connection beyond the limit stays open, so that its first requests can be answered with 503.
const OVERFLOW_TIME_MAX: Duration = Duration::from_secs(1);

/// What a closing connection must write within its time limit to count as making progress. This is more than the
/// replies to a client's pings add up to, at any honest rate.
const PROGRESS_LEN_MIN: usize = 4 * 1024;

pub(crate) async fn serve_http2<R: Responder>(
    socket: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    handler: R,
    limits: HttpLimits,
    is_full: bool,
    draining: impl Future<Output = ()>,
) {
    // The number of requests that are being handled, or whose body is to yield its next piece.
    let (active, mut activity) = watch::channel(0_usize);
    let written = Arc::new(AtomicUsize::new(0));
    let service = service_fn(|request: Request| {
        let (handler, request_guard) = (handler.clone(), ActiveRequest::begin(active.clone()));
        async move {
            let is_head = request.method() == Method::HEAD;
            let response = if is_full { R::overloaded() } else { handler.respond(request).await };
            let (mut head, body) = response.into_parts();
            // hyper leaves out the body of a response to HEAD only in HTTP/1.1.
            if let Some(len) = body.size_hint().exact().filter(|len| is_head && *len > 0) {
                head.headers.entry(header::CONTENT_LENGTH).or_insert(len.into());
            }
            let body = WatchedBody { body: (!is_head).then_some(body), active: request_guard.0.clone(), waiting: None };
            Ok::<_, !>(http::Response::from_parts(head, body))
        }
    });
    let mut connection = pin!(
        http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .max_concurrent_streams(STREAMS_MAX)
            // A browser cancels all its requests at once when it leaves a page.
            .max_pending_accept_reset_streams(STREAMS_MAX as usize)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_header_list_size(u32::try_from(limits.head_len_max).unwrap_or(u32::MAX))
            .serve_connection(TokioIo::new(count_writes(socket, written.clone())), service)
    );
    let (first, idle) =
        if is_full { (OVERFLOW_TIME_MAX, OVERFLOW_TIME_MAX) } else { (limits.head_time_max, limits.idle_time_max) };
    let last_time_max = tokio::select! {
        outcome = connection.as_mut() => return log_failure(outcome),
        waited = wait_until_idle(&mut activity, first, idle) => waited,
        () = draining => R::DRAIN_STALL_MAX,
        () = sleep(OVERFLOW_TIME_MAX), if is_full => OVERFLOW_TIME_MAX,
    };
    // Responses may still be on their way to a slow client.
    connection.as_mut().graceful_shutdown();
    let stalled = async {
        loop {
            let before = written.load(Ordering::Relaxed);
            wait_until_idle(&mut activity, last_time_max, last_time_max).await;
            if written.load(Ordering::Relaxed).wrapping_sub(before) < PROGRESS_LEN_MIN {
                return;
            }
        }
    };
    tokio::select! {
        outcome = connection => log_failure(outcome),
        () = stalled => {}
    }
}

/// Waits until no request has begun for `first`, or none has been handled for `later`. Returns the time that ran out.
async fn wait_until_idle(activity: &mut watch::Receiver<usize>, first: Duration, later: Duration) -> Duration {
    let mut limit = first;
    while timeout(limit, activity.changed()).await.is_ok() || *activity.borrow() > 0 {
        limit = later;
    }
    limit
}

/// Counts a request until it is answered or cancelled.
struct ActiveRequest(watch::Sender<usize>);

impl ActiveRequest {
    fn begin(active: watch::Sender<usize>) -> Self {
        active.send_modify(|count| *count += 1);
        Self(active)
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

/// A response's body, which counts as active while the server and not the client is the one to wait for.
struct WatchedBody<B> {
    body: Option<B>,
    active: watch::Sender<usize>,
    waiting: Option<ActiveRequest>,
}

impl<B: Body + Unpin> Body for WatchedBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let Self { body: Some(body), active, waiting } = self.get_mut() else { return Poll::Ready(None) };
        waiting.get_or_insert_with(|| ActiveRequest::begin(active.clone()));
        let frame = ready!(Pin::new(body).poll_frame(cx));
        *waiting = None;
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or(SizeHint::with_exact(0), Body::size_hint)
    }
}

fn log_failure(outcome: hyper::Result<()>) {
    if let Err(error) = outcome {
        tracing::debug!(%error, "a connection ended early");
    }
}
