//! Membership by gossip, which needs no external service.
//!
//! The chitchat crate spreads each node's metadata and heartbeat counter (Scuttlebutt reconciliation, van Renesse et
//! al. 2008). This module adds failure detection and name conflict resolution (`roster.rs`), the metadata format
//! (`metadata.rs`), and authenticated encryption with the cluster key (`cipher.rs`).
//!
//! Every datagram lists every member, which limits clusters to a few hundred nodes. There is no consensus: during a
//! partition, each side continues with the members it can reach.

use std::{
    fmt,
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use chitchat::{ChitchatHandle, spawn_chitchat};
use futures_util::future::BoxFuture;
use larder_core::{Clock, Error, ErrorKind, Excerpt, Member, MemberState, Members, Membership};
use parking_lot::Mutex;
use tokio::{
    net::UdpSocket,
    sync::{Notify, watch},
    task::JoinSet,
    time::{Instant, sleep, timeout, timeout_at},
};

use self::{
    chitchat_config::chitchat_config,
    cipher::DatagramCipher,
    cluster_name::ClusterHash,
    metadata::GossipId,
    roster::{NameStatus, Roster},
    rounds::{observe, watch_roster},
    saved_peers::SavedPeers,
    seeds::{contact_seeds, load_saved_peers, save_peers_on_change},
    socket::{EncryptedUdp, SendFilter, SocketCounters},
    thread::GossipThread,
};

mod address;
mod chitchat_config;
mod cipher;
mod cluster_name;
#[cfg(test)]
mod fuzz;
mod keys;
mod metadata;
mod replay_window;
mod roster;
mod rounds;
mod saved_peers;
mod screen;
mod seeds;
mod socket;
#[cfg(test)]
mod tests;
mod thread;

pub use address::best_address;
pub use keys::{GossipKeys, KEY_LEN, KEYS_MAX};
pub use roster::{TIMEOUT_DEFAULT, TIMEOUT_MAX, TIMEOUT_MIN};

/// How often each node exchanges state with three peers.
const GOSSIP_INTERVAL: Duration = Duration::from_millis(250);

/// How long a dead node is remembered. Peers gossip about it for half of that time, so that after a partition they can
/// find it again without seeds. Each remembered node makes every datagram longer.
const DEAD_NODE_RETENTION: Duration = Duration::from_secs(600);

/// How long a joining node waits for a seed to respond before it continues alone.
const CONTACT_TIME_MAX: Duration = Duration::from_secs(2);

/// How long a joining node waits to learn which of the gossiped nodes are alive and are joining too. This takes one or
/// two rounds, unless a member has just crashed.
const SETTLE_TIME_MAX: Duration = Duration::from_secs(1);

/// How much longer than the timeout a starting node waits to learn whether another live node has its name. If the name
/// belongs to this node's own crashed process, this is long enough to declare that process dead.
const NAME_CHECK_MARGIN: Duration = Duration::from_secs(2);

/// The number of peers contacted in an on-demand exchange.
const EXCHANGE_FANOUT: usize = 3;

/// The timeout of an on-demand exchange. Shorter than the time limit for a membership refresh.
const EXCHANGE_TIME_MAX: Duration = Duration::from_millis(200);

/// How many times a leaving node notifies [`EXCHANGE_FANOUT`] peers, because datagrams may be lost.
const LEAVE_ROUNDS: usize = 3;

/// The chitchat cluster ID. It is constant, so that named nodes can join unnamed ones (`cluster_name.rs`).
const CLUSTER_ID: &str = "larder";

/// Configuration for [`Gossip`] membership.
///
/// ```
/// use std::sync::Arc;
/// use larder_cluster::gossip::GossipConfig;
/// use larder_core::Member;
/// # use larder_core::testing::clock::TokioClock;
///
/// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
/// # let clock = Arc::new(TokioClock::new());
/// let config = GossipConfig {
///     advertise: "10.0.0.1:5275".parse().unwrap(),
///     seeds: vec!["10.0.0.2:5275".into(), "seed.example:5275".into()],
///     key: Some([42; 32]),
///     ..GossipConfig::new(Member::new("a", "10.0.0.1:5274"), clock)
/// };
/// assert_eq!(config.seeds.len(), 2);
/// # });
/// ```
#[derive(Clone)]
pub struct GossipConfig {
    /// This node, with its actual incarnation. The state is ignored; publish it with `announce`.
    pub me: Member,
    /// The address at which peers reach this node's gossip socket. Port 0 means the socket's bound port.
    pub advertise: SocketAddr,
    /// The gossip addresses (`host:port`) of some cluster members, which may include this node. Host names are resolved
    /// on every use.
    pub seeds: Vec<String>,
    /// The cluster's shared secret. Without it, any host that can reach the socket can read and forge gossip. For
    /// several keys, or keys that change, use [`Gossip::start_with_keys`].
    pub key: Option<[u8; KEY_LEN]>,
    /// Provides the timestamps of datagrams and this node's start time.
    pub clock: Arc<dyn Clock>,
    /// Seeds the random choice of peers and seed nodes. chitchat has its own source of randomness.
    pub seed: u64,
}

impl GossipConfig {
    /// Creates a configuration for loopback, with no seeds and no key.
    pub fn new(me: Member, clock: Arc<dyn Clock>) -> Self {
        let advertise = SocketAddr::from(([127, 0, 0, 1], 0));
        Self { me, advertise, seeds: Vec::new(), key: None, clock, seed: 0 }
    }
}

/// Traffic statistics of a node's gossip socket.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct GossipTraffic {
    /// Datagrams sent.
    pub sent: u64,
    /// Bytes sent, excluding UDP and IP headers.
    pub sent_bytes: u64,
    /// Datagrams received, including rejected ones.
    pub received: u64,
    /// Bytes received, excluding UDP and IP headers.
    pub received_bytes: u64,
    /// The size of the largest datagram sent, in bytes.
    pub longest: u64,
    /// Datagrams rejected for failed authentication, another cluster name, a bad timestamp, a replay or a malformed
    /// message.
    pub refused: u64,
}

