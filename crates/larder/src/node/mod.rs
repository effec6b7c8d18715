//! [`Node`] and its [builder](NodeBuilder), which combine a core node with the system clock, a membership and
//! background tasks.
//!
//! The submodules make a node part of a cluster, in this order. `settings` has the builder calls, and `discovery` checks
//! them and binds the sockets. `start` then runs `join`, which waits until the members accept the node, and `assembly`,
//! which starts its tasks. `announcement` lets it take keys, and `ready` waits for them. `shutdown` takes the node out
//! again with a `drain`. The daemon and the simulator run the same steps, with the hooks in `server`.

use std::{fmt, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use larder_cluster::Static;
use larder_core::{
    Clock, Error, ErrorKind, Loader, LockService, Locks, Member, Members, Membership, Ring, Transport, View,
    behind::Records, lock::Acquire,
};
use larder_peer::{grpc::PeerEndpoint, security::Security};
use tokio::{sync::watch, task::JoinSet};

use self::{
    assembly::ServedBy,
    consent_file::ConsentFile,
    discovery::{Discovery, MemberSource},
    reachability::FirstContact,
    server::{RegistryHandle, ServerSetup},
    settings::ClusterSettings,
    shutdown::StopOnDrop,
};
use crate::{setup::SystemClock, snapshot::Snapshots, untyped::GroupBuilder};

mod addresses;
mod announcement;
mod assembly;
mod consent_file;
mod data_dir;
mod discovery;
pub(crate) mod drain;
#[cfg(feature = "gossip")]
mod gossip;
mod join;
pub(crate) mod quorum;
pub(crate) mod reachability;
mod ready;
#[cfg(feature = "tls")]
mod security;
pub(crate) mod server;
mod settings;
mod shutdown;
#[cfg(feature = "simulation")]
pub(crate) mod simulation;
mod start;
pub(crate) mod start_condition;
#[cfg(feature = "test-util")]
mod test_cluster;

#[cfg(feature = "test-util")]
pub use self::test_cluster::TestCluster;

/// A cluster member or a standalone cache. Cheap to clone. Different nodes in the same process share no state.
///
/// Keep a cluster's node alive while its groups are in use: afterwards they fail with [`ErrorKind::Draining`].
///
/// Dropping the last clone stops the node's tasks and closes its listener, which its peers take for a crash. Call
/// [`shutdown`](Self::shutdown) first to hand its entries over. A node that has announced itself through the program's
/// own [membership](NodeBuilder::membership) also leaves it, in the background.
///
/// ```
/// use larder::Node;
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder::Error> {
/// let node = Node::builder().name("a").start().await?;
/// let square = async |number: u32| Ok::<_, std::io::Error>(number.checked_mul(number));
/// let squares = node.typed_group::<u32, u32>("squares").load(square).open()?;
/// assert_eq!(squares.get(12).await?, Some(144));
/// # Ok(()) }
/// ```
///
/// # Sync code and other executors
///
/// A node needs a tokio runtime to start on, but its callers don't. Loaders, writers, peer connections and lock
/// renewals run on the node's runtime, and only the closure of `get_with` runs where its caller does. `CacheLayer` and
/// the router need a tokio server.
///
/// Give the node a multi-thread runtime that outlives the requests in flight. A current-thread runtime runs only while
/// your program blocks on it, so work that it has started can stall. If the node's runtime is a current-thread one or
/// has shut down, the work of an outside caller runs on the caller's worker threads, or else on up to three extra
/// threads named `larder`.
///
/// ```
/// fn main() -> Result<(), Box<dyn std::error::Error>> {
///     let runtime = tokio::runtime::Runtime::new()?; // keep it as long as the node
///     let node = runtime.block_on(larder::Node::builder().start())?;
///     let square = async |number: u32| Ok::<_, std::io::Error>(number.checked_mul(number));
///     let squares = node.typed_group::<u32, u32>("squares").load(square).open()?;
///
///     let handle = runtime.handle().clone(); // `futures::executor::block_on` works too
///     let worker = std::thread::spawn(move || handle.block_on(squares.get(12)));
///     assert_eq!(worker.join().expect("the thread does not panic")?, Some(144));
///     runtime.block_on(node.shutdown());
///     Ok(())
/// }
/// ```
#[derive(Clone)]
pub struct Node {
    core: larder_core::Node,
    locks: Locks,
    /// Becomes `true` when the node starts to shut down.
    draining: watch::Sender<bool>,
    /// Closes when the shutdown has finished.
    running: watch::Receiver<()>,
    /// The membership's latest list, which the view follows.
    members: watch::Receiver<Members>,
    has_fixed_members: bool,
    /// Whether the cluster can split, and the program has not said how many nodes must be in contact.
    pub(crate) lacks_quorum_setting: bool,
    /// The write-behind journal, once the node has one.
    journal: watch::Sender<Option<Arc<dyn Records>>>,
    endpoint: Arc<OwnedEndpoint>,
    _stop_on_drop: Option<Arc<StopOnDrop>>,
    security: Security,
    /// Whether the program has to mount the endpoint.
    is_mounted: bool,
    pub(crate) first_contact: FirstContact,
    /// Set by [`ready`](Self::ready), after which the node does not wait for a first group.
    has_opened_groups: watch::Sender<bool>,
    join_timeout: Duration,
    listen_address: Option<SocketAddr>,
    gossip_address: Option<SocketAddr>,
    pub(crate) snapshots: Arc<Snapshots>,
    /// Background tasks, aborted when the node is dropped.
    _tasks: Arc<JoinSet<()>>,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("name", self.core.name()).finish_non_exhaustive()
    }
}

impl Node {
    /// Returns a builder with the default settings.
    pub fn builder() -> NodeBuilder {
        NodeBuilder::default()
    }

    /// Returns a builder for a group that loads missing keys with `loader`.
    ///
    /// Implement the loader yourself, or make it from a function with `loader_fn`:
    ///
    /// ```
    /// use std::{io, time::Duration};
    ///
    /// use larder::Node;
    /// use larder::untyped::{Key, loader_fn};
    ///
    /// async fn find_user(key: Key) -> io::Result<Option<String>> {
    ///     // Query your database here.
    ///     Ok((key.as_bytes() == b"1").then(|| "Ada".to_owned()))
    /// }
    ///
    /// #[tokio::main]
    /// async fn main() -> Result<(), larder::Error> {
    ///     let node = Node::builder().name("a").start().await?;
    ///     let users = node.group("users", loader_fn(find_user)).ttl(Duration::from_secs(300)).open()?;
    ///
    ///     assert_eq!(users.get("1").await?, Some("Ada".into()));
    ///     assert_eq!(users.get("3").await?, None);
    ///     Ok(())
    /// }
    /// ```
    pub fn group(&self, name: impl Into<String>, loader: impl Loader) -> GroupBuilder<'_> {
        GroupBuilder::new(self, name.into(), Some(Arc::new(loader)))
    }

    /// Returns a builder for a group without an origin, which holds only the values put into it.
    pub fn plain_group(&self, name: impl Into<String>) -> GroupBuilder<'_> {
        GroupBuilder::new(self, name.into(), None)
    }

    /// Waits until every earlier commit of the followed databases has been applied on all nodes, so that later gets
    /// see it, whichever groups it concerns. A group that no node serves from its cache counts as synced.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::NoAuthority`] if the node can't tell within ten seconds.
    pub async fn sync(&self) -> Result<(), Error> {
        self.core.sync(|_| true, larder_core::group::TIMEOUT_DEFAULT).await
    }

    /// Returns this node's current view of the members and the slots they own.
    #[must_use]
    pub fn view(&self) -> Arc<View> {
        self.core.view()
    }

    /// Prepares to [acquire](Acquire::acquire) the named lock. The cluster's nodes manage locks unless the
    /// [builder](NodeBuilder::locks) was given another lock service.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder::Error> {
    /// let node = larder::Node::builder().start().await?;
    /// let guard = node.lock("nightly-job").ttl(Duration::from_secs(10)).wait(Duration::ZERO).acquire().await?;
    /// println!("my fencing token is {}", guard.fence());
    /// guard.release().await?;
    /// # Ok(()) }
    /// ```
    pub fn lock(&self, name: impl Into<Bytes>) -> Acquire<'_> {
        self.locks.lock(name)
    }

    /// Returns the lock client behind [`lock`](Self::lock). It exposes the token-based lock service, counters and the
    /// locks currently held.
    #[must_use]
    pub fn locks(&self) -> &Locks {
        &self.locks
    }

    /// Returns the address that the node [listens](NodeBuilder::listen) on for its peers.
    #[must_use]
    pub fn listen_address(&self) -> Option<SocketAddr> {
        self.listen_address
    }

    /// Returns the address of the node's gossip socket, which other nodes can use as a seed.
    #[must_use]
    pub fn gossip_address(&self) -> Option<SocketAddr> {
        self.gossip_address
    }

    /// Returns the service that peers call, to mount in your own tonic, axum or hyper server instead of
    /// [listening](NodeBuilder::listen). Give that server's address to [`NodeBuilder::advertise`].
    ///
    /// The service answers every caller, so your server must admit only nodes: [`security`](Self::security) can check
    /// their certificates. Keep the server running until [`shutdown`](Self::shutdown) has returned.
    ///
    /// To check a client certificate that your server has verified, pass it to `RemoteEnd::with_verified_certificate`,
    /// and pass the result to `node.security().require_node(…)`.
    ///
    /// The server must accept HTTP/2. It must use TLS if the nodes call `tls`, and must not otherwise. Peers keep their
    /// streams open, so exempt the path from limits on the size and duration of a body. With tonic, call
    /// `Server::builder().add_service(node.peer_service())`. Mount the service before you call `ready`.
    #[must_use]
    pub fn peer_service(&self) -> PeerEndpoint {
        self.endpoint.0.clone()
    }

    /// Returns the node's certificates and tokens, to replace the tokens or to check callers in a server of your own.
    #[must_use]
    pub fn security(&self) -> &Security {
        &self.security
    }

    /// Returns a flag that becomes `true` when the node starts to shut down, for a readiness check of your own.
    #[must_use]
    pub fn draining(&self) -> watch::Receiver<bool> {
        self.draining.subscribe()
    }

    /// Returns the underlying core node, which the protocol servers need.
    #[must_use]
    pub fn core(&self) -> &larder_core::Node {
        &self.core
    }
}

