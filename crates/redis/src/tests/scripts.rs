//! The limits of scripts, and their way between nodes.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_script_that_one_node_has_loaded_runs_at_all() {
    let cluster = Cluster::new().await;
    // Their digests have different keepers.
    for number in 0..10 {
        let digest = cluster.connect(0).ask(&format!("SCRIPT LOAD 'return {number}'")).await;
        for node in [1, 2] {
            assert_eq!(
                cluster.connect(node).ask(&format!("EVALSHA {digest} 1 a; DBSIZE")).await,
                format!("{number}; 0")
            );
        }
        assert_eq!(cluster.connect(1).ask(&format!("SCRIPT FLUSH; SCRIPT EXISTS {digest}")).await, "OK; [0]");
    }
}

#[tokio::test(start_paused = true)]
async fn a_script_that_exceeds_a_limit_changes_nothing() {
    let cluster = Cluster::new().await;
    let mut client = cluster.connect(0);
    for (script, limit) in [
        ("while true do end", "instructions"),
        ("while true do pcall(function() while true do end end) end", "instructions"),
        ("local s = 'x' while true do s = s .. s end", "MiB"),
        ("local t = string.rep('x', 1e6) for i = 1, 40 do t = {t, t} end return t", "MiB"),
    ] {
        client.assert_fails(&format!("EVAL \"redis.call('set', KEYS[1], 1) {script}\" 1 a"), limit).await;
        assert_eq!(client.ask("GET a").await, "nil");
    }
}

#[tokio::test(start_paused = true)]
async fn a_script_reaches_only_its_key() {
    let cluster = Cluster::new().await;
    let mut client = cluster.connect(0);
    client.ask("EVAL 'left = 1' 0").await;
    for name in ["left", "os", "io", "debug", "require", "dofile", "loadstring", "getfenv", "print", "coroutine", "_G"]
    {
        client.assert_fails(&format!("EVAL 'return {name}' 0"), "nonexistent global").await;
    }
    for (script, reason) in [
        ("redis.call('del', KEYS[1], 'b')", "other than KEYS[1]"),
        ("redis.call('flushall')", "not allowed"),
        ("('a'):match('a')", "nil value"),
        ("unpack({}, 0, 2^31 - 1)", "the limit is"),
        ("table.insert({}, -2^30, 1)", "the limit is"),
        ("local t = {} t[1] = t return t", "stack limit"),
        ("local function f() assert(pcall(f)) end f()", "ERR"),
        ("\\x1bLuaQ", "binary chunk"),
    ] {
        client.assert_fails(&format!("EVAL \"{script}\" 1 a"), reason).await;
    }
    client.assert_fails("EVAL 'return 1' 2 a b", "only one key").await;
}
