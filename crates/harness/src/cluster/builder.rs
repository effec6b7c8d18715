//! [`ClusterBuilder`]: how a test's cluster differs from the usual one.

use std::{sync::Arc, time::Duration};

use fastrand::Rng;
use larder::NodeBuilder;
use larder_core::{
    Clock, Error, Group, GroupConfig, Loader, Member, MemberState, Members, Node, Store,
    testing::{clock::TokioClock, fake_records::FakeRecords, origin::FakeOrigin, table::FakeTable},
};
use tokio::{runtime::Handle, sync::watch, time::Instant};

use super::{
    Cluster, FAILOVER_TIME,
    host::{TestHost, WithoutClaims},
    lists::{Directory, listed, with_state},
    member_named, wait_until,
};
use crate::network::{Network, NetworkSettings};

/// The `write_delay` of a write-behind group. A fake journal ignores it, and flushes only when the test says so.
const WRITE_DELAY: Duration = Duration::from_secs(1);

/// The kind of membership that the test stands in for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Discovery {
    /// Lists name each member's run.
    Gossip,
    /// An operator's list, which knows no runs and notices no crash.
    Static,
    /// Like etcd or Consul: lists name runs and are ordered, and a node needs [proofs](super::TestMembership::prove).
    Registry,
}

/// What the group `g` has behind it.
enum Backing {
    None,
    Loader(Arc<dyn Loader>),
    Through,
    ThroughTo(Arc<dyn Loader>, Arc<dyn Store>),
    Behind,
}

type OpenGroup = dyn Fn(&Node) -> Result<Group, Error> + Send + Sync;
type FirstView = dyn Fn(usize) -> Members + Send + Sync;
type ConfigureNode = dyn Fn(usize, NodeBuilder) -> NodeBuilder + Send + Sync;

/// Describes a [`Cluster`].
#[must_use = "a cluster does nothing until it is started"]
pub struct ClusterBuilder {
    count: usize,
    config: GroupConfig,
    backing: Backing,
    origin: FakeOrigin,
    table: FakeTable,
    disks: Vec<FakeRecords>,
    consent_logs: usize,
    pub(super) has_data_dirs: bool,
    min_members: usize,
    has_claims: bool,
    disabled_rule: Option<String>,
    discovery: Discovery,
    zones: Vec<Arc<str>>,
    states: Vec<(usize, MemberState)>,
    first_view: Option<Box<FirstView>>,
    latency: Duration,
    is_first_start: bool,
    /// The clock of all nodes.
    pub(super) clock: Arc<dyn Clock>,
    configure: Box<ConfigureNode>,
    has_own_groups: bool,
    pub(super) open: Box<OpenGroup>,
}

impl ClusterBuilder {
    pub(super) fn new(count: usize) -> Self {
        Self {
            count,
            config: GroupConfig::default(),
            backing: Backing::None,
            origin: FakeOrigin::new(1),
            table: FakeTable::new(),
            disks: Vec::new(),
            consent_logs: 0,
            has_data_dirs: false,
            min_members: count / 2 + 1,
            has_claims: true,
            disabled_rule: std::env::var("LARDER_RULE_OFF").ok(),
            discovery: Discovery::Gossip,
            zones: Vec::new(),
            states: Vec::new(),
            first_view: None,
            latency: Duration::ZERO,
            is_first_start: true,
            clock: Arc::new(TokioClock::new()),
            configure: Box::new(|_, builder| builder),
            has_own_groups: false,
            open: Box::new(|node| node.group("g")),
        }
    }

    /// Sets the group's settings.
    pub fn config(self, config: &GroupConfig) -> Self {
        Self { config: config.clone(), ..self }
    }

    /// Lets the group load from [`Cluster::origin`], which has a value for every key.
    pub fn loading(self) -> Self {
        let origin = self.origin.clone();
        self.origin(origin)
    }

    /// Like [`loading`](Self::loading), from this origin.
    pub fn origin(self, origin: FakeOrigin) -> Self {
        Self { backing: Backing::Loader(Arc::new(origin.clone())), origin, ..self }
    }

    /// Lets the group load with `loader`.
    pub fn loader(self, loader: Arc<dyn Loader>) -> Self {
        Self { backing: Backing::Loader(loader), ..self }
    }

