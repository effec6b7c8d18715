//! The caching proxy: the library's `CacheLayer` around an HTTP client.
//!
//! This file accepts connections and reports each request. `forwarding.rs` says who the client is, the layer decides
//! whether the cache answers, and `upstream.rs` asks the application if it doesn't.

mod bodies;
mod forwarding;
mod stats;
mod upstream;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt, future::ready};
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::{Either, Full};
use larder::{
    CacheBody, CacheService,
    internal::proxy_layer,
    peer::{
        accept::{DrainSignal, accept_until},
        http::headers,
    },
};
use larder_core::{Group, internal::RequestSpan};
use larder_net::tls::server_config;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    sync::watch,
    time::{Instant, sleep, timeout},
};
use tokio_rustls::TlsAcceptor;
use tower_layer::Layer;
use tower_service::Service;

pub(crate) use self::stats::ProxyCounters;
use self::{bodies::Download, forwarding::ProxyClient, stats::cache_outcome, upstream::Upstream};
use crate::{
    config::ProxyConfig,
    http::{Api, HttpLimits, Request, Responder, serve_http1, serve_http2},
};

/// How long an idle connection stays open at least. Load balancers commonly keep theirs for 60 s, and fail a request if
/// the other side closes first.
const IDLE_TIME_MIN: Duration = Duration::from_secs(75);

/// How long a drain waits for the first request of a connection that has just been accepted.
const LAST_GREETING_TIME_MAX: Duration = Duration::from_secs(1);

/// How a client that knows that the port speaks HTTP/2 starts a plain connection (RFC 9113, section 3.4).
const HTTP2_PREFACE_START: &[u8; 4] = b"PRI ";

type ProxyResponse = Response<Either<CacheBody<Download>, Full<Bytes>>>;

/// What is needed to serve the proxy's port. It is prepared before the node joins, because that may fail.
pub(crate) struct ProxyPort {
    listener: TcpListener,
    config: ProxyConfig,
    tls: Option<TlsAcceptor>,
    upstream: Upstream,
    closing: watch::Sender<bool>,
}

impl ProxyPort {
    /// Reads the certificates. An error starts with its key.
    pub(crate) fn new(listener: TcpListener, config: &ProxyConfig) -> Result<Self, String> {
        let closing = watch::Sender::new(false);
        let (tls, upstream) = (tls_acceptor(config)?, Upstream::new(config, closing.subscribe())?);
        Ok(Self { listener, config: config.clone(), tls, upstream, closing })
    }

    /// Returns why [`new`](Self::new) would fail.
    pub(crate) fn check(config: &ProxyConfig) -> Result<(), String> {
        tls_acceptor(config).and(Upstream::new(config, watch::channel(false).1)).map(drop)
    }

    /// Returns the URL at which clients reach the port.
    pub(crate) fn url(&self) -> Option<String> {
        Some(format!("{}://{}", if self.tls.is_some() { "https" } else { "http" }, self.listener.local_addr().ok()?))
    }

    pub(crate) fn counters(&self) -> Arc<ProxyCounters> {
        self.upstream.counters().clone()
    }

    /// Serves until `shutdown` gives the deadline of the drain. Returns the number of connections that it had to close.
    pub(crate) async fn serve(self, group: Group, api: Api, shutdown: impl Future<Output = Instant>) -> usize {
        let limits = HttpLimits { idle_time_max: IDLE_TIME_MIN.max(self.config.timeout), ..HttpLimits::default() };
        let counters = self.counters();
        let cache = proxy_layer(group.clone(), self.config.default_ttl).layer(self.upstream);
        let proxy = Arc::new(Proxy { cache, group, api, counters, config: self.config, tls: self.tls, limits });
        let (connections, deadline) = accept_until(self.listener, proxy.limits.accepted_max(), shutdown, |accepted| {
            let is_full = accepted.already_open >= proxy.limits.connections_max;
            proxy.clone().serve_connection(accepted.io, is_full, accepted.draining)
        })
        .await;
        self.closing.send_replace(true);
        connections.drain_until(deadline).await
    }
}

fn tls_acceptor(config: &ProxyConfig) -> Result<Option<TlsAcceptor>, String> {
    let Some((cert, key)) = config.cert.as_deref().zip(config.key.as_deref()) else { return Ok(None) };
    let mut tls = server_config(cert, key).map_err(|error| format!("proxy.cert: {error}"))?;
    tls.alpn_protocols = vec![b"h2".into(), b"http/1.1".into()];
    Ok(Some(Arc::new(tls).into()))
}

