//! Attaches a journal to a node and opens write-behind groups.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{Node, NodeInner, groups::PrepareGroup};
use crate::{
    Error, ErrorKind, Loader, Ring, Store,
    group::{Consistency, Group, GroupConfig, GroupWriteMode},
    replication::{Records, Replication, Takeover},
    types::Refusal,
};

impl Node {
    /// Forces recovery to finish without the members that have not responded, and returns a summary (B4, B6).
    ///
    /// Acknowledged writes stored only on those members are given up, so use this only if they will not come back.
    pub fn take_over_records(&self) -> Takeover {
        self.0.write_behind.get().map(|replication| replication.force_takeover()).unwrap_or_default()
    }

    /// Returns the slots that wait for a recovery, and the members that [a takeover](Self::take_over_records) would give
    /// up on.
    #[must_use]
    pub fn pending_takeover(&self) -> Takeover {
        self.0.write_behind.get().map(|replication| replication.pending_takeover()).unwrap_or_default()
    }
}

#[doc(hidden)]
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
        self.identity().start_above(records.floor());
        let NodeInner { cluster, ownership, groups, write_behind, .. } = &*self.0;
        write_behind.set(Replication::new(cluster.clone(), ownership.clone(), groups.clone(), records, is_fixed))
    }

    /// Returns the journal failure that stopped this node from accepting write-behind writes, if any. Fix the cause and
    /// restart the node (B7).
    #[must_use]
    pub fn records_failure(&self) -> Option<Error> {
        self.0.write_behind.get()?.records().failure()
    }

    /// Opens a write-behind group. Puts and deletes are acknowledged once they are in the [journal](Self::set_records).
    /// Changes to a key are coalesced for `write_delay`, and then the newest is written to `store`.
    pub(super) fn register_behind(
        &self,
        name: &str,
        config: GroupConfig,
        loader: Arc<dyn Loader>,
        store: Arc<dyn Store>,
        write_delay: Duration,
        prepare: PrepareGroup<'_>,
    ) -> Result<Group, Error> {
        let invalid = |message: &str| Err(Error::new(ErrorKind::Invalid, message));
        let Some(replication) = self.0.write_behind.get() else {
            return invalid("a group that writes behind needs a journal: give the node one");
        };
        if config.consistency == Consistency::Strong {
            return invalid(
                "a group that writes behind can't be strongly consistent: use write-through or eventual consistency",
            );
        }
        let is_alone = !self.view().has_peers();
        if self.0.cluster.ring() != Ring::Slots || !(is_alone || self.0.cluster.uses_claims()) {
            return invalid("a group that writes behind needs slot handoff: use the slot ring and gRPC between nodes");
        }
        let _context = self.0.cluster.runtime().enter();
        replication.open_group(name, || {
            let group =
                self.register_group(name, config, Some(loader), GroupWriteMode::Behind(replication.clone()), prepare)?;
            replication.records().open(&group, group.flushes().metered_store(store), write_delay);
            Ok(group)
        })
    }

    /// Runs write-behind maintenance: recovers the records of newly active slots and keeps each record on two disks.
    ///
    /// Poll this for as long as the node is in the cluster. Returns immediately if the node has no journal.
    pub async fn keep_records(self) {
        if let Some(replication) = self.0.write_behind.get() {
            replication.keep_records().await;
        }
    }

    /// Flushes records without delay until `flushed_by`, then waits up to `until` for peers to take over the rest (H3).
    /// Returns the number of writes still pending on this node.
    pub async fn drain_records(&self, flushed_by: Instant, until: Instant) -> u64 {
        let Some(replication) = self.0.write_behind.get() else { return 0 };
        replication.drain_records(flushed_by, until).await
    }

    /// Returns the replication for a peer's request, or a refusal if the node has no journal.
    pub(super) fn replication(&self) -> Result<&Replication, Error> {
        let message = "this node has no journal: configure one on every node of a write-behind group";
        Ok(self.0.write_behind.get().ok_or_else(|| Refusal::NoJournal.error(ErrorKind::Invalid, message))?)
    }
}
