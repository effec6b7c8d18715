//! Tests of change feeds, which invalidate keys that are modified directly at the origin.

use futures_util::{FutureExt, StreamExt, stream};
use larder_core::{
    Key,
    changes::{ChangeFeed, Changed, Changes},
    internal::{FeedServer, MOVE_TIME_MAX},
};
use tokio::{
    sync::{broadcast, watch},
    task::AbortHandle,
};

use crate::*;

/// Long enough for a new listener to be vouched for, and for the one that it replaces to stop.
const SETTLE_TIME: Duration = Duration::from_secs(15);

/// A table that publishes its changes and counts its subscriptions.
#[derive(Clone)]
struct FakeFeed {
    table: FakeTable,
    changes: broadcast::Sender<Option<Changed>>,
    subscriptions: Arc<watch::Sender<usize>>,
    /// The server that a new subscription reaches.
    server: &'static str,
}

impl ChangeFeed for FakeFeed {
    fn listen(&self) -> BoxFuture<'_, Result<Changes, LoadError>> {
        let receiver = self.changes.subscribe();
        self.subscriptions.send_modify(|subscriptions| *subscriptions += 1);
        let changes = stream::unfold(receiver, |mut receiver| async move {
            let feed = receiver.recv().await.ok()?;
            Some((feed.ok_or_else(|| LoadError::from("the connection broke")), receiver))
        });
        std::future::ready(Ok(changes.boxed())).boxed()
    }

    fn listen_at_server(&self) -> BoxFuture<'_, Result<(Changes, FeedServer), LoadError>> {
        let server = FeedServer::default();
        server.set(Some(self.server));
        Box::pin(async { Ok((self.listen().await?, server)) })
    }
}

impl FakeFeed {
    /// Updates a row without going through the cache, and publishes the change.
    async fn change(&self, key: &str, value: &str) {
        self.table.set(key, value);
        self.changes.send(Some(Changed::Key(Key::copy_from(key.as_bytes()).unwrap()))).unwrap();
        run_ready_tasks().await;
    }

    fn listeners(&self) -> usize {
        self.changes.receiver_count()
    }
}

/// Starts the nodes, of which the first three follow the feed. Also returns their tasks.
async fn start(nodes: ClusterBuilder) -> (Cluster, FakeFeed, Vec<AbortHandle>) {
    let cluster = nodes.write_through().start().await;
    let changes = broadcast::channel(64).0;
    let feed = FakeFeed { table: cluster.table.clone(), changes, subscriptions: Arc::default(), server: "old" };
    let mut followers = Vec::new();
    for group in &cluster.groups[..3] {
        followers.push(follow(group, &feed));
        run_ready_tasks().await;
    }
    sleep(SETTLE_TIME).await;
    (cluster, feed, followers)
}

fn follow(group: &Group, feed: &FakeFeed) -> AbortHandle {
    let follower = group.clone().follow_feed(Arc::new(feed.clone()));
    tokio::spawn(async move { match follower.await {} }).abort_handle()
}

/// Returns the nodes whose subscriptions are in this state.
fn connected(cluster: &Cluster, state: Option<bool>) -> Vec<usize> {
    (0..cluster.groups.len()).filter(|index| cluster.groups[*index].feed().is_connected() == state).collect()
}

/// Sets a row without publishing the change, and lets all nodes read it.
async fn load(cluster: &Cluster, key: &str, value: &str) {
    cluster.table.set(key, value);
    cluster.assert_read(0..3, key, value).await;
}

#[tokio::test(start_paused = true)]
async fn external_change_invalidates_only_that_key_on_every_node() {
    let (cluster, feed, _) = start(Cluster::of(3)).await;
    feed.table.set("other", "1");
    for round in 0..5 {
        let value = round.to_string();
        feed.change("k", &value).await;
        cluster.assert_read(0..3, "k", &value).await;
        cluster.assert_read(0..3, "other", "1").await;
    }
    assert_eq!(feed.table.loads(), 6);
    assert_eq!(feed.listeners(), 2);
}

#[tokio::test(start_paused = true)]
async fn death_of_a_listener_loses_neither_changes_nor_entries() {
    let (cluster, feed, followers) = start(Cluster::of(3)).await;
    load(&cluster, "other", "1").await;
    load(&cluster, "k", "old").await;
    followers[connected(&cluster, Some(true))[0]].abort();
    feed.change("k", "new").await;
    cluster.assert_read(0..3, "k", "new").await;
    sleep(SETTLE_TIME).await;
    assert_eq!(feed.listeners(), 2, "the third node has stepped in");
    cluster.assert_read(0..3, "other", "1").await;
    assert_eq!(feed.table.loads(), 3);
}

