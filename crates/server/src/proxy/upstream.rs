//! [`Upstream`] sends a request to the application, and turns a failure into a 502 or a 504.

use std::{
    pin::pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{FutureExt, TryFutureExt, future::BoxFuture};
use http::{HeaderName, HeaderValue, Method, Response, StatusCode, Uri, Version, header, request::Parts};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use hyper_util::client::legacy::{
    Client, ResponseFuture,
    connect::{CaptureConnection, HttpInfo, capture_connection},
};
use larder::internal::{ResumedByDate, is_event_stream, restore_entity_tags};
use larder_core::{internal::RequestSpan, trace::TraceHeaders};
use larder_net::{
    causes::{find_source, format_error_chain},
    client::{HttpClientBuilder, RenewedPool, TcpConnector},
    freshness::is_failure,
    headers::remove_hop_by_hop,
    tls::{Roots, client_config},
};
use tokio::{sync::watch, time::timeout};
use tower_service::Service;

use super::{
    bodies::{ProxyBody, SILENT, UploadState, UpstreamBody, VisitorBody, boxed, empty},
    connector::UpstreamConnector,
    forwarding::via,
    spool::Spool,
    stats::{ProxyCounters, UpstreamResult},
    text,
};
use crate::config::ProxyConfig;

/// How long connecting may take. A lost packet is sent again after one second and after three.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(5);

/// How long an idle connection is kept. Application servers close theirs after as little as two seconds, and a `POST`
/// that crosses that can't be repeated.
const POOL_IDLE_TIME_MAX: Duration = Duration::from_secs(1);

/// The most headers of a response, and the most bytes of them, which is also the size of a connection's buffer.
const HEADERS_MAX: usize = 256;
const BUFFER_LEN_MAX: usize = 128 << 10;

/// The media types of forms. No client expects a response before it has sent the whole form.
const FORM_TYPES: [&str; 2] = ["multipart/form-data", "application/x-www-form-urlencoded"];

/// Stands for a Unix socket in the pool, and names the host for a request that has none.
const URL_OF_SOCKET: &str = "http://localhost";

type ProxyRequest = http::Request<ProxyBody>;
type UploadClient = Client<UpstreamConnector, VisitorBody>;

pub(super) struct Upstream {
    client: Arc<UpstreamClient>,
    /// Replaces the request's `Host`.
    host: Option<HeaderValue>,
}

struct UpstreamClient {
    pooled: RenewedPool<UploadClient>,
    /// Opens a connection for each request.
    unpooled: UploadClient,
    addresses: TcpConnector,
    adds_via: bool,
    url: Uri,
    timeout: Duration,
    counters: Arc<ProxyCounters>,
    /// Set when the port closes.
    closing: watch::Receiver<bool>,
}

/// Which connection a request takes.
#[derive(Clone, Copy)]
enum ConnectionChoice {
    Pooled,
    New,
}

/// Why there is no response.
enum NoResponse {
    /// The client has stopped sending its body.
    Abandoned,
    Upstream(UpstreamResult, String),
}

impl Upstream {
    pub(super) fn new(config: &ProxyConfig, closing: watch::Receiver<bool>) -> Result<Self, String> {
        let socket = config.upstream_socket();
        let url = Uri::try_from(config.upstream.as_deref().filter(|_| socket.is_none()).unwrap_or(URL_OF_SOCKET));
        let url = url.map_err(|error| format!("proxy.upstream: {error}"))?;
        let system = if url.scheme_str() == Some("https") { Roots::System } else { Roots::Empty };
        let tls = client_config(config.upstream_ca.as_deref().map_or(system, Roots::File), None);
        let mut builder = HttpClientBuilder::http1(
            tls.map_err(|error| format!("proxy.upstream_ca: {error}"))?,
            Some(CONNECT_TIME_MAX),
        );
        builder.options.pool_idle_timeout(POOL_IDLE_TIME_MAX);
        builder.options.http1_max_headers(HEADERS_MAX).http1_max_buf_size(BUFFER_LEN_MAX);
        let connector = match socket {
            Some(path) => UpstreamConnector::Unix(path.into()),
            None => UpstreamConnector::Tcp(builder.connector()),
        };
        let options = builder.options.clone();
        let unpooled = builder.options.pool_max_idle_per_host(0).build(connector.clone());
        let pooled = RenewedPool::new(move || options.build(connector.clone()));
        let counters = Arc::new(ProxyCounters::new(config));
        let client = Arc::new(UpstreamClient {
            pooled,
            unpooled,
            addresses: builder.tcp_connector(),
            adds_via: config.via,
            url,
            timeout: config.timeout,
            counters,
            closing,
        });
        Ok(Self { client, host: None })
    }

    /// Returns the service for one request.
    pub(super) fn with_host(&self, host: Option<&HeaderValue>) -> Self {
        Self { client: self.client.clone(), host: host.cloned() }
    }

    pub(super) fn counters(&self) -> &Arc<ProxyCounters> {
        &self.client.counters
    }
}

impl Service<ProxyRequest> for Upstream {
    type Response = Response<ProxyBody>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Self::Response, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: ProxyRequest) -> Self::Future {
        if let Some(host) = &self.host {
            request.headers_mut().insert(header::HOST, host.clone());
        }
        let upstream = self.client.clone();
        Box::pin(async move {
            let Some(span) = RequestSpan::calling("larder.upstream") else {
                return Ok(upstream.forward(request).await);
            };
            let response = span.around(upstream.forward(request).boxed()).await;
            span.set("http.response.status_code", usize::from(response.status().as_u16()));
            span.end(is_failure(response.status()).then_some("upstream"));
            Ok(response)
        })
    }
}

