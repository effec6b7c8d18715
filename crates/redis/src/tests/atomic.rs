//! Scripts over several keys, `WATCH` and `RENAME`, while other clients write.

use futures_util::future::join_all;

use super::*;

#[tokio::test(start_paused = true)]
async fn a_script_is_atomic_for_keys_with_one_hash_tag() {
    let ports = Ports::new().await;
    let script = "return redis.call('incr', KEYS[1]) + redis.call('decr', KEYS[2])";
    // Opposite orders would deadlock if the keys' turns were taken as they come.
    let run = async |index: usize| {
        let keys = ["{t}a {t}b", "{t}b {t}a"][index % 2];
        ports.connect(index % 3).ask(&numbered(&format!("EVAL \"{script}\" 2 {keys}"), 5, "; ")).await
    };
    assert_eq!(join_all((0..30).map(run)).await, ["0; 0; 0; 0; 0"; 30]);
    let mut client = ports.connect(0);
    let too_long = "redis.call('mset', KEYS[1], 7, KEYS[2], 7) while true do end";
    client.assert_fails(&format!("EVAL \"{too_long}\" 2 {{t}}a {{t}}b"), "nothing was written").await;
    let keys = String::from_iter((10_000..42_769).map(|number| format!("$8\r\n{{t}}{number}\r\n")));
    client.send(&format!("*32772\r\n$4\r\nEVAL\r\n$6\r\nreturn\r\n$5\r\n32769\r\n{keys}")).await;
    assert!(client.reply().await.contains("up to 32768 keys"));
    assert_eq!(client.ask("MGET {t}a {t}b").await, "[0 0]");
}

#[tokio::test(start_paused = true)]
async fn scripts_over_several_keys_stay_whole_while_their_owner_changes() {
    let ports = Ports::new().await;
    let script = "redis.call('incr', KEYS[1]) return redis.call('get', KEYS[1]) - redis.call('incr', KEYS[2])";
    let count = async |tag: usize| {
        let command = format!("EVAL \"{script}\" 2 {{{tag}}}a {{{tag}}}b");
        let mut client = ports.connect(tag % 3);
        for _ in 0..40 {
            assert_eq!(client.ask(&format!("{command}; GET {{{tag}}}b")).await.split(';').next(), Some("0"));
            tokio::time::sleep(Duration::from_millis(7)).await;
        }
        assert_eq!(client.ask(&format!("MGET {{{tag}}}a {{{tag}}}b")).await, "[40 40]");
    };
    let change_owners = async {
        for state in [MemberState::Draining, MemberState::Serving] {
            tokio::time::sleep(Duration::from_millis(100)).await;
            ports.cluster.set_states(&[(2, state)]);
        }
    };
    tokio::join!(join_all((0..15).map(count)), change_owners);
}

#[tokio::test(start_paused = true)]
async fn a_watched_transaction_runs_only_if_its_key_is_unchanged() {
    let ports = Ports::new().await;
    let increment = async |index: usize| {
        let mut client = ports.connect(index % 3);
        loop {
            let old = client.ask("WATCH n; GET n").await.strip_prefix("OK; ").unwrap().parse().unwrap_or(0);
            if client.ask(&format!("MULTI; SET n {}; EXEC", old + 1)).await == "OK; QUEUED; [OK]" {
                break;
            }
        }
    };
    join_all((0..12).map(increment)).await;
    let (mut client, mut other) = (ports.connect(0), ports.connect(1));
    assert_eq!(client.ask("GET n; SET lock mine EX 5; WATCH lock").await, "12; OK; OK");
    other.ask("SET lock mine").await;
    assert_eq!(client.ask("MULTI; DEL lock; EXEC; MULTI; TTL lock; EXEC").await, "OK; QUEUED; nil; OK; QUEUED; [-1]");
}

#[tokio::test(start_paused = true)]
async fn large_replies_need_the_owner_only_for_several_keys() {
    let (ports, mut refusals) = (Ports::new().await, 0);
    ports.connect(0).ask("SETRANGE {t}a 3999999 x").await;
    for node in 0..3 {
        let mut client = ports.connect(node);
        assert!(client.ask("WATCH {t}a; MULTI; GETEX {t}a EX 99; EXEC").await.len() > 100_000);
        let reply = client.ask(r#"EVAL "return redis.call('get', KEYS[1])" 2 {t}a {t}b"#).await;
        refusals += usize::from(reply.starts_with("-ERR unsupported"));
        assert_eq!(ports.servers[node].stats().unsupported.len(), usize::from(reply.len() < 100_000));
    }
    assert_eq!(refusals, 2);
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_cannot_be_kept_fails_its_transaction() {
    let ports = Ports::new().await;
    let mut client = ports.connect(0);
    for watch in ["WATCH b", "WATCH a b", "WATCH users:1", "WATCH"] {
        let replies = client.ask(&format!("{watch}; MULTI; SET a 1; EXEC; EXISTS a")).await;
        assert!(replies.contains("QUEUED; -E") && replies.ends_with("; 0"), "{replies}");
    }
    assert_eq!(client.ask("WATCH {t}a; MULTI; MSET {t}b 1 {t}c 2; EXEC").await, "OK; OK; QUEUED; [OK]");
}

#[tokio::test(start_paused = true)]
async fn a_transaction_with_a_store_command_runs_whole_or_not_at_all() {
    let ports = Ports::new().await;
    let mut client = ports.connect(0);
    client.ask("SADD {t}a 1; SADD {t}b 2").await;
    let replies = client.ask("MULTI; SUNIONSTORE all {t}a {t}b; DEL {t}a {t}b; EXEC; EXISTS {t}a {t}b").await;
    assert!(replies.contains("same {hash tag}") && replies.ends_with("; 2"), "{replies}");
    let replies = client.ask("MULTI; SUNIONSTORE {t}all {t}a {t}b; DEL {t}a {t}b; EXEC").await;
    assert_eq!(replies, "OK; QUEUED; QUEUED; [2 2]");
    client.ask(&format!("SADD {{t}}all {}", numbered("#", 1_000, " "))).await;
    client.assert_fails(&format!("SUNIONSTORE {{t}}a{}", " {t}all".repeat(501)), "reads up to").await;
}

#[tokio::test(start_paused = true)]
async fn transaction_within_a_hash_tag_is_atomic_without_a_watch() {
    let ports = Ports::new().await;
    let swap = async |number: usize| {
        let commands = format!("MULTI; SADD {{t}}next {number}; RENAME {{t}}next {{t}}now; SMEMBERS {{t}}now; EXEC");
        let replies = ports.connect(number % 3).ask(&commands).await;
        assert!(replies.ends_with(&format!("[1 OK [{number}]]")), "{replies}");
    };
    futures_util::future::join_all((0..12).map(swap)).await;
}
