//! [`Replicas`]: what a write-behind group needs from its node, which keeps each record on two disks.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::{
    Error, ErrorKind, Moment, Version,
    message::{Holder, Mark, Record, RecordId, RecordKey},
    placement::Slot,
};

/// A group's unflushed writes may use at most `capacity / UNFLUSHED_PART` on a node (B3). They cannot be evicted, so
/// they displace cached entries.
pub const UNFLUSHED_PART: u64 = 4;

/// A group's journal and flush statistics on this node.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct RecordStats {
    /// The number of records that this node has yet to flush.
    pub pending: u64,
    /// The size of the pending records, in bytes.
    pub pending_bytes: u64,
    /// When the oldest pending record was written, in milliseconds since the Unix epoch.
    pub oldest_ms: Option<u64>,
    /// The number of replicas stored for other nodes.
    pub copies: u64,
    /// The number of abandoned writes that have not been retried or dropped.
    pub dead_letters: u64,
    /// The number of changes that the origin accepted since the node started.
    pub flushed: u64,
    /// The number of changes rejected because the origin had a newer version.
    pub conflicts: u64,
    /// The number of changes that failed and were scheduled for a retry.
    pub failed: u64,
}

/// How durable a record is after it was appended locally.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RecordDurability {
    /// The record is on the required number of disks.
    Safe,
    /// It is unknown whether a replica was stored.
    Unknown,
}

pub(crate) fn unconfirmed_replica_error() -> Error {
    let message = "no member confirmed the second copy of the write: read the key to see whether the write took effect";
    Error::new(ErrorKind::Indeterminate, message)
}

/// Time-limited permission to serve reads from replicas on behalf of an owner.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct CoverageLease {
    /// The owner whose records this node replicates.
    pub(crate) owner: Arc<str>,
    /// The expiry. A view change or a dropped replica ends the lease earlier.
    pub(crate) until: Moment,
    /// The version up to which the owner may have forgotten which writes it flushed. A replica this old may already
    /// have been flushed and overwritten (B5).
    pub(crate) horizon: Version,
    pub(crate) view: u64,
    pub(crate) drops: u64,
}

impl CoverageLease {
    /// Returns whether `record` is known to be a replica of one of the owner's pending records.
    pub(crate) fn is_pending_replica(&self, record: &Record) -> bool {
        matches!(&record.holder, Holder::CopyFor(owner) if *owner == self.owner) && record.id.version > self.horizon
    }
}

/// A group's way to the node's replication, which is in the layer above because it works on all groups.
pub(crate) trait Replicas: Send + Sync {
    /// Returns the version of the key's newest record in this node's journal. Does not block.
    fn newest_version(&self, key: &RecordKey) -> Option<Version>;

    fn newest_record(&self, key: RecordKey) -> BoxFuture<'_, Result<Option<Record>, Error>>;

    fn record_stats(&self, group: &str) -> RecordStats;

    /// Returns the error that stopped the journal from accepting writes, if any.
    fn journal_failure(&self) -> Option<Error>;

    /// Returns whether this node holds `slot` and has recovered all of the group's records in it.
    fn has_recovered_slot(&self, group: &str, slot: Slot) -> bool;

    /// Returns whether `slot` can accept writes, which requires its records to be recovered and replicated (B1).
    fn can_accept_records(&self, group: &str, slot: Slot) -> bool;

    /// Waits until a condition on the records or claims holds.
    fn wait_for_records<'a>(&'a self, condition: &'a (dyn Fn() -> bool + Sync)) -> BoxFuture<'a, ()>;

    /// Persists a record here and on one peer (B1). Only an indeterminate error may have stored it.
    fn persist_record<'a>(
        &'a self,
        record: &'a Record,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<RecordDurability, Error>>;

    /// Schedules a journaled write to be sent to the origin, unless its slot has moved.
    fn schedule_flush(&self, id: &RecordId);

    /// Removes a record from this node's journal. With a `holder`, it spares a record that has another by now.
    fn discard(&self, id: RecordId, holder: Option<Holder>) -> BoxFuture<'_, Result<(), Error>>;

    /// Persists on a peer and then here which writes have reached the origin (B5).
    fn settle<'a>(&'a self, group: &'a Arc<str>, marks: Vec<Mark>) -> BoxFuture<'a, Result<(), Error>>;

    /// Sets the writes that the origin has refused aside for the operator, each with its reason.
    fn bury<'a>(&'a self, group: &'a Arc<str>, letters: Vec<(RecordId, Arc<str>)>) -> BoxFuture<'a, Result<(), Error>>;

    /// Frees the flusher of a group that has no records left.
    fn close_group(&self, group: &str);

    /// Returns permission to serve reads of `slot` for its owner, if this node has all its unflushed writes (S1).
    fn coverage_lease(&self, group: &str, slot: Slot, lease: Duration) -> Option<CoverageLease>;

    /// Returns whether all lookups under the lease saw a complete set of replicas.
    fn is_coverage_valid(&self, coverage: &CoverageLease) -> bool;
}
