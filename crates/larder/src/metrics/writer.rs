//! Writes metrics in the two Prometheus text formats. They differ in the names of counter families and in the `# EOF`
//! marker.

use std::{
    fmt::{self, Display, Write},
    sync::LazyLock,
};

use larder_core::stats::{BOUNDS_SECONDS, HistogramSnapshot, SIZE_BOUNDS, SizesSnapshot};

use super::MetricFamily;

/// The `le` labels of the buckets. They are formatted once, because most lines of a scrape are buckets.
static DURATION_BOUND_LABELS: LazyLock<Vec<String>> = LazyLock::new(|| bound_labels(BOUNDS_SECONDS));
static SIZE_BOUND_LABELS: LazyLock<Vec<String>> = LazyLock::new(|| bound_labels(SIZE_BOUNDS.map(|bound| bound as f64)));

/// A wire format for metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MetricsFormat {
    /// OpenMetrics 1.0.0.
    #[cfg_attr(not(any(test, feature = "http-api")), expect(dead_code, reason = "only `/metrics` offers it"))]
    OpenMetrics,
    /// Prometheus' text format 0.0.4.
    Text,
}

impl MetricsFormat {
    /// Returns the text that follows the last metric.
    pub(super) const fn end_marker(self) -> &'static str {
        match self {
            Self::OpenMetrics => "# EOF\n",
            Self::Text => "",
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) enum MetricType {
    Counter,
    Gauge,
    Histogram,
}

impl MetricType {
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
        }
    }

    /// Returns what the text format appends to the name of a family of this type.
    pub(crate) const fn suffix(self) -> &'static str {
        match self {
            Self::Counter => "_total",
            Self::Gauge | Self::Histogram => "",
        }
    }
}

/// The value of a sample.
#[derive(Clone, Copy)]
pub(super) enum SampleValue {
    Unsigned(u64),
    Signed(i64),
    Float(f64),
}

/// Takes the samples of one metric. Label values must be passed in the order of the metric's label names.
pub(super) trait SampleSink {
    /// Selects the series of the next samples.
    fn set_labels(&mut self, values: &[&str]) -> fmt::Result;

    /// Takes one sample. `le` is empty except in a histogram's bucket.
    fn sample(&mut self, suffix: &str, le: &str, value: SampleValue) -> fmt::Result;

    fn count(&mut self, values: &[&str], count: u64) -> fmt::Result {
        self.set_labels(values)?;
        self.sample("_total", "", SampleValue::Unsigned(count))
    }

    fn gauge(&mut self, values: &[&str], value: u64) -> fmt::Result {
        self.set_labels(values)?;
        self.sample("", "", SampleValue::Unsigned(value))
    }

    /// Takes a gauge that may be negative.
    fn signed(&mut self, value: i64) -> fmt::Result {
        self.sample("", "", SampleValue::Signed(value))
    }

    /// Takes a counter measured in seconds.
    fn seconds(&mut self, seconds: f64) -> fmt::Result {
        self.sample("_total", "", SampleValue::Float(seconds))
    }

    /// Takes a gauge measured in seconds.
    fn age(&mut self, values: &[&str], age: std::time::Duration) -> fmt::Result {
        self.set_labels(values)?;
        self.sample("", "", SampleValue::Float(age.as_secs_f64()))
    }

    /// Takes a gauge that holds a Unix timestamp.
    fn timestamp(&mut self, seconds: f64) -> fmt::Result {
        self.sample("", "", SampleValue::Float(seconds))
    }

    fn histogram(&mut self, values: &[&str], snapshot: &HistogramSnapshot) -> fmt::Result {
        let HistogramSnapshot { cumulative, count, sum_seconds } = snapshot;
        self.buckets(values, &DURATION_BOUND_LABELS, cumulative, *count, *sum_seconds)
    }

    fn sizes(&mut self, values: &[&str], snapshot: &SizesSnapshot) -> fmt::Result {
        let SizesSnapshot { cumulative, count, sum } = snapshot;
        self.buckets(values, &SIZE_BOUND_LABELS, cumulative, *count, *sum as f64)
    }

    fn buckets(&mut self, values: &[&str], bounds: &[String], cumulative: &[u64], count: u64, sum: f64) -> fmt::Result {
        self.set_labels(values)?;
        self.sample("_sum", "", SampleValue::Float(sum))?;
        self.sample("_count", "", SampleValue::Unsigned(count))?;
        let mut buckets = bounds.iter().zip(cumulative.iter().chain([&count]));
        buckets.try_for_each(|(le, count)| self.sample("_bucket", le, SampleValue::Unsigned(*count)))
    }
}

