//! Groups with an origin.

use super::*;

#[tokio::test(start_paused = true)]
async fn gets_load_and_sets_follow_the_write_mode() {
    let cluster = Cluster::new().await;
    cluster.table.set("1", "ada");
    let mut client = cluster.connect(0);
    assert_eq!(client.ask("MGET users:1 1 reports:1 users:2 users1").await, "[ada nil ada nil nil]");
    assert_eq!(client.ask("SETNX users:1 eve; SET users:2 bob; GET users:2").await, "0; OK; bob");
    assert_eq!(client.ask("KEYS reports:*; KEYS *").await, "[reports:1]; []");
    client.assert_fails("SET reports:1 eve", "read-only").await;
    for command in ["INCR users:1", "HGET users:1 f", "EVAL 'return 1' 1 users:1", "SET users:1 eve XX"] {
        client.assert_fails(command, "has an origin").await;
    }
    assert_eq!(["1", "2"].map(|key| cluster.table.row(key).unwrap()), ["ada", "bob"]);
}

#[tokio::test(start_paused = true)]
async fn removals_only_invalidate() {
    let cluster = Cluster::new().await;
    let mut client = cluster.connect(0);
    for command in
        ["DEL #", "UNLINK #", "GETDEL #", "EXPIRE # 0", "PEXPIREAT # 1", "EXPIRE # 9", "GETEX # EX 9", "FLUSHALL"]
    {
        assert_eq!(client.ask("SET users:1 old").await, "OK");
        cluster.table.set("1", "new");
        assert_eq!(client.ask("GET users:1").await, "old");
        client.ask(&command.replace('#', "users:1")).await;
        assert_eq!(cluster.connect(1).ask("GET users:1").await, "new", "{command}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_origin_gets_no_expiry() {
    let cluster = Cluster::new().await;
    let replies = cluster.connect(0).ask("SET users:1 ada EX 5; DEL users:1; TTL users:1").await;
    assert_eq!(replies, "OK; 1; -1");
}

#[tokio::test(start_paused = true)]
async fn a_pipeline_starts_no_write_after_a_minute() {
    let cluster = Cluster::new().await;
    cluster.table.pause_writes();
    let start = tokio::time::Instant::now();
    assert!(cluster.connect(0).ask(&numbered("SET users:1 #", 20, "; ")).await.ends_with("the rest didn't run"));
    assert!(start.elapsed() < Duration::from_secs(71));
}
