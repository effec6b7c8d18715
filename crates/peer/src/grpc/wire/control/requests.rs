//! Converts control requests to and from protobuf.

use std::time::Duration;

use bytes::Bytes;
use larder_core::{
    Error, Key,
    behind::{RecordsCall, RecordsOp},
    claim::{ControlCall, EditCall, ScanRequest},
    group::{TicketCall, TicketOp, check_fill_time},
    lock::{LockCall, LockName, LockRequest, LockToken},
    version::HybridTime,
};
use tokio::time::Instant;

use super::{
    ControlRequest, backups, claims, consent, entries,
    fields::{encode_optional_slots, encode_slots, invalid, parse_optional_slots, parse_slots, parse_term},
    locks, marks, members, records,
};
use crate::grpc::{
    proto::{self, request::Op},
    wire::convert::{encode_version, millis, millis_ceil, parse_version},
};

pub(super) fn encode(call: &ControlCall) -> ControlRequest {
    let (group, key) = match call {
        ControlCall::Push { group, .. }
        | ControlCall::PushPiece { group, .. }
        | ControlCall::Raise { group, .. }
        | ControlCall::Marks { group, .. }
        | ControlCall::Feed { group }
        | ControlCall::Backup { group, .. }
        | ControlCall::Scan(ScanRequest { group, .. })
        | ControlCall::Records(RecordsCall { group, .. }) => (Some(group), Bytes::new()),
        ControlCall::Revoke { group, key }
        | ControlCall::Edit(EditCall { group, key, .. })
        | ControlCall::Ticket(TicketCall { group, key, .. }) => (Some(group), key.to_bytes()),
        ControlCall::Lock(call) => (None, Bytes::copy_from_slice(call.name().as_bytes())),
        _ => (None, Bytes::new()),
    };
    ControlRequest { group: group.cloned(), key, op: encode_op(call) }
}

