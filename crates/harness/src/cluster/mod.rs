//! [`Cluster`]: the one way to run several nodes in a test's own process.
//!
//! Its nodes start through the real builder, and talk through the real link over the simulator's [`Network`]. They claim
//! their slots and need a majority, unless the test says otherwise. The test stands in for discovery: it decides what each
//! node's member list says, and when. Time must be paused, so that waiting costs nothing.
//!
//! Nodes are given by their numbers, and node 3 is named `n3`. Each has a group `g`.

#![expect(clippy::expect_used, reason = "a test's cluster fails the test by panicking")]

mod behind;
mod builder;
mod faults;
mod filter;
mod host;
mod lists;
mod requests;

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt;
use larder::internal::KeptGroup;
use larder_core::{
    Group, Member, Members, Node,
    placement::Slot,
    testing::{fake_records::FakeRecords, origin::FakeOrigin, table::FakeTable},
};
use tempfile::TempDir;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

pub use self::{
    builder::{ClusterBuilder, Discovery},
    filter::MessageFilter,
    lists::{TestMembership, listed, with_state, without},
    requests::{GetTask, PutTask, text},
};
use self::{host::TestHost, lists::Directory};
use crate::network::Network;

/// Longer than any request takes in a healthy cluster.
pub const TIMEOUT: Duration = Duration::from_secs(5);

/// Longer than a takeover, even one that waits for a silent member.
pub const FAILOVER_TIME: Duration = Duration::from_secs(15);

/// Nodes in one process, and the world around them.
pub struct Cluster {
    /// The latest run of each node, even if it has crashed.
    pub nodes: Vec<Node>,
    /// The group `g` of each node.
    pub groups: Vec<Group>,
    /// The origin of a cluster that [loads](ClusterBuilder::loading).
    pub origin: FakeOrigin,
    /// The origin of a cluster that writes through or behind.
    pub table: FakeTable,
    /// The journal of each node, if the cluster writes behind.
    pub disks: Vec<FakeRecords>,
    /// The consent log of each node that [has one](ClusterBuilder::consent_logs).
    pub consent_logs: Vec<watch::Sender<Option<Vec<u8>>>>,
    /// The data directory of each node, if the cluster [has them](ClusterBuilder::data_dirs).
    pub data_dirs: Vec<TempDir>,
    /// The connections between the nodes, for the faults that have no method here.
    pub network: Arc<Network>,
    hosts: Vec<Arc<TestHost>>,
    directory: Arc<Directory>,
    settings: ClusterBuilder,
}

impl Cluster {
    /// Begins to describe a cluster of `count` nodes, whose group has no origin.
    pub fn of(count: usize) -> ClusterBuilder {
        ClusterBuilder::new(count)
    }

    /// Starts one more node with the list `view`, and returns its number. No other node lists it yet.
    pub fn add_node(&mut self, view: &Members) -> usize {
        self.add_node_named(&format!("n{}", self.nodes.len()), view)
    }

    /// Like [`add_node`](Self::add_node), for a node whose name may be taken already.
    pub fn add_node_named(&mut self, name: &str, view: &Members) -> usize {
        let index = self.nodes.len();
        self.directory.enrol(self.settings.member(index, name));
        self.launch(index, view, false);
        self.resume_tasks(index);
        index
    }

    /// Crashes a node if it runs, and starts it again with the list `view`. It keeps its files.
    /// The lists that have its earlier run get the new one.
    pub fn restart(&mut self, index: usize, view: &Members) {
        self.crash(index);
        if let Some(disk) = self.disks.get_mut(index) {
            *disk = disk.restarted();
        }
        self.directory.begin_next_run(index);
        self.launch(index, view, false);
        self.resume_tasks(index);
        self.directory.list_new_run(index);
    }

    /// Starts a run of a node, whose tasks are paused.
    fn launch(&mut self, index: usize, view: &Members, is_first_start: bool) {
        let me = self.directory.member(index);
        let membership = self.directory.connect(index, view);
        let host = TestHost::new(index, self.network.clone(), membership.clone());
        let mut builder = self.settings.node_builder(index, &me, &host).membership(membership);
        if let Some(disk) = self.disks.get(index) {
            builder = builder.journal(disk.clone());
        }
        if is_first_start {
            builder = builder.first_start();
        }
        if self.settings.has_data_dirs {
            self.data_dirs.extend((index == self.data_dirs.len()).then(|| TempDir::new().expect("there is room")));
            builder = builder.data_dir(self.data_dirs[index].path());
        }
        let started = builder.start().now_or_never().expect("a node without sockets starts at once");
        let node = started.expect("the node starts");
        let core = node.core().clone();
        let group = (self.settings.open)(&core).expect("the group opens");
        for group in core.groups().iter().filter(|group| !group.has_origin()) {
            node.snapshots().keep(group.name(), KeptGroup::default());
        }
        host.run(node, &me, self.consent_logs.get(index));
        replace_or_push(&mut self.nodes, index, core);
        replace_or_push(&mut self.groups, index, group);
        replace_or_push(&mut self.hosts, index, host);
    }

