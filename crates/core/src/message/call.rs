//! [`Call`] pairs each control message with its reply, so that a caller can't expect a wrong one.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::{
    AbsenceReport, AnnouncedLabel, BackupOp, BackupReply, BackupStatus, ChangePage, ChangeReport, ClaimResponse,
    Consent, ControlCall, ControlReply, CopyLabel, CopyReceipt, CopyStart, CopyUpdate, EntryPage, FeedStatus,
    FetchCursor, FollowAnswer, FollowQuestion, FoundCopies, HandedCopy, HeldSlots, JournalIds, LastRun, LockCall,
    LockReply, LockReport, LogPosition, Mark as FlushMark, MarksPage, MoveOp, MoveReply, PageRequest,
    PendingInvalidation, Record, RecordId, RecordsCall, RecordsOp, RecordsPage, RecordsReply, ReleasedState, ScanReply,
    ScanRequest, ServedSlots, SlotsClaim, SourceId, StopStatus, Testimony, TicketCall, WatchCall,
};
use crate::{Key, Version, placement::SlotSet, store::Mark, types::HybridTime};

/// A control message whose reply is an `R`. The variants of [`ControlCall`] say what the messages mean.
#[derive(Clone)]
pub(crate) struct Call<R> {
    pub(crate) request: ControlCall,
    /// Returns `None` for a reply of another kind, which only a faulty peer sends.
    pub(crate) read_reply: fn(ControlReply) -> Option<R>,
}

/// Creates a [`Call`] from its request, and from a match arm for the variant of [`ControlReply`] that answers it.
macro_rules! call {
    ($request:expr, $variant:ident $fields:tt => $contents:expr) => {
        Call {
            request: $request,
            read_reply: |reply| if let ControlReply::$variant $fields = reply { Some($contents) } else { None },
        }
    };
}

// Slots and membership.

pub(crate) fn claim(claim: SlotsClaim) -> Call<(Vec<(SlotSet, ClaimResponse)>, ReleasedState)> {
    call!(ControlCall::Claim(claim), Claimed(answers, state) => (answers, state))
}

pub(crate) fn confirm(term: Version, slots: SlotSet) -> Call<()> {
    call!(ControlCall::Confirm { term, slots }, Confirmed {} => ())
}

pub(crate) fn reconcile(served_your_slots: bool, is_starting: bool) -> Call<ServedSlots> {
    call!(ControlCall::Reconcile { served_your_slots, is_starting }, Reconciled(served) => served)
}

pub(crate) fn give_back(address: Arc<str>, last_active_term: Version, slots: SlotSet) -> Call<()> {
    call!(ControlCall::GiveBack { address, last_active_term, slots }, Confirmed {} => ())
}

pub(crate) fn held() -> Call<HeldSlots> {
    call!(ControlCall::Held, Held(held) => held)
}

pub(crate) fn report_split(view: u64, slots: SlotSet) -> Call<()> {
    call!(ControlCall::ReportSplit { view, slots }, Confirmed {} => ())
}

pub(crate) fn vouch(within: Duration, after: Option<LogPosition>) -> Call<Testimony> {
    call!(ControlCall::Vouch { within, after }, Vouched(testimony) => testimony)
}

pub(crate) fn ask_consent(slots: SlotSet, within: Duration) -> Call<Consent> {
    call!(ControlCall::AskConsent { slots, within }, Consent(consent) => consent)
}

pub(crate) fn stopping() -> Call<StopStatus> {
    call!(ControlCall::Stopping, Stopping(status) => status)
}

pub(crate) fn absence(group: Arc<str>, last_run: LastRun, slots: SlotSet) -> Call<AbsenceReport> {
    call!(ControlCall::Absence { group, last_run, slots }, Absence(report) => report)
}

// Invalidation.

pub(crate) fn adopt_invalidations(group: Arc<str>, pending: Vec<PendingInvalidation>) -> Call<()> {
    call!(ControlCall::AdoptInvalidations { group, pending }, Confirmed {} => ())
}

pub(crate) fn drop_hot_copies(view: u64) -> Call<()> {
    call!(ControlCall::DropHotCopies { view }, Confirmed {} => ())
}

pub(crate) fn revoke(group: Arc<str>, key: Key) -> Call<()> {
    call!(ControlCall::Revoke { group, key }, Revoked {} => ())
}

pub(crate) fn clock() -> Call<HybridTime> {
    call!(ControlCall::Clock, Clock { reading } => reading)
}

pub(crate) fn raise(group: Arc<str>, marks: Vec<Mark>, to: HybridTime) -> Call<()> {
    call!(ControlCall::Raise { group, marks, to }, Raised {} => ())
}

pub(crate) fn marks(group: Arc<str>, marks: Vec<(Mark, HybridTime)>, page: u16, since: HybridTime) -> Call<MarksPage> {
    call!(ControlCall::Marks { group, marks, page, since }, Marks(page) => page)
}

pub(crate) fn feed(group: Arc<str>) -> Call<FeedStatus> {
    call!(ControlCall::Feed { group, query: None, syncs: false }, Feed(status) => status)
}

pub(crate) fn following(question: FollowQuestion) -> Call<FollowAnswer> {
    call!(ControlCall::Following(question), Following(answer) => answer)
}

