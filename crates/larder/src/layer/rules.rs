//! RFC 9111's rules for a shared cache, as functions of headers and time. Section numbers refer to that RFC.

use std::{
    ops::Range,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header, request::Parts};
use larder_net::{
    freshness::{StatedFreshness, date, expires_after},
    headers::{CacheControl, age, list, remove_hop_by_hop},
    sharing::{Prohibition, cache_control, check_prohibitions, targeted_directives, vary},
};

use super::{
    CacheLayer,
    compression::plain_tag,
    entry::{BodyCoding, StoredResponse},
    insight::reasons::MissReason,
    site::{RuleChoice, actions::RuleActions},
    waiting::FillWait,
};
use crate::clock::millis;

/// The statuses that may be cached without an explicit lifetime (RFC 9110, section 15.1), except for 206.
const CACHEABLE_STATUSES: [u16; 11] = [200, 203, 204, 300, 301, 308, 404, 405, 410, 414, 501];

/// The statuses that are cached only with an explicit lifetime.
const TEMPORARY_REDIRECTS: [u16; 3] = [302, 303, 307];

/// The statuses that are about one client or its request's conditions, whatever lifetime they state.
const UNSHARED_STATUSES: [u16; 8] = [206, 304, 401, 403, 407, 412, 416, 429];

/// The headers of a stored response that a 304 does not change, because they describe the stored body (section 3.2).
const UNCHANGED_HEADERS: [&str; 5] = ["content-length", "content-encoding", "content-range", "content-md5", "etag"];

/// How long an expired response with a validator is kept for revalidation, as for a value from an HTTP origin.
const REVALIDATION_WINDOW: Duration = Duration::from_secs(600);

/// The stored end of a stale window that a response does not have. It is in the past for every clock.
pub(super) const NO_WINDOW: u64 = 0;

/// The settings that decide which responses are stored, and for how long.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct StoragePolicy {
    pub(super) shares_authorized: bool,
    pub(super) serves_stale: bool,
    pub(super) s_maxage_allows_stale: bool,
    pub(super) caches_errors: bool,
    pub(super) compresses: bool,
    pub(super) reads_cdn_headers: bool,
    /// Whether the tag headers of WordPress, Drupal and Magento count.
    pub(super) reads_cms_tags: bool,
    /// Whether the layer is the daemon's proxy, and the handler its upstream.
    pub(super) is_proxy: bool,
}

/// The stale windows for responses that state none.
#[derive(Clone, Copy, Default)]
pub(super) struct DefaultWindows {
    pub(super) while_revalidating: Duration,
    pub(super) if_error: Duration,
}

/// What the operator's settings say about the lifetime of one response.
#[derive(Clone, Copy)]
pub(super) struct LifetimeSettings<'a> {
    pub(super) rule: &'a RuleActions,
    pub(super) windows: DefaultWindows,
    /// A rule overrides the application only for an anonymous request. For others, it can only shorten a lifetime.
    pub(super) is_anonymous: bool,
}

/// What a request allows the cache to do.
pub(super) struct RequestRules {
    pub(super) choice: RuleChoice,
    pub(super) directives: CacheControl,
    /// [`FillWait::Never`] unless the handler's response to this request is whole, and may be stored.
    pub(super) wait: FillWait,
    pub(super) has_authorization: bool,
    /// Whether the request has a cookie that is not part of the key.
    pub(super) has_cookie: bool,
}

/// For how long, and for which requests, a response may be reused. Times are in milliseconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Freshness {
    /// The time at which the response's age was zero.
    pub(super) generated_ms: u64,
    /// The time at which the response becomes stale.
    pub(super) expires_ms: u64,
    /// Until when it may be served stale during a refresh (RFC 5861), or [`NO_WINDOW`].
    pub(super) while_revalidating_ms: u64,
    /// Until when it may be served stale instead of an error, or [`NO_WINDOW`].
    pub(super) if_error_ms: u64,
    /// Whether the handler stated a lifetime.
    pub(super) is_explicit: bool,
    /// Whether the handler allowed sharing with requests that have `Authorization` (section 3.5).
    pub(super) is_public: bool,
    pub(super) cookies: CookieSharing,
}

/// Whether a response may answer a request with a cookie that no setting mentions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CookieSharing {
    Allowed,
    Refused,
    /// An earlier release has stored the response, perhaps for such a request.
    Unknown,
}

