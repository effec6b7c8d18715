//! [`serve`] accepts connections, dispatches their requests and shuts down gracefully.
//!
//! This module adds HTTP/1.1 to the shared accept loop, [`accept_until`]: it limits the time to send headers
//! ([`GuardedSocket`]) and responds with 503 when there are too many connections. It knows nothing about paths or groups.

use std::{
    error::Error,
    pin::pin,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{
    FutureExt,
    future::{Either, FusedFuture, OptionFuture, ready},
};
use http::{HeaderValue, Method, StatusCode, header};
use hyper::{body::Body as HttpBody, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use larder::{
    http_api::ClientEof,
    peer::{
        accept::{Accept, accept_until},
        security::{Port, RemoteEnd, Security, Socket},
    },
};
use larder_core::ErrorKind;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::{Instant, timeout},
};

use super::{
    Body, Problem, Request, Response,
    guarded_socket::{BusyGuard, ConnectionProgress, GuardedSocket},
    serve_http2,
};

/// How many connections beyond [`HttpLimits::connections_max`] are accepted only to respond with 503 and close.
///
/// A rejected client can try another node, while one in the kernel's accept queue waits until it times out. Rejecting
/// also costs work, so any further connections stay in that queue.
const OVERFLOW_CONNECTIONS_MAX: usize = 64;

/// The size limit of hyper's per-connection buffer. Larger bodies are streamed through it. The value balances
/// throughput against memory for thousands of connections.
const BUFFER_LEN_MAX: usize = 64 * 1024;

/// Connection limits and timeouts for an HTTP listener.
///
/// # Examples
///
/// ```
/// use larder_server::http::HttpLimits;
///
/// let limits = HttpLimits { connections_max: 100, ..HttpLimits::default() };
/// assert_eq!(limits.head_time_max.as_secs(), 10);
/// ```
#[derive(Clone, Debug)]
pub struct HttpLimits {
    /// The maximum number of concurrent connections. Each uses a file descriptor and a few KiB of memory when idle.
    pub connections_max: usize,
    /// The maximum size of the request line and headers, in bytes, up to 64 KiB. Larger requests get 431. A 1,024-byte
    /// key takes up to 3,072 bytes when encoded, and a put may list 1,024 tags. hyper also limits the number of
    /// headers to 100.
    pub head_len_max: usize,
    /// How long a client may take to send a request's headers. Counted from connecting for the first request, and from
    /// the first byte for later ones.
    pub head_time_max: Duration,
    /// How long a connection may be idle between requests, or stalled because the client is not reading a response.
    pub idle_time_max: Duration,
    /// How long in-flight requests may take to finish during shutdown.
    pub drain_time_max: Duration,
}

impl HttpLimits {
    pub(crate) fn accepted_max(&self) -> usize {
        self.connections_max.saturating_add(OVERFLOW_CONNECTIONS_MAX)
    }
}

impl Default for HttpLimits {
    fn default() -> Self {
        Self {
            connections_max: 10_000,
            head_len_max: 64 * 1024,
            head_time_max: Duration::from_secs(10),
            idle_time_max: Duration::from_secs(60),
            drain_time_max: Duration::from_secs(10),
        }
    }
}

/// An HTTP request handler. Implemented for async functions from a request to a response.
pub trait Handler: Clone + Send + Sync + 'static {
    /// Handles one request. The handler must enforce its own deadline for reading the body.
    fn answer(&self, request: Request) -> impl Future<Output = Response> + Send;
}

impl<H, F> Handler for H
where
    H: Fn(Request) -> F + Clone + Send + Sync + 'static,
    F: Future<Output = Response> + Send,
{
    fn answer(&self, request: Request) -> impl Future<Output = Response> + Send {
        self(request)
    }
}

