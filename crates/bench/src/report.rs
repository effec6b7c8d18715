//! Records the counts, rates and latency percentiles of a load. They can be read while it runs.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use hdrhistogram::Histogram;
use parking_lot::Mutex;
use serde::Serialize;

use crate::Outcome;

/// The histogram's upper bound, to which longer latencies are clamped. It exceeds a node's maximum request timeout of
/// 60 s.
const LATENCY_NS_MAX: u64 = 100_000_000_000;

/// Latencies are recorded with a precision of 0.1%.
const SIGNIFICANT_DIGITS: u8 = 3;

/// The number of histograms, about 220 KiB each. More would waste memory, because a get locks one for only about 20 ns.
/// All callers on a thread use the same one, which keeps the working set small.
const SHARDS: usize = 16;

/// Returns the index of the calling thread's shard.
fn shard_index() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static SHARD: usize = NEXT.fetch_add(1, Ordering::Relaxed) % SHARDS;
    }
    SHARD.with(|shard| *shard)
}

/// Collects outcomes from many callers. It is sharded to avoid contention.
pub(crate) struct Recorder {
    shards: Box<[Mutex<Shard>]>,
}

struct Shard {
    latencies_ns: Histogram<u64>,
    found: u64,
    not_found: u64,
    failures: BTreeMap<&'static str, u64>,
}

impl Recorder {
    pub(crate) fn new() -> Self {
        Self { shards: (0..SHARDS).map(|_| Mutex::new(Shard::new())).collect() }
    }

    /// Records `count` gets with the same outcome and latency.
    pub(crate) fn record(&self, outcome: Outcome, latency: Duration, count: u64) {
        if count == 0 {
            return;
        }
        let mut shard = self.shards[shard_index()].lock();
        shard.latencies_ns.saturating_record_n(u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX), count);
        *match outcome {
            Outcome::Found => &mut shard.found,
            Outcome::NotFound => &mut shard.not_found,
            Outcome::Failed(reason) => shard.failures.entry(reason).or_default(),
        } += count;
    }

    /// Merges the shards into a report for a load that has run for `elapsed`.
    pub(crate) fn report(&self, elapsed: Duration) -> Report {
        let mut all = Shard::new();
        for shard in &self.shards {
            all.add(&shard.lock());
        }
        all.report(elapsed)
    }
}

impl Shard {
    #[expect(clippy::expect_used, reason = "the bounds are valid constants")]
    fn new() -> Self {
        let latencies_ns = Histogram::new_with_bounds(1, LATENCY_NS_MAX, SIGNIFICANT_DIGITS).expect("fitting bounds");
        Self { latencies_ns, found: 0, not_found: 0, failures: BTreeMap::new() }
    }

    #[expect(clippy::expect_used, reason = "all histograms have the same bounds")]
    fn add(&mut self, other: &Self) {
        self.latencies_ns.add(&other.latencies_ns).expect("equal bounds");
        self.found += other.found;
        self.not_found += other.not_found;
        for (reason, count) in &other.failures {
            *self.failures.entry(reason).or_default() += count;
        }
    }

    fn report(self, elapsed: Duration) -> Report {
        let gets = self.latencies_ns.len();
        let seconds = elapsed.as_secs_f64();
        let at = |quantile| self.latencies_ns.value_at_quantile(quantile) as f64 / 1000.0;
        Report {
            gets,
            found: self.found,
            not_found: self.not_found,
            failed: self.failures.values().sum(),
            failures: self.failures,
            seconds,
            gets_per_second: if seconds > 0.0 { gets as f64 / seconds } else { 0.0 },
            latency: Latency {
                p50_us: at(0.5),
                p90_us: at(0.9),
                p99_us: at(0.99),
                p999_us: at(0.999),
                max_us: at(1.0),
            },
        }
    }
}

/// The measurements of a load. The field names are also the JSON keys.
///
/// ```
/// let report = larder_bench::Report { gets: 10, seconds: 2.0, gets_per_second: 5.0, ..Default::default() };
/// let json = serde_json::to_value(&report)?;
/// assert_eq!(json["gets_per_second"], 5.0);
/// # Ok::<(), serde_json::Error>(())
/// ```
#[derive(Clone, PartialEq, Default, Debug, Serialize)]
pub struct Report {
    /// The number of completed gets, including failures.
    pub gets: u64,
    /// The number of gets that returned a value.
    pub found: u64,
    /// The number of gets whose key did not exist.
    pub not_found: u64,
    /// The number of gets that failed.
    pub failed: u64,
    /// The number of failures for each reason.
    pub failures: BTreeMap<&'static str, u64>,
    /// The duration of the load, or the time so far if it is still running.
    pub seconds: f64,
    /// `gets` divided by `seconds`.
    pub gets_per_second: f64,
    /// The latency percentiles of all gets.
    pub latency: Latency,
}

/// Latency percentiles in microseconds, with a precision of 0.1%.
///
/// ```
/// let latency = larder_bench::Latency { p50_us: 80.0, p99_us: 900.0, ..Default::default() };
/// assert!(latency.p50_us < latency.p99_us);
/// ```
#[derive(Clone, Copy, PartialEq, Default, Debug, Serialize)]
pub struct Latency {
    /// The median.
    pub p50_us: f64,
    /// The 90th percentile.
    pub p90_us: f64,
    /// The 99th percentile.
    pub p99_us: f64,
    /// The 99.9th percentile.
    pub p999_us: f64,
    /// The maximum.
    pub max_us: f64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_and_counts_are_taken_over_all_threads() {
        let recorder = Recorder::new();
        let record = |caller: usize| {
            let outcome = match caller % 10 {
                0 => Outcome::Failed(if caller.is_multiple_of(50) { "timed-out" } else { "overloaded" }),
                1 | 2 => Outcome::NotFound,
                _ => Outcome::Found,
            };
            recorder.record(outcome, Duration::from_micros(caller as u64 + 1), 1);
        };
        std::thread::scope(|threads| {
            for thread in 0..4 {
                threads.spawn(move || (thread..1000).step_by(4).for_each(record));
            }
        });
        let report = recorder.report(Duration::from_secs(2));
        assert_eq!((report.gets, report.found, report.not_found, report.failed), (1000, 700, 200, 100));
        assert_eq!(report.failures, [("overloaded", 80), ("timed-out", 20)].into());
        assert!((report.gets_per_second - 500.0).abs() < 1e-9);
        let Latency { p50_us, p90_us, p99_us, p999_us, max_us } = report.latency;
        for (measured, exact) in [(p50_us, 500.0), (p90_us, 900.0), (p99_us, 990.0), (p999_us, 999.0), (max_us, 1000.0)]
        {
            assert!((measured - exact).abs() <= exact / 1000.0, "{measured} for {exact}");
        }
    }

    #[test]
    fn a_latency_beyond_the_last_bucket_counts_as_the_longest() {
        let recorder = Recorder::new();
        recorder.record(Outcome::Found, Duration::MAX, 1);
        let max_us = recorder.report(Duration::ZERO).latency.max_us;
        assert!(max_us >= 100_000_000.0, "{max_us}");
    }
}
