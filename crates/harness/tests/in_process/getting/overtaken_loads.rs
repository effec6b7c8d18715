//! A write overtakes a load that is queued for the origin. The load must not return the old value with a greater
//! version than the write's (V3), nor the new value before it is certain (P2).

use larder_core::{ErrorKind, peer::Condition};
use tokio::{sync::oneshot::Sender, task::JoinHandle};

use crate::{
    replicated::{disks, start_static_nodes},
    *,
};

fn with_concurrency(origin_concurrency: usize) -> GroupConfig {
    GroupConfig { origin_concurrency, ..GroupConfig::default() }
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
    let behind = WriteBehindCluster::new(&FakeNetwork::default(), disks(1), &with_concurrency(1), &table);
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

#[tokio::test(start_paused = true)]
async fn batched_load_does_not_return_a_write_that_is_rolled_back() {
    let table = FakeTable::new();
    table.enable_batches(10);
    let behind = start_static_nodes(disks(2), &table).await;
    behind.cluster.groups[0].set_config(with_concurrency(1)).unwrap();
    let owned = (0..).map(|number| format!("k{number}")).filter(|key| behind.cluster.owner(key) == 0);
    let keys: Vec<String> = owned.take(3).collect();
    table.set(&keys[1], "old");
    table.pause_loads();
    let _other = behind.cluster.spawn_get(0, &keys[0]);
    table.wait_for_loads(1).await;
    let (reader, batch) = (behind.cluster.groups[0].clone(), keys[1..].to_vec());
    let get = tokio::spawn(async move { reader.get_many(&batch, TIMEOUT).await });
    run_ready_tasks().await;

    // The batch gets its turn while only the owner's journal has the write.
    behind.disks[1].hold_appends(true);
    let (put, ()) = tokio::join!(behind.put(0, &keys[1], "new"), async {
        behind.disks[1].wait_for_appends(1).await;
        table.allow_loads(10);
        run_ready_tasks().await;
        behind.disks[1].reject_appends(Some(Error::new(ErrorKind::Overloaded, "the journal is full")));
        behind.disks[1].hold_appends(false);
    });
    assert_eq!(put.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    assert_eq!(text(get.await.unwrap().unwrap()[0].as_ref().unwrap()), "old");
}

#[tokio::test(start_paused = true)]
async fn keys_of_a_batch_that_move_while_it_waits_are_fetched_concurrently() {
    let cluster = Cluster::of(2).loading().start().await;
    cluster.change_views(&[0], &listed(&[0]));
    let origin = FakeOrigin::new(100);
    let open = |node: &Node, concurrency| {
        node.open_group("batched", with_concurrency(concurrency), Some(Arc::new(origin.clone()))).unwrap()
    };
    let (group, _new_owner) = (open(&cluster.nodes[0], 1), open(&cluster.nodes[1], 100));
    origin.close_gate();
    let keys: Vec<String> = (0..100).map(|number| format!("k{number}")).collect();
    let script = async {
        origin.wait_for_requests(1).await;
        run_ready_tasks().await;
        cluster.change_views(&[0], &listed(&[0, 1]));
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
async fn with_get_reading_a_record() -> (WriteBehindCluster, String, JoinHandle<Result<Answer, Error>>, Sender<()>) {
    let behind = start_static_nodes(disks(2), &FakeTable::new()).await;
    let key = behind.cluster.key_owned_by(0);
    behind.delete(0, &key).await.unwrap();
    let (read, get) = (behind.disks[0].hold_next_read(), behind.cluster.spawn_get(0, &key));
    run_ready_tasks().await;
    assert!(!get.is_finished());
    (behind, key, get, read)
}

#[tokio::test(start_paused = true)]
async fn load_does_not_return_the_record_of_a_write_that_is_rolled_back() {
    let (behind, key, get, read) = with_get_reading_a_record().await;
    let appends = behind.disks[1].appends();
    behind.disks[1].hold_appends(true);
    let (put, ()) = tokio::join!(behind.put(0, &key, "new"), async {
        behind.disks[1].wait_for_appends(appends + 1).await;
        drop(read);
        run_ready_tasks().await;
        behind.disks[1].reject_appends(Some(Error::new(ErrorKind::Overloaded, "the journal is full")));
        behind.disks[1].hold_appends(false);
    });
    assert_eq!(put.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    assert_eq!(get.await.unwrap().unwrap().value, None);
}

/// Otherwise a stream of writes could make a get start over until it fails.
#[tokio::test(start_paused = true)]
async fn overtaken_load_returns_a_record_from_before_its_start() {
    let (behind, key, get, read) = with_get_reading_a_record().await;
    behind.cluster.groups[0].invalidate(&key, TIMEOUT).await.unwrap();
    let _second_read = behind.disks[0].hold_next_read();
    drop(read);
    assert_eq!(get.await.unwrap().unwrap().value, None);
}
