//! [`WriteSimCluster`]: the two simulated nodes and their clients, with the invariant checks.

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt;
use tokio::{
    task::{AbortHandle, JoinHandle},
    time::sleep,
};

use super::{
    ClientOp, NODES, RETRY_INTERVAL, WriteScenario,
    wire::{SimWire, WireAction, WirePort, WireStep, WireStepKind, name, text},
};
use crate::{
    Clock, Error, Key, Member, MemberState, Members, Moment, Node, NodeConfig, Value,
    flight::UNDER_WAY_MAX,
    group::{Group, config::GroupConfig},
    message::Condition,
    ownership::SlotPhase,
    placement::Slot,
    stats::Protocol,
    store::Tier,
    testing::{clock::TokioClock, node::node_config},
};

const GROUP: &str = "g";

/// The origin's value before any write.
const INITIAL_VALUE: &str = "first";

/// The group's `hot_lease`.
pub(super) const LEASE: Duration = Duration::from_secs(1);

/// How long a fill ticket stays open.
pub(super) const FILL_TIME: Duration = Duration::from_secs(2);

/// The request timeout, which is longer than any sequence.
const TIMEOUT: Duration = Duration::from_secs(8);

/// Enough requests to make a key hot.
const HOT_REQUEST_COUNT: usize = 100;

/// Sleeping this long lets all runnable tasks run. It is shorter than any timer in the code under test.
const TICK: Duration = Duration::from_millis(1);

/// An event that the explorer can schedule.
#[derive(Clone, Debug)]
pub(super) enum WriteSimEvent {
    /// A client starts its operation.
    StartOp(usize),
    /// A pending step is delivered, dropped or duplicated.
    Wire(u64, WireStep, WireAction),
    /// A node receives the next view.
    View(usize),
    /// A node crashes and restarts.
    Restart(usize),
    /// The clock advances by one of the scenario's time steps.
    AdvanceTime(usize),
}

enum ClientOpState {
    NotStarted,
    /// `floor` is the history index of the oldest value that the client may see. It is `None` if the link broke, which
    /// allows any value.
    Running {
        task: JoinHandle<Result<String, Error>>,
        floor: Option<usize>,
    },
    Finished,
}

pub(super) struct WriteSimCluster {
    scenario: WriteScenario,
    wire: Arc<SimWire>,
    clock: Arc<TokioClock>,
    key: Key,
    slot: Slot,
    nodes: Vec<Node>,
    groups: Vec<Group>,
    drivers: Vec<AbortHandle>,
    /// How many keys have been used. Each sequence gets a fresh one.
    keys_used: usize,
    progress: Vec<ClientOpState>,
    /// The history index of the newest acknowledged write. Later gets must not see an older value.
    floor: usize,
    /// Which view each node has.
    views: [usize; NODES],
    losses: usize,
    duplicates: usize,
    restarts: usize,
    time_steps_taken: Vec<usize>,
}

impl WriteSimCluster {
    /// Builds the initial state. Node 0 owns the key. The scenario decides whether it is cached and whether node 1 has
    /// a hot copy.
    pub(super) async fn new(scenario: WriteScenario) -> Self {
        let clock = Arc::new(TokioClock::new());
        let wire = SimWire::new(scenario.uses_claims());
        let mut world = Self {
            scenario,
            wire,
            clock,
            key: Key::new("k").expect("a key"),
            slot: Slot::of(GROUP, b"k"),
            nodes: Vec::new(),
            groups: Vec::new(),
            drivers: Vec::new(),
            keys_used: 0,
            progress: Vec::new(),
            floor: 0,
            views: [0; NODES],
            losses: 0,
            duplicates: 0,
            restarts: 0,
            time_steps_taken: Vec::new(),
        };
        for index in 0..NODES {
            let (node, group) = world.start(index);
            world.nodes.push(node);
            world.groups.push(group);
            world.spawn_claim_driver(index);
        }
        world.prepare().await;
        world
    }

