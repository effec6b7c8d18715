//! The `invalidate` endpoint, which removes cached entries from every node by key, tag, URL or group.

use std::time::Duration;

use base64::{Engine, engine::general_purpose::STANDARD};
use larder_core::{Group, group::MARKS_AT_ONCE_MAX};
use serde::Deserialize;

use crate::{
    http_api::{json, problem::Problem},
    page_tags,
};

/// The JSON body of an `invalidate` request.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct InvalidateRequest {
    #[serde(default)]
    keys: Vec<String>,
    #[serde(default)]
    keys_b64: Vec<String>,
    #[serde(default)]
    tags: Vec<String>,
    #[serde(default)]
    urls: Vec<String>,
    #[serde(default)]
    prefixes: Vec<String>,
    #[serde(default)]
    all: bool,
}

/// Performs the invalidations in `body`. `time_remaining` provides the timeout. Returns the hosts of its URLs.
///
/// The whole request is checked first, so a 400 means that nothing was invalidated.
pub(crate) async fn execute(
    group: &Group,
    body: &[u8],
    time_remaining: impl Fn() -> Duration,
) -> Result<Vec<Vec<u8>>, Problem> {
    let InvalidateRequest { keys, keys_b64, tags, urls, prefixes, all } = parse(body)?;
    let names_pages = !urls.is_empty() || !prefixes.is_empty();
    if names_pages && !group.cache().holds_pages() {
        return Err(Problem::bad_request(format!(
            "URLs and prefixes select only the pages of a proxy or a CacheLayer, and this node keeps no pages in the \
             group {:?}: invalidate its entries by key, by tag or all at once.",
            group.name()
        )));
    }
    let mut tags = Vec::from_iter(tags.iter().map(|tag| tag.as_bytes().trim_ascii().to_vec()));
    let mut hosts = Vec::new();
    for url in &urls {
        let (host, path) = split_url(url)?;
        tags.push(page_tags::of_url(host, &path));
        hosts.push(host.to_vec());
    }
    for prefix in &prefixes {
        let (host, path) = split_url(prefix)?;
        tags.push(page_tags::of_prefix(host, &path)?);
        hosts.push(host.to_vec());
    }
    let decoded = keys_b64.iter().map(|key| {
        STANDARD.decode(key).map_err(|_| Problem::bad_request("One of keys_b64 is not Base64, padded (RFC 4648)."))
    });
    let keys = keys.into_iter().map(|key| Ok(key.into_bytes())).chain(decoded).collect::<Result<Vec<_>, Problem>>()?;
    group.invalidations().invalidate_selection(&keys, &tags, all, time_remaining()).await?;
    Ok(hosts)
}

/// Returns the host of a page's URL, and its path and query. The scheme is optional, because a purge covers both.
fn split_url(url: &str) -> Result<(&[u8], String), Problem> {
    let (host, path) = page_tags::split_url(url);
    if host.is_empty() || host.ends_with(':') || host.contains(['@', '*', ' ']) || !host.is_ascii() {
        return Err(Problem::bad_request("A URL needs the host as clients send it, as in https://example.com/blog/."));
    }
    Ok((host.as_bytes(), path))
}

fn parse(body: &[u8]) -> Result<InvalidateRequest, Problem> {
    let examples = r#"{"keys":["a","b"]}, {"tags":["c"]} or {"all":true}"#;
    let request: InvalidateRequest = json::parse(body, examples)?;
    let InvalidateRequest { keys, keys_b64, tags, urls, prefixes, all } = &request;
    if [keys, keys_b64, tags, urls, prefixes].iter().all(|names| names.is_empty()) && !all {
        return Err(json::invalid_body(examples, "it names nothing"));
    }
    // The limit applies to each list, because the OpenAPI description can't state a limit on their sum.
    for (field, names) in [("tags", tags), ("urls", urls), ("prefixes", prefixes)] {
        if names.len() > MARKS_AT_ONCE_MAX {
            let detail = format!("{} {field} in one request: the limit is {MARKS_AT_ONCE_MAX}", names.len());
            return Err(Problem::bad_request(detail));
        }
    }
    Ok(request)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_needs_a_host_but_no_scheme_or_path() {
        for (url, path) in [("HTTPS://a.b/c?d#e", "/c?d"), ("a.b", "/"), ("a.b?c=http://d/", "/?c=http://d/")] {
            assert_eq!(split_url(url).ok(), Some((&b"a.b"[..], path.to_owned())), "{url}");
        }
        assert!(["/a", "ftp://a/", "*.a/", "http://u@a/", "http://ä/"].iter().all(|url| split_url(url).is_err()));
    }

    #[test]
    fn empty_or_malformed_request_is_rejected() {
        for body in ["", "[]", "{}", r#"{"all":false}"#, r#"{"keys":[]}"#, r#"{"keys":[1]}"#, r#"{"everything":true}"#]
        {
            assert!(parse(body.as_bytes()).is_err(), "{body}");
        }
        for body in [r#"{"all":true}"#, r#"{"keys":["a"]}"#, r#"{"keys_b64":["_"]}"#, r#" {"tags":["a"]}"#] {
            assert!(parse(body.as_bytes()).is_ok(), "{body}");
        }
    }
}
