//! Other nodes may take over the slots of a paused node. On resuming, it must reconcile with them before it serves
//! again (A1, W5). A quorum replaces these rules with Q1 and Q3.

use std::{
    sync::{Barrier, mpsc},
    thread,
};

use larder_core::Moment;

use super::*;

/// The index of the node that gets paused.
const PAUSED_NODE: usize = 0;

/// Long enough for the other nodes to take over.
const PAUSE: Duration = Duration::from_secs(3);

/// More scheduler yields than a resumed node needs to learn that it was removed and which of its slots have moved.
const RESUME_STEPS_MAX: usize = 6;

/// Pauses the node and lets the other nodes take over its slots.
async fn pause_node(cluster: &Cluster) {
    cluster.pause(PAUSED_NODE);
    cluster.unlist(PAUSED_NODE);
    sleep(PAUSE).await;
}

/// Adds the paused node back to the other nodes' views and resumes it.
fn resume_node(cluster: &Cluster) {
    cluster.set_views(&[1, 2], &[0, 1, 2]);
    cluster.resume(PAUSED_NODE);
}

#[tokio::test(start_paused = true)]
async fn resumed_node_returns_writes_made_during_its_pause() {
    for nodes in with_and_without_quorum(3) {
        let (cluster, key) = start_with_old_value(nodes).await;
        pause_node(&cluster).await;
        cluster.put(1, &key, "new").await.unwrap();
        resume_node(&cluster);
        cluster.assert_read(0..3, &key, "new").await;
    }
}

/// The node stays in its own member list, as it would with static membership.
#[tokio::test(start_paused = true)]
async fn resumed_node_that_was_removed_forwards_requests_to_the_members() {
    let (cluster, key) = start_with_old_value(Cluster::of(3).without_quorum()).await;
    pause_node(&cluster).await;
    cluster.put(1, &key, "new").await.unwrap();
    cluster.resume(PAUSED_NODE);
    for _ in 0..3 {
        let result = timeout(2 * PAUSE, cluster.get(PAUSED_NODE, &key)).await.expect("it does not wait for ever");
        assert_eq!(text(&result.unwrap()), "new");
        sleep(PAUSE).await;
    }
}

/// The resumed node reconciles with its peers before it learns that a member has left.
#[tokio::test(start_paused = true)]
async fn resumed_node_sees_writes_to_the_slots_of_a_departed_member() {
    // Five nodes keep a majority without these two.
    for nodes in [Cluster::of(5), Cluster::of(4).without_quorum()] {
        let cluster = nodes.start().await;
        let keys = keys_of(&cluster, 3, 200);
        let others = Vec::from_iter(1..cluster.nodes.len());
        let remaining = without(&cluster.members_with(&[]), 3);
        pause_node(&cluster).await;
        cluster.change_views(&others, &without(&remaining, PAUSED_NODE));
        sleep(PAUSE).await;
        cluster.nodes[3].handed_over().await;
        cluster.power_off(3);
        put_all(&cluster, 1, &keys, "v").await;
        cluster.change_views(&others, &remaining);
        cluster.resume(PAUSED_NODE);
        sleep(PAUSE).await;
        cluster.change_views(&[PAUSED_NODE], &remaining);
        assert!(keys.iter().any(|key| cluster.owner(key) == PAUSED_NODE), "some keys moved to the resumed node");
        assert_all(&cluster, 0..3, &keys, "v").await;
    }
}

/// Returns a cluster and a key that the paused node has cached as "old". All other nodes have just removed that node.
async fn cluster_that_removes_the_paused_node() -> (Cluster, String) {
    let (cluster, key) = start_with_old_value(Cluster::of(4).joining(3).without_quorum()).await;
    cluster.pause(PAUSED_NODE);
    sleep(PAUSE).await;
    cluster.unlist(PAUSED_NODE);
    (cluster, key)
}

/// Reads `key` on the resumed node, while the two nodes that took its slots reply only after more than one timeout.
async fn get_before_the_successors_reply(cluster: &Cluster, key: &str) -> String {
    let release = async {
        sleep(Duration::from_millis(1200)).await;
        cluster.connect(&[0, 1, 2, 3]);
    };
    text(&tokio::join!(cluster.get(PAUSED_NODE, key), release).0.unwrap()).to_owned()
}

/// The node resumes before its successors have taken over, so their first reports are empty.
#[tokio::test(start_paused = true)]
async fn readmitted_node_waits_for_the_reports_of_slow_successors() {
    let (cluster, key) = cluster_that_removes_the_paused_node().await;
    cluster.resume_tasks(PAUSED_NODE);
    cluster.put(1, &key, "new").await.unwrap();
    (1..3).for_each(|index| cluster.hold(index));
    cluster.set_states(&[(3, MemberState::Joining)]);
    assert_eq!(get_before_the_successors_reply(&cluster, &key).await, "new");
}

#[tokio::test(start_paused = true)]
async fn second_pause_during_the_membership_check_starts_it_again() {
    let (cluster, key) = cluster_that_removes_the_paused_node().await;
    cluster.put(1, &key, "new").await.unwrap();
    (1..4).for_each(|index| cluster.hold(index));
    cluster.resume_tasks(PAUSED_NODE);
    sleep(Duration::from_millis(100)).await;
    advance(PAUSE).await;
    assert_eq!(get_before_the_successors_reply(&cluster, &key).await, "new");
}