/// Configures and starts a [`Node`]. All settings are optional, and the default is a single-node cluster.
#[must_use = "a node does nothing until it is started"]
pub struct NodeBuilder {
    name: Option<Arc<str>>,
    http: Arc<str>,
    cluster: Arc<str>,
    settings: ClusterSettings,
    server: Option<ServerSetup>,
    registry: RegistryHandle,
    min_members: Option<usize>,
    consent_dir: Option<PathBuf>,
    /// Read from that directory when the node starts.
    consent_file: Option<ConsentFile>,
    data_dir: Option<PathBuf>,
    snapshots: Arc<Snapshots>,
    ring: Ring,
    transport: Option<Arc<dyn Transport>>,
    clock: Arc<dyn Clock>,
    incarnation: Option<u32>,
    seed: Option<u64>,
    #[cfg(feature = "origin-journal")]
    clock_journal: Option<larder_origin::journal::Journal>,
    journal: Option<Arc<dyn Records>>,
    locks: Option<Arc<dyn LockService>>,
    is_first_start: bool,
    start_conditions: Vec<start_condition::StartCondition>,
    #[cfg(feature = "tls")]
    security_settings: larder_peer::security::SecuritySettings,
    /// Loaded from the settings when the node starts.
    security: Security,
    #[cfg(feature = "simulation")]
    host: Option<Arc<dyn simulation::SimulatedHost>>,
}

