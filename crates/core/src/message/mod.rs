//! What nodes send each other, whatever the transport. This is plain data: the layers above act on it.
//!
//! `request.rs` has gets and writes. Everything else is a *control message*, listed in `control.rs`. `call.rs`
//! pairs each with its reply.

mod backup;
pub(crate) mod call;
mod claim;
mod control;
mod edit;
mod following;
mod lock;
mod moves;
mod page;
mod record;
mod replication;
mod request;
mod restart;
mod saved;
mod scan;

pub use self::{
    backup::{
        AnnouncedLabel, BackupOp, BackupReply, BackupStatus, CopyLabel, CopyReceipt, CopyStart, CopyUpdate,
        FoundCopies, KnownCopy, LabelStage,
    },
    claim::{
        CARRIED_LEN_MAX, ClaimResponse, ClaimWaiver, GUARDS_MAX, PastWrite, REMEMBERED_MAX, ReleasedState, SlotsClaim,
    },
    control::{
        Consent, ControlCall, ControlMessage, ControlReply, Coverage, FeedStatus, HeldSlots, LinkReport, LogPosition,
        MARKS_MAX, MarksPage, RollEntry, ServedSlots, StopStatus, Testimony, TicketCall, TicketOp,
    },
    edit::EditCall,
    following::{ChangeReport, FollowAnswer, FollowQuestion, ListenerRole, MarkBatch, QueryStatus},
    lock::{
        CARRIED_LOCKS_MAX, CarriedLock, CarriedLocks, Granted, LockCall, LockPromise, LockReply, LockReport, RunEnd,
        RunReport, WatchCall,
    },
    moves::{ChangePage, HandedCopy, MoveOp, MoveReply, PageRequest, SourceId, SplitPoint},
    page::{EntryPage, PAGE_ENTRIES_MAX, PAGE_LEN, PeerEntry, SMALL_VALUE_LEN_MAX, SaltedSource},
    record::{Appended, Change, Holder, Mark, Record, RecordId, RecordKey, Settled, Settlement},
    replication::{
        FetchCursor, JournalIds, RECORDS_LEN, RECORDS_MAX, RecordsCall, RecordsOp, RecordsPage, RecordsReply,
    },
    request::{
        Condition, IDEMPOTENCY_KEY_LEN_MAX, PeerError, PeerGet, PeerMeta, PeerResponse, PeerWrite, ReceivedGet,
        ReceiverRole, TIMEOUT_MAX, WriteOp,
    },
    restart::{AbsenceReport, InvalidationTarget, LastRun, PendingInvalidation},
    saved::{GroupRecord, MemberRecord, RecordedRun, SavedSlots, SavedView, ServiceReport, SlotTimes, Taker},
    scan::{ScanReply, ScanRequest},
};
pub(crate) use self::{
    call::Call,
    edit::{EDIT_RESULTS_LEN_MAX, JOINT_RESULTS_LEN_MAX},
};
