//! [`RuleActions`]: what a rule does to the requests that it applies to, and to their responses.

use std::{ops::RangeInclusive, time::Duration};

use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header, request::Parts};
use larder_net::headers::CacheControl;

use super::{
    conditions::is_same_variable,
    filter::RequestFilter,
    stamp::{NO_COOKIES, Safeguards},
};
use crate::layer::{entry::KeyInput, rules::takes_rule_ttl};

/// The headers by which the caches in front of this one decide whether to share a response.
static CONTROL_HEADERS: [HeaderName; 3] =
    [header::CACHE_CONTROL, header::CDN_CACHE_CONTROL, HeaderName::from_static("surrogate-control")];

/// The settings of one rule, or those for the whole site.
#[derive(Clone, Default, Debug)]
#[expect(missing_docs, reason = "the reference of the configuration explains each key")]
pub struct RuleActions {
    pub filter: RequestFilter,
    /// The request headers that are always part of the key.
    pub vary: Vec<HeaderName>,
    pub upstream_host: Option<HeaderValue>,
    pub ttl: Option<Duration>,
    /// The narrowest range that has a status counts.
    pub status_ttl: Vec<(RangeInclusive<u16>, Duration)>,
    pub min_ttl: Option<Duration>,
    pub default_ttl: Option<Duration>,
    pub stale_while_revalidate: Option<Duration>,
    pub stale_if_error: Option<Duration>,
    pub ignore_cache_control: bool,
    pub drop_set_cookie: bool,
    pub set_headers: HeaderMap,
    pub hide_headers: Vec<HeaderName>,
}

impl RuleActions {
    /// Adds the site's settings for requests and lifetimes. Its changes to headers are a step of their own.
    pub(super) fn inherit(&mut self, site: &Self) {
        self.filter.inherit(&site.filter);
        self.default_ttl = self.default_ttl.or(site.default_ttl);
        if self.upstream_host.is_none() {
            self.upstream_host.clone_from(&site.upstream_host);
        }
    }

    /// Removes all that the key does not cover, including other spellings of the headers that the rule names.
    pub(super) fn clean(&self, request: &mut Parts) {
        self.filter.remove_ignored(request);
        for name in self.vary.iter().chain(&self.filter.ignore_headers) {
            let is_alias = |other: &&HeaderName| is_same_variable(other, name) && !self.vary.contains(other);
            for alias in Vec::from_iter(request.headers.keys().filter(is_alias).cloned()) {
                request.headers.remove(alias);
            }
        }
    }

    pub(in crate::layer) fn longest_ttl(&self) -> Duration {
        let by_status = self.status_ttl.iter().map(|(_, ttl)| *ttl);
        by_status.chain(self.ttl).chain(self.min_ttl).chain(self.default_ttl).max().unwrap_or_default()
    }

    /// Returns the lifetime that replaces the application's for a response with this status.
    pub(in crate::layer) fn ttl_for(&self, status: StatusCode) -> Option<Duration> {
        let listed = self.status_ttl.iter().filter(|(statuses, _)| statuses.contains(&status.as_u16()));
        match listed.min_by_key(|(statuses, _)| statuses.len()) {
            Some((_, ttl)) => Some(*ttl),
            None => self.ttl.filter(|ttl| ttl.is_zero() || takes_rule_ttl(status)),
        }
    }

    /// Adds the settings that may keep a page from being personal.
    pub(super) fn add_safeguards(&self, safeguards: &mut Safeguards) {
        let ignored = &self.filter.ignore_cookies;
        safeguards.add_each("ignore_cookies", ignored.names());
        safeguards.add_if(ignored.has_catch_all, NO_COOKIES);
        safeguards.add_each("ignore_headers", &self.filter.ignore_headers);
        safeguards.add_each("vary", &self.vary);
        // No host is safer than another, so each counts as a safeguard of its own.
        safeguards.add_each("upstream_host", [self.upstream_host.as_ref().map_or(&[][..], HeaderValue::as_bytes)]);
        safeguards.add_if(!self.ignore_cache_control, "no ignore_cache_control");
        safeguards.add_if(!self.drop_set_cookie, "no drop_set_cookie");
    }

