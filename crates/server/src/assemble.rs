//! Builds a daemon from a configuration. This is the only module that chooses the concrete components.

use std::{
    collections::{BTreeMap, HashMap},
    future::{Future, pending},
    io,
    net::SocketAddr,
    path::Path,
    pin::pin,
    sync::Arc,
};

use larder::{
    Loader, Member, Membership, SystemClock,
    cluster::{
        Consul, ConsulConfig, ConsulScope, Etcd, EtcdConfig, Static, TlsFiles,
        dns::{Dns, DnsConfig},
        gossip::{Gossip, GossipConfig, GossipKeys, best_address},
        locks::{ConsulLocks, EtcdLocks, RedisConfig as LocksConfig, RedisLocks},
    },
    core::{LockService, Locks, NodeIdentity, changes::ChangeFeed},
    lifecycle::{DrainBudget, join, wait_until_accepted},
    origin::{
        behind::Behind,
        journal::{self, Journal, JournalConfig},
        storage::DiskStorage,
    },
    peer::{accept::listen, grpc::GrpcTransport, http::HttpTransport, security::Security},
};
use tokio::{
    net::{TcpListener, UdpSocket, lookup_host},
    sync::watch,
    time::timeout,
};

use crate::{
    commands::Failure,
    config::{self, ClusterConfig, Config, DATA_DIR, DaemonConfig, Discovery, LockBackend, Transport, WriteMode},
    console::DaemonParts,
    http::{Api, ApiConfig, HttpLimits},
    lock_note::{ExpiryRecordingLocks, LockExpiryFile},
    otlp::{Exporter, OtlpClient},
    reload::Reload,
};

mod origins;
mod run;
mod waiting;

pub(crate) use origins::missing_resource;
pub use origins::{Origin, origin};

/// A daemon's sockets. They are bound first, so that startup fails early if a port is in use.
pub struct Listeners {
    /// Serves clients, and peers that use the HTTP transport.
    pub clients: TcpListener,
    /// Serves gRPC peers and clients. `None` if the transport is HTTP.
    pub peers: Option<TcpListener>,
    /// Serves health checks, metrics and the admin API.
    pub admin: TcpListener,
    /// The gossip socket, if discovery uses gossip.
    pub gossip: Option<UdpSocket>,
}

impl Listeners {
    /// Binds the configured addresses.
    ///
    /// # Errors
    ///
    /// Fails if an address cannot be bound.
    pub async fn bind(config: &Config) -> Result<Self, Failure> {
        let Config { node, cluster, .. } = config;
        let bind_error = |address: SocketAddr, key: &str, error: io::Error| {
            Failure::failed(format!("can't listen on {address}: {error}; set {key} to another address, or port 0"))
        };
        let bind = |address: SocketAddr, key: &str| listen(address).map_err(|error| bind_error(address, key, error));
        let peers = match node.transport {
            Transport::Grpc => Some(bind(node.peer, "node.peer")?),
            Transport::Http => None,
        };
        let gossip = match cluster.discovery {
            Discovery::Gossip => {
                let bound = UdpSocket::bind(cluster.gossip).await;
                Some(bound.map_err(|error| bind_error(cluster.gossip, "cluster.gossip", error))?)
            }
            Discovery::None | Discovery::Static | Discovery::Dns | Discovery::Etcd | Discovery::Consul => None,
        };
        let (clients, admin) = (bind(node.listen, "node.listen")?, bind(node.admin, "node.admin")?);
        Ok(Self { clients, peers, admin, gossip })
    }

    /// Returns the addresses that the sockets are bound to.
    ///
    /// # Errors
    ///
    /// Fails if the operating system cannot report an address.
    pub fn addresses(&self) -> io::Result<Addresses> {
        let peers = self.peers.as_ref().map(TcpListener::local_addr).transpose()?;
        let gossip = self.gossip.as_ref().map(UdpSocket::local_addr).transpose()?;
        Ok(Addresses { clients: self.clients.local_addr()?, peers, gossip, admin: self.admin.local_addr()? })
    }
}

