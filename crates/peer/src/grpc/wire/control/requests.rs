//! Every control request, to and from its protocol form.

use std::time::Duration;

use bytes::Bytes;
use larder_core::{
    Error, Key,
    behind::{RecordsCall, RecordsOp},
    claim::{EditCall, ScanRequest, SlotCall},
    group::{TicketCall, TicketOp, check_fill_time},
    lock::{LockCall, LockName, LockRequest, LockToken},
    version::HybridTime,
};
use tokio::time::Instant;

use super::{
    ControlRequest, claims, consent, entries,
    fields::{encode_optional_slots, encode_slots, invalid, parse_optional_slots, parse_slots, parse_term},
    marks, members, records,
};
use crate::grpc::{
    proto::{self, request::Op},
    wire::convert::{encode_version, millis, millis_ceil, parse_version},
};

pub(super) fn encode(call: &SlotCall) -> ControlRequest {
    let (group, key) = match call {
        SlotCall::Push { group, .. }
        | SlotCall::PushPiece { group, .. }
        | SlotCall::Raise { group, .. }
        | SlotCall::Marks { group, .. }
        | SlotCall::Feed { group }
        | SlotCall::Scan(ScanRequest { group, .. })
        | SlotCall::Records(RecordsCall { group, .. }) => (Some(group), Bytes::new()),
        SlotCall::Revoke { group, key }
        | SlotCall::Edit(EditCall { group, key, .. })
        | SlotCall::Ticket(TicketCall { group, key, .. }) => (Some(group), key.to_bytes()),
        SlotCall::Lock(call) => (None, Bytes::copy_from_slice(call.name().as_bytes())),
        _ => (None, Bytes::new()),
    };
    ControlRequest { group: group.cloned(), key, op: encode_op(call) }
}

