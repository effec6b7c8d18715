//! Describes what an HTTP origin loads.

use super::HttpConfig;
use crate::definition::Definition;

/// A header or a query parameter counts as a secret if a word of its name ends with one of these. Secrets rotate, and a
/// new one loads the same values.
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
        let rest = self.url.split_once("://").map_or(&*self.url, |(_, rest)| rest);
        let (authority, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let user = authority.rsplit_once('@').and_then(|(login, _)| login.split(':').next());
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let selects_value =
            |parameter: &&str| parameter.contains('{') || !is_secret(parameter.split('=').next().unwrap_or_default());
        let headers = self.headers.iter().filter(|(name, _)| !is_secret(name));
        let mut headers =
            Vec::from_iter(headers.map(|(name, value)| format!("{}: {value}", name.to_ascii_lowercase())));
        headers.sort();
        Definition::of("http")
            .with("user", user)
            .with("path", [path])
            .with("query", query.split_terminator('&').filter(selects_value))
            .with("header", headers)
            .with("respect_cache_control", [self.respect_cache_control])
            .with("not_found", &self.not_found_statuses)
            .with("follow_redirects", [self.follow_redirects > 0])
            .with("keep_header", &self.keep_headers)
            .with("tags_header", &self.tags_header)
            .into_text()
    }
}
