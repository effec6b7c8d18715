//! The metrics served at `/metrics`.
//!
//! This module counts nothing itself. It reads the core's counters on each scrape. Each node has its own registry, so
//! several nodes can share a process.

use std::{fmt, sync::Arc};

use larder_core::{
    Locks, MemberState, Node,
    behind::RecordStats,
    stats::{
        BOUNDS_SECONDS, Direction, GetOutcome, HistogramSnapshot, LoadErrorKind, LoadLockResult, LockResult,
        OriginStats, Protocol, RequestResult, SIZE_BOUNDS, SizesSnapshot, Source, WriteResult,
    },
    store::TierStats,
};
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, text},
    metrics::MetricType,
    registry::Registry,
};

use super::{api::ServedGroup, process_metrics};

/// The commit of this build, taken from `LARDER_COMMIT` at compile time.
const COMMIT: &str = match option_env!("LARDER_COMMIT") {
    Some(commit) => commit,
    None => "unknown",
};

/// The definition of a metric, used both for scraping and for the generated reference.
pub(super) struct MetricFamily {
    /// The metric's name, without a counter's `_total` suffix.
    pub(super) name: &'static str,
    pub(super) kind: MetricType,
    pub(super) labels: &'static [&'static str],
    pub(super) help: &'static str,
    pub(super) read: fn(&MetricSources, &mut SampleWriter<'_>) -> fmt::Result,
}

/// Returns all node and process metrics.
pub(super) fn families() -> impl Iterator<Item = &'static MetricFamily> {
    FAMILIES.iter().chain(process_metrics::FAMILIES)
}