struct Proxy {
    cache: CacheService<Upstream>,
    group: Group,
    api: Api,
    counters: Arc<ProxyCounters>,
    config: ProxyConfig,
    tls: Option<TlsAcceptor>,
    limits: HttpLimits,
}

trait ClientSocket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ClientSocket for T {}

impl Proxy {
    async fn serve_connection(self: Arc<Self>, stream: TcpStream, is_full: bool, draining: DrainSignal) {
        let (Ok(address), draining) = (stream.peer_addr(), draining.shared()) else { return };
        let greeted = tokio::select! {
            greeted = timeout(self.limits.head_time_max, Box::pin(self.greet(stream))) => greeted,
            () = draining.clone().then(|()| sleep(LAST_GREETING_TIME_MAX)) => return,
        };
        let (socket, is_http2) = match greeted.map_err(Into::into).and_then(|greeted| greeted) {
            Ok(greeted) => greeted,
            Err(error) => return tracing::debug!(%error, "a client left before its first request"),
        };
        let (client, limits) = (ProxyClient::new(address, &self.config), self.limits.clone());
        let connection = ProxyConnection(Arc::new((self, client, address)));
        match is_http2 {
            true => Box::pin(serve_http2(socket, connection, limits, is_full, draining)).await,
            false => serve_http1(socket, connection, limits, is_full, draining).await,
        }
    }

    /// Performs the TLS handshake, if there is one. Also returns whether the client speaks HTTP/2.
    async fn greet(&self, stream: TcpStream) -> std::io::Result<(Box<dyn ClientSocket>, bool)> {
        if let Some(tls) = &self.tls {
            let stream = tls.accept(stream).await?;
            let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
            return Ok((Box::new(stream), is_http2));
        }
        let mut start = [0; HTTP2_PREFACE_START.len()];
        stream.peek(&mut start).await?;
        Ok((Box::new(stream), start == *HTTP2_PREFACE_START))
    }
}

/// Handles the requests of one connection.
#[derive(Clone)]
struct ProxyConnection(Arc<(Arc<Proxy>, ProxyClient, SocketAddr)>);

impl Responder for ProxyConnection {
    type Body = Either<CacheBody<Download>, Full<Bytes>>;

    fn respond(&self, request: Request) -> impl Future<Output = ProxyResponse> + Send {
        let (proxy, _, address) = &*self.0;
        let line = proxy.api.access_line(&request, Some(*address));
        if line.is_none() && proxy.group.node().trace_stats().is_none() {
            return self.answer(request).left_future();
        }
        let trace = proxy.group.node().trace_stats().and_then(|_| headers::trace(request.headers()));
        let trace = trace.map(|context| headers::with_trace_state(context, request.headers()));
        let observed = async move {
            let response = match trace {
                Some(trace) => trace.scope(self.answer_in_span(request)).await,
                None => self.answer_in_span(request).await,
            };
            line.into_iter().for_each(|line| line.finish(&response));
            response
        };
        observed.boxed().right_future()
    }

    fn overloaded() -> ProxyResponse {
        text(StatusCode::SERVICE_UNAVAILABLE, "The server has too many connections. Try again in a moment.\n")
            .map(|text| Either::Right(text.into()))
    }
}

impl ProxyConnection {
    fn answer(&self, mut request: Request) -> impl Future<Output = ProxyResponse> + Send {
        let (proxy, client, _) = &*self.0;
        let response = match client.prepare(&mut request) {
            // Neither the layer nor the upstream has to be asked whether it is ready.
            Ok(()) => proxy.cache.clone().call(request).map(|Ok(response)| response.map(Either::Left)).left_future(),
            Err((status, reason)) => ready(text(status, reason).map(|text| Either::Right(text.into()))).right_future(),
        };
        response.inspect(|response| proxy.counters.count_response(response))
    }

    async fn answer_in_span(&self, request: Request) -> ProxyResponse {
        let Some(span) = RequestSpan::serving(&self.0.0.group, "larder.proxy") else {
            return self.answer(request).await;
        };
        span.set("http.request.method", request.method().to_string());
        span.set_key(request.uri().path().as_bytes());
        let response = span.around(self.answer(request).boxed()).await;
        span.set("http.response.status_code", usize::from(response.status().as_u16()));
        span.set("larder.outcome", cache_outcome(response.headers()).1);
        span.end(response.status().is_server_error().then_some("upstream"));
        response
    }
}

/// Builds one of the proxy's own error pages. They are public, and so say nothing about the cause.
fn text(status: StatusCode, text: &'static str) -> Response<Bytes> {
    let mut response = Response::new(Bytes::from_static(text.as_bytes()));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
