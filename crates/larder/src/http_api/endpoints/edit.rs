//! The `increment` and `ttl` endpoints, which change a key in place at its owner.

use std::time::Duration;

use http::{HeaderMap, header};
use larder_core::{Group, Key};
use larder_peer::http::headers;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::json;
use tokio::time::Instant;

use super::fill;
use crate::http_api::{
    Response,
    api::{no_content, time_remaining},
    body::{BodyLimit, RequestBody, UploadLimiter},
    json::{Millis, json, parse},
    problem::{Problem, ProblemKind},
    request_headers,
};

/// The maximum request body size, ample for two numbers.
const REQUEST_LEN_MAX: usize = 4 * 1024;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct IncrementRequest {
    by: Option<i64>,
    ttl_ms: Option<Millis>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TtlRequest {
    /// Required, so that only an explicit `null` removes the expiry.
    #[serde(deserialize_with = "Option::deserialize")]
    ttl_ms: Option<Millis>,
}

/// A request to either endpoint, before its body is read.
pub(crate) struct HttpEdit {
    group: Group,
    key: Key,
    deadline: Instant,
}

impl HttpEdit {
    /// Refuses the headers of a write. They would have no effect here, and a client might rely on them.
    pub(crate) fn new(group: Group, key: Key, request: &HeaderMap) -> Result<Self, Problem> {
        let unsupported =
            [headers::IDEMPOTENCY_KEY, header::IF_MATCH, header::IF_NONE_MATCH, headers::TAGS, fill::FILL];
        if let Some(name) = unsupported.iter().find(|name| request.contains_key(*name)) {
            return Err(Problem::bad_request(format!(
                "This path does not support the header {name}: remove it, or PUT the whole value."
            )));
        }
        if request_headers::client_ttl(request, false)?.is_some() {
            return Err(Problem::bad_request("This path takes no ttl in a header: send it in the body, as ttl_ms."));
        }
        Ok(Self { group, key, deadline: Instant::now() + headers::timeout(request)? })
    }

    pub(crate) async fn increment(
        self,
        uploads: &UploadLimiter,
        body: &mut impl RequestBody,
    ) -> Result<Response, Problem> {
        let IncrementRequest { by, ttl_ms } = self.read(uploads, body, r#"{"by":1,"ttl_ms":60000}"#).await?;
        let (ttl, timeout) = (positive(ttl_ms)?, time_remaining(self.deadline));
        let value = self.group.increment(&self.key, by.unwrap_or(1), ttl, timeout).await?;
        Ok(json(&json!({ "value": value })))
    }

    pub(crate) async fn set_ttl(
        self,
        uploads: &UploadLimiter,
        body: &mut impl RequestBody,
    ) -> Result<Response, Problem> {
        let TtlRequest { ttl_ms } = self.read(uploads, body, r#"{"ttl_ms":60000} or {"ttl_ms":null}"#).await?;
        let ttl = positive(ttl_ms)?;
        match self.group.set_ttl(&self.key, ttl, time_remaining(self.deadline)).await? {
            true => Ok(no_content(None)),
            false => Err(Problem::new(ProblemKind::NotFound, "The key has no value: PUT one with Larder-Ttl-Ms.")),
        }
    }

    /// Reads a JSON object. An empty body stands for one without fields.
    async fn read<T: DeserializeOwned>(
        &self,
        uploads: &UploadLimiter,
        body: &mut impl RequestBody,
        example: &str,
    ) -> Result<T, Problem> {
        let body = uploads.read(body, BodyLimit::Fixed(REQUEST_LEN_MAX), self.deadline, async |body| Ok(body)).await?;
        parse(if body.is_empty() { b"{}" } else { &body }, example)
    }
}

fn positive(ttl_ms: Option<Millis>) -> Result<Option<Duration>, Problem> {
    match ttl_ms.map(|Millis(ttl)| ttl) {
        Some(Duration::ZERO) => Err(Problem::bad_request("ttl_ms must be at least 1: to remove the key, DELETE it.")),
        ttl => Ok(ttl),
    }
}
