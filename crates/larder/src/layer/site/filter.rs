//! [`RequestFilter`]: the parts of a request that make no difference to its page.
//!
//! What is ignored is removed from the request itself, and not only from its key. The handler therefore can't build a
//! shared page from it.

use std::borrow::Cow;

use http::{HeaderMap, HeaderName, HeaderValue, Uri, header, request::Parts};
use percent_encoding::percent_decode_str;

use super::{
    languages,
    patterns::NamePatterns,
    redirect::{IgnoredParameters, name_of},
};
use crate::layer::target;

/// What is removed from a request that the cache may answer.
#[derive(Clone, Default, Debug)]
#[expect(missing_docs, reason = "the reference of the configuration explains each key")]
pub struct RequestFilter {
    pub ignore_cookies: NamePatterns,
    pub ignore_query: NamePatterns,
    pub ignore_headers: Vec<HeaderName>,
    pub languages: Vec<HeaderValue>,
}

impl RequestFilter {
    pub(super) fn inherit(&mut self, site: &Self) {
        self.ignore_cookies.add(&site.ignore_cookies);
        self.ignore_query.add(&site.ignore_query);
        self.languages.clone_from(&site.languages);
    }

    pub(super) fn remove_ignored(&self, request: &mut Parts) {
        self.remove_ignored_cookies(&mut request.headers);
        if let Some(language) = languages::choose(&self.languages, &request.headers) {
            request.headers.insert(header::ACCEPT_LANGUAGE, language.clone());
        }
        for name in &self.ignore_headers {
            request.headers.remove(name);
        }
        if self.ignore_query.is_empty() {
            return;
        }
        let parameters = request.uri.query().unwrap_or_default().split('&');
        let ignored = Vec::from_iter(parameters.filter(|it| !it.is_empty() && self.ignores(it)).map(str::to_owned));
        if !ignored.is_empty() {
            let ignored = IgnoredParameters::new(request, ignored);
            request.extensions.insert(ignored);
        }
        self.remove_ignored_parameters(&mut request.uri);
        #[cfg(feature = "axum")]
        if let Some(axum::extract::OriginalUri(uri)) = request.extensions.get_mut() {
            self.remove_ignored_parameters(uri);
        }
    }

    fn ignores(&self, parameter: &str) -> bool {
        self.ignore_query.matches(&Cow::from(percent_decode_str(name_of(parameter))))
    }

    /// Returns a path and query without the ignored parameters. The others keep their order and spelling.
    pub(in crate::layer) fn plain_target<'a>(&self, path_and_query: &'a str) -> Cow<'a, str> {
        let is_ignored = |parameter: &str| self.ignores(parameter);
        match path_and_query.split_once('?') {
            Some((path, query)) if query.split('&').any(is_ignored) => {
                let kept = Vec::from_iter(query.split('&').filter(|it| !it.is_empty() && !is_ignored(it)));
                if kept.is_empty() { path.into() } else { format!("{path}?{}", kept.join("&")).into() }
            }
            _ => path_and_query.into(),
        }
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
pub(in crate::layer) fn cookies(request: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let lines = request.get_all(header::COOKIE).into_iter();
    let cookies = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    cookies.map(<[u8]>::trim_ascii).filter(|cookie| !cookie.is_empty())
}

pub(super) fn cookie_name(cookie: &[u8]) -> &[u8] {
    cookie.split(|byte| *byte == b'=').next().unwrap_or_default().trim_ascii()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_parameters_keep_their_order_and_spelling() {
        let filter =
            RequestFilter { ignore_query: NamePatterns::from_iter(["utm_*", "id"]), ..RequestFilter::default() };
        for (sent, plain) in
            [("/?utm_a=1&id&", "/"), ("/?b=%20&utm%5Fa=1&a=id", "/?b=%20&a=id"), ("/id?&ids=1", "/id?&ids=1")]
        {
            assert_eq!(filter.plain_target(sent), plain);
        }
    }
}
