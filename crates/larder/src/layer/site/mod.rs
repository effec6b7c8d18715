//! [`SiteRules`]: the operator's rules, which say how each part of a site is cached.
//!
//! A request gets the first rule that matches it, or else the settings for the whole site. Bypasses are a list of their
//! own, so that no rule can hide one. Settings such as `bypass_paths` are members of that list too.
//!
//! A page that was stored under other rules may be one that these rules keep from the cache. The proxy therefore gives
//! each page the [stamp](stamp) of its rule.

pub(super) mod actions;
pub(super) mod conditions;
pub(super) mod filter;
mod languages;
mod paths;
pub(super) mod patterns;
pub(super) mod redirect;
mod set_cookie;
pub(super) mod stamp;

use std::borrow::Cow;

use http::{HeaderValue, Method, Response, header, request::Parts};
use http_body::Body;

use self::{
    actions::RuleActions,
    conditions::{RequestFacts, RequestMatcher, RuleConditions},
    filter::{cookie_name, cookies},
    paths::PathReadings,
    patterns::{MatchWidth, NamePatterns},
    stamp::{CMS_TAGS, RuleStamp, Safeguards},
};
use super::{
    entry::KeyInput,
    insight::{names::cookie_names, reasons::MissReason},
    rules::StoragePolicy,
    target,
};

/// All rules of a site. Nothing here needs the cache, so they also apply while a node starts.
#[derive(Clone, Default, Debug)]
pub struct SiteRules {
    bypasses: Vec<BypassRule>,
    rules: Vec<PageRule>,
    /// Applies if none of the `rules` does.
    pub(super) whole_site: PageRule,
    safeguards_of_bypasses: Safeguards,
}

#[derive(Clone, Default, Debug)]
pub(super) struct PageRule {
    /// Its position in the operator's list, from 1.
    number: Option<usize>,
    matcher: RequestMatcher,
    pub(super) actions: RuleActions,
    /// The rule's own `ignore_cookies`, which cause no bypass.
    exempt_cookies: NamePatterns,
    /// Only the proxy's rules have one.
    pub(super) stamp: Option<RuleStamp>,
    /// A hash of the stamp's safeguards.
    pub(super) safeguards_id: u64,
}

impl PageRule {
    pub(super) fn stamp_id(&self) -> Option<u64> {
        self.stamp.as_ref().map(|stamp| stamp.id)
    }

    /// Returns whether the rule's own `ignore_cookies` lists a cookie of a request or a response.
    fn exempts(&self, cookie: &[u8]) -> bool {
        self.exempt_cookies.matches(cookie_name(cookie))
    }

    /// Returns a hash of the cookies that `drop_set_cookie` removes even if a bypass lists them. Ignoring a cookie makes
    /// a request less personal, but it also lets the response to a login be stored. So neither list of two is safer.
    fn stamp_of_overlooked_logins(&self, bypasses_any_cookie: bool) -> u64 {
        let (mut exempt, mut ignored) = (NamePatterns::default(), NamePatterns::default());
        if self.actions.drop_set_cookie {
            exempt.add(&self.exempt_cookies);
            if bypasses_any_cookie {
                ignored.add(&self.actions.filter.ignore_cookies);
            }
        }
        let mut stamp = KeyInput::new();
        exempt.add_to_stamp(&mut stamp);
        ignored.add_to_stamp(&mut stamp);
        stamp.hash().prefix()
    }
}

#[derive(Clone, Debug)]
struct BypassRule {
    number: Option<usize>,
    reason: MissReason,
    matcher: RequestMatcher,
    actions: RuleActions,
    /// A bypass of whole URLs has none, because no request can reach their old pages.
    stamp: Option<u64>,
}

impl BypassRule {
    /// Returns whether this lists the cookie, and the request's `rule` does not exempt it.
    fn covers_cookie(&self, cookie: &[u8], rule: &PageRule) -> bool {
        let listed = &self.matcher.cookies;
        let name = cookie_name(cookie);
        // A bare `*` leaves out the cookies that are ignored by name.
        let is_caught = listed.has_catch_all && !rule.actions.filter.ignore_cookies.matches_by_name(name);
        (is_caught || listed.matches_by_name(name)) && !rule.exempts(cookie)
    }
}

