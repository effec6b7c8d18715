//! A write overtakes a load that is queued for the origin. The load must not return the old value with a greater
//! version than the write's (V3), nor the new value before it is certain (P2).

use tokio::sync::oneshot::Sender;

use crate::*;

fn with_concurrency(origin_concurrency: usize) -> GroupConfig {
    GroupConfig { origin_concurrency, ..GroupConfig::default() }
}

#[tokio::test(start_paused = true)]
async fn neither_single_nor_batched_load_outranks_a_write_through() {
    for keys in [&["k"][..], &["k", "l", "m"]] {
        let (origin, table) = (FakeOrigin::new(10), FakeTable::new());
        let loader = Arc::new(origin.clone());
        let store = Arc::new(table.clone());
        let open = move |node: &Node| node.open_group_through("g", with_concurrency(2), loader.clone(), store.clone());
        let cluster = Cluster::of(1).groups(open).start().await;
        origin.close_gate();
        table.pause_writes();
        let _others = ["a", "b"].map(|key| cluster.spawn_get(0, key));
        origin.wait_for_requests(2).await;
        let reader = cluster.groups[0].clone();
        let get = tokio::spawn(async move { reader.get_many(keys, TIMEOUT).await });
        run_ready_tasks().await;
        let put = cluster.spawn_put(0, "k", "new");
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
    let cluster = Cluster::of(1).write_behind().config(&with_concurrency(1)).start().await;
    let table = &cluster.table;
    table.set("k", "old");
    table.pause_loads();
    let _other = cluster.spawn_get(0, "a");
    table.wait_for_loads(1).await;
    let get = cluster.spawn_get(0, "k");
    run_ready_tasks().await;
    let written = cluster.put(0, "k", "new").await.unwrap();
    // Only the record is left to show the write.
    cluster.groups[0].invalidate("k", TIMEOUT).await.unwrap();

    table.allow_loads(2);
    let answer = get.await.unwrap().unwrap();
    assert_eq!((text(&answer), answer.version), ("new", written));
}

/// Puts a value whose replica node 1 rejects, and calls `meanwhile` while only the owner's journal has it.
async fn roll_back_put(cluster: &Cluster, key: &str, meanwhile: impl FnOnce()) {
    let disk = &cluster.disks[1];
    let appends = disk.appends();
    disk.hold_appends(true);
    let put = cluster.spawn_put(0, key, "new");
    disk.wait_for_appends(appends + 1).await;
    meanwhile();
    run_ready_tasks().await;
    disk.reject_appends(Some(Error::new(ErrorKind::Overloaded, "the journal is full")));
    disk.hold_appends(false);
    assert_eq!(put.await.unwrap().unwrap_err().kind(), ErrorKind::OwnerUnreachable);
}

#[tokio::test(start_paused = true)]
async fn batched_load_does_not_return_a_write_that_is_rolled_back() {
    let table = FakeTable::new();
    table.enable_batches(10);
    let cluster = Cluster::of(2).write_behind().table(&table).config(&with_concurrency(1)).start().await;
    let keys = cluster.keys_owned_by(0, 3);
    table.set(&keys[1], "old");
    table.pause_loads();
    let _other = cluster.spawn_get(0, &keys[0]);
    table.wait_for_loads(1).await;
    let (reader, batch) = (cluster.groups[0].clone(), keys[1..].to_vec());
    let get = tokio::spawn(async move { reader.get_many(&batch, TIMEOUT).await });
    run_ready_tasks().await;
    roll_back_put(&cluster, &keys[1], || table.allow_loads(10)).await;
    assert_eq!(text(get.await.unwrap().unwrap()[0].as_ref().unwrap()), "old");
}

#[tokio::test(start_paused = true)]
async fn keys_of_a_batch_that_move_while_it_waits_are_fetched_concurrently() {
    let cluster = Cluster::of(2).joining(1).start().await;
    let origin = FakeOrigin::new(100);
    let open = |node: &Node, concurrency| {
        node.open_group("batched", with_concurrency(concurrency), Some(Arc::new(origin.clone()))).unwrap()
    };
    let (group, _new_owner) = (open(&cluster.nodes[0], 1), open(&cluster.nodes[1], 100));
    origin.close_gate();
    let keys = numbered_keys(100);
    let script = async {
        origin.wait_for_requests(1).await;
        run_ready_tasks().await;
        cluster.settle_with_states(&[]).await;
        // Lets the first get end, and then the batch with the keys that have stayed.
        origin.let_through(2);
        origin.wait_for_requests(3).await;
        run_ready_tasks().await;
        let asked = origin.requests();
        origin.let_through(asked);
    };
    let get_many = async {
        origin.wait_for_requests(1).await;
        group.get_many(&keys, TIMEOUT).await
    };
    let (_, answers, ()) = tokio::join!(group.get("first", TIMEOUT), get_many, script);
    assert!(answers.unwrap().iter().all(Result::is_ok));
}

/// Starts two nodes and a get at the first, which is about to read its key's record of a deletion.
async fn with_get_reading_a_record() -> (Cluster, String, GetTask, Sender<()>) {
    let cluster = Cluster::of(2).write_behind().start().await;
    let key = cluster.key_owned_by(0);
    cluster.delete(0, &key).await.unwrap();
    let (read, get) = (cluster.disks[0].hold_next_read(), cluster.spawn_get(0, &key));
    run_ready_tasks().await;
    assert!(!get.is_finished());
    (cluster, key, get, read)
}

#[tokio::test(start_paused = true)]
async fn load_does_not_return_the_record_of_a_write_that_is_rolled_back() {
    let (cluster, key, get, read) = with_get_reading_a_record().await;
    roll_back_put(&cluster, &key, || drop(read)).await;
    assert_eq!(get.await.unwrap().unwrap().value, None);
}

/// Otherwise a stream of writes could make a get start over until it fails.
#[tokio::test(start_paused = true)]
async fn overtaken_load_returns_a_record_from_before_its_start() {
    let (cluster, key, get, read) = with_get_reading_a_record().await;
    cluster.groups[0].invalidate(&key, TIMEOUT).await.unwrap();
    let _second_read = cluster.disks[0].hold_next_read();
    drop(read);
    assert_eq!(get.await.unwrap().unwrap().value, None);
}
