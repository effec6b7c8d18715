//! An origin that loads keys with HTTP GET and writes them with PUT and DELETE.

mod cache_policy;
pub(crate) mod client;
mod definition;
pub(crate) mod gzip;
mod load;
mod metadata;
mod older_snapshots;
mod privacy;
mod redirect;
mod reserved;
pub(crate) mod resolution;
pub(crate) mod store;
mod url_template;
mod validator;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use http::{
    HeaderMap, HeaderName, HeaderValue,
    header::{
        ACCEPT_ENCODING, AUTHORIZATION, CONNECTION, CONTENT_LENGTH, HOST, TRANSFER_ENCODING, UPGRADE, USER_AGENT,
    },
};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use larder_core::{Error, LogLimit, trace::TraceHeaders};
use larder_net::tls::Identity;
use tokio::time::timeout;

use self::{
    cache_policy::CacheControlUse, client::Client, metadata::MetadataHeaders, privacy::PrivacyCheck,
    redirect::RedirectRules, url_template::UrlTemplate,
};
use crate::{ConfigError, definition::Source, tls::TlsUsage};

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
///     .header("Authorization", "Bearer 0123456789");
/// let origin = HttpOrigin::new(config)?;
/// # Ok::<(), larder_origin::ConfigError>(())
/// ```
#[derive(Clone)]
pub struct HttpConfig {
    url: String,
    has_opaque_keys: bool,
    cache_control: CacheControlUse,
    ignore_cookies: Vec<String>,
    headers: Vec<(String, String)>,
    ca_file: Option<PathBuf>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    not_found_statuses: Vec<u16>,
    follow_redirects: usize,
    redirect_hosts: Vec<String>,
    keep_headers: Vec<String>,
    tags_header: Option<String>,
    reads_back: bool,
}

impl HttpConfig {
    /// Creates a configuration for an `http` or `https` URL with `{key}` in its path or query.
    ///
    /// Keys are percent-encoded except for RFC 3986's unreserved characters, so arbitrary bytes arrive intact. In the
    /// path, a key is invalid if it has a `..` segment or may name a collection, like `.`, `/` and `a/`, because
    /// servers such as nginx resolve those even if they are encoded. A user and password in the URL are sent as basic
    /// authentication.
    ///
    /// `{+key}` instead keeps the `/`, `?`, `&`, `=` and `%XX` of a key, so that keys are paths with queries. A key
    /// may then end with a slash, except in a delete, but is still invalid unless it names something below the URL's
    /// path.
    pub fn new(url: impl Into<String>) -> Self {
        Self {
            url: url.into(),
            has_opaque_keys: false,
            cache_control: CacheControlUse::Shortens,
            ignore_cookies: Vec::new(),
            headers: Vec::new(),
            ca_file: None,
            cert_file: None,
            key_file: None,
            not_found_statuses: Vec::new(),
            follow_redirects: 0,
            redirect_hosts: Vec::new(),
            keep_headers: Vec::new(),
            tags_header: None,
            reads_back: true,
        }
    }

    /// Declares that the origin takes a key such as `a/` or `#a` for the name of one item, as most application servers
    /// do. Such keys are then sent. `.` and keys with a `..` segment never are.
    #[must_use]
    pub const fn opaque_keys(mut self, is_declared: bool) -> Self {
        self.has_opaque_keys = is_declared;
        self
    }

    /// Overrides how the origin's `Cache-Control`, `Expires` and `Age` headers apply (RFC 9111 for shared caches, and
    /// RFC 5861).
    ///
    /// By default they determine how long a value is cached and served stale, but can only shorten the ttl that the
    /// group states. `CDN-Cache-Control` and `Surrogate-Control` can restrict that further. A response goes to only
    /// one caller if any of these headers says `private` or `no-store`, if it has `Vary: *`, or if it sets a cookie
    /// that is not [ignored](Self::ignore_cookies).
    ///
    /// With `true`, the origin can also lengthen the group's lifetimes. With `false`, every response is cached for all
    /// callers, even a private one. The origin's restrictions on caching by clients always apply.
    #[must_use]
    pub const fn respect_cache_control(mut self, respect: bool) -> Self {
        self.cache_control = if respect { CacheControlUse::Decides } else { CacheControlUse::Ignored };
        self
    }

    /// Sets the cookies that don't make a response private, such as a load balancer's. In a name, `*` stands for any
    /// text. No cookie is ever passed on to a caller.
    #[must_use]
    pub fn ignore_cookies(mut self, names: impl IntoIterator<Item: Into<String>>) -> Self {
        self.ignore_cookies = names.into_iter().map(Into::into).collect();
        self
    }

    /// Adds a header to every request. Repeating a name sends multiple values.
    ///
    /// `Host` selects a virtual host. The connection and the name in a TLS certificate still follow the URL.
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

