//! Answers `/metrics` in the format and the compression that the scraper accepts.

use std::{
    io::{self, Write},
    sync::Arc,
};

use flate2::{Compression, write::GzEncoder};
use http::{HeaderMap, HeaderName, HeaderValue, header};
use larder_core::ErrorKind;
use tokio::{sync::Semaphore, task::spawn_blocking};

use super::{Problem, Response};
use crate::metrics::{MetricSources, MetricsFormat};

/// How many scrapes are rendered at once: one for each of a redundant pair of Prometheus servers. Further scrapes wait,
/// so that they cannot take every core. The listener's connection limit bounds their number.
const SCRAPES_MAX: usize = 2;

/// The quality value and specificity of a media range in `Accept`.
type Preference = (f32, u8);

/// Renders scrapes on blocking threads. With hundreds of groups one takes milliseconds, for which it would hold up the
/// gets on a worker thread.
pub(super) struct Exporter(Arc<Semaphore>);

impl Default for Exporter {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(SCRAPES_MAX)))
    }
}

impl Exporter {
    pub(super) async fn respond(&self, sources: MetricSources, request: &HeaderMap) -> Result<Response, Problem> {
        let (format, is_gzip) = (negotiate(request), accepts_gzip(request));
        let permit = self.0.clone().acquire_owned().await.map_err(scrape_failed)?;
        let body = spawn_blocking(move || {
            // Held here, because the rendering continues if the scraper disconnects.
            let _permit = permit;
            let text = sources.text(format);
            if is_gzip { gzip(&text) } else { Ok(text.into_bytes()) }
        });
        let mut response = Response::new(body.await.map_err(scrape_failed)?.map_err(scrape_failed)?.into());
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type(format)));
        headers.insert(header::VARY, HeaderValue::from_static("accept, accept-encoding"));
        if is_gzip {
            headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }
        Ok(response)
    }
}

fn scrape_failed(error: impl std::error::Error) -> Problem {
    Problem::new(ErrorKind::Overloaded, format!("The metrics could not be rendered ({error}): scrape again."))
}

/// Compresses at the fastest level. The lines differ so little that it still saves nine tenths.
fn gzip(text: &str) -> io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(text.as_bytes())?;
    encoder.finish()
}

/// Returns whether `Accept-Encoding` allows gzip and does not prefer an unencoded body (RFC 9110, section 12.5.3).
fn accepts_gzip(headers: &HeaderMap) -> bool {
    let quality_of = |wanted: &str| {
        elements(headers, header::ACCEPT_ENCODING).find_map(|coding| {
            let mut parts = coding.split(';').map(str::trim);
            parts.next()?.eq_ignore_ascii_case(wanted).then(|| quality(parts))
        })
    };
    let gzip = ["gzip", "x-gzip", "*"].into_iter().find_map(quality_of).unwrap_or(0.0);
    gzip > 0.0 && gzip >= quality_of("identity").unwrap_or(0.0)
}

/// Returns the comma-separated elements of all headers with this name.
fn elements(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok()).flat_map(|value| value.split(','))
}

/// Returns the quality value among an element's parameters: 1 if there is none, 0 if it is malformed.
fn quality<'a>(mut parameters: impl Iterator<Item = &'a str>) -> f32 {
    let quality = parameters.find_map(|part| part.strip_prefix("q=").or_else(|| part.strip_prefix("Q=")));
    quality.map_or(1.0, |quality| quality.parse().unwrap_or(0.0))
}

/// Selects the format from `Accept` (RFC 9110, section 12.5.1). Defaults to OpenMetrics.
fn negotiate(headers: &HeaderMap) -> MetricsFormat {
    let ranges: Vec<&str> = elements(headers, header::ACCEPT).collect();
    let text = preference(&ranges, "text", "plain");
    // A quality of 0 means "not acceptable".
    let is_text = text.0 > 0.0 && text > preference(&ranges, "application", "openmetrics-text");
    if is_text { MetricsFormat::Text } else { MetricsFormat::OpenMetrics }
}

const fn media_type(format: MetricsFormat) -> &'static str {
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
        let quality = quality(parts);
        if specificity > best.1 || (specificity == best.1 && quality > best.0) {
            best = (quality, specificity);
        }
    }
    best
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compression_follows_the_accept_encoding_header() {
        let accepts = |codings| {
            accepts_gzip(&HeaderMap::from_iter([(header::ACCEPT_ENCODING, HeaderValue::from_static(codings))]))
        };
        assert!(!accepts_gzip(&HeaderMap::new()));
        for codings in ["gzip", "GZip", "x-gzip", "*", "br, gzip ;q=0.1", "identity;q=0.5, gzip", "gzip, *;q=0"] {
            assert!(accepts(codings), "{codings}");
        }
        for codings in ["", "identity", "br, zstd", "gzip;q=0", "*, gzip;q=0", "gzip;q=x", "gzip;q=0.5, identity"] {
            assert!(!accepts(codings), "{codings}");
        }
    }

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

    #[test]
    fn fuzz_accept_encoding() {
        for case in larder_core::testing::fuzz::cases(&["gzip;q=0.5, identity;q=0.1", "br, *;q=1.0"], 3_000) {
            let Ok(value) = HeaderValue::from_bytes(&case.bytes) else { continue };
            let text = String::from_utf8_lossy(&case.bytes).to_lowercase();
            let is_accepted = accepts_gzip(&HeaderMap::from_iter([(header::ACCEPT_ENCODING, value)]));
            assert!(!is_accepted || text.contains("gzip") || text.contains('*'));
        }
    }
}
