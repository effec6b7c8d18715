//! The databases that share a group, and what `INFO` says about them.

use super::*;

#[tokio::test(start_paused = true)]
async fn sixteen_databases_keep_their_keys_apart() {
    let ports = Ports::new().await;
    let mut client = ports.connect(0);
    client.ask(&numbered("SELECT #; MSET a # b# 1", 16, "; ")).await;
    let look = numbered("SELECT #; GET a; DBSIZE; KEYS [^a]*; SCAN 0 MATCH a* COUNT 1000", 16, "; ");
    assert_eq!(ports.connect(1).ask(&look).await, numbered("OK; #; 2; [b#]; [0 [a]]", 16, "; "));
    client.ask("SELECT 1; FLUSHDB; SELECT 10; FLUSHDB").await;
    let sizes = client.ask(&numbered("SELECT #; DBSIZE", 16, "; ")).await.replace("OK; ", "");
    assert_eq!(sizes, "2; 0; 2; 2; 2; 2; 2; 2; 2; 2; 0; 2; 2; 2; 2; 2");
    assert_eq!(client.ask("SELECT 1").await, "OK");
    client.assert_fails("GET ~db~5:a", "reserved").await;
    assert_eq!(client.ask("FLUSHALL; SELECT 5; DBSIZE").await, "OK; OK; 0");
}

#[tokio::test(start_paused = true)]
async fn data_commands_fail_after_a_refused_select() {
    let ports = Ports::new().await;
    let mut client = ports.connect(0);
    client.ask("SET a 1; SELECT 16").await;
    for command in
        ["GET a", "SET a 2", "FLUSHDB", "FLUSHALL", "KEYS *", "DBSIZE", "WATCH a", "RENAME a b", "GET users:1"]
    {
        client.assert_fails(command, "the last SELECT has failed").await;
    }
    assert_eq!(client.ask("PING; SELECT 0; GET a").await, "PONG; OK; 1");
}

#[tokio::test(start_paused = true)]
async fn info_of_all_nodes_adds_up() {
    let ports = Ports::new().await;
    let commands = format!("{}; SELECT 7; {}", numbered("SET a# 1", 20, "; "), numbered("SET a# 1 EX 9", 30, "; "));
    ports.connect(0).ask(&commands).await;
    ports.connect(1).ask(&numbered("GET a#", 25, "; ")).await;
    let mut info = String::new();
    for node in 0..3 {
        info += &ports.connect(node).ask("INFO").await;
    }
    let sum = |field: &str| {
        let numbers =
            info.split(field).skip(1).map(|rest| rest.split([',', '\r']).next().unwrap().parse::<u64>().unwrap());
        numbers.sum::<u64>()
    };
    let fields =
        ["db0:keys=", "db1:keys=", "db7:keys=", ",expires=", "keyspace_hits:", "keyspace_misses:", "processed:"];
    assert_eq!(fields.map(sum), [20, 0, 30, 30, 20, 5, 79]);
    assert_eq!(ports.connect(2).ask("MEMORY USAGE a1 SAMPLES 0; MEMORY USAGE none").await, "83; nil");
}

#[tokio::test(start_paused = true)]
async fn long_keys_stay_apart_and_a_scan_names_them_in_a_form_that_works() {
    let ports = Ports::new().await;
    let mut client = ports.connect(0);
    let [one, other] = [1, 2].map(|middle| format!("start{0}{middle}{0}end", "é".repeat(4_500)));
    for db in [0, 5] {
        assert_eq!(client.ask(&format!("SELECT {db}; SET {one} 1; INCRBY {other} 2")).await, "OK; OK; 2");
        assert_eq!(
            client.ask(&format!("GET {one}; EVAL \"return redis.call('get', KEYS[1])\" 1 {other}")).await,
            "1; 2"
        );
        let listed = client.ask("KEYS start*end").await;
        assert_eq!(client.ask(&format!("DEL {}; EXISTS {one}", listed.trim_matches(['[', ']']))).await, "2; 0");
    }
}

#[tokio::test(start_paused = true)]
async fn flush_of_a_shared_database_cancels_only_its_own_tickets_and_not_founds() {
    use larder_core::group::Fill;

    let (ports, time) = (Ports::new().await, Duration::from_secs(5));
    let group = ports.cluster.nodes[0].group("db1").unwrap();
    let ticket = async |key: &str| match group.get_or_ticket(key, time, time).await.unwrap() {
        Fill::Ticket(ticket) => Some(ticket),
        Fill::Found(_) => None,
    };
    let tickets = [ticket("~db~5:a").await, ticket("~db~50:a").await, ticket("a").await].map(Option::unwrap);
    assert!(ticket("~db~5:none").await.unwrap().not_found().await.unwrap());
    assert_eq!(ports.connect(1).ask("SELECT 5; FLUSHDB; SET b 1; GET b").await, "OK; OK; OK; 1");
    for (ticket, is_open) in tickets.into_iter().zip([false, true, true]) {
        assert_eq!(ticket.fill("old".into(), None).await.unwrap(), is_open);
    }
    assert!(ticket("~db~5:none").await.is_some());
}

#[tokio::test(start_paused = true)]
async fn huge_value_is_refused_before_it_is_queued_or_encoded() {
    let ports = Ports::new().await;
    let (mut client, len) = (ports.connect(0), 9 << 20);
    client.ask("MULTI").await;
    client.send(&format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${len}\r\n{}\r\n", "x".repeat(len))).await;
    assert!(client.reply().await.starts_with("-ERR too-large"));
    client.assert_fails("EXEC", "EXECABORT").await;
}