fn encode_op(call: &ControlCall) -> Op {
    match call {
        ControlCall::Claim(claim) => Op::Claim(claims::encode_claim(claim)),
        ControlCall::Confirm { term, slots } => {
            Op::Confirm(proto::Confirm { term: Some(encode_version(*term)), slots: encode_slots(slots) })
        }
        &ControlCall::Reconcile { served_your_slots, is_starting } => {
            Op::Reconcile(proto::Reconcile { served_your_slots, is_starting })
        }
        ControlCall::GiveBack { address, last_active_term, slots } => {
            let (address, last_active_term) = (address.to_string(), Some(encode_version(*last_active_term)));
            Op::GiveBack(proto::GiveBack { address, last_active_term, slots: encode_slots(slots) })
        }
        ControlCall::Vouch { within, after } => {
            Op::Vouch(proto::Vouch { within_ms: millis_ceil(*within), after: after.map(consent::encode_position) })
        }
        ControlCall::TakeOver { slots, within } => {
            Op::TakeOver(proto::TakeOver { slots: encode_slots(slots), within_ms: millis_ceil(*within) })
        }
        ControlCall::Held => Op::AskHeld(proto::AskHeld {}),
        ControlCall::DropHotCopies { view } => Op::DropHotCopies(proto::DropHotCopies { view: *view }),
        ControlCall::TookOver { view, slots } => {
            Op::TookOver(proto::TookOver { view: *view, slots: encode_optional_slots(slots) })
        }
        ControlCall::HandedOver { term, slots, is_complete } => Op::HandedOver(proto::HandedOver {
            term: Some(encode_version(*term)),
            slots: encode_slots(slots),
            is_complete: *is_complete,
        }),
        ControlCall::PushPiece { term, piece, .. } => Op::PushPiece(Box::new(entries::encode_piece(*term, piece))),
        ControlCall::Push { term, entries, .. } => {
            Op::Push(proto::Push { term: Some(encode_version(*term)), entries: entries::encode(entries) })
        }
        ControlCall::Revoke { .. } => Op::Revoke(proto::Revoke {}),
        ControlCall::Clock => Op::AskClock(proto::AskClock {}),
        ControlCall::Raise { marks, to, .. } => {
            let (marks, fingerprints) = marks::encode_list(marks.iter().copied());
            Op::Raise(proto::Raise { marks, fingerprints, to: to.to_bits() })
        }
        ControlCall::Marks { marks, page, .. } => Op::Marks(marks::encode(marks, *page)),
        ControlCall::Lock(LockCall::Acquire { token, ttl, wait, .. }) => {
            let (ttl_ms, wait_ms) = (millis(*ttl), millis(*wait));
            Op::AcquireLock(proto::AcquireLock { token: token.as_str().into(), ttl_ms, wait_ms })
        }
        ControlCall::Lock(LockCall::Renew { token, .. }) => {
            Op::RenewLock(proto::RenewLock { token: token.as_str().into() })
        }
        ControlCall::Lock(LockCall::Release { token, .. }) => {
            Op::ReleaseLock(proto::ReleaseLock { token: token.as_str().into() })
        }
        ControlCall::Ticket(TicketCall { op: TicketOp::Acquire { fill_time, wait }, .. }) => {
            Op::AcquireTicket(proto::AcquireTicket { fill_ms: millis(*fill_time), wait_ms: millis_ceil(*wait) })
        }
        ControlCall::Ticket(TicketCall { op: TicketOp::Reject(version), .. }) => {
            Op::RejectValue(proto::RejectValue { version: Some(encode_version(*version)) })
        }
        ControlCall::Ticket(TicketCall { op: TicketOp::Abandon(id), .. }) => {
            Op::AbandonTicket(proto::AbandonTicket { id: Some(encode_version(*id)) })
        }
        ControlCall::Edit(call) => Op::Edit(proto::Edit { editor: call.editor.to_string(), steps: call.steps.clone() }),
        ControlCall::Scan(ScanRequest { view, position, prefix, count, .. }) => {
            Op::Scan(proto::Scan { view: *view, position: *position, prefix: prefix.clone(), count: *count })
        }
        ControlCall::Roll(entries) => Op::Roll(members::encode_roll(entries)),
        ControlCall::Feed { .. } => Op::AskFeed(proto::AskFeed {}),
        ControlCall::Backup { op, .. } => backups::encode_op(op),
        ControlCall::BackupStatus => Op::AskBackupStatus(proto::AskBackupStatus {}),
        ControlCall::Journals => Op::AskJournals(proto::AskJournals {}),
        ControlCall::LockSlots => Op::AskLockSlots(proto::AskLockSlots {}),
        ControlCall::Watch(call) => Op::WatchLocks(locks::encode_watch(*call)),
        ControlCall::Stopping => Op::AskStopping(proto::AskStopping {}),
        ControlCall::Report(json) => Op::AskReport(proto::Report { json: json.clone() }),
        ControlCall::Records(call) => encode_records_op(&call.op),
        ControlCall::Replicas { view, dropped } => {
            Op::AskReplicas(proto::AskReplicas { view: *view, dropped: encode_optional_slots(dropped) })
        }
    }
}

fn encode_records_op(op: &RecordsOp) -> Op {
    let record = |id| Some(records::encode_record_id(id));
    match op {
        RecordsOp::Replicate { records, marks, horizon } => Op::ReplicateRecords(proto::ReplicateRecords {
            records: records::encode_records(records, marks, &[], *horizon),
        }),
        RecordsOp::Piece { id, offset, bytes } => {
            Op::ReplicatePiece(proto::ReplicatePiece { record: record(id), offset: *offset, data: bytes.clone() })
        }
        RecordsOp::Fetch { slots, after } => Op::FetchRecords(records::encode_fetch(slots, after)),
        RecordsOp::FetchPiece { id, offset } => {
            Op::FetchPiece(proto::FetchPiece { record: record(id), offset: *offset })
        }
        RecordsOp::Forget { slots } => Op::ForgetRecords(proto::ForgetRecords { slots: encode_slots(slots) }),
        RecordsOp::RollBack { id } => Op::RollBackRecord(proto::RollBackRecord { record: record(id) }),
        RecordsOp::AwaitRecovery { successors } => Op::AwaitRecovery(proto::AwaitRecovery { successors: *successors }),
    }
}

