//! [`Fleet`]: a test cluster whose nodes start and stop. As with gossip, membership updates arrive late and out of
//! order.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
};

use futures_util::future::BoxFuture;
use larder_core::{
    MemberState, PeerService, Version,
    claim::{SlotReply, SlotRequest},
    peer::{PeerResponse, PeerWrite, ReceivedGet},
};
use parking_lot::Mutex;
use tokio::{
    task::spawn_local,
    time::{sleep, timeout},
};

use super::*;

/// Maximum delay of a membership update, in milliseconds.
pub(crate) const GOSSIP_DELAY_MS_MAX: u64 = 150;

/// The group without an origin.
pub(crate) const NO_ORIGIN_GROUP: &str = "g";

/// The group that writes through to a table.
pub(crate) const WRITE_THROUGH_GROUP: &str = "t";

/// A membership update for one member.
#[derive(Clone, Copy)]
struct Announcement {
    /// Increases with each announcement by the member.
    sequence: u32,
    /// `None` if the member has left.
    state: Option<MemberState>,
    incarnation: u32,
}

struct RunningNode {
    node: Node,
    driver: AbortHandle,
    /// The latest announcement this node has received from each member.
    received: Rc<RefCell<Vec<Announcement>>>,
}

/// A cluster with simulated gossip. Must be used inside a `LocalSet`.
pub(crate) struct Fleet {
    seed: u64,
    /// The most that a busy node adds to the delay of each update, control message and reply, in milliseconds.
    stall_ms_max: u64,
    network: FakeNetwork,
    clock: Arc<TokioClock>,
    table: Arc<FakeTable>,
    announced: RefCell<Vec<Announcement>>,
    starts: Cell<u32>,
    running: RefCell<Vec<Option<RunningNode>>>,
    rng: RefCell<fastrand::Rng>,
}

impl Fleet {
    /// Starts one [busy node](BusyService) in each of `states` and waits for their initial claims. A node without a
    /// state can be [started](Self::start) later.
    pub(crate) async fn busy(seed: u64, states: &[Option<MemberState>], stall_ms_max: u64) -> Rc<Self> {
        let first = |(&state, incarnation)| Announcement { sequence: 0, state, incarnation };
        let fleet = Rc::new(Self {
            seed,
            stall_ms_max,
            network: FakeNetwork::with_claims(),
            clock: Arc::new(TokioClock::new()),
            table: Arc::new(FakeTable::new()),
            announced: RefCell::new(states.iter().zip(1..).map(first).collect()),
            starts: Cell::new(states.len() as u32),
            running: RefCell::new(states.iter().map(|_| None).collect()),
            rng: RefCell::new(fastrand::Rng::with_seed(seed)),
        });
        for index in (0..states.len()).filter(|index| states[*index].is_some()) {
            fleet.spawn_node(index).vouch_for_locks();
        }
        sleep(Duration::from_secs(2)).await;
        fleet
    }

    /// Returns a random number below `bound`.
    pub(crate) fn random_below(&self, bound: usize) -> usize {
        self.rng.borrow_mut().usize(..bound)
    }

    /// Returns a random duration below `bound` milliseconds.
    pub(crate) fn random_delay(&self, bound: u64) -> Duration {
        Duration::from_millis(self.rng.borrow_mut().u64(..bound))
    }

    /// Returns the named group on a random running node.
    pub(crate) fn group_on_random_node(&self, group: &str) -> Group {
        let running = self.running.borrow();
        let nodes: Vec<&RunningNode> = running.iter().flatten().collect();
        nodes[self.random_below(nodes.len())].node.group(group).unwrap()
    }

    /// Returns the number of loads from the table.
    pub(crate) fn loads(&self) -> usize {
        self.table.loads()
    }

    /// Starts a new incarnation of a node in the joining state.
    pub(crate) fn start(&self, index: usize) {
        self.starts.update(|starts| starts + 1);
        self.announced.borrow_mut()[index].incarnation = self.starts.get();
        self.announce(index, Some(MemberState::Joining));
        self.spawn_node(index);
    }

