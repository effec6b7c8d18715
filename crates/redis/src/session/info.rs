//! `INFO` and `CONFIG GET`, with the fields by which clients decide what to send. Figures are those of this node.

use std::sync::atomic::Ordering;

use larder_core::{Group, internal::copy_stats};
use larder_peer::security::Caller;

use crate::{
    glob::Glob,
    server::Shared,
    wire::{Args, Reply, ReplyError, Result, lower},
};

/// The version of Redis whose commands these are. Rails, for one, sends `EXPIRE … NX` only from 7.0.
pub(super) const REDIS_VERSION: &str = "7.0.0";

/// Tells clients that any key may be evicted.
const POLICY: &str = "allkeys-lru";

pub(super) fn info(server: &Shared, caller: &Caller, wanted: Args<'_>) -> Reply {
    let (version, bits) = (env!("CARGO_PKG_VERSION"), usize::BITS);
    let (clients, clients_max) = (server.counters.connections.load(Ordering::Relaxed), server.config.connections_max);
    let used = |group: &Group| group.store_stats().bytes() + copy_stats(group).map_or(0, |copies| copies.held_bytes);
    let (used, capacity) = (total(server, caller, used), capacity(server, caller));
    let sections = [
        (
            "Server",
            format!("redis_version:{REDIS_VERSION} larder_version:{version} redis_mode:standalone arch_bits:{bits}"),
        ),
        ("Clients", format!("connected_clients:{clients} maxclients:{clients_max}")),
        ("Memory", format!("used_memory:{used} maxmemory:{capacity} maxmemory_policy:{POLICY}")),
        ("Persistence", "loading:0".into()),
        ("Replication", "role:master connected_slaves:0".into()),
        ("Cluster", "cluster_enabled:0".into()),
    ];
    let is_named = |name: &str| wanted.iter().any(|word| word.eq_ignore_ascii_case(name.as_bytes()));
    let wants_all = wanted.is_empty() || ["all", "default", "everything"].into_iter().any(is_named);
    let sections = sections.iter().filter(|(name, _)| wants_all || is_named(name));
    let texts: Vec<_> =
        sections.map(|(name, fields)| format!("# {name}\r\n{}\r\n", fields.replace(' ', "\r\n"))).collect();
    Reply::bulk(texts.join("\r\n"))
}

pub(super) fn config(server: &Shared, caller: &Caller, args: Args<'_>) -> Result {
    let (b"get", patterns @ [_, ..]) = (&*lower(args[0]), &args[1..]) else {
        return Err(ReplyError::subcommand("config", args[0], &["get"]));
    };
    let patterns: Vec<_> = patterns.iter().map(|pattern| pattern.to_ascii_lowercase()).collect();
    let globs = patterns.iter().map(|pattern| Glob::new(pattern)).collect::<Result<Vec<_>>>()?;
    let settings = [
        ("appendonly", "no".into()),
        ("databases", server.config.groups.len().to_string()),
        ("maxclients", server.config.connections_max.to_string()),
        ("maxmemory", capacity(server, caller).to_string()),
        ("maxmemory-policy", POLICY.into()),
        ("save", String::new()),
        ("timeout", "0".into()),
    ];
    let matching = settings.into_iter().filter(|(name, _)| globs.iter().any(|glob| glob.matches(name.as_bytes())));
    Ok(Reply::Map(matching.flat_map(|(name, value)| [Reply::bulk(name), Reply::bulk(value)]).collect()))
}

fn capacity(server: &Shared, caller: &Caller) -> u64 {
    total(server, caller, |group| group.config().capacity_bytes)
}

/// Adds up a figure over the databases that the caller may use.
fn total(server: &Shared, caller: &Caller, figure: fn(&Group) -> u64) -> u64 {
    let names = server.config.groups.iter().filter(|name| caller.covers(name.as_bytes()));
    names.filter_map(|name| server.node.group(name).ok()).map(|group| figure(&group)).sum()
}
