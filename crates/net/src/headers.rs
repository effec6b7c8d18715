//! Parses `Cache-Control`, `Age`, `Retry-After` and headers that hold lists. Section numbers refer to RFC 9111.
//!
//! The caller decides what the directives allow it to cache.

use std::time::{Duration, SystemTime};

use http::{HeaderMap, HeaderName, header};
use httpdate::parse_http_date;

/// The longest lifetime or age, in seconds. Larger values are clamped to it (section 1.2.2).
pub const SECONDS_MAX: u64 = 1 << 31;

/// The directives of a request's or a response's `Cache-Control` (section 5.2, and RFC 5861).
#[derive(Default, PartialEq, Debug)]
#[non_exhaustive]
#[expect(missing_docs, reason = "a field is the directive of its name")]
pub struct CacheControl {
    pub max_age: Option<Duration>,
    pub s_maxage: Option<Duration>,
    pub min_fresh: Option<Duration>,
    pub stale_while_revalidate: Option<Duration>,
    pub stale_if_error: Option<Duration>,
    pub no_store: bool,
    pub no_cache: bool,
    pub private: bool,
    pub public: bool,
    pub must_revalidate: bool,
    pub proxy_revalidate: bool,
    pub only_if_cached: bool,
    /// Whether a directive's name is not a token, as in `public; max-age=60`.
    pub is_malformed: bool,
}

impl CacheControl {
    /// Resolves doubts against caching: a malformed lifetime is zero, the shorter of two counts, and `private` or
    /// `no-cache` with field names applies to the whole response.
    pub fn parse(headers: &HeaderMap) -> Self {
        Self::parse_header(headers, &header::CACHE_CONTROL)
    }

    /// Like [`parse`](Self::parse), for any header of this syntax.
    pub fn parse_header(headers: &HeaderMap, header: &HeaderName) -> Self {
        let mut found = Self::default();
        for (name, seconds) in list(headers, header).map(name_and_number) {
            let time = clamp(seconds.unwrap_or(0));
            let shorten = |field: &mut Option<Duration>| *field = Some(field.map_or(time, |earlier| earlier.min(time)));
            match &name.to_ascii_lowercase()[..] {
                b"max-age" => shorten(&mut found.max_age),
                b"s-maxage" => shorten(&mut found.s_maxage),
                b"stale-while-revalidate" => shorten(&mut found.stale_while_revalidate),
                b"stale-if-error" => shorten(&mut found.stale_if_error),
                b"min-fresh" => found.min_fresh = found.min_fresh.max(Some(time)),
                b"public" => found.public = true,
                b"must-revalidate" => found.must_revalidate = true,
                b"proxy-revalidate" => found.proxy_revalidate = true,
                b"only-if-cached" => found.only_if_cached = true,
                name => found.is_malformed |= HeaderName::from_bytes(name).is_err(),
            }
        }
        // A wrong separator, as in `max-age=60; private`, must not hide a prohibition.
        for word in split(headers, header, b",; \t") {
            let name = word.split(|&byte| byte == b'=').next().unwrap_or_default();
            found.no_store |= name.eq_ignore_ascii_case(b"no-store");
            found.no_cache |= name.eq_ignore_ascii_case(b"no-cache");
            found.private |= name.eq_ignore_ascii_case(b"private");
        }
        found
    }
}

/// Returns the name of each `Cache-Control` directive as it was sent, and its argument if that is a number.
pub fn directives(headers: &HeaderMap) -> impl Iterator<Item = (&[u8], Option<u64>)> {
    list(headers, &header::CACHE_CONTROL).map(name_and_number)
}

fn name_and_number(directive: &[u8]) -> (&[u8], Option<u64>) {
    let mut halves = directive.splitn(2, |&byte| byte == b'=').map(<[u8]>::trim_ascii);
    (halves.next().unwrap_or_default(), halves.next().and_then(number))
}

/// Returns whether a header always applies to one connection or one proxy only (section 3.1).
pub fn is_hop_by_hop(name: &str) -> bool {
    matches!(name, "connection" | "keep-alive" | "te" | "transfer-encoding" | "upgrade" | "proxy-connection")
        || matches!(name, "proxy-authenticate" | "proxy-authentication-info" | "proxy-authorization")
}

/// Removes the headers that are [hop-by-hop](is_hop_by_hop), or that `Connection` names.
pub fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let named = list(headers, &header::CONNECTION).filter_map(|name| HeaderName::from_bytes(name).ok());
    for name in Vec::from_iter(headers.keys().filter(|name| is_hop_by_hop(name.as_str())).cloned().chain(named)) {
        headers.remove(name);
    }
}

/// Returns a response's `Age`. The first of several counts, and a malformed one is ignored (section 5.1).
pub fn age(headers: &HeaderMap) -> Option<Duration> {
    list(headers, &header::AGE).next().and_then(number).map(clamp)
}

/// Returns the delay in a response's `Retry-After` (RFC 9110, section 10.2.3). The server's clock may differ from ours,
/// so a date is relative to the response's `Date`, and only without one to `now`.
pub fn retry_after(headers: &HeaderMap, now: Option<SystemTime>) -> Option<Duration> {
    let text = |name: HeaderName| Some(headers.get(name)?.to_str().ok()?.trim());
    let date = |name| parse_http_date(text(name)?).ok();
    match text(header::RETRY_AFTER)?.parse() {
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        Err(_) => date(header::RETRY_AFTER)?.duration_since(date(header::DATE).or(now)?).ok(),
    }
}

/// Returns the members of a comma-separated list, from all lines of a header. A comma in quotes separates nothing.
pub fn list<'a>(headers: &'a HeaderMap, name: &HeaderName) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    split(headers, name, b",")
}

/// Like [`list`], with any of the separators `at`.
pub fn split<'a>(headers: &'a HeaderMap, name: &HeaderName, at: &'a [u8]) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let members = headers.get_all(name).into_iter().flat_map(move |line| {
        let (mut is_quoted, mut is_escaped) = (false, false);
        line.as_bytes().split(move |&byte| {
            is_quoted ^= byte == b'"' && !is_escaped;
            is_escaped = byte == b'\\' && is_quoted && !is_escaped;
            at.contains(&byte) && !is_quoted
        })
    });
    members.map(<[u8]>::trim_ascii).filter(|member| !member.is_empty())
}

/// Parses a whole number, which may be quoted. It saturates instead of overflowing.
fn number(text: &[u8]) -> Option<u64> {
    let digits = text.strip_prefix(b"\"").and_then(|text| text.strip_suffix(b"\"")).unwrap_or(text);
    let add = |sum: u64, digit: &u8| sum.saturating_mul(10).saturating_add(u64::from(digit - b'0'));
    (!digits.is_empty() && digits.iter().all(u8::is_ascii_digit)).then(|| digits.iter().fold(0, add))
}

fn clamp(seconds: u64) -> Duration {
    Duration::from_secs(seconds.min(SECONDS_MAX))
}
