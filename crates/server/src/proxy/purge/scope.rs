//! Reads what a purge asks for, in the forms that the plugins of WordPress, MediaWiki, Drupal and Magento send to Varnish.
//!
//! Some of them send regular expressions. Keys are hashes, so only those that stand for a URL, a directory or a list of
//! tags can be honoured. Guessing at the others would leave old pages, or empty the cache at every edit.

use http::request::Parts;
use larder::internal::url_name;

use crate::http::access_log::url_without_secrets;

/// The headers in which a purge lists tags.
const TAG_HEADERS: [&str; 9] = [
    "x-cache-tags-pattern",
    "x-magento-tags-pattern",
    "cache-tags",
    "purge-cache-tags",
    "x-cache-tags",
    "x-drupal-cache-tags",
    "surrogate-key",
    "cache-tag",
    "larder-tags",
];

/// The headers by which other conventions select pages. Purging only the request's own URL would look like a success.
const FOREIGN_HEADERS: [&str; 8] =
    ["x-pool", "x-purge-regex", "x-url", "x-ban-url", "x-tag", "xkey", "xkey-purge", "xkey-softpurge"];

/// What has a meaning in a regular expression, apart from the dot, which senders don't escape.
const OPERATORS: [char; 13] = ['(', ')', '[', ']', '{', '}', '*', '+', '?', '^', '$', '\\', '|'];

#[derive(PartialEq, Debug)]
pub(super) enum PurgeScope {
    /// A path and a query on the request's host.
    Page(String),
    /// A directory on the request's host.
    Prefix(String),
    Tags(Vec<String>),
    Everything,
}

impl PurgeScope {
    /// Fails with the part of the request that can't be honoured.
    pub(super) fn of(request: &Parts) -> Result<Self, String> {
        let lines = |name| request.headers.get_all(name).iter().map(|line| String::from_utf8_lossy(line.as_bytes()));
        let mut tags = Vec::new();
        for name in TAG_HEADERS {
            for line in lines(name) {
                if line == ".*" {
                    return Ok(Self::Everything);
                }
                tags.extend(listed_tags(name, &line).ok_or_else(|| format!("{name}: {line}"))?);
            }
        }
        if !tags.is_empty() {
            return Ok(Self::Tags(tags));
        }
        if let Some(name) = FOREIGN_HEADERS.into_iter().find(|name| request.headers.contains_key(*name)) {
            return Err(format!("the header {name}"));
        }
        let target = request.uri.path_and_query().map_or("/", |target| target.as_str());
        let has_wildcard = [".*", "/.+", "(.+)", "\\.", "]+", "]*"].into_iter().any(|sign| target.contains(sign));
        let is_pattern = match lines("x-purge-method").next().map(|method| method.to_lowercase()).as_deref() {
            Some("regex") => true,
            Some("default" | "exact") => target.ends_with("/.*"),
            Some(other) => return Err(format!("x-purge-method: {other}")),
            // Drupal's purgers send this if they name their pages in a header of the site's own choosing.
            None if request.method == "BAN" && target == "/" => return Err("BAN / without tags".into()),
            None if request.method == "BAN" => target.contains(['*', '|', '^', '$', '\\']) || has_wildcard,
            // The title of a wiki's page may contain a star or parentheses.
            None => target.ends_with("/*") || has_wildcard,
        };
        if is_pattern {
            Self::of_pattern(target).ok_or_else(|| url_name(b"", &url_without_secrets(target)))
        } else {
            Ok(Self::Page(target.into()))
        }
    }

    fn of_pattern(pattern: &str) -> Option<Self> {
        let open_ends = [".*", ".*$", "(.*)", "*"];
        let start = open_ends.into_iter().find_map(|end| pattern.strip_suffix(end)).unwrap_or(pattern);
        match start.strip_suffix('$') {
            Some(page) => literal(page).map(Self::Page),
            // Drupal names the host of the editor who has asked for this, which need not be the one that visitors use.
            None if start == "/" => Some(Self::Everything),
            None => literal(start).filter(|prefix| prefix.ends_with('/')).map(Self::Prefix),
        }
    }
}

fn listed_tags(header: &str, line: &str) -> Option<Vec<String>> {
    let tags: Vec<String> = match header {
        // These are plain names, separated as in a response.
        "larder-tags" => line.split(',').map(|tag| tag.trim().into()).collect(),
        "surrogate-key" | "cache-tag" => line.split([',', ' ', '\t']).map(Into::into).collect(),
        _ => {
            // Magento wraps each tag, so that it matches only a whole member of a list.
            let line = line.replace("((^|,)", "").replace("(,|$))", "");
            line.split(['|', ',', ' ', '\t']).map(literal).collect::<Option<_>>()?
        }
    };
    Some(Vec::from_iter(tags.into_iter().filter(|tag| !tag.is_empty()))).filter(|tags| !tags.is_empty())
}

/// Returns the one text that a regular expression stands for, if it has no operators.
fn literal(pattern: &str) -> Option<String> {
    let mut text = String::new();
    let mut characters = pattern.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' => text.push(characters.next().filter(char::is_ascii_punctuation)?),
            _ if OPERATORS.contains(&character) => return None,
            _ => text.push(character),
        }
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::{PurgeScope::*, *};

    fn scope(head: &str) -> Result<PurgeScope, String> {
        let mut lines = head.lines();
        let (method, uri) = lines.next().unwrap().split_once(' ').unwrap();
        let request = http::Request::builder().method(method).uri(uri);
        let request = lines.map(|line| line.split_once(": ").unwrap()).fold(request, |to, it| to.header(it.0, it.1));
        PurgeScope::of(&request.body(()).unwrap().into_parts().0)
    }

    #[test]
    fn usual_plugins_are_understood() {
        let tags = |list: &str| Tags(list.split(' ').map(Into::into).collect());
        for (head, expected) in [
            ("PURGE /a/?b\nx-purge-method: default", Page("/a/?b".into())),
            ("PURGE /wiki/A*_(search)", Page("/wiki/A*_(search)".into())),
            ("PURGE /a\\.xml$\nx-purge-method: regex", Page("/a.xml".into())),
            ("PURGE /v1.2/.*\nx-purge-method: regex", Prefix("/v1.2/".into())),
            ("PURGE /.*", Everything),
            ("BAN /report(1).pdf?f[0]=a", Page("/report(1).pdf?f[0]=a".into())),
            ("BAN /news/*", Prefix("/news/".into())),
            ("PURGE /\nx-purge-method: tags\nx-cache-tags-pattern: p-12|home", tags("p-12 home")),
            ("BAN /tags\ncache-tags: node:1 config:system.site", tags("node:1 config:system.site")),
            ("PURGE /\nx-magento-tags-pattern: ((^|,)cat_p_1(,|$))|((^|,)cat_c_2(,|$))", tags("cat_p_1 cat_c_2")),
            ("PURGE /\nx-magento-tags-pattern: .*", Everything),
        ] {
            assert_eq!(scope(head), Ok(expected), "{head}");
        }
    }

    #[test]
    fn other_patterns_are_refused() {
        for head in [
            "PURGE /([a-z]*?)sitemap\\.xml",
            "PURGE /blog.*\nx-purge-method: regex",
            "PURGE /.*/feed/.*",
            "PURGE /\nx-purge-method: tags",
            "PURGE /\nx-magento-tags-pattern: cat_\\d+",
            "PURGE /\nx-pool: a",
            "BAN /tags\ncache-tags: ",
            "BAN /",
            "BAN /(a|b)",
            "PURGE /b/.+",
        ] {
            assert!(scope(head).is_err(), "{head}");
        }
    }
}
