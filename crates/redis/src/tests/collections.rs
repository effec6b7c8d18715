//! Large collections, which are trees and reach their copies as patches (K9).

use super::*;

#[tokio::test(start_paused = true)]
async fn a_write_to_a_large_collection_sends_only_its_change_and_survives_a_crash() {
    let cluster = Cluster::unsharded().await;
    let (owner, other) = cluster.owner_and_other();
    let mut client = cluster.connect(owner);
    for prefix in ["first", "later"] {
        client.ask(&format!("HSET h {}", numbered(&format!("{prefix}# value"), 3_000, " "))).await;
    }
    // A holder has to ask for a value of this size.
    let fetches = || cluster.db0(owner).stats().server_requests.of(Protocol::Grpc).sum();
    let fetches_before = fetches();
    for write in ["HSET h new 1", "HDEL h first7", "HSET h later7 changed", "EXPIRE h 1000", "HDEL h missing"] {
        client.ask(write).await;
    }
    assert!(fetches_before > 0 && fetches() == fetches_before);
    client.assert_fails("EVAL \"redis.call('hdel', 'h', 'new') while true do end\" 1 h", "nothing was written").await;

    let value = async || cluster.db0(other).get("h", Duration::from_secs(10)).await.unwrap().value.unwrap();
    let before = value().await;
    assert!(before.starts_with(b"\0\0\0\x06first0\0\0\0\x05value\0\0\0\x06first1"));
    let held: u64 = (0..3).map(|node| copy_stats(&cluster.db0(node)).unwrap().held_bytes).sum();
    for counted in [cluster.db0(owner).store_stats().main.bytes, held] {
        assert!((before.len()..before.len() * 3 / 2).contains(&(counted as usize)), "{counted}");
    }
    cluster.crash(owner);
    assert_eq!(value().await, before);
    let replies = cluster.connect(other).ask("HMGET h new first7 later7; HLEN h; EXPIRE h 5000 NX").await;
    assert_eq!(replies, "[1 nil changed]; 6000; 0");
}

#[tokio::test(start_paused = true)]
async fn a_collection_that_was_written_at_once_is_not_sent_again_for_each_write() {
    let cluster = Cluster::unsharded().await;
    let (owner, _) = cluster.owner_and_other();
    let mut client = cluster.connect(owner);
    client.ask(&format!("SADD s {}", numbered("m#", 8_000, " "))).await;
    for (write, fetches) in [("SADD s m1", 1), ("EXPIRE s 90", 2), ("EXPIRE s 99", 2), ("SADD s new", 2)] {
        client.ask(write).await;
        assert_eq!(cluster.db0(owner).stats().server_requests.of(Protocol::Grpc).sum(), fetches, "{write}");
    }
}
