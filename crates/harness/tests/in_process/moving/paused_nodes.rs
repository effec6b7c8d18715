//! Other nodes may take over the slots of a paused node. On resuming, it must reconcile with them before it serves
//! again (A1, W5).

use std::{
    sync::{Barrier, mpsc},
    thread,
};

use larder_core::{MemberState, Moment, peer::Condition};
use tokio::time::{advance, sleep, timeout};

use crate::*;

/// The index of the node that gets paused.
const PAUSED_NODE: usize = 0;

/// Long enough for the other nodes to take over.
const PAUSE: Duration = Duration::from_secs(3);

/// More scheduler yields than a resumed node needs to learn that it was removed and which of its slots have moved.
const RESUME_STEPS_MAX: usize = 6;

/// Returns a three-node write-through cluster and a key owned by [`PAUSED_NODE`].
async fn write_through_cluster(table: &FakeTable) -> (Cluster, String) {
    let cluster = Cluster::of(4).write_through().table(table).start().await;
    let cluster = start_with_joiner(cluster).await;
    let key = cluster.key_owned_by(PAUSED_NODE);
    (cluster, key)
}

/// Pauses the node and lets the other nodes take over its slots.
async fn pause_node(cluster: &Cluster) {
    let names: Vec<_> = cluster.nodes.iter().map(|node| node.name().to_string()).collect();
    cluster.network.hold(&names[PAUSED_NODE]);
    cluster.pause_tasks(PAUSED_NODE);
    cluster.change_views(&[1, 2], &members(&names[1..3]));
    sleep(PAUSE).await;
}

/// Adds the paused node back to the other nodes' views and resumes it.
fn resume_node(cluster: &mut Cluster) {
    cluster.change_views(&[1, 2], &cluster.members_with(&[(3, MemberState::Joining)]));
    cluster.release(PAUSED_NODE);
    cluster.resume_tasks(PAUSED_NODE);
}

#[tokio::test(start_paused = true)]
async fn resumed_node_returns_writes_made_during_its_pause() {
    let mut cluster = Cluster::of(4).joining(3).start().await;
    let key = cluster.key_owned_by(PAUSED_NODE);
    cluster.put(1, &key, "old").await.unwrap();
    pause_node(&cluster).await;
    cluster.put(1, &key, "new").await.unwrap();
    resume_node(&mut cluster);
    cluster.assert_read(0..3, &key, "new").await;
}

/// The node stays in its own member list, as it would with static membership.
#[tokio::test(start_paused = true)]
async fn resumed_node_that_was_removed_forwards_requests_to_the_members() {
    let mut cluster = Cluster::of(4).joining(3).start().await;
    let key = cluster.key_owned_by(PAUSED_NODE);
    cluster.put(1, &key, "old").await.unwrap();
    // Node 3 would still consider the paused node a member.
    cluster.block(3);
    pause_node(&cluster).await;
    cluster.put(1, &key, "new").await.unwrap();
    cluster.release(PAUSED_NODE);
    cluster.resume_tasks(PAUSED_NODE);
    for _ in 0..3 {
        let result = timeout(2 * PAUSE, cluster.get(PAUSED_NODE, &key)).await.expect("it does not wait for ever");
        assert_eq!(text(&result.unwrap()), "new");
        sleep(PAUSE).await;
    }
}

/// The resumed node reconciles with its peers before it learns that a member has left.
#[tokio::test(start_paused = true)]
async fn resumed_node_sees_writes_to_the_slots_of_a_departed_member() {
    let mut cluster = Cluster::of(5).joining(4).start().await;
    let names: Vec<_> = cluster.nodes.iter().map(|node| node.name().to_string()).collect();
    let departed = cluster.nodes[3].clone();
    let keys: Vec<String> = (0..400).map(|number| format!("k{number}")).filter(|key| cluster.owner(key) == 3).collect();
    cluster.network.hold(&names[PAUSED_NODE]);
    cluster.pause_tasks(PAUSED_NODE);
    for view in [members(&names[1..]), members(&names[1..3])] {
        cluster.nodes[1..].iter().for_each(|node| node.change_view(view.clone()).unwrap());
        sleep(PAUSE).await;
    }
    departed.handed_over().await;
    cluster.block(3);
    for key in &keys {
        cluster.put(1, key, "v").await.unwrap();
    }
    let remaining = members(&names[..3]);
    cluster.nodes[1..3].iter().for_each(|node| node.change_view(remaining.clone()).unwrap());
    cluster.network.release(&names[PAUSED_NODE]);
    cluster.resume_tasks(PAUSED_NODE);
    sleep(PAUSE).await;
    cluster.change_views(&[PAUSED_NODE], &remaining);
    assert!(keys.iter().any(|key| cluster.owner(key) == PAUSED_NODE), "some keys moved to the resumed node");
    for key in &keys {
        cluster.assert_read(0..3, key, "v").await;
    }
}