/// Membership by gossip. A node is listed once it has [announced](Membership::announce) its state. If it is dropped
/// without leaving, peers remove it when its heartbeats stop.
///
/// ```
/// use std::sync::Arc;
/// use larder_cluster::gossip::{Gossip, GossipConfig};
/// use larder_core::{Member, MemberState, Membership};
/// # use larder_core::testing::clock::TokioClock;
/// use tokio::net::UdpSocket;
///
/// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
/// # let clock = Arc::new(TokioClock::new());
/// let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
/// let gossip = Gossip::start(GossipConfig::new(Member::new("a", "127.0.0.1:5274"), clock), socket).await?;
/// gossip.announce(MemberState::Serving).await?;
/// assert_eq!(gossip.members().borrow().len(), 1);
/// gossip.leave().await;
/// # Ok::<(), larder_core::Error>(()) }).unwrap();
/// ```
pub struct Gossip {
    shared: Arc<GossipState>,
    /// Aborted when the membership is dropped.
    tasks: JoinSet<()>,
    /// The dedicated gossip thread, or `None` if gossip runs on the caller's runtime.
    thread: Option<GossipThread>,
}

struct GossipState {
    me: Member,
    id: GossipId,
    cluster: ClusterHash,
    handle: ChitchatHandle,
    has_seeds: bool,
    counters: Arc<SocketCounters>,
    roster: Mutex<(Roster, Instant)>,
    /// Notified when the roster should be updated before the next round.
    changed: Arc<Notify>,
    members: watch::Sender<Members>,
    /// Whether initial peer discovery has finished. The lock also serializes taking and giving up the node's name.
    has_joined: tokio::sync::Mutex<bool>,
    /// Set when another node takes over this node's name. This node then cannot rejoin until it restarts.
    lost_name: OnceLock<Error>,
    clock: Arc<dyn Clock>,
    rng: Mutex<fastrand::Rng>,
}

