//! Reads and removes the `Set-Cookie` lines of a response.

use std::time::{Duration, UNIX_EPOCH};

use http::{HeaderMap, HeaderValue, header::SET_COOKIE};

pub(super) fn remove_if(response: &mut HeaderMap, is_unwanted: impl Fn(&[u8]) -> bool) {
    let kept =
        Vec::from_iter(response.get_all(SET_COOKIE).iter().filter(|line| !is_unwanted(line.as_bytes())).cloned());
    response.remove(SET_COOKIE);
    for line in kept {
        response.append(SET_COOKIE, line);
    }
}

/// Returns whether a line makes a browser delete its cookie (RFC 6265, section 5.3).
pub(super) fn is_deletion(line: &HeaderValue, now_ms: u64) -> bool {
    let attribute = |wanted: &str| {
        let attributes = line.to_str().ok()?.split(';').skip(1).filter_map(|attribute| attribute.split_once('='));
        let (_, value) = attributes.filter(|(name, _)| name.trim().eq_ignore_ascii_case(wanted)).last()?;
        Some(value.trim())
    };
    if let Some(seconds) = attribute("max-age") {
        return seconds.parse::<i64>().is_ok_and(|seconds| seconds <= 0);
    }
    // PHP writes dates as 01-Jan-1970.
    let expires = attribute("expires").and_then(|date| httpdate::parse_http_date(&date.replace('-', " ")).ok());
    expires.is_some_and(|expires| expires < UNIX_EPOCH + Duration::from_millis(now_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cookie_is_deleted_by_its_max_age_or_else_by_a_past_date() {
        for (line, expected) in [
            ("a=deleted; expires=Thu, 01-Jan-1970 00:00:01 GMT; path=/", true),
            ("a=; Expires=Thu, 01 Jan 1970 00:00:00 GMT", true),
            ("a=b; Max-Age=-1", true),
            ("a=b; Expires=Thu, 01 Jan 1970 00:00:00 GMT; Max-Age=60", false),
            ("a=b; Expires=Fri, 31 Dec 9999 23:59:59 GMT", false),
            ("max-age=0", false),
            ("a=", false),
        ] {
            assert_eq!(is_deletion(&HeaderValue::from_static(line), 1_000_000_000_000), expected, "{line}");
        }
    }
}
