//! Decides what becomes of the pages of 0.1.1 and earlier, which snapshots and peers may still hold.
//!
//! Those releases stored the response to a request with a cookie if it stated any lifetime, and did not record that the
//! request had one. Such a page is served only if today's rules would have stored it whatever its request was.

use http::header;

use super::{
    CacheLayer,
    entry::StoredResponse,
    rules::CookieSharing,
    site::{PageRule, stamp::RuleStamp},
};

impl CacheLayer {
    /// Works out whether requests with cookies may have a page that does not say so. Returns `false` if the page may be
    /// personal, and must count as missing.
    #[inline]
    pub(super) fn adopt(&self, rule: &PageRule, page: &mut StoredResponse) -> bool {
        page.freshness.cookies != CookieSharing::Unknown || self.adopt_earlier_page(rule, page)
    }

    #[cold]
    fn adopt_earlier_page(&self, rule: &PageRule, page: &mut StoredResponse) -> bool {
        // Under this rule, a lookup accepts a page only from a key that depends on the cookies.
        let is_keyed_by_cookie = rule.actions.vary.contains(&header::COOKIE);
        // The settings of today say nothing about those under which the page was stored.
        let was_protected = page.stamp.as_ref().is_some_and(RuleStamp::rules_out_cookies);
        let allows_cookies = self.policy.stores_with_cookie(&page.headers, page.freshness.generated_ms);
        let is_impersonal = is_keyed_by_cookie || was_protected || allows_cookies;
        if !is_impersonal && self.may_stem_from_cookie(page) {
            return false;
        }
        page.freshness.cookies = self.policy.cookie_sharing(&page.headers, &page.freshness);
        true
    }

    /// Returns whether an earlier release would have stored the page's body for a request with a cookie.
    fn may_stem_from_cookie(&self, page: &StoredResponse) -> bool {
        // A rule's lifetime is only for anonymous requests, but a 304 to one of them may have renewed a personal page.
        let has_validator = page.headers.contains_key(header::ETAG) || page.headers.contains_key(header::LAST_MODIFIED);
        let (_, stated) = self.policy.read_directives(&page.headers, page.freshness.generated_ms);
        let states_lifetime = stated.lifetime.is_some_and(|lifetime| !lifetime.is_zero());
        page.freshness.is_explicit || (has_validator && states_lifetime)
    }
}