#[tokio::test(start_paused = true)]
async fn entries_outlive_both_listeners_only_if_they_hand_the_feed_over() {
    for (hands_over, loads) in [(true, 1), (false, 2)] {
        let (cluster, feed, followers) = start(Cluster::of(3)).await;
        load(&cluster, "k", "1").await;
        for index in connected(&cluster, Some(true)) {
            if hands_over {
                cluster.groups[index].feed().hand_over().await;
            }
            followers[index].abort();
            sleep(SECOND).await;
        }
        sleep(SETTLE_TIME).await;
        cluster.assert_read(0..3, "k", "1").await;
        assert_eq!((feed.table.loads(), feed.listeners()), (loads, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_is_cut_off_from_the_listeners_drops_only_its_own_entries_unless_they_have_stopped() {
    for (listeners_stop, reloads) in [(false, 1), (true, 3)] {
        let (cluster, feed, followers) = start(Cluster::of(3)).await;
        let keys = [0, 1, 2].map(|index| cluster.key_owned_by(index));
        for key in &keys {
            feed.table.set(key, "1");
            cluster.get(0, key).await.unwrap();
        }
        let listeners = connected(&cluster, Some(true));
        listeners.iter().for_each(|index| cluster.hold(*index));
        if listeners_stop {
            listeners.iter().for_each(|index| followers[*index].abort());
        }
        sleep(SETTLE_TIME).await;
        listeners.iter().for_each(|index| cluster.release(*index));
        sleep(SETTLE_TIME).await;
        for key in &keys {
            cluster.get(0, key).await.unwrap();
        }
        assert_eq!(feed.table.loads() - keys.len(), reloads);
    }
}

#[tokio::test(start_paused = true)]
async fn gap_in_the_feed_invalidates_everything() {
    let (cluster, feed, _) = start(Cluster::of(3)).await;
    feed.change("k", "old").await;
    cluster.assert_read(0..3, "k", "old").await;
    let subscriptions = *feed.subscriptions.borrow();
    feed.changes.send(None).unwrap();
    run_ready_tasks().await;
    feed.table.set("k", "new");
    feed.subscriptions.subscribe().wait_for(|now| *now > subscriptions).await.unwrap();
    sleep(SECOND).await;
    cluster.assert_read(0..3, "k", "new").await;
}

#[tokio::test(start_paused = true)]
async fn while_a_member_is_dead_the_others_invalidate_everything_once() {
    let (cluster, feed, _) = start(Cluster::of(4).joining(3).discovery(Discovery::Static)).await;
    load(&cluster, "k", "old").await;
    cluster.crash(3);
    feed.table.set("k", "new");
    feed.changes.send(Some(Changed::Everything)).unwrap();
    run_ready_tasks().await;
    cluster.assert_read(0..3, "k", "new").await;
    sleep(SETTLE_TIME).await;
    cluster.assert_read(0..3, "k", "new").await;
    assert_eq!(feed.table.loads(), 2, "retries drop nothing");
}

#[tokio::test(start_paused = true)]
async fn listener_does_not_vouch_for_an_invalidation_that_never_reached_the_owner() {
    let (cluster, feed, followers) = start(Cluster::of(4).joining(3).discovery(Discovery::Static)).await;
    let key = cluster.key_owned_by(2);
    load(&cluster, &key, "old").await;
    // The owner becomes unreachable but keeps its cached value.
    followers[2].abort();
    sleep(SETTLE_TIME).await;
    cluster.block(2);
    feed.change(&key, "new").await;
    sleep(SETTLE_TIME).await;
    // This also ends the node's repeats of the changes that it has received.
    let stop_listener = |index: usize| {
        followers[index].abort();
        cluster.nodes[index].close_groups(&["g".into()]).unwrap();
    };
    stop_listener(0);
    follow(&cluster.groups[3], &feed);
    sleep(SETTLE_TIME).await;
    stop_listener(1);
    sleep(SETTLE_TIME).await;
    cluster.reconnect(2);
    sleep(SETTLE_TIME).await;
    assert_eq!(text(&cluster.get(2, &key).await.unwrap()), "new");
}

#[tokio::test(start_paused = true)]
async fn nodes_report_whether_they_are_subscribed() {
    let (cluster, feed, _) = start(Cluster::of(4)).await;
    sleep(SETTLE_TIME).await;
    assert_eq!([Some(true), Some(false), None].map(|state| connected(&cluster, state).len()), [2, 1, 1]);
    let listeners = connected(&cluster, Some(true));
    feed.changes.send(None).unwrap();
    run_ready_tasks().await;
    assert!(listeners.iter().all(|index| connected(&cluster, Some(false)).contains(index)));
}

#[tokio::test(start_paused = true)]
async fn listener_that_starts_during_a_move_invalidates_the_group_before_and_after_it() {
    let (cluster, feed, followers) = start(Cluster::of(3)).await;
    load(&cluster, "k", "old").await;
    let listener = connected(&cluster, Some(true))[0];
    followers[listener].abort();
    follow(&cluster.groups[listener], &FakeFeed { server: "new", ..feed });
    for (value, wait) in [("moved", SETTLE_TIME), ("loaded late", MOVE_TIME_MAX)] {
        cluster.table.set("k", value);
        sleep(wait).await;
        cluster.assert_read(0..3, "k", value).await;
    }
}
