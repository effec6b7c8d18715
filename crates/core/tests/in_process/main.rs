//! Tests of whole clusters in one process. The network and the origin are in-memory fakes that tests can delay and
//! partition.

#![expect(clippy::unwrap_used, clippy::expect_used, reason = "test helpers fail the test by panicking")]

mod coincidences;
mod copies;
mod default_ttl;
mod events;
mod getting;
mod gossip;
mod held_pages;
mod insight;
mod lifetimes;
mod lock_crashes;
mod locks;
mod mesh;
mod message_filter;
mod moving;
mod recovery;
mod replicated;
mod settings;
mod store_model;
mod strong;
mod traces;
mod writing;

use std::{ops::Range, sync::Arc, time::Duration};

use larder_core::{
    Answer, Clock, Error, Group, GroupConfig, Loader, Member, MemberState, Members, Membership, Node, NodeConfig,
    Value, Version,
    peer::Condition,
    placement::Slot,
    stats::Protocol,
    testing::{
        clock::TokioClock,
        fake_peer::FakeNetwork,
        node::{members, node_config},
        origin::FakeOrigin,
        table::FakeTable,
    },
};
use tokio::{sync::watch, task::AbortHandle};

use crate::moving::handoff::{members_with_states, wait_until_settled};

/// Longer than any operation in these tests. Time is paused, so waiting costs nothing.
const TIMEOUT: Duration = Duration::from_secs(5);

type GetTask = tokio::task::JoinHandle<Result<Answer, Error>>;
type PutTask = tokio::task::JoinHandle<Result<Option<Version>, Error>>;

struct Cluster {
    network: FakeNetwork,
    origin: FakeOrigin,
    nodes: Vec<Node>,
    groups: Vec<Group>,
    /// The nodes' claim tasks. Empty if the test does not use claims.
    claim_tasks: Vec<AbortHandle>,
}

fn names(count: usize) -> Vec<String> {
    (0..count).map(|index| format!("n{index}")).collect()
}

/// A member list controlled by the test.
struct ManualMembership(watch::Sender<Members>);

impl Membership for ManualMembership {
    fn members(&self) -> watch::Receiver<Members> {
        self.0.subscribe()
    }
}

impl Cluster {
    fn new(count: usize) -> Self {
        Self::with_origin(count, &GroupConfig::default(), FakeOrigin::new(1))
    }

    fn with_origin(count: usize, config: &GroupConfig, origin: FakeOrigin) -> Self {
        let loader: Arc<dyn Loader> = Arc::new(origin.clone());
        Self::start(count, config, origin, Some(&loader))
    }

    fn with_loader(count: usize, config: &GroupConfig, loader: Arc<impl Loader + 'static>) -> Self {
        let loader: Arc<dyn Loader> = loader;
        Self::start(count, config, FakeOrigin::new(1), Some(&loader))
    }

    fn without_origin(count: usize) -> Self {
        Self::start(count, &GroupConfig::default(), FakeOrigin::new(1), None)
    }

    fn start(count: usize, config: &GroupConfig, origin: FakeOrigin, loader: Option<&Arc<dyn Loader>>) -> Self {
        Self::on_network(&FakeNetwork::default(), count, config, origin, loader)
    }

    fn on_network(
        network: &FakeNetwork,
        count: usize,
        config: &GroupConfig,
        origin: FakeOrigin,
        loader: Option<&Arc<dyn Loader>>,
    ) -> Self {
        Self::with_groups(network, count, origin, |node| node.open_group("g", config.clone(), loader.cloned()))
    }

    /// Like [`Self::without_origin`], on a network that carries claims. The claim tasks are not running yet.
    fn with_claims(count: usize, config: &GroupConfig) -> Self {
        Self::on_network(&FakeNetwork::with_claims(), count, config, FakeOrigin::new(1), None)
    }

    /// Starts a cluster whose group writes through to `table`.
    fn write_through(network: &FakeNetwork, count: usize, config: &GroupConfig, table: &FakeTable) -> Self {
        let table = Arc::new(table.clone());
        Self::with_groups(network, count, FakeOrigin::new(1), |node| {
            node.open_group_through("g", config.clone(), table.clone(), table.clone())
        })
    }

