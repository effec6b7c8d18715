//! Minimal nodes and links for testing the gRPC transport in isolation.

use std::{net::SocketAddr, sync::Arc};

use larder_core::{Member, NodeIdentity, PeerClient, PeerService, Transport};
use larder_peer::grpc::{GrpcTransport, serve};
use larder_testkit::clock::FrozenClock;
use tokio::{net::TcpListener, task::JoinHandle};

/// The time on all wall clocks, except in tests of clock skew.
pub(crate) const WALL_MS: u64 = 1_750_000_000_000;

pub(crate) fn standing(name: &str, wall_ms: u64) -> Arc<NodeIdentity> {
    Arc::new(NodeIdentity::new(name, 1, Arc::new(FrozenClock(wall_ms))))
}

pub(crate) fn transport() -> GrpcTransport {
    let transport = GrpcTransport::new();
    transport.set_identity(standing("a", WALL_MS));
    transport
}

pub(crate) fn link(address: SocketAddr) -> Arc<dyn PeerClient> {
    transport().link(&Member::new("b", address.to_string())).unwrap()
}

/// Starts a node that runs until its task is aborted.
pub(crate) async fn node(service: Arc<dyn PeerService>) -> (SocketAddr, JoinHandle<()>) {
    node_on(TcpListener::bind("127.0.0.1:0").await.unwrap(), service)
}

pub(crate) fn node_on(listener: TcpListener, service: Arc<dyn PeerService>) -> (SocketAddr, JoinHandle<()>) {
    let address = listener.local_addr().unwrap();
    (address, tokio::spawn(serve(listener, service, standing("b", WALL_MS), std::future::pending())))
}
