//! Node-to-node messages for replicating and recovering write-behind records.

use std::{collections::BTreeMap, sync::Arc};

use super::record::{Mark, Record, RecordId, RecordKey};
use crate::{Version, placement::SlotSet};

/// The maximum number of records in one message. The same limit applies to flush marks.
pub const RECORDS_MAX: usize = 512;

/// The key and value bytes at which a message is full. A gigabit link carries this in 2 ms.
pub const RECORDS_LEN: usize = 256 * 1024;

/// A request concerning the records of one group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecordsCall {
    /// The group's name.
    pub group: Arc<str>,
    /// The operation to perform.
    pub op: RecordsOp,
}

/// An operation on a peer's journal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RecordsOp {
    /// Stores the records as replicas for the sender and persists the flush marks (B1, B5).
    Replicate {
        /// At most [`RECORDS_MAX`] records. Only a single record may exceed [`RECORDS_LEN`] bytes.
        records: Vec<Record>,
        /// At most [`RECORDS_MAX`] flush marks.
        marks: Vec<Mark>,
        /// The version up to which the sender may have dropped flush marks, or `Version::ZERO` if not reported.
        horizon: Version,
    },
    /// Requests the next page of the receiver's records and flush marks. The receiver must not be active for the slots
    /// (B4).
    ///
    /// With an empty slot set, asks instead which members the receiver relies on for its own records in any group. The
    /// reply lists them in `missing`.
    Fetch {
        /// The slots to fetch.
        slots: SlotSet,
        /// The last item received. Records come before marks.
        after: FetchCursor,
    },
    /// Reports that the sender has recovered and replicated these slots. The receiver drops their records, except
    /// replicas that it stores for the sender.
    Forget {
        /// The recovered slots.
        slots: SlotSet,
    },
    /// Drops a replica because the sender failed to append the record to its own journal.
    RollBack {
        /// The record to drop.
        id: RecordId,
    },
    /// Asks whether the sender, which is draining, may leave. Succeeds once the receiver knows of the drain and has the
    /// records of all its slots, in every group. Fails as overloaded if that takes a while.
    AwaitRecovery {
        /// A digest of the members that the sender asks. They must be those that serve in the receiver's view.
        successors: Option<u64>,
    },
}

/// The position at which a paged fetch of records and flush marks continues.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub enum FetchCursor {
    /// At the beginning.
    #[default]
    Start,
    /// After this record.
    Record(RecordId),
    /// After this key's flush mark.
    Mark(RecordKey),
}

/// The reply to a [`RecordsCall`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RecordsReply {
    /// The operation succeeded, and its journal changes are durable.
    Done,
    /// One page of records or flush marks, in order. An empty page signals the end.
    Page(RecordsPage),
}

/// The IDs of a journal and of its members' journals. An ID is a version that the journal's first node issued.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JournalIds {
    /// The journal's own ID.
    pub own: Version,
    /// The journal that each present or former member had last.
    pub members: BTreeMap<Arc<str>, Version>,
}

/// Some of a member's records or flush marks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecordsPage {
    /// The records, with the same limits as in [`RecordsOp::Replicate`].
    pub records: Vec<Record>,
    /// At most [`RECORDS_MAX`] flush marks, sent after the last record.
    pub marks: Vec<Mark>,
    /// The members from which the responder still lacks records of these slots. It lists itself if it cannot tell
    /// whether the page's records were already flushed: they are replicas, or it had not recovered their slots.
    /// On the last page, that means that it last held some of the slots without having recovered them.
    pub missing: Vec<Arc<str>>,
    /// The version up to which the responder may have dropped flush marks, or `Version::ZERO` if not reported.
    pub horizon: Version,
}