impl UpstreamClient {
    async fn forward(&self, request: ProxyRequest) -> Response<ProxyBody> {
        let Some(open) = self.counters.open_request() else {
            self.counters.count_failure(UpstreamResult::Overloaded, "too many requests are open");
            return text(StatusCode::SERVICE_UNAVAILABLE, "The server is overloaded. Try again in a moment.\n");
        };
        let (request, body) = request.into_parts();
        let is_get = request.method == Method::GET;
        let Some(request) = self.address(request, &body) else {
            return text(StatusCode::BAD_REQUEST, "The request's target is not a path.\n");
        };
        let mut response = match self.exchange(request, body).await {
            Ok(response) => response,
            Err(NoResponse::Abandoned) => return text(StatusCode::REQUEST_TIMEOUT, "The request is incomplete.\n"),
            Err(NoResponse::Upstream(result, cause)) => {
                self.counters.count_failure(result, &cause);
                return match result {
                    UpstreamResult::Timeout => text(StatusCode::GATEWAY_TIMEOUT, "The server took too long.\n"),
                    _ => text(StatusCode::BAD_GATEWAY, "The server is not available.\n"),
                };
            }
        };
        let (status, version) = (response.status(), std::mem::take(response.version_mut()));
        self.counters.count_status(status);
        let headers = response.headers_mut();
        // The coding overrides the length (RFC 9112, section 6.3), and clients of HTTP/2 refuse a 204 that has one.
        if headers.contains_key(header::TRANSFER_ENCODING) || status == StatusCode::NO_CONTENT {
            headers.remove(header::CONTENT_LENGTH);
        }
        if status != StatusCode::SWITCHING_PROTOCOLS {
            remove_hop_by_hop(headers);
        }
        if self.adds_via {
            headers.append(header::VIA, via(version));
        }
        // A browser reconnects by itself, and the stream would otherwise use up the whole drain.
        let is_endless = is_get && is_event_stream(headers) && !headers.contains_key(header::CONTENT_LENGTH);
        let closing = is_endless.then(|| self.closing.clone());
        response.map(|body| boxed(UpstreamBody::new(body, self.timeout, closing, (open, self.counters.clone()))))
    }

