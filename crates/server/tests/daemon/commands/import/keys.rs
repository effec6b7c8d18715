//! Which keys are copied, and what arrives.

use std::collections::{BTreeMap, BTreeSet};

use redis::Commands;

use super::*;
use crate::cluster::{Cluster, TransportKind};
use crate::support::redis_client::{SHARDED_DATABASES, UNSHARDED_DATABASES};

#[tokio::test]
#[ignore = "needs redis"]
async fn every_type_arrives_with_its_expiry_in_its_database() {
    let source = redis_with(
        "DEBUG POPULATE 2500; SET string v EX 5000; HSET hash f v; EXPIRE hash 5000; \
         SELECT 15; SADD set 1 2; ZADD zset -inf a 0.1 b 1e300 c",
    );
    source.run::<()>(&[b"MSET", b"\xff\0\r\n", b"\xfe\0", b"empty", b""]);
    let (_node, target) = node_with("").await;
    assert_totals(&import(&source.url(), &target, &[]).await, [2506, 0, 0, 0]);

    assert_eq!(call::<Vec<String>>(&target, "MGET string empty key:2499"), ["v", "", "value:2499"]);
    assert_eq!(connect(&target).get::<_, Vec<u8>>(b"\xff\0\r\n").unwrap(), b"\xfe\0");
    assert_eq!(call::<Vec<String>>(&target, "HGETALL hash"), ["f", "v"]);
    assert_eq!(call::<BTreeSet<u32>>(&target, "SELECT 15; SMEMBERS set"), [1, 2].into());
    assert_eq!(call::<Vec<f64>>(&target, "SELECT 15; ZMSCORE zset a b c"), [f64::NEG_INFINITY, 0.1, 1e300]);
    for command in ["TTL string", "TTL hash"] {
        assert!((4000..=5000).contains(&call::<i64>(&target, command)), "{command}");
    }
    for command in ["TTL empty", "SELECT 15; TTL set"] {
        assert_eq!(call::<i64>(&target, command), -1, "{command}");
    }
}

#[tokio::test]
#[ignore = "needs redis"]
async fn large_collections_are_read_in_pages_and_arrive_through_any_node() {
    // Each collection is larger than an edit that one node sends to another.
    let members = Vec::from_iter((0..2000).map(|number| format!("{number} {number:0400}"))).join(" ");
    let source = redis_with(&format!("HSET hash {members}; SADD set {members}; ZADD zset {members}"));
    let config = format!("{REDIS_PORT}{SHARDED_DATABASES}copies = 2");
    let cluster = Cluster::start(TransportKind::Grpc, 2, &config).await;
    let contents = |url: &str| {
        let hash: BTreeMap<String, String> = call(url, "HGETALL hash");
        let set: BTreeSet<String> = call(url, "SMEMBERS set");
        (hash, set, call::<Vec<String>>(url, "ZRANGE zset 0 -1 WITHSCORES"))
    };
    for target in cluster.nodes.iter().map(url_of) {
        for flags in [&[][..], &["--replace"]] {
            call::<()>(&target, "DEL hash set zset");
            assert_totals(&import(&source.url(), &target, flags).await, [3, 0, 0, 0]);
            assert!(contents(&target) == contents(&source.url()));
        }
    }
}

#[tokio::test]
#[ignore = "needs redis"]
async fn repeated_import_keeps_existing_keys_unless_it_replaces_them_whole() {
    let source = redis_with("SET string old; SADD set a; HSET hash f v");
    let (_node, target) = node_with("").await;
    assert_totals(&import(&source.url(), &target, &[]).await, [3, 0, 0, 0]);
    call::<()>(&target, "SET string new; SADD set b; EXPIRE set 5000; SET hash new; SET own new");
    source.exec("SET late old");

    assert_totals(&import(&source.url(), &target, &[]).await, [1, 3, 0, 0]);
    assert_eq!(call::<Vec<String>>(&target, "MGET string hash late"), ["new", "new", "old"]);

    assert_totals(&import(&source.url(), &target, &["--replace"]).await, [4, 0, 0, 0]);
    assert_eq!(call::<Vec<String>>(&target, "MGET string own"), ["old", "new"]);
    assert_eq!(call::<Vec<String>>(&target, "SMEMBERS set"), ["a"]);
    assert_eq!(call::<i64>(&target, "TTL set"), -1);
    assert_eq!(call::<String>(&target, "HGET hash f"), "v");
}

