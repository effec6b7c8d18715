//! The HTTP client that commands use to talk to a node.
//!
//! It uses hyper because reqwest normalizes URLs, which would turn a key like `..` or `%2e%2e` into a different path.

use std::{fmt, net::IpAddr, str::FromStr, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use larder_core::{ErrorKind, Excerpt, Key, lock::LockName};
use larder_net::{
    causes::{find_source, root_cause},
    client::{HttpClient, HttpClientBuilder},
};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use serde::Deserialize;

use super::{Credentials, Exit, Failure};
use crate::config::{is_valid_authority, without_credentials};

/// Long enough to survive a lost packet, but short enough for interactive use.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for the response headers and for each body chunk. It exceeds the node's default request timeout of 10 s.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// The maximum size of a JSON response, enough for a thousand members and a thousand groups.
const JSON_BYTES_MAX: usize = 16 << 20;

/// The bytes to percent-encode in a path: all except the "unreserved" characters of RFC 3986.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// A node's HTTP address: `http://HOST:PORT`, `https://HOST:PORT` or `HOST:PORT`.
#[derive(Clone, Debug)]
pub(crate) struct NodeUrl {
    url: String,
    has_written_scheme: bool,
    credentials: Credentials,
}

impl NodeUrl {
    /// Adds what requests to this address carry and trust. An address without a scheme then uses TLS if there is an
    /// authority, or if a token would leave the machine.
    pub(crate) fn with_credentials(&self, credentials: Credentials) -> Result<Self, Failure> {
        let is_local = |host: &str| {
            host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
        };
        let is_local = self.url.parse::<Uri>().is_ok_and(|uri| uri.host().is_some_and(is_local));
        let mut node = Self { credentials, ..self.clone() };
        let Credentials { token, ca } = &node.credentials;
        if !self.has_written_scheme && (ca.is_some() || token.is_some() && !is_local) {
            node.url = self.url.replacen("http://", "https://", 1);
        }
        // Report a bad file or token before the command has begun.
        node.client().and(node.credentials.authorization()).map_err(Failure::usage)?;
        Ok(node)
    }

    fn has_tls(&self) -> bool {
        self.url.starts_with("https://")
    }

    fn client(&self) -> Result<HttpClient<Full<Bytes>>, String> {
        Ok(HttpClientBuilder::http1(self.credentials.tls(self.has_tls())?, Some(CONNECT_TIMEOUT)).build())
    }
}

impl FromStr for NodeUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let has_written_scheme = text.contains("://");
        let url = if has_written_scheme { text.to_owned() } else { format!("http://{text}") };
        let url = url.trim_end_matches('/');
        match url.parse::<Uri>() {
            Ok(uri)
                if matches!(uri.scheme_str(), Some("http" | "https"))
                    && uri.query().is_none()
                    && uri.authority().is_some_and(is_valid_authority) =>
            {
                Ok(Self { url: url.to_owned(), has_written_scheme, credentials: Credentials::default() })
            }
            _ => Err(format!(
                "expected a node's address such as http://127.0.0.1:5273, but found {:?}",
                without_credentials(text)
            )),
        }
    }
}

impl fmt::Display for NodeUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

/// The body of a node's error response (RFC 9457).
#[derive(Deserialize)]
pub(super) struct ErrorResponse {
    pub(super) r#type: String,
    title: String,
    #[serde(default)]
    detail: String,
}

impl ErrorResponse {
    /// Returns the error text, adjusted to follow a colon in a longer message.
    pub(super) fn into_message(self) -> String {
        if self.r#type == ErrorKind::Unauthenticated.slug() {
            return "the token is missing or unknown; pass a valid token in LARDER_TOKEN or with --token".to_owned();
        }
        let mut text = if self.detail.is_empty() { self.title } else { self.detail };
        // Lowercase only these words, since others may be names such as Redis or If-Match.
        if ["A ", "No ", "The ", "There ", "This ", "Too "].iter().any(|word| text.starts_with(word)) {
            text[..1].make_ascii_lowercase();
        }
        Excerpt(text.trim_end_matches('.')).to_string()
    }
}

