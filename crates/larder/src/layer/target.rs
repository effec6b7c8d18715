//! Identifies the page that a request asks for: derives its key and tags, and decides whether to bypass the cache.

use std::collections::HashSet;

use http::{HeaderMap, HeaderName, HeaderValue, Uri, Version, header, request::Parts};
use http_body::Body;
use larder_core::store::Tag;
use larder_net::headers::{list, split};
use smallvec::SmallVec;

use super::{
    CacheLayer,
    entry::{EntryKey, StoredResponse},
    site::stamp::RuleStamp,
};
use crate::page_tags;

/// The ends of the `X-Forwarded-*` headers from which applications build their links and redirects.
const URL_PARTS: [&str; 7] = ["proto", "host", "port", "prefix", "scheme", "ssl", "protocol"];

/// The most hosts of a page that is stored. Each proxy on the way may add one, and each needs its own tags.
const HOSTS_MAX: usize = 4;

static X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");

/// The response headers that list tags, each with its separators. As in a PUT, our own may contain spaces.
const TAG_HEADERS: [(&str, &[u8]); 3] = [("larder-tags", b","), ("surrogate-key", b", \t"), ("cache-tag", b", \t")];

/// The tag headers of WordPress, Drupal and Magento. Many sites send them without purging by them, and with more tags
/// than a cached page may have.
const CMS_TAG_HEADERS: [&str; 5] =
    ["x-cache-tags", "cache-tags", "purge-cache-tags", "x-drupal-cache-tags", "x-magento-tags"];

impl CacheLayer {
    /// Like [`key`](Self::key), for a URI that may still have ignored parameters.
    pub(super) fn plain_keys(&self, request: &Parts, uri: &Uri) -> Vec<EntryKey> {
        self.site.plain_targets(path_and_query(uri)).iter().map(|target| self.key(request, target)).collect()
    }

    /// Returns the key of a page on the host of `request`.
    pub(super) fn key(&self, request: &Parts, path_and_query: &str) -> EntryKey {
        let host = self.keyed_host(host(request));
        if !self.policy.is_proxy {
            return EntryKey::of_uri(host, path_and_query, &[]);
        }
        EntryKey::of_uri(host, path_and_query, &forwarded_origin(&request.headers))
    }

    pub(super) fn keyed_host<'a>(&self, host: &'a [u8]) -> &'a [u8] {
        if self.ignores_host { b"" } else { host }
    }

    /// Returns the names under which clients know the server of `request`.
    pub(super) fn hosts<'a>(&self, request: &'a Parts) -> Vec<&'a [u8]> {
        if self.policy.is_proxy { forwarded_hosts(request) } else { vec![self.keyed_host(host(request))] }
    }

    /// Returns the tags by which the page is purged as a URL or with a prefix, or `None` if it has too many hosts.
    /// The application may know it only by `upstream_host`.
    pub(super) fn url_tags(&self, request: &Parts, upstream_host: Option<&HeaderValue>) -> Option<Vec<Tag>> {
        let hosts = self.hosts(request);
        if hosts.len() > HOSTS_MAX {
            return None;
        }
        let path = path_and_query(uri(request));
        let mut tags = Vec::new();
        for host in hosts.into_iter().chain(upstream_host.map(HeaderValue::as_bytes)) {
            for directory in page_tags::of_directories(host, path) {
                tags.push(Tag::of(&directory));
            }
            tags.push(Tag::of(&page_tags::of_url(host, path)));
        }
        Some(tags)
    }

    /// Moves the tags of a 304 to the response that it confirms. The response keeps its own tags too, because an
    /// application that renders nothing may not know what the page depends on.
    pub(super) fn add_tags(&self, stored: &mut HeaderMap, not_modified: &mut HeaderMap) {
        let known = HashSet::<_>::from_iter(self.response_tags(stored));
        let has_new_tags = self.response_tags(not_modified).any(|tag| !known.contains(tag));
        for (name, _) in tag_headers(self.policy.reads_cms_tags) {
            if has_new_tags {
                for line in not_modified.get_all(name) {
                    stored.append(name, line.clone());
                }
            }
            not_modified.remove(name);
        }
    }

    /// Returns the tags that a response names.
    pub(super) fn response_tags<'a>(&self, response: &'a HeaderMap) -> impl Iterator<Item = &'a [u8]> {
        tags_in(response, self.policy.reads_cms_tags)
    }

    /// Like [`response_tags`](Self::response_tags). If a node stores another node's page again, the page must keep the
    /// tags by which that node purges it.
    pub(super) fn tags_to_store<'a>(&self, page: &'a StoredResponse) -> impl Iterator<Item = &'a [u8]> {
        let has_cms_tags = self.policy.reads_cms_tags || page.stamp.as_ref().is_some_and(RuleStamp::promises_cms_tags);
        tags_in(&page.headers, has_cms_tags)
    }
}

fn tags_in(response: &HeaderMap, reads_cms_tags: bool) -> impl Iterator<Item = &[u8]> {
    let names = tag_headers(reads_cms_tags).flat_map(|(name, separators)| {
        let lines = response.get_all(name).into_iter();
        lines.flat_map(move |line| line.as_bytes().split(move |byte| separators.contains(byte)))
    });
    names.map(<[u8]>::trim_ascii).filter(|name| !name.is_empty())
}

