//! Write-behind records and flush marks.
//!
//! In the core, each record's ID includes its group. A message names the group only once, so these conversions take it
//! as an argument and cannot be [`Format`]s.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use larder_core::{
    Change, Error, Key, Value, Version,
    behind::{FetchCursor, Mark, RECORDS_MAX, Record, RecordId, RecordKey, RecordsOp},
    membership::MEMBERS_MAX,
    peer::IDEMPOTENCY_KEY_LEN_MAX,
    placement::SlotSet,
};
use prost::Message;

use super::{
    fields::{Slots, VersionOrZero, invalid, parse_counted},
    mapping::Format,
};
use crate::grpc::{
    limits::SLOTS_LEN_MAX,
    proto::{self, request::Op},
    wire::{
        convert::{self, encode_version, millis, parse_version},
        tags,
    },
};

pub(super) fn encode_op(op: &RecordsOp) -> Op {
    let record = |id| Some(encode_record_id(id));
    match op {
        RecordsOp::Replicate { records, marks, horizon } => {
            Op::ReplicateRecords(proto::ReplicateRecords { records: encode_records(records, marks, &[], *horizon) })
        }
        RecordsOp::Fetch { slots, after } => Op::FetchRecords(encode_fetch(slots, after)),
        RecordsOp::Forget { slots } => Op::ForgetRecords(proto::ForgetRecords { slots: Slots::encode(slots) }),
        RecordsOp::RollBack { id } => Op::RollBackRecord(proto::RollBackRecord { record: record(id) }),
        RecordsOp::AwaitRecovery { successors } => Op::AwaitRecovery(proto::AwaitRecovery { successors: *successors }),
    }
}

pub(super) fn parse_op(op: Op, group: &Arc<str>) -> Result<RecordsOp, Error> {
    let id = |record| parse_record_id(record, group);
    Ok(match op {
        Op::ReplicateRecords(op) => {
            let (records, marks, _, horizon) = parse_records(op.records, group)?;
            RecordsOp::Replicate { records, marks, horizon }
        }
        Op::FetchRecords(op) => parse_fetch(op, group)?,
        Op::ForgetRecords(op) => RecordsOp::Forget { slots: Slots::parse(op.slots)? },
        Op::RollBackRecord(op) => RecordsOp::RollBack { id: id(op.record)? },
        Op::AwaitRecovery(op) => RecordsOp::AwaitRecovery { successors: op.successors },
        _ => return Err(invalid("expected a message about records")),
    })
}

fn encode_record_id(id: &RecordId) -> proto::RecordId {
    proto::RecordId { key: id.place.key.to_bytes(), version: Some(encode_version(id.version)) }
}

fn parse_id(key: &[u8], version: Option<proto::Version>, group: &Arc<str>) -> Result<RecordId, Error> {
    let version = version.ok_or_else(|| invalid("a record has no version"))?;
    Ok(RecordKey::new(group.clone(), Key::copy_from(key)?).at(parse_version(version)))
}

fn parse_record_id(place: Option<proto::RecordId>, group: &Arc<str>) -> Result<RecordId, Error> {
    let proto::RecordId { key, version } = place.ok_or_else(|| invalid("the record id is missing"))?;
    parse_id(&key, version, group)
}

fn encode_fetch(slots: &SlotSet, after: &FetchCursor) -> proto::FetchRecords {
    let (after_record, after_mark) = match after {
        FetchCursor::Start => (None, Bytes::new()),
        FetchCursor::Record(id) => (Some(encode_record_id(id)), Bytes::new()),
        FetchCursor::Mark(mark) => (None, mark.key.to_bytes()),
    };
    proto::FetchRecords { slots: Slots::encode(slots), after_record, after_mark }
}

fn parse_fetch(request: proto::FetchRecords, group: &Arc<str>) -> Result<RecordsOp, Error> {
    let proto::FetchRecords { slots, after_record, after_mark } = request;
    let after = match (after_record, &after_mark[..]) {
        (None, []) => FetchCursor::Start,
        (record @ Some(_), []) => FetchCursor::Record(parse_record_id(record, group)?),
        (None, mark) => FetchCursor::Mark(RecordKey::new(group.clone(), Key::copy_from(mark)?)),
        (Some(_), _) => return Err(invalid("after_record and after_mark must not both be set")),
    };
    Ok(RecordsOp::Fetch { slots: Slots::parse(slots)?, after })
}

