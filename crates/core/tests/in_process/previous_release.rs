//! Values move to and from a node that is treated as one of the previous release.

use futures_util::future::BoxFuture;
use larder_core::{
    PeerService,
    claim::{ControlCall, ControlMessage, ControlReply},
    internal::{GroupSettings, OriginWrites, ProtocolVersion, copy_stats, open_group},
    peer::{PeerResponse, PeerWrite, ReceivedGet},
};
use tokio::time::{sleep, timeout};

use crate::*;

const SECOND: Duration = Duration::from_secs(1);

fn value_of(number: usize, round: usize) -> Value {
    Value::new(vec![(number + round) as u8; if number.is_multiple_of(10) { 600_000 } else { 9 }])
}

#[tokio::test(start_paused = true)]
async fn values_of_any_size_survive_restarts_beside_an_older_node() {
    for keeps_copies in [false, true] {
        let network = FakeNetwork::with_claims().with_latency(Duration::from_millis(1));
        network.set_protocol_version("n0", ProtocolVersion::PREVIOUS_RELEASE);
        let open = |node: &Node| {
            let settings = GroupSettings { keeps_copies, ..GroupSettings::default() };
            open_group(node, "g", settings, None, OriginWrites::None)
        };
        let mut cluster = Cluster::with_views(&network, &names(3), FakeOrigin::new(1), |_| members(&names(3)), open);
        cluster.settle().await;
        sleep(GroupConfig::default().hot_lease).await;
        let group = &cluster.groups[2];
        for round in 0..2 {
            for number in 0..60 {
                group.put(number.to_string(), value_of(number, round), None, Condition::Always, TIMEOUT).await.unwrap();
            }
            cluster.settle_with_states(&[(round, MemberState::Draining)]).await;
            timeout(SECOND, cluster.nodes[round].handed_over()).await.unwrap();
            sleep(SECOND).await;
            let mut others: Vec<_> = cluster.groups.iter().collect();
            let stopping = others.remove(round);
            let owned: u64 = others.iter().map(|group| group.store_stats().main.items).sum();
            assert_eq!(owned, 60, "{keeps_copies} {round}");
            if keeps_copies {
                // The stopping node may keep values for another 30 s after they have arrived elsewhere.
                let held: u64 = others.into_iter().filter_map(copy_stats).map(|stats| stats.held_values).sum();
                assert_eq!(held, 60, "{round}");
            } else {
                assert_eq!(stopping.store_stats().main.items, 0, "{round}");
            }
            cluster.settle_with_states(&[]).await;
            for number in 0..60 {
                let found = group.get(number.to_string(), TIMEOUT).await.unwrap().value;
                assert!(found == Some(value_of(number, round)), "{keeps_copies} {round} {number}");
            }
        }
        sleep(2 * SECOND).await;
        let held: u64 = cluster.groups.iter().filter_map(copy_stats).map(|stats| stats.held_values).sum();
        assert_eq!(held, if keeps_copies { 60 } else { 0 });
    }
}

/// Stores what is pushed, but answers each push of small values as if one of them had no place on this node.
struct DecliningNode(Arc<dyn PeerService>);

impl PeerService for DecliningNode {
    fn serve_get(&self, request: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
        self.0.serve_get(request)
    }

    fn write(&self, request: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        self.0.write(request)
    }

    fn control(&self, request: ControlMessage) -> BoxFuture<'_, Result<ControlReply, Error>> {
        let is_push = matches!(request.call, ControlCall::Push { .. });
        Box::pin(async move {
            let reply = self.0.control(request).await?;
            Ok(if is_push { ControlReply::Pushed { wants_more: false } } else { reply })
        })
    }
}

#[tokio::test(start_paused = true)]
async fn older_node_that_declines_a_push_gets_all_other_values() {
    let network = FakeNetwork::with_claims();
    network.set_protocol_version("n0", ProtocolVersion::PREVIOUS_RELEASE);
    let open = |node: &Node| open_group(node, "g", GroupSettings::default(), None, OriginWrites::None);
    let mut cluster = Cluster::with_views(&network, &names(2), FakeOrigin::new(1), |_| members(&names(2)), open);
    cluster.settle().await;
    sleep(GroupConfig::default().hot_lease).await;
    for number in 0..400 {
        cluster.groups[0].put(number.to_string(), value_of(number, 0), None, Condition::Always, TIMEOUT).await.unwrap();
    }
    network.add("n0", Arc::new(DecliningNode(cluster.nodes[0].service(Protocol::Grpc))));
    cluster.settle_with_states(&[(1, MemberState::Draining)]).await;
    timeout(20 * SECOND, cluster.nodes[1].handed_over()).await.unwrap();
    assert_eq!(cluster.groups[0].store_stats().main.items, 400);
    assert_ne!(cluster.groups[1].store_stats().main.items, 0, "the declined values are kept");
}
