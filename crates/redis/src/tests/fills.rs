//! Fill tickets and tags. The tests go through each node in turn, so two of three use a key of another owner.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{Ports, TestClient};
use crate::cluster::PortMode;

async fn ticket_for(client: &mut TestClient, key: &str) -> String {
    let reply = client.ask(&format!("LARDER.FETCH {key} 10000")).await;
    let ticket = reply.strip_prefix("[ticket ").and_then(|rest| rest.strip_suffix(']'));
    ticket.unwrap_or_else(|| panic!("no ticket for {key}: {reply}")).to_owned()
}

async fn fill(client: &mut TestClient, key: &str, value: &str) {
    let ticket = ticket_for(client, key).await;
    assert_eq!(client.ask(&format!("LARDER.FILL {key} {ticket} {value}")).await, "1");
}

#[tokio::test(start_paused = true)]
async fn one_caller_gets_the_ticket_and_the_others_are_not_held_up() {
    let ports = Ports::new().await;
    for mode in [PortMode::Standalone, PortMode::Cluster] {
        let mut clients = [0, 1, 2].map(|node| ports.connect_to(node, mode, std::future::pending()));
        for holder in 0..3 {
            let ticket = ticket_for(&mut clients[holder], "k").await;
            for client in &mut clients {
                let start = Instant::now();
                assert_eq!(client.ask("LARDER.FETCH k 10000; PING").await, "[wait]; PONG");
                assert!(start.elapsed() < Duration::from_millis(20));
            }
            let filled = format!("LARDER.FILL k {ticket} v EX 70; LARDER.FETCH k 1; TTL k; LARDER.FILL k {ticket} w");
            assert_eq!(clients[(holder + 1) % 3].ask(&filled).await, "1; v; 70; 0");
            assert_eq!(clients[holder].ask("LARDER.FETCH k 1").await, "v");
            assert_eq!(clients[holder].ask("LARDER.INVALIDATE KEY k").await, "OK");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn change_during_a_load_refuses_its_value_and_its_not_found() {
    let ports = Ports::new().await;
    let changes = ["LARDER.INVALIDATE KEY k", "LARDER.INVALIDATE TAG t", "DEL k", "FLUSHDB", "FLUSHALL"];
    for (node, db) in [(0, 0), (1, 0), (2, 0), (0, 1), (1, 5), (2, 5)] {
        let (mut holder, mut writer) = (ports.connect(node), ports.connect((node + 1) % 3));
        for client in [&mut holder, &mut writer] {
            client.ask(&format!("SELECT {db}")).await;
        }
        for change in changes {
            for result in ["LARDER.FILL k {} old TAG t", "LARDER.NOTFOUND k {}"] {
                let ticket = ticket_for(&mut holder, "k").await;
                writer.ask(change).await;
                assert_eq!(holder.ask(&result.replace("{}", &ticket)).await, "0", "{change} in {db}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn not_found_is_cached_until_its_key_or_a_tag_is_invalidated() {
    let ports = Ports::new().await;
    for node in 0..3 {
        let mut client = ports.connect(node);
        for change in ["LARDER.INVALIDATE KEY k", "LARDER.INVALIDATE TAG t", "DEL k", "FLUSHDB"] {
            let ticket = ticket_for(&mut client, "k").await;
            assert_eq!(
                client.ask(&format!("LARDER.NOTFOUND k {ticket}; LARDER.FETCH k 1")).await,
                "1; nil",
                "{change}"
            );
            ports.connect((node + 1) % 3).ask(change).await;
        }
    }
    ticket_for(&mut ports.connect(0), "k").await;
}

#[tokio::test(start_paused = true)]
async fn next_caller_gets_the_ticket_after_a_failure_or_its_time() {
    let ports = Ports::new().await;
    for node in 0..3 {
        let mut client = ports.connect(node);
        let ticket = ticket_for(&mut client, "k").await;
        assert_eq!(client.ask(&format!("LARDER.ABANDON k {ticket}")).await, "OK");
        let ticket = ticket_for(&mut client, "k").await;
        client.assert_fails(&format!("LARDER.FILL k {ticket} v EX 0"), "invalid expire time").await;
        ticket_for(&mut client, "k").await;
        sleep(Duration::from_secs(11)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn tag_covers_the_selected_database_and_the_prefixed_groups() {
    let ports = Ports::new().await;
    let mut client = ports.connect(0);
    for db in [0, 1, 5, 6] {
        client.ask(&format!("SELECT {db}")).await;
        fill(&mut client, "tagged", "v TAG t TAG u").await;
        fill(&mut client, "other", "v TAG u").await;
    }
    assert_eq!(client.ask("LARDER.FETCH reports:1 1000").await, "nil");
    ports.cluster.table.set("1", "new");
    assert_eq!(ports.connect(1).ask("SELECT 5; LARDER.INVALIDATE TAG t").await, "OK; OK");
    for (db, values) in [(0, "[v v]"), (1, "[v v]"), (5, "[nil v]"), (6, "[v v]")] {
        assert_eq!(client.ask(&format!("SELECT {db}; MGET tagged other")).await, format!("OK; {values}"));
    }
    assert_eq!(client.ask("LARDER.FETCH reports:1 1000").await, "new");
}

#[tokio::test(start_paused = true)]
async fn fetches_of_a_pipeline_run_together_and_in_order_with_other_commands() {
    let ports = Ports::new().await;
    let mut client = ports.connect(0);
    let pipeline = "SET k a; LARDER.FETCH k 1; SET k b; LARDER.FETCH k 1; DEL k";
    assert_eq!(client.ask(pipeline).await, "OK; a; OK; b; 1");
    let (start, fetches) = (Instant::now(), Vec::from_iter((0..100).map(|key| format!("LARDER.FETCH {key} 1000"))));
    assert_eq!(client.ask(&fetches.join("; ")).await.matches("ticket").count(), 100);
    assert!(start.elapsed() < Duration::from_millis(30), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn malformed_fill_commands_say_what_is_wrong() {
    let ports = Ports::new().await;
    let mut client = ports.connect(0);
    client.ask("HSET h f v").await;
    for (command, reason) in [
        ("LARDER.FETCH k 0", "from 1 to 60000 ms"),
        ("LARDER.FETCH k 60001", "from 1 to 60000 ms"),
        ("LARDER.FETCH h 1", "WRONGTYPE"),
        ("LARDER.FILL k x v", "invalid ticket"),
        ("LARDER.NOTFOUND users:1 x", "issues no tickets"),
        ("LARDER.INVALIDATE KEY h TAG", "syntax"),
        ("LARDER.INVALIDATE KEY h TAG \"\"", "can't be empty"),
    ] {
        client.assert_fails(command, reason).await;
    }
    assert_eq!(client.ask("EXISTS h; MULTI").await, "1; OK");
    client.assert_fails("LARDER.FETCH k 1", "transaction").await;
}

#[tokio::test(start_paused = true)]
async fn flush_on_the_cluster_port_cancels_tickets_and_forgets_not_found() {
    let ports = Ports::with_cluster_ports(&[0, 1, 2]).await;
    let mut clients = [0, 1, 2].map(|node| ports.connect_to(node, PortMode::Cluster, std::future::pending()));
    let (open, used) = (ticket_for(&mut clients[0], "a").await, ticket_for(&mut clients[0], "b").await);
    assert_eq!(clients[0].ask(&format!("LARDER.NOTFOUND b {used}")).await, "1");
    for client in &mut clients {
        assert_eq!(client.ask("FLUSHDB").await, "OK");
    }
    assert_eq!(clients[0].ask(&format!("LARDER.FILL a {open} old")).await, "0");
    ticket_for(&mut clients[0], "b").await;
}

#[tokio::test(start_paused = true)]
async fn huge_value_gives_its_ticket_back() {
    let ports = Ports::new().await;
    let mut client = ports.connect(0);
    let (ticket, value) = (ticket_for(&mut client, "k").await, "x".repeat(9 << 20));
    let words = ["LARDER.FILL", "k", &ticket, &value].map(|word| format!("${}\r\n{word}\r\n", word.len()));
    client.send(&format!("*4\r\n{}", words.concat())).await;
    assert!(client.reply().await.starts_with("-ERR too-large"));
    ticket_for(&mut client, "k").await;
}

#[tokio::test(start_paused = true)]
async fn flush_cancels_tickets_although_a_node_was_silent_at_first() {
    let ports = Ports::new().await;
    let (mut holder, mut flusher, mut fills) = (ports.connect(1), ports.connect(0), Vec::new());
    holder.ask("SELECT 5").await;
    for key in 0..20 {
        fills.push(format!("LARDER.FILL {key} {} old", ticket_for(&mut holder, &key.to_string()).await));
    }
    ports.cluster.hold(2);
    let resume = async {
        sleep(Duration::from_millis(1_500)).await;
        ports.cluster.release(2);
    };
    assert_eq!(tokio::join!(flusher.ask("SELECT 5; FLUSHDB"), resume).0, "OK; OK");
    assert_eq!(holder.ask(&fills.join("; ")).await, ["0"; 20].join("; "));
}
