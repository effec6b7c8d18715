//! Tests draining whole nodes on a fake network, with time paused.

mod copies;
mod invalidations;

use std::{
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use futures_util::future::{BoxFuture, join_all};
use larder_core::{
    Error, Group, GroupConfig, Member, MemberState, Members, Membership, Node, NodeConfig,
    group::Consistency,
    internal::StoppingNode,
    peer::Condition,
    stats::Protocol,
    testing::{fake_peer::FakeNetwork, node::node_config},
};
use larder_testkit::log::LogCapture;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{COPY_OVERTIME_MAX, Drain};

const TIMEOUT: Duration = Duration::from_secs(30);
const SECOND: Duration = Duration::from_secs(1);
const KEYS: usize = 60;

fn drain<'a>(node: &'a Node, membership: &'a dyn Membership) -> Drain<'a> {
    Drain {
        node,
        membership,
        records: None,
        timeout: TIMEOUT,
        copy_overtime: COPY_OVERTIME_MAX,
        may_keep_slots: false,
        keeps_groups_usable: false,
        saved_groups: Vec::new(),
        closes_journal: false,
    }
}

/// One node's entry in a member list that all nodes see at once.
struct Listing {
    name: &'static str,
    incarnation: u32,
    list: watch::Sender<Members>,
}

impl Listing {
    fn set(&self, state: Option<MemberState>) {
        self.list.send_modify(|list| {
            let others = list.iter().filter(|member| *member.name != *self.name).cloned();
            let me =
                state.map(|state| Member { state, incarnation: self.incarnation, ..Member::new(self.name, self.name) });
            *list = Members::new(others.chain(me)).unwrap();
        });
    }
}

impl Membership for Listing {
    fn members(&self) -> watch::Receiver<Members> {
        self.list.subscribe()
    }

    fn announce(&self, state: MemberState) -> BoxFuture<'_, Result<(), Error>> {
        self.set(Some(state));
        Box::pin(ready(Ok(())))
    }

    fn leave(&self) -> BoxFuture<'_, ()> {
        self.set(None);
        Box::pin(ready(()))
    }
}

struct Running {
    node: Node,
    group: Group,
    listing: Arc<Listing>,
    _tasks: JoinSet<()>,
}

impl Running {
    /// Returns the stored keys that `owner` has in this node's view.
    fn keys_of(&self, owner: &str) -> Vec<String> {
        let is_owned = |key: &String| self.node.place("g", key.as_bytes()).owner.as_deref() == Some(owner);
        (0..KEYS).map(|key| key.to_string()).filter(is_owned).collect()
    }

    async fn assert_reads_all(&self) {
        for key in 0..KEYS {
            assert!(self.group.get(key.to_string(), TIMEOUT).await.unwrap().value.is_some(), "{key} is lost");
        }
    }
}

struct Cluster {
    min_members: usize,
    network: FakeNetwork,
    list: watch::Sender<Members>,
    starts: AtomicU32,
}

impl Cluster {
    /// Starts `a`, `b` and `c` with a quorum of two, and stores values without an origin.
    async fn of_three() -> (Self, [Running; 3]) {
        Self::with_min_members(2).await
    }

    async fn with_min_members(min_members: usize) -> (Self, [Running; 3]) {
        let cluster =
            Self { min_members, network: FakeNetwork::with_claims(), list: watch::Sender::default(), starts: 1.into() };
        let nodes = ["a", "b", "c"].map(|name| cluster.start(name));
        sleep(10 * SECOND).await;
        for key in 0..KEYS {
            nodes[0].group.put(key.to_string(), "v".into(), None, Condition::Always, TIMEOUT).await.unwrap();
        }
        (cluster, nodes)
    }

    /// Like [`Self::of_three`], but `a` has stopped a while ago.
    async fn with_one_away() -> (Self, [Running; 2]) {
        let (cluster, [a, b, c]) = Self::of_three().await;
        assert!(cluster.stop(a).await < 2 * SECOND, "the quorum can spare the first node");
        sleep(TIMEOUT).await;
        (cluster, [b, c])
    }

    fn start(&self, name: &'static str) -> Running {
        let incarnation = self.starts.fetch_add(1, Ordering::Relaxed);
        let listing = Arc::new(Listing { name, incarnation, list: self.list.clone() });
        listing.set(Some(MemberState::Joining));
        let config = NodeConfig { incarnation, ..node_config(name, self.network.for_new_node()) };
        let node = Node::with_min_members(config, self.list.borrow().clone(), self.min_members).unwrap();
        let group = node.open_group("g", GroupConfig::default(), None).unwrap();
        self.network.add(name, node.service(Protocol::Grpc));
        let mut tasks = JoinSet::new();
        tasks.spawn(node.clone().claim_slots());
        tasks.spawn(node.clone().follow(listing.clone()));
        listing.set(Some(MemberState::Serving));
        Running { node, group, listing, _tasks: tasks }
    }

    /// Drains a node, and returns how long that took.
    async fn stop(&self, running: Running) -> Duration {
        let start = Instant::now();
        let close_ports = async |_| self.network.remove(running.listing.name);
        drain(&running.node, &*running.listing).run(close_ports, || ()).await;
        start.elapsed()
    }
}

