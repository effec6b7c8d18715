//! Decides what becomes of a page that was stored under other rules, as after a reload or during a rollout.
//!
//! Nodes with different rules must not keep replacing each other's pages. So a node replaces such a page only if the
//! other nodes can serve the new one. Otherwise each set of rules gets a variant of its own.

use http::HeaderName;

use super::{
    CacheLayer,
    entry::StoredResponse,
    rules::CookieSharing,
    site::PageRule,
    variants::{BY_SAFEGUARDS, BY_STAMP_ID},
};

/// How a page relates to the rule of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PageFit {
    /// The rule would have let the page in, for at least as long.
    Usable,
    /// The rule is stricter, so a page that is stored under it suits both.
    TooLax,
    /// Neither side can be expected to serve the other's page.
    Incompatible,
}

/// Returns the name of the index that would keep `page` apart from the pages under `rule`. If possible, that index does
/// not depend on lifetimes, so that a later change of a `ttl` finds the pages.
pub(super) fn index_between(rule: &PageRule, page: &StoredResponse) -> Option<&'static HeaderName> {
    let (own, other) = (rule.stamp.as_ref()?, page.stamp.as_ref()?);
    Some(if own.safeguards == other.safeguards { &BY_STAMP_ID } else { &BY_SAFEGUARDS })
}

impl CacheLayer {
    #[inline]
    pub(super) fn fit(&self, rule: &PageRule, page: &StoredResponse) -> PageFit {
        let has_same_rules = match &page.stamp {
            // The ID leaves out a safeguard, so that it stays the same as in the releases that record none.
            Some(stamp) if stamp.safeguards.is_some() => page.stamp == rule.stamp,
            Some(stamp) => Some(stamp.id) == rule.stamp_id(),
            None => self.shared.stamp_of_earlier_pages == rule.stamp_id(),
        };
        if has_same_rules { PageFit::Usable } else { self.fit_under_other_rules(rule, page) }
    }

    #[cold]
    fn fit_under_other_rules(&self, rule: &PageRule, page: &StoredResponse) -> PageFit {
        let (Some(own), Some(other)) = (&rule.stamp, &page.stamp) else { return PageFit::TooLax };
        let (settings, stored_ms) = (self.lifetime_settings(&rule.actions, true), page.freshness.generated_ms);
        // A node that stored nothing would replace the page by a marker.
        let Ok(allowed) = self.policy.freshness(page.status, &page.headers, settings, stored_ms..stored_ms) else {
            return PageFit::Incompatible;
        };
        let (allowed_ms, given_ms) = (allowed.lifetime_ms(), page.freshness.lifetime_ms());
        // A page whose lifetime comes from a rule is only for anonymous clients, so it can't replace one for all.
        let loses_cookies =
            page.freshness.cookies == CookieSharing::Allowed && allowed.cookies != CookieSharing::Allowed;
        let loses_authorization = page.freshness.is_public && !allowed.is_public;
        let reaches_same_clients = !loses_cookies && !loses_authorization;
        if other.has_all_safeguards_of(own) && given_ms <= allowed_ms {
            PageFit::Usable
        } else if own.has_all_safeguards_of(other) && allowed_ms <= given_ms && reaches_same_clients {
            PageFit::TooLax
        } else {
            PageFit::Incompatible
        }
    }
}
