//! Finds the patterns and the rules that will probably never match.
//!
//! If such a setting was meant to keep personal pages apart, the proxy would share them silently, so the configuration
//! is refused. Any other only costs hits, and draws a warning.

use std::time::Duration;

use larder::internal::matches_pattern;

use super::{ProxyConfig, page_rules::PageRuleConfig, patterns};
use crate::config::section::defaults;

/// A setting that can hardly do what its author meant.
pub(in crate::config) struct RuleMistake {
    /// The position of the setting's table in `proxy.rules`, unless the setting is for the whole site.
    pub(in crate::config) rule: Option<usize>,
    pub(in crate::config) key: String,
    pub(in crate::config) advice: String,
    /// Whether visitors may get pages that are not meant for them.
    pub(in crate::config) is_error: bool,
}

impl ProxyConfig {
    pub(in crate::config) fn rule_mistakes(&self) -> Vec<RuleMistake> {
        let mut mistakes = Vec::new();
        for (name, list, is_error) in [
            ("bypass_cookies", &self.bypass_cookies, true),
            ("bypass_paths", &self.bypass_paths, true),
            ("bypass_headers", &self.bypass_headers, true),
            ("ignore_cookies", &self.ignore_cookies, false),
            ("ignore_query", &self.ignore_query, false),
        ] {
            mistakes.extend(mistaken_patterns(None, name, list, is_error));
        }
        let for_whole_site = PageRuleConfig { cookies: Some(self.bypass_cookies.clone()), ..defaults() };
        if let Some(advice) = self.hidden_cookie(&for_whole_site) {
            let key = key_of(None, "bypass_cookies");
            mistakes.push(RuleMistake { rule: None, key, advice, is_error: true });
        }
        for index in 0..self.rules.len() {
            mistakes.extend(self.mistakes_of_rule(index));
        }
        mistakes
    }

    fn mistakes_of_rule(&self, index: usize) -> Vec<RuleMistake> {
        let rule = &self.rules[index];
        let mut mistakes = Vec::new();
        let protects_pages = rule.stores_nothing() || !rule.vary.is_empty();
        for (name, list) in rule.lists_of_conditions() {
            let list = list.as_deref().unwrap_or_default();
            mistakes.extend(mistaken_patterns(Some(index), name, list, protects_pages));
        }
        // An exception keeps personal pages from a rule that would share them.
        mistakes.extend(mistaken_patterns(Some(index), "except_paths", &rule.except_paths, true));
        mistakes.extend(mistaken_patterns(Some(index), "ignore_cookies", &rule.ignore_cookies, false));
        mistakes.extend(mistaken_patterns(Some(index), "ignore_query", &rule.ignore_query, false));
        if !rule.bypass {
            mistakes.extend(self.hidden_rule(index));
        } else if let Some(advice) = self.hidden_cookie(rule) {
            let key = key_of(Some(index), "cookies");
            mistakes.push(RuleMistake { rule: Some(index), key, advice, is_error: true });
        }
        mistakes
    }

    /// Returns the rules that are no bypasses, with their positions.
    fn caching_rules(&self) -> impl Iterator<Item = (usize, &PageRuleConfig)> {
        self.rules.iter().enumerate().filter(|(_, rule)| !rule.bypass)
    }

    /// Finds an earlier rule that takes all requests for one of the paths of this one.
    fn hidden_rule(&self, index: usize) -> Option<RuleMistake> {
        let rule = &self.rules[index];
        let mut warning = None;
        for path in rule.path_patterns() {
            let mut earlier_rules = self.caching_rules().take_while(|(position, _)| *position < index);
            let Some((first, earlier)) = earlier_rules.find(|(_, earlier)| earlier.covers(rule, path)) else {
                continue;
            };
            let advice = format!(
                "this rule never applies to {path:?}, because only the first matching rule does: put it before \
                 proxy.rules[{first}]"
            );
            let key = format!("proxy.rules[{index}]");
            let mistake = RuleMistake { rule: Some(index), key, advice, is_error: earlier.shares_more_than(rule) };
            if mistake.is_error {
                return Some(mistake);
            }
            warning.get_or_insert(mistake);
        }
        warning
    }

