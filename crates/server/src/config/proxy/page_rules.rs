//! The tables `[[proxy.rules]]`, and how they and the settings for the whole site become the cache's rules.

use std::{collections::BTreeMap, str::FromStr, time::Duration};

use http::HeaderMap;
use larder::internal::{RequestFilter, RuleActions, RuleConditions, SiteRules};

use super::{
    ProxyConfig,
    patterns::{
        HEADER_CONDITIONS, HEADERS, HIDDEN_HEADERS, HOSTS, IGNORED_HEADERS, NAMES, PARAMETERS, PATHS, PATTERNS_MAX,
        SET_HEADERS, STATUS, UPSTREAM_HOST, header_condition, statuses,
    },
};
use crate::config::{
    difference::Differences,
    document::{RawEntry, RawValue},
    error::ValidationErrors,
    keys::{YEAR, from_1ms_to, up_to},
    section::{Default, KeyDefinition, KeyPresence, Optional, Reader, Section, section},
    values::{
        containers::{NameMap, Nested},
        kind::{Boolean, Describe, SubTable, ValueKind},
    },
};

section! {
    /// One of the proxy's [rules](proxy.md#rules). The first six keys are conditions, and a request must meet all that
    /// the rule has. Every bypass applies, and of the other rules the first that matches. A reload changes the rules.
    pub(crate) struct PageRuleConfig {
        /// The paths that the rule is for. In paths, hosts and other patterns, `*` stands for any text.
        paths: Option<Vec<String>> = PATHS, Optional("all paths");
        /// The paths that the rule is not for.
        except_paths: Vec<String> = PATHS, Default("[]");
        /// The hosts that the rule is for. A pattern without a port matches every port.
        hosts: Option<Vec<String>> = HOSTS, Optional("all hosts");
        /// The request must have one of these query parameters, such as `s` or `preview=true`.
        query: Option<Vec<String>> = PARAMETERS, Optional("any query");
        /// The request must have one of these headers, such as `X-API-Key` or `User-Agent: *bot*`. Unless the rule is a
        /// bypass, they become part of the key.
        headers: Option<Vec<String>> = HEADER_CONDITIONS, Optional("any headers");
        /// The request must have one of these cookies. Only a bypass can have this condition.
        cookies: Option<Vec<String>> = NAMES, Optional("any cookies");
        /// Whether the request bypasses the cache. A bypass can only be combined with the next three keys.
        bypass: bool = Boolean, Default("false");
        /// The `Host` that the application gets.
        upstream_host: Option<String> = UPSTREAM_HOST, Optional("as in `[proxy]`");
        /// The response headers that clients get, in place of the application's.
        set_headers: BTreeMap<String, String> = SET_HEADERS, Default("{}");
        /// Further response headers that clients don't get.
        hide_headers: Vec<String> = HIDDEN_HEADERS, Default("[]");
        /// Replaces the application's lifetime of successful responses and permanent redirects, for requests without
        /// cookies and `Authorization`. It does not override `private` or `no-store`.
        ttl: Option<Duration> = up_to(YEAR), Optional("the application's lifetime");
        /// Like `ttl`, by status, as in `{ 404 = "1m", 5xx = "0s" }`. With a lifetime of zero, nothing is stored.
        status_ttl: BTreeMap<String, Duration> =
            NameMap { suffix: "", names: STATUS, values: up_to(YEAR), len_max: PATTERNS_MAX }, Default("{}");
        /// Like `ttl`, but only for responses whose lifetime would otherwise be shorter.
        min_ttl: Option<Duration> = from_1ms_to(YEAR), Optional("no minimum");
        /// The lifetime of responses that state none.
        default_ttl: Option<Duration> = from_1ms_to(YEAR), Optional("as in `[proxy]`");
        /// How long an expired page is served while it is refreshed, unless the response says so itself.
        stale_while_revalidate: Option<Duration> = up_to(YEAR), Optional("as in the group");
        /// How long an expired page is served instead of an error, unless the response says so itself.
        stale_if_error: Option<Duration> = up_to(YEAR), Optional("as in the group");
        /// Whether `ttl`, `status_ttl` and `min_ttl` also override `private` and `no-store`.
        ignore_cache_control: bool = Boolean, Default("false");
        /// Whether `Set-Cookie` is removed from the responses to cacheable requests without cookies and `Authorization`.
        drop_set_cookie: bool = Boolean, Default("false");
        /// Further cookies that are removed from a cacheable request. They don't cause a bypass, even if
        /// `bypass_cookies` or a rule lists them.
        ignore_cookies: Vec<String> = NAMES, Default("[]");
        /// Further query parameters that are removed from a cacheable request.
        ignore_query: Vec<String> = NAMES, Default("[]");
        /// The headers that are removed from a cacheable request, other than `Cookie`, `Host`, `Forwarded` and
        /// `X-Forwarded-*`.
        ignore_headers: Vec<String> = IGNORED_HEADERS, Default("[]");
        /// The request headers that are part of the key, as if the response's `Vary` named them.
        vary: Vec<String> = HEADERS, Default("[]");
    }
}

