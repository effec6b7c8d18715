//! The settings and member lists with which tests start nodes.

use std::sync::Arc;

use super::clock::TokioClock;
use crate::{Member, Members, NodeConfig, Ring, Transport};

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
