//! The metrics of write-behind.

use std::fmt;

use larder_core::behind::RecordStats;

use super::{MetricFamily, MetricSources, MetricType};

pub(super) const FAMILIES: &[MetricFamily] = &[
    MetricFamily {
        name: "larder_write_behind_pending",
        kind: MetricType::Gauge,
        labels: &["group"],
        help: "Writes in this node's journal that it has yet to flush to the origin",
        read: |sources, samples| sources.each_write_behind_group(|name, stats| samples.gauge(&[name], stats.pending)),
    },
    MetricFamily {
        name: "larder_write_behind_pending_bytes",
        kind: MetricType::Gauge,
        labels: &["group"],
        help: "Size of the unflushed writes",
        read: |sources, samples| {
            sources.each_write_behind_group(|name, stats| samples.gauge(&[name], stats.pending_bytes))
        },
    },
    MetricFamily {
        name: "larder_write_behind_oldest_seconds",
        kind: MetricType::Gauge,
        labels: &["group"],
        help: "Age of the oldest unflushed write; 0 if there is none",
        read: |sources, samples| {
            let now_ms = sources.node.clock().wall_ms();
            sources.each_write_behind_group(|name, stats| {
                let age_ms = stats.oldest_ms.map_or(0, |oldest| now_ms.saturating_sub(oldest));
                samples.gauge(&[name], age_ms / 1_000)
            })
        },
    },
    MetricFamily {
        name: "larder_write_behind_replicas",
        kind: MetricType::Gauge,
        labels: &["group"],
        help: "Other nodes' unflushed writes in this node's journal",
        read: |sources, samples| sources.each_write_behind_group(|name, stats| samples.gauge(&[name], stats.copies)),
    },
    MetricFamily {
        name: "larder_write_behind_flushes",
        kind: MetricType::Counter,
        labels: &["group", "result"],
        help: "Attempts to flush a write to the origin",
        read: |sources, samples| {
            sources.each_write_behind_group(|name, stats| {
                samples.count(&[name, "ok"], stats.flushed)?;
                samples.count(&[name, "conflict"], stats.conflicts)?;
                samples.count(&[name, "retry"], stats.failed)
            })
        },
    },
    MetricFamily {
        name: "larder_dead_letters",
        kind: MetricType::Counter,
        labels: &["group"],
        help: "Acknowledged writes that the origin rejected permanently",
        read: |sources, samples| {
            sources.each_group(|name, group| samples.count(&[name], group.stats().dead_letters.sum()))
        },
    },
    MetricFamily {
        name: "larder_write_behind_dead_letters",
        kind: MetricType::Gauge,
        labels: &["group"],
        help: "Dead letters in this node's journal that wait to be retried or dropped",
        read: |sources, samples| {
            sources.each_write_behind_group(|name, stats| samples.gauge(&[name], stats.dead_letters))
        },
    },
    MetricFamily {
        name: "larder_write_behind_waiting_slots",
        kind: MetricType::Gauge,
        labels: &[],
        help: "Slots that this node can't serve in write-behind groups until it has other members' unflushed writes",
        read: |sources, samples| samples.gauge(&[], sources.node.pending_takeover().slots as u64),
    },
    MetricFamily {
        name: "larder_write_behind_failed",
        kind: MetricType::Gauge,
        labels: &[],
        help: "1 once the journal's disk has failed: the node rejects write-behind writes until it is restarted",
        read: |sources, samples| samples.gauge(&[], sources.node.records_failure().is_some().into()),
    },
];

impl MetricSources {
    fn each_write_behind_group(&self, mut read: impl FnMut(&str, &RecordStats) -> fmt::Result) -> fmt::Result {
        self.each_group(|name, group| group.record_stats().map_or(Ok(()), |stats| read(name, &stats)))
    }
}
