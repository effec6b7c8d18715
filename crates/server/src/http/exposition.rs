//! Chooses and converts between the two Prometheus exposition formats.
//!
//! The metrics library writes OpenMetrics, but `promtool` and many other programs read the older text format. The two
//! differ in the names of counter families and in the `# EOF` marker.

use http::{HeaderMap, header};

/// A wire format for metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum MetricsFormat {
    /// OpenMetrics 1.0.0.
    OpenMetrics,
    /// Prometheus' text format 0.0.4.
    Text,
}

/// The quality value and specificity of a media range in `Accept`.
type Preference = (f32, u8);

impl MetricsFormat {
    /// Selects the format from `Accept` (RFC 9110, section 12.5.1). Defaults to OpenMetrics.
    pub(super) fn negotiate(headers: &HeaderMap) -> Self {
        let accepted = headers.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok());
        let ranges: Vec<&str> = accepted.flat_map(|value| value.split(',')).collect();
        let text = preference(&ranges, "text", "plain");
        // A quality of 0 means "not acceptable".
        let is_text = text.0 > 0.0 && text > preference(&ranges, "application", "openmetrics-text");
        if is_text { Self::Text } else { Self::OpenMetrics }
    }

    pub(super) const fn media_type(self) -> &'static str {
        match self {
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
            Self::Text => "text/plain; version=0.0.4; charset=utf-8",
        }
    }

    /// Converts OpenMetrics text to this format.
    pub(super) fn convert(self, open_metrics: String) -> String {
        match self {
            Self::OpenMetrics => open_metrics,
            Self::Text => as_text(&open_metrics),
        }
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

fn as_text(open_metrics: &str) -> String {
    // Leave room for the `_total` suffixes.
    let mut text = String::with_capacity(open_metrics.len() + open_metrics.len() / 8);
    let mut description = "";
    for line in open_metrics.lines() {
        if let Some(help) = line.strip_prefix("# HELP ") {
            // Defer the HELP line, because the name depends on the TYPE line that follows.
            description = help.split_once(' ').map_or("", |(_, description)| description);
        } else if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|family| family.split_once(' ')) {
            let suffix = if kind == "counter" { "_total" } else { "" };
            for part in ["# HELP ", name, suffix, " ", description, "\n# TYPE ", name, suffix, " ", kind, "\n"] {
                text += part;
            }
        } else if line != "# EOF" {
            text += line;
            text.push('\n');
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn format_follows_the_accept_header() {
        let negotiate = |accept| {
            MetricsFormat::negotiate(&HeaderMap::from_iter([(header::ACCEPT, HeaderValue::from_static(accept))]))
        };
        assert_eq!(MetricsFormat::negotiate(&HeaderMap::new()), MetricsFormat::OpenMetrics);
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

    #[test]
    fn text_format_adds_total_to_counter_families() {
        let open_metrics =
            "# HELP a Words, some.\n# TYPE a counter\na_total{b=\"c d\"} 1\n# HELP e F.\n# TYPE e gauge\ne 2\n# EOF\n";
        let text = "# HELP a_total Words, some.\n# TYPE a_total counter\na_total{b=\"c d\"} 1\n# HELP e F.\n# TYPE e gauge\ne 2\n";
        assert_eq!(as_text(open_metrics), text);
    }
}