pub(crate) fn report_changes(report: ChangeReport) -> Call<HybridTime> {
    call!(ControlCall::ReportChanges(report), ChangesApplied { latest_load } => latest_load)
}

// Locks, and the other requests of clients.

pub(crate) fn lock(call: LockCall) -> Call<LockReply> {
    call!(ControlCall::Lock(call), Lock(reply) => reply)
}

pub(crate) fn lock_slots() -> Call<SlotSet> {
    call!(ControlCall::LockSlots, LockSlots(slots) => slots)
}

pub(crate) fn watch(call: WatchCall) -> Call<LockReport> {
    call!(ControlCall::Watch(call), Watch(report) => *report)
}

pub(crate) fn ticket(call: TicketCall) -> Call<Option<Version>> {
    call!(ControlCall::Ticket(call), Ticket(id) => id)
}

pub(crate) fn scan(request: ScanRequest) -> Call<ScanReply> {
    call!(ControlCall::Scan(request), Scan(page) => page)
}

pub(crate) fn report(question: Bytes) -> Call<Bytes> {
    call!(ControlCall::Report(question), Report(report) => report)
}

// Second copies.

pub(crate) fn begin_copy(group: Arc<str>, label: CopyLabel, slots: SlotSet, start: CopyStart) -> Call<CopyReceipt> {
    with_receipt(group, BackupOp::Begin { label, slots, start })
}

pub(crate) fn announce_copies(group: Arc<str>, labels: Vec<AnnouncedLabel>) -> Call<CopyReceipt> {
    with_receipt(group, BackupOp::Announce(labels))
}

pub(crate) fn update_copy(group: Arc<str>, update: CopyUpdate) -> Call<CopyReceipt> {
    with_receipt(group, BackupOp::Update(update))
}

pub(crate) fn leave_copies(group: Arc<str>) -> Call<CopyReceipt> {
    with_receipt(group, BackupOp::Leave)
}

fn with_receipt(group: Arc<str>, op: BackupOp) -> Call<CopyReceipt> {
    call!(ControlCall::Backup { group, op }, Backup(BackupReply::Receipt(receipt)) => receipt)
}

pub(crate) fn find_copies(group: Arc<str>, term: Version, slots: SlotSet) -> Call<FoundCopies> {
    call!(ControlCall::Backup { group, op: BackupOp::Find { term, slots } }, Backup(BackupReply::Found(found)) => found)
}

pub(crate) fn backup_status() -> Call<BackupStatus> {
    call!(ControlCall::BackupStatus, BackupStatus(status) => status)
}

// Moves.

pub(crate) fn locate(group: Arc<str>, term: Version, slots: SlotSet) -> Call<Vec<HandedCopy>> {
    call!(ControlCall::Move { group, op: MoveOp::Locate { term, slots } }, Move(MoveReply::Handed(copies)) => copies)
}

pub(crate) fn fetch_page(group: Arc<str>, source: SourceId, request: PageRequest) -> Call<(EntryPage, Option<u32>)> {
    let op = MoveOp::Fetch(source, request);
    call!(ControlCall::Move { group, op }, Move(MoveReply::Page(page, next)) => (page, next))
}

pub(crate) fn finish_move(group: Arc<str>, term: Version, slots: SlotSet) -> Call<()> {
    call!(ControlCall::Move { group, op: MoveOp::Finish { term, slots } }, Move(MoveReply::Page(..)) => ())
}

pub(crate) fn changes(group: Arc<str>, slots: SlotSet, after: Option<Key>) -> Call<ChangePage> {
    call!(ControlCall::Move { group, op: MoveOp::Changes { slots, after } }, Move(MoveReply::Changes(page)) => page)
}

// Write-behind.

pub(crate) fn replicate(group: Arc<str>, records: Vec<Record>, marks: Vec<FlushMark>, horizon: Version) -> Call<()> {
    on_journal(group, RecordsOp::Replicate { records, marks, horizon })
}

pub(crate) fn forget_records(group: Arc<str>, slots: SlotSet) -> Call<()> {
    on_journal(group, RecordsOp::Forget { slots })
}

pub(crate) fn roll_back(id: RecordId) -> Call<()> {
    on_journal(id.place.group.clone(), RecordsOp::RollBack { id })
}

pub(crate) fn await_recovery(group: Arc<str>, successors: Option<u64>) -> Call<()> {
    on_journal(group, RecordsOp::AwaitRecovery { successors })
}

fn on_journal(group: Arc<str>, op: RecordsOp) -> Call<()> {
    call!(ControlCall::Records(RecordsCall { group, op }), Records(RecordsReply::Done) => ())
}

pub(crate) fn fetch_records(group: Arc<str>, slots: SlotSet, after: FetchCursor) -> Call<RecordsPage> {
    let op = RecordsOp::Fetch { slots, after };
    call!(ControlCall::Records(RecordsCall { group, op }), Records(RecordsReply::Page(page)) => page)
}

pub(crate) fn journals() -> Call<JournalIds> {
    call!(ControlCall::Journals, Journals(ids) => ids)
}

pub(crate) fn replicas(view: u64, dropped: SlotSet) -> Call<SlotSet> {
    call!(ControlCall::Replicas { view, dropped }, Replicas { slots } => slots)
}