    /// Points a request at the upstream, whatever its `Host`.
    fn address(&self, mut request: Parts, body: &ProxyBody) -> Option<Parts> {
        let mut url = self.url.clone().into_parts();
        url.path_and_query = Some(request.uri.path_and_query()?.clone());
        (request.uri, request.version) = (Uri::from_parts(url).ok()?, Version::HTTP_11);
        restore_entity_tags(&mut request.headers);
        // This server has told the client to continue.
        request.headers.remove(header::EXPECT);
        if !body.is_end_stream() && !request.headers.contains_key(header::CONTENT_LENGTH) {
            request.headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        for (name, value) in TraceHeaders::current().iter().flat_map(TraceHeaders::to_pairs) {
            request.headers.insert(HeaderName::from_static(name), value.try_into().ok()?);
        }
        Some(request)
    }

    /// Receives an upload before the application hears of it, as far as there is room. A body of unknown length may be
    /// a stream whose client waits for the response, so it is not held back unless it is a form.
    async fn receive(&self, request: &Parts, mut body: ProxyBody) -> Result<ProxyBody, NoResponse> {
        let buffers = &self.counters.buffers;
        let content_type = request.headers.get(header::CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);
        let is_held_back = match body.size_hint().exact() {
            Some(len) => (1..=buffers.file_len_max() as u64).contains(&len),
            None => FORM_TYPES.iter().any(|form| content_type.starts_with(form.as_bytes())),
        };
        if !is_held_back {
            return Ok(body);
        }
        let mut spool = Spool::new(buffers);
        while spool.has_room() && !body.is_end_stream() {
            match timeout(self.timeout, body.frame()).await {
                Ok(Some(Ok(frame))) => spool.push(&frame.into_data().unwrap_or_default()).await,
                Ok(None) => body = empty(),
                Ok(Some(Err(_))) | Err(_) => return Err(NoResponse::Abandoned),
            }
        }
        // The request's own time limit comes first, so that a silent application is not taken for a silent client.
        Ok(spool.relay(body, 2 * self.timeout))
    }

    async fn exchange(&self, request: Parts, body: ProxyBody) -> Result<Response<Incoming>, NoResponse> {
        let body = self.receive(&request, body).await?;
        let may_upgrade = request.headers.contains_key(header::UPGRADE);
        let again = (request.method.is_safe() && body.is_end_stream()).then(|| request.clone());
        let mut result = self.send(ConnectionChoice::Pooled, request, body).await;
        if let Some(mut again) = again {
            if self.needs_new_connection(&result) {
                result = self.send(ConnectionChoice::New, again.clone(), empty()).await;
            }
            if let (Ok(part), Some(resumed)) = (&result, again.extensions.get::<ResumedByDate>())
                && resumed.may_not_fit(part.headers())
            {
                again.headers.remove(header::RANGE);
                again.headers.remove(header::IF_RANGE);
                drop(result);
                result = self.send(ConnectionChoice::New, again, empty()).await;
            }
        }
        let response = result?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS && !may_upgrade {
            return Err(NoResponse::Upstream(UpstreamResult::Broken, "it switched protocols unasked".into()));
        }
        Ok(response)
    }

    /// Returns whether a safe request should be repeated, and counts a failure that the repetition would hide.
    fn needs_new_connection(&self, result: &Result<Response<Incoming>, NoResponse>) -> bool {
        match result.as_ref().map(|response| response.extensions().get()) {
            // An application that restarts closes its idle connections, perhaps just as a request is sent on one. The
            // others in the pool are then no better.
            Err(NoResponse::Upstream(UpstreamResult::Broken, _)) => true,
            Ok(Some(FromAvoidedAddress(cause))) => {
                self.counters.count_failure(UpstreamResult::Error, cause);
                true
            }
            Ok(None) | Err(_) => false,
        }
    }

    /// Waits for the head of the response. The time limit starts again with each piece of the request's body.
    async fn send(
        &self,
        over: ConnectionChoice,
        request: Parts,
        body: ProxyBody,
    ) -> Result<Response<Incoming>, NoResponse> {
        let (progress, mut state) = watch::channel(UploadState::Flowing);
        let upload = VisitorBody { body, state: progress.clone() };
        let mut request = http::Request::from_parts(request, upload);
        let connection = capture_connection(&mut request);
        let mut response = pin!(self.start(over, request).map_ok(|response| self.note_address(response, &connection)));
        loop {
            tokio::select! {
                response = &mut response => return response.map_err(|error| match *progress.borrow() {
                    UploadState::Failed => NoResponse::Abandoned,
                    _ if error.is_connect() => NoResponse::Upstream(UpstreamResult::Unreachable, connect_failure(&error)),
                    _ => NoResponse::Upstream(UpstreamResult::Broken, format_error_chain(&error)),
                }),
                changed = timeout(self.timeout, state.changed()) => if changed.is_err() {
                    return Err(match *progress.borrow() {
                        UploadState::Flowing => NoResponse::Upstream(UpstreamResult::Timeout, SILENT.into()),
                        UploadState::Waiting | UploadState::Failed => NoResponse::Abandoned,
                    });
                },
            }
        }
    }

    fn start(&self, over: ConnectionChoice, request: http::Request<VisitorBody>) -> ResponseFuture {
        match over {
            ConnectionChoice::Pooled => self.pooled.with(|pool| pool.request(request)),
            ConnectionChoice::New => self.unpooled.request(request),
        }
    }

    /// Marks the response of an address that keeps failing while another works, and keeps its connection from the pool.
    fn note_address(&self, mut response: Response<Incoming>, connection: &CaptureConnection) -> Response<Incoming> {
        let is_unavailable = matches!(response.status(), StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE);
        if let Some(address) = response.extensions().get().map(HttpInfo::remote_addr)
            && self.addresses.note_response(self.url.host().unwrap_or_default(), address.ip(), is_unavailable)
        {
            connection.connection_metadata().iter().for_each(|connection| connection.poison());
            let cause =
                format!("{address} keeps answering {}, so the other addresses get its requests", response.status());
            response.extensions_mut().insert(FromAvoidedAddress(cause));
        }
        response
    }
}

/// Has the cause for the log and the problem list.
#[derive(Clone)]
struct FromAvoidedAddress(String);

fn connect_failure(error: &(dyn std::error::Error + 'static)) -> String {
    match find_source(error) {
        Some(rustls::Error::InvalidMessage(_)) => "it does not speak TLS: use http:// in proxy.upstream".to_owned(),
        _ => format_error_chain(error),
    }
}
