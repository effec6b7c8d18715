//! Finds the databases to scan, on one server or on all primaries of a Redis Cluster.
//!
//! It does not rely on `INFO`, which read-only users are rarely allowed to send.

use std::collections::{BTreeSet, HashMap};

use redis::{InfoDict, Value, from_redis_value_ref, pipe};

use super::{connection::ImportConnection, endpoint::RedisEndpoint, previous_release};
use crate::commands::Failure;

/// How many databases are tried. Redis has 16 by default, but a proxy may accept any number.
const DATABASES_MAX: i64 = 1024;

/// One database of one server.
pub(super) struct SourceDatabase {
    pub(super) server: RedisEndpoint,
    pub(super) number: i64,
    pub(super) keys: u64,
}

/// Returns the databases that have keys, among those that the source's URL covers.
pub(super) async fn databases(source: &RedisEndpoint, target_version: &str) -> Result<Vec<SourceDatabase>, Failure> {
    let connection = ImportConnection::open(source, 0).await?;
    // Addresses would not show whether the source and the target are nodes of the same cluster.
    if let Some(version) = connection.larder_version().await?
        && !previous_release::is_upgrade(&version, target_version)
    {
        return Err(Failure::usage(format!("{source} is a Larder node: name the Redis or Valkey server to copy from")));
    }
    let mut databases = Vec::new();
    let servers = primaries(&connection).await?;
    let reads_source = servers.iter().any(|server| server.address == source.address);
    for server in servers {
        databases.extend(databases_of(&server).await?);
    }
    databases.retain(|database| database.keys > 0);
    if reads_source {
        check_synced(&connection, databases.is_empty()).await?;
    }
    Ok(databases)
}

/// Fails for a replica that has yet to get its primary's keys.
async fn check_synced(connection: &ImportConnection, is_empty: bool) -> Result<(), Failure> {
    let is_unsynced = match connection.try_send::<(InfoDict,)>(pipe().cmd("INFO").arg("replication")).await? {
        Ok((info,)) => info.get::<i64>("master_link_down_since_seconds").is_some_and(|seconds| seconds < 0 || is_empty),
        Err(_) => is_empty && hello_field(connection, "role").await?.as_deref() == Some("replica"),
    };
    if is_unsynced {
        let source = &connection.endpoint;
        return Err(Failure::failed(format!("{source} is a replica that may never have synced: name its primary")));
    }
    Ok(())
}

/// Every user may send `HELLO`, but servers before Redis 6 lack it.
async fn hello_field(connection: &ImportConnection, name: &str) -> Result<Option<String>, Failure> {
    let hello = connection.try_send::<(HashMap<String, Value>,)>(pipe().cmd("HELLO").arg(2)).await?;
    Ok(hello.ok().and_then(|(fields,)| from_redis_value_ref(fields.get(name)?).ok()))
}

async fn primaries(connection: &ImportConnection) -> Result<Vec<RedisEndpoint>, Failure> {
    let source = &connection.endpoint;
    // If this is missing, only `CLUSTER SLOTS` shows the mode.
    let mode = hello_field(connection, "mode").await?;
    match mode.as_deref() {
        Some("standalone") => return Ok(vec![source.clone()]),
        Some("sentinel") => return Err(Failure::usage(format!("{source} is a Sentinel: name its primary instead"))),
        _ => {}
    }
    let ranges = match connection.try_send::<(Vec<Value>,)>(pipe().cmd("CLUSTER").arg("SLOTS")).await? {
        Ok((ranges,)) => ranges,
        Err(_) if mode.is_none() => return Ok(vec![source.clone()]),
        Err(reply) => return Err(connection.failure(&reply)),
    };
    let addresses: Option<BTreeSet<_>> = ranges.iter().map(primary_of).collect();
    let addresses = addresses.filter(|addresses| !addresses.is_empty());
    let addresses = addresses.ok_or_else(|| Failure::failed(format!("{source} does not list its cluster's nodes")))?;
    Ok(addresses.into_iter().map(|(host, port)| source.sibling(host, port)).collect())
}

/// Returns the host and the port of the primary in an element of `CLUSTER SLOTS`.
fn primary_of(range: &Value) -> Option<(Option<String>, u16)> {
    let [_first_slot, _last_slot, primary, ..] = range.as_sequence()? else { return None };
    let [host, port, ..] = primary.as_sequence()? else { return None };
    from_redis_value_ref(host).ok().zip(from_redis_value_ref(port).ok())
}

async fn databases_of(server: &RedisEndpoint) -> Result<Vec<SourceDatabase>, Failure> {
    let connection = ImportConnection::open(server, server.database.unwrap_or(0)).await?;
    let count_selected = async |number| {
        let (keys,) = connection.send(pipe().cmd("DBSIZE")).await?;
        Ok::<_, Failure>(SourceDatabase { server: server.clone(), number, keys })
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
            Err(reply) if reply.code == "ERR" => return Ok(databases),
            Err(reply) => return Err(unlisted(&reply.detail)),
        }
    }
    Err(unlisted(&format!("there are more than {DATABASES_MAX}")))
}