    /// Sets the statuses besides 404 and 410 with which a GET means "not found".
    #[must_use]
    pub fn not_found_statuses(mut self, statuses: impl IntoIterator<Item = u16>) -> Self {
        self.not_found_statuses = statuses.into_iter().collect();
        self
    }

    /// Sets how many redirects a load follows, up to 20. Defaults to 0.
    #[must_use]
    pub const fn follow_redirects(mut self, count: usize) -> Self {
        self.follow_redirects = count;
        self
    }

    /// Lets redirects lead to these other hosts, each with an optional port. They get neither the configured headers
    /// nor the client certificate.
    #[must_use]
    pub fn redirect_hosts(mut self, hosts: impl IntoIterator<Item: Into<String>>) -> Self {
        self.redirect_hosts = hosts.into_iter().map(Into::into).collect();
        self
    }

    /// Keeps these response headers [with the value](larder_core::Value::headers), up to 8 KiB in all.
    #[must_use]
    pub fn keep_headers(mut self, names: impl IntoIterator<Item: Into<String>>) -> Self {
        self.keep_headers = names.into_iter().map(Into::into).collect();
        self
    }

    /// Takes a value's tags from this response header, separated by commas or spaces, instead of from `Larder-Tags`.
    #[must_use]
    pub fn tags_header(mut self, name: impl Into<String>) -> Self {
        self.tags_header = Some(name.into());
        self
    }

    /// Sets whether gets return what the origin serves after a put, instead of the bytes that were put. Defaults to
    /// `true`, because an API may add an ID or omit a password. Turn it off for an API that lags behind its writes.
    #[must_use]
    pub const fn read_back(mut self, is_on: bool) -> Self {
        self.reads_back = is_on;
        self
    }

    /// Validates the settings without reading files or connecting.
    ///
    /// # Errors
    ///
    /// Returns an error that names the invalid setting.
    pub fn check(&self) -> Result<(), ConfigError> {
        UrlTemplate::parse(&self.url)?;
        check_not_found_statuses(&self.not_found_statuses)?;
        PrivacyCheck::new(&self.ignore_cookies)?;
        RedirectRules::new(self.follow_redirects, &self.redirect_hosts)?;
        MetadataHeaders::new(&self.keep_headers, self.tags_header.as_deref())?;
        client_identity(self.cert_file.as_deref(), self.key_file.as_deref())?;
        add_headers(&mut HeaderMap::new(), self.headers.clone())
    }
}

/// Omits the URL and headers, which may contain secrets.
impl std::fmt::Debug for HttpConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HttpConfig")
            .field("cache_control", &self.cache_control)
            .field("ca_file", &self.ca_file)
            .field("cert_file", &self.cert_file)
            .field("key_file", &self.key_file)
            .finish_non_exhaustive()
    }
}

/// Returns for how long a failing response asks its client to stay away.
pub(crate) fn requested_pause(status: http::StatusCode, headers: &http::HeaderMap) -> Option<std::time::Duration> {
    let has_failed = status.is_client_error() || status.is_server_error();
    larder_net::headers::retry_after(headers, None).filter(|_| has_failed)
}

/// An origin that loads each key with an HTTP GET (RFC 9110).
///
/// Statuses 200, 203 and 204 return the value, and 404 or 410 means not found. Other statuses are errors, unless they
/// are [configured](HttpConfig). `Retry-After` is honoured on every error. gzip is unpacked, but requested only by a
/// configured `Accept-Encoding`. Any other `Content-Encoding` is an error.
///
/// A value keeps its `Content-Type`. Its `ETag`, or else its `Last-Modified`, becomes the
/// [validator](larder_core::Value::validator) for later requests with `If-None-Match` or `If-Modified-Since`.
///
/// As a [`Store`](larder_core::Store), it sends PUT or DELETE to the key's URL. `Larder-Version` carries the write's
/// version, and `Idempotency-Key` carries the client's key or else the version. Responses are interpreted as follows:
///
/// | response | outcome |
/// |---|---|
/// | 2xx; 404 or 410 for a DELETE | applied |
/// | 409, 412 | conflict; a flush is rejected instead, unless the response's `Larder-Version` is not below its own |
/// | 401, 403, 407, 423, 425, 429; failure to connect | not applied, can be retried |
/// | 404, 405, 421, 424 | [premature](larder_core::UpdateError::premature): the route or a parent may yet appear |
/// | other 4xx except 408 | rejected, nothing changed |
/// | anything else, or no response | unknown |
///
/// A [traced](larder_core::trace) request carries `traceparent` and `tracestate`.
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
    cache_control: CacheControlUse,
    privacy: PrivacyCheck,
    reads_back: bool,
    not_found_statuses: Vec<u16>,
    redirects: RedirectRules,
    /// For redirects to other hosts. It has no client certificate.
    anonymous_client: Option<Client>,
    metadata: MetadataHeaders,
    log_limit: LogLimit,
    definition: String,
    source: Source,
}

