//! What the port for cluster clients adds: a table of slots, and redirections.
//!
//! Database 0 then has Redis Cluster's slots, so a client can send each command straight to its key's owner. Any node
//! can still forward a command. An outdated table therefore costs a client a hop, and no error.

mod command;
mod redirects;
mod routes;

pub(crate) use self::{
    command::cluster,
    redirects::{Misrouted, Redirects},
    routes::RouteFinder,
};
pub use self::{redirects::redirect_last_clients, routes::AnnouncedAddress};

/// How a port presents the cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PortMode {
    /// As one server that has all keys.
    Standalone,
    /// As a Redis Cluster with a primary for each node.
    Cluster,
}

impl PortMode {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Standalone => "standalone",
            Self::Cluster => "cluster",
        }
    }
}