impl Default for NodeBuilder {
    fn default() -> Self {
        Self {
            name: None,
            http: Arc::from(""),
            cluster: Arc::from(""),
            settings: ClusterSettings::default(),
            server: None,
            registry: RegistryHandle::default(),
            min_members: None,
            consent_dir: None,
            consent_file: None,
            data_dir: None,
            snapshots: Arc::default(),
            ring: Ring::default(),
            transport: None,
            clock: Arc::new(SystemClock),
            incarnation: None,
            seed: None,
            #[cfg(feature = "origin-journal")]
            clock_journal: None,
            journal: None,
            locks: None,
            is_first_start: false,
            start_conditions: Vec::new(),
            #[cfg(feature = "tls")]
            security_settings: Default::default(),
            security: Security::default(),
            #[cfg(feature = "simulation")]
            host: None,
        }
    }
}

impl NodeBuilder {
    /// Sets the node's name, which identifies it in the member list. Each member of a cluster needs its own.
    pub fn name(mut self, name: impl Into<Arc<str>>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Sets the `host:port` of the node's HTTP API, which is advertised to the other nodes.
    pub fn http(mut self, http: impl Into<Arc<str>>) -> Self {
        self.http = http.into();
        self
    }

    /// Sets the cluster name. The node rejects peers from other clusters, such as one that has taken over a dead member's
    /// address, or one that registers in the same etcd or Consul. Gossip with a key requires a name. So do etcd and
    /// Consul, unless the cluster has its own prefix or service. A running cluster can get one node by node.
    pub fn cluster(mut self, name: impl Into<Arc<str>>) -> Self {
        self.cluster = name.into();
        self
    }

    /// Sets a source of the member list that the program has created, such as a [`Static`] list that it replaces at
    /// runtime. By default, this node is the only member.
    ///
    /// With [`listen`](Self::listen) or [`advertise`](Self::advertise), the node announces itself through the
    /// membership. Without them, the program has to announce the node and serve its peers, and the node logs a warning
    /// if no member serves within seconds.
    pub fn membership(self, membership: impl Membership) -> Self {
        self.discover(Discovery::Custom(Arc::new(membership)))
    }

    /// Sets how keys are assigned to nodes. Must be the same on every node.
    pub fn ring(mut self, ring: Ring) -> Self {
        self.ring = ring;
        self
    }

    /// Sets the transport for requests to peers. The default is [gRPC](larder_peer::grpc), which is what
    /// [`listen`](Self::listen) and [`Node::peer_service`] serve.
    pub fn transport(mut self, transport: impl Transport) -> Self {
        self.transport = Some(Arc::new(transport));
        self
    }

    /// Sets the clock. Defaults to the system clock.
    pub fn clock(mut self, clock: impl Clock) -> Self {
        self.clock = Arc::new(clock);
        self
    }

    /// Sets the ID that distinguishes this run of the node from earlier runs and from other nodes. If nodes register
    /// themselves, pass the same ID to the membership. Random by default.
    pub fn incarnation(mut self, incarnation: u32) -> Self {
        self.incarnation = Some(incarnation);
        self
    }

    /// Seeds the node's random number generator, for reproducible runs. Random by default.
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = Some(seed);
        self
    }

