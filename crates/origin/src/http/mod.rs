//! An origin that loads keys with HTTP GET and writes them with PUT and DELETE.

mod cache_control;
pub(crate) mod client;
mod retry_after;
mod store;
mod url_template;
mod validator;

use std::{path::PathBuf, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{
    HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode,
    header::{
        ACCEPT_ENCODING, AUTHORIZATION, CONNECTION, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, TRANSFER_ENCODING,
        UPGRADE, USER_AGENT,
    },
};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Body, Incoming};
use hyper_util::client::legacy;
use larder_core::{
    Error, Found, LoadError, LoadRequest, Loaded, Loader, Reuse, Value,
    trace::{TRACEPARENT, TraceContext},
};
use tokio::time::timeout;

use self::{cache_control::CachePolicy, client::Client, url_template::UrlTemplate};
use crate::{
    ConfigError, root_cause,
    tls::{ClientIdentity, ClientTlsFiles},
    too_large,
};

/// Limits for draining an unwanted response body so that its connection can be reused. Beyond them, a new connection is
/// cheaper.
const DRAIN_LEN_MAX: usize = 16 * 1024;
const DRAIN_TIME_MAX: Duration = Duration::from_millis(100);

/// Configuration for an [`HttpOrigin`].
///
/// # Examples
///
/// ```
/// use larder_origin::{HttpConfig, HttpOrigin};
///
/// let config = HttpConfig::new("http://users.internal/v2/{key}?full=1")
///     .header("Authorization", "Bearer 0123456789")
///     .respect_cache_control(true);
/// let origin = HttpOrigin::new(config)?;
/// # Ok::<(), larder_origin::ConfigError>(())
/// ```
#[derive(Clone)]
pub struct HttpConfig {
    url: String,
    respect_cache_control: bool,
    headers: Vec<(String, String)>,
    ca_file: Option<PathBuf>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
}

impl HttpConfig {
    /// Creates a configuration for an `http` or `https` URL with `{key}` in its path or query.
    ///
    /// Keys are percent-encoded except for RFC 3986's unreserved characters, so arbitrary bytes arrive intact. The keys
    /// `.` and `..` are encoded too. A user and password in the URL are sent as basic authentication.
    pub fn new(url: impl Into<String>) -> Self {
        Self {
            url: url.into(),
            respect_cache_control: false,
            headers: Vec::new(),
            ca_file: None,
            cert_file: None,
            key_file: None,
        }
    }

    /// Sets whether the origin's `Cache-Control`, `Expires` and `HorizonPolicy` headers determine how long a value is
    /// cached and served stale (RFC 9111 for shared caches, and RFC 5861). Defaults to `false`.
    ///
    /// The origin's restrictions on caching by clients always apply.
    #[must_use]
    pub const fn respect_cache_control(mut self, respect: bool) -> Self {
        self.respect_cache_control = respect;
        self
    }

    /// Adds a header to every request. Repeating a name sends multiple values.
    #[must_use]
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }

    /// Trusts the certificates in this PEM file, instead of the system's.
    #[must_use]
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(path.into());
        self
    }

    /// Sets the PEM file with the client certificate and its chain. Requires [`key_file`](Self::key_file).
    #[must_use]
    pub fn cert_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.cert_file = Some(path.into());
        self
    }

    /// Sets the PEM file with the private key of the [client certificate](Self::cert_file).
    #[must_use]
    pub fn key_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.key_file = Some(path.into());
        self
    }

    /// Validates the settings without reading files or connecting.
    ///
    /// # Errors
    ///
    /// Returns an error if `url`, `headers`, `cert_file` or `key_file` is invalid.
    pub fn check(&self) -> Result<(), ConfigError> {
        UrlTemplate::parse(&self.url)?;
        ClientIdentity::from_settings(self.cert_file.as_deref(), self.key_file.as_deref())?;
        add_headers(&mut HeaderMap::new(), self.headers.clone())
    }
}