impl PageRuleConfig {
    pub(super) fn lists_of_conditions(&self) -> [(&'static str, &Option<Vec<String>>); 5] {
        let Self { paths, hosts, query, headers, cookies, .. } = self;
        [("paths", paths), ("hosts", hosts), ("query", query), ("headers", headers), ("cookies", cookies)]
    }

    /// Returns a key that makes no sense beside the others, and what to do about it.
    fn contradiction(&self) -> Option<(&'static str, &'static str)> {
        if let Some((key, _)) =
            self.lists_of_conditions().iter().find(|(_, list)| list.as_ref().is_some_and(Vec::is_empty))
        {
            return Some((key, "an empty list matches no request: add a pattern, or remove the rule"));
        }
        if self.hide_headers.iter().any(|name| name.eq_ignore_ascii_case("set-cookie")) {
            return Some(("hide_headers", "other caches would share personal pages: use drop_set_cookie instead"));
        }
        let for_the_cache = [
            ("ttl", self.ttl.is_some()),
            ("status_ttl", !self.status_ttl.is_empty()),
            ("min_ttl", self.min_ttl.is_some()),
            ("default_ttl", self.default_ttl.is_some()),
            ("stale_while_revalidate", self.stale_while_revalidate.is_some()),
            ("stale_if_error", self.stale_if_error.is_some()),
            ("ignore_cache_control", self.ignore_cache_control),
            ("drop_set_cookie", self.drop_set_cookie),
            ("ignore_cookies", !self.ignore_cookies.is_empty()),
            ("ignore_query", !self.ignore_query.is_empty()),
            ("ignore_headers", !self.ignore_headers.is_empty()),
            ("vary", !self.vary.is_empty()),
        ];
        if self.bypass {
            let (key, _) = for_the_cache.into_iter().find(|(_, is_set)| *is_set)?;
            Some((key, "this has no effect on a bypass: move it to another rule, or above the rules into [proxy]"))
        } else if self.cookies.is_some() {
            Some(("cookies", "a page that depends on a cookie can't be shared: add bypass = true"))
        } else if self.ignore_cache_control && self.ttl.or(self.min_ttl).is_none() && self.status_ttl.is_empty() {
            Some(("ignore_cache_control", "the pages then need a lifetime: add ttl"))
        } else {
            None
        }
    }

    fn conditions(&self) -> RuleConditions {
        RuleConditions {
            paths: self.paths.clone().unwrap_or_default(),
            except_paths: self.except_paths.clone(),
            hosts: self.hosts.clone().unwrap_or_default(),
            query: self.query.clone().unwrap_or_default(),
            headers: self.headers.iter().flatten().filter_map(|text| header_condition(text)).collect(),
            cookies: self.cookies.clone().unwrap_or_default(),
        }
    }

    fn actions(&self) -> RuleActions {
        let filter = RequestFilter {
            ignore_cookies: self.ignore_cookies.iter().collect(),
            ignore_query: self.ignore_query.iter().collect(),
            ignore_headers: parsed(&self.ignore_headers).collect(),
            languages: Vec::new(),
        };
        RuleActions {
            filter,
            vary: parsed(&self.vary).collect(),
            upstream_host: parsed(&self.upstream_host).next(),
            ttl: self.ttl,
            min_ttl: self.min_ttl,
            status_ttl: self.status_ttl.iter().filter_map(|(text, ttl)| Some((statuses(text)?, *ttl))).collect(),
            default_ttl: self.default_ttl,
            stale_while_revalidate: self.stale_while_revalidate,
            stale_if_error: self.stale_if_error,
            ignore_cache_control: self.ignore_cache_control,
            drop_set_cookie: self.drop_set_cookie,
            set_headers: header_map(&self.set_headers),
            hide_headers: parsed(&self.hide_headers).collect(),
        }
    }
}

impl ProxyConfig {
    pub(crate) fn site_rules(&self) -> SiteRules {
        let mut site = SiteRules::new(self.actions_for_whole_site());
        for (rule, number) in self.rules.iter().zip(1..) {
            if rule.bypass {
                site.add_bypass(Some(number), &rule.conditions(), rule.actions());
            } else {
                site.add_rule(number, &rule.conditions(), rule.actions());
            }
        }
        let headers = self.bypass_headers.iter().filter_map(|text| header_condition(text)).collect();
        for conditions in [
            RuleConditions { paths: self.bypass_paths.clone(), ..RuleConditions::default() },
            RuleConditions { cookies: self.bypass_cookies.clone(), ..RuleConditions::default() },
            RuleConditions { headers, ..RuleConditions::default() },
        ] {
            site.add_bypass(None, &conditions, RuleActions::default());
        }
        site
    }