/// What [`SiteRules`] say about one request. The default is for a request that the cache never sees.
#[derive(Clone, Copy, Default, Debug)]
pub struct RuleChoice {
    rule: Option<usize>,
    bypass: Option<usize>,
    pub(super) may_use_cache: bool,
    /// Whether the request may use the cache, and the handler gets neither cookies nor `Authorization` with it.
    pub(super) is_anonymous: bool,
    /// Whether the rule's own `ignore_cookies` has removed a cookie from the request.
    has_lost_cookies: bool,
}

impl SiteRules {
    /// Starts with the settings for the whole site.
    #[must_use]
    pub fn new(actions: RuleActions) -> Self {
        Self { whole_site: PageRule { actions, ..PageRule::default() }, ..Self::default() }
    }

    /// Appends a rule that is no bypass.
    pub fn add_rule(&mut self, number: usize, conditions: &RuleConditions, mut actions: RuleActions) {
        let exempt_cookies = actions.filter.ignore_cookies.clone();
        actions.inherit(&self.whole_site.actions);
        // The page of a request that was selected by a header must not reach the clients with other values.
        actions.vary.extend(conditions.headers.iter().map(|(name, _)| name.clone()));
        let matcher = RequestMatcher::new(conditions, MatchWidth::Narrow);
        self.rules.push(PageRule { number: Some(number), matcher, actions, exempt_cookies, ..PageRule::default() });
    }

    /// Appends a bypass. One without a `number` stands for a setting such as `bypass_paths`, whose list may be empty.
    pub fn add_bypass(&mut self, number: Option<usize>, conditions: &RuleConditions, actions: RuleActions) {
        let reason = match number {
            Some(_) => MissReason::BypassRule,
            None if !conditions.paths.is_empty() => MissReason::BypassPath,
            None if !conditions.cookies.is_empty() => MissReason::BypassCookie,
            None if !conditions.headers.is_empty() => MissReason::BypassHeader,
            None => return,
        };
        let conditions = &conditions.with_directories();
        let matcher = RequestMatcher::new(conditions, MatchWidth::Wide);
        let stamp = conditions.tells_clients_apart().then(|| conditions.stamp());
        self.safeguards_of_bypasses.add_bypass(conditions);
        self.bypasses.push(BypassRule { number, reason, matcher, actions, stamp });
    }

    /// Gives each rule its stamp, which also covers the switches of the layer's `policy`.
    pub(super) fn with_stamps(mut self, policy: &StoragePolicy) -> Self {
        let mut of_site = self.safeguards_of_bypasses.clone();
        of_site.add_if(!policy.shares_authorized, "no share_authorized");
        of_site.add_if(policy.reads_cms_tags, CMS_TAGS);
        let bypasses_any_cookie = self.bypasses.iter().any(|bypass| bypass.matcher.cookies.has_catch_all);
        for rule in self.rules.iter_mut().chain([&mut self.whole_site]) {
            let mut id = KeyInput::new();
            id.add(&[policy.shares_authorized, policy.reads_cms_tags].map(u8::from));
            id.add_set(self.bypasses.iter().filter_map(|bypass| bypass.stamp).map(u64::to_le_bytes));
            rule.actions.add_to_stamp(&mut id);
            let mut safeguards = of_site.clone();
            rule.actions.add_safeguards(&mut safeguards);
            safeguards.add_each("logins", [rule.stamp_of_overlooked_logins(bypasses_any_cookie).to_le_bytes()]);
            rule.safeguards_id = safeguards.id();
            rule.stamp = Some(RuleStamp::new(id.hash().prefix(), safeguards));
        }
        self
    }

