//! Groups that reject writes when they are full.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_full_group_rejects_only_what_needs_room_and_loses_nothing_to_a_crash() {
    let config = GroupConfig { capacity_bytes: 256 << 10, ..GroupConfig::default() };
    let settings = GroupConfig { keeps_copies: true, rejects_when_full: true, ..config };
    let ports = Ports::with_db0(settings).await;
    let (mut client, value) = (ports.connect(0), "x".repeat(1_000));
    let mut stored = Vec::new();
    for key in (0..400).map(|number| format!("k{number}")) {
        match client.ask(&format!("SET {key} {value} EX 600")).await.as_str() {
            "OK" => stored.push(key),
            error => assert!(error.starts_with("-OOM ") && error.contains("groups.db0.capacity"), "{error}"),
        }
    }
    assert!((250..350).contains(&stored.len()), "{}", stored.len());
    let info = client.ask("INFO memory").await;
    let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    assert_eq!([field("maxmemory:"), field("maxmemory_policy:")], ["262144", "noeviction"]);
    assert!(field("used_memory:").parse::<u64>().unwrap() > 250_000, "{info}");

    ports.crash_and_unlist(2);
    tokio::time::sleep(Duration::from_secs(15)).await;
    assert!((0..2).all(|node| ports.db0(node).copies().unwrap().stats().slots_without_copy == 0));
    assert_eq!(client.ask(&format!("EXISTS {}", stored.join(" "))).await, stored.len().to_string());
    for growing in ["APPEND k1 x", "SADD new x", "MSETNX {t}a 1 {t}b 1"] {
        client.assert_fails(growing, "OOM").await;
    }
    assert_eq!(
        client.ask(&format!("EXPIRE k0 9; SET k1 {value}; SET k2 x; DEL k3; SETNX k4 x{value}")).await,
        "1; OK; OK; 1; 0"
    );

    tokio::time::sleep(Duration::from_secs(600)).await;
    (0..2).for_each(|node| _ = ports.db0(node).parts().sweep(usize::MAX));
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(client.ask("SADD new x").await, "1");
}

#[tokio::test(start_paused = true)]
async fn large_values_are_not_evicted_from_their_shards_and_a_flush_makes_room_at_once() {
    let config = GroupConfig { capacity_bytes: 16 << 20, ..GroupConfig::default() };
    let settings = GroupConfig { is_unsharded: true, rejects_when_full: true, ..config };
    let ports = Ports::with_db0(settings).await;
    let mut client = ports.connect(0);
    client.ask(&numbered("SETRANGE large# 900000 x", 4, "; ")).await;
    let replies = client.ask(&numbered("SETRANGE small# 39999 x", 400, "; ")).await;
    assert!(replies.contains("OOM"));
    assert_eq!(client.ask("DBSIZE").await, (4 + replies.matches("40000").count()).to_string());
    assert_eq!(client.ask("FLUSHDB; SETRANGE new 39999 x").await, "OK; 40000");
}

#[tokio::test(start_paused = true)]
async fn an_owner_with_room_rejects_writes_while_its_holder_is_full() {
    let settings =
        GroupConfig { is_unsharded: true, keeps_copies: true, rejects_when_full: true, ..GroupConfig::default() };
    let ports = Ports::with_db0(settings).await;
    let (owner, other) = ports.owner_and_other();
    for holder in (0..3).filter(|node| *node != owner) {
        ports.db0(holder).set_config(GroupConfig { capacity_bytes: 256 << 10, ..GroupConfig::default() }).unwrap();
    }
    let mut client = ports.connect(other);
    for (first, then) in [("SETRANGE a 300000 x", "-OOM"), ("DEL a", "OK")] {
        client.ask(first).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(client.ask("SET b 1").await.starts_with(then), "after {first}");
    }
}
