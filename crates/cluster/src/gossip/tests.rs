use std::sync::OnceLock;

use larder_core::{
    registered_membership_contract,
    testing::{clock::TokioClock, membership::registered::RegistryFixture},
};
use larder_testkit::{loopback::own_address, poll::poll_until};

use super::*;

/// Starts nodes on loopback, with the first node as the seed.
struct LoopbackGossip {
    clock: Arc<TokioClock>,
    seed: OnceLock<SocketAddr>,
}

impl LoopbackGossip {
    /// Pauses tokio's clock, so that the test runs in virtual time.
    fn new() -> Self {
        tokio::time::pause();
        Self { clock: Arc::new(TokioClock::new()), seed: OnceLock::new() }
    }

    async fn start(&self, me: Member) -> Result<Gossip, Error> {
        let socket = UdpSocket::bind(own_address()).await.unwrap();
        let address = socket.local_addr().unwrap();
        let seeds = vec![self.seed.get_or_init(|| address).to_string()];
        Gossip::start(GossipConfig { seeds, ..self.config(me, address) }, socket).await
    }

    fn config(&self, me: Member, advertise: SocketAddr) -> GossipConfig {
        GossipConfig { advertise, key: Some([1; KEY_LEN]), ..GossipConfig::new(me, self.clock.clone()) }
    }
}

impl RegistryFixture for LoopbackGossip {
    async fn join(&self, me: Member) -> Result<Arc<dyn Membership>, Error> {
        Ok(Arc::new(self.start(me).await?))
    }

    fn crash_time_max(&self) -> Duration {
        Duration::from_secs(5)
    }
}

registered_membership_contract!(contract, LoopbackGossip::new());

/// Simulates partitions and packet loss, and records traffic.
#[derive(Clone, Default)]
struct FaultyNetwork(Arc<Mutex<NetworkState>>);

#[derive(Default)]
struct NetworkState {
    /// The `(from, to)` pairs whose datagrams are dropped.
    blocked_links: Vec<(SocketAddr, SocketAddr)>,
    lost_percent: u8,
    rng: fastrand::Rng,
    recorded: Vec<Vec<u8>>,
}

/// How many datagrams a network records.
const RECORDED_LEN: usize = 200;

impl FaultyNetwork {
    fn filter(&self, from: SocketAddr) -> SendFilter {
        let network = self.clone();
        Arc::new(move |to, datagram| {
            let mut state = network.0.lock();
            if state.recorded.len() < RECORDED_LEN {
                state.recorded.push(datagram.to_vec());
            }
            let lost = state.rng.u8(..100) < state.lost_percent;
            !lost && !state.blocked_links.contains(&(from, to))
        })
    }

    /// Blocks all traffic between the two sets of nodes, replacing any previous partition.
    fn partition(&self, left: &[&Gossip], right: &[&Gossip]) {
        let pairs = left.iter().flat_map(|this| right.iter().map(|that| (this.address(), that.address())));
        self.0.lock().blocked_links = pairs.flat_map(|(this, that)| [(this, that), (that, this)]).collect();
    }

    fn heal(&self) {
        self.0.lock().blocked_links.clear();
    }
}

impl LoopbackGossip {
    async fn start_serving(&self, network: &FaultyNetwork, name: &str) -> Gossip {
        let node = self.start_named(network, name, Some([1; KEY_LEN])).await;
        node.announce(MemberState::Serving).await.unwrap();
        node
    }

    async fn start_named(&self, network: &FaultyNetwork, name: &str, key: Option<[u8; KEY_LEN]>) -> Gossip {
        self.start_member(network, Member::new(name, name), key).await
    }

    async fn start_member(&self, network: &FaultyNetwork, me: Member, key: Option<[u8; KEY_LEN]>) -> Gossip {
        self.start_keyed(network, me, GossipKeys::single(key)).await
    }

    async fn start_keyed(&self, network: &FaultyNetwork, me: Member, keys: GossipKeys) -> Gossip {
        let socket = UdpSocket::bind(own_address()).await.unwrap();
        let address = socket.local_addr().unwrap();
        let seeds = vec![self.seed.get_or_init(|| address).to_string()];
        let config = GossipConfig { seeds, ..self.config(me, address) };
        Gossip::start_with_send_filter(config, socket, keys, Some(network.filter(address))).await.unwrap()
    }
}

fn names(node: &Gossip) -> String {
    node.members().borrow().iter().map(|member| &*member.name).collect::<Vec<_>>().join(" ")
}

