//! The metrics of groups with `copies = 2`, and of other values that exist nowhere else.

use std::fmt;

use larder_core::internal::{CopyStats, SavingStats};

use super::{MetricFamily, MetricSources, MetricType};

pub(super) const FAMILIES: &[MetricFamily] = &[
    MetricFamily {
        name: "larder_slots_without_copy",
        kind: MetricType::Gauge,
        labels: &["group"],
        help: "Slots that this node owns and that have no complete copy on another node",
        read: |sources, samples| sources.each_copied(|name, it| samples.gauge(&[name], it.slots_without_copy as u64)),
    },
    MetricFamily {
        name: "larder_slots_without_holder",
        kind: MetricType::Gauge,
        labels: &["group"],
        help: "Slots without a copy for which no member can hold one",
        read: |sources, samples| sources.each_copied(|name, it| samples.gauge(&[name], it.slots_without_backup as u64)),
    },
    MetricFamily {
        name: "larder_slots_awaited",
        kind: MetricType::Gauge,
        labels: &["group"],
        help: "Slots whose requests this node refuses, because the nodes that have their values may still return",
        read: |sources, samples| {
            sources.each_without_origin(|name, it| samples.gauge(&[name], it.awaited_slots as u64))
        },
    },
    MetricFamily {
        name: "larder_copies_held",
        kind: MetricType::Gauge,
        labels: &["group"],
        help: "Values that this node holds as copies for other owners",
        read: |sources, samples| sources.each_copied(|name, it| samples.gauge(&[name], it.held_values)),
    },
    MetricFamily {
        name: "larder_restored_slots",
        kind: MetricType::Counter,
        labels: &["group"],
        help: "Slots that this node has restored from their copies",
        read: |sources, samples| sources.each_copied(|name, it| samples.count(&[name], it.restored_slots)),
    },
    MetricFamily {
        name: "larder_restored_values",
        kind: MetricType::Counter,
        labels: &["group"],
        help: "Values that this node has restored from their copies",
        read: |sources, samples| sources.each_copied(|name, it| samples.count(&[name], it.restored_values)),
    },
    MetricFamily {
        name: "larder_lost_slots",
        kind: MetricType::Counter,
        labels: &["group"],
        help: "Slots in which this node has lost values, because their copy or snapshot was gone, incomplete or possibly outdated",
        read: |sources, samples| sources.each_without_origin(|name, it| samples.count(&[name], it.lost_slots)),
    },
];

impl MetricSources {
    fn each_without_origin(&self, mut read: impl FnMut(&str, &SavingStats) -> fmt::Result) -> fmt::Result {
        self.each_group(|name, group| if group.has_origin() { Ok(()) } else { read(name, &group.saving().stats()) })
    }

    /// Reads each group that keeps copies.
    pub(super) fn each_copied(&self, mut read: impl FnMut(&str, &CopyStats) -> fmt::Result) -> fmt::Result {
        self.each_group(|name, group| group.copies().map_or(Ok(()), |copies| read(name, &copies.stats())))
    }
}