/// Omits the URL and headers, which may contain secrets.
impl std::fmt::Debug for HttpConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HttpConfig")
            .field("respect_cache_control", &self.respect_cache_control)
            .field("ca_file", &self.ca_file)
            .field("cert_file", &self.cert_file)
            .field("key_file", &self.key_file)
            .finish_non_exhaustive()
    }
}

/// An origin that loads each key with an HTTP GET (RFC 9110).
///
/// Status 200 returns the value, and 404 or 410 means not found. Other statuses, including redirects, are errors.
/// `Retry-After` is honoured on 429 and 503. Compression is not requested, and a response with a `Content-Encoding` is
/// an error.
///
/// A value keeps its `Content-Type`. Its `ETag`, or else its `Last-Modified`, becomes the [validator](Value::validator)
/// for later requests with `If-None-Match` or `If-Modified-Since`.
///
/// As a [`Store`](larder_core::Store), it sends PUT or DELETE to the key's URL. `Larder-Version` carries the write's
/// version, and `Idempotency-Key` carries the client's key or else the version. Responses are interpreted as follows:
///
/// | response | outcome |
/// |---|---|
/// | 2xx; 404 or 410 for a DELETE | applied |
/// | 409, 412 | conflict: the origin has a version newer than `Larder-Version` |
/// | 401, 403, 407, 423, 425, 429; failure to connect | not applied, can be retried |
/// | other 4xx except 408 | rejected, nothing changed |
/// | anything else, or no response | unknown |
///
/// A [traced](larder_core::trace) request carries `traceparent`.
///
/// The HTTP client never retries a write that may have been sent.
///
/// Uses HTTP/1.1 without proxies. Connections are reused for at most a minute, so DNS changes take effect. Each
/// concurrent request needs one connection, so the group's concurrency limit also bounds connections. Requires a tokio
/// runtime with time and I/O enabled.
///
/// # Examples
///
/// ```no_run
/// use larder_core::{Found, Key, LoadRequest, Loader};
/// use larder_origin::{HttpConfig, HttpOrigin};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// let origin = HttpOrigin::new(HttpConfig::new("http://127.0.0.1:9000/users/{key}"))?;
/// let request = LoadRequest {
///     key: Key::new("a/b c")?, // GET /users/a%2Fb%20c
///     previous: None,
///     value_len_max: 8 << 20,
///     deadline: tokio::time::Instant::now() + std::time::Duration::from_secs(10),
/// };
/// match origin.load(request).await?.found {
///     Found::Value(value) => println!("{} bytes of {:?}", value.len(), value.content_type()),
///     Found::Nothing => println!("no such user"),
///     Found::Unchanged => unreachable!("nothing was known before"),
/// }
/// # Ok(())
/// # }
/// ```
pub struct HttpOrigin {
    client: Client,
    url: UrlTemplate,
    headers: HeaderMap,
    respect_cache_control: bool,
}

impl HttpOrigin {
    /// Creates the origin without connecting.
    ///
    /// # Errors
    ///
    /// Returns an error if `url`, `headers`, `ca_file`, `cert_file` or `key_file` is invalid.
    pub fn new(config: HttpConfig) -> Result<Self, ConfigError> {
        let (url, authorization) = UrlTemplate::parse(&config.url)?;
        let mut headers = HeaderMap::new();
        headers.insert(USER_AGENT, HeaderValue::from_static(concat!("larder/", env!("CARGO_PKG_VERSION"))));
        headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        headers.extend(authorization.map(|value| (AUTHORIZATION, value)));
        add_headers(&mut headers, config.headers)?;
        let identity = ClientIdentity::from_settings(config.cert_file.as_deref(), config.key_file.as_deref())?;
        let client = Client::new(url.is_https(), ClientTlsFiles { ca: config.ca_file.as_deref(), identity })?;
        Ok(Self { client, url, headers, respect_cache_control: config.respect_cache_control })
    }