#[tokio::test]
#[ignore = "needs redis"]
async fn pattern_and_urls_select_keys_and_databases() {
    let source = redis_with("SET s:0 v; SELECT 5; SADD s:5 v; SET other v");
    let (_node, target) = node_with("databases = 2").await;
    assert_fails(&import(&source.url(), &target, &[]).await, 2, "has no database 5");
    assert_fails(&import(&source.url(), &format!("{target}/1"), &[]).await, 2, "must name one too");

    let output = import(&format!("{}/5", source.url()), &format!("{target}/1"), &["--match", "s:*"]).await;
    assert_totals(&output, [1, 0, 0, 0]);
    assert_eq!(call::<Vec<String>>(&target, "SELECT 1; KEYS *"), ["s:5"]);
    assert_eq!(call::<u64>(&target, "DBSIZE"), 0);
}

#[tokio::test]
#[ignore = "needs redis"]
async fn skipped_keys_are_listed_and_the_others_are_copied() {
    let long = "x".repeat(100_000);
    let source = redis_with(&format!(
        "SET fine v; XADD stream * f v; SET string {long}; HSET hash a b f {long}; SETRANGE huge 67108864 x"
    ));
    source.run::<()>(&[b"LPUSH", b"\x1b[2J\n\xff", b"job"]);
    let (_node, target) = node_with("[groups.default]\nmax_value = '1KiB'").await;
    for flags in [&[][..], &["--replace"]] {
        let output = import(&source.url(), &target, flags).await;
        assert_totals(&output, [1, 0, 0, 5]);
        let stdout = String::from_utf8(output.stdout).unwrap();
        for line in [
            "\\x1b[2J\\x0a\\xff\tunsupported type: list",
            "stream\tunsupported type: stream",
            "string\ttoo-large",
            "hash\ttoo-large",
            "huge\ttoo large: over 64 MiB",
        ] {
            assert!(stdout.contains(&format!("skipped\tdb0\t{line}")), "{line}: {stdout}");
        }
        assert_eq!(call::<Vec<String>>(&target, "KEYS *"), ["fine"]);
    }
}

#[tokio::test]
#[ignore = "needs redis"]
async fn import_never_writes_to_an_origin() {
    let source = redis_with("SET users:1 cached");
    let origin = redis_with("SET 1 original");
    let group = format!("write = 'through'\norigin = {{ kind = 'redis', url = '{}' }}", origin.url());
    let (_node, target) = node_with(&format!("prefixes = ['users']\n[groups.users]\n{group}")).await;
    assert_totals(&import(&source.url(), &target, &["--replace"]).await, [0, 0, 0, 1]);
    assert_eq!(call::<String>(&origin.url(), "GET 1"), "original");
}

#[tokio::test]
#[ignore = "needs redis"]
async fn evictions_during_the_import_fail_it() {
    let source = redis_with("DEBUG POPULATE 400 key 10000");
    let (_node, target) = node_with("[groups.default]\ncapacity = '1MiB'").await;
    assert_fails(&import(&source.url(), &target, &[]).await, 1, "raise the group's capacity");
    assert_totals(&import(&source.url(), &target, &["--match", "none"]).await, [0; 4]);
}

#[tokio::test]
#[ignore = "needs redis"]
async fn evictions_on_another_node_fail_the_import() {
    let source = redis_with("DEBUG POPULATE 2000 key 2000");
    let config = format!("{REDIS_PORT}{UNSHARDED_DATABASES}capacity = '1MiB'");
    let cluster = Cluster::start(TransportKind::Grpc, 2, &config).await;
    for target in cluster.nodes.iter().map(url_of) {
        assert_fails(&import(&source.url(), &target, &[]).await, 1, "Larder no longer has");
    }
}