pub(super) fn key_path(group: &str, key: &Key) -> String {
    format!("/v1/groups/{group}/keys/{}", encode(key.as_bytes()))
}

pub(super) fn owner_path(group: &str, key: &Key) -> String {
    format!("/v1/cluster/owner/{group}/{}", encode(key.as_bytes()))
}

pub(super) fn lock_path(name: &LockName) -> String {
    format!("/v1/locks/{}", encode(name.as_bytes()))
}

fn encode(bytes: &[u8]) -> String {
    match bytes {
        // Many proxies would remove these as dot segments (RFC 3986, section 5.2.4).
        b"." => "%2E".to_owned(),
        b".." => "%2E%2E".to_owned(),
        bytes => percent_encode(bytes, RESERVED).to_string(),
    }
}

/// An HTTP client for one node. Reuses connections.
pub(super) struct NodeClient {
    /// Holds the reason if TLS could not be set up.
    http: Result<HttpClient<Full<Bytes>>, String>,
    node: NodeUrl,
    /// The command-line flag that selects the node, for error messages.
    flag: &'static str,
    headers: HeaderMap,
}

impl NodeClient {
    pub(super) fn new(node: NodeUrl) -> Self {
        Self { http: node.client(), node, flag: "--node", headers: HeaderMap::new() }
    }

    /// Creates a client for a node's admin listener.
    pub(super) fn for_admin(node: NodeUrl) -> Self {
        Self { flag: "--admin", ..Self::new(node) }
    }

    /// Adds a header to every request.
    pub(super) fn with_header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.insert(name, value);
        self
    }

    /// Sends a request and waits for the response headers, with no timeout or status check.
    ///
    /// # Errors
    ///
    /// If the node can't be reached.
    pub(super) async fn send(&self, method: Method, path: &str, body: Bytes) -> Result<Response<Incoming>, Failure> {
        let node = &self.node;
        let mut request = Request::builder()
            .method(method)
            .uri(format!("{node}{path}"))
            .body(Full::new(body))
            .map_err(|error| Failure::usage(format!("can't build a request for {node}: {error}")))?;
        request.headers_mut().clone_from(&self.headers);
        if let Some(authorization) = node.credentials.authorization().map_err(Failure::usage)? {
            request.headers_mut().insert(header::AUTHORIZATION, authorization);
        }
        let http = self.http.as_ref().map_err(Failure::usage)?;
        http.request(request).await.map_err(|error| match find_source(&error) {
            Some(error) => Failure::new(Exit::Unreachable, format!("could not reach {node}: {}", tls_advice(error))),
            None => self.unreachable(&root_cause(&error).to_string()),
        })
    }

    /// Sends a request and waits for the response headers, with a timeout.
    ///
    /// # Errors
    ///
    /// Fails if the node is unreachable or responds with an error status.
    pub(super) async fn request(&self, method: Method, path: &str, body: Bytes) -> Result<Response<Incoming>, Failure> {
        let response = match tokio::time::timeout(RESPONSE_TIMEOUT, self.send(method, path, body)).await {
            Ok(response) => response?,
            Err(_) => return Err(self.unreachable("it did not answer in time")),
        };
        if response.status().is_success() { Ok(response) } else { Err(response_failure(response, self.flag).await) }
    }

    /// Sends a GET request and parses the response as JSON.
    ///
    /// # Errors
    ///
    /// Fails like [`request`](Self::request), or if the response is not JSON.
    pub(super) async fn get_json(&self, path: &str) -> Result<serde_json::Value, Failure> {
        self.request_json(Method::GET, path, Bytes::new()).await
    }

    /// Like [`get_json`](Self::get_json), with any method and body.
    pub(super) async fn request_json(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<serde_json::Value, Failure> {
        let response = self.request(method, path, body).await?;
        serde_json::from_slice(&read_body(response).await?)
            .map_err(|error| Failure::failed(format!("{} does not answer as a Larder node does: {error}", self.node)))
    }

    fn unreachable(&self, reason: &str) -> Failure {
        let Self { node, flag, .. } = self;
        let message = format!("could not reach {node}: {reason}; start a node there or name another with {flag}");
        Failure::new(Exit::Unreachable, message)
    }
}