    /// Lets the group load from [`Cluster::table`], and write through to it.
    pub fn write_through(self) -> Self {
        Self { backing: Backing::Through, ..self }
    }

    /// Like [`write_through`](Self::write_through), with an origin of the test's own.
    pub fn write_through_to(self, origin: Arc<impl Loader + Store + 'static>) -> Self {
        Self { backing: Backing::ThroughTo(origin.clone(), origin), ..self }
    }

    /// Lets the group load from [`Cluster::table`], and write behind. Each node gets an empty journal, which
    /// only [`Cluster::flush`] flushes.
    pub fn write_behind(self) -> Self {
        let disks = (0..self.count).map(|_| FakeRecords::new()).collect();
        self.write_behind_on(disks)
    }

    /// Like [`write_behind`](Self::write_behind), with these journals.
    pub fn write_behind_on(self, disks: Vec<FakeRecords>) -> Self {
        Self { backing: Backing::Behind, disks, ..self }
    }

    /// Makes `table` the cluster's table.
    pub fn table(self, table: &FakeTable) -> Self {
        Self { table: table.clone(), ..self }
    }

    /// Opens each node's groups with `open`, which returns the group for [`Cluster::groups`].
    pub fn groups(self, open: impl Fn(&Node) -> Result<Group, Error> + Send + Sync + 'static) -> Self {
        Self { has_own_groups: true, open: Box::new(open), ..self }
    }

    /// Sets the quorum, in place of a majority.
    pub fn min_members(self, min_members: usize) -> Self {
        Self { min_members, ..self }
    }

    /// Lets both sides of a split serve. This is for tests of what happens then.
    pub fn without_quorum(self) -> Self {
        self.min_members(1)
    }

    /// Lets slots move as soon as a view does, as over the HTTP transport. A quorum needs claims, so there is none.
    pub fn without_claims(self) -> Self {
        Self { has_claims: false, ..self.without_quorum() }
    }

    /// Switches off a rule of the protocol, to show that it is needed. `LARDER_RULE_OFF` does that for any test.
    pub fn without_rule(self, rule: &str) -> Self {
        Self { disabled_rule: Some(rule.to_owned()), ..self }
    }

    /// Sets the kind of membership, in place of gossip.
    pub fn discovery(self, discovery: Discovery) -> Self {
        Self { discovery, ..self }
    }

    /// Puts each node into a zone.
    pub fn zones(self, zones: &[&str]) -> Self {
        Self { zones: zones.iter().map(|zone| Arc::from(*zone)).collect(), ..self }
    }

    /// Lists a node as joining at first, so that it owns no keys.
    pub fn joining(self, index: usize) -> Self {
        self.state(index, MemberState::Joining)
    }

    /// Lists a node with this state at first.
    pub fn state(mut self, index: usize, state: MemberState) -> Self {
        self.states.push((index, state));
        self
    }

    /// Gives each node a first list of its own, in place of one of all nodes.
    pub fn first_views(self, first_view: impl Fn(usize) -> Members + Send + Sync + 'static) -> Self {
        Self { first_view: Some(Box::new(first_view)), ..self }
    }

    /// Sets the time of a round trip between two nodes, which is zero otherwise.
    pub fn latency(self, latency: Duration) -> Self {
        Self { latency, ..self }
    }

    /// Gives the first `count` nodes a consent log, which outlasts their restarts.
    pub fn consent_logs(self, count: usize) -> Self {
        Self { consent_logs: count, ..self }
    }

    /// Gives each node a [data directory](Cluster::data_dirs), in which a shutdown saves its groups without an origin.
    pub fn data_dirs(self) -> Self {
        Self { has_data_dirs: true, ..self }
    }

    /// Starts the nodes as if they had run before, so that they wait for the locks of their earlier runs.
    pub fn after_earlier_runs(self) -> Self {
        Self { is_first_start: false, ..self }
    }

    /// Gives all nodes this clock.
    pub fn clock(self, clock: Arc<dyn Clock>) -> Self {
        Self { clock, ..self }
    }

