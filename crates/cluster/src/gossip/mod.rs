//! [`Gossip`]: nodes that find each other by telling whom they know, with no other software.
//!
//! chitchat carries what each node says of itself to all others (Scuttlebutt reconciliation, van Renesse et al. 2008) and
//! counts heartbeats. What is made of it here: who is live and who has which name (`roster.rs`), what is said (`metadata.rs`),
//! and that only who has the cluster's key can say anything (`cipher.rs`).
//!
//! Each datagram names every member, so this is for clusters of up to some hundred nodes. Nothing here is agreed upon: two
//! halves of a cluster that don't reach each other each go on with the members they have.

use std::{
    fmt,
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use chitchat::{ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, NodeState, spawn_chitchat};
use futures_util::{StreamExt, future::BoxFuture, stream};
use larder_core::{Clock, Error, ErrorKind, Member, MemberState, Members, Membership};
use parking_lot::Mutex;
use tokio::{
    net::{UdpSocket, lookup_host},
    sync::{Notify, watch},
    task::{JoinSet, spawn_blocking},
    time::{Instant, MissedTickBehavior, interval, sleep, timeout},
};

use self::{
    cipher::DatagramCipher,
    metadata::GossipId,
    roster::{NameStatus, Observation, Roster},
    saved_peers::SavedPeers,
    socket::{EncryptedUdp, SendFilter, SocketCounters},
    thread::GossipThread,
};

mod cipher;
mod metadata;
mod replay_window;
mod roster;
mod saved_peers;
mod socket;
#[cfg(test)]
mod tests;
mod thread;

pub use cipher::KEY_LEN;

/// How often each node tells three others what it knows, and asks what they know.
const GOSSIP_INTERVAL: Duration = Duration::from_millis(250);

/// How long a run of a node that is out is still remembered. For half of that time others are told of it, and those who had
/// only lost it find it again without their seeds' help; each run so remembered makes each datagram longer.
const DEAD_NODE_RETENTION: Duration = Duration::from_secs(600);

/// How often a seed is asked while nobody else is known, and while others are. The latter heals a cluster whose halves have
/// forgotten each other.
const SEED_INTERVAL_ALONE: Duration = Duration::from_millis(500);
const SEED_INTERVAL: Duration = Duration::from_secs(2);

/// How long looking up a seed's name may take.
const SEED_LOOKUP_TIME_MAX: Duration = Duration::from_secs(2);

/// How long a node that has seeds waits for one of them before it goes on alone.
const CONTACT_TIME_MAX: Duration = Duration::from_secs(2);

/// How long a node waits to find out who of the members it was told of is alive. That takes a round or two, but for members
/// that crashed a moment ago.
const SETTLE_TIME_MAX: Duration = Duration::from_secs(1);

/// How long a node waits to find out whether its name is free, if that is unclear: until a former run of it is out.
const NAME_CHECK_TIME_MAX: Duration = Duration::from_secs(5);

/// How many others are asked at once when there may be news.
const EXCHANGE_FANOUT: usize = 3;

/// How long their answers are waited for: less than a look may take.
const EXCHANGE_TIME_MAX: Duration = Duration::from_millis(200);

/// How many times a node that leaves tells [`EXCHANGE_FANOUT`] others so: any datagram may be lost.
const LEAVE_ROUNDS: usize = 3;

/// The most seeds that are asked at once.
const SEED_FANOUT_MAX: usize = 16;

/// What chitchat calls the cluster. Clusters are told apart by their keys.
const CLUSTER_ID: &str = "larder";

/// A node that gossips.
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
    /// This node, with the incarnation that the node itself has. Its state is not told; that is announced.
    pub me: Member,
    /// Where others reach this node's socket. The port 0 stands for the socket's own.
    pub advertise: SocketAddr,
    /// Where some other nodes gossip, `host:port`; names are looked up anew each time. This node may be among them.
    pub seeds: Vec<String>,
    /// The cluster's secret. Without one, everybody who reaches the socket may read and write what is gossiped.
    pub key: Option<[u8; KEY_LEN]>,
    /// The wall clock dates datagrams and this run of the node.
    pub clock: Arc<dyn Clock>,
    /// The start of what chance decides here. The library that gossips has chance of its own.
    pub seed: u64,
}

