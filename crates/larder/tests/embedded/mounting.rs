//! Programs serve their peers in a server of their own, and learn from the log if peers can't call them.

use axum::{Router, routing::get};
use larder::{
    cluster::{
        Static,
        gossip::{Gossip, GossipConfig},
    },
    core::MemberState,
    serving::PeerEndpoint,
    setup::{Member, Members, Membership, SystemClock},
};
use larder_testkit::log::LogCapture;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    sync::{oneshot, watch},
};
use tonic::transport::{Server, server::TcpIncoming};

use super::*;

async fn start_unmounted(name: &str, address: SocketAddr, seed: Option<&Node>) -> Node {
    let seeds = seed.and_then(Node::gossip_address);
    Node::builder().name(name).advertise(address).gossip(ANY_PORT, seeds).min_members(1).start().await.unwrap()
}

#[tokio::test]
async fn peer_service_works_in_tonic_and_lets_the_server_stop() {
    let (a, (listener, address)) = (gossiping("a", None).start().await.unwrap(), bind().await);
    let b = start_unmounted("b", address, Some(&a)).await;
    let (stop, stopped) = oneshot::channel::<()>();
    let server = Server::builder().add_service(b.peer_service());
    let server = server.serve_with_incoming_shutdown(TcpIncoming::from(listener), async { stopped.await.unwrap() });
    let server = tokio::spawn(server);
    assert_one_load_and_handover(&a, &b).await;
    stop.send(()).unwrap();
    // A graceful stop waits for all streams, so the shutdown must have ended those of the peers.
    in_time(server).await.unwrap().unwrap();
}

#[tokio::test]
async fn peer_service_shares_a_port_with_the_programs_http() {
    let mut nodes: Vec<Node> = Vec::new();
    for name in ["a", "b"] {
        let (listener, address) = bind().await;
        let node = start_unmounted(name, address, nodes.first()).await;
        let app =
            Router::new().route("/hello", get(async || "hi")).route_service(PeerEndpoint::PATH, node.peer_service());
        tokio::spawn(axum::serve(listener, app).into_future());

        let (mut client, mut response) = (TcpStream::connect(address).await.unwrap(), String::new());
        client.write_all(b"GET /hello HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").await.unwrap();
        client.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("hi"), "{response}");
        nodes.push(node);
    }
    assert_one_load_and_handover(&nodes[0], &nodes[1]).await;
}

#[tokio::test]
async fn node_whose_service_is_not_mounted_says_so_and_takes_no_keys() {
    let (log, origin) = (LogCapture::start(), CountingOrigin::default());
    let a = gossiping("a", None).start().await.unwrap();
    let (listener, address) = bind().await;
    tokio::spawn(axum::serve(listener, Router::new()).into_future());
    let b = start_unmounted("b", address, Some(&a)).await;
    let (at_a, at_b) = (origin.open(&a), origin.open(&b));
    in_time(log.wait_for("mount node.peer_service()")).await;
    assert!(log.count(&format!("peers can't call this node at {address}")) > 0);
    assert!(!b.view().is_serving());
    tokio::join!(get_all(&at_a), get_all(&at_b));
    assert_eq!(origin.loads(), KEYS);
}

/// A list that claims to come from a registry.
struct RegisteredList(Static);

impl Membership for RegisteredList {
    fn members(&self) -> watch::Receiver<Members> {
        self.0.members()
    }
}

#[tokio::test(start_paused = true)]
async fn unlisted_node_is_warned_once_and_only_if_no_member_serves() {
    let (log, (_mute, mute)) = (LogCapture::start(), bind().await);
    let start = |state| {
        let list = Static::new([Member { state, ..Member::new("other", mute.to_string()) }]).unwrap();
        Node::builder().name("client").membership(RegisteredList(list)).start()
    };
    let _nodes = tokio::try_join!(start(MemberState::Serving), start(MemberState::Joining)).unwrap();
    sleep(Duration::from_secs(70)).await;
    assert_eq!(log.count("has not been announced"), 1);
}

/// The cases share one test because each takes seconds.
#[tokio::test]
async fn log_names_what_keeps_peers_from_calling() {
    let log = LogCapture::start();
    let healthy = gossiping("healthy", None).start().await.unwrap();
    let taken = healthy.listen_address().unwrap();
    let wrong_address = gossiping("wrong", None).advertise(taken).start();

    let config = GossipConfig::new(Member::new("silent", taken.to_string()), Arc::new(SystemClock));
    let gossip = Gossip::start(config, UdpSocket::bind(ANY_PORT).await.unwrap()).await.unwrap();
    let unannounced = Node::builder().name("silent").membership(gossip).start();

    // The other member never calls, as if a firewall were in between.
    let ((listener, address), (_mute, mute)) = (bind().await, bind().await);
    let list = Static::new([Member::new("walled", address.to_string()), Member::new("mute", mute.to_string())]);
    let walled = Node::builder().name("walled").listen_on(listener).membership(RegisteredList(list.unwrap())).start();

    let _nodes = tokio::try_join!(wrong_address, unannounced, walled).unwrap();
    for advice in [r#"reached node "healthy" instead of "wrong""#, "also call .listen(address)", "no peer has called"] {
        in_time(log.wait_for(advice)).await;
    }
    assert_eq!(log.count(" healthy "), 0, "the healthy node should not warn");
}
