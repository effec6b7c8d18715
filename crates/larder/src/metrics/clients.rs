//! [`ClientCounts`]: the one definition of a group's figures, for the metrics, `larder status` and the console.

use larder_core::{Group, stats::Source};

use super::ProxyStats;

/// What a group's clients have experienced at one node since it started.
#[derive(Clone, Copy, Default, Debug)]
pub struct ClientCounts {
    /// Gets answered from this node's own keys.
    pub main_hits: u64,
    /// Gets answered from a hot copy.
    pub hot_hits: u64,
    /// Gets answered with an expired value.
    pub stale_hits: u64,
    /// All other gets.
    pub misses: u64,
    /// Gets answered from any node's memory.
    pub cluster_hits: u64,
    /// Loads from the origin, or requests to the proxy's upstream.
    pub origin_loads: u64,
    /// The writes that this node has answered as their owner, without failures.
    pub writes: u64,
    /// Failed gets. They are among the misses.
    pub failed_gets: u64,
    /// Failed writes.
    pub failed_writes: u64,
}

impl ClientCounts {
    /// In the proxy's group, each proxied request is one get, beside those of the key API. The group's own counters would
    /// count the proxy's lookups instead, for which even the note that a page can't be cached is a hit.
    #[must_use]
    pub fn of(group: &Group, proxy: Option<&ProxyStats>) -> Self {
        if let Some(proxy) = proxy.filter(|proxy| *proxy.group == **group.name()) {
            return Self::of_proxy(proxy);
        }
        let stats = group.stats();
        Self {
            cluster_hits: group.cluster_hits(),
            main_hits: stats.hits_main.sum(),
            hot_hits: stats.hits_hot.sum(),
            stale_hits: stats.stale_hits.sum(),
            misses: stats.misses.sum(),
            origin_loads: stats.loads.of(Source::Origin).sum(),
            writes: group.counters().client_writes(),
            failed_gets: group.counters().failed_requests().gets.sum(),
            failed_writes: group.counters().failed_requests().writes.sum(),
        }
    }

    /// Returns the number of all gets.
    #[must_use]
    pub fn gets(&self) -> u64 {
        self.main_hits + self.hot_hits + self.stale_hits + self.misses
    }

    fn of_proxy(proxy: &ProxyStats) -> Self {
        let mut counts = proxy.key_api;
        for &([outcome, status], count) in &proxy.requests {
            match outcome {
                "hit" => counts.main_hits += count,
                "stale" => counts.stale_hits += count,
                _ => counts.misses += count,
            }
            if matches!(outcome, "hit" | "stale") {
                counts.cluster_hits += count;
            }
            if status == "5xx" {
                counts.failed_gets += count;
            }
        }
        counts.origin_loads = proxy.upstream_requests.iter().map(|(_, count)| count).sum();
        counts
    }
}
