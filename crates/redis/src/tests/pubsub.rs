//! Messages between nodes, and what subscribers see of failures.

use tokio::time::{Instant, sleep};

use super::*;

/// Longer than any silence that a node tolerates.
const LONG_TIME: Duration = Duration::from_secs(20);

async fn start() -> Cluster {
    let cluster = Cluster::new().await;
    cluster.servers.iter().for_each(|server| server.0.relay.open_port());
    cluster
}

impl Cluster {
    /// Returns a subscriber of the channel `c`, whose node has heard from its peers.
    async fn subscribe(&self, node: usize) -> TestClient {
        let mut client = self.connect(node);
        assert_eq!(client.ask("SUBSCRIBE c").await, "[subscribe c 1]");
        sleep(Duration::from_millis(100)).await;
        client
    }

    fn set_view(&self, node: usize, names: &[&str]) {
        self.servers[node].0.node.change_view(members(names)).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn pipeline_of_messages_reaches_all_nodes_in_order_and_in_few_round_trips() {
    let cluster = start().await;
    let subscribers = [cluster.subscribe(0).await, cluster.subscribe(1).await, cluster.subscribe(2).await];
    let started_at = Instant::now();
    assert_eq!(cluster.connect(0).ask(&numbered("PUBLISH c #", 1_000, "; ")).await, numbered("3", 1_000, "; "));
    assert!(started_at.elapsed() < Duration::from_millis(50));
    for mut subscriber in subscribers {
        for number in 0..1_000 {
            assert_eq!(subscriber.reply().await, format!("[message c {number}]"));
        }
    }
    assert_eq!(cluster.servers[0].stats().messages_published, 1_000);
    cluster.connect(0).assert_fails("PSUBSCRIBE __keyevent@0__:*", "no keyspace notifications").await;
}

#[tokio::test(start_paused = true)]
async fn script_publishes_once_and_only_if_it_commits() {
    let cluster = Cluster::unsharded().await;
    let mut subscriber = cluster.subscribe(0).await;
    let script = |rest: &str| format!("EVAL \"redis.call('publish', 'c', redis.call('incr', KEYS[1])) {rest}\" 1 a");
    for node in 0..3 {
        let mut client = cluster.connect(node);
        client.ask("SET a 0").await;
        client.assert_fails(&script("while true do end"), "nothing was written").await;
        assert!(client.ask("WATCH a; SET a 0; MULTI; PUBLISH c never; EXEC").await.ends_with("nil"));
        // The undeclared key makes the script run twice.
        assert_eq!(client.ask(&script("redis.call('set', 'other', 1)")).await, "nil");
        client.assert_fails(&script("error('late')"), "late").await;
        let replies = client.ask(&format!("MULTI; PUBLISH c first; {}; PUBLISH c last; EXEC", script(""))).await;
        assert!(replies.ends_with("[1 nil 1]"), "{replies}");
        for payload in ["1", "2", "first", "3", "last"] {
            assert_eq!(subscriber.reply().await, format!("[message c {payload}]"));
        }
    }
    assert_eq!(subscriber.ask("PING").await, "[pong ]");
}

#[tokio::test(start_paused = true)]
async fn script_whose_reply_is_lost_disconnects_the_subscribers() {
    let cluster = Cluster::unsharded().await;
    let (owner, other) = cluster.owner_and_other();
    let mut subscriber = cluster.subscribe(owner).await;
    cluster.network.hold(&format!("n{owner}"));
    let script = "EVAL \"redis.call('incr', 'a') redis.call('publish', 'c', 1)\" 1 a";
    cluster.connect(other).assert_fails(script, "indeterminate").await;
    assert_eq!(subscriber.reply().await, "closed");
}

#[tokio::test(start_paused = true)]
async fn crash_disconnects_subscribers_once_and_a_calm_stop_does_not() {
    let cluster = start().await;
    let mut subscriber = cluster.subscribe(0).await;
    cluster.servers[1].0.relay.close_port(&cluster.db0(1)).await;
    cluster.network.kill("n1");
    sleep(LONG_TIME).await;
    assert_eq!(subscriber.ask("PING").await, "[pong ]");

    cluster.network.kill("n2");
    assert_eq!(subscriber.reply().await, "closed");
    let mut subscriber = cluster.subscribe(0).await;
    sleep(LONG_TIME).await;
    assert_eq!(subscriber.ask("PING").await, "[pong ]");
    assert_eq!(cluster.servers[0].stats().subscribers_cut_off, 1);
}

#[tokio::test(start_paused = true)]
async fn only_clients_that_had_subscribed_when_a_message_was_lost_are_disconnected() {
    for is_unlisted in [false, true] {
        let cluster = start().await;
        let mut early = cluster.subscribe(0).await;
        let mut publisher = cluster.connect(1);
        if is_unlisted {
            cluster.set_view(1, &["n1", "n2"]);
        } else {
            cluster.network.kill("n0");
        }
        assert_eq!(publisher.ask("PUBLISH c lost").await, "0");
        cluster.network.add("n0", cluster.servers[0].0.node.service(Protocol::Grpc));
        cluster.set_view(1, &["n0", "n1", "n2"]);
        sleep(Duration::from_millis(100)).await;
        let mut late = cluster.subscribe(0).await;
        assert_eq!(early.reply().await, "closed", "although no further message has come");
        sleep(LONG_TIME).await;
        assert_eq!(publisher.ask("PUBLISH c next").await, "1");
        assert_eq!(late.reply().await, "[message c next]");
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_node_delays_only_the_first_message_and_gets_all_later() {
    let cluster = start().await;
    let mut subscriber = cluster.subscribe(0).await;
    let mut publisher = cluster.connect(1);
    cluster.network.hold("n0");
    let started_at = Instant::now();
    for number in 0..5 {
        publisher.ask(&format!("PUBLISH c {number}")).await;
    }
    assert_eq!(started_at.elapsed().as_secs(), 1);
    cluster.network.release("n0");
    for number in 0..5 {
        assert_eq!(subscriber.reply().await, format!("[message c {number}]"));
    }
}

#[tokio::test(start_paused = true)]
async fn subscriber_that_does_not_read_is_disconnected() {
    let cluster = start().await;
    let _subscriber = cluster.subscribe(0).await;
    let script = "EVAL \"redis.call('publish', 'c', ('x'):rep(1024):rep(1024))\" 0";
    for (mib, too_slow) in [(30, 0), (5, 1)] {
        for _ in 0..mib {
            assert_eq!(cluster.connect(1).ask(script).await, "nil");
        }
        assert_eq!(cluster.servers[0].stats().subscribers_too_slow, too_slow);
    }
    sleep(Duration::from_secs(1)).await;
    let stats = cluster.servers[0].stats();
    assert_eq!((stats.subscribers, stats.connections, stats.buffered_bytes), (0, 0, 0));
}

#[tokio::test(start_paused = true)]
async fn subscriber_that_comes_during_an_outage_is_disconnected_too() {
    let cluster = start().await;
    cluster.network.kill("n2");
    assert_eq!(cluster.subscribe(0).await.reply().await, "closed");
    sleep(LONG_TIME).await;
    let mut subscriber = cluster.subscribe(0).await;
    sleep(LONG_TIME).await;
    assert_eq!(subscriber.ask("PING").await, "[pong ]");
    cluster.set_view(0, &["n0", "n1"]);
    assert_eq!(subscriber.reply().await, "closed");
}

#[tokio::test(start_paused = true)]
async fn transaction_whose_only_key_fails_publishes_nothing() {
    let cluster = Cluster::unsharded().await;
    let (owner, other) = cluster.owner_and_other();
    cluster.network.kill(&format!("n{owner}"));
    assert!(cluster.connect(other).ask("MULTI; SET a 1; PUBLISH c m; EXEC").await.contains("-ERR"));
    assert_eq!(cluster.servers[other].stats().messages_published, 0);
}

#[tokio::test(start_paused = true)]
async fn subscriber_that_comes_after_a_calm_stop_stays() {
    let cluster = start().await;
    // The stopping node's last message to the other one has failed long ago.
    cluster.network.kill("n0");
    cluster.connect(1).ask("PUBLISH c lost").await;
    cluster.network.add("n0", cluster.servers[0].0.node.service(Protocol::Grpc));
    sleep(LONG_TIME).await;
    cluster.servers[1].0.relay.close_port(&cluster.db0(1)).await;
    cluster.network.kill("n1");
    let mut subscriber = cluster.subscribe(0).await;
    sleep(LONG_TIME).await;
    assert_eq!(subscriber.ask("PING").await, "[pong ]");
}
