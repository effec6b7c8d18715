//! `Retry-After`: for how long an origin wants to be left alone (RFC 9110, section 10.2.3).

use std::time::Duration;

use http::{
    HeaderMap, HeaderName, StatusCode,
    header::{DATE, RETRY_AFTER},
};
use httpdate::parse_http_date;

/// What an answer of this status asks for. A date counts from the answer's own `Date`: the origin's clock may not be this node's.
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
