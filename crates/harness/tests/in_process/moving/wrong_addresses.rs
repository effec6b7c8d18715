//! A node takes no keys until calls between it and its cluster work both ways (W4).
//!
//! These nodes announce themselves as daemons do, so they use a registry in place of a [`Cluster`]'s lists. Node 3 listens
//! at `n3:1`, and nothing listens at `n3:2`.

use larder::internal::{ServerPorts, ServerSetup, SettingNames, SimulatedHost};
use larder_core::testing::registry::{FakeMembership, Registry};
use larder_harness::network::{Network, NetworkSettings};
use larder_peer::grpc::{PeerEndpoint, simulation::SimulatedDialer};
use larder_testkit::log::LogCapture;
use tokio::{runtime::Handle, sync::watch};

use crate::*;

const KEYS: usize = 60;

const ROUND_TRIP: Duration = Duration::from_millis(10);

struct Site {
    network: Arc<Network>,
    registry: Registry,
    clock: TokioClock,
    min_members: usize,
}

struct Host {
    index: usize,
    network: Arc<Network>,
}

struct Server {
    node: larder::Node,
    group: larder::untyped::Group,
    /// The registry lists the node until this is dropped too.
    membership: Arc<FakeMembership>,
    _port: watch::Sender<Option<PeerEndpoint>>,
}

impl SimulatedHost for Host {
    fn dialer(&self) -> SimulatedDialer {
        let index = self.index;
        let network = self.network.clone();
        SimulatedDialer::new(move |address, requests| network.connect(index, address, requests))
    }
}

