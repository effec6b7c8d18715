//! [`Startup`] opens a daemon's files and origins, starts its node through the builder, and opens its groups.

use std::{path::Path, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use larder::{
    Node, NodeBuilder,
    core::{Loader, internal::OriginScope},
    internal::{ServerSetup, SettingNames, StartCondition},
    origin::{
        behind::Behind,
        journal::{self, Journal, JournalConfig},
        storage::DiskStorage,
    },
    peer::{http::HttpTransport, security::Security},
    setup::SystemClock,
};
use larder_redis::RedisServer;
use tokio::{
    net::{TcpListener, UdpSocket},
    sync::watch,
    task::spawn_blocking,
    time::timeout,
};

use super::{
    Addresses, ClusterClients, DaemonGroups, HostedOrigin, Listeners, data_dir::DataDir, known_queries::QueryFile,
    ports::ClientPorts, redis, stranded_writes, to_failure,
};
use crate::{
    commands::Failure,
    config::{DiscoveryKind, LOCAL_DATA_DIR, LockBackendKind, PeerProtocol, SecretWatch, Settings, WriteMode},
    console::query_condition,
    lock_expiry::LockExpiryFile,
    otlp::{OtlpClient, SharedOtlpClient, SpanExporter},
};

const SETTING_NAMES: SettingNames =
    SettingNames { name: "node.name", listen: "node.peer", advertise: "node.advertise" };

/// A daemon whose node is about to start.
pub(super) struct Startup<'a> {
    config: &'a Settings,
    /// The configuration with the secrets that have changed since it was read.
    pub(super) running: Box<Settings>,
    pub(super) addresses: Addresses,
    peer_listener: Option<TcpListener>,
    gossip_socket: Option<UdpSocket>,
    is_first_start: bool,
    /// The origins are checked before the node exists, so they share this scope instead of the node's.
    origin_scope: OriginScope,
    pub(super) security: Security,
    pub(super) clients: ClusterClients,
    pub(super) tracing: Option<(SecretWatch, SharedOtlpClient)>,
    pub(super) ports: Arc<ClientPorts>,
    /// Set when the node is told to stop. It is then not ready.
    pub(super) stopping: watch::Sender<bool>,
}

/// What a daemon reads from its data directory.
pub(super) struct NodeFiles {
    pub(super) dir: DataDir,
    /// The node's durable state, if the configuration needs any.
    pub(super) journal: Option<Journal>,
    pub(super) lock_expiry: Option<Arc<LockExpiryFile>>,
    pub(super) queries: Arc<QueryFile>,
}

/// A node that has joined its cluster and opened its groups, but answers nobody yet.
pub(super) struct StartedNode {
    pub(super) node: Node,
    pub(super) files: NodeFiles,
    pub(super) services: NodeServices,
}

/// The parts of a daemon that its node has to have before it answers a peer.
pub(super) struct NodeServices {
    pub(super) groups: Arc<DaemonGroups>,
    pub(super) redis: RedisServer,
    /// Sends spans to a receiver, if one is configured.
    pub(super) exporter: Option<Box<SpanExporter>>,
}

impl<'a> Startup<'a> {
    /// Reads the certificates, and takes the sockets that the node serves itself out of `listeners`.
    pub(super) fn new(config: &'a Settings, listeners: &mut Listeners, is_first_start: bool) -> Result<Self, Failure> {
        let security = Security::new(config.security_settings());
        let security = security.map_err(|error| Failure::failed(format!("security: {error}")))?;
        let tracing_secrets = SecretWatch::new(config, "tracing".into(), &config.tracing);
        let otlp = OtlpClient::of_daemon(config).map_err(Failure::failed)?;
        let addresses = listeners.addresses().map_err(|error| Failure::failed(format!("no address: {error}")))?;
        Ok(Self {
            config,
            running: Box::new(config.clone()),
            addresses,
            peer_listener: listeners.peers.take(),
            gossip_socket: listeners.gossip.take(),
            is_first_start,
            origin_scope: OriginScope::default(),
            security,
            clients: ClusterClients::new(config),
            tracing: otlp.map(|client| (tracing_secrets, Arc::new(ArcSwap::from_pointee(client)))),
            ports: Arc::default(),
            stopping: watch::Sender::new(false),
        })
    }

