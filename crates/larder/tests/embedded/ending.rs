//! Tests that dropping all handles to a node frees its memory and stops its tasks.

use std::{future::pending, time::Duration};

use larder::{
    Node,
    cluster::Static,
    core::{Moment, group::LoadLock, peer::Condition, stats::Protocol},
    peer::grpc,
    setup::{Clock, Member, SystemClock},
    untyped::{Group, Key, loader_fn},
};
use tokio::{net::TcpListener, sync::watch, task::JoinSet, time::timeout};

/// Far longer than anything here takes on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A clock that detects leaks. Every group, link, lock and task holds its node's clock, so the clock is dropped only
/// after all of them are.
#[derive(Clone)]
struct TrackedClock(#[expect(dead_code, reason = "only held so that tests can observe the drop")] watch::Sender<()>);

impl Clock for TrackedClock {
    fn now(&self) -> Moment {
        SystemClock.now()
    }

    fn wall_ms(&self) -> u64 {
        SystemClock.wall_ms()
    }
}

struct DropWatcher(watch::Receiver<()>);

impl DropWatcher {
    fn is_dropped(&self) -> bool {
        self.0.has_changed().is_err()
    }

    async fn wait_until_dropped(mut self) {
        let ended = timeout(TEST_TIMEOUT, self.0.changed()).await;
        assert!(matches!(ended, Ok(Err(_))), "part of a node leaked after all handles were dropped");
    }
}

fn tracked_clock() -> (TrackedClock, DropWatcher) {
    let (sender, nodes) = watch::channel(());
    (TrackedClock(sender), DropWatcher(nodes))
}

async fn load(key: Key) -> Result<Option<Vec<u8>>, std::io::Error> {
    Ok(Some(key.as_bytes().repeat(1_000)))
}

async fn filled_group(node: &Node) -> Group {
    let group = node.plain_group("plain").open().unwrap();
    for key in 0..8 {
        group.put(format!("{key}"), vec![b'x'; 100_000]).await.unwrap();
    }
    group
}

#[tokio::test]
async fn dropping_all_handles_frees_the_node() {
    let (clock, nodes) = tracked_clock();
    let node = Node::builder().clock(clock).start().await.unwrap();
    let plain = filled_group(&node).await;
    // This group's load locks are managed by the node itself.
    let loaded = node.group("loaded", loader_fn(load)).load_lock(LoadLock::Strict).open().unwrap();
    assert!(loaded.get("k").await.unwrap().is_some());
    node.lock("job").acquire().await.unwrap().release().await.unwrap();
    drop((plain, loaded));
    assert!(!nodes.is_dropped());
    drop(node);
    nodes.wait_until_dropped().await;
}

#[tokio::test]
async fn a_loader_may_hold_another_group() {
    let (clock, nodes) = tracked_clock();
    let node = Node::builder().clock(clock).start().await.unwrap();
    let images = filled_group(&node).await;
    let thumbs = loader_fn(move |key: Key| {
        let images = images.clone();
        async move { images.get(key.as_bytes()).await }
    });
    let thumbs = node.group("thumbs", thumbs).open().unwrap();
    drop(node);
    assert!(thumbs.get("1").await.unwrap().is_some());
    drop(thumbs);
    nodes.wait_until_dropped().await;
}

#[tokio::test]
async fn node_and_group_handles_keep_each_other_usable() {
    let (clock, nodes) = tracked_clock();
    let node = Node::builder().clock(clock).start().await.unwrap();
    drop(filled_group(&node).await);
    assert!(node.plain_group("plain").open().is_err(), "the group should still be open");
    let group = node.core().group("plain").unwrap();
    assert!(group.get_now(b"7").is_some());
    // A node handle obtained from a group keeps the node alive too.
    let core = group.node().clone();
    drop((node, group));
    let group = core.group("plain").unwrap();
    assert!(group.get_now(b"7").is_some());
    drop(core);
    assert!(group.get_now(b"7").is_some());
    assert_eq!(group.node().groups().len(), 1);
    group.put("8", "new".into(), None, Condition::Always, TEST_TIMEOUT).await.unwrap();
    assert_eq!(group.get("8", TEST_TIMEOUT).await.unwrap().value, Some("new".into()));
    assert!(!nodes.is_dropped());
    drop(group);
    nodes.wait_until_dropped().await;
}

#[tokio::test]
async fn connected_nodes_are_freed_after_their_listeners_stop() {
    let (clock, ended) = tracked_clock();
    let (mut listeners, mut members) = (Vec::new(), Vec::new());
    for name in ["a", "b"] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        members.push(Member::new(name, listener.local_addr().unwrap().to_string()));
        listeners.push((name, listener));
    }
    let membership = Static::new(members).unwrap();
    let (mut nodes, mut serving) = (Vec::new(), JoinSet::new());
    for (name, listener) in listeners {
        let node = Node::builder().name(name).clock(clock.clone()).membership(membership.clone()).first_start();
        let node = node.start().await.unwrap();
        let (service, identity) = (node.core().service(Protocol::Grpc), node.core().identity().clone());
        serving.spawn(grpc::serve(listener, service, identity, pending()));
        let group = node.group("things", loader_fn(load)).open().unwrap();
        nodes.push((node, group));
    }
    drop(clock);
    for key in 0..16 {
        for (_, group) in &nodes {
            assert!(group.get(format!("{key}")).await.unwrap().is_some());
        }
    }
    drop(nodes);
    assert!(!ended.is_dropped(), "the listeners should keep the nodes alive");
    serving.shutdown().await;
    ended.wait_until_dropped().await;
}

#[tokio::test]
async fn write_behind_node_is_freed_after_its_journal_closes() {
    use larder::origin::{behind::Behind, journal::JournalConfig};

    let (clock, nodes) = tracked_clock();
    let dir = tempfile::tempdir().unwrap();
    let behind = Behind::open(dir.path(), JournalConfig::default(), SystemClock).await.unwrap();
    let node = Node::builder().clock(clock).journal(behind.clone()).start().await.unwrap();
    let store = larder::untyped::store_fn(|_update| async { Ok(()) });
    let users = node.group("users", loader_fn(load)).write_behind(store, Duration::ZERO).open().unwrap();
    users.put("k", "v").await.unwrap();
    behind.close().await;
    drop((node, users, behind));
    nodes.wait_until_dropped().await;
}
