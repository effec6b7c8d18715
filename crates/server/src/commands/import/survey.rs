//! Finds the databases to scan, on one server or on all primaries of a Redis Cluster.
//!
//! It does not rely on `INFO`, which read-only users are rarely allowed to send.

use std::collections::{BTreeSet, HashMap};

use redis::{InfoDict, Value, from_redis_value_ref, pipe};

use super::{connection::ImportConnection, endpoint::RedisEndpoint};
use crate::commands::Failure;

/// How many databases are tried. Redis has 16 by default, but a proxy may accept any number.
const DATABASES_MAX: i64 = 1024;

/// One database of one server.
pub(super) struct SourceDatabase {
    pub(super) server: RedisEndpoint,
    pub(super) number: i64,
    /// Set if only the keys of one group in a Larder node's `redis.prefixes` are meant, as in `users:`.
    pub(super) prefix: String,
    pub(super) keys: u64,
    pub(super) is_larder: bool,
}

pub(super) struct SourceSurvey {
    /// The databases that have keys, among those that the source's URL covers.
    pub(super) databases: Vec<SourceDatabase>,
    source: RedisEndpoint,
    /// Empty unless the source is a Redis Cluster.
    slots: BTreeSet<SlotRange>,
}

/// An element of `CLUSTER SLOTS`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SlotRange {
    first: u16,
    last: u16,
    /// The host and the port of the primary.
    primary: (Option<String>, u16),
}

impl SourceSurvey {
    /// `prefixes` is the argument of `--source-prefixes`.
    pub(super) async fn take(source: &RedisEndpoint, prefixes: Option<&str>) -> Result<Self, Failure> {
        let connection = ImportConnection::open(source, 0).await?;
        let is_larder = connection.is_larder().await?;
        let slots = slot_ranges(&connection).await?;
        let prefixed = match (is_larder, prefixes) {
            (false, None) => Vec::new(),
            (true, Some(prefixes)) if slots.is_empty() || source.database.is_some() => {
                prefixed_groups(&connection, prefixes).await?
            }
            (true, Some(_)) => {
                let advice = "name its redis.listen, or add /0 to the URL";
                return Err(Failure::usage(format!("{source} is a cluster port, which has only database 0: {advice}")));
            }
            (true, None) => {
                let advice =
                    "list its redis.prefixes in --source-prefixes, or pass '' if it has none, and use no --match";
                return Err(Failure::usage(format!("{source} is a Larder node: {advice}")));
            }
            (false, Some(_)) => {
                return Err(Failure::usage(format!("{source} is not a Larder node: leave out --source-prefixes")));
            }
        };
        let servers = if slots.is_empty() { vec![source.clone()] } else { primaries(source, &slots) };
        let mut databases = Vec::new();
        for server in &servers {
            databases.extend(databases_of(server, is_larder).await?);
        }
        databases.retain(|database| database.keys > 0);
        if servers.iter().any(|server| server.address == source.address) {
            check_synced(&connection, databases.is_empty()).await?;
        }
        databases.extend(prefixed);
        Ok(Self { databases, source: source.clone(), slots })
    }

    /// Fails if slots have moved since the survey, or are moving. A key may then have left a server before its scan,
    /// and reached another after that one's.
    pub(super) async fn check_not_resharded(&self) -> Result<(), Failure> {
        if self.slots.is_empty() {
            return Ok(());
        }
        let mut has_moved = slot_ranges(&ImportConnection::open(&self.source, 0).await?).await? != self.slots;
        for server in primaries(&self.source, &self.slots) {
            // A server lists only its own migrations, and only to a user that may ask.
            let connection = ImportConnection::open(&server, 0).await?;
            let nodes = connection.try_send::<(String,)>(pipe().cmd("CLUSTER").arg("NODES")).await?;
            has_moved |= nodes.is_ok_and(|(nodes,)| nodes.contains("->-"));
        }
        if has_moved {
            let problem = "has moved slots during the import, so keys may be missing";
            return Err(Failure::failed(format!("{} {problem}: import again once it has finished", self.source)));
        }
        Ok(())
    }
}

/// A scan of a Larder node's databases lists no key of these groups.
async fn prefixed_groups(connection: &ImportConnection, names: &str) -> Result<Vec<SourceDatabase>, Failure> {
    let source = &connection.endpoint;
    let mut groups = Vec::new();
    for name in names.split(',').map(str::trim).filter(|name| !name.is_empty()) {
        let reply = connection.try_send::<()>(pipe().cmd("LARDER.SYNC").arg(name)).await?;
        if reply.is_err_and(|reply| reply.detail.starts_with("no such group")) {
            return Err(Failure::usage(format!("{source} has no prefix {name:?}: correct --source-prefixes")));
        }
        groups.push(SourceDatabase {
            server: source.clone(),
            number: source.database.unwrap_or(0),
            prefix: format!("{name}:"),
            keys: 0,
            is_larder: true,
        });
    }
    Ok(groups)
}