#[tokio::test]
#[ignore = "needs redis"]
async fn collection_of_many_pages_keeps_its_expiry_and_leaves_no_other_key() {
    let members = String::from_iter((0..32_000).map(|number| format!(" m{number}")));
    let source = redis_with(&format!("SADD lasting{members}; SADD ending{members}; EXPIRE ending 5000"));
    let (_node, target) = node_with("").await;
    assert_totals(&import(&source.url(), &target, &[]).await, [2, 0, 0, 0]);
    let replies = ["DBSIZE", "SCARD lasting", "SCARD ending", "TTL lasting"].map(|it| call::<i64>(&target, it));
    assert_eq!(replies, [2, 32_000, 32_000, -1]);
    assert!((4000..=5000).contains(&call::<i64>(&target, "TTL ending")));
    assert!(call::<String>(&target, "INFO commandstats").contains("cmdstat_renamenx:calls=2"));
}

#[tokio::test]
#[ignore = "needs redis"]
async fn keys_that_a_prefix_would_make_one_are_reported() {
    let source = redis_with("MSET carts:1 first other:1 first; SELECT 3; MSET carts:1 second carts:2 v other:1 second");
    let (_node, target) = node_with("prefixes = ['carts']\n[groups.carts]").await;
    for flags in [&[][..], &["--replace"]] {
        let output = import(&source.url(), &target, flags).await;
        assert_totals(&output, [4, 0, 0, 1]);
        assert!(output.stdout.starts_with(b"skipped\tdb3\tcarts:1\tdb0 has it too"), "{output:?}");
        assert_eq!(call::<Vec<String>>(&target, "SELECT 3; MGET carts:1 carts:2 other:1"), ["first", "v", "second"]);
        assert_eq!(["DBSIZE", "SELECT 3; DBSIZE"].map(|it| call::<u64>(&target, it)), [1, 1], "a marker is left");
    }
}

#[tokio::test]
async fn larder_source_is_copied_with_the_groups_of_its_prefixes() {
    let config = "prefixes = ['carts']\n[groups.carts]";
    let ((_old, source), (_new, target)) = (node_with(config).await, node_with(config).await);
    call::<()>(&source, "SET carts:1 v; SELECT 5; SET session v");
    assert_fails(&import(&source, &target, &[]).await, 2, "--source-prefixes");
    assert_fails(&import(&source, &target, &["--source-prefixes=cart"]).await, 2, "has no prefix");
    assert_totals(&import(&source, &target, &["--source-prefixes=carts"]).await, [2, 0, 0, 0]);
    assert_eq!(call::<Vec<String>>(&target, "SELECT 5; MGET carts:1 session"), ["v", "v"]);
}

#[tokio::test]
async fn own_cluster_is_refused_as_a_source_under_any_address() {
    let cluster = Cluster::start(TransportKind::Grpc, 2, &format!("{REDIS_PORT}{SHARDED_DATABASES}")).await;
    let [one, other] = [&cluster[0], &cluster[1]].map(url_of);
    call::<()>(&one, "SET k first; SELECT 1; SET k second");
    let relay = races::interfering(&one, "no request has this", "PING").await;
    for (source, target) in
        [(&*one, &*one), (&other, &one), (&relay, &one), (&format!("{other}/0"), &format!("{one}/1"))]
    {
        let output = import(source, target, &["--replace", "--source-prefixes="]).await;
        assert_fails(&output, 2, "are one cluster");
    }
    assert_eq!(call::<String>(&one, "SELECT 1; GET k"), "second");
    assert_eq!(["DBSIZE", "SELECT 1; DBSIZE"].map(|it| call::<u64>(&one, it)), [1, 1], "a marker is left");
}
