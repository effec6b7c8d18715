//! What an operator sees of the commands.

use larder_core::internal::LargestEntries;

use super::*;

#[tokio::test(start_paused = true)]
async fn every_read_and_write_counts_once_whichever_way_it_runs() {
    for ports in [Ports::new().await, Ports::unsharded().await] {
        let counts = || {
            let sum = |count: fn(&Group) -> u64| (0..3).map(|node| count(ports.db0(node))).sum::<u64>();
            [sum(|it| it.stats().gets()), sum(Group::cluster_hits), sum(|it| it.counters().client_writes())]
        };
        for (commands, gets_hits_writes) in [
            ("SET a 1", [0, 0, 1]),
            ("SET a 2 NX", [0, 0, 1]),
            ("GETEX a EX 99; GETEX gone EX 99", [2, 1, 0]),
            ("GET gone; GET a; GET a; GET gone", [4, 2, 0]),
            ("STRLEN a; TTL a", [2, 2, 0]),
            ("INCR n; INCR n; GET n", [1, 1, 2]),
            ("MGET a gone n", [3, 2, 0]),
            ("MULTI; GET a; GET gone; INCR n; EXEC", [2, 1, 1]),
            ("EVAL \"redis.call('get', 'a') redis.call('incr', 'a')\" 1 a", [1, 1, 1]),
        ] {
            for node in 0..3 {
                let before = counts();
                ports.connect(node).ask(commands).await;
                assert_eq!([0, 1, 2].map(|it| counts()[it] - before[it]), gets_hits_writes, "{commands} on n{node}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_slow_log_names_the_command_its_key_and_its_client_but_no_value() {
    let ports = Ports::with(Duration::from_millis(20), 1 << 30).await;
    let key =
        (0..).map(|number| format!("k{number}")).find(|key| ports.db0(0).edits().is_remote(key.as_bytes())).unwrap();
    let mut client = ports.connect(0);
    client.ask("CLIENT SETNAME shop").await;
    client.ask(&format!("AUTH secret; SET {key} secret")).await;
    let log = client.ask("SLOWLOG LEN; SLOWLOG GET").await;
    assert!(
        log.starts_with("1; [[0 ")
            && log.ends_with(&format!(" 20000 [SET {key} ... (1 more commands)] 0.0.0.0:0 shop]]")),
        "{log}"
    );
    assert!(
        client.ask("INFO commandstats").await.contains("cmdstat_set:calls=1,usec=10000,usec_per_call=10000.00\r\n")
    );
    assert_eq!(client.ask("SLOWLOG RESET; SLOWLOG GET -1").await, "OK; []");
    let durations = ports.servers[0].stats().durations;
    assert_eq!((durations.count, durations.cumulative[0]), (8, 6));
}

#[tokio::test(start_paused = true)]
async fn the_client_list_shows_the_open_connections() {
    let ports = Ports::new().await;
    let mut client = ports.connect(0);
    client.ask("CLIENT SETNAME shop; CLIENT SETINFO lib-name 'a b'; SELECT 3; PING").await;
    tokio::time::sleep(Duration::from_secs(7)).await;
    let mut operator = ports.connect(0);
    let list = operator.ask("CLIENT LIST ID 1").await;
    assert!(list.starts_with("id=1 addr=0.0.0.0:0 name=shop age=7 idle=7 flags=N db=3 "), "{list}");
    assert!(list.ends_with(" cmd=ping user=default resp=2 lib-name=a_b lib-ver=\n"), "{list}");
    drop(client);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(operator.ask("CLIENT LIST").await.lines().count(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_largest_entries_follow_the_writes() {
    let ports = Ports::unsharded().await;
    let (owner, _) = ports.owner_and_other();
    let mut scan = LargestEntries::default();
    let mut sizes = || Vec::from_iter(scan.advance(ports.db0(owner)).iter().map(|(_, value)| value.len()));
    ports.connect(0).ask(&numbered("SETRANGE k# # x", 50, "; ")).await;
    assert_eq!(sizes(), Vec::from_iter((41..=50).rev()));
    ports.connect(0).ask("DEL k49; SET k48 x").await;
    assert_eq!(sizes(), Vec::from_iter((39..=48).rev()));
}

#[tokio::test(start_paused = true)]
async fn probes_of_an_exporter_are_neither_errors_nor_problems() {
    let ports = Ports::new().await;
    for probe in ["LATENCY LATEST", "LATENCY HISTOGRAM", "COMMANDLOG LEN slow"] {
        ports.connect(0).assert_fails(probe, "ERR unknown").await;
    }
    let stats = ports.servers[0].stats();
    assert_eq!((stats.errors, stats.unsupported), (0, Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn transactions_that_are_not_atomic_are_counted_with_an_example() {
    let ports = Ports::new().await;
    for (commands, count) in [
        ("INCR a; EXPIRE a 9; PUBLISH c m", 0),
        ("INCR {t}a; INCR {t}b", 0),
        ("INCR a; SELECT 2; INCR a", 1),
        ("INCR a; GET b", 2),
    ] {
        assert!(!ports.connect(0).ask(&format!("MULTI; {commands}; EXEC")).await.contains('-'));
        assert_eq!(ports.servers[0].stats().split_transactions, count, "{commands}");
    }
    assert_eq!(ports.servers[0].stats().recently_split.as_deref(), Some("INCR, GET"));
}