/// Fails for a replica that has yet to get its primary's keys, or that no longer gets new ones.
async fn check_synced(connection: &ImportConnection, is_empty: bool) -> Result<(), Failure> {
    let is_unsynced = match connection.try_send::<(InfoDict,)>(pipe().cmd("INFO").arg("replication")).await? {
        Ok((info,)) => info.get::<String>("master_link_status").as_deref() == Some("down"),
        Err(_) => is_empty && hello_field(connection, "role").await?.as_deref() == Some("replica"),
    };
    if is_unsynced {
        return Err(Failure::failed(format!(
            "{} is a replica that may lack keys: name its primary, or if that is gone, run REPLICAOF NO ONE here",
            connection.endpoint
        )));
    }
    Ok(())
}

/// Every user may send `HELLO`, but servers before Redis 6 lack it.
async fn hello_field(connection: &ImportConnection, name: &str) -> Result<Option<String>, Failure> {
    let hello = connection.try_send::<(HashMap<String, Value>,)>(pipe().cmd("HELLO").arg(2)).await?;
    Ok(hello.ok().and_then(|(fields,)| from_redis_value_ref(fields.get(name)?).ok()))
}

/// Returns no ranges for a single server.
async fn slot_ranges(connection: &ImportConnection) -> Result<BTreeSet<SlotRange>, Failure> {
    let source = &connection.endpoint;
    // If this is missing, only `CLUSTER SLOTS` shows the mode.
    let mode = hello_field(connection, "mode").await?;
    match mode.as_deref() {
        Some("standalone") => return Ok(BTreeSet::new()),
        Some("sentinel") => return Err(Failure::usage(format!("{source} is a Sentinel: name its primary instead"))),
        _ => {}
    }
    let ranges = match connection.try_send::<(Vec<Value>,)>(pipe().cmd("CLUSTER").arg("SLOTS")).await? {
        Ok((ranges,)) => ranges,
        Err(_) if mode.is_none() => return Ok(BTreeSet::new()),
        Err(reply) => return Err(connection.failure(&reply)),
    };
    let ranges: Option<BTreeSet<_>> = ranges.iter().map(parse_range).collect();
    let ranges = ranges.filter(|ranges| !ranges.is_empty());
    ranges.ok_or_else(|| Failure::failed(format!("{source} does not list its cluster's nodes")))
}

fn parse_range(range: &Value) -> Option<SlotRange> {
    let [first, last, primary, ..] = range.as_sequence()? else { return None };
    let [host, port, ..] = primary.as_sequence()? else { return None };
    Some(SlotRange {
        first: from_redis_value_ref(first).ok()?,
        last: from_redis_value_ref(last).ok()?,
        primary: (from_redis_value_ref(host).ok()?, from_redis_value_ref(port).ok()?),
    })
}

fn primaries(source: &RedisEndpoint, slots: &BTreeSet<SlotRange>) -> Vec<RedisEndpoint> {
    let addresses = BTreeSet::from_iter(slots.iter().map(|range| range.primary.clone()));
    addresses.into_iter().map(|(host, port)| source.sibling(host, port)).collect()
}

async fn databases_of(server: &RedisEndpoint, is_larder: bool) -> Result<Vec<SourceDatabase>, Failure> {
    let connection = ImportConnection::open(server, server.database.unwrap_or(0)).await?;
    let count_selected = async |number| {
        let (keys,) = connection.send(pipe().cmd("DBSIZE")).await?;
        Ok::<_, Failure>(SourceDatabase { server: server.clone(), number, prefix: String::new(), keys, is_larder })
    };
    if let Some(number) = server.database {
        return Ok(vec![count_selected(number).await?]);
    }
    let unlisted = |reason: &str| {
        Failure::failed(format!("can't list the databases of {server} ({reason}): name one, as in redis://HOST/0"))
    };
    let mut databases = Vec::new();
    for number in 0..DATABASES_MAX {
        databases.push(count_selected(number).await?);
        match connection.try_send(pipe().cmd("SELECT").arg(number + 1)).await? {
            Ok(()) => {}
            Err(reply) if reply.code == "ERR" && !has_databases_after(&connection, number).await? => {
                return Ok(databases);
            }
            Err(reply) => return Err(unlisted(&reply.detail)),
        }
    }
    Err(unlisted(&format!("there are more than {DATABASES_MAX}")))
}

/// A server may refuse `SELECT` although it has more databases, for example because the command is renamed.
async fn has_databases_after(connection: &ImportConnection, last: i64) -> Result<bool, Failure> {
    let info = connection.try_send::<(InfoDict,)>(pipe().cmd("INFO").arg("keyspace")).await?;
    let number_of = |field: &String| field.strip_prefix("db")?.parse::<i64>().ok();
    Ok(info.is_ok_and(|(info,)| info.keys().filter_map(number_of).any(|number| number > last)))
}
