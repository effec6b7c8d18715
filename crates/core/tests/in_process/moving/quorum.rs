//! Three nodes with `min_members = 2`. The simulator searches further; these tests fix the errors and the times.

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
    cluster.assert_first_three_read(&key, "old").await;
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
        cluster.assert_first_three_read(key, "new").await;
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
    cluster.assert_first_three_read(&key, "new").await;
}

#[tokio::test(start_paused = true)]
async fn requests_wait_out_a_short_lapse() {
    let (cluster, mesh, key) = three_nodes(None).await;
    mesh.cut_off(0);
    sleep(2 * SECOND).await;
    let (get, put) = (cluster.spawn_get(0, &key), cluster.spawn_put(0, &key, "old"));
    sleep(SECOND / 10).await;
    heal(&cluster, &mesh).await;
    assert_eq!(text(&get.await.unwrap().unwrap()), "old");
    put.await.unwrap().unwrap();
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
