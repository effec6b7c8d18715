//! Shows that each write-behind rule is needed, by running a scenario with and without it.

mod explore;

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    Group, GroupConfig, Member, Members, Node, NodeConfig, PeerService, Value,
    message::Condition,
    stats::Protocol,
    support::{Rule, without_rule},
    testing::{
        clock::TokioClock, fake_peer::FakeNetwork, fake_records::FakeRecords, node::node_config, table::FakeTable,
    },
};

const TIMEOUT: Duration = Duration::from_secs(5);

/// Several leases, which is long enough for the cluster to settle.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// A three-node cluster with in-memory journals and a fake origin.
struct WriteBehindCluster {
    network: FakeNetwork,
    table: FakeTable,
    disks: Vec<FakeRecords>,
    nodes: Vec<Node>,
    groups: Vec<Group>,
    /// Node indexes by role: the test key's owner, its stand-in, and the third node.
    roles: [usize; 3],
    /// The background tasks of each running node.
    tasks: Mutex<HashMap<usize, JoinSet<()>>>,
}

fn members(indexes: &[usize]) -> Members {
    let member = |place: &usize| Member::new(format!("n{place}"), format!("n{place}"));
    Members::new(indexes.iter().map(member)).expect("names")
}

impl WriteBehindCluster {
    fn new(disks: Vec<FakeRecords>, table: FakeTable, running: &[usize]) -> Self {
        let (network, clock) = (FakeNetwork::with_claims(), Arc::new(TokioClock::new()));
        let (mut nodes, mut groups) = (Vec::new(), Vec::new());
        for (place, disk) in disks.iter().enumerate() {
            let config = NodeConfig {
                incarnation: place as u32 + 1,
                seed: place as u64,
                clock: clock.clone(),
                ..node_config(format!("n{place}"), network.for_new_node())
            };
            let node = Node::new(config, members(&[0, 1, 2])).expect("a node");
            node.set_records(Arc::new(disk.clone()), false).expect("the first");
            let origin = Arc::new(table.clone());
            let config = GroupConfig::default();
            groups.push(node.open_group_behind("g", config, origin.clone(), origin, TIMEOUT).expect("a group"));
            nodes.push(node);
        }
        let place = nodes[0].place("g", b"k");
        let index_of =
            |name: Option<Arc<str>>| nodes.iter().position(|node| Some(node.name()) == name.as_ref()).expect("one");
        let (owner, stand_in) = (index_of(place.owner), index_of(place.stand_in));
        let cluster = Self {
            network,
            table,
            disks,
            nodes,
            groups,
            roles: [owner, stand_in, 3 - owner - stand_in],
            tasks: Mutex::default(),
        };
        for place in running.iter().map(|role| cluster.roles[*role]) {
            cluster.start_node(place);
        }
        cluster
    }

    fn start_node(&self, place: usize) {
        let node = &self.nodes[place];
        let service: Arc<dyn PeerService> = node.service(Protocol::Grpc);
        self.network.add(node.name().clone(), service);
        let mut tasks = JoinSet::new();
        tasks.spawn(node.clone().claim_slots());
        tasks.spawn(node.clone().keep_records());
        self.tasks.lock().insert(place, tasks);
    }

    /// Returns a new cluster with the same disks and origin, in which only the given roles are running.
    fn restart(&self, running: &[usize]) -> Self {
        let disks = self.disks.iter().map(FakeRecords::restarted).collect();
        Self::new(disks, self.table.clone(), running)
    }

    /// Gives the nodes with the given roles a view that contains only them.
    fn shrink_view(&self, remaining: &[usize]) {
        let remaining: Vec<usize> = remaining.iter().map(|role| self.roles[*role]).collect();
        for place in &remaining {
            self.nodes[*place].change_view(members(&remaining)).expect("a view");
        }
    }

    fn kill(&self, role: usize) {
        self.network.remove(self.nodes[self.roles[role]].name());
        self.tasks.lock().remove(&self.roles[role]);
    }

