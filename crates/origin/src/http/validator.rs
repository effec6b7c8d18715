//! `ETag` and `Last-Modified` validators for conditional requests (RFC 9110, section 8.8).

use std::time::Duration;

use http::{
    HeaderMap, HeaderName, HeaderValue,
    header::{DATE, ETAG, IF_MODIFIED_SINCE, IF_NONE_MATCH, LAST_MODIFIED},
};
use httpdate::parse_http_date;

/// The resolution of `Last-Modified`.
const SECOND: Duration = Duration::from_secs(1);

/// Returns the response's `ETag`, falling back to its `Last-Modified`.
pub(super) fn from_headers(headers: &HeaderMap) -> Option<&str> {
    let text = |name| headers.get(name)?.to_str().ok();
    let last_modified = || {
        let date_text = text(LAST_MODIFIED)?;
        let (modified, sent) = (parse_http_date(date_text).ok()?, parse_http_date(text(DATE)?).ok()?);
        // If the value was modified in the same second as the response, another change in that second would go
        // undetected (section 8.8.2.2).
        (sent >= modified + SECOND).then_some(date_text)
    };
    text(ETAG).or_else(last_modified)
}

/// Returns true if a 304 response confirms that the value with this validator is still current.
///
/// Many servers return 304 whenever the file is not newer than `If-Modified-Since`, even if it was replaced by an older
/// file. So the dates must match exactly.
pub(super) fn is_confirmed(validator: &str, headers: &HeaderMap) -> bool {
    let (Ok(cached), Some(reported)) = (parse_http_date(validator), headers.get(LAST_MODIFIED)) else { return true };
    reported.to_str().is_ok_and(|reported| parse_http_date(reported).is_ok_and(|reported| reported == cached))
}

/// Returns the `If-None-Match` or `If-Modified-Since` header for `validator`.
pub(super) fn conditional_header(validator: &str) -> Option<(HeaderName, HeaderValue)> {
    // Entity tags are quoted, so they never parse as dates.
    let name = if parse_http_date(validator).is_ok() { IF_MODIFIED_SINCE } else { IF_NONE_MATCH };
    // A validator that is not a valid header value did not come from an HTTP origin.
    Some((name, HeaderValue::from_bytes(validator.as_bytes()).ok()?))
}
