//! Explores every order in which full nodes can learn of membership changes, using a group without an origin.
//!
//! Each node receives each announcement separately, and a member receives its own first. After each step a client
//! writes some keys and reads all keys at that node; then a short or long interval passes. No get may return a value
//! older than an acknowledged write, and at the end every get must succeed. Messages between nodes stay in order here;
//! the other explorations reorder them.

use std::{
    cell::RefCell,
    io::{Write, stdout},
    rc::Rc,
    time::Duration,
};

use futures_util::future::join_all;
use tokio::{
    task::{JoinSet, LocalSet},
    time::sleep,
};

use crate::{
    Group, GroupConfig, Member,
    MemberState::{self, Draining, Joining, Serving},
    Members, NodeConfig, Value,
    message::Condition,
    node::Node,
    stats::Protocol,
    support::{Rule, without_rule},
    testing::{fake_peer::FakeNetwork, node::node_config},
};

const NODES: usize = 3;

/// Enough keys for every ranking of the nodes to get several.
const KEYS_LEN: usize = 48;

/// Key `k` is written after step `k % WRITE_CYCLE`, so each key is overwritten at most once and some never are.
const WRITE_CYCLE: usize = 8;

/// Large enough for a handoff to take several pages, so that gets and the next claim can arrive between them.
const VALUE_LEN: usize = 64 << 10;

const LATENCY: Duration = Duration::from_millis(2);

/// The intervals between steps: shorter than one message, long enough for a claim, and long enough for its handoff too.
const GAPS: [Duration; 3] = [Duration::from_millis(1), Duration::from_millis(3), Duration::from_millis(50)];

/// Long enough for leases to expire and the cluster to settle.
const SETTLE_TIME: Duration = Duration::from_millis(1_500);

const TIMEOUT: Duration = Duration::from_secs(5);

/// The state of each member in one node's list, or `None` if it is not listed.
type MemberList = [Option<MemberState>; NODES];

/// The index of a node and the index of the announcement that it receives.
type AnnouncementStep = (usize, usize);

struct ViewChangeScenario {
    name: &'static str,
    /// The list that each node starts with.
    lists: [MemberList; NODES],
    /// Members and their new states. Announcements about the same member arrive in this order.
    announcements: &'static [(usize, MemberState)],
}

const ALL_SERVING: MemberList = [Some(Serving); NODES];

const TWO_DRAIN: ViewChangeScenario = ViewChangeScenario {
    name: "two drain, so that a third holds the slot",
    lists: [ALL_SERVING; NODES],
    announcements: &[(0, Draining), (1, Draining)],
};

const TWO_JOIN: ViewChangeScenario = ViewChangeScenario {
    name: "two join, so that a slot moves twice",
    lists: [[Some(Serving), Some(Joining), Some(Joining)]; NODES],
    announcements: &[(1, Serving), (2, Serving)],
};

const JOIN_THEN_DRAIN: ViewChangeScenario = ViewChangeScenario {
    name: "one joins and drains, so that a slot goes back",
    lists: [[Some(Serving), Some(Serving), Some(Joining)]; NODES],
    announcements: &[(2, Serving), (2, Draining)],
};

const LISTS_DIFFER: ViewChangeScenario = ViewChangeScenario {
    name: "one is added to lists that differ",
    lists: [[Some(Serving), Some(Serving), None], [Some(Serving), Some(Serving), None], ALL_SERVING],
    announcements: &[(2, Serving)],
};

impl ViewChangeScenario {
    /// Returns all valid step orders that start with the given prefix.
    fn orders(&self, prefix: &[AnnouncementStep]) -> Vec<Vec<AnnouncementStep>> {
        let may_follow = |&(node, announcement): &AnnouncementStep| {
            let (member, _) = self.announcements[announcement];
            let has_received_earlier = (0..announcement)
                .all(|earlier| self.announcements[earlier].0 != member || prefix.contains(&(node, earlier)));
            !prefix.contains(&(node, announcement))
                && has_received_earlier
                && (node == member || prefix.contains(&(member, announcement)))
        };
        let steps =
            (0..NODES).flat_map(|node| (0..self.announcements.len()).map(move |announcement| (node, announcement)));
        let orders: Vec<_> =
            steps.filter(may_follow).flat_map(|step| self.orders(&[prefix, &[step]].concat())).collect();
        if orders.is_empty() { vec![prefix.to_vec()] } else { orders }
    }

    /// Runs every order. Returns the number of runs, or the first consistency violation.
    fn explore(&self) -> Result<usize, String> {
        let orders = self.orders(&[]);
        for (order, gap) in orders.iter().flat_map(|order| GAPS.map(|gap| (order, gap))) {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
            let network = FakeNetwork::with_claims().with_latency(LATENCY);
            let result = LocalSet::new().block_on(&runtime, self.run(&network, order, gap));
            // Break the reference cycle between the network and its nodes.
            (0..NODES).for_each(|node| network.remove(&node.to_string()));
            result.map_err(|broken| format!("{}: {broken}, after {order:?} every {gap:?}", self.name))?;
        }
        Ok(orders.len() * GAPS.len())
    }

