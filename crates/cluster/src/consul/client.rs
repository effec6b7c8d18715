//! A minimal HTTP client for the Consul agent API.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use larder_core::{Error, ErrorKind, Excerpt};
use larder_net::{
    causes::{certificate_advice, format_error_chain},
    client::{HttpClient, HttpClientBuilder},
};
use parking_lot::Mutex;
use rustls::ClientConfig;
use serde_json::Value;
use tokio::time::timeout;

use super::{ConsulScope, encode_segment};
use crate::{
    ConsulConfig,
    registry::{RegistryError, parse_base_url, redact_url},
    tls::tls_config,
};

/// The maximum response size in bytes. Fits the health of 4,096 instances with the longest names and zones.
const RESPONSE_LEN_MAX: usize = 32 << 20;

/// How many bytes of an error response to quote in the error message.
const ERROR_EXCERPT_LEN_MAX: usize = 300;

/// How long to keep an idle connection. Longer than the polling interval, so reads reuse the connection.
const IDLE_TIME_MAX: Duration = Duration::from_secs(5);

/// Consul adds up to 1/16 of a blocking query's wait time as jitter.
const WAIT_JITTER_DIVISOR: u32 = 16;

const TOKEN_HEADER: &str = "x-consul-token";

/// Carries the Consul index that a response reflects.
const INDEX_HEADER: &str = "x-consul-index";

/// Reports whether ACLs filtered the results. Older Consul versions do not send it.
const FILTERED_HEADER: &str = "x-consul-results-filtered-by-acls";

/// An HTTP client for one Consul agent.
pub(crate) struct ConsulClient {
    access: Mutex<AgentAccess>,
    url: String,
    pub(super) request_time_max: Duration,
    /// The datacenter, partition and namespace query parameters added to every request.
    scope: String,
}

/// The connections and the token, which are replaced together.
#[derive(Clone)]
struct AgentAccess {
    http: HttpClient<Full<Bytes>>,
    token: Option<HeaderValue>,
}

impl AgentAccess {
    fn new(token: Option<&str>, tls: ClientConfig, connect_time_max: Duration) -> Result<Self, Error> {
        let mut token = token
            .map(|token| HeaderValue::from_bytes(token.as_bytes()))
            .transpose()
            .map_err(|_| Error::new(ErrorKind::Invalid, "the Consul token contains invalid characters"))?;
        token.iter_mut().for_each(|token| token.set_sensitive(true));
        let mut http = HttpClientBuilder::http1(tls, Some(connect_time_max));
        http.options.pool_idle_timeout(IDLE_TIME_MAX);
        Ok(Self { http: http.build(), token })
    }
}

/// A fully buffered response from the agent.
#[derive(Debug)]
pub(crate) struct ConsulResponse {
    pub(crate) status: StatusCode,
    /// The Consul index, or 0 if the response has none.
    pub(crate) index: u64,
    /// Whether Consul omitted results that the token may not read.
    pub(crate) is_filtered: bool,
    pub(crate) body: Bytes,
}

