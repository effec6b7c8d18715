//! [`FromReply`] gives a caller the contents of the one reply that its call can have.

use bytes::Bytes;

use super::{
    BackupReply, BackupStatus, ChangePage, ClaimResponse, Consent, ControlReply, CopyReceipt, EntryPage, FeedStatus,
    FoundCopies, HandedCopy, HeldSlots, JournalIds, LockReply, LockReport, MarksPage, MoveReply, RecordsPage,
    RecordsReply, ReleasedState, ScanReply, ServedSlots, StopStatus, Testimony,
};
use crate::{Version, placement::SlotSet, types::HybridTime};

pub(crate) trait FromReply: Sized + Send + 'static {
    /// Returns `None` for a reply of another type.
    fn from_reply(reply: ControlReply) -> Option<Self>;
}

/// For a caller that only needs to know that its call has succeeded.
impl FromReply for () {
    fn from_reply(_: ControlReply) -> Option<Self> {
        Some(())
    }
}

macro_rules! from_reply {
    ($($contents:ty: $reply:pat => $value:expr;)*) => {$(
        impl FromReply for $contents {
            fn from_reply(reply: ControlReply) -> Option<Self> {
                if let $reply = reply { Some($value) } else { None }
            }
        }
    )*};
}

from_reply! {
    (Vec<(SlotSet, ClaimResponse)>, ReleasedState): ControlReply::Claimed(answers, state) => (answers, state);
    HeldSlots: ControlReply::Held(held) => held;
    ServedSlots: ControlReply::Reconciled(served) => served;
    SlotSet: ControlReply::LockSlots(slots) | ControlReply::Replicas { slots } => slots;
    Testimony: ControlReply::Vouched(testimony) => testimony;
    Consent: ControlReply::Consent(consent) => consent;
    StopStatus: ControlReply::Stopping(status) => status;
    HybridTime: ControlReply::Clock { reading } => reading;
    MarksPage: ControlReply::Marks(page) => page;
    FeedStatus: ControlReply::Feed(status) => status;
    LockReply: ControlReply::Lock(reply) => reply;
    LockReport: ControlReply::Watch(report) => *report;
    Option<Version>: ControlReply::Ticket(id) => id;
    ScanReply: ControlReply::Scan(page) => page;
    Bytes: ControlReply::Report(report) => report;
    CopyReceipt: ControlReply::Backup(BackupReply::Receipt(receipt)) => receipt;
    FoundCopies: ControlReply::Backup(BackupReply::Found(found)) => found;
    BackupStatus: ControlReply::BackupStatus(status) => status;
    (EntryPage, Option<u32>): ControlReply::Move(MoveReply::Page(page, next)) => (page, next);
    Vec<HandedCopy>: ControlReply::Move(MoveReply::Handed(copies)) => copies;
    ChangePage: ControlReply::Move(MoveReply::Changes(page)) => page;
    JournalIds: ControlReply::Journals(ids) => ids;
    RecordsPage: ControlReply::Records(RecordsReply::Page(page)) => page;
}
