//! Maps each control call to its protobuf request.

use std::sync::Arc;

use bytes::Bytes;
use larder_core::{
    Error, Key, Version,
    behind::RecordsCall,
    claim::{ControlCall, EditCall, ScanRequest},
    group::{TicketCall, TicketOp, check_fill_time},
    internal::LastRun,
    lock::{LockCall, LockName, LockRequest, LockToken},
    version::HybridTime,
};
use tokio::time::Instant;

use super::{
    ControlRequest,
    backlogs::PendingList,
    backups,
    fields::{CopiedBytes, Millis, MillisCeil, Required, RequiredText, Slots, SlotsOrEmpty, invalid},
    mapping::{Format, oneof},
    marks, moves, records,
};
use crate::grpc::proto::{self, request::Op};

pub(super) fn encode(call: &ControlCall) -> ControlRequest {
    let (group, key) = match call {
        ControlCall::Raise { group, .. }
        | ControlCall::Marks { group, .. }
        | ControlCall::Feed { group, .. }
        | ControlCall::AdoptInvalidations { group, .. }
        | ControlCall::Absence { group, .. }
        | ControlCall::Backup { group, .. }
        | ControlCall::Move { group, .. }
        | ControlCall::Scan(ScanRequest { group, .. })
        | ControlCall::Records(RecordsCall { group, .. }) => (Some(group), Bytes::new()),
        ControlCall::Revoke { group, key }
        | ControlCall::Edit(EditCall { group, key, .. })
        | ControlCall::Ticket(TicketCall { group, key, .. }) => (Some(group), key.to_bytes()),
        ControlCall::Lock(call) => (None, LockName::encode(call.name())),
        _ => (None, Bytes::new()),
    };
    ControlRequest { group: group.cloned(), key, op: encode_op(call) }
}

/// Validates a request and copies its data out of the frame.
pub(super) fn parse(request: ControlRequest, deadline: Instant) -> Result<ControlCall, Error> {
    let ControlRequest { group, key, op } = request;
    let header = RequestHeader { group, key, deadline };
    // The limits on a client's times apply to a peer's too.
    match &op {
        Op::AcquireLock(op) => {
            LockRequest::new(header.name()?, Millis::parse(op.ttl_ms)?, Millis::parse(op.wait_ms)?)?;
        }
        Op::AcquireTicket(op) => check_fill_time(Millis::parse(op.fill_ms)?)?,
        _ => {}
    }
    parse_op(op, &header)
}

