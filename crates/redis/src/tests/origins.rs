//! Groups with an origin.

use futures_util::future::join_all;
use larder_core::internal::RedisDel;

use super::*;

#[tokio::test(start_paused = true)]
async fn gets_load_and_sets_follow_the_write_mode() {
    let ports = Ports::new().await;
    ports.cluster.table.set("1", "ada");
    let mut client = ports.connect(0);
    assert_eq!(client.ask("MGET users:1 1 reports:1 users:2 users1").await, "[ada nil ada nil nil]");
    assert_eq!(client.ask("SETNX users:1 eve; SET users:2 bob; GET users:2").await, "0; OK; bob");
    assert_eq!(client.ask("KEYS reports:*; KEYS *").await, "[reports:1]; []");
    client.assert_fails("SET reports:1 eve", "read-only").await;
    for command in ["INCR users:1", "HGET users:1 f", "EVAL 'return 1' 1 users:1", "SET users:1 eve XX"] {
        client.assert_fails(command, "has an origin").await;
    }
    assert_eq!(["1", "2"].map(|key| ports.cluster.table.row(key).unwrap()), ["ada", "bob"]);
}

#[tokio::test(start_paused = true)]
async fn removals_invalidate_and_fail_if_the_origin_was_meant() {
    let ports = Ports::new().await;
    let mut client = ports.connect(0);
    for (command, in_read_only_group, in_writing_group) in [
        ("DEL #", None, Some("redis_del")),
        ("UNLINK #", None, Some("redis_del")),
        ("GETDEL #", Some("GET and DEL"), Some("redis_del")),
        ("EXPIRE # 0", None, Some("use DEL")),
        ("PEXPIREAT # 1", None, Some("use DEL")),
        ("EXPIRE # 9", None, Some("use DEL")),
        ("GETEX # EX 9", None, Some("use DEL")),
        ("FLUSHALL", None, None),
    ] {
        for (key, advice) in [("reports:1", in_read_only_group), ("users:1", in_writing_group)] {
            ports.cluster.table.set("1", "old");
            assert_eq!(client.ask(&format!("FLUSHALL; GET {key}")).await, "OK; old");
            ports.cluster.table.set("1", "new");
            let reply = client.ask(&command.replace('#', key)).await;
            assert!(advice.map_or(!reply.contains("ERR"), |advice| reply.contains(advice)), "{command} {key}: {reply}");
            assert_eq!(ports.connect(1).ask(&format!("GET {key}")).await, "new", "{command} {key}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn set_is_refused_if_the_origin_would_keep_the_key_past_its_expiry() {
    let ports = Ports::new().await;
    let mut client = ports.connect(0);
    for command in ["SET users:1 ada EX 5", "SET users:1 ada NX PX 5000", "SETEX users:1 5 ada"] {
        client.assert_fails(command, "write_ttl").await;
    }
    assert_eq!(ports.cluster.table.row("1"), None);
}

async fn cluster_with(redis_del: RedisDel) -> Ports {
    let ports = Ports::new().await;
    for server in &ports.servers {
        server
            .0
            .node
            .group("users")
            .unwrap()
            .parts()
            .update_config(|config| config.redis_del = Some(redis_del))
            .unwrap();
    }
    ports
}

#[tokio::test(start_paused = true)]
async fn del_can_be_set_to_invalidate() {
    let ports = cluster_with(RedisDel::Invalidate).await;
    let mut client = ports.connect(0);
    assert_eq!(client.ask("SET users:1 ada; DEL users:1; DEL users:1; GET users:1").await, "OK; 1; 0; ada");
    client.assert_fails("GETDEL users:1", "redis_del").await;
}

#[tokio::test(start_paused = true)]
async fn del_can_be_set_to_delete_at_the_origin() {
    let ports = cluster_with(RedisDel::Delete).await;
    let mut client = ports.connect(0);
    assert_eq!(client.ask("GET users:2").await, "nil");
    ["1", "2"].into_iter().for_each(|key| ports.cluster.table.set(key, "row"));
    assert_eq!(client.ask("DEL users:1 users:2 users:3; DEL users:1").await, "1; 0");
    assert_eq!(["1", "2"].map(|key| ports.cluster.table.row(key)), [None, None]);
}

#[tokio::test(start_paused = true)]
async fn del_deletes_a_value_that_cannot_be_loaded() {
    let ports = cluster_with(RedisDel::Delete).await;
    ports.cluster.table.set("1", &"x".repeat(GroupConfig::default().value_len_max + 1));
    assert_eq!(ports.connect(0).ask("DEL users:1").await, "1");
    assert_eq!(ports.cluster.table.row("1"), None);
}

#[tokio::test(start_paused = true)]
async fn del_fails_if_it_cannot_tell_whether_the_key_exists() {
    let ports = cluster_with(RedisDel::Delete).await;
    ports.cluster.table.pause_loads();
    ports.connect(0).assert_fails("DEL users:1", "ERR").await;
}

#[tokio::test(start_paused = true)]
async fn only_one_of_concurrent_removals_gets_the_key() {
    let ports = cluster_with(RedisDel::Delete).await;
    for (command, expected) in [("GETDEL users:1", ["nil", "nil", "token"]), ("DEL users:1", ["0", "0", "1"])] {
        assert_eq!(ports.connect(0).ask("SET users:1 token").await, "OK");
        let mut replies = join_all((0..3).map(async |node| ports.connect(node).ask(command).await)).await;
        replies.sort();
        assert_eq!(replies, expected);
        assert_eq!(ports.cluster.table.row("1"), None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pipeline_starts_no_write_after_a_minute() {
    let ports = Ports::new().await;
    ports.cluster.table.pause_writes();
    let start = tokio::time::Instant::now();
    assert!(ports.connect(0).ask(&numbered("SET users:1 #", 20, "; ")).await.ends_with("the rest didn't run"));
    assert!(start.elapsed() < Duration::from_secs(71));
}