    /// Returns the stamp's ID that the pages of releases without stamps count as having, unless those releases could not
    /// have had these settings.
    pub(super) fn stamp_of_earlier_pages(&self) -> Option<u64> {
        let is_new = |bypass: &BypassRule| bypass.stamp.is_some() && bypass.reason != MissReason::BypassCookie;
        let has_new_settings = self.bypasses.iter().any(is_new) || self.whole_site.actions.upstream_host.is_some();
        self.whole_site.stamp_id().filter(|_| !has_new_settings)
    }

    /// Finds the rules for a request. If the cache may answer it, this also removes what they ignore.
    pub fn apply_to_request(&self, request: &mut Parts, body: &impl Body) -> RuleChoice {
        let mut choice = self.choose(request);
        let is_read = matches!(request.method, Method::GET | Method::HEAD);
        if is_read && choice.bypass.is_none() && !target::must_bypass(request, body) {
            let rule = self.rule(choice);
            choice.has_lost_cookies = cookies(&request.headers).any(|cookie| rule.exempts(cookie));
            rule.actions.clean(request);
            let headers = &request.headers;
            choice.may_use_cache = true;
            choice.is_anonymous = !headers.contains_key(header::COOKIE) && !headers.contains_key(header::AUTHORIZATION);
        }
        choice
    }

    fn choose(&self, request: &Parts) -> RuleChoice {
        let facts = RequestFacts::of(request);
        let rule = self.rules.iter().position(|rule| rule.matcher.matches(&facts));
        let choice = RuleChoice { rule, ..RuleChoice::default() };
        let applies = |bypass: &BypassRule| {
            let has_cookie = || self.bypass_cookies(bypass, choice, request).next().is_some();
            bypass.matcher.matches(&facts) && (bypass.matcher.cookies.is_empty() || has_cookie())
        };
        RuleChoice { bypass: self.bypasses.iter().position(applies), ..choice }
    }

