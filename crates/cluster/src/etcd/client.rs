//! [`EtcdClient`]: calls etcd, at whichever of its endpoints answers.

use std::{
    error::Error as StdError,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{FutureExt, TryFutureExt, future::BoxFuture};
use http::{HeaderValue, Request, Response, Uri};
use hyper::body::Incoming;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::{self, connect::HttpConnector},
    rt::{TokioExecutor, TokioTimer},
};
use larder_core::{Error, ErrorKind};
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::time::timeout;
use tonic::{Code, Status, body::Body};
use tower_service::Service;

use super::proto::{AuthenticateRequest, auth_client::AuthClient};
use crate::registry::{RegistryError, connector, format_error_chain};

/// A connection on which nothing has been heard for so long is asked whether it still stands: a paused etcd must not hold up a
/// watch for ever. etcd ends connections that are asked again within 5 s (its `--grpc-keepalive-min-time`), by its own clock.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(6);

/// How long the answer to that may take.
const PING_TIME_MAX: Duration = Duration::from_secs(2);

/// How many times longer than another request a user's authentication may take: passwords are hashed so that it takes long.
const AUTH_TIMEOUT_FACTOR: u32 = 3;

/// The most endpoints of etcd: a cluster of it has seven members at most.
pub const ENDPOINTS_MAX: usize = 16;

/// The header in which etcd wants tokens.
const TOKEN_HEADER: &str = "token";

/// Asks for an error instead of silence from a member of etcd that has lost its leader.
const REQUIRE_LEADER_HEADER: &str = "hasleader";

/// What went wrong in making a request.
type BoxError = Box<dyn StdError + Send + Sync>;

/// Calls etcd at one endpoint at a time. One that fails is left for the next.
pub(crate) struct EtcdClient {
    endpoints: Vec<Uri>,
    tls: ClientConfig,
    user: Option<(String, String)>,
    request_time_max: Duration,
    current: Mutex<ActiveConnection>,
}

/// Where calls go.
struct ActiveConnection {
    /// Of this connection, among all that were made.
    generation: usize,
    connection: EtcdConnection,
}

/// HTTP/2 to one endpoint, with the token that is sent along. It connects, and connects again, when something is sent.
#[derive(Clone)]
pub(crate) struct EtcdConnection {
    http: legacy::Client<HttpsConnector<HttpConnector>, Body>,
    endpoint: Uri,
    token: Option<HeaderValue>,
    /// etcd said that it has no authentication switched on, and so gives no tokens.
    is_auth_disabled: bool,
}