/// The addresses that a daemon listens on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Addresses {
    /// The address of the client HTTP API.
    pub clients: SocketAddr,
    /// The gRPC address for peers and clients.
    pub peers: Option<SocketAddr>,
    /// The UDP address for gossip.
    pub gossip: Option<SocketAddr>,
    /// The address of the admin API.
    pub admin: SocketAddr,
}

/// A group and the feed of external changes to its origin.
type GroupFeed = (larder::core::Group, Arc<dyn ChangeFeed>);

/// A node with its groups, its API and its sockets, ready to [`run`](Self::run).
pub struct Daemon {
    node: larder::Node,
    feeds: Vec<GroupFeed>,
    membership: Arc<dyn Membership>,
    addresses: Addresses,
    listeners: Listeners,
    api: Api,
    locks: Locks,
    console: DaemonParts,
    expiry_file: Option<Arc<LockExpiryFile>>,
    limits: HttpLimits,
    draining: watch::Sender<bool>,
    drain_budget: DrainBudget,
    reload: Reload,
    /// The node's durable state, if the configuration needs any.
    journal: Option<Journal>,
    /// Flushes journaled writes to their origins, if any group uses write-behind.
    behind: Option<Behind>,
    /// Sends spans to a receiver, if one is configured.
    exporter: Option<Box<Exporter>>,
}

/// Builds a daemon from `config`. The daemon calls `read` to reload its configuration. `is_first_start` declares that
/// no lock from an earlier run can still be held.
///
/// # Errors
///
/// Fails if an origin cannot be opened or the node cannot join, for example because a live node has the same name.
pub async fn assemble(
    config: &Config,
    listeners: Listeners,
    is_first_start: bool,
    read: impl Fn() -> Result<Config, Failure> + Send + Sync + 'static,
) -> Result<Daemon, Failure> {
    let daemon = assemble_around(config, listeners, is_first_start, |loader| loader).await?;
    Ok(Daemon { reload: daemon.reload.reading(read), ..daemon })
}

/// Like [`assemble`], but cancellable, since startup waits for an unreachable registry. If `stop` completes first, the
/// node leaves the cluster and this returns `None`.
///
/// # Errors
///
/// As for [`assemble`].
pub async fn assemble_unless(
    config: &Config,
    listeners: Listeners,
    is_first_start: bool,
    read: impl Fn() -> Result<Config, Failure> + Send + Sync + 'static,
    stop: impl Future<Output = ()>,
) -> Result<Option<Daemon>, Failure> {
    assemble_daemon(&config.clone().into(), listeners, is_first_start, move || read().map(Into::into), stop).await
}

/// Like [`assemble_unless`], for a configuration that may have certificates and tokens.
///
/// # Errors
///
/// As for [`assemble`], or if the certificate files are unusable.
pub async fn assemble_daemon(
    config: &DaemonConfig,
    listeners: Listeners,
    is_first_start: bool,
    read: impl Fn() -> Result<DaemonConfig, Failure> + Send + Sync + 'static,
    stop: impl Future<Output = ()>,
) -> Result<Option<Daemon>, Failure> {
    let daemon = assemble_parts(config, listeners, is_first_start, |loader| loader, stop).await?;
    Ok(daemon.map(|daemon| Daemon { reload: daemon.reload.reading_all(read), ..daemon }))
}

/// Like [`assemble`], but wraps each origin's loader with `wrap_loader`. The configuration cannot be reloaded.
///
/// # Errors
///
/// As for [`assemble`].
pub async fn assemble_around(
    config: &Config,
    listeners: Listeners,
    is_first_start: bool,
    wrap_loader: impl Fn(Arc<dyn Loader>) -> Arc<dyn Loader>,
) -> Result<Daemon, Failure> {
    let daemon = assemble_parts(&config.clone().into(), listeners, is_first_start, wrap_loader, pending()).await?;
    daemon.ok_or_else(|| Failure::failed("startup was cancelled"))
}

