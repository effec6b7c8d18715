//! Larder's HTTP headers, and functions to format and parse their values.

use std::{str::FromStr, time::Duration};

use http::{HeaderMap, HeaderName, HeaderValue, header};
use larder_core::{
    Error, ErrorKind, Reuse, Version,
    peer::{PeerMeta, ReceiverRole},
    trace::{self, TraceContext, TraceHeaders},
    version::HybridTime,
};

/// The time left for the whole request, in milliseconds.
pub const TIMEOUT_MS: HeaderName = HeaderName::from_static("larder-timeout-ms");
/// In a response, the value's remaining TTL in milliseconds. On a PUT, the requested TTL in milliseconds, which
/// overrides `Cache-Control: max-age`.
pub const TTL_MS: HeaderName = HeaderName::from_static("larder-ttl-ms");
/// Time since the value's load began, in milliseconds.
pub const AGE_MS: HeaderName = HeaderName::from_static("larder-age-ms");
/// The hybrid timestamp at which the load began. An owner sends 0 for a value that it had cached.
const LOAD_START: HeaderName = HeaderName::from_static("larder-load-start");
/// The value's media type, for responses whose `Content-Type` describes the enclosing message.
pub const VALUE_TYPE: HeaderName = HeaderName::from_static("larder-value-type");
/// Maximum size of [`VALUE_TYPE`], in bytes. It exceeds the longest media type that fits in the headers of a client's
/// PUT.
pub(super) const VALUE_TYPE_LEN_MAX: usize = 48 * 1024;
/// The value's own header lines, percent-encoded.
const VALUE_HEADERS: HeaderName = HeaderName::from_static("larder-value-headers");

/// The role in which the receiver should serve a get: `owner`, `stand-in` or `owner-by-stand-in`.
pub const ASKED_AS: HeaderName = HeaderName::from_static("larder-asked-as");
/// Set to `1` on a write forwarded by another node, so that it is not forwarded again.
pub const PASSED_ON: HeaderName = HeaderName::from_static("larder-passed-on");
/// Identifies retries of the same write (draft-ietf-httpapi-idempotency-key-header).
pub const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
/// The comma-separated tags of a value in a PUT.
pub const TAGS: HeaderName = HeaderName::from_static("larder-tags");
/// Set to `1` on a forwarded DELETE that should invalidate the key without changing the origin.
pub const CACHE_ONLY: HeaderName = HeaderName::from_static("larder-cache-only");
/// The sender's span (W3C Trace Context).
pub const TRACEPARENT: HeaderName = HeaderName::from_static(trace::TRACEPARENT);
/// The error type: an [`ErrorKind::slug`] or [`NOT_FOUND`].
pub const ERROR: HeaderName = HeaderName::from_static("larder-error");

/// The error type for a key that does not exist at the origin.
pub const NOT_FOUND: &str = "not-found";
/// The error type for a lock that another client holds.
pub const LOCK_HELD: &str = "lock-held";
/// The error type for a token that does not hold the lock.
pub const LOCK_LOST: &str = "lock-lost";

/// The timeout of a request that does not set [`TIMEOUT_MS`].
pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// The maximum timeout of a request. Longer timeouts are capped.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// Returns the sender's span. A malformed or repeated [`TRACEPARENT`] is ignored, as its standard requires.
#[must_use]
pub fn trace(request: &HeaderMap) -> Option<TraceContext> {
    let mut values = request.get_all(TRACEPARENT).into_iter();
    TraceContext::from_traceparent(values.next()?.as_bytes()).filter(|_| values.next().is_none())
}

/// Completes the result of [`trace()`] with the request's `tracestate`, which may take several lines.
#[must_use]
pub fn with_trace_state(context: TraceContext, request: &HeaderMap) -> TraceHeaders {
    let lines = request.get_all(trace::TRACESTATE).into_iter().map(HeaderValue::as_bytes);
    TraceHeaders::new(context, &Vec::from_iter(lines.filter(|line| !line.is_empty())).join(&b','))
}

/// Adds the headers of a request that is traced.
pub(super) fn put_trace(request: &mut HeaderMap, trace: Option<TraceHeaders>) {
    let Some(trace) = trace else { return };
    request.extend(
        trace
            .to_pairs()
            .filter_map(|(name, value)| Some((HeaderName::from_static(name), HeaderValue::try_from(value).ok()?))),
    );
}

