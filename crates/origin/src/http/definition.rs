//! Describes what an HTTP origin loads.

use super::{CacheControlUse, HttpConfig, UrlTemplate};
use crate::definition::{Definition, Source};

/// A header or a query parameter counts as a secret if a word of its name ends with one of these. The definition
/// leaves secrets out, because its checksum has no salt.
const SECRET_WORDS: [&str; 11] = [
    "auth",
    "authorization",
    "cookie",
    "credential",
    "key",
    "password",
    "secret",
    "session",
    "sig",
    "signature",
    "token",
];

fn is_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    name.split(['-', '_']).any(|word| SECRET_WORDS.iter().any(|secret| word.ends_with(secret)))
}

impl HttpConfig {
    pub(super) fn definition(&self) -> String {
        let (login, target) = self.login_and_target();
        let user = login.and_then(|login| login.split(':').next());
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let selects_value =
            |parameter: &&str| parameter.contains('{') || !is_secret(parameter.split('=').next().unwrap_or_default());
        Definition::of("http")
            .with("user", user)
            .with("path", [path])
            .with("query", query.split_terminator('&').filter(selects_value))
            .with("header", self.header_lines(|name| !is_secret(name)))
            .with("respect_cache_control", [self.cache_control == CacheControlUse::Decides])
            .with("not_found", &self.not_found_statuses)
            .with("follow_redirects", [self.follow_redirects > 0])
            .with("keep_header", &self.keep_headers)
            .with("tags_header", &self.tags_header)
            .into_text()
    }

    /// Returns what the definition leaves out. A client certificate counts by its path, because renewing it changes
    /// no value.
    pub(super) fn source(&self, url: &UrlTemplate) -> Source {
        let (login, target) = self.login_and_target();
        let default_port = if url.is_https() { ":443" } else { ":80" };
        let server = url.authority().strip_suffix(default_port).unwrap_or(url.authority());
        Definition::of(if url.is_https() { "https" } else { "http" })
            .with("server", [server.to_ascii_lowercase()])
            .with("login", login)
            .with("target", [target])
            .with("header", self.header_lines(is_secret))
            .with("cert_file", self.cert_file.as_ref().map(|path| path.display()))
            .with("ignores_cache_control", [self.cache_control == CacheControlUse::Ignored])
            .with("read_back", [self.reads_back])
            .into_source()
    }

    /// Returns the URL's `user:password`, and its path with the query.
    fn login_and_target(&self) -> (Option<&str>, &str) {
        let rest = self.url.split_once("://").map_or(&*self.url, |(_, rest)| rest);
        let (authority, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        (authority.rsplit_once('@').map(|(login, _)| login), target)
    }

    fn header_lines(&self, is_chosen: impl Fn(&str) -> bool) -> Vec<String> {
        let headers = self.headers.iter().filter(|(name, _)| is_chosen(name));
        let mut lines = Vec::from_iter(headers.map(|(name, value)| format!("{}: {value}", name.to_ascii_lowercase())));
        lines.sort();
        lines
    }
}