/// Sends one request on a new connection and waits for the response headers.
///
/// # Errors
///
/// Fails if the node is unreachable or responds with an error status.
pub(super) async fn send_request(
    node: &NodeUrl,
    method: Method,
    path: &str,
    body: Bytes,
) -> Result<Response<Incoming>, Failure> {
    NodeClient::new(node.clone()).request(method, path, body).await
}

/// Fetches JSON from a node on a new connection.
pub(super) async fn get_json(node: &NodeUrl, path: &str) -> Result<serde_json::Value, Failure> {
    NodeClient::new(node.clone()).get_json(path).await
}

pub(super) async fn read_body(response: Response<Incoming>) -> Result<Bytes, Failure> {
    let body = Limited::new(response.into_body(), JSON_BYTES_MAX).collect();
    match tokio::time::timeout(RESPONSE_TIMEOUT, body).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            Err(Failure::failed(format!("the response is longer than {JSON_BYTES_MAX} bytes")))
        }
        Ok(Err(error)) => Err(Failure::failed(format!("the response was interrupted: {error}"))),
        Err(_) => Err(Failure::failed("timed out reading the response")),
    }
}

fn tls_advice(error: &rustls::Error) -> String {
    use rustls::{CertificateError as Certificate, Error as Tls};
    let advice = match error {
        Tls::InvalidCertificate(Certificate::Expired | Certificate::ExpiredContext { .. }) => {
            "renew the node's certificate"
        }
        Tls::InvalidCertificate(Certificate::NotValidForName | Certificate::NotValidForNameContext { .. }) => {
            "use one of those hosts, or issue the node a certificate with this one"
        }
        Tls::InvalidCertificate(
            Certificate::UnsupportedSignatureAlgorithmContext { .. }
            | Certificate::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
        ) => return format!("its certificate {}", larder_net::causes::UNSUPPORTED_SIGNATURE),
        Tls::InvalidMessage(_) => return "it does not speak TLS; use http://".to_owned(),
        _ => "pass the CA that signed the node's certificate with --ca",
    };
    format!("{error}; {advice}")
}

/// Parses an error response. Returns `None` if it is not in Larder's format.
pub(super) async fn read_problem(response: Response<Incoming>) -> Option<ErrorResponse> {
    serde_json::from_slice(&read_body(response).await.ok()?).ok()
}

/// Converts an error response into a failure. `flag` is the command-line flag that selected the node.
async fn response_failure(response: Response<Incoming>, flag: &str) -> Failure {
    let status = response.status();
    let Some(problem) = read_problem(response).await else {
        return Failure::failed(format!(
            "unexpected response {status}: check that the address is that of a Larder node"
        ));
    };
    let exit = match (status, problem.r#type.as_str()) {
        (StatusCode::NOT_FOUND, "not-found" | "unknown-dead-letter") => Exit::NotFound,
        (StatusCode::NOT_FOUND, "unknown-group") => Exit::Usage,
        _ => Exit::Failed,
    };
    let refusal = Some((status, problem.r#type.clone()));
    let message = match problem.r#type.as_str() {
        "unknown-path" => wrong_port_advice(flag),
        "unknown-dead-letter" => {
            "`larder dead-letters list` shows this node's dead letters; for other nodes, use --cluster and --member"
                .to_owned()
        }
        // It has a line for each error, which an excerpt would join and cut short.
        "bad-configuration" => problem.detail,
        _ => problem.into_message(),
    };
    Failure { exit, message, refusal }
}

/// Returns the advice for an unknown path, which usually means that the client and admin ports were mixed up.
pub(super) fn wrong_port_advice(flag: &str) -> String {
    let key = if flag == "--admin" { "node.admin" } else { "node.listen" };
    format!("that address does not serve this command; set {flag} to the address in {key}")
}
