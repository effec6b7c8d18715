//! Tests of change feeds, which invalidate keys that are modified directly at the origin.

use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream};
use larder_core::{
    Key, LoadError,
    changes::{ChangeFeed, Changed, Changes},
    internal::{FeedServer, MOVE_TIME_MAX},
    testing::table::FakeTable,
};
use tokio::{
    sync::{broadcast, watch},
    task::AbortHandle,
    time::sleep,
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
    fn change(&self, key: &str, value: &str) {
        self.table.set(key, value);
        self.changes.send(Some(Changed::Key(Key::copy_from(key.as_bytes()).unwrap()))).unwrap();
    }

    fn listeners(&self) -> usize {
        self.changes.receiver_count()
    }
}

struct FeedCluster {
    cluster: Cluster,
    feed: FakeFeed,

    followers: Vec<AbortHandle>,
}

impl FeedCluster {
    /// Starts a cluster in which three nodes follow the change feed.
    async fn start() -> Self {
        let feed = FakeFeed {
            table: FakeTable::new(),
            changes: broadcast::channel(64).0,
            subscriptions: Arc::default(),
            server: "old",
        };
        let cluster = Cluster::of(4).write_through().table(&feed.table).start().await;
        let cluster = start_with_joiner(cluster).await;
        let mut fixture = Self { cluster, feed, followers: Vec::new() };
        for index in 0..3 {
            fixture.follow(index);
            run_ready_tasks().await;
        }
        sleep(SETTLE_TIME).await;
        fixture
    }

    fn follow(&mut self, index: usize) {
        let group = self.cluster.groups[index].clone();
        let follower = group.follow_feed(Arc::new(self.feed.clone()));
        self.followers.push(tokio::spawn(async move { match follower.await {} }).abort_handle());
    }

    /// Ends a node's subscription, and its repeats of the changes that it has received.
    fn crash(&self, index: usize) {
        self.followers[index].abort();
        self.cluster.nodes[index].close_groups(&["g".into()]).unwrap();
    }

    fn listener(&self) -> usize {
        self.cluster.groups.iter().position(|group| group.feed().is_connected() == Some(true)).unwrap()
    }

    async fn get_on_all_nodes(&self, key: &str) -> Vec<String> {
        let mut values = Vec::new();
        for index in 0..3 {
            values.push(text(&self.cluster.get(index, key).await.unwrap()).to_owned());
        }
        values
    }
}

#[tokio::test(start_paused = true)]
async fn external_change_invalidates_only_that_key_on_every_node() {
    let fixture = FeedCluster::start().await;
    fixture.feed.table.set("other", "1");
    for round in 0..5 {
        let value = round.to_string();
        fixture.feed.change("k", &value);
        run_ready_tasks().await;
        assert_eq!(fixture.get_on_all_nodes("k").await, [&*value; 3]);
        fixture.get_on_all_nodes("other").await;
    }
    assert_eq!(fixture.feed.table.loads(), 6);
    assert_eq!(fixture.feed.listeners(), 2);
}

#[tokio::test(start_paused = true)]
async fn death_of_a_listener_loses_neither_changes_nor_entries() {
    let fixture = FeedCluster::start().await;
    fixture.feed.table.set("other", "1");
    fixture.feed.table.set("k", "old");
    fixture.get_on_all_nodes("k").await;
    fixture.get_on_all_nodes("other").await;
    fixture.followers[fixture.listener()].abort();
    fixture.feed.change("k", "new");
    run_ready_tasks().await;
    assert_eq!(fixture.get_on_all_nodes("k").await, ["new"; 3]);
    sleep(SETTLE_TIME).await;
    assert_eq!(fixture.feed.listeners(), 2, "the third node has stepped in");
    fixture.get_on_all_nodes("other").await;
    assert_eq!(fixture.feed.table.loads(), 3);
}

