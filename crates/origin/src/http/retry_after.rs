//! Parses the `Retry-After` header (RFC 9110, section 10.2.3).

use std::time::Duration;

use http::{
    HeaderMap, HeaderName, StatusCode,
    header::{DATE, RETRY_AFTER},
};
use httpdate::parse_http_date;

/// Returns the delay requested by a 429 or 503 response. A date is relative to the response's `Date`, because the
/// origin's clock may differ from ours.
pub(super) fn parse(status: StatusCode, headers: &HeaderMap) -> Option<Duration> {
    if !matches!(status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS) {
        return None;
    }
    let text = |name: HeaderName| Some(headers.get(name)?.to_str().ok()?.trim());
    let after = text(RETRY_AFTER)?;
    if let Ok(seconds) = after.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let (until, now) = (parse_http_date(after).ok()?, parse_http_date(text(DATE)?).ok()?);
    until.duration_since(now).ok()
}
