//! The values of the proxy's lists, and the advice on a pattern that can hardly match what its author meant.

use std::ops::RangeInclusive;

use http::{HeaderName, HeaderValue, header};
use larder::internal::is_shareable_status;
use larder_net::headers::is_hop_by_hop;

use crate::config::values::{
    containers::{List, NameMap},
    formats::is_valid_authority,
    kind::CheckedText,
};

/// The most names or patterns in a list. Each request is compared with all of them.
pub(super) const PATTERNS_MAX: usize = 1_024;

/// The most headers that a rule sets. A response may have as many.
const SET_HEADERS_MAX: usize = 256;

/// What is far more common in a regular expression, a route or a mistyped list than in a path.
const SIGNS_IN_PATHS: [&str; 16] =
    [".+", "(.", "]+", "]*", "[^", "[a-z", "[A-Z", "[0-9", "{", "/:", "/[", "\"", ",/", ",*", " /", " *"];

/// The same for the names of cookies and parameters, which may end with brackets, as `filter[size]` does.
const SIGNS_IN_NAMES: [&str; 12] = ["+", "(", "{", "\"", "'", "[a-", "[A-", "[0-", "“", "”", "‘", "’"];

/// The same for the value of a header, which may well have a plus or parentheses.
const SIGNS_IN_HEADERS: [&str; 9] = [" .*", ":.*", ".+", "(.", "(?", "]+", "[a-", "[A-", "[0-"];

pub(in crate::config) const NAMES: List<CheckedText> =
    list(r#"a name in which * stands for any text, such as "utm_*", and no regular expression"#, |text| {
        !text.is_empty() && !text.contains([' ', '=', ';', ',', '&', '?', '^', '|', '\\'])
    });

pub(super) const PATHS: List<CheckedText> =
    list(r#"a path without a query, in which * stands for any text, such as "/admin/*""#, |text| {
        text.starts_with(['/', '*']) && !text.contains(['?', '|', '\\'])
    });

pub(super) const HOSTS: List<CheckedText> =
    list(r#"a host in which * stands for any text, such as "*.example.com""#, |text| {
        text.replace('*', "1").parse().is_ok_and(|host| is_valid_authority(&host)) && !text.contains(['@', ',', '$'])
    });

pub(super) const PARAMETERS: List<CheckedText> =
    list(r#"a query parameter in which * stands for any text, such as "s" or "preview=true""#, |text| {
        !text.is_empty() && !text.contains(['&', '?', '^', '|', '\\'])
    });

pub(super) const HEADER_CONDITIONS: List<CheckedText> = list(
    r#"a header's whole name, perhaps with a pattern for its value, such as "X-API-Key" or "User-Agent: *bot*""#,
    |text| header_condition(text).is_some(),
);

pub(super) const HEADERS: List<CheckedText> =
    list(r#"a header's whole name, such as "CF-IPCountry""#, |text| header_name(text).is_some());

pub(super) const IGNORED_HEADERS: List<CheckedText> =
    list("a header's whole name, other than Cookie, Host, Forwarded and X-Forwarded-*", |text| {
        let is_needed =
            |name: &str| matches!(name, "cookie" | "host" | "forwarded") || name.starts_with("x-forwarded-");
        header_name(text).is_some_and(|name| !is_needed(name.as_str()))
    });

pub(super) const LANGUAGES: List<CheckedText> = list(r#"a language tag such as "en" or "pt-BR""#, |text| {
    text.split('-').all(|part| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric()))
});

const EDITED_HEADER: CheckedText = CheckedText {
    expected: r#"the whole name of a header that clients don't need to read the body, such as "Surrogate-Key""#,
    is_valid: |text| {
        let is_needed = |name: &str| is_hop_by_hop(name) || matches!(name, "content-length" | "content-encoding");
        header_name(text).is_some_and(|name| !is_needed(name.as_str()))
    },
};

pub(super) const HIDDEN_HEADERS: List<CheckedText> = List { element: EDITED_HEADER, len_max: PATTERNS_MAX };

pub(super) const SET_HEADERS: NameMap<CheckedText> = NameMap {
    suffix: "",
    names: EDITED_HEADER,
    values: CheckedText {
        expected: "a header's value",
        is_valid: |text| HeaderValue::from_bytes(text.as_bytes()).is_ok(),
    },
    len_max: SET_HEADERS_MAX,
};

pub(super) const UPSTREAM_HOST: CheckedText = CheckedText {
    expected: r#"a host with an optional port, such as "app.internal""#,
    is_valid: |text| text.parse().is_ok_and(|host| is_valid_authority(&host)) && !text.contains(['@', '*']),
};

