//! Names for pages, cookies and query parameters that are safe to record. They are short and visible ASCII, and leave
//! out the values of cookies and parameters, which may be tokens, and the words of a path that look like one.

use std::borrow::Cow;

use http::{HeaderMap, HeaderName};
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

use crate::layer::site::SiteRules;

/// The longest name of a page. A longer one is cut, and ends with a star.
const PAGE_NAME_LEN_MAX: usize = 200;

/// The longest name of a cookie or a parameter. A longer one is probably data.
const NAME_LEN_MAX: usize = 80;

/// A word of this length with a digit in it is taken for an ID.
const ID_LEN_MIN: usize = 8;

/// A word of a path is taken for a token from this length, that of a UUID's end, if it has more digits than a year.
const TOKEN_LEN_MIN: usize = 12;
const YEAR_LEN: usize = 4;

/// From this length, a digit and a capital suffice, because Base64 has few digits.
const BASE64_LEN_MIN: usize = 20;

/// In Base64, about one character in four is a capital that follows a small letter or a digit. Titles have few of those.
const INNER_CAPITALS_MIN: usize = 3;

/// How much is kept of a name that starts with an ID, as Drupal's `SESS…` does.
const ID_PREFIX_LEN: usize = 4;

/// The parameters that usually number a page. Their values are shown if they are numbers, and shorter than an ID.
const PAGE_NUMBERS: [&str; 6] = ["p", "page", "paged", "page_id", "cat", "id"];

/// The headers that browsers, balancers and CDNs add to everyone's requests, and the two that the cache heeds itself.
const IMPERSONAL_HEADERS: &str = "accept* authorization b3 baggage cache-control cdn-loop cf-connecting-* cf-ip* cf-ray \
    cf-visitor cloudfront-* content-* cookie dnt early-data fastly-* forwarded from host if-* next-* origin pragma \
    priority purpose range referer rsc save-data sec-* sentry-trace surrogate-capability traceparent tracestate \
    true-client-ip upgrade-insecure-requests user-agent via x-amz-cf-id x-amzn-trace-id x-b3-* x-cloud-trace-context \
    x-correlation-id x-datadog-* x-envoy-* x-forwarded-for x-forwarded-host x-forwarded-port x-forwarded-prefix \
    x-forwarded-proto* x-forwarded-scheme x-forwarded-server x-forwarded-ssl x-original-forwarded-for x-real-ip \
    x-request-id x-request-start x-requested-with x-scheme x-varnish";

const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'\\');

/// Returns a URL as operators see it, such as `example.com/search?q=*`. It lacks the ignored parameters.
#[must_use]
pub fn page_name(rules: &SiteRules, host: &[u8], path_and_query: &str) -> String {
    url_name(host, &rules.whole_site.actions.filter.plain_target(path_and_query))
}

/// Like [`page_name`], with the names of all parameters.
#[must_use]
pub fn url_name(host: &[u8], target: &str) -> String {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let host = host.rsplit(|byte| *byte == b'@').next().unwrap_or_default();
    let mut name = percent_encode(&host.to_ascii_lowercase(), ESCAPED).to_string();
    // Java servers put the session's ID after a semicolon.
    let plain_path = path.split(';').next().unwrap_or_default();
    for segment in plain_path.split_inclusive('/') {
        let segment = without_base64url(segment);
        let masked = words(&segment).any(is_token).then(|| without_ids(&segment, 0));
        name.extend(percent_encode(masked.as_deref().unwrap_or(&segment).as_bytes(), ESCAPED));
    }
    if plain_path != path {
        name.push_str(";*");
    }
    for (index, parameter) in query.split_terminator('&').enumerate() {
        name.push(if index == 0 { '?' } else { '&' });
        name.push_str(&redacted(parameter));
    }
    if name.len() > PAGE_NAME_LEN_MAX {
        return format!("{}*", &name[..PAGE_NAME_LEN_MAX - 1]);
    }
    name
}

fn redacted(parameter: &str) -> String {
    let is_number = |value: &str| value.len() < ID_LEN_MIN && value.bytes().all(|byte| byte.is_ascii_digit());
    match parameter.split_once('=') {
        Some((name, value)) if PAGE_NUMBERS.contains(&name) && is_number(value) => parameter.to_owned(),
        _ => name_of(parameter).map_or_else(|| "*".to_owned(), |name| name + "=*"),
    }
}

pub(super) fn parameter_names(query: &str) -> Vec<String> {
    query.split('&').filter_map(name_of).collect()
}

pub(in crate::layer) fn cookie_names<'a>(cookies: impl Iterator<Item = &'a [u8]>) -> Vec<String> {
    cookies.filter_map(|cookie| name_of(&String::from_utf8_lossy(cookie))).collect()
}

