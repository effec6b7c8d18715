//! `INFO` and `CONFIG GET`, with the fields that clients and monitoring tools read. Figures are those of this node.

use std::sync::atomic::Ordering::Relaxed;

use larder_core::{
    Group,
    internal::{copy_stats, sample_keys},
    stats::Striped,
};
use larder_peer::security::Caller;

use crate::{
    glob::Glob,
    server::{REDIS_VERSION, Shared},
    wire::{Args, Reply, ReplyError, Result, lower},
};

/// Tells clients that any key may be evicted.
const POLICY: &str = "allkeys-lru";

/// Returns the fields of a section, with spaces between them.
type InfoSection = fn(&Shared, &Caller) -> String;

const SECTIONS: [(&str, InfoSection); 8] = [
    ("Server", server_fields),
    ("Clients", |server, _| {
        let (clients, max) = (server.counters.connections.load(Relaxed), server.config.connections_max);
        format!("connected_clients:{clients} maxclients:{max} blocked_clients:0")
    }),
    ("Memory", memory_fields),
    ("Persistence", |_, _| "loading:0 rdb_bgsave_in_progress:0 aof_enabled:0 aof_rewrite_in_progress:0".into()),
    ("Stats", stats_fields),
    ("Replication", |_, _| "role:master connected_slaves:0".into()),
    ("Cluster", |_, _| "cluster_enabled:0".into()),
    ("Keyspace", keyspace_fields),
];

pub(super) fn info(server: &Shared, caller: &Caller, wanted: Args<'_>) -> Reply {
    let is_named = |name: &str| wanted.iter().any(|word| word.eq_ignore_ascii_case(name.as_bytes()));
    let wants_all = wanted.is_empty() || ["all", "default", "everything"].into_iter().any(is_named);
    let texts = SECTIONS.iter().filter(|(name, _)| wants_all || is_named(name)).map(|(name, fields)| {
        let lines = String::from_iter(fields(server, caller).split_whitespace().flat_map(|field| [field, "\r\n"]));
        format!("# {name}\r\n{lines}")
    });
    Reply::bulk(Vec::from_iter(texts).join("\r\n"))
}

pub(super) fn config(server: &Shared, caller: &Caller, args: Args<'_>) -> Result {
    let (b"get", patterns @ [_, ..]) = (&*lower(args[0]), &args[1..]) else {
        return Err(ReplyError::subcommand("config", args[0], &["get"]));
    };
    let patterns: Vec<_> = patterns.iter().map(|pattern| pattern.to_ascii_lowercase()).collect();
    let globs = patterns.iter().map(|pattern| Glob::new(pattern)).collect::<Result<Vec<_>>>()?;
    let settings = [
        ("appendonly", "no".into()),
        ("databases", server.databases.all.len().to_string()),
        ("maxclients", server.config.connections_max.to_string()),
        ("maxmemory", capacity(server, caller).to_string()),
        ("maxmemory-policy", POLICY.into()),
        ("save", String::new()),
        ("timeout", "0".into()),
    ];
    let matching = settings.into_iter().filter(|(name, _)| globs.iter().any(|glob| glob.matches(name.as_bytes())));
    Ok(Reply::Map(matching.flat_map(|(name, value)| [Reply::bulk(name), Reply::bulk(value)]).collect()))
}

fn server_fields(server: &Shared, _: &Caller) -> String {
    let (version, bits, uptime) = (env!("CARGO_PKG_VERSION"), usize::BITS, server.started_at.elapsed().as_secs());
    format!(
        "redis_version:{REDIS_VERSION} larder_version:{version} redis_mode:standalone os:{} arch_bits:{bits} \
         process_id:{} uptime_in_seconds:{uptime} uptime_in_days:{}",
        std::env::consts::OS,
        std::process::id(),
        uptime / 86_400,
    )
}

fn memory_fields(server: &Shared, caller: &Caller) -> String {
    let used = |group: &Group| group.store_stats().bytes() + copy_stats(group).map_or(0, |copies| copies.held_bytes);
    let (used, capacity) = (total(server, caller, used), capacity(server, caller));
    let [used_mib, capacity_mib] = [used, capacity].map(|bytes| bytes as f64 / f64::from(1 << 20));
    format!(
        "used_memory:{used} used_memory_human:{used_mib:.2}M maxmemory:{capacity} maxmemory_human:{capacity_mib:.2}M \
         maxmemory_policy:{POLICY}"
    )
}

fn stats_fields(server: &Shared, caller: &Caller) -> String {
    let (counters, context) = (&server.counters, &server.context);
    let fields = [
        ("total_connections_received", counters.accepted.load(Relaxed)),
        ("total_commands_processed", counters.commands.iter().map(Striped::sum).sum()),
        ("rejected_connections", counters.refused.load(Relaxed)),
        ("expired_keys", total(server, caller, |group| group.store_stats().main.evictions.expired)),
        ("evicted_keys", total(server, caller, |group| group.store_stats().main.evictions.capacity)),
        ("keyspace_hits", context.hits.sum()),
        ("keyspace_misses", context.misses.sum()),
        ("total_error_replies", counters.errors.sum()),
    ];
    fields.map(|(name, count)| format!("{name}:{count}")).join(" ")
}

/// The figures of a large group are estimated from a sample, because the store doesn't count by database or by ttl.
fn keyspace_fields(server: &Shared, caller: &Caller) -> String {
    let mut fields = Vec::new();
    for group in groups(server, caller) {
        let (sample, weight) = sample_keys(&group);
        for (db, database) in server.databases.all.iter().enumerate().filter(|(_, it)| *it.group == **group.name()) {
            let keys = sample.iter().filter(|(key, _)| database.has(key.as_bytes()));
            let ttls: Vec<_> = keys.clone().filter_map(|(_, ttl)| ttl.map(|ttl| ttl.as_millis())).collect();
            let [keys, expires] = [keys.count(), ttls.len()].map(|count| (count as f64 * weight).round());
            let average = ttls.iter().sum::<u128>().checked_div(ttls.len() as u128).unwrap_or(0);
            fields.extend((keys > 0.0).then(|| format!("db{db}:keys={keys},expires={expires},avg_ttl={average}")));
        }
    }
    fields.join(" ")
}

fn capacity(server: &Shared, caller: &Caller) -> u64 {
    total(server, caller, |group| group.config().capacity_bytes)
}

fn total(server: &Shared, caller: &Caller, figure: fn(&Group) -> u64) -> u64 {
    groups(server, caller).map(|group| figure(&group)).sum()
}

/// Returns the groups of the databases that the caller may use.
fn groups(server: &Shared, caller: &Caller) -> impl Iterator<Item = Group> {
    let names = server.config.groups.iter().filter(|name| caller.covers(name.as_bytes()));
    names.filter_map(|name| server.node.group(name).ok())
}