fn tag_headers(reads_cms_tags: bool) -> impl Iterator<Item = (&'static str, &'static [u8])> {
    let of_cms = CMS_TAG_HEADERS.into_iter().filter(move |_| reads_cms_tags);
    TAG_HEADERS.into_iter().chain(of_cms.map(|name| (name, &b", \t"[..])))
}

/// Returns the host of `request`, and those that the proxies on its way have reported. The list ends as soon as it has
/// more hosts than a stored page may have.
#[must_use]
pub fn forwarded_hosts(request: &Parts) -> Vec<&[u8]> {
    let mut hosts = vec![host(request)];
    let named = forwarded(&request.headers).filter_map(|pair| value_of(pair, b"host="));
    for host in list(&request.headers, &X_FORWARDED_HOST).chain(named) {
        if hosts.len() <= HOSTS_MAX && !hosts.contains(&host) {
            hosts.push(host);
        }
    }
    hosts
}

/// Returns what `X-Forwarded-*` and `Forwarded` say about the client's URL, for the key. The proxy has replaced
/// these headers unless it trusts their sender.
fn forwarded_origin(request: &HeaderMap) -> Vec<u8> {
    // The kind of a part is its position in `URL_PARTS`. The parameters of `Forwarded` come last.
    let mut parts = SmallVec::<(usize, &[u8]), 4>::new();
    let mut has_forwarded = false;
    for (name, value) in request {
        if matches!(name, &header::FORWARDED) {
            has_forwarded = true;
        } else if let Some(part) = name.as_str().strip_prefix("x-forwarded-")
            && let Some(kind) = URL_PARTS.iter().position(|known| *known == part)
        {
            parts.push((kind, value.as_bytes()));
        }
    }
    parts.sort_by_key(|(kind, _)| *kind);
    if has_forwarded {
        for pair in forwarded(request) {
            let names_a_hop = value_of(pair, b"for=").is_some() || value_of(pair, b"by=").is_some();
            if !names_a_hop {
                parts.push((URL_PARTS.len(), pair));
            }
        }
    }
    let mut origin = Vec::with_capacity(64);
    for &(kind, value) in &parts {
        origin.push(b'0' + kind as u8);
        origin.extend_from_slice(value);
        // A value cannot contain a line feed.
        origin.push(b'\n');
    }
    origin
}

/// Returns the parameters of all elements of `Forwarded` (RFC 7239).
fn forwarded(request: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    split(request, &header::FORWARDED, b",;")
}

/// Returns the value of `pair` without its quotes, if the pair starts with `name`, such as `host=`.
fn value_of<'a>(pair: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let (start, value) = pair.split_at_checked(name.len())?;
    if !start.eq_ignore_ascii_case(name) {
        return None;
    }
    match value {
        [b'"', unquoted @ .., b'"'] => Some(unquoted),
        _ => Some(value),
    }
}

/// Returns whether the response may depend on something that is not part of the key.
pub(super) fn must_bypass(request: &Parts, body: &impl Body) -> bool {
    may_have_body(request, body)
        || has_two_hosts(request)
        || is_rewritten(request)
        || request.headers.keys().any(needs_handler)
}

/// Returns whether only the handler can act on a request header.
fn needs_handler(name: &HeaderName) -> bool {
    matches!(name, &header::IF_MATCH | &header::IF_UNMODIFIED_SINCE | &header::UPGRADE)
}

/// Returns the URI that the client sent. A nested axum router removes its prefix from the request's own.
pub(super) fn uri(request: &Parts) -> &Uri {
    #[cfg(feature = "axum")]
    if let Some(axum::extract::OriginalUri(uri)) = request.extensions.get() {
        return uri;
    }
    &request.uri
}

/// Returns whether a middleware changed more of the URI than its prefix. The key then does not say what the handler sees:
/// `/me` may stand for another user in each request.
fn is_rewritten(request: &Parts) -> bool {
    let sent = uri(request);
    let own = &request.uri;
    if std::ptr::eq(sent, own) {
        return false;
    }
    let has_only_lost_prefix = sent.path().ends_with(own.path()) || own.path() == "/";
    sent.query() != own.query() || !has_only_lost_prefix
}

pub(super) fn host(request: &Parts) -> &[u8] {
    match uri(request).authority() {
        Some(authority) => authority.as_str().as_bytes(),
        None => request.headers.get(header::HOST).map(HeaderValue::as_bytes).unwrap_or_default(),
    }
}

/// A middleware that wraps a body may hide that it is empty. In HTTP/1, the headers still tell.
fn may_have_body(request: &Parts, body: &impl Body) -> bool {
    if body.is_end_stream() {
        return false;
    }
    let size = body.size_hint();
    if size.upper() == Some(0) {
        return false;
    }
    let is_announced = request.headers.contains_key(header::TRANSFER_ENCODING)
        || request.headers.get(header::CONTENT_LENGTH).is_some_and(|len| len != "0");
    is_announced || size.lower() > 0 || request.version >= Version::HTTP_2
}

/// Returns whether `Host` differs from the host in the key. A handler that read it would poison the other host's entry.
fn has_two_hosts(request: &Parts) -> bool {
    let mut lines = request.headers.get_all(header::HOST).iter().map(HeaderValue::as_bytes);
    let keyed = match uri(request).authority() {
        Some(authority) => authority.as_str().as_bytes(),
        None => lines.next().unwrap_or_default(),
    };
    lines.any(|other| !other.eq_ignore_ascii_case(keyed))
}

pub(super) fn path_and_query(uri: &Uri) -> &str {
    uri.path_and_query().map_or("/", |path| path.as_str())
}
