//! Maps each control reply to its protobuf response, and says which response each call expects.

use larder_core::{
    Error, Version,
    behind::RecordsReply,
    changes::FeedStatus,
    claim::{ControlCall, ControlReply, GUARDS_MAX, REMEMBERED_MAX},
    internal::{
        AbsenceReport, BackupOp, BackupReply, HeldSlots, MarksPage, MoveOp, MoveReply, RecordsPage, ServedSlots,
        ServiceReport, StopStatus,
    },
    lock::{LockCall, LockReply},
    version::HybridTime,
};

use super::{
    backlogs::PendingList,
    backups,
    fields::{Counted, Millis, MillisCeil, Slots, SlotsOrEmpty, invalid},
    locks::LockTtl,
    mapping::{Format, oneof},
    marks, records,
};
use crate::grpc::{
    limits::CLAIM_ANSWERS_MAX,
    proto::{self, answer::Outcome},
};

/// Validates a reply, which must have the type that `call` expects.
pub(super) fn parse(call: &ControlCall, outcome: Outcome) -> Result<ControlReply, Error> {
    if !is_expected(call, &outcome) {
        return Err(invalid("the response does not match the request"));
    }
    parse_outcome(outcome)
}

oneof! {
    ControlReply <=> Outcome {
        // Slots and their entries.
        Claimed(responses, carried) <=> Claimed {
            responses: Counted<CLAIM_ANSWERS_MAX, proto::ClaimResponses>,
            carried: Counted<{ GUARDS_MAX + REMEMBERED_MAX }, proto::ReleasedState>,
        };
        Confirmed {} <=> Confirmed {};
        Reconciled(ServedSlots { member_for, slots, claimed, earlier_locks, incarnation }) <=> Reconciled {
            member_for as member_for_ms: Option<Millis>,
            slots: Slots,
            claimed: SlotsOrEmpty,
            earlier_locks as earlier_locks_ms: Option<Millis>,
            incarnation: u32,
        };
        Held(HeldSlots { slots, in_transit }) <=> Held { slots: SlotsOrEmpty, in_transit: SlotsOrEmpty };
        Scan(page) <=> Scanned(page);

        // Membership and quorums.
        Roll(entries) <=> Roll(entries);
        Stopping(StopStatus { is_stopping, is_warming_up, is_receiving })
            <=> Stopping { is_stopping: bool, is_warming_up: bool, is_receiving: bool };
        Absence(AbsenceReport { is_complete, slots, pending, service })
            <=> Absence { is_complete: bool, slots: SlotsOrEmpty, pending: PendingList, service: ServiceReport };
        Vouched(testimony) <=> Vouched(testimony);
        Consent(consent) <=> Consent(consent);

        // Invalidation.
        Revoked {} <=> Revoked {};
        Clock { reading } <=> Clock { reading: HybridTime };
        Raised {} <=> Raised {};
        Feed(FeedStatus { is_candidate, lag, server, query, confirmed }) <=> Feed {
            is_candidate: bool,
            lag as lag_ms: Option<MillisCeil>,
            server: Option<u64>,
            query: Option<u64>,
            confirmed as confirmed_ms: Option<MillisCeil>,
        };
        Following(answer) <=> Following(answer);
        ChangesApplied { latest_load } <=> ChangesApplied { latest_load: HybridTime };

        // Locks and fill tickets.
        Lock(LockReply::Acquired(granted)) <=> LockAcquired { granted: Option<proto::GrantedLock> };
        Lock(LockReply::Renewed(ttl)) <=> LockRenewed { ttl as ttl_ms: Option<LockTtl> };
        Lock(LockReply::Released(was_held)) <=> LockReleased { was_held: bool };
        LockSlots(slots) <=> LockSlots { slots: SlotsOrEmpty };
        Ticket(id) <=> Ticket { id: Option<Version> };

        // Second copies and moves.
        Backup(BackupReply::Receipt(receipt)) <=> CopyReceipt(receipt);
        Backup(BackupReply::Found(found)) <=> FoundCopies(found);
        Move(MoveReply::Handed(copies)) <=> HandedCopies(copies);
        Move(MoveReply::Changes(page)) <=> Changes(page);
        BackupStatus(status) <=> BackupStatus(status);

        // Write-behind.
        Journals(ids) <=> Journals(ids);
        Records(RecordsReply::Done) <=> RecordsDone {};
        Replicas { slots } <=> Replicas { slots: SlotsOrEmpty };
    }

    pub(super) fn encode(reply: ControlReply) {
        ControlReply::Marks(MarksPage { marks, next_page }) => Outcome::Marks(marks::encode(&marks, next_page)),
        ControlReply::Watch(report) => Outcome::LockReport(proto::LockReport::encode(&report)),
        ControlReply::Move(MoveReply::Page(page, next)) => {
            Outcome::EntryPage(Box::new(backups::encode_page(&page, next)))
        }
        ControlReply::Records(RecordsReply::Page(RecordsPage { records, marks, missing, horizon })) => {
            Outcome::RecordsPage(records::encode_page(&records, &marks, &missing, horizon))
        }
        // These move their bytes. A row would clone them, which can allocate.
        ControlReply::Edit(results) => Outcome::Edited(proto::Edited { results }),
        ControlReply::Report(json) => Outcome::Report(proto::Report { json }),
    }

    fn parse_outcome(outcome: Outcome) {
        Outcome::Marks(page) => {
            ControlReply::Marks(MarksPage { marks: marks::parse(&page)?, next_page: marks::parse_page(&page)? })
        }
        Outcome::LockReport(report) => ControlReply::Watch(Box::new(proto::LockReport::parse(report)?)),
        Outcome::EntryPage(page) => {
            let next = page.next;
            ControlReply::Move(MoveReply::Page(backups::parse_page(*page)?, next))
        }
        Outcome::RecordsPage(page) => {
            let (records, marks, missing, horizon) = records::parse_records(page.records, &page.group.into())?;
            ControlReply::Records(RecordsReply::Page(RecordsPage { records, marks, missing, horizon }))
        }
        Outcome::Edited(edited) => ControlReply::Edit(edited.results),
        Outcome::Report(report) => ControlReply::Report(report.json),
        Outcome::Found(_)
        | Outcome::NotOwner(_)
        | Outcome::NotHeld(_)
        | Outcome::Written(_)
        | Outcome::Failed(_)
        | Outcome::Chunked(_)
        | Outcome::Pong(_) => return Err(invalid("expected the reply to a control message")),
    }
}

