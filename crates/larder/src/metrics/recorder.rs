//! [`Node::record_metrics`]: copies the node's metrics to the recorder of the `metrics` crate.

use std::fmt;

use metrics::{Label, counter, describe_counter, describe_gauge, gauge};

use super::{
    MetricFamily, MetricType, node_families,
    writer::{SampleSink, SampleValue},
};
use crate::Node;

impl Node {
    /// Copies the current values of the node's metrics to the recorder of the [`metrics`] crate, version 0.25 (feature
    /// `metrics`). Requests never touch the recorder, so call this before each scrape, or every few seconds.
    ///
    /// The series are those of [`metrics_text_without_process`](Self::metrics_text_without_process). A recorder takes no
    /// finished histograms, so each arrives as the counters `_bucket` and `_count`, and the gauge `_sum`.
    ///
    /// No label names the node. If a process has several, give each its own with [`metrics::with_local_recorder`].
    ///
    /// A recorder keeps the last values for a member that has left, unless you configure it to drop idle series.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder::Error> {
    /// let node = larder::Node::builder().start().await?;
    /// let reporting = tokio::spawn(async move {
    ///     while !*node.draining().borrow() {
    ///         node.record_metrics();
    ///         tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    ///     }
    /// });
    /// # Ok(()) }
    /// ```
    pub fn record_metrics(&self) {
        let sources = self.metric_sources();
        for family in node_families() {
            let recorded = (family.read)(&sources, &mut SampleRecorder { family, labels: Vec::new() });
            debug_assert!(recorded.is_ok(), "only writing text can fail");
        }
    }
}

/// Passes the samples of one metric to the current recorder.
struct SampleRecorder {
    family: &'static MetricFamily,
    labels: Vec<Label>,
}

impl SampleSink for SampleRecorder {
    fn set_labels(&mut self, values: &[&str]) -> fmt::Result {
        let labels = self.family.labels.iter().zip(values);
        self.labels = labels.map(|(name, value)| Label::new(*name, (*value).to_owned())).collect();
        Ok(())
    }

    fn sample(&mut self, suffix: &str, le: &str, value: SampleValue) -> fmt::Result {
        let MetricFamily { name, kind, help, .. } = self.family;
        let (name, mut labels) = (format!("{name}{suffix}"), self.labels.clone());
        labels.extend((!le.is_empty()).then(|| Label::new("le", le.to_owned())));
        let level = match (kind, value) {
            (MetricType::Counter | MetricType::Histogram, SampleValue::Unsigned(count)) => {
                describe_counter!(name.clone(), *help);
                counter!(name, labels).absolute(count);
                return Ok(());
            }
            (MetricType::Gauge, SampleValue::Unsigned(number)) => number as f64,
            (_, SampleValue::Signed(number)) => number as f64,
            // A recorder's counters are integers.
            (_, SampleValue::Float(number)) => number,
        };
        describe_gauge!(name.clone(), *help);
        gauge!(name, labels).set(level);
        Ok(())
    }
}