    fn actions_for_whole_site(&self) -> RuleActions {
        let filter = RequestFilter {
            ignore_cookies: self.ignore_cookies.iter().collect(),
            ignore_query: self.ignore_query.iter().collect(),
            ignore_headers: Vec::new(),
            languages: parsed(&self.languages).collect(),
        };
        RuleActions {
            filter,
            upstream_host: parsed(&self.upstream_host).next(),
            default_ttl: self.default_ttl,
            set_headers: header_map(&self.set_headers),
            hide_headers: parsed(&self.hide_headers).collect(),
            ..RuleActions::default()
        }
    }
}

/// Converts texts that their keys have already validated.
fn parsed<'a, T: FromStr>(texts: impl IntoIterator<Item = &'a String>) -> impl Iterator<Item = T> {
    texts.into_iter().filter_map(|text| text.parse().ok())
}

fn header_map(headers: &BTreeMap<String, String>) -> HeaderMap {
    let parse = |(name, value): (&String, &String)| name.parse().ok().zip(value.as_bytes().try_into().ok());
    headers.iter().filter_map(parse).collect()
}

/// Parses one of the tables.
pub(super) struct PageRuleTable;

const KEYS: Nested<PageRuleConfig> = Nested::new();

impl Describe for PageRuleTable {
    fn expected(&self) -> String {
        "a table under the heading [[proxy.rules]]".to_owned()
    }

    fn tables(&self) -> Vec<SubTable> {
        KEYS.tables()
    }
}

impl ValueKind for PageRuleTable {
    type Output = PageRuleConfig;

    fn read(&self, path: &str, entry: &RawEntry, errors: &mut ValidationErrors) -> Option<PageRuleConfig> {
        let rule = KEYS.read(path, entry, errors)?;
        if let Some((key, advice)) = rule.contradiction() {
            errors.add(entry.location, format!("{path}.{key}"), advice);
        }
        Some(rule)
    }

    fn show(&self, value: &RawValue) -> toml::Value {
        KEYS.show(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_value_may_hold_more_than_ascii() {
        let headers = header_map(&[("x-site".to_owned(), "Café".to_owned())].into());
        assert_eq!(headers["x-site"], "Café".as_bytes());
    }
}