/// Returns the request's timeout from [`TIMEOUT_MS`], capped at [`TIMEOUT_MAX`]. Defaults to [`TIMEOUT_DEFAULT`].
///
/// # Errors
///
/// Returns [`ErrorKind::Invalid`] if the header is not a non-negative integer.
pub fn timeout(headers: &HeaderMap) -> Result<Duration, Error> {
    let Some(value) = headers.get(TIMEOUT_MS) else { return Ok(TIMEOUT_DEFAULT) };
    let timeout = parse_value(value).map(Duration::from_millis).ok_or_else(|| {
        Error::new(ErrorKind::Invalid, "the Larder-Timeout-Ms header is not a number: use whole milliseconds")
    })?;
    Ok(timeout.min(TIMEOUT_MAX))
}

/// Formats a version as an entity tag (RFC 9110, section 8.8.3).
#[must_use]
pub fn etag(version: Version) -> HeaderValue {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    // This matches the `Display` output but avoids `fmt`. Every HTTP hit needs an entity tag, and `fmt` costs as much
    // as the cache lookup.
    let bits = u128::from(version.reading().to_bits()) << 32 | u128::from(version.incarnation());
    let mut tag = [b'"'; 26];
    for (index, digit) in tag[1..25].iter_mut().rev().enumerate() {
        *digit = DIGITS[(bits >> (4 * index)) as usize & 15];
    }
    from_ascii(&tag)
}

/// Parses the version in an entity tag. Returns `None` if the tag is not in Larder's format.
#[must_use]
pub fn parse_etag(value: &HeaderValue) -> Option<Version> {
    value.to_str().ok()?.strip_prefix('"')?.strip_suffix('"')?.parse().ok()
}

/// Formats a TTL as a `Cache-Control` value, rounded down to whole seconds.
pub(super) fn max_age(ttl: Duration) -> HeaderValue {
    from_ascii(format!("max-age={}", ttl.as_secs()).as_bytes())
}

