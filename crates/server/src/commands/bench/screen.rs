//! Benchmark output: a progress bar during the run, then the results as text or JSON.

use std::{fmt::Write, time::Duration};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use larder_bench::{Latency, Report};
use serde::Serialize;

use super::BenchArgs;

/// An open-loop run that overruns its duration by more than this did not sustain the requested rate.
const OVERTIME_MAX: Duration = Duration::from_secs(1);

/// A progress bar, drawn if stderr is a terminal and cleared on drop.
pub(super) struct BenchProgress(ProgressBar);

impl BenchProgress {
    /// Creates a bar that counts written keys.
    pub(super) fn for_keys(keys: u64) -> Self {
        Self::new(keys, "{bar:20} {pos} of {len} keys written")
    }

    /// Creates a bar that tracks elapsed time.
    pub(super) fn for_duration(duration: Duration) -> Self {
        Self::new(millis(duration), "{bar:20} {msg}")
    }

    fn new(len: u64, template: &str) -> Self {
        let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
        Self(ProgressBar::with_draw_target(Some(len), ProgressDrawTarget::stderr()).with_style(style))
    }

    pub(super) fn increment(&self) {
        self.0.inc(1);
    }

    pub(super) fn show(&self, elapsed: Duration, report: &Report) {
        let Report { gets_per_second, latency, failed, .. } = report;
        let (p50, p99) = (format_micros(latency.p50_us), format_micros(latency.p99_us));
        self.0.set_position(millis(elapsed));
        self.0.set_message(format!(
            "{:.0} s  {gets_per_second:.0} gets/s  p50 {p50}  p99 {p99}  {failed} failed",
            elapsed.as_secs_f64()
        ));
    }
}

impl Drop for BenchProgress {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

/// Formats the results as human-readable text.
pub(super) fn summary(args: &BenchArgs, seed: u64, target: &str, report: &Report, interrupted: bool) -> String {
    let BenchArgs { group, prefix, keys, dist, concurrency, .. } = args;
    let Report { gets, found, not_found, failed, seconds, gets_per_second, latency, .. } = report;
    let Latency { p50_us, p90_us, p99_us, p999_us, max_us } = *latency;
    let mut text = String::new();
    let mut line = |name: &str, output: &str| {
        // Writing to a String does not fail.
        let _ = writeln!(text, "{name:<10} {output}");
    };
    line("asked", &format!("{target}, group {group}, keys {prefix}0 to {prefix}{}, {dist}", keys - 1));
    if let Some(len) = args.value_size {
        line("written", &format!("{keys} keys of {len} bytes each, before"));
    }
    let suffix = if interrupted { ", stopped early" } else { "" };
    line(
        "load",
        &match args.rate {
            Some(rate) => format!("{rate} gets/s, {concurrency} at once at most, for {seconds:.1} s{suffix}"),
            None => format!("{concurrency} callers, for {seconds:.1} s{suffix}"),
        },
    );
    line("gets", &format!("{gets}, {gets_per_second:.0}/s"));
    line("found", &found.to_string());
    line("not found", &not_found.to_string());
    let reasons = if *failed > 0 { format!(" ({})", reasons(report)) } else { String::new() };
    line("failed", &format!("{failed}{reasons}"));
    let [p50, p90, p99, p999, max] = [p50_us, p90_us, p99_us, p999_us, max_us].map(format_micros);
    line("latency", &format!("p50 {p50}  p90 {p90}  p99 {p99}  p99.9 {p999}  max {max}"));
    line("seed", &seed.to_string());
    if args.rate.is_some() && *seconds > (args.duration + OVERTIME_MAX).as_secs_f64() {
        line("note", "the target rate was not reached: the node, this machine or --concurrency is the limit");
    }
    text
}

/// Formats the failure counts by reason.
pub(super) fn reasons(report: &Report) -> String {
    let reasons: Vec<String> = report.failures.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
    reasons.join(", ")
}

#[derive(Serialize)]
struct JsonReport<'a> {
    target: &'a str,
    protocol: &'static str,
    group: &'a str,
    keys: u64,
    prefix: &'a str,
    dist: String,
    seed: u64,
    value_size: Option<usize>,
    concurrency: usize,
    rate: Option<f64>,
    duration_seconds: f64,
    interrupted: bool,
    #[serde(flatten)]
    report: &'a Report,
}

/// Formats the results as one line of JSON.
pub(super) fn json(args: &BenchArgs, seed: u64, target: &str, report: &Report, interrupted: bool) -> String {
    let output = JsonReport {
        target,
        protocol: if args.peer.is_some() { "grpc" } else { "http" },
        group: &args.group,
        keys: args.keys,
        prefix: &args.prefix,
        dist: args.dist.to_string(),
        seed,
        value_size: args.value_size,
        concurrency: args.concurrency,
        rate: args.rate,
        duration_seconds: args.duration.as_secs_f64(),
        interrupted,
        report,
    };
    // Serialization cannot fail, because the report contains only strings and numbers.
    let json = serde_json::to_string(&output).unwrap_or_default();
    format!("{json}\n")
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Formats microseconds in the most readable unit.
fn format_micros(us: f64) -> String {
    if us < 1e3 {
        format!("{us:.0} µs")
    } else if us < 1e6 {
        format!("{:.2} ms", us / 1e3)
    } else {
        format!("{:.2} s", us / 1e6)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_is_formatted_in_a_suitable_unit() {
        assert_eq!(
            [0.4, 524.2, 1_234.0, 999_900.0, 15_000_000.0].map(format_micros),
            ["0 µs", "524 µs", "1.23 ms", "999.90 ms", "15.00 s"]
        );
    }
}
