//! Tests that a node refreshes its membership before it handles a request sent under an unknown view (W1).

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use larder_core::{
    GroupConfig, Key, Member, Members, Membership, Node, Transport,
    peer::{PeerGet, PeerResponse, ReceiverRole},
    stats::Protocol,
    testing::{node::node_config, origin::FakeOrigin},
};
use larder_peer::grpc::{GrpcTransport, serve};
use tokio::{
    net::TcpListener,
    sync::watch,
    time::{Instant, timeout},
};

/// A membership that switches to the list `later` when it is refreshed.
struct LazyMembership {
    list: watch::Sender<Members>,
    later: Members,
    refreshes: Arc<AtomicUsize>,
}

impl Membership for LazyMembership {
    fn members(&self) -> watch::Receiver<Members> {
        self.list.subscribe()
    }

    fn look(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.refreshes.fetch_add(1, Ordering::Relaxed);
            self.list.send_replace(self.later.clone());
        })
    }
}

fn members(list: &[(&str, SocketAddr)]) -> Members {
    Members::new(list.iter().map(|(name, address)| Member::new(*name, address.to_string()))).unwrap()
}

fn node(name: &str, list: Members) -> (Node, Arc<dyn Transport>) {
    let config = node_config(name, GrpcTransport::new());
    let transport = config.transport.clone();
    let node = Node::new(config, list).unwrap();
    node.open_group("g", GroupConfig::default(), Some(Arc::new(FakeOrigin::new(1)))).unwrap();
    (node, transport)
}

#[tokio::test]
async fn request_with_unknown_view_waits_for_one_membership_refresh() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, dead_address) = (listener.local_addr().unwrap(), SocketAddr::from(([127, 0, 0, 1], 1)));
    let (before, later) =
        (members(&[("a", address), ("c", dead_address)]), members(&[("a", address), ("b", dead_address)]));
    let ((server, _), (client, client_transport)) = (node("a", before.clone()), node("b", later.clone()));
    let refreshes = Arc::new(AtomicUsize::new(0));
    let membership = Arc::new(LazyMembership { list: watch::Sender::new(before), later, refreshes: refreshes.clone() });
    tokio::spawn(server.clone().follow(membership));
    let (service, standing) = (server.service(Protocol::Grpc), server.identity().clone());
    tokio::spawn(serve(listener, service, standing, std::future::pending()));

    let link = client_transport.link(&Member::new("a", address.to_string())).unwrap();
    let is_moved = |key: &String| {
        let owner = |node: &Node| node.place("g", key.as_bytes()).owner.unwrap();
        &*owner(&server) == "c" && &*owner(&client) == "a"
    };
    let keys: Vec<String> = (0..).map(|number| format!("key{number}")).filter(is_moved).take(50).collect();
    for key in keys {
        let request = PeerGet {
            group: "g".into(),
            key: Key::copy_from(key.as_bytes()).unwrap(),
            role: ReceiverRole::Owner,
            value_len_max: 1 << 20,
            deadline: Instant::now() + Duration::from_secs(30),
        };
        let answer = timeout(Duration::from_secs(60), link.get(request)).await.unwrap();
        assert!(matches!(answer, Ok(PeerResponse::Found { value: Some(_), .. })), "{answer:?}");
    }
    assert_eq!(refreshes.load(Ordering::Relaxed), 1);
}
