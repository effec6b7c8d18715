//! [`RedisServer`] accepts connections, and holds what they share.

use std::{
    fmt,
    future::pending,
    io,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::{FutureExt, TryFutureExt, future::BoxFuture};
use larder_core::{Group, Member, MemberState, Node, stats::Striped};
use larder_peer::{
    RedisStats,
    accept::{Accept, AcceptedConnection, OpenConnections, accept_until},
    security::{Port, RemoteEnd, Security},
};
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    sync::Semaphore,
    time::{Instant, timeout_at},
};

use crate::{
    clients::ClientList,
    cluster::{AnnouncedAddress, PortMode, RouteFinder},
    commands::COMMANDS,
    connection::Connection,
    cut_off::{CUT_OFF_REPLY, CutOff},
    database::Databases,
    editor::CommandEditor,
    key::KeyContext,
    pubsub::{CutCause, Relay},
    script::Scripts,
    session::{Login, SplitTransactions},
    timing::CommandTimes,
    transit::Transit,
    wire::Result,
};

/// The version of Redis whose commands these are. Rails, for one, sends `EXPIRE … NX` only from 7.0.
pub(crate) const REDIS_VERSION: &str = "7.0.0";
pub(crate) const REDIS_VERSION_NUMBER: u32 = 0x07_00_00;

/// How many connections beyond the limit are accepted only to tell their clients so.
const OVERFLOW_CONNECTIONS_MAX: usize = 64;

/// How long the connections of a node without a quorum have to send their last replies. It exceeds the second for which
/// a busy connection goes on reading. New connections wait meanwhile.
const CUT_OFF_DRAIN_TIME: Duration = Duration::from_secs(2);

/// The time that a stopping node keeps for telling its peers that it has published its last message.
const FAREWELL_TIME: Duration = Duration::from_millis(250);

/// Idle connections stay open, so after this time the system checks that their clients still exist.
const KEEPALIVE_TIME: Duration = Duration::from_secs(300);

/// What any connection may buffer. More needs a token, and counts toward [`RedisConfig::buffered_bytes_max`].
pub(crate) const FREE_LEN_MAX: usize = 64 << 10;

/// How many scripts that list keys run at once. Each has a thread and an interpreter, and the others wait.
const SWEEPS_MAX: usize = 4;

/// How often a node says that its clients hold too much.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The groups that Redis clients reach.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RedisConfig {
    /// The group of each database, by its number. The default is one, `default`.
    pub groups: Vec<String>,
    /// The number of databases, if there are to be more than `groups`. The further ones keep their keys in the last
    /// group, under a prefix such as `~db~5:`. That group must have no origin.
    pub databases: usize,
    /// Groups that every database reaches by a prefix: with `users`, the name `users:42` is that group's key `42`.
    pub prefixes: Vec<String>,
    /// The maximum number of connections to a listener. The default is 10,000.
    pub connections_max: usize,
    /// The limit for the requests, transactions and unread replies of all connections, including what large requests
    /// take on their way to other nodes. The default is 1 GiB.
    pub buffered_bytes_max: usize,
}

impl Default for RedisConfig {
    fn default() -> Self {
        Self {
            groups: vec!["default".into()],
            databases: 0,
            prefixes: Vec::new(),
            connections_max: 10_000,
            buffered_bytes_max: 1 << 30,
        }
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
        let context = Arc::new(KeyContext::new(&node));
        let databases = Arc::new(Databases::new(&config));
        node.add_editor(Arc::new(CommandEditor { context: context.clone(), databases: databases.clone() }));
        node.add_editor(scripts.clone());
        let routes = Arc::new(RouteFinder::default());
        node.add_editor(routes.clone());
        let relay = Arc::new(Relay::new(&node, context.channels.clone()));
        node.add_editor(relay.clone());
        let counters =
            Counters { commands: COMMANDS.iter().map(|_| Striped::default()).collect(), ..Counters::default() };
        let sweeps = Arc::new(Semaphore::new(SWEEPS_MAX));
        let (started_at, warned_at) = (Instant::now(), Mutex::default());
        Self(Arc::new(Shared {
            node,
            transit: Transit::new(config.buffered_bytes_max),
            config,
            databases,
            scripts,
            routes,
            relay,
            context,
            sweeps,
            counters,
            times: CommandTimes::new(),
            clients: ClientList::default(),
            started_at,
            warned_at,
        }))
    }

    /// Serves connections until `shutdown` completes. They then have until the time that it returns to finish their
    /// commands. Returns how many didn't.
    ///
    /// A node that has lacked its quorum for three seconds closes its connections, and refuses new ones until the quorum
    /// is back.
    pub async fn serve(
        &self,
        listener: impl Accept<Io = TcpStream>,
        security: Security,
        shutdown: impl Future<Output = Instant>,
    ) -> usize {
        self.serve_port(PortMode::Standalone, listener, security, shutdown).await
    }

