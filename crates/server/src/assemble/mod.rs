//! Builds a daemon from a configuration. This is the only module that chooses the concrete components.

use std::{future::pending, io, net::SocketAddr, sync::Arc, time::Duration};

use larder::{
    core::{Loader, Locks},
    peer::accept::listen,
    setup::SystemClock,
};
use larder_redis::RedisServer;
use tokio::{
    net::{TcpListener, UdpSocket},
    runtime::Handle,
    sync::watch,
};

use self::{
    origins::OriginInterfaces,
    ports::ClientPorts,
    redis::RedisPorts,
    start::{NodeFiles, NodeServices, StartedNode, Startup},
};
use crate::{
    certificates::OtherCertificates,
    commands::Failure,
    config::{DiscoveryKind, LockBackendKind, PeerProtocol, Settings},
    console::DaemonParts,
    http::{Api, ApiConfig},
    lock_expiry::{ExpiryRecordingLocks, LockExpiryFile},
    otlp::SpanExporter,
    proxy::ProxyPort,
    reload::{LiveParts, Reload},
};

mod cluster;
mod data_dir;
mod default_dir;
mod groups;
mod known_queries;
mod older_snapshots;
mod origins;
mod ports;
mod redis;
mod replaceable;
mod run;
mod start;
mod stranded_writes;
mod waiting;

pub(crate) use cluster::{ClusterClients, static_members};
pub(crate) use default_dir::DefaultDirs;
pub(crate) use groups::{DaemonGroups, HostedOrigin};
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
    groups: Arc<DaemonGroups>,
    addresses: Addresses,
    sockets: ClientSockets,
    ports: Arc<ClientPorts>,
    redis: RedisServer,
    /// The proxy's group, if there is a proxy.
    pages: Option<larder_core::Group>,
    api: Api,
    locks: Locks,
    console: DaemonParts,
    files: NodeFiles,
    /// Set when the node is told to stop. It is then not ready, and shuts down `shutdown_delay` later.
    stopping: watch::Sender<bool>,
    shutdown_delay: Duration,
    reload: Reload,
    /// Sends spans to a receiver, if one is configured.
    exporter: Option<Box<SpanExporter>>,
}

/// The sockets that the daemon serves itself. Its node serves the others.
struct ClientSockets {
    http: TcpListener,
    admin: TcpListener,
    redis: Option<RedisPorts>,
    proxy: Option<Box<ProxyPort>>,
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
    let redis = RedisPorts::bind(config)?;
    let proxy = open_proxy(config)?;
    let mut startup = Startup::new(config, &mut listeners, is_first_start)?;
    let probes = Box::pin(waiting::answer_http(&listeners, startup.security.clone()));
    let stop = set_on(stop, startup.stopping.clone());
    let started = tokio::select! {
        biased;
        never = stop => match never {},
        started = Box::pin(startup.run(&wrap_loader)) => started,
        never = probes => match never {},
    };
    let Ok(Some(started)) = started else {
        ProxyPort::abandon(proxy, config.drain_time().timeout).await;
        return started.map(|_| None);
    };
    let sockets = ClientSockets { http: listeners.clients, admin: listeners.admin, redis, proxy };
    Daemon::new(config, startup, started, sockets).map(Some).map_err(to_failure)
}

fn open_proxy(config: &Settings) -> Result<Option<Box<ProxyPort>>, Failure> {
    let Some(address) = config.proxy.listen else { return Ok(None) };
    let port = ProxyPort::open(bind(address, "proxy.listen")?, &config.proxy).map_err(Failure::failed)?;
    Ok(Some(Box::new(port)))
}

/// Sets `flag` once `event` has completed.
async fn set_on(event: impl Future<Output = ()>, flag: watch::Sender<bool>) -> ! {
    event.await;
    flag.send_replace(true);
    pending().await
}

#[expect(clippy::needless_pass_by_value, reason = "it is an argument of `map_err`")]
fn to_failure(error: larder::Error) -> Failure {
    Failure::failed(error.to_string())
}

/// Returns the node's locks. With an expiry file, they update that file before they grant a lock.
fn locks_of(node: &larder::Node, expiry_file: Option<Arc<LockExpiryFile>>) -> Locks {
    let Some(expiry_file) = expiry_file else { return node.locks().clone() };
    let service = ExpiryRecordingLocks::new(node.locks().service().clone(), expiry_file);
    Locks::at(node.core().name().clone(), service, SystemClock)
}

impl Daemon {
    /// Puts the API, the reload and the console around a started node.
    fn new(
        config: &Settings,
        startup: Startup<'_>,
        started: StartedNode,
        sockets: ClientSockets,
    ) -> Result<Self, larder::Error> {
        let Startup { running, addresses, security, mut clients, tracing, ports, stopping, .. } = startup;
        let StartedNode { node, files, services: NodeServices { groups, redis, exporter } } = started;
        let locks = locks_of(&node, files.lock_expiry.clone());
        let max_ages = config.max_ages();
        let api = ApiConfig { node: node.core().clone(), locks: locks.clone(), max_ages, draining: node.draining() };
        let api = Api::of_daemon(api, security, stopping.subscribe()).with_own_hosts(config.security.insecure);
        let certificates = Arc::new(OtherCertificates::default());
        certificates.refresh(&running);
        api.set_certificate_source(certificates.clone());

        let fence_rollbacks = clients.fence_rollbacks.take();
        let lock_failure = clients.lock_failure.take();
        let etcd_quota = clients.etcd_quota(&running.cluster)?;
        let proxy = sockets.proxy.as_ref().map(|port| port.counters());
        let parts = LiveParts {
            groups: Arc::downgrade(&groups),
            cluster: clients,
            tracing,
            proxy: proxy.as_ref().map(Arc::downgrade).unwrap_or_default(),
            redis: redis.clone(),
            certificates: certificates.clone(),
            runtime: Handle::current(),
        };
        let reload = Reload::new(*running, parts, api.clone());
        let console = DaemonParts {
            external_locks: (config.cluster.locks != LockBackendKind::Cluster).then(|| locks.clone()),
            fence_rollbacks,
            lock_failure,
            etcd_quota,
            certificates,
            masks_keys: config.console.mask_keys,
            groups: Arc::downgrade(&groups),
            reload: reload.clone(),
            redis: redis.clone(),
            has_redis_port: config.redis.has_port(),
            proxy,
            data_dir_failure: files.dir.failure.clone(),
        };
        let pages = sockets.proxy.as_ref().map(|_| node.core().group(&config.proxy.group)).transpose()?;
        if let Some(pages) = &pages {
            // A purge that waits in the client listener's queue may be served before the proxy starts to use the group.
            pages.cache().mark_reproducible();
        }
        Ok(Self {
            node,
            groups,
            addresses,
            sockets,
            ports,
            redis,
            pages,
            api,
            locks,
            console,
            files,
            stopping,
            shutdown_delay: config.node.shutdown_delay,
            reload,
            exporter,
        })
    }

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
        self.sockets.redis.as_ref()?.standalone_address()
    }

    pub(crate) fn redis_cluster_address(&self) -> Option<SocketAddr> {
        self.sockets.redis.as_ref()?.cluster_address()
    }

    pub(crate) fn proxy_url(&self) -> Option<&str> {
        Some(&self.sockets.proxy.as_ref()?.url)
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
