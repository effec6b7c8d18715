//! [`World`]: the time, network, disks, registry and origin around the nodes.
//!
//! The nodes run the real code, up to and including their links and their lifecycle. Each node has its own tokio
//! runtime, and one more runtime runs everything outside the nodes. The [`Scheduler`] steps all runtimes on one thread.

mod gossip;
mod journal;
mod network;
mod origin;
mod process;
mod registry;
mod scheduler;

use std::{
    collections::BTreeSet,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use fastrand::Rng;
use larder_core::{
    Group, Key, MemberState, Node,
    behind::{Holder, Records},
    placement::SlotSet,
    testing::fake_records::FakeRecords,
};
pub(crate) use larder_harness::network::TICK;
use larder_harness::{
    database::FakeDatabase,
    network::{Network, NetworkSettings, number_of},
};
use parking_lot::Mutex;
use tokio::{runtime::Handle, sync::RwLock};

use self::{gossip::GossipPorts, registry::FakeRegistry};
pub(crate) use self::{origin::FakeOrigin, scheduler::Scheduler};
use crate::plan::{Fault, LEASE_TTL, NODES_MAX, Plan, PlannedFault, RETRY_TIME};

pub(crate) struct World {
    pub(crate) plan: Plan,
    pub(crate) origin: FakeOrigin,
    /// The commits to the rows of the followed group.
    pub(crate) database: FakeDatabase,
    registry: FakeRegistry,
    pub(crate) network: Arc<Network>,
    gossip_ports: GossipPorts,
    disks: Mutex<[FakeRecords; NODES_MAX]>,
    /// The other file on each disk.
    consent_logs: Mutex<[Option<Vec<u8>>; NODES_MAX]>,
    /// The nodes that accept clients, and their runtimes.
    open_nodes: Mutex<[Option<(Node, Handle)>; NODES_MAX]>,
    /// Each client's request holds its node's lock for reading, so that a drain can wait for them all.
    pub(crate) requests_in_flight: [RwLock<()>; NODES_MAX],
    /// The runtime of the clients and of messages in transit, which never pauses.
    outside: Handle,
    now_ns: Arc<AtomicU64>,
    current_node: AtomicUsize,
    rng: Mutex<Rng>,
    timeline: Mutex<Vec<(Duration, Event)>>,
}

#[derive(Clone, Debug)]
pub(crate) enum Event {
    Began(Fault),
    Ended(Fault),
    Started {
        node: usize,
    },
    Stopped {
        node: usize,
    },
    /// The node's disk was lost with a copy of a write-behind key that was still needed.
    CopyLost {
        node: usize,
        key: Key,
        /// The nodes with the other copies.
        holders: Vec<usize>,
    },
    /// What the node says of its copies just before a fault begins.
    Copies {
        node: usize,
        /// Its own slots that have no complete copy.
        lacking: SlotSet,
        /// The slots of which it holds a complete copy.
        held: SlotSet,
    },
    /// The node has reported the values of these slots as lost.
    ReportedLoss {
        node: usize,
        slots: SlotSet,
    },
    /// The clients have waited in vain until the node has a copy of all its slots.
    StaysUnprotected {
        node: usize,
    },
    /// The clients have waited in vain until the followed group is served from the cache again.
    StaysUnfollowed,
    /// The node has begun a write of its consent log that will end too late for the claimer.
    SlowConsent {
        node: usize,
    },
    /// The node adopted a view. Each member has its number, state and incarnation.
    View {
        node: usize,
        members: Vec<(usize, MemberState, u32)>,
        /// The node's own slots in it.
        slots: SlotSet,
    },
}

impl World {
    fn new(plan: Plan, outside: Handle) -> Arc<Self> {
        let mut rng = Rng::with_seed(!plan.seed);
        let now_ns = Arc::new(AtomicU64::new(0));
        let network_now_ns = now_ns.clone();
        let network = Network::new(NetworkSettings {
            latency: Duration::ZERO,
            jitter: plan.jitter,
            rng: rng.fork(),
            now: Box::new(move || tick_start(&network_now_ns)),
            outside: outside.clone(),
        });
        Arc::new(Self {
            rng: Mutex::new(rng),
            plan,
            origin: FakeOrigin::default(),
            database: FakeDatabase::default(),
            registry: FakeRegistry::default(),
            network,
            gossip_ports: GossipPorts::default(),
            disks: Mutex::default(),
            consent_logs: Mutex::default(),
            open_nodes: Mutex::default(),
            requests_in_flight: Default::default(),
            outside,
            now_ns,
            current_node: AtomicUsize::new(0),
            timeline: Mutex::default(),
        })
    }

    /// Returns the time, accurate to a tick. Each call adds a nanosecond, so that times also give the exact order.
    pub(crate) fn now(&self) -> Duration {
        Duration::from_nanos(self.now_ns.fetch_add(1, Relaxed))
    }

    pub(crate) fn tick_start(&self) -> Duration {
        tick_start(&self.now_ns)
    }

    /// Returns the node whose turn it is.
    pub(crate) fn current_node(&self) -> usize {
        self.current_node.load(Relaxed)
    }

    pub(crate) fn rng(&self) -> Rng {
        self.rng.lock().fork()
    }

    /// Returns the faults that are in effect.
    pub(crate) fn faults(&self) -> impl Iterator<Item = Fault> {
        let now = self.tick_start();
        self.plan.faults.iter().filter(move |it| (it.start..it.end).contains(&now)).map(|it| it.fault)
    }

    /// Returns the nodes that accept clients, paused ones included.
    pub(crate) fn running(&self) -> Vec<usize> {
        (0..NODES_MAX).filter(|node| self.open_nodes.lock()[*node].is_some()).collect()
    }

    /// Runs a client's call on a node. Returns `None` if the node is down, or dies first.
    pub(crate) async fn call<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        node: usize,
        call: impl FnOnce(Node) -> F + Send + 'static,
    ) -> Option<T> {
        let (node, runtime) = self.open_nodes.lock()[node].clone()?;
        runtime.spawn(async move { call(node).await }).await.ok()
    }

    pub(crate) fn timeline(&self) -> Vec<(Duration, Event)> {
        self.timeline.lock().clone()
    }

    /// Returns since when the cluster has had nothing to do but recover. A drain lasts until its node has stopped.
    pub(crate) fn calm_since(&self) -> Duration {
        let timeline = self.timeline.lock();
        let last_stop = timeline.iter().rfind(|(_, event)| matches!(event, Event::Stopped { .. }));
        last_stop.map_or(Duration::ZERO, |(at, _)| *at).max(self.plan.transfers_end())
    }

    /// Returns the number of records that running nodes have yet to flush.
    pub(crate) fn unflushed(&self) -> usize {
        let records = self.running().into_iter().flat_map(|node| self.disks.lock()[node].all_records());
        records.filter(|record| record.holder == Holder::Owner).count()
    }

    /// Returns a running node that has a peer, and whose metric shows slots without a copy.
    pub(crate) fn node_lacking_copies(&self) -> Option<usize> {
        let running = self.running();
        let stats = |node| self.copied_group(node)?.copies().map(|copies| copies.stats());
        let lacks_copies = |node: &usize| stats(*node).is_some_and(|stats| stats.slots_without_copy > 0);
        running.iter().copied().find(lacks_copies).filter(|_| running.len() > 1)
    }

    /// Returns whether the node with this name may have lost the invalidations that it owed at `time`: it has crashed
    /// since, or drained while another fault may have kept it from delivering them.
    pub(crate) fn has_lost_backlog(&self, name: &str, time: Duration) -> bool {
        let node = number_of(name);
        let is_stop = |event: &Event| matches!(event, Event::Stopped { node: stopped } if *stopped == node);
        let stop = self.timeline.lock().iter().find(|(at, event)| *at >= time && is_stop(event)).map(|it| it.0);
        let Some(stopped_at) = stop else { return false };
        let is_own_drain = |fault| matches!(fault, Fault::Drain { node: drained, .. } if drained == node);
        // After an outage of the registry, an owner waits for a lease only once it has noticed its expiry (C6).
        let notice = |fault| if fault == Fault::RegistryDown { RETRY_TIME } else { Duration::ZERO };
        let until_over = |it: &PlannedFault| it.start..it.felt_until() + notice(it.fault) + LEASE_TTL;
        let mut felt = self.plan.faults.iter().filter(|it| until_over(it).contains(&stopped_at));
        felt.any(|it| !is_own_drain(it.fault))
    }

    /// Replaces a node's disk. A copy of a key is its record, or the flush mark that keeps an old record from being
    /// flushed again.
    fn lose_disk(&self, node: usize) {
        self.consent_logs.lock()[node] = None;
        let mut disks = self.disks.lock();
        let places: BTreeSet<_> = disks.iter().flat_map(FakeRecords::all_records).map(|it| it.id.place).collect();
        for place in places {
            let key = String::from_utf8_lossy(place.key.as_bytes());
            let has_copy =
                |disk: &FakeRecords| disk.newest_version(&place).or(disk.flush_mark(&place.group, &key)).is_some();
            if has_copy(&disks[node]) {
                let holders = (0..NODES_MAX).filter(|other| *other != node && has_copy(&disks[*other])).collect();
                self.record(Event::CopyLost { node, key: place.key.clone(), holders });
            }
        }
        disks[node] = FakeRecords::new();
    }

    /// Returns a node's group with copies, of which a plan has at most one.
    fn copied_group(&self, node: usize) -> Option<Group> {
        let name = self.plan.groups.iter().find(|group| group.has_copies)?.name;
        self.open_nodes.lock()[node].as_ref()?.0.group(name).ok()
    }

    fn note_copies(&self, node: usize) {
        if let Some(slots) = self.copied_group(node).and_then(|group| Some(group.copies()?.slots())) {
            self.record(Event::Copies { node, lacking: slots.lacking, held: slots.held });
        }
    }

    fn note_reported_losses(&self, node: usize) {
        let lost = self.copied_group(node).and_then(|group| Some(group.copies()?.take_lost_slots()));
        if let Some(slots) = lost.filter(|slots| !slots.is_empty()) {
            self.record(Event::ReportedLoss { node, slots });
        }
    }

    fn has_fault(&self, fault: Fault) -> bool {
        self.faults().any(|active| active == fault)
    }

    pub(crate) fn record(&self, event: Event) {
        self.timeline.lock().push((self.now(), event));
    }

    fn one_in(&self, count: u32) -> bool {
        self.rng.lock().u32(..count) == 0
    }

    fn up_to(&self, max: Duration) -> Duration {
        Duration::from_millis(self.rng.lock().u64(..=max.as_millis() as u64))
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Began(fault) => write!(f, "begin {fault:?}"),
            Self::Ended(fault) => write!(f, "end {fault:?}"),
            Self::Started { node } => write!(f, "n{node} starts"),
            Self::Stopped { node } => write!(f, "n{node} stops"),
            Self::CopyLost { node, key, holders } => {
                write!(f, "n{node} loses its copy of {key:?}, and {holders:?} keep theirs")
            }
            Self::Copies { node, lacking, held } => {
                write!(f, "n{node} counts slots: {} without a copy, {} held for others", lacking.len(), held.len())
            }
            Self::ReportedLoss { node, slots } => write!(f, "n{node} reports {} slots as lost", slots.len()),
            Self::StaysUnprotected { node } => write!(f, "n{node} has slots without a copy long after the last fault"),
            Self::StaysUnfollowed => write!(f, "the followed group caches nothing long after the last fault"),
            Self::SlowConsent { node } => write!(f, "n{node} is slow to save a consent"),
            Self::View { node, members, .. } => {
                write!(f, "n{node} lists")?;
                members.iter().try_for_each(|(member, state, incarnation)| match state {
                    MemberState::Serving => write!(f, " n{member}#{incarnation}"),
                    _ => write!(f, " n{member}#{incarnation}({state})"),
                })
            }
        }
    }
}

fn tick_start(now_ns: &AtomicU64) -> Duration {
    Duration::from_millis(now_ns.load(Relaxed) / 1_000_000)
}