    /// Shuts a node down gracefully: it hands off its slots, leaves and stops.
    pub(crate) async fn drain(&self, index: usize) {
        self.announce(index, Some(MemberState::Draining));
        let node = self.running.borrow()[index].as_ref().unwrap().node.clone();
        assert!(timeout(TIMEOUT, node.handed_over()).await.is_ok(), "seed {}: n{index} can't hand over", self.seed);
        self.announce(index, None);
        sleep(self.random_delay(GOSSIP_DELAY_MS_MAX)).await;
        self.running.borrow_mut()[index].take().unwrap().driver.abort();
        self.network.remove(&name(index));
    }

    /// Broadcasts a member's new state, or `None` if it left. The member itself receives the update first.
    pub(crate) fn announce(&self, index: usize, state: Option<MemberState>) {
        let last = self.announced.borrow()[index];
        let update = Announcement { sequence: last.sequence + 1, state, ..last };
        self.announced.borrow_mut()[index] = update;
        for (other, running) in self.running.borrow().iter().enumerate() {
            let Some(RunningNode { node, received, .. }) = running else { continue };
            let (node, received) = (node.clone(), received.clone());
            let delay_ms_max = GOSSIP_DELAY_MS_MAX + self.stall_ms_max;
            let delay = if other == index { Duration::ZERO } else { self.random_delay(delay_ms_max) };
            spawn_local(async move {
                sleep(delay).await;
                let mut received = received.borrow_mut();
                if received[index].sequence < update.sequence {
                    received[index] = update;
                    node.change_view(member_list(&received)).unwrap();
                }
            });
        }
    }

    fn spawn_node(&self, index: usize) -> Node {
        let received = self.announced.borrow().clone();
        let latency = Duration::from_millis(1) + self.random_delay(10);
        let config = NodeConfig {
            incarnation: received[index].incarnation,
            seed: u64::from(received[index].incarnation),
            clock: self.clock.clone(),
            ..node_config(name(index), self.network.for_new_node().with_latency(latency))
        };
        let node = Node::new(config, member_list(&received)).unwrap();
        node.open_group(NO_ORIGIN_GROUP, GroupConfig::default(), None).unwrap();
        node.open_group_through(WRITE_THROUGH_GROUP, GroupConfig::default(), self.table.clone(), self.table.clone())
            .unwrap();
        let (service, rng) = (node.service(Protocol::Grpc), Mutex::new(self.rng.borrow_mut().fork()));
        let service = Arc::new(BusyService { service, stall_ms_max: self.stall_ms_max, rng });
        self.network.add(name(index), service);
        let driver = tokio::spawn(node.clone().claim_slots()).abort_handle();
        self.running.borrow_mut()[index] =
            Some(RunningNode { node: node.clone(), driver, received: Rc::new(RefCell::new(received)) });
        node
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        for RunningNode { node, driver, .. } in self.running.get_mut().iter().flatten() {
            driver.abort();
            self.network.remove(node.name());
        }
    }
}

/// Delays each control message and its reply, so that they overtake each other and cross with membership updates.
struct BusyService {
    service: Arc<dyn PeerService>,
    stall_ms_max: u64,
    rng: Mutex<fastrand::Rng>,
}

impl PeerService for BusyService {
    fn serve_get(&self, request: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
        self.service.serve_get(request)
    }

    fn write(&self, request: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        self.service.write(request)
    }

    fn slots(&self, request: SlotRequest) -> BoxFuture<'_, Result<SlotReply, Error>> {
        let stall = || sleep(Duration::from_millis(self.rng.lock().u64(..self.stall_ms_max)));
        Box::pin(async move {
            stall().await;
            let reply = self.service.slots(request).await;
            stall().await;
            reply
        })
    }
}

fn name(index: usize) -> String {
    format!("n{index}")
}

fn member_list(received: &[Announcement]) -> Members {
    let member = |(index, received): (usize, &Announcement)| {
        Some(Member {
            state: received.state?,
            incarnation: received.incarnation,
            ..Member::new(name(index), name(index))
        })
    };
    Members::new(received.iter().enumerate().filter_map(member)).unwrap()
}
