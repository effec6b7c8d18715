//! Builds the responses that the layer sends without the handler: hits (including 304 and range responses) and errors.

use std::fmt::{Display, Write};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, header, request::Parts};
use http_body::Body;

use super::{CacheBody, entry::StoredResponse, rules};
use crate::range;

/// The headers that describe a body, which a 304 does not have.
const BODY_HEADERS: [HeaderName; 4] =
    [header::CONTENT_LENGTH, header::CONTENT_TYPE, header::CONTENT_ENCODING, header::CONTENT_LANGUAGE];

/// Answers `request` with a stored response, which may be stale.
pub(super) fn hit<B>(stored: StoredResponse, request: &Parts, now_ms: u64) -> Response<CacheBody<B>>
where
    B: Body<Data = Bytes>,
{
    let StoredResponse { freshness, status, mut headers, mut body, .. } = stored;
    let is_head = request.method == Method::HEAD;
    headers.insert(header::AGE, freshness.age(now_ms).as_secs().into());
    let mut response = Response::new(CacheBody::whole(Bytes::new()));
    (*response.status_mut(), *response.headers_mut()) = (status, headers);
    if !apply_conditions(&mut response, &request.headers) && status != StatusCode::NO_CONTENT {
        if status == StatusCode::OK && !is_head {
            apply_range(&mut response, &mut body, &request.headers);
        }
        response.headers_mut().insert(header::CONTENT_LENGTH, body.len().into());
        if !is_head {
            *response.body_mut() = CacheBody::whole(body);
        }
    }
    if freshness.is_fresh(now_ms) {
        with_status(response, format_args!("hit; ttl={}", freshness.ttl(now_ms).as_secs()))
    } else {
        let seconds = now_ms.saturating_sub(freshness.expires_ms) / 1_000 + 1;
        with_status(response, format_args!("hit; ttl=-{seconds}; detail=stale"))
    }
}

/// Turns a response into a 304 if the client already has it, and returns whether it did.
pub(super) fn apply_conditions<B>(response: &mut Response<CacheBody<B>>, request: &HeaderMap) -> bool
where
    B: Body<Data = Bytes>,
{
    let is_not_modified = rules::is_not_modified(request, response.status(), response.headers());
    if is_not_modified {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        *response.body_mut() = CacheBody::whole(Bytes::new());
        for name in BODY_HEADERS {
            response.headers_mut().remove(name);
        }
    }
    is_not_modified
}

/// Cuts `body` to the range that the client asks for, if any.
fn apply_range<B>(response: &mut Response<B>, body: &mut Bytes, request: &HeaderMap) {
    let Some(part) =
        range::requested(request, body.len(), |validator| rules::is_current(validator, response.headers()))
    else {
        return;
    };
    let (status, range) = if part.is_empty() {
        // Without the page's lifetime, no other cache keeps the error.
        response.headers_mut().clear();
        (StatusCode::RANGE_NOT_SATISFIABLE, format!("bytes */{}", body.len()))
    } else {
        (StatusCode::PARTIAL_CONTENT, format!("bytes {}-{}/{}", part.start, part.end - 1, body.len()))
    };
    *response.status_mut() = status;
    response.headers_mut().extend(HeaderValue::try_from(range).map(|range| (header::CONTENT_RANGE, range)));
    *body = body.slice(part);
}

/// Makes a response to a request without its `Range: bytes=0-` look like one to the request that the client has sent.
pub(super) fn apply_whole_range<B>(response: &mut Response<B>, request: &HeaderMap) {
    let header = |name| response.headers().get(name).and_then(|value: &HeaderValue| value.to_str().ok());
    let len = header(header::CONTENT_LENGTH).and_then(|len| len.parse::<u64>().ok());
    let has_ranges = response.status() == StatusCode::OK && header(header::ACCEPT_RANGES) == Some("bytes");
    if let Some(len @ 1..) = len.filter(|_| has_ranges && request.contains_key(header::RANGE)) {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        let range = HeaderValue::try_from(format!("bytes 0-{}/{len}", len - 1));
        response.headers_mut().extend(range.map(|range| (header::CONTENT_RANGE, range)));
    }
}

/// Answers a request with `only-if-cached` that the cache cannot satisfy.
pub(super) fn not_cached<B: Body<Data = Bytes>>() -> Response<CacheBody<B>> {
    let mut response = Response::new(CacheBody::whole(Bytes::new()));
    *response.status_mut() = StatusCode::GATEWAY_TIMEOUT;
    with_status(response, "detail=only-if-cached")
}

/// Answers a request that has waited while the handler failed other requests for its page.
pub(super) fn held_back<B: Body<Data = Bytes>>() -> Response<CacheBody<B>> {
    let mut response = Response::new(CacheBody::whole("The server is failing. Try again in a moment.\n".into()));
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    let headers =
        [(header::CONTENT_TYPE, "text/plain"), (header::CACHE_CONTROL, "no-store"), (header::RETRY_AFTER, "1")];
    response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
    with_status(response, "detail=held-back")
}

/// Appends this cache's member to `Cache-Status` (RFC 9211).
pub(super) fn with_status<B>(mut response: Response<B>, parameters: impl Display) -> Response<B> {
    let mut member = String::with_capacity(48);
    if write!(member, "larder; {parameters}").is_ok()
        && let Ok(member) = HeaderValue::from_str(&member)
    {
        response.headers_mut().append(header::CACHE_STATUS, member);
    }
    response
}
