//! Expands `{+key}`, which keeps the `/`, `?`, `&` and `=` of a key, and confines the key to the template's path.

use larder_core::{Error, ErrorKind};
use percent_encoding::{percent_decode, percent_encode_byte};

/// What a path or query may hold besides letters, digits and escapes (RFC 3986, section 2). `#` would end it.
const KEPT: &[u8] = b"-._~:/?[]@!$&'()*+,;=";

/// How many layers of escapes a path may have. Each proxy on the way may remove one.
const DECODINGS_MAX: usize = 8;

/// Returns the path and query of the template `before{+key}after`.
pub(super) fn expand(before: &str, key: &[u8], after: &str) -> Result<String, Error> {
    let key = encode(key);
    if let Some((_, fixed)) = before.split_once('?') {
        let added =
            if fixed.is_empty() || fixed.ends_with('&') { &key } else { key.split_once('&').unwrap_or_default().1 };
        check_parameters(added, &format!("{fixed}{after}"))?;
        return Ok(format!("{before}{key}{after}"));
    }
    let ((key_path, added), (suffix, fixed)) = (split_query(&key), split_query(after));
    let path = format!("{before}{key_path}{suffix}");
    if !is_confined(&path) {
        return Err(Error::new(
            ErrorKind::Invalid,
            "the key may lead out of the origin's path: remove its .. or its leading /",
        ));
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

/// Returns whether no server would find a parent directory or a host in `path`.
fn is_confined(path: &str) -> bool {
    let has_host = |path: Vec<u8>| matches!(path[..], [_, b'/' | b'\\', ..]);
    !may_have_parent_segment(path.as_bytes()) && !decode_fully(path.as_bytes()).is_some_and(has_host)
}

/// Returns whether some server would find a `..` segment in `path`, however often it is decoded.
pub(crate) fn may_have_parent_segment(path: &[u8]) -> bool {
    // Windows takes `\` for `/`, and servlet containers cut a segment at `;`.
    let is_parent = |segment: &[u8]| {
        segment.split(|byte| b";?#\0".contains(byte)).next().is_some_and(|name| name.trim_ascii() == b"..")
    };
    decode_fully(path).is_none_or(|path| path.split(|byte| b"/\\".contains(byte)).any(is_parent))
}

/// Removes all layers of escapes, and the tabs and line breaks that URL parsers drop. Returns `None` if there are too
/// many layers.
fn decode_fully(path: &[u8]) -> Option<Vec<u8>> {
    let decode = |path: &[u8]| percent_decode(path).collect::<Vec<u8>>();
    let mut path = (0..DECODINGS_MAX).fold(path.to_vec(), |path, _| decode(&path));
    path.retain(|byte| !b"\t\r\n".contains(byte));
    (decode(&path) == path).then_some(path)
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