    /// Lets pending work finish and returns to the initial state with a fresh key. Returns `None` if the scenario moves
    /// slots, which requires a new cluster.
    pub(super) async fn reset(mut self) -> Option<Self> {
        for progress in &self.progress {
            if let ClientOpState::Running { task, .. } = progress {
                task.abort();
            }
        }
        self.wire.release();
        // Retries of a ticket request are jittered, so they repeat only with a new random number generator.
        if self.scenario.view_changes > 0 || self.scenario.uses_tickets() && self.scenario.losses > 0 {
            self.drivers.iter().for_each(AbortHandle::abort);
            self.wire.close();
            return None;
        }
        // Let pending retries finish.
        sleep(RETRY_INTERVAL).await;
        for group in &self.groups {
            group.0.parts.cache.store().remove(self.key.as_bytes());
        }
        self.prepare().await;
        Some(self)
    }

    async fn prepare(&mut self) {
        // Find a key that hashes to node 0.
        loop {
            let key = Key::new(format!("k{}", self.keys_used)).expect("a key");
            self.keys_used += 1;
            if self.nodes[0].place(GROUP, key.as_bytes()).owner.as_deref() == Some("n0") {
                (self.slot, self.key) = (Slot::of(GROUP, key.as_bytes()), key);
                break;
            }
        }
        let scenario = self.scenario;
        self.progress = scenario.ops.iter().map(|_| ClientOpState::NotStarted).collect();
        (self.losses, self.duplicates, self.restarts, self.floor) = (scenario.losses, scenario.duplicates, 0, 0);
        self.time_steps_taken = vec![0; scenario.time_steps.len()];
        self.wire.clear_history();
        self.wire.change_row(INITIAL_VALUE);
        // Wait out any leases from an earlier incarnation.
        sleep(LEASE).await;
        if scenario.is_cached || scenario.is_leased {
            self.get(0).await.expect("loaded");
        }
        for fills in self.groups.iter().filter_map(|group| group.fills().ok()) {
            fills.expect_misses(scenario.expects_misses);
        }
        self.make_hot(0);
        if scenario.is_leased {
            self.get(1).await.expect("leased");
            assert!(self.cached_value(1).is_some(), "the other node has a copy");
        }
        self.wire.intercept(scenario.intercepts);
        if scenario.is_first_op_started {
            self.apply(&WriteSimEvent::StartOp(0)).await;
        }
    }

    /// Records enough requests for the node to consider the key hot.
    fn make_hot(&self, index: usize) {
        let demand = self.groups[index].0.parts.hot_copies.tables().0;
        let window = demand.advance_window(self.clock.now(), LEASE, u64::MAX);
        for _ in 0..HOT_REQUEST_COUNT {
            demand.record_request(self.key.as_bytes(), window);
        }
    }

    async fn get(&self, index: usize) -> Result<String, Error> {
        let answer = self.groups[index].get(self.key.as_bytes(), TIMEOUT).await?;
        Ok(text(answer.value.as_ref()))
    }

    fn start(&self, index: usize) -> (Node, Group) {
        let incarnation = self.wire.incarnation(index);
        let port = WirePort { wire: self.wire.clone(), index, incarnation };
        let config = NodeConfig {
            incarnation: u32::try_from(index + 1).expect("few") + 8 * u32::try_from(incarnation).expect("few"),
            seed: 42 + index as u64,
            clock: self.clock.clone(),
            ..node_config(name(index), port.clone())
        };
        let node = Node::new(config, self.members(self.views[index])).expect("a node");
        if !self.scenario.hands_off {
            node.limit_handoffs(0);
        }
        self.wire.serve(index, node.service(Protocol::Grpc));
        let config =
            GroupConfig { capacity_bytes: 1 << 16, ttl_jitter: 0.0, hot_lease: LEASE, ..GroupConfig::default() };
        let origin = Arc::new(port);
        let group = if self.scenario.uses_tickets() {
            node.open_group(GROUP, GroupConfig { hard_timeout: FILL_TIME, ..config }, None)
        } else {
            node.open_group_through(GROUP, config, origin.clone(), origin)
        };
        (node, group.expect("a group"))
    }

    fn spawn_claim_driver(&mut self, index: usize) {
        if self.scenario.uses_claims() {
            self.drivers.push(tokio::spawn(self.nodes[index].clone().claim_slots()).abort_handle());
        }
    }

    /// Returns the members of a view. In scenarios with view changes, the two nodes alternate in owning all slots.
    fn members(&self, view: usize) -> Members {
        let member = |index: usize| {
            let has_all = self.scenario.view_changes == 0 || index == view % 2;
            let state = if has_all { MemberState::Serving } else { MemberState::Draining };
            Member { state, ..Member::new(name(index), name(index)) }
        };
        Members::new((0..NODES).map(member)).expect("members")
    }