impl Gossip {
    /// Starts gossiping on `socket`.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Invalid`] if this node's metadata is too long or the system's random number generator
    /// fails.
    pub async fn start(config: GossipConfig, socket: UdpSocket) -> Result<Self, Error> {
        let keys = GossipKeys::single(config.key);
        Self::spawn(config, socket, keys).await
    }

    /// Like [`start`](Self::start), but on a dedicated thread, so that request load delays neither heartbeats nor
    /// failure detection.
    ///
    /// Call this from the runtime that serves requests. If that runtime hangs for ten seconds, gossip stops too, so
    /// that peers remove the node.
    ///
    /// # Errors
    ///
    /// Same as [`start`](Self::start). Also fails if the thread cannot be spawned.
    pub async fn start_on_own_thread(config: GossipConfig, socket: UdpSocket) -> Result<Self, Error> {
        let keys = GossipKeys::single(config.key);
        Self::start_with_keys(config, socket, keys, None).await
    }

    /// Like [`start_on_own_thread`](Self::start_on_own_thread), but saves the peers' gossip addresses in the given
    /// directory.
    ///
    /// After a restart, a node without seeds, such as the first node of a cluster, uses these addresses to rejoin
    /// before it serves. A missing, unreadable or unwritable file does not prevent startup.
    ///
    /// # Errors
    ///
    /// Same as [`start_on_own_thread`](Self::start_on_own_thread).
    pub async fn start_with_memory(
        config: GossipConfig,
        socket: UdpSocket,
        directory: impl Into<PathBuf>,
    ) -> Result<Self, Error> {
        let keys = GossipKeys::single(config.key);
        Self::start_with_keys(config, socket, keys, Some(directory.into())).await
    }

    /// Like [`start_on_own_thread`](Self::start_on_own_thread), or [`start_with_memory`](Self::start_with_memory) if
    /// there is a `dir`, but with `keys` in place of [`GossipConfig::key`]. Keep a clone of `keys` to
    /// [replace](GossipKeys::replace) them while the node runs.
    ///
    /// # Errors
    ///
    /// Same as [`start_on_own_thread`](Self::start_on_own_thread).
    pub async fn start_with_keys(
        mut config: GossipConfig,
        socket: UdpSocket,
        keys: GossipKeys,
        dir: Option<PathBuf>,
    ) -> Result<Self, Error> {
        let saved_peers = match dir {
            Some(dir) => Some(load_saved_peers(&mut config, dir).await?),
            None => None,
        };
        let failed = |error: &dyn fmt::Display| Error::new(ErrorKind::Invalid, format!("can't start gossip: {error}"));
        let socket = socket.into_std().map_err(|error| failed(&error))?;
        let thread = GossipThread::start(thread::HUNG_AFTER).await.map_err(|error| failed(&error))?;
        let started = thread.run(async move {
            let socket = UdpSocket::from_std(socket).map_err(|error| failed(&error))?;
            Self::spawn(config, socket, keys).await
        });
        let gossip = started.await.map_err(|error| failed(&error))??;
        let gossip = Self { thread: Some(thread), ..gossip };
        Ok(match saved_peers {
            Some(saved_peers) => gossip.with_saved_peers(saved_peers),
            None => gossip,
        })
    }

    /// Spawns the task that saves peer addresses. It runs on the caller's runtime, so gossip never waits for the disk.
    fn with_saved_peers(mut self, saved_peers: SavedPeers) -> Self {
        self.tasks.spawn(save_peers_on_change(self.shared.clone(), saved_peers));
        self
    }