    async fn get(&self, request: &LoadRequest) -> Result<Loaded, Error> {
        let validator = request.previous.as_ref().and_then(Value::validator);
        let condition = validator.and_then(validator::conditional_header);
        let mut cached = request.previous.as_ref().filter(|_| condition.is_some());

        let mut response = self.send_get(request, condition).await?;
        if response.status() == StatusCode::NOT_MODIFIED
            && validator.is_some_and(|validator| !validator::is_confirmed(validator, response.headers()))
        {
            drain(response.into_body()).await;
            cached = None;
            response = self.send_get(request, None).await?;
        }
        let status = response.status();
        let policy = CachePolicy::from_headers(response.headers()).map(|policy| self.filter_directives(policy));
        let ttl = policy.and_then(|policy| policy.ttl);
        if status == StatusCode::OK {
            let value = self.read_value(response, request.value_len_max).await?;
            let value = value.with_reuse(policy.map(|policy| policy.reuse).unwrap_or_default());
            return Ok(Loaded { found: Found::Value(value), ttl });
        }
        let retry_after = retry_after::parse(status, response.headers());
        drain(response.into_body()).await;
        if status == StatusCode::NOT_MODIFIED
            && let Some(cached) = cached
        {
            let found = match policy {
                Some(CachePolicy { reuse, .. }) if reuse != cached.reuse() => {
                    Found::Value(cached.clone().with_reuse(reuse))
                }
                _ => Found::Unchanged,
            };
            return Ok(Loaded { found, ttl });
        }
        match status {
            StatusCode::NOT_FOUND | StatusCode::GONE => Ok(Loaded { found: Found::Nothing, ttl }),
            status if status.is_redirection() => {
                let hint = "redirects are not followed: set url to the redirect target";
                Err(self.origin_error(format_args!("answered {status}; {hint}")).about_one_key())
            }
            status => {
                let error = self.origin_error(format_args!("answered {status}: see its log"));
                if let Some(after) = retry_after {
                    return Err(error.leave_origin_alone(after));
                }
                // Other 4xx statuses concern only this request, so other keys may still load.
                let is_busy = matches!(status, StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS);
                Err(if status.is_client_error() && !is_busy { error.about_one_key() } else { error })
            }
        }
    }

    /// Reduces the response's caching directives to those that the configuration honours.
    fn filter_directives(&self, CachePolicy { ttl, reuse }: CachePolicy) -> CachePolicy {
        if !self.respect_cache_control {
            let Reuse { no_store, clients_keep, .. } = reuse;
            return CachePolicy { ttl: None, reuse: Reuse { no_store, clients_keep, ..Reuse::default() } };
        }
        // A client limit equal to the TTL is redundant, because clients never cache past the TTL. Keep a zero limit,
        // though: such a value is cached only for revalidation.
        let is_implied = reuse.clients_keep == ttl && ttl != Some(Duration::ZERO);
        CachePolicy { ttl, reuse: Reuse { clients_keep: reuse.clients_keep.filter(|_| !is_implied), ..reuse } }
    }

    async fn send_get(
        &self,
        request: &LoadRequest,
        condition: Option<(HeaderName, HeaderValue)>,
    ) -> Result<Response<Incoming>, Error> {
        let http_request = self.build_get(request, condition).map_err(Error::origin)?;
        self.client.request(http_request).await.map_err(|error| self.request_error(&error))
    }

    fn build_get(
        &self,
        request: &LoadRequest,
        condition: Option<(HeaderName, HeaderValue)>,
    ) -> Result<Request<Full<Bytes>>, http::Error> {
        let mut http_request = Request::get(self.url.for_key(&request.key)?).body(Full::default())?;
        *http_request.headers_mut() = self.request_headers();
        http_request.headers_mut().extend(condition);
        Ok(http_request)
    }

    /// Returns the configured headers, and `traceparent` if the call is traced.
    fn request_headers(&self) -> HeaderMap {
        let mut headers = self.headers.clone();
        if let Some(Ok(trace)) = TraceContext::current().map(|trace| HeaderValue::try_from(trace.to_string())) {
            headers.insert(TRACEPARENT, trace);
        }
        headers
    }

