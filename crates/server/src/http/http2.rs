//! Serves a client that has chosen HTTP/2 in its TLS handshake.
//!
//! HTTP/2 frames its own messages, so the checks of `framing.rs` don't apply. The timeouts mirror those of
//! `guarded_socket.rs`.

use std::{
    convert::Infallible,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use http::{Method, header};
use hyper::{body::Body as _, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use larder::peer::{accept::DrainSignal, security::Socket};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{Body, Handler, HttpLimits, Request, Response, counted::CountedSocket, listener::overloaded_response};

/// The most concurrent requests of a connection. RFC 9113 recommends at least 100.
const STREAMS_MAX: u32 = 256;

/// How many bytes of a request's body may arrive before the handler reads them.
const STREAM_WINDOW: u32 = 256 * 1024;

/// The same for all requests of a connection. Uploads that wait for memory stop reading, and would block the other
/// streams if they could fill this window.
const CONNECTION_WINDOW: u32 = STREAMS_MAX * STREAM_WINDOW;

/// How long a connection beyond the limit stays open, so that its first requests can be answered with 503.
const OVERFLOW_TIME_MAX: Duration = Duration::from_secs(1);

/// How long a draining connection may make no progress. A pooled client that does not read while it is idle never
/// acknowledges the end, and would otherwise use up the whole drain timeout.
const DRAIN_STALL_MAX: Duration = Duration::from_secs(1);

/// What a closing connection must write within its time limit to count as making progress. This is more than the
/// replies to a client's pings add up to, at any honest rate.
const PROGRESS_LEN_MIN: usize = 4 * 1024;

pub(super) async fn serve_connection(
    socket: Socket,
    handler: impl Handler,
    limits: HttpLimits,
    is_full: bool,
    draining: DrainSignal,
) {
    // The number of requests that are being handled.
    let (active, mut activity) = watch::channel(0_usize);
    let written = Arc::new(AtomicUsize::new(0));
    let service = service_fn(|request: Request| {
        let (handler, request_guard) = (handler.clone(), ActiveRequest::begin(active.clone()));
        async move {
            let is_head = request.method() == Method::HEAD;
            let response = if is_full { overloaded_response() } else { handler.answer(request).await };
            drop(request_guard);
            Ok::<_, Infallible>(if is_head { without_body(response) } else { response })
        }
    });
    let mut connection = pin!(
        http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .max_concurrent_streams(STREAMS_MAX)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_header_list_size(u32::try_from(limits.head_len_max).unwrap_or(u32::MAX))
            .serve_connection(TokioIo::new(CountedSocket { socket, written: written.clone() }), service)
    );
    let (first, idle) =
        if is_full { (OVERFLOW_TIME_MAX, OVERFLOW_TIME_MAX) } else { (limits.head_time_max, limits.idle_time_max) };
    let last_time_max = tokio::select! {
        outcome = connection.as_mut() => return log_failure(outcome),
        waited = wait_until_idle(&mut activity, first, idle) => waited,
        () = draining => DRAIN_STALL_MAX,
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

/// Turns a response into that to a HEAD request. hyper does this only for HTTP/1.1.
fn without_body(response: Response) -> Response {
    let (mut head, body) = response.into_parts();
    if let Some(len) = body.size_hint().exact().filter(|len| *len > 0) {
        head.headers.entry(header::CONTENT_LENGTH).or_insert(len.into());
    }
    Response::from_parts(head, Body::default())
}

fn log_failure(outcome: hyper::Result<()>) {
    if let Err(error) = outcome {
        tracing::debug!(%error, "a connection ended early");
    }
}
