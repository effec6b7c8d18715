//! Attaches a journal to a node and opens write-behind groups.

use std::{sync::Arc, time::Duration};

use super::Node;
use crate::{
    Error, ErrorKind, Loader, Ring, Store,
    behind::{Records, ReplicaTracker},
    group::{Consistency, Group, GroupConfig, GroupWriteMode, WeakGroup},
};

impl Node {
    /// Sets the node's journal. Call this before opening a write-behind group, and poll
    /// [`keep_records`](Self::keep_records) from then on.
    ///
    /// `is_fixed` means that membership is a static list, which changes only when an operator edits it.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the node already has a journal.
    pub fn set_records(&self, records: Arc<dyn Records>, is_fixed: bool) -> Result<(), Error> {
        self.0.identity.start_above(records.floor());
        let already_set = |_| Error::new(ErrorKind::Invalid, "the node has a journal already: it can have only one");
        self.0.replica_tracker.set(ReplicaTracker::new(records, is_fixed)).map_err(already_set)
    }

    /// Returns the journal failure that stopped this node from accepting write-behind writes, if any. Fix the cause and
    /// restart the node (B7).
    #[must_use]
    pub fn records_failure(&self) -> Option<Error> {
        self.replica_tracker()?.records().failure()
    }

    pub(crate) fn replica_tracker(&self) -> Option<&ReplicaTracker> {
        self.0.replica_tracker.get()
    }

    /// Opens a write-behind group. Puts and deletes are acknowledged once they are in the [journal](Self::set_records).
    /// Changes to a key are coalesced for `write_delay`, and then the newest is written to `store`.
    ///
    /// # Errors
    ///
    /// As for [`open_group`](Self::open_group). Also [`ErrorKind::Invalid`] if the node has no journal, consistency is
    /// strong, the ring has no slots, or the transport does not support claims.
    pub fn open_group_behind(
        &self,
        name: &str,
        config: GroupConfig,
        loader: Arc<dyn Loader>,
        store: Arc<dyn Store>,
        write_delay: Duration,
    ) -> Result<Group, Error> {
        let invalid = |message: &str| Err(Error::new(ErrorKind::Invalid, message));
        let Some(tracker) = self.replica_tracker() else {
            return invalid("a group that writes behind needs a journal: give the node one");
        };
        if config.consistency == Consistency::Strong {
            return invalid(
                "a group that writes behind can't be strongly consistent: use write-through or eventual consistency",
            );
        }
        let is_alone = self.view().peers().next().is_none();
        if self.0.config.ring != Ring::Slots || !(is_alone || self.uses_claims()) {
            return invalid("a group that writes behind needs slot handoff: use the slot ring and gRPC between nodes");
        }
        // Check the name first. Restarting recovery for an open group would make this node suspect that its pending
        // writes were already flushed.
        let _opening = tracker.opening.lock();
        if self.0.groups.read().by_name.get(name).is_some_and(WeakGroup::is_open) {
            return invalid(&format!("group {name:?} is open already"));
        }
        let records = tracker.records().clone();
        // Reset recovery twice: before the group can receive requests, and again once recovery can see it.
        tracker.on_group_opened(name, self.ownership());
        let group = self.open_group_with(name, config, Some(loader), GroupWriteMode::Behind(records.clone()))?;
        records.open(&group, group.metered_store(store), write_delay);
        tracker.on_group_opened(group.name(), self.ownership());
        Ok(group)
    }
}