/// Returns a cluster and a key that the paused node has cached as "old". All other nodes have just removed that node.
async fn cluster_that_removes_the_paused_node() -> (Cluster, String) {
    let cluster = Cluster::of(4).joining(3).start().await;
    let key = cluster.key_owned_by(PAUSED_NODE);
    cluster.put(1, &key, "old").await.unwrap();
    cluster.hold(PAUSED_NODE);
    cluster.pause_tasks(PAUSED_NODE);
    sleep(PAUSE).await;
    let others = without(cluster.nodes[1].view().members(), cluster.nodes[PAUSED_NODE].name());
    cluster.nodes[1..].iter().for_each(|node| node.change_view(others.clone()).unwrap());
    (cluster, key)
}

/// Reads `key` on the resumed node, while the two nodes that took its slots reply only after more than one timeout.
async fn get_before_the_successors_reply(cluster: &Cluster, key: &str) -> String {
    let release = async {
        sleep(Duration::from_millis(1200)).await;
        cluster.nodes.iter().for_each(|node| cluster.network.release(node.name()));
    };
    text(&tokio::join!(cluster.get(PAUSED_NODE, key), release).0.unwrap()).to_owned()
}

/// The node resumes before its successors have taken over, so their first reports are empty.
#[tokio::test(start_paused = true)]
async fn readmitted_node_waits_for_the_reports_of_slow_successors() {
    let (mut cluster, key) = cluster_that_removes_the_paused_node().await;
    cluster.resume_tasks(PAUSED_NODE);
    cluster.put(1, &key, "new").await.unwrap();
    cluster.nodes[1..3].iter().for_each(|node| cluster.network.hold(node.name()));
    let all = cluster.nodes[PAUSED_NODE].view().members().clone();
    cluster.nodes[1..].iter().for_each(|node| node.change_view(all.clone()).unwrap());
    assert_eq!(get_before_the_successors_reply(&cluster, &key).await, "new");
}

#[tokio::test(start_paused = true)]
async fn second_pause_during_the_membership_check_starts_it_again() {
    let (mut cluster, key) = cluster_that_removes_the_paused_node().await;
    cluster.put(1, &key, "new").await.unwrap();
    cluster.nodes[1..].iter().for_each(|node| cluster.network.hold(node.name()));
    cluster.resume_tasks(PAUSED_NODE);
    sleep(Duration::from_millis(100)).await;
    advance(PAUSE).await;
    assert_eq!(get_before_the_successors_reply(&cluster, &key).await, "new");
}

/// The node must stop waiting for the slowest peer before the other peers' replies expire.
#[tokio::test(start_paused = true)]
async fn resumed_node_serves_even_if_one_peer_does_not_reply() {
    let mut cluster = Cluster::of(4).joining(3).start().await;
    let key = cluster.key_owned_by(PAUSED_NODE);
    cluster.put(1, &key, "v").await.unwrap();
    cluster.pause_tasks(PAUSED_NODE);
    sleep(PAUSE).await;
    cluster.hold(2);
    cluster.resume_tasks(PAUSED_NODE);
    assert_eq!(text(&cluster.get(PAUSED_NODE, &key).await.unwrap()), "v");
}

/// The get that triggers reconciliation may be cancelled at any step.
#[tokio::test(start_paused = true)]
async fn resumed_node_reclaims_its_slots_even_if_the_first_get_is_cancelled() {
    let mut cluster = Cluster::of(4).joining(3).start().await;
    let key = cluster.key_owned_by(PAUSED_NODE);
    for steps in 0..RESUME_STEPS_MAX {
        pause_node(&cluster).await;
        let value = steps.to_string();
        cluster.put(1, &key, &value).await.unwrap();
        resume_node(&mut cluster);
        cluster.pause_tasks(PAUSED_NODE);
        let first = cluster.spawn_get(PAUSED_NODE, &key);
        for _ in 0..steps {
            tokio::task::yield_now().await;
        }
        first.abort();
        run_ready_tasks().await;
        cluster.resume_tasks(PAUSED_NODE);
        cluster.assert_read(0..3, &key, &value).await;
    }
}

/// The write succeeded, so the value that other nodes loaded during the pause is stale.
#[tokio::test(start_paused = true)]
async fn write_spanning_a_pause_is_not_hidden_by_values_cached_meanwhile() {
    let table = FakeTable::new();
    let (mut cluster, key) = write_through_cluster(&table).await;
    table.set(&key, "old");
    table.pause_writes();
    let write = cluster.spawn_put(PAUSED_NODE, &key, "new");
    table.wait_for_writes(1).await;
    pause_node(&cluster).await;
    for index in [1, 2] {
        assert_eq!(text(&cluster.get(index, &key).await.unwrap()), "old", "at {index}");
    }
    resume_node(&mut cluster);
    table.allow_writes(1);
    write.await.unwrap().unwrap();
    cluster.assert_read(0..3, &key, "new").await;
}

