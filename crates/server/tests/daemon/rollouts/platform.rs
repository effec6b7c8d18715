//! [`Platform`]: a cluster with its registry, volumes, secret and origins. Each start of a node is at a new address.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use futures_util::future::join_all;
use larder_testkit::{
    daemon::Daemon,
    http::client::get,
    loopback::free_addresses,
    poll::poll_until,
    servers::{EtcdServer, Server},
};
use tempfile::TempDir;

use super::{Discovery, dns::NameServer, sessions};
use crate::{
    cluster::{Cluster, is_settled},
    gossip::CONVERGENCE_TIMEOUT,
    operating::{
        reload::wait_for_log,
        secrets::{MountedSecret, ROTATED},
    },
    support::sink::Sink,
};

/// The groups with an origin, each with its write mode.
pub(super) const ORIGIN_GROUPS: [(&str, &str); 3] = [("read", "none"), ("through", "through"), ("behind", "behind")];

/// The read-through group that a new release adds.
pub(super) const ADDED_GROUP: &str = "added";

/// The read-through group whose values have expired, and whose origin is down.
pub(super) const STALE_GROUP: &str = "stale";

/// The number of nodes before and after most events.
pub(super) const NODES_LEN: usize = 3;

enum Registry {
    Gossip,
    Dns(NameServer),
    Etcd(Box<EtcdServer>),
}

pub(super) struct Platform {
    /// The index of a node is the number of its volume.
    pub(super) cluster: Cluster,
    registry: Registry,
    pub(super) origin: Arc<Sink>,
    /// The origin of [`ADDED_GROUP`]. Stand-ins cache its values only briefly, so its loads are not counted.
    pub(super) added_origin: Arc<Sink>,
    /// The origin of [`STALE_GROUP`].
    pub(super) failing_origin: Arc<Sink>,
    shutdown_delay: Duration,
    /// Whether the nodes that start from now on have [`ADDED_GROUP`].
    pub(super) adds_group: bool,
    token: MountedSecret,
    volumes: TempDir,
    /// The gossip addresses of the nodes that run or are starting, by their volumes.
    seeds: BTreeMap<usize, SocketAddr>,
    /// Kept for their logs.
    replaced: Vec<Daemon>,
}

impl Platform {
    /// Starts a new cluster on the volumes 0 to 2.
    pub(super) async fn new(discovery: Discovery, shutdown_delay: Duration) -> Self {
        let registry = match discovery {
            Discovery::Gossip => Registry::Gossip,
            Discovery::Dns => Registry::Dns(NameServer::start().await),
            Discovery::Etcd => Registry::Etcd(Box::new(EtcdServer::start())),
        };
        let mut platform = Self {
            cluster: Cluster::default(),
            registry,
            origin: Sink::start().await,
            added_origin: Sink::start().await,
            failing_origin: Sink::start().await,
            shutdown_delay,
            adds_group: false,
            token: MountedSecret::new("monday"),
            volumes: tempfile::tempdir().unwrap(),
            seeds: BTreeMap::new(),
            replaced: Vec::new(),
        };
        // In turn, because nodes that served on their own at first distrust each other's entries for half a minute.
        for volume in 0..NODES_LEN {
            platform.start_with_flags(&[volume], &["--first-start"]).await;
            platform.wait_until_settled().await;
        }
        platform
    }

    pub(super) fn has_lease(&self) -> bool {
        matches!(self.registry, Registry::Etcd(_))
    }

    /// Starts nodes together, and waits until they are ready.
    pub(super) async fn start(&mut self, volumes: &[usize]) {
        self.start_with_flags(volumes, &[]).await;
    }

    async fn start_with_flags(&mut self, volumes: &[usize], flags: &[&str]) {
        let mut peers = Vec::new();
        for &volume in volumes {
            let [peer, gossip] = free_addresses();
            self.seeds.insert(volume, gossip);
            peers.push((volume, peer));
        }
        for (volume, peer) in peers {
            let config = self.register(volume, peer);
            self.cluster.configure(volume, config);
        }
        self.replaced.extend(self.cluster.start_nodes(volumes, flags).await);
    }