    /// Returns the library's handle of a running node.
    #[must_use]
    pub fn library_node(&self, index: usize) -> larder::Node {
        self.hosts[index].node().expect("the node runs")
    }

    /// Shuts a node down as a program would, and then ends its process.
    pub async fn shut_down(&self, index: usize) {
        self.library_node(index).shutdown().await;
        self.crash(index);
    }

    /// Waits until no node that runs has a claim pending.
    pub async fn wait_until_settled(&self) {
        let is_settled = |index: usize| !self.hosts[index].is_running() || self.nodes[index].is_settled();
        wait_until(FAILOVER_TIME, || (0..self.nodes.len()).all(is_settled)).await;
    }

    /// Returns the number of the node with this name.
    #[must_use]
    pub fn index_of(&self, name: &str) -> usize {
        self.nodes.iter().position(|node| **node.name() == *name).expect("a node has this name")
    }

    /// Returns the node that owns `key` in the view of node 0.
    #[must_use]
    pub fn owner(&self, key: &str) -> usize {
        self.index_of(&self.nodes[0].place("g", key.as_bytes()).owner.expect("the key has an owner"))
    }

    /// Returns the node that would own `key` without its owner, in the view of node 0.
    #[must_use]
    pub fn stand_in(&self, key: &str) -> usize {
        self.index_of(&self.nodes[0].place("g", key.as_bytes()).stand_in.expect("the key has a stand-in"))
    }

    /// Returns a node that is neither the owner nor the stand-in of `key`.
    #[must_use]
    pub fn third_node(&self, key: &str) -> usize {
        let keepers = [self.owner(key), self.stand_in(key)];
        (0..self.nodes.len()).find(|index| !keepers.contains(index)).expect("there are three nodes")
    }

    /// Returns the owner of `key`, its stand-in and a third node.
    #[must_use]
    pub fn roles(&self, key: &str) -> [usize; 3] {
        [self.owner(key), self.stand_in(key), self.third_node(key)]
    }

    /// Returns a key that this node owns.
    #[must_use]
    pub fn key_owned_by(&self, owner: usize) -> String {
        key_where(|key| self.owner(key) == owner)
    }

    /// Returns `count` keys that this node owns.
    #[must_use]
    pub fn keys_owned_by(&self, owner: usize, count: usize) -> Vec<String> {
        (0..100_000).map(|number| format!("k{number}")).filter(|key| self.owner(key) == owner).take(count).collect()
    }

    /// Returns a key with this owner and this stand-in.
    #[must_use]
    pub fn key_on(&self, owner: usize, stand_in: usize) -> String {
        key_where(|key| self.owner(key) == owner && self.stand_in(key) == stand_in)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        (0..self.hosts.len()).for_each(|index| self.crash(index));
    }
}

fn replace_or_push<T>(items: &mut Vec<T>, index: usize, item: T) {
    match items.get_mut(index) {
        Some(previous) => *previous = item,
        None => items.push(item),
    }
}

fn member_named(name: &str, index: usize) -> Member {
    Member::new(name, format!("n{index}:1"))
}

/// Returns the first of the keys `k0`, `k1` and so on that `is_wanted`.
#[must_use]
pub fn key_where(is_wanted: impl Fn(&str) -> bool) -> String {
    (0..10_000).map(|number| format!("k{number}")).find(|key| is_wanted(key)).expect("some key is wanted")
}

/// Returns the slot of a key of the group `g`.
#[must_use]
pub fn slot(key: &str) -> Slot {
    Slot::of("g", key.as_bytes())
}

/// Lets all runnable tasks make progress, without advancing time.
pub async fn run_ready_tasks() {
    for _ in 0..200 {
        tokio::task::yield_now().await;
    }
}

/// Checks `condition` every millisecond, and panics if it does not hold within `time`.
#[track_caller]
pub fn wait_until(time: Duration, condition: impl Fn() -> bool) -> impl Future<Output = ()> {
    let caller = std::panic::Location::caller();
    let holds = async move {
        while !condition() {
            sleep(Duration::from_millis(1)).await;
        }
    };
    async move { assert!(timeout(time, holds).await.is_ok(), "the condition at {caller} did not hold within {time:?}") }
}
