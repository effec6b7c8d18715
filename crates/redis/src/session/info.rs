//! `INFO` and `CONFIG GET`, with the fields that clients and monitoring tools read. Figures are those of this node.

use std::sync::atomic::Ordering::Relaxed;

use larder_core::{Group, stats::Striped};
use larder_peer::security::Caller;

use super::keyspace::Keyspace;
use crate::{
    cluster::PortMode,
    commands::COMMANDS,
    glob::Glob,
    pubsub::ChannelKind,
    server::{REDIS_VERSION, Shared},
    timing::{SLOW_COMMANDS_MAX, SLOW_TIME_MIN},
    wire::{Args, Reply, ReplyError, Result, lower},
};

/// Returns the fields of a section, with spaces between them.
type InfoSection = fn(&Keyspace<'_>) -> String;

const SECTIONS: [(&str, InfoSection); 9] = [
    ("Server", server_fields),
    ("Clients", |Keyspace { server, .. }| {
        let (clients, max) = (server.counters.connections.load(Relaxed), server.config.connections_max);
        let subscribers = server.context.channels.subscriber_count();
        format!("connected_clients:{clients} maxclients:{max} blocked_clients:0 pubsub_clients:{subscribers}")
    }),
    ("Memory", memory_fields),
    ("Persistence", |_| "loading:0 rdb_bgsave_in_progress:0 aof_enabled:0 aof_rewrite_in_progress:0".into()),
    ("Stats", stats_fields),
    ("Replication", |_| "role:master connected_slaves:0".into()),
    ("Commandstats", command_fields),
    ("Cluster", |keyspace| format!("cluster_enabled:{}", u8::from(keyspace.mode == PortMode::Cluster))),
    ("Keyspace", keyspace_fields),
];

pub(super) fn info(keyspace: &Keyspace<'_>, wanted: Args<'_>) -> Reply {
    let is_named = |name: &str| wanted.iter().any(|word| word.eq_ignore_ascii_case(name.as_bytes()));
    let wants_all = is_named("all") || is_named("everything");
    let is_default = |name: &str| (wanted.is_empty() || is_named("default")) && name != "Commandstats";
    let texts =
        SECTIONS.iter().filter(|(name, _)| wants_all || is_default(name) || is_named(name)).map(|(name, fields)| {
            let lines = String::from_iter(fields(keyspace).split_whitespace().flat_map(|field| [field, "\r\n"]));
            format!("# {name}\r\n{lines}")
        });
    Reply::bulk(Vec::from_iter(texts).join("\r\n"))
}

pub(super) fn config(keyspace: &Keyspace<'_>, args: Args<'_>) -> Result {
    let (b"get", patterns @ [_, ..]) = (&*lower(args[0]), &args[1..]) else {
        return Err(ReplyError::subcommand("config", args[0], &["get"]));
    };
    let patterns: Vec<_> = patterns.iter().map(|pattern| pattern.to_ascii_lowercase()).collect();
    let globs = patterns.iter().map(|pattern| Glob::new(pattern)).collect::<Result<Vec<_>>>()?;
    let server = keyspace.server;
    let settings = [
        ("appendonly", "no".into()),
        ("databases", keyspace.databases().len().to_string()),
        ("maxclients", server.config.connections_max.to_string()),
        ("maxmemory", fullest(keyspace).1.to_string()),
        ("maxmemory-policy", policy(keyspace).into()),
        ("save", String::new()),
        ("slowlog-log-slower-than", SLOW_TIME_MIN.as_micros().to_string()),
        ("slowlog-max-len", SLOW_COMMANDS_MAX.to_string()),
        ("timeout", "0".into()),
    ];
    let matching = settings.into_iter().filter(|(name, _)| globs.iter().any(|glob| glob.matches(name.as_bytes())));
    Ok(Reply::Map(matching.flat_map(|(name, value)| [Reply::bulk(name), Reply::bulk(value)]).collect()))
}

fn server_fields(Keyspace { server, mode, .. }: &Keyspace<'_>) -> String {
    let (version, bits, uptime) = (env!("CARGO_PKG_VERSION"), usize::BITS, server.started_at.elapsed().as_secs());
    format!(
        "redis_version:{REDIS_VERSION} larder_version:{version} redis_mode:{} os:{} arch_bits:{bits} \
         process_id:{} uptime_in_seconds:{uptime} uptime_in_days:{}",
        mode.name(),
        std::env::consts::OS,
        std::process::id(),
        uptime / 86_400,
    )
}

/// Each group fills up on its own, so an alert on the sum of all would stay silent. These are the fullest group's figures.
fn memory_fields(keyspace: &Keyspace<'_>) -> String {
    let (used, capacity) = fullest(keyspace);
    let [used_mib, capacity_mib] = [used, capacity].map(|bytes| bytes as f64 / f64::from(1 << 20));
    format!(
        "used_memory:{used} used_memory_human:{used_mib:.2}M used_memory_dataset:{} maxmemory:{capacity} \
         maxmemory_human:{capacity_mib:.2}M maxmemory_policy:{}",
        total(keyspace.server, keyspace.caller, used_bytes),
        policy(keyspace),
    )
}

/// Returns the used bytes and the capacity of the fullest group, or of the first if all are empty. A cache is
/// normally full, so it is left out if other groups must not lose values.
fn fullest(Keyspace { server, caller, .. }: &Keyspace<'_>) -> (u64, u64) {
    let share = |(used, capacity): (u64, u64)| used as f64 / capacity as f64;
    let keeps_values =
        |group: &Group| (group.cache().rejects_when_full() || group.copies().is_some()) && used_bytes(group) > 0;
    let (keepers, caches): (Vec<_>, Vec<_>) = groups(server, caller).partition(keeps_values);
    let sizes = if keepers.is_empty() { caches } else { keepers }
        .into_iter()
        .map(|group| (used_bytes(&group), group.config().capacity_bytes));
    sizes.reduce(|fullest, next| if share(next) > share(fullest) { next } else { fullest }).unwrap_or_default()
}

fn used_bytes(group: &Group) -> u64 {
    group.store_stats().bytes() + group.copies().map_or(0, |copies| copies.stats().held_bytes)
}

/// Some libraries check this before they rely on a key, so it is that of their own database.
fn policy(Keyspace { server, db, .. }: &Keyspace<'_>) -> &'static str {
    let group = server.databases.get(*db).ok().and_then(|database| server.node.group(&database.group).ok());
    if group.as_ref().is_some_and(|group| group.cache().rejects_when_full()) { "noeviction" } else { "allkeys-lru" }
}

fn command_fields(Keyspace { server, .. }: &Keyspace<'_>) -> String {
    let fields = COMMANDS.iter().enumerate().filter_map(|(index, command)| {
        let calls = server.counters.commands[index].sum();
        let usec = server.times.totals[index].sum() / 1_000;
        let mean = usec as f64 / calls as f64;
        (calls > 0).then(|| format!("cmdstat_{}:calls={calls},usec={usec},usec_per_call={mean:.2}", command.name))
    });
    Vec::from_iter(fields).join(" ")
}

fn stats_fields(Keyspace { server, caller, .. }: &Keyspace<'_>) -> String {
    let (counters, context) = (&server.counters, &server.context);
    let fields = [
        ("total_connections_received", counters.accepted.load(Relaxed)),
        ("total_commands_processed", counters.commands.iter().map(Striped::sum).sum()),
        ("rejected_connections", counters.refused.load(Relaxed)),
        ("expired_keys", total(server, caller, |group| group.store_stats().main.evictions.expired)),
        ("evicted_keys", total(server, caller, |group| group.store_stats().main.evictions.capacity)),
        ("keyspace_hits", context.hits.sum()),
        ("keyspace_misses", context.misses.sum()),
        ("pubsub_channels", context.channels.name_count(ChannelKind::Plain) as u64),
        ("pubsub_patterns", context.channels.name_count(ChannelKind::Pattern) as u64),
        ("pubsubshard_channels", context.channels.name_count(ChannelKind::Sharded) as u64),
        ("acl_access_denied_auth", counters.wrong_passwords.load(Relaxed)),
        ("total_error_replies", counters.errors.sum()),
    ];
    fields.map(|(name, count)| format!("{name}:{count}")).join(" ")
}

/// The figures of a large group are estimated from a sample, because the store doesn't count by database or by ttl.
fn keyspace_fields(keyspace: &Keyspace<'_>) -> String {
    let mut fields = Vec::new();
    for group in groups(keyspace.server, keyspace.caller) {
        let (sample, weight) = group.cache().sample_keys();
        for (db, database) in keyspace.databases().iter().enumerate().filter(|(_, it)| *it.group == **group.name()) {
            let keys = sample.iter().filter(|(key, _)| database.has(key.as_bytes()));
            let ttls: Vec<_> = keys.clone().filter_map(|(_, ttl)| ttl.map(|ttl| ttl.as_millis())).collect();
            let [keys, expires] = [keys.count(), ttls.len()].map(|count| (count as f64 * weight).round());
            let average = ttls.iter().sum::<u128>().checked_div(ttls.len() as u128).unwrap_or(0);
            fields.extend((keys > 0.0).then(|| format!("db{db}:keys={keys},expires={expires},avg_ttl={average}")));
        }
    }
    fields.join(" ")
}

fn total(server: &Shared, caller: &Caller, figure: fn(&Group) -> u64) -> u64 {
    groups(server, caller).map(|group| figure(&group)).sum()
}

/// Returns the groups of the databases that the caller may use.
fn groups(server: &Shared, caller: &Caller) -> impl Iterator<Item = Group> {
    let names = server.config.groups.iter().filter(|name| caller.covers(name.as_bytes()));
    names.filter_map(|name| server.node.group(name).ok())
}