impl ServerPorts for Host {
    fn close(&self, _until: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    fn wait_until_idle(&self, _until: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

impl Site {
    fn new(min_members: usize) -> Self {
        let began = Instant::now();
        let network = Network::new(NetworkSettings {
            latency: ROUND_TRIP,
            jitter: Duration::ZERO,
            rng: fastrand::Rng::with_seed(0),
            now: Box::new(move || began.elapsed()),
            outside: Handle::current(),
        });
        Self { network, registry: Registry::default(), clock: TokioClock::new(), min_members }
    }

    /// Starts a node that tells its peers `address`. It stays a joining member until `ready` is called.
    async fn start(&self, index: usize, address: &str) -> Server {
        self.start_weighted(index, address, 1).await
    }

    async fn start_weighted(&self, index: usize, address: &str, weight: u32) -> Server {
        let me = Member { incarnation: index as u32 + 1, weight, ..Member::new(format!("n{index}"), address) };
        let host = Arc::new(Host { index, network: self.network.clone() });
        let port = self.network.listen(format!("n{index}:1").into());
        let setup = ServerSetup {
            address: address.into(),
            weight,
            security: larder_peer::security::Security::default(),
            copy_overtime: Duration::ZERO,
            has_unjournaled_locks: false,
            setting_names: SettingNames::default(),
            is_cancelled: watch::channel(false).1,
            ports: host.clone(),
        };
        let membership = Arc::new(self.registry.join(me.clone()));
        let builder = larder::Node::builder().name(me.name).incarnation(me.incarnation).seed(index as u64);
        let builder = builder.clock(self.clock).min_members(self.min_members).join_timeout(FAILOVER_TIME);
        let node = builder.membership(membership.clone()).simulated_host(host).server(setup).start().await.unwrap();
        let group = node.plain_group("g").open().unwrap();
        port.send_replace(Some(node.peer_service()));
        Server { node, group, membership, _port: port }
    }

    /// Starts the nodes 0 and 1, and fills them.
    async fn start_pair(&self) -> [Server; 2] {
        let pair = [self.start(0, "n0:1").await, self.start(1, "n1:1").await];
        tokio::try_join!(pair[0].node.ready(), pair[1].node.ready()).unwrap();
        pair[0].fill().await;
        pair
    }
}

impl Server {
    async fn fill(&self) {
        for key in numbered_keys(KEYS) {
            self.group.put(&key, key.clone()).await.unwrap();
        }
    }

    async fn count_values(&self) -> usize {
        let gets = numbered_keys(KEYS).into_iter().map(async |key| self.group.get(&key).await);
        join_all(gets).await.iter().filter(|value| matches!(value, Ok(Some(_)))).count()
    }

    /// Asserts that the node does not become ready or take keys, and that its error has these words.
    async fn assert_waits(&self, words: &[&str]) {
        let error = self.node.ready().await.expect_err("the node should not become ready");
        assert!(!self.node.view().is_serving(), "the node should take no keys");
        assert!(words.iter().all(|words| error.message().contains(words)), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn node_with_a_wrong_address_takes_no_keys_and_its_stop_loses_none() {
    for (min_members, address, cause) in [(1, "n2:2", "refused"), (2, "n2:2", "refused"), (1, "n0:1", "instead of")] {
        let log = LogCapture::start();
        let site = Site::new(min_members);
        let pair = site.start_pair().await;
        let wrong = site.start(2, address).await;
        wrong.assert_waits(&[address, cause, ".advertise(...)"]).await;
        assert_eq!(log.count(&format!("takes no keys yet: peers can't call this node at {address}")), 1);
        assert_eq!(pair[0].count_values().await, KEYS);
        timeout(TIMEOUT, wrong.node.shutdown()).await.expect("the node has nothing to hand over");
        assert_eq!(pair[1].count_values().await, KEYS);
    }
}

/// Each gets the handshakes that are meant for the other.
#[tokio::test(start_paused = true)]
async fn nodes_with_swapped_addresses_take_no_keys() {
    let site = Site::new(1);
    let _pair = site.start_pair().await;
    let swapped = [site.start(2, "n3:1").await, site.start(3, "n2:1").await];
    join_all(swapped.iter().map(|server| server.assert_waits(&["instead of"]))).await;
}

#[tokio::test(start_paused = true)]
async fn joiners_that_reach_only_each_other_wait_until_the_cluster_reaches_them() {
    let site = Site::new(1);
    let pair = site.start_pair().await;
    for (from, to) in [(0, 2), (0, 3), (1, 2), (1, 3)] {
        site.network.begin(from, to, LinkFault::NoRoute);
    }
    let joiners = [site.start(2, "n2:1").await, site.start(3, "n3:1").await];
    join_all(joiners.iter().map(|server| server.assert_waits(&["no serving member has called", "firewall"]))).await;

    site.network.end_all(|_| true);
    tokio::try_join!(joiners[0].node.ready(), joiners[1].node.ready()).unwrap();
    // The members avoid a peer for up to two seconds after their calls have failed, and then try one call first.
    sleep(2 * SECOND).await;
    assert!(pair[0].node.core().probe_peers(Instant::now() + SECOND).await);
    assert_eq!(pair[0].count_values().await, KEYS);
}

#[tokio::test(start_paused = true)]
async fn node_that_starts_with_others_takes_no_keys_if_its_address_is_wrong() {
    for min_members in [1, 2] {
        let site = Site::new(min_members);
        let wrong = site.start(2, "n2:2").await;
        let other = site.start(3, "n3:1").await;
        let (pair, (), ready) = tokio::join!(site.start_pair(), wrong.assert_waits(&["n2:2"]), other.node.ready());
        ready.unwrap();
        wrong.node.shutdown().await;
        assert_eq!(pair[0].count_values().await, KEYS);
    }
}

#[tokio::test(start_paused = true)]
async fn first_node_with_a_wrong_address_keeps_its_values_and_the_next_one_names_it() {
    let site = Site::new(1);
    let first = site.start(0, "n0:2").await;
    first.node.ready().await.unwrap();
    first.fill().await;
    let second = site.start(1, "n1:1").await;
    second.assert_waits(&[r#"the member "n0" calls it, but does not answer at n0:2: check .advertise(...)"#]).await;
    assert_eq!(first.count_values().await, KEYS);
}

#[tokio::test(start_paused = true)]
async fn first_node_that_needs_a_quorum_leaves_the_keys_to_others_if_its_address_is_wrong() {
    let site = Site::new(2);
    let first = site.start(2, "n2:2").await;
    first.assert_waits(&["n2:2"]).await;
    let pair = site.start_pair().await;
    assert!(!first.node.view().is_serving());
    assert_eq!(pair[1].count_values().await, KEYS);
}

#[tokio::test(start_paused = true)]
async fn node_whose_peers_are_dead_serves_once_they_are_removed_unless_its_address_is_wrong() {
    for address in ["n2:1", "n2:2"] {
        let site = Site::new(1);
        let entries = site.start_pair().await.map(|server| server.membership);
        site.network.break_connections(|_, _| true);
        let joiner = site.start(2, address).await;
        joiner.assert_waits(&[address]).await;
        drop(entries);
        assert_eq!(joiner.node.ready().await.is_ok(), address == "n2:1");
    }
}

#[tokio::test(start_paused = true)]
async fn node_without_weight_needs_no_call() {
    let site = Site::new(1);
    let _pair = site.start_pair().await;
    let client = site.start_weighted(2, "n2:2", 0).await;
    client.node.ready().await.unwrap();
    assert_eq!(client.count_values().await, KEYS);
}

#[tokio::test(start_paused = true)]
async fn node_that_is_reached_takes_its_keys_within_a_few_round_trips() {
    let site = Site::new(1);
    let _pair = site.start_pair().await;
    let joiner = site.start(2, "n2:1").await;
    let serves = wait_until(5 * ROUND_TRIP, || joiner.node.view().is_serving());
    tokio::join!(joiner.node.ready(), serves).0.unwrap();
}
