//! The limits of scripts, and how a loaded script reaches other nodes.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_script_that_one_node_has_loaded_runs_at_all() {
    let ports = Ports::new().await;
    let digest = ports.connect(0).ask("SCRIPT LOAD 'return 7'").await;
    assert!(ports.servers.iter().all(|server| server.0.scripts.by_digest(digest.as_bytes()).is_some()));
    assert_eq!(ports.connect(2).ask(&format!("EVALSHA {digest} 1 a; DBSIZE; SCRIPT FLUSH")).await, "7; 0; OK");
    for node in 0..3 {
        assert_eq!(ports.connect(node).ask(&format!("SCRIPT EXISTS {digest}")).await, "[0]");
    }
}

#[tokio::test(start_paused = true)]
async fn a_script_outlasts_the_restart_of_every_node() {
    let mut ports = Ports::new().await;
    let digest = ports.connect(0).ask("SCRIPT LOAD 'return 7'").await;
    let restart = |server: &mut RedisServer| *server = RedisServer::new(server.0.node.clone(), server.0.config.clone());
    for server in &mut ports.servers {
        restart(server);
        server.0.fetch_scripts().await;
    }
    // These two have yet to fetch it.
    ports.servers[..2].iter_mut().for_each(restart);
    assert_eq!(ports.connect(0).ask(&format!("EVALSHA {digest} 0")).await, "7");
}

#[tokio::test(start_paused = true)]
async fn a_script_in_use_outlasts_many_others() {
    let ports = Ports::new().await;
    let mut client = ports.connect(0);
    let digest = client.ask("SCRIPT LOAD 'return 7'").await;
    for round in 0..4 {
        client.ask(&numbered(&format!("EVAL 'return {round} + #' 0"), 300, "; ")).await;
        assert_eq!(client.ask(&format!("EVALSHA {digest} 0")).await, "7");
    }
}

/// Deletes its keys, and takes them out of the indexes that its arguments name, as Laravel's flush of tags does.
const FLUSH: &str = "for n = 1, #KEYS do redis.call('DEL', KEYS[n]) \
                     for m = 1, #ARGV do redis.pcall('ZREM', ARGV[m], (KEYS[n]:gsub('app%-', ''))) end end";

#[tokio::test(start_paused = true)]
async fn a_script_that_only_removes_needs_neither_a_hash_tag_nor_declared_keys() {
    let ports = Ports::new().await;
    for (node, count) in [(0, 1), (1, 1), (2, 1_000)] {
        let mut client = ports.connect(node);
        let [keys, values, members] = ["app-#", "app-# v", "0 #"].map(|text| numbered(text, count, " "));
        client.ask(&format!("SELECT 1; MSET {values}; ZADD red {members}; ZADD blue 0 kept {members}")).await;
        let earlier = r#"EVAL "return redis.call('get', KEYS[1])" 1 app-0"#;
        let pipeline = format!("{earlier}; EVAL \"{FLUSH}\" {count} {keys} red blue; KEYS *; ZRANGE blue 0 -1");
        assert_eq!(client.ask(&pipeline).await, "v; nil; [blue]; [kept]");
        assert_eq!(ports.servers[node].stats().unsupported, []);
    }
}

#[tokio::test(start_paused = true)]
async fn a_script_whose_removals_depend_on_the_data_is_refused_before_it_removes_anything() {
    let ports = Ports::new().await;
    let mut client = ports.connect(0);
    client.ask("MSET a 1 b 1").await;
    for script in [
        "if redis.call('get', KEYS[1]) == '1' then redis.call('del', unpack(KEYS)) end",
        "if redis.call('del', KEYS[1]) == 1 then redis.call('del', KEYS[2]) end",
        "if redis.call('zremrangebyscore', 'z', 0, 9) < 100 then redis.call('del', KEYS[2]) end",
        "if redis.call('del', 'x') == redis.call('del', 'y') then redis.call('del', KEYS[2]) end",
        "redis.call('del', KEYS[1]) redis.pcall(ARGV[1], KEYS[2])",
    ] {
        client.assert_fails(&format!("EVAL \"{script}\" 2 a b incr"), "same {hash tag}").await;
        assert_eq!(client.ask("MGET a b").await, "[1 1]");
    }
}

