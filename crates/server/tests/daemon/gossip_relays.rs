//! [`GossipRelays`]: the ways that gossip takes between nodes, with a gate in the middle.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use tokio::{net::UdpSocket, task::JoinSet};

/// The longest datagram.
const DATAGRAM_LEN_MAX: usize = 65_535;

/// The ways between some nodes, of whom the former half can be cut off from the latter.
///
/// A node gossips at one address and is known by another, where a socket passes on what comes for it: through the socket of
/// who sent it, so that answers come back the same way.
pub(crate) struct GossipRelays {
    nodes: Arc<[GossipRelay]>,
    is_partitioned: Arc<AtomicBool>,
    _tasks: JoinSet<()>,
}

/// The way to a node.
struct GossipRelay {
    /// Where the node is.
    bind_address: SocketAddr,
    /// Where the others believe it to be.
    socket: UdpSocket,
}

impl GossipRelays {
    pub(crate) async fn start(count: u8) -> Self {
        let [_, _, high, low] = std::process::id().to_be_bytes();
        // Addresses that no other process has, so that a port that is free at one is free at the other.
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

    /// Where the node at this place is to gossip.
    pub(crate) fn bind_address(&self, index: usize) -> SocketAddr {
        self.nodes[index].bind_address
    }

    /// Where the others reach it.
    pub(crate) fn advertised(&self, index: usize) -> SocketAddr {
        self.nodes[index].socket.local_addr().unwrap()
    }

    /// Nothing gets from one half to the other.
    pub(crate) fn partition(&self) {
        self.is_partitioned.store(true, Ordering::Relaxed);
    }

    pub(crate) fn heal(&self) {
        self.is_partitioned.store(false, Ordering::Relaxed);
    }
}

/// Passes on what comes for the node at this place.
async fn forward(nodes: Arc<[GossipRelay]>, index: usize, is_partitioned: Arc<AtomicBool>) {
    let mut datagram = vec![0; DATAGRAM_LEN_MAX];
    let is_in_first_half = |index: usize| index < nodes.len() / 2;
    loop {
        // A datagram that found nobody there earlier is an error here.
        let Ok((len, from)) = nodes[index].socket.recv_from(&mut datagram).await else { continue };
        let Some(sender) = nodes.iter().position(|node| node.bind_address == from) else { continue };
        if is_in_first_half(sender) == is_in_first_half(index) || !is_partitioned.load(Ordering::Relaxed) {
            let _sent = nodes[sender].socket.send_to(&datagram[..len], nodes[index].bind_address).await;
        }
    }
}
