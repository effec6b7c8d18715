//! Two releases of a program in one cluster.

use larder::{
    origin::{behind::Behind, journal::JournalConfig},
    setup::SystemClock,
};

use super::*;

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct Old {
    name: String,
}

/// Has a field that the old release ignores, and that the new one requires.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct New {
    name: String,
    email: String,
}

fn old() -> Old {
    Old { name: "Ada".into() }
}

fn new() -> New {
    New { name: "Ada".into(), email: "ada@example.com".into() }
}

type Saved<V> = Arc<Mutex<Vec<V>>>;

async fn save<V>(saved: Saved<V>, _: u32, value: Option<V>) -> Result<(), Error> {
    saved.lock().unwrap().extend(value);
    Ok(())
}

/// Returns a builder for a group whose every key has `value`.
fn loading<'a, V>(node: &'a Node, value: V, loads: &Calls) -> larder::GroupOfBuilder<'a, u32, V>
where
    V: Clone + Send + Sync + 'static,
{
    node.typed_group("users").load_with((value, loads.clone()), async |(value, loads), _| {
        loads.make(Duration::from_millis(10)).await;
        Ok::<_, Error>(Some(value))
    })
}

#[tokio::test(start_paused = true)]
async fn write_through_fails_rather_than_lose_a_field_unless_an_http_client_sent_it() {
    let ([a, b], loads, saved) = (start().await, Calls::default(), Saved::default());
    let olds = loading(&a, old(), &loads).write_through_with(saved.clone(), save).open().unwrap();
    let news = loading(&b, new(), &loads).write_through_with(Saved::default(), save).open().unwrap();
    let (at_old, at_new) = (key_of(&a, "users"), key_of(&b, "users"));
    // The first is the owner's refusal. The second would write back less than it read.
    for error in [news.put(at_old, &new()).await.unwrap_err(), olds.update(at_new, |old| old).await.unwrap_err()] {
        assert!(error.is_retryable(), "{error}");
    }
    assert!(saved.lock().unwrap().is_empty());

    news.group().put(at_old.to_string(), serde_json::to_vec(&new()).unwrap()).await.unwrap();
    olds.put(at_old, &old()).await.unwrap();
    assert_eq!(*saved.lock().unwrap(), [old(), old()]);
    let cached = news.group().get(at_old.to_string()).await.unwrap().unwrap();
    assert_eq!(cached.content_type(), Some("application/json"));
}

#[tokio::test(start_paused = true)]
async fn required_field_costs_one_load_per_release_and_one_after_the_old_has_left() {
    let ([a, b], old_loads, new_loads) = (start().await, Calls::default(), Calls::default());
    let (_olds, news) =
        (loading(&a, old(), &old_loads).open().unwrap(), loading(&b, new(), &new_loads).open().unwrap());
    let key = key_of(&a, "users");
    let get_often = async || {
        for _ in 0..3 {
            assert!(
                join_all((0..20).map(|_| news.get(key))).await.into_iter().all(|user| user.unwrap() == Some(new()))
            );
            assert_eq!(news.get_many([key]).await.remove(0).1.unwrap(), Some(new()));
        }
    };
    get_often().await;
    assert_eq!((old_loads.total(), new_loads.total()), (1, 1));
    assert!(!b.metrics_text().contains("larder_undecodable_values_total{group=\"users\"} 0"));

    a.shutdown().await;
    sleep(11 * SECOND).await;
    get_often().await;
    assert_eq!((old_loads.total(), new_loads.total()), (1, 2));
    assert_eq!(news.peek(key).await.unwrap(), Some(new()));
}

#[tokio::test(start_paused = true)]
async fn update_does_not_write_the_default_of_a_field_that_the_old_release_did_not_load() {
    #[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
    struct Optional {
        name: String,
        email: Option<String>,
    }
    let ([a, b], loads, saved) = (start().await, Calls::default(), Saved::default());
    let row = Optional { name: "Ada".into(), email: Some("ada@example.com".into()) };
    let olds = loading(&a, old(), &loads).write_through_with(Saved::default(), save).open().unwrap();
    let news = loading(&b, row.clone(), &loads).write_through_with(saved.clone(), save).open().unwrap();
    let key = key_of(&a, "users");
    olds.get(key).await.unwrap();
    a.shutdown().await;
    news.update(key, |old| old).await.unwrap();
    assert_eq!(*saved.lock().unwrap(), [row]);
}

