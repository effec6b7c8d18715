//! The metrics of groups with `follow` or `listen`.

use super::{MetricFamily, MetricType};

pub(super) const FAMILIES: &[MetricFamily] = &[
    MetricFamily {
        name: "larder_change_feed_connected",
        kind: MetricType::Gauge,
        labels: &["group"],
        help: "1 while this node is subscribed to the origin's change feed. Two nodes should be",
        read: |sources, samples| {
            sources.each_group(|name, group| {
                group.feed().is_connected().map_or(Ok(()), |is_connected| samples.gauge(&[name], is_connected.into()))
            })
        },
    },
    MetricFamily {
        name: "larder_change_feed_changes",
        kind: MetricType::Counter,
        labels: &["group"],
        help: "Changed rows and notifications that this node has heard of as a listener",
        read: |sources, samples| {
            sources.each_group(|name, group| {
                group.feed().counters().map_or(Ok(()), |counters| samples.count(&[name], counters.changes.sum()))
            })
        },
    },
    MetricFamily {
        name: "larder_change_feed_invalidations",
        kind: MetricType::Counter,
        labels: &["group", "scope"],
        help: "Invalidations that this node has issued as a listener",
        read: |sources, samples| {
            sources.each_group(|name, group| {
                let Some(counters) = group.feed().counters() else { return Ok(()) };
                samples.count(&[name, "key"], counters.keys.sum())?;
                samples.count(&[name, "part"], counters.parts.sum())?;
                samples.count(&[name, "group"], counters.groups.sum())
            })
        },
    },
    MetricFamily {
        name: "larder_query_group_invalidations",
        kind: MetricType::Counter,
        labels: &["group", "table"],
        help: "Invalidations of the whole group that this node has issued as a listener, by the table that has changed",
        read: |sources, samples| {
            sources.each_group(|name, group| {
                let tables = group.feed().counters().map(|counters| counters.groups_by_table()).unwrap_or_default();
                tables.iter().try_for_each(|(table, count)| samples.count(&[name, table], *count))
            })
        },
    },
    MetricFamily {
        name: "larder_query_followed",
        kind: MetricType::Gauge,
        labels: &["group"],
        help: "1 while this node knows that the group's values are current. At 0, every get goes to the database",
        read: |sources, samples| {
            sources.each_group(|name, group| {
                group
                    .feed()
                    .following()
                    .map_or(Ok(()), |following| samples.gauge(&[name], following.is_followed.into()))
            })
        },
    },
    MetricFamily {
        name: "larder_query_lag_seconds",
        kind: MetricType::Gauge,
        labels: &["group"],
        help: "The age beyond which this node is known to have applied all commits",
        read: |sources, samples| {
            sources.each_group(|name, group| {
                group
                    .feed()
                    .following()
                    .and_then(|following| following.lag)
                    .map_or(Ok(()), |lag| samples.age(&[name], lag))
            })
        },
    },
];