/// Waits until all `nodes` list exactly the `expected` names. Returns the elapsed time.
async fn wait_for_members(nodes: &[&Gossip], expected: &str) -> Duration {
    let start = Instant::now();
    let agrees = async {
        while !nodes.iter().all(|node| names(node) == expected) {
            sleep(Duration::from_millis(10)).await;
        }
    };
    let lists = || nodes.iter().map(|node| names(node)).collect::<Vec<_>>();
    timeout(Duration::from_secs(60), agrees).await.unwrap_or_else(|_| panic!("expected {expected}, got {:?}", lists()));
    start.elapsed()
}

/// Asserts that no node's member list changes for `time`.
async fn assert_stable(nodes: &[&Gossip], time: Duration) {
    let mut lists: Vec<_> = nodes.iter().map(|node| node.members()).collect();
    lists.iter_mut().for_each(watch::Receiver::mark_unchanged);
    sleep(time).await;
    for (node, list) in nodes.iter().zip(&lists) {
        assert!(!list.has_changed().unwrap(), "now it is {}", names(node));
    }
}

async fn start_six_nodes(nodes: &LoopbackGossip, network: &FaultyNetwork) -> Vec<Gossip> {
    let mut all = Vec::new();
    for name in ["a", "b", "c", "d", "e", "f"] {
        all.push(nodes.start_serving(network, name).await);
    }
    wait_for_members(&all.iter().collect::<Vec<_>>(), "a b c d e f").await;
    all
}

async fn start_in_cluster(nodes: &LoopbackGossip, cluster: &str, name: &str) -> Gossip {
    let keys = GossipKeys::single(None).for_cluster(cluster);
    let node = nodes.start_keyed(&FaultyNetwork::default(), Member::new(name, name), keys).await;
    node.announce(MemberState::Serving).await.unwrap();
    node
}

#[tokio::test]
async fn node_of_another_cluster_gets_no_reply() {
    let nodes = LoopbackGossip::new();
    let (a, b) = (start_in_cluster(&nodes, "live", "a").await, start_in_cluster(&nodes, "live", "b").await);
    let stranger = start_in_cluster(&nodes, "trial", "x").await;
    wait_for_members(&[&a, &b], "a b").await;
    assert_stable(&[&a, &b, &stranger], TIMEOUT_DEFAULT).await;
    assert!(a.traffic().refused > 0);
    assert_eq!(stranger.traffic().received, 0);
}

#[tokio::test]
async fn unnamed_node_joins_named_clusters_without_merging_them() {
    let nodes = LoopbackGossip::new();
    let unnamed = start_in_cluster(&nodes, "", "u").await;
    let (live, trial) = (start_in_cluster(&nodes, "live", "a").await, start_in_cluster(&nodes, "trial", "x").await);
    wait_for_members(&[&unnamed], "a u x").await;
    // The same node name in another cluster is no conflict.
    let namesake = start_in_cluster(&nodes, "trial", "a").await;
    wait_for_members(&[&trial, &namesake], "a u x").await;
    wait_for_members(&[&live], "a u").await;
    assert_stable(&[&live, &trial], TIMEOUT_DEFAULT).await;
}

#[tokio::test]
async fn partitioned_halves_continue_and_converge_after_healing() {
    let (nodes, network) = (LoopbackGossip::new(), FaultyNetwork::default());
    let all = start_six_nodes(&nodes, &network).await;
    let all: Vec<&Gossip> = all.iter().collect();
    let (one, other) = all.split_at(2);
    for time in [Duration::ZERO, Duration::from_secs(60)] {
        network.partition(one, other);
        let halves = tokio::join!(wait_for_members(one, "a b"), wait_for_members(other, "c d e f"));
        assert!(halves.0.max(halves.1) <= Duration::from_secs(5), "{halves:?}");
        assert_stable(&all, time).await;
        network.heal();
        let healed = wait_for_members(&all, "a b c d e f").await;
        assert!(healed <= Duration::from_secs(10), "{healed:?}");
    }
}

