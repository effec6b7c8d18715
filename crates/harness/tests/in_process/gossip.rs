//! [`Gossip`]: tells the nodes of a [`Cluster`] of joins and drains, each node late and in its own seeded order.

use std::{cell::RefCell, collections::BTreeMap};

use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::*;

/// The most that an announcement takes to reach an idle node, in milliseconds.
const GOSSIP_DELAY_MS_MAX: u64 = 150;

/// For each member, the number of its latest announcement and its state. The state is `None` if it is absent.
type Announcements = Vec<(u32, Option<MemberState>)>;

struct RunningNode {
    claims: AbortHandle,
    received: Arc<Mutex<Announcements>>,
}

pub(crate) struct Gossip {
    cluster: Cluster,
    /// The most that a busy node adds to the delay of each announcement, control call and reply, in milliseconds.
    stall_ms_max: u64,
    rng: RefCell<fastrand::Rng>,
    announced: RefCell<Announcements>,
    running: RefCell<BTreeMap<usize, RunningNode>>,
}

impl Gossip {
    /// Runs one node in each of `states`, and waits for their first claims. A node without a state can
    /// [join](Self::join) later.
    pub(crate) async fn start(
        seed: u64,
        states: &[Option<MemberState>],
        stall_ms_max: u64,
        open: impl Fn(&Node) -> Result<Group, Error>,
    ) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let network = FakeNetwork::with_claims().with_latency(Duration::from_millis(rng.u64(1..=10)));
        let announced: Announcements = states.iter().map(|state| (0, *state)).collect();
        let first_view = |index: usize| {
            let mut known = announced.clone();
            known[index].1.get_or_insert(MemberState::Joining);
            member_list(&known)
        };
        let cluster = Cluster::with_views(&network, &names(states.len()), FakeOrigin::new(1), first_view, open);
        let gossip =
            Self { cluster, stall_ms_max, rng: rng.into(), announced: announced.into(), running: RefCell::default() };
        for (index, state) in states.iter().enumerate() {
            if state.is_some() {
                gossip.cluster.nodes[index].vouch_for_locks();
                gossip.run(index);
            } else {
                gossip.cluster.block(index);
            }
        }
        sleep(Duration::from_secs(2)).await;
        gossip
    }

    pub(crate) fn random_below(&self, bound: usize) -> usize {
        self.rng.borrow_mut().usize(..bound)
    }

    /// Returns a random duration below `bound` milliseconds.
    pub(crate) fn random_delay(&self, bound: u64) -> Duration {
        Duration::from_millis(self.rng.borrow_mut().u64(..bound))
    }

    /// Returns a random running node.
    pub(crate) fn random_node(&self) -> &Node {
        let running: Vec<usize> = self.running.borrow().keys().copied().collect();
        &self.cluster.nodes[running[self.random_below(running.len())]]
    }

    /// Starts an absent node as joining, and lets it serve a moment later.
    pub(crate) async fn join(&self, index: usize) {
        sleep(self.random_delay(GOSSIP_DELAY_MS_MAX)).await;
        self.announce(index, Some(MemberState::Joining));
        self.run(index);
        sleep(self.random_delay(2 * GOSSIP_DELAY_MS_MAX)).await;
        self.announce(index, Some(MemberState::Serving));
    }

    /// Shuts a node down gracefully: it hands off its slots, leaves and stops.
    pub(crate) async fn drain(&self, index: usize) {
        sleep(self.random_delay(GOSSIP_DELAY_MS_MAX)).await;
        self.announce(index, Some(MemberState::Draining));
        timeout(TIMEOUT, self.cluster.nodes[index].handed_over()).await.expect("the node hands its slots over");
        self.announce(index, None);
        sleep(self.random_delay(GOSSIP_DELAY_MS_MAX)).await;
        self.running.borrow_mut().remove(&index).unwrap().claims.abort();
        self.cluster.block(index);
    }

    /// Broadcasts a member's new state, or `None` if it has left. The member itself receives it first.
    pub(crate) fn announce(&self, index: usize, state: Option<MemberState>) {
        let number = self.announced.borrow()[index].0 + 1;
        self.announced.borrow_mut()[index] = (number, state);
        for (&other, running) in self.running.borrow().iter() {
            let (node, received) = (self.cluster.nodes[other].clone(), running.received.clone());
            let delay_ms_max = GOSSIP_DELAY_MS_MAX + self.stall_ms_max;
            let delay = if other == index { Duration::ZERO } else { self.random_delay(delay_ms_max) };
            tokio::spawn(async move {
                sleep(delay).await;
                let mut received = received.lock();
                if received[index].0 < number {
                    received[index] = (number, state);
                    node.change_view(member_list(&received)).unwrap();
                }
            });
        }
    }

    fn run(&self, index: usize) {
        let received = self.announced.borrow().clone();
        self.cluster.change_views(&[index], &member_list(&received));
        self.cluster.withhold(index, |_| false).stall(self.stall_ms_max, self.rng.borrow_mut().fork());
        let running = RunningNode { claims: self.cluster.resume_tasks(index), received: Arc::new(received.into()) };
        self.running.borrow_mut().insert(index, running);
    }
}

impl Drop for Gossip {
    fn drop(&mut self) {
        for (index, running) in self.running.get_mut() {
            running.claims.abort();
            self.cluster.block(*index);
        }
    }
}

fn member_list(announcements: &Announcements) -> Members {
    let members = announcements.iter().zip(0..).filter_map(|(&(_, state), index)| {
        let name = format!("n{index}");
        Some(Member { state: state?, incarnation: index + 1, ..Member::new(name.as_str(), name.as_str()) })
    });
    Members::new(members).unwrap()
}
