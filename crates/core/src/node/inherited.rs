//! [`InheritedBacklog`]: the invalidations that the node's last run has not delivered, until their groups open (N4).
//!
//! A program opens its groups after the node has begun to answer its peers, and perhaps much later. A member that
//! restores its values in that time has to learn of these invalidations too.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;

use super::Node;
use crate::{Group, message::PendingInvalidation};

/// Each invalidation with the name of its group.
#[derive(Default)]
pub(super) struct InheritedBacklog(Mutex<Vec<(Arc<str>, PendingInvalidation)>>);

impl InheritedBacklog {
    pub(super) fn of_group(&self, group: &str) -> Vec<PendingInvalidation> {
        let backlog = self.0.lock();
        backlog.iter().filter(|(name, _)| **name == *group).map(|(_, pending)| pending.clone()).collect()
    }

    /// Call this only once peers can find the group, so that their reports never lack its invalidations.
    pub(super) fn forget(&self, group: &str) {
        self.0.lock().retain(|(name, _)| **name != *group);
    }
}

/// Makes a new group repeat the invalidations of the last run, whose ages were not saved.
pub(super) fn resume_invalidations(group: &Group, mut backlog: Vec<PendingInvalidation>) {
    let now_ms = group.node().clock().wall_ms();
    for pending in &mut backlog {
        pending.age = Duration::from_millis(now_ms.saturating_sub(pending.cutoff.wall_ms()));
    }
    if let Err(error) = group.courier().adopt(backlog) {
        tracing::error!(group = %group.name(), %error, "the last run's invalidations are lost: invalidate the group");
    }
}

#[doc(hidden)]
impl Node {
    /// Takes over the invalidations that the last run has not delivered. Call this before the node answers its peers.
    pub fn inherit_invalidations(&self, backlog: Vec<(Arc<str>, PendingInvalidation)>) {
        *self.0.inherited.0.lock() = backlog;
    }

    /// Returns the inherited invalidations of the groups that have not been opened.
    #[must_use]
    pub fn inherited_invalidations(&self) -> Vec<(Arc<str>, PendingInvalidation)> {
        self.0.inherited.0.lock().clone()
    }
}
