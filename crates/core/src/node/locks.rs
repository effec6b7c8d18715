//! A node's lock state: the cluster locks that it manages, and the lock service that its loads use.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use super::Node;
use crate::{
    LockService, Locks,
    locks::{HeldLock, slot_of},
    types::LockName,
};

#[doc(hidden)]
impl Node {
    /// Sets the lock service for groups with a [`load_lock`](crate::GroupConfig::load_lock). Only the first call has an
    /// effect.
    ///
    /// The node's groups hold the service, so a custom one must not hold a node or a group: the cycle would leak them.
    /// [`ClusterLocks`](crate::lock::ClusterLocks) avoids this already.
    pub fn lock_loads_with(&self, service: impl LockService) {
        self.load_locks().get_or_init(|| Locks::new(service, self.0.cluster.clock().clone()));
    }

    /// Returns the shared cell that holds the lock service for loads once it is set.
    pub(crate) fn load_locks(&self) -> Arc<OnceLock<Locks>> {
        self.0.load_locks.upgrade().unwrap_or_default()
    }

    /// Lists the held cluster locks in this node's slots, sorted by name.
    #[must_use]
    pub fn kept_locks(&self) -> Vec<HeldLock> {
        self.0.locks.kept_locks()
    }

    /// Returns the name of the node that manages the given cluster lock.
    #[must_use]
    pub fn lock_owner(&self, name: &LockName) -> Option<Arc<str>> {
        self.view().owner(slot_of(name), name.as_bytes()).map(|member| member.name.clone())
    }

    /// Declares that this is the cluster's first start, so the node can grant locks without waiting for earlier ones to
    /// expire.
    ///
    /// Call this after startup and before the first request. If only this node's history is known, use
    /// [`limit_earlier_locks`](Self::limit_earlier_locks).
    pub fn vouch_for_locks(&self) {
        self.0.locks.vouch_for_locks();
    }

    /// Declares how long locks granted by this node's previous incarnations may still be held. Pass zero on the first
    /// start.
    ///
    /// Once all members have declared this, a starting cluster grants locks after that time instead of after a minute.
    /// If the node has peers, call this before it [claims slots](Self::claim_slots). Call it only with [fixed
    /// membership](crate::Membership::is_fixed).
    pub fn limit_earlier_locks(&self, remaining: Duration) {
        self.0.locks.limit_earlier_locks(remaining);
    }

    /// Returns in how many slots this node refuses locks because earlier ones may still be held, and for how much longer.
    #[must_use]
    pub fn refused_locks(&self) -> Option<(usize, Duration)> {
        self.0.locks.refused_locks()
    }
}