#[tokio::test]
async fn nodes_that_start_together_list_each_other_once_they_have_joined() {
    let nodes = LoopbackGossip::new();
    let mut sockets = Vec::new();
    for name in ["a", "b", "c"] {
        sockets.push((name, UdpSocket::bind(own_address()).await.unwrap()));
    }
    let seeds = Vec::from_iter(sockets.iter().map(|(_, socket)| socket.local_addr().unwrap().to_string()));
    let join = async |(name, socket): (&str, UdpSocket)| {
        let config = nodes.config(Member::new(name, name), socket.local_addr().unwrap());
        let node = Gossip::start(GossipConfig { seeds: seeds.clone(), ..config }, socket).await.unwrap();
        node.announce(MemberState::Joining).await.unwrap();
        (names(&node), node)
    };
    for (listed, _node) in &futures_util::future::join_all(sockets.into_iter().map(join)).await {
        assert_eq!(listed, "a b c");
    }
}

#[tokio::test]
async fn seeds_reunite_halves_that_have_forgotten_each_other() {
    let (nodes, network) = (LoopbackGossip::new(), FaultyNetwork::default());
    let (a, b) = (nodes.start_serving(&network, "a").await, nodes.start_serving(&network, "b").await);
    wait_for_members(&[&a, &b], "a b").await;
    network.partition(&[&a], &[&b]);
    sleep(DEAD_NODE_RETENTION * 2).await;
    assert_eq!((&*names(&a), &*names(&b)), ("a", "b"));
    network.heal();
    let healed = wait_for_members(&[&a, &b], "a b").await;
    assert!(healed <= Duration::from_secs(10), "{healed:?}");
}

#[tokio::test]
async fn two_second_pause_is_tolerated_and_a_longer_one_removes_the_node() {
    let (nodes, network) = (LoopbackGossip::new(), FaultyNetwork::default());
    let all = start_six_nodes(&nodes, &network).await;
    let all: Vec<&Gossip> = all.iter().collect();
    let (paused, others) = all.split_at(1);
    for _ in 0..10 {
        network.partition(paused, others);
        assert_stable(&all, Duration::from_secs(2)).await;
        network.heal();
        assert_stable(&all, Duration::from_millis(500)).await;
    }
    network.partition(paused, others);
    assert!(wait_for_members(others, "b c d e f").await <= Duration::from_secs(5));
    network.heal();
    assert!(wait_for_members(&all, "a b c d e f").await <= Duration::from_secs(5));
}

/// Heartbeats spread indirectly, so one broken link does not hide a node from any peer.
#[tokio::test]
async fn one_way_link_failure_removes_no_members() {
    let (nodes, network) = (LoopbackGossip::new(), FaultyNetwork::default());
    let all = start_six_nodes(&nodes, &network).await;
    let all: Vec<&Gossip> = all.iter().collect();
    network.0.lock().blocked_links = vec![(all[0].address(), all[1].address()), (all[3].address(), all[2].address())];
    assert_stable(&all, Duration::from_secs(60)).await;
}

#[tokio::test]
async fn one_third_packet_loss_removes_no_members() {
    let (nodes, network) = (LoopbackGossip::new(), FaultyNetwork::default());
    network.0.lock().rng = fastrand::Rng::with_seed(7);
    let all = start_six_nodes(&nodes, &network).await;
    let all: Vec<&Gossip> = all.iter().collect();
    network.0.lock().lost_percent = 33;
    assert_stable(&all, Duration::from_secs(60)).await;
    all[2].announce(MemberState::Draining).await.unwrap();
    all[2].leave().await;
    assert!(wait_for_members(&all, "a b d e f").await <= Duration::from_secs(3));
}

#[tokio::test]
async fn node_with_a_wrong_or_missing_key_cannot_join() {
    let (nodes, network) = (LoopbackGossip::new(), FaultyNetwork::default());
    let (a, b) = (nodes.start_serving(&network, "a").await, nodes.start_serving(&network, "b").await);
    let foreign = nodes.start_named(&network, "foreign", Some([2; KEY_LEN])).await;
    let keyless = nodes.start_named(&network, "keyless", None).await;
    wait_for_members(&[&a, &b], "a b").await;
    for outside in [&foreign, &keyless] {
        outside.announce(MemberState::Serving).await.unwrap();
    }
    assert_stable(&[&a, &b, &foreign, &keyless], Duration::from_secs(10)).await;
    assert_eq!((&*names(&a), &*names(&foreign), &*names(&keyless)), ("a b", "foreign", "keyless"));
    assert!(a.traffic().refused > 0);
}

