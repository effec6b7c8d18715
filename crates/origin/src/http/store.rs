//! Writes to an HTTP origin by sending PUT or DELETE to the key's URL.

use std::{
    fmt::{Arguments, Display},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::{BoxFuture, TryFutureExt, join_all};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri,
    header::{CONTENT_LENGTH, CONTENT_TYPE},
};
use http_body_util::Full;
use hyper_util::client::legacy;
use larder_core::{Change, Error, Store, Update, UpdateError, Version, internal::Applied};

use super::{HttpOrigin, drain, requested_pause, with_body};
use crate::{certificate_advice, describe_unreached, root_cause};

/// Carries the write's version, so that the origin can reject writes older than its current value. In a
/// rejection, it carries the origin's version.
const LARDER_VERSION: HeaderName = HeaderName::from_static("larder-version");

/// Lets the origin distinguish a retry from a new write (draft-ietf-httpapi-idempotency-key-header).
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// Why a write is sent, which decides what a 409 or 412 means.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteKind {
    /// The client is still waiting, and is told of a conflict.
    Through,
    /// The client was told of success, and a conflict discards the write.
    Flush,
}

impl Store for HttpOrigin {
    fn update(&self, update: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(self.write(update, WriteKind::Through))
    }

    fn flush_and_confirm(&self, updates: Vec<Update>) -> BoxFuture<'_, Vec<Result<Applied, UpdateError>>> {
        let flush = |update| self.write(update, WriteKind::Flush).map_ok(|()| Applied::Confirmed);
        Box::pin(join_all(updates.into_iter().map(flush)))
    }

    fn reads_back(&self) -> bool {
        self.reads_back
    }
}

impl HttpOrigin {
    async fn write(&self, update: Update, kind: WriteKind) -> Result<(), UpdateError> {
        let version = update.version;
        let is_delete = update.change == Change::Delete;
        let url = if is_delete { self.url.for_delete(&update.key) } else { self.url.for_key(&update.key) };
        let url = url.map_err(|error| UpdateError::Refused(error.into()))?;
        let request = self
            .build_write_request(url, update)
            .map_err(|reason| self.refused_error(format_args!("can't be sent this request: {reason}")))?;
        // The client retries only if the connection closed before any byte of the request was written. Otherwise a
        // delayed duplicate could overwrite a newer write.
        let response = self.client.request(request).await.map_err(|error| self.no_response_error(&error))?;
        let status = response.status();
        // Ordinary APIs also answer 409, for example to a duplicate email. A flush is therefore discarded only if the
        // origin shows that it has this write or a later one.
        let is_superseded = version_in(response.headers()).is_some_and(|stored| stored >= version);
        let may_conflict = kind == WriteKind::Through || is_superseded;
        let pause = requested_pause(status, response.headers());
        let text = drain(response.into_body()).await;
        let refusal =
            || with_body(self.origin_error(format_args!("refused the change with {status}: see its log")), &text);
        if status.is_success() || is_delete && matches!(status, StatusCode::NOT_FOUND | StatusCode::GONE) {
            return Ok(());
        }
        if let Some(pause) = pause {
            let error = self.origin_error(format_args!("answered {status} and asks for a pause: see its log"));
            return Err(failed_with_pause(error, status, pause));
        }
        match status {
            StatusCode::CONFLICT | StatusCode::PRECONDITION_FAILED if may_conflict => Err(UpdateError::Conflict),
            // The server timed out, but it may have received the whole request.
            StatusCode::REQUEST_TIMEOUT => {
                Err(self.unknown_outcome_error(format_args!("answered {status}: see its log")))
            }
            // These statuses are about credentials or timing, so the write may succeed later. Many servers return 403
            // for an expired token, and firewalls return it for anything they block.
            StatusCode::UNAUTHORIZED
            | StatusCode::FORBIDDEN
            | StatusCode::PROXY_AUTHENTICATION_REQUIRED
            | StatusCode::LOCKED
            | StatusCode::TOO_EARLY
            | StatusCode::TOO_MANY_REQUESTS => {
                let detail = format_args!("did not accept the change ({status}): see its log");
                Err(UpdateError::unreached(format_args!("the origin {} {detail}", self.url)))
            }
            // A route may be missing during a deploy, and a parent may not have been written yet.
            StatusCode::NOT_FOUND
            | StatusCode::METHOD_NOT_ALLOWED
            | StatusCode::MISDIRECTED_REQUEST
            | StatusCode::FAILED_DEPENDENCY => Err(UpdateError::premature(refusal())),
            status if status.is_client_error() => Err(UpdateError::Refused(refusal().into())),
            // A redirect, especially 303, may mean that the write was applied.
            status if status.is_redirection() => Err(self.unknown_outcome_error(format_args!(
                "answered {status}; redirects are not followed: set url to the redirect's target"
            ))),
            status => Err(self.unknown_outcome_error(format_args!("answered {status}: see its log"))),
        }
    }

    fn build_write_request(&self, url: Uri, update: Update) -> Result<Request<Full<Bytes>>, http::Error> {
        let version = update.version.to_string();
        let idempotency_key = update.idempotency_key.as_deref().unwrap_or(&version);
        let mut request = Request::new(Full::default());
        *request.uri_mut() = url;
        let headers = request.headers_mut();
        *headers = self.request_headers();
        headers.insert(IDEMPOTENCY_KEY, HeaderValue::from_bytes(idempotency_key.as_bytes())?);
        headers.insert(LARDER_VERSION, HeaderValue::try_from(version)?);
        match update.change {
            Change::Delete => *request.method_mut() = Method::DELETE,
            Change::Put(value) => {
                if let Some(content_type) = value.content_type() {
                    headers.insert(CONTENT_TYPE, HeaderValue::from_bytes(content_type.as_bytes())?);
                }
                // Set explicitly, because hyper omits the length of an empty body.
                headers.insert(CONTENT_LENGTH, value.len().into());
                *request.method_mut() = Method::PUT;
                *request.body_mut() = Full::new(value.into_bytes());
            }
        }
        Ok(request)
    }

    /// Converts the error of a request that got no response.
    fn no_response_error(&self, error: &legacy::Error) -> UpdateError {
        let cause = root_cause(error);
        if error.is_connect() {
            let detail = describe_unreached(error);
            return UpdateError::unreached(format_args!("the origin {} {detail}", self.url));
        }
        let advice = certificate_advice(error).unwrap_or_else(|| "see its log".to_owned());
        self.unknown_outcome_error(format_args!(
            "did not respond, so the outcome of the write is unknown ({cause}): {advice}"
        ))
    }

    fn refused_error(&self, detail: impl Display) -> UpdateError {
        UpdateError::refused(format_args!("the origin {} {detail}", self.url))
    }

    fn unknown_outcome_error(&self, detail: Arguments<'_>) -> UpdateError {
        UpdateError::unknown(format_args!("the origin {} {detail}", self.url))
    }
}

/// Returns the error of a write whose response has a `Retry-After`. That header makes any refusal a temporary one.
pub(crate) fn failed_with_pause(error: Error, status: StatusCode, pause: Duration) -> UpdateError {
    let error = error.leave_origin_alone(pause).into();
    let may_be_applied = status.is_server_error() || status == StatusCode::REQUEST_TIMEOUT;
    if may_be_applied { UpdateError::Unknown(error) } else { UpdateError::Unreached(error) }
}

fn version_in(headers: &HeaderMap) -> Option<Version> {
    headers.get(LARDER_VERSION)?.to_str().ok()?.parse().ok()
}
