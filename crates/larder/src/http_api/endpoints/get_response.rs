//! Builds the HTTP response to a get, including its caching headers (RFC 9110, RFC 9111, RFC 9211).

use std::{borrow::Cow, ops::Range, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use larder_core::{Answer, Clock, Reuse, Value};
use larder_peer::http::headers;

use crate::{
    http_api::{
        Response, SHORT_LEN_MAX,
        downloads::{NoRoom, SMALL_LEN_MAX},
        problem::{Problem, ProblemKind},
        request_headers,
    },
    range,
};

/// The header that reports a hit or a miss (RFC 9211).
pub(crate) const CACHE_STATUS: HeaderName = HeaderName::from_static("cache-status");

const OCTET_STREAM: HeaderValue = HeaderValue::from_static("application/octet-stream");

/// Keeps a browser from running the scripts in a value, which could otherwise use the whole API as its own origin.
const SANDBOX: HeaderValue = HeaderValue::from_static("sandbox");

/// The common media types in which a browser runs no script of the port's origin, and which need no [`SANDBOX`].
const INERT_TYPES: [&[u8]; 4] = [b"application/json", b"application/octet-stream", b"text/plain", b"application/pdf"];

/// Used if a cache status is not a valid header value, which should not happen.
const FALLBACK_STATUS: HeaderValue = HeaderValue::from_static("larder");

const NO_CACHE: HeaderValue = HeaderValue::from_static("no-cache");
const NO_STORE: HeaderValue = HeaderValue::from_static("no-store");

/// Added before truncating a TTL to seconds. Age and TTL come from different clocks and are rounded to milliseconds,
/// which could otherwise turn 5 s into 4 s.
const ROUNDING_SLACK: Duration = Duration::from_millis(10);

/// The maximum number of headers on a value, so that the map is allocated only once.
const HEADERS_MAX: usize = 8;

/// The most headers that a value brings along. hyper accepts no more from an origin.
const KEPT_HEADERS_MAX: usize = 100;

/// Converts `answer` into a response and evaluates the request's conditions. `max_age` is the group's limit on
/// client-side caching. `hold` counts the body against the download budget.
pub(crate) fn response(
    answer: Answer,
    (method, request): (&Method, &HeaderMap),
    max_age: Duration,
    clock: &dyn Clock,
    hold: impl FnOnce(Bytes) -> Result<Bytes, NoRoom>,
) -> Result<Response, NoRoom> {
    let status = cache_status(&answer);
    let age = answer.age(clock);
    let Answer { value: Some(value), version, ttl_left, .. } = answer else {
        let mut response = Response::from(Problem::new(ProblemKind::NotFound, "Check the key, or put a value there."));
        response.headers_mut().insert(CACHE_STATUS, status);
        return Ok(response);
    };
    // One pass over the names is cheaper than a lookup of each, and few requests have any of them.
    let is_selector = |name| matches!(name, &header::IF_MATCH | &header::IF_NONE_MATCH | &header::RANGE);
    let has_selector = request.keys().any(is_selector);
    let has = |name| has_selector && request.contains_key(name);
    // A 404 takes precedence over conditions, and If-Match over If-None-Match (RFC 9110, section 13.2).
    if has(header::IF_MATCH)
        && let Err(problem) = request_headers::check_match(request, version)
    {
        return Ok(problem.into());
    }
    let mut response = Response::default();
    let outgoing = response.headers_mut();
    outgoing.reserve(HEADERS_MAX);
    if let Some(version) = version {
        outgoing.insert(header::ETAG, headers::etag(version));
    }
    outgoing.insert(header::AGE, age.as_secs().into());
    if let Some(remaining) = ttl_left {
        outgoing.insert(headers::TTL_MS, headers::millis(remaining));
    }
    outgoing.insert(header::CACHE_CONTROL, cache_control(max_age, age, ttl_left, value.reuse()));
    outgoing.insert(CACHE_STATUS, status);
    if !value.header_lines().is_empty() {
        append_kept_headers(outgoing, &value);
    }
    if has(header::IF_NONE_MATCH) && request_headers::is_not_modified(request, version) {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        return Ok(response);
    }
    let content_type = value.content_type().and_then(|text| HeaderValue::from_bytes(text.as_bytes()).ok());
    if content_type.as_ref().is_some_and(|content_type| !is_inert(content_type.as_bytes())) {
        outgoing.append(header::CONTENT_SECURITY_POLICY, SANDBOX);
    }
    outgoing.insert(header::CONTENT_TYPE, content_type.unwrap_or(OCTET_STREAM));
    let bytes = value.into_bytes();
    if bytes.len() > SHORT_LEN_MAX {
        outgoing.insert(header::ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    }
    let is_get = method == Method::GET;
    if is_get
        && has(header::RANGE)
        && let Some(part) =
            range::requested(request, bytes.len(), |tag| version.is_some() && headers::parse_etag(tag) == version)
    {
        return partial(response, bytes, part, hold);
    }
    *response.body_mut() = if is_get { hold(bytes)? } else { bytes }.into();
    Ok(response)
}

fn is_inert(content_type: &[u8]) -> bool {
    let Some(parameters) = INERT_TYPES.iter().find_map(|inert| content_type.strip_prefix(*inert)) else { return false };
    // Of several types that commas separate, a browser takes the last.
    parameters.is_empty() || parameters.starts_with(b";") && !parameters.contains(&b',')
}

fn append_kept_headers(outgoing: &mut HeaderMap, value: &Value) {
    for (name, text) in value.headers().take(KEPT_HEADERS_MAX) {
        if let (Ok(name), Ok(text)) = (HeaderName::from_bytes(name), HeaderValue::from_bytes(text)) {
            outgoing.append(name, text);
        }
    }
}

/// Completes `response` as a 206 with `part` of the bytes, or returns a 416.
#[cold]
fn partial(
    mut response: Response,
    bytes: Bytes,
    part: Range<usize>,
    hold: impl FnOnce(Bytes) -> Result<Bytes, NoRoom>,
) -> Result<Response, NoRoom> {
    if part.is_empty() {
        return Ok(Problem::unsatisfiable_range(bytes.len()).into());
    }
    let range = HeaderValue::try_from(format!("bytes {}-{}/{}", part.start, part.end - 1, bytes.len()));
    response.headers_mut().extend(range.map(|range| (header::CONTENT_RANGE, range)));
    *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    // A slice keeps the whole value in memory.
    let body =
        if part.len() <= SMALL_LEN_MAX { Bytes::copy_from_slice(&bytes[part]) } else { hold(bytes)?.slice(part) };
    *response.body_mut() = body.into();
    Ok(response)
}

/// Builds a `Cache-Control` header that allows caching for `max_age` from now, capped by the remaining TTL and the
/// origin's limit. Like `Age`, the `max-age` directive counts from the start of the load.
fn cache_control(max_age: Duration, age: Duration, ttl_left: Option<Duration>, reuse: Reuse) -> HeaderValue {
    if reuse.no_store {
        return NO_STORE;
    }
    if max_age.is_zero() || ttl_left.is_some_and(|remaining| remaining.is_zero()) {
        return NO_CACHE;
    }
    let lifetime = [ttl_left.map(|remaining| age + remaining), reuse.clients_keep].into_iter().flatten().min();
    let outgoing =
        lifetime.map_or(u64::MAX, |end| (end + ROUNDING_SLACK).as_secs()).min(age.as_secs() + max_age.as_secs());
    if outgoing <= age.as_secs() {
        return NO_CACHE;
    }
    HeaderValue::from_maybe_shared(Bytes::from(format!("max-age={outgoing}"))).unwrap_or(NO_CACHE)
}

fn cache_status(answer: &Answer) -> HeaderValue {
    match answer.cache_status() {
        Cow::Borrowed(status) => HeaderValue::from_static(status),
        Cow::Owned(status) => HeaderValue::from_maybe_shared(Bytes::from(status)).unwrap_or(FALLBACK_STATUS),
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use larder_core::{Outcome, Version, stats::Source, store::Tier, version::HybridTime};
    use larder_testkit::clock::FrozenClock;

    use super::*;

    /// A clock fixed at 100 seconds after the Unix epoch.
    const CLOCK: FrozenClock = FrozenClock(100_000);

    fn answer(value: Option<Value>, outcome: Outcome) -> Answer {
        let load_start = HybridTime::from_bits(92_500 << 16);
        let version = value.is_some().then(|| Version::new(load_start, 42));
        Answer {
            value,
            version,
            load_start,
            ttl_left: Some(Duration::from_millis(1_234)),
            outcome,
            is_owner_hit: false,
        }
    }

    fn respond(outcome: Outcome, value: Option<Value>, request: &HeaderMap) -> Response {
        response(answer(value, outcome), (&Method::GET, request), Duration::ZERO, &CLOCK, Ok).unwrap()
    }

    #[tokio::test]
    async fn response_has_the_value_and_its_metadata() {
        let value = Value::from("{}").with_content_type("application/json");
        let response = respond(Outcome::Hit(Tier::Main), Some(value), &HeaderMap::new());
        let headers = response.headers();
        assert_eq!(response.status(), 200);
        assert_eq!(headers["etag"], "\"00000001695400000000002a\"");
        assert_eq!(headers["age"], "7");
        assert_eq!(headers["larder-ttl-ms"], "1234");
        assert_eq!(headers["cache-control"], "no-cache");
        assert_eq!(headers["content-type"], "application/json");
        assert_eq!(headers["cache-status"], "larder; hit");
        assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "{}");
    }

    #[test]
    fn content_type_defaults_to_octet_stream() {
        for value in [Value::from("x"), Value::from("x").with_content_type("a\nb")] {
            let response = respond(Outcome::Hit(Tier::Main), Some(value), &HeaderMap::new());
            assert_eq!(response.headers()["content-type"], "application/octet-stream");
        }
    }

    #[test]
    fn cache_status_reports_the_outcome() {
        let miss = |collapsed, stored| Outcome::Miss { source: Source::Origin, collapsed, stored };
        for (outcome, expected) in [
            (Outcome::Hit(Tier::Hot), "larder; hit; detail=hot"),
            (Outcome::Stale { by: Duration::from_millis(2_001) }, "larder; hit; ttl=-3; detail=stale"),
            (miss(false, true), "larder; fwd=uri-miss; stored"),
            (miss(true, true), "larder; fwd=uri-miss; collapsed"),
            (miss(false, false), "larder; fwd=uri-miss"),
        ] {
            let response = respond(outcome, Some(Value::from("x")), &HeaderMap::new());
            assert_eq!(response.headers()["cache-status"], expected);
        }
    }

    #[tokio::test]
    async fn matching_if_none_match_returns_304() {
        let etag = HeaderValue::from_static("\"00000001695400000000002a\"");
        let request = HeaderMap::from_iter([(header::IF_NONE_MATCH, etag)]);
        let response = respond(Outcome::Hit(Tier::Main), Some(Value::from("x")), &request);
        assert_eq!(response.status(), 304);
        assert_eq!(response.headers()["etag"], "\"00000001695400000000002a\"");
        assert!(!response.headers().contains_key("content-type"));
        assert!(response.into_body().collect().await.unwrap().to_bytes().is_empty());
        assert_eq!(respond(Outcome::Hit(Tier::Main), None, &request).status(), 404);
    }

    /// Returns the `Cache-Control` header for a value that is 7.5 s old, in a group that allows 30 s.
    fn cache_control_of(outcome: Outcome, ttl_left: Option<u64>, reuse: Reuse) -> String {
        let answer = answer(Some(Value::from("x").with_reuse(reuse)), outcome);
        let answer = Answer { ttl_left: ttl_left.map(Duration::from_millis), ..answer };
        let response =
            response(answer, (&Method::GET, &HeaderMap::new()), Duration::from_secs(30), &CLOCK, Ok).unwrap();
        assert_eq!(response.headers()["age"], "7");
        response.headers()["cache-control"].to_str().unwrap().to_owned()
    }

    #[test]
    fn max_age_is_capped_by_group_ttl_and_origin() {
        let hit = Outcome::Hit(Tier::Main);
        let keep = |seconds| Reuse { clients_keep: Some(Duration::from_secs(seconds)), ..Reuse::default() };
        let no_store = Reuse { no_store: true, ..Reuse::default() };
        for (ttl_left, reuse, expected) in [
            (None, Reuse::default(), "max-age=37"),
            (Some(3_600_000), Reuse::default(), "max-age=37"),
            (Some(12_500), Reuse::default(), "max-age=20"),
            (Some(12_498), Reuse::default(), "max-age=20"),
            (Some(400), Reuse::default(), "no-cache"),
            (Some(0), Reuse::default(), "no-cache"),
            (None, keep(20), "max-age=20"),
            (None, keep(7), "no-cache"),
            (Some(2_500), keep(20), "max-age=10"),
            (None, no_store, "no-store"),
        ] {
            assert_eq!(cache_control_of(hit, ttl_left, reuse), expected, "{ttl_left:?} {reuse:?}");
        }
        let stale = Outcome::Stale { by: Duration::from_secs(1) };
        assert_eq!(cache_control_of(stale, Some(0), Reuse::default()), "no-cache");
    }
}