#[tokio::test]
async fn running_cluster_gains_and_changes_its_key_without_losing_a_member() {
    let (nodes, network) = (LoopbackGossip::new(), FaultyNetwork::default());
    let keys = [(); 3].map(|()| GossipKeys::single(None));
    let mut all = Vec::new();
    for (name, keys) in ["a", "b", "c"].into_iter().zip(&keys) {
        let node = nodes.start_keyed(&network, Member::new(name, name), keys.clone()).await;
        node.announce(MemberState::Serving).await.unwrap();
        all.push(node);
    }
    let all: Vec<&Gossip> = all.iter().collect();
    wait_for_members(&all, "a b c").await;
    let (first, second) = (Some([1; KEY_LEN]), Some([2; KEY_LEN]));
    for (old, new) in [(None, first), (first, second)] {
        for step in [&[old, new][..], &[new, old], &[new]] {
            for keys in &keys {
                keys.replace(step.iter().copied()).unwrap();
                assert_stable(&all, TIMEOUT_DEFAULT * 2).await;
            }
        }
    }
    assert_eq!(all.iter().map(|node| node.traffic().refused).sum::<u64>(), 0);
    keys[2].replace([first, second]).unwrap();
    wait_for_members(&all[..2], "a b").await;
}

#[tokio::test]
async fn node_with_unreachable_seeds_starts_alone_and_joins_later() {
    let (nodes, network) = (LoopbackGossip::new(), FaultyNetwork::default());
    let location = UdpSocket::bind(own_address()).await.unwrap().local_addr().unwrap();
    nodes.seed.set(location).unwrap();
    let b = nodes.start_serving(&network, "b").await;
    assert_eq!(names(&b), "b");
    let config = nodes.config(Member::new("a", "a"), location);
    let a = Gossip::start(config, UdpSocket::bind(location).await.unwrap()).await.unwrap();
    a.announce(MemberState::Serving).await.unwrap();
    assert!(wait_for_members(&[&a, &b], "a b").await <= Duration::from_secs(2));
}

/// The first node has no seeds, so it depends on its saved peer addresses.
#[tokio::test]
async fn restarted_first_node_rejoins_before_it_announces_itself() {
    let (nodes, directory) = (LoopbackGossip::new(), tempfile::tempdir().unwrap());
    let location = UdpSocket::bind(own_address()).await.unwrap().local_addr().unwrap();
    let first = async || {
        let mut config = nodes.config(Member::new("a", "a"), location);
        let saved = load_saved_peers(&mut config, directory.path().to_owned()).await.unwrap();
        // The previous incarnation releases the port only after its tasks have stopped.
        let socket = loop {
            match UdpSocket::bind(location).await {
                Ok(socket) => break socket,
                Err(_) => sleep(Duration::from_millis(1)).await,
            }
        };
        let node = Gossip::start(config, socket).await.unwrap().with_saved_peers(saved);
        node.announce(MemberState::Joining).await.unwrap();
        node
    };
    nodes.seed.set(location).unwrap();
    let a = first().await;
    let b = nodes.start_serving(&FaultyNetwork::default(), "b").await;
    wait_for_members(&[&a, &b], "a b").await;
    poll_until(Duration::from_secs(60), "saving the peers", async || {
        SavedPeers::read(directory.path()).seeds().next().is_some()
    })
    .await;
    drop(a);
    assert_eq!(names(&first().await), "a b");
}

/// Both nodes take the same name while they are partitioned from each other.
#[tokio::test]
async fn older_node_keeps_a_duplicate_name_when_clusters_merge() {
    let (nodes, network) = (LoopbackGossip::new(), FaultyNetwork::default());
    let first = nodes.start_serving(&network, "a").await;
    sleep(Duration::from_millis(1)).await;
    let second = nodes.start_named(&network, "a", Some([1; KEY_LEN])).await;
    network.partition(&[&first], &[&second]);
    second.announce(MemberState::Serving).await.unwrap();
    network.heal();
    let b = nodes.start_serving(&network, "b").await;
    wait_for_members(&[&first, &second, &b], "a b").await;
    sleep(Duration::from_secs(3)).await;
    assert!(second.announce(MemberState::Draining).await.unwrap_err().is_invalid());
    first.announce(MemberState::Draining).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    for node in [&first, &second, &b] {
        assert_eq!(node.members().borrow()[0].state, MemberState::Draining, "the first node keeps the name");
    }
}

