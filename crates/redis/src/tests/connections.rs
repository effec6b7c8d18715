//! Slow and misbehaving clients, clients that speak another protocol, and how connections close.

use larder_core::testing::fuzz;
use tokio::time::{Instant, sleep};

use super::*;

#[tokio::test(start_paused = true)]
async fn a_client_may_send_a_long_pipeline_before_it_reads() {
    let ports = Ports::new().await;
    let (mut client, value) = (ports.connect(0), numbered("#", 5_000, ","));
    client.ask(&format!("SET large {value}")).await;
    let replies = client.ask(&numbered("GET large; ECHO #", 600, "; ")).await;
    assert!(replies == numbered(&format!("{value}; #"), 600, "; "));
}

#[tokio::test(start_paused = true)]
async fn unread_replies_stop_a_connection_and_then_end_it() {
    let ports = Ports::new().await;
    let mut client = ports.connect(0);
    client.ask("SETRANGE large 1100000 x").await;
    client.send(&("GET large\n".repeat(300) + "SET late 1\n")).await;
    sleep(Duration::from_secs(59)).await;
    assert_eq!(ports.connect(1).ask("GET late").await, "nil");
    assert!(ports.servers[0].stats().buffered_bytes > 256 << 20);
    sleep(Duration::from_secs(2)).await;
    let stats = ports.servers[0].stats();
    assert_eq!((stats.connections, stats.buffered_bytes), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_pipeline_whose_replies_exceed_the_limit_still_finishes() {
    let ports = Ports::with(Duration::ZERO, 4 << 20).await;
    let (mut client, start) = (ports.connect(0), Instant::now());
    client.ask("SETRANGE large 3999 x").await;
    assert_eq!(client.ask(&numbered("GET large", 4_000, "; ")).await.len(), 4_000 * 4_002 - 2);
    assert_eq!(start.elapsed().as_secs(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_pipeline_that_is_too_long_gets_whole_replies_and_then_an_error() {
    let ports = Ports::with(Duration::ZERO, 4 << 20).await;
    let mut client = ports.connect(0);
    client.ask("SETRANGE large 3999 x").await;
    client.send(&format!("GET large{}\n", " ".repeat(1_000)).repeat(6_000)).await;
    sleep(Duration::from_secs(5)).await;
    let mut reply = client.reply().await;
    while reply.len() == 4_000 {
        reply = client.reply().await;
    }
    assert!(reply.starts_with("-ERR overloaded") && client.reply().await == "closed", "{reply}");
}

#[tokio::test(start_paused = true)]
async fn unread_replies_of_many_clients_or_of_writes_stay_bounded() {
    let ports = Ports::with(Duration::ZERO, 4 << 20).await;
    let mut clients = [0; 50].map(|node| ports.connect(node));
    clients[0].ask("SETRANGE large 200000 x").await;
    for (command, held_max) in [("GET large\n".into(), 5 << 20), ("GETEX large PERSIST\n".repeat(50), 6 << 20)] {
        for client in &mut clients {
            client.send(&command).await;
            sleep(Duration::from_millis(500)).await;
            assert!(ports.servers[0].stats().buffered_bytes <= held_max);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_command_that_would_take_too_much_memory_is_refused_and_the_connection_goes_on() {
    let ports = Ports::with(Duration::ZERO, 4 << 20).await;
    let mut client = ports.connect(0);
    client.ask("SET a 1").await;
    client.assert_fails(&format!("DEL {}", numbered("a", 20_000, " ")), "overloaded").await;
    assert_eq!((&*client.ask("GET a").await, ports.servers[0].stats().buffered_bytes), ("1", 0));
}

#[tokio::test(start_paused = true)]
async fn all_connections_share_a_limit_on_unread_replies() {
    let ports = Ports::new().await;
    let mut clients = [0; 5].map(|node| ports.connect(node));
    clients[0].ask("SETRANGE large 1000000 x").await;
    for client in &mut clients {
        client.send(&"GET large\n".repeat(250)).await;
        sleep(Duration::from_secs(1)).await;
    }
    assert!(ports.servers[0].stats().buffered_bytes < (1 << 30) + (2 << 20));
    let mut refusals = 0;
    for _ in 0..250 {
        refusals += usize::from(clients[4].reply().await.starts_with("-ERR overloaded"));
    }
    assert!((170..180).contains(&refusals), "{refusals}");
}

#[tokio::test(start_paused = true)]
async fn a_client_may_rest_only_between_requests() {
    let ports = Ports::new().await;
    let mut client = ports.connect(0);
    sleep(Duration::from_secs(100)).await;
    assert_eq!(client.ask("PING").await, "PONG");
    client.send("*1\r\n").await;
    let start = Instant::now();
    assert_eq!((&*client.reply().await, start.elapsed().as_secs()), ("closed", 60));
}

#[tokio::test(start_paused = true)]
async fn nothing_runs_after_http_bad_input_or_quit() {
    let ports = Ports::new().await;
    for (first, replies) in [
        ("POST / HTTP/1.1", "closed; closed"),
        ("*x", "-ERR Protocol error: invalid multibulk length; closed"),
        ("QUIT", "OK; closed"),
    ] {
        assert_eq!(ports.connect(0).ask(&format!("{first}; SET a 1")).await, replies);
    }
    let pipeline = format!("{}; QUIT; {}", numbered("INFO", 50, "; "), numbered("SET a 1", 5_000, "; "));
    assert!(ports.connect(0).ask(&pipeline).await.contains("; OK; closed"));
    assert_eq!(ports.connect(0).ask("GET a").await, "nil");
}

#[tokio::test(start_paused = true)]
async fn a_drain_lets_a_transaction_finish() {
    let ports = Ports::new().await;
    let [mut idle, mut busy] = [0, 0].map(|node| ports.connect_until(node, sleep(Duration::from_secs(1))));
    busy.ask("MULTI; INCR a").await;
    assert_eq!(idle.reply().await, "closed");
    assert_eq!([busy.ask("EXEC").await, busy.reply().await], ["[1]", "closed"]);
}

#[tokio::test(start_paused = true)]
async fn a_drain_answers_what_has_arrived_but_not_for_ever() {
    let ports = Ports::new().await;
    let (mut client, start) = (ports.connect_until(0, async {}), Instant::now());
    while client.ask(&numbered("INCR a#", 10, "; ")).await.ends_with(|last: char| last.is_ascii_digit()) {
        assert!(start.elapsed() < Duration::from_secs(2));
    }
    assert_eq!(start.elapsed().as_secs(), 1);
}

#[tokio::test(start_paused = true)]
async fn what_is_not_supported_is_an_error_on_one_line() {
    let ports = Ports::new().await;
    let mut client = ports.connect(0);
    for command in ["XADD a", "LPUSH a b", "lpush a c", "CLIENT TRACKING ON", "CONFIG SET a b", "COMMAND DOCS"] {
        client.assert_fails(command, "ERR unknown").await;
    }
    client.assert_fails(r#""a\r\n+OK""#, "unknown command 'a  +OK'").await;
    client.assert_fails("CLUSTER SLOTS", "cluster").await;
    assert_eq!(client.ask(r#"EVAL "redis.pcall('rpush', 'a', 1) redis.pcall('get', 'a')" 0"#).await, "nil");
    let counts = ports.servers[0].stats().unsupported.into_iter().map(|(name, count)| format!("{name:.7} {count}"));
    assert_eq!(Vec::from_iter(counts).join(", "), "client| 1, config| 1, lpush 2, other 1, rpush 1, script: 1, xadd 1");
    sleep(Duration::from_secs(300)).await;
    client.ask("LPUSH a b").await;
    assert_eq!(ports.servers[0].stats().recently_unsupported, ["lpush"]);
    client.ask(&numbered(r#"EVAL 'return #' 2 a b"#, 200, "; ")).await;
    assert_eq!(ports.servers[0].stats().unsupported.len(), 100);
}

#[tokio::test(start_paused = true)]
async fn fuzz_commands_never_panic() {
    let ports = Ports::new().await;
    let corpus = [
        "SET a 1 PX 9223372036854 NX GET\nGETEX a EXAT 9\nINCRBY a 9223372036854775807\nGETRANGE a -1 5\nPTTL a\n",
        "MULTI\nHSET h f 1\nHINCRBYFLOAT h f 1e3\nHSCAN h 0 MATCH [a-f]*\nHDEL h f\nMSET a 1 users:1 2\nEXEC\n",
        "HELLO 3 AUTH a b SETNAME c\nSELECT 1\nSCAN 0 COUNT 5\nEVAL 'return {KEYS[1], 2}' 1 a b\nSCRIPT EXISTS a\n",
    ];
    for case in fuzz::cases(&corpus, 600) {
        let (mut replies, login) = (Vec::new(), Login::new(Security::default(), RemoteEnd::default()));
        let io = tokio::io::join(&case.bytes[..], &mut replies);
        Connection::new(&ports.servers[0].0, PortMode::Standalone, io, login).serve(pending()).await.unwrap();
        assert!(replies.ends_with(b"\r\n") || replies.is_empty() && !case.is_intact);
    }
}

#[tokio::test(start_paused = true)]
async fn command_tells_arities_and_the_positions_of_keys() {
    let ports = Ports::new().await;
    let reply = ports.connect(0).ask("COMMAND INFO GET msetnx lpush").await;
    assert_eq!(reply, "[[get 2 [readonly] 1 1 1 [] [] [] []] [msetnx -3 [write] 1 -1 2 [] [] [] []] nil]");
}
