//! Builds the responses that the layer sends without the handler: hits (including 304 and range responses) and errors.

use std::{
    fmt::{Display, Write},
    mem,
    ops::Range,
};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, header, request::Parts};
use http_body::Body;

use super::{
    CacheBody, CacheLayer, compression,
    entry::{BodyCoding, StoredResponse},
    rules,
    variants::accepts,
};
use crate::range;

/// The headers that describe a body, which a 304 does not have.
const BODY_HEADERS: [HeaderName; 4] =
    [header::CONTENT_LENGTH, header::CONTENT_TYPE, header::CONTENT_ENCODING, header::CONTENT_LANGUAGE];

/// The answer to a request for a whole response, before its body is read.
pub(super) struct ReplyHead<B: Body> {
    response: Response<CacheBody<B>>,
    /// The bytes of the body that the client gets.
    pub(super) part: Range<usize>,
    /// If the stored body has to be decompressed first, its length afterwards.
    pub(super) decompressed_len: Option<usize>,
}

impl<B: Body<Data = Bytes>> ReplyHead<B> {
    /// Applies the request's conditions, range and encodings to a response whose stored body has `stored_len` bytes.
    pub(super) fn new(cache: &CacheLayer, stored: StoredResponse, stored_len: usize, request: &Parts) -> Self {
        let mut response = Response::new(CacheBody::whole(Bytes::new()));
        *response.status_mut() = stored.status;
        *response.headers_mut() = stored.headers;
        if stored.coding != BodyCoding::AsSent {
            compression::vary_by_encoding(response.headers_mut());
        }
        let mut decompressed_len = None;
        if let BodyCoding::SentAsGzip { plain_len } = stored.coding
            && !accepts(&request.headers, b"gzip")
        {
            compression::describe_as_plain(response.headers_mut());
            decompressed_len = Some(plain_len);
        }
        let is_not_modified = apply_conditions(&mut response, &request.headers);
        if is_not_modified || stored.status == StatusCode::NO_CONTENT {
            return Self { response, part: 0..0, decompressed_len: None };
        }
        if let BodyCoding::Gzip { plain_len } = stored.coding {
            if cache.sends_gzip(&request.headers) {
                compression::describe_as_gzip(response.headers_mut());
            } else {
                decompressed_len = Some(plain_len);
            }
        }
        let len = decompressed_len.unwrap_or(stored_len);
        let is_head = request.method == Method::HEAD;
        let has_ranges = stored.status == StatusCode::OK && !is_head;
        let part = if has_ranges { apply_range(&mut response, len, stored.coding, &request.headers) } else { 0..len };
        response.headers_mut().insert(header::CONTENT_LENGTH, number_value(part.len() as u64));
        if is_head || part.is_empty() {
            return Self { response, part: 0..0, decompressed_len: None };
        }
        Self { response, part, decompressed_len }
    }

    /// Like [`new`](Self::new), for a response from the cache, which may be stale.
    pub(super) fn of_hit(
        cache: &CacheLayer,
        mut stored: StoredResponse,
        stored_len: usize,
        request: &Parts,
        now_ms: u64,
    ) -> Self {
        let freshness = stored.freshness;
        stored.headers.insert(header::AGE, number_value(freshness.age(now_ms).as_secs()));
        let mut head = Self::new(cache, stored, stored_len, request);
        if freshness.is_fresh(now_ms) {
            add_hit_status(head.response.headers_mut(), freshness.ttl(now_ms).as_secs());
        } else {
            let seconds = now_ms.saturating_sub(freshness.expires_ms) / 1_000 + 1;
            head.response = with_status(head.response, format_args!("hit; ttl=-{seconds}; detail=stale"));
        }
        head
    }

    /// Completes the response from the whole stored body.
    pub(super) async fn with_body(self, cache: &CacheLayer, mut body: Bytes) -> Response<CacheBody<B>> {
        if let Some(len) = self.decompressed_len {
            let Some(plain) = Box::pin(cache.decompress(body, len)).await else { return held_back() };
            body = plain;
        }
        let part = match self.part.len() {
            len if len == body.len() => body,
            // A slow client of a small part must not keep the whole body in memory.
            len if len < body.len() / 2 => Bytes::copy_from_slice(&body[self.part.clone()]),
            _ => body.slice(self.part.clone()),
        };
        self.with_part(part)
    }

