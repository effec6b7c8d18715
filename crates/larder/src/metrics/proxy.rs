//! The metrics of a daemon's proxy.

use larder_core::stats::HistogramSnapshot;

use super::{ClientCounts, MetricFamily, MetricType};

/// A snapshot of the proxy's counters.
#[derive(Debug)]
pub struct ProxyStats {
    /// The group that holds the pages.
    pub group: String,
    /// What the clients of the key API have done in that group.
    pub key_api: ClientCounts,
    /// Clients' requests, by what the cache did and the class of the status.
    pub requests: Vec<([&'static str; 2], u64)>,
    /// The time until a response began, by what the cache did.
    pub durations: Vec<(&'static str, HistogramSnapshot)>,
    /// The requests that were no hits, by their reason.
    pub misses: Vec<(&'static str, u64)>,
    /// Requests to the upstream, by their result.
    pub upstream_requests: Vec<(&'static str, u64)>,
    /// Requests whose response the upstream has not finished.
    pub open_requests: u64,
    /// Purges on the proxy's port, by their result.
    pub purges: Vec<(&'static str, u64)>,
    /// The bytes of bodies outside the cache, by where they are kept.
    pub buffered_bytes: [(&'static str, u64); 2],
}

pub(super) const FAMILIES: &[MetricFamily] = &[
    MetricFamily {
        name: "larder_proxy_info",
        kind: MetricType::Gauge,
        labels: &["group"],
        help: "Always 1, for the group that holds the proxy's pages",
        read: |sources, samples| sources.proxy.iter().try_for_each(|it| samples.gauge(&[&it.group], 1_u64)),
    },
    MetricFamily {
        name: "larder_proxy_requests",
        kind: MetricType::Counter,
        labels: &["cache", "status"],
        help: "Requests to the proxy, by what the cache did and the class of the response's status",
        read: |sources, samples| {
            sources.proxy.iter().flat_map(|it| &it.requests).try_for_each(|(labels, n)| samples.count(labels, *n))
        },
    },
    MetricFamily {
        name: "larder_proxy_request_duration_seconds",
        kind: MetricType::Histogram,
        labels: &["cache"],
        help: "Time from a request to the proxy until its response begins",
        read: |sources, samples| {
            let mut outcomes = sources.proxy.iter().flat_map(|it| &it.durations);
            outcomes.try_for_each(|(outcome, durations)| samples.histogram(&[outcome], durations))
        },
    },
    MetricFamily {
        name: "larder_proxy_misses",
        kind: MetricType::Counter,
        labels: &["reason"],
        help: "Requests to the proxy that the cache did not answer",
        read: |sources, samples| {
            sources.proxy.iter().flat_map(|it| &it.misses).try_for_each(|(reason, n)| samples.count(&[reason], *n))
        },
    },
    MetricFamily {
        name: "larder_proxy_upstream_requests",
        kind: MetricType::Counter,
        labels: &["result"],
        help: "Requests of the proxy to its upstream",
        read: |sources, samples| {
            let mut results = sources.proxy.iter().flat_map(|it| &it.upstream_requests);
            results.try_for_each(|(result, n)| samples.count(&[result], *n))
        },
    },
    MetricFamily {
        name: "larder_proxy_upstream_open_requests",
        kind: MetricType::Gauge,
        labels: &[],
        help: "Requests of the proxy whose response the upstream has not finished",
        read: |sources, samples| sources.proxy.iter().try_for_each(|it| samples.gauge(&[], it.open_requests)),
    },
    MetricFamily {
        name: "larder_proxy_purges",
        kind: MetricType::Counter,
        labels: &["result"],
        help: "Purges that were sent to the proxy's port",
        read: |sources, samples| {
            sources.proxy.iter().flat_map(|it| &it.purges).try_for_each(|(result, n)| samples.count(&[result], *n))
        },
    },
    MetricFamily {
        name: "larder_proxy_buffered_bytes",
        kind: MetricType::Gauge,
        labels: &["place"],
        help: "Bodies that the proxy holds outside the cache, mostly for slow clients",
        read: |sources, samples| {
            sources.proxy.iter().flat_map(|it| it.buffered_bytes).try_for_each(|(place, n)| samples.gauge(&[place], n))
        },
    },
];
