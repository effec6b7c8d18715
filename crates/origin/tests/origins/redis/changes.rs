//! Tests the client tracking change feed against real servers.

use futures_util::{FutureExt, StreamExt};
use larder_core::{
    Found,
    changes::{ChangeFeed, Changed, Changes, SILENCE_MAX},
};
use larder_net::CONNECTION_AGE_MAX;
use larder_origin::{RedisChanges, RedisConfig, RedisOrigin};
use larder_testkit::{
    clock::skip_time,
    loopback::ReservedPort,
    poll::poll_until,
    proxy::Proxy,
    servers::{RedisServer, Server},
};
use tokio::time::timeout;

use super::{
    SECRET, key, load,
    servers::{TIMEOUT, start_cluster, wait_until},
};

pub(super) async fn listen(config: &RedisConfig) -> Changes {
    RedisChanges::new(config).unwrap().listen().await.unwrap()
}

pub(super) async fn next(changes: &mut Changes) -> Result<Changed, String> {
    let next = timeout(TIMEOUT, changes.next()).await.expect("a change is reported");
    next.expect("an error comes before the end").map_err(|error| error.to_string())
}

/// Sets a key, and expects it as the next changed key. A failover may be reported more than once before it.
async fn assert_reported(server: &RedisServer, name: &str, changes: &mut Changes) {
    server.exec(&format!("SET {name} v"));
    let mut changed = next(changes).await;
    while changed == Ok(Changed::Everything) {
        changed = next(changes).await;
    }
    assert_eq!(changed, Ok(Changed::Key(key(name))));
}

async fn listen_error(config: &RedisConfig) -> String {
    let error = RedisChanges::new(config).unwrap().listen().await.map(drop).unwrap_err().to_string();
    assert!(!error.contains(SECRET), "{error}");
    error
}

#[tokio::test]
#[ignore = "needs redis"]
async fn every_kind_of_change_below_the_prefix_is_reported() {
    let server = RedisServer::with_password(&[]);
    let mut changes = listen(&RedisConfig::new(server.socket_url(SECRET)).prefix("p:")).await;
    server.exec(&format!("MSET other v p: v p:{} v", "long".repeat(300)));
    for command in ["SET p:k 1", "INCR p:k", "RENAME p:k other", "EVAL redis.call('set',KEYS[1],1) 1 p:k", "DEL p:k"] {
        server.exec(command);
        assert_eq!(next(&mut changes).await, Ok(Changed::Key(key("k"))), "{command}");
    }
    server.run::<()>(&[b"SET", b"p:\xff\0", b"v", b"PX", b"500"]);
    for event in ["set", "expired"] {
        assert_eq!(next(&mut changes).await, Ok(Changed::Key(key(b"\xff\0"))), "{event}");
    }
    for command in ["FLUSHDB", "FLUSHALL ASYNC"] {
        server.exec(command);
        assert_eq!(next(&mut changes).await, Ok(Changed::Everything), "{command}");
    }
    drop(changes);
    wait_until("closing the connection", || server.reply_contains("INFO clients", "tracking_clients:0")).await;
}

#[tokio::test]
#[ignore = "needs redis"]
async fn queue_overflow_is_reported_as_everything_changed() {
    let server = RedisServer::with_password(&[]);
    let mut changes = listen(&RedisConfig::new(server.socket_url(SECRET))).await;
    server.run::<()>(&[b"EVAL", b"for n = 1, 17000 do redis.call('set', n, 1) end", b"0"]);
    assert_eq!(next(&mut changes).await, Ok(Changed::Everything));
}

#[tokio::test]
#[ignore = "needs redis"]
async fn a_connection_that_breaks_or_goes_silent_is_noticed() {
    let mut server = RedisServer::with_password(&[]);
    let config = RedisConfig::new(server.socket_url(SECRET));
    let mut changes = listen(&config).await;
    server.exec("CLIENT KILL TYPE normal");
    assert!(next(&mut changes).await.unwrap_err().contains("closed the connection"));
    assert!(changes.next().await.is_none());

    let mut changes = listen(&config).await;
    server.pause();
    tokio::time::pause();
    let silent = timeout(SILENCE_MAX, next(&mut changes)).await.expect("silence is noticed in time");
    tokio::time::resume();
    assert!(silent.unwrap_err().contains("does not answer"));
    server.kill();
    assert!(listen_error(&config).await.contains("can't be reached"));
}

#[tokio::test]
#[ignore = "needs redis"]
async fn missing_permission_or_command_is_named_in_the_error() {
    let server = RedisServer::with_password(&[]);
    server.exec(&format!("ACL SETUSER larder on >{SECRET} ~* +get"));
    let config = RedisConfig::new(format!("redis://larder:{SECRET}@{}", server.address()));
    assert!(listen_error(&config).await.ends_with("grant it +client|tracking"));
    assert!(listen_error(&config.clone().cluster()).await.ends_with("grant it +cluster|slots"));
    let sentinel = start_sentinel(&server);
    let watched = RedisConfig::new(format!("redis://larder:{SECRET}@{}", sentinel.address()));
    let error = listen_error(&watched.sentinel("main").sentinel_password(SECRET)).await;
    assert!(error.ends_with("grant it +role"), "{error}");
    server.exec("ACL SETUSER larder +client|tracking");
    assert_reported(&server, "k", &mut listen(&config).await).await;

    for command in ["HELLO", "CLIENT"] {
        let old = RedisServer::with_password(&["--rename-command", command, ""]);
        let error = listen_error(&RedisConfig::new(old.socket_url(SECRET))).await;
        assert!(error.contains(command) && error.contains("Redis 6"), "{error}");
    }
}

