//! What nodes send each other, whatever the transport. This is plain data: the layers above act on it.
//!
//! `request.rs` has gets and writes. Everything else is a *control message*, listed in `control.rs`.

mod backup;
mod claim;
mod control;
mod edit;
mod lock;
mod protocol_version;
mod record;
mod replication;
mod request;
mod scan;

pub use self::{
    backup::{
        AnnouncedLabel, BackupOp, BackupReply, BackupStatus, ChangePage, CopyLabel, CopyPage, CopyReceipt, CopyStart,
        CopyUpdate, FoundCopies, HandedCopy, KnownCopy, LabelStage, SplitPoint,
    },
    claim::{
        CARRIED_LEN_MAX, ClaimResponse, ClaimWaiver, GUARDS_MAX, PUSH_ENTRIES_MAX, PUSH_LEN, PUSH_VALUE_LEN_MAX,
        PastWrite, PushedEntry, PushedPiece, REMEMBERED_MAX, ReleasedState, SlotsClaim,
    },
    control::{
        Consent, ControlCall, ControlMessage, ControlReply, Coverage, FeedStatus, LinkReport, LogPosition, MARKS_MAX,
        RollEntry, Testimony, TicketCall, TicketOp,
    },
    edit::EditCall,
    lock::{
        CARRIED_LOCKS_MAX, CarriedLock, CarriedLocks, Granted, LockCall, LockPromise, LockReply, LockReport, RunEnd,
        RunReport, WatchCall,
    },
    protocol_version::ProtocolVersion,
    record::{Appended, Change, Holder, Mark, Record, RecordId, RecordKey, Settled, Settlement},
    replication::{
        FetchCursor, JournalIds, PIECE_LEN, RECORDS_LEN, RECORDS_MAX, RecordsCall, RecordsOp, RecordsReply, SentRecord,
    },
    request::{
        Condition, IDEMPOTENCY_KEY_LEN_MAX, PeerError, PeerGet, PeerMeta, PeerResponse, PeerWrite, ReceivedGet,
        ReceiverRole, TIMEOUT_MAX, WriteOp,
    },
    scan::{ScanReply, ScanRequest},
};
pub(crate) use self::{
    claim::PUSH_TIMEOUT,
    edit::{EDIT_RESULTS_LEN_MAX, JOINT_RESULTS_LEN_MAX},
};