    async fn put(&self, role: usize, value: &'static str) {
        let until = Instant::now() + SETTLE_TIME;
        let group = &self.groups[self.roles[role]];
        while group.put("k", Value::from(value), None, Condition::Always, TIMEOUT).await.is_err() {
            assert!(Instant::now() < until, "{value} can't be put");
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Reads the test key at the given role's node, retrying on errors. Returns `None` on timeout.
    async fn get(&self, role: usize) -> Option<String> {
        let group = &self.groups[self.roles[role]];
        let answered = async {
            loop {
                if let Ok(answer) = group.get("k", TIMEOUT).await {
                    return answer.value.map(|value| String::from_utf8_lossy(&value).into_owned());
                }
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(SETTLE_TIME, answered).await.unwrap_or_default()
    }

    async fn flush(&self, role: usize) {
        self.disks[self.roles[role]].flush().await.expect("the flush is persisted");
    }
}

async fn settled_cluster() -> WriteBehindCluster {
    let cluster = WriteBehindCluster::new((0..3).map(|_| FakeRecords::new()).collect(), FakeTable::new(), &[0, 1, 2]);
    cluster.table.set("k", "old");
    cluster.put(0, "first").await;
    cluster.flush(0).await;
    // Wait for the replication that follows every view change.
    sleep(SETTLE_TIME).await;
    cluster
}

/// The owner's disk is lost along with the owner.
async fn replica_is_served_after_the_owner_dies() -> bool {
    let cluster = settled_cluster().await;
    cluster.put(0, "new").await;
    cluster.kill(0);
    cluster.shrink_view(&[1, 2]);
    cluster.get(2).await.as_deref() == Some("new")
}

async fn unflushed_write_survives_invalidation() -> bool {
    let cluster = settled_cluster().await;
    cluster.put(0, "new").await;
    cluster.groups[cluster.roles[0]].invalidate("k", TIMEOUT).await.expect("it is dropped");
    cluster.get(1).await.as_deref() == Some("new")
}

/// The stand-in is down during the write, so the replica goes to the third node.
async fn new_owner_recovers_a_replica_from_a_peer() -> bool {
    let cluster = settled_cluster().await;
    cluster.kill(1);
    cluster.put(0, "new").await;
    cluster.start_node(cluster.roles[1]);
    cluster.kill(0);
    cluster.shrink_view(&[1, 2]);
    cluster.get(1).await.as_deref() == Some("new")
}

async fn flushed_record_is_not_recovered() -> bool {
    let cluster = settled_cluster().await;
    cluster.put(0, "new").await;
    cluster.flush(0).await;
    cluster.table.set("k", "changed there");
    cluster.kill(0);
    cluster.shrink_view(&[1, 2]);
    cluster.get(2).await.as_deref() == Some("changed there")
}

async fn lone_restart_does_not_undo_a_newer_write() -> bool {
    let cluster = settled_cluster().await;
    cluster.put(0, "old").await;
    cluster.kill(0);
    cluster.shrink_view(&[1, 2]);
    cluster.put(1, "new").await;
    cluster.flush(1).await;
    assert_eq!(cluster.table.row("k").as_deref(), Some("new"));
    let restarted = cluster.restart(&[0]);
    restarted.shrink_view(&[0]);
    let answered = restarted.get(0).await;
    restarted.flush(0).await;
    answered.is_none() && cluster.table.row("k").as_deref() == Some("new")
}

fn run_scenario(scenario: impl Future<Output = bool>) -> bool {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("a runtime").block_on(scenario)
}

/// Asserts that a scenario passes with `rule` and fails without it.
fn assert_rule_is_needed<S: Future<Output = bool>>(rule: Rule, scenario: impl Fn() -> S) {
    assert!(run_scenario(scenario()), "the scenario fails even with {rule:?}");
    assert!(!without_rule(Some(rule), || run_scenario(scenario())), "the scenario passes without {rule:?}");
}

#[test]
fn without_b1_a_write_is_lost_with_its_owner() {
    assert_rule_is_needed(Rule::B1, replica_is_served_after_the_owner_dies);
}

#[test]
fn without_b3_an_unflushed_write_is_not_served() {
    assert_rule_is_needed(Rule::B3, unflushed_write_survives_invalidation);
}

#[test]
fn without_b4_a_new_owner_serves_a_stale_value() {
    assert_rule_is_needed(Rule::B4, new_owner_recovers_a_replica_from_a_peer);
}

#[test]
fn without_b5_a_flushed_record_reappears() {
    assert_rule_is_needed(Rule::B5, flushed_record_is_not_recovered);
}

#[test]
fn without_b6_a_lone_restart_undoes_newer_writes() {
    assert_rule_is_needed(Rule::B6, lone_restart_does_not_undo_a_newer_write);
}
