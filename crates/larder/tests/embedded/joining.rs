//! A node takes keys only once it has its peers' invalidation marks, and a peer has reached it (W4).

use futures_util::future::BoxFuture;
use larder::{
    core::{
        Member,
        stats::Protocol,
        testing::{clock::TokioClock, fake_peer::FakeNetwork, registry::Registry},
    },
    internal::{ServerPorts, ServerSetup},
};
use larder_testkit::loopback::ReservedPort;
use tokio::{sync::watch, time::Instant};

use super::*;

struct NoPorts;

impl ServerPorts for NoPorts {
    fn close(&self, _until: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    fn wait_until_idle(&self, _until: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

/// Starts a node as a server does, which may bring its own transport.
async fn start_server(
    name: &str,
    incarnation: u32,
    clock: TokioClock,
    registry: &Registry,
    network: &FakeNetwork,
) -> Node {
    let setup = ServerSetup {
        address: name.into(),
        weight: 1,
        security: Default::default(),
        copy_overtime: Duration::ZERO,
        has_unjournaled_locks: false,
        setting_names: Default::default(),
        is_cancelled: watch::channel(false).1,
        ports: Arc::new(NoPorts),
    };
    let membership = registry.join(Member { incarnation, ..Member::new(name, name) });
    let builder = Node::builder().name(name).incarnation(incarnation).clock(clock).server(setup);
    let node = builder.membership(membership).transport(network.for_new_node()).start().await.unwrap();
    network.add(name, node.core().service(Protocol::Grpc));
    node
}

#[tokio::test(start_paused = true)]
async fn server_takes_no_keys_before_it_calls_ready_and_leaves_at_once_if_it_never_does() {
    let (network, registry, clock) = (FakeNetwork::with_claims(), Registry::default(), TokioClock::new());
    let a = start_server("a", 1, clock, &registry, &network).await;
    sleep(Duration::from_secs(60)).await;
    assert!(!a.view().is_serving());
    a.ready().await.unwrap();

    let b = start_server("b", 2, clock, &registry, &network).await;
    wait_until(|| a.view().members().len() == 2).await;
    let began = Instant::now();
    b.shutdown().await;
    assert!(began.elapsed() < Duration::from_millis(100), "{:?}", began.elapsed());
    wait_until(|| a.view().members().len() == 1).await;
}

#[tokio::test(start_paused = true)]
async fn joiner_that_is_slow_to_get_the_marks_causes_no_loads() {
    let network = FakeNetwork::with_claims().with_latency(Duration::from_millis(20));
    let (registry, origin, clock) = (Registry::default(), CountingOrigin::default(), TokioClock::new());
    let start = async |name: &str, incarnation| {
        let node = start_server(name, incarnation, clock, &registry, &network).await;
        let group = origin.open(&node);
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
    // The gets begin as soon as the joiner is announced, which is before it is ready.
    let gets = async {
        wait_until(|| b.view().is_serving() && a.view().members() == b.view().members()).await;
        get_all(&group).await;
    };
    let (ready, ()) = tokio::join!(b.ready(), gets);
    ready.unwrap();
    assert_eq!(origin.loads(), KEYS);
}

#[tokio::test]
async fn node_with_a_wrong_address_says_so_and_its_stop_loses_nothing() {
    let a = gossiping("a", None).start().await.unwrap();
    let at_a = a.plain_group("plain").open().unwrap();
    put_all(&at_a).await;
    let wrong = ReservedPort::reserve();
    let builder = Node::builder().name("b").listen(ANY_PORT).advertise(wrong.address()).min_members(1);
    let b = builder.gossip(ANY_PORT, a.gossip_address()).join_timeout(Duration::from_secs(5)).start().await.unwrap();
    let at_b = b.plain_group("plain").open().unwrap();

    let error = b.ready().await.unwrap_err();
    let names = |words: &str| error.message().contains(words);
    assert!(names(&wrong.address().to_string()) && names(".advertise(...)"), "{error}");
    get_all(&at_b).await;
    in_time(b.shutdown()).await;
    get_all(&at_a).await;
}