#[tokio::test(start_paused = true)]
async fn drain_that_would_break_the_quorum_serves_until_the_missing_member_is_back() {
    let (cluster, [b, c]) = Cluster::with_one_away().await;
    let returning = async {
        sleep(10 * SECOND).await;
        b.assert_reads_all().await;
        assert_eq!(b.node.view().members().iter().filter(|member| member.takes_keys()).count(), 2);
        // Its first entries are delayed, and so is the drain.
        let a = cluster.start("a");
        cluster.network.hold("a");
        sleep(SECOND / 2).await;
        cluster.network.release("a");
        let mut list = cluster.list.subscribe();
        list.wait_for(|list| list.iter().any(|member| member.state == MemberState::Draining)).await.unwrap();
        assert!(!a.node.is_receiving_first_entries());
        a
    };
    let (took, a) = tokio::join!(cluster.stop(c), returning);
    assert!((10..14).contains(&took.as_secs()), "{took:?}");
    a.assert_reads_all().await;
}

#[tokio::test(start_paused = true)]
async fn drain_hands_over_to_the_remaining_node_if_the_missing_member_stays_away() {
    let (cluster, [b, c]) = Cluster::with_one_away().await;
    let serving = async {
        sleep(TIMEOUT - 5 * SECOND).await;
        b.assert_reads_all().await;
        assert_eq!(b.group.store_stats().main.items, KEYS as u64);
    };
    let (took, ()) = tokio::join!(cluster.stop(c), serving);
    assert!(took < TIMEOUT, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn two_of_three_that_stop_together_take_turns() {
    let (cluster, [a, b, c]) = Cluster::of_three().await;
    let restart = async |running: Running| {
        let (name, took) = (running.listing.name, cluster.stop(running).await);
        assert!(took < TIMEOUT / 2, "{name} took {took:?}");
        for _ in 0..5 {
            a.assert_reads_all().await;
            sleep(SECOND).await;
        }
        cluster.start(name)
    };
    let (b, _c) = tokio::join!(restart(b), restart(c));
    b.assert_reads_all().await;
}

#[tokio::test(start_paused = true)]
async fn whole_cluster_stops_without_waiting_and_reports_its_values() {
    for gap_ms in [0, 1, 30, 500] {
        let (log, (cluster, nodes)) = (LogCapture::start(), Cluster::of_three().await);
        let stop = async |(running, turn): (Running, u32)| {
            sleep(Duration::from_millis(gap_ms) * turn).await;
            cluster.stop(running).await
        };
        let took = join_all(nodes.into_iter().zip(0..).map(stop)).await;
        assert!(took.iter().all(|took| *took < 3 * SECOND), "{took:?} with gaps of {gap_ms} ms");
        assert!(log.count("values that have no origin") > 0);
    }
}

#[tokio::test(start_paused = true)]
async fn drain_hands_over_if_its_quorum_returns_in_time() {
    // The quorum lapses before the drain, or after it has begun.
    for lead in [5 * SECOND, Duration::ZERO] {
        let (cluster, [a, b, c]) = Cluster::of_three().await;
        // Peers that are held answer nobody, so no node has a quorum.
        ["a", "b", "c"].iter().for_each(|name| cluster.network.hold(name));
        sleep(lead).await;
        let healed = async {
            sleep(20 * SECOND).await;
            ["a", "b", "c"].iter().for_each(|name| cluster.network.release(name));
        };
        let log = LogCapture::start();
        tokio::join!(cluster.stop(c), healed);
        a.assert_reads_all().await;
        assert_eq!(log.count("this node stops with"), 0);
        drop(b);
    }
}

#[tokio::test(start_paused = true)]
async fn drain_without_a_quorum_reports_what_it_leaves_behind() {
    let (cluster, [a, b, c]) = Cluster::of_three().await;
    ["a", "b"].iter().for_each(|name| cluster.network.remove(name));
    drop((a, b));
    let log = LogCapture::start();
    assert!(cluster.stop(c).await < TIMEOUT);
    assert_eq!((log.count("stops with slots"), log.count("values that have no origin")), (1, 1));
}

/// A membership whose views the test delivers itself.
struct LaggingMembership;

impl Membership for LaggingMembership {
    fn members(&self) -> watch::Receiver<Members> {
        watch::channel(Members::default()).1
    }
}

#[tokio::test(start_paused = true)]
async fn joiner_that_is_stopped_takes_no_values_with_it_if_it_is_then_listed_as_serving() {
    let view = |state| Members::new([Member::new("a", "a"), Member { state, ..Member::new("b", "b") }]).unwrap();
    let network = FakeNetwork::with_claims();
    let [(a, group), (b, _group)] = ["a", "b"].map(|name| start_on(&network, name, view(MemberState::Joining)));
    for key in 0..20 {
        group.put(key.to_string(), "v".into(), None, Condition::Always, TIMEOUT).await.unwrap();
    }
    let close_ports = async |_| {
        network.remove("b");
        b.change_view(view(MemberState::Serving)).unwrap();
        sleep(SECOND).await;
    };
    drain(&b, &LaggingMembership).run(close_ports, || ()).await;
    a.change_view(Members::new([Member::new("a", "a")]).unwrap()).unwrap();
    for key in 0..20 {
        assert!(group.get(key.to_string(), TIMEOUT).await.unwrap().value.is_some(), "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn joiner_that_is_stopped_answers_the_peers_that_see_it_serving() {
    let view = |state| Members::new([Member::new("a", "a"), Member { state, ..Member::new("b", "b") }]).unwrap();
    let (network, alone) = (FakeNetwork::with_claims(), Members::new([Member::new("a", "a")]).unwrap());
    let start = |name: &'static str, view| {
        let node = Node::new(node_config(name, network.for_new_node()), view).unwrap();
        network.add(name, node.service(Protocol::Grpc));
        (node.clone(), node.open_group("g", GroupConfig::default(), None).unwrap())
    };
    let (a, group) = start("a", alone);
    tokio::spawn(a.clone().claim_slots());
    for key in 0..20 {
        group.put(key.to_string(), "v".into(), None, Condition::Always, TIMEOUT).await.unwrap();
    }
    // Values younger than a lease are served even while a claim is unanswered.
    sleep(TIMEOUT).await;
    // The joiner has not reconciled with its peer yet, which therefore can't just resume its slots (W4).
    let (b, _group) = start("b", view(MemberState::Joining));
    let announcements = async {
        for state in [MemberState::Serving, MemberState::Draining] {
            sleep(SECOND / 20).await;
            a.change_view(view(state)).unwrap();
        }
    };
    let close_ports = async |_| network.remove("b");
    tokio::join!(drain(&b, &LaggingMembership).run(close_ports, || ()), announcements);
    for key in 0..20 {
        assert!(group.get(key.to_string(), SECOND).await.unwrap().value.is_some(), "{key}");
    }
}

fn start_on(network: &FakeNetwork, name: &'static str, view: Members) -> (Node, Group) {
    let node = Node::new(node_config(name, network.for_new_node()), view).unwrap();
    network.add(name, node.service(Protocol::Grpc));
    tokio::spawn(node.clone().claim_slots());
    (node.clone(), node.open_group("g", GroupConfig::default(), None).unwrap())
}

#[tokio::test(start_paused = true)]
async fn joiner_that_is_stopped_before_its_peers_list_it_holds_up_no_invalidation() {
    let view = |state| Members::new([Member::new("a", "a"), Member { state, ..Member::new("b", "b") }]).unwrap();
    let (network, alone) = (FakeNetwork::with_claims(), Members::new([Member::new("a", "a")]).unwrap());
    let (a, group) = start_on(&network, "a", alone.clone());
    sleep(TIMEOUT).await;
    let (b, _group) = start_on(&network, "b", view(MemberState::Joining));
    sleep(SECOND / 20).await;
    b.change_view(view(MemberState::Serving)).unwrap();
    // Gossip spreads only a member's latest state, so a peer may never hear of one that has left by then.
    let announcement = async {
        b.change_view(view(MemberState::Draining)).unwrap();
        sleep(SECOND / 5).await;
        a.change_view(view(MemberState::Draining)).unwrap();
        std::future::pending::<()>().await;
    };
    tokio::select! {
        biased;
        _ = drain(&b, &LaggingMembership).run(async |_| network.remove("b"), || ()) => {}
        () = announcement => {}
    }
    a.change_view(alone).unwrap();
    group.invalidate_all(SECOND).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn joiner_stops_waiting_for_a_silent_member_once_that_is_removed() {
    let view = |names: &[&'static str]| Members::new(names.iter().map(|name| Member::new(*name, *name))).unwrap();
    let network = FakeNetwork::with_claims();
    let (a, _group) = start_on(&network, "a", view(&["a"]));
    sleep(TIMEOUT).await;
    let _silent = start_on(&network, "c", view(&["c"]));
    network.hold("c");
    let (b, _group) = start_on(&network, "b", view(&["a", "b", "c"]));
    sleep(SECOND / 2).await;
    for node in [&a, &b] {
        node.change_view(view(&["a", "b"])).unwrap();
    }
    sleep(2 * SECOND).await;
    assert_ne!(StoppingNode::new(&b).slots_left(), 0, "the joiner has claimed no slot");
}

/// Slots that went to the crashed member would reach their next owner too late for it to trust their values (H3).
#[tokio::test(start_paused = true)]
async fn drain_with_strong_values_is_announced_once_a_crashed_member_is_removed() {
    let (cluster, [a, _b, c]) = Cluster::of_three().await;
    let config = GroupConfig { consistency: Consistency::Strong, ..GroupConfig::default() };
    let _strong = c.node.open_group("strong", config, None).unwrap();
    let crashed = a.listing.clone();
    cluster.network.remove("a");
    drop(a);
    let removal = async {
        sleep(4 * SECOND).await;
        assert!(cluster.list.borrow().iter().all(|member| member.state == MemberState::Serving));
        crashed.set(None);
    };
    tokio::join!(cluster.stop(c), removal);
}