    fn with_groups(
        network: &FakeNetwork,
        count: usize,
        origin: FakeOrigin,
        open: impl Fn(&Node) -> Result<Group, Error>,
    ) -> Self {
        let names = names(count);
        Self::with_views(network, &names, origin, |_| members(&names), open)
    }

    /// Starts a cluster in which each node has its own initial view.
    fn with_views(
        network: &FakeNetwork,
        names: &[String],
        origin: FakeOrigin,
        first_view: impl Fn(usize) -> Members,
        open: impl Fn(&Node) -> Result<Group, Error>,
    ) -> Self {
        let clock = Arc::new(TokioClock::new());
        Self::with_clocks(network, names, origin, first_view, open, |_| clock.clone())
    }

    /// Starts a cluster in which each node has its own initial view and clock.
    fn with_clocks(
        network: &FakeNetwork,
        names: &[String],
        origin: FakeOrigin,
        first_view: impl Fn(usize) -> Members,
        open: impl Fn(&Node) -> Result<Group, Error>,
        clock: impl Fn(usize) -> Arc<dyn Clock>,
    ) -> Self {
        let mut cluster =
            Self { network: network.clone(), origin, nodes: Vec::new(), groups: Vec::new(), claim_tasks: Vec::new() };
        for (index, name) in names.iter().enumerate() {
            let node_config = NodeConfig {
                incarnation: u32::try_from(index).unwrap() + 1,
                seed: 42 + index as u64,
                clock: clock(index),
                ..node_config(name.as_str(), network.for_new_node())
            };
            let node = Node::new(node_config, first_view(index)).unwrap();
            network.add(name.as_str(), node.service(Protocol::Grpc));
            cluster.groups.push(open(&node).unwrap());
            cluster.nodes.push(node);
        }
        cluster
    }

    fn index_of(&self, name: &str) -> usize {
        self.nodes.iter().position(|node| **node.name() == *name).unwrap()
    }

    /// Returns the index of the node that owns `key`.
    fn owner(&self, key: &str) -> usize {
        self.index_of(&self.nodes[0].place("g", key.as_bytes()).owner.unwrap())
    }

    fn stand_in(&self, key: &str) -> usize {
        self.index_of(&self.nodes[0].place("g", key.as_bytes()).stand_in.unwrap())
    }

    /// Returns the index of a node that is neither the owner nor the stand-in of `key`.
    fn third_node(&self, key: &str) -> usize {
        let (owner, stand_in) = (self.owner(key), self.stand_in(key));
        (0..self.nodes.len()).find(|index| ![owner, stand_in].contains(index)).unwrap()
    }

    /// Returns the indexes of the owner of `key`, its stand-in and a third node.
    fn roles(&self, key: &str) -> [usize; 3] {
        [self.owner(key), self.stand_in(key), self.third_node(key)]
    }

    fn key_owned_by(&self, owner: usize) -> String {
        (0..1_000).map(|number| format!("k{number}")).find(|key| self.owner(key) == owner).unwrap()
    }

    fn change_views(&self, indexes: &[usize], view: &Members) {
        indexes.iter().for_each(|index| self.nodes[*index].change_view(view.clone()).unwrap());
    }

    fn change_all_views(&self, view: &Members) {
        self.nodes.iter().for_each(|node| node.change_view(view.clone()).unwrap());
    }

    /// Gives each node in `indexes` a view of exactly the `listed` nodes.
    fn set_views(&self, indexes: &[usize], listed: &[usize]) {
        let names: Vec<String> = listed.iter().map(|index| self.nodes[*index].name().to_string()).collect();
        self.change_views(indexes, &members(&names));
    }

    /// Gives every node a view of all nodes. Those not mentioned in `states` are serving.
    fn set_states(&self, states: &[(usize, MemberState)]) {
        self.change_all_views(&members_with_states(self, states));
    }

    /// Like [`Self::set_states`], but also waits until all claims complete.
    async fn settle_with_states(&self, states: &[(usize, MemberState)]) {
        self.set_states(states);
        wait_until_settled(self).await;
    }

