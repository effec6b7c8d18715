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
    Key, MemberState, Node,
    behind::{Holder, Records},
    internal::copy_stats,
    placement::SlotSet,
    testing::fake_records::FakeRecords,
};
use parking_lot::Mutex;
use tokio::{runtime::Handle, sync::RwLock};

use self::{gossip::GossipPorts, network::Listeners, registry::FakeRegistry};
pub(crate) use self::{origin::FakeOrigin, scheduler::Scheduler};
use crate::plan::{Fault, NODES_MAX, Plan};

/// How far each runtime advances in its turn. A message arrives in a later tick than it was sent in.
pub(crate) const TICK: Duration = Duration::from_millis(5);

pub(crate) struct World {
    pub(crate) plan: Plan,
    pub(crate) origin: FakeOrigin,
    registry: FakeRegistry,
    listeners: Listeners,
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
    now_ns: AtomicU64,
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
    /// A fault is about to begin, while the node's metric shows slots without a copy.
    LacksCopies {
        node: usize,
        slots: usize,
    },
    /// The node's metric shows that it has found values to be lost.
    ReportsLoss {
        node: usize,
    },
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
        Arc::new(Self {
            rng: Mutex::new(Rng::with_seed(!plan.seed)),
            plan,
            origin: FakeOrigin::default(),
            registry: FakeRegistry::default(),
            listeners: Listeners::default(),
            gossip_ports: GossipPorts::default(),
            disks: Mutex::default(),
            consent_logs: Mutex::default(),
            open_nodes: Mutex::default(),
            requests_in_flight: Default::default(),
            outside,
            now_ns: AtomicU64::new(0),
            current_node: AtomicUsize::new(0),
            timeline: Mutex::default(),
        })
    }

    /// Returns the time, accurate to a tick. Each call adds a nanosecond, so that times also give the exact order.
    pub(crate) fn now(&self) -> Duration {
        Duration::from_nanos(self.now_ns.fetch_add(1, Relaxed))
    }

    pub(crate) fn tick_start(&self) -> Duration {
        Duration::from_millis(self.now_ns.load(Relaxed) / 1_000_000)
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

    /// Returns the number of records that running nodes have yet to flush.
    pub(crate) fn unflushed(&self) -> usize {
        let records = self.running().into_iter().flat_map(|node| self.disks.lock()[node].all_records());
        records.filter(|record| record.holder == Holder::Owner).count()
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

    /// Records what the nodes' own metrics say about their copies.
    fn note_missing_copies(&self) {
        for (node, open) in self.open_nodes.lock().iter().enumerate() {
            let groups = open.iter().flat_map(|(core, _)| core.groups());
            let slots = groups.filter_map(|group| copy_stats(&group)).map(|stats| stats.slots_without_copy).sum();
            if slots > 0 {
                self.record(Event::LacksCopies { node, slots });
            }
        }
    }

    /// Records whether a node that is about to stop, or whose run is over, has counted lost values.
    fn note_reported_loss(&self, node: usize) {
        let groups = self.open_nodes.lock()[node].as_ref().map(|(core, _)| core.groups()).unwrap_or_default();
        if groups.iter().filter_map(copy_stats).any(|stats| stats.lost_slots > 0) {
            self.record(Event::ReportsLoss { node });
        }
    }

    fn has_fault(&self, fault: Fault) -> bool {
        self.faults().any(|active| active == fault)
    }

    fn record(&self, event: Event) {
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
            Self::LacksCopies { node, slots } => write!(f, "n{node} has {slots} slots without a copy"),
            Self::ReportsLoss { node } => write!(f, "n{node} has reported lost values"),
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

/// Returns a node's number from its name or address, which both start like `n3`.
fn number_of(name: &str) -> usize {
    usize::from(name.as_bytes()[1] - b'0')
}