    /// Builds a value from the body and headers of a 200 response.
    async fn read_value(&self, response: Response<Incoming>, len_max: usize) -> Result<Value, Error> {
        let (parts, body) = response.into_parts();
        if let Some(encoding) = parts.headers.get(CONTENT_ENCODING).filter(|encoding| *encoding != "identity") {
            let error = self.origin_error(format_args!(
                "answered in the encoding {encoding:?}, which was not requested: make it respect Accept-Encoding"
            ));
            return Err(error.about_one_key());
        }
        let mut value = Value::new(self.read_body(body, len_max).await?);
        let text = |name| parts.headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
        if let Some(content_type) = text(CONTENT_TYPE) {
            value = value.with_content_type(content_type);
        }
        if let Some(validator) = validator::from_headers(&parts.headers) {
            value = value.with_validator(validator);
        }
        Ok(value)
    }

    /// Reads a body of at most `len_max` bytes. Copies the data, because hyper's chunks would keep a larger buffer
    /// alive.
    async fn read_body(&self, mut body: Incoming, len_max: usize) -> Result<Bytes, Error> {
        let len_min = body.size_hint().lower();
        if len_min > len_max as u64 {
            return Err(too_large(len_max));
        }
        let mut bytes = Vec::with_capacity(usize::try_from(len_min).unwrap_or(len_max));
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| self.incomplete_response_error(&error))?;
            let Ok(data) = frame.into_data() else { continue };
            if data.len() > len_max - bytes.len() {
                return Err(too_large(len_max));
            }
            bytes.extend_from_slice(&data);
        }
        Ok(bytes.into_boxed_slice().into())
    }

    fn request_error(&self, error: &legacy::Error) -> Error {
        if error.is_connect() {
            let cause = root_cause(error);
            return self.origin_error(format_args!(
                "can't be reached ({cause}): check that it is running and that url is correct"
            ));
        }
        self.incomplete_response_error(error)
    }

    fn incomplete_response_error(&self, error: &dyn std::error::Error) -> Error {
        self.origin_error(format_args!("did not complete its response ({}): see its log", root_cause(error)))
    }

    fn origin_error(&self, detail: std::fmt::Arguments<'_>) -> Error {
        Error::origin(format_args!("the origin {} {detail}", self.url))
    }
}

/// Omits the headers, which may contain secrets.
impl std::fmt::Debug for HttpOrigin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HttpOrigin").field("url", &format_args!("{}", self.url)).finish_non_exhaustive()
    }
}

impl Loader for HttpOrigin {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move { Ok(self.get(&request).await?) })
    }
}

/// Adds the configured headers, replacing any default header of the same name.
fn add_headers(headers: &mut HeaderMap, configured: Vec<(String, String)>) -> Result<(), ConfigError> {
    // These headers control message framing and the connection, so only hyper may set them.
    const FRAMING: [HeaderName; 4] = [CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING, UPGRADE];

    let mut added = HeaderMap::new();
    for (name, value) in configured {
        let fail = |message| ConfigError::new("headers", message);
        let header = HeaderName::try_from(&name).map_err(|_| {
            // In `Name: value`, the value may be a secret.
            let shown = name.split_once(':').map_or_else(|| name.clone(), |(start, _)| format!("{start}:…"));
            fail(format!("{shown:?} is not a valid header name"))
        })?;
        if FRAMING.contains(&header) {
            return Err(fail(format!("{name} can't be set: remove it")));
        }
        let mut value = HeaderValue::try_from(value)
            .map_err(|_| fail(format!("the value of {name} contains characters that are not allowed in a header")))?;
        value.set_sensitive(true);
        added.append(header, value);
    }
    headers.extend(added);
    Ok(())
}

/// Reads and discards a short body, so that the connection can be reused.
async fn drain(body: Incoming) {
    let rest = Limited::new(body, DRAIN_LEN_MAX).collect();
    // Ignore errors: a connection with an unfinished body is simply closed.
    let _ = timeout(DRAIN_TIME_MAX, rest).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_does_not_quote_a_value_that_was_given_as_a_headers_name() {
        let config = HttpConfig::new("http://origin/{key}").header("Authorization: Bearer hunter2", "");
        let message = config.check().unwrap_err().to_string();
        assert!(message.contains("Authorization") && !message.contains("hunter2"), "{message}");
    }
}