/// Writes the samples of one metric as text.
pub(super) struct SampleWriter<'a> {
    out: &'a mut dyn Write,
    family: &'a MetricFamily,
    /// The labels of the current series, without braces. All lines of a histogram share them.
    labels: String,
}

impl<'a> SampleWriter<'a> {
    /// Writes the description of `family`, which precedes its samples.
    pub(super) fn begin(
        out: &'a mut dyn Write,
        family: &'a MetricFamily,
        format: MetricsFormat,
    ) -> Result<Self, fmt::Error> {
        let MetricFamily { name, kind, help, .. } = family;
        let suffix = if format == MetricsFormat::Text { kind.suffix() } else { "" };
        writeln!(out, "# HELP {name}{suffix} {help}\n# TYPE {name}{suffix} {}", kind.as_str())?;
        Ok(Self { out, family, labels: String::new() })
    }
}

impl SampleSink for SampleWriter<'_> {
    fn set_labels(&mut self, values: &[&str]) -> fmt::Result {
        debug_assert_eq!(values.len(), self.family.labels.len());
        self.labels.clear();
        self.family.labels.iter().zip(values).try_for_each(|(label, value)| {
            let separator = if self.labels.is_empty() { "" } else { "," };
            write!(self.labels, "{separator}{label}=\"{}\"", LabelValue(value))
        })
    }

    fn sample(&mut self, suffix: &str, le: &str, sample: SampleValue) -> fmt::Result {
        let Self { out, family: MetricFamily { name, .. }, labels } = self;
        match (le, labels.as_str()) {
            ("", "") => writeln!(out, "{name}{suffix} {sample}"),
            ("", labels) => writeln!(out, "{name}{suffix}{{{labels}}} {sample}"),
            (le, "") => writeln!(out, "{name}{suffix}{{le=\"{le}\"}} {sample}"),
            (le, labels) => writeln!(out, "{name}{suffix}{{le=\"{le}\",{labels}}} {sample}"),
        }
    }
}

/// Returns the `le` label of each bound and of the last, unbounded bucket.
fn bound_labels(bounds: impl IntoIterator<Item = f64>) -> Vec<String> {
    bounds.into_iter().chain([f64::INFINITY]).map(|bound| Float(bound).to_string()).collect()
}

impl Display for SampleValue {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Unsigned(number) => number.fmt(out),
            Self::Signed(number) => number.fmt(out),
            Self::Float(number) => Float(number).fmt(out),
        }
    }
}

/// Displays a non-negative number. Dashboards select buckets by this text, so `1.0` must not become `1`.
struct Float(f64);

impl Display for Float {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            f64::INFINITY => out.write_str("+Inf"),
            number if number.fract() == 0.0 => write!(out, "{number}.0"),
            number if number < 1e-6 => write!(out, "{number:e}"),
            number => write!(out, "{number}"),
        }
    }
}

/// Displays the value of a label, escaped.
struct LabelValue<'a>(&'a str);

impl Display for LabelValue<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.chars().try_for_each(|ch| match ch {
            '\\' => out.write_str("\\\\"),
            '"' => out.write_str("\\\""),
            '\n' => out.write_str("\\n"),
            ch => out.write_char(ch),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn family(kind: MetricType, labels: &'static [&'static str]) -> MetricFamily {
        MetricFamily { name: "a", kind, labels, help: "Some words", read: |_, _| Ok(()) }
    }

    #[test]
    fn counter_family_has_total_only_in_the_text_format() {
        let family = family(MetricType::Counter, &["b", "c"]);
        for (format, name) in [(MetricsFormat::Text, "a_total"), (MetricsFormat::OpenMetrics, "a")] {
            let mut text = String::new();
            SampleWriter::begin(&mut text, &family, format).unwrap().count(&["d e", "\"\\\n"], 7).unwrap();
            let sample = r#"a_total{b="d e",c="\"\\\n"} 7"#;
            assert_eq!(text, format!("# HELP {name} Some words\n# TYPE {name} counter\n{sample}\n"));
        }
    }

    #[test]
    fn histogram_has_a_sum_a_count_and_cumulative_buckets() {
        let (family, mut text) = (family(MetricType::Histogram, &["b"]), String::new());
        let mut writer = SampleWriter { out: &mut text, family: &family, labels: String::new() };
        writer.buckets(&["c"], &bound_labels([0.000_025, 1.0]), &[1, 3], 4, 2.5e-7).unwrap();
        let expected = [
            r#"a_sum{b="c"} 2.5e-7"#,
            r#"a_count{b="c"} 4"#,
            r#"a_bucket{le="0.000025",b="c"} 1"#,
            r#"a_bucket{le="1.0",b="c"} 3"#,
            r#"a_bucket{le="+Inf",b="c"} 4"#,
        ];
        assert_eq!(text.lines().collect::<Vec<_>>(), expected);
    }
}