    pub(super) async fn run_until_idle(&mut self) {
        sleep(TICK).await;
    }

    /// Returns the events that are possible in this state.
    pub(super) fn enabled_events(&self) -> Vec<WriteSimEvent> {
        let mut events = Vec::new();
        for (number, step) in self.wire.pending_steps() {
            let is_message =
                matches!(step.kind, WireStepKind::Request | WireStepKind::Repeatable | WireStepKind::Response);
            events.push(WriteSimEvent::Wire(number, step.clone(), WireAction::Deliver));
            if is_message && self.losses > 0 {
                events.push(WriteSimEvent::Wire(number, step.clone(), WireAction::Drop));
            }
            if step.kind == WireStepKind::Repeatable && self.duplicates > 0 {
                events.push(WriteSimEvent::Wire(number, step, WireAction::Duplicate));
            }
        }
        let ops = self.scenario.ops;
        let waits = |at: &usize| matches!(self.progress[*at], ClientOpState::NotStarted);
        // Identical operations are interchangeable, so only start them in order.
        let is_first = |at: &usize| !(0..*at).any(|before| ops[before] == ops[*at] && waits(&before));
        events.extend((0..ops.len()).filter(waits).filter(is_first).map(WriteSimEvent::StartOp));
        events.extend(
            (0..NODES).filter(|index| self.views[*index] < self.scenario.view_changes).map(WriteSimEvent::View),
        );
        if self.restarts == 0 {
            events.extend(self.scenario.restarts.iter().copied().map(WriteSimEvent::Restart));
        }
        let may_pass = |at: &usize| self.time_steps_taken[*at] < self.scenario.time_steps[*at].1;
        events.extend((0..self.time_steps_taken.len()).filter(may_pass).map(WriteSimEvent::AdvanceTime));
        events
    }

    /// Applies an event and runs the nodes until they are idle.
    pub(super) async fn apply(&mut self, event: &WriteSimEvent) {
        match event {
            WriteSimEvent::StartOp(at) => self.start_op(*at),
            WriteSimEvent::Wire(number, step, action) => {
                match action {
                    WireAction::Deliver => {}
                    WireAction::Drop => {
                        self.losses -= 1;
                        let requester = if step.kind == WireStepKind::Response { step.to } else { step.from };
                        self.allow_stale_gets(requester);
                    }
                    WireAction::Duplicate => self.duplicates -= 1,
                }
                self.wire.resolve(*number, *action);
            }
            WriteSimEvent::View(index) => {
                self.views[*index] += 1;
                let members = self.members(self.views[*index]);
                self.nodes[*index].change_view(members).expect("a view");
            }
            WriteSimEvent::Restart(index) => self.restart(*index),
            WriteSimEvent::AdvanceTime(at) => {
                self.time_steps_taken[*at] += 1;
                sleep(self.scenario.time_steps[*at].0).await;
            }
        }
        self.run_until_idle().await;
    }

    fn start_op(&mut self, at: usize) {
        let op = self.scenario.ops[at];
        let (group, key) = (self.groups[op.node_index()].clone(), self.key.clone());
        let mut floor = self.floor;
        let task = match op {
            ClientOp::Get(_) => tokio::spawn(async move {
                let answer = group.get(key.as_bytes(), TIMEOUT).await?;
                Ok(text(answer.value.as_ref()))
            }),
            ClientOp::GetMany(_) => tokio::spawn(async move {
                let answer = group.get_many(&[key.as_bytes()], TIMEOUT).await?.remove(0)?;
                Ok(text(answer.value.as_ref()))
            }),
            ClientOp::Put(_, value) => tokio::spawn(async move {
                group.put(key.as_bytes(), Value::from(value), None, Condition::Always, TIMEOUT).await?;
                Ok(value.to_owned())
            }),
            ClientOp::Change(_, value) => {
                floor = self.wire.change_row(value);
                tokio::spawn(async move {
                    group.invalidate(key.as_bytes(), TIMEOUT).await?;
                    Ok(value.to_owned())
                })
            }
            ClientOp::ChangeAll(_, value) => {
                floor = self.wire.change_row(value);
                tokio::spawn(async move { group.invalidate_all(TIMEOUT).await.map(|()| value.to_owned()) })
            }
            ClientOp::GetWith(index) => {
                let port = WirePort { wire: self.wire.clone(), index, incarnation: self.wire.incarnation(index) };
                tokio::spawn(async move {
                    let answer = group.get_with(key.as_bytes(), async || port.read_row().await.map(Some)).await?;
                    Ok(text(answer.value.as_ref()))
                })
            }
        };
        self.progress[at] = ClientOpState::Running { task, floor: Some(floor) };
    }

