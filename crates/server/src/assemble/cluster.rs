//! Translates `[cluster]` into builder calls, and keeps the credentials of its registry and lock service current.

use std::{any::Any, net::SocketAddr, sync::Arc};

use larder::{
    ErrorKind, NodeBuilder,
    cluster::{
        Consul, ConsulConfig, ConsulScope, Etcd, EtcdConfig, Static, TlsFiles,
        dns::DnsConfig,
        gossip::{GossipKeys, best_address},
        internal::EtcdQuotaWatch,
        locks::{ConsulLocks, EtcdLocks, FenceRollback, RedisConfig as LocksConfig, RedisLocks},
    },
    core::{LockService, Member},
    setup::SystemClock,
};
use tokio::{
    net::{UdpSocket, lookup_host},
    sync::watch,
    time::sleep,
};

use super::to_failure;
use crate::{
    commands::Failure,
    config::{self, ClusterSection, DiscoveryKind, LockBackendKind, PeerProtocol, SecretWatch, Settings},
    reload::SECRETS_INTERVAL,
};

type SetCredentials = Box<dyn Fn(&ClusterSection) -> Result<(), larder::Error> + Send>;

/// The parts of `[cluster]` that change while a daemon runs, above all its clients of etcd, Consul and Redis.
pub(crate) struct ClusterClients {
    pub(crate) secrets: SecretWatch,
    clients: Vec<SetCredentials>,
    /// Spreads out the clients' retries.
    seed: u64,
    /// The member list, if discovery is static.
    pub(crate) list: Option<Static>,
    /// The keys, if discovery is gossip.
    pub(crate) gossip_keys: Option<GossipKeys>,
    pub(super) fence_rollbacks: Option<watch::Receiver<Option<FenceRollback>>>,
    pub(super) lock_failure: Option<watch::Receiver<Option<String>>>,
}

impl ClusterClients {
    pub(super) fn new(config: &Settings) -> Self {
        Self {
            secrets: SecretWatch::new(config, "cluster".into(), &config.cluster),
            clients: Vec::new(),
            seed: random_seed(),
            list: None,
            gossip_keys: None,
            fence_rollbacks: None,
            lock_failure: None,
        }
    }

    /// Passes on the secrets that have changed in their files, and returns the table's key if there are any.
    pub(crate) fn refresh_secrets(&mut self, cluster: &mut ClusterSection) -> Option<String> {
        self.secrets
            .refresh(cluster, |new| self.clients.iter().try_for_each(|set| set(new)).map_err(|error| error.to_string()))
    }

    /// Keeps the credentials current while a starting node waits for its registry.
    pub(super) async fn follow_secrets(&mut self, cluster: &mut ClusterSection) -> ! {
        loop {
            sleep(SECRETS_INTERVAL).await;
            self.refresh_secrets(cluster);
        }
    }

