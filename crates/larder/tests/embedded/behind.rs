//! Tests, through the library API, that unflushed writes survive a restart.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use larder::{
    Node, NodeBuilder,
    origin::{behind::Behind, journal::JournalConfig},
    setup::SystemClock,
    untyped::{Change, Group, Key, Value, loader_fn, store_fn},
};

use crate::{gossiping, in_time, put_all, wait_until, wait_until_formed};

type Rows = Arc<Mutex<BTreeMap<Key, Value>>>;

/// Longer than any test takes.
const NEVER: Duration = Duration::from_secs(3_600);

async fn start(dir: &Path, rows: &Rows) -> (Node, Group, Behind) {
    start_with(Node::builder().name("a"), dir, rows).await
}

async fn start_with(builder: NodeBuilder, dir: &Path, rows: &Rows) -> (Node, Group, Behind) {
    let behind = Behind::open(dir, JournalConfig::default(), SystemClock).await.unwrap();
    let node = builder.journal(behind.clone()).start().await.unwrap();
    let (read, written) = (rows.clone(), rows.clone());
    let loader = loader_fn(move |key| {
        let row = read.lock().unwrap().get(&key).cloned();
        async { Ok::<_, std::io::Error>(row) }
    });
    let store = store_fn(move |update| {
        match update.change {
            Change::Put(value) => written.lock().unwrap().insert(update.key, value),
            Change::Delete => written.lock().unwrap().remove(&update.key),
        };
        async { Ok(()) }
    });
    let group = node.group("users", loader).write_behind(store, NEVER).open().unwrap();
    (node, group, behind)
}

#[tokio::test]
async fn acknowledged_writes_are_served_and_flushed_after_restart() {
    let (dir, rows) = (tempfile::tempdir().unwrap(), Rows::default());
    let (key, other) = (Key::new("42").unwrap(), Key::new("43").unwrap());
    rows.lock().unwrap().insert(other.clone(), "Bo".into());
    {
        let (_node, users, behind) = start(dir.path(), &rows).await;
        users.put("42", "Ada").await.unwrap();
        users.delete("43").await.unwrap();
        behind.close().await;
    }
    assert_eq!(rows.lock().unwrap().get(&key), None);
    let (_node, users, behind) = start(dir.path(), &rows).await;
    assert_eq!((users.get("42").await.unwrap(), users.get("43").await.unwrap()), (Some("Ada".into()), None));
    assert_eq!(users.core().record_stats().unwrap().pending, 2);
    assert_eq!(behind.flush_all(Duration::from_secs(10)).await, 0);
    assert_eq!(rows.lock().unwrap().clone(), BTreeMap::from([(key, "Ada".into())]));
    let stats = users.core().record_stats().unwrap();
    assert_eq!((stats.pending, stats.flushed, stats.dead_letters), (0, 2, 0));
    behind.close().await;
}

#[tokio::test]
async fn flush_all_can_be_called_again_after_more_writes() {
    let (dir, rows) = (tempfile::tempdir().unwrap(), Rows::default());
    let (_node, users, behind) = start(dir.path(), &rows).await;
    // Use a zero timeout so that the next write comes after this flush's deadline.
    assert_eq!(behind.flush_all(Duration::ZERO).await, 0);
    users.put("42", "Ada").await.unwrap();
    assert_eq!(behind.flush_all(Duration::from_secs(10)).await, 0);
    assert_eq!(rows.lock().unwrap().get(&Key::new("42").unwrap()), Some(&"Ada".into()));
    behind.close().await;
}

#[tokio::test]
#[ignore = "needs an idle machine, minutes"]
async fn node_without_a_quorum_shuts_down_without_flushing_or_waiting() {
    let (dirs, rows) = ([(); 2].map(|()| tempfile::tempdir().unwrap()), Rows::default());
    let (a, users, behind) =
        start_with(gossiping("a", None).min_members(2).drain_timeout(NEVER), dirs[0].path(), &rows).await;
    let (b, ..) = start_with(gossiping("b", Some(&a)).min_members(2), dirs[1].path(), &rows).await;
    wait_until_formed(&[&a, &b]).await;
    put_all(&users).await;
    drop(b);
    wait_until(|| a.core().check_quorum().is_err()).await;
    in_time(a.shutdown()).await;
    assert_eq!(*rows.lock().unwrap(), BTreeMap::new());
    behind.close().await;
}