pub(super) const STATUS: CheckedText = CheckedText {
    expected: r#"a status such as 404 or a class such as 5xx, other than 206, 304, 401, 403, 407, 412, 416 and 429, which are never stored"#,
    is_valid: |text| statuses(text).is_some_and(|mut statuses| statuses.any(is_shareable_status)),
};

const fn list(expected: &'static str, is_valid: fn(&str) -> bool) -> List<CheckedText> {
    List { element: CheckedText { expected, is_valid }, len_max: PATTERNS_MAX }
}

fn header_name(text: &str) -> Option<HeaderName> {
    text.parse().ok().filter(|_| !text.contains('*'))
}

/// Returns the name, and the pattern for the value.
pub(super) fn header_condition(text: &str) -> Option<(HeaderName, String)> {
    let (name, value) = text.split_once(':').unwrap_or((text, "*"));
    let is_regex = text.contains(['^', '|', '\\', '$']);
    let value = Some(value.trim()).filter(|value| !value.is_empty() && !is_regex)?;
    let value = if value == ".*" { "*" } else { value };
    Some((header_name(name)?, value.to_owned()))
}

pub(super) fn statuses(text: &str) -> Option<RangeInclusive<u16>> {
    let first = text.replace("xx", "00").parse().ok()?;
    let last = text.replace("xx", "99").parse().ok()?;
    (first >= 200 && last <= 599).then_some(first..=last)
}

/// Returns what to write instead of each pattern that looks like something else. `key` is the last part of its key.
pub(super) fn doubts(key: &str, patterns: &[String]) -> Vec<String> {
    let is_path = key.ends_with("paths");
    let signs: &[&str] = if is_path {
        &SIGNS_IN_PATHS
    } else if key.ends_with("headers") {
        &SIGNS_IN_HEADERS
    } else {
        &SIGNS_IN_NAMES
    };
    let is_doubtful = |pattern: &&String| {
        let has_stray_bracket =
            pattern.starts_with('[') || pattern.matches('[').count() != pattern.matches(']').count();
        let has_class = pattern.as_bytes().windows(4).any(is_class_of_cases);
        // A name or a file may well have a dot before the star, but not after another separator.
        let has_dot_star = pattern.starts_with(".*") || ["/.*", "_.*", "-.*"].iter().any(|sign| pattern.contains(sign));
        let has_sign = pattern.ends_with(['$', ',', ' ']) || signs.iter().any(|sign| pattern.contains(sign));
        has_stray_bracket || has_class || has_dot_star || has_sign
    };
    let escape =
        if is_path { "percent-encode a sign that is part of the path" } else { "for a sign that is meant literally" };
    let mut doubts = Vec::new();
    for pattern in patterns.iter().filter(is_doubtful) {
        doubts.push(format!(
            "{pattern:?} looks like a regular expression or a mistyped list, and may never match: write each pattern \
             as an element of its own, with * for any text, and {escape}"
        ));
    }
    for pattern in patterns {
        doubts.extend(meant_pattern(key, pattern).map(|meant| format!("{pattern:?} may never match: write {meant:?}")));
    }
    doubts
}

/// Corrects a pattern that was copied from nginx or VCL, where it would also match a part of a name.
fn meant_pattern(key: &str, pattern: &str) -> Option<String> {
    match key {
        "headers" | "bypass_headers" => meant_header(pattern),
        "cookies" | "bypass_cookies" => pattern.ends_with(['_', '-']).then(|| format!("{pattern}*")),
        "hosts" => pattern.starts_with('.').then(|| format!("*{pattern}")),
        _ => None,
    }
}

/// Corrects a condition on a header that was copied from VCL, where a pattern may also match a part of the value.
fn meant_header(pattern: &str) -> Option<String> {
    if let Some(rest) = ["req.http.", "bereq.http."].into_iter().find_map(|prefix| pattern.strip_prefix(prefix)) {
        return Some(rest.to_owned());
    }
    let (name, value) = header_condition(pattern)?;
    let is_only_a_scheme = name == header::AUTHORIZATION && !value.contains([' ', '*']);
    is_only_a_scheme.then(|| format!("{} *", pattern.trim_end()))
}

/// Recognizes the start of `[sS]ession`.
fn is_class_of_cases(text: &[u8]) -> bool {
    matches!(text, [b'[', one, other, b']'] if one != other && one.eq_ignore_ascii_case(other))
}
