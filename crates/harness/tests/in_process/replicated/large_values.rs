//! Records with large values are replicated and recovered.

use super::*;

const MIB: usize = 1 << 20;

/// Starts three nodes that accept values of up to 80 MiB.
async fn start_with_latency(latency: Duration) -> (Cluster, [usize; 3]) {
    let config = GroupConfig { capacity_bytes: 1 << 30, value_len_max: 80 * MIB, ..GroupConfig::default() };
    start(Cluster::of(3).config(&config).latency(latency)).await
}

#[tokio::test(start_paused = true)]
async fn large_value_is_replicated_and_recovered_intact() {
    let (cluster, [owner, _, third]) = start(Cluster::of(3)).await;
    let long: String = (0..MIB / 2 + 7).map(|at| char::from(b'a' + (at % 26) as u8)).collect();
    cluster.put(owner, "k", &long).await.unwrap();
    lose(&cluster, &[owner]);
    assert_serves(&cluster, third, "k", &long).await;
}

#[tokio::test(start_paused = true)]
async fn large_value_gets_a_new_replica_over_a_slow_link() {
    let (cluster, [owner, stand_in, third]) = start_with_latency(Duration::from_millis(100)).await;
    let value = Value::from("x".repeat(8 * MIB));
    cluster.groups[owner].put("k", value, None, Condition::Always, 4 * TIMEOUT).await.unwrap();
    lose(&cluster, &[stand_in]);
    wait_until_recovered(&cluster, &[owner, third]).await;
    assert_eq!(cluster.records(third, "k").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn transfer_does_not_disturb_a_write_that_is_still_sending_its_value() {
    let (cluster, [owner, stand_in, third]) = start_with_latency(Duration::from_millis(50)).await;
    cluster.put(owner, "k", "small").await.unwrap();
    cluster.disks[third].reject_appends(Some(disk_full_error()));
    let value = Value::from("x".repeat(8 * MIB));
    let put = cluster.groups[owner].put("k", value, None, Condition::Always, 4 * TIMEOUT);
    // As after a restart, the stand-in reports that it may have lost all its replicas.
    let report = ControlCall::Replicas { view: cluster.nodes[owner].view().digest(), dropped: Slot::all().collect() };
    tokio::join!(put, send_call(&cluster, stand_in, owner, report)).0.unwrap();
}