    /// The future is boxed, so that gossip's tasks are not compiled again in each calling crate.
    fn spawn(config: GossipConfig, socket: UdpSocket, keys: GossipKeys) -> BoxFuture<'static, Result<Self, Error>> {
        Box::pin(Self::start_with_send_filter(config, socket, keys, None))
    }

    async fn start_with_send_filter(
        config: GossipConfig,
        socket: UdpSocket,
        keys: GossipKeys,
        filter: Option<SendFilter>,
    ) -> Result<Self, Error> {
        let invalid = |message: String| Error::new(ErrorKind::Invalid, message);
        let GossipConfig { me, mut advertise, seeds, key: _, clock, seed } = config;
        metadata::encode(&me, Some(me.state), 0)?;
        let bound =
            socket.local_addr().map_err(|error| invalid(format!("the gossip socket has no address: {error}")))?;
        if advertise.port() == 0 {
            advertise.set_port(bound.port());
        }
        let gossip_id = GossipId { name: me.name.clone(), started_ms: clock.wall_ms(), gossip_address: advertise };
        let cluster = keys.cluster;
        let seal = DatagramCipher::new(keys)
            .ok_or_else(|| invalid("the system's random number generator failed".to_owned()))?;
        let (socket, counters) = EncryptedUdp::new(socket, seal, clock.clone(), filter);
        let handle = spawn_chitchat(chitchat_config(&gossip_id, bound), cluster.initial_state(), &socket).await;
        let handle = handle.map_err(|error| invalid(format!("can't start gossip: {error}")))?;

        let changed = Arc::new(Notify::new());
        let notify = changed.clone();
        let subscribed = handle.with_chitchat(|chitchat| {
            let notify = notify.clone();
            chitchat.subscribe_event(metadata::KEY, move |_| notify.notify_one()).forever();
        });
        subscribed.await;
        let shared = Arc::new(GossipState {
            roster: Mutex::new((Roster::new(gossip_id.clone()), Instant::now())),
            me,
            id: gossip_id,
            cluster,
            handle,
            has_seeds: seeds.iter().any(|seed| seed.parse() != Ok(advertise)),
            counters,
            changed,
            members: watch::Sender::new(Members::default()),
            has_joined: tokio::sync::Mutex::new(false),
            lost_name: OnceLock::new(),
            clock,
            rng: Mutex::new(fastrand::Rng::with_seed(seed)),
        });
        let mut tasks = JoinSet::new();
        tasks.spawn(watch_roster(shared.clone()));
        tasks.spawn(contact_seeds(shared.clone(), seeds));
        Ok(Self { shared, tasks, thread: None })
    }

    /// Sets how long a peer may be silent before this node removes it, within [`TIMEOUT_MIN`] and [`TIMEOUT_MAX`]. A
    /// [suspected](Membership::suspect) peer gets a tenth of that time. Call this before announcing the node.
    pub fn set_timeout(&self, timeout: Duration) {
        self.shared.roster.lock().0.timeout = timeout.clamp(TIMEOUT_MIN, TIMEOUT_MAX);
    }

    /// Returns the gossip address that this node advertises.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.shared.id.gossip_address
    }

    /// Returns whether this node has heard of a peer that is starting and is not in the member list yet.
    #[must_use]
    pub fn has_starting_peers(&self) -> bool {
        self.shared.roster.lock().0.has_starting_peers()
    }

    /// Returns a future that completes once this membership has been dropped and its
    /// [thread](Self::start_on_own_thread) has closed the socket. Without a thread it completes at once.
    pub fn thread_ended(&self) -> impl Future<Output = ()> + Send + use<> {
        let ended = self.thread.as_ref().map(GossipThread::ended);
        async move {
            if let Some(ended) = ended {
                ended.await;
            }
        }
    }

    /// Runs `work` on the gossip runtime. On the caller's runtime, a task could be granted a gossip lock while queued
    /// behind busy workers, which would stall gossip.
    async fn run<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> Result<T, Error> {
        match &self.thread {
            Some(thread) => {
                let ended = |error| Error::new(ErrorKind::Indeterminate, format!("gossip has stopped: {error}"));
                thread.run(work).await.map_err(ended)
            }
            None => Ok(work.await),
        }
    }

    /// Returns the traffic statistics of the gossip socket.
    #[must_use]
    pub fn traffic(&self) -> GossipTraffic {
        self.shared.counters.traffic()
    }
}