/// Other nodes may have written the key during the pause, and the condition must see their write.
#[tokio::test(start_paused = true)]
async fn write_condition_is_re_evaluated_after_a_pause() {
    let table = FakeTable::new();
    let (mut cluster, key) = write_through_cluster(&table).await;
    table.pause_loads();
    let early = cluster.spawn_put_if(PAUSED_NODE, &key, "early", Condition::IfAbsent, 4 * TIMEOUT);
    table.wait_for_loads(1).await;
    pause_node(&cluster).await;
    cluster.put(1, &key, "late").await.unwrap();
    // Complete the load at the moment the node resumes.
    table.allow_loads(1_000);
    resume_node(&mut cluster);
    assert_eq!(early.await.unwrap().unwrap_err().kind(), larder_core::ErrorKind::VersionMismatch);
    cluster.assert_read(0..3, &key, "late").await;
}

/// A get that arrives before the node has noticed the pause must not receive a value read before the pause.
#[tokio::test(start_paused = true)]
async fn get_joining_a_load_that_spans_a_pause_sees_newer_writes() {
    let table = FakeTable::new();
    let (mut cluster, key) = write_through_cluster(&table).await;
    table.set(&key, "old");
    table.pause_loads();
    let early = cluster.spawn_get(PAUSED_NODE, &key);
    table.wait_for_loads(1).await;
    pause_node(&cluster).await;
    cluster.put(1, &key, "new").await.unwrap();
    cluster.change_views(&[1, 2], &cluster.members_with(&[(3, MemberState::Joining)]));
    let late = cluster.spawn_get(PAUSED_NODE, &key);
    run_ready_tasks().await;
    resume_node(&mut cluster);
    // The waiters may have to start new loads.
    table.allow_loads(9);
    assert_eq!(text(&late.await.unwrap().unwrap()), "new");
    timeout(TIMEOUT, early).await.unwrap().unwrap().unwrap();
    cluster.assert_read(0..3, &key, "new").await;
}

/// An owner whose view never changed has no reason to start reconciliation itself.
#[tokio::test(start_paused = true)]
async fn node_that_took_over_slots_notifies_the_unaware_owner() {
    let cluster = Cluster::of(4).joining(3).start().await;
    let names: Vec<_> = cluster.nodes.iter().map(|node| node.name().to_string()).collect();
    let partitioned = &cluster.nodes[2];
    cluster.network.hold(&names[0]);
    partitioned.change_view(members(&names[1..3])).unwrap();
    sleep(PAUSE).await;
    let is_taken_over =
        |key: &String| partitioned.place("g", key.as_bytes()).owner.as_ref() == Some(partitioned.name());
    let mut keys = (0..).map(|number| format!("k{number}"));
    let key = keys.find(|key| cluster.owner(key) == 0 && is_taken_over(key)).unwrap();
    cluster.put(2, &key, "new").await.unwrap();
    partitioned.change_view(cluster.members_with(&[(3, MemberState::Joining)])).unwrap();
    cluster.network.release(&names[0]);
    sleep(Duration::from_millis(200)).await;
    cluster.wait_until_settled().await;
    cluster.assert_read(0..3, &key, "new").await;
}

/// A clock that suspends the thread named `suspended` in its first reading, until the test sends it the time.
struct SuspendingClock {
    clock: TokioClock,
    has_suspended: Barrier,
    time: parking_lot::Mutex<Option<mpsc::Receiver<Moment>>>,
}

impl Clock for SuspendingClock {
    fn now(&self) -> Moment {
        let time = self.time.lock().take_if(|_| thread::current().name() == Some("suspended"));
        let Some(time) = time else { return self.clock.now() };
        self.has_suspended.wait();
        time.recv().unwrap()
    }

    fn wall_ms(&self) -> u64 {
        self.clock.wall_ms()
    }
}

/// The previous owner keeps its entries until they are fetched. A hit reads the clock between the entry and the slot's
/// phase.
#[tokio::test(start_paused = true)]
async fn entry_read_before_its_slot_returned_is_not_served_afterwards() {
    let (resume, time) = mpsc::channel();
    let (has_suspended, time) = (Barrier::new(2), Some(time).into());
    let clock = Arc::new(SuspendingClock { clock: TokioClock::new(), has_suspended, time });
    let (names, open) = (names(4), |node: &Node| node.open_group("g", GroupConfig::default(), None));
    let (network, origin) = (FakeNetwork::with_claims(), FakeOrigin::new(1));
    let cluster = Cluster::with_clocks(&network, &names, origin, |_| members(&names), open, |_| clock.clone());
    let cluster = start_with_joiner(cluster).await;
    let pages = cluster.filter(0);
    pages.hold_pages();
    let key = steal_key(&cluster).await;
    let (group, asked) = (cluster.groups[0].clone(), key.clone());
    let get = thread::Builder::new().name("suspended".into()).spawn(move || group.get_now(asked.as_bytes())).unwrap();
    clock.has_suspended.wait();
    pages.release_pages().await;
    cluster.change_views(&[2], &cluster.nodes[0].view().members().clone());
    sleep(TIMEOUT).await;
    assert_eq!(text(&cluster.get(0, &key).await.unwrap()), "new");
    resume.send(clock.now()).unwrap();
    let answer = get.join().unwrap();
    assert!(answer.is_none(), "{answer:?}");
}
