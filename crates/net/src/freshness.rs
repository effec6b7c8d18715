//! Calculates how long a response's headers allow a shared cache to reuse it. Section numbers refer to RFC 9111.
//!
//! The HTTP origin and the response cache both start from [`StatedFreshness`]. Each then applies its own defaults, and
//! subtracts the response's age.

use std::time::{Duration, SystemTime};

use http::{HeaderMap, HeaderValue, StatusCode, header};
use httpdate::parse_http_date;

use crate::headers::{CacheControl, SECONDS_MAX};

/// The lifetimes and stale windows that a response states. `None` leaves the choice to the cache, and zero forbids.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct StatedFreshness {
    /// The lifetime in a shared cache: `s-maxage`, or else `max-age`, or else `Expires` (section 4.2.1).
    pub lifetime: Option<Duration>,
    /// The shorter of the lifetimes in a shared cache and in a browser, which is safe for both.
    pub shortest_lifetime: Option<Duration>,
    /// How long after its lifetime the response may be served during a refresh (RFC 5861).
    pub stale_while_revalidate: Option<Duration>,
    /// How long after its lifetime the response may replace an error.
    pub stale_if_error: Option<Duration>,
    /// Whether the cache may use a stale window of its own where the response states none.
    pub allows_default_windows: bool,
}

impl StatedFreshness {
    const NEVER_REUSED: Self = Self {
        lifetime: Some(Duration::ZERO),
        shortest_lifetime: Some(Duration::ZERO),
        stale_while_revalidate: Some(Duration::ZERO),
        stale_if_error: Some(Duration::ZERO),
        allows_default_windows: false,
    };

    /// Combines a response's directives with the lifetime from its [`Expires`](expires_after).
    #[must_use]
    pub fn new(directives: &CacheControl, expires_after: Option<Duration>) -> Self {
        if directives.no_store || directives.no_cache || directives.private {
            return Self::NEVER_REUSED;
        }
        let browser_lifetime = directives.max_age.or(expires_after);
        let lifetime = directives.s_maxage.or(browser_lifetime);
        let shortest_lifetime = [lifetime, browser_lifetime].into_iter().flatten().min();
        // These forbid stale responses (section 4.2.4).
        if directives.must_revalidate || directives.proxy_revalidate {
            return Self { lifetime, shortest_lifetime, ..Self::NEVER_REUSED };
        }
        Self {
            lifetime,
            shortest_lifetime,
            stale_while_revalidate: directives.stale_while_revalidate,
            stale_if_error: directives.stale_if_error,
            // `s-maxage` implies `proxy-revalidate` (section 5.2.2.10). Like most shared caches, we still honor a
            // window that the response itself states.
            allows_default_windows: directives.s_maxage.is_none(),
        }
    }

    /// Shortens each time to that of `other`. Where none is stated, the cache's own may be the shorter, so only a zero
    /// applies.
    #[must_use]
    pub fn limited_by(self, other: Self) -> Self {
        let shorter = |own: Option<Duration>, other: Option<Duration>| match own {
            Some(own) => Some(other.map_or(own, |other| own.min(other))),
            None => other.filter(Duration::is_zero),
        };
        Self {
            lifetime: shorter(self.lifetime, other.lifetime),
            shortest_lifetime: shorter(self.shortest_lifetime, other.shortest_lifetime),
            stale_while_revalidate: shorter(self.stale_while_revalidate, other.stale_while_revalidate),
            stale_if_error: shorter(self.stale_if_error, other.stale_if_error),
            allows_default_windows: self.allows_default_windows && other.allows_default_windows,
        }
    }
}

/// Returns the lifetime that `Expires` sets. An invalid date, such as `0` or `-1`, means already expired (section 5.3).
///
/// The server's clock may differ from ours, so the lifetime counts from the response's `Date`, or else from `now`.
#[must_use]
pub fn expires_after(response: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let expires = response.get(header::EXPIRES)?;
    let Some(expires) = parse_date(expires) else { return Some(Duration::ZERO) };
    let sent = date(response).unwrap_or(now);
    let lifetime = expires.duration_since(sent).unwrap_or(Duration::ZERO);
    Some(lifetime.min(Duration::from_secs(SECONDS_MAX)))
}

/// Returns whether a status says that the server is failing or busy, rather than anything about the resource. A stale
/// response may replace such an error, whereas any other response replaces the stale one.
#[must_use]
pub fn is_failure(status: StatusCode) -> bool {
    status.is_server_error() || matches!(status, StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS)
}

/// Returns a response's `Date`, unless it is missing or invalid.
#[must_use]
pub fn date(response: &HeaderMap) -> Option<SystemTime> {
    parse_date(response.get(header::DATE)?)
}

/// Section 4.2 advises against any zone but `GMT`. Date libraries often spell that zone `+0000` or `UTC`, so those
/// two are accepted as well.
fn parse_date(value: &HeaderValue) -> Option<SystemTime> {
    let text = value.to_str().ok()?.trim();
    match text.strip_suffix("+0000").or_else(|| text.strip_suffix("UTC")) {
        Some(without_zone) => parse_http_date(&format!("{without_zone}GMT")).ok(),
        None => parse_http_date(text).ok(),
    }
}
