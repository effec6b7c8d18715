//! The settings and member lists with which tests start nodes, and shorthands for opening their groups.

use std::{sync::Arc, time::Duration};

use super::clock::TokioClock;
use crate::{
    Error, Group, GroupConfig, Loader, Member, Members, Node, NodeConfig, Ring, Store, Transport,
    internal::OriginWrites,
};

/// Returns the settings of a node in its first incarnation, with a fixed seed and a [`TokioClock`] of its own.
#[must_use]
pub fn node_config(name: impl Into<Arc<str>>, transport: impl Transport + 'static) -> NodeConfig {
    NodeConfig {
        name: name.into(),
        http: "".into(),
        ring: Ring::Slots,
        incarnation: 1,
        seed: 42,
        clock: Arc::new(TokioClock::new()),
        transport: Arc::new(transport),
    }
}

/// Returns a list of serving members whose addresses are their names.
#[must_use]
pub fn members(names: &[impl AsRef<str>]) -> Members {
    let names = names.iter().map(AsRef::<str>::as_ref);
    Members::new(names.map(|name| Member::new(name, name))).expect("valid member list")
}

#[doc(hidden)]
impl Node {
    /// Opens a write-through group.
    pub fn open_group_through(
        &self,
        name: &str,
        config: GroupConfig,
        loader: Arc<dyn Loader>,
        store: Arc<dyn Store>,
    ) -> Result<Group, Error> {
        self.open_group_with(name, config, Some(loader), OriginWrites::Through(store), None)
    }

    /// Opens a write-behind group.
    pub fn open_group_behind(
        &self,
        name: &str,
        config: GroupConfig,
        loader: Arc<dyn Loader>,
        store: Arc<dyn Store>,
        write_delay: Duration,
    ) -> Result<Group, Error> {
        self.open_group_with(name, config, Some(loader), OriginWrites::Behind(store, write_delay), None)
    }
}