    fn bypass_cookies<'a>(
        &'a self,
        bypass: &'a BypassRule,
        choice: RuleChoice,
        request: &'a Parts,
    ) -> impl Iterator<Item = &'a [u8]> {
        cookies(&request.headers).filter(move |cookie| bypass.covers_cookie(cookie, self.rule(choice)))
    }

    pub(super) fn rule(&self, choice: RuleChoice) -> &PageRule {
        choice.rule.map_or(&self.whole_site, |index| &self.rules[index])
    }

    /// Returns all rules but the bypasses.
    pub(super) fn all(&self) -> impl Iterator<Item = &PageRule> {
        self.rules.iter().chain([&self.whole_site])
    }

    fn bypass(&self, choice: RuleChoice) -> Option<&BypassRule> {
        choice.bypass.map(|index| &self.bypasses[index])
    }

    /// Returns why a request goes past the cache, and the names of the cookies that make it.
    pub(super) fn bypass_reason(&self, choice: RuleChoice, request: &Parts) -> (MissReason, Vec<String>) {
        match (&request.method, self.bypass(choice)) {
            (&Method::GET | &Method::HEAD, Some(bypass)) => {
                (bypass.reason, cookie_names(self.bypass_cookies(bypass, choice, request)))
            }
            (&Method::GET | &Method::HEAD, None) => (MissReason::Request, Vec::new()),
            _ => (MissReason::Method, Vec::new()),
        }
    }

    /// Returns the `Host` that the application gets instead of the client's.
    #[must_use]
    pub fn upstream_host(&self, choice: RuleChoice) -> Option<&HeaderValue> {
        let of_bypass = self.bypass(choice).and_then(|bypass| bypass.actions.upstream_host.as_ref());
        of_bypass.or(self.rule(choice).actions.upstream_host.as_ref())
    }

    /// Returns the number of the rule that has decided how a request is cached.
    #[must_use]
    pub fn number(&self, choice: RuleChoice) -> Option<usize> {
        self.bypass(choice).map_or(self.rule(choice).number, |bypass| bypass.number)
    }

    /// Sets and hides the headers of a response that is about to be sent. The most specific rule has the last word.
    pub fn apply_to_response<B>(&self, choice: RuleChoice, response: &mut Response<B>) {
        let rule = &self.rule(choice).actions;
        let site = &self.whole_site.actions;
        let numbered =
            || choice.rule.map(|_| rule).into_iter().chain(self.bypass(choice).map(|bypass| &bypass.actions));
        let must_know = site.edits_sharing_header() || numbered().any(RuleActions::edits_sharing_header);
        let is_for_everyone = must_know && choice.is_anonymous && rule.is_for_everyone(response);
        let headers = response.headers_mut();
        // The handler has taken this client for a new one, so its cookies would replace the client's session.
        if rule.drop_set_cookie && choice.has_lost_cookies {
            set_cookie::remove_if(headers, |line| self.rule(choice).exempts(line));
        }
        site.hide_in(headers, true);
        site.set_in(headers, is_for_everyone);
        for actions in numbered() {
            actions.hide_in(headers, is_for_everyone);
            actions.set_in(headers, is_for_everyone);
        }
    }

    /// Removes the cookies of the handler's response, if the rule says so. They stay if the client has credentials or is
    /// just being logged in, because they may be all that keeps its personal page from being stored.
    pub(super) fn drop_set_cookie<B>(&self, choice: RuleChoice, response: &mut Response<B>, now_ms: u64) {
        let rule = self.rule(choice);
        if !rule.actions.drop_set_cookie || !choice.is_anonymous || !rule.actions.may_cache(response) {
            return;
        }
        // Some applications delete their login cookie in every response to an anonymous client.
        let is_login = |line: &HeaderValue| {
            let is_bypassed = self.bypasses.iter().any(|bypass| bypass.covers_cookie(line.as_bytes(), rule));
            is_bypassed && !set_cookie::is_deletion(line, now_ms)
        };
        if !response.headers().get_all(header::SET_COOKIE).iter().any(is_login) {
            response.headers_mut().remove(header::SET_COOKIE);
        }
    }

    /// Returns each target under which a URL may be cached. A purge lacks the headers that select a visitor's rule.
    pub(super) fn plain_targets<'a>(&self, path_and_query: &'a str) -> Vec<Cow<'a, str>> {
        let path = PathReadings::of(path_and_query.split('?').next().unwrap_or_default());
        let rules = self.all().filter(|rule| rule.matcher.matches_path(|| &path));
        let mut targets = Vec::from_iter(rules.map(|rule| rule.actions.filter.plain_target(path_and_query)));
        // Another node may not ignore these parameters yet.
        targets.push(path_and_query.into());
        targets.sort_unstable();
        targets.dedup();
        targets
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn final_slash_of_a_bypass_covers_the_directory_but_not_the_whole_site() {
        let list = |texts: &[&str]| Vec::from_iter(texts.iter().map(ToString::to_string));
        let (paths, except_paths) = (list(&["/", "*/", "/account/"]), list(&["/account/help/"]));
        let mut site = SiteRules::default();
        site.add_bypass(
            Some(1),
            &RuleConditions { paths, except_paths, ..RuleConditions::default() },
            RuleActions::default(),
        );
        for (path, is_bypassed) in
            [("/account/orders", true), ("/account/help/", false), ("/account/help/a", true), ("/accounts", false)]
        {
            let (request, ()) = http::Request::get(path).body(()).unwrap().into_parts();
            assert_eq!(site.choose(&request).bypass.is_some(), is_bypassed, "{path}");
        }
    }

    #[test]
    fn cookie_in_both_lists_is_ignored_only_if_that_list_alone_names_it() {
        let (request, ()) = http::Request::get("/").header("cookie", "_ga=1").body(()).unwrap().into_parts();
        for (bypassed, ignored, expected) in
            [("*", "_g*", false), ("_g.*", "*", true), ("*", "*", true), ("_*", "_ga", true), ("ga", "", false)]
        {
            let mut site = SiteRules::default();
            site.whole_site.actions.filter.ignore_cookies = NamePatterns::from_iter([ignored]);
            let conditions = RuleConditions { cookies: vec![bypassed.into()], ..RuleConditions::default() };
            site.add_bypass(None, &conditions, RuleActions::default());
            assert_eq!(site.choose(&request).bypass.is_some(), expected, "{bypassed} against {ignored}");
        }
    }
}