    /// Exempts a node's running gets from the freshness check after its link broke, since a stand-in may serve them.
    fn allow_stale_gets(&mut self, index: usize) {
        for (op, progress) in self.scenario.ops.iter().zip(&mut self.progress) {
            if let (
                ClientOp::Get(at) | ClientOp::GetMany(at) | ClientOp::GetWith(at),
                ClientOpState::Running { floor, .. },
            ) = (op, progress)
                && *at == index
            {
                *floor = None;
            }
        }
    }

    fn restart(&mut self, index: usize) {
        self.restarts += 1;
        self.wire.crash(index);
        self.allow_stale_gets(1 - index);
        for (op, progress) in self.scenario.ops.iter().zip(&mut self.progress) {
            if op.node_index() == index && matches!(progress, ClientOpState::Running { .. }) {
                *progress = ClientOpState::Finished;
            }
        }
        if let Some(driver) = self.drivers.get(index) {
            driver.abort();
        }
        let (node, group) = self.start(index);
        (self.nodes[index], self.groups[index]) = (node, group);
        self.make_hot(index);
    }

    /// Returns the value that a node would serve from its local store.
    fn cached_value(&self, index: usize) -> Option<String> {
        self.groups[index].reads().lookup_local(self.key.as_bytes()).map(|answer| text(answer.value.as_ref()))
    }

    /// Returns whether all nodes have the same view. The guarantees are weaker while views differ.
    fn has_common_view(&self) -> bool {
        self.views.iter().all(|view| *view == self.views[0])
    }

    /// Collects the finished operations and checks the invariants.
    pub(super) fn check_invariants(&mut self) -> Result<(), String> {
        for at in 0..self.progress.len() {
            let ClientOpState::Running { task, floor } = &mut self.progress[at] else { continue };
            let Some(ended) = task.now_or_never() else { continue };
            let floor = *floor;
            self.progress[at] = ClientOpState::Finished;
            let op = self.scenario.ops[at];
            let value = match ended.map_err(|panicked| format!("{op:?} panicked: {panicked}"))? {
                Ok(value) => value,
                // A failed operation guarantees nothing.
                Err(_) => continue,
            };
            let seen = self
                .wire
                .history_index(&value)
                .ok_or_else(|| format!("{op:?} saw {value}, which was never written"))?;
            match (op, floor) {
                (ClientOp::Get(_) | ClientOp::GetMany(_) | ClientOp::GetWith(_), Some(floor)) if seen < floor => {
                    return Err(format!("I3: {op:?} began after {} and saw {value}", self.wire.history()[floor]));
                }
                (ClientOp::Get(_) | ClientOp::GetMany(_) | ClientOp::GetWith(_), _) => {}
                (ClientOp::Put(..) | ClientOp::Change(..) | ClientOp::ChangeAll(..), _) => {
                    self.floor = self.floor.max(seen);
                }
            }
        }
        for index in 0..NODES {
            let inner = &self.groups[index].0.parts;
            let (_, attached) = inner.cache.loads().state_key(&self.key);
            if attached > 1 {
                return Err(format!("I1: {attached} loads at {index} may be installed"));
            }
            if inner.origin.get().is_some_and(|origin| origin.in_flight() > UNDER_WAY_MAX + 1) {
                return Err(format!("I1: too many loads are under way at {index}"));
            }
            if let Some(value) = self.cached_value(index).filter(|_| self.has_common_view()) {
                let seen = self.wire.history_index(&value).ok_or_else(|| format!("{value} was never written"))?;
                if seen < self.floor {
                    return Err(format!("I2: {index} has {value} after {}", self.wire.history()[self.floor]));
                }
            }
        }
        // The history has the initial row, and one for each invalidation.
        let loads = self.wire.load_count();
        if self.scenario.uses_tickets() && !self.scenario.has_faults() && loads > self.wire.history().len() {
            return Err(format!("I10: the key was loaded {loads} times"));
        }
        self.check_lease()
    }

