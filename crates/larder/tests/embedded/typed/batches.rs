//! Refreshes and reloads share the calls of a batch loader.

use std::{collections::HashMap, sync::OnceLock};

use larder::setup::GroupConfig;

use super::*;

const TTL: Duration = Duration::from_secs(60);
const LOAD_TIME: Duration = Duration::from_millis(5);

type Configure = fn(&mut GroupConfig);

async fn load_rows(queries: Calls, keys: Vec<u32>) -> Result<HashMap<u32, u32>, Error> {
    queries.make(LOAD_TIME).await;
    Ok(keys.into_iter().map(|key| (key, key)).collect())
}

fn open_rows(node: &Node, queries: &Calls, configure: Configure) -> GroupOf<u32, u32> {
    node.typed_group("rows").ttl(TTL).configure(configure).load_many_with(queries.clone(), load_rows).open().unwrap()
}

#[tokio::test(start_paused = true)]
async fn refreshes_of_many_values_cost_each_owner_one_query() {
    let cases: [(Duration, Configure); 2] =
        [(TTL, |config| config.stale_while_revalidate = TTL), (TTL * 3 / 4, |config| config.refresh_ahead = 0.5)];
    for (pause, configure) in cases {
        let (nodes, queries): ([Node; 2], _) = (start().await, Calls::default());
        let [rows, _other] = nodes.each_ref().map(|node| open_rows(node, &queries, configure));
        sleep(TTL).await;
        rows.get_many(0..500).await;
        sleep(pause).await;
        let before = queries.total();
        for _ in 0..2 {
            let start = Instant::now();
            assert!(rows.get_many(0..500).await.into_iter().all(|(key, row)| row.unwrap() == Some(key)));
            assert!(start.elapsed() < LOAD_TIME);
            sleep(SECOND).await;
        }
        assert_eq!(queries.total() - before, 2);
    }
}

#[tokio::test(start_paused = true)]
async fn values_are_refreshed_even_if_their_loader_gets_another_key_of_its_group() {
    const PARENT: u32 = 99;
    let ([node], cell, loads) = (start().await, Arc::new(OnceLock::<GroupOf<u32, usize>>::new()), Calls::default());
    let builder = node.typed_group("rows").ttl(TTL).stale_while_revalidate(TTL);
    let builder = builder.load_many_with((cell.clone(), loads), async |(cell, loads), keys: Vec<u32>| {
        if keys != [PARENT] {
            cell.get().unwrap().get(PARENT).await?;
        }
        loads.make(LOAD_TIME).await;
        Ok::<HashMap<u32, usize>, Error>(keys.into_iter().map(|key| (key, loads.total())).collect())
    });
    let rows = cell.get_or_init(|| builder.open().unwrap());
    let read = async || Vec::from_iter(rows.get_many(0..5).await.into_iter().map(|(_, row)| row.unwrap().unwrap()));
    let first = read().await;
    sleep(TTL).await;
    rows.invalidate(PARENT).await.unwrap();
    assert_eq!(read().await, first);
    sleep(SECOND).await;
    assert!(read().await.iter().zip(&first).all(|(new, old)| new > old));
}

#[tokio::test(start_paused = true)]
async fn new_schema_version_replaces_values_in_batches() {
    let (cluster, queries) = (TestCluster::new(), Calls::default());
    let [old_node] = cluster.start_nodes().await.unwrap();
    let old_rows = open_rows(&old_node, &queries, |_| {});
    old_rows.get_many(0..500).await;
    let [new_node] = cluster.start_nodes().await.unwrap();
    let builder = new_node.typed_group::<u32, u32>("rows").schema_version(1);
    let rows = builder.load_many_with(queries.clone(), load_rows).open().unwrap();
    sleep(5 * SECOND).await;
    let before = queries.total();
    assert!(rows.get_many(0..500).await.into_iter().all(|(key, row)| row.unwrap() == Some(key)));
    // The node reloads its own keys, and loads substitutes for the others. The first key of each kind may go ahead.
    assert!((2..=4).contains(&(queries.total() - before)), "{}", queries.total() - before);
}

#[tokio::test(start_paused = true)]
async fn separate_gets_share_no_batch_if_their_loader_may_need_one_of_them() {
    /// A key from here on is a child, whose loader reaches its parent through a second group.
    const CHILDREN: u32 = 100;
    let open = |node: &Node, schema_version| {
        let cell = Arc::new(OnceLock::<GroupOf<u32, u32>>::new());
        let parents = node.typed_group::<u32, u32>(&format!("parents{schema_version}"));
        let parents = parents.load_with(cell.clone(), async |cell, key| cell.get().unwrap().get(key - CHILDREN).await);
        let builder = node.typed_group("rows").schema_version(schema_version);
        let builder = builder.load_many_with(parents.open().unwrap(), async |parents, keys: Vec<u32>| {
            for child in keys.iter().filter(|key| **key >= CHILDREN) {
                parents.get(*child).await?;
            }
            load_rows(Calls::default(), keys).await
        });
        cell.get_or_init(|| builder.open().unwrap()).clone()
    };
    let cluster = TestCluster::new();
    let keys = || (0..20).chain(CHILDREN..CHILDREN + 20);
    let [old_node] = cluster.start_nodes().await.unwrap();
    let old_rows = open(&old_node, 0);
    for key in keys() {
        old_rows.get(key).await.unwrap();
    }
    let [new_node] = cluster.start_nodes().await.unwrap();
    let rows = open(&new_node, 1);
    old_node.shutdown().await;
    rows.get(CHILDREN + 50).await.unwrap();
    let got = join_all(keys().map(|key| rows.get(key))).await;
    assert!(got.into_iter().map(Result::unwrap).eq(keys().map(Some)));
}