async fn assemble_parts(
    whole: &DaemonConfig,
    mut listeners: Listeners,
    is_first_start: bool,
    wrap_loader: impl Fn(Arc<dyn Loader>) -> Arc<dyn Loader>,
    stop: impl Future<Output = ()>,
) -> Result<Option<Daemon>, Failure> {
    let to_failure = |error: larder::Error| Failure::failed(error.to_string());
    let (config, mut stop) = (whole.config(), pin!(stop));
    let security = Security::new(whole.security_settings());
    let security = security.map_err(|error| Failure::failed(format!("security: {error}")))?;
    let otlp = OtlpClient::new(&whole.observability.tracing).map_err(Failure::failed)?.map(Box::new);
    let gossip_keys = GossipKeys::new(config.gossip_keys()).map_err(to_failure)?;
    let addresses = listeners.addresses().map_err(|error| Failure::failed(format!("no address: {error}")))?;
    let http = config.node.advertised(addresses.clients);
    let address = addresses.peers.map_or_else(|| http.clone(), |peers| config.node.advertised(peers));
    let name: Arc<str> = match (config.cluster.discovery, &config.node.name) {
        // DNS discovery names members by their addresses.
        (Discovery::Dns, None) => address.as_str().into(),
        _ => config.node.name(addresses.peers.unwrap_or(config.node.peer).port()).into(),
    };
    let mut rng = new_rng();
    let incarnation = rng.u32(1..);
    let me = Member {
        incarnation,
        http: http.clone().into(),
        weight: config.node.weight,
        zone: config.node.zone.as_str().into(),
        ..Member::new(name.clone(), address.as_str())
    };

    // Do everything that can fail before announcing this node, because peers wait for an announced node. The journal is
    // needed first because the node's clock must start above the timestamps in it.
    let seed = rng.u64(..);
    let prepare = async {
        let (journal, origins) = (open_journal(config).await?, open_origins(whole, wrap_loader).await?);
        let expiry_file = open_lock_expiry_file(config, &name)?.map(Arc::new);
        let service = lock_service(&config.cluster, seed).map_err(to_failure)?;
        let (membership, list) = membership(config, me, &mut listeners, &gossip_keys, rng.u64(..)).await?;
        Ok::<_, Failure>((journal, origins, expiry_file, service, membership, list))
    };
    let (journal, origins, expiry_file, service, membership, list) = tokio::select! {
        prepared = Box::pin(prepare) => prepared?,
        () = &mut stop => return Ok(None),
    };

    security.follow(&membership);
    let mut builder = larder::Node::builder().name(name.clone()).http(http).ring(config.cluster.ring);
    builder = builder.cluster(config.cluster.name.as_str());
    builder = match config.node.transport {
        Transport::Grpc => builder.transport(GrpcTransport::with_security(security.clone())),
        Transport::Http if security.has_tls() => builder.transport(HttpTransport::with_security(security.clone())),
        Transport::Http => builder.transport(HttpTransport::new()),
    };
    if let Some(journal) = &journal {
        builder = builder.clock_journal(journal.clone());
    }
    let has_write_behind = config.groups.values().any(|group| group.write == WriteMode::Behind);
    let behind = journal.clone().filter(|_| has_write_behind).map(Behind::from_journal);
    if let Some(behind) = &behind {
        builder = builder.journal(behind.clone());
    }
    // Do not set a seed, because that would make lock tokens predictable.
    builder = builder.membership(membership.clone()).incarnation(incarnation);
    if let Some(service) = service {
        builder = builder.locks(service);
    }
    if is_first_start || expiry_file.as_ref().is_some_and(|expiry_file| expiry_file.is_over()) {
        builder = builder.first_start();
    }
    let start = async {
        let has_tls_peers = security.has_tls() && config.cluster.discovery != Discovery::None;
        if has_tls_peers && config.node.transport == Transport::Http {
            // This transport has no claims, so there is nothing to wait for.
            let listed = config.cluster.members.iter().find(|member| *member.name == *name);
            security.check_own_certificate(listed.map_or(&address, |me| &me.address))?;
        } else if has_tls_peers {
            let identity = NodeIdentity::new(name.clone(), incarnation, Arc::new(SystemClock));
            identity.name_cluster(config.cluster.name.as_str().into());
            membership.look().await;
            tokio::select! {
                accepted = wait_until_accepted(&security, (&identity, &address), &*membership) => accepted?,
                never = Box::pin(waiting::answer_while_waiting(&listeners, &security)) => match never {},
            }
        }
        let node = builder.start().await?;
        node.core().limit_handoffs(config.node.handoff);
        let start_exporter =
            |client| Exporter::new(client, node.core(), &whole.observability.tracing, &config.cluster.name);
        let exporter = otlp.map(start_exporter).transpose()?.map(Box::new);
        let feeds = open_groups(config, &node, origins)?;
        Ok((node, feeds, exporter))
    };
    let joined = Box::pin(join(&*membership, config.node.drain_timeout, start, stop)).await;
    let Ok(Some((node, feeds, exporter))) = joined else {
        if let Some(journal) = journal {
            // If closing times out, the journal is checked at the next start.
            let _in_time = timeout(config.node.drain_timeout, journal.close()).await;
        }
        return joined.map(|_| None).map_err(to_failure);
    };

    let (draining, draining_rx) = watch::channel(false);
    let locks = expiry_file
        .as_ref()
        .map_or_else(|| node.locks().clone(), |expiry_file| locks_with_expiry_file(&node, expiry_file.clone()));
    let max_ages: HashMap<_, _> =
        config.groups.iter().map(|(name, group)| (name.clone(), group.downstream_max_age)).collect();
    let api = ApiConfig { node: node.core().clone(), locks: locks.clone(), max_ages, draining: draining_rx };
    let api = Api::with_security(api, security);
    let limits = HttpLimits { drain_time_max: config.node.drain_timeout, ..HttpLimits::default() };
    let gossip_keys = (config.cluster.discovery == Discovery::Gossip).then_some(gossip_keys);
    let reload = Reload::of_daemon(whole.clone(), list, gossip_keys, api.clone());
    let is_registered = match config.cluster.discovery {
        Discovery::Gossip | Discovery::Etcd | Discovery::Consul => true,
        Discovery::None | Discovery::Static | Discovery::Dns => false,
    };
    let drain_budget = DrainBudget::new(config.node.drain_timeout, is_registered, behind.is_some());
    let external_locks = (config.cluster.locks != LockBackend::Cluster).then(|| locks.clone());
    let console = DaemonParts { external_locks, masks_keys: whole.observability.console.mask_keys };
    Ok(Some(Daemon {
        node,
        feeds,
        membership,
        addresses,
        listeners,
        api,
        locks,
        console,
        expiry_file,
        limits,
        draining,
        drain_budget,
        reload,
        journal,
        behind,
        exporter,
    }))
}

