//! JSON responses that describe a node's groups, the cluster's members and a key's owner.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use larder_core::{Group, KeyPlace, Node, stats::Source, store::Policy};
use larder_peer::{RedisStats, security::Caller};
use serde_json::{Value, json};

use crate::{
    clock::millis,
    metrics::{ClientCounts, ProxyStats},
};

/// The part of a daemon that knows what is wrong. An embedded node has none.
pub trait ProblemSource: Send + Sync {
    /// Returns how many problems of each kind this node has.
    fn count_own(&self) -> Vec<(&'static str, u64)>;

    /// Lists the problems of the whole cluster that `caller` may see.
    fn list_all(self: Arc<Self>, caller: &Caller) -> BoxFuture<'_, Value>;
}

/// Builds the response to `GET /v1/groups`.
pub(crate) fn groups(groups: &[Group], proxy: Option<&ProxyStats>, redis: Option<&RedisStats>) -> Value {
    let groups = Vec::from_iter(groups.iter().map(|it| group(it, &ClientCounts::of(it, proxy))));
    let mut response = json!({ "groups": groups });
    if let Some(redis) = redis {
        let commands: u64 = redis.commands.iter().map(|(_, count)| count).sum();
        response["redis"] =
            json!({ "commands": commands, "errors": redis.errors, "wrong_passwords": redis.wrong_passwords });
    }
    response
}

fn group(group: &Group, counts: &ClientCounts) -> Value {
    let (config, stats, store) = (group.config(), group.stats(), group.store_stats());
    let loads = |source| stats.loads.of(source).sum();
    let copies = group.copies().map(|copies| copies.stats());
    let ttl = if group.has_origin() { config.loaded_ttl() } else { config.ttl };
    json!({
        "name": **group.name(),
        "settings": {
            "has_origin": group.has_origin(),
            "copies": if copies.is_some() { 2 } else { 1 },
            "capacity_bytes": config.capacity_bytes,
            "policy": policy(config.policy),
            "ttl_ms": ttl.map(millis),
            "ttl_jitter": config.ttl_jitter,
            "negative_ttl_ms": millis(config.negative_ttl),
            "stale_while_revalidate_ms": millis(config.stale_while_revalidate),
            "stale_if_error_ms": millis(config.stale_if_error),
            "refresh_ahead": config.refresh_ahead,
            "soft_timeout_ms": millis(config.soft_timeout),
            "hard_timeout_ms": millis(config.hard_timeout),
            "hot_lease_ms": millis(config.hot_lease),
            "max_value_bytes": config.value_len_max,
            "origin_concurrency": config.origin_concurrency,
            "origin_budget": config.origin_budget,
        },
        "counters": {
            "gets": counts.gets(),
            "cluster_hits": counts.cluster_hits,
            "hits": { "main": counts.main_hits, "hot": counts.hot_hits },
            "stale_hits": counts.stale_hits,
            "misses": counts.misses,
            "loads": {
                "origin": counts.origin_loads,
                "peer": loads(Source::Peer),
                "stand_in": loads(Source::StandIn),
                "handoff": loads(Source::Handoff),
            },
            "loads_deduped": stats.loads_deduped.sum(),
            "writes": counts.writes,
            "errors": counts.failed_gets + counts.failed_writes,
            "evictions": store.main.evictions.capacity,
            "cache_items": { "main": store.main.items, "hot": store.hot.items },
            "cache_bytes": { "main": store.main.bytes, "hot": store.hot.bytes },
            "copy_bytes": copies.map_or(0, |copies| copies.held_bytes),
        },
    })
}

fn policy(policy: Policy) -> &'static str {
    match policy {
        Policy::S3Fifo => "s3-fifo",
        Policy::Lru => "lru",
    }
}

/// Builds the response to `GET /v1/cluster`.
pub(crate) async fn cluster(node: &Node) -> Value {
    node.discover_http_addresses().await;
    let view = node.view();
    let members = view.members().iter().enumerate().map(|(index, member)| {
        json!({
            "name": *member.name,
            "state": member.state.to_string(),
            "http": *node.identity().http_of(member),
            "peer": *member.address,
            "slots": view.slot_count(index),
            "weight": member.weight,
            "zone": *member.zone,
            // This node's own observation, independent of the member list.
            "unreached_ms": view.peer(&member.name).and_then(|peer| peer.unreached_for()).map(|time| time.as_millis() as u64),
        })
    });
    json!({
        "self": **node.name(),
        "view": { "digest": format!("{:016x}", view.digest()), "settled": view.is_serving() && node.has_all_its_slots() },
        "members": members.collect::<Vec<_>>(),
        "journal_failure": node.records_failure().map(|failure| failure.message().to_owned()),
    })
}

/// Builds the response to `GET /v1/cluster/owner/{group}/{key}`. The slot is null on golang/groupcache's ring, which
/// has no slots.
pub(crate) fn owner(node: &Node, placement: &KeyPlace) -> Value {
    let slot = node.view().has_slots().then(|| placement.slot.number());
    json!({ "slot": slot, "owner": placement.owner.as_deref(), "stand_in": placement.stand_in.as_deref() })
}
