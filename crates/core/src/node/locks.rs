//! What a node has to do with locks beside asking for them: it keeps some, and takes others for its loads.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;

use super::Node;
use crate::{
    LockService, Locks,
    group::load_lock_note,
    lock::{EarlierLocks, LockManager},
};

impl Node {
    /// Has loads of groups with a [`load_lock`](crate::GroupConfig::load_lock) take their locks by this service. The first to say so is it.
    ///
    /// The node's groups hold it: one of a program's own should hold neither a node nor a group, or their memory is never freed.
    /// [`ClusterLocks`](crate::lock::ClusterLocks) see to that themselves.
    pub fn lock_loads_with(&self, service: impl LockService) {
        self.load_locks().get_or_init(|| Locks::new(service, self.0.config.clock.clone()));
    }

    /// Where each group finds what its loads take their locks by, once the node was told.
    pub(crate) fn load_locks(&self) -> Arc<OnceLock<Locks>> {
        self.0.load_locks.upgrade().unwrap_or_default()
    }

    /// The locks that it keeps as their owner.
    pub(crate) fn lock_manager(&self) -> &LockManager {
        &self.0.lock_manager
    }

    /// What it knows of locks that were granted before it started.
    pub(crate) fn earlier_locks(&self) -> &Mutex<EarlierLocks> {
        &self.0.earlier_locks
    }

    /// What the next holder of a load's lock is told of this node.
    pub(crate) fn own_load_lock_note(&self) -> Bytes {
        self.peek_view().me().map_or_else(Bytes::new, |me| load_lock_note(self.name(), &me.address))
    }
}