    async fn serve_port(
        &self,
        mode: PortMode,
        listener: impl Accept<Io = TcpStream>,
        security: Security,
        shutdown: impl Future<Output = Instant>,
    ) -> usize {
        self.0.relay.open_port();
        let fetch_scripts = self.0.fetch_scripts().then(|()| pending());
        let (connections, deadline) = tokio::select! {
            accepted = self.accept_clients(mode, listener, security, shutdown) => accepted,
            never = fetch_scripts => never,
        };
        let farewell_time = FAREWELL_TIME.min(deadline.saturating_duration_since(Instant::now()) / 10);
        let drained = connections.drain_until(deadline - farewell_time);
        let Some(group) = self.0.messaging_group() else { return drained.await };
        let unfinished = tokio::select! {
            unfinished = drained => unfinished,
            never = self.0.relay.keep_in_touch(&group) => match never {},
        };
        // Without this node's last bulletin, the others disconnect their subscribers.
        let _in_time = timeout_at(deadline, self.0.relay.close_port(&group)).await;
        unfinished
    }

    /// Replaces [`RedisConfig::prefixes`], also for open connections.
    #[doc(hidden)]
    pub fn set_prefixes(&self, groups: &[String]) {
        self.0.databases.prefixed_groups.replace(groups);
    }

    /// Returns whether `group` is a database or has a prefix.
    #[doc(hidden)]
    #[must_use]
    pub fn serves(&self, group: &str) -> bool {
        self.0.served_groups().any(|name| name == group)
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
        stats.redirects = counters.redirects.sum();
        counters.splits.report(&mut stats);
        let channels = &self.0.context.channels;
        stats.subscribers = channels.subscriber_count() as u64;
        stats.messages_published = counters.published.sum();
        stats.subscribers_too_slow = channels.cut_count(CutCause::TooSlow);
        stats.subscribers_cut_off = channels.cut_count(CutCause::MissedMessage);
        stats.wrong_passwords = counters.wrong_passwords.load(Ordering::Relaxed);
        stats.durations = self.0.times.durations.snapshot();
        stats.slow_commands = self.0.times.slow_commands();
        stats.buffered_bytes = counters.buffered_len.load(Ordering::Relaxed) as u64;
        for (name, count, is_recent) in self.0.context.unsupported.counts() {
            stats.recently_unsupported.extend(is_recent.then(|| name.clone()));
            stats.unsupported.push((name, count));
        }
        stats
    }

    /// Accepts connections until `shutdown` completes, and drains them whenever the node is cut off.
    async fn accept_clients(
        &self,
        mode: PortMode,
        mut listener: impl Accept<Io = TcpStream>,
        security: Security,
        shutdown: impl Future<Output = Instant>,
    ) -> (OpenConnections, Instant) {
        let accepted_max = self.0.config.connections_max.saturating_add(OVERFLOW_CONNECTIONS_MAX);
        let cut_off = CutOff::new(&self.0.node);
        let mut shutdown = pin!(shutdown);
        loop {
            let serve =
                |accepted| self.clone().serve_connection(mode, accepted, security.clone(), cut_off.is_in_effect());
            let end = async {
                tokio::select! {
                    biased;
                    deadline = &mut shutdown => Ok(deadline),
                    cause = cut_off.wait_for_next() => Err(cause),
                }
            };
            let (connections, end) = accept_until(KeptOpen(&mut listener), accepted_max, end, serve).await;
            match end {
                Ok(deadline) => return (connections, deadline),
                Err(error) => tracing::warn!(%error, "closing all Redis connections until the node has a quorum"),
            }
            connections.drain_until(Instant::now() + CUT_OFF_DRAIN_TIME).await;
        }
    }

    /// Boxed, so that the commands are compiled in this crate and not in the caller's.
    fn serve_connection(
        self,
        mode: PortMode,
        accepted: AcceptedConnection<TcpStream>,
        security: Security,
        is_cut_off: bool,
    ) -> BoxFuture<'static, ()> {
        let AcceptedConnection { io, already_open, mut draining, .. } = accepted;
        let served = async move {
            SockRef::from(&io).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_TIME))?;
            let secured = tokio::select! {
                biased;
                secured = security.accept(io, Port::Redis) => secured,
                () = &mut draining => None,
            };
            let Some((socket, remote)) = secured else { return Ok(()) };
            let mut connection = Connection::new(&self.0, mode, socket, Login::new(security, remote));
            if is_cut_off {
                return connection.refuse(CUT_OFF_REPLY.into()).await;
            }
            if already_open >= self.0.config.connections_max {
                self.0.counters.refused.fetch_add(1, Ordering::Relaxed);
                return connection.refuse("ERR max number of clients reached".into()).await;
            }
            connection.serve(draining).await
        };
        Box::pin(served.unwrap_or_else(|error| tracing::debug!(%error, "a Redis connection ended early")))
    }
}

