//! The caching proxy: the library's `CacheLayer` around an HTTP client.
//!
//! This file accepts connections and reports each request. `forwarding.rs` sets the headers that identify the client.
//! The layer then either answers from the cache or passes the request to `upstream.rs`, which sends it to the
//! application. Bodies wait for slow clients in `buffers.rs` and `spool.rs`. `purge/` answers purges.
//! `visit.rs` counts each request in `stats.rs` for the metrics, and in `traffic.rs` for the console.

pub(crate) mod advice;
mod bodies;
mod buffers;
mod connector;
mod forwarding;
mod purge;
pub(crate) mod ranking;
mod settings;
mod spool;
mod stats;
pub(crate) mod traffic;
mod upstream;
mod visit;

use std::{
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, future::ready};
use http::{HeaderValue, Response, StatusCode, Version, header, request::Parts};
use hyper::body::Body;
use larder::{
    internal::{LARGE_BODY_LEN, RuleChoice, WholeFileRequest, respond_from_cache, take_whole_body},
    peer::{
        accept::{DrainSignal, accept_until},
        http::headers,
    },
    serving::CacheBody,
};
use larder_core::{Group, internal::RequestSpan};
use larder_net::tls::server_config;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    sync::{Semaphore, oneshot, watch},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tokio_rustls::TlsAcceptor;
use tower_service::Service;

pub(crate) use self::stats::ProxyCounters;
use self::{
    bodies::{ProxyBody, boxed, empty},
    forwarding::ProxyClient,
    purge::{PURGES_MAX, Purge, VisitedHosts, is_purge},
    settings::ProxySettings,
    spool::Spool,
    stats::{CacheOutcome, PurgeResult},
    upstream::Upstream,
    visit::{PageVisit, extend_cache_status},
};
use crate::{
    config::ProxyConfig,
    descriptors::ClientListener,
    http::{Api, HttpLimits, Request, Responder, access_log::url_without_secrets, serve_http1, serve_http2},
};

/// How long an idle connection stays open at least. Load balancers commonly keep theirs for 60 s, and fail a request if
/// the other side closes first.
const IDLE_TIME_MIN: Duration = Duration::from_secs(75);

/// How long a drain waits for the first request of a connection that has just been accepted.
const LAST_GREETING_TIME_MAX: Duration = Duration::from_secs(1);

/// How a client that knows that the port speaks HTTP/2 starts a plain connection (RFC 9113, section 3.4).
const HTTP2_PREFACE_START: &[u8; 4] = b"PRI ";

/// How long connections wait in the kernel's queue for a starting node, before requests go past the cache. An ordinary
/// start is over by then.
const QUEUE_TIME: Duration = Duration::from_secs(3);

/// The `Cache-Status` while the node starts, which is the layer's for a cache that has failed.
const WITHOUT_CACHE: &str = "larder; fwd=miss; detail=error";

type ProxyResponse = Response<ProxyBody>;

/// A response whose headers the rules of its request have yet to change.
type RuledResponse = (ProxyResponse, RuleChoice);

/// The proxy's port. It serves even while its node waits to join, so that a registry's outage does not stop the site.
pub(crate) struct ProxyPort {
    proxy: Arc<CachingProxy>,
    pub(crate) url: String,
    /// Dropped once the node serves.
    attached: oneshot::Sender<()>,
    close: oneshot::Sender<Instant>,
    /// Holds the accept loop, which ends if this is dropped.
    task: JoinSet<usize>,
}