    /// Checks that a hot copy expires no later than the owner's record of its lease (I4).
    fn check_lease(&self) -> Result<(), String> {
        if self.scenario.view_changes > 0 || self.restarts > 0 {
            return Ok(());
        }
        let now = self.clock.now();
        let Some(hit) = self.groups[1].0.parts.cache.store().peek(self.key.as_bytes(), now) else { return Ok(()) };
        let until = hit.meta().keep_until;
        if hit.meta().tier != Tier::Hot || now >= until {
            return Ok(());
        }
        let lease = self.groups[0].0.parts.hot_copies.tables().1.get(&self.key, now);
        let lease_expiry = lease.map_or(Moment::default(), |lease| lease.expires_at);
        if lease_expiry < until {
            Err(format!("I4: a copy is kept {:?} too long", until.since(lease_expiry)))
        } else {
            Ok(())
        }
    }

    /// Encodes everything that can affect future behaviour, so that equivalent states compare equal.
    pub(super) fn state_key(&self) -> String {
        use std::fmt::Write as _;
        let (mut state, now) = (String::new(), self.clock.now());
        let tenths = |until: Moment| (until.since(now).as_millis() + 50) / 100;
        for index in 0..NODES {
            let inner = &self.groups[index].0.parts;
            let cached = inner.cache.store().peek(self.key.as_bytes(), now).map(|hit| {
                let meta = hit.meta();
                let left = if meta.keep_until == Moment::NEVER { 0 } else { 1 + tenths(meta.keep_until) };
                (text(hit.into_value().as_ref()), meta.tier, meta.version, left)
            });
            let lease =
                inner.hot_copies.tables().1.get(&self.key, now).map(|lease| (lease.lessees, tenths(lease.expires_at)));
            let ownership = inner.admission.ownership();
            let ownership =
                if self.scenario.view_changes > 0 { ownership.fingerprint(self.slot, now) } else { String::new() };
            let flights = (inner.cache.loads().state_key(&self.key), inner.cache.remote_gets().state_key(&self.key));
            let waits = tenths(self.groups[index].0.parts.cluster.startup_lease_expiry(LEASE));
            let (inherits, arrival) = (
                self.groups[index].0.parts.write_state.has_inherited_guard(&self.key),
                self.groups[index].parts().moves.describe(&self.key, self.slot),
            );
            let is_cacheable = inner.write_state.is_cacheable(&self.key);
            let phase: SlotPhase = self.groups[index].0.parts.gate.phase(self.slot, self.key.as_bytes());
            let fills = self.groups[index].fills().map(|fills| fills.state_key(&self.key)).unwrap_or_default();
            let (ticket, batch) = (inner.issuer.state_key(&self.key), inner.cache.batched_gets().state_key(&self.key));
            let _written = write!(
                state,
                "{ticket:?}{fills}{batch}{cached:?}{lease:?}{ownership}{flights:?}{waits}{inherits}{arrival:?}\
                 {is_cacheable}{phase:?}|"
            );
        }
        for (_, step) in self.wire.pending_steps() {
            let _written = write!(state, "{step:?}");
        }
        for progress in &self.progress {
            let _written = match progress {
                ClientOpState::NotStarted => write!(state, "-"),
                ClientOpState::Running { floor, .. } => write!(state, "{floor:?}"),
                ClientOpState::Finished => write!(state, "+"),
            };
        }
        let Self { floor, views, losses, duplicates, restarts, time_steps_taken, .. } = self;
        let rows = (self.wire.history(), self.scenario.uses_tickets().then(|| self.wire.load_count()));
        let _written = write!(state, "{rows:?}{floor}{views:?}{losses}{duplicates}{restarts}{time_steps_taken:?}");
        normalize_versions(&state)
    }
}

/// Replaces each version with its rank, since only the order of versions matters.
fn normalize_versions(state: &str) -> String {
    const MARK: &str = "Version(";
    let version = |part: &str| part.split(')').next().unwrap_or_default().to_owned();
    let mut versions: Vec<String> = state.split(MARK).skip(1).map(version).collect();
    versions.sort();
    versions.dedup();
    let mut parts = state.split(MARK);
    let mut ranked = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let at = versions.binary_search(&version(part)).unwrap_or_default();
        ranked.push_str(&format!("v{at}"));
        ranked.push_str(part.split_once(')').map_or("", |(_, rest)| rest));
    }
    ranked
}