impl EtcdClient {
    /// A client that begins with the endpoint of this number.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if there is no endpoint, or one is no URL.
    pub(crate) fn new(
        endpoints: &[String],
        first: usize,
        tls: ClientConfig,
        user: Option<(String, String)>,
        request_time_max: Duration,
    ) -> Result<Self, Error> {
        if !(1..=ENDPOINTS_MAX).contains(&endpoints.len()) {
            let message = format!("{} endpoints of etcd: expected 1 to {ENDPOINTS_MAX}", endpoints.len());
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        let endpoints = endpoints.iter().map(|url| parse_endpoint(url)).collect::<Result<Vec<_>, _>>()?;
        let connection = EtcdConnection::new(endpoints[first % endpoints.len()].clone(), &tls, request_time_max);
        let current = Mutex::new(ActiveConnection { generation: first, connection });
        Ok(Self { endpoints, tls, user, request_time_max, current })
    }

    /// Makes a call, within the time that one may take and a user's authentication before it, and once more if etcd wants another token.
    ///
    /// # Errors
    ///
    /// As etcd has it; without an answer, [`Code::Unavailable`] or [`Code::DeadlineExceeded`].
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
                Err(status) if self.user.is_some() && !was_refreshed && is_stale_token_error(&status) => {
                    self.forget_token(generation);
                    was_refreshed = true;
                }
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

    /// The connection with a token, if there is a user to have one.
    async fn with_token(&self, generation: usize, connection: EtcdConnection) -> Result<EtcdConnection, Status> {
        let Some((name, password)) = &self.user else { return Ok(connection) };
        if connection.token.is_some() || connection.is_auth_disabled {
            return Ok(connection);
        }
        let request = AuthenticateRequest { name: name.clone(), password: password.clone() };
        let token = match AuthClient::new(connection.clone()).authenticate(request).await {
            Ok(response) => {
                let token = HeaderValue::try_from(response.into_inner().token);
                Some(token.map_err(|_| Status::internal("etcd gave a token that is no header"))?)
            }
            // As etcd's own client does. Once authentication is switched on, etcd refuses calls without a token.
            Err(status) if is_auth_disabled_error(&status) => None,
            Err(status) if status.code() == Code::InvalidArgument => {
                let message = format!("etcd takes neither the user {name:?} nor its password: {}", status.message());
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

    /// Goes on to the next endpoint, unless somebody has already.
    fn fail_over(&self, generation: usize) {
        let mut current = self.current.lock();
        if current.generation == generation {
            let generation = generation.wrapping_add(1);
            let endpoint = self.endpoints[generation % self.endpoints.len()].clone();
            // Tokens are good at every endpoint, most often; if not, it is told.
            let token = current.connection.token.take();
            let connection =
                EtcdConnection { token, ..EtcdConnection::new(endpoint, &self.tls, self.request_time_max) };
            *current = ActiveConnection { generation, connection };
        }
    }
}

impl EtcdConnection {
    fn new(endpoint: Uri, tls: &ClientConfig, connect_time_max: Duration) -> Self {
        let tls = HttpsConnectorBuilder::new().with_tls_config(tls.clone()).https_or_http().enable_http2();
        let http = legacy::Client::builder(TokioExecutor::new())
            .timer(TokioTimer::new())
            .pool_timer(TokioTimer::new())
            .http2_only(true)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .http2_keep_alive_timeout(PING_TIME_MAX)
            .build(tls.wrap_connector(connector(connect_time_max)));
        Self { http, endpoint, token: None, is_auth_disabled: false }
    }
}

/// What the generated clients need of a connection.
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
        let unavailable = move |error| Status::unavailable(format!("{endpoint} {}", format_error_chain(&error))).into();
        self.http.request(request).map_err(unavailable).boxed()
    }
}

impl From<Status> for RegistryError {
    fn from(status: Status) -> Self {
        let message = status.message().to_owned();
        match status.code() {
            Code::Unauthenticated | Code::PermissionDenied | Code::InvalidArgument => Self::Refused(message),
            _ => Self::Unavailable(message),
        }
    }
}

/// The answer, if it comes within this time.
async fn with_timeout<T>(time_max: Duration, attempt: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let timed_out = || Status::deadline_exceeded(format!("no answer within {} ms", time_max.as_millis()));
    timeout(time_max, attempt).await.unwrap_or_else(|_| Err(timed_out()))
}

/// Whether a failure is the endpoint's: another may do better. What etcd as a whole says is the same everywhere.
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

/// Whether etcd has no authentication switched on.
fn is_auth_disabled_error(status: &Status) -> bool {
    status.code() == Code::FailedPrecondition && status.message().contains("authentication is not enabled")
}

/// Tokens run out, and are worth nothing after a restart or a change of users.
fn is_stale_token_error(status: &Status) -> bool {
    let stale_token_messages = ["revision of auth store is old", "user name is empty"];
    match status.code() {
        Code::Unauthenticated => status.message().contains("invalid auth token"),
        Code::InvalidArgument => stale_token_messages.iter().any(|text| status.message().contains(text)),
        _ => false,
    }
}

/// Reads an endpoint: a scheme, a host, and most often a port.
fn parse_endpoint(url: &str) -> Result<Uri, Error> {
    let uri = url.trim_end_matches('/').parse::<Uri>().ok();
    uri.filter(|uri| {
        let is_bare = uri.path_and_query().is_none_or(|path| path == "/");
        is_bare && uri.host().is_some() && matches!(uri.scheme_str(), Some("http" | "https"))
    })
    .ok_or_else(|| {
        let message = format!("{url:?} is no endpoint of etcd: expected a URL such as \"http://127.0.0.1:2379\"");
        Error::new(ErrorKind::Invalid, message)
    })
}

/// Whether any of the endpoints is to be reached by TLS.
pub(crate) fn is_https(endpoints: &[String]) -> bool {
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