/// Opens each group's origin and wraps its loader with `wrap_loader`.
async fn open_origins(
    whole: &DaemonConfig,
    wrap_loader: impl Fn(Arc<dyn Loader>) -> Arc<dyn Loader>,
) -> Result<BTreeMap<String, Origin>, Failure> {
    let mut origins = BTreeMap::new();
    for (name, group) in &whole.config.groups {
        let opened = origins::open_origin(&group.origin, whole.origin_options.get(name)).await;
        let Origin { loader, store, changes } =
            opened.map_err(|error| Failure::failed(format!("groups.{name}.origin: {error}")))?;
        if group.write != WriteMode::None && store.is_none() {
            return Err(Failure::failed(format!("groups.{name}.write: the origin does not support writes")));
        }
        origins.insert(name.clone(), Origin { loader: loader.map(&wrap_loader), store, changes });
    }
    Ok(origins)
}

/// Opens all groups and returns those whose origin has a change feed.
fn open_groups(
    config: &Config,
    node: &larder::Node,
    mut origins: BTreeMap<String, Origin>,
) -> Result<Vec<GroupFeed>, larder::Error> {
    let mut feeds = Vec::new();
    for (name, group) in &config.groups {
        let Origin { loader, store, changes } = origins.remove(name).unwrap_or_default();
        let (core, settings) = (node.core(), group.settings());
        let group = match (group.write, loader, store) {
            (WriteMode::Through, Some(loader), Some(store)) => {
                core.open_group_through(name, settings, loader, store)?
            }
            (WriteMode::Behind, Some(loader), Some(store)) => {
                core.open_group_behind(name, settings, loader, store, group.write_delay)?
            }
            (_, loader, _) => core.open_group(name, settings, loader)?,
        };
        feeds.extend(changes.map(|changes| (group, changes)));
    }
    Ok(feeds)
}

