//! The requesting side of the HTTP peer protocol: [`HttpTransport`] and its links.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri, header, request,
    response::Parts,
    uri::{Authority, PathAndQuery, Scheme},
};
use http_body_util::Full;
use hyper_util::{client::legacy::connect::HttpConnector, rt::TokioIo};
use larder_core::{
    Error, ErrorKind, Member, PeerClient, Transport, Value, Version,
    internal::Refusal,
    peer::{Condition, PeerError, PeerResponse, PeerWrite, Requester, SendDecision, WriteOp},
    trace::TraceHeaders,
};
use tokio::time::{Instant, timeout_at};

use super::{
    groupcache, headers,
    liveness::{LivenessMonitor, PingOutcome, Pinger},
    message, path,
    pool::{BufferedResponse, Connect, ConnectionPool},
};
use crate::security::{HttpVersion, NEEDS_TLS, Security, Socket};

/// Maximum size of an error body, in bytes. A larger body is discarded, and the error is reported without its text.
const ERROR_LEN_MAX: usize = 16 * 1024;

/// Maximum length of the path in a member's URL. With the longest key, a request's path stays far below the limit of a URI.
const BASE_LEN_MAX: usize = 4 * 1024;

/// Creates HTTP/1.1 links to other nodes, using the golang/groupcache protocol for reads.
///
/// A [`Member::address`] is either `host:port` or a URL as used by Go nodes, such as `http://10.0.0.1:8080`.
///
/// # Examples
///
/// ```
/// use larder_core::Transport;
/// use larder_peer::http::HttpTransport;
///
/// let transport = HttpTransport::new(); // Pass it to `NodeBuilder::transport`.
/// assert_eq!(transport.name(), "http");
/// ```
#[derive(Clone, Debug)]
pub struct HttpTransport<C = HttpConnector> {
    connector: C,
    /// Whether a member's URL may start with `https://`.
    has_tls: bool,
}

impl HttpTransport {
    /// Creates a transport that connects over TCP.
    #[must_use]
    pub fn new() -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        Self::with_connector(connector)
    }
}

impl HttpTransport<SecureConnector> {
    /// Creates a transport whose calls use TLS if `security` has a certificate, whatever the scheme of a member's URL.
    #[must_use]
    pub fn with_security(security: Security) -> Self {
        Self { has_tls: security.has_tls(), connector: SecureConnector(security) }
    }
}

/// Opens the connections of [`HttpTransport::with_security`].
#[derive(Clone, Debug)]
pub struct SecureConnector(Security);

impl Connect for SecureConnector {
    type Stream = TokioIo<Socket>;

    async fn connect(&self, uri: Uri) -> Result<Self::Stream, Box<dyn std::error::Error + Send + Sync>> {
        let port = uri.port_u16().unwrap_or(if uri.scheme() == Some(&Scheme::HTTPS) { 443 } else { 80 });
        let address = format!("{}:{port}", uri.host().unwrap_or_default());
        Ok(TokioIo::new(self.0.connect(&address, HttpVersion::One).await?))
    }
}

impl Default for HttpTransport {
    fn default() -> Self {
        Self::new()
    }
}

impl<C: Connect> HttpTransport<C> {
    /// Creates a transport that opens its connections with `connector`.
    pub fn with_connector(connector: C) -> Self {
        Self { connector, has_tls: false }
    }
}

impl<C: Connect> Transport for HttpTransport<C> {
    fn name(&self) -> &'static str {
        "http"
    }

    fn link(&self, member: &Member) -> Result<Arc<dyn PeerClient>, Error> {
        let PeerAddress { node, host, base } = PeerAddress::parse(&member.address, self.has_tls)?;
        Ok(Arc::new(HttpLink {
            pool: ConnectionPool::new(self.connector.clone(), node),
            liveness: LivenessMonitor::default(),
            host,
            base,
        }))
    }
}

struct HttpLink<C> {
    pool: ConnectionPool<C>,
    liveness: LivenessMonitor,
    host: HeaderValue,
    base: String,
}

/// A member's address, split into the parts needed to build requests.
struct PeerAddress {
    /// The scheme and authority to connect to.
    node: Uri,
    host: HeaderValue,
    /// A prefix for every request path. Usually empty.
    base: String,
}

