//! The metrics of [`Node::metrics_text`] and `/metrics`.
//!
//! This module counts nothing itself. It reads the core's counters on each scrape, so several nodes can share a
//! process.

mod behind;
mod clients;
mod copies;
mod families;
mod feeds;
mod process;
mod proxy;
#[cfg(feature = "metrics")]
mod recorder;
mod redis;
mod security;
mod traces;
mod writer;

use std::fmt;

pub use clients::ClientCounts;
use larder_core::{Group, Locks};
use larder_peer::security::SecurityStats;
pub use proxy::ProxyStats;
pub(crate) use writer::MetricsFormat;
use writer::{MetricType, SampleSink, SampleWriter};

use crate::{Node, readiness};

/// The commit of this build, taken from `LARDER_COMMIT` at compile time. The daemon's build script also asks git.
pub(crate) const COMMIT: &str = match option_env!("LARDER_COMMIT") {
    Some(commit) => commit,
    None => "unknown",
};

impl Node {
    /// Returns the metrics of the node, its groups and the process in Prometheus' text format 0.0.4. They are the same
    /// as the daemon's. Serve them as `text/plain; version=0.0.4; charset=utf-8`.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder::Error> {
    /// let node = larder::Node::builder().start().await?;
    /// node.plain_group("drafts").open()?.get("42").await?;
    /// assert!(node.metrics_text().contains("larder_gets_total{group=\"drafts\"} 1\n"));
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn metrics_text(&self) -> String {
        self.metric_sources().text(MetricsFormat::Text)
    }

    /// Like [`metrics_text`](Self::metrics_text), without the metrics named `process_*`. Use it to add the node's
    /// metrics to a text that has those already, since Prometheus does not accept a series twice.
    #[must_use]
    pub fn metrics_text_without_process(&self) -> String {
        Scrape { sources: &self.metric_sources(), format: MetricsFormat::Text, process: &[] }.to_string()
    }

    fn metric_sources(&self) -> MetricSources {
        MetricSources {
            node: self.core().clone(),
            groups: self.core().groups(),
            locks: self.locks().clone(),
            security: self.security().stats(),
            is_ready: readiness::check(self.core(), Some(&self.first_contact), *self.draining().borrow()).is_ok(),
            commit: COMMIT,
            problems: Vec::new(),
            redis: None,
            proxy: None,
        }
    }
}

/// The definition of a metric, used both for scraping and for checking `docs/reference/metrics.md`.
pub(crate) struct MetricFamily {
    /// The metric's name, without a counter's `_total` suffix.
    pub(crate) name: &'static str,
    pub(crate) kind: MetricType,
    pub(crate) labels: &'static [&'static str],
    pub(crate) help: &'static str,
    read: fn(&MetricSources, &mut dyn SampleSink) -> fmt::Result,
}

/// Returns all node and process metrics.
#[cfg(feature = "http-api")]
pub(crate) fn families() -> impl Iterator<Item = &'static MetricFamily> {
    node_families().chain(process::FAMILIES)
}

fn node_families() -> impl Iterator<Item = &'static MetricFamily> {
    families::FAMILIES
        .iter()
        .chain(feeds::FAMILIES)
        .chain(behind::FAMILIES)
        .chain(copies::FAMILIES)
        .chain(redis::FAMILIES)
        .chain(proxy::FAMILIES)
        .chain(security::FAMILIES)
        .chain(traces::FAMILIES)
}

/// The node components that metrics are read from.
pub(crate) struct MetricSources {
    pub(crate) node: larder_core::Node,
    pub(crate) groups: Vec<Group>,
    pub(crate) locks: Locks,
    pub(crate) security: SecurityStats,
    pub(crate) is_ready: bool,
    pub(crate) commit: &'static str,
    /// The number of problems of each kind. Only a daemon looks for them.
    pub(crate) problems: Vec<(&'static str, u64)>,
    /// `None` without a Redis port.
    pub(crate) redis: Option<larder_peer::RedisStats>,
    pub(crate) proxy: Option<ProxyStats>,
}

impl MetricSources {
    /// Returns the current values of all metrics.
    pub(crate) fn text(&self, format: MetricsFormat) -> String {
        Scrape { sources: self, format, process: process::FAMILIES }.to_string()
    }
}

/// Reads the metrics while it is displayed.
struct Scrape<'a> {
    sources: &'a MetricSources,
    format: MetricsFormat,
    process: &'static [MetricFamily],
}

impl fmt::Display for Scrape<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { sources, format, process } = *self;
        for family in node_families().chain(process) {
            (family.read)(sources, &mut SampleWriter::begin(out, family, format)?)?;
        }
        out.write_str(format.end_marker())
    }
}
