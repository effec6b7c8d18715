//! RFC 9111's rules for a shared cache, as functions of headers and time. Section numbers refer to that RFC.

use std::{
    ops::Range,
    time::{Duration, UNIX_EPOCH},
};

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use larder_net::headers::{CacheControl, age, list};

use super::CacheLayer;
use crate::clock::millis;

/// The statuses that may be cached without an explicit lifetime (RFC 9110, section 15.1), except for 206.
const CACHEABLE_STATUSES: [u16; 11] = [200, 203, 204, 300, 301, 308, 404, 405, 410, 414, 501];

/// The statuses that are cached only with an explicit lifetime.
const TEMPORARY_REDIRECTS: [u16; 3] = [302, 303, 307];

/// Headers that apply to one connection or one proxy, and are not stored (section 3.1).
const HOP_BY_HOP: [&str; 9] = [
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authentication-info",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
];

/// What a request allows the cache to do.
pub(super) struct RequestRules {
    pub(super) directives: CacheControl,
    has_authorization: bool,
    /// Whether the request has a cookie that is not part of the key.
    has_cookie: bool,
}

/// For how long, and for which requests, a response may be reused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Freshness {
    /// The time at which the response's age was zero, in milliseconds since 1970.
    pub(super) generated_ms: u64,
    /// The time at which the response becomes stale, in milliseconds since 1970.
    pub(super) expires_ms: u64,
    /// Whether the handler stated the lifetime.
    pub(super) is_explicit: bool,
    /// Whether the handler allowed sharing with requests that have `Authorization` (section 3.5).
    pub(super) is_public: bool,
}

impl Freshness {
    pub(super) fn age(&self, now_ms: u64) -> Duration {
        Duration::from_millis(now_ms.saturating_sub(self.generated_ms))
    }

    /// Returns the remaining lifetime, which is zero for a stale response.
    pub(super) fn ttl(&self, now_ms: u64) -> Duration {
        Duration::from_millis(self.expires_ms.saturating_sub(now_ms))
    }
}

impl RequestRules {
    pub(super) fn new(cache: &CacheLayer, request: &HeaderMap) -> Self {
        Self {
            directives: if cache.ignores_request_cache_control {
                CacheControl::default()
            } else {
                cache_control(request)
            },
            has_authorization: request.contains_key(header::AUTHORIZATION),
            has_cookie: request.contains_key(header::COOKIE) && !cache.vary.contains(&header::COOKIE),
        }
    }

    /// Returns whether this request and other clients may share a response. The RFC restricts only storing, but a
    /// client with credentials should not get the anonymous response either.
    pub(super) fn may_share(&self, freshness: &Freshness) -> bool {
        (freshness.is_public || !self.has_authorization) && (freshness.is_explicit || !self.has_cookie)
    }

    /// Returns whether a fresh response is also fresh enough for the client (section 5.2.1).
    pub(super) fn accepts(&self, freshness: &Freshness, now_ms: u64) -> bool {
        let CacheControl { no_cache, max_age, min_fresh, .. } = self.directives;
        !no_cache
            && max_age.is_none_or(|max_age| freshness.age(now_ms) < max_age)
            && min_fresh.is_none_or(|min_fresh| freshness.ttl(now_ms) >= min_fresh)
    }
}