    /// Adds the settings whose change may make a stored page unusable. The others affect only keys or delivery, or merely
    /// tune how long pages last, which is not worth an empty cache.
    pub(super) fn add_to_stamp(&self, stamp: &mut KeyInput) {
        self.filter.ignore_cookies.add_to_stamp(stamp);
        stamp.add_set(self.filter.ignore_headers.iter().map(HeaderName::as_str));
        stamp.add_set(self.vary.iter().map(HeaderName::as_str));
        stamp.add_set(&self.upstream_host);
        stamp.add_set(self.ttl.map(|ttl| ttl.as_millis().to_string()));
        stamp.add_set(self.min_ttl.map(|ttl| ttl.as_millis().to_string()));
        let describe = |(statuses, ttl): &(RangeInclusive<u16>, Duration)| {
            format!("{}-{} {}", statuses.start(), statuses.end(), ttl.as_millis())
        };
        stamp.add_set(self.status_ttl.iter().map(describe));
        stamp.add(&[self.default_ttl.is_some(), self.ignore_cache_control, self.drop_set_cookie].map(u8::from));
    }

    /// Returns whether the status and the directives let a rule cache the response to an anonymous request.
    pub(super) fn may_cache<B>(&self, response: &Response<B>) -> bool {
        let status = response.status();
        let has_cached_status = is_page(status) || self.ttl_for(status).is_some_and(|ttl| !ttl.is_zero());
        let is_forbidden = CONTROL_HEADERS.iter().any(|name| strictness(response.headers(), name) > Strictness::Shared);
        has_cached_status && (self.ignore_cache_control || !is_forbidden)
    }

    /// Returns whether other caches may keep the response to an anonymous request too.
    pub(super) fn is_for_everyone<B>(&self, response: &Response<B>) -> bool {
        is_page(response.status()) && self.may_cache(response) && !response.headers().contains_key(header::SET_COOKIE)
    }

    pub(super) fn edits_sharing_header(&self) -> bool {
        self.set_headers.keys().chain(&self.hide_headers).any(is_about_sharing)
    }

    /// Unless `may_loosen`, this leaves the headers that keep a CDN or a browser from storing a personal page.
    pub(super) fn hide_in(&self, response: &mut HeaderMap, may_loosen: bool) {
        for name in self.hide_headers.iter().filter(|name| may_loosen || !is_about_sharing(name)) {
            response.remove(name);
        }
    }

    /// Like [`hide_in`](Self::hide_in). It also tells other caches which request headers select the page.
    pub(super) fn set_in(&self, response: &mut HeaderMap, may_loosen: bool) {
        for name in &self.vary {
            response.append(header::VARY, name.clone().into());
        }
        for (name, value) in &self.set_headers {
            let is_stricter =
                || strictness(&self.set_headers, name) >= strictness(response, name).max(Strictness::Private);
            if name == header::VARY {
                response.append(name, value.clone());
            } else if may_loosen || !is_about_sharing(name) || is_stricter() {
                response.insert(name, value.clone());
            }
        }
    }
}

fn is_about_sharing(name: &HeaderName) -> bool {
    name == header::EXPIRES || name == header::VARY || CONTROL_HEADERS.contains(name)
}

fn is_page(status: StatusCode) -> bool {
    takes_rule_ttl(status) || matches!(status, StatusCode::PARTIAL_CONTENT | StatusCode::NOT_MODIFIED)
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Strictness {
    Shared,
    Private,
    NoStore,
}

fn strictness(headers: &HeaderMap, name: &HeaderName) -> Strictness {
    match CacheControl::parse_header(headers, name) {
        CacheControl { no_store: true, .. } => Strictness::NoStore,
        CacheControl { private: true, .. } => Strictness::Private,
        _ => Strictness::Shared,
    }
}
