//! Creates the membership and the lock service from `[cluster]`, and keeps their credentials current.

use std::{convert::Infallible, net::SocketAddr, sync::Arc};

use larder::{
    Member, Membership, SystemClock,
    cluster::{
        Consul, ConsulConfig, ConsulScope, Etcd, EtcdConfig, Static, TlsFiles,
        dns::{Dns, DnsConfig},
        gossip::{Gossip, GossipConfig, GossipKeys, best_address},
        internal::EtcdQuotaWatch,
        locks::{ConsulLocks, EtcdLocks, FenceRollback, RedisConfig as LocksConfig, RedisLocks},
    },
    core::LockService,
};
use tokio::{
    net::{UdpSocket, lookup_host},
    sync::watch,
    time::sleep,
};

use crate::{
    commands::Failure,
    config::{self, ClusterSection, DiscoveryKind, LockBackendKind, PeerProtocol, SecretWatch, Settings},
    reload::SECRETS_INTERVAL,
};

type SetCredentials = Box<dyn Fn(&ClusterSection) -> Result<(), larder::Error> + Send>;

/// The clients of etcd, Consul and Redis that a daemon has created.
pub(crate) struct ClusterClients {
    secrets: SecretWatch,
    clients: Vec<SetCredentials>,
    pub(super) fence_rollbacks: Option<watch::Receiver<Option<FenceRollback>>>,
}

impl ClusterClients {
    pub(super) fn new(config: &Settings) -> Self {
        Self {
            secrets: SecretWatch::new(config, "cluster".into(), &config.cluster),
            clients: Vec::new(),
            fence_rollbacks: None,
        }
    }

    /// Passes on the secrets that have changed in their files, and returns the table's key if there are any.
    pub(crate) fn refresh_secrets(&mut self, cluster: &mut ClusterSection) -> Option<String> {
        self.secrets
            .refresh(cluster, |new| self.clients.iter().try_for_each(|set| set(new)).map_err(|error| error.to_string()))
    }

    /// Keeps the credentials current while a starting node waits for its registry.
    pub(super) async fn follow_secrets(&mut self, cluster: &mut ClusterSection) -> Infallible {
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

    /// Creates the configured membership. For static discovery, also returns the list so that a reload can update it.
    /// Self-registering backends register `me` on the first announcement.
    pub(super) async fn membership(
        &mut self,
        config: &Settings,
        me: Member,
        (socket, gossip_keys): (Option<UdpSocket>, &GossipKeys),
        seed: u64,
    ) -> Result<(Arc<dyn Membership>, Option<Static>), Failure> {
        let to_failure = |error: larder::Error| Failure::failed(error.to_string());
        let Settings { node, cluster, .. } = config;
        let membership: Arc<dyn Membership> = match cluster.discovery {
            DiscoveryKind::None => {
                // A standalone node has no peers that need to tell its incarnations apart.
                Arc::new(Static::new([Member { incarnation: 0, ..me }]).map_err(to_failure)?)
            }
            DiscoveryKind::Static => {
                let list = Static::new(static_members(config)).map_err(to_failure)?;
                return Ok((Arc::new(list.clone()), Some(list)));
            }
            DiscoveryKind::Dns => {
                let name = cluster.dns_name.clone().ok_or_else(|| Failure::failed("cluster.dns_name is missing"))?;
                let server = cluster.dns_server.as_ref().and_then(|server| server.parse().ok());
                let dns = DnsConfig { name, every: cluster.dns_interval, server };
                Arc::new(Dns::start_as(dns, &*me.name).await.map_err(to_failure)?)
            }
            DiscoveryKind::Gossip => {
                let socket = socket.ok_or_else(|| Failure::failed("there is no socket for gossip"))?;
                let bound = socket.local_addr().map_err(|error| Failure::failed(format!("no address: {error}")))?;
                let seeds = cluster.seeds.clone();
                let advertise = resolve_advertised(&node.advertised(bound), bound).await?;
                let gossip = GossipConfig { advertise, seeds, seed, ..GossipConfig::new(me, Arc::new(SystemClock)) };
                let dir = config.data_dir().or_else(|| node.data_dir.clone());
                let gossip =
                    Gossip::start_with_keys(gossip, socket, gossip_keys.clone(), dir).await.map_err(to_failure)?;
                gossip.set_timeout(cluster.gossip_timeout);
                Arc::new(gossip)
            }
            DiscoveryKind::Etcd => {
                let etcd = Etcd::new(etcd_config(cluster), me, SystemClock, seed).map_err(to_failure)?;
                self.add::<Etcd>(etcd, |it, new| it.set_credentials(etcd_config(new)))
            }
            DiscoveryKind::Consul => {
                let scope = consul_scope(cluster);
                let consul = Consul::in_scope(consul_config(cluster), &scope, me, SystemClock, seed);
                self.add::<Consul>(consul.map_err(to_failure)?, |it, new| it.set_credentials(&consul_config(new)))
            }
        };
        Ok((membership, None))
    }

    /// Starts to watch etcd's quota, if the node uses etcd.
    pub(super) fn etcd_quota(
        &mut self,
        cluster: &ClusterSection,
        seed: u64,
    ) -> Result<Option<Arc<EtcdQuotaWatch>>, larder::Error> {
        if cluster.discovery != DiscoveryKind::Etcd && cluster.locks != LockBackendKind::Etcd {
            return Ok(None);
        }
        let quota = EtcdQuotaWatch::start(etcd_config(cluster), seed)?;
        Ok(Some(self.add(quota, |it, new| it.set_credentials(etcd_config(new)))))
    }

    /// Creates the external lock service, or returns `None` if the cluster manages its own locks.
    pub(super) fn lock_service(
        &mut self,
        cluster: &ClusterSection,
        seed: u64,
    ) -> Result<Option<Arc<dyn LockService>>, larder::Error> {
        let clock = SystemClock;
        Ok(match cluster.locks {
            LockBackendKind::Cluster => None,
            LockBackendKind::Etcd => {
                let locks = EtcdLocks::new(etcd_config(cluster), clock, seed)?;
                self.fence_rollbacks = Some(locks.rollbacks());
                Some(self.add::<EtcdLocks>(locks, |it, new| it.set_credentials(etcd_config(new))))
            }
            LockBackendKind::Consul => {
                let session_ttl_min = cluster.consul_session_ttl_min;
                let scope = consul_scope(cluster);
                let locks = ConsulLocks::in_scope(consul_config(cluster), scope, session_ttl_min, clock, seed)?;
                self.fence_rollbacks = Some(locks.rollbacks());
                Some(self.add::<ConsulLocks>(locks, |it, new| it.set_credentials(&consul_config(new))))
            }
            LockBackendKind::Redis => {
                let [ca, cert, key] = [&cluster.redis_ca, &cluster.redis_cert, &cluster.redis_key].map(Clone::clone);
                let config = LocksConfig::new(cluster.redis.reveal());
                let locks = RedisLocks::with_tls(config, TlsFiles { ca, cert, key }, clock, seed)?;
                Some(self.add::<RedisLocks>(locks, |it, new| it.set_credentials(&LocksConfig::new(new.redis.reveal()))))
            }
        })
    }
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
