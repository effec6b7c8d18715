//! [`Records`]: the interface to a node's journal and its flushers.
//!
//! **The journal makes no decisions.** The core decides which records the node flushes, when a slot is served, where
//! replicas go and what happens to cached values.

use std::{collections::BTreeMap, future::ready, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::{
    Error, Store, Version,
    group::{Group, RecordStats},
    message::{Appended, Holder, JournalIds, Mark, Record, RecordId, RecordKey},
    placement::SlotSet,
    types::HybridTime,
};

/// A node's journal: stores records on disk and flushes those that the node owns to their origins.
///
/// Every change is durable once its future completes. `larder-origin` provides the on-disk implementation, `Behind`;
/// the `testing` feature provides one in memory.
pub trait Records: Send + Sync + 'static {
    /// Returns the greatest timestamp in the journal. The node issues only versions above it.
    fn floor(&self) -> HybridTime;

    /// Returns the member list that was last stored, if any.
    fn members(&self) -> Option<Vec<Arc<str>>>;

    /// Persists the member list.
    fn remember_members(&self, members: Vec<Arc<str>>) -> BoxFuture<'_, Result<(), Error>>;

    /// Returns the IDs that were last stored, if any.
    #[doc(hidden)]
    fn ids(&self) -> Option<JournalIds> {
        None
    }

    /// Persists the IDs. A journal that does not is recognized only by its node's name.
    #[doc(hidden)]
    fn remember_ids(&self, _ids: JournalIds) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(ready(Ok(())))
    }

    /// Returns the groups in which this node owned records when the journal was opened. Each comes with the
    /// [floor](Self::floor) at the end of the last run that [checked](Self::mark_checked) the group. Other runs advance
    /// the floor too, but know nothing about what peers have flushed (B5).
    ///
    /// `None` means that the journal does not store these timestamps. A static node that stops before it has recovered
    /// then trusts its records no more than replicas.
    fn unchecked_groups(&self) -> Option<BTreeMap<Arc<str>, HybridTime>> {
        None
    }

    /// Records that this run has recovered the group, so that the records that it still owns are pending.
    fn mark_checked(&self, _group: Arc<str>) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(ready(Ok(())))
    }

    /// Appends records atomically. An existing record is replaced, which allows its holder to change.
    ///
    /// Any error other than [`Indeterminate`](crate::ErrorKind::Indeterminate) means that nothing was appended.
    fn append(&self, records: Vec<Record>) -> BoxFuture<'_, Result<Vec<Appended>, Error>>;

    /// Like [`append`](Self::append), but never [sets a record aside](Appended::Buried) for being too old. The caller
    /// knows that the records have not reached the origin, or checks their age later.
    fn append_of_any_age(&self, records: Vec<Record>) -> BoxFuture<'_, Result<Vec<Appended>, Error>> {
        self.append(records)
    }

    /// Like [`append_of_any_age`](Self::append_of_any_age), but may exceed a limit on the journal's size. The replicas
    /// that fill a journal are flushed only after their recovery, so waiting for room could take forever.
    fn append_recovered(&self, records: Vec<Record>) -> BoxFuture<'_, Result<Vec<Appended>, Error>> {
        self.append_of_any_age(records)
    }

    /// Returns the group's *horizon*: the version up to which this node or [a peer](Self::raise_horizon) may have
    /// forgotten which writes reached the origin.
    ///
    /// A record this old may already have been flushed (B5). `Version::ZERO` means that nothing was forgotten.
    fn horizon(&self, _group: &str) -> Version {
        Version::ZERO
    }

    /// Records that a peer has dropped flush marks of a group up to the given version.
    fn raise_horizon(&self, _group: Arc<str>, _to: Version) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(ready(Ok(())))
    }

    /// Persists flush marks and removes the records that they cover.
    fn settle(&self, marks: Vec<Mark>) -> BoxFuture<'_, Result<(), Error>>;

    /// Sets records aside for an operator, each with a reason, instead of flushing them. Older records of the same keys
    /// go with them. Each key gets a flush mark, so that these writes no longer count as pending.
    fn bury(&self, letters: Vec<(RecordId, Arc<str>)>) -> BoxFuture<'_, Result<(), Error>>;

    /// Changes the holder of the given records. Missing records are skipped.
    fn hold(&self, ids: Vec<RecordId>, holder: Holder) -> BoxFuture<'_, Result<(), Error>>;

    /// Removes records without writing flush marks.
    fn discard(&self, ids: Vec<RecordId>) -> BoxFuture<'_, Result<(), Error>>;

    /// Like [`discard`](Self::discard), but spares a record whose holder is no longer the given one. A new owner may
    /// have sent it again since the caller read it, and count on this copy.
    ///
    /// The check and the removal should be one step, queued by the future's first poll. The default implementation
    /// ensures that only if [`record`](Self::record) never waits.
    fn discard_if_held(&self, records: Vec<(RecordId, Holder)>) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let mut ids = Vec::with_capacity(records.len());
            for (id, holder) in records {
                ids.extend(self.record(id).await?.filter(|record| record.holder == holder).map(|record| record.id));
            }
            self.discard(ids).await
        })
    }

    /// Returns the version of a key's newest record, whether owned or a replica. Does not block.
    fn newest_version(&self, place: &RecordKey) -> Option<Version>;

    /// Reads the record with the given ID.
    fn record(&self, id: RecordId) -> BoxFuture<'_, Result<Option<Record>, Error>>;

    /// Reads the newest record of a key.
    fn newest(&self, place: RecordKey) -> BoxFuture<'_, Result<Option<Record>, Error>>;

    /// Reads the next page of a group's records in `slots`, ordered by slot, key and version.
    ///
    /// The page starts behind `after` and holds up to roughly `bytes_max` bytes. Only an empty page signals the end.
    fn records(
        &self,
        group: Arc<str>,
        slots: Arc<SlotSet>,
        after: Option<RecordId>,
        bytes_max: usize,
    ) -> BoxFuture<'_, Result<Vec<Record>, Error>>;

    /// Reads the next page of a group's flush marks in `slots`. An empty page signals the end.
    fn marks(
        &self,
        group: Arc<str>,
        slots: Arc<SlotSet>,
        after: Option<RecordKey>,
    ) -> BoxFuture<'_, Result<Vec<Mark>, Error>>;

    /// Returns the statistics of a group.
    fn stats(&self, group: &str) -> RecordStats;

    /// Returns the error that stopped the journal from accepting writes, if any. The node must report it and be
    /// restarted (B7).
    fn failure(&self) -> Option<Error>;

    /// Registers a group whose records are flushed to `store`.
    ///
    /// Each flush waits for a permit from `FlushPath::origin_turn` and reports its outcome to `FlushPath::settle`. A
    /// record is flushed only after [`take_up`](Self::take_up) or [`recorded`](Self::recorded) has covered it.
    fn open(&self, group: &Group, store: Arc<dyn Store>, write_delay: Duration);

    /// Frees what [`open`](Self::open) has set up for a group. The group has no records left.
    fn close_group(&self, _group: &str) {}

    /// Starts flushing the records that this node owns in `slots`, in all groups.
    fn take_up(&self, slots: Arc<SlotSet>) -> BoxFuture<'_, Result<(), Error>>;

    /// Like [`take_up`](Self::take_up), for one group. The default implementation applies to all groups.
    ///
    /// The records should be scheduled by the future's first poll, so that a later [`release`](Self::release) covers
    /// them.
    fn take_up_in(&self, _group: &Arc<str>, slots: Arc<SlotSet>) -> BoxFuture<'_, Result<(), Error>> {
        self.take_up(slots)
    }

    /// Schedules a newly appended record for flushing.
    fn recorded(&self, id: &RecordId);

    /// Stops flushing `slots`. Completes when none of their flushes is in flight, or at `until`.
    fn release(&self, slots: Arc<SlotSet>, until: Instant) -> BoxFuture<'_, ()>;

    /// Flushes all records without delay. Completes when done or at `until`, and returns the number of unflushed keys.
    fn drain(&self, until: Instant) -> BoxFuture<'_, usize>;
}