/// Returns the request headers that may say who is asking: all but those that are known not to.
pub(super) fn unknown_header_names(request: &HeaderMap) -> Vec<String> {
    let is_known = |name: &&str| {
        IMPERSONAL_HEADERS.split(' ').any(|known| match known.strip_suffix('*') {
            Some(start) => name.starts_with(start),
            None => *name == known,
        })
    };
    let is_plain = |name: &&str| {
        name.len() <= NAME_LEN_MAX && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
    };
    request.keys().map(HeaderName::as_str).filter(|name| !is_known(name)).filter(is_plain).map(Into::into).collect()
}

/// Returns the name in `name=value` as a pattern for the proxy's settings, in which a star replaces an ID.
fn name_of(pair: &str) -> Option<String> {
    let (name, value) = pair.split_once('=')?;
    // Without a value, the text may itself be a value, with the padding of Base64.
    let may_be_base64 = pair.len().is_multiple_of(4) && has_capital(name);
    let may_be_value = value == "=" || (value.is_empty() && may_be_base64);
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.:%[]@$|~!".contains(&byte));
    if may_be_value || !is_plain || name.is_empty() || name.len() > NAME_LEN_MAX {
        return None;
    }
    Some(without_ids(name, ID_PREFIX_LEN))
}

/// Replaces everything from the first ID to the last with a star. Of an ID at the start, `prefix_len` bytes stay.
fn without_ids(text: &str, prefix_len: usize) -> String {
    let mut first_start = None;
    let mut last_end = 0;
    let mut start = 0;
    for word in words(text) {
        if word.len() >= ID_LEN_MIN && word.iter().any(u8::is_ascii_digit) {
            first_start.get_or_insert(if start == 0 { prefix_len } else { start });
            last_end = start + word.len();
        }
        start += word.len() + 1;
    }
    match first_start {
        Some(start) => format!("{}*{}", &text[..start], &text[last_end..]),
        None => text.to_owned(),
    }
}

/// Replaces each token in Base64url with a star. Its alphabet includes `-` and `_`, so a token can span several words.
fn without_base64url(segment: &str) -> Cow<'_, str> {
    if segment.len() < BASE64_LEN_MIN {
        return segment.into();
    }
    let is_separator = |character: char| !matches!(character, 'a'..='z' | 'A'..='Z' | '0'..='9' | '-' | '_');
    let mut masked = String::with_capacity(segment.len());
    for part in segment.split_inclusive(is_separator) {
        let run = part.trim_end_matches(is_separator);
        masked.push_str(if is_base64url(run.as_bytes()) { "*" } else { run });
        masked.push_str(&part[run.len()..]);
    }
    masked.into()
}

fn is_base64url(run: &[u8]) -> bool {
    let is_inner_capital = |pair: &&[u8]| matches!(pair, [b'a'..=b'z' | b'0'..=b'9', b'A'..=b'Z']);
    run.len() >= BASE64_LEN_MIN
        && run.iter().any(u8::is_ascii_digit)
        && run.windows(2).filter(is_inner_capital).count() >= INNER_CAPITALS_MIN
}

fn words(text: &str) -> impl Iterator<Item = &[u8]> {
    text.as_bytes().split(|byte| !byte.is_ascii_alphanumeric())
}

fn is_token(word: &[u8]) -> bool {
    if word.len() < TOKEN_LEN_MIN {
        return false;
    }
    let digits = word.iter().filter(|byte| byte.is_ascii_digit()).count();
    let may_be_base64 = word.len() >= BASE64_LEN_MIN && digits > 0 && has_capital(word);
    digits > YEAR_LEN || may_be_base64
}

fn has_capital(text: impl AsRef<[u8]>) -> bool {
    text.as_ref().iter().any(u8::is_ascii_uppercase)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_is_named_without_its_tokens() {
        for (target, name) in [
            ("/?p=12&pin=1234&id=secret&secret", "h/?p=12&pin=*&id=*&*"),
            ("/a;jsessionid=secret", "h/a;*"),
            ("/é123e4567-e89b-12d3-a456-426614174000.pdf", "h/%C3%A9*.pdf"),
            ("/invite/dGhpcyBpcyBhIHNlY3JldA", "h/invite/*"),
            ("/reset/aB3dEfGhIj-lMn0pQr_tUv/done", "h/reset/*/done"),
            ("/aB3dEfGhIjKlMnOpQrSt-uVwXyZaBcDeFgHiJ.pdf", "h/*.pdf"),
            ("/Best-iPhone-17-and-MacBook_Deals", "h/Best-iPhone-17-and-MacBook_Deals"),
            ("/\u{9b} \\", "h/%C2%9B%20%5C"),
        ] {
            assert_eq!(url_name(b"H", target), name);
        }
        assert_eq!(url_name(b"h", &"/é".repeat(500)).len(), PAGE_NAME_LEN_MAX);
    }

    #[test]
    fn cookie_is_named_without_its_value_or_id() {
        let cookies =
            ["_ga=1", "_ga_AB12CD34EF=1", "SESS0123abcd=1", "secret", "c2VjcmV0cyE=", "secret==", "=a", "a\"b=1"];
        assert_eq!(cookie_names(cookies.map(str::as_bytes).into_iter()), ["_ga", "_ga_*", "SESS*"]);
    }
}
