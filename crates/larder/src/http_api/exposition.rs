//! Chooses between the two Prometheus exposition formats.

use http::{HeaderMap, header};

use crate::metrics::MetricsFormat;

/// The quality value and specificity of a media range in `Accept`.
type Preference = (f32, u8);

/// Selects the format from `Accept` (RFC 9110, section 12.5.1). Defaults to OpenMetrics.
pub(super) fn negotiate(headers: &HeaderMap) -> MetricsFormat {
    let accepted = headers.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok());
    let ranges: Vec<&str> = accepted.flat_map(|value| value.split(',')).collect();
    let text = preference(&ranges, "text", "plain");
    // A quality of 0 means "not acceptable".
    let is_text = text.0 > 0.0 && text > preference(&ranges, "application", "openmetrics-text");
    if is_text { MetricsFormat::Text } else { MetricsFormat::OpenMetrics }
}

pub(super) const fn media_type(format: MetricsFormat) -> &'static str {
    match format {
        MetricsFormat::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        MetricsFormat::Text => "text/plain; version=0.0.4; charset=utf-8",
    }
}

/// Returns the preference of the most specific range that matches `main/sub`. Ties go to the highest quality.
fn preference(ranges: &[&str], main: &str, sub: &str) -> Preference {
    let mut best: Preference = (0.0, 0);
    for range in ranges {
        let mut parts = range.split(';').map(str::trim);
        let Some((range_main, range_sub)) = parts.next().and_then(|media_type| media_type.split_once('/')) else {
            continue;
        };
        let specificity = match (range_main, range_sub) {
            ("*", "*") => 1,
            (it, "*") if it.eq_ignore_ascii_case(main) => 2,
            (it, range_sub) if it.eq_ignore_ascii_case(main) && range_sub.eq_ignore_ascii_case(sub) => 3,
            _ => continue,
        };
        let quality = parts.find_map(|part| part.strip_prefix("q=").or_else(|| part.strip_prefix("Q=")));
        let quality = quality.map_or(1.0, |quality| quality.parse().unwrap_or(0.0));
        if specificity > best.1 || (specificity == best.1 && quality > best.0) {
            best = (quality, specificity);
        }
    }
    best
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn format_follows_the_accept_header() {
        let negotiate =
            |accept| super::negotiate(&HeaderMap::from_iter([(header::ACCEPT, HeaderValue::from_static(accept))]));
        assert_eq!(super::negotiate(&HeaderMap::new()), MetricsFormat::OpenMetrics);
        for accept in
            ["", "*/*", "image/png", "text/plain;q=0", "text/plain;q=0.1, application/*;q=0.2", "text/plain;q=x"]
        {
            assert_eq!(negotiate(accept), MetricsFormat::OpenMetrics, "{accept}");
        }
        for accept in
            ["text/plain", "TEXT/Plain; version=0.0.4", "text/*", "text/plain, */*", "*/*;q=0.5, text/plain ;q=0.6"]
        {
            assert_eq!(negotiate(accept), MetricsFormat::Text, "{accept}");
        }
    }
}
