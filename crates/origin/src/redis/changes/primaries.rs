//! Discovers the Redis primaries. Each reports only its own keys, so all of them must be tracked.

use std::collections::BTreeMap;

use futures_util::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use redis::{
    AsyncConnectionConfig, ConnectionAddr, ConnectionInfo, Value, aio::MultiplexedConnection, sentinel::SentinelClient,
};
use tokio::{net::lookup_host, time::timeout};

use super::tracker::{KeyTracker, RESPONSE_TIMEOUT, command_error, connect};
use crate::{describe_unreached, redis::servers::RedisServers};

/// Primary servers, keyed by address.
pub(super) type Primaries = BTreeMap<String, ConnectionInfo>;

pub(super) enum Discovery {
    Standalone(Box<ConnectionInfo>),
    Sentinels(tokio::sync::Mutex<Box<SentinelClient>>),
    Cluster {
        /// The nodes listed in the URL.
        seeds: Vec<ConnectionInfo>,
        /// The most recently discovered primaries, used as a fallback if no seed responds.
        last: Mutex<Primaries>,
    },
}

impl Discovery {
    pub(super) fn new(servers: RedisServers) -> Self {
        match servers {
            RedisServers::Standalone(client) => Self::Standalone(Box::new(client.get_connection_info().clone())),
            RedisServers::Sentinels { client, .. } => Self::Sentinels(client.into()),
            RedisServers::Cluster { seeds, .. } => Self::Cluster { seeds, last: Mutex::default() },
        }
    }

    /// Returns the current primaries. The result is never empty.
    pub(super) async fn find(&self) -> Result<Primaries, String> {
        match self {
            Self::Standalone(server) => Ok([by_address((**server).clone())].into()),
            Self::Sentinels(sentinels) => {
                let found = timeout(RESPONSE_TIMEOUT, async { sentinels.lock().await.async_get_client().await }).await;
                let found =
                    found.map_err(|_| "the Redis origin's Sentinels don't answer: check that they are running")?;
                let primary = found.map_err(|error| command_error("role", &error))?;
                Ok([by_address(primary.get_connection_info().clone())].into())
            }
            Self::Cluster { seeds, last } => {
                let others: Vec<_> = last.lock().values().cloned().collect();
                let found = match query_any_node(seeds).await {
                    Err(_) if !others.is_empty() => query_any_node(&others).await,
                    found => found,
                };
                found.inspect(|found| last.lock().clone_from(found))
            }
        }
    }

    /// Returns the addresses to which the name of a single server leads. Returns `None` for Sentinels, a cluster or a
    /// Unix socket.
    pub(super) async fn look_up_single_server(&self) -> Result<Option<String>, String> {
        let Self::Standalone(server) = self else { return Ok(None) };
        let (ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. }) = server.addr() else {
            return Ok(None);
        };
        let found = lookup_host((host.as_str(), *port)).await;
        let found = found.map_err(|error| format!("the Redis origin {}", describe_unreached(&error)))?;
        let mut addresses = Vec::from_iter(found.map(|address| address.to_string()));
        addresses.sort_unstable();
        Ok(Some(addresses.join(",")))
    }

    /// Rediscovers the primaries, using the given tracker's connection in a cluster. Returns `None` if there is no new
    /// information.
    pub(super) async fn refresh(&self, node: &KeyTracker) -> Result<Option<Primaries>, String> {
        match self {
            Self::Standalone(_) => Ok(None),
            // While the Sentinels are unreachable, loads keep using the same primary, and its tracker detects failures.
            Self::Sentinels(_) => Ok(self.find().await.ok()),
            Self::Cluster { last, .. } => {
                let found = slot_owners(&node.server, node.connection.clone()).await?;
                last.lock().clone_from(&found);
                Ok(Some(found))
            }
        }
    }
}

fn by_address(server: ConnectionInfo) -> (String, ConnectionInfo) {
    (server.addr().to_string(), server)
}

/// Queries the cluster nodes concurrently and returns the first success. If all fail, lists the distinct errors.
async fn query_any_node(nodes: &[ConnectionInfo]) -> Result<Primaries, String> {
    let mut responses: FuturesUnordered<_> = nodes.iter().map(query_node).collect();
    let mut reasons = Vec::new();
    while let Some(response) = responses.next().await {
        match response {
            Ok(found) => return Ok(found),
            Err(reason) if reasons.contains(&reason) => {}
            Err(reason) => reasons.push(reason),
        }
    }
    Err(reasons.join("; "))
}

async fn query_node(node: &ConnectionInfo) -> Result<Primaries, String> {
    slot_owners(node, connect(node, AsyncConnectionConfig::new()).await?).await
}

/// Returns the primaries that own slots, according to the given node.
async fn slot_owners(node: &ConnectionInfo, mut connection: MultiplexedConnection) -> Result<Primaries, String> {
    let ranges = redis::cmd("CLUSTER").arg("SLOTS").query_async::<Vec<Value>>(&mut connection).await;
    let ranges = ranges.map_err(|error| match error.code() {
        Some("ERR") => "the Redis origin rejected CLUSTER SLOTS: set cluster only for a Redis Cluster".to_owned(),
        _ => command_error("cluster|slots", &error),
    })?;
    let owners: Option<Primaries> = ranges.iter().map(|range| parse_slot_owner(node, range).map(by_address)).collect();
    let unusable = "the Redis origin reports no address for its slots: check that the cluster is set up";
    owners.filter(|owners| !owners.is_empty()).ok_or_else(|| unusable.to_owned())
}

/// Parses `[first slot, last slot, [host, port, …], replicas…]`. The result inherits the queried node's credentials and
/// certificates.
fn parse_slot_owner(node: &ConnectionInfo, range: &Value) -> Option<ConnectionInfo> {
    let [name, Value::Int(number), ..] = range.as_sequence()?.get(2)?.as_sequence()? else { return None };
    let mut address = node.addr().clone();
    let (ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. }) = &mut address else {
        return None;
    };
    *port = u16::try_from(*number).ok()?;
    match name {
        // The cluster is set to announce host names, and this node has none.
        Value::BulkString(name) if name == b"?" => return None,
        Value::BulkString(name) if !name.iter().all(u8::is_ascii_graphic) => return None,
        Value::BulkString(name) if !name.is_empty() => *host = String::from_utf8(name.clone()).ok()?,
        // A missing name means the same host as the queried node.
        _ => {}
    }
    Some(node.clone().set_addr(address))
}

#[cfg(test)]
mod tests {
    use larder_core::testing::fuzz::{assert_printable, cases};
    use redis::IntoConnectionInfo;

    use super::*;

    #[test]
    fn fuzz_slot_owners() {
        let node = "redis://seed:1".into_connection_info().unwrap();
        let range = |host: &str| format!("*3\r\n:0\r\n:99\r\n*2\r\n${}\r\n{host}\r\n:7000\r\n", host.len());
        for case in cases(&[range("primary.redis.test"), range("")], 2_000) {
            let range = redis::parse_redis_value(&case.bytes).ok();
            let address = range.and_then(|range| parse_slot_owner(&node, &range)).map(|owner| by_address(owner).0);
            let expected = ["primary.redis.test:7000", "seed:7000"][case.entry];
            assert!(address.as_deref() == Some(expected) || !case.is_intact, "{address:?}");
            address.into_iter().for_each(assert_printable);
        }
    }
}
