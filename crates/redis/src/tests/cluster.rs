//! Commands on keys that several nodes own.

use futures_util::future::join_all;
use larder_core::stats::WriteResult;
use tokio::time::{Instant, advance};

use super::*;

#[tokio::test(start_paused = true)]
async fn a_transaction_is_atomic_for_each_key() {
    let ports = Ports::new().await;
    let transaction =
        "MULTI; INCR a; INCR b; PING; EVAL 'return redis.call(\"incr\", KEYS[1])' 1 a; MGET a b; DEL a b; EXEC";
    for replies in join_all((0..30).map(async |index| ports.connect(index % 3).ask(transaction).await)).await {
        assert!(replies.ends_with("[1 1 PONG 2 [2 1] 2]"), "{replies}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_pipeline_takes_one_round_trip_to_its_owners() {
    let ports = Ports::new().await;
    let (mut client, start) = (ports.connect(0), Instant::now());
    let replies = client.ask(&numbered("SET a# 1; INCR b#; GET c#; INCR b#", 50, "; ")).await;
    assert_eq!(replies, numbered("OK; 1; nil; 2", 50, "; "));
    assert!(start.elapsed() <= Duration::from_millis(4), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn the_writes_of_a_pipeline_share_one_request_per_owner() {
    let ports = Ports::new().await;
    let (mut client, view) = (ports.connect(0), ports.cluster.nodes[0].view());
    let requests = || view.peers().map(|peer| peer.stats().duration.snapshot().count).sum::<u64>();
    assert_eq!(client.ask(&numbered("SET a# #; HSET b# f 1", 40, "; ")).await, numbered("OK; 1", 40, "; "));
    assert_eq!(requests(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_silent_owner_does_not_delay_the_writes_of_other_keys() {
    let ports = Ports::new().await;
    ports.cluster.hold(2);
    let large = ports.key_owned_by(1);
    let mut writer = ports.connect(0);
    writer.send(&format!("MSET {} {large} {}\n", numbered("a# 1", 40, " "), "x".repeat(9_000))).await;
    tokio::time::sleep(Duration::from_millis(10)).await;
    assert_eq!(ports.connect(1).ask(&format!("STRLEN {large}")).await, "9000");
}

#[tokio::test(start_paused = true)]
async fn scans_and_flushes_wait_for_earlier_commands_and_cover_one_database() {
    let ports = Ports::new().await;
    let (pairs, keys) = (numbered("k# #", 2_500, " "), numbered("k#", 2_500, " "));
    let mut client = ports.connect(0);
    assert_eq!(client.ask(&format!("MSET {pairs}; DBSIZE; EXISTS {keys}")).await, "OK; 2500; 2500");
    assert_eq!(client.ask("SELECT 1; SET s 1; HSET h f 1; SCAN 0 TYPE hash").await, "OK; OK; 1; [0 [h]]");
    assert_eq!(ports.connect(1).ask("KEYS *2499; SET x 1; FLUSHDB; SET y 1; KEYS *").await, "[k2499]; OK; OK; OK; [y]");
    assert_eq!(client.ask("DBSIZE; FLUSHALL; DBSIZE").await, "2; OK; 0");
}

#[tokio::test(start_paused = true)]
async fn keys_expire_on_time_despite_updates() {
    let ports = Ports::new().await;
    let mut client = ports.connect(0);
    client.ask("SET a 1 EX 100; HSET b f 1; EXPIRE b 100; SETEX c 100 1").await;
    advance(Duration::from_secs(99)).await;
    assert_eq!(client.ask("INCR a; HSET b g 1; PERSIST c; TTL a").await, "2; 1; 1; 1");
    advance(Duration::from_secs(1)).await;
    assert_eq!(ports.connect(1).ask("EXISTS a b; TTL c").await, "0; -1");
}

#[tokio::test(start_paused = true)]
async fn a_command_fails_if_one_of_its_owners_is_unreachable() {
    let ports = Ports::without_quorum(GroupConfig::default()).await;
    ports.cluster.block(2);
    for command in ["DEL", "MSET"] {
        ports.connect(0).assert_fails(&format!("{command} {}", numbered("k#", 40, " ")), "owner-unreachable").await;
    }
    ports.connect(0).assert_fails("SCAN 0 COUNT 100; PING", "; closed").await;
}

#[tokio::test(start_paused = true)]
async fn a_part_of_a_large_collection_is_read_at_its_owner() {
    let ports = Ports::new().await;
    let fill = format!("HSET h {0}; SADD s {0}; ZADD z {0}", numbered("# #", 6_000, " "));
    assert_eq!(ports.connect(0).ask(&fill).await, "6000; 6000; 6000");
    let hits = || Vec::from_iter(ports.servers.iter().map(|server| server.0.context.hits.sum()));
    for (read, expected) in
        [("HGET h 77", "77"), ("SISMEMBER s 77", "1"), ("ZRANGE z 76 77", "[76 77]"), ("TTL h", "-1")]
    {
        let before = hits();
        for node in 0..3 {
            assert_eq!(ports.connect(node).ask(read).await, expected);
        }
        assert!(hits().iter().zip(before).any(|(now, before)| now - before == 3), "{read} ran on several nodes");
    }
    for node in 0..3 {
        let mut client = ports.connect(node);
        assert_eq!(client.ask(&format!("HSET h 77 {node}")).await, "0");
        assert_eq!(ports.connect((node + 1) % 3).ask("HGET h 77").await, node.to_string());
        // This part is too large for a reply of the owner.
        assert_eq!(client.ask("ZRANGE z 0 -1 WITHSCORES").await, format!("[{}]", numbered("# #", 6_000, " ")));
    }
}

#[tokio::test(start_paused = true)]
async fn a_hash_has_its_plain_encoding_in_the_store() {
    let ports = Ports::new().await;
    ports.connect(0).ask("HSET h b 1 a 22").await;
    let value = ports.db0(1).get("h", Duration::from_secs(1)).await.unwrap().value.unwrap();
    assert_eq!(value.content_type(), Some("application/vnd.larder.hash"));
    assert_eq!(&*value, b"\0\0\0\x01b\0\0\0\x011\0\0\0\x01a\0\0\0\x0222");
}

#[tokio::test(start_paused = true)]
async fn a_bad_key_or_size_changes_nothing() {
    let ports = Ports::new().await;
    let mut client = ports.connect(0);
    client.assert_fails(&format!("MSET a 1 users:{} 2", "k".repeat(1_025)), "1024").await;
    client.assert_fails("SETRANGE a 8388608 x", "max_value").await;
    assert_eq!(client.ask("DBSIZE; SETRANGE a 8388607 x").await, "0; 8388608");
    let replies = client.ask(&format!("MGET {}; EVAL 'return 1' 0; SET b 1", numbered("a", 65, " "))).await;
    assert_eq!(replies.matches("send fewer at once").count(), 3);
}

#[tokio::test(start_paused = true)]
async fn commands_in_place_give_the_replies_of_forwarded_ones() {
    let ports = Ports::new().await;
    let commands = "SET a 1 EX 50; SET a 2 NX; SETNX a 3; INCR a; TTL a; APPEND a x; INCR a; GET a; SET a 1 XX GET; \
        SET a 1 EXAT 1; EXISTS a; SET a 1 EX 0; HSET a f 1 g 2; HINCRBY a f 2; GET a; EXPIRE a 9; HGETALL a; HDEL a f g; \
        ZADD a 1.5 m; ZINCRBY a 1 m; DEL a; EVAL \"return {redis.call('incr', KEYS[1]), true, ARGV[1]}\" 1 a b; \
        EVAL \"redis.call('incr', KEYS[1]) error('x')\" 1 a; GETDEL a; DEL a";
    let mut replies = Vec::new();
    // One of the nodes owns the key.
    for node in 0..3 {
        let (mut client, mut one_by_one) = (ports.connect(node), Vec::new());
        for command in commands.split("; ") {
            one_by_one.push(client.ask(command).await);
        }
        replies.extend([one_by_one.join("; "), client.ask(commands).await]);
        // Beside other keys, a command travels in a batch.
        let (others, mut batched) = (numbered("; DEL other#", 6, ""), Vec::new());
        for command in commands.split("; ") {
            batched.push(client.ask(&format!("{command}{others}")).await.replace(&"; 0".repeat(6), ""));
        }
        replies.push(batched.join("; "));
    }
    assert!(replies.iter().all(|reply| *reply == replies[0]), "{replies:#?}");
}

#[tokio::test(start_paused = true)]
async fn a_put_that_fails_does_so_alike_on_every_node() {
    let ports = Ports::new().await;
    let conflicts = || (0..3).map(|node| ports.db0(node).stats().writes.of(WriteResult::Conflict).sum()).sum::<u64>();
    ports.connect(0).ask(&numbered("SET k# 1", 12, "; ")).await;
    let too_large = "x".repeat(GroupConfig::default().value_len_max + 1);
    for node in 0..3 {
        let (mut client, before) = (ports.connect(node), conflicts());
        assert_eq!(client.ask(&numbered("SET k# 2 NX", 12, "; ")).await, numbered("nil", 12, "; "));
        assert_eq!(conflicts() - before, 12);
        client.send(&format!("*3\r\n$3\r\nSET\r\n$1\r\na\r\n${}\r\n{too_large}\r\n", too_large.len())).await;
        let reply = client.reply().await;
        assert!(reply.starts_with("-ERR too-large"), "{reply}");
    }
}
