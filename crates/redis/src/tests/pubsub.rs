//! Messages between nodes, and what subscribers see of failures.

use tokio::time::{Instant, sleep};

use super::*;

/// Longer than any silence that a node tolerates.
const LONG_TIME: Duration = Duration::from_secs(20);

async fn start() -> Ports {
    start_on(Cluster::of(3)).await
}

async fn start_on(nodes: ClusterBuilder) -> Ports {
    let ports = Ports::on(nodes.latency(LATENCY), GroupConfig::default(), RedisConfig::default()).await;
    ports.servers.iter().for_each(|server| server.0.relay.open_port());
    ports
}

impl Ports {
    /// Returns a subscriber of the channel `c`, whose node has heard from its peers.
    async fn subscribe(&self, node: usize) -> TestClient {
        let mut client = self.connect(node);
        assert_eq!(client.ask("SUBSCRIBE c").await, "[subscribe c 1]");
        sleep(Duration::from_millis(100)).await;
        client
    }
}

#[tokio::test(start_paused = true)]
async fn pipeline_of_messages_reaches_all_nodes_in_order_and_in_few_round_trips() {
    let ports = start().await;
    let subscribers = [ports.subscribe(0).await, ports.subscribe(1).await, ports.subscribe(2).await];
    let started_at = Instant::now();
    assert_eq!(ports.connect(0).ask(&numbered("PUBLISH c #", 1_000, "; ")).await, numbered("3", 1_000, "; "));
    assert!(started_at.elapsed() < Duration::from_millis(50));
    for mut subscriber in subscribers {
        for number in 0..1_000 {
            assert_eq!(subscriber.reply().await, format!("[message c {number}]"));
        }
    }
    assert_eq!(ports.servers[0].stats().messages_published, 1_000);
    ports.connect(0).assert_fails("PSUBSCRIBE __keyevent@0__:*", "no keyspace notifications").await;
}