    /// Starts the node. Returns `None` if it was told to stop before it had joined.
    pub(super) async fn run(
        &mut self,
        wrap_loader: &impl Fn(Arc<dyn Loader>) -> Arc<dyn Loader>,
    ) -> Result<Option<StartedNode>, Failure> {
        // Whatever can fail comes before the node is announced, because peers wait for an announced node.
        let mut stopping = self.stopping.subscribe();
        let prepare = async {
            let files = NodeFiles::open(self.config, &self.name()).await?;
            let (origins, conditions) = open_origins(self.config, &files.queries, &self.origin_scope).await?;
            let builder = self.builder(&files).await?.start_conditions(conditions);
            files.dir.check_values_can_follow(self.config)?;
            files.dir.void_unused_snapshots(self.config)?;
            Ok::<_, Failure>((files, origins, builder))
        };
        let (files, origins, builder) = tokio::select! {
            prepared = Box::pin(prepare) => prepared?,
            // This cannot fail, because `self` owns the sender.
            _ = stopping.wait_for(|is_stopping| *is_stopping) => return Ok(None),
        };
        let outcome = match self.join(builder, &files, origins, wrap_loader).await {
            Ok(Some((node, services))) => return Ok(Some(StartedNode { node, files, services })),
            Ok(None) => Ok(None),
            Err(failure) => Err(failure),
        };
        if let Some(journal) = files.journal {
            // If closing times out, the journal is checked at the next start.
            let _in_time = timeout(self.config.drain_time().timeout, journal.close()).await;
        }
        outcome
    }

    /// Translates the configuration into builder calls. It sets no seed, because that would make lock tokens predictable.
    async fn builder(&mut self, files: &NodeFiles) -> Result<NodeBuilder, Failure> {
        let config = self.config;
        let mut builder = Node::builder()
            .name(self.name())
            .http(config.node.advertised(self.addresses.clients))
            .zone(config.node.zone.as_str())
            .drain_timeout(config.drain_time().timeout)
            // The daemon waits for its registry and its peers until it is stopped.
            .join_timeout(Duration::MAX)
            .server(self.server_setup(files));
        if let Some(listener) = self.peer_listener.take() {
            builder = builder.listen_on(listener);
        }
        builder = match config.node.transport {
            PeerProtocol::Grpc => builder,
            PeerProtocol::Http if self.security.has_tls() => {
                builder.transport(HttpTransport::with_security(self.security.clone()))
            }
            PeerProtocol::Http => builder.transport(HttpTransport::new()),
        };
        if let Some(dir) = &files.dir.path {
            builder = builder.data_dir(dir).consent_dir(dir);
        }
        if let Some(journal) = &files.journal {
            builder = builder.clock_journal(journal.clone());
        }
        if self.is_first_start || files.lock_expiry.as_ref().is_some_and(|file| file.is_over()) {
            builder = builder.first_start();
        }
        self.clients.configure(builder, config, self.gossip_socket.take()).await
    }

    fn server_setup(&self, files: &NodeFiles) -> ServerSetup {
        let config = self.config;
        // A node that has taken its snapshot must finish its start, so that it can save the entries again.
        let is_alone = config.cluster.discovery == DiscoveryKind::None;
        let restarts_warm = is_alone && config.groups.iter().any(|(name, group)| config.restarts_warm(name, group));
        ServerSetup {
            address: self.address(),
            weight: config.node.weight,
            security: self.security.clone(),
            copy_overtime: config.drain_time().copy_overtime,
            // A change of the configuration can give a node a journal that its last run did not have.
            has_unjournaled_locks: files.lock_expiry.is_some(),
            setting_names: SETTING_NAMES,
            is_cancelled: if restarts_warm { watch::channel(false).1 } else { self.stopping.subscribe() },
            ports: self.ports.clone(),
        }
    }

    /// Returns where peers reach the node. With the HTTP transport, that is the client listener.
    fn address(&self) -> String {
        self.config.node.advertised(self.addresses.peers.unwrap_or(self.addresses.clients))
    }

    fn name(&self) -> String {
        let Settings { node, cluster, .. } = self.config;
        match (cluster.discovery, &node.name) {
            // DNS discovery names members by their addresses.
            (DiscoveryKind::Dns, None) => self.address(),
            _ => node.name(self.addresses.peers.unwrap_or(node.peer).port()),
        }
    }

    /// Starts the node and its services. Unless it returns them, the node has left its cluster again.
    async fn join(
        &mut self,
        mut builder: NodeBuilder,
        files: &NodeFiles,
        origins: Vec<HostedOrigin>,
        wrap_loader: &impl Fn(Arc<dyn Loader>) -> Arc<dyn Loader>,
    ) -> Result<Option<(Node, NodeServices)>, Failure> {
        let has_write_behind = self.config.groups.values().any(|group| group.write == WriteMode::Behind);
        let behind = files.journal.clone().filter(|_| has_write_behind).map(Behind::from_journal);
        if let Some(behind) = &behind {
            builder = builder.journal(behind.clone());
        }
        let started = tokio::select! {
            started = Box::pin(builder.start()) => started,
            never = self.clients.follow_secrets(&mut self.running.cluster) => match never {},
        };
        let node = match started {
            Ok(node) => node,
            Err(error) if error.kind() == larder::ErrorKind::Draining && *self.stopping.borrow() => return Ok(None),
            Err(error) => return Err(to_failure(error)),
        };
        if let Some(file) = &files.lock_expiry {
            node.core().limit_earlier_locks(file.earlier_locks_left());
        }
        let groups = DaemonGroups::new(node.clone(), self.config, files, behind, self.origin_scope.clone());
        match self.start_services(&node, groups, origins, wrap_loader) {
            Ok(services) => {
                save_queries(services.groups.clone()).await;
                restore_groups(node.clone()).await;
                Ok(Some((node, services)))
            }
            Err(error) => {
                node.shutdown().await;
                Err(to_failure(error))
            }
        }
    }

