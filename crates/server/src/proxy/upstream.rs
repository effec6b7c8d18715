//! [`Upstream`] sends a request to the application, and turns a failure into a 502 or a 504.

use std::{
    convert::Infallible,
    pin::pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use http::{HeaderName, HeaderValue, Method, Response, StatusCode, Uri, Version, header, request::Parts};
use hyper::body::{Body as _, Incoming};
use hyper_util::client::legacy::Client;
use larder::internal::{is_event_stream, is_failure};
use larder_core::{internal::RequestSpan, trace::TraceHeaders};
use larder_net::{
    causes::format_error_chain,
    client::{HttpClientBuilder, HttpsOrPlain},
    headers::remove_hop_by_hop,
    tls::{Roots, client_config},
};
use tokio::{sync::watch, time::timeout};
use tower_service::Service;

use super::{
    bodies::{Download, SILENT, Upload, UploadState},
    connector::KeepsReading,
    forwarding::via,
    stats::{ProxyCounters, UpstreamResult},
    text,
};
use crate::{config::ProxyConfig, http::Request};

/// How long connecting may take. A lost packet is sent again after one second and after three.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(5);

/// How long an idle connection is kept. Application servers close theirs after as little as two seconds, and a `POST`
/// that crosses that can't be repeated.
const POOL_IDLE_TIME_MAX: Duration = Duration::from_secs(1);

/// The most headers of a response, and the most bytes of them, which is also the size of a connection's buffer.
const HEADERS_MAX: usize = 256;
const BUFFER_LEN_MAX: usize = 128 << 10;

#[derive(Clone)]
pub(super) struct Upstream(Arc<UpstreamClient>);

struct UpstreamClient {
    client: Client<KeepsReading<HttpsOrPlain>, Upload>,
    url: Uri,
    timeout: Duration,
    counters: Arc<ProxyCounters>,
    /// Set when the port closes.
    closing: watch::Receiver<bool>,
}

/// Why there is no response.
enum NoResponse {
    /// The client has stopped sending its body.
    Abandoned,
    Upstream(UpstreamResult, String),
}

impl Upstream {
    pub(super) fn new(config: &ProxyConfig, closing: watch::Receiver<bool>) -> Result<Self, String> {
        let url = Uri::try_from(config.upstream.as_deref().unwrap_or_default());
        let url = url.map_err(|error| format!("proxy.upstream: {error}"))?;
        let system = if url.scheme_str() == Some("https") { Roots::System } else { Roots::Empty };
        let tls = client_config(config.upstream_ca.as_deref().map_or(system, Roots::File), None);
        let mut builder = HttpClientBuilder::http1(
            tls.map_err(|error| format!("proxy.upstream_ca: {error}"))?,
            Some(CONNECT_TIME_MAX),
        );
        builder.options.pool_idle_timeout(POOL_IDLE_TIME_MAX);
        builder.options.http1_max_headers(HEADERS_MAX).http1_max_buf_size(BUFFER_LEN_MAX);
        let (client, counters) = (builder.options.build(KeepsReading(builder.connector())), Arc::default());
        Ok(Self(Arc::new(UpstreamClient { client, url, timeout: config.timeout, counters, closing })))
    }

    pub(super) fn counters(&self) -> &Arc<ProxyCounters> {
        &self.0.counters
    }
}

impl Service<Request> for Upstream {
    type Response = Response<Download>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request) -> Self::Future {
        let upstream = self.0.clone();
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
    async fn forward(&self, request: Request) -> Response<Download> {
        let Some(open) = self.counters.open_request() else {
            self.counters.count_failure(UpstreamResult::Overloaded, "too many requests are open".into());
            return text(StatusCode::SERVICE_UNAVAILABLE, "The server is overloaded. Try again in a moment.\n");
        };
        let (request, body) = request.into_parts();
        let (is_get, is_http2) = (request.method == Method::GET, request.version == Version::HTTP_2);
        let Some(request) = self.address(request, &body) else {
            return text(StatusCode::BAD_REQUEST, "The request's target is not a path.\n");
        };
        let mut response = match self.exchange(request, body).await {
            Ok(response) => response,
            Err(NoResponse::Abandoned) => return text(StatusCode::REQUEST_TIMEOUT, "The request is incomplete.\n"),
            Err(NoResponse::Upstream(result, cause)) => {
                self.counters.count_failure(result, cause);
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
        headers.append(header::VIA, via(version));
        // A browser reconnects by itself, and the stream would otherwise use up the whole drain.
        let is_endless = is_get && is_event_stream(headers) && !headers.contains_key(header::CONTENT_LENGTH);
        let closing = is_endless.then(|| self.closing.clone());
        let response = response.map(|body| Download::new(body, self.timeout, closing, (open, self.counters.clone())));
        // HTTP/1.1 closes a connection whose client does not read, but other streams keep one of HTTP/2 open.
        if is_http2 { response.map(Download::ending_if_unread) } else { response }
    }

    /// Points a request at the upstream, whatever its `Host`.
    fn address(&self, mut request: Parts, body: &Incoming) -> Option<Parts> {
        let mut url = self.url.clone().into_parts();
        url.path_and_query = Some(request.uri.path_and_query()?.clone());
        (request.uri, request.version) = (Uri::from_parts(url).ok()?, Version::HTTP_11);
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

    async fn exchange(&self, request: Parts, body: Incoming) -> Result<Response<Incoming>, NoResponse> {
        let may_upgrade = request.headers.contains_key(header::UPGRADE);
        // An application that restarts closes its idle connections, perhaps just as a request is sent on one.
        let again = (request.method.is_safe() && body.is_end_stream()).then(|| request.clone());
        let response = match (self.send(request, Some(body)).await, again) {
            (Err(NoResponse::Upstream(UpstreamResult::Broken, _)), Some(again)) => self.send(again, None).await?,
            (result, _) => result?,
        };
        if response.status() == StatusCode::SWITCHING_PROTOCOLS && !may_upgrade {
            return Err(NoResponse::Upstream(UpstreamResult::Broken, "it switched protocols unasked".into()));
        }
        Ok(response)
    }

    /// Waits for the head of the response. The time limit starts again with each piece of the request's body.
    async fn send(&self, request: Parts, body: Option<Incoming>) -> Result<Response<Incoming>, NoResponse> {
        let (progress, mut state) = watch::channel(UploadState::Flowing);
        let upload = Upload { body, state: progress.clone() };
        let mut response = pin!(self.client.request(http::Request::from_parts(request, upload)));
        loop {
            tokio::select! {
                response = &mut response => return response.map_err(|error| match *progress.borrow() {
                    UploadState::Failed => NoResponse::Abandoned,
                    _ if error.is_connect() => NoResponse::Upstream(UpstreamResult::Unreachable, format_error_chain(&error)),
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
}
