//! Composite keys, batches, ttls of values, `peek` and `update`.

use std::collections::HashMap;

use larder::{UpdateError, encoding::Parts};

use super::*;

fn increment(old: Option<u32>) -> Option<u32> {
    Some(old.unwrap_or(0) + 1)
}

#[tokio::test(start_paused = true)]
async fn parts_are_joined_by_colons_and_never_mistaken_for_each_other() {
    let [node] = start().await;
    let pairs = node.typed_group::<Parts<(String, String)>, (String, String)>("pairs");
    let pairs = pairs.load(async |Parts(pair)| Ok::<_, Error>(Some(pair))).open().unwrap();
    for pair @ (left, right) in [("a:b", "c"), ("a", "b:c"), ("a\\", "b"), ("", ""), ("a\\:", ":")] {
        assert_eq!(pairs.get(pair).await.unwrap(), Some((left.into(), right.into())));
    }
    assert_eq!(pairs.group().get("7:42").await.unwrap().as_deref(), Some(&br#"["7","42"]"#[..]));
    for other in ["7", "7:4:2", "7:\\42", "7:42\\"] {
        assert_eq!(pairs.group().get(other).await.unwrap(), None, "{other}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_thousand_cold_keys_take_two_queries() {
    let ([node], queries) = (start().await, Calls::default());
    let products = node.typed_group::<Parts<(u32, i64)>, i64>("products").load_many_with(
        queries.clone(),
        async |queries, keys: Vec<_>| {
            queries.make(SECOND).await;
            let even = keys.into_iter().filter(|key: &Parts<(u32, i64)>| key.0.1 % 2 == 0);
            Ok::<HashMap<_, _>, Error>(even.map(|key| (key, i64::from(key.0.0) * key.0.1)).collect())
        },
    );
    for ((_, factor), product) in products.open().unwrap().get_many((0..1_000).map(|factor| (7, factor))).await {
        assert_eq!(product.unwrap(), (factor % 2 == 0).then_some(7 * factor));
    }
    assert_eq!(queries.total(), 2);
}

#[tokio::test(start_paused = true)]
async fn keys_that_have_just_moved_are_loaded_together() {
    let (cluster, queries) = (TestCluster::new(), Calls::default());
    let open = |node: &Node, release: u32| {
        let load = move |queries: Calls, keys: Vec<u32>| async move {
            queries.make(SECOND).await;
            Ok::<HashMap<_, _>, Error>(keys.into_iter().map(|key| (key, release)).collect())
        };
        node.typed_group::<u32, u32>("rows").load_many_with(queries.clone(), load).open().unwrap()
    };
    let [old] = cluster.start_nodes().await.unwrap();
    let at_old = open(&old, 1);
    at_old.get_many(0..200).await;
    let [new] = cluster.start_nodes().await.unwrap();
    let at_new = open(&new, 2);
    let is_moved =
        |key: &u32| new.core().place("rows", key.to_string().as_bytes()).owner.as_ref() == Some(new.core().name());
    for (key, release) in at_new.get_many((0..400).filter(is_moved)).await {
        assert_eq!(release.unwrap(), Some(if key < 200 { 1 } else { 2 }));
    }
    assert_eq!(queries.total(), 2);
}

#[tokio::test(start_paused = true)]
async fn ttl_of_applies_to_loads_fills_puts_and_updates() {
    let [node] = start().await;
    let open = |name| {
        let builder = node.typed_group::<u32, u32>(name).ttl(1_000 * SECOND);
        builder.ttl_of(|key, seconds| (*key != 0).then(|| *seconds * SECOND))
    };
    let (loaded, plain) =
        (open("loaded").load(async |_| Ok::<_, Error>(Some(10))).open().unwrap(), open("plain").open().unwrap());
    loaded.get(1).await.unwrap();
    plain.get_with(1, async || Ok::<_, Error>(Some(10))).await.unwrap();
    plain.put(2, &10).await.unwrap();
    plain.update(3, |_| Some(10)).await.unwrap();
    plain.put(0, &10).await.unwrap();
    let cached = async || {
        let keys = [(&loaded, 1), (&plain, 1), (&plain, 2), (&plain, 3), (&plain, 0)];
        join_all(keys.map(async |(group, key)| group.peek(key).await.unwrap().is_some())).await
    };
    sleep(8 * SECOND).await;
    assert_eq!(cached().await, [true; 5]);
    sleep(2 * SECOND).await;
    assert_eq!(cached().await, [false, false, false, false, true]);
}

#[tokio::test(start_paused = true)]
async fn peek_sees_the_owners_value_and_never_loads_or_refreshes() {
    let (nodes, loads) = (start::<2>().await, Calls::default());
    let groups = nodes.each_ref().map(|node| {
        let builder = node.typed_group::<u32, u32>("g").ttl(10 * SECOND).stale_while_revalidate(100 * SECOND);
        let load = async |loads: Calls, key| {
            loads.make(SECOND).await;
            Ok::<_, Error>(Some(key))
        };
        builder.load_with(loads.clone(), load).open().unwrap()
    });
    let peek = async || join_all(groups.iter().map(async |group| group.peek(1).await.unwrap())).await;
    assert_eq!(peek().await, [None, None]);
    groups[0].get(1).await.unwrap();
    assert_eq!(peek().await, [Some(1), Some(1)]);
    sleep(20 * SECOND).await;
    assert_eq!(peek().await, [None, None]);
    sleep(5 * SECOND).await;
    assert_eq!(loads.total(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_thousand_concurrent_updates_through_three_nodes_all_count() {
    let (nodes, row) = (start::<3>().await, Arc::new(Mutex::new(None)));
    let plain = nodes.each_ref().map(|node| node.typed_group::<String, u32>("plain").open().unwrap());
    let through = nodes.each_ref().map(|node| {
        let builder = node.typed_group::<String, u32>("through");
        let builder = builder.load_with(row.clone(), async |row, _| Ok::<_, Error>(*row.lock().unwrap()));
        let save = async |row: Arc<Mutex<_>>, _, count| {
            sleep(Duration::from_millis(5)).await;
            *row.lock().unwrap() = count;
            Ok::<_, Error>(())
        };
        builder.write_through_with(row.clone(), save).open().unwrap()
    });
    for groups in [plain, through] {
        let updates = groups.iter().cycle().take(1_000).map(async |group| group.update("a", increment).await.unwrap());
        let mut counts = join_all(updates).await;
        counts.sort_unstable();
        assert!(counts.into_iter().eq((1..=1_000).map(Some)));
        assert_eq!(groups[0].get("a").await.unwrap(), Some(1_000));
        assert_eq!(groups[1].update("a", |_| None).await.unwrap(), None);
        assert_eq!(groups[2].get("a").await.unwrap(), None);
    }
}

#[tokio::test(start_paused = true)]
async fn update_with_an_unknown_outcome_is_not_repeated() {
    let ([node], writes) = (start().await, Calls::default());
    let save = async |writes: Calls, _, _| {
        writes.make(SECOND).await;
        Err(UpdateError::unknown("the connection broke"))
    };
    let counts = node.typed_group::<u32, u32>("counts").load(async |_| Ok::<_, Error>(Some(1)));
    let counts = counts.write_through_with(writes.clone(), save).open().unwrap();
    assert_eq!(counts.update(1, increment).await.unwrap_err().kind(), ErrorKind::Indeterminate);
    assert_eq!(writes.total(), 1);
}

#[tokio::test(start_paused = true)]
async fn node_runs_until_its_last_clone_is_dropped() {
    let [a, b] = start().await;
    let clone = b.clone();
    drop(b);
    sleep(5 * SECOND).await;
    assert_eq!((a.view().members().len(), format!("{clone:?}").as_str()), (2, "Node { name: \"node-2\", .. }"));
    drop(clone);
    sleep(5 * SECOND).await;
    assert_eq!(a.view().members().len(), 1);
}

#[test]
fn calls_can_be_spawned_and_errors_keep_their_auto_traits() {
    fn is_send(_: impl Send) {}
    fn has_auto_traits<T: Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe>() {}
    let _compiles = |group: GroupOf<u32, u32>| {
        is_send((group.get(1), group.peek(1), group.get_many([1]), group.update(1, increment), group.put(1, &1)));
        is_send(group.get_with(1, || async { Ok::<_, Error>(None) }));
    };
    has_auto_traits::<Error>();
    assert_eq!(size_of::<Error>(), size_of::<usize>());
}
