//! [`OtlpClient`]: posts one batch of spans and interprets the receiver's response.

use std::{error::Error, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full, Limited};
use larder_core::Excerpt;
use larder_net::{
    causes::root_cause,
    client::{HttpClient, HttpClientBuilder},
    tls::{Roots, client_config},
};
use tokio::time::timeout;

use super::messages;
use crate::config::TracingConfig;

/// The time limit of one request, OTLP's default.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);

/// The most bytes of a response that are read. It holds at most a count and a sentence.
const RESPONSE_LEN_MAX: usize = 64 << 10;

pub(crate) struct OtlpClient {
    client: HttpClient<Full<Bytes>>,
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
    /// Creates a client without connecting. Returns `None` if `config` has no endpoint.
    pub(crate) fn new(config: &TracingConfig) -> Result<Option<Self>, String> {
        let Some(endpoint) = &config.endpoint else { return Ok(None) };
        let parse = |text: &str| text.parse::<Uri>().map_err(|error| format!("tracing.endpoint: {error}"));
        let mut url = parse(endpoint)?;
        if url.path() == "/" && url.query().is_none() {
            url = parse(&format!("{}/v1/traces", endpoint.trim_end_matches('/')))?;
        }
        let mut headers = HeaderMap::new();
        headers.insert(header::USER_AGENT, HeaderValue::from_static(concat!("larder/", env!("CARGO_PKG_VERSION"))));
        for (name, value) in &config.headers {
            let invalid = |error: &dyn Error| format!("tracing.headers.{name}: {error}");
            let mut value = HeaderValue::from_str(value.reveal()).map_err(|error| invalid(&error))?;
            value.set_sensitive(true);
            headers.insert(HeaderName::from_bytes(name.as_bytes()).map_err(|error| invalid(&error))?, value);
        }
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf"));
        let default_roots = if url.scheme_str() == Some("https") { Roots::System } else { Roots::Empty };
        let roots = config.ca_file.as_deref().map_or(default_roots, Roots::UsableInFile);
        let tls = client_config(roots, None).map_err(|error| format!("tracing.ca_file: {error}"))?;
        Ok(Some(Self { client: HttpClientBuilder::http1(tls, None).build(), url, headers }))
    }

    pub(super) async fn send(&self, body: Bytes) -> Result<(), ExportError> {
        let mut request = Request::new(Full::new(body));
        (*request.method_mut(), *request.uri_mut()) = (Method::POST, self.url.clone());
        *request.headers_mut() = self.headers.clone();
        let exchange = async {
            let (head, body) = self.client.request(request).await?.into_parts();
            // The status decides. A body that can't be read only withholds details.
            let body = Limited::new(body, RESPONSE_LEN_MAX).collect().await.map(|body| body.to_bytes());
            Ok::<_, hyper_util::client::legacy::Error>((head, body.unwrap_or_default()))
        };
        let unavailable = |reason: String| ExportError::Unavailable { reason, retry_after: None };
        let (head, body) = timeout(REQUEST_TIME_MAX, exchange)
            .await
            .map_err(|_| unavailable("the receiver did not answer in time".to_owned()))?
            .map_err(|error| unavailable(format!("the receiver can't be reached: {}", root_cause(&error))))?;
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
                let seconds = head.headers.get(header::RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
                Err(ExportError::Unavailable { reason, retry_after: seconds.map(Duration::from_secs) })
            }
            _ => Err(ExportError::Rejected(reason)),
        }
    }
}
