//! [`Node`] and its [builder](NodeBuilder), which combine a core node with the system clock, a membership and
//! background tasks.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use larder_cluster::Static;
use larder_core::{
    Clock, Error, ErrorKind, Loader, LockService, Locks, Member, Membership, NodeConfig, Ring, Transport, View,
    behind::Records,
    lock::{Acquire, ClusterLocks},
};
use larder_peer::grpc::GrpcTransport;
use ring::rand::{SecureRandom, SystemRandom};
use tokio::{sync::watch, task::JoinSet};

use crate::{GroupBuilder, SystemClock};

/// How often expired entries are swept, so that their memory is freed even if they are never read again.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);

/// The maximum number of entries that one sweep examines per group. This takes tens of microseconds.
const SWEEP_ENTRIES_MAX: usize = 4096;

/// A cluster member or a standalone cache. Dropping it stops its background tasks. Nodes in the same process share no
/// state.
///
/// ```
/// use larder::{Key, Node, loader_fn};
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder::Error> {
/// let node = Node::builder().name("a").start().await?;
/// let loader = loader_fn(|key: Key| async move { Ok::<_, std::io::Error>(Some(key.to_bytes())) });
/// let echoes = node.group("echoes", loader).open()?;
/// assert_eq!(echoes.get("hello").await?.as_deref(), Some(&b"hello"[..]));
/// # Ok(()) }
/// ```
pub struct Node {
    core: larder_core::Node,
    locks: Locks,
    /// Becomes `true` when the node starts to shut down.
    draining: watch::Sender<bool>,
    /// Background tasks, aborted when the node is dropped.
    _tasks: JoinSet<()>,
}

impl Node {
    /// Returns a builder with the default settings.
    pub fn builder() -> NodeBuilder {
        NodeBuilder::default()
    }

    /// Returns a builder for a group that loads missing keys with `loader`.
    pub fn group(&self, name: impl Into<String>, loader: impl Loader) -> GroupBuilder<'_> {
        GroupBuilder::new(&self.core, name.into(), Some(Arc::new(loader)))
    }

    /// Returns a builder for a group without an origin, which holds only the values put into it.
    pub fn plain_group(&self, name: impl Into<String>) -> GroupBuilder<'_> {
        GroupBuilder::new(&self.core, name.into(), None)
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
    name: Arc<str>,
    http: Arc<str>,
    cluster: Arc<str>,
    membership: Option<Arc<dyn Membership>>,
    ring: Ring,
    transport: Option<Arc<dyn Transport>>,
    clock: Arc<dyn Clock>,
    incarnation: Option<u32>,
    seed: Option<u64>,
    #[cfg(feature = "journal")]
    clock_journal: Option<larder_origin::journal::Journal>,
    journal: Option<Arc<dyn Records>>,
    locks: Option<Arc<dyn LockService>>,
    is_first_start: bool,
}

impl Default for NodeBuilder {
    fn default() -> Self {
        Self {
            name: Arc::from("larder"),
            http: Arc::from(""),
            cluster: Arc::from(""),
            membership: None,
            ring: Ring::default(),
            transport: None,
            clock: Arc::new(SystemClock),
            incarnation: None,
            seed: None,
            #[cfg(feature = "journal")]
            clock_journal: None,
            journal: None,
            locks: None,
            is_first_start: false,
        }
    }
}

impl NodeBuilder {
    /// Sets the node's name, which identifies it in the member list.
    pub fn name(mut self, name: impl Into<Arc<str>>) -> Self {
        self.name = name.into();
        self
    }

    /// Sets the `host:port` of the node's HTTP API, which is advertised to the other nodes.
    pub fn http(mut self, http: impl Into<Arc<str>>) -> Self {
        self.http = http.into();
        self
    }

    /// Sets the cluster name. Over gRPC, the node rejects peers from other clusters, such as one that has taken over a
    /// dead member's address.
    pub fn cluster(mut self, name: impl Into<Arc<str>>) -> Self {
        self.cluster = name.into();
        self
    }

    /// Sets the source of the member list. By default, this node is the only member.
    pub fn membership(mut self, membership: impl Membership) -> Self {
        self.membership = Some(Arc::new(membership));
        self
    }

    /// Sets how keys are assigned to nodes. Must be the same on every node.
    pub fn ring(mut self, ring: Ring) -> Self {
        self.ring = ring;
        self
    }