    /// Passes each node's number and builder to `configure` before the node starts, also after a restart.
    pub fn configure(self, configure: impl Fn(usize, NodeBuilder) -> NodeBuilder + Send + Sync + 'static) -> Self {
        Self { configure: Box::new(configure), ..self }
    }

    /// Starts the nodes, and waits until they have their quorum and their slots.
    pub async fn start(self) -> Cluster {
        let cluster = self.start_paused();
        cluster.resume_all_tasks();
        wait_until(FAILOVER_TIME, || cluster.nodes.iter().all(|node| node.check_quorum().is_ok())).await;
        cluster.wait_until_settled().await;
        cluster
    }

    /// Starts the nodes with their [tasks paused](Cluster::pause_tasks), for a test of how a cluster forms.
    #[must_use]
    pub fn start_paused(mut self) -> Cluster {
        if let Some(rule) = &self.disabled_rule {
            let rules = Vec::from_iter(larder_core::simulation::rules());
            assert!(rules.contains(&rule.as_str()), "the rule {rule} has no switch: choose one of {rules:?}");
        }
        larder_core::simulation::enter(self.disabled_rule.as_deref());
        if !self.has_own_groups {
            self.open = self.usual_group();
        }
        let began = Instant::now();
        let network = Network::new(NetworkSettings {
            latency: self.latency,
            jitter: Duration::ZERO,
            rng: Rng::with_seed(0),
            now: Box::new(move || began.elapsed()),
            outside: Handle::current(),
        });
        let directory = Directory::new(self.discovery);
        (0..self.count).for_each(|index| directory.enrol(self.member(index, &format!("n{index}"))));
        let mut cluster = Cluster {
            nodes: Vec::new(),
            groups: Vec::new(),
            origin: self.origin.clone(),
            table: self.table.clone(),
            disks: std::mem::take(&mut self.disks),
            consent_logs: (0..self.consent_logs).map(|_| watch::Sender::default()).collect(),
            data_dirs: Vec::new(),
            network,
            hosts: Vec::new(),
            directory,
            settings: self,
        };
        for index in 0..cluster.settings.count {
            let view = cluster.settings.first_view_of(index);
            cluster.launch(index, &view, cluster.settings.is_first_start);
        }
        cluster
    }

    fn usual_group(&self) -> Box<OpenGroup> {
        let config = self.config.clone();
        let table = Arc::new(self.table.clone());
        match &self.backing {
            Backing::None => Box::new(move |node| node.open_group("g", config.clone(), None)),
            Backing::Loader(loader) => {
                let loader = loader.clone();
                Box::new(move |node| node.open_group("g", config.clone(), Some(loader.clone())))
            }
            Backing::Through => {
                Box::new(move |node| node.open_group_through("g", config.clone(), table.clone(), table.clone()))
            }
            Backing::ThroughTo(loader, store) => {
                let loader = loader.clone();
                let store = store.clone();
                Box::new(move |node| node.open_group_through("g", config.clone(), loader.clone(), store.clone()))
            }
            Backing::Behind => Box::new(move |node| {
                node.open_group_behind("g", config.clone(), table.clone(), table.clone(), WRITE_DELAY)
            }),
        }
    }

    fn first_view_of(&self, index: usize) -> Members {
        let view = match &self.first_view {
            Some(first_view) => first_view(index),
            None => listed(&Vec::from_iter(0..self.count)),
        };
        self.states.iter().fold(view, |view, (index, state)| with_state(&view, *index, *state))
    }

    /// Returns the entry of a node's first run.
    pub(super) fn member(&self, index: usize, name: &str) -> Member {
        let zone = self.zones.get(index).cloned().unwrap_or_default();
        Member { zone, incarnation: index as u32 + 1, ..member_named(name, index) }
    }

    pub(super) fn node_builder(&self, index: usize, me: &Member, host: &Arc<TestHost>) -> NodeBuilder {
        let mut builder = larder::Node::builder()
            .name(me.name.clone())
            .incarnation(me.incarnation)
            .seed(41 + u64::from(me.incarnation))
            .clock(self.clock.clone())
            .min_members(self.min_members)
            .simulated_host(host.clone());
        if !self.has_claims {
            builder = builder.transport(WithoutClaims::on(host));
        }
        (self.configure)(index, builder)
    }
}
