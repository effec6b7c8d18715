//! Unsharded groups: scripts and transactions over any keys, through moves and crashes (P9, P12, K8).

use futures_util::future::join_all;
use tokio::time::sleep;

use super::*;

/// Counts in keys that it does not declare. They take three pages of a copy, and the last two values fit into none.
const COUNT_EVERYWHERE: &str = "EVAL \"local n = redis.call('incr', 'n') \
    for i = 1, 12 do redis.call('set', 'k' .. i, n .. (' '):rep(i > 10 and 70000 or 60000)) end \
    redis.call('sadd', 'set', n .. (' '):rep(3000)) redis.call('set', 'only' .. n, 1) redis.call('del', 'only' .. n - 1) \
    return n\" 0";

/// Returns the count, or an error unless all keys agree on it.
const READ_COUNT: &str = "EVAL \"local n = tonumber(redis.call('get', 'n')) \
    for i = 1, 12 do assert(tonumber(redis.call('get', 'k' .. i)) == n, i) end \
    assert(redis.call('scard', 'set') == n and redis.call('exists', 'only' .. n - 1, 'only' .. n + 1) == 0) \
    return redis.call('exists', 'only' .. n) * n\" 1 n";

/// Returns the acknowledged counts, and how many calls have an unknown result.
async fn count_concurrently(ports: &Ports, nodes: [usize; 3]) -> (Vec<usize>, usize) {
    let count = async |node: usize| {
        let (mut client, mut replies) = (ports.connect(node), Vec::new());
        for _ in 0..8 {
            replies.push(client.ask(COUNT_EVERYWHERE).await);
            let read = client.ask(READ_COUNT).await;
            assert!(
                read.starts_with("-ERR indeterminate") || read.parse::<usize>().is_ok_and(|count| count > 0),
                "{read}"
            );
        }
        replies
    };
    let (unknown, known): (Vec<_>, Vec<_>) =
        join_all(nodes.map(count)).await.into_iter().flatten().partition(|it| it.starts_with("-ERR indeterminate"));
    let mut counts = Vec::from_iter(known.iter().map(|reply| reply.parse::<usize>().expect(reply)));
    counts.sort_unstable();
    (counts, unknown.len())
}