impl PeerAddress {
    /// Parses an address without normalizing it, because Go nodes also append paths to the URL verbatim.
    fn parse(address: &str, has_tls: bool) -> Result<Self, Error> {
        let invalid_address = || {
            let message = format!("{address:?} is not a valid node address: use host:port or http://host:port");
            Error::new(ErrorKind::Invalid, message)
        };
        let (scheme, rest, is_url) = match address.split_once("://") {
            Some(("http", rest)) => (Scheme::HTTP, rest, true),
            Some(("https", rest)) if has_tls => (Scheme::HTTPS, rest, true),
            _ => (Scheme::HTTP, address, false),
        };
        let (authority, base) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let authority = Authority::try_from(authority).map_err(|_| invalid_address())?;
        let has_valid_port = authority.port_u16().is_some() || (is_url && authority.as_str() == authority.host());
        if !has_valid_port
            || authority.host().is_empty()
            || authority.as_str().contains('@')
            || base.contains(['?', '#'])
            || base.len() > BASE_LEN_MAX
        {
            return Err(invalid_address());
        }
        let host = HeaderValue::from_bytes(authority.as_str().as_bytes()).map_err(|_| invalid_address())?;
        PathAndQuery::try_from(format!("{base}/")).map_err(|_| invalid_address())?;
        let node = Uri::builder()
            .scheme(scheme)
            .authority(authority)
            .path_and_query("/")
            .build()
            .map_err(|_| invalid_address())?;
        Ok(Self { node, host, base: base.to_owned() })
    }
}

impl<C: Connect> PeerClient for HttpLink<C> {
    fn send_get(self: Arc<Self>, mut requester: Box<dyn Requester>) {
        tokio::spawn(async move {
            let deadline = requester.request().deadline;
            let request = self.liveness.wait_while_alive(self.perform_get(&mut *requester), &*self);
            let response = timeout_at(deadline, request).await.unwrap_or(Err(PeerError::TimedOut));
            requester.on_response(response, None);
        });
    }

    fn write(&self, request: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, PeerError>> {
        Box::pin(async move {
            let uri = self.uri("/v1/groups/", &request.group, "/keys/", request.key.as_bytes());
            let was_sent = AtomicBool::new(false);
            let build_request = || {
                was_sent.store(true, Ordering::Relaxed);
                Some(self.build_write_request(&uri, &request))
            };
            let exchange = self.pool.send(build_request, false, |_| ERROR_LEN_MAX);
            let exchange = self.liveness.wait_while_alive(exchange, self);
            match timeout_at(request.deadline, exchange).await {
                Ok(outcome) => parse_write_response(outcome?),
                Err(_) if was_sent.into_inner() => Err(PeerError::TimedOut),
                Err(_) => Err(PeerError::not_sent("the deadline passed before a connection was available")),
            }
        })
    }

    fn probe(&self, deadline: Instant) -> BoxFuture<'_, Result<(), PeerError>> {
        let probe = self.liveness.probe(self, deadline);
        Box::pin(async move { timeout_at(deadline, probe).await.unwrap_or(Err(PeerError::TimedOut)) })
    }
}

impl<C: Connect> Pinger for HttpLink<C> {
    fn ping(&self, deadline: Instant) -> BoxFuture<'_, Result<PingOutcome, PeerError>> {
        Box::pin(async move {
            // Go and Larder nodes both reject this path without looking up a key.
            let head = self.request_parts(Method::GET, &self.uri(groupcache::PREFIX, "", "", b""), deadline);
            let ping = self.pool.ping(Request::from_parts(head, Full::default()));
            timeout_at(deadline, ping).await.unwrap_or(Err(PeerError::TimedOut))
        })
    }
}

