//! Turns an origin's `Cache-Control` into the caching rules for Larder and its clients (RFC 9111, RFC 5861).

use std::time::{Duration, SystemTime};

use http::{
    HeaderMap,
    header::{CACHE_CONTROL, EXPIRES},
};
use larder_core::{Reuse, Value};
use larder_net::{
    freshness::{StatedFreshness, expires_after},
    headers::{CacheControl, age},
    sharing::targeted_directives,
};

/// How far a response's caching directives apply to Larder's own cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CacheControlUse {
    Ignored,
    /// They apply within the lifetimes that the group states.
    Shortens,
    /// They replace the group's lifetimes.
    Decides,
}

/// The caching rules set by a response's `Cache-Control`, `Expires` and `Age`, and by its headers for CDNs.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct CachePolicy {
    /// How long Larder may cache the response, or `None` if the headers don't specify it.
    ///
    /// This is the [stated lifetime](StatedFreshness::lifetime) minus `Age`. An old `Date` does not shorten it, because
    /// the origin's clock may be behind.
    pub(super) ttl: Option<Duration>,
    /// The stale windows and the rules for downstream caches.
    pub(super) reuse: Reuse,
    /// The `ttl` before `Age` is taken from it.
    pub(super) max_age_seconds: Option<u32>,
}

impl CachePolicy {
    /// The rules for a response that is meant for one client.
    pub(super) const PRIVATE: Self = {
        let zero = Some(Duration::ZERO);
        let reuse = Reuse { no_store: true, clients_keep: zero, stale_while_revalidate: zero, stale_if_error: zero };
        Self { ttl: zero, reuse, max_age_seconds: Some(0) }
    };

    /// Parses the headers. Returns `None` if none of them says anything about caching.
    pub(super) fn from_headers(headers: &HeaderMap, usage: CacheControlUse) -> Option<Self> {
        let targeted = Vec::from_iter(targeted_directives(headers));
        if !headers.contains_key(CACHE_CONTROL) && !headers.contains_key(EXPIRES) && targeted.is_empty() {
            return None;
        }
        let directives = CacheControl::parse(headers);
        #[expect(clippy::disallowed_methods, reason = "a real server's date can only be compared with the real time")]
        let now = SystemTime::now();
        // A value stores its lifetime in whole seconds.
        let expires = expires_after(headers, now).map(|lifetime| Duration::from_secs(lifetime.as_secs()));
        let mut stated = StatedFreshness::new(&directives, expires);
        // A site gives its CDN a long lifetime because it purges the CDN, but it may not know of Larder.
        for targeted in targeted {
            stated = stated.limited_by(StatedFreshness::new(&targeted, None));
        }

        let age = age(headers).unwrap_or_default();
        let remaining = |lifetime: Duration| lifetime.saturating_sub(age);
        // `None` selects the group's window.
        let default_window = if stated.allows_default_windows { None } else { Some(Duration::ZERO) };
        // The operator has chosen the group's `stale_if_error`, and few origins mean to cancel it with `s-maxage`.
        let default_error_window = default_window.filter(|_| usage == CacheControlUse::Decides);
        let reuse = Reuse {
            no_store: directives.no_store || directives.private,
            // Clients may be browsers or shared caches.
            clients_keep: stated.shortest_lifetime.map(remaining),
            stale_while_revalidate: stated.stale_while_revalidate.or(default_window),
            stale_if_error: stated.stale_if_error.or(default_error_window),
        };
        Some(Self {
            ttl: stated.lifetime.map(remaining),
            reuse,
            max_age_seconds: stated.lifetime.and_then(|lifetime| lifetime.as_secs().try_into().ok()),
        })
    }

    /// Returns the rules for `cached` after a 304 with these headers. What it does not repeat still holds (section
    /// 4.3.4).
    pub(super) fn after_revalidation(cached: &Value, headers: &HeaderMap, usage: CacheControlUse) -> Self {
        let sent = Self::from_headers(headers, usage).unwrap_or_default();
        let max_age_seconds = cached.max_age_seconds();
        let age = age(headers).unwrap_or_default();
        let remaining = |seconds| Duration::from_secs(u64::from(seconds)).saturating_sub(age);
        let stored = Self { ttl: max_age_seconds.map(remaining), reuse: cached.reuse(), max_age_seconds };
        match (headers.contains_key(CACHE_CONTROL), sent.ttl) {
            (true, Some(_)) => sent,
            (true, None) => Self { reuse: sent.reuse, ..stored },
            // `Expires` alone must not outrank a stored `max-age`.
            (false, expires) => Self { ttl: stored.ttl.into_iter().chain(expires).min(), ..stored },
        }
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderValue, header::AGE};
    use larder_net::headers::SECONDS_MAX;

    use super::*;