#[tokio::test(start_paused = true)]
async fn each_schema_version_gets_its_own_values_and_invalidations_reach_both() {
    let (nodes, euros) = (start::<2>().await, Arc::new(AtomicUsize::new(0)));
    let groups = [(&nodes[0], 0, 1), (&nodes[1], 2, 100)].map(|(node, version, unit)| {
        let builder = node.typed_group::<u32, usize>("prices").schema_version(version).keep_decoded(8);
        let builder = builder.tags(move |_| [format!("unit:{unit}")]);
        let load =
            move |euros: Arc<AtomicUsize>, _| async move { Ok::<_, Error>(Some(unit * euros.load(Ordering::Relaxed))) };
        builder.load_with(euros.clone(), load).open().unwrap()
    });
    for key in nodes.each_ref().map(|node| key_of(node, "prices")) {
        for step in 1..=6 {
            euros.store(step, Ordering::Relaxed);
            let by = &groups[step % 2];
            match step % 3 {
                0 => by.invalidate(key).await.unwrap(),
                1 => by.invalidate_all().await.unwrap(),
                _ => by.invalidate_tags(["unit:1", "unit:100"]).await.unwrap(),
            }
            for _ in 0..20 {
                assert_eq!(
                    (groups[0].get(key).await.unwrap(), groups[1].get(key).await.unwrap()),
                    (Some(step), Some(100 * step))
                );
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn get_with_replaces_what_it_cannot_decode() {
    let ([a, b], loads) = (start().await, Calls::default());
    let olds = a.typed_group::<u32, Old>("users").open().unwrap();
    let news = b.typed_group::<u32, New>("users").open().unwrap();
    olds.put(1, &old()).await.unwrap();
    assert!(news.get(1).await.unwrap_err().is_origin(), "a plain get has nothing to replace the only copy with");
    let load = async || {
        loads.make(SECOND).await;
        Ok::<_, Error>(Some(new()))
    };
    assert!(
        join_all((0..10).map(|_| news.get_with(1, load))).await.into_iter().all(|user| user.unwrap() == Some(new()))
    );
    assert_eq!((loads.total(), news.get(1).await.unwrap()), (1, Some(new())));
    assert!(olds.update(1, |old| old).await.unwrap_err().message().contains("lose the field \"email\""));
}

#[tokio::test(start_paused = true)]
async fn update_of_a_value_that_an_ended_release_left_names_remedies_that_work() {
    let [a, b] = start().await;
    let olds = a.typed_group::<u32, Old>("users").open().unwrap();
    let news = b.typed_group::<u32, New>("users").open().unwrap();
    join_all([1, 2].map(async |key| olds.put(key, &old()).await.unwrap())).await;
    a.shutdown().await;
    let error = news.update(1, |old| old).await.unwrap_err();
    assert!(!error.is_retryable() && error.message().contains("put or delete the key"), "{error}");
    news.put(1, &new()).await.unwrap();
    news.delete(2).await.unwrap();
    assert_eq!(join_all([1, 2].map(async |key| news.update(key, |old| old).await.unwrap())).await, [Some(new()), None]);
}

#[tokio::test(start_paused = true)]
async fn value_of_another_schema_version_is_missing_without_a_loader() {
    let [a, b] = start().await;
    let open = |node: &Node, version| node.typed_group::<u32, u32>("g").schema_version(version).open().unwrap();
    let (first, second) = (open(&a, 1), open(&b, 2));
    first.put(1, &1).await.unwrap();
    assert_eq!((second.get(1).await.unwrap(), second.peek(1).await.unwrap()), (None, None));
    assert_eq!(second.update(1, |old| old.or(Some(2))).await.unwrap(), Some(2));
    assert_eq!(first.get_with(1, async || Ok::<_, Error>(Some(3))).await.unwrap(), Some(3));
}

pub(super) async fn start_with_journal(cluster: &TestCluster, dir: &std::path::Path) -> (Node, Behind) {
    let behind = Behind::open(dir, JournalConfig::default(), SystemClock).await.unwrap();
    (cluster.start_node(Node::builder().journal(behind.clone())).await.unwrap(), behind)
}

/// Runs in real time, because the journal has threads of its own.
#[tokio::test]
async fn unflushed_write_is_no_miss_and_waits_for_a_node_that_understands_it() {
    let (cluster, dirs) = (TestCluster::new(), [(); 2].map(|()| tempfile::tempdir().unwrap()));
    let (a, journal_a) = start_with_journal(&cluster, dirs[0].path()).await;
    let (b, journal_b) = start_with_journal(&cluster, dirs[1].path()).await;
    let (loads, by_old, by_new) = (Calls::default(), Saved::default(), Saved::default());
    let olds = loading(&a, old(), &loads).write_behind_with(by_old.clone(), save, Duration::ZERO).open().unwrap();
    let news = loading(&b, new(), &loads).write_behind_with(by_new.clone(), save, Duration::ZERO).open().unwrap();
    let (at_old, at_new) = (key_of(&a, "users"), key_of(&b, "users"));

    olds.put(at_new, &old()).await.unwrap();
    assert!(news.get(at_new).await.unwrap_err().message().contains("unflushed"));
    news.put(at_old, &new()).await.unwrap();
    wait_until(|| olds.group().core().stats().origin_write.duration.snapshot().count > 0).await;
    a.shutdown().await;
    wait_until(|| *by_new.lock().unwrap() == [new()]).await;
    assert_eq!((loads.total(), by_old.lock().unwrap().len()), (0, 0));
    tokio::join!(journal_a.close(), journal_b.close());
}