    /// Lists a node in DNS if the cluster uses that, and returns the node's configuration.
    fn register(&self, volume: usize, peer: SocketAddr) -> String {
        let name = format!("name = 'n{volume}'\n");
        let (name, cluster) = match &self.registry {
            Registry::Gossip => {
                let gossip = self.seeds[&volume];
                let seeds = Vec::from_iter(self.seeds.values().map(SocketAddr::to_string));
                (name, format!("discovery = 'gossip'\ngossip = '{gossip}'\nseeds = {seeds:?}"))
            }
            Registry::Dns(dns) => (String::new(), dns.add(peer)),
            Registry::Etcd(etcd) => (name, format!("discovery = 'etcd'\netcd = [{:?}]", etcd.url())),
        };
        let host = peer.ip();
        let data = self.volumes.path().join(volume.to_string());
        let delay_ms = self.shutdown_delay.as_millis();
        let groups = self.groups();
        let redis = sessions::config(&host.to_string());
        format!(
            "[node]\n{name}listen = '{host}:0'\nadmin = '{host}:0'\npeer = '{peer}'\ndata_dir = {data:?}\n\
             shutdown_delay = '{delay_ms}ms'\n[cluster]\nname = 'c'\nmin_members = 1\n{cluster}\n{groups}{redis}"
        )
    }

    /// Puts are not read back, so that every further load is the cost of the event.
    fn groups(&self) -> String {
        let group = |name: &str, write: &str, origin: &Sink| {
            let (address, token) = (origin.address, self.token.path());
            format!(
                "[groups.{name}]\nwrite = '{write}'\n[groups.{name}.origin]\nkind = 'http'\n\
                 url = 'http://{address}/{{key}}'\nheaders.authorization = 'file:{token}'\nread_back = false\n"
            )
        };
        let added = if self.adds_group { group(ADDED_GROUP, "none", &self.added_origin) } else { String::new() };
        let others = format!(
            "[groups.plain]\n[groups.{STALE_GROUP}]\nttl = '1s'\nstale_if_error = '1h'\n\
             origin = {{ kind = 'http', url = 'http://{}/{{key}}' }}\n",
            self.failing_origin.address
        );
        ORIGIN_GROUPS.map(|(name, write)| group(name, write, &self.origin)).concat() + &others + &added
    }

    pub(super) async fn all_have_evicted(&self) -> bool {
        let sample = r#"larder_evictions_total{group="evicting",tier="main",reason="capacity"}"#;
        let evictions = self.cluster.iter().map(async |node| node.get_admin("/metrics").await.sample(sample));
        !join_all(evictions).await.contains(&0)
    }

    /// Stops nodes together, and waits until they have exited.
    pub(super) async fn stop(&mut self, volumes: &[usize]) {
        join_all(volumes.iter().map(async |&volume| {
            self.cluster.stop(volume, CONVERGENCE_TIMEOUT).await;
            if let Registry::Dns(dns) = &self.registry {
                dns.remove(self.cluster[volume].peer_address.unwrap());
            }
        }))
        .await;
        self.seeds.retain(|volume, _| !volumes.contains(volume));
    }

    /// Replaces the origin's token in its file, and waits until all nodes have noticed.
    pub(super) async fn set_token(&self, token: &str) {
        self.token.set(token);
        for node in self.cluster.iter() {
            wait_for_log(node, ROTATED, ORIGIN_GROUPS.len()).await;
        }
    }

    /// Unlike [`Cluster::settle`], accepts any names. With DNS, a node's name is its address.
    async fn wait_until_settled(&self) {
        for node in self.cluster.iter() {
            poll_until(CONVERGENCE_TIMEOUT, "a settled cluster", async || {
                is_settled(&node.send(get("/v1/cluster")).await.json(), self.cluster.len())
            })
            .await;
        }
    }
}