/// A listener that stays open when its accept loop ends.
struct KeptOpen<'l, A>(&'l mut A);

impl<A: Accept> Accept for KeptOpen<'_, A> {
    type Io = A::Io;

    fn accept(&mut self) -> impl Future<Output = io::Result<Self::Io>> + Send {
        self.0.accept()
    }
}

#[doc(hidden)]
impl RedisServer {
    /// Like [`RedisServer::serve`], but speaks Redis Cluster's protocol for database 0, whose group must have Redis's slots.
    /// All nodes tell their clients to reach this one at `address`.
    pub async fn serve_cluster_clients(
        &self,
        listener: impl Accept<Io = TcpStream>,
        address: AnnouncedAddress,
        security: Security,
        shutdown: impl Future<Output = Instant>,
    ) -> usize {
        RouteFinder::announce(&self.0, address);
        self.serve_port(PortMode::Cluster, listener, security, shutdown).await
    }

    /// Serves one connection that is no socket, without authentication.
    pub fn serve_stream(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> BoxFuture<'static, io::Result<()>> {
        let (server, login) = (self.clone(), Login::new(Security::default(), RemoteEnd::default()));
        Box::pin(async move { Connection::new(&server.0, PortMode::Standalone, stream, login).serve(pending()).await })
    }
}

impl fmt::Debug for RedisServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RedisServer").field(&self.0.config).finish()
    }
}

pub(crate) struct Shared {
    pub(crate) node: Node,
    /// Its `prefixes` are those of the start, and `databases` has the current ones.
    pub(crate) config: RedisConfig,
    pub(crate) databases: Arc<Databases>,
    pub(crate) scripts: Arc<Scripts>,
    pub(crate) routes: Arc<RouteFinder>,
    pub(crate) relay: Arc<Relay>,
    pub(crate) context: Arc<KeyContext>,
    pub(crate) sweeps: Arc<Semaphore>,
    pub(crate) counters: Counters,
    pub(crate) transit: Transit,
    pub(crate) times: CommandTimes,
    pub(crate) clients: ClientList,
    pub(crate) started_at: Instant,
    warned_at: Mutex<Option<Instant>>,
}

#[derive(Default)]
pub(crate) struct Counters {
    pub(crate) accepted: AtomicU64,
    pub(crate) refused: AtomicU64,
    pub(crate) connections: AtomicU64,
    /// How many of those are to the cluster port.
    pub(crate) cluster_connections: AtomicU64,
    /// In the order of [`COMMANDS`].
    pub(crate) commands: Vec<Striped>,
    pub(crate) errors: Striped,
    pub(crate) redirects: Striped,
    pub(crate) published: Striped,
    pub(crate) splits: SplitTransactions,
    pub(crate) wrong_passwords: AtomicU64,
    pub(crate) buffered_len: AtomicUsize,
}

impl Shared {
    /// Fails if the connections hold more than they may.
    pub(crate) fn check_buffers(&self) -> Result<()> {
        let (held, limit) = (self.counters.buffered_len.load(Ordering::Relaxed), self.config.buffered_bytes_max);
        if held <= limit {
            return Ok(());
        }
        let mut warned_at = self.warned_at.lock();
        if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *warned_at = Some(Instant::now());
            tracing::warn!(
                held,
                limit,
                "refusing Redis clients: their requests and unread replies take too much memory"
            );
        }
        Err("ERR overloaded: this node buffers too much for its clients: send less at once".into())
    }

    pub(crate) fn fetch_scripts(&self) -> BoxFuture<'_, ()> {
        self.scripts.fetch_all(|| self.messaging_group()).boxed()
    }

    /// Returns the group through which nodes exchange scripts and messages.
    pub(crate) fn messaging_group(&self) -> Option<Group> {
        self.served_groups().filter_map(|name| self.node.group(name).ok()).find(|group| !group.has_origin())
    }

    pub(crate) fn served_groups(&self) -> impl Iterator<Item = &String> {
        self.config.groups.iter().chain(self.databases.prefixed_groups.names())
    }

    /// Returns whether this node drains, and others own its slots.
    pub(crate) fn is_leaving(&self) -> bool {
        let view = self.node.view();
        let is_draining = |index: usize| view.members()[index].state == MemberState::Draining;
        !view.is_serving()
            && view.members().position(self.node.name()).is_some_and(is_draining)
            && view.members().iter().any(Member::takes_keys)
    }

    pub(crate) fn first_database(&self) -> Result<Group> {
        Ok(self.node.group(&self.databases.get(0)?.group)?)
    }

    pub(crate) fn wall_ms(&self) -> i64 {
        self.node.clock().wall_ms().cast_signed()
    }
}