#[tokio::test(start_paused = true)]
async fn entries_outlive_both_listeners_only_if_they_hand_the_feed_over() {
    for (hands_over, loads) in [(true, 1), (false, 2)] {
        let fixture = FeedCluster::start().await;
        fixture.feed.table.set("k", "1");
        fixture.get_on_all_nodes("k").await;
        let is_listener = |index: &usize| fixture.cluster.groups[*index].feed().is_connected() == Some(true);
        for index in Vec::from_iter((0..3).filter(is_listener)) {
            if hands_over {
                fixture.cluster.groups[index].feed().hand_over().await;
            }
            fixture.followers[index].abort();
            sleep(Duration::from_secs(1)).await;
        }
        sleep(SETTLE_TIME).await;
        fixture.get_on_all_nodes("k").await;
        assert_eq!((fixture.feed.table.loads(), fixture.feed.listeners()), (loads, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_is_cut_off_from_the_listeners_drops_only_its_own_entries_unless_they_have_stopped() {
    for (listeners_stop, reloads) in [(false, 1), (true, 3)] {
        let fixture = FeedCluster::start().await;
        let FeedCluster { cluster, feed, .. } = &fixture;
        let keys = [0, 1, 2].map(|index| cluster.key_owned_by(index));
        for key in &keys {
            feed.table.set(key, "1");
            cluster.get(0, key).await.unwrap();
        }
        let lone = cluster.groups.iter().position(|group| group.feed().is_connected() == Some(false)).unwrap();
        let others = Vec::from_iter((0..4).filter(|index| *index != lone));
        for index in &others {
            cluster.hold(*index);
        }
        if listeners_stop {
            others[..2].iter().for_each(|index| fixture.followers[*index].abort());
        }
        sleep(SETTLE_TIME).await;
        for index in &others {
            cluster.release(*index);
        }
        sleep(SETTLE_TIME).await;
        for key in &keys {
            cluster.get(0, key).await.unwrap();
        }
        assert_eq!(feed.table.loads() - keys.len(), reloads);
    }
}

#[tokio::test(start_paused = true)]
async fn gap_in_the_feed_invalidates_everything() {
    let fixture = FeedCluster::start().await;
    fixture.feed.change("k", "old");
    run_ready_tasks().await;
    fixture.get_on_all_nodes("k").await;
    let subscriptions = *fixture.feed.subscriptions.borrow();
    fixture.feed.changes.send(None).unwrap();
    run_ready_tasks().await;
    fixture.feed.table.set("k", "new");
    fixture.feed.subscriptions.subscribe().wait_for(|now| *now > subscriptions).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    assert_eq!(fixture.get_on_all_nodes("k").await, ["new"; 3]);
}

#[tokio::test(start_paused = true)]
async fn while_a_member_is_dead_the_others_invalidate_everything_once() {
    let fixture = FeedCluster::start().await;
    fixture.feed.table.set("k", "old");
    fixture.get_on_all_nodes("k").await;
    fixture.cluster.block(3);
    fixture.feed.table.set("k", "new");
    fixture.feed.changes.send(Some(Changed::Everything)).unwrap();
    run_ready_tasks().await;
    assert_eq!(fixture.get_on_all_nodes("k").await, ["new"; 3]);
    sleep(SETTLE_TIME).await;
    fixture.get_on_all_nodes("k").await;
    assert_eq!(fixture.feed.table.loads(), 2, "retries drop nothing");
}

#[tokio::test(start_paused = true)]
async fn listener_does_not_vouch_for_an_invalidation_that_never_reached_the_owner() {
    let mut fixture = FeedCluster::start().await;
    let FeedCluster { cluster, feed, .. } = &fixture;
    let key = cluster.key_owned_by(2);
    feed.table.set(&key, "old");
    fixture.get_on_all_nodes(&key).await;
    // The owner becomes unreachable but keeps its cached value.
    fixture.followers[2].abort();
    sleep(SETTLE_TIME).await;
    cluster.block(2);
    feed.change(&key, "new");
    sleep(SETTLE_TIME).await;
    fixture.crash(0);
    fixture.follow(3);
    sleep(SETTLE_TIME).await;
    fixture.crash(1);
    sleep(SETTLE_TIME).await;
    let cluster = &fixture.cluster;
    cluster.reconnect(2);
    sleep(SETTLE_TIME).await;
    assert_eq!(text(&cluster.get(2, &key).await.unwrap()), "new");
}

#[tokio::test(start_paused = true)]
async fn nodes_report_whether_they_are_subscribed() {
    let FeedCluster { cluster, feed, .. } = &FeedCluster::start().await;
    let count = |state| cluster.groups.iter().filter(|group| group.feed().is_connected() == state).count();
    sleep(SETTLE_TIME).await;
    assert_eq!([Some(true), Some(false), None].map(count), [2, 1, 1]);
    let listeners = Vec::from_iter(cluster.groups.iter().filter(|group| group.feed().is_connected() == Some(true)));
    feed.changes.send(None).unwrap();
    crate::run_ready_tasks().await;
    assert!(listeners.iter().all(|group| group.feed().is_connected() == Some(false)));
}

#[tokio::test(start_paused = true)]
async fn listener_that_starts_during_a_move_invalidates_the_group_before_and_after_it() {
    let mut fixture = FeedCluster::start().await;
    fixture.feed.table.set("k", "old");
    fixture.get_on_all_nodes("k").await;
    let listener = fixture.listener();
    fixture.followers[listener].abort();
    fixture.feed.server = "new";
    fixture.follow(listener);
    for (value, wait) in [("moved", SETTLE_TIME), ("loaded late", MOVE_TIME_MAX)] {
        fixture.feed.table.set("k", value);
        sleep(wait).await;
        assert_eq!(fixture.get_on_all_nodes("k").await, [value; 3]);
    }
}