/// The node's metrics.
const FAMILIES: &[MetricFamily] = &[
    MetricFamily {
        name: "larder_gets",
        kind: MetricType::Counter,
        labels: &["group"],
        help: "Gets received from clients and local callers",
        read: |sources, samples| sources.each_group(|name, served| samples.count(&[name], served.group.stats().gets())),
    },
    MetricFamily {
        name: "larder_hits",
        kind: MetricType::Counter,
        labels: &["group", "tier"],
        help: "Gets answered from the node's own store",
        read: |sources, samples| {
            sources.each_group(|name, served| {
                let stats = served.group.stats();
                samples.count(&[name, "main"], stats.hits_main.sum())?;
                samples.count(&[name, "hot"], stats.hits_hot.sum())
            })
        },
    },
    MetricFamily {
        name: "larder_misses",
        kind: MetricType::Counter,
        labels: &["group"],
        help: "Gets that missed the node's own store, except those that a peer answered with a stale value",
        read: |sources, samples| {
            sources.each_group(|name, served| samples.count(&[name], served.group.stats().misses.sum()))
        },
    },
    MetricFamily {
        name: "larder_stale_hits",
        kind: MetricType::Counter,
        labels: &["group"],
        help: "Gets answered with a stale value, from this node or a peer",
        read: |sources, samples| {
            sources.each_group(|name, served| samples.count(&[name], served.group.stats().stale_hits.sum()))
        },
    },
    MetricFamily {
        name: "larder_loads",
        kind: MetricType::Counter,
        labels: &["group", "source"],
        help: "Keys loaded",
        read: |sources, samples| {
            sources.each_group(|name, served| {
                Source::ALL.iter().try_for_each(|source| {
                    samples.count(&[name, source.as_str()], served.group.stats().loads.of(*source).sum())
                })
            })
        },
    },
    MetricFamily {
        name: "larder_loads_deduped",
        kind: MetricType::Counter,
        labels: &["group"],
        help: "Gets that joined a load already in flight",
        read: |sources, samples| {
            sources.each_group(|name, served| samples.count(&[name], served.group.stats().loads_deduped.sum()))
        },
    },
    MetricFamily {
        name: "larder_load_errors",
        kind: MetricType::Counter,
        labels: &["group", "kind"],
        help: "Loads that failed",
        read: |sources, samples| {
            sources.each_group(|name, served| {
                LoadErrorKind::ALL.iter().try_for_each(|kind| {
                    samples.count(&[name, kind.as_str()], served.group.stats().load_errors.of(*kind).sum())
                })
            })
        },
    },
    MetricFamily {
        name: "larder_load_locks",
        kind: MetricType::Counter,
        labels: &["group", "result"],
        help: "Loads that required a lock; `bypassed` loads ran without it",
        read: |sources, samples| {
            sources.each_group(|name, served| {
                LoadLockResult::ALL.iter().try_for_each(|result| {
                    samples.count(&[name, result.as_str()], served.group.stats().load_locks.of(*result).sum())
                })
            })
        },
    },
    MetricFamily {
        name: "larder_server_requests",
        kind: MetricType::Counter,
        labels: &["group", "transport"],
        help: "Requests received from peers",
        read: |sources, samples| {
            sources.each_group(|name, served| {
                Protocol::ALL.iter().try_for_each(|over| {
                    samples.count(&[name, over.as_str()], served.group.stats().server_requests.of(*over).sum())
                })
            })
        },
    },
    MetricFamily {
        name: "larder_evictions",
        kind: MetricType::Counter,
        labels: &["group", "tier", "reason"],
        help: "Entries removed from the store",
        read: |sources, samples| {
            sources.each_tier(|name, tier, stats| {
                let evictions = &stats.evictions;
                samples.count(&[name, tier, "capacity"], evictions.capacity)?;
                samples.count(&[name, tier, "expired"], evictions.expired)?;
                samples.count(&[name, tier, "invalidated"], evictions.invalidated)?;
                samples.count(&[name, tier, "moved"], evictions.moved)
            })
        },
    },
    MetricFamily {
        name: "larder_invalidations",
        kind: MetricType::Counter,
        labels: &["group"],
        help: "Deletes and invalidations applied by this node",
        read: |sources, samples| {
            sources.each_group(|name, served| samples.count(&[name], served.group.stats().invalidations.sum()))
        },
    },
    MetricFamily {
        name: "larder_handoff_entries",
        kind: MetricType::Counter,
        labels: &["group", "direction"],
        help: "Entries received or sent in slot handoffs",
        read: |sources, samples| {
            sources.each_group(|name, served| {
                let handoffs = &served.group.stats().handoffs;
                Direction::ALL
                    .iter()
                    .try_for_each(|label| samples.count(&[name, label.as_str()], handoffs.of(*label).sum()))
            })
        },
    },
    MetricFamily {
        name: "larder_peer_requests",
        kind: MetricType::Counter,
        labels: &["peer", "result"],
        help: "Requests sent to peers",
        read: |sources, samples| {
            sources.node.view().peers().try_for_each(|peer| {
                RequestResult::ALL.iter().try_for_each(|result| {
                    samples.count(&[&peer.member().name, result.as_str()], peer.stats().results.of(*result).sum())
                })
            })
        },
    },
    MetricFamily {
        name: "larder_writes",
        kind: MetricType::Counter,
        labels: &["group", "mode", "result"],
        help: "Writes that this node applied as the owner; mode is the group's `write`",
        read: |sources, samples| {
            sources.each_group(|name, served| {
                let mode = match (served.group.writes_through(), served.group.writes_behind()) {
                    (true, _) => "through",
                    (_, true) => "behind",
                    _ => "none",
                };
                WriteResult::ALL.iter().try_for_each(|result| {
                    samples.count(&[name, mode, result.as_str()], served.group.stats().writes.of(*result).sum())
                })
            })
        },
    },
    MetricFamily {
        name: "larder_dead_letters",
        kind: MetricType::Counter,
        labels: &["group"],
        help: "Acknowledged writes that the origin rejected permanently",
        read: |sources, samples| {
            sources.each_group(|name, served| samples.count(&[name], served.group.stats().dead_letters.sum()))
        },
    },
    MetricFamily {
        name: "larder_view_changes",
        kind: MetricType::Counter,
        labels: &[],
        help: "Membership changes",
        read: |sources, samples| samples.count(&[], sources.node.view_changes()),
    },
    MetricFamily {
        name: "larder_origin_requests",
        kind: MetricType::Counter,
        labels: &["group", "op", "result"],
        help: "Requests to the origin; the sum over all nodes is the total that the origin received",
        read: |sources, samples| {
            sources.each_origin(|name, op, stats| {
                RequestResult::ALL
                    .iter()
                    .try_for_each(|result| samples.count(&[name, op, result.as_str()], stats.results.of(*result).sum()))
            })
        },
    },
    MetricFamily {
        name: "larder_lock_acquisitions",
        kind: MetricType::Counter,
        labels: &["result"],
        help: "Attempts to acquire a lock through this node",
        read: |sources, samples| {
            let acquisitions = &sources.locks.stats().acquisitions;
            LockResult::ALL
                .iter()
                .try_for_each(|result| samples.count(&[result.as_str()], acquisitions.of(*result).sum()))
        },
    },
    MetricFamily {
        name: "larder_locks_lost",
        kind: MetricType::Counter,
        labels: &[],
        help: "Locks acquired through this node that expired or were revoked before release",
        read: |sources, samples| samples.count(&[], sources.locks.stats().lost.sum()),
    },
    MetricFamily {
        name: "larder_cache_bytes",
        kind: MetricType::Gauge,
        labels: &["group", "tier"],
        help: "Bytes of keys, values and bookkeeping",
        read: |sources, samples| sources.each_tier(|name, tier, stats| samples.gauge(&[name, tier], stats.bytes)),
    },
    MetricFamily {
        name: "larder_cache_items",
        kind: MetricType::Gauge,
        labels: &["group", "tier"],
        help: "Entries in the store",
        read: |sources, samples| sources.each_tier(|name, tier, stats| samples.gauge(&[name, tier], stats.items)),
    },
    MetricFamily {
        name: "larder_members",
        kind: MetricType::Gauge,
        labels: &["state"],
        help: "Members of the cluster as this node sees it",
        read: |sources, samples| {
            let view = sources.node.view();
            [MemberState::Joining, MemberState::Serving, MemberState::Draining].into_iter().try_for_each(|state| {
                let members = view.members().iter().filter(|member| member.state == state).count();
                samples.gauge(&[&state.to_string()], members as u64)
            })
        },
    },
    MetricFamily {
        name: "larder_member_reached",
        kind: MetricType::Gauge,
        labels: &["member"],
        help: "1 if this node can reach the member, 0 if its last attempt failed",
        read: |sources, samples| {
            sources
                .node
                .view()
                .peers()
                .try_for_each(|peer| samples.gauge(&[&peer.member().name], u64::from(peer.unreached_for().is_none())))
        },
    },
    MetricFamily {
        name: "larder_owned_slots",
        kind: MetricType::Gauge,
        labels: &[],
        help: "Slots that this node owns, of 16,384",
        read: |sources, samples| samples.gauge(&[], sources.node.view().owned_slot_count() as u64),
    },
    MetricFamily {
        name: "larder_locks_held",
        kind: MetricType::Gauge,
        labels: &[],
        help: "Locks acquired through this node that are still held",
        read: |sources, samples| samples.gauge(&[], sources.locks.held().len() as u64),
    },
    MetricFamily {
        name: "larder_origin_in_flight",
        kind: MetricType::Gauge,
        labels: &["group"],
        help: "In-flight requests to the origin",
        read: |sources, samples| {
            sources.each_group(|name, served| samples.gauge(&[name], served.group.origin_in_flight() as u64))
        },
    },
    MetricFamily {
        name: "larder_write_behind_pending",
        kind: MetricType::Gauge,
        labels: &["group"],
        help: "Writes in this node's journal that it has yet to flush to the origin",
        read: |sources, samples| sources.each_write_behind_group(|name, stats| samples.gauge(&[name], stats.pending)),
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
        name: "larder_write_behind_failed",
        kind: MetricType::Gauge,
        labels: &[],
        help: "1 once the journal's disk has failed: the node rejects write-behind writes until it is restarted",
        read: |sources, samples| samples.gauge(&[], sources.node.records_failure().is_some().into()),
    },
    MetricFamily {
        name: "larder_build_info",
        kind: MetricType::Gauge,
        labels: &["version", "commit"],
        help: "Always 1",
        read: |_, samples| samples.gauge(&[env!("CARGO_PKG_VERSION"), COMMIT], 1),
    },
    MetricFamily {
        name: "larder_get_duration_seconds",
        kind: MetricType::Histogram,
        labels: &["group", "outcome"],
        help: "Time that this node took to serve single-key gets from clients",
        read: |sources, samples| {
            sources.each_group(|name, served| {
                let durations = &served.group.stats().get_durations;
                GetOutcome::ALL.iter().try_for_each(|outcome| {
                    samples.histogram(&[name, outcome.as_str()], &durations.of(*outcome).snapshot())
                })
            })
        },
    },
    MetricFamily {
        name: "larder_origin_duration_seconds",
        kind: MetricType::Histogram,
        labels: &["group", "op"],
        help: "How long requests to the origin took",
        read: |sources, samples| {
            sources.each_origin(|name, op, stats| samples.histogram(&[name, op], &stats.duration.snapshot()))
        },
    },
    MetricFamily {
        name: "larder_lock_wait_seconds",
        kind: MetricType::Histogram,
        labels: &[],
        help: "Time spent waiting for a lock, whether or not it was acquired",
        read: |sources, samples| samples.histogram(&[], &sources.locks.stats().waits.snapshot()),
    },
    MetricFamily {
        name: "larder_peer_duration_seconds",
        kind: MetricType::Histogram,
        labels: &["peer"],
        help: "How long requests to another node took",
        read: |sources, samples| {
            let view = sources.node.view();
            view.peers()
                .try_for_each(|peer| samples.histogram(&[&peer.member().name], &peer.stats().duration.snapshot()))
        },
    },
    MetricFamily {
        name: "larder_peer_batch_size",
        kind: MetricType::Histogram,
        labels: &["peer"],
        help: "Requests per frame sent to a peer over gRPC",
        read: |sources, samples| {
            let view = sources.node.view();
            view.peers().try_for_each(|peer| {
                peer.batch_sizes().map_or(Ok(()), |sizes| samples.sizes(&[&peer.member().name], &sizes))
            })
        },
    },
];