impl Freshness {
    pub(super) fn age(&self, now_ms: u64) -> Duration {
        Duration::from_millis(now_ms.saturating_sub(self.generated_ms))
    }

    /// Returns the remaining lifetime, which is zero for a stale response.
    pub(super) fn ttl(&self, now_ms: u64) -> Duration {
        Duration::from_millis(self.expires_ms.saturating_sub(now_ms))
    }

    /// A response without a lifetime is never fresh, not even on a node whose clock is behind.
    pub(super) fn is_fresh(&self, now_ms: u64) -> bool {
        now_ms.max(self.generated_ms) < self.expires_ms
    }

    pub(super) fn lifetime_ms(&self) -> u64 {
        self.expires_ms.saturating_sub(self.generated_ms)
    }

    /// Returns `false` for a response that was already stale when it arrived.
    fn has_lifetime(&self) -> bool {
        self.lifetime_ms() > 0
    }

    /// Returns whether the response was fresh once, and no longer is.
    pub(super) fn has_outlived_a_lifetime(&self, now_ms: u64) -> bool {
        self.has_lifetime() && self.expires_ms <= now_ms
    }

    /// Returns until when some request can use the response without revalidating it.
    pub(super) fn usable_until_ms(&self) -> u64 {
        self.expires_ms.max(self.while_revalidating_ms).max(self.if_error_ms)
    }
}

impl RequestRules {
    pub(super) fn new(cache: &CacheLayer, choice: RuleChoice, request: &Parts) -> Self {
        let Parts { method, headers, .. } = request;
        let directives = if cache.ignores_request_cache_control {
            CacheControl::default()
        } else {
            cache_control(headers, &header::CACHE_CONTROL)
        };
        // Video players ask for a whole file as a range.
        let is_whole_range =
            |range| cache.policy.is_proxy && range == "bytes=0-" && !headers.contains_key(header::IF_RANGE);
        let is_whole = method == Method::GET && headers.get(header::RANGE).is_none_or(is_whole_range);
        let has_credentials = |name| !choice.is_anonymous && headers.contains_key(name);
        let has_authorization = has_credentials(header::AUTHORIZATION);
        let has_cookie =
            has_credentials(header::COOKIE) && !cache.site.rule(choice).actions.vary.contains(&header::COOKIE);
        let may_store = is_whole && !directives.no_store && !directives.only_if_cached;
        let wait = if !may_store {
            FillWait::Never
        } else if has_authorization || has_cookie {
            FillWait::Personal
        } else {
            FillWait::Full
        };
        Self { choice, directives, wait, has_authorization, has_cookie }
    }

    pub(super) fn is_anonymous(&self) -> bool {
        !self.has_authorization && !self.has_cookie
    }

    /// Returns whether this request and other clients may share a response. The RFC restricts only storing, but a
    /// client with credentials should not get the anonymous response either.
    pub(super) fn may_share(&self, freshness: &Freshness) -> bool {
        self.check_sharing(freshness).is_ok()
    }

    pub(super) fn check_sharing(&self, freshness: &Freshness) -> Result<(), MissReason> {
        if self.has_authorization && !freshness.is_public {
            return Err(MissReason::Authorization);
        }
        if self.has_cookie && freshness.cookies != CookieSharing::Allowed {
            // Such a response would be no hit without the cookie either.
            let is_never_fresh = freshness.expires_ms.max(freshness.while_revalidating_ms) <= freshness.generated_ms;
            return Err(if is_never_fresh { MissReason::NoCache } else { MissReason::Cookie });
        }
        Ok(())
    }

    pub(super) fn is_hit(&self, StoredResponse { freshness, .. }: &StoredResponse, now_ms: u64) -> bool {
        freshness.is_fresh(now_ms) && self.accepts(freshness, now_ms)
    }

    pub(super) fn takes_while_revalidating(&self, freshness: &Freshness, now_ms: u64) -> bool {
        now_ms < freshness.while_revalidating_ms && self.accepts(freshness, now_ms)
    }

    pub(super) fn takes_on_error(&self, freshness: &Freshness, now_ms: u64) -> bool {
        let may_replace_error = freshness.is_fresh(now_ms) || now_ms < freshness.if_error_ms;
        may_replace_error && self.accepts(freshness, now_ms)
    }