impl ProxyPort {
    /// Reads the certificates, and starts to serve. An error starts with its key.
    pub(crate) fn open(listener: TcpListener, config: &ProxyConfig) -> Result<Self, String> {
        let (closing, tls) = (watch::Sender::new(false), tls_acceptor(config)?);
        let address = listener.local_addr().map_err(|error| format!("proxy.listen: {error}"))?;
        let url = format!("{}://{address}", if tls.is_some() { "https" } else { "http" });
        let upstream = Upstream::new(config, closing.subscribe())?;
        let limits = HttpLimits { idle_time_max: IDLE_TIME_MIN.max(config.timeout), ..HttpLimits::default() };
        let proxy = Arc::new(CachingProxy {
            upstream,
            node: OnceLock::new(),
            visited_hosts: Arc::default(),
            purges: Semaphore::new(PURGES_MAX),
            early_purges: Mutex::default(),
            tls,
            limits,
        });
        let ((attached, is_attached), (close, closed)) = (oneshot::channel(), oneshot::channel());
        let (mut task, served) = (JoinSet::new(), proxy.clone());
        task.spawn(async move {
            // Without a node by then, the proxy serves all the same.
            drop(timeout(QUEUE_TIME, is_attached).await);
            let shutdown = closed.map(|deadline| deadline.unwrap_or_else(|_| Instant::now()));
            let listener = ClientListener::http(listener);
            let (connections, deadline) = accept_until(listener, served.limits.accepted_max(), shutdown, |accepted| {
                let is_full = accepted.already_open >= served.limits.connections_max;
                served.clone().serve_connection(accepted.io, is_full, accepted.draining)
            })
            .await;
            closing.send_replace(true);
            connections.drain_until(deadline).await
        });
        Ok(Self { proxy, url, attached, close, task })
    }

    /// Returns why [`open`](Self::open) would fail.
    pub(crate) fn check(config: &ProxyConfig) -> Result<(), String> {
        tls_acceptor(config).and(Upstream::new(config, watch::channel(false).1)).map(drop)
    }

    pub(crate) fn counters(&self) -> Arc<ProxyCounters> {
        self.proxy.upstream.counters().clone()
    }

    /// Caches in `group` until `shutdown` gives the deadline of the drain. Returns how many connections that has cut.
    pub(crate) async fn serve(self, group: Group, api: Api, shutdown: impl Future<Output = Instant>) -> usize {
        let counters = self.counters();
        counters.settings.begin_caching(group.clone());
        let visited_hosts = self.proxy.visited_hosts.clone();
        api.set_host_check(move |host| visited_hosts.lacks_all(&[host]));
        self.proxy.node.get_or_init(|| ProxyNode { group, api });
        tokio::spawn(self.proxy.clone().run_early_purges());
        tokio::select! {
            cut_count = self.serve_until(shutdown) => cut_count,
            never = counters.buffers.watch_directory() => match never {},
        }
    }

    /// Finishes the requests of a node that stops before it has joined.
    pub(crate) async fn abandon(port: Option<Box<Self>>, drain_timeout: Duration) {
        if let Some(port) = port {
            let proxy = port.proxy.clone();
            port.serve_until(ready(Instant::now() + drain_timeout)).await;
            let count = proxy.early_purges.lock().len();
            if count > 0 {
                tracing::error!(count, "this node stops before it could purge pages: purge them on another node");
            }
        }
    }

    async fn serve_until(self, shutdown: impl Future<Output = Instant>) -> usize {
        let Self { proxy, attached, close, task, .. } = self;
        drop((proxy, attached));
        // If the loop is gone, joining it tells why.
        let _sent = close.send(shutdown.await);
        task.join_all().await.into_iter().sum()
    }
}

fn tls_acceptor(config: &ProxyConfig) -> Result<Option<TlsAcceptor>, String> {
    let Some((cert, key)) = config.cert.as_deref().zip(config.key.as_deref()) else { return Ok(None) };
    let mut tls = server_config(cert, key).map_err(|error| format!("proxy.cert: {error}"))?;
    tls.alpn_protocols = vec![b"h2".into(), b"http/1.1".into()];
    Ok(Some(Arc::new(tls).into()))
}

struct CachingProxy {
    upstream: Upstream,
    /// Empty while the node starts.
    node: OnceLock<ProxyNode>,
    visited_hosts: Arc<VisitedHosts>,
    /// Limits the purges that are under way.
    purges: Semaphore,
    /// The purges that wait for the node to start.
    early_purges: Mutex<Vec<Purge>>,
    tls: Option<TlsAcceptor>,
    limits: HttpLimits,
}

struct ProxyNode {
    group: Group,
    api: Api,
}