/// Returns the freshness of a response, or `None` if it must not be stored (section 3). `handled_ms` is the time from
/// calling the handler to its response.
pub(super) fn freshness(
    status: StatusCode,
    response: &HeaderMap,
    default_ttl: Option<Duration>,
    handled_ms: Range<u64>,
) -> Option<Freshness> {
    let now_ms = handled_ms.end;
    let directives = cache_control(response);
    // The layer does not revalidate, so it could never reuse a `no-cache` response. The RFC allows storing a cookie,
    // but that would give one client's session to the others.
    if directives.no_store || directives.private || directives.no_cache || response.contains_key(header::SET_COOKIE) {
        return None;
    }
    // Sections 4.2.1 and 5.3: a malformed `Expires` is in the past.
    let date_ms = date_ms(response, &header::DATE);
    let expires = response.contains_key(header::EXPIRES).then(|| {
        let expires_ms = self::date_ms(response, &header::EXPIRES).unwrap_or(0);
        Duration::from_millis(expires_ms.saturating_sub(date_ms.unwrap_or(now_ms)))
    });
    let explicit = directives.s_maxage.or(directives.max_age).or(expires);
    let lifetime = match status.as_u16() {
        status if CACHEABLE_STATUSES.contains(&status) => explicit.or(default_ttl)?,
        status if TEMPORARY_REDIRECTS.contains(&status) => explicit?,
        _ => return None,
    };
    // Section 4.2.3. Only a response with an age came from another server, and may have spent time in transit.
    let generated_ms =
        age(response).map_or(now_ms, |age| handled_ms.start.saturating_sub(millis(age))).min(date_ms.unwrap_or(now_ms));
    let freshness = Freshness {
        generated_ms,
        expires_ms: generated_ms.saturating_add(millis(lifetime)),
        is_explicit: explicit.is_some(),
        is_public: directives.public || directives.must_revalidate || directives.s_maxage.is_some(),
    };
    (freshness.expires_ms > now_ms).then_some(freshness)
}

/// Returns the request headers that a response depends on, or `None` if no other request can match (section 4.1).
pub(super) fn vary(response: &HeaderMap) -> Option<Vec<HeaderName>> {
    list(response, &header::VARY).map(|name| HeaderName::from_bytes(name).ok().filter(|name| name != "*")).collect()
}

/// Returns the headers to store for a response that arrives at `now_ms`.
pub(super) fn stored_headers(response: &HeaderMap, now_ms: u64) -> HeaderMap {
    let mut stored = response.clone();
    for name in list(response, &header::CONNECTION).filter_map(|name| str::from_utf8(name).ok()).chain(HOP_BY_HOP) {
        stored.remove(name);
    }
    // Without a date, the server would give each hit a new one (RFC 9110, section 6.6.1).
    if let Ok(date) = HeaderValue::try_from(httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_millis(now_ms))) {
        stored.entry(header::DATE).or_insert(date);
    }
    stored
}

/// Returns whether a request's conditions say that the client already has this response (section 4.3.2).
pub(super) fn is_not_modified(request: &HeaderMap, status: StatusCode, response: &HeaderMap) -> bool {
    fn weak(tag: &[u8]) -> &[u8] {
        tag.strip_prefix(b"W/").unwrap_or(tag)
    }
    if status != StatusCode::OK {
        return false;
    }
    if request.contains_key(header::IF_NONE_MATCH) {
        let etag = response.get(header::ETAG).map(|etag| weak(etag.as_bytes()));
        return list(request, &header::IF_NONE_MATCH).any(|tag| tag == b"*" || Some(weak(tag)) == etag);
    }
    date_ms(request, &header::IF_MODIFIED_SINCE).is_some_and(|since_ms| {
        let modified_ms = date_ms(response, &header::LAST_MODIFIED).or_else(|| date_ms(response, &header::DATE));
        modified_ms.is_some_and(|modified_ms| modified_ms <= since_ms)
    })
}

/// A typo may hide directives, so the layer stores nothing on a malformed header.
fn cache_control(headers: &HeaderMap) -> CacheControl {
    let mut directives = CacheControl::parse(headers);
    directives.no_store |= directives.is_malformed;
    directives
}