impl GossipConfig {
    /// A node on loopback, without seeds and without a key.
    pub fn new(me: Member, clock: Arc<dyn Clock>) -> Self {
        let advertise = SocketAddr::from(([127, 0, 0, 1], 0));
        Self { me, advertise, seeds: Vec::new(), key: None, clock, seed: 0 }
    }
}

/// What has gone through a node's gossip socket.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct GossipTraffic {
    /// Datagrams sent.
    pub sent: u64,
    /// Their bytes, without the heads of UDP and IP.
    pub sent_bytes: u64,
    /// Datagrams received, from whomever.
    pub received: u64,
    /// Their bytes.
    pub received_bytes: u64,
    /// Bytes of the longest datagram sent.
    pub longest: u64,
    /// How many of those received were refused: not sealed with the cluster's key, or not to be taken again.
    pub refused: u64,
}

/// Membership by gossip. A node is on the list once it has [announced](Membership::announce) what it does; dropped, it is
/// out when its silence has been noticed.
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
    /// Ended when the membership is dropped.
    tasks: JoinSet<()>,
    /// Where they run, if not among the caller's own.
    thread: Option<GossipThread>,
}

struct GossipState {
    me: Member,
    id: GossipId,
    handle: ChitchatHandle,
    has_seeds: bool,
    counters: Arc<SocketCounters>,
    roster: Mutex<(Roster, Instant)>,
    members: watch::Sender<Members>,
    /// Whether this node has found out about the others. Held while it takes its name, or loses it.
    has_joined: tokio::sync::Mutex<bool>,
    /// Why this run can't have its name any more.
    lost_name: OnceLock<Error>,
    clock: Arc<dyn Clock>,
    rng: Mutex<fastrand::Rng>,
}

impl Gossip {
    /// Begins to gossip through a socket.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if this node's facts are too long, or the system gives no random bytes.
    pub async fn start(config: GossipConfig, socket: UdpSocket) -> Result<Self, Error> {
        Self::start_filtered(config, socket, None).await
    }

    /// The same on a thread of its own, so that a node whose workers are all busy with requests is not taken for dead, and hears in time
    /// of those that are. The runtime that this is called on serves the requests: once it has hung for ten seconds the thread
    /// falls silent too, and the node is out.
    ///
    /// # Errors
    ///
    /// As for [`start`](Self::start), or if the system gives no thread.
    pub async fn start_on_own_thread(config: GossipConfig, socket: UdpSocket) -> Result<Self, Error> {
        let failed = |error: &dyn fmt::Display| Error::new(ErrorKind::Invalid, format!("gossip can't begin: {error}"));
        let socket = socket.into_std().map_err(|error| failed(&error))?;
        let thread = GossipThread::start(thread::HUNG_AFTER).await.map_err(|error| failed(&error))?;
        let started = thread.run(async move {
            let socket = UdpSocket::from_std(socket).map_err(|error| failed(&error))?;
            Self::start(config, socket).await
        });
        let gossip = started.await.map_err(|error| failed(&error))??;
        Ok(Self { thread: Some(thread), ..gossip })
    }

    /// The same for a node that has a folder of its own: there it keeps where the other members gossip, and asks them as it does its seeds
    /// when it starts again. So the first node of a cluster, which has no seeds, finds the others before it serves. A file that is missing,
    /// or can't be read or written, keeps no node from starting.
    ///
    /// # Errors
    ///
    /// As for [`start_on_own_thread`](Self::start_on_own_thread).
    pub async fn start_with_memory(
        mut config: GossipConfig,
        socket: UdpSocket,
        directory: impl Into<PathBuf>,
    ) -> Result<Self, Error> {
        let saved_peers = load_saved_peers(&mut config, directory.into()).await?;
        Ok(Self::start_on_own_thread(config, socket).await?.with_saved_peers(saved_peers))
    }

    /// Keeps what is known up to date, on the caller's runtime: the gossip does not wait for a disk.
    fn with_saved_peers(mut self, saved_peers: SavedPeers) -> Self {
        self.tasks.spawn(save_peers_on_change(self.shared.clone(), saved_peers));
        self
    }