trait ClientSocket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ClientSocket for T {}

impl CachingProxy {
    fn settings(&self) -> Arc<ProxySettings> {
        self.upstream.counters().settings.current()
    }

    /// Turns the layer's response into one that costs neither the application nor much memory if its client is slow.
    fn deliver(&self, mut response: Response<CacheBody<ProxyBody>>, version: Version) -> ProxyResponse {
        if let Some(bytes) = take_whole_body(response.body_mut()) {
            return response.map(|_| self.upstream.counters().buffers.send_whole(bytes, self.limits.idle_time_max));
        }
        if let Some(whole_file) = response.extensions_mut().remove() {
            self.fetch_whole_file(whole_file);
        }
        response.map(|body| self.relay(boxed(body), version))
    }

    /// The layer stores the file although nobody reads the response.
    fn fetch_whole_file(&self, whole_file: WholeFileRequest) {
        let ProxySettings { options, layer: Some(layer), .. } = &*self.settings() else { return };
        let mut request = whole_file.request.clone();
        let choice = options.rules.apply_to_request(&mut request, &empty());
        let upstream = self.upstream.with_host(options.rules.upstream_host(choice));
        tokio::spawn(respond_from_cache(layer.clone(), choice, request, empty(), upstream).map(|_| drop(whole_file)));
    }

    /// Forwards a request while the node starts.
    async fn answer_without_cache(
        self: &Arc<Self>,
        mut upstream: Upstream,
        request: Parts,
        body: ProxyBody,
    ) -> ProxyResponse {
        let version = request.version;
        let change = (!request.method.is_safe()).then(|| request.clone());
        let Ok(mut response) = upstream.call(http::Request::from_parts(request, body)).await;
        if let Some(change) = change.filter(|_| !response.status().is_client_error()) {
            self.purge_changed_page(change);
        }
        response.headers_mut().append(header::CACHE_STATUS, HeaderValue::from_static(WITHOUT_CACHE));
        response.map(|body| self.relay(body, version))
    }

    fn relay(&self, body: ProxyBody, version: Version) -> ProxyBody {
        // The socket takes a small body at once, but a stream of HTTP/2 need not.
        let is_small = body.size_hint().upper().is_some_and(|len| len < LARGE_BODY_LEN as u64);
        if is_small && version != Version::HTTP_2 {
            return body;
        }
        Spool::new(&self.upstream.counters().buffers).relay(body, self.limits.idle_time_max)
    }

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
        let (client, limits) = (ProxyClient::new(address, &self.settings().config), self.limits.clone());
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
struct ProxyConnection(Arc<(Arc<CachingProxy>, ProxyClient, SocketAddr)>);

impl Responder for ProxyConnection {
    type Body = ProxyBody;

    // A slow download may pause this long between two updates of its window.
    const DRAIN_STALL_MAX: Duration = Duration::from_secs(5);

    // A busy balancer uses its open connections within this time, and a stop takes longer anyway.
    const LAST_REQUEST_WAIT: Duration = Duration::from_millis(250);

    const ESCAPES_TARGETS: bool = true;

    fn respond(&self, request: Request) -> impl Future<Output = ProxyResponse> + Send {
        let (proxy, ..) = &*self.0;
        let settings = proxy.settings();
        // The headers change last, because the reports read `Cache-Status`, which a rule may hide.
        self.answer_and_report(&settings, request).map(move |(mut response, choice)| {
            let rules = &settings.options.rules;
            if let Some(number) = rules.number(choice) {
                extend_cache_status(response.headers_mut(), "; rule=", &number.to_string());
            }
            rules.apply_to_response(choice, &mut response);
            response
        })
    }

