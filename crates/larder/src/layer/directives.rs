//! Parses `Cache-Control` and other headers that hold lists.

use std::time::Duration;

use http::{HeaderMap, HeaderName, header};

/// The value of a number of seconds that is too large to represent (RFC 9111, section 1.2.2).
const SECONDS_MAX: u64 = 1 << 31;

/// The directives of a request's or a response's `Cache-Control` (RFC 9111, section 5.2).
#[derive(Default, PartialEq, Debug)]
pub(super) struct Directives {
    pub(super) max_age: Option<Duration>,
    pub(super) s_maxage: Option<Duration>,
    pub(super) min_fresh: Option<Duration>,
    pub(super) no_store: bool,
    pub(super) no_cache: bool,
    pub(super) private: bool,
    pub(super) public: bool,
    pub(super) must_revalidate: bool,
    pub(super) only_if_cached: bool,
}

impl Directives {
    /// Resolves every doubt against caching: a malformed lifetime is zero, the shorter of two counts, and `private` or
    /// `no-cache` with field names applies to the whole response.
    pub(super) fn parse(headers: &HeaderMap) -> Self {
        let mut found = Self::default();
        for directive in list(headers, &header::CACHE_CONTROL) {
            let mut halves = directive.splitn(2, |&byte| byte == b'=').map(<[u8]>::trim_ascii);
            let name = halves.next().unwrap_or_default().to_ascii_lowercase();
            let time = halves.next().and_then(seconds).unwrap_or_default();
            let shorter = |earlier: Option<Duration>| Some(earlier.map_or(time, |earlier| earlier.min(time)));
            match &name[..] {
                b"max-age" => found.max_age = shorter(found.max_age),
                b"s-maxage" => found.s_maxage = shorter(found.s_maxage),
                b"min-fresh" => found.min_fresh = found.min_fresh.max(Some(time)),
                b"no-store" => found.no_store = true,
                b"no-cache" => found.no_cache = true,
                b"private" => found.private = true,
                b"public" => found.public = true,
                b"must-revalidate" => found.must_revalidate = true,
                b"only-if-cached" => found.only_if_cached = true,
                // A typo such as `private; max-age=60` hides directives.
                unknown => found.no_store |= HeaderName::from_bytes(unknown).is_err(),
            }
        }
        found
    }
}

/// Parses a number of seconds, which may be quoted.
pub(super) fn seconds(text: &[u8]) -> Option<Duration> {
    let digits = text.strip_prefix(b"\"").and_then(|text| text.strip_suffix(b"\"")).unwrap_or(text);
    let add = |sum: u64, digit: &u8| Some((sum * 10 + u64::from(char::from(*digit).to_digit(10)?)).min(SECONDS_MAX));
    digits.iter().try_fold(0, add).map(Duration::from_secs)
}

/// Returns the members of a comma-separated list, from all lines of a header. A comma in quotes separates nothing.
pub(super) fn list<'a>(headers: &'a HeaderMap, name: &HeaderName) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let members = headers.get_all(name).into_iter().flat_map(|line| {
        let (mut is_quoted, mut is_escaped) = (false, false);
        line.as_bytes().split(move |&byte| {
            is_quoted ^= byte == b'"' && !is_escaped;
            is_escaped = byte == b'\\' && is_quoted && !is_escaped;
            byte == b',' && !is_quoted
        })
    });
    members.map(<[u8]>::trim_ascii).filter(|member| !member.is_empty())
}