fn date_ms(headers: &HeaderMap, name: &HeaderName) -> Option<u64> {
    let date = httpdate::parse_http_date(headers.get(name)?.to_str().ok()?).ok()?;
    date.duration_since(UNIX_EPOCH).ok().map(millis)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sunday, 9 September 2001, 01:46:40.
    const NOW_MS: u64 = 1_000_000_000_000;

    fn headers(lines: &str) -> HeaderMap {
        let pairs = lines.lines().map(|line| line.split_once(": ").unwrap());
        pairs.map(|(name, value)| (name.parse::<HeaderName>().unwrap(), value.parse().unwrap())).collect()
    }

    /// Returns the seconds for which a response is stored, with a default of 7.
    fn ttl(status: u16, lines: &str) -> Option<u64> {
        let found =
            freshness(status.try_into().unwrap(), &headers(lines), Some(Duration::from_secs(7)), NOW_MS..NOW_MS);
        found.map(|found| found.ttl(NOW_MS).as_secs())
    }

    #[test]
    fn lifetime_comes_from_the_most_specific_header_less_the_age() {
        for (lines, expected) in [
            ("", 7),
            ("cache-control: max-age=60, s-maxage=30", 30),
            ("cache-control: Max-Age=\"60\"\nexpires: 0", 60),
            ("cache-control: max-age=60\ncache-control: max-age=20", 20),
            ("cache-control: x=\"a\\\", no-store, b\", max-age=60", 60),
            ("cache-control: max-age=99999999999999999999999", 1 << 31),
            ("cache-control: max-age=60\nage: 45", 15),
            ("cache-control: max-age=60\nage: 5\ndate: Sun, 09 Sep 2001 01:46:00 GMT", 20),
            ("expires: Sun, 09 Sep 2001 01:47:00 GMT", 20),
            ("expires: Sun, 09 Sep 2001 02:00:30 GMT\ndate: Sun, 09 Sep 2001 02:00:00 GMT", 30),
        ] {
            assert_eq!(ttl(200, lines), Some(expected), "{lines}");
        }
    }

    #[test]
    fn forbidden_stale_and_doubtful_responses_are_not_stored() {
        for lines in [
            "cache-control: max-age=60, no-store",
            "cache-control: max-age=60\ncache-control: PRIVATE",
            "cache-control: max-age=60, private=\"a, b\"",
            "cache-control: max-age=60, no-cache",
            "cache-control: public, max-age=60\nset-cookie: a=b",
            "cache-control: max-age=60, s-maxage=0",
            "cache-control: max-age=-1",
            "cache-control: max-age",
            "cache-control: private; max-age=60",
            "cache-control: public; max-age=60",
            "cache-control: no-store no-cache",
            "cache-control: max-age=60\nage: 60",
            "expires: 0",
            "expires: Sun, 09 Sep 2001 01:46:39 GMT",
        ] {
            assert_eq!(ttl(200, lines), None, "{lines}");
        }
        assert_eq!(freshness(StatusCode::OK, &HeaderMap::new(), None, NOW_MS..NOW_MS), None);
    }

    #[test]
    fn status_decides_whether_a_response_is_stored() {
        let explicit = "cache-control: max-age=60";
        assert_eq!([ttl(404, ""), ttl(302, ""), ttl(302, explicit)], [Some(7), None, Some(60)]);
        for status in [101, 201, 206, 304, 401, 412, 429, 500, 503] {
            assert_eq!(ttl(status, explicit), None, "{status}");
        }
    }

    #[test]
    fn entity_tags_compare_weakly_and_take_precedence_over_dates() {
        let response = headers("etag: \"a,b\"\nlast-modified: Sun, 09 Sep 2001 01:46:40 GMT");
        for (lines, expected) in [
            ("", false),
            ("if-none-match: \"x\", W/\"a,b\"", true),
            ("if-none-match: *", true),
            ("if-none-match: \"a\"\nif-modified-since: Sun, 09 Sep 2001 01:46:40 GMT", false),
            ("if-modified-since: Sun, 09 Sep 2001 01:46:40 GMT", true),
            ("if-modified-since: Sun, 09 Sep 2001 01:46:39 GMT", false),
            ("if-modified-since: yesterday", false),
        ] {
            assert_eq!(is_not_modified(&headers(lines), StatusCode::OK, &response), expected, "{lines}");
        }
        assert!(!is_not_modified(&headers("if-none-match: *"), StatusCode::NOT_FOUND, &response));
    }

    #[test]
    fn stored_headers_have_a_date_and_nothing_about_the_connection() {
        let stored = stored_headers(&headers("connection: close, X-Hop\nx-hop: 1\nkeep-alive: 1\nx-end: 1"), NOW_MS);
        assert_eq!(stored, headers("x-end: 1\ndate: Sun, 09 Sep 2001 01:46:40 GMT"));
    }
}