/// Waits until all `nodes` list member `a` with the given address.
async fn wait_for_address_of_a(nodes: &[&Gossip], address: &str) {
    let lists =
        |node: &Gossip| node.members().borrow().first().is_some_and(|a| (&*a.name, &*a.address) == ("a", address));
    poll_until(Duration::from_secs(60), &format!("finding member a at {address}"), async || {
        nodes.iter().all(|node| lists(node))
    })
    .await;
}

/// Starts three nodes, partitions node `a` for `time`, then starts a replacement with the same name.
async fn replace_partitioned_node(nodes: &LoopbackGossip, network: &FaultyNetwork, time: Duration) -> [Gossip; 4] {
    let (b, c) = (nodes.start_serving(network, "b").await, nodes.start_serving(network, "c").await);
    let first = nodes.start_member(network, Member::new("a", "first"), Some([1; KEY_LEN])).await;
    first.announce(MemberState::Serving).await.unwrap();
    wait_for_members(&[&first, &b, &c], "a b c").await;
    network.partition(&[&first], &[&b, &c]);
    wait_for_members(&[&b, &c], "b c").await;
    sleep(time).await;
    let second = nodes.start_member(network, Member::new("a", "second"), Some([1; KEY_LEN])).await;
    network.partition(&[&first], &[&b, &c, &second]);
    second.announce(MemberState::Serving).await.unwrap();
    wait_for_address_of_a(&[&b, &c, &second], "second").await;
    [first, second, b, c]
}

/// Checks that the original node loses its name, because the replacement has been serving in its place.
async fn assert_original_loses_its_name(partitioned_for: Duration) {
    let (nodes, network) = (LoopbackGossip::new(), FaultyNetwork::default());
    let [first, second, b, c] = replace_partitioned_node(&nodes, &network, partitioned_for).await;
    network.heal();
    let others = async { assert_stable(&[&second, &b, &c], Duration::from_secs(10)).await };
    tokio::join!(others, async { wait_for_address_of_a(&[&first], "second").await });
    let error = first.announce(MemberState::Serving).await.unwrap_err();
    assert!(error.is_invalid() && error.message().contains("the node at second"), "{error}");
    second.leave().await;
    drop(second);
    wait_for_members(&[&first, &b, &c], "b c").await;
    assert!(first.announce(MemberState::Serving).await.is_err(), "its cache predates the replacement");
    assert_stable(&[&first, &b, &c], Duration::from_secs(10)).await;
}

#[tokio::test]
async fn returning_node_loses_its_name_to_the_replacement() {
    assert_original_loses_its_name(Duration::ZERO).await;
}

#[tokio::test]
async fn returning_node_loses_its_name_even_after_peers_forgot_it() {
    assert_original_loses_its_name(DEAD_NODE_RETENTION * 2).await;
}

#[tokio::test]
async fn returning_node_regains_its_name_if_the_replacement_is_dead() {
    let (nodes, network) = (LoopbackGossip::new(), FaultyNetwork::default());
    let [first, second, b, c] = replace_partitioned_node(&nodes, &network, Duration::ZERO).await;
    network.partition(&[&first, &second], &[&b, &c]);
    let both = (second.address(), first.address());
    network.0.lock().blocked_links.extend([both, (both.1, both.0)]);
    wait_for_members(&[&b, &c], "b c").await;
    network.partition(&[&second], &[&first, &b, &c]);
    wait_for_address_of_a(&[&first, &b, &c], "first").await;
    // Give the first node time to learn that the second one existed and is dead.
    sleep(Duration::from_secs(10)).await;
    network.heal();
    let others = async { assert_stable(&[&first, &b, &c], Duration::from_secs(10)).await };
    tokio::join!(others, async { wait_for_address_of_a(&[&second], "first").await });
    assert!(second.announce(MemberState::Serving).await.is_err());
}