fn encode_op(call: &SlotCall) -> Op {
    match call {
        SlotCall::Claim(claim) => Op::Claim(claims::encode_claim(claim)),
        SlotCall::Confirm { term, slots } => {
            Op::Confirm(proto::Confirm { term: Some(encode_version(*term)), slots: encode_slots(slots) })
        }
        &SlotCall::Reconcile { served_your_slots, is_starting } => {
            Op::Reconcile(proto::Reconcile { served_your_slots, is_starting })
        }
        SlotCall::GiveBack { address, last_active_term, slots } => {
            let (address, last_active_term) = (address.to_string(), Some(encode_version(*last_active_term)));
            Op::GiveBack(proto::GiveBack { address, last_active_term, slots: encode_slots(slots) })
        }
        SlotCall::Vouch { within, after } => {
            Op::Vouch(proto::Vouch { within_ms: millis_ceil(*within), after: after.map(consent::encode_position) })
        }
        SlotCall::TakeOver { slots, within } => {
            Op::TakeOver(proto::TakeOver { slots: encode_slots(slots), within_ms: millis_ceil(*within) })
        }
        SlotCall::Held => Op::AskHeld(proto::AskHeld {}),
        SlotCall::TookOver { view, slots } => {
            Op::TookOver(proto::TookOver { view: *view, slots: encode_optional_slots(slots) })
        }
        SlotCall::HandedOver { term, slots, is_complete } => Op::HandedOver(proto::HandedOver {
            term: Some(encode_version(*term)),
            slots: encode_slots(slots),
            is_complete: *is_complete,
        }),
        SlotCall::PushPiece { term, piece, .. } => Op::PushPiece(Box::new(entries::encode_piece(*term, piece))),
        SlotCall::Push { term, entries, .. } => {
            Op::Push(proto::Push { term: Some(encode_version(*term)), entries: entries::encode(entries) })
        }
        SlotCall::Revoke { .. } => Op::Revoke(proto::Revoke {}),
        SlotCall::Clock => Op::Clock(proto::AskClock {}),
        SlotCall::Raise { marks, to, .. } => {
            let (marks, fingerprints) = marks::encode_list(marks.iter().copied());
            Op::Raise(proto::Raise { marks, fingerprints, to: to.to_bits() })
        }
        SlotCall::Marks { marks, page, .. } => Op::Marks(marks::encode(marks, *page)),
        SlotCall::Lock(LockCall::Acquire { token, ttl, wait, .. }) => {
            let (ttl_ms, wait_ms) = (millis(*ttl), millis(*wait));
            Op::AcquireLock(proto::AcquireLock { token: token.as_str().into(), ttl_ms, wait_ms })
        }
        SlotCall::Lock(LockCall::Renew { token, .. }) => {
            Op::RenewLock(proto::RenewLock { token: token.as_str().into() })
        }
        SlotCall::Lock(LockCall::Release { token, .. }) => {
            Op::ReleaseLock(proto::ReleaseLock { token: token.as_str().into() })
        }
        SlotCall::Ticket(TicketCall { op: TicketOp::Acquire { fill_time, wait }, .. }) => {
            Op::AcquireTicket(proto::AcquireTicket { fill_ms: millis(*fill_time), wait_ms: millis_ceil(*wait) })
        }
        SlotCall::Ticket(TicketCall { op: TicketOp::Reject(version), .. }) => {
            Op::RejectValue(proto::RejectValue { version: Some(encode_version(*version)) })
        }
        SlotCall::Ticket(TicketCall { op: TicketOp::Abandon(id), .. }) => {
            Op::AbandonTicket(proto::AbandonTicket { id: Some(encode_version(*id)) })
        }
        SlotCall::Edit(call) => Op::Edit(proto::Edit { editor: call.editor.to_string(), steps: call.steps.clone() }),
        SlotCall::Scan(ScanRequest { view, position, prefix, count, .. }) => {
            Op::Scan(proto::Scan { view: *view, position: *position, prefix: prefix.clone(), count: *count })
        }
        SlotCall::Roll(entries) => Op::Roll(members::encode_roll(entries)),
        SlotCall::Feed { .. } => Op::AskFeed(proto::AskFeed {}),
        SlotCall::Journals => Op::AskJournals(proto::AskJournals {}),
        SlotCall::LockSlots => Op::AskLockSlots(proto::AskLockSlots {}),
        SlotCall::Stopping => Op::AskStopping(proto::AskStopping {}),
        SlotCall::Report(json) => Op::AskReport(proto::Report { json: json.clone() }),
        SlotCall::Records(call) => encode_records_op(&call.op),
        SlotCall::Copies { view, dropped } => {
            Op::AskCopies(proto::AskCopies { view: *view, dropped: encode_optional_slots(dropped) })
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
pub(super) fn parse(ControlRequest { group, key, op }: ControlRequest, deadline: Instant) -> Result<SlotCall, Error> {
    let group = || group.clone().ok_or_else(|| invalid("the request has no group"));
    let name = || LockName::new(Bytes::copy_from_slice(&key));
    let id = |record| records::parse_record_id(record, &group()?);
    let records_call = |op| group().map(|group| SlotCall::Records(RecordsCall { group, op }));
    let ticket_call =
        |op| Ok::<_, Error>(SlotCall::Ticket(TicketCall { group: group()?, key: Key::copy_from(&key)?, op }));
    Ok(match op {
        Op::Claim(op) => SlotCall::Claim(claims::parse_claim(op)?),
        Op::Confirm(op) => SlotCall::Confirm { term: parse_term(op.term)?, slots: parse_slots(&op.slots)? },
        Op::Reconcile(op) => {
            SlotCall::Reconcile { served_your_slots: op.served_your_slots, is_starting: op.is_starting }
        }
        Op::GiveBack(op) if op.address.is_empty() => return Err(invalid("the sender's address is missing")),
        Op::GiveBack(op) => SlotCall::GiveBack {
            address: op.address.into(),
            last_active_term: parse_term(op.last_active_term)?,
            slots: parse_slots(&op.slots)?,
        },
        Op::AskReport(op) => SlotCall::Report(Bytes::copy_from_slice(&op.json)),
        Op::Roll(op) => SlotCall::Roll(members::parse_roll(op)?),
        Op::AskFeed(_) => SlotCall::Feed { group: group()? },
        Op::AskJournals(_) => SlotCall::Journals,
        Op::AskLockSlots(_) => SlotCall::LockSlots,
        Op::AskStopping(_) => SlotCall::Stopping,
        Op::Vouch(op) => SlotCall::Vouch {
            within: Duration::from_millis(op.within_ms),
            after: op.after.map(consent::parse_position),
        },
        Op::TakeOver(op) => {
            SlotCall::TakeOver { slots: parse_slots(&op.slots)?, within: Duration::from_millis(op.within_ms) }
        }
        Op::AskHeld(_) => SlotCall::Held,
        Op::TookOver(op) => SlotCall::TookOver { view: op.view, slots: parse_optional_slots(&op.slots)? },
        Op::HandedOver(op) => SlotCall::HandedOver {
            term: parse_term(op.term)?,
            slots: parse_slots(&op.slots)?,
            is_complete: op.is_complete,
        },
        Op::PushPiece(op) => SlotCall::PushPiece {
            term: parse_term(op.term)?,
            group: group()?,
            piece: Box::new(entries::parse_piece(*op)?),
        },
        Op::Push(op) => {
            SlotCall::Push { term: parse_term(op.term)?, group: group()?, entries: entries::parse(op.entries)? }
        }
        Op::Revoke(_) => SlotCall::Revoke { group: group()?, key: Key::copy_from(&key)? },
        Op::Clock(_) => SlotCall::Clock,
        Op::Raise(op) => SlotCall::Raise {
            group: group()?,
            marks: marks::parse_list(&op.marks, &op.fingerprints)?,
            to: HybridTime::from_bits(op.to),
        },
        Op::Marks(op) => SlotCall::Marks { group: group()?, marks: marks::parse(&op)?, page: marks::parse_page(&op)? },
        Op::AcquireLock(op) => {
            let (name, ttl, wait) = (name()?, Duration::from_millis(op.ttl_ms), Duration::from_millis(op.wait_ms));
            LockRequest::new(name.clone(), ttl, wait)?;
            SlotCall::Lock(LockCall::Acquire { name, token: LockToken::new(op.token)?, ttl, wait })
        }
        Op::RenewLock(op) => SlotCall::Lock(LockCall::Renew { name: name()?, token: LockToken::new(op.token)? }),
        Op::ReleaseLock(op) => SlotCall::Lock(LockCall::Release { name: name()?, token: LockToken::new(op.token)? }),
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
            SlotCall::Edit(EditCall { group: group()?, key: Key::copy_from(&key)?, editor, steps, deadline })
        }
        Op::Scan(proto::Scan { view, position, prefix, count }) => {
            let prefix = Bytes::copy_from_slice(&prefix);
            SlotCall::Scan(ScanRequest { group: group()?, view, position, prefix, count })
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
        Op::AskCopies(op) => SlotCall::Copies { view: op.view, dropped: parse_optional_slots(&op.dropped)? },
        Op::Get(_) | Op::Put(_) | Op::PutWithManyTags(_) | Op::Delete(_) | Op::Invalidate(_) | Op::Ping(_) => {
            return Err(invalid("expected a control message"));
        }
    })
}