fn is_expected(call: &ControlCall, outcome: &Outcome) -> bool {
    match call {
        ControlCall::Claim(_) => matches!(outcome, Outcome::Claimed(_)),
        ControlCall::Confirm { .. }
        | ControlCall::GiveBack { .. }
        | ControlCall::DropHotCopies { .. }
        | ControlCall::AdoptInvalidations { .. }
        | ControlCall::ReportSplit { .. } => matches!(outcome, Outcome::Confirmed(_)),
        ControlCall::Reconcile { .. } => matches!(outcome, Outcome::Reconciled(_)),
        ControlCall::Held => matches!(outcome, Outcome::Held(_)),
        ControlCall::Scan(_) => matches!(outcome, Outcome::Scanned(_)),
        ControlCall::Roll(_) => matches!(outcome, Outcome::Roll(_)),
        ControlCall::Stopping => matches!(outcome, Outcome::Stopping(_)),
        ControlCall::Absence { .. } => matches!(outcome, Outcome::Absence(_)),
        ControlCall::Vouch { .. } => matches!(outcome, Outcome::Vouched(_)),
        ControlCall::AskConsent { .. } => matches!(outcome, Outcome::Consent(_)),
        ControlCall::Revoke { .. } => matches!(outcome, Outcome::Revoked(_)),
        ControlCall::Clock => matches!(outcome, Outcome::Clock(_)),
        ControlCall::Raise { .. } => matches!(outcome, Outcome::Raised(_)),
        ControlCall::Marks { .. } => matches!(outcome, Outcome::Marks(_)),
        ControlCall::Feed { .. } => matches!(outcome, Outcome::Feed(_)),
        ControlCall::Following(_) => matches!(outcome, Outcome::Following(_)),
        ControlCall::ReportChanges(_) => matches!(outcome, Outcome::ChangesApplied(_)),
        ControlCall::Lock(LockCall::Acquire { .. }) => matches!(outcome, Outcome::LockAcquired(_)),
        ControlCall::Lock(LockCall::Renew { .. }) => matches!(outcome, Outcome::LockRenewed(_)),
        ControlCall::Lock(LockCall::Release { .. }) => matches!(outcome, Outcome::LockReleased(_)),
        ControlCall::LockSlots => matches!(outcome, Outcome::LockSlots(_)),
        ControlCall::Watch(_) => matches!(outcome, Outcome::LockReport(_)),
        ControlCall::Ticket(_) => matches!(outcome, Outcome::Ticket(_)),
        ControlCall::Edit(_) => matches!(outcome, Outcome::Edited(_)),
        ControlCall::Report(_) => matches!(outcome, Outcome::Report(_)),
        ControlCall::Journals => matches!(outcome, Outcome::Journals(_)),
        ControlCall::Replicas { .. } => matches!(outcome, Outcome::Replicas(_)),
        ControlCall::Records(_) => {
            matches!(outcome, Outcome::RecordsDone(_) | Outcome::RecordsPage(_))
        }
        ControlCall::BackupStatus => matches!(outcome, Outcome::BackupStatus(_)),
        ControlCall::Backup { op, .. } => match op {
            BackupOp::Begin { .. } | BackupOp::Announce(_) | BackupOp::Update(_) | BackupOp::Leave => {
                matches!(outcome, Outcome::CopyReceipt(_))
            }
            BackupOp::Find { .. } => matches!(outcome, Outcome::FoundCopies(_)),
        },
        ControlCall::Move { op, .. } => match op {
            MoveOp::Fetch(..) | MoveOp::Finish { .. } => matches!(outcome, Outcome::EntryPage(_)),
            MoveOp::Locate { .. } => matches!(outcome, Outcome::HandedCopies(_)),
            MoveOp::Changes { .. } => matches!(outcome, Outcome::Changes(_)),
        },
    }
}