#[tokio::test]
async fn hostile_datagrams_do_no_harm() {
    let (nodes, network) = (LoopbackGossip::new(), FaultyNetwork::default());
    let all = start_six_nodes(&nodes, &network).await;
    let all: Vec<&Gossip> = all.iter().collect();
    // The nodes may converge before enough datagrams have been recorded.
    while network.0.lock().recorded.len() < RECORDED_LEN {
        sleep(GOSSIP_INTERVAL).await;
    }
    let recorded = network.0.lock().recorded.clone();
    let attacker = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut rng = fastrand::Rng::with_seed(3);
    let mut lists: Vec<_> = all.iter().map(|node| node.members()).collect();
    lists.iter_mut().for_each(watch::Receiver::mark_unchanged);
    let mut sent = 0;
    for _ in 0..2_000 {
        let mut datagram = recorded[rng.usize(..recorded.len())].clone();
        match rng.u8(..6) {
            0 => {}
            1 => datagram.truncate(rng.usize(..datagram.len())),
            2 => {
                let location = rng.usize(..datagram.len());
                datagram[location] ^= 1 << rng.u8(..8);
            }
            3 => datagram.extend_from_within(..),
            4 => datagram = (0..rng.usize(..2_000)).map(|_| rng.u8(..)).collect(),
            _ => datagram.resize(65_507, 0),
        }
        attacker.send_to(&datagram, all[rng.usize(..all.len())].address()).await.unwrap();
        sent += 1;
        if rng.u8(..20) == 0 {
            sleep(Duration::from_millis(20)).await;
        }
    }
    sleep(Duration::from_secs(10)).await;
    for (node, list) in all.iter().zip(&lists) {
        assert!(!list.has_changed().unwrap(), "now it is {}", names(node));
    }
    let refused: u64 = all.iter().map(|node| node.traffic().refused).sum();
    assert!(refused > sent / 2 && refused <= sent, "{refused} of {sent}");
    let late = nodes.start_serving(&network, "g").await;
    assert!(
        wait_for_members(&[&late, all[0], all[5]], "a b c d e f g").await < Duration::from_secs(5),
        "they still gossip"
    );
}

#[tokio::test]
async fn oversized_metadata_is_rejected_at_startup() {
    let me = Member { zone: "x".repeat(5_000).into(), ..Member::new("a", "a:1") };
    let config = GossipConfig::new(me, Arc::new(TokioClock::new()));
    let started = Gossip::start(config, UdpSocket::bind("127.0.0.1:0").await.unwrap()).await;
    assert!(started.err().is_some_and(|error| error.is_invalid()));
}

/// Runs in real time, because tokio's paused clock cannot be shared between runtimes.
#[test]
fn gossip_continues_while_all_workers_are_busy() {
    let requests = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let clock = Arc::new(TokioClock::new());
    let start = async |name: &str, seeds: Vec<String>| {
        let advertise = own_address();
        let config = GossipConfig { advertise, seeds, ..GossipConfig::new(Member::new(name, name), clock.clone()) };
        let socket = UdpSocket::bind(advertise).await.unwrap();
        // The two nodes meet only if the keys take the place of the configuration's.
        let node = if name == "a" {
            Gossip::start_on_own_thread(GossipConfig { key: Some([1; KEY_LEN]), ..config }, socket).await.unwrap()
        } else {
            Gossip::start_with_keys(config, socket, GossipKeys::new([Some([1; KEY_LEN])]).unwrap(), None).await.unwrap()
        };
        node.announce(MemberState::Serving).await.unwrap();
        node
    };
    let (a, b) = requests.block_on(async {
        let a = start("a", Vec::new()).await;
        let b = start("b", vec![a.address().to_string()]).await;
        (a, b)
    });
    let (end, ended) = std::sync::mpsc::channel::<()>();
    let (begin, begun) = std::sync::mpsc::channel();
    requests.spawn(async move {
        begin.send(()).unwrap();
        ended.recv().unwrap_err();
    });
    begun.recv().unwrap();

    let observer = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let lists = |count: usize| {
        let mut members = a.members();
        observer.block_on(async {
            let listed = timeout(Duration::from_secs(20), members.wait_for(|members| members.len() == count)).await;
            assert!(listed.is_ok(), "expected {count} members");
        });
    };
    lists(2);
    drop(b);
    lists(1);
    drop(end);
}

#[tokio::test]
async fn suspected_member_is_removed_at_once_only_if_it_is_gone() {
    let (cluster, network) = (LoopbackGossip::new(), FaultyNetwork::default());
    let (a, b) = (cluster.start_serving(&network, "a").await, cluster.start_serving(&network, "b").await);
    let c = cluster.start_serving(&network, "c").await;
    wait_for_members(&[&a, &b, &c], "a b c").await;
    let suspect = || assert!([&a, &b].iter().all(|node| node.suspect(&Member::new("c", "c"))));
    suspect();
    assert_stable(&[&a, &b], TIMEOUT_DEFAULT).await;
    network.partition(&[&a, &b], &[&c]);
    suspect();
    let time = wait_for_members(&[&a, &b], "a b").await;
    assert!(time < Duration::from_millis(600), "{time:?}");
}
