//! Builds a daemon from a configuration. This is the only module that chooses the concrete components.

use std::{future::pending, io, net::SocketAddr, path::Path, pin::pin, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use larder::{
    Loader, Member, Membership, NodeBuilder, SystemClock,
    cluster::gossip::GossipKeys,
    core::Locks,
    internal::Snapshots,
    lifecycle::{Join, announced_over_link},
    origin::{
        behind::Behind,
        journal::{self, Journal, JournalConfig},
        storage::DiskStorage,
    },
    peer::{accept::listen, grpc::GrpcTransport, http::HttpTransport, security::Security},
};
use larder_redis::RedisServer;
use tokio::{
    net::{TcpListener, UdpSocket},
    runtime::Handle,
    sync::watch,
    task::spawn_blocking,
    time::timeout,
};

use crate::{
    certificates::OtherCertificates,
    commands::Failure,
    config::{DATA_DIR, DiscoveryKind, LockBackendKind, PeerProtocol, SecretWatch, Settings, WriteMode},
    console::DaemonParts,
    http::{Api, ApiConfig},
    lock_expiry::{ExpiryRecordingLocks, LockExpiryFile},
    otlp::{OtlpClient, SpanExporter},
    proxy::ProxyPort,
    reload::{LiveParts, Reload},
};

mod cluster;
mod groups;
mod origins;
mod previous_release;
mod redis;
mod replaceable;
mod run;
mod stranded_writes;
mod waiting;
mod warm_restart;

pub(crate) use cluster::{ClusterClients, static_members};
pub(crate) use groups::{GroupHost, HostedOrigin};
use origins::OriginInterfaces;
pub(crate) use origins::missing_resource;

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
    pub async fn open(config: &Settings) -> Result<Self, Failure> {
        let Settings { node, cluster, .. } = config;
        let peers = match node.transport {
            PeerProtocol::Grpc => Some(bind(node.peer, "node.peer")?),
            PeerProtocol::Http => None,
        };
        let gossip = match cluster.discovery {
            DiscoveryKind::Gossip => {
                let bound = UdpSocket::bind(cluster.gossip).await;
                Some(bound.map_err(|error| bind_error(cluster.gossip, "cluster.gossip", &error))?)
            }
            DiscoveryKind::None
            | DiscoveryKind::Static
            | DiscoveryKind::Dns
            | DiscoveryKind::Etcd
            | DiscoveryKind::Consul => None,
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

fn bind(address: SocketAddr, key: &str) -> Result<TcpListener, Failure> {
    listen(address).map_err(|error| bind_error(address, key, &error))
}

fn bind_error(address: SocketAddr, key: &str, error: &io::Error) -> Failure {
    let advice = if error.kind() == io::ErrorKind::PermissionDenied && address.port() < 1024 {
        format!("give the process the capability CAP_NET_BIND_SERVICE, or set {key} to a port from 1024")
    } else {
        format!("set {key} to another address")
    };
    Failure::failed(format!("can't listen on {address}: {error}; {advice}"))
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

/// A node with its groups, its API and its sockets, ready to [`run`](Self::run).
pub struct Daemon {
    node: larder::Node,
    groups: Arc<GroupHost>,
    membership: Arc<dyn Membership>,
    addresses: Addresses,
    listeners: Listeners,
    redis: Option<(redis::RedisPorts, RedisServer)>,
    proxy: Option<Box<(ProxyPort, larder_core::Group)>>,
    api: Api,
    locks: Locks,
    console: DaemonParts,
    expiry_file: Option<Arc<LockExpiryFile>>,
    /// Set when the node is told to stop. It is then not ready.
    stopping: watch::Sender<bool>,
    /// Set `shutdown_delay` later.
    draining: watch::Sender<bool>,
    shutdown_delay: Duration,
    /// Whether the membership may ignore that this node drains.
    may_keep_slots: bool,
    drain_timeout: Duration,
    copy_overtime: Duration,
    reload: Reload,
    /// The node's durable state, if the configuration needs any.
    journal: Option<Journal>,
    /// Sends spans to a receiver, if one is configured.
    exporter: Option<Box<SpanExporter>>,
}

/// Builds a daemon, with each origin's loader passed through `wrap_loader`. `is_first_start` declares that no lock from
/// an earlier run can still be held. Startup waits for an unreachable registry: if `stop` completes first, the node
/// leaves the cluster and this returns `None`.
pub async fn build_daemon(
    config: &Settings,
    mut listeners: Listeners,
    is_first_start: bool,
    wrap_loader: impl Fn(Arc<dyn Loader>) -> Arc<dyn Loader>,
    stop: impl Future<Output = ()>,
) -> Result<Option<Daemon>, Failure> {
    let to_failure = |error: larder::Error| Failure::failed(error.to_string());
    let mut stop = pin!(stop);
    let redis_ports = redis::RedisPorts::bind(config)?;
    let proxy = config.proxy.listen.map(|address| bind(address, "proxy.listen")).transpose()?;
    let proxy = proxy.map(|listener| ProxyPort::open(listener, &config.proxy).map(Box::new));
    let proxy = proxy.transpose().map_err(Failure::failed)?;
    let security = Security::new(config.security_settings());
    let security = security.map_err(|error| Failure::failed(format!("security: {error}")))?;
    let tracing_secrets = SecretWatch::new(config, "tracing".into(), &config.tracing);
    let otlp =
        OtlpClient::of_daemon(config).map_err(Failure::failed)?.map(|client| Arc::new(ArcSwap::from_pointee(client)));
    let gossip_keys = GossipKeys::new(config.gossip_keys()).map_err(to_failure)?.for_cluster(&config.cluster.name);
    let addresses = listeners.addresses().map_err(|error| Failure::failed(format!("no address: {error}")))?;
    let http = config.node.advertised(addresses.clients);
    let address = addresses.peers.map_or_else(|| http.clone(), |peers| config.node.advertised(peers));
    let name: Arc<str> = match (config.cluster.discovery, &config.node.name) {
        // DNS discovery names members by their addresses.
        (DiscoveryKind::Dns, None) => address.as_str().into(),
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
    let (seed, mut clients) = (rng.u64(..), ClusterClients::new(config));
    let (gossip, listener) = ((listeners.gossip.take(), &gossip_keys), listeners.peers.take());
    let mut probes = Box::pin(waiting::answer_http(&listeners, security.clone()));
    let prepare = async {
        let (journal, origins) = (open_journal(config).await?, open_origins(config).await?);
        stranded_writes::check(config, journal.as_ref()).await?;
        let expiry_file = open_lock_expiry_file(config, &name)?.map(Arc::new);
        let service = clients.lock_service(&config.cluster, seed).map_err(to_failure)?;
        let (membership, list) = clients.membership(config, me, gossip, rng.u64(..)).await?;
        Ok::<_, Failure>((journal, origins, expiry_file, service, membership, list))
    };
    let (journal, origins, expiry_file, service, mut membership, list) = tokio::select! {
        prepared = Box::pin(prepare) => prepared?,
        () = &mut stop => {
            ProxyPort::abandon(proxy, config.drain_time().timeout).await;
            return Ok(None);
        }
        never = &mut probes => match never {},
    };

    security.follow(&membership);
    let mut builder = larder::Node::builder().name(name).http(http).ring(config.cluster.ring);
    builder =
        builder.cluster(config.cluster.name.as_str()).incarnation(incarnation).min_members(config.cluster.min_members);
    builder = builder.failover_wait(config.cluster.failover_wait);
    let data_dir = config.data_dir().or_else(|| config.node.data_dir.clone());
    let is_alone = config.cluster.discovery == DiscoveryKind::None;
    let snapshots = Snapshots::take(data_dir.clone(), is_alone, journal.as_ref().map(Journal::clock_floor));
    let snapshots = Arc::new(snapshots.await.map_err(to_failure)?);
    if let Some(dir) = data_dir {
        builder = builder.consent_dir(dir);
    }
    let uses_dns = config.cluster.discovery == DiscoveryKind::Dns;
    if uses_dns && config.node.transport == PeerProtocol::Grpc {
        membership = announced_over_link(membership, &builder, &security);
    }
    builder = match config.node.transport {
        PeerProtocol::Grpc => builder.transport(GrpcTransport::with_security(security.clone())),
        PeerProtocol::Http if security.has_tls() => builder.transport(HttpTransport::with_security(security.clone())),
        PeerProtocol::Http => builder.transport(HttpTransport::new()),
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
    builder = builder.membership(membership.clone());
    if let Some(service) = service {
        builder = builder.locks(service);
    }
    if is_first_start || expiry_file.as_ref().is_some_and(|expiry_file| expiry_file.is_over()) {
        builder = builder.first_start();
    }
    let address = (config.cluster.discovery != DiscoveryKind::None).then_some(address);
    let drain_timeout = config.drain_time().timeout;
    let join = Join { builder, address, security: security.clone(), listener, leave_time_max: drain_timeout };
    let start = |builder: NodeBuilder, peers: Option<TcpListener>| async {
        let node = builder.start().await?;
        node.core().limit_handoffs(config.node.handoff);
        if let Some(expiry_file) = &expiry_file {
            node.core().limit_earlier_locks(expiry_file.earlier_locks_left());
        }
        let redis = redis::server(node.core().clone(), config);
        let start_exporter = |client| SpanExporter::new(client, node.core(), config);
        let exporter = otlp.clone().map(start_exporter).transpose()?.map(Box::new);
        let groups = Arc::new(GroupHost::new(node.core().clone(), config, journal.clone(), behind, snapshots.clone()));
        for ((name, group), origin) in config.groups.iter().zip(origins) {
            groups.open(name, group, origin, &wrap_loader)?;
        }
        // The probes are answered meanwhile, and no other request is.
        let core = node.core().clone();
        if let Err(error) = spawn_blocking(move || snapshots.restore_all(&core)).await {
            tracing::error!(%error, "failed to load the saved entries");
        }
        Ok((node, groups, redis, exporter, peers))
    };
    // A node that has taken its snapshot must finish its start, so that it can save the entries again.
    let restarts_warm = is_alone && config.groups.values().any(|group| group.warm_restart);
    let stop = async { if restarts_warm { pending().await } else { stop.await } };
    let mut running = Box::new(config.clone());
    let joined = tokio::select! {
        joined = Box::pin(join.run(&*membership, start, stop)) => joined,
        never = probes => match never {},
        never = Box::pin(clients.follow_secrets(&mut running.cluster)) => match never {},
    };
    let Ok(Some((node, groups, redis, exporter, peers))) = joined else {
        ProxyPort::abandon(proxy, drain_timeout).await;
        if let Some(journal) = journal {
            // If closing times out, the journal is checked at the next start.
            let _in_time = timeout(drain_timeout, journal.close()).await;
        }
        return joined.map(|_| None).map_err(to_failure);
    };

    let (draining, draining_rx) = watch::channel(false);
    let shutdown_delay = config.node.shutdown_delay;
    let stopping = if shutdown_delay.is_zero() { draining.clone() } else { watch::Sender::new(false) };
    let locks = expiry_file
        .as_ref()
        .map_or_else(|| node.locks().clone(), |expiry_file| locks_with_expiry_file(&node, expiry_file.clone()));
    let max_ages = config.max_ages();
    let api = ApiConfig { node: node.core().clone(), locks: locks.clone(), max_ages, draining: draining_rx };
    let api = Api::of_daemon(api, security, stopping.subscribe()).with_own_hosts(config.security.insecure);
    let gossip_keys = (config.cluster.discovery == DiscoveryKind::Gossip).then_some(gossip_keys);
    let tracing = otlp.map(|client| (tracing_secrets, client));
    let fence_rollbacks = clients.fence_rollbacks.take();
    let etcd_quota = clients.etcd_quota(&running.cluster, seed).map_err(to_failure)?;
    let certificates = Arc::new(OtherCertificates::default());
    certificates.refresh(&running);
    api.set_certificate_source(certificates.clone());
    let parts = LiveParts {
        groups: Arc::downgrade(&groups),
        cluster: clients,
        tracing,
        proxy: proxy.as_ref().map(|port| Arc::downgrade(&port.counters())).unwrap_or_default(),
        certificates: certificates.clone(),
        runtime: Handle::current(),
    };
    let reload = Reload::of_daemon(*running, list, gossip_keys, Some(parts), api.clone());
    let external_locks = (config.cluster.locks != LockBackendKind::Cluster).then(|| locks.clone());
    let console = DaemonParts {
        external_locks,
        fence_rollbacks,
        etcd_quota,
        certificates,
        masks_keys: config.console.mask_keys,
        groups: Arc::downgrade(&groups),
        reload: reload.clone(),
        redis: redis.clone(),
        redis_groups: config.redis.has_port().then(|| [config.redis.databases(), &config.redis.prefixes].concat()),
        proxy: proxy.as_ref().map(|proxy| proxy.counters()),
    };
    let proxy = proxy.map(|port| {
        let pages = node.core().group(&config.proxy.group)?;
        // A purge that waits in the client listener's queue may be served before the proxy starts to use the group.
        larder_core::internal::mark_reproducible(&pages);
        Ok(Box::new((*port, pages)))
    });
    let proxy = proxy.transpose().map_err(to_failure)?;
    Ok(Some(Daemon {
        node,
        groups,
        membership,
        addresses,
        listeners: Listeners { peers, ..listeners },
        redis: redis_ports.map(|ports| (ports, redis)),
        proxy,
        api,
        locks,
        console,
        expiry_file,
        stopping,
        draining,
        shutdown_delay,
        may_keep_slots: uses_dns,
        drain_timeout,
        copy_overtime: config.drain_time().copy_overtime,
        reload,
        journal,
        exporter,
    }))
}

/// Opens the origins of all groups, in the order of their names.
async fn open_origins(config: &Settings) -> Result<Vec<HostedOrigin>, Failure> {
    let mut origins = Vec::new();
    for name in config.groups.keys() {
        HostedOrigin::check(config, name).await?;
        origins.push(HostedOrigin::new(config, name)?);
    }
    Ok(origins)
}

/// Opens the journal in the data directory, if a group writes to its origin or the node manages locks.
async fn open_journal(config: &Settings) -> Result<Option<Journal>, Failure> {
    let Some(dir) = config.data_dir() else { return Ok(None) };
    let storage = DiskStorage::new(journal::path_in(dir));
    let opened = Journal::open(storage, JournalConfig::default(), SystemClock).await;
    opened.map(Some).map_err(|error| Failure::failed(format!("node.data_dir: {error}")))
}

/// Opens the lock expiry file if this is a standalone node that manages its own locks.
fn open_lock_expiry_file(config: &Settings, name: &str) -> Result<Option<LockExpiryFile>, Failure> {
    let Settings { cluster, .. } = config;
    if cluster.locks != LockBackendKind::Cluster || cluster.discovery != DiscoveryKind::None {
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

#[expect(clippy::disallowed_methods, reason = "seeds the daemon's random number generator")]
fn new_rng() -> fastrand::Rng {
    fastrand::Rng::with_seed(fastrand::u64(..))
}

impl Daemon {
    /// Sets the function that reads the configuration again. Without one, a reload changes nothing.
    pub fn reloading_from(self, read: impl Fn() -> Result<Settings, Failure> + Send + Sync + 'static) -> Self {
        Self { reload: self.reload.reading_settings(read), ..self }
    }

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

    /// Returns the address for Redis clients, if `redis.listen` is set.
    #[must_use]
    pub fn redis_address(&self) -> Option<SocketAddr> {
        self.redis.as_ref()?.0.standalone_address()
    }

    pub(crate) fn redis_cluster_address(&self) -> Option<SocketAddr> {
        self.redis.as_ref()?.0.cluster_address()
    }

    pub(crate) fn proxy_url(&self) -> Option<&str> {
        Some(&self.proxy.as_ref()?.0.url)
    }

    /// Returns whether the daemon's listeners serve TLS.
    #[must_use]
    pub fn has_tls(&self) -> bool {
        self.api.security().has_tls()
    }

    /// Returns the API, which knows whether the node is ready, and whether the node was told to stop.
    pub(crate) fn readiness(&self) -> (Api, watch::Receiver<bool>) {
        (self.api.clone(), self.stopping.subscribe())
    }

    /// Returns a handle for reloading the configuration while the daemon runs.
    #[must_use]
    pub fn reload(&self) -> Reload {
        self.reload.clone()
    }
}