    /// Returns whether a response is meant for the client, and recent enough for it (section 5.2.1).
    fn accepts(&self, freshness: &Freshness, now_ms: u64) -> bool {
        let CacheControl { no_cache, max_age, min_fresh, .. } = self.directives;
        if no_cache || !self.may_share(freshness) {
            return false;
        }
        let is_too_old = max_age.is_some_and(|max_age| freshness.age(now_ms) >= max_age);
        let expires_too_soon = min_fresh.is_some_and(|min_fresh| freshness.ttl(now_ms) < min_fresh);
        !is_too_old && !expires_too_soon
    }
}

impl StoragePolicy {
    /// Returns whether a status can be stored only because `caches_errors` or `rule` says so.
    pub(super) fn caches_as_error(&self, status: StatusCode, rule: &RuleActions) -> bool {
        let is_listed = |list: &[u16]| list.contains(&status.as_u16());
        let is_ordinary = is_listed(&CACHEABLE_STATUSES) || is_listed(&TEMPORARY_REDIRECTS);
        let is_wanted = self.caches_errors || rule.ttl_for(status).is_some();
        is_wanted && !is_ordinary && !is_listed(&UNSHARED_STATUSES) && !status.is_informational()
    }

    /// Returns the freshness of a response, or why it must not be stored (section 3). `handled_ms` is the time from
    /// calling the handler to its response.
    pub(super) fn freshness(
        &self,
        status: StatusCode,
        response: &HeaderMap,
        settings: LifetimeSettings<'_>,
        handled_ms: Range<u64>,
    ) -> Result<Freshness, MissReason> {
        let now_ms = handled_ms.end;
        let LifetimeSettings { rule, windows, .. } = settings;
        let (mut directives, mut stated) = self.read_directives(response, now_ms);
        let is_overridden = settings.override_directives(status, response, stated.lifetime, &mut directives);
        if is_overridden {
            stated = StatedFreshness::new(&directives, None);
        }
        // `drop_set_cookie` has already removed the cookies that don't count, because a stored one would be replayed.
        check_prohibitions(&directives, response, |_| false).map_err(|prohibition| match prohibition {
            Prohibition::Private => MissReason::Private,
            Prohibition::NoStore => MissReason::NoStore,
            Prohibition::SetCookie => MissReason::SetCookie,
        })?;
        if !is_overridden && !self.caches_errors && self.caches_as_error(status, rule) {
            return Err(MissReason::Status);
        }
        let lifetime = self.lifetime(status, stated.lifetime, rule)?;
        let generated_ms = if is_overridden { now_ms } else { generated_ms(response, handled_ms) };
        let expires_ms = generated_ms.saturating_add(millis(lifetime));
        let is_fresh = expires_ms > now_ms;

        let outlives_expiry = self.serves_stale && !self.caches_as_error(status, rule);
        let allows_defaults = stated.allows_default_windows || self.s_maxage_allows_stale;
        let defaults = if is_fresh && allows_defaults { windows } else { DefaultWindows::default() };
        let window_end = |window: Duration| {
            if outlives_expiry && !window.is_zero() { expires_ms.saturating_add(millis(window)) } else { NO_WINDOW }
        };
        // A server's validators often ignore who asks, so only anonymous clients get a response that arrives stale.
        let may_reach_users = is_fresh && !is_overridden;
        let mut freshness = Freshness {
            generated_ms,
            expires_ms: if is_fresh { expires_ms } else { generated_ms },
            while_revalidating_ms: window_end(stated.stale_while_revalidate.unwrap_or(defaults.while_revalidating)),
            if_error_ms: window_end(stated.stale_if_error.unwrap_or(defaults.if_error)),
            is_explicit: may_reach_users && stated.lifetime.is_some(),
            is_public: may_reach_users && allows_authorization(&directives),
            cookies: CookieSharing::Refused,
        };
        freshness.cookies = self.cookie_sharing(response, &freshness);

        let is_usable = now_ms < freshness.usable_until_ms();
        let can_revalidate = outlives_expiry && has_validator(response, &freshness);
        if is_usable || can_revalidate { Ok(freshness) } else { Err(MissReason::NoCache) }
    }

    /// Returns whether a public response to a request with `Authorization` may be stored. Servers such as Express mark
    /// all files as `public`, even those behind a login, so by default it must also address shared caches.
    pub(super) fn stores_authorized(&self, response: &HeaderMap, now_ms: u64) -> bool {
        let (directives, _) = self.read_directives(response, now_ms);
        // That header is often set for a whole site, so it must itself say what section 3.5 demands.
        let is_public_for_cdns = self.lifetime_for_cdns(response).is_some_and(|it| allows_authorization(&it));
        self.shares_authorized || directives.s_maxage.is_some() || is_public_for_cdns
    }

