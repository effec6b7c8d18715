//! Expands `{+key}`, which keeps the `/`, `?`, `&` and `=` of a key, and confines the key to the template's path.

use larder_core::{Error, ErrorKind};
use percent_encoding::{percent_decode, percent_encode_byte};

use super::resolution::{may_be_nameless, may_have_host, may_have_parent_segment};

/// What a path or query may hold besides letters, digits and escapes (RFC 3986, section 2). `#` would end it.
const KEPT: &[u8] = b"-._~:/?[]@!$&'()*+,;=";

/// Returns the path and query of the template `before{+key}after`.
pub(super) fn expand(before: &str, key: &[u8], after: &str) -> Result<String, Error> {
    let key = encode(key);
    if let Some((_, fixed)) = before.split_once('?') {
        // Some servers also separate parameters with `;`.
        let (first, rest) = key.split_once(['&', ';']).unwrap_or((&key, ""));
        if first.is_empty() {
            let message =
                "the key leaves its query parameter empty, which may select all items: remove its leading & or ;";
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        let added = if fixed.is_empty() || fixed.ends_with('&') { &key } else { rest };
        check_parameters(added, &format!("{fixed}{after}"))?;
        return Ok(format!("{before}{key}{after}"));
    }
    let ((key_path, added), (suffix, fixed)) = (split_query(&key), split_query(after));
    let path = format!("{before}{key_path}{suffix}");
    if may_have_parent_segment(path.as_bytes()) || may_have_host(path.as_bytes()) {
        return Err(Error::new(
            ErrorKind::Invalid,
            "the key may lead out of the origin's path: remove its .. or its leading /",
        ));
    }
    // A trailing slash is allowed, because the key is the client's own path, and many APIs end every path with one.
    if may_be_nameless(key_path.as_bytes()) {
        let message = "the key may name the origin's whole collection: begin it with the name of an item";
        return Err(Error::new(ErrorKind::Invalid, message));
    }
    check_parameters(added.unwrap_or_default(), fixed.unwrap_or_default())?;
    Ok(match (added, fixed) {
        (None, None) => path,
        (Some(query), None) | (None, Some(query)) => format!("{path}?{query}"),
        (Some(added), Some(fixed)) => format!("{path}?{added}&{fixed}"),
    })
}

/// Keeps `%XX`, and escapes the bytes that a URL can't hold.
pub(super) fn encode(text: &[u8]) -> String {
    let mut encoded = String::with_capacity(text.len());
    for (at, &byte) in text.iter().enumerate() {
        let is_escape =
            matches!(text[at..], [b'%', high, low, ..] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit());
        if is_escape || byte.is_ascii_alphanumeric() || KEPT.contains(&byte) {
            encoded.push(byte.into());
        } else {
            encoded += percent_encode_byte(byte);
        }
    }
    encoded
}

pub(super) fn split_query(target: &str) -> (&str, Option<&str>) {
    target.split_once('?').map_or((target, None), |(path, query)| (path, Some(query)))
}

/// Fails if a key's query repeats a parameter of the template's, which the origin might prefer.
fn check_parameters(added: &str, fixed: &str) -> Result<(), Error> {
    fn names(query: &str) -> impl Iterator<Item = Vec<u8>> {
        let names = query.split(['&', ';']).filter_map(|parameter| parameter.split('=').next());
        names.filter(|name| !name.is_empty()).map(|name| percent_decode(name.as_bytes()).collect())
    }
    if names(fixed).any(|fixed| names(added).any(|added| added.eq_ignore_ascii_case(&fixed))) {
        return Err(Error::new(
            ErrorKind::Invalid,
            "the key repeats a query parameter that the origin's url sets: remove it",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::resolution::DECODINGS_MAX;

    fn target(template: &str, key: &str) -> Result<String, Error> {
        let (before, after) = template.split_once("{+key}").unwrap();
        expand(before, key.as_bytes(), after)
    }

    #[test]
    fn key_keeps_its_path_query_and_escapes() {
        for (template, key, expected) in [
            ("/{+key}", "find/a b?q=x%26y", "/find/a%20b?q=x%26y"),
            ("/{+key}", "50%/é#\\\r\n", "/50%25/%C3%A9%23%5C%0D%0A"),
            ("/{+key}", "a..b/...?path=../x", "/a..b/...?path=../x"),
            ("/v1/{+key}.json?token=t", "a/b?page=2", "/v1/a/b.json?page=2&token=t"),
            ("/find?q={+key}", "q&page=2", "/find?q=q&page=2"),
        ] {
            assert_eq!(target(template, key).unwrap(), expected);
        }
    }

    #[test]
    fn key_cannot_leave_the_template() {
        let deep = format!("%{}2e./x", "25".repeat(DECODINGS_MAX));
        for key in ["..", "a/../../x", "%2e%2E/x", ".%252e%252fx", "..\\x", "..;a/x", "..?a", ".\t./x", "..%00", &deep]
        {
            assert!(target("/v1/{+key}", key).unwrap_err().is_invalid(), "{key}");
        }
        for (template, key) in [
            ("/{+key}", "/host/x"),
            ("/v1/.{+key}", "./x"),
            ("/{+key}?shop=1", "x?%73hop=2"),
            ("/?shop=1&q={+key}", "x&shop=2"),
        ] {
            assert!(target(template, key).unwrap_err().is_invalid(), "{key}");
        }
    }
}