impl HttpOrigin {
    /// Creates the origin without connecting.
    ///
    /// # Errors
    ///
    /// Returns an error that names the invalid setting.
    pub fn new(config: HttpConfig) -> Result<Self, ConfigError> {
        let (mut url, authorization) = UrlTemplate::parse(&config.url)?;
        url.has_opaque_keys = config.has_opaque_keys;
        check_not_found_statuses(&config.not_found_statuses)?;
        let definition = config.definition();
        let source = config.source(&url);
        let mut headers = default_headers();
        headers.extend(authorization.map(|value| (AUTHORIZATION, value)));
        add_headers(&mut headers, config.headers)?;
        let identity = client_identity(config.cert_file.as_deref(), config.key_file.as_deref())?;
        let mut redirects = RedirectRules::new(config.follow_redirects, &config.redirect_hosts)?;
        redirects.virtual_host = headers.get(HOST).and_then(|host| host.as_bytes().try_into().ok());
        let tls = match (url.is_https(), redirects.count_max) {
            (true, _) => TlsUsage::Always,
            (false, 0) => TlsUsage::Never,
            (false, _) => TlsUsage::IfOffered,
        };
        let client_with = |identity| Client::new(tls.roots(config.ca_file.as_deref()), identity);
        Ok(Self {
            definition,
            source,
            client: client_with(identity)?,
            anonymous_client: (!redirects.hosts.is_empty()).then(|| client_with(None)).transpose()?,
            url,
            headers,
            cache_control: config.cache_control,
            privacy: PrivacyCheck::new(&config.ignore_cookies)?,
            reads_back: config.reads_back,
            not_found_statuses: config.not_found_statuses,
            redirects,
            metadata: MetadataHeaders::new(&config.keep_headers, config.tags_header.as_deref())?,
            log_limit: LogLimit::default(),
        })
    }

    /// Returns the configured headers, and those of the call's trace.
    fn request_headers(&self) -> HeaderMap {
        let mut headers = self.headers.clone();
        for (name, value) in TraceHeaders::current().iter().flat_map(TraceHeaders::to_pairs) {
            if let Ok(value) = HeaderValue::try_from(value) {
                headers.insert(name, value);
            }
        }
        headers
    }
}

/// Omits the headers, which may contain secrets.
impl std::fmt::Debug for HttpOrigin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HttpOrigin").field("url", &format_args!("{}", self.url)).finish_non_exhaustive()
    }
}

/// Combines the `cert_file` and `key_file` settings. Fails if only one is set.
fn client_identity<'a>(cert: Option<&'a Path>, key: Option<&'a Path>) -> Result<Option<Identity<'a>>, ConfigError> {
    let incomplete =
        |setting| ConfigError::new(setting, "a certificate and its key are both required: set cert_file and key_file");
    match (cert, key) {
        (Some(cert), Some(key)) => Ok(Some(Identity::Fixed(cert, key))),
        (None, None) => Ok(None),
        (Some(_), None) => Err(incomplete("cert_file")),
        (None, Some(_)) => Err(incomplete("key_file")),
    }
}

fn default_headers() -> HeaderMap {
    let agent = HeaderValue::from_static(concat!("larder/", env!("CARGO_PKG_VERSION")));
    HeaderMap::from_iter([(USER_AGENT, agent), (ACCEPT_ENCODING, HeaderValue::from_static("identity"))])
}

pub(crate) fn check_not_found_statuses(statuses: &[u16]) -> Result<(), ConfigError> {
    match statuses.iter().find(|status| !(201..600).contains(*status) || **status == 304) {
        Some(status) => {
            Err(ConfigError::new("not_found_statuses", format!("{status} can't mean \"not found\": remove it")))
        }
        None => Ok(()),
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
        let mut value = HeaderValue::from_bytes(value.as_bytes())
            .map_err(|_| fail(format!("the value of {name} contains characters that are not allowed in a header")))?;
        value.set_sensitive(true);
        added.append(header, value);
    }
    headers.extend(added);
    Ok(())
}

/// Reads a short body, so that the connection can be reused. Returns nothing of a long or slow one, whose connection
/// is closed.
async fn drain(body: Incoming) -> Bytes {
    let rest = timeout(DRAIN_TIME_MAX, Limited::new(body, DRAIN_LEN_MAX).collect()).await;
    rest.ok().and_then(Result::ok).map(|rest| rest.to_bytes()).unwrap_or_default()
}

/// Adds the body of an error response as the origin's reason, if it is text.
fn with_body(error: Error, body: &[u8]) -> Error {
    match str::from_utf8(body).map(str::trim) {
        Ok(text) if !text.is_empty() => error.with_reason(text),
        _ => error,
    }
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