/// The node must stop waiting for the slowest peer before the other peers' replies expire.
#[tokio::test(start_paused = true)]
async fn resumed_node_serves_even_if_one_peer_does_not_reply() {
    for nodes in with_and_without_quorum(3) {
        let (cluster, key) = start_with_old_value(nodes).await;
        cluster.pause(PAUSED_NODE);
        sleep(PAUSE).await;
        cluster.hold(2);
        cluster.resume(PAUSED_NODE);
        assert_eq!(text(&cluster.get(PAUSED_NODE, &key).await.unwrap()), "old");
    }
}

/// The get that triggers reconciliation may be cancelled at any step.
#[tokio::test(start_paused = true)]
async fn resumed_node_reclaims_its_slots_even_if_the_first_get_is_cancelled() {
    for nodes in with_and_without_quorum(3) {
        let (cluster, key) = start_with_old_value(nodes).await;
        for steps in 0..RESUME_STEPS_MAX {
            pause_node(&cluster).await;
            let value = steps.to_string();
            cluster.put(1, &key, &value).await.unwrap();
            resume_node(&cluster);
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
}

/// The write succeeded, so the value that other nodes loaded during the pause is stale.
#[tokio::test(start_paused = true)]
async fn write_spanning_a_pause_is_not_hidden_by_values_cached_meanwhile() {
    for nodes in with_and_without_quorum(3) {
        let cluster = nodes.write_through().start().await;
        let key = cluster.key_owned_by(PAUSED_NODE);
        cluster.table.set(&key, "old");
        cluster.table.pause_writes();
        let write = cluster.spawn_put(PAUSED_NODE, &key, "new");
        cluster.table.wait_for_writes(1).await;
        pause_node(&cluster).await;
        cluster.assert_read(1..3, &key, "old").await;
        resume_node(&cluster);
        cluster.table.allow_writes(1);
        write.await.unwrap().unwrap();
        cluster.assert_read(0..3, &key, "new").await;
    }
}

/// Other nodes may have written the key during the pause, and the condition must see their write.
#[tokio::test(start_paused = true)]
async fn write_condition_is_re_evaluated_after_a_pause() {
    for nodes in with_and_without_quorum(3) {
        let cluster = nodes.write_through().start().await;
        let key = cluster.key_owned_by(PAUSED_NODE);
        cluster.table.pause_loads();
        let early = cluster.spawn_put_if(PAUSED_NODE, &key, "early", Condition::IfAbsent, 4 * TIMEOUT);
        cluster.table.wait_for_loads(1).await;
        pause_node(&cluster).await;
        cluster.put(1, &key, "late").await.unwrap();
        // Complete the load at the moment the node resumes.
        cluster.table.allow_loads(1_000);
        resume_node(&cluster);
        assert_eq!(early.await.unwrap().unwrap_err().kind(), ErrorKind::VersionMismatch);
        cluster.assert_read(0..3, &key, "late").await;
    }
}

/// A get that arrives before the node has noticed the pause must not receive a value read before the pause.
#[tokio::test(start_paused = true)]
async fn get_joining_a_load_that_spans_a_pause_sees_newer_writes() {
    for nodes in with_and_without_quorum(3) {
        let cluster = nodes.write_through().start().await;
        let key = cluster.key_owned_by(PAUSED_NODE);
        cluster.table.set(&key, "old");
        cluster.table.pause_loads();
        let early = cluster.spawn_get(PAUSED_NODE, &key);
        cluster.table.wait_for_loads(1).await;
        pause_node(&cluster).await;
        cluster.put(1, &key, "new").await.unwrap();
        cluster.set_views(&[1, 2], &[0, 1, 2]);
        let late = cluster.spawn_get(PAUSED_NODE, &key);
        run_ready_tasks().await;
        resume_node(&cluster);
        // The waiters may have to start new loads.
        cluster.table.allow_loads(9);
        assert_eq!(text(&late.await.unwrap().unwrap()), "new");
        timeout(TIMEOUT, early).await.unwrap().unwrap().unwrap();
        cluster.assert_read(0..3, &key, "new").await;
    }
}

/// An owner whose view never changed has no reason to start reconciliation itself.
#[tokio::test(start_paused = true)]
async fn node_that_took_over_slots_notifies_the_unaware_owner() {
    let cluster = Cluster::of(3).without_quorum().start().await;
    let key = cluster.key_on(0, 2);
    cluster.hold(0);
    cluster.set_views(&[2], &[1, 2]);
    sleep(PAUSE).await;
    cluster.put(2, &key, "new").await.unwrap();
    cluster.set_views(&[2], &[0, 1, 2]);
    cluster.release(0);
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
    for nodes in with_and_without_quorum(3) {
        let (resume, time) = mpsc::channel();
        let clock = Arc::new(SuspendingClock {
            clock: TokioClock::new(),
            has_suspended: Barrier::new(2),
            time: Some(time).into(),
        });
        let cluster = nodes.clock(clock.clone()).start().await;
        cluster.filter(0).hold_pages();
        let key = steal_key(&cluster).await;
        let group = cluster.groups[0].clone();
        let asked = key.clone();
        let get =
            thread::Builder::new().name("suspended".into()).spawn(move || group.get_now(asked.as_bytes())).unwrap();
        clock.has_suspended.wait();
        cluster.filter(0).release_pages().await;
        cluster.set_views(&[2], &[0, 1, 2]);
        sleep(TIMEOUT).await;
        assert_eq!(text(&cluster.get(0, &key).await.unwrap()), "new");
        resume.send(clock.now()).unwrap();
        let answer = get.join().unwrap();
        assert!(answer.is_none(), "{answer:?}");
    }
}
