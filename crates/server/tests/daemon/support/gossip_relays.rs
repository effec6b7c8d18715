//! [`GossipRelays`]: UDP relays that let tests partition the gossip between nodes.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use larder_testkit::proxy::Proxy;
use tokio::{
    net::{TcpListener, UdpSocket},
    task::JoinSet,
};

/// The maximum size of a UDP datagram.
const DATAGRAM_LEN_MAX: usize = 65_535;

/// Relays gossip between nodes, and can partition the first half of them from the second.
///
/// Each node binds one address and advertises its relay's. A relay forwards each datagram through the sender's relay
/// socket, so that replies take the same path.
pub(crate) struct GossipRelays {
    nodes: Arc<[GossipRelay]>,
    is_partitioned: Arc<AtomicBool>,
    _tasks: JoinSet<()>,
}

/// The relay in front of one node.
struct GossipRelay {
    /// The address that the node binds.
    bind_address: SocketAddr,
    /// Bound to the address that the node advertises.
    socket: UdpSocket,
}

impl GossipRelays {
    pub(crate) async fn start(count: u8) -> Self {
        let [_, _, high, low] = std::process::id().to_be_bytes();
        // Use loopback addresses unique to this process, so that a port that is free on the relay's address is also
        // free on the node's.
        let host = |last| Ipv4Addr::new(127, 128 | (high & 63), low, last);
        let mut nodes = Vec::new();
        for number in 1..=count {
            let socket = UdpSocket::bind((host(number), 0)).await.unwrap();
            let port = socket.local_addr().unwrap().port();
            nodes.push(GossipRelay { bind_address: (host(100 + number), port).into(), socket });
        }
        let (nodes, is_partitioned): (Arc<[GossipRelay]>, _) = (nodes.into(), Arc::<AtomicBool>::default());
        let mut tasks = JoinSet::new();
        for index in 0..nodes.len() {
            tasks.spawn(forward(nodes.clone(), index, is_partitioned.clone()));
        }
        Self { nodes, is_partitioned, _tasks: tasks }
    }

    /// Returns the gossip address that the node must bind.
    pub(crate) fn bind_address(&self, index: usize) -> SocketAddr {
        self.nodes[index].bind_address
    }

    /// Returns the address at which peers reach the node.
    pub(crate) fn advertised(&self, index: usize) -> SocketAddr {
        self.nodes[index].socket.local_addr().unwrap()
    }

    /// Returns the `[node]` settings that put the node's other listeners on its advertised host.
    pub(crate) fn listeners(&self, index: usize) -> String {
        let host = self.advertised(index).ip();
        format!("advertise = '{host}'\nlisten = '{host}:0'\npeer = '{host}:0'")
    }

    /// Puts a proxy in front of the node's peer port. Returns the node's `[node]` settings and the proxy.
    pub(crate) async fn proxied_listeners(&self, index: usize) -> (String, Proxy) {
        let (advertised, real) = (self.advertised(index).ip(), self.bind_address(index).ip());
        let listener = TcpListener::bind((advertised, 0)).await.unwrap();
        let peer = SocketAddr::new(real, listener.local_addr().unwrap().port());
        (format!("advertise = '{advertised}'\nlisten = '{real}:0'\npeer = '{peer}'"), Proxy::at(listener, peer))
    }

    /// Starts dropping all datagrams between the two halves.
    pub(crate) fn partition(&self) {
        self.is_partitioned.store(true, Ordering::Relaxed);
    }

    pub(crate) fn heal(&self) {
        self.is_partitioned.store(false, Ordering::Relaxed);
    }
}

/// Forwards the datagrams addressed to one node.
async fn forward(nodes: Arc<[GossipRelay]>, index: usize, is_partitioned: Arc<AtomicBool>) {
    let mut datagram = vec![0; DATAGRAM_LEN_MAX];
    let is_in_first_half = |index: usize| index < nodes.len() / 2;
    loop {
        // An earlier send to a closed port can surface as an error here.
        let Ok((len, from)) = nodes[index].socket.recv_from(&mut datagram).await else { continue };
        let Some(sender) = nodes.iter().position(|node| node.bind_address == from) else { continue };
        if is_in_first_half(sender) == is_in_first_half(index) || !is_partitioned.load(Ordering::Relaxed) {
            let _sent = nodes[sender].socket.send_to(&datagram[..len], nodes[index].bind_address).await;
        }
    }
}