impl ConsulClient {
    /// # Errors
    ///
    /// Returns [`ErrorKind::Invalid`] if the URL, the token or a TLS file is invalid.
    pub(crate) fn new(config: &ConsulConfig, scope: &ConsulScope, request_time_max: Duration) -> Result<Self, Error> {
        let ConsulConfig { url, token, tls, .. } = config;
        let tls = tls_config(url.starts_with("https:"), tls)?;
        if parse_base_url(url).is_none() {
            let url = redact_url(url);
            let message =
                format!("{url:?} is not a valid Consul agent URL: expected a URL such as \"http://127.0.0.1:8500\"");
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        let access = Mutex::new(AgentAccess::new(token.as_deref(), tls, request_time_max)?);
        let ConsulScope { datacenter, partition, namespace } = scope;
        let parameters = [("dc", datacenter), ("partition", partition), ("ns", namespace)];
        let scope =
            parameters.iter().filter_map(|(name, value)| Some(format!("{name}={}", encode_segment(value.as_deref()?))));
        let url = url.trim_end_matches('/').to_owned();
        Ok(Self { access, url, request_time_max, scope: scope.collect::<Vec<_>>().join("&") })
    }

    /// Makes later requests on new connections, with the token and the TLS files of `config`.
    pub(crate) fn set_credentials(&self, config: &ConsulConfig) -> Result<(), Error> {
        let tls = tls_config(self.url.starts_with("https:"), &config.tls)?;
        *self.access.lock() = AgentAccess::new(config.token.as_deref(), tls, self.request_time_max)?;
        Ok(())
    }

    pub(crate) async fn get(&self, path: &str) -> Result<ConsulResponse, RegistryError> {
        self.request(Method::GET, path, None, self.request_time_max).await
    }

    /// Sends a blocking query, whose `path` tells Consul to respond after `wait` at the latest.
    pub(crate) async fn get_blocking(&self, path: &str, wait: Duration) -> Result<ConsulResponse, RegistryError> {
        self.request(Method::GET, path, None, wait + wait / WAIT_JITTER_DIVISOR + self.request_time_max).await
    }

    pub(crate) async fn put(&self, path: &str, body: Option<Value>) -> Result<ConsulResponse, RegistryError> {
        self.request(Method::PUT, path, body.map(|body| body.to_string().into_bytes()), self.request_time_max).await
    }

    /// Sends a request and waits up to `time_max` for the complete response.
    async fn request(
        &self,
        method: Method,
        path: &str,
        body: Option<Vec<u8>>,
        time_max: Duration,
    ) -> Result<ConsulResponse, RegistryError> {
        let unavailable = |reason: String| RegistryError::Unavailable(format!("{} {reason}", redact_url(&self.url)));
        let separator = match () {
            () if self.scope.is_empty() => "",
            () if path.contains('?') => "&",
            () => "?",
        };
        let uri = format!("{}{path}{separator}{}", self.url, self.scope);
        let mut request = Request::builder().method(method).uri(uri);
        let AgentAccess { http, token } = self.access.lock().clone();
        if let Some(token) = token {
            request = request.header(TOKEN_HEADER, token);
        }
        let request =
            request.body(Full::from(body.unwrap_or_default())).map_err(|error| unavailable(error.to_string()))?;
        let exchange = async {
            let response = http.request(request).await.map_err(|error| {
                let advice = certificate_advice(&error, "consul_ca", "consul_cert");
                unavailable(advice.map_or_else(|| format_error_chain(&error), |it| format!("can't be reached: {it}")))
            })?;
            let index = response.headers().get(INDEX_HEADER).and_then(|index| index.to_str().ok()?.parse().ok());
            let is_filtered = response.headers().get(FILTERED_HEADER).is_some_and(|value| value == "true");
            let (parts, body) = response.into_parts();
            let body = Limited::new(body, RESPONSE_LEN_MAX).collect().await;
            let body = body.map_err(|error| unavailable(format_error_chain(&*error)))?.to_bytes();
            Ok(ConsulResponse { status: parts.status, index: index.unwrap_or_default(), is_filtered, body })
        };
        timeout(time_max, exchange)
            .await
            .unwrap_or_else(|_| Err(unavailable(format!("did not respond within {} ms", time_max.as_millis()))))
    }
}

impl ConsulResponse {
    /// Converts a non-2xx response into an error.
    pub(crate) fn error_for_status(self) -> Result<Self, RegistryError> {
        if self.status.is_success() {
            return Ok(self);
        }
        let excerpt = String::from_utf8_lossy(&self.body[..self.body.len().min(ERROR_EXCERPT_LEN_MAX)]);
        let message = format!("Consul returned {}: {}", self.status, Excerpt(excerpt.trim()));
        Err(match self.status {
            StatusCode::FORBIDDEN | StatusCode::UNAUTHORIZED | StatusCode::BAD_REQUEST => {
                RegistryError::Refused(message)
            }
            _ => RegistryError::Unavailable(message),
        })
    }

    /// Returns whether the body is an empty JSON array.
    pub(crate) fn is_empty_list(&self) -> bool {
        self.body.trim_ascii() == b"[]"
    }

    /// Returns whether this is an error response whose body contains the given text.
    pub(crate) fn is_error_containing(&self, text: &str) -> bool {
        !self.status.is_success() && self.body.windows(text.len()).any(|window| window == text.as_bytes())
    }
}