    /// Sets the journal in which the node reserves timestamps in advance. Versions and fencing tokens then keep
    /// increasing across restarts, even if the wall clock goes back.
    ///
    /// Use this for nodes that write to an origin or manage locks. By default, no timestamps are reserved. The caller
    /// must close the journal after dropping the node.
    #[cfg(feature = "origin-journal")]
    pub fn clock_journal(mut self, journal: larder_origin::journal::Journal) -> Self {
        self.clock_journal = Some(journal);
        self
    }

    /// Sets where the node persists writes until they reach the origin. Required for
    /// [write-behind](GroupBuilder::write_behind) groups. `larder::origin::behind::Behind` (feature `origin-journal`)
    /// stores them on disk.
    pub fn journal(mut self, journal: impl Records) -> Self {
        self.journal = Some(Arc::new(journal));
        self
    }

    /// Sets the lock service. By default, the cluster's own nodes manage locks
    /// ([`ClusterLocks`](larder_core::lock::ClusterLocks)).
    pub fn locks(mut self, service: impl LockService) -> Self {
        self.locks = Some(Arc::new(service));
        self
    }

    /// Declares that no lock from an earlier run can still be held, because the cluster is new or was down for longer
    /// than the maximum lock TTL. The node then grants locks immediately.
    ///
    /// Otherwise it grants none for the first minute, unless the previous owner reports which locks are held. A node
    /// without a membership is private to its program and always grants locks immediately.
    pub fn first_start(mut self) -> Self {
        self.is_first_start = true;
        self
    }