/// The node components that metrics are read from.
pub(super) struct MetricSources {
    node: Node,
    groups: Arc<[Arc<ServedGroup>]>,
    locks: Locks,
}

impl MetricSources {
    fn each_group(&self, mut read: impl FnMut(&str, &ServedGroup) -> fmt::Result) -> fmt::Result {
        self.groups.iter().try_for_each(|served| read(served.group.name(), served))
    }

    fn each_write_behind_group(&self, mut read: impl FnMut(&str, &RecordStats) -> fmt::Result) -> fmt::Result {
        self.each_group(|name, served| served.group.record_stats().map_or(Ok(()), |stats| read(name, &stats)))
    }

    fn each_tier(&self, mut read: impl FnMut(&str, &str, &TierStats) -> fmt::Result) -> fmt::Result {
        self.each_group(|name, served| {
            let stats = served.group.store_stats();
            read(name, "main", &stats.main)?;
            read(name, "hot", &stats.hot)
        })
    }

    fn each_origin(&self, mut read: impl FnMut(&str, &str, &OriginStats) -> fmt::Result) -> fmt::Result {
        self.each_group(|name, served| {
            let stats = served.group.stats();
            read(name, "load", &stats.origin_load)?;
            read(name, "load_many", &stats.origin_load_many)?;
            read(name, "write", &stats.origin_write)
        })
    }
}

