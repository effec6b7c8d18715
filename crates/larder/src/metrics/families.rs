//! The definitions of the node's metrics.

use std::fmt;

use super::{ClientCounts, MetricFamily, MetricSources, MetricType};
use larder_core::{
    Group, GroupConfig, MemberState,
    stats::{
        Direction, GetOutcome, LoadErrorKind, LoadLockResult, LockResult, OriginStats, Protocol, RequestResult, Source,
        WriteResult,
    },
    store::TierStats,
};

/// The node's metrics.
pub(super) const FAMILIES: &[MetricFamily] = &[
    MetricFamily {
        name: "larder_gets",
        kind: MetricType::Counter,
        labels: &["group"],
        help: "Gets received from clients and local callers",
        read: |sources, samples| sources.each_group(|name, group| samples.count(&[name], sources.counts(group).gets())),
    },
    MetricFamily {
        name: "larder_cluster_hits",
        kind: MetricType::Counter,
        labels: &["group"],
        help: "Gets answered from memory, this node's or the owner's",
        read: |sources, samples| {
            sources.each_group(|name, group| samples.count(&[name], sources.counts(group).cluster_hits))
        },
    },
    MetricFamily {
        name: "larder_hits",
        kind: MetricType::Counter,
        labels: &["group", "tier"],
        help: "Gets answered from the node's own store",
        read: |sources, samples| {
            sources.each_group(|name, group| {
                let counts = sources.counts(group);
                samples.count(&[name, "main"], counts.main_hits)?;
                samples.count(&[name, "hot"], counts.hot_hits)
            })
        },
    },
    MetricFamily {
        name: "larder_misses",
        kind: MetricType::Counter,
        labels: &["group"],
        help: "Gets that missed the node's own store, except those that a peer answered with a stale value",
        read: |sources, samples| sources.each_group(|name, group| samples.count(&[name], sources.counts(group).misses)),
    },
    MetricFamily {
        name: "larder_stale_hits",
        kind: MetricType::Counter,
        labels: &["group"],
        help: "Gets answered with a stale value, from this node or a peer",
        read: |sources, samples| {
            sources.each_group(|name, group| samples.count(&[name], sources.counts(group).stale_hits))
        },
    },
    MetricFamily {
        name: "larder_failed_requests",
        kind: MetricType::Counter,
        labels: &["group", "op"],
        help: "Gets and writes of this node's callers that the cluster or the origin failed or refused",
        read: |sources, samples| {
            sources.each_group(|name, group| {
                samples.count(&[name, "get"], group.counters().failed_requests().gets.sum())?;
                samples.count(&[name, "write"], group.counters().failed_requests().writes.sum())
            })
        },
    },
    MetricFamily {
        name: "larder_loads",
        kind: MetricType::Counter,
        labels: &["group", "source"],
        help: "Keys loaded",
        read: |sources, samples| {
            sources.each_group(|name, group| {
                Source::ALL.iter().try_for_each(|source| {
                    let loads = match source {
                        Source::Origin => sources.counts(group).origin_loads,
                        _ => group.stats().loads.of(*source).sum(),
                    };
                    samples.count(&[name, source.as_str()], loads)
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
            sources.each_group(|name, group| samples.count(&[name], group.stats().loads_deduped.sum()))
        },
    },
    MetricFamily {
        name: "larder_load_errors",
        kind: MetricType::Counter,
        labels: &["group", "kind"],
        help: "Loads that failed",
        read: |sources, samples| {
            sources.each_group(|name, group| {
                LoadErrorKind::ALL.iter().try_for_each(|kind| {
                    samples.count(&[name, kind.as_str()], group.stats().load_errors.of(*kind).sum())
                })
            })
        },
    },
    MetricFamily {
        name: "larder_undecodable_values",
        kind: MetricType::Counter,
        labels: &["group"],
        help: "Cached values that a typed call could not decode, or that had another shape or schema version",
        read: |sources, samples| {
            sources.each_group(|name, group| samples.count(&[name], group.counters().undecodable_values().sum()))
        },
    },
    MetricFamily {
        name: "larder_load_locks",
        kind: MetricType::Counter,
        labels: &["group", "result"],
        help: "Loads that required a lock; `bypassed` loads ran without it",
        read: |sources, samples| {
            sources.each_group(|name, group| {
                LoadLockResult::ALL.iter().try_for_each(|result| {
                    samples.count(&[name, result.as_str()], group.stats().load_locks.of(*result).sum())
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
            sources.each_group(|name, group| {
                Protocol::ALL.iter().try_for_each(|over| {
                    samples.count(&[name, over.as_str()], group.stats().server_requests.of(*over).sum())
                })
            })
        },
    },
    MetricFamily {
        name: "larder_tag_overflows",
        kind: MetricType::Counter,
        labels: &["group"],
        help: "Invalidations of a tag that have also removed entries with other tags, because too many came at once",
        read: |sources, samples| {
            sources.each_group(|name, group| samples.count(&[name], group.cache().mark_overflows()))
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
            sources.each_group(|name, group| samples.count(&[name], group.stats().invalidations.sum()))
        },
    },
    MetricFamily {
        name: "larder_handoff_entries",
        kind: MetricType::Counter,
        labels: &["group", "direction"],
        help: "Entries received or sent in slot handoffs",
        read: |sources, samples| {
            sources.each_group(|name, group| {
                let handoffs = &group.stats().handoffs;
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
        name: "larder_client_writes",
        kind: MetricType::Counter,
        labels: &["group"],
        help: "Writes of clients that this node answered as the owner, with each Redis command counted",
        read: |sources, samples| sources.each_group(|name, group| samples.count(&[name], sources.counts(group).writes)),
    },
    MetricFamily {
        name: "larder_writes",
        kind: MetricType::Counter,
        labels: &["group", "mode", "result"],
        help: "Writes that this node applied as the owner; mode is the group's `write`",
        read: |sources, samples| {
            sources.each_group(|name, group| {
                let mode = match (group.origin().writes_through(), group.cache().writes_behind()) {
                    (true, _) => "through",
                    (_, true) => "behind",
                    _ => "none",
                };
                WriteResult::ALL.iter().try_for_each(|result| {
                    samples.count(&[name, mode, result.as_str()], group.stats().writes.of(*result).sum())
                })
            })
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
        read: |sources, samples| {
            sources.each_tier(|name, tier, stats| samples.gauge(&[name, tier], stats.bytes))?;
            sources.each_copied(|name, stats| samples.gauge(&[name, "copy"], stats.held_bytes))
        },
    },
    MetricFamily {
        name: "larder_cache_capacity_bytes",
        kind: MetricType::Gauge,
        labels: &["group"],
        help: "The group's `capacity` on this node",
        read: |sources, samples| {
            sources.each_group(|name, group| samples.gauge(&[name], group.config().capacity_bytes))
        },
    },
    MetricFamily {
        name: "larder_cache_saved_bytes",
        kind: MetricType::Gauge,
        labels: &["group"],
        help: "How many more bytes the group's values would take without compression",
        read: |sources, samples| {
            sources.each_group(|name, group| samples.gauge(&[name], group.store_stats().saved_bytes))
        },
    },
    MetricFamily {
        name: "larder_cache_items",
        kind: MetricType::Gauge,
        labels: &["group", "tier"],
        help: "Entries in the store",
        read: |sources, samples| sources.each_tier(|name, tier, stats| samples.gauge(&[name, tier], stats.items)),
    },
    MetricFamily {
        name: "larder_ready",
        kind: MetricType::Gauge,
        labels: &[],
        help: "1 if `/readyz` returns 200, otherwise 0",
        read: |sources, samples| samples.gauge(&[], sources.is_ready.into()),
    },
    MetricFamily {
        name: "larder_quorum",
        kind: MetricType::Gauge,
        labels: &[],
        help: "1 if this node is in contact with as many nodes as `min_members` requires, otherwise 0",
        read: |sources, samples| samples.gauge(&[], sources.node.check_quorum().is_ok().into()),
    },
    MetricFamily {
        name: "larder_problems",
        kind: MetricType::Gauge,
        labels: &["kind"],
        help: "The daemon's current problems, which `larder status` explains",
        read: |sources, samples| sources.problems.iter().try_for_each(|(kind, count)| samples.gauge(&[kind], *count)),
    },
    MetricFamily {
        name: "larder_view_digest",
        kind: MetricType::Gauge,
        labels: &[],
        help: "A hash of this node's member list, equal on nodes that agree",
        read: |sources, samples| {
            // A sample is a float, which cannot hold all 64 bits.
            samples.gauge(&[], sources.node.view().digest() & u64::from(u32::MAX))
        },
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
        name: "larder_invalidations_pending",
        kind: MetricType::Gauge,
        labels: &["group"],
        help: "Invalidations that this node has accepted, and repeats until they arrive",
        read: |sources, samples| {
            sources.each_group(|name, group| samples.gauge(&[name], group.courier().stats().pending))
        },
    },
    MetricFamily {
        name: "larder_origin_in_flight",
        kind: MetricType::Gauge,
        labels: &["group"],
        help: "In-flight requests to the origin",
        read: |sources, samples| {
            sources.each_group(|name, group| samples.gauge(&[name], group.origin().in_flight() as u64))
        },
    },
    MetricFamily {
        name: "larder_origin_concurrency",
        kind: MetricType::Gauge,
        labels: &["group"],
        help: "The limit on this node's requests in flight to the origin",
        read: |sources, samples| {
            sources.each_origin_config(|name, config| samples.gauge(&[name], config.origin_concurrency as u64))
        },
    },
    MetricFamily {
        name: "larder_origin_budget",
        kind: MetricType::Gauge,
        labels: &["group"],
        help: "The limit on the cluster's requests in flight to the origin; 0 if there is none",
        read: |sources, samples| {
            sources.each_origin_config(|name, config| samples.gauge(&[name], config.origin_budget as u64))
        },
    },
    MetricFamily {
        name: "larder_node_info",
        kind: MetricType::Gauge,
        labels: &["member"],
        help: "Always 1; member is this node's name",
        read: |sources, samples| samples.gauge(&[sources.node.name()], 1),
    },
    MetricFamily {
        name: "larder_build_info",
        kind: MetricType::Gauge,
        labels: &["version", "commit"],
        help: "Always 1",
        read: |sources, samples| samples.gauge(&[env!("CARGO_PKG_VERSION"), sources.commit], 1),
    },
    MetricFamily {
        name: "larder_get_duration_seconds",
        kind: MetricType::Histogram,
        labels: &["group", "outcome"],
        help: "Time that this node took to serve single-key gets from clients",
        read: |sources, samples| {
            sources.each_group(|name, group| {
                let durations = &group.stats().get_durations;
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

impl MetricSources {
    pub(super) fn each_group(&self, mut read: impl FnMut(&str, &Group) -> fmt::Result) -> fmt::Result {
        self.groups.iter().try_for_each(|group| read(group.name(), group))
    }

    fn counts(&self, group: &Group) -> ClientCounts {
        ClientCounts::of(group, self.proxy.as_ref())
    }

    fn each_origin_config(&self, mut read: impl FnMut(&str, &GroupConfig) -> fmt::Result) -> fmt::Result {
        self.each_group(|name, group| if group.has_origin() { read(name, &group.config()) } else { Ok(()) })
    }

    fn each_tier(&self, mut read: impl FnMut(&str, &str, &TierStats) -> fmt::Result) -> fmt::Result {
        self.each_group(|name, group| {
            let stats = group.store_stats();
            read(name, "main", &stats.main)?;
            read(name, "hot", &stats.hot)
        })
    }

    fn each_origin(&self, mut read: impl FnMut(&str, &str, &OriginStats) -> fmt::Result) -> fmt::Result {
        self.each_group(|name, group| {
            let stats = group.stats();
            read(name, "load", &stats.origin_load)?;
            read(name, "load_many", &stats.origin_load_many)?;
            read(name, "write", &stats.origin_write)
        })
    }
}