impl Membership for Gossip {
    fn members(&self) -> watch::Receiver<Members> {
        self.shared.members.subscribe()
    }

    fn announce(&self, state: MemberState) -> BoxFuture<'_, Result<(), Error>> {
        let shared = self.shared.clone();
        Box::pin(async move { self.run(async move { shared.announce(state).await }).await? })
    }

    fn leave(&self) -> BoxFuture<'_, ()> {
        let shared = self.shared.clone();
        let left = self.run(async move { shared.leave().await });
        Box::pin(async { log_if_stopped(left.await) })
    }

    fn look(&self) -> BoxFuture<'_, ()> {
        let shared = self.shared.clone();
        let refreshed = self.run(async move {
            shared.exchange_with_peers().await;
            shared.refresh_members().await;
        });
        Box::pin(async { log_if_stopped(refreshed.await) })
    }

    fn clock_problem(&self) -> Option<String> {
        let from = self.shared.counters.skewed_sender()?;
        Some(format!(
            "the wall clock of the node that gossips from {from} is far from that of {:?}",
            self.shared.me.name
        ))
    }

    fn failure_timeout(&self) -> Duration {
        self.shared.roster.lock().0.timeout
    }

    fn suspect(&self, member: &Member) -> bool {
        let is_suspected = self.shared.roster.lock().0.suspect(member);
        self.shared.changed.notify_one();
        is_suspected
    }
}

fn log_if_stopped(result: Result<(), Error>) {
    if let Err(error) = result {
        tracing::error!(%error, "can't update the member list");
    }
}

impl GossipState {
    async fn announce(&self, state: MemberState) -> Result<(), Error> {
        let mut has_joined = self.has_joined.lock().await;
        let settled_by = if *has_joined { None } else { Some(self.discover_peers().await) };
        *has_joined = true;
        if self.lost_name.get().is_some() || !self.wait_for_name().await {
            return Err(self.yield_name().await);
        }
        let named_ms = self.roster.lock().0.name_timestamp(self.clock.wall_ms());
        self.publish(&metadata::encode(&self.me, Some(state), named_ms)?).await;
        if let Some(deadline) = settled_by {
            // Nodes that start together would each serve alone until they list each other, and the merge loses writes.
            self.wait_for_roster(deadline, |roster| !roster.has_starting_peers()).await;
        }
        Ok(())
    }

    /// Withdraws this node after a name conflict. Returns the error to report.
    async fn yield_name(&self) -> Error {
        let had_name = self.roster.lock().0.own_member().is_some();
        // Announce a leave, so that this node's earlier metadata does not compete with the winner's.
        if let Ok(left) = metadata::encode(&self.me, None, 0) {
            self.publish(&left).await;
        }
        let name = &self.me.name;
        if had_name {
            let holder = self.roster.lock().0.name_holder();
            let other = holder
                .map_or_else(|| "another node".to_owned(), |other| format!("the node at {}", Excerpt(other.address)));
            let message = format!(
                "{other} has taken the name {name:?} while this node was out of touch: stop this node, or start it again with another \
                 name"
            );
            tracing::error!("this node is no longer a member: {message}");
            // Never take the name back: this node's cached values may be older than writes that the other node
            // accepted.
            return self.lost_name.get_or_init(|| Error::new(ErrorKind::Invalid, message)).clone();
        }
        let taken = || {
            let message = format!("a live member is named {name:?} already: give this node another name");
            Error::new(ErrorKind::Invalid, message)
        };
        self.lost_name.get().cloned().unwrap_or_else(taken)
    }