#[tokio::test(start_paused = true)]
async fn an_index_still_lists_a_key_that_a_flush_could_not_delete() {
    let ports = Ports::new().await;
    let [key, index] = [1, 0].map(|owner| ports.key_owned_by(owner));
    let mut client = ports.connect(0);
    client.ask(&format!("SET {key} v; ZADD {index} 0 {key}")).await;
    ports.cluster.hold(1);
    client.assert_fails(&format!("EVAL \"{FLUSH}\" 1 {key} {index}"), "ERR").await;
    assert_eq!(client.ask(&format!("ZCARD {index}")).await, "1");
}

#[tokio::test(start_paused = true)]
async fn a_script_that_exceeds_a_limit_changes_nothing() {
    let ports = Ports::new().await;
    let mut client = ports.connect(0);
    // A library is slow to use up all instructions, so this leaves it only a few.
    let most = "for i = 1, 4.8e6 do end local t = {} for i = 1, 2e4 do t[i] = -i end";
    assert_eq!(client.ask(&format!("EVAL \"{most}\" 0")).await, "nil");
    for (script, limit) in [
        ("while true do end", "instructions"),
        ("while true do pcall(function() while true do end end) end", "instructions"),
        ("while true do xpcall(function() while true do end end, tostring) end", "instructions"),
        (&format!("{most} pcall(string.find, string.rep('a', 300), string.rep('a*', 30) .. 'b')"), "instructions"),
        (&format!("{most} table.sort(t)"), "instructions"),
        ("pcall(string.gsub, string.rep('a', 1e3), '.', {a = string.rep('x', 1e6)})", "MiB"),
        ("local t = string.rep('x', 1e5) for i = 1, 40 do t = {t, t} end pcall(cjson.encode, t)", "MiB"),
        ("pcall(cjson.encode, string.char(1):rep(1e4):rep(2e3))", "MiB"),
        ("pcall(function() local s = 'x' while true do s = s .. s end end)", "MiB"),
        (&format!("{most} for i = 1, 60 do cjson.encode(t) end"), "instructions"),
        ("local s = ('x'):rep(1e6):rep(20) pcall(cjson.decode, '[' .. ('[[]],'):rep(1e6) .. '1]')", "MiB"),
        ("local t = string.rep('x', 1e5) for i = 1, 15 do t = {t, t} end pcall(cmsgpack.pack, t)", "MiB"),
        ("local s = 'x' while true do s = s .. s end", "MiB"),
        ("local t = string.rep('x', 1e6) for i = 1, 40 do t = {t, t} end return t", "MiB"),
    ] {
        client.assert_fails(&format!("EVAL \"redis.call('set', KEYS[1], 1) {script}\" 1 a"), limit).await;
        assert_eq!(client.ask("GET a").await, "nil");
    }
}

#[tokio::test(start_paused = true)]
async fn a_reply_with_a_hole_has_the_length_that_it_has_in_redis() {
    let ports = Ports::new().await;
    let script = "redis.setresp(3) return #redis.call('hmget', KEYS[1], 'a', 'b', 'c')";
    assert_eq!(ports.connect(0).ask(&format!("HSET h a 1 c 3; EVAL \"{script}\" 1 h")).await, "2; 1");
}

