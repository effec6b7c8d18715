//! [`RuleConditions`]: the requests that a rule applies to.

use std::{borrow::Cow, cell::OnceCell};

use http::{HeaderMap, HeaderName, request::Parts};
use larder_net::pattern::StarPattern;
use percent_encoding::percent_decode_str;

use super::{
    paths::{PathPatterns, PathReadings},
    patterns::{MatchWidth, NamePatterns},
};
use crate::layer::{entry::KeyInput, target};

/// A request must match one pattern of each list that is not empty, and none of `except_paths`.
#[derive(Clone, Default, Debug)]
#[expect(missing_docs, reason = "the reference of the configuration explains each key")]
pub struct RuleConditions {
    pub paths: Vec<String>,
    pub except_paths: Vec<String>,
    pub hosts: Vec<String>,
    pub query: Vec<String>,
    /// Each with the pattern for its value.
    pub headers: Vec<(HeaderName, String)>,
    /// Only a bypass has these.
    pub cookies: Vec<String>,
}

impl RuleConditions {
    /// Returns whether two requests for the same URL can differ in whether they match.
    pub(super) fn tells_clients_apart(&self) -> bool {
        !self.headers.is_empty() || !self.cookies.is_empty()
    }

    /// Lets each of the `paths` that ends with a slash cover what is below it, as a prefix in nginx or VCL does.
    pub(super) fn with_directories(&self) -> Self {
        let is_directory = |path: &&String| path.ends_with('/') && path.contains(|sign| sign != '/' && sign != '*');
        let contents = self.paths.iter().filter(is_directory).map(|directory| format!("{directory}*"));
        Self { paths: self.paths.iter().cloned().chain(contents).collect(), ..self.clone() }
    }

    /// Returns a stamp for each kind of client that these conditions select: one for each cookie, or else for each header.
    pub(super) fn stamps_by_client(&self) -> Vec<u64> {
        if self.cookies.is_empty() {
            let others = Self { headers: Vec::new(), ..self.clone() };
            return self
                .headers
                .iter()
                .map(|it| Self { headers: vec![it.clone()], ..others.clone() }.stamp())
                .collect();
        }
        let others = Self { cookies: Vec::new(), ..self.clone() };
        self.cookies.iter().map(|it| Self { cookies: vec![it.clone()], ..others.clone() }.stamp()).collect()
    }

    pub(super) fn stamp(&self) -> u64 {
        let Self { paths, except_paths, hosts, query, headers, cookies } = self;
        let mut stamp = KeyInput::new();
        for list in [paths, except_paths, hosts, query, cookies] {
            stamp.add_set(list);
        }
        stamp.add_set(headers.iter().map(|(name, value)| format!("{name}: {value}")));
        stamp.hash().prefix()
    }
}

/// A request, and what the conditions of several rules would otherwise each derive from it.
pub(super) struct RequestFacts<'a> {
    request: &'a Parts,
    path: OnceCell<PathReadings<'a>>,
    hosts: OnceCell<Vec<&'a [u8]>>,
}

impl<'a> RequestFacts<'a> {
    pub(super) fn of(request: &'a Parts) -> Self {
        Self { request, path: OnceCell::new(), hosts: OnceCell::new() }
    }

    fn path(&self) -> &PathReadings<'a> {
        self.path.get_or_init(|| PathReadings::of(target::uri(self.request).path()))
    }

    fn hosts(&self) -> &[&'a [u8]] {
        self.hosts.get_or_init(|| target::forwarded_hosts(self.request))
    }
}

/// [`RuleConditions`] in the form in which requests are compared with them.
#[derive(Clone, Default, Debug)]
pub(super) struct RequestMatcher {
    paths: Option<PathPatterns>,
    except_paths: Option<PathPatterns>,
    hosts: Vec<StarPattern>,
    query: NamePatterns,
    headers: Vec<HeaderPattern>,
    /// The caller compares these, because another rule may exempt a cookie.
    pub(super) cookies: NamePatterns,
}

impl RequestMatcher {
    pub(super) fn new(conditions: &RuleConditions, width: MatchWidth) -> Self {
        let pattern = |text: &String| StarPattern::new(&width.apply(text));
        let names = |list: &[String]| list.iter().map(|text| width.apply(text)).collect();
        let header =
            |(name, value): &(HeaderName, String)| HeaderPattern { name: name.clone(), value: pattern(value), width };
        Self {
            paths: PathPatterns::new(&conditions.paths, width),
            except_paths: PathPatterns::new(&conditions.except_paths, width.opposite()),
            hosts: conditions.hosts.iter().map(pattern).collect(),
            query: names(&conditions.query),
            headers: conditions.headers.iter().map(header).collect(),
            cookies: names(&conditions.cookies),
        }
    }

    #[inline]
    pub(super) fn matches(&self, facts: &RequestFacts<'_>) -> bool {
        self.matches_path(|| facts.path()) && self.matches_apart_from_path(facts)
    }

    fn matches_apart_from_path(&self, facts: &RequestFacts<'_>) -> bool {
        (self.hosts.is_empty() || facts.hosts().iter().any(|host| self.matches_host(host)))
            && (self.query.is_empty() || self.matches_query(facts.request))
            && (self.headers.is_empty() || self.headers.iter().any(|header| header.is_in(&facts.request.headers)))
    }

    pub(super) fn matches_path<'a>(&self, path: impl Fn() -> &'a PathReadings<'a>) -> bool {
        self.paths.as_ref().is_none_or(|paths| paths.matches(path()))
            && self.except_paths.as_ref().is_none_or(|paths| !paths.matches(path()))
    }

    fn matches_host(&self, host: &[u8]) -> bool {
        let name = match host.iter().rposition(|byte| !byte.is_ascii_digit()) {
            Some(colon) if host[colon] == b':' => &host[..colon],
            _ => host,
        };
        let name = name.strip_suffix(b".").unwrap_or(name);
        self.hosts.iter().any(|pattern| pattern.matches_in_any_case(name) || pattern.matches_in_any_case(host))
    }

    fn matches_query(&self, request: &Parts) -> bool {
        let is_listed = |text| self.query.matches(&Cow::from(percent_decode_str(text)));
        let mut parameters = request.uri.query().unwrap_or_default().split_terminator('&');
        parameters
            .any(|parameter| is_listed(parameter) || parameter.split_once('=').is_some_and(|(name, _)| is_listed(name)))
    }
}

#[derive(Clone, Debug)]
struct HeaderPattern {
    name: HeaderName,
    value: StarPattern,
    width: MatchWidth,
}

impl HeaderPattern {
    fn is_in(&self, request: &HeaderMap) -> bool {
        let has_value = |name: &HeaderName| {
            request.get_all(name).iter().any(|line| self.value.matches_in_any_case(line.as_bytes()))
        };
        match self.width {
            MatchWidth::Narrow => has_value(&self.name),
            MatchWidth::Wide => request.keys().any(|name| is_same_variable(name, &self.name) && has_value(name)),
        }
    }
}

/// CGI and WSGI servers make the same variable of `X-API-Key` and `X_API_Key`.
pub(super) fn is_same_variable(one: &HeaderName, other: &HeaderName) -> bool {
    let (one, other) = (one.as_str(), other.as_str());
    let in_variable = |byte| if byte == b'-' { b'_' } else { byte };
    one.len() == other.len() && one.bytes().map(in_variable).eq(other.bytes().map(in_variable))
}