    fn start_services(
        &self,
        node: &Node,
        groups: DaemonGroups,
        origins: Vec<HostedOrigin>,
        wrap_loader: &impl Fn(Arc<dyn Loader>) -> Arc<dyn Loader>,
    ) -> Result<NodeServices, larder::Error> {
        let config = self.config;
        node.core().limit_handoffs(config.node.handoff);
        let redis = redis::server(node.core().clone(), config);
        let exporter = self.tracing.as_ref().map(|(_, client)| SpanExporter::new(client.clone(), node.core(), config));
        let exporter = exporter.transpose()?.map(Box::new);
        for ((name, group), origin) in config.groups.iter().zip(origins) {
            groups.open(name, group, origin, wrap_loader)?;
        }
        Ok(NodeServices { groups: Arc::new(groups), redis, exporter })
    }
}

async fn save_queries(groups: Arc<DaemonGroups>) {
    if let Err(error) = spawn_blocking(move || groups.save_queries()).await {
        tracing::error!(%error, "failed to save the queries");
    }
}

/// Loads the saved entries. The probes are answered meanwhile, and no other request is.
async fn restore_groups(node: Node) {
    if let Err(error) = spawn_blocking(move || node.snapshots().restore_all(node.core())).await {
        tracing::error!(%error, "failed to load the saved entries");
    }
}

impl NodeFiles {
    async fn open(config: &Settings, name: &str) -> Result<Self, Failure> {
        let journal = open_journal(config).await?;
        stranded_writes::check(config, journal.as_ref()).await?;
        let dir = DataDir::open(config).await;
        let lock_expiry = open_lock_expiry_file(config, &dir, name)?.map(Arc::new);
        let queries = Arc::new(QueryFile::open(dir.path.as_deref(), name));
        Ok(Self { dir, journal, lock_expiry, queries })
    }
}

/// Opens the origins of all groups, in the order of their names.
///
/// A rejected statement fails the start unless it has been in use. If the last run did not have it, a peer must, which
/// is the condition that this returns for it.
async fn open_origins(
    config: &Settings,
    last_run: &QueryFile,
    scope: &OriginScope,
) -> Result<(Vec<HostedOrigin>, Vec<StartCondition>), Failure> {
    let has_peers = config.cluster.discovery != DiscoveryKind::None;
    let mut origins = Vec::new();
    let mut conditions = Vec::new();
    for name in config.groups.keys() {
        let mut origin = HostedOrigin::new(config, name, scope)?;
        if let Err(error) = origin.check().await {
            let failure = format!("groups.{name}.origin: {error}");
            match origin.query_id.as_deref().filter(|_| error.is_about_statement()) {
                Some(id) if last_run.contains(id) => {}
                Some(id) if has_peers => conditions.push(query_condition(id, failure).map_err(to_failure)?),
                _ => return Err(Failure::failed(failure)),
            }
            origin.rejection = Some(error);
        }
        origins.push(origin);
    }
    Ok((origins, conditions))
}

/// Opens the journal in the data directory, if a group writes to its origin or the node manages locks.
async fn open_journal(config: &Settings) -> Result<Option<Journal>, Failure> {
    let Some(dir) = config.journal_dir() else { return Ok(None) };
    let storage = DiskStorage::new(journal::path_in(dir));
    let opened = Journal::open(storage, JournalConfig::default(), SystemClock).await;
    opened.map(Some).map_err(|error| Failure::failed(format!("node.data_dir: {error}")))
}

/// Opens the lock expiry file if this is a standalone node that manages its own locks.
fn open_lock_expiry_file(config: &Settings, data_dir: &DataDir, name: &str) -> Result<Option<LockExpiryFile>, Failure> {
    let Settings { cluster, .. } = config;
    if cluster.locks != LockBackendKind::Cluster || cluster.discovery != DiscoveryKind::None {
        return Ok(None);
    }
    let dir = data_dir.path.as_deref().unwrap_or(Path::new(LOCAL_DATA_DIR));
    let read_error =
        |error| Failure::failed(format!("the lock expiry file in {} can't be read: {error}", dir.display()));
    let file = LockExpiryFile::open(dir, name).map_err(read_error)?;
    Ok(Some(data_dir.earlier.iter().fold(file, |file, earlier| file.with_earlier_runs_in(earlier))))
}