    async fn start_filtered(
        config: GossipConfig,
        socket: UdpSocket,
        filter: Option<SendFilter>,
    ) -> Result<Self, Error> {
        let invalid = |message: String| Error::new(ErrorKind::Invalid, message);
        let GossipConfig { me, mut advertise, seeds, key, clock, seed } = config;
        metadata::encode(&me, Some(me.state), 0)?;
        let bound =
            socket.local_addr().map_err(|error| invalid(format!("the gossip socket has no address: {error}")))?;
        if advertise.port() == 0 {
            advertise.set_port(bound.port());
        }
        let gossip_id = GossipId { name: me.name.clone(), started_ms: clock.wall_ms(), gossip_address: advertise };
        let seal =
            DatagramCipher::new(key.as_ref()).ok_or_else(|| invalid("the system gives no random bytes".to_owned()))?;
        let (socket, counters) = EncryptedUdp::new(socket, seal, clock.clone(), filter);
        let handle = spawn_chitchat(chitchat_config(&gossip_id, bound), Vec::new(), &socket).await;
        let handle = handle.map_err(|error| invalid(format!("gossip can't begin: {error}")))?;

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
            handle,
            has_seeds: seeds.iter().any(|seed| seed.parse() != Ok(advertise)),
            counters,
            members: watch::Sender::new(Members::default()),
            has_joined: tokio::sync::Mutex::new(false),
            lost_name: OnceLock::new(),
            clock,
            rng: Mutex::new(fastrand::Rng::with_seed(seed)),
        });
        let mut tasks = JoinSet::new();
        tasks.spawn(watch_roster(shared.clone(), changed));
        tasks.spawn(contact_seeds(shared.clone(), seeds));
        Ok(Self { shared, tasks, thread: None })
    }

    /// Where the others are told that this node gossips.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.shared.id.gossip_address
    }

    /// Runs this where the gossip runs. Else a lock of the gossip's could be handed to a task that waits for a busy worker, and the
    /// gossip would wait with it.
    async fn run<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> Result<T, Error> {
        match &self.thread {
            Some(thread) => {
                let ended = |error| Error::new(ErrorKind::Indeterminate, format!("the gossip has ended: {error}"));
                thread.run(work).await.map_err(ended)
            }
            None => Ok(work.await),
        }
    }

    /// What has gone through the socket.
    #[must_use]
    pub fn traffic(&self) -> GossipTraffic {
        self.shared.counters.traffic()
    }
}