fn start_sentinel(primary: &RedisServer) -> RedisServer {
    let port = primary.address().port();
    RedisServer::sentinel(&format!("sentinel monitor main 127.0.0.1 {port} 1\nsentinel auth-pass main {SECRET}\n"))
}

#[tokio::test]
#[ignore = "needs redis"]
async fn feed_follows_a_sentinel_failover_and_detects_the_demotion() {
    let first = RedisServer::with_password(&["--repl-diskless-sync-delay", "0"]);
    let second = RedisServer::with_password(&["--replicaof", "127.0.0.1", &first.address().port().to_string()]);
    wait_until("the replica", || second.reply_contains("INFO replication", "master_link_status:up")).await;
    let mut sentinel = start_sentinel(&first);
    let dead_seed = ReservedPort::reserve();
    let url = format!("redis://:{SECRET}@{},{}", dead_seed.address(), sentinel.address());
    let mut changes = listen(&RedisConfig::new(url).sentinel("main").sentinel_password(SECRET)).await;
    assert_reported(&first, "before", &mut changes).await;

    wait_until("a failover", || sentinel.reply_contains("SENTINEL FAILOVER main", "OK")).await;
    assert_eq!(next(&mut changes).await, Ok(Changed::Everything));
    sentinel.stop();
    assert_reported(&second, "after", &mut changes).await;
    // A Sentinel does this some 10 s later. Until then nodes may load old values from the old primary.
    first.exec("CLIENT KILL TYPE normal");
    assert!(next(&mut changes).await.unwrap_err().contains(&first.address().to_string()));
}

#[tokio::test]
#[ignore = "needs redis"]
async fn feed_tracks_existing_new_and_promoted_cluster_primaries() {
    // The keys a, b and c are in the slots 15495, 3300 and 7365.
    let [mut seed, other, added, replica] = start_cluster([Some("0 9999"), Some("10000 16383"), None, None]).await;
    let id = |server: &RedisServer| server.run::<String>(&[b"CLUSTER", b"MYID"]);
    replica.exec(&format!("CLUSTER REPLICATE {}", id(&seed)));
    let dead_seed = ReservedPort::reserve();
    let url = format!("redis://:{SECRET}@{},{}", dead_seed.address(), seed.address());
    let feed = RedisChanges::new(&RedisConfig::new(url).cluster()).unwrap();
    let mut changes = feed.listen().await.unwrap();
    assert_reported(&other, "a", &mut changes).await;
    assert_reported(&seed, "b", &mut changes).await;

    added.exec(&format!("CLUSTER SETSLOT 7365 IMPORTING {}", id(&seed)));
    for node in [&added, &seed, &other] {
        node.exec(&format!("CLUSTER SETSLOT 7365 NODE {}", id(&added)));
    }
    assert_eq!(next(&mut changes).await, Ok(Changed::Everything));
    assert_reported(&added, "c", &mut changes).await;

    // Stop the only working node listed in the URL.
    seed.stop();
    assert!(next(&mut changes).await.is_err());
    replica.exec("CLUSTER FAILOVER TAKEOVER");
    let sees_failover = |node: &RedisServer| {
        let nodes: String = node.run(&[b"CLUSTER", b"NODES"]);
        nodes.lines().any(|line| line.starts_with(&id(&replica)) && line.contains(" 0-"))
    };
    wait_until("the failover", || sees_failover(&other) && sees_failover(&added)).await;
    assert_reported(&replica, "b", &mut feed.listen().await.unwrap()).await;
}

#[tokio::test]
#[ignore = "needs redis"]
async fn loads_and_the_feed_follow_a_move_but_keep_their_connections_while_no_new_one_opens() {
    let [old, new] = [(); 2].map(|()| RedisServer::without_persistence("redis-server", &[]));
    old.exec("SET k old");
    new.exec("SET k new");
    let (name, nowhere) = (Proxy::before(old.address()).await, ReservedPort::reserve());
    let config = RedisConfig::new(format!("redis://{}", name.address));
    let origin = RedisOrigin::new(config.clone()).unwrap();
    let loads = async |expected: &'static str| load(&origin, "k").await.unwrap().found == Found::Value(expected.into());
    assert!(loads("old").await);
    name.redirect(nowhere.address()).await;
    skip_time(2 * CONNECTION_AGE_MAX).await;
    assert!(loads("old").await);

    name.redirect(old.address()).await;
    let mut changes = listen(&config).await;
    assert!(changes.next().now_or_never().is_none());
    name.redirect(new.address()).await;
    skip_time(CONNECTION_AGE_MAX).await;
    assert_eq!(next(&mut changes).await, Ok(Changed::Everything));
    assert_reported(&old, "at-old", &mut changes).await;
    assert_reported(&new, "at-new", &mut changes).await;
    poll_until(TIMEOUT, "the move", async || loads("new").await).await;
}
