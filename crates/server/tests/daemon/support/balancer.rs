//! [`Balancer`]: tells clients which nodes of a cluster take requests, while the test starts and stops nodes.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use larder_testkit::{daemon::Daemon, poll::POLL_INTERVAL};
use parking_lot::Mutex;
use tokio::time::sleep;

/// The nodes that take requests, by their index in the cluster. Clones share the list.
///
/// The balancer checks no node's health, so a paused or killed node gets requests until it is removed.
#[derive(Clone, Default)]
pub(crate) struct Balancer(Arc<Mutex<BTreeMap<usize, Arc<BalancedNode>>>>);

/// A node as its clients know it. A client holds the `Arc` until its request has ended.
pub(crate) struct BalancedNode {
    pub(crate) index: usize,
    pub(crate) client_address: SocketAddr,
    pub(crate) admin_address: SocketAddr,
    pub(crate) redis_address: Option<SocketAddr>,
    /// The node's configuration when it was added, which tells the releases of a rollout apart.
    pub(crate) config: String,
}

impl Balancer {
    /// Sends requests to `daemon`, in place of any earlier node at `index`.
    pub(crate) fn add(&self, index: usize, daemon: &Daemon) {
        let node = BalancedNode {
            index,
            client_address: daemon.client_address,
            admin_address: daemon.admin_address,
            redis_address: daemon.redis_address,
            config: daemon.config(),
        };
        self.0.lock().insert(index, Arc::new(node));
    }

    /// Sends a node no more requests. Some may still be in flight.
    pub(crate) fn remove(&self, index: usize) {
        self.0.lock().remove(&index);
    }

    /// Sends a node no more requests, and waits for those in flight.
    pub(crate) async fn withdraw(&self, index: usize) {
        let node = self.0.lock().remove(&index).expect("the node takes requests");
        while Arc::strong_count(&node) > 1 {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the node whose `turn` it is in a round robin, unless no node takes requests.
    pub(crate) fn pick(&self, turn: usize) -> Option<Arc<BalancedNode>> {
        let nodes = self.0.lock();
        let position = turn.checked_rem(nodes.len())?;
        nodes.values().nth(position).cloned()
    }

    pub(crate) fn nodes(&self) -> Vec<Arc<BalancedNode>> {
        self.0.lock().values().cloned().collect()
    }
}