    fn add<T: Send + Sync + 'static>(
        &mut self,
        client: T,
        set: fn(&T, &ClusterSection) -> Result<(), larder::Error>,
    ) -> Arc<T> {
        let client = Arc::new(client);
        // A registration must end with its daemon.
        let weak = Arc::downgrade(&client);
        self.clients.push(Box::new(move |cluster| weak.upgrade().map_or(Ok(()), |client| set(&client, cluster))));
        client
    }

    /// Like [`add`](Self::add), for the registry's client, which the node creates when it starts.
    fn add_registry<T: Any + Send + Sync>(
        &mut self,
        builder: &NodeBuilder,
        set: fn(&T, &ClusterSection) -> Result<(), larder::Error>,
    ) {
        let registry = builder.registry();
        self.clients.push(Box::new(move |cluster| match registry.get::<T>() {
            Some(client) => set(&client, cluster),
            // The error makes the next refresh pass the secrets on again.
            None => Err(larder::Error::new(ErrorKind::NoAuthority, "the node is not registered")),
        }));
    }

    /// Makes the builder calls for `[cluster]`. With gossip, the node takes `gossip_socket`.
    pub(super) async fn configure(
        &mut self,
        builder: NodeBuilder,
        config: &Settings,
        gossip_socket: Option<UdpSocket>,
    ) -> Result<NodeBuilder, Failure> {
        let cluster = &config.cluster;
        let mut builder = builder
            .cluster(cluster.name.as_str())
            .ring(cluster.ring)
            .min_members(cluster.min_members)
            .gossip_timeout(cluster.gossip_timeout)
            .failover_wait(cluster.failover_wait);
        if let Some(service) = self.lock_service(cluster).map_err(to_failure)? {
            builder = builder.locks(service);
        }
        Ok(match cluster.discovery {
            DiscoveryKind::None => builder,
            DiscoveryKind::Static => {
                let list = Static::new(static_members(config)).map_err(to_failure)?;
                builder.membership(self.list.insert(list).clone())
            }
            DiscoveryKind::Dns => {
                let name = cluster.dns_name.clone().ok_or_else(|| Failure::failed("cluster.dns_name is missing"))?;
                let server = cluster.dns_server.as_ref().and_then(|server| server.parse().ok());
                builder.dns_with(DnsConfig { name, every: cluster.dns_interval, server })
            }
            DiscoveryKind::Gossip => {
                let socket = gossip_socket.ok_or_else(|| Failure::failed("there is no socket for gossip"))?;
                let bound = socket.local_addr().map_err(|error| Failure::failed(format!("no address: {error}")))?;
                let advertise = resolve_advertised(&config.node.advertised(bound), bound).await?;
                let keys = GossipKeys::new(config.gossip_keys()).map_err(to_failure)?;
                self.gossip_keys = Some(keys.clone());
                builder.checked_gossip(socket, advertise, cluster.seeds.clone(), keys)
            }
            DiscoveryKind::Etcd => {
                self.add_registry::<Etcd>(&builder, |it, new| it.set_credentials(etcd_config(new)));
                builder.etcd_with(etcd_config(cluster))
            }
            DiscoveryKind::Consul => {
                self.add_registry::<Consul>(&builder, |it, new| it.set_credentials(&consul_config(new)));
                builder.consul_with(consul_config(cluster), consul_scope(cluster))
            }
        })
    }

    /// Starts to watch etcd's quota, if the node uses etcd.
    pub(super) fn etcd_quota(
        &mut self,
        cluster: &ClusterSection,
    ) -> Result<Option<Arc<EtcdQuotaWatch>>, larder::Error> {
        if cluster.discovery != DiscoveryKind::Etcd && cluster.locks != LockBackendKind::Etcd {
            return Ok(None);
        }
        let quota = EtcdQuotaWatch::start(etcd_config(cluster), self.seed)?;
        Ok(Some(self.add(quota, |it, new| it.set_credentials(etcd_config(new)))))
    }

    /// Creates the external lock service, or returns `None` if the cluster manages its own locks.
    fn lock_service(&mut self, cluster: &ClusterSection) -> Result<Option<Arc<dyn LockService>>, larder::Error> {
        let clock = SystemClock;
        let seed = self.seed;
        Ok(match cluster.locks {
            LockBackendKind::Cluster => None,
            LockBackendKind::Etcd => {
                let locks = EtcdLocks::new(etcd_config(cluster), clock, seed)?;
                self.fence_rollbacks = Some(locks.rollbacks());
                self.lock_failure = Some(locks.read_failure());
                Some(self.add::<EtcdLocks>(locks, |it, new| it.set_credentials(etcd_config(new))))
            }
            LockBackendKind::Consul => {
                let session_ttl_min = cluster.consul_session_ttl_min;
                let scope = consul_scope(cluster);
                let locks = ConsulLocks::in_scope(consul_config(cluster), scope, session_ttl_min, clock, seed)?;
                self.fence_rollbacks = Some(locks.rollbacks());
                self.lock_failure = Some(locks.read_failure());
                Some(self.add::<ConsulLocks>(locks, |it, new| it.set_credentials(&consul_config(new))))
            }
            LockBackendKind::Redis => {
                let [ca, cert, key] = [&cluster.redis_ca, &cluster.redis_cert, &cluster.redis_key].map(Clone::clone);
                let config = LocksConfig::new(cluster.redis.reveal());
                let mut locks = RedisLocks::with_tls(config, TlsFiles { ca, cert, key }, clock, seed)?;
                self.lock_failure = Some(locks.watch_server());
                Some(self.add::<RedisLocks>(locks, |it, new| it.set_credentials(&LocksConfig::new(new.redis.reveal()))))
            }
        })
    }
}

#[expect(clippy::disallowed_methods, reason = "seeds the clients' random number generators")]
fn random_seed() -> u64 {
    fastrand::u64(..)
}

/// Returns the members listed in the configuration.
pub(crate) fn static_members(config: &Settings) -> impl Iterator<Item = Member> {
    config.cluster.members.iter().map(|it| match config.node.transport {
        PeerProtocol::Grpc => Member::new(it.name.as_str(), it.address.as_str()),
        PeerProtocol::Http => http_member(it),
    })
}

/// Creates a static member for the HTTP transport, where peers and clients use the same address.
fn http_member(config: &config::MemberConfig) -> Member {
    let address = config.address.as_str();
    let http = address.split_once("://").map_or(address, |(_, rest)| rest).trim_end_matches('/');
    Member { http: http.into(), ..Member::new(config.name.as_str(), address) }
}

fn etcd_config(cluster: &ClusterSection) -> EtcdConfig {
    let user = (cluster.etcd_user.clone(), cluster.etcd_password.reveal().to_owned());
    EtcdConfig {
        endpoints: cluster.etcd.clone(),
        prefix: cluster.etcd_prefix.clone(),
        user: Some(user).filter(|(name, _)| !name.is_empty()),
        tls: TlsFiles { ca: cluster.etcd_ca.clone(), cert: cluster.etcd_cert.clone(), key: cluster.etcd_key.clone() },
        lease_ttl: cluster.lease_ttl,
    }
}

fn consul_config(cluster: &ClusterSection) -> ConsulConfig {
    let token = Some(cluster.consul_token.reveal().to_owned()).filter(|token| !token.is_empty());
    let service = cluster.consul_service.clone();
    let files = [&cluster.consul_ca, &cluster.consul_cert, &cluster.consul_key];
    let [ca, cert, key] = files.map(Clone::clone);
    let tls = TlsFiles { ca, cert, key };
    ConsulConfig { service, token, tls, lease_ttl: cluster.lease_ttl, ..ConsulConfig::new(&cluster.consul) }
}

fn consul_scope(cluster: &ClusterSection) -> ConsulScope {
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