impl fmt::Debug for MetricSources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MetricSources").field("node", self.node.name()).finish_non_exhaustive()
    }
}

impl Collector for MetricSources {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        families().try_for_each(|family| {
            let encoder = encoder.encode_descriptor(family.name, family.help, None, family.kind)?;
            (family.read)(self, &mut SampleWriter { encoder, labels: family.labels })
        })
    }
}

/// Writes the samples of one metric. Label values must be passed in the order of the metric's label names.
pub(super) struct SampleWriter<'a> {
    encoder: MetricEncoder<'a>,
    labels: &'static [&'static str],
}

impl SampleWriter<'_> {
    fn count(&mut self, values: &[&str], count: u64) -> fmt::Result {
        self.labelled(values, |encoder| encoder.encode_counter::<NoLabelSet, _, u64>(&count, None))
    }

    pub(super) fn gauge(&mut self, values: &[&str], value: u64) -> fmt::Result {
        self.labelled(values, |encoder| encoder.encode_gauge(&value))
    }

    /// Writes a counter measured in seconds.
    pub(super) fn seconds(&mut self, seconds: f64) -> fmt::Result {
        self.encoder.encode_counter::<NoLabelSet, _, u64>(&seconds, None)
    }

    /// Writes a gauge that holds a Unix timestamp.
    pub(super) fn timestamp(&mut self, seconds: f64) -> fmt::Result {
        self.encoder.encode_gauge(&seconds)
    }

    fn histogram(&mut self, values: &[&str], snapshot: &HistogramSnapshot) -> fmt::Result {
        let HistogramSnapshot { cumulative, count, sum_seconds } = snapshot;
        self.buckets(values, BOUNDS_SECONDS.into_iter(), cumulative, *count, *sum_seconds)
    }

    fn sizes(&mut self, values: &[&str], snapshot: &SizesSnapshot) -> fmt::Result {
        let SizesSnapshot { cumulative, count, sum } = snapshot;
        self.buckets(values, SIZE_BOUNDS.into_iter().map(|bound| bound as f64), cumulative, *count, *sum as f64)
    }

    fn buckets(
        &mut self,
        values: &[&str],
        bounds: impl Iterator<Item = f64>,
        cumulative: &[u64],
        count: u64,
        sum: f64,
    ) -> fmt::Result {
        // The encoder expects non-cumulative counts, and a final bucket with no upper bound.
        let bounds = bounds.chain([f64::INFINITY]);
        let sums = cumulative.iter().chain([&count]);
        let below = [0].iter().chain(cumulative);
        let buckets: Vec<(f64, u64)> =
            bounds.zip(sums.zip(below)).map(|(bound, (sum, below))| (bound, sum - below)).collect();
        self.labelled(values, |encoder| encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None))
    }

    fn labelled(&mut self, values: &[&str], encode: impl FnOnce(&mut MetricEncoder<'_>) -> fmt::Result) -> fmt::Result {
        debug_assert_eq!(values.len(), self.labels.len());
        if values.is_empty() {
            return encode(&mut self.encoder);
        }
        let labels: Vec<(&str, &str)> = self.labels.iter().copied().zip(values.iter().copied()).collect();
        encode(&mut self.encoder.encode_family(&labels)?)
    }
}

/// A node's metrics registry.
#[derive(Debug)]
pub(super) struct Metrics(Registry);

impl Metrics {
    pub(super) fn new(node: Node, groups: Arc<[Arc<ServedGroup>]>, locks: Locks) -> Self {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(MetricSources { node, groups, locks }));
        Self(registry)
    }

    /// Encodes the current values in the OpenMetrics text format.
    pub(super) fn text(&self) -> Result<String, fmt::Error> {
        let mut text = String::new();
        text::encode(&mut text, &self.0)?;
        Ok(text)
    }
}
