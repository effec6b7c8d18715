//! What nodes send each other, whatever the transport. This is plain data: the layers above act on it.
//!
//! `request.rs` has gets and writes. Everything else is a *control message*, listed in `control.rs`.

mod backup;
mod claim;
mod control;
mod edit;
mod lock;
mod record;
mod replication;
mod request;
mod scan;

pub(crate) use self::edit::{EDIT_RESULTS_LEN_MAX, JOINT_RESULTS_LEN_MAX};
pub use self::{
    backup::{
        AnnouncedLabel, BackupOp, BackupReply, BackupStatus, ChangePage, CopyLabel, CopyPage, CopyReceipt, CopyStart,
        CopyUpdate, FoundCopies, HandedCopy, KnownCopy, LabelStage, SplitPoint,
    },
    claim::{
        CARRIED_LEN_MAX, ClaimResponse, ClaimWaiver, GUARDS_MAX, PUSH_ENTRIES_MAX, PUSH_LEN, PUSH_VALUE_LEN_MAX,
        PastWrite, PushedEntry, REMEMBERED_MAX, ReleasedState, SlotsClaim,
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
    record::{Appended, Change, Holder, Mark, Record, RecordId, RecordKey, Settled, Settlement},
    replication::{FetchCursor, JournalIds, RECORDS_LEN, RECORDS_MAX, RecordsCall, RecordsOp, RecordsReply},
    request::{
        Condition, IDEMPOTENCY_KEY_LEN_MAX, PeerError, PeerGet, PeerMeta, PeerResponse, PeerWrite, ReceivedGet,
        ReceiverRole, TIMEOUT_MAX, WriteOp,
    },
    scan::{ScanReply, ScanRequest},
};