#[tokio::test(start_paused = true)]
async fn script_publishes_once_and_only_if_it_commits() {
    let ports = Ports::unsharded().await;
    let mut subscriber = ports.subscribe(0).await;
    let script = |rest: &str| format!("EVAL \"redis.call('publish', 'c', redis.call('incr', KEYS[1])) {rest}\" 1 a");
    for node in 0..3 {
        let mut client = ports.connect(node);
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
    let ports = Ports::unsharded().await;
    let (owner, other) = ports.owner_and_other();
    let mut subscriber = ports.subscribe(owner).await;
    ports.cluster.hold(owner);
    let script = "EVAL \"redis.call('incr', 'a') redis.call('publish', 'c', 1)\" 1 a";
    ports.connect(other).assert_fails(script, "indeterminate").await;
    assert_eq!(subscriber.reply().await, "closed");
}

#[tokio::test(start_paused = true)]
async fn crash_disconnects_subscribers_once_and_a_calm_stop_does_not() {
    let ports = start_on(Cluster::of(5)).await;
    let mut subscriber = ports.subscribe(0).await;
    ports.servers[1].0.relay.close_port(ports.db0(1)).await;
    ports.cluster.crash(1);
    sleep(LONG_TIME).await;
    assert_eq!(subscriber.ask("PING").await, "[pong ]");

    ports.cluster.crash(2);
    assert_eq!(subscriber.reply().await, "closed");
    let mut subscriber = ports.subscribe(0).await;
    sleep(LONG_TIME).await;
    assert_eq!(subscriber.ask("PING").await, "[pong ]");
    assert_eq!(ports.servers[0].stats().subscribers_cut_off, 1);
}

#[tokio::test(start_paused = true)]
async fn only_clients_that_had_subscribed_when_a_message_was_lost_are_disconnected() {
    for is_unlisted in [false, true] {
        let ports = start().await;
        let mut early = ports.subscribe(0).await;
        let mut publisher = ports.connect(1);
        if is_unlisted {
            ports.cluster.set_views(&[1], &[1, 2]);
        } else {
            ports.cluster.block(0);
        }
        assert_eq!(publisher.ask("PUBLISH c lost").await, "0");
        ports.cluster.reconnect(0);
        ports.cluster.set_views(&[1], &[0, 1, 2]);
        sleep(Duration::from_millis(100)).await;
        let mut late = ports.subscribe(0).await;
        assert_eq!(early.reply().await, "closed", "although no further message has come");
        sleep(LONG_TIME).await;
        assert_eq!(publisher.ask("PUBLISH c next").await, "1");
        assert_eq!(late.reply().await, "[message c next]");
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_node_delays_only_the_first_message_and_gets_all_later() {
    let ports = start().await;
    let mut subscriber = ports.subscribe(0).await;
    let mut publisher = ports.connect(1);
    ports.cluster.hold(0);
    let started_at = Instant::now();
    for number in 0..5 {
        publisher.ask(&format!("PUBLISH c {number}")).await;
    }
    assert_eq!(started_at.elapsed().as_secs(), 1);
    ports.cluster.release(0);
    for number in 0..5 {
        assert_eq!(subscriber.reply().await, format!("[message c {number}]"));
    }
}

#[tokio::test(start_paused = true)]
async fn subscriber_that_does_not_read_is_disconnected() {
    let ports = start().await;
    let _subscriber = ports.subscribe(0).await;
    let script = "EVAL \"redis.call('publish', 'c', ('x'):rep(1024):rep(1024))\" 0";
    for (mib, too_slow) in [(30, 0), (5, 1)] {
        for _ in 0..mib {
            assert_eq!(ports.connect(1).ask(script).await, "nil");
        }
        assert_eq!(ports.servers[0].stats().subscribers_too_slow, too_slow);
    }
    sleep(Duration::from_secs(1)).await;
    let stats = ports.servers[0].stats();
    assert_eq!((stats.subscribers, stats.connections, stats.buffered_bytes), (0, 0, 0));
}

#[tokio::test(start_paused = true)]
async fn subscriber_that_comes_during_an_outage_is_disconnected_too() {
    // A quorum has removed the member from its views long before the list does.
    for (min_members, after_unlisting) in [(1, "closed"), (2, "[pong ]")] {
        let ports = start_on(Cluster::of(3).min_members(min_members)).await;
        ports.cluster.crash(2);
        assert_eq!(ports.subscribe(0).await.reply().await, "closed");
        sleep(LONG_TIME).await;
        let mut subscriber = ports.subscribe(0).await;
        sleep(LONG_TIME).await;
        assert_eq!(subscriber.ask("PING").await, "[pong ]");
        ports.cluster.set_views(&[0], &[0, 1]);
        if min_members > 1 {
            sleep(LONG_TIME).await;
            subscriber.send("PING\n").await;
        }
        assert_eq!(subscriber.reply().await, after_unlisting);
    }
}

#[tokio::test(start_paused = true)]
async fn transaction_whose_only_key_fails_publishes_nothing() {
    let ports = Ports::without_quorum(unsharded()).await;
    let (owner, other) = ports.owner_and_other();
    ports.cluster.crash(owner);
    assert!(ports.connect(other).ask("MULTI; SET a 1; PUBLISH c m; EXEC").await.contains("-ERR"));
    assert_eq!(ports.servers[other].stats().messages_published, 0);
}

#[tokio::test(start_paused = true)]
async fn subscriber_that_comes_after_a_calm_stop_stays() {
    let ports = start().await;
    // The stopping node's last message to the other one has failed long ago.
    ports.cluster.block(0);
    ports.connect(1).ask("PUBLISH c lost").await;
    ports.cluster.reconnect(0);
    sleep(LONG_TIME).await;
    ports.servers[1].0.relay.close_port(ports.db0(1)).await;
    ports.cluster.crash(1);
    let mut subscriber = ports.subscribe(0).await;
    sleep(LONG_TIME).await;
    assert_eq!(subscriber.ask("PING").await, "[pong ]");
}