    fn overloaded() -> ProxyResponse {
        text(StatusCode::SERVICE_UNAVAILABLE, "The server has too many connections. Try again in a moment.\n")
    }
}

impl ProxyConnection {
    /// Answers a request, with its span and its line in the access log.
    fn answer_and_report<'a>(
        &'a self,
        settings: &Arc<ProxySettings>,
        request: Request,
    ) -> impl Future<Output = RuledResponse> + Send + use<'a> {
        let (proxy, client, address) = &*self.0;
        let Some(ProxyNode { group, api }) = proxy.node.get() else {
            return self.answer(settings, request).left_future();
        };
        let (line, is_tracing) = (api.access_line(&request, Some(*address)), group.node().trace_stats().is_some());
        if line.is_none() && !is_tracing {
            return self.answer(settings, request).left_future();
        }
        let line = line.map(|line| line.of_proxy(&request, client.is_trusted, &settings.config));
        let trace = headers::trace(request.headers()).filter(|_| is_tracing);
        let trace = trace.map(|context| headers::with_trace_state(context, request.headers()));
        let settings = settings.clone();
        let observed = async move {
            let (response, choice) = match trace {
                Some(trace) => trace.scope(self.answer_in_span(&settings, group, request)).await,
                None => self.answer_in_span(&settings, group, request).await,
            };
            line.into_iter().for_each(|line| line.finish(&response));
            (response, choice)
        };
        observed.boxed().right_future()
    }

    /// Neither the layer nor the upstream has to be asked whether it is ready.
    fn answer<'a>(
        &'a self,
        settings: &ProxySettings,
        mut request: Request,
    ) -> impl Future<Output = RuledResponse> + Send + use<'a> {
        let (proxy, client, address) = &*self.0;
        let version = request.version();
        if is_purge(request.method()) {
            if settings.config.accepts_purges() {
                // Purges have their own metric, and would lower the hit ratio.
                return self.purge(request).map(|response| (response, RuleChoice::default())).boxed().right_future();
            }
            let cause = format!("the application got one from {}, because proxy.purge_from is empty", address.ip());
            proxy.upstream.counters().count_purge(PurgeResult::PassedOn, cause);
        }
        let distrusted_balancer = client.is_distrusted_about_tls(request.headers()).then(|| address.ip());
        let host = match client.prepare(&mut request) {
            Ok(host) => host,
            Err((status, reason)) => {
                let mut refusal = text(status, reason);
                PageVisit::begin(proxy, &request, None).finish(&mut refusal);
                return ready((refusal, RuleChoice::default())).boxed().right_future();
            }
        };
        let mut visit = PageVisit::begin(proxy, &request, host);
        visit.distrusted_balancer = distrusted_balancer;
        let (mut request, body) = request.map(boxed).into_parts();
        let choice = settings.options.rules.apply_to_request(&mut request, &body);
        let upstream_host = settings.options.rules.upstream_host(choice);
        visit.hosts = Some(proxy.visited_hosts.of_request(&request, upstream_host));
        let upstream = proxy.upstream.with_host(upstream_host);
        let Some(layer) = settings.layer.clone() else {
            let uncached = proxy.answer_without_cache(upstream, request, body).map(move |mut response| {
                visit.finish(&mut response);
                (response, choice)
            });
            return uncached.boxed().right_future();
        };
        let cached = respond_from_cache(layer, choice, request, body, upstream).boxed().map(move |Ok(mut response)| {
            visit.finish(&mut response);
            (proxy.deliver(response, version), choice)
        });
        cached.left_future()
    }

    async fn answer_in_span(&self, settings: &ProxySettings, group: &Group, request: Request) -> RuledResponse {
        let Some(span) = RequestSpan::serving(group, "larder.proxy") else {
            return self.answer(settings, request).await;
        };
        span.set("http.request.method", request.method().to_string());
        span.set_key(url_without_secrets(request.uri().path()).as_bytes());
        let (response, choice) = span.around(self.answer(settings, request).boxed()).await;
        span.set("http.response.status_code", usize::from(response.status().as_u16()));
        span.set("larder.outcome", CacheOutcome::of(response.headers()).label());
        span.end(response.status().is_server_error().then_some("upstream"));
        (response, choice)
    }
}

/// Builds one of the proxy's own error pages. They are public, and so say nothing about the cause.
fn text(status: StatusCode, text: &'static str) -> ProxyResponse {
    let mut response = Response::new(ProxyBody::Left(Bytes::from_static(text.as_bytes()).into()));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
