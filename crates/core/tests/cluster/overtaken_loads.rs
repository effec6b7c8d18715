//! A write overtakes a load that waits for room at the origin. The load must not return the old value with a greater
//! version than the write's (V3).

use larder_core::{peer::Condition, testing::fake_records::FakeRecords};

use super::{behind::WriteBehindCluster, *};

fn with_concurrency(origin_concurrency: usize) -> GroupConfig {
    GroupConfig { origin_concurrency, hot_lease: Duration::ZERO, ..GroupConfig::default() }
}

#[tokio::test(start_paused = true)]
async fn neither_single_nor_batched_load_outranks_a_write_through() {
    for keys in [&["k"][..], &["k", "l", "m"]] {
        let (origin, table) = (FakeOrigin::new(10), FakeTable::new());
        let cluster = Cluster::with_groups(&FakeNetwork::default(), 1, origin.clone(), |node| {
            node.open_group_through("g", with_concurrency(2), Arc::new(origin.clone()), Arc::new(table.clone()))
        });
        origin.close_gate();
        table.pause_writes();
        let _others = ["a", "b"].map(|key| cluster.spawn_get(0, key));
        origin.wait_for_requests(2).await;
        let (reader, writer) = (cluster.groups[0].clone(), cluster.groups[0].clone());
        let get = tokio::spawn(async move { reader.get_many(keys, TIMEOUT).await });
        run_ready_tasks().await;
        let put = tokio::spawn(async move { writer.put("k", "new".into(), None, Condition::Always, TIMEOUT).await });
        run_ready_tasks().await;

        // Both get their turn, but the origin is slow to apply the write.
        origin.let_through(2);
        table.wait_for_writes(1).await;
        run_ready_tasks().await;
        table.allow_writes(1);
        let written = put.await.unwrap().unwrap();
        origin.let_through(1);
        let answers: Vec<_> = get.await.unwrap().unwrap().into_iter().map(Result::unwrap).collect();
        assert_eq!((text(&answers[0]), answers[0].version), ("new", written), "{keys:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn load_does_not_outrank_an_unflushed_write() {
    let table = FakeTable::new();
    let disks = vec![FakeRecords::new()];
    let behind = WriteBehindCluster::new(&FakeNetwork::default(), disks, &with_concurrency(1), &table);
    table.set("k", "old");
    table.pause_loads();
    let _other = behind.cluster.spawn_get(0, "a");
    table.wait_for_loads(1).await;
    let get = behind.cluster.spawn_get(0, "k");
    run_ready_tasks().await;
    let written = behind.put(0, "k", "new").await.unwrap();
    // Only the record is left to show the write.
    behind.cluster.groups[0].invalidate("k", TIMEOUT).await.unwrap();

    table.allow_loads(2);
    let answer = get.await.unwrap().unwrap();
    assert_eq!((text(&answer), answer.version), ("new", Some(written)));
}