    async fn run(&self, network: &FakeNetwork, order: &[AnnouncementStep], gap: Duration) -> Result<(), String> {
        let (mut lists, client) = (self.lists, Rc::new(CheckingClient { acknowledged: RefCell::new([0; KEYS_LEN]) }));
        let groups: Vec<Group> = (0..NODES).map(|node| start(network, node, &lists[node])).collect();
        sleep(SETTLE_TIME).await;
        client.write(&groups[0], 0..KEYS_LEN, 1).await;
        assert_eq!(*client.acknowledged.borrow(), [1; KEYS_LEN]);
        let mut requests = JoinSet::new();
        for (step, &(node, announcement)) in order.iter().enumerate() {
            let (member, state) = self.announcements[announcement];
            lists[node][member] = Some(state);
            groups[node].node().change_view(members(&lists[node])).unwrap();
            let (client, group) = (client.clone(), groups[node].clone());
            requests.spawn_local(async move {
                client.write(&group, (step..KEYS_LEN).step_by(WRITE_CYCLE), 2).await;
                client.read(&group).await
            });
            sleep(gap).await;
        }
        requests.join_all().await.into_iter().try_for_each(|read| read.map(drop))?;
        sleep(SETTLE_TIME).await;
        match client.read(&groups[0]).await? {
            KEYS_LEN => Ok(()),
            answered => Err(format!("only {answered} gets are answered in the end")),
        }
    }
}

struct CheckingClient {
    acknowledged: RefCell<[u8; KEYS_LEN]>,
}

impl CheckingClient {
    async fn write(&self, group: &Group, keys: impl Iterator<Item = usize>, number: u8) {
        let write = async |key: usize| {
            if group
                .put(key.to_string(), Value::from(vec![number; VALUE_LEN]), None, Condition::Always, TIMEOUT)
                .await
                .is_ok()
            {
                self.acknowledged.borrow_mut()[key] = number;
            }
        };
        join_all(keys.map(write)).await;
    }

    /// Reads all keys and returns how many gets succeeded. Fails if a value is older than an acknowledged write.
    async fn read(&self, group: &Group) -> Result<usize, String> {
        let read = async |key: usize| {
            let least = self.acknowledged.borrow()[key];
            match group.get(key.to_string(), TIMEOUT).await.map(|answer| answer.value.map(|value| value[0])) {
                Ok(found) if found < Some(least) => Err(format!("key {key} is {found:?} and was {least}")),
                answer => Ok(usize::from(answer.is_ok())),
            }
        };
        join_all((0..KEYS_LEN).map(read)).await.into_iter().sum()
    }
}

fn members(list: &MemberList) -> Members {
    let member = |node: usize| Some(Member { state: list[node]?, ..Member::new(node.to_string(), node.to_string()) });
    Members::new((0..NODES).filter_map(member)).unwrap()
}

fn start(network: &FakeNetwork, number: usize, list: &MemberList) -> Group {
    let config = NodeConfig {
        incarnation: number as u32 + 1,
        seed: number as u64,
        ..node_config(number.to_string(), network.for_new_node())
    };
    let node = Node::new(config, members(list)).unwrap();
    network.add(node.name().clone(), node.service(Protocol::Grpc));
    tokio::spawn(node.clone().claim_slots());
    // Disable hot copies, so that differing views cannot justify a stale read.
    node.open_group("g", GroupConfig { hot_lease: Duration::ZERO, ..GroupConfig::default() }, None).unwrap()
}

#[test]
#[cfg_attr(debug_assertions, ignore = "run by `cargo xtask explore`, in an optimized build")]
fn no_order_of_view_changes_loses_a_value() {
    for scope in [LISTS_DIFFER, JOIN_THEN_DRAIN, TWO_JOIN, TWO_DRAIN] {
        let runs = scope.explore().unwrap();
        writeln!(stdout(), "{}: {runs} runs", scope.name).unwrap();
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "run by `cargo xtask explore`, in an optimized build")]
fn each_rule_is_needed() {
    for (rule, scope) in [
        (Rule::C4Refused, LISTS_DIFFER),
        (Rule::H1Back, JOIN_THEN_DRAIN),
        (Rule::H1Wait, TWO_JOIN),
        (Rule::W5Search, TWO_DRAIN),
    ] {
        let Err(broken) = without_rule(Some(rule), || scope.explore()) else {
            panic!("nothing breaks without {rule:?}")
        };
        writeln!(stdout(), "without {rule:?}: {broken}").unwrap();
    }
}
