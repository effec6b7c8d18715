//! The settings and member lists with which tests start nodes, and shorthands for their groups.

use std::{sync::Arc, time::Duration};

use super::clock::TokioClock;
use crate::{
    Error, Group, GroupConfig, Loader, Member, Members, Node, NodeConfig, Ring, Store, Transport,
    group::scan::ScanPage,
    internal::{OriginWrites, ScanReach},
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

#[doc(hidden)]
impl Group {
    /// Scans the keys of the whole cluster, from any executor.
    pub async fn scan(&self, cursor: u64, prefix: &[u8], count: usize, timeout: Duration) -> Result<ScanPage, Error> {
        self.node()
            .runtime()
            .run(|| self.paths().scanner.scan(ScanReach::Cluster, cursor, prefix, count, timeout))
            .await
    }

    /// Counts the keys of the whole cluster, from any executor.
    pub async fn count_keys(&self, timeout: Duration) -> Result<u64, Error> {
        self.node().runtime().run(|| self.paths().scanner.count_keys(ScanReach::Cluster, &[], timeout)).await
    }
}