/// Opens the journal in the data directory, if a group writes to its origin or the node manages locks.
async fn open_journal(config: &Config) -> Result<Option<Journal>, Failure> {
    let Some(dir) = config.data_dir() else { return Ok(None) };
    let storage = DiskStorage::new(journal::path_in(dir));
    let opened = Journal::open(storage, JournalConfig::default(), SystemClock).await;
    opened.map(Some).map_err(|error| Failure::failed(format!("node.data_dir: {error}")))
}

/// Creates the configured membership. For static discovery, also returns the list so that a reload can update it.
/// Self-registering backends register `me` on the first announcement.
async fn membership(
    config: &Config,
    me: Member,
    listeners: &mut Listeners,
    gossip_keys: &GossipKeys,
    seed: u64,
) -> Result<(Arc<dyn Membership>, Option<Static>), Failure> {
    let to_failure = |error: larder::Error| Failure::failed(error.to_string());
    let Config { node, cluster, .. } = config;
    let membership: Arc<dyn Membership> = match cluster.discovery {
        Discovery::None => {
            // A standalone node has no peers that need to tell its incarnations apart.
            Arc::new(Static::new([Member { incarnation: 0, ..me }]).map_err(to_failure)?)
        }
        Discovery::Static => {
            let list = Static::new(static_members(config)).map_err(to_failure)?;
            return Ok((Arc::new(list.clone()), Some(list)));
        }
        Discovery::Dns => {
            let name = cluster.dns_name.clone().ok_or_else(|| Failure::failed("cluster.dns_name is missing"))?;
            let dns = DnsConfig { every: cluster.dns_interval, ..DnsConfig::new(name) };
            Arc::new(Dns::start_as(dns, &*me.name).await.map_err(to_failure)?)
        }
        Discovery::Gossip => {
            let socket = listeners.gossip.take().ok_or_else(|| Failure::failed("there is no socket for gossip"))?;
            let bound = socket.local_addr().map_err(|error| Failure::failed(format!("no address: {error}")))?;
            let seeds = cluster.seeds.clone();
            let advertise = resolve_advertised(&node.advertised(bound), bound).await?;
            let gossip = GossipConfig { advertise, seeds, seed, ..GossipConfig::new(me, Arc::new(SystemClock)) };
            let dir = config.data_dir().or_else(|| node.data_dir.clone());
            Arc::new(Gossip::start_with_keys(gossip, socket, gossip_keys.clone(), dir).await.map_err(to_failure)?)
        }
        Discovery::Etcd => Arc::new(Etcd::new(etcd_config(cluster), me, SystemClock, seed).map_err(to_failure)?),
        Discovery::Consul => {
            let scope = consul_scope(cluster);
            Arc::new(Consul::in_scope(consul_config(cluster), &scope, me, SystemClock, seed).map_err(to_failure)?)
        }
    };
    Ok((membership, None))
}

/// Creates the external lock service, or returns `None` if the cluster manages its own locks.
fn lock_service(cluster: &ClusterConfig, seed: u64) -> Result<Option<Arc<dyn LockService>>, larder::Error> {
    let clock = SystemClock;
    Ok(match cluster.locks {
        LockBackend::Cluster => None,
        LockBackend::Etcd => Some(Arc::new(EtcdLocks::new(etcd_config(cluster), clock, seed)?)),
        LockBackend::Consul => {
            let session_ttl_min = cluster.consul_session_ttl_min;
            let scope = consul_scope(cluster);
            Some(Arc::new(ConsulLocks::in_scope(consul_config(cluster), scope, session_ttl_min, clock, seed)?))
        }
        LockBackend::Redis => {
            let [ca, cert, key] = [&cluster.redis_ca, &cluster.redis_cert, &cluster.redis_key].map(Clone::clone);
            let config = LocksConfig::new(cluster.redis.reveal());
            Some(Arc::new(RedisLocks::with_tls(config, TlsFiles { ca, cert, key }, clock, seed)?))
        }
    })
}

/// Opens the lock expiry file if this is a standalone node that manages its own locks.
fn open_lock_expiry_file(config: &Config, name: &str) -> Result<Option<LockExpiryFile>, Failure> {
    let Config { cluster, .. } = config;
    if cluster.locks != LockBackend::Cluster || cluster.discovery != Discovery::None {
        return Ok(None);
    }
    let dir = config.node.data_dir.as_deref().unwrap_or(Path::new(DATA_DIR));
    let read_error =
        |error| Failure::failed(format!("the lock expiry file in {} can't be read: {error}", dir.display()));
    LockExpiryFile::open(dir, name).map(Some).map_err(read_error)
}