impl<C: Connect> HttpLink<C> {
    async fn perform_get(&self, requester: &mut dyn Requester) -> Result<PeerResponse, PeerError> {
        let perform_get = requester.request();
        let uri = self.uri(groupcache::PREFIX, &perform_get.group, "/", perform_get.key.as_bytes());
        let len_max = perform_get.value_len_max;
        let Some(role) = headers::format_role(perform_get.role) else {
            let error = Refusal::Unsupported
                .error(ErrorKind::Invalid, "the HTTP transport does not support reads that must not load");
            return Err(PeerError::Remote(error));
        };
        let request = || {
            let SendDecision::Send(deadline) = requester.before_send(None) else { return None };
            let mut head = self.request_parts(Method::GET, &uri, deadline);
            head.headers.insert(headers::ASKED_AS, role.clone());
            headers::put_trace(&mut head.headers, requester.trace());
            Some(Request::from_parts(head, Full::default()))
        };
        let body_len_max = |head: &Parts| match head.status {
            StatusCode::OK => len_max.saturating_add(message::OVERHEAD_LEN_MAX),
            _ => ERROR_LEN_MAX,
        };
        parse_get_response(self.pool.send(request, true, body_len_max).await?, len_max)
    }

    #[expect(clippy::expect_used, reason = "the base was checked with the address, the rest is encoded")]
    fn uri(&self, prefix: &str, group: &str, separator: &str, key: &[u8]) -> Uri {
        let mut path = self.base.clone() + prefix;
        path::encode_into(&mut path, group.as_bytes());
        path += separator;
        path::encode_into(&mut path, key);
        path.parse().expect("a path")
    }

    fn request_parts(&self, method: Method, uri: &Uri, deadline: Instant) -> request::Parts {
        let (mut head, ()) = Request::new(()).into_parts();
        head.method = method;
        head.uri = uri.clone();
        head.headers.insert(header::HOST, self.host.clone());
        let left = deadline.saturating_duration_since(Instant::now());
        head.headers.insert(headers::TIMEOUT_MS, headers::millis(left));
        head
    }

    /// Builds a write request for the owner's client API, marked as forwarded with [`headers::PASSED_ON`].
    fn build_write_request(&self, uri: &Uri, write: &PeerWrite) -> Request<Full<Bytes>> {
        let (method, value) = match &write.op {
            WriteOp::Put { value, .. } => (Method::PUT, value.clone()),
            WriteOp::Delete | WriteOp::Invalidate { .. } => (Method::DELETE, Value::new(Bytes::new())),
        };
        let mut head = self.request_parts(method, uri, write.deadline);
        head.headers.insert(headers::PASSED_ON, HeaderValue::from_static("1"));
        headers::put_trace(&mut head.headers, write.trace.map(TraceHeaders::with_current_state));
        match write.condition {
            Condition::Always => None,
            Condition::IfVersion(version) => head.headers.insert(header::IF_MATCH, headers::etag(version)),
            Condition::IfAbsent => head.headers.insert(header::IF_NONE_MATCH, HeaderValue::from_static("*")),
        };
        if let WriteOp::Invalidate { .. } = write.op {
            head.headers.insert(headers::CACHE_ONLY, HeaderValue::from_static("1"));
        }
        if let Some(key) = write.idempotency_key.as_deref().and_then(|key| HeaderValue::from_bytes(key.as_bytes()).ok())
        {
            head.headers.insert(headers::IDEMPOTENCY_KEY, key);
        }
        if let WriteOp::Put { ttl: Some(ttl), .. } = write.op {
            head.headers.insert(header::CACHE_CONTROL, headers::max_age(ttl));
            if ttl.subsec_nanos() > 0 {
                head.headers.insert(headers::TTL_MS, headers::millis(ttl));
            }
        }
        if let Some(media_type) = value.marked_content_type().and_then(|it| HeaderValue::from_bytes(it.as_bytes()).ok())
        {
            head.headers.insert(header::CONTENT_TYPE, media_type);
        }
        Request::from_parts(head, Full::new(value.into_bytes()))
    }
}