pub(super) fn encode_page(
    records: &[Record],
    marks: &[Mark],
    missing: &[Arc<str>],
    horizon: Version,
) -> proto::RecordsPage {
    let (total, records) = (records.len(), truncate_to_fit(records));
    // Flush marks are sent only after the last record.
    let marks = if records.len() < total { &[] } else { marks };
    let keys = records.iter().map(|record| &record.id.place).chain(marks.iter().map(|mark| &mark.place));
    let group = keys.map(|key| key.group.to_string()).next().unwrap_or_default();
    proto::RecordsPage { records: encode_records(records, marks, missing, horizon), group }
}

fn encode_records(records: &[Record], marks: &[Mark], missing: &[Arc<str>], horizon: Version) -> Bytes {
    let mark = |mark: &Mark| proto::RecordMark {
        key: mark.place.key.to_bytes(),
        version: Some(encode_version(mark.version)),
        written_ms: mark.written_ms,
    };
    let records = proto::Records {
        records: records.iter().map(encode_record).collect(),
        marks: marks.iter().map(mark).collect(),
        missing: missing.iter().map(|name| name.to_string()).collect(),
        horizon: VersionOrZero::encode(&horizon),
    };
    records.encode_to_vec().into()
}

/// Returns the longest prefix of `records` that fits in a response, but at least one record. The requester fetches the
/// rest as the next page. This is needed because the core sizes pages by keys, values and tags, not content types.
fn truncate_to_fit(records: &[Record]) -> &[Record] {
    let mut len = 0;
    let count = records.iter().take_while(|record| {
        len += encode_record(record).encoded_len();
        len <= SLOTS_LEN_MAX
    });
    &records[..count.count().max(1).min(records.len())]
}

fn encode_record(record: &Record) -> proto::Record {
    let Record { id, change, ttl, idempotency_key, written_ms, .. } = record;
    let value = match change {
        Change::Put(value) => Some(value),
        Change::Delete => None,
    };
    proto::Record {
        key: id.place.key.to_bytes(),
        version: Some(encode_version(id.version)),
        value: value.map(Value::to_bytes),
        content_type: value.and_then(Value::marked_content_type).map(str::to_owned).unwrap_or_default(),
        tags: value.map(tags::encode).unwrap_or_default(),
        ttl_ms: ttl.map(millis),
        idempotency_key: idempotency_key.as_ref().map(|key| key.to_string()).unwrap_or_default(),
        written_ms: *written_ms,
    }
}

/// Records, flush marks, the members that did not reply, and the horizon.
type RecordBatch = (Vec<Record>, Vec<Mark>, Vec<Arc<str>>, Version);

pub(super) fn parse_records(records: Bytes, group: &Arc<str>) -> Result<RecordBatch, Error> {
    let records: proto::Records = parse_counted(records, 2 * RECORDS_MAX + MEMBERS_MAX)?;
    let proto::Records { records, marks, missing, horizon } = records;
    if records.len() > RECORDS_MAX || marks.len() > RECORDS_MAX || missing.len() > MEMBERS_MAX {
        return Err(invalid("there are too many records"));
    }
    let mark = |mark: proto::RecordMark| {
        let RecordId { place, version } = parse_id(&mark.key, mark.version, group)?;
        Ok::<_, Error>(Mark { place, version, written_ms: mark.written_ms })
    };
    let records = records.into_iter().map(|record| parse_record(record, group)).collect::<Result<_, Error>>()?;
    let marks = marks.into_iter().map(mark).collect::<Result<_, Error>>()?;
    let horizon = VersionOrZero::parse(horizon)?;
    Ok((records, marks, missing.into_iter().map(Arc::from).collect(), horizon))
}

fn parse_record(record: proto::Record, group: &Arc<str>) -> Result<Record, Error> {
    let proto::Record { key, version, value, content_type, idempotency_key, written_ms, tags, ttl_ms } = record;
    let id = parse_id(&key, version, group)?;
    if idempotency_key.len() > IDEMPOTENCY_KEY_LEN_MAX {
        return Err(invalid("an idempotency key is too long"));
    }
    let change = match value {
        None => Change::Delete,
        Some(value) => {
            let bytes = Bytes::copy_from_slice(&value);
            Change::Put(convert::parse_value(bytes, content_type).with_tag_list(tags::parse(&tags)?))
        }
    };
    let idempotency_key = (!idempotency_key.is_empty()).then(|| idempotency_key.into());
    let ttl = ttl_ms.map(Duration::from_millis);
    Ok(Record { idempotency_key, written_ms, ..Record::new(id, change) }.with_ttl(ttl))
}