/// Formats a duration, rounded down to whole milliseconds.
#[must_use]
pub fn millis(duration: Duration) -> HeaderValue {
    HeaderValue::from(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}

/// Parses the header `name` as a number of milliseconds. Returns `None` if it is missing or malformed.
#[must_use]
pub fn parse_millis(headers: &HeaderMap, name: &HeaderName) -> Option<Duration> {
    headers.get(name).and_then(parse_value).map(Duration::from_millis)
}

/// Formats a `Retry-After` value, rounded up to whole seconds (RFC 9110, section 10.2.3).
#[must_use]
pub fn retry_after(after: Duration) -> HeaderValue {
    HeaderValue::from(after.as_secs() + u64::from(after.subsec_nanos() > 0))
}

/// Parses the `Retry-After` header if it holds a number of seconds.
#[must_use]
pub fn parse_retry_after(headers: &HeaderMap) -> Option<Duration> {
    headers.get(header::RETRY_AFTER).and_then(parse_value).map(Duration::from_secs)
}

/// Formats a role for [`ASKED_AS`]. Returns `None` for the handoff roles, which this transport does not support.
pub(super) fn format_role(role: ReceiverRole) -> Option<HeaderValue> {
    Some(HeaderValue::from_static(match role {
        ReceiverRole::Owner => "owner",
        ReceiverRole::StandIn => "stand-in",
        ReceiverRole::OwnerByStandIn => "owner-by-stand-in",
        ReceiverRole::Before(_) | ReceiverRole::Another => return None,
    }))
}

/// Parses [`ASKED_AS`]. Defaults to the owner, because Go nodes omit the header and only ever contact the owner.
pub(super) fn parse_role(headers: &HeaderMap) -> Option<ReceiverRole> {
    let Some(role) = headers.get(ASKED_AS) else { return Some(ReceiverRole::Owner) };
    match role.as_bytes() {
        b"owner" => Some(ReceiverRole::Owner),
        b"stand-in" => Some(ReceiverRole::StandIn),
        b"owner-by-stand-in" => Some(ReceiverRole::OwnerByStandIn),
        _ => None,
    }
}

/// Formats the origin's directives for clients as a `Cache-Control` value, or returns `None` if there are none.
/// `max-age` counts from the start of the load.
pub(super) fn format_reuse(reuse: Reuse) -> Option<HeaderValue> {
    if reuse.no_store { Some(HeaderValue::from_static("no-store")) } else { reuse.clients_keep.map(max_age) }
}

pub(super) fn parse_reuse(headers: &HeaderMap) -> Reuse {
    let directives = headers.get(header::CACHE_CONTROL).map_or(&b""[..], HeaderValue::as_bytes);
    let seconds = directives.strip_prefix(b"max-age=").and_then(|seconds| str::from_utf8(seconds).ok()?.parse().ok());
    Reuse { no_store: directives == b"no-store", clients_keep: seconds.map(Duration::from_secs), ..Reuse::default() }
}

pub(super) fn put_header_lines(headers: &mut HeaderMap, lines: &[u8]) {
    if !lines.is_empty() {
        let mut encoded = String::new();
        super::path::encode_into(&mut encoded, lines);
        headers.insert(VALUE_HEADERS, from_ascii(encoded.as_bytes()));
    }
}

pub(super) fn parse_header_lines(headers: &HeaderMap) -> Vec<u8> {
    headers.get(VALUE_HEADERS).and_then(|lines| super::path::decode(lines.to_str().ok()?)).unwrap_or_default()
}

pub(super) fn put_meta(headers: &mut HeaderMap, meta: &PeerMeta) {
    headers.insert(header::ETAG, etag(meta.version));
    headers.insert(AGE_MS, millis(meta.age));
    headers.insert(LOAD_START, meta.load_start.to_bits().into());
    if let Some(ttl_left) = meta.ttl_left {
        // Round up, because zero would mark the value as stale.
        headers.insert(TTL_MS, millis(ttl_left.saturating_add(Duration::from_nanos(999_999))));
    }
}

/// Returns `None` unless the version, the load start and the age are present. golang/groupcache sends none of them.
pub(super) fn parse_meta(headers: &HeaderMap) -> Option<PeerMeta> {
    Some(PeerMeta {
        version: headers.get(header::ETAG).and_then(parse_etag)?,
        load_start: headers.get(LOAD_START).and_then(parse_value).map(HybridTime::from_bits)?,
        age: parse_millis(headers, &AGE_MS)?,
        ttl_left: parse_millis(headers, &TTL_MS),
    })
}

fn parse_value<T: FromStr>(value: &HeaderValue) -> Option<T> {
    value.to_str().ok()?.parse().ok()
}

#[expect(clippy::expect_used, reason = "all callers pass printable ASCII")]
fn from_ascii(text: &[u8]) -> HeaderValue {
    HeaderValue::from_bytes(text).expect("visible characters")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entity_tag_round_trips() {
        let version: Version = "0193a5c8e00000010000002a".parse().unwrap();
        assert_eq!(etag(version), "\"0193a5c8e00000010000002a\"");
        assert_eq!(parse_etag(&etag(version)), Some(version));
        for foreign in ["0193a5c8e00000010000002a", "W/\"0193a5c8e00000010000002a\"", "\"\"", "\"", "*"] {
            assert_eq!(parse_etag(&HeaderValue::from_static(foreign)), None, "{foreign}");
        }
    }

    #[test]
    fn caching_directives_round_trip() {
        let keep = |seconds| Reuse { clients_keep: Some(Duration::from_secs(seconds)), ..Reuse::default() };
        for allowed in [Reuse::default(), keep(0), keep(60), Reuse { no_store: true, ..Reuse::default() }] {
            let headers = HeaderMap::from_iter(format_reuse(allowed).map(|value| (header::CACHE_CONTROL, value)));
            assert_eq!(parse_reuse(&headers), allowed);
        }
        let foreign = HeaderMap::from_iter([(header::CACHE_CONTROL, HeaderValue::from_static("public"))]);
        assert_eq!(parse_reuse(&foreign), Reuse::default());
    }

    #[test]
    fn a_timeout_is_bounded_and_has_a_default() {
        let timeout_for =
            |value: &'static str| timeout(&HeaderMap::from_iter([(TIMEOUT_MS, HeaderValue::from_static(value))]));
        assert_eq!(timeout(&HeaderMap::new()).unwrap(), TIMEOUT_DEFAULT);
        assert_eq!(timeout_for("250").unwrap(), Duration::from_millis(250));
        assert_eq!(timeout_for("9999999").unwrap(), TIMEOUT_MAX);
        assert!(timeout_for("soon").unwrap_err().is_invalid());
        assert!(timeout_for("-1").unwrap_err().is_invalid());
    }

    /// A remaining TTL of zero marks a value as stale.
    #[test]
    fn remaining_ttl_is_rounded_up() {
        for (left, expected) in [(Duration::ZERO, "0"), (Duration::from_nanos(1), "1"), (Duration::from_millis(7), "7")]
        {
            let mut headers = HeaderMap::new();
            put_meta(
                &mut headers,
                &PeerMeta {
                    version: Version::ZERO,
                    age: Duration::ZERO,
                    ttl_left: Some(left),
                    load_start: Default::default(),
                },
            );
            assert_eq!(headers[TTL_MS], expected);
        }
    }

    #[test]
    fn retry_after_is_rounded_up() {
        assert_eq!(retry_after(Duration::from_millis(1)), "1");
        assert_eq!(retry_after(Duration::from_secs(2)), "2");
    }
}
