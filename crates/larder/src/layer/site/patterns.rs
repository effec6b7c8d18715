//! [`RequestFilter`]: the cookies and paths that keep a request from the cache, and the cookies and query parameters
//! that make no difference to a page.
//!
//! What is ignored is removed from the request itself, and not only from its key. The handler therefore can't build a
//! shared page from it.

use std::borrow::Cow;

use http::{HeaderMap, HeaderValue, Uri, header, request::Parts};
use percent_encoding::percent_decode_str;

use super::{
    insight::{names::cookie_names, reasons::MissReason},
    target,
};

#[derive(Clone, Default, Debug)]
pub(super) struct RequestFilter {
    pub(super) bypass_cookies: NamePatterns,
    pub(super) ignore_cookies: NamePatterns,
    pub(super) ignore_query: NamePatterns,
    pub(super) bypass_paths: NamePatterns,
}

impl RequestFilter {
    pub(super) fn bypasses(&self, request: &Parts) -> bool {
        self.has_bypass_cookie(&request.headers) || self.is_bypass_path(target::uri(request).path())
    }

    /// Returns why a `GET` or `HEAD` has bypassed the cache, and the names of the cookies that made it.
    pub(super) fn bypass_reason(&self, request: &Parts) -> (MissReason, Vec<String>) {
        if self.is_bypass_path(target::uri(request).path()) {
            (MissReason::BypassPath, Vec::new())
        } else if self.has_bypass_cookie(&request.headers) {
            let bypassed = cookies(&request.headers).filter(|cookie| self.is_bypass_cookie(cookie));
            (MissReason::BypassCookie, cookie_names(bypassed))
        } else {
            (MissReason::Request, Vec::new())
        }
    }

    /// Removes the ignored cookies and parameters from a request that does not bypass the cache.
    pub(super) fn remove_ignored(&self, request: &mut Parts) {
        self.remove_ignored_cookies(&mut request.headers);
        if self.ignore_query.is_empty() {
            return;
        }
        self.remove_ignored_parameters(&mut request.uri);
        #[cfg(feature = "axum")]
        if let Some(axum::extract::OriginalUri(uri)) = request.extensions.get_mut() {
            self.remove_ignored_parameters(uri);
        }
    }

    /// Returns a path and query without the ignored parameters. The others keep their order and spelling.
    pub(super) fn plain_target<'a>(&self, path_and_query: &'a str) -> Cow<'a, str> {
        let is_ignored = |parameter: &str| {
            let name = parameter.split_once('=').map_or(parameter, |(name, _)| name);
            self.ignore_query.matches(&Cow::from(percent_decode_str(name)))
        };
        match path_and_query.split_once('?') {
            Some((path, query)) if query.split('&').any(is_ignored) => {
                let kept = Vec::from_iter(query.split('&').filter(|it| !it.is_empty() && !is_ignored(it)));
                if kept.is_empty() { path.into() } else { format!("{path}?{}", kept.join("&")).into() }
            }
            _ => path_and_query.into(),
        }
    }

    fn has_bypass_cookie(&self, request: &HeaderMap) -> bool {
        !self.bypass_cookies.is_empty() && cookies(request).any(|cookie| self.is_bypass_cookie(cookie))
    }

    fn is_bypass_cookie(&self, cookie: &[u8]) -> bool {
        let name = cookie_name(cookie);
        if self.bypass_cookies.matches_by_name(name) {
            return true;
        }
        // A bare `*` leaves out the cookies that are ignored by name.
        self.bypass_cookies.has_catch_all && !self.ignore_cookies.matches_by_name(name)
    }

    fn is_bypass_path(&self, path: &str) -> bool {
        if self.bypass_paths.is_empty() {
            return false;
        }
        if self.bypass_paths.matches(path.as_bytes()) {
            return true;
        }
        let has_other_spelling = path.as_bytes().windows(2).any(|pair| matches!(pair, [b'%', _] | b"//" | b"/."));
        has_other_spelling && self.bypass_paths.matches(&resolve(path))
    }

    fn remove_ignored_cookies(&self, request: &mut HeaderMap) {
        if self.ignore_cookies.has_catch_all {
            request.remove(header::COOKIE);
            return;
        }
        let is_ignored = |cookie: &[u8]| self.ignore_cookies.matches_by_name(cookie_name(cookie));
        if self.ignore_cookies.is_empty() || !cookies(request).any(is_ignored) {
            return;
        }
        let kept = Vec::from_iter(cookies(request).filter(|cookie| !is_ignored(cookie))).join(&b"; "[..]);
        match HeaderValue::try_from(kept) {
            Ok(kept) if !kept.is_empty() => request.insert(header::COOKIE, kept),
            _ => request.remove(header::COOKIE),
        };
    }

    fn remove_ignored_parameters(&self, uri: &mut Uri) {
        let sent = target::path_and_query(uri);
        let plain = self.plain_target(sent);
        if plain.len() == sent.len() {
            return;
        }
        // A part of a valid target is valid too.
        let Ok(path_and_query) = plain.parse() else { return };
        let mut parts = uri.clone().into_parts();
        parts.path_and_query = Some(path_and_query);
        if let Ok(plain) = Uri::from_parts(parts) {
            *uri = plain;
        }
    }
}