#[tokio::test(start_paused = true)]
async fn no_script_affects_the_next() {
    let ports = Ports::new().await;
    let mut client = ports.connect(0);
    let probe = "EVAL \"return {type(string.left), type(('').left), type(math[1]), type(cjson.null), type(redis.call), \
                 #KEYS, #ARGV, type(redis.call('get', KEYS[1])), type(table.left), type(bit.left)}\" 1 a";
    for script in [
        "string.left = 1 assert(('').left)",
        "local t = table rawset(t, 'left', 1)",
        "local m = math table.insert(m, 1)",
        "assert(next(math) and next(bit) and rawget(redis, 'setresp')) rawset(bit, 'left', 1)",
        "cjson.null = 1",
        "local b = bit b.left = 1 error('after')",
        "redis.call = 1",
        "getmetatable('').__index = {left = 1}",
        "getmetatable(table).__index.left = 1",
        "setmetatable(bit, {__index = {left = 1}})",
        "KEYS[2] = 1 ARGV[1] = 1",
        "redis.setresp(3)",
        "for i = 1, 3e6 do end",
        "for i = 1, 3e6 do end",
    ] {
        let reply = client.ask(&format!("EVAL \"{script}\" 1 a")).await;
        assert!(reply == "nil" || reply.contains("after"), "{script}: {reply}");
        assert_eq!(client.ask(probe).await, "[nil nil nil userdata function 1 0 boolean nil nil]", "{script}");
    }
}

#[tokio::test(start_paused = true)]
async fn old_iterators_leave_room_for_a_long_command() {
    let ports = Ports::new().await;
    let mut client = ports.connect(0);
    let iterate = "EVAL \"local t = {} for i = 1, 1500 do t[i] = ('a'):gmatch('a') end\" 1 a";
    let add =
        "EVAL \"local t = {} for i = 1, 7000 do t[i] = 'm' end return redis.call('sadd', KEYS[1], unpack(t))\" 1 a";
    assert_eq!(client.ask(&format!("{iterate}; {add}")).await, "nil; 1");
}

#[tokio::test(start_paused = true)]
async fn a_script_reaches_only_its_key() {
    let ports = Ports::new().await;
    let mut client = ports.connect(0);
    client.ask("EVAL 'string.left = 1 rawset(getmetatable(\"\").__index, 1, 1)' 0").await;
    assert_eq!(client.ask("EVAL 'return string.left' 0").await, "nil");
    for name in ["os", "io", "debug", "require", "dofile", "loadstring", "getfenv", "print", "coroutine", "_G"] {
        client.assert_fails(&format!("EVAL 'return {name}' 0"), "nonexistent global").await;
    }
    for (script, reason) in [
        ("redis.call('mget', KEYS[1], 'b')", "other than its KEYS"),
        ("left = 1", "readonly"),
        ("redis.call('flushall')", "not allowed"),
        ("string.dump(type)", "nil value"),
        ("unpack({}, 0, 2^31 - 1)", "the limit is"),
        ("table.insert({}, -2^30, 1)", "the limit is"),
        ("local t = {} t[1] = t return t", "stack limit"),
        ("local function f() assert(pcall(f)) end f()", "ERR"),
        ("local function f(s) return (s:gsub('.', f)) end f('a')", "stack overflow"),
        ("local function f() table.sort({1, 2}, f) end f()", "stack overflow"),
        ("\\x1bLuaQ", "binary chunk"),
    ] {
        client.assert_fails(&format!("EVAL \"{script}\" 1 a"), reason).await;
    }
    client.assert_fails("EVAL 'return 1' 2 a b", "same {hash tag}").await;
}