/// Wraps the node's lock service so that it updates the expiry file before granting a lock.
fn locks_with_expiry_file(node: &larder::Node, expiry_file: Arc<LockExpiryFile>) -> Locks {
    let service = ExpiryRecordingLocks::new(node.locks().service().clone(), expiry_file);
    Locks::at(node.core().name().clone(), service, SystemClock)
}

/// Returns the members listed in the configuration.
pub(crate) fn static_members(config: &Config) -> impl Iterator<Item = Member> {
    config.cluster.members.iter().map(|it| match config.node.transport {
        Transport::Grpc => Member::new(it.name.as_str(), it.address.as_str()),
        Transport::Http => http_member(it),
    })
}

fn etcd_config(cluster: &config::ClusterConfig) -> EtcdConfig {
    let user = (cluster.etcd_user.clone(), cluster.etcd_password.reveal().to_owned());
    EtcdConfig {
        endpoints: cluster.etcd.clone(),
        prefix: cluster.etcd_prefix.clone(),
        user: Some(user).filter(|(name, _)| !name.is_empty()),
        tls: TlsFiles { ca: cluster.etcd_ca.clone(), cert: cluster.etcd_cert.clone(), key: cluster.etcd_key.clone() },
        lease_ttl: cluster.lease_ttl,
    }
}

fn consul_config(cluster: &config::ClusterConfig) -> ConsulConfig {
    let token = Some(cluster.consul_token.reveal().to_owned()).filter(|token| !token.is_empty());
    let service = cluster.consul_service.clone();
    let files = [&cluster.consul_ca, &cluster.consul_cert, &cluster.consul_key];
    let [ca, cert, key] = files.map(Clone::clone);
    let tls = TlsFiles { ca, cert, key };
    ConsulConfig { service, token, tls, lease_ttl: cluster.lease_ttl, ..ConsulConfig::new(&cluster.consul) }
}

fn consul_scope(cluster: &config::ClusterConfig) -> ConsulScope {
    let non_empty = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    ConsulScope {
        datacenter: non_empty(&cluster.consul_datacenter),
        partition: non_empty(&cluster.consul_partition),
        namespace: non_empty(&cluster.consul_namespace),
    }
}

/// Resolves `host` to the address that peers should use to reach the socket at `bound`.
async fn resolve_advertised(host: &str, bound: SocketAddr) -> Result<SocketAddr, Failure> {
    let not_found =
        |reason: &str| Failure::failed(format!("can't look up {host}: {reason}; set node.advertise to an IP address"));
    let found = lookup_host(host).await.map_err(|error| not_found(&error.to_string()))?;
    best_address(bound, found).ok_or_else(|| not_found("it has no address"))
}

#[expect(clippy::disallowed_methods, reason = "seeds the daemon's random number generator")]
fn new_rng() -> fastrand::Rng {
    fastrand::Rng::with_seed(fastrand::u64(..))
}

impl Daemon {
    /// Returns the node, for programs that run the daemon in-process.
    #[must_use]
    pub fn node(&self) -> &larder::Node {
        &self.node
    }

    /// Returns the addresses that the daemon listens on.
    #[must_use]
    pub fn addresses(&self) -> Addresses {
        self.addresses
    }

    /// Returns whether the daemon's listeners serve TLS.
    #[must_use]
    pub fn has_tls(&self) -> bool {
        self.api.security().has_tls()
    }

    /// Returns a handle for reloading the configuration while the daemon runs.
    #[must_use]
    pub fn reload(&self) -> Reload {
        self.reload.clone()
    }
}

/// Creates a static member for the HTTP transport, where peers and clients use the same address.
fn http_member(config: &config::MemberConfig) -> Member {
    let address = config.address.as_str();
    let http = address.split_once("://").map_or(address, |(_, rest)| rest).trim_end_matches('/');
    Member { http: http.into(), ..Member::new(config.name.as_str(), address) }
}
