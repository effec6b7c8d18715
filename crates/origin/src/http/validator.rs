//! Validators: what an origin knows a value by that it has sent (RFC 9110, section 8.8).

use std::time::Duration;

use http::{
    HeaderMap, HeaderName, HeaderValue,
    header::{DATE, ETAG, IF_MODIFIED_SINCE, IF_NONE_MATCH, LAST_MODIFIED},
};
use httpdate::parse_http_date;

/// How exact `Last-Modified` is.
const SECOND: Duration = Duration::from_secs(1);

/// The validator of an answer: its `ETag`, else its `Last-Modified`.
pub(super) fn from_headers(headers: &HeaderMap) -> Option<&str> {
    let text = |name| headers.get(name)?.to_str().ok();
    let last_modified = || {
        let date_text = text(LAST_MODIFIED)?;
        let (modified, sent) = (parse_http_date(date_text).ok()?, parse_http_date(text(DATE)?).ok()?);
        // A change later in the second in which the answer was made has the same date, and would go unseen (section 8.8.2.2).
        (sent >= modified + SECOND).then_some(date_text)
    };
    text(ETAG).or_else(last_modified)
}

/// Whether a 304 says that the value with this validator is still the one that is there.
///
/// Many servers answer 304 to `If-Modified-Since` for everything that isn't newer. A file that an older one took the place of isn't newer,
/// but another.
pub(super) fn is_confirmed(validator: &str, headers: &HeaderMap) -> bool {
    let (Ok(cached), Some(reported)) = (parse_http_date(validator), headers.get(LAST_MODIFIED)) else { return true };
    reported.to_str().is_ok_and(|reported| parse_http_date(reported).is_ok_and(|reported| reported == cached))
}

/// The header by which the origin is asked to send a value only if it has another validator than this.
pub(super) fn conditional_header(validator: &str) -> Option<(HeaderName, HeaderValue)> {
    // No entity tag is a date: it has quotes.
    let name = if parse_http_date(validator).is_ok() { IF_MODIFIED_SINCE } else { IF_NONE_MATCH };
    // A validator with characters that no header has can't have come from here.
    Some((name, HeaderValue::from_str(validator).ok()?))
}
