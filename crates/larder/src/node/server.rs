//! The hooks with which a *server* runs a node. A server is a program that passes its clients' requests to the node
//! from ports of its own: the daemon, or the simulator in its place. It starts, awaits and stops the node like any
//! other program, and its ports stay outside the library.

use std::{
    any::Any,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use futures_util::future::BoxFuture;
use larder_core::{Error, behind::Records};
use larder_peer::security::Security;
use tokio::{sync::watch, time::Instant};

use super::{Node, NodeBuilder, drain::DrainBudget};
use crate::snapshot::Snapshots;

/// What a server tells its node.
pub struct ServerSetup {
    /// The `host:port` at which peers reach the node.
    pub address: String,
    /// The node's share of the keys, relative to the other members.
    pub weight: u32,
    /// The certificates and tokens, which the server's ports need before the node exists.
    pub security: Security,
    /// How much longer than its drain timeout the node may stay while peers copy its values.
    pub copy_overtime: Duration,
    /// Whether an earlier run may have granted locks without the journal, whose clock then says nothing about them.
    pub has_unjournaled_locks: bool,
    /// The names by which warnings refer to the server's settings.
    pub setting_names: SettingNames,
    /// Cancels the start when it becomes `true`. The node then leaves, and `start` fails with `Draining`.
    pub is_cancelled: watch::Receiver<bool>,
    /// The ports that a shutdown has to close.
    pub ports: Arc<dyn ServerPorts>,
}

/// How a user sets the things that a warning may tell them to check.
#[derive(Clone, Copy)]
pub struct SettingNames {
    /// Sets the node's name.
    pub name: &'static str,
    /// Sets the address on which the node serves its peers.
    pub listen: &'static str,
    /// Sets the address that the node tells its peers.
    pub advertise: &'static str,
}

impl Default for SettingNames {
    fn default() -> Self {
        Self { name: ".name(...)", listen: ".listen(...)", advertise: ".advertise(...)" }
    }
}

/// A server's part in the shutdown of a node that has served. The node calls these methods once each, in order.
pub trait ServerPorts: Send + Sync {
    /// Stops accepting clients, whose pending requests may take up to `until`. The peer port closes next.
    fn close(&self, until: Instant) -> BoxFuture<'_, ()>;

    /// Waits until the pending requests have ended, which they must by `until`.
    fn wait_until_idle(&self, until: Instant) -> BoxFuture<'_, ()>;

    /// Passes on what is left of the drain timeout, for the steps that follow the shutdown.
    fn finish_within(&self, _budget: DrainBudget) {}
}

/// The client of etcd or Consul that a node creates during its start. Clones share it.
#[derive(Clone, Default)]
pub struct RegistryHandle(Arc<OnceLock<Weak<dyn Any + Send + Sync>>>);

impl RegistryHandle {
    /// Returns the client if it is a `T`. It exists only from the node's start until the node has left.
    #[must_use]
    pub fn get<T: Any + Send + Sync>(&self) -> Option<Arc<T>> {
        self.0.get()?.upgrade()?.downcast().ok()
    }

    #[cfg(any(feature = "etcd", feature = "consul"))]
    pub(super) fn attach<T: Any + Send + Sync>(&self, client: T) -> Arc<T> {
        let client = Arc::new(client);
        self.0.get_or_init(|| Arc::<T>::downgrade(&client));
        client
    }
}

#[doc(hidden)]
impl NodeBuilder {
    /// Makes the node part of a server, with these differences from an embedded one:
    ///
    /// - The node neither answers its peers nor takes keys until [`Node::ready`] is called, and then has all its groups.
    /// - The server has checked the name and the addresses, with errors in the terms of its own settings.
    /// - The node is not private even if it is alone, so locks of its last run may still be held.
    /// - The transport may be one that the server's ports answer.
    /// - A [membership](Self::membership) that is not fixed must list the node as it announces itself.
    /// - The shutdown leaves time for closing the journal.
    pub fn server(mut self, setup: ServerSetup) -> Self {
        self.server = Some(setup);
        self
    }

    /// Like [`gossip_on`](Self::gossip_on), with arguments that the caller has checked. Peers reach the socket at
    /// `advertise`, and the caller may replace the `keys` while the node runs.
    #[cfg(feature = "gossip")]
    pub fn checked_gossip(
        self,
        socket: tokio::net::UdpSocket,
        advertise: std::net::SocketAddr,
        seeds: Vec<String>,
        keys: larder_cluster::gossip::GossipKeys,
    ) -> Self {
        let socket = super::addresses::SocketSource::Bound(socket);
        let gossip = super::gossip::CheckedGossip { socket, advertise, seeds, keys };
        self.discover(super::discovery::Discovery::CheckedGossip(gossip))
    }

    /// Returns a handle for replacing the registry's credentials, which may change while the start waits for it.
    #[must_use]
    pub fn registry(&self) -> RegistryHandle {
        self.registry.clone()
    }
}

#[doc(hidden)]
impl Node {
    /// Like [`NodeBuilder::journal`], for a running node. Don't call this once the shutdown has begun.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if the node already has a journal.
    pub fn add_journal(&self, journal: Arc<dyn Records>) -> Result<(), Error> {
        self.core.set_records(journal.clone(), self.has_fixed_members)?;
        self.journal.send_replace(Some(journal));
        Ok(())
    }

    /// Returns the warm restarts, for groups that are opened on the [core](Self::core) node.
    #[must_use]
    pub fn snapshots(&self) -> &Snapshots {
        &self.snapshots
    }
}
