//! Large collections, which are trees and reach their copies as patches (K9).

use super::*;

impl Ports {
    /// Returns the bytes of whole values that have travelled in pages.
    fn paged_len(&self) -> usize {
        (0..3).map(|node| self.cluster.filter(node).paged_len()).sum()
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_to_a_large_collection_sends_only_its_change_and_survives_a_crash() {
    let ports = Ports::unsharded().await;
    let (owner, other) = ports.owner_and_other();
    let mut client = ports.connect(owner);
    for prefix in ["first", "later"] {
        client.ask(&format!("HSET h {}", numbered(&format!("{prefix}# value"), 3_000, " "))).await;
    }
    let sent_before = ports.paged_len();
    for write in ["HSET h new 1", "HDEL h first7", "HSET h later7 changed", "EXPIRE h 1000", "HDEL h missing"] {
        client.ask(write).await;
    }
    assert!(sent_before > 0 && ports.paged_len() == sent_before);
    client.assert_fails("EVAL \"redis.call('hdel', 'h', 'new') while true do end\" 1 h", "nothing was written").await;

    let value = async || ports.db0(other).get("h", Duration::from_secs(10)).await.unwrap().value.unwrap();
    let before = value().await;
    assert!(before.starts_with(b"\0\0\0\x06first0\0\0\0\x05value\0\0\0\x06first1"));
    let held: u64 = (0..3).map(|node| ports.db0(node).copies().unwrap().stats().held_bytes).sum();
    for counted in [ports.db0(owner).store_stats().main.bytes, held] {
        assert!((before.len()..before.len() * 3 / 2).contains(&(counted as usize)), "{counted}");
    }
    ports.crash_and_unlist(owner);
    assert_eq!(value().await, before);
    let replies = ports.connect(other).ask("HMGET h new first7 later7; HLEN h; EXPIRE h 5000 NX").await;
    assert_eq!(replies, "[1 nil changed]; 6000; 0");
}

#[tokio::test(start_paused = true)]
async fn a_collection_that_was_written_at_once_is_not_sent_again_for_each_write() {
    let ports = Ports::unsharded().await;
    let (owner, _) = ports.owner_and_other();
    let mut client = ports.connect(owner);
    client.ask(&format!("SADD s {}", numbered("m#", 8_000, " "))).await;
    let whole_len = ports.paged_len();
    // The last change is longer than a page of small values.
    let many_members = format!("SADD s {}", numbered("a_much_longer_member#", 2_500, " "));
    for write in ["SADD s m1", "EXPIRE s 90", "EXPIRE s 99", "SADD s new", &many_members] {
        client.ask(write).await;
        assert_eq!(ports.paged_len(), whole_len, "{write:.20}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_small_set_combines_with_large_ones_of_either_kind() {
    let ports = Ports::unsharded().await;
    let mut client = ports.connect(ports.owner_and_other().1);
    let [members, scored] = ["m#", "# m#"].map(|text| numbered(text, 3_000, " "));
    client.ask(&format!("SADD set {members}; ZADD sorted {scored}; SADD small m7 other")).await;
    for (commands, replies) in [
        ("SINTER set small; SDIFF small set", "[m7]; [other]"),
        ("SINTERSTORE to set small; SMEMBERS to", "1; [m7]"),
        ("ZINTERSTORE to 3 sorted small set WEIGHTS 100 10 1; ZRANGE to 0 -1 WITHSCORES", "1; [m7 711]"),
        ("ZDIFFSTORE to 2 small sorted; ZRANGE to 0 -1 WITHSCORES", "1; [other 1]"),
        ("ZUNIONSTORE to 2 small sorted; ZREVRANGE to 0 1", "3001; [m2999 m2998]"),
        ("ZINTERSTORE to 2 sorted missing; EXISTS to", "0; 0"),
    ] {
        assert_eq!(client.ask(commands).await, replies);
    }
}

/// The next owner holds the copy already, and has to send the collection only to its own backup.
#[tokio::test(start_paused = true)]
async fn a_busy_collection_is_sent_once_when_its_owner_drains() {
    let ports = Ports::unsharded().await;
    let (owner, other) = ports.owner_and_other();
    let mut client = ports.connect(other);
    client.ask(&format!("SADD s {}", numbered("m#", 8_000, " "))).await;
    let whole_len = ports.paged_len();
    ports.cluster.set_states(&[(owner, MemberState::Draining)]);
    for number in 0..100 {
        assert_eq!(client.ask(&format!("SADD s new{number}")).await, "1");
    }
    let sent_len = ports.paged_len() - whole_len;
    assert!((whole_len..2 * whole_len).contains(&sent_len), "{sent_len} bytes for a set of {whole_len}");
}

/// There is room for one such request on its way to the owner.
#[tokio::test(start_paused = true)]
async fn large_forwarded_writes_take_turns() {
    let latency = Duration::from_millis(50);
    let ports = Ports::with(latency, 8 << 20).await;
    let owner = ports.owner("{k}");
    let (value, started_at) = ("v".repeat(300_000), tokio::time::Instant::now());
    let set = async |number: usize| {
        let mut client = ports.connect((owner + 1) % 3);
        client.send(&format!("*3\r\n$3\r\nSET\r\n$4\r\n{{k}}{number}\r\n${}\r\n{value}\r\n", value.len())).await;
        client.reply().await
    };
    assert_eq!(futures_util::future::join_all((0..4).map(set)).await, ["OK"; 4]);
    assert!(started_at.elapsed() >= 4 * latency, "{:?}", started_at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_scan_returns_each_member_that_stays_in_bounded_pages_at_any_node() {
    let ports = Ports::new().await;
    for (add, remove, scan, item, step) in
        [("SADD", "SREM", "SSCAN", "m#", 1), ("HSET", "HDEL", "HSCAN", "m# 1", 2), ("ZADD", "ZREM", "ZSCAN", "1 m#", 2)]
    {
        let mut client = ports.connect(0);
        client.ask(&format!("DEL c; {add} c {}", numbered(item, 2_000, " "))).await;
        let (mut cursor, mut seen, mut pages) = ("0".to_owned(), Vec::new(), 0);
        while pages == 0 || cursor != "0" {
            let reply = ports.connect(pages % 3).ask(&format!("{scan} c {cursor} COUNT 100")).await;
            let (next, page) = reply.trim_matches(['[', ']']).split_once(' ').unwrap();
            let page = Vec::from_iter(page.trim_matches('[').split(' ').step_by(step).map(str::to_owned));
            assert!(page.len() <= 100, "{scan}: {}", page.len());
            // Members come and go between the pages.
            let added = numbered(&item.replace('m', &format!("new{pages}-")), 20, " ");
            client.ask(&format!("{remove} c {}; {add} c {added}", page[..page.len() / 2 + 1].join(" "))).await;
            seen.extend(page.into_iter().filter(|name| name.starts_with('m')));
            (cursor, pages) = (next.to_owned(), pages + 1);
        }
        let seen_count = seen.len();
        assert_eq!((seen_count, std::collections::HashSet::<_>::from_iter(seen).len()), (2_000, 2_000), "{scan}");
    }
    let small = ports.connect(1).ask("HSET small b 1 a 2; HSCAN small 0 COUNT 1").await;
    assert_eq!(small, "2; [0 [b 1 a 2]]");
}

#[tokio::test(start_paused = true)]
async fn a_script_lists_a_collection_once_per_scan_and_sees_its_own_changes() {
    let ports = Ports::new().await;
    let mut client = ports.connect(0);
    // A list of these names for each page would exceed `COST_MAX` in three scans.
    let fill = "for i = 1, 640 do redis.call('hset', KEYS[1], i .. string.rep('x', 5000), 1) end";
    client.ask(&format!("EVAL \"{fill}\" 1 h")).await;
    let sum = "local function sum(cursor) local total = 0 \
        repeat local page = redis.call('hscan', KEYS[1], cursor) cursor = page[1] \
        for i = 2, #page[2], 2 do total = total + page[2][i] end until cursor == '0' return total end";
    let sums = client.ask(&format!("EVAL \"{sum} return {{sum('0'), sum('0'), sum('0')}}\" 1 h")).await;
    assert_eq!(sums, "[640 640 640]");

    let change = "redis.call('hscan', KEYS[1], 0) \
        redis.call('hdel', KEYS[1], '1' .. string.rep('x', 5000)) \
        redis.call('hset', KEYS[1], '2' .. string.rep('x', 5000), 101) \
        local continued = sum('1') \
        redis.call('hset', KEYS[1], 'new', 1000)";
    let sums = client.ask(&format!("EVAL \"{sum} {change} return {{continued, sum('0')}}\" 1 h")).await;
    assert_eq!(sums, "[739 1739]");
}

#[tokio::test(start_paused = true)]
async fn a_new_ttl_of_a_large_value_or_a_field_of_a_middling_hash_travels_alone_and_survives_a_crash() {
    let ports = Ports::unsharded().await;
    let (owner, other) = ports.owner_and_other();
    let mut client = ports.connect(owner);
    client.ask(&format!("HSET h {}; HSET h f0 new", numbered(&format!("f# {}", "x".repeat(100)), 300, " "))).await;
    client.ask("SETRANGE large 999999 x; HSET h f1 new").await;
    let sent_before = ports.paged_len();
    assert_eq!(client.ask("EXPIRE large 500; HSET h f2 new").await, "1; 0");
    assert_eq!(client.ask("EXPIRE large 900; EXPIRE h 900").await, "1; 1");
    assert!(ports.paged_len() - sent_before < 1_000);
    ports.crash_and_unlist(owner);
    let reply = ports.connect(other).ask("STRLEN large; GETRANGE large -1 -1; HGET h f2; TTL large").await;
    let (values, ttl) = reply.rsplit_once("; ").unwrap();
    assert!(values == "1000000; x; new" && (800..=900).contains(&ttl.parse().unwrap()), "{reply}");
}

#[tokio::test(start_paused = true)]
async fn a_scan_that_its_client_has_left_shows_later_scans_no_outdated_members() {
    let ports = Ports::new().await;
    let mut client = ports.connect(0);
    client.ask(&format!("SADD s {}", numbered("old#", 2_000, " "))).await;
    for change in ["SADD s flat", "SADD s tree", "SREM s flat", "DEL s"] {
        client.ask(&format!("SSCAN s 0; {change}; SADD s {}", numbered("new#", 600, " "))).await;
        let members = |reply: String| {
            std::collections::BTreeSet::from_iter(
                reply.split(['[', ']', ' ']).map(str::to_owned).filter(|it| it != "0"),
            )
        };
        assert_eq!(members(client.ask("SSCAN s 0 COUNT 9999").await), members(client.ask("SMEMBERS s").await));
    }
}