    /// Returns whether the response to a request with a cookie may be stored. Sites set `max-age` and `public` on all
    /// their pages for the sake of browsers, so the response must address shared caches, or be kept for that cookie.
    pub(super) fn stores_with_cookie(&self, response: &HeaderMap, now_ms: u64) -> bool {
        let (directives, _) = self.read_directives(response, now_ms);
        let varies_by_cookie = vary(response).is_some_and(|names| names.contains(&header::COOKIE));
        directives.s_maxage.is_some() || self.lifetime_for_cdns(response).is_some() || varies_by_cookie
    }

    /// Returns the directives of `CDN-Cache-Control`, if they apply to this cache and state a lifetime.
    fn lifetime_for_cdns(&self, response: &HeaderMap) -> Option<CacheControl> {
        let for_cdns = cache_control(response, &header::CDN_CACHE_CONTROL);
        (self.reads_cdn_headers && for_cdns.max_age.is_some()).then_some(for_cdns)
    }

    /// As with `Authorization`, `public` is enough to serve a response that a request without cookies has stored.
    pub(super) fn cookie_sharing(&self, response: &HeaderMap, freshness: &Freshness) -> CookieSharing {
        let is_for_users = freshness.is_public || self.stores_with_cookie(response, freshness.generated_ms);
        if freshness.is_explicit && is_for_users { CookieSharing::Allowed } else { CookieSharing::Refused }
    }

    /// Reads the headers that apply to this cache. Those for CDNs replace both `Cache-Control` and `Expires`.
    pub(super) fn read_directives(&self, response: &HeaderMap, now_ms: u64) -> (CacheControl, StatedFreshness) {
        if self.reads_cdn_headers
            && let Some(directives) = targeted_directives(response).next()
        {
            let stated = StatedFreshness::new(&directives, None);
            return (directives, stated);
        }
        let directives = cache_control(response, &header::CACHE_CONTROL);
        let now = UNIX_EPOCH + Duration::from_millis(now_ms);
        let stated = StatedFreshness::new(&directives, expires_after(response, now));
        (directives, stated)
    }

    /// Returns the lifetime of a response with this status. Only some statuses may take the default.
    fn lifetime(
        &self,
        status: StatusCode,
        stated: Option<Duration>,
        rule: &RuleActions,
    ) -> Result<Duration, MissReason> {
        let rule_ttl = rule.ttl_for(status);
        if rule_ttl == Some(Duration::ZERO) {
            return Err(MissReason::Status);
        }
        let lifetime = if CACHEABLE_STATUSES.contains(&status.as_u16()) {
            stated.or(rule.default_ttl).ok_or(MissReason::NoLifetime)?
        } else if TEMPORARY_REDIRECTS.contains(&status.as_u16()) || self.caches_as_error(status, rule) {
            stated.ok_or(MissReason::Status)?
        } else {
            return Err(MissReason::Status);
        };
        Ok(rule_ttl.map_or(lifetime, |ttl| ttl.min(lifetime)))
    }
}

impl CacheLayer {
    pub(super) fn lifetime_settings<'a>(&self, rule: &'a RuleActions, is_anonymous: bool) -> LifetimeSettings<'a> {
        let config = self.group.config();
        let windows = DefaultWindows {
            while_revalidating: rule.stale_while_revalidate.unwrap_or(config.stale_while_revalidate),
            if_error: rule.stale_if_error.unwrap_or(config.stale_if_error),
        };
        LifetimeSettings { rule, windows, is_anonymous }
    }
}

impl LifetimeSettings<'_> {
    /// Puts the rule's lifetime into `directives`, and returns whether it did.
    fn override_directives(
        &self,
        status: StatusCode,
        response: &HeaderMap,
        stated: Option<Duration>,
        directives: &mut CacheControl,
    ) -> bool {
        let otherwise =
            stated.or(self.rule.default_ttl).unwrap_or_default().saturating_sub(age(response).unwrap_or_default());
        let minimum = self.rule.min_ttl.filter(|min_ttl| otherwise < *min_ttl && takes_rule_ttl(status));
        let Some(ttl) = self.rule.ttl_for(status).or(minimum).filter(|_| self.is_anonymous) else { return false };
        if self.rule.ignore_cache_control {
            *directives = CacheControl::default();
        } else if cache_control(response, &header::CACHE_CONTROL).no_store {
            // The directives may be those for CDNs, which lack this one.
            return false;
        }
        directives.no_cache = false;
        directives.s_maxage = None;
        directives.max_age = Some(ttl);
        true
    }
}

