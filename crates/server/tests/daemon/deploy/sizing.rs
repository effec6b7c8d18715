//! Checks the formulas in docs/operating/sizing.md against a daemon's resident memory, and prints its rows.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use larder_testkit::{
    daemon::{Daemon, FREE_PORTS},
    http::client::{Connection, get_key, put_key},
    poll::poll_until,
};

use crate::{cluster::Cluster, copies::wait_for_copies};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
const KEY_LEN: usize = 20;
/// The values are cut from this many random bytes, far more than a dictionary holds.
const NOISE_LEN: usize = 64 * MIB;
const REBUILD_TIME_MAX: Duration = Duration::from_secs(120);

#[tokio::test]
#[ignore = "run by `cargo xtask deploy`"]
async fn full_node_holds_the_promised_entries_in_the_promised_memory() {
    let mut is_within_formulas = true;
    for (value_len, capacity, connections) in [
        (100, 32 * MIB, 16),
        (KIB, 128 * MIB, 16),
        (16 * KIB, 256 * MIB, 16),
        (16 * KIB, 256 * MIB, 2_000),
        (16 * KIB, 1024 * MIB, 16),
        (MIB, 256 * MIB, 64),
    ] {
        let entries_min = capacity / ((KEY_LEN + value_len) * 5 / 4 + 100);
        let memory_max = capacity * 13 / 10 + 64 * MIB + connections * (64 * KIB + 2 * value_len);

        let node = Daemon::start(&format!("{FREE_PORTS}[groups.g]\ncapacity = '{capacity}B'")).await;
        put_keys(&node, 2 * entries_min, value_len, connections).await;
        assert!(node.metric("larder_evictions_total").await > 0, "the group is not full");
        let (entries, peak) = (node.metric("larder_cache_items").await as usize, node.peak_resident_bytes());
        is_within_formulas &= entries >= entries_min && peak <= memory_max;
        let [capacity, memory_max, peak] = [capacity, memory_max, peak].map(|bytes| bytes / MIB);
        println!("| {value_len} | {capacity} | {connections} | {entries_min} | {entries} | {memory_max} | {peak} |");
    }
    assert!(is_within_formulas);
}

#[tokio::test]
#[ignore = "run by `cargo xtask deploy`"]
async fn full_nodes_with_copies_take_over_from_a_crashed_one_in_the_promised_memory() {
    let (value_len, capacity, connections) = (16 * KIB, 256 * MIB, 16);
    let memory_max = 2 * capacity * 13 / 10 + 64 * MIB + connections * (64 * KIB + 2 * value_len);
    for is_sharded in [true, false] {
        let data = tempfile::tempdir().unwrap();
        let group = format!("[groups.g]\ncapacity = '{capacity}B'\ncopies = 2\nsharded = {is_sharded}\n");
        let mut cluster = Cluster::with_gossip(3, &group, data.path()).await;
        wait_for_copies(&cluster).await;
        put_keys(&cluster[0], 2 * capacity / value_len, value_len, connections).await;
        assert!(total(&cluster, &[0, 1, 2], "larder_evictions_total").await > 0, "the group is not full");
        wait_for_copies(&cluster).await;

        let owned = join_all((0..3).map(|index| cluster[index].metric("larder_cache_items"))).await;
        let victim = (0..3).max_by_key(|index| owned[*index]).unwrap();
        let survivors = [(victim + 1) % 3, (victim + 2) % 3];
        cluster.kill(victim);
        let is_rebuilt = async || {
            total(&cluster, &survivors, "larder_restored_values_total").await > 0
                && total(&cluster, &survivors, "larder_slots_without_copy").await == 0
        };
        poll_until(REBUILD_TIME_MAX, "new copies", is_rebuilt).await;
        let peak = survivors.map(|index| cluster[index].peak_resident_bytes()).into_iter().max().unwrap();
        println!("| {is_sharded} | {} | {} |", memory_max / MIB, peak / MIB);
        assert!(peak <= memory_max);
    }
}

async fn total(cluster: &Cluster, nodes: &[usize], metric: &str) -> u64 {
    join_all(nodes.iter().map(|index| cluster[*index].metric(metric))).await.into_iter().sum()
}

/// Puts `count` keys, and reads some of them back. The values don't compress, which is the formulas' worst case.
async fn put_keys(node: &Daemon, count: usize, value_len: usize, connections: usize) {
    let mut noise = vec![0; NOISE_LEN + value_len];
    fastrand::Rng::with_seed(1).fill(&mut noise);
    let noise = Bytes::from(noise);
    join_all((0..connections).map(async |first| {
        let mut connection = Connection::open(node.client_address).await.unwrap();
        for number in (first..count).step_by(connections) {
            let key = format!("{number:0KEY_LEN$}");
            let start = number * value_len % NOISE_LEN;
            let value = noise.slice(start..start + value_len);
            assert_eq!(connection.send(put_key(&key, value)).await.unwrap().status, 204);
            if number.is_multiple_of(7) {
                connection.send(get_key(&key)).await.unwrap();
            }
        }
        // It stays open until all have finished.
        connection
    }))
    .await;
}