/// Returns each `name=value` of a request. It ignores quotes, so that an unmatched one can't hide a session cookie.
pub(super) fn cookies(request: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let lines = request.get_all(header::COOKIE).into_iter();
    let cookies = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    cookies.map(<[u8]>::trim_ascii).filter(|cookie| !cookie.is_empty())
}

fn cookie_name(cookie: &[u8]) -> &[u8] {
    cookie.split(|byte| *byte == b'=').next().unwrap_or_default().trim_ascii()
}

/// Returns a path as web servers read it: decoded, and without repeated slashes and dot segments.
fn resolve(path: &str) -> Vec<u8> {
    let decoded = Cow::from(percent_decode_str(path));
    let mut segments = Vec::new();
    for segment in decoded.split_inclusive(|byte| *byte == b'/') {
        match segment {
            b"/" | b"./" | b"." => {}
            b"../" | b".." => drop(segments.pop()),
            _ => segments.push(segment),
        }
    }
    [b"/", &*segments.concat()].concat()
}

/// Names in which `*` stands for any text.
#[derive(Clone, Default, Debug)]
pub(super) struct NamePatterns {
    /// Whether there is a bare `*`.
    has_catch_all: bool,
    /// The other patterns, each as the pieces around its stars.
    patterns: Vec<Vec<Vec<u8>>>,
}

impl NamePatterns {
    pub(super) fn add(&mut self, patterns: impl IntoIterator<Item = impl AsRef<str>>) {
        for pattern in patterns {
            match pattern.as_ref() {
                "*" => self.has_catch_all = true,
                pattern => self.patterns.push(pattern.split('*').map(Vec::from).collect()),
            }
        }
    }

    fn is_empty(&self) -> bool {
        !self.has_catch_all && self.patterns.is_empty()
    }

    fn matches(&self, name: &[u8]) -> bool {
        self.has_catch_all || self.matches_by_name(name)
    }

    /// Returns whether a pattern other than a bare `*` matches.
    fn matches_by_name(&self, name: &[u8]) -> bool {
        self.patterns.iter().any(|pieces| consists_of(name, pieces))
    }
}

/// Returns whether `pattern` would match `name` in a setting such as `bypass_cookies`.
#[must_use]
pub fn matches_pattern(pattern: &str, name: &str) -> bool {
    consists_of(name.as_bytes(), &Vec::from_iter(pattern.split('*').map(Vec::from)))
}

/// Returns whether `name` is `pieces` with any text between them.
fn consists_of(name: &[u8], pieces: &[Vec<u8>]) -> bool {
    let [first, inner @ .., last] = pieces else { return pieces == [name] };
    let Some(rest) = name.strip_prefix(first.as_slice()) else { return false };
    let Some(mut rest) = rest.strip_suffix(last.as_slice()) else { return false };
    for piece in inner.iter().filter(|piece| !piece.is_empty()) {
        let Some(start) = rest.windows(piece.len()).position(|window| window == piece) else { return false };
        rest = &rest[start + piece.len()..];
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn patterns(list: &str) -> NamePatterns {
        let mut patterns = NamePatterns::default();
        patterns.add(list.split_whitespace());
        patterns
    }

    #[test]
    fn cookie_in_both_lists_is_ignored_only_if_that_list_alone_names_it() {
        let request = HeaderMap::from_iter([(header::COOKIE, HeaderValue::from_static("_ga=1"))]);
        for (bypassed, ignored, expected) in
            [("*", "_g*", false), ("_g*", "*", true), ("*", "*", true), ("_*", "_ga", true), ("ga", "", false)]
        {
            let mut filter = RequestFilter::default();
            filter.bypass_cookies.add([bypassed]);
            filter.ignore_cookies.add([ignored]);
            assert_eq!(filter.has_bypass_cookie(&request), expected, "{bypassed} against {ignored}");
        }
    }

    #[test]
    fn path_is_bypassed_however_it_is_spelled() {
        let filter = RequestFilter { bypass_paths: patterns("/admin/* /a*a /*/b/*.php"), ..RequestFilter::default() };
        for path in ["/admin/", "//admin/x", "/%61dmin/", "/x/../admin/.", "/aa", "/x/b/b/c.php"] {
            assert!(filter.is_bypass_path(path), "{path}");
        }
        for path in ["/", "/admin", "/x/admin/", "/a", "/b/c.php"] {
            assert!(!filter.is_bypass_path(path), "{path}");
        }
    }

    #[test]
    fn other_parameters_keep_their_order_and_spelling() {
        let filter = RequestFilter { ignore_query: patterns("utm_* id"), ..RequestFilter::default() };
        for (sent, plain) in
            [("/?utm_a=1&id&", "/"), ("/?b=%20&utm%5Fa=1&a=id", "/?b=%20&a=id"), ("/id?&ids=1", "/id?&ids=1")]
        {
            assert_eq!(filter.plain_target(sent), plain);
        }
    }
}
