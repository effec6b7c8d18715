//! Keeps each unflushed write on two disks, and recovers the writes of gained slots (B1 to B7).
//!
//! - [`ReplicaTracker`] knows the slots for which this node has every record, and starts and stops their flushes.
//! - [`JournalHistory`] and [`KnownJournals`] know who may have the records of earlier runs.
//! - [`Replicator`] sends replicas, [`Recoverer`] fetches records, and [`ReplicaServer`] answers both.
//! - [`Replication`] connects them, and runs the background task in `maintenance.rs`.

mod batches;
mod coverage;
mod departed;
mod drain;
mod history;
mod horizon;
mod journal_ids;
mod maintenance;
mod records;
mod recovery;
mod replica_tracker;
mod replicator;
mod senders;
mod server;
#[cfg(test)]
mod tests;

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

use self::{
    history::JournalHistory, journal_ids::KnownJournals, recovery::Recoverer, replica_tracker::ReplicaTracker,
    replicator::Replicator, server::ReplicaServer,
};
pub use self::{
    records::Records,
    recovery::{TOO_OLD_TO_FLUSH_REASON, takeover::Takeover},
};
use crate::{
    Error, ErrorKind, Group, Version,
    cluster::Cluster,
    group::{CoverageLease, GroupRegistry, RecordDurability, RecordStats, Replicas},
    message::{Holder, Mark, Record, RecordId, RecordKey, SlotsClaim},
    ownership::SlotOwnership,
    placement::{Slot, SlotSet},
    support::{Rule, is_enabled},
};

/// The replication of a node that has a journal.
pub(crate) struct Replication {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    groups: Arc<GroupRegistry>,
    tracker: Arc<ReplicaTracker>,
    history: Arc<JournalHistory>,
    journals: Arc<KnownJournals>,
    replicator: Replicator,
    recoverer: Arc<Recoverer>,
    server: ReplicaServer,
    /// Whether this incarnation has had all records of its slots at some time since the last group was opened.
    has_recovered_once: AtomicBool,
    /// Serializes the opening of write-behind groups.
    opening: Mutex<()>,
}

impl Replication {
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        ownership: Arc<SlotOwnership>,
        groups: Arc<GroupRegistry>,
        records: Arc<dyn Records>,
        is_static: bool,
    ) -> Self {
        let history = Arc::new(JournalHistory::new(records.clone(), is_static));
        let journals = Arc::new(KnownJournals::new(cluster.clone(), records.clone()));
        let tracker = Arc::new(ReplicaTracker::new(ownership.clone(), records));
        let recoverer = Arc::new(Recoverer::new(&cluster, &ownership, &groups, &tracker, &history, &journals));
        Self {
            replicator: Replicator::new(&cluster, &ownership, &groups, &tracker),
            server: ReplicaServer::new(&cluster, &ownership, &groups, &tracker, &recoverer),
            cluster,
            ownership,
            groups,
            tracker,
            history,
            journals,
            recoverer,
            has_recovered_once: AtomicBool::new(false),
            opening: Mutex::default(),
        }
    }

    /// Runs `open`, which opens the write-behind group `name`, and starts the group's recovery.
    pub(crate) fn open_group(&self, name: &str, open: impl FnOnce() -> Result<Group, Error>) -> Result<Group, Error> {
        // Check the name first. Restarting recovery for an open group would make this node suspect that its pending
        // writes were already flushed.
        let _opening = self.opening.lock();
        if self.groups.get(name).is_ok() {
            return Err(Error::new(ErrorKind::Invalid, format!("group {name:?} is open already")));
        }
        // Reset recovery twice: before the group can receive requests, and again once recovery can see it.
        self.restart_recovery(name);
        open().inspect(|_| self.restart_recovery(name))
    }

    fn restart_recovery(&self, group: &str) {
        self.tracker.on_group_opened(group);
        self.has_recovered_once.store(false, Ordering::Relaxed);
        self.tracker.changed.send_replace(());
        self.tracker.work.notify_one();
    }

    pub(crate) fn server(&self) -> &ReplicaServer {
        &self.server
    }

    pub(crate) fn pending_takeover(&self) -> Takeover {
        self.recoverer.pending_takeover()
    }

    pub(crate) fn force_takeover(&self) -> Takeover {
        self.recoverer.take_over_records()
    }

    /// Returns the journal on this node.
    pub(crate) fn records(&self) -> &dyn Records {
        &*self.tracker.records
    }
}

impl Replicas for Replication {
    fn newest_version(&self, key: &RecordKey) -> Option<Version> {
        self.records().newest_version(key)
    }