#[tokio::test(start_paused = true)]
async fn a_script_waits_only_so_long_for_its_turn_to_list_keys() {
    let ports = Ports::new().await;
    let sweeps = &ports.servers[0].0.sweeps;
    sweeps.forget_permits(sweeps.available_permits());
    ports.connect(0).assert_fails(r#"EVAL "return redis.call('keys', '*')" 0"#, "overloaded").await;
}

#[tokio::test(start_paused = true)]
async fn consecutive_scripts_for_one_owner_share_a_request() {
    let ports = Ports::new().await;
    let scripts = numbered(r#"EVAL "return redis.call('incr', KEYS[1])" 1 {tag}n"#, 20, "; ");
    let mut requests = Vec::new();
    for node in 0..3 {
        let (mut client, view) = (ports.connect(node), ports.cluster.nodes[node].view());
        let sent = || view.peers().map(|peer| peer.stats().duration.snapshot().count).sum::<u64>();
        // The first run sends the script to the peers.
        client.ask(&format!("{scripts}; DEL {{tag}}n")).await;
        let before = sent();
        assert_eq!(client.ask(&scripts).await, Vec::from_iter((1..=20).map(|sum| sum.to_string())).join("; "));
        requests.push(sent() - before);
    }
    requests.sort_unstable();
    assert_eq!(requests, [0, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_script_does_not_overtake_an_earlier_one() {
    let ports = Ports::new().await;
    let [held_up, own] = [1, 0].map(|owner| ports.key_owned_by(owner));
    let set = |key: &str| format!(r#"EVAL "return redis.call('set', KEYS[1], 1)" 1 {key}"#);
    let mut client = ports.connect(0);
    assert_eq!(client.ask(&set("other")).await, "OK");
    ports.cluster.hold(1);
    client.send(&format!("{}\n{}\n", set(&held_up), set(&own))).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(ports.connect(0).ask(&format!("EXISTS {own}")).await, "0");
    ports.cluster.release(1);
    assert_eq!([client.reply().await, client.reply().await], ["OK", "OK"]);
}

#[tokio::test(start_paused = true)]
async fn a_script_that_lists_keys_keeps_its_place_among_others() {
    let ports = Ports::with(Duration::ZERO, 1 << 30).await;
    let incr = r#"EVAL "return redis.call('incr', KEYS[1])" 1 n"#;
    let sweep = r#"EVAL "return redis.call('del', unpack(redis.call('keys', KEYS[1])))" 1 n"#;
    for node in 0..3 {
        let pipeline = format!("{incr}; {incr}; {sweep}; {incr}; EVALSHA unknown 1 n; {incr}; GETDEL n");
        let replies = ports.connect(node).ask(&pipeline).await;
        assert!(replies.starts_with("1; 2; 1; 1; -NOSCRIPT") && replies.ends_with("; 2; 2"), "{replies}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_script_that_lists_keys_deletes_them_on_all_nodes() {
    let ports = Ports::with(Duration::ZERO, 1 << 30).await;
    let by_scan = "local at, n = 0, 0 repeat local page = redis.call('SCAN', at, 'MATCH', KEYS[1]) at = page[1] \
                   for _, key in ipairs(page[2]) do if redis.call('hget', key, 'f') == '1' then \
                   n = n + select(2, pcall(redis.call, 'unlink', key)) end end until at == '0' return n";
    let by_keys = "return redis.call('del', unpack(redis.call('keys', ARGV[1])))";
    for (node, script, key_count) in [(0, by_scan, 1), (1, by_scan, 1), (2, by_keys, 0)] {
        let mut client = ports.connect(node);
        client.ask(&format!("SELECT 3; SET kept 1; {}", numbered("HSET old# f 1", 50, "; "))).await;
        assert_eq!(client.ask(&format!("EVAL \"{script}\" {key_count} old*; KEYS *")).await, "50; [kept]");
    }
    let mut client = ports.connect(0);
    client.assert_fails(r#"EVAL "redis.call('incr', KEYS[1]) redis.call('keys', '*')" 1 a"#, "not call incr").await;
    assert!(client.ask(&format!("MULTI; EVAL \"{by_keys}\" 0 *; EXEC")).await.contains("outside a transaction"));
    assert_eq!((&*client.ask("DBSIZE").await, ports.servers[0].stats().unsupported.len()), ("0", 2));
}

#[tokio::test(start_paused = true)]
async fn scripts_on_one_key_never_see_the_same_time() {
    let ports = Ports::new().await;
    let limiter = "EVAL \"return redis.call('zadd', 'a', 0, table.concat(redis.call('time'), '.'))\" 1 a";
    let pipeline = numbered(limiter, 50, "; ");
    let clients = (0..3).map(async |node| ports.connect(node).ask(&pipeline).await);
    futures_util::future::join_all(clients).await;
    assert_eq!(ports.connect(0).ask("ZCARD a").await, "150");
}