fn chitchat_config(gossip_id: &GossipId, bound: SocketAddr) -> ChitchatConfig {
    ChitchatConfig {
        chitchat_id: ChitchatId::new(gossip_id.name.clone(), gossip_id.started_ms, gossip_id.gossip_address),
        cluster_id: CLUSTER_ID.to_owned(),
        gossip_interval: GOSSIP_INTERVAL,
        listen_addr: bound,
        // They are asked by `contact_seeds`, which looks names up again when they begin to exist.
        seed_nodes: Vec::new(),
        // Who is live is the roster's judgement. This one only says whom chitchat tells more often. A window of one interval
        // holds the mean near the interval that is given, so that the limit is about that of the roster.
        failure_detector_config: FailureDetectorConfig {
            phi_threshold: roster::SILENCE_MAX.as_secs_f64() / GOSSIP_INTERVAL.as_secs_f64(),
            sampling_window_size: 1,
            max_interval: GOSSIP_INTERVAL * 2,
            initial_interval: GOSSIP_INTERVAL,
            dead_node_grace_period: DEAD_NODE_RETENTION,
        },
        marked_for_deletion_grace_period: DEAD_NODE_RETENTION,
        catchup_callback: None,
        extra_liveness_predicate: None,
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
}

fn log_if_stopped(result: Result<(), Error>) {
    if let Err(error) = result {
        tracing::error!(%error, "the member list is not looked at");
    }
}

impl GossipState {
    async fn announce(&self, state: MemberState) -> Result<(), Error> {
        let mut has_joined = self.has_joined.lock().await;
        if !*has_joined {
            self.discover_peers().await;
            *has_joined = true;
        }
        if self.lost_name.get().is_some() || !self.wait_for_name().await {
            return Err(self.yield_name().await);
        }
        let named_ms = self.roster.lock().0.name_timestamp(self.clock.wall_ms());
        self.publish(&metadata::encode(&self.me, Some(state), named_ms)?).await;
        Ok(())
    }

    /// Leaves the name to the other node that has it, and tells why.
    async fn yield_name(&self) -> Error {
        let had_name = self.roster.lock().0.own_member().is_some();
        // Whatever it said before would stand in the way of the other.
        if let Ok(left) = metadata::encode(&self.me, None, 0) {
            self.publish(&left).await;
        }
        let name = &self.me.name;
        if had_name {
            let holder = self.roster.lock().0.name_holder();
            let other =
                holder.map_or_else(|| "another node".to_owned(), |other| format!("the node at {}", other.address));
            let message = format!(
                "{other} has taken the name {name:?} while this node was out of touch: stop this node, or start it again with another \
                 name"
            );
            tracing::error!("this node is no member any more: {message}");
            // A name that went back and forth would bring old values back.
            return self.lost_name.get_or_init(|| Error::new(ErrorKind::Invalid, message)).clone();
        }
        let taken = || {
            let message = format!("a live member is named {name:?} already: give this node another name");
            Error::new(ErrorKind::Invalid, message)
        };
        self.lost_name.get().cloned().unwrap_or_else(taken)
    }

    /// Gives the name up if another has taken it while this node was out, and takes it anew if that one is out by now.
    async fn resolve_name_conflict(&self) {
        // Who announces something finds out by itself.
        let Ok(_announcing) = self.has_joined.try_lock() else { return };
        let (is_lost, renewed) = {
            let roster = &self.roster.lock().0;
            let renewed = roster.name_renewal(self.clock.wall_ms());
            let renewed = renewed.map(|(me, named_ms)| metadata::encode(me, Some(me.state), named_ms));
            (roster.own_member().is_some() && roster.name_status() == NameStatus::Taken, renewed)
        };
        if is_lost {
            self.yield_name().await;
        } else if let Some(Ok(encoded)) = renewed {
            self.publish(&encoded).await;
        }
    }

    /// Joins: waits until a seed has told whom it knows, and who of these is alive.
    async fn discover_peers(&self) {
        if self.has_seeds {
            let mut exchanges = self.counters.exchanges.subscribe();
            let contact = timeout(CONTACT_TIME_MAX, exchanges.wait_for(|exchanges| *exchanges > 0)).await;
            if contact.is_err() {
                tracing::warn!("no seed answers; this node goes on alone and goes on asking them");
            }
        }
        let settled = async {
            while {
                self.refresh_members().await;
                !self.roster.lock().0.is_settled()
            } {
                sleep(GOSSIP_INTERVAL / 2).await;
            }
        };
        // Who is silent all that time is as good as out.
        let _in_time = timeout(SETTLE_TIME_MAX, settled).await;
    }

    /// Whether this node may have its name, however long it takes to find that out.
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
        // What comes and goes for so long is no former run.
        timeout(NAME_CHECK_TIME_MAX, claimed).await.unwrap_or(false)
    }

    /// Says this of the node, to itself too.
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

    /// Exchanges what is known with some others.
    async fn exchange_with_peers(&self) {
        let mut live = self.roster.lock().0.live_addresses();
        self.rng.lock().shuffle(&mut live);
        live.truncate(EXCHANGE_FANOUT);
        let mut exchanges = self.counters.exchanges.subscribe();
        let target = *exchanges.borrow_and_update() + live.len() as u64;
        for address in live {
            // It fails if the gossip has ended, and then nothing would help.
            let _best_effort = self.handle.gossip(address);
        }
        let completed = exchanges.wait_for(|exchanges| *exchanges >= target);
        // Who is about to be out does not answer.
        let _in_time = timeout(EXCHANGE_TIME_MAX, completed).await;
    }

    /// Takes what chitchat knows into the roster, and what follows into the list.
    async fn refresh_members(&self) {
        let members = self.handle.with_chitchat(|chitchat| {
            let now = Instant::now();
            let mut roster = self.roster.lock();
            let (roster, updated_at) = &mut *roster;
            roster.update(chitchat.node_states().values().map(observe), now - std::mem::replace(updated_at, now));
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
            Err(error) => tracing::error!(%error, "the gossip's member list is not used"),
        }
    }
}

fn observe(state: &NodeState) -> Observation {
    let id = state.chitchat_id();
    let announcement = metadata::decode(&id.node_id, state.get(metadata::KEY));
    let gossip_id =
        GossipId { name: id.node_id.clone(), started_ms: id.generation_id, gossip_address: id.gossip_advertise_addr };
    Observation { id: gossip_id, heartbeat: state.heartbeat().into(), announcement }
}

/// Looks at each round of gossip, and whenever somebody has said something.
async fn watch_roster(shared: Arc<GossipState>, changed: Arc<Notify>) {
    let mut rounds = interval(GOSSIP_INTERVAL);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let ended = shared.handle.termination_watcher();
    tokio::pin!(ended);
    loop {
        tokio::select! {
            _ = rounds.tick() => {}
            () = changed.notified() => {}
            ended = &mut ended => {
                tracing::error!(?ended, "the gossip has ended, and this node will be out for the others: start it again");
                return;
            }
        }
        shared.refresh_members().await;
        shared.resolve_name_conflict().await;
    }
}

/// Reads where the members gossiped that an earlier run of this node knew, and makes them seeds if there are no others: those say which cluster
/// it is to join.
async fn load_saved_peers(config: &mut GossipConfig, directory: PathBuf) -> Result<SavedPeers, Error> {
    let saved_peers = spawn_blocking(move || SavedPeers::read(&directory)).await;
    let saved_peers = saved_peers
        .map_err(|error| Error::new(ErrorKind::Invalid, format!("the members of before can't be read: {error}")))?;
    if config.seeds.iter().all(|seed| seed.parse() == Ok(config.advertise)) {
        config.seeds.extend(saved_peers.seeds());
    }
    Ok(saved_peers)
}

/// Writes down where the members gossip each time that they change.
async fn save_peers_on_change(shared: Arc<GossipState>, mut saved_peers: SavedPeers) {
    let mut members = shared.members.subscribe();
    // Whoever changes them lives as long as this does.
    while members.changed().await.is_ok() {
        let (addresses, left) = shared.roster.lock().0.peer_addresses();
        if !saved_peers.update(addresses, &left) {
            continue;
        }
        let written = spawn_blocking(move || {
            saved_peers.write();
            saved_peers
        });
        // It only fails where the runtime ends.
        let Ok(returned) = written.await else { return };
        saved_peers = returned;
    }
}

/// Asks seeds for as long as the node is there: all of them while it is alone, one at a time later.
async fn contact_seeds(shared: Arc<GossipState>, mut seeds: Vec<String>) {
    seeds.retain(|seed| seed.parse() != Ok(shared.id.gossip_address));
    if seeds.is_empty() {
        return;
    }
    loop {
        let is_alone = shared.roster.lock().0.live_count() == 0;
        shared.rng.lock().shuffle(&mut seeds);
        let count = if is_alone { seeds.len().min(SEED_FANOUT_MAX) } else { 1 };
        let contacts = stream::iter(&seeds[..count]).for_each_concurrent(None, |seed| shared.contact_seed(seed));
        contacts.await;
        sleep(if is_alone { SEED_INTERVAL_ALONE } else { SEED_INTERVAL }).await;
    }
}

impl GossipState {
    async fn contact_seed(&self, seed: &str) {
        let found = match timeout(SEED_LOOKUP_TIME_MAX, lookup_host(seed)).await {
            Ok(Ok(found)) => found,
            Ok(Err(error)) => return tracing::debug!(seed, %error, "a seed can't be looked up"),
            Err(_) => return tracing::debug!(seed, "looking a seed up takes too long"),
        };
        for address in found.filter(|address| *address != self.id.gossip_address).take(SEED_FANOUT_MAX) {
            let _best_effort = self.handle.gossip(address);
        }
    }
}