/// A [`Handler`] whose responses may be streamed.
pub(crate) trait Responder: Clone + Send + Sync + 'static {
    type Body: HttpBody<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Send + Unpin + 'static;

    /// How long a draining connection of HTTP/2 may make no progress. A pooled client that does not read while it is idle
    /// never acknowledges the end, and would otherwise use up the whole drain timeout.
    const DRAIN_STALL_MAX: Duration = Duration::from_secs(1);

    /// How long a draining connection of HTTP/1 stays open for one more request, whose response then closes it. A pooled
    /// client may send a request just as the connection closes, and can't repeat one that is not idempotent.
    const LAST_REQUEST_WAIT: Duration = Duration::ZERO;

    /// Whether the characters that a URL may not contain are percent-encoded, instead of being refused with 400.
    const ESCAPES_TARGETS: bool = false;

    /// A 101 must have the upstream's [`OnUpgrade`](hyper::upgrade::OnUpgrade), to which the client is then connected.
    fn respond(&self, request: Request) -> impl Future<Output = http::Response<Self::Body>> + Send;

    /// Returns the response on a connection beyond the limit.
    fn overloaded() -> http::Response<Self::Body>;
}

impl<H: Handler> Responder for H {
    type Body = Body;

    fn respond(&self, request: Request) -> impl Future<Output = Response> + Send {
        self.answer(request)
    }

    fn overloaded() -> Response {
        let detail = "This node has reached its connection limit: use another node, or try again.";
        Problem::new(ErrorKind::Overloaded, detail).into()
    }
}

/// Serves connections from `listener` with `handler` until `shutdown` completes. In-flight requests then get
/// [`HttpLimits::drain_time_max`] to finish. Returns the number of connections that were closed forcibly.
///
/// A request with malformed or ambiguous headers gets a bare 400, and its connection is closed. The response also
/// closes the connection if the request's body was chunked or had not fully arrived. If a client closes its side, its
/// request is cancelled after one second, during which it can still read the response.
pub async fn serve<A: Accept>(
    listener: A,
    handler: impl Handler,
    limits: HttpLimits,
    shutdown: impl Future<Output = ()>,
) -> usize {
    let (connections, ()) = accept_until(listener, limits.accepted_max(), shutdown, |accepted| {
        let is_full = accepted.already_open >= limits.connections_max;
        serve_http1(accepted.io, handler.clone(), limits.clone(), is_full, accepted.draining)
    })
    .await;
    connections.drain_until(Instant::now() + limits.drain_time_max).await
}

/// Like [`serve`], but each connection passes through `security` and gets a handler of its own. `shutdown` returns the
/// drain deadline, which overrides the one in `limits`.
pub(crate) async fn serve_secured<H: Handler>(
    listener: impl Accept<Io = TcpStream>,
    (security, port): (Security, Port),
    handler_at: impl Fn(RemoteEnd) -> H + Clone + Send + 'static,
    limits: HttpLimits,
    shutdown: impl Future<Output = Instant>,
) -> usize {
    let (connections, deadline) = accept_until(listener, limits.accepted_max(), shutdown, |accepted| {
        let (is_full, mut draining) = (accepted.already_open >= limits.connections_max, accepted.draining);
        let (stream, security, handler_at, limits) =
            (accepted.io, security.clone(), handler_at.clone(), limits.clone());
        async move {
            let secured = tokio::select! {
                biased;
                secured = security.accept(stream, port) => secured,
                () = &mut draining => None,
            };
            let Some((socket, remote)) = secured else { return };
            serve_socket(socket, handler_at(remote), limits, is_full, draining).await;
        }
    })
    .await;
    connections.drain_until(deadline).await
}

/// Serves one connection in the version of HTTP that its handshake has chosen.
pub(crate) async fn serve_socket(
    socket: Socket,
    handler: impl Responder,
    limits: HttpLimits,
    is_full: bool,
    draining: impl Future<Output = ()> + Unpin,
) {
    match socket.is_http2() {
        true => Box::pin(serve_http2(socket, handler, limits, is_full, draining)).await,
        false => serve_http1(socket, handler, limits, is_full, draining).await,
    }
}