    /// Starts one node's claim task, without adding it to `claim_tasks`.
    fn spawn_claims(&self, index: usize) -> AbortHandle {
        tokio::spawn(self.nodes[index].clone().claim_slots()).abort_handle()
    }

    /// Starts every node's claim task.
    fn start_claims(&mut self) {
        self.claim_tasks = (0..self.nodes.len()).map(|index| self.spawn_claims(index)).collect();
    }

    /// Starts every node's claim task, and waits until all claims complete.
    async fn settle(&mut self) {
        self.start_claims();
        wait_until_settled(self).await;
    }

    /// Replaces a claim task that was aborted.
    fn resume_claims(&mut self, index: usize) {
        self.claim_tasks[index] = self.spawn_claims(index);
    }

    /// Takes a node off the network, as if it had been killed.
    fn kill(&self, index: usize) {
        self.network.remove(self.nodes[index].name());
    }

    /// Puts a node back on the network, without any filter.
    fn reconnect(&self, index: usize) {
        self.network.add(self.nodes[index].name().clone(), self.nodes[index].service(Protocol::Grpc));
    }

    /// Replaces a node with a new incarnation that has no groups yet.
    fn restart(&self, index: usize, members: Members) -> Node {
        self.claim_tasks[index].abort();
        let name = self.nodes[index].name();
        let config = NodeConfig { incarnation: 99, seed: 99, ..node_config(name.clone(), self.network.for_new_node()) };
        let node = Node::new(config, members).unwrap();
        node.identity().observe(self.nodes[index].identity().reading()).unwrap();
        self.network.add(name.clone(), node.service(Protocol::Grpc));
        tokio::spawn(node.clone().claim_slots());
        node
    }

    async fn get(&self, index: usize, key: &str) -> Result<Answer, Error> {
        self.groups[index].get(key, TIMEOUT).await
    }

    async fn put(&self, index: usize, key: &str, value: &str) -> Result<Option<Version>, Error> {
        self.groups[index].put(key, Value::from(value.to_owned()), None, Condition::Always, TIMEOUT).await
    }

    /// Asserts that each node in `indexes` returns `value` for `key`.
    async fn assert_read(&self, indexes: Range<usize>, key: &str, value: &str) {
        for index in indexes {
            assert_eq!(text(&self.get(index, key).await.unwrap()), value, "{key} at {index}");
        }
    }

    /// Runs a get in a separate task.
    fn spawn_get(&self, index: usize, key: &str) -> GetTask {
        let (group, key) = (self.groups[index].clone(), key.to_owned());
        tokio::spawn(async move { group.get(key, TIMEOUT).await })
    }

    /// Runs a put in a separate task.
    fn spawn_put(&self, index: usize, key: &str, value: &'static str) -> PutTask {
        self.spawn_put_if(index, key, value, Condition::Always, TIMEOUT)
    }

    fn spawn_put_if(
        &self,
        index: usize,
        key: &str,
        value: &'static str,
        condition: Condition,
        timeout: Duration,
    ) -> PutTask {
        let (group, key) = (self.groups[index].clone(), key.to_owned());
        tokio::spawn(async move { group.put(key, Value::from(value), None, condition, timeout).await })
    }
}

fn text(answer: &Answer) -> &str {
    std::str::from_utf8(answer.value.as_ref().expect("found")).unwrap()
}

/// Yields so that all runnable tasks make progress, without advancing time.
async fn run_ready_tasks() {
    for _ in 0..50 {
        tokio::task::yield_now().await;
    }
}

/// Checks `condition` every 10 ms, and panics if it does not hold within `time`.
async fn wait_until(time: Duration, condition: impl Fn() -> bool) {
    let holds = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(time, holds).await.expect("the condition holds in time");
}

/// Asserts that each of the spawned gets returns `value`.
async fn assert_all_return(gets: impl IntoIterator<Item = GetTask>, value: &str) {
    for get in gets {
        assert_eq!(text(&get.await.unwrap().unwrap()), value);
    }
}

fn without(members: &Members, name: &str) -> Members {
    Members::new(members.iter().filter(|member| *member.name != *name).cloned()).unwrap()
}

fn slot(key: &str) -> Slot {
    Slot::of("g", key.as_bytes())
}