    /// Checks whether another node took this node's name during a partition. If that node is alive, this node leaves
    /// the cluster. If it is dead, this node takes the name back.
    async fn resolve_name_conflict(&self) {
        // An announcement in progress does its own name check.
        let Ok(_announcing) = self.has_joined.try_lock() else { return };
        let (is_lost, renewed) = {
            let roster = &self.roster.lock().0;
            let renewed = roster.announcement_to_retake_name(self.clock.wall_ms());
            let renewed = renewed.map(|(me, named_ms)| metadata::encode(me, Some(me.state), named_ms));
            (roster.own_member().is_some() && roster.name_status() == NameStatus::Taken, renewed)
        };
        if is_lost {
            self.yield_name().await;
        } else if let Some(Ok(encoded)) = renewed {
            self.publish(&encoded).await;
        }
    }

    /// Waits, with timeouts, for a seed to respond and for the liveness of its peers to be known. Returns the time
    /// at which a joining node stops waiting for peers.
    async fn discover_peers(&self) -> Instant {
        if self.has_seeds {
            let mut exchanges = self.counters.exchanges.subscribe();
            let contact = timeout(CONTACT_TIME_MAX, exchanges.wait_for(|exchanges| *exchanges > 0)).await;
            if contact.is_err() {
                tracing::warn!("no seed answers; retrying in the background. Seeds must be gossip addresses");
            }
        }
        let deadline = Instant::now() + SETTLE_TIME_MAX;
        self.wait_for_roster(deadline, Roster::is_settled).await;
        deadline
    }

    async fn wait_for_roster(&self, deadline: Instant, is_complete: fn(&Roster) -> bool) {
        let completed = async {
            while {
                self.refresh_members().await;
                !is_complete(&self.roster.lock().0)
            } {
                sleep(GOSSIP_INTERVAL / 2).await;
            }
        };
        // Peers that stay silent until the deadline are treated as dead.
        let _in_time = timeout_at(deadline, completed).await;
    }

    /// Waits until the status of this node's name is known. Returns whether the name is free.
    async fn wait_for_name(&self) -> bool {
        let claimed = async {
            loop {
                self.refresh_members().await;
                let status = self.roster.lock().0.name_status();
                match status {
                    NameStatus::Free => return true,
                    NameStatus::Taken => return false,
                    NameStatus::Unclear => sleep(GOSSIP_INTERVAL / 2).await,
                }
            }
        };
        // By the timeout, a crashed process with this name would have been declared dead. So assume a live node has it.
        let time_max = self.roster.lock().0.timeout + NAME_CHECK_MARGIN;
        timeout(time_max, claimed).await.unwrap_or(false)
    }

    /// Publishes this node's metadata and updates the local member list.
    async fn publish(&self, encoded: &str) {
        self.handle.with_chitchat(|chitchat| chitchat.self_node_state().set(metadata::KEY, encoded)).await;
        self.refresh_members().await;
    }

    async fn leave(&self) {
        let Ok(left) = metadata::encode(&self.me, None, 0) else { return };
        let rounds = if self.roster.lock().0.live_count() > 0 { LEAVE_ROUNDS } else { 0 };
        self.publish(&left).await;
        for _ in 0..rounds {
            self.exchange_with_peers().await;
        }
    }

    /// Updates the roster from chitchat's state and publishes the resulting member list.
    async fn refresh_members(&self) {
        let members = self.handle.with_chitchat(|chitchat| {
            let now = Instant::now();
            let mut roster = self.roster.lock();
            let (roster, updated_at) = &mut *roster;
            let nodes = chitchat.node_states().values().filter(|state| self.cluster.admits_node(state));
            roster.update(nodes.map(observe), now - std::mem::replace(updated_at, now));
            roster.members()
        });
        match Members::new(members.await) {
            Ok(members) => {
                self.members.send_if_modified(|current| {
                    let has_changed = *current != members;
                    *current = members;
                    has_changed
                });
            }
            Err(error) => tracing::error!(%error, "ignoring an invalid member list from gossip"),
        }
    }
}
