//! [`RedisServer`] accepts connections, and holds what they share.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::{TryFutureExt, future::BoxFuture};
use larder_core::{Group, Node, stats::Striped};
use larder_peer::{
    RedisStats,
    accept::{Accept, AcceptedConnection, accept_until},
    security::{Port, Security},
};
use socket2::{SockRef, TcpKeepalive};
use tokio::{net::TcpStream, time::Instant};

use crate::{
    commands::COMMANDS, connection::Connection, editor::CommandEditor, script::Scripts, session::Login, wire::Result,
};

/// How many connections beyond the limit are accepted only to tell their clients so.
const OVERFLOW_CONNECTIONS_MAX: usize = 64;

/// Idle connections stay open, so after this time the system checks that their clients still exist.
const KEEPALIVE_TIME: Duration = Duration::from_secs(300);

/// The groups that Redis clients reach.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RedisConfig {
    /// The group of each database, by its number. The default is one, `default`.
    pub groups: Vec<String>,
    /// Groups that every database reaches by a prefix: with `users`, the name `users:42` is that group's key `42`.
    pub prefixes: Vec<String>,
    /// The maximum number of connections to a listener. The default is 10,000.
    pub connections_max: usize,
}

impl Default for RedisConfig {
    fn default() -> Self {
        Self { groups: vec!["default".into()], prefixes: Vec::new(), connections_max: 10_000 }
    }
}

/// Serves a node's groups to Redis clients. Cheap to clone.
///
/// ```no_run
/// # async fn run(node: larder_core::Node) -> std::io::Result<()> {
/// use larder_redis::{RedisConfig, RedisServer};
///
/// let mut config = RedisConfig::default();
/// config.groups = vec!["sessions".into()];
/// let listener = tokio::net::TcpListener::bind("127.0.0.1:6379").await?;
/// RedisServer::new(node, config).serve(listener, Default::default(), std::future::pending()).await;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct RedisServer(pub(crate) Arc<Shared>);

impl RedisServer {
    /// Creates a server, and enables `node` to run the commands that its peers receive for its keys. So call this on
    /// every node, even on one that has no Redis port. The groups may be opened later.
    #[must_use]
    pub fn new(node: Node, config: RedisConfig) -> Self {
        let scripts = Arc::new(Scripts::default());
        node.add_editor(Arc::new(CommandEditor));
        node.add_editor(scripts.clone());
        let counters =
            Counters { commands: COMMANDS.iter().map(|_| Striped::default()).collect(), ..Counters::default() };
        Self(Arc::new(Shared { node, config, scripts, counters }))
    }

    /// Serves connections until `shutdown` completes. They then have until the time that it returns to finish their
    /// commands. Returns how many didn't.
    pub async fn serve(
        &self,
        listener: impl Accept<Io = TcpStream>,
        security: Security,
        shutdown: impl Future<Output = Instant>,
    ) -> usize {
        let accepted_max = self.0.config.connections_max.saturating_add(OVERFLOW_CONNECTIONS_MAX);
        let serve = |accepted| self.clone().serve_connection(accepted, security.clone());
        let (connections, deadline) = accept_until(listener, accepted_max, shutdown, serve).await;
        connections.drain_until(deadline).await
    }

    /// Returns the current counters.
    #[must_use]
    pub fn stats(&self) -> RedisStats {
        let counters = &self.0.counters;
        let commands = COMMANDS.iter().zip(&counters.commands).map(|(command, count)| (command.name, count.sum()));
        let mut stats = RedisStats::default();
        stats.connections = counters.connections.load(Ordering::Relaxed);
        stats.connections_refused = counters.refused.load(Ordering::Relaxed);
        stats.commands = commands.filter(|(_, count)| *count > 0).collect();
        stats.errors = counters.errors.sum();
        stats.buffered_bytes = counters.buffered_len.load(Ordering::Relaxed) as u64;
        stats
    }

    /// Boxed, so that the commands are compiled in this crate and not in the caller's.
    fn serve_connection(self, accepted: AcceptedConnection<TcpStream>, security: Security) -> BoxFuture<'static, ()> {
        let AcceptedConnection { io, already_open, mut draining, .. } = accepted;
        let served = async move {
            SockRef::from(&io).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_TIME))?;
            let secured = tokio::select! {
                biased;
                secured = security.accept(io, Port::Redis) => secured,
                () = &mut draining => None,
            };
            let Some((socket, remote)) = secured else { return Ok(()) };
            let mut connection = Connection::new(&self.0, socket, Login::new(security, remote));
            if already_open >= self.0.config.connections_max {
                self.0.counters.refused.fetch_add(1, Ordering::Relaxed);
                return connection.refuse("ERR max number of clients reached".into()).await;
            }
            connection.serve(draining).await
        };
        Box::pin(served.unwrap_or_else(|error| tracing::debug!(%error, "a Redis connection ended early")))
    }
}

impl fmt::Debug for RedisServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RedisServer").field(&self.0.config).finish()
    }
}

pub(crate) struct Shared {
    pub(crate) node: Node,
    pub(crate) config: RedisConfig,
    pub(crate) scripts: Arc<Scripts>,
    pub(crate) counters: Counters,
}

#[derive(Default)]
pub(crate) struct Counters {
    pub(crate) accepted: AtomicU64,
    refused: AtomicU64,
    pub(crate) connections: AtomicU64,
    /// In the order of [`COMMANDS`].
    pub(crate) commands: Vec<Striped>,
    pub(crate) errors: Striped,
    pub(crate) buffered_len: AtomicUsize,
}

impl Shared {
    /// Returns the name of a database's group.
    #[inline]
    pub(crate) fn database(&self, db: usize) -> Result<&str> {
        Ok(self.config.groups.get(db).ok_or("ERR DB index is out of range")?)
    }

    /// Returns the group and the key that `name` stands for.
    #[inline]
    pub(crate) fn locate<'a>(&self, db: usize, name: &'a [u8]) -> Result<(&str, &'a [u8])> {
        for group in &self.config.prefixes {
            if let Some([b':', key @ ..]) = name.strip_prefix(group.as_bytes()) {
                return Ok((group, key));
            }
        }
        Ok((self.database(db)?, name))
    }

    /// Returns the group through which nodes exchange scripts.
    pub(crate) fn script_group(&self) -> Option<Group> {
        let names = self.config.groups.iter().chain(&self.config.prefixes);
        names.filter_map(|name| self.node.group(name).ok()).find(|group| !group.has_origin())
    }

    pub(crate) fn wall_ms(&self) -> i64 {
        self.node.clock().wall_ms().cast_signed()
    }
}