oneof! {
    ControlCall <=> Op {
        // Slots and their entries.
        Claim(claim) <=> Claim(claim);
        Confirm { term, slots } <=> Confirm { term: Required<Version>, slots: Slots };
        Reconcile { served_your_slots, is_starting } <=> Reconcile { served_your_slots: bool, is_starting: bool };
        GiveBack { address, last_active_term, slots }
            <=> GiveBack { address: RequiredText, last_active_term: Required<Version>, slots: Slots };
        Held {} <=> AskHeld {};
        ReportSplit { view, slots } <=> ReportSplit { view: u64, slots: SlotsOrEmpty };
        Scan(ScanRequest { group, view, position, prefix, count })
            <=> Scan { view: u64, position: u32, prefix: CopiedBytes, count: u32 }, header.group;

        // Membership and quorums.
        Roll(entries) <=> Roll(entries);
        Stopping {} <=> AskStopping {};
        Absence { group, last_run: LastRun { incarnation, stopped_at }, slots }
            <=> AskAbsence { incarnation: u32, stopped_at: HybridTime, slots: SlotsOrEmpty }, header.group;
        Vouch { within, after } <=> Vouch { within as within_ms: MillisCeil, after: Option<proto::LogPosition> };
        AskConsent { slots, within } <=> AskConsent { slots: Slots, within as within_ms: MillisCeil };

        // Invalidation.
        Revoke { group, key } <=> Revoke {}, header.group, header.key;
        DropHotCopies { view } <=> DropHotCopies { view: u64 };
        Clock {} <=> AskClock {};
        AdoptInvalidations { group, pending } <=> AdoptInvalidations { pending: PendingList }, header.group;
        Feed { group, query, syncs } <=> AskFeed { query: Option<u64>, syncs: bool }, header.group;
        Following(question) <=> AskFollowing(question);
        ReportChanges(report) <=> ReportChanges(report);

        // Locks.
        Lock(LockCall::Acquire { name, token, ttl, wait })
            <=> AcquireLock { token: LockToken, ttl as ttl_ms: Millis, wait as wait_ms: Millis }, header.name;
        Lock(LockCall::Renew { name, token }) <=> RenewLock { token: LockToken }, header.name;
        Lock(LockCall::Release { name, token }) <=> ReleaseLock { token: LockToken }, header.name;
        LockSlots {} <=> AskLockSlots {};
        Watch(watch) <=> WatchLocks(watch);

        // Fill tickets.
        Ticket(TicketCall { group, key, op: TicketOp::Acquire { fill_time, wait } })
            <=> AcquireTicket { fill_time as fill_ms: Millis, wait as wait_ms: MillisCeil }, header.group, header.key;
        Ticket(TicketCall { group, key, op: TicketOp::Abandon(id) })
            <=> AbandonTicket { id: Required<Version> }, header.group, header.key;
        Ticket(TicketCall { group, key, op: TicketOp::Reject(version) })
            <=> RejectValue { version: Required<Version> }, header.group, header.key;

        // Second copies and write-behind.
        BackupStatus {} <=> AskBackupStatus {};
        Journals {} <=> AskJournals {};
        Replicas { view, dropped } <=> AskReplicas { view: u64, dropped: SlotsOrEmpty };
    }

    fn encode_op(call: &ControlCall) {
        ControlCall::Raise { marks, to, .. } => {
            let (marks, fingerprints) = marks::encode_list(marks.iter().copied());
            Op::Raise(proto::Raise { marks, fingerprints, to: to.to_bits() })
        }
        ControlCall::Marks { marks, page, since, .. } => {
            Op::Marks(proto::Marks { since: since.to_bits(), ..marks::encode(marks, Some(*page)) })
        }
        ControlCall::Edit(edit) => Op::Edit(proto::Edit { editor: edit.editor.to_string(), steps: edit.steps.clone() }),
        ControlCall::Report(json) => Op::AskReport(proto::Report { json: json.clone() }),
        ControlCall::Backup { op, .. } => backups::encode_op(op),
        ControlCall::Move { op, .. } => moves::encode_op(op),
        ControlCall::Records(RecordsCall { op, .. }) => records::encode_op(op),
    }

    fn parse_op(op: Op, header: &RequestHeader) {
        Op::Raise(op) => ControlCall::Raise {
            group: header.group()?,
            marks: marks::parse_list(&op.marks, &op.fingerprints)?,
            to: HybridTime::from_bits(op.to),
        },
        Op::Marks(op) => {
            let page = marks::parse_page(&op)?.unwrap_or_default();
            ControlCall::Marks { group: header.group()?, marks: marks::parse(&op)?, page, since: HybridTime::from_bits(op.since) }
        }
        Op::Edit(op) => ControlCall::Edit(EditCall {
            group: header.group()?,
            key: header.key()?,
            editor: op.editor.into(),
            steps: Bytes::copy_from_slice(&op.steps),
            deadline: header.deadline,
        }),
        Op::AskReport(op) => ControlCall::Report(Bytes::copy_from_slice(&op.json)),
        Op::BeginCopy(_)
        | Op::UpdateCopy(_)
        | Op::FindCopies(_)
        | Op::MoveCopy(_)
        | Op::LeaveCopies(_)
        | Op::AnnounceLabels(_) => ControlCall::Backup { group: header.group()?, op: backups::parse_op(op)? },
        Op::LocateCopies(_) | Op::FetchPage(_) | Op::FetchKeys(_) | Op::ReadKey(_) | Op::AskChanges(_) => {
            ControlCall::Move { group: header.group()?, op: moves::parse_op(op)? }
        }
        Op::ReplicateRecords(_)
        | Op::FetchRecords(_)
        | Op::ForgetRecords(_)
        | Op::RollBackRecord(_)
        | Op::AwaitRecovery(_) => {
            let group = header.group()?;
            ControlCall::Records(RecordsCall { op: records::parse_op(op, &group)?, group })
        }
        Op::Get(_) | Op::Put(_) | Op::Delete(_) | Op::Invalidate(_) | Op::Ping(_) | Op::Chunked(_) => {
            return Err(invalid("expected a control message"));
        }
    }
}

/// The fields that a received request has beside its operation. [`encode`] sets the group and the key.
struct RequestHeader {
    group: Option<Arc<str>>,
    key: Bytes,
    deadline: Instant,
}

impl RequestHeader {
    fn group(&self) -> Result<Arc<str>, Error> {
        self.group.clone().ok_or_else(|| invalid("the request has no group"))
    }

    fn key(&self) -> Result<Key, Error> {
        Key::copy_from(&self.key)
    }

    /// Returns the name of a lock, which travels in the key's field.
    fn name(&self) -> Result<LockName, Error> {
        LockName::new(Bytes::copy_from_slice(&self.key))
    }
}