/// Converts the response to a groupcache get.
fn parse_get_response(
    BufferedResponse { head, body }: BufferedResponse,
    value_len_max: usize,
) -> Result<PeerResponse, PeerError> {
    let slug = header_str(&head.headers, &headers::ERROR);
    let found = |value| PeerResponse::Found { value, meta: headers::parse_meta(&head.headers), lease: None };
    if head.status == StatusCode::OK {
        let value = body.map(message::decode).transpose();
        let value = value
            .map_err(|error| PeerError::interrupted(format!("the response is not a groupcache message: {error}")))?;
        let Some(value) = value.filter(|value| value.len() <= value_len_max) else {
            let message =
                format!("the value is longer than the {value_len_max} bytes that the group's max_value allows");
            return Err(PeerError::Remote(Error::new(ErrorKind::TooLarge, message)));
        };
        let media_type = header_str(&head.headers, &headers::VALUE_TYPE);
        let value = Value::new(value).with_reuse(headers::parse_reuse(&head.headers));
        let value = value.with_header_lines(&headers::parse_header_lines(&head.headers));
        return Ok(found(Some(match media_type {
            Some(media_type) => value.with_content_type(media_type),
            None => value,
        })));
    }
    if slug == Some(headers::NOT_FOUND) {
        return Ok(found(None));
    }
    let kind = slug.and_then(ErrorKind::from_slug).or(match head.status {
        StatusCode::BAD_REQUEST => Some(ErrorKind::Invalid),
        StatusCode::NOT_FOUND => Some(ErrorKind::UnknownGroup),
        StatusCode::INTERNAL_SERVER_ERROR => Some(ErrorKind::Origin),
        _ => None,
    });
    let message = body.map(|body| String::from_utf8_lossy(&body).trim_end().to_owned());
    Err(match to_peer_error(&head, kind, message) {
        // Only Larder nodes report the error kind. Go nodes send just a status.
        PeerError::Remote(error) if slug.is_none() => PeerError::Unexplained(error),
        error => error,
    })
}

/// Returns the `type` of an RFC 9457 problem document, its `detail` or else its `title`, and its `refused`.
fn parse_problem(body: &[u8]) -> Option<(String, Option<String>, bool)> {
    let problem: serde_json::Value = serde_json::from_slice(body).ok()?;
    let field = |name| problem[name].as_str().map(str::to_owned);
    Some((field("type")?, field("detail").or_else(|| field("title")), problem["refused"] == true))
}

/// Converts the client API's response to a forwarded write.
fn parse_write_response(BufferedResponse { head, body }: BufferedResponse) -> Result<Option<Version>, PeerError> {
    if head.status.is_success() {
        return Ok(head.headers.get(header::ETAG).and_then(headers::parse_etag));
    }
    let Some((slug, message, is_refused)) = body.and_then(|body| parse_problem(&body)) else {
        // These statuses prove that nothing was written.
        let known = match head.status {
            // The peer has no client API, for example because it is a Go node.
            StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => {
                Some((ErrorKind::ReadOnly, "the key's owner does not accept writes: it is not a Larder node"))
            }
            StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE => Some((
                ErrorKind::TooLarge,
                "the key's owner rejected the headers as too large: use a shorter content type",
            )),
            _ => None,
        };
        let (kind, message) = known.unzip();
        return Err(to_peer_error(&head, kind, message.map(str::to_owned)));
    };
    Err(match to_peer_error(&head, ErrorKind::from_slug(&slug), message) {
        PeerError::Remote(error) => PeerError::Remote(error.with_origin_refusal(is_refused)),
        error => error,
    })
}

/// Converts an error response. A response without a known error kind comes from an intermediary, so the peer counts as
/// unreachable.
fn to_peer_error(head: &Parts, kind: Option<ErrorKind>, message: Option<String>) -> PeerError {
    // The refusal concerns this node, not its client, and it proves that the peer did nothing.
    if matches!(head.status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
        return PeerError::not_sent("the peer does not accept this node: check its certificate and the member lists");
    }
    if header_str(&head.headers, &headers::ERROR) == Some(NEEDS_TLS) {
        return PeerError::not_sent("the peer accepts only TLS: give this node a certificate");
    }
    let Some(kind) = kind else {
        return PeerError::interrupted(format!("unexpected status {}, possibly from a proxy", head.status));
    };
    let message = message.filter(|message| !message.is_empty()).unwrap_or_else(|| head.status.to_string());
    let error = match header_str(&head.headers, &headers::ERROR).and_then(Refusal::from_slug) {
        Some(refusal) => refusal.error(kind, message),
        None => Error::new(kind, message),
    };
    PeerError::Remote(match headers::parse_retry_after(&head.headers) {
        Some(after) => error.with_retry_after(after),
        None => error,
    })
}

fn header_str<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}