#[tokio::test(start_paused = true)]
async fn a_crash_leaves_each_script_whole_or_undone() {
    // A script's pages take about 4 ms, so the crash falls between any two of their messages.
    for delay in 15..21 {
        let ports = Ports::unsharded().await;
        let (owner, other) = ports.owner_and_other();
        let crash = async {
            sleep(Duration::from_millis(delay)).await;
            ports.crash_and_unlist(owner);
            let read = ports.connect(other).ask(READ_COUNT).await;
            assert!(read.parse::<usize>().is_ok_and(|count| count > 0), "after {delay} ms: {read}");
        };
        let ((counts, unknown), ()) = tokio::join!(count_concurrently(&ports, [other; 3]), crash);
        assert!(counts.windows(2).all(|pair| pair[0] < pair[1]), "an acknowledged script was undone: {counts:?}");
        let last: usize = ports.connect(other).ask(READ_COUNT).await.parse().unwrap();
        assert!((counts.len()..=counts.len() + unknown).contains(&last), "{last} after {counts:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn each_script_runs_once_while_the_database_moves() {
    let ports = Ports::unsharded().await;
    let (owner, _) = ports.owner_and_other();
    let drain_and_rejoin = async {
        for state in [MemberState::Draining, MemberState::Serving] {
            sleep(Duration::from_millis(20)).await;
            ports.cluster.set_states(&[(owner, state)]);
        }
    };
    let (history, ()) = tokio::join!(count_concurrently(&ports, [0, 1, 2]), drain_and_rejoin);
    assert_eq!(history, (Vec::from_iter(1..=24), 0));
}

#[tokio::test(start_paused = true)]
async fn scripts_that_open_each_others_keys_and_transactions_take_turns() {
    let ports = Ports::unsharded().await;
    let run = async |index: usize| {
        let (from, to) = (index % 4, (index * 7 + 1) % 4);
        let script = "redis.call('decr', KEYS[1]) redis.call('incr', ARGV[1]) return 1";
        let mut client = ports.connect(index % 3);
        assert_eq!(client.ask(&format!("EVAL \"{script}\" 1 k{from} k{to}")).await, "1");
        client.ask(&format!("MULTI; DECRBY k{from} 5; PING; INCRBY k{to} 5; EXEC")).await;
        let all = client.ask("MGET k0 k1 k2 k3").await;
        all.split(['[', ' ', ']']).flat_map(str::parse::<i64>).sum::<i64>()
    };
    assert_eq!(join_all((0..30).map(run)).await, [0; 30]);
    assert!(ports.servers.iter().all(|server| server.stats().unsupported.is_empty()));
}

#[tokio::test(start_paused = true)]
async fn a_script_stays_within_its_group_and_a_sharded_one_names_the_setting() {
    let ports = Ports::unsharded().await;
    let mut client = ports.connect(0);
    client.assert_fails("EVAL \"return redis.call('get', 'users:1')\" 0", "other than its KEYS").await;
    client.ask("SELECT 1").await;
    client.assert_fails("EVAL 'return 1' 2 a b", "sharded = false").await;
    client.assert_fails("EVAL \"return redis.call('get', 'b')\" 1 a", "sharded = false").await;
}

#[tokio::test(start_paused = true)]
async fn no_node_serves_a_group_while_they_disagree_about_its_sharding() {
    let ports = Ports::unsharded().await;
    let (_, other) = ports.owner_and_other();
    ports.connect(0).ask("SET a 1").await;
    let reopen = async |is_unsharded| {
        let node = &ports.cluster.nodes[other];
        node.close_groups(&["db0".into()]).unwrap();
        let settings = GroupConfig { is_unsharded, keeps_copies: true, ..GroupConfig::default() };
        node.open_group("db0", settings, None).unwrap();
        sleep(Duration::from_secs(2)).await;
    };
    reopen(false).await;
    for node in 0..3 {
        for command in ["GET a", "GET b", "STRLEN a", "SET a 2", "INCR c", "MGET a b", "DBSIZE", "FLUSHDB"] {
            ports.connect(node).assert_fails(command, "once all nodes agree").await;
        }
    }
    reopen(true).await;
    for node in 0..3 {
        assert_eq!(ports.connect(node).ask("GET a").await, "1");
    }
}

#[tokio::test(start_paused = true)]
async fn a_transaction_with_a_value_beyond_the_capacity_writes_nothing() {
    let ports = Ports::unsharded().await;
    let (owner, other) = ports.owner_and_other();
    ports.db0(owner).set_config(GroupConfig { capacity_bytes: 1 << 20, ..GroupConfig::default() }).unwrap();
    let replies = ports.connect(other).ask("MULTI; INCR a; SETRANGE b 2000000 x; INCR c; EXEC; EXISTS a b c").await;
    assert!(replies.contains("-ERR too-large") && replies.ends_with("; 0"), "{replies}");
}

#[tokio::test(start_paused = true)]
async fn a_key_that_expires_while_a_large_edit_waits_does_not_make_it_start_over() {
    let ports = Ports::unsharded().await;
    let (owner, other) = ports.owner_and_other();
    let (mut client, mut reader) = (ports.connect(owner), ports.connect(other));
    client.ask("SET hot 1").await;
    while ports.db0(owner).stats().leases.sum() == 0 {
        reader.ask("GET hot").await;
    }
    // The copy of the first write takes 1 ms, and so does the revocation that the second needs.
    assert_eq!(client.ask(&format!("SET brief 1 PX 2; DEL hot brief {}", numbered("k#", 100, " "))).await, "OK; 2");
}

#[tokio::test(start_paused = true)]
async fn an_undeclared_key_does_not_fail_the_rest_of_a_transaction_that_runs_key_by_key() {
    let ports = Ports::unsharded().await;
    for (db, reply_type) in [(0, "boolean"), (1, "table")] {
        let commands = format!("MULTI; SELECT {db}; SET a 5; EVAL \"return type(redis.pcall('get', 'b'))\" 1 a; EXEC");
        let replies = ports.connect(0).ask(&commands).await;
        assert!(replies.ends_with(&format!("[OK OK {reply_type}]")), "{replies}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_mset_at_the_owner_writes_all_keys_or_none_and_survives_a_crash() {
    let ports = Ports::unsharded().await;
    let (owner, other) = ports.owner_and_other();
    let mut client = ports.connect(owner);
    assert_eq!(client.ask("MSET a 0 b 1 a 1; MSET c 1 d 1; DEL d e; DEL c c; MSET c 2 e 2").await, "OK; OK; 1; 1; OK");
    let small_store = GroupConfig { capacity_bytes: 40_000, ..GroupConfig::default() };
    for config in [GroupConfig { value_len_max: 100, ..GroupConfig::default() }, small_store] {
        ports.db0(owner).set_config(config).unwrap();
        client.assert_fails(&format!("MSET a 3 b {} c 3", "x".repeat(50_000)), "ERR").await;
    }
    ports.crash_and_unlist(owner);
    assert_eq!(ports.connect(other).ask("MGET a b c d e").await, "[1 1 2 nil 2]");
}

#[tokio::test(start_paused = true)]
async fn an_mset_at_the_owner_ends_the_hot_copies_of_its_keys() {
    let ports = Ports::unsharded().await;
    let (owner, other) = ports.owner_and_other();
    let (mut writer, mut reader) = (ports.connect(owner), ports.connect(other));
    writer.ask("MSET a 1 b 1").await;
    for _ in 0..300 {
        assert_eq!(reader.ask("GET b").await, "1");
    }
    assert_eq!(ports.db0(other).store_stats().hot.items, 1);
    writer.ask("MSET a 2 b 2").await;
    assert_eq!(reader.ask("GET b").await, "2");
}

#[tokio::test(start_paused = true)]
async fn writes_of_a_pipeline_commit_in_their_order() {
    let ports = Ports::unsharded().await;
    let pipeline = format!("SET d 0; SET a {}; GET d; SET b 1 NX; INCR c; SET d 1", "x".repeat(20_000));
    for node in 0..3 {
        ports.connect(node).ask("DEL b c").await;
        assert_eq!(ports.connect(node).ask(&pipeline).await, "OK; OK; 0; OK; 1; OK");
        let answers = ports.db0(node).get_many(&["a", "b", "c", "d"], Duration::from_secs(1)).await.unwrap();
        assert!(answers.into_iter().map(|answer| answer.unwrap().version).is_sorted(), "through n{node}");
    }
}

#[tokio::test(start_paused = true)]
async fn pipeline_waits_only_once_for_an_owner_that_is_down() {
    let ports = Ports::without_quorum(unsharded()).await;
    let (owner, other) = ports.owner_and_other();
    ports.cluster.crash(owner);
    let replies = ports.connect(other).ask(&numbered("SET k# v", 20, "; ")).await;
    assert_eq!(replies.matches("an earlier write of the pipeline has failed").count(), 19, "{replies}");
}

#[tokio::test(start_paused = true)]
async fn a_script_cannot_catch_the_end_of_its_trial_on_one_key() {
    let ports = Ports::unsharded().await;
    for call in ["pcall(redis.call, 'del', 'other')", "redis.pcall('del', 'other') == 1"] {
        // A trial that went on would exceed the limit of instructions.
        let script =
            format!("SET other 1; EVAL \"if not ({call}) then while true do end end return 7\" 1 own; GET other");
        assert_eq!(ports.connect(0).ask(&script).await, "OK; 7; nil");
    }
}
