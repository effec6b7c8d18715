//! Three nodes with `min_members = 2`. The simulator covers more cases, while these tests check the exact errors and
//! timings.

use std::future::ready;

use larder_core::ErrorKind;
use tokio::time::{Instant, sleep, timeout};

use crate::{mesh::Mesh, *};

const SECOND: Duration = Duration::from_secs(1);

/// Also returns a key of node 0, whose value is `old`. With a table, the group writes through.
async fn three_nodes(table: Option<&Arc<FakeTable>>) -> (Cluster, Mesh, String) {
    let (mut cluster, mut mesh) = (Cluster::without_origin(0), Mesh::new(2));
    for _ in 0..3 {
        mesh.add_node(&mut cluster, members(&names(3)), |node| match table {
            Some(table) => node.open_group_through("g", GroupConfig::default(), table.clone(), table.clone()),
            None => node.open_group("g", GroupConfig::default(), None),
        });
    }
    heal(&cluster, &mesh).await;
    let key = cluster.key_owned_by(0);
    cluster.put(0, &key, "old").await.unwrap();
    (cluster, mesh, key)
}

async fn heal(cluster: &Cluster, mesh: &Mesh) {
    mesh.connect(&[0, 1, 2]);
    cluster.set_views(&[0, 1, 2], &[0, 1, 2]);
    sleep(5 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn minority_refuses_although_its_view_is_whole_and_keeps_what_nobody_took() {
    let (cluster, mesh, key) = three_nodes(None).await;
    mesh.cut_off(0);
    sleep(2 * SECOND).await;
    assert_eq!(cluster.get(0, &key).await.unwrap_err().kind(), ErrorKind::NoAuthority);
    for key in [&key, &cluster.key_owned_by(1)] {
        for error in [cluster.get(0, key).await.unwrap_err(), cluster.put(0, key, "new").await.unwrap_err()] {
            assert!(error.kind() == ErrorKind::NoAuthority && error.message().contains("min_members = 2"), "{error}");
        }
    }
    let mut flush = cluster.groups[0].origin_turn();
    assert!(timeout(60 * SECOND, &mut flush).await.is_err());

    heal(&cluster, &mesh).await;
    timeout(SECOND, flush).await.unwrap();
    cluster.assert_read(0..3, &key, "old").await;
}

/// The member never sees its removal, and returns before its keys have been taken over.
#[tokio::test(start_paused = true)]
async fn readmitted_member_serves_nothing_before_it_has_the_invalidations_that_it_missed() {
    let (cluster, mesh, key) = three_nodes(None).await;
    mesh.cut_off(0);
    sleep(2 * SECOND).await;
    cluster.set_views(&[1, 2], &[1, 2]);
    cluster.groups[1].invalidate_all(TIMEOUT).await.unwrap();
    cluster.set_views(&[1, 2], &[0, 1, 2]);
    // Its peers can't connect to it yet, so they can't bring it their marks.
    for node in &cluster.nodes[1..] {
        mesh.networks[0].add(node.name().clone(), node.service(Protocol::Grpc));
    }
    wait_until(SECOND, || cluster.nodes[0].check_quorum().is_ok()).await;
    assert!(cluster.get(0, &key).await.unwrap().value.is_none());
}

#[tokio::test(start_paused = true)]
async fn requests_of_peers_wait_for_the_quorum_of_a_member_that_they_have_just_readmitted() {
    let (cluster, mesh, key) = three_nodes(None).await;
    cluster.set_views(&[1, 2], &[1, 2]);
    sleep(10 * SECOND).await;
    cluster.put(1, &key, "new").await.unwrap();
    // Its requests to vouch are late, until the last owner has stopped answering for the key.
    ["n1", "n2"].iter().for_each(|name| mesh.networks[0].hold(name));
    cluster.set_views(&[1, 2], &[0, 1, 2]);
    sleep(SECOND + SECOND / 10).await;
    let (get, put) = (cluster.spawn_get(1, &key), cluster.spawn_put(2, &format!("{{g:{key}}}"), "other"));
    sleep(SECOND / 10).await;
    ["n1", "n2"].iter().for_each(|name| mesh.networks[0].release(name));
    assert_eq!(text(&get.await.unwrap().unwrap()), "new");
    put.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn get_through_a_stand_in_waits_for_the_quorum_of_a_member_that_has_just_been_readmitted() {
    let (cluster, mesh, key) = three_nodes(Some(&Arc::default())).await;
    let requester = cluster.third_node(&key);
    mesh.cut_off(0);
    cluster.set_views(&[1, 2], &[1, 2]);
    sleep(10 * SECOND).await;
    mesh.connect(&[0, 1, 2]);
    ["n1", "n2"].iter().for_each(|name| mesh.networks[0].hold(name));
    mesh.networks[requester].remove("n0");
    cluster.set_views(&[1, 2], &[0, 1, 2]);
    sleep(SECOND + SECOND / 10).await;
    let get = cluster.spawn_get(requester, &key);
    sleep(SECOND / 2).await;
    ["n1", "n2"].iter().for_each(|name| mesh.networks[0].release(name));
    assert_eq!(text(&get.await.unwrap().unwrap()), "old");
}

#[tokio::test(start_paused = true)]
async fn new_node_does_not_give_up_after_one_round_that_a_silent_member_has_held_up() {
    let (mut cluster, mut mesh, _) = three_nodes(None).await;
    mesh.restart(&mut cluster, 0, members(&names(3)));
    mesh.connect(&[0, 1, 2]);
    ["n1", "n2"].iter().for_each(|name| mesh.networks[0].hold(name));
    sleep(SECOND + SECOND / 4).await;
    let get = cluster.spawn_get(0, &cluster.key_owned_by(1));
    sleep(SECOND / 4).await;
    ["n1", "n2"].iter().for_each(|name| mesh.networks[0].release(name));
    get.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn takeover_waits_until_the_previous_owner_has_lapsed() {
    let (cluster, mesh, key) = three_nodes(Some(&Arc::default())).await;
    let (start, successor) = (Instant::now(), cluster.stand_in(&key));
    mesh.cut_off(0);
    cluster.set_views(&[1, 2], &[1, 2]);
    assert_eq!(text(&cluster.get(successor, &key).await.unwrap()), "old");
    cluster.put(0, &key, "last").await.unwrap();

    // The hash tag puts this key into the same slot.
    cluster.put(successor, &format!("{{g:{key}}}"), "new").await.unwrap();
    assert!((2_500..4_000).contains(&start.elapsed().as_millis()), "{:?}", start.elapsed());
    assert_eq!(text(&cluster.get(successor, &key).await.unwrap()), "last");
}

#[tokio::test(start_paused = true)]
async fn replaced_node_forfeits_its_values_even_if_its_successor_has_died() {
    for restarts_claims in [false, true] {
        let (mut cluster, mesh, key) = three_nodes(None).await;
        let [_, successor, third] = cluster.roles(&key);
        mesh.cut_off(0);
        cluster.set_views(&[1, 2], &[1, 2]);
        cluster.put(successor, &key, "new").await.unwrap();
        if restarts_claims {
            cluster.claim_tasks[0].abort();
            cluster.resume_claims(0);
        }

        cluster.claim_tasks[successor].abort();
        mesh.cut_off(successor);
        mesh.connect(&[0, third]);
        cluster.set_views(&[0, third], &[0, third]);
        sleep(SECOND).await;
        assert_eq!(cluster.get(0, &key).await.unwrap().value, None, "{restarts_claims}");
    }
}

#[tokio::test(start_paused = true)]
async fn majoritys_values_survive_the_end_of_a_split() {
    let (cluster, mesh, key) = three_nodes(None).await;
    let keys = [cluster.key_owned_by(1), key, cluster.key_owned_by(2)];
    mesh.cut_off(0);
    cluster.set_views(&[1, 2], &[1, 2]);
    cluster.set_views(&[0], &[0]);
    for key in &keys {
        timeout(2 * SECOND, cluster.put(0, key, "lost")).await.unwrap().unwrap_err();
        cluster.put(1, key, "new").await.unwrap();
    }
    heal(&cluster, &mesh).await;
    for key in &keys {
        cluster.assert_read(0..3, key, "new").await;
    }
}

#[tokio::test(start_paused = true)]
async fn slot_is_not_taken_from_a_node_that_a_third_vouches_for() {
    let (cluster, mesh, key) = three_nodes(None).await;
    let [_, successor, third] = cluster.roles(&key);
    mesh.cut(0, successor);
    cluster.set_views(&[successor], &[1, 2]);
    cluster.set_views(&[0], &[0, third]);
    sleep(60 * SECOND).await;
    cluster.put(successor, &key, "lost").await.unwrap_err();
    cluster.put(third, &key, "new").await.unwrap();
    heal(&cluster, &mesh).await;
    cluster.assert_read(0..3, &key, "new").await;
}

#[tokio::test(start_paused = true)]
async fn requests_wait_out_a_short_lapse() {
    let (cluster, mesh, key) = three_nodes(None).await;
    mesh.cut_off(0);
    sleep(2 * SECOND).await;
    let (get, put) = (cluster.spawn_get(0, &key), cluster.spawn_put(0, &key, "old"));
    let group = cluster.groups[0].clone();
    let invalidation = tokio::spawn(async move { group.invalidate_tags(&[b"other"], TIMEOUT).await });
    sleep(SECOND / 10).await;
    heal(&cluster, &mesh).await;
    assert_eq!(text(&get.await.unwrap().unwrap()), "old");
    put.await.unwrap().unwrap();
    invalidation.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn second_process_with_a_name_waits_until_the_first_has_lapsed() {
    let (cluster, mesh, key) = three_nodes(None).await;
    let config = NodeConfig { incarnation: 9, ..node_config("n0", mesh.networks[0].for_new_node()) };
    let second = Node::with_min_members(config, members(&names(3)), 2).unwrap();
    let group = second.open_group("g", GroupConfig::default(), None).unwrap();
    tokio::spawn(second.clone().claim_slots());
    group.put(&key, "new".into(), None, Condition::Always, TIMEOUT).await.unwrap_err();
    cluster.claim_tasks[0].abort();
    group.put(&key, "new".into(), None, Condition::Always, TIMEOUT).await.unwrap();
}

/// Three nodes that log their consents, of which node 0 has the value `old` for `key`.
struct Logging {
    cluster: Cluster,
    mesh: Mesh,
    key: String,
    disks: [watch::Sender<Option<Vec<u8>>>; 3],
}

impl Logging {
    async fn start() -> Self {
        let (cluster, mesh, key) = three_nodes(None).await;
        let nodes = Self { cluster, mesh, key, disks: Default::default() };
        (0..3).for_each(|index| nodes.mount(index));
        sleep(SECOND).await;
        nodes
    }

    fn mount(&self, index: usize) {
        let disk = self.disks[index].clone();
        let stored = disk.borrow().clone();
        tokio::spawn(self.cluster.nodes[index].log_consents(stored.as_deref(), move |log| {
            disk.send_replace(log);
            ready(Ok(()))
        }));
    }

    fn kill(&self, index: usize) {
        self.cluster.claim_tasks[index].abort();
        self.mesh.cut_off(index);
    }

    /// Restarts the `restarted` nodes, and lets the `members` find each other.
    async fn restart(&mut self, restarted: &[usize], members: &[usize]) {
        let names: Vec<_> = members.iter().map(|index| format!("n{index}")).collect();
        for index in restarted {
            self.mesh.restart(&mut self.cluster, *index, crate::members(&names));
            self.mount(*index);
        }
        self.mesh.connect(members);
        self.cluster.set_views(members, members);
        sleep(5 * SECOND).await;
    }

    /// Drains a node, which then leaves the other `members`.
    async fn drain(&self, index: usize, members: [usize; 2]) {
        self.cluster.settle_with_states(&[(index, MemberState::Draining)]).await;
        self.cluster.nodes[index].handed_over().await;
        self.kill(index);
        self.cluster.set_views(&members, &members);
        sleep(5 * SECOND).await;
    }

    async fn value(&self) -> Option<Value> {
        self.cluster.get(0, &self.key).await.unwrap().value
    }
}

#[tokio::test(start_paused = true)]
async fn survivor_keeps_its_values_only_if_the_restarted_peer_has_its_log() {
    for (returning, has_log) in [(1, true), (2, true), (1, false)] {
        let mut nodes = Logging::start().await;
        nodes.drain(2, [0, 1]).await;
        nodes.kill(1);
        sleep(60 * SECOND).await;
        if !has_log {
            nodes.disks[returning].send_replace(None);
        }
        nodes.restart(&[returning], &[0, returning]).await;
        assert_eq!(nodes.value().await, has_log.then(|| "old".into()), "{returning}, {has_log}");
    }
}

/// The survivor has not heard how far the peer's log has got since the takeover.
#[tokio::test(start_paused = true)]
async fn survivor_keeps_the_keys_that_it_took_over_just_before_a_second_crash() {
    let mut nodes = Logging::start().await;
    nodes.key = nodes.cluster.key_owned_by(2);
    let [first, survivor, second] = nodes.cluster.roles(&nodes.key);
    nodes.kill(first);
    nodes.cluster.set_views(&[0, 1], &[0, 1]);
    nodes.cluster.put(survivor, &nodes.key, "kept").await.unwrap();
    nodes.kill(second);
    sleep(60 * SECOND).await;
    nodes.restart(&[second], &[0, 1]).await;
    assert_eq!(nodes.value().await, Some("kept".into()));
}

#[tokio::test(start_paused = true)]
async fn node_forfeits_what_two_restarted_peers_wrote_before_they_died_unseen() {
    for has_log in [true, false] {
        let mut nodes = Logging::start().await;
        nodes.mesh.cut_off(0);
        nodes.restart(&[1, 2], &[1, 2]).await;
        nodes.cluster.put(1, &nodes.key, "new").await.unwrap();
        nodes.kill(2);
        if !has_log {
            nodes.disks[1].send_replace(None);
        }
        // The first restart must not make the log forget.
        nodes.restart(&[1], &[1]).await;
        nodes.restart(&[1], &[0, 1]).await;
        assert_eq!(nodes.value().await, None, "{has_log}");
    }
}

#[tokio::test(start_paused = true)]
async fn log_of_a_node_that_left_before_the_survivor_started_is_proof_too() {
    let mut nodes = Logging::start().await;
    nodes.drain(2, [0, 1]).await;
    nodes.restart(&[0], &[0, 1]).await;
    nodes.cluster.put(0, &nodes.key, "kept").await.unwrap();
    sleep(SECOND).await;
    nodes.kill(1);
    sleep(5 * SECOND).await;
    nodes.restart(&[2], &[0, 2]).await;
    assert_eq!(nodes.value().await, Some("kept".into()));
}

#[tokio::test(start_paused = true)]
async fn log_of_a_replaced_node_is_no_proof() {
    let mut nodes = Logging::start().await;
    nodes.drain(2, [0, 1]).await;
    let view = members(&["n0".into(), "n1".into(), "n3".to_owned()]);
    nodes.mesh.add_node(&mut nodes.cluster, view, |node| node.open_group("g", GroupConfig::default(), None));
    nodes.restart(&[], &[0, 1, 3]).await;
    nodes.key = nodes.cluster.key_owned_by(0);
    nodes.cluster.put(0, &nodes.key, "old").await.unwrap();

    nodes.mesh.cut_off(0);
    nodes.restart(&[], &[1, 3]).await;
    nodes.cluster.put(1, &nodes.key, "new").await.unwrap();
    nodes.kill(1);
    nodes.kill(3);
    nodes.restart(&[2], &[0, 2]).await;
    let answer = nodes.cluster.get(0, &nodes.key).await.unwrap();
    assert_eq!(answer.value, None);
}

#[tokio::test(start_paused = true)]
async fn peer_that_ran_throughout_answers_for_one_that_restarted_without_a_log() {
    for restarted in [1, 2] {
        let (mut cluster, mut mesh, key) = three_nodes(None).await;
        mesh.cut_off(0);
        sleep(5 * SECOND).await;
        mesh.restart(&mut cluster, restarted, members(&names(3)));
        heal(&cluster, &mesh).await;
        cluster.assert_read(0..3, &key, "old").await;
    }
}

#[tokio::test(start_paused = true)]
async fn consent_on_a_read_only_disk_counts_only_if_the_previous_owner_is_gone() {
    for is_gone in [true, false] {
        let (cluster, mesh, key) = three_nodes(None).await;
        let writes = std::sync::atomic::AtomicU32::new(0);
        tokio::spawn(cluster.nodes[1].log_consents(None, move |_| {
            let is_first = writes.fetch_add(1, std::sync::atomic::Ordering::Relaxed) == 0;
            ready(if is_first { Ok(()) } else { Err(std::io::ErrorKind::ReadOnlyFilesystem.into()) })
        }));
        mesh.cut_off(0);
        if is_gone {
            (1..3).for_each(|index| mesh.networks[index].kill("n0"));
        }
        sleep(SECOND).await;
        cluster.set_views(&[1, 2], &[1, 2]);
        sleep(5 * SECOND).await;
        assert_eq!(cluster.put(2, &key, "new").await.is_ok(), is_gone);
        assert!(cluster.nodes[1].consent_log_failure().is_some());
    }
}
