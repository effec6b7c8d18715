//! [`Deployment`]: starts and stops nodes as an orchestrator does. Each start is at a new address.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use larder_testkit::{
    daemon::Daemon,
    http::client::{get, send_request, within},
    loopback::free_addresses,
    poll::POLL_INTERVAL,
    servers::{EtcdServer, Server},
};
use tempfile::TempDir;
use tokio::time::sleep;

use super::{Discovery, dns::NameServer, sessions};
use crate::{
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

pub(super) struct Deployment {
    registry: Registry,
    pub(super) origin: Arc<Sink>,
    /// The origin of [`ADDED_GROUP`]. Stand-ins cache its values only briefly, so its loads are not counted.
    pub(super) added_origin: Arc<Sink>,
    /// The origin of [`STALE_GROUP`].
    pub(super) failing_origin: Arc<Sink>,
    shutdown_delay: Duration,
    /// Whether the nodes that start from now on have [`ADDED_GROUP`].
    pub(super) adds_group: Cell<bool>,
    token: MountedSecret,
    volumes: TempDir,
    /// The running nodes by their volumes, each with whether it has [`ADDED_GROUP`].
    nodes: RefCell<BTreeMap<usize, (Rc<Daemon>, bool)>>,
    /// The volumes of the running nodes that get no more requests.
    withdrawn: RefCell<BTreeSet<usize>>,
    /// Kept for their logs.
    stopped: RefCell<Vec<Rc<Daemon>>>,
    turn: Cell<usize>,
}

impl Deployment {
    /// Starts a new cluster on the volumes 0 to 2.
    pub(super) async fn new(discovery: Discovery, shutdown_delay: Duration) -> Self {
        let registry = match discovery {
            Discovery::Gossip => Registry::Gossip,
            Discovery::Dns => Registry::Dns(NameServer::start().await),
            Discovery::Etcd => Registry::Etcd(Box::new(EtcdServer::start())),
        };
        let deployment = Self {
            registry,
            origin: Sink::start().await,
            added_origin: Sink::start().await,
            failing_origin: Sink::start().await,
            shutdown_delay,
            adds_group: Cell::new(false),
            token: MountedSecret::new("monday"),
            volumes: tempfile::tempdir().unwrap(),
            nodes: RefCell::default(),
            withdrawn: RefCell::default(),
            stopped: RefCell::default(),
            turn: Cell::new(0),
        };
        // In turn, because nodes that served on their own at first distrust each other's entries for half a minute.
        for volume in 0..NODES_LEN {
            deployment.start_with_flags(&[volume], &["--first-start"]).await;
            deployment.wait_until_settled().await;
        }
        deployment
    }

    pub(super) fn has_lease(&self) -> bool {
        matches!(self.registry, Registry::Etcd(_))
    }

    /// Starts nodes together, and waits until they are ready.
    pub(super) async fn start(&self, volumes: &[usize]) {
        self.start_with_flags(volumes, &[]).await;
    }

    async fn start_with_flags(&self, volumes: &[usize], flags: &[&str]) {
        let addresses: Vec<[SocketAddr; 2]> = volumes.iter().map(|_| free_addresses()).collect();
        let running = self.running().into_iter().filter_map(|node| node.gossip_address);
        let seeds: Vec<_> =
            running.chain(addresses.iter().map(|[_, gossip]| *gossip)).map(|seed| seed.to_string()).collect();
        join_all(volumes.iter().zip(addresses).map(async |(volume, [peer, gossip])| {
            let name = format!("name = 'n{volume}'\n");
            let (name, cluster) = match &self.registry {
                Registry::Gossip => (name, format!("discovery = 'gossip'\ngossip = '{gossip}'\nseeds = {seeds:?}")),
                Registry::Dns(dns) => (String::new(), dns.add(peer)),
                Registry::Etcd(etcd) => (name, format!("discovery = 'etcd'\netcd = [{:?}]", etcd.url())),
            };
            let (host, data, groups) = (peer.ip(), self.volumes.path().join(volume.to_string()), self.groups());
            let (delay_ms, redis) = (self.shutdown_delay.as_millis(), sessions::config(&host.to_string()));
            let config = format!(
                "[node]\n{name}listen = '{host}:0'\nadmin = '{host}:0'\npeer = '{peer}'\ndata_dir = {data:?}\n\
                 shutdown_delay = '{delay_ms}ms'\n[cluster]\n{cluster}\n{groups}{redis}"
            );
            let node = Rc::new(Daemon::start_with_flags(&config, flags).await);
            self.nodes.borrow_mut().insert(*volume, (node, self.adds_group.get()));
        }))
        .await;
    }

    fn groups(&self) -> String {
        let group = |name: &str, write: &str, origin: &Sink| {
            let (address, token) = (origin.address, self.token.path());
            format!(
                "[groups.{name}]\nwrite = '{write}'\n[groups.{name}.origin]\nkind = 'http'\n\
                 url = 'http://{address}/{{key}}'\nheaders.authorization = 'file:{token}'\n"
            )
        };
        let added = if self.adds_group.get() { group(ADDED_GROUP, "none", &self.added_origin) } else { String::new() };
        let others = format!(
            "[groups.plain]\n[groups.{STALE_GROUP}]\nttl = '1s'\nstale_if_error = '1h'\n\
             origin = {{ kind = 'http', url = 'http://{}/{{key}}' }}\n",
            self.failing_origin.address
        );
        ORIGIN_GROUPS.map(|(name, write)| group(name, write, &self.origin)).concat() + &others + &added
    }

    /// Sends a node no more requests, as a load balancer would, and waits for those in flight. The node can then stop
    /// without a `shutdown_delay`, which would be a pause between two nodes.
    pub(super) async fn withdraw(&self, volume: usize) {
        self.withdrawn.borrow_mut().insert(volume);
        // Each request holds a reference to its node.
        while Rc::strong_count(&self.nodes.borrow()[&volume].0) > 1 {
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) async fn all_have_evicted(&self) -> bool {
        let sample = r#"larder_evictions_total{group="evicting",tier="main",reason="capacity"}"#;
        let evictions = self.running().into_iter().map(async |node| node.get_admin("/metrics").await.sample(sample));
        !join_all(evictions).await.contains(&0)
    }

    /// Stops nodes together, and waits until they have exited.
    pub(super) async fn stop(&self, volumes: &[usize]) {
        join_all(volumes.iter().map(async |volume| {
            let node = self.nodes.borrow()[volume].0.clone();
            node.stop_within(CONVERGENCE_TIMEOUT).await;
            self.nodes.borrow_mut().remove(volume);
            self.withdrawn.borrow_mut().remove(volume);
            if let Registry::Dns(dns) = &self.registry {
                dns.remove(node.peer_address.unwrap());
            }
            self.stopped.borrow_mut().push(node);
        }))
        .await;
    }

    /// Replaces the origin's token in its file, and waits until all nodes have noticed.
    pub(super) async fn set_token(&self, token: &str) {
        self.token.set(token);
        for node in self.running() {
            wait_for_log(&node, ROTATED, ORIGIN_GROUPS.len()).await;
        }
    }

    fn running(&self) -> Vec<Rc<Daemon>> {
        self.nodes.borrow().values().map(|(node, _)| node.clone()).collect()
    }

    async fn wait_until_settled(&self) {
        for node in self.running() {
            within(CONVERGENCE_TIMEOUT, "a settled cluster", async {
                loop {
                    let cluster = node.send(get("/v1/cluster")).await.json();
                    let serving =
                        cluster["members"].as_array().unwrap().iter().filter(|member| member["state"] == "serving");
                    if serving.count() == self.running().len() && cluster["view"]["settled"] == true {
                        return;
                    }
                    sleep(POLL_INTERVAL).await;
                }
            })
            .await;
        }
    }

    /// Returns the next node that has `group`, if its `/readyz` says 200.
    pub(super) async fn next_ready(&self, group: &str) -> Option<Rc<Daemon>> {
        let turn = self.turn.replace(self.turn.get() + 1);
        let (node, has_added_group) = {
            let (nodes, withdrawn) = (self.nodes.borrow(), self.withdrawn.borrow());
            nodes.iter().filter(|(volume, _)| !withdrawn.contains(volume)).cycle().nth(turn % 60)?.1.clone()
        };
        let is_ready = (has_added_group || group != ADDED_GROUP)
            && send_request(node.admin_address, get("/readyz")).await.is_ok_and(|response| response.status == 200);
        is_ready.then_some(node)
    }
}
