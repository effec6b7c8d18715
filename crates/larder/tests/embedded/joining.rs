//! A node takes keys only once it has its peers' invalidation marks (W4).

use larder::{
    core::{
        Member, MemberState, Membership,
        stats::Protocol,
        testing::{clock::TokioClock, fake_peer::FakeNetwork, registry::Registry},
    },
    lifecycle::announce_when_ready,
};

use super::*;

#[tokio::test(start_paused = true)]
async fn joiner_that_is_slow_to_get_the_marks_causes_no_loads() {
    let network = FakeNetwork::with_claims().with_latency(Duration::from_millis(20));
    let (registry, origin, clock) = (Registry::default(), CountingOrigin::default(), TokioClock::new());
    let start = async |name: &str, incarnation| {
        let membership = Arc::new(registry.join(Member { incarnation, ..Member::new(name, name) }));
        membership.announce(MemberState::Joining).await.unwrap();
        let builder = Node::builder().name(name).incarnation(incarnation).clock(clock);
        let node = builder.membership(membership.clone()).transport(network.for_new_node()).start().await.unwrap();
        network.add(name, node.core().service(Protocol::Grpc));
        let group = origin.open(&node);
        announce_when_ready(node.core(), &*membership).await;
        (node, group)
    };
    let (a, group) = start("a", 1).await;
    a.ready().await.unwrap();
    let tags: Vec<_> = (0..200_000_u32).map(u32::to_be_bytes).collect();
    for tags in tags.chunks(1_000) {
        group.core().invalidate_tags(tags, TEST_TIMEOUT).await.unwrap();
    }
    sleep(Duration::from_secs(1)).await;
    get_all(&group).await;

    let (b, _group) = start("b", 2).await;
    wait_until(|| b.view().is_serving() && a.view().members() == b.view().members()).await;
    get_all(&group).await;
    assert_eq!(origin.loads(), KEYS);
}