    fn policy(lines: &[&'static str], age: Option<&'static str>) -> Option<CachePolicy> {
        let mut headers = HeaderMap::new();
        for line in lines {
            headers.append(CACHE_CONTROL, HeaderValue::from_static(line));
        }
        if let Some(age) = age {
            headers.insert(AGE, HeaderValue::from_static(age));
        }
        CachePolicy::from_headers(&headers, CacheControlUse::Decides)
    }

    fn ttl_secs(lines: &[&'static str], age: Option<&'static str>) -> Option<u64> {
        Some(policy(lines, age)?.ttl?.as_secs())
    }

    fn reuse(line: &'static str) -> Reuse {
        policy(&[line], Some("5")).unwrap().reuse
    }

    #[test]
    fn ttl_is_unset_without_a_lifetime_directive() {
        assert_eq!(ttl_secs(&[], None), None);
        assert_eq!(ttl_secs(&["", " , ,", "public, must-revalidate, stale-if-error=9"], Some("5")), None);
    }

    #[test]
    fn age_is_subtracted_from_max_age() {
        assert_eq!(ttl_secs(&["max-age=60"], None), Some(60));
        assert_eq!(ttl_secs(&["public ,\tMax-Age = \"60\" "], None), Some(60));
        assert_eq!(ttl_secs(&["max-age=60"], Some("25")), Some(35));
        assert_eq!(ttl_secs(&["max-age=60"], Some("61")), Some(0));
        assert_eq!(ttl_secs(&["max-age=60"], Some("soon")), Some(60));
        assert_eq!(ttl_secs(&["max-age=0"], None), Some(0));
    }

    #[test]
    fn s_maxage_overrides_max_age_in_any_order() {
        assert_eq!(ttl_secs(&["s-maxage=7, max-age=60"], None), Some(7));
        assert_eq!(ttl_secs(&["max-age=60", "s-maxage=7"], None), Some(7));
    }

    #[test]
    fn uncacheable_response_has_zero_ttl_despite_max_age() {
        for line in ["no-store", "max-age=60, NO-STORE", "no-cache, max-age=60", "private, max-age=60"] {
            assert_eq!(ttl_secs(&[line], None), Some(0), "{line}");
        }
        assert_eq!(ttl_secs(&["max-age=60", "private=\"set-cookie\""], None), Some(0));
    }

    #[test]
    fn invalid_number_is_zero_and_large_number_is_clamped() {
        for line in ["max-age", "max-age=", "max-age=-1", "max-age=+1", "max-age=1.5", "max-age=\"", "max-age=x"] {
            assert_eq!(ttl_secs(&[line], None), Some(0), "{line}");
        }
        assert_eq!(ttl_secs(&["max-age=99999999999999999999999"], None), Some(SECONDS_MAX));
    }

    #[test]
    fn shortest_of_repeated_lifetimes_and_first_of_repeated_ages_count() {
        assert_eq!(ttl_secs(&["max-age=60, max-age=5", "max-age=30"], None), Some(5));
        assert_eq!(ttl_secs(&["max-age=60"], Some("25, 40")), Some(35));
    }

    #[test]
    fn wrong_separator_hides_no_prohibition_and_adds_none() {
        for line in ["Private; max-age=60", "no-store no-cache", "max-age=6, a=5 no-store", r#"a="b"; private="c""#] {
            assert_eq!((ttl_secs(&[line], None), reuse(line).no_store), (Some(0), true), "{line}");
        }
        let line = "max-age=60, public;no-cache";
        assert_eq!((ttl_secs(&[line], None), reuse(line).no_store), (Some(0), false));
        assert_eq!(ttl_secs(&["public; max-age=60; x_private; scope=private"], None), None);
    }

    #[test]
    fn quoted_comma_does_not_end_a_directive() {
        assert_eq!(ttl_secs(&[r#"ext="a, no-store, \", max-age=1", max-age=9"#], None), Some(9));
    }

    #[test]
    fn clients_get_the_shortest_lifetime() {
        for (line, seconds) in [
            ("public", None),
            ("max-age=60", Some(55)),
            ("max-age=60, s-maxage=7", Some(2)),
            ("max-age=7, s-maxage=60", Some(2)),
            ("max-age=60, no-cache", Some(0)),
            ("max-age=60, private", Some(0)),
        ] {
            assert_eq!(reuse(line).clients_keep.map(|keep| keep.as_secs()), seconds, "{line}");
            assert_eq!(reuse(line).no_store, line.contains("private"), "{line}");
        }
        assert!(reuse("No-Store").no_store);
    }

    #[test]
    fn explicit_stale_windows_apply_unless_revalidation_is_required() {
        let windows = |line| {
            let Reuse { stale_while_revalidate, stale_if_error, .. } = reuse(line);
            (stale_while_revalidate.map(|window| window.as_secs()), stale_if_error.map(|window| window.as_secs()))
        };
        assert_eq!(windows("max-age=60"), (None, None));
        assert_eq!(windows("max-age=60, stale-while-revalidate=9"), (Some(9), None));
        assert_eq!(windows("max-age=60, Stale-If-Error=\"8\", stale-while-revalidate=9"), (Some(9), Some(8)));
        assert_eq!(windows("s-maxage=60"), (Some(0), Some(0)));
        assert_eq!(windows("s-maxage=60, stale-while-revalidate=9"), (Some(9), Some(0)));
        for forbids in ["must-revalidate", "Proxy-Revalidate", "no-cache", "private", "no-store"] {
            let line = format!("max-age=60, {forbids}, stale-while-revalidate=9, stale-if-error=9");
            assert_eq!(windows(line.leak()), (Some(0), Some(0)), "{forbids}");
        }
    }
}
