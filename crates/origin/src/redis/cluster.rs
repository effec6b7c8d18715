//! [`ClusterClients`]: sends commands to a Redis Cluster without ever repeating a write that may have arrived.
//!
//! The library repeats any command whose connection breaks, and a delayed duplicate could overwrite a newer write. So
//! writes have a client of their own, which repeats nothing.

use std::{sync::Arc, time::Duration};

use redis::{
    AsyncConnectionConfig, Client, Cmd, ConnectionAddr, ConnectionInfo, ErrorKind, RedisError, TlsCertificates,
    aio::MultiplexedConnection,
    cluster::{ClusterClient, ClusterClientBuilder},
    cluster_async::ClusterConnection,
};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, timeout},
    try_join,
};

use super::WAKE_TIME_MAX;

/// The connect timeout per cluster node, short enough to try a second node.
const NODE_CONNECT_TIME_MAX: Duration = Duration::from_secs(2);

/// The maximum retries of a command after a redirect, a broken connection or a missing primary. They take about 2 s in
/// total.
const RETRIES_MAX: u32 = 8;

/// The maximum backoff between retries of a read, in milliseconds.
const BACKOFF_MAX_MS: u64 = 500;

/// Each retry of a write waits this much longer than the one before.
const WRITE_BACKOFF_STEP: Duration = Duration::from_millis(70);

/// How often writes ping all primaries first. The library notices that a server has closed an idle connection only when
/// it sends on it, and a write would then have an unknown outcome.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// The interval after a ping that was not answered, so that a primary that hangs barely delays the others' writes.
const PING_INTERVAL_AFTER_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct ClusterClients {
    /// Any node, for its credentials and certificates.
    seed: Option<Arc<ConnectionInfo>>,
    reads: ClusterClient,
    writes: ClusterClient,
}

#[derive(Clone)]
pub(super) struct ClusterConnections {
    pub(super) reads: ClusterConnection,
    writes: ClusterConnection,
    seed: Option<Arc<ConnectionInfo>>,
    next_ping: Arc<Mutex<Instant>>,
}

impl ClusterClients {
    pub(super) fn new(seeds: &[ConnectionInfo], certificates: Option<&TlsCertificates>) -> Result<Self, RedisError> {
        let build = |retries| {
            let builder = ClusterClientBuilder::new(seeds.to_vec())
                .connection_timeout(NODE_CONNECT_TIME_MAX)
                .retries(retries)
                .max_retry_wait(BACKOFF_MAX_MS);
            match certificates {
                Some(certificates) => builder.certs(certificates.clone()).build(),
                None => builder.build(),
            }
        };
        Ok(Self { seed: seeds.first().cloned().map(Arc::new), reads: build(RETRIES_MAX)?, writes: build(0)? })
    }

    pub(super) async fn connect(&self) -> Result<ClusterConnections, RedisError> {
        let (reads, writes) = try_join!(self.reads.get_async_connection(), self.writes.get_async_connection())?;
        Ok(ClusterConnections { reads, writes, seed: self.seed.clone(), next_ping: Arc::new(Instant::now().into()) })
    }
}

impl ClusterConnections {
    /// Sends a write again only if its error proves that it was not applied. Such an error also makes the library
    /// look for the slot's new primary.
    pub(super) async fn write(mut self, command: &Cmd) -> Result<(), RedisError> {
        self.ping_if_due().await;
        for retry in 0..RETRIES_MAX {
            match self.write_following_ask(command).await {
                Err(error) if is_turned_away(&error) || was_not_sent(&error) => sleep(WRITE_BACKOFF_STEP * retry).await,
                result => return result,
            }
        }
        self.write_following_ask(command).await
    }

    async fn ping_if_due(&mut self) {
        let mut next_ping = self.next_ping.lock().await;
        if Instant::now() >= *next_ping {
            // This comes first, because the write may be cancelled during the ping.
            *next_ping = Instant::now() + PING_INTERVAL_AFTER_TIMEOUT;
            // An error makes the library reconnect, which is all that is needed.
            if timeout(WAKE_TIME_MAX, redis::cmd("PING").exec_async(&mut self.writes)).await.is_ok() {
                *next_ping = Instant::now() + PING_INTERVAL;
            }
        }
    }

    /// While a slot migrates, its primary sends the writes of some keys on to the next one. The library has no
    /// connection to that node if it is new.
    async fn write_following_ask(&mut self, command: &Cmd) -> Result<(), RedisError> {
        let Err(error) = command.exec_async(&mut self.writes).await else { return Ok(()) };
        let Some(target) = self.asked_node(&error) else { return Err(error) };
        let mut connection = connect_asking(target).await.map_err(|error| {
            RedisError::from((ErrorKind::ClusterConnectionNotFound, "the slot's next primary", error.to_string()))
        })?;
        command.exec_async(&mut connection).await
    }

    fn asked_node(&self, error: &RedisError) -> Option<ConnectionInfo> {
        let (asked, _slot) = error.redirect_node().filter(|_| error.code() == Some("ASK"))?;
        let ((name, number), seed) = (asked.rsplit_once(':')?, self.seed.as_deref()?);
        let mut address = seed.addr().clone();
        let (ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. }) = &mut address else {
            return None;
        };
        *port = number.parse().ok()?;
        // A missing name means that the nodes are reached under one.
        if !name.is_empty() {
            name.clone_into(host);
        }
        Some(seed.clone().set_addr(address))
    }
}

/// Opens a connection whose first command may name a key of a slot that the node is importing.
async fn connect_asking(node: ConnectionInfo) -> Result<MultiplexedConnection, RedisError> {
    // The write has its own timeout.
    let config = AsyncConnectionConfig::new().set_response_timeout(None);
    let config = config.set_connection_timeout(Some(NODE_CONNECT_TIME_MAX));
    let mut connection = Client::open(node)?.get_multiplexed_async_connection_with_config(&config).await?;
    redis::cmd("ASKING").exec_async(&mut connection).await?;
    Ok(connection)
}

fn is_turned_away(error: &RedisError) -> bool {
    matches!(error.code(), Some("MOVED" | "ASK" | "TRYAGAIN" | "CLUSTERDOWN" | "LOADING"))
}

pub(super) fn was_not_sent(error: &RedisError) -> bool {
    error.kind() == ErrorKind::ClusterConnectionNotFound || error.is_connection_refusal()
}
