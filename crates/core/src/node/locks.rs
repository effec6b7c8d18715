//! A node's lock state: the cluster locks that it manages, and the lock service that its loads use.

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
    /// Sets the lock service for groups with a [`load_lock`](crate::GroupConfig::load_lock). Only the first call has an
    /// effect.
    ///
    /// The node's groups hold the service, so a custom one must not hold a node or a group: the cycle would leak them.
    /// [`ClusterLocks`](crate::lock::ClusterLocks) avoids this already.
    pub fn lock_loads_with(&self, service: impl LockService) {
        self.load_locks().get_or_init(|| Locks::new(service, self.0.config.clock.clone()));
    }

    /// Returns the shared cell that holds the lock service for loads once it is set.
    pub(crate) fn load_locks(&self) -> Arc<OnceLock<Locks>> {
        self.0.load_locks.upgrade().unwrap_or_default()
    }

    /// Returns the manager of the cluster locks that this node owns.
    pub(crate) fn lock_manager(&self) -> &LockManager {
        &self.0.lock_manager
    }

    /// Returns the tracker of locks granted before this node started.
    pub(crate) fn earlier_locks(&self) -> &Mutex<EarlierLocks> {
        &self.0.earlier_locks
    }

    /// Returns the note that gives the next holder of a load lock this node's name and address.
    pub(crate) fn own_load_lock_note(&self) -> Bytes {
        self.peek_view().me().map_or_else(Bytes::new, |me| load_lock_note(self.name(), &me.address))
    }
}