    /// Sets the transport for requests to peers. The default is [gRPC](larder_peer::grpc), which requires peers to run
    /// [`larder_peer::grpc::serve()`].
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
    #[cfg(feature = "journal")]
    pub fn clock_journal(mut self, journal: larder_origin::journal::Journal) -> Self {
        self.clock_journal = Some(journal);
        self
    }

    /// Sets where the node persists writes until they reach the origin. Required for
    /// [write-behind](GroupBuilder::write_behind) groups. `larder::origin::behind::Behind` (feature `journal`) stores
    /// them on disk.
    pub fn journal(mut self, journal: impl Records) -> Self {
        self.journal = Some(Arc::new(journal));
        self
    }

    /// Sets the lock service. By default, the cluster's own nodes manage locks ([`ClusterLocks`]).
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

    /// Starts the node, which then follows membership changes and serves requests.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if a member's address is invalid.
    // No current membership needs to wait here, but another might wait for its first view or claim.
    #[expect(clippy::unused_async, reason = "async so that startup can wait for the cluster without an API change")]
    pub async fn start(self) -> Result<Node, Error> {
        let Self {
            name,
            http,
            membership,
            ring,
            transport,
            clock,
            incarnation,
            seed,
            locks,
            is_first_start,
            journal,
            ..
        } = self;
        let knows_all_holders = is_first_start || membership.is_none();
        let membership = match membership {
            Some(membership) => membership,
            None => Arc::new(Static::new([Member::new(name.clone(), "")])?),
        };
        let mut rng = fastrand::Rng::with_seed(seed.unwrap_or_else(random_seed));
        let config = NodeConfig {
            name,
            http,
            ring,
            incarnation: incarnation.unwrap_or_else(|| rng.u32(1..)),
            seed: rng.u64(..),
            clock: clock.clone(),
            transport: transport.unwrap_or_else(|| Arc::new(GrpcTransport::new())),
        };
        let core = larder_core::Node::new(config, membership.members().borrow().clone())?;
        core.identity().name_cluster(self.cluster);
        if let Some(journal) = journal {
            core.set_records(journal, membership.is_fixed())?;
        }
        if knows_all_holders {
            core.vouch_for_locks();
        }
        let service: Arc<dyn LockService> = match (locks, seed) {
            (Some(service), _) => service,
            (None, None) => Arc::new(ClusterLocks::new(core.clone(), secure_token_generator())),
            // A seeded run must be reproducible, so its lock tokens are predictable.
            (None, Some(_)) => {
                let rng = Mutex::new(rng.fork());
                let next_token = move || Ok(rng.lock().map_or(0, |mut rng| rng.u128(..)));
                Arc::new(ClusterLocks::new(core.clone(), next_token))
            }
        };
        core.lock_loads_with(service.clone());
        let locks = Locks::at(core.name().clone(), service, clock);
        let mut tasks = JoinSet::new();
        #[cfg(feature = "journal")]
        if let Some(journal) = self.clock_journal {
            crate::clock_reservation::restore_clock(&core, &journal, membership.is_fixed());
            tasks.spawn(crate::clock_reservation::renew_reservation(core.clone(), journal));
        }
        tasks.spawn(core.clone().keep_records());
        tasks.spawn(core.clone().follow(membership));
        tasks.spawn(core.clone().claim_slots());
        tasks.spawn(sweep(core.clone()));
        Ok(Node { core, locks, draining: watch::Sender::new(false), _tasks: tasks })
    }
}

#[expect(clippy::disallowed_methods, reason = "seeds the node's random number generator")]
fn random_seed() -> u64 {
    fastrand::u64(..)
}

/// Returns a cryptographically secure generator for lock tokens.
fn secure_token_generator() -> impl Fn() -> Result<u128, Error> + Send + Sync {
    let random = SystemRandom::new();
    move || {
        let mut bits = [0; 16];
        let rng_error = |_| Error::new(ErrorKind::Draining, "the system's random number generator failed: try again");
        random.fill(&mut bits).map_err(rng_error)?;
        Ok(u128::from_ne_bytes(bits))
    }
}

async fn sweep(node: larder_core::Node) {
    let mut ticks = tokio::time::interval(SWEEP_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        for group in node.groups() {
            group.sweep(SWEEP_ENTRIES_MAX);
        }
    }
}
