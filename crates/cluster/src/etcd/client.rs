//! An etcd client with endpoint failover and authentication.

use std::{
    error::Error as StdError,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{FutureExt, TryFutureExt, future::BoxFuture};
use http::{HeaderValue, Request, Response, Uri};
use hyper::body::Incoming;
use larder_core::{Error, ErrorKind, Excerpt};
use larder_net::{
    causes::{certificate_advice, format_error_chain},
    client::{HttpClient, HttpClientBuilder},
};
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::time::timeout;
use tonic::{Code, Status, body::Body};
use tower_service::Service;

use super::{
    proto::{AuthenticateRequest, auth_client::AuthClient},
    quota::{ETCD_FULL, is_quota_error},
};
use crate::{
    EtcdConfig,
    registry::{RegistryError, parse_base_url, redact_url},
    tls::tls_config,
};

/// How long a connection may be idle before it is pinged, so that a paused etcd cannot block a watch forever. Must
/// exceed etcd's `--grpc-keepalive-min-time` (5 s), or etcd closes the connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(6);

/// How long to wait for the response to a keep-alive ping.
const PING_TIME_MAX: Duration = Duration::from_secs(2);

/// The authentication timeout as a multiple of the request timeout. Password hashing is deliberately slow.
const AUTH_TIMEOUT_FACTOR: u32 = 3;

/// The maximum number of etcd endpoints. etcd clusters normally have at most seven members.
pub const ENDPOINTS_MAX: usize = 16;

/// The header that carries the auth token.
const TOKEN_HEADER: &str = "token";

/// Makes an etcd server that has no leader return an error instead of blocking.
const REQUIRE_LEADER_HEADER: &str = "hasleader";

type BoxError = Box<dyn StdError + Send + Sync>;

/// An etcd client that uses one endpoint at a time and fails over to the next on error.
pub(crate) struct EtcdClient {
    endpoints: Vec<Uri>,
    request_time_max: Duration,
    current: Mutex<ActiveConnection>,
}

/// The connection currently in use.
struct ActiveConnection {
    /// Incremented on each failover. Also selects the endpoint.
    generation: usize,
    connection: EtcdConnection,
    tls: ClientConfig,
    user: Option<(String, String)>,
}

/// An HTTP/2 connection to one endpoint, with its auth token. Connects and reconnects lazily.
#[derive(Clone)]
pub(crate) struct EtcdConnection {
    http: HttpClient<Body>,
    endpoint: Uri,
    token: Option<HeaderValue>,
    /// Whether etcd reported that authentication is disabled.
    is_auth_disabled: bool,
}

impl EtcdClient {
    /// Creates a client without connecting. `seed` selects the first endpoint.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Invalid`] if the number of endpoints is out of range, or a URL or TLS file is invalid.
    pub(crate) fn new(config: EtcdConfig, seed: u64, request_time_max: Duration) -> Result<Self, Error> {
        let EtcdConfig { endpoints, user, tls, .. } = config;
        let tls = tls_config(is_https(&endpoints), &tls)?;
        if !(1..=ENDPOINTS_MAX).contains(&endpoints.len()) {
            let message = format!("{} etcd endpoints: expected 1 to {ENDPOINTS_MAX}", endpoints.len());
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        let endpoints = endpoints.iter().map(|url| parse_endpoint(url)).collect::<Result<Vec<_>, _>>()?;
        // Spread the nodes across the endpoints.
        let first = usize::try_from(seed % ENDPOINTS_MAX as u64).unwrap_or_default();
        let connection = EtcdConnection::new(endpoints[first % endpoints.len()].clone(), &tls, request_time_max);
        let current = Mutex::new(ActiveConnection { generation: first, connection, tls, user });
        Ok(Self { endpoints, request_time_max, current })
    }

    /// Makes later calls on a new connection, with the user and the TLS files of `config`.
    pub(crate) fn set_credentials(&self, config: EtcdConfig) -> Result<(), Error> {
        let (tls, mut current) = (tls_config(is_https(&config.endpoints), &config.tls)?, self.current.lock());
        let connection = EtcdConnection::new(current.connection.endpoint.clone(), &tls, self.request_time_max);
        let generation = current.generation.wrapping_add(self.endpoints.len());
        *current = ActiveConnection { generation, connection, tls, user: config.user };
        Ok(())
    }

    /// Makes an RPC with a timeout, authenticating first if necessary. Retries once if etcd rejects the token as stale.
    ///
    /// # Errors
    ///
    /// Returns etcd's status, or [`Code::Unavailable`] or [`Code::DeadlineExceeded`] if etcd does not respond.
    pub(crate) async fn call<T, F>(&self, rpc: impl Fn(EtcdConnection) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let mut was_refreshed = false;
        loop {
            let (generation, connection) = self.connection();
            let attempt = async {
                let authenticated = self.with_token(generation, connection);
                let connection = with_timeout(self.request_time_max * AUTH_TIMEOUT_FACTOR, authenticated).await?;
                with_timeout(self.request_time_max, rpc(connection)).await
            };
            match attempt.await {
                Err(status)
                    if self.current.lock().user.is_some() && !was_refreshed && is_stale_token_error(&status) =>
                {
                    self.forget_token(generation);
                    was_refreshed = true;
                }
                Err(status) if is_quota_error(&status) => return Err(Status::resource_exhausted(ETCD_FULL)),
                Err(status) if is_endpoint_error(status.code()) => {
                    self.fail_over(generation);
                    return Err(status);
                }
                response => return response,
            }
        }
    }

    fn connection(&self) -> (usize, EtcdConnection) {
        let current = self.current.lock();
        (current.generation, current.connection.clone())
    }

    /// Authenticates the connection if a user is configured and there is no token yet.
    async fn with_token(&self, generation: usize, connection: EtcdConnection) -> Result<EtcdConnection, Status> {
        let Some((name, password)) = self.current.lock().user.clone() else { return Ok(connection) };
        if connection.token.is_some() || connection.is_auth_disabled {
            return Ok(connection);
        }
        let request = AuthenticateRequest { name: name.clone(), password };
        let token = match AuthClient::new(connection.clone()).authenticate(request).await {
            Ok(response) => {
                let token = HeaderValue::try_from(response.into_inner().token);
                let mut token =
                    token.map_err(|_| Status::internal("etcd returned a token that is not a valid header value"))?;
                token.set_sensitive(true);
                Some(token)
            }
            // Continue without a token, like the official client. If authentication is enabled later, etcd's error
            // triggers a new login.
            Err(status) if is_auth_disabled_error(&status) => None,
            Err(status) if status.code() == Code::InvalidArgument => {
                let message = format!("etcd rejected the user {name:?} or its password: {}", status.message());
                return Err(Status::unauthenticated(message));
            }
            Err(status) => return Err(status),
        };
        let connection = EtcdConnection { is_auth_disabled: token.is_none(), token, ..connection };
        let mut current = self.current.lock();
        if current.generation == generation {
            current.connection.clone_from(&connection);
        }
        Ok(connection)
    }

    fn forget_token(&self, generation: usize) {
        let mut current = self.current.lock();
        if current.generation == generation {
            (current.connection.token, current.connection.is_auth_disabled) = (None, false);
        }
    }

    /// Switches to the next endpoint, unless another call already has.
    fn fail_over(&self, generation: usize) {
        let mut current = self.current.lock();
        if current.generation == generation {
            let generation = generation.wrapping_add(1);
            let endpoint = self.endpoints[generation % self.endpoints.len()].clone();
            // Tokens are usually valid on all endpoints. If this one is rejected, `call` gets a new one.
            let token = current.connection.token.take();
            let connection =
                EtcdConnection { token, ..EtcdConnection::new(endpoint, &current.tls, self.request_time_max) };
            (current.generation, current.connection) = (generation, connection);
        }
    }
}

impl EtcdConnection {
    fn new(endpoint: Uri, tls: &ClientConfig, connect_time_max: Duration) -> Self {
        let mut http = HttpClientBuilder::http2(tls.clone(), Some(connect_time_max));
        http.options.http2_keep_alive_interval(KEEP_ALIVE_INTERVAL).http2_keep_alive_timeout(PING_TIME_MAX);
        Self { http: http.build(), endpoint, token: None, is_auth_disabled: false }
    }
}

/// Lets the generated gRPC clients use this connection.
impl Service<Request<Body>> for EtcdConnection {
    type Response = Response<Incoming>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let mut parts = self.endpoint.clone().into_parts();
        parts.path_and_query = request.uri().path_and_query().cloned();
        let uri = match Uri::from_parts(parts) {
            Ok(uri) => uri,
            Err(error) => return std::future::ready(Err(error.into())).boxed(),
        };
        *request.uri_mut() = uri;
        request.headers_mut().insert(REQUIRE_LEADER_HEADER, HeaderValue::from_static("true"));
        if let Some(token) = &self.token {
            request.headers_mut().insert(TOKEN_HEADER, token.clone());
        }
        let endpoint = self.endpoint.clone();
        let unavailable = move |error| {
            let reason =
                certificate_advice(&error, "etcd_ca", "etcd_cert").unwrap_or_else(|| format_error_chain(&error));
            Status::unavailable(format!("{}: {reason}", redact_url(&endpoint.to_string()))).into()
        };
        self.http.request(request).map_err(unavailable).boxed()
    }
}

impl From<Status> for RegistryError {
    fn from(status: Status) -> Self {
        let message = Excerpt(status.message()).to_string();
        match status.code() {
            Code::Unauthenticated | Code::PermissionDenied | Code::InvalidArgument => Self::Refused(message),
            _ => Self::Unavailable(message),
        }
    }
}

/// Runs an RPC and fails with `DeadlineExceeded` after `time_max`.
async fn with_timeout<T>(time_max: Duration, attempt: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let timed_out = || Status::deadline_exceeded(format!("no answer within {} ms", time_max.as_millis()));
    timeout(time_max, attempt).await.unwrap_or_else(|_| Err(timed_out()))
}

/// Returns whether the error may be specific to one endpoint, so that failing over could help.
fn is_endpoint_error(code: Code) -> bool {
    let cluster_wide = [
        Code::NotFound,
        Code::AlreadyExists,
        Code::InvalidArgument,
        Code::FailedPrecondition,
        Code::OutOfRange,
        Code::PermissionDenied,
        Code::Unauthenticated,
    ];
    !cluster_wide.contains(&code)
}

fn is_auth_disabled_error(status: &Status) -> bool {
    status.code() == Code::FailedPrecondition && status.message().contains("authentication is not enabled")
}

/// Returns whether a new token is needed. Tokens expire, and are invalidated by restarts and by changes to users.
fn is_stale_token_error(status: &Status) -> bool {
    let stale_token_messages = ["revision of auth store is old", "user name is empty"];
    match status.code() {
        Code::Unauthenticated => status.message().contains("invalid auth token"),
        Code::InvalidArgument => stale_token_messages.iter().any(|text| status.message().contains(text)),
        _ => false,
    }
}

/// Parses an endpoint URL: a scheme, a host and an optional port.
fn parse_endpoint(url: &str) -> Result<Uri, Error> {
    parse_base_url(url).ok_or_else(|| {
        let url = redact_url(url);
        let message = format!("{url:?} is not a valid etcd endpoint: expected a URL such as \"http://127.0.0.1:2379\"");
        Error::new(ErrorKind::Invalid, message)
    })
}

/// Returns whether any endpoint uses TLS.
fn is_https(endpoints: &[String]) -> bool {
    endpoints.iter().any(|url| url.starts_with("https:"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_a_url_without_a_path() {
        for good in ["http://127.0.0.1:2379", "https://etcd.example:2379/", "http://[::1]:2379"] {
            assert!(parse_endpoint(good).is_ok(), "{good}");
        }
        for bad in ["", "127.0.0.1:2379", "etcd", "http://", "http://a:2379/v3", "ftp://a:1"] {
            let error = parse_endpoint(bad).unwrap_err();
            assert!(error.is_invalid() && error.message().contains("such as"), "{bad}: {error}");
        }
    }
}
