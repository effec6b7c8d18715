//! [`SimulatedHost`]: how `larder-sim` stands in for a node's machine. Not for use by other programs.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use larder_core::PeerService;
use larder_peer::grpc::simulation::SimulatedDialer;

use super::NodeBuilder;

/// The machine of a node that opens no sockets.
pub trait SimulatedHost: Send + Sync + 'static {
    /// Returns what the node connects to its peers with.
    fn dialer(&self) -> SimulatedDialer;

    /// Wraps a task that keeps the node in its cluster, so that the host can hold it up.
    fn wrap_task(&self, task: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        task
    }

    /// Wraps what answers the node's peers, so that the host can intercept their requests.
    fn wrap_service(&self, service: Arc<dyn PeerService>) -> Arc<dyn PeerService> {
        service
    }
}

impl NodeBuilder {
    /// Runs the node on `host`.
    #[doc(hidden)]
    pub fn simulated_host(mut self, host: Arc<dyn SimulatedHost>) -> Self {
        self.host = Some(host);
        self
    }
}