    fn newest_record(&self, key: RecordKey) -> BoxFuture<'_, Result<Option<Record>, Error>> {
        self.records().newest(key)
    }

    fn record_stats(&self, group: &str) -> RecordStats {
        self.records().stats(group)
    }

    fn journal_failure(&self) -> Option<Error> {
        self.records().failure()
    }

    fn has_recovered_slot(&self, group: &str, slot: Slot) -> bool {
        self.tracker.has_recovered_slot(group, slot)
    }

    fn can_accept_records(&self, group: &str, slot: Slot) -> bool {
        self.tracker.is_settled(self.cluster.peek_view().number()) && self.tracker.has_recovered_slot(group, slot)
    }

    fn wait_for_records<'a>(&'a self, condition: &'a (dyn Fn() -> bool + Sync)) -> BoxFuture<'a, ()> {
        Box::pin(self.tracker.wait_for_records(condition))
    }

    fn persist_record<'a>(
        &'a self,
        record: &'a Record,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<RecordDurability, Error>> {
        Box::pin(self.replicator.persist_record(record, deadline))
    }

    fn schedule_flush(&self, id: &RecordId) {
        self.tracker.schedule_flush(id);
    }

    fn discard(&self, id: RecordId, holder: Option<Holder>) -> BoxFuture<'_, Result<(), Error>> {
        match holder {
            Some(holder) => self.records().discard_if_held(vec![(id, holder)]),
            None => self.records().discard(vec![id]),
        }
    }

    fn settle<'a>(&'a self, group: &'a Arc<str>, marks: Vec<Mark>) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            if is_enabled(Rule::B5) {
                self.replicator.replicate_flush_marks(group, &marks).await?;
            }
            self.records().settle(marks).await
        })
    }

    fn bury<'a>(&'a self, group: &'a Arc<str>, letters: Vec<(RecordId, Arc<str>)>) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let refused: Vec<Mark> = letters.iter().map(|(id, _)| Mark::new(id.place.clone(), id.version)).collect();
            // Save the rejected writes for the operator first. The next step makes the peer delete its copies.
            self.records().bury(letters).await?;
            if is_enabled(Rule::B5) {
                self.replicator.replicate_flush_marks(group, &refused).await?;
            }
            Ok(())
        })
    }

    fn close_group(&self, group: &str) {
        self.records().close_group(group);
    }

    fn coverage_lease(&self, group: &str, slot: Slot, lease: Duration) -> Option<CoverageLease> {
        self.server.coverage_lease(group, slot, lease)
    }

    fn is_coverage_valid(&self, coverage: &CoverageLease) -> bool {
        self.server.is_coverage_valid(coverage)
    }
}

/// A node's replication, once it has a journal. Until then, moving slots have no flushes to stop.
#[derive(Default)]
pub(crate) struct WriteBehind(OnceLock<Arc<Replication>>);

impl WriteBehind {
    pub(crate) fn set(&self, replication: Replication) -> Result<(), Error> {
        let already_set = |_| Error::new(ErrorKind::Invalid, "the node has a journal already: it can have only one");
        self.0.set(Arc::new(replication)).map_err(already_set)
    }

    pub(crate) fn get(&self) -> Option<&Arc<Replication>> {
        self.0.get()
    }

    fn tracker(&self) -> Option<&ReplicaTracker> {
        Some(&self.get()?.tracker)
    }

    /// Stops flushing the `slots` that this node is not active for.
    pub(crate) fn stop_flushing_inactive_slots(&self, slots: &SlotSet) {
        self.tracker().into_iter().for_each(|tracker| tracker.stop_flushing_inactive_slots(slots));
    }

    /// Runs `renew`, and stops flushing the slots that `renewed` finds in its result. Their recovery restarts the
    /// flushes only afterwards.
    pub(crate) fn stop_flushing_renewed<T>(&self, renew: impl FnOnce() -> T, renewed: fn(&T) -> &SlotSet) -> T {
        let order = self.tracker().map(|tracker| tracker.lock_flush_order());
        let outcome = renew();
        self.tracker().into_iter().for_each(|tracker| tracker.stop_flushing(renewed(&outcome)));
        drop(order);
        outcome
    }

    /// Stops flushing `slots`, whose records another node may have flushed before `term` (Q3).
    pub(crate) fn forfeit_records(&self, slots: &SlotSet, term: crate::Version) {
        self.stop_flushing_inactive_slots(slots);
        self.tracker().into_iter().for_each(|tracker| tracker.forget_recoveries_before(term, slots));
    }

    /// Stops flushing the `slots` that this node gave up for `claim` (C2). The claim may show that another node served
    /// them after this one, and so may have flushed their records. This node then stops reporting those records as
    /// unflushed, because a claimer that was redirected here cannot tell.
    pub(crate) fn release_records(&self, slots: &SlotSet, claim: &SlotsClaim) {
        let Some(tracker) = self.tracker().filter(|_| !slots.is_empty()) else { return };
        tracker.stop_flushing_inactive_slots(slots);
        let redirector = claim.redirected_by.as_ref().map(|(_, waiver)| waiver.last_active_term);
        tracker.forget_recoveries_before(claim.last_active_term.max(redirector.unwrap_or_default()), slots);
    }
}