    /// Completes the response with the bytes of its [`part`](Self::part).
    pub(super) fn with_part(mut self, part: Bytes) -> Response<CacheBody<B>> {
        *self.response.body_mut() = CacheBody::whole(part);
        self.response
    }
}

/// Answers `request` with a stored response, which may be stale.
pub(super) fn hit<B: Body<Data = Bytes>>(
    cache: &CacheLayer,
    mut stored: StoredResponse,
    request: &Parts,
    now_ms: u64,
) -> impl Future<Output = Response<CacheBody<B>>> {
    let body = mem::take(&mut stored.body);
    ReplyHead::of_hit(cache, stored, body.len(), request, now_ms).with_body(cache, body)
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
        if compression::has_gzip_tag(request) {
            compression::tag_as_gzip(response.headers_mut());
        }
    }
    is_not_modified
}

/// Returns the part of a body of `len` bytes that the client asks for, and says so in the response.
fn apply_range<B>(response: &mut Response<B>, len: usize, coding: BodyCoding, request: &HeaderMap) -> Range<usize> {
    let is_current = |validator: &HeaderValue| rules::is_current(validator, response.headers(), coding);
    let Some(part) = range::requested(request, len, is_current) else { return 0..len };
    if part.is_empty() {
        // Without the page's lifetime, no other cache keeps the error.
        response.headers_mut().clear();
        set_range(response, StatusCode::RANGE_NOT_SATISFIABLE, format!("bytes */{len}"));
    } else {
        set_range(response, StatusCode::PARTIAL_CONTENT, format!("bytes {}-{}/{len}", part.start, part.end - 1));
    }
    part
}

/// Turns a whole response into a 206 if the client has sent `Range: bytes=0-`, which the handler did not get.
pub(super) fn apply_whole_range<B>(response: &mut Response<B>, request: &HeaderMap) {
    let header = |name| response.headers().get(name).and_then(|value: &HeaderValue| value.to_str().ok());
    let len = header(header::CONTENT_LENGTH).and_then(|len| len.parse::<u64>().ok());
    let has_ranges = response.status() == StatusCode::OK && header(header::ACCEPT_RANGES) == Some("bytes");
    if has_ranges
        && request.contains_key(header::RANGE)
        && let Some(len @ 1..) = len
    {
        set_range(response, StatusCode::PARTIAL_CONTENT, format!("bytes 0-{}/{len}", len - 1));
    }
}

fn set_range<B>(response: &mut Response<B>, status: StatusCode, range: String) {
    *response.status_mut() = status;
    if let Ok(range) = HeaderValue::try_from(range) {
        response.headers_mut().insert(header::CONTENT_RANGE, range);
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
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    with_status(response, "detail=held-back")
}

/// Formats a number with one allocation, where `HeaderValue::from` needs two.
fn number_value(number: u64) -> HeaderValue {
    HeaderValue::from_bytes(itoa::Buffer::new().format(number).as_bytes()).unwrap_or_else(|_| number.into())
}

/// Like [`with_status`] for a fresh hit, without the cost of `std::fmt`.
fn add_hit_status(response: &mut HeaderMap, ttl_seconds: u64) {
    let member = ["larder; hit; ttl=", itoa::Buffer::new().format(ttl_seconds)].concat();
    if let Ok(member) = HeaderValue::try_from(member) {
        response.append(header::CACHE_STATUS, member);
    }
}

/// Appends this cache's member to `Cache-Status` (RFC 9211).
pub(super) fn with_status<B>(mut response: Response<B>, parameters: impl Display) -> Response<B> {
    let mut member = String::with_capacity(48);
    if write!(member, "larder; {parameters}").is_ok()
        && let Ok(member) = HeaderValue::from_bytes(member.as_bytes())
    {
        response.headers_mut().append(header::CACHE_STATUS, member);
    }
    response
}
