//! Records with large values are replicated and recovered.

use larder_core::claim::{ControlCall, ControlMessage};

use super::*;

const MIB: usize = 1 << 20;

/// Starts three nodes that accept values of up to 80 MiB.
async fn start_with_latency(latency: Duration) -> WriteBehindCluster {
    let config = GroupConfig { capacity_bytes: 1 << 30, value_len_max: 80 * MIB, ..GroupConfig::default() };
    let network = FakeNetwork::with_claims().with_latency(latency);
    let mut behind = WriteBehindCluster::new(&network, disks(3), &config, &FakeTable::new());
    behind.cluster.settle().await;
    behind
}

#[tokio::test(start_paused = true)]
async fn large_value_is_replicated_and_recovered_intact() {
    let behind = three_nodes().await;
    let [owner, stand_in, third] = behind.cluster.roles("k");
    let long: String = (0..MIB / 2 + 7).map(|at| char::from(b'a' + (at % 26) as u8)).collect();
    behind.put(owner, "k", &long).await.unwrap();
    behind.kill(owner);
    behind.shrink_view_to(&[stand_in, third]);
    behind.wait_for_value(third, "k", Some(&long)).await;
}

#[tokio::test(start_paused = true)]
async fn large_value_gets_a_new_replica_over_a_slow_link() {
    let behind = start_with_latency(Duration::from_millis(100)).await;
    let [owner, stand_in, third] = behind.cluster.roles("k");
    let value = Value::from("x".repeat(8 * MIB));
    behind.cluster.groups[owner].put("k", value, None, Condition::Always, 4 * TIMEOUT).await.unwrap();
    behind.kill(stand_in);
    behind.shrink_view_to(&[owner, third]);
    behind.wait_until_recovered(&[owner.min(third), owner.max(third)]).await;
    assert_eq!(behind.records(third, "k").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn transfer_does_not_disturb_a_write_that_is_still_sending_its_value() {
    let behind = start_with_latency(Duration::from_millis(50)).await;
    let [owner, stand_in, third] = behind.cluster.roles("k");
    behind.put(owner, "k", "small").await.unwrap();
    behind.disks[third].reject_appends(Some(Error::new(ErrorKind::Overloaded, "the disk is full")));
    let value = Value::from("x".repeat(8 * MIB));
    let put = behind.cluster.groups[owner].put("k", value, None, Condition::Always, 4 * TIMEOUT);
    // As after a restart, the stand-in reports that it may have lost all its replicas.
    let report = async {
        let (owner, stand_in) = (&behind.cluster.nodes[owner], &behind.cluster.nodes[stand_in]);
        let call = ControlCall::Replicas { view: owner.view().digest(), dropped: Slot::all().collect() };
        let request = ControlMessage::new(stand_in.name().clone(), 1, call);
        owner.service(Protocol::Grpc).control(request).await.unwrap();
    };
    tokio::join!(put, report).0.unwrap();
}
