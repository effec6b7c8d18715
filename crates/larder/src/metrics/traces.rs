//! The metrics of tracing, which are zero while it is off.

use super::{MetricFamily, MetricType};

pub(super) const FAMILIES: &[MetricFamily] = &[
    MetricFamily {
        name: "larder_spans",
        kind: MetricType::Counter,
        labels: &[],
        help: "Spans that ended, including the dropped ones",
        read: |sources, samples| samples.count(&[], sources.node.trace_stats().map_or(0, |it| it.finished.sum())),
    },
    MetricFamily {
        name: "larder_spans_dropped",
        kind: MetricType::Counter,
        labels: &[],
        help: "Spans that were lost, because their queue was full or the receiver did not take them",
        read: |sources, samples| samples.count(&[], sources.node.trace_stats().map_or(0, |it| it.dropped.sum())),
    },
];
