//! Three nodes with `min_members = 2`. The simulator searches further; these tests fix the errors and the times.

use larder_core::ErrorKind;
use tokio::time::{Instant, sleep, timeout};

use crate::*;

const SECOND: Duration = Duration::from_secs(1);

/// A cluster in which each node has a network of its own, so that single links can be cut.
struct Mesh(Cluster, [FakeNetwork; 3]);

impl Mesh {
    /// Returns the mesh and a key of node 0, whose value is `old`. With a table, the group writes through.
    async fn new(table: Option<&Arc<FakeTable>>) -> (Self, String) {
        let (mut cluster, networks) = (Cluster::without_origin(0), [(); 3].map(|()| FakeNetwork::with_claims()));
        for ((name, network), incarnation) in names(3).into_iter().zip(&networks).zip(1..) {
            let config = NodeConfig { incarnation, ..node_config(name, network.clone()) };
            let node = Node::with_min_members(config, members(&names(3)), 2).unwrap();
            let group = match table {
                Some(table) => node.open_group_through("g", GroupConfig::default(), table.clone(), table.clone()),
                None => node.open_group("g", GroupConfig::default(), None),
            };
            cluster.groups.push(group.unwrap());
            cluster.nodes.push(node);
        }
        cluster.start_claims();
        let (key, mesh) = (cluster.key_owned_by(0), Self(cluster, networks));
        mesh.heal().await;
        mesh.0.put(0, &key, "old").await.unwrap();
        (mesh, key)
    }

    fn cut_node_0_from(&self, others: &[usize]) {
        for other in others {
            self.1[0].remove(self.0.nodes[*other].name());
            self.1[*other].remove("n0");
        }
    }

    async fn heal(&self) {
        for network in &self.1 {
            self.0.nodes.iter().for_each(|node| network.add(node.name().clone(), node.service(Protocol::Grpc)));
        }
        self.0.set_views(&[0, 1, 2], &[0, 1, 2]);
        sleep(5 * SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn minority_refuses_although_its_view_is_whole_and_keeps_what_nobody_took() {
    let (mesh, key) = Mesh::new(None).await;
    mesh.cut_node_0_from(&[1, 2]);
    sleep(2 * SECOND).await;
    assert_eq!(mesh.0.get(0, &key).await.unwrap_err().kind(), ErrorKind::NoAuthority);
    for key in [&key, &mesh.0.key_owned_by(1)] {
        for error in [mesh.0.get(0, key).await.unwrap_err(), mesh.0.put(0, key, "new").await.unwrap_err()] {
            assert!(error.kind() == ErrorKind::NoAuthority && error.message().contains("min_members = 2"), "{error}");
        }
    }
    let mut flush = mesh.0.groups[0].origin_turn();
    assert!(timeout(60 * SECOND, &mut flush).await.is_err());

    mesh.heal().await;
    timeout(SECOND, flush).await.unwrap();
    mesh.0.assert_first_three_read(&key, "old").await;
}

#[tokio::test(start_paused = true)]
async fn takeover_waits_until_the_previous_owner_has_lapsed() {
    let (mesh, key) = Mesh::new(Some(&Arc::default())).await;
    let (start, successor) = (Instant::now(), mesh.0.stand_in(&key));
    mesh.cut_node_0_from(&[1, 2]);
    mesh.0.set_views(&[1, 2], &[1, 2]);
    assert_eq!(text(&mesh.0.get(successor, &key).await.unwrap()), "old");
    mesh.0.put(0, &key, "last").await.unwrap();

    // The hash tag puts this key into the same slot.
    mesh.0.put(successor, &format!("{{g:{key}}}"), "new").await.unwrap();
    assert!((2_500..4_000).contains(&start.elapsed().as_millis()), "{:?}", start.elapsed());
    assert_eq!(text(&mesh.0.get(successor, &key).await.unwrap()), "last");
}

#[tokio::test(start_paused = true)]
async fn replaced_node_forfeits_its_values_even_if_its_successor_has_died() {
    let (mesh, key) = Mesh::new(None).await;
    let [_, successor, third] = mesh.0.roles(&key);
    mesh.cut_node_0_from(&[1, 2]);
    mesh.0.set_views(&[1, 2], &[1, 2]);
    mesh.0.put(successor, &key, "new").await.unwrap();

    mesh.0.claim_tasks[successor].abort();
    mesh.1[third].remove(mesh.0.nodes[successor].name());
    for (from, to) in [(0, third), (third, 0)] {
        mesh.1[from].add(mesh.0.nodes[to].name().clone(), mesh.0.nodes[to].service(Protocol::Grpc));
    }
    mesh.0.set_views(&[0, third], &[0, third]);
    sleep(SECOND).await;
    assert_eq!(mesh.0.get(0, &key).await.unwrap().value, None);
}

#[tokio::test(start_paused = true)]
async fn majoritys_values_survive_the_end_of_a_split() {
    let (mesh, key) = Mesh::new(None).await;
    let keys = [mesh.0.key_owned_by(1), key, mesh.0.key_owned_by(2)];
    mesh.cut_node_0_from(&[1, 2]);
    mesh.0.set_views(&[1, 2], &[1, 2]);
    mesh.0.set_views(&[0], &[0]);
    for key in &keys {
        timeout(2 * SECOND, mesh.0.put(0, key, "lost")).await.unwrap().unwrap_err();
        mesh.0.put(1, key, "new").await.unwrap();
    }
    mesh.heal().await;
    for key in &keys {
        mesh.0.assert_first_three_read(key, "new").await;
    }
}

#[tokio::test(start_paused = true)]
async fn slot_is_not_taken_from_a_node_that_a_third_vouches_for() {
    let (mesh, key) = Mesh::new(None).await;
    let [_, successor, third] = mesh.0.roles(&key);
    mesh.cut_node_0_from(&[successor]);
    mesh.0.set_views(&[successor], &[1, 2]);
    mesh.0.set_views(&[0], &[0, third]);
    sleep(60 * SECOND).await;
    mesh.0.put(successor, &key, "lost").await.unwrap_err();
    mesh.0.put(third, &key, "new").await.unwrap();
    mesh.heal().await;
    mesh.0.assert_first_three_read(&key, "new").await;
}

#[tokio::test(start_paused = true)]
async fn requests_wait_out_a_short_lapse() {
    let (mesh, key) = Mesh::new(None).await;
    mesh.cut_node_0_from(&[1, 2]);
    sleep(2 * SECOND).await;
    let (get, put) = (mesh.0.spawn_get(0, &key), mesh.0.spawn_put(0, &key, "old"));
    sleep(SECOND / 10).await;
    mesh.heal().await;
    assert_eq!(text(&get.await.unwrap().unwrap()), "old");
    put.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn second_process_with_a_name_waits_until_the_first_has_lapsed() {
    let (mesh, key) = Mesh::new(None).await;
    let config = NodeConfig { incarnation: 9, ..node_config("n0", mesh.1[0].for_new_node()) };
    let second = Node::with_min_members(config, members(&names(3)), 2).unwrap();
    let group = second.open_group("g", GroupConfig::default(), None).unwrap();
    tokio::spawn(second.clone().claim_slots());
    group.put(&key, "new".into(), None, Condition::Always, TIMEOUT).await.unwrap_err();
    mesh.0.claim_tasks[0].abort();
    group.put(&key, "new".into(), None, Condition::Always, TIMEOUT).await.unwrap();
}