    /// Returns what to do if one of a bypass's cookies never takes effect on one of its paths, because each rule for
    /// that path has the cookie in its own `ignore_cookies`.
    fn hidden_cookie(&self, bypass: &PageRuleConfig) -> Option<String> {
        for path in bypass.path_patterns() {
            let Some((last, _)) = self.caching_rules().find(|(_, rule)| rule.covers(bypass, path)) else { continue };
            let candidates = self.caching_rules().take_while(|(position, _)| *position <= last);
            let rules = Vec::from_iter(candidates.map(|(_, rule)| rule).filter(|rule| rule.may_match(path)));
            let is_hidden = |cookie: &&String| rules.iter().all(|rule| any_matches(&rule.ignore_cookies, cookie));
            if let Some(cookie) = bypass.cookies.iter().flatten().find(is_hidden) {
                return Some(format!(
                    "{cookie:?} never causes a bypass of {path:?}, because proxy.rules[{last}].ignore_cookies \
                     overrides it, so nobody can stay logged in: move that list to [proxy]"
                ));
            }
        }
        None
    }
}

impl PageRuleConfig {
    fn path_patterns(&self) -> Vec<&str> {
        match &self.paths {
            Some(paths) => paths.iter().map(String::as_str).collect(),
            None => vec!["*"],
        }
    }

    fn stores_nothing(&self) -> bool {
        self.bypass || self.ttl == Some(Duration::ZERO)
    }

    /// Returns the request headers that this rule adds to the key.
    fn keyed_headers(&self) -> impl Iterator<Item = &str> {
        let conditions = self.headers.iter().flatten().filter_map(|condition| condition.split(':').next());
        self.vary.iter().map(String::as_str).chain(conditions)
    }

    /// Returns whether this rule gives one page to clients that `other` keeps apart.
    fn shares_more_than(&self, other: &Self) -> bool {
        let is_keyed = |name: &str| self.keyed_headers().any(|own| own.eq_ignore_ascii_case(name));
        let keeps_apart = !other.stores_nothing() && other.keyed_headers().all(is_keyed);
        !self.stores_nothing() && !keeps_apart
    }

    /// Returns `false` if this rule matches no request for the pattern `path`.
    fn may_match(&self, path: &str) -> bool {
        self.path_patterns().into_iter().any(|own| may_overlap(own, path))
    }

    /// Returns whether this rule matches all requests for the pattern `path` that `other` does.
    fn covers(&self, other: &Self, path: &str) -> bool {
        let is_wider = |own: &Option<Vec<String>>, other: &Option<Vec<String>>| match (own, other) {
            (Some(own), Some(other)) => other.iter().all(|text| any_matches(own, text)),
            (own, _) => own.is_none(),
        };
        !self.except_paths.iter().any(|exception| may_overlap(exception, path))
            && self.paths.as_ref().is_none_or(|paths| any_matches(paths, path))
            && is_wider(&self.hosts, &other.hosts)
            && is_wider(&self.query, &other.query)
            && is_wider(&self.headers, &other.headers)
    }
}

fn key_of(rule: Option<usize>, name: &str) -> String {
    match rule {
        Some(index) => format!("proxy.rules[{index}].{name}"),
        None => format!("proxy.{name}"),
    }
}

fn mistaken_patterns(rule: Option<usize>, name: &str, list: &[String], is_error: bool) -> Vec<RuleMistake> {
    let mistake = |advice| RuleMistake { rule, key: key_of(rule, name), advice, is_error };
    patterns::doubts(name, list).into_iter().map(mistake).collect()
}

fn any_matches(patterns: &[String], text: &str) -> bool {
    patterns.iter().any(|pattern| matches_pattern(pattern, text))
}

/// Returns `false` if no text matches both patterns, as far as their starts show.
fn may_overlap(one: &str, other: &str) -> bool {
    let [one, other] = [one, other].map(|pattern| pattern.split('*').next().unwrap_or_default());
    one.starts_with(other) || other.starts_with(one)
}
