//! [`OtlpClient`]: posts one batch of spans and interprets the receiver's response.

use std::{
    error::Error,
    time::{Duration, UNIX_EPOCH},
};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full, Limited};
use larder::setup::{Clock, SystemClock};
use larder_core::Excerpt;
use larder_net::{
    causes::{certificate_advice, root_cause},
    client::{HttpClient, HttpClientBuilder, RenewedPool},
    headers::retry_after,
    tls::{Roots, client_config},
};
use tokio::time::timeout;

use super::{
    messages,
    variables::{OtelVariables, with_traces_path},
};
use crate::config::{Settings, TracingConfig};

/// The receiver's addresses share this time, so that a silent one does not fail an export.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(5);

/// The time limit of one request, OTLP's default.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);

/// The most bytes of a response that are read. It holds at most a count and a sentence.
const RESPONSE_LEN_MAX: usize = 64 << 10;

pub(crate) struct OtlpClient {
    pool: RenewedPool<HttpClient<Full<Bytes>>>,
    url: Uri,
    headers: HeaderMap,
}

/// Why spans did not reach the receiver.
pub(super) enum ExportError {
    /// The same request may succeed later.
    Unavailable {
        reason: String,
        retry_after: Option<Duration>,
    },
    Rejected(String),
    /// The receiver took all but this many spans.
    PartlyRejected {
        spans: u64,
        reason: String,
    },
}

impl OtlpClient {
    /// Like [`new`](Self::new), but variables alone neither start an export nor stop a node from starting.
    pub(crate) fn of_daemon(daemon: &Settings) -> Result<Option<Self>, String> {
        let config = &daemon.tracing;
        if !daemon.is_given("tracing") {
            return Ok(None);
        }
        match Self::new(config) {
            Err(error) if config.endpoint.is_none() => {
                tracing::warn!("no traces are exported: {error}");
                Ok(None)
            }
            client => client,
        }
    }

    /// Creates a client without connecting. Returns `None` if neither `config` nor a variable has an endpoint.
    pub(crate) fn new(config: &TracingConfig) -> Result<Option<Self>, String> {
        let variables = OtelVariables::of_process();
        let parse = |text: &str| text.parse::<Uri>().map_err(|error| format!("tracing.endpoint: {error}"));
        let url = match &config.endpoint {
            Some(endpoint) if parse(endpoint)?.path() == "/" => Some(with_traces_path(endpoint)),
            endpoint => endpoint.clone().or_else(|| variables.url()),
        };
        let Some(url) = url.as_deref().map(parse).transpose()? else { return Ok(None) };
        let mut headers = HeaderMap::new();
        headers.insert(header::USER_AGENT, HeaderValue::from_static(concat!("larder/", env!("CARGO_PKG_VERSION"))));
        headers.extend(variables.headers(&url));
        for (name, value) in &config.headers {
            let invalid = |error: &dyn Error| format!("tracing.headers.{name}: {error}");
            let mut value = HeaderValue::from_bytes(value.reveal().as_bytes()).map_err(|error| invalid(&error))?;
            value.set_sensitive(true);
            headers.insert(HeaderName::from_bytes(name.as_bytes()).map_err(|error| invalid(&error))?, value);
        }
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf"));
        let default_roots = if url.scheme_str() == Some("https") { Roots::System } else { Roots::Empty };
        let roots = config.ca_file.as_deref().map_or(default_roots, Roots::UsableInFile);
        let tls = client_config(roots, None).map_err(|error| format!("tracing.ca_file: {error}"))?;
        let builder = HttpClientBuilder::http1(tls, Some(CONNECT_TIME_MAX));
        Ok(Some(Self { pool: RenewedPool::new(move || builder.build()), url, headers }))
    }

    pub(super) async fn send(&self, body: Bytes) -> Result<(), ExportError> {
        let mut request = Request::new(Full::new(body));
        (*request.method_mut(), *request.uri_mut()) = (Method::POST, self.url.clone());
        *request.headers_mut() = self.headers.clone();
        let exchange = async {
            let (head, body) = self.pool.with(|pool| pool.request(request)).await?.into_parts();
            // The status decides. A body that can't be read only withholds details.
            let body = Limited::new(body, RESPONSE_LEN_MAX).collect().await.map(|body| body.to_bytes());
            Ok::<_, hyper_util::client::legacy::Error>((head, body.unwrap_or_default()))
        };
        let unavailable = |reason: String| ExportError::Unavailable { reason, retry_after: None };
        let (head, body) = timeout(REQUEST_TIME_MAX, exchange)
            .await
            .map_err(|_| unavailable("the receiver did not answer in time".to_owned()))?
            .map_err(|error| {
                let advice = certificate_advice(&error, "tracing.ca_file", "its settings");
                let cause = advice.unwrap_or_else(|| root_cause(&error).to_string());
                unavailable(format!("the receiver can't be reached: {cause}"))
            })?;
        let reason = format!("the receiver answered {}", head.status);
        match head.status {
            status if status.is_success() => match messages::decode_rejection(body) {
                None => Ok(()),
                Some((spans, message)) => {
                    let reason = format!("the receiver rejected some: {}", Excerpt(&message));
                    Err(ExportError::PartlyRejected { spans, reason })
                }
            },
            // OTLP allows a retry after exactly these statuses.
            StatusCode::TOO_MANY_REQUESTS
            | StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT => {
                let now = UNIX_EPOCH + Duration::from_millis(SystemClock.wall_ms());
                Err(ExportError::Unavailable { reason, retry_after: retry_after(&head.headers, Some(now)) })
            }
            _ => Err(ExportError::Rejected(reason)),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn retry_after_may_be_a_date_on_the_receivers_clock() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let config = format!("tracing.endpoint = 'http://{}'", listener.local_addr().unwrap());
        let dates = [("date", "Sun, 06 Nov 1994 08:49:30 GMT"), ("retry-after", "Sun, 06 Nov 1994 08:49:37 GMT")];
        let receiver = axum::Router::new().fallback(async move || (StatusCode::TOO_MANY_REQUESTS, dates));
        tokio::spawn(axum::serve(listener, receiver).into_future());
        let client = OtlpClient::of_daemon(&Settings::parse(&config, &[]).unwrap()).unwrap().unwrap();
        let Err(ExportError::Unavailable { retry_after, .. }) = client.send(Bytes::new()).await else { panic!() };
        assert_eq!(retry_after, Some(Duration::from_secs(7)));
    }
}