/// Returns whether a rule's `ttl` covers a status. A file that was missing during a deploy must not stay so for a week.
pub(super) fn takes_rule_ttl(status: StatusCode) -> bool {
    status.as_u16() < 400 && CACHEABLE_STATUSES.contains(&status.as_u16())
}

/// Returns whether a rule may give a status a lifetime.
#[must_use]
pub fn is_shareable_status(status: u16) -> bool {
    !UNSHARED_STATUSES.contains(&status)
}

fn allows_authorization(directives: &CacheControl) -> bool {
    directives.public || directives.must_revalidate || directives.s_maxage.is_some()
}

/// Returns when a response's age was zero, by its `Age` or its `Date`, whichever makes it older (section 4.2.3).
fn generated_ms(response: &HeaderMap, handled_ms: Range<u64>) -> u64 {
    let by_age = match age(response) {
        // Only a response with an age came from another server, and may have spent time in transit.
        Some(age) => handled_ms.start.saturating_sub(millis(age)),
        None => handled_ms.end,
    };
    let by_date = date(response).and_then(|date| date.duration_since(UNIX_EPOCH).ok());
    by_age.min(by_date.map_or(handled_ms.end, millis))
}

/// Returns how long a response stays in the cache.
pub(super) fn retention(StoredResponse { freshness, headers, .. }: &StoredResponse, now_ms: u64) -> Duration {
    let usable_for = Duration::from_millis(freshness.usable_until_ms().saturating_sub(now_ms));
    if has_validator(headers, freshness) {
        usable_for.max(freshness.ttl(now_ms) + REVALIDATION_WINDOW)
    } else {
        usable_for
    }
}

/// Returns the conditions that ask whether a response is still current (section 4.3.1).
///
/// A response that never had a lifetime may be meant for one client, and a date would confirm it for others too.
pub(super) fn validators(response: &HeaderMap, freshness: &Freshness) -> Vec<(HeaderName, HeaderValue)> {
    let mut conditions = Vec::new();
    if let Some(etag) = response.get(header::ETAG) {
        conditions.push((header::IF_NONE_MATCH, etag.clone()));
    }
    if freshness.has_lifetime()
        && let Some(modified) = response.get(header::LAST_MODIFIED)
    {
        conditions.push((header::IF_MODIFIED_SINCE, modified.clone()));
    }
    conditions
}

fn has_validator(response: &HeaderMap, freshness: &Freshness) -> bool {
    !validators(response, freshness).is_empty()
}

/// Returns the headers of a stored response after a 304 has confirmed it (section 4.3.4).
pub(super) fn updated_headers(cache: &CacheLayer, mut stored: HeaderMap, mut not_modified: HeaderMap) -> HeaderMap {
    cache.add_tags(&mut stored, &mut not_modified);
    for name in UNCHANGED_HEADERS {
        not_modified.remove(name);
    }
    stored.remove(header::AGE);
    stored.remove(header::DATE);
    stored.extend(not_modified);
    stored
}

/// Returns whether the value of `If-Range` is a strong validator of the response (RFC 9110, section 13.1.5).
pub(super) fn is_current(validator: &HeaderValue, response: &HeaderMap, coding: BodyCoding) -> bool {
    if validator.as_bytes().starts_with(b"\"") {
        return response.get(header::ETAG) == Some(validator);
    }
    // A date does not say whether the client has the start of the plain body or of the compressed one.
    coding == BodyCoding::AsSent && response.get(header::LAST_MODIFIED) == Some(validator)
}

/// Returns the headers to store for a response that arrives at `now_ms`.
pub(super) fn stored_headers(response: &HeaderMap, now_ms: u64) -> HeaderMap {
    let mut stored = response.clone();
    remove_hop_by_hop(&mut stored);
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
        let is_same = |sent: &[u8]| {
            let plain = plain_tag(sent);
            let tag = plain.as_deref().unwrap_or(sent);
            etag == Some(weak(tag))
        };
        return list(request, &header::IF_NONE_MATCH).any(|tag| tag == b"*" || is_same(tag));
    }
    let Some(since) = strict_date(request, &header::IF_MODIFIED_SINCE) else { return false };
    let modified = strict_date(response, &header::LAST_MODIFIED).or_else(|| strict_date(response, &header::DATE));
    modified.is_some_and(|modified| modified <= since)
}