    /// Starts the node.
    ///
    /// With [`listen`](Self::listen) or [`advertise`](Self::advertise), the node joins its cluster. Open all groups
    /// right afterwards, and then call [`Node::ready`].
    ///
    /// Nodes that start together wait for about two seconds at most until they agree on the owners, so that their
    /// first gets cost one load. A node that registers in a running cluster takes no keys until its first group opens,
    /// for ten seconds at most. It also takes none until a peer has reached it at its [address](Self::advertise). If the
    /// future is dropped, the node leaves in the background.
    ///
    /// If no seed answers within 2 s, the node continues alone and keeps trying. A key that is loading when it moves to
    /// the new node may be loaded twice, unless you call `ready` before the first get.
    ///
    /// A group that opens within 30 s after the node has taken its keys fetches its values from their previous owners.
    /// Those values are lost if either node stops first. With DNS, the node waits only half a second for its first
    /// group before it asks its peers which tags they have invalidated.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Invalid`] if the settings are incomplete, an address is invalid or in use, or a live member has
    ///   the same name. The message names the call to add or change.
    /// - [`ErrorKind::TimedOut`] if the cluster does not accept the node within the [timeout](Self::join_timeout).
    pub async fn start(mut self) -> Result<Node, Error> {
        self.check_min_members()?;
        self.open_files().await?;
        let rng = fastrand::Rng::with_seed(self.seed.unwrap_or_else(random_seed));
        if let Some(server) = &self.server {
            self.security = server.security.clone();
            return self.join_cluster_boxed(rng).await;
        }
        #[cfg(feature = "tls")]
        {
            self.security = self.load_security()?;
        }
        let ClusterSettings { discovery, listen, advertise, gossip_keys, .. } = &self.settings;
        let source = match discovery {
            _ if listen.is_some() || advertise.is_some() || gossip_keys.is_some() => None,
            None => {
                self.is_first_start = true;
                let alone = Static::new([Member::new(self.name_or_default(), "")])?;
                Some(MemberSource::custom(Arc::new(alone)))
            }
            Some(Discovery::Custom(membership)) => Some(MemberSource::custom(membership.clone())),
            Some(_) => None,
        };
        match source {
            Some(source) => self.assemble(&source, ServedBy::Nobody, rng),
            None => self.join_cluster_boxed(rng).await,
        }
    }

    /// An `async fn` is compiled again in each crate that awaits it. This keeps discovery out of the user's build.
    fn join_cluster_boxed(self, rng: fastrand::Rng) -> BoxFuture<'static, Result<Node, Error>> {
        Box::pin(self.join_cluster(rng))
    }

    fn name_or_default(&self) -> Arc<str> {
        self.name.clone().unwrap_or_else(|| Arc::from("larder"))
    }
}

/// Closes the endpoint when the node is dropped.
struct OwnedEndpoint(PeerEndpoint);

impl Drop for OwnedEndpoint {
    fn drop(&mut self) {
        self.0.close();
    }
}

fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, message.into())
}

#[expect(clippy::disallowed_methods, reason = "seeds the node's random number generator")]
fn random_seed() -> u64 {
    fastrand::u64(..)
}