/// Serves one connection until it closes, or shuts it down gracefully when `draining` completes.
pub(crate) async fn serve_http1<R: Responder>(
    io: impl AsyncRead + AsyncWrite + Unpin,
    handler: R,
    limits: HttpLimits,
    is_full: bool,
    draining: impl Future<Output = ()> + Unpin,
) {
    let mut draining = draining.fuse();
    let (handler, progress) = (&handler, &ConnectionProgress::default());
    let is_draining = &AtomicBool::new(false);
    let (ended, client_eof) = ClientEof::new();
    let mut socket = GuardedSocket::new(io, &limits, progress, ended);
    socket.escapes_targets = R::ESCAPES_TARGETS;
    let service = service_fn(move |mut request: Request| {
        if request.method() == Method::POST {
            request.extensions_mut().insert(client_eof.clone());
        }
        let busy = BusyGuard::begin(progress);
        let body = (!request.body().is_end_stream()).then(|| progress.begin_body());
        let is_last = is_full || request.headers().contains_key(header::TRANSFER_ENCODING);
        let answer =
            if is_full { Either::Left(ready(R::overloaded())) } else { Either::Right(handler.respond(request)) };
        async move {
            let mut response = answer.await;
            // Unread body bytes would be mistaken for the next request, so close the connection.
            let has_unread_body = body.is_some_and(|number| progress.is_body_incomplete(number));
            if is_last || has_unread_body || is_draining.load(Relaxed) {
                response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                progress.switch_protocols(hyper::upgrade::on(&mut response));
            }
            drop(busy);
            Ok::<_, !>(response)
        }
    });
    let outcome = {
        let mut connection = pin!(
            http1::Builder::new()
                .header_read_timeout(None)
                .max_header_size(limits.head_len_max)
                .max_buf_size(BUFFER_LEN_MAX.max(limits.head_len_max))
                .serve_connection(TokioIo::new(&mut socket), service)
        );
        tokio::select! {
            biased;
            outcome = connection.as_mut() => outcome,
            () = &mut draining => {
                is_draining.store(true, Relaxed);
                let last_request = (!R::LAST_REQUEST_WAIT.is_zero()).then(|| timeout(R::LAST_REQUEST_WAIT, connection.as_mut()));
                if let Some(Ok(outcome)) = OptionFuture::from(last_request).await {
                    outcome
                } else {
                    connection.as_mut().graceful_shutdown();
                    connection.await
                }
            }
        }
    };
    if let Err(error) = &outcome {
        tracing::debug!(%error, "a connection ended early");
    }
    if outcome.is_ok() && !draining.is_terminated() {
        // A tunnel has no last request to wait for, so a drain closes it.
        tokio::select! {
            ended = socket.run_tunnel() => ended.unwrap_or_else(|error| tracing::debug!(%error, "a tunnel ended early")),
            () = draining => {}
        }
    }
    socket.close(outcome.is_err()).await;
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt, duplex},
        time::sleep,
    };

    use super::*;

    #[derive(Clone)]
    struct BehindBalancer;

    impl Responder for BehindBalancer {
        type Body = Body;

        const LAST_REQUEST_WAIT: Duration = Duration::from_secs(1);

        fn respond(&self, _: Request) -> impl Future<Output = Response> + Send {
            ready(Response::default())
        }

        fn overloaded() -> Response {
            Response::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn draining_connection_answers_one_last_request_or_closes_after_its_wait() {
        for has_request in [true, false] {
            let (mut client, server) = duplex(4_096);
            tokio::spawn(serve_http1(server, BehindBalancer, HttpLimits::default(), false, ready(())));
            sleep(BehindBalancer::LAST_REQUEST_WAIT / 2).await;
            if has_request {
                client.write_all(b"POST / HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
            }
            let mut response = String::new();
            timeout(BehindBalancer::LAST_REQUEST_WAIT, client.read_to_string(&mut response)).await.unwrap().unwrap();
            let is_answered = response.starts_with("HTTP/1.1 200") && response.contains("connection: close");
            assert_eq!(is_answered, has_request, "{response}");
        }
    }
}