/// Validates a request and copies its data out of the frame.
pub(super) fn parse(
    ControlRequest { group, key, op }: ControlRequest,
    deadline: Instant,
) -> Result<ControlCall, Error> {
    let group = || group.clone().ok_or_else(|| invalid("the request has no group"));
    let name = || LockName::new(Bytes::copy_from_slice(&key));
    let id = |record| records::parse_record_id(record, &group()?);
    let records_call = |op| group().map(|group| ControlCall::Records(RecordsCall { group, op }));
    let ticket_call =
        |op| Ok::<_, Error>(ControlCall::Ticket(TicketCall { group: group()?, key: Key::copy_from(&key)?, op }));
    Ok(match op {
        Op::Claim(op) => ControlCall::Claim(claims::parse_claim(op)?),
        Op::Confirm(op) => ControlCall::Confirm { term: parse_term(op.term)?, slots: parse_slots(&op.slots)? },
        Op::Reconcile(op) => {
            ControlCall::Reconcile { served_your_slots: op.served_your_slots, is_starting: op.is_starting }
        }
        Op::GiveBack(op) if op.address.is_empty() => return Err(invalid("the sender's address is missing")),
        Op::GiveBack(op) => ControlCall::GiveBack {
            address: op.address.into(),
            last_active_term: parse_term(op.last_active_term)?,
            slots: parse_slots(&op.slots)?,
        },
        Op::AskReport(op) => ControlCall::Report(Bytes::copy_from_slice(&op.json)),
        Op::Roll(op) => ControlCall::Roll(members::parse_roll(op)?),
        Op::AskFeed(_) => ControlCall::Feed { group: group()? },
        op @ (Op::BeginCopy(_)
        | Op::UpdateCopy(_)
        | Op::FindCopies(_)
        | Op::FetchCopy(_)
        | Op::MoveCopy(_)
        | Op::TakeCopies(_)
        | Op::ReadCopy(_)
        | Op::LeaveCopies(_)
        | Op::AskChanges(_)) => ControlCall::Backup { group: group()?, op: backups::parse_op(op)? },
        Op::AskBackupStatus(_) => ControlCall::BackupStatus,
        Op::AskJournals(_) => ControlCall::Journals,
        Op::AskLockSlots(_) => ControlCall::LockSlots,
        Op::WatchLocks(op) => ControlCall::Watch(locks::parse_watch(op)?),
        Op::AskStopping(_) => ControlCall::Stopping,
        Op::Vouch(op) => ControlCall::Vouch {
            within: Duration::from_millis(op.within_ms),
            after: op.after.map(consent::parse_position),
        },
        Op::TakeOver(op) => {
            ControlCall::TakeOver { slots: parse_slots(&op.slots)?, within: Duration::from_millis(op.within_ms) }
        }
        Op::AskHeld(_) => ControlCall::Held,
        Op::DropHotCopies(op) => ControlCall::DropHotCopies { view: op.view },
        Op::TookOver(op) => ControlCall::TookOver { view: op.view, slots: parse_optional_slots(&op.slots)? },
        Op::HandedOver(op) => ControlCall::HandedOver {
            term: parse_term(op.term)?,
            slots: parse_slots(&op.slots)?,
            is_complete: op.is_complete,
        },
        Op::PushPiece(op) => ControlCall::PushPiece {
            term: parse_term(op.term)?,
            group: group()?,
            piece: Box::new(entries::parse_piece(*op)?),
        },
        Op::Push(op) => {
            ControlCall::Push { term: parse_term(op.term)?, group: group()?, entries: entries::parse(op.entries)? }
        }
        Op::Revoke(_) => ControlCall::Revoke { group: group()?, key: Key::copy_from(&key)? },
        Op::AskClock(_) => ControlCall::Clock,
        Op::Raise(op) => ControlCall::Raise {
            group: group()?,
            marks: marks::parse_list(&op.marks, &op.fingerprints)?,
            to: HybridTime::from_bits(op.to),
        },
        Op::Marks(op) => {
            ControlCall::Marks { group: group()?, marks: marks::parse(&op)?, page: marks::parse_page(&op)? }
        }
        Op::AcquireLock(op) => {
            let (name, ttl, wait) = (name()?, Duration::from_millis(op.ttl_ms), Duration::from_millis(op.wait_ms));
            LockRequest::new(name.clone(), ttl, wait)?;
            ControlCall::Lock(LockCall::Acquire { name, token: LockToken::new(op.token)?, ttl, wait })
        }
        Op::RenewLock(op) => ControlCall::Lock(LockCall::Renew { name: name()?, token: LockToken::new(op.token)? }),
        Op::ReleaseLock(op) => ControlCall::Lock(LockCall::Release { name: name()?, token: LockToken::new(op.token)? }),
        Op::AcquireTicket(op) => {
            let (fill_time, wait) = (Duration::from_millis(op.fill_ms), Duration::from_millis(op.wait_ms));
            check_fill_time(fill_time)?;
            ticket_call(TicketOp::Acquire { fill_time, wait })?
        }
        Op::RejectValue(op) => {
            let version = op.version.ok_or_else(|| invalid("the value's version is missing"))?;
            ticket_call(TicketOp::Reject(parse_version(version)))?
        }
        Op::AbandonTicket(op) => {
            let id = op.id.ok_or_else(|| invalid("the ticket's ID is missing"))?;
            ticket_call(TicketOp::Abandon(parse_version(id)))?
        }
        Op::Edit(op) => {
            let (editor, steps) = (op.editor.into(), Bytes::copy_from_slice(&op.steps));
            ControlCall::Edit(EditCall { group: group()?, key: Key::copy_from(&key)?, editor, steps, deadline })
        }
        Op::Scan(proto::Scan { view, position, prefix, count }) => {
            let prefix = Bytes::copy_from_slice(&prefix);
            ControlCall::Scan(ScanRequest { group: group()?, view, position, prefix, count })
        }
        Op::ReplicateRecords(op) => {
            let (records, marks, _, horizon) = records::parse_records(op.records, &group()?)?;
            records_call(RecordsOp::Replicate { records, marks, horizon })?
        }
        Op::ReplicatePiece(op) => {
            let bytes = Bytes::copy_from_slice(&records::parse_piece(op.data)?);
            records_call(RecordsOp::Piece { id: id(op.record)?, offset: op.offset, bytes })?
        }
        Op::FetchRecords(op) => records_call(records::parse_fetch(op, &group()?)?)?,
        Op::FetchPiece(op) => records_call(RecordsOp::FetchPiece { id: id(op.record)?, offset: op.offset })?,
        Op::ForgetRecords(op) => records_call(RecordsOp::Forget { slots: parse_slots(&op.slots)? })?,
        Op::RollBackRecord(op) => records_call(RecordsOp::RollBack { id: id(op.record)? })?,
        Op::AwaitRecovery(asked) => records_call(RecordsOp::AwaitRecovery { successors: asked.successors })?,
        Op::AskReplicas(op) => ControlCall::Replicas { view: op.view, dropped: parse_optional_slots(&op.dropped)? },
        Op::Get(_) | Op::Put(_) | Op::PutWithManyTags(_) | Op::Delete(_) | Op::Invalidate(_) | Op::Ping(_) => {
            return Err(invalid("expected a control message"));
        }
    })
}