/// Parses a date for a condition, which must be ignored unless it is a valid HTTP date (RFC 9110, section 13.1.3).
fn strict_date(headers: &HeaderMap, name: &HeaderName) -> Option<SystemTime> {
    let text = headers.get(name)?.to_str().ok()?;
    httpdate::parse_http_date(text).ok()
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

    /// Returns the seconds for which a response is stored.
    fn ttl(status: u16, lines: &str) -> Option<u64> {
        freshness(StoragePolicy::default(), status, lines).map(|found| found.ttl(NOW_MS).as_secs())
    }

    /// The default lifetime is 7 s. The group's windows are 100 s while revalidating, and 200 s after an error.
    fn freshness(policy: StoragePolicy, status: u16, lines: &str) -> Option<Freshness> {
        let windows =
            DefaultWindows { while_revalidating: Duration::from_secs(100), if_error: Duration::from_secs(200) };
        let rule = &RuleActions { default_ttl: Some(Duration::from_secs(7)), ..RuleActions::default() };
        let settings = LifetimeSettings { rule, windows, is_anonymous: true };
        policy.freshness(status.try_into().unwrap(), &headers(lines), settings, NOW_MS..NOW_MS).ok()
    }

    #[test]
    fn stale_windows_come_from_the_response_or_the_group_unless_forbidden() {
        let ends = |serves_stale, directives| {
            let policy = StoragePolicy { serves_stale, ..StoragePolicy::default() };
            let found = freshness(policy, 200, &format!("cache-control: {directives}\netag: \"a\""))?;
            Some([found.while_revalidating_ms, found.if_error_ms].map(|end| end.saturating_sub(NOW_MS) / 1_000))
        };
        for (directives, expected) in [
            ("max-age=1", [101, 201]),
            ("max-age=1, stale-while-revalidate=5, stale-if-error=0", [6, 0]),
            ("s-maxage=1, stale-if-error=5", [0, 6]),
            ("max-age=1, must-revalidate, stale-if-error=5", [0, 0]),
            ("max-age=1, proxy-revalidate", [0, 0]),
            ("max-age=0", [0, 0]),
            ("max-age=9, no-cache, stale-if-error=5", [0, 0]),
        ] {
            assert_eq!(ends(true, directives), Some(expected), "{directives}");
        }
        assert_eq!([ends(false, "max-age=1, stale-if-error=5"), ends(false, "no-cache")], [Some([0, 0]), None]);
    }

    #[test]
    fn group_windows_apply_to_s_maxage_on_request() {
        let policy = StoragePolicy { serves_stale: true, s_maxage_allows_stale: true, ..StoragePolicy::default() };
        let end = |directives| freshness(policy, 200, &format!("cache-control: {directives}")).unwrap().if_error_ms;
        assert_eq!(["s-maxage=1", "s-maxage=1, must-revalidate"].map(end), [NOW_MS + 201_000, 0]);
    }

    #[test]
    fn headers_for_cdns_replace_cache_control_if_they_are_read() {
        let policy = StoragePolicy { reads_cdn_headers: true, ..StoragePolicy::default() };
        for (lines, expected) in [
            ("cdn-cache-control: max-age=60\ncache-control: no-store\nexpires: 0", Some(60)),
            ("cdn-cache-control: no-store\ncache-control: max-age=60", None),
            ("cdn-cache-control: public\ncache-control: no-store", None),
            ("cdn-cache-control: max-age=60\ncache-control: private", None),
            ("cdn-cache-control: max-age=60\nset-cookie: a=b", None),
            ("cdn-cache-control: max-age=5\nsurrogate-control: max-age=60", Some(5)),
            ("surrogate-control: max-age=60\ncache-control: max-age=0", Some(60)),
        ] {
            assert_eq!(freshness(policy, 200, lines).map(|found| found.ttl(NOW_MS).as_secs()), expected, "{lines}");
        }
        assert_eq!(ttl(200, "cdn-cache-control: max-age=60\ncache-control: max-age=5"), Some(5));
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
            ("expires: Fri, 31 Dec 9999 23:59:59 GMT", 1 << 31),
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
        let settings =
            LifetimeSettings { rule: &RuleActions::default(), windows: DefaultWindows::default(), is_anonymous: true };
        let without_default =
            StoragePolicy::default().freshness(StatusCode::OK, &HeaderMap::new(), settings, NOW_MS..NOW_MS);
        assert_eq!(without_default, Err(MissReason::NoLifetime));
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
